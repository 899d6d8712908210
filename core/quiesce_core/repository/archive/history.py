"""A cluster's history across takeovers, for `quiesce history` and undo. See docs/formats/archive.md, "Terms".

The timeline of a replaced primary is included only up to the takeover, because its successor never received the later
writes. Positions from different timelines are not comparable, so a `HistoryPosition` includes the timeline.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import StatementPeriod, TimelinePosition
from quiesce.v1.recovery_job_pb2 import ArchiveRange
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.manifest import Takeover

# File 0 only marks where the archive begins.
_FIRST_FILE_WITH_CHANGES = 1


class HistoryPosition(NamedTuple):
    """A log position in one of a history's consecutive timelines. Positions in earlier timelines sort first."""

    timeline_index: int
    position: ChangePosition

    @classmethod
    def from_message(cls, message: TimelinePosition, timeline_ids: Sequence[str]) -> HistoryPosition | None:
        """Return where a position is among these timelines, oldest first, or None if it is in another timeline."""
        if message.timeline_id not in timeline_ids:
            return None
        return cls(timeline_ids.index(message.timeline_id), ChangePosition.from_message(message.position))

    def previous(self) -> HistoryPosition:
        """Return the position just before this command."""
        return HistoryPosition(self.timeline_index, self.position.previous())


@dataclass(frozen=True, slots=True)
class HistoryPeriod:
    """A part of a history. Each end is open, or a time in Unix milliseconds, or a position.

    A position takes precedence, because many changes can have the same time, and clocks can jump. The time beside it
    then only says roughly where the position is.
    """

    since_ms: int = 0
    until_ms: int | None = None
    # The period excludes `after` and includes `until`.
    after: HistoryPosition | None = None
    until: HistoryPosition | None = None

    def begins_after(self, position: HistoryPosition, time_ms: int) -> bool:
        """Return whether a change at this position and time is too early for the period."""
        if self.after is not None:
            return position <= self.after
        return time_ms < self.since_ms

    def ends_before(self, position: HistoryPosition, time_ms: int) -> bool:
        """Return whether a change at this position and time is too late for the period."""
        if self.until is not None:
            return position > self.until
        return self.until_ms is not None and time_ms > self.until_ms

    def contains(self, position: HistoryPosition, time_ms: int) -> bool:
        """Return whether a change at this position and time is in the period."""
        return not self.begins_after(position, time_ms) and not self.ends_before(position, time_ms)


class ChangeRange(NamedTuple):
    """The changes of an archive after `after`, up to and including `until`, or to its end if `until` is None."""

    archive: Archive
    after: ChangePosition
    until: ChangePosition | None

    def to_message(self) -> ArchiveRange:
        """Return the range as a message."""
        until = None if self.until is None else self.until.to_message()
        return ArchiveRange(timeline_id=self.archive.timeline_id, after=self.after.to_message(), until=until)


class PeriodRanges(NamedTuple):
    """The result of `clip_ranges`. `includes_start` is false if the period begins before the ranges."""

    ranges: list[ChangeRange]
    includes_start: bool


def clip_ranges(ranges: Sequence[ChangeRange], period: StatementPeriod) -> PeriodRanges:
    """Return the parts of consecutive ranges that lie within a period. Other timelines count as earlier ones."""
    timeline_ids = list(dict.fromkeys(change_range.archive.timeline_id for change_range in ranges))
    first_position = HistoryPosition(0, ranges[0].after)
    after = HistoryPosition.from_message(period.after, timeline_ids)
    until = HistoryPosition.from_message(period.until, timeline_ids)

    clipped_ranges = []
    for archive, range_after, range_until in ranges:
        index = timeline_ids.index(archive.timeline_id)
        # The period comes from a client, so it may claim to end after the archive does.
        range_end = range_until or _read_last_position(archive, default=range_after)
        start = max(HistoryPosition(index, range_after), after or first_position)
        end = min(HistoryPosition(index, range_end), until or first_position)
        if start < end:
            clipped_ranges.append(ChangeRange(archive, start.position, end.position))
    return PeriodRanges(clipped_ranges, includes_start=after is not None and after >= first_position)


def _read_last_position(archive: Archive, default: ChangePosition) -> ChangePosition:
    end = archive.read_end()
    return default if end is None else end.position


