"""Checks requests before they are processed. The limits are in quiesce/limits.py and docs/limits.md.

A few kilobytes may change a million index keys: records times indexes times items of a list. Once such a write is in
the log, every node has to work through it, and again after a restart. So it is refused before. The state machine still
has the last word, because the schema may change in between, and because only it knows the old keys of a record.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec import UNSET

from nodes.state.commands import encode_rejecting_unknown_fields
from nodes.store import StoreView
from quiesce.errors import (
    BatchTooLarge,
    InvalidDocument,
    InvalidRequest,
    RecordTooLarge,
    UnknownClass,
    UnknownRecordCluster,
)
from quiesce.indexing import MAX_ENTRIES, MAX_ENTRIES_BYTES, IndexPlan, estimate_index_entries
from quiesce.limits import (
    BATCH_BYTES,
    BATCH_OPERATIONS,
    GET_IDS,
    INDEX_BUILD_BATCH_RECORDS,
    RECORD_BYTES,
    count_operations,
)
from quiesce.records.temporary_ids import is_valid_temporary_id
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.unicode import to_lower_case
from quiesce.v1 import database_pb2, record_pb2
from quiesce.v1.record_pb2 import Operation, RecordKind, WriteRequest
from quiesce_core._native import created_sizes
from quiesce_core.schema.database_schema import KEY_OVERHEAD_BYTES, MAX_INDEX_KEY_BYTES, ClassPlan, DatabaseSchema

_KINDS = (record_pb2.RECORD_KIND_DOCUMENT, record_pb2.RECORD_KIND_BLOB)
# The preserved sections that an export interprets. It copies the others.
_SECTION_TYPES = {"schema": dict[str, msgspec.Raw], "indexes": dict[str, msgspec.Raw], "flatRecords": list[str]}
_INDEXED_BY = frozenset(database_pb2.IndexField.By.values())
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
# Stands for a stored record. A record without fields has the fewest keys.
_EMPTY_DOCUMENT = b"{}"
# The shortest key: its prefix and one value.
_MIN_KEY_BYTES = KEY_OVERHEAD_BYTES + 9
# Most keys are shorter.
_TYPICAL_KEY_BYTES = KEY_OVERHEAD_BYTES + 36


def validate_database_name(name: str) -> None:
    """Check that a request names a database. The state machine checks whether it exists.

    Raises:
        InvalidRequest: it names none.
    """
    if not name:
        raise InvalidRequest(detail="the database name is missing")


def validate_alter_request(request: database_pb2.AlterSchemaRequest) -> None:
    """Check the form of schema changes. The state machine checks them against the current schema.

    Raises:
        InvalidRequest: the request names no database, has an enum value that this node does not know, or has JSON that
            an export could not read.
    """
    validate_database_name(request.database)
    for change in request.changes:
        if text := change.preserve.json:
            section = change.preserve.section
            _validate_json(text, _SECTION_TYPES.get(section, msgspec.Raw), f"the preserved section `{section}`")
        if text := change.create_index.metadata:
            _validate_json(text, msgspec.Raw, f"the metadata of index `{change.create_index.name}`")
        for field in change.create_index.fields:
            if field.by not in _INDEXED_BY:
                # A newer node may know the value, and would then reach a different state.
                raise InvalidRequest(
                    detail=f"index `{change.create_index.name}`: field `{field.name}` has an unknown by={field.by}"
                )


def _validate_json(text: bytes, expected_type: Any, description: str) -> None:
    try:
        # The decoder does not check the encoding of strings that it skips.
        msgspec.json.decode(text.decode(), type=expected_type)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidRequest(detail=f"{description} is not the JSON that an export needs: {error}") from None


def validate_used_ids(used: database_pb2.UsedIds) -> None:
    """Check the next ids of a database in a snapshot. Raises InvalidRequest if one is out of range."""
    location = f"the next ids of database `{used.name}`"
    # The next id is one above the highest, if all are used.
    validate_rid(location, max(used.next_cluster - 1, 0), 0)
    for cluster, position in used.next_positions.items():
        validate_rid(location, cluster, max(position - 1, 0))


def needs_stepwise_index_build(request: database_pb2.AlterSchemaRequest, view: StoreView) -> bool:
    """Return whether the new indexes of a request have too many records to be filled at once.

    Every node would apply nothing else meanwhile. A merge is always applied at once, because it may fail as a whole.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    created = Counter(
        to_lower_case(change.create_index.class_name) for change in request.changes if change.HasField("create_index")
    )
    if not created or any(change.HasField("publish_cluster") for change in request.changes):
        return False
    schema = view.get_schema(request.database)
    records = {cluster.id: cluster.records for cluster in view.get_database(request.database).clusters}
    return (
        sum(
            index_count * sum(records[cluster] for cluster in schema.list_class_clusters(name))
            for name, index_count in created.items()
            if name in schema.classes
        )
        > INDEX_BUILD_BATCH_RECORDS
    )


