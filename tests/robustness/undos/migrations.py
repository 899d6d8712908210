"""Runs one random migration on a backend, undoes it beside an application, and compares the database with the model.

An undo may end in three ways:

* It finishes, and the database equals the model.
* It refuses before any change, and the model knows a conflict.
* It stops at a write that came after its plan. The indexes work, the status shows it, and it can be finished.
"""

from collections import Counter
from dataclasses import replace
from random import Random
from typing import Any

from quiesce.errors import FailedAfterChange, RecoveryUnfinished, UndoConflict
from tests.robustness.undos.backends import Backend, Killed, Outcome, UndoMigration
from tests.robustness.undos.migration_rules import SharedRules
from tests.robustness.undos.migration_state import Cell, State, derive_bags, find_differences, is_schema_cell
from tests.robustness.undos.migration_statements import (
    MIGRATION_SCRIPTS,
    MOSTLY_INSERTS,
    RISKY_SCRIPTS,
    SCHEMA_SCRIPTS,
    WRITES,
)
from tests.robustness.undos.migration_writers import APPLICATION, MIGRATOR, Writers


def run_migration(backend: Backend, seed: int) -> Counter[str]:
    """Return how often each case has occurred. A failure has the seed and the steps as a note."""
    steps: list[str] = []
    counts = Counter[str]()
    random = Random(seed)
    write_kinds = MOSTLY_INSERTS if seed % 5 < 2 else WRITES
    try:
        with backend.open_database(seed):
            Migration(backend, random, Writers(backend, random, write_kinds, steps, counts)).run()
    except Exception as error:
        error.add_note("\n  ".join([f"Migration with seed {seed}:", *steps]))
        raise
    return counts


