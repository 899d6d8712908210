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

from quiesce.constraints import Constraint, check, compile_constraints
from quiesce.errors import ConstraintViolated, InvalidDocument, MergeConflict, QuiesceError
from quiesce.orientdb.import_check import ClusterIndexes, indexes_by_cluster
from quiesce.orientdb.import_plan import (
    MAPPING_CLASS,
    MAPPING_CLUSTER,
    MAPPING_INDEX,
    ImportClient,
    ImportPlan,
    mapping_class,
    mapping_index,
    mapping_records,
    with_unknown_clusters,
)
from quiesce.orientdb.options import ImportOptions
from quiesce.orientdb.record_ids import FIRST_NEW_CLUSTER, RidMap
from quiesce.orientdb.record_text import ExportedRecord
from quiesce.orientdb.sections import lineage, with_clusters
from quiesce.orientdb.survey import ExportSurvey
from quiesce.records.body import Reader, class_of, reader
from quiesce.schema_changes import change_schema, check_size
from quiesce.unicode import lower_case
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

SHOWN = 5
# One log entry adds all records to the indexes. For some million records, this takes about a minute.
PUBLISH_TIMEOUT_S = 600.0


def has_unfinished_merge(target: Database) -> bool:
    """Whether a merge into the database is running or was interrupted."""
    return any(one.importing for one in target.clusters)


async def discard_merge(client: ImportClient, target: Database) -> Database:
    """Drop the hidden record clusters of an interrupted merge."""
    return await client.alter_schema(
        target.name, [SchemaChange(discard_cluster=one.name) for one in target.clusters if one.importing]
    )


@dataclass(frozen=True, slots=True)
class _ClusterRules:
    """What a merge demands of the records of a record cluster that a class owns."""

    owner: str
    # The names of the owner and its super-classes, in lower case. A scan of any of them finds the records.
    class_names: frozenset[str]
    constraints: tuple[Constraint, ...]
    # Reads the fields of the constraints. `places` has the place of each field in the result.
    read: Reader
    places: Mapping[str, int]


