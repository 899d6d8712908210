"""Keeps graphs consistent: both vertices of an edge link back to it for as long as the edge exists.

An edge record links to its two ends, the `out` and `in` vertices. Each vertex lists its edges in edge fields such as
`out_Knows`. A class plan with `vertex_fields` is an edge class, and that attribute holds the two field names.

The operations of a write only queue the links to add and remove, and `GraphWriter.finish` then edits each vertex once.
As a result, the order of the operations does not matter, and these edits never conflict with their expected versions.

Record ids stay packed as `ENTRY_RID` bytes in this module, because a bulk load handles three of them per edge.
See docs/decisions/0198-the-node-links-edges.md.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from itertools import chain

import msgspec

from quiesce.constraints import Constraint
from quiesce.errors import (
    EdgeFieldChanged,
    EdgeFieldOccupied,
    InvalidEdge,
    InvalidRequest,
    QuiesceError,
    RecordTooLarge,
    UnknownRecord,
    UnknownVertexKey,
    VertexFull,
    VertexHasEdges,
)
from quiesce.indexing import IndexPlan, plan_index
from quiesce.limits import RECORD_BYTES
from quiesce.records.types import EDGE_FIELD_PREFIXES, FORBIDDEN_NAME_CHARACTERS, MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.changes_pb2 import LinkChange
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT, Create, Record, Unlink, VertexKey, VertexMerge
from quiesce_core._native import (
    EdgeFieldConflict,
    InvalidEnd,
    LinkTable,
    complete_edge,
    find_used_edge_field,
    keep_edge_fields,
    read_edge_ends,
)
from quiesce_core.schema.compiled_schema import ClassPlan
from quiesce_node.state.pending import Changes
from quiesce_node.state.writes.draft import WriteDraft
from quiesce_node.store import keys
from quiesce_node.store.index_entries import parse_lookup_keys
from quiesce_node.store.keys import ENTRY_RID, PAGE_SHIFT, RECORD, RECORD_HEADER

# The `out` and `in` vertices of an edge. An end is None if it is missing or is not a record id.
_Ends = tuple[bytes | None, bytes | None]
_NO_ENDS: _Ends = (None, None)
# The name of a unique index, and a key as a JSON array.
_UniqueKey = tuple[str, bytes]
_EndKeys = tuple[_UniqueKey | None, _UniqueKey | None]
_DIRECTIONS = ("out", "in")
_pack_header = RECORD_HEADER.pack
_unpack_header = RECORD_HEADER.unpack_from
_unpack_key = RECORD.unpack
_HEADER_BYTES = RECORD_HEADER.size
_DATABASE_BYTES = keys.DATABASE.size
# Vertices are read, charged for and edited in chunks of this size. It affects the size that BatchTooLarge reports.
_CHUNK_BYTES = 64 << 10
# Field names in errors are truncated to this length, because sessions store the errors.
_NAME_CHARACTERS = 200
_QUOTED_LINK = re.compile(rb'"#([0-9]{1,5}):([0-9]{1,19})"')
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class GraphWriter:
    """The graph rules for one write. Call a `prepare_` method before a record changes, and `finish` at the end."""

    def __init__(self, draft: WriteDraft) -> None:
        self._draft = draft
        self._key_prefix = keys.DATABASE.pack(draft.schema.id)
        self._links = LinkTable()
        self._deleted_vertex_bodies: dict[bytes, bytes] = {}
        self._unchecked_vertices: list[bytes] = []
        self._unlinks: list[Unlink] = []
        # The records in the response whose versions are known only after `finish`.
        self._written_vertices: list[Record] = []
        self._cluster_plans: dict[int, ClassPlan | None] = {}
        self._index_plans: dict[str, IndexPlan] = {}
        # Caches each lookup by unique key as (index entry key, the record that held it before this write).
        self._looked_up_keys: dict[_UniqueKey, tuple[bytes, bytes | None]] = {}

    # --- operations

    def prepare_create(self, plan: ClassPlan, rid: bytes, create: Create, body: bytes) -> bytes:
        """Return the body to store for a new vertex or edge."""
        keyed_ends = (
            self._find_vertex(create.out_key) if create.HasField("out_key") else None,
            self._find_vertex(create.in_key) if create.HasField("in_key") else None,
        )
        if keyed_ends != _NO_ENDS and create.unsafe:
            raise InvalidRequest(detail="`out_key` and `in_key` cannot be used with `unsafe`")
        if create.unsafe:
            return body
        return self._prepare_new_body(plan, rid, body, keyed_ends)

    def prepare_plain_creates(
        self, plan: ClassPlan, records: dict[bytes, bytes], end_keys: dict[bytes, _EndKeys], encoded_request: bytes
    ) -> None:
        """Like `prepare_create`, but for all records of the native fast path. Updates `records` in place."""
        # Field names on the fast path contain no escapes, so a substring search cannot miss an edge field.
        if not plan.vertex_fields and b'"out_' not in encoded_request and b'"in_' not in encoded_request:
            return
        keyed_ends = self._find_all_ends(end_keys)
        for key, value in records.items():
            body = value[_HEADER_BYTES:]
            prepared_body = self._prepare_new_body(plan, key[_DATABASE_BYTES:], body, keyed_ends.get(key, _NO_ENDS))
            if prepared_body is not body:
                records[key] = value[:_HEADER_BYTES] + prepared_body

    def defer_link_constraints(self, plan: ClassPlan, vertex: bytes) -> tuple[Constraint, ...]:
        """Return the constraints to check now for a new vertex. Its edge fields are filled and checked in `finish`."""
        self._unchecked_vertices.append(vertex)
        return tuple(constraint for constraint in plan.constraints if constraint.name not in plan.link_types)

    def prepare_update(self, plan: ClassPlan, rid: bytes, body: bytes, old_body: bytes) -> bytes:
        """Return the body to store when a vertex or an edge is updated.

        A vertex keeps its stored edge fields, and trying to change them is an error. An edge keeps any end that the new
        body omits. If an end changes, the edge's link is moved from the old vertex to the new vertex.
        """
        self._draft.budget.pay_for_graph_record(len(old_body))
        if plan.is_vertex:
            try:
                body = keep_edge_fields(body, old_body, self._names_edge_class)
            except EdgeFieldConflict as conflict:
                raise EdgeFieldChanged(field=_get_field_name(conflict), where=f"vertex {_format_id(rid)}") from None
            _check_vertex_size(rid, len(body))
        if plan.vertex_fields:  # only edge classes have these
            old_ends = read_edge_ends(old_body)
            body, ends = complete_edge(body, old_ends)
            _check_edge_size(body)
            for side, (old_end, end) in enumerate(zip(old_ends, ends, strict=True)):
                if end != old_end:
                    self._detach_edge(plan, rid, side, old_end)
                    # Avoid a duplicate link: in an inconsistent graph, the new vertex may already list this edge.
                    self._detach_edge(plan, rid, side, end)
                    self._attach_edge(plan, rid, side, end)
        return body

    def prepare_delete(self, plan: ClassPlan, rid: bytes, old_body: bytes) -> None:
        """Queue the unlinking of a deleted edge, or the check that a deleted vertex has no edges left."""
        self._draft.budget.pay_for_graph_record(len(old_body))
        if plan.is_vertex:
            self._deleted_vertex_bodies[rid] = old_body
        if plan.vertex_fields:
            for side, end in enumerate(read_edge_ends(old_body)):
                self._detach_edge(plan, rid, side, end)

    def unlink(self, unlink: Unlink, written: Record) -> None:
        """Queue an `Unlink` operation for `finish`, and fill in `written` with its vertex."""
        self._draft.budget.pay_for_unlink(len(unlink.links))
        _, version, kind, _ = self._draft.read_existing_record(unlink.cluster, unlink.position, None)
        plan = self._draft.get_cluster_plan(unlink.cluster)
        if plan is None or not plan.is_vertex or kind != RECORD_KIND_DOCUMENT:
            raise InvalidRequest(detail=f"{keys.format_rid(unlink.cluster, unlink.position)} is not a vertex")
        written.MergeFrom(
            Record(cluster=unlink.cluster, position=unlink.position, version=version, kind=RECORD_KIND_DOCUMENT)
        )
        self._unlinks.append(unlink)
        self._written_vertices.append(written)

    def merge_links(self, merge: VertexMerge, written: Record) -> None:
        """Queue the links that a recovery removes from and adds to the vertex that `written` identifies."""
        vertex = ENTRY_RID.pack(written.cluster, written.position)
        self._draft.budget.pay_for_merged_links(len(merge.removed) + len(merge.added))
        for link in (*merge.removed, *merge.added):
            if not link.field.startswith(EDGE_FIELD_PREFIXES) or not FORBIDDEN_NAME_CHARACTERS.isdisjoint(link.field):
                raise InvalidRequest(detail=f"`{link.field[:_NAME_CHARACTERS]}` is not the name of an edge field")
            if link.target.cluster > MAX_CLUSTER_ID or link.target.position > MAX_POSITION:
                raise InvalidRequest(detail=f"#{link.target.cluster}:{link.target.position} is not a valid record id")
        for link in merge.removed:
            direction = link.field.partition("_")[0]
            self._links.remove(vertex, direction, ENTRY_RID.pack(link.target.cluster, link.target.position))
        for link in merge.added:
            self._links.add(vertex, link.field, ENTRY_RID.pack(link.target.cluster, link.target.position))
        self._written_vertices.append(written)

    def has_same_fields(self, expected_body: bytes, stored_body: bytes) -> bool:
        """Return whether a stored vertex equals a document, apart from the edge fields that the document omits."""
        self._draft.budget.pay_for_graph_record(len(stored_body))
        self._draft.budget.pay_for_field_comparison(expected_body + stored_body)
        try:
            completed_body = keep_edge_fields(expected_body, stored_body, self._names_edge_class)
            return _split_fields(completed_body) == _split_fields(stored_body)
        except EdgeFieldConflict, msgspec.MsgspecError:
            return False

    def find_edges(self, vertex: bytes, body: bytes) -> Iterator[tuple[int, int]]:
        """Yield the ids of the existing edges that a vertex links to, and that start or end at it."""
        self._draft.budget.pay_for_unlink(body.count(b'"#'))
        for match in _QUOTED_LINK.finditer(body):
            cluster = int(match[1])
            position = int(match[2])
            plan = self._find_plan(cluster)
            if plan is not None and plan.vertex_fields:
                value = self._read_document(self._key_prefix + ENTRY_RID.pack(cluster, position))
                if value is not None and vertex in read_edge_ends(value[_HEADER_BYTES:]):
                    yield cluster, position

    def _prepare_new_body(self, plan: ClassPlan, rid: bytes, body: bytes, keyed_ends: _Ends) -> bytes:
        if plan.is_vertex and (name := find_used_edge_field(body, self._names_edge_class)) is not None:
            raise EdgeFieldChanged(field=name[:_NAME_CHARACTERS], where=f"a new vertex of class `{plan.name}`")
        if plan.vertex_fields:
            _check_edge_class_name(plan, 0)
            try:
                body = self._links.add_edge(rid, body, keyed_ends, plan.vertex_fields)
            except InvalidEnd as error:
                raise _build_end_error(plan, *error.args) from None
            _check_edge_size(body)
        return body

    def _attach_edge(self, plan: ClassPlan, edge: bytes, side: int, vertex: bytes | None) -> None:
        """Queue a new link from `vertex` to `edge`. `side` is 0 for the `out` end and 1 for the `in` end."""
        _check_edge_class_name(plan, side)
        try:
            self._links.add_end(vertex, plan.vertex_fields[side], edge, side)
        except InvalidEnd as error:
            raise _build_end_error(plan, *error.args) from None

    def _detach_edge(self, plan: ClassPlan, edge: bytes, side: int, vertex: bytes | None) -> None:
        if vertex is not None:
            self._links.cancel(vertex, plan.vertex_fields[side], edge)
            self._links.remove(vertex, _DIRECTIONS[side], edge)

    def _names_edge_class(self, field_name: str) -> bool:
        self._draft.budget.pay_for_edge_label(field_name)
        return self._draft.schema.names_edge_class(field_name)

    # --- vertices by key

    def _find_vertex(self, vertex_key: VertexKey) -> bytes:
        """Return the id of the record that holds a unique key, taking earlier operations of this write into account."""
        unique_key = (vertex_key.index_name, vertex_key.key)
        if unique_key not in self._looked_up_keys:
            [entry_key] = self._build_entry_keys(vertex_key.index_name, [vertex_key.key])
            self._looked_up_keys[unique_key] = (entry_key, self._draft.write_set.get_index_entry(entry_key))
        entry_key, stored_holder = self._looked_up_keys[unique_key]
        holder = self._draft.indexes.find_holder(entry_key, stored_holder)
        return holder or self._find_twin_holder(vertex_key.index_name, entry_key)

    def _find_twin_holder(self, index_name: str, entry_key: bytes) -> bytes:
        """Return the record that stores the DATEs of an unused key in their other form. Raises UnknownVertexKey."""
        index = self._index_plans[index_name]
        for twin in self._draft.list_twin_keys(index, entry_key):
            if holder := self._draft.indexes.find_holder(twin, self._draft.write_set.get_index_entry(twin)):
                return holder
        raise UnknownVertexKey(key=index.format_entry_key(entry_key), index=index_name)

    def _find_all_ends(self, end_keys: dict[bytes, _EndKeys]) -> dict[bytes, _Ends]:
        """Resolve the vertex keys of many edges with one read per index. The write must not modify any index."""
        keys_by_index: defaultdict[str, dict[bytes, _UniqueKey]] = defaultdict(dict)
        for unique_key in filter(None, chain.from_iterable(end_keys.values())):
            index_name, key_json = unique_key
            keys_by_index[index_name][key_json] = unique_key
        vertices: dict[_UniqueKey | None, bytes | None] = {}
        for index_name, unique_keys in keys_by_index.items():
            entry_keys = self._build_entry_keys(index_name, unique_keys)
            entries = self._draft.write_set.get_index_entries(entry_keys)
            holders = list(map(entries.get, entry_keys))
            if not all(holders):
                holders = [entries[key] or self._find_twin_holder(index_name, key) for key in entry_keys]
            vertices.update(zip(unique_keys.values(), holders, strict=True))
        return {edge: (vertices.get(out_key), vertices.get(in_key)) for edge, (out_key, in_key) in end_keys.items()}

    def _build_entry_keys(self, index_name: str, json_keys: Collection[bytes]) -> list[bytes]:
        draft = self._draft
        index = self._index_plans.get(index_name)
        if index is None:
            definition = draft.schema.get_queryable_index(index_name, draft.closed_classes)
            # Called only to charge for the class, whose price includes compiling its index plans.
            draft.get_class_plan(definition.class_name)
            index = self._index_plans[index_name] = plan_index(draft.schema.id, definition)
            if not index.unique or index.replaces_duplicates:
                raise InvalidRequest(detail=f"index `{index_name}` is not unique, so its keys cannot identify a vertex")
        draft.budget.pay_for_vertex_keys(index, json_keys)
        return parse_lookup_keys(index, json_keys)

    # --- finishing the write

    def finish(self) -> None:
        """Apply the queued link changes to their vertices, and run the deferred checks on new and deleted vertices."""
        for unlink in self._unlinks:
            self._resolve_unlink(unlink)
        for vertex, body in self._deleted_vertex_bodies.items():
            self._check_deleted_vertex(vertex, body)
        # The keys are sorted, because the store reads and writes faster in key order.
        for cluster, record_keys in self._links.list_vertex_keys(self._key_prefix).items():
            self._edit_vertices(cluster, record_keys)
        for vertex in self._unchecked_vertices:
            self._check_link_constraints(vertex)
        for written in self._written_vertices:
            key = self._key_prefix + ENTRY_RID.pack(written.cluster, written.position)
            if (value := self._draft.write_set.records.get(key)) is not None:
                written.version = RECORD_HEADER.unpack_from(value)[0]

    def _resolve_unlink(self, unlink: Unlink) -> None:
        """Queue the removal of an `Unlink`'s links, unless one of them points to an existing edge of the vertex."""
        vertex = ENTRY_RID.pack(unlink.cluster, unlink.position)
        for record_id in unlink.links:
            link = ENTRY_RID.pack(record_id.cluster, record_id.position)
            plan = self._find_plan(record_id.cluster)
            for direction in _DIRECTIONS:
                self._links.remove(vertex, direction, link)
                if plan is not None and plan.is_vertex:
                    self._links.remove(link, direction, vertex)
            if plan is not None and plan.vertex_fields:
                value = self._read_document(self._key_prefix + link)
                if value is not None and vertex in read_edge_ends(value[_HEADER_BYTES:]):
                    raise InvalidRequest(
                        detail=f"{_format_id(link)} is an edge of vertex {_format_id(vertex)}; delete the edge instead"
                    )

    def _check_deleted_vertex(self, vertex: bytes, body: bytes) -> None:
        """Raise VertexHasEdges if a deleted vertex would still have links after this write's link changes."""
        field_name = self._links.find_added_field(vertex)
        if field_name is None:
            edited = self._links.edit_vertex(vertex, body, b"", {})
            if edited is not None:
                body, change = edited
                self._draft.budget.pay_for_link_change(len(change))
        if not field_name:
            field_name = find_used_edge_field(body, self._names_edge_class)
        if field_name:
            raise VertexHasEdges(rid=_format_id(vertex), field=field_name[:_NAME_CHARACTERS])

    def _edit_vertices(self, cluster: int, record_keys: list[bytes]) -> None:
        """Apply the queued link changes to the given vertices of one record cluster."""
        plan = self._find_plan(cluster)
        if plan is None or not plan.is_vertex:
            for key in record_keys:
                self._refuse_new_links(key[_DATABASE_BYTES:], plan)
            return
        self._draft.check_cluster_open(cluster)
        for values in self._draft.write_set.read_record_chunks(record_keys, _CHUNK_BYTES):
            chunk_bytes = sum(map(len, filter(None, values.values())))
            self._draft.budget.pay_for_graph_record(chunk_bytes, len(values))
            self._edit_chunk(plan, cluster, values)

    def _edit_chunk(self, plan: ClassPlan, cluster: int, vertex_records: Changes) -> None:
        """Update the edge lists of a chunk of vertices, for the edges that this write created, moved or deleted.

        A vertex has a link to each of its edges. Operations only queue link changes in `self._links`, so that each
        vertex is rewritten just once, here. `vertex_records` maps record keys to encoded records (None if missing).

        If the write also created or updated the vertex itself, that operation did the bookkeeping. Otherwise it is done
        here: increment the version, mark the page for the next backup, and save the link change, which the change log
        stores instead of the whole record. The steps are inlined because this is the hot loop of a bulk edge load.
        """
        draft = self._draft
        records = draft.write_set.records
        one_position_per_page: dict[int, int] = {}
        new_versions = []
        change_bytes = 0
        for key, old_value in vertex_records.items():
            vertex_rid = key[_DATABASE_BYTES:]
            version, kind = _unpack_header(old_value) if old_value else (0, None)
            if old_value is None or kind != RECORD_KIND_DOCUMENT:
                # The vertex is missing. Adding a link fails, but removals are ignored, so broken edges can be deleted.
                self._refuse_new_links(vertex_rid, plan)
                continue

            _, _, position = _unpack_key(key)
            only_links_change = key not in records
            if only_links_change:
                version = draft.choose_next_version(cluster, position, version)
            try:
                edited = self._links.edit_vertex(vertex_rid, old_value, _pack_header(version, kind), plan.link_types)
            except EdgeFieldConflict as conflict:
                raise EdgeFieldOccupied(field=_get_field_name(conflict), rid=_format_id(vertex_rid)) from None
            if edited is None:
                continue  # the queued changes had no effect

            new_value, link_change = edited
            change_bytes += len(link_change)
            # Enforce the size limit only if links were added, so that an oversized vertex can still lose edges.
            if len(new_value) > RECORD_BYTES and self._links.find_added_field(vertex_rid):
                _check_vertex_size(vertex_rid, len(new_value) - _HEADER_BYTES)
            if plan.checks_edge_fields:
                self._check_and_index_links(plan, vertex_rid, old_value, new_value, LinkChange.FromString(link_change))
            records[key] = new_value
            if only_links_change:
                draft.write_set.link_changes[key] = link_change
                one_position_per_page[position >> PAGE_SHIFT] = position
                new_versions.append(version)

        draft.budget.pay_for_link_change(change_bytes)
        for position in one_position_per_page.values():
            draft.mark_page_changed(cluster, position)
        draft.track_highest_version(cluster, max(new_versions, default=0))

    def _refuse_new_links(self, rid: bytes, plan: ClassPlan | None) -> None:
        """Reject new links to a record that is not a vertex. Removals are allowed, so broken edges can be deleted."""
        if field_name := self._links.find_added_field(rid):
            raise self._build_no_vertex_error(rid, plan, field_name)

    def _check_and_index_links(
        self, plan: ClassPlan, vertex: bytes, old_value: bytes, new_value: bytes, change: LinkChange
    ) -> None:
        """Check the constraints on a vertex's modified edge fields, and update its index entries.

        Constraints on other fields are skipped, so that an invalid value elsewhere in the vertex cannot block an edge.
        """
        draft = self._draft
        names = {field.name for field in change.fields}
        if plan.read_fields is None or plan.field_positions.keys().isdisjoint(names):
            return
        draft.budget.pay_for_edge_field_check()
        old_values = draft.budget.read_values(plan.read_fields, old_value[_HEADER_BYTES:])
        values = draft.budget.read_values(plan.read_fields, new_value[_HEADER_BYTES:])
        constraints = [constraint for constraint in plan.constraints if constraint.name in names]
        is_new = draft.write_set.previous.get(self._key_prefix + vertex) is None
        draft.check_constraints(plan, constraints, values, None if is_new else old_values)
        if plan.indexes:
            cluster, position = ENTRY_RID.unpack(vertex)
            only_removes = self._links.find_added_field(vertex) is None
            draft.update_index_entries(
                plan, cluster, position, old_values, values, _format_id(vertex), stored_before=only_removes
            )

    def _check_link_constraints(self, vertex: bytes) -> None:
        cluster, _ = ENTRY_RID.unpack(vertex)
        plan = self._find_plan(cluster)
        value = self._read_document(self._key_prefix + vertex)
        if plan is not None and plan.read_fields is not None and value is not None:
            values = self._draft.budget.read_values(plan.read_fields, value[_HEADER_BYTES:])
            constraints = [constraint for constraint in plan.constraints if constraint.name in plan.link_types]
            self._draft.check_constraints(plan, constraints, values)

    def _find_plan(self, cluster: int) -> ClassPlan | None:
        """Return the class plan for a link target, or None if its record cluster has no class or does not exist."""
        if cluster not in self._cluster_plans:
            has_class = cluster in self._draft.schema.owners
            self._cluster_plans[cluster] = self._draft.get_cluster_plan(cluster) if has_class else None
        return self._cluster_plans[cluster]

    def _read_document(self, key: bytes) -> bytes | None:
        """Return a document's stored value, including its header, or None if the record is missing or is a blob."""
        value = self._draft.write_set.get_record(key)
        self._draft.budget.pay_for_graph_record(len(value or b""))
        return value if value is not None and keys.get_record_kind(value) == RECORD_KIND_DOCUMENT else None

    def _build_no_vertex_error(self, rid: bytes, plan: ClassPlan | None, field_name: str) -> QuiesceError:
        if self._draft.write_set.get_record(self._key_prefix + rid) is None:
            return UnknownRecord(rid=_format_id(rid), database=self._draft.schema.name)
        direction, _, label = field_name.partition("_")
        actual_class = plan.name if plan else "none"
        return InvalidEdge(
            direction=direction,
            class_name=label or "E",
            detail=f"{_format_id(rid)} is of class `{actual_class}`, which is not a vertex class",
        )


