"""The first pass over an export: check that the file is complete, and read everything except the records.

The options of an import then select the classes and record clusters to import.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from quiesce._native import KnownRecords
from quiesce.errors import InvalidRequest, MalformedExport
from quiesce.orientdb.json_text import Pairs, parse_json, readable_default, readable_pattern, to_json
from quiesce.orientdb.options import ImportOptions
from quiesce.orientdb.reader import ExportReader, Section
from quiesce.orientdb.record_ids import FIRST_NEW_CLUSTER, DuplicateRecord, NewIds, RidSet
from quiesce.orientdb.record_text import LOST_BLOB_KEYS, ExportedRecord, NotARecord
from quiesce.orientdb.sections import (
    ExportedIndex,
    ExportInfo,
    ExportSchema,
    NotASection,
    compact,
    lineage,
    parse_broken,
    parse_clusters,
    parse_indexes,
    parse_info,
    parse_schema,
    with_clusters,
)
from quiesce.records.types import ENGINE_CLUSTERS
from quiesce.text import amount
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import ClassDefinition, RecordCluster


@dataclass(frozen=True, slots=True)
class SkippedRecord:
    """A record that could not be imported and was skipped."""

    section: str
    # The record id, or "" if it cannot be read.
    record: str
    # The byte offset of the record in the unpacked file.
    byte: int
    reason: str


@dataclass(slots=True)
class ExportSurvey:
    """The content of an export, without the records."""

    path: Path
    # For a merge: accept records without an id, and give records to the classes that they name.
    new_ids: bool = False
    info: ExportInfo = field(default_factory=ExportInfo)
    clusters: list[RecordCluster] = field(default_factory=list)
    schema: ExportSchema = field(default_factory=ExportSchema)
    # Classes that records name, and that the file does not define.
    undefined_classes: set[str] = field(default_factory=set)
    # For a merge: the classes of the existing database.
    target_classes: list[ClassDefinition] = field(default_factory=list)
    indexes: list[ExportedIndex] = field(default_factory=list)
    # JSON by section name. Quiesce only stores these sections, and writes them again in an export.
    preserved: dict[str, bytes] = field(default_factory=dict)
    rids: RidSet = field(default_factory=RidSet)
    # The number of records to import, by cluster id. The engine's own record clusters are not included.
    counts: dict[int, int] = field(default_factory=dict)
    # Record clusters in `counts` that are created without their records.
    hidden: set[int] = field(default_factory=set)
    # Records that are skipped because they cannot be imported.
    skipped: set[tuple[int, int]] = field(default_factory=set)
    engine_records: int = 0
    # Records of the file that are not imported, by record cluster: the engine's own, and those that options exclude.
    left_out: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)

    def reader(self, refused: Callable[[int, str, NotARecord], None] | None = None) -> ExportReader:
        """Return a reader for one more pass over the file."""
        return ExportReader(self.path, refused=refused, new_ids=NewIds() if self.new_ids else None)

    @property
    def records(self) -> int:
        """The number of records to import."""
        return sum(self.counts.values())

    @property
    def record_classes(self) -> list[ClassDefinition]:
        """The definitions that give the records their types: those of the file, or else those of the database."""
        defined = {lower_case(one.name): one for one in self.schema.classes if one.name not in self.undefined_classes}
        return list(({lower_case(one.name): one for one in self.target_classes} | defined).values())

    def wanted(self, records: Iterable[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records to import, without the engine's own and the excluded ones."""
        clusters, engine = self.counts.keys() - self.hidden, self.info.engine_records
        wanted = [one for one in records if one[0] in clusters and (one[0], one[1]) not in engine]
        return [one for one in wanted if one[:2] not in self.skipped] if self.skipped else wanted

    def resolves(self, rid: tuple[int, int]) -> bool:
        """Whether a record with this id is imported."""
        return (
            rid[0] in self.counts
            and rid in self.rids
            and rid not in self.info.engine_records
            and rid[0] not in self.hidden
            and rid not in self.skipped
        )

    def known(self) -> KnownRecords:
        """Return the information of `resolves` for checks of many records.

        Call it after all record clusters are hidden. Records that are skipped later are taken into account.
        """
        clusters = self.counts.keys() - self.hidden
        return KnownRecords(self.rids.runs(clusters), self.info.engine_records, self.skipped)

    def skip(self, rid: tuple[int, int]) -> None:
        """Exclude a record from the import."""
        self.skipped.add(rid)
        self.counts[rid[0]] -= 1


