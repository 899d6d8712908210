"""Reads the data at a recovery point, without a cluster. Restore, verify, export, query, diff and recover all use it.

A snapshot stores records in pages, and each page in one or more segments. Its page table has one "row" per segment,
which locates the segment in a pack. `RecoveryPoint.open_database` returns a database from which callers can read
whole pages or single records. Every segment is verified against its digest and checksum before it is returned.

A point that includes archived changes after the snapshot offers the same interface. Its changed pages are merged
into a temporary file when they are first needed. The node's state machine is not used for this, because even a
small query would then have to build a complete store. A restore needs no such copy: its workers merge the pages of
`list_record_pages` as they load them, and `complete_rows` verifies the result.
"""

import struct
import threading
from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby, islice, tee
from operator import attrgetter
from pathlib import Path

from msgspec.structs import replace

from quiesce.caching import cached_attribute
from quiesce.errors import (
    ChangesDoNotFit,
    DamagedObject,
    DatabaseNotAtPoint,
    DatabaseNotInSnapshot,
    InvalidRequest,
    QuiesceError,
    SnapshotDeleted,
)
from quiesce.records.changes import ChangePosition
from quiesce.records.point_database import PageSummary
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import Record
from quiesce_core._native import segment_rows
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.removal import has_snapshot, pin_while_reading
from quiesce_core.repository.repository import Repository
from quiesce_core.repository.snapshots.changed_pages import ChangedPage, needs_snapshot
from quiesce_core.repository.snapshots.pack_reads import PackFetcher, Segment
from quiesce_core.repository.snapshots.point_pages import PointPage, join_record_pages
from quiesce_core.repository.snapshots.replay import ChangeReplay, ReplayedDatabase
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.checksums import RecordTally, describe_differences, digest_tallies, tally_table
from quiesce_core.snapshot.containers import MalformedObject, compress, compute_digest, unpack_segment
from quiesce_core.snapshot.manifest import Manifest, SnapshotContent
from quiesce_core.snapshot.pages import (
    DATABASE_PAGE,
    MAX_PAGE_BYTES,
    PAGE_POSITIONS,
    STORED_HEADER,
    KeyOwner,
    PageTable,
    SegmentRow,
    TableDatabase,
    compute_table_content_id,
    decode_database_page,
    decode_key_owners,
    describe_segment,
    encode_database_page,
    encode_database_segments,
    get_id_allocation,
)

# The size of each recovery point's segment cache, which `get_records` uses.
CACHE_BYTES = 32 << 20
# The estimated memory overhead of each cached record.
_CACHED_RECORD_BYTES = 128
# Native code returns records in the node's storage format (docs/formats/node-directory.md). Keys end with the position.
_POSITION = struct.Struct(">Q")
# The pack number of a row whose frame is in the temporary file of merged changes.
_MERGED = -1
_CHANGES_PER_PROGRESS = 32
# Pages are identified by (record cluster, page number). This page holds the database definition.
_DEFINITION = DATABASE_PAGE, 0
_get_page = attrgetter("cluster", "page")


