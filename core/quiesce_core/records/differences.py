"""Compares documents and schemas, and reports the path of each difference."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import msgspec
from google.protobuf.json_format import MessageToDict

from quiesce.records.shapes import parse_field_types
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.v1.databases_pb2 import ClassDefinition, Database, IndexDefinition
from quiesce_core.records.lossless_json import JsonPairs, format_json, parse_json

_MAX_VALUE_CHARS = 80
_SET_TYPE_CODES = frozenset("ne")
_BAG_TYPE_CODE = "g"
# The types of the items in a field are compared as another field, whose name has this prefix.
_SHAPE_PREFIX = "@shapes."
# Bookkeeping that is not compared: counters, and the ids that a store assigns to its indexes.
_IGNORED_FIELDS = {"RecordCluster": ("records", "next_position"), "IndexDefinition": ("id",)}

# The field names and list indexes that lead to a value inside a document.
type PathKeys = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Difference:
    """One difference between two databases.

    `left` and `right` are JSON text, followed by the type code from `@fieldTypes` if there is one, as in `7 (l)`.
    None means that the value is missing on that side.
    """

    # record, cluster, class, index, ...
    kind: str
    # The record id or name.
    name: str
    # The path inside the record or definition, such as `address.tags[2]`. "" if it differs as a whole.
    path: str
    left: str | None
    right: str | None
    # The steps of `path` in a document. For a difference in the types of a collection's items, they lead to the field.
    keys: PathKeys = field(default=(), compare=False)

    def __str__(self) -> str:
        subject = f"{self.kind} {self.name}"
        if not self.path and (self.left is None or self.right is None):
            side = "right" if self.left is None else "left"
            return f"{subject} is only on the {side}"
        return f"{subject}: {self.path}: {_truncate_value(self.left)} | {_truncate_value(self.right)}"


def _truncate_value(text: str | None) -> str:
    if text is None:
        return "(nothing)"
    return text if len(text) <= _MAX_VALUE_CHARS else text[: _MAX_VALUE_CHARS - 3] + "..."


def pair_records[AnyRecord](
    left: Iterator[AnyRecord], right: Iterator[AnyRecord], get_rid: Callable[[AnyRecord], tuple[int, int]]
) -> Iterator[tuple[AnyRecord | None, AnyRecord | None]]:
    """Merge-join two record streams that are sorted by id. A record without a match is paired with None."""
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

    Numbers are compared by their digits. The order of fields and of set items is ignored. If `bag_order` is False,
    the order of the links in a link bag is ignored too.
    """
    if left == right:
        return
    unordered = _SET_TYPE_CODES if bag_order else _SET_TYPE_CODES | {_BAG_TYPE_CODE}
    left_tree = _build_typed_tree(parse_json(left), unordered=unordered)
    right_tree = _build_typed_tree(parse_json(right), unordered=unordered)
    for keys, left_text, right_text in _diff_typed_values(left_tree, right_tree, ()):
        field_keys = tuple(key.removeprefix(_SHAPE_PREFIX) if isinstance(key, str) else key for key in keys)
        yield Difference("record", rid, format_path(keys), left_text, right_text, field_keys)


def format_path(keys: PathKeys) -> str:
    """Return a path such as `address.tags[2]`."""
    return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys).removeprefix(".")


def diff_schemas(left: Database, right: Database) -> Iterator[Difference]:
    """Yield the differences between the record clusters, classes, indexes and preserved sections of two databases."""
    right_by_kind = _group_definitions(right)
    for kind, left_by_name in _group_definitions(left).items():
        for name in sorted(left_by_name.keys() | right_by_kind[kind].keys()):
            yield from _diff_definitions(kind, name, left_by_name.get(name), right_by_kind[kind].get(name))
    for section in sorted(left.preserved.keys() | right.preserved.keys()):
        if section == "brokenRids" or section.startswith("section:"):
            left_content = {"content": _decode_preserved_section(left, section)}
            right_content = {"content": _decode_preserved_section(right, section)}
            yield from _diff_definitions("section", section.removeprefix("section:"), left_content, right_content)


