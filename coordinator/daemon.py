"""The coordinator daemon: its server, its client for the cluster, and its life from start to SIGTERM."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable

import structlog
from prometheus_client import Metric

from coordinator.api.backups import BACKUPS_SERVICE, BackupsService
from coordinator.api.orientdb import ORIENTDB_FILES_SERVICE, OrientDbFilesService
from coordinator.api.policies import DRILLS_SERVICE, POLICIES_SERVICE, DrillsService, PoliciesService
from coordinator.api.recoveries import RECOVERIES_SERVICE, RecoveriesService, build_audit_entry
from coordinator.api.snapshot_records import SNAPSHOT_RECORDS_SERVICE, SnapshotRecordsService
from coordinator.api.snapshots import RETENTION_SERVICE, SNAPSHOTS_SERVICE, RetentionService, SnapshotsService
from coordinator.config import CoordinatorConfig
from coordinator.health.coordinators import CoordinatorRegistry
from coordinator.health.heartbeats import Heartbeats
from coordinator.health.metrics import (
    CoordinatorMetrics,
    FreeSpaceReader,
    MetricsState,
    build_archive_metrics,
    build_condition_metrics,
)
from coordinator.health.monitor import CONDITIONS_SERVICE, HealthMonitor
from coordinator.health.state import build_archive_status
from coordinator.health.webhook import Webhook
from coordinator.jobs.backup.cluster import read_majority_clock_ms
from coordinator.jobs.backup.jobs import BackupJobManager
from coordinator.jobs.backup.model import ClockReading
from coordinator.jobs.drill.drill import DrillTimeouts
from coordinator.jobs.drill.drills import RestoreDrills
from coordinator.jobs.drill.temporary_cluster import TemporaryCluster
from coordinator.jobs.recovery.jobs import RecoveryJobs
from coordinator.jobs.recovery.process import RecoveryProcesses
from coordinator.policies.scheduler import PolicyStore, Scheduler
from coordinator.repositories.access import Repositories, resolve_repository
from coordinator.repositories.lineage import LineageChecker
from coordinator.repositories.statements import StatementSearch
from coordinator.state.change_log import fetch_change_log
from coordinator.state.cluster_watch import watch_cluster_members
from coordinator.state.leadership import Leadership, run_while_leading
from coordinator.state.scratch import ScratchDirectory
from coordinator.state.spool import Spool
from coordinator.upkeep.change_copier import ChangeCopier
from coordinator.upkeep.copier import Copier
from coordinator.upkeep.pruner import Pruner
from coordinator.upkeep.repository_monitor import RepositoryMonitor
from coordinator.upkeep.supervisor import ArchiverSettings, ArchiveSupervisor
from quiesce.client import AsyncAdmin, AsyncClient, AsyncUsers
from quiesce.text import clock_ms
from quiesce.v1 import (
    backup_pb2_grpc,
    drill_pb2_grpc,
    health_pb2_grpc,
    orientdb_pb2_grpc,
    policy_pb2_grpc,
    recovery_pb2_grpc,
    retention_pb2_grpc,
    snapshot_pb2_grpc,
    snapshot_records_pb2_grpc,
)
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.daemon.metrics import build_request_metrics, serve_metrics
from quiesce_core.daemon.process import notify_systemd, report_ready_to_systemd, schedule_forced_exit
from quiesce_core.server.access import Caller
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import AdmissionController
from quiesce_core.snapshot import build_snapshot_id

log = structlog.get_logger()

SERVICES = [BACKUPS_SERVICE, SNAPSHOTS_SERVICE, POLICIES_SERVICE, DRILLS_SERVICE, RETENTION_SERVICE, RECOVERIES_SERVICE]
# These work on every coordinator, not only on the leader.
STANDBY_SERVICES = [ORIENTDB_FILES_SERVICE, CONDITIONS_SERVICE, SNAPSHOT_RECORDS_SERVICE]
# The daemon ends about five seconds after SIGTERM at the latest, even if its cluster does not answer. The next
# coordinator continues its jobs. `HAND_OVER_S` includes the time for the jobs, and the release of the leadership.
STOP_JOBS_S, HAND_OVER_S = 2.0, 3.0
STOP_DRILLS_S = 4.0
_MIN_RELEASE_S = 0.3
STOP_CALLS_S = 0.5
# If an import cannot roll back within this time, its unfinished data stays in the cluster, hidden from clients.
STOP_IMPORTS_S = 2.0
# `quiesce import` reports nothing while it puts a merged import into service. That step may take ten minutes.
IMPORT_EXPORT_IDLE_S = 660.0
READY_POLL_S = 0.1
DIVERGENCE_POLL_S = 10.0
# A service name that exists for health checks only.
VERIFICATION_SERVICE = "quiesce.verification"


def read_clocks() -> ClockReading:
    """Return the current time."""
    return ClockReading(time.monotonic_ns() // 1_000_000, clock_ms())


def generate_id() -> str:
    """Return a new id. Ids sort by time."""
    return build_snapshot_id(clock_ms(), secrets.randbits(24))


def make_drills(
    config: CoordinatorConfig, client: AsyncClient, repositories: Repositories, check_leads: Callable[[], None]
) -> RestoreDrills:
    """Return the drills of this coordinator."""
    scratch, stall_ms = ScratchDirectory(config.drill_directory, "drill"), config.timeouts.stall_ms
    return RestoreDrills(
        client=client,
        repositories=repositories,
        scratch=scratch,
        make_cluster=lambda: TemporaryCluster(scratch, idle_s=stall_ms / 1000),
        timeouts=DrillTimeouts(stall_ms=stall_ms),
        clock=read_clocks,
        new_id=lambda: f"drill-{generate_id()}",
        # The name includes the directory, because the next coordinator on this machine uses the same one.
        owner=f"{socket.gethostname()}:{config.drill_directory}",
        check_is_leader=check_leads,
    )


def make_orientdb_service(config: CoordinatorConfig, admission: AdmissionController) -> OrientDbFilesService:
    """Return the service for imports and exports."""
    spool = Spool(
        config.spool_directory,
        admission,
        "import_export",
        max_bytes=config.spool_limit,
        max_directories=config.max_imports_exports,
    )
    stall_s = config.timeouts.stall_ms / 1000
    return OrientDbFilesService(spool=spool, cluster=config.cluster, stall_s=stall_s, idle_s=IMPORT_EXPORT_IDLE_S)


def serve_recoveries(
    config: CoordinatorConfig,
    server: RpcServer,
    client: AsyncClient,
    repositories: Repositories,
    leadership: Leadership,
    lineage_checker: LineageChecker,
    statements: StatementSearch,
) -> RecoveryJobs:
    """Add the service for recoveries to a server, and return their jobs."""
    processes = RecoveryProcesses(
        cluster=config.cluster,
        repositories=repositories,
        lineage_checker=lineage_checker,
        statements=statements,
        locate=lambda repository: resolve_repository(repository, config.repositories),
        directory=config.spool_directory / "recoveries",
        admission=server.admission,
        max_bytes=config.spool_limit,
        stall_s=config.timeouts.stall_ms / 1000,
    )
    jobs = RecoveryJobs(
        client=client,
        processes=processes,
        leadership=leadership,
        admission=server.admission,
        clock_ms=clock_ms,
        new_id=generate_id,
    )
    if (authorizer := server.authorizer) is not None:
        jobs.on_ended = lambda recovery: authorizer.audit.add(build_audit_entry(recovery))
    recovery_pb2_grpc.add_RecoveriesServicer_to_server(RecoveriesService(jobs, processes), server.grpc)
    return jobs


@contextlib.asynccontextmanager
async def _connect_to_restore_targets(addresses: list[str]) -> AsyncIterator[AsyncAdmin]:
    # A separate client, because the new nodes are not members of the coordinator's cluster.
    async with AsyncClient(addresses, **get_daemon_credentials()) as client:
        yield client.admin


async def serve(config: CoordinatorConfig) -> None:
    """Run until SIGTERM or SIGINT.

    Raises:
        AddressInUse: another process listens on `listen`.
    """
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signal_number, stop.set)
    heartbeats = Heartbeats(config.heartbeats)
    heartbeats_task = asyncio.create_task(heartbeats.run())
    webhook = Webhook(config.webhook, coordinator=_get_own_name(config), clock=read_clocks) if config.webhook else None
    try:
        while not stop.is_set():
            await _serve_cluster(config, stop, heartbeats, webhook)
        if webhook is not None:
            await webhook.report_stop()
    finally:
        heartbeats_task.cancel()


def _get_own_name(config: CoordinatorConfig) -> str:
    # The name stays the same after a restart, so that the coordinator need not wait until its own lease ends.
    return f"{socket.gethostname()} {config.advertise or config.listen}"


async def _serve_cluster(
    config: CoordinatorConfig, stop: asyncio.Event, heartbeats: Heartbeats, webhook: Webhook | None
) -> None:
    """Serve one life of the cluster: until `stop` is set, or until a descendant has taken its addresses."""

    def locate_repository(repository: str) -> str:
        return resolve_repository(repository, config.repositories)

    async with AsyncClient(config.cluster, name="coordinator", **get_daemon_credentials()) as client:
        policies = PolicyStore(client)
        repositories = Repositories(
            client,
            config.repositories,
            config.profiled_addresses,
            config.timeouts.stall_ms / 1000,
            policies.build_manifest_documents,
        )
        address, holder = config.advertise or config.listen, _get_own_name(config)
        leadership = Leadership(client, holder=holder, address=address, clock_ms=lambda: read_clocks().mono_ms)
        jobs = BackupJobManager(
            client=client,
            repositories=repositories,
            timeouts=config.timeouts,
            clock=read_clocks,
            new_snapshot_id=generate_id,
            addresses=", ".join(config.cluster),
            leadership=leadership,
        )
        statements = StatementSearch(client, jobs.lineage_checker)
        server = RpcServer(config.listen)
        if server.authorizer is not None:
            callers = CallerCache(client.users)
            server.authorizer.authenticate_user = callers.find_caller
            server.authorizer.find_cached_user = callers.find_cached_caller
            repositories.list_authority_fingerprints = server.authorizer.list_authority_fingerprints
        backup_pb2_grpc.add_BackupsServicer_to_server(BackupsService(jobs=jobs, locate=locate_repository), server.grpc)
        drills = make_drills(config, client, repositories, leadership.check_is_leader)
        scheduler = Scheduler(
            jobs=jobs,
            drills=drills,
            policies=policies,
            clock=clock_ms,
            locate=locate_repository,
            find_stall=lambda location: repositories.get(location).find_stall(),
        )
        drill_pb2_grpc.add_DrillsServicer_to_server(
            DrillsService(drills=drills, scheduler=scheduler, locate=locate_repository), server.grpc
        )
        pruner = Pruner(
            policies=policies,
            cluster_id=lambda: client.cluster_id,
            load_decisions=jobs.lineage_checker.load_decisions,
            repositories=repositories,
            clock=clock_ms,
            cluster_clock=lambda: read_majority_clock_ms(client.admin),
            locate=locate_repository,
            default_repository=config.repositories.get(DEFAULT_REPOSITORY, ""),
            grace_ms=config.garbage_grace_ms,
        )
        copier = Copier(
            repositories=repositories,
            policies=policies,
            cluster_id=lambda: client.cluster_id,
            lineage_checker=jobs.lineage_checker,
            clock=clock_ms,
            locate=locate_repository,
            rate_limit=config.copy_rate_limit,
        )
        checks = RepositoryMonitor(
            client,
            repositories,
            jobs.lineage_checker,
            clock=clock_ms,
            start_backup=scheduler.start_manual_backup,
            throttle=copier.throttle,
            scrub_period_ms=config.scrub_period_ms,
        )
        archive = ArchiveSupervisor(
            client=client,
            leadership=leadership,
            policies=policies,
            monitor=checks,
            repositories=repositories,
            lineage_checker=jobs.lineage_checker,
            locate=locate_repository,
            settings=ArchiverSettings(
                config.cluster, config.spool_directory / "archiver", config.timeouts.stall_ms / 1000
            ),
        )
        policy_pb2_grpc.add_PoliciesServicer_to_server(
            PoliciesService(
                policies=policies,
                scheduler=scheduler,
                clock=clock_ms,
                locate=locate_repository,
                lock_days=lambda location: repositories.get(location).read_lock_days(),
                admit=archive.admit_policy,
            ),
            server.grpc,
        )
        change_copier = ChangeCopier(
            repositories=repositories,
            policies=policies,
            lineage_checker=jobs.lineage_checker,
            on_stored=checks.add_file,
            read_change_log=lambda: fetch_change_log(client),
            clock=clock_ms,
            locate=locate_repository,
            throttle=copier.throttle,
        )
        repositories.on_accepted = copier.reset_backoff
        jobs.on_ended.append(checks.wake)

        def wake_after_backup() -> None:
            pruner.wake()
            # After a repair, an operator runs the policy, and expects the copy at once.
            copier.reset_backoff()
            change_copier.reset_backoff()

        scheduler.on_success = wake_after_backup
        scheduler.on_published = heartbeats.report_snapshot
        retention_pb2_grpc.add_RetentionServicer_to_server(RetentionService(pruner=pruner), server.grpc)
        snapshots = SnapshotsService(
            repositories=repositories,
            pruner=pruner,
            monitor=checks,
            lineage_checker=jobs.lineage_checker,
            clock=clock_ms,
            connect=_connect_to_restore_targets,
            idle_s=config.timeouts.stall_ms / 1000,
        )
        snapshot_pb2_grpc.add_SnapshotsServicer_to_server(snapshots, server.grpc)
        snapshot_records_pb2_grpc.add_SnapshotRecordsServicer_to_server(
            SnapshotRecordsService(
                repositories=repositories,
                fetch_members=client.admin.members,
                statements=statements,
                admission=server.admission,
            ),
            server.grpc,
        )

        spaces = FreeSpaceReader(config.repositories)

        async def fetch_metrics_state() -> MetricsState:
            stored_policies = [entry.value for entry in await policies.list_policies()]
            return MetricsState(
                stored_policies,
                await jobs.list_jobs(0),
                await spaces.read_free_space(),
                {name: len(inventory.missing) for name, inventory in (await checks.load_inventories()).items()},
            )

        metrics = CoordinatorMetrics(fetch_state=fetch_metrics_state, is_leader=jobs.ready.is_set, clock=clock_ms)
        registry = CoordinatorRegistry(
            client,
            holder=holder,
            address=address,
            is_leader=lambda: leadership.is_leader,
            lacks_alarm=not (config.webhook or config.heartbeats or config.external_alarms),
        )
        monitor = HealthMonitor(
            client=client,
            addresses=config.cluster,
            address=address,
            leadership=leadership,
            registry=registry,
            policies=policies,
            list_repositories=lambda skipped: snapshots.list_repositories(skipped=skipped),
            read_spaces=spaces.read_free_space,
            checks=checks,
            lineage_checker=jobs.lineage_checker,
            expected_policies=list(config.heartbeats),
            databases_without_backup=config.databases_without_backup,
            get_diverged_nodes=lambda: metrics.diverged_nodes,
        )
        health_pb2_grpc.add_ConditionsServicer_to_server(monitor, server.grpc)
        orientdb_files = make_orientdb_service(config, server.admission)
        orientdb_pb2_grpc.add_OrientDbFilesServicer_to_server(orientdb_files, server.grpc)
        recoveries = serve_recoveries(
            config, server, client, repositories, leadership, jobs.lineage_checker, statements
        )
        await server.set_serving("", True)
        for name in (*SERVICES, *STANDBY_SERVICES):
            await server.set_serving(name, name in STANDBY_SERVICES)
        port = await server.start([*SERVICES, *STANDBY_SERVICES])
        log.info("listening", address=config.listen, port=port, cluster=", ".join(config.cluster))

        async def collect_metrics() -> list[Metric]:
            return [
                *await metrics.collect(),
                *build_archive_metrics(build_archive_status(monitor.state)),
                *build_condition_metrics(monitor.conditions),
                *build_request_metrics(server.requests),
            ]

        endpoint = serve_metrics(config.metrics, collect_metrics, jobs.ready.is_set, lambda: server.admission)
        leader_loops = [
            jobs.run_as_leader, scheduler.run, recoveries.run_as_leader, lambda: archive.run(jobs.ready),
            lambda: pruner.run(jobs.ready), lambda: copier.run(jobs.ready), lambda: checks.run(jobs.ready),
            lambda: change_copier.run(jobs.ready),
        ]  # fmt: skip
        audit_task = (
            asyncio.create_task(server.authorizer.audit.run(client.audit.append))
            if server.authorizer is not None
            else None
        )
        lease_task = asyncio.create_task(leadership.run())
        leader_task = asyncio.create_task(run_while_leading(leadership, leader_loops, jobs.abandon_jobs))
        health_task = asyncio.create_task(_report_readiness(jobs, server))
        members_task = asyncio.create_task(
            watch_cluster_members(client, config.cluster, lambda: snapshots.running_restores > 0)
        )
        divergence_task = asyncio.create_task(_report_divergence_health(metrics, server))
        drills_ready = asyncio.create_task(drills.make_ready())
        monitor_task = asyncio.create_task(_monitor_and_report(monitor, webhook, client, leadership))
        is_replaced = False
        try:
            with endpoint, report_ready_to_systemd():
                await _wait_for_shutdown(stop, members_task, lease_task, leader_task, drills_ready, monitor_task)
            is_replaced = not stop.is_set()
        finally:
            log.info("stopping")
            if not is_replaced:
                notify_systemd("STOPPING=1")
            monitor_task.cancel()
            await asyncio.gather(_hand_over_work(jobs, drills, leadership), asyncio.wait([monitor_task]))
            for task in (leader_task, lease_task, health_task, members_task, divergence_task, drills_ready):
                task.cancel()
            await server.stop(STOP_CALLS_S)
            await orientdb_files.stop(STOP_IMPORTS_S)
            if audit_task is not None:
                audit_task.cancel()
                await asyncio.wait([audit_task])
            if not is_replaced or stop.is_set():
                schedule_forced_exit()


async def _hand_over_work(jobs: BackupJobManager, drills: RestoreDrills, leadership: Leadership) -> None:
    """Leave the jobs to the next coordinator, interrupt a drill, and release the leadership."""
    deadline_s = time.monotonic() + HAND_OVER_S
    await asyncio.gather(jobs.stop(STOP_JOBS_S), drills.stop(STOP_DRILLS_S))
    await leadership.release(max(deadline_s - time.monotonic(), _MIN_RELEASE_S))


async def _wait_for_shutdown(stop: asyncio.Event, members_task: asyncio.Task[None], *tasks: asyncio.Task[None]) -> None:
    """Wait for `stop`, or for the end of `members_task`.

    If a task fails, raise its error: the daemon must end instead of running without that task.
    """
    stopping = asyncio.create_task(stop.wait())
    pending = {stopping, members_task, *tasks}
    try:
        while not (stopping.done() or members_task.done()):
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
    finally:
        stopping.cancel()


async def _monitor_and_report(
    monitor: HealthMonitor, webhook: Webhook | None, client: AsyncClient, leadership: Leadership
) -> None:
    """Keep the conditions up to date, and send them to the webhook. This runs whether or not the coordinator leads."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(monitor.run())
        if webhook is not None:
            tasks.create_task(webhook.run(monitor, client, lambda: leadership.is_leader))


