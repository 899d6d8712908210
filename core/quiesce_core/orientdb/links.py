"""The links of an export: add their missing types, and check their targets.

Engines up to 1.7 write no type for a link, a list of links or a map of links. For a set of links, they write the type
of any set. Later engines still omit the types of link maps, and of links among other values. In these cases, OrientDB's
import takes each text that looks like a record id for a link, unless the schema declares it as a string. The same rules
apply here.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from quiesce.records.schema import Schema
from quiesce.records.shapes import SHAPE_SEPARATOR, format_list_shape, format_map_shape, parse_field_types
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.databases_pb2 import ClassDefinition, Database, PropertyDefinition
from quiesce_core._native import KnownRecords, maybe_untyped_links
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce_core.orientdb.sections import ExportInfo
from quiesce_core.records.links import LinkChecker
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json

# The first exporter version (of 2.0) that writes the type of links, and of lists and sets of links.
FIRST_TYPED_LINKS_VERSION = 9

_TYPED_RID = re.compile(r"#(-?[0-9]{1,10}):(-?[0-9]{1,19})")
_CODE_BY_LINK_TYPE = {"LINK": "x", "LINKLIST": "z", "LINKSET": "n", "LINKBAG": "g", "LINKMAP": "m"}
# Property types with which a value may contain links, and the item types for which this is true.
_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "EMBEDDED", "EMBEDDEDLIST", "EMBEDDEDSET", "EMBEDDEDMAP"})
_ITEM_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "LINK"})
_UNDECLARED = PropertyDefinition()


def check_and_remap_links(
    records: list[ExportedRecord], checker: LinkChecker, known_records: KnownRecords
) -> list[ExportedRecord]:
    """Return records with the new ids in their links. Native code sorts out those that `checker` need not see."""
    resolved, suspect_indexes = known_records.look(records, DOCUMENT, checker.map_rid is not None)
    checker.resolved += resolved
    checked = list(records)
    for index in suspect_indexes:
        if (record := records[index]).kind == DOCUMENT:
            checked[index] = record._replace(body=checker.check_document(record.body, record.rid))
    return checked


class LinkTypeAnnotator:
    """Adds the types of links to `@fieldTypes`. Values stay unchanged.

    Args (of the constructor):
        classes: the classes of the export.
        info: the section `info` of the export. An export of Quiesce has all types already, so no text becomes a link.
    """

    def __init__(self, classes: Iterable[ClassDefinition], info: ExportInfo) -> None:
        schema = Schema(Database(classes=classes))
        self._properties_by_class = {owner.name: schema.get_properties(owner.name) for owner in schema.classes.values()}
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
        return record if annotated == fields else record._replace(body=format_json(annotated).encode("ascii"))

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
            # Only a value without a type code, or a set (code `e`), can contain links whose type is missing.
            if name[:1] == "@" or name in shapes or codes.get(name, "e") != "e":
                continue
            prop = properties.get(name, _UNDECLARED)
            values_by_name[name] = self._add_embedded_link_types(value, prop.linked_class)
            # In such a name, OrientDB cannot separate the name from the type: it has `,` or `==`, or ends with `=`.
            if "," in name or SHAPE_SEPARATOR in f"{name}=":
                continue
            shape = self._infer_field_shape(value, codes.get(name, ""), prop)
            if shape:
                entries = [entry for entry in entries if entry != f"{name}=e"]
                # A first letter is OrientDB's code for the field. Only a longer shape also describes nested values.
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
