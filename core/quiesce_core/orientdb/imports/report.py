"""The progress of an import, and its final report."""

from __future__ import annotations

from dataclasses import dataclass, field

from quiesce.errors import QuiesceError
from quiesce.text import format_amount
from quiesce_core.orientdb.imports.check import ImportFaults, KeyConflict
from quiesce_core.orientdb.imports.inactive_features import describe_inactive_features
from quiesce_core.orientdb.imports.plan import RecordConverter
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER
from quiesce_core.orientdb.survey import ExportSurvey, SkippedRecord
from quiesce_core.records.links import DanglingLink


class ImportProgress:
    """Receives the progress of an import. The methods do nothing; override them."""

    # Whether clients can see the imported records. None: the request was sent, and its outcome is not known.
    published: bool | None = False

    def on_survey_progress(self, fraction: float) -> None:
        """The part of the file that the first pass has read, 0 to 1."""

    def on_survey_done(self, survey: ExportSurvey) -> None:
        """The file is complete; `survey` describes its content."""

    def on_check_progress(self, fraction: float) -> None:
        """The part of the file whose keys and links have been checked, 0 to 1. Nothing has been written yet."""

    def on_key_conflict(self, conflict: KeyConflict) -> None:
        """Two records have the same key in a unique index."""

    def on_record_skipped(self, skipped: SkippedRecord) -> None:
        """A record cannot be imported and is skipped."""

    def on_records_written(self, records: int, total: int) -> None:
        """`records` of `total` records have been written."""

    def on_cluster_done(self, name: str, records: int) -> None:
        """All records of a record cluster have been read and sent."""


@dataclass(slots=True)
class ImportReport:
    """The result of an import, or of a dry run."""

    database: str
    exporter_version: int
    engine_version: str
    # The number of records by record cluster, without empty ones.
    clusters: dict[str, int]
    classes: int
    indexes: int
    # Indexes whose definition is kept, but which Quiesce does not maintain.
    unmaintained_indexes: list[str]
    records: int
    # OrientDB's own records, such as the schema record. Their content is in the other sections of the file.
    engine_records: int
    # Records of the file that are not in the database, by record cluster: OrientDB's own, and those that options
    # exclude.
    left_out: dict[str, int]
    links: int
    dangling: int
    dangling_listed: list[DanglingLink] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    dry_run: bool = False
    merged: bool = False
    # Record clusters that have another id than in the file: old id to new id.
    moved_clusters: dict[int, int] = field(default_factory=dict)
    # The error that the import would end with. Only a dry run sets it, and the next two.
    error: QuiesceError | None = None
    # Duplicate keys in unique indexes: their number, and the first of them.
    duplicate_keys: int = 0
    duplicate_keys_listed: list[KeyConflict] = field(default_factory=list)
    skipped: int = 0
    skipped_listed: list[SkippedRecord] = field(default_factory=list)
    # Dates that the file contains as text: those that were converted, and those that stay text because their type is
    # unclear or they cannot be read.
    dates_converted: int = 0
    dates_kept: int = 0
    # Only in a dry run: the number of values that OrientDB's own import changes or stops at, by description.
    fragile_values: dict[str, int] = field(default_factory=dict)


def build_import_report(database: str, converter: RecordConverter, faults: ImportFaults) -> ImportReport:
    """Return the report of an import or a dry run."""
    plan = converter.plan
    survey = plan.survey
    options = plan.options
    link_checker = converter.link_checker
    dates = converter.dates
    notes = [*survey.notes, *_collect_report_notes(converter)]
    notes += [f"{invalid.record} cannot be imported: {invalid.reason}" for invalid in faults.invalid_records[:10]]
    return ImportReport(
        database=database,
        exporter_version=survey.info.exporter_version,
        engine_version=survey.info.engine_version,
        clusters={
            plan.get_cluster_name(cluster): survey.counts[cluster.id]
            for cluster in survey.clusters
            if survey.counts.get(cluster.id)
        },
        classes=len(survey.classes),
        indexes=len(survey.indexes),
        unmaintained_indexes=[index.definition.name for index in survey.indexes if not index.definition.maintained],
        records=survey.records,
        engine_records=survey.engine_records,
        left_out=survey.left_out,
        links=link_checker.resolved,
        dangling=link_checker.dangling,
        dangling_listed=link_checker.dangling_listed,
        notes=notes,
        dry_run=options.dry_run,
        merged=options.merge,
        moved_clusters={
            old: new for old, new in plan.rid_map.clusters.items() if old != new and old < FIRST_NEW_CLUSTER
        },
        error=faults.build_error(survey.path) if options.dry_run and not plan.skips_invalid_records else None,
        duplicate_keys=faults.conflict_count,
        duplicate_keys_listed=faults.conflicts,
        dates_converted=dates.converted_count,
        dates_kept=dates.unconverted_count,
        fragile_values=dict(faults.fragile_values),
    )


def _collect_report_notes(converter: RecordConverter) -> list[str]:
    plan = converter.plan
    dates = converter.dates
    options = plan.options
    notes = [*options.without_effect, *describe_inactive_features(plan)]
    if not options.migrate_links and not plan.rid_map.is_identity:
        notes.append(
            "record ids have changed and links have not (migrate-links is false): they may lead to other records"
        )
    if dates.converted_count:
        notes.append(
            f"{format_amount(dates.converted_count, 'dates')} in text form read in the time zone {options.time_zone}"
        )
    if dates.unconverted_count:
        notes.append(
            f"{format_amount(dates.unconverted_count, 'texts')} kept as text, although a date is possible: "
            f"{', '.join(dates.unconverted_paths)}"
        )
    return notes
