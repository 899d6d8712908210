"""Graph helpers for write statements: identifying edge fields, and detaching vertices before they are deleted.

An *edge field*, such as `out_Knows`, lists a vertex's edges. The node updates these fields whenever an edge is created
or deleted, and refuses to delete a vertex that still has edges. The graph is therefore consistent after every write,
regardless of concurrent clients.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from quiesce.errors import EdgeFieldChanged, InvalidEdge, InvalidRequest
from quiesce.records import RID, Document, LinkBag, LinkList, LinkSet, encode_document
from quiesce.records.schema import Schema
from quiesce.records.temporary_ids import is_generated_temporary_id
from quiesce.records.types import EDGE_FIELD_PREFIXES, MAX_CLUSTER_ID, MAX_POSITION
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.graph import can_hold_edges, find_edge_fields
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import RecordRow
from quiesce.sql.syntax import UpdateAction
from quiesce.sql.writes.documents import list_target_fields

DIRECTIONS = ("out", "in")


def is_vertex(rid: RID, schema: Schema) -> bool:
    """Return whether a record id belongs to a vertex class, judging by its record cluster."""
    return rid.cluster in schema.owners and schema.is_subclass(schema.owners[rid.cluster].name, "V")


def is_edge(rid: RID, schema: Schema) -> bool:
    """Return whether a record id belongs to an edge class, judging by its record cluster."""
    return rid.cluster in schema.owners and schema.is_subclass(schema.owners[rid.cluster].name, "E")


def get_ends(edge: Mapping[str, Any]) -> dict[str, RID]:
    """Return the vertices of an edge by direction. A broken edge has fewer than two."""
    return {direction: end for direction in DIRECTIONS if isinstance(end := edge.get(direction), RID)}


def list_field_links(value: Any) -> list[RID]:
    """Return the links in an edge field's value, skipping nulls and OrientDB's null link, `#-1:-1`."""
    links = [value] if isinstance(value, RID) else value or ()
    return [link for link in links if link is not None and _can_have_target(link)]


def _can_have_target(link: RID) -> bool:
    return 0 <= link.cluster <= MAX_CLUSTER_ID and (
        0 <= link.position <= MAX_POSITION or is_generated_temporary_id(link)
    )


def parse_links(value: Any) -> Any:
    """Convert record id strings from plain JSON back to links, as the node does."""
    if type(value) is str:
        with suppress(InvalidRequest):
            return RID(value)
    return list(map(parse_links, value)) if type(value) is list else value


def select_edge_fields(vertex: Document, schema: Schema) -> dict[str, Any]:
    """Return the edge fields of a vertex in both directions."""
    return {name: vertex[name] for direction in DIRECTIONS for name in find_edge_fields(vertex, direction, (), schema)}


def select_protected_fields(vertex: Document, schema: Schema) -> dict[str, Any]:
    """Return the edge fields that the node preserves in an update. A link such as `in_reply_to` is not one of them."""
    return {
        name: value
        for name, value in select_edge_fields(vertex, schema).items()
        if isinstance(value, LinkBag)
        or ((value or isinstance(value, LinkList | LinkSet)) and schema.names_edge_class(name))
    }


def list_edge_links(vertex: Document, schema: Schema) -> list[RID]:
    """Return the edges of a vertex in both directions, and the other vertex of each lightweight edge."""
    return [link for value in select_edge_fields(vertex, schema).values() for link in list_field_links(value)]


def is_edge_field(name: str, vertices: Iterable[Document], schema: Schema) -> bool:
    """Return whether a field is named after an edge class, or is a link bag in any vertex. `in_stock` is neither."""
    if not name.startswith(EDGE_FIELD_PREFIXES):
        return False
    return schema.names_edge_class(name) or any(isinstance(vertex.get(name), LinkBag) for vertex in vertices)


def targets_edge_field(changes: Iterable[UpdateAction], vertices: Sequence[Document], schema: Schema) -> bool:
    """Return whether SET, INCREMENT or REMOVE targets an edge field such as `out_Knows`.

    CONTENT and MERGE are ignored, because their documents are often copies of a vertex that was read earlier.
    """
    return any(is_edge_field(name, vertices, schema) for name in list_target_fields(changes))


def check_ends_kept(record: RecordRow, updated: Document, schema: Schema) -> None:
    """Raise InvalidEdge if an UPDATE removes an edge's `out` or `in`, because the node would silently keep it."""
    for direction in get_ends(record.document):
        if direction not in updated and is_edge(record.rid, schema):
            raise InvalidEdge(direction=direction, class_name=record.class_name, detail="it cannot be removed")


