"""Checks that the contents of a store fit together: records, counters, checksums, pages, sessions and indexes.

Index entries are compared with records in both directions. Checksums over all entries of an index are compared first.
Only if they differ, the entries are compared one by one.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from google.protobuf.message import DecodeError

from nodes.offline.check_files import Findings
from nodes.store import keys
from nodes.store.engine import INDEXES, META, PAGES, RECORDS, Engine
from nodes.store.keys import ENTRY_RID, after
from nodes.store.later_letters import awaits_rebuild, has_later_letters
from nodes.store.metadata import StoreState
from nodes.store.schema import ClassPlan, DatabaseSchema
from quiesce._native import record_hash
from quiesce.errors import QuiesceError
from quiesce.indexing import IndexPlan, entries_of, plan_index
from quiesce.snapshot.checksums import EMPTY_CHECKSUM, add_to_checksum
from quiesce.v1.audit_pb2 import AuditEntry
from quiesce.v1.peer_pb2 import Outcome, RebuildProgress
from quiesce.v1.record_pb2 import RecordKind

_ID = struct.Struct(">II")
Add = Callable[[str, str], None]
_KINDS = (RecordKind.RECORD_KIND_DOCUMENT, RecordKind.RECORD_KIND_BLOB)
_PROGRESS_EVERY = 4096
_KNOWN = (
    keys.APPLIED, keys.CLOCK, keys.LEASE, keys.MEMBERSHIP, keys.LEVEL, keys.FORMAT, keys.NEXT_DATABASE, keys.AUDIT,
    keys.CHECKSUMMED_FROM, keys.DIVERGED,
)  # fmt: skip
Place = tuple[int, int]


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
    """Checks one store, one column family after the other."""

    def __init__(
        self, engine: Engine, state: StoreState, where: str, findings: Findings, progress: Callable[[int], None]
    ) -> None:
        self.counts = ContentCounts(databases=len(state.databases))
        self._engine = engine
        self._state = state
        self._where = where
        self._findings = findings
        self._progress = progress
        self._schemas = {schema.id: schema for schema in state.databases.values()}
        self._meta = _Meta()
        self._pages: dict[Place, set[int]] = {}
        self._indexes = IndexCheck(engine, self._schemas, state.level.level, self._add, progress)

    def examine(self, family: str) -> None:
        """Check a column family. The families must come in the order of `_ORDER` in `node.py`.

        Raises:
            DamagedStore, DiskFailed: the column family cannot be read to its end.
        """
        {META: self._read_meta, PAGES: self._read_pages, RECORDS: self._read_records}.get(family, self._read_indexes)()

    def _add(self, key: str, detail: str) -> None:
        self._findings.add(f"{self._where}: {key}", detail)

    # --- meta

    def _read_meta(self) -> None:
        for key, value in self._engine.scan(META, b"", after(b"")):
            try:
                self._take_meta(key, value)
            except (ValueError, struct.error, DecodeError, QuiesceError) as error:
                self._add(f"meta key {key.hex()}", str(error))
        for session, forgotten in self._meta.sessions.items():
            if forgotten < 0:
                self._add(f"session {session}", "it has outcomes, and is not there")
        self._check_ids()

    def _take_meta(self, key: bytes, value: bytes) -> None:
        meta, kind = self._meta, key[:1]
        if key in _KNOWN:
            # Already read as part of the state.
            return
        if kind == keys.COUNTERS_PREFIX:
            following, count = keys.unpacked(keys.COUNTERS_VALUE, value)
            meta.counters[keys.counters_of(key)] = following, count
        elif kind == keys.CHECKSUM_PREFIX:
            meta.checksums[keys.counters_of(key)] = value
        elif kind == keys.ALLOCATION_PREFIX:
            (database,) = keys.DATABASE.unpack(key[1:])
            cluster, index = keys.unpacked(keys.ALLOCATION_VALUE, value)
            meta.allocation[database] = cluster, index
        elif key.startswith(keys.ACCOUNT_PREFIX):
            # Already read as part of the state.
            return
        elif key.startswith(keys.AUDIT_PREFIX):
            AuditEntry.FromString(value)
        elif key.startswith(keys.REBUILD_PREFIX):
            RebuildProgress.FromString(value)
        elif kind == keys.SESSION_PREFIX:
            meta.sessions[keys.session_of(key)] = keys.SESSION_VALUE.unpack_from(value)[1]
            self.counts.sessions += 1
        elif kind == keys.OUTCOME_PREFIX:
            self._take_outcome(key, value)
        else:
            self._findings.note(f"{self._where}: meta key {key.hex()} is not known to this version")

    def _take_outcome(self, key: bytes, value: bytes) -> None:
        self.counts.outcomes += 1
        session, sequence = keys.outcome_of(key)
        Outcome.FromString(value)
        # Outcome keys come before session keys. -1: no session key was read yet.
        self._meta.sessions.setdefault(session, -1)
        if sequence == 0:
            raise ValueError("it is the outcome of no sequence")

    def _check_ids(self) -> None:
        state = self._state
        for schema in self._schemas.values():
            clusters, indexes = self._meta.allocation.get(schema.id, (0, 1))
            if schema.id >= state.next_database:
                self._add(f"database `{schema.name}`", f"its id {schema.id} is still to be given")
            for what, first, there in (
                ("clusters", clusters, schema.clusters),
                ("indexes", indexes, [index.id for index in schema.message.indexes]),
            ):
                if any(number >= first for number in there):
                    self._add(
                        f"database `{schema.name}`", f"it has {what} from {first} on, which are still to be given"
                    )

    # --- pages

    def _read_pages(self) -> None:
        newest = self._state.applied[0] + bool(self._state.commands_done)
        for key, value in self._engine.scan(PAGES, b"", after(b"")):
            self.counts.pages += 1
            try:
                database, cluster, page = keys.RECORD.unpack(key)
                (stamp,) = keys.unpacked(keys.STAMP, value)
            except (struct.error, QuiesceError) as error:
                self._add(f"page key {key.hex()}", str(error))
                continue
            self._pages.setdefault((database, cluster), set()).add(page)
            if stamp > newest:
                text = f"page {page} of cluster {cluster} of database {database}"
                self._add(text, f"it was changed by entry {stamp}, and {newest} is the last that is applied")

    # --- records

    def _read_records(self) -> None:
        here: Place | None = None
        count = last = 0
        start = self._state.checksummed_from
        hash_sums: Counter[Place] = Counter()
        for key, value in self._engine.scan(RECORDS, b"", after(b"")):
            try:
                database, cluster, position = keys.RECORD.unpack(key)
            except struct.error as error:
                self._add(f"record key {key.hex()}", str(error))
                continue
            if (database, cluster) != here:
                self._end_cluster(here, count, last)
                here, count = (database, cluster), 0
                self._begin_cluster(database, cluster)
            count, last = count + 1, position
            if start is not None and key >= start:
                hash_sums[database, cluster] += record_hash(position, value)
            self._take_record(database, cluster, position, value)
            self.counts.records += 1
            if self.counts.records % _PROGRESS_EVERY == 0:
                self._progress(_PROGRESS_EVERY)
        self._end_cluster(here, count, last)
        for place, (_, there) in self._meta.counters.items():
            # The remaining counters belong to record clusters without records.
            if there and place[1] in self._clusters(place[0]):
                self._add(_cluster_text(*place), f"it should have {there} records, and has none")
        self._compare_checksums(hash_sums)

    def _compare_checksums(self, hash_sums: Counter[Place]) -> None:
        for cluster in sorted({*hash_sums, *self._meta.checksums}):
            stored = self._meta.checksums.get(cluster, EMPTY_CHECKSUM)
            computed = add_to_checksum(EMPTY_CHECKSUM, hash_sums[cluster])
            if computed != stored:
                detail = f"its rolling checksum is {stored.hex()}, and its records give {computed.hex()}"
                self._add(f"record cluster {cluster[1]} of {self._name(cluster[0])}", detail)

    def _begin_cluster(self, database: int, cluster: int) -> None:
        if cluster not in self._clusters(database):
            self._add(_cluster_text(database, cluster), "it has records, and is not in the schema")

    def _end_cluster(self, place: Place | None, count: int, last: int) -> None:
        if place is None:
            return
        following, there = self._meta.counters.pop(place, (0, 0))
        if count != there:
            self._add(_cluster_text(*place), f"it should have {there} records, and has {count}")
        if last >= following:
            self._add(_cluster_text(*place), f"position {following} is the next to be given, and there is a {last}")

    def _take_record(self, database: int, cluster: int, position: int, value: bytes) -> None:
        problem = None
        if len(value) < keys.RECORD_HEADER.size:
            problem = "it has no header"
        else:
            version, kind = keys.RECORD_HEADER.unpack_from(value)
            if version > keys.MAX_VERSION or kind not in _KINDS:
                problem = f"version {version} of kind {kind} cannot be"
            elif position >> keys.PAGE_SHIFT not in self._pages.get((database, cluster), ()):
                problem = f"its page {position >> keys.PAGE_SHIFT} has no stamp"
            elif kind == RecordKind.RECORD_KIND_DOCUMENT:
                problem = self._indexes.take(database, cluster, position, value[keys.RECORD_HEADER.size :])
        if problem is not None:
            self._add(f"record {keys.rid_text(cluster, position)} of {self._name(database)}", problem)

    # --- indexes

    def _read_indexes(self) -> None:
        next_ids = {database: index for database, (_, index) in self._meta.allocation.items()}
        self.counts.entries = self._indexes.compare(next_ids, self._findings.note)

    def _clusters(self, database: int) -> dict[int, object]:
        schema: DatabaseSchema | None = self._schemas.get(database)
        return dict(schema.clusters) if schema else {}

    def _name(self, database: int) -> str:
        schema = self._schemas.get(database)
        return f"`{schema.name}`" if schema else f"database {database}"


def _cluster_text(database: int, cluster: int) -> str:
    return f"cluster {cluster} of database {database}"


@dataclass(slots=True)
class _Meta:
    counters: dict[Place, tuple[int, int]] = field(default_factory=dict)
    checksums: dict[Place, bytes] = field(default_factory=dict)
    allocation: dict[int, tuple[int, int]] = field(default_factory=dict)
    # By session: outcomes up to this sequence number have been deleted.
    sessions: dict[int, int] = field(default_factory=dict)


class IndexCheck:
    """Collects the expected entries while documents are read, then compares them with the index."""

    def __init__(
        self, engine: Engine, schemas: dict[int, DatabaseSchema], level: int, add: Add, progress: Callable[[int], None]
    ) -> None:
        self._engine = engine
        self._level = level
        self._schemas = schemas
        self._add = add
        self._progress = progress
        self._expected: dict[Place, _Sum] = {}
        self._plans: dict[Place, ClassPlan | None] = {}
        # The key is (database id, index id).
        self._indexes: dict[Place, IndexPlan] = {}

    def take(self, database: int, cluster: int, position: int, body: bytes) -> str | None:
        """Add the expected entries of a document. Return what is wrong with the document, or None."""
        plan = self._plan(database, cluster)
        if plan is None:
            return None
        try:
            for index, entries, value in _entries(plan, cluster, position, body):
                if not index.takes_over:
                    expected = self._expected.setdefault((database, index.id), _Sum())
                    for key in entries:
                        expected.add(key, value)
        except QuiesceError as error:
            return str(error)
        return None

    def compare(self, next_ids: dict[int, int], note: Callable[[str], None]) -> int:
        """Compare all entries with the documents, and return the number of entries.

        Raises:
            DamagedStore, DiskFailed: the entries cannot be read to the end.
        """
        found: dict[Place, _Sum] = {}
        total = 0
        maintained = {
            (schema.id, index.id) for schema in self._schemas.values() for index in schema.message.indexes
            if index.maintained
        }  # fmt: skip
        building = {(schema.id, index.id) for schema in self._schemas.values() for index in schema.builds}
        for key, value in self._engine.scan(INDEXES, b"", after(b"")):
            total += 1
            if total % _PROGRESS_EVERY == 0:
                self._progress(_PROGRESS_EVERY)
            if len(key) < _ID.size:
                self._add(f"index key {key.hex()}", "it is of no index")
                continue
            place = _ID.unpack_from(key)
            there = found.setdefault(place, _Sum())
            if place in building and len(key) == _ID.size:
                # The place of the build.
                continue
            index = self._index(place) if place in maintained or place in building else None
            if index is None or not (index.takes_over or place in building):
                there.add(key, value)
            elif (problem := self._entry_problem(place[0], index, key, value)) is not None:
                self._add(_entry_text(index, key), problem)
        for place in sorted(found.keys() - maintained - building):
            text = f"index {place[1]} of database {place[0]}"
            if place[1] >= next_ids.get(place[0], 1) and place[0] in self._schemas:
                note(f"{text}: {found[place].count} entries of an index that was not finished")
            else:
                self._add(text, "it has entries, and is not in the schema")
        for place in sorted(maintained):
            index = self._index(place)
            if not index.takes_over and found.get(place, _Sum()) != self._expected.get(place, _Sum()):
                self._compare_one(place, index)
        return total

    def _compare_one(self, place: Place, index: IndexPlan) -> None:
        """Report each entry of an index that differs."""
        database = place[0]
        schema = self._schemas[database]
        for cluster in schema.clusters:
            plan = self._plan(database, cluster)
            if plan is None or index.id not in {other.id for other in plan.indexes}:
                continue
            for row, body in self._engine.scan(RECORDS, *keys.cluster_range(database, cluster)):
                position = keys.RECORD.unpack(row)[2]
                if body[4:5] == bytes((RecordKind.RECORD_KIND_DOCUMENT,)):
                    self._compare_record(index, plan, cluster, position, body[keys.RECORD_HEADER.size :])
        for key, value in self._engine.scan(INDEXES, index.prefix, after(index.prefix)):
            if (problem := self._entry_problem(database, index, key, value)) is not None:
                self._add(_entry_text(index, key), problem)

    def _compare_record(self, index: IndexPlan, plan: ClassPlan, cluster: int, position: int, body: bytes) -> None:
        try:
            for other, entries, value in _entries(plan, cluster, position, body):
                for key in entries if other.id == index.id else ():
                    if self._engine.get(INDEXES, key) != value and not self._awaits_correction(index, key):
                        text = f"record {keys.rid_text(cluster, position)} has the key, and its entry is missing"
                        self._add(_entry_text(index, key), text)
        except QuiesceError:
            # `take` has reported this document.
            return

    def _entry_problem(self, database: int, index: IndexPlan, key: bytes, value: bytes) -> str | None:
        if self._awaits_correction(index, key):
            return None
        tail = value if index.unique else key[-ENTRY_RID.size :]
        if len(tail) != ENTRY_RID.size or (value and not index.unique):
            return "it names no record"
        cluster, position = ENTRY_RID.unpack(tail)
        rid = keys.rid_text(cluster, position)
        record = self._engine.get(RECORDS, keys.RECORD.pack(database, cluster, position))
        if record is None:
            return f"it names {rid}, which is not there"
        try:
            plan = self._plan(database, cluster)
            there = _entries(plan, cluster, position, record[keys.RECORD_HEADER.size :]) if plan else ()
            if any(other.id == index.id and key in entries for other, entries, _ in there):
                return None
        except QuiesceError as error:
            return f"it names {rid}: {error}"
        return f"it names {rid}, which does not have that key"

    def _awaits_correction(self, index: IndexPlan, key: bytes) -> bool:
        """Return whether a wrong entry under this key is no damage, because the rebuild of the index corrects it."""
        return has_later_letters(index, key) and awaits_rebuild(index, self._level, partial(self._engine.get, META))

    def _plan(self, database: int, cluster: int) -> ClassPlan | None:
        """Return the index plan for the documents of a record cluster, or None if they are in no index."""
        place = database, cluster
        if place not in self._plans:
            schema = self._schemas.get(database)
            plan = schema.cluster_plan(cluster) if schema and cluster in schema.clusters else None
            self._plans[place] = plan if plan is not None and plan.indexes else None
        return self._plans[place]

    def _index(self, place: Place) -> IndexPlan:
        if place not in self._indexes:
            definition = next(one for one in self._schemas[place[0]].message.indexes if one.id == place[1])
            self._indexes[place] = plan_index(place[0], definition)
        return self._indexes[place]


@dataclass(slots=True)
class _Sum:
    """A checksum of the entries of an index. It does not depend on their order. Equal sums mean equal entries."""

    count: int = 0
    total: int = 0

    def add(self, key: bytes, value: bytes) -> None:
        self.count += 1
        self.total += hash((key, value))


def _entries(
    plan: ClassPlan, cluster: int, position: int, body: bytes
) -> Iterator[tuple[IndexPlan, list[bytes], bytes]]:
    """Yield index, keys and value of the entries that a document should have. Raises InvalidDocument."""
    assert plan.read is not None  # noqa: S101 - a plan with indexes reads their fields
    values = plan.read(body)[1]
    rid = ENTRY_RID.pack(cluster, position)
    for index in plan.indexes:
        yield (
            index,
            entries_of(index, values, plan.places, rid, keys.rid_text(cluster, position)),
            (rid if index.unique else b""),
        )


def _entry_text(index: IndexPlan, key: bytes) -> str:
    try:
        return f"index `{index.name}`, key {index.text(key)}"
    except Exception:  # noqa: BLE001 - a key that is damaged may be anything
        return f"index `{index.name}`, key {key.hex()}"