def only_frees_space(request: database_pb2.AlterSchemaRequest, schema: DatabaseSchema) -> bool:
    """Return whether a request only drops data, and writes almost nothing for that. A full disk accepts it.

    An index that stays loses the dropped records one by one. That could take the last free space of all nodes.
    """
    kinds = {change.WhichOneof("change") for change in request.changes}
    if not kinds <= {"drop_class", "drop_cluster", "drop_index", "discard_cluster"}:
        return False
    indexed_classes = {to_lower_case(index.class_name) for index in schema.message.indexes}
    # The classes whose records are in an index of a super-class.
    inheriting_classes, frontier = set[str](), indexed_classes
    while frontier := {child for name in frontier for child in schema.subclasses.get(name, ())} - inheriting_classes:
        inheriting_classes |= frontier
    indexed_classes |= inheriting_classes
    indexed_clusters = {
        to_lower_case(schema.clusters[cluster].name)
        for cluster, owner in schema.owners.items()
        if to_lower_case(owner.name) in indexed_classes
    }
    return not any(
        to_lower_case(change.drop_class) in inheriting_classes or to_lower_case(change.drop_cluster) in indexed_clusters
        for change in request.changes
    )


def validate_get_request(request: record_pb2.GetRequest) -> None:
    """Check a read of records.

    Raises:
        BatchTooLarge: it has too many ids.
        InvalidRequest: it names no database.
    """
    validate_database_name(request.database)
    if len(request.ids) > GET_IDS:
        raise BatchTooLarge(size=len(request.ids), unit="records", limit=GET_IDS)


def validate_lookup_request(request: record_pb2.LookupRequest) -> None:
    """Check a read by index.

    Raises:
        BatchTooLarge: it has too many keys.
        InvalidRequest: it names no database or no index.
    """
    validate_database_name(request.database)
    if not request.index_name:
        raise InvalidRequest(detail="the index name is missing")
    if len(request.keys) > GET_IDS:
        raise BatchTooLarge(size=len(request.keys), unit="keys", limit=GET_IDS)


def validate_and_encode_write(request: record_pb2.WriteRequest) -> bytes:
    """Check the form of a batch of writes, and return it encoded. The state machine checks it against the records.

    Raises:
        BatchTooLarge: it has too many operations, or too many bytes in total.
        RecordTooLarge: a record is too large.
        InvalidRequest: a value is missing or out of range. The error has the number of the operation, from 0.
    """
    validate_database_name(request.database)
    # In a session, a batch without operations settles its sequence number.
    if not request.operations and not request.session_id:
        raise InvalidRequest(detail="the batch is empty")
    if (count := len(request.operations)) > BATCH_OPERATIONS:
        raise BatchTooLarge(size=count, unit="operations", limit=BATCH_OPERATIONS)
    if request.session_id and request.sequence <= request.acknowledged_through:
        raise InvalidRequest(
            detail=f"sequence {request.sequence} is not above acknowledged_through, {request.acknowledged_through}"
        )
    encoded = encode_rejecting_unknown_fields(request)
    # Most batches only create documents. Native code measures these.
    sizes = created_sizes(encoded)
    if sizes is None:
        sizes = []
        for operation_index, operation in enumerate(request.operations):
            operation_sizes = _validate_operation(operation_index, operation)
            sizes += operation_sizes
            # Each record of a fill counts as an operation.
            count += max(0, len(operation_sizes) - 1)
    if (largest := max(sizes, default=0)) > RECORD_BYTES:
        raise RecordTooLarge(size=largest, limit=RECORD_BYTES)
    if count > BATCH_OPERATIONS:
        raise BatchTooLarge(size=count, unit="operations", limit=BATCH_OPERATIONS)
    if (total := sum(sizes)) > BATCH_BYTES:
        raise BatchTooLarge(size=total, unit="bytes", limit=BATCH_BYTES)
    return encoded


