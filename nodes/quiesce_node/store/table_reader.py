"""Reads pages of records straight from a checkpoint's files, in any number of threads.

rocksdict holds the interpreter lock while it reads, and needs three calls for each record. This reader is a shortcut
that nothing has to trust (docs/decisions/0201):

* RocksDB says which tables are live, and in which order they override each other.
* A page that is damaged, large or otherwise unusual is left to RocksDB, which alone reports damage.
* The caller checks the result against the rolling checksums or a snapshot, and asks RocksDB after a mismatch.
* Files are only opened for reading, because the checkpoint shares them with the live store.

The file formats are decoded in `core/native/src/tables`.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from pathlib import Path

from quiesce.caching import cache_once
from quiesce_core._native import NeedsRocksDb, TableFile, UnflushedWrites, read_table_page
from quiesce_core.base import event_log
from quiesce_core.snapshot.pages import SEGMENT_BYTES
from quiesce_node.store import keys
from quiesce_node.store.engine import RECORDS, Engine, Table
from quiesce_node.store.rocksdb_files import find_manifest, list_wal_files

# Enough for all tables that can overlap one page. Pages are read in key order, so a table is rarely opened twice.
_MAX_OPEN_TABLES = 48
# rocksdict does not reveal a column family's id. The MANIFEST's edit that adds the family ends with the tag 200, the
# id, the tag 201, and the name with its length (`VersionEdit::EncodeTo` in RocksDB's source).
_RECORDS_FAMILY_EDIT = re.compile(rb"\xc8\x01([\x01-\x7f])\xc9\x01\x07" + RECORDS.encode())


class TableReader:
    """Reads the records of an engine that was opened read-only, and with `strict_wal`."""

    def __init__(self, engine: Engine) -> None:
        directory = engine.directory
        # Each run is sorted by key, and overrides the later runs. The tables of level 0 overlap, so each is a run.
        tables = engine.list_tables(RECORDS)
        self._runs = [[table] for table in tables if table.level == 0]
        self._runs += [list(run) for level, run in groupby(tables, attrgetter("level")) if level > 0]

        @cache_once(_MAX_OPEN_TABLES)
        def open_table(number: int) -> TableFile | None:
            try:
                return TableFile(directory / f"{number:06}.sst")
            except NeedsRocksDb as reason:
                event_log.warning("reading a table through RocksDB, which is slower", table=number, reason=reason)
                return None

        self._open_table = open_table
        self._unflushed: UnflushedWrites | None = None
        with event_log.warn_on_error("reading all records through RocksDB, which is slower", NeedsRocksDb, OSError):
            self._unflushed = UnflushedWrites(
                list_wal_files(directory), _find_records_family_id(directory), engine.count_unflushed_entries(RECORDS)
            )

    def read_page(self, database_id: int, cluster: int, page: int) -> list[tuple[bytes, int]] | None:
        """Return the segments of a page as (bytes, number of records), or None if it needs RocksDB."""
        if self._unflushed is None:
            return None
        begin, end = keys.get_page_range(database_id, cluster, page)
        tables = []
        for table in self._find_tables(begin, end):
            if (file := self._open_table(table.number)) is None:
                return None
            tables.append(file)
        try:
            segment = read_table_page(self._unflushed, tables, begin, end, SEGMENT_BYTES)
        except NeedsRocksDb as reason:
            event_log.debug(
                "reading a page through RocksDB", database=database_id, cluster=cluster, page=page, reason=reason
            )
            return None
        return [segment] if segment else []

    def _find_tables(self, begin: bytes, end: bytes) -> Iterator[Table]:
        for run in self._runs:
            first = bisect_left(run, begin, key=attrgetter("last_key"))
            yield from run[first : bisect_left(run, end, key=attrgetter("first_key"))]


def _find_records_family_id(directory: Path) -> int:
    manifest = find_manifest(directory)
    ids = set(_RECORDS_FAMILY_EDIT.findall(manifest.read_bytes())) if manifest else set()
    if len(ids) != 1:
        raise NeedsRocksDb("the MANIFEST does not show the id of the column family")
    return ord(ids.pop())
