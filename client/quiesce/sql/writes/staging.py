"""Applies a transaction's writes locally, so that it can read its own changes before the commit.

Most of the work concerns graphs. The commit sends only the edges, and the node updates the links in their vertices,
which is why two transactions can add edges to one vertex without a conflict. Until the commit, these *pending links*
are kept separately from the vertex, and applied when it is read. The checks here only make an invalid statement fail
early: the node repeats them at commit time.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from typing import Any

import msgspec

from quiesce import indexing
from quiesce.caching import cached_attribute
from quiesce.errors import (
    BatchTooLarge,
    EdgeFieldChanged,
    InvalidDocument,
    InvalidEdge,
    InvalidTransaction,
    UnknownRecord,
    VertexHasEdges,
)
from quiesce.limits import BATCH_BYTES
from quiesce.records import RID, Document, LinkBag, RawRecord, RecordKind
from quiesce.records.editing import BodyEditor
from quiesce.records.types import EDGE_FIELD_PREFIXES
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.graph import can_hold_edges
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.writes.graph import (
    DIRECTIONS,
    get_ends,
    is_edge,
    is_vertex,
    list_field_links,
    parse_links,
    select_protected_fields,
)

# Decodes JSON as the nodes do when they build index keys.
decode_exact_json = msgspec.json.Decoder(float_hook=Decimal).decode
# A wildcard for keys that cannot be computed before the commit, such as a temporary id. It matches every lookup.
ANY_KEY = b""


def compute_index_keys(body: bytes, index: indexing.IndexPlan) -> frozenset[bytes]:
    """Return a document's keys in an index, or only ANY_KEY if they cannot be computed yet."""
    fields = decode_exact_json(body)
    values = tuple(fields.get(name) for name in index.names)
    positions = {name: position for position, name in enumerate(index.names)}
    try:
        return frozenset(indexing.build_index_entries(index, values, positions, b"", ""))
    except InvalidDocument:
        return frozenset([ANY_KEY])


@dataclass(slots=True)
class PendingLinks:
    """The links that the commit will add to one vertex, or remove from it."""

    # Maps (direction, edge id) to the name of the edge field, in creation order.
    added: dict[tuple[str, RID], str] = field(default_factory=dict)
    # Pairs of a direction and a link.
    removed: set[tuple[str, RID]] = field(default_factory=set)

    def apply_to(self, vertex: Document) -> bool:
        """Update a vertex's edge fields in place, and return whether anything changed."""
        added_links: defaultdict[str, list[RID]] = defaultdict(list)
        for (_, edge), name in self.added.items():
            added_links[name].append(edge)
        has_removed = bool(self.removed) and _remove_links(vertex, self.removed)
        for name, edges in added_links.items():
            value = vertex.get(name)
            # If the field holds anything else, the node refuses the commit.
            if value is None or isinstance(value, RID):
                vertex[name] = LinkBag([*list_field_links(value), *edges])
            elif can_hold_edges(value):
                vertex[name] = type(value)([*value, *edges])
        return has_removed or bool(added_links)


def _remove_links(vertex: Document, removed: Container[tuple[str, RID]]) -> bool:
    has_removed = False
    for name, value in vertex.items():
        if name.startswith(EDGE_FIELD_PREFIXES) and can_hold_edges(value):
            direction = name.partition("_")[0]
            links = LinkBag([value]) if isinstance(value, RID) else value
            remaining = [link for link in links if (direction, link) not in removed]
            if len(remaining) < len(links):
                vertex[name] = type(links)(remaining)
                has_removed = True
    return has_removed


