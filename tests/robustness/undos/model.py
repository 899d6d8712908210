"""What a small graph contains, who has changed it, and what an undo or a recovery must make of it."""

import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from quiesce.records import RID

# A record exists as long as it has this field.
CLASS = "@class"


class Link(NamedTuple):
    """The lightweight edges between two vertices. The model keeps them like a record with the field `count`."""

    source: RID
    target: RID


Key = RID | Link
# Without the bags of edges, which follow from the edges. A missing record has no fields, and a missing field is None.
Fields = dict[str, Any]
Records = dict[Key, Fields]


@dataclass(eq=False)
class Statement:
    """A statement, a transaction, or the writes of one job. `id` is 0 if the test cannot undo it."""

    user: str
    id: int = 0
    undoes: Collection[Statement] = ()
    is_recovery: bool = False


class Stamped(NamedTuple):
    """The value of a field. Each write gives a new stamp, but an undo brings back the old stamp with the old value."""

    value: Any = None
    stamp: int = 0


class Change(NamedTuple):
    statement: Statement
    commit: int
    old: Stamped
    new: Stamped
    is_link: bool
    # Only if the field went with its record: the creations and deletions of that record.
    lives: list[Change] | None


@dataclass
class Plan:
    """What a command must do if no client writes meanwhile."""

    target: Records
    stamps: dict[tuple[Key, str], int] = field(default_factory=dict)
    # What stays wholly or partly as it is, with the reason. The result must list it.
    left: dict[Key, str] = field(default_factory=dict)
    # Those of `left` that do not stop a command with `fail`.
    omitted: set[Key] = field(default_factory=set)
    # The result may list these, and `fail` may stop for them. The data is the same either way.
    may_be_listed: set[Key] = field(default_factory=set)
    # Edges that may be reverted first, and then go with a created vertex.
    passing: Records = field(default_factory=dict)
    # Whether an undo may leave more records than `left` wholly or partly as they are, provided that it lists them.
    may_keep_more: bool = False


def list_ends(key: Key, fields: Fields) -> set[RID]:
    if isinstance(key, Link):
        return set(key) if fields else set()
    return {fields[side] for side in ("out", "in") if side in fields}


def find_differences(first: Records, second: Records) -> set[Key]:
    return {key for key in first.keys() | second.keys() if first.get(key, {}) != second.get(key, {})}


def without_missing(fields: Fields) -> Fields:
    return {name: value for name, value in fields.items() if value is not None}


def delete_with_edges(records: Records, keys: Iterable[Key]) -> None:
    deleted = set(keys)
    records.update({key: {} for key, fields in records.items() if deleted & {key, *list_ends(key, fields)}})


