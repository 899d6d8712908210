"""A cluster's history across standby promotions, for `quiesce history` and undo.

A *chain* consists of the archives of the primaries that a cluster replaced, followed by its own archive. Each primary
is one *generation*. The archive of a replaced primary is included only up to the takeover, because its successor never
received the later writes. Each cluster has its own log, so positions from different generations are not comparable.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from quiesce.errors import DamagedObject
from quiesce.records.changes import ChangePosition
from quiesce.v1.recovery_job_pb2 import ArchiveRange
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ArchiveSpan
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.manifest import Takeover

# File 0 only marks where the archive begins.
_FIRST_FILE_WITH_CHANGES = 1


class ChainPosition(NamedTuple):
    """A position in the log of one generation. The oldest generation of a chain has the number 0."""

    generation: int
    position: ChangePosition

    def previous(self) -> ChainPosition:
        """Return the position just before this command."""
        return ChainPosition(self.generation, self.position.previous())


class ChangeRange(NamedTuple):
    """The changes of an archive after `after`, up to and including `until`, or to its end if `until` is None."""

    archive: Archive
    after: ChangePosition
    until: ChangePosition | None

    def to_message(self) -> ArchiveRange:
        """Return the range as a message."""
        until = None if self.until is None else self.until.to_message()
        return ArchiveRange(timeline_id=self.archive.timeline_id, after=self.after.to_message(), until=until)


class Generation(NamedTuple):
    """One primary of a chain. `end` is where its successor took over, and None if it has no successor."""

    timeline: Timeline
    end: ChangePosition | None = None

    def list_spans(self) -> list[ArchiveSpan]:
        """Return the spans, including gaps, that begin before `end`. The last span may extend beyond `end`."""
        return [span for span in self.timeline.outline.spans if self.end is None or span.after < self.end]


@dataclass(frozen=True, slots=True)
class ArchiveChain:
    """The generations of a history in one repository, oldest first. Methods may raise RepositoryUnusable."""

    generations: Sequence[Generation]

    @property
    def repository(self) -> Repository:
        """The repository of all archives."""
        return self.generations[0].timeline.archive.repository

    @property
    def ends_at_promotion(self) -> bool:
        """Whether the current primary has no archive in this repository, so that only its predecessors are known."""
        return self.generations[-1].end is not None

    def list_gaps(self) -> Iterator[ArchiveSpan]:
        """Yield the spans whose changes are missing, in order."""
        for number, generation in enumerate(self.generations):
            yield from (span for span in generation.list_spans() if span.gap)
            if (gap := self.find_gap_after(number)) is not None:
                yield gap

    def find_gap_after(self, number: int) -> ArchiveSpan | None:
        """Return the gap between the archive of generation `number` and its successor's archive, or None.

        A generation is one cluster in a series of primaries, each a promoted standby of the one before. There is a
        gap if the old primary's archive ends before the takeover, or if the new one's starts after its promotion.
        """
        timeline = self.generations[number].timeline
        if (takeover := timeline.takeover) is None:
            return None  # no standby has replaced this cluster
        last = timeline.outline.spans[-1]
        if last.until < takeover.position:
            return ArchiveSpan(
                after=last.until,
                after_ms=last.until_ms,
                until=takeover.position,
                until_ms=takeover.time_ms,
                gap="the old primary's last change files are not in this repository, but may be in another one",
            )

        if number + 1 == len(self.generations):
            return None  # the chain contains no archive of the successor to compare with
        successor = self.generations[number + 1].timeline
        if _begins_at_promotion(successor):
            return None
        first = successor.outline.spans[0]
        return ArchiveSpan(
            after=takeover.position,
            after_ms=takeover.time_ms,
            until=first.after,
            until_ms=first.after_ms,
            gap="the archive of the new primary does not reach back to its promotion",
        )

    def list_ranges(self, after: ChainPosition, until: ChainPosition | None = None) -> list[ChangeRange]:
        """Return the changes after a position, up to `until` (default: the end), as one range for each generation.

        Raises:
            ArchiveGap: changes are missing at a promotion. Gaps inside a range are detected only when it is read.
        """
        ranges: list[ChangeRange] = []
        for number, (timeline, end) in enumerate(self.generations[after.generation :], after.generation):
            start = after.position if number == after.generation else timeline.outline.spans[0].after
            if until is not None and number == until.generation:
                return [*ranges, ChangeRange(timeline.archive, start, until.position)]
            if (gap := self.find_gap_after(number)) is not None:
                timeline.archive.refuse_gap(gap)
            ranges.append(ChangeRange(timeline.archive, start, end))
        return ranges


def open_chain(
    archive: Archive, takeovers: Sequence[Takeover] = (), window: RecoveryWindow | None = None
) -> ArchiveChain:
    """Open the history that ends with `archive`. `takeovers` come from `Lineage.list_takeovers`.

    The chain reaches back as far as the repository contains the archives. All reads use the `on_read` callback of
    `archive`. Pass the repository's `window` if it is already computed, to avoid listing the objects again.
    """
    window = window or compute_window(archive.repository)
    generations: list[Generation] = []
    for takeover in takeovers:
        timeline = _reopen_timeline(window, archive.open_other(takeover.timeline_id))
        generation = Generation(timeline.end_at(takeover), takeover.position)
        if not generation.list_spans():
            break
        generations.insert(0, generation)
    own = Generation(_reopen_timeline(window, archive))
    if own.list_spans() or not generations:
        generations.append(own)
    return ArchiveChain(generations)


def _reopen_timeline(window: RecoveryWindow, archive: Archive) -> Timeline:
    """Return the timeline of `archive`, which reads its outline again through that handle."""
    return replace(window.get_timeline(archive.timeline_id), archive=archive, outlines={})


def _begins_at_promotion(timeline: Timeline) -> bool:
    if _FIRST_FILE_WITH_CHANGES in timeline.outline.numbers:
        with contextlib.suppress(DamagedObject):
            return timeline.archive.read_file_header(_FIRST_FILE_WITH_CHANGES).promoted
    return False
