"""Reads of records: small ones where the call is, large ones in a thread, and the view is closed in the end."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from nodes.service import records, views
from nodes.service.records import RecordsService, stream_messages
from nodes.service.requests import AppliedIndexWaiter
from nodes.store import StoreView
from quiesce.errors import AnswerTooLarge, DeadlineExceeded, MaxResponseBytesExceeded, Overloaded, ScanStalled
from quiesce.limits import LARGE_RESPONSES, MESSAGE_BYTES, READ_RESPONSE_BYTES, RESPONSE_BYTES
from quiesce.v1.record_pb2 import GetRequest
from quiesce_core.server.measurements import ClientLatencies
from quiesce_core.server.shares import Pool
from tests.support.nodes.records_node import new_scheduler

MAIN = threading.get_ident()
EVERYTHING = GetRequest(max_response_bytes=MESSAGE_BYTES)


class FakeView(StoreView):
    closed = 0

    def __init__(self) -> None:
        super().__init__({}, {}, mock.Mock(), Path(), mock.Mock())

    def close(self) -> None:
        self.closed += 1


@pytest.fixture(autouse=True)
def _unlimited_inline_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "_INLINE_S", 60)


class FakeClientCalls:
    def create_pool(self, name: str, capacity: int) -> Pool:
        return Pool(name, capacity, lambda _, detail: Overloaded(node_id=1, detail=detail, retry_ms=100))


class FakeContext:
    def __init__(self) -> None:
        self.callbacks: list[Callable[[Any], None]] = []

    async def write(self, _: object) -> None:
        await asyncio.sleep(60)

    def add_done_callback(self, callback: Callable[[Any], None]) -> None:
        self.callbacks.append(callback)

    def done(self) -> None:
        for callback in self.callbacks:
            callback(self)


def make_reader(size: int, seen: list[bool]) -> Callable[[Any, Any, int], int]:
    def read(view: FakeView, _: object, max_bytes: int) -> int:
        assert not view.closed
        seen.append(threading.get_ident() == MAIN)
        if size > max_bytes:
            raise AnswerTooLarge(records=1, limit=max_bytes)
        return size

    return read


@pytest.mark.parametrize(
    ("size", "inline", "where"),
    [
        (10, True, [True]),
        (records._INLINE_BYTES + 1, True, [True, False]),
        (10, False, [False]),
    ],
)
async def test_read_runs_inline_or_in_thread_by_size(size: int, inline: bool, where: list[bool]) -> None:
    view, seen = FakeView(), []  # type: ignore[var-annotated]
    with ThreadPoolExecutor(1) as threads:
        service = RecordsService(
            FakeClientCalls(), None, None, new_scheduler(threads), ClientLatencies(), scan_stall_s=1.0
        )  # type: ignore[arg-type]
        assert await service._run_read(FakeContext(), view, make_reader(size, seen), EVERYTHING, inline=inline) == size  # type: ignore[arg-type]
    assert seen == where
    assert view.closed == 1


async def test_oversized_response_is_an_error() -> None:
    view = FakeView()
    with ThreadPoolExecutor(1) as threads:
        service = RecordsService(
            FakeClientCalls(), None, None, new_scheduler(threads), ClientLatencies(), scan_stall_s=1.0
        )  # type: ignore[arg-type]
        with pytest.raises(AnswerTooLarge) as caught:
            await service._run_read(
                FakeContext(), view, make_reader(READ_RESPONSE_BYTES + 1, []), EVERYTHING, inline=True
            )  # type: ignore[arg-type]
    assert caught.value.fields["limit"] == str(READ_RESPONSE_BYTES)
    assert view.closed == 1


async def test_a_read_is_no_larger_than_its_request_allows() -> None:
    with ThreadPoolExecutor(1) as threads:
        service = RecordsService(
            FakeClientCalls(), None, None, new_scheduler(threads), ClientLatencies(), scan_stall_s=1.0
        )  # type: ignore[arg-type]
        for request, limit in ((GetRequest(), RESPONSE_BYTES), (GetRequest(max_response_bytes=99), 99)):
            with pytest.raises(MaxResponseBytesExceeded) as caught:
                await service._run_read(FakeContext(), FakeView(), make_reader(limit + 1, []), request, inline=True)  # type: ignore[arg-type]
            assert caught.value.fields["limit"] == str(limit)
            assert (
                await service._run_read(FakeContext(), FakeView(), make_reader(limit, []), request, inline=True)
                == limit
            )  # type: ignore[arg-type]


async def test_read_cancelled_before_start_closes_its_view() -> None:
    view, free = FakeView(), threading.Event()
    with ThreadPoolExecutor(1) as threads:
        threads.submit(free.wait, 10)
        service = RecordsService(
            FakeClientCalls(), None, None, new_scheduler(threads), ClientLatencies(), scan_stall_s=1.0
        )  # type: ignore[arg-type]
        reading = asyncio.ensure_future(
            service._run_read(FakeContext(), view, make_reader(1, []), EVERYTHING, inline=False)
        )  # type: ignore[arg-type]
        await asyncio.sleep(0)
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        assert view.closed == 1
        free.set()


async def test_concurrent_large_responses_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "SLOT_TIMEOUT_S", 0.05)
    contexts = [FakeContext() for _ in range(LARGE_RESPONSES)]
    with ThreadPoolExecutor(1) as threads:
        service = RecordsService(
            FakeClientCalls(), None, None, new_scheduler(threads), ClientLatencies(), scan_stall_s=1.0
        )  # type: ignore[arg-type]

        async def read(context: FakeContext) -> int:
            view = FakeView()
            try:
                return await service._run_read(context, view, make_reader(1, []), EVERYTHING, inline=False)  # type: ignore[arg-type]
            finally:
                assert view.closed == 1

        for context in contexts[:-1]:
            await read(context)
        with pytest.raises(Overloaded):
            await read(contexts[-1])
        # Room again when an answer has left, not when it was made.
        contexts[0].done()
        await read(contexts[-1])


async def test_stalled_scan_is_aborted() -> None:
    view = FakeView()
    with ThreadPoolExecutor(2) as threads, pytest.raises(ScanStalled):
        await stream_messages(FakeContext(), view, (number for number in range(5)), new_scheduler(threads), 0.02)  # type: ignore[arg-type]
    assert view.closed == 1


class FakeState:
    index = 5


@pytest.fixture
def state() -> FakeState:
    return FakeState()


@pytest.fixture
def indexes(state: FakeState) -> AppliedIndexWaiter:
    return AppliedIndexWaiter(lambda: state.index)


async def test_wait_for_applied_index_returns_at_once(indexes: AppliedIndexWaiter) -> None:
    await indexes.wait(5, 0.0)


async def test_each_reader_wakes_at_its_index(indexes: AppliedIndexWaiter, state: FakeState) -> None:
    waiting = {index: asyncio.create_task(indexes.wait(index, 10)) for index in (9, 6, 8, 7)}
    for index in (6, 7, 8, 9):
        await asyncio.sleep(0.02)
        assert sorted(each for each, task in waiting.items() if not task.done()) == list(range(index, 10))
        state.index = index
        await waiting[index]
    # It also works after a time without waiting readers.
    again = asyncio.create_task(indexes.wait(10, 10))
    await asyncio.sleep(0.02)
    state.index = 10
    await again


async def test_wait_for_unapplied_index_times_out(indexes: AppliedIndexWaiter) -> None:
    with pytest.raises(DeadlineExceeded, match="log index 1000000"):
        await indexes.wait(1_000_000, 0.02)
    assert not indexes._waiting


async def test_cancelled_reader_is_removed(indexes: AppliedIndexWaiter, state: FakeState) -> None:
    gone, stays = (asyncio.create_task(indexes.wait(index, 10)) for index in (7, 6))
    await asyncio.sleep(0)
    gone.cancel()
    with pytest.raises(asyncio.CancelledError):
        await gone
    assert len(indexes._waiting) == 1
    state.index = 6
    await stays
