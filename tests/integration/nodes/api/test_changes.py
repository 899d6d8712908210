"""Watches over gRPC against a real store, and change log trimming. The tests apply the Raft log themselves."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dev.harness.waiting import async_until
from quiesce.client import WatchEvent
from quiesce.errors import (
    ChangeLogOff,
    ChangesTrimmed,
    InvalidRequest,
    NodeOverloaded,
    NoLeader,
    OutOfService,
    Unavailable,
    UnknownDatabase,
    WrongCluster,
)
from quiesce.internal import methods_pb2 as internal_rpc
from quiesce.internal.v1 import change_log_pb2_grpc
from quiesce.internal.v1.peer_pb2 import Command
from quiesce.limits import BATCH_BYTES, CHANGE_LOG_KEPT_S, MEBIBYTE, RECORD_BYTES
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1 import changes_pb2_grpc, node_pb2, node_pb2_grpc
from quiesce.v1 import databases_pb2 as db
from quiesce.v1.changes_pb2 import WatchRequest, WatchResponse
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import AdmissionController
from quiesce_node.api import changes
from quiesce_node.api.changes import ChangeLogTrimmer, ChangesService, plan_trim
from quiesce_node.api.views import ReadScheduler
from quiesce_node.raft.peers import DiskState
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.gate import CaughtUp, LeaseGranted, ServingGate, Stopping
from tests.support.nodes.changes import LIMIT_BYTES, LoggingReplica, set_change_log, trim
from tests.support.nodes.checksums import record_verification
from tests.support.nodes.entries import (
    BLOB,
    adopt,
    alter,
    body,
    command,
    create,
    create_in,
    delete,
    fill,
    new_class,
    new_database,
    tick,
    update,
    write,
)
from tests.support.nodes.records_node import FakeCallContext
from tests.support.virtual_time import in_virtual_time

pytestmark = pytest.mark.extended

CLUSTER_ID = "c1"
# The record cluster of class Person. A new database already uses ids 0 to 5.
PERSON = 6


class WatchedNode(node_pb2_grpc.NodeServicer):
    """A node with the real service over a real store. It stands in for its own consensus."""

    def __init__(self, replica: LoggingReplica, threads: ThreadPoolExecutor) -> None:
        self.replica = replica
        self.node_id = 0
        self.is_cut_off = False
        self.state_transfers: list[node_pb2.StateTransferStatus] = []
        self.gate = ServingGate(clock_ms=lambda: 0, monotonic=lambda: 0.0, grace_s=0.0)
        self.gate.step(CaughtUp(1))
        calls = ClientCalls(
            node_id=1,
            cluster_id=CLUSTER_ID,
            other_addresses=lambda: "",
            gate=self.gate,
            has_leader=lambda: True,
            on_damage=lambda _: None,
            admission=AdmissionController("a:2"),
            max_scans=1,
        )
        stand_in: Any = self
        self.service: Any = ChangesService(
            calls,
            stand_in,
            replica.state,
            stand_in,
            ReadScheduler(calls, threads),
            get_limit_bytes=lambda: 1,
            stall_s=60,
        )
        self.leader = replica
        self.members = node_pb2.MemberList(cluster_id=CLUSTER_ID)
        self.server = RpcServer("127.0.0.1:0")
        packed = {"/quiesce.v1.Changes/Watch", "/quiesce.internal.v1.ChangeLog/WatchAll"}
        intake = self.server.create_intake(calls.create_pool("calls", 100), packed=packed)
        changes_pb2_grpc.add_ChangesServicer_to_server(self.service, intake.as_server)
        change_log_pb2_grpc.add_ChangeLogServicer_to_server(self.service, intake.as_server)
        node_pb2_grpc.add_NodeServicer_to_server(self, self.server.grpc)

    async def ListMembers(self, _request: Any, _context: Any) -> node_pb2.MemberList:  # noqa: N802
        return self.members

    async def GetStatus(self, _request: Any, _context: Any) -> node_pb2.NodeStatus:  # noqa: N802
        return node_pb2.NodeStatus(node_id=self.node_id, serving=node_pb2.SERVING_STATE_SERVING)

    def list_state_transfers(self) -> list[node_pb2.StateTransferStatus]:
        return self.state_transfers

    async def await_read_barrier(self, *, timeout_s: float) -> None:
        if self.is_cut_off:
            raise NoLeader
        self.replica.state.apply(self.leader.log)


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[LoggingReplica]:
    with contextlib.closing((replica := LoggingReplica(tmp_path / "1")).state):
        replica.apply_ok(new_database(), alter(new_class("Person")))
        yield replica


@pytest.fixture
def max_watches() -> int:
    return changes.WATCHES


@pytest.fixture
async def nodes(
    max_watches: int, replica: LoggingReplica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[list[WatchedNode]]:
    """The leader, and a follower that applies the log only for a read barrier, and is cut off at first."""
    monkeypatch.setattr(changes, "WATCHES", max_watches)
    monkeypatch.setattr(changes, "LARGE_RESPONSES", 1)
    follower = LoggingReplica(tmp_path / "2", 2)
    with ThreadPoolExecutor(2) as threads:
        nodes = [WatchedNode(replica, threads), WatchedNode(follower, threads)]
        members = nodes[0].members
        for node_id, node in enumerate(nodes, 1):
            members.members.add(node_id=node_id, address=f"127.0.0.1:{await node.server.start([])}")
            node.node_id = node_id
            node.members = members
            node.leader = replica
            node.is_cut_off = node_id == 2
        yield nodes
        for node in nodes:
            await node.server.stop(0)
    follower.state.close()


@pytest.fixture
async def client(nodes: list[WatchedNode]) -> AsyncIterator[DaemonClient]:
    async with DaemonClient(nodes[0].members.members[0].address, timeout=60) as client:
        yield client


def token_of(replica: LoggingReplica) -> WatchToken:
    return WatchToken(CLUSTER_ID, replica.position)


async def take(events: AsyncIterator[WatchEvent], count: int) -> list[WatchEvent]:
    async with asyncio.timeout(120):
        return [await anext(events) for _ in range(count)]


def names_in(events: list[WatchEvent]) -> list[str]:
    return [changed.record["name"] for event in events for changed in event.records if changed.record]


async def test_watch_has_the_transactions_of_its_database(replica: LoggingReplica, client: DaemonClient) -> None:
    replica.apply_ok(write(create("Person", name="before")))
    events = client.database("people").watch(progress=True)
    [progress] = await take(events, 1)
    assert (progress.token, progress.is_progress, progress.records) == (token_of(replica), True, [])
    start = token_of(replica)
    by_ada = write(create("Person", name="Ada"), update(PERSON, 0, body("Person", name="Bob")), statement_id=7)
    by_ada.user = "ada"
    by_ada.time_ms = 50
    replica.apply_ok(new_database("other"), by_ada, write(delete(PERSON, 1)), alter(new_class("City")))
    first, second, third = await take(client.database("people").watch(after=str(start)), 3)
    assert (first.user, first.statement_id, first.time.timestamp(), first.token.position.number) == ("ada", 7, 0.05, 1)
    assert [(r.action, str(r.rid), r.class_name) for r in (*first.records, *second.records)] == [
        ("update", "#6:0", "Person"),
        ("create", "#6:1", "Person"),
        ("delete", "#6:1", "Person"),
    ]
    assert names_in([first, second]) == ["Bob", "Ada"]
    assert third.schema_change == "create class City"


async def test_resume_from_each_token_loses_nothing(replica: LoggingReplica, client: DaemonClient) -> None:
    """etcd#15220: progress was out of step with events."""
    events = client.database("people").watch(after=token_of(replica), progress=True)
    seen = []
    for pair in ("ab", "cd"):
        # Each of these writes fills a response, so a response ends in the middle of a log entry.
        replica.apply_ok(*(write(create("Person", name=name, text="x" * 600_000)) for name in pair), new_database(pair))
        while not seen or not seen[-1].is_progress or seen[-1].token != token_of(replica):
            seen += await take(events, 1)
    replica.apply_ok(write(create("Person", name="e")))
    for token, count in {event.token: count for count, event in enumerate(seen, 1)}.items():
        known = names_in(seen[:count])
        assert known + names_in(await take(client.database("people").watch(after=token), 5 - len(known))) == list(
            "abcde"
        )


