"""Decides what one write of a recovery changes. Pure: old and live records in, changes out.

The rules:

* A missing record is put back. A selected record that exists and differs is a conflict. Only an undo deletes.
* A vertex that is put back or overwritten keeps its live bags. Then its old edges are added one by one.
* An edge is added to the bags of both of its ends in the same write. So every write leaves a consistent graph.
* An edge with a missing end is omitted.

An undo has further tasks, which `tracing.py` makes:

* Fields get their old values one by one. A field that was changed after the statement is a conflict.
* A record that the statement has created is deleted. It is a conflict if it was written since. An edge leaves the bags
  of its ends in the same write, and a vertex is deleted only without edges or together with them.

The result does not depend on how the tasks are divided into writes, if their order stays: see `Stage`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple

from quiesce.records import RID, Record
from quiesce.records.changes import format_statement_id
from quiesce.v1.recovery_pb2 import (
    ON_CONFLICT_OVERWRITE,
    ON_CONFLICT_SKIP,
    RECORD_ACTION_CONFLICT,
    RECORD_ACTION_DELETE,
    RECORD_ACTION_OMIT,
    RECORD_ACTION_OVERWRITE,
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_RELINK,
    RECORD_ACTION_REVERT,
    RECORD_ACTION_SKIP,
    OnConflict,
    RecordAction,
)
from quiesce_core.recovery.fields import compare_fields, copy_fields
from quiesce_core.recovery.vertices import OPPOSITE_DIRECTIONS, GraphSchema, MutableVertex, is_record_id


class Stage(IntEnum):
    """The order of the tasks."""

    RECORDS = 0
    EDGES = 1
    LINKS = 2
    VERTEX_DELETIONS = 3


class Reversal(NamedTuple):
    """What a statement has done to a record that it has not deleted. A writer is a later statement, or 0 for none."""

    # A body with the values that the statement has given to the fields. None: the statement has created the record.
    after: bytes | None
    # The fields that the statement has changed, without bags.
    field_writers: dict[str, int]
    # For a created record: who has written it since.
    record_writer: int = 0


class RecordTask(NamedTuple):
    """A record as it was. If it is not `selected`, an edge or a link brings it, and only if it is missing.

    With a `reversal`, only some of its fields come back. Or it is deleted, and `record` is as the statement left it.
    """

    record: Record
    selected: bool
    reversal: Reversal | None = None

    @property
    def deletes(self) -> bool:
        """Whether the record must go."""
        return self.reversal is not None and self.reversal.after is None


class LinkTask(NamedTuple):
    """A link that a bag had `times` times: to an edge that still exists, or to the other end of a lightweight edge.

    The bag gets the link at least so often. With `at_most`, it loses the further ones.
    """

    vertex: RID
    bag: str
    target: RID
    times: int
    at_most: bool = False


PartTask = RecordTask | LinkTask


class PlannedChange(NamedTuple):
    """A record to write. `before` is None if it is missing. Then `after` has the version of the old record.

    `after` is None if the record is deleted.
    """

    rid: RID
    action: RecordAction.ValueType
    before: Record | None
    after: Record | None

    @property
    def size_bytes(self) -> int:
        """The size of the new body."""
        return 0 if self.after is None else len(self.after.body)


class PlanNote(NamedTuple):
    """Why a record is not written, or what else the user should know about it. `detail` has no values of records."""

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
    """What all writes of a recovery have in common. `find_old_record` returns the record of a task, or None."""

    graph: GraphSchema
    on_conflict: OnConflict.ValueType
    find_old_record: Callable[[RID], Record | None]


def list_ids_to_read(tasks: Iterable[PartTask], live: Mapping[RID, Record], rules: PlanRules) -> set[RID]:
    """Return the ids of the live records that `plan_write` needs. Call it again with them: an edge may have moved."""
    graph = rules.graph

    def iterate_ids(task: PartTask) -> Iterator[RID]:
        if isinstance(task, LinkTask):
            rid = task.target
            yield task.vertex
        else:
            rid = task.record.rid
            yield from graph.find_ends(task.record).values()
        yield rid
        # A task attaches an edge to both ends, so its effect must not depend on what other tasks read.
        if (current := live.get(rid)) is not None:
            yield from graph.find_ends(current).values()
            if isinstance(task, RecordTask) and task.deletes and rules.on_conflict == ON_CONFLICT_OVERWRITE:
                for bag in MutableVertex(current, graph).bags.values() if graph.is_vertex(current) else ():
                    yield from bag
                    yield from (end for link in bag if link in live for end in graph.find_ends(live[link]).values())

    return {rid for task in tasks for rid in iterate_ids(task) if is_record_id(rid)}


def plan_write(tasks: Sequence[PartTask], live: Mapping[RID, Record], rules: PlanRules) -> WritePlan:
    """Return the write that does some tasks. `live` has the records of `list_ids_to_read` that exist."""
    planner = _WritePlanner(live, rules)
    for task in tasks:
        if planner.run_task(task):
            planner.plan.effective_tasks.append(task)
    return planner.finish()


def _list_sides(link: LinkTask) -> list[tuple[RID, str, RID]]:
    """Return the vertex, the bag and the listed record for both ends of a lightweight edge."""
    direction, _, label = link.bag.partition("_")
    return [link[:3], (link.target, f"{OPPOSITE_DIRECTIONS[direction]}_{label}", link.vertex)]


def _name_writer(statement_id: int) -> str:
    return f"statement {format_statement_id(statement_id)}" if statement_id else "a later write"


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
        self._old_vertices: dict[RID, MutableVertex | None] = {}
        self._actions: dict[RID, RecordAction.ValueType] = {}
        self._expected: set[RID] = set()

    def run_task(self, task: PartTask) -> bool:
        if isinstance(task, LinkTask):
            return self._remove_link(task) if task.at_most else self._recover_link(task)
        if task.reversal is None:
            return self._recover_record(task)
        # A later deletion stays.
        if (current := self._records.get(task.record.rid)) is None:
            return False
        if task.reversal.after is None:
            return self._delete_created_record(current, task.record, task.reversal.record_writer)
        after, writers = replace(task.record, body=task.reversal.after), task.reversal.field_writers
        return bool(writers) and self._revert_fields(current, task.record, after, writers)

    def _recover_record(self, task: RecordTask) -> bool:
        old, graph = task.record, self._graph
        current = self._records.get(old.rid)
        if current is not None and not (task.selected and graph.list_differences(current, old)):
            return self._attach_edge(current)
        if current is not None and self._rules.on_conflict != ON_CONFLICT_OVERWRITE:
            is_skipped = self._rules.on_conflict == ON_CONFLICT_SKIP
            return self._add_note(old.rid, RECORD_ACTION_SKIP if is_skipped else RECORD_ACTION_CONFLICT)
        return self._store_record(current, old, RECORD_ACTION_PUT_BACK if current is None else RECORD_ACTION_OVERWRITE)

    def _revert_fields(self, current: Record, before: Record, after: Record, writers: Mapping[str, int]) -> bool:
        # A field that holds edges now is never replaced. A field that has its old value needs nothing.
        vertex = self._get_vertex(current.rid) if any(name.startswith(("out_", "in_")) for name in writers) else None
        plain_names = [name for name in writers if vertex is None or name not in vertex.bags]
        names = [difference.name for difference in compare_fields(current, before, plain_names)]
        # The archive may lack the latest writes, so the live values count, too.
        changed_names = {difference.name for difference in compare_fields(current, after, names)}
        if conflicts := [name for name in names if writers[name] or name in changed_names]:
            detail = f"{_name_writer(writers[conflicts[0]])} has changed `{conflicts[0]}`"
            if not self._resolve_conflict(current.rid, detail):
                names = [name for name in names if name not in conflicts]
        return bool(names) and self._store_record(current, copy_fields(current, before, names), RECORD_ACTION_REVERT)

    def _delete_created_record(self, current: Record, created: Record, writer: int) -> bool:
        # Earlier tasks have removed the edges that the statement has created.
        vertex = self._get_vertex(current.rid)
        links = [] if vertex is None else [(name, target) for name, bag in vertex.bags.items() for target in bag]
        if writer or self._graph.list_differences(current, created):
            detail = f"{_name_writer(writer)} has written it"
        else:
            detail = f"its edge {links[0][1]} stays" if links else ""
        if detail and not self._resolve_conflict(current.rid, detail):
            return False
        for bag, target in links:
            edge = self._records.get(target)
            if edge is not None and current.rid in self._graph.find_ends(edge).values():
                self._delete_record(edge)
            else:
                self._remove_link(LinkTask(current.rid, bag, target, 0))
        self._delete_record(current)
        return True

    def _resolve_conflict(self, rid: RID, detail: str) -> bool:
        """Note a conflict of an undo. Return whether the later write is overwritten."""
        actions = {ON_CONFLICT_OVERWRITE: RECORD_ACTION_OVERWRITE, ON_CONFLICT_SKIP: RECORD_ACTION_SKIP}
        self._add_note(rid, actions.get(self._rules.on_conflict, RECORD_ACTION_CONFLICT), detail)
        return self._rules.on_conflict == ON_CONFLICT_OVERWRITE

    def _delete_record(self, record: Record) -> None:
        self._detach_edge(record, {})
        del self._records[record.rid]
        self._vertices.pop(record.rid, None)
        self._actions[record.rid] = RECORD_ACTION_DELETE

    def _store_record(self, current: Record | None, old: Record, action: RecordAction.ValueType) -> bool:
        graph = self._graph
        if obstacle := self._find_obstacle(old):
            return self._add_note(old.rid, RECORD_ACTION_OMIT, obstacle)
        if current is not None:
            self._detach_edge(current, graph.find_ends(old))
        if graph.is_vertex(old):
            vertex = MutableVertex(old, graph)
            vertex.replace_bags(self._get_vertex(old.rid))
            self._vertices[old.rid] = vertex
        self._records[old.rid] = old
        self._actions[old.rid] = action
        self._attach_edge(old)
        self._expected.update(graph.find_ends(old).values())
        return True

    def _recover_link(self, link: LinkTask) -> bool:
        if link.vertex not in self._records:
            return False
        target = self._records.get(link.target)
        if target is None:
            return self._add_note(
                link.target, RECORD_ACTION_OMIT, f"it is missing, and {link.vertex} had an edge to it"
            )
        direction = link.bag.partition("_")[0]
        if self._graph.is_edge(link.target):
            if self._graph.find_ends(target).get(direction) != link.vertex:
                return self._add_note(link.target, RECORD_ACTION_OMIT, f"the edge no longer joins {link.vertex}")
            return self._attach_edge(target)
        sides = _list_sides(link)
        for rid, bag, _ in sides:
            if (vertex := self._get_vertex(rid)) is not None and not vertex.accepts_links(bag):
                return self._add_note(link.target, RECORD_ACTION_OMIT, f"field `{bag}` of {rid} holds another value")
        changes = [self._add_links(*side, link.times) for side in sides]
        if any(changes):
            self._expected.update((link.vertex, link.target))
        return any(changes)

    def _remove_link(self, link: LinkTask) -> bool:
        target = self._records.get(link.target)
        # The end of an edge must list it.
        is_end = target is not None and self._graph.find_ends(target).get(link.bag.partition("_")[0]) == link.vertex
        times, changed = max(link.times, int(is_end)), False
        for rid, bag, listed in _list_sides(link):
            if (vertex := self._get_vertex(rid)) is not None and vertex.count_links(bag, listed) > times:
                vertex.set_link_count(bag, listed, times)
                self._actions.setdefault(rid, RECORD_ACTION_RELINK)
                changed = True
        if changed and target is not None:
            self._expected.add(link.target)
        return changed

    def finish(self) -> WritePlan:
        for rid, action in self._actions.items():
            before, after = self._live.get(rid), self._records.get(rid)
            if after is not None and (vertex := self._vertices.get(rid)) is not None:
                after = replace(after, body=vertex.encode(self._get_old_vertex(rid)))
            if before is not None or after is not None:
                self.plan.changes.append(PlannedChange(rid, action, before, after))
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

    def _detach_edge(self, current: Record, remaining_ends: Mapping[str, RID]) -> None:
        for direction, end in self._graph.find_ends(current).items():
            vertex = None if end == remaining_ends.get(direction) else self._get_vertex(end)
            while vertex is not None and (bag := vertex.find_bag(direction, current.rid)) is not None:
                vertex.set_link_count(bag, current.rid, 0)
                self._actions.setdefault(end, RECORD_ACTION_RELINK)

    def _choose_bag(self, edge: RID, direction: str, end: RID) -> str:
        """Return the bag that named an edge, if that is known. Otherwise return the one that CREATE EDGE uses."""
        old_end = self._get_old_vertex(end)
        bag = None if old_end is None else old_end.find_bag(direction, edge)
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

    def _get_old_vertex(self, rid: RID) -> MutableVertex | None:
        if rid not in self._old_vertices:
            self._old_vertices[rid] = self._decode_vertex(self._rules.find_old_record(rid))
        return self._old_vertices[rid]

    def _decode_vertex(self, record: Record | None) -> MutableVertex | None:
        return MutableVertex(record, self._graph) if record is not None and self._graph.is_vertex(record) else None