class Migration:
    def __init__(self, backend: Backend, random: Random, writers: Writers) -> None:
        self._backend = backend
        self._random = random
        self._writers = writers
        self._model = writers.model
        self._steps = writers.steps
        self._counts = writers.counts
        self._mark = backend.mark()
        # How likely the application is to write before or after each write of the undo.
        self._write_chance = random.choice([0.2, 0.5, 0.8])
        self._has_undo_begun = False
        # The conflicts that the application's writes have made possible since the plan of the undo's first change.
        self._late_conflicts: list[str] = []

    def run(self) -> None:
        random = self._random
        has_application = random.random() < 0.85
        early_chance = random.choice([0, 0.4, 0.7]) if has_application else 0
        scripts, max_count = random.choice([(RISKY_SCRIPTS, 2), (MIGRATION_SCRIPTS, 4), (MIGRATION_SCRIPTS, 10)])
        while self._model.expected == self._model.current.cells:
            for _ in range(random.randint(1, max_count)):
                self._writers.run_script(MIGRATOR, random.choice(scripts))
                while random.random() < early_chance:
                    if random.random() < 0.1:
                        self._writers.run_script(APPLICATION, random.choice(SCHEMA_SCRIPTS))
                    else:
                        self._writers.write_freely()

        self._rules = self._writers.rules = SharedRules(self._model.expected, self._model.current.cells)
        self._migrated = self._model.current
        if has_application:
            self._undo_beside_application()
        else:
            self._undo_alone()
        assert not self._backend.reports_unfinished_undo(), "the status reports an undo that has finished"

    def _undo_alone(self) -> None:
        """Without other writers, the marked state returns. So does the migrated state, if the undo is undone."""
        marked = self._model.marked
        migrated = self._migrated
        self._counts["alone"] += 1
        command = UndoMigration(self._mark, self._random.choice([MIGRATOR, None]))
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
        self._check_success(redo, migrated if is_graph_whole else replace(migrated, bags=self._model.current.bags))
        self._counts["undo of the undo"] += 1
        self._check_success(self._undo(command), marked)

    def _undo_beside_application(self) -> None:
        if self._try_undo():
            self._counts["beside an application"] += 1
        elif self._writers.correct_keys() and self._try_undo():
            self._counts["finished after a correction"] += 1
        elif self._random.random() < 0.75:
            self._skip_conflicts()
        else:
            self._rules = SharedRules(self._model.marked.cells, self._migrated.cells)
            self._check_success(self._undo(UndoMigration(self._mark)), self._model.marked)
            self._counts["undo of all users"] += 1

    def _try_undo(self) -> bool:
        """Undo the migration while the application writes, and return whether that has finished."""
        model = self._model
        prediction = model.predict()
        self._steps.append(f"the model predicts {prediction.certain=}, {prediction.possible=}")
        was_begun = self._has_undo_begun
        before = model.current
        outcome = self._undo(UndoMigration(self._mark, MIGRATOR), has_application=True)
        if prediction.certain:
            assert isinstance(outcome.error, UndoConflict), f"the undo ignores a conflict: {outcome.error}"
            assert (model.current, self._has_undo_begun) == (before, was_begun), "the undo refuses after a change"

        if outcome.error is None:
            assert not model.predict().certain, "the undo ignores a write that came after its plan"
            _check_equal(model.current.cells, model.expected)
            _check_equal(model.current.bags, derive_bags(model.expected))
            self._check_violators(outcome)
            self._backend.check_database()
            return True
        if self._has_undo_begun:
            self._check_stop(outcome)
        else:
            self._counts["refusal"] += 1
            assert isinstance(outcome.error, UndoConflict), outcome.error
            assert prediction.certain or prediction.possible or self._late_conflicts, "the model knows no conflict"
        return False

    def _check_violators(self, outcome: Outcome) -> None:
        violators = self._model.list_violators(self._migrated.cells)
        self._counts["kept violator"] += len(violators)
        assert violators <= outcome.violators, f"it is silent about the invalid {violators - outcome.violators}"

    def _check_stop(self, outcome: Outcome) -> None:
        self._counts["stop"] += 1
        assert isinstance(outcome.error, FailedAfterChange | UndoConflict), outcome.error
        assert self._late_conflicts, "the undo has stopped, but no write after its plan was in its way"
        state = self._model.current
        if any(map(is_schema_cell, find_differences(state.cells, self._model.expected))):
            assert self._backend.reports_unfinished_undo(), "the status does not report the unfinished undo"

    def _skip_conflicts(self) -> None:
        """Everything must be reverted or listed, whole classes at a time, and the application's work must stay."""
        self._counts["skip"] += 1
        model = self._model
        command = UndoMigration(self._mark, MIGRATOR, on_conflict="skip")
        outcome = self._undo(command, has_application=self._random.random() < 0.5)
        if outcome.error is not None:
            self._check_stop(outcome)
            outcome = self._undo(command)
        assert outcome.error is None, outcome.error

        cells = model.current.cells
        for cell in find_differences(cells, model.expected):
            assert self._is_listed(cell, outcome), f"{cell} is neither reverted nor listed"
            is_lost = cell[0] == "field" and not all(("record", cell[1]) in side for side in (cells, model.expected))
            if not is_lost and cell not in model.later_work:
                assert cells.get(cell) == self._migrated.cells.get(cell), f"{cell} is neither old nor new"
        _check_equal({cell: cells.get(cell) for cell in model.last_writes}, model.last_writes)
        if not self._late_conflicts:
            self._check_kept_classes()

    def _is_listed(self, cell: Cell, outcome: Outcome) -> bool:
        if not is_schema_cell(cell):
            return cell[1] in outcome.listed
        if cell[0] == "cluster":
            return bool(outcome.listed_schema)
        return any(text.endswith(" " + ".".join(cell[1:])) for text in outcome.listed_schema)

    def _check_kept_classes(self) -> None:
        """Check that a class that the undo could not drop or replace still has the records that it had."""
        cells = self._model.current.cells
        migrated = self._migrated.cells
        for cell in find_differences(cells, migrated):
            cluster = None if is_schema_cell(cell) else ("cluster", cell[1].cluster)
            if cluster in cells and cluster not in self._model.expected:
                is_later_work = not self._model.later_work.isdisjoint([cell, ("record", cell[1])])
                assert is_later_work, f"{cell} has changed, although its class stays"

    def _undo(self, command: UndoMigration, *, has_application: bool = False) -> Outcome:
        """Run a dry run and then the command, with kills. The model sees each of the undo's steps."""
        before = self._model.current
        if not self._has_undo_begun:
            self._late_conflicts.clear()
        preview = self._backend.preview(command)
        assert self._writers.read_state() == before, "the dry run has changed something"
        self._steps.append(f"{command}: dry run {preview}")
        if has_application and preview.error is None and command.on_conflict == "fail":
            self._check_violators(preview)
        kills_left = self._random.choice([0, 0, 1, 3])
        write_count = 0

        def disturb(_is_before_write: bool) -> None:
            nonlocal kills_left, write_count
            if has_application:
                self._observe_undo()
                write_count += self._write_beside_undo()
            if kills_left and self._random.random() < self._backend.disturbance_chance:
                kills_left -= 1
                self._counts["kill"] += 1
                self._steps.append("kill")
                raise Killed

        while True:
            kills_before = self._counts["kill"]
            outcome = self._backend.run(command, disturb)
            self._steps.append(f"-> {outcome}")
            self._observe_undo()
            if not isinstance(outcome.error, RecoveryUnfinished) or self._counts["kill"] == kills_before:
                break

        if preview.error is not None:
            assert type(outcome.error) is type(preview.error), "the dry run fails, but the undo does not"
        elif outcome.error is not None:
            assert write_count, f"the undo fails, but the dry run does not: {outcome.error}"
        elif not outcome.listed_schema:
            schema_cells = list(filter(is_schema_cell, find_differences(before.cells, self._model.current.cells)))
            assert len(preview.planned_schema) >= len(schema_cells), "the dry run hides schema changes"
        return outcome

    def _observe_undo(self) -> None:
        """Check what must hold between any two steps of the undo, because it could be killed there."""
        state = self._writers.read_state()
        if changes := find_differences(self._model.current.cells, state.cells):
            self._steps.append(
                f"undo: {', '.join(' '.join(map(str, cell)) for cell in changes if cell[-1] != '@class')}"
            )
        self._has_undo_begun |= bool(changes) or state.is_undo_unfinished
        self._model.observe_undo(state)

        lost_indexes = list(self._rules.find_lost_indexes(state))
        assert not lost_indexes, f"these fields have lost the index that both schemas have: {lost_indexes}"
        for name in state.list_names("class"):
            is_closed = not set(state.closed_clusters).isdisjoint(state.cells["class", name].get("cluster_ids", ()))
            assert not is_closed or self._rules.may_close(name), f"class {name} is closed without need"

    def _write_beside_undo(self) -> int:
        """Let the application write, and return the number of acknowledged writes."""
        count = 0
        chance = self._write_chance
        while self._random.random() < chance:
            chance /= 2
            if self._writers.write_freely():
                count += 1
                prediction = self._model.predict()
                self._late_conflicts += prediction.certain + prediction.possible
        self._counts["write beside a job"] += count
        return count

    def _check_success(self, outcome: Outcome, expected: State) -> None:
        assert outcome.error is None, outcome.error
        state = self._model.current
        _check_equal(state.cells, expected.cells)
        _check_equal(state.bags, expected.bags)
        _check_equal(state.property_order, expected.property_order)


def _check_equal(actual: dict[Any, Any], expected: dict[Any, Any]) -> None:
    differences = find_differences(actual, expected)
    assert not differences, "".join(f"\n{key} is {got}, not {right}" for key, (got, right) in differences.items())
