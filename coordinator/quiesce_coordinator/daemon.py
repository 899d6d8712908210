"""The coordinator daemon: creates and connects its components, runs them, and shuts them down on SIGTERM.

Several coordinators can serve one cluster. All of them answer requests and monitor health, but only the leader runs
jobs, schedules and upkeep (archiving, copies, retention and checks).
"""

import asyncio
import contextlib
import signal
from collections.abc import Iterable
from functools import partial

import structlog
from prometheus_client import Metric

from quiesce.durations import POLL_S, QUICK_TIMEOUT_S
from quiesce.text import clock_ms
from quiesce.v1 import (
    backups_pb2_grpc,
    conditions_pb2_grpc,
    drills_pb2_grpc,
    jobs_pb2_grpc,
    orientdb_files_pb2_grpc,
    policies_pb2_grpc,
    recoveries_pb2_grpc,
    restore_points_pb2_grpc,
    retention_pb2_grpc,
    snapshot_records_pb2_grpc,
    snapshots_pb2_grpc,
    standby_pb2_grpc,
)
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_RECOVERY, Job
from quiesce_coordinator.api.callers import CallerCache
from quiesce_coordinator.api.forwarding import LeaderForwarder
from quiesce_coordinator.api.jobs import (
    BACKUPS_SERVICE,
    DRILLS_SERVICE,
    JOBS_SERVICE,
    BackupsService,
    DrillsService,
    JobsService,
)
from quiesce_coordinator.api.main_repository import MainRepository
from quiesce_coordinator.api.orientdb import ORIENTDB_FILES_SERVICE, OrientDbFilesService
from quiesce_coordinator.api.policies import POLICIES_SERVICE, PoliciesService
from quiesce_coordinator.api.recoveries import RECOVERIES_SERVICE, RecoveriesService, build_audit_entry
from quiesce_coordinator.api.restore_points import RESTORE_POINTS_SERVICE, RestorePointsService
from quiesce_coordinator.api.snapshot_records import SNAPSHOT_RECORDS_SERVICE, SnapshotRecordsService
from quiesce_coordinator.api.snapshots import RETENTION_SERVICE, SNAPSHOTS_SERVICE, RetentionService, SnapshotsService
from quiesce_coordinator.cluster_state.cluster_watch import translate_wrong_cluster, watch_cluster_members
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.cluster_state.leadership import Leadership, run_while_leading
from quiesce_coordinator.config import CoordinatorConfig
from quiesce_coordinator.health.alerts import read_clocks
from quiesce_coordinator.health.heartbeats import Heartbeats
from quiesce_coordinator.health.hidden_faults import HiddenFaultWatch
from quiesce_coordinator.health.metrics import build_metrics
from quiesce_coordinator.health.monitor import CONDITIONS_SERVICE, HealthMonitor
from quiesce_coordinator.health.webhook import Webhook
from quiesce_coordinator.incidents import IncidentLog
from quiesce_coordinator.jobs.backup.backup_handler import BackupHandler
from quiesce_coordinator.jobs.backup.cluster import read_majority_clock_ms
from quiesce_coordinator.jobs.drill.drill import DrillTimeouts
from quiesce_coordinator.jobs.drill.drill_handler import DrillHandler, remove_drill_leftovers
from quiesce_coordinator.jobs.drill.temporary_cluster import TemporaryCluster
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.recovery.process import RecoveryProcesses
from quiesce_coordinator.jobs.recovery.recovery_handler import RecoveryHandler
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.jobs.spool import Spool
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.statements import StatementSearch
from quiesce_coordinator.scheduling.scheduler import Scheduler, find_job_policy
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.scheduling.watch import PolicyWatch
from quiesce_coordinator.standby.fencing import Fencing
from quiesce_coordinator.standby.reporting import StandbyReporter, StandbyWatcher
from quiesce_coordinator.standby.supervisor import StandbySupervisor
from quiesce_coordinator.standby.switchover import STANDBY_SERVICE, StandbyService
from quiesce_coordinator.upkeep.copier import Copier
from quiesce_coordinator.upkeep.expiry import Expirer
from quiesce_coordinator.upkeep.lock_renewer import LockRenewer
from quiesce_coordinator.upkeep.pruner import Pruner
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkQueue
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKind
from quiesce_coordinator.upkeep.supervisor import ArchiverSettings, ArchiveSupervisor
from quiesce_coordinator.upkeep.temp_files import plan_temp_file_removal
from quiesce_core.base.throttle import Throttle
from quiesce_core.base.waiting import run_periodically
from quiesce_core.daemon.metrics import build_completion_queue_metrics, build_request_metrics, serve_metrics
from quiesce_core.daemon.process import HeapTrimmer, notify_systemd, report_ready_to_systemd, schedule_forced_exit
from quiesce_core.repository.storage.storage import check_repository_user
from quiesce_core.repository.storage.waiting import start_in_thread
from quiesce_core.server.admission import Intake
from quiesce_core.server.daemon_certificate import get_daemon_credentials
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.role_guard import build_role_check, build_token_check
from quiesce_core.server.server import RpcServer

