"""Reads and checks segments and whole snapshots, and returns the records of a snapshot as a scan.

Each pack is checked as a whole once, and each segment whenever it is read.
"""

from __future__ import annotations

import struct
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass

from quiesce.errors import UnknownDatabase
from quiesce.v1.database_pb2 import Database
from quiesce.v1.record_pb2 import Record, ScanResponse
from quiesce_core._native import segment_checksum, segment_rows
from quiesce_core.repository import storage
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.users import read_user_table
from quiesce_core.snapshot.checksums import digest_tallies, tally_table
from quiesce_core.snapshot.containers import MalformedObject, compute_digest, decompress
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    MAX_PAGE_BYTES,
    KeyOwner,
    PageTable,
    SegmentRow,
    compute_table_content_id,
    decode_database_page,
    decode_key_owners,
    parse_record_count,
)


class SegmentReader:
    """Reads the segments of one snapshot in any order. `bytes_read` counts the bytes read from the repository.

    Without `whole_packs`, only the segments that are read must be undamaged. Each is then a request of its own.
    """

    def __init__(
        self, repository: Repository, manifest: Manifest, table: PageTable, *, whole_packs: bool = True
    ) -> None:
        self._whole_packs = whole_packs
        self._repository = repository
        self._table = table
        self._table_name = storage.format_table_name(manifest.table.digest)
        self._pack_digests = [pack.hex() for pack in table.packs]
        self._pack_sizes = {pack.digest: pack.size for pack in manifest.packs}
        self._pack_cache: OrderedDict[int, bytes] = OrderedDict()
        self._verified_packs: set[int] = set()
        self.bytes_read = 0

    def read(self, row: SegmentRow) -> bytes:
        """Return the raw bytes of the segment in `row`.

        Raises:
            DamagedObject: its pack is missing or was changed, or the segment does not match its digest or checksum.
        """
        name = storage.format_pack_name(self._pack_digests[row.pack])
        frame = self._read_frame(name, row)
        try:
            raw = decompress(frame, row.raw_length)
        except MalformedObject as error:
            raise self._repository.build_damage_error(name, f"at byte {row.offset}: {error}") from error
        if compute_digest(raw) != row.digest:
            raise self._repository.build_damage_error(name, f"the segment at byte {row.offset} does not fit its digest")
        if row.checksum:
            self._check_checksum(name, row, raw)
        return raw

    def _check_checksum(self, pack_name: str, row: SegmentRow, raw: bytes) -> None:
        try:
            checksum = segment_checksum(row.page, raw)
        except ValueError as error:
            raise self._repository.build_damage_error(pack_name, f"at byte {row.offset}: {error}") from error
        if checksum != row.checksum:
            detail = f"the records of page {row.page} in record cluster {row.cluster} do not fit their checksum"
            raise self._repository.build_damage_error(self._table_name, detail)

    def read_database(self, database_number: int) -> Database:
        """Return the definition of the database with this number in the page table. Its id is 0.

        Raises:
            DamagedObject: the page of the database is missing, was changed, or belongs to another database.
        """
        name = self._table.databases[database_number].name
        rows = [row for row in self._table.rows if row.sort_key[:3] == (database_number, DATABASE_PAGE, 0)]
        if not rows:
            raise self._repository.build_damage_error(self._table_name, f"it has no page for database {name}")
        if (length := sum(row.raw_length for row in rows)) > MAX_PAGE_BYTES:
            detail = f"the page of database {name} has {length} bytes, and the limit is {MAX_PAGE_BYTES}"
            raise self._repository.build_damage_error(self._table_name, detail)
        try:
            database = decode_database_page(b"".join(map(self.read, rows)))
        except MalformedObject as error:
            pack = storage.format_pack_name(self._pack_digests[rows[0].pack])
            raise self._repository.build_damage_error(pack, f"at byte {rows[0].offset}: {error}") from error
        if database.name != name:
            raise self._repository.build_damage_error(
                self._table_name, f"the page of database {name} is that of {database.name}"
            )
        return database

    def read_key_owners(self, row: SegmentRow) -> list[KeyOwner]:
        """Return the content of the owner page in `row`.

        Raises:
            DamagedObject: the page is missing or was changed.
        """
        try:
            return decode_key_owners(self.read(row))
        except MalformedObject as error:
            pack = storage.format_pack_name(self._pack_digests[row.pack])
            raise self._repository.build_damage_error(pack, f"at byte {row.offset}: {error}") from error

    def _read_frame(self, pack_name: str, row: SegmentRow) -> bytes:
        pack_data = self._pack_cache.get(row.pack)
        if pack_data is None and (row.pack in self._verified_packs or not self._whole_packs):
            # A checked pack may no longer be in memory. To read it whole for each segment would take too long.
            try:
                frame = self._repository.objects.get_range(pack_name, row.offset, row.stored_length)
            except FileNotFoundError:
                raise self._repository.build_damage_error(pack_name, "it is missing") from None
            self.bytes_read += len(frame)
            return frame
        if pack_data is None:
            pack_data = self._load_pack(pack_name, row.pack)
        self._pack_cache.move_to_end(row.pack)
        return pack_data[row.offset : row.offset + row.stored_length]

    def _load_pack(self, pack_name: str, pack_number: int) -> bytes:
        pack_digest = self._pack_digests[pack_number]
        data = self._repository.get_verified(pack_name, pack_digest, self._pack_sizes[pack_digest])
        self.bytes_read += len(data)
        self._verified_packs.add(pack_number)
        self._pack_cache[pack_number] = data
        if len(self._pack_cache) > _MAX_CACHED_PACKS:
            self._pack_cache.popitem(last=False)
        return data


