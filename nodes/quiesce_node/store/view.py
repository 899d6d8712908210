"""Serves client reads from a view, which is a consistent state of the store that later writes do not affect.

Scans and reads by id encode records directly in the protobuf wire format, without creating a Python object per record.
"""

import math
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import NamedTuple

from rocksdict import RdictIter, Snapshot

from quiesce.date_keys import has_twin_keys, list_exact_twins
from quiesce.errors import (
    DamagedStore,
    DatabaseImporting,
    QuiesceError,
    ReadTooCostly,
    ReadTooLarge,
    StoreClosed,
    UnknownDatabase,
    UnknownRecordCluster,
)
from quiesce.indexing import IndexPlan, plan_index
from quiesce.limits import INDEX_PAGE_BYTES, INDEX_PAGE_ENTRIES, LOOKUP_LIMIT, READ_CPU_S, READ_RESPONSE_BYTES
from quiesce.records.changes import ChangePosition
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.audit_pb2 import AuditChainState, AuditEntry
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import (
    GetResponse,
    IndexEntry,
    LookupMatch,
    ReadRangesRequest,
    ReadRangesResponse,
    Record,
    RecordId,
)
from quiesce_core._native import pack_records, pack_records_by_id
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.security import NOTHING_CLOSED
from quiesce_node.store import index_entries, keys
from quiesce_node.store.engine import (
    INDEXES,
    META,
    RECORDS,
    Cursor,
    get_from_snapshot,
    scan_range,
    scan_ranges,
    translate_rocksdb_error,
)
from quiesce_node.store.metadata import Leases, StoreState

# The limits for one step of a scan. A step blocks other threads, so it covers only a few table blocks.
STEP_RECORDS = 250
STEP_BYTES = 64 << 10
# The maximum encoding overhead of a record in a response, in addition to its stored value.
_RECORD_BYTES = 32
# The maximum encoded size of a `LookupMatch`, excluding its records.
_MATCH_BYTES = 24