@dataclass(frozen=True)
class StagedRecord:
    """A record with a transaction's changes applied. It keeps its version from the view, or has 0 if it is new."""

    # The record without the pending `links` applied.
    base: RawRecord
    deleted: bool = False
    unsafe: bool = False
    # False for a vertex whose only changes are pending links. The commit neither sends it nor checks its version.
    is_written: bool = True
    # For a vertex: its pending link changes.
    links: PendingLinks | None = None
    # For a vertex: the links that the commit must remove with an explicit unlink operation.
    unlinked: tuple[RID, ...] = ()
    # For an edge: the vertices that link to it in the view, by direction.
    stored_ends: Mapping[str, RID] = field(default_factory=dict)
    # For an edge: the vertices that will link to it after the commit.
    linked_ends: Mapping[str, RID] = field(default_factory=dict)
    _index_keys: dict[int, frozenset[bytes]] = field(default_factory=dict, init=False)

    @cached_attribute
    def record(self) -> RawRecord:
        """The record with its pending links applied. It is computed lazily, to avoid decoding large vertices."""
        if self.links is None:
            return self.base
        base_fields = self.base.document()
        vertex = Document(base_fields)
        if not self.links.apply_to(vertex):
            return self.base
        return replace(self.base, body=_encode_changes(self.base, base_fields, vertex))

    def compute_index_keys(self, index: indexing.IndexPlan) -> frozenset[bytes]:
        """Return the record's keys in an index, or only ANY_KEY if they cannot be computed yet."""
        if self.deleted:
            return frozenset()
        if index.id not in self._index_keys:
            covers_links = any(name.startswith(EDGE_FIELD_PREFIXES) for name in index.names)
            record = self.record if covers_links else self.base
            self._index_keys[index.id] = compute_index_keys(record.body, index)
        return self._index_keys[index.id]