def survey_export(path: Path, *, progress: Callable[[float], None] | None = None) -> ExportSurvey:
    """Read a whole export, check its form, and return its content without the records.

    Args:
        path: the file.
        progress: called with the part of the file that has been read, 0 to 1.

    Raises:
        MalformedExport, TruncatedExport, FileUnusable: the file cannot be read.
    """
    found = ExportSurvey(path)
    for part in survey_steps(found):
        if progress:
            progress(part)
    return found


def survey_steps(found: ExportSurvey, skip: Callable[[SkippedRecord], None] | None = None) -> Iterator[float]:
    """Fill a survey in steps, so that other tasks can run in between. Yield the part of the file that has been read.

    `skip` is called for each record that cannot be read. If it is None, the first such record is an error.
    """
    byte = 0
    flat: list[str] = []
    # The class that all records of a record cluster name, by its id; "" if there is no such class.
    classes: dict[int, str] = {}

    def refused(byte: int, rid: str, error: NotARecord) -> None:
        if skip:
            skip(SkippedRecord("records", rid, byte, str(error)))

    new_ids = NewIds() if found.new_ids else None
    with ExportReader(found.path, refused=refused if skip else None, new_ids=new_ids) as reader:
        for part in reader:
            section, byte = (part.name, part.byte) if isinstance(part, Section) else ("records", part[0].byte)
            try:
                if isinstance(part, Section):
                    _take(found, part)
                else:
                    found.rids.add(part)
                    flat += [one.rid for one in part if one.flat]
                    if new_ids:
                        _collect_classes(part, classes)
            except (NotASection, DuplicateRecord) as error:
                raise _malformed(found.path, error, byte, section) from error
            yield reader.progress
        keys = reader.irregularities.counts.get(LOST_BLOB_KEYS, 0)
        if keys:
            found.notes.append(f"{amount(keys, 'keys')} of blobs left out: a blob has nothing but its value")
    try:
        found.rids.close()
    except DuplicateRecord as error:
        raise _malformed(found.path, error, byte, "records") from error
    if flat:
        found.preserved["flatRecords"] = msgspec.json.encode(flat)
    if new_ids:
        _place_new_records(found, new_ids.classes)
    _finish(found)
    if new_ids:
        _assign_unowned_clusters(found, classes)


def _collect_classes(records: list[ExportedRecord], classes: dict[int, str]) -> None:
    for record in records:
        name = record.class_name
        if lower_case(classes.setdefault(record.cluster, name)) != lower_case(name):
            classes[record.cluster] = ""


def _assign_unowned_clusters(found: ExportSurvey, classes: dict[int, str]) -> None:
    """Give each record cluster without a class to the class that all its records name. Define it if necessary.

    Scans and indexes find a record by its record cluster, and a file without a schema does not name the owners.
    """
    named = {lower_case(one.name): one for one in found.schema.classes}
    owned = {cluster for one in found.schema.classes for cluster in one.cluster_ids}
    for cluster, name in classes.items():
        if not name or cluster in owned or not found.counts.get(cluster):
            continue
        if lower_case(name) not in named:
            named[lower_case(name)] = ClassDefinition(name=name)
            found.schema.classes.append(named[lower_case(name)])
            found.undefined_classes.add(name)
        named[lower_case(name)].cluster_ids.append(cluster)


def _place_new_records(found: ExportSurvey, classes: list[str]) -> None:
    """Define record clusters for the records without an id."""
    records = 0
    for cluster, name in enumerate(classes, FIRST_NEW_CLUSTER):
        records += found.rids.end(cluster)
        found.clusters.append(RecordCluster(id=cluster, name=lower_case(name) or "default"))
    if records:
        found.notes.append(f"{amount(records, 'records')} without an id in the file; the import chooses new ids")