log = structlog.get_logger()

# Services with methods that only the leader can handle. Other coordinators forward those calls to the leader.
SERVICES = [
    JOBS_SERVICE,
    BACKUPS_SERVICE,
    SNAPSHOTS_SERVICE,
    POLICIES_SERVICE,
    DRILLS_SERVICE,
    RETENTION_SERVICE,
    RECOVERIES_SERVICE,
    RESTORE_POINTS_SERVICE,
]
# Services that every coordinator provides, whether or not it is the leader.
LEADERLESS_SERVICES = [ORIENTDB_FILES_SERVICE, CONDITIONS_SERVICE, SNAPSHOT_RECORDS_SERVICE, STANDBY_SERVICE]
# `quiesce import` reports nothing while it puts a merged import into service. That step may take ten minutes.
IMPORT_EXPORT_IDLE_S = 660.0
_FIRST_REFRESH_WAIT_S = 5.0
# A service name that exists for health checks only.
VERIFICATION_SERVICE = "quiesce.verification"


async def serve(config: CoordinatorConfig) -> None:
    """Run until SIGTERM or SIGINT.

    Raises:
        CannotListen: `listen` is in use, or does not belong to this machine.
        WrongUser: this process is root, and a repository belongs to another user.
    """
    stop = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, _begin_shutdown, stop)
    await _check_repository_users(config.repositories.values())
    heartbeats = Heartbeats(config.heartbeats, config.standby_heartbeat)
    heartbeats_task = asyncio.create_task(heartbeats.run())
    incidents = IncidentLog(has_webhook=bool(config.webhook))
    policy_watch = PolicyWatch(incidents)
    webhook = None
    if config.webhook:
        webhook = Webhook(config.webhook, incidents, coordinator=config.own_name, clock=read_clocks)
    try:
        # `run` also returns when a restored or salvaged cluster takes over the addresses. Start again in that case.
        while not stop.is_set():
            async with DaemonClient(config.cluster, name="coordinator") as client:
                await RunningCoordinator(config, client, heartbeats, incidents, policy_watch).run(stop, webhook)
    finally:
        heartbeats_task.cancel()
        # Also after an unexpected error, which the event behind an unsent incident may have caused.
        if webhook is not None:
            await webhook.report_stop()


def _begin_shutdown(stop: asyncio.Event) -> None:
    if not stop.is_set():
        schedule_forced_exit()
        stop.set()


async def _check_repository_users(locations: Iterable[str]) -> None:
    """Raise WrongUser at startup rather than at the first backup. A hung file system does not prevent the start."""
    checks = [start_in_thread(partial(check_repository_user, location)) for location in locations]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(QUICK_TIMEOUT_S):
            await asyncio.gather(*checks)