async def test_resume_before_at_and_after_the_trimmed_position(replica: LoggingReplica, client: DaemonClient) -> None:
    """etcd#18089: a compaction at a delete lost its event."""
    replica.apply_ok(write(create("Person")), write(delete(PERSON, 0)), write(create("Person", name="last")))
    created, deleted = (WatchToken(CLUSTER_ID, ChangePosition(replica.position.log_index, n)) for n in (0, 1))
    replica.apply_ok(trim(deleted.position), write(create("Person", name="later")))
    people = client.database("people")
    with pytest.raises(ChangesTrimmed, match=f"after position {deleted.position}"):
        await take(people.watch(after=created), 1)
    last, later = await take(people.watch(after=deleted), 2)
    assert names_in([last, later]) == ["last", "later"]
    assert await take(people.watch(after=last.token), 1) == [later]


async def test_watch_survives_a_drain_and_moves_to_a_node_that_is_behind(
    replica: LoggingReplica, nodes: list[WatchedNode], client: DaemonClient
) -> None:
    """etcd#15271: a watch went back in time after a partition."""
    events = client.database("people").watch(after=token_of(replica))
    nodes[0].gate.step(LeaseGranted(1, "a test"))
    replica.apply_ok(write(create("Person", name="a")))
    assert names_in(await take(events, 1)) == ["a"]
    assert nodes[1].replica.position < replica.position
    # From now on, the first node receives no more entries.
    nodes[0].is_cut_off = True
    nodes[1].is_cut_off = False
    nodes[1].leader = nodes[1].replica
    nodes[1].replica.state.apply(replica.log)
    nodes[1].replica.apply_ok(write(create("Person", name="b")))
    assert names_in(await take(events, 1)) == ["b"]