@dataclass(frozen=True, slots=True)
class ClusterHistory:
    """The timelines of a history in one repository, oldest first. Methods may raise RepositoryUnusable.

    The timeline of each replaced primary has a `takeover`, at which the history continues in the next timeline.
    """

    timelines: Sequence[Timeline]

    @property
    def repository(self) -> Repository:
        """The repository of all archives."""
        return self.timelines[0].archive.repository

    @property
    def ends_at_promotion(self) -> bool:
        """Whether the current primary has no archive in this repository, so that only its ancestors are known."""
        return self.timelines[-1].takeover is not None

    def decode_position(self, message: TimelinePosition) -> HistoryPosition | None:
        """Return where a position is in this history, or None if it is in another timeline, or after a takeover."""
        decoded = HistoryPosition.from_message(message, [timeline.id for timeline in self.timelines])
        if decoded is None:
            return None
        takeover_position = self.timelines[decoded.timeline_index].takeover_position
        if takeover_position is not None and decoded.position > takeover_position:
            return None
        return decoded

    def encode_position(self, position: HistoryPosition) -> TimelinePosition:
        """Return a position as a message. This is the inverse of `decode_position`."""
        timeline_id = self.timelines[position.timeline_index].id
        return TimelinePosition(timeline_id=timeline_id, position=position.position.to_message())

    def list_gaps(self) -> Iterator[ArchiveSpan]:
        """Yield the spans whose changes are missing, in order."""
        for index, timeline in enumerate(self.timelines):
            yield from (span for span in timeline.list_spans_until_takeover() if span.gap)
            if (gap := self.find_gap_after(index)) is not None:
                yield gap

    def find_gap_since(self, start: HistoryPosition) -> ArchiveSpan | None:
        """Return the first gap between a position and the end of the history, or None."""
        for index, timeline in enumerate(self.timelines[start.timeline_index :], start.timeline_index):
            for span in timeline.list_spans_until_takeover():
                # A gap at the end of the archive has no known end, and so may be empty.
                if span.gap and (
                    HistoryPosition(index, span.until) > start or HistoryPosition(index, span.after) >= start
                ):
                    return span
            if (gap := self.find_gap_after(index)) is not None:
                return gap
        return None

    def find_gap_after(self, index: int) -> ArchiveSpan | None:
        """Return the gap between the archive of `timelines[index]` and its successor's archive, or None.

        There is a gap if the old primary's archive ends before the takeover, or if the successor's archive starts
        after its promotion.
        """
        timeline = self.timelines[index]
        if (takeover := timeline.takeover) is None:
            return None  # no standby has replaced this cluster
        last = timeline.coverage.spans[-1]
        if last.until < takeover.position:
            return ArchiveSpan(
                after=last.until,
                after_ms=last.until_ms,
                until=takeover.position,
                until_ms=takeover.time_ms,
                gap="the old primary's last change files are not in this repository, but may be in another one",
            )

        if index + 1 == len(self.timelines):
            return None  # the history contains no archive of the successor to compare with
        successor = self.timelines[index + 1]
        if _begins_at_promotion(successor):
            return None
        first = successor.coverage.spans[0]
        return ArchiveSpan(
            after=takeover.position,
            after_ms=takeover.time_ms,
            until=first.after,
            until_ms=first.after_ms,
            gap="the archive of the new primary does not reach back to its promotion",
        )

    def list_ranges(self, after: HistoryPosition, until: HistoryPosition | None = None) -> list[ChangeRange]:
        """Return the changes after a position, up to `until` (default: the end), as one range for each timeline.

        Raises:
            ArchiveGap: changes are missing at a promotion. Gaps inside a range are detected only when it is read.
        """
        ranges: list[ChangeRange] = []
        for index, timeline in enumerate(self.timelines[after.timeline_index :], after.timeline_index):
            start = after.position if index == after.timeline_index else timeline.coverage.spans[0].after
            if until is not None and index == until.timeline_index:
                return [*ranges, ChangeRange(timeline.archive, start, until.position)]
            if (gap := self.find_gap_after(index)) is not None:
                timeline.archive.refuse_gap(gap)
            ranges.append(ChangeRange(timeline.archive, start, timeline.takeover_position))
        return ranges


def open_history(
    archive: Archive, takeovers: Sequence[Takeover] = (), window: RecoveryWindow | None = None
) -> ClusterHistory:
    """Open the history that ends with `archive`. `takeovers` come from `Lineage.list_takeovers`.

    The history reaches back as far as the repository contains the archives. All reads use the `on_read` callback of
    `archive`. Pass the repository's `window` if it is already computed, to avoid listing the objects again.
    """
    window = window or compute_window(archive.repository)
    timelines: list[Timeline] = []
    for takeover in takeovers:
        replaced = _reopen_timeline(window, archive.open_other(takeover.timeline_id)).end_at(takeover)
        if not replaced.list_spans_until_takeover():
            break
        timelines.insert(0, replaced)
    own = _reopen_timeline(window, archive)
    if own.coverage.spans or not timelines:
        timelines.append(own)
    return ClusterHistory(timelines)


def _reopen_timeline(window: RecoveryWindow, archive: Archive) -> Timeline:
    """Return the timeline of `archive`, which reads its coverage again through that handle."""
    return replace(window.get_timeline(archive.timeline_id), archive=archive, coverages={})


def _begins_at_promotion(timeline: Timeline) -> bool:
    if _FIRST_FILE_WITH_CHANGES in timeline.coverage.numbers:
        with contextlib.suppress(DamagedObject):
            return timeline.archive.read_file_header(_FIRST_FILE_WITH_CHANGES).promoted
    return False
