"""Applies one write request atomically: a batch of creates, updates, deletes and puts, or one chunk of an import.

Uniqueness is checked only at the end of the request. Records can therefore swap unique keys, and a key that a delete
frees can be taken by another record in the same request, regardless of the order of the operations.

A `plan` is the compiled form of a class: its constraints, its indexes, and `read_fields`, which extracts the fields
that they need from a body. `read_fields` is None if no fields are needed.
"""

import operator
from collections import Counter
from collections.abc import Mapping, Sequence

from quiesce.date_keys import ZoneOffsets
from quiesce.errors import (
    DatabaseImporting,
    DatabaseNotImporting,
    DatabaseReplaced,
    DuplicateKey,
    InvalidDocument,
    InvalidRequest,
    NotAnEdgeClass,
    PositionTaken,
    RecordTooLarge,
    StaleVersion,
    UnknownClass,
    UnknownRecordCluster,
)
from quiesce.indexing import build_index_entries, plan_index
from quiesce.limits import RECORD_BYTES
from quiesce.records.temporary_ids import replace_temporary_ids
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_POSITION, RID
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import (
    Create,
    Delete,
    Expect,
    Fill,
    Operation,
    Put,
    RecordKind,
    Update,
    WriteRequest,
    WriteResponse,
)
from quiesce_core._native import UneditableBody, created_records, doubtful_bodies, stored_records
from quiesce_core.schema.bodies import validate_and_read_class, validate_strictly_and_read_class
from quiesce_core.schema.compiled_schema import ClassPlan, CompiledSchema
from quiesce_core.schema.updates import inherits_invalid_keys
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.state.working import WriteSet
from quiesce_node.state.writes.draft import WriteDraft
from quiesce_node.state.writes.graph import GraphWriter
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES
from quiesce_node.store.index_entries import parse_lookup_key
from quiesce_node.store.keys import ENTRY_RID, PAGE_SHIFT, RECORD, RECORD_HEADER, format_rid, split_record

_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT
_BLOB = RecordKind.RECORD_KIND_BLOB


def apply_write_request(
    write_set: WriteSet,
    schema: CompiledSchema,
    request: WriteRequest,
    encoded: bytes,
    log_index: int,
    response: WriteResponse,
    *,
    budget: WriteBudget,
    strict_values: bool,
    checks_only_changes: bool,
    closes_security: bool,
    is_undo: bool,
    zone: ZoneOffsets | None,
) -> None:
    """Execute the operations of a write request, collect their effects in `write_set`, and fill in `response`.

    On success, the caller commits the write set. On error, it must discard both the write set and the response.
    `encoded` is the serialized request, which the native fast path reads. All work is charged to `budget`.
    `strict_values` enables the rules of `levels.has_strict_values`, and `closes_security` refuses the security classes.
    With `checks_only_changes`, an update may keep invalid values in the fields that it does not change.
    `is_undo` marks a write of the unfinished undo, which may use closed classes and has checked its own constraints.
    `zone` is the database's time zone as the leader has logged it, or None if DATEs count as plain times.

    Raises:
        QuiesceError: one of UnknownClass, UnknownRecordCluster, UnknownRecord, UnknownIndex, IndexNotMaintained,
            StaleVersion, PositionTaken, DuplicateKey, InvalidDocument, InvalidRequest, ConstraintViolated,
            DatabaseImporting, DatabaseNotImporting, DatabaseReplaced, BatchTooLarge, RecordTooLarge, EngineCluster,
            InvalidEdge, UnknownVertexKey, EdgeFieldChanged, VertexHasEdges, SecurityClassClosed, ClassClosedForUndo.
    """
    # A client can specify the id (0 accepts any), to detect that another database has taken over the name.
    if request.database_id not in (0, schema.id):
        raise DatabaseReplaced(database=schema.name)
    operations = request.operations
    budget.pay_for_request(len(operations), len(encoded))
    response.index = log_index

    draft = WriteDraft(
        write_set,
        schema,
        log_index,
        budget,
        strict_values=strict_values,
        checks_only_changes=checks_only_changes,
        closes_security=closes_security,
        is_undo=is_undo,
        zone=zone,
    )
    try:
        if not _try_native_creates(draft, operations, encoded, response):
            _WriteApplier(draft, response).apply_operations(operations)
    except UneditableBody as error:
        detail = f"{error}. Only an `unsafe` operation can write or delete it"
        raise InvalidDocument(where="a vertex or an edge", detail=detail) from None
    draft.finish()


