"""Keeps the recovery window up to date while the archive grows, without requests to the repository. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from coordinator.archive.model import Histogram, Period, WindowState
from quiesce.records.changes import ChangePosition
from quiesce_core.repository.archive_format import MINUTE_MS, ArchiveSpan
from quiesce_core.repository.archive_outline import ArchiveOutline, build_window, get_snapshot_position, join_spans
from quiesce_core.snapshot.manifest import Manifest

# The state is stored with each change file, so it must stay small. These are the newest ones.
_MAX_PERIODS, _MAX_SNAPSHOTS = 40, 100
# The intervals of the histograms of the last hour and the last day: their length in minutes, and their number.
_HOUR_SCALE, _DAY_SCALE = (1, 60), (15, 96)
_ARCHIVE_INTERVALS = 96
# The first snapshot after a gap is taken at once. An alarm that ended with it would last only some seconds.
_SNAPSHOTS_THAT_END_AN_ALARM = 2


class WindowTracker:
    """The window as it was read from the repository, and extended by the files that were written since.

    Args:
        outline: what the archive covers. It has at least one file.
        bases: the snapshots to which its changes can be applied.
        enabled_at: where the change log was turned on. The gaps up to there are intended.
    """

    def __init__(self, outline: ArchiveOutline, bases: Sequence[Manifest], enabled_at: ChangePosition) -> None:
        self._outline = outline
        self._bases = bases
        self._enabled_at = enabled_at
        self._spans = sorted([*outline.ranges, *outline.gaps], key=lambda span: (span.after, span.until))
        hours = (self._spans[-1].until_ms - self._spans[0].after_ms) / (60 * MINUTE_MS)
        # The archive may grow by two intervals before it is read again.
        archive_scale = 60 * max(math.ceil(hours / (_ARCHIVE_INTERVALS - 3)), 1), _ARCHIVE_INTERVALS
        self._counts = {scale: Counter[int]() for scale in (_HOUR_SCALE, _DAY_SCALE, archive_scale)}
        self._add_counts(outline.changes_by_minute)

    def add_files(self, until: ChangePosition, until_ms: int, changes_by_minute: Mapping[int, int]) -> None:
        """Extend the archive up to a position. Files that the outline has are ignored."""
        last = self._spans[-1]
        if until > last.until:
            added = ArchiveSpan(after=last.until, after_ms=last.until_ms, until=until, until_ms=until_ms)
            self._spans[-1:] = join_spans([last, added])
            self._add_counts(changes_by_minute)

    def _add_counts(self, changes_by_minute: Mapping[int, int]) -> None:
        for (minutes, _), counts in self._counts.items():
            for minute, count in changes_by_minute.items():
                counts[minute // minutes] += count

    def has_snapshot_after_end(self, until: ChangePosition) -> bool:
        """Return whether a file up to a position would bring a snapshot into the window."""
        return any(self._spans[-1].until < get_snapshot_position(base) <= until for base in self._bases)

    def describe(self) -> WindowState:
        """Return the present window."""
        gaps = [span for span in self._spans if span.gap]
        outline = replace(self._outline, ranges=[span for span in self._spans if not span.gap], gaps=gaps)
        ranges = build_window(outline, self._bases).ranges
        periods = [Period(restorable.start_ms, restorable.end_ms) for restorable in ranges]
        periods += map(_to_period, gaps)
        unbroken_after = gaps[-1].until if gaps else self._spans[0].after
        later_snapshots = sum(get_snapshot_position(base) >= unbroken_after for base in self._bases)
        has_new_gap = gaps and unbroken_after > self._enabled_at and later_snapshots < _SNAPSHOTS_THAT_END_AN_ALARM
        return WindowState(
            periods=sorted(periods, key=lambda period: (period.start_ms, period.end_ms))[-_MAX_PERIODS:],
            snapshots_ms=[base.log_position.time_ms for base in self._bases[-_MAX_SNAPSHOTS:]],
            histograms=[self._build_histogram(*scale) for scale in self._counts],
            restorable=ranges[-1].end if ranges else None,
            needs_snapshot=not later_snapshots,
            new_gap=_to_period(gaps[-1]) if has_new_gap else None,
        )

    def _build_histogram(self, minutes: int, length: int) -> Histogram:
        step_ms, counts = minutes * MINUTE_MS, self._counts[minutes, length]
        first = max(self._spans[-1].until_ms // step_ms - length + 1, 0)
        return Histogram(first * step_ms, step_ms, [counts[first + number] for number in range(length)])


def _to_period(gap: ArchiveSpan) -> Period:
    return Period(gap.after_ms, gap.until_ms, gap.gap)
