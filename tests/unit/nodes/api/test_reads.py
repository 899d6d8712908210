"""Reads of records stay within their size limits, and close their views however they end."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import (
    DeadlineExceeded,
    MaxResponseBytesExceeded,
    NodeOverloaded,
    ReadTooLarge,
    ScanStalled,
    StoreClosed,
)
from quiesce.limits import LARGE_RESPONSES, MEBIBYTE, MESSAGE_BYTES, READ_RESPONSE_BYTES, RESPONSE_BYTES
from quiesce.v1.records_pb2 import GetRequest, RecordId, ScanRequest
from quiesce_node.api import records
from quiesce_node.api.views import AppliedIndexWaiter
from quiesce_node.store import StoreView
from tests.support.nodes.entries import BLOB, Replica, create_in, new_database, write
from tests.support.nodes.records_node import FakeCallContext, FakeRecordsNode
from tests.support.virtual_time import in_virtual_time

BLOBS = 3
SMALL, LARGE = (RecordId(cluster=BLOBS, position=position) for position in range(2))


class ViewTrackingNode(FakeRecordsNode):
    def __init__(self, replica: Replica, threads: ThreadPoolExecutor) -> None:
        super().__init__(replica, threads, stall_s=0.02)
        self.views: list[StoreView] = []

    async def open_view(self, *_: object, **_options: object) -> StoreView:
        self.views.append(await super().open_view())
        return self.views[-1]

    async def read_sizes(self, *ids: RecordId, max_bytes: int = 0, call: FakeCallContext | None = None) -> list[int]:
        request = GetRequest(database="people", ids=ids, max_response_bytes=max_bytes)
        return [len(record.body) for record in (await self.service.Get(request, call or FakeCallContext())).records]

    def assert_views_closed(self) -> None:
        assert self.views
        for view in self.views:
            with pytest.raises(StoreClosed):
                view.get("people", [SMALL])


@pytest.fixture(scope="module")
def replica(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replica]:
    with closing((replica := Replica(tmp_path_factory.mktemp("node"))).state):
        replica.apply_ok(new_database(), write(*(create_in(BLOBS, bytes(size), BLOB) for size in (100, MEBIBYTE))))
        yield replica


@pytest.fixture
async def node(replica: Replica) -> AsyncIterator[ViewTrackingNode]:
    with ThreadPoolExecutor(1) as threads:
        yield (node := ViewTrackingNode(replica, threads))
    node.assert_views_closed()


async def test_reads_of_any_size_return_their_records(node: ViewTrackingNode) -> None:
    assert await node.read_sizes(SMALL) == [100]
    assert await node.read_sizes(SMALL, LARGE) == [100, MEBIBYTE]
    assert await node.read_sizes(*[SMALL] * 500, max_bytes=100_000) == [100] * 500


@pytest.mark.parametrize(
    ("max_bytes", "error", "limit"),
    [
        (99, MaxResponseBytesExceeded, 99),
        (0, MaxResponseBytesExceeded, RESPONSE_BYTES),
        (MESSAGE_BYTES, ReadTooLarge, READ_RESPONSE_BYTES),
    ],
)
async def test_oversized_response_names_its_limit(
    node: ViewTrackingNode, max_bytes: int, error: type[ReadTooLarge], limit: int
) -> None:
    with pytest.raises(error) as caught:
        await node.read_sizes(*[LARGE] * (limit // MEBIBYTE + 2), max_bytes=max_bytes)
    assert (type(caught.value), caught.value.fields["limit"]) == (error, str(limit))


async def test_read_cancelled_before_start_closes_its_view(node: ViewTrackingNode) -> None:
    may_continue = threading.Event()
    node.threads.submit(may_continue.wait, 60)
    reading = asyncio.create_task(node.read_sizes(LARGE, LARGE))
    await async_until(lambda: node.views)
    assert reading.cancel()
    await asyncio.wait([reading])
    node.assert_views_closed()
    may_continue.set()


async def test_concurrent_large_responses_are_limited(node: ViewTrackingNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "SLOT_TIMEOUT_S", 0.05)
    calls = [FakeCallContext() for _ in range(LARGE_RESPONSES - 1)]
    for call in calls:
        await node.read_sizes(LARGE, LARGE, call=call)
    with pytest.raises(NodeOverloaded):
        await node.read_sizes(LARGE, LARGE)
    # An answer takes memory until it has been sent.
    calls[0].finish()
    await node.read_sizes(LARGE, LARGE)


async def test_stalled_scan_is_aborted(node: ViewTrackingNode) -> None:
    with pytest.raises(ScanStalled):
        await node.service.Scan(ScanRequest(database="people", cluster=BLOBS), FakeCallContext(reading=False))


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


@in_virtual_time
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


async def wait_until_polling_ends() -> None:
    await async_until(lambda: asyncio.all_tasks() == {asyncio.current_task()})


@in_virtual_time
async def test_wait_for_unapplied_index_times_out(indexes: AppliedIndexWaiter) -> None:
    with pytest.raises(DeadlineExceeded, match="log index 1000000"):
        await indexes.wait(1_000_000, 0.02)
    await wait_until_polling_ends()


@in_virtual_time
async def test_cancelled_reader_is_removed(indexes: AppliedIndexWaiter, state: FakeState) -> None:
    gone, stays = (asyncio.create_task(indexes.wait(index, 10)) for index in (7, 6))
    await asyncio.sleep(0)
    gone.cancel()
    with pytest.raises(asyncio.CancelledError):
        await gone
    state.index = 6
    await stays
    await wait_until_polling_ends()
