"""Builds a new store from the records of a snapshot, for a restore.

Records arrive in key order and index entries are sorted, so both can be written to table files that RocksDB ingests
directly, bypassing its WAL and memtables. Several processes can write these files: see `table_writers.py`. Only
`finish` writes the format marker, so an unfinished store cannot be mistaken for a complete one.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise
from pathlib import Path

from msgspec.structs import replace

from quiesce.errors import DirectoryNotEmpty, InvalidRequest
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce_core.base import durable_files
from quiesce_core.daemon.process_pool import ProcessPool
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum
from quiesce_core.snapshot.pages import KeyOwner, get_id_allocation
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA, Batch, close_on_error, open_table_writer
from quiesce_node.store.index_sort import BYTES_PER_SPLIT_KEY, END_OF_ENTRIES
from quiesce_node.store.metadata import STORE_FORMAT
from quiesce_node.store.provenance import write_provenance
from quiesce_node.store.store import Store, StoreFileSystem
from quiesce_node.store.table_writers import (
    LoadTarget,
    TargetIndex,
    WrittenRecords,
    open_record_writer,
    write_index_range,
)

# A page number and one encoded segment of that page. See docs/formats/snapshot.md.
PageSegment = tuple[int, bytes]


class StoreLoader:
    """Bulk-loads a new store directory. Call `add_database`, then `load_records` or `add_records`, and `finish`.

    Databases created after the restore get ids that are at least `next_database`, and higher than any loaded id.
    `workers` write the indexes. Without them, the caller's thread does.

    Raises:
        DirectoryNotEmpty: the directory is not empty.
        DiskFailed, OSError: a disk operation failed, or the disk is full.
    """

    def __init__(self, directory: Path, next_database: int = 1, workers: ProcessPool | None = None) -> None:
        """Create a store in an empty directory, to be bulk loaded by a restore. `next_database` is the next free id."""
        if directory.exists() and any(directory.iterdir()):
            raise DirectoryNotEmpty(path=directory)
        self._store = Store(directory)
        self._engine = self._store.engine
        # The RocksDB directory, which a `CheckpointReader` can open after `finish`.
        self.directory = self._engine.directory
        self._table_directory = directory / "store-loading"
        with close_on_error(partial(self._store.close, sync=False)):
            self._table_directory.mkdir()
            # The tables are only ingested at the end. Write one key now, so that an interrupted restore is not mistaken
            # for a new, empty store.
            batch = self._engine.create_batch()
            self._engine.add_changes(batch, {META: {keys.CLOCK: bytes(8)}})
            self._engine.write(batch)

        self._databases: dict[int, CompiledSchema] = {}
        self._indexes: list[TargetIndex] = []
        self._written = WrittenRecords()
        # The encoded (next record cluster id, next index id), by database id.
        self._allocations: dict[int, bytes] = {}
        self._next_database = next_database
        # The accounts and the replication state, by meta key.
        self._messages: dict[bytes, Account | ClusterLevel | Replication] = {}
        self._workers = workers or ProcessPool(__name__, 0)

    def add_database(self, database: Database) -> int:
        """Register a database definition from a snapshot, so that its records can be loaded. Return its id, unchanged.

        Raises:
            InvalidRequest: the id is missing, or is already used by another database.
        """
        if not database.id or database.id in self._databases:
            raise InvalidRequest(detail=f"database `{database.name}` has the invalid id {database.id}")

        # The store keeps next ids and counters outside the definition. Records are recounted as they are loaded.
        message = Database()
        message.CopyFrom(database)
        allocation = get_id_allocation(database)
        message.ClearField("allocation")
        self._allocations[message.id] = keys.ALLOCATION_VALUE.pack(allocation.next_cluster, allocation.next_index)
        for cluster_id, next_position in allocation.dropped_clusters.items():
            self._written.clusters[message.id, cluster_id].next_position = next_position
        for cluster in message.clusters:
            self._written.clusters[message.id, cluster.id].next_position = cluster.next_position
            cluster.ClearField("next_position")
            cluster.ClearField("records")

        schema = CompiledSchema(message)
        self._databases[message.id] = schema
        for definition in message.indexes:
            if definition.maintained:
                clusters = list(schema.list_cluster_ids(definition.class_name))
                self._indexes.append(TargetIndex(message.id, message.name, definition, clusters))
        return message.id

    def add_accounts(self, accounts: Iterable[Account]) -> None:
        """Add users with their passwords and tokens."""
        self._messages.update((keys.ACCOUNT_PREFIX + account.user.name.encode(), account) for account in accounts)

    def set_level(self, level: ClusterLevel) -> None:
        """Make the new cluster start at a higher level than the first."""
        self._messages[keys.LEVEL] = level

    def set_replication(self, replication: Replication) -> None:
        """Make the new cluster a standby. Call this before any records are loaded."""
        self._messages[keys.REPLICATION] = replication

    def describe_target(self) -> LoadTarget:
        """Return what a `RecordWriter` needs to write records of the databases that were added so far."""
        indexes = sorted(self._indexes, key=lambda index: (index.database_id, index.definition.id))
        return LoadTarget(self._table_directory, indexes, tracks_versions=keys.REPLICATION in self._messages)

    def add_records(self, written: WrittenRecords) -> None:
        """Take over the output of a `RecordWriter`. The ranges of records in all calls must not overlap.

        Raises:
            UnknownRecordCluster: a database has no such record cluster.
        """
        for (database_id, cluster), totals in written.clusters.items():
            self._databases[database_id].get_cluster(cluster)  # raises if it does not exist
            self._written.clusters[database_id, cluster].add(totals)
        self._written.tables += written.tables
        self._written.runs += written.runs

    def load_records(self, database_id: int, cluster: int, segments: Iterable[PageSegment]) -> None:
        """Write and add segments of one record cluster, in this thread. See `RecordWriter` and `add_records`."""
        with open_record_writer(self.describe_target()) as writer:
            for page, raw in segments:
                writer.add_segment((database_id, cluster), page, raw)
        self.add_records(writer.written)

    def finish(
        self,
        index: int,
        term: int,
        on_progress: Callable[[int], None] = lambda _: None,
        get_owner_pages: Callable[[int, int], Iterable[list[KeyOwner]]] = lambda _database, _index: (),
    ) -> int:
        """Build the indexes, ingest all tables, make the store durable, and close it. Return the index entry count.

        Args:
            index: the Raft log index at which the new store starts.
            term: the Raft term at that index.
            on_progress: receives the number of index entries written so far.
            get_owner_pages: returns the snapshot's DICTIONARY key owners for a database id and an index id.

        Raises:
            UnfitIndex: the records violate a unique index.
        """
        entry_count = self._build_indexes(on_progress)
        for target_index in self._indexes:
            for owners in get_owner_pages(target_index.database_id, target_index.definition.id):
                self._write_key_owners(target_index, owners)
                on_progress(entry_count)

        if self._written.tables:
            self._engine.ingest_tables(RECORDS, self._written.tables)
        self._write_page_stamps(index)
        self._engine.flush()

        # The metadata marks the store as complete, so it is written only after all data is durable.
        self._write_metadata(index, term)
        # The store was verified against its snapshot, so it does not depend on any other replica.
        write_provenance(self.directory, Provenance(), StoreFileSystem())
        self._engine.flush()
        durable_files.remove_tree(self._table_directory)
        self._store.close()
        return entry_count

    def _write_metadata(self, index: int, term: int) -> None:
        """Write the definitions, counters, accounts, log position and format marker in one atomic batch."""
        batch = self._engine.create_batch()
        self._engine.select_column_family(batch, SCHEMA)
        for database_id, schema in sorted(self._databases.items()):
            batch[keys.DATABASE.pack(database_id)] = schema.parts.encoded

        self._engine.select_column_family(batch, META)
        self._add_cluster_metadata(batch)
        for database_id, allocation in self._allocations.items():
            batch[keys.allocation_key(database_id)] = allocation
        for key, message in self._messages.items():
            batch[key] = message.SerializeToString(deterministic=True)
        batch[keys.APPLIED] = keys.APPLIED_VALUE.pack(index, term, 0)
        highest_database_id = max(self._databases, default=0)
        batch[keys.NEXT_DATABASE] = max(highest_database_id + 1, self._next_database).to_bytes(4, "big")
        # The nodes may still have the configuration of the original cluster, whose first administrator was revoked.
        batch[keys.FIRST_ADMIN_CLOSED] = b"\x01"
        batch[keys.FORMAT] = STORE_FORMAT
        self._store.commit(batch, replace(self._store.state, applied=(index, term)))

    def _add_cluster_metadata(self, batch: Batch) -> None:
        for (database_id, cluster), totals in sorted(self._written.clusters.items()):
            if totals.next_position:
                counters = keys.COUNTERS_VALUE.pack(totals.next_position, totals.records)
                batch[keys.counters_key(database_id, cluster)] = counters
            if totals.records:
                batch[keys.checksum_key(database_id, cluster)] = add_to_checksum(EMPTY_CHECKSUM, totals.hash_sum)
            version = totals.highest_version
            if version > 1:
                batch[keys.highest_version_key(database_id, cluster)] = keys.VERSION_VALUE.pack(version)

    def close(self) -> None:
        """Close the store, so that its directory can be removed. Does nothing after `finish`."""
        self._store.close(sync=False)

    def _build_indexes(self, on_progress: Callable[[int], None]) -> int:
        """Let each task merge one range of keys from all runs, and ingest the tables. Return the number of entries."""
        entry_count = 0

        def count_written_entries(counts: list[int]) -> None:
            nonlocal entry_count
            entry_count += sum(counts)
            on_progress(entry_count)

        runs = self._written.runs
        split_keys = sorted(key for run in runs for key in run.split_keys)
        key_ranges = self._workers.split_work(split_keys, lambda _: BYTES_PER_SPLIT_KEY)
        bounds = [b"", *(key_range[0] for key_range in key_ranges[1:]), END_OF_ENTRIES]
        write_range = partial(write_index_range, self.describe_target(), runs)
        tasks = [partial(write_range, begin, end) for begin, end in pairwise(bounds)]
        tables = [table for tables in self._workers.run(tasks, count_written_entries) for table in tables]
        if tables:
            self._engine.ingest_tables(INDEXES, tables)
        return entry_count

    def _write_key_owners(self, index: TargetIndex, owners: list[KeyOwner]) -> None:
        """Override entries of a DICTIONARY index with the key owners that the snapshot has recorded."""
        prefix = index.build_plan().prefix
        entries = {prefix + key: None if rid is None else keys.ENTRY_RID.pack(*rid) for key, rid in owners}
        batch = self._engine.create_batch()
        self._engine.add_changes(batch, {INDEXES: entries})
        self._engine.write(batch, wal=False)

    def _write_page_stamps(self, log_index: int) -> None:
        """Stamp each loaded page with a log index, from which backups detect changes."""
        clusters = self._written.clusters
        page_keys = sorted(keys.RECORD.pack(*cluster, page) for cluster in clusters for page in clusters[cluster].pages)
        if not page_keys:
            return
        stamp = keys.STAMP.pack(log_index)
        table = self._table_directory / "stamps.sst"
        with open_table_writer(table) as add_entries:
            add_entries((key, stamp) for key in page_keys)
        self._engine.ingest_tables(PAGES, [table])