class WriteStager:
    """Computes the effect of one batch of writes, without modifying the records that are already staged.

    Args:
        view: the transaction's view, without its changes.
        staged_records: the records that the transaction has changed so far.
    """

    def __init__(self, view: DatabaseView, staged_records: Mapping[RID, StagedRecord]) -> None:
        self._view = view
        self._schema = view.schema
        self._changed: dict[RID, StagedRecord] = {}
        self._earlier = staged_records
        # The pending links of the vertices in this batch. They are copies, because savepoints keep the originals.
        self._links: dict[RID, PendingLinks] = {}

    def stage_writes(self, writes: Sequence[RecordWrite]) -> dict[RID, StagedRecord]:
        """Return the new state of each affected record, including the vertices of added or removed edges.

        Raises:
            UnknownRecord, InvalidEdge, EdgeFieldChanged, VertexHasEdges: the writes would break the graph.
            BatchTooLarge: the affected vertices exceed the transaction size limit.
        """
        vertex_deletions = []
        for write in writes:
            if write.unlinked:
                self._unlink(write.rid, write.unlinked)
            elif is_edge(write.rid, self._schema):
                self._stage_edge(write)
            elif not is_vertex(write.rid, self._schema):
                self._changed[write.rid] = _build_staged_record(write)
            elif write.body is None:
                vertex_deletions.append(write)
            else:
                self._stage_vertex(write)

        # As on the node, links are updated last, so that the order of the writes does not matter.
        self._read_vertices(self._links)
        self._attach_links({write.rid: write.unlinked for write in writes if write.unlinked})
        for write in vertex_deletions:
            self._delete_vertex(write)
        return self._changed

    def _find_staged(self, rid: RID) -> StagedRecord | None:
        return self._changed.get(rid) or self._earlier.get(rid)

    # --- edges

    def _stage_edge(self, write: RecordWrite) -> None:
        """Buffer an edge's creation, update or deletion in the transaction, and update its vertices' links to match.

        An edge's *ends* map `out` and `in` to its two vertices, each of which links back to the edge. A transaction
        can write the same edge several times, so three versions of the ends are involved:

        * `stored_ends`: the ends in the database, before the transaction.
        * `new_ends`: the ends in the edge's document after this write. Empty if the edge is deleted.
        * `linked_ends`: the vertices that will link to the edge after the commit.

        The last two differ only for an `unsafe` write, which skips validation and leaves the vertices unchanged.
        """
        previous = self._find_staged(write.rid)
        old_fields = previous.base.document() if previous else (write.read_fields or Document())
        stored_ends = previous.stored_ends if previous else get_ends(old_fields)
        staged = _build_staged_record(write)

        new_ends: Mapping[str, RID] = {}
        if not staged.deleted:
            given_fields = staged.base.document()
            new_fields = Document(given_fields)
            if not write.unsafe:
                # An end that the write omits keeps its old value.
                for direction in DIRECTIONS:
                    if direction in new_fields or direction in old_fields:
                        new_fields[direction] = parse_links(new_fields.get(direction, old_fields.get(direction)))
                body = _encode_changes(staged.base, given_fields, new_fields)
                staged = _build_staged_record(write._replace(body=body))
                self._check_new_ends(new_fields, old_fields)
            new_ends = get_ends(new_fields)
            if previous and previous.unsafe != write.unsafe:
                # The commit sends one operation per edge, so it cannot be both safe and unsafe. The earlier mode wins.
                if new_ends != get_ends(old_fields):
                    raise InvalidTransaction(
                        detail=f"the ends of edge {write.rid} cannot change if only some of its writes are `unsafe`"
                    )
                staged = replace(staged, unsafe=previous.unsafe)

        linked_ends = stored_ends if staged.unsafe else new_ends
        staged = replace(staged, stored_ends=stored_ends, linked_ends=linked_ends)
        self._move_links(staged, old_ends=previous.linked_ends if previous else stored_ends)
        self._changed[write.rid] = staged

    def _check_new_ends(self, edge: Document, old_fields: Document) -> None:
        for direction in DIRECTIONS:
            end = edge.get(direction)
            if old_fields and end == old_fields.get(direction):
                continue
            if not isinstance(end, RID):
                raise InvalidEdge(direction=direction, class_name=edge.class_name, detail="it is not a link")
            if not is_vertex(end, self._schema):
                detail = f"{end} is not a vertex"
                raise InvalidEdge(direction=direction, class_name=edge.class_name, detail=detail)

    def _move_links(self, edge: StagedRecord, old_ends: Mapping[str, RID]) -> None:
        """Move an edge's links from the vertices in `old_ends` to the vertices in its `linked_ends`.

        Pending links are relative to the view, so undoing an earlier move cancels that change instead of adding one.
        """
        rid = edge.base.rid
        class_name = self._schema.owners[rid.cluster].name
        label = "" if class_name == "E" else class_name
        for direction in DIRECTIONS:
            old_end = old_ends.get(direction)
            new_end = edge.linked_ends.get(direction)
            stored_end = edge.stored_ends.get(direction)
            if old_end == new_end:
                continue
            if old_end is not None and old_end == stored_end:
                self._edit_links(old_end).removed.add((direction, rid))
            elif old_end is not None:
                self._edit_links(old_end).added.pop((direction, rid), None)
            if new_end is not None and new_end == stored_end:
                self._edit_links(new_end).removed.discard((direction, rid))
            elif new_end is not None:
                self._edit_links(new_end).added[direction, rid] = f"{direction}_{label}"

    def _unlink(self, vertex: RID, links: Sequence[RID]) -> None:
        for link in links:
            for direction in DIRECTIONS:
                self._edit_links(vertex).removed.add((direction, link))
                if is_vertex(link, self._schema):
                    self._edit_links(link).removed.add((direction, vertex))

    def _edit_links(self, vertex: RID) -> PendingLinks:
        if vertex not in self._links:
            staged = self._earlier.get(vertex)
            earlier = staged.links if staged and staged.links else PendingLinks()
            self._links[vertex] = PendingLinks(earlier.added.copy(), earlier.removed.copy())
        return self._links[vertex]

    # --- vertices

    def _read_vertices(self, rids: Iterable[RID]) -> None:
        size_bytes = 0
        missing = [rid for rid in rids if is_vertex(rid, self._schema) and self._find_staged(rid) is None]
        for vertex in self._view.get(missing):
            size_bytes += len(vertex.body)
            if size_bytes > BATCH_BYTES:
                raise BatchTooLarge(size=size_bytes, limit=BATCH_BYTES, unit="bytes in one transaction")
            if vertex.kind is RecordKind.DOCUMENT:
                self._changed[vertex.rid] = StagedRecord(vertex, is_written=False)

    def _attach_links(self, unlinked: Mapping[RID, tuple[RID, ...]]) -> None:
        for rid, links in self._links.items():
            vertex = self._find_staged(rid)
            if vertex is not None and not vertex.deleted:
                self._changed[rid] = replace(vertex, links=links, unlinked=vertex.unlinked + unlinked.get(rid, ()))
            elif links.added:
                raise UnknownRecord(rid=rid, database=self._schema.name)

    def _stage_vertex(self, write: RecordWrite) -> None:
        """Stage a new or updated vertex. Pending links are kept out of its body, because the node adds them."""
        previous = self._find_staged(write.rid)
        staged = _build_staged_record(write)
        given_fields = staged.base.document()
        vertex = Document(given_fields)
        links = previous.links if previous and previous.links else PendingLinks()
        old_fields = previous.base.document() if previous else (write.read_fields or Document())
        if any(name.startswith(EDGE_FIELD_PREFIXES) for name in (*vertex, *old_fields)):
            if not write.unsafe:
                self._keep_edge_fields(write.rid, vertex, old_fields, links)
            # The node adds the new links at the commit, and creates their fields.
            _remove_links(vertex, links.added)
            for name in set(links.added.values()) - old_fields.keys():
                if vertex.get(name) == []:
                    del vertex[name]
            staged = _build_staged_record(write._replace(body=_encode_changes(staged.base, given_fields, vertex)))
        if previous:
            staged = replace(previous, base=staged.base, is_written=True, unsafe=previous.unsafe or write.unsafe)
        self._changed[write.rid] = staged

    def _keep_edge_fields(self, rid: RID, vertex: Document, old_fields: Document, links: PendingLinks) -> None:
        """Reset a vertex's edge fields to their stored values. Raises EdgeFieldChanged if the write modified them."""
        # Ignore this transaction's own links, because the caller may have read the vertex before or after they changed.
        own_links = {link for _, link in (*links.added, *links.removed)}

        def list_other_links(value: Any) -> list[RID]:
            return sorted(link for link in list_field_links(value) if link not in own_links)

        stored = select_protected_fields(old_fields, self._schema)
        for name in stored | select_protected_fields(vertex, self._schema):
            value = parse_links(vertex.get(name, stored.get(name)))
            given_links = list_other_links(value) if can_hold_edges(value) else []
            if given_links != list_other_links(stored.get(name)):
                raise EdgeFieldChanged(field=name, where="a new vertex" if rid.position < 0 else rid)
            if stored.get(name) or name not in vertex:
                vertex[name] = stored[name]

    def _delete_vertex(self, write: RecordWrite) -> None:
        previous = self._find_staged(write.rid)
        if write.unsafe:
            # The node cannot add an edge to a vertex that the same commit deletes.
            blocking_fields = list(previous.links.added.values()) if previous and previous.links else []
        else:
            vertex = previous.record.document() if previous else (write.read_fields or Document())
            edge_fields = select_protected_fields(vertex, self._schema)
            blocking_fields = [name for name, value in edge_fields.items() if list_field_links(value)]
        if blocking_fields:
            raise VertexHasEdges(rid=write.rid, field=blocking_fields[0])
        staged = _build_staged_record(write)
        if previous:
            staged = replace(staged, unsafe=previous.unsafe or write.unsafe, unlinked=previous.unlinked)
        self._changed[write.rid] = staged


def _encode_changes(record: RawRecord, old_fields: Document, new_fields: Document) -> bytes:
    """Return a record's body with its links changed. All other fields keep their text."""
    return BodyEditor(record.body).encode_changed(old_fields, new_fields, "the write")


def _build_staged_record(write: RecordWrite) -> StagedRecord:
    record = RawRecord(write.rid, write.version, RecordKind.DOCUMENT, write.body or b"")
    return StagedRecord(record, deleted=write.body is None, unsafe=write.unsafe)