def _malformed(path: Path, error: Exception, byte: int, section: str) -> MalformedExport:
    detail = f"record {error} is there twice" if isinstance(error, DuplicateRecord) else error
    return MalformedExport(file=path, detail=detail, byte=byte, section=section)


def _take(found: ExportSurvey, section: Section) -> None:
    match section.name:
        case "info":
            found.info = parse_info(section.text)
            found.preserved["info"] = _json(section.text)
        case "clusters":
            found.clusters = parse_clusters(section.text)
        case "schema":
            found.schema = parse_schema(section.text)
            found.preserved["schema"] = found.schema.other
        case "indexes":
            found.indexes = parse_indexes(section.text)
        case "brokenRids":
            broken = parse_broken(section.text)
            if broken:
                found.preserved["brokenRids"] = msgspec.json.encode(broken)
                found.notes.append(
                    f"{amount(len(broken), 'records')} broken before the export: {', '.join(broken[:5])}"
                )
        case "manualIndexes":
            found.preserved["manualIndexes"] = _json(section.text)
        case other:
            found.preserved[f"section:{other}"] = _json(section.text)
            found.notes.append(f"section `{other}` is not known; it is kept for the next export")


def _json(text: bytes) -> bytes:
    try:
        return compact(to_json(parse_json(text)).encode())
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise NotASection(str(error)) from error


def _finish(found: ExportSurvey) -> None:
    """Compute the values that depend on several sections. The sections may be in any order."""
    counts = found.rids.counts()
    owned = {cluster for one in found.schema.classes for cluster in one.cluster_ids}
    used = owned | set(counts)
    taken = {one.name for one in found.clusters}
    if 0 not in owned | {one.id for one in found.clusters} and (0, 1) in found.rids:
        # Without the section `clusters`, nothing else says that #0:0 is the configuration of the engine's storage.
        found.info.engine_records |= {(0, 0)}
    for cluster in sorted(used - {one.id for one in found.clusters}):
        name = _free_name(f"cluster_{cluster}", taken)
        taken.add(name)
        found.clusters.append(RecordCluster(id=cluster, name=name))
        found.notes.append(f"cluster {cluster} is not among the file's clusters; it becomes `{name}`")
    # Drop the fillers that Quiesce's exports contain because OrientDB needs ids without gaps.
    fillers = found.info.fillers
    found.clusters = [
        one for one in found.clusters if one.id in used or (one.name != f"gap_{one.id}" and one.id not in fillers)
    ]
    found.clusters.sort(key=lambda one: one.id)
    engine = {one.id for one in found.clusters if lower_case(one.name) in ENGINE_CLUSTERS}
    found.counts = {one.id: counts.get(one.id, 0) for one in found.clusters if one.id not in engine}
    for cluster, position in found.info.engine_records:
        if cluster in found.counts and (cluster, position) in found.rids:
            found.counts[cluster] -= 1
    left_out = {one.name: counts.get(one.id, 0) - found.counts.get(one.id, 0) for one in found.clusters}
    found.left_out = {name: records for name, records in left_out.items() if records}
    found.engine_records = sum(found.left_out.values())
    _keep_what_was_kept(found)


def _restore_texts(found: ExportSurvey, texts: Any) -> None:
    """Restore default values and patterns that an export of Quiesce contains in a changed form for OrientDB."""
    if not isinstance(texts, Pairs):
        return
    named = dict(texts)
    for one in found.schema.classes:
        for prop in one.properties:
            kept = named.get(f"{one.name}.{prop.name}")
            for key, text in kept if isinstance(kept, Pairs) else ():
                # If the text does not match, the file was edited after the export. Keep the edited value.
                if key == "default-value" and readable_default(text) == (prop.default_value or None):
                    prop.default_value = text
                elif key == "regexp" and readable_pattern(text) == prop.regexp:
                    prop.regexp = text


def _free_name(name: str, taken: set[str]) -> str:
    while name in taken:
        name += "_"
    return name


def _keep_what_was_kept(found: ExportSurvey) -> None:
    """Restore the preserved sections of an export of Quiesce.

    They are from the first import into the exported database. They replace the sections of this file.
    """
    if not found.info.kept:
        return
    kept = parse_json(found.info.kept)
    sections = next((value for key, value in kept if key == "preserved"), Pairs())
    _restore_texts(found, next((value for key, value in kept if key == "texts"), None))
    if not isinstance(sections, Pairs):
        return
    found.preserved.pop("info", None)
    for name, value in sections:
        found.preserved[name] = to_json(value).encode()


