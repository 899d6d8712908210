"""The one reader of snapshots. Restore, verify, export, queries, diff and recover all use it. It needs no cluster.

`RecoveryPoint.open_database` returns a database, which lists its pages, reads many of them, or gets single records.
Each segment is compared with its digest and its checksum before anything of it is returned.
"""

from __future__ import annotations

import struct
import threading
from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import cached_property
from itertools import groupby, islice
from operator import attrgetter
from typing import NamedTuple

from quiesce.errors import DamagedObject, DatabaseNotInSnapshot, SnapshotDeleted
from quiesce.records.point_database import PageSummary
from quiesce.v1.database_pb2 import Database
from quiesce.v1.record_pb2 import Record, ScanResponse
from quiesce_core._native import segment_checksum, segment_rows
from quiesce_core.repository import storage
from quiesce_core.repository.pack_reads import PackFetcher
from quiesce_core.repository.removal import has_snapshot
from quiesce_core.repository.repository import Repository
from quiesce_core.snapshot.checksums import digest_tallies, tally_table
from quiesce_core.snapshot.containers import MalformedObject, compute_digest, decompress
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    MAX_PAGE_BYTES,
    OWNER_PAGE_BITS,
    PAGE_POSITIONS,
    KeyOwner,
    PageTable,
    SegmentRow,
    compute_table_content_id,
    decode_database_page,
    decode_key_owners,
    get_id_allocation,
    parse_record_count,
)

# The memory for the segments that `get_records` has read, for each recovery point.
CACHE_BYTES = 32 << 20
# The memory for a cached record, besides its bytes.
_CACHED_RECORD_BYTES = 128
# Native code returns records as a node stores them: docs/formats/node-directory.md. A key ends with the position.
_POSITION = struct.Struct(">Q")
STORED_HEADER = struct.Struct(">IB")
_DEFINITION = DATABASE_PAGE, 0
_get_page = attrgetter("cluster", "page")


class Segment(NamedTuple):
    """A checked segment: its row in the page table, its bytes in the pack, and its bytes after decompression."""

    row: SegmentRow
    frame: bytes
    raw: bytes