class DatabaseMerge:
    """A merge of a file into a database. Names of classes and record clusters are not case-sensitive."""

    def __init__(self, found: ExportSurvey, options: ImportOptions, target: Database) -> None:
        self._found = found
        self._options = options
        self._target = target
        self._classes = {lower_case(one.name): one for one in target.classes}
        self._indexes = {one.name: one for one in target.indexes}
        self._highest = max((one.id for one in target.clusters), default=-1)
        # The names of all record clusters to create, by their ids in the file. Placeholders are those without records.
        self._names: dict[int, str] = {}
        self._placeholders: list[str] = []
        self._mapping = ""
        # The ids of the created record clusters, by name.
        self._made: dict[str, int] = {}

    # --- checks before anything is created

    def check_definitions(self) -> None:
        """Check that the definitions of the file and the database are compatible.

        Harmless differences become a note: the definition of the database is kept.

        Raises:
            MergeConflict: they are not compatible. The error names the first SHOWN conflicts.
        """
        conflicts: list[str] = []
        other: list[str] = []
        for one in self._found.schema.classes:
            there = self._classes.get(lower_case(one.name))
            if there is not None:
                self._compare_class(one, there, conflicts, other)
        for index in (one.definition for one in self._found.indexes):
            known = self._indexes.get(index.name)
            if known is not None and _essence(index) != _essence(known):
                conflicts.append(f"index {index.name} is of another type, class or field")
        if conflicts:
            more = f" and {len(conflicts) - SHOWN} more" if len(conflicts) > SHOWN else ""
            detail = "; ".join(conflicts[:SHOWN]) + more
            raise MergeConflict(file=self._found.path, database=self._target.name, detail=detail)
        if other:
            self._found.notes.append(f"defined otherwise in the database, which stays as it is: {', '.join(other)}")

    def _compare_class(
        self, one: ClassDefinition, there: ClassDefinition, conflicts: list[str], other: list[str]
    ) -> None:
        records = sum(self._found.counts.get(cluster, 0) for cluster in one.cluster_ids)
        if there.abstract and records:
            conflicts.append(f"class {there.name} is abstract there, and the file has {records} records of it")
        if one.name in self._found.undefined_classes:
            return
        if sorted(map(lower_case, one.super_classes)) != sorted(map(lower_case, there.super_classes)):
            other.append(f"the super-classes of {there.name}")
        known = {prop.name: prop for prop in there.properties}
        for prop in one.properties:
            if prop.name not in known:
                continue
            if known[prop.name].type.upper() != prop.type.upper():
                conflicts.append(
                    f"{there.name}.{prop.name} is {known[prop.name].type} there and {prop.type} in the file"
                )
            elif known[prop.name] != prop:
                other.append(f"{there.name}.{prop.name}")

    def keys(self) -> dict[int, ClusterIndexes]:
        """Return the indexes that the file's records will be in, by the file's cluster id."""
        classes = {name: with_clusters(one, []) for name, one in self._classes.items()}
        for one in self._found.schema.classes:
            classes[lower_case(one.name)] = with_clusters(self._classes.get(lower_case(one.name), one), one.cluster_ids)
        return indexes_by_cluster(classes.values(), [*self._target.indexes, *self._new_indexes()])

    def check_record(self, record: ExportedRecord) -> None:
        """Check that a record will be in the class that it names, and that it meets the constraints that apply.

        Raises:
            InvalidDocument: scans and indexes of its class would not find the record, or it violates a constraint.
        """
        name, rules = record.class_name, self._rules.get(record.cluster)
        # A class that only the file has is copied as it is, even if some of its records are in other record clusters.
        if not name or lower_case(name) in self._copied_classes:
            return
        where = f"record {record.rid}"
        if rules is None or lower_case(name) not in rules.class_names:
            owner = "has records of several classes, or of none" if rules is None else f"belongs to `{rules.owner}`"
            raise InvalidDocument(
                where=where,
                detail=f"its @class is `{name}`, but record cluster {record.cluster} of the file {owner}; "
                "a record without @rid goes to its class",
            )
        if rules.constraints:
            class_of(record.body, where)
            try:
                check(rules.constraints, rules.read(record.body)[1], rules.places)
            except ConstraintViolated as error:
                detail = "property `{property}` of class `{class_name}`: {detail}".format_map(error.fields)
                raise InvalidDocument(where=where, detail=detail) from None

    @cached_property
    def _copied_classes(self) -> frozenset[str]:
        """The classes that the file defines and the database lacks, in lower case."""
        return frozenset(
            lower_case(one.name) for one in self._new_classes() if one.name not in self._found.undefined_classes
        )

    @cached_property
    def _rules(self) -> dict[int, _ClusterRules]:
        """The rules by the file's cluster id."""
        classes = {lower_case(one.name): one for one in self._found.schema.classes} | self._classes
        rules: dict[int, _ClusterRules] = {}
        for owner in self._found.schema.classes:
            ancestors = lineage(owner.name, classes)
            # A file with a schema has the records of a database, which may be older than its constraints.
            constraints = compile_constraints(ancestors) if owner.name in self._found.undefined_classes else ()
            places = {constraint.name: place for place, constraint in enumerate(constraints)}
            names = frozenset(lower_case(one.name) for one in ancestors)
            rules |= dict.fromkeys(
                owner.cluster_ids, _ClusterRules(owner.name, names, constraints, reader(list(places)), places)
            )
        return rules

    def unique_indexes(self) -> frozenset[str]:
        """Return the unique indexes of the database."""
        return frozenset(
            one.name for one in self._target.indexes if one.maintained and one.type.upper().startswith("UNIQUE")
        )

    def _new_indexes(self) -> list[IndexDefinition]:
        return [one.definition for one in self._found.indexes if one.definition.name not in self._indexes]

    def _new_classes(self) -> list[ClassDefinition]:
        return [one for one in self._found.schema.classes if lower_case(one.name) not in self._classes]

    def _needed(self) -> list[RecordCluster]:
        """Return the record clusters of the file to create: each one that has records or belongs to a new class."""
        owned = {cluster for one in self._new_classes() for cluster in one.cluster_ids}
        counts = self._found.counts
        return [one for one in self._found.clusters if counts.get(one.id) or one.id in owned]

    def _keeps_id(self, one: RecordCluster) -> bool:
        """Whether a record cluster of the file keeps its id: the option says so, and the database never had the id."""
        return self._options.preserve_cluster_ids and self._highest < one.id < FIRST_NEW_CLUSTER

    def predicted(self) -> ImportPlan:
        """Return a plan with the ids that the database will probably assign."""
        clusters = {one.id: one.id for one in self._needed() if self._keeps_id(one)}
        following = max([*clusters, self._highest]) + 1
        moved = [one.id for one in self._needed() if one.id not in clusters]
        clusters |= {old: number for number, old in enumerate(moved, following)}
        return ImportPlan(self._found, self._options, self._map(clusters))

    def _map(self, clusters: Mapping[int, int]) -> RidMap:
        # Record clusters that are not created need new ids, too: the database may use their ids for other record
        # clusters.
        taken = {one.id for one in self._target.clusters}
        rest = dict.fromkeys((one.id for one in self._found.clusters), 0)
        moved = RidMap(self._found.rids, clusters, dense=not self._options.preserve_rids)
        return with_unknown_clusters(moved, rest, taken)

    # --- create and fill

    def hidden_clusters(self, reach: Mapping[int, int]) -> list[RecordCluster]:
        """Return the record clusters to create.

        Record clusters that only dangling links name are created as placeholders. They reserve an id, and are dropped
        at the end.
        """
        # An earlier call may have named record clusters whose records were all skipped since.
        self._names, self._placeholders = {}, []
        taken = {lower_case(one.name) for one in self._target.clusters}
        clusters = []

        def add(name: str, wish: int) -> str:
            free, number = name, 0
            while lower_case(free) in taken:
                number += 1
                free = f"{name}_{number}"
            taken.add(lower_case(free))
            clusters.append(RecordCluster(name=free, id=wish, importing=True))
            return free

        # First create those that keep their ids. Otherwise, the database could assign such an id to another one.
        for one in sorted(self._needed(), key=lambda one: (not self._keeps_id(one), one.id)):
            self._names[one.id] = add(one.name, one.id if self._keeps_id(one) else 0)
        for cluster in sorted(reach.keys() - self._names.keys()):
            self._names[cluster] = add(f"missing_{cluster}", 0)
            self._placeholders.append(self._names[cluster])
        if not self._options.delete_rid_mapping:
            self._mapping = add(MAPPING_CLUSTER, 0)
        return clusters

    def check_changes(self) -> None:
        """Check that the cluster would accept the changes, as far as they depend on definitions.

        Raises:
            InvalidSchemaChange, UnknownClass, DefinitionTooLarge: the error of the cluster.
        """
        ids = {"next_cluster": self._highest + 1, "next_index": 1}
        clusters = [SchemaChange(create_cluster=one) for one in self.hidden_clusters({})]
        made = change_schema(self._target, clusters, **ids).message
        check_size(change_schema(made, self._changes(self._with_ids_of(made)), **ids).message)

    async def make(self, client: ImportClient, clusters: list[RecordCluster]) -> ImportPlan:
        """Create the record clusters. Return the plan with the ids that the database assigned."""
        self._made = {one.name: -1 for one in clusters}
        try:
            database = await client.alter_schema(
                self._target.name, [SchemaChange(create_cluster=one) for one in clusters]
            )
        except QuiesceError:
            # Perhaps only the answer was lost.
            database = await client.database(self._target.name)
            if not self._made.keys() <= {one.name for one in database.clusters if one.importing}:
                raise
        return self._with_ids_of(database)

    def _with_ids_of(self, database: Database) -> ImportPlan:
        """Return the plan with the ids that the created record clusters have in this definition."""
        created = {*self._names.values(), self._mapping}
        self._made = {one.name: one.id for one in database.clusters if one.importing and one.name in created}
        moved = self._map({old: self._made[name] for old, name in self._names.items()})
        return ImportPlan(self._found, self._options, moved, dict(self._names))

    def mapping_records(self, plan: ImportPlan) -> Iterable[ExportedRecord]:
        """Return the records that map old ids to new ones, or none if the options omit them."""
        if not self._mapping:
            return ()
        return mapping_records(self._found, plan.map, self._made[self._mapping])

    def expected(self, plan: ImportPlan) -> dict[int, int]:
        """Return the expected number of records in each record cluster, by its id."""
        counts = {self._made[name]: self._found.counts.get(old, 0) for old, name in self._names.items()}
        if self._mapping:
            counts[self._made[self._mapping]] = sum(1 for _ in self.mapping_records(plan))
        return counts

    async def publish(self, client: ImportClient, plan: ImportPlan, reserved: list[SchemaChange]) -> None:
        """Publish all changes at once.

        Raises:
            DuplicateKey: a key was written to the database in the meantime. Nothing has changed.
        """
        await client.alter_schema(self._target.name, [*self._changes(plan), *reserved], timeout_s=PUBLISH_TIMEOUT_S)

    async def is_published(self, client: ImportClient, plan: ImportPlan) -> bool:
        """Return whether clients can see the records of this merge."""
        database = await client.database(self._target.name)
        if any(one.importing for one in database.clusters if one.name in self._made):
            return False
        return {one.id for one in database.clusters} >= set(self.expected(plan)) - self._placeholder_ids()

    def _placeholder_ids(self) -> set[int]:
        return {self._made[name] for name in self._placeholders}

    def _changes(self, plan: ImportPlan) -> list[SchemaChange]:
        changes = [SchemaChange(drop_cluster=name) for name in self._placeholders]
        served = [name for name in self._made if name not in self._placeholders]
        changes += [SchemaChange(publish_cluster=name) for name in served]
        changes += [SchemaChange(create_class=plan.class_definition(one)) for one in self._new_classes()]
        owners = {cluster: one for one in self._found.schema.classes for cluster in one.cluster_ids}
        for cluster, name in self._names.items():
            owner = owners.get(cluster)
            if owner is not None and lower_case(owner.name) in self._classes and name not in self._placeholders:
                changes.append(SchemaChange(add_cluster=AddRecordCluster(class_name=owner.name, cluster=name)))
        for one in self._found.schema.classes:
            there = self._classes.get(lower_case(one.name))
            known = {prop.name for prop in there.properties} if there is not None else set()
            if there is not None:
                changes += [
                    SchemaChange(create_property=CreateProperty(class_name=there.name, property=prop))
                    for prop in one.properties
                    if prop.name not in known
                ]
        if self._mapping:
            changes += self._mapping_changes()
        changes += [SchemaChange(create_index=one) for one in self._new_indexes()]
        return changes + [
            SchemaChange(preserve=PreserveSection(section=section, json=text))
            for section, text in sorted(self._preserved(plan).items())
        ]

    def _mapping_changes(self) -> list[SchemaChange]:
        if lower_case(MAPPING_CLASS) in self._classes:
            changes = [SchemaChange(add_cluster=AddRecordCluster(class_name=MAPPING_CLASS, cluster=self._mapping))]
        else:
            changes = [SchemaChange(create_class=mapping_class(self._made[self._mapping]))]
        return changes if MAPPING_INDEX in self._indexes else [*changes, SchemaChange(create_index=mapping_index())]

    def _preserved(self, plan: ImportPlan) -> dict[str, bytes]:
        """Return the sections that Quiesce only stores.

        Lists and tables contain the entries of the database and of the file. Other sections stay as they are in the
        database.
        """
        there = dict(self._target.preserved)
        kept = {}
        for section, text in plan.preserved().items():
            if section not in there:
                kept[section] = text
            elif section in {"brokenRids", "flatRecords", "manualIndexes"}:
                kept[section] = msgspec.json.encode([*_list(there[section]), *_list(text)])
            elif section == "indexes":
                both = _table(text) | _table(there[section])
                kept[section] = msgspec.json.encode(both)
        # The file's `info` does not describe a database that existed before.
        kept.pop("info", None)
        return kept

    async def drop(self, client: ImportClient) -> None:
        """Drop the record clusters that this merge created, and no others."""
        database = await client.database(self._target.name)
        mine = [one.name for one in database.clusters if one.importing and self._made.get(one.name, -2) in (-1, one.id)]
        if mine:
            await client.alter_schema(self._target.name, [SchemaChange(discard_cluster=name) for name in mine])


def _essence(index: IndexDefinition) -> tuple[object, ...]:
    kind = index.type.upper().removesuffix("_HASH_INDEX")
    return kind, lower_case(index.class_name), tuple((field.name, field.by) for field in index.fields)


def _list(text: bytes) -> list[msgspec.Raw]:
    return msgspec.json.decode(text, type=list[msgspec.Raw])


def _table(text: bytes) -> dict[str, msgspec.Raw]:
    return msgspec.json.decode(text, type=dict[str, msgspec.Raw])
