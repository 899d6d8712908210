"""The node's API layer: call admission, scans, streaming, and a node that is waiting for a restore."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient
from quiesce.client.connections import CLUSTER_ID_KEY
from quiesce.errors import (
    AwaitingRestore,
    DamagedStore,
    DiskFailed,
    InvalidRequest,
    MaxResponseBytesExceeded,
    NodeOverloaded,
    NoLeader,
    OutOfService,
    RepositoryUnreachable,
    UserThrottled,
    WrongCluster,
)
from quiesce.internal.v1 import checkpoints_pb2, checkpoints_pb2_grpc, node_restore_pb2_grpc
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.v1 import databases_pb2, node_pb2, node_pb2_grpc, records_pb2, records_pb2_grpc, users_pb2, users_pb2_grpc
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import fetch_node_state
from quiesce_core.repository import open_repository
from quiesce_core.schema.security import NOTHING_CLOSED
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL, AdmissionController, CallerClass, Principal
from quiesce_node.api.databases import strip_definition_if_too_large
from quiesce_node.api.records import (
    SCAN_RESPONSE_BYTES,
    SCAN_RESPONSE_RECORDS,
    generate_scan_responses,
    stream_messages,
)
from quiesce_node.config import parse_node_config
from quiesce_node.restore_mode import RestoringService, parse_restore_identity
from quiesce_node.serving.calls import ClientCalls, start_rejecting_server
from quiesce_node.serving.gate import CaughtUp, GateState, LeaseGranted, ServingGate
from quiesce_node.store.keys import RECORD, RECORD_HEADER
from quiesce_node.store.view import pack_record_range
from tests.robustness.simulation.engine import SimulatedIterator, Table
from tests.support.nodes.records_node import new_scheduler
from tests.support.repository.stores import HangingMount
from tests.support.repository.timeouts import set_store_timeouts

REQUEST = records_pb2.OpenSessionRequest()


class FakeContext:
    def __init__(self, remaining=None, **metadata):
        self.remaining = remaining
        self.metadata = tuple(metadata.items())
        self.written = []
        self.hold = None

    def time_remaining(self):
        return self.remaining

    def invocation_metadata(self):
        return tuple((key.replace("_", "-"), value) for key, value in self.metadata)

    async def write(self, message):
        if self.hold is not None:
            await self.hold.wait()
        self.written.append(message)


def make_calls(*, leader=True, caught_up=True, max_scans=1, on_damage=lambda _: None):
    gate = ServingGate(clock_ms=lambda: 0, monotonic=lambda: 0.0, grace_s=5.0)
    if caught_up:
        gate.step(CaughtUp(1))
    calls = ClientCalls(
        node_id=2,
        cluster_id="x",
        other_addresses=lambda: "a:1, c:3",
        gate=gate,
        has_leader=lambda: leader,
        on_damage=on_damage,
        admission=AdmissionController("a:2"),
        max_scans=max_scans,
    )
    return calls, gate


@pytest.mark.parametrize("error", [DamagedStore(path="p", detail="d"), DiskFailed(operation="reading", path="p")])
async def test_read_that_hits_damage_is_redirected_and_reports_it(error):
    told = []
    calls, gate = make_calls(on_damage=told.append)
    with pytest.raises(OutOfService, match=r"disk error: .*Send the request to a:1, c:3"):
        async with calls.admit_read(FakeContext()):
            raise error
    assert told == [error]
    assert gate.running_reads == 0


async def test_call_for_another_cluster_is_refused():
    calls, _ = make_calls()
    assert CLUSTER_ID_KEY == "quiesce-cluster-id"
    async with calls.admit_read(FakeContext(quiesce_cluster_id="x")):
        pass
    with pytest.raises(WrongCluster, match="y"):
        async with calls.admit_read(FakeContext(quiesce_cluster_id="y")):
            pass
    with pytest.raises(WrongCluster):
        calls.admit_change(FakeContext(quiesce_cluster_id="y"), REQUEST)


async def test_scan_limit_does_not_block_reads():
    calls, gate = make_calls(max_scans=1)
    async with calls.admit_scan(FakeContext()):
        with pytest.raises(NodeOverloaded):
            async with calls.admit_scan(FakeContext()):
                pass
        async with calls.admit_read(FakeContext()):
            pass
    assert (len(calls.scans), gate.running_reads) == (0, 0)


async def test_drained_node_redirects_reads_and_accepts_changes():
    calls, gate = make_calls()
    gate.step(LeaseGranted(5, "backup, for me"))
    with pytest.raises(OutOfService, match=r"backup, for me.*a:1, c:3"):
        async with calls.admit_read(FakeContext()):
            pass
    assert 2 < calls.admit_change(FakeContext(remaining=2.5), REQUEST) <= 2.5


def test_a_change_with_an_unknown_field_is_refused():
    calls, _ = make_calls()
    newer = records_pb2.OpenSessionRequest.FromString(b"\x98\x06\x01")
    with pytest.raises(InvalidRequest, match="OpenSessionRequest has an unknown field with number 99"):
        calls.admit_change(FakeContext(), newer)


async def test_catching_up_node_refuses_reads_with_reason():
    calls, _ = make_calls(caught_up=False, leader=False)
    with pytest.raises(NoLeader):
        async with calls.admit_read(FakeContext()):
            pass
    calls, _ = make_calls(caught_up=False)
    with pytest.raises(OutOfService, match="catching up"):
        async with calls.admit_read(FakeContext()):
            pass


async def test_cancelled_read_ends_with_retryable_error():
    calls, gate = make_calls()

    async def read():
        async with calls.admit_read(FakeContext()):
            await asyncio.sleep(60)

    reading = asyncio.create_task(read())
    await asyncio.sleep(0)
    gate.step(LeaseGranted(5, "backup"))
    assert gate.state is GateState.DRAINING
    calls.cancel_reads()
    await asyncio.sleep(0)
    # The read is being cancelled, but has not ended yet.
    calls.cancel_reads()
    with pytest.raises(OutOfService):
        await reading
    assert gate.state is GateState.DRAINED


async def test_errors_of_a_read_pass_through():
    calls, gate = make_calls()
    for error in (TimeoutError, NoLeader, ValueError):
        with pytest.raises(error):
            async with calls.admit_read(FakeContext()):
                raise error
    assert gate.running_reads == 0


class FakeView:
    """A fake view. `clusters` maps each record cluster id to the body sizes of its records."""

    index = 42
    closed_classes = NOTHING_CLOSED

    def __init__(self, clusters):
        self.clusters = clusters
        self.closed = False

    def scan_packed(self, _database, cluster, after=None, limit=None):
        sizes = enumerate(self.clusters[cluster])
        rows = {RECORD.pack(7, cluster, place): RECORD_HEADER.pack(1, 1) + bytes(size) for place, size in sizes}
        begin = RECORD.pack(7, cluster, 0 if after is None else after + 1)
        return pack_record_range(SimulatedIterator(Table(rows, 0)), begin, b"\xff", Path("store"), limit)

    def list_class_clusters(self, _database, _name):
        return [5, 3]

    def close(self):
        assert not self.closed
        self.closed = True


def scan(clusters, **request):
    database = databases_pb2.Database(
        name="d", clusters=[databases_pb2.RecordCluster(id=key, records=len(clusters[key])) for key in clusters]
    )
    asked = records_pb2.ScanRequest(**{"database": "d", "whole_database": True, **request})
    return list(map(records_pb2.ScanResponse.FromString, generate_scan_responses(FakeView(clusters), asked, database)))


def list_rids(messages):
    return [(record.cluster, record.position) for message in messages for record in message.records]


def test_scan_is_split_into_messages_by_count_and_bytes():
    messages = scan({3: [10] * (2 * SCAN_RESPONSE_RECORDS + 500)})
    assert [len(message.records) for message in messages] == [SCAN_RESPONSE_RECORDS, SCAN_RESPONSE_RECORDS, 500]
    assert [message.HasField("database") for message in messages] == [True, False, False]
    assert {message.index for message in messages} == {42}
    messages = scan({3: [SCAN_RESPONSE_BYTES // 2] * 5})
    assert [len(message.records) for message in messages] == [2, 2, 1]


def test_messages_of_a_scan_are_no_larger_than_the_request_allows():
    sizes = [10, 3_000, 2_900, 10, 10, 3_900]
    for limit in (4_000, 7_000, 100_000):
        messages = scan({3: sizes}, max_response_bytes=limit)
        assert [len(record.body) for message in messages for record in message.records] == sizes
        assert all(message.ByteSize() <= limit for message in messages)
    with pytest.raises(MaxResponseBytesExceeded):
        scan({3: [10, 4_000]}, max_response_bytes=4_000)


def test_change_response_omits_oversized_definition():
    clusters = [databases_pb2.RecordCluster(id=number, name="x" * 40) for number in range(100)]
    database = databases_pb2.Database(name="d", id=7, state=1, clusters=clusters, changed_at=9, request_id="r")
    assert strip_definition_if_too_large(database, 5_000) == database
    assert strip_definition_if_too_large(database, 4_000) == databases_pb2.Database(
        name="d", id=7, state=1, changed_at=9, request_id="r"
    )


def test_a_scan_leaves_out_a_definition_that_is_too_large_for_its_first_message():
    clusters = {number: [] for number in range(100)}
    assert len(scan(clusters)[0].database.clusters) == 100
    (message,) = scan(clusters, max_response_bytes=200)
    assert (message.database.name, len(message.database.clusters)) == ("d", 0)


def test_empty_scan_sends_one_message():
    (message,) = scan({3: []})
    assert message.database.name == "d"
    assert not message.records


def test_scan_targets_order_limit_and_resume():
    clusters = {5: [1] * 3, 3: [1] * 2}
    everything = [(3, 0), (3, 1), (5, 0), (5, 1), (5, 2)]
    assert list_rids(scan(clusters)) == everything
    assert list_rids(scan(clusters, class_name="C")) == everything
    assert list_rids(scan(clusters, cluster=5)) == everything[2:]
    for limit in range(1, 6):
        assert list_rids(scan(clusters, limit=limit)) == everything[:limit]
    for at, (cluster, position) in enumerate(everything):
        after = records_pb2.RecordId(cluster=cluster, position=position)
        assert list_rids(scan(clusters, after=after)) == everything[at + 1 :]


async def test_a_stream_waits_for_its_caller_and_closes_the_view():
    view = FakeView({})
    context = FakeContext()
    made = []
    context.hold = asyncio.Event()

    def messages():
        for number in range(5):
            made.append(number)
            yield number

    with ThreadPoolExecutor(2) as threads:
        stream = stream_messages(context, view, messages(), new_scheduler(threads), 5.0, check_caller=lambda: None)
        streaming = asyncio.create_task(stream)
        await asyncio.sleep(0.05)
        assert len(made) <= 2, "made no more than one message ahead"
        context.hold.set()
        await streaming
    assert context.written == [0, 1, 2, 3, 4]
    assert view.closed


async def test_a_cancelled_stream_closes_the_view_only_when_no_thread_is_in_it():
    view = FakeView({})
    context = FakeContext()
    closed_inside = []

    entered = threading.Event()
    may_return = threading.Event()

    def messages():
        entered.set()
        may_return.wait(30)
        closed_inside.append(view.closed)
        yield 0

    with ThreadPoolExecutor(2) as threads:
        stream = stream_messages(context, view, messages(), new_scheduler(threads), 5.0, check_caller=lambda: None)
        streaming = asyncio.create_task(stream)
        await async_until(entered.is_set)
        streaming.cancel()
        # The task handles its cancellation while the thread is still in the view.
        await asyncio.wait({streaming}, timeout=0.05)
        may_return.set()
        with pytest.raises(asyncio.CancelledError):
            await streaming
    assert closed_inside == [False]
    assert view.closed


def restore_request(**more):
    members = [node_pb2.Member(node_id=n, address=f"h:{n}") for n in (1, 2)]
    return node_pb2.RestoreNodeRequest(
        **{"repository": "/r", "snapshot_id": "s", "cluster_id": "c", "members": members, **more}
    )


async def test_restore_fails_if_its_repository_hangs_from_the_start(tmp_path, monkeypatch):
    set_store_timeouts(monkeypatch, hang_s=0.05)
    location = str(tmp_path / "repository")
    mount = HangingMount(monkeypatch)
    mount.hang(location)
    config = parse_node_config({"node_id": 2, "data": tmp_path})
    service = RestoringService(config, lambda *_: open_repository(location), authorizer=None)
    try:
        with pytest.raises(RepositoryUnreachable, match="has not responded"):
            _ = [report async for report in service.Restore(restore_request(repository=location), None)]
    finally:
        mount.repair()


@pytest.mark.parametrize(
    "wrong",
    [
        {"repository": ""},
        {"snapshot_id": ""},
        {"cluster_id": ""},
        {"members": []},
        {"members": [node_pb2.Member(node_id=1, address="h:1")]},
        {"members": [node_pb2.Member(node_id=2, address="h")]},
        {"members": [node_pb2.Member(node_id=2, address="h:1"), node_pb2.Member(node_id=2, address="h:2")]},
        {"members": [node_pb2.Member(node_id=2, address="h:1"), node_pb2.Member(node_id=1, address="h:1")]},
    ],
)
def test_identity_of_restored_node(wrong):
    identity = parse_restore_identity(2, restore_request())
    assert (identity.cluster_id, identity.members) == ("c", {1: "h:1", 2: "h:2"})
    with pytest.raises(InvalidRequest):
        parse_restore_identity(2, restore_request(**wrong))


async def summarize_health(client, address):
    state = await fetch_node_state(client.admin, [address], None)
    return "\n".join(condition.summary for condition in find_conditions(state))


async def test_node_awaiting_restore(tmp_path):
    loaded = []
    may_finish = threading.Event()

    def load(identity, request, progress):
        if request.snapshot_id == "bad":
            raise NoLeader
        progress(node_pb2.RestoreProgress(pages_done=3))
        may_finish.wait(30)
        loaded.append(identity)

    server = RpcServer("127.0.0.1:0")
    address = f"127.0.0.1:{server.listen()}"
    service = RestoringService(parse_node_config({"node_id": 2, "data": tmp_path}), load, authorizer=None)
    node_pb2_grpc.add_NodeServicer_to_server(service, server.grpc)
    node_restore_pb2_grpc.add_NodeRestoreServicer_to_server(service, server.grpc)
    await start_rejecting_server(server, service.build_refusal)
    async with open_channel(address) as channel:
        node = node_pb2_grpc.NodeStub(channel)
        records = records_pb2_grpc.RecordsStub(channel)
        restore = node_restore_pb2_grpc.NodeRestoreStub(channel)
        assert (await node.GetStatus(node_pb2.GetStatusRequest())).serving == node_pb2.SERVING_STATE_AWAITING_RESTORE
        for call in (
            records.Get(records_pb2.GetRequest()),
            node.AcquireLease(node_pb2.AcquireLeaseRequest()),
            checkpoints_pb2_grpc.CheckpointsStub(channel).Checkpoint(checkpoints_pb2.CheckpointRequest()),
            records.Scan(records_pb2.ScanRequest()).read(),
            users_pb2_grpc.UsersStub(channel).Create(users_pb2.CreateUserRequest()),
        ):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert isinstance(from_rpc_error(caught.value, addresses=""), AwaitingRestore)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            _ = [report async for report in restore.Restore(restore_request(snapshot_id="bad"))]
        assert isinstance(from_rpc_error(caught.value, addresses=""), NoLeader)
        async with AsyncClient(address) as client:
            assert "waiting for a restore" in await summarize_health(client, address)
            stream = aiter(restore.Restore(restore_request()))
            await anext(stream)
            assert "A restore is running" in await summarize_health(client, address)
        may_finish.set()
        reports = [report async for report in stream]
        assert (reports[-1].done, reports[-1].pages_done, reports[-1].node_id) == (True, 3, 2)
        assert await asyncio.wait_for(service.restored, 1) == loaded[0]
        # Until the node restarts as a member, clients must get an error after which they retry.
        for call in (records.Get(records_pb2.GetRequest()), node.ListMembers(node_pb2.ListMembersRequest())):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await call
            assert isinstance(from_rpc_error(caught.value, addresses=""), NoLeader)
    await server.stop(0)


async def test_leaked_views_are_evicted_for_other_users():
    calls, gate = make_calls(max_scans=16)

    async def hold_view(principal):
        PRINCIPAL.set(principal)
        async with calls.admit_scan(FakeContext()):
            await asyncio.Event().wait()

    views = {}
    for name in "abcd":
        views[name] = [asyncio.create_task(hold_view(Principal(CallerClass.USER, name))) for _ in range(16)]
        await asyncio.sleep(0)
    daemon = asyncio.create_task(hold_view(OWN_WORK))
    await async_until(lambda: len(calls.scans) == calls.views.used and calls.views.used_by_class[CallerClass.DAEMON])
    await asyncio.sleep(0)
    for tasks in views.values():
        assert sum(not task.done() for task in tasks) in (3, 4)
        assert all(isinstance(task.exception(), NodeOverloaded | UserThrottled) for task in tasks if task.done())
    running = [daemon, *(task for tasks in views.values() for task in tasks)]
    for task in running:
        task.cancel()
    await asyncio.wait(running)
    assert (calls.views.used, gate.running_reads) == (0, 0)
