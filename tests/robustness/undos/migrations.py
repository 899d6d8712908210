"""Runs one random migration on a backend, undoes it, and compares the whole database with the model."""

import itertools
from collections import Counter
from dataclasses import replace
from random import Random
from typing import Any

from quiesce.errors import FailedAfterChange, QuiesceError, RecoveryUnfinished, UndoConflict
from quiesce.records import RID
from tests.robustness.undos.backends import OPERATOR, USERS, Backend, Killed, Outcome, UndoMigration
from tests.robustness.undos.migration_model import (
    Cells,
    MigrationModel,
    Prediction,
    State,
    derive_bags,
    find_differences,
    group_records,
    list_lineage,
)

MIGRATOR, APPLICATION = USERS
_KINDS = ("document", "vertex", "edge")
# A class changes its kind only if it is replaced, because an undo refuses to turn existing documents into edges.
_USUAL_KINDS = {
    **dict.fromkeys(("Item", "Book", "Memo", "Draft", "Base"), "document"),
    **dict.fromkeys(("Person", "City", "Team"), "vertex"),
    **dict.fromkeys(("Knows", "Visited", "Joined"), "edge"),
}
_SCHEMA = (
    "CREATE CLASS Item",
    "CREATE CLASS Book EXTENDS Item",
    "CREATE CLASS Memo",
    "CREATE CLASS Person EXTENDS V",
    "CREATE CLASS City EXTENDS V",
    "CREATE CLASS Knows EXTENDS E",
    "CREATE CLASS Visited EXTENDS E",
    "CREATE PROPERTY Item.code INTEGER (MANDATORY)",
    "CREATE PROPERTY Item.n INTEGER (MIN 1)",
    "CREATE PROPERTY Memo.text STRING (READONLY)",
    "CREATE PROPERTY Person.code INTEGER",
    "CREATE PROPERTY Person.n INTEGER",
    "CREATE INDEX Item.code UNIQUE",
    "CREATE INDEX Person.code UNIQUE",
    "CREATE INDEX Person.n DICTIONARY",
)
_FIELDS = ("code", "n", "text")
_RECORD_STATEMENTS = ("insert", "insert", "connect", "update", "update", "delete")
_SCHEMA_STATEMENTS = (
    "create_class",
    "create_property",
    "alter_property",
    "drop_property",
    "create_index",
    "drop_index",
)
_MIGRATION_STATEMENTS = (
    *_RECORD_STATEMENTS,
    *_SCHEMA_STATEMENTS,
    *("create_class", "drop_class", "drop_class", "replace_class", "alter_class", "change_clusters"),
    *("rewrite", "rewrite", "empty_class", "lift_constraint", "rebuild_index"),
)
_APPLICATION_STATEMENTS = (*_RECORD_STATEMENTS * 2, *("visit",) * 8, *_SCHEMA_STATEMENTS)


def run_migration(backend: Backend, seed: int) -> Counter[str]:
    """Return how often each case has occurred. A failure has the seed and the steps as a note."""
    migration = Migration(backend, Random(seed))
    try:
        with backend.open_database(seed):
            migration.run()
    except Exception as error:
        error.add_note("\n  ".join([f"Migration with seed {seed}:", *migration.steps]))
        raise
    return migration.counts


def _find_kind(state: State, class_name: str) -> str:
    lineage = list_lineage(state.cells, class_name)
    return "vertex" if "V" in lineage else "edge" if "E" in lineage else "document"


