"""Compare two exports, or an export and a database, and give the path of each difference.

Records, classes, indexes and record clusters are compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf.json_format import MessageToDict

from quiesce.errors import InvalidRequest
from quiesce.records.schema import load_time_zone
from quiesce.records.shapes import parse_field_types
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.v1.database_pb2 import ClassDefinition, Database, IndexDefinition
from quiesce.v1.record_pb2 import RecordKind
from quiesce_core.orientdb.dates import DateConverter
from quiesce_core.orientdb.json_text import JsonPairs, parse_json, to_json
from quiesce_core.orientdb.links import LinkTypeAnnotator, collect_property_types
from quiesce_core.orientdb.reader import ExportReader
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.survey import survey_export

MAX_LISTED = 100
_MAX_VALUE_CHARS = 80
_SET_TYPE_CODES = frozenset("ne")
_BAG_TYPE_CODE = "g"
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT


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


@dataclass(slots=True)
class Differences:
    """The differences between two databases: all are counted, the first are listed."""

    # The number of equal records.
    equal_records: int = 0
    count: int = 0
    # Counts by the kind of thing that differs: record, class, ...
    counts_by_kind: dict[str, int] = field(default_factory=dict)
    # The first LISTED differences.
    listed: list[Difference] = field(default_factory=list)
    # Called for every difference, including those after the first LISTED.
    on_difference: Callable[[Difference], None] | None = None

    def __bool__(self) -> bool:
        return self.count > 0

    def add(self, difference: Difference) -> None:
        """Count and list a difference."""
        self.count += 1
        self.counts_by_kind[difference.kind] = self.counts_by_kind.get(difference.kind, 0) + 1
        if len(self.listed) < MAX_LISTED:
            self.listed.append(difference)
        if self.on_difference is not None:
            self.on_difference(difference)

    def extend(self, differences: Iterator[Difference]) -> bool:
        """Add several differences. Return False if there were none."""
        count_before = self.count
        for difference in differences:
            self.add(difference)
        return self.count > count_before


def diff_records(
    left: ExportedRecord, right: ExportedRecord, *, versions: bool = True, bag_order: bool = True
) -> Iterator[Difference]:
    """Yield the differences between two records with the same id.

    Numbers are compared by their digits, and sets without order. The order of fields is ignored. Without
    `bag_order`, so is the order of the links in a bag.
    """
    rid = left.rid
    if versions and left.version != right.version:
        yield Difference("record", rid, "@version", str(left.version), str(right.version))
    if left.kind != right.kind or left.flat != right.flat:
        yield Difference("record", rid, "@type", *(_describe_record_kind(record) for record in (left, right)))
        return
    if left.body == right.body:
        return
    if left.kind != _DOCUMENT:
        yield Difference("record", rid, "value", *(_describe_blob_content(record) for record in (left, right)))
        return
    unordered = _SET_TYPE_CODES if bag_order else _SET_TYPE_CODES | {_BAG_TYPE_CODE}
    left_tree, right_tree = (
        _build_typed_tree(parse_json(record.body), unordered=unordered) for record in (left, right)
    )
    for path, left_text, right_text in _diff_typed_values(left_tree, right_tree, ""):
        yield Difference("record", rid, path, left_text, right_text)


def diff_definitions(kind: str, name: str, left: Mapping[str, Any], right: Mapping[str, Any]) -> Iterator[Difference]:
    """Yield the differences between two definitions, given as plain mappings and lists."""
    left_tree, right_tree = (
        _build_typed_tree(parse_json(msgspec.json.encode(definition)), is_record=False) for definition in (left, right)
    )
    for path, left_text, right_text in _diff_typed_values(left_tree, right_tree, ""):
        yield Difference(kind, name, path, left_text, right_text)


def _describe_record_kind(record: ExportedRecord) -> str:
    return "document" if record.kind == _DOCUMENT else "flat record" if record.flat else "blob"


def _describe_blob_content(record: ExportedRecord) -> str:
    return to_json(record.body.decode()) if record.flat else f"{len(record.body)} bytes"


@dataclass(frozen=True, slots=True)
class _TypedValue:
    """A value with its type code: fields as a dict, items as a list or a sorted tuple, other values as JSON text."""

    value: dict[str, _TypedValue] | list[_TypedValue] | tuple[_TypedValue, ...] | str
    code: str = ""

    def __str__(self) -> str:
        text = self.value
        if isinstance(text, dict):
            text = "{" + ",".join(f"{to_json(name)}:{item}" for name, item in text.items()) + "}"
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
    return _TypedValue(str(to_json(value)), type_code)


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


@dataclass(frozen=True, slots=True)
class DatabaseContent:
    """One side of a comparison: the definition of a database, and its records sorted by id."""

    definition: Database
    records: Iterator[ExportedRecord]


def compare_exports(
    left: Path, right: Path, *, versions: bool = True, differences: Differences | None = None
) -> Differences:
    """Compare two export files, without the records of the engine itself.

    The files are read in parallel. Memory is bounded by their largest record and by their definitions.

    Args:
        left: a file.
        right: another file.
        versions: also compare the versions of the records.
        differences: add the differences to this object.

    Raises:
        MalformedExport, TruncatedExport, FileUnusable: a file cannot be read.
        InvalidRequest: the records are not sorted by id.
    """
    differences = Differences() if differences is None else differences
    compare_databases(differences, read_export_content(left), read_export_content(right), versions=versions)
    return differences


def read_export_content(path: Path) -> DatabaseContent:
    """Return the content of an export as an import would write it: dates are numbers, and links have their types."""
    survey = survey_export(path)
    definition = Database(
        clusters=survey.clusters,
        classes=survey.schema.classes,
        indexes=[index.definition for index in survey.indexes],
        preserved=survey.preserved,
    )

    def read_records() -> Iterator[ExportedRecord]:
        links = LinkTypeAnnotator(survey.schema.classes, survey.info)
        dates = DateConverter(
            collect_property_types(survey.schema.classes), load_time_zone("UTC"), survey.info.exporter_version
        )
        with ExportReader(path) as reader:
            for part in reader:
                if isinstance(part, list):
                    yield from links.add_link_types(dates.convert_dates(survey.filter_imported_records(part)))

    return DatabaseContent(definition, read_records())


def compare_databases(
    differences: Differences, left: DatabaseContent, right: DatabaseContent, *, versions: bool = True
) -> None:
    """Add the differences between two databases."""
    compare_definitions(differences, left.definition, right.definition)
    for left_record, right_record in pair_records_by_rid(
        _require_ascending_rids(left.records), _require_ascending_rids(right.records)
    ):
        if left_record and right_record:
            if not differences.extend(diff_records(left_record, right_record, versions=versions)):
                differences.equal_records += 1
        elif unmatched := left_record or right_record:
            # A blob is not always text.
            texts = [record and record.body.decode("utf-8", "replace") for record in (left_record, right_record)]
            differences.add(Difference("record", unmatched.rid, "", *texts))


def _require_ascending_rids(records: Iterator[ExportedRecord]) -> Iterator[ExportedRecord]:
    last_rid = (-1, -1)
    for record in records:
        if record[:2] <= last_rid:
            raise InvalidRequest(detail=f"records are not in the order of their ids, at {record.rid}")
        last_rid = record[:2]
        yield record


def pair_records_by_rid(
    left: Iterator[ExportedRecord], right: Iterator[ExportedRecord]
) -> Iterator[tuple[ExportedRecord | None, ExportedRecord | None]]:
    """Yield the records of both sides in the order of their ids. Records with the same id are a pair."""
    left_record, right_record = next(left, None), next(right, None)
    while left_record or right_record:
        if not right_record or (left_record and left_record[:2] < right_record[:2]):
            yield left_record, None
            left_record = next(left, None)
        elif not left_record or right_record[:2] < left_record[:2]:
            yield None, right_record
            right_record = next(right, None)
        else:
            yield left_record, right_record
            left_record, right_record = next(left, None), next(right, None)


def compare_definitions(differences: Differences, left: Database, right: Database) -> None:
    """Add the differences between the record clusters, classes, indexes and preserved sections of two databases."""
    # An export always contains the engine's own record clusters, because OrientDB needs them. A database may lack them.
    left_clusters, right_clusters = (
        [cluster for cluster in side.clusters if cluster.name not in ENGINE_CLUSTERS] for side in (left, right)
    )
    _compare_definitions_by_name(
        differences, "cluster", _to_dicts_by_name(left_clusters), _to_dicts_by_name(right_clusters)
    )
    _compare_definitions_by_name(
        differences, "class", _to_dicts_by_name(left.classes), _to_dicts_by_name(right.classes)
    )
    _compare_definitions_by_name(
        differences, "index", _to_dicts_by_name(left.indexes), _to_dicts_by_name(right.indexes)
    )
    _compare_definitions_by_name(
        differences,
        "manual index",
        *(_key_by_name(_decode_preserved_section(side, "manualIndexes")) for side in (left, right)),
    )
    for section in sorted(left.preserved.keys() | right.preserved.keys()):
        if section == "brokenRids" or section.startswith("section:"):
            name = section.removeprefix("section:")
            left_section, right_section = (
                {"content": _decode_preserved_section(side, section)} for side in (left, right)
            )
            differences.extend(diff_definitions("section", name, left_section, right_section))


def _compare_definitions_by_name(
    differences: Differences, kind: str, left: Mapping[str, dict[str, Any]], right: Mapping[str, dict[str, Any]]
) -> None:
    for name in sorted(left.keys() | right.keys()):
        if name not in left or name not in right:
            sides = (msgspec.json.encode(side[name]).decode() if name in side else None for side in (left, right))
            differences.add(Difference(kind, name, "", *sides))
        else:
            differences.extend(diff_definitions(kind, name, left[name], right[name]))


def _decode_preserved_section(database: Database, section: str) -> Any:
    text = database.preserved.get(section)
    return msgspec.json.decode(text) if text else None


def _key_by_name(definitions: Any) -> dict[str, dict[str, Any]]:
    return {str(definition.get("name")): definition for definition in definitions or []}


def _to_dicts_by_name(messages: Iterable[Any]) -> dict[str, dict[str, Any]]:
    """Return definitions by name, as plain dicts."""
    return {message.name: _to_normalized_dict(message) for message in messages}


# Fields that are not content: counts, and the numbers that a store gives its indexes.
_IGNORED_FIELDS = {"RecordCluster": ("records", "next_position"), "IndexDefinition": ("id",)}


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
