import asyncio
import itertools
from functools import partial
from pathlib import Path

import pytest

from quiesce.errors import DeadlineExceeded
from quiesce_node.raft import Consensus
from quiesce_node.raft.node import RaftEffects
from quiesce_node.raft.read_barriers import ReadBarriers
from tests.support.nodes.raft_group import RaftGroup


def barriers(retry_ticks: int = 4) -> ReadBarriers:
    numbers = itertools.count()
    return ReadBarriers(lambda: b"%d" % next(numbers), retry_ticks=retry_ticks)


def test_reader_waits_for_read_index_and_then_for_apply():
    reads = barriers()
    context = reads.begin_round("reader", 0)
    assert reads.pop_ready_readers(100, 2) == []
    reads.record_read_index(context, 7, 2)
    assert reads.pop_ready_readers(6, 2) == []
    assert reads.pop_ready_readers(7, 2) == ["reader"]
    assert reads.pop_ready_readers(7, 2) == []


def test_reader_waits_for_an_entry_of_the_term_of_the_leader():
    reads = barriers()
    reads.record_read_index(reads.begin_round("reader", 0), 7, 3)
    assert reads.pop_ready_readers(100, 2) == []
    assert reads.pop_ready_readers(101, 4) == ["reader"]


def test_response_covers_earlier_rounds_only():
    reads = barriers()
    _, second, third = (reads.begin_round(reader, 0) for reader in ("first", "second", "third"))
    reads.record_read_index(second, 5, 2)
    assert reads.pop_ready_readers(5, 2) == ["first", "second"]
    reads.record_read_index(third, 6, 2)
    assert reads.pop_ready_readers(6, 2) == ["third"]


@pytest.mark.parametrize("answered_attempt", range(3))
def test_retries_have_new_contexts_and_any_answer_counts(answered_attempt: int):
    reads = barriers(retry_ticks=4)
    context = reads.begin_round("reader", 0)
    assert reads.renew_overdue_rounds(3) == []
    [first_retry] = reads.renew_overdue_rounds(4)
    assert reads.renew_overdue_rounds(7) == []
    [second_retry] = reads.renew_overdue_rounds(8)
    contexts = [context, first_retry, second_retry]
    assert len(set(contexts)) == 3
    reads.record_read_index(contexts[answered_attempt], 9, 2)
    assert reads.pop_ready_readers(9, 2) == ["reader"]
    assert reads.renew_overdue_rounds(20) == []


def test_unknown_response_is_ignored():
    reads = barriers()
    reads.record_read_index(b"?", 9, 2)
    assert reads.pop_ready_readers(9, 2) == []


class BarrierRecorder:
    """Delays the end of each read barrier of a node until the test releases it."""

    def __init__(self) -> None:
        self.consensus: Consensus
        self.begun = []

    def build_effects(self, *, release_readers, **effects) -> RaftEffects:
        def delay_release(barriers, index: int) -> None:
            self.begun += [partial(release_readers, [barrier], index) for barrier in barriers]

        return RaftEffects(release_readers=delay_release, **effects)

    def release(self, *numbers: int) -> None:
        for number in numbers:
            self.begun[number]()

    async def settle(self) -> None:
        """Wait until a new reader has begun its barrier, and the Raft thread has processed the barrier."""
        for _ in range(2):
            for _ in range(5):
                await asyncio.sleep(0)
            await self.consensus.await_progress()

    def read(self, timeout_s: float = 60) -> asyncio.Task[int]:
        return asyncio.create_task(self.consensus.await_read_barrier(timeout_s=timeout_s))


@pytest.fixture
async def recorder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    recorder = BarrierRecorder()
    monkeypatch.setattr("quiesce_node.raft.consensus.RaftEffects", recorder.build_effects)
    async with RaftGroup(tmp_path, size=1) as group:
        await group.write("first")
        recorder.consensus = group.nodes[1].consensus
        yield recorder


async def test_readers_of_one_loop_iteration_share_a_barrier(recorder: BarrierRecorder):
    early = [recorder.read() for _ in range(10)]
    await recorder.settle()
    assert len(recorder.begun) == 1
    late = [recorder.read() for _ in range(10)]
    await recorder.settle()
    recorder.release(0)
    await asyncio.gather(*early)
    assert not any(reader.done() for reader in late)
    recorder.release(1)
    await asyncio.gather(*late)


async def test_at_most_two_barriers_are_active(recorder: BarrierRecorder):
    readers = []
    for _ in range(4):
        readers.append(recorder.read())
        await recorder.settle()
    assert len(recorder.begun) == 2
    recorder.release(1)
    await recorder.settle()
    assert [reader.done() for reader in readers] == [False, True, False, False]
    assert len(recorder.begun) == 3
    recorder.release(0, 2)
    await asyncio.gather(*readers)


async def test_cancelled_reader_does_not_affect_others(recorder: BarrierRecorder):
    patient = recorder.read()
    cancelled = recorder.read()
    with pytest.raises(DeadlineExceeded):
        await recorder.read(timeout_s=0.01)
    cancelled.cancel()
    await recorder.settle()
    recorder.release(0)
    await patient
    assert cancelled.cancelled()


async def test_no_barrier_begins_if_all_readers_are_cancelled(recorder: BarrierRecorder):
    first = [recorder.read()]
    await recorder.settle()
    first.append(recorder.read())
    await recorder.settle()
    waiting = recorder.read()
    await recorder.settle()
    waiting.cancel()
    await recorder.settle()
    recorder.release(0, 1)
    await asyncio.gather(*first)
    await recorder.settle()
    assert len(recorder.begun) == 2
