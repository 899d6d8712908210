"""Compares a repository's recovery window with what its policy requires, and describes it for the status.

A window can be shorter than required for two reasons: continuous backup was enabled only recently, or data was lost.
The repository alone cannot tell these apart. Each assessment therefore stores a baseline: the point where the window
started when it was last healthy. If the start moves past the baseline while the window is too short, data was lost.

The window is the one that retention keeps, so it starts at one of the policy's own snapshots. Any other snapshot may
make earlier times restorable for a while, but its deletion is no loss.

This module does no I/O once the timeline's coverage is loaded.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Annotated, NamedTuple

import msgspec

from quiesce.text import MINUTE_MS
from quiesce.v1.conditions_pb2 import ArchivePeriod, ArchiveStatus, ChangeHistogram
from quiesce_coordinator.repositories.lineage import WindowMark
from quiesce_core.base.unknown_fields.shapes import serialized
from quiesce_core.repository.archive.coverage import ArchiveCoverage
from quiesce_core.repository.archive.lineage_rule import TimelineEnd
from quiesce_core.repository.archive.window import Period, RecoveryBase, Timeline
from quiesce_core.snapshot.manifest import Manifest


class _HistogramScale(NamedTuple):
    """The length and the number of intervals in a histogram of changes over time."""

    interval_minutes: int
    intervals: int


# The state is stored after every change file, so it includes only the newest periods and snapshots to stay small.
_MAX_PERIODS = 40
_MAX_SNAPSHOTS = 100
_MAX_RESTORE_POINTS = 20
_HOUR_SCALE = _HistogramScale(interval_minutes=1, intervals=60)
_DAY_SCALE = _HistogramScale(interval_minutes=15, intervals=96)
_ARCHIVE_INTERVALS = 96


class WindowState(msgspec.Struct, frozen=True):
    """The assessment of one repository's recovery window. The leader stores it, and every coordinator reports it.

    Args:
        location: the repository address.
        since_ms: copied from `ArchiveState`. If the two differ, continuous backup was restarted and this is obsolete.
        status: an encoded `ArchiveStatus`, without the lag.
        promised_start: the baseline, which is where the window started when it was last healthy.
        needs_snapshot: whether the latest changes cannot be restored, or the policy's window has not started.
        gap: the newest gap in the archive, if a gap makes the window shorter than the policy requires.
        loss: a period that cannot be restored for another reason. Never set together with `gap`.
        policy: the name of the policy to which the baseline applies.
    """

    location: str
    since_ms: int
    status: Annotated[bytes, serialized(ArchiveStatus)] = b""
    promised_start: WindowMark | None = None
    needs_snapshot: bool = False
    gap: Period | None = None
    loss: Period | None = None
    policy: str = ""


class WindowRequirement(NamedTuple):
    """What a recovery window should cover: a policy has required a length of `window_ms` since `since_ms`."""

    since_ms: int = 0
    window_ms: int = 0
    # An operator accepted all losses up to this point.
    accepted: WindowMark = WindowMark()
    # The other timelines of the cluster's history, newest first. The status also shows the windows of some of them.
    earlier_timelines: Sequence[Timeline] = ()
    earlier: Sequence[ArchiveStatus] = ()
    # False until the archiver writes a file. Until then, the archive may end where continuous backup was turned off.
    has_begun: bool = True
    # Set if a standby has replaced this cluster.
    end: TimelineEnd | None = None
    # The name of the policy, and whether its retention rules apply to a snapshot.
    policy: str = ""
    is_owned: Callable[[Manifest], bool] = lambda _: True


def assess_window(previous: WindowState, timeline: Timeline, requirement: WindowRequirement) -> WindowState:
    """Detect whether a period that used to be restorable was lost, and return the new state of the recovery window.

    `current_bases` are the snapshots from which the end of the archive can be restored. The baseline (stored as
    `promised_start`) is where the policy's window started within them when it was last healthy. It follows that start
    unless this would give up a required period. For example, if 7 days are required and yesterday's change file
    disappears, the start jumps to today's snapshot, but the baseline stays a week back and reveals the loss.

    The result has a `gap` if changes are missing from the archive, or a `loss` if a period cannot be restored for
    another reason, such as a clock error.
    """
    current_bases = _list_current_bases(timeline)
    current_start = _mark_start(current_bases[0]) if current_bases else None
    oldest_own = next((base for base in current_bases if requirement.is_owned(base.snapshot)), None)

    was_backup_restarted = (previous.since_ms, previous.policy) != (requirement.since_ms, requirement.policy)
    baseline = None if was_backup_restarted else previous.promised_start
    if current_bases and requirement.has_begun:
        baseline = _move_baseline(baseline, timeline, current_bases, oldest_own, requirement)

    gap = None
    loss = None
    if baseline is not None and (current_start is None or current_start.index > baseline.index):
        gap = _find_archive_gap(timeline, baseline)
        if gap is None:
            loss = _describe_lost_period(timeline, baseline, current_start)
    elif current_bases:
        loss = _find_clock_gap(timeline, requirement)

    status = _build_status(timeline, requirement)
    if oldest_own is not None and requirement.has_begun and requirement.end is None:
        status.protected_since_ms = oldest_own.start_ms
    is_starting = oldest_own is None and gap is None and loss is None
    return WindowState(
        location=previous.location,
        since_ms=requirement.since_ms,
        status=status.SerializeToString(),
        promised_start=baseline,
        needs_snapshot=not current_bases or is_starting,
        gap=gap,
        loss=loss,
        policy=requirement.policy,
    )


def explain_needed_snapshot(timeline: Timeline, requirement: WindowRequirement) -> str:
    """Return why the policy must take a snapshot to protect the latest changes, or an empty string."""
    if cause := timeline.explain_lost_end():
        return cause
    if not timeline.coverage.spans:
        return ""
    last_span = timeline.coverage.spans[-1]
    # Include snapshots that the archive has not reached yet.
    snapshots = (base.snapshot for base in timeline.bases if base.span is last_span or base.start > last_span.until)
    if any(map(requirement.is_owned, snapshots)):
        return ""
    return "the newest changes depend on a snapshot that this policy does not keep"


def _mark_start(base: RecoveryBase) -> WindowMark:
    return WindowMark(base.start.log_index, base.start_ms)


def _list_current_bases(timeline: Timeline) -> list[RecoveryBase]:
    """Return the base snapshots in the last span of the archive. Empty if the end cannot be restored."""
    # Ignore snapshots that the archive does not cover. It reaches a new snapshot only after a few seconds.
    archived_bases = [base for base in timeline.bases if base.span]
    if not archived_bases or archived_bases[-1].span is not timeline.coverage.spans[-1]:
        return []
    return timeline.list_joined_bases(archived_bases[-1])


def _move_baseline(
    baseline: WindowMark | None,
    timeline: Timeline,
    current_bases: Sequence[RecoveryBase],
    oldest_own: RecoveryBase | None,
    requirement: WindowRequirement,
) -> WindowMark | None:
    """Return the start of the policy's window as the new baseline, or the old baseline if a required period is lost.

    `oldest_own` is the first of `current_bases` that belongs to the policy.
    """
    first = timeline.find_window_start(current_bases, requirement.window_ms, requirement.is_owned)
    if first is not None:
        # The window has its full length, so anything older may be deleted.
        return _mark_start(first)

    # The window is still growing, so retention keeps all of the policy's snapshots.
    start = None if oldest_own is None else _mark_start(oldest_own)
    if baseline is None or (start is not None and start.index <= baseline.index):
        return start
    is_loss_accepted = max(baseline.index, current_bases[0].start.log_index) <= requirement.accepted.index
    return start if is_loss_accepted else baseline


def _find_archive_gap(timeline: Timeline, baseline: WindowMark) -> Period | None:
    """Return the newest gap in the archive, or None if all gaps end before the baseline."""
    if any(span.until.log_index >= baseline.index for span in timeline.coverage.gaps):
        return max(timeline.list_gaps())
    return None


def _describe_lost_period(timeline: Timeline, baseline: WindowMark, start: WindowMark | None) -> Period:
    """Return the period from the baseline to the window's new start, or to the timeline's end if it has none."""
    end_ms = start.time_ms if start is not None else max(timeline.list_times_ms(), default=baseline.time_ms)
    return Period(baseline.time_ms, end_ms, "a snapshot or the change files were deleted or damaged")


def _find_clock_gap(timeline: Timeline, requirement: WindowRequirement) -> Period | None:
    """Return the newest period in the required window that cannot be restored by time because of a clock error."""
    required_start_ms = timeline.coverage.spans[-1].until_ms - requirement.window_ms
    oldest_ms = max(required_start_ms, requirement.accepted.time_ms)
    gaps = [gap for gap in timeline.list_clock_errors() if gap.end_ms > oldest_ms]
    return max(gaps, default=None)


def _build_status(timeline: Timeline, requirement: WindowRequirement) -> ArchiveStatus:
    if requirement.end is not None:
        timeline = timeline.end_at(requirement.end.takeover, requirement.end.successor_id)
    status = describe_timeline(timeline)
    status.earlier.extend(requirement.earlier)
    return status


def describe_timeline(timeline: Timeline) -> ArchiveStatus:
    """Summarize a timeline for `quiesce status` and the status page.

    The result lists the restorable periods and gaps, the snapshot times, the restore points, and the last archived and
    restorable positions. It also has histograms of the changes in the last hour, the last day and the entire archive.
    """
    status = ArchiveStatus(
        periods=[ArchivePeriod(**msgspec.structs.asdict(period)) for period in timeline.list_periods()[-_MAX_PERIODS:]],
        snapshots_ms=[base.start_ms for base in timeline.bases[-_MAX_SNAPSHOTS:]],
        successor_id=timeline.successor_id,
        restore_points=map(timeline.describe_restore_point, timeline.list_restore_points()[-_MAX_RESTORE_POINTS:]),
    )

    if spans := timeline.coverage.unbroken_spans:
        status.archived.CopyFrom(spans[-1].until.to_message())
        archive_hours = (spans[-1].until_ms - spans[0].after_ms) / (60 * MINUTE_MS)
        # Keep one interval spare, because the archive does not start on an interval boundary.
        interval_hours = max(math.ceil(archive_hours / (_ARCHIVE_INTERVALS - 1)), 1)
        archive_scale = _HistogramScale(interval_minutes=60 * interval_hours, intervals=_ARCHIVE_INTERVALS)
        for scale in (_HOUR_SCALE, _DAY_SCALE, archive_scale):
            status.histograms.append(_build_histogram(timeline.coverage, scale))

    archived_bases = (base for base in reversed(timeline.bases) if base.span)
    if newest := next(archived_bases, None):
        status.restorable.CopyFrom(newest.end.to_message())
        status.cluster_id = newest.snapshot.cluster_id
        status.snapshot_id = newest.snapshot.snapshot_id
    return status


def _build_histogram(coverage: ArchiveCoverage, scale: _HistogramScale) -> ChangeHistogram:
    """Count the changes per interval, up to the end of the archive."""
    step_ms = scale.interval_minutes * MINUTE_MS
    counts_by_interval = Counter[int]()
    for minute, count in coverage.changes_by_minute.items():
        counts_by_interval[minute // scale.interval_minutes] += count
    last_interval = coverage.spans[-1].until_ms // step_ms
    first_interval = max(last_interval - scale.intervals + 1, 0)
    counts = [counts_by_interval[first_interval + offset] for offset in range(scale.intervals)]
    return ChangeHistogram(start_ms=first_interval * step_ms, step_ms=step_ms, counts=counts)
