"""The schedule and the timetable of a policy: which runs start, wait, are skipped or are tried again. Pure.

The state of a timetable is stored in the cluster before a decision is carried out. A run is identified by its due
time and attempt, so another coordinator can find it, or start it if it does not exist.
"""

from __future__ import annotations

import enum
import zlib
from dataclasses import dataclass, field, replace

from coordinator.schedule.timing import Timing
from quiesce.text import duration_text


class Overlap(enum.StrEnum):
    """What to do if a run is due while the previous one is still running."""

    SKIP = "skip"
    WAIT = "wait"
    CANCEL = "cancel"


class Missed(enum.StrEnum):
    """What to do about runs that were due while no coordinator was running."""

    RUN_ONCE = "run-once"
    SKIP = "skip"


@dataclass(frozen=True, slots=True)
class Retry:
    """After a failure, try again `attempts` times. The pause doubles each time. Then raise an alarm."""

    attempts: int = 3
    first_ms: int = 60_000
    max_ms: int = 3_600_000

    def pause_ms(self, failures: int) -> int:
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
    overlap: Overlap = Overlap.SKIP
    missed: Missed = Missed.RUN_ONCE
    retry: Retry = field(default_factory=Retry)
    # A run that starts later than this counts as missed.
    late_ms: int = 300_000

    @property
    def offset_ms(self) -> int:
        """The offset of this policy within the jitter."""
        return zlib.crc32(self.name.encode()) % (self.jitter_ms + 1)

    def after(self, unix_ms: int) -> int:
        """Return the first due time later than `unix_ms`."""
        return self.timing.after(unix_ms - self.offset_ms) + self.offset_ms

    def latest(self, unix_ms: int) -> int:
        """Return the last due time that is not later than `unix_ms`."""
        return self.timing.latest(unix_ms - self.offset_ms) + self.offset_ms

    def coming(self, unix_ms: int, count: int) -> list[int]:
        """Return the next `count` due times."""
        moments: list[int] = []
        for _ in range(count):
            moments.append(self.after(moments[-1] if moments else unix_ms))
        return moments


@dataclass(frozen=True, slots=True)
class StartRun:
    """Start the run that was due at `moment_ms`. `attempt` counts from 0."""

    moment_ms: int
    attempt: int = 0


@dataclass(frozen=True, slots=True)
class Skip:
    """Skip the runs that were due from `first_ms` to `last_ms`."""

    first_ms: int
    last_ms: int
    why: str


@dataclass(frozen=True, slots=True)
class CancelRunning:
    """Cancel the current run."""

    why: str


@dataclass(frozen=True, slots=True)
class Alarm:
    """This many attempts in a row have failed. An operator must look at the cause."""

    moment_ms: int
    failures: int


Decision = StartRun | Skip | CancelRunning | Alarm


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

    def wake_at(self, plan: Schedule) -> int | None:
        """Return when to call `tick` next, if no other event comes first; None: never."""
        if self.paused:
            return None
        moment = plan.after(self.decided_ms)
        return min(moment, self.retry_at_ms) if self.retry_at_ms else moment

    def tick(self, plan: Schedule, now_ms: int) -> tuple[Timetable, list[Decision]]:
        """Decide about the runs that have become due."""
        if self.paused:
            return self, []
        if self.decided_ms > now_ms + plan.late_ms:
            # The clock was ahead and was corrected. Without this, no run would start before the old time is reached
            # again.
            return replace(self, decided_ms=now_ms, retry_at_ms=0), []
        first = plan.after(self.decided_ms)
        if first > now_ms:
            if self.retry_at_ms and now_ms >= self.retry_at_ms:
                return _start(self, self.moment_ms, self.attempt + 1, manual=self.manual)
            return self, []
        last = plan.latest(now_ms)
        decisions: list[Decision] = []
        if first < last:
            before = plan.latest(last - 1)
            decisions.append(Skip(first, before, "they were missed, and the latest stands for them"))
        table = replace(self, decided_ms=last)
        if now_ms - last > plan.late_ms and plan.missed is Missed.SKIP:
            decisions.append(Skip(last, last, f"it was missed by {duration_text((now_ms - last) // 1000)}"))
            return table, decisions
        table, more = _due(table, plan, last)
        return table, decisions + more

    def ended(
        self, plan: Schedule, now_ms: int, *, succeeded: bool = False, failed: bool = False
    ) -> tuple[Timetable, list[Decision]]:
        """Record that the current run has ended. A cancelled run has neither succeeded nor failed."""
        failures = 0 if succeeded else self.failures + failed
        table = replace(self, running=False, failures=failures)
        decisions: list[Decision] = []
        if failed and failures > plan.retry.attempts:
            decisions.append(Alarm(self.moment_ms, failures))
        if self.waiting_ms:
            table, more = _start(table, self.waiting_ms, 0, manual=self.waiting_manual)
            return table, decisions + more
        if failed and not decisions and not self.paused:
            table = replace(table, retry_at_ms=now_ms + plan.retry.pause_ms(failures))
        return table, decisions

    def pause(self) -> Timetable:
        """Start no further runs. The current run continues."""
        return replace(self, paused=True, waiting_ms=0, retry_at_ms=0)

    def resume(self, now_ms: int) -> Timetable:
        """Start runs again. Runs that became due during the pause do not count as missed."""
        return replace(self, paused=False, decided_ms=max(self.decided_ms, now_ms)) if self.paused else self

    def run_now(self, now_ms: int) -> tuple[Timetable, list[Decision]]:
        """Start a manual run. If a run is active, the new one waits for its end, unless another one waits already."""
        if self.running:
            return (self if self.waiting_ms else replace(self, waiting_ms=now_ms, waiting_manual=True)), []
        return _start(self, now_ms, 0, manual=True)


def _due(table: Timetable, plan: Schedule, moment: int) -> tuple[Timetable, list[Decision]]:
    if not table.running:
        return _start(table, moment, 0, manual=False)
    if plan.overlap is Overlap.SKIP:
        return table, [Skip(moment, moment, "the previous run has not ended")]
    decisions: list[Decision] = []
    if table.waiting_ms:
        decisions.append(Skip(table.waiting_ms, table.waiting_ms, "a later one waits in its place"))
    elif plan.overlap is Overlap.CANCEL:
        decisions.append(CancelRunning("the next run is due"))
    return replace(table, waiting_ms=moment, waiting_manual=False), decisions


def _start(table: Timetable, moment: int, attempt: int, *, manual: bool) -> tuple[Timetable, list[Decision]]:
    started = replace(
        table, moment_ms=moment, attempt=attempt, running=True, manual=manual, waiting_ms=0, retry_at_ms=0
    )
    return started, [StartRun(moment, attempt)]
