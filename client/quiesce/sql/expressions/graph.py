"""Graph functions, such as out() and inE(), which follow edges.

A vertex lists its outgoing edges in `out_<class of the edge>`, and its incoming edges in `in_<class of the edge>`. An
edge is a record with the links `out` and `in`. A lightweight edge has no record: the bag links directly to the other
vertex. A field such as `in_stock` is an ordinary field if it holds no links, or if the record is not a vertex.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from quiesce.records import RID, Document, LinkBag, LinkList, LinkSet
from quiesce.records.schema import Schema
from quiesce.sql.expressions.conversion import is_collection, list_items
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.rows import ITEM_BYTES, RecordRow, check_computed_size
from quiesce.unicode import to_lower_case

type GraphFunction = Callable[[Any, Sequence[str], LinkCache, Schema], Any]


def find_edge_fields(document: Document, direction: str, labels: Sequence[str], schema: Schema) -> list[str]:
    """Return the names of the fields that hold a vertex's edges in one direction. Other records have none.

    `labels` restricts the result to these edge classes and their subclasses. If it is empty, all classes match.
    """
    names = _select_edge_names(document, direction, labels, schema)
    return [name for name in names if can_hold_edges(document[name])]


def iterate_edge_links(
    vertex: RecordRow, direction: str, labels: Sequence[str], schema: Schema, *, streaming: bool = False
) -> Iterator[RID]:
    """Yield the links in a vertex's edge fields, which are selected as in `find_edge_fields`.

    With `streaming`, links are decoded on demand. Otherwise the whole field is decoded, and cached in the row.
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
    # Edges of the base class E are stored in `out_` and `in_`, without a class name.
    return [name for name in field_names if (to_lower_case(name[len(prefix) :]) or "e") in edge_classes]


def can_hold_edges(value: object) -> bool:
    """Return whether a value is a link, or a collection that contains nothing but links."""
    if isinstance(value, RID | LinkBag | LinkList | LinkSet):
        return True
    return is_collection(value) and all(isinstance(item, RID) for item in value)  # type: ignore[attr-defined]


def unwrap_map(value: Any) -> Any:
    """Return a map's values, because graph functions apply to them. Return any other value unchanged."""
    return list(value.values()) if isinstance(value, dict) and not isinstance(value, Document) else value


def resolve_records(value: Any, links: LinkCache) -> Iterator[RecordRow]:
    """Resolve a record, a link or a collection of links to records. Dangling links are skipped."""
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
                neighbor_rids.extend(get_neighbor(edge, direction) for edge in resolve_records(bag, links))
            check_computed_size(ITEM_BYTES * len(neighbor_rids))
        return neighbor_rids

    return list_neighbors


def get_neighbor(edge: RecordRow, direction: str) -> RID:
    """Return the vertex that is reached by following an edge in the given direction."""
    end = edge.get("in" if direction == "out" else "out")
    # A record without this link is not an edge. It is the other vertex of a lightweight edge.
    return end if isinstance(end, RID) else edge.rid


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


# The functions that apply to a vertex, with the edge directions that they follow.
NEIGHBOR_DIRECTIONS = {"out": ["out"], "in": ["in"], "both": ["out", "in"]}
EDGE_DIRECTIONS = {"oute": ["out"], "ine": ["in"], "bothe": ["out", "in"]}
GRAPH_FUNCTIONS: dict[str, GraphFunction] = {
    **{name: _make_neighbors_function(directions) for name, directions in NEIGHBOR_DIRECTIONS.items()},
    **{name: _make_edges_function(directions) for name, directions in EDGE_DIRECTIONS.items()},
    "outv": _make_endpoints_function(["out"]),
    "inv": _make_endpoints_function(["in"]),
    "bothv": _make_endpoints_function(["out", "in"]),
}
