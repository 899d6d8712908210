"""Goes through a checkpoint: visits every page in the order of the page table, and reads those that have changed.

Some unchanged pages are read anyway, to detect damage on the disk. `compute_content_id` and
`content_id_of` return the content id that a snapshot would have, and upload nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from blake3 import blake3

from nodes.worker.messages import SnapshotCounts
from nodes.worker.reuse import BaseSnapshot, SegmentLocation
from quiesce.errors import DamagedStore, UnknownDatabase
from quiesce.snapshot import (
    DATABASE_PAGE,
    ManifestPosition,
    PageTable,
    SegmentRow,
    TableDatabase,
    content_id,
    database_segments,
    digest,
)
from quiesce.snapshot.pages import FULL_STATE_LEVEL
from quiesce.throttle import Throttle
from quiesce.v1.database_pb2 import Database

_PLACE = struct.Struct(">QqQ")
_ALL = 1 << 64


class CheckpointWalk:
    """One pass through a checkpoint. `progress` is called after every page, and may raise an error to stop.

    Pages that `sample` selects are read even if they have not changed.
    """

    def __init__(
        self,
        source: SnapshotSource,
        base: BaseSnapshot | None,
        limit: Throttle,
        progress: Callable[[SnapshotCounts], None],
        sample: PageSample | None = None,
    ) -> None:
        self._source = source
        self._base = base
        self._limit = limit
        self._progress = progress
        self._sample = sample
        self.counts = SnapshotCounts()
        # Whether the pages include the id allocation and the owners of DICTIONARY keys.
        self.full_state = source.level >= FULL_STATE_LEVEL

    def begin(self, log_position: ManifestPosition, names: tuple[str, ...]) -> list[Database]:
        """Check the log position of the checkpoint, and return the databases to read; without names, all of them.

        Raises:
            UnknownDatabase: a named database does not exist.
            DamagedStore: the checkpoint has another log position.
        """
        index, term = self._source.applied
        if (index, term) != (log_position.index, log_position.term):
            wanted = f"the log position {log_position.index}, {log_position.term}"
            detail = f"it is at index {index}, term {term}, not at {wanted}"
            raise DamagedStore(path="the checkpoint", detail=detail)
        databases = chosen(self._source.databases(), names)
        self.counts.pages_total = len(databases) + sum(
            sum(1 for _ in self._source.pages(database.id)) for database in databases
        )
        self._progress(self.counts)
        return databases

    def go(self, databases: Sequence[Database], segments: Segments) -> None:
        """Pass every segment to `segments`. Raises the errors of `segments`, and DamagedStore."""
        for number, database in enumerate(databases):
            self._add_definition(number, database, segments)
            for cluster, page, stamp in self._source.pages(database.id):
                unchanged = self._unchanged(database, cluster, page, stamp)
                if unchanged is not None:
                    self._take_over(number, unchanged, segments)
                    continue
                read = self._source.segments(database.id, cluster, page)
                self._add_page((number, cluster, page), stamp, read, segments)
                self.counts.bytes_uploaded = segments.bytes_uploaded

    def _add_definition(self, number: int, database: Database, segments: Segments) -> None:
        """Add the pages of a database that have no records."""
        definition = Database()
        definition.CopyFrom(database)
        if not self.full_state:
            definition.ClearField("allocation")
        self._add_page((number, DATABASE_PAGE, 0), 0, database_segments(definition), segments)
        if self.full_state:
            for page, raw in self._source.owner_pages(database, self._count_read):
                self.counts.pages_total += 1
                self._add_page((number, DATABASE_PAGE, page), 0, [(raw, 0)], segments)

    def _count_read(self, length: int) -> None:
        self._limit.take(length)
        self.counts.bytes_read += length
        self._progress(self.counts)

    def _unchanged(
        self, database: Database, cluster: int, page: int, stamp: int
    ) -> list[tuple[SegmentRow, SegmentLocation]] | None:
        if self._base is None or (self._sample is not None and self._sample.takes(database.name, cluster, page)):
            return None
        return self._base.unchanged(database.name, database.id, cluster, page, stamp)

    def _take_over(self, number: int, unchanged: list[tuple[SegmentRow, SegmentLocation]], segments: Segments) -> None:
        for row, place in unchanged:
            segments.take_over(number, row, place)
            self.counts.records += row.records
        self.counts.pages_reused += bool(unchanged)
        self._page_done()

    def _add_page(
        self, page: tuple[int, int, int], stamp: int, read: Iterable[tuple[bytes, int]], segments: Segments
    ) -> None:
        found = uploaded = 0
        for segment, (raw, records) in enumerate(read):
            self._limit.take(len(raw))
            is_new = segments.add(page, segment, raw, records, stamp)
            uploaded += is_new
            found += not is_new
            self.counts.records += records
            self.counts.bytes_read += len(raw)
        self.counts.pages_uploaded += bool(uploaded)
        self.counts.pages_matched += bool(found and not uploaded)
        self._page_done()

    def _page_done(self) -> None:
        self.counts.pages_done += 1
        self._progress(self.counts)


def chosen(databases: list[Database], names: tuple[str, ...]) -> list[Database]:
    """Return the databases with these names, or all, sorted by name.

    Raises:
        UnknownDatabase: a database does not exist.
    """
    by_name = {database.name: database for database in databases}
    for name in names:
        if name not in by_name:
            raise UnknownDatabase(database=name)
    return [by_name[name] for name in sorted(set(names) or by_name)]


def compute_content_id(walk: CheckpointWalk, log_position: ManifestPosition, names: tuple[str, ...]) -> str:
    """Return the content id of the named databases, or of all if there are no names, at a log position.

    Raises:
        UnknownDatabase: a named database does not exist.
        DamagedStore: the checkpoint is damaged, or has another log position.
    """
    return _content_id(walk, walk.begin(log_position, names))


def content_id_of(
    source: SnapshotSource, progress: Callable[[SnapshotCounts], None] = lambda _: None, names: tuple[str, ...] = ()
) -> str:
    """Return the content id that a snapshot of the named databases, or of all, would have at the highest level.

    The level of the store does not count: a restored store begins at the lowest level, whatever its snapshot had.
    """
    walk = CheckpointWalk(source, None, Throttle(0), progress)
    walk.full_state = True
    return _content_id(walk, chosen(source.databases(), names))


def _content_id(walk: CheckpointWalk, databases: Sequence[Database]) -> str:
    digests = Digests()
    walk.go(databases, digests)
    return content_id(PageTable([TableDatabase(one.name, one.id) for one in databases], [], digests.rows))


class Digests:
    """Collects the data of each segment that the content id depends on."""

    bytes_uploaded = 0

    def __init__(self) -> None:
        self.rows: list[SegmentRow] = []

    def take_over(self, database: int, row: SegmentRow, _place: SegmentLocation) -> None:
        """Add an unchanged segment of the base."""
        self._add(database, row.cluster, row.page, row.segment, row.digest)

    def add(self, page: tuple[int, int, int], segment: int, raw: bytes, _records: int, _stamp: int) -> bool:
        """Add a segment that was read."""
        self._add(*page, segment, digest(raw))
        return False

    def _add(self, database: int, cluster: int, page: int, segment: int, of: bytes) -> None:
        self.rows.append(SegmentRow(database, cluster, page, segment, of, 0, 0, 0, 0, 0, 0))


class PageSample:
    """Selects about `budget` bytes of the base's pages. The selection changes with each log position.

    The cost does not depend on the size of the store, and every page is selected from time to time. All replicas read
    the same pages. So if the base is wrong, they agree on the right content.
    """

    def __init__(self, base: BaseSnapshot | None, log_position: ManifestPosition, budget: int) -> None:
        there = base.manifest.totals.bytes_raw if base is not None else 0
        self._below = _ALL if there <= budget else _ALL * budget // there
        self._index = log_position.index

    def takes(self, database: str, cluster: int, page: int) -> bool:
        """Return whether a page is selected."""
        drawn = blake3(_PLACE.pack(self._index, cluster, page) + database.encode()).digest(8)
        return int.from_bytes(drawn, "big") < self._below


class SnapshotSource(Protocol):
    """Implemented by `nodes.store.CheckpointReader`."""

    @property
    def applied(self) -> tuple[int, int]:
        """The (index, term) of the last applied entry."""

    @property
    def level(self) -> int:
        """The level of the cluster."""

    @property
    def next_database(self) -> int:
        """The lowest id that no database has ever had."""

    def databases(self) -> list[Database]:
        """Return the databases, without `system`."""

    def owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterable[tuple[int, bytes]]:
        """Yield (page number, bytes) of the owner pages. `on_read` gets numbers of bytes that were read for them."""

    def pages(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) of every page that was ever written, in order."""

    def segments(self, database_id: int, cluster: int, page: int) -> Iterable[tuple[bytes, int]]:
        """Yield the segments of a page as (bytes, number of records)."""


class Segments(Protocol):
    """Receives the segments of a checkpoint."""

    @property
    def bytes_uploaded(self) -> int:
        """Total bytes that were uploaded for these segments."""

    def take_over(self, database: int, row: SegmentRow, place: SegmentLocation) -> None:
        """Receive an unchanged segment of the base."""

    def add(self, page: tuple[int, int, int], segment: int, raw: bytes, records: int, stamp: int) -> bool:
        """Receive a segment that was read. Return whether its content is new."""
