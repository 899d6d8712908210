"""Wraps RocksDB with the options, column families and error types that Quiesce uses.

This is the only module that opens RocksDB. A "table" is one of RocksDB's immutable SST files, and the WAL is its
write-ahead log. docs/decisions/0201 lists the problems in the rocksdict binding that this module works around.
"""

import contextlib
import re
import resource
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    CompactOptions,
    DataBlockIndexType,
    DBCompressionType,
    DBRecoveryMode,
    IngestExternalFileOptions,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    Snapshot,
    SstFileWriter,
    WriteBatch,
    WriteOptions,
)

from quiesce.durations import LOCAL_POLL_S
from quiesce.errors import DamagedStore, DirectoryInUse, DiskFailed, FileAccessDenied, NoSpaceOnDevice
from quiesce.limits import CONNECTIONS, MEBIBYTE, RESERVED_FILES
from quiesce_node.store.checkpoint import trim_linked_wal
from quiesce_node.store.keys import APPLIED
from quiesce_node.store.rocksdb_files import check_manifest, check_wal_order
from quiesce_node.store.write_stamps import ANCHOR_KEY, STAMPS_END, encode_stamp_key, find_last_write_number

RECORDS = "records"
INDEXES = "indexes"
SCHEMA = "schema"
META = "meta"
PAGES = "pages"
# This column family is created when the change log is first enabled. Until then, it reads as empty.
CHANGES = "changes"
FAMILIES = (RECORDS, INDEXES, SCHEMA, META, PAGES, CHANGES)

CACHE_BYTES = 64 * MEBIBYTE
# Total size of the memtables of all column families.
MEMTABLE_BYTES = 32 * MEBIBYTE
# Memtables, tables and compactions are sized in proportion to the disk space reserved for them, up to this amount.
FULL_WORKSPACE_BYTES = 1 << 30
# RocksDB's default numbers of level 0 tables at which it slows down writes, and at which it stops them.
_LEVEL_0_SLOWDOWN_TABLES = 20
_LEVEL_0_STOP_TABLES = 36
# This minimum is included in RESERVED_FILES.
_MIN_OPEN_FILES = 512
_MAX_OPEN_FILES = 16_384
# RocksDB opens this many tables when it starts, and each of the others when a read first needs it.
_TABLES_OPENED_AT_START = 16
_INFO_LOG_BYTES = 4 * MEBIBYTE
# A table is compacted if any window of `_TOMBSTONE_WINDOW` consecutive entries contains this many tombstones. A seek
# takes about 20 ms to skip over them.
_DENSE_TOMBSTONES = 36_000
_TOMBSTONE_WINDOW = 40_000
_READ_AHEAD_BYTES = 128 << 10

Batch = WriteBatch
# I/O errors that mean data loss. Reads fail with EIO on a bad sector, or if a checksumming file system finds damage.
_LOST_DATA = re.compile(r"No such file|While pread.*Input/output error")
_ACCESS_DENIED = re.compile(r": (Permission denied|Operation not permitted)")
_NO_SPACE = re.compile(r"No space left on device|Disk quota exceeded|NoSpace")
# Parses the `rocksdb.sstables` property, which is needed because `live_files` omits each table's column family.
_TABLE_LISTING = re.compile(r"^--- level (\d+) |^ (\d+):(\d+)\[[^]]*\]\['([0-9A-F]*)'[^']*'([0-9A-F]*)'", re.MULTILINE)


class KeyRange(NamedTuple):
    """The keys of a column family from `begin` up to, but not including, `end`."""

    family: str
    begin: bytes
    end: bytes

    def contains(self, key: bytes) -> bool:
        """Return whether a key of the same column family is in the range."""
        return self.begin <= key < self.end

    def overlaps(self, table: Table) -> bool:
        """Return whether a table of the same column family may contain keys in the range."""
        return table.first_key < self.end and self.begin <= table.last_key


class Table(NamedTuple):
    """A RocksDB table (SST) file."""

    level: int
    size_bytes: int
    first_key: bytes
    last_key: bytes
    # The number in the file's name.
    number: int = 0


class Cursor:
    """Wraps a RocksDB iterator, so that closing the engine can release it.

    RocksDB stays open for as long as any iterator exists, and a traceback keeps local variables alive. Therefore,
    always access the iterator as `cursor.rows`, and never assign it to a variable.
    """

    def __init__(self, rows: RdictIter, upper_bound: bytes | None = None) -> None:
        self.rows = rows
        # The iterator points into this object. See `Engine.open_iterator`.
        self._upper_bound = upper_bound

    def close(self) -> None:
        """Release the iterator."""
        del self.rows


