"""The plan of an import: the definitions to create, and the new ids of record clusters and records.

OrientDB's class `___exportImportRIDMap` maps old record ids to new ones. The ids that dangling links name are reserved,
so that such a link never leads to an unrelated new record.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from quiesce.errors import FileUnusable
from quiesce.limits import MEBIBYTE, RECORD_BYTES
from quiesce.orientdb.dates import DateTexts, time_zone
from quiesce.orientdb.json_text import Number, Pairs, parse_json, shortest_json, to_json
from quiesce.orientdb.links import LinkCheck, LinkTypes, LinkWalk, property_types
from quiesce.orientdb.options import OWN_CLUSTERS, ImportOptions, OnError
from quiesce.orientdb.record_ids import FIRST_NEW_CLUSTER, RidMap
from quiesce.orientdb.record_text import DOCUMENT, ExportedRecord
from quiesce.orientdb.sections import ExportedIndex, same_index, with_clusters
from quiesce.orientdb.survey import ExportSurvey
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.schema_changes import change_schema, check_size, new_database
from quiesce.unicode import lower_case
from quiesce.v1.database_pb2 import (
    ClassDefinition,
    Database,
    IndexDefinition,
    IndexField,
    PreserveSection,
    PropertyDefinition,
    RecordCluster,
    ReserveIds,
    SchemaChange,
)
from quiesce.v1.record_pb2 import Operation, RecordKind

if TYPE_CHECKING:
    from quiesce.client.answers import Matches

# A section that Quiesce only stores is sent in one message.
PRESERVED_BYTES = 8 * MEBIBYTE
_RIDS_ONLY = frozenset({"brokenRids", "flatRecords"})


class ImportClient(Protocol):
    """The methods of quiesce.client.AsyncClient that an import uses."""

    async def list_databases(self, *, all: bool = False) -> list[Database]: ...  # noqa: A002, D102
    async def create_database(self, name: str, *, importing: bool = False) -> Database: ...  # noqa: D102
    async def drop_database(self, name: str) -> None: ...  # noqa: D102
    async def database(self, name: str) -> Database: ...  # noqa: D102
    async def alter_schema(  # noqa: D102
        self, name: str, changes: Sequence[SchemaChange], *, timeout_s: float | None = None
    ) -> Database: ...
    async def publish_database(self, name: str, *, replaces: str = "") -> Database: ...  # noqa: D102
    async def write(  # noqa: D102
        self, database: str, operations: Sequence[Operation], *, timeout_s: float | None = None
    ) -> Sequence[object]: ...
    async def lookup(  # noqa: D102
        self, database: str, index_name: str, keys: Sequence[Sequence[Any]], *, limit: int = 0
    ) -> Sequence[Matches]: ...


@dataclass(slots=True)
class ImportPlan:
    """A survey, the options, and the new ids that result from both."""

    found: ExportSurvey
    options: ImportOptions
    map: RidMap
    # Names of record clusters that differ from the file, by the file's cluster id.
    names: dict[int, str] = field(default_factory=dict)

    @property
    def moves(self) -> bool:
        """Whether links must change."""
        return self.options.migrate_links and not self.map.identity

    @property
    def skips(self) -> bool:
        """Whether the import skips records that cannot be imported."""
        return self.options.on_error == OnError.SKIP

    def clusters(self) -> list[RecordCluster]:
        """Return the record clusters with their new ids."""
        return [
            RecordCluster(id=self.map.cluster(one.id), name=self.names.get(one.id, one.name))
            for one in self.found.clusters
        ]

    def class_definition(self, one: ClassDefinition) -> ClassDefinition:
        """Return a class with the new ids of its record clusters."""
        definition = with_clusters(one, map(self.map.cluster, one.cluster_ids))
        if one.HasField("default_cluster_id"):
            definition.default_cluster_id = self.map.cluster(one.default_cluster_id)
        return definition

    def schema_changes(self) -> Iterator[list[SchemaChange]]:
        """Yield the schema changes for an empty database. Each list is one request.

        Indexes are created before the records, so each batch updates them, and a duplicate key is reported with its
        record.
        """
        classes = [self.class_definition(one) for one in self.found.schema.classes]
        changes = [SchemaChange(create_cluster=one) for one in self.clusters()]
        changes += [SchemaChange(create_class=one) for one in classes]
        changes += [SchemaChange(create_index=one.definition) for one in self.found.indexes]
        yield changes
        for section, text in sorted(self.preserved().items()):
            yield [SchemaChange(preserve=PreserveSection(section=section, json=text))]

    def preserved(self) -> dict[str, bytes]:
        """Return the sections that Quiesce only stores, as JSON by name, with the new ids."""
        classes = {lower_case(one.name): one for one in self.found.schema.classes}
        clusters = {one.id: one for one in self.found.clusters}
        kept = {
            one.definition.name: msgspec.Raw(self._index_text(one))
            for one in self.found.indexes
            if not same_index(one, classes, clusters)
        }
        sections = dict(self.found.preserved)
        if kept:
            sections["indexes"] = msgspec.json.encode(kept)
        if self.map.identity:
            return sections
        return {section: self._moved(section, text) for section, text in sections.items()}

    def _index_text(self, one: ExportedIndex) -> bytes:
        if not self.names:
            return one.raw
        by_name = {cluster.name: self.names.get(cluster.id, cluster.name) for cluster in self.found.clusters}
        document: dict[str, Any] = dict(parse_json(one.raw))
        if "clustersToIndex" in document:
            document["clustersToIndex"] = [by_name.get(name, name) for name in document["clustersToIndex"]]
        return to_json(Pairs(document.items())).encode()

    def _moved(self, section: str, text: bytes) -> bytes:
        """Return a preserved section with its record ids and cluster ids as they are after the import."""
        converter = RecordConverter(self)
        content = parse_json(text)
        if section in _RIDS_ONLY:
            content = [converter.check.follow(one) for one in content]
        elif section == "manualIndexes":
            content = [_in_documents(one, converter) for one in content]
        elif section == "schema":
            content = _blob_clusters(content, self.map.cluster)
        return to_json(content).encode()

    def check_definitions(self, name: str) -> None:
        """Check that a cluster would create the database.

        Raises:
            InvalidDatabaseName, InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error of the cluster.
        """
        made = new_database(name, 0, importing=True)
        for changes in self.schema_changes():
            made = change_schema(made.message, changes, next_cluster=made.next_cluster, next_index=made.next_index)
        check_size(made.message)

    def check_sizes(self) -> None:
        """Check that each preserved section fits into a message. Raises FileUnusable."""
        for section, text in self.preserved().items():
            if len(text) > PRESERVED_BYTES:
                raise FileUnusable(
                    file=self.found.path,
                    detail=f"section {section} has {len(text)} bytes, and the limit is {PRESERVED_BYTES}",
                )


def _in_documents(value: Any, converter: RecordConverter) -> Any:
    """Return a manual index with changed links. Its entries are documents."""
    if not isinstance(value, Pairs):
        return value
    check = converter.check
    return Pairs(
        (key, [check.walk.document(converter.links.document(one), lambda _, text: check.follow(text)) for one in item])
        if key == "content" and isinstance(item, list)
        else (key, item)
        for key, item in value
    )


def _blob_clusters(value: Any, cluster: Callable[[int], int]) -> Any:
    """Return the section `schema` with the new ids of the record clusters for blobs."""

    def one(key: str, item: Any) -> Any:
        if key == "blob-clusters" and isinstance(item, list):
            return [Number(cluster(int(number))) for number in item]
        return _blob_clusters(item, cluster) if key == "section" else item

    return Pairs((key, one(key, item)) for key, item in value) if isinstance(value, Pairs) else value


class RecordConverter:
    """Converts the records of the file for the import.

    Dates become numbers. Links get their types, and the new ids of their targets.

    Args (of the constructor):
        plan: the file, and the new ids of its records.
        moving: change links to records that get new ids. A check uses the ids of the file, so it does not need this.
    """

    def __init__(self, plan: ImportPlan, *, moving: bool = True) -> None:
        found, options = plan.found, plan.options
        types = property_types(found.record_classes)
        moved = plan.map.__getitem__ if plan.moves and moving else None
        self.plan = plan
        self._map: RidMap | None = None if plan.map.identity else plan.map
        self.check = LinkCheck(found.resolves, LinkWalk(types), moved, found.known())
        self.links = LinkTypes(found.record_classes, found.info)
        self.dates = DateTexts(types, time_zone(options.time_zone), found.info.exporter_version)

    def convert(self, records: list[ExportedRecord]) -> list[ExportedRecord]:
        """Return the records to import, converted. They still have their ids from the file."""
        converted = self.check.look_at(self.links.give(self.dates.turn(self.plan.found.wanted(records))))
        # An export escapes every character that is not ASCII. So a record that a node has accepted may be too large.
        return [
            record._replace(body=shortest_json(record.body))
            if len(record.body) > RECORD_BYTES and record.kind == DOCUMENT
            else record
            for record in converted
        ]

    def new_ids(self, records: Sequence[ExportedRecord]) -> list[tuple[int, int]]:
        """Return the new ids of records."""
        moved = self._map
        return [moved[one[:2]] for one in records] if moved else [one[:2] for one in records]


def new_database_map(found: ExportSurvey, options: ImportOptions) -> RidMap:
    """Return the new ids for an import into an empty database."""
    if options.preserve_cluster_ids:
        return RidMap(found.rids, {one.id: one.id for one in found.clusters}, dense=not options.preserve_rids)
    # OrientDB's own record clusters keep their ids. Otherwise, OrientDB could not import an export of this database.
    clusters = {
        one.id: OWN_CLUSTERS[lower_case(one.name)] for one in found.clusters if lower_case(one.name) in OWN_CLUSTERS
    }
    others = sorted(one.id for one in found.clusters if one.id not in clusters)
    clusters |= {old: number for number, old in enumerate(others, len(OWN_CLUSTERS))}
    return RidMap(found.rids, clusters, dense=not options.preserve_rids)


def with_unknown_clusters(before: RidMap, reach: Mapping[int, int], taken: set[int]) -> RidMap:
    """Return a map that also gives free ids to the record clusters that only dangling links name."""
    clusters = dict(before.clusters)
    used = taken | set(clusters.values())
    for old in sorted(reach.keys() - clusters.keys()):
        new = old
        if new in used:
            new = max(used) + 1
        used.add(new)
        clusters[old] = new
    return RidMap(before.rids, clusters, dense=before.dense)


def reserve_dangling_ids(plan: ImportPlan, reach: Mapping[int, int]) -> list[SchemaChange]:
    """Return the schema changes that reserve all ids up to the greatest one that a dangling link names.

    Args:
        plan: the plan of the import.
        reach: the greatest position in a dangling link, by the file's cluster id.
    """
    changes = []
    for cluster, position in sorted(reach.items()):
        number, place = plan.map[cluster, position] if plan.options.migrate_links else (cluster, position)
        if number <= MAX_CLUSTER_ID and place <= MAX_CHOSEN_POSITION:
            changes.append(SchemaChange(reserve_ids=ReserveIds(cluster=number, next_position=place + 1)))
    return changes


MAPPING_CLASS = "___exportImportRIDMap"
MAPPING_CLUSTER = "___exportimportridmap"
MAPPING_INDEX = "___exportImportRIDMapIndex"


def mapping_class(cluster: int) -> ClassDefinition:
    """Return the definition of the class, as in engines from 3.2.30 on."""
    return ClassDefinition(
        name=MAPPING_CLASS,
        cluster_ids=[cluster],
        default_cluster_id=cluster,
        properties=[PropertyDefinition(name="key", type="STRING"), PropertyDefinition(name="value", type="LINK")],
    )


def mapping_index() -> IndexDefinition:
    """Return the index that finds a record by its old id."""
    field = IndexField(name="key", key_type="STRING", collate="default", by=IndexField.BY_VALUE)
    return IndexDefinition(
        name=MAPPING_INDEX, type="DICTIONARY", class_name=MAPPING_CLASS, fields=[field], maintained=True
    )


def mapping_records(found: ExportSurvey, moved: RidMap, cluster: int) -> Iterator[ExportedRecord]:
    """Yield a mapping record for each record of the file whose id changes."""
    position = 0
    for old, new in moved.changed():
        if not found.resolves(old) or old[0] >= FIRST_NEW_CLUSTER:
            continue
        text = '{{"@class":"{}","key":"#{}:{}","value":"#{}:{}","@fieldTypes":"value=x"}}'.format(
            MAPPING_CLASS, *old, *new
        )
        yield ExportedRecord(cluster, position, 1, RecordKind.RECORD_KIND_DOCUMENT, text.encode("ascii"), byte=0)
        position += 1
