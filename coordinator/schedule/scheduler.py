"""Starts the backups and the restore drills of policies when they are due, and records their results.

A decision is written to the cluster before it is carried out, and it contains the id of the run. After a crash, a
coordinator looks for that run, and starts it if it does not exist. The id is unique in the cluster, so two coordinators
cannot start the same run.

`PolicyStore` keeps the policies in the system database. `keep_looking` is the loop that checks them regularly.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace

import structlog

from coordinator.backup.jobs import Jobs
from coordinator.backup.model import BackupJob
from coordinator.backup.replicas import drain_message
from coordinator.documents import DocumentStore, StoredDocument, json_class
from coordinator.drills.drill import Drill, Outcome
from coordinator.drills.drills import RestoreDrills
from coordinator.schedule.policies import BackupPolicy, PolicyRuns, RunKind
from coordinator.schedule.timetable import Alarm, CancelRunning, Decision, Timetable
from quiesce.client import AsyncClient
from quiesce.errors import (
    DrillRunning,
    DuplicateKey,
    InvalidRequest,
    LeaseInUse,
    PolicyExists,
    QuiesceError,
    StaleVersion,
    UnknownJob,
    UnknownPolicy,
    UnknownRecord,
    UnknownSnapshot,
)
from quiesce.snapshot.manifest import PolicyDocument
from quiesce.system import POLICY, POLICY_KEY
from quiesce.v1.backup_pb2 import CreateBackupRequest

log = structlog.get_logger("scheduler")

POLICIES = json_class(POLICY, BackupPolicy, key_of=lambda policy: policy.spec.name, key=POLICY_KEY)
MAX_POLICIES = 1_000
_TRIES = 5


class PolicyStore(DocumentStore[BackupPolicy]):
    """Reads and writes policies."""

    def __init__(self, client: AsyncClient) -> None:
        super().__init__(client, POLICIES)

    async def add(self, policy: BackupPolicy) -> None:
        """Write a new policy.

        Raises:
            PolicyExists: a policy with this name exists.
            InvalidRequest: the cluster has `MAX_POLICIES` policies already.
        """
        await self.ensure()
        if len(await self.load()) >= MAX_POLICIES:
            raise InvalidRequest(detail=f"there are already {MAX_POLICIES} policies, the maximum")
        try:
            await self.create(policy)
        except DuplicateKey:
            raise PolicyExists(policy=policy.spec.name) from None

    async def check_database(self, name: str) -> None:
        """Raise UnknownDatabase if the cluster has no database with this name."""
        await self._client.database(name)

    async def by_name(self) -> list[StoredDocument[BackupPolicy]]:
        """Return all policies, sorted by name."""
        return sorted(await self.load(), key=lambda entry: entry.value.spec.name)

    async def for_restored_cluster(self) -> list[PolicyDocument]:
        """Return the documents of all policies for a restored cluster."""
        return [PolicyDocument(**POLICIES.encode(entry.value.for_restored_cluster())) for entry in await self.by_name()]

    async def find(self, name: str) -> StoredDocument[BackupPolicy]:
        """Return one policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        for entry in await self.load():
            if entry.value.spec.name == name:
                return entry
        raise UnknownPolicy(policy=name)

    async def change(self, name: str, change: Callable[[BackupPolicy], BackupPolicy]) -> StoredDocument[BackupPolicy]:
        """Apply a requested change to a policy. Try again if the scheduler changes the policy at the same time.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        for left in reversed(range(_TRIES)):
            entry = await self.find(name)
            try:
                await self.advance(entry, change(entry.value))
            except UnknownRecord:
                raise UnknownPolicy(policy=name) from None
            except StaleVersion:
                if not left:
                    raise
                continue
            return entry
        raise AssertionError

    async def delete(self, name: str) -> None:
        """Delete a policy, whatever its state.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        for left in reversed(range(_TRIES)):
            try:
                await self.remove(await self.find(name))
            except UnknownRecord:
                raise UnknownPolicy(policy=name) from None
            except StaleVersion:
                if not left:
                    raise
                continue
            return


