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
from quiesce.sql.linked_records import Links
from quiesce.sql.rows import RecordRow
from quiesce.sql.values import is_collection
from quiesce.unicode import lower_case
from quiesce.v1.record_pb2 import Operation

Step = Callable[[Any, Sequence[str], Links, Catalog], Any]


def edge_fields(document: Document, direction: str, labels: Sequence[str], catalog: Catalog) -> list[str]:
    """Return the fields of a record that hold its edges in one direction. Only vertices have such fields.

    Without labels, edges of all classes count.
    """
    if lower_case(document.class_name or "") not in catalog.family("V"):
        return []
    prefix = f"{direction}_"
    found = [name for name, value in document.items() if name.startswith(prefix) and can_hold_edges(value)]
    if not labels:
        return found
    wanted = {lower_case(label) for label in labels}.union(*(catalog.family(label) for label in labels))
    return [name for name in found if (lower_case(name[len(prefix) :]) or "e") in wanted]


def can_hold_edges(value: object) -> bool:
    """Return whether a value is a link, or a collection that contains nothing but links."""
    if isinstance(value, RID | LinkBag | LinkList | LinkSet):
        return True
    return is_collection(value) and all(isinstance(item, RID) for item in value)  # type: ignore[attr-defined]


def _each(value: Any, links: Links) -> Iterator[RecordRow]:
    """Yield the record that a value is or links to, or the records that a collection links to."""
    if isinstance(value, RecordRow):
        yield value
    elif isinstance(value, RID):
        found = links.get(value)
        if found is not None:
            yield found
    elif is_collection(value):
        for found in links.get_all(item for item in value if isinstance(item, RID)):
            if found is not None:
                yield found


def _edges(directions: Sequence[str]) -> Step:
    def step(value: Any, labels: Sequence[str], links: Links, catalog: Catalog) -> LinkList:
        found = LinkList()
        for vertex in _each(value, links):
            for direction in directions:
                for name in edge_fields(vertex.document, direction, labels, catalog):
                    found.extend(link for link in _bag(vertex.document[name]) if link is not None)
        return found

    return step


def _vertices(directions: Sequence[str]) -> Step:
    def step(value: Any, labels: Sequence[str], links: Links, catalog: Catalog) -> LinkList:
        found = LinkList()
        for vertex in _each(value, links):
            for direction in directions:
                other = "in" if direction == "out" else "out"
                for name in edge_fields(vertex.document, direction, labels, catalog):
                    found.extend(_other_ends(_bag(vertex.document[name]), other, links))
        return found

    return step


def _other_ends(bag: Sequence[RID], other: str, links: Links) -> Iterator[RID]:
    for rid, edge in zip(bag, links.get_all(bag), strict=True):
        if edge is None:
            continue
        end = edge.get(other)
        # A record without this link is not an edge. It is the other vertex of a lightweight edge.
        yield end if isinstance(end, RID) else rid


def _ends(directions: Sequence[str]) -> Step:
    def step(value: Any, _labels: Sequence[str], links: Links, _catalog: Catalog) -> Any:
        found = [
            end
            for edge in _each(value, links)
            for direction in directions
            if isinstance(end := edge.get(direction), RID)
        ]
        if len(directions) == 1 and not is_collection(value):
            return found[0] if found else None
        return LinkList(found)

    return step


def _bag(value: Any) -> list[RID]:
    if isinstance(value, RID):
        return [value]
    return [item for item in value if isinstance(item, RID)] if is_collection(value) else []


GRAPH_FUNCTIONS: dict[str, Step] = {
    "out": _vertices(["out"]),
    "in": _vertices(["in"]),
    "both": _vertices(["out", "in"]),
    "oute": _edges(["out"]),
    "ine": _edges(["in"]),
    "bothe": _edges(["out", "in"]),
    "outv": _ends(["out"]),
    "inv": _ends(["in"]),
    "bothv": _ends(["out", "in"]),
}


