"""Inspect an export before importing it: counts, types, links and irregularities.

The irregularities include values that OrientDB's own import changes.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from quiesce.orientdb.export_text import STUBS
from quiesce.orientdb.links import FIRST_TYPED, DanglingLink, LinkCheck, LinkTypes, LinkWalk, property_types
from quiesce.orientdb.reader import ExportReader, Section
from quiesce.orientdb.record_text import DOCUMENT, ExportedRecord, Irregularities
from quiesce.orientdb.survey import ExportSurvey, survey_export
from quiesce.records.shapes import field_shape, types_of

# Type codes of @fieldTypes. `b` also stands for BYTE, if the value is a number.
NAMES = {
    "l": "LONG", "f": "FLOAT", "d": "DOUBLE", "s": "SHORT", "b": "BINARY", "c": "DECIMAL", "t": "DATETIME", "a": "DATE",
    "x": "LINK", "n": "LINKSET", "z": "LINKLIST", "m": "LINKMAP", "g": "LINKBAG", "e": "EMBEDDEDSET", "u": "CUSTOM",
}  # fmt: skip
_INFERRED = {
    bool: "BOOLEAN",
    int: "INTEGER",
    float: "DOUBLE",
    str: "STRING",
    list: "EMBEDDEDLIST",
    type(None): "null",
}
_RID = re.compile(r"#-?\d+:-?\d+")
_NO_NUMBER = re.compile(r"(?:NaN|-?Infinity)[df]?")
_OLD_NO_NUMBER = re.compile(r"(?:NaN|-?Infinity)[df]")
_MIN_BYTE = -99
# Without the hook, a decimal such as 1e999 would be an error.
_decode = msgspec.json.Decoder(float_hook=float).decode


class FieldTypes:
    """Counts the types of values, and notes unusual values."""

    def __init__(self, counts: Counter[str], irregularities: Irregularities, *, links_untyped: bool = False) -> None:
        """Add to `counts`. `links_untyped`: the file is from an engine that wrote links without a type."""
        self._counts = counts
        self._irregularities = irregularities
        self._like_links = (
            "links, or texts like them, that engines before 2.0 wrote without type"
            if links_untyped
            else "texts without type that OrientDB's import makes links"
        )

    def look_at(self, body: bytes) -> None:
        """Count the values of a document and of its embedded documents."""
        self._document(_decode(body))

    def _document(self, fields: dict[str, Any]) -> None:
        listed = fields.get("@fieldTypes")
        codes, shapes = types_of(listed if isinstance(listed, str) else "", fields)
        for name, value in fields.items():
            if name[:1] == "@":
                continue
            if "=" in name:
                self._irregularities.note("fields with `=` in their name")
            code = codes.get(name)
            if code is None and name in shapes:
                code = field_shape(shapes[name], "").code
            if not code:
                self._untyped(value)
            else:
                self._typed(value, code)

    def _typed(self, value: Any, code: str) -> None:
        name = NAMES.get(code)
        if name is None:
            self._irregularities.note(f"unknown type code `{code}`")
            name = f"code {code}"
        if code == "b" and isinstance(value, int):
            name = "BYTE"
            if value < _MIN_BYTE:
                self._irregularities.note("bytes below -99, at which OrientDB's import ends")
        elif code == "b" and value == "":
            self._irregularities.note("empty binaries, which OrientDB's import makes null")
        elif isinstance(value, str) and code in "ta":
            self._irregularities.note("dates as text")
        elif isinstance(value, str) and code in "df" and _NO_NUMBER.fullmatch(value):
            self._irregularities.note("NaN and infinities, which OrientDB's import makes null")
        self._counts["null" if value is None else name] += 1
        self._inside(value)

    def _untyped(self, value: Any) -> None:
        if isinstance(value, dict):
            self._counts["EMBEDDED" if "@type" in value else "EMBEDDEDMAP"] += 1
        else:
            self._counts[_INFERRED[type(value)]] += 1
            if isinstance(value, list) and _taken_for_links(value):
                self._irregularities.note(
                    "lists that begin with a text like a record id, at which OrientDB's import ends"
                )
            if isinstance(value, str) and _OLD_NO_NUMBER.fullmatch(value):
                self._irregularities.note("texts as engines up to 1.7 wrote for NaN and infinities, without type")
            if isinstance(value, str) and value[:1] == "#" and _RID.fullmatch(value):
                self._irregularities.note(self._like_links)
        self._inside(value)

    def _inside(self, value: Any) -> None:
        if isinstance(value, dict):
            if "@type" in value:
                self._document(value)
            else:
                for item in value.values():
                    self._inside(item)
        elif isinstance(value, list):
            for item in value:
                self._inside(item)


def _taken_for_links(items: list[Any]) -> bool:
    """Whether OrientDB's import mistakes a list for a list of links, because it checks only the first item."""
    if not items or not isinstance(items[0], str) or not _RID.fullmatch(items[0]):
        return False
    return any(item is not None and not (isinstance(item, str) and _RID.fullmatch(item)) for item in items)


# In the order in which engines write them. `manualIndexes` is missing if there are none.
SECTIONS = ("info", "clusters", "schema", "records", "brokenRids", "indexes", "manualIndexes")
_Progress = Callable[[float], None]


