"""Starts the backups and the restore drills of policies when they are due, and records their results.

A decision is written to the cluster before it is carried out, and it contains the id of the run. After a crash, a
coordinator looks for that run, and starts it if it does not exist. The id is unique in the cluster, so two coordinators
cannot start the same run.

`PolicyStore` keeps the policies in the system database. `run_periodically` is the loop that checks them regularly.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from typing import Any

import structlog

from coordinator.jobs.backup.jobs import BackupJobManager
from coordinator.jobs.backup.model import BackupJob
from coordinator.jobs.backup.replicas import drain_to_message
from coordinator.jobs.drill.drill import Drill, DrillOutcome
from coordinator.jobs.drill.drills import RestoreDrills
from coordinator.policies.policies import BackupPolicy, PolicyRuns, RunKind
from coordinator.policies.timetable import CancelRun, RaiseAlarm, ScheduleDecision, Timetable
from coordinator.state.documents import DocumentStore, StoredDocument, define_json_class, retry_on_conflict
from quiesce.client import AsyncClient
from quiesce.errors import (
    DrillRunning,
    DuplicateKey,
    InvalidRequest,
    LeaseInUse,
    PolicyExists,
    QuiesceError,
    RepositoryStalled,
    StaleVersion,
    UnknownJob,
    UnknownPolicy,
    UnknownRecord,
    UnknownRepository,
    UnknownSnapshot,
)
from quiesce.v1.backup_pb2 import CreateBackupRequest
from quiesce_core.schema.system import POLICY, POLICY_KEY
from quiesce_core.snapshot.manifest import PolicyDocument

log = structlog.get_logger("scheduler")

POLICIES = define_json_class(POLICY, BackupPolicy, get_key=lambda policy: policy.spec.name, key=POLICY_KEY)
MAX_POLICIES = 1_000


class PolicyStore(DocumentStore[BackupPolicy]):
    """Reads and writes policies. `on_changed` is called after a request has changed or deleted one."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client, POLICIES)
        self.on_changed: Callable[[], None] = lambda: None

    async def add_policy(self, policy: BackupPolicy) -> None:
        """Write a new policy.

        Raises:
            PolicyExists: a policy with this name exists.
            InvalidRequest: the cluster has `MAX_POLICIES` policies already.
        """
        await self.ensure_class()
        if len(await self.load_all()) >= MAX_POLICIES:
            raise InvalidRequest(detail=f"there are already {MAX_POLICIES} policies, the maximum")
        try:
            await self.create(policy)
        except DuplicateKey:
            raise PolicyExists(policy=policy.spec.name) from None

    async def check_database(self, name: str) -> None:
        """Raise UnknownDatabase if the cluster has no database with this name."""
        await self._client.database(name)

    async def list_policies(self) -> list[StoredDocument[BackupPolicy]]:
        """Return all policies, sorted by name."""
        return sorted(await self.load_all(), key=lambda entry: entry.value.spec.name)

    async def build_manifest_documents(self) -> list[PolicyDocument]:
        """Return the documents of all policies for a restored cluster."""
        return [
            PolicyDocument(**POLICIES.encode(entry.value.reset_for_restored_cluster()))
            for entry in await self.list_policies()
        ]

    async def find_policy(self, name: str) -> StoredDocument[BackupPolicy]:
        """Return one policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        for entry in await self.load_all():
            if entry.value.spec.name == name:
                return entry
        raise UnknownPolicy(policy=name)

    async def update_policy(
        self, name: str, change: Callable[[BackupPolicy], BackupPolicy]
    ) -> StoredDocument[BackupPolicy]:
        """Apply a requested change to a policy. Try again if the scheduler changes the policy at the same time.

        Raises:
            UnknownPolicy: no policy has this name.
        """

        async def update() -> StoredDocument[BackupPolicy]:
            entry = await self.find_policy(name)
            await self.compare_and_set(entry, change(entry.value))
            self.on_changed()
            return entry

        return await retry_on_conflict(update)

    async def delete_policy(self, name: str) -> None:
        """Delete a policy, whatever its state.

        Raises:
            UnknownPolicy: no policy has this name.
        """

        async def delete() -> None:
            await self.remove(await self.find_policy(name))

        await retry_on_conflict(delete)
        self.on_changed()


async def run_periodically(
    check: Callable[[], Awaitable[float]],
    wake_event: asyncio.Event,
    *,
    retry_s: float,
    on_error: Callable[[QuiesceError], object],
) -> None:
    """Call `check` repeatedly. It returns the seconds until the next call, and `wake_event` ends the pause early.

    If `check` raises a QuiesceError, call `on_error` with it and try again after `retry_s` seconds. Runs until
    cancelled.
    """
    while True:
        wake_event.clear()
        try:
            wait_s = await check()
        except QuiesceError as error:
            on_error(error)
            wait_s = retry_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await wake_event.wait()


# Maximum pause: another coordinator may have changed a policy, or a clock may have been set.
MAX_PAUSE_S = 30.0
# Pause if a run cannot start yet, or if the cluster does not answer.
RETRY_PAUSE_S = 5.0
# If the repository of a due backup takes longer to answer, the other policies go first.
_REPOSITORY_WAIT_S = 0.5
PolicyEntry = StoredDocument[BackupPolicy]


class Scheduler:
    """Starts runs.

    `clock` returns Unix milliseconds; `locate` returns the path of the repository that a request names. `find_stall`
    returns the error of a repository that hangs.
    """

    def __init__(
        self,
        *,
        jobs: BackupJobManager,
        drills: RestoreDrills,
        policies: PolicyStore,
        clock: Callable[[], int],
        locate: Callable[[str], str],
        find_stall: Callable[[str], Coroutine[Any, Any, RepositoryStalled | None]],
    ) -> None:
        self._jobs = jobs
        self._drills = drills
        self._policies = policies
        self._clock = clock
        self._locate = locate
        self._find_stall = find_stall
        # By policy and repository: the id of the last backup, and its call of `find_stall`.
        self._probes: dict[tuple[str, str], tuple[str, asyncio.Task[RepositoryStalled | None]]] = {}
        self._wake_event = asyncio.Event()
        self._cancel_tasks: set[asyncio.Task[None]] = set()
        # By policy: the monotonic time at which this coordinator last started its backup.
        self._started_s: dict[str, float] = {}
        jobs.on_ended.append(self.wake)
        drills.on_ended.append(self.wake)
        # Called with the name of a policy and the id of its new snapshot. After a failure, the call is repeated.
        self.on_published: Callable[[str, str], None] = lambda _policy_name, _snapshot_id: None
        # Called after a successful backup is recorded in its policy.
        self.on_success: Callable[[], None] = lambda: None

    def wake(self) -> None:
        """Check all policies now: a run has ended, or a policy was changed."""
        self._wake_event.set()

    async def run(self) -> None:
        """Check the policies regularly until cancelled."""
        await self._jobs.ready.wait()
        await run_periodically(
            self.check_policies, self._wake_event, retry_s=RETRY_PAUSE_S, on_error=_log_check_failure
        )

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
            # Drills of an earlier coordinator must be ended first.
            for kind in RunKind if self._drills.ready.is_set() else (RunKind.BACKUP,):
                try:
                    wait_s = min(wait_s, await self._check_policy(entry, kind))
                except (StaleVersion, UnknownRecord):
                    # Another request or coordinator has changed the policy, or it was deleted.
                    wait_s = min(wait_s, RETRY_PAUSE_S)
                    break
        return max(0.0, wait_s)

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
                raise DrillRunning(drill_id=drills.run_id, snapshot_id=policy.last_snapshot_id)
            if not policy.last_snapshot_id:
                raise UnknownSnapshot(
                    snapshot_id=f"of policy {policy_name}", repository=self._locate(policy.spec.repository_names[0])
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
        runs, name = entry.value.get_runs(kind), entry.value.spec.name
        assert previous_runs is not None and runs is not None  # noqa: S101, PT018 - decisions are about existing runs
        for decision in decisions:
            log.info("policy decision", policy=name, kind=kind, what=str(decision))
            if isinstance(decision, CancelRun):
                self._cancel_run(kind, previous_runs.run_id, decision.reason)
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
        run: BackupJob | Drill | None = None
        if kind is RunKind.DRILL:
            run = await self._drills.find(run_id)
        else:
            with contextlib.suppress(UnknownJob):
                run = await self._jobs.find_job(run_id)
        if run is None:
            return await self._start_run(entry, kind)
        if run.running:
            return MAX_PAUSE_S
        return await (
            self._record_drill_end(entry, run) if isinstance(run, Drill) else self._record_backup_end(entry, run)
        )

    async def _record_backup_end(self, entry: PolicyEntry, job: BackupJob) -> float:
        error, kind = job.build_error(), RunKind.BACKUP
        if job.state != "succeeded":
            if job.state == "failed":
                return await self._record_failure(entry, kind, error)
            entry.value = entry.value.with_event(self._clock(), f"the backup was {job.state}")
            return await self._end_run(entry, kind)
        # Before the record: if this coordinator dies in between, the next one repeats the heartbeat.
        self.on_published(entry.value.spec.name, job.snapshot_id)
        # The first repository may have changed since the backup began. If this coordinator does not know it, the next
        # run fails. An error here would stop the other policies too.
        with contextlib.suppress(UnknownRepository):
            if job.request.repository == self._locate(entry.value.spec.repository_names[0]):
                entry.value = replace(entry.value, last_snapshot_id=job.snapshot_id)
        entry.value = entry.value.with_event(self._clock(), f"snapshot {job.snapshot_id} published")
        wait_s = await self._record_success(entry, kind, job.ended_ms)
        self.on_success()
        return wait_s

    async def _record_drill_end(self, entry: PolicyEntry, drill: Drill) -> float:
        if drill.outcome is DrillOutcome.VERIFIED:
            entry.value = entry.value.with_event(self._clock(), f"snapshot {drill.snapshot_id} is verified")
            return await self._record_success(entry, RunKind.DRILL, drill.ended_ms)
        return await self._record_failure(
            entry, RunKind.DRILL, drill.get_error(), interrupted=drill.outcome is DrillOutcome.INTERRUPTED
        )

    async def _record_success(self, entry: PolicyEntry, kind: RunKind, ended_ms: int) -> float:
        entry.value = entry.value.with_runs(kind, last_success_ms=ended_ms, last_error="")
        return await self._end_run(entry, kind, succeeded=True)

    async def _record_failure(
        self, entry: PolicyEntry, kind: RunKind, error: QuiesceError | None, *, interrupted: bool = False
    ) -> float:
        reason = error.message() if error else "unknown reason"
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
        runs, schedule, now_ms = entry.value.get_runs(kind), entry.value.get_schedule(kind), self._clock()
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
            if not isinstance(error, LeaseInUse | DrillRunning) and not error.retryable:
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
            repository=spec.repository_names[0],
            databases=spec.databases,
            rate_limit=spec.rate_limit,
            lease_ms=spec.lease_ms,
            drain=drain_to_message(spec.drain),
        )
        location = self._locate(request.repository)
        runs, probe = policy.backups, await self._probe_repository(policy, location)
        if not probe.done():
            return
        await self._jobs.start_backup(
            request,
            location,
            job_id=runs.run_id,
            policy=spec.name,
            manual_run=runs.table.manual,
            failure=probe.result(),
        )
        self._started_s[spec.name] = time.monotonic()
        if probe.result() is not None:
            self.wake()

    async def _probe_repository(self, policy: BackupPolicy, location: str) -> asyncio.Task[RepositoryStalled | None]:
        """Ask the repository once before each backup. A job that waits for it would delay all other backups."""
        key, run_id = (policy.spec.name, location), policy.backups.run_id
        if key not in self._probes or self._probes[key][0] != run_id:
            probe = asyncio.create_task(self._find_stall(location))
            self._probes[key] = run_id, probe
            if not (await asyncio.wait([probe], timeout=_REPOSITORY_WAIT_S))[0]:
                probe.add_done_callback(lambda _: self.wake())
        return self._probes[key][1]

    async def _start_drill(self, policy: BackupPolicy) -> None:
        location, drill_id = (
            self._locate(policy.spec.repository_names[0]),
            policy.drills.run_id if policy.drills else "",
        )
        await self._drills.start(
            location,
            policy.last_snapshot_id,
            drill_id=drill_id,
            policy=policy.spec.name,
            assertions=policy.spec.assertions,
        )

    def _cancel_run(self, kind: RunKind, run_id: str, reason: str) -> None:
        if kind is RunKind.DRILL:
            self._drills.interrupt(run_id, reason)
            return

        # A cancelled job ends after its lease is released. Other policies must not wait for that.
        async def cancel_job() -> None:
            with contextlib.suppress(QuiesceError):
                await self._jobs.cancel_job(run_id, reason)

        task = asyncio.create_task(cancel_job())
        self._cancel_tasks.add(task)
        task.add_done_callback(self._cancel_tasks.discard)


def _log_check_failure(error: QuiesceError) -> None:
    log.warning("policies cannot be read", error=error.message())
