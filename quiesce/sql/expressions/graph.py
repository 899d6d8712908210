"""The graph: functions that follow edges, such as out() and inE(), and consistent changes of edges and vertices.

A vertex lists its outgoing edges in `out_<class of the edge>`, and its incoming edges in `in_<class of the edge>`. An
edge is a record with the links `out` and `in`. A lightweight edge has no record: the bag links directly to the other
vertex. A field such as `in_stock` is an ordinary field if it holds no links, or if the record is not a vertex.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from quiesce.errors import BatchTooLarge, UnfitValue, UnknownRecord
from quiesce.limits import BATCH_BYTES
from quiesce.records import RID, Document, LinkBag, LinkList, LinkSet
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseView
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import ITEM_BYTES, RecordRow, check_computed_size
from quiesce.unicode import to_lower_case

GraphFunction = Callable[[Any, Sequence[str], LinkCache, Schema], Any]


def find_edge_fields(document: Document, direction: str, labels: Sequence[str], schema: Schema) -> list[str]:
    """Return the fields of a record that hold its edges in one direction. Only vertices have such fields.

    Without labels, edges of all classes count.
    """
    names = _select_edge_names(document, direction, labels, schema)
    return [name for name in names if can_hold_edges(document[name])]


def iterate_edge_links(
    vertex: RecordRow, direction: str, labels: Sequence[str], schema: Schema, *, streaming: bool = False
) -> Iterator[RID]:
    """Yield the links in the fields that `find_edge_fields` names.

    With `streaming`, they are decoded only as far as they are read. Otherwise the row keeps them for its next use.
    """
    for name in _select_edge_names(vertex, direction, labels, schema):
        if streaming and (links := vertex.stream_links(name)) is not None:
            yield from links
        elif can_hold_edges(value := vertex.get(name)):
            yield from _list_links(value)


def _select_edge_names(
    record: Document | RecordRow, direction: str, labels: Sequence[str], schema: Schema
) -> list[str]:
    if to_lower_case(record.class_name or "") not in schema.get_subclass_names("V"):
        return []
    prefix = f"{direction}_"
    field_names = [name for name in record if name.startswith(prefix)]
    if not labels:
        return field_names
    edge_classes = {to_lower_case(label) for label in labels}.union(
        *(schema.get_subclass_names(label) for label in labels)
    )
    return [name for name in field_names if (to_lower_case(name[len(prefix) :]) or "e") in edge_classes]


def can_hold_edges(value: object) -> bool:
    """Return whether a value is a link, or a collection that contains nothing but links."""
    if isinstance(value, RID | LinkBag | LinkList | LinkSet):
        return True
    return is_collection(value) and all(isinstance(item, RID) for item in value)  # type: ignore[attr-defined]


def unwrap_map(value: Any) -> Any:
    """Return the values of a map, to which a graph function applies. Return any other value as it is."""
    return list(value.values()) if isinstance(value, dict) and not isinstance(value, Document) else value


def resolve_records(value: Any, links: LinkCache) -> Iterator[RecordRow]:
    """Yield the record that a value is or links to, or the records that a collection links to."""
    if isinstance(value, RecordRow):
        yield value
    elif isinstance(value, RID):
        record = links.get(value)
        if record is not None:
            yield record
    elif is_collection(value):
        for rid in links.prefetch(_list_links(value)):
            if (record := links.get(rid)) is not None:
                yield record


def _make_edges_function(directions: Sequence[str]) -> GraphFunction:
    def find_edges(value: Any, labels: Sequence[str], links: LinkCache, schema: Schema) -> LinkList:
        edge_rids = LinkList()
        for vertex in resolve_records(value, links):
            for direction in directions:
                edge_rids.extend(iterate_edge_links(vertex, direction, labels, schema))
            check_computed_size(ITEM_BYTES * len(edge_rids))
        return edge_rids

    return find_edges


def _make_neighbors_function(directions: Sequence[str]) -> GraphFunction:
    def list_neighbors(value: Any, labels: Sequence[str], links: LinkCache, schema: Schema) -> LinkList:
        neighbor_rids = LinkList()
        for vertex in resolve_records(value, links):
            for direction in directions:
                bag = list(iterate_edge_links(vertex, direction, labels, schema))
                neighbor_rids.extend(find_neighbors(bag, direction, links))
            check_computed_size(ITEM_BYTES * len(neighbor_rids))
        return neighbor_rids

    return list_neighbors


def find_neighbors(bag: Sequence[RID], direction: str, links: LinkCache) -> Iterator[RID]:
    """Yield the other end of each edge that a vertex lists in one direction."""
    opposite = "in" if direction == "out" else "out"
    for rid in links.prefetch(bag):
        if (edge := links.get(rid)) is None:
            continue
        end = edge.get(opposite)
        # A record without this link is not an edge. It is the other vertex of a lightweight edge.
        yield end if isinstance(end, RID) else rid


def _make_endpoints_function(directions: Sequence[str]) -> GraphFunction:
    def find_endpoints(value: Any, _labels: Sequence[str], links: LinkCache, _schema: Schema) -> Any:
        endpoints = [
            end
            for edge in resolve_records(value, links)
            for direction in directions
            if isinstance(end := edge.get(direction), RID)
        ]
        if is_collection(value):
            return LinkList(endpoints)
        if not endpoints:
            return None
        return endpoints[0] if len(directions) == 1 else LinkList(endpoints)

    return find_endpoints


def _list_links(value: Any) -> list[RID]:
    if isinstance(value, RID):
        return [value]
    return [item for item in list_items(value) if isinstance(item, RID)] if is_collection(value) else []


# The functions of a vertex, with the directions in which they look.
NEIGHBOR_DIRECTIONS = {"out": ["out"], "in": ["in"], "both": ["out", "in"]}
EDGE_DIRECTIONS = {"oute": ["out"], "ine": ["in"], "bothe": ["out", "in"]}
GRAPH_FUNCTIONS: dict[str, GraphFunction] = {
    **{name: _make_neighbors_function(directions) for name, directions in NEIGHBOR_DIRECTIONS.items()},
    **{name: _make_edges_function(directions) for name, directions in EDGE_DIRECTIONS.items()},
    "outv": _make_endpoints_function(["out"]),
    "inv": _make_endpoints_function(["in"]),
    "bothv": _make_endpoints_function(["out", "in"]),
}


def list_edge_links(document: Document, schema: Schema) -> list[RID]:
    """Return the edges of a vertex in both directions, and the other vertex of each lightweight edge."""
    return [
        link
        for direction in ("out", "in")
        for name in find_edge_fields(document, direction, (), schema)
        for link in _list_links(document[name])
    ]


class GraphChange:
    """The changes of edges and vertices for one write. Each vertex is read once and written once."""

    def __init__(self, view: DatabaseView) -> None:
        self._view = view
        self._schema = view.schema
        self._read_set: dict[RID, RecordRow | None] = {}
        self._vertex_bytes = 0
        # The links that each vertex gets, by the name of the field, and those that it loses, by direction.
        self._added_links: defaultdict[RID, dict[str, list[RID]]] = defaultdict(dict)
        self._removed_links: defaultdict[RID, dict[str, set[RID]]] = defaultdict(dict)
        self._deleted: dict[RID, RecordRow] = {}
        self._created: list[RecordRow] = []

    def read_records(self, rids: Iterable[RID]) -> list[RecordRow]:
        """Return the records that exist. Ids without a record are skipped.

        Raises:
            BatchTooLarge: the vertices that were read do not fit into one write. The others are not read.
        """
        unique_rids = list(dict.fromkeys(rids))
        missing = [rid for rid in unique_rids if rid not in self._read_set]
        self._read_set.update(dict.fromkeys(missing))
        for stored in self._view.get(missing):
            row = self._read_set[stored.rid] = RecordRow.from_record(stored, self._schema.time_zone)
            self._vertex_bytes += row.size if self._is_instance_of(row, "V") else 0
            if self._vertex_bytes > BATCH_BYTES:
                raise BatchTooLarge(size=self._vertex_bytes, limit=BATCH_BYTES, unit="bytes of vertices")
        return [record for rid in unique_rids if (record := self._read_set[rid]) is not None]

    def build_writes(self) -> list[RecordWrite]:
        """Return the writes: first the new edges, in order. They are refused if a record has changed since its read."""
        changed_vertices = self.read_records(
            rid for rid in (*self._added_links, *self._removed_links) if rid not in self._deleted
        )
        return [
            *(RecordWrite.store(edge, edge.document) for edge in self._created),
            *(RecordWrite.store(vertex, self._build_vertex_document(vertex)) for vertex in changed_vertices),
            *map(RecordWrite.delete, self._deleted.values()),
        ]

    def _build_vertex_document(self, vertex: RecordRow) -> Document:
        # The document of the row must not change, so each changed field gets a new collection.
        document = Document(vertex.document)
        for name, links in self._added_links.get(vertex.rid, {}).items():
            bag = document.get(name)
            # OrientDB before 1.7 stored edges in sets.
            bag_type = type(bag) if isinstance(bag, list | set) else LinkBag
            document[name] = bag_type([*(bag if isinstance(bag, list | set) else _list_links(bag)), *links])
        for direction, removed_links in self._removed_links.get(vertex.rid, {}).items():
            for name in find_edge_fields(document, direction, (), self._schema):
                bag = document[name]
                if not isinstance(bag, RID):
                    document[name] = type(bag)(link for link in bag if link not in removed_links)
                elif bag in removed_links:
                    document[name] = LinkBag()
        return document

    def create_edge(self, edge: RecordRow) -> None:
        """Add an edge with a temporary id, and list it in the vertices that its fields `out` and `in` name.

        Raises:
            UnknownRecord: one of the vertices does not exist.
            UnfitValue: one of the records is not a vertex.
        """
        label = "" if edge.class_name == "E" else edge.class_name
        for direction in ("out", "in"):
            vertex, name = self._get_vertex(edge.get(direction)), f"{direction}_{label}"
            added_links = self._added_links[vertex.rid]
            if name not in added_links and vertex.get(name) is not None and not can_hold_edges(vertex.get(name)):
                raise UnfitValue(
                    detail=f"an edge of class `{edge.class_name}` needs the field `{name}` of {vertex.rid}, which "
                    "holds another value"
                )
            added_links.setdefault(name, []).append(edge.rid)
        self._created.append(edge)

    def _get_vertex(self, rid: RID) -> RecordRow:
        records = self.read_records([rid])
        if not records:
            raise UnknownRecord(rid=rid, database=self._schema.name)
        if not self._is_instance_of(records[0], "V"):
            raise UnfitValue(
                detail=f"{rid} is of class `{records[0].class_name or 'none'}`, which is not a vertex class"
            )
        return records[0]

    def delete_edges(self, edges: Sequence[RecordRow]) -> None:
        """Delete edges, and remove them from the lists of both of their vertices."""
        for edge in edges:
            self._deleted[edge.rid] = edge
            for direction in ("out", "in"):
                if isinstance(end := edge.get(direction), RID):
                    self._remove_link(end, direction, edge.rid)

    def _remove_link(self, vertex: RID, direction: str, link: RID) -> None:
        self._removed_links[vertex].setdefault(direction, set()).add(link)

    def detach_vertex(self, vertex: RecordRow, links: Sequence[RID]) -> None:
        """Delete those edges of a vertex that are among `links`, a part of its `list_edge_links`."""
        self._read_set[vertex.rid] = vertex
        records = self.read_records(links)
        self.delete_edges([record for record in records if self._is_instance_of(record, "E")])
        # A linked vertex is the other vertex of a lightweight edge. It also links to this vertex.
        neighbor_rids = [record.rid for record in records if self._is_instance_of(record, "V")]
        for direction in ("out", "in"):
            for neighbor_rid in neighbor_rids:
                self._remove_link(neighbor_rid, direction, vertex.rid)
            for link in links:
                self._remove_link(vertex.rid, direction, link)

    def delete_vertices(self, vertices: Sequence[RecordRow]) -> None:
        """Delete vertices and all of their edges."""
        links = {vertex.rid: list_edge_links(vertex.document, self._schema) for vertex in vertices}
        self.read_records(link for vertex_links in links.values() for link in vertex_links)
        for vertex in vertices:
            self.detach_vertex(vertex, links[vertex.rid])
            self._deleted[vertex.rid] = vertex

    def _is_instance_of(self, record: RecordRow, parent: str) -> bool:
        return record.class_name is not None and self._schema.is_subclass(record.class_name, parent)
