"""Find the links of records: add their missing types, report dangling links, and change links to records that move.

Engines up to 1.7 write no type for a link, a list of links or a map of links. For a set of links, they write the type
of any set. Later engines still omit the types of link maps, and of links among other values. In these cases, OrientDB's
import takes each text that looks like a record id for a link, unless the schema declares it as a string. The same rules
apply here.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from quiesce.records.shapes import (
    SHAPE_SEPARATOR,
    Shape,
    format_list_shape,
    format_map_shape,
    parse_field_shape,
    parse_field_types,
)
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.database_pb2 import ClassDefinition, PropertyDefinition
from quiesce_core._native import KnownRecords, maybe_untyped_links, remove_invalid_keys
from quiesce_core.orientdb.json_text import JsonNumber, JsonPairs, parse_json, to_json
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce_core.orientdb.sections import ExportInfo, sort_super_classes_first

MAX_LISTED = 1_000
# The first exporter version (of 2.0) that writes the type of links, and of lists and sets of links.
FIRST_TYPED_LINKS_VERSION = 9

_TYPED_RID = re.compile(r"#(-?[0-9]{1,10}):(-?[0-9]{1,19})")
_CODE_BY_LINK_TYPE = {"LINK": "x", "LINKLIST": "z", "LINKSET": "n", "LINKBAG": "g", "LINKMAP": "m"}
# Property types with which a value may contain links, and the item types for which this is true.
_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "EMBEDDED", "EMBEDDEDLIST", "EMBEDDEDSET", "EMBEDDEDMAP"})
_ITEM_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "LINK"})
_UNDECLARED = PropertyDefinition()


# The numbers are bounded, because `int` refuses very long ones.
_RID = re.compile(r"#(-?[0-9]{1,100}):(-?[0-9]{1,100})")
_QUOTED_RID = re.compile(f'"{_RID.pattern}"'.encode())
# An escape for a character of a record id. The bytes of the id are not visible then.
_ESCAPED_RID_CHARACTER = re.compile(rb"\\u00[23]")
# Without the hook, a decimal such as 1e999 would be an error.
_decode_fields = msgspec.json.Decoder(dict[str, Any], float_hook=float).decode
_LINK_CODES = frozenset("xnzmg")
_LINK_TYPES = frozenset({"LINK", "LINKLIST", "LINKSET", "LINKMAP", "LINKBAG"})

# Marks a document with shapes: the sum stays negative, however many links are added.
_HAS_SHAPES_SENTINEL = -(1 << 40)

Rid = tuple[int, int]
# Takes the path of a link and its text. Returns the new text.
LinkVisitor = Callable[[str, str], str]


@dataclass(frozen=True, slots=True)
class DanglingLink:
    """A link to a record that the export does not contain. It is imported unchanged."""

    record: str
    field: str
    target: str

    def __str__(self) -> str:
        return f"{self.record} {self.field} -> {self.target}"


@dataclass(frozen=True, slots=True)
class LinkWalker:
    """Visits every link of a document: each value that has a link type in the schema or in `@fieldTypes`.

    First add the missing types of links to the documents: quiesce_core.orientdb.links.

    Args (of the constructor):
        types: property types by class and name, including inherited ones; see `collect_property_types`.
    """

    types: Mapping[str, Mapping[str, str]]

    def visit_document_links(self, fields: JsonPairs, visit: LinkVisitor, path: str = "") -> JsonPairs:
        """Return the fields of a document, with each link replaced by the result of `visit`."""
        values_by_name: dict[str, Any] = dict(fields)
        codes, shapes = parse_field_types(values_by_name.get("@fieldTypes", ""), values_by_name)
        declared_types = self.types.get(values_by_name.get("@class", ""), {})
        new_fields = JsonPairs()
        for name, value in values_by_name.items():
            if name.startswith("@"):
                new_value = value
            elif declared_types.get(name) in _LINK_TYPES or codes.get(name) in _LINK_CODES:
                new_value = _visit_links(value, visit, path + name)
            elif name in shapes:
                new_value = self._visit_links_by_shape(value, parse_field_shape(shapes[name], ""), visit, path + name)
            else:
                new_value = self._visit_embedded_links(value, visit, path + name)
            new_fields.append((name, new_value))
        return new_fields

    def count_document_links(self, fields: dict[str, Any]) -> int:
        """Return the number of links of a document that look like record ids. The document is parsed as ordinary JSON.

        The result is negative if the document has shapes, because this method does not read them.
        """
        codes, shapes = parse_field_types(fields.get("@fieldTypes", ""), fields)
        if shapes:
            return _HAS_SHAPES_SENTINEL
        declared_types = self.types.get(fields.get("@class", ""), {})
        link_count = 0
        for name, value in fields.items():
            if name[:1] == "@":
                continue
            if declared_types.get(name) in _LINK_TYPES or codes.get(name) in _LINK_CODES:
                link_count += _count_links(value)
            else:
                link_count += self._count_embedded_links(value)
        return link_count

    def _count_embedded_links(self, value: Any) -> int:
        if isinstance(value, dict):
            return (
                self.count_document_links(value)
                if "@type" in value
                else sum(map(self._count_embedded_links, value.values()))
            )
        return sum(map(self._count_embedded_links, value)) if isinstance(value, list) else 0

    def _visit_links_by_shape(self, value: Any, shape: Shape, visit: LinkVisitor, path: str) -> Any:
        """Visit the links in a value of the given shape. Return the changed value."""
        if shape.code in _LINK_CODES:
            return _visit_links(value, visit, path)
        if shape.plain or not isinstance(value, list):
            return self._visit_embedded_links(value, visit, path)
        if isinstance(value, JsonPairs):
            return JsonPairs(
                (key, self._visit_links_by_shape(item, shape.get_value_shape(key), visit, f"{path}.{key}"))
                for key, item in value
            )
        return [
            self._visit_links_by_shape(item, shape.get_item_shape(index), visit, f"{path}[{index}]")
            for index, item in enumerate(value)
        ]

    def _visit_embedded_links(self, value: Any, visit: LinkVisitor, path: str) -> Any:
        """Visit the links in the documents that a value contains. The value itself is not a link."""
        if isinstance(value, JsonPairs):
            if any(key == "@type" for key, _ in value):
                return self.visit_document_links(value, visit, path + ".")
            return JsonPairs((key, self._visit_embedded_links(item, visit, f"{path}.{key}")) for key, item in value)
        if isinstance(value, list):
            return [self._visit_embedded_links(item, visit, f"{path}[{index}]") for index, item in enumerate(value)]
        return value


def _count_links(value: Any) -> int:
    if isinstance(value, str):
        return _RID.fullmatch(value) is not None
    if isinstance(value, list):
        return sum(map(_count_links, value))
    return sum(map(_count_links, value.values())) if isinstance(value, dict) else 0


def _visit_links(value: Any, visit: LinkVisitor, path: str) -> Any:
    if isinstance(value, JsonPairs):
        return JsonPairs((key, _visit_links(item, visit, f"{path}.{key}")) for key, item in value)
    if isinstance(value, list):
        return [_visit_links(item, visit, f"{path}[{index}]") for index, item in enumerate(value)]
    if isinstance(value, str) and not isinstance(value, JsonNumber):
        return visit(path, value)
    return value


@dataclass(slots=True)
class LinkChecker:
    """Checks every link of the given records.

    Args (of the constructor):
        is_imported: whether a record with this id is imported.
        walker: finds the links.
        map_rid: returns the new id of a record. None: no id changes.
        known_records: the same information as `is_imported`, for a fast check of many records. None: check each record
            slowly.
    """

    is_imported: Callable[[Rid], bool]
    walker: LinkWalker
    map_rid: Callable[[Rid], Rid] | None = None
    known_records: KnownRecords | None = None
    # Texts that look like record ids of imported records, and links to records that are not imported.
    resolved: int = 0
    dangling: int = 0
    # The first LISTED dangling links.
    dangling_listed: list[DanglingLink] = field(default_factory=list)
    # The greatest position that a dangling link names, by cluster id.
    max_dangling_positions: dict[int, int] = field(default_factory=dict)
    _current_rid: str = ""

    def check_and_remap_links(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Check the links of records. Return the records, with new ids in their links if ids change."""
        if self.known_records is None:
            return list(map(self._check_record_links, records))
        resolved, suspect_indexes = self.known_records.look(records, DOCUMENT, self.map_rid is not None)
        self.resolved += resolved
        if not suspect_indexes:
            return records
        checked = list(records)
        for index in suspect_indexes:
            checked[index] = self._check_record_links(records[index])
        return checked

    def _check_record_links(self, record: ExportedRecord) -> ExportedRecord:
        body = record.body
        candidates: list[tuple[bytes, bytes]] = _QUOTED_RID.findall(body) if record.kind == DOCUMENT else []
        has_missing_target = False
        for cluster, position in candidates:
            if self.is_imported((int(cluster), int(position))):
                self.resolved += 1
            else:
                has_missing_target = True
        escaped = b"\\u00" in body and record.kind == DOCUMENT and _ESCAPED_RID_CHARACTER.search(body) is not None
        all_resolved = candidates and not has_missing_target and not escaped
        if all_resolved and self.map_rid and self.walker.count_document_links(_decode_fields(body)) == len(candidates):
            # Every text that looks like a record id is a link, so the ids can be replaced in the bytes.
            return record._replace(body=_QUOTED_RID.sub(self._remap_rid_match, body))
        if has_missing_target or escaped or (candidates and self.map_rid):
            # Only the types of the fields show whether such a text is a link, so the document must be parsed.
            self._current_rid = record.rid
            # A restore drill also checks stored records, which may have invalid keys.
            fields = self.walker.visit_document_links(parse_json(remove_invalid_keys(body)), self._check_link)
            return record._replace(body=to_json(fields).encode("ascii")) if self.map_rid else record
        return record

    def _remap_rid_match(self, match: re.Match[bytes]) -> bytes:
        assert self.map_rid is not None  # noqa: S101 - called only if ids change
        return b'"#%d:%d"' % self.map_rid((int(match[1]), int(match[2])))

    def remap_rid_text(self, text: str) -> str:
        """Return the text of a record id after the import."""
        match = _RID.fullmatch(text)
        if not match or not self.map_rid:
            return text
        return "#{}:{}".format(*self.map_rid((int(match[1]), int(match[2]))))

    def _check_link(self, field_path: str, target: str) -> str:
        match = _RID.fullmatch(target)
        if not match:
            return target
        rid = int(match[1]), int(match[2])
        if not self.is_imported(rid):
            self.dangling += 1
            if len(self.dangling_listed) < MAX_LISTED:
                self.dangling_listed.append(DanglingLink(self._current_rid, field_path, target))
            if min(rid) >= 0:
                self.max_dangling_positions[rid[0]] = max(self.max_dangling_positions.get(rid[0], 0), rid[1])
        return "#{}:{}".format(*self.map_rid(rid)) if self.map_rid else target


