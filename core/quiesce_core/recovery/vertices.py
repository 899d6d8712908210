"""Recognises and edits vertices and edges during a recovery. This module does no I/O.

A *bag* is a vertex field that lists the edges of one class and direction, such as `out_Knows`: see
`sql.expressions.graph`. A regular edge is a record whose `out` and `in` fields link to its two *ends*. A *lightweight*
edge has no record, so the bags of its ends list each other directly.

A recovery merges bags link by link. It compares and replaces every other field as a whole.
"""

from collections import Counter
from typing import Any

from quiesce.records import RID, LinkBag, LinkList, LinkSet, RawRecord, RecordKind, encode_document
from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES, MAX_CLUSTER_ID, MAX_POSITION
from quiesce.sql.expressions.graph import can_hold_edges
from quiesce.sql.reads.traversal import find_links
from quiesce.unicode import to_lower_case
from quiesce.v1.records_pb2 import VertexMerge
from quiesce_core.recovery.fields import StoredField, list_different_fields, split_body

OPPOSITE_DIRECTIONS = {"out": "in", "in": "out"}

# The custom field that marks a class which an undo has renamed, and holds the class's original name. The bags of the
# vertices are still named after the original name.
ORIGINAL_NAME_FIELD = "quiesce.originalName"


class GraphSchema:
    """Classifies records as vertices and edges, using the union of several schema versions of one database."""

    def __init__(self, *schemas: Schema) -> None:
        self.vertex_clusters: set[int] = set()
        # For each record cluster of edges, the label in its bag names: `Knows` in `out_Knows`, and empty for class E.
        self.edge_labels: dict[int, str] = {}
        self._known_labels = {""}
        for schema in schemas:
            self.add_schema(schema)

    def add_schema(self, schema: Schema) -> None:
        """Add the vertex and edge classes of another schema version."""
        self.vertex_clusters.update(schema.list_cluster_ids("V"))
        self._known_labels |= schema.get_subclass_names("E")
        for cluster in schema.list_cluster_ids("E"):
            owner = schema.owners[cluster]
            class_name = owner.custom_fields.get(ORIGINAL_NAME_FIELD, owner.name)
            self._known_labels.add(to_lower_case(class_name))
            self.edge_labels[cluster] = "" if class_name == "E" else class_name

    def is_vertex(self, record: RawRecord) -> bool:
        """Return whether a record is a vertex."""
        return record.rid.cluster in self.vertex_clusters and record.kind is RecordKind.DOCUMENT

    def is_edge(self, rid: RID) -> bool:
        """Return whether an id belongs to an edge class."""
        return rid.cluster in self.edge_labels

    def is_bag(self, name: str, value: object) -> bool:
        """Return whether a vertex field lists edges. `in_charge` qualifies only if `charge` is an edge class."""
        direction, separator, label = name.partition("_")
        if not separator or direction not in OPPOSITE_DIRECTIONS:
            return False
        return to_lower_case(label) in self._known_labels and can_hold_edges(value)

    def find_ends(self, record: RawRecord) -> dict[str, RID]:
        """Return the ends of an edge, keyed by `out` and `in`. The result is empty for any other record."""
        if not self.is_edge(record.rid) or record.kind is RecordKind.BLOB:
            return {}
        return {name: end for name in OPPOSITE_DIRECTIONS if isinstance(end := record.get(name), RID)}

    def may_differ_in_bags(self, before: RawRecord | None, after: RawRecord | None) -> bool:
        """Return False if two versions of a record certainly list the same edges. This does not decode their bags."""
        return self._read_edge_fields(before) != self._read_edge_fields(after)

    def _read_edge_fields(self, record: RawRecord | None) -> dict[str, StoredField | None]:
        if record is None or not self.is_vertex(record):
            return {}
        fields = split_body(record.body)
        return {name: fields.get(name) for name in fields.values if name.startswith(EDGE_FIELD_PREFIXES)}

    def list_differences(self, before: RawRecord, after: RawRecord) -> list[str]:
        """Return the names of the fields that differ between two versions of a record, ignoring bags."""
        names = list_different_fields(before, after)
        if not self.is_vertex(before):
            return names

        def is_bag_in_both(name: str) -> bool:
            return all(self.is_bag(name, record[name]) for record in (before, after) if name in record)

        return [name for name in names if not (name.startswith(EDGE_FIELD_PREFIXES) and is_bag_in_both(name))]


def is_record_id(link: RID) -> bool:
    """Return whether a record can have this id. OrientDB writes `#-1:-1` for a link without a target."""
    cluster, position = link.parts
    return 0 <= cluster <= MAX_CLUSTER_ID and 0 <= position <= MAX_POSITION


def may_have_links(record: RawRecord) -> bool:
    """Return False if a record certainly has no links. This does not decode the record."""
    return record.kind is RecordKind.DOCUMENT and b"#" in record.body


def list_link_targets(record: RawRecord) -> list[RID]:
    """Return the ids that a record links to, in any field and at any depth."""
    if not may_have_links(record):
        return []
    return list(filter(is_record_id, find_links(record.document())))


