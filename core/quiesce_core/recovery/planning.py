"""The planner of partial recoveries and undos: turns tasks and live records into the changes of one write.

A *task* describes the desired state of one record (`RecordTask`) or of one link (`LinkTask`). A *bag* is a vertex
field that lists edges, and the *ends* of an edge are its two vertices: see `vertices.py`. The planner does no I/O.
`writer.py` reads the records that `list_ids_to_read` asks for, calls `plan_write`, and applies the result.

The rules are:

* A missing record is put back. A selected record that exists but differs is a conflict. Only an undo deletes records.
* A vertex that is put back or overwritten keeps its live bags. Its old edges are then added one by one.
* An edge is added to the bags of both ends in the same write, so every write leaves the graph consistent.
* An edge with a missing end is omitted. In an undo, it is a conflict.
* A change that the nodes would reject is a conflict: see `Obstacles`.

The tasks of an undo come from `tracing.py`, and follow these additional rules:

* Each field is reverted separately. A field that was changed after the statement is a conflict.
* A record that the statement created is deleted, or is a conflict if it was changed later. A deleted edge is removed
  from the bags of its ends in the same write. A vertex is deleted only after its edges, or together with them.
* A record that was deleted later is a conflict, and stays deleted.
* A later write that changed nothing is a conflict too, because it may have assigned the same values on purpose.

`--on-conflict overwrite` overrides only later values and later edges. It skips all other conflicts.

The result does not depend on how the tasks are split into writes, as long as their order is preserved: see `Stage`.
"""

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
    RECORD_ACTION_UNSPECIFIED,
    RECORD_ACTION_WRITTEN_SINCE,
    OnConflict,
    RecordAction,
)
from quiesce_core.recovery.fields import copy_fields, list_different_fields, list_removed_fields
from quiesce_core.recovery.vertices import OPPOSITE_DIRECTIONS, GraphSchema, MutableVertex, is_record_id

# Stands for the existence of a record among the names of its fields. A reserved key is never a field's name.
EXISTENCE = "@rid"


class Stage(IntEnum):
    """The order in which tasks run."""

    EDGE_DELETIONS = 0
    RECORDS = 1
    EDGES = 2
    LINKS = 3
    VERTEX_DELETIONS = 4


class Reversal(NamedTuple):
    """What remains to be undone in one record. A *writer* is the id of a later statement, or 0 if there is none."""

    # The last version in the archive, even if the record was deleted afterwards.
    latest: RawRecord
    # The fields to revert, excluding bags, each with the writer that changed it later.
    field_writers: dict[str, int]
    # The old record, but with the values that those writers assigned. None if no field has a writer.
    with_later_values: RawRecord | None
    # Whether the record existed before the undone statements. None if no creation or deletion remains to be undone.
    existed: bool | None
    # Whether the record is missing because of the undone statements.
    puts_back: bool
    # The writer that later deleted or recovered the record.
    record_writer: int
    # The fields to revert that a later statement may have set to the value that they had, each with that statement.
    same_value_writers: dict[str, int]


class RecordTask(NamedTuple):
    """A task to return a record to its old state.

    A record that is not `selected` was reached through an edge or a link, and is recovered only if it is missing.
    In an undo, `reversal` specifies the fields to revert. If the undo deletes the record, `record` is its first
    version.
    """

    record: RawRecord
    selected: bool
    reversal: Reversal | None = None

    @property
    def deletes(self) -> bool:
        """Whether the task deletes the record, because an undone statement created it."""
        return self.reversal is not None and self.reversal.existed is False


class LinkTask(NamedTuple):
    """A task to make a bag of `vertex` list `target` at least `times` times or, with `at_most`, at most that often.

    The target is an edge record that still exists, or the other end of a lightweight edge.
    """

    vertex: RID
    bag: str
    target: RID
    times: int
    at_most: bool = False


PartTask = RecordTask | LinkTask


