"""Plans the schema changes of an undo from the traced items and the live definition. This module does no I/O.

The records must be written under a schema that accepts both their current and their old values. So the plan has two
definitions:

* The *relaxed* definition comes first. It contains the classes and record clusters of both the old and the live schema,
  but only the constraints and indexes that they have in common.
* The *final* definition comes after the records. It is the live schema with the reverted items.

An item that cannot be reverted is a *conflict*, and stays as it is. Whatever depends on it then becomes a conflict too.
"""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from quiesce.records.schema import Schema
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, PropertyDefinition, RecordCluster
from quiesce_core.recovery.planning import describe_writer
from quiesce_core.recovery.schema.comparison import choose_cluster_name
from quiesce_core.recovery.schema.tracing import (
    Item,
    ItemKey,
    ItemKind,
    ItemRevert,
    Items,
    SchemaTrace,
    build_class_key,
    split_definition,
)
from quiesce_core.recovery.vertices import UNDONE_CLASS_SUFFIX
from quiesce_core.schema.changes import KEY_ATTRIBUTES, find_graph_moves

# An item that cannot be reverted, and why. The reason completes the sentence "The undo cannot …, because".
_Problem = tuple[ItemKey, str]
# The property attributes that can make the nodes reject a record, apart from its type.
_CONSTRAINTS = ("mandatory", "read_only", "not_null", "min", "max", "regexp")


class SchemaPlan(NamedTuple):
    """The two definitions of an undo. Each index has its live id, or the id 0 if it must be built."""

    relaxed: Database
    final: Database


