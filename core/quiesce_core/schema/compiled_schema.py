"""A database schema compiled for the write path: for each class, the constraints to check and the indexes to update.

A compiled schema is immutable, so a schema change creates a new one (see quiesce_core.schema.changes). Class names are
case-insensitive.
"""

import hashlib
from collections.abc import Mapping, Set
from dataclasses import dataclass, field

from quiesce.caching import cached_attribute
from quiesce.errors import EngineCluster
from quiesce.indexing import IndexPlan, check_usable, is_updated_by_writes, plan_index
from quiesce.records.schema import Schema
from quiesce.records.types import EDGE_FIELD_PREFIXES, ENGINE_CLUSTERS
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, DatabaseState, IndexDefinition, VersionFloor
from quiesce_core.schema.bodies import FieldReader, make_field_reader
from quiesce_core.schema.changes import collect_ancestors, measure_definition_bytes
from quiesce_core.schema.constraints import (
    Constraint,
    UnsupportedPattern,
    compile_constraints,
    list_unsupported_patterns,
)
from quiesce_core.schema.security import NOTHING_CLOSED, SecurityClasses, find_security_classes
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


class CompiledSchema(Schema):
    """A schema with the plans for writes: which constraints to check, and which indexes to update."""

    def __init__(self, definition: Database) -> None:
        super().__init__(definition)
        self.importing: bool = definition.state == IMPORTING
        self.clusters_closed_by_undo = frozenset(definition.unfinished_undo.closed_clusters)
        # Plans by class name, built on first use.
        self._plans: dict[str, ClassPlan] = {}
        self._cluster_plans: dict[int, ClassPlan | None] = {}

    @cached_attribute
    def size(self) -> int:
        """The size of the definition in bytes, including its regular expressions."""
        return measure_definition_bytes(self.definition)

    @cached_attribute
    def digest(self) -> bytes:
        """A hash of the definition, which includes the id of the database. It is never stored."""
        return hashlib.sha256(self.definition.SerializeToString(deterministic=True)).digest()

    @cached_attribute
    def declared_class_names(self) -> frozenset[str]:
        """The names of the classes, in the capitalization in which they were declared."""
        return frozenset(definition.name for definition in self.classes.values())

    @cached_attribute
    def security(self) -> SecurityClasses:
        """OrientDB's security classes, which only administrators may use."""
        return find_security_classes(self)

    @cached_attribute
    def version_floors(self) -> Mapping[int, VersionFloor]:
        """The definition's version floors by record cluster id. Every write needs them, and protobuf maps are slow."""
        return dict(self.definition.version_floors)

    @cached_attribute
    def cluster_labels(self) -> dict[int, tuple[str, bool]]:
        """For each record cluster id: the owning class's name ("" if none), and whether an import is filling it."""
        names = {cluster: definition.name for cluster, definition in self.owners.items()}
        return {cluster: (names.get(cluster, ""), self.is_cluster_importing(cluster)) for cluster in self.clusters}

    @cached_attribute
    def engine_clusters(self) -> frozenset[int]:
        """The ids of OrientDB's internal record clusters, whose records are never exported or imported."""
        return frozenset(
            cluster.id for cluster in self.definition.clusters if to_lower_case(cluster.name) in ENGINE_CLUSTERS
        )

    @cached_attribute
    def building_indexes(self) -> list[IndexDefinition]:
        """The indexes that are being built."""
        return [index for index in self.definition.indexes if is_updated_by_writes(index) and not index.maintained]

    @cached_attribute
    def dictionary_prefixes(self) -> frozenset[bytes]:
        """The key prefixes of the DICTIONARY indexes that writes update."""
        plans = (plan_index(self.id, index) for index in self.definition.indexes if is_updated_by_writes(index))
        return frozenset(plan.prefix for plan in plans if plan.replaces_duplicates)

    @cached_attribute
    def _updated_indexes(self) -> dict[str, list[IndexDefinition]]:
        """The indexes that writes update, by the lower-case name of their class."""
        indexes: dict[str, list[IndexDefinition]] = {}
        for index in filter(is_updated_by_writes, self.definition.indexes):
            indexes.setdefault(to_lower_case(index.class_name), []).append(index)
        return indexes

    def group_clusters_by_indexed_class(self, clusters: Set[int]) -> dict[str, set[int]]:
        """Map the lower-case name of each indexed class to the subset of `clusters` that its indexes cover."""
        owners = {cluster: to_lower_case(self.owners[cluster].name) for cluster in clusters & self.owners.keys()}
        ancestors = collect_ancestors(self.classes, owners.values())
        groups: dict[str, set[int]] = {name: set() for name in self._updated_indexes}
        for cluster, owner in owners.items():
            for name in groups.keys() & {owner, *ancestors[owner]}:
                groups[name].add(cluster)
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
                plan = self._plans[name] = self._build_class_plan(self.list_class_and_superclasses(name))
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

    def _build_class_plan(self, lineage: list[ClassDefinition]) -> ClassPlan:
        """Compile what a write to a class needs: its own and inherited indexes and constraints, and its graph role.

        `lineage` is the class followed by its superclasses. A database that is being imported has no constraints.
        """
        definition = lineage[0]
        class_names = {to_lower_case(ancestor.name) for ancestor in lineage}
        index_definitions = [index for name in class_names for index in self._updated_indexes.get(name, ())]
        indexes = tuple(plan_index(self.id, index) for index in sorted(index_definitions, key=lambda index: index.id))
        definition_bytes = sum(part.ByteSize() for part in (*lineage, *index_definitions))
        constraints = () if self.importing else compile_constraints(lineage)
        unsupported_patterns = () if self.importing else list_unsupported_patterns(lineage)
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