class RecoveryPoint:
    """A restorable state: a snapshot plus the archived changes up to a position. Instances are thread-safe.

    Args:
        repository: contains the snapshot and the changes.
        manifest: the snapshot to start from.
        until: a position from `resolve_target`, or None for the snapshot alone. The constructor reads all changes
            up to this position, which can take a long time.
        is_pinned: whether the caller has pinned the snapshot, and thereby the changes (see `pin_base_snapshot`).
            If not, reads raise SnapshotDeleted instead of DamagedObject when the snapshot has been deleted.
        on_progress: called frequently while changes are read or merged. It may raise an error to cancel.
        temporary_directory: where changed records are spilled. Defaults to the system's temporary directory.
        max_change_bytes: the maximum total size of the changed records, or None for no limit.
        only_database: if set, the caller may open only this database. Changed records in other databases are then
            discarded, and do not count towards `max_change_bytes`.
        table: the page table from another point with the same snapshot, to avoid downloading and storing it twice.

    Attributes:
        snapshot: the manifest of the snapshot. `table` is its page table.
        manifest: describes the state at the position (see `ChangeReplay.finish`). Without changes it is `snapshot`.
        position: the position of the state.
        account_changes: the latest change to each user since the snapshot. Only a restore may use them.

    Raises:
        DamagedObject: the page table or a change file is missing or corrupt.
        InvalidRequest: the snapshot is newer than `until`, or does not contain all databases.
        The errors of `Archive.read_changes` and of `ChangeReplay`.
    """

    def __init__(
        self,
        repository: Repository,
        manifest: Manifest,
        *,
        until: ChangePosition | None = None,
        is_pinned: bool = True,
        on_progress: Callable[[], None] = lambda: None,
        temporary_directory: Path | None = None,
        max_change_bytes: int | None = None,
        only_database: str = "",
        table: PageTable | None = None,
    ) -> None:
        """Load the snapshot's page table, and replay the archived changes up to `until` if it is set.

        Both steps read from the repository, and the replay can take a long time. It spills up to `max_change_bytes`
        of changed records to `temporary_directory`. The class docstring describes the other arguments.
        """
        self._is_pinned = is_pinned
        self.on_progress = on_progress
        self.repository = repository
        # `snapshot` never changes. A replay advances `manifest` and `position` to the state at `until`.
        self.snapshot = manifest
        self.manifest = manifest
        self.position = ChangePosition(manifest.log_position.index)
        self.table = table or read_checked_table(repository, manifest)
        self._fetcher = PackFetcher(repository, manifest, self.table)
        self._cache = _SegmentCache()

        # Keep the factory, because the replay starts over if `only_database` was filled under another name.
        self._create_replay = partial(ChangeReplay, manifest, temporary_directory, max_change_bytes)
        self._replay = self._create_replay()
        # By name: the databases that changed after the snapshot, and their page table rows once they are merged.
        self._changed: dict[str, ReplayedDatabase] = {}
        self._merged_rows: dict[str, list[SegmentRow]] = {}
        self._merge_lock = threading.Lock()
        if until is not None and until != self.position:
            self._apply_changes(until, only_database)
        self.account_changes = self._replay.accounts.values()

    def _apply_changes(self, until: ChangePosition, only_database: str) -> None:
        """Advance this point from the snapshot to `until`. Pages are merged later, on first use."""
        snapshot = self.snapshot
        if until < self.position or not snapshot.complete:
            problem = "was taken after that position" if snapshot.complete else "contains only some databases"
            raise InvalidRequest(
                detail=f"cannot restore log position {until} from snapshot {snapshot.snapshot_id}: it {problem}"
            )

        replay = self._replay_changes(until, lambda database: only_database in ("", database.name))
        selected = next((database for database in replay.databases.values() if database.name == only_database), None)
        if selected is not None and selected.is_incomplete:
            # An import or a recovery filled the database under another name. Now that its id is known, replay again.
            replay = self._replay_changes(until, lambda database: database.id == selected.id)
        self._replay = replay
        self.manifest = replay.finish(until)
        self.position = until
        self._changed = {database.name: database for database in replay.databases.values() if database.is_changed}

    def _replay_changes(self, until: ChangePosition, is_needed: Callable[[ReplayedDatabase], bool]) -> ChangeReplay:
        replay = self._create_replay(is_needed)
        replay.begin(self.table)
        archive = Archive(self.repository, self.snapshot.timeline_id)
        with archive.explain_damage(self.snapshot):
            archive.check_base(self.snapshot)
            for count, change in enumerate(archive.read_changes(self.position, until, with_secrets=True)):
                replay.apply(change)
                if count % _CHANGES_PER_PROGRESS == 0:
                    self.on_progress()
        return replay

    @property
    def has_changes(self) -> bool:
        """Whether the position is after the snapshot."""
        return self.position != ChangePosition(self.snapshot.log_position.index)

    def list_differing_databases(self, table: PageTable, own_rows: Callable[[str], list[SegmentRow]]) -> list[str]:
        """Return the names of the databases whose pages in `table` differ from the rows that `own_rows` returns.

        The key owner pages of a changed database are skipped, because only a node's store can build them. So are
        those of an index that was being built, because a restore omits that index.
        """
        rows_by_number = {number: list(rows) for number, rows in groupby(table.rows, attrgetter("database"))}

        def list_digests(name: str, rows: Iterable[SegmentRow]) -> list[object]:
            compared = (row for row in rows if row.is_content and not (row.has_key_owners and name in self._changed))
            return [(row.cluster, row.page, row.segment, row.digest) for row in compared]

        differing_names = []
        for number, database in enumerate(table.databases):
            name = database.name
            if list_digests(name, rows_by_number.get(number, ())) != list_digests(name, own_rows(name)):
                differing_names.append(name)
        return differing_names

    @property
    def bytes_read(self) -> int:
        """The number of bytes that were fetched from packs so far."""
        return self._fetcher.bytes_read

    def open_database(self, name: str) -> SnapshotDatabase:
        """Open a database for reading. This fetches only its definition.

        Raises:
            DatabaseNotInSnapshot: the snapshot contains no such database.
            DamagedObject: the definition is missing or corrupt.
        """
        [database] = self.open_databases([name])
        return database

    def open_databases(self, names: Iterable[str]) -> Iterator[SnapshotDatabase]:
        """Like `open_database` for several databases, prefetching their definitions."""
        rows_by_name = {name: self.list_snapshot_rows(name) for name in names}
        # Fetch only the definitions that no archived change has replaced. The loop below consumes them in order.
        definition_rows: list[SegmentRow] = []
        for name, rows in rows_by_name.items():
            if name not in self._changed or self._changed[name].definition is None:
                definition_rows += _select_page(rows, _DEFINITION)
        segments = self.read_segments(definition_rows)

        for name, rows in rows_by_name.items():
            changed = self._changed.get(name)
            if changed is None:
                yield SnapshotDatabase(self, self._read_definition(name, rows, segments), rows, self._cache)
            else:
                last_definition = changed.definition or self._read_definition(name, rows, segments)
                definition = self._complete_definition(changed, last_definition)
                yield _ChangedDatabase(self, definition, rows, self._cache, changed)

    def _complete_definition(self, changed: ReplayedDatabase, last_definition: Database) -> Database:
        """Return the definition that a snapshot at this position would contain, with up-to-date counters."""
        try:
            definition = decode_database_page(encode_database_page(last_definition))
        except MalformedObject as error:
            raise ChangesDoNotFit(snapshot_id=self.snapshot.snapshot_id, detail=error) from error
        definition.id = changed.id
        definition.allocation.CopyFrom(get_id_allocation(last_definition))
        for cluster in definition.clusters:
            cluster.next_position = changed.next_positions.get(cluster.id, cluster.next_position)
            cluster.records = changed.tallies.get(cluster.id, RecordTally()).records
        return definition

    def _read_definition(self, name: str, rows: list[SegmentRow], segments: Iterator[Segment]) -> Database:
        """Decode and validate a database's definition, and fill in its id and record counts from the page table.

        `rows` are all page table rows of the database. The definition page must be next in `segments`.
        """
        page_rows = _select_page(rows, _DEFINITION)
        if not page_rows:
            raise self._fetcher.build_table_error(f"it has no page for database {name}")
        length = sum(row.raw_length for row in page_rows)
        if length > MAX_PAGE_BYTES:
            detail = f"the page of database {name} is {length} bytes long, but the limit is {MAX_PAGE_BYTES}"
            raise self._fetcher.build_table_error(detail)
        try:
            definition = decode_database_page(b"".join(segment.raw for segment in islice(segments, len(page_rows))))
        except MalformedObject as error:
            raise self.build_segment_error(page_rows[0], error) from error
        if definition.name != name:
            raise self._fetcher.build_table_error(
                f"the page listed for database {name} belongs to database {definition.name}"
            )

        definition.id = self.table.databases[rows[0].database].id
        if not definition.HasField("allocation"):
            # The snapshot did not store the next record cluster and index ids, so derive them from the ids in use.
            definition.allocation.CopyFrom(get_id_allocation(definition))
        clusters = {cluster.id: cluster for cluster in definition.clusters}
        for row in rows:
            if row.cluster in clusters:
                clusters[row.cluster].records += row.records
            elif row.cluster != DATABASE_PAGE:
                detail = f"it lists records in record cluster {row.cluster}, which does not exist in database {name}"
                raise self._fetcher.build_table_error(detail)
        return definition

    def list_rows(self, name: str) -> list[SegmentRow]:
        """Return a database's page table rows at this point, for `read_segments`. Ignore their `database` field.

        The first call merges the database's changes, and verifies the result against the nodes' checksums. The rows
        of a changed database do not include key owner pages; use key_owners.py instead.

        Raises:
            DatabaseNotInSnapshot, DamagedObject: as in `open_database`.
            ChangesDoNotFit: the checksums differ.
        """
        if name not in self._changed:
            return self.list_snapshot_rows(name)
        with self._merge_lock:
            if name not in self._merged_rows:
                self._merged_rows[name] = self.complete_rows(name, self._merge_changed_pages(name))
            return self._merged_rows[name]

    def list_snapshot_rows(self, name: str) -> list[SegmentRow]:
        """Return the snapshot's unmerged rows for the database that is called `name` at this point.

        The rows of record clusters that were dropped after the snapshot are omitted.
        """
        if all(database.name != name for database in self.manifest.databases):
            if self.has_changes:
                raise DatabaseNotAtPoint(database=name, position=self.position)
            raise DatabaseNotInSnapshot(database=name, snapshot_id=self.snapshot.snapshot_id)
        if (changed := self._changed.get(name)) is not None:
            if changed.is_incomplete:
                raise AssertionError(f"this recovery point was not opened for database {name}")
            name = changed.snapshot_name
        dropped_clusters = changed.dropped_clusters if changed else ()
        return [row for row in self.list_table_rows(name) if row.cluster not in dropped_clusters]

    def list_table_rows(self, snapshot_name: str) -> list[SegmentRow]:
        """Return all rows of the database that had this name in the snapshot, if there was one."""
        number = next((n for n, database in enumerate(self.table.databases) if database.name == snapshot_name), None)
        if number is None:
            return []
        start = bisect_left(self.table.rows, number, key=lambda row: row.database)
        end = bisect_right(self.table.rows, number, key=lambda row: row.database)
        return self.table.rows[start:end]

    def read_snapshot_definition(self, snapshot_name: str) -> Database:
        """Return the definition of a database in the snapshot, without later changes. Raises DamagedObject."""
        rows = self.list_table_rows(snapshot_name)
        return self._read_definition(snapshot_name, rows, self.read_segments(_select_page(rows, _DEFINITION)))

    def find_changes(self, name: str) -> ReplayedDatabase | None:
        """Return what has changed in a database after the snapshot, or None if nothing has."""
        return self._changed.get(name)

    def list_record_pages(self, name: str) -> list[PointPage]:
        """Describe a database's record pages in key order, without reading them. Raises DatabaseNotInSnapshot."""
        record_rows = (row for row in self.list_snapshot_rows(name) if row.cluster != DATABASE_PAGE)
        changes = self._changed[name].find_changed_pages() if name in self._changed else {}
        database_id = next(database.id for database in self.manifest.databases if database.name == name)
        return join_record_pages(database_id, record_rows, changes)

    def share_changes(self) -> int:
        """Return the file descriptor that a child process must inherit to merge the pages of `list_record_pages`."""
        return self._replay.file.share()

    def close(self) -> None:
        """Free the disk space of the changes now, instead of with this object. No records can be read afterwards."""
        self._replay.file.close()

    def _merge_changed_pages(self, name: str) -> list[SegmentRow]:
        """Merge a database's changed pages into the temporary file, and return their rows. No other page is read."""
        pages = [page for page in self.list_record_pages(name) if page.changes is not None]
        segments = self.read_segments(row for page in pages for row in page.rows)
        rows: list[SegmentRow] = []
        for page in pages:
            page.visit_segments(
                segments, lambda row, raw: rows.append(self._store_segment(row, raw)), self.snapshot.snapshot_id
            )
            self.on_progress()
        return rows

    def complete_rows(self, name: str, merged_rows: Iterable[SegmentRow]) -> list[SegmentRow]:
        """Return the rows that `list_rows` would, given the rows of a database's changed pages after their merge.

        Raises:
            DatabaseNotInSnapshot, DamagedObject: as in `open_database`.
            ChangesDoNotFit: the rows do not match the nodes' checksums.
        """
        snapshot_rows = self.list_snapshot_rows(name)
        if name not in self._changed:
            return snapshot_rows
        changed_pages = self._changed[name].find_changed_pages()
        rows = [row for row in snapshot_rows if row.cluster != DATABASE_PAGE and _get_page(row) not in changed_pages]
        rows += merged_rows
        for number, (raw, _) in enumerate(encode_database_segments(self.open_database(name).definition)):
            rows.append(self._store_segment(describe_segment(*_DEFINITION, number, raw), raw))

        rows = sorted((replace(row, database=0) for row in rows), key=attrgetter("sort_key"))
        self._verify_merged_rows(self._changed[name], rows)
        return rows

    def _verify_merged_rows(self, changed: ReplayedDatabase, rows: list[SegmentRow]) -> None:
        """Raise ChangesDoNotFit unless the rows have the record counts and checksums that the nodes logged."""
        computed = tally_table(PageTable([TableDatabase(changed.name, changed.id)], [], rows))
        logged = {(changed.name, cluster): tally for cluster, tally in changed.tallies.items()}
        for difference in describe_differences(computed, logged):
            detail = f"at log position {self.position}, {difference}"
            raise ChangesDoNotFit(snapshot_id=self.snapshot.snapshot_id, detail=detail)

    def _store_segment(self, row: SegmentRow, raw: bytes) -> SegmentRow:
        """Write a segment with replayed changes to the temporary file, and return its row, which now points there."""
        offset, stored_length = self._replay.file.append(compress(raw))
        return replace(row, pack=_MERGED, offset=offset, stored_length=stored_length)

    def read_segments(self, rows: Iterable[SegmentRow]) -> Iterator[Segment]:
        """Yield the verified segments for these page table rows in order, with bounded read-ahead.

        Raises:
            DamagedObject: a pack is missing, or a segment does not match its row.
        """
        rows, rows_ahead = tee(rows)
        fetched = self._fetcher.fetch_segments(row for row in rows_ahead if row.pack != _MERGED)
        with self.explain_deletion(), closing(fetched):
            for row in rows:
                yield self._read_merged(row) if row.pack == _MERGED else next(fetched)

    @contextmanager
    def explain_deletion(self) -> Iterator[None]:
        """Raise SnapshotDeleted in place of DamagedObject, if the snapshot is not pinned and has been deleted."""
        try:
            yield
        except DamagedObject:
            if not self._is_pinned:
                self.check_not_deleted()
            raise

    def _read_merged(self, row: SegmentRow) -> Segment:
        stored = self._replay.file.read((row.offset, row.stored_length))
        try:
            return Segment(row, stored, unpack_segment(stored, row.raw_length, row.digest))
        except MalformedObject as error:
            raise self.build_segment_error(row, error) from error

    def check_not_deleted(self) -> None:
        """Raise SnapshotDeleted if the snapshot is no longer in the repository."""
        if not has_snapshot(self.repository, self.manifest.snapshot_id):
            raise SnapshotDeleted(snapshot_id=self.manifest.snapshot_id, repository=self.repository.location)

    def read_records(self, rows: Iterable[SegmentRow]) -> Iterator[Record]:
        """Yield the records stored in these page table rows. Raises DamagedObject."""
        for segment in self.read_segments(rows):
            yield from (_build_record(segment.row.cluster, *stored) for stored in self.decode_records(segment))

    def read_whole_packs(self) -> Iterator[Segment]:
        """Yield all segments, pack by pack. Raises DamagedObject if any byte of a pack was changed, even if unused."""
        return self._fetcher.fetch_whole_packs()

    def decode_key_owners(self, segment: Segment) -> list[KeyOwner]:
        """Decode a segment of a key owner page. Raises DamagedObject."""
        try:
            return decode_key_owners(segment.raw)
        except MalformedObject as error:
            raise self.build_segment_error(segment.row, error) from error

    def decode_records(self, segment: Segment) -> list[tuple[bytes, bytes]]:
        """Return a segment's records as (key, value) in the node's storage format. The key is the encoded position.

        Raises:
            DamagedObject: the segment is malformed.
        """
        try:
            return segment_rows(b"", segment.row.page, segment.raw)
        except ValueError as error:
            raise self.build_segment_error(segment.row, error) from error

    def build_segment_error(self, row: SegmentRow, detail: object) -> DamagedObject:
        """Return a DamagedObject error for the pack, or the temporary file, that contains a segment."""
        if row.pack == _MERGED:
            return self.repository.build_damage_error("the temporary file of merged changes", detail)
        return self._fetcher.build_frame_error(row, detail)