@dataclass(slots=True)
class Inspection:
    """The result of an inspection."""

    survey: ExportSurvey
    unpacked_bytes: int = 0
    # Sections in the order of the file, each with the byte offset of its value.
    sections: list[tuple[str, int]] = field(default_factory=list)
    # All records of the file, including the engine's own.
    records: int = 0
    blobs: int = 0
    by_cluster: Counter[int] = field(default_factory=Counter)
    # The key "" counts documents without a class.
    by_class: Counter[str] = field(default_factory=Counter)
    # Values by type, including those in embedded documents.
    types: Counter[str] = field(default_factory=Counter)
    links: int = 0
    dangling: int = 0
    # The first 1,000 dangling links.
    dangling_listed: list[DanglingLink] = field(default_factory=list)
    # Counts of irregularities, by their description.
    irregularities: dict[str, int] = field(default_factory=dict)


def inspect_export(path: Path, *, progress: _Progress | None = None) -> Inspection:
    """Read an export twice. Memory is bounded by its largest record and its definitions.

    Args:
        path: the file.
        progress: called with the finished part of the work, 0 to 1.

    Raises:
        MalformedExport, TruncatedExport, FileUnusable: the file cannot be read.
    """
    tell = progress or (lambda _: None)
    found = Inspection(survey_export(path, progress=lambda part: tell(part / 2)))
    before = found.survey
    untyped = before.info.exporter_version < FIRST_TYPED
    links = LinkTypes(before.schema.classes, before.info)
    check = LinkCheck(before.resolves, LinkWalk(property_types(before.schema.classes)), known=before.known())
    with ExportReader(path) as reader:
        irregularities = reader.irregularities
        types = FieldTypes(found.types, irregularities, links_untyped=untyped)
        last = (-1, -1)
        for part in reader:
            if isinstance(part, Section):
                found.sections.append((part.name, part.byte))
                _look_at_section(part, irregularities)
            else:
                if found.records == 0:
                    found.sections.append(("records", part[0].byte))
                # Engines write the records sorted by their ids.
                rids = [last, *(one[:2] for one in part)]
                irregularities.note("records out of the order of their ids", sum(b < a for a, b in pairwise(rids)))
                last = rids[-1]
                _count(found, before.wanted(part), types)
                found.records += len(part)
                found.by_cluster.update(one.cluster for one in part)
                check.look_at(links.give(before.wanted(part)))
            tell(0.5 + reader.progress / 2)
        found.unpacked_bytes = reader.byte
        if reader.byte_order_mark:
            irregularities.note("a byte order mark")
    _look_at_whole(found, irregularities)
    found.links, found.dangling, found.dangling_listed = check.resolved, check.dangling, check.listed
    found.irregularities = irregularities.counts
    return found


def _count(found: Inspection, records: list[ExportedRecord], types: FieldTypes) -> None:
    for record in records:
        if record.kind != DOCUMENT:
            found.blobs += 1
            continue
        found.by_class[record.class_name] += 1
        types.look_at(record.body)


def _look_at_section(section: Section, irregularities: Irregularities) -> None:
    if b"\r\n" in section.text:
        irregularities.note("sections with lines that end in CR LF")
    elif b"\n" in section.text:
        irregularities.note("sections in several lines")
    if section.name not in SECTIONS:
        irregularities.note(f"unknown section `{section.name}`")
    elif section.name == "brokenRids":
        bare = len(re.findall(rb"(?<!\")#-?\d+:-?\d+", section.text))
        irregularities.note("record ids without quotes in `brokenRids`", bare)
        irregularities.note("records that were broken when they were exported", section.text.count(b"#"))
    elif section.name == "clusters":
        irregularities.note("clusters with keys of old engines", len(re.findall(rb'"(?:type|rid)"\s*:', section.text)))
    elif section.name == "schema":
        irregularities.note("classes with `super-class`, of engines before 2.1", section.text.count(b'"super-class"'))


def _look_at_whole(found: Inspection, irregularities: Irregularities) -> None:
    names = [name for name, _ in found.sections]
    for name in SECTIONS[:-1]:
        if name not in names and not (name == "brokenRids" and found.survey.info.exporter_version < 12):
            irregularities.note(f"no section `{name}`")
    known = [name for name in names if name in SECTIONS]
    if known != sorted(known, key=SECTIONS.index):
        irregularities.note("sections in another order")
    schema: dict[str, Any] = msgspec.json.decode(found.survey.schema.other or b"{}")
    for where in schema.get("unknown", {}):
        irregularities.note(f"unknown keys in the schema, at `{where}`")
    for key in schema.get("section", {}):
        if key not in ("version", "blob-clusters"):
            irregularities.note(f"unknown key `{key}` in the schema")
    ids = [one.id for one in found.survey.clusters]
    irregularities.note("cluster ids without a cluster below them", max(ids, default=-1) + 1 - len(ids))
    declared = {one.id for one in found.survey.clusters if not one.name.startswith("cluster_")}
    irregularities.note("clusters that are used and not listed", len(found.by_cluster.keys() - declared))
    missing = [rid for rid in STUBS if rid != (0, 0) and rid not in found.survey.rids]
    irregularities.note("records #0:1 and #0:2 missing, without which OrientDB imports nothing", len(missing))