class PlannedChange(NamedTuple):
    """A record to write, with its live state `before` and its new state `after`.

    `before` is None if the record is missing, and `after` then carries the version of the old record. `after` is None
    if the record is to be deleted.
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
    """A remark for the user about one record, such as why it is skipped. `detail` never contains record values."""

    rid: RID
    action: RecordAction.ValueType
    detail: str = ""
    # False for a conflict that undoing later statements does not resolve, such as a violated constraint.
    is_later_work: bool = True


@dataclass(slots=True)
class WritePlan:
    """The content of one write."""

    changes: list[PlannedChange] = field(default_factory=list)
    # The changes rely on these records, which must not change before the write.
    expected: list[RawRecord] = field(default_factory=list)
    notes: list[PlanNote] = field(default_factory=list)
    # The tasks that caused the changes. All other tasks need no write.
    effective_tasks: list[PartTask] = field(default_factory=list)
    # Whether each task changes only its own record and expects no other, so that the changes can be written separately.
    is_separable: bool = True


class LaterWrites(NamedTuple):
    """What happened to a record since an unfinished recovery started writing, according to the change log."""

    # An upper bound for the record's version at that start, or None if unknown.
    start_version: int | None = None
    is_deleted: bool = False
    # Whether a client has removed any of its links, or has written a whole body, which does not show what was removed.
    may_have_lost_links: bool = False


class Obstacle(NamedTuple):
    """Why a change must not be made: the nodes would reject it, or it belongs to something that stays as it is."""

    detail: str
    # Whether the work of a later statement is in the way, so that undoing that statement is the remedy.
    is_later_work: bool


# The changes that must not be made, each with the reason. The key is a record id, plus either the rejected action or
# the name of a field that cannot be reverted. `checks.py` and the package `conflicts` find them.
Obstacles = dict[tuple[RID, RecordAction.ValueType | str], Obstacle]
# In the key of an obstacle: the record must stay exactly as it is, with its edges.
EVERY_ACTION = RECORD_ACTION_UNSPECIFIED


@dataclass(frozen=True, slots=True)
class PlanRules:
    """The settings and worksheet lookups that all writes of a recovery share."""

    graph: GraphSchema
    on_conflict: OnConflict.ValueType
    # Returns the old record, or None if there is no task for this id.
    find_old_record: Callable[[RID], RawRecord | None]
    find_task: Callable[[RID], RecordTask | None]
    find_later_writes: Callable[[RID], LaterWrites]
    is_undo: bool
    # The version floor of the unfinished run that this run continues, or 0. See `RecoveryAttempt`.
    version_floor: int
    obstacles: Obstacles = field(default_factory=dict)
    # The record clusters that an undo drops after it has deleted their records.
    clusters_to_drop: set[int] = field(default_factory=set)

    @property
    def conflict_action(self) -> RecordAction.ValueType:
        """The action to report for a conflict that is not overwritten."""
        is_skipped = self.on_conflict in (ON_CONFLICT_SKIP, ON_CONFLICT_OVERWRITE)
        return RECORD_ACTION_SKIP if is_skipped else RECORD_ACTION_CONFLICT

    def is_recovered(self, task: RecordTask, current: RawRecord) -> bool:
        """Return whether an unfinished run already handled a record. If so, any differences are later work."""
        if not self.version_floor:
            return False
        was_unchanged = self.find_later_writes(current.rid).start_version == task.record.version
        # With `--on-conflict fail`, that run could only start writing if no selected record differed.
        was_equal = was_unchanged or self.conflict_action == RECORD_ACTION_CONFLICT
        return (task.selected and was_equal) or current.version >= self.version_floor


def list_ids_to_read(tasks: Iterable[PartTask], live: Mapping[RID, RawRecord], rules: PlanRules) -> set[RID]:
    """Return the ids of the live records that `plan_write` needs, given the `live` records read so far.

    Call it repeatedly until it returns no new ids, because a live edge may have different ends than its old version.
    """
    return {rid for task in tasks for rid in _iterate_task_ids(task, live, rules) if is_record_id(rid)}


def _iterate_task_ids(task: PartTask, live: Mapping[RID, RawRecord], rules: PlanRules) -> Iterator[RID]:
    """Yield the ids of all records that a recovery task may touch, so that they can be read before it is planned.

    These are the task's own records and, for an edge, the vertices at both ends of every known version. `live`
    contains the current records that have been read so far. An id may be yielded more than once.
    """
    graph = rules.graph
    if isinstance(task, LinkTask):
        rid = task.target
        yield task.vertex
    else:
        rid = task.record.rid
        if graph.is_edge(rid):
            later_states = (task.reversal.latest, task.reversal.with_later_values) if task.reversal else ()
            for state in filter(None, (task.record, *later_states)):
                yield from graph.find_ends(state).values()
    yield rid

    current = live.get(rid)
    if current is None:
        return
    # Recovering an edge adds it to the edge lists of its current ends. Request them here, so that the result does
    # not depend on whether another task happened to read them.
    yield from graph.find_ends(current).values()

    # With `overwrite`, deleting a vertex also deletes its edges, which modifies its neighbours.
    is_deletion = isinstance(task, RecordTask) and task.deletes
    if is_deletion and rules.on_conflict == ON_CONFLICT_OVERWRITE and graph.is_vertex(current):
        for bag in MutableVertex(current, graph).bags.values():
            yield from bag
            yield from (end for link in bag if link in live for end in graph.find_ends(live[link]).values())


def plan_write(tasks: Sequence[PartTask], live: Mapping[RID, RawRecord], rules: PlanRules) -> WritePlan:
    """Plan one write that performs the tasks. `live` must contain all existing records from `list_ids_to_read`."""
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
        # Start over without the rejected tasks. A partly applied task could leave an edge with only one end.
        tasks = allowed_tasks


def _list_sides(link: LinkTask) -> list[tuple[RID, str, RID]]:
    """Return `(vertex, bag name, target)` for each of the two ends of a lightweight edge."""
    direction, _, label = link.bag.partition("_")
    opposite_bag = f"{OPPOSITE_DIRECTIONS[direction]}_{label}"
    return [(link.vertex, link.bag, link.target), (link.target, opposite_bag, link.vertex)]


def describe_writer(statement_id: int) -> str:
    """Name the later statement that conflicts with an undo. The id is 0 if the statement is not archived yet."""
    return f"statement {format_statement_id(statement_id)}" if statement_id else "a later write"


def _is_rewritten(current: RawRecord, latest: RawRecord) -> bool:
    """Return whether a write that is not archived yet has left a record unchanged. See `conflicts/same_values.py`."""
    return current.version == latest.version + 1 and not list_different_fields(current, latest)


def _format_names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


class _WritePlanner:
    """Applies tasks to an in-memory copy of the live records. `finish` returns the resulting changes."""

    def __init__(self, live: Mapping[RID, RawRecord], rules: PlanRules) -> None:
        self._plan = WritePlan()
        self._live = live
        self._rules = rules
        self._graph = rules.graph
        # The records after the tasks so far. Once a vertex is decoded, its current bags are in `_vertices` instead.
        self._records = dict(live)
        self._vertices: dict[RID, MutableVertex | None] = {}
        self._old_vertices: dict[RID, MutableVertex | None] = {}
        self._actions: dict[RID, RecordAction.ValueType] = {}
        self._expected: set[RID] = set()
        # What the current task has done.
        self._task_actions: list[tuple[RID, RecordAction.ValueType]] = []

    def run_task(self, task: PartTask) -> PlanNote | None:
        """Apply a task. If it hits an obstacle, return a note; the caller must then plan again without this task."""
        self._task_actions.clear()
        if isinstance(task, LinkTask):
            if task.at_most:
                self._remove_link(task)
            else:
                self._recover_link(task)
        elif task.reversal is None:
            self._recover_record(task)
        else:
            self._undo_record(task, task.reversal)
        if self._task_actions:
            self._plan.effective_tasks.append(task)

        subject = task.target if isinstance(task, LinkTask) else task.record.rid
        obstacles = self._rules.obstacles
        for rid, action in self._task_actions:
            if rid != subject or isinstance(task, LinkTask):
                self._plan.is_separable = False
            if obstacle := obstacles.get((rid, EVERY_ACTION)) or obstacles.get((rid, action)):
                cause = "" if rid == subject else f"{rid} cannot be changed: "
                return PlanNote(subject, self._rules.conflict_action, cause + obstacle.detail, obstacle.is_later_work)
        return None

    def _recover_record(self, task: RecordTask) -> None:
        """Put a missing record back. If a selected record exists but differs, overwrite it or report a conflict.

        A record that is not `selected` was only reached through a link, and is never overwritten. A nonzero
        `version_floor` means that an unfinished run came before. What clients have written since then is kept.
        """
        old = task.record
        current = self._records.get(old.rid)
        if current is None:
            if self._rules.version_floor and self._rules.find_later_writes(old.rid).is_deleted:
                self._add_note(old.rid, RECORD_ACTION_SKIP, "it was deleted after the unfinished recovery began")
            else:
                self._store_record(None, old, RECORD_ACTION_PUT_BACK)
            return

        differences = self._graph.list_differences(current, old) if task.selected else []
        if not differences:
            # The record stays as it is. But if it is an edge, it may be missing from its vertices' edge lists.
            self._attach_edge(current)
        elif self._rules.is_recovered(task, current):
            self._add_note(old.rid, RECORD_ACTION_WRITTEN_SINCE, "after the unfinished recovery")
            self._attach_edge(current)
        elif self._rules.on_conflict == ON_CONFLICT_OVERWRITE:
            self._store_record(current, old, RECORD_ACTION_OVERWRITE)
        else:
            self._add_conflict(old.rid, f"it differs in {_format_names(differences)}")

    def _undo_record(self, task: RecordTask, reversal: Reversal) -> None:
        """Undo the statements in one record: delete it, put it back, or revert its fields."""
        old = task.record
        current = self._records.get(old.rid)
        if current is None and not reversal.puts_back:
            # A later statement deleted the record. It stays deleted, which is a conflict if anything is left to undo.
            if reversal.existed is not None or reversal.field_writers:
                drop = self._rules.obstacles.get((old.rid, RECORD_ACTION_PUT_BACK))
                detail = drop.detail if drop else f"{describe_writer(reversal.record_writer)} deleted it"
                self._add_conflict(old.rid, detail)
        elif task.deletes and self._may_delete(current, reversal):
            # The undone statements created the record.
            if current is not None:
                self._delete_with_edges(current)
        elif current is None or reversal.puts_back:
            # The undone statements deleted the record, and may have updated it first.
            reverted = self._revert_fields(reversal.latest, old, reversal)
            self._recover_record(RecordTask(reverted, selected=True))
        elif reversal.field_writers:
            reverted = self._revert_fields(current, old, reversal)
            if reverted is not current:
                self._store_record(current, reverted, RECORD_ACTION_REVERT)

    def _revert_fields(self, current: RawRecord, old: RawRecord, reversal: Reversal) -> RawRecord:
        """Return `current` with the fields that the undone statements changed reset to their values in `old`.

        A field that a later write also changed is reported as a conflict, and keeps the later value unless the undo
        overwrites. If no field is reverted, the result is the `current` object itself.
        """
        # Maps each field to revert to the id of a later statement that also changed it, or to 0.
        writers = reversal.field_writers
        # Never replace a field that is now one of the vertex's edge lists (bags), because that would detach its edges.
        names = [
            name for name in writers if not (name.startswith(EDGE_FIELD_PREFIXES) and self._has_bag(current.rid, name))
        ]

        # The target is the old record plus all later writes. `reversal` covers only the archived ones, so any
        # difference between `current` and the last archived version (`latest`) is a later write too.
        target = old if reversal.with_later_values is None else reversal.with_later_values
        unarchived_names = list_different_fields(current, reversal.latest, names)
        target = copy_fields(target, current, unarchived_names)

        # A later write conflicts even if it assigned the old value again. For example, a balance is back at its old
        # value after the account has passed on money that it received by mistake.
        conflicts = [name for name in names if writers[name] or name in unarchived_names]
        is_rewritten = _is_rewritten(current, reversal.latest)
        same_value_names = [
            name for name in names if name not in conflicts and (is_rewritten or name in reversal.same_value_writers)
        ]
        # A removed value returns nevertheless, because the undo may delete its only copy.
        removed_names = list_removed_fields(old, current, same_value_names)
        same_value_names = [name for name in same_value_names if name not in removed_names]
        target = copy_fields(target, current, same_value_names)
        if conflicts or same_value_names:
            if conflicts:
                detail = f"{describe_writer(writers[conflicts[0]])} changed {_format_names(conflicts)}"
            else:
                writer = describe_writer(reversal.same_value_writers.get(same_value_names[0], 0))
                detail = f"{writer} wrote it unchanged, and may have meant to set {_format_names(same_value_names)}"
            overwrites = self._resolve_conflict(current.rid, detail)
            if overwrites:
                target = old

        # Skip the fields whose old value the nodes would reject, for example because of a unique index.
        reverted_names = []
        for name in list_different_fields(current, target, names):
            if obstacle := self._rules.obstacles.get((current.rid, name)):
                self._add_conflict(current.rid, obstacle.detail, is_later_work=obstacle.is_later_work)
            else:
                reverted_names.append(name)
        return copy_fields(current, target, reverted_names)

    def _has_bag(self, rid: RID, name: str) -> bool:
        vertex = self._get_vertex(rid)
        return vertex is not None and name in vertex.bags

    def _may_delete(self, current: RawRecord | None, reversal: Reversal) -> bool:
        """Return whether a record that the undone statements created may be deleted, and report any conflict.

        Earlier tasks have already removed the edges that those statements created, so a remaining edge is a conflict.
        """
        rid = reversal.latest.rid
        writer = next(filter(None, reversal.field_writers.values()), reversal.record_writer)
        if writer or (current is not None and self._graph.list_differences(current, reversal.latest)):
            return self._resolve_conflict(rid, f"{describe_writer(writer)} changed it")
        writer = reversal.same_value_writers.get(EXISTENCE, 0)
        if writer or (current is not None and _is_rewritten(current, reversal.latest)):
            return self._resolve_conflict(rid, f"{describe_writer(writer)} wrote it unchanged")
        if links := self._list_bag_links(rid):
            _, edge = links[0]
            return self._resolve_conflict(rid, f"it still has the edge {edge}")
        return True

    def _list_bag_links(self, rid: RID) -> list[tuple[str, RID]]:
        """Return `(bag name, target)` for each link in the bags of a vertex. Other records have none."""
        vertex = self._get_vertex(rid)
        if vertex is None:
            return []
        return [(name, target) for name, bag in vertex.bags.items() for target in bag]

    def _resolve_conflict(self, rid: RID, detail: str) -> bool:
        """Report that the undo conflicts with a later write, and return whether to overwrite that write."""
        overwrites = self._rules.on_conflict == ON_CONFLICT_OVERWRITE
        self._add_note(rid, RECORD_ACTION_OVERWRITE if overwrites else self._rules.conflict_action, detail)
        return overwrites

    def _delete_with_edges(self, record: RawRecord) -> None:
        for bag, target in self._list_bag_links(record.rid):
            edge = self._records.get(target)
            if edge is not None and record.rid in self._graph.find_ends(edge).values():
                self._delete_record(edge)
            else:
                self._remove_link(LinkTask(record.rid, bag, target, times=0))
        self._delete_record(record)

    def _delete_record(self, record: RawRecord) -> None:
        self._detach_edge(record, remaining_ends={})
        del self._records[record.rid]
        self._vertices.pop(record.rid, None)
        self._add_action(record.rid, RECORD_ACTION_DELETE)

    def _store_record(self, current: RawRecord | None, old: RawRecord, action: RecordAction.ValueType) -> None:
        """Replace `current` with `old`. A vertex keeps its current bags, and an edge moves back to its old ends."""
        graph = self._graph
        ends = graph.find_ends(old)
        if problem := self._find_end_problem(old.rid, ends):
            self._omit_edge(old.rid, problem)
            return
        is_new_or_moved = current is None or graph.find_ends(current) != ends
        if current is not None and is_new_or_moved:
            self._detach_edge(current, ends)
        # Decoding a vertex is slow, so skip it if its bags are right. Once it is decoded, `current` has outdated bags.
        is_decoded = self._vertices.get(old.rid) is not None
        if graph.is_vertex(old) and (is_decoded or graph.may_differ_in_bags(current, old)):
            vertex = MutableVertex(old, graph)
            vertex.replace_bags(self._get_vertex(old.rid))
            self._vertices[old.rid] = vertex
        self._records[old.rid] = old
        self._add_action(old.rid, action)
        if ends:
            self._attach_edge(old)
        # Require unchanged ends only for a new or moved edge. Other edges must not fail when clients write to an end.
        if is_new_or_moved:
            self._expected.update(ends.values())

    def _recover_link(self, link: LinkTask) -> None:
        """Add a link back to its bag, or report why the edge cannot be recovered."""
        target = self._records.get(link.target)
        is_edge = self._graph.is_edge(link.target)
        if link.vertex not in self._records:
            # An edge record has its own task, which reports the missing end. A lightweight edge does not.
            if not is_edge:
                self._omit_edge(link.vertex, f"it is missing, and had an edge to {link.target}")
        elif target is None:
            self._omit_edge(link.target, f"it is missing, and {link.vertex} had an edge to it")
        elif not is_edge:
            self._recover_lightweight_edge(link)
        elif self._is_end_of(link, target):
            self._attach_edge(target)
        # The edge was moved. If it has its own undo task, that task decides whether the move is a conflict.
        elif not self._rules.is_undo or self._rules.find_old_record(link.target) is None:
            self._omit_edge(link.target, f"the edge is no longer connected to {link.vertex}")

    def _is_older_edge(self, link: LinkTask) -> bool:
        """Return whether the link's edge already pointed to its vertex before the undone statements."""
        task = self._rules.find_task(link.target)
        return task is None or (not task.deletes and self._is_end_of(link, task.record))

    def _is_end_of(self, link: LinkTask, edge: RawRecord) -> bool:
        """Return whether the link's vertex is the end of `edge` in the direction of the link's bag."""
        direction = link.bag.partition("_")[0]
        return self._graph.find_ends(edge).get(direction) == link.vertex

    def _recover_lightweight_edge(self, link: LinkTask) -> None:
        for rid, bag, _ in _list_sides(link):
            if (vertex := self._get_vertex(rid)) is not None and not vertex.accepts_links(bag):
                self._omit_edge(link.target, f"field `{bag}` of {rid} holds a value other than edges")
                return
        for side in _list_sides(link):
            self._add_links(*side, link.times)

    def _remove_link(self, link: LinkTask) -> None:
        """Reduce a link to at most `link.times` occurrences, at both ends if it is a lightweight edge."""
        target = self._records.get(link.target)
        times = link.times
        # An earlier undo may have brought a dropped class back, and connected it to the edges that the drop had left
        # dangling. Undoing that undo drops the class again, and leaves them dangling again.
        was_dangling = link.vertex.cluster in self._rules.clusters_to_drop and self._is_older_edge(link)
        if target is not None and self._is_end_of(link, target) and not was_dangling:
            # As long as an edge record exists, its ends must list it.
            times = max(times, 1)
        for rid, bag, listed in _list_sides(link):
            if (vertex := self._get_vertex(rid)) is not None and vertex.count_links(bag, listed) > times:
                vertex.set_link_count(bag, listed, times)
                self._add_action(rid, RECORD_ACTION_RELINK)
                if target is not None:
                    self._expected.add(link.target)

    def finish(self, refusals: list[PlanNote]) -> WritePlan:
        """Return the plan, with one change for each modified record. `refusals` are the notes of rejected tasks."""
        # Refusals come first, because only a record's first note is kept, and the others may be mere consequences.
        self._plan.notes[:0] = refusals
        for rid, action in self._actions.items():
            before = self._live.get(rid)
            after = self._records.get(rid)
            vertex = self._vertices.get(rid)
            if after is not None and vertex is not None:
                after = replace(after, body=vertex.encode(self._get_old_vertex(rid)))
            if before is not None or after is not None:
                self._plan.changes.append(PlannedChange(rid, action, before, after))
        if self._expected:
            self._plan.is_separable = False
        self._plan.expected = [self._live[rid] for rid in sorted(self._expected - self._actions.keys())]
        return self._plan

    def _add_action(self, rid: RID, action: RecordAction.ValueType) -> None:
        self._task_actions.append((rid, action))
        if action != RECORD_ACTION_RELINK or rid not in self._actions:
            self._actions[rid] = action

    def _add_note(self, rid: RID, action: RecordAction.ValueType, detail: str) -> None:
        self._plan.notes.append(PlanNote(rid, action, detail))

    def _add_conflict(self, rid: RID, detail: str, *, is_later_work: bool = True) -> None:
        self._plan.notes.append(PlanNote(rid, self._rules.conflict_action, detail, is_later_work))

    def _omit_edge(self, rid: RID, detail: str) -> None:
        # A recovery may omit an edge whose other end the user did not select. An undo must revert its statements
        # completely, so there it is a conflict.
        self._add_note(rid, self._rules.conflict_action if self._rules.is_undo else RECORD_ACTION_OMIT, detail)

    def _find_end_problem(self, edge: RID, ends: Mapping[str, RID]) -> str:
        """Return why an edge cannot be attached to its ends, or an empty string if it can."""
        for direction, end in ends.items():
            if end not in self._records:
                return f"its end {end} is missing"
            vertex = self._get_vertex(end)
            if vertex is None or vertex.find_bag(direction, edge) is not None:
                continue
            bag = self._choose_bag(edge, direction, end)
            if not vertex.accepts_links(bag):
                return f"field `{bag}` of its end {end} holds a value other than edges"
        return ""

    def _attach_edge(self, edge: RawRecord) -> None:
        """Add an edge to the bags of its ends where it is missing. Does nothing if the record is not an edge."""
        for direction, end in self._graph.find_ends(edge).items():
            vertex = self._get_vertex(end)
            if vertex is not None and vertex.find_bag(direction, edge.rid) is None:
                self._add_links(end, self._choose_bag(edge.rid, direction, end), edge.rid, times=1)

    def _detach_edge(self, current: RawRecord, remaining_ends: Mapping[str, RID]) -> None:
        """Remove an edge from the bags of its ends, except for `remaining_ends`, which is keyed by direction."""
        for direction, end in self._graph.find_ends(current).items():
            if end == remaining_ends.get(direction):
                continue
            vertex = self._get_vertex(end)
            while vertex is not None and (bag := vertex.find_bag(direction, current.rid)) is not None:
                vertex.set_link_count(bag, current.rid, 0)
                self._add_action(end, RECORD_ACTION_RELINK)

    def _choose_bag(self, edge: RID, direction: str, end: RID) -> str:
        """Return the name of the bag that used to list an edge or, if unknown, the name that CREATE EDGE uses."""
        old_end = self._get_old_vertex(end)
        bag = None if old_end is None else old_end.find_bag(direction, edge)
        return bag or f"{direction}_{self._graph.edge_labels[edge.cluster]}"

    def _add_links(self, rid: RID, bag: str, target: RID, times: int) -> None:
        """Ensure that a bag of vertex `rid` lists `target` at least `times` times."""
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
