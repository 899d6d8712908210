"""Compare two exports, or an export and a database, and give the path of each difference.

Records, classes, indexes and record clusters are compared.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from quiesce.errors import InvalidRequest
from quiesce.records.schema import load_time_zone
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.orientdb.dates import DateConverter
from quiesce_core.orientdb.links import LinkTypeAnnotator
from quiesce_core.orientdb.reader import ExportReader
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.survey import survey_export
from quiesce_core.records.differences import Difference, diff_documents, diff_schemas, pair_records
from quiesce_core.records.links import collect_property_types
from quiesce_core.records.lossless_json import format_json

MAX_LISTED = 100
_DOCUMENT = RecordKind.RECORD_KIND_DOCUMENT


@dataclass(slots=True)
class Differences:
    """The differences between two databases: all are counted, the first are listed."""

    # The number of equal records.
    equal_records: int = 0
    count: int = 0
    # Counts by the kind of thing that differs: record, class, ...
    counts_by_kind: dict[str, int] = field(default_factory=dict)
    # The first MAX_LISTED differences.
    listed: list[Difference] = field(default_factory=list)
    # Called for every difference, including those after the first MAX_LISTED.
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


def _diff_records(left: ExportedRecord, right: ExportedRecord, *, versions: bool) -> Iterator[Difference]:
    if versions and left.version != right.version:
        yield Difference("record", left.rid, "@version", str(left.version), str(right.version))
    if left.kind != right.kind or left.flat != right.flat:
        yield Difference("record", left.rid, "@type", _describe_record_kind(left), _describe_record_kind(right))
    elif left.kind == _DOCUMENT:
        yield from diff_documents(left.rid, left.body, right.body)
    elif left.body != right.body:
        yield Difference("record", left.rid, "value", _describe_blob_content(left), _describe_blob_content(right))


def _describe_record_kind(record: ExportedRecord) -> str:
    return "document" if record.kind == _DOCUMENT else "flat record" if record.flat else "blob"


def _describe_blob_content(record: ExportedRecord) -> str:
    return format_json(record.body.decode()) if record.flat else f"{len(record.body)} bytes"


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

    def read_records() -> Iterator[ExportedRecord]:
        links = LinkTypeAnnotator(survey.classes, survey.info)
        dates = DateConverter(
            collect_property_types(survey.classes), load_time_zone("UTC"), survey.info.exporter_version
        )
        with ExportReader(path) as reader:
            for part in reader:
                if isinstance(part, list):
                    yield from links.add_link_types(dates.convert_dates(survey.filter_imported_records(part)))

    return DatabaseContent(survey.build_schema().definition, read_records())


def compare_databases(
    differences: Differences, left: DatabaseContent, right: DatabaseContent, *, versions: bool = True
) -> None:
    """Add the differences between two databases."""
    differences.extend(diff_schemas(left.definition, right.definition))
    for left_record, right_record in pair_records(
        _require_ascending_rids(left.records), _require_ascending_rids(right.records), lambda record: record[:2]
    ):
        if left_record and right_record:
            if not differences.extend(_diff_records(left_record, right_record, versions=versions)):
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