def _split_fields(body: bytes) -> tuple[dict[str, msgspec.Raw], set[str]]:
    """Return the values of a vertex as JSON, and the entries of `@fieldTypes` that adding an edge cannot change."""
    fields = _decode_fields(body)
    field_types = msgspec.json.decode(fields.get("@fieldTypes", b"null"), type=str | None)
    entries = (field_types or "").split(",")
    values = {name: value for name, value in fields.items() if not name.startswith("@")}
    types = {
        entry for entry in entries if entry.partition("=")[0] in values and not entry.startswith(EDGE_FIELD_PREFIXES)
    }
    return values, types


def _check_edge_class_name(plan: ClassPlan, side: int) -> None:
    if not FORBIDDEN_NAME_CHARACTERS.isdisjoint(plan.name):
        raise _build_end_error(
            plan, side, "the class name is not a valid field name, so no vertex can link to the edge"
        )


def _check_edge_size(body: bytes) -> None:
    if len(body) > RECORD_BYTES:
        raise RecordTooLarge(size=len(body), limit=RECORD_BYTES)


def _check_vertex_size(vertex: bytes, body_bytes: int) -> None:
    if body_bytes > RECORD_BYTES:
        raise VertexFull(rid=_format_id(vertex), size=body_bytes, limit=RECORD_BYTES)


def _build_end_error(plan: ClassPlan, side: int, detail: str) -> QuiesceError:
    return InvalidEdge(direction=_DIRECTIONS[side], class_name=plan.name, detail=detail)


def _get_field_name(conflict: EdgeFieldConflict) -> str:
    return str(conflict.args[0])[:_NAME_CHARACTERS]


def _format_id(rid: bytes) -> str:
    return keys.format_rid(*ENTRY_RID.unpack(rid))
