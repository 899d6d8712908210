"""Plans the *relaxed* definition, under which an undo writes its records. This module does no I/O.

It contains the classes and record clusters of both the old and the live schema, but only the constraints and indexes
that they have in common.
"""

import copy
from collections.abc import Iterator, Set

from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, PropertyDefinition, RecordCluster
from quiesce_core.recovery.schema.comparison import choose_cluster_name
from quiesce_core.recovery.schema.tracing import (
    Item,
    ItemKey,
    ItemKind,
    Items,
    ItemTask,
    build_class_key,
    is_dropped,
    list_owners,
    select_kind,
)
from quiesce_core.recovery.vertices import ORIGINAL_NAME_FIELD

# The undo appends this to the name of a class that it will drop, if the name is needed for a class of another kind.
_TEMPORARY_SUFFIX = "_being_undone"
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
        tasks: the planner's tasks. A task is added for each temporary class, which the undo must drop again.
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
        """Return the items of the relaxed definition. Only the items in `originals` differ from the live ones."""
        relaxed = {
            **self._live_items,
            **self._recreate_clusters(),
            **self._relax_classes(),
            **self._relax_properties(),
        }
        for key in self._list_items_to_remove():
            del relaxed[key]
        return relaxed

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
        """Return the relaxed versions of the old properties.

        This includes a property that already has its old value, because a migration may have lifted a constraint only
        while it wrote the records.
        """
        properties = {}
        for key, old in select_kind(self._originals, ItemKind.PROPERTY).items():
            if old is not None:
                later_versions = [self._live_items.get(key), *self._tasks[key].selected_values]
                properties[key] = _relax_property(old, later_versions)
        return properties

    def _list_items_to_remove(self) -> Iterator[ItemKey]:
        """Yield the added properties, and the added or changed indexes, which could reject the old records."""
        for key, old in self._originals.items():
            current = self._live_items.get(key)
            if current is None or current == old:
                continue
            # A class that will be dropped keeps its properties and indexes until then, in case it has to stay.
            if any(is_dropped(owner, self._originals) for owner in list_owners(key, current)):
                continue
            is_added_property = key.kind is ItemKind.PROPERTY and old is None
            if is_added_property or key.kind is ItemKind.INDEX:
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
        name = current.name + _TEMPORARY_SUFFIX
        while build_class_key(name) in self._live_items.keys() | self._traced_keys:
            name += "_"
        temporary = copy.deepcopy(current)
        temporary.name = name
        temporary.custom_fields[ORIGINAL_NAME_FIELD] = current.name
        drop_task = ItemTask(original=None, expected=[None], writer=0, selected_values=[])
        self._tasks.setdefault(build_class_key(name), drop_task)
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
            relaxed.super_classes[:] = [name for name in old.super_classes if name in current.super_classes]
            # The nodes let a class enter the graph before it has records, and leave it after they are gone.
            for root in _GRAPH_ROOTS:
                is_in_graph = self._live.is_subclass(current.name, root) or self._final.is_subclass(old.name, root)
                if is_in_graph and to_lower_case(root) not in map(to_lower_case, [old.name, *relaxed.super_classes]):
                    relaxed.super_classes.append(root)
        return relaxed


def _relax_property(old: PropertyDefinition, versions: list[Item]) -> PropertyDefinition:
    """Return a property with only the constraints that `old` and all later `versions` of it share.

    A dropped property also comes back at once, without constraints, because it may hide a superclass's property.
    """
    if any(version is None or version.type != old.type for version in versions):
        return PropertyDefinition(name=old.name, type="ANY", collate=old.collate)
    relaxed = copy.deepcopy(old)
    for attribute in _CONSTRAINTS:
        if any(getattr(version, attribute) != getattr(old, attribute) for version in versions):
            relaxed.ClearField(attribute)  # type: ignore[arg-type]
    return relaxed