class RecoveryPoint:
    """A state that can be restored: one snapshot. Several threads may use it at the same time.

    The caller pins the snapshot while it reads: see `pin_while_reading`. If it cannot, it says so with `is_pinned`.
    Reads then raise SnapshotDeleted instead of DamagedObject if the snapshot is gone.

    Raises:
        DamagedObject: the page table is missing or was changed, or does not match the manifest.
    """

    def __init__(self, repository: Repository, manifest: Manifest, *, is_pinned: bool = True) -> None:
        self._is_pinned = is_pinned
        self.repository = repository
        self.manifest = manifest
        self.table = read_checked_table(repository, manifest)
        self._fetcher = PackFetcher(repository, manifest, self.table)
        self._cache = _SegmentCache()

    @property
    def bytes_read(self) -> int:
        """The number of bytes that were fetched from packs so far."""
        return self._fetcher.bytes_read

    def open_database(self, name: str) -> SnapshotDatabase:
        """Read the definition of a database.

        Raises:
            DatabaseNotInSnapshot: the snapshot has no such database.
            DamagedObject: the definition is missing or was changed.
        """
        [database] = self.open_databases([name])
        return database

    def open_databases(self, names: Iterable[str]) -> Iterator[SnapshotDatabase]:
        """Yield databases as `open_database` returns them. Their definitions are read ahead."""
        rows_by_name = {name: self.list_rows(name) for name in names}
        segments = self.read_segments(row for rows in rows_by_name.values() for row in _select_page(rows, _DEFINITION))
        for name, rows in rows_by_name.items():
            yield SnapshotDatabase(self, self._read_definition(name, rows, segments), rows, self._cache)

    def _read_definition(self, name: str, rows: list[SegmentRow], segments: Iterator[Segment]) -> Database:
        """Return the definition of the database with these rows. Its page comes next in `segments`."""
        page_rows = _select_page(rows, _DEFINITION)
        if not page_rows:
            raise self.build_table_error(f"it has no page for database {name}")
        if (length := sum(row.raw_length for row in page_rows)) > MAX_PAGE_BYTES:
            detail = f"the page of database {name} has {length} bytes, and the limit is {MAX_PAGE_BYTES}"
            raise self.build_table_error(detail)
        try:
            definition = decode_database_page(b"".join(segment.raw for segment in islice(segments, len(page_rows))))
        except MalformedObject as error:
            raise self.build_segment_error(page_rows[0], error) from error
        if definition.name != name:
            raise self.build_table_error(f"the page of database {name} is that of {definition.name}")
        definition.id = self.table.databases[rows[0].database].id
        if not definition.HasField("allocation"):
            definition.allocation.CopyFrom(get_id_allocation(definition))
        clusters = {cluster.id: cluster for cluster in definition.clusters}
        for row in rows:
            if row.cluster in clusters:
                clusters[row.cluster].records += row.records
            elif row.cluster != DATABASE_PAGE:
                detail = f"it has records in record cluster {row.cluster}, which database {name} lacks"
                raise self.build_table_error(detail)
        return definition

    def list_rows(self, name: str) -> list[SegmentRow]:
        """Return the rows of a database in the page table. Raises DatabaseNotInSnapshot."""
        number = next((n for n, database in enumerate(self.table.databases) if database.name == name), None)
        if number is None:
            raise DatabaseNotInSnapshot(database=name, snapshot_id=self.manifest.snapshot_id)
        start, end = (bisect_left(self.table.rows, n, key=lambda row: row.database) for n in (number, number + 1))
        return self.table.rows[start:end]

    def read_segments(self, rows: Iterable[SegmentRow]) -> Iterator[Segment]:
        """Yield the segments of rows of the page table, in the given order. It reads ahead, in bounded memory.

        Raises:
            DamagedObject: a pack is missing, or a segment does not match its row.
        """
        try:
            with closing(self._fetcher.fetch_frames(rows)) as frames:
                for row, frame in frames:
                    yield self._check_segment(row, frame)
        except DamagedObject:
            if not self._is_pinned:
                self.check_not_deleted()
            raise

    def check_not_deleted(self) -> None:
        """Raise SnapshotDeleted if the repository no longer has the snapshot."""
        if not has_snapshot(self.repository, self.manifest.snapshot_id):
            raise SnapshotDeleted(snapshot_id=self.manifest.snapshot_id, repository=self.repository.location)

    def read_records(self, rows: Iterable[SegmentRow]) -> Iterator[Record]:
        """Yield the records in rows of the page table. Raises DamagedObject."""
        for segment in self.read_segments(rows):
            yield from (_build_record(segment.row.cluster, *stored) for stored in self.decode_records(segment))

    def read_whole_packs(self) -> Iterator[Segment]:
        """Yield all segments, pack by pack. Raises DamagedObject if any byte of a pack was changed, even if unused."""
        with closing(self._fetcher.fetch_whole_packs()) as frames:
            for row, frame in frames:
                yield self._check_segment(row, frame)

    def _check_segment(self, row: SegmentRow, frame: bytes) -> Segment:
        try:
            raw = decompress(frame, row.raw_length)
            if compute_digest(raw) != row.digest:
                raise MalformedObject("the segment does not fit its digest")
            if row.cluster != DATABASE_PAGE and (record_count := parse_record_count(raw)) != row.records:
                raise MalformedObject(f"the segment holds {record_count} records, not {row.records}")
            checksum = segment_checksum(row.page, raw) if row.checksum else b""
        except ValueError as error:
            raise self.build_segment_error(row, error) from error
        if checksum != row.checksum:
            detail = f"the records of page {row.page} in record cluster {row.cluster} do not fit their checksum"
            raise self.build_table_error(detail)
        return Segment(row, frame, raw)

    def decode_key_owners(self, segment: Segment) -> list[KeyOwner]:
        """Return the content of an owner page. Raises DamagedObject."""
        try:
            return decode_key_owners(segment.raw)
        except MalformedObject as error:
            raise self.build_segment_error(segment.row, error) from error

    def decode_records(self, segment: Segment, key_prefix: bytes = b"") -> list[tuple[bytes, bytes]]:
        """Return the records of a segment as a node stores them. Each key is `key_prefix` and the position.

        Raises:
            DamagedObject: the segment is malformed.
        """
        try:
            return segment_rows(key_prefix, segment.row.page, segment.raw)
        except ValueError as error:
            raise self.build_segment_error(segment.row, error) from error

    def build_segment_error(self, row: SegmentRow, detail: object) -> DamagedObject:
        """Return the error for a damaged segment. It names the pack."""
        pack_name = self._fetcher.get_pack_name(row.pack)
        return self.repository.build_damage_error(pack_name, f"at byte {row.offset}: {detail}")

    def build_table_error(self, detail: str) -> DamagedObject:
        """Return the error for a page table that does not fit its segments."""
        return self.repository.build_damage_error(storage.format_table_name(self.manifest.table.digest), detail)

    async def scan_packed(self, database: str) -> AsyncIterator[bytes]:
        """Yield a database as `AsyncClient.scan_packed` does, for an export. It blocks the event loop while it reads.

        Raises what `open_database` and `read_segments` raise.
        """
        opened, index = self.open_database(database), self.manifest.log_position.index
        first_response = ScanResponse(index=index, database=opened.definition)
        first_response.database.ClearField("allocation")
        yield first_response.SerializeToString()
        for records in opened.read_pages(opened.list_pages()):
            yield ScanResponse(index=index, records=records).SerializeToString()


