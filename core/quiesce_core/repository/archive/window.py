"""The recovery window: what a repository can restore. `compute_window` derives it from the repository alone.

The status, the metrics, each recovery target, copies and retention all use this answer, so they cannot disagree.
A timeline is one unbroken sequence of changes of a cluster, with its snapshots and its archive. A cluster gets another
timeline only if its disks were set back. All times are Unix milliseconds.
See docs/formats/archive.md, "The recovery window".
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce_core.base.cached_attribute import cached_attribute
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.repository import markers
from quiesce_core.repository.archive.archive import Archive, list_archived_timelines
from quiesce_core.repository.archive.archive_format import ArchiveSpan, ChangeFileHeader
from quiesce_core.repository.archive.clocks import find_wrong_times, merge_intervals, subtract_intervals
from quiesce_core.repository.archive.outline import ArchiveOutline, describe_archive
from quiesce_core.repository.repository import ObjectListing, Repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.lineage import is_timeline_of
from quiesce_core.snapshot.manifest import Manifest, SnapshotState, Takeover


class Period(msgspec.Struct, frozen=True, order=True):
    """Times that can be restored, with both ends. Or times that cannot, if `gap` says why."""

    start_ms: int
    end_ms: int
    gap: str = ""


class RecoveryRange(NamedTuple):
    """The positions from a snapshot up to `end`, which the snapshot and the changes in `span` restore.

    `end` is the next usable snapshot, or the end of the span. Without a span, the range is only the snapshot.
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

    def end_at(self, takeover: Takeover) -> RecoveryRange:
        """Return the part of the range that a promoted standby has. Its snapshot must not be after the takeover."""
        end_ms = max(min(self.end_ms, takeover.time_ms - 1), self.start_ms)
        return self._replace(end=min(self.end, takeover.position), end_ms=end_ms)


def get_snapshot_position(manifest: SnapshotState) -> ChangePosition:
    """Return the position of a snapshot. It has the effects of all changes up to there."""
    return ChangePosition(manifest.log_position.index)


