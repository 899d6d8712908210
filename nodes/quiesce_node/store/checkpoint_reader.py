"""Reads the data that goes into a snapshot, from a checkpoint directory or an open store. Any process may use it.

Records are read by page, which is an aligned range of positions in a record cluster. A page is split into segments of
bounded size, and its stamp is the log index of its last change. See docs/formats/snapshot.md.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from quiesce.errors import DamagedStore
from quiesce.indexing import is_dictionary, is_updated_by_writes, plan_index
from quiesce.internal.v1.peer_pb2 import Account, Membership
from quiesce.records.schema import Schema
from quiesce.v1.databases_pb2 import Database, IndexDefinition
from quiesce_core._native import next_segment, segment_checksum
from quiesce_core.schema.system import SYSTEM
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, RecordTally, sum_checksums
from quiesce_core.snapshot.pages import BUILD_OWNERS_LEVEL, SEGMENT_BYTES, encode_key_owners, get_first_owner_page
from quiesce_node.store import keys
from quiesce_node.store.engine import META, PAGES, RECORDS, Engine, close_on_error, translate_rocksdb_error
from quiesce_node.store.index_entries import find_irregular_key_owners
from quiesce_node.store.metadata import read_state_and_definitions
from quiesce_node.store.table_reader import TableReader

# A function that yields the keys and values in the META column family, from `begin` (inclusive) to `end` (exclusive).
MetaScan = Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]]


def read_snapshot_databases(definitions: Iterable[Database], scan_meta: MetaScan) -> list[Database]:
    """Return copies of the stored database definitions, sorted by name, with their counters and next ids filled in.

    The `system` database is omitted, because it describes the running cluster and is not part of a snapshot.
    """
    databases = []
    for stored in sorted(definitions, key=lambda database: database.name):
        if stored.name == SYSTEM:
            continue
        message = Database()
        message.CopyFrom(stored)

        clusters_by_id = {cluster.id: cluster for cluster in message.clusters}
        for key, value in scan_meta(*keys.get_counters_range(stored.id)):
            _, cluster_id = keys.parse_counters_key(key)
            next_position, records = keys.unpack_value(keys.COUNTERS_VALUE, value)
            if cluster_id in clusters_by_id:
                clusters_by_id[cluster_id].next_position = next_position
                clusters_by_id[cluster_id].records = records
            elif next_position:
                # Keep a dropped record cluster's next position, so that record ids stay unique if its id is reused.
                message.allocation.dropped_clusters[cluster_id] = next_position

        allocation = message.allocation
        allocation_key = keys.allocation_key(stored.id)
        # This range contains at most one key.
        for _, next_ids in scan_meta(allocation_key, allocation_key + b"\x00"):
            allocation.next_cluster, allocation.next_index = keys.unpack_value(keys.ALLOCATION_VALUE, next_ids)
        databases.append(message)
    return databases


def read_cluster_tallies(database: Database, scan_meta: MetaScan) -> dict[int, RecordTally]:
    """Return each record cluster's count and rolling checksum. `database` must come from `read_snapshot_databases`."""
    rows = scan_meta(*keys.get_checksums_range(database.id))
    checksums = {keys.parse_counters_key(key)[1]: checksum for key, checksum in rows}
    return {
        cluster.id: RecordTally(cluster.records, checksums.get(cluster.id, EMPTY_CHECKSUM))
        for cluster in database.clusters
    }