class MutableVertex:
    """A vertex whose bags can be edited. All other fields are preserved byte for byte."""

    def __init__(self, record: RawRecord, graph: GraphSchema) -> None:
        self._body = record.body
        self._document = document = record.document()
        self.bag_types = {name: type(value) for name, value in document.items() if graph.is_bag(name, value)}
        # The links as stored in the body, in their original order.
        self.stored_bags = {name: _list_bag_links(document[name]) for name in self.bag_types}
        # The edited state: the number of occurrences of each link in each bag.
        self.bags = {name: Counter(links) for name, links in self.stored_bags.items()}

    def accepts_links(self, name: str) -> bool:
        """Return whether a field is a bag, or can become one."""
        return name in self.bags or self._document.get(name) is None

    def count_links(self, name: str, target: RID) -> int:
        """Return how many times a bag lists `target`."""
        return self.bags[name][target] if name in self.bags else 0

    def find_bag(self, direction: str, edge: RID) -> str | None:
        """Return the name of a bag of this direction that lists the edge, or None."""
        return next((name for name, bag in self.bags.items() if edge in bag and name.startswith(f"{direction}_")), None)

    def set_link_count(self, name: str, target: RID, count: int) -> None:
        """Make a bag list `target` exactly `count` times."""
        bag = self.bags.setdefault(name, Counter())
        bag[target] = count
        if not count:
            del bag[target]

    def replace_bags(self, other: MutableVertex | None) -> None:
        """Take over the bags of another version of this vertex. If `other` is None, empty all bags."""
        self.bags = {name: Counter() for name in self.bags}
        if other is not None:
            self.bags.update(other.bags)
            self.bag_types = {**other.bag_types, **self.bag_types}

    def encode_without_bags(self, stored: MutableVertex) -> bytes:
        """Return the body without bags, for an update of `stored`.

        An untyped `[]` stays in the body, because the node would not preserve it.
        """
        bag_types = (*self.bag_types.items(), *stored.bag_types.items())
        typed_names = {name for name, bag_type in bag_types if bag_type in (RID, LinkBag, LinkList, LinkSet)}
        names = typed_names.intersection(self.bags)
        return split_body(self._body).encode_with(dict.fromkeys(names))

    def encode(self, model: MutableVertex | None) -> bytes:
        """Return the record body with the edited bags (edge lists).

        `model` is the version of the vertex to imitate, by default this vertex before the edits. A changed bag gets
        the type and link order that it has in `model`, and any additional links come last. A bag that becomes empty
        is removed unless it exists in `model`.
        """
        model = model or self
        changed_bags = {}
        for name, bag in self.bags.items():
            if name in self.stored_bags and bag == Counter(self.stored_bags[name]):
                continue
            links = _order_links(bag, preferred_order=model.stored_bags.get(name, []))
            bag_type = model.bag_types.get(name) or self.bag_types.get(name)
            changed_bags[name] = _build_bag(bag_type, links)
        removed_names = {name for name in changed_bags if not self.bags[name] and name not in model.bag_types}
        return _replace_bags(self._body, changed_bags, removed_names) if changed_bags else self._body


def build_link_merge(before: MutableVertex, after: MutableVertex) -> VertexMerge | None:
    """Return a merge operation that turns the bags (edge lists) of `before` into the bags of `after`.

    A merge lists only the changed links, so it preserves concurrent changes to other links. Returns None if a changed
    link must occur more than once (parallel lightweight edges), which a merge cannot express.
    """
    changed_links: set[tuple[str, RID]] = set()
    for name in before.bags.keys() | after.bags.keys():
        old_counts = before.bags.get(name, Counter())
        new_counts = after.bags.get(name, Counter())
        changed_links.update((name, target) for target, _ in old_counts.items() ^ new_counts.items())

    merge = VertexMerge()
    for name, target in sorted(changed_links):
        # Always remove the link first, so that the result is the same if another client added it in the meantime.
        merge.removed.add(field=name, target=target.to_proto())
        direction = name.partition("_")[0]
        for bag_name, bag in after.bags.items():
            if bag_name.startswith(direction) and target in bag:
                if bag[target] > 1:
                    return None
                merge.added.add(field=bag_name, target=target.to_proto())
    return merge


def _order_links(bag: Counter[RID], preferred_order: list[RID]) -> list[RID]:
    """Return the links of a bag in the preferred order, followed by the links that this order does not include."""
    unplaced = bag.copy()
    links = []
    for link in preferred_order:
        if unplaced[link] > 0:
            unplaced[link] -= 1
            links.append(link)
    links += unplaced.elements()
    return links


def _list_bag_links(value: Any) -> list[RID]:
    # Searching a value for nested links is slow, and a LINKBAG contains only links and nulls.
    links = filter(None, value) if isinstance(value, LinkBag) else find_links(value)
    return list(filter(is_record_id, links))


def _build_bag(bag_type: type | None, links: list[RID]) -> object:
    # OrientDB before 1.7 stored edges in sets, and a single edge as a link.
    if bag_type is RID and len(links) == 1:
        return links[0]
    if bag_type is LinkSet and len(set(links)) == len(links):
        return LinkSet(links)
    return LinkList(links) if bag_type is LinkList else LinkBag(links)


def _replace_bags(body: bytes, bags: dict[str, object], removed_names: set[str]) -> bytes:
    encoded_bags = split_body(encode_document(bags))
    return split_body(body).encode_with(
        {name: None if name in removed_names else encoded_bags.get(name) for name in bags}
    )
