"""The plan of an import: the definitions to create, and the new ids of record clusters and records.

If ids change, the import can record the old and new record ids in the class `___exportImportRIDMap`, as OrientDB does.
The targets of dangling links are reserved, so that such a link never points to an unrelated new record.

A "preserved section" is a part of the file that Quiesce stores only so that it can export it again.
"""

import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from quiesce.errors import FileUnusable
from quiesce.limits import MEBIBYTE, RECORD_BYTES
from quiesce.records.schema import TIME_ZONE_SECTION, load_time_zone
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    ClassDefinition,
    IndexDefinition,
    IndexField,
    PreserveSection,
    PropertyDefinition,
    RecordCluster,
    ReserveIds,
    SchemaChange,
)
from quiesce_core.orientdb.dates import DateConverter
from quiesce_core.orientdb.imports.days import DayConverter, ImportZones, choose_time_zones
from quiesce_core.orientdb.json_text import minimize_json_escapes
from quiesce_core.orientdb.links import LinkTypeAnnotator, check_and_remap_links
from quiesce_core.orientdb.options import BUILTIN_CLUSTER_IDS, ImportOptions, OnError
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER, RidMap
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce_core.orientdb.sections import ExportedIndex, can_regenerate_index_json, copy_class_with_clusters
from quiesce_core.orientdb.survey import ExportSurvey
from quiesce_core.records.links import LinkChecker, LinkWalker, collect_property_types
from quiesce_core.records.loader import RecordTuple
from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, format_json, parse_json
from quiesce_core.schema.changes import build_new_database, change_schema, check_definition_size
from quiesce_core.schema.compiled_schema import CompiledSchema

# Each preserved section must fit into a single message.
MAX_PRESERVED_BYTES = 8 * MEBIBYTE
_RID_LIST_SECTIONS = frozenset({"brokenRids", "flatRecords"})


@dataclass(slots=True)
class ImportPlan:
    """The survey of a file, the import options, and the resulting new ids."""

    survey: ExportSurvey
    options: ImportOptions
    rid_map: RidMap
    # For a merge: the names of the record clusters that it creates, by the file's cluster id.
    renamed_clusters: dict[int, str] = field(default_factory=dict)
    # The new id of the record cluster for MAPPING_CLASS, or None if the import writes no mapping records.
    mapping_cluster: int | None = None

    @property
    def skips_invalid_records(self) -> bool:
        """Whether the import skips records that cannot be imported."""
        return self.options.on_error == OnError.SKIP

    @property
    def zones(self) -> ImportZones:
        """The time zones of the file and of the database."""
        return choose_time_zones(self.survey, self.options)

    def get_cluster_name(self, cluster: RecordCluster) -> str:
        """Return the name that one of the file's record clusters will have in the database."""
        return self.renamed_clusters.get(cluster.id, cluster.name)

    def count_expected_records(self) -> dict[int, int]:
        """Return the number of records in each record cluster that the import creates, by its new id."""
        old_ids = self.renamed_clusters if self.options.merge else [cluster.id for cluster in self.survey.clusters]
        counts = {self.rid_map.map_cluster_id(old_id): self.survey.counts.get(old_id, 0) for old_id in old_ids}
        if self.mapping_cluster is not None:
            counts[self.mapping_cluster] = sum(1 for _ in self.generate_mapping_records())
        return counts

    def generate_mapping_records(self) -> Iterator[RecordTuple]:
        """Yield a MAPPING_CLASS record for each imported record whose id changes."""
        if self.mapping_cluster is None:
            return
        positions = itertools.count()
        for old, new in self.rid_map.iter_changed_rids():
            if self.survey.is_imported(old) and old[0] < FIRST_NEW_CLUSTER:
                body = _MAPPING_BODY % (MAPPING_CLASS.encode(), *old, *new)
                yield self.mapping_cluster, next(positions), 1, DOCUMENT, body

    def remap_class_clusters(self, original: ClassDefinition) -> ClassDefinition:
        """Return a copy of a class definition with the new record cluster ids."""
        definition = copy_class_with_clusters(original, map(self.rid_map.map_cluster_id, original.cluster_ids))
        if original.HasField("default_cluster_id"):
            definition.default_cluster_id = self.rid_map.map_cluster_id(original.default_cluster_id)
        return definition

    def build_schema_changes(self) -> Iterator[list[SchemaChange]]:
        """Yield the schema changes for an empty database. Each list is one request.

        Indexes are created before the records, so each batch updates them, and a duplicate key is reported with its
        record.
        """
        classes = [self.remap_class_clusters(definition) for definition in self.survey.classes]
        changes = [
            SchemaChange(create_cluster=RecordCluster(id=self.rid_map.map_cluster_id(cluster.id), name=cluster.name))
            for cluster in self.survey.clusters
        ]
        changes += [SchemaChange(create_class=definition) for definition in classes]
        changes += [SchemaChange(create_index=index.definition) for index in self.survey.indexes]
        yield changes
        for section, text in sorted(self.build_preserved_sections().items()):
            yield [SchemaChange(preserve=PreserveSection(section=section, json=text))]

    def build_preserved_sections(self) -> dict[str, bytes]:
        """Return the preserved sections as JSON by section name, translated to the new ids."""
        schema = self.survey.build_schema()
        raw_indexes = {
            index.definition.name: msgspec.Raw(self._rename_index_clusters(index))
            for index in self.survey.indexes
            if not can_regenerate_index_json(index, schema)
        }
        sections = dict(self.survey.preserved)
        if (zone_name := self.zones.source) != "UTC":
            sections[TIME_ZONE_SECTION] = msgspec.json.encode(zone_name)
        if raw_indexes:
            sections["indexes"] = msgspec.json.encode(raw_indexes)
        if self.rid_map.is_identity:
            return sections
        return {section: self._remap_section_ids(section, text) for section, text in sections.items()}

    def _rename_index_clusters(self, index: ExportedIndex) -> bytes:
        if not self.renamed_clusters:
            return index.raw
        new_names = {cluster.name: self.get_cluster_name(cluster) for cluster in self.survey.clusters}
        document: dict[str, Any] = dict(parse_json(index.raw))
        if document.get("clustersToIndex"):
            document["clustersToIndex"] = [new_names.get(name, name) for name in document["clustersToIndex"]]
        return format_json(JsonPairs(document.items())).encode()

    def _remap_section_ids(self, section: str, text: bytes) -> bytes:
        """Translate the record ids and record cluster ids in a preserved section to the new ids."""
        converter = RecordConverter(self)
        content = parse_json(text)
        if section in _RID_LIST_SECTIONS:
            content = [converter.link_checker.remap_rid_text(rid) for rid in content]
        elif section == "manualIndexes":
            content = [_remap_manual_index_links(index, converter) for index in content]
        elif section == "schema":
            content = _remap_blob_clusters(content, self.rid_map.map_cluster_id)
        return format_json(content).encode()

    def check_definitions(self, database_name: str) -> None:
        """Simulate creating the database and its schema locally, to check that the cluster would accept them.

        Raises:
            InvalidDatabaseName, InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error that the cluster
                would return.
        """
        simulated = build_new_database(database_name, 0, importing=True)
        for changes in self.build_schema_changes():
            simulated = change_schema(
                simulated.message, changes, next_cluster=simulated.next_cluster, next_index=simulated.next_index
            )
        check_definition_size(CompiledSchema(simulated.message))

    def check_section_sizes(self) -> None:
        """Check that each preserved section fits into a message. Raises FileUnusable."""
        for section, text in self.build_preserved_sections().items():
            if len(text) > MAX_PRESERVED_BYTES:
                raise FileUnusable(
                    file=self.survey.path,
                    detail=f"section {section} is {len(text)} bytes, which exceeds the limit of {MAX_PRESERVED_BYTES}",
                )


