"""Everything that can go wrong around one backup. The real job manager runs in virtual time, against fake seams."""

import asyncio
import contextlib
import itertools
import random
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from random import seed as seed_jitter
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from quiesce import errors
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import NoCheckpoint, QuiesceError, SnapshotWorkerFailed
from quiesce.internal.v1.change_log_pb2 import SystemState
from quiesce.internal.v1.checkpoints_pb2 import ContentIdProgress, SnapshotProgress
from quiesce.records import RID
from quiesce.rpc.conversion import to_model
from quiesce.v1 import node_pb2
from quiesce.v1.backup_job_pb2 import PUBLICATION_IN_DOUBT, CreateBackupRequest
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import CheckpointPosition, Member, NodeStatus, ReplicaLease
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.jobs.backup.backup_handler import BackupHandler, build_backup_job
from quiesce_coordinator.jobs.backup.steps import JobTimeouts
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_core.base.leases import LEARNER_BACKUP_LEVEL
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.server.shares import AdmissionController
from tests.support.virtual_time import JumpingLoop

TIMEOUTS = JobTimeouts(lease_ms=3_000, stall_ms=5_000)
NODES = (1, 2, 3)
# Every third world also has this backup replica.
LEARNER = 4
# The first three leave open whether the call has had its effect.
ERRORS: tuple[type[QuiesceError], ...] = (
    errors.Unavailable,
    errors.DeadlineExceeded,
    errors.QuiesceError,
    errors.LeaseLost,
    errors.NoLeader,
    SnapshotWorkerFailed,
    NoCheckpoint,
    errors.RepositoryFull,
)
MANIFEST = SimpleNamespace(
    content_id="c", records_checksum="s", reread_reason="", totals=SimpleNamespace(bytes_raw=1, bytes_uploaded=1)
)


