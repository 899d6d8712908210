"""Applies a list of schema changes to a copy of a database definition, either all or none, without any I/O.

The nodes use this for AlterSchema and ReplaceDefinition. Imports, recoveries and undos use it to find out whether the
nodes would reject a schema, before they write anything.
"""

import copy
import re
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from operator import attrgetter

from quiesce.constraints import PROPERTY_TYPES
from quiesce.errors import DefinitionTooLarge, InvalidDatabaseName, InvalidSchemaChange, UnknownClass
from quiesce.indexing import fill_index_field_defaults, is_updated_by_writes
from quiesce.limits import DEFINITION_BYTES
from quiesce.records.schema import Schema, collect_descendants, group_subclasses
from quiesce.records.types import ENGINE_CLUSTERS, MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.unicode import is_printable, strip_spaces, to_lower_case, to_upper_case
from quiesce.v1.databases_pb2 import (
    AddRecordCluster,
    AlterClass,
    AlterProperty,
    AlterRecordCluster,
    ClassDefinition,
    CreateProperty,
    Database,
    DatabaseState,
    DropProperty,
    IndexDefinition,
    PreserveSection,
    PropertyDefinition,
    RecordCluster,
    ReserveIds,
    SchemaChange,
)
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.constraints import find_bound_problem
from quiesce_core.schema.inheritance import find_super_class_problem
from quiesce_core.schema.parts import ClassPart, ClusterPart, IndexPart, Part, append_parts
from quiesce_core.schema.write_budget import WriteBudget

# The property attributes that determine how index keys are encoded.
KEY_ATTRIBUTES = ("type", "linked_type", "collate")
_MAINTAINED_INDEX_TYPES = ("UNIQUE", "NOTUNIQUE", "DICTIONARY")
_NAME_BYTES = 512
_DATABASE_NAME = re.compile(r"[A-Za-z0-9$_-]{1,128}")


def check_definition_size(schema: CompiledSchema) -> None:
    """Check that a definition fits into one message. Raises DefinitionTooLarge."""
    if schema.size > DEFINITION_BYTES:
        raise DefinitionTooLarge(database=schema.name, size=schema.size, unit="bytes", limit=DEFINITION_BYTES)


def change_schema(
    database: Database | CompiledSchema,
    changes: Iterable[SchemaChange],
    *,
    next_cluster: int,
    next_index: int,
    budget: WriteBudget | None = None,
) -> SchemaResult:
    """Apply changes in order to a copy of `database`, and return the new definition and its effects on the data.

    `next_cluster` and `next_index` are the next record cluster id and index id that have never been used. A caller
    that has the compiled schema should pass it, because that saves compiling it again.

    Raises:
        InvalidSchemaChange, UnknownClass: one of the changes is invalid, so none is applied.
        BatchTooLarge: the lookups that the changes need exceed the `budget`.
    """
    schema = database if isinstance(database, CompiledSchema) else CompiledSchema(database)
    editor = _SchemaEditor(schema, next_cluster, next_index, budget)
    for change in changes:
        editor.apply(change)
    return editor.finish()


def replace_definition(database: Database, target: Database, *, next_cluster: int, next_index: int) -> SchemaResult:
    """Give a copy of `database` the record clusters, classes, indexes and preserved sections of `target`.

    An undo uses this instead of a list of changes, because no such list could restore the order of properties, or
    exchange two record clusters of the same name. Records belong to record cluster ids, so a record cluster keeps its
    records if its id is in `target`. Likewise, an index keeps its entries if it keeps its id, even under another
    name. An index without an id is new. The other arguments and the result are as in `change_schema`.

    Raises:
        InvalidSchemaChange, UnknownClass: `target` is not a valid definition.
    """
    message = Database()
    message.CopyFrom(database)
    for name in ("clusters", "classes", "indexes", "preserved"):
        message.ClearField(name)
    message.preserved.update(target.preserved)

    editor = _SchemaEditor(CompiledSchema(message), next_cluster, next_index)
    # The old definitions may come from an import, and use features that ordinary clients cannot create.
    editor.importing = True
    for cluster in target.clusters:
        editor.insert_cluster(cluster)
    for definition in target.classes:
        editor.create_class(definition)
    existing_indexes = {index.id: copy.deepcopy(index) for index in database.indexes}
    for index in target.indexes:
        if index.id in existing_indexes:
            # Below cluster level 6, no undo renames an index, because older nodes would keep the name.
            existing_indexes[index.id].name = index.name
            editor.keep_index(existing_indexes.pop(index.id))
        else:
            editor.create_index(index)

    result = editor.finish()
    old_clusters = {cluster.id for cluster in database.clusters}
    result.created_clusters -= old_clusters
    result.dropped_clusters = sorted(old_clusters - editor.clusters_by_id.keys())
    result.dropped_indexes = sorted(existing_indexes)
    return result