class Engine:
    """An open RocksDB directory.

    Args:
        directory: created if it does not exist.
        read_only: do not modify the data. Opening may still write RocksDB's configuration file, and trim the linked WAL
            of a checkpoint.
        strict_wal: require every WAL record to be valid, as it must be in a complete checkpoint. Otherwise, the WAL is
            replayed up to the first invalid record, and the rest is reapplied from the Raft log.
        workspace_bytes: the disk space reserved for flushes and compactions, which are sized to fit.
        compactions_paused: start with automatic compactions disabled.
        cache_bytes: the size of the block cache, which also holds index and filter blocks.

    Raises:
        DirectoryInUse: the directory is open in another process or in another object.
        DamagedStore: the directory is not a store, a checksum does not match, or the column families are inconsistent.
        DiskFailed: a disk operation failed, or the disk is full.
    """

    def __init__(
        self,
        directory: Path,
        *,
        read_only: bool = False,
        strict_wal: bool = False,
        workspace_bytes: int = FULL_WORKSPACE_BYTES,
        compactions_paused: bool = False,
        cache_bytes: int = CACHE_BYTES,
    ) -> None:
        """Open or create a RocksDB database, and raise DamagedStore if its files are inconsistent.

        With `strict_wal`, a truncated write-ahead log counts as damage. `workspace_bytes` is the disk space reserved
        for compactions, which also determines the memtable and table sizes.
        """
        self.directory = directory
        self.closed = False
        # The limit on the total size of all memtables.
        self.memtable_bytes = _compute_memtable_bytes(workspace_bytes)
        self.compactions_paused = compactions_paused
        # Deleted ranges, each with the sequence number after its deletion. The compactor consumes this queue.
        self.deleted_ranges: deque[tuple[KeyRange, int]] = deque()
        # Range deletions that were added to a batch. They move to `deleted_ranges` when it is written.
        self._unwritten_ranges: list[KeyRange] = []
        # Caches each column family's tables as (RocksDB's super version number, tables).
        self._tables: dict[str, tuple[int, Sequence[Table]]] = {}
        self._cursors: weakref.WeakSet[Cursor] = weakref.WeakSet()
        self._cache = Cache(cache_bytes)
        self._workspace_bytes = workspace_bytes

        # Check for the kinds of damage that RocksDB would silently accept.
        if read_only and not (directory / "CURRENT").exists():
            raise DamagedStore(path=directory, detail="it does not contain a store")
        # A checkpoint hard-links the live store's write-ahead log, so cut off whatever was appended since.
        trim_linked_wal(directory)
        is_new = check_manifest(directory) is None
        check_wal_order(directory)

        access = AccessType.read_only(False) if read_only else AccessType.read_write()
        options = _build_options(self._cache, workspace_bytes, large_memtable=False)
        if read_only:
            # By default, RocksDB starts 16 threads for each column family. This takes longer than opening the tables.
            options.set_max_file_opening_threads(1)
        mode = DBRecoveryMode.absolute_consistency() if strict_wal else DBRecoveryMode.point_in_time()
        options.set_wal_recovery_mode(mode)
        with self.translate_errors("opening"):
            # The CHANGES column family is only created when the change log is first enabled.
            has_changes = not is_new and CHANGES in Rdict.list_cf(str(directory))
            families = {name: self._build_family_options(name) for name in FAMILIES if name != CHANGES or has_changes}
            self._db = Rdict(str(directory), options, families, access)
            self._families = {name: self._db.get_column_family(name) for name in families}
            self._handles = {name: self._db.get_column_family_handle(name) for name in families}

        # Each write leaves a key with its number (a stamp) in every column family. Compare them, to check that RocksDB
        # recovered all families to the same write. See `write_stamps.py`.
        with close_on_error(self.close):
            self._check_wal_is_newer_than_tables()
            stamps = {name: list(self._scan_stamps(name)) for name in families}
            try:
                self._write_number = find_last_write_number(stamps)
            except ValueError as error:
                raise DamagedStore(path=directory, detail=str(error)) from error
        self._unstamped_families = {name for name in families if not stamps[name]}

    def _check_wal_is_newer_than_tables(self) -> None:
        # A lookup stops at the newest file that contains the key, whereas a scan compares sequence numbers across all
        # files. The two therefore disagree if a stale WAL was replayed over newer tables.
        if self.get(META, APPLIED) != dict(self.scan(META, APPLIED, APPLIED + b"\x00")).get(APPLIED):
            raise DamagedStore(path=self.directory, detail="its write-ahead log is older than its tables")

    def _scan_stamps(self, family: str) -> Iterator[tuple[bytes, bytes]]:
        return scan_range(self.open_cursor(family, STAMPS_END), ANCHOR_KEY, STAMPS_END, self.directory)

    def _add_stamps(self, batch: Batch) -> None:
        """Add this write's stamp to every column family, and delete the previous stamp. See `write_stamps.py`."""
        previous_key = encode_stamp_key(self._write_number)
        next_key = encode_stamp_key(self._write_number + 1)
        family_count = bytes([len(self._handles)])
        for family in self._unstamped_families:
            batch.put(ANCHOR_KEY, b"", self._handles[family])
        for handle in self._handles.values():
            batch.delete(previous_key, handle)
            batch.put(next_key, family_count, handle)

    def _build_family_options(self, family: str) -> Options:
        large_memtable = family in (RECORDS, INDEXES, CHANGES)
        options = _build_options(self._cache, self._workspace_bytes, large_memtable=large_memtable)
        # Compact dense tombstones early, because a seek over them holds the GIL and cannot be interrupted.
        options.add_compact_on_deletion_collector_factory(_TOMBSTONE_WINDOW, _DENSE_TOMBSTONES, 0)
        options.set_disable_auto_compactions(self.compactions_paused)
        return options

    def create_change_family(self) -> None:
        """Durably create the change log's column family, unless it already exists."""
        if CHANGES not in self._families:
            with self.translate_errors("creating a column family"):
                self._families[CHANGES] = self._db.create_column_family(CHANGES, self._build_family_options(CHANGES))
                self._handles[CHANGES] = self._db.get_column_family_handle(CHANGES)
            self._unstamped_families.add(CHANGES)

    @contextlib.contextmanager
    def translate_errors(self, operation: str) -> Iterator[None]:
        """Convert RocksDB's errors, which are plain `Exception` objects with a status message, to typed errors."""
        try:
            yield
        except Exception as error:
            if type(error) is not Exception:
                raise
            raise translate_rocksdb_error(error, operation, self.directory) from error

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the current value of a key, or None."""
        try:
            value: bytes | None = self._families[family].get(key)
        except Exception as error:
            raise translate_rocksdb_error(error, "reading", self.directory) from error
        return value

    def get_many(self, family: str, keys: list[bytes]) -> list[bytes | None]:
        """Return the current values of keys, with None for missing keys."""
        if not keys:
            return []
        try:
            # Passing a list of keys returns a list, contrary to the type stub.
            values: list[bytes | None] = self._families[family].get(keys)  # type: ignore[arg-type, assignment]
        except Exception as error:
            raise translate_rocksdb_error(error, "reading", self.directory) from error
        return values

    def scan(self, family: str, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the entries of a range as they were at the start of the scan."""
        if family == CHANGES and family not in self._families and not self.closed:
            return iter(())
        return scan_range(self.open_cursor(family, end), begin, end, self.directory)

    def open_iterator(self, family: str, end: bytes) -> RdictIter:
        """Return an iterator over the current entries before the key `end`.

        It keeps RocksDB open even after `close`. For an engine that writes, use `open_cursor`.

        The caller must keep a reference to `end` while it uses the iterator. rocksdict 0.3.29 keeps only a pointer, so
        the iterator would otherwise compare keys with freed memory.
        """
        read_options = ReadOptions()
        read_options.set_iterate_upper_bound(end)
        return self._families[family].iter(read_options)

    def open_bulk_iterator(self, family: str, end: bytes) -> RdictIter:
        """Like `open_iterator`, but for data that is read only once: it reads ahead, and does not fill the cache."""
        read_options = ReadOptions()
        read_options.set_iterate_upper_bound(end)
        # The type stub is missing this argument.
        read_options.fill_cache(False)  # type: ignore[call-arg]
        read_options.set_readahead_size(_READ_AHEAD_BYTES)
        return self._families[family].iter(read_options)

    def open_cursor(self, family: str, end: bytes) -> Cursor:
        """Return a cursor over the current entries before the key `end`. It is closed with the engine."""
        cursor = Cursor(self.open_iterator(family, end), upper_bound=end)
        self._cursors.add(cursor)
        return cursor

    def create_snapshots(self) -> Mapping[str, Snapshot]:
        """Return snapshots of the column families in which readers look up single keys, for `get_from_snapshot`.

        The snapshots are consistent with each other only if no write runs during this call.
        """
        return {RECORDS: self._families[RECORDS].snapshot(), INDEXES: self._families[INDEXES].snapshot()}

    def open_scan_iterators(self) -> dict[str, RdictIter]:
        """Return one iterator over the current state of each column family that readers scan.

        As with `create_snapshots`, no write may run during this call. `Snapshot.iter` cannot be used instead, because
        in rocksdict 0.3.29 it reads the latest state rather than the snapshot.
        """
        return {name: self._families[name].iter() for name in (RECORDS, INDEXES, META)}

    def list_table_key_ranges(self, family: str) -> list[tuple[bytes, bytes]]:
        """Return the first and the last key of each table. Tables of other column families may be included."""
        return [(table["start_key"], table["end_key"]) for table in self._families[family].live_files()]

    def estimate_key_count(self, family: str) -> int:
        """Return the approximate number of entries in a column family."""
        return self._families[family].property_int_value("rocksdb.estimate-num-keys") or 0

    def get_sequence_number(self) -> int:
        """Return RocksDB's sequence number of the last change. If it is unchanged, nothing was written."""
        return self._db.latest_sequence_number()

    def create_batch(self) -> Batch:
        """Return an empty batch."""
        return WriteBatch(raw_mode=True)

    def select_column_family(self, batch: Batch, family: str) -> None:
        """Select the column family for the next puts and deletes."""
        batch.set_default_column_family(self._handles[family])

    def add_changes(self, batch: Batch, families: Mapping[str, Mapping[bytes, bytes | None]]) -> None:
        """Add new values to a batch, by column family and key. None deletes a key."""
        for family, changes in families.items():
            if changes:
                batch.set_default_column_family(self._handles[family])
                for key, value in changes.items():
                    if value is None:
                        del batch[key]
                    else:
                        batch[key] = value

    def delete_range(self, batch: Batch, family: str, begin: bytes, end: bytes) -> None:
        """Add the deletion of a range to a batch. Keys that the batch puts later are kept."""
        batch.delete_range(begin, end, self._handles[family])
        self._unwritten_ranges.append(KeyRange(family, begin, end))

    def write(self, batch: Batch, *, wal: bool = True) -> None:
        """Write a batch atomically. It survives a process crash, but needs `sync` to survive a power failure."""
        options = WriteOptions()
        if not wal:
            # A property, although the stub declares a method.
            options.disable_wal = True  # type: ignore[assignment, method-assign]
        self._add_stamps(batch)
        try:
            self._db.write(batch, options)
        except Exception as error:
            raise translate_rocksdb_error(error, "writing", self.directory) from error
        self._write_number += 1
        self._unstamped_families.clear()
        while self._unwritten_ranges:
            self.deleted_ranges.append((self._unwritten_ranges.pop(), self.get_sequence_number()))

    def sync(self) -> None:
        """Make all previous writes durable. Releases the GIL, and writes may continue meanwhile."""
        with self.translate_errors("fsync"):
            self._db.flush_wal(True)

    def flush(self) -> None:
        """Write the memtables of all column families to files, durably. Releases the GIL."""
        with self.translate_errors("flushing"):
            for family in list(self._families.values()):
                family.flush(True)

    # --- disk space. Any thread may call these methods, even on a closed engine, which reports no tables.

    def list_tables(self, family: str) -> Sequence[Table]:
        """Return the tables of a column family by level. Level 0 is ordered newest first, and the others by key."""
        version = self._read_number(family, "current-super-version-number")
        cached_version, tables = self._tables.get(family, (None, ()))
        column_family = self._families.get(family)
        if version != cached_version and column_family is not None:
            tables = list(_parse_tables(column_family.property_value("rocksdb.sstables") or ""))
            self._tables[family] = version, tables
        return tables

    def open_record_tables(self, should_stop: Callable[[], bool]) -> None:
        """Open the tables that an export needs, so that they stay readable if their directory is deleted. Blocking."""
        if sum(len(self.list_tables(family)) for family in FAMILIES) <= _TABLES_OPENED_AT_START:
            return
        for family in (META, RECORDS):
            for table in self.list_tables(family):
                if should_stop():
                    return
                # The scrub reports damage. The other errors mean that another thread has closed the engine.
                with contextlib.suppress(DamagedStore, AttributeError, KeyError):
                    # Unlike a lookup, a scan opens the table even if a newer one contains the same key.
                    list(self.scan(family, table.first_key, table.first_key + b"\x00"))
                # Pause, because RocksDB holds the GIL while it waits for the disk.
                time.sleep(LOCAL_POLL_S)

    def list_table_names(self) -> set[str]:
        """Return the file names of the tables of all column families. The engine must be open."""
        with self.translate_errors("reading"):
            return {Path(table["name"]).name for table in self._db.live_files()}

    def count_unflushed_entries(self, family: str) -> int:
        """Return how many writes and deletions of a column family are not in its tables yet."""
        active_entries = self._read_number(family, "num-entries-active-mem-table")
        return active_entries + self._read_number(family, "num-entries-imm-mem-tables")

    def get_base_level(self, family: str) -> int:
        """Return the level into which level 0 is compacted."""
        return self._read_number(family, "base-level")

    def get_oldest_view_sequence(self) -> int:
        """Return the sequence number of the oldest open RocksDB snapshot."""
        return self._read_number(RECORDS, "oldest-snapshot-sequence")

    def is_compacting(self) -> bool:
        """Return whether a compaction is running."""
        return self._read_number(RECORDS, "num-running-compactions") > 0

    def measure_memtable_bytes(self) -> int:
        """Return the size of the data that a flush would write."""
        return sum(self._read_number(family, "cur-size-all-mem-tables") for family in FAMILIES)

    def measure_pinned_bytes(self) -> int:
        """Return the total size of the obsolete tables that open iterators keep alive."""
        return sum(
            max(0, self._read_number(name, "total-sst-files-size") - self._read_number(name, "live-sst-files-size"))
            for name in FAMILIES
        )

    def set_compactions_paused(self, paused: bool) -> None:
        """Pause or resume automatic compactions. A running compaction is not interrupted. Briefly holds the GIL."""
        for name, family in list(self._families.items()):
            # Level 0 tables pile up during a pause. Raise the thresholds, because a stalled write would hold the GIL.
            backlog = sum(table.level == 0 for table in self.list_tables(name))
            options = {
                "disable_auto_compactions": str(paused).lower(),
                "level0_slowdown_writes_trigger": str(_LEVEL_0_SLOWDOWN_TABLES + backlog),
                "level0_stop_writes_trigger": str(_LEVEL_0_STOP_TABLES + backlog),
            }
            # On a full disk, RocksDB cannot write its OPTIONS file, but the options still take effect.
            with contextlib.suppress(DiskFailed, DamagedStore), self.translate_errors("setting options"):
                family.set_options(options)
        self.compactions_paused = paused

    def compact_range(self, key_range: KeyRange) -> None:
        """Compact a range, even if compactions are paused. Releases the GIL. rocksdict does not report failures."""
        options = CompactOptions()
        # An automatic compaction may have moved a deletion to the last level while a view still needed the data.
        options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
        if (family := self._families.get(key_range.family)) is not None:
            family.compact_range(key_range.begin, key_range.end, options)

    def _read_number(self, family: str, name: str) -> int:
        column_family = self._families.get(family)
        if column_family is None:
            return 0
        return column_family.property_int_value(f"rocksdb.{name}") or 0

    # --- loading and closing

    def ingest_tables(self, family: str, paths: list[Path]) -> None:
        """Move table files into a column family. No view may be open, because it could see the new entries."""
        options = IngestExternalFileOptions()
        options.set_move_files(True)
        # Otherwise the tables get sequence numbers, and RocksDB rewrites all of them later, only to remove the numbers.
        options.set_snapshot_consistency(False)
        with self.translate_errors("ingesting"):
            self._families[family].ingest_external_file([str(path) for path in paths], options)

    def close(self) -> None:
        """Stop RocksDB's background work, wait for it, and close the files and all cursors.

        Snapshots and iterators that are still in use stay readable. They keep the files open until they are released.
        """
        self.closed = True
        for cursor in list(self._cursors):
            cursor.close()
        self._handles.clear()
        # Releasing a column family flushes its memtable, which leaves no WAL to replay at the next start. This must
        # come first, because RocksDB refuses to flush once its background work has stopped.
        self._families.clear()
        self._db.cancel_all_background(True)
        # Rdict.close() would flush first, which is not necessary: no data is lost without it.
        del self._db


