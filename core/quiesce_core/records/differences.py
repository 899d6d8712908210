"""Compare documents and schemas, and give the path of each difference."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
from google.protobuf.json_format import MessageToDict

from quiesce.records.shapes import parse_field_types
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition
from quiesce_core.records.lossless_json import JsonPairs, format_json, parse_json

AnyRecord = TypeVar("AnyRecord")

_MAX_VALUE_CHARS = 80
_SET_TYPE_CODES = frozenset("ne")
_BAG_TYPE_CODE = "g"
# Fields that are not content: counts, and the numbers that a store gives its indexes.
_IGNORED_FIELDS = {"RecordCluster": ("records", "next_position"), "IndexDefinition": ("id",)}


@dataclass(frozen=True, slots=True)
class Difference:
    """One difference between two databases.

    `left` and `right` are JSON text. The type code of `@fieldTypes` follows, if there is one: `7 (l)`. None: the value
    is missing on this side.
    """

    # record, cluster, class, index, ...
    kind: str
    # The record id or name.
    name: str
    # The path inside the record or definition, such as `address.tags[2]`. "" if it differs as a whole.
    path: str
    left: str | None
    right: str | None

    def __str__(self) -> str:
        subject = f"{self.kind} {self.name}"
        if not self.path and (self.left is None or self.right is None):
            return f"{subject} is only on the {'right' if self.left is None else 'left'}"
        return f"{subject}: {self.path}: {_truncate_value(self.left)} | {_truncate_value(self.right)}"


def _truncate_value(text: str | None) -> str:
    if text is None:
        return "(nothing)"
    return text if len(text) <= _MAX_VALUE_CHARS else text[: _MAX_VALUE_CHARS - 3] + "..."


def pair_records(
    left: Iterator[AnyRecord], right: Iterator[AnyRecord], get_rid: Callable[[AnyRecord], tuple[int, int]]
) -> Iterator[tuple[AnyRecord | None, AnyRecord | None]]:
    """Yield the records of two sides that are sorted by id. Records with the same id are a pair."""
    left_record = next(left, None)
    right_record = next(right, None)
    while left_record is not None or right_record is not None:
        if right_record is None or (left_record is not None and get_rid(left_record) < get_rid(right_record)):
            yield left_record, None
            left_record = next(left, None)
        elif left_record is None or get_rid(right_record) < get_rid(left_record):
            yield None, right_record
            right_record = next(right, None)
        else:
            yield left_record, right_record
            left_record = next(left, None)
            right_record = next(right, None)


def diff_documents(rid: str, left: bytes, right: bytes, *, bag_order: bool = True) -> Iterator[Difference]:
    """Yield the differences between two bodies of a document.

    Numbers are compared by their digits, and sets without order. The order of fields is ignored. Without
    `bag_order`, so is the order of the links in a bag.
    """
    if left == right:
        return
    unordered = _SET_TYPE_CODES if bag_order else _SET_TYPE_CODES | {_BAG_TYPE_CODE}
    left_tree, right_tree = (_build_typed_tree(parse_json(body), unordered=unordered) for body in (left, right))
    for path, left_text, right_text in _diff_typed_values(left_tree, right_tree, ""):
        yield Difference("record", rid, path, left_text, right_text)


def diff_schemas(left: Database, right: Database) -> Iterator[Difference]:
    """Yield the differences between the record clusters, classes, indexes and preserved sections of two databases."""
    right_by_kind = _group_definitions(right)
    for kind, left_by_name in _group_definitions(left).items():
        for name in sorted(left_by_name.keys() | right_by_kind[kind].keys()):
            yield from _diff_definitions(kind, name, left_by_name.get(name), right_by_kind[kind].get(name))
    for section in sorted(left.preserved.keys() | right.preserved.keys()):
        if section == "brokenRids" or section.startswith("section:"):
            contents = ({"content": _decode_preserved_section(side, section)} for side in (left, right))
            yield from _diff_definitions("section", section.removeprefix("section:"), *contents)


def _group_definitions(database: Database) -> dict[str, dict[str, object]]:
    """Return the definitions of a database as plain dicts, by kind and name."""
    # An export always contains the engine's own record clusters, because OrientDB needs them. A database may lack them.
    clusters = (cluster for cluster in database.clusters if cluster.name not in ENGINE_CLUSTERS)
    manual_indexes = _decode_preserved_section(database, "manualIndexes") or []
    return {
        "cluster": {cluster.name: _to_normalized_dict(cluster) for cluster in clusters},
        "class": {definition.name: _to_normalized_dict(definition) for definition in database.classes},
        "index": {index.name: _to_normalized_dict(index) for index in database.indexes},
        "manual index": {str(index.get("name")): index for index in manual_indexes},
    }


def _diff_definitions(kind: str, name: str, left: object, right: object) -> Iterator[Difference]:
    """Yield the differences between two definitions. None: that side lacks it."""
    left_json, right_json = (b"" if side is None else msgspec.json.encode(side) for side in (left, right))
    if not left_json or not right_json:
        yield Difference(kind, name, "", left_json.decode() or None, right_json.decode() or None)
        return
    left_tree, right_tree = (_build_typed_tree(parse_json(text), is_record=False) for text in (left_json, right_json))
    for path, left_text, right_text in _diff_typed_values(left_tree, right_tree, ""):
        yield Difference(kind, name, path, left_text, right_text)


def _decode_preserved_section(database: Database, section: str) -> Any:
    text = database.preserved.get(section)
    return msgspec.json.decode(text) if text else None


def _to_normalized_dict(message: Any) -> dict[str, Any]:
    copy = type(message)()
    copy.CopyFrom(message)
    # Newer engines always write these defaults; old engines left them out.
    if isinstance(copy, ClassDefinition):
        copy.cluster_selection = copy.cluster_selection or "round-robin"
        for prop in copy.properties:
            prop.collate = prop.collate or "default"
    elif isinstance(copy, IndexDefinition):
        for index_field in copy.fields:
            index_field.collate = index_field.collate or "default"
    fields: dict[str, Any] = MessageToDict(copy, preserving_proto_field_name=True)
    for name in _IGNORED_FIELDS.get(copy.DESCRIPTOR.name, ()):
        fields.pop(name, None)
    if "properties" in fields:
        # In some engines, the order comes from a hash table.
        fields["properties"] = {property_json["name"]: property_json for property_json in fields["properties"]}
    if isinstance(copy, IndexDefinition) and copy.metadata:
        fields["metadata"] = msgspec.json.decode(copy.metadata)
    return fields


@dataclass(frozen=True, slots=True)
class _TypedValue:
    """A value with its type code: fields as a dict, items as a list or a sorted tuple, other values as JSON text."""

    value: dict[str, _TypedValue] | list[_TypedValue] | tuple[_TypedValue, ...] | str
    code: str = ""

    def __str__(self) -> str:
        text = self.value
        if isinstance(text, dict):
            text = "{" + ",".join(f"{format_json(name)}:{item}" for name, item in text.items()) + "}"
        elif isinstance(text, list | tuple):
            text = "[" + ",".join(map(str, text)) + "]"
        return f"{text} ({self.code})" if self.code else text


def _build_typed_tree(
    value: Any, type_code: str = "", *, is_record: bool = True, unordered: frozenset[str] = _SET_TYPE_CODES
) -> _TypedValue:
    """Convert the result of `parse_json` into a tree in which each value has its type. Only records have types."""
    if isinstance(value, JsonPairs):
        values_by_name: dict[str, Any] = dict(value)
        codes, shapes = parse_field_types(
            str(values_by_name.pop("@fieldTypes", "")) if is_record else "", values_by_name
        )
        fields = {
            name: _build_typed_tree(item, codes.pop(name, ""), is_record=is_record, unordered=unordered)
            for name, item in values_by_name.items()
        }
        # A type code without a field has no effect, but a faithful copy has it too.
        fields |= {f"@fieldTypes.{name}": _TypedValue(kind) for name, kind in codes.items()}
        fields |= {f"@shapes.{name}": _TypedValue(shape) for name, shape in shapes.items()}
        return _TypedValue(fields, type_code)
    if isinstance(value, list):
        items = [_build_typed_tree(item, is_record=is_record, unordered=unordered) for item in value]
        return _TypedValue(tuple(sorted(items, key=repr)) if type_code in unordered else items, type_code)
    return _TypedValue(str(format_json(value)), type_code)


def _diff_typed_values(
    left: _TypedValue | None, right: _TypedValue | None, path: str
) -> Iterator[tuple[str, str | None, str | None]]:
    if left == right:
        return
    if left and right and left.code == right.code:
        match left.value, right.value:
            case dict() as left_items, dict() as right_items:
                for name in sorted(left_items.keys() | right_items.keys()):
                    yield from _diff_typed_values(
                        left_items.get(name), right_items.get(name), f"{path}.{name}" if path else name
                    )
                return
            case list() as left_items, list() as right_items if len(left_items) == len(right_items):
                for index, (left_item, right_item) in enumerate(zip(left_items, right_items, strict=True)):
                    yield from _diff_typed_values(left_item, right_item, f"{path}[{index}]")
                return
    yield path, None if left is None else str(left), None if right is None else str(right)
