"""Check and plan an import into an existing database. `staging.py` sends the requests.

The records are written to new, hidden record clusters. One schema change then publishes these together with the new
classes, properties and indexes. So no client ever sees a partial merge, and an interrupted merge leaves only some
hidden record clusters.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

import msgspec

from quiesce import reasons
from quiesce.errors import ConstraintViolated, InvalidDocument
from quiesce.records.schema import TIME_ZONE_SECTION, Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import (
    AddRecordCluster,
    ClassDefinition,
    CreateProperty,
    Database,
    IndexDefinition,
    PreserveSection,
    RecordCluster,
    SchemaChange,
)
from quiesce_core.orientdb.imports.plan import (
    MAPPING_CLASS,
    MAPPING_CLUSTER,
    MAPPING_INDEX,
    ImportPlan,
    add_unknown_clusters,
    build_rid_mapping_class,
    build_rid_mapping_index,
)
from quiesce_core.orientdb.options import ImportOptions
from quiesce_core.orientdb.record_ids import FIRST_NEW_CLUSTER, RidMap
from quiesce_core.orientdb.record_text import ExportedRecord
from quiesce_core.orientdb.survey import ExportSurvey
from quiesce_core.schema.bodies import FieldReader, make_field_reader, validate_and_read_class
from quiesce_core.schema.changes import change_schema, check_definition_size
from quiesce_core.schema.constraints import Constraint, check_constraints, compile_constraints

MAX_CONFLICTS_SHOWN = 5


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


@dataclass(frozen=True, slots=True)
class MergeClusters:
    """The hidden record clusters of a merge."""

    definitions: list[RecordCluster]
    # The new names by the file's cluster id.
    names: dict[int, str]
    # The same for record clusters that only dangling links name. They reserve an id, and are dropped at the end.
    placeholders: dict[int, str]
    # The record cluster for MAPPING_CLASS. Empty: the options omit it.
    mapping_name: str

    @property
    def published_names(self) -> list[str]:
        """The names of the record clusters that stay."""
        return list(filter(None, [*self.names.values(), self.mapping_name]))

    def build_changes(self) -> list[SchemaChange]:
        """Return the changes that create the record clusters."""
        return [SchemaChange(create_cluster=cluster) for cluster in self.definitions]

    def find_hidden_ids(self, database: Database) -> dict[str, int]:
        """Return the ids of the hidden record clusters that have these names in a database."""
        names = {cluster.name for cluster in self.definitions}
        return {
            cluster.name: cluster.id for cluster in database.clusters if cluster.importing and cluster.name in names
        }


class DatabaseMerge:
    """A merge of a file into a database. Names of classes and record clusters are not case-sensitive."""

    def __init__(self, survey: ExportSurvey, options: ImportOptions, target: Database) -> None:
        self._survey = survey
        self._options = options
        self._target = target
        self._existing = existing = Schema(target)
        self._max_cluster_id = max(existing.clusters, default=-1)
        self._new_classes = [definition for definition in survey.classes if not existing.find_class(definition.name)]
        file_indexes = (index.definition for index in survey.indexes)
        self._new_indexes = [index for index in file_indexes if index.name not in existing.indexes]
        # The classes that the file defines and the database lacks, in lower case.
        copied_names = {definition.name for definition in self._new_classes} - survey.undefined_classes
        self._copied_classes = frozenset(map(to_lower_case, copied_names))
        # The classes and indexes that apply to the records of the file. Its cluster ids mean nothing.
        classes = [*target.classes, *self._new_classes]
        indexes = [*target.indexes, *self._new_indexes]
        self.schema = Schema(Database(name=target.name, classes=classes, indexes=indexes))

    # --- checks before anything is created

    def check_definitions(self) -> None:
        """Check that the definitions of the file and the database are compatible.

        Harmless differences become a note: the definition of the database is kept.

        Raises:
            MergeConflict: they are not compatible. The error names the first MAX_CONFLICTS_SHOWN conflicts.
        """
        conflicts: list[str] = []
        harmless_differences: list[str] = []
        for file_class in self._survey.classes:
            existing_class = self._existing.find_class(file_class.name)
            if existing_class is not None:
                self._compare_class(file_class, existing_class, conflicts, harmless_differences)
        for index in (exported.definition for exported in self._survey.indexes):
            existing_index = self._existing.indexes.get(index.name)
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

    def check_record(self, record: ExportedRecord) -> None:
        """Check that a record will be in the class that it names, and that it meets the constraints that apply.

        Raises:
            InvalidDocument: scans and indexes of its class would not find the record, or it violates a constraint.
        """
        name = record.class_name
        rules = self._rules_by_cluster.get(record.cluster)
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
    def _rules_by_cluster(self) -> dict[int, _ClusterRules]:
        """The rules by the file's cluster id."""
        rules: dict[int, _ClusterRules] = {}
        for owner in self._survey.classes:
            ancestors = self.schema.list_class_and_superclasses(owner.name)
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

    def _list_needed_clusters(self) -> list[RecordCluster]:
        """Return the record clusters of the file to create: each one that has records or belongs to a new class."""
        owned = {cluster for definition in self._new_classes for cluster in definition.cluster_ids}
        counts = self._survey.counts
        return [cluster for cluster in self._survey.clusters if counts.get(cluster.id) or cluster.id in owned]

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
        file_clusters = dict.fromkeys((cluster.id for cluster in self._survey.clusters), 0)
        rid_map = RidMap(self._survey.rids, new_cluster_ids, dense=not self._options.preserve_rids)
        return add_unknown_clusters(rid_map, file_clusters, set(self._existing.clusters))

    # --- the changes of the schema

    def plan_hidden_clusters(self, dangling_cluster_ids: Iterable[int] = ()) -> MergeClusters:
        """Return the record clusters to create. `dangling_cluster_ids` are those that dangling links name."""
        used_names = {to_lower_case(cluster.name) for cluster in self._target.clusters}
        definitions = []

        def add_cluster(name: str, preferred_id: int = 0) -> str:
            unique_name = name
            suffix = 0
            while to_lower_case(unique_name) in used_names:
                suffix += 1
                unique_name = f"{name}_{suffix}"
            used_names.add(to_lower_case(unique_name))
            definitions.append(RecordCluster(name=unique_name, id=preferred_id, importing=True))
            return unique_name

        # First create those that keep their ids. Otherwise, the database could assign such an id to another one.
        needed = self._list_needed_clusters()
        names = {kept.id: add_cluster(kept.name, kept.id) for kept in filter(self._can_keep_cluster_id, needed)}
        names |= {cluster.id: add_cluster(cluster.name) for cluster in needed if cluster.id not in names}
        placeholders = {old: add_cluster(f"missing_{old}") for old in sorted(dangling_cluster_ids - names.keys())}
        mapping_name = "" if self._options.delete_rid_mapping else add_cluster(MAPPING_CLUSTER)
        return MergeClusters(definitions, names, placeholders, mapping_name)

    def check_schema_changes(self) -> None:
        """Check that the cluster would accept the changes, as far as they depend on definitions.

        Raises:
            InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error of the cluster.
        """
        ids = {"next_cluster": self._max_cluster_id + 1, "next_index": 1}
        clusters = self.plan_hidden_clusters()
        simulated = change_schema(self._target, clusters.build_changes(), budget=None, **ids).message
        changes = self.build_publish_changes(clusters, self.build_plan(clusters, clusters.find_hidden_ids(simulated)))
        check_definition_size(change_schema(simulated, changes, budget=None, **ids).message)

    def build_plan(self, clusters: MergeClusters, ids_by_name: Mapping[str, int]) -> ImportPlan:
        """Return the plan with the ids that the database has assigned to the record clusters."""
        names = clusters.names | clusters.placeholders
        rid_map = self._build_rid_map({old: ids_by_name[name] for old, name in names.items()})
        return ImportPlan(self._survey, self._options, rid_map, names, ids_by_name.get(clusters.mapping_name))

    def build_publish_changes(self, clusters: MergeClusters, plan: ImportPlan) -> list[SchemaChange]:
        """Return the changes that publish the record clusters, with the new classes, properties and indexes."""
        changes = [SchemaChange(drop_cluster=name) for name in clusters.placeholders.values()]
        changes += [SchemaChange(publish_cluster=name) for name in clusters.published_names]
        changes += [SchemaChange(create_class=plan.remap_class_clusters(new_class)) for new_class in self._new_classes]
        changes += self._extend_existing_classes(clusters)
        if plan.mapping_cluster is not None:
            changes += self._build_rid_mapping_changes(clusters.mapping_name, plan.mapping_cluster)
        changes += [SchemaChange(create_index=index) for index in self._new_indexes]
        sections = sorted(self._merge_preserved_sections(plan).items())
        return changes + [SchemaChange(preserve=PreserveSection(section=name, json=text)) for name, text in sections]

    def _extend_existing_classes(self, clusters: MergeClusters) -> Iterator[SchemaChange]:
        owners = self._survey.build_schema().owners
        for cluster_id, name in clusters.names.items():
            if (owner := owners.get(cluster_id)) and self._existing.find_class(owner.name):
                yield SchemaChange(add_cluster=AddRecordCluster(class_name=owner.name, cluster=name))
        for file_class in self._survey.classes:
            if existing := self._existing.find_class(file_class.name):
                existing_names = {prop.name for prop in existing.properties}
                for prop in file_class.properties:
                    if prop.name not in existing_names:
                        yield SchemaChange(create_property=CreateProperty(class_name=existing.name, property=prop))

    def _build_rid_mapping_changes(self, cluster_name: str, cluster_id: int) -> Iterator[SchemaChange]:
        if self._existing.find_class(MAPPING_CLASS):
            yield SchemaChange(add_cluster=AddRecordCluster(class_name=MAPPING_CLASS, cluster=cluster_name))
        else:
            yield SchemaChange(create_class=build_rid_mapping_class(cluster_id))
        if MAPPING_INDEX not in self._existing.indexes:
            yield SchemaChange(create_index=build_rid_mapping_index())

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


def _get_index_signature(index: IndexDefinition) -> tuple[object, ...]:
    kind = index.type.upper().removesuffix("_HASH_INDEX")
    return kind, to_lower_case(index.class_name), tuple((field.name, field.by) for field in index.fields)


def _decode_json_array(text: bytes) -> list[msgspec.Raw]:
    return msgspec.json.decode(text, type=list[msgspec.Raw])


def _decode_json_object(text: bytes) -> dict[str, msgspec.Raw]:
    return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