async def keep_looking(
    look: Callable[[], Awaitable[float]],
    awake: asyncio.Event,
    *,
    again_s: float,
    failed: Callable[[QuiesceError], object],
) -> None:
    """Call `look` repeatedly. It returns the seconds until the next call, and `awake` ends the pause early.

    If `look` raises a QuiesceError, call `failed` with it and try again after `again_s` seconds. Runs until cancelled.
    """
    while True:
        awake.clear()
        try:
            wait_s = await look()
        except QuiesceError as error:
            failed(error)
            wait_s = again_s
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await awake.wait()


# Maximum pause: another coordinator may have changed a policy, or a clock may have been set.
MAX_PAUSE_S = 30.0
# Pause if a run cannot start yet, or if the cluster does not answer.
AGAIN_S = 5.0
Entry = StoredDocument[BackupPolicy]


class Scheduler:
    """Starts runs.

    `clock` returns Unix milliseconds; `locate` returns the path of the repository that a request names.
    """

    def __init__(
        self,
        *,
        jobs: Jobs,
        drills: RestoreDrills,
        policies: PolicyStore,
        clock: Callable[[], int],
        locate: Callable[[str], str],
    ) -> None:
        self._jobs = jobs
        self._drills = drills
        self._policies = policies
        self._clock = clock
        self._locate = locate
        self._awake = asyncio.Event()
        self._cancelling: set[asyncio.Task[None]] = set()
        jobs.on_ended.append(self.wake)
        drills.on_ended.append(self.wake)
        # Called after a successful backup is recorded in its policy.
        self.on_success: Callable[[], None] = lambda: None

    def wake(self) -> None:
        """Check all policies now: a run has ended, or a policy was changed."""
        self._awake.set()

    async def run(self) -> None:
        """Check the policies regularly until cancelled."""
        await self._jobs.ready.wait()
        await keep_looking(self.look, self._awake, again_s=AGAIN_S, failed=_not_looked_at)

    async def look(self) -> float:
        """Check every policy once. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        wait_s = MAX_PAUSE_S
        for entry in await self._policies.by_name():
            # Drills of an earlier coordinator must be ended first.
            for kind in RunKind if self._drills.ready.is_set() else (RunKind.BACKUP,):
                try:
                    wait_s = min(wait_s, await self._check(entry, kind))
                except (StaleVersion, UnknownRecord):
                    # Another request or coordinator has changed the policy, or it was deleted.
                    wait_s = min(wait_s, AGAIN_S)
                    break
        return max(0.0, wait_s)

    async def back_up_now(self, name: str) -> BackupPolicy:
        """Start a manual backup. If a backup of the policy is running, the new one waits for its end.

        Raises:
            UnknownPolicy: no policy has this name.
            NotLeading: another coordinator runs the jobs.
        """
        self._jobs.check_leads()
        now_ms = self._clock()

        def change(policy: BackupPolicy) -> BackupPolicy:
            return policy.decided(RunKind.BACKUP, *policy.backups.table.run_now(now_ms), now_ms)

        entry = await self._policies.change(name, change)
        self.wake()
        return entry.value

    async def drill_now(self, name: str) -> str:
        """Start a manual drill of a policy, and return its id.

        Raises:
            UnknownPolicy: no policy has this name.
            UnknownSnapshot: the policy has no snapshot yet.
            DrillRunning: a drill of the policy is already running.
        """
        now_ms = self._clock()

        def change(policy: BackupPolicy) -> BackupPolicy:
            drills = policy.drills or PolicyRuns(Timetable(decided_ms=now_ms), since_ms=now_ms)
            if drills.table.running:
                raise DrillRunning(drill_id=drills.run_id, snapshot_id=policy.last_snapshot_id)
            if not policy.last_snapshot_id:
                raise UnknownSnapshot(snapshot_id=f"of policy {name}", repository=self._locate(policy.spec.places[0]))
            return replace(policy, drills=drills).decided(RunKind.DRILL, *drills.table.run_now(now_ms), now_ms)

        entry = await self._policies.change(name, change)
        self.wake()
        return entry.value.drills.run_id if entry.value.drills else ""

    async def _check(self, entry: Entry, kind: RunKind) -> float:
        """Process the end of the current run, and start what is due. Return the seconds until the next check."""
        wait_s = MAX_PAUSE_S
        if (runs := entry.value.runs(kind)) is not None and runs.table.running:
            wait_s = await self._follow(entry, kind, runs.run_id)
        if (runs := entry.value.runs(kind)) is None or not entry.value.scheduled(kind):
            return wait_s
        schedule = entry.value.schedule(kind)
        table, decisions = runs.table.tick(schedule, self._clock())
        if table != runs.table:
            wait_s = min(wait_s, await self._decide(entry, kind, table, decisions))
            runs = entry.value.runs(kind) or runs
        wake_ms = runs.table.wake_at(schedule)
        return wait_s if wake_ms is None else min(wait_s, (wake_ms - self._clock()) / 1000)

    async def _decide(self, entry: Entry, kind: RunKind, table: Timetable, decisions: list[Decision]) -> float:
        """Store decisions, and carry them out."""
        before = entry.value.runs(kind)
        await self._policies.advance(entry, entry.value.decided(kind, table, decisions, self._clock()))
        runs, name = entry.value.runs(kind), entry.value.spec.name
        assert before is not None and runs is not None  # noqa: S101, PT018 - decisions are about existing runs
        for decision in decisions:
            log.info("policy decision", policy=name, kind=kind, what=str(decision))
            if isinstance(decision, CancelRunning):
                self._cancel(kind, before.run_id, decision.why)
            elif isinstance(decision, Alarm):
                log.error(
                    "runs of a policy fail repeatedly",
                    policy=name,
                    kind=kind,
                    failures=decision.failures,
                    error=runs.last_error,
                )
        # `running` is also set while a new run waits for the current one. Only a new id means that a run must start.
        return await self._start(entry, kind) if runs.table.running and runs.run_id != before.run_id else MAX_PAUSE_S

    async def _follow(self, entry: Entry, kind: RunKind, run_id: str) -> float:
        """Check the current run. Start it if it does not exist."""
        run: BackupJob | Drill | None = None
        if kind is RunKind.DRILL:
            run = await self._drills.find(run_id)
        else:
            with contextlib.suppress(UnknownJob):
                run = await self._jobs.find(run_id)
        if run is None:
            return await self._start(entry, kind)
        if run.running:
            return MAX_PAUSE_S
        return await (self._drill_ended(entry, run) if isinstance(run, Drill) else self._backup_ended(entry, run))

    async def _backup_ended(self, entry: Entry, job: BackupJob) -> float:
        error, kind = job.error(), RunKind.BACKUP
        if job.state != "succeeded":
            if job.state == "failed":
                return await self._failed(entry, kind, error)
            entry.value = entry.value.noted(self._clock(), f"the backup was {job.state}")
            return await self._end(entry, kind)
        # The first repository may have changed since the backup began.
        if job.request.repository == self._locate(entry.value.spec.places[0]):
            entry.value = replace(entry.value, last_snapshot_id=job.snapshot_id)
        entry.value = entry.value.noted(self._clock(), f"snapshot {job.snapshot_id} published")
        wait_s = await self._succeeded(entry, kind, job.ended_ms)
        self.on_success()
        return wait_s

    async def _drill_ended(self, entry: Entry, drill: Drill) -> float:
        if drill.outcome is Outcome.VERIFIED:
            entry.value = entry.value.noted(self._clock(), f"snapshot {drill.snapshot_id} is verified")
            return await self._succeeded(entry, RunKind.DRILL, drill.ended_ms)
        return await self._failed(entry, RunKind.DRILL, drill.error(), interrupted=drill.outcome is Outcome.INTERRUPTED)

    async def _succeeded(self, entry: Entry, kind: RunKind, ended_ms: int) -> float:
        entry.value = entry.value.with_runs(kind, last_success_ms=ended_ms, last_error="")
        return await self._end(entry, kind, succeeded=True)

    async def _failed(
        self, entry: Entry, kind: RunKind, error: QuiesceError | None, *, interrupted: bool = False
    ) -> float:
        why = error.message() if error else "unknown reason"
        log.error("run of a policy failed", policy=entry.value.spec.name, kind=kind, error=why)
        entry.value = entry.value.with_runs(kind, last_error=why).noted(self._clock(), f"the {kind} failed: {why}")
        return await self._end(entry, kind, failed=not interrupted, interrupted=interrupted)

    async def _end(
        self, entry: Entry, kind: RunKind, *, succeeded: bool = False, failed: bool = False, interrupted: bool = False
    ) -> float:
        """Enter the end of the current run into the timetable. An interrupted drill is repeated."""
        runs, schedule, now_ms = entry.value.runs(kind), entry.value.schedule(kind), self._clock()
        assert runs is not None  # noqa: S101 - a run has ended
        table, decisions = runs.table.ended(schedule, now_ms, succeeded=succeeded, failed=failed)
        if interrupted and not table.running and entry.value.scheduled(kind):
            table = replace(table, retry_at_ms=now_ms + schedule.retry.first_ms)
        # `entry.value` is stored together with the decisions. If that fails, the end of the run is processed again.
        return await self._decide(entry, kind, table, decisions)

    async def _start(self, entry: Entry, kind: RunKind) -> float:
        """Start the run whose id is stored in the policy."""
        policy = entry.value
        if kind is RunKind.DRILL and not policy.last_snapshot_id:
            # There is no snapshot to verify, but nothing has failed either.
            entry.value = policy.noted(self._clock(), "no restore drill: the policy has no snapshot yet")
            return await self._end(entry, kind)
        try:
            await (self._start_backup(policy) if kind is RunKind.BACKUP else self._start_drill(policy))
        except DuplicateKey:
            # Another coordinator has started this run.
            return AGAIN_S
        except QuiesceError as error:
            if not isinstance(error, LeaseInUse | DrillRunning) and not error.retryable:
                return await self._failed(entry, kind, error)
            # Name the owner of the lease, but not its step. The text then stays the same and is recorded once.
            reason = f"for {error.fields['owner']}" if isinstance(error, LeaseInUse) else f"to begin: {error.message()}"
            waiting = policy.noted(self._clock(), f"the {kind} waits {reason}")
            if waiting is not policy:
                await self._policies.advance(entry, waiting)
            return AGAIN_S
        return MAX_PAUSE_S

    async def _start_backup(self, policy: BackupPolicy) -> None:
        spec = policy.spec
        request = CreateBackupRequest(
            repository=spec.places[0],
            databases=spec.databases,
            rate_limit=spec.rate_limit,
            lease_ms=spec.lease_ms,
            latency_budget_ms=spec.latency_budget_ms,
            drain=drain_message(spec.drain),
        )
        location = self._locate(request.repository)
        runs = policy.backups
        await self._jobs.start(request, location, job_id=runs.run_id, policy=spec.name, manual_run=runs.table.manual)

    async def _start_drill(self, policy: BackupPolicy) -> None:
        location, drill_id = self._locate(policy.spec.places[0]), policy.drills.run_id if policy.drills else ""
        await self._drills.start(location, policy.last_snapshot_id, drill_id=drill_id, policy=policy.spec.name)

    def _cancel(self, kind: RunKind, run_id: str, why: str) -> None:
        if kind is RunKind.DRILL:
            self._drills.interrupt(run_id, why)
            return

        # A cancelled job ends after its lease is released. Other policies must not wait for that.
        async def cancel() -> None:
            with contextlib.suppress(QuiesceError):
                await self._jobs.cancel(run_id, why)

        task = asyncio.create_task(cancel())
        self._cancelling.add(task)
        task.add_done_callback(self._cancelling.discard)


def _not_looked_at(error: QuiesceError) -> None:
    log.warning("policies cannot be read", error=error.message())
