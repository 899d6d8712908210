"""Adds missing type codes to the links in an export, and checks their targets.

In JSON, a link is just a string such as "#12:3", and only its type code in `@fieldTypes` marks it as a link. OrientDB
1.7 and earlier write no code for a link, a list of links or a map of links, and only the generic set code for a set of
links. Later versions still omit the codes of link maps, and of links mixed with other values. In these cases,
OrientDB's importer treats every string that looks like a record id as a link, unless the schema declares it as a
string. This module follows the same rules.
"""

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

# The first exporter version (OrientDB 2.0) that writes type codes for links, link lists and link sets.
FIRST_TYPED_LINKS_VERSION = 9

_TYPED_RID = re.compile(r"#(-?[0-9]{1,10}):(-?[0-9]{1,19})")
_CODE_BY_LINK_TYPE = {"LINK": "x", "LINKLIST": "z", "LINKSET": "n", "LINKBAG": "g", "LINKMAP": "m"}
# The other property types whose values may contain links, provided that their item type also allows it.
_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "EMBEDDED", "EMBEDDEDLIST", "EMBEDDEDSET", "EMBEDDEDMAP"})
_ITEM_TYPES_ALLOWING_LINKS = frozenset({"", "ANY", "LINK"})
_UNDECLARED = PropertyDefinition()


def check_and_remap_links(
    records: list[ExportedRecord], checker: LinkChecker, known_records: KnownRecords
) -> list[ExportedRecord]:
    """Check the records' links and translate them to the new ids. Native code picks the records for `checker`."""
    resolved, suspect_indexes = known_records.find_suspects(records, DOCUMENT, checker.map_rid is not None)
    checker.resolved += resolved
    checked = list(records)
    for index in suspect_indexes:
        record = records[index]
        if record.kind == DOCUMENT:
            checked[index] = record._replace(body=checker.check_document(record.body, record.rid))
    return checked


class LinkTypeAnnotator:
    """Adds the missing type codes of links to `@fieldTypes`, without changing any values.

    Args:
        classes: the classes of the export.
        info: the export's `info` section. A file written by Quiesce already has all types, so nothing is added.
    """

    def __init__(self, classes: Iterable[ClassDefinition], info: ExportInfo) -> None:
        schema = Schema(Database(classes=classes))
        self._properties_by_class = {owner.name: schema.get_properties(owner.name) for owner in schema.classes.values()}
        self._fields_typed = not 0 < info.exporter_version < FIRST_TYPED_LINKS_VERSION
        self._has_all_types = bool(info.quiesce_json)

    def add_link_types(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records with type codes added for their links. Records without untyped links are unchanged."""
        candidate_indexes = [] if self._has_all_types else maybe_untyped_links(records, DOCUMENT)
        if not candidate_indexes:
            return records
        annotated = list(records)
        for index in candidate_indexes:
            annotated[index] = self.add_record_link_types(records[index])
        return annotated

    def add_record_link_types(self, record: ExportedRecord) -> ExportedRecord:
        """Return one record with type codes added for its links."""
        fields = parse_json(record.body)
        annotated = self.add_document_link_types(fields)
        return record if annotated == fields else record._replace(body=format_json(annotated).encode("ascii"))

    def add_document_link_types(self, fields: JsonPairs, class_name: str = "") -> JsonPairs:
        """Return a parsed document whose `@fieldTypes` also lists its untyped links. Recurses into embedded documents.

        In JSON, a link is just a string, and OrientDB's exports often omit the type code that marks it as a link.
        This infers the code from the class's properties and from strings that look like record ids. For example,
        `{"owner": "#12:3"}` gains the entry `owner=x`. A collection whose items need their own codes gets a "shape":
        `refs==[x;z]` is a link followed by a list of links. `class_name` applies if the document has no `@class`.
        """
        if self._has_all_types:
            # Quiesce wrote this file, so no link type is missing.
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
            # `@fieldTypes` cannot list a name that contains `,` or `==`, or that ends with `=`.
            if "," in name or SHAPE_SEPARATOR in f"{name}=":
                continue
            shape = self._infer_field_shape(value, codes.get(name, ""), prop)
            if not shape:
                continue

            # Replace the generic set code, if any, with the inferred type.
            entries = [entry for entry in entries if entry != f"{name}=e"]
            starts_with_field_code = shape[0].isalpha()
            if starts_with_field_code:
                entries.append(f"{name}={shape[0]}")
            describes_items = len(shape) > 1
            if describes_items:
                entries.append(f"{name}{SHAPE_SEPARATOR}{shape}")

        if entries:
            values_by_name["@fieldTypes"] = ",".join(entries)
        return JsonPairs(values_by_name.items())

    def _add_embedded_link_types(self, value: Any, class_name: str) -> Any:
        """Add link type codes to all documents embedded in `value`, and return the new value."""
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
            # This exporter version would have written a type code for real links, so these are plain strings.
            return ""
        # If the value contains no links, its shape is just the existing type code.
        return shape if shape != type_code else ""


def _is_link(value: Any) -> bool:
    if not isinstance(value, str) or isinstance(value, JsonNumber):
        return False
    match = _TYPED_RID.fullmatch(value)
    return match is not None and int(match[1]) <= MAX_CLUSTER_ID and int(match[2]) <= MAX_POSITION


def _matches_link_type(value: Any, link_type: str) -> bool:
    """Return whether a value matches a link property type, such as LINKLIST, and contains at least one link."""
    if link_type == "LINK":
        return _is_link(value)
    # A JSON object (JsonPairs) is also a list. LINKMAP requires an object, and the other types require an array.
    is_object = isinstance(value, JsonPairs)
    if not isinstance(value, list) or is_object != (link_type == "LINKMAP"):
        return False
    items = [item for _, item in value] if isinstance(value, JsonPairs) else value
    return any(map(_is_link, items)) and all(item is None or _is_link(item) for item in items)


def _infer_shape(value: Any, type_code: str = "") -> str | None:
    """Return a value's shape (see quiesce.records.shapes), treating strings that look like record ids as links.

    The link codes are `x` (LINK), `z` (LINKLIST), `n` (LINKSET) and `m` (LINKMAP). The shape of null is None.
    """
    if value is None:
        return None
    if not isinstance(value, list):
        return "x" if _is_link(value) else ""
    if isinstance(value, JsonPairs):
        if any(key == "@type" for key, _ in value):
            return ""
        shapes = {key: _infer_shape(item) for key, item in value}
        has_only_links = set(shapes.values()) - {None} == {"x"}
        return "m" if has_only_links else format_map_shape(shapes)

    item_shapes = [_infer_shape(item) for item in value]
    has_only_links = set(item_shapes) - {None} == {"x"}
    if has_only_links:
        return "n" if type_code else "z"
    return format_list_shape(type_code, item_shapes)