@dataclass(eq=False)
class Timeline:
    """One timeline of a cluster. Its archive is read at the first use, which may raise RepositoryUnusable.

    Args:
        archive: its changes. There may be none.
        snapshots: its snapshots of all databases, in the order of the log.
        damaged_ids: the snapshots that need a missing or damaged object.
        damaged_names: the objects that a check has found damaged.
        takeover, successor_id: see `end_at`.
    """

    archive: Archive
    snapshots: list[Manifest]
    damaged_ids: Collection[str] = ()
    damaged_names: Collection[str] | None = None
    takeover: Takeover | None = None
    successor_id: str = ""

    @property
    def id(self) -> str:
        """The id of the timeline."""
        return self.archive.timeline_id

    @cached_attribute
    def outline(self) -> ArchiveOutline:
        """What the archive covers."""
        return describe_archive(self.archive, self.damaged_names)

    def end_at(self, takeover: Takeover, successor_id: str = "") -> Timeline:
        """Return a timeline whose ranges and periods end where a standby took over. Its archive stays whole.

        It has no ranges if the standby followed another timeline of the cluster.
        """
        timeline = replace(self, takeover=takeover, successor_id=successor_id)
        if "outline" in vars(self):
            vars(timeline)["outline"] = self.outline
        return timeline

    def add_file(self, header: ChangeFileHeader) -> bool:
        """Extend the timeline by a new change file, without a request. False: the window must be computed again."""
        if (header.number, header.previous) != (self.outline.numbers.stop, self.outline.digest):
            return False
        self.outline.add_header(header)
        vars(self).pop("ranges", None)
        return bool(header.previous) and not header.span.gap

    @cached_attribute
    def ranges(self) -> list[RecoveryRange]:
        """The positions that can be restored, in order: one range for each undamaged snapshot of this timeline."""
        ranges: list[RecoveryRange] = []
        abandoned_ids = {snapshot_id for snapshot in self.snapshots for snapshot_id in snapshot.abandoned_snapshots}
        for snapshot in self.snapshots:
            is_usable = snapshot.snapshot_id not in self.damaged_ids and snapshot.snapshot_id not in abandoned_ids
            if is_usable and (new_range := self._build_range(snapshot)) is not None:
                if ranges and new_range.span is not None and ranges[-1].span is new_range.span:
                    ranges[-1] = ranges[-1]._replace(end=new_range.start, end_ms=new_range.start_ms)
                ranges.append(new_range)
        if (takeover := self.takeover) is None:
            return ranges
        if takeover.timeline_id != self.id:
            return []
        return [part.end_at(takeover) for part in ranges if part.start <= takeover.position]

    def _build_range(self, snapshot: Manifest) -> RecoveryRange | None:
        """Return all that a snapshot can restore. None: the archive shows that the snapshot is of another timeline."""
        position = get_snapshot_position(snapshot)
        time_ms = snapshot.log_position.time_ms
        for span in (span for span in self.outline.ranges if span.after <= position <= span.until):
            if not snapshot.checkpoint_log_time_ms:
                # No checkpoint can prove the timeline. But a snapshot cannot be newer than the changes after it.
                if time_ms > span.until_ms + CLOCK_TOLERANCE_MS:
                    return None
            elif span.after.log_index == position.log_index:
                continue  # the proof may be in the gap before this span
            elif (checkpoint := span.find_checkpoint(snapshot)) is None:
                return None
            else:
                # Unlike the time in the manifest, this one is in order with the times of the changes.
                time_ms = max(checkpoint.time_ms, span.after_ms)
            # More changes with the time `until_ms` may follow.
            return RecoveryRange(snapshot, time_ms, span.until, max(span.until_ms - 1, time_ms), span)
        return RecoveryRange(snapshot, time_ms, position, time_ms)

    def list_foreign_snapshots(self) -> list[Manifest]:
        """Return the snapshots that have the id of this timeline, but come from another log than its archive."""
        return [snapshot for snapshot in self.snapshots if self._build_range(snapshot) is None]

    def find_range(self, position: ChangePosition) -> RecoveryRange | None:
        """Return the range with the nearest snapshot that restores a position."""
        return next((part for part in reversed(self.ranges) if part.start <= position <= part.end), None)

    def list_joined_ranges(self, part: RecoveryRange) -> list[RecoveryRange]:
        """Return a range together with those that no gap separates from it."""
        return [other for other in self.ranges if other is part or (part.span and other.span is part.span)]

    @property
    def end(self) -> ChangePosition:
        """The latest position of which the repository has any trace, even if it cannot be restored."""
        ends = [*(span.until for span in self.outline.spans[-1:]), *map(get_snapshot_position, self.snapshots[-1:])]
        return max(ends, default=ChangePosition(0))

    def list_times_ms(self) -> list[int]:
        """Return the times of the snapshots, and those at which the parts of the archive begin and end."""
        times_ms = [time_ms for span in self.outline.spans for time_ms in (span.after_ms, span.until_ms)]
        return [*times_ms, *(snapshot.log_position.time_ms for snapshot in self.snapshots)]

    def explain_lost_end(self) -> str:
        """Return why the newest state cannot be restored, or an empty text if it can."""
        reached = self.ranges[-1].end if self.ranges else ChangePosition(0)
        for gap in reversed(self.outline.gaps):
            has_unknown_end = gap is self.outline.spans[-1] and gap.after == gap.until
            if gap.until > reached or gap.after >= reached or has_unknown_end:
                return f"the archive has a gap ({gap.gap}), and no snapshot follows it"
        if reached >= self.end:
            return ""
        if self.snapshots and (snapshot_id := self.snapshots[-1].snapshot_id) in self.damaged_ids:
            return f"snapshot {snapshot_id} needs an object that is missing or damaged"
        return "no snapshot is the base of the newest changes"

    def list_clock_gaps(self, *, with_downtime: bool = True) -> list[Period]:
        """Return the times that cannot select a position. The positions themselves can be restored."""
        spans = self.outline.spans
        faults = list(find_wrong_times([jump for span in spans for jump in span.clock_jumps]))
        wrong = [interval for span in spans for interval in span.skewed_ms or ()]
        wrong += (interval for interval, is_certain in faults if is_certain)
        gaps = [Period(*interval, "the clocks jumped or disagreed") for interval in merge_intervals(wrong)]
        unknown = (interval for interval, is_certain in faults if with_downtime and not is_certain)
        return gaps + [Period(*interval, "the cluster was down, or its clocks jumped") for interval in unknown]

    def list_restorable_times(self, ranges: Collection[RecoveryRange]) -> list[Period]:
        """Return the times that select a position in these ranges."""
        wrong = [(gap.start_ms, gap.end_ms) for gap in self.list_clock_gaps()]
        whole = merge_intervals((part.start_ms, part.end_ms) for part in ranges)
        return [Period(*times) for interval in whole for times in subtract_intervals(interval, wrong)]

    def measure_ms(self, ranges: Collection[RecoveryRange]) -> int:
        """Return the length of the restorable times in these ranges. A jump of the clocks adds nothing to it."""
        return sum(period.end_ms - period.start_ms for period in self.list_restorable_times(ranges))

    def list_gaps(self) -> Iterator[Period]:
        """Yield the times that each gap of the archive has cost: they last until the next snapshot."""
        for gap in self.outline.gaps:
            start_ms = gap.after_ms if gap.after.log_index else min(self.list_times_ms())
            later_ms = (part.start_ms for part in self.ranges if part.span and part.start >= gap.until)
            yield Period(start_ms, next(later_ms, self.outline.spans[-1].until_ms), gap.gap)

    def list_periods(self) -> list[Period]:
        """Return the times that the archive restores, and its gaps, in order."""
        restorable = self.list_restorable_times([part for part in self.ranges if part.span])
        end_ms = math.inf if self.takeover is None else self.takeover.time_ms
        gaps = [gap for gap in (*self.list_gaps(), *self.list_clock_gaps()) if gap.start_ms < end_ms]
        return sorted([*restorable, *gaps])