class _Statements:
    """Draws SQL for a state. The cluster may reject it. A method raises IndexError if the state lacks what it needs."""

    def __init__(self, state: State, random: Random, unique_value: int) -> None:
        self._state = state
        self._choose = random.choice
        self._unique_value = unique_value
        self._records = group_records(state.cells)
        self._kinds = {name: _find_kind(state, name) for name in _USUAL_KINDS if ("class", name) in state.cells}

    def _choose_class(self, *kinds: str) -> str:
        return self._choose([name for name, kind in self._kinds.items() if kind in (kinds or _KINDS)])

    def _choose_record(self, *kinds: str) -> RID:
        names = [name for name, kind in self._kinds.items() if kind in (kinds or _KINDS)]
        return self._choose(sorted(rid for rid, fields in self._records.items() if fields.get("@class") in names))

    def _choose_property(self) -> str:
        return self._choose(sorted(f"{cell[1]}.{cell[2]}" for cell in self._state.cells if cell[0] == "property"))

    def _draw_value(self, name: str) -> str:
        if name == "code":
            return str(self._choose([self._unique_value, self._unique_value, *range(4)]))
        return str(self._choose(range(4))) if name == "n" else self._choose(["'a'", "'abc'", "''"])

    def _draw_assignments(self) -> str:
        return ", ".join(f"{name} = {self._draw_value(name)}" for name in _FIELDS)

    def insert(self) -> list[str]:
        name = self._choose_class("document", "vertex")
        verb = "CREATE VERTEX" if self._kinds[name] == "vertex" else "INSERT INTO"
        return [f"{verb} {name} SET {self._draw_assignments()}"]

    def connect(self) -> list[str]:
        ends = f"FROM {self._choose_record('vertex')} TO {self._choose_record('vertex')}"
        return [f"CREATE EDGE {self._choose_class('edge')} {ends} SET {self._draw_assignments()}"]

    def update(self) -> list[str]:
        name = self._choose(_FIELDS)
        return [f"UPDATE {self._choose_record()} SET {name} = {self._draw_value(name)}"]

    def visit(self) -> list[str]:
        return [f"UPDATE {self._choose_record()} SET seen = {self._unique_value}"]

    def _delete(self, class_name: str, subject: object) -> list[str]:
        keyword = {"vertex": "VERTEX", "edge": "EDGE"}.get(self._kinds[class_name], "FROM")
        return [f"DELETE {keyword} {subject}"]

    def delete(self) -> list[str]:
        rid = self._choose_record()
        return self._delete(self._records[rid]["@class"], rid)

    def empty_class(self) -> list[str]:
        name = self._choose_class()
        return self._delete(name, name)

    def rewrite(self) -> list[str]:
        change = self._choose(["SET n = n + 1", "SET code = code + 1", "SET text = 'new'", "REMOVE n", "SET n = 'x'"])
        return [f"UPDATE {self._choose_class()} {change}"]

    def create_class(self, name: str = "", kind: str = "") -> list[str]:
        name = name or self._choose(list(_USUAL_KINDS))
        kind = kind or _USUAL_KINDS[name]
        if kind == "document":
            parent = self._choose(["", "", " ABSTRACT", f" EXTENDS {self._choose_class('document')}"])
            fill = f"INSERT INTO {name}"
        elif kind == "vertex":
            parent = f" EXTENDS {self._choose(['V', 'V', self._choose_class('vertex')])}"
            fill = f"CREATE VERTEX {name}"
        else:
            parent = " EXTENDS E"
            fill = f"CREATE EDGE {name} FROM {self._choose_record('vertex')} TO {self._choose_record('vertex')}"
        return [f"CREATE CLASS {name}{parent}", f"{fill} SET {self._draw_assignments()}"]

    def drop_class(self) -> list[str]:
        return [f"DROP CLASS {self._choose_class()} UNSAFE"]

    def replace_class(self) -> list[str]:
        name = self._choose_class()
        return [f"DROP CLASS {name} UNSAFE", *self.create_class(name, self._choose([self._kinds[name], *_KINDS]))]

    def alter_class(self) -> list[str]:
        parent = self._choose_class("document")
        change = self._choose(
            [f"SUPERCLASS +{parent}", "SUPERCLASS NULL", "STRICTMODE TRUE", "CUSTOM a=b", "ABSTRACT FALSE"]
        )
        return [f"ALTER CLASS {self._choose_class('document')} {change}"]

    def change_clusters(self) -> list[str]:
        name = f"extra{self._unique_value}"
        old_name = self._choose(
            [
                value
                for cell, value in sorted(self._state.cells.items(), key=str)
                if cell[0] == "cluster" and cell[1] > 5
            ]
        )
        owner = self._choose_class("document")
        addition = [
            f"CREATE CLUSTER {name}",
            f"ALTER CLASS {owner} ADDCLUSTER {name}",
            f"ALTER CLASS {owner} DEFAULTCLUSTER {name}",
        ]
        return self._choose(
            [addition, addition, [f"ALTER CLUSTER {old_name} NAME {name}"], [f"DROP CLUSTER {old_name}"]]
        )

    def create_property(self) -> list[str]:
        name = self._choose(_FIELDS)
        constraint = self._choose(["", " (MANDATORY)", " (MIN 2)", " (READONLY)"])
        return [
            f"CREATE PROPERTY {self._choose_class()}.{name} {'STRING' if name == 'text' else 'INTEGER'}{constraint}"
        ]

    def alter_property(self) -> list[str]:
        changes = ["MIN 0", "MIN 3", "MIN NULL", "MANDATORY TRUE", "MANDATORY FALSE", "READONLY FALSE", "TYPE STRING"]
        return [f"ALTER PROPERTY {self._choose_property()} {self._choose(changes)}"]

    def drop_property(self) -> list[str]:
        return [f"DROP PROPERTY {self._choose_property()} FORCE"]

    def lift_constraint(self) -> list[str]:
        statements = ["ALTER PROPERTY Memo.text READONLY FALSE", f"UPDATE Memo SET text = '{self._unique_value}'"]
        return [*statements, "ALTER PROPERTY Memo.text READONLY TRUE"]

    def create_index(self) -> list[str]:
        return [
            f"CREATE INDEX {self._choose_property()} {self._choose(['UNIQUE', 'UNIQUE', 'NOTUNIQUE', 'DICTIONARY'])}"
        ]

    def drop_index(self) -> list[str]:
        return [f"DROP INDEX {self._choose(sorted(self._state.list_names('index')))}"]

    def rebuild_index(self) -> list[str]:
        name = self._choose(["Item", "Person"])
        return [f"DROP INDEX {name}.code", f"UPDATE {name} SET code = code + 1", f"CREATE INDEX {name}.code UNIQUE"]