class Model:
    """`Person.code` is unique, `Person.n` is at least `min_n`, and the class `Note` may be dropped."""

    def __init__(self) -> None:
        self.records: Records = {}
        self.min_n = 0
        self.has_notes = True
        self.changes = defaultdict[Key, dict[str, list[Change]]](lambda: defaultdict(list))
        # The statements that wrote a record without changing it.
        self.same_value_writers = defaultdict[RID, list[Statement]](list)
        self._commits = itertools.count(1)

    def select(self, *class_names: str) -> list[RID]:
        return sorted(
            key for key, fields in self.records.items() if isinstance(key, RID) and fields.get(CLASS) in class_names
        )

    def get_field(self, key: Key, name: str) -> Stamped:
        changes = self.changes[key].get(name)
        return changes[-1].new if changes else Stamped()

    def commit(self, statement: Statement, plan: Plan) -> None:
        commit = next(self._commits)
        for key in find_differences(self.records, plan.target):
            fields = plan.target.get(key, {})
            for name in {*self.records.get(key, {}), *fields}:
                if (old := self.get_field(key, name)).value != fields.get(name):
                    changes = self.changes[key][name]
                    stamp = commit
                    if (
                        changes
                        and changes[-1].lives
                        and not self.records[key]
                        and changes[-1].old.value == fields[name]
                    ):
                        # A record that comes back with its last value has no change in this field.
                        stamp = changes[-1].old.stamp
                    new = Stamped(fields.get(name), plan.stamps.get((key, name), stamp))
                    lives = self.changes[key][CLASS] if isinstance(key, RID) and not fields and name != CLASS else None
                    changes.append(Change(statement, commit, old, new, isinstance(key, Link), lives))
            self.records[key] = fields

    def find_written_after(self, statements: Collection[Statement], users: Collection[str]) -> set[RID]:
        """Return the records that some users have changed after the last of some statements."""
        log = [(key, change) for key, fields in self.changes.items() for change in itertools.chain(*fields.values())]
        last = max(change.commit for _, change in log if change.statement in statements)
        keys = {key for key, change in log if change.commit > last and change.statement.user in users}
        return {key for key in keys if isinstance(key, RID)}

    def find_violations(self, target: Records) -> list[tuple[Key, str, tuple[str, ...]]]:
        """Return the changed records that the schema or the graph refuses, each with the reason and its fields."""
        violations: list[tuple[Key, str, tuple[str, ...]]] = []
        for key, fields in target.items():
            if fields.get(CLASS) == "Person" and fields.get("n", self.min_n) < self.min_n:
                violations.append((key, "constraint", ("n",)))
            if not all(map(target.get, list_ends(key, fields))):
                violations.append((key, "missing end", ("out", "in")))
        codes = [fields.get("code") for fields in target.values()]
        return violations or [
            (key, "taken key", ("code",))
            for key, fields in target.items()
            if fields.get("code") not in (None, self.get_field(key, "code").value) and codes.count(fields["code"]) > 1
        ]

    def leave_violation(self, plan: Plan, listed: Collection[Key], *, by_field: bool) -> bool:
        """Take one violation out of a plan, if it has one. Of two records that want one key, a `listed` one loses."""
        violations = self.find_violations(plan.target)
        if not violations:
            return False
        key, reason, names = max(violations, key=lambda violation: violation[0] in listed)
        live = self.records.get(key, {})
        kept = {name: live.get(name) for name in names}
        plan.target[key] = without_missing(plan.target[key] | kept) if live and by_field else live
        plan.left[key] = reason
        return True


