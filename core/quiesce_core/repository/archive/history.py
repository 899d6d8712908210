"""A cluster's history across takeovers, for `quiesce history` and undo. See docs/formats/archive.md, "Terms".

The timeline of a replaced primary is included only up to the takeover, because its successor never received the later
writes. Positions from different timelines are not comparable, so a `HistoryPosition` includes the timeline.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import TimelinePosition
from quiesce.v1.recovery_job_pb2 import ArchiveRange
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.manifest import Takeover

# File 0 only marks where the archive begins.
_FIRST_FILE_WITH_CHANGES = 1


class HistoryPosition(NamedTuple):
    """A log position in one of `ClusterHistory.timelines`. Earlier positions of a history sort first."""

    timeline_index: int
    position: ChangePosition

    def previous(self) -> HistoryPosition:
        """Return the position just before this command."""
        return HistoryPosition(self.timeline_index, self.position.previous())


class ChangeRange(NamedTuple):
    """The changes of an archive after `after`, up to and including `until`, or to its end if `until` is None."""

    archive: Archive
    after: ChangePosition
    until: ChangePosition | None

    def to_message(self) -> ArchiveRange:
        """Return the range as a message."""
        until = None if self.until is None else self.until.to_message()
        return ArchiveRange(timeline_id=self.archive.timeline_id, after=self.after.to_message(), until=until)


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
        position = ChangePosition.from_message(message.position)
        for index, timeline in enumerate(self.timelines):
            if timeline.id == message.timeline_id and position <= (timeline.takeover_position or position):
                return HistoryPosition(index, position)
        return None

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