@contextlib.contextmanager
def close_on_error(close: Callable[[], None]) -> Iterator[None]:
    """Call `close` if the block raises an exception. The caller may then remove the directory, or open it again."""
    try:
        yield
    except BaseException:
        close()
        raise


AddEntries = Callable[[Iterable[tuple[bytes, bytes]]], None]


@contextlib.contextmanager
def open_table_writer(path: Path) -> Iterator[AddEntries]:
    """Write a table file for `Engine.ingest_tables`. Yield a function that adds (key, value) pairs to it.

    There must be at least one pair, and the keys must ascend across all calls. The `with` block raises the errors.

    Raises:
        DamagedStore: the keys are not in order.
        DiskFailed: a disk operation failed, or the disk is full.
    """
    writer = SstFileWriter(_build_options(None, FULL_WORKSPACE_BYTES, large_memtable=False))

    def add_entries(entries: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in entries:
            writer[key] = value  # noqa: F821 - it is deleted only after the block

    try:
        writer.open(str(path))
        yield add_entries
        writer.finish()
    except Exception as error:
        if type(error) is not Exception:
            raise
        raise translate_rocksdb_error(error, "writing", path) from error
    finally:
        # Otherwise the traceback of an error would keep the file open.
        del writer


def scan_range(cursor: Cursor, begin: bytes, end: bytes, directory: Path) -> Iterator[tuple[bytes, bytes]]:
    """Yield the entries of a cursor from `begin` up to, but not including, `end`.

    Raises:
        DamagedStore: a block does not match its checksum.
    """
    # Rdict.items() ends silently at a damaged block. Only RdictIter reports a status.
    try:
        cursor.rows.seek(begin)
        while cursor.rows.valid():
            current_key = cursor.rows.key()
            if current_key >= end:
                return
            entry = current_key, cursor.rows.value()
            cursor.rows.next()
            yield entry
        cursor.rows.status()
    except Exception as error:
        raise translate_rocksdb_error(error, "reading", directory) from error


def scan_ranges(
    cursor: Cursor,
    ranges: Iterable[tuple[bytes, bytes]],
    directory: Path,
    *,
    descending: bool = False,
    first_only: bool = False,
) -> Iterator[tuple[bytes, bytes]]:
    """Yield the (key, value) entries in several ranges, each from `begin` (inclusive) to `end` (exclusive).

    The ranges must be sorted in the direction of the scan. With `first_only`, each range yields at most one entry.

    A seek skips over tombstones until it finds a live entry, even beyond the end of its range. To avoid skipping the
    same tombstones again and again, no seek is made for a range that the cursor has already reached.
    """
    try:
        # The cursor's current key, or empty before the first seek.
        key = b""
        for begin, end in ranges:
            if descending and (not key or key >= end):
                cursor.rows.seek_for_prev(end)
                if cursor.rows.valid() and cursor.rows.key() == end:
                    cursor.rows.prev()
            elif not descending and (not key or key < begin):
                cursor.rows.seek(begin)

            while cursor.rows.valid() and begin <= (key := cursor.rows.key()) < end:
                yield key, cursor.rows.value()
                if first_only:
                    break
                if descending:
                    cursor.rows.prev()
                else:
                    cursor.rows.next()
            if not cursor.rows.valid():
                # The cursor is either exhausted or at a damaged block, in which case `status` raises.
                cursor.rows.status()
                return
    except Exception as error:
        raise translate_rocksdb_error(error, "reading", directory) from error


def get_from_snapshot(snapshot: Snapshot, key: bytes, directory: Path) -> bytes | None:
    """Return the value of a key in a snapshot, or None."""
    try:
        value: bytes = snapshot[key]
    except Exception as error:
        if str(error) == "key not found":
            return None
        raise translate_rocksdb_error(error, "reading", directory) from error
    return value


def translate_rocksdb_error(error: Exception, operation: str, path: Path) -> Exception:
    """Convert a RocksDB error to a typed error, based on its message. An unrecognized message is treated as damage.

    Exceptions that do not come from RocksDB are returned unchanged.
    """
    if type(error) is not Exception:
        return error
    text = " ".join(str(error).split())
    if "lock hold by current process" in text or "While lock file" in text:
        return DirectoryInUse(path=path, lock=path / "LOCK")
    if _ACCESS_DENIED.search(text):
        return FileAccessDenied(operation=operation, path=path, detail=text)
    # Search the entire message, because RocksDB reports some system failures as "Corruption: … IO error: …".
    if "IO error" in text and not _LOST_DATA.search(text):
        kind = NoSpaceOnDevice if _NO_SPACE.search(text) else DiskFailed
        return kind(operation=operation, path=path, detail=text)
    return DamagedStore(path=path, detail=text or type(error).__name__)


def _parse_tables(listing: str) -> Iterator[Table]:
    level = 0
    for level_number, number, size, first_key, last_key in _TABLE_LISTING.findall(listing):
        if level_number:
            level = int(level_number)
        else:
            yield Table(level, int(size), bytes.fromhex(first_key), bytes.fromhex(last_key), int(number))


def _compute_memtable_bytes(workspace_bytes: int) -> int:
    return min(MEMTABLE_BYTES, workspace_bytes // 4)


def _compute_max_open_files() -> int:
    """Return how many table files RocksDB may keep open. A large store can contain thousands."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if limit == resource.RLIM_INFINITY:
        return _MAX_OPEN_FILES
    # Use only half of the spare file descriptors, because a state transfer opens a second store.
    spare_files = max(0, limit - CONNECTIONS - RESERVED_FILES) // 2
    return min(_MIN_OPEN_FILES + spare_files, _MAX_OPEN_FILES)


def _build_options(cache: Cache | None, workspace_bytes: int, *, large_memtable: bool) -> Options:
    """Return the RocksDB options for the database, a column family, or a table file writer.

    Memtable, table and compaction sizes scale with `workspace_bytes`, the disk space reserved for compactions.
    `large_memtable` is for the column families that receive most of the data. `cache` is the shared block cache.
    """
    memtable_bytes = _compute_memtable_bytes(workspace_bytes)
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_paranoid_checks(True)
    options.set_compression_type(DBCompressionType.lz4())

    options.set_write_buffer_size(memtable_bytes // (4 if large_memtable else 16))
    options.set_max_write_buffer_number(3)
    # Most lookups miss the memtables, and a Bloom filter avoids searching them.
    options.set_memtable_prefix_bloom_ratio(0.02)
    options.set_memtable_whole_key_filtering(True)
    options.set_db_write_buffer_size(memtable_bytes)
    options.set_max_total_wal_size(2 * memtable_bytes)

    # A compaction rewrites every table that overlaps its input. A table that holds a whole level would span from the
    # `system` database to the records of a bulk load, and so overlap everything in between. Tables therefore start at a
    # quarter of the first level, and double with each level, so that a large store does not get too many files.
    options.set_target_file_size_base(workspace_bytes // 128)
    options.set_target_file_size_multiplier(2)
    # Apart from the tables at its two ends, a compaction uses at most half of the workspace.
    options.set_max_compaction_bytes(workspace_bytes // 2)
    # Each level 0 compaction rewrites the entire next level, unless all new keys are adjacent. Keeping that level as
    # small as level 0, as RocksDB's tuning guide recommends, halved the write amplification of large loads.
    options.set_max_bytes_for_level_base(memtable_bytes)
    # RocksDB reads the whole manifest at every start.
    options.set_max_manifest_file_size(MEBIBYTE)
    options.set_max_background_jobs(2)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_open_files(_compute_max_open_files())
    options.set_bytes_per_sync(MEBIBYTE)
    options.set_keep_log_file_num(2)
    # Rotating the LOG file crashes RocksDB if its directory was just deleted. That is the lesser evil: the next start
    # repairs the store, whereas an unbounded LOG would fill the disk.
    options.set_max_log_file_size(min(_INFO_LOG_BYTES, workspace_bytes // 32))

    table = BlockBasedOptions()
    table.set_block_size(16 << 10)
    table.set_bloom_filter(10, False)
    table.set_format_version(5)
    # A hash table in each block replaces the binary search for a single key.
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    # Partition the index and filter blocks. For a table with a million records, single blocks are too large for the
    # cache, so every lookup would read them from disk and take 0.4 ms instead of 0.02 ms.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_pin_top_level_index_and_filter(True)
    if cache is not None:
        table.set_block_cache(cache)
        table.set_cache_index_and_filter_blocks(True)
        table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    options.set_block_based_table_factory(table)
    return options