def _try_native_creates(
    draft: WriteDraft, operations: Sequence[Operation], encoded: bytes, response: WriteResponse
) -> bool:
    """Try the native fast path, for a request that only creates documents of one class without indexes or constraints.

    Returns False, without changing anything, if the request needs the general `_WriteApplier`. Both paths produce the
    same result, but this path runs no Python code per record, except for vertices and edges.

    Every replica must choose the same path, so the choice depends only on the request and the replicated state. For an
    invalid request, the two paths can differ in the error and the work charged, and replicas store both.
    """
    write_set = draft.write_set
    schema = draft.schema
    database_id = schema.id
    class_name = operations[0].create.class_name if operations else ""
    if class_name not in schema.declared_class_names:
        return False
    plan = schema.get_class_plan(class_name)
    # Leave to the general path: indexes or constraints (`read_fields`), abstract classes, and unfinished imports.
    if plan.read_fields is not None or plan.default_cluster is None or schema.importing:
        return False
    if draft.strict_values and plan.unsupported_patterns:
        return False
    cluster = plan.default_cluster
    draft.check_cluster_open(cluster)
    first_position, record_count = write_set.get_counter(database_id, cluster)
    next_position = first_position + len(operations)
    # The general path also reports writes to OrientDB's internal record clusters, and running out of positions.
    if cluster in schema.engine_clusters or next_position > MAX_POSITION:
        return False

    is_edge_class = bool(plan.vertex_fields)
    created = created_records(
        encoded, class_name, keys.CLUSTER.pack(database_id, cluster), first_position, is_edge_class
    )
    if created is None:
        # At least one operation is not a plain create of this class.
        return False
    records, encoded_response, edge_end_keys = created
    draft.budget.pay_for_class(plan.prices)
    graph = GraphWriter(draft) if plan.is_in_graph else None
    if graph is not None:
        graph.prepare_plain_creates(plan, records, edge_end_keys, encoded)

    write_set.records.update(records)
    response.MergeFromString(encoded_response)
    created_count = next_position - first_position
    write_set.counters[database_id, cluster] = (next_position, record_count + created_count)
    # Stamp each changed page (a range of positions) with the log index, so that the next backup reads it.
    first_page = first_position >> PAGE_SHIFT
    last_page = (next_position - 1) >> PAGE_SHIFT
    for page in range(first_page, last_page + 1):
        write_set.pages[RECORD.pack(database_id, cluster, page)] = draft.stamp
    if graph is not None:
        graph.finish()
    return True


