"""Applies a list of changes to the definition of a database, all or none. Pure.

The nodes use it for AlterSchema. An import uses it to find the changes that the nodes would refuse, before it writes
anything.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from quiesce.constraints import PROPERTY_TYPES, bound_problem
from quiesce.errors import DefinitionTooLarge, InvalidDatabaseName, InvalidSchemaChange, UnknownClass
from quiesce.indexing import complete, is_updated
from quiesce.limits import DEFINITION_BYTES, PATTERN_BYTES
from quiesce.records.types import ENGINE_CLUSTERS, MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.unicode import is_printable, lower_case, strip_spaces, upper_case
from quiesce.v1.database_pb2 import (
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

# The parts of a property that determine the keys of an index.
_KEY_PARTS = ("type", "linked_type", "collate")
# Maximum number of direct and indirect super-classes. A write into a class reads all of them.
MAX_SUPER_CLASSES = 200
_MAINTAINED = ("UNIQUE", "NOTUNIQUE", "DICTIONARY")
_NAME_BYTES = 512
_DATABASE_NAME = re.compile(r"[A-Za-z0-9$_-]{1,128}")


def definition_size(message: Database) -> int:
    """Return the size of a definition in bytes: its message, and the automata of its regular expressions.

    An automaton also takes up to 4 ms to build.
    """
    patterns = sum(declared.HasField("regexp") for owner in message.classes for declared in owner.properties)
    return message.ByteSize() + patterns * PATTERN_BYTES


def check_size(message: Database) -> None:
    """Check that a definition fits into one message. Raises DefinitionTooLarge."""
    size = definition_size(message)
    if size > DEFINITION_BYTES:
        raise DefinitionTooLarge(database=message.name, size=size, unit="bytes", limit=DEFINITION_BYTES)


def change_schema(
    before: Database, changes: Iterable[SchemaChange], *, next_cluster: int, next_index: int
) -> SchemaResult:
    """Apply changes in order. `next_cluster` and `next_index` are the lowest ids that were never used.

    Raises:
        InvalidSchemaChange, UnknownClass: one of the changes is not possible. None is applied.
    """
    message = Database()
    message.CopyFrom(before)
    changing = _Changing(SchemaResult(message, next_cluster, next_index))
    for change in changes:
        changing.apply(change)
    changing.check()
    changing.sort()
    return changing.result


def check_database_name(name: str) -> None:
    """Raise InvalidDatabaseName if no database can have this name."""
    if _DATABASE_NAME.fullmatch(name) is None:
        raise InvalidDatabaseName(database=name)


def new_database(name: str, database_id: int, *, importing: bool) -> SchemaResult:
    """Return a new database with OrientDB's own clusters and the classes V and E. For an import it is empty.

    Raises:
        InvalidDatabaseName: the name is not valid.
    """
    check_database_name(name)
    message = Database(name=name, id=database_id)
    message.state = DatabaseState.DATABASE_STATE_IMPORTING if importing else DatabaseState.DATABASE_STATE_ONLINE
    changing = _Changing(SchemaResult(message, 0, 1))
    if not importing:
        for number, cluster in enumerate(("internal", "index", "manindex", "default", "v", "e")):
            changing.create_cluster(RecordCluster(id=number, name=cluster))
        for number, class_name in ((4, "V"), (5, "E")):
            changing.create_class(ClassDefinition(name=class_name, cluster_ids=[number]))
    changing.sort()
    return changing.result


@dataclass(slots=True)
class SchemaResult:
    """The changed definition, and the changes of the data that it requires."""

    message: Database
    next_cluster: int
    next_index: int
    dropped_clusters: list[int] = field(default_factory=list)
    created_clusters: list[int] = field(default_factory=list)
    dropped_indexes: list[int] = field(default_factory=list)
    created_indexes: list[int] = field(default_factory=list)
    # The lowest position for new records, by record cluster id.
    reserved: dict[int, int] = field(default_factory=dict)


class _Changing:
    def __init__(self, result: SchemaResult) -> None:
        self.result = result
        self.message = result.message
        self.clusters = {lower_case(cluster.name): cluster.id for cluster in self.message.clusters}
        self.ids = set(self.clusters.values())
        self.indexes = {index.name for index in self.message.indexes}
        # Record clusters that an import is filling.
        self.filling = {cluster.id for cluster in self.message.clusters if cluster.importing}
        # Property names by class name, only for classes that have got a property here.
        self.properties: dict[str, set[str]] = {}
        # Class names by record cluster id.
        self.owners = {number: owner.name for owner in self.message.classes for number in owner.cluster_ids}
        self.classes = {lower_case(definition.name): definition for definition in self.message.classes}
        # The definitions come from an export. Some may have features that this store keeps but does not support.
        self.importing = self.message.state == DatabaseState.DATABASE_STATE_IMPORTING

    def refuse(self, detail: str) -> InvalidSchemaChange:
        return InvalidSchemaChange(database=self.message.name, detail=detail)

    def apply(self, change: SchemaChange) -> None:
        kind = change.WhichOneof("change")
        if kind is None:
            raise self.refuse("a change is empty, or comes from a newer version of Quiesce")
        getattr(self, kind)(getattr(change, kind))

    # --- record clusters

    def create_cluster(self, cluster: RecordCluster) -> None:
        name = self._name("cluster", cluster.name)
        if lower_case(name) in self.clusters:
            raise self.refuse(f"record cluster `{name}` already exists")
        # Id 0 is valid only for the cluster `internal`. For any other name, 0 means that no id was given.
        given = cluster.id > 0 or lower_case(name) == "internal"
        # An import into an existing database must not reuse an id: old links would lead to the new records.
        used = cluster.importing and cluster.id < self.result.next_cluster
        number = cluster.id if given and not used else self._next_cluster()
        if number > MAX_CLUSTER_ID:
            raise self.refuse(f"record cluster id {number} is over the limit of {MAX_CLUSTER_ID}")
        if number in self.ids:
            raise self.refuse(f"there is already a record cluster with id {number}")
        self.message.clusters.add(id=number, name=name, importing=cluster.importing)
        if cluster.importing:
            self.filling.add(number)
        self.clusters[lower_case(name)] = number
        self.ids.add(number)
        self.result.created_clusters.append(number)
        self.result.next_cluster = max(self.result.next_cluster, number + 1)

    def _next_cluster(self) -> int:
        if self.result.next_cluster <= MAX_CLUSTER_ID:
            return self.result.next_cluster
        for number in range(1, MAX_CLUSTER_ID + 1):
            if number not in self.ids:
                return number
        raise self.refuse(f"it already has {MAX_CLUSTER_ID + 1} record clusters, the maximum")

    def _cluster(self, name: str) -> RecordCluster:
        found = next(
            (cluster for cluster in self.message.clusters if lower_case(cluster.name) == lower_case(name)), None
        )
        if found is None:
            raise self.refuse(f"there is no record cluster `{name}`")
        return found

    def publish_cluster(self, name: str) -> None:
        self._cluster(name).importing = False
        self.filling.discard(self._cluster(name).id)
        self.importing = True

    def discard_cluster(self, name: str) -> None:
        if not self._cluster(name).importing:
            raise self.refuse(f"record cluster `{name}` is in use and was not left by an import")
        self._remove_cluster(self._cluster(name).id)

    def add_cluster(self, change: AddRecordCluster) -> None:
        definition = self._class(change.class_name)
        if definition.abstract:
            raise self.refuse(f"class `{definition.name}` is abstract and cannot have record clusters")
        number = self._cluster(change.cluster).id
        self._check_free(definition.name, number)
        definition.cluster_ids.append(number)
        self.owners[number] = definition.name

    def reserve_ids(self, change: ReserveIds) -> None:
        if change.cluster > MAX_CLUSTER_ID:
            raise self.refuse(f"record cluster id {change.cluster} is over the limit of {MAX_CLUSTER_ID}")
        if change.next_position > MAX_CHOSEN_POSITION + 1:
            raise self.refuse(
                f"position {change.next_position} of cluster {change.cluster} cannot be reserved: "
                f"the limit is {MAX_CHOSEN_POSITION + 1}"
            )
        if change.cluster in self.ids:
            self.result.reserved[change.cluster] = max(
                self.result.reserved.get(change.cluster, 0), change.next_position
            )
        self.result.next_cluster = max(self.result.next_cluster, change.cluster + 1)

    def drop_cluster(self, name: str) -> None:
        number = self._cluster(name).id
        for definition in self.message.classes:
            if number in definition.cluster_ids:
                if len(definition.cluster_ids) == 1:
                    raise self.refuse(
                        f"record cluster `{name}` is the only one of class `{definition.name}`; drop the class"
                    )
                definition.cluster_ids.remove(number)
                if definition.default_cluster_id == number:
                    definition.default_cluster_id = definition.cluster_ids[0]
        self._remove_cluster(number)

    def _remove_cluster(self, number: int) -> None:
        at = next(i for i, cluster in enumerate(self.message.clusters) if cluster.id == number)
        del self.clusters[lower_case(self.message.clusters[at].name)]
        del self.message.clusters[at]
        self.ids.discard(number)
        self.filling.discard(number)
        self.owners.pop(number, None)
        if number in self.result.created_clusters:
            self.result.created_clusters.remove(number)
        else:
            self.result.dropped_clusters.append(number)

    # --- classes

    def create_class(self, given: ClassDefinition) -> None:
        name = self._name("class", given.name)
        if lower_case(name) in self.classes:
            raise self.refuse(f"class `{name}` already exists")
        definition = ClassDefinition()
        definition.CopyFrom(given)
        if definition.abstract:
            if definition.cluster_ids:
                raise self.refuse(f"class `{name}` is abstract and cannot have record clusters")
            definition.ClearField("default_cluster_id")
        else:
            if not definition.cluster_ids:
                definition.cluster_ids.append(self._cluster_for(name))
            self._check_clusters(definition)
        declared = list(definition.properties)
        del definition.properties[:]
        added = self.message.classes.add()
        added.CopyFrom(definition)
        for item in declared:
            self._add_property(added, item)
        self.classes[lower_case(name)] = added
        self.owners.update(dict.fromkeys(added.cluster_ids, added.name))

    def _cluster_for(self, class_name: str) -> int:
        base = name = lower_case(class_name)
        number = 0
        while name in self.clusters:
            number += 1
            name = f"{base}_{number}"
        self.create_cluster(RecordCluster(name=name))
        return self.clusters[name]

    def _check_clusters(self, definition: ClassDefinition) -> None:
        for number in definition.cluster_ids:
            self._check_free(definition.name, number)
        if len(set(definition.cluster_ids)) < len(definition.cluster_ids):
            raise self.refuse(f"class `{definition.name}` lists a record cluster twice")
        if not definition.HasField("default_cluster_id"):
            definition.default_cluster_id = definition.cluster_ids[0]
        elif definition.default_cluster_id not in definition.cluster_ids:
            raise self.refuse(
                f"the default cluster {definition.default_cluster_id} does not belong to class `{definition.name}`"
            )

    def _check_free(self, class_name: str, number: int) -> None:
        if number not in self.ids:
            raise self.refuse(f"class `{class_name}` lists record cluster {number}, which does not exist")
        if number in self.owners:
            raise self.refuse(f"record cluster {number} already belongs to class `{self.owners[number]}`")
        if number in self.filling:
            raise self.refuse(
                f"record cluster {number} is being filled by an import; class `{class_name}` cannot use it"
            )

    def drop_class(self, name: str) -> None:
        definition = self._class(name)
        below = [
            c.name for c in self.message.classes if lower_case(definition.name) in map(lower_case, c.super_classes)
        ]
        if below:
            raise self.refuse(f"class `{definition.name}` has sub-classes: {', '.join(below)}; drop those first")
        for index in [index.name for index in self.message.indexes if index.class_name == definition.name]:
            self.drop_index(index)
        for number in list(definition.cluster_ids):
            self._remove_cluster(number)
        self.properties.pop(definition.name, None)
        self.message.classes.remove(definition)
        self.classes = {lower_case(found.name): found for found in self.message.classes}

    # --- properties

    def create_property(self, change: CreateProperty) -> None:
        self._add_property(self._class(change.class_name), change.property)

    def _add_property(self, definition: ClassDefinition, given: PropertyDefinition) -> None:
        name = self._name("property", given.name)
        if name.startswith("@"):
            raise self.refuse(f"`{name}` is not a valid property name: names with `@` are reserved for OrientDB")
        names = self.properties.get(definition.name)
        if names is None:
            names = self.properties[definition.name] = {found.name for found in definition.properties}
        if name in names:
            raise self.refuse(f"class `{definition.name}` already has a property `{name}`")
        if upper_case(given.type) not in PROPERTY_TYPES:
            raise self.refuse(f"property `{name}`: there is no type `{given.type}`")
        # The bounds of an import may have a form that only OrientDB supports. They are kept for exports and not
        # checked.
        if not self.importing:
            problem = bound_problem(given)
            if problem:
                raise self.refuse(f"property `{name}`: {problem}")
        definition.properties.append(given)
        names.add(name)

    def drop_property(self, change: DropProperty) -> None:
        definition = self._class(change.class_name)
        at = next((i for i, found in enumerate(definition.properties) if found.name == change.name), None)
        if at is None:
            raise self.refuse(f"class `{definition.name}` has no property `{change.name}`")
        used = [
            index.name
            for index in self.message.indexes
            if index.class_name == definition.name and any(part.name == change.name for part in index.fields)
        ]
        if used:
            raise self.refuse(f"property `{change.name}` is used by the indexes {', '.join(used)}; drop those first")
        del definition.properties[at]
        self.properties.pop(definition.name, None)

    # --- indexes

    def create_index(self, given: IndexDefinition) -> None:
        name = self._name("index", given.name)
        if name in self.indexes:
            if not next(found for found in self.message.indexes if found.name == name).build.failure:
                raise self.refuse(f"index `{name}` already exists")
            self.drop_index(name)
        index = IndexDefinition()
        index.CopyFrom(given)
        index.ClearField("build")
        base = upper_case(index.type).removesuffix("_HASH_INDEX")
        lucene = upper_case(index.algorithm) == "LUCENE"
        index.maintained = base in _MAINTAINED and bool(index.class_name) and bool(index.fields) and not lucene
        if index.class_name:
            index.class_name = self._class(index.class_name).name
        if index.maintained:
            for part in index.fields:
                complete(part, self._declared(index.class_name, part.name))
        elif not self.importing:
            raise self.refuse(f"an index of type `{index.type}` without a class and fields cannot be kept up to date")
        index.id = self.result.next_index
        self.result.next_index += 1
        self.message.indexes.append(index)
        self.indexes.add(name)
        self.result.created_indexes.append(index.id)

    def _declared(self, class_name: str, name: str) -> PropertyDefinition | None:
        seen: set[str] = set()
        level = [lower_case(class_name)]
        while level:
            current = level.pop(0)
            definition = self.classes.get(current)
            if definition is None or current in seen:
                continue
            seen.add(current)
            for declared in definition.properties:
                if declared.name == name:
                    return declared
            level.extend(map(lower_case, definition.super_classes))
        return None

    def drop_index(self, name: str) -> None:
        at = next((i for i, found in enumerate(self.message.indexes) if found.name == name), None)
        if at is None:
            raise self.refuse(f"there is no index `{name}`")
        number = self.message.indexes[at].id
        del self.message.indexes[at]
        self.indexes.discard(name)
        if number in self.result.created_indexes:
            self.result.created_indexes.remove(number)
        else:
            self.result.dropped_indexes.append(number)

    # --- changes of existing definitions

    def alter_class(self, change: AlterClass) -> None:
        definition = self._class(change.definition.name)
        altered = altered_class(definition, change.definition)
        if altered.abstract and altered.cluster_ids:
            raise self.refuse(f"class `{altered.name}` has record clusters and cannot become abstract")
        # Release the class's own record clusters, so that it can keep them.
        for number in definition.cluster_ids:
            del self.owners[number]
        del definition.cluster_ids[:]
        if not altered.abstract:
            if not altered.cluster_ids:
                altered.cluster_ids.append(self._cluster_for(altered.name))
            self._check_clusters(altered)
        definition.CopyFrom(altered)
        self.owners.update(dict.fromkeys(definition.cluster_ids, definition.name))

    def alter_property(self, change: AlterProperty) -> None:
        definition, given = self._class(change.class_name), change.property
        problem = property_problem(self.message, definition, given)
        if problem:
            raise self.refuse(problem)
        next(found for found in definition.properties if found.name == given.name).CopyFrom(given)

    def alter_cluster(self, change: AlterRecordCluster) -> None:
        number = self.clusters.get(lower_case(change.name))
        if number is None:
            raise self.refuse(f"there is no record cluster `{change.name}`")
        name = self._name("cluster", change.new_name)
        if not ENGINE_CLUSTERS.isdisjoint((lower_case(change.name), lower_case(name))):
            # Otherwise exports would miss records from now on, or OrientDB's engine would find records that are not its
            # own.
            raise self.refuse(
                f"record cluster `{change.name}` cannot be renamed to `{name}`: OrientDB's engine uses this name"
            )
        if self.clusters.get(lower_case(name), number) != number:
            raise self.refuse(f"record cluster `{name}` already exists")
        del self.clusters[lower_case(change.name)]
        self.clusters[lower_case(name)] = number
        next(found for found in self.message.clusters if found.id == number).name = name

    # --- other changes

    def preserve(self, change: PreserveSection) -> None:
        if change.json:
            self.message.preserved[change.section] = change.json
        elif change.section in self.message.preserved:
            del self.message.preserved[change.section]

    def check(self) -> None:
        """Check the super-classes after the last change: an export may list a class before its super-class."""
        problem = super_class_problem(self.classes)
        if problem:
            raise self.refuse(problem)

    def sort(self) -> None:
        """Sort the definitions. This happens only once: after each change it would take minutes for a large schema.

        Sorting moves messages, and references to them become invalid. So this is the last step.
        """
        self.message.clusters.sort(key=lambda found: found.id)
        self.message.classes.sort(key=lambda found: found.name)
        self.message.indexes.sort(key=lambda found: found.name)

    def _class(self, name: str) -> ClassDefinition:
        found = self.classes.get(lower_case(name))
        if found is None:
            raise UnknownClass(class_name=name, database=self.message.name)
        return found

    def _name(self, what: str, name: str) -> str:
        if not name or len(name.encode()) > _NAME_BYTES or name != strip_spaces(name) or not is_printable(name):
            raise self.refuse(f"`{name}` is not a valid name for a {what}")
        return name


def altered_class(definition: ClassDefinition, given: ClassDefinition) -> ClassDefinition:
    """Return the changed definition of a class. It keeps its name and its properties."""
    altered = ClassDefinition()
    altered.CopyFrom(given)
    altered.name = definition.name
    del altered.properties[:]
    altered.properties.extend(definition.properties)
    if altered.abstract:
        altered.ClearField("default_cluster_id")
    return altered


def property_problem(database: Database, definition: ClassDefinition, given: PropertyDefinition) -> str:
    """Return why a property cannot be changed as requested, or an empty string."""
    found = next((declared for declared in definition.properties if declared.name == given.name), None)
    if found is None:
        return f"class `{definition.name}` has no property `{given.name}`"
    if upper_case(given.type) not in PROPERTY_TYPES:
        return f"property `{given.name}`: there is no type `{given.type}`"
    problem = bound_problem(given, found)
    if problem:
        return f"property `{given.name}`: {problem}"
    changed = [part for part in _KEY_PARTS if _or_default(getattr(found, part)) != _or_default(getattr(given, part))]
    below = _family(database, definition.name) if changed else ()
    used = [
        index.name
        for index in database.indexes
        if is_updated(index)
        and lower_case(index.class_name) in below
        and any(part.name == given.name for part in index.fields)
    ]
    if changed and used:
        parts = ", ".join(part.replace("_", " ") for part in changed)
        return f"the indexes {', '.join(used)} go by the {parts} of property `{given.name}`; drop those first"
    return ""


def _or_default(value: str) -> str:
    return upper_case(value) or "DEFAULT"


def _family(database: Database, name: str) -> set[str]:
    """Return the lower-case names of a class and all its sub-classes: their indexes may use its properties."""
    below: dict[str, list[str]] = {}
    for definition in database.classes:
        for parent in definition.super_classes:
            below.setdefault(lower_case(parent), []).append(lower_case(definition.name))
    found = {lower_case(name)}
    following = [lower_case(name)]
    while following:
        new = [one for one in below.get(following.pop(), ()) if one not in found]
        found.update(new)
        following += new
    return found


def super_class_problem(classes: Mapping[str, ClassDefinition]) -> str:
    """Return an error in the super-classes, or an empty string.

    Also changes the names of super-classes to the spelling in their own definitions.

    Args:
        classes: definitions by lower-case name.
    """
    for definition in classes.values():
        for i, parent in enumerate(definition.super_classes):
            found = classes.get(lower_case(parent))
            if found is None:
                return f"class `{definition.name}` names the super-class `{parent}`, which does not exist"
            definition.super_classes[i] = found.name
    above: dict[str, set[str]] = {}
    for name in classes:
        problem = _inheritance_problem(classes, name, above)
        if problem:
            return problem
    return ""


def _inheritance_problem(classes: Mapping[str, ClassDefinition], name: str, above: dict[str, set[str]]) -> str:
    """Return an error in a class or its super-classes. Store the names of all its super-classes in `above`."""
    open_classes: set[str] = set()
    # Use an explicit stack: a chain of super-classes may exceed the recursion limit of the interpreter.
    stack = [(name, False)]
    while stack:
        current, leaving = stack.pop()
        if current in above:
            continue
        parents = {lower_case(parent) for parent in classes[current].super_classes}
        if leaving:
            found = parents.union(*(above[parent] for parent in parents))
            if len(found) > MAX_SUPER_CLASSES:
                return f"class `{classes[current].name}` has more than {MAX_SUPER_CLASSES} super-classes"
            above[current] = found
            continue
        open_classes.add(current)
        stack.append((current, True))
        for parent in sorted(parents - above.keys()):
            if parent in open_classes:
                return f"class `{classes[parent].name}` would be its own super-class"
            stack.append((parent, False))
    return ""
