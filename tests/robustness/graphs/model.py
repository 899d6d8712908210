"""A graph without edge fields, and the search for an order of concurrent calls that explains what the clients saw."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from quiesce import RID, Record


class Vertex(NamedTuple):
    value: int


class Edge(NamedTuple):
    class_name: str
    source: int
    target: int
    value: int


# Each record has a unique field `number`, because the test cannot predict record ids.
Graph = Mapping[int, Vertex | Edge]
# None deletes the record.
Changes = Mapping[int, Vertex | Edge | None]


@dataclass(frozen=True)
class Action:
    """One atomic call of a client.

    Attributes:
        run: makes the call. A false result means that a statement has found no record.
        effect: returns what the call changes in a graph. The call must be refused if that would break the graph.
        needs: the records without which the call must be refused.
        stale_copy: a record that the call has read earlier. The call may be refused if that record has changed since.
        checks_version: the call must be refused in that case.
    """

    text: str
    run: Callable[[], object]
    effect: Callable[[Graph], Changes]
    needs: Sequence[int] = ()
    stale_copy: int | None = None
    checks_version: bool = False


class Outcome(Enum):
    APPLIED = auto()
    # The state of the graph must justify a refusal.
    REFUSED = auto()
    # These two are accepted only while a node is killed.
    ABORTED = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, eq=False)
class Call:
    action: Action
    outcome: Outcome
    began_s: float
    ended_s: float


def build_graph(records: Mapping[RID, Record]) -> Graph:
    """Return the graph of stored records. Each edge must be listed once at each end, and nothing else may be listed."""
    graph: dict[int, Vertex | Edge] = {}
    listed = Counter[tuple[RID, str, RID]]()
    expected = Counter[tuple[RID, str, RID]]()
    for rid, record in records.items():
        assert record["number"] not in graph, f"a write was applied twice: {record}"
        if record.class_name == "Member":
            graph[record["number"]] = Vertex(record["value"])
            edge_fields = [name for name in record if name.startswith(("out_", "in_"))]
            listed.update((rid, name, link) for name in edge_fields for link in record[name])
            continue
        for direction in ("out", "in"):
            assert record.get(direction) in records, f"an edge has lost its `{direction}` end: {record}"
            expected[record[direction], f"{direction}_{record.class_name}", rid] += 1
        source = records[record["out"]]["number"]
        target = records[record["in"]]["number"]
        graph[record["number"]] = Edge(record["@class"], source, target, record["value"])
    assert listed == expected, f"missing links: {list(expected - listed)}, surplus links: {list(listed - expected)}"
    return graph


def select_edges(graph: Graph) -> dict[int, Edge]:
    return {number: record for number, record in graph.items() if isinstance(record, Edge)}


def apply_changes(graph: Graph, changes: Changes) -> Graph:
    return {number: record for number, record in {**graph, **changes}.items() if record is not None}


def is_whole(graph: Graph) -> bool:
    return all(edge.source in graph and edge.target in graph for edge in select_edges(graph).values())


def find_new_versions(graph: Graph, changes: Changes) -> set[int]:
    """Return the changed records, and the vertices that gain or lose a link."""
    numbers = set(changes)
    for number, record in changes.items():
        numbers |= {vertex for _, vertex in _list_ends(graph.get(number)) ^ _list_ends(record)}
    return numbers


def _list_ends(record: Vertex | Edge | None) -> set[tuple[str, int]]:
    return {("out", record.source), ("in", record.target)} if isinstance(record, Edge) else set()


def _list_allowed_changes(call: Call, graph: Graph, new_versions: frozenset[int]) -> list[Changes]:
    """Return what a call with this outcome can have done to the graph. An empty list: the outcome is impossible."""
    action = call.action
    is_stale = action.stale_copy in new_versions
    must_be_refused = (
        any(number not in graph for number in action.needs)
        or (is_stale and action.checks_version)
        or not is_whole(apply_changes(graph, action.effect(graph)))
    )
    if_applied = [] if must_be_refused else [action.effect(graph)]
    match call.outcome:
        case Outcome.APPLIED:
            return if_applied
        case Outcome.REFUSED:
            return [{}] if must_be_refused or is_stale else []
        case Outcome.ABORTED:
            return [{}]
        case Outcome.UNKNOWN:
            return [*if_applied, {}]


def find_serial_order(before: Graph, calls: Sequence[Call], after: Graph) -> list[Changes] | None:
    """Return the changes of the calls in an order that respects their times and outcomes, and that leads to `after`."""
    visited = set()

    def search(graph: Graph, new_versions: frozenset[int], remaining: tuple[Call, ...]) -> list[Changes] | None:
        if not remaining:
            return [] if graph == after else None
        state = (frozenset(graph.items()), new_versions, remaining)
        if state in visited:
            return None
        visited.add(state)
        for call in remaining:
            others = tuple(other for other in remaining if other is not call)
            if any(other.ended_s < call.began_s and other.outcome is not Outcome.UNKNOWN for other in others):
                continue
            for changes in _list_allowed_changes(call, graph, new_versions):
                rest = search(apply_changes(graph, changes), new_versions | find_new_versions(graph, changes), others)
                if rest is not None:
                    return [changes, *rest]
        return None

    return search(before, frozenset(), tuple(calls))
