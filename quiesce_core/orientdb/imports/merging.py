"""Import into an existing database.

The records are written to new, hidden record clusters. One schema change then publishes these together with the new
classes, properties and indexes. So no client ever sees a partial merge, and an interrupted merge leaves only some
hidden record clusters.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec

from quiesce import reasons
from quiesce.errors import ConstraintViolated, InvalidDocument, QuiesceError
from quiesce.records.schema import TIME_ZONE_SECTION
from quiesce.unicode import to_lower_case
from quiesce.v1.database_pb2 import (
    AddRecordCluster,
    ClassDefinition,
    CreateProperty,
    Database,
    IndexDefinition,
    PreserveSection,
    RecordCluster,
    SchemaChange,
)
from quiesce_core.orientdb.imports.check import ClusterIndexes, group_indexes_by_cluster
from quiesce_core.orientdb.imports.plan import (
    MAPPING_CLASS,
    MAPPING_CLUSTER,
    MAPPING_INDEX,
    ImportClient,
    ImportPlan,
    add_unknown_clusters,
    build_rid_mapping_class,
    build_rid_mapping_index,
    generate_rid_mapping_records,
)
from quiesce_core.orientdb.options import ImportOptions
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER, RidMap
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.sections import copy_class_with_clusters, list_class_and_ancestors
from quiesce_core.orientdb.survey import ExportSurvey
from quiesce_core.schema.bodies import FieldReader, make_field_reader, validate_and_read_class
from quiesce_core.schema.changes import change_schema, check_definition_size
from quiesce_core.schema.constraints import Constraint, check_constraints, compile_constraints

MAX_CONFLICTS_SHOWN = 5
# The last step of a merge adds its records to the indexes, and may wait behind other changes of the schema.
PUBLISH_TIMEOUT_S = 600.0


def has_unfinished_merge(target: Database) -> bool:
    """Whether a merge into the database is running or was interrupted."""
    return any(cluster.importing for cluster in target.clusters)


async def discard_merge(client: ImportClient, target: Database) -> Database:
    """Drop the hidden record clusters of an interrupted merge."""
    return await client.alter_schema(
        target.name, [SchemaChange(discard_cluster=cluster.name) for cluster in target.clusters if cluster.importing]
    )


@dataclass(frozen=True, slots=True)
class _ClusterRules:
    """What a merge demands of the records of a record cluster that a class owns."""

    owner: str
    # The names of the owner and its super-classes, in lower case. A scan of any of them finds the records.
    class_names: frozenset[str]
    constraints: tuple[Constraint, ...]
    # Reads the fields of the constraints. `field_positions` has the place of each field in the result.
    read_fields: FieldReader
    field_positions: Mapping[str, int]


class DatabaseMerge:
    """A merge of a file into a database. Names of classes and record clusters are not case-sensitive."""

    def __init__(self, survey: ExportSurvey, options: ImportOptions, target: Database) -> None:
        self._survey = survey
        self._options = options
        self._target = target
        self._existing_classes = {to_lower_case(definition.name): definition for definition in target.classes}
        self._existing_indexes = {index.name: index for index in target.indexes}
        self._max_cluster_id = max((cluster.id for cluster in target.clusters), default=-1)
        # The names of all record clusters to create, by their ids in the file. Placeholders are those without records.
        self._new_cluster_names: dict[int, str] = {}
        self._placeholders: list[str] = []
        self._mapping_cluster_name = ""
        # The ids of the created record clusters, by name.
        self._created_cluster_ids: dict[str, int] = {}

    # --- checks before anything is created

    def check_definitions(self) -> None:
        """Check that the definitions of the file and the database are compatible.

        Harmless differences become a note: the definition of the database is kept.

        Raises:
            MergeConflict: they are not compatible. The error names the first SHOWN conflicts.
        """
        conflicts: list[str] = []
        harmless_differences: list[str] = []
        for file_class in self._survey.schema.classes:
            existing_class = self._existing_classes.get(to_lower_case(file_class.name))
            if existing_class is not None:
                self._compare_class(file_class, existing_class, conflicts, harmless_differences)
        for index in (exported.definition for exported in self._survey.indexes):
            existing_index = self._existing_indexes.get(index.name)
            if existing_index is not None and _get_index_signature(index) != _get_index_signature(existing_index):
                conflicts.append(f"index {index.name} is of another type, class or field")
        if conflicts:
            more = f" and {len(conflicts) - MAX_CONFLICTS_SHOWN} more" if len(conflicts) > MAX_CONFLICTS_SHOWN else ""
            detail = "; ".join(conflicts[:MAX_CONFLICTS_SHOWN]) + more
            raise reasons.merge_conflict(file=self._survey.path, database=self._target.name, detail=detail)
        if harmless_differences:
            self._survey.notes.append(
                f"defined otherwise in the database, which stays as it is: {', '.join(harmless_differences)}"
            )

    def _compare_class(
        self,
        file_class: ClassDefinition,
        existing_class: ClassDefinition,
        conflicts: list[str],
        harmless_differences: list[str],
    ) -> None:
        records = sum(self._survey.counts.get(cluster, 0) for cluster in file_class.cluster_ids)
        if existing_class.abstract and records:
            conflicts.append(f"class {existing_class.name} is abstract there, and the file has {records} records of it")
        if file_class.name in self._survey.undefined_classes:
            return
        if sorted(map(to_lower_case, file_class.super_classes)) != sorted(
            map(to_lower_case, existing_class.super_classes)
        ):
            harmless_differences.append(f"the super-classes of {existing_class.name}")
        existing_properties = {prop.name: prop for prop in existing_class.properties}
        for prop in file_class.properties:
            if prop.name not in existing_properties:
                continue
            if existing_properties[prop.name].type.upper() != prop.type.upper():
                conflicts.append(
                    f"{existing_class.name}.{prop.name} is {existing_properties[prop.name].type} there and "
                    f"{prop.type} in the file"
                )
            elif existing_properties[prop.name] != prop:
                harmless_differences.append(f"{existing_class.name}.{prop.name}")

    def group_indexes_by_cluster(self) -> dict[int, ClusterIndexes]:
        """Return the indexes that the file's records will be in, by the file's cluster id."""
        classes = {
            name: copy_class_with_clusters(existing_class, [])
            for name, existing_class in self._existing_classes.items()
        }
        for file_class in self._survey.schema.classes:
            classes[to_lower_case(file_class.name)] = copy_class_with_clusters(
                self._existing_classes.get(to_lower_case(file_class.name), file_class), file_class.cluster_ids
            )
        return group_indexes_by_cluster(classes.values(), [*self._target.indexes, *self._list_new_indexes()])

    def check_record(self, record: ExportedRecord) -> None:
        """Check that a record will be in the class that it names, and that it meets the constraints that apply.

        Raises:
            InvalidDocument: scans and indexes of its class would not find the record, or it violates a constraint.
        """
        name, rules = record.class_name, self._rules_by_cluster.get(record.cluster)
        # A class that only the file has is copied as it is, even if some of its records are in other record clusters.
        if not name or to_lower_case(name) in self._copied_classes:
            return
        where = f"record {record.rid}"
        if rules is None or to_lower_case(name) not in rules.class_names:
            owner = "has records of several classes, or of none" if rules is None else f"belongs to `{rules.owner}`"
            raise InvalidDocument(
                where=where,
                detail=f"its @class is `{name}`, but record cluster {record.cluster} of the file {owner}; "
                "a record without @rid goes to its class",
            )
        if rules.constraints:
            validate_and_read_class(record.body, where)
            try:
                check_constraints(rules.constraints, rules.read_fields(record.body)[1], rules.field_positions)
            except ConstraintViolated as error:
                detail = "property `{property}` of class `{class_name}`: {detail}".format_map(error.fields)
                raise InvalidDocument(where=where, detail=detail) from None

    @cached_property
    def _copied_classes(self) -> frozenset[str]:
        """The classes that the file defines and the database lacks, in lower case."""
        return frozenset(
            to_lower_case(definition.name)
            for definition in self._list_new_classes()
            if definition.name not in self._survey.undefined_classes
        )

    @cached_property
    def _rules_by_cluster(self) -> dict[int, _ClusterRules]:
        """The rules by the file's cluster id."""
        classes = {
            to_lower_case(definition.name): definition for definition in self._survey.schema.classes
        } | self._existing_classes
        rules: dict[int, _ClusterRules] = {}
        for owner in self._survey.schema.classes:
            ancestors = list_class_and_ancestors(owner.name, classes)
            # A file with a schema has the records of a database, which may be older than its constraints.
            constraints = compile_constraints(ancestors) if owner.name in self._survey.undefined_classes else ()
            field_positions = {constraint.name: position for position, constraint in enumerate(constraints)}
            names = frozenset(to_lower_case(ancestor.name) for ancestor in ancestors)
            rules |= dict.fromkeys(
                owner.cluster_ids,
                _ClusterRules(
                    owner.name, names, constraints, make_field_reader(list(field_positions)), field_positions
                ),
            )
        return rules

    def list_existing_unique_indexes(self) -> frozenset[str]:
        """Return the unique indexes of the database."""
        return frozenset(
            index.name for index in self._target.indexes if index.maintained and index.type.upper().startswith("UNIQUE")
        )

    def _list_new_indexes(self) -> list[IndexDefinition]:
        return [
            index.definition for index in self._survey.indexes if index.definition.name not in self._existing_indexes
        ]

    def _list_new_classes(self) -> list[ClassDefinition]:
        return [
            definition
            for definition in self._survey.schema.classes
            if to_lower_case(definition.name) not in self._existing_classes
        ]

    def _list_needed_clusters(self) -> list[RecordCluster]:
        """Return the record clusters of the file to create: each one that has records or belongs to a new class."""
        owned = {cluster for definition in self._list_new_classes() for cluster in definition.cluster_ids}
        counts = self._survey.counts
        return [
            record_cluster
            for record_cluster in self._survey.clusters
            if counts.get(record_cluster.id) or record_cluster.id in owned
        ]

    def _can_keep_cluster_id(self, cluster: RecordCluster) -> bool:
        """Whether a record cluster of the file keeps its id: the option says so, and the database never had the id."""
        return self._options.preserve_cluster_ids and self._max_cluster_id < cluster.id < FIRST_NEW_CLUSTER

    def predict_import_plan(self) -> ImportPlan:
        """Return a plan with the ids that the database will probably assign."""
        clusters = {
            cluster.id: cluster.id for cluster in self._list_needed_clusters() if self._can_keep_cluster_id(cluster)
        }
        next_cluster_id = max([*clusters, self._max_cluster_id]) + 1
        renumbered = [cluster.id for cluster in self._list_needed_clusters() if cluster.id not in clusters]
        clusters |= {old: new for new, old in enumerate(renumbered, next_cluster_id)}
        return ImportPlan(self._survey, self._options, self._build_rid_map(clusters))

    def _build_rid_map(self, new_cluster_ids: Mapping[int, int]) -> RidMap:
        # Record clusters that are not created need new ids, too: the database may use their ids for other record
        # clusters.
        used_cluster_ids = {cluster.id for cluster in self._target.clusters}
        file_clusters = dict.fromkeys((cluster.id for cluster in self._survey.clusters), 0)
        rid_map = RidMap(self._survey.rids, new_cluster_ids, dense=not self._options.preserve_rids)
        return add_unknown_clusters(rid_map, file_clusters, used_cluster_ids)

    # --- create and fill

    def plan_hidden_clusters(self, max_dangling_positions: Mapping[int, int]) -> list[RecordCluster]:
        """Return the record clusters to create.

        Record clusters that only dangling links name are created as placeholders. They reserve an id, and are dropped
        at the end.
        """
        # An earlier call may have named record clusters whose records were all skipped since.
        self._new_cluster_names, self._placeholders = {}, []
        used_names = {to_lower_case(record_cluster.name) for record_cluster in self._target.clusters}
        clusters = []

        def add_hidden_cluster(name: str, preferred_id: int) -> str:
            unique_name, suffix = name, 0
            while to_lower_case(unique_name) in used_names:
                suffix += 1
                unique_name = f"{name}_{suffix}"
            used_names.add(to_lower_case(unique_name))
            clusters.append(RecordCluster(name=unique_name, id=preferred_id, importing=True))
            return unique_name

        # First create those that keep their ids. Otherwise, the database could assign such an id to another one.
        for record_cluster in sorted(
            self._list_needed_clusters(),
            key=lambda record_cluster: (not self._can_keep_cluster_id(record_cluster), record_cluster.id),
        ):
            self._new_cluster_names[record_cluster.id] = add_hidden_cluster(
                record_cluster.name, record_cluster.id if self._can_keep_cluster_id(record_cluster) else 0
            )
        for cluster in sorted(max_dangling_positions.keys() - self._new_cluster_names.keys()):
            self._new_cluster_names[cluster] = add_hidden_cluster(f"missing_{cluster}", 0)
            self._placeholders.append(self._new_cluster_names[cluster])
        if not self._options.delete_rid_mapping:
            self._mapping_cluster_name = add_hidden_cluster(MAPPING_CLUSTER, 0)
        return clusters

    def check_schema_changes(self) -> None:
        """Check that the cluster would accept the changes, as far as they depend on definitions.

        Raises:
            InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error of the cluster.
        """
        ids = {"next_cluster": self._max_cluster_id + 1, "next_index": 1}
        clusters = [SchemaChange(create_cluster=cluster) for cluster in self.plan_hidden_clusters({})]
        simulated = change_schema(self._target, clusters, budget=None, **ids).message
        check_definition_size(
            change_schema(
                simulated,
                self._build_publish_changes(self._build_plan_with_assigned_ids(simulated)),
                budget=None,
                **ids,
            ).message
        )

    async def create_hidden_clusters(self, client: ImportClient, clusters: list[RecordCluster]) -> ImportPlan:
        """Create the record clusters. Return the plan with the ids that the database assigned."""
        self._created_cluster_ids = {cluster.name: -1 for cluster in clusters}
        try:
            database = await client.alter_schema(
                self._target.name, [SchemaChange(create_cluster=cluster) for cluster in clusters]
            )
        except QuiesceError:
            # Perhaps only the answer was lost.
            database = await client.database(self._target.name)
            if not self._created_cluster_ids.keys() <= {
                cluster.name for cluster in database.clusters if cluster.importing
            }:
                raise
        return self._build_plan_with_assigned_ids(database)

    def _build_plan_with_assigned_ids(self, database: Database) -> ImportPlan:
        """Return the plan with the ids that the created record clusters have in this definition."""
        created_names = {*self._new_cluster_names.values(), self._mapping_cluster_name}
        self._created_cluster_ids = {
            cluster.name: cluster.id
            for cluster in database.clusters
            if cluster.importing and cluster.name in created_names
        }
        rid_map = self._build_rid_map(
            {old: self._created_cluster_ids[name] for old, name in self._new_cluster_names.items()}
        )
        return ImportPlan(self._survey, self._options, rid_map, dict(self._new_cluster_names))

    def generate_mapping_records(self, plan: ImportPlan) -> Iterable[ExportedRecord]:
        """Return the records that map old ids to new ones, or none if the options omit them."""
        if not self._mapping_cluster_name:
            return ()
        return generate_rid_mapping_records(
            self._survey, plan.rid_map, self._created_cluster_ids[self._mapping_cluster_name]
        )

    def compute_expected_counts(self, plan: ImportPlan) -> dict[int, int]:
        """Return the expected number of records in each record cluster, by its id."""
        counts = {
            self._created_cluster_ids[name]: self._survey.counts.get(old, 0)
            for old, name in self._new_cluster_names.items()
        }
        if self._mapping_cluster_name:
            counts[self._created_cluster_ids[self._mapping_cluster_name]] = sum(
                1 for _ in self.generate_mapping_records(plan)
            )
        return counts

    async def publish(self, client: ImportClient, plan: ImportPlan, reserved: list[SchemaChange]) -> None:
        """Publish all changes at once.

        Raises:
            DuplicateKey: a key was written to the database in the meantime. Nothing has changed.
            InvalidSchemaChange: the records are too many for an existing index. Nothing has changed.
            FailedAfterChange: the records are published, but a large new index could not be built.
        """
        await client.alter_schema(
            self._target.name, [*self._build_publish_changes(plan), *reserved], timeout_s=PUBLISH_TIMEOUT_S
        )

    async def is_published(self, client: ImportClient, plan: ImportPlan) -> bool:
        """Return whether clients can see the records of this merge."""
        database = await client.database(self._target.name)
        if any(cluster.importing for cluster in database.clusters if cluster.name in self._created_cluster_ids):
            return False
        return {cluster.id for cluster in database.clusters} >= set(
            self.compute_expected_counts(plan)
        ) - self._get_placeholder_cluster_ids()

    def _get_placeholder_cluster_ids(self) -> set[int]:
        return {self._created_cluster_ids[name] for name in self._placeholders}

    def _build_publish_changes(self, plan: ImportPlan) -> list[SchemaChange]:
        changes = [SchemaChange(drop_cluster=name) for name in self._placeholders]
        published_names = [name for name in self._created_cluster_ids if name not in self._placeholders]
        changes += [SchemaChange(publish_cluster=name) for name in published_names]
        changes += [
            SchemaChange(create_class=plan.remap_class_clusters(definition)) for definition in self._list_new_classes()
        ]
        owners = {
            cluster: definition for definition in self._survey.schema.classes for cluster in definition.cluster_ids
        }
        for cluster, name in self._new_cluster_names.items():
            owner = owners.get(cluster)
            if (
                owner is not None
                and to_lower_case(owner.name) in self._existing_classes
                and name not in self._placeholders
            ):
                changes.append(SchemaChange(add_cluster=AddRecordCluster(class_name=owner.name, cluster=name)))
        for file_class in self._survey.schema.classes:
            existing_class = self._existing_classes.get(to_lower_case(file_class.name))
            existing_properties = (
                {prop.name for prop in existing_class.properties} if existing_class is not None else set()
            )
            if existing_class is not None:
                changes += [
                    SchemaChange(create_property=CreateProperty(class_name=existing_class.name, property=prop))
                    for prop in file_class.properties
                    if prop.name not in existing_properties
                ]
        if self._mapping_cluster_name:
            changes += self._build_rid_mapping_changes()
        changes += [SchemaChange(create_index=index) for index in self._list_new_indexes()]
        return changes + [
            SchemaChange(preserve=PreserveSection(section=section, json=text))
            for section, text in sorted(self._merge_preserved_sections(plan).items())
        ]

    def _build_rid_mapping_changes(self) -> list[SchemaChange]:
        if to_lower_case(MAPPING_CLASS) in self._existing_classes:
            changes = [
                SchemaChange(add_cluster=AddRecordCluster(class_name=MAPPING_CLASS, cluster=self._mapping_cluster_name))
            ]
        else:
            changes = [
                SchemaChange(
                    create_class=build_rid_mapping_class(self._created_cluster_ids[self._mapping_cluster_name])
                )
            ]
        return (
            changes
            if MAPPING_INDEX in self._existing_indexes
            else [*changes, SchemaChange(create_index=build_rid_mapping_index())]
        )

    def _merge_preserved_sections(self, plan: ImportPlan) -> dict[str, bytes]:
        """Return the sections that Quiesce only stores.

        Lists and tables contain the entries of the database and of the file. Other sections stay as they are in the
        database.
        """
        existing = dict(self._target.preserved)
        merged = {}
        for section, text in plan.build_preserved_sections().items():
            if section not in existing:
                merged[section] = text
            elif section in {"brokenRids", "flatRecords", "manualIndexes"}:
                merged[section] = msgspec.json.encode(
                    [*_decode_json_array(existing[section]), *_decode_json_array(text)]
                )
            elif section == "indexes":
                merged_indexes = _decode_json_object(text) | _decode_json_object(existing[section])
                merged[section] = msgspec.json.encode(merged_indexes)
        # The file's `info` and time zone do not describe a database that existed before.
        merged.pop("info", None)
        merged.pop(TIME_ZONE_SECTION, None)
        return merged

    async def drop_hidden_clusters(self, client: ImportClient) -> None:
        """Drop the record clusters that this merge created, and no others."""
        database = await client.database(self._target.name)
        own_cluster_names = [
            cluster.name
            for cluster in database.clusters
            if cluster.importing and self._created_cluster_ids.get(cluster.name, -2) in (-1, cluster.id)
        ]
        if own_cluster_names:
            await client.alter_schema(
                self._target.name, [SchemaChange(discard_cluster=name) for name in own_cluster_names]
            )


def _get_index_signature(index: IndexDefinition) -> tuple[object, ...]:
    kind = index.type.upper().removesuffix("_HASH_INDEX")
    return kind, to_lower_case(index.class_name), tuple((field.name, field.by) for field in index.fields)


def _decode_json_array(text: bytes) -> list[msgspec.Raw]:
    return msgspec.json.decode(text, type=list[msgspec.Raw])


def _decode_json_object(text: bytes) -> dict[str, msgspec.Raw]:
    return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
