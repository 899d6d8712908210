"""Draws one history, runs it on a backend, and compares each state and each result with the model."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from random import Random

from quiesce.errors import (
    AtomicWriteContended,
    FailedAfterChange,
    RecordsConflict,
    RecoveryContended,
    RecoveryUnfinished,
    UndoConflict,
)
from quiesce.records import RID, LinkBag, Record, update
from tests.robustness.undos.backends import OPERATOR, USERS, Backend, Killed, Outcome
from tests.robustness.undos.model import (
    CLASS,
    Fields,
    Key,
    Link,
    Model,
    Plan,
    Records,
    Recover,
    Statement,
    Undo,
    find_differences,
)
from tests.robustness.undos.statements import GROWTH, KINDS, SCHEMA, Draft

_BAG_PREFIXES = ("out_", "in_")


def run_history(backend: Backend, seed: int, command_count: int) -> Counter[str]:
    """Return how often each case has occurred. A failure has the seed and the steps as a note."""
    history = History(backend, Random(seed))
    try:
        with backend.open_database(seed):
            history.run(command_count)
    except Exception as error:
        error.add_note("\n  ".join([f"History with seed {seed}:", *history.steps]))
        raise
    return history.counts


def build_bags(records: Records) -> dict[Key, dict[str, list[RID]]]:
    """Return the bags that the vertices of a whole graph have."""
    bags = defaultdict[Key, dict[str, list[RID]]](lambda: defaultdict(list))
    for key, fields in records.items():
        if isinstance(key, Link) and fields:
            bags[key.source]["out_"] += [key.target] * fields["count"]
            bags[key.target]["in_"] += [key.source] * fields["count"]
        elif isinstance(key, RID) and fields.get(CLASS) == "Knows":
            for side in ("out", "in"):
                bags[fields[side]][f"{side}_Knows"].append(key)
    return {rid: {name: sorted(bag) for name, bag in vertex.items()} for rid, vertex in bags.items()}


def parse_graph(stored: Iterable[Record]) -> Records:
    """Return records in the form of the model. Their graph must be whole."""
    records: Records = {}
    bags: Records = {}
    for record in stored:
        records[record.rid] = {
            name: value for name, value in record.document().items() if not name.startswith(_BAG_PREFIXES)
        }
        bags[record.rid] = {name: sorted(bag) for name, bag in record.items() if name.startswith(_BAG_PREFIXES) and bag}
        for target, count in Counter(record.get("out_", ())).items():
            records[Link(record.rid, target)] = {"count": count}
    check_equal(bags, build_bags(records), "the graph is broken")
    return records


def _replace_links(record: Record, fields: Fields, bags: dict[str, list[RID]]) -> Fields:
    """The other values come from the stored record, because the model does not know their types."""
    values = {name: value if isinstance(value, RID) else record[name] for name, value in fields.items()}
    return values | {name: LinkBag(bag) for name, bag in bags.items()}


def check_equal(actual: Records, expected: Records, problem: str) -> None:
    keys = find_differences(actual, expected)
    assert not keys, problem + "".join(f"\n{key} is {actual.get(key)}, not {expected.get(key)}" for key in keys)


class History:
    def __init__(self, backend: Backend, random: Random) -> None:
        self.backend = backend
        self.random = random
        self.model = Model()
        self.steps: list[str] = []
        self.counts: Counter[str] = Counter()
        self.unique_values = itertools.count(100)
        # The statements whose ids are known, each with the records before its first write.
        self.statements: dict[Statement, Records] = {}
        self._undos: list[Undo] = []
        # The versions at the last read, and before the first write of each statement.
        self.versions: dict[RID, int] = {}
        self.versions_before: dict[Statement, dict[RID, int]] = {}

    def read_graph(self, writer: Statement) -> Records:
        """Return the stored records. Only `writer` may have changed them since the last call."""
        stored = self.backend.read_all()
        if (versions := {record.rid: record.version for record in stored}) != self.versions:
            self.versions_before.setdefault(writer, self.versions)
            self.versions = versions
        return parse_graph(stored)

    def run(self, command_count: int) -> None:
        for sql in SCHEMA:
            self.backend.execute(OPERATOR, sql)
        for kinds in [["create_vertex"]] * 5 + [list(GROWTH)] * 7:
            self.write_random(kinds)
        for _ in range(command_count):
            for _ in range(self.random.randrange(5)):
                self.write_random()
            if self.random.random() < 0.3:
                self._change_schema()
            Execution(self, self._draw_command()).run()
        self.backend.check_database()

    def write_random(self, kinds: Sequence[str] = KINDS, unique_value: int = 0) -> None:
        """Run a statement that changes something, and that the schema allows."""
        while True:
            draft = Draft(self.model, self.random, unique_value)
            try:
                getattr(draft, self.random.choice(kinds))()
            except IndexError:
                continue
            target = draft.target | {RID(-1, number): fields for number, fields in enumerate(draft.created)}
            if find_differences(target, self.model.records) and not self.model.find_violations(target):
                return self.write(draft)

    def write(self, draft: Draft) -> None:
        user = self.random.choice(USERS)
        old = dict(self.model.records)
        old_versions = self.versions
        if draft.sql:
            text = draft.sql[0] if len(draft.sql) == 1 else "; ".join(["BEGIN", *draft.sql, "COMMIT"])
            statement = Statement(user, self.backend.execute(user, text))
        else:
            changed = find_differences(old, draft.target)
            bags = build_bags(draft.target)
            text = f"write { {key: draft.target[key] for key in changed} }"
            changed |= find_differences(build_bags(old), bags)
            operations = [
                update(
                    record.rid, _replace_links(record, draft.target[record.rid], bags.get(record.rid, {})), unsafe=True
                )
                for record in self.backend.read_all()
                if record.rid in changed
            ]
            statement = Statement(user, self.random.getrandbits(63))
            self.backend.write(user, operations, statement.id)
        actual = self.read_graph(statement)
        new_ids = [key for key in actual if key not in draft.target]
        self.steps.append(f"{len(self.statements)}. {user}: {text} {new_ids or ''}")
        for fields in draft.created:
            draft.target[next(key for key in new_ids if actual[key] == fields)] = fields
        check_equal(actual, draft.target, "a statement has another effect")
        changed_keys = find_differences(old, actual) | find_differences(build_bags(old), build_bags(actual))
        for rid, _ in self.versions.items() - old_versions.items():
            if rid not in changed_keys:
                self.model.same_value_writers[rid].append(statement)
        self.model.commit(statement, Plan(draft.target))
        self.statements[statement] = old

    def _change_schema(self) -> None:
        model = self.model
        if model.has_notes and self.random.random() < 0.25:
            sql = "DROP CLASS Note"
            model.has_notes = False
            model.commit(Statement(OPERATOR), Plan(model.records | {rid: {} for rid in model.select("Note")}))
        else:
            if rids := [rid for rid in model.select("Person") if model.records[rid].get("n") == 0]:
                draft = Draft(model, self.random)
                draft.set_fields(f"[{', '.join(map(str, rids))}]", rids, n=1)
                self.write(draft)
            model.min_n = 1 - model.min_n
            sql = f"ALTER PROPERTY Person.n MIN {model.min_n}"
        self.steps.append(sql)
        self.backend.execute(OPERATOR, sql)
        check_equal(self.read_graph(Statement(OPERATOR)), model.records, "a schema change has another effect")

    def _draw_command(self) -> Undo | Recover:
        random = self.random
        statements = list(self.statements)
        on_conflict = random.choice(["fail", "skip", "overwrite"])
        allow_steps = random.random() < 0.5
        recent = statements[-random.choice([3, 6, 12]) :]
        first = random.choice(recent)
        kind = random.choice(["one", "one", "several", "window", "again", *["recover"] * 2])
        if kind == "recover" and (old := {key: fields for key, fields in self.statements[first].items() if fields}):
            rids = random.choices(sorted(key for key in old if isinstance(key, RID)), k=random.randint(1, 3))
            parts = [old[rid][CLASS] if random.random() < 0.6 else rid for rid in rids]
            self.steps.append(f"recover {parts} before {statements.index(first)}, {on_conflict}, {allow_steps=}")
            intact = {rid for rid, _ in self.versions_before[first].items() & self.versions.items()}
            return Recover(on_conflict, allow_steps, first, old, parts, intact)
        undo = Undo(on_conflict, allow_steps, [first])
        if kind == "several":
            undo.statements = random.sample(recent, random.randint(2, min(5, len(recent))))
        elif kind == "again" and self._undos:
            undo = replace(random.choice(self._undos[-2:]), on_conflict=on_conflict)
        elif kind == "window" and first.user in USERS:
            times = self.backend.read_times()
            since_ms = times[first.id][0]
            until_ms = times[random.choice(recent[recent.index(first) :]).id][1]
            until_ms = max(since_ms, until_ms)
            undo.window = first.user, since_ms, until_ms
            undo.statements = [
                other
                for other in statements
                if other.user == first.user and since_ms <= times[other.id][1] and times[other.id][0] <= until_ms
            ]
            self.counts["undo by time"] += 1
        self.counts["undo of an undo"] += any(statement.undoes for statement in undo.statements)
        self._undos.append(undo)
        numbers = sorted(map(statements.index, undo.statements))
        self.steps.append(f"undo {numbers}, {on_conflict}, allow_steps={undo.allow_steps}, window={undo.window}")
        return undo


class Execution:
    """One command, with its writers, kills and reruns.

    The engine chooses the order of its writes, so the model takes over each of them, if it is a part of the plan. The
    plan is made anew only after a writer. So an interrupted command without writers must reach its first target.
    """

    def __init__(self, history: History, command: Undo | Recover) -> None:
        self._history = history
        self._model = history.model
        self._backend = history.backend
        self._random = history.random
        self._command = command
        self._kills_left = self._random.choice([0, 0, 1, 2])
        self._writes_left = self._random.choice([0, 0, 1, 3])
        # A writer changes another field of one of these records before each write of the job.
        self._busy_ids: list[RID] = []
        self._preview = self._backend.preview(command)
        self._plan = command.plan(self._model, self._preview.listed)
        self._begin_run()

    def _begin_run(self) -> None:
        undoes = self._command.statements if isinstance(self._command, Undo) else ()
        self._statement = Statement(OPERATOR, undoes=undoes, is_recovery=isinstance(self._command, Recover))
        self._records_before: Records | None = None
        self._write_count = 0
        self._plans = [self._plan]
        # A run need not see work that arises after its start. All else must be done or listed in the end.
        self._due = self._find_open_work()

    def _find_open_work(self) -> set[Key]:
        return find_differences(self._model.records, self._plan.target) | self._plan.left.keys()

    def run(self) -> None:
        history = self._history
        check_equal(parse_graph(self._backend.read_all()), self._model.records, "the dry run has changed something")
        self._check_preview()
        if self._random.random() < 0.1:
            self._busy_ids = [rid for rid in self._model.select("Person", "Knows") if rid in self._due]
        while True:
            outcome = self._backend.run(self._command, self._disturb)
            self._accept_writes()
            history.steps.append(f"  -> {outcome}")
            history.counts[outcome.error.name if outcome.error else "atomic" if outcome.atomic else "steps"] += 1
            if not isinstance(outcome.error, RecoveryUnfinished):
                break
            assert "Nothing was changed" not in str(outcome.error), "the error contradicts itself"
            self._begin_run()
        history.counts.update(set(self._plan.left.values()))
        self._check_outcome(outcome)
        if not outcome.error:
            self._check_finished(outcome)
        if outcome.statement_id and self._records_before is not None:
            history.steps.append(f"{len(history.statements)}. is that job")
            self._statement.id = outcome.statement_id
            history.statements[self._statement] = self._records_before

    def _disturb(self, is_before_write: bool) -> None:
        """Act as the other clients while the job stands before or after a write. Raises Killed."""
        history = self._history
        self._accept_writes()
        kills = self._kills_left and self._random.random() < self._backend.disturbance_chance
        if is_before_write and self._busy_ids and self._model.records[rid := self._random.choice(self._busy_ids)]:
            draft = Draft(self._model, self._random)
            draft.set_fields(rid, [rid], seen=next(history.unique_values))
            history.write(draft)
            self._replan()
        while self._writes_left and self._random.random() < self._backend.disturbance_chance + 0.3 * kills:
            self._writes_left -= 1
            history.counts["write beside a job"] += 1
            old_ids = history.versions.keys()
            # A running job reads no archive, so it cannot notice that a field was changed and changed back.
            history.write_random(unique_value=next(history.unique_values))
            if isinstance(self._command, Recover):
                self._command.deleted |= old_ids - history.versions.keys()
            self._replan()
        if kills:
            self._kills_left -= 1
            if isinstance(self._command, Recover):
                self._command.interrupt()
                if len(self._plans) > 1:
                    self._plan = self._command.plan(self._model, self._preview.listed)
                    self._plans.append(self._plan)
                    self._due = self._find_open_work()
            history.steps.append("  kill")
            history.counts["kill"] += 1
            raise Killed

    def _replan(self) -> None:
        if isinstance(self._command, Recover):
            self._command.due = self._due
        self._plan = self._command.plan(self._model, self._preview.listed)
        self._plans.append(self._plan)
        self._due &= self._find_open_work()

    def _accept_writes(self) -> None:
        model = self._model
        actual = self._history.read_graph(self._statement)
        if isinstance(self._command, Recover) and not model.has_notes:
            model.has_notes = self._backend.has_class("Note")
        written = {key: actual.get(key, {}) for key in find_differences(model.records, actual)}
        if not written:
            return
        self._history.steps.append(f"  the job writes {written}")
        assert not self._must_fail(self._plans[0]), f"it writes despite conflicts: {self._plans[0].left}"
        for key, fields in written.items():
            live = model.records.get(key, {})
            target = self._plan.target.get(key, {})
            # A record that comes back keeps a value that a later write has assigned again.
            keeps_same_value = not live and key in model.same_value_writers and self._plan.may_keep_more
            for name in () if keeps_same_value or fields == self._plan.passing.get(key) else {*fields, *live}:
                assert fields.get(name) in (live.get(name), target.get(name)), f"wrong write: {key} must be {target}"
        if isinstance(self._command, Recover):
            self._command.done |= written.keys()
            self._command.deleted.difference_update(written)
        if not self._write_count:
            self._records_before = dict(model.records)
        self._write_count += 1
        model.commit(self._statement, replace(self._plan, target=actual))
        self._due &= self._find_open_work()

    def _must_fail(self, plan: Plan) -> bool:
        return self._command.on_conflict == "fail" and bool(plan.left.keys() - plan.omitted)

    def _check_preview(self) -> None:
        preview = self._preview
        records = self._model.records
        target = self._plan.target
        self._history.steps.append(f"  dry run: {preview}")
        self._check_outcome(preview)
        if not preview.error:
            changed = find_differences(records, target) | find_differences(build_bags(records), build_bags(target))
            expected = {key for key in changed if isinstance(key, RID)}
            wrong = (preview.planned ^ expected).difference(self._plan.passing, build_bags(self._plan.passing))
            keeps_more = self._plan.may_keep_more and preview.listed
            assert not wrong or keeps_more, f"the dry run is wrong about {wrong}"
        if isinstance(self._command, Undo):
            later = self._model.find_written_after(self._command.statements, USERS)
            assert later <= preview.written_since, f"the dry run hides later writes to {later - preview.written_since}"

    def _check_outcome(self, outcome: Outcome) -> None:
        """Each error and each listed record needs a reason, and an error must say whether anything was changed."""
        error = outcome.error
        plans = self._plans
        may_fail = self._command.on_conflict == "fail" and any(
            self._must_fail(plan) or plan.may_be_listed or plan.may_keep_more for plan in plans
        )
        if error is None:
            assert not self._must_fail(plans[0]), f"it ignores conflicts: {plans[0].left}"
            left = {key for plan in plans for key in (*plan.left, *plan.may_be_listed)}
            if not any(plan.may_keep_more for plan in plans):
                assert outcome.listed <= left.union(*map(self._list_all_ends, left)), f"it lists too much: {left=}"
            for key in self._due & self._plan.left.keys():
                assert outcome.lists(key), f"it is silent about {key}: {self._plan.left[key]}"
        elif isinstance(error, FailedAfterChange):
            assert len(plans) > 1, "it stops halfway without a writer"
            assert may_fail or self._busy_ids, "it stops without a conflict"
            assert "Nothing was changed" not in str(error), "the error contradicts itself"
        else:
            assert not self._write_count, "the error denies its writes"
            if isinstance(error, RecoveryContended | AtomicWriteContended):
                assert self._busy_ids, "a few writes have defeated it"
                assert not (isinstance(error, AtomicWriteContended) and self._command.allow_steps)
            else:
                assert isinstance(error, RecordsConflict | UndoConflict), error
                assert may_fail, "it fails without a conflict"

    def _list_all_ends(self, key: Key) -> set[RID]:
        """Return each vertex that an edge ever had. A result may list them together with the edge."""
        if isinstance(key, Link):
            return set(key)
        return {change.new.value for side in ("out", "in") for change in self._model.changes[key].get(side, ())}

    def _check_finished(self, outcome: Outcome) -> None:
        """Exit code 0 means that everything is done, or listed."""
        for key in self._due & find_differences(self._model.records, self._plan.target):
            # A writer may have removed the conflict after the job had skipped the record.
            was_skipped = outcome.lists(key) and any(key in plan.left for plan in self._plans[:-1])
            was_kept = outcome.lists(key) and any(plan.may_keep_more for plan in self._plans)
            assert was_skipped or was_kept, f"it has not finished: {key} must be {self._plan.target[key]}"
        assert not outcome.atomic or self._write_count <= outcome.attempts, "it is not atomic"
        assert outcome.statement_id or not self._write_count, "it names no statement"