def _validate_operation(operation_index: int, operation: record_pb2.Operation) -> Sequence[int]:
    """Check an operation, and return the sizes of its contents in bytes."""
    match operation.WhichOneof("operation"):
        case "create":
            create = operation.create
            if create.kind not in _KINDS:
                raise InvalidRequest(detail=f"operation {operation_index}: the kind of record is missing")
            target = create.WhichOneof("place")
            if target is None or (target == "class_name" and not create.class_name):
                raise InvalidRequest(detail=f"operation {operation_index}: the record cluster or the class is missing")
            validate_rid(f"operation {operation_index}", create.cluster, create.position)
            if create.temporary_id and not is_valid_temporary_id(create.temporary_id):
                raise InvalidRequest(
                    detail=f"operation {operation_index}: `{create.temporary_id[:50]}` is not a temporary id; "
                    "an example is #12:-2"
                )
            return (len(create.body),)
        case "update":
            validate_rid(f"operation {operation_index}", operation.update.cluster, operation.update.position)
            return (len(operation.update.body),)
        case "delete":
            validate_rid(f"operation {operation_index}", operation.delete.cluster, operation.delete.position)
            return ()
        case "expect":
            expect = operation.expect
            validate_rid(f"operation {operation_index}", expect.record.cluster, expect.record.position)
            if expect.WhichOneof("what") is None:
                raise InvalidRequest(detail=f"operation {operation_index}: the expectation is empty")
            return (len(expect.free_key.key),)
        case "fill":
            # The state machine checks the rest.
            if operation.fill.kind not in _KINDS:
                raise InvalidRequest(detail=f"operation {operation_index}: the kind of record is missing")
            return list(map(len, operation.fill.bodies))
        case "put":
            # The state machine checks the kind.
            validate_rid(f"operation {operation_index}", operation.put.cluster, operation.put.position)
            return (len(operation.put.body),)
        case _:
            raise InvalidRequest(detail=f"operation {operation_index}: it is empty or of an unknown kind")


def validate_rid(location: str, cluster: int, position: int) -> None:
    """Check the parts of a record id.

    Raises:
        InvalidRequest: a part is out of range.
    """
    if cluster > MAX_CLUSTER_ID:
        raise InvalidRequest(detail=f"{location}: record cluster {cluster} is above {MAX_CLUSTER_ID}")
    if position > MAX_POSITION:
        raise InvalidRequest(detail=f"{location}: position {position} is above {MAX_POSITION}")


class _IndexKeyEstimator:
    """The indexes of a class. Equal ones are counted, so that each record is looked at only once for all of them."""

    def __init__(self, plan: ClassPlan) -> None:
        self.plan = plan
        # The number of indexes with exactly one key for each record.
        self.single_key_count = 0
        # The number of indexes with one key if certain fields are not null, by the places of these fields.
        self.sparse_counts: Counter[frozenset[int]] = Counter()
        # Indexes with a key for each item of a list or map.
        self.list_indexes: dict[object, tuple[IndexPlan, int]] = {}
        for index in plan.indexes:
            if index.list_fields:
                signature = index.names, index.by, index.skips_null
                self.list_indexes[signature] = index, self.list_indexes.get(signature, (index, 0))[1] + 1
            elif any(index.skips_null):
                skipping = zip(index.names, index.skips_null, strict=True)
                self.sparse_counts[frozenset(plan.field_positions[name] for name, skips in skipping if skips)] += 1
            else:
                self.single_key_count += 1

    def estimate_max_key_bytes(self, body: bytes) -> int:
        """Return a size that the keys of a document usually do not exceed. The document is not decoded."""
        size = (self.single_key_count + self.sparse_counts.total()) * _TYPICAL_KEY_BYTES
        if self.list_indexes:
            # A list of n items has n - 1 commas.
            items = body.count(b",") + 1
            for index, index_count in self.list_indexes.values():
                count = min(items**index.list_fields, MAX_ENTRIES)
                repeated = min(count * len(body), MAX_ENTRIES_BYTES) if len(index.names) > 1 else 0
                size += index_count * (count * _TYPICAL_KEY_BYTES + repeated)
        return size

    def estimate_min_key_bytes(self, body: bytes) -> int:
        """Return a size that the keys of a document have at least. Items that a list repeats count each time."""
        size = self.single_key_count * _MIN_KEY_BYTES
        if self.plan.read_fields is None or not (self.sparse_counts or self.list_indexes):
            return size
        try:
            _, values = self.plan.read_fields(body)
        except InvalidDocument:
            # The state machine refuses it with a better message.
            return 0
        null_positions = {position for position, value in enumerate(values) if value is None or value is UNSET}
        size += _MIN_KEY_BYTES * sum(
            index_count for positions, index_count in self.sparse_counts.items() if null_positions.isdisjoint(positions)
        )
        for index, index_count in self.list_indexes.values():
            count, length = estimate_index_entries(index, values, self.plan.field_positions)
            size += index_count * (count * KEY_OVERHEAD_BYTES + length)
        return size