def find_graph_moves(old: Schema, new: Schema, filled_clusters: set[int]) -> list[int]:
    """Return the record clusters for which a change of superclasses or owners could leave dangling edges.

    That happens if existing records become edges or stop being edges, or if they stop being vertices while edges exist.
    `filled_clusters` are the non-empty record clusters.
    """
    old_edges = filled_clusters.intersection(old.list_cluster_ids("E"))
    new_edges = filled_clusters.intersection(new.list_cluster_ids("E"))
    affected_clusters = old_edges ^ new_edges
    if new_edges:
        old_vertices = filled_clusters.intersection(old.list_cluster_ids("V"))
        affected_clusters |= old_vertices.difference(new.list_cluster_ids("V"))
    return sorted(affected_clusters & old.owners.keys())


def check_database_name(name: str) -> None:
    """Raise InvalidDatabaseName unless the name is 1 to 128 letters, digits, `$`, `_` or `-`."""
    if _DATABASE_NAME.fullmatch(name) is None:
        raise InvalidDatabaseName(database=name)


def build_new_database(name: str, database_id: int, *, importing: bool) -> SchemaResult:
    """Return a new database with OrientDB's built-in record clusters and classes V and E, or empty for an import.

    Raises:
        InvalidDatabaseName: the name is not valid.
    """
    check_database_name(name)
    message = Database(name=name, id=database_id)
    message.state = DatabaseState.DATABASE_STATE_IMPORTING if importing else DatabaseState.DATABASE_STATE_ONLINE
    editor = _SchemaEditor(CompiledSchema(message), next_cluster=0, next_index=1)
    if not importing:
        for cluster_id, cluster in enumerate(("internal", "index", "manindex", "default", "v", "e")):
            editor.create_cluster(RecordCluster(id=cluster_id, name=cluster))
        for cluster_id, class_name in ((4, "V"), (5, "E")):
            editor.create_class(ClassDefinition(name=class_name, cluster_ids=[cluster_id]))
    return editor.finish()


@dataclass(slots=True)
class SchemaResult:
    """The new database definition, and the data changes that the caller must make to match it."""

    message: Database
    next_cluster: int
    next_index: int
    dropped_clusters: list[int] = field(default_factory=list)
    created_clusters: set[int] = field(default_factory=set)
    dropped_indexes: list[int] = field(default_factory=list)
    created_indexes: set[int] = field(default_factory=set)
    # The lowest position for new records, by record cluster id.
    reserved: dict[int, int] = field(default_factory=dict)


