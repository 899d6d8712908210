"""Views that clients hold: their reads see one state, and nothing stays open after the call that holds them."""

import asyncio
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from quiesce.errors import (
    ClusterReplaced,
    DeadlineExceeded,
    NodeOverloaded,
    OutOfService,
    ScanStalled,
    UnknownDatabase,
    ViewClosed,
)
from quiesce.v1 import records_pb2
from quiesce.v1.access_pb2 import ROLE_READER
from quiesce_core.schema.accounts import ROLE_RIGHTS
from quiesce_core.server.access import CALLER, Caller
from quiesce_node.api import views
from quiesce_node.api.records import SCAN_RESPONSE_BYTES
from quiesce_node.serving.gate import GateState, LeaseGranted
from tests.support.nodes.entries import Replica, alter, create, new_class, new_database, new_index, write
from tests.support.nodes.records_node import IDS, FakeCallContext, FakeRecordsNode
from tests.support.nodes.standby import demote


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[FakeRecordsNode]:
    replica = Replica(tmp_path / "data")
    replica.apply_ok(new_database(), alter(new_class("Person"), new_index("Person", "name")))
    replica.apply_ok(write(create("Person", name="Ada")))
    with ThreadPoolExecutor(4) as threads:
        yield FakeRecordsNode(replica, threads)


async def end_view(holding: asyncio.Task[None]) -> None:
    holding.cancel()
    await asyncio.wait({holding})


async def test_all_reads_of_a_view_see_one_state(node: FakeRecordsNode) -> None:
    view, holding = await node.open_client_view()
    node.replica.apply_ok(write(create("Person", name="Bob")))
    lookup = records_pb2.LookupRequest(database="people", index_name="Person.name", keys=[b'["Bob"]'], view=view)
    entries = FakeCallContext()
    await node.service.ScanIndex(
        records_pb2.ScanIndexRequest(database="people", index_name="Person.name", view=view), entries
    )
    assert len((await node.service.Lookup(lookup, FakeCallContext())).matches[0].records) == 0
    assert (
        await node.count_records(view),
        await node.scan(view, FakeCallContext()),
        len(entries.written[0].entries),
    ) == (1, 1, 1)
    assert await node.count_records() == 2
    await end_view(holding)


async def test_a_scan_waits_for_the_scan_before_it_in_its_view(node: FakeRecordsNode) -> None:
    view, holding = await node.open_client_view()
    slow = FakeCallContext(reading=False)
    first = asyncio.create_task(node.scan(view, slow))
    await slow.answered.wait()
    second = asyncio.create_task(node.scan(view, FakeCallContext()))
    # Records can be read in the meantime, as a query does that follows links.
    assert await node.count_records(view) == 1
    assert not second.done()
    first.cancel()
    assert await asyncio.wait_for(second, 5) == 1
    await end_view(holding)


async def test_the_reads_of_a_view_end_with_the_call_that_holds_it(node: FakeRecordsNode) -> None:
    view, holding = await node.open_client_view()
    slow = FakeCallContext(reading=False)
    scanning = asyncio.create_task(node.scan(view, slow))
    await slow.answered.wait()
    await end_view(holding)
    for read in (scanning, node.count_records(view)):
        with pytest.raises(ViewClosed):
            await asyncio.wait_for(read, 5)
    assert (node.gate.running_reads, len(node.calls.scans)) == (0, 0)


async def test_unused_view_expires(node: FakeRecordsNode) -> None:
    with ThreadPoolExecutor(1) as threads:
        service = FakeRecordsNode(node.replica, threads, stall_s=0.02).service
        with pytest.raises(ScanStalled):
            await asyncio.wait_for(
                service.OpenView(records_pb2.OpenViewRequest(database="people"), FakeCallContext()), 5
            )


async def test_view_is_usable_on_drained_node_until_reads_are_cancelled(node: FakeRecordsNode) -> None:
    view, holding = await node.open_client_view()
    node.gate.step(LeaseGranted(7, "backup"))
    assert node.gate.state is GateState.DRAINING
    assert await node.count_records(view) == 1
    with pytest.raises(OutOfService):
        await node.count_records()
    node.calls.cancel_reads()
    with pytest.raises(OutOfService):
        await asyncio.wait_for(holding, 5)
    assert node.gate.state is GateState.DRAINED
    with pytest.raises(ViewClosed):
        await node.count_records(view)


async def test_views_are_limited_like_scans(node: FakeRecordsNode) -> None:
    _, holding = await node.open_client_view()
    with pytest.raises(NodeOverloaded):
        await node.open_client_view()
    await end_view(holding)
    _, holding = await node.open_client_view()
    await end_view(holding)


async def test_a_view_belongs_to_its_database(node: FakeRecordsNode) -> None:
    node.replica.apply_ok(new_database("other"))
    view, holding = await node.open_client_view()
    request = records_pb2.GetRequest(database="other", ids=IDS, view=view)
    with pytest.raises(ViewClosed):
        await node.service.Get(request, FakeCallContext())
    await end_view(holding)


async def test_view_in_use_expires_at_time_limit(node: FakeRecordsNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(views, "VIEW_S", 0.05)
    view, holding = await node.open_client_view()
    slow = FakeCallContext(reading=False)
    scanning = asyncio.create_task(node.scan(view, slow))
    with pytest.raises(DeadlineExceeded):
        await asyncio.wait_for(holding, 5)
    with pytest.raises(ViewClosed):
        await asyncio.wait_for(scanning, 5)


async def test_client_that_does_not_read_response_gets_no_view(node: FakeRecordsNode) -> None:
    request = records_pb2.OpenViewRequest(database="people")
    with pytest.raises(ScanStalled):
        await asyncio.wait_for(
            FakeRecordsNode(node.replica, node.threads, stall_s=0.02).service.OpenView(
                request, FakeCallContext(reading=False)
            ),
            5,
        )


async def test_view_of_unknown_database_is_refused(node: FakeRecordsNode) -> None:
    with pytest.raises(UnknownDatabase):
        await node.service.OpenView(records_pb2.OpenViewRequest(database="other"), FakeCallContext())
    assert (node.gate.running_reads, len(node.calls.scans)) == (0, 0)


async def test_users_open_view_and_scan_end_when_the_cluster_is_replaced(node: FakeRecordsNode) -> None:
    """The successor may have revoked the user's token, and this cluster would never hear of it."""
    node.replica.apply_ok(*(write(create("Person", name=name, text="x" * SCAN_RESPONSE_BYTES)) for name in "bcd"))
    CALLER.set(Caller("ada", ROLE_RIGHTS[ROLE_READER]))
    view, holding = await node.open_client_view()
    call = FakeCallContext(reading=False)
    scanning = asyncio.create_task(node.scan(view, call))
    await call.answered.wait()

    node.replica.apply_ok(demote("c2"))
    call.reading.set()
    with pytest.raises(ClusterReplaced):
        await scanning
    assert len(call.written) == 1
    with pytest.raises(ClusterReplaced):
        await node.count_records(view)
    await end_view(holding)
