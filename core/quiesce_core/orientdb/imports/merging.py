"""Checks and plans a merge, which is an import into an existing database. `staging.py` sends the requests.

The records are written to new, hidden record clusters. A single schema change then publishes them together with the
new classes, properties and indexes. Clients therefore never see a partial merge, and an interrupted merge leaves only
hidden record clusters behind.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from quiesce.caching import cached_attribute
from quiesce.constraints import Constraint
from quiesce.date_keys import measure_zone_offsets
from quiesce.errors import ConstraintViolated, InvalidDocument, MergeConflict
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
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.constraints import check_constraints, compile_constraints
from quiesce_core.schema.security import collect_security_names, is_security_cluster_name

MAX_CONFLICTS_SHOWN = 5


@dataclass(frozen=True, slots=True)
class _ClusterRules:
    """The requirements for the records in one of the file's record clusters, derived from the class that owns it."""

    owner: str
    # The lower-case names of the owner and its superclasses. A scan of any of these classes finds the records.
    class_names: frozenset[str]
    constraints: tuple[Constraint, ...]
    # Reads the constrained fields. `field_positions` maps each field name to its index in the result.
    read_fields: FieldReader
    field_positions: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class MergeClusters:
    """The hidden record clusters of a merge."""

    definitions: list[RecordCluster]
    # The new names by the file's cluster id.
    names: dict[int, str]
    # Like `names`, but for record clusters that occur only in dangling links. A placeholder reserves an id, and is
    # dropped when the merge is published.
    placeholders: dict[int, str]
    # The name of the record cluster for MAPPING_CLASS, or "" if the options omit the mapping.
    mapping_name: str
    # The name of an empty record cluster that closes the others to all but administrators, or "" if none is needed.
    # It is dropped when the merge is published.
    security_marker: str

    @property
    def published_names(self) -> list[str]:
        """The names of the record clusters that remain after the merge, which excludes the placeholders."""
        return list(filter(None, [*self.names.values(), self.mapping_name]))

    def build_changes(self) -> list[SchemaChange]:
        """Return the changes that create the record clusters."""
        return [SchemaChange(create_cluster=cluster) for cluster in self.definitions]

    def find_hidden_ids(self, database: Database) -> dict[str, int]:
        """Return {name: id} for the merge's record clusters that exist in `database` and are still hidden."""
        names = {cluster.name for cluster in self.definitions}
        return {
            cluster.name: cluster.id for cluster in database.clusters if cluster.importing and cluster.name in names
        }