def select_for_import(found: ExportSurvey, options: ImportOptions) -> None:
    """Remove everything from a survey that the options exclude. Links to excluded records count as dangling.

    The records of a record cluster are imported if the options select the record cluster and its class. The
    super-classes of a selected class are always created, but without their records if the options exclude them.

    Raises:
        InvalidRequest: the file does not contain a name that an option uses.
    """
    _check_names(options.include_classes, (one.name for one in found.schema.classes), "class")
    _check_names(options.include_clusters, (one.name for one in found.clusters), "cluster")
    classes = {one.name for one in found.schema.classes if _wanted(one.name, options, by_class=True)}
    owners = {cluster: one.name for one in found.schema.classes for cluster in one.cluster_ids}

    def with_records(cluster: int, name: str) -> bool:
        owner = owners.get(cluster)
        by_class = owner in classes if owner is not None else options.include_classes is None
        return options.include_records and by_class and _wanted(name, options, by_class=False)

    left_out = {one.id for one in found.clusters if one.id in found.counts and not with_records(one.id, one.name)}
    names = {one.id: one.name for one in found.clusters}
    records = 0
    for cluster in sorted(left_out):
        count = found.counts.pop(cluster)
        if count:
            records += count
            found.left_out[names[cluster]] = found.left_out.get(names[cluster], 0) + count
    if records:
        found.notes.append(f"{amount(records, 'records')} left out, as the options say")
    chosen = bool(options.include_clusters or options.exclude_clusters)
    if chosen or len(classes) < len(found.schema.classes):
        _keep_definitions(found, classes, left_out)
    elif not options.include_records:
        # Keep the record clusters, because the classes refer to them.
        found.counts |= dict.fromkeys(left_out, 0)
        found.hidden |= left_out
    if not options.include_indexes and found.indexes:
        found.notes.append(f"{amount(len(found.indexes), 'indexes')} left out, as the options say")
        found.indexes = []
    if not options.include_manual_indexes and "manualIndexes" in found.preserved:
        del found.preserved["manualIndexes"]
        found.notes.append("manual indexes were left out, as the options say")


def _check_names(asked: Iterable[str] | None, there: Iterable[str], what: str) -> None:
    known = {lower_case(name) for name in there}
    missing = sorted(name for name in asked or () if lower_case(name) not in known)
    if missing:
        raise InvalidRequest(detail=f"the file holds no {what} `{', '.join(missing)}`")


def _wanted(name: str, options: ImportOptions, *, by_class: bool) -> bool:
    include = options.include_classes if by_class else options.include_clusters
    exclude = options.exclude_classes if by_class else options.exclude_clusters
    lower = lower_case(name)
    return (include is None or lower in map(lower_case, include)) and lower not in map(lower_case, exclude)


def _keep_definitions(found: ExportSurvey, classes: set[str], left_out: set[int]) -> None:
    named = {lower_case(one.name): one for one in found.schema.classes}
    kept = {one.name for name in classes for one in lineage(name, named)}
    extra = sorted(kept - classes)
    if extra:
        found.notes.append(f"classes that others extend came in without their records: {', '.join(extra)}")
    # Keep at least one record cluster, without its records. If a class had none, it would get a new one, perhaps with
    # the id of an excluded record cluster.
    found.schema.classes = [
        with_clusters(
            one,
            [cluster for cluster in one.cluster_ids if one.name in classes and cluster not in left_out]
            or one.cluster_ids[:1],
        )
        for one in found.schema.classes
        if one.name in kept
    ]
    owned = {cluster for one in found.schema.classes for cluster in one.cluster_ids}
    found.counts |= dict.fromkeys(left_out & owned, 0)
    found.hidden |= left_out & owned
    found.clusters = [one for one in found.clusters if one.id not in left_out or one.id in owned]
    found.indexes = [one for one in found.indexes if not one.definition.class_name or one.definition.class_name in kept]