async def test_node_catches_up_before_it_continues_a_watch(
    replica: LoggingReplica, nodes: list[WatchedNode], client: DaemonClient
) -> None:
    replica.apply_ok(write(create("Person", name="a")))
    token = token_of(replica)
    replica.apply_ok(write(create("Person", name="b")))
    nodes[0].is_cut_off = True
    nodes[1].is_cut_off = False
    assert names_in(await take(client.database("people").watch(after=token), 1)) == ["b"]


@pytest.mark.long
async def test_largest_write_passes_in_fragments(replica: LoggingReplica, client: DaemonClient) -> None:
    """meteor#14763: an event above the size of a message caused an endless loop."""
    start = token_of(replica)
    blobs = [bytes([n]) * RECORD_BYTES for n in range(BATCH_BYTES // RECORD_BYTES)]
    replica.apply_ok(write(*(create_in(3, blob, BLOB) for blob in blobs)), write(create("Person", name="next")))
    large, small = await take(client.database("people").watch(after=start), 2)
    assert [changed.record and changed.record.body for changed in large.records] == blobs
    assert names_in([small]) == ["next"]


async def take_response(call: FakeCallContext) -> WatchResponse:
    async with asyncio.timeout(120):
        while not call.written:
            call.answered.clear()
            await call.answered.wait()
    return WatchResponse.FromString(call.written.pop(0))


async def test_large_response_waits_for_a_slow_client_unless_it_is_for_the_archiver(
    replica: LoggingReplica, nodes: list[WatchedNode]
) -> None:
    service = nodes[0].service
    start = token_of(replica).to_message()
    request = WatchRequest(database="people", after=start)
    slow, waiting, archiver = FakeCallContext(), FakeCallContext(), FakeCallContext()
    streams = [asyncio.create_task(service.Watch(request, slow))]
    try:
        await take_response(slow)
        replica.apply_ok(write(create_in(3, bytes(2 * MEBIBYTE), BLOB)))
        slow.reading.clear()
        assert (await take_response(slow)).changes

        streams.append(asyncio.create_task(service.Watch(request, waiting)))
        streams.append(asyncio.create_task(service.WatchAll(WatchRequest(after=start), archiver)))
        for call in (waiting, archiver):
            assert (await take_response(call)).token == start
        assert (await take_response(archiver)).changes
        assert await take_response(waiting) == WatchResponse(token=start)

        slow.reading.set()
        while not (response := await take_response(waiting)).changes:
            assert response.token == start
    finally:
        for stream in streams:
            stream.cancel()
        await asyncio.wait(streams)


async def test_only_the_archiver_sees_an_import_before_its_publication(
    replica: LoggingReplica, client: DaemonClient, nodes: list[WatchedNode]
) -> None:
    start = token_of(replica)
    replica.apply_ok(
        new_database("new", importing=True),
        alter(db.SchemaChange(create_cluster=db.RecordCluster(id=3, name="blobs")), database="new"),
        write(fill(3, (0, 1, b"secret"), kind=BLOB), database="new"),
        alter(db.SchemaChange(create_cluster=db.RecordCluster(id=20, name="merged", importing=True))),
        write(fill(20, (0, 1, b"secret"), kind=BLOB), create("Person", name="visible")),
        alter(db.SchemaChange(discard_cluster="merged")),
        write(delete(PERSON, 0)),
        command(publish_database=db.PublishDatabaseRequest(name="new", replaces="people")),
        command(drop_database=db.DropDatabaseRequest(name="people")),
    )
    events = client.database("people").watch(after=start)
    mixed, _, published, dropped = await take(events, 4)
    assert names_in([mixed]) == ["visible"]
    assert len(mixed.records) == 1
    assert (published.schema_change, published.database_id) == ("import or recover database", 2)
    assert dropped.schema_change == "drop database"
    with pytest.raises(UnknownDatabase):
        await take(events, 1)
    # The archiver needs a majority.
    nodes[1].is_cut_off = False
    async with contextlib.aclosing(client.admin.watch_all(start)) as responses:
        assert not (await anext(responses)).changes
        assert list((await anext(responses)).changes) == replica.read_changes(start.position)


async def test_invalid_watch_requests_get_typed_errors(replica: LoggingReplica, client: DaemonClient) -> None:
    cases = [
        (WrongCluster, "people", WatchToken("other", replica.position)),
        (InvalidRequest, "people", WatchToken(CLUSTER_ID, ChangePosition(1 << 40))),
        (UnknownDatabase, "missing", None),
    ]
    for error, database, after in cases:
        with pytest.raises(error):
            await take(client.database(database).watch(after=after), 1)
    people = client.database("people")
    with pytest.raises(InvalidRequest, match="CLUSTER_ID:POSITION"):
        people.watch(after="12")
    token = token_of(replica)
    replica.apply_ok(set_change_log(enabled=False), write(create("Person")))
    with pytest.raises(ChangeLogOff, match="--continuous"):
        await take(people.watch(), 1)
    replica.apply_ok(set_change_log())
    with pytest.raises(ChangesTrimmed):
        await take(people.watch(after=token), 1)


async def test_watch_from_an_old_token_omits_the_previous_database_with_that_name(
    replica: LoggingReplica, nodes: list[WatchedNode]
) -> None:
    request = WatchRequest(database="people", after=token_of(replica).to_message())
    replica.apply_ok(write(create("Person", name="old secret")), command(drop_database={"name": "people"}))
    replica.apply_ok(new_database(), alter(new_class("Person")), write(create("Person", name="new secret")))
    grant = {"database": "people", "database_ids": [replica.state.store.state.databases["people"].id]}
    user = {"name": "new", "databases": ["people"], "grants": [grant]}
    replica.apply_ok(command(change_account={"account": {"user": user}}))
    CALLER.set(Caller("new", frozenset()))
    call = FakeCallContext()
    watch = asyncio.create_task(nodes[0].service.Watch(request, call))
    await async_until(lambda: b"new secret" in b"".join(call.written))
    watch.cancel()
    assert b"old secret" not in b"".join(call.written)


@pytest.mark.parametrize("max_watches", [1])
@pytest.mark.parametrize("cause", ["stopping", "diverged"])
async def test_watches_are_limited_and_end_with_their_node(
    replica: LoggingReplica, nodes: list[WatchedNode], cause: str
) -> None:
    service = nodes[0].service
    request = WatchRequest(database="people")
    calls = [FakeCallContext(), FakeCallContext()]
    watch = asyncio.create_task(service.Watch(request, calls[0]))
    await calls[0].answered.wait()
    with pytest.raises(NodeOverloaded):
        await service.Watch(request, FakeCallContext())
    archiver = asyncio.create_task(service.WatchAll(WatchRequest(), calls[1]))
    await calls[1].answered.wait()
    if cause == "stopping":
        nodes[0].gate.step(Stopping())
    else:
        replica.apply_ok(adopt(1, 2, 3), record_verification(1, diverged=(1,)))
    for stream in (watch, archiver):
        with pytest.raises(OutOfService):
            await asyncio.wait_for(stream, 120)


async def test_receiver_of_a_state_transfer_counts_as_unreachable_for_the_archiver(
    replica: LoggingReplica, nodes: list[WatchedNode], client: DaemonClient
) -> None:
    for node in nodes:
        node.state_transfers = [node_pb2.StateTransferStatus(node_id=2, sender_id=1, total_bytes=100)]
    sender, receiver = (member.address for member in nodes[0].members.members)
    token = token_of(replica).to_message()
    connections = client._calls.connections  # noqa: SLF001

    await connections.call(sender, internal_rpc.ChangeLog.GetChangeLog(), 60)
    with pytest.raises(Unavailable, match="waiting for a state transfer"):
        await connections.call(receiver, internal_rpc.ChangeLog.ConfirmChanges(after=token, until=token.position), 60)
    with pytest.raises(Unavailable, match="waiting for a state transfer"):
        await nodes[1].service.WatchAll(WatchRequest(), FakeCallContext())


# --- trimming


def append_changes(replica: LoggingReplica, times_ms: list[int]) -> tuple[list[ChangePosition], int]:
    """Replace the change log by changes of nearly equal size. Return their positions, and the size of one."""
    replica.apply_ok(trim(replica.position))
    written = replica.apply_and_read(*(write(create("Person", text="x" * 9_000), time_ms=ms) for ms in times_ms))
    with replica.state.store.open_change_log() as log:
        return [ChangePosition.from_message(change.position) for change in written], log.state.size_bytes // len(
            written
        )


def count_due(replica: LoggingReplica, positions: list[ChangePosition], limit_bytes: int = LIMIT_BYTES) -> int:
    with replica.state.store.open_change_log() as log:
        return sum(position <= plan_trim(log, limit_bytes) for position in positions)


def test_changes_are_trimmed_when_they_are_archived_and_an_hour_old(replica: LoggingReplica) -> None:
    positions, _ = append_changes(replica, [1_000, 2_000, 3_000, 500_000])
    replica.apply_ok(command(record_archived=positions[1].to_message()), tick(CHANGE_LOG_KEPT_S * 1000))
    assert count_due(replica, positions) == 0
    # Trimming starts once the oldest change is 300 s overdue. At 400 s, three have expired, but only two are archived.
    replica.apply_ok(tick(CHANGE_LOG_KEPT_S * 1000 + 400_000))
    assert count_due(replica, positions) == 2
    replica.apply_ok(command(record_archived=positions[3].to_message()))
    assert count_due(replica, positions) == 3


@pytest.mark.parametrize(("archived", "due"), [(0, 6), (3, 6), (4, 4), (5, 5), (20, 6)])
def test_limit_holds_and_spares_unarchived_changes_if_it_can(replica: LoggingReplica, archived: int, due: int) -> None:
    """pgbackrest#2629: one failing file defeated the limit of the queue."""
    positions, size_bytes = append_changes(replica, [1] * 20)
    if archived:
        replica.apply_ok(command(record_archived=positions[archived - 1].to_message()))
    assert count_due(replica, positions, 21 * size_bytes) == 0
    # The limit fits 16 changes. A trim aims for 7/8 of the limit, which keeps 14 and deletes 6. If the unarchived
    # changes fit the limit, it deletes only archived ones.
    assert count_due(replica, positions, int(16.5 * size_bytes)) == due


class TrimmingLeader:
    """A fake for the leader's consensus and proposer."""

    is_leader = True

    def __init__(self, replica: LoggingReplica) -> None:
        self.replica = replica
        self.disk_states = {3: DiskState()}
        self.peers = SimpleNamespace(get_voter_disk_states=lambda: self.disk_states)
        self.proposed: asyncio.Queue[str] = asyncio.Queue()

    async def propose(self, *, timeout_s: float, **fields: Any) -> None:
        self.replica.apply_ok(Command(**fields))
        self.proposed.put_nowait(next(iter(fields)))

    async def wait_for(self, kind: str) -> None:
        async with asyncio.timeout(120):
            while await self.proposed.get() != kind:
                pass


@in_virtual_time
async def test_leader_trims_to_the_smallest_limit_and_when_the_disk_is_full(
    replica: LoggingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    monkeypatch.setattr(changes, "CHANGE_LOG_FULL_DISK_BYTES", 1)
    _, size_bytes = append_changes(replica, [1] * 20)
    leader: Any = TrimmingLeader(replica)
    trimmer = ChangeLogTrimmer(
        leader, replica.state.store, leader, limit_bytes=LIMIT_BYTES, refuses_writes=lambda: True
    )
    running = asyncio.create_task(trimmer.run(replica.state.changed))
    await leader.wait_for("advance_clock")
    assert len(replica.read_changes()) == 20
    leader.disk_states[2] = DiskState(change_log_limit=12 * size_bytes)
    await leader.wait_for("trim_changes")
    # A trim shrinks the log to 7/8 of the limit, which is 10.5 changes.
    assert len(replica.read_changes()) == 10
    # The disk stays full beyond the grace period.
    await leader.wait_for("trim_changes")
    assert replica.read_changes() == []
    running.cancel()
