"""Validates the form and size of requests. The limits are in client/quiesce/limits.py and docs/limits.md.

Validation does not depend on the replicated state. Work that depends on the schema or on stored records is limited
by a budget, which the state machine enforces: see core/quiesce_core/schema/write_budget.py.
"""

from collections import Counter
from collections.abc import Sequence
from typing import Any

import msgspec

from quiesce.errors import BatchTooLarge, InvalidRequest, RecordTooLarge
from quiesce.internal.v1 import database_recovery_pb2
from quiesce.limits import (
    BATCH_BYTES,
    BATCH_OPERATIONS,
    GET_IDS,
    INDEX_BUILD_BATCH_RECORDS,
    INDEX_RANGES,
    RECORD_BYTES,
    UNDO_STATEMENTS,
)
from quiesce.records.temporary_ids import is_valid_temporary_id
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.unicode import to_lower_case
from quiesce.v1 import databases_pb2, records_pb2
from quiesce_core._native import created_sizes
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.state.commands import encode_rejecting_unknown_fields
from quiesce_node.store import StoreView

_KINDS = (records_pb2.RECORD_KIND_DOCUMENT, records_pb2.RECORD_KIND_BLOB)
# The JSON types of the preserved sections that an export parses. It copies other sections verbatim.
_SECTION_TYPES = {"schema": dict[str, msgspec.Raw], "indexes": dict[str, msgspec.Raw], "flatRecords": list[str]}
_INDEXED_BY = frozenset(databases_pb2.IndexField.By.values())


def validate_database_name(name: str) -> None:
    """Check that a database name is present. The state machine checks whether the database exists.

    Raises:
        InvalidRequest: the name is empty.
    """
    if not name:
        raise InvalidRequest(detail="the database name is missing")


def validate_alter_request(request: databases_pb2.AlterSchemaRequest) -> None:
    """Check the form of schema changes. The state machine checks them against the current schema.

    Raises:
        InvalidRequest: the database name is missing, an enum value is unknown to this node, or the request contains
            JSON that an export could not parse.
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
                # A node with a newer version might understand the value, and the replicas would then diverge.
                raise InvalidRequest(
                    detail=f"index `{change.create_index.name}`: field `{field.name}` uses the unknown value "
                    f"by={field.by}"
                )


def _validate_json(text: bytes, expected_type: Any, description: str) -> None:
    try:
        # Decode the UTF-8 first, because msgspec does not validate the strings that it skips.
        msgspec.json.decode(text.decode(), type=expected_type)
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidRequest(detail=f"{description} is not valid JSON for an export: {error}") from None


def validate_used_ids(used: database_recovery_pb2.UsedIds) -> None:
    """Validate the id counters of a database from a snapshot. Raise InvalidRequest if one is out of range."""
    location = f"the next ids of database `{used.name}`"
    # When all ids are used, a counter is one above the highest valid id.
    validate_rid(location, max(used.next_cluster - 1, 0), 0)
    for cluster, position in used.next_positions.items():
        validate_rid(location, cluster, max(position - 1, 0))


def needs_stepwise_index_build(request: databases_pb2.AlterSchemaRequest, view: StoreView) -> bool:
    """Return whether the request's new indexes cover too many records to be built by a single command.

    No node could apply any other command during such a build. An import that merges into a database
    (`publish_cluster`) should succeed or fail atomically, so it is never split, and only its work budget limits it.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    new_indexes_per_class = Counter(
        to_lower_case(change.create_index.class_name) for change in request.changes if change.HasField("create_index")
    )
    if not new_indexes_per_class or any(change.HasField("publish_cluster") for change in request.changes):
        return False

    schema = view.get_schema(request.database)
    records_per_cluster = {cluster.id: cluster.records for cluster in view.get_database(request.database).clusters}
    records_to_index = 0
    for class_name, index_count in new_indexes_per_class.items():
        if class_name in schema.classes:
            class_records = sum(records_per_cluster[cluster] for cluster in schema.list_cluster_ids(class_name))
            records_to_index += index_count * class_records
    return records_to_index > INDEX_BUILD_BATCH_RECORDS


def only_frees_space(request: databases_pb2.AlterSchemaRequest, schema: CompiledSchema) -> bool:
    """Return whether a request only drops data and writes almost nothing, so that it is safe on a full disk.

    This is not the case if the dropped records are in an index that remains. Their entries must then be deleted one
    by one, which could use up the remaining free space on all nodes.
    """
    kinds = {change.WhichOneof("change") for change in request.changes}
    if not kinds <= {"drop_class", "drop_cluster", "drop_index", "discard_cluster"}:
        return False

    indexed_classes = {to_lower_case(index.class_name) for index in schema.definition.indexes}
    # A class's own indexes are dropped with it, but the indexes of its superclasses remain.
    inheriting_classes = schema.collect_descendants(indexed_classes)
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


def validate_get_request(request: records_pb2.GetRequest) -> None:
    """Validate a request to read records by id.

    Raises:
        BatchTooLarge: there are too many ids.
        InvalidRequest: the database name is missing.
    """
    validate_database_name(request.database)
    if len(request.ids) > GET_IDS:
        raise BatchTooLarge(size=len(request.ids), unit="records", limit=GET_IDS)


def validate_lookup_request(request: records_pb2.LookupRequest) -> None:
    """Validate an index lookup.

    Raises:
        BatchTooLarge: there are too many keys.
        InvalidRequest: the database name or the index name is missing.
    """
    validate_database_name(request.database)
    if not request.index_name:
        raise InvalidRequest(detail="the index name is missing")
    if len(request.keys) > GET_IDS:
        raise BatchTooLarge(size=len(request.keys), unit="keys", limit=GET_IDS)


