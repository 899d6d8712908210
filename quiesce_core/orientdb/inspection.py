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

from quiesce.records.shapes import parse_field_shape, parse_field_types
from quiesce_core.orientdb.export_text import ENGINE_RECORD_STUBS
from quiesce_core.orientdb.links import (
    FIRST_TYPED_LINKS_VERSION,
    DanglingLink,
    LinkChecker,
    LinkTypeAnnotator,
    LinkWalker,
    collect_property_types,
)
from quiesce_core.orientdb.reader import ExportReader, ExportSection
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord, Irregularities
from quiesce_core.orientdb.survey import ExportSurvey, survey_export

# Type codes of @fieldTypes. `b` also stands for BYTE, if the value is a number.
TYPE_NAMES = {
    "l": "LONG", "f": "FLOAT", "d": "DOUBLE", "s": "SHORT", "b": "BINARY", "c": "DECIMAL", "t": "DATETIME", "a": "DATE",
    "x": "LINK", "n": "LINKSET", "z": "LINKLIST", "m": "LINKMAP", "g": "LINKBAG", "e": "EMBEDDEDSET", "u": "CUSTOM",
}  # fmt: skip
_INFERRED_TYPES = {
    bool: "BOOLEAN",
    int: "INTEGER",
    float: "DOUBLE",
    str: "STRING",
    list: "EMBEDDEDLIST",
    type(None): "null",
}
_RID = re.compile(r"#-?\d+:-?\d+")
_NON_FINITE = re.compile(r"(?:NaN|-?Infinity)[df]?")
_LEGACY_NON_FINITE = re.compile(r"(?:NaN|-?Infinity)[df]")
_MIN_BYTE = -99
# Without the hook, a decimal such as 1e999 would be an error.
_decode_json = msgspec.json.Decoder(float_hook=float).decode


class FieldTypeCounter:
    """Counts the types of values, and notes unusual values."""

    def __init__(self, counts: Counter[str], irregularities: Irregularities, *, links_untyped: bool = False) -> None:
        """Add to `counts`. `links_untyped`: the file is from an engine that wrote links without a type."""
        self._counts = counts
        self._irregularities = irregularities
        self._untyped_link_description = (
            "links, or texts like them, that engines before 2.0 wrote without type"
            if links_untyped
            else "texts without type that OrientDB's import makes links"
        )

    def count_value_types(self, body: bytes) -> None:
        """Count the values of a document and of its embedded documents."""
        self._count_document_values(_decode_json(body))

    def _count_document_values(self, fields: dict[str, Any]) -> None:
        field_types = fields.get("@fieldTypes")
        codes, shapes = parse_field_types(field_types if isinstance(field_types, str) else "", fields)
        for name, value in fields.items():
            if name[:1] == "@":
                continue
            if "=" in name:
                self._irregularities.add("fields with `=` in their name")
            code = codes.get(name)
            if code is None and name in shapes:
                code = parse_field_shape(shapes[name], "").code
            if not code:
                self._count_untyped_value(value)
            else:
                self._count_typed_value(value, code)

    def _count_typed_value(self, value: Any, type_code: str) -> None:
        name = TYPE_NAMES.get(type_code)
        if name is None:
            self._irregularities.add(f"unknown type code `{type_code}`")
            name = f"code {type_code}"
        if type_code == "b" and isinstance(value, int):
            name = "BYTE"
            if value < _MIN_BYTE:
                self._irregularities.add("bytes below -99, at which OrientDB's import ends")
        elif type_code == "b" and value == "":
            self._irregularities.add("empty binaries, which OrientDB's import makes null")
        elif isinstance(value, str) and type_code in "ta":
            self._irregularities.add("dates as text")
        elif isinstance(value, str) and type_code in "df" and _NON_FINITE.fullmatch(value):
            self._irregularities.add("NaN and infinities, which OrientDB's import makes null")
        self._counts["null" if value is None else name] += 1
        self._count_nested_values(value)

    def _count_untyped_value(self, value: Any) -> None:
        if isinstance(value, dict):
            self._counts["EMBEDDED" if "@type" in value else "EMBEDDEDMAP"] += 1
        else:
            self._counts[_INFERRED_TYPES[type(value)]] += 1
            if isinstance(value, list) and _is_mistaken_for_link_list(value):
                self._irregularities.add(
                    "lists that begin with a text like a record id, at which OrientDB's import ends"
                )
            if isinstance(value, str) and _LEGACY_NON_FINITE.fullmatch(value):
                self._irregularities.add("texts as engines up to 1.7 wrote for NaN and infinities, without type")
            if isinstance(value, str) and value[:1] == "#" and _RID.fullmatch(value):
                self._irregularities.add(self._untyped_link_description)
        self._count_nested_values(value)

    def _count_nested_values(self, value: Any) -> None:
        if isinstance(value, dict):
            if "@type" in value:
                self._count_document_values(value)
            else:
                for item in value.values():
                    self._count_nested_values(item)
        elif isinstance(value, list):
            for item in value:
                self._count_nested_values(item)


def _is_mistaken_for_link_list(items: list[Any]) -> bool:
    """Whether OrientDB's import mistakes a list for a list of links, because it checks only the first item."""
    if not items or not isinstance(items[0], str) or not _RID.fullmatch(items[0]):
        return False
    return any(item is not None and not (isinstance(item, str) and _RID.fullmatch(item)) for item in items)


