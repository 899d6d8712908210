"""Compares two exports, or an export and a database, and reports the path of each difference.

Records, classes, indexes and record clusters are compared.
"""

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
    """The differences between two databases. All of them are counted, but only the first MAX_LISTED are kept."""

    equal_records: int = 0
    count: int = 0
    # The number of differences for each kind of object, such as "record" or "class".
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
    if record.kind == _DOCUMENT:
        return "document"
    return "flat record" if record.flat else "blob"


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
    """Compare two export files, ignoring OrientDB's internal records.

    The files are streamed side by side, so memory use depends only on their largest record and their definitions.

    Args:
        left: the first export.
        right: the second export.
        versions: also compare record versions.
        differences: an existing object to add the differences to.

    Raises:
        MalformedExport, TruncatedExport, UnknownExportVersion, FileUnusable: a file cannot be read.
        InvalidRequest: the records are not sorted by id.
    """
    differences = Differences() if differences is None else differences
    compare_databases(differences, read_export_content(left), read_export_content(right), versions=versions)
    return differences


def read_export_content(path: Path) -> DatabaseContent:
    """Return an export's content as an import would store it, with dates as numbers and with typed links."""
    survey = survey_export(path)

    def read_records() -> Iterator[ExportedRecord]:
        links = LinkTypeAnnotator(survey.classes, survey.info)
        dates = DateConverter(
            collect_property_types(survey.classes), load_time_zone("UTC"), survey.info.exporter_version
        )
        with ExportReader(path) as reader:
            for part in reader:
                if isinstance(part, list):
                    records = survey.filter_imported_records(part)
                    yield from links.add_link_types(dates.convert_dates(records))

    return DatabaseContent(survey.build_schema().definition, read_records())


def compare_databases(
    differences: Differences, left: DatabaseContent, right: DatabaseContent, *, versions: bool = True
) -> None:
    """Compare the schemas and records of two databases, and add the results to `differences`."""
    differences.extend(diff_schemas(left.definition, right.definition))

    # The first two fields of a record are its id: the record cluster and the position.
    record_pairs = pair_records(
        _require_ascending_rids(left.records), _require_ascending_rids(right.records), lambda record: record[:2]
    )
    for left_record, right_record in record_pairs:
        if left_record and right_record:
            if not differences.extend(_diff_records(left_record, right_record, versions=versions)):
                differences.equal_records += 1
        elif unmatched := left_record or right_record:
            # A blob is not necessarily valid UTF-8.
            left_text = left_record.body.decode("utf-8", "replace") if left_record else None
            right_text = right_record.body.decode("utf-8", "replace") if right_record else None
            differences.add(Difference("record", unmatched.rid, "", left_text, right_text))


def _require_ascending_rids(records: Iterator[ExportedRecord]) -> Iterator[ExportedRecord]:
    last_rid = (-1, -1)
    for record in records:
        if record[:2] <= last_rid:
            raise InvalidRequest(detail=f"records must be sorted by id, but {record.rid} is out of order")
        last_rid = record[:2]
        yield record
