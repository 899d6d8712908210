"""Finds the periods in which an archive's timestamps are unreliable because clocks jumped. This module does no I/O.

A time in such a period cannot be mapped to a log position. Change timestamps never decrease, so after the clocks jump
forwards and back again, the timestamps stay frozen until the clocks catch up.

All times are Unix milliseconds, and intervals include both endpoints. See docs/formats/archive.md, "Clocks".
"""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.snapshot.manifest import Time

Interval = tuple[int, int]
# A longer pause between commands may hide a jump, because machines often boot with a wrong clock.
_MAX_TRUSTED_DOWNTIME_MS = 60_000
# A small backward jump is matched only with forward jumps within this distance.
_NEAR_MS = 3_600_000


class ClockJump(msgspec.Struct, frozen=True):
    """The clock readings at two consecutive commands. `is_measured`: the leader's monotonic clock confirms the jump."""

    before_ms: Time
    after_ms: Time
    is_measured: bool

    @property
    def step_ms(self) -> int:
        """The size of the jump, which is negative for a backward jump."""
        return self.after_ms - self.before_ms

    @property
    def is_certain(self) -> bool:
        """Whether downtime cannot explain the jump."""
        return self.is_measured or self.step_ms < 0


def find_wrong_times(jumps: Sequence[ClockJump]) -> Iterator[tuple[Interval, bool]]:
    """Yield `(interval, is_certain)` for each period that a sequence of clock jumps made unreliable.

    A restore to a given time relies on the timestamps of the changes, so it needs to know where they are wrong:

    * Jumps that cancel out, such as +1 hour and later -1 hour, affect the period between them.
    * Any other forward jump skips a period.
    * Any other backward jump repeats a period, which makes its timestamps ambiguous.

    `is_certain` is false if an apparent forward jump may just have been downtime of the cluster.
    """
    # A jump is "matched" once it belongs to a run of jumps that cancel out.
    unmatched_indexes: list[int] = []
    matched_indexes: set[int] = set()
    for index, jump in enumerate(jumps):
        if not jump.is_certain and jump.step_ms <= _MAX_TRUSTED_DOWNTIME_MS:
            continue  # a pause this short is assumed to be real downtime
        unmatched_indexes.append(index)
        # Try the runs that end with this jump, shortest first.
        for first in reversed(range(len(unmatched_indexes) - 1)):
            run = [jumps[number] for number in unmatched_indexes[first:]]
            if _cancel_out(run):
                # The clocks are consistent before and after the run, so they were wrong only in between.
                yield (run[0].before_ms, _find_latest_ms(run)), True
                matched_indexes.update(unmatched_indexes[first:])
                del unmatched_indexes[first:]
                break

    for index in unmatched_indexes:
        jump = jumps[index]
        if jump.step_ms > 0:
            yield (jump.before_ms, jump.after_ms), jump.is_certain
        else:
            yield _find_ambiguous_interval(jumps, index, matched_indexes), True


def _find_ambiguous_interval(jumps: Sequence[ClockJump], index: int, matched_indexes: set[int]) -> Interval:
    """Return the period that the backward jump at `index` repeats, extended to possibly related forward jumps."""
    jump_back = jumps[index]
    related = [
        other
        for other_index, other in enumerate(jumps)
        if other_index == index or (other_index not in matched_indexes and _may_reverse(other, jump_back))
    ]
    return min(jump_back.after_ms, related[0].before_ms), _find_latest_ms(related)


def _may_reverse(jump: ClockJump, jump_back: ClockJump) -> bool:
    """Return whether `jump` is a forward jump that may belong to the same clock fault as `jump_back`."""
    back_ms = -jump_back.step_ms
    # A small drift correction is unrelated to distant jumps.
    if back_ms <= _MAX_TRUSTED_DOWNTIME_MS and abs(jump.after_ms - jump_back.before_ms) >= _NEAR_MS:
        return False
    return jump.step_ms > 0 and (jump.is_measured or 2 * jump.step_ms >= back_ms)


def _cancel_out(jumps: Sequence[ClockJump]) -> bool:
    """Return whether jumps add up to roughly zero. Each step also includes real elapsed time, such as a restart."""
    steps_ms = [jump.step_ms for jump in jumps]
    smallest_step_ms = min(map(abs, steps_ms))
    return abs(sum(steps_ms)) <= max(CLOCK_TOLERANCE_MS, smallest_step_ms // 10)


def _find_latest_ms(jumps: Iterable[ClockJump]) -> int:
    return max(max(jump.before_ms, jump.after_ms) for jump in jumps)


def merge_intervals(intervals: Iterable[Interval]) -> list[Interval]:
    """Sort intervals, and merge those that overlap."""
    merged: list[Interval] = []
    for start_ms, end_ms in sorted(intervals):
        if merged and start_ms <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(merged[-1][1], end_ms)
        else:
            merged.append((start_ms, end_ms))
    return merged


def subtract_intervals(interval: Interval, others: Iterable[Interval]) -> Iterator[Interval]:
    """Yield the parts of an interval that none of the other intervals cover."""
    start_ms, end_ms = interval
    sentinel = (end_ms + 1, end_ms + 1)
    for other_start_ms, other_end_ms in [*sorted(others), sentinel]:
        last_ms = min(other_start_ms - 1, end_ms)
        if start_ms <= last_ms:
            yield start_ms, last_ms
        start_ms = max(start_ms, other_end_ms + 1)
