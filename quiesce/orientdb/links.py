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

from quiesce._native import KnownRecords, maybe_untyped_links, remove_invalid_keys
from quiesce.orientdb.json_text import Number, Pairs, parse_json, to_json
from quiesce.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce.orientdb.sections import ExportInfo, super_classes_first
from quiesce.records.shapes import MARK, Shape, field_shape, list_shape, map_shape, types_of
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.v1.database_pb2 import ClassDefinition, PropertyDefinition

LISTED = 1_000
# The first exporter version (of 2.0) that writes the type of links, and of lists and sets of links.
FIRST_TYPED = 9

_TYPED_RID = re.compile(r"#(-?[0-9]{1,10}):(-?[0-9]{1,19})")
_CODES = {"LINK": "x", "LINKLIST": "z", "LINKSET": "n", "LINKBAG": "g", "LINKMAP": "m"}
# Property types with which a value may contain links, and the item types for which this is true.
_OPEN = frozenset({"", "ANY", "EMBEDDED", "EMBEDDEDLIST", "EMBEDDEDSET", "EMBEDDEDMAP"})
_OPEN_INSIDE = frozenset({"", "ANY", "LINK"})
_UNDECLARED = PropertyDefinition()


# The numbers are bounded, because `int` refuses very long ones.
_RID = re.compile(r"#(-?[0-9]{1,100}):(-?[0-9]{1,100})")
_CANDIDATE = re.compile(f'"{_RID.pattern}"'.encode())
# An escape for a character of a record id. The bytes of the id are not visible then.
_ESCAPED = re.compile(rb"\\u00[23]")
# Without the hook, a decimal such as 1e999 would be an error.
_fields = msgspec.json.Decoder(dict[str, Any], float_hook=float).decode
_LINK_CODES = frozenset("xnzmg")
_LINK_TYPES = frozenset({"LINK", "LINKLIST", "LINKSET", "LINKMAP", "LINKBAG"})

# Marks a document with shapes: the sum stays negative, however many links are added.
_SHAPED = -(1 << 40)

Rid = tuple[int, int]
# Takes the path of a link and its text. Returns the new text.
Visit = Callable[[str, str], str]


@dataclass(frozen=True, slots=True)
class DanglingLink:
    """A link to a record that the export does not contain. It is imported unchanged."""

    record: str
    field: str
    target: str

    def __str__(self) -> str:
        return f"{self.record} {self.field} -> {self.target}"


@dataclass(frozen=True, slots=True)
class LinkWalk:
    """Visits every link of a document: each value that has a link type in the schema or in `@fieldTypes`.

    First add the missing types of links to the documents: quiesce.orientdb.links.

    Args (of the constructor):
        types: property types by class and name, including inherited ones; see `property_types`.
    """

    types: Mapping[str, Mapping[str, str]]

    def document(self, fields: Pairs, visit: Visit, path: str = "") -> Pairs:
        """Return the fields of a document, with each link replaced by the result of `visit`."""
        named: dict[str, Any] = dict(fields)
        codes, shapes = types_of(named.get("@fieldTypes", ""), named)
        declared = self.types.get(named.get("@class", ""), {})
        found = Pairs()
        for name, value in named.items():
            if name.startswith("@"):
                followed = value
            elif declared.get(name) in _LINK_TYPES or codes.get(name) in _LINK_CODES:
                followed = _links(value, visit, path + name)
            elif name in shapes:
                followed = self._shaped(value, field_shape(shapes[name], ""), visit, path + name)
            else:
                followed = self._inside(value, visit, path + name)
            found.append((name, followed))
        return found

    def count(self, fields: dict[str, Any]) -> int:
        """Return the number of links of a document that look like record ids. The document is parsed as ordinary JSON.

        The result is negative if the document has shapes, because this method does not read them.
        """
        codes, shapes = types_of(fields.get("@fieldTypes", ""), fields)
        if shapes:
            return _SHAPED
        declared = self.types.get(fields.get("@class", ""), {})
        found = 0
        for name, value in fields.items():
            if name[:1] == "@":
                continue
            if declared.get(name) in _LINK_TYPES or codes.get(name) in _LINK_CODES:
                found += _count_links(value)
            else:
                found += self._count_inside(value)
        return found

    def _count_inside(self, value: Any) -> int:
        if isinstance(value, dict):
            return self.count(value) if "@type" in value else sum(map(self._count_inside, value.values()))
        return sum(map(self._count_inside, value)) if isinstance(value, list) else 0

    def _shaped(self, value: Any, shape: Shape, visit: Visit, path: str) -> Any:
        """Visit the links in a value of the given shape. Return the changed value."""
        if shape.code in _LINK_CODES:
            return _links(value, visit, path)
        if shape.plain or not isinstance(value, list):
            return self._inside(value, visit, path)
        if isinstance(value, Pairs):
            return Pairs((key, self._shaped(item, shape.value(key), visit, f"{path}.{key}")) for key, item in value)
        return [self._shaped(item, shape.item(at), visit, f"{path}[{at}]") for at, item in enumerate(value)]

    def _inside(self, value: Any, visit: Visit, path: str) -> Any:
        """Visit the links in the documents that a value contains. The value itself is not a link."""
        if isinstance(value, Pairs):
            if any(key == "@type" for key, _ in value):
                return self.document(value, visit, path + ".")
            return Pairs((key, self._inside(item, visit, f"{path}.{key}")) for key, item in value)
        if isinstance(value, list):
            return [self._inside(item, visit, f"{path}[{at}]") for at, item in enumerate(value)]
        return value


