"""The work of a read is bounded, ends with its call, and leaves threads and the event loop to other users."""

import asyncio
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import ReadTooCostly
from quiesce.v1.access_pb2 import ROLE_READER
from quiesce.v1.records_pb2 import CombineRequest, GetRequest
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.shares import PRINCIPAL, CallerClass, Principal
from quiesce_node.api import records, views
from quiesce_node.store import StoreView, keys
from quiesce_node.store.engine import INDEXES, RECORDS, get_from_snapshot
from tests.robustness.costly_requests.cases import Case
from tests.support.nodes.records_node import IDS, FakeCallContext, FakeRecordsNode
from tests.support.nodes.restored import new_replica


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeRecordsNode]:
    replica = new_replica(tmp_path)
    with ThreadPoolExecutor(views.READ_THREADS) as threads:
        yield FakeRecordsNode(replica, threads)
    replica.state.close()


async def read(node: FakeRecordsNode, case: Case, user: str = "reader") -> Any:
    CALLER.set(Caller(user, ROLE_RIGHTS[ROLE_READER]))
    PRINCIPAL.set(Principal(CallerClass.USER, user))
    method, request = case.build_read()
    return await getattr(node.service, method)(request, FakeCallContext())


@pytest.mark.parametrize(
    ("command", "deleted"), [("lookup", True), ("equal lookup", True), ("equal lookup", False), ("scan", True)]
)
async def test_read_does_not_seek_over_the_same_tombstones_again(
    node: FakeRecordsNode, command: str, deleted: bool
) -> None:
    case = Case(command, operations=50, records=50, classes=10, indexes=1, deleted=deleted)
    node.replica.apply_ok(*case.prepare())
    spies: dict[str, mock.Mock] = {}

    def open_spied_view(snapshots: Any, iterators: dict[str, Any], *arguments: Any) -> StoreView:
        spies.update({family: mock.Mock(wraps=iterator) for family, iterator in iterators.items()})
        return StoreView(snapshots, dict(spies), *arguments)

    with mock.patch("quiesce_node.store.store.StoreView", open_spied_view):
        response = await read(node, case)
    assert spies[RECORDS if command == "scan" else INDEXES].seek.call_count <= 2
    assert command == "scan" or [len(match.records) for match in response.matches] == [int(not deleted)] * 50


@pytest.mark.parametrize("command", ["get", "lookup", "ranges"])
async def test_read_is_aborted_at_its_cpu_time_limit(
    node: FakeRecordsNode, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    case = Case(command, operations=300, records=5, indexes=1)
    node.replica.apply_ok(*case.prepare())
    monkeypatch.setattr(records, "READ_CPU_S", 0)
    if command == "ranges":
        page = await read(node, case)
        assert (len(page.entries), bool(page.continue_after)) == (1, True)
    else:
        with pytest.raises(ReadTooCostly):
            await read(node, case)


async def test_slow_reads_leave_a_thread_to_others_and_end_with_their_calls(node: FakeRecordsNode) -> None:
    case = Case("lookup", operations=50, records=50, indexes=1)
    may_continue = threading.Event()
    node.replica.apply_ok(*case.prepare())
    read_keys = []

    def read_slowly(snapshot: Any, key: bytes, directory: Path) -> bytes | None:
        if len(key) == keys.RECORD.size:
            read_keys.append(key)
            assert may_continue.wait(30)
        return get_from_snapshot(snapshot, key, directory)

    with mock.patch("quiesce_node.store.view.get_from_snapshot", read_slowly):
        lookups = [asyncio.create_task(read(node, case, "flooder")) for _ in range(views.READ_THREADS)]
        await async_until(lambda: read_keys)
        await read(node, Case("scan"))
        assert all(lookup.cancel() for lookup in lookups)
        await asyncio.wait(lookups)
        may_continue.set()
        await asyncio.to_thread(node.threads.shutdown)
    assert len(read_keys) <= 2


async def test_slow_inline_reads_wait_for_those_of_other_users(node: FakeRecordsNode) -> None:
    case = Case("get", operations=1, records=1)
    node.replica.apply_ok(*case.prepare())
    with mock.patch.object(views, "time", mock.Mock(thread_time=itertools.count(step=1_000).__next__)):
        await read(node, case, "flooder")
    delayed = asyncio.create_task(read(node, case, "flooder"))
    await asyncio.create_task(read(node, case))
    assert delayed.cancel()
    await asyncio.wait([delayed])


async def test_combined_gets_are_answered_although_their_time_on_the_event_loop_ends(
    node: FakeRecordsNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.replica.apply_ok(*Case("get", records=2).prepare())
    limit_time = StoreView.limit_time

    def expire_short_limit(view: StoreView, seconds: float) -> None:
        limit_time(view, seconds if seconds >= records.READ_CPU_S else 0)

    monkeypatch.setattr(StoreView, "limit_time", expire_short_limit)
    request = CombineRequest(parts=[{"get": GetRequest(database=name, ids=IDS)} for name in ("unknown", "people")])
    [(unknown, people)] = [answer.parts async for answer in node.service.Combine(request, FakeCallContext())]
    assert (unknown.error.reason, len(people.get.records)) == ("UNKNOWN_DATABASE", 2)
