"""The scheduling state machine, which decides when a policy's runs start, wait, are skipped or are retried.

A `Schedule` holds the settings, and a `Timetable` holds the state. The scheduler stores each new state in the cluster
before it carries out the decisions. A run is identified by its due time and attempt number, so after a takeover the
next coordinator can find the run's job, or start it if it does not exist.
"""

import zlib
from dataclasses import dataclass, field, replace

from quiesce.text import HOUR_MS, format_duration
from quiesce.v1.policies_pb2 import MISSED_RUN_ONCE, MISSED_SKIP, OVERLAP_CANCEL, OVERLAP_SKIP, Missed, Overlap
from quiesce_coordinator.scheduling.timing import Timing

# An overdue backup must be reported to the webhook within one schedule interval or this time, whichever is shorter.
_MAX_BACKUP_DELAY_MS = 6 * HOUR_MS
# The condition is raised this much earlier, to leave time for the next refresh and the delivery.
_DELIVERY_MARGIN_MS = 120_000
# The copy of a snapshot is overdue after this time.
MAX_COPY_DELAY_MS = 12 * HOUR_MS


@dataclass(frozen=True, slots=True)
class RunRetry:
    """Retry a failed run up to `attempts` times with exponential backoff, and then raise an alarm."""

    attempts: int = 3
    first_ms: int = 60_000
    max_ms: int = 3_600_000

    def compute_backoff_ms(self, failures: int) -> int:
        """Return the delay before the next retry. `failures` counts consecutive failures, starting at 1."""
        doublings = min(failures - 1, 30)
        return int(min(self.max_ms, self.first_ms << doublings))


