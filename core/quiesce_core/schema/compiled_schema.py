"""A database schema compiled for the write path: for each class, the constraints to check and the indexes to update.

A compiled schema is immutable, so a schema change creates a new one (see quiesce_core.schema.changes). The new one
reuses the parts and the plans of its predecessor that the change does not affect. Class names are case-insensitive.
"""

import hashlib
from collections.abc import Mapping, Set
from dataclasses import dataclass, field
from typing import NamedTuple, override

from quiesce.caching import cached_attribute
from quiesce.constraints import Constraint
from quiesce.errors import EngineCluster
from quiesce.indexing import IndexPlan, check_usable, plan_index
from quiesce.records.schema import Schema, group_subclasses
from quiesce.records.types import EDGE_FIELD_PREFIXES, ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, DatabaseState, IndexDefinition, VersionFloor
from quiesce_core.schema.bodies import FieldReader, make_field_reader
from quiesce_core.schema.constraints import UnsupportedPattern, compile_constraints, list_unsupported_patterns
from quiesce_core.schema.inheritance import collect_ancestors
from quiesce_core.schema.parts import ClassPart, DefinitionParts, IndexPart
from quiesce_core.schema.security import NOTHING_CLOSED, SECURITY_BASE_CLASSES, SecurityClasses, find_security_classes
from quiesce_core.schema.write_budget import ClassPrices

IMPORTING = DatabaseState.DATABASE_STATE_IMPORTING
# The `@fieldTypes` code of each property type that can hold a vertex's edges.
_LINK_TYPE_CODES = {"LINK": ord("x"), "LINKLIST": ord("z"), "LINKSET": ord("n"), "LINKBAG": ord("g")}


@dataclass(frozen=True, slots=True)
class ClassPlan:
    """The checks and index updates for writes into a class."""

    name: str
    abstract: bool
    default_cluster: int | None
    clusters: frozenset[int]
    indexes: tuple[IndexPlan, ...]
    constraints: tuple[Constraint, ...]
    # Reads the fields that indexes and constraints use, or None if they use none. Collections that are not indexed
    # may be left undecoded.
    read_fields: FieldReader | None
    # These are separate from `constraints`, because below level 6 they must not change the path or price of a write.
    unsupported_patterns: tuple[UnsupportedPattern, ...]
    # Reads the field of each unsupported pattern, or None if there are none.
    read_unchecked_fields: FieldReader | None
    prices: ClassPrices
    is_vertex: bool
    # For an edge class: the fields that list its edges in the source and target vertex, such as
    # ("out_Knows", "in_Knows"). Empty for other classes.
    vertex_fields: tuple[str, ...]
    # For a vertex class: the type codes of the properties that can list edges, by name.
    link_types: dict[str, int]
    # Whether an index or a constraint uses a field that is named like an edge field.
    checks_edge_fields: bool
    # The index of each field in the values that `read_fields` returns.
    field_positions: dict[str, int] = field(default_factory=dict)

    @property
    def is_in_graph(self) -> bool:
        """Whether the records of the class are vertices or edges."""
        return self.is_vertex or bool(self.vertex_fields)


class _PlanSource(NamedTuple):
    """All that a `ClassPlan` depends on, so a plan stays valid for as long as its source is equal."""

    database_id: int
    importing: bool
    # The encoded class, followed by its superclasses.
    lineage: tuple[bytes, ...]
    # The encoded indexes that a write to the class updates, ordered by id.
    indexes: tuple[bytes, ...]


class _SourcedPlan(NamedTuple):
    source: _PlanSource
    plan: ClassPlan