class SnapshotDatabase:
    """The `PointDatabase` in a repository. It also offers the owners of DICTIONARY keys."""

    def __init__(
        self, point: RecoveryPoint, definition: Database, rows: list[SegmentRow], cache: _SegmentCache
    ) -> None:
        self.definition = definition
        self._point = point
        self._rows = rows
        self._cache = cache

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the pages that have records, in the order of their record ids."""
        return self._pages

    @cached_property
    def _pages(self) -> list[PageSummary]:
        pages = (list(rows) for (cluster, _), rows in groupby(self._rows, _get_page) if cluster != DATABASE_PAGE)
        return [_summarise_page(rows) for rows in pages]

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        """Yield the records of pages, one list for each segment. `PointDatabase.read_pages` has the details."""
        rows = (row for page in pages for row in _select_page(self._rows, _get_page(page)))
        for segment in self._point.read_segments(rows):
            cluster = segment.row.cluster
            yield [_build_record(cluster, key, value) for key, value in self._point.decode_records(segment)]

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        """Return the records that exist, in the given order. `PointDatabase.get_records` has the details."""
        valid_ids = ((cluster, position) for cluster, position in ids if cluster >= 0 and 0 <= position < 1 << 64)
        places = [(cluster, _POSITION.pack(position)) for cluster, position in valid_ids]
        keys_by_page: dict[tuple[int, int], list[bytes]] = {}
        for cluster, key in places:
            keys_by_page.setdefault((cluster, int.from_bytes(key) // PAGE_POSITIONS), []).append(key)
        rows = [row for page in sorted(keys_by_page) for row in _select_page(self._rows, page)]
        values: dict[tuple[int, bytes], bytes] = {}
        for row, stored in self._read_through_cache(rows):
            keys = keys_by_page[row.cluster, row.page]
            values.update(((row.cluster, key), stored[key]) for key in keys if key in stored)
        return [_build_record(*place, values[place]) for place in places if place in values]

    def _read_through_cache(self, rows: Iterable[SegmentRow]) -> Iterator[tuple[SegmentRow, dict[bytes, bytes]]]:
        """Yield each row with its stored records by key, in any order."""
        missing_rows = []
        for row in rows:
            if (stored := self._cache.get(row)) is None:
                missing_rows.append(row)
            else:
                yield row, stored
        for segment in self._point.read_segments(missing_rows):
            stored = dict(self._point.decode_records(segment))
            self._cache.add(segment.row, stored)
            yield segment.row, stored

    def read_key_owners(self, index_id: int) -> Iterator[list[KeyOwner]]:
        """Yield the owner pages of a DICTIONARY index: the keys that the highest record id with them does not own."""
        first, last = max(index_id << OWNER_PAGE_BITS, 1), ((index_id + 1) << OWNER_PAGE_BITS) - 1
        start = bisect_left(self._rows, (DATABASE_PAGE, first), key=_get_page)
        rows = self._rows[start : bisect_right(self._rows, (DATABASE_PAGE, last), key=_get_page)]
        return map(self._point.decode_key_owners, self._point.read_segments(rows))


def _select_page(rows: list[SegmentRow], page: tuple[int, int]) -> list[SegmentRow]:
    """Return the rows of one page, given its record cluster and number, among the rows of one database."""
    return rows[bisect_left(rows, page, key=_get_page) : bisect_right(rows, page, key=_get_page)]


def _summarise_page(rows: list[SegmentRow]) -> PageSummary:
    digest = rows[0].digest if len(rows) == 1 else compute_digest(b"".join(row.digest for row in rows))
    return PageSummary(rows[0].cluster, rows[0].page, digest, sum(row.records for row in rows))


def _build_record(cluster: int, key: bytes, value: bytes) -> Record:
    version, kind = STORED_HEADER.unpack_from(value)
    return Record(
        cluster=cluster, position=int.from_bytes(key), version=version, kind=kind, body=value[STORED_HEADER.size :]
    )


class _SegmentCache:
    """The stored records of the segments that were used last, up to CACHE_BYTES."""

    def __init__(self) -> None:
        self._segments: OrderedDict[SegmentRow, dict[bytes, bytes]] = OrderedDict()
        self._bytes = 0
        self._lock = threading.Lock()

    def get(self, row: SegmentRow) -> dict[bytes, bytes] | None:
        with self._lock:
            if row in self._segments:
                self._segments.move_to_end(row)
            return self._segments.get(row)

    def add(self, row: SegmentRow, stored: dict[bytes, bytes]) -> None:
        with self._lock:
            if row not in self._segments:
                self._segments[row] = stored
                self._bytes += self._estimate_bytes(row)
            while self._bytes > CACHE_BYTES:
                self._bytes -= self._estimate_bytes(self._segments.popitem(last=False)[0])

    @staticmethod
    def _estimate_bytes(row: SegmentRow) -> int:
        return row.raw_length + row.records * _CACHED_RECORD_BYTES


def read_checked_table(repository: Repository, manifest: Manifest) -> PageTable:
    """Return the page table of a snapshot, after comparing it with the manifest.

    Raises:
        DamagedObject: the table is missing or was changed, or does not match the manifest.
    """
    table = repository.read_table(manifest)
    name = storage.format_table_name(manifest.table.digest)
    if compute_table_content_id(table) != manifest.content_id:
        raise repository.build_damage_error(name, f"its pages do not make the content id {manifest.content_id}")
    if {pack.digest for pack in manifest.packs} != {pack.hex() for pack in table.packs}:
        raise repository.build_damage_error(name, "it lists other packs than the manifest")
    if [(database.name, database.id) for database in table.databases] != [
        (database.name, database.id) for database in manifest.databases
    ]:
        raise repository.build_damage_error(name, "it lists other databases than the manifest")
    record_counts: Counter[int] = Counter()
    for row in table.rows:
        record_counts[row.database] += row.records
    if [record_counts[number] for number in range(len(table.databases))] != [
        database.records for database in manifest.databases
    ]:
        raise repository.build_damage_error(name, "it counts other records than the manifest")
    if manifest.records_checksum and digest_tallies(tally_table(table)) != manifest.records_checksum:
        raise repository.build_damage_error(name, f"its pages do not make the checksum {manifest.records_checksum}")
    return table