@dataclass
class Undo:
    """`window` has a user and two times that select the statements. Without it, the command names their ids."""

    on_conflict: str
    allow_steps: bool
    statements: list[Statement]
    window: tuple[str, int, int] | None = None

    def plan(self, model: Model, listed: Collection[Key]) -> Plan:
        plan = Plan(dict(model.records))
        for key in model.records:
            if isinstance(key, Link):
                self._plan_link(model, plan, key)
            else:
                self._plan_record(model, plan, key)
        while self._resolve_later_edge(model, plan) or model.leave_violation(plan, listed, by_field=True):
            pass
        plan.may_keep_more = self._skips_removed_data(model, plan) or any(
            any(map(self._list_net_changes, model.changes[rid].values()))
            for rid, writers in model.same_value_writers.items()
            if set(writers).difference(self.statements)
        )
        return plan

    def _skips_removed_data(self, model: Model, plan: Plan) -> bool:
        """Return whether a removed record or value may not come back, so that its possible copies must stay."""
        # `n` is the only field that statements remove, and that the schema can reject.
        rejected_keys = (
            key for key, reason in plan.left.items() if reason in ("constraint", "taken key", "dropped class")
        )
        return any("n" not in model.records[key] for key in rejected_keys)

    def _list_open_changes(self, changes: list[Change]) -> list[Change]:
        """Return the selected changes of a field that no other statement has undone."""
        return [
            change
            for index, change in enumerate(changes)
            if change.statement in self.statements and not self._is_undone(changes, index)
        ]

    def _is_undone(self, changes: list[Change], index: int) -> bool:
        if lives := changes[index].lives:
            return self._is_undone(lives, [life.commit for life in lives].index(changes[index].commit))
        for later_index, later in enumerate(changes[index + 1 :], index + 1):
            old_values = [change.old for change in changes[: index + 1] if change.statement in later.statement.undoes]
            reverts = changes[index].statement in later.statement.undoes and (later.is_link or later.new in old_values)
            if later.is_link and later.statement.is_recovery:
                # It brings back removed edges. But after the undo of their creation, they are later work.
                is_removal = (changes[index].new.value or 0) < (changes[index].old.value or 0)
                reverts = is_removal and set(changes[index].statement.undoes).isdisjoint(self.statements)
            if reverts and not self._is_undone(changes, later_index):
                return later.statement not in self.statements
        return False

    def _list_net_changes(self, changes: list[Change]) -> list[Change]:
        """Return the open changes of a field. Consecutive ones become one."""
        merged: list[Change] = []
        for change in self._list_open_changes(changes):
            is_back = changes[-1].new == change.old and changes[-1].statement not in self.statements
            if merged and is_back and change.lives and self._list_net_changes(change.lives):
                # Others have recovered the record, so only the earlier changes of this field are left.
                continue
            is_consecutive = merged and merged[-1].new == change.old
            merged.append(change._replace(old=merged.pop().old) if is_consecutive else change)
            if merged[-1].old == merged[-1].new:
                # A selected undo of selected statements.
                merged.pop()
        return [change for change in merged if change.old.value != change.new.value]

    def _plan_link(self, model: Model, plan: Plan, link: Link) -> None:
        log = model.changes[link]["count"]
        removals = [
            change.commit
            for index, change in enumerate(log)
            if not (change.new.value or change.statement in self.statements or self._is_undone(log, index))
        ]
        # Lightweight edges have no ids. Those that were added after others had removed all are later work.
        changes = [
            change
            for change in self._list_net_changes(log)
            if (change.new.value or 0) < (change.old.value or 0) or change.commit > max(removals, default=0)
        ]
        count = model.records[link].get("count", 0)
        count -= sum((change.new.value or 0) - (change.old.value or 0) for change in changes)
        plan.target[link] = {"count": count} if count > 0 else {}
        if changes and not all(map(model.records.get, link)):
            plan.may_be_listed.add(link)

    def _revert_fields(self, model: Model, plan: Plan, rid: RID, after: int = 0) -> tuple[Fields, set[str]]:
        """Undo the selected changes after a commit, from the newest. Return the fields, and those with conflicts."""
        reverted = {}
        conflicts = set()
        for name, changes in model.changes[rid].items():
            current = model.get_field(rid, name)
            net_changes = self._list_net_changes([change for change in changes if change.commit > after])
            for change in reversed(net_changes):
                if current.value == change.old.value:
                    continue
                if current == change.new or self.on_conflict == "overwrite":
                    current = change.old
                else:
                    conflicts.add(name)
            if net_changes and current.value == net_changes[0].old.value:
                conflicts.discard(name)
            if net_changes and current != net_changes[0].old and self.on_conflict != "overwrite":
                # Others have written the old value. That is a conflict, but an undo or a recovery may also finish work.
                plan.may_be_listed.add(rid)
                last = changes[-1]
                is_plain_update = not last.statement.undoes and last.commit > model.changes[rid][CLASS][-1].commit
                if is_plain_update and last.statement not in self.statements:
                    conflicts.add(name)
            reverted[name], plan.stamps[rid, name] = current
        return without_missing(reverted), conflicts

    def _plan_record(self, model: Model, plan: Plan, rid: RID, obstacle: str = "") -> None:
        live = model.records[rid]
        lives = model.changes[rid][CLASS]
        if not any(map(self._list_net_changes, model.changes[rid].values())):
            return
        own = self._list_open_changes(lives)
        if len(own) > 2 and not own[0].old.value and own[1].new == own[0].old and own[2].old.value:
            # The creation and its undo cancel each other. What others have recovered since is later work.
            del own[:2]
        reverted, conflicts = self._revert_fields(model, plan, rid)
        if not live and not (own and own[-1].new == model.get_field(rid, CLASS)):
            plan.may_be_listed.add(rid)
            # Another undo may have deleted a created edge together with its vertex.
            is_done = own and not own[0].old.value and lives[-1].statement.undoes
            if not is_done and (self._list_net_changes(lives) or self._had_work_before(model, rid, lives[-1].commit)):
                plan.left[rid] = "deleted since"
            return
        if own and not own[0].old.value:
            if not obstacle and (
                self.on_conflict == "overwrite" or not self._is_changed_after(model, rid, own[0].commit)
            ):
                plan.target[rid] = {}
                return
            # The creation stays, but the later selected statements are undone.
            creation = max(change.commit for change in own if change.new.value)
            reverted = self._revert_fields(model, plan, rid, after=creation)[0]
            conflicts = {CLASS}
        elif self._list_net_changes(lives):
            # A deletion also covers the fields that the record got only after others had recovered it.
            added = {name for name in reverted if not self._list_open_changes(model.changes[rid][name])}
            if self.on_conflict == "overwrite":
                reverted = without_missing(reverted | dict.fromkeys(added))
            else:
                # Others may also have recovered a version that lacks a field.
                lacking = reverted.keys() - live.keys() if live else set()
                reverted = without_missing(reverted | dict.fromkeys(lacking))
                conflicts = conflicts | added | lacking
        if reverted.get(CLASS) == "Note" and not model.has_notes:
            plan.left[rid] = "dropped class"
            return
        plan.target[rid] = reverted
        if conflicts:
            plan.left[rid] = obstacle or "later change"

    def _is_changed_after(self, model: Model, rid: RID, creation: int) -> bool:
        """Return whether a change of others is still in effect in a created record."""
        for name, changes in model.changes[rid].items():
            current = model.get_field(rid, name)
            for change in reversed(changes):
                if change.commit > creation and change.statement in self.statements and current == change.new:
                    current = change.old
            if current != next((change.new for change in reversed(changes) if change.commit <= creation), Stamped()):
                return True
        return False

    def _had_work_before(self, model: Model, rid: RID, deletion: int) -> bool:
        """Return whether a record lacked one of its old values when it was deleted."""
        return any(
            net_changes[0].old.value != (changes[-1].old.value if changes[-1].commit == deletion else None)
            for changes in model.changes[rid].values()
            if (net_changes := self._list_net_changes(changes))
        )

    def _resolve_later_edge(self, model: Model, plan: Plan) -> bool:
        """Handle one edge that would outlive a created vertex, if there is one."""
        for key, fields in plan.target.items():
            for end in sorted(list_ends(key, fields)):
                if model.records[end] and not plan.target[end]:
                    if self.on_conflict == "overwrite":
                        plan.target[key] = {}
                        if fields != model.records[key]:
                            plan.passing[key] = fields
                    else:
                        self._plan_record(model, plan, end, "later edge")
                    return True
        return False