class SnapshotDatabase:
    """A `PointDatabase` that reads from a repository."""

    def __init__(
        self, point: RecoveryPoint, definition: Database, rows: list[SegmentRow], cache: _SegmentCache
    ) -> None:
        self.definition = definition
        self._point = point
        self._snapshot_rows = rows
        self._cache = cache

    @cached_attribute
    def rows(self) -> list[SegmentRow]:
        """The result of `RecoveryPoint.list_rows`."""
        return self._point.list_rows(self.definition.name)

    def find_rows(self, pages: Iterable[tuple[int, int]]) -> Iterator[SegmentRow]:
        """Yield the rows of some pages, each given by its record cluster and its number."""
        return (row for page in pages for row in _select_page(self.rows, page))

    def estimate_page_bytes(self, page: tuple[int, int]) -> int:
        """Return an upper bound for the bytes that `get_records` reads from a page, without doing any I/O."""
        return sum(row.raw_length for row in _select_page(self._snapshot_rows, page))

    def list_pages(self) -> Sequence[PageSummary]:
        """Return the pages that contain records, in record id order."""
        return self._pages

    @cached_attribute
    def _pages(self) -> list[PageSummary]:
        pages = (list(rows) for (cluster, _), rows in groupby(self.rows, _get_page) if cluster != DATABASE_PAGE)
        return [_summarise_page(rows) for rows in pages]

    def read_pages(self, pages: Iterable[PageSummary]) -> Iterator[list[Record]]:
        """Yield the records of these pages, one list per segment. See `PointDatabase.read_pages`."""
        for segment in self._point.read_segments(self.find_rows(map(_get_page, pages))):
            cluster = segment.row.cluster
            yield [_build_record(cluster, key, value) for key, value in self._point.decode_records(segment)]

    def get_records(self, ids: Iterable[tuple[int, int]]) -> list[Record]:
        """Return the records that exist, in the given order. See `PointDatabase.get_records`."""
        valid_ids = ((cluster, position) for cluster, position in ids if cluster >= 0 and 0 <= position < 1 << 64)
        rids = [(cluster, _POSITION.pack(position)) for cluster, position in valid_ids]
        keys_by_page: dict[tuple[int, int], list[bytes]] = {}
        for cluster, key in rids:
            keys_by_page.setdefault((cluster, int.from_bytes(key) // PAGE_POSITIONS), []).append(key)
        values = self._read_values(keys_by_page)
        return [_build_record(*rid, values[rid]) for rid in rids if values.get(rid)]

    def _read_values(self, keys_by_page: dict[tuple[int, int], list[bytes]]) -> dict[tuple[int, bytes], bytes]:
        """Return stored records by (record cluster, key). A missing record is omitted, or has an empty value."""
        rows = [row for page in sorted(keys_by_page) for row in _select_page(self._snapshot_rows, page)]
        values: dict[tuple[int, bytes], bytes] = {}
        for row, stored in self._read_through_cache(rows):
            keys = keys_by_page[row.cluster, row.page]
            values.update(((row.cluster, key), stored[key]) for key in keys if key in stored)
        return values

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


class _ChangedDatabase(SnapshotDatabase):
    """A database that changed after the snapshot. Single records can be read without merging its pages."""

    def __init__(
        self,
        point: RecoveryPoint,
        definition: Database,
        rows: list[SegmentRow],
        cache: _SegmentCache,
        changed: ReplayedDatabase,
    ) -> None:
        super().__init__(point, definition, rows, cache)
        self._changed = changed

    def estimate_page_bytes(self, page: tuple[int, int]) -> int:
        changed_page = self._get_changed_page(*page)
        return super().estimate_page_bytes(page) + (changed_page.size_bytes if changed_page else 0)

    def _get_changed_page(self, cluster: int, page: int) -> ChangedPage | None:
        pages = self._changed.pages.get(cluster)
        return pages.spilled.get(page) if pages else None

    def _read_values(self, keys_by_page: dict[tuple[int, int], list[bytes]]) -> dict[tuple[int, bytes], bytes]:
        """Look records up in the changes first, and in the snapshot only if they are unchanged or need a base."""
        changed_values = {}
        snapshot_keys: dict[tuple[int, int], list[bytes]] = {}
        for (cluster, page), keys in keys_by_page.items():
            changed_page = self._get_changed_page(cluster, page)
            changes = changed_page.read() if changed_page else {}
            for key in keys:
                value = changes.get(int.from_bytes(key))
                if changed_page is not None and value is not None:
                    changed_values[cluster, key] = changed_page, value
                if needs_snapshot(value):
                    snapshot_keys.setdefault((cluster, page), []).append(key)
        values = super()._read_values(snapshot_keys)
        try:
            for rid, (changed_page, value) in changed_values.items():
                values[rid] = changed_page.load_value(value, values.get(rid, b""))
        except ValueError as error:
            raise ChangesDoNotFit(snapshot_id=self._point.snapshot.snapshot_id, detail=error) from error
        return values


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
    """An LRU cache of decoded segments, limited to CACHE_BYTES."""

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
                evicted_row, _ = self._segments.popitem(last=False)
                self._bytes -= self._estimate_bytes(evicted_row)

    @staticmethod
    def _estimate_bytes(row: SegmentRow) -> int:
        return row.raw_length + row.records * _CACHED_RECORD_BYTES


@contextmanager
def pin_base_snapshot(
    repository: Repository,
    snapshot: Manifest,
    reason: str,
    on_pin_failure: Callable[[QuiesceError], None] = lambda _: None,
) -> Iterator[Callable[..., RecoveryPoint]]:
    """Pin a snapshot for the `with` block, and yield a factory for recovery points that are based on it.

    The factory takes the keyword arguments of `RecoveryPoint`, for example `open_point(until=position)`. A read-only
    repository is read without a pin. Raises the same errors as `pin_while_reading`.
    """
    failures: list[QuiesceError] = []
    with pin_while_reading(repository, snapshot.snapshot_id, reason, on_pin_failure=failures.append):
        if failures:
            on_pin_failure(failures[0])
        yield partial(RecoveryPoint, repository, snapshot, is_pinned=not failures)


def read_checked_table(repository: Repository, manifest: SnapshotContent) -> PageTable:
    """Read a snapshot's page table, and verify that it is consistent with the manifest.

    Raises:
        DamagedObject: the table is missing or corrupt, or does not match the manifest.
    """
    table = repository.read_table(manifest)
    name = storage.format_table_name(manifest.table.digest)
    if compute_table_content_id(table) != manifest.content_id:
        raise repository.build_damage_error(name, f"its pages do not match the content id {manifest.content_id}")
    if {pack.digest for pack in manifest.packs} != {pack.hex() for pack in table.packs}:
        raise repository.build_damage_error(name, "its packs do not match the manifest")

    table_databases = [(database.name, database.id) for database in table.databases]
    if table_databases != [(database.name, database.id) for database in manifest.databases]:
        raise repository.build_damage_error(name, "its databases do not match the manifest")

    record_counts: Counter[int] = Counter()
    for row in table.rows:
        record_counts[row.database] += row.records
    if any(record_counts[number] != database.records for number, database in enumerate(manifest.databases)):
        raise repository.build_damage_error(name, "its record counts do not match the manifest")
    if manifest.records_checksum and digest_tallies(tally_table(table)) != manifest.records_checksum:
        raise repository.build_damage_error(name, f"its pages do not match the checksum {manifest.records_checksum}")
    return table