class _SchemaEditor:
    """Builds the next version of a schema. `apply` dispatches to the method named after each `SchemaChange` field.

    The tables begin with the compiled parts of `schema`. A part is replaced by a message when a change needs it, so
    the parts that no change mentions are never decoded, and `finish` copies their bytes.
    """

    def __init__(
        self, schema: CompiledSchema, next_cluster: int, next_index: int, budget: WriteBudget | None = None
    ) -> None:
        parts = schema.parts
        self.budget = budget or WriteBudget(enforced=False)
        self.message = parts.copy_header()
        self.result = SchemaResult(self.message, next_cluster, next_index)
        # Record cluster ids by lower-case name.
        self.clusters = {cluster.lower_name: cluster.id for cluster in parts.clusters}
        self.clusters_by_id: dict[int, ClusterPart | RecordCluster] = {part.id: part for part in parts.clusters}
        # The classes by lower-case name.
        self.classes: dict[str, ClassPart | ClassDefinition] = dict(schema.class_parts)
        self.indexes: dict[str, IndexPart | IndexDefinition] = {part.name: part for part in parts.indexes}
        # Record clusters that an import is filling.
        self.importing_clusters = {cluster.id for cluster in parts.clusters if cluster.importing}
        # A cache of property names by class name, filled when a property is added to the class.
        self.properties: dict[str, set[str]] = {}
        # Class names by record cluster id.
        self.owners = {number: owner.name for owner in parts.classes for number in owner.cluster_ids}
        # Whether the definitions come from an export, and so may use features that are preserved but not supported.
        self.importing = self.message.state == DatabaseState.DATABASE_STATE_IMPORTING

    def build_error(self, detail: str) -> InvalidSchemaChange:
        return InvalidSchemaChange(database=self.message.name, detail=detail)

    def apply(self, change: SchemaChange) -> None:
        kind = change.WhichOneof("change")
        if kind is None:
            raise self.build_error("a change is empty, or comes from a newer version of Quiesce")
        getattr(self, kind)(getattr(change, kind))

    # --- record clusters

    def create_cluster(self, cluster: RecordCluster) -> None:
        """Add a record cluster, the container whose id is the 12 in the record id `#12:5`.

        It gets the requested `cluster.id`, or the next free id if none is requested or the id must not be reused.
        """
        name = self._validate_new_cluster_name(cluster.name)

        # Id 0 is valid only for the cluster `internal`. For any other name, 0 means that no id was given.
        is_id_requested = cluster.id > 0 or to_lower_case(name) == "internal"
        # `importing` marks a record cluster that is being loaded into an existing database. It must not get an id that
        # was ever used there, even if it is free now, because old links would then point to the new records.
        would_reuse_id = cluster.importing and cluster.id < self.result.next_cluster
        cluster_id = cluster.id if is_id_requested and not would_reuse_id else self._find_free_cluster_id()
        self.insert_cluster(RecordCluster(id=cluster_id, name=name, importing=cluster.importing))

    def insert_cluster(self, cluster: RecordCluster) -> None:
        """Add a record cluster with exactly the given id."""
        name = self._validate_new_cluster_name(cluster.name)
        cluster_id = cluster.id
        if cluster_id > MAX_CLUSTER_ID:
            raise self.build_error(f"record cluster id {cluster_id} is over the limit of {MAX_CLUSTER_ID}")
        if cluster_id in self.clusters_by_id:
            raise self.build_error(f"there is already a record cluster with id {cluster_id}")

        self.clusters_by_id[cluster_id] = RecordCluster(id=cluster_id, name=name, importing=cluster.importing)
        if cluster.importing:
            self.importing_clusters.add(cluster_id)
        self.clusters[to_lower_case(name)] = cluster_id
        self.result.created_clusters.add(cluster_id)
        self.result.next_cluster = max(self.result.next_cluster, cluster_id + 1)

    def _validate_new_cluster_name(self, name: str) -> str:
        if to_lower_case(self._validate_name("cluster", name)) in self.clusters:
            raise self.build_error(f"record cluster `{name}` already exists")
        return name

    def _find_free_cluster_id(self) -> int:
        """Return an id that was never used. Once those run out, return the lowest id that is currently free."""
        if self.result.next_cluster <= MAX_CLUSTER_ID:
            return self.result.next_cluster
        for cluster_id in range(1, MAX_CLUSTER_ID + 1):
            if cluster_id not in self.clusters_by_id:
                self.budget.pay_for_search(cluster_id)
                return cluster_id
        raise self.build_error(f"it already has {MAX_CLUSTER_ID + 1} record clusters, the maximum")

    def _get_cluster(self, name: str) -> RecordCluster:
        cluster_id = self.clusters.get(to_lower_case(name))
        if cluster_id is None:
            raise self.build_error(f"there is no record cluster `{name}`")
        cluster = self.clusters_by_id[cluster_id]
        if isinstance(cluster, ClusterPart):
            cluster = self.clusters_by_id[cluster_id] = RecordCluster.FromString(cluster.encoded)
        return cluster

    def publish_cluster(self, name: str) -> None:
        self._get_cluster(name).importing = False
        self.importing_clusters.discard(self._get_cluster(name).id)
        # The remaining changes of this request carry the imported definitions.
        self.importing = True

    def discard_cluster(self, name: str) -> None:
        if not self._get_cluster(name).importing:
            raise self.build_error(
                f"record cluster `{name}` cannot be discarded, because it is not part of an unfinished import"
            )
        self._remove_cluster(self._get_cluster(name).id)

    def add_cluster(self, change: AddRecordCluster) -> None:
        definition = self._get_class(change.class_name)
        if definition.abstract:
            raise self.build_error(f"class `{definition.name}` is abstract and cannot have record clusters")
        cluster_id = self._get_cluster(change.cluster).id
        self._check_cluster_unowned(definition.name, cluster_id)
        definition.cluster_ids.append(cluster_id)
        self.owners[cluster_id] = definition.name

    def reserve_ids(self, change: ReserveIds) -> None:
        if change.cluster > MAX_CLUSTER_ID:
            raise self.build_error(f"record cluster id {change.cluster} is over the limit of {MAX_CLUSTER_ID}")
        if change.next_position > MAX_CHOSEN_POSITION + 1:
            raise self.build_error(
                f"position {change.next_position} of cluster {change.cluster} cannot be reserved: "
                f"the limit is {MAX_CHOSEN_POSITION + 1}"
            )
        if change.cluster in self.clusters_by_id:
            already_reserved = self.result.reserved.get(change.cluster, 0)
            self.result.reserved[change.cluster] = max(already_reserved, change.next_position)
        self.result.next_cluster = max(self.result.next_cluster, change.cluster + 1)

    def drop_cluster(self, name: str) -> None:
        cluster_id = self._get_cluster(name).id
        if cluster_id in self.owners:
            definition = self._get_class(self.owners[cluster_id])
            if len(definition.cluster_ids) == 1:
                raise self.build_error(
                    f"record cluster `{name}` is the only one in class `{definition.name}`; drop the class instead"
                )
            self.budget.pay_for_search(len(definition.cluster_ids))
            definition.cluster_ids.remove(cluster_id)
            if definition.default_cluster_id == cluster_id:
                definition.default_cluster_id = definition.cluster_ids[0]
        self._remove_cluster(cluster_id)

    def _remove_cluster(self, cluster_id: int) -> None:
        cluster = self.clusters_by_id.pop(cluster_id)
        del self.clusters[to_lower_case(cluster.name)]
        self.importing_clusters.discard(cluster_id)
        self.owners.pop(cluster_id, None)
        if cluster_id in self.result.created_clusters:
            self.result.created_clusters.remove(cluster_id)
        else:
            self.result.dropped_clusters.append(cluster_id)

    # --- classes

    def create_class(self, requested: ClassDefinition) -> None:
        """Add a class. A concrete class that lists no record clusters gets a new one, named after the class."""
        name = self._validate_name("class", requested.name)
        if to_lower_case(name) in self.classes:
            raise self.build_error(f"class `{name}` already exists")

        definition = ClassDefinition()
        definition.CopyFrom(requested)
        if definition.abstract:
            if definition.cluster_ids:
                raise self.build_error(f"class `{name}` is abstract and cannot have record clusters")
            definition.ClearField("default_cluster_id")
        else:
            if not definition.cluster_ids:
                definition.cluster_ids.append(self._create_class_cluster(name))
            self._check_clusters(definition)

        # Add the class without its properties, and then add them one at a time so that each is validated.
        properties = list(definition.properties)
        del definition.properties[:]
        for property_definition in properties:
            self._add_property(definition, property_definition)
        self.classes[to_lower_case(name)] = definition
        self.owners.update(dict.fromkeys(definition.cluster_ids, name))

    def _create_class_cluster(self, class_name: str) -> int:
        base = name = to_lower_case(class_name)
        number = 0
        while name in self.clusters:
            number += 1
            name = f"{base}_{number}"
        self.create_cluster(RecordCluster(name=name))
        return self.clusters[name]

    def _check_clusters(self, definition: ClassDefinition) -> None:
        """Check that a class can own its record clusters, and make the first one the default if none is set."""
        for cluster_id in definition.cluster_ids:
            self._check_cluster_unowned(definition.name, cluster_id)
        if len(set(definition.cluster_ids)) < len(definition.cluster_ids):
            raise self.build_error(f"class `{definition.name}` lists a record cluster twice")
        if not definition.HasField("default_cluster_id"):
            definition.default_cluster_id = definition.cluster_ids[0]
        elif definition.default_cluster_id not in definition.cluster_ids:
            raise self.build_error(
                f"the default cluster {definition.default_cluster_id} does not belong to class `{definition.name}`"
            )

    def _check_cluster_unowned(self, class_name: str, cluster_id: int) -> None:
        if cluster_id not in self.clusters_by_id:
            raise self.build_error(f"class `{class_name}` lists record cluster {cluster_id}, which does not exist")
        if cluster_id in self.owners:
            raise self.build_error(f"record cluster {cluster_id} already belongs to class `{self.owners[cluster_id]}`")
        if cluster_id in self.importing_clusters:
            raise self.build_error(
                f"record cluster {cluster_id} is being filled by an import; class `{class_name}` cannot use it"
            )

    def drop_class(self, name: str) -> None:
        definition = self._get_class(name)
        lower_name = to_lower_case(name)
        subclasses = [
            other.name
            for other in self.classes.values()
            if other.super_classes and lower_name in map(to_lower_case, other.super_classes)
        ]
        if subclasses:
            raise self.build_error(
                f"class `{definition.name}` has subclasses: {', '.join(subclasses)}; drop them first"
            )
        for index in reversed(self._list_own_indexes(definition)):
            self.drop_index(index.name)
        for cluster_id in list(definition.cluster_ids):
            self._remove_cluster(cluster_id)
        self.properties.pop(definition.name, None)
        del self.classes[lower_name]

    # --- properties

    def create_property(self, change: CreateProperty) -> None:
        self._add_property(self._get_class(change.class_name), change.property)

    def _add_property(self, definition: ClassDefinition, new_property: PropertyDefinition) -> None:
        """Validate a property's name, type, bounds and pattern, and append the property to a class."""
        name = self._validate_name("property", new_property.name)
        if name.startswith("@"):
            raise self.build_error(f"`{name}` is not a valid property name: names with `@` are reserved for OrientDB")
        names = self.properties.get(definition.name)
        if names is None:
            names = self.properties[definition.name] = {existing.name for existing in definition.properties}
        if name in names:
            raise self.build_error(f"class `{definition.name}` already has a property `{name}`")
        if to_upper_case(new_property.type) not in PROPERTY_TYPES:
            raise self.build_error(f"property `{name}`: unknown type `{new_property.type}`")
        # Imported bounds may use a syntax that only OrientDB supports. They are preserved for export, not validated.
        if not self.importing:
            problem = find_bound_problem(new_property)
            if problem:
                raise self.build_error(f"property `{name}`: {problem}")
        definition.properties.append(new_property)
        names.add(name)

    def drop_property(self, change: DropProperty) -> None:
        definition = self._get_class(change.class_name)
        position = next((i for i, existing in enumerate(definition.properties) if existing.name == change.name), None)
        if position is None:
            raise self.build_error(f"class `{definition.name}` has no property `{change.name}`")
        index_names = [
            index.name
            for index in self._list_own_indexes(definition)
            if any(index_field.name == change.name for index_field in index.fields)
        ]
        if index_names:
            raise self.build_error(
                f"property `{change.name}` is used by the indexes {', '.join(index_names)}; drop them first"
            )
        del definition.properties[position]
        self.properties.pop(definition.name, None)

    # --- indexes

    def create_index(self, requested: IndexDefinition) -> None:
        """Add an index definition and assign its id. It replaces an index of the same name whose build failed.

        An index is "maintained" if Quiesce can keep its entries up to date. Only an import may create any other
        index, such as a Lucene index, of which just the definition is kept.
        """
        name = self._validate_name("index", requested.name)
        if name in self.indexes:
            if not self._get_index(name).build.failure:
                raise self.build_error(f"index `{name}` already exists")
            # This is more than the work, but changing a price needs a new cluster level.
            self.budget.pay_for_search(2 * len(self.indexes))
            self.drop_index(name)

        index = IndexDefinition()
        index.CopyFrom(requested)
        index.ClearField("build")
        base_type = to_upper_case(index.type).removesuffix("_HASH_INDEX")
        is_lucene = to_upper_case(index.algorithm) == "LUCENE"
        is_supported = base_type in _MAINTAINED_INDEX_TYPES and not is_lucene
        index.maintained = is_supported and bool(index.class_name) and bool(index.fields)
        if index.class_name:
            index.class_name = self._get_class(index.class_name).name

        if index.maintained:
            # Settings that an index field omits are taken from the property that it indexes.
            for index_field in index.fields:
                is_complete = index_field.by and index_field.key_type and index_field.collate
                declared = None if is_complete else self._find_property(index.class_name, index_field.name)
                fill_index_field_defaults(index_field, declared)
        elif not self.importing:
            raise self.build_error(
                f"index type `{index.type}` is not supported, or the index has no class or no fields"
            )

        index.id = self.result.next_index
        self.result.next_index += 1
        self.indexes[name] = index
        self.result.created_indexes.add(index.id)

    def keep_index(self, index: IndexDefinition) -> None:
        """Add an index that already has an id and entries."""
        if index.name in self.indexes:
            raise self.build_error(f"index `{index.name}` already exists")
        if index.class_name:
            self._get_class(index.class_name)
        self.indexes[index.name] = index

    def _find_property(self, class_name: str, name: str) -> PropertyDefinition | None:
        """Find a property in a class or its nearest superclass, charging the search to the budget."""
        visited: set[str] = set()
        queue = deque([to_lower_case(class_name)])
        while queue:
            current = queue.popleft()
            if current not in self.classes or current in visited:
                continue
            definition = self._get_class(self.classes[current].name)
            visited.add(current)
            self.budget.pay_for_search(len(definition.properties) + sum(map(len, definition.super_classes)))
            for declared in definition.properties:
                if declared.name == name:
                    return declared
            queue.extend(map(to_lower_case, definition.super_classes))
        return None

    def drop_index(self, name: str) -> None:
        if name not in self.indexes:
            raise self.build_error(f"there is no index `{name}`")
        index_id = self.indexes.pop(name).id
        if index_id in self.result.created_indexes:
            self.result.created_indexes.remove(index_id)
        else:
            self.result.dropped_indexes.append(index_id)

    def _get_index(self, name: str) -> IndexDefinition:
        index = self.indexes[name]
        if isinstance(index, IndexPart):
            index = self.indexes[name] = IndexDefinition.FromString(index.encoded)
        return index

    def _list_indexes(self, class_names: set[str]) -> list[IndexDefinition]:
        """Return the indexes that are defined on some classes, whose names are in lower case."""
        names = [name for name, index in self.indexes.items() if to_lower_case(index.class_name) in class_names]
        return list(map(self._get_index, names))

    def _list_own_indexes(self, definition: ClassDefinition) -> list[IndexDefinition]:
        names = [name for name, index in self.indexes.items() if index.class_name == definition.name]
        return list(map(self._get_index, names))

    # --- altering existing definitions

    def alter_class(self, change: AlterClass) -> None:
        definition = self._get_class(change.definition.name)
        altered = build_altered_class(definition, change.definition)
        if altered.abstract and altered.cluster_ids:
            raise self.build_error(f"class `{altered.name}` has record clusters and cannot become abstract")
        # Release the class's record clusters first, so that the ownership check lets it keep them.
        for cluster_id in definition.cluster_ids:
            del self.owners[cluster_id]
        del definition.cluster_ids[:]
        if not altered.abstract:
            if not altered.cluster_ids:
                altered.cluster_ids.append(self._create_class_cluster(altered.name))
            self._check_clusters(altered)
        definition.CopyFrom(altered)
        self.owners.update(dict.fromkeys(definition.cluster_ids, definition.name))

    def alter_property(self, change: AlterProperty) -> None:
        definition = self._get_class(change.class_name)
        new_property = change.property
        problem = self._find_property_problem(definition, new_property)
        if problem:
            raise self.build_error(problem)
        old_property = next(existing for existing in definition.properties if existing.name == new_property.name)
        old_property.CopyFrom(new_property)

    def _find_property_problem(self, definition: ClassDefinition, new_property: PropertyDefinition) -> str:
        """Return why a property of the class `definition` cannot be altered to `new_property`, or "" if it can.

        The property must exist, and its new type, bounds and pattern must be valid. Attributes that determine index
        keys cannot change while an index on the class or a subclass uses the property.
        """
        old_property = next(
            (declared for declared in definition.properties if declared.name == new_property.name), None
        )
        if old_property is None:
            return f"class `{definition.name}` has no property `{new_property.name}`"
        if to_upper_case(new_property.type) not in PROPERTY_TYPES:
            return f"property `{new_property.name}`: unknown type `{new_property.type}`"
        problem = find_bound_problem(new_property, old_property)
        if problem:
            return f"property `{new_property.name}`: {problem}"

        changed_attributes = []
        for attribute in KEY_ATTRIBUTES:
            old_value = _normalize_key_attribute(getattr(old_property, attribute))
            new_value = _normalize_key_attribute(getattr(new_property, attribute))
            if old_value != new_value:
                changed_attributes.append(attribute)
        if not changed_attributes:
            return ""

        class_names = {to_lower_case(definition.name)}
        class_names |= collect_descendants(group_subclasses(self.classes), class_names)
        index_names = [
            index.name
            for index in self._list_indexes(class_names)
            if is_updated_by_writes(index)
            and any(index_field.name == new_property.name for index_field in index.fields)
        ]
        if index_names:
            attributes = ", ".join(attribute.replace("_", " ") for attribute in changed_attributes)
            return (
                f"the indexes {', '.join(index_names)} depend on the {attributes} of property `{new_property.name}`; "
                "drop them first"
            )
        return ""

    def alter_cluster(self, change: AlterRecordCluster) -> None:
        cluster = self._get_cluster(change.name)
        cluster_id = cluster.id
        name = self._validate_name("cluster", change.new_name)
        if not ENGINE_CLUSTERS.isdisjoint((to_lower_case(change.name), to_lower_case(name))):
            # Exports would start to skip these records, or OrientDB would find foreign records among its own.
            raise self.build_error(
                f"record cluster `{change.name}` cannot be renamed to `{name}`: the name is reserved by OrientDB"
            )
        if self.clusters.get(to_lower_case(name), cluster_id) != cluster_id:
            raise self.build_error(f"record cluster `{name}` already exists")
        del self.clusters[to_lower_case(change.name)]
        self.clusters[to_lower_case(name)] = cluster_id
        cluster.name = name

    # --- other changes

    def preserve(self, change: PreserveSection) -> None:
        if change.json:
            self.message.preserved[change.section] = change.json
        elif change.section in self.message.preserved:
            del self.message.preserved[change.section]

    def finish(self) -> SchemaResult:
        """Validate inheritance, and build the definition. This is the last step, because a superclass may come late."""
        problem = find_super_class_problem(self.classes)
        if problem:
            raise self.build_error(problem)
        self._respell_super_classes()
        append_parts(
            self.message,
            clusters=_encode_sorted(self.clusters_by_id.values(), "id"),
            classes=_encode_sorted(self.classes.values(), "name"),
            indexes=_encode_sorted(self.indexes.values(), "name"),
        )
        return self.result

    def _respell_super_classes(self) -> None:
        """Give each superclass name the capitalization with which that class was declared."""
        spellings = {parent for definition in self.classes.values() for parent in definition.super_classes}
        declared_names = {parent: self.classes[to_lower_case(parent)].name for parent in spellings}
        misspelled = {parent for parent, declared_name in declared_names.items() if parent != declared_name}
        if not misspelled:
            return
        for name in [child.name for child in self.classes.values() if misspelled.intersection(child.super_classes)]:
            parents = self._get_class(name).super_classes
            parents[:] = [declared_names[parent] for parent in parents]

    def _get_class(self, name: str) -> ClassDefinition:
        lower_name = to_lower_case(name)
        definition = self.classes.get(lower_name)
        if definition is None:
            raise UnknownClass(class_name=name, database=self.message.name)
        if isinstance(definition, ClassPart):
            definition = self.classes[lower_name] = ClassDefinition.FromString(definition.encoded)
        return definition

    def _validate_name(self, kind: str, name: str) -> str:
        if not name or len(name.encode()) > _NAME_BYTES or name != strip_spaces(name) or not is_printable(name):
            raise self.build_error(f"`{name}` is not a valid {kind} name")
        return name


def _encode_sorted(items: Iterable[Part | RecordCluster | ClassDefinition | IndexDefinition], key: str) -> list[bytes]:
    ordered = sorted(items, key=attrgetter(key))
    return [item.encoded if isinstance(item, Part) else item.SerializeToString() for item in ordered]


def build_altered_class(definition: ClassDefinition, requested: ClassDefinition) -> ClassDefinition:
    """Return the `requested` class definition, but with the name and properties of the existing `definition`."""
    altered = ClassDefinition()
    altered.CopyFrom(requested)
    altered.name = definition.name
    del altered.properties[:]
    altered.properties.extend(definition.properties)
    if altered.abstract:
        altered.ClearField("default_cluster_id")
    return altered


def _normalize_key_attribute(value: str) -> str:
    return to_upper_case(value) or "DEFAULT"