class SchemaPlanner:
    """Plans the reverts of a schema trace. Each plan starts from the live schema, so it can plan again at any time.

    Attributes:
        reverts: the items that the undo must revert.
        conflicts: those that it cannot revert, each with the reason. A conflict remains in all later plans.
    """

    def __init__(self, trace: SchemaTrace) -> None:
        self.reverts = trace.build_reverts()
        self.conflicts: dict[ItemKey, str] = {}
        self._first = Schema(trace.first)
        self._first_items = split_definition(trace.first)
        self._changed_classes = trace.list_changed_classes()
        self._live = self._first
        self._live_items: Items = {}

    def plan(self, live: Schema, record_counts: Mapping[int, int] | None) -> SchemaPlan:
        """Return the plan for a live schema, and add any new conflicts to `conflicts`.

        `record_counts` is the number of records that each record cluster will contain once the records are reverted.
        If it is None, the conflicts that depend on these numbers are not detected yet.
        """
        self._live = live
        self._live_items = split_definition(live.definition)
        for key, revert in self.reverts.items():
            current = self._live_items.get(key)
            if current != revert.original and (revert.writer or current not in revert.expected):
                self.conflicts.setdefault(key, f"{describe_writer(revert.writer)} changed it")

        # Each round turns at least one more revert into a conflict, so the loop terminates.
        while True:
            # If a later statement has set an item to its old value, it is no conflict, but it must not be relaxed.
            reverted = {
                key: revert.original
                for key, revert in self.reverts.items()
                if key not in self.conflicts and not revert.writer
            }
            final_items = {key: item for key, item in {**self._live_items, **reverted}.items() if item is not None}
            if self._add_conflicts(self._find_structure_problems(reverted, final_items)):
                continue
            final = Schema(self._join_items(final_items))
            if self._add_conflicts(_find_inheritance_cycles(reverted, final)):
                continue
            relaxed = Schema(self._join_items(self._relax_items(reverted, final)))
            if not self._add_conflicts(self._find_record_problems(relaxed, final, record_counts)):
                return SchemaPlan(relaxed.definition, final.definition)

    def expect_definition(self, definition: Database) -> None:
        """Note that the undo is about to set a definition, so that later plans do not take it for a conflict."""
        items = split_definition(definition)
        for key, revert in self.reverts.items():
            if items.get(key) not in revert.expected:
                revert.expected.append(items.get(key))

    def _add_conflicts(self, problems: Iterator[_Problem]) -> bool:
        """Turn the reverts among `problems` into conflicts, and return whether any of them is new."""
        count = len(self.conflicts)
        for key, detail in list(problems):
            if key in self.reverts and self.reverts[key].original != self._live_items.get(key):
                self.conflicts.setdefault(key, detail)
        return len(self.conflicts) > count

    # --- conflicts

    def _find_structure_problems(self, reverted: Items, final_items: Items) -> Iterator[_Problem]:
        """Yield the reverts that would make the definition invalid, or would take something away from later work."""
        yield from self._find_parts_of_kept_classes(reverted)
        holders: dict[tuple[ItemKind, str | int], ItemKey] = {}
        for key, item in final_items.items():
            for needed_key in _list_requirements(key, item):
                if needed_key not in final_items and needed_key in reverted:
                    yield needed_key, f"{self.describe_item(key)} needs it"
                elif needed_key not in final_items:
                    yield key, f"{self.describe_item(needed_key)} does not exist"

            is_later_work = key not in reverted and item != self._first_items.get(key)
            if is_later_work:
                for used_key in self._list_lost_references(key, item, reverted):
                    yield used_key, f"{self.describe_item(key)} uses it"

            for claim, noun in _list_claims(key, item):
                if (holder := holders.setdefault(claim, key)) != key:
                    yield key, f"{self.describe_item(holder)} has the same {noun}"
                    yield holder, f"{self.describe_item(key)} has the same {noun}"

    def _find_parts_of_kept_classes(self, reverted: Items) -> Iterator[_Problem]:
        """Yield the reverts that make sense only together with the revert of a class that is a conflict."""
        for class_key in [key for key in self.conflicts if key.kind is ItemKind.CLASS]:
            old = self.reverts[class_key].original
            current = self._live_items.get(class_key)
            old_clusters = set(old.cluster_ids if old else ())
            current_clusters = set(current.cluster_ids if current else ())
            detail = f"{self.describe_item(class_key)} stays as it is"
            yield from ((ItemKey(ItemKind.CLUSTER, cluster), detail) for cluster in old_clusters ^ current_clusters)

            is_replaced = bool(old_clusters and current_clusters) and old_clusters.isdisjoint(current_clusters)
            if old is None or current is None or is_replaced:
                yield from ((key, detail) for key in reverted if class_key in self._list_all_owners(key))

    def _list_lost_references(self, key: ItemKey, item: Item, reverted: Items) -> Iterator[ItemKey]:
        """Yield the reverts that would drop the class that a property links to, or change an indexed property."""
        if key.kind is ItemKind.PROPERTY and item.linked_class:
            class_key = build_class_key(item.linked_class)
            if class_key in reverted and reverted[class_key] is None:
                yield class_key
        if key.kind is ItemKind.INDEX:
            for owner in self._live.list_class_and_superclasses(item.class_name):
                for index_field in item.fields:
                    property_key = ItemKey(ItemKind.PROPERTY, index_field.name, to_lower_case(owner.name))
                    current = self._live_items.get(property_key)
                    if _differ_in_keys(current, reverted.get(property_key, current)):
                        yield property_key

    def _find_record_problems(
        self, relaxed: Schema, final: Schema, record_counts: Mapping[int, int] | None
    ) -> Iterator[_Problem]:
        """Yield the reverts that are impossible because of the records in a record cluster."""
        live = self._live
        live_counts = {cluster.id: cluster.records for cluster in live.clusters.values()}
        yield from self._find_graph_problems(live, relaxed, live_counts)
        if record_counts is None:
            return

        for cluster in live.clusters:
            owner = live.owners.get(cluster)
            loses_class = owner is not None and cluster not in final.owners
            if cluster in final.clusters and not loses_class:
                continue
            # A record cluster that is older than its class keeps the records that it had before.
            old_count = self._first.count_records([cluster]) if cluster in final.clusters else 0
            if (count := record_counts.get(cluster, 0) - old_count) > 0:
                records = format_amount(count, "records")
                detail = f"it would lose {records} that other statements have written"
                yield ItemKey(ItemKind.CLUSTER, cluster) if owner is None else build_class_key(owner.name), detail
        yield from self._find_graph_problems(relaxed, final, record_counts)

    def _find_graph_problems(self, old: Schema, new: Schema, record_counts: Mapping[int, int]) -> Iterator[_Problem]:
        """Yield the classes whose superclasses the nodes would refuse to change from `old` to `new`."""
        filled_clusters = {cluster for cluster, count in record_counts.items() if count > 0 and cluster in new.clusters}
        for cluster in find_graph_moves(old, new, filled_clusters):
            owner = old.owners[cluster].name
            detail = f"the records of class {owner} would enter or leave the graph, which could leave dangling edges"
            for definition in old.list_class_and_superclasses(owner):
                if _get_position_in_graph(definition) != _get_position_in_graph(new.find_class(definition.name)):
                    yield build_class_key(definition.name), detail

    # --- the relaxed definition

    def _relax_items(self, reverted: Items, final: Schema) -> Items:
        """Return the items of the relaxed definition. Only reverted items differ from the live definition."""
        items = dict(self._live_items)
        used_names = {to_lower_case(cluster.name) for cluster in self._live.clusters.values()}
        for key, old in reverted.items():
            current = self._live_items.get(key)
            if current == old and (key.kind is not ItemKind.PROPERTY or old is None):
                continue
            # A class that will be dropped keeps its properties and indexes until then, in case it has to stay.
            is_in_dropped_class = any(reverted.get(owner, True) is None for owner in _list_owners(key, current))
            match key.kind:
                case ItemKind.CLUSTER if current is None:
                    items[key] = RecordCluster(id=old.id, name=choose_cluster_name(old, used_names))
                case ItemKind.CLASS if self._needs_temporary_class(current, old, final):
                    items[key] = self._relax_class(None, old, final)
                    self._add_temporary_class(current, items)
                case ItemKind.CLASS:
                    items[key] = self._relax_class(current, old, final)
                case ItemKind.PROPERTY if old is not None:
                    items[key] = _relax_property(old, [current, *self.reverts[key].selected_values])
                case ItemKind.PROPERTY | ItemKind.INDEX if not is_in_dropped_class:
                    items.pop(key, None)
        return items

    def _needs_temporary_class(
        self, current: ClassDefinition | None, old: ClassDefinition | None, final: Schema
    ) -> bool:
        """Return whether a class has replaced one of another kind (document, vertex or edge) under the same name."""
        if current is None or old is None or any(cluster in final.clusters for cluster in current.cluster_ids):
            return False
        is_other_kind = any(
            self._live.is_subclass(old.name, root) != final.is_subclass(old.name, root) for root in "VE"
        )
        return is_other_kind and self._live.find_class(current.name + UNDONE_CLASS_SUFFIX) is None

    def _add_temporary_class(self, current: Item, items: dict[ItemKey, Item]) -> None:
        """Give the records of a class that will be dropped a temporary class, in which they keep their kind."""
        temporary = copy.deepcopy(current)
        temporary.name += UNDONE_CLASS_SUFFIX
        key = build_class_key(temporary.name)
        items[key] = temporary
        self.reverts.setdefault(key, ItemRevert(original=None, expected=[None], writer=0, selected_values=[]))

    def _relax_class(self, current: ClassDefinition | None, old: ClassDefinition | None, final: Schema) -> Item:
        """Return a class with the record clusters of both versions, and only the superclasses that they share."""
        relaxed: Item = copy.deepcopy(current or old)
        # A record cluster can have only one class. It needs its old class for the old records to be accepted.
        kept_clusters = [cluster for cluster in relaxed.cluster_ids if cluster not in final.owners]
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
            for root in ("V", "E"):
                is_in_graph = self._live.is_subclass(current.name, root) or final.is_subclass(old.name, root)
                if is_in_graph and to_lower_case(root) not in map(to_lower_case, [old.name, *relaxed.super_classes]):
                    relaxed.super_classes.append(root)
        return relaxed

    # --- definitions and descriptions

    def _join_items(self, items: Items) -> Database:
        """Build a definition from items. This is the inverse of `split_definition`."""
        definition = Database()
        definition.clusters.extend(cluster for cluster in self._live.clusters.values() if cluster.importing)
        properties: dict[str, list[PropertyDefinition]] = {}
        for key, item in items.items():
            match key.kind:
                case ItemKind.CLUSTER:
                    definition.clusters.append(item)
                case ItemKind.CLASS:
                    definition.classes.append(item)
                case ItemKind.PROPERTY:
                    properties.setdefault(key.class_name, []).append(item)
                case ItemKind.INDEX:
                    definition.indexes.append(item)
                    if not self._needs_build(key, item):
                        definition.indexes[-1].id = self._live.indexes[item.name].id
                case ItemKind.SECTION:
                    definition.preserved[item.section] = item.json
        for class_definition in definition.classes:
            name = to_lower_case(class_definition.name)
            class_definition.properties.extend(self._order_properties(name, properties.get(name, [])))
        return definition

    def _needs_build(self, key: ItemKey, index: Item) -> bool:
        """Return whether an index is missing from the live schema, or is being restored and has failed to build."""
        if self._live_items.get(key) != index:
            return True
        is_restored = key in self.reverts and key not in self.conflicts and self.reverts[key].original == index
        return is_restored and bool(self._live.indexes[index.name].build.failure)

    def _order_properties(self, class_name: str, properties: list[PropertyDefinition]) -> list[PropertyDefinition]:
        """Put a class's old properties in their old order, followed by the newer properties."""
        old_class = self._first.classes.get(class_name)
        if old_class is None or class_name not in self._changed_classes:
            return properties
        ranks = {declared.name: rank for rank, declared in enumerate(old_class.properties)}
        return sorted(properties, key=lambda declared: ranks.get(declared.name, len(ranks)))

    def _list_all_owners(self, key: ItemKey) -> list[ItemKey]:
        """Return the class of a property or an index, in both its live and its old version."""
        return [*_list_owners(key, self._live_items.get(key)), *_list_owners(key, self.reverts[key].original)]

    def describe_item(self, key: ItemKey) -> str:
        """Return a phrase such as `property Item.price`."""
        name = self._find_name(key)
        if key.kind is ItemKind.PROPERTY:
            name = f"{self._find_name(build_class_key(key.class_name))}.{name}"
        return f"{key.kind.value} {name}"

    def _find_name(self, key: ItemKey) -> str:
        original = self.reverts[key].original if key in self.reverts else None
        item = original or self._live_items.get(key) or self._first_items.get(key)
        return str(key.name) if item is None or key.kind is ItemKind.SECTION else str(item.name)