def _remap_manual_index_links(manual_index: Any, converter: RecordConverter) -> Any:
    """Translate the links in a manual index to the new ids. Its entries are the documents in its `content` list."""
    if not isinstance(manual_index, JsonPairs):
        return manual_index
    checker = converter.link_checker

    def remap_entry(entry: Any) -> Any:
        typed_entry = converter.link_annotator.add_document_link_types(entry)
        return checker.walker.visit_document_links(typed_entry, lambda _, text: checker.remap_rid_text(text))

    def remap_value(key: str, value: Any) -> Any:
        if key == "content" and isinstance(value, list):
            return [remap_entry(entry) for entry in value]
        return value

    return JsonPairs((key, remap_value(key, value)) for key, value in manual_index)


def _remap_blob_clusters(schema_json: Any, map_cluster_id: Callable[[int], int]) -> Any:
    """Translate the `blob-clusters` list in the preserved `schema` section to the new record cluster ids."""

    def remap_entry(key: str, item: Any) -> Any:
        if key == "blob-clusters" and isinstance(item, list):
            return [JsonNumber(map_cluster_id(int(cluster_id))) for cluster_id in item]
        return _remap_blob_clusters(item, map_cluster_id) if key == "section" else item

    if not isinstance(schema_json, JsonPairs):
        return schema_json
    return JsonPairs((key, remap_entry(key, item)) for key, item in schema_json)