@dataclass
class Recover:
    """The recovery of classes and records from the state before a statement."""

    on_conflict: str
    allow_steps: bool
    before: Statement
    old: Records = field(repr=False)
    parts: list[str | RID]
    # The records that still had their old versions when the command began.
    intact: set[RID]
    # The records that clients have deleted since the command began.
    deleted: set[RID] = field(default_factory=set)
    # The records that this command has written so far, or that an interrupted run has found intact.
    done: set[Key] = field(default_factory=set)
    continues: bool = False
    # The records that differed at the start of this run, with `skip`. Such a vertex does not bring its edges.
    skipped: set[Key] | None = None
    # What this run still has to do. It does not look again at the other records.
    due: set[Key] | None = None
    # The part of `deleted` from before this run.
    stays_deleted: set[RID] = field(default_factory=set)

    def interrupt(self) -> None:
        self.continues = True
        self.skipped = None
        self.due = None
        self.done |= self.intact
        self.stays_deleted = set(self.deleted)

    def plan(self, model: Model, listed: Collection[Key]) -> Plan:
        plan = Plan(dict(model.records))
        selected = {key for key, fields in self.old.items() if key in self.parts or fields.get(CLASS) in self.parts}
        if self.skipped is None:
            differing = {key for key in selected - self.done if model.records[key] not in ({}, self.old[key])}
            self.skipped = differing if self.on_conflict == "skip" else set()
        for key, old in self.old.items():
            if self.due is not None and key not in self.due:
                continue
            live = model.records[key]
            if old == live or not selected & {key, *list_ends(key, old) - self.skipped}:
                continue
            if not live and key in self.stays_deleted:
                plan.left[key] = "deleted again"
            elif not live or (isinstance(key, Link) and live["count"] < old["count"]):
                plan.target[key] = old
            elif key in selected and key not in self.done:
                if self.on_conflict == "overwrite":
                    plan.target[key] = old
                elif self.on_conflict == "skip" or not self.continues:
                    plan.left[key] = "differs"
            if live and (key in self.done or list_ends(key, live) != list_ends(key, old)):
                plan.may_be_listed.add(key)
        while model.leave_violation(plan, listed, by_field=False):
            pass
        plan.omitted = {key for key, reason in plan.left.items() if reason in ("missing end", "deleted again")}
        return plan
