"""Compares the recovery window of one repository with its policy, and describes it for the status. Pure."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from quiesce.v1.conditions_pb2 import ArchivePeriod, ArchiveStatus, ChangeHistogram
from quiesce_coordinator.repositories.lineage import WindowMark
from quiesce_core.repository.archive.archive_format import MINUTE_MS
from quiesce_core.repository.archive.lineage_rule import TimelineEnd
from quiesce_core.repository.archive.outline import ArchiveOutline
from quiesce_core.repository.archive.window import Period, Timeline

# The state is stored with each change file, so it must stay small. These are the newest ones.
_MAX_PERIODS = 40
_MAX_SNAPSHOTS = 100
# The intervals of the histograms of the last hour and the last day: their length in minutes, and their number.
_HOUR_SCALE = (1, 60)
_DAY_SCALE = (15, 96)
_ARCHIVE_INTERVALS = 96


class WindowState(msgspec.Struct, frozen=True):
    """The document about the window in one repository. The leading coordinator writes it, and each one reports it.

    Args:
        location: the address of the repository.
        since_ms: that of the `ArchiveState`. Another value means that continuous backup has begun again.
        status: an encoded `ArchiveStatus`, without the lag.
        promised_start: where the window began when it was last whole. This tells a loss from a young window.
        needs_snapshot: the newest changes cannot be restored.
        gap: the newest gap of the archive that makes the window shorter than the policy says.
        loss: without such a gap, other times that the window has lost.
    """

    location: str
    since_ms: int
    status: bytes = b""
    promised_start: WindowMark | None = None
    needs_snapshot: bool = False
    gap: Period | None = None
    loss: Period | None = None


class WindowPromise(NamedTuple):
    """What a window is compared with: a policy that has asked for `window_ms` since `since_ms`."""

    since_ms: int = 0
    window_ms: int = 0
    # An operator has accepted the losses up to here.
    accepted: WindowMark = WindowMark()
    # The windows of earlier timelines, which the status shows too.
    earlier: Sequence[ArchiveStatus] = ()
    # False until the archiver has written a file. The archive may still end where continuous backup was turned off.
    has_begun: bool = True
    # Set if a standby has replaced this cluster.
    end: TimelineEnd | None = None


def assess_window(previous: WindowState, timeline: Timeline, promise: WindowPromise) -> WindowState:
    """Return the state that follows `previous`."""
    since_ms, window_ms, accepted, earlier, has_begun, end = promise
    spans = timeline.outline.spans
    promised = previous.promised_start if previous.since_ms == since_ms else None
    # The archive reaches a new snapshot some seconds later. Until then, the range before it counts.
    based = [part for part in timeline.ranges if part.span]
    unbroken = timeline.list_joined_ranges(based[-1]) if based and based[-1].span is spans[-1] else []
    gap = loss = None
    if unbroken:
        start = WindowMark(unbroken[0].start.log_index, unbroken[0].start_ms)
        is_whole = promised is None or start.index <= max(promised.index, accepted.index)
        if has_begun and (is_whole or timeline.measure_ms(unbroken) >= window_ms):
            promised = start
        oldest_ms = max(spans[-1].until_ms - window_ms, accepted.time_ms)
        loss = max(
            (gap for gap in timeline.list_clock_gaps(with_downtime=False) if gap.end_ms > oldest_ms), default=None
        )
    if promised and not (unbroken and unbroken[0].start.log_index == promised.index):
        end_ms = unbroken[0].start_ms if unbroken else max(timeline.list_times_ms(), default=promised.time_ms)
        loss = Period(promised.time_ms, end_ms, "a snapshot or the change files were deleted or damaged")
        if any(span.until.log_index >= promised.index for span in timeline.outline.gaps):
            gap = max(timeline.list_gaps())
            loss = None
    status = describe_timeline(timeline if end is None else timeline.end_at(end.takeover, end.successor_id))
    status.earlier.extend(earlier)
    return WindowState(previous.location, since_ms, status.SerializeToString(), promised, not unbroken, gap, loss)


def describe_timeline(timeline: Timeline) -> ArchiveStatus:
    """Return what a timeline can restore, for the status and the page."""
    status = ArchiveStatus(
        periods=[ArchivePeriod(**msgspec.structs.asdict(period)) for period in timeline.list_periods()[-_MAX_PERIODS:]],
        snapshots_ms=[part.start_ms for part in timeline.ranges[-_MAX_SNAPSHOTS:]],
        successor_id=timeline.successor_id,
    )
    if ranges := timeline.outline.ranges:
        status.archived.CopyFrom(ranges[-1].until.to_message())
        hours = (ranges[-1].until_ms - ranges[0].after_ms) / (60 * MINUTE_MS)
        archive_scale = 60 * max(math.ceil(hours / (_ARCHIVE_INTERVALS - 1)), 1), _ARCHIVE_INTERVALS
        status.histograms.extend(
            _build_histogram(timeline.outline, *scale) for scale in (_HOUR_SCALE, _DAY_SCALE, archive_scale)
        )
    if last := next((part for part in reversed(timeline.ranges) if part.span), None):
        status.restorable.CopyFrom(last.end.to_message())
        status.cluster_id = last.snapshot.cluster_id
        status.snapshot_id = last.snapshot.snapshot_id
    return status


def _build_histogram(outline: ArchiveOutline, minutes: int, length: int) -> ChangeHistogram:
    step_ms = minutes * MINUTE_MS
    counts = Counter[int]()
    for minute, count in outline.changes_by_minute.items():
        counts[minute // minutes] += count
    first = max(outline.spans[-1].until_ms // step_ms - length + 1, 0)
    return ChangeHistogram(start_ms=first * step_ms, step_ms=step_ms, counts=[counts[first + n] for n in range(length)])
