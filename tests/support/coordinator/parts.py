"""Builds the parts of a coordinator on the cluster in one process."""

import asyncio
import contextvars
import time
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

from quiesce.text import DAY_MS
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, Job
from quiesce_coordinator.api.snapshots import SnapshotsService
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.cluster_state.leadership import Leadership, run_while_leading
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.jobs.backup.backup_handler import BackupHandler, build_backup_job
from quiesce_coordinator.jobs.backup.steps import JobTimeouts
from quiesce_coordinator.jobs.manager import JobHandler, JobManager
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_coordinator.scheduling.scheduler import find_job_policy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.scheduling.trial_guard import TrialGuard
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import open_repository
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, CallerClass, Principal
from quiesce_core.snapshot.manifest import (
    Manifest,
    ManifestPosition,
    SourceState,
    TableSummary,
    Totals,
    encode_manifest,
)
from quiesce_core.snapshot.pages import PageTable, compute_table_content_id
from quiesce_node.levels import LEVEL
from tests.support.cluster import InProcessCluster

POLICY = JobTimeouts(lease_ms=3_000, stall_ms=2_000, recover_ms=1_500, return_ms=500)


NOTHING = compute_table_content_id(PageTable([], [], []))


def make_draft(repository: str, snapshot_id: str, node_id: int, epoch: int, content: str = NOTHING) -> bytes:
    """The draft of a manifest with nothing in it, whose table is in the repository."""
    table = PageTable([], [], [])
    digest, size = open_repository(repository).put_table(table)
    return encode_manifest(
        Manifest(
            snapshot_id=snapshot_id,
            cluster_id="c1",
            cluster_name="c1",
            source=SourceState(LEVEL, 1, [], 0),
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


class AnyRepositories(Repositories):
    """Accepts every address, as if the configuration had it. Their protection is kept in a cluster of its own."""

    def __init__(self, default: str = "", **options: Any) -> None:
        options.setdefault("list_authority_fingerprints", list)
        super().__init__(InProcessCluster().async_client, {"default": default} if default else {}, **options)

    def get(self, name: str) -> RepositoryHandle:
        return RepositoryHandle(self, self.configured.get(name or "default", name))


def new_repository(path: Path) -> str:
    return open_repository(path / "repository", create=True).location


def start_for_caller(call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    """Run a call on behalf of a client, which may use as many threads as the coordinator's own work."""
    context = contextvars.copy_context()
    context.run(PRINCIPAL.set, Principal(CallerClass.DAEMON, "client"))
    return asyncio.create_task(call, context=context)


def make_lineage_checker(cluster: InProcessCluster) -> LineageChecker:
    return LineageChecker(
        cluster.async_client,
        JobStore(cluster.async_client, JOB_KIND_BACKUP),
    )


def make_statement_search(cluster: InProcessCluster, repositories: Repositories) -> StatementSearch:
    return StatementSearch(
        cluster.async_client,
        make_lineage_checker(cluster),
        is_archive_paused=AsyncMock(return_value=False),
        archiver_link=ArchiverLink(),
        find_archive_repository=AsyncMock(return_value=None),
        find_repository=AsyncMock(side_effect=lambda request: repositories.get(request.repository)),
    )


def make_context(cluster: InProcessCluster, repositories: Repositories, clock: Callable[[], int]) -> UpkeepContext:
    client = cluster.async_client
    incidents = IncidentLog()
    policies = PolicyStore(client, PolicyWatch(incidents))
    return UpkeepContext(client, policies, repositories, make_lineage_checker(cluster), clock, incidents)


def make_monitor(cluster: InProcessCluster, repositories: Repositories, clock: Callable[[], int]) -> RepositoryMonitor:
    context = make_context(cluster, repositories, clock)
    return RepositoryMonitor(context, WorkQueue(context), AsyncMock(), Throttle(0), scrub_period_ms=0)


def make_pruner(
    cluster: InProcessCluster, repository: str, clock: Callable[[], int], cluster_clock: Callable[[], int] = lambda: 0
) -> Pruner:
    """Return the retention of a coordinator whose default repository is `repository`."""

    async def ask_nodes() -> int:
        return cluster_clock()

    return Pruner(make_context(cluster, AnyRepositories(repository), clock), ask_nodes, DAY_MS, lambda: None)


def make_snapshots_service(pruner: Pruner, repository: str, clock: Callable[[], int]) -> SnapshotsService:
    """Return the service for the snapshots in `repository`. It cannot restore, because no nodes wait."""

    cluster = InProcessCluster()
    context = make_context(cluster, AnyRepositories(repository), clock)
    monitor = make_monitor(cluster, context.repositories, clock)
    return SnapshotsService(context=context, queue=WorkQueue(context), pruner=pruner, monitor=monitor, idle_s=1.0)


class LeadingJobs:
    """The jobs of one coordinator in a process of several, and its leadership; `beside` runs while it leads."""

    def __init__(
        self,
        cluster: InProcessCluster,
        *,
        name: str = "one",
        address: str = "",
        timeouts: JobTimeouts = POLICY,
        ttl_ms: int = 1_000,
        repository: str = "",
        repositories: Repositories | None = None,
        other_handlers: Sequence[JobHandler] = (),
    ) -> None:
        self.leadership = Leadership(
            cluster.async_client,
            holder=name,
            address=address or f"{name}:1",
            clock_ms=lambda: time.monotonic_ns() // 1_000_000,
            ttl_ms=ttl_ms,
        )
        self.snapshots = repositories or AnyRepositories(repository)
        client = cluster.async_client
        self.backups = BackupHandler(
            client,
            JobStore(client, JOB_KIND_BACKUP),
            self.snapshots,
            make_lineage_checker(cluster),
            partial(find_job_policy, PolicyStore(client)),
            TrialGuard(PolicyStore(client), self.snapshots, make_lineage_checker(cluster)).refuse_reserved,
            timeouts,
        )
        self.jobs = JobManager(
            [self.backups, *other_handlers], self.leadership, AdmissionController(""), self.snapshots.known.load, "n:1"
        )
        self.tasks: list[asyncio.Task[None]] = []

    def start(self, *other_loops: Callable[[], Coroutine[Any, Any, None]]) -> None:
        works = [self.jobs.run_as_leader, *other_loops]
        self.tasks = [
            asyncio.create_task(self.leadership.run()),
            asyncio.create_task(run_while_leading(self.leadership, works)),
        ]

    async def start_backup(self, request: CreateBackupRequest, repository: str) -> JobRunner:
        job = build_backup_job(request)
        job.backup.request.repository = repository
        runner = self.jobs.find_runner(await self.jobs.start(job))
        assert runner is not None
        return runner

    async def wait_for_end(self, job_id: str) -> Job:
        await self.jobs.ready.wait()
        return [job async for job in self.jobs.follow(job_id)][-1]

    async def die(self) -> None:
        """End without giving anything back."""
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def stop(self) -> None:
        """End in good order."""
        await self.jobs.stop(4.0)
        await self.leadership.release(3)
        await self.die()


def list_coordinator_tasks() -> set[asyncio.Task[Any]]:
    return {
        task
        for task in asyncio.all_tasks()
        if task.get_stack()[0].f_globals["__name__"].startswith("quiesce_coordinator.")
    }
