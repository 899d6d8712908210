"""What undoing a migration must make of a database, and which conflicts it may report.

The model sees only the state of the database after each statement, and who ran the statement. It splits a state into
*cells*, such as one field of one record, or one property. An undo must return each cell that the migration changed to
its earlier value, and leave all other cells alone.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.json_format import MessageToDict

from quiesce.records import RID, Record
from quiesce.v1.databases_pb2 import Database

# A cell is `("record", id)`, `("field", id, name)`, `("class", name)`, `("property", class, name)`, `("index", name)`,
# `("cluster", id)` or `("setting", name)`. A state omits the cells that do not exist.
Cell = tuple[Any, ...]
Cells = dict[Cell, Any]
_BAG_PREFIXES = ("out_", "in_")


@dataclass
class State:
    """A complete database, apart from versions, counters, index ids and the order of links."""

    cells: Cells
    # The sorted links in each edge field of a vertex. An empty field is the same as a missing one.
    bags: dict[tuple[RID, str], list[RID]]
    property_order: dict[str, list[str]]

    @classmethod
    def read(cls, definition: Database, records: Iterable[Record]) -> State:
        state = cls({}, {}, {})
        cells = state.cells
        schema = MessageToDict(definition, preserving_proto_field_name=True)
        for cluster in schema["clusters"]:
            cells["cluster", cluster.get("id", 0)] = cluster["name"]
        for attributes in schema["classes"]:
            name = attributes["name"]
            properties = attributes.pop("properties", [])
            cells["class", name] = attributes
            cells |= {("property", name, declared["name"]): declared for declared in properties}
            state.property_order[name] = [declared["name"] for declared in properties]
        for index in schema.get("indexes", ()):
            del index["id"]
            cells["index", index["name"]] = index
        cells |= {("setting", name): value for name, value in schema.get("preserved", {}).items()}

        for record in records:
            cells["record", record.rid] = True
            for name, value in record.document().items():
                if not name.startswith(_BAG_PREFIXES):
                    # A tuple distinguishes null from a missing field, and 1 from 1.0.
                    cells["field", record.rid, name] = (value, type(value))
                elif value:
                    state.bags[record.rid, name] = sorted(value)
        return state

    def list_names(self, kind: str) -> list[Any]:
        return [cell[1] for cell in self.cells if cell[0] == kind]


def find_differences(first: dict[Any, Any], second: dict[Any, Any]) -> dict[Any, tuple[Any, Any]]:
    return {key: (first.get(key), second.get(key)) for key in {**first, **second} if first.get(key) != second.get(key)}


def group_records(cells: Cells) -> dict[RID, dict[str, Any]]:
    records: dict[RID, dict[str, Any]] = {cell[1]: {} for cell in cells if cell[0] == "record"}
    for cell, value in cells.items():
        if cell[0] == "field" and cell[1] in records:
            records[cell[1]][cell[2]] = value[0]
    return records


def derive_bags(cells: Cells) -> dict[tuple[RID, str], list[RID]]:
    """Return the edge fields that the vertices of a whole graph have."""
    bags = defaultdict(list)
    for rid, fields in sorted(group_records(cells).items()):
        for side in ("out", "in") if "out" in fields else ():
            bags[fields[side], f"{side}_{fields['@class']}"].append(rid)
    return dict(bags)


@dataclass
class Prediction:
    """The cells after an undo, and its conflicts. Each conflict is a sentence for the log of the test."""

    cells: Cells
    # The undo must report a conflict, and change nothing.
    certain: list[str] = field(default_factory=list)
    # The undo cannot build an old unique index again, because of later writes. It finds that out only at the end.
    late: list[str] = field(default_factory=list)
    # Reverting would be harmless, but the undo may report a conflict, because someone worked on the same thing.
    possible: list[str] = field(default_factory=list)


class MigrationModel:
    def __init__(self, marked: State) -> None:
        self.marked = marked
        self.current = marked
        # Like `current.cells`, but a deleted record keeps its last fields.
        self._last_values = dict(marked.cells)
        # The value of each cell before the migration changed it, unless the migration changed it back.
        self._originals: Cells = {}
        # The cells that others changed after the migration had changed them.
        self._contested: set[Cell] = set()
        # The cells that others changed at any time.
        self.later_work: set[Cell] = set()
        self._touched_by_migration: set[Cell] = set()

    def observe(self, state: State, *, is_migration: bool) -> None:
        """Take note of the state after one statement."""
        for cell, (old, new) in find_differences(self.current.cells, state.cells).items():
            record = ("record", cell[1])
            if cell[0] == "field" and record not in state.cells:
                continue
            self._last_values[cell] = new
            if cell[0] == "field" and record not in self.current.cells:
                continue
            if is_migration:
                self._touched_by_migration.add(cell)
                if self._originals.setdefault(cell, old) == new and cell not in self._contested:
                    self._cancel(cell)
            else:
                self.later_work.add(cell)
                if cell in self._originals or (cell[0] == "field" and record in self._originals):
                    self._contested.add(cell)
        self.current = state

    def _cancel(self, cell: Cell) -> None:
        """Forget a change that the migration has taken back, unless that loses what others wrote to the record."""
        if cell[0] != "record" or not any(other[:2] == ("field", cell[1]) for other in self._contested):
            del self._originals[cell]

    def predict(self) -> Prediction:
        values = {cell: value for cell, value in (self._last_values | self._originals).items() if value is not None}
        cells = {cell: value for cell, value in values.items() if cell[0] != "field" or ("record", cell[1]) in values}
        prediction = Prediction(cells)

        for cell in self._contested:
            is_reverted = self.current.cells.get(cell) == cells.get(cell)
            conflicts = prediction.possible if is_reverted else prediction.certain
            conflicts.append(f"others changed {cell}")
        for cell in self._originals:
            if cell[0] == "field" and ("record", cell[1]) in self.later_work and ("record", cell[1]) not in cells:
                prediction.possible.append(f"others deleted the record of {cell}")
        prediction.certain += _find_orphans(cells)
        prediction.possible += self._find_disturbed_work(cells)
        prediction.possible += self.find_violations(self.current.cells, cells)
        for index_name in _find_duplicate_keys(cells):
            # The undo checks an index beforehand only if it keeps that index.
            is_kept = self.current.cells.get(("index", index_name)) == cells["index", index_name]
            has_same_classes = all(self.current.cells.get(cell) == cells[cell] for cell in cells if cell[0] == "class")
            conflicts = prediction.certain if is_kept and has_same_classes else prediction.late
            conflicts.append(f"index {index_name} has a duplicate key")
        return prediction

    def _find_disturbed_work(self, cells: Cells) -> Iterator[str]:
        for cell in self.later_work:
            if cell[0] == "index" and (index := cells.get(cell)):
                for indexed in index["fields"]:
                    if any(other[0] == "property" and other[2] == indexed["name"] for other in self._originals):
                        yield f"others have indexed the changed property {indexed['name']}"
            if cell[0] == "record" and cell not in self.current.cells:
                # The record was an edge of a vertex that comes back, or a vertex whose dropped edges come back.
                ends = {self._last_values.get(("field", cell[1], side), (None,))[0] for side in ("out", "in")}
                if any(("record", end) in self._touched_by_migration for end in ends):
                    yield f"others deleted {cell}, an edge of a dropped vertex"

    def find_violations(self, before: Cells, cells: Cells) -> Iterator[str]:
        """Yield the constraints that stay in force, and that a record which the undo has to write would violate."""
        current_records = group_records(before)
        for rid, fields in group_records(cells).items():
            is_relinked = ("class", fields.get("@class")) in cells and "V" in list_lineage(cells, fields["@class"])
            if fields == current_records.get(rid) and not is_relinked:
                continue
            for class_name in list_lineage(cells, fields.get("@class")):
                for cell, declared in cells.items():
                    is_lifted = cell in self._touched_by_migration and cell not in self.later_work
                    if cell[:2] == ("property", class_name) and not is_lifted:
                        old_value = current_records.get(rid, fields).get(cell[2])
                        if _violates(declared, fields.get(cell[2]), old_value):
                            yield f"{rid} violates {cell}"


def _violates(declared: dict[str, Any], value: Any, old_value: Any) -> bool:
    if declared.get("read_only") and value != old_value:
        return True
    if value is None:
        return bool(declared.get("mandatory"))
    if not isinstance(value, {"INTEGER": int, "STRING": str}[declared["type"]]):
        return True
    size: Any = len(value) if isinstance(value, str) else value
    return bool(size < int(declared.get("min", -1)))


def list_lineage(cells: Cells, class_name: str | None) -> list[str]:
    lineage = [class_name] if class_name else []
    for name in lineage:
        lineage += [
            parent for parent in cells.get(("class", name), {}).get("super_classes", ()) if parent not in lineage
        ]
    return lineage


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


def _find_duplicate_keys(cells: Cells) -> Iterator[str]:
    records = group_records(cells).values()
    for cell, index in cells.items():
        if cell[0] == "index" and index["type"] == "UNIQUE":
            members = [fields for fields in records if index["class_name"] in list_lineage(cells, fields.get("@class"))]
            keys = [fields.get(index["fields"][0]["name"]) for fields in members]
            keys = [str(key) for key in keys if key is not None or not index.get("nulls_ignored")]
            if len(set(keys)) < len(keys):
                yield index["name"]