class _WriteApplier:
    """Executes the operations of one write in order, and adds one record to `response.written` for each."""

    def __init__(self, draft: WriteDraft, response: WriteResponse) -> None:
        self.draft = draft
        self._graph: GraphWriter | None = None
        self.response = response
        self.write_set = draft.write_set
        self.schema = draft.schema
        self.budget = draft.budget
        # Maps the temporary id of each new record to its final record id.
        self.final_ids: dict[str, RID] = {}

    @property
    def graph(self) -> GraphWriter:
        """The graph rules. They are set up on first use, because most writes touch no vertex or edge."""
        if self._graph is None:
            self._graph = GraphWriter(self.draft)
        return self._graph

    def apply_operations(self, operations: Sequence[Operation]) -> None:
        """Execute the operations, and then update the links of the vertices that they have affected."""
        self.assign_final_ids(operations)
        for operation in operations:
            self.apply(operation)
        if self._graph is not None:
            self._graph.finish()

    def assign_final_ids(self, operations: Sequence[Operation]) -> None:
        """Assign record ids to all temporary ids in advance, because an operation may link to a later record."""
        if not any(operation.create.temporary_id for operation in operations):
            return
        created_counts: Counter[int] = Counter()
        for create in (operation.create for operation in operations if operation.HasField("create")):
            by_class = create.WhichOneof("place") == "class_name"
            cluster = self.draft.get_class_plan(create.class_name).default_cluster if by_class else create.cluster
            if cluster is None:
                raise InvalidRequest(detail=f"class `{create.class_name}` is abstract and cannot contain records")
            if create.temporary_id in self.final_ids:
                raise InvalidRequest(detail=f"two new records have the temporary id {create.temporary_id}")
            if create.temporary_id:
                next_position, _ = self.write_set.get_counter(self.schema.id, cluster)
                self.final_ids[create.temporary_id] = RID(cluster, next_position + created_counts[cluster])
            created_counts[cluster] += 1

    def _resolve_temporary_ids(self, body: bytes, kind: int) -> bytes:
        """Replace the temporary ids in a document with final record ids. Blobs are returned unchanged."""
        if not self.final_ids or kind != _DOCUMENT:
            return body
        self.budget.pay_for_temporary_links(body)
        body = replace_temporary_ids(body, self.final_ids)
        if len(body) > RECORD_BYTES:
            raise RecordTooLarge(size=len(body), limit=RECORD_BYTES)
        return body

    def apply(self, operation: Operation) -> None:
        """Dispatch one operation of the write request to its handler."""
        kind = operation.WhichOneof("operation")
        if kind == "create":
            self.create_record(operation.create)
        elif kind == "update":
            self.update_record(operation.update)
        elif kind == "delete":
            self.delete_record(operation.delete)
        elif kind == "expect":
            self.check_precondition(operation.expect)
        elif kind == "fill":
            self.bulk_load_records(operation.fill)
        elif kind == "unlink":
            self.graph.unlink(operation.unlink, self.response.written.add())
        elif kind == "put" and operation.put.HasField("merge"):
            self.merge_vertex(operation.put)
        elif kind == "put":
            self.put_record(operation.put)
        else:
            raise InvalidRequest(detail="an operation is empty")

    def create_record(self, create: Create) -> None:
        body = self._resolve_temporary_ids(create.body, create.kind)
        cluster, plan = self._select_record_cluster(create)
        position, count = self.write_set.get_counter(self.schema.id, cluster)
        if create.HasField("position") and create.position != position:
            raise PositionTaken(cluster=cluster, expected=create.position, actual=position)
        if position > MAX_POSITION:
            raise InvalidRequest(detail=f"position {position} is over the limit of {MAX_POSITION}")
        needs_edge_class = create.is_edge or create.HasField("out_key") or create.HasField("in_key")
        if needs_edge_class and (plan is None or not plan.vertex_fields):
            raise NotAnEdgeClass(class_name=plan.name if plan else "none")
        if plan is not None and plan.is_in_graph:
            body = self.graph.prepare_create(plan, ENTRY_RID.pack(cluster, position), create, body)
        self._insert_record(plan, cluster, position, 1, create.kind, body, stored_before=False)
        self.write_set.counters[self.schema.id, cluster] = (position + 1, count + 1)

    def put_record(self, put: Put) -> None:
        """Restore a record under its former id, for a recovery or an undo. Graph links are not checked or updated.

        With an expected version, this is an update of the existing record. With 0, it recreates a deleted record. The
        deleted record's version is no longer stored, so the new version exceeds the highest in its record cluster.
        Otherwise, a client that read the record before its deletion could pass the version check and overwrite it.
        """
        schema = self.schema
        write_set = self.write_set
        cluster = put.cluster
        position = put.position
        if put.expected_version:
            update = Update(
                cluster=cluster, position=position, body=put.body, expected_version=put.expected_version, unsafe=True
            )
            self.update_record(update, stored_before=True, min_version=put.min_version)
            return

        _, plan = self._select_record_cluster(Create(cluster=cluster, kind=put.kind, body=put.body))
        rid = format_rid(cluster, position)
        next_position, count = write_set.get_counter(schema.id, cluster)
        if position >= next_position:
            raise InvalidRequest(detail=f"record {rid} cannot be restored, because this id has never been used")
        value = write_set.get_record(RECORD.pack(schema.id, cluster, position))
        if value is not None:
            actual_version, _, _ = split_record(value)
            raise StaleVersion(rid=rid, actual=actual_version, expected=0)

        highest_version = write_set.pending.get_highest_version(schema.id, cluster)
        version = self.draft.choose_next_version(cluster, position, highest_version, put.min_version)
        self._insert_record(plan, cluster, position, version, put.kind, put.body, stored_before=True)
        write_set.counters[schema.id, cluster] = (next_position, count + 1)
        self.draft.track_highest_version(cluster, version)

    def merge_vertex(self, put: Put) -> None:
        """Change some links of a vertex, and optionally its other fields, without conflicting with concurrent edges."""
        cluster = put.cluster
        position = put.position
        rid = format_rid(cluster, position)
        _, version, kind, old_body = self.draft.read_existing_record(cluster, position, None)
        plan = self.draft.get_cluster_plan(cluster)
        if plan is None or not plan.is_vertex or kind != _DOCUMENT or put.expected_version:
            raise InvalidRequest(
                detail=f"a merge requires that {rid} is a vertex and that `expected_version` is not set"
            )
        if put.body:
            validate_strictly_and_read_class(put.merge.expected_body, rid)
            if not self.graph.has_same_fields(put.merge.expected_body, old_body):
                raise StaleVersion(rid=rid, actual=version, expected=0)
            update = Update(cluster=cluster, position=position, body=put.body)
            self.update_record(update, stored_before=True, min_version=put.min_version)
        else:
            self.response.written.add(cluster=cluster, position=position, version=version, kind=kind)
        self.graph.merge_links(put.merge, self.response.written[-1])

    def _insert_record(
        self,
        plan: ClassPlan | None,
        cluster: int,
        position: int,
        version: int,
        kind: RecordKind.ValueType,
        body: bytes,
        *,
        stored_before: bool,
    ) -> None:
        """Store a record at a free position, after checking its class's constraints and computing its index entries.

        `stored_before` means that the record is being restored, so the higher key limit for stored records applies.
        The caller must update the record cluster's counters.
        """
        self.response.written.add(cluster=cluster, position=position, version=version, kind=kind)
        if plan is not None and plan.unsupported_patterns and kind == _DOCUMENT and not stored_before:
            self.draft.check_unsupported_patterns(plan, body, None)
        # `plan` is the compiled class, if any. It has `read_fields` only if indexes or constraints need field values.
        if plan is not None and plan.read_fields is not None and kind == _DOCUMENT:
            location = f"a new record in class `{plan.name}`"
            values = self.budget.read_values(plan.read_fields, body)
            constraints = plan.constraints
            if plan.link_types:
                # A new vertex only receives its edge fields at the end of the write, so they are checked then.
                constraints = self.graph.defer_link_constraints(plan, ENTRY_RID.pack(cluster, position))
            self.draft.check_constraints(plan, constraints, values)
            if plan.indexes:
                self.draft.update_index_entries(
                    plan, cluster, position, None, values, location, stored_before=stored_before
                )
        key = RECORD.pack(self.schema.id, cluster, position)
        self.write_set.records[key] = RECORD_HEADER.pack(version, kind) + body
        self.draft.mark_page_changed(cluster, position)

    def bulk_load_records(self, bulk_load: Fill) -> None:
        """Store a batch of imported records, with their original positions and versions, in a hidden record cluster.

        The operation is idempotent: identical records that are already stored are not counted or indexed again.
        """
        schema = self.schema
        write_set = self.write_set
        cluster = bulk_load.cluster
        self.budget.pay_for_fill(len(bulk_load.bodies))
        plan = self.draft.get_cluster_plan(cluster)
        if not schema.is_cluster_importing(cluster):
            raise DatabaseNotImporting(database=schema.name)
        schema.check_cluster_exportable(cluster)
        self.draft.check_cluster_open(cluster)

        positions, bodies, records = parse_bulk_load(schema.id, bulk_load)
        next_position, count = write_set.get_counter(schema.id, cluster)
        # Positions ascend, so a batch that starts beyond all used positions cannot contain stored records.
        existing_keys = self._verify_existing_records(records) if positions[0] < next_position else ()
        new_records = list(zip(positions, bodies, strict=True))
        if existing_keys:
            new_records = [record for key, record in zip(records, new_records, strict=True) if key not in existing_keys]

        if plan is not None and bulk_load.kind == _DOCUMENT:
            self._index_new_records(plan, cluster, new_records)
        write_set.records.update(records)
        write_set.counters[schema.id, cluster] = (max(next_position, positions[-1] + 1), count + len(new_records))
        for page in dict.fromkeys(position >> PAGE_SHIFT for position, _ in new_records):
            self.draft.mark_page_changed(cluster, page << PAGE_SHIFT)
        # The response has one item per operation, so the last record stands for the whole batch.
        self.response.written.add(
            cluster=cluster, position=positions[-1], version=bulk_load.versions[-1], kind=bulk_load.kind
        )

    def _index_new_records(self, plan: ClassPlan, cluster: int, records: Sequence[tuple[int, bytes]]) -> None:
        """Index imported records, given as (position, body). Constraints are not checked during an import."""
        read = plan.read_fields
        location = f"a new record in class `{plan.name}`"
        if read is None:
            return
        rows = [(ENTRY_RID.pack(cluster, position), self.budget.read_values(read, body)) for position, body in records]
        for _, values in rows:
            # Use the higher key limit. A record must be recoverable even if indexes were added after it was written.
            self.budget.pay_for_keys(plan.prices, values, location, stored_before=True)
        for index in plan.indexes:
            self.draft.indexes.add_entries(
                index,
                (
                    (rid, build_index_entries(index, values, plan.field_positions, rid, location))
                    for rid, values in rows
                ),
            )

    def _verify_existing_records(self, records: Mapping[bytes, bytes]) -> set[bytes]:
        """Return the keys of the records that are already stored.

        Raises:
            InvalidRequest: a different record is stored at one of the positions.
        """
        existing_keys = set()
        for key, value in records.items():
            stored_value = self.write_set.get_record(key)
            if stored_value is None:
                continue
            self.budget.pay_for_stored_record(len(stored_value))
            if stored_value != value:
                _, cluster, position = RECORD.unpack(key)
                raise InvalidRequest(detail=f"record {format_rid(cluster, position)} already exists")
            existing_keys.add(key)
        return existing_keys

    def _read_expected_record(self, change: Update | Delete) -> tuple[bytes, int, int, bytes]:
        """Return (key, version, kind, body) of the record to update or delete, after the optimistic concurrency check.

        For a vertex with `expected_body`, a different version is accepted as long as only its edges have changed.
        """
        expected_version = change.expected_version if change.HasField("expected_version") else None
        if not change.expected_body or change.unsafe:
            return self.draft.read_existing_record(change.cluster, change.position, expected_version)

        key, version, kind, body = self.draft.read_existing_record(change.cluster, change.position, None)
        rid = format_rid(change.cluster, change.position)
        plan = self.draft.get_cluster_plan(change.cluster)
        if plan is None or not plan.is_vertex or kind != _DOCUMENT:
            raise InvalidRequest(detail=f"`expected_body` is only valid for a vertex, and {rid} is not a vertex")
        if version != expected_version:
            # Charge the comparison as an extra operation, because the budget does not limit single-operation writes.
            self.budget.pay_for_request(1, 0)
            validate_strictly_and_read_class(change.expected_body, rid)
            if not self.graph.has_same_fields(change.expected_body, body):
                raise StaleVersion(rid=rid, actual=version, expected=change.expected_version)
        return key, version, kind, body

    def update_record(self, update: Update, *, stored_before: bool = False, min_version: int = 0) -> None:
        """Replace the body of an existing record, and increment its version, to at least `min_version`.

        For a document, this also checks its class and constraints, keeps graph links consistent, and updates indexes.
        `stored_before` means that an earlier body is being restored, so the higher limit on index keys applies.
        """
        cluster = update.cluster
        position = update.position
        key, version, kind, old_body = self._read_expected_record(update)
        body = self._resolve_temporary_ids(update.body, kind)

        if kind == _DOCUMENT:
            location = format_rid(cluster, position)
            try:
                class_name = validate_strictly_and_read_class(body, location)
            except InvalidDocument:
                if not self.draft.checks_only_changes:
                    raise
                class_name = validate_and_read_class(body, location)
                self.budget.pay_for_field_comparison(body + old_body)
                if not inherits_invalid_keys(body, old_body):
                    raise
            plan = self.draft.get_cluster_plan(cluster)
            if not _is_same_class(class_name, plan):
                # A class that does not match the record cluster is accepted only if the record already had it.
                self.budget.pay_for_document(old_body)
                if class_name != validate_and_read_class(old_body, location):
                    raise self._build_class_mismatch_error(class_name, plan, cluster, location)
            if plan is not None and plan.is_in_graph and not update.unsafe:
                body = self.graph.prepare_update(plan, ENTRY_RID.pack(cluster, position), body, old_body)
            if plan is not None and plan.unsupported_patterns and not stored_before:
                self.draft.check_unsupported_patterns(plan, body, old_body)
            if plan is not None and plan.read_fields is not None:
                values = self.budget.read_values(plan.read_fields, body)
                old_values = self.budget.read_values(plan.read_fields, old_body)
                self.draft.check_constraints(plan, plan.constraints, values, old_values)
                if plan.indexes:
                    self.draft.update_index_entries(
                        plan, cluster, position, old_values, values, location, stored_before=stored_before
                    )

        new_version = self.draft.choose_next_version(cluster, position, version, min_version)
        self.write_set.records[key] = RECORD_HEADER.pack(new_version, kind) + body
        self.draft.mark_page_changed(cluster, position)
        self.draft.track_highest_version(cluster, new_version)
        self.response.written.add(cluster=cluster, position=position, version=new_version, kind=kind)

    def delete_record(self, delete: Delete) -> None:
        """Delete a record and its index entries.

        Unless `unsafe` is set, an edge is also unlinked from its vertices, and a vertex must have no edges left at the
        end of the write. With `with_edges`, the edges of a vertex are deleted along with it.
        """
        cluster = delete.cluster
        position = delete.position
        key, version, kind, old_body = self._read_expected_record(delete)
        plan = self.draft.get_cluster_plan(cluster)
        if kind == _DOCUMENT and plan is not None and plan.indexes and plan.read_fields is not None:
            values = self.budget.read_values(plan.read_fields, old_body)
            self.draft.update_index_entries(plan, cluster, position, values, None, format_rid(cluster, position))
        if kind == _DOCUMENT and plan is not None and plan.is_in_graph and not delete.unsafe:
            self.graph.prepare_delete(plan, ENTRY_RID.pack(cluster, position), old_body)

        self.write_set.records[key] = None
        next_position, count = self.write_set.get_counter(self.schema.id, cluster)
        self.write_set.counters[self.schema.id, cluster] = (next_position, count - 1)
        self.draft.mark_page_changed(cluster, position)
        # If the record is restored later, it must get a higher version than it had.
        self.draft.track_highest_version(cluster, version)
        self.response.written.add(cluster=cluster, position=position, version=version, kind=kind)

        if delete.with_edges and kind == _DOCUMENT and plan is not None and plan.is_vertex and not delete.unsafe:
            for edge_cluster, edge_position in self.graph.find_edges(ENTRY_RID.pack(cluster, position), old_body):
                self.delete_record(Delete(cluster=edge_cluster, position=edge_position))
                # The response must contain exactly one record per requested operation.
                del self.response.written[-1]

    def check_precondition(self, expect: Expect) -> None:
        """Check an `Expect` operation: that a record exists, optionally at a given version, or that a key is unused.

        The check uses the state before the write, so it does not see earlier operations of the same request.
        """
        pending = self.write_set.pending
        if expect.WhichOneof("what") == "record":
            expected = expect.record
            version = expected.version if expected.HasField("version") else None
            _, actual_version, kind, _ = self.draft.read_existing_record(
                expected.cluster, expected.position, version, read=pending.get_record
            )
            self.response.written.add(
                cluster=expected.cluster, position=expected.position, version=actual_version, kind=kind
            )
            return

        if expect.WhichOneof("what") != "free_key":
            raise InvalidRequest(detail="an expectation is empty")
        if self.schema.importing:
            raise DatabaseImporting(database=self.schema.name)
        plan = plan_index(
            self.schema.id, self.schema.get_queryable_index(expect.free_key.index_name, self.draft.closed_classes)
        )
        if not plan.unique:
            raise InvalidRequest(detail=f"`free_key` requires a unique index, and index `{plan.name}` is not unique")
        self.budget.pay_for_free_key(plan, expect.free_key.key)
        key = parse_lookup_key(plan, expect.free_key.key)
        holders = (pending.get(INDEXES, twin) for twin in (key, *self.draft.list_twin_keys(plan, key)))
        holder = next(filter(None, holders), None)
        if holder is not None:
            rid = format_rid(*ENTRY_RID.unpack(holder))
            raise DuplicateKey(key=plan.format_entry_key(key), index=plan.name, rid=rid, other="another record")
        # Add an empty item, because the response must contain exactly one per operation.
        self.response.written.add()

    def _select_record_cluster(self, create: Create) -> tuple[int, ClassPlan | None]:
        """Return the record cluster and class plan for a new record, and check that clients may write there."""
        schema = self.schema
        if schema.importing:
            raise DatabaseImporting(database=schema.name)
        if create.HasField("cluster") and schema.is_cluster_importing(create.cluster):
            raise UnknownRecordCluster(cluster=create.cluster, database=schema.name)
        cluster, plan = self._find_record_cluster(create)
        self.draft.check_cluster_open(cluster)
        if cluster in schema.engine_clusters:
            schema.check_cluster_exportable(cluster)
        return cluster, plan

    def _find_record_cluster(self, create: Create) -> tuple[int, ClassPlan | None]:
        """Validate a new record, and return its record cluster and the plan of that cluster's class, if it has one.

        The request specifies either a class, whose default record cluster is used, or a record cluster. A document's
        `@class` must match that choice, and a blob needs a record cluster without a class.
        """
        by_class = create.WhichOneof("place") == "class_name"
        if create.kind == _BLOB:
            if by_class:
                raise InvalidRequest(detail="a blob has no class; specify a record cluster instead")
            plan = self.draft.get_cluster_plan(create.cluster)
            if plan is not None:
                raise InvalidRequest(detail=f"record cluster {create.cluster} is for documents of class `{plan.name}`")
            return create.cluster, plan
        if create.kind != _DOCUMENT:
            raise InvalidRequest(detail="a record must be either a document or a blob")

        if by_class:
            requested_class = create.class_name
            location = f"a new record in class `{requested_class}`"
            class_name = validate_strictly_and_read_class(create.body, location)
            plan = self.draft.get_class_plan(requested_class)
            if class_name != plan.name and not _is_same_class(class_name, plan):
                actual_class = class_name or "missing"
                raise InvalidDocument(where=location, detail=f"its @class is {actual_class}")
            if plan.default_cluster is None:
                raise InvalidRequest(detail=f"class `{plan.name}` is abstract and cannot contain records")
            return plan.default_cluster, plan

        cluster = create.cluster
        location = f"a new record in cluster {cluster}"
        class_name = validate_strictly_and_read_class(create.body, location)
        plan = self.draft.get_cluster_plan(cluster)
        if not _is_same_class(class_name, plan):
            raise self._build_class_mismatch_error(class_name, plan, cluster, location)
        return cluster, plan

    def _build_class_mismatch_error(
        self, class_name: str | None, plan: ClassPlan | None, cluster: int, location: str
    ) -> InvalidDocument | UnknownClass:
        if class_name is not None and to_lower_case(class_name) not in self.schema.classes:
            return UnknownClass(class_name=class_name, database=self.schema.name)
        owner = "no class" if plan is None else f"class `{plan.name}`"
        class_text = "it has no @class" if class_name is None else f"its @class is {class_name}"
        detail = f"{class_text}, but record cluster {cluster} belongs to {owner}"
        if class_name is None and plan is not None:
            detail += f'. Add `"@class": "{plan.name}"`, and send all fields, because the document is the entire record'
        return InvalidDocument(where=location, detail=detail)


