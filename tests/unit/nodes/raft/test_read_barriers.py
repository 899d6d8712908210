import asyncio
import itertools
from pathlib import Path

import pytest

from nodes.raft import Consensus
from nodes.raft.read_barriers import ReadBarriers
from quiesce.errors import DeadlineExceeded
from tests.support.nodes.raft_group import InProcessCluster


def barriers(retry_ticks: int = 4) -> ReadBarriers:
    numbers = itertools.count()
    return ReadBarriers(lambda: b"%d" % next(numbers), retry_ticks=retry_ticks)


def test_reader_waits_for_read_index_and_then_for_apply():
    reads = barriers()
    context = reads.begin_round("reader", 0)
    assert reads.pop_ready_readers(100) == []
    reads.record_read_index(context, 7)
    assert reads.pop_ready_readers(6) == []
    assert reads.pop_ready_readers(7) == ["reader"]
    assert reads.pop_ready_readers(7) == []


def test_response_covers_earlier_rounds_only():
    reads = barriers()
    _, second, third = (reads.begin_round(reader, 0) for reader in ("first", "second", "third"))
    reads.record_read_index(second, 5)
    assert reads.pop_ready_readers(5) == ["first", "second"]
    reads.record_read_index(third, 6)
    assert reads.pop_ready_readers(6) == ["third"]


def test_round_without_response_is_retried():
    reads = barriers(retry_ticks=4)
    context = reads.begin_round("reader", 0)
    assert reads.renew_overdue_rounds(3) == []
    assert reads.renew_overdue_rounds(4) == [context]
    assert reads.renew_overdue_rounds(7) == []
    assert reads.renew_overdue_rounds(8) == [context]
    reads.record_read_index(context, 9)
    assert reads.renew_overdue_rounds(20) == []


def test_unknown_response_is_ignored():
    reads = barriers()
    reads.record_read_index(b"?", 9)
    assert reads.pop_ready_readers(9) == []


class BarrierRecorder:
    """Receives the barriers that a consensus begins, instead of its Raft thread."""

    def __init__(self, consensus: Consensus) -> None:
        self.consensus = consensus
        self.begun = []
        consensus._post = self.begun.append

    def release(self, *numbers: int) -> None:
        self.consensus._release_readers([self.begun[number].reader for number in numbers], 7)

    def read(self, timeout_s: float = 5) -> asyncio.Task[int]:
        return asyncio.create_task(self.consensus.await_read_barrier(timeout_s=timeout_s))


@pytest.fixture
async def posted(tmp_path: Path):
    async with InProcessCluster(tmp_path, size=1) as cluster:
        consensus = cluster.nodes[1].consensus
        post = consensus._post
        yield BarrierRecorder(consensus)
        consensus._post = post


async def yield_to_loop(count: int = 5) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


async def test_readers_of_one_loop_iteration_share_a_barrier(posted: BarrierRecorder):
    early = [posted.read() for _ in range(10)]
    await yield_to_loop()
    assert len(posted.begun) == 1
    late = [posted.read() for _ in range(10)]
    await yield_to_loop()
    posted.release(0)
    assert await asyncio.gather(*early) == [7] * 10
    assert not any(reader.done() for reader in late)
    posted.release(1)
    await asyncio.gather(*late)


async def test_at_most_two_barriers_are_active(posted: BarrierRecorder):
    readers = []
    for _ in range(4):
        readers.append(posted.read())
        await yield_to_loop()
    assert len(posted.begun) == 2
    posted.release(1)
    await yield_to_loop()
    assert [reader.done() for reader in readers] == [False, True, False, False]
    assert len(posted.begun) == 3
    posted.release(0, 2)
    await asyncio.gather(*readers)


async def test_cancelled_reader_does_not_affect_others(posted: BarrierRecorder):
    patient, cancelled = posted.read(), posted.read()
    with pytest.raises(DeadlineExceeded):
        await posted.read(timeout_s=0.01)
    cancelled.cancel()
    await yield_to_loop()
    posted.release(0)
    await patient
    assert cancelled.cancelled()


async def test_no_barrier_begins_if_all_readers_are_cancelled(posted: BarrierRecorder):
    first = [posted.read()]
    await yield_to_loop()
    first.append(posted.read())
    await yield_to_loop()
    waiting = posted.read()
    await yield_to_loop()
    waiting.cancel()
    await yield_to_loop()
    posted.release(0, 1)
    await asyncio.gather(*first)
    await yield_to_loop()
    assert len(posted.begun) == 2