def _find_inheritance_cycles(reverted: Items, final: Schema) -> Iterator[_Problem]:
    for key in reverted:
        if key.kind is ItemKind.CLASS and key.name in final.collect_descendants([str(key.name)]):
            yield key, "it would be its own superclass"


def _list_owners(key: ItemKey, item: Item) -> list[ItemKey]:
    if item is not None and key.kind is ItemKind.PROPERTY:
        return [build_class_key(key.class_name)]
    if item is not None and key.kind is ItemKind.INDEX and item.class_name:
        return [build_class_key(item.class_name)]
    return []


def _list_requirements(key: ItemKey, item: Item) -> list[ItemKey]:
    """Return the items without which a definition cannot contain this item."""
    if key.kind is not ItemKind.CLASS:
        return _list_owners(key, item)
    clusters = (ItemKey(ItemKind.CLUSTER, cluster) for cluster in item.cluster_ids)
    return [*clusters, *map(build_class_key, item.super_classes)]


def _list_claims(key: ItemKey, item: Item) -> list[tuple[tuple[ItemKind, str | int], str]]:
    """Return what no other item of this kind may have too, each with a noun for messages."""
    if key.kind is ItemKind.CLUSTER:
        return [((key.kind, to_lower_case(item.name)), "name")]
    if key.kind is ItemKind.CLASS:
        return [((key.kind, cluster), "record cluster") for cluster in item.cluster_ids]
    return []


def _differ_in_keys(first: PropertyDefinition | None, second: PropertyDefinition | None) -> bool:
    """Return whether an index on a property would need other keys if the property changed from `first` to `second`."""
    if first is None or second is None:
        return first is not None
    return any(getattr(first, attribute) != getattr(second, attribute) for attribute in KEY_ATTRIBUTES)


def _get_position_in_graph(definition: ClassDefinition | None) -> Collection[object] | None:
    return None if definition is None else (list(definition.super_classes), list(definition.cluster_ids))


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