class StoreView:
    """A consistent view of the store: records, indexes, schema and leases at the same log position.

    Any method may raise UnknownDatabase, DatabaseImporting if the database is still being imported, or DamagedStore if
    a checksum does not match. A view can be used from any thread, but supports only one record scan and one index scan
    at a time.

    Attributes:
        closed_classes: the security classes of the database that the reader may not use. Reading their records
            or their own indexes raises SecurityClassClosed. The index of a superclass skips them.
    """

    def __init__(
        self,
        snapshots: Mapping[str, Snapshot],
        iterators: dict[str, RdictIter],
        state: StoreState,
        directory: Path,
        release: Callable[[dict[str, RdictIter] | None], None],
    ) -> None:
        self._snapshots: Mapping[str, Snapshot] | None = snapshots
        self._iterators = iterators
        self._iterator_count = len(iterators)
        self._state = state
        self._directory = directory
        self._release: Callable[[dict[str, RdictIter] | None], None] | None = release
        self._thread_deadline_s = math.inf
        # The earliest monotonic time at which the thread could reach its CPU time deadline.
        self._earliest_deadline_s = math.inf
        self._is_cancelled = False
        self.closed_classes = NOTHING_CLOSED

    def __enter__(self) -> StoreView:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the pinned state. Any scan that is still running fails with StoreClosed."""
        # Drop all references to the store, because the view object itself may live longer.
        release = self._release
        self._release = None
        self._snapshots = None
        iterators = self._iterators
        self._iterators = {}
        if release is not None:
            # The iterators can be reused by another view only if no running scan still holds one of them.
            release(iterators if len(iterators) == self._iterator_count else None)

    def share(self, on_closed: Callable[[], None]) -> StoreView:
        """Return a second view of the same state, for another reader. It must be closed before this view.

        Closing it calls `on_closed`, but does not release the state. Both views share the limit on concurrent scans.
        """
        if self._snapshots is None:
            raise StoreClosed
        return StoreView(self._snapshots, self._iterators, self._state, self._directory, lambda _: on_closed())

    def limit_time(self, seconds: float) -> None:
        """Make `get`, `lookup` and `read_ranges` stop once the current thread has used another `seconds` of CPU time.

        A row limit would not work, because RocksDB does not report how many tombstones or large adjacent rows it read.
        """
        self._earliest_deadline_s = time.monotonic() + seconds
        self._thread_deadline_s = time.thread_time() + seconds

    def cancel(self) -> None:
        """Stop the current read as if it had reached its time limit. Any thread may call this."""
        self._is_cancelled = True

    def is_out_of_time(self) -> bool:
        """Return whether the current thread's read was cancelled, or has reached its CPU time limit."""
        # Check the monotonic clock first. Reading the CPU time is a system call that costs as much as reading a record.
        return self._is_cancelled or (
            time.monotonic() >= self._earliest_deadline_s and time.thread_time() >= self._thread_deadline_s
        )

    def _iter_with_cpu_limit[Item](self, items: Sequence[Item]) -> Iterator[Item]:
        for item in items:
            if self.is_out_of_time():
                raise ReadTooCostly(count=len(items), seconds=READ_CPU_S)
            yield item

    @property
    def applied(self) -> tuple[int, int]:
        """Index and term of the last log entry that is completely visible."""
        return self._state.applied

    @property
    def index(self) -> int:
        """The log index to report to readers. No part of any later entry is visible.

        A large entry is flushed in several parts, and a crash may leave only some of them. A partly visible entry is
        included in this index, so that a client that saw part of it never gets an older state from another node.
        """
        return self._state.applied[0] + bool(self._state.commands_applied)

    @property
    def watch_position(self) -> ChangePosition | None:
        """The position from which a watch continues this view, or None if the change log is disabled."""
        return None if self._state.change_log is None else self._state.position

    def get_log_time_ms(self) -> int:
        """Return the log time."""
        return self._state.log_time_ms

    def get_leases(self) -> Leases:
        """Return the current leases."""
        return self._state.leases

    def scan_meta(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values in a range of the META column family."""
        return self._scan_range(META, begin, end)

    def read_audit_entries(self, chain: int, before: int, limit: int) -> tuple[list[AuditEntry], AuditChainState]:
        """Return the newest `limit` entries of an audit log chain, together with the chain's state.

        Unless `before` is 0, only entries with lower numbers are returned.
        """
        state = AuditChainState()
        if chain in self._state.audit.chains:
            state.CopyFrom(self._state.audit.chains[chain])
        end = state.last_number + 1
        if before:
            end = min(before, end)
        begin = max(end - limit, state.deleted_through + 1)
        if begin >= end:
            return [], state
        rows = self._scan_range(META, keys.audit_key(chain, begin), keys.audit_key(chain, end))
        return [AuditEntry.FromString(value) for _, value in rows], state

    # --- databases

    def list_databases(self) -> list[Database]:
        """Return all databases with their counters, sorted by name.

        Includes `system` and unfinished imports.
        """
        return [self._build_database_with_counters(schema) for _, schema in sorted(self._state.databases.items())]

    def get_database(self, name: str) -> Database:
        """Return a database with the counters of its record clusters."""
        return self.closed_classes.close_definition(self._build_database_with_counters(self.get_schema(name)))

    @property
    def databases(self) -> Mapping[str, CompiledSchema]:
        """The compiled schemas by database name. Do not modify them."""
        return self._state.databases

    def get_schema(self, name: str) -> CompiledSchema:
        """Return a database's compiled schema. Do not modify it."""
        schema = self._state.databases.get(name)
        if schema is None:
            raise UnknownDatabase(database=name)
        return schema

    def list_class_clusters(self, database: str, class_name: str) -> list[int]:
        """Return the record clusters of a class and its subclasses, in ascending order.

        Raises:
            UnknownClass: there is no class with that name.
        """
        schema = self._get_readable_schema(database)
        self.closed_classes.check_class(class_name)
        return schema.list_cluster_ids(schema.get_class(class_name).name)

    # --- records

    def get(self, database: str, ids: Sequence[RecordId], max_bytes: int | None = None) -> GetResponse:
        """Read records by id. The response lists the records found, in the order of `ids`, and the missing ids.

        Raises:
            ReadTooLarge: the records exceed `max_bytes`, which defaults to the response size limit.
            ReadTooCostly: the CPU time limit was reached.
        """
        schema = self._get_readable_schema(database)
        snapshot = self._get_family_snapshot(RECORDS)
        limit_bytes = READ_RESPONSE_BYTES if max_bytes is None else max_bytes

        def find_key_prefix(cluster: int) -> bytes | None:
            """Return the record cluster's key prefix, or None to have its records reported as missing."""
            self.closed_classes.check_cluster(cluster)
            is_readable = cluster <= MAX_CLUSTER_ID and not schema.is_cluster_importing(cluster)
            return keys.CLUSTER.pack(schema.id, cluster) if is_readable else None

        try:
            packed = pack_records_by_id(snapshot, self._iter_with_cpu_limit(ids), find_key_prefix, limit_bytes)
        except QuiesceError:
            raise
        except ValueError as error:
            raise DamagedStore(path="records", detail=error) from error
        except Exception as error:
            raise translate_rocksdb_error(error, "reading", self._directory) from error
        if packed is None:
            raise ReadTooLarge(records=len(ids), limit=limit_bytes)
        wire, missing = packed
        response = GetResponse(index=self.index, missing=missing)
        response.MergeFromString(wire)
        return response

    def scan_packed(
        self, database: str, cluster: int, after: int | None = None, limit: int | None = None
    ) -> Iterator[PackedRecords]:
        """Yield the records of a record cluster in position order, encoded in chunks of bounded size.

        The scan starts after the position `after`, and yields at most `limit` records.

        Raises:
            UnknownRecordCluster: there is no record cluster with that id.
        """
        schema = self._get_readable_schema(database)
        if schema.get_cluster(cluster).importing:
            raise UnknownRecordCluster(cluster=cluster, database=database)
        self.closed_classes.check_cluster(cluster)
        begin, end = keys.get_cluster_range(schema.id, cluster)
        if after is not None:
            begin = keys.RECORD.pack(schema.id, cluster, min(after, MAX_POSITION) + 1)
        return self._scan_with_iterator(
            RECORDS, lambda rows: pack_record_range(rows, begin, end, self._directory, limit)
        )

    # --- indexes

    def lookup(
        self,
        database: str,
        index_name: str,
        keys_json: Sequence[bytes],
        limit: int,
        max_bytes: int | None = None,
    ) -> list[LookupMatch]:
        """Look up keys in an index, and return one match per key with the records found.

        Each key is a JSON array with one value per indexed field. A match is truncated, and marked as such, after
        `limit` records (1,000 if `limit` is 0), or once the whole response reaches `max_bytes` or the CPU time limit.
        The first record of the response is always included, even if it exceeds `max_bytes`.

        Raises:
            UnknownIndex, IndexNotBuilt, IndexNotMaintained: the index cannot be queried.
            InvalidRequest: a key is not such an array, or its values do not match the index's key types.
            ReadTooCostly: the CPU time limit was reached before the first record was read.
        """
        schema = self._get_readable_schema(database)
        plan = self._plan_index(schema, index_name)
        limit = limit or LOOKUP_LIMIT
        remaining_bytes = READ_RESPONSE_BYTES if max_bytes is None else max_bytes
        index_keys = [
            index_entries.parse_lookup_key(plan, key_json) for key_json in self._iter_with_cpu_limit(keys_json)
        ]

        # Scanning past deleted entries is slow, so scan for each key at most once. Absent keys are found in one pass,
        # and a repeated key reuses its record ids. A truncated list suffices, as a repeat never returns more records.
        has_twins = has_twin_keys(plan, schema)
        absent_keys = () if has_twins else self._find_absent_keys(plan, index_keys)
        rids_by_key: dict[bytes, list[tuple[int, int]]] = {key: [] for key in absent_keys}

        def read_rids(key: bytes) -> Iterator[tuple[int, int]]:
            if has_twins:
                twins = (key, *list_exact_twins(plan, key, schema))
                rids: Iterator[tuple[int, int]] = (
                    rid for twin in twins for rid in self._read_stored_rids(plan.unique, twin)
                )
            else:
                rids = self._read_stored_rids(plan.unique, key)
            return self._skip_closed(rids, itemgetter(0)) if self.closed_classes.clusters else rids

        matches: list[LookupMatch] = []
        has_any_record = False
        for key in index_keys:
            match = LookupMatch()
            remaining_bytes -= _MATCH_BYTES
            cached_rids = rids_by_key.get(key)
            rids_by_key[key] = []
            # Do not assign the generator to a variable: `break` must close it, so that the next key can scan the index.
            for count, rid in enumerate(read_rids(key) if cached_rids is None else cached_rids):
                rids_by_key[key].append(rid)
                if count == limit or (has_any_record and (remaining_bytes <= 0 or self.is_out_of_time())):
                    match.truncated = True
                    break
                value = self._read_indexed_record(schema, plan, rid)
                remaining_bytes -= len(value) + _RECORD_BYTES
                if has_any_record and remaining_bytes < 0:
                    match.truncated = True
                    break
                match.records.append(_decode_record(*rid, value))
                has_any_record = True
            matches.append(match)
        return matches

    def _find_absent_keys(self, index: IndexPlan, index_keys: list[bytes]) -> set[bytes]:
        """Find the keys with no entries in a single pass, because separate seeks could rescan the same tombstones."""
        if index.unique or len(index_keys) == 1:
            return set()
        sought_keys = set(index_keys)
        ranges = ((key, keys.get_prefix_end(key)) for key in self._iter_with_cpu_limit(sorted(sought_keys)))
        first_entries = self._scan_with_iterator(
            INDEXES, lambda rows: scan_ranges(Cursor(rows), ranges, self._directory, first_only=True)
        )
        return sought_keys - {entry[: -keys.ENTRY_RID.size] for entry, _ in first_entries}

    def read_ranges(self, request: ReadRangesRequest, max_bytes: int) -> ReadRangesResponse:
        """Return one page of the index entries in the requested key ranges, with their records unless `entries_only`.

        A page ends at the entry, size or CPU time limit, but always advances by at least one entry. If more entries
        remain, `continue_after` is the key at which the next request resumes. Hidden record clusters are skipped.

        Raises:
            UnknownIndex, IndexNotBuilt, IndexNotMaintained: the index cannot be queried.
            ReadTooLarge: the first entry and its record exceed `max_bytes`.
        """
        schema = self._get_readable_schema(request.database)
        plan = self._plan_index(schema, request.index_name)
        response = ReadRangesResponse(index=self.index)
        limit = min(request.limit or INDEX_PAGE_ENTRIES, INDEX_PAGE_ENTRIES)
        page_bytes = min(max_bytes, INDEX_PAGE_BYTES)
        wants_records = not request.entries_only
        rid_bytes = keys.ENTRY_RID.size
        response_bytes = _MATCH_BYTES
        last_key = b""

        with closing(self._scan_index_ranges(plan, request)) as rows:
            for scanned, (key, entry_value) in enumerate(rows):
                # A unique index stores the record id as the value. Other indexes append it to the key.
                rid = keys.ENTRY_RID.unpack(entry_value if plan.unique else key[-rid_bytes:])
                cluster, position = rid
                # One entry beyond the limit is scanned, only to find out whether there is another page.
                should_return = scanned < limit and not schema.is_cluster_importing(cluster)
                record = self._read_indexed_record(schema, plan, rid) if wants_records and should_return else b""

                # Count the key twice, because it may also be returned as `continue_after`.
                response_bytes += 2 * len(key) + len(record) + 2 * _RECORD_BYTES
                is_page_full = scanned == limit or (
                    scanned > 0 and (response_bytes > page_bytes or self.is_out_of_time())
                )
                if is_page_full:
                    response.continue_after = last_key
                    break
                if response_bytes > max_bytes:
                    raise ReadTooLarge(records=1, limit=max_bytes)

                last_key = key
                if should_return:
                    entry = response.entries.add(key=key if plan.unique else key[:-rid_bytes])
                    entry.id.cluster, entry.id.position = rid
                    if wants_records:
                        version, kind, body = keys.split_record(record)
                        response.records.add(cluster=cluster, position=position, version=version, kind=kind, body=body)
        return response

    def _scan_index_ranges(self, index: IndexPlan, request: ReadRangesRequest) -> Generator[tuple[bytes, bytes]]:
        """Yield the entries in the request's ranges that follow `request.after`, with the index prefix stripped."""
        ranges = []
        for key_range in reversed(request.ranges) if request.descending else request.ranges:
            begin = index.prefix + key_range.begin
            end = index.prefix + key_range.end
            if request.after and request.descending:
                end = min(end, index.prefix + request.after)
            elif request.after:
                begin = max(begin, index.prefix + request.after + b"\x00")
            if begin < end:
                ranges.append((begin, end))

        def scan_rows(rows: RdictIter) -> Iterator[tuple[bytes, bytes]]:
            entries = scan_ranges(Cursor(rows), ranges, self._directory, descending=request.descending)
            for key, value in self._skip_closed(entries, partial(_read_entry_cluster, index)):
                yield key[len(index.prefix) :], value

        return self._scan_with_iterator(INDEXES, scan_rows)

    def _read_indexed_record(self, schema: CompiledSchema, index: IndexPlan, rid: tuple[int, int]) -> bytes:
        key = keys.RECORD.pack(schema.id, *rid)
        value = get_from_snapshot(self._get_family_snapshot(RECORDS), key, self._directory)
        if value is None:
            detail = f"index `{index.name}` refers to record {keys.format_rid(*rid)}, which does not exist"
            raise DamagedStore(path=self._directory, detail=detail)
        return value

    def _read_stored_rids(self, unique: bool, key: bytes) -> Iterator[tuple[int, int]]:
        if unique:
            value = get_from_snapshot(self._get_family_snapshot(INDEXES), key, self._directory)
            if value is not None:
                yield keys.ENTRY_RID.unpack(value)
            return
        for entry, _ in self._scan_range(INDEXES, key, keys.get_prefix_end(key)):
            yield keys.ENTRY_RID.unpack(entry[-keys.ENTRY_RID.size :])

    def scan_index(self, database: str, index_name: str, batch_size: int = 1000) -> Iterator[list[IndexEntry]]:
        """Yield the entries of an index in key order, in lists of at most `batch_size`.

        Raises:
            UnknownIndex, IndexNotBuilt, IndexNotMaintained: the index cannot be queried.
        """
        schema = self._get_readable_schema(database)
        plan = self._plan_index(schema, index_name)
        rows = self._scan_range(INDEXES, plan.prefix, keys.get_prefix_end(plan.prefix))
        rows = self._skip_closed(rows, partial(_read_entry_cluster, plan), has_time_limit=False)
        return self._batch_index_entries(rows, plan.unique, len(plan.prefix), batch_size)

    def _batch_index_entries(
        self, rows: Iterator[tuple[bytes, bytes]], unique: bool, prefix_bytes: int, batch_size: int
    ) -> Iterator[list[IndexEntry]]:
        entries: list[IndexEntry] = []
        rid_bytes = keys.ENTRY_RID.size
        for key, value in rows:
            if unique:
                entries.append(IndexEntry(key=key[prefix_bytes:], id=_decode_rid(value)))
            else:
                entries.append(IndexEntry(key=key[prefix_bytes:-rid_bytes], id=_decode_rid(key[-rid_bytes:])))
            if len(entries) >= batch_size:
                yield entries
                entries = []
        if entries:
            yield entries

    # --- internal

    def _plan_index(self, schema: CompiledSchema, index_name: str) -> IndexPlan:
        """Return the plan of an index that the reader may query."""
        return plan_index(schema.id, schema.get_queryable_index(index_name, self.closed_classes))

    def _skip_closed[Item](
        self, items: Iterator[Item], get_cluster: Callable[[Item], int], *, has_time_limit: bool = True
    ) -> Iterator[Item]:
        """Drop the index entries of closed records. Raises ReadTooCostly, because a page cannot end at such a key."""
        closed_clusters = self.closed_classes.clusters

        def skip() -> Iterator[Item]:
            for count, item in enumerate(items, 1):
                if get_cluster(item) not in closed_clusters:
                    yield item
                elif has_time_limit and self.is_out_of_time():
                    raise ReadTooCostly(count=count, seconds=READ_CPU_S)

        return skip() if closed_clusters else items

    def _get_readable_schema(self, name: str) -> CompiledSchema:
        schema = self.get_schema(name)
        if schema.importing:
            raise DatabaseImporting(database=name)
        return schema

    def _build_database_with_counters(self, schema: CompiledSchema) -> Database:
        message = Database()
        message.CopyFrom(schema.definition)
        begin, end = keys.get_counters_range(schema.id)
        by_id = {cluster.id: cluster for cluster in message.clusters}
        for index in schema.building_indexes:
            progress = get_from_snapshot(
                self._get_family_snapshot(INDEXES), keys.progress_key(schema.id, index.id), self._directory
            )
            if progress is not None:
                build = next(definition for definition in message.indexes if definition.id == index.id).build
                build.records, build.entries = keys.unpack_value(keys.BUILD_VALUE, progress)
        for key, value in self._scan_range(META, begin, end):
            # Dropped record clusters keep their counters, so that their positions are never reused.
            cluster = by_id.get(keys.parse_counters_key(key)[1])
            if cluster is not None:
                cluster.next_position, cluster.records = keys.COUNTERS_VALUE.unpack(value)
        return message

    def _get_family_snapshot(self, name: str) -> Snapshot:
        if self._snapshots is None:
            raise StoreClosed
        return self._snapshots[name]

    def _scan_range(self, family: str, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        return self._scan_with_iterator(family, lambda rows: scan_range(Cursor(rows), begin, end, self._directory))

    def _scan_with_iterator[Step](
        self, family: str, scan_rows: Callable[[RdictIter], Iterator[Step]]
    ) -> Generator[Step]:
        """Lend the view's iterator for a column family to `scan_rows`, and yield its results.

        A view has one iterator per column family, so only one scan can use it at a time.
        """
        if self._snapshots is None:
            raise StoreClosed
        rows = self._iterators.pop(family, None)
        if rows is None:
            raise RuntimeError(f"scans of `{family}` in a view must run one at a time")
        try:
            for step in scan_rows(rows):
                yield step
                if self._snapshots is None:
                    raise StoreClosed
        finally:
            if self._snapshots is not None:
                self._iterators[family] = rows


def _decode_record(cluster: int, position: int, value: bytes) -> Record:
    version, kind, body = keys.split_record(value)
    return Record(cluster=cluster, position=position, version=version, kind=kind, body=body)  # type: ignore[arg-type]


def _read_entry_cluster(index: IndexPlan, row: tuple[bytes, bytes]) -> int:
    key, value = row
    cluster: int = keys.ENTRY_RID.unpack(value if index.unique else key[-keys.ENTRY_RID.size :])[0]
    return cluster


def _decode_rid(raw: bytes) -> RecordId:
    cluster, position = keys.ENTRY_RID.unpack(raw)
    return RecordId(cluster=cluster, position=position)


class PackedRecords(NamedTuple):
    """Records encoded as a `ScanResponse`, with their count. Several `wire` values concatenate into one message."""

    records: int
    wire: bytes


def pack_record_range(
    rows: RdictIter, begin: bytes, end: bytes, directory: Path, limit: int | None
) -> Iterator[PackedRecords]:
    """Yield the records from key `begin` (inclusive) to `end` (exclusive), encoded in chunks of bounded size.

    If `limit` is not None, the scan stops after that many records.

    Raises:
        DamagedStore: a block does not match its checksum, or a row is not a record.
    """
    remaining = limit
    try:
        rows.seek(begin)
        has_more = True
        while has_more and remaining != 0:
            maximum = STEP_RECORDS if remaining is None else min(STEP_RECORDS, remaining)
            wire, count, has_more = pack_records(rows, end, maximum, STEP_BYTES)
            if remaining is not None:
                remaining -= count
            if count:
                yield PackedRecords(count, wire)
    except ValueError as error:
        raise DamagedStore(path="records", detail=error) from error
    except Exception as error:
        raise translate_rocksdb_error(error, "reading", directory) from error
