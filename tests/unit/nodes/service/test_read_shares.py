"""The work of a read is bounded, ends with its call, and leaves threads and the event loop to other users."""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from nodes.service import records, views
from nodes.store import StoreView
from nodes.store.engine import INDEXES, RECORDS
from quiesce.errors import ReadTooCostly
from quiesce.v1.record_pb2 import CombineRequest, GetRequest
from quiesce_core.server.shares import PRINCIPAL, CallerClass, Principal
from tests.robustness.costs.cases import Case
from tests.support.nodes.records_node import IDS, FakeCallContext, FakeRecordsNode
from tests.support.nodes.restored import new_replica


@pytest.fixture
def node(tmp_path: Path) -> Iterator[FakeRecordsNode]:
    replica = new_replica(tmp_path)
    with ThreadPoolExecutor(views.READ_THREADS) as threads:
        yield FakeRecordsNode(replica, threads)
    replica.state.close()


async def read(node: FakeRecordsNode, case: Case, user: str = "reader") -> Any:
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
    view, family = await node.open_view(), RECORDS if command == "scan" else INDEXES
    rows = view._iterators[family] = mock.Mock(wraps=view._iterators[family])
    with mock.patch.object(node, "open_view", return_value=view):
        response = await read(node, case)
    assert rows.seek.call_count <= 2
    assert command == "scan" or [len(match.records) for match in response.matches] == [int(not deleted)] * 50


@pytest.mark.parametrize("command", ["get", "lookup", "ranges"])
async def test_read_ends_at_its_processor_time(
    node: FakeRecordsNode, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    case = Case(command, operations=300, records=5, indexes=1)
    node.replica.apply_ok(*case.prepare())
    monkeypatch.setattr(records, "READ_PROCESSOR_S", 0)
    if command == "ranges":
        page = await read(node, case)
        assert (len(page.entries), bool(page.continue_after)) == (1, True)
    else:
        with pytest.raises(ReadTooCostly):
            await read(node, case)


async def test_slow_reads_leave_a_thread_to_others_and_end_with_their_calls(node: FakeRecordsNode) -> None:
    case, may_continue = Case("lookup", operations=50, records=50, indexes=1), threading.Event()
    node.replica.apply_ok(*case.prepare())
    read_record, thread_ids = StoreView._read_indexed_record, []

    def read_slowly(*arguments: Any) -> bytes:
        thread_ids.append(threading.get_ident())
        assert may_continue.wait(30)
        return read_record(*arguments)

    with mock.patch.object(StoreView, "_read_indexed_record", read_slowly):
        lookups = [asyncio.create_task(read(node, case, "flooder")) for _ in range(views.READ_THREADS)]
        await asyncio.sleep(0)
        await read(node, Case("scan"))
        assert all(lookup.cancel() for lookup in lookups)
        await asyncio.wait(lookups)
        may_continue.set()
        await asyncio.to_thread(node.threads.shutdown)
    assert len(thread_ids) <= 2


async def test_slow_inline_reads_wait_for_those_of_other_users(node: FakeRecordsNode) -> None:
    case = Case("get", operations=1, records=1)
    node.replica.apply_ok(*case.prepare())
    with mock.patch.object(views, "time", mock.Mock(thread_time=itertools.count(step=1_000).__next__)):
        await read(node, case, "flooder")
    delayed = asyncio.create_task(read(node, case, "flooder"))
    await asyncio.create_task(read(node, case))
    assert delayed.cancel()
    await asyncio.wait([delayed])


async def test_slow_combined_gets_move_to_threads(node: FakeRecordsNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node.replica.apply_ok(*Case("get", records=2).prepare())
    monkeypatch.setattr(views, "_INLINE_S", 0)
    request = CombineRequest(parts=[{"get": GetRequest(database=name, ids=IDS)} for name in ("unknown", "people")])
    with mock.patch.object(node.threads, "submit", wraps=node.threads.submit) as submit:
        [(unknown, people)] = [answer.parts async for answer in node.service.Combine(request, FakeCallContext())]
    assert (unknown.error.reason, len(people.get.records), submit.call_count) == ("UNKNOWN_DATABASE", 2, 1)
