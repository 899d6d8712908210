"""Splits a database into *cells*, such as one field of one record or one property, which tests can compare."""

from collections import defaultdict
from collections.abc import Collection, Iterable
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
    is_undo_unfinished: bool = field(default=False, compare=False)
    closed_clusters: Collection[int] = field(default=(), compare=False)

    @classmethod
    def read(cls, definition: Database, records: Iterable[Record]) -> State:
        schema = MessageToDict(definition, preserving_proto_field_name=True)
        marker = schema.get("unfinished_undo", {})
        state = cls({}, {}, {}, bool(marker), marker.get("closed_clusters", ()))
        cells = state.cells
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


def is_schema_cell(cell: Cell) -> bool:
    return cell[0] not in ("record", "field")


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


def list_lineage(cells: Cells, class_name: str | None) -> list[str]:
    lineage = [class_name] if class_name else []
    for name in lineage:
        lineage += [
            parent for parent in cells.get(("class", name), {}).get("super_classes", ()) if parent not in lineage
        ]
    return lineage
