"""Plans the *relaxed* definition, under which an undo writes its records. This module does no I/O.

It contains the classes and record clusters of both the old and the live schema, and keeps every rule in force that the
two have in common. A property gets its old type and default at once, because whatever other clients write during the
undo stays under the old schema. `indexes.py` adds the indexes that only one of the schemas has.
"""

import copy
from collections.abc import Iterator, Set
from decimal import Decimal

from quiesce.records.schema import Schema
from quiesce.sql.expressions.conversion import NUMBER_TYPES, TIME_TYPES
from quiesce.unicode import to_lower_case, to_upper_case
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition, RecordCluster
from quiesce_core.recovery.schema.comparison import choose_cluster_name
from quiesce_core.recovery.schema.tracing import (
    TEMPORARY_SUFFIX,
    Item,
    ItemKey,
    ItemKind,
    Items,
    ItemTask,
    add_drop_task,
    build_class_key,
    is_dropped,
    list_owners,
    select_kind,
)
from quiesce_core.recovery.vertices import ORIGINAL_NAME_FIELD
from quiesce_core.schema.constraints import compile_constraints

# The property attributes that can make the nodes reject a record, apart from its type.
_CONSTRAINTS = ("mandatory", "read_only", "not_null", "min", "max", "regexp")
# The superclasses of all vertex classes and all edge classes.
_GRAPH_ROOTS = ("V", "E")


class SchemaRelaxer:
    """Derives the relaxed definition from the live one.

    Args:
        live, live_items: the live schema, and its items.
        originals: the old values of the items that the undo reverts.
        final: the schema after the undo.
        tasks: the planner's tasks. A task is added for each temporary item, which the undo must drop again.
        traced_keys: the keys of the tasks that come from the archive.
    """

    def __init__(
        self,
        live: Schema,
        live_items: Items,
        originals: Items,
        final: Schema,
        tasks: dict[ItemKey, ItemTask],
        traced_keys: Set[ItemKey],
    ) -> None:
        self._live = live
        self._live_items = live_items
        self._originals = originals
        self._final = final
        self._tasks = tasks
        self._traced_keys = traced_keys

    def relax_items(self) -> Items:
        """Return the items of the relaxed definition."""
        relaxed = {
            **self._live_items,
            **self._recreate_clusters(),
            **self._relax_classes(),
            **self._relax_properties(),
            **dict.fromkeys(self._list_changed_indexes()),
        }
        return {key: item for key, item in relaxed.items() if item is not None}

    def _recreate_clusters(self) -> Items:
        """Return the dropped record clusters. Each gets another name for now if its old name is taken."""
        used_names = {to_lower_case(cluster.name) for cluster in self._live.clusters.values()}
        clusters = {}
        for key, old in select_kind(self._originals, ItemKind.CLUSTER).items():
            if old is not None and key not in self._live_items:
                clusters[key] = RecordCluster(id=old.id, name=choose_cluster_name(old, used_names))
        return clusters

    def _relax_classes(self) -> Items:
        """Return the relaxed versions of the classes that differ from their old versions, and any temporary classes."""
        classes = {}
        for key, old in select_kind(self._originals, ItemKind.CLASS).items():
            current = self._live_items.get(key)
            if current == old:
                continue
            if self._needs_temporary_class(current, old):
                temporary = self._plan_temporary_class(current)
                classes[build_class_key(temporary.name)] = temporary
                classes[key] = self._relax_class(None, old)
            else:
                classes[key] = self._relax_class(current, old)
        return classes

    def _relax_properties(self) -> Items:
        """Return the relaxed versions of the changed properties. None stands for a property to remove.

        A rule is also shared if one schema declares it in the class, and the other in a superclass.
        """
        properties: dict[ItemKey, Item] = {}
        for key in [*select_kind(self._originals, ItemKind.PROPERTY), *self._plan_temporary_properties()]:
            # A class that will be dropped keeps its properties and indexes until then, in case it has to stay.
            if is_dropped(build_class_key(key.class_name), self._originals):
                continue
            old = self._final.find_property(key.class_name, str(key.name))
            if old is None or self._live.find_class(key.class_name) is None:
                properties[key] = self._originals.get(key)
            else:
                properties[key] = _relax_property(old, self._live.find_property(key.class_name, old.name))
        return properties

    def _plan_temporary_properties(self) -> Iterator[ItemKey]:
        """Yield the properties that a class inherits in both schemas, but from a superclass that it has in only one."""
        for class_key in select_kind(self._originals, ItemKind.CLASS):
            name = str(class_key.name)
            shared_names = self._live.get_properties(name).keys() & self._final.get_properties(name).keys()
            unshared_ancestors = _collect_ancestors(self._live, name) ^ _collect_ancestors(self._final, name)
            inherited_names = {
                declared.name
                for schema in (self._live, self._final)
                for ancestor in schema.list_class_and_superclasses(name)
                if to_lower_case(ancestor.name) in unshared_ancestors
                for declared in ancestor.properties
            }
            for property_name in sorted(shared_names & inherited_names):
                key = ItemKey(ItemKind.PROPERTY, property_name, name)
                if key not in self._live_items and key not in self._tasks:
                    add_drop_task(self._tasks, key)
                    yield key

    def _list_changed_indexes(self) -> Iterator[ItemKey]:
        for key, old in select_kind(self._originals, ItemKind.INDEX).items():
            current = self._live_items.get(key)
            if current != old and not any(is_dropped(owner, self._originals) for owner in list_owners(key, current)):
                yield key

    def _needs_temporary_class(self, current: ClassDefinition | None, old: ClassDefinition | None) -> bool:
        """Return whether a class has replaced one of another kind (document, vertex or edge) under the same name."""
        if current is None or old is None or any(cluster in self._final.clusters for cluster in current.cluster_ids):
            return False
        if all(
            self._live.is_subclass(old.name, root) == self._final.is_subclass(old.name, root) for root in _GRAPH_ROOTS
        ):
            return False
        renamed_classes = (other.custom_fields.get(ORIGINAL_NAME_FIELD, "") for other in self._live.classes.values())
        return to_lower_case(current.name) not in map(to_lower_case, renamed_classes)

    def _plan_temporary_class(self, current: Item) -> Item:
        """Return a renamed copy of a class, in which its records keep their kind, and add the task to drop the copy."""
        name = current.name + TEMPORARY_SUFFIX
        while build_class_key(name) in self._live_items.keys() | self._traced_keys:
            name += "_"
        temporary = copy.deepcopy(current)
        temporary.name = name
        temporary.custom_fields[ORIGINAL_NAME_FIELD] = current.name
        add_drop_task(self._tasks, build_class_key(name))
        return temporary

    def _relax_class(self, current: ClassDefinition | None, old: ClassDefinition | None) -> Item:
        """Return a class with the record clusters of both versions, and only the superclasses that they share."""
        relaxed: Item = copy.deepcopy(current or old)
        # A record cluster can have only one class. It needs its old class for the old records to be accepted.
        kept_clusters = [cluster for cluster in relaxed.cluster_ids if cluster not in self._final.owners]
        relaxed.cluster_ids[:] = [*(old.cluster_ids if old else ()), *kept_clusters]
        relaxed.abstract = not relaxed.cluster_ids
        if relaxed.abstract:
            relaxed.ClearField("default_cluster_id")
        elif old is not None and old.cluster_ids:
            relaxed.default_cluster_id = old.default_cluster_id
        elif relaxed.default_cluster_id not in relaxed.cluster_ids:
            relaxed.default_cluster_id = relaxed.cluster_ids[0]

        if current is not None and old is not None and current.super_classes != old.super_classes:
            relaxed.super_classes[:] = self._list_shared_superclasses(old.name)
            # The nodes let a class enter the graph before it has records, and leave it after they are gone.
            for root in _GRAPH_ROOTS:
                is_in_graph = self._live.is_subclass(current.name, root) or self._final.is_subclass(old.name, root)
                if is_in_graph and to_lower_case(root) not in map(to_lower_case, [old.name, *relaxed.super_classes]):
                    relaxed.super_classes.append(root)
        return relaxed

    def _list_shared_superclasses(self, class_name: str) -> list[str]:
        """Return the nearest superclasses that a class has in both schemas, directly or not."""
        live_ancestors = _collect_ancestors(self._live, class_name)
        names: list[str] = []
        reached: set[str] = set()
        for ancestor in self._final.list_class_and_superclasses(class_name)[1:]:
            name = to_lower_case(ancestor.name)
            if name in live_ancestors and name not in reached:
                names.append(ancestor.name)
                reached |= _collect_ancestors(self._live, name) & _collect_ancestors(self._final, name)
        return names