@dataclass(frozen=True, slots=True)
class Schedule:
    """When the runs of a policy are due, and what to do about overlaps, delays and failures.

    Times are Unix milliseconds. `jitter_ms` staggers policies that have the same schedule. A policy's offset depends
    only on its name, so future runs can be listed, and every coordinator computes the same times.
    """

    name: str
    timing: Timing
    jitter_ms: int = 0
    overlap: Overlap.ValueType = OVERLAP_SKIP
    missed: Missed.ValueType = MISSED_RUN_ONCE
    retry: RunRetry = field(default_factory=RunRetry)
    # A run counts as missed if it would start more than this long after its due time.
    late_ms: int = 300_000

    @property
    def offset_ms(self) -> int:
        """The offset of this policy within the jitter."""
        return zlib.crc32(self.name.encode()) % (self.jitter_ms + 1)

    def find_next_ms(self, unix_ms: int) -> int:
        """Return the first due time later than `unix_ms`."""
        return self.timing.find_next_ms(unix_ms - self.offset_ms) + self.offset_ms

    def find_previous_ms(self, unix_ms: int) -> int:
        """Return the last due time that is not later than `unix_ms`."""
        return self.timing.find_previous_ms(unix_ms - self.offset_ms) + self.offset_ms

    def compute_deadline_ms(self, since_ms: int) -> int:
        """Return when a snapshot taken at `since_ms` becomes too old: the next due time plus a grace period."""
        due_ms = self.find_next_ms(since_ms)
        max_delay_ms = min(self.find_next_ms(due_ms) - due_ms, _MAX_BACKUP_DELAY_MS)
        return due_ms + max_delay_ms - min(max_delay_ms // 2, _DELIVERY_MARGIN_MS)


@dataclass(frozen=True, slots=True)
class StartRun:
    """Start the run that was due at `due_ms`. `attempt` counts from 0."""

    due_ms: int
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class SkipRuns:
    """Skip the runs that were due from `first_ms` to `last_ms`."""

    first_ms: int
    last_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class CancelRun:
    """Cancel the current run."""

    reason: str


@dataclass(frozen=True, slots=True)
class RaiseAlarm:
    """Alert an operator, because `failures` consecutive attempts failed."""

    due_ms: int
    failures: int


ScheduleDecision = StartRun | SkipRuns | CancelRun | RaiseAlarm


@dataclass(frozen=True, slots=True)
class Timetable:
    """The scheduling state of a policy's backups or drills. Times are Unix milliseconds, and 0 means unset.

    Each transition returns a new timetable, along with any decisions that the scheduler must carry out.
    """

    # All runs due up to this time were already started, queued or skipped.
    decided_ms: int
    # Due time and attempt of the latest run, and whether it is still running.
    moment_ms: int = 0
    attempt: int = 0
    running: bool = False
    # Failed attempts since the last success.
    failures: int = 0
    # The due time of the run that is queued behind the current run.
    waiting_ms: int = 0
    retry_at_ms: int = 0
    paused: bool = False
    # Whether the latest run was started outside the schedule.
    manual: bool = False
    # Whether the queued run was requested outside the schedule.
    waiting_manual: bool = False

    def compute_wake_ms(self, schedule: Schedule) -> int | None:
        """Return when to call `tick` next unless another event occurs first, or None while paused."""
        if self.paused:
            return None
        due_ms = schedule.find_next_ms(self.decided_ms)
        return min(due_ms, self.retry_at_ms) if self.retry_at_ms else due_ms

    def tick(self, schedule: Schedule, now_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
        """Advance the timetable to `now_ms`, and decide which runs to start or skip.

        If several runs became due since the last tick, only the latest one is considered. A pending retry starts only
        if no new run is due.

        `decided_ms` is the time up to which all due runs were already handled, and `moment_ms` is the due time of the
        latest run. Return the new timetable, and the decisions for the scheduler to carry out.
        """
        if self.paused:
            return self, []
        if self.decided_ms > now_ms + schedule.late_ms:
            # The clock jumped backwards. Reset the timetable, or no run would start until the clock has caught up.
            return replace(self, decided_ms=now_ms, retry_at_ms=0), []

        first_due_ms = schedule.find_next_ms(self.decided_ms)
        if first_due_ms > now_ms:
            if self.retry_at_ms and now_ms >= self.retry_at_ms:
                return _start_run(self, self.moment_ms, self.attempt + 1, manual=self.manual)
            return self, []

        last_due_ms = schedule.find_previous_ms(now_ms)
        decisions: list[ScheduleDecision] = []
        if first_due_ms < last_due_ms:
            last_missed_ms = schedule.find_previous_ms(last_due_ms - 1)
            decisions.append(
                SkipRuns(first_due_ms, last_missed_ms, "they were missed, and the latest run replaces them")
            )

        table = replace(self, decided_ms=last_due_ms)
        delay_ms = now_ms - last_due_ms
        if delay_ms > schedule.late_ms and schedule.missed == MISSED_SKIP:
            delay = format_duration(delay_ms // 1000)
            decisions.append(SkipRuns(last_due_ms, last_due_ms, f"it was missed by {delay}"))
            return table, decisions
        table, run_decisions = _handle_due_run(table, schedule, last_due_ms)
        return table, decisions + run_decisions

    def end_run(
        self, schedule: Schedule, now_ms: int, *, succeeded: bool = False, failed: bool = False
    ) -> tuple[Timetable, list[ScheduleDecision]]:
        """Record the outcome of the current run. A cancelled run has neither succeeded nor failed.

        A queued run starts immediately, and takes the place of a retry. Otherwise a failed run is retried after a
        backoff. Once the retries are exhausted, each failure raises an alarm instead.
        """
        failures = self.failures
        if succeeded:
            failures = 0
        elif failed:
            failures += 1
        table = replace(self, running=False, failures=failures)

        decisions: list[ScheduleDecision] = []
        has_retries_left = failures <= schedule.retry.attempts
        if failed and not has_retries_left:
            decisions.append(RaiseAlarm(self.moment_ms, failures))
        if self.waiting_ms:
            table, start_decisions = _start_run(table, self.waiting_ms, attempt=0, manual=self.waiting_manual)
            return table, decisions + start_decisions
        if failed and has_retries_left and not self.paused:
            table = replace(table, retry_at_ms=now_ms + schedule.retry.compute_backoff_ms(failures))
        return table, decisions

    def pause(self) -> Timetable:
        """Stop starting new runs. The current run continues."""
        return replace(self, paused=True, waiting_ms=0, retry_at_ms=0)

    def resume(self, now_ms: int) -> Timetable:
        """Start runs again. Runs that became due during the pause do not count as missed."""
        return replace(self, paused=False, decided_ms=max(self.decided_ms, now_ms)) if self.paused else self

    def start_manual_run(self, now_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
        """Start a manual run, or queue it behind the current run. Do nothing if a run is already queued."""
        if not self.running:
            return _start_run(self, now_ms, attempt=0, manual=True)
        if self.waiting_ms:
            return self, []
        return replace(self, waiting_ms=now_ms, waiting_manual=True), []


def _handle_due_run(table: Timetable, schedule: Schedule, due_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
    """Start a due run. If the previous run is still active, skip or queue the new one, as set by `schedule.overlap`."""
    if not table.running:
        return _start_run(table, due_ms, attempt=0, manual=False)
    if schedule.overlap == OVERLAP_SKIP:
        return table, [SkipRuns(due_ms, due_ms, "the previous run is still in progress")]
    decisions: list[ScheduleDecision] = []
    if table.waiting_ms:
        decisions.append(SkipRuns(table.waiting_ms, table.waiting_ms, "a later run replaced it in the queue"))
    if schedule.overlap == OVERLAP_CANCEL:
        decisions.append(CancelRun("the next run is due"))
    return replace(table, waiting_ms=due_ms, waiting_manual=False), decisions


def _start_run(
    table: Timetable, due_ms: int, attempt: int, *, manual: bool
) -> tuple[Timetable, list[ScheduleDecision]]:
    started = replace(
        table, moment_ms=due_ms, attempt=attempt, running=True, manual=manual, waiting_ms=0, retry_at_ms=0
    )
    return started, [StartRun(due_ms, attempt)]
