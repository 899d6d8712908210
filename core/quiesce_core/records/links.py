"""Finds the links in documents, in order to count dangling links and to translate links to new record ids."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from quiesce.records.schema import Schema
from quiesce.records.shapes import Shape, parse_field_shape, parse_field_types
from quiesce.v1.databases_pb2 import ClassDefinition, Database
from quiesce_core._native import remove_invalid_keys
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json

MAX_LISTED = 1_000
# The number of digits is limited, because `int` rejects very long numbers.
_RID = re.compile(r"#(-?[0-9]{1,100}):(-?[0-9]{1,100})")
_QUOTED_RID = re.compile(f'"{_RID.pattern}"'.encode())
# A JSON escape that could hide a character of a record id from _QUOTED_RID.
_ESCAPED_RID_CHARACTER = re.compile(rb"\\u00[23]")
# Without the hook, a decimal such as 1e999 would be an error.
_decode_fields = msgspec.json.Decoder(dict[str, Any], float_hook=float).decode
_LINK_CODES = frozenset("xnzmg")
_LINK_TYPES = frozenset({"LINK", "LINKLIST", "LINKSET", "LINKMAP", "LINKBAG"})
# The link count of a document with shapes. It is so low that any sum that includes it stays negative.
_HAS_SHAPES_SENTINEL = -(1 << 40)
Rid = tuple[int, int]
# Takes a link's path and target, and returns the new target.
LinkVisitor = Callable[[str, str], str]


@dataclass(frozen=True, slots=True)
class DanglingLink:
    """A link to a record that does not exist."""

    record: str
    field: str
    target: str

    def __str__(self) -> str:
        return f"{self.record} {self.field} -> {self.target}"


@dataclass(frozen=True, slots=True)
class LinkWalker:
    """Visits every link of a document: each value that has a link type in the schema or in `@fieldTypes`.

    An import first adds the type codes that are missing from old exports; see quiesce_core.orientdb.links.

    Attributes:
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
        """Count the record ids in the link fields of a document that was decoded as plain JSON.

        The result is negative if the document has shapes (item types of collections), which this method cannot handle.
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
            if "@type" in value:
                return self.count_document_links(value)
            return sum(map(self._count_embedded_links, value.values()))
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
        return 1 if _RID.fullmatch(value) else 0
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
    """Checks that link targets exist, collects statistics, and optionally translates links to new record ids.

    Attributes:
        record_exists: returns whether a record id exists.
        walker: finds the links.
        map_rid: returns the new id of a record, or is None if no ids change.
    """

    record_exists: Callable[[Rid], bool]
    walker: LinkWalker
    map_rid: Callable[[Rid], Rid] | None = None
    # The number of strings that match the id of an existing record.
    resolved: int = 0
    # The number of links to missing records.
    dangling: int = 0
    # The first MAX_LISTED dangling links.
    dangling_listed: list[DanglingLink] = field(default_factory=list)
    # The highest position in any dangling link, by record cluster id.
    max_dangling_positions: dict[int, int] = field(default_factory=dict)

    def check_document(self, body: bytes, rid: str = "") -> bytes:
        """Count a document's resolved and dangling links, and return its body with the links translated by `map_rid`.

        Parsing is slow, so this first searches the bytes for "candidates": strings such as "#12:3", which may be
        links or plain text. There are three outcomes:

        * All targets exist, and there is nothing to translate: the body is returned as it is.
        * All targets exist, and every candidate is a link: the ids are replaced in the bytes.
        * Otherwise the document is parsed, and `_check_link` translates each link, and counts it if it dangles.

        `rid` identifies the document in the list of dangling links.
        """
        candidates: list[tuple[bytes, bytes]] = _QUOTED_RID.findall(body)
        has_missing_target = False
        for cluster, position in candidates:
            if self.record_exists((int(cluster), int(position))):
                self.resolved += 1
            else:
                has_missing_target = True
        # The byte search misses a record id that is written with JSON escapes.
        may_have_escaped_ids = b"\\u00" in body and _ESCAPED_RID_CHARACTER.search(body) is not None

        all_resolved = candidates and not has_missing_target and not may_have_escaped_ids
        if all_resolved and self.map_rid and self.walker.count_document_links(_decode_fields(body)) == len(candidates):
            return _QUOTED_RID.sub(self._remap_rid_match, body)

        if has_missing_target or may_have_escaped_ids or (candidates and self.map_rid):
            # Only the field types show whether a candidate is really a link, so the document must be parsed.
            # A restore drill also checks stored records, which may have invalid keys.
            stored_fields = parse_json(remove_invalid_keys(body))
            fields = self.walker.visit_document_links(stored_fields, partial(self._check_link, rid))
            return format_json(fields).encode("ascii") if self.map_rid else body
        return body

    def _remap_rid_match(self, match: re.Match[bytes]) -> bytes:
        assert self.map_rid is not None  # noqa: S101 - called only if ids change
        return b'"#%d:%d"' % self.map_rid((int(match[1]), int(match[2])))

    def remap_rid_text(self, text: str) -> str:
        """Translate a record id with `map_rid`. Any other string is returned unchanged."""
        match = _RID.fullmatch(text)
        if not match or not self.map_rid:
            return text
        return "#{}:{}".format(*self.map_rid((int(match[1]), int(match[2]))))

    def _check_link(self, owner: str, field_path: str, target: str) -> str:
        """Count a link of record `owner` if it is dangling, and return its translated target."""
        match = _RID.fullmatch(target)
        if not match:
            return target
        rid = int(match[1]), int(match[2])
        if not self.record_exists(rid):
            self.dangling += 1
            if len(self.dangling_listed) < MAX_LISTED:
                self.dangling_listed.append(DanglingLink(owner, field_path, target))
            if min(rid) >= 0:
                cluster, position = rid
                self.max_dangling_positions[cluster] = max(self.max_dangling_positions.get(cluster, 0), position)
        return "#{}:{}".format(*self.map_rid(rid)) if self.map_rid else target


def collect_property_types(classes: Iterable[ClassDefinition]) -> dict[str, dict[str, str]]:
    """Return the property types by class and name, including inherited ones.

    A collection whose declared item type is LINK gets the matching link type: EMBEDDEDLIST becomes LINKLIST.
    """
    schema = Schema(Database(classes=classes))
    return {
        owner.name: {
            name: prop.type.replace("EMBEDDED", "LINK") if prop.linked_type == "LINK" else prop.type
            for name, prop in schema.get_properties(owner.name).items()
        }
        for owner in schema.definition.classes
    }
