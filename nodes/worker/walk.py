"""Goes through a checkpoint: visits every page in the order of the page table, and reads those that have changed.

The result must match the rolling checksums of the checkpoint. If it does not, the base or a stamp may be wrong, so all
records are read again without them. Some unchanged pages are always read, to detect damage on the disk.
`compute_content_id` and `content_id_of` return the content id that a snapshot would have, and upload nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Protocol

from blake3 import blake3
from msgspec.structs import replace

from nodes.worker.messages import SnapshotCounts
from nodes.worker.reuse import BaseSnapshot, SegmentLocation
from quiesce._native import segment_checksum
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
from quiesce.snapshot.checksums import RecordTally, Tallies, describe_differences, digest_tallies, tally_table
from quiesce.snapshot.pages import FULL_STATE_LEVEL
from quiesce.throttle import Throttle
from quiesce.v1.database_pb2 import Database

_PLACE = struct.Struct(">QqQ")
_ALL = 1 << 64


class TallyMismatch(Exception):
    """All records were read, and they do not match the checksums or counts of their store. The text says how."""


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
        self._expected: Tallies = {}
        self.counts = SnapshotCounts()
        # Whether the pages include the id allocation and the owners of DICTIONARY keys.
        self.full_state = source.level >= FULL_STATE_LEVEL
        # False: the records alone say which pages exist, and no page is taken from the base.
        self.trusts_stamps = True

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
        self._expected = {
            (database.name, cluster): tally
            for database in databases
            for cluster, tally in self._source.tallies(database).items()
        }
        if self._source.has_checksums:
            self.counts.checksum = digest_tallies(self._expected)
        else:
            # Nothing would reveal a wrong base or a wrong stamp.
            self.trusts_stamps = False
        self._count_pages(databases)
        return databases

    def build_checked_table(self, databases: Sequence[Database], build_table: Callable[[], PageTable]) -> PageTable:
        """Return the result of `build_table` if it matches the store. Otherwise call it again, without base and stamps.

        Args:
            databases: the result of `begin`.
            build_table: calls `go`, and returns the table of the segments.

        Raises:
            TallyMismatch: the table does not match, although all records were read.
        """
        while True:
            table = build_table()
            difference = next(describe_differences(tally_table(table), self._expected), None)
            if difference is None:
                return table
            if not self.trusts_stamps:
                raise TallyMismatch(difference)
            self.trusts_stamps = False
            self.counts.restart(difference)
            self._count_pages(databases)

    def _count_pages(self, databases: Sequence[Database]) -> None:
        self.counts.pages_total = len(databases) + sum(1 for database in databases for _ in self._pages(database))
        self._progress(self.counts)

    def _pages(self, database: Database) -> Iterable[tuple[int, int, int]]:
        return self._source.pages(database.id) if self.trusts_stamps else self._source.occupied_pages(database.id)

    def go(self, databases: Sequence[Database], segments: Segments) -> None:
        """Pass every segment to `segments`. Raises the errors of `segments`, and DamagedStore."""
        for number, database in enumerate(databases):
            self._add_definition(number, database, segments)
            for cluster, page, stamp in self._pages(database):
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
        if self._base is None or not self.trusts_stamps:
            return None
        if self._sample is not None and self._sample.takes(database.name, cluster, page):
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
            checksum = b"" if page[1] == DATABASE_PAGE else segment_checksum(page[2], raw)
            is_new = segments.add(page, segment, raw, records, stamp, checksum)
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
        TallyMismatch: the records do not match their checksums or counts.
    """
    databases = walk.begin(log_position, names)
    return content_id(walk.build_checked_table(databases, partial(_digest_table, walk, databases)))


def content_id_of(
    source: SnapshotSource, progress: Callable[[SnapshotCounts], None] = lambda _: None, names: tuple[str, ...] = ()
) -> str:
    """Return the content id that a snapshot of the named databases, or of all, would have at the highest level.

    The level of the store does not count: a restored store begins at the lowest level, whatever its snapshot had.
    """
    walk = CheckpointWalk(source, None, Throttle(0), progress)
    walk.full_state = True
    return content_id(_digest_table(walk, chosen(source.databases(), names)))


def _digest_table(walk: CheckpointWalk, databases: Sequence[Database]) -> PageTable:
    digests = Digests()
    walk.go(databases, digests)
    return PageTable([TableDatabase(one.name, one.id) for one in databases], [], digests.rows)


class Digests:
    """Collects the data of each segment that the content id and the tallies depend on."""

    bytes_uploaded = 0

    def __init__(self) -> None:
        self.rows: list[SegmentRow] = []

    def take_over(self, database: int, row: SegmentRow, _place: SegmentLocation) -> None:
        """Add an unchanged segment of the base."""
        self.rows.append(replace(row, database=database))

    def add(
        self, page: tuple[int, int, int], segment: int, raw: bytes, records: int, stamp: int, checksum: bytes
    ) -> bool:
        """Add a segment that was read."""
        self.rows.append(SegmentRow(*page, segment, digest(raw), records, len(raw), 0, 0, 0, stamp, checksum))
        return False


class PageSample:
    """Selects about `budget` bytes of the base's pages. The selection changes with each log position.

    The cost does not depend on the size of the store, and every page is selected from time to time. All replicas read
    the same pages.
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

    @property
    def has_checksums(self) -> bool:
        """Whether the rolling checksums cover all records."""

    def databases(self) -> list[Database]:
        """Return the databases, without `system`."""

    def owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterable[tuple[int, bytes]]:
        """Yield (page number, bytes) of the owner pages. `on_read` gets numbers of bytes that were read for them."""

    def tallies(self, database: Database) -> dict[int, RecordTally]:
        """Return count and rolling checksum of each record cluster."""

    def occupied_pages(self, database_id: int) -> Iterable[tuple[int, int, int]]:
        """Yield (cluster, page, stamp) of every page that has records, in order, even if it has no stamp."""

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

    def add(
        self, page: tuple[int, int, int], segment: int, raw: bytes, records: int, stamp: int, checksum: bytes
    ) -> bool:
        """Receive a segment that was read. Return whether its content is new."""
