"""Starts the backups and the restore drills of policies when they are due, and records their results.

A decision is written to the cluster before it is carried out, and it contains the id of the run. After a crash, a
coordinator looks for that run, and starts it if it does not exist. The id is unique in the cluster, so two coordinators
cannot start the same run.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import replace

import structlog

from quiesce import reasons
from quiesce.errors import (
    DuplicateKey,
    LeaseInUse,
    QuiesceError,
    RepositoryUnusable,
    StaleVersion,
    UnknownRecord,
    UnknownSnapshot,
    is_error,
)
from quiesce.v1.backup_job_pb2 import CreateBackupRequest
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_KIND_DRILL, JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.cluster_state.job_store import is_running
from quiesce_coordinator.jobs.backup.backup_handler import build_backup_job
from quiesce_coordinator.jobs.drill.drill_handler import build_drill_job
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.results import build_failure, build_job_error
from quiesce_coordinator.jobs.runner import end_job
from quiesce_coordinator.policies.policies import BackupPolicy, PolicyRuns, RunKind
from quiesce_coordinator.policies.timetable import CancelRun, RaiseAlarm, ScheduleDecision, Timetable
from quiesce_coordinator.upkeep.queue import UpkeepContext, run_periodically

log = structlog.get_logger("scheduler")

# Maximum pause: another coordinator may have changed a policy, or a clock may have been set.
MAX_PAUSE_S = 30.0
# Pause if a run cannot start yet, or if the cluster does not answer.
RETRY_PAUSE_S = 5.0
# If the repository of a due backup takes longer to answer, the other policies go first.
_REPOSITORY_WAIT_S = 0.5
PolicyEntry = StoredDocument[BackupPolicy]


class Scheduler:
    """Starts runs.

    `report_snapshot` gets the name of a policy and the id of its new snapshot. After a failure, the call is repeated.
    """

    def __init__(self, context: UpkeepContext, jobs: JobManager, report_snapshot: Callable[[str, str], None]) -> None:
        self._policies = context.policies
        self._repositories = context.repositories
        self._clock = context.clock
        self._jobs = jobs
        self._report_snapshot = report_snapshot
        # By policy and repository: the id of the last backup, and its call of `find_stall`.
        self._probes: dict[tuple[str, str], tuple[str, asyncio.Task[RepositoryUnusable | None]]] = {}
        self._wake_event = asyncio.Event()
        # By policy: the monotonic time at which this coordinator last started its backup.
        self._started_s: dict[str, float] = {}
        jobs.add_end_listener(lambda _: self.wake())

    def wake(self) -> None:
        """Check all policies now: a run has ended, or a policy was changed."""
        self._wake_event.set()

    async def run(self) -> None:
        """Check the policies regularly until cancelled."""
        await self._jobs.ready.wait()
        await run_periodically(self.check_policies, self._wake_event, RETRY_PAUSE_S, "scheduler")

    async def check_policies(self) -> float:
        """Check every policy once. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        wait_s = MAX_PAUSE_S
        entries = await self._policies.list_policies()
        # Only one backup runs at a time, so policies take turns. Otherwise a policy whose backups are slow could be due
        # again at the end of each of its runs, and the others would never start.
        for entry in sorted(entries, key=lambda entry: self._started_s.get(entry.value.spec.name, -math.inf)):
            for kind in RunKind:
                try:
                    wait_s = min(wait_s, await self._check_policy(entry, kind))
                except (StaleVersion, UnknownRecord):
                    # Another request or coordinator has changed the policy, or it was deleted.
                    wait_s = min(wait_s, RETRY_PAUSE_S)
                    break
        return max(0.0, wait_s)

    def check_can_wake(self) -> None:
        """Check that `wake` reaches the scheduler that runs. Another one would notice a changed policy only later.

        Raises:
            CoordinatorNotLeader: another coordinator leads, and should make the change.
        """
        self._jobs.check_no_other_leader()

    async def start_manual_backup(self, policy_name: str, reason: str = "") -> BackupPolicy:
        """Start a manual backup. If a backup of the policy is running, the new one waits for its end.

        `reason` goes into the event log of the policy.

        Raises:
            UnknownPolicy: no policy has this name.
            CoordinatorNotLeader: another coordinator runs the jobs.
        """
        self._jobs.check_is_leader()
        now_ms = self._clock()

        def add_manual_run(policy: BackupPolicy) -> BackupPolicy:
            policy = policy.with_event(now_ms, reason) if reason else policy
            return policy.apply_decisions(RunKind.BACKUP, *policy.backups.table.start_manual_run(now_ms), now_ms)

        entry = await self._policies.update_policy(policy_name, add_manual_run)
        self.wake()
        return entry.value

    async def start_manual_drill(self, policy_name: str) -> str:
        """Start a manual drill of a policy, and return its id.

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
                raise reasons.drill_running(drill_id=drills.run_id, snapshot_id=policy.last_snapshot_id)
            if not policy.last_snapshot_id:
                raise UnknownSnapshot(
                    snapshot_id=f"of policy {policy_name}",
                    repository=self._repositories.get(policy.spec.repository).location,
                )
            return replace(policy, drills=drills).apply_decisions(
                RunKind.DRILL, *drills.table.start_manual_run(now_ms), now_ms
            )

        entry = await self._policies.update_policy(policy_name, add_manual_run)
        self.wake()
        return entry.value.drills.run_id if entry.value.drills else ""

    async def _check_policy(self, entry: PolicyEntry, kind: RunKind) -> float:
        """Process the end of the current run, and start what is due. Return the seconds until the next check."""
        wait_s = MAX_PAUSE_S
        if (runs := entry.value.get_runs(kind)) is not None and runs.table.running:
            wait_s = await self._check_current_run(entry, kind, runs.run_id)
        if (runs := entry.value.get_runs(kind)) is None or not entry.value.is_scheduled(kind):
            return wait_s
        schedule = entry.value.get_schedule(kind)
        table, decisions = runs.table.tick(schedule, self._clock())
        if table != runs.table:
            wait_s = min(wait_s, await self._apply_decisions(entry, kind, table, decisions))
            runs = entry.value.get_runs(kind) or runs
        wake_ms = runs.table.compute_wake_ms(schedule)
        return wait_s if wake_ms is None else min(wait_s, (wake_ms - self._clock()) / 1000)

    async def _apply_decisions(
        self, entry: PolicyEntry, kind: RunKind, table: Timetable, decisions: list[ScheduleDecision]
    ) -> float:
        """Store decisions, and carry them out."""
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
                    "runs of a policy fail repeatedly",
                    policy=name,
                    kind=kind,
                    failures=decision.failures,
                    error=runs.last_error,
                )
        # `running` is also set while a new run waits for the current one. Only a new id means that a run must start.
        return (
            await self._start_run(entry, kind)
            if runs.table.running and runs.run_id != previous_runs.run_id
            else MAX_PAUSE_S
        )

    async def _check_current_run(self, entry: PolicyEntry, kind: RunKind, run_id: str) -> float:
        """Check the current run. Start it if it does not exist."""
        try:
            job = await self._jobs.find_job(run_id, JOB_KIND_BACKUP if kind is RunKind.BACKUP else JOB_KIND_DRILL)
        except QuiesceError as error:
            if not is_error(error, reasons.unknown_job):
                raise
            return await self._start_run(entry, kind)
        if is_running(job):
            return MAX_PAUSE_S
        is_cancelled = job.state == JOB_STATE_CANCELLED
        if is_cancelled and kind is RunKind.BACKUP:
            entry.value = entry.value.with_event(self._clock(), "the backup was cancelled")
            return await self._end_run(entry, kind)
        if job.state != JOB_STATE_SUCCEEDED:
            return await self._record_failure(entry, kind, build_job_error(job), interrupted=is_cancelled)
        policy = entry.value.with_runs(kind, last_success_ms=job.ended_ms, last_error="")
        outcome = "is verified"
        if kind is RunKind.BACKUP:
            outcome = "published"
            # Before the record: if this coordinator dies in between, the next one repeats the heartbeat.
            self._report_snapshot(policy.spec.name, job.snapshot_id)
            # The first repository may have changed since the backup began. If this coordinator does not know it, the
            # next run fails. An error here would stop the other policies too.
            if job.repository == self._repositories.find_location(policy.spec.repository):
                policy = replace(policy, last_snapshot_id=job.snapshot_id)
        entry.value = policy.with_event(self._clock(), f"snapshot {job.snapshot_id} {outcome}")
        return await self._end_run(entry, kind, succeeded=True)

    async def _record_failure(
        self, entry: PolicyEntry, kind: RunKind, error: QuiesceError, *, interrupted: bool = False
    ) -> float:
        reason = error.message()
        log.error("run of a policy failed", policy=entry.value.spec.name, kind=kind, error=reason)
        entry.value = entry.value.with_runs(kind, last_error=reason).with_event(
            self._clock(), f"the {kind} failed: {reason}"
        )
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
        """Enter the end of the current run into the timetable. An interrupted drill is repeated."""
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
        """Start the run whose id is stored in the policy."""
        policy = entry.value
        if kind is RunKind.DRILL and not policy.last_snapshot_id:
            # There is no snapshot to verify, but nothing has failed either.
            entry.value = policy.with_event(self._clock(), "no restore drill: the policy has no snapshot yet")
            return await self._end_run(entry, kind)
        try:
            await (self._start_backup(policy) if kind is RunKind.BACKUP else self._start_drill(policy))
        except DuplicateKey:
            # Another coordinator has started this run.
            return RETRY_PAUSE_S
        except QuiesceError as error:
            if not is_error(error, LeaseInUse, reasons.drill_running) and not error.retryable:
                return await self._record_failure(entry, kind, error)
            # Name the owner of the lease, but not its step. The text then stays the same and is recorded once.
            reason = f"for {error.fields['owner']}" if isinstance(error, LeaseInUse) else f"to begin: {error.message()}"
            waiting = policy.with_event(self._clock(), f"the {kind} waits {reason}")
            if waiting is not policy:
                await self._policies.compare_and_set(entry, waiting)
            return RETRY_PAUSE_S
        return MAX_PAUSE_S

    async def _start_backup(self, policy: BackupPolicy) -> None:
        spec = policy.spec
        request = CreateBackupRequest(
            repository=spec.repository,
            databases=spec.databases,
            rate_limit=spec.rate_limit,
            lease_ms=spec.lease_ms,
            drain=spec.drain,
        )
        runs = policy.backups
        probe = await self._probe_repository(policy)
        if not probe.done():
            return
        job = build_backup_job(request)
        job.id = runs.run_id
        job.policy = spec.name
        job.backup.manual_run = runs.table.manual
        if (stall := probe.result()) is not None:
            end_job(job, build_failure(stall))
        await self._jobs.start(job)
        self._started_s[spec.name] = time.monotonic()
        if stall is not None:
            self.wake()

    async def _probe_repository(self, policy: BackupPolicy) -> asyncio.Task[RepositoryUnusable | None]:
        """Ask the repository once before each backup. A job that waits for it would delay all other backups."""
        repository = self._repositories.get(policy.spec.repository)
        key = (policy.spec.name, repository.location)
        run_id = policy.backups.run_id
        if key not in self._probes or self._probes[key][0] != run_id:
            probe = asyncio.create_task(repository.find_stall())
            self._probes[key] = run_id, probe
            if not (await asyncio.wait([probe], timeout=_REPOSITORY_WAIT_S))[0]:
                probe.add_done_callback(lambda _: self.wake())
        return self._probes[key][1]

    async def _start_drill(self, policy: BackupPolicy) -> None:
        spec = policy.spec
        request = RunDrillRequest(
            repository=spec.repository,
            snapshot_id=policy.last_snapshot_id,
            policy=spec.name,
            assertions=spec.assertions,
        )
        job = build_drill_job(request)
        job.id = policy.drills.run_id if policy.drills else ""
        await self._jobs.start(job)
