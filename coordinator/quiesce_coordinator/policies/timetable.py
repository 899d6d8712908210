"""The schedule and the timetable of a policy: which runs start, wait, are skipped or are tried again. Pure.

The state of a timetable is stored in the cluster before a decision is carried out. A run is identified by its due
time and attempt, so another coordinator can find it, or start it if it does not exist.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field, replace

from quiesce.text import format_duration
from quiesce.v1.policies_pb2 import MISSED_RUN_ONCE, MISSED_SKIP, OVERLAP_CANCEL, OVERLAP_SKIP, Missed, Overlap
from quiesce_coordinator.policies.timing import Timing


@dataclass(frozen=True, slots=True)
class RunRetry:
    """After a failure, try again `attempts` times. The pause doubles each time. Then raise an alarm."""

    attempts: int = 3
    first_ms: int = 60_000
    max_ms: int = 3_600_000

    def compute_backoff_ms(self, failures: int) -> int:
        """Return the pause after this many failures in a row, counted from 1."""
        return int(min(self.max_ms, self.first_ms << min(failures - 1, 30)))


@dataclass(frozen=True, slots=True)
class Schedule:
    """When the runs of a policy are due, and what to do about overlaps, delays and failures.

    Times are Unix milliseconds. `jitter_ms` spreads policies with the same schedule. The offset of a policy depends
    only on its name. So future runs can be listed, and every coordinator computes the same times.
    """

    name: str
    timing: Timing
    jitter_ms: int = 0
    overlap: Overlap.ValueType = OVERLAP_SKIP
    missed: Missed.ValueType = MISSED_RUN_ONCE
    retry: RunRetry = field(default_factory=RunRetry)
    # A run that starts later than this counts as missed.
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
    """This many attempts in a row have failed. An operator must look at the cause."""

    due_ms: int
    failures: int


ScheduleDecision = StartRun | SkipRuns | CancelRun | RaiseAlarm


@dataclass(frozen=True, slots=True)
class Timetable:
    """The state of a timetable. Methods return the next state and decisions. Times are Unix milliseconds; 0: none."""

    # Runs due until this time are decided.
    decided_ms: int
    # Due time and attempt of the latest run, and whether it is still running.
    moment_ms: int = 0
    attempt: int = 0
    running: bool = False
    # Failed attempts since the last success.
    failures: int = 0
    # Due time of the run that waits until the current one has ended.
    waiting_ms: int = 0
    retry_at_ms: int = 0
    paused: bool = False
    # Whether an operator started the latest run, and the run that waits.
    manual: bool = False
    waiting_manual: bool = False

    def compute_wake_ms(self, schedule: Schedule) -> int | None:
        """Return when to call `tick` next, if no other event comes first; None: never."""
        if self.paused:
            return None
        due_ms = schedule.find_next_ms(self.decided_ms)
        return min(due_ms, self.retry_at_ms) if self.retry_at_ms else due_ms

    def tick(self, schedule: Schedule, now_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
        """Decide about the runs that have become due."""
        if self.paused:
            return self, []
        if self.decided_ms > now_ms + schedule.late_ms:
            # The clock was ahead and was corrected. Without this, no run would start before the old time is reached
            # again.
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
            decisions.append(SkipRuns(first_due_ms, last_missed_ms, "they were missed, and the latest stands for them"))
        table = replace(self, decided_ms=last_due_ms)
        if now_ms - last_due_ms > schedule.late_ms and schedule.missed == MISSED_SKIP:
            decisions.append(
                SkipRuns(
                    last_due_ms, last_due_ms, f"it was missed by {format_duration((now_ms - last_due_ms) // 1000)}"
                )
            )
            return table, decisions
        table, run_decisions = _handle_due_run(table, schedule, last_due_ms)
        return table, decisions + run_decisions

    def end_run(
        self, schedule: Schedule, now_ms: int, *, succeeded: bool = False, failed: bool = False
    ) -> tuple[Timetable, list[ScheduleDecision]]:
        """Record that the current run has ended. A cancelled run has neither succeeded nor failed."""
        failures = 0 if succeeded else self.failures + failed
        table = replace(self, running=False, failures=failures)
        decisions: list[ScheduleDecision] = []
        if failed and failures > schedule.retry.attempts:
            decisions.append(RaiseAlarm(self.moment_ms, failures))
        if self.waiting_ms:
            table, start_decisions = _start_run(table, self.waiting_ms, 0, manual=self.waiting_manual)
            return table, decisions + start_decisions
        if failed and not decisions and not self.paused:
            table = replace(table, retry_at_ms=now_ms + schedule.retry.compute_backoff_ms(failures))
        return table, decisions

    def pause(self) -> Timetable:
        """Start no further runs. The current run continues."""
        return replace(self, paused=True, waiting_ms=0, retry_at_ms=0)

    def resume(self, now_ms: int) -> Timetable:
        """Start runs again. Runs that became due during the pause do not count as missed."""
        return replace(self, paused=False, decided_ms=max(self.decided_ms, now_ms)) if self.paused else self

    def start_manual_run(self, now_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
        """Start a manual run. If a run is active, the new one waits for its end, unless another one waits already."""
        if self.running:
            return (self if self.waiting_ms else replace(self, waiting_ms=now_ms, waiting_manual=True)), []
        return _start_run(self, now_ms, 0, manual=True)


def _handle_due_run(table: Timetable, schedule: Schedule, due_ms: int) -> tuple[Timetable, list[ScheduleDecision]]:
    if not table.running:
        return _start_run(table, due_ms, 0, manual=False)
    if schedule.overlap == OVERLAP_SKIP:
        return table, [SkipRuns(due_ms, due_ms, "the previous run has not ended")]
    decisions: list[ScheduleDecision] = []
    if table.waiting_ms:
        decisions.append(SkipRuns(table.waiting_ms, table.waiting_ms, "a later one waits in its place"))
    elif schedule.overlap == OVERLAP_CANCEL:
        decisions.append(CancelRun("the next run is due"))
    return replace(table, waiting_ms=due_ms, waiting_manual=False), decisions


def _start_run(
    table: Timetable, due_ms: int, attempt: int, *, manual: bool
) -> tuple[Timetable, list[ScheduleDecision]]:
    started = replace(
        table, moment_ms=due_ms, attempt=attempt, running=True, manual=manual, waiting_ms=0, retry_at_ms=0
    )
    return started, [StartRun(due_ms, attempt)]
