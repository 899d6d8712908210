"""The "survey" is the first pass over an export. It checks that the file is well-formed and complete.

It collects the schema, the other sections and the record ids, but not the record bodies. `select_for_import` then
narrows the survey to the classes and record clusters that the import options select.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from quiesce.errors import InvalidRequest, MalformedExport, QuiesceError, UnknownExportVersion
from quiesce.records.schema import Schema
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, RecordCluster
from quiesce_core._native import KnownRecords
from quiesce_core.orientdb.json_text import escape_double_quotes_in_regexp, replace_double_quotes_in_default
from quiesce_core.orientdb.options import ImportOptions, build_class_filter, is_cluster_selected
from quiesce_core.orientdb.reader import ExportReader, ExportSection, MalformedHandler
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER, DuplicateRecord, RidSet, TemporaryRidAllocator
from quiesce_core.orientdb.record_text import ExportedRecord, RecordParseError
from quiesce_core.orientdb.sections import (
    KNOWN_EXPORTER_VERSIONS,
    ExportedIndex,
    ExportInfo,
    SectionParseError,
    compact_json,
    copy_class_with_clusters,
    parse_broken_rids,
    parse_clusters,
    parse_indexes,
    parse_info,
    parse_schema,
)
from quiesce_core.records.lossless_json import JsonPairs, format_json, parse_json
from quiesce_core.schema.security import SECURITY_BASE_CLASSES


@dataclass(frozen=True, slots=True)
class SkippedRecord:
    """A record that could not be imported and was skipped."""

    section: str
    # The record id, or "" if it cannot be read.
    record: str
    # The byte offset of the record in the uncompressed file.
    byte: int
    reason: str


@dataclass(slots=True)
class ExportSurvey:
    """Everything in an export except the record bodies.

    An import narrows it to what it will write: first with `select_for_import`, then with `exclude_record`.
    """

    path: Path
    # For a merge: accept records without an id, and assign records to classes by their `@class`.
    allocates_ids: bool = False
    # Read a file of an unknown format version like one of the newest known version, instead of refusing it.
    allows_unknown_version: bool = False
    info: ExportInfo = field(default_factory=ExportInfo)
    clusters: list[RecordCluster] = field(default_factory=list)
    classes: list[ClassDefinition] = field(default_factory=list)
    # Classes that occur in a record's `@class`, but are not defined in the file.
    undefined_classes: set[str] = field(default_factory=set)
    # For a merge: the classes of the existing database.
    target_classes: list[ClassDefinition] = field(default_factory=list)
    # For a merge: the name of the existing database's time zone.
    target_time_zone: str | None = None
    indexes: list[ExportedIndex] = field(default_factory=list)
    # The sections that Quiesce stores only to export them again, as JSON by section name.
    preserved: dict[str, bytes] = field(default_factory=dict)
    rids: RidSet = field(default_factory=RidSet)
    # The number of records to import, by record cluster id. OrientDB's internal record clusters are not included.
    counts: dict[int, int] = field(default_factory=dict)
    # Record clusters in `counts` that are created without their records.
    emptied_clusters: set[int] = field(default_factory=set)
    # Records that are skipped because they cannot be imported.
    skipped: set[tuple[int, int]] = field(default_factory=set)
    engine_records: int = 0
    # The number of records not imported, by record cluster: internal records, and records excluded by the options.
    left_out: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def build_schema(self) -> Schema:
        """Return a copy of the survey's current definitions, using the file's ids."""
        indexes = [index.definition for index in self.indexes]
        return Schema(Database(clusters=self.clusters, classes=self.classes, indexes=indexes, preserved=self.preserved))

    def open_reader(self, on_malformed: MalformedHandler | None = None) -> ExportReader:
        """Return a reader for another pass over the file."""
        return ExportReader(
            self.path, on_malformed=on_malformed, new_ids=TemporaryRidAllocator() if self.allocates_ids else None
        )

    @property
    def records(self) -> int:
        """The number of records to import."""
        return sum(self.counts.values())

    @property
    def record_classes(self) -> list[ClassDefinition]:
        """The classes that determine the records' field types. The file's definitions override the database's."""
        defined = [definition for definition in self.classes if definition.name not in self.undefined_classes]
        return list(Schema(Database(classes=[*self.target_classes, *defined])).classes.values())

    def filter_imported_records(self, records: Iterable[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records to import, omitting OrientDB's internal records and excluded records."""
        clusters = self.counts.keys() - self.emptied_clusters
        engine_rids = self.info.engine_records
        selected = [record for record in records if record[0] in clusters and (record[0], record[1]) not in engine_rids]
        return [record for record in selected if record[:2] not in self.skipped] if self.skipped else selected

    def is_imported(self, rid: tuple[int, int]) -> bool:
        """Whether a record with this id is imported."""
        return (
            rid[0] in self.counts
            and rid in self.rids
            and rid not in self.info.engine_records
            and rid[0] not in self.emptied_clusters
            and rid not in self.skipped
        )

    def build_known_records(self) -> KnownRecords:
        """Return the native equivalent of `is_imported`, for checking many records.

        Call it after the record clusters have been selected. Records that are skipped later are taken into account.
        """
        clusters = self.counts.keys() - self.emptied_clusters
        return KnownRecords(self.rids.get_position_runs(clusters), self.info.engine_records, self.skipped)

    def exclude_record(self, rid: tuple[int, int]) -> None:
        """Exclude a record from the import."""
        self.skipped.add(rid)
        self.counts[rid[0]] -= 1


def survey_export(path: Path) -> ExportSurvey:
    """Read a whole export, check that it is well-formed, and return everything except the record bodies.

    Raises:
        MalformedExport, TruncatedExport, UnknownExportVersion, FileUnusable: the file cannot be read.
    """
    survey = ExportSurvey(path)
    for _ in survey_export_incrementally(survey):
        pass
    return survey


def survey_export_incrementally(
    survey: ExportSurvey, on_skip: Callable[[SkippedRecord], None] | None = None
) -> Iterator[float]:
    """Make an import's first pass over the file at `survey.path`, and fill in `survey` with what the file contains.

    The import is planned from this survey, which has the definitions and all record ids, but no record bodies.

    After each section or batch of records, yield the fraction of the file read, so that other tasks can run. The
    survey is complete only when the generator is exhausted. Malformed records are passed to `on_skip`, or raise
    MalformedExport if it is None.
    """
    offset = 0
    flat_rids: list[str] = []
    # For a merge: the `@class` shared by all records in each record cluster, or "" if they share none.
    class_by_cluster: dict[int, str] = {}

    def skip_malformed_record(offset: int, rid: str, error: RecordParseError) -> None:
        if on_skip:
            on_skip(SkippedRecord("records", rid, offset, str(error)))

    # Only a merge accepts records without an id, and infers from `@class` which class owns a record cluster.
    new_ids = TemporaryRidAllocator() if survey.allocates_ids else None
    on_malformed = skip_malformed_record if on_skip else None
    with ExportReader(survey.path, on_malformed=on_malformed, new_ids=new_ids) as reader:
        for part in reader:
            try:
                if isinstance(part, ExportSection):
                    offset = part.offset
                    _parse_section_into_survey(survey, part)
                else:
                    offset = part[0].offset
                    survey.rids.add(part)
                    flat_rids += [record.rid for record in part if record.flat]
                    if new_ids:
                        _track_cluster_classes(part, class_by_cluster)
            except (SectionParseError, DuplicateRecord) as error:
                section = part.name if isinstance(part, ExportSection) else "records"
                raise _build_malformed_error(survey.path, error, offset, section) from error
            yield reader.progress
        if reader.lost_blob_keys:
            lost_keys = format_amount(reader.lost_blob_keys, "keys")
            survey.notes.append(f"dropped {lost_keys} from blobs, because a blob stores only its value")

    try:
        survey.rids.close()
    except DuplicateRecord as error:
        raise _build_malformed_error(survey.path, error, offset, "records") from error
    if flat_rids:
        survey.preserved["flatRecords"] = msgspec.json.encode(flat_rids)
    if new_ids:
        _add_clusters_for_new_records(survey, new_ids.classes)
    _finalize_survey(survey)
    if new_ids:
        _assign_unowned_clusters(survey, class_by_cluster)


def _track_cluster_classes(records: list[ExportedRecord], class_by_cluster: dict[int, str]) -> None:
    for record in records:
        name = record.class_name
        if to_lower_case(class_by_cluster.setdefault(record.cluster, name)) != to_lower_case(name):
            class_by_cluster[record.cluster] = ""


def _assign_unowned_clusters(survey: ExportSurvey, class_by_cluster: dict[int, str]) -> None:
    """Assign each unowned record cluster to the class that all its records share, defining the class if necessary.

    Scans and indexes find a class's records through its record clusters, but a file without a schema does not say
    which class owns them.
    """
    classes_by_name = {to_lower_case(definition.name): definition for definition in survey.classes}
    owned = {cluster for definition in survey.classes for cluster in definition.cluster_ids}
    for cluster, name in class_by_cluster.items():
        if not name or cluster in owned or not survey.counts.get(cluster):
            continue
        lower_name = to_lower_case(name)
        if lower_name not in classes_by_name:
            classes_by_name[lower_name] = ClassDefinition(name=name)
            survey.classes.append(classes_by_name[lower_name])
            survey.undefined_classes.add(name)
        classes_by_name[lower_name].cluster_ids.append(cluster)


def _add_clusters_for_new_records(survey: ExportSurvey, class_names: list[str]) -> None:
    """Define record clusters for the records without an id."""
    records = 0
    for cluster, name in enumerate(class_names, FIRST_NEW_CLUSTER):
        records += survey.rids.get_end_position(cluster)
        survey.clusters.append(RecordCluster(id=cluster, name=to_lower_case(name) or "default"))
    if records:
        survey.notes.append(
            f"the file contains {format_amount(records, 'records')} without an id; the import assigns new ids"
        )


def _build_malformed_error(path: Path, error: Exception, offset: int, section: str) -> QuiesceError:
    detail = f"record {error} appears twice" if isinstance(error, DuplicateRecord) else error
    return MalformedExport(file=path, detail=detail, byte=offset, section=section)


def _check_exporter_version(survey: ExportSurvey) -> None:
    """Raise UnknownExportVersion if the format may have changed. If the user insists, only add a note."""
    version = survey.info.exporter_version
    if version in KNOWN_EXPORTER_VERSIONS:
        return
    oldest = KNOWN_EXPORTER_VERSIONS[0]
    newest = KNOWN_EXPORTER_VERSIONS[-1]
    if not survey.allows_unknown_version:
        raise UnknownExportVersion(file=survey.path, version=version, oldest=oldest, newest=newest)
    survey.notes.append(f"the file has the unknown format version {version}, and was read as version {newest}")


def _parse_section_into_survey(survey: ExportSurvey, section: ExportSection) -> None:
    """Add a top-level section to the survey. Content that Quiesce does not use is preserved for later exports."""
    match section.name:
        case "info" | "clusters" | "schema" | "indexes" | "manualIndexes" if section.text == b"null":
            # The section counts as missing.
            pass
        case "info":
            survey.info = parse_info(section.text)
            _check_exporter_version(survey)
            survey.preserved["info"] = _normalize_json(section.text)
        case "clusters":
            survey.clusters = parse_clusters(section.text)
        case "schema":
            survey.classes, survey.preserved["schema"] = parse_schema(section.text)
        case "indexes":
            survey.indexes = parse_indexes(section.text)
        case "brokenRids":
            broken_rids = parse_broken_rids(section.text)
            if broken_rids:
                survey.preserved["brokenRids"] = msgspec.json.encode(broken_rids)
                survey.notes.append(
                    f"the file lists {format_amount(len(broken_rids), 'records')} as broken before the export: "
                    f"{', '.join(broken_rids[:5])}"
                )
        case "manualIndexes":
            survey.preserved["manualIndexes"] = _normalize_json(section.text)
        case unknown_name:
            survey.preserved[f"section:{unknown_name}"] = _normalize_json(section.text)
            survey.notes.append(f"section `{unknown_name}` is not recognized, but is preserved for later exports")


def _normalize_json(text: bytes) -> bytes:
    try:
        return compact_json(format_json(parse_json(text)).encode())
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise SectionParseError(str(error)) from error


def _finalize_survey(survey: ExportSurvey) -> None:
    """Reconcile the record clusters, classes and record ids, once all of the file's sections have been read.

    This defines the record clusters that are used but not declared, drops fillers, and counts the records to import.
    It cannot be done earlier, because the sections may come in any order.
    """
    counts = survey.rids.count_by_cluster()
    class_cluster_ids = {cluster_id for definition in survey.classes for cluster_id in definition.cluster_ids}
    used_ids = class_cluster_ids | set(counts)
    defined_ids = {cluster.id for cluster in survey.clusters}
    used_names = {cluster.name for cluster in survey.clusters}
    # Without a `clusters` section, only the schema record shows that record cluster 0 is internal to OrientDB.
    storage_configuration_rid = (0, 0)
    schema_rid = (0, 1)
    if 0 not in class_cluster_ids | defined_ids and schema_rid in survey.rids:
        survey.info.engine_records |= {storage_configuration_rid}

    for cluster_id in sorted(used_ids - defined_ids):
        name = _make_unique_name(f"cluster_{cluster_id}", used_names)
        used_names.add(name)
        survey.clusters.append(RecordCluster(id=cluster_id, name=name))
        survey.notes.append(f"cluster {cluster_id} is not defined in the file, so it is imported as `{name}`")

    # Fillers are the empty record clusters that Quiesce exports only because OrientDB needs ids without gaps.
    ids_with_filler_names = {cluster.id for cluster in survey.clusters if cluster.name == f"gap_{cluster.id}"}
    filler_ids = (ids_with_filler_names | survey.info.fillers) - used_ids
    survey.clusters = [cluster for cluster in survey.clusters if cluster.id not in filler_ids]
    survey.clusters.sort(key=lambda cluster: cluster.id)

    _count_records_to_import(survey, counts)
    _restore_preserved_sections(survey)


def _count_records_to_import(survey: ExportSurvey, counts_in_file: dict[int, int]) -> None:
    """Split each record cluster's count into the records to import and OrientDB's internal records."""
    for cluster in survey.clusters:
        total = counts_in_file.get(cluster.id, 0)
        if to_lower_case(cluster.name) in ENGINE_CLUSTERS:
            engine_count = total
        else:
            engine_count = sum(rid[0] == cluster.id and rid in survey.rids for rid in survey.info.engine_records)
            survey.counts[cluster.id] = total - engine_count
        if engine_count:
            survey.left_out[cluster.name] = engine_count
    survey.engine_records = sum(survey.left_out.values())


def _restore_property_texts(survey: ExportSurvey, texts: Any) -> None:
    """Restore the original default values and patterns that a Quiesce export rewrote for OrientDB's importer."""
    if not isinstance(texts, JsonPairs):
        return
    texts_by_property = dict(texts)
    for definition in survey.classes:
        for prop in definition.properties:
            original_texts = texts_by_property.get(f"{definition.name}.{prop.name}")
            if not isinstance(original_texts, JsonPairs):
                continue
            for key, text in original_texts:
                # If the text does not match, the file was edited after the export. Keep the edited value.
                if key == "default-value" and replace_double_quotes_in_default(text) == (prop.default_value or None):
                    prop.default_value = text
                elif key == "regexp" and escape_double_quotes_in_regexp(text) == prop.regexp:
                    prop.regexp = text


def _make_unique_name(name: str, used_names: set[str]) -> str:
    while name in used_names:
        name += "_"
    return name


def _restore_preserved_sections(survey: ExportSurvey) -> None:
    """If Quiesce wrote the file, restore the preserved sections that it embedded in `info`.

    They date from the original import into the exported database, and take precedence over the file's own sections.
    """
    if not survey.info.quiesce_json:
        return
    quiesce_info = parse_json(survey.info.quiesce_json)
    sections = next((value for key, value in quiesce_info if key == "preserved"), JsonPairs())
    _restore_property_texts(survey, next((value for key, value in quiesce_info if key == "texts"), None))
    if not isinstance(sections, JsonPairs):
        return
    survey.preserved.pop("info", None)
    for name, value in sections:
        survey.preserved[name] = format_json(value).encode()


def select_for_import(survey: ExportSurvey, options: ImportOptions) -> None:
    """Remove everything that the options exclude from a survey. Links to excluded records become dangling.

    The records of a record cluster are imported if the options select the record cluster and its class. The
    superclasses of a selected class are always created, but without their records if the options exclude them.

    Raises:
        InvalidRequest: a filter refers to a class or record cluster that is not in the file.
    """
    # In a merge, only the database may know the superclasses of the file's classes.
    hierarchy = Schema(Database(classes=[*survey.classes, *survey.record_classes]))
    lineages = (hierarchy.list_class_and_superclasses(definition.name) for definition in survey.classes)
    # Users are told to exclude all security classes, although many files have only some of them, or none.
    named_classes = {name for name in options.exclude_classes if to_lower_case(name) not in SECURITY_BASE_CLASSES}
    named_classes.update(options.include_classes or ())
    named_clusters = {*(options.include_clusters or ()), *options.exclude_clusters}
    _check_names_exist(named_classes, (member.name for lineage in lineages for member in lineage), "class")
    _check_names_exist(named_clusters, (record_cluster.name for record_cluster in survey.clusters), "cluster")
    schema = survey.build_schema()
    selected_names = build_class_filter(options).select_classes(hierarchy)
    classes = {definition.name for definition in survey.classes if to_lower_case(definition.name) in selected_names}
    excluded_clusters = {
        cluster_id
        for cluster_id in survey.counts
        if not (options.include_records and is_cluster_selected(cluster_id, schema, selected_names, options))
    }
    _exclude_cluster_records(survey, schema, excluded_clusters)

    has_cluster_filter = bool(options.include_clusters or options.exclude_clusters)
    if has_cluster_filter or len(classes) < len(survey.classes):
        _prune_definitions(survey, classes, excluded_clusters)
    elif not options.include_records:
        # Keep the record clusters, because the classes refer to them.
        survey.counts |= dict.fromkeys(excluded_clusters, 0)
        survey.emptied_clusters |= excluded_clusters

    if not options.include_indexes and survey.indexes:
        survey.notes.append(f"{format_amount(len(survey.indexes), 'indexes')} excluded by the import options")
        survey.indexes = []
    if not options.include_manual_indexes and "manualIndexes" in survey.preserved:
        del survey.preserved["manualIndexes"]
        survey.notes.append("manual indexes excluded by the import options")


def _exclude_cluster_records(survey: ExportSurvey, schema: Schema, cluster_ids: set[int]) -> None:
    """Move the record counts of the given record clusters from `survey.counts` to `survey.left_out`."""
    excluded_count = 0
    for cluster in map(schema.get_cluster, sorted(cluster_ids)):
        if count := survey.counts.pop(cluster.id):
            excluded_count += count
            survey.left_out[cluster.name] = survey.left_out.get(cluster.name, 0) + count
    if excluded_count:
        survey.notes.append(f"{format_amount(excluded_count, 'records')} excluded by the import options")


def _check_names_exist(requested: Iterable[str], available: Iterable[str], kind: str) -> None:
    known = {to_lower_case(name) for name in available}
    missing = sorted(name for name in requested if to_lower_case(name) not in known)
    if missing:
        raise InvalidRequest(detail=f"the file contains no {kind} `{', '.join(missing)}`")


def _prune_definitions(survey: ExportSurvey, selected_classes: set[str], excluded_clusters: set[int]) -> None:
    """Remove the classes, record clusters and indexes that a filtered import does not need from the survey.

    The selected classes and their superclasses remain. An excluded record cluster remains, but empty, if one of these
    classes would otherwise have none.
    """
    schema = survey.build_schema()
    needed_classes = {needed.name for name in selected_classes for needed in schema.list_class_and_superclasses(name)}
    ancestors_only = sorted(needed_classes - selected_classes)
    if ancestors_only:
        survey.notes.append(f"these superclasses are imported without their records: {', '.join(ancestors_only)}")

    kept_classes = []
    for definition in survey.classes:
        if definition.name not in needed_classes:
            continue
        cluster_ids: list[int] = []
        if definition.name in selected_classes:
            cluster_ids = [cluster for cluster in definition.cluster_ids if cluster not in excluded_clusters]
        # Keep at least one record cluster. A class without any would get a new one, which might reuse an excluded id.
        kept_classes.append(copy_class_with_clusters(definition, cluster_ids or definition.cluster_ids[:1]))
    survey.classes = kept_classes

    owned = {cluster for definition in survey.classes for cluster in definition.cluster_ids}
    survey.counts |= dict.fromkeys(excluded_clusters & owned, 0)
    survey.emptied_clusters |= excluded_clusters & owned
    dropped_ids = excluded_clusters - owned
    survey.clusters = [cluster for cluster in survey.clusters if cluster.id not in dropped_ids]
    survey.indexes = [
        index
        for index in survey.indexes
        if not index.definition.class_name or index.definition.class_name in needed_classes
    ]