class RunningCoordinator:
    """The components of a coordinator, bound to one cluster id. They are built from the bottom layer up."""

    def __init__(
        self,
        config: CoordinatorConfig,
        client: DaemonClient,
        heartbeats: Heartbeats,
        incidents: IncidentLog,
        policy_watch: PolicyWatch,
    ) -> None:
        """Create the RPC server and the shared state, then the jobs, upkeep, health monitor and gRPC services."""
        self._config = config
        self._client = client
        self._stall_s = config.timeouts.stall_ms / 1000

        self._server = RpcServer(config.listen)
        # User accounts are stored in the cluster, so the coordinator asks the nodes and caches their answers.
        self._callers = CallerCache(client.users)
        if (authorizer := self._server.authorizer) is not None:
            authorizer.users = self._callers

        self._leadership = Leadership(
            client, holder=config.own_name, address=config.own_address, clock_ms=lambda: read_clocks().mono_ms
        )
        policies = PolicyStore(client, policy_watch)
        backups = JobStore(client, JOB_KIND_BACKUP)
        repositories = Repositories(
            client,
            config.repositories,
            config.profiled_addresses,
            self._stall_s,
            policies.build_manifest_documents,
            # Without an authorizer, `list` serves as a function that returns no CA fingerprints.
            list_authority_fingerprints=authorizer.list_authority_fingerprints if authorizer is not None else list,
            min_lock_days=config.min_lock_days,
        )
        context = UpkeepContext(client, policies, repositories, LineageChecker(client, backups), clock_ms, incidents)

        self._archiver_link = ArchiverLink()
        self._main_repository = MainRepository(context, lambda: self._monitor.state)
        self._build_jobs(context, backups)
        self._build_upkeep(context, heartbeats)
        list_backups = partial(self._jobs.list_jobs, JOB_KIND_BACKUP)
        self._monitor = HealthMonitor(config, context, self._leadership, self._queue, self._checks, list_backups)

        # Calls that need the leading coordinator are forwarded to it. The hooks reject calls that the cluster's role
        # forbids, for example on a standby, and fill in the repository if a request omits it.
        self._forwarder = LeaderForwarder(self._leadership, self._jobs, get_daemon_credentials())
        intake = self._server.create_intake(
            self._server.intake.calls,
            translate_error=partial(translate_wrong_cluster, client, config.cluster, config.own_address),
            wrap_handler=self._forwarder.wrap_handler,
            hook_builders=[
                partial(build_role_check, client.admin.get_replication),
                partial(build_token_check, client.admin.get_replication),
                self._main_repository.build_hook,
            ],
        )
        self._add_services(context, intake)

    def _build_jobs(self, context: UpkeepContext, backups: JobStore) -> None:
        """Create the handlers for backups, recoveries and restore drills, and the job manager that runs them."""
        config = self._config
        client = self._client
        repositories = context.repositories
        admission = self._server.admission
        self._backups = BackupHandler(
            client,
            backups,
            repositories,
            context.lineage_checker,
            partial(find_job_policy, context.policies),
            context.trial_guard.refuse_reserved,
            config.timeouts,
        )

        self._statements = StatementSearch(
            client,
            context.lineage_checker,
            context.policies.is_archive_paused,
            self._archiver_link,
            self._main_repository.find_archive_repository,
            self._main_repository.find_repository,
        )
        processes = RecoveryProcesses(
            cluster=config.cluster,
            repositories=repositories,
            lineage_checker=context.lineage_checker,
            statements=self._statements,
            directory=config.spool_directory / "recoveries",
            admission=admission,
            max_bytes=config.spool_limit,
            stall_s=self._stall_s,
        )
        self._recoveries = RecoveryHandler(client, processes, admission)

        self._drill_scratch = ScratchDirectory(config.spool_directory, "drill")
        make_cluster = partial(TemporaryCluster, self._drill_scratch, idle_s=self._stall_s)
        drill_timeouts = DrillTimeouts(stall_ms=config.timeouts.stall_ms)
        drills = DrillHandler(client, repositories, self._statements, make_cluster, drill_timeouts)

        handlers = [self._backups, self._recoveries, drills]
        self._jobs = JobManager(
            handlers, self._leadership, admission, repositories.known.load, ", ".join(config.cluster)
        )
        self._jobs.add_end_listener(self._handle_ended_job)

    def _build_upkeep(self, context: UpkeepContext, heartbeats: Heartbeats) -> None:
        """Create the scheduler, the work queue, and the components that plan work for the queue."""
        config = self._config
        throttle = Throttle(self._config.copy_rate_limit)
        self._scheduler = Scheduler(
            context.policies, context.repositories, self._jobs, context.clock, heartbeats.report_snapshot
        )
        self._queue = WorkQueue(context)
        start_backup = self._scheduler.start_extra_backup
        self._checks = RepositoryMonitor(context, self._queue, start_backup, throttle, config.scrub_period_ms)
        tamper_watch = self._checks.tamper_watch
        hidden_faults = HiddenFaultWatch(context, tamper_watch.interval_s, lambda: self._monitor.conditions)
        tamper_watch.listeners.append(hidden_faults.inspect_repository)
        self._pruner = Pruner(
            context,
            partial(read_majority_clock_ms, self._client.admin),
            config.garbage_grace_ms,
            self._leadership.check_is_leader,
        )
        self._expirer = Expirer(context, self._pruner, self._leadership.check_is_leader)
        tamper_watch.listeners.append(self._expirer.observe)
        self._lock_renewer = LockRenewer(context, self._queue, self._checks)
        self._plan_temp_file_removal = partial(plan_temp_file_removal, context)
        self._copier = Copier(context, throttle, self._checks)
        settings = ArchiverSettings(config.cluster, config.spool_directory / "archiver", self._stall_s)
        self._archive = ArchiveSupervisor(
            context, self._queue, self._leadership, self._checks, self._archiver_link, settings
        )

        self._standby = StandbySupervisor(context, self._queue, config.cluster)
        self._fencing = Fencing(context)
        send_heartbeat = heartbeats.report_standby if config.standby_heartbeat else None
        self._reporter = StandbyReporter(context, self._queue, send_heartbeat)
        self._watcher = StandbyWatcher(context)

    def _add_services(self, context: UpkeepContext, intake: Intake) -> None:
        """Create the gRPC services and register them with the server."""
        config = self._config
        server = intake.as_server
        admission = self._server.admission
        jobs = self._jobs
        policies = PoliciesService(context, self._queue, self._scheduler, self._archive.admit_policy)
        self._snapshots = SnapshotsService(context, self._queue, self._pruner, self._checks, self._stall_s)
        records = SnapshotRecordsService(
            context.repositories, self._client.admin.members, self._statements, context.policies, admission
        )
        spool = Spool(
            config.spool_directory,
            admission,
            "import_export",
            max_bytes=config.spool_limit,
            max_directories=config.max_imports_exports,
        )
        self._orientdb_files = OrientDbFilesService(
            spool=spool, cluster=config.cluster, stall_s=self._stall_s, idle_s=IMPORT_EXPORT_IDLE_S
        )

        restore_points = RestorePointsService(context, jobs, self._queue, self._checks, self._archiver_link)

        jobs_pb2_grpc.add_JobsServicer_to_server(JobsService(jobs), server)
        backups = BackupsService(jobs, self._backups, restore_points.check_label)
        backups_pb2_grpc.add_BackupsServicer_to_server(backups, server)
        restore_points_pb2_grpc.add_RestorePointsServicer_to_server(restore_points, server)
        drills_pb2_grpc.add_DrillsServicer_to_server(DrillsService(jobs, self._scheduler), server)
        recoveries = RecoveriesService(context.client, jobs, self._recoveries)
        recoveries_pb2_grpc.add_RecoveriesServicer_to_server(recoveries, server)
        policies_pb2_grpc.add_PoliciesServicer_to_server(policies, server)
        retention_pb2_grpc.add_RetentionServicer_to_server(
            RetentionService(pruner=self._pruner, policies=context.policies), server
        )
        snapshots_pb2_grpc.add_SnapshotsServicer_to_server(self._snapshots, server)
        snapshot_records_pb2_grpc.add_SnapshotRecordsServicer_to_server(records, server)
        standby = StandbyService(
            context, self._queue, self._standby, self._fencing, self._copier, jobs.check_no_other_leader
        )
        standby_pb2_grpc.add_StandbyServicer_to_server(standby, server)
        conditions_pb2_grpc.add_ConditionsServicer_to_server(self._monitor, server)
        orientdb_files_pb2_grpc.add_OrientDbFilesServicer_to_server(self._orientdb_files, server)

    def _handle_ended_job(self, job: Job) -> None:
        if job.kind == JOB_KIND_BACKUP:
            self._queue.request(WorkKind.CHECK)
            self._queue.request(WorkKind.TEMP_FILES)
        elif job.kind == JOB_KIND_RECOVERY and self._server.authorizer is not None:
            self._server.authorizer.audit.add(build_audit_entry(job))

    async def run(self, stop: asyncio.Event, webhook: Webhook | None) -> None:
        """Start the server and the background tasks, wait for a reason to stop, and shut them down.

        Returns when `stop` is set, or when a cluster that was restored or salvaged from this one takes over the node
        addresses. In the second case the process keeps running, and the caller creates a new RunningCoordinator.
        """
        config = self._config
        server = self._server
        leadership = self._leadership
        for name, is_serving in self._compute_service_health().items():
            await server.set_serving(name, is_serving)
        port = await server.start([*SERVICES, *LEADERLESS_SERVICES])
        log.info("listening", address=config.listen, port=port, cluster=", ".join(config.cluster))
        endpoint = serve_metrics(
            config.metrics, self._collect_metrics, self._jobs.ready.is_set, lambda: server.admission
        )

        leader_loops = [
            self._jobs.run_as_leader,
            self._backups.sweep_queue,
            self._recoveries.sweep_hidden_databases,
            self._scheduler.run,
            self._run_upkeep,
            self._archiver_link.watch_leadership,
        ]
        coroutines = [
            leadership.run(),
            run_while_leading(leadership, leader_loops),
            self._report_service_health(),
            remove_drill_leftovers(self._drill_scratch),
            HeapTrimmer().run(),
        ]
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
        members_task = asyncio.create_task(
            watch_cluster_members(
                self._client, config.cluster, lambda: self._snapshots.running_restores > 0, self._callers.update_members
            )
        )
        monitor_task = asyncio.create_task(self._monitor_and_report(webhook))
        audit_task = asyncio.create_task(self._write_audit_log())

        is_replaced = False
        try:
            with endpoint, report_ready_to_systemd(check_progress=None):
                await _wait_for_shutdown(stop, members_task, monitor_task, *tasks)
            is_replaced = not stop.is_set()
        finally:
            log.info("stopping")
            if not is_replaced:
                notify_systemd("STOPPING=1")
                _begin_shutdown(stop)
            monitor_task.cancel()
            await asyncio.gather(
                self._hand_over_work(), asyncio.wait([monitor_task]), self._monitor.registry.report_stop()
            )
            for task in (members_task, *tasks):
                task.cancel()
            await server.stop()
            await self._forwarder.close()
            # An import that cannot roll back in time leaves its data in the cluster, hidden from clients.
            await self._orientdb_files.stop(QUICK_TIMEOUT_S)
            # Stop the audit writer last, so that it still records the calls that finished during the shutdown.
            audit_task.cancel()
            await asyncio.wait([audit_task])

    async def _run_upkeep(self) -> None:
        # Retention and copies must wait until the expected id and protection of each repository are loaded.
        await self._jobs.ready.wait()
        parts = (
            self._archive,
            self._copier,
            self._pruner,
            self._expirer,
            self._checks,
            self._lock_renewer,
            self._standby,
            self._fencing,
            self._reporter,
            self._watcher,
        )
        await self._queue.run([self._plan_temp_file_removal, *(part.plan for part in parts)])

    async def _write_audit_log(self) -> None:
        if self._server.authorizer is not None:
            await self._server.authorizer.audit.run(self._client.admin.append_audit_entries)

    async def _hand_over_work(self) -> None:
        """Stop the jobs and release the leadership, so that another coordinator can take over."""
        # Each step has its own timeout, because a job that hangs must not cost the next leader the wait for the lease.
        await self._jobs.stop(QUICK_TIMEOUT_S)
        await self._leadership.release(QUICK_TIMEOUT_S)

    async def _monitor_and_report(self, webhook: Webhook | None) -> None:
        """Keep the conditions up to date and send them to the webhook. Every coordinator does this."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._monitor.run())
            tasks.create_task(self._checks.tamper_watch.run())
            if webhook is not None:
                tasks.create_task(webhook.run(self._monitor, self._client, lambda: self._leadership.is_leader))

    async def _collect_metrics(self) -> list[Metric]:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_FIRST_REFRESH_WAIT_S):
                await self._monitor.refreshed.wait()
        metrics = build_metrics(
            self._monitor.state, self._monitor.conditions, clock_ms(), leads=self._jobs.ready.is_set()
        )
        return [
            *metrics,
            *build_request_metrics(self._server.requests),
            *build_completion_queue_metrics(self._server.queue_server),
        ]

    def _compute_service_health(self) -> dict[str, bool]:
        """Return whether each service is serving, for gRPC health checks. The empty name is the server as a whole."""
        can_forward = self._leadership.is_follower and self._leadership.error is None
        health = dict.fromkeys(("", *LEADERLESS_SERVICES), True)
        health |= dict.fromkeys(SERVICES, self._jobs.ready.is_set() or can_forward)
        if self._monitor.refreshed.is_set():
            health[VERIFICATION_SERVICE] = not self._monitor.state.diverged_nodes
        return health

    async def _report_service_health(self) -> None:
        reported: dict[str, bool] = {}

        async def report_changes() -> None:
            for name, is_serving in self._compute_service_health().items() - reported.items():
                await self._server.set_serving(name, is_serving)
                reported[name] = is_serving

        await run_periodically(report_changes, POLL_S)


async def _wait_for_shutdown(stop: asyncio.Event, members_task: asyncio.Task[None], *tasks: asyncio.Task[None]) -> None:
    """Wait until `stop` is set or `members_task` finishes.

    If any task fails, raise its error, because the daemon must exit rather than run without that task.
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
