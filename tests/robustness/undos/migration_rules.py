"""The rules of a schema, and those that must stay in force while an undo goes from one schema to another."""

from collections.abc import Collection, Iterator
from decimal import Decimal
from typing import Any

from quiesce.records import RID
from tests.robustness.undos.migration_state import Cells, State, group_records, is_schema_cell, list_lineage

# A property or an index, as in a cell.
Definition = dict[str, Any]
Fields = dict[str, Any]
_CLASSES_BY_TYPE = {"INTEGER": int, "LONG": int, "DOUBLE": int | float | Decimal, "STRING": str}


def fits_type(type_name: str, value: Any) -> bool:
    return value is None or isinstance(value, _CLASSES_BY_TYPE.get(type_name, object))


def find_property(cells: Cells, class_name: str | None, name: str) -> Definition:
    """Return the property that applies to a field of a class. It is empty if there is none."""
    candidates = (("property", owner, name) for owner in list_lineage(cells, class_name))
    return next((cells[cell] for cell in candidates if cell in cells), {})


def list_broken_rules(declared: Definition, fields: Fields, previous: Fields | None = None) -> set[str]:
    """Return the kinds of rule of a property that a record violates. `previous` is the record before an update."""
    if not declared:
        return set()
    name = declared["name"]
    value = fields.get(name)
    rules = set()
    if declared.get("read_only") and previous is not None and previous.get(name) != value:
        rules.add("READONLY")
    if name not in fields:
        return rules | {"MANDATORY"} if declared.get("mandatory") else rules
    if value is None:
        return rules | {"NOTNULL"} if declared.get("not_null") else rules
    if not fits_type(declared["type"], value):
        return rules | {"a string" if declared["type"] == "STRING" else "a number"}
    size = len(value) if isinstance(value, str) else value
    return rules | {"MIN"} if "min" in declared and size < int(declared["min"]) else rules


def is_unique(index: Definition) -> bool:
    return bool(index["type"].startswith("UNIQUE"))


def is_valid_key(index: Definition, key: Any) -> bool:
    is_whole_number = isinstance(key, float | Decimal) and key == int(key)
    return fits_type(index["fields"][0]["key_type"], int(key) if is_whole_number else key)


def list_indexes(cells: Cells, class_name: str | None, name: str) -> list[Definition]:
    """Return the indexes of a field of a class, including those of its superclasses."""
    lineage = list_lineage(cells, class_name)
    indexes = (value for cell, value in cells.items() if cell[0] == "index")
    return [index for index in indexes if index["class_name"] in lineage and index["fields"][0]["name"] == name]


def list_indexed_records(cells: Cells, index: Definition) -> dict[RID, Fields]:
    records = group_records(cells).items()
    return {rid: fields for rid, fields in records if index["class_name"] in list_lineage(cells, fields.get("@class"))}


def _select_schema(cells: Cells, other: Cells) -> Cells:
    """Return a schema, plus the classes that only the other one has, because their rules are not in dispute."""
    parts = {cell: value for cell, value in other.items() if cell[0] in ("class", "property", "index")}
    missing = {cell: part for cell, part in parts.items() if ("class", part.get("class_name", cell[1])) not in cells}
    return {cell: value for cell, value in cells.items() if is_schema_cell(cell)} | missing


class SharedRules:
    """The defaults, constraints and unique indexes that two schemas have in common."""

    def __init__(self, old: Cells, new: Cells) -> None:
        self._old = dict(old)
        self._new = new
        self._schemas = (_select_schema(old, new), _select_schema(new, old))
        self._names = sorted({cell[2] for cell in self._schemas[0] if cell[0] == "property"})

    def are_unique(self, name: str, first_class: str | None, second_class: str | None, key: Any = 0) -> bool:
        """Return whether both schemas forbid records of these classes to have the same key in a field."""
        return all(
            any(
                is_unique(index)
                and index in list_indexes(schema, second_class, name)
                and (key is not None or not index.get("nulls_ignored"))
                for index in list_indexes(schema, first_class, name)
            )
            for schema in self._schemas
        )

    def find_violations(self, before: State, after: State, assigned: Collection[str]) -> Iterator[str]:
        """Yield what is wrong with an acknowledged write. An update answers only for the fields that it changes."""
        old_records = group_records(before.cells)
        records = group_records(after.cells)
        for rid, fields in records.items():
            previous = old_records.get(rid)
            if fields == previous:
                continue
            class_name = fields.get("@class")
            for name in self._names:
                cell = ("field", rid, name)
                if previous is not None and before.cells.get(cell) == after.cells.get(cell):
                    continue
                old, new = (find_property(schema, class_name, name) for schema in self._schemas)
                for rule in list_broken_rules(old, fields, previous) & list_broken_rules(new, fields, previous):
                    yield f"{cell} violates the rule `{rule}`"
                has_default = "default_value" in old and old["default_value"] == new.get("default_value")
                if has_default and previous is None and name not in assigned and name not in fields:
                    yield f"{cell} lacks its default"
                key = fields.get(name)
                for other, other_fields in records.items():
                    is_rival = other != rid and other_fields.get(name) == key
                    if is_rival and self.are_unique(name, class_name, other_fields.get("@class"), key):
                        yield f"{cell} has the same key as {other}"

    def find_lost_indexes(self, state: State) -> Iterator[str]:
        """Yield the fields of open classes that have an index in both schemas, but no working one in a state."""
        for class_name in state.list_names("class"):
            if set(state.cells["class", class_name].get("cluster_ids", ())) <= set(state.closed_clusters):
                continue
            for name in self._names:
                had_index = all(list_indexes(cells, class_name, name) for cells in (self._old, self._new))
                indexes = [index for index in list_indexes(state.cells, class_name, name) if index.get("maintained")]
                is_enforced = any(map(is_unique, indexes)) or not self.are_unique(name, class_name, class_name)
                if had_index and not (indexes and is_enforced):
                    yield f"{class_name}.{name}"

    def may_close(self, class_name: str) -> bool:
        """Return whether a class returns from a drop, or has an index whose keys the undo changes."""
        old_class = self._old.get(("class", class_name), {})
        new_class = self._new.get(("class", class_name), {})
        if old_class and (
            not new_class or set(old_class.get("cluster_ids", ())) - set(new_class.get("cluster_ids", ()))
        ):
            return True
        for name in self._names:
            for index in [index for schema in self._schemas for index in list_indexes(schema, class_name, name)]:
                old_keys, new_keys = (
                    {rid: fields.get(name) for rid, fields in list_indexed_records(cells, index).items()}
                    for cells in (self._old, self._new)
                )
                if old_keys != new_keys:
                    return True
        return False
