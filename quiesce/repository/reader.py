"""Reads and checks segments and whole snapshots, and returns the records of a snapshot as a scan.

Each pack is checked as a whole once, and each segment whenever it is read.
"""

from __future__ import annotations

import struct
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass

from quiesce._native import segment_checksum, segment_rows
from quiesce.errors import UnknownDatabase
from quiesce.repository import storage
from quiesce.repository.repository import Repository
from quiesce.snapshot.checksums import digest_tallies, tally_table
from quiesce.snapshot.containers import MalformedObject, decompress, digest
from quiesce.snapshot.manifest import Manifest
from quiesce.snapshot.pages import (
    DATABASE_PAGE,
    MAX_PAGE_BYTES,
    KeyOwner,
    PageTable,
    SegmentRow,
    content_id,
    decode_database_page,
    decode_key_owners,
    segment_records,
)
from quiesce.v1.database_pb2 import Database
from quiesce.v1.record_pb2 import Record, ScanResponse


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
        self._name = storage.table(manifest.table.digest)
        self._packs = [pack.hex() for pack in table.packs]
        self._sizes = {pack.digest: pack.size for pack in manifest.packs}
        self._kept: OrderedDict[int, bytes] = OrderedDict()
        self._checked: set[int] = set()
        self.bytes_read = 0

    def read(self, row: SegmentRow) -> bytes:
        """Return the raw bytes of the segment in `row`.

        Raises:
            DamagedObject: its pack is missing or was changed, or the segment does not match its digest or checksum.
        """
        name = storage.pack(self._packs[row.pack])
        frame = self._frame(name, row)
        try:
            raw = decompress(frame, row.raw_length)
        except MalformedObject as error:
            raise self._repository.damaged(name, f"at byte {row.offset}: {error}") from error
        if digest(raw) != row.digest:
            raise self._repository.damaged(name, f"the segment at byte {row.offset} does not fit its digest")
        if row.checksum:
            self._check_checksum(name, row, raw)
        return raw

    def _check_checksum(self, pack_name: str, row: SegmentRow, raw: bytes) -> None:
        try:
            checksum = segment_checksum(row.page, raw)
        except ValueError as error:
            raise self._repository.damaged(pack_name, f"at byte {row.offset}: {error}") from error
        if checksum != row.checksum:
            detail = f"the records of page {row.page} in record cluster {row.cluster} do not fit their checksum"
            raise self._repository.damaged(self._name, detail)

    def read_database(self, number: int) -> Database:
        """Return the definition of the database with this number in the page table. Its id is 0.

        Raises:
            DamagedObject: the page of the database is missing, was changed, or belongs to another database.
        """
        name = self._table.databases[number].name
        rows = [row for row in self._table.rows if row.place[:3] == (number, DATABASE_PAGE, 0)]
        if not rows:
            raise self._repository.damaged(self._name, f"it has no page for database {name}")
        if (length := sum(row.raw_length for row in rows)) > MAX_PAGE_BYTES:
            detail = f"the page of database {name} has {length} bytes, and the limit is {MAX_PAGE_BYTES}"
            raise self._repository.damaged(self._name, detail)
        try:
            database = decode_database_page(b"".join(map(self.read, rows)))
        except MalformedObject as error:
            pack = storage.pack(self._packs[rows[0].pack])
            raise self._repository.damaged(pack, f"at byte {rows[0].offset}: {error}") from error
        if database.name != name:
            raise self._repository.damaged(self._name, f"the page of database {name} is that of {database.name}")
        return database

    def read_key_owners(self, row: SegmentRow) -> list[KeyOwner]:
        """Return the content of the owner page in `row`.

        Raises:
            DamagedObject: the page is missing or was changed.
        """
        try:
            return decode_key_owners(self.read(row))
        except MalformedObject as error:
            pack = storage.pack(self._packs[row.pack])
            raise self._repository.damaged(pack, f"at byte {row.offset}: {error}") from error

    def _frame(self, name: str, row: SegmentRow) -> bytes:
        kept = self._kept.get(row.pack)
        if kept is None and (row.pack in self._checked or not self._whole_packs):
            # A checked pack may no longer be in memory. To read it whole for each segment would take too long.
            try:
                frame = self._repository.objects.get_range(name, row.offset, row.stored_length)
            except FileNotFoundError:
                raise self._repository.damaged(name, "it is missing") from None
            self.bytes_read += len(frame)
            return frame
        if kept is None:
            kept = self._whole(name, row.pack)
        self._kept.move_to_end(row.pack)
        return kept[row.offset : row.offset + row.stored_length]

    def _whole(self, name: str, pack: int) -> bytes:
        pack_digest = self._packs[pack]
        data = self._repository.get_digested(name, pack_digest, self._sizes[pack_digest])
        self.bytes_read += len(data)
        self._checked.add(pack)
        self._kept[pack] = data
        if len(self._kept) > _KEPT_PACKS:
            self._kept.popitem(last=False)
        return data


# The number of whole packs kept in memory. The rows of successive pages are mostly in one pack, or in few.
_KEPT_PACKS = 3


@dataclass(frozen=True, slots=True)
class VerifyStep:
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


