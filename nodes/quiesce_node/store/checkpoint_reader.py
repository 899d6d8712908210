"""Reads the content of a snapshot from a checkpoint directory or from an open store. Any process may use it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from quiesce.errors import DamagedStore
from quiesce.internal.v1.peer_pb2 import Account, Membership
from quiesce.unicode import to_upper_case
from quiesce.v1.databases_pb2 import Database, IndexDefinition
from quiesce_core._native import next_segment, segment_checksum
from quiesce_core.schema.system import SYSTEM
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, RecordTally, sum_checksums
from quiesce_core.snapshot.pages import OWNER_PAGE_BITS, SEGMENT_BYTES, encode_key_owners
from quiesce_node.store import keys
from quiesce_node.store.engine import META, PAGES, RECORDS, Engine, close_on_error, translate_rocksdb_error
from quiesce_node.store.metadata import read_state_and_definitions

# Yields the keys and values of the column family META from one key up to, but not including, another.
MetaScan = Callable[[bytes, bytes], Iterable[tuple[bytes, bytes]]]


def read_snapshot_databases(definitions: Iterable[Database], scan_meta: MetaScan) -> list[Database]:
    """Return copies of stored definitions in the order of their names, with their counters and their id allocation.

    The database `system` is not included: it describes the running cluster and is not part of a snapshot.
    """
    databases = []
    for stored in sorted(definitions, key=lambda database: database.name):
        if stored.name != SYSTEM:
            message = Database()
            message.CopyFrom(stored)
            by_id = {cluster.id: cluster for cluster in message.clusters}
            for key, value in scan_meta(*keys.get_counters_range(stored.id)):
                cluster_id = keys.parse_counters_key(key)[1]
                next_position, records = keys.unpack_value(keys.COUNTERS_VALUE, value)
                if cluster_id in by_id:
                    by_id[cluster_id].next_position = next_position
                    by_id[cluster_id].records = records
                elif next_position:
                    message.allocation.dropped_clusters[cluster_id] = next_position
            allocation = message.allocation
            allocation_key = keys.allocation_key(stored.id)
            for _, next_ids in scan_meta(allocation_key, allocation_key + b"\x00"):
                allocation.next_cluster, allocation.next_index = keys.unpack_value(keys.ALLOCATION_VALUE, next_ids)
            databases.append(message)
    return databases


def read_cluster_tallies(database: Database, scan_meta: MetaScan) -> dict[int, RecordTally]:
    """Return count and rolling checksum by record cluster, for a result of `read_snapshot_databases`."""
    rows = scan_meta(*keys.get_checksums_range(database.id))
    checksums = {keys.parse_counters_key(key)[1]: checksum for key, checksum in rows}
    return {
        cluster.id: RecordTally(cluster.records, checksums.get(cluster.id, EMPTY_CHECKSUM))
        for cluster in database.clusters
    }


def _list_dictionaries(database: Database) -> list[IndexDefinition]:
    return [
        index for index in database.indexes if index.maintained and to_upper_case(index.type).startswith("DICTIONARY")
    ]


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
        """The level of the cluster at that entry."""
        return self._state.level.level

    @property
    def next_database(self) -> int:
        """The lowest id that no database has ever had."""
        return self._state.next_database

    def list_accounts(self) -> list[Account]:
        """Return the accounts at that entry, sorted by name. They must not be changed."""
        return [account for _, account in sorted(self._state.accounts.items())]

    def has_diverged(self, node_id: int) -> bool:
        """Return whether a backup before that entry has found a node to differ from the majority."""
        return node_id in self._state.diverged.named_at

    def read_tallies(self, database: Database) -> dict[int, RecordTally]:
        """Return count and rolling checksum by record cluster, for a result of `list_databases`. No record is read."""
        return read_cluster_tallies(database, partial(self._engine.scan, META))

    def list_databases(self) -> list[Database]:
        """Return the databases of a snapshot, as `read_snapshot_databases` does."""
        return read_snapshot_databases(self._databases, partial(self._engine.scan, META))

    def list_dictionary_clusters(self, database: Database) -> set[int]:
        """Return the record clusters whose records `iter_owner_pages` reads."""
        if not (indexes := _list_dictionaries(database)):
            return set()
        # Imported late, as in `iter_owner_pages`.
        from quiesce_core.schema.compiled_schema import CompiledSchema

        schema = CompiledSchema(database)
        return {cluster for index in indexes for cluster in schema.list_cluster_ids(index.class_name)}

    def iter_owner_pages(self, database: Database, on_read: Callable[[int], None]) -> Iterator[tuple[int, bytes]]:
        """Yield (page number, bytes) of the owner pages of a database. Format: docs/formats/snapshot.md.

        This reads all records that are in a DICTIONARY index. `on_read` gets the number of bytes of each batch.
        """
        if not (indexes := _list_dictionaries(database)):
            return
        # These modules take as long to import as all others that a worker needs.
        from quiesce.indexing import plan_index
        from quiesce_core.schema.compiled_schema import CompiledSchema
        from quiesce_node.store.index_entries import find_irregular_key_owners

        schema = CompiledSchema(database)
        for index in sorted(indexes, key=lambda index: index.id):
            plan = plan_index(database.id, index)
            clusters = schema.list_cluster_ids(index.class_name)
            owners = find_irregular_key_owners(self._engine, database.id, plan, clusters, on_read)
            # Each page of records has its own owner pages, so that a change leaves the others as they are.
            pages = (
                page
                for _, page_owners in groupby(owners, itemgetter(0))
                for page in encode_key_owners(owner for _, owner in page_owners)
            )
            yield from enumerate(pages, index.id << OWNER_PAGE_BITS)

    def iter_page_stamps(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        """Yield (record cluster, page number, stamp) of every page that was ever changed, in key order."""
        for key, value in self._engine.scan(PAGES, *keys.get_database_range(database_id)):
            _, cluster, page = keys.RECORD.unpack(key)
            yield cluster, page, keys.STAMP.unpack(value)[0]

    def iter_occupied_pages(self, database_id: int) -> Iterator[tuple[int, int, int]]:
        """Yield the same as `iter_page_stamps` for every page that has records. A missing stamp is 0."""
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
            # The iterator also stops at a damaged block.
            rows.status()

    def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
        """Yield the segments of a page as (bytes, number of records). Format: docs/formats/snapshot.md."""
        begin, end = (
            keys.RECORD.pack(database_id, cluster, page_number << keys.PAGE_SHIFT) for page_number in (page, page + 1)
        )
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
        """Yield (page number, bytes, number of records) of a record cluster, and then compare its checksum."""
        checksum = EMPTY_CHECKSUM
        for key, _ in self._engine.scan(PAGES, *keys.get_cluster_range(database_id, cluster)):
            page = keys.RECORD.unpack(key)[2]
            for raw, record_count in self.iter_page_segments(database_id, cluster, page):
                checksum = sum_checksums([checksum, segment_checksum(page, raw)])
                yield page, raw, record_count
        if checksum != (self._engine.get(META, keys.checksum_key(database_id, cluster)) or EMPTY_CHECKSUM):
            detail = f"record cluster {cluster} of database {database_id} does not match its checksum"
            raise DamagedStore(path="records", detail=detail)


class CheckpointReader(SnapshotReader):
    """Reads a checkpoint directory. Nothing is written to it, not even by RocksDB's recovery.

    Raises:
        DamagedStore: it is not a checkpoint, or a checksum does not match. Any method may raise this.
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

    def close(self) -> None:
        """Close the files."""
        self._engine.close()