async def _report_divergence_health(metrics: CoordinatorMetrics, server: RpcServer) -> None:
    """Keep the health status `VERIFICATION_SERVICE` up to date: not serving if a node differs from the majority."""
    while True:
        await metrics.refresh_state()
        await server.set_serving(VERIFICATION_SERVICE, not metrics.diverged_nodes)
        await asyncio.sleep(DIVERGENCE_POLL_S)


async def _report_readiness(jobs: BackupJobManager, server: RpcServer) -> None:
    """Keep the health status of the services up to date: serving if this coordinator runs the jobs."""
    is_serving = False
    while True:
        if jobs.ready.is_set() is not is_serving:
            is_serving = jobs.ready.is_set()
            for name in SERVICES:
                await server.set_serving(name, is_serving)
        await asyncio.sleep(READY_POLL_S)


# A revoked token works for up to this time.
_TOKEN_CACHE_TTL_S = 10.0
_MAX_CACHED_TOKENS = 1_000


class CallerCache:
    """Asks the cluster for the user of a token, and remembers the answer for some seconds."""

    def __init__(self, users: AsyncUsers) -> None:
        self._users = users
        self._cache: dict[tuple[str, bool], tuple[Caller, float]] = {}

    def find_cached_caller(self, token: str, confirmed: bool) -> Caller | None:
        """Return the user of a token, or None if the cluster must be asked."""
        caller, expires_s = self._cache.get((token, confirmed), (None, 0.0))
        return caller if expires_s >= time.monotonic() else None

    async def find_caller(self, token: str, confirmed: bool) -> Caller:
        """Return the user of a token. `confirmed`: do not accept the answer of a node that is cut off.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.
            NoAnswer, NoLeader: the cluster does not answer.
        """
        caller = self.find_cached_caller(token, confirmed)
        if caller is None:
            caller = Caller.from_user(await self._users.who_am_i(token, confirmed=confirmed))
            if len(self._cache) >= _MAX_CACHED_TOKENS:
                self._cache.clear()
            self._cache[token, confirmed] = caller, time.monotonic() + _TOKEN_CACHE_TTL_S
        return caller