def check_table(repository: Repository, manifest: Manifest) -> PageTable:
    """Return the page table of a snapshot, after comparing it with the manifest.

    Raises:
        DamagedObject: the table is missing or was changed, or does not match the manifest.
    """
    table = repository.read_table(manifest)
    name = storage.table(manifest.table.digest)
    if content_id(table) != manifest.content_id:
        raise repository.damaged(name, f"its pages do not make the content id {manifest.content_id}")
    if {pack.digest for pack in manifest.packs} != {pack.hex() for pack in table.packs}:
        raise repository.damaged(name, "it lists other packs than the manifest")
    if [(d.name, d.id) for d in table.databases] != [(d.name, d.id) for d in manifest.databases]:
        raise repository.damaged(name, "it lists other databases than the manifest")
    counted: Counter[int] = Counter()
    for row in table.rows:
        counted[row.database] += row.records
    if [counted[number] for number in range(len(table.databases))] != [d.records for d in manifest.databases]:
        raise repository.damaged(name, "it counts other records than the manifest")
    if manifest.records_checksum and digest_tallies(tally_table(table)) != manifest.records_checksum:
        raise repository.damaged(name, f"its pages do not make the checksum {manifest.records_checksum}")
    return table


def verify_snapshot(
    repository: Repository, snapshot_id: str, progress: Callable[[VerifyStep], None] | None = None
) -> VerifyReport:
    """Check a snapshot. `latest` is accepted as in `Repository.find`.

    `progress` is called after each segment. It may raise an error to stop the check.

    Raises:
        UnknownSnapshot: no snapshot has this id.
        DamagedObject: an object is missing, or any byte of it was changed. The error names the object.
    """
    manifest = repository.find(snapshot_id)
    table = check_table(repository, manifest)
    reader = SegmentReader(repository, manifest, table)
    # Read in the order of the packs, so that each pack is read only once.
    rows = sorted(table.rows, key=lambda row: (row.pack, row.offset))
    for done, row in enumerate(rows, 1):
        raw = reader.read(row)
        if row.cluster != DATABASE_PAGE:
            _check_count(repository, table, row, raw)
        elif row.page:
            reader.read_key_owners(row)
        if progress is not None:
            progress(VerifyStep(len(rows), done, reader.bytes_read))
    for number in range(len(table.databases)):
        reader.read_database(number)
    return VerifyReport(manifest, len(rows), len(table.packs), sum(row.records for row in rows), reader.bytes_read)


def _check_count(repository: Repository, table: PageTable, row: SegmentRow, raw: bytes) -> None:
    name = storage.pack(table.packs[row.pack].hex())
    try:
        found = segment_records(raw)
    except MalformedObject as error:
        raise repository.damaged(name, f"at byte {row.offset}: {error}") from error
    if found != row.records:
        raise repository.damaged(name, f"the segment at byte {row.offset} holds {found} records, not {row.records}")


# Native code returns the records of a segment as a node stores them: docs/formats/node-directory.md.
_CLUSTER = struct.Struct(">IH")
_HEADER = struct.Struct(">IB")


class SnapshotContents:
    """The databases of one snapshot. No cluster is needed to read them."""

    def __init__(self, repository: Repository, manifest: Manifest) -> None:
        """Read the page table. Raises DamagedObject if it is damaged."""
        self._repository = repository
        self._index = manifest.log_position.index
        self._table = check_table(repository, manifest)
        self._reader = SegmentReader(repository, manifest, self._table)

    async def scan_packed(self, database: str) -> AsyncIterator[bytes]:
        """Yield a database as serialized ScanResponse messages: its definition, and all records in order.

        Raises:
            UnknownDatabase: the snapshot has no such database.
            DamagedObject: a pack is missing or was changed.
        """
        for message in self._messages(database):
            yield message.SerializeToString()

    def _messages(self, name: str) -> Iterator[ScanResponse]:
        number = next((n for n, found in enumerate(self._table.databases) if found.name == name), None)
        if number is None:
            raise UnknownDatabase(database=name)
        rows = [row for row in self._table.rows if row.database == number and row.cluster != DATABASE_PAGE]
        definition = self._reader.read_database(number)
        definition.id = self._table.databases[number].id
        definition.ClearField("allocation")
        counts: Counter[int] = Counter()
        for row in rows:
            counts[row.cluster] += row.records
        for cluster in definition.clusters:
            cluster.records = counts[cluster.id]
        yield ScanResponse(index=self._index, database=definition)
        for row in rows:
            yield ScanResponse(index=self._index, records=self._records(row))

    def _records(self, row: SegmentRow) -> Iterator[Record]:
        try:
            stored = segment_rows(_CLUSTER.pack(0, row.cluster), row.page, self._reader.read(row))
        except ValueError as error:
            pack = storage.pack(self._table.packs[row.pack].hex())
            raise self._repository.damaged(pack, f"at byte {row.offset}: {error}") from error
        for key, value in stored:
            version, kind = _HEADER.unpack_from(value)
            position = int.from_bytes(key[_CLUSTER.size :], "big")
            yield Record(cluster=row.cluster, position=position, version=version, kind=kind, body=value[_HEADER.size :])
