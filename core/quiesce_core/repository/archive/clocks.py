"""Decides which times of an archive cannot select a position, because clocks jumped. Pure.

The time of changes never goes back. So after a jump forwards and back again, it stands still until the clocks reach it.
All times are Unix milliseconds, and an interval includes both its ends. See docs/formats/archive.md, "Clocks".
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.snapshot.manifest import Time

Interval = tuple[int, int]
# A longer time without a command may hide a jump: machines often start with a wrong clock.
_MAX_TRUSTED_DOWNTIME_MS = 60_000
_NEAR_MS = 3_600_000


class ClockJump(msgspec.Struct, frozen=True):
    """What the clocks showed at two successive commands. `is_measured`: the leader saw that less time has passed."""

    before_ms: Time
    after_ms: Time
    is_measured: bool

    @property
    def step_ms(self) -> int:
        """The length of the jump. It is negative for a jump back."""
        return self.after_ms - self.before_ms

    @property
    def is_certain(self) -> bool:
        """Whether downtime cannot explain the jump."""
        return self.is_measured or self.step_ms < 0


def find_wrong_times(jumps: Sequence[ClockJump]) -> Iterator[tuple[Interval, bool]]:
    """Yield the times that successive jumps have made unreliable, each with whether the clocks were certainly wrong."""
    open_indexes: list[int] = []
    closed_indexes: set[int] = set()
    for index, jump in enumerate(jumps):
        if not jump.is_certain and jump.step_ms <= _MAX_TRUSTED_DOWNTIME_MS:
            continue
        open_indexes.append(index)
        for first in reversed(range(len(open_indexes) - 1)):
            if _cancel_out(excursion := [jumps[number] for number in open_indexes[first:]]):
                # The clocks agree with themselves before and after these jumps, so they were wrong only in between.
                yield (excursion[0].before_ms, _find_latest_ms(excursion)), True
                closed_indexes.update(open_indexes[first:])
                del open_indexes[first:]
                break
    for index in open_indexes:
        if (jump := jumps[index]).step_ms > 0:
            yield (jump.before_ms, jump.after_ms), jump.is_certain
            continue
        # The repeated times are ambiguous, and so are those up to a jump forwards that may belong to the same fault.
        related = [
            other
            for n, other in enumerate(jumps)
            if n == index or (n not in closed_indexes and _may_reverse(other, jump))
        ]
        yield (min(jump.after_ms, related[0].before_ms), _find_latest_ms(related)), True


def _may_reverse(jump: ClockJump, jump_back: ClockJump) -> bool:
    """Return whether a jump may be the counterpart of a jump back. A small correction of drift has no distant one."""
    is_near = -jump_back.step_ms > _MAX_TRUSTED_DOWNTIME_MS or abs(jump.after_ms - jump_back.before_ms) < _NEAR_MS
    return is_near and jump.step_ms > 0 and (jump.is_measured or 2 * jump.step_ms >= -jump_back.step_ms)


def _cancel_out(jumps: Sequence[ClockJump]) -> bool:
    """Return whether jumps add up to about nothing. Each includes the time between its commands, such as a restart."""
    steps_ms = [jump.step_ms for jump in jumps]
    return abs(sum(steps_ms)) <= max(CLOCK_TOLERANCE_MS, min(map(abs, steps_ms)) // 10)


def _find_latest_ms(jumps: Iterable[ClockJump]) -> int:
    return max(max(jump.before_ms, jump.after_ms) for jump in jumps)


def merge_intervals(intervals: Iterable[Interval]) -> list[Interval]:
    """Return the same times as intervals that are in order and do not overlap."""
    merged: list[Interval] = []
    for start_ms, end_ms in sorted(intervals):
        if merged and start_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ms)
        else:
            merged.append((start_ms, end_ms))
    return merged


def subtract_intervals(interval: Interval, others: Iterable[Interval]) -> Iterator[Interval]:
    """Yield the parts of an interval that are in none of the others."""
    start_ms, end_ms = interval
    for other_start_ms, other_end_ms in [*sorted(others), (end_ms + 1, end_ms + 1)]:
        if start_ms <= (last_ms := min(other_start_ms - 1, end_ms)):
            yield start_ms, last_ms
        start_ms = max(start_ms, other_end_ms + 1)