class DatabaseMerge:
    """Plans the merge of a file into a database. Class and record cluster names are case-insensitive."""

    def __init__(self, survey: ExportSurvey, options: ImportOptions, target: Database) -> None:
        self._survey = survey
        self._options = options
        self._target = target
        existing = Schema(target)
        self._existing = existing
        self._max_cluster_id = max(existing.clusters, default=-1)
        self._new_classes = [definition for definition in survey.classes if not existing.find_class(definition.name)]
        file_indexes = (index.definition for index in survey.indexes)
        self._new_indexes = [index for index in file_indexes if index.name not in existing.indexes]
        # The lower-case names of the classes that are defined in the file but not in the database.
        copied_names = {definition.name for definition in self._new_classes} - survey.undefined_classes
        self._copied_classes = frozenset(map(to_lower_case, copied_names))
        # The combined classes and indexes that apply to the file's records. Do not use this schema's cluster ids.
        classes = [*target.classes, *self._new_classes]
        indexes = [*target.indexes, *self._new_indexes]
        self.schema = Schema(Database(name=target.name, classes=classes, indexes=indexes))
        # The lower-case names of the security classes after the merge.
        self._security_names = collect_security_names(self.schema)

    # --- checks before anything is created

    def check_definitions(self) -> None:
        """Check that the classes and indexes that exist in both the file and the database are compatible.

        For a harmless difference, the database's definition is kept, and a note is added to the import report.

        Raises:
            MergeConflict: the definitions are incompatible. The error lists the first MAX_CONFLICTS_SHOWN conflicts.
        """
        conflicts: list[str] = []
        harmless_differences: list[str] = []
        for file_class in self._survey.classes:
            existing_class = self._existing.find_class(file_class.name)
            if existing_class is not None:
                self._compare_class(file_class, existing_class, conflicts, harmless_differences)
        file_schema = self._survey.build_schema()
        for name in sorted(collect_security_names(file_schema) - self._security_names):
            definition = file_schema.classes[name]
            if any(map(self._survey.counts.get, definition.cluster_ids)):
                conflicts.append(f"{definition.name} is a security class in the file, but not in the database")
        for index in (exported.definition for exported in self._survey.indexes):
            existing_index = self._existing.indexes.get(index.name)
            if existing_index is not None and _get_index_signature(index) != _get_index_signature(existing_index):
                conflicts.append(f"index {index.name} differs in its type, class or fields")

        if conflicts:
            detail = "; ".join(conflicts[:MAX_CONFLICTS_SHOWN])
            if len(conflicts) > MAX_CONFLICTS_SHOWN:
                detail += f" and {len(conflicts) - MAX_CONFLICTS_SHOWN} more"
            raise MergeConflict(file=self._survey.path, database=self._target.name, detail=detail)
        if harmless_differences:
            self._survey.notes.append(
                f"kept the database's definitions where the file differs: {', '.join(harmless_differences)}"
            )

    def _compare_class(
        self,
        file_class: ClassDefinition,
        existing_class: ClassDefinition,
        conflicts: list[str],
        harmless_differences: list[str],
    ) -> None:
        """Compare a class in the file with its namesake in the database, and append the differences to the lists.

        Records for an abstract class and mismatched property types are `conflicts`, which prevent the merge.
        Different superclasses and other property attributes are `harmless_differences`.
        """
        records = sum(self._survey.counts.get(cluster, 0) for cluster in file_class.cluster_ids)
        if existing_class.abstract and records:
            conflicts.append(
                f"class {existing_class.name} is abstract in the database, but has {records} records in the file"
            )
        if file_class.name in self._survey.undefined_classes:
            # The file uses the class without defining it, so there is nothing more to compare.
            return

        file_parents = sorted(map(to_lower_case, file_class.super_classes))
        existing_parents = sorted(map(to_lower_case, existing_class.super_classes))
        if file_parents != existing_parents:
            harmless_differences.append(f"the superclasses of {existing_class.name}")

        existing_properties = {prop.name: prop for prop in existing_class.properties}
        for prop in file_class.properties:
            existing = existing_properties.get(prop.name)
            if existing is None:
                continue
            full_name = f"{existing_class.name}.{prop.name}"
            if existing.type.upper() != prop.type.upper():
                conflicts.append(f"{full_name} is {existing.type} in the database but {prop.type} in the file")
            elif existing != prop:
                harmless_differences.append(full_name)

    def check_record(self, record: ExportedRecord) -> None:
        """Check that a record's @class matches its record cluster, and that it satisfies the class's constraints.

        Raises:
            InvalidDocument: scans and indexes of its class would not find the record, or it violates a constraint.
        """
        name = record.class_name
        rules = self._rules_by_cluster.get(record.cluster)
        # A class that exists only in the file is copied as is, even if some records are in other record clusters.
        if not name or to_lower_case(name) in self._copied_classes:
            return

        where = f"record {record.rid}"
        if rules is None or to_lower_case(name) not in rules.class_names:
            owner = "does not belong to a single class" if rules is None else f"belongs to `{rules.owner}`"
            raise InvalidDocument(
                where=where,
                detail=f"its @class is `{name}`, but record cluster {record.cluster} in the file {owner}; "
                "remove the record's @rid to store it with its class",
            )

        if rules.constraints:
            # Raises if the body is not a valid document.
            validate_and_read_class(record.body, where)
            try:
                _, values = rules.read_fields(record.body)
                zone = measure_zone_offsets(self._existing.time_zone_name)
                check_constraints(rules.constraints, values, rules.field_positions, zone)
            except ConstraintViolated as error:
                detail = "property `{property}` of class `{class_name}`: {detail}".format_map(error.fields)
                raise InvalidDocument(where=where, detail=detail) from None

    @cached_attribute
    def _rules_by_cluster(self) -> dict[int, _ClusterRules]:
        """The rules by the file's cluster id."""
        rules: dict[int, _ClusterRules] = {}
        for owner in self._survey.classes:
            ancestors = self.schema.list_class_and_superclasses(owner.name)
            # Enforce constraints only on classes that the file does not define. A file with a schema comes from a
            # database, whose records may predate its constraints.
            constraints = compile_constraints(ancestors) if owner.name in self._survey.undefined_classes else ()
            field_positions = {constraint.name: position for position, constraint in enumerate(constraints)}
            owner_rules = _ClusterRules(
                owner=owner.name,
                class_names=frozenset(to_lower_case(ancestor.name) for ancestor in ancestors),
                constraints=constraints,
                read_fields=make_field_reader(list(field_positions)),
                field_positions=field_positions,
            )
            rules |= dict.fromkeys(owner.cluster_ids, owner_rules)
        return rules

    def list_existing_unique_indexes(self) -> frozenset[str]:
        """Return the names of the target database's unique indexes."""
        return frozenset(
            index.name for index in self._target.indexes if index.maintained and index.type.upper().startswith("UNIQUE")
        )

    def _list_needed_clusters(self) -> list[RecordCluster]:
        """Return the file's record clusters that must be created: they contain records or belong to a new class."""
        owned = {cluster for definition in self._new_classes for cluster in definition.cluster_ids}
        counts = self._survey.counts
        return [cluster for cluster in self._survey.clusters if counts.get(cluster.id) or cluster.id in owned]

    def _can_keep_cluster_id(self, cluster: RecordCluster) -> bool:
        """Return whether the options preserve ids, and this record cluster's id is above all of the database's ids."""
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
        # Record clusters that are not created also need new ids, because the database may already use their old ids.
        file_clusters = dict.fromkeys((cluster.id for cluster in self._survey.clusters), 0)
        rid_map = RidMap(self._survey.rids, new_cluster_ids, dense=not self._options.preserve_rids)
        return add_unknown_clusters(rid_map, file_clusters, set(self._existing.clusters))

    # --- schema changes

    def plan_hidden_clusters(self, dangling_cluster_ids: Iterable[int] = ()) -> MergeClusters:
        """Choose names for the record clusters that a merge creates. Clients cannot see them until it is published.

        A name that is taken gets a suffix: `person` becomes `person_1`. A record cluster keeps its id from the file
        if possible. Otherwise `preferred_id` is 0, and the database assigns an id.

        `dangling_cluster_ids` are the file's record cluster ids that occur in dangling links. Each gets a placeholder
        unless it is created anyway, so that these links cannot point to unrelated records in the database.
        """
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

        # Record clusters that keep their ids come first, so that the database cannot assign those ids to others.
        needed = self._list_needed_clusters()
        clusters_with_same_id = filter(self._can_keep_cluster_id, needed)
        names = {cluster.id: add_cluster(cluster.name, cluster.id) for cluster in clusters_with_same_id}
        names |= {cluster.id: add_cluster(cluster.name) for cluster in needed if cluster.id not in names}
        placeholders = {old: add_cluster(f"missing_{old}") for old in sorted(dangling_cluster_ids - names.keys())}
        # This record cluster stores the mapping from the file's record ids to the new ones.
        mapping_name = "" if self._options.delete_rid_mapping else add_cluster(MAPPING_CLUSTER)
        # The hidden record clusters have no class, so the nodes can only tell from a name that they contain users.
        owners = self._survey.build_schema().owners
        loads_users = any(to_lower_case(owners[old].name) in self._security_names for old in names.keys() & owners)
        needs_marker = loads_users and not any(map(is_security_cluster_name, names.values()))
        security_marker = add_cluster("ouser") if needs_marker else ""
        return MergeClusters(definitions, names, placeholders, mapping_name, security_marker)

    def check_schema_changes(self) -> None:
        """Simulate the merge's schema changes locally, to catch the errors that depend only on the definitions.

        Raises:
            InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error that the cluster would return.
        """
        next_ids = {"next_cluster": self._max_cluster_id + 1, "next_index": 1}
        clusters = self.plan_hidden_clusters()
        staged = change_schema(self._target, clusters.build_changes(), budget=None, **next_ids).message
        plan = self.build_plan(clusters, clusters.find_hidden_ids(staged))
        published = change_schema(staged, self.build_publish_changes(clusters, plan), budget=None, **next_ids).message
        check_definition_size(CompiledSchema(published))

    def build_plan(self, clusters: MergeClusters, ids_by_name: Mapping[str, int]) -> ImportPlan:
        """Return the plan with the ids that the database has assigned to the record clusters."""
        names = clusters.names | clusters.placeholders
        rid_map = self._build_rid_map({old: ids_by_name[name] for old, name in names.items()})
        mapping_cluster = ids_by_name.get(clusters.mapping_name)
        return ImportPlan(self._survey, self._options, rid_map, renamed_clusters=names, mapping_cluster=mapping_cluster)

    def build_publish_changes(self, clusters: MergeClusters, plan: ImportPlan) -> list[SchemaChange]:
        """Return the changes that publish the record clusters, with the new classes, properties and indexes."""
        empty_names = filter(None, [*clusters.placeholders.values(), clusters.security_marker])
        changes = [SchemaChange(drop_cluster=name) for name in empty_names]
        changes += [SchemaChange(publish_cluster=name) for name in clusters.published_names]
        changes += [SchemaChange(create_class=plan.remap_class_clusters(new_class)) for new_class in self._new_classes]
        changes += self._extend_existing_classes(clusters)
        if plan.mapping_cluster is not None:
            changes += self._build_rid_mapping_changes(clusters.mapping_name, plan.mapping_cluster)
        changes += [SchemaChange(create_index=index) for index in self._new_indexes]
        sections = sorted(self._merge_preserved_sections(plan).items())
        return changes + [SchemaChange(preserve=PreserveSection(section=name, json=text)) for name, text in sections]

    def _extend_existing_classes(self, clusters: MergeClusters) -> Iterator[SchemaChange]:
        """Yield the changes that add the file's record clusters and new properties to classes that already exist."""
        owners = self._survey.build_schema().owners
        for cluster_id, name in clusters.names.items():
            owner = owners.get(cluster_id)
            if owner and self._existing.find_class(owner.name):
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
        """Return the preserved sections that the merge must write to the database, as JSON by section name.

        A preserved section is a part of an export that Quiesce stores only to export it again. If both sides have a
        section, lists are concatenated and index definitions are combined, with the database taking precedence. Any
        other section that the database already has stays unchanged.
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
        # The file's `info` and time zone describe the source database, not the target.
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