class CompiledSchema(Schema):
    """A schema with the plans for writes: which constraints to check, and which indexes to update.

    `previous` is an earlier version of the schema. It only saves work: the result is the same with any, or with none.
    """

    def __init__(self, definition: Database, previous: CompiledSchema | None = None) -> None:
        super().__init__(definition)
        self.importing: bool = definition.state == IMPORTING
        self.clusters_closed_by_undo = frozenset(definition.unfinished_undo.closed_clusters)
        # Plans by class name, built on first use.
        self._plans: dict[str, ClassPlan] = {}
        self._cluster_plans: dict[int, ClassPlan | None] = {}
        # By lower-case class name: the plan that was built last, possibly for an earlier version of the schema.
        self._latest_plans: dict[str, _SourcedPlan] = {}
        if previous is not None:
            self._reuse(previous)

    def _reuse(self, previous: CompiledSchema) -> None:
        # This cannot wait for the first use, because a reference to `previous` would keep all versions in memory.
        self.parts = DefinitionParts(self.definition, previous.parts)
        # Copied first, because other threads may be adding plans.
        self._latest_plans = previous._latest_plans.copy()
        for lower_name in self._latest_plans.keys() - self.class_parts.keys():
            del self._latest_plans[lower_name]

    @cached_attribute
    def parts(self) -> DefinitionParts:
        """The compiled record clusters, classes and indexes."""
        return DefinitionParts(self.definition)

    @cached_attribute
    def class_parts(self) -> dict[str, ClassPart]:
        """The compiled classes by lower-case name."""
        return {part.lower_name: part for part in self.parts.classes}

    @cached_attribute
    def classes(self) -> dict[str, ClassDefinition]:
        """Like `Schema.classes`, but faster."""
        return dict(zip([part.lower_name for part in self.parts.classes], self.definition.classes[:], strict=True))

    @cached_attribute
    def subclasses(self) -> dict[str, list[str]]:
        """Like `Schema.subclasses`, but faster."""
        return group_subclasses(self.class_parts)

    @cached_attribute
    def owners(self) -> dict[int, ClassDefinition]:
        """Like `Schema.owners`, but faster."""
        classes = zip(self.parts.classes, self.definition.classes[:], strict=True)
        return {cluster: owner for part, owner in classes for cluster in part.cluster_ids}

    @override
    def list_cluster_ids(self, class_name: str) -> list[int]:
        names = {to_lower_case(class_name)} & self.class_parts.keys()
        names |= self.collect_descendants(names)
        return sorted({cluster for name in names for cluster in self.class_parts[name].cluster_ids})

    @override
    def encode_value_rules(self) -> tuple[str, str]:
        classes = ", ".join([part.value_rules for part in self.parts.classes])
        indexes = ", ".join([part.value_rules for part in self.parts.indexes])
        return f"[{classes}]", f"[{indexes}]"

    @cached_attribute
    def size(self) -> int:
        """The size of the definition in bytes, including its regular expressions."""
        return self.parts.measure_bytes()

    @cached_attribute
    def price(self) -> int:
        """The work that every schema change is charged just because of the size of the definition."""
        return self.parts.compute_price()

    @cached_attribute
    def digest(self) -> bytes:
        """A hash of the definition, which includes the id of the database. It is never stored."""
        return hashlib.sha256(self.parts.encoded).digest()

    @cached_attribute
    def declared_class_names(self) -> frozenset[str]:
        """The names of the classes, in the capitalization in which they were declared."""
        return frozenset(part.name for part in self.parts.classes)

    @cached_attribute
    def security(self) -> SecurityClasses:
        """OrientDB's security classes, which only administrators may use."""
        has_classes = not self.class_parts.keys().isdisjoint(SECURITY_BASE_CLASSES)
        if has_classes or any(part.has_security_name for part in self.parts.clusters):
            return find_security_classes(self)
        return NOTHING_CLOSED

    @cached_attribute
    def version_floors(self) -> Mapping[int, VersionFloor]:
        """The definition's version floors by record cluster id. Every write needs them, and protobuf maps are slow."""
        return dict(self.definition.version_floors)

    @cached_attribute
    def cluster_labels(self) -> dict[int, tuple[str, bool]]:
        """For each record cluster id: the owning class's name ("" if none), and whether an import is filling it."""
        names = {cluster: part.name for part in self.parts.classes for cluster in part.cluster_ids}
        return {part.id: (names.get(part.id, ""), self.importing or part.importing) for part in self.parts.clusters}

    @cached_attribute
    def engine_clusters(self) -> frozenset[int]:
        """The ids of OrientDB's internal record clusters, whose records are never exported or imported."""
        return frozenset(part.id for part in self.parts.clusters if part.lower_name in ENGINE_CLUSTERS)

    @cached_attribute
    def building_indexes(self) -> list[IndexDefinition]:
        """The indexes that are being built."""
        parts = enumerate(self.parts.indexes)
        return [self.definition.indexes[i] for i, part in parts if part.is_updated_by_writes and not part.is_maintained]

    @cached_attribute
    def dictionary_prefixes(self) -> frozenset[bytes]:
        """The key prefixes of the DICTIONARY indexes that writes update."""
        positions = [i for i, part in enumerate(self.parts.indexes) if part.is_updated_by_writes and part.is_dictionary]
        return frozenset(plan_index(self.id, self.definition.indexes[i]).prefix for i in positions)

    @cached_attribute
    def _updated_indexes(self) -> dict[str, list[IndexPart]]:
        """The indexes that writes update, by the lower-case name of their class."""
        indexes: dict[str, list[IndexPart]] = {}
        for part in self.parts.indexes:
            if part.is_updated_by_writes:
                indexes.setdefault(part.lower_class_name, []).append(part)
        return indexes

    def list_changed_classes(self, other: CompiledSchema) -> list[ClassDefinition]:
        """Return the classes that `other` lacks, or defines differently."""
        return [self.definition.classes[i] for i in self.parts.classes.find_changed(other.parts.classes)]

    def list_changed_indexes(self, other: CompiledSchema) -> list[IndexDefinition]:
        """Return the indexes that `other` lacks, or defines differently."""
        return [self.definition.indexes[i] for i in self.parts.indexes.find_changed(other.parts.indexes)]

    def find_affected_clusters(self, other: CompiledSchema) -> set[int]:
        """Return the record clusters of the changed classes, the classes of changed indexes, and their subclasses."""
        names = {to_lower_case(definition.name) for definition in self.list_changed_classes(other)}
        names |= {to_lower_case(index.class_name) for index in self.list_changed_indexes(other)}
        names |= self.collect_descendants(names)
        return {cluster for name in names & self.class_parts.keys() for cluster in self.class_parts[name].cluster_ids}

    def group_clusters_by_indexed_class(self, clusters: Set[int]) -> dict[str, set[int]]:
        """Map the lower-case name of each indexed class to the subset of `clusters` that its indexes cover, if any."""
        owners = {
            cluster: part.lower_name
            for part in self.parts.classes
            for cluster in part.cluster_ids
            if cluster in clusters
        }
        ancestors = collect_ancestors(self.class_parts, owners.values())
        indexed_names = {part.lower_class_name for part in self.parts.indexes if part.is_updated_by_writes}
        groups: dict[str, set[int]] = {}
        for cluster, owner in owners.items():
            for name in indexed_names & {owner, *ancestors[owner]}:
                groups.setdefault(name, set()).add(cluster)
        return groups

    def is_cluster_importing(self, cluster: int) -> bool:
        """Whether an import is filling a record cluster.

        If so, written records keep their given positions and versions, and are not yet visible to readers.
        """
        record_cluster = self.clusters.get(cluster)
        return self.importing or (record_cluster is not None and record_cluster.importing)

    def check_cluster_exportable(self, cluster: int) -> None:
        """Check that exports and imports include the records of a record cluster.

        Raises:
            EngineCluster: it is one of OrientDB's internal record clusters.
        """
        if cluster in self.engine_clusters:
            raise EngineCluster(cluster=cluster, name=self.clusters[cluster].name, database=self.name)

    def get_queryable_index(self, name: str, closed: SecurityClasses = NOTHING_CLOSED) -> IndexDefinition:
        """Return an index that can be queried.

        Raises:
            SecurityClassClosed: it is an index of a class in `closed`.
            UnknownIndex: there is no index with that name.
            IndexNotBuilt: the index is being built, or its build failed.
            IndexNotMaintained: only the definition of the index is kept.
        """
        definition = self.get_index(name)
        closed.check_class(definition.class_name)
        check_usable(closed.hide_build_values(definition))
        return definition

    def get_class_plan(self, class_name: str) -> ClassPlan:
        """Return the plan for writes into a class. Plans are cached.

        Raises:
            UnknownClass: there is no class with that name.
        """
        plan = self._plans.get(class_name)
        if plan is None:
            # Cache only under the declared name, because requests could use countless other capitalizations.
            name = self.get_class(class_name).name
            plan = self._plans.get(name)
            if plan is None:
                plan = self._plans[name] = self._compile_or_reuse_plan(name)
        return plan

    def get_cluster_plan(self, cluster: int) -> ClassPlan | None:
        """Return the plan for writes into a record cluster, or None if no class owns it.

        The record cluster alone determines the indexes of a record, and whether a scan of a class finds it.

        Raises:
            UnknownRecordCluster: there is no record cluster with that id.
        """
        try:
            return self._cluster_plans[cluster]
        except KeyError:
            # Raises if the record cluster does not exist.
            self.get_cluster(cluster)
            owner = self.owners.get(cluster)
            plan = None if owner is None else self.get_class_plan(owner.name)
            self._cluster_plans[cluster] = plan
            return plan

    def _compile_or_reuse_plan(self, name: str) -> ClassPlan:
        lower_names = [to_lower_case(ancestor.name) for ancestor in self.list_class_and_superclasses(name)]
        indexes = [index for lower_name in lower_names for index in self._updated_indexes.get(lower_name, ())]
        source = _PlanSource(
            database_id=self.id,
            importing=self.importing,
            lineage=tuple(self.class_parts[lower_name].encoded for lower_name in lower_names),
            indexes=tuple(index.encoded for index in sorted(indexes, key=lambda index: index.id)),
        )
        latest = self._latest_plans.get(lower_names[0])
        if latest is None or latest.source != source:
            latest = self._latest_plans[lower_names[0]] = _SourcedPlan(source, _build_class_plan(source))
        return latest.plan


