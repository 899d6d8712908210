"""Runs the statements of a migration and of the application, checks each of them, and shows it to the model."""

import itertools
from collections import Counter
from collections.abc import Collection, Sequence
from random import Random
from unittest import mock

from quiesce.client.retries import RetryState
from quiesce.errors import ClassClosedForUndo, ConstraintViolated, InvalidRequest, QuiesceError
from tests.robustness.undos.backends import OPERATOR, USERS, Backend
from tests.robustness.undos.migration_model import MigrationModel
from tests.robustness.undos.migration_rules import SharedRules, find_property
from tests.robustness.undos.migration_state import State, find_differences, group_records
from tests.robustness.undos.migration_statements import SCHEMA, ScriptDrawer, Write, WriteDrawer

MIGRATOR, APPLICATION = USERS
_record_failure = RetryState.record_failure


def _retry_unless_closed(attempts: RetryState, address: str, error: QuiesceError) -> bool:
    """The client would wait for a closed class to reopen, but the test has paused the undo."""
    return _record_failure(attempts, address, error) and not isinstance(error, ClassClosedForUndo)


class Writers:
    """Fills an empty database. The model starts from the result, and the application draws from `write_kinds`.

    Attributes:
        rules: what both schemas demand, once the undo has begun.
        steps: the log of the test, to which this adds each statement.
        counts: how often each case has occurred.
    """

    def __init__(
        self, backend: Backend, random: Random, write_kinds: Sequence[str], steps: list[str], counts: Counter[str]
    ) -> None:
        self._write_kinds = write_kinds
        self._backend = backend
        self._random = random
        self._unique_values = itertools.count(10)
        self.steps = steps
        self.counts = counts
        self.rules: SharedRules | None = None
        for sql in SCHEMA:
            backend.execute(OPERATOR, sql)
        self.model = MigrationModel(self.read_state())
        self._fill(["Book", "City"] * 2 + ["Item"] * 3 + ["Memo"] * 4 + ["Person"] * 4)
        self._fill(["Knows", "Visited"] * 3)
        steps += (f"{rid}: {fields}" for rid, fields in group_records(self.model.marked.cells).items())

    def _fill(self, class_names: Sequence[str]) -> None:
        for name in class_names:
            self._backend.execute(OPERATOR, self._build_drawer().format_first_record(name))
        self.model = MigrationModel(self.read_state())

    def read_state(self) -> State:
        return State.read(self._backend.read_definition(), self._backend.read_all())

    def _build_drawer(self, focus: Collection[str] = ()) -> WriteDrawer:
        return WriteDrawer(self.model, self._random, next(self._unique_values), focus)

    def _try_execute(self, user: str, sql: str) -> QuiesceError | None:
        try:
            with mock.patch.object(RetryState, "record_failure", _retry_unless_closed):
                self._backend.execute(user, sql)
        except QuiesceError as error:
            return error
        return None

    def _execute(self, user: str, sql: str) -> tuple[State, QuiesceError | None]:
        """Run and log a statement. Return the new state, which the model has not seen yet."""
        error = self._try_execute(user, sql)
        state = self.read_state()
        new_ids = sorted(set(state.list_names("record")) - set(self.model.current.list_names("record")))
        remark = f"-- {error.name}" if error else ", ".join(map(str, new_ids))
        self.steps.append(f"{user}: {sql}  {remark}")
        return state, error

    def run_script(self, user: str, kind: str) -> None:
        try:
            script = getattr(ScriptDrawer(self.model, self._random, next(self._unique_values)), kind)()
        except IndexError:
            return
        for sql in script:
            state, _ = self._execute(user, sql)
            if " PROPERTY " in sql and not sql.endswith("UNSAFE") and not sql.startswith("DROP"):
                _check_keeps_fractions(self.model.current, state)
            if user == MIGRATOR:
                self.model.observe_migration(state)
            else:
                self.model.observe_application(state)

    def write_freely(self) -> bool:
        """Let the application try any write, usually in a migrated class. Return whether it was acknowledged."""
        drawer = self._build_drawer(self.model.migrated_classes if self._random.random() < 0.85 else ())
        try:
            write = getattr(drawer, self._random.choice(self._write_kinds))()
        except IndexError:
            return False
        return self._write(write)

    def correct_keys(self) -> bool:
        """Change or delete the application's records that have duplicate or invalid keys. Return False if none was."""
        has_corrected = False
        for rid, name in self.model.predict().bad_keys.items():
            is_later_work = not self.model.later_work.isdisjoint([("record", rid), ("field", rid, name)])
            if is_later_work and ("record", rid) in self.model.current.cells:
                drawer = self._build_drawer()
                rekey = drawer.set_field(rid, name, next(self._unique_values))
                has_corrected |= self._write(self._random.choice([drawer.delete(rid), rekey]))
        return has_corrected

    def _write(self, write: Write) -> bool:
        before = self.model.current
        rules = self.rules or SharedRules(before.cells, before.cells)
        state, error = self._execute(APPLICATION, write.sql)
        if error is not None:
            assert state == before, "a rejected write has changed something"
            self._check_rejection(write, error, rules)
            return False

        violations = list(rules.find_violations(before, state, write.assigned))
        assert not violations, f"the write breaks rules that both schemas have: {violations}"
        for cell in find_differences(before.cells, state.cells):
            is_updated = cell[0] == "field" and all(("record", cell[1]) in side.cells for side in (before, state))
            assert not is_updated or cell[2] in write.assigned, f"the write has changed {cell} without assigning it"

        if state == before and write.target is not None:
            self.counts["write of the same value"] += 1
            self.model.observe_same_values(write.target, write.assigned, is_archived=self.rules is None)
        self.model.observe_application(state)
        return True

    def _check_rejection(self, write: Write, error: QuiesceError, rules: SharedRules) -> None:
        if isinstance(error, ClassClosedForUndo):
            self.counts["write to a closed class"] += 1
            assert error.retryable
            assert self.model.current.closed_clusters, "no class is closed"
        elif isinstance(error, ConstraintViolated) and write.target is not None:
            assert error.fields["property"] in write.assigned, f"an update is checked in other fields: {error}"
        elif isinstance(error, InvalidRequest) and (name := write.upserted_class):
            is_abstract = self.model.current.cells["class", name].get("abstract")
            assert is_abstract or not rules.are_unique("code", name, name), f"an UPSERT has lost its index: {error}"


def _check_keeps_fractions(before: State, after: State) -> None:
    """Check that no stored fraction has become an integer."""
    for rid, fields in group_records(after.cells).items():
        old, new = (find_property(state.cells, fields.get("@class"), "price").get("type") for state in (before, after))
        is_fraction = not isinstance(fields.get("price"), int | str | None) and fields["price"] % 1
        assert not (is_fraction and new != old and new in ("INTEGER", "LONG")), f"the price of {rid} is now {new}"
