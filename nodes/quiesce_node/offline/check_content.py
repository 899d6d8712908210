"""Checks that a store's records, counters, checksums, page stamps, sessions and indexes are consistent with each other.

`quiesce nodes check` checks the entire store in one run. For each index, it compares a checksum of the stored entries
with a checksum of the entries that the records should produce. Entries are compared individually only if these differ.

The scrub of a running node applies the same rules incrementally, through `check_record_clusters`, `look_up_entries`
and `look_up_records`. These yield keys from which the scrub can resume, even on a later state of the store.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from google.protobuf.message import DecodeError

from quiesce.errors import DamagedStore, DiskFailed, QuiesceError
from quiesce.indexing import IndexPlan, build_index_entries, plan_index
from quiesce.internal.v1.peer_pb2 import FormerDatabases, Outcome
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core._native import record_hash
from quiesce_core.schema.compiled_schema import ClassPlan, CompiledSchema
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum
from quiesce_node.offline.check_files import Findings
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS, Engine
from quiesce_node.store.keys import ENTRY_RID, get_prefix_end
from quiesce_node.store.metadata import StoreState

_INDEX_KEY_PREFIX = struct.Struct(">II")
AddFinding = Callable[[str, str], None]
_KINDS = (RecordKind.RECORD_KIND_DOCUMENT, RecordKind.RECORD_KIND_BLOB)
_PROGRESS_EVERY = 4096
# Records with at least this many keys in one index have their verified entries cached.
_MANY_KEYS = 64
# Limits that cache to about 20 MiB.
_MAX_VERIFIED_HASHES = 1 << 18
_STATE_KEYS = (
    keys.APPLIED, keys.TERMS,
    keys.CLOCK, keys.MEMBERSHIP, keys.LEVEL, keys.FORMAT, keys.NEXT_DATABASE, keys.AUDIT, keys.DIVERGED,
    keys.CHANGE_LOG, keys.REPLICATION, keys.BACKUP_LEASE, keys.MAINTENANCE_LEASE, keys.FIRST_ADMIN_CLOSED,
)  # fmt: skip
_END_KEY = get_prefix_end(b"")
# A database id, and the id of a record cluster or an index in that database.
IdPair = tuple[int, int]


@dataclass(slots=True)
class ContentCounts:
    """The number of items that were checked."""

    databases: int = 0
    records: int = 0
    entries: int = 0
    pages: int = 0
    sessions: int = 0
    outcomes: int = 0


class ContentCheck:
    """Checks a store one column family at a time, and adds each inconsistency to `findings`."""

    def __init__(
        self, engine: Engine, state: StoreState, location: str, findings: Findings, progress: Callable[[int], None]
    ) -> None:
        self.counts = ContentCounts(databases=len(state.databases))
        self._engine = engine
        self._state = state
        self._location = location
        self._findings = findings
        self._progress = progress
        self._schemas = {schema.id: schema for schema in state.databases.values()}
        self._meta = _MetaContents()
        self._pages: dict[IdPair, set[int]] = {}
        self.indexes = IndexCheck(engine, self._schemas, self._add_finding, progress)

    def check_family(self, family: str) -> None:
        """Check a column family. Call this in the order of `_FAMILY_ORDER` in `check.py`.

        Raises:
            DamagedStore, DiskFailed: the column family cannot be read completely.
        """
        if family == META:
            self._check_meta()
        elif family == PAGES:
            self._check_pages()
        elif family == RECORDS:
            self._check_records()
        else:
            self._check_indexes()

    def check_record_clusters(self, begin: bytes) -> Iterator[bytes]:
        """Check records and pages, but not indexes, starting at `begin`. Yield a resume key after each record cluster.

        Raises:
            DamagedStore, DiskFailed: the store cannot be read.
        """
        ends = {
            keys.get_cluster_range(schema.id, cluster)[1]
            for schema in self._schemas.values()
            for cluster in schema.clusters
        }
        # The ranges are contiguous, so they also cover stray keys that belong to no record cluster.
        for end in sorted(end for end in {*ends, _END_KEY} if end > begin):
            self._meta = _MetaContents()
            self._pages = {}
            for prefix in (keys.COUNTERS_PREFIX, keys.CHECKSUM_PREFIX):
                self._read_meta(prefix + begin, prefix + end)
            self._check_pages(begin, end)
            self._check_records(begin, end, sums_entries=False)
            begin = end
            yield begin

    def _add_finding(self, key: str, detail: str) -> None:
        self._findings.add(f"{self._location}: {key}", detail)

    # --- meta

    def _check_meta(self) -> None:
        self._read_meta(b"", _END_KEY)
        for session, discarded_through in self._meta.sessions.items():
            if discarded_through < 0:
                self._add_finding(f"session {session}", "the session has stored outcomes but does not exist")
        self._check_id_allocation()

    def _read_meta(self, begin: bytes, end: bytes) -> None:
        for key, value in self._engine.scan(META, begin, end):
            try:
                self._parse_meta_entry(key, value)
            except (ValueError, struct.error, DecodeError, QuiesceError) as error:
                self._add_finding(f"meta key {key.hex()}", str(error))

    def _parse_meta_entry(self, key: bytes, value: bytes) -> None:
        """Decode one entry of the `meta` column family, and raise an error if it is malformed.

        Values that later checks need are saved in `self._meta`. The others are decoded only to validate them.
        """
        meta = self._meta
        kind = key[:1]
        if key in _STATE_KEYS:
            # Already read as part of the state.
            return
        if key == keys.FORMER_DATABASES:
            FormerDatabases.FromString(value)
        elif kind == keys.COUNTERS_PREFIX:
            next_position, count = keys.unpack_value(keys.COUNTERS_VALUE, value)
            meta.counters[keys.parse_counters_key(key)] = next_position, count
        elif kind == keys.CHECKSUM_PREFIX:
            meta.checksums[keys.parse_counters_key(key)] = value
        elif kind == keys.HIGHEST_VERSION_PREFIX:
            keys.unpack_value(keys.VERSION_VALUE, value)
        elif key.startswith(keys.WORK_PREFIX):
            keys.unpack_value(keys.WORK_VALUE, value)
        elif kind == keys.ALLOCATION_PREFIX:
            (database,) = keys.DATABASE.unpack(key[1:])
            next_cluster_id, next_index_id = keys.unpack_value(keys.ALLOCATION_VALUE, value)
            meta.allocation[database] = next_cluster_id, next_index_id
        elif key.startswith((keys.ACCOUNT_PREFIX, keys.CHANGE_PART_PREFIX)):
            # Accounts are part of the state, and a change is verified when it is applied.
            return
        elif key.startswith(keys.AUDIT_PREFIX):
            AuditEntry.FromString(value)
        elif kind == keys.SESSION_PREFIX:
            _, discarded_through = keys.SESSION_VALUE.unpack_from(value)
            meta.sessions[keys.parse_session_key(key)] = discarded_through
            self.counts.sessions += 1
        elif kind == keys.OUTCOME_PREFIX:
            self._check_outcome(key, value)
        else:
            self._findings.add_note(f"{self._location}: meta key {key.hex()} is not known to this version")

    def _check_outcome(self, key: bytes, value: bytes) -> None:
        self.counts.outcomes += 1
        session, sequence = keys.parse_outcome_key(key)
        Outcome.FromString(value)
        # Outcome keys sort before session keys, so use -1 as a placeholder until the session's own key is read.
        self._meta.sessions.setdefault(session, -1)
        if sequence == 0:
            raise ValueError("the outcome has the invalid sequence number 0")

    def _check_id_allocation(self) -> None:
        """Check that every database, record cluster and index id is below the next id to be allocated."""
        state = self._state
        for schema in self._schemas.values():
            next_cluster_id, next_index_id = self._meta.allocation.get(schema.id, (0, 1))
            if schema.id >= state.next_database:
                self._add_finding(f"database `{schema.name}`", f"its id {schema.id} has not been allocated yet")
            for kind, next_id, used_ids in (
                ("clusters", next_cluster_id, schema.clusters),
                ("indexes", next_index_id, [index.id for index in schema.definition.indexes]),
            ):
                if any(used_id >= next_id for used_id in used_ids):
                    self._add_finding(
                        f"database `{schema.name}`", f"it has {kind} with unallocated ids ({next_id} or higher)"
                    )

    # --- pages

    def _check_pages(self, begin: bytes = b"", end: bytes = _END_KEY) -> None:
        """Check that no page stamp is ahead of the applied log index, and remember which pages have stamps."""
        last_applied_index = self._state.applied[0]
        if self._state.commands_applied:
            # The next entry is partly applied.
            last_applied_index += 1
        for key, value in self._engine.scan(PAGES, begin, end):
            self.counts.pages += 1
            try:
                database, cluster, page = keys.RECORD.unpack(key)
                (stamp,) = keys.unpack_value(keys.STAMP, value)
            except (struct.error, QuiesceError) as error:
                self._add_finding(f"page key {key.hex()}", str(error))
                continue
            self._pages.setdefault((database, cluster), set()).add(page)
            if stamp > last_applied_index:
                self._add_finding(
                    f"page {page} of cluster {cluster} of database {database}",
                    f"it was changed by entry {stamp}, but the last applied entry is {last_applied_index}",
                )

    # --- records

    def _check_records(self, begin: bytes = b"", end: bytes = _END_KEY, *, sums_entries: bool = True) -> None:
        """Check each record in a key range, and compare each record cluster with its stored counters and checksum.

        The metadata and the page stamps must have been read first. With `sums_entries`, also add up the index entries
        that the records should have, for the index check that follows.
        """
        current_cluster: IdPair | None = None
        count = 0
        last_position = 0
        hash_sums: Counter[IdPair] = Counter()
        for key, value in self._engine.scan(RECORDS, begin, end):
            try:
                database, cluster, position = keys.RECORD.unpack(key)
            except struct.error as error:
                self._add_finding(f"record key {key.hex()}", str(error))
                continue
            if (database, cluster) != current_cluster:
                # Records are sorted by record cluster, so the previous one is complete.
                self._check_cluster_counters(current_cluster, count, last_position)
                current_cluster = (database, cluster)
                count = 0
                self._check_cluster_in_schema(database, cluster)
            count += 1
            last_position = position
            hash_sums[database, cluster] += record_hash(position, value)
            self._check_record(database, cluster, position, value, sums_entries=sums_entries)
            self.counts.records += 1
            if self.counts.records % _PROGRESS_EVERY == 0:
                self._progress(_PROGRESS_EVERY)
        self._check_cluster_counters(current_cluster, count, last_position)

        # `_check_cluster_counters` removed the counters that it checked, so the rest belong to empty record clusters.
        for (database, cluster), (_, expected_count) in self._meta.counters.items():
            if expected_count and cluster in self._get_clusters(database):
                self._add_finding(
                    _format_cluster(database, cluster), f"it should have {expected_count} records, but has none"
                )
        self._compare_checksums(hash_sums)

    def _compare_checksums(self, hash_sums: Counter[IdPair]) -> None:
        for database, cluster in sorted({*hash_sums, *self._meta.checksums}):
            stored = self._meta.checksums.get((database, cluster), EMPTY_CHECKSUM)
            computed = add_to_checksum(EMPTY_CHECKSUM, hash_sums[database, cluster])
            if computed != stored:
                detail = f"its rolling checksum is {stored.hex()}, but its records hash to {computed.hex()}"
                self._add_finding(f"record cluster {cluster} of {self._format_database_name(database)}", detail)

    def _check_cluster_in_schema(self, database: int, cluster: int) -> None:
        if cluster not in self._get_clusters(database):
            self._add_finding(_format_cluster(database, cluster), "it contains records but is not in the schema")

    def _check_cluster_counters(self, cluster_key: IdPair | None, count: int, last_position: int) -> None:
        """Compare a fully scanned record cluster with its stored counters, and remove them from `self._meta`."""
        if cluster_key is None:
            return
        next_position, expected_count = self._meta.counters.pop(cluster_key, (0, 0))
        if count != expected_count:
            self._add_finding(
                _format_cluster(*cluster_key), f"it should have {expected_count} records, but has {count}"
            )
        if last_position >= next_position:
            self._add_finding(
                _format_cluster(*cluster_key),
                f"the next free position is {next_position}, but a record exists at position {last_position}",
            )

    def _check_record(self, database: int, cluster: int, position: int, value: bytes, *, sums_entries: bool) -> None:
        problem = None
        if len(value) < keys.RECORD_HEADER.size:
            problem = "it has no header"
        else:
            version, kind = keys.RECORD_HEADER.unpack_from(value)
            if version > keys.MAX_VERSION or kind not in _KINDS:
                problem = f"its header is invalid (version {version}, kind {kind})"
            elif position >> keys.PAGE_SHIFT not in self._pages.get((database, cluster), ()):
                problem = f"its page {position >> keys.PAGE_SHIFT} has no stamp"
            elif sums_entries and kind == RecordKind.RECORD_KIND_DOCUMENT:
                problem = self.indexes.add_expected_entries(
                    database, cluster, position, value[keys.RECORD_HEADER.size :]
                )
        if problem is not None:
            self._add_finding(
                f"record {keys.format_rid(cluster, position)} of {self._format_database_name(database)}", problem
            )

    # --- indexes

    def _check_indexes(self) -> None:
        next_ids = {database: index for database, (_, index) in self._meta.allocation.items()}
        self.counts.entries = self.indexes.compare_entries(next_ids, self._findings.add_note)

    def _get_clusters(self, database: int) -> dict[int, object]:
        schema: CompiledSchema | None = self._schemas.get(database)
        return dict(schema.clusters) if schema else {}

    def _format_database_name(self, database: int) -> str:
        schema = self._schemas.get(database)
        return f"`{schema.name}`" if schema else f"database {database}"


def _format_cluster(database: int, cluster: int) -> str:
    return f"cluster {cluster} of database {database}"


@dataclass(slots=True)
class _MetaContents:
    # Per record cluster: (next position, record count).
    counters: dict[IdPair, tuple[int, int]] = field(default_factory=dict)
    checksums: dict[IdPair, bytes] = field(default_factory=dict)
    # Per database: (next record cluster id, next index id).
    allocation: dict[int, tuple[int, int]] = field(default_factory=dict)
    # Per session: the sequence number up to which outcomes were deleted.
    sessions: dict[int, int] = field(default_factory=dict)


class IndexCheck:
    """Checks that the indexes match the documents.

    A complete ("maintained") index must contain exactly the entries that the documents produce. Two kinds of index may
    contain only a subset: an index that is still being built, and a dictionary index (`replaces_duplicates`), in which
    one record can take over another record's key.
    """

    def __init__(
        self,
        engine: Engine,
        schemas: dict[int, CompiledSchema],
        add_finding: AddFinding,
        progress: Callable[[int], None],
    ) -> None:
        """Set up a check that compares the stored index entries with the entries computed from the records."""
        self._engine = engine
        self._schemas = schemas
        self._add_finding = add_finding
        self._progress = progress
        # The checksum of the entries that each index should contain, by (database id, index id).
        self._expected: dict[IdPair, _EntryChecksum] = {}
        # Cached class plans by (database id, record cluster id). None if the record cluster has no indexes.
        self._plans: dict[IdPair, ClassPlan | None] = {}
        # Hashes of upcoming entries that were already verified. Without them, a record with n keys would cost O(n^2).
        self._verified_entry_hashes: set[int] = set()
        # Cached index plans. This and the following sets also use (database id, index id).
        self._indexes: dict[IdPair, IndexPlan] = {}
        self._maintained = {
            (schema.id, index.id)
            for schema in schemas.values()
            for index in schema.definition.indexes
            if index.maintained
        }
        self._building = {(schema.id, index.id) for schema in schemas.values() for index in schema.building_indexes}

    def add_expected_entries(self, database: int, cluster: int, position: int, body: bytes) -> str | None:
        """Add a document's entries to the expected index checksums. Return an error message if it is invalid."""
        plan = self._get_class_plan(database, cluster)
        if plan is None:
            return None
        try:
            for index, entries, value in self._compute_expected_entries(database, plan, cluster, position, body):
                if not index.replaces_duplicates:
                    expected = self._expected.setdefault((database, index.id), _EntryChecksum())
                    for key in entries:
                        expected.add(key, value)
        except QuiesceError as error:
            return str(error)
        return None

    def compare_entries(self, next_ids: dict[int, int], add_note: Callable[[str], None]) -> int:
        """Check all index entries against the documents passed to `add_expected_entries`. Return the entry count.

        Args:
            next_ids: the next unallocated index id of each database.
            add_note: reports something harmless, such as entries left by an unfinished index.

        Raises:
            DamagedStore, DiskFailed: the entries cannot be read completely.
        """
        actual, entry_count = self._scan_entries()

        # Report entries whose index does not exist.
        for database, index_id in sorted(actual.keys() - self._maintained - self._building):
            location = f"index {index_id} of database {database}"
            is_unallocated = index_id >= next_ids.get(database, 1) and database in self._schemas
            if is_unallocated:
                add_note(f"{location}: {actual[database, index_id].count} entries of an index that was not finished")
            else:
                self._add_finding(location, "it contains entries but is not in the schema")

        # Compare entries individually only where the checksums differ.
        for index_ref in sorted(self._maintained):
            index = self._get_index_plan(index_ref)
            if index.replaces_duplicates:
                continue
            if actual.get(index_ref, _EntryChecksum()) != self._expected.get(index_ref, _EntryChecksum()):
                self._report_index_differences(index_ref, index)
        return entry_count

    def _scan_entries(self) -> tuple[dict[IdPair, _EntryChecksum], int]:
        """Read all stored index entries. Return a checksum per (database id, index id), and the total entry count.

        The caller compares these checksums with ones computed from the records, which avoids a lookup per entry.
        That does not work for an index that need not cover every record: one that is still being built, or a
        dictionary index (`replaces_duplicates`). Each of their entries is checked against its record instead.
        """
        checksums: dict[IdPair, _EntryChecksum] = {}
        entry_count = 0
        maintained = self._maintained
        building = self._building
        for key, value in self._engine.scan(INDEXES, b"", _END_KEY):
            entry_count += 1
            if entry_count % _PROGRESS_EVERY == 0:
                self._progress(_PROGRESS_EVERY)
            if len(key) < _INDEX_KEY_PREFIX.size:
                self._add_finding(f"index key {key.hex()}", "the key is too short to belong to an index")
                continue

            index_ref = _INDEX_KEY_PREFIX.unpack_from(key)
            checksum = checksums.setdefault(index_ref, _EntryChecksum())
            is_building = index_ref in building
            if is_building and not keys.is_index_entry(key):
                # Skip the build's progress key and tombstones.
                continue
            index = self._get_index_plan(index_ref) if index_ref in maintained or is_building else None
            if index is None or not (index.replaces_duplicates or is_building):
                checksum.add(key, value)
            elif (problem := self._find_entry_problem(index_ref[0], index, key, value)) is not None:
                self._add_finding(_format_index_entry(index, key), problem)
        return checksums, entry_count

    def look_up_entries(self, begin: bytes) -> Iterator[bytes]:
        """Check that each record, starting at `begin`, has its index entries. Yield a resume key after each record.

        Raises:
            DamagedStore, DiskFailed: the store cannot be read.
        """
        for database, schema in sorted(self._schemas.items()):
            for cluster in sorted(schema.clusters):
                first_key, end = keys.get_cluster_range(database, cluster)
                plan = self._get_class_plan(database, cluster) if end > begin else None
                if plan is None:
                    continue
                index_ids = {
                    index.id
                    for index in plan.indexes
                    if (database, index.id) in self._maintained and not index.replaces_duplicates
                }
                if index_ids:
                    for key, value in self._engine.scan(RECORDS, max(begin, first_key), end):
                        self._report_missing_entries(index_ids, plan, key, value)
                        yield key + b"\x00"

    def look_up_records(self, begin: bytes) -> Iterator[bytes]:
        """Check that each index entry, starting at `begin`, matches its record. Yield a resume key after each entry.

        Raises:
            DamagedStore, DiskFailed: the store cannot be read.
        """
        for key, value in self._engine.scan(INDEXES, begin, _END_KEY):
            index_ref = _INDEX_KEY_PREFIX.unpack_from(key.ljust(_INDEX_KEY_PREFIX.size, b"\xff"))
            is_building = index_ref in self._building
            # Other entries are skipped, because no query reads them.
            if index_ref in self._maintained or (is_building and keys.is_index_entry(key)):
                index = self._get_index_plan(index_ref)
                if (problem := self._find_entry_problem(index_ref[0], index, key, value)) is not None:
                    self._add_finding(_format_index_entry(index, key), problem)
            yield key + b"\x00"

    def _report_index_differences(self, index_ref: IdPair, index: IndexPlan) -> None:
        """Report each missing or wrong entry in an index whose checksum does not match."""
        database = index_ref[0]
        schema = self._schemas[database]
        for cluster in schema.clusters:
            plan = self._get_class_plan(database, cluster)
            if plan is None or index.id not in {other.id for other in plan.indexes}:
                continue
            for record_key, record in self._engine.scan(RECORDS, *keys.get_cluster_range(database, cluster)):
                self._report_missing_entries({index.id}, plan, record_key, record)
        for key, value in self._engine.scan(INDEXES, index.prefix, get_prefix_end(index.prefix)):
            if (problem := self._find_entry_problem(database, index, key, value)) is not None:
                self._add_finding(_format_index_entry(index, key), problem)

    def _report_missing_entries(self, index_ids: set[int], plan: ClassPlan, record_key: bytes, record: bytes) -> None:
        """Report the entries of one document that are missing from the given indexes. Ignore other record kinds."""
        if len(record_key) != keys.RECORD.size or record[4:5] != bytes((RecordKind.RECORD_KIND_DOCUMENT,)):
            return
        database, cluster, position = keys.RECORD.unpack(record_key)
        body = record[keys.RECORD_HEADER.size :]
        try:
            for index, entries, value in self._compute_expected_entries(database, plan, cluster, position, body):
                if index.id not in index_ids:
                    continue
                for key in entries:
                    if self._engine.get(INDEXES, key) != value:
                        text = f"record {keys.format_rid(cluster, position)} has this key, but its entry is missing"
                        self._add_finding(_format_index_entry(index, key), text)
        except DamagedStore, DiskFailed:
            raise
        except QuiesceError:
            # An invalid document is reported by `add_expected_entries`, or by its record cluster's checksum.
            return

    def _compute_expected_entries(
        self, database: int, plan: ClassPlan, cluster: int, position: int, body: bytes
    ) -> Iterator[tuple[IndexPlan, list[bytes], bytes]]:
        """Yield (index, entry keys, entry value) for each complete index on a document. Raises InvalidDocument."""
        assert plan.read_fields is not None  # noqa: S101 - a plan with indexes reads their fields
        values = plan.read_fields(body)[1]
        rid = ENTRY_RID.pack(cluster, position)
        rid_text = keys.format_rid(cluster, position)
        for index in plan.indexes:
            # A record may be invalid for an index that is still being built. The build fails when it gets there.
            if (database, index.id) in self._maintained:
                entries = build_index_entries(index, values, plan.field_positions, rid, rid_text)
                yield index, entries, rid if index.unique else b""

    def _find_entry_problem(self, database: int, index: IndexPlan, key: bytes, value: bytes) -> str | None:
        """Check that an index entry points to an existing record with this key. Return the problem, or None.

        The check reads the record and recomputes all its keys. For an indexed list of n items, doing so for each of
        the n entries would cost O(n^2). Entries are checked in key order, so the record's later entries are saved in
        `_verified_entry_hashes`, and skipped when their turn comes.
        """
        entry_hash = hash((key, value))
        if entry_hash in self._verified_entry_hashes:
            self._verified_entry_hashes.remove(entry_hash)
            return None

        # A unique index stores the record id as the value. Other indexes append it to the key, and store no value.
        encoded_rid = value if index.unique else key[-ENTRY_RID.size :]
        if len(encoded_rid) != ENTRY_RID.size or (value and not index.unique):
            return "it does not contain a valid record id"
        cluster, position = ENTRY_RID.unpack(encoded_rid)
        rid = keys.format_rid(cluster, position)
        record = self._engine.get(RECORDS, keys.RECORD.pack(database, cluster, position))
        if record is None:
            return f"it points to {rid}, which does not exist"

        expected_keys: list[bytes] = []
        try:
            plan = self._get_class_plan(database, cluster)
            # Compute the keys for this index only. The record may be invalid for another index that is being built.
            if plan is not None and plan.read_fields and any(other.id == index.id for other in plan.indexes):
                body = record[keys.RECORD_HEADER.size :]
                _, values = plan.read_fields(body)
                expected_keys = build_index_entries(index, values, plan.field_positions, encoded_rid, rid)
        except QuiesceError as error:
            return f"it points to {rid}: {error}"

        if len(expected_keys) >= _MANY_KEYS:
            later_entries = (hash((other, value)) for other in expected_keys if other > key)
            self._verified_entry_hashes.update(
                islice(later_entries, _MAX_VERIFIED_HASHES - len(self._verified_entry_hashes))
            )
        return None if key in expected_keys else f"it points to {rid}, which does not have that key"

    def _get_class_plan(self, database: int, cluster: int) -> ClassPlan | None:
        """Return the class plan for the documents in a record cluster, or None if they are not indexed."""
        cluster_key = database, cluster
        if cluster_key not in self._plans:
            schema = self._schemas.get(database)
            plan = schema.get_cluster_plan(cluster) if schema and cluster in schema.clusters else None
            self._plans[cluster_key] = plan if plan is not None and plan.indexes else None
        return self._plans[cluster_key]

    def _get_index_plan(self, index_ref: IdPair) -> IndexPlan:
        if index_ref not in self._indexes:
            database, index_id = index_ref
            definition = next(index for index in self._schemas[database].definition.indexes if index.id == index_id)
            self._indexes[index_ref] = plan_index(database, definition)
        return self._indexes[index_ref]


@dataclass(slots=True)
class _EntryChecksum:
    """An order-independent checksum of index entries. Equal checksums are taken to mean equal entries."""

    count: int = 0
    total: int = 0

    def add(self, key: bytes, value: bytes) -> None:
        self.count += 1
        self.total += hash((key, value))


def _format_index_entry(index: IndexPlan, key: bytes) -> str:
    try:
        return f"index `{index.name}`, key {index.format_entry_key(key)}"
    except Exception:  # noqa: BLE001 - decoding a damaged key can fail in any way
        return f"index `{index.name}`, key {key.hex()}"
