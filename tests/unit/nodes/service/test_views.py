"""Views that clients hold: their reads see one state, and nothing stays open after the call that holds them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from nodes.service import views
from nodes.service.serving import LeaseTaken, Serving
from quiesce.errors import DeadlineExceeded, OutOfService, Overloaded, ScanStalled, UnknownDatabase, ViewClosed
from quiesce.v1 import record_pb2
from tests.unit.nodes.service.records_node import IDS, Call, Node
from tests.unit.nodes.state.entries import Replica, alter, create, new_class, new_database, new_index, write


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    replica = Replica(tmp_path / "data")
    replica.ok(new_database(), alter(new_class("Person"), new_index("Person", "name")))
    replica.ok(write(create("Person", name="Ada")))
    with ThreadPoolExecutor(4) as threads:
        yield Node(replica, threads)


async def ended(holding: asyncio.Task[None]) -> None:
    holding.cancel()
    await asyncio.wait({holding})


async def test_all_reads_of_a_view_see_one_state(node: Node) -> None:
    view, holding = await node.open()
    node.replica.ok(write(create("Person", name="Bob")))
    lookup = record_pb2.LookupRequest(database="people", index_name="Person.name", keys=[b'["Bob"]'], view=view)
    entries = Call()
    await node.service.ScanIndex(
        record_pb2.ScanIndexRequest(database="people", index_name="Person.name", view=view), entries
    )
    assert len((await node.service.Lookup(lookup, Call())).matches[0].records) == 0
    assert (await node.count(view), await node.scan(view, Call()), len(entries.written[0].entries)) == (1, 1, 1)
    assert await node.count() == 2
    await ended(holding)


async def test_a_scan_waits_for_the_scan_before_it_in_its_view(node: Node) -> None:
    view, holding = await node.open()
    slow = Call(reading=False)
    first = asyncio.create_task(node.scan(view, slow))
    await slow.answered.wait()
    second = asyncio.create_task(node.scan(view, Call()))
    # Records can be read in the meantime, as a query does that follows links.
    assert await node.count(view) == 1
    assert not second.done()
    first.cancel()
    assert await asyncio.wait_for(second, 5) == 1
    await ended(holding)


async def test_the_reads_of_a_view_end_with_the_call_that_holds_it(node: Node) -> None:
    view, holding = await node.open()
    slow = Call(reading=False)
    scanning = asyncio.create_task(node.scan(view, slow))
    await slow.answered.wait()
    await ended(holding)
    for read in (scanning, node.count(view)):
        with pytest.raises(ViewClosed):
            await asyncio.wait_for(read, 5)
    assert (node.gate.running, len(node.calls.scans)) == (0, 0)


async def test_a_view_that_nobody_reads_ends(node: Node) -> None:
    with ThreadPoolExecutor(1) as threads:
        service = Node(node.replica, threads, stall_s=0.02).service
        with pytest.raises(ScanStalled):
            await asyncio.wait_for(service.OpenView(record_pb2.OpenViewRequest(database="people"), Call()), 5)


async def test_a_view_is_used_while_its_node_is_drained_until_reads_are_cut(node: Node) -> None:
    view, holding = await node.open()
    node.gate.step(LeaseTaken(7, "backup"))
    assert node.gate.state is Serving.DRAINING
    assert await node.count(view) == 1
    with pytest.raises(OutOfService):
        await node.count()
    node.calls.cut_reads()
    with pytest.raises(OutOfService):
        await asyncio.wait_for(holding, 5)
    assert node.gate.state is Serving.DRAINED
    with pytest.raises(ViewClosed):
        await node.count(view)


async def test_views_are_limited_like_scans(node: Node) -> None:
    _, holding = await node.open()
    with pytest.raises(Overloaded):
        await node.open()
    await ended(holding)
    _, holding = await node.open()
    await ended(holding)


async def test_a_view_belongs_to_its_database(node: Node) -> None:
    node.replica.ok(new_database("other"))
    view, holding = await node.open()
    request = record_pb2.GetRequest(database="other", ids=IDS, view=view)
    with pytest.raises(ViewClosed):
        await node.service.Get(request, Call())
    await ended(holding)


async def test_a_view_ends_even_if_it_is_in_use(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "VIEW_S", 0.05)
    view, holding = await node.open()
    slow = Call(reading=False)
    scanning = asyncio.create_task(node.scan(view, slow))
    with pytest.raises(DeadlineExceeded):
        await asyncio.wait_for(holding, 5)
    with pytest.raises(ViewClosed):
        await asyncio.wait_for(scanning, 5)


async def test_a_client_that_does_not_read_the_answer_gets_no_view(node: Node) -> None:
    request = record_pb2.OpenViewRequest(database="people")
    with pytest.raises(ScanStalled):
        await asyncio.wait_for(
            Node(node.replica, node.threads, stall_s=0.02).service.OpenView(request, Call(reading=False)), 5
        )


async def test_a_view_of_no_database_is_refused(node: Node) -> None:
    with pytest.raises(UnknownDatabase):
        await node.service.OpenView(record_pb2.OpenViewRequest(database="other"), Call())
    assert (node.gate.running, len(node.calls.scans)) == (0, 0)