class SimulatedBackup:
    """The cluster, the repository, the document of the job, and the faults of one seed."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.loop = JumpingLoop()
        # The probability of a failure depends on the seed.
        self.trouble = self.random.choice([0.0, 0.0, 0.02, 0.1, 0.4])
        self.leader = 1
        self.members = (*NODES, LEARNER) if seed % 3 == 0 else NODES
        # The voters that have reported their digests, by the epoch of the lease.
        self.confirmations: dict[int, set[int]] = defaultdict(set)
        self.epochs = itertools.count(100)
        self.granted: dict[int, Coordinator] = {}
        self.checkpoints: list[int] = []
        # The content of the manifest file, by snapshot id.
        self.names: dict[str, str] = {}
        self.job = Job()
        self.version = 0
        self.coordinators: list[Coordinator] = []
        # The kinds of faults that have happened, apart from `trouble`.
        self.faults: set[str] = set()
        self.unwritable_until_s = 0.0
        self.violations: list[str] = []
        self.stored_lease: ReplicaLease | None = None
        self.maintenance_lease: ReplicaLease | None = None

    @property
    def now_ms(self) -> int:
        return int(self.loop.time() * 1000)

    @property
    def lease(self) -> ReplicaLease | None:
        return self.stored_lease if self.stored_lease and self.now_ms < self.stored_lease.expires_ms else None

    @property
    def published(self) -> list[str]:
        return [name for name, content in self.names.items() if content == "published"]

    def require(self, condition: object, violation: str) -> None:
        """Check an invariant. The job would catch an AssertionError."""
        if not condition:
            self.violations.append(violation)

    def has_trouble(self, share: float) -> bool:
        return self.random.random() < self.trouble * share

    def draw_delay_s(self) -> float:
        return self.random.uniform(0, 40) if self.has_trouble(1 / 8) else self.random.uniform(0.001, 0.12)

    async def call(self, act: Callable[[], Any], *, honest: bool = False) -> Any:
        """Send a request. It may be refused, late or repeated, may outlive its caller, and may lose its answer."""
        answer: asyncio.Future[Any] = self.loop.create_future()

        def perform() -> Any:
            try:
                return act()
            except errors.QuiesceError as error:
                return error

        def arrive() -> None:
            if answer.cancelled() and self.random.random() < 0.7:
                return
            is_refused = self.has_trouble(1 / 4)
            acts = not is_refused or self.random.random() < 0.5
            result = perform() if acts else None
            if acts and self.has_trouble(1 / 2):
                self.loop.call_later(self.draw_delay_s(), perform)
            if is_refused:
                # Some errors say that nothing was published, and are believed.
                result = self.random.choice(ERRORS[:3] if honest and acts else ERRORS)()
            if not self.has_trouble(1 / 16):
                self.loop.call_later(self.draw_delay_s(), lambda: answer.done() or answer.set_result(result))

        self.loop.call_later(self.draw_delay_s(), arrive)
        if isinstance(result := await answer, Exception):
            raise result
        return result

    def write_job(self, version: int, job: Job) -> StoredDocument[Job]:
        if version != self.version:
            raise errors.StaleVersion
        times = [event.at_ms for event in job.events]
        self.require(times == sorted(times), "history out of order")
        self.require(job.events[: len(self.job.events)] == self.job.events[:], "history was rewritten")
        self.require(not self.version or is_unfinished(self.job), "a job that ended came back")
        self.require(job.backup.failed_attempts <= TIMEOUTS.attempts, "too many attempts")
        self.require(
            job.state != JOB_STATE_SUCCEEDED or self.published == [job.snapshot_id], "success without snapshot"
        )
        self.job = job
        self.version = version + 1
        return StoredDocument(RID(1, 1), self.version, job, b"")

    def replace_coordinator(self) -> None:
        """The leader dies, or goes on without knowing that it is replaced. Soon another one leads."""
        if self.random.random() < 0.6:
            self.coordinators[-1].task.cancel()
        self.coordinators.append(Coordinator(self, self.random.choice([0.001, 0.5, 5])))

    def suspend(self) -> None:
        self.loop.skip(self.random.choice([1.5, 4, 30]))
        for coordinator in self.coordinators:
            coordinator.progress_ms = self.now_ms

    def cancel(self) -> None:
        if runner := self.coordinators[-1].manager.find_runner(self.job.id):
            runner.cancel("enough")

    def refuse_writes(self) -> None:
        self.unwritable_until_s = self.loop.time() + self.random.uniform(0, 30)

    def take_lease_away(self) -> None:
        self.stored_lease = None

    def toggle_maintenance(self) -> None:
        """An operator drains a node, which ends the backup's drain, or returns the drained node to service."""
        self.maintenance_lease = (
            None if self.maintenance_lease else ReplicaLease(node_id=self.random.choice(NODES), expires_ms=1 << 60)
        )
        if self.stored_lease:
            self.stored_lease.keep_serving = True

    def is_drained(self, node_id: int) -> bool:
        leases = (self.lease, self.maintenance_lease)
        return any(lease and lease.node_id == node_id and not lease.keep_serving for lease in leases)

    def run(self) -> None:
        """Run the backup to its end, and check the invariants."""
        self.loop.set_exception_handler(lambda _, context: self.violations.append(str(context)))
        # The jitter of retries must follow from the seed too.
        seed_jitter(self.random.random())
        with (
            # The wall clock jumps about; nothing may depend on it.
            patch(
                "quiesce_coordinator.jobs.runner.clock_ms",
                lambda: 9_000 + self.now_ms + self.random.randrange(-5_000, 5_000),
            ),
            patch("quiesce_coordinator.jobs.backup.workers.decode_draft", lambda _: MANIFEST),
            asyncio.Runner(loop_factory=lambda: self.loop) as runner,
        ):
            runner.run(self._run_job())
        job = self.job
        assert not self.violations, self.violations
        assert job.HasField("error") != (job.state == JOB_STATE_SUCCEEDED)
        assert not any("Error: " in event.text for event in job.events), "an unexpected exception"
        if self.published and job.state != JOB_STATE_SUCCEEDED:
            assert "it is unknown whether" in build_job_error(job).message(), "a failed job has a snapshot"
        if not self.trouble and self.faults <= {"suspend", "replace_coordinator", "toggle_maintenance"}:
            assert not job.backup.failed_nodes, "a replica is blamed for its coordinator"
            assert not job.backup.failed_attempts, "an interruption has used up an attempt"
            assert job.state == JOB_STATE_SUCCEEDED or job.attempts > TIMEOUTS.takeovers + 1, "gave up too early"
        if LEARNER in self.members and job.state == JOB_STATE_SUCCEEDED and not job.backup.request.node_id:
            assert (job.backup.node_id == LEARNER) != bool(job.backup.fallback_reason), "a fallback without a reason"
        if len(self.coordinators) == 1:
            # The lease of a dead coordinator expires by itself.
            assert not self.coordinators[0].held, "a lease was granted and never given back"
            assert not self.coordinators[0].has_open_request, "a lease was forgotten"

    async def _run_job(self) -> None:
        def inject(fault: Callable[[], None]) -> None:
            if is_unfinished(self.job):
                self.faults.add(fault.__name__)
                fault()

        self.coordinators.append(Coordinator(self, 0))
        request = CreateBackupRequest(node_id=self.random.choice([0, 0, 0, 1, 2]))
        await self.coordinators[0].manager.start(build_backup_job(request))
        for fault, count in (
            (self.replace_coordinator, self.random.choice([0, 0, 1, 2, 30])),
            (self.suspend, self.random.choice([0, 0, 0, 1, 5])),
            (self.cancel, self.random.random() < 0.2),
            (self.refuse_writes, self.random.random() < 0.1),
            (self.take_lease_away, self.random.random() < 0.2),
            (self.toggle_maintenance, self.random.choice([0, 0, 1, 2, 5])),
        ):
            for _ in range(count):
                self.loop.call_later(self.random.uniform(0, 10 + count), inject, fault)
        while is_unfinished(self.job):
            assert self.loop.time() < 1_000, "the job does not end"
            await asyncio.sleep(5)
        # Late requests still arrive.
        await asyncio.sleep(100)