class Migration:
    def __init__(self, backend: Backend, random: Random) -> None:
        self._backend = backend
        self._random = random
        self._unique_values = itertools.count(10)
        self.steps: list[str] = []
        self.counts: Counter[str] = Counter()

    def _read_state(self) -> State:
        return State.read(self._backend.read_definition(), self._backend.read_all())

    def run(self) -> None:
        random = self._random
        for sql in _SCHEMA:
            self._backend.execute(OPERATOR, sql)
        self._model = MigrationModel(self._read_state())
        for kind in ["insert"] * 16 + ["connect"] * 6:
            self._run_statements(OPERATOR, kind)
        self._model = MigrationModel(self._read_state())
        mark = self._backend.mark()
        self.steps.append("mark")

        has_application = random.random() < 0.6
        while self._model.predict().cells == self._model.current.cells:
            for _ in range(random.randint(2, 12)):
                self._run_statements(MIGRATOR, random.choice(_MIGRATION_STATEMENTS))
                if has_application and random.random() < 0.4:
                    self._run_statements(APPLICATION, random.choice(_APPLICATION_STATEMENTS))

        if has_application:
            self._undo_beside_application(mark)
        else:
            self._undo_alone(mark)

    def _run_statements(self, user: str, kind: str) -> None:
        try:
            statements = getattr(_Statements(self._model.current, self._random, next(self._unique_values)), kind)()
        except IndexError:
            return
        for sql in statements:
            self._execute(user, sql)

    def _execute(self, user: str, sql: str) -> None:
        try:
            self._backend.execute(user, sql)
        except QuiesceError as error:
            sql += f"  -- {error.name}"
        state = self._read_state()
        if state != self._model.current:
            new_ids = sorted(set(state.list_names("record")) - set(self._model.current.list_names("record")))
            self.steps.append(f"{user}: {sql} {new_ids or ''}")
        self._model.observe(state, is_migration=user == MIGRATOR)

    def _undo_alone(self, mark: str) -> None:
        """Without other writers, the marked state returns. So does the migrated state, if the undo is undone."""
        marked = self._model.marked
        migrated = self._model.current
        self.counts["alone"] += 1
        command = UndoMigration(mark, self._random.choice([MIGRATOR, None]))
        known_ids = self._backend.read_times().keys()
        self._check_success(self._undo(command), marked)
        undo_ids = sorted(self._backend.read_times().keys() - known_ids)
        self._backend.check_database()
        assert not self._undo(command).statement_id, "a finished undo finds more work"

        # DROP CLASS UNSAFE leaves dangling edges or links. An undo does not write them again.
        is_graph_whole = migrated.bags == derive_bags(migrated.cells)
        redo = self._undo(UndoMigration(ids=undo_ids))
        if isinstance(redo.error, UndoConflict):
            has_violations = any(self._model.find_violations(marked.cells, migrated.cells))
            assert has_violations or not is_graph_whole, "the undo cannot be undone"
            return
        self._check_success(redo, migrated if is_graph_whole else replace(migrated, bags=self._read_state().bags))
        self.counts["undo of the undo"] += 1
        self._check_success(self._undo(command), marked)

    def _undo_beside_application(self, mark: str) -> None:
        prediction = self._model.predict()
        self.steps.append(f"the model predicts {prediction.certain=}, {prediction.late=}, {prediction.possible=}")
        before = self._model.current
        outcome = self._undo(UndoMigration(mark, MIGRATOR), prediction)

        if outcome.error is None:
            self.counts["beside an application"] += 1
            assert not prediction.certain + prediction.late, "the undo ignores a conflict"
            state = self._read_state()
            _check_equal(state.cells, prediction.cells)
            _check_equal(state.bags, derive_bags(prediction.cells))
            self._backend.check_database()
            return

        if isinstance(outcome.error, UndoConflict) and self._read_state() == before:
            self.counts["conflict"] += 1
            assert prediction.certain or prediction.possible or prediction.late, "the model predicts no conflict"
        else:
            self.counts["late conflict"] += 1
            assert isinstance(outcome.error, FailedAfterChange | UndoConflict | RecoveryUnfinished), outcome.error
            assert prediction.late, "the model predicts no late conflict"
            assert not prediction.certain, "the undo has ignored a conflict"
        if self._random.random() < 0.5:
            self._skip_conflicts(mark, prediction)
        else:
            self._check_success(self._undo(UndoMigration(mark)), self._model.marked)
            self.counts["undo of all users"] += 1

    def _skip_conflicts(self, mark: str, prediction: Prediction) -> None:
        """Everything must be reverted or listed, and the application's work must stay."""
        self.counts["skip"] += 1
        before = self._read_state().cells
        outcome = self._undo(UndoMigration(mark, MIGRATOR, on_conflict="skip"))
        assert outcome.error is None, outcome.error
        cells = self._read_state().cells
        for cell in find_differences(cells, prediction.cells):
            if cell[0] in ("record", "field"):
                assert cell[1] in outcome.listed, f"{cell} is neither reverted nor listed"
            else:
                name = ".".join(cell[1:]) if cell[0] != "cluster" else cells.get(cell) or prediction.cells[cell]
                is_listed = any(text.endswith(f" {name}") for text in outcome.listed_schema)
                assert is_listed or (cell[0] == "cluster" and outcome.listed_schema), f"{cell} is not listed"
        for cell in self._model.later_work & before.keys():
            if before[cell] == prediction.cells.get(cell) or cell[0] == "record":
                assert cells.get(cell) == before[cell], f"the application's {cell} is lost"

    def _undo(self, command: UndoMigration, prediction: Prediction | None = None) -> Outcome:
        """Run a dry run and then the command, with kills. With a prediction, the application also keeps writing."""
        before = self._read_state()
        preview = self._backend.preview(command)
        assert self._read_state() == before, "the dry run has changed something"
        kills_left = self._random.choice([0, 0, 1, 3])

        def disturb(_is_before_write: bool) -> None:
            nonlocal kills_left
            if prediction is not None and not prediction.late and self._random.random() < 0.3:
                self._write_beside_undo(before.cells, prediction.cells)
            if kills_left and self._random.random() < self._backend.disturbance_chance:
                kills_left -= 1
                self.counts["kill"] += 1
                self.steps.append("  kill")
                raise Killed

        self.steps.append(f"{command}: dry run {preview}")
        while True:
            kills_before = self.counts["kill"]
            outcome = self._backend.run(command, disturb)
            self.steps.append(f"  -> {outcome}")
            if not isinstance(outcome.error, RecoveryUnfinished) or self.counts["kill"] == kills_before:
                break
        if preview.error is not None:
            assert type(outcome.error) is type(preview.error), "the dry run fails, but the undo does not"
        elif outcome.error is None:
            changed = find_differences(before.cells, self._read_state().cells)
            schema_cells = [cell for cell in changed if cell[0] not in ("record", "field")]
            if not outcome.listed_schema:
                assert len(preview.planned_schema) >= len(schema_cells), "the dry run hides schema changes"
        return outcome

    def _write_beside_undo(self, before: Cells, predicted: Cells) -> None:
        """Set a field of a record that exists before and after the undo. This is never a conflict."""
        rid = self._random.choice([*sorted(group_records(before).keys() & group_records(predicted).keys()), None])
        value = next(self._unique_values)
        if any(cell[0] == "property" and cell[2] != "text" and before[cell]["type"] == "STRING" for cell in before):
            # The UPDATE would also convert the record's numbers to the new type of their property.
            return
        try:
            self._backend.execute(APPLICATION, f"UPDATE {rid} SET beside = {value}")
        except QuiesceError:
            return
        self.counts["write beside a job"] += 1
        self.steps.append(f"  {APPLICATION}: UPDATE {rid} SET beside = {value}")
        predicted["field", rid, "beside"] = (value, int)

    def _check_success(self, outcome: Outcome, expected: State) -> None:
        assert outcome.error is None, outcome.error
        state = self._read_state()
        _check_equal(state.cells, expected.cells)
        _check_equal(state.bags, expected.bags)
        _check_equal(state.property_order, expected.property_order)


def _check_equal(actual: dict[Any, Any], expected: dict[Any, Any]) -> None:
    differences = find_differences(actual, expected)
    assert not differences, "".join(f"\n{key} is {got}, not {wanted}" for key, (got, wanted) in differences.items())