def _collect_ancestors(schema: Schema, class_name: str) -> set[str]:
    """Return the lower-case names of a class's direct and indirect superclasses."""
    return {to_lower_case(ancestor.name) for ancestor in schema.list_class_and_superclasses(class_name)[1:]}


def _relax_property(old: PropertyDefinition, current: PropertyDefinition | None) -> PropertyDefinition:
    """Return the old property without the constraints that the current one lacks, and with the weaker of two bounds.

    Two regexps, or the bounds of a length and of a number, cannot be compared. The old one is used then.
    """
    current = current or PropertyDefinition()
    relaxed = copy.deepcopy(old)
    current_attributes = {attribute.name for attribute, _ in current.ListFields()}
    for attribute in _CONSTRAINTS:
        if attribute not in current_attributes:
            relaxed.ClearField(attribute)  # type: ignore[arg-type]

    types = {to_upper_case(old.type), to_upper_case(current.type)}
    if len(types) == 1 or types <= set(NUMBER_TYPES) or types <= set(TIME_TYPES):
        old_min, old_max = _parse_bounds(old)
        current_min, current_max = _parse_bounds(current)
        if old_min is not None and current_min is not None and current_min < old_min:
            relaxed.min = current.min
        if old_max is not None and current_max is not None and current_max > old_max:
            relaxed.max = current.max
    return relaxed


def _parse_bounds(declared: PropertyDefinition) -> tuple[Decimal | None, Decimal | None]:
    for constraint in compile_constraints([ClassDefinition(properties=[declared])]):
        return constraint.min, constraint.max
    return None, None