def _build_class_plan(source: _PlanSource) -> ClassPlan:
    """Compile what a write to a class needs: its own and inherited indexes and constraints, and its graph role.

    A database that is being imported has no constraints.
    """
    lineage = list(map(ClassDefinition.FromString, source.lineage))
    definition = lineage[0]
    class_names = {to_lower_case(ancestor.name) for ancestor in lineage}
    index_definitions = list(map(IndexDefinition.FromString, source.indexes))
    indexes = tuple(plan_index(source.database_id, index) for index in index_definitions)
    definition_bytes = sum(part.ByteSize() for part in (*lineage, *index_definitions))
    constraints = () if source.importing else compile_constraints(lineage)
    unsupported_patterns = () if source.importing else list_unsupported_patterns(lineage)
    unchecked_names = [pattern.name for pattern in unsupported_patterns]

    # Indexes and constraints share one field reader. Only indexed fields need their collection items decoded.
    indexed_names = [name for index in indexes for name in index.names]
    field_names = indexed_names + [constraint.name for constraint in constraints]
    field_positions = {name: position for position, name in enumerate(dict.fromkeys(field_names))}
    opaque_names = field_positions.keys() - indexed_names

    # As in OrientDB, vertex classes inherit from V, and edge classes from E.
    is_vertex = "v" in class_names
    is_edge = "e" in class_names
    # A vertex lists its edges in `out_<class>` and `in_<class>`, or in just `out_` and `in_` for the class E.
    edge_label = "" if definition.name == "E" else definition.name
    # The types of the edge fields that a vertex class declares as properties.
    link_types = {
        constraint.name: _LINK_TYPE_CODES[constraint.type]
        for constraint in constraints
        if is_vertex and constraint.name.startswith(EDGE_FIELD_PREFIXES) and constraint.type in _LINK_TYPE_CODES
    }

    return ClassPlan(
        name=definition.name,
        abstract=definition.abstract,
        default_cluster=definition.default_cluster_id if definition.HasField("default_cluster_id") else None,
        clusters=frozenset(definition.cluster_ids),
        indexes=indexes,
        constraints=constraints,
        read_fields=make_field_reader(list(field_positions), opaque_names) if field_positions else None,
        unsupported_patterns=unsupported_patterns,
        read_unchecked_fields=make_field_reader(unchecked_names, set(unchecked_names)) if unchecked_names else None,
        prices=ClassPrices(definition_bytes, indexes, constraints, field_positions),
        is_vertex=is_vertex,
        vertex_fields=(f"out_{edge_label}", f"in_{edge_label}") if is_edge else (),
        link_types=link_types,
        checks_edge_fields=any(name.startswith(EDGE_FIELD_PREFIXES) for name in field_positions),
        field_positions=field_positions,
    )