class SnapshotReader:
    """Reads the content of a snapshot from an engine that the caller has opened.

    Raises:
        DamagedStore: a checksum does not match. Any method may raise this.
        DiskFailed: a disk operation failed.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._state, self._databases = read_state_and_definitions(engine)

    @property
    def applied(self) -> tuple[int, int]:
        """Index and term of the last log entry that the snapshot contains."""
        return self._state.applied

    @property
    def membership(self) -> Membership | None:
        """The members of the cluster at that entry, or None if none were replicated yet."""
        return self._state.membership

    @property
    def log_time_ms(self) -> int:
        """The log time at that entry."""
        return self._state.log_time_ms

    @property
    def level(self) -> int:
        """The cluster level at that entry."""
        return self._state.level.level

    @property
    def next_database(self) -> int:
        """The lowest database id that has never been used."""
        return self._state.next_database

    def list_accounts(self) -> list[Account]:
        """Return the user accounts, sorted by name. Do not modify them."""
        return [account for _, account in sorted(self._state.accounts.items())]

    def has_diverged(self, node_id: int) -> bool:
        """Return whether a node was marked as diverged at the snapshot's log position."""
        return node_id in self._state.diverged.named_at

    def read_tallies(self, database: Database) -> dict[int, RecordTally]:
        """Return each record cluster's stored count and rolling checksum, for a database from `list_databases`."""
        return read_cluster_tallies(database, partial(self._engine.scan, META))

    def list_databases(self) -> list[Database]:
        """Return the databases of a snapshot, as `read_snapshot_databases` does."""
        return read_snapshot_databases(self._databases, partial(self._engine.scan, META))

    def _list_dictionaries(self, database: Database) -> list[IndexDefinition]:
        """Return the indexes that get owner pages, in the order of those pages."""
        indexes = [index for index in database.indexes if is_dictionary(index) and is_updated_by_writes(index)]
        if self.level < BUILD_OWNERS_LEVEL:
            indexes = [index for index in indexes if index.maintained]
        return sorted(indexes, key=lambda index: (not index.maintained, index.id))

    def list_dictionary_clusters(self, database: Database) -> set[int]:
        """Return the record clusters whose records `iter_owner_pages` reads."""
        if not (indexes := self._list_dictionaries(database)):
            return set()
        schema = Schema(database)
        return {cluster for index in indexes for cluster in schema.list_cluster_ids(index.class_name)}

    def iter_owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterator[tuple[int, bytes]]:
        """Yield (page number, bytes) for each owner page of a database. See docs/formats/snapshot.md.

        Owner pages list the DICTIONARY index keys that would point to the wrong record if a restore simply rebuilt the
        index. Finding them requires reading every record in such an index. `on_read` receives each batch's byte count.
        """
        if not (indexes := self._list_dictionaries(database)):
            return
        schema = Schema(database)
        for index in indexes:
            plan = plan_index(database.id, index)
            clusters = schema.list_cluster_ids(index.class_name)
            owners = find_irregular_key_owners(self._engine, database.id, plan, clusters, on_read)
            # Group the owners by record page, so that a change to one page leaves the other owner pages identical.
            pages = (
                page
                for _, page_owners in groupby(owners, itemgetter(0))
                for page in encode_key_owners(owner for _, owner in page_owners)
            )
            yield from enumerate(pages, get_first_owner_page(index.id, is_building=plan.is_building))

    def iter_page_stamps(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        """Yield (record cluster, page number, stamp) of every page that was ever changed, in key order."""
        for key, value in self._engine.scan(PAGES, *keys.get_database_range(database_id)):
            _, cluster, page = keys.RECORD.unpack(key)
            yield cluster, page, keys.STAMP.unpack(value)[0]

    def iter_occupied_pages(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        """Yield (record cluster, page number, stamp) for every page that contains records. A missing stamp is 0."""
        begin, end = keys.get_database_range(database_id)
        rows = self._engine.open_iterator(RECORDS, end)
        with self._engine.translate_errors("reading"):
            rows.seek(begin)
            while rows.valid():
                _, cluster, position = keys.unpack_value(keys.RECORD, rows.key())
                page = position >> keys.PAGE_SHIFT
                stamp = self._engine.get(PAGES, keys.RECORD.pack(database_id, cluster, page))
                yield cluster, page, int.from_bytes(stamp or b"")
                rows.seek(keys.RECORD.pack(database_id, cluster, (page + 1) << keys.PAGE_SHIFT))
            # The iterator also becomes invalid at a damaged block, which only `status` reports.
            rows.status()

    def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
        """Yield the segments of a page as (bytes, number of records). Format: docs/formats/snapshot.md."""
        begin, end = keys.get_page_range(database_id, cluster, page)
        rows = self._engine.open_bulk_iterator(RECORDS, end)
        try:
            rows.seek(begin)
            while segment := next_segment(rows, end, SEGMENT_BYTES):
                yield segment
        except ValueError as error:
            raise DamagedStore(path="records", detail=error) from error
        except Exception as error:
            raise translate_rocksdb_error(error, "reading", self._engine.directory) from error

    def iter_verified_segments(self, database_id: int, cluster: int) -> Iterator[tuple[int, bytes, int]]:
        """Yield (page number, bytes, record count) for each segment of a record cluster, then verify its checksum."""
        checksum = EMPTY_CHECKSUM
        for key, _ in self._engine.scan(PAGES, *keys.get_cluster_range(database_id, cluster)):
            _, _, page = keys.RECORD.unpack(key)
            for raw, record_count in self.iter_page_segments(database_id, cluster, page):
                checksum = sum_checksums([checksum, segment_checksum(page, raw)])
                yield page, raw, record_count
        if checksum != (self._engine.get(META, keys.checksum_key(database_id, cluster)) or EMPTY_CHECKSUM):
            detail = f"record cluster {cluster} of database {database_id} does not match its checksum"
            raise DamagedStore(path="records", detail=detail)


class CheckpointReader(SnapshotReader):
    """Reads a checkpoint directory. Nothing is written to it, not even by RocksDB's recovery.

    Raises:
        DamagedStore: the directory is not a checkpoint, or a checksum does not match. Any method may raise this.
        DiskFailed: a disk operation failed.
    """

    def __init__(self, directory: Path, *, strict_wal: bool = True) -> None:
        self.directory = directory
        engine = Engine(directory, read_only=True, strict_wal=strict_wal)
        with close_on_error(engine.close):
            super().__init__(engine)

    def __enter__(self) -> CheckpointReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def open_table_reader(self) -> TableReader:
        """Return a faster reader for the records, whose results the caller must verify."""
        return TableReader(self._engine)

    def close(self) -> None:
        """Close the files."""
        self._engine.close()