# The number of whole packs kept in memory. The rows of successive pages are mostly in one pack, or in few.
_MAX_CACHED_PACKS = 3


@dataclass(frozen=True, slots=True)
class VerifyProgress:
    """The progress of a check. `bytes_read` counts the bytes read from the repository."""

    pages_total: int
    pages_done: int
    bytes_read: int


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The result of a check that found no damage."""

    manifest: Manifest
    segments: int
    packs: int
    records: int
    bytes_read: int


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


def verify_snapshot(
    repository: Repository, snapshot_id: str, progress: Callable[[VerifyProgress], None] | None = None
) -> VerifyReport:
    """Check a snapshot. `latest` is accepted as in `Repository.find_snapshot`.

    `progress` is called after each segment. It may raise an error to stop the check.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        DamagedObject: an object is missing, or any byte of it was changed. The error names the object.
    """
    manifest = repository.find_snapshot(snapshot_id)
    table = read_checked_table(repository, manifest)
    read_user_table(repository, manifest)
    reader = SegmentReader(repository, manifest, table)
    # Read in the order of the packs, so that each pack is read only once.
    rows = sorted(table.rows, key=lambda row: (row.pack, row.offset))
    for done, row in enumerate(rows, 1):
        raw = reader.read(row)
        if row.cluster != DATABASE_PAGE:
            _check_record_count(repository, table, row, raw)
        elif row.page:
            reader.read_key_owners(row)
        if progress is not None:
            progress(VerifyProgress(len(rows), done, reader.bytes_read))
    for number in range(len(table.databases)):
        reader.read_database(number)
    return VerifyReport(manifest, len(rows), len(table.packs), sum(row.records for row in rows), reader.bytes_read)


def _check_record_count(repository: Repository, table: PageTable, row: SegmentRow, raw: bytes) -> None:
    name = storage.format_pack_name(table.packs[row.pack].hex())
    try:
        record_count = parse_record_count(raw)
    except MalformedObject as error:
        raise repository.build_damage_error(name, f"at byte {row.offset}: {error}") from error
    if record_count != row.records:
        raise repository.build_damage_error(
            name, f"the segment at byte {row.offset} holds {record_count} records, not {row.records}"
        )


# Native code returns the records of a segment as a node stores them: docs/formats/node-directory.md.
_CLUSTER = struct.Struct(">IH")
_HEADER = struct.Struct(">IB")


class SnapshotContents:
    """The databases of one snapshot. No cluster is needed to read them."""

    def __init__(self, repository: Repository, manifest: Manifest) -> None:
        """Read the page table. Raises DamagedObject if it is damaged."""
        self._repository = repository
        self._log_index = manifest.log_position.index
        self._table = read_checked_table(repository, manifest)
        self._reader = SegmentReader(repository, manifest, self._table)

    async def scan_packed(self, database: str) -> AsyncIterator[bytes]:
        """Yield a database as serialized ScanResponse messages: its definition, and all records in order.

        Raises:
            UnknownDatabase: the snapshot has no such database.
            DamagedObject: a pack is missing or was changed.
        """
        for message in self._iter_scan_responses(database):
            yield message.SerializeToString()

    def _iter_scan_responses(self, database_name: str) -> Iterator[ScanResponse]:
        number = next((n for n, database in enumerate(self._table.databases) if database.name == database_name), None)
        if number is None:
            raise UnknownDatabase(database=database_name)
        rows = [row for row in self._table.rows if row.database == number and row.cluster != DATABASE_PAGE]
        definition = self._reader.read_database(number)
        definition.id = self._table.databases[number].id
        definition.ClearField("allocation")
        counts: Counter[int] = Counter()
        for row in rows:
            counts[row.cluster] += row.records
        for cluster in definition.clusters:
            cluster.records = counts[cluster.id]
        yield ScanResponse(index=self._log_index, database=definition)
        for row in rows:
            yield ScanResponse(index=self._log_index, records=self._iter_records(row))

    def _iter_records(self, row: SegmentRow) -> Iterator[Record]:
        try:
            stored_rows = segment_rows(_CLUSTER.pack(0, row.cluster), row.page, self._reader.read(row))
        except ValueError as error:
            pack = storage.format_pack_name(self._table.packs[row.pack].hex())
            raise self._repository.build_damage_error(pack, f"at byte {row.offset}: {error}") from error
        for key, value in stored_rows:
            version, kind = _HEADER.unpack_from(value)
            position = int.from_bytes(key[_CLUSTER.size :], "big")
            yield Record(cluster=row.cluster, position=position, version=version, kind=kind, body=value[_HEADER.size :])
