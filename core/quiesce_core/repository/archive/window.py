"""The recovery window: what a repository can restore. `compute_window` derives it from the repository alone.

The status, metrics, recovery targets, copies and retention all use this one result, so they cannot disagree.

docs/formats/archive.md defines the terms, with a picture, and specifies the window. All times are Unix milliseconds.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import msgspec

from quiesce.caching import cached_attribute
from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce.text import MINUTE_MS
from quiesce.v1.recovery_target_pb2 import RestorePoint
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.repository import markers
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.archive_format import (
    MAX_QUIET_MS,
    ArchivedRestorePoint,
    ArchiveSpan,
    ChangeFileHeader,
)
from quiesce_core.repository.archive.clocks import Interval, find_wrong_times, merge_intervals, subtract_intervals
from quiesce_core.repository.archive.coverage import ArchiveCoverage, compute_coverage
from quiesce_core.repository.repository import ObjectListing, Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.lineage import Lineage, is_timeline_of
from quiesce_core.snapshot.manifest import Manifest, SnapshotState, Takeover


class Period(msgspec.Struct, frozen=True, order=True):
    """A period, including both endpoints. It is restorable unless `gap` gives a reason why not."""

    start_ms: int
    end_ms: int
    gap: str = ""


class RecoveryBase(NamedTuple):
    """A base snapshot, and how far a restore can go by replaying the changes in `span` on top of it.

    `end` is the position of the next base snapshot, or the end of the span. If no archived changes follow the snapshot,
    `span` is None, and only the snapshot's own position can be restored.
    """

    snapshot: Manifest
    start_ms: int
    end: ChangePosition
    end_ms: int
    span: ArchiveSpan | None = None

    @property
    def start(self) -> ChangePosition:
        """The position of the snapshot."""
        return get_snapshot_position(self.snapshot)

    def end_at(self, takeover: Takeover) -> RecoveryBase:
        """Return a copy that reaches no further than a takeover. The snapshot must not be later than the takeover."""
        end_ms = max(min(self.end_ms, takeover.time_ms - 1), self.start_ms)
        return self._replace(end=min(self.end, takeover.position), end_ms=end_ms)


def get_snapshot_position(manifest: SnapshotState) -> ChangePosition:
    """Return the position of a snapshot, which includes the effects of all changes up to that position."""
    return ChangePosition(manifest.log_position.index)


@dataclass(eq=False)
class Timeline:
    """One timeline of a cluster. Its archive is read lazily, so any method may raise RepositoryUnusable.

    Args:
        archive: its archive, which may be empty.
        snapshots: its snapshots of all databases, in log order.
        damaged_ids: the snapshots that depend on a missing or damaged object.
        damaged_names: the objects that a repository check marked as damaged.
        takeover, successor_id: see `end_at`.
        repository_timelines: all timelines of the repository. If None, they are read when they are needed.
        coverages: the coverage of each archive that was already read, by timeline id. Copies share this cache.
    """

    archive: Archive
    snapshots: list[Manifest]
    damaged_ids: Collection[str] = ()
    damaged_names: Collection[str] | None = None
    takeover: Takeover | None = None
    successor_id: str = ""
    repository_timelines: Sequence[Timeline] | None = field(default=None, repr=False)
    coverages: dict[str, ArchiveCoverage] = field(default_factory=dict, repr=False)

    @property
    def id(self) -> str:
        """The id of the timeline."""
        return self.archive.timeline_id

    @property
    def coverage(self) -> ArchiveCoverage:
        """What the archive covers."""
        if self.id not in self.coverages:
            self.coverages[self.id] = compute_coverage(self.archive, self.damaged_names)
        return self.coverages[self.id]

    @property
    def takeover_position(self) -> ChangePosition | None:
        """The last position that the successor received, or None if `end_at` has not cut off this timeline."""
        return None if self.takeover is None else self.takeover.position

    def list_spans_until_takeover(self) -> list[ArchiveSpan]:
        """Return the spans, including gaps, that begin before the takeover, if any. The last may extend beyond it."""
        end = self.takeover_position
        return [span for span in self.coverage.spans if end is None or span.after < end]

    def end_at(self, takeover: Takeover, successor_id: str = "") -> Timeline:
        """Return a copy whose base snapshots and periods end where a standby took over. Its archive is not truncated.

        It has no base snapshots if the standby followed another timeline of the cluster.
        """
        return replace(self, takeover=takeover, successor_id=successor_id)

    def add_file(self, header: ChangeFileHeader) -> bool:
        """Append a new change file without reading the repository. Return False if the window must be recomputed."""
        if (header.number, header.previous) != (self.coverage.numbers.stop, self.coverage.digest):
            return False
        self.coverage.add_header(header)
        vars(self).pop("bases", None)
        # A clock jump may be a stop of the cluster, during which another history may have appeared in the repository.
        return bool(header.previous) and not header.span.gap and not header.span.clock_jumps

    @cached_attribute
    def bases(self) -> list[RecoveryBase]:
        """The base snapshots, in log order. Damaged and abandoned snapshots are left out."""
        bases: list[RecoveryBase] = []
        abandoned_ids = {snapshot_id for snapshot in self.snapshots for snapshot_id in snapshot.abandoned_snapshots}
        for snapshot in self.snapshots:
            is_usable = snapshot.snapshot_id not in self.damaged_ids and snapshot.snapshot_id not in abandoned_ids
            new_base = self.build_base(snapshot) if is_usable else None
            if new_base is None:
                continue
            if bases and new_base.span is not None and bases[-1].span is new_base.span:
                # Within a span, a restore starts from the nearest snapshot, so the previous one ends here.
                bases[-1] = bases[-1]._replace(end=new_base.start, end_ms=new_base.start_ms)
            bases.append(new_base)

        if (takeover := self.takeover) is None:
            return bases
        if takeover.timeline_id != self.id:
            return []
        return [base.end_at(takeover) for base in bases if base.start <= takeover.position]

    def build_base(self, snapshot: Manifest) -> RecoveryBase | None:
        """Determine how far a restore can go by replaying archived changes on top of a snapshot.

        It can go to the end of the unbroken span that contains the snapshot's log position. Without such a span, only
        the snapshot itself can be restored.

        A matching position is not enough, because a cluster that was rolled back reuses positions. So the span must
        also record the creation of the checkpoint from which the snapshot was read. If it does not, the two come
        from different logs and must not be combined, and the result is None.
        """
        position = get_snapshot_position(snapshot)
        time_ms = snapshot.log_position.time_ms
        for span in self.coverage.unbroken_spans:
            if not span.after <= position <= span.until:
                continue
            if not snapshot.checkpoint_log_time_ms:
                # There is no checkpoint to compare. But a snapshot cannot be newer than the changes that follow it.
                if time_ms > span.until_ms + CLOCK_TOLERANCE_MS:
                    return None
            elif span.after.log_index == position.log_index:
                continue  # the checkpoint may be in the gap before this span
            elif (checkpoint := span.find_checkpoint(snapshot)) is None:
                return None
            else:
                # Unlike the manifest's time, the checkpoint's time is consistent with the change timestamps.
                time_ms = max(checkpoint.time_ms, span.after_ms)
            # Exclude `until_ms` itself, because more changes with that timestamp may follow.
            end_ms = max(span.until_ms - 1, time_ms)
            return RecoveryBase(snapshot, start_ms=time_ms, end=span.until, end_ms=end_ms, span=span)
        return RecoveryBase(snapshot, start_ms=time_ms, end=position, end_ms=time_ms)

    def list_foreign_snapshots(self) -> list[Manifest]:
        """Return the snapshots that carry this timeline's id, but come from a different log than its archive."""
        return [snapshot for snapshot in self.snapshots if self.build_base(snapshot) is None]

    def find_base(self, position: ChangePosition) -> RecoveryBase | None:
        """Return the nearest base snapshot from which a position can be restored, or None."""
        return next((base for base in reversed(self.bases) if base.start <= position <= base.end), None)

    def list_joined_bases(self, base: RecoveryBase) -> list[RecoveryBase]:
        """Return `base` and all base snapshots that are connected to it without a gap, in order."""
        return [other for other in self.bases if other is base or (base.span and other.span is base.span)]

    def list_archived_points(self) -> list[ArchivedRestorePoint]:
        """Return all restore points in the archive, even if their positions cannot be restored."""
        return [point for span in self.coverage.spans for point in span.restore_points]

    def list_restore_points(self) -> list[ArchivedRestorePoint]:
        """Return the restore points whose positions can be restored, in log order."""
        points = [point for span in self.coverage.unbroken_spans for point in span.restore_points]
        # This is `find_base` as a binary search, because the status needs the list after each change file.
        starts = [base.start for base in self.bases]
        restorable = []
        for point in sorted(points, key=lambda point: point.position):
            earlier_count = bisect_right(starts, point.position)
            if earlier_count and point.position <= self.bases[earlier_count - 1].end:
                restorable.append(point)
        return restorable

    def describe_restore_point(self, point: ArchivedRestorePoint) -> RestorePoint:
        """Return one of `list_restore_points` as a message."""
        return RestorePoint(
            name=point.name,
            cluster_id=self.snapshots[-1].cluster_id,
            position=point.position.to_message(),
            time_ms=point.time_ms,
            user=point.user,
        )

    @property
    def end(self) -> ChangePosition:
        """The latest position that the repository has any evidence of, even if it cannot be restored."""
        ends = []
        if self.coverage.spans:
            ends.append(self.coverage.spans[-1].until)
        if self.snapshots:
            ends.append(get_snapshot_position(self.snapshots[-1]))
        return max(ends, default=ChangePosition(0))

    def list_times_ms(self) -> list[int]:
        """Return the start and end times of all archive spans, and the times of all snapshots."""
        times_ms = [time_ms for span in self.coverage.spans for time_ms in (span.after_ms, span.until_ms)]
        return [*times_ms, *(snapshot.log_position.time_ms for snapshot in self.snapshots)]

    def explain_lost_end(self) -> str:
        """Return why the newest state cannot be restored, or an empty string if it can."""
        reached = self.bases[-1].end if self.bases else ChangePosition(0)
        for gap in reversed(self.coverage.gaps):
            has_unknown_end = gap is self.coverage.spans[-1] and gap.after == gap.until
            if gap.until > reached or gap.after >= reached or has_unknown_end:
                return f"the archive has a gap ({gap.gap}), and no snapshot follows it"
        if reached >= self.end:
            return ""
        if self.snapshots and (snapshot_id := self.snapshots[-1].snapshot_id) in self.damaged_ids:
            return f"snapshot {snapshot_id} needs an object that is missing or damaged"
        return "the newest changes have no base snapshot"

    def list_clock_errors(self) -> list[Period]:
        """Return the periods in which the clocks are known to have been wrong."""
        wrong = [interval for span in self.coverage.spans for interval in span.skewed_ms or ()]
        wrong += (interval for interval, is_certain in self._find_wrong_times() if is_certain)
        return [Period(*interval, "the clocks jumped or disagreed") for interval in merge_intervals(wrong)]

    def _list_stops(self) -> list[Interval]:
        """Return the long periods without log entries. The cluster was down, or restarted with wrong clocks."""
        return [interval for interval, is_certain in self._find_wrong_times() if not is_certain]

    def _find_wrong_times(self) -> Iterator[tuple[Interval, bool]]:
        return find_wrong_times([jump for span in self.coverage.spans for jump in span.clock_jumps])

    def list_clock_gaps(self) -> list[Period]:
        """Return the periods that can be restored by position, but not by time: clock errors, and doubtful stops.

        Any other stop of the cluster is no gap. A time within it restores the state in which the cluster stopped.
        """
        errors = self.list_clock_errors()
        stops = self._list_stops()
        change_minutes = sorted(self.coverage.changes_by_minute) if stops else []
        gaps = list(errors)
        for start_ms, end_ms in stops:
            is_unbroken = any(
                span.after_ms <= start_ms and end_ms <= span.until_ms for span in self.coverage.unbroken_spans
            )
            # The minutes at both ends also contain the changes just before and after the stop.
            later = bisect_right(change_minutes, start_ms // MINUTE_MS)
            has_changes = later < len(change_minutes) and change_minutes[later] < end_ms // MINUTE_MS
            # A restart that corrects slow clocks looks like a stop. Their error is recorded only up to the last file.
            has_clock_error = any(
                error.start_ms <= end_ms and start_ms <= error.end_ms + MAX_QUIET_MS for error in errors
            )
            if not is_unbroken or has_changes or has_clock_error:
                gaps.append(Period(start_ms, end_ms, "the cluster was down, or its clocks jumped"))
            elif other_id := self._find_other_history(start_ms, end_ms):
                gaps.append(Period(start_ms, end_ms, f"the cluster was down, and {other_id} has a different history"))
        return gaps

    def _find_other_history(self, start_ms: int, end_ms: int) -> str:
        """Return the id of a related timeline that existed during a period, or an empty string.

        For example, a restored cluster may have served the application while this cluster was down. A user who asks
        for that time expects its writes, and must not silently get the state of the stopped cluster.
        """
        if self.repository_timelines is None:
            self.repository_timelines = list(compute_window(self.archive.repository).timelines.values())
        for other in self.repository_timelines:
            if other.id != self.id and self._may_compete_with(other):
                times_ms = other.list_times_ms()
                if times_ms and min(times_ms) < end_ms and start_ms < max(times_ms):
                    return other.id
        return ""

    def _may_compete_with(self, other: Timeline) -> bool:
        """Return whether two timelines share a cluster name or an ancestor. Only snapshots can rule that out."""
        if not self.snapshots or not other.snapshots:
            return True
        lineage = Lineage.from_manifest(self.snapshots[-1])
        other_lineage = Lineage.from_manifest(other.snapshots[-1])
        if any(parent.takeover and parent.cluster_id == other_lineage.cluster_id for parent in lineage.ancestors):
            return False  # the history of a replaced primary ends at the takeover, even if it keeps running
        return lineage.name == other_lineage.name or not set(lineage.cluster_ids).isdisjoint(other_lineage.cluster_ids)

    def list_restorable_times(self, bases: Collection[RecoveryBase]) -> list[Period]:
        """Return the periods that can be restored by time from these base snapshots."""
        unreliable = [(gap.start_ms, gap.end_ms) for gap in self.list_clock_gaps()]
        covered = merge_intervals((base.start_ms, base.end_ms) for base in bases)
        return [Period(*times) for interval in covered for times in subtract_intervals(interval, unreliable)]

    def measure_restorable_ms(self, bases: Sequence[RecoveryBase]) -> list[int]:
        """Return how much time each base snapshot adds to the length of a policy's window.

        Clock errors and stops do not count. Otherwise, one restart with a clock that is a week ahead would expire a
        whole window of seven days.
        """
        excluded = [*((error.start_ms, error.end_ms) for error in self.list_clock_errors()), *self._list_stops()]
        return [
            sum(end_ms - start_ms for start_ms, end_ms in subtract_intervals((base.start_ms, base.end_ms), excluded))
            for base in bases
        ]

    def find_window_start(
        self, bases: Sequence[RecoveryBase], window_ms: int, is_owned: Callable[[Manifest], bool]
    ) -> RecoveryBase | None:
        """Return the base snapshot that starts a policy's window of `window_ms`, or None if `bases` do not fill it.

        This is the one definition of a policy's window: retention keeps it, and the status checks it. The window starts
        at the policy's newest snapshot that is followed by `window_ms` of archived time. Only snapshots that pass
        `is_owned` qualify, because the policy cannot prevent the deletion of any other snapshot.

        Time is counted backwards from the end of the archive, without reading a clock. Neither a clock jump nor a
        stopped archiver can therefore make retention delete the window.
        """
        remaining_ms = window_ms
        for base, length_ms in zip(reversed(bases), reversed(self.measure_restorable_ms(bases)), strict=True):
            remaining_ms -= length_ms
            if remaining_ms <= 0 and base.span and is_owned(base.snapshot):
                return base
        return None

    def list_gaps(self) -> Iterator[Period]:
        """Yield the period that each archive gap makes unrestorable, which lasts until the next snapshot."""
        for gap in self.coverage.gaps:
            start_ms = gap.after_ms if gap.after.log_index else min(self.list_times_ms())
            later_ms = (base.start_ms for base in self.bases if base.span and base.start >= gap.until)
            yield Period(start_ms, next(later_ms, self.coverage.spans[-1].until_ms), gap.gap)

    def list_periods(self) -> list[Period]:
        """Return the archive's restorable periods and its gaps, in order."""
        restorable = self.list_restorable_times([base for base in self.bases if base.span])
        end_ms = math.inf if self.takeover is None else self.takeover.time_ms
        gaps = [gap for gap in (*self.list_gaps(), *self.list_clock_gaps()) if gap.start_ms < end_ms]
        return sorted([*restorable, *gaps])


@dataclass(frozen=True, slots=True)
class RecoveryWindow:
    """Everything that a repository can restore, and its damage."""

    repository: Repository
    # The readable manifests, oldest first.
    manifests: list[Manifest]
    # The ids of the snapshots that depend on a missing or damaged object.
    damaged_ids: set[str]
    # The error for each unreadable manifest, by snapshot id.
    damaged_manifests: dict[str, DamagedObject]
    # By timeline id.
    timelines: dict[str, Timeline]
    # Only set by `merge_windows`: the other repositories whose contents are included.
    other_repositories: Sequence[Repository] = ()

    @property
    def repositories(self) -> list[Repository]:
        """All repositories whose contents are included."""
        return [self.repository, *self.other_repositories]

    def get_timeline(self, timeline_id: str) -> Timeline:
        """Return a timeline, which is empty if the repository contains no data for it."""
        if timeline_id not in self.timelines:
            archive = Archive(self.repository, timeline_id)
            self.timelines[timeline_id] = Timeline(archive, [], repository_timelines=list(self.timelines.values()))
        return self.timelines[timeline_id]

    def is_abandoned(self, timeline: Timeline) -> bool:
        """Return whether a timeline was abandoned, because an operator confirmed a new lineage after it."""
        return any(timeline.id in manifest.earlier_timelines for manifest in self.manifests)

    def list_timelines(self, *cluster_ids: str) -> list[Timeline]:
        """Return the timelines of the clusters in the given order. Each cluster's current timeline comes first."""
        timelines = sorted(self.timelines.values(), key=self.is_abandoned)
        return [timeline for owner in cluster_ids for timeline in timelines if is_timeline_of(timeline.id, owner)]

    def find_retention_starts(
        self, timeline_ids: Collection[str], window_ms: int, is_owned: Callable[[Manifest], bool]
    ) -> dict[str, int]:
        """Return, by timeline id, the first log index that retention must keep for `window_ms` of restorable time.

        `timeline_ids` must be ordered newest first. Timelines that are not needed are omitted. See
        `Timeline.find_window_start` for the definition of the window.
        """
        starts: dict[str, int] = {}
        remaining_ms = window_ms
        for timeline in map(self.get_timeline, timeline_ids):
            if (first := timeline.find_window_start(timeline.bases, remaining_ms, is_owned)) is not None:
                return starts | {timeline.id: first.start.log_index}
            remaining_ms -= sum(timeline.measure_restorable_ms(timeline.bases))
            # This timeline is too short to fill the window, so keep all of it.
            if timeline.coverage.spans:
                starts[timeline.id] = timeline.coverage.spans[0].after.log_index
            elif not starts:
                # The archive may still arrive, because a repository copy receives snapshots before change files.
                starts[timeline.id] = 0
        return starts

    def find_sole_base_end_ms(self, manifest: Manifest) -> int:
        """Return the end of the period that can be restored only from this snapshot, or 0 if there is none."""
        timeline = self.get_timeline(manifest.timeline_id)
        base = timeline.find_base(get_snapshot_position(manifest))
        if base is None or base.span is None:
            return 0
        first_snapshot = timeline.list_joined_bases(base)[0].snapshot
        return base.end_ms if first_snapshot.snapshot_id == manifest.snapshot_id else 0


def compute_window(repository: Repository) -> RecoveryWindow:
    """Return the recovery window of a repository. Raises RepositoryUnusable.

    It lists all objects, but reads only manifests and headers. It therefore detects objects that are missing or have
    the wrong size, but corrupted contents only if a repository check has marked them as damaged.
    """
    damages: list[DamagedObject] = []
    manifests = repository.list_snapshots(damages.append)
    damaged_names = markers.read_damaged_objects(repository.objects)
    listing = ObjectListing(repository, damaged_names)
    damaged_ids = {manifest.snapshot_id for manifest in manifests if not listing.is_intact(manifest)}

    timeline_ids = sorted({*list_archived_timelines(repository), *(manifest.timeline_id for manifest in manifests)})
    timelines = {key: Timeline(Archive(repository, key), [], damaged_ids, damaged_names) for key in timeline_ids}
    for manifest in sorted(manifests, key=get_snapshot_position):
        if manifest.complete:
            timelines[manifest.timeline_id].snapshots.append(manifest)
    # Link to copies, because a reference cycle would keep all manifests in memory until a full garbage collection.
    copies = [replace(timeline) for timeline in timelines.values()]
    for timeline in timelines.values():
        timeline.repository_timelines = copies
    damaged_manifests = {storage.parse_manifest_name(damage.fields["object"]) or "": damage for damage in damages}
    return RecoveryWindow(repository, manifests, damaged_ids, damaged_manifests, timelines)
