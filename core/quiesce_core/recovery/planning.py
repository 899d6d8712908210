"""Decides what one write of a recovery changes. Pure: old and live records in, changes out.

The rules:

* A missing record is put back. A selected record that exists and differs is a conflict. Only an undo deletes.
* A vertex that is put back or overwritten keeps its live bags. Then its old edges are added one by one.
* An edge is added to the bags of both of its ends in the same write. So every write leaves a consistent graph.
* An edge with a missing end is omitted. For an undo, it is a conflict.
* A change that the nodes would refuse is a conflict: see `Obstacles`.

An undo has further tasks, which `tracing.py` makes:

* Fields get their old values one by one. A field that was changed after the statement is a conflict.
* A record that the statement has created is deleted. It is a conflict if it was changed since. An edge leaves the bags
  of its ends in the same write, and a vertex is deleted only without edges or together with them.
* A record that was deleted since is a conflict, and stays deleted.

`overwrite` wins only over later values and later edges. It skips all other conflicts.

The result does not depend on how the tasks are divided into writes, if their order stays: see `Stage`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple

from quiesce.records import RID, RawRecord
from quiesce.records.changes import format_statement_id
from quiesce.records.types import EDGE_FIELD_PREFIXES
from quiesce.v1.recovery_job_pb2 import (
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
    RECORD_ACTION_WRITTEN_SINCE,
    OnConflict,
    RecordAction,
)
from quiesce_core.recovery.fields import compare_fields, copy_fields
from quiesce_core.recovery.vertices import OPPOSITE_DIRECTIONS, GraphSchema, MutableVertex, is_record_id


class Stage(IntEnum):
    """The order of the tasks."""

    EDGE_DELETIONS = 0
    RECORDS = 1
    EDGES = 2
    LINKS = 3
    VERTEX_DELETIONS = 4


class Reversal(NamedTuple):
    """What is left to undo in a record. A writer is a later statement, or 0 for none."""

    # The last version in the archive, even if the record was deleted then.
    latest: RawRecord
    # The fields to revert, without bags.
    field_writers: dict[str, int]
    # The old record, with the values that these writers have given to the fields. None: there is no writer.
    with_later_values: RawRecord | None
    # Whether the record existed before the statements. None: they have not changed that.
    existed: bool | None
    # The record is missing because of the statements.
    puts_back: bool
    # Who has deleted or recovered the record since.
    record_writer: int


class RecordTask(NamedTuple):
    """A record as it was. If it is not `selected`, an edge or a link brings it, and only if it is missing.

    With a `reversal`, only some of its fields come back. Or it is deleted, and `record` is its first version.
    """

    record: RawRecord
    selected: bool
    reversal: Reversal | None = None

    @property
    def deletes(self) -> bool:
        """Whether the record must go."""
        return self.reversal is not None and self.reversal.existed is False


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
    before: RawRecord | None
    after: RawRecord | None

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
    expected: list[RawRecord] = field(default_factory=list)
    notes: list[PlanNote] = field(default_factory=list)
    # The tasks that cause the changes. The others need no write.
    effective_tasks: list[PartTask] = field(default_factory=list)


class LaterWrites(NamedTuple):
    """What the change log tells about a record since an unfinished recovery began to write."""

    # The record had at most this version then. None: it is unknown.
    start_version: int | None = None
    is_deleted: bool = False


# Why the nodes would refuse an action on a record, or the old value of a field of this name. `checks.py` finds them.
Obstacles = dict[tuple[RID, RecordAction.ValueType | str], str]


@dataclass(frozen=True, slots=True)
class PlanRules:
    """What all writes of a recovery have in common. `find_old_record` returns the record of a task, or None."""

    graph: GraphSchema
    on_conflict: OnConflict.ValueType
    find_old_record: Callable[[RID], RawRecord | None]
    find_later_writes: Callable[[RID], LaterWrites]
    is_undo: bool
    # That of an unfinished run, which this one continues: see `RecoveryAttempt`.
    version_floor: int
    obstacles: Obstacles = field(default_factory=dict)

    @property
    def conflict_action(self) -> RecordAction.ValueType:
        """The note for a conflict that is not overwritten."""
        is_skipped = self.on_conflict in (ON_CONFLICT_SKIP, ON_CONFLICT_OVERWRITE)
        return RECORD_ACTION_SKIP if is_skipped else RECORD_ACTION_CONFLICT

    def is_recovered(self, task: RecordTask, current: RawRecord) -> bool:
        """Return whether an unfinished run has dealt with a record. Then its differences are later work."""
        if not self.version_floor:
            return False
        was_unchanged = self.find_later_writes(current.rid).start_version == task.record.version
        # With `fail`, that run has begun to write only because no selected record differed.
        was_equal = was_unchanged or self.conflict_action == RECORD_ACTION_CONFLICT
        return (task.selected and was_equal) or current.version >= self.version_floor


def list_ids_to_read(tasks: Iterable[PartTask], live: Mapping[RID, RawRecord], rules: PlanRules) -> set[RID]:
    """Return the ids of the live records that `plan_write` needs. Call it again with them: an edge may have moved."""
    graph = rules.graph

    def iterate_ids(task: PartTask) -> Iterator[RID]:
        if isinstance(task, LinkTask):
            rid = task.target
            yield task.vertex
        else:
            rid = task.record.rid
            later_states = (task.reversal.latest, task.reversal.with_later_values) if task.reversal else ()
            for state in (task.record, *later_states):
                yield from () if state is None else graph.find_ends(state).values()
        yield rid
        # A task attaches an edge to both ends, so its effect must not depend on what other tasks read.
        if (current := live.get(rid)) is not None:
            yield from graph.find_ends(current).values()
            if isinstance(task, RecordTask) and task.deletes and rules.on_conflict == ON_CONFLICT_OVERWRITE:
                for bag in MutableVertex(current, graph).bags.values() if graph.is_vertex(current) else ():
                    yield from bag
                    yield from (end for link in bag if link in live for end in graph.find_ends(live[link]).values())

    return {rid for task in tasks for rid in iterate_ids(task) if is_record_id(rid)}


def plan_write(tasks: Sequence[PartTask], live: Mapping[RID, RawRecord], rules: PlanRules) -> WritePlan:
    """Return the write that does some tasks. `live` has the records of `list_ids_to_read` that exist."""
    notes: list[PlanNote] = []
    while True:
        planner = _WritePlanner(live, rules)
        allowed_tasks = []
        for task in tasks:
            if refusal := planner.run_task(task):
                notes.append(refusal)
            else:
                allowed_tasks.append(task)
        if len(allowed_tasks) == len(tasks):
            return planner.finish(notes)
        # A task is done in all of its records or in none, so that no edge gets only one end.
        tasks = allowed_tasks


def _list_sides(link: LinkTask) -> list[tuple[RID, str, RID]]:
    """Return the vertex, the bag and the listed record for both ends of a lightweight edge."""
    direction, _, label = link.bag.partition("_")
    return [link[:3], (link.target, f"{OPPOSITE_DIRECTIONS[direction]}_{label}", link.vertex)]


def _name_writer(statement_id: int) -> str:
    return f"statement {format_statement_id(statement_id)}" if statement_id else "a later write"


def _list_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


class _WritePlanner:
    """Applies tasks to a copy of the live records."""

    def __init__(self, live: Mapping[RID, RawRecord], rules: PlanRules) -> None:
        self._plan = WritePlan()
        self._live = live
        self._rules = rules
        self._graph = rules.graph
        # The state after the tasks so far. The bags of a vertex are in `_vertices`, after their first use.
        self._records = dict(live)
        self._vertices: dict[RID, MutableVertex | None] = {}
        self._old_vertices: dict[RID, MutableVertex | None] = {}
        self._actions: dict[RID, RecordAction.ValueType] = {}
        self._expected: set[RID] = set()
        # What the current task has done.
        self._task_actions: list[tuple[RID, RecordAction.ValueType]] = []

    def run_task(self, task: PartTask) -> PlanNote | None:
        """Apply a task. Return a note if it meets an obstacle: then the plan must be made again, without it."""
        self._task_actions.clear()
        if isinstance(task, LinkTask):
            (self._remove_link if task.at_most else self._recover_link)(task)
        elif task.reversal is None:
            self._recover_record(task)
        else:
            self._undo_record(task, task.reversal)
        if self._task_actions:
            self._plan.effective_tasks.append(task)
        subject = task.target if isinstance(task, LinkTask) else task.record.rid
        for rid, action in self._task_actions:
            if detail := self._rules.obstacles.get((rid, action)):
                cause = "" if rid == subject else f"{rid} cannot be changed: "
                return PlanNote(subject, self._rules.conflict_action, cause + detail)
        return None

    def _recover_record(self, task: RecordTask) -> None:
        old = task.record
        current = self._records.get(task.record.rid)
        if current is None and self._rules.version_floor and self._rules.find_later_writes(old.rid).is_deleted:
            self._add_note(old.rid, RECORD_ACTION_SKIP, "it was deleted after the unfinished recovery began")
        elif current is None:
            self._store_record(None, old, RECORD_ACTION_PUT_BACK)
        elif not (task.selected and (differences := self._graph.list_differences(current, old))):
            self._attach_edge(current)
        elif self._rules.is_recovered(task, current):
            self._add_note(old.rid, RECORD_ACTION_WRITTEN_SINCE, "after the unfinished recovery")
            self._attach_edge(current)
        elif self._rules.on_conflict == ON_CONFLICT_OVERWRITE:
            self._store_record(current, old, RECORD_ACTION_OVERWRITE)
        else:
            self._add_conflict(old.rid, f"it differs in {_list_names(field.name for field in differences)}")

    def _undo_record(self, task: RecordTask, reversal: Reversal) -> None:
        old = task.record
        current = self._records.get(task.record.rid)
        if current is None and not reversal.puts_back:
            if reversal.existed is not None or reversal.field_writers:
                dropped_class = self._rules.obstacles.get((old.rid, RECORD_ACTION_PUT_BACK))
                self._add_conflict(old.rid, dropped_class or f"{_name_writer(reversal.record_writer)} has deleted it")
        elif task.deletes and self._may_delete(current, reversal):
            if current is not None:
                self._delete_with_edges(current)
        elif current is None or reversal.puts_back:
            self._recover_record(RecordTask(self._revert_fields(reversal.latest, old, reversal), selected=True))
        elif reversal.field_writers and (reverted := self._revert_fields(current, old, reversal)) is not current:
            self._store_record(current, reverted, RECORD_ACTION_REVERT)

    def _revert_fields(self, current: RawRecord, old: RawRecord, reversal: Reversal) -> RawRecord:
        """Return a record with its old values, as far as conflicts allow. Return `current` if nothing changes."""

        def list_different(left: RawRecord, right: RawRecord) -> list[str]:
            return [difference.name for difference in compare_fields(left, right, names)]

        # A field that holds edges now is never replaced.
        writers = reversal.field_writers
        has_edge_writes = any(name.startswith(EDGE_FIELD_PREFIXES) for name in writers)
        vertex = self._get_vertex(current.rid) if has_edge_writes else None
        names = [name for name in writers if vertex is None or name not in vertex.bags]
        target = old if reversal.with_later_values is None else reversal.with_later_values
        # The archive may lack the latest writes, so the live values count, too.
        changed_names = list_different(current, reversal.latest)
        target = copy_fields(target, current, changed_names)
        # Even a write of the old value is a conflict: an account may have passed on the money that it got by mistake.
        if conflicts := [name for name in names if writers[name] or name in changed_names]:
            detail = f"{_name_writer(writers[conflicts[0]])} has changed {_list_names(conflicts)}"
            target = old if self._resolve_conflict(current.rid, detail) else target
        reverted_names = []
        for name in list_different(current, target):
            if obstacle := self._rules.obstacles.get((current.rid, name)):
                self._add_conflict(current.rid, obstacle)
            else:
                reverted_names.append(name)
        return copy_fields(current, target, reverted_names)

    def _may_delete(self, current: RawRecord | None, reversal: Reversal) -> bool:
        """Return whether a created record can go. Earlier tasks have removed the edges that the statements created."""
        rid = reversal.latest.rid
        writer = next(filter(None, reversal.field_writers.values()), reversal.record_writer)
        if writer or (current is not None and self._graph.list_differences(current, reversal.latest)):
            return self._resolve_conflict(rid, f"{_name_writer(writer)} has changed it")
        links = self._list_bag_links(rid)
        return not links or self._resolve_conflict(rid, f"it still has the edge {links[0][1]}")

    def _list_bag_links(self, rid: RID) -> list[tuple[str, RID]]:
        vertex = self._get_vertex(rid)
        return [] if vertex is None else [(name, target) for name, bag in vertex.bags.items() for target in bag]

    def _resolve_conflict(self, rid: RID, detail: str) -> bool:
        """Note a conflict of an undo with a later write. Return whether that write is overwritten."""
        overwrites = self._rules.on_conflict == ON_CONFLICT_OVERWRITE
        self._add_note(rid, RECORD_ACTION_OVERWRITE if overwrites else self._rules.conflict_action, detail)
        return overwrites

    def _delete_with_edges(self, record: RawRecord) -> None:
        for bag, target in self._list_bag_links(record.rid):
            edge = self._records.get(target)
            if edge is not None and record.rid in self._graph.find_ends(edge).values():
                self._delete_record(edge)
            else:
                self._remove_link(LinkTask(record.rid, bag, target, 0))
        self._delete_record(record)

    def _delete_record(self, record: RawRecord) -> None:
        self._detach_edge(record, {})
        del self._records[record.rid]
        self._vertices.pop(record.rid, None)
        self._add_action(record.rid, RECORD_ACTION_DELETE)

    def _store_record(self, current: RawRecord | None, old: RawRecord, action: RecordAction.ValueType) -> None:
        graph = self._graph
        if problem := self._find_end_problem(old):
            self._omit_edge(old.rid, problem)
            return
        if current is not None:
            self._detach_edge(current, graph.find_ends(old))
        if graph.is_vertex(old):
            vertex = MutableVertex(old, graph)
            vertex.replace_bags(self._get_vertex(old.rid))
            self._vertices[old.rid] = vertex
        self._records[old.rid] = old
        self._add_action(old.rid, action)
        self._attach_edge(old)
        # An edge that keeps its ends must not fail because clients write to them.
        if current is None or graph.find_ends(current) != graph.find_ends(old):
            self._expected.update(graph.find_ends(old).values())

    def _recover_link(self, link: LinkTask) -> None:
        target = self._records.get(link.target)
        is_edge = self._graph.is_edge(link.target)
        if link.vertex not in self._records:
            # Only a lightweight edge has no task of its own that reports the missing end.
            if not is_edge:
                self._omit_edge(link.vertex, f"it is missing, and had an edge to {link.target}")
        elif target is None:
            self._omit_edge(link.target, f"it is missing, and {link.vertex} had an edge to it")
        elif not is_edge:
            self._recover_lightweight_edge(link)
        elif self._graph.find_ends(target).get(link.bag.partition("_")[0]) == link.vertex:
            self._attach_edge(target)
        # In an undo, the task of an edge knows whether its move is a conflict.
        elif not self._rules.is_undo or self._rules.find_old_record(link.target) is None:
            self._omit_edge(link.target, f"the edge no longer joins {link.vertex}")

    def _recover_lightweight_edge(self, link: LinkTask) -> None:
        for rid, bag, _ in _list_sides(link):
            if (vertex := self._get_vertex(rid)) is not None and not vertex.accepts_links(bag):
                self._omit_edge(link.target, f"field `{bag}` of {rid} holds another value")
                return
        for side in _list_sides(link):
            self._add_links(*side, link.times)

    def _remove_link(self, link: LinkTask) -> None:
        target = self._records.get(link.target)
        # The end of an edge must list it.
        is_end = target is not None and self._graph.find_ends(target).get(link.bag.partition("_")[0]) == link.vertex
        times = max(link.times, int(is_end))
        for rid, bag, listed in _list_sides(link):
            if (vertex := self._get_vertex(rid)) is not None and vertex.count_links(bag, listed) > times:
                vertex.set_link_count(bag, listed, times)
                self._add_action(rid, RECORD_ACTION_RELINK)
                self._expected.update([] if target is None else [link.target])

    def finish(self, refusals: list[PlanNote]) -> WritePlan:
        # A record keeps its first note, and the others may only be consequences of a refusal.
        self._plan.notes[:0] = refusals
        for rid, action in self._actions.items():
            before = self._live.get(rid)
            after = self._records.get(rid)
            if after is not None and (vertex := self._vertices.get(rid)) is not None:
                after = replace(after, body=vertex.encode(self._get_old_vertex(rid)))
            if before is not None or after is not None:
                self._plan.changes.append(PlannedChange(rid, action, before, after))
        self._plan.expected = [self._live[rid] for rid in sorted(self._expected - self._actions.keys())]
        return self._plan

    def _add_action(self, rid: RID, action: RecordAction.ValueType) -> None:
        self._task_actions.append((rid, action))
        if action != RECORD_ACTION_RELINK or rid not in self._actions:
            self._actions[rid] = action

    def _add_note(self, rid: RID, action: RecordAction.ValueType, detail: str) -> None:
        self._plan.notes.append(PlanNote(rid, action, detail))

    def _add_conflict(self, rid: RID, detail: str) -> None:
        self._add_note(rid, self._rules.conflict_action, detail)

    def _omit_edge(self, rid: RID, detail: str) -> None:
        # The user of a recovery has not selected the other end. But an undo must revert all of its statements.
        self._add_note(rid, self._rules.conflict_action if self._rules.is_undo else RECORD_ACTION_OMIT, detail)

    def _find_end_problem(self, edge: RawRecord) -> str:
        """Return why an edge would be broken, or an empty string."""
        for direction, end in self._graph.find_ends(edge).items():
            if end not in self._records:
                return f"its end {end} is missing"
            bag = self._choose_bag(edge.rid, direction, end)
            if (vertex := self._get_vertex(end)) is not None and not vertex.accepts_links(bag):
                return f"field `{bag}` of its end {end} holds another value"
        return ""

    def _attach_edge(self, edge: RawRecord) -> None:
        """Let the ends of an edge name it. Other records have no ends."""
        for direction, end in self._graph.find_ends(edge).items():
            vertex = self._get_vertex(end)
            if vertex is not None and vertex.find_bag(direction, edge.rid) is None:
                self._add_links(end, self._choose_bag(edge.rid, direction, end), edge.rid, 1)

    def _detach_edge(self, current: RawRecord, remaining_ends: Mapping[str, RID]) -> None:
        for direction, end in self._graph.find_ends(current).items():
            vertex = None if end == remaining_ends.get(direction) else self._get_vertex(end)
            while vertex is not None and (bag := vertex.find_bag(direction, current.rid)) is not None:
                vertex.set_link_count(bag, current.rid, 0)
                self._add_action(end, RECORD_ACTION_RELINK)

    def _choose_bag(self, edge: RID, direction: str, end: RID) -> str:
        """Return the bag that named an edge, if that is known. Otherwise return the one that CREATE EDGE uses."""
        old_end = self._get_old_vertex(end)
        bag = None if old_end is None else old_end.find_bag(direction, edge)
        return bag or f"{direction}_{self._graph.edge_labels[edge.cluster]}"

    def _add_links(self, rid: RID, bag: str, target: RID, times: int) -> None:
        """Let a bag name a record at least so many times."""
        vertex = self._get_vertex(rid)
        if vertex is not None and vertex.accepts_links(bag) and vertex.count_links(bag, target) < times:
            vertex.set_link_count(bag, target, times)
            self._add_action(rid, RECORD_ACTION_RELINK)
            self._expected.add(target)

    def _get_vertex(self, rid: RID) -> MutableVertex | None:
        if self._vertices.get(rid) is None:
            self._vertices[rid] = self._decode_vertex(self._records.get(rid))
        return self._vertices[rid]

    def _get_old_vertex(self, rid: RID) -> MutableVertex | None:
        if rid not in self._old_vertices:
            self._old_vertices[rid] = self._decode_vertex(self._rules.find_old_record(rid))
        return self._old_vertices[rid]

    def _decode_vertex(self, record: RawRecord | None) -> MutableVertex | None:
        return MutableVertex(record, self._graph) if record is not None and self._graph.is_vertex(record) else None