# In the order in which engines write them. `manualIndexes` is missing if there are none.
SECTIONS = ("info", "clusters", "schema", "records", "brokenRids", "indexes", "manualIndexes")
_ProgressCallback = Callable[[float], None]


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


def inspect_export(path: Path, *, progress: _ProgressCallback | None = None) -> Inspection:
    """Read an export twice. Memory is bounded by its largest record and its definitions.

    Args:
        path: the file.
        progress: called with the finished part of the work, 0 to 1.

    Raises:
        MalformedExport, TruncatedExport, FileUnusable: the file cannot be read.
    """
    report_progress = progress or (lambda _: None)
    inspection = Inspection(survey_export(path, progress=lambda fraction: report_progress(fraction / 2)))
    survey = inspection.survey
    links_untyped = survey.info.exporter_version < FIRST_TYPED_LINKS_VERSION
    link_annotator = LinkTypeAnnotator(survey.schema.classes, survey.info)
    link_checker = LinkChecker(
        survey.is_imported,
        LinkWalker(collect_property_types(survey.schema.classes)),
        known_records=survey.build_known_records(),
    )
    with ExportReader(path) as reader:
        irregularities = reader.irregularities
        type_counter = FieldTypeCounter(inspection.types, irregularities, links_untyped=links_untyped)
        last_rid = (-1, -1)
        for part in reader:
            if isinstance(part, ExportSection):
                inspection.sections.append((part.name, part.offset))
                _find_section_irregularities(part, irregularities)
            else:
                if inspection.records == 0:
                    inspection.sections.append(("records", part[0].offset))
                # Engines write the records sorted by their ids.
                rids = [last_rid, *(record[:2] for record in part)]
                irregularities.add("records out of the order of their ids", sum(b < a for a, b in pairwise(rids)))
                last_rid = rids[-1]
                _count_records(inspection, survey.filter_imported_records(part), type_counter)
                inspection.records += len(part)
                inspection.by_cluster.update(record.cluster for record in part)
                link_checker.check_and_remap_links(link_annotator.add_link_types(survey.filter_imported_records(part)))
            report_progress(0.5 + reader.progress / 2)
        inspection.unpacked_bytes = reader.offset
        if reader.has_byte_order_mark:
            irregularities.add("a byte order mark")
    _find_file_irregularities(inspection, irregularities)
    inspection.links, inspection.dangling, inspection.dangling_listed = (
        link_checker.resolved,
        link_checker.dangling,
        link_checker.dangling_listed,
    )
    inspection.irregularities = irregularities.counts
    return inspection


def _count_records(inspection: Inspection, records: list[ExportedRecord], type_counter: FieldTypeCounter) -> None:
    for record in records:
        if record.kind != DOCUMENT:
            inspection.blobs += 1
            continue
        inspection.by_class[record.class_name] += 1
        type_counter.count_value_types(record.body)


def _find_section_irregularities(section: ExportSection, irregularities: Irregularities) -> None:
    if b"\r\n" in section.text:
        irregularities.add("sections with lines that end in CR LF")
    elif b"\n" in section.text:
        irregularities.add("sections in several lines")
    if section.name not in SECTIONS:
        irregularities.add(f"unknown section `{section.name}`")
    elif section.name == "brokenRids":
        unquoted_count = len(re.findall(rb"(?<!\")#-?\d+:-?\d+", section.text))
        irregularities.add("record ids without quotes in `brokenRids`", unquoted_count)
        irregularities.add("records that were broken when they were exported", section.text.count(b"#"))
    elif section.name == "clusters":
        irregularities.add("clusters with keys of old engines", len(re.findall(rb'"(?:type|rid)"\s*:', section.text)))
    elif section.name == "schema":
        irregularities.add("classes with `super-class`, of engines before 2.1", section.text.count(b'"super-class"'))


def _find_file_irregularities(inspection: Inspection, irregularities: Irregularities) -> None:
    names = [name for name, _ in inspection.sections]
    for name in SECTIONS[:-1]:
        if name not in names and not (name == "brokenRids" and inspection.survey.info.exporter_version < 12):
            irregularities.add(f"no section `{name}`")
    known_sections = [name for name in names if name in SECTIONS]
    if known_sections != sorted(known_sections, key=SECTIONS.index):
        irregularities.add("sections in another order")
    schema: dict[str, Any] = msgspec.json.decode(inspection.survey.schema.extra_json or b"{}")
    for schema_path in schema.get("unknown", {}):
        irregularities.add(f"unknown keys in the schema, at `{schema_path}`")
    for key in schema.get("section", {}):
        if key not in ("version", "blob-clusters"):
            irregularities.add(f"unknown key `{key}` in the schema")
    ids = [cluster.id for cluster in inspection.survey.clusters]
    irregularities.add("cluster ids without a cluster below them", max(ids, default=-1) + 1 - len(ids))
    declared = {cluster.id for cluster in inspection.survey.clusters if not cluster.name.startswith("cluster_")}
    irregularities.add("clusters that are used and not listed", len(inspection.by_cluster.keys() - declared))
    missing = [rid for rid in ENGINE_RECORD_STUBS if rid != (0, 0) and rid not in inspection.survey.rids]
    irregularities.add("records #0:1 and #0:2 missing, without which OrientDB imports nothing", len(missing))