class LinkTypeAnnotator:
    """Adds the types of links to `@fieldTypes`. Values stay unchanged.

    Args (of the constructor):
        classes: the classes of the export.
        info: the section `info` of the export. An export of Quiesce has all types already, so no text becomes a link.
    """

    def __init__(self, classes: Iterable[ClassDefinition], info: ExportInfo) -> None:
        self._properties_by_class = _collect_properties_by_class(classes)
        self._fields_typed = not 0 < info.exporter_version < FIRST_TYPED_LINKS_VERSION
        self._has_all_types = bool(info.quiesce_json)

    def add_link_types(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records with the types of their links. Other records are returned unchanged."""
        candidate_indexes = [] if self._has_all_types else maybe_untyped_links(records, DOCUMENT)
        if not candidate_indexes:
            return records
        annotated = list(records)
        for index in candidate_indexes:
            annotated[index] = self.add_record_link_types(records[index])
        return annotated

    def add_record_link_types(self, record: ExportedRecord) -> ExportedRecord:
        """Return a document with the types of its links."""
        fields = parse_json(record.body)
        annotated = self.add_document_link_types(fields)
        return record if annotated == fields else record._replace(body=to_json(annotated).encode("ascii"))

    def add_document_link_types(self, fields: JsonPairs, class_name: str = "") -> JsonPairs:
        """Return the fields of a document, with types for its links. `class_name` is used if `@class` is missing."""
        if self._has_all_types:
            return fields
        values_by_name: dict[str, Any] = dict(fields)
        field_types = values_by_name.get("@fieldTypes", "")
        codes, shapes = parse_field_types(field_types, values_by_name)
        properties = self._properties_by_class.get(values_by_name.get("@class") or class_name, {})
        entries = list(filter(None, field_types.split(",")))
        for name, value in values_by_name.items():
            # Only a value without a type code, or a set, can contain links whose type is missing.
            if name[:1] == "@" or name in shapes or codes.get(name, "e") != "e":
                continue
            prop = properties.get(name, _UNDECLARED)
            values_by_name[name] = self._add_embedded_link_types(value, prop.linked_class)
            # In such a name, OrientDB cannot separate the name from the type.
            if "," in name or SHAPE_SEPARATOR in f"{name}=":
                continue
            shape = self._infer_field_shape(value, codes.get(name, ""), prop)
            if shape:
                entries = [entry for entry in entries if entry != f"{name}=e"]
                entries += [f"{name}={shape[0]}"] if shape[0].isalpha() else []
                entries += [f"{name}{SHAPE_SEPARATOR}{shape}"] if len(shape) > 1 else []
        if entries:
            values_by_name["@fieldTypes"] = ",".join(entries)
        return JsonPairs(values_by_name.items())

    def _add_embedded_link_types(self, value: Any, class_name: str) -> Any:
        """Return a value in which all embedded documents have the types of their links."""
        if isinstance(value, JsonPairs):
            if any(key == "@type" for key, _ in value):
                return self.add_document_link_types(value, class_name)
            return JsonPairs((key, self._add_embedded_link_types(item, "")) for key, item in value)
        return [self._add_embedded_link_types(item, "") for item in value] if isinstance(value, list) else value

    def _infer_field_shape(self, value: Any, type_code: str, prop: PropertyDefinition) -> str:
        """Return the shape to add for a field with links, or "" if there is nothing to add."""
        property_type = prop.type.upper()
        if property_type in _CODE_BY_LINK_TYPE:
            return _CODE_BY_LINK_TYPE[property_type] if _matches_link_type(value, property_type) else ""
        if property_type not in _TYPES_ALLOWING_LINKS or prop.linked_type.upper() not in _ITEM_TYPES_ALLOWING_LINKS:
            return ""
        shape = _infer_shape(value, type_code) or ""
        if self._fields_typed and property_type in ("", "ANY") and shape in ("x", "z", "n"):
            # This exporter writes the types of links, so the value is not a link.
            return ""
        # A shape without links is equal to the existing code.
        return shape if shape != type_code else ""


def _is_link(value: Any) -> bool:
    match = _TYPED_RID.fullmatch(value) if isinstance(value, str) and not isinstance(value, JsonNumber) else None
    return match is not None and int(match[1]) <= MAX_CLUSTER_ID and int(match[2]) <= MAX_POSITION


def _matches_link_type(value: Any, link_type: str) -> bool:
    """Whether a value fits a property type of links, and contains at least one link."""
    if link_type == "LINK":
        return _is_link(value)
    if not isinstance(value, list) or isinstance(value, JsonPairs) is not (link_type == "LINKMAP"):
        return False
    items = [item for _, item in value] if isinstance(value, JsonPairs) else value
    return any(map(_is_link, items)) and all(item is None or _is_link(item) for item in items)


def _infer_shape(value: Any, type_code: str = "") -> str | None:
    """Return the shape of a value (quiesce.records.shapes), taking texts like record ids for links; None for null."""
    if value is None:
        return None
    if not isinstance(value, list):
        return "x" if _is_link(value) else ""
    if isinstance(value, JsonPairs):
        if any(key == "@type" for key, _ in value):
            return ""
        shapes = {key: _infer_shape(item) for key, item in value}
        return "m" if {"x"} == set(shapes.values()) - {None} else format_map_shape(shapes)
    items = [_infer_shape(item) for item in value]
    if {"x"} == set(items) - {None}:
        return "n" if type_code else "z"
    return format_list_shape(type_code, items)


def collect_property_types(classes: Iterable[ClassDefinition]) -> dict[str, dict[str, str]]:
    """Return the property types by class and name, including inherited ones.

    A collection that is declared to contain links has the matching link type, such as LINKLIST for EMBEDDEDLIST.
    """
    return {
        class_name: {
            name: prop.type.replace("EMBEDDED", "LINK") if prop.linked_type == "LINK" else prop.type
            for name, prop in properties.items()
        }
        for class_name, properties in _collect_properties_by_class(classes).items()
    }


def _collect_properties_by_class(classes: Iterable[ClassDefinition]) -> Mapping[str, Mapping[str, PropertyDefinition]]:
    """Return the properties by class and name, including inherited ones."""
    by_class: dict[str, dict[str, PropertyDefinition]] = {}
    for definition in sort_super_classes_first(classes):
        inherited: dict[str, PropertyDefinition] = {}
        for name in definition.super_classes:
            inherited |= by_class.get(name, {})
        by_class[definition.name] = inherited | {prop.name: prop for prop in definition.properties}
    return by_class
