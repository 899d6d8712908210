"""The graph: functions that follow edges, such as out() and inE(), and consistent changes of edges and vertices.

A vertex lists its outgoing edges in `out_<class of the edge>`, and its incoming edges in `in_<class of the edge>`. An
edge is a record with the links `out` and `in`. A lightweight edge has no record: the bag links directly to the other
vertex. A field such as `in_stock` is an ordinary field if it holds no links, or if the record is not a vertex.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from quiesce.errors import UnfitValue, UnknownRecord
from quiesce.records import RID, Document, LinkBag, LinkList, LinkSet, Record, create, delete, update
from quiesce.sql.catalog import Catalog
from quiesce.sql.conversion import is_collection
from quiesce.sql.link_cache import LinkCache
from quiesce.sql.rows import RecordRow
from quiesce.unicode import to_lower_case
from quiesce.v1.record_pb2 import Operation

GraphFunction = Callable[[Any, Sequence[str], LinkCache, Catalog], Any]


def find_edge_fields(document: Document, direction: str, labels: Sequence[str], catalog: Catalog) -> list[str]:
    """Return the fields of a record that hold its edges in one direction. Only vertices have such fields.

    Without labels, edges of all classes count.
    """
    if to_lower_case(document.class_name or "") not in catalog.get_subclass_names("V"):
        return []
    prefix = f"{direction}_"
    field_names = [name for name, value in document.items() if name.startswith(prefix) and can_hold_edges(value)]
    if not labels:
        return field_names
    edge_classes = {to_lower_case(label) for label in labels}.union(
        *(catalog.get_subclass_names(label) for label in labels)
    )
    return [name for name in field_names if (to_lower_case(name[len(prefix) :]) or "e") in edge_classes]


def can_hold_edges(value: object) -> bool:
    """Return whether a value is a link, or a collection that contains nothing but links."""
    if isinstance(value, RID | LinkBag | LinkList | LinkSet):
        return True
    return is_collection(value) and all(isinstance(item, RID) for item in value)  # type: ignore[attr-defined]


def _resolve_records(value: Any, links: LinkCache) -> Iterator[RecordRow]:
    """Yield the record that a value is or links to, or the records that a collection links to."""
    if isinstance(value, RecordRow):
        yield value
    elif isinstance(value, RID):
        record = links.get(value)
        if record is not None:
            yield record
    elif is_collection(value):
        for record in links.get_all(item for item in value if isinstance(item, RID)):
            if record is not None:
                yield record


def _make_edges_function(directions: Sequence[str]) -> GraphFunction:
    def find_edges(value: Any, labels: Sequence[str], links: LinkCache, catalog: Catalog) -> LinkList:
        edge_rids = LinkList()
        for vertex in _resolve_records(value, links):
            for direction in directions:
                for name in find_edge_fields(vertex.document, direction, labels, catalog):
                    edge_rids.extend(link for link in _list_links(vertex.document[name]) if link is not None)
        return edge_rids

    return find_edges


def _make_neighbors_function(directions: Sequence[str]) -> GraphFunction:
    def find_neighbors(value: Any, labels: Sequence[str], links: LinkCache, catalog: Catalog) -> LinkList:
        neighbor_rids = LinkList()
        for vertex in _resolve_records(value, links):
            for direction in directions:
                opposite = "in" if direction == "out" else "out"
                for name in find_edge_fields(vertex.document, direction, labels, catalog):
                    neighbor_rids.extend(_find_opposite_vertices(_list_links(vertex.document[name]), opposite, links))
        return neighbor_rids

    return find_neighbors


def _find_opposite_vertices(bag: Sequence[RID], direction: str, links: LinkCache) -> Iterator[RID]:
    for rid, edge in zip(bag, links.get_all(bag), strict=True):
        if edge is None:
            continue
        end = edge.get(direction)
        # A record without this link is not an edge. It is the other vertex of a lightweight edge.
        yield end if isinstance(end, RID) else rid


def _make_endpoints_function(directions: Sequence[str]) -> GraphFunction:
    def find_endpoints(value: Any, _labels: Sequence[str], links: LinkCache, _catalog: Catalog) -> Any:
        endpoints = [
            end
            for edge in _resolve_records(value, links)
            for direction in directions
            if isinstance(end := edge.get(direction), RID)
        ]
        if len(directions) == 1 and not is_collection(value):
            return endpoints[0] if endpoints else None
        return LinkList(endpoints)

    return find_endpoints


def _list_links(value: Any) -> list[RID]:
    if isinstance(value, RID):
        return [value]
    return [item for item in value if isinstance(item, RID)] if is_collection(value) else []


GRAPH_FUNCTIONS: dict[str, GraphFunction] = {
    "out": _make_neighbors_function(["out"]),
    "in": _make_neighbors_function(["in"]),
    "both": _make_neighbors_function(["out", "in"]),
    "oute": _make_edges_function(["out"]),
    "ine": _make_edges_function(["in"]),
    "bothe": _make_edges_function(["out", "in"]),
    "outv": _make_endpoints_function(["out"]),
    "inv": _make_endpoints_function(["in"]),
    "bothv": _make_endpoints_function(["out", "in"]),
}


class GraphTransaction:
    """The records of one transaction: as they were read, and with their changes."""

    def __init__(self, fetch: Callable[[Sequence[RID]], Iterable[Record]], catalog: Catalog) -> None:
        self._fetch = fetch
        self._catalog = catalog
        self._read_set: dict[RID, RecordRow | None] = {}
        self._documents: dict[RID, Document] = {}
        self._deleted: dict[RID, None] = {}
        self.created: list[tuple[RID, Document]] = []

    def read_records(self, rids: Iterable[RID]) -> list[RecordRow]:
        """Return the records that exist. Ids without a record are skipped."""
        unique_rids = list(dict.fromkeys(rids))
        missing = [rid for rid in unique_rids if rid not in self._read_set]
        if missing:
            self._read_set.update(dict.fromkeys(missing))
            self._read_set.update({record.rid: RecordRow.from_record(record) for record in self._fetch(missing)})
        return [record for rid in unique_rids if (record := self._read_set[rid]) is not None]

    def build_operations(self) -> list[Operation]:
        """Return the operations of the transaction.

        The node refuses them if one of the records has changed since it was read.
        """
        changes = []
        for rid, document in self._documents.items():
            record = self._read_set[rid]
            if rid not in self._deleted and record is not None:
                changes.append(update(rid, document, expected_version=record.version))
        for rid in self._deleted:
            record = self._read_set[rid]
            if record is not None:
                changes.append(delete(rid, expected_version=record.version))
        creations = [create(document, cluster=rid.cluster, position=rid.position) for rid, document in self.created]
        return [*creations, *changes]

    # --- edges

    def create_edge(self, rid: RID, document: Document, source: RID, destination: RID) -> None:
        """Add an edge with a given id, and list it in both of its vertices.

        Raises:
            UnknownRecord: one of the vertices does not exist.
            UnfitValue: one of the records is not a vertex.
        """
        label = "" if document.class_name == "E" else document.class_name
        for end, name in ((source, f"out_{label}"), (destination, f"in_{label}")):
            vertex = self._get_vertex_for_update(end)
            bag = vertex.get(name)
            if bag is None:
                vertex[name] = LinkBag([rid])
            elif not can_hold_edges(bag):
                raise UnfitValue(
                    detail=f"an edge of class `{document.class_name}` needs the field `{name}` of {end}, which holds "
                    "another value"
                )
            elif isinstance(bag, RID):
                vertex[name] = LinkBag([bag, rid])
            elif isinstance(bag, set):
                # OrientDB before 1.7 stored edges in sets.
                bag.add(rid)
            else:
                bag.append(rid)
        class_name = document.class_name
        fields = {name: value for name, value in document.items() if name != "@class"}
        self.created.append((rid, Document({"@class": class_name, "out": source, "in": destination, **fields})))

    def _get_vertex_for_update(self, rid: RID) -> Document:
        if rid not in self._documents:
            records = self.read_records([rid])
            if not records:
                raise UnknownRecord(rid=rid, database=self._catalog.name)
            class_name = records[0].class_name
            if class_name is None or not self._catalog.is_subclass(class_name, "V"):
                raise UnfitValue(detail=f"{rid} is of class `{class_name or 'none'}`, which is not a vertex class")
            self._documents[rid] = copy.deepcopy(records[0].document)
        return self._documents[rid]

    def delete_edges(self, edges: Sequence[RecordRow]) -> None:
        """Delete edges, and remove them from the lists of both of their vertices."""
        self._read_set.update({edge.rid: edge for edge in edges})
        ends = [(edge, direction, edge.get(direction)) for edge in edges for direction in ("out", "in")]
        existing_rids = {vertex.rid for vertex in self.read_records(end for _, _, end in ends if isinstance(end, RID))}
        for edge, direction, end in ends:
            if end in existing_rids and end not in self._deleted:
                self._unlink_edge(end, direction, edge.rid)
        self._deleted.update(dict.fromkeys(edge.rid for edge in edges))

    def _unlink_edge(self, vertex: RID, direction: str, edge: RID) -> None:
        record = self._read_set[vertex]
        if record is None:
            return
        document = self._documents.setdefault(vertex, copy.deepcopy(record.document))
        for name in find_edge_fields(document, direction, (), self._catalog):
            bag = document[name]
            if isinstance(bag, RID) and bag == edge:
                document[name] = LinkBag()
            elif isinstance(bag, list) and edge in bag:
                bag[:] = [link for link in bag if link != edge]
            elif isinstance(bag, set):
                bag.discard(edge)

    def delete_vertex(self, vertex: RecordRow) -> None:
        """Delete a vertex and all of its edges."""
        self._read_set[vertex.rid] = vertex
        linked_rids = [
            link
            for direction in ("out", "in")
            for name in find_edge_fields(vertex.document, direction, (), self._catalog)
            for link in _list_links(vertex.document[name])
        ]
        records = self.read_records(linked_rids)
        edges = [record for record in records if self._is_instance_of(record, "E")]
        # A linked vertex is the other vertex of a lightweight edge. It also links to this vertex.
        neighbours = [record for record in records if self._is_instance_of(record, "V") and record.rid != vertex.rid]
        self.delete_edges(edges)
        for neighbour in neighbours:
            for direction in ("out", "in"):
                self._unlink_edge(neighbour.rid, direction, vertex.rid)
        self._deleted[vertex.rid] = None

    def _is_instance_of(self, record: RecordRow, parent: str) -> bool:
        return record.class_name is not None and self._catalog.is_subclass(record.class_name, parent)
