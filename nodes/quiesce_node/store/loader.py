"""Builds a new store from the records of a snapshot, for a restore.

Records arrive in key order and index entries are sorted, so both can be written to table files that RocksDB ingests
directly, bypassing its WAL and memtables. Only `finish` writes the format marker, so an unfinished store cannot be
mistaken for a complete one.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, islice
from pathlib import Path

from msgspec.structs import replace

from quiesce.errors import DirectoryNotEmpty, DuplicateKey, InvalidDocument, InvalidRequest
from quiesce.indexing import IndexPlan, plan_index
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.v1.changes_pb2 import Replication
from quiesce.v1.databases_pb2 import Database, IndexDefinition
from quiesce_core._native import segment_checksum
from quiesce_core.base import durable_files
from quiesce_core.daemon.process_pool import ProcessPool
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum
from quiesce_core.snapshot.pages import (
    KeyOwner,
    find_highest_version,
    get_id_allocation,
    get_position_range,
    parse_record_count,
)
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, SCHEMA, Batch, close_on_error, write_table
from quiesce_node.store.index_sort import BATCH_BYTES, IndexSorter
from quiesce_node.store.metadata import STORE_FORMAT, encode_database
from quiesce_node.store.provenance import write_provenance
from quiesce_node.store.restore_workers import (
    PageSegment,
    spool_segments,
    write_record_table,
    write_spooled_table,
)
from quiesce_node.store.store import Store, StoreFileSystem

# The size limits for one table file, before compression.
MIN_TABLE_BYTES = 8 << 20
MAX_TABLE_BYTES = 128 << 20
# The tables that may wait for each worker. A second one keeps the worker from idling while the loader is busy.
_QUEUED_TABLES = 2
# The loader writes the indexes alone at the end. A longer queue gives the workers something to do meanwhile.
_QUEUED_TABLES_WITH_INDEX = 6


class UnfitIndex(Exception):
    """An index cannot be rebuilt from the restored records. `detail` explains why."""

    def __init__(self, database: str, index: str, detail: str) -> None:
        super().__init__(database, index, detail)
        self.database = database
        self.index = index
        self.detail = detail


class StoreLoader:
    """Bulk-loads a new store directory. Call `add_database`, then `load_records`, and finally `finish`.

    Databases created after the restore get ids that are at least `next_database`, and higher than any loaded id.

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
            self._sorter = IndexSorter(self._table_directory)

        self._databases: dict[int, CompiledSchema] = {}
        # The tuple keys below are all (database id, record cluster id).
        # The (next position, record count) of each record cluster.
        self._counters: dict[tuple[int, int], tuple[int, int]] = {}
        self._indexes_by_cluster: defaultdict[tuple[int, int], list[IndexPlan]] = defaultdict(list)
        # The sum of the record hashes, which becomes the record cluster's checksum.
        self._hash_sums: Counter[tuple[int, int]] = Counter()
        # The highest record version. Tracked only for a standby, whose promotion needs it without reading the records.
        self._highest_versions: Counter[tuple[int, int]] = Counter()
        # The encoded (next record cluster id, next index id), by database id.
        self._allocations: dict[int, bytes] = {}
        self._next_database = next_database
        # The accounts and the replication state, by meta key.
        self._messages: dict[bytes, Account | Replication] = {}
        # The keys of all loaded pages. `finish` stamps each with a log index, from which backups detect changes.
        self._pages: set[bytes] = set()
        self._workers = workers
        self._record_tables: list[Path] = []
        self._table_number = 0
        self._loaded_bytes = 0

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
            self._counters[message.id, cluster_id] = (next_position, 0)
        for cluster in message.clusters:
            self._counters[message.id, cluster.id] = (cluster.next_position, 0)
            cluster.ClearField("next_position")
            cluster.ClearField("records")

        schema = CompiledSchema(message)
        self._databases[message.id] = schema
        for definition in message.indexes:
            if definition.maintained:
                index = plan_index(message.id, definition)
                for cluster_id in schema.list_cluster_ids(definition.class_name):
                    self._indexes_by_cluster[message.id, cluster_id].append(index)
        return message.id

    def add_accounts(self, accounts: Iterable[Account]) -> None:
        """Add users with their passwords and tokens."""
        self._messages.update((keys.ACCOUNT_PREFIX + account.user.name.encode(), account) for account in accounts)

    def set_replication(self, replication: Replication) -> None:
        """Make the new cluster a standby. Call this before any records are loaded."""
        self._messages[keys.REPLICATION] = replication

    def load_records(
        self, database_id: int, cluster: int, segments: Iterable[PageSegment], checksum: bytes = b""
    ) -> None:
        """Write well-formed segments of one record cluster to table files, and feed their records to the index sort.

        The segments must be in record order, also across several calls for the same record cluster. Tables may be
        handed to worker processes, which `finish` waits for. `checksum` covers the records in this call, and is
        computed here if it is empty.

        Raises:
            UnknownRecordCluster: the database has no such record cluster.
            DamagedStore: the records are not in order.
            UnfitIndex: a record cannot be indexed.
        """
        self._databases[database_id].get_cluster(cluster)  # raises if it does not exist
        if checksum:
            self._hash_sums[database_id, cluster] += int.from_bytes(checksum)
        else:
            segments = self._hash_segments(database_id, cluster, segments)

        key_prefix = keys.CLUSTER.pack(database_id, cluster)
        remaining = iter(segments)
        # Each iteration writes one table, and consumes as many of the remaining segments as fit in it.
        for first in remaining:
            table_segments = self._load_segments_for_table(database_id, cluster, chain([first], remaining))
            path = self._allocate_table_path()
            self._record_tables.append(path)
            queue_length = self._choose_queue_length(database_id, cluster)
            if self._workers is not None and self._workers.has_capacity(queue_length):
                # Pass the segments to the worker process through a temporary file.
                spool_path = path.with_suffix(".segments")
                spool_segments(spool_path, table_segments)
                self._workers.submit(partial(write_spooled_table, path, key_prefix, spool_path))
            else:
                write_record_table(path, key_prefix, table_segments)

    def _choose_table_bytes(self) -> int:
        # Keep each table small relative to the total, because all workers end up waiting for the last table.
        return min(max(self._loaded_bytes // 16, MIN_TABLE_BYTES), MAX_TABLE_BYTES)

    def _choose_queue_length(self, database_id: int, cluster: int) -> int:
        if not self._indexes_by_cluster[database_id, cluster]:
            return _QUEUED_TABLES
        # The waiting tables are temporary files, whose total size has the same limit in both cases.
        return min(_QUEUED_TABLES_WITH_INDEX, _QUEUED_TABLES * MAX_TABLE_BYTES // self._choose_table_bytes())

    def _hash_segments(self, database_id: int, cluster: int, segments: Iterable[PageSegment]) -> Iterator[PageSegment]:
        for page, raw in segments:
            self._hash_sums[database_id, cluster] += int.from_bytes(segment_checksum(page, raw))
            yield page, raw

    def _load_segments_for_table(
        self, database_id: int, cluster: int, segments: Iterable[PageSegment]
    ) -> Iterator[PageSegment]:
        """Consume and yield the (page number, encoded records) segments for one RocksDB table (SST) file.

        Stops once the file is large enough, and leaves the remaining segments for the next call. Each segment is also
        registered with the loader: it updates the record cluster's counters, and its index keys go to the sorter.
        """
        end_bytes = self._loaded_bytes + self._choose_table_bytes()
        is_standby = keys.REPLICATION in self._messages
        for page, raw in segments:
            next_position, count = self._counters[database_id, cluster]
            next_position = max(next_position, get_position_range(page, raw).stop)
            self._counters[database_id, cluster] = (next_position, count + parse_record_count(raw))
            self._pages.add(keys.RECORD.pack(database_id, cluster, page))
            self._loaded_bytes += len(raw)
            if is_standby:
                highest_version = max(self._highest_versions[database_id, cluster], find_highest_version(raw))
                self._highest_versions[database_id, cluster] = highest_version
            self._index_segment(database_id, cluster, page, raw)
            yield page, raw
            if self._loaded_bytes >= end_bytes:
                return

    def _index_segment(self, database_id: int, cluster: int, page: int, raw: bytes) -> None:
        for index in self._indexes_by_cluster[database_id, cluster]:
            try:
                self._sorter.add_segment(index, keys.CLUSTER.pack(database_id, cluster), page, raw)
            except InvalidDocument as error:
                detail = "record {where} cannot be indexed: {detail}".format_map(error.fields)
                raise UnfitIndex(self._databases[database_id].name, index.name, detail) from None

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
        entry_count = 0

        def count_written_entries(count: int) -> None:
            nonlocal entry_count
            entry_count += count
            on_progress(entry_count)

        # The sorter must be read in key order: by database id, and then by index id.
        for database_id, schema in sorted(self._databases.items()):
            for definition in sorted(schema.definition.indexes, key=lambda definition: definition.id):
                if definition.maintained:
                    owner_pages = get_owner_pages(database_id, definition.id)
                    self._build_index(schema, definition, owner_pages, count_written_entries)
        self._sorter.close()

        if self._workers is not None:
            self._workers.wait_until_idle()
        if self._record_tables:
            self._engine.ingest_tables(RECORDS, self._record_tables)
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
            batch[keys.DATABASE.pack(database_id)] = encode_database(schema.definition)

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
        for (database_id, cluster), counter in sorted(self._counters.items()):
            if any(counter):
                batch[keys.counters_key(database_id, cluster)] = keys.COUNTERS_VALUE.pack(*counter)
        for (database_id, cluster), hash_sum in sorted(self._hash_sums.items()):
            batch[keys.checksum_key(database_id, cluster)] = add_to_checksum(EMPTY_CHECKSUM, hash_sum)
        for (database_id, cluster), version in self._highest_versions.items():
            if version > 1:
                batch[keys.highest_version_key(database_id, cluster)] = keys.VERSION_VALUE.pack(version)

    def close(self) -> None:
        """Close the store, so that its directory can be removed. Does nothing after `finish`."""
        self._sorter.close()
        self._store.close(sync=False)

    def _build_index(
        self,
        schema: CompiledSchema,
        definition: IndexDefinition,
        owner_pages: Iterable[list[KeyOwner]],
        on_written: Callable[[int], None],
    ) -> None:
        """Ingest the sorted entries of one index, then apply the DICTIONARY key owners recorded in the snapshot."""
        plan = plan_index(schema.id, definition)
        try:
            self._write_index_tables(self._sorter.iter_batches(plan), on_written)
        except DuplicateKey as error:
            detail = "records {rid} and {other} have the same key {key}".format_map(error.fields)
            raise UnfitIndex(schema.name, definition.name, detail) from None
        for owners in owner_pages:
            entries = {plan.prefix + key: None if rid is None else keys.ENTRY_RID.pack(*rid) for key, rid in owners}
            batch = self._engine.create_batch()
            self._engine.add_changes(batch, {INDEXES: entries})
            self._engine.write(batch, wal=False)
            on_written(0)

    def _write_index_tables(self, parts: Iterator[dict[bytes, bytes]], on_written: Callable[[int], None]) -> None:
        """Write sorted batches of index entries to table files of bounded size, and ingest them."""
        parts_per_table = max(1, MAX_TABLE_BYTES // BATCH_BYTES)

        def take_table_parts(first: dict[bytes, bytes]) -> Iterator[Iterable[tuple[bytes, bytes]]]:
            for part in islice(chain([first], parts), parts_per_table):
                yield part.items()
                on_written(len(part))

        tables = []
        for first in parts:
            tables.append(self._allocate_table_path())
            write_table(tables[-1], take_table_parts(first))
        if tables:
            self._engine.ingest_tables(INDEXES, tables)

    def _write_page_stamps(self, log_index: int) -> None:
        stamp = keys.STAMP.pack(log_index)
        if not self._pages:
            return
        table = self._allocate_table_path()
        write_table(table, [((key, stamp) for key in sorted(self._pages))])
        self._engine.ingest_tables(PAGES, [table])

    def _allocate_table_path(self) -> Path:
        self._table_number += 1
        return self._table_directory / f"{self._table_number}.sst"