class Coordinator:
    """A real job manager. This object is all its seams: leadership, store, nodes, repository and lineage."""

    kind = JOB_KIND_BACKUP
    error = None
    is_follower = False
    is_leader = True
    location = address_with_profile = "repository"
    expected_protection = Protection()
    cluster_id = "c1"

    def __init__(self, world: SimulatedBackup, start_delay_s: float) -> None:
        self.world = world
        self.admin = self.system = self.known = self
        # The leases that it was told of and has not tried to release.
        self.held: set[int] = set()
        self.has_open_request = False
        # The epochs that it has renewed since their upload.
        self.confirmed: set[int] = set()
        self.uploaded: set[int] = set()
        self.progress_ms = 0
        self.step = ""
        seam: Any = self
        self.manager = JobManager(
            [BackupHandler(seam, seam, seam, seam, seam, self.load, TIMEOUTS)],
            seam,
            AdmissionController(""),
            self.load,
            "",
        )
        self.task = asyncio.create_task(self._lead(start_delay_s))

    async def _lead(self, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        await self.manager.run_as_leader()

    async def load(self, *_: object, **__: object) -> None:
        """Succeed at once."""

    ensure_class = find_stall = prune = check_lineage_conflicts = check_repository = load

    async def build_manifest_fields(self) -> dict[str, object]:
        return {}

    async def read_state(self) -> SystemState:
        return SystemState(role=CLUSTER_ROLE_PRIMARY)

    # --- leadership and store

    def check_is_leader(self) -> None:
        """It never notices by itself that it is replaced."""

    def build_not_leading_error(self) -> errors.QuiesceError:
        return errors.CoordinatorNotLeader()

    async def create_fenced_document(self, _store: object, job: Job) -> StoredDocument[Job]:
        return self.world.write_job(0, job)

    async def update_fenced_document(self, _store: object, entry: StoredDocument[Job], job: Job) -> StoredDocument[Job]:
        await self._reach_store()
        if self is not self.world.coordinators[-1]:
            self.task.cancel()
            raise errors.CoordinatorNotLeader
        return self.world.write_job(entry.version, job)

    async def list_newest_first(self) -> list[StoredDocument[Job]]:
        return [StoredDocument(RID(1, 1), self.world.version, self.world.job, b"")] if self.world.version else []

    async def compare_and_set(self, entry: StoredDocument[Job], job: Job) -> None:
        await self._reach_store()
        entry.version = self.world.write_job(entry.version, job).version
        entry.value = job

    async def _reach_store(self) -> None:
        await asyncio.sleep(self.world.draw_delay_s())
        if self.world.loop.time() < self.world.unwritable_until_s:
            raise errors.NoLeader

    # --- nodes

    def _observe_step(self) -> str:
        runner = self.manager.find_runner(self.world.job.id)
        if runner is not None and runner.job.step != self.step:
            self.step, self.progress_ms = runner.job.step, self.world.now_ms
        return self.step

    def _build_status(self, node_id: int) -> NodeStatus:
        world = self.world
        in_service = node_pb2.SERVING_STATE_BACKUPS_ONLY if node_id == LEARNER else node_pb2.SERVING_STATE_SERVING
        is_drained = world.is_drained(node_id)
        return NodeStatus(
            node_id=node_id,
            role=node_pb2.NODE_ROLE_LEADER if node_id == world.leader else node_pb2.NODE_ROLE_FOLLOWER,
            serving=node_pb2.SERVING_STATE_DRAINED if is_drained else in_service,
            cluster_level=node_pb2.ClusterLevel(level=LEARNER_BACKUP_LEVEL),
            members=[
                Member(
                    node_id=node,
                    active=not world.has_trouble(1 / 8),
                    learner=node == LEARNER,
                    backup_replica=node == LEARNER,
                )
                for node in world.members
            ],
            backup_lease=world.lease,
            maintenance_lease=world.maintenance_lease,
            checkpoints=world.checkpoints,
        )

    async def statuses(self) -> Any:
        self.has_open_request &= self._observe_step() != "release"
        down = 2 if self.world.has_trouble(1 / 4) else 0
        return await self.world.call(
            lambda: [
                (
                    to_model(Member(node_id=node)),
                    errors.Unavailable() if node == down else to_model(self._build_status(node)),
                )
                for node in self.world.members
            ]
        )

    async def status(self, node_id: int, **_: object) -> Any:
        self._observe_step()
        return await self.world.call(lambda: to_model(self._build_status(node_id)))

    async def transfer_leadership(self, _to: int) -> Any:
        def transfer() -> int:
            world = self.world
            world.leader = world.random.choice(NODES) if world.trouble else 3
            return world.leader

        return await self.world.call(transfer)

    async def acquire_backup_lease(
        self, node_id: int, owner: str, _reason: str, ttl: float, *, keep_serving: bool
    ) -> Any:
        ttl_ms = round(ttl * 1000)
        world = self.world

        def grant() -> ReplicaLease:
            if world.lease is not None:
                raise errors.LeaseInUse
            epoch = next(world.epochs)
            world.stored_lease = ReplicaLease(
                node_id=node_id,
                owner=owner,
                epoch=epoch,
                expires_ms=world.now_ms + ttl_ms,
                keep_serving=keep_serving or world.maintenance_lease is not None,
            )
            world.granted[epoch] = self
            return world.stored_lease

        world.require(keep_serving or node_id != LEARNER, "a learner is drained")
        world.require(not self.held, "a second lease is asked for while one is held")
        self._observe_step()
        self.has_open_request = True
        lease = await world.call(grant)
        self.held.add(lease.epoch)
        return lease

    def _require_lease(self, epoch: int) -> ReplicaLease:
        if (lease := self.world.lease) is None or lease.epoch != epoch:
            raise errors.LeaseLost(epoch=epoch)
        return lease

    async def renew_backup_lease(self, epoch: int, ttl: float, *, keep_serving: bool) -> None:
        ttl_ms = round(ttl * 1000)
        world = self.world
        follows_upload = epoch in self.uploaded and self._observe_step() == "fence"

        def renew() -> None:
            lease = self._require_lease(epoch)
            lease.expires_ms, lease.keep_serving = world.now_ms + ttl_ms, lease.keep_serving or keep_serving

        self._observe_step()
        world.require(world.granted[epoch] is self, "renews the lease of another coordinator")
        world.require(keep_serving or world.now_ms - self.progress_ms <= ttl_ms + 10, "kept drained without progress")
        await world.call(renew)
        if follows_upload:
            self.confirmed.add(epoch)

    async def release_backup_lease(self, epoch: int) -> None:
        world = self.world
        rank = self.world.coordinators.index
        world.require(rank(world.granted[epoch]) <= rank(self), "releases the lease of its successor")
        self.held.discard(epoch)
        self.has_open_request = False
        await world.call(lambda: world.lease and world.lease.epoch == epoch and world.take_lease_away())

    async def checkpoint(self, epoch: int, **_: object) -> CheckpointPosition:
        await self.world.call(lambda: self.world.checkpoints.append(self._require_lease(epoch).epoch))
        return CheckpointPosition(term=1, index=2)

    async def take_snapshot(self, node_id: int, request: Any, **_: object) -> AsyncIterator[SnapshotProgress]:
        world = self.world

        def build_report(**fields: Any) -> SnapshotProgress:
            return SnapshotProgress(
                drained=world.is_drained(node_id), maintenance_lease=world.maintenance_lease, **fields
            )

        await world.call(lambda: self._require_lease(request.epoch))
        for pages in range(world.random.randrange(4)):
            await asyncio.sleep(world.random.uniform(0, 8 if world.has_trouble(2) else 4))
            self.progress_ms = world.now_ms
            yield build_report(pages_done=pages + 1)
        self.uploaded.add(request.epoch)
        yield build_report(manifest_draft=f"{request.snapshot_id} {request.epoch}".encode(), definitions_digest="d")

    async def compute_content_id(self, node_id: int, request: Any, **_: object) -> AsyncIterator[ContentIdProgress]:
        self.world.require(node_id != LEARNER, "a learner is asked for its vote")
        await asyncio.sleep(self.world.random.choice([0, 0, 2]))
        digests = await self.world.call(lambda: ContentIdProgress(checksum="s", definitions_digest="d"))
        self.world.confirmations[request.epoch].add(node_id)
        yield digests

    # --- repository

    def get(self, *_: object) -> Coordinator:
        return self

    async def check_writable(self, **_: object) -> None:
        await self.world.call(lambda: None)

    async def run(self, _call: object, **_: object) -> None:
        """Write or remove the writer note of the job."""
        await self.world.call(lambda: None)

    async def publish_draft(self, draft: bytes, epoch: int, *_: object) -> int:
        world, (snapshot_id, draft_epoch) = self.world, draft.decode().split()

        def publish() -> None:
            if world.names.setdefault(snapshot_id, "published") == "withdrawn":
                raise errors.LeaseLost(epoch=epoch)
            world.require(len(world.published) == 1, "published twice")

        if world.job.backup.node_id == LEARNER:
            world.require(len(world.confirmations[epoch]) >= 2, "published without a majority of the voters")
        world.require(int(draft_epoch) == epoch, "published under another epoch")
        world.require(epoch in self.confirmed, "published without a renewal just before")
        world.require(world.job.backup.publication == PUBLICATION_IN_DOUBT, "published before that was recorded")
        with contextlib.suppress(errors.LeaseLost):
            world.require(self._require_lease(epoch).keep_serving, "drained while it publishes")
        await world.call(publish, honest=True)
        # The manifest is locked after its write.
        await asyncio.sleep(world.random.random())
        return len(draft)

    async def withdraw_snapshot(self, snapshot_id: str, _reason: str) -> Any:
        return await self.world.call(lambda: self.world.names.setdefault(snapshot_id, "withdrawn") == "withdrawn")
