"""What undoing a migration must make of a database, and which conflicts it may report.

The model keeps the database as it would be without the migration: the marked state, plus each cell that the application
has changed. A cell is *pending* while the real database differs from that. An undo must leave no cell pending, and the
application is in its way if it writes to a pending cell. This module must never import the engine.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from quiesce.records import RID
from tests.robustness.undos.migration_rules import (
    find_property,
    is_unique,
    is_valid_key,
    list_broken_rules,
    list_indexed_records,
)
from tests.robustness.undos.migration_state import (
    Cell,
    Cells,
    State,
    find_differences,
    group_records,
    is_schema_cell,
    list_lineage,
)


@dataclass
class Prediction:
    """The conflicts of an undo that starts now. Each is a sentence for the log of the test."""

    # The undo must report a conflict, and change nothing.
    certain: list[str] = field(default_factory=list)
    # Reverting would be harmless, but the undo may report a conflict, because someone worked on the same thing.
    possible: list[str] = field(default_factory=list)
    # The records that the old indexes would reject, each with the indexed field.
    bad_keys: dict[RID, str] = field(default_factory=dict)


class MigrationModel:
    """Call one of the `observe` methods after each change.

    Attributes:
        expected: the cells after the undo.
        later_work: the cells that the application has changed.
        last_writes: the values that the application has written, unless the migration has changed them since.
        migrated_classes: the classes whose definitions or records the migration has changed.
    """

    def __init__(self, marked: State) -> None:
        self.marked = marked
        self.current = marked
        self.expected = dict(marked.cells)
        self.later_work: set[Cell] = set()
        self.last_writes: Cells = {}
        self.migrated_classes: set[str] = set()
        # The cells that the application wrote while they were pending, with the values that the undo would have set.
        self._contested: Cells = {}
        # The records that the application updated without changing them. The archive does not show the assigned fields.
        self._rewritten: set[RID] = set()
        self._touched_by_migration: set[Cell] = set()
        # The vertices of each edge that has ever existed.
        self._ends = defaultdict[RID, set[RID]](set)

    def is_pending(self, cell: Cell) -> bool:
        return self.current.cells.get(cell) != self.expected.get(cell)

    def _advance(self, state: State) -> None:
        for cell, value in self.current.cells.items():
            if cell[0] == "field" and cell[2] in ("out", "in"):
                self._ends[cell[1]].add(value[0])
        self.current = state

    def observe_migration(self, state: State) -> None:
        both = self.current.cells | state.cells
        for cell in find_differences(self.current.cells, state.cells):
            self._touched_by_migration.add(cell)
            self.last_writes.pop(cell, None)
            if cell[0] in ("class", "property"):
                self.migrated_classes.add(cell[1])
            elif cell[0] == "index":
                self.migrated_classes.add(both[cell]["class_name"])
            elif cell[0] == "field" and (class_name := both.get(("field", cell[1], "@class"))):
                self.migrated_classes.add(class_name[0])
        self._advance(state)

    def observe_undo(self, state: State) -> None:
        self._advance(state)

    def observe_application(self, state: State) -> None:
        for cell, (_, value) in find_differences(self.current.cells, state.cells).items():
            record = ("record", cell[1])
            is_in_migrations_record = cell[0] == "field" and record in state.cells and record in self.current.cells
            is_in_migrations_record &= record not in self.expected
            if self.is_pending(cell) or is_in_migrations_record:
                self._contested.setdefault(cell, self.expected.get(cell))
            self.later_work.add(cell)
            self.last_writes[cell] = value
            if value is None:
                self.expected.pop(cell, None)
            elif not is_in_migrations_record:
                self.expected[cell] = value

        # A deleted record also loses the fields that the migration has removed.
        for cell in [cell for cell in self.expected if cell[0] == "field" and ("record", cell[1]) not in self.expected]:
            self._contested.setdefault(cell, self.expected.pop(cell))
        self._advance(state)

    def observe_same_values(self, rid: RID, names: Collection[str], *, is_archived: bool) -> None:
        """Take note of an update that has changed nothing. `is_archived`: it precedes the plan of the undo."""
        self._rewritten.add(rid)
        if not is_archived or ("record", rid) not in self.expected:
            return
        for cell in filter(self.is_pending, [("field", rid, name) for name in names]):
            if _has_value(self.expected, cell) and not _has_value(self.current.cells, cell):
                # A removed value returns.
                continue
            self._contested.setdefault(cell, self.expected.pop(cell, None))
            self.later_work.add(cell)
            self.last_writes[cell] = self.current.cells.get(cell)
            if cell in self.current.cells:
                self.expected[cell] = self.current.cells[cell]

    def predict(self) -> Prediction:
        prediction = Prediction()
        current = self.current.cells
        for cell, original in self._contested.items():
            is_deleted = cell[0] == "field" and ("record", cell[1]) not in current.keys() | self.expected.keys()
            conflicts = prediction.possible if is_deleted or current.get(cell) == original else prediction.certain
            conflicts.append(f"others changed {cell}")
        pending_ids = {cell[1] for cell in find_differences(current, self.expected) if not is_schema_cell(cell)}
        prediction.possible += [f"others wrote {rid} without a change" for rid in sorted(self._rewritten & pending_ids)]
        prediction.certain += _find_orphans(self.expected)
        prediction.possible += self._find_disturbed_work()
        prediction.possible += self.find_violations(current, self.expected)
        prediction.bad_keys = dict(_find_bad_keys(self.expected))
        prediction.certain += [f"{rid} has a duplicate or invalid {name}" for rid, name in prediction.bad_keys.items()]
        return prediction

    def _find_disturbed_work(self) -> Iterator[str]:
        changed_names = {cell[2] for cell in self._touched_by_migration if cell[0] == "property"}
        for cell in self.later_work:
            if cell[0] == "index" and (index := self.expected.get(cell)):
                for indexed in index["fields"]:
                    if indexed["name"] in changed_names:
                        yield f"others have indexed the changed property {indexed['name']}"
            is_deleted = cell[0] == "record" and cell not in self.current.cells
            # The record was an edge of a vertex that comes back, or a vertex whose dropped edges come back.
            if is_deleted and any(("record", end) in self._touched_by_migration for end in self._ends[cell[1]]):
                yield f"others deleted {cell}, an edge of a dropped vertex"

    def find_violations(self, before: Cells, cells: Cells) -> Iterator[str]:
        """Yield the constraints that the migration has left alone, and that a value which the undo writes violates."""
        current_records = group_records(before)
        for rid, fields in group_records(cells).items():
            current = current_records.get(rid)
            if fields == current:
                continue
            for owner in list_lineage(cells, fields.get("@class")):
                for cell in [cell for cell in cells if cell[:2] == ("property", owner)]:
                    name = cell[2]
                    is_written = current is None or before.get(("field", rid, name)) != cells.get(("field", rid, name))
                    is_lifted = cell in self._touched_by_migration and cell not in self.later_work
                    if is_written and not is_lifted and list_broken_rules(cells[cell], fields, current):
                        yield f"{rid} violates {cell}"

    def list_violators(self, migrated: Cells) -> set[RID]:
        """Return the records in which the application's work violates a rule that only the old schema has."""
        violators = set()
        for rid, fields in group_records(self.expected).items():
            for name in {cell[2] for cell in self.expected if cell[0] == "property"}:
                old = find_property(self.expected, fields.get("@class"), name)
                new = find_property(migrated, fields.get("@class"), name)
                is_later_work = not self.later_work.isdisjoint([("record", rid), ("field", rid, name)])
                if is_later_work and list_broken_rules(old, fields) - list_broken_rules(new, fields):
                    violators.add(rid)
        return violators


