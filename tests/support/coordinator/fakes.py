"""Databases in memory, as far as the coordinator keeps its state in them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

from coordinator.archive.repository_monitor import RepositoryMonitor
from coordinator.backup.jobs import JOBS, MAX_ENDED_JOBS, BackupJobManager
from coordinator.backup.lineage import LineageChecker
from coordinator.backup.model import JobTimeouts
from coordinator.daemon import read_clocks
from coordinator.repositories.access import Repositories, RepositoryThreads
from coordinator.repositories.known_repositories import KnownRepositories
from coordinator.retention.pruner import Pruner
from coordinator.schedule.scheduler import PolicyStore
from coordinator.snapshots.service import SnapshotsService
from coordinator.state.leadership import Leadership, run_while_leading
from coordinator.state.runs import RunHistory
from quiesce import errors
from quiesce.client import WriteResult, WrittenRecord
from quiesce.records import RID, Record, RecordKind
from quiesce.text import DAY_MS
from quiesce.v1 import node_pb2, record_pb2
from quiesce.v1.database_pb2 import ClassDefinition, Database, SchemaChange
from quiesce.v1.latency_pb2 import GetClientLatencyResponse
from quiesce.v1.node_pb2 import (
    CheckpointPosition,
    Member,
    NodeStatus,
    ReplicaLease,
    RestoreNodeRequest,
    RestoreProgress,
)
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress, RecordVerificationRequest
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.server.measurements import Latencies
from quiesce_core.snapshot import (
    Manifest,
    ManifestPosition,
    PageTable,
    TableSummary,
    Totals,
    build_snapshot_id,
    compute_table_content_id,
    encode_manifest,
)


class FakeDocuments:
    """`fail[name]` holds errors that calls of that name raise, one after another."""

    def __init__(self) -> None:
        self.fail: dict[str, list[errors.QuiesceError]] = {}
        self.calls: list[str] = []
        self.databases: dict[str, Database] = {}
        self.documents: dict[RID, Record] = {}
        self.positions = 0
        # By class: the field whose values are unique.
        self.unique: dict[str, str] = {}

    def _called(self, name: str) -> None:
        self.calls.append(name)
        if self.fail.get(name):
            raise self.fail[name].pop(0)

    async def database(self, name: str) -> Database:
        self._called("database")
        if name not in self.databases:
            raise errors.UnknownDatabase(database=name)
        return self.databases[name]

    async def create_database(self, name: str, *, importing: bool = False) -> Database:
        self._called("create_database")
        if name in self.databases:
            raise errors.DatabaseExists(database=name)
        self.databases[name] = Database(name=name)
        return self.databases[name]

    async def alter_schema(self, name: str, changes: Sequence[SchemaChange]) -> Database:
        self._called("alter_schema")
        database = self.databases[name]
        for change in changes:
            if change.HasField("create_class"):
                if any(known.name == change.create_class.name for known in database.classes):
                    raise errors.InvalidSchemaChange(database=name, detail="the class exists")
                database.classes.append(ClassDefinition(name=change.create_class.name))
            elif change.HasField("create_index"):
                self.unique[change.create_index.class_name] = change.create_index.fields[0].name
        return database

    async def write(
        self, database: str, operations: Sequence[record_pb2.Operation], *, timeout_s: float | None = None
    ) -> WriteResult:
        self._called("write")
        if database not in self.databases:
            raise errors.UnknownDatabase(database=database)
        before = dict(self.documents)
        try:
            written = [self._write(operation) for operation in operations]
        except errors.QuiesceError:
            self.documents = before
            raise
        self._called("write_answer")
        return WriteResult(1, written)

    def _write(self, operation: record_pb2.Operation) -> WrittenRecord:
        match operation.WhichOneof("operation"):
            case "create":
                self._check_unique(operation.create)
                rid, version, body = RID(9, self.positions), 1, operation.create.body
                self.positions += 1
            case "update":
                rid, body = RID(operation.update.cluster, operation.update.position), operation.update.body
                version = self._expect(rid, operation.update) + 1
            case _:
                rid = RID(operation.delete.cluster, operation.delete.position)
                version, body = self._expect(rid, operation.delete), b""
        if body:
            self.documents[rid] = Record(rid, version, RecordKind.DOCUMENT, body)
        else:
            del self.documents[rid]
        return WrittenRecord(rid, version)

    def _check_unique(self, create: record_pb2.Create) -> None:
        key = self.unique.get(create.class_name)
        if key is None:
            return
        value = json.loads(create.body)[key]
        for rid, record in self.documents.items():
            known = record.document()
            if known.get("@class") == create.class_name and known.get(key) == value:
                raise errors.DuplicateKey(index=f"{create.class_name}.{key}", key=value, rid=rid, other=rid)

    def _expect(self, rid: RID, change: record_pb2.Update | record_pb2.Delete) -> int:
        if rid not in self.documents:
            raise errors.UnknownRecord(rid=rid)
        version = self.documents[rid].version
        if change.HasField("expected_version") and version != change.expected_version:
            raise errors.StaleVersion(rid=rid, actual=version, expected=change.expected_version)
        return version

    async def get(
        self, database: str, ids: Iterable[RID], *, stale: bool = False, timeout_s: float | None = None
    ) -> dict[RID, Record]:
        self._called("get")
        return {rid: self.documents[rid] for rid in ids if rid in self.documents}

    async def scan(self, database: str, *, class_name: str | None = None) -> AsyncIterator[Record]:
        self._called("scan")
        for record in list(self.documents.values()):
            if class_name is None or record["@class"] == class_name:
                yield record


POLICY = JobTimeouts(
    lease_ms=3_000, drain_ms=2_000, checkpoint_ms=2_000, stall_ms=2_000, recover_ms=1_500, poll_ms=50, return_ms=500
)


NOTHING = compute_table_content_id(PageTable([], [], []))


def make_draft(repository: str, snapshot_id: str, node_id: int, epoch: int, content: str = NOTHING) -> bytes:
    """The draft of a manifest with nothing in it, whose table is in the repository."""
    table = PageTable([], [], [])
    digest, size = open_repository(repository).put_table(table)
    return encode_manifest(
        Manifest(
            snapshot_id=snapshot_id,
            cluster_id="fake",
            node_id=node_id,
            log_position=ManifestPosition(1, 50, 5, epoch),
            content_id=content,
            complete=True,
            databases=[],
            table=TableSummary(digest, size, 0),
            packs=[],
            totals=Totals(0, 0, 0, 0, 0, 0, 0, 0, 0),
            base=None,
            started_ms=1,
            ended_ms=2,
        )
    )


def make_snapshot_id_generator(name: str = "one") -> Callable[[], str]:
    numbers = itertools.count(1)
    seed = sum(name.encode()) << 12
    return lambda: build_snapshot_id(1_795_000_000_000, seed + next(numbers))


class FakeCluster(FakeDocuments):
    """Three nodes; the first leads. `fail[name]` holds errors that calls of that name raise, one after another."""

    cluster_id = "fake"

    def __init__(self) -> None:
        super().__init__()
        self.leader = 1
        self.down: set[int] = set()
        # They answer, but the leader has not heard of them; as often as they are asked for.
        self.unheard: set[int] = set()
        self.unheard_for = 0
        self.lease: ReplicaLease | None = None
        self.epoch = 100
        self.checkpoints: dict[int, set[int]] = {}
        # So many marks find that the node died between them and the checkpoint.
        self.dies_at_checkpoint = 0
        self.drained: list[int] = []
        # Nodes that cannot write to any repository.
        self.without_access: set[int] = set()
        # Nodes that got a lease and were not drained.
        self.kept_serving: list[int] = []
        # Workers that fail, counted from 1.
        self.fail_at: dict[int, errors.QuiesceError] = {}
        # The worker's pace: a snapshot waits for it before its last answer.
        self.worker_may_end = asyncio.Event()
        self.worker_may_end.set()
        self.worker_stopped = 0
        self.snapshot_requests: list[node_pb2.TakeSnapshotRequest] = []
        self.supports_full = True
        # While it waits it reads all the time.
        self.worker_reads_on = False
        # By node: the content id of what it holds, where it is not that of nothing.
        self.held: dict[int, str] = {}
        self.verification_fails: dict[int, errors.QuiesceError] = {}
        self.verification_may_end = {node: asyncio.Event() for node in (1, 2, 3)}
        for event in self.verification_may_end.values():
            event.set()
        # The latency of each write in microseconds, and the number of writes per second.
        self.write_us, self.writes = 1_000, 0
        # The orders to workers, by node: the epoch, the fence and the rate.
        self.rates: dict[int, list[tuple[int, int, int]]] = {node: [] for node in (1, 2, 3)}

    @property
    def admin(self) -> FakeCluster:
        return self

    def _held(self) -> ReplicaLease | None:
        if self.lease is not None and self.lease.expires_ms <= self.log_time():
            self.lease = None
        return self.lease

    @staticmethod
    def log_time() -> int:
        return int(time.monotonic() * 1000)

    # --- nodes

    def _status(self, node_id: int) -> NodeStatus:
        held = self._held()
        out = held is not None and held.node_id == node_id and not held.keep_serving
        status = NodeStatus(
            node_id=node_id,
            cluster_id="fake",
            role=node_pb2.NODE_ROLE_LEADER if node_id == self.leader else node_pb2.NODE_ROLE_FOLLOWER,
            serving=node_pb2.SERVING_STATE_DRAINED if out else node_pb2.SERVING_STATE_SERVING,
            leader_id=self.leader,
            commit_index=1_000,
            applied_index=1_000,
            log_time_ms=self.log_time(),
            lease=held,
            allows_soft_drain=True,
            members=self._members(),
            checkpoints=[e for e, nodes in self.checkpoints.items() if node_id in nodes],
            history=[node_pb2.StateChange(state=node_pb2.SERVING_STATE_SERVING, at_ms=1, reason="caught up")],
        )
        if node_id in self.drained:
            status.history.add(
                state=node_pb2.SERVING_STATE_DRAINED,
                at_ms=time.time_ns() // 1_000_000,
                reason=held.owner if held else "",
            )
        return status

    def _members(self) -> list[Member]:
        return [
            Member(node_id=n, address=f"n:{n}", match_index=1_000, active=n not in self.down | self.unheard)
            for n in (1, 2, 3)
        ]

    async def members(self) -> node_pb2.MemberList:
        return node_pb2.MemberList(members=self._members(), leader_id=self.leader, cluster_id="fake")

    async def status(self, node: int | str, *, timeout_s: float | None = None) -> NodeStatus:
        self._called("status")
        if node in self.down:
            raise errors.Unavailable(addresses=f"n:{node}", seconds=timeout_s, detail="down")
        return self._status(int(node))

    async def statuses(self, *, timeout_s: float = 2.0) -> list[tuple[Member, NodeStatus | errors.QuiesceError]]:
        self._called("statuses")
        self.unheard_for -= 1
        if self.unheard_for < 0:
            self.unheard = set()
        down = errors.Unavailable(addresses="n", seconds=1, detail="down")
        return [(m, down if m.node_id in self.down else self._status(m.node_id)) for m in self._members()]

    async def drain(
        self, node_id: int, owner: str, reason: str, ttl_ms: int, *, keep_serving: bool = False, soft: bool = False
    ) -> ReplicaLease:
        self._called("drain")
        if held := self._held():
            raise errors.LeaseInUse(node_id=held.node_id, owner=held.owner, reason=held.reason, expires="soon")
        self.epoch += 1
        now = self.log_time()
        self.lease = ReplicaLease(
            node_id=node_id,
            owner=owner,
            reason=reason,
            acquired_ms=now,
            expires_ms=now + ttl_ms,
            epoch=self.epoch,
            keep_serving=keep_serving,
            soft=soft,
        )
        (self.kept_serving if keep_serving else self.drained).append(node_id)
        return self.lease

    def _held_by(self, epoch: int, fence: int) -> ReplicaLease:
        held = self._held()
        if held is None or held.epoch != epoch or (fence or epoch) != (held.fence or epoch):
            raise errors.LeaseLost(epoch=epoch)
        return held

    async def renew_drain(self, epoch: int, ttl_ms: int, *, fence: int = 0, keep_serving: bool = False) -> ReplicaLease:
        self._called("renew_drain")
        held = self._held_by(epoch, fence)
        held.keep_serving |= keep_serving
        held.expires_ms = self.log_time() + ttl_ms
        return held

    async def move_drain(
        self, epoch: int, node_id: int, ttl_ms: int, *, fence: int = 0, keep_serving: bool = False
    ) -> ReplicaLease:
        self._called("move_drain")
        held = self._held_by(epoch, fence)
        held.node_id, held.expires_ms, held.keep_serving = node_id, self.log_time() + ttl_ms, keep_serving
        (self.kept_serving if keep_serving else self.drained).append(node_id)
        return held

    async def compute_content_id(
        self, node_id: int, request: ComputeContentIdRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[ContentIdProgress]:
        self._called("compute_content_id")
        self.rates[node_id].append((request.epoch, 0, request.rate_limit))
        for done in range(3):
            yield ContentIdProgress(pages_done=done, pages_total=3)
        await self.verification_may_end[node_id].wait()
        if error := self.verification_fails.get(node_id):
            raise error
        yield ContentIdProgress(pages_done=3, pages_total=3, content_id=self.held.get(node_id, NOTHING))

    async def record_verification(self, _request: RecordVerificationRequest) -> None:
        self._called("record_verification")

    async def take_over_drain(self, epoch: int, ttl_ms: int, owner: str) -> ReplicaLease:
        self._called("take_over_drain")
        held = self._held()
        if held is None or held.epoch != epoch:
            raise errors.LeaseLost(epoch=epoch)
        self.epoch += 1
        held.owner, held.fence, held.expires_ms = owner, self.epoch, self.log_time() + ttl_ms
        return held

    async def undrain(self, epoch: int, *, fence: int = 0) -> None:
        self._called("undrain")
        if self.lease is not None and self.lease.epoch == epoch:
            self._held_by(epoch, fence)
            self.lease = None

    async def checkpoint(self, epoch: int, *, fence: int = 0, verify: bool = False) -> CheckpointPosition:
        self._called("checkpoint")
        held = self._held_by(epoch, fence)
        keep = {1, 2, 3} if verify else {held.node_id}
        if self.dies_at_checkpoint:
            self.dies_at_checkpoint -= 1
            keep.discard(held.node_id)
        self.checkpoints[epoch] = keep
        return CheckpointPosition(term=1, index=50, time_ms=5, epoch=epoch)

    async def take_snapshot(
        self, node_id: int, request: node_pb2.TakeSnapshotRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[node_pb2.SnapshotProgress]:
        self._called("take_snapshot")
        self.snapshot_requests.append(request)
        full = request.full and self.supports_full
        self.rates[node_id].append((request.epoch, request.fence, request.rate_limit))
        try:
            for done in range(3):
                uploading = node_pb2.SnapshotProgress.PHASE_UPLOADING
                yield node_pb2.SnapshotProgress(phase=uploading, pages_done=done, pages_total=3, full=full)
            for read in itertools.count():
                if not self.worker_reads_on or self.worker_may_end.is_set():
                    break
                yield node_pb2.SnapshotProgress(pages_done=3, bytes_read=read * 10**9)
                await asyncio.sleep(0.005)
            await self.worker_may_end.wait()
            self._called("worker")
            if error := self.fail_at.get(self.calls.count("worker")):
                raise error
            content = self.held.get(node_id, NOTHING)
            manifest = make_draft(request.repository, request.snapshot_id, node_id, request.epoch, content)
            yield node_pb2.SnapshotProgress(
                phase=node_pb2.SnapshotProgress.PHASE_DONE, manifest_draft=manifest, full=full
            )
        finally:
            self.worker_stopped += 1

    async def check_repository(self, node_id: int, repository: str, *, protection: object = None) -> None:
        self._called("check_repository")
        if node_id in self.without_access:
            raise errors.NodeCannotWrite(node_id=node_id, repository=repository, detail="not mounted")

    async def delete_checkpoint(self, node_id: int, epoch: int, *, fence: int = 0) -> None:
        self._called("delete_checkpoint")
        self.checkpoints.pop(epoch, None)

    async def get_client_latency(
        self, node_id: int, *, since: int = 0, timeout_s: float = 2.0
    ) -> GetClientLatencyResponse:
        self._called("client_latency")
        second = since + 1
        writes = Latencies({self.write_us: self.writes} if self.writes else {})
        return GetClientLatencyResponse(second=second, seconds=1, writes=writes.to_proto())

    async def set_worker_rate(
        self, node_id: int, epoch: int, rate_limit: int, *, fence: int = 0, timeout_s: float = 2.0
    ) -> int:
        self._called("set_worker_rate")
        self._held_by(epoch, fence)
        self.rates[node_id].append((epoch, fence, rate_limit))
        return 1

    async def transfer_leadership(self, to_node_id: int = 0) -> int:
        self._called("transfer_leadership")
        self.leader = to_node_id or next(n for n in (1, 2, 3) if n != self.leader)
        self.unheard, self.unheard_for = {1, 2, 3} - {self.leader}, 2
        return self.leader

    async def restore_node(
        self, address: str, request: RestoreNodeRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[RestoreProgress]:
        raise NotImplementedError
        yield RestoreProgress()


def new_threads(cluster: FakeDocuments | None = None) -> RepositoryThreads:
    """Return the threads of a coordinator that keeps the known repositories in `cluster`, or in one of its own."""
    return RepositoryThreads(KnownRepositories(cluster or FakeDocuments(), {}))


def new_repository(path: Path) -> str:
    return open_repository(path / "repository", create=True).location


def make_histories(cluster: FakeCluster) -> LineageChecker:
    return LineageChecker(
        cluster, RunHistory(cluster, JOBS, max_ended=MAX_ENDED_JOBS), new_threads().known_repositories
    )


def make_monitor(cluster: FakeCluster, known: KnownRepositories, clock: Callable[[], int]) -> RepositoryMonitor:
    return RepositoryMonitor(
        cluster,
        known,
        make_histories(cluster),
        clock=clock,
        start_backup=AsyncMock(),
        throttle=Throttle(0),
        scrub_period_ms=0,
    )


def make_pruner(
    cluster: FakeCluster, repository: str, clock: Callable[[], int], cluster_clock: Callable[[], int] = lambda: 0
) -> Pruner:
    """Return the retention of a coordinator whose default repository is `repository`."""

    async def ask_nodes() -> int:
        return cluster_clock()

    return Pruner(
        policies=PolicyStore(cluster),
        cluster_id=lambda: "fake",
        load_decisions=make_histories(cluster).load_decisions,
        threads=new_threads(),
        clock=clock,
        cluster_clock=ask_nodes,
        locate=lambda name: name or repository,
        default_repository=repository,
        grace_ms=DAY_MS,
    )


def make_snapshots_service(pruner: Pruner, repository: str, clock: Callable[[], int]) -> SnapshotsService:
    """Return the service for the snapshots in `repository`. It cannot restore, because no nodes wait."""

    @contextlib.asynccontextmanager
    async def connect(_addresses: list[str]) -> AsyncIterator[FakeCluster]:
        yield FakeCluster()

    return SnapshotsService(
        repositories=Repositories(pruner.threads),
        pruner=pruner,
        monitor=make_monitor(FakeCluster(), KnownRepositories(FakeDocuments(), {"default": repository}), clock),
        histories=make_histories(FakeCluster()),
        locate=lambda name: name or repository,
        clock=clock,
        connect=connect,
        idle_s=1.0,
    )


def make_lease_clock(ttl_ms: int) -> Callable[[], int]:
    """Return a clock in milliseconds that omits long pauses, so that a busy machine lets no short lease expire."""
    elapsed_ms, last_read_ms = 0, read_clocks().mono_ms

    def read_clock() -> int:
        nonlocal elapsed_ms, last_read_ms
        now_ms = read_clocks().mono_ms
        elapsed_ms, last_read_ms = elapsed_ms + min(now_ms - last_read_ms, ttl_ms // 3), now_ms
        return elapsed_ms

    return read_clock


class LeadingJobs:
    """The jobs of one coordinator in a process of several, and its leadership; `beside` runs while it leads."""

    def __init__(
        self, cluster: FakeCluster, *, name: str = "one", timeouts: JobTimeouts = POLICY, ttl_ms: int = 1_000
    ) -> None:
        self.leadership = Leadership(
            cluster, holder=name, address=f"{name}:1", clock_ms=make_lease_clock(ttl_ms), ttl_ms=ttl_ms
        )
        self.snapshots = Repositories(new_threads())
        self.jobs = BackupJobManager(
            client=cluster,
            repositories=self.snapshots,
            timeouts=timeouts,
            clock=read_clocks,
            new_snapshot_id=make_snapshot_id_generator(name),
            addresses="n:1",
            leadership=self.leadership,
        )
        self.tasks: list[asyncio.Task[None]] = []

    def start(self, *other_loops: Callable[[], Coroutine[Any, Any, None]]) -> None:
        works = [self.jobs.run_as_leader, *other_loops]
        self.tasks = [
            asyncio.create_task(self.leadership.run()),
            asyncio.create_task(run_while_leading(self.leadership, works, self.jobs.abandon_jobs)),
        ]

    async def die(self) -> None:
        """End without giving anything back."""
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        await self.jobs.abandon_jobs()

    async def stop(self) -> None:
        """End in good order."""
        await self.jobs.stop(4.0)
        await self.leadership.release(3)
        await self.die()