class GraphChange:
    """The records of one transaction: as they were read, and with their changes."""

    def __init__(self, fetch: Callable[[Sequence[RID]], Iterable[Record]], catalog: Catalog) -> None:
        self._fetch = fetch
        self._catalog = catalog
        self._found: dict[RID, RecordRow | None] = {}
        self._documents: dict[RID, Document] = {}
        self._deleted: dict[RID, None] = {}
        self.created: list[tuple[RID, Document]] = []

    def read(self, rids: Iterable[RID]) -> list[RecordRow]:
        """Return the records that exist. Ids without a record are skipped."""
        wanted = list(dict.fromkeys(rids))
        missing = [rid for rid in wanted if rid not in self._found]
        if missing:
            self._found.update(dict.fromkeys(missing))
            self._found.update({record.rid: RecordRow.of(record) for record in self._fetch(missing)})
        return [found for rid in wanted if (found := self._found[rid]) is not None]

    def operations(self) -> list[Operation]:
        """Return the operations of the transaction.

        The node refuses them if one of the records has changed since it was read.
        """
        changes = []
        for rid, document in self._documents.items():
            found = self._found[rid]
            if rid not in self._deleted and found is not None:
                changes.append(update(rid, document, expected_version=found.version))
        for rid in self._deleted:
            found = self._found[rid]
            if found is not None:
                changes.append(delete(rid, expected_version=found.version))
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
            vertex = self._document(end)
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
        own = {name: value for name, value in document.items() if name != "@class"}
        self.created.append((rid, Document({"@class": class_name, "out": source, "in": destination, **own})))

    def _document(self, rid: RID) -> Document:
        if rid not in self._documents:
            found = self.read([rid])
            if not found:
                raise UnknownRecord(rid=rid, database=self._catalog.name)
            class_name = found[0].class_name
            if class_name is None or not self._catalog.is_a(class_name, "V"):
                raise UnfitValue(detail=f"{rid} is of class `{class_name or 'none'}`, which is not a vertex class")
            self._documents[rid] = copy.deepcopy(found[0].document)
        return self._documents[rid]

    def delete_edges(self, edges: Sequence[RecordRow]) -> None:
        """Delete edges, and remove them from the lists of both of their vertices."""
        self._found.update({edge.rid: edge for edge in edges})
        ends = [(edge, direction, edge.get(direction)) for edge in edges for direction in ("out", "in")]
        there = {found.rid for found in self.read(end for _, _, end in ends if isinstance(end, RID))}
        for edge, direction, end in ends:
            if end in there and end not in self._deleted:
                self._forget(end, direction, edge.rid)
        self._deleted.update(dict.fromkeys(edge.rid for edge in edges))

    def _forget(self, vertex: RID, direction: str, edge: RID) -> None:
        found = self._found[vertex]
        if found is None:
            return
        document = self._documents.setdefault(vertex, copy.deepcopy(found.document))
        for name in edge_fields(document, direction, (), self._catalog):
            bag = document[name]
            if isinstance(bag, RID) and bag == edge:
                document[name] = LinkBag()
            elif isinstance(bag, list) and edge in bag:
                bag[:] = [link for link in bag if link != edge]
            elif isinstance(bag, set):
                bag.discard(edge)

    def delete_vertex(self, vertex: RecordRow) -> None:
        """Delete a vertex and all of its edges."""
        self._found[vertex.rid] = vertex
        named = [
            link
            for direction in ("out", "in")
            for name in edge_fields(vertex.document, direction, (), self._catalog)
            for link in _bag(vertex.document[name])
        ]
        records = self.read(named)
        edges = [record for record in records if self._is_a(record, "E")]
        # A linked vertex is the other vertex of a lightweight edge. It also links to this vertex.
        neighbours = [record for record in records if self._is_a(record, "V") and record.rid != vertex.rid]
        self.delete_edges(edges)
        for neighbour in neighbours:
            for direction in ("out", "in"):
                self._forget(neighbour.rid, direction, vertex.rid)
        self._deleted[vertex.rid] = None

    def _is_a(self, record: RecordRow, parent: str) -> bool:
        return record.class_name is not None and self._catalog.is_a(record.class_name, parent)