def _has_value(cells: Cells, cell: Cell) -> bool:
    return cell in cells and cells[cell][0] is not None


def _find_orphans(cells: Cells) -> Iterator[str]:
    """Yield everything that would lose the class, record cluster or vertex that it needs."""
    owned_clusters = {cluster for cell in cells if cell[0] == "class" for cluster in cells[cell].get("cluster_ids", ())}
    for cell, value in cells.items():
        needed: list[Cell] = []
        if cell[0] == "record":
            needed = [("cluster", cell[1].cluster)]
            if ("field", cell[1], "@class") in cells and cell[1].cluster not in owned_clusters:
                yield f"{cell} would have no class"
        elif cell[0] == "field" and cell[2] in ("out", "in"):
            needed = [("record", value[0])]
        elif cell[0] == "class":
            needed = [("class", name) for name in value.get("super_classes", ())]
            needed += [("cluster", cluster) for cluster in value.get("cluster_ids", ())]
        elif cell[0] in ("property", "index"):
            needed = [("class", value.get("class_name", cell[1]))]
        yield from (f"{cell} needs {other}" for other in needed if other not in cells)
    names = Counter(value for cell, value in cells.items() if cell[0] == "cluster")
    yield from (f"two record clusters would be called {name}" for name, count in names.items() if count > 1)


def _find_bad_keys(cells: Cells) -> Iterator[tuple[RID, str]]:
    for index in [value for cell, value in cells.items() if cell[0] == "index"]:
        name = index["fields"][0]["name"]
        keys = {rid: fields.get(name) for rid, fields in list_indexed_records(cells, index).items()}
        counts = Counter(key for key in keys.values() if key is not None or not index.get("nulls_ignored"))
        for rid, key in sorted(keys.items()):
            if not is_valid_key(index, key) or (is_unique(index) and counts[key] > 1):
                yield rid, name
