"""Applies one write request: a batch of creates, updates and deletes, or a part of an import. All or none.

Index keys are compared before and after the whole request. So records may swap unique keys. If a delete frees a key,
another record can get it in the same request, in any order.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from nodes.state.rebuilds import corrected_entries
from nodes.state.working import Changes, Draft
from nodes.store import keys
from nodes.store.engine import INDEXES
from nodes.store.index_entries import duplicate, key_of
from nodes.store.keys import ENTRY_RID, PAGE_SHIFT, RECORD, RECORD_HEADER, rid_text, split_record
from nodes.store.later_letters import has_later_letters
from nodes.store.schema import ClassPlan, DatabaseSchema
from quiesce._native import created_records, doubtful_bodies, stored_records
from quiesce.constraints import check, check_unchanged
from quiesce.errors import (
    BatchTooLarge,
    DatabaseImporting,
    DatabaseNotImporting,
    DuplicateKey,
    InvalidDocument,
    InvalidRequest,
    PositionTaken,
    StaleVersion,
    UnknownClass,
    UnknownRecord,
    UnknownRecordCluster,
)
from quiesce.indexing import IndexPlan, entries_of, plan_index
from quiesce.records.body import class_of, strict_class_of
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_POSITION
from quiesce.unicode import lower_case
from quiesce.v1.record_pb2 import (
    Create,
    Delete,
    Expect,
    Fill,
    Operation,
    RecordKind,
    Update,
    WriteRequest,
    WriteResponse,
)

# An index, its new keys, and the record id of each key.
_Added = tuple[IndexPlan, list[bytes], list[bytes]]
# Maximum size of the index keys that one request removes and adds. A small body may have many keys in a composite
# index, or in many indexes.
MAX_BYTES = 64 << 20
# Added to the length of each key, because even a short key takes about 10 µs.
KEY_BYTES = 64
# From this level on, a document with an invalid reserved key is refused: see docs/decisions/0094.
RESERVED_KEYS_LEVEL = 3
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_BLOB = RecordKind.RECORD_KIND_BLOB


def write(
    draft: Draft,
    schema: DatabaseSchema,
    request: WriteRequest,
    encoded: bytes,
    index: int,
    response: WriteResponse,
    *,
    level: int,
) -> None:
    """Apply a request to a draft, commit it, and fill the response. After an error, discard the draft and the response.

    `encoded` has the operations of the request. `level` is the level of the cluster.

    Raises:
        QuiesceError: one of UnknownClass, UnknownRecordCluster, UnknownRecord, UnknownIndex, IndexNotMaintained,
            StaleVersion, PositionTaken, DuplicateKey, InvalidDocument, InvalidRequest, ConstraintViolated,
            DatabaseImporting, DatabaseNotImporting, BatchTooLarge, EngineCluster.
    """
    writer = _Writer(draft, schema, index, response, level)
    if not writer.create_all(request, encoded):
        for operation in request.operations:
            writer.apply(operation)
        if schema.message.indexes:
            if schema.ci_indexes:
                for plan, doubtful in writer.indexes.keys_with_later_letters():
                    draft.indexes.update(corrected_entries(draft.pending, schema, plan, doubtful, level))
            writer.indexes.settle(draft)
    draft.commit()


class _Writer:
    def __init__(self, draft: Draft, schema: DatabaseSchema, index: int, response: WriteResponse, level: int) -> None:
        self.draft = draft
        self.schema = schema
        self.stamp = keys.STAMP.pack(index)
        self.response = response
        self.response.index = index
        self.indexes = IndexChanges()
        self.level = level
        self.check_body = strict_class_of if level >= RESERVED_KEYS_LEVEL else class_of

    def create_all(self, request: WriteRequest, encoded: bytes) -> bool:
        """Apply a request that only creates documents of one class without indexes and constraints.

        Return False if the request, or one of its documents, needs `apply`. Then nothing has changed. The result is the
        same as that of `apply`, but no Python code runs for each record.
        """
        schema, draft = self.schema, self.draft
        class_name = request.operations[0].create.class_name if request.operations else ""
        plan = schema.plans.get(class_name)
        if plan is None or plan.read is not None or plan.default_cluster is None or schema.importing:
            return False
        cluster = plan.default_cluster
        position, count = draft.counter(schema.id, cluster)
        if cluster in schema.engine_clusters or position + len(request.operations) > MAX_POSITION:
            return False
        found = created_records(encoded, class_name, keys.CLUSTER.pack(schema.id, cluster), position)
        if found is None:
            return False
        draft.records, written = found
        self.response.MergeFromString(written)
        following = position + len(draft.records)
        draft.counters[schema.id, cluster] = (following, count + len(draft.records))
        for page in range(position >> PAGE_SHIFT, (following - 1 >> PAGE_SHIFT) + 1):
            self._touch(cluster, page << PAGE_SHIFT)
        return True

    def apply(self, operation: Operation) -> None:
        """Apply one operation."""
        kind = operation.WhichOneof("operation")
        if kind == "create":
            self.create(operation.create)
        elif kind == "update":
            self.update(operation.update)
        elif kind == "delete":
            self.delete(operation.delete)
        elif kind == "expect":
            self.expect(operation.expect)
        elif kind == "fill":
            self.fill(operation.fill)
        else:
            raise InvalidRequest(detail="an operation is empty")

    def create(self, create: Create) -> None:
        schema, draft = self.schema, self.draft
        body, kind = create.body, create.kind
        if schema.importing:
            raise DatabaseImporting(database=schema.name)
        if create.HasField("cluster") and schema.filling(create.cluster):
            raise UnknownRecordCluster(cluster=create.cluster, database=schema.name)
        cluster, plan = self._place(create)
        if cluster in schema.engine_clusters:
            schema.check_exported(cluster)
        position, count = draft.counter(schema.id, cluster)
        if create.HasField("position") and create.position != position:
            raise PositionTaken(cluster=cluster, expected=create.position, actual=position)
        if position > MAX_POSITION:
            raise InvalidRequest(detail=f"position {position} is over the limit of {MAX_POSITION}")
        self.response.written.add(cluster=cluster, position=position, version=1, kind=kind)
        if plan is not None and plan.read is not None and kind == _DOCUMENT:
            where = f"a new record in class `{plan.name}`"
            _, values = plan.read(body)
            check(plan.constraints, values, plan.places)
            if plan.indexes:
                self._index(plan, cluster, position, None, values, where)
        draft.records[RECORD.pack(schema.id, cluster, position)] = RECORD_HEADER.pack(1, kind) + body
        draft.counters[schema.id, cluster] = (position + 1, count + 1)
        self._touch(cluster, position)

    def fill(self, fill: Fill) -> None:
        """Store records of an import with their positions and versions. Some of them may be in the store already."""
        schema, draft, cluster = self.schema, self.draft, fill.cluster
        plan = schema.cluster_plan(cluster)
        if not schema.filling(cluster):
            raise DatabaseNotImporting(database=schema.name)
        schema.check_exported(cluster)
        positions, bodies, records = records_of(schema.id, fill, self.check_body)
        following, count = draft.counter(schema.id, cluster)
        there = self._there_already(records) if positions[0] < following else ()
        fresh = list(zip(positions, bodies, strict=True))
        if there:
            fresh = [one for key, one in zip(records, fresh, strict=True) if key not in there]
        if plan is not None and fill.kind == _DOCUMENT:
            self._index_new(plan, cluster, fresh)
        draft.records.update(records)
        draft.counters[schema.id, cluster] = (max(following, positions[-1] + 1), count + len(fresh))
        for page in dict.fromkeys(position >> PAGE_SHIFT for position, _ in fresh):
            self._touch(cluster, page << PAGE_SHIFT)
        self.response.written.add(cluster=cluster, position=positions[-1], version=fill.versions[-1], kind=fill.kind)

    def _index_new(self, plan: ClassPlan, cluster: int, records: Sequence[tuple[int, bytes]]) -> None:
        """Index the records of a database that is being imported. It has no constraints yet."""
        read, where = plan.read, f"a new record in class `{plan.name}`"
        if read is None:
            return
        rows = [(ENTRY_RID.pack(cluster, position), read(body)[1]) for position, body in records]
        for index in plan.indexes:
            self.indexes.add(index, ((rid, entries_of(index, values, plan.places, rid, where)) for rid, values in rows))

    def _there_already(self, records: Mapping[bytes, bytes]) -> set[bytes]:
        """Return the keys of the records that are in the store already.

        Raises:
            InvalidRequest: the store has a different record at the same position.
        """
        found = set()
        for key, value in records.items():
            there = self.draft.record(key)
            if there is None:
                continue
            if there != value:
                _, cluster, position = RECORD.unpack(key)
                raise InvalidRequest(detail=f"record {rid_text(cluster, position)} already exists")
            found.add(key)
        return found

    def update(self, update: Update) -> None:
        cluster, position = update.cluster, update.position
        expected = update.expected_version if update.HasField("expected_version") else None
        key, version, kind, before = self._existing(cluster, position, expected)
        body = update.body
        if kind == _DOCUMENT:
            where = rid_text(cluster, position)
            class_name = self.check_body(body, where)
            plan = self.schema.cluster_plan(cluster)
            if not _same_class(class_name, plan) and class_name != class_of(before, where):
                raise self._misplaced(class_name, plan, cluster, where)
            if plan is not None and plan.read is not None:
                _, values = plan.read(body)
                _, values_before = plan.read(before)
                check(plan.constraints, values, plan.places)
                check_unchanged(plan.constraints, values_before, values, plan.places)
                if plan.indexes:
                    self._index(plan, cluster, position, values_before, values, where)
        if version >= keys.MAX_VERSION:
            raise InvalidRequest(detail=f"record {rid_text(cluster, position)} has reached the highest version number")
        self.draft.records[key] = RECORD_HEADER.pack(version + 1, kind) + body
        self._touch(cluster, position)
        self.response.written.add(cluster=cluster, position=position, version=version + 1, kind=kind)

    def delete(self, delete: Delete) -> None:
        cluster, position = delete.cluster, delete.position
        expected = delete.expected_version if delete.HasField("expected_version") else None
        key, version, kind, before = self._existing(cluster, position, expected)
        plan = self.schema.cluster_plan(cluster)
        if kind == _DOCUMENT and plan is not None and plan.indexes and plan.read is not None:
            _, values = plan.read(before)
            self._index(plan, cluster, position, values, None, rid_text(cluster, position))
        self.draft.records[key] = None
        following, count = self.draft.counter(self.schema.id, cluster)
        self.draft.counters[self.schema.id, cluster] = (following, count - 1)
        self._touch(cluster, position)
        self.response.written.add(cluster=cluster, position=position, version=version, kind=kind)

    def expect(self, expect: Expect) -> None:
        """Check the conditions of a batch on the state before it. Earlier operations of the batch do not count."""
        pending = self.draft.pending
        if expect.WhichOneof("what") == "record":
            wanted = expect.record
            version = wanted.version if wanted.HasField("version") else None
            _, found, kind, _ = self._existing(wanted.cluster, wanted.position, version, pending.record)
            self.response.written.add(cluster=wanted.cluster, position=wanted.position, version=found, kind=kind)
            return
        if expect.WhichOneof("what") != "free_key":
            raise InvalidRequest(detail="an expectation is empty")
        if self.schema.importing:
            raise DatabaseImporting(database=self.schema.name)
        plan = plan_index(self.schema.id, self.schema.index(expect.free_key.index_name))
        if not plan.unique:
            raise InvalidRequest(detail=f"index `{plan.name}` is not unique, so a request cannot expect a free key")
        key = key_of(plan, expect.free_key.key)
        holder = pending.get(INDEXES, key)
        if has_later_letters(plan, key):
            holder = corrected_entries(pending, self.schema, plan, [key], self.level).get(key, holder)
        if holder is not None:
            rid = rid_text(*ENTRY_RID.unpack(holder))
            raise DuplicateKey(key=plan.text(key), index=plan.name, rid=rid, other="another record")
        self.response.written.add()

    def _place(self, create: Create) -> tuple[int, ClassPlan | None]:
        """Return the record cluster for a new record, and the plan of its class."""
        schema = self.schema
        by_class = create.WhichOneof("place") == "class_name"
        if create.kind == _BLOB:
            if by_class:
                raise InvalidRequest(detail="a blob has no class; select a record cluster for it")
            plan = schema.cluster_plan(create.cluster)
            if plan is not None:
                raise InvalidRequest(detail=f"record cluster {create.cluster} is for documents of class `{plan.name}`")
            return create.cluster, plan
        if create.kind != _DOCUMENT:
            raise InvalidRequest(detail="a record is either a document or a blob")
        if by_class:
            wanted = create.class_name
            class_name = self.check_body(create.body, f"a new record in class `{wanted}`")
            plan = schema.plans.get(wanted) or schema.plan(wanted)
            if class_name != plan.name and not _same_class(class_name, plan):
                raise InvalidDocument(
                    where=f"a new record in class `{wanted}`", detail=f"its @class is {class_name or 'absent'}"
                )
            if plan.default_cluster is None:
                raise InvalidRequest(detail=f"class `{plan.name}` is abstract and holds no records")
            return plan.default_cluster, plan
        cluster = create.cluster
        where = f"a new record in cluster {cluster}"
        class_name = self.check_body(create.body, where)
        plan = schema.cluster_plan(cluster)
        if not _same_class(class_name, plan):
            raise self._misplaced(class_name, plan, cluster, where)
        return cluster, plan

    def _misplaced(
        self, class_name: str | None, plan: ClassPlan | None, cluster: int, where: str
    ) -> InvalidDocument | UnknownClass:
        if class_name is not None and lower_case(class_name) not in self.schema.classes:
            return UnknownClass(class_name=class_name, database=self.schema.name)
        owner = "no class" if plan is None else f"class `{plan.name}`"
        given = "it has no @class" if class_name is None else f"its @class is {class_name}"
        return InvalidDocument(where=where, detail=f"{given}, but record cluster {cluster} belongs to {owner}")

    def _existing(
        self, cluster: int, position: int, expected: int | None, read: Callable[[bytes], bytes | None] | None = None
    ) -> tuple[bytes, int, int, bytes]:
        """Return key, version, kind and body of a record. By default, earlier operations of the batch are included."""
        if self.schema.importing:
            raise DatabaseImporting(database=self.schema.name)
        if self.schema.cluster(cluster).importing:
            raise UnknownRecordCluster(cluster=cluster, database=self.schema.name)
        key = RECORD.pack(self.schema.id, cluster, position)
        value = (read or self.draft.record)(key)
        if value is None:
            raise UnknownRecord(rid=rid_text(cluster, position), database=self.schema.name)
        version, kind, body = split_record(value)
        if expected is not None and expected != version:
            raise StaleVersion(rid=rid_text(cluster, position), actual=version, expected=expected)
        return key, version, kind, body

    def _index(
        self,
        plan: ClassPlan,
        cluster: int,
        position: int,
        before: tuple[Any, ...] | None,
        values: tuple[Any, ...] | None,
        where: str,
    ) -> None:
        """Compute the index entries of a record from its values before and after. None: the record does not exist."""
        tail = ENTRY_RID.pack(cluster, position)
        places = plan.places
        keys_of_all: list[list[bytes]] = []
        for index in plan.indexes:
            old = [] if before is None else entries_of(index, before, places, tail, where)
            new = [] if values is None else entries_of(index, values, places, tail, where)
            keys_of_all += (old, new)
            self.indexes.change(index, tail, old, new)
        self.indexes.weigh(*keys_of_all)

    def _touch(self, cluster: int, position: int) -> None:
        """Stamp the page of a record with this log index, so that the next snapshot reads the page."""
        self.draft.pages[RECORD.pack(self.schema.id, cluster, position >> PAGE_SHIFT)] = self.stamp


def _same_class(class_name: str | None, plan: ClassPlan | None) -> bool:
    """Return whether a record with this @class fits a record cluster with this plan. Both may be None."""
    if class_name is None or plan is None:
        return class_name is None and plan is None
    return class_name == plan.name or lower_case(class_name) == lower_case(plan.name)


def records_of(
    database: int, fill: Fill, check_body: Callable[[bytes, str], object]
) -> tuple[list[int], list[bytes], dict[bytes, bytes]]:
    """Return positions, bodies, and the keys and values for the store, all in the order of the fill.

    Raises:
        InvalidRequest: the fill is inconsistent, or a position or version is too large.
        InvalidDocument: a body is not a document.
    """
    positions, versions, bodies = list(fill.positions), list(fill.versions), list(fill.bodies)
    if fill.kind not in (_DOCUMENT, _BLOB):
        raise InvalidRequest(detail="a record is either a document or a blob")
    if not positions or not len(positions) == len(versions) == len(bodies):
        raise InvalidRequest(detail="a fill needs one position, one version and one body for each record")
    if any(map(operator.ge, positions, positions[1:])):
        raise InvalidRequest(detail="the positions of a fill must be in ascending order")
    if positions[-1] > MAX_CHOSEN_POSITION:
        rid = keys.rid_text(fill.cluster, positions[-1])
        raise InvalidRequest(detail=f"record {rid}: the greatest position of an import is {MAX_CHOSEN_POSITION}")
    if (version := max(versions)) > keys.MAX_CHOSEN_VERSION:
        rid = keys.rid_text(fill.cluster, positions[versions.index(version)])
        raise InvalidRequest(
            detail=f"record {rid} has version {version}; the greatest of an import is {keys.MAX_CHOSEN_VERSION}"
        )
    if fill.kind == _DOCUMENT:
        for place in doubtful_bodies(bodies):
            check_body(bodies[place], keys.rid_text(fill.cluster, positions[place]))
    cluster = keys.CLUSTER.pack(database, fill.cluster)
    return positions, bodies, stored_records(cluster, fill.kind, positions, versions, bodies)


class IndexChanges:
    """Index entries that a request removes and adds, by index and record."""

    __slots__ = ("_added", "_bytes", "_touched")

    def __init__(self) -> None:
        self._bytes = 0
        # (index, record id) → (plan, entries before the request, entries now).
        self._touched: dict[tuple[int, bytes], tuple[IndexPlan, list[bytes], list[bytes]]] = {}
        self._added: list[_Added] = []

    def weigh(self, *keys: list[bytes]) -> None:
        """Add up the size of the keys that the operations remove and add.

        Raises:
            BatchTooLarge: the operations together exceed the limit. A single operation may exceed it.
        """
        size = sum(sum(map(len, one)) + KEY_BYTES * len(one) for one in keys)
        before, self._bytes = self._bytes, self._bytes + size
        if before and self._bytes > MAX_BYTES:
            raise BatchTooLarge(size=self._bytes, unit="bytes of index keys", limit=MAX_BYTES)

    def change(self, index: IndexPlan, rid: bytes, old: list[bytes], new: list[bytes]) -> None:
        """Record that the entries of a record in an index change from `old` to `new`."""
        # Move the record to the end: in a DICTIONARY index, the last writer gets the key.
        earlier = self._touched.pop((index.id, rid), None)
        self._touched[index.id, rid] = (index, old if earlier is None else earlier[1], new)

    def add(self, index: IndexPlan, entries: Iterable[tuple[bytes, list[bytes]]]) -> None:
        """Record the entries of many records that had none in an index. Each item has the record id and its keys.

        Raises:
            BatchTooLarge: as `weigh`.
        """
        keys: list[bytes] = []
        rids: list[bytes] = []
        for rid, new in entries:
            self.weigh(new)
            keys += new
            rids += [rid] * len(new)
        self._added.append((index, keys, rids))

    def keys_with_later_letters(self) -> Iterable[tuple[IndexPlan, list[bytes]]]:
        """Return the old and new keys whose entries may need a correction first, by index."""
        changed = [(index, old + new) for index, old, new in self._touched.values()]
        changed += [(index, new) for index, new, _ in self._added]
        doubtful: dict[int, tuple[IndexPlan, list[bytes]]] = {}
        for index, index_keys in changed:
            for key in index_keys:
                if has_later_letters(index, key):
                    doubtful.setdefault(index.id, (index, []))[1].append(key)
        return doubtful.values()

    def settle(self, draft: Draft) -> None:
        """Write the changes to the draft.

        Raises:
            DuplicateKey: a unique key belongs to another record.
        """
        indexes = draft.indexes
        added = list(self._added)
        for (_, rid), (index, old, new) in self._touched.items():
            for key in _without(old, new):
                if not index.unique or draft.entry(key) == rid:
                    indexes[key] = None
            new_keys = _without(new, old)
            added.append((index, new_keys, [rid] * len(new_keys)))
        for index, new_keys, rids in _by_index(added):
            if index.unique:
                indexes.update(_taken(draft, index, new_keys, rids))
            else:
                indexes.update(dict.fromkeys(new_keys, b""))


def _by_index(added: list[_Added]) -> list[_Added]:
    """Merge the changes of each index, so that the store is read only once per index."""
    found: dict[int, _Added] = {}
    for index, new_keys, rids in added:
        _, all_keys, all_rids = found.setdefault(index.id, (index, [], []))
        all_keys += new_keys
        all_rids += rids
    return list(found.values())


def _taken(draft: Draft, index: IndexPlan, keys: list[bytes], rids: list[bytes]) -> Changes:
    """Return the unique keys with the records that get them. Raises DuplicateKey."""
    held = draft.entries(keys)
    for key, rid in zip(keys, rids, strict=True):
        holder = held[key]
        if holder is not None and holder != rid and not index.takes_over:
            raise duplicate(index, key, holder, rid)
        held[key] = rid
    return held


def _without(entries: list[bytes], others: list[bytes]) -> list[bytes]:
    if not others:
        return entries
    excluded = set(others)
    return [entry for entry in entries if entry not in excluded]