def _group_definitions(database: Database) -> dict[str, dict[str, object]]:
    """Return the definitions of a database as plain dicts, by kind and name."""
    # Ignore OrientDB's internal record clusters, which every export contains but a database may not.
    clusters = (cluster for cluster in database.clusters if cluster.name not in ENGINE_CLUSTERS)
    manual_indexes = _decode_preserved_section(database, "manualIndexes") or []
    return {
        "cluster": {cluster.name: _to_normalized_dict(cluster) for cluster in clusters},
        "class": {definition.name: _to_normalized_dict(definition) for definition in database.classes},
        "index": {index.name: _to_normalized_dict(index) for index in database.indexes},
        "manual index": {str(index.get("name")): index for index in manual_indexes},
    }


def _diff_definitions(kind: str, name: str, left: object, right: object) -> Iterator[Difference]:
    """Yield the differences between two definitions. Pass None for a side on which the definition is missing."""
    left_json = b"" if left is None else msgspec.json.encode(left)
    right_json = b"" if right is None else msgspec.json.encode(right)
    if not left_json or not right_json:
        yield Difference(kind, name, "", left_json.decode() or None, right_json.decode() or None)
        return
    left_tree = _build_typed_tree(parse_json(left_json), is_record=False)
    right_tree = _build_typed_tree(parse_json(right_json), is_record=False)
    for keys, left_text, right_text in _diff_typed_values(left_tree, right_tree, ()):
        yield Difference(kind, name, format_path(keys), left_text, right_text)


def _decode_preserved_section(database: Database, section: str) -> Any:
    text = database.preserved.get(section)
    return msgspec.json.decode(text) if text else None


def _to_normalized_dict(message: Any) -> dict[str, Any]:
    """Convert a record cluster, class or index message to a dict, such that equivalent definitions compare equal."""
    copy = type(message)()
    copy.CopyFrom(message)
    # Newer OrientDB versions always write these defaults, but older versions omit them.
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
        # Key the properties by name, because some OrientDB versions write them in hash table order.
        fields["properties"] = {property_json["name"]: property_json for property_json in fields["properties"]}
    if isinstance(copy, IndexDefinition) and copy.metadata:
        fields["metadata"] = msgspec.json.decode(copy.metadata)
    return fields


@dataclass(frozen=True, slots=True)
class _TypedValue:
    """A value and its type code. An object is stored as a dict, a set as a sorted tuple, and a scalar as JSON."""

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
    """Convert the result of `parse_json` into a comparable tree in which each value carries its type code.

    Type codes come from `@fieldTypes`, which is interpreted only if `is_record` is set. Arrays whose type code is in
    `unordered` are sorted, so that their order does not affect the comparison.
    """
    if isinstance(value, JsonPairs):
        values_by_name: dict[str, Any] = dict(value)
        field_types = str(values_by_name.pop("@fieldTypes", "")) if is_record else ""
        codes, shapes = parse_field_types(field_types, values_by_name)
        fields = {
            name: _build_typed_tree(item, codes.pop(name, ""), is_record=is_record, unordered=unordered)
            for name, item in values_by_name.items()
        }
        # The remaining codes have no field, and so no effect. Compare them anyway, because an exact copy keeps them.
        fields |= {f"@fieldTypes.{name}": _TypedValue(code) for name, code in codes.items()}
        fields |= {_SHAPE_PREFIX + name: _TypedValue(shape) for name, shape in shapes.items()}
        return _TypedValue(fields, type_code)
    if isinstance(value, list):
        items = [_build_typed_tree(item, is_record=is_record, unordered=unordered) for item in value]
        if type_code in unordered:
            return _TypedValue(tuple(sorted(items, key=repr)), type_code)
        return _TypedValue(items, type_code)
    return _TypedValue(str(format_json(value)), type_code)


def _diff_typed_values(
    left: _TypedValue | None, right: _TypedValue | None, path: PathKeys
) -> Iterator[tuple[PathKeys, str | None, str | None]]:
    """Yield (path, left text, right text) for each difference between two values. None means a missing value.

    Objects and equally long lists are compared item by item if their types match. Anything else differs as a whole.
    """
    if left == right:
        return
    if left and right and left.code == right.code:
        match left.value, right.value:
            case dict() as left_items, dict() as right_items:
                for name in sorted(left_items.keys() | right_items.keys()):
                    yield from _diff_typed_values(left_items.get(name), right_items.get(name), (*path, name))
                return
            case list() as left_items, list() as right_items if len(left_items) == len(right_items):
                for index, (left_item, right_item) in enumerate(zip(left_items, right_items, strict=True)):
                    yield from _diff_typed_values(left_item, right_item, (*path, index))
                return

    left_text = None if left is None else str(left)
    right_text = None if right is None else str(right)
    yield path, left_text, right_text