def validate_ranges_request(request: records_pb2.ReadRangesRequest) -> None:
    """Validate a request to read index ranges.

    Raises:
        BatchTooLarge: there are too many ranges.
        InvalidRequest: the database name or the index name is missing, or the ranges are out of order.
    """
    validate_database_name(request.database)
    if not request.index_name:
        raise InvalidRequest(detail="the index name is missing")
    if len(request.ranges) > INDEX_RANGES:
        raise BatchTooLarge(size=len(request.ranges), unit="ranges", limit=INDEX_RANGES)
    bounds = [bound for key_range in request.ranges for bound in (key_range.begin, key_range.end)]
    if bounds != sorted(bounds):
        raise InvalidRequest(detail="the ranges must be in ascending order and must not overlap")


def validate_and_encode_write(request: records_pb2.WriteRequest) -> bytes:
    """Validate the form and size of a write, and return it encoded for the Raft log.

    The state machine later checks the write against the stored records.

    Raises:
        BatchTooLarge: there are too many operations, or too many bytes in total.
        RecordTooLarge: a record is too large.
        InvalidRequest: a value is missing or out of range. The error includes the zero-based index of the operation.
    """
    validate_database_name(request.database)
    # A session may send an empty batch to ask for the final outcome of an earlier write with the same sequence number.
    if not request.operations and not request.session_id:
        raise InvalidRequest(detail="the batch is empty")
    operation_count = len(request.operations)
    if operation_count > BATCH_OPERATIONS:
        raise BatchTooLarge(size=operation_count, unit="operations", limit=BATCH_OPERATIONS)
    if len(request.undoes) > UNDO_STATEMENTS:
        raise BatchTooLarge(size=len(request.undoes), unit="undone statements", limit=UNDO_STATEMENTS)
    if request.session_id and request.sequence <= request.acknowledged_through:
        raise InvalidRequest(
            detail=f"sequence {request.sequence} must be greater than acknowledged_through "
            f"({request.acknowledged_through})"
        )

    encoded = encode_rejecting_unknown_fields(request)
    # Fast path: most batches only create documents, and native code measures those. It returns None for the rest.
    sizes = created_sizes(encoded)
    if sizes is None:
        sizes = []
        for operation_index, operation in enumerate(request.operations):
            operation_sizes = _validate_operation(operation_index, operation)
            sizes += operation_sizes
            # A fill is a bulk load of imported records. Each of its records counts as an operation.
            if operation.HasField("fill"):
                operation_count += max(0, len(operation_sizes) - 1)

    if (largest := max(sizes, default=0)) > RECORD_BYTES:
        raise RecordTooLarge(size=largest, limit=RECORD_BYTES)
    if operation_count > BATCH_OPERATIONS:
        raise BatchTooLarge(size=operation_count, unit="operations", limit=BATCH_OPERATIONS)
    if (total := sum(sizes)) > BATCH_BYTES:
        raise BatchTooLarge(size=total, unit="bytes", limit=BATCH_BYTES)
    return encoded


def _validate_operation(operation_index: int, operation: records_pb2.Operation) -> Sequence[int]:
    """Validate one operation of a write, and return the size in bytes of each record body or key that it carries."""
    match operation.WhichOneof("operation"):
        case "create":
            return (_validate_create(operation_index, operation.create),)
        case "update":
            validate_rid(f"operation {operation_index}", operation.update.cluster, operation.update.position)
            return len(operation.update.body), len(operation.update.expected_body)
        case "delete":
            validate_rid(f"operation {operation_index}", operation.delete.cluster, operation.delete.position)
            return (len(operation.delete.expected_body),)
        case "unlink":
            validate_rid(f"operation {operation_index}", operation.unlink.cluster, operation.unlink.position)
            for link in operation.unlink.links:
                validate_rid(f"operation {operation_index}", link.cluster, link.position)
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
                raise InvalidRequest(detail=f"operation {operation_index}: the record kind is missing")
            return list(map(len, operation.fill.bodies))
        case "put":
            # The state machine checks the kind. It also checks a merge's links, after charging them to the budget.
            validate_rid(f"operation {operation_index}", operation.put.cluster, operation.put.position)
            return len(operation.put.body), len(operation.put.merge.expected_body)
        case _:
            raise InvalidRequest(detail=f"operation {operation_index}: the operation is empty or of an unknown kind")


def _validate_create(operation_index: int, create: records_pb2.Create) -> int:
    """Validate a create operation, and return the total size in bytes of its body and keys."""
    if create.kind not in _KINDS:
        raise InvalidRequest(detail=f"operation {operation_index}: the record kind is missing")
    target = create.WhichOneof("place")
    if target is None or (target == "class_name" and not create.class_name):
        raise InvalidRequest(detail=f"operation {operation_index}: the record cluster or the class is missing")
    validate_rid(f"operation {operation_index}", create.cluster, create.position)
    if create.temporary_id and not is_valid_temporary_id(create.temporary_id):
        raise InvalidRequest(
            detail=f"operation {operation_index}: `{create.temporary_id[:50]}` is not a temporary id such as #12:-2"
        )
    return len(create.body) + len(create.out_key.key) + len(create.in_key.key)


def validate_rid(location: str, cluster: int, position: int) -> None:
    """Validate both parts of a record id. `location` identifies the id in the error message.

    Raises:
        InvalidRequest: a part is out of range.
    """
    if cluster > MAX_CLUSTER_ID:
        raise InvalidRequest(detail=f"{location}: record cluster {cluster} exceeds the maximum of {MAX_CLUSTER_ID}")
    if position > MAX_POSITION:
        raise InvalidRequest(detail=f"{location}: position {position} exceeds the maximum of {MAX_POSITION}")