def may_exceed_index_key_limit(schema: DatabaseSchema, request: WriteRequest) -> bool:
    """Return whether `check_index_key_bytes` is needed. This test looks at the size of the request only."""
    # An update changes the old keys and the new ones. An item of a list takes at least two bytes.
    maximum = 2 * count_operations(request.operations)
    if schema.max_multivalue_fields:
        maximum = max(maximum, request.ByteSize() // 2) ** schema.max_multivalue_fields
    return len(schema.indexes) * _TYPICAL_KEY_BYTES * maximum > MAX_INDEX_KEY_BYTES


def check_index_key_bytes(schema: DatabaseSchema, request: WriteRequest) -> None:
    """Check the size of the index keys that a write changes. This may decode all documents, so use a thread.

    Raises:
        BatchTooLarge: the records together have too many keys.
        InvalidDocument: a single record has too many.
    """
    if (
        sum(
            indexes.estimate_max_key_bytes(body)
            for indexes, bodies in _iter_indexed_documents(schema, request)
            for body in bodies
        )
        <= MAX_INDEX_KEY_BYTES
    ):
        return
    total = 0
    for indexes, bodies in _iter_indexed_documents(schema, request):
        for body in bodies:
            size = indexes.estimate_min_key_bytes(body)
            if size > MAX_INDEX_KEY_BYTES:
                detail = f"its index keys have {size} bytes together; the limit is {MAX_INDEX_KEY_BYTES}"
                raise InvalidDocument(where=f"a record in class `{indexes.plan.name}`", detail=detail)
            total += size
            if total > MAX_INDEX_KEY_BYTES:
                raise BatchTooLarge(size=total, unit="bytes of index keys", limit=MAX_INDEX_KEY_BYTES)


def _iter_indexed_documents(
    schema: DatabaseSchema, request: WriteRequest
) -> Iterator[tuple[_IndexKeyEstimator, Sequence[bytes]]]:
    """Yield the documents of each operation, with the indexes of their class."""
    estimators: dict[str, _IndexKeyEstimator] = {}
    for operation in request.operations:
        try:
            plan, bodies = _get_changed_documents(schema, operation)
        except (UnknownClass, UnknownRecordCluster):
            # The state machine refuses the write, or knows the class by then.
            continue
        if plan is not None and plan.indexes:
            if plan.name not in estimators:
                estimators[plan.name] = _IndexKeyEstimator(plan)
            yield estimators[plan.name], bodies


def _get_changed_documents(schema: DatabaseSchema, operation: Operation) -> tuple[ClassPlan | None, Sequence[bytes]]:
    match operation.WhichOneof("operation"):
        case "create" if operation.create.kind == _DOCUMENT:
            create = operation.create
            by_class = create.WhichOneof("place") == "class_name"
            plan = schema.get_class_plan(create.class_name) if by_class else schema.get_cluster_plan(create.cluster)
            return plan, (create.body,)
        case "update":
            return schema.get_cluster_plan(operation.update.cluster), (operation.update.body, _EMPTY_DOCUMENT)
        case "put":
            old_bodies = (_EMPTY_DOCUMENT,) if operation.put.expected_version else ()
            return schema.get_cluster_plan(operation.put.cluster), (operation.put.body, *old_bodies)
        case "delete":
            return schema.get_cluster_plan(operation.delete.cluster), (_EMPTY_DOCUMENT,)
        case "fill" if operation.fill.kind == _DOCUMENT:
            return schema.get_cluster_plan(operation.fill.cluster), operation.fill.bodies
    return None, ()
