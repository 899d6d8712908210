"""The progress of an import, and its final report."""

from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from quiesce.errors import QuiesceError
from quiesce.text import format_amount
from quiesce_core.orientdb.imports.check import ImportFaults, KeyConflict
from quiesce_core.orientdb.imports.days import DayConverter
from quiesce_core.orientdb.imports.inactive_features import describe_inactive_features
from quiesce_core.orientdb.imports.plan import RecordConverter
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER
from quiesce_core.orientdb.survey import ExportSurvey, SkippedRecord
from quiesce_core.records.links import DanglingLink

_MAX_INVALID_RECORD_NOTES = 10


class ImportProgress:
    """Progress callbacks for an import. They do nothing by default; override the ones that you need."""

    # Whether clients can see the imported records. None if the outcome of the publish request is unknown.
    published: bool | None = False

    def on_survey_progress(self, fraction: float) -> None:
        """Called during the first pass with the fraction of the file read so far, from 0 to 1."""

    def on_survey_done(self, survey: ExportSurvey) -> None:
        """Called after the first pass has read the whole file. `survey` describes its content."""

    def on_check_progress(self, fraction: float) -> None:
        """Called with the fraction of the file whose keys and links have been checked, before anything is written."""

    def on_key_conflict(self, conflict: KeyConflict) -> None:
        """Called when two records have the same key in a unique index."""

    def on_record_skipped(self, skipped: SkippedRecord) -> None:
        """Called when a record is skipped because it cannot be imported."""

    def on_records_written(self, records: int, total: int) -> None:
        """Called with the number of records written so far, out of `total`."""

    def on_cluster_done(self, name: str, records: int) -> None:
        """Called when all records of a record cluster have been read and sent."""


@dataclass(slots=True)
class ImportReport:
    """The result of an import, or of a dry run."""

    database: str
    exporter_version: int
    engine_version: str
    # The number of records in each non-empty record cluster.
    clusters: dict[str, int]
    classes: int
    indexes: int
    # Indexes whose definition is kept, but which Quiesce does not maintain.
    unmaintained_indexes: list[str]
    records: int
    # OrientDB's internal records, such as the schema record. Other sections of the file repeat their content.
    engine_records: int
    # The number of records not imported, by record cluster: internal records, and records excluded by the options.
    left_out: dict[str, int]
    links: int
    dangling: int
    dangling_listed: list[DanglingLink] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    dry_run: bool = False
    merged: bool = False
    # The renumbered record clusters: {id in the file: new id}.
    moved_clusters: dict[int, int] = field(default_factory=dict)
    # The error that the import would fail with. This field and the next two are set only by a dry run.
    error: QuiesceError | None = None
    # The total number of duplicate keys in unique indexes, and a list of the first ones.
    duplicate_keys: int = 0
    duplicate_keys_listed: list[KeyConflict] = field(default_factory=list)
    skipped: int = 0
    skipped_listed: list[SkippedRecord] = field(default_factory=list)
    # The number of date strings that were converted.
    dates_converted: int = 0
    # The number of date strings left as strings, because their type is unclear or they cannot be parsed.
    dates_kept: int = 0
    # The number of DATEs that are not midnight in the time zone of the exported database.
    dates_not_at_midnight: int = 0
    # Dry run only: the number of values that OrientDB's own importer alters or fails on, by description.
    fragile_values: dict[str, int] = field(default_factory=dict)

    def to_json(self) -> dict[str, Any]:
        """Return the form that `quiesce import --output json` prints, and that a coordinator sends."""
        json_form = asdict(replace(self, error=None))
        json_form["error"] = self.error.reason if self.error else None
        json_form["dangling_listed"] = [str(link) for link in self.dangling_listed]
        return json_form


def build_import_report(database: str, converter: RecordConverter, faults: ImportFaults) -> ImportReport:
    """Build the report of an import or a dry run. `converter` must already have processed all records."""
    plan = converter.plan
    survey = plan.survey
    options = plan.options
    link_checker = converter.link_checker
    dates = converter.dates
    notes = [*survey.notes, *_collect_report_notes(converter)]
    listed_records = faults.invalid_records[:_MAX_INVALID_RECORD_NOTES]
    notes += [f"{invalid.record} cannot be imported: {invalid.reason}" for invalid in listed_records]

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
        # Ids from FIRST_NEW_CLUSTER on are provisional ids for records that had none, so they have not moved.
        moved_clusters={
            old: new for old, new in plan.rid_map.clusters.items() if old != new and old < FIRST_NEW_CLUSTER
        },
        # A dry run reports the error that the real import would raise.
        error=faults.build_error(survey.path) if options.dry_run and not plan.skips_invalid_records else None,
        duplicate_keys=faults.conflict_count,
        duplicate_keys_listed=faults.conflicts,
        dates_converted=dates.converted_count,
        dates_kept=dates.unconverted_count,
        dates_not_at_midnight=converter.days.misfit_count,
        fragile_values=dict(faults.fragile_values),
    )


def _collect_report_notes(converter: RecordConverter) -> list[str]:
    """Return the notes about ignored options, unsupported features, unmigrated links and dates."""
    plan = converter.plan
    dates = converter.dates
    options = plan.options
    notes = [*options.without_effect, *describe_inactive_features(plan)]
    if not options.migrate_links and not plan.rid_map.is_identity:
        notes.append(
            "record ids changed but links were not updated (migrate-links is false), so links may point to the "
            "wrong records"
        )
    if dates.converted_count:
        notes.append(
            f"converted {format_amount(dates.converted_count, 'dates')} from text using time zone {dates.zone}"
        )
    if dates.unconverted_count:
        notes.append(
            f"left {format_amount(dates.unconverted_count, 'values')} as text despite a date format or date type: "
            f"{', '.join(dates.unconverted_paths)}"
        )
    return [*notes, *_describe_days(converter.days, options.time_zone)]


def _describe_days(days: DayConverter, requested_zone: str | None) -> Iterator[str]:
    zones = days.zones
    if requested_zone not in (None, zones.source):
        yield f"the file records the time zone {zones.source}, which is used instead of {requested_zone}"
    if days.misfit_count:
        yield (
            f"found {format_amount(days.misfit_count, 'DATE values')} with a time other than midnight in "
            f"{zones.source}, such as {days.first_misfit}. OrientDB can also store noon, but check the time zone"
        )
    if days.moved_count:
        yield f"moved {format_amount(days.moved_count, 'DATE values')} to the same day in time zone {zones.target}"