def check_edges_kept(vertex: RecordRow, updated: Document, view: DatabaseView) -> None:
    """Raise EdgeFieldChanged if an UPDATE adds a link to an edge field, or removes one whose target still exists."""
    old_fields = select_protected_fields(vertex.document, view.schema)
    parsed = Document({name: parse_links(value) for name, value in updated.items()})
    new_fields = select_protected_fields(parsed, view.schema)
    for name in old_fields | new_fields:
        old_links = Counter(list_field_links(old_fields.get(name)))
        # A string is not stored as a link, so it can add a link for the node, but does not keep one for queries.
        added_links = Counter(list_field_links(new_fields.get(name))) - old_links
        kept_links = Counter(list_field_links(updated[name]) if can_hold_edges(updated.get(name)) else ())
        if added_links or next(view.get(list(old_links - kept_links)), None) is not None:
            raise EdgeFieldChanged(field=name, where=f"vertex {vertex.rid}")


def plan_detachment(links_by_vertex: Mapping[RID, Sequence[RID]], view: DatabaseView) -> list[RecordWrite]:
    """Return writes that remove the given links from each vertex, and delete the linked edges. No vertex is read."""
    schema = view.schema
    edge_rids = dict.fromkeys(link for links in links_by_vertex.values() for link in links if is_edge(link, schema))
    writes = [
        RecordWrite(edge.rid, edge.version, None, read_fields=Document(get_ends(edge.document())))
        for edge in view.get(list(edge_rids))
    ]
    # Unlink the deleted edges explicitly too, because a broken edge may not point back to the vertex that lists it.
    return writes + [RecordWrite.unlink(vertex, links) for vertex, links in links_by_vertex.items() if links]


class RemovedLinks:
    """Counts the links that a statement has removed from each vertex.

    These removals bump the versions of vertices that the statement has yet to delete. It must not mistake them for
    changes by other writers, because a condition such as `out().size() > 0` refers to the state before the statement.
    """

    def __init__(self) -> None:
        self._counts: Counter[RID] = Counter()

    def add_writes(self, writes: Sequence[RecordWrite], schema: Schema) -> None:
        """Count the links that a successfully applied batch removed."""
        # Pairs of a vertex and the link that it lost.
        removals: set[tuple[RID, RID]] = set()
        for write in writes:
            removals.update((write.rid, link) for link in write.unlinked)
            removals.update((link, write.rid) for link in write.unlinked if is_vertex(link, schema))
            if is_edge(write.rid, schema):
                removals.update((end, write.rid) for end in get_ends(write.read_fields or {}).values())
        self._counts.update(vertex for vertex, _ in removals)

    def accounts_for_change(self, old: RecordRow, new: RecordRow, schema: Schema) -> bool:
        """Return whether the removals account for the whole difference between two states of a record."""
        if old.rid not in self._counts:
            return False
        old_links = set(list_edge_links(old.document, schema))
        new_links = set(list_edge_links(new.document, schema))
        if not new_links <= old_links or len(old_links - new_links) > self._counts[old.rid]:
            return False
        # Compare the encoded documents, because NaN does not equal itself.
        no_edges = dict.fromkeys(select_edge_fields(old.document, schema))
        return encode_document(old.document | no_edges) == encode_document(new.document | no_edges)