class RecordConverter:
    """Converts the file's records to the form in which they are stored.

    Date strings become numbers, and DATEs keep their day. Links get type codes, and are translated to the new ids.

    Args:
        plan: the file, and the new ids of its records.
        remap_links: translate the links. The check pass turns this off, because it works with the file's ids.
    """

    def __init__(self, plan: ImportPlan, *, remap_links: bool = True) -> None:
        survey = plan.survey
        options = plan.options
        types = collect_property_types(survey.record_classes)
        remaps_links = remap_links and options.migrate_links and not plan.rid_map.is_identity
        map_rid = plan.rid_map.__getitem__ if remaps_links else None
        self.plan = plan
        self.link_checker = LinkChecker(survey.is_imported, LinkWalker(types), map_rid)
        self._known_records = survey.build_known_records()
        self.link_annotator = LinkTypeAnnotator(survey.record_classes, survey.info)
        self.dates = DateConverter(types, load_time_zone(options.time_zone or "UTC"), survey.info.exporter_version)
        self.days = DayConverter(survey, plan.zones)

    def convert(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Convert a batch, dropping the records that are not imported. The records' own ids are not translated.

        Raises:
            TimeZoneRequired: a DATE shows that the file is not from a database in UTC, as was assumed.
        """
        converted = self.dates.convert_dates(self.plan.survey.filter_imported_records(records))
        converted = self.days.convert_days(converted)
        if self.days.misfit_count and self.days.zones.is_assumed:
            raise self.days.build_error()
        converted = self.link_annotator.add_link_types(converted)
        converted = check_and_remap_links(converted, self.link_checker, self._known_records)
        # An export escapes all non-ASCII characters, which can push a previously valid record over the size limit.
        return [
            record._replace(body=minimize_json_escapes(record.body))
            if len(record.body) > RECORD_BYTES and record.kind == DOCUMENT
            else record
            for record in converted
        ]


def build_rid_map_for_new_database(survey: ExportSurvey, options: ImportOptions) -> RidMap:
    """Return the new ids for an import into an empty database."""
    if options.preserve_cluster_ids:
        return RidMap(
            survey.rids, {cluster.id: cluster.id for cluster in survey.clusters}, dense=not options.preserve_rids
        )
    # OrientDB's built-in record clusters keep their ids, or OrientDB could not import an export of this database.
    clusters = {
        cluster.id: BUILTIN_CLUSTER_IDS[to_lower_case(cluster.name)]
        for cluster in survey.clusters
        if to_lower_case(cluster.name) in BUILTIN_CLUSTER_IDS
    }
    other_ids = sorted(cluster.id for cluster in survey.clusters if cluster.id not in clusters)
    clusters |= {old: new for new, old in enumerate(other_ids, len(BUILTIN_CLUSTER_IDS))}
    return RidMap(survey.rids, clusters, dense=not options.preserve_rids)


def add_unknown_clusters(
    rid_map: RidMap, max_dangling_positions: Mapping[int, int], used_cluster_ids: set[int]
) -> RidMap:
    """Return a copy of `rid_map` that also assigns unused ids to record clusters that occur only in dangling links."""
    clusters = dict(rid_map.clusters)
    used = used_cluster_ids | set(clusters.values())
    for old in sorted(max_dangling_positions.keys() - clusters.keys()):
        new = old
        if new in used:
            new = max(used) + 1
        used.add(new)
        clusters[old] = new
    return RidMap(rid_map.rids, clusters, dense=rid_map.dense)


def reserve_dangling_ids(plan: ImportPlan, max_dangling_positions: Mapping[int, int]) -> list[SchemaChange]:
    """Return the schema changes that reserve the targets of dangling links, so that no new record gets those ids.

    Args:
        plan: the plan of the import.
        max_dangling_positions: the highest position in a dangling link, by the file's cluster id. All positions up
            to it are reserved.
    """
    changes = []
    for cluster, position in sorted(max_dangling_positions.items()):
        new_cluster, new_position = (
            plan.rid_map[cluster, position] if plan.options.migrate_links else (cluster, position)
        )
        if new_cluster <= MAX_CLUSTER_ID and new_position <= MAX_CHOSEN_POSITION:
            changes.append(SchemaChange(reserve_ids=ReserveIds(cluster=new_cluster, next_position=new_position + 1)))
    return changes


MAPPING_CLASS = "___exportImportRIDMap"
MAPPING_CLUSTER = "___exportimportridmap"
MAPPING_INDEX = "___exportImportRIDMapIndex"
_MAPPING_BODY = b'{"@class":"%b","key":"#%d:%d","value":"#%d:%d","@fieldTypes":"value=x"}'


def build_rid_mapping_class(cluster_id: int) -> ClassDefinition:
    """Return the definition of MAPPING_CLASS that OrientDB 3.2.30 and later use."""
    return ClassDefinition(
        name=MAPPING_CLASS,
        cluster_ids=[cluster_id],
        default_cluster_id=cluster_id,
        properties=[PropertyDefinition(name="key", type="STRING"), PropertyDefinition(name="value", type="LINK")],
    )


def build_rid_mapping_index() -> IndexDefinition:
    """Return the index that finds a record by its old id."""
    field = IndexField(name="key", key_type="STRING", collate="default", by=IndexField.BY_VALUE)
    return IndexDefinition(
        name=MAPPING_INDEX, type="DICTIONARY", class_name=MAPPING_CLASS, fields=[field], maintained=True
    )