@dataclass(frozen=True, slots=True)
class RecoveryWindow:
    """All that a repository can restore, and its damage. The dicts and sets have ids of snapshots or timelines."""

    repository: Repository
    # The readable manifests, the oldest first, and those of them that need a missing or damaged object.
    manifests: list[Manifest]
    damaged_ids: set[str]
    damaged_manifests: dict[str, DamagedObject]
    timelines: dict[str, Timeline]

    def get_timeline(self, timeline_id: str) -> Timeline:
        """Return a timeline. It is empty if the repository has nothing of it."""
        return self.timelines.setdefault(timeline_id, Timeline(Archive(self.repository, timeline_id), []))

    def is_left(self, timeline: Timeline) -> bool:
        """Return whether an operator has confirmed a new lineage after a timeline."""
        return any(timeline.id in manifest.earlier_timelines for manifest in self.manifests)

    def list_timelines(self, *cluster_ids: str) -> list[Timeline]:
        """Return the timelines of clusters in the given order. The present timeline of a cluster is its first."""
        timelines = sorted(self.timelines.values(), key=self.is_left)
        return [timeline for owner in cluster_ids for timeline in timelines if is_timeline_of(timeline.id, owner)]

    def find_retention_starts(
        self, timeline_ids: Collection[str], window_ms: int, is_owned: Callable[[Manifest], bool]
    ) -> dict[str, int]:
        """Return from which log index on each timeline is needed to restore `window_ms` of time. The newest is first.

        This counts restorable time backwards from the end of the archive, and reads no clock. So neither a clock that
        jumps, nor an archiver that has stopped, lets retention delete the window.
        """
        starts: dict[str, int] = {}
        for timeline in map(self.get_timeline, timeline_ids):
            for part in reversed(timeline.ranges):
                window_ms -= timeline.measure_ms([part])
                if window_ms <= 0 and part.span and is_owned(part.snapshot):
                    return starts | {timeline.id: part.start.log_index}
            if timeline.outline.spans:
                starts[timeline.id] = timeline.outline.spans[0].after.log_index
            elif not starts:
                # A copy gets its snapshots before its change files.
                starts[timeline.id] = 0
        return starts

    def find_sole_base_end_ms(self, manifest: Manifest) -> int:
        """Return up to when the times after a snapshot cannot be restored without it. 0: there are none."""
        timeline = self.get_timeline(manifest.timeline_id)
        part = timeline.find_range(get_snapshot_position(manifest))
        is_first = (
            part and part.span and timeline.list_joined_ranges(part)[0].snapshot.snapshot_id == manifest.snapshot_id
        )
        return part.end_ms if part and is_first else 0


def compute_window(repository: Repository) -> RecoveryWindow:
    """Return the recovery window of a repository. Raises RepositoryUnusable.

    It lists all objects, but reads only manifests and headers. So it knows each object that is missing or has a wrong
    length, and those with changed bytes that a check has noted.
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
    damaged_manifests = {storage.parse_manifest_name(damage.fields["object"]) or "": damage for damage in damages}
    return RecoveryWindow(repository, manifests, damaged_ids, damaged_manifests, timelines)
