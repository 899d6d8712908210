"""Starts the policies' backups and restore drills when they are due, and records their results.

A "run" is one backup or drill of a policy. The policy's `Timetable` decides when to start or cancel one. The scheduler
stores that decision in the cluster, together with the run's job id, before it acts. After a crash, the next coordinator
looks up that job and starts it if it does not exist. Job ids are unique in the cluster, so two coordinators cannot
start the same run.

A caller can also request a backup with a policy. Such a job is no run of the timetable, so it is not retried, and it
never causes a scheduled run to be skipped. The scheduler only records its snapshot, for copies and retention.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import (
    DrillRunning,
    DuplicateKey,
    QuiesceError,
    StaleVersion,
    UnknownJob,
    UnknownRecord,
    UnknownSnapshot,
)
from quiesce.text import clock_ms
from quiesce.v1.backup_job_pb2 import TRIGGER_COORDINATOR, TRIGGER_SCHEDULE, CreateBackupRequest
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import (
    JOB_KIND_BACKUP,
    JOB_KIND_DRILL,
    JOB_STATE_CANCELLED,
    JOB_STATE_QUEUED,
    JOB_STATE_SUCCEEDED,
    Job,
)
from quiesce.v1.policies_pb2 import OVERLAP_WAIT
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.jobs.backup.backup_handler import build_backup_job
from quiesce_coordinator.jobs.backup.queue import is_requested
from quiesce_coordinator.jobs.backup.request import JobPolicy
from quiesce_coordinator.jobs.drill.drill_handler import build_drill_job
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.scheduling.policies import BackupPolicy, PolicyRuns, RunKind
from quiesce_coordinator.scheduling.store import PolicyStore
from quiesce_coordinator.scheduling.timetable import CancelRun, RaiseAlarm, Schedule, ScheduleDecision, Timetable
from quiesce_core.base.waiting import Notifier, run_periodically
from quiesce_core.server.system_cache import share_validation

log = structlog.get_logger("scheduler")

# Check at least this often, because another coordinator may have changed a policy, or a clock may have been adjusted.
MAX_PAUSE_S = 30.0
# The pause if a run cannot start yet.
RETRY_PAUSE_S = 5.0
PolicyEntry = StoredDocument[BackupPolicy]


async def find_job_policy(policies: PolicyStore, name: str) -> JobPolicy:
    """Return what a backup job needs to know about its policy. Raises UnknownPolicy."""
    policy = (await policies.find_policy(name)).value
    return JobPolicy(policy.spec, policy.paused, policy.is_paused_since_restore)


class Scheduler:
    """Starts the runs of all policies.

    `report_snapshot` is called with the policy name and the id of each new snapshot, possibly more than once.
    Methods that return a float return the seconds until the next check is needed.
    """

    def __init__(
        self,
        policies: PolicyStore,
        repositories: Repositories,
        jobs: JobManager,
        clock: Callable[[], int],
        report_snapshot: Callable[[str, str], None],
    ) -> None:
        self._policies = policies
        self._repositories = repositories
        self._clock = clock
        self._jobs = jobs
        self._report_snapshot = report_snapshot
        self._woken = Notifier()
        jobs.add_end_listener(lambda _: self.wake())

    def wake(self) -> None:
        """Trigger an immediate check of all policies, because a run finished or a policy changed."""
        self._woken.notify()

    async def run(self) -> None:
        """Check the policies regularly until cancelled."""
        await self._jobs.ready.wait()
        await run_periodically(
            self.check_policies, wake_on=[self._woken], errors=QuiesceError, warning="could not check the policies"
        )

    async def check_policies(self) -> float:
        """Check every policy once. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster is unreachable.
        """
        wait_s = MAX_PAUSE_S
        with share_validation():
            entries = await self._policies.list_policies()
            requested_jobs = defaultdict[str, list[Job]](list)
            for job in await self._jobs.list_jobs(JOB_KIND_BACKUP) if entries else []:
                if is_requested(job) and job.state == JOB_STATE_SUCCEEDED:
                    requested_jobs[job.policy].append(job)

            for entry in entries:
                try:
                    await self._record_requested_snapshots(entry, requested_jobs[entry.value.spec.name])
                    for kind in RunKind:
                        wait_s = min(wait_s, await self._check_policy(entry, kind))
                except StaleVersion, UnknownRecord:
                    # The policy was modified or deleted concurrently.
                    wait_s = min(wait_s, RETRY_PAUSE_S)
        return max(0.0, wait_s)

    def check_can_wake(self) -> None:
        """Check that `wake` would reach the active scheduler, so that a policy change takes effect immediately.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader, and should make the change.
        """
        self._jobs.check_no_other_leader()

    async def find_last_epoch(self) -> int:
        """Return the `last_epoch` for a new policy, so that it ignores the jobs of an earlier one with its name."""
        jobs = await self._jobs.list_jobs(JOB_KIND_BACKUP)
        return max((job.backup.epoch for job in jobs if job.state == JOB_STATE_SUCCEEDED), default=0)

    async def start_extra_backup(self, policy_name: str, reason: str) -> None:
        """Start a backup that the coordinator needs. Like a scheduled one, it is retried and can raise the alarm.

        If the policy is already running a backup, the new one follows it. `reason` is added to the policy's event log.

        Raises:
            UnknownPolicy: no policy has this name.
            CoordinatorNotLeader: another coordinator runs the jobs.
        """
        self._jobs.check_is_leader()
        now_ms = self._clock()

        def add_manual_run(policy: BackupPolicy) -> BackupPolicy:
            policy = policy.with_event(now_ms, reason)
            table, decisions = policy.backups.table.start_manual_run(now_ms)
            return policy.apply_decisions(RunKind.BACKUP, table, decisions, now_ms)

        await self._policies.update_policy(policy_name, add_manual_run)
        self.wake()

    async def start_manual_drill(self, policy_name: str) -> str:
        """Record a manual restore drill in the policy, wake the scheduler to start it, and return the drill's id.

        Raises:
            UnknownPolicy: no policy has this name.
            UnknownSnapshot: the policy has no snapshot yet.
            DrillRunning: a drill of the policy is already running.
            CoordinatorNotLeader: another coordinator runs the drills.
        """
        self._jobs.check_is_leader()
        now_ms = self._clock()

        def add_manual_run(policy: BackupPolicy) -> BackupPolicy:
            drills = policy.drills or PolicyRuns(Timetable(decided_ms=now_ms), since_ms=now_ms)
            if drills.table.running:
                raise DrillRunning(drill_id=drills.run_id, snapshot_id=policy.last_snapshot_id)
            if not policy.last_snapshot_id:
                raise UnknownSnapshot(
                    snapshot_id=f"of policy {policy_name}",
                    repository=self._repositories.get(policy.spec.repository).location,
                )
            table, decisions = drills.table.start_manual_run(now_ms)
            return replace(policy, drills=drills).apply_decisions(RunKind.DRILL, table, decisions, now_ms)

        entry = await self._policies.update_policy(policy_name, add_manual_run)
        self.wake()
        return entry.value.drills.run_id if entry.value.drills else ""

    async def build_drill_request(self, policy_name: str) -> RunDrillRequest:
        """Return a request with the repository and the assertions of a policy. Raises UnknownPolicy."""
        return _build_drill_request((await self._policies.find_policy(policy_name)).value)

    async def _record_requested_snapshots(self, entry: PolicyEntry, jobs: Sequence[Job]) -> None:
        """Record the snapshots of the successful `jobs` that callers requested with a policy, unless already done."""
        policy = entry.value
        for job in sorted(jobs, key=lambda job: job.backup.epoch):
            if job.backup.epoch > policy.last_epoch:
                policy = self._add_snapshot(policy, job)
                # The snapshot ends an alarm, because it proves that the policy's backups work again.
                policy = policy.with_runs(RunKind.BACKUP, table=replace(policy.backups.table, failures=0))
        if policy is not entry.value:
            await self._policies.compare_and_set(entry, policy)

    def _add_snapshot(self, policy: BackupPolicy, job: Job) -> BackupPolicy:
        """Return the policy with the snapshot of a successful backup. Storing it starts the copies and retention."""
        event = f"snapshot {job.snapshot_id} published"
        if is_requested(job):
            event += f", as requested by {job.backup.requested_by}"
        policy = policy.with_event(self._clock(), event).with_runs(RunKind.BACKUP, last_error="")
        if job.backup.epoch < policy.last_epoch:
            return policy

        # Send the heartbeat before storing the result, so that a crash in between repeats it instead of losing it.
        self._report_snapshot(policy.spec.name, job.snapshot_id)
        policy = replace(policy.with_runs(RunKind.BACKUP, last_success_ms=job.ended_ms), last_epoch=job.backup.epoch)
        # The policy's repository may have changed during the backup. An unknown name must not raise here, because
        # that would stop the other policies too. It fails the next run instead.
        if job.repository == self._repositories.find_location(policy.spec.repository):
            policy = replace(policy, last_snapshot_id=job.snapshot_id)
        return policy

    async def _check_policy(self, entry: PolicyEntry, kind: RunKind) -> float:
        """Record the result of a finished run, and start a run that is due. Return the seconds until the next check."""
        wait_s = MAX_PAUSE_S
        runs = entry.value.get_runs(kind)
        if runs is not None and runs.table.running:
            wait_s = await self._check_current_run(entry, kind, runs.run_id)

        # Read the runs again, because each step updates `entry.value`.
        runs = entry.value.get_runs(kind)
        if runs is None or not entry.value.is_scheduled(kind):
            return wait_s
        schedule = entry.value.get_schedule(kind)
        if kind is RunKind.BACKUP and self._is_late_because_of_queue(runs, schedule):
            schedule = replace(schedule, overlap=OVERLAP_WAIT)
        table, decisions = runs.table.tick(schedule, self._clock())
        if table != runs.table:
            wait_s = min(wait_s, await self._apply_decisions(entry, kind, table, decisions))
            runs = entry.value.get_runs(kind) or runs
        wake_ms = runs.table.compute_wake_ms(schedule)
        return wait_s if wake_ms is None else min(wait_s, (wake_ms - self._clock()) / 1000)

    def _is_late_because_of_queue(self, runs: PolicyRuns, schedule: Schedule) -> bool:
        """Return whether the current backup would not overlap the next one if it had not waited for other backups.

        In that case, neither of the two runs may be skipped or cancelled, or callers could cost the policy a run.
        """
        runner = self._jobs.find_runner(runs.run_id) if runs.table.running else None
        if runner is None:
            return False
        job = runner.job
        if job.state == JOB_STATE_QUEUED:
            return True
        interval_ms = schedule.find_next_ms(runs.table.moment_ms) - runs.table.moment_ms
        return job.started_ms > job.backup.requested_ms and clock_ms() - job.started_ms < interval_ms

    async def _apply_decisions(
        self, entry: PolicyEntry, kind: RunKind, table: Timetable, decisions: list[ScheduleDecision]
    ) -> float:
        """Store a policy's new timetable, then act on its decisions: cancel a run, log an alarm, or start a run.

        Updates `entry.value`, and returns the seconds until the policy should be checked again.
        """
        previous_runs = entry.value.get_runs(kind)
        await self._policies.compare_and_set(entry, entry.value.apply_decisions(kind, table, decisions, self._clock()))
        runs = entry.value.get_runs(kind)
        name = entry.value.spec.name
        assert previous_runs is not None and runs is not None  # noqa: S101, PT018 - decisions are about existing runs
        for decision in decisions:
            log.info("policy decision", policy=name, kind=kind, what=str(decision))
            if isinstance(decision, CancelRun) and (runner := self._jobs.find_runner(previous_runs.run_id)):
                runner.cancel(decision.reason)
            elif isinstance(decision, RaiseAlarm):
                log.error(
                    "policy runs keep failing",
                    policy=name,
                    kind=kind,
                    failures=decision.failures,
                    error=runs.last_error,
                )

        # `running` is also set while a new run is queued behind the current one, so only a new id starts a run.
        if runs.table.running and runs.run_id != previous_runs.run_id:
            return await self._start_run(entry, kind)
        return MAX_PAUSE_S

    async def _check_current_run(self, entry: PolicyEntry, kind: RunKind, run_id: str) -> float:
        """Look up the job of a policy's current backup or drill. Start it if missing, or record its result if finished.

        Returns the seconds until the policy should be checked again.
        """
        try:
            job = await self._jobs.find_job(run_id, JOB_KIND_BACKUP if kind is RunKind.BACKUP else JOB_KIND_DRILL)
        except QuiesceError as error:
            if not isinstance(error, UnknownJob):
                raise
            return await self._start_run(entry, kind)
        if is_unfinished(job):
            return MAX_PAUSE_S

        is_cancelled = job.state == JOB_STATE_CANCELLED
        if is_cancelled and kind is RunKind.BACKUP:
            entry.value = entry.value.with_event(self._clock(), "the backup was cancelled")
            return await self._end_run(entry, kind)
        if job.state != JOB_STATE_SUCCEEDED:
            return await self._record_failure(entry, kind, build_job_error(job), interrupted=is_cancelled)

        if kind is RunKind.BACKUP:
            entry.value = self._add_snapshot(entry.value, job)
        else:
            policy = entry.value.with_runs(kind, last_success_ms=job.ended_ms, last_error="")
            entry.value = policy.with_event(self._clock(), f"snapshot {job.snapshot_id} is verified")
        return await self._end_run(entry, kind, succeeded=True)

    async def _record_failure(
        self, entry: PolicyEntry, kind: RunKind, error: QuiesceError, *, interrupted: bool = False
    ) -> float:
        reason = error.message()
        log.error("policy run failed", policy=entry.value.spec.name, kind=kind, error=reason)
        policy = entry.value.with_runs(kind, last_error=reason)
        entry.value = policy.with_event(self._clock(), f"the {kind} failed: {reason}")
        return await self._end_run(entry, kind, failed=not interrupted, interrupted=interrupted)

    async def _end_run(
        self,
        entry: PolicyEntry,
        kind: RunKind,
        *,
        succeeded: bool = False,
        failed: bool = False,
        interrupted: bool = False,
    ) -> float:
        """Record the end of the current run in the timetable. An interrupted drill is rescheduled."""
        runs = entry.value.get_runs(kind)
        schedule = entry.value.get_schedule(kind)
        now_ms = self._clock()
        assert runs is not None  # noqa: S101 - a run has ended
        table, decisions = runs.table.end_run(schedule, now_ms, succeeded=succeeded, failed=failed)
        if interrupted and not table.running and entry.value.is_scheduled(kind):
            table = replace(table, retry_at_ms=now_ms + schedule.retry.first_ms)
        # `entry.value` is stored together with the decisions. If that fails, the end of the run is processed again.
        return await self._apply_decisions(entry, kind, table, decisions)

    async def _start_run(self, entry: PolicyEntry, kind: RunKind) -> float:
        """Start the backup or drill whose id is stored in the policy. Return the seconds until the next check.

        If another job or a temporary error blocks the start, the run stays pending and is tried again soon. Any other
        error is recorded as a failed run.
        """
        policy = entry.value
        if kind is RunKind.DRILL and not policy.last_snapshot_id:
            # There is no snapshot to verify, but nothing has failed either.
            entry.value = policy.with_event(self._clock(), "no restore drill: the policy has no snapshot yet")
            return await self._end_run(entry, kind)

        try:
            if kind is RunKind.BACKUP:
                await self._start_backup(policy)
            else:
                await self._start_drill(policy)
        except DuplicateKey:
            # Another coordinator has started this run.
            return RETRY_PAUSE_S
        except QuiesceError as error:
            if not isinstance(error, DrillRunning) and not error.retryable:
                return await self._record_failure(entry, kind, error)
            waiting = policy.with_event(self._clock(), f"the {kind} is waiting to start: {error.message()}")
            # `with_event` returns the same object for a repeated event, which saves a write.
            if waiting is not policy:
                await self._policies.compare_and_set(entry, waiting)
            return RETRY_PAUSE_S
        return MAX_PAUSE_S

    async def _start_backup(self, policy: BackupPolicy) -> None:
        runs = policy.backups
        trigger = TRIGGER_COORDINATOR if runs.table.manual else TRIGGER_SCHEDULE
        job = build_backup_job(CreateBackupRequest(policy=policy.spec.name), trigger=trigger)
        job.id = runs.run_id
        await self._jobs.start(job)

    async def _start_drill(self, policy: BackupPolicy) -> None:
        request = _build_drill_request(policy)
        request.snapshot_id = policy.last_snapshot_id
        job = build_drill_job(request)
        job.id = policy.drills.run_id if policy.drills else ""
        await self._jobs.start(job)


def _build_drill_request(policy: BackupPolicy) -> RunDrillRequest:
    spec = policy.spec
    return RunDrillRequest(repository=spec.repository, policy=spec.name, assertions=spec.assertions)
