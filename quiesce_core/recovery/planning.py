"""Decides what one write of a recovery changes. Pure: wanted and live records in, changes out.

The rules:

* A missing record is put back. A selected record that exists and differs is a conflict. Nothing is ever deleted.
* A vertex that is put back or overwritten keeps its live bags. Then its old edges are added one by one.
* An edge is added to the bags of both of its ends in the same write. So every write leaves a consistent graph.
* An edge with a missing end is omitted.

The result does not depend on how the tasks are divided into writes, if their order stays: records, edges, bag links.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from quiesce.records import RID, Record
from quiesce.v1.recovery_pb2 import (
    ON_CONFLICT_OVERWRITE,
    ON_CONFLICT_SKIP,
    RECORD_ACTION_CONFLICT,
    RECORD_ACTION_OMIT,
    RECORD_ACTION_OVERWRITE,
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_RELINK,
    RECORD_ACTION_SKIP,
    OnConflict,
    RecordAction,
)
from quiesce_core.recovery.vertices import OPPOSITE_DIRECTIONS, GraphSchema, MutableVertex, is_record_id


class WantedRecord(NamedTuple):
    """A record as it was. If it is not `selected`, an edge or a link brings it, and only if it is missing."""

    record: Record
    selected: bool


class WantedLink(NamedTuple):
    """A link that a bag had `times` times: to an edge that still exists, or to the other end of a lightweight edge."""

    vertex: RID
    bag: str
    target: RID
    times: int


PartTask = WantedRecord | WantedLink


class PlannedChange(NamedTuple):
    """A record to write. `before` is None if it is missing. Then `after` has the version of the wanted record."""

    action: RecordAction.ValueType
    before: Record | None
    after: Record


class PlanNote(NamedTuple):
    """Why a record is not written. `detail` has no values of records."""

    rid: RID
    action: RecordAction.ValueType
    detail: str = ""


@dataclass(slots=True)
class WritePlan:
    """The content of one write."""

    changes: list[PlannedChange] = field(default_factory=list)
    # The changes rely on these records, which must not change before the write.
    expected: list[Record] = field(default_factory=list)
    notes: list[PlanNote] = field(default_factory=list)
    # The tasks that cause the changes. The others need no write.
    effective_tasks: list[PartTask] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class PlanRules:
    """What all writes of a recovery have in common. `find_wanted` returns a wanted record by its id, or None."""

    graph: GraphSchema
    on_conflict: OnConflict.ValueType
    find_wanted: Callable[[RID], Record | None]


def list_ids_to_read(tasks: Iterable[PartTask], live: Mapping[RID, Record], graph: GraphSchema) -> set[RID]:
    """Return the ids of the live records that `plan_write` needs. Call it again with them: an edge may have moved."""

    def iterate_ids(task: PartTask) -> Iterator[RID]:
        if isinstance(task, WantedLink):
            rid = task.target
            yield task.vertex
        else:
            rid = task.record.rid
            yield from graph.find_ends(task.record).values()
        yield rid
        # A task attaches an edge to both ends, so its effect must not depend on what other tasks read.
        if (current := live.get(rid)) is not None:
            yield from graph.find_ends(current).values()

    return {rid for task in tasks for rid in iterate_ids(task) if is_record_id(rid)}


def plan_write(tasks: Sequence[PartTask], live: Mapping[RID, Record], rules: PlanRules) -> WritePlan:
    """Return the write that does some tasks. `live` has the records of `list_ids_to_read` that exist."""
    planner = _WritePlanner(live, rules)
    for task in tasks:
        if planner.recover_record(task) if isinstance(task, WantedRecord) else planner.recover_link(task):
            planner.plan.effective_tasks.append(task)
    return planner.finish()


class _WritePlanner:
    """Applies tasks to a copy of the live records. The methods for tasks return whether they changed anything."""

    def __init__(self, live: Mapping[RID, Record], rules: PlanRules) -> None:
        self.plan = WritePlan()
        self._live = live
        self._rules = rules
        self._graph = rules.graph
        # The state after the tasks so far. The bags of a vertex are in `_vertices`, after their first use.
        self._records = dict(live)
        self._vertices: dict[RID, MutableVertex | None] = {}
        self._wanted_vertices: dict[RID, MutableVertex | None] = {}
        self._actions: dict[RID, RecordAction.ValueType] = {}
        self._expected: set[RID] = set()

    def recover_record(self, task: WantedRecord) -> bool:
        wanted, graph = task.record, self._graph
        current = self._records.get(wanted.rid)
        if current is not None and not (task.selected and graph.list_differences(current, wanted)):
            return self._attach_edge(current)
        if current is not None and self._rules.on_conflict != ON_CONFLICT_OVERWRITE:
            is_skipped = self._rules.on_conflict == ON_CONFLICT_SKIP
            return self._add_note(wanted.rid, RECORD_ACTION_SKIP if is_skipped else RECORD_ACTION_CONFLICT)
        if obstacle := self._find_obstacle(wanted):
            return self._add_note(wanted.rid, RECORD_ACTION_OMIT, obstacle)
        if current is not None:
            self._detach_moved_edge(current, wanted)
        if graph.is_vertex(wanted):
            vertex = MutableVertex(wanted, graph)
            vertex.replace_bags(self._get_vertex(wanted.rid))
            self._vertices[wanted.rid] = vertex
        self._records[wanted.rid] = wanted
        self._actions[wanted.rid] = RECORD_ACTION_PUT_BACK if current is None else RECORD_ACTION_OVERWRITE
        self._attach_edge(wanted)
        self._expected.update(graph.find_ends(wanted).values())
        return True

    def recover_link(self, link: WantedLink) -> bool:
        if link.vertex not in self._records:
            return False
        target = self._records.get(link.target)
        if target is None:
            return self._add_note(
                link.target, RECORD_ACTION_OMIT, f"it is missing, and {link.vertex} had an edge to it"
            )
        direction, _, label = link.bag.partition("_")
        if self._graph.is_edge(link.target):
            if self._graph.find_ends(target).get(direction) != link.vertex:
                return self._add_note(link.target, RECORD_ACTION_OMIT, f"the edge no longer joins {link.vertex}")
            return self._attach_edge(target)
        sides = [
            (link.vertex, link.bag, link.target),
            (link.target, f"{OPPOSITE_DIRECTIONS[direction]}_{label}", link.vertex),
        ]
        for rid, bag, _ in sides:
            if (vertex := self._get_vertex(rid)) is not None and not vertex.accepts_links(bag):
                return self._add_note(link.target, RECORD_ACTION_OMIT, f"field `{bag}` of {rid} holds another value")
        changes = [self._add_links(*side, link.times) for side in sides]
        if any(changes):
            self._expected.update((link.vertex, link.target))
        return any(changes)

    def finish(self) -> WritePlan:
        for rid, action in self._actions.items():
            after = self._records[rid]
            if (vertex := self._vertices.get(rid)) is not None:
                after = replace(after, body=vertex.encode(self._get_wanted_vertex(rid)))
            self.plan.changes.append(PlannedChange(action, self._live.get(rid), after))
        self.plan.expected = [self._live[rid] for rid in sorted(self._expected - self._actions.keys())]
        return self.plan

    def _add_note(self, rid: RID, action: RecordAction.ValueType, detail: str = "") -> bool:
        self.plan.notes.append(PlanNote(rid, action, detail))
        return False

    def _find_obstacle(self, edge: Record) -> str:
        """Return why an edge would be broken, or an empty string."""
        for direction, end in self._graph.find_ends(edge).items():
            if end not in self._records:
                return f"its end {end} is missing"
            bag = self._choose_bag(edge.rid, direction, end)
            if (vertex := self._get_vertex(end)) is not None and not vertex.accepts_links(bag):
                return f"field `{bag}` of its end {end} holds another value"
        return ""

    def _attach_edge(self, edge: Record) -> bool:
        """Let the ends of an edge name it. Other records have no ends."""
        changed = False
        for direction, end in self._graph.find_ends(edge).items():
            vertex = self._get_vertex(end)
            if vertex is not None and vertex.find_bag(direction, edge.rid) is None:
                changed |= self._add_links(end, self._choose_bag(edge.rid, direction, end), edge.rid, 1)
        if changed:
            self._expected.add(edge.rid)
        return changed

    def _detach_moved_edge(self, current: Record, wanted: Record) -> None:
        wanted_ends = self._graph.find_ends(wanted)
        for direction, end in self._graph.find_ends(current).items():
            vertex = None if end == wanted_ends.get(direction) else self._get_vertex(end)
            while vertex is not None and (bag := vertex.find_bag(direction, current.rid)) is not None:
                vertex.set_link_count(bag, current.rid, 0)
                self._actions.setdefault(end, RECORD_ACTION_RELINK)

    def _choose_bag(self, edge: RID, direction: str, end: RID) -> str:
        """Return the bag that named an edge, if that is known. Otherwise return the one that CREATE EDGE uses."""
        wanted_end = self._get_wanted_vertex(end)
        bag = None if wanted_end is None else wanted_end.find_bag(direction, edge)
        return bag or f"{direction}_{self._graph.edge_labels[edge.cluster]}"

    def _add_links(self, rid: RID, bag: str, target: RID, times: int) -> bool:
        """Let a bag name a record at least so many times."""
        vertex = self._get_vertex(rid)
        if vertex is None or not vertex.accepts_links(bag) or vertex.count_links(bag, target) >= times:
            return False
        vertex.set_link_count(bag, target, times)
        self._actions.setdefault(rid, RECORD_ACTION_RELINK)
        return True

    def _get_vertex(self, rid: RID) -> MutableVertex | None:
        if self._vertices.get(rid) is None:
            self._vertices[rid] = self._decode_vertex(self._records.get(rid))
        return self._vertices[rid]

    def _get_wanted_vertex(self, rid: RID) -> MutableVertex | None:
        if rid not in self._wanted_vertices:
            self._wanted_vertices[rid] = self._decode_vertex(self._rules.find_wanted(rid))
        return self._wanted_vertices[rid]

    def _decode_vertex(self, record: Record | None) -> MutableVertex | None:
        return MutableVertex(record, self._graph) if record is not None and self._graph.is_vertex(record) else None