def _is_same_class(class_name: str | None, plan: ClassPlan | None) -> bool:
    """Return whether a record's @class matches its record cluster's class, ignoring case. None means no class."""
    if class_name is None or plan is None:
        return class_name is None and plan is None
    return class_name == plan.name or to_lower_case(class_name) == to_lower_case(plan.name)


def parse_bulk_load(database_id: int, bulk_load: Fill) -> tuple[list[int], list[bytes], dict[bytes, bytes]]:
    """Validate a `Fill`, which is a batch of imported records, and encode the records for the store.

    Returns their positions, their bodies, and a mapping of store keys to values, all in the order of the request.

    Raises:
        InvalidRequest: the fill is inconsistent, or a position or version is too large.
        InvalidDocument: a body is not a valid document.
    """
    positions = list(bulk_load.positions)
    versions = list(bulk_load.versions)
    bodies = list(bulk_load.bodies)
    if bulk_load.kind not in (_DOCUMENT, _BLOB):
        raise InvalidRequest(detail="a record must be either a document or a blob")
    if not positions or not len(positions) == len(versions) == len(bodies):
        raise InvalidRequest(detail="a fill needs one position, one version and one body for each record")
    if any(map(operator.ge, positions, positions[1:], strict=False)):
        raise InvalidRequest(detail="the positions of a fill must be in ascending order")
    if positions[-1] > MAX_CHOSEN_POSITION:
        rid = keys.format_rid(bulk_load.cluster, positions[-1])
        raise InvalidRequest(detail=f"record {rid} exceeds the maximum position for an import, {MAX_CHOSEN_POSITION}")
    highest_version = max(versions)
    if highest_version > keys.MAX_IMPORTED_VERSION:
        rid = keys.format_rid(bulk_load.cluster, positions[versions.index(highest_version)])
        raise InvalidRequest(
            detail=f"record {rid} has version {highest_version}, "
            f"but the maximum for an import is {keys.MAX_IMPORTED_VERSION}"
        )

    if bulk_load.kind == _DOCUMENT:
        # Only the bodies that fail a fast native check need the full validation.
        for body_index in doubtful_bodies(bodies):
            rid = keys.format_rid(bulk_load.cluster, positions[body_index])
            validate_strictly_and_read_class(bodies[body_index], rid)
    key_prefix = keys.CLUSTER.pack(database_id, bulk_load.cluster)
    return positions, bodies, stored_records(key_prefix, bulk_load.kind, positions, versions, bodies)