def _count_links(value: Any) -> int:
    if isinstance(value, str):
        return _RID.fullmatch(value) is not None
    if isinstance(value, list):
        return sum(map(_count_links, value))
    return sum(map(_count_links, value.values())) if isinstance(value, dict) else 0


def _links(value: Any, visit: Visit, path: str) -> Any:
    if isinstance(value, Pairs):
        return Pairs((key, _links(item, visit, f"{path}.{key}")) for key, item in value)
    if isinstance(value, list):
        return [_links(item, visit, f"{path}[{at}]") for at, item in enumerate(value)]
    if isinstance(value, str) and not isinstance(value, Number):
        return visit(path, value)
    return value


@dataclass(slots=True)
class LinkCheck:
    """Checks every link of the given records.

    Args (of the constructor):
        resolves: whether a record with this id is imported.
        walk: finds the links.
        moved: returns the new id of a record. None: no id changes.
        known: the same information as `resolves`, for a fast check of many records. None: check each record slowly.
    """

    resolves: Callable[[Rid], bool]
    walk: LinkWalk
    moved: Callable[[Rid], Rid] | None = None
    known: KnownRecords | None = None
    # Texts that look like record ids of imported records, and links to records that are not imported.
    resolved: int = 0
    dangling: int = 0
    # The first LISTED dangling links.
    listed: list[DanglingLink] = field(default_factory=list)
    # The greatest position that a dangling link names, by cluster id.
    reach: dict[int, int] = field(default_factory=dict)
    _record: str = ""

    def look_at(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Check the links of records. Return the records, with new ids in their links if ids change."""
        if self.known is None:
            return list(map(self._look_closely, records))
        resolved, suspects = self.known.look(records, DOCUMENT, self.moved is not None)
        self.resolved += resolved
        if not suspects:
            return records
        found = list(records)
        for place in suspects:
            found[place] = self._look_closely(records[place])
        return found

    def _look_closely(self, record: ExportedRecord) -> ExportedRecord:
        body = record.body
        candidates: list[tuple[bytes, bytes]] = _CANDIDATE.findall(body) if record.kind == DOCUMENT else []
        missing = False
        for cluster, position in candidates:
            if self.resolves((int(cluster), int(position))):
                self.resolved += 1
            else:
                missing = True
        escaped = b"\\u00" in body and record.kind == DOCUMENT and _ESCAPED.search(body) is not None
        quick = candidates and not missing and not escaped
        if quick and self.moved and self.walk.count(_fields(body)) == len(candidates):
            # Every text that looks like a record id is a link, so the ids can be replaced in the bytes.
            return record._replace(body=_CANDIDATE.sub(self._follow_match, body))
        if missing or escaped or (candidates and self.moved):
            # Only the types of the fields show whether such a text is a link, so the document must be parsed.
            self._record = record.rid
            # A restore drill also checks stored records, which may have invalid keys.
            fields = self.walk.document(parse_json(remove_invalid_keys(body)), self._visit)
            return record._replace(body=to_json(fields).encode("ascii")) if self.moved else record
        return record

    def _follow_match(self, found: re.Match[bytes]) -> bytes:
        assert self.moved is not None  # noqa: S101 - called only if ids change
        return b'"#%d:%d"' % self.moved((int(found[1]), int(found[2])))

    def follow(self, text: str) -> str:
        """Return the text of a record id after the import."""
        rid = _RID.fullmatch(text)
        if not rid or not self.moved:
            return text
        return "#{}:{}".format(*self.moved((int(rid[1]), int(rid[2]))))

    def _visit(self, name: str, target: str) -> str:
        found = _RID.fullmatch(target)
        if not found:
            return target
        rid = int(found[1]), int(found[2])
        if not self.resolves(rid):
            self.dangling += 1
            if len(self.listed) < LISTED:
                self.listed.append(DanglingLink(self._record, name, target))
            if min(rid) >= 0:
                self.reach[rid[0]] = max(self.reach.get(rid[0], 0), rid[1])
        return "#{}:{}".format(*self.moved(rid)) if self.moved else target


class LinkTypes:
    """Adds the types of links to `@fieldTypes`. Values stay unchanged.

    Args (of the constructor):
        classes: the classes of the export.
        info: the section `info` of the export. An export of Quiesce has all types already, so no text becomes a link.
    """

    def __init__(self, classes: Iterable[ClassDefinition], info: ExportInfo) -> None:
        self._declared = _properties(classes)
        self._fields_typed = not 0 < info.exporter_version < FIRST_TYPED
        self._complete = bool(info.kept)

    def give(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records with the types of their links. Other records are returned unchanged."""
        places = [] if self._complete else maybe_untyped_links(records, DOCUMENT)
        if not places:
            return records
        found = list(records)
        for place in places:
            found[place] = self.give_one(records[place])
        return found

    def give_one(self, record: ExportedRecord) -> ExportedRecord:
        """Return a document with the types of its links."""
        before = parse_json(record.body)
        after = self.document(before)
        return record if after == before else record._replace(body=to_json(after).encode("ascii"))

    def document(self, fields: Pairs, class_name: str = "") -> Pairs:
        """Return the fields of a document, with types for its links. `class_name` is used if `@class` is missing."""
        if self._complete:
            return fields
        named: dict[str, Any] = dict(fields)
        listed = named.get("@fieldTypes", "")
        codes, shapes = types_of(listed, named)
        declared = self._declared.get(named.get("@class") or class_name, {})
        entries = list(filter(None, listed.split(",")))
        for name, value in named.items():
            # Only a value without a type code, or a set, can contain links whose type is missing.
            if name[:1] == "@" or name in shapes or codes.get(name, "e") != "e":
                continue
            one = declared.get(name, _UNDECLARED)
            named[name] = self._with_documents(value, one.linked_class)
            # In such a name, OrientDB cannot separate the name from the type.
            if "," in name or MARK in f"{name}=":
                continue
            shape = self._field(value, codes.get(name, ""), one)
            if shape:
                entries = [entry for entry in entries if entry != f"{name}=e"]
                entries += [f"{name}={shape[0]}"] if shape[0].isalpha() else []
                entries += [f"{name}{MARK}{shape}"] if len(shape) > 1 else []
        if entries:
            named["@fieldTypes"] = ",".join(entries)
        return Pairs(named.items())

    def _with_documents(self, value: Any, class_name: str) -> Any:
        """Return a value in which all embedded documents have the types of their links."""
        if isinstance(value, Pairs):
            if any(key == "@type" for key, _ in value):
                return self.document(value, class_name)
            return Pairs((key, self._with_documents(item, "")) for key, item in value)
        return [self._with_documents(item, "") for item in value] if isinstance(value, list) else value

    def _field(self, value: Any, code: str, declared: PropertyDefinition) -> str:
        """Return the shape to add for a field with links, or "" if there is nothing to add."""
        kind = declared.type.upper()
        if kind in _CODES:
            return _CODES[kind] if _fits(value, kind) else ""
        if kind not in _OPEN or declared.linked_type.upper() not in _OPEN_INSIDE:
            return ""
        shape = _shape(value, code) or ""
        if self._fields_typed and kind in ("", "ANY") and shape in ("x", "z", "n"):
            # This exporter writes the types of links, so the value is not a link.
            return ""
        # A shape without links is equal to the existing code.
        return shape if shape != code else ""


def _is_link(value: Any) -> bool:
    found = _TYPED_RID.fullmatch(value) if isinstance(value, str) and not isinstance(value, Number) else None
    return found is not None and int(found[1]) <= MAX_CLUSTER_ID and int(found[2]) <= MAX_POSITION


def _fits(value: Any, kind: str) -> bool:
    """Whether a value fits a property type of links, and contains at least one link."""
    if kind == "LINK":
        return _is_link(value)
    if not isinstance(value, list) or isinstance(value, Pairs) is not (kind == "LINKMAP"):
        return False
    items = [item for _, item in value] if isinstance(value, Pairs) else value
    return any(map(_is_link, items)) and all(item is None or _is_link(item) for item in items)


def _shape(value: Any, code: str = "") -> str | None:
    """Return the shape of a value (quiesce.records.shapes), taking texts like record ids for links; None for null."""
    if value is None:
        return None
    if not isinstance(value, list):
        return "x" if _is_link(value) else ""
    if isinstance(value, Pairs):
        if any(key == "@type" for key, _ in value):
            return ""
        shapes = {key: _shape(item) for key, item in value}
        return "m" if {"x"} == set(shapes.values()) - {None} else map_shape(shapes)
    items = [_shape(item) for item in value]
    if {"x"} == set(items) - {None}:
        return "n" if code else "z"
    return list_shape(code, items)


def property_types(classes: Iterable[ClassDefinition]) -> dict[str, dict[str, str]]:
    """Return the property types by class and name, including inherited ones.

    A collection that is declared to contain links has the matching link type, such as LINKLIST for EMBEDDEDLIST.
    """
    return {
        class_name: {
            name: one.type.replace("EMBEDDED", "LINK") if one.linked_type == "LINK" else one.type
            for name, one in declared.items()
        }
        for class_name, declared in _properties(classes).items()
    }


def _properties(classes: Iterable[ClassDefinition]) -> Mapping[str, Mapping[str, PropertyDefinition]]:
    """Return the properties by class and name, including inherited ones."""
    found: dict[str, dict[str, PropertyDefinition]] = {}
    for one in super_classes_first(classes):
        inherited: dict[str, PropertyDefinition] = {}
        for name in one.super_classes:
            inherited |= found.get(name, {})
        found[one.name] = inherited | {prop.name: prop for prop in one.properties}
    return found
