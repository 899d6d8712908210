"""Plans the schema changes of an undo from the traced items and the live definition. This module does no I/O.

The records must be written under a schema that accepts both their current and their old values. So the plan has two
definitions:

* The *relaxed* definition comes first. See `relaxing.py`.
* The *final* definition comes after the records. It is the live schema with the reverted items.

An item that cannot be reverted is a *conflict*, and stays as it is. Whatever depends on it then becomes a conflict too.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from quiesce.errors import UndoBreaksGraph, UndoSchemaConflict
from quiesce.records.schema import Schema
from quiesce.text import format_amount
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, PropertyDefinition
from quiesce_core.recovery.planning import describe_writer
from quiesce_core.recovery.schema.indexes import is_replaced_by
from quiesce_core.recovery.schema.relaxing import SchemaRelaxer
from quiesce_core.recovery.schema.tracing import (
    Item,
    ItemKey,
    ItemKind,
    Items,
    SchemaTrace,
    build_class_key,
    is_dropped,
    list_owners,
    select_kind,
    split_definition,
)
from quiesce_core.schema.changes import KEY_ATTRIBUTES, find_graph_moves


class ItemConflict(NamedTuple):
    """An item that cannot be reverted."""

    key: ItemKey
    # Completes the sentence "The undo cannot …, because".
    detail: str
    # The error whose message has the right remedy.
    error_class: type[UndoSchemaConflict] = UndoSchemaConflict


class _Claim(NamedTuple):
    """Something that only one item may have: the name of a record cluster, or a record cluster of a class."""

    noun: str
    value: str | int


class SchemaPlan(NamedTuple):
    """The two definitions of an undo. Each index has its live id, or the id 0 if it must be built."""

    relaxed: Database
    final: Database


class SchemaPlanner:
    """Plans the tasks of a schema trace. Each plan starts from the live schema, so it can plan again at any time.

    Attributes:
        tasks: the items that the undo must revert.
        conflicts: the items that it cannot revert. A conflict remains in all later plans.
    """

    def __init__(self, trace: SchemaTrace) -> None:
        self.tasks = trace.build_tasks()
        self.conflicts: dict[ItemKey, ItemConflict] = {}
        self._traced_keys = frozenset(self.tasks)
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
        for key, task in self.tasks.items():
            current = self._live_items.get(key)
            if current != task.original and (task.writer or current not in task.expected):
                self.add_conflict(ItemConflict(key, f"{describe_writer(task.writer)} changed it"))

        # Each round turns at least one more task into a conflict, so the loop terminates.
        while True:
            # The old values of the items to revert. If a later statement has already set an item to its old value, the
            # item is no conflict, but it must not be relaxed.
            originals = {
                key: task.original for key, task in self.tasks.items() if key not in self.conflicts and not task.writer
            }
            merged_items = {**self._live_items, **originals}
            final_items = {key: item for key, item in merged_items.items() if item is not None}
            if self._add_conflicts(self._find_structure_problems(originals, final_items)):
                continue
            final = Schema(self._join_items(final_items))
            if self._add_conflicts(_find_inheritance_cycles(originals, final)):
                continue
            relaxer = SchemaRelaxer(live, self._live_items, originals, final, self.tasks, self._traced_keys)
            relaxed = Schema(self._join_items(relaxer.relax_items()))
            if not self._add_conflicts(self._find_record_problems(relaxed, final, record_counts)):
                return SchemaPlan(relaxed.definition, final.definition)

    def expect_definition(self, definition: Database) -> None:
        """Note that the undo is about to set a definition, so that later plans do not take it for a conflict."""
        items = split_definition(definition)
        for key, task in self.tasks.items():
            if items.get(key) not in task.expected:
                task.expected.append(items.get(key))

    def add_conflict(self, conflict: ItemConflict) -> None:
        """Exclude an item from all later plans. An item keeps its first conflict, because that is the root cause."""
        self.conflicts.setdefault(conflict.key, conflict)

    def _add_conflicts(self, candidates: Iterator[ItemConflict]) -> bool:
        """Add the conflicts of items that the undo would change, and return whether any of them is new."""
        count = len(self.conflicts)
        # The generators read `conflicts`, so let them finish first.
        for conflict in list(candidates):
            task = self.tasks.get(conflict.key)
            if task is not None and task.original != self._live_items.get(conflict.key):
                self.add_conflict(conflict)
        return len(self.conflicts) > count

    # --- conflicts

    def _find_structure_problems(self, originals: Items, final_items: Items) -> Iterator[ItemConflict]:
        """Yield the items whose old values would make the definition invalid, or take something from later work."""
        yield from self._find_parts_of_kept_classes(originals)
        yield from self._find_indexes_without_replacement(originals)
        holders: dict[_Claim, ItemKey] = {}
        for key, item in final_items.items():
            for needed_key in _list_requirements(key, item):
                if needed_key in final_items:
                    continue
                if needed_key in originals:
                    yield ItemConflict(needed_key, f"{self.describe_item(key)} needs it")
                else:
                    yield ItemConflict(key, f"{self.describe_item(needed_key)} does not exist")

            is_later_work = key not in originals and item != self._first_items.get(key)
            if is_later_work:
                for used_key in self._list_lost_references(key, item, originals):
                    yield ItemConflict(used_key, f"{self.describe_item(key)} uses it")

            for claim in _list_claims(key, item):
                holder = holders.setdefault(claim, key)
                if holder != key:
                    yield ItemConflict(key, f"{self.describe_item(holder)} has the same {claim.noun}")
                    yield ItemConflict(holder, f"{self.describe_item(key)} has the same {claim.noun}")

    def _find_parts_of_kept_classes(self, originals: Items) -> Iterator[ItemConflict]:
        """Yield the items that can be reverted only together with a class that is a conflict."""
        for class_key in self.conflicts:
            if class_key.kind is not ItemKind.CLASS:
                continue
            old = self.tasks[class_key].original
            current = self._live_items.get(class_key)
            old_clusters = set(old.cluster_ids if old else ())
            current_clusters = set(current.cluster_ids if current else ())
            detail = f"{self.describe_item(class_key)} stays as it is"
            for cluster in old_clusters ^ current_clusters:
                yield ItemConflict(ItemKey(ItemKind.CLUSTER, cluster), detail)

            is_replaced = bool(old_clusters and current_clusters) and old_clusters.isdisjoint(current_clusters)
            if old is None or current is None or is_replaced:
                yield from (ItemConflict(key, detail) for key in originals if class_key in self._list_all_owners(key))

    def _find_indexes_without_replacement(self, originals: Items) -> Iterator[ItemConflict]:
        """Yield the live indexes that must stay, because the index that would replace them cannot return."""
        for key in self.conflicts:
            old = self.tasks[key].original
            if key.kind is not ItemKind.INDEX or old is None or old == self._live_items.get(key):
                continue
            for current in self._live.indexes.values():
                current_key = ItemKey(ItemKind.INDEX, current.name)
                is_obsolete = current.maintained and is_dropped(current_key, originals)
                if is_obsolete and is_replaced_by(current, self._live, old, self._live):
                    yield ItemConflict(current_key, f"{self.describe_item(key)} cannot take its place")

    def _list_lost_references(self, key: ItemKey, item: Item, originals: Items) -> Iterator[ItemKey]:
        """Yield the class that a property links to, if it is dropped, or the properties of an index that change."""
        if key.kind is ItemKind.PROPERTY and item.linked_class:
            class_key = build_class_key(item.linked_class)
            if is_dropped(class_key, originals):
                yield class_key
        if key.kind is ItemKind.INDEX:
            for owner in self._live.list_class_and_superclasses(item.class_name):
                for index_field in item.fields:
                    property_key = ItemKey(ItemKind.PROPERTY, index_field.name, to_lower_case(owner.name))
                    current = self._live_items.get(property_key)
                    if _differ_in_keys(current, originals.get(property_key, current)):
                        yield property_key

    def _find_record_problems(
        self, relaxed: Schema, final: Schema, record_counts: Mapping[int, int] | None
    ) -> Iterator[ItemConflict]:
        """Yield the items that cannot be reverted because of the records in a record cluster."""
        live = self._live
        yield from _find_graph_problems(live, relaxed, count_cluster_records(live))
        if record_counts is None:
            return

        for cluster in live.clusters:
            owner = live.owners.get(cluster)
            loses_class = owner is not None and cluster not in final.owners
            if cluster in final.clusters and not loses_class:
                continue
            # A record cluster that is older than its class keeps the records that it had before.
            old_count = self._first.count_records([cluster]) if cluster in final.clusters else 0
            lost_count = record_counts.get(cluster, 0) - old_count
            if lost_count > 0:
                key = ItemKey(ItemKind.CLUSTER, cluster) if owner is None else build_class_key(owner.name)
                records = format_amount(lost_count, "records")
                yield ItemConflict(key, f"it would lose {records} that other statements have written")
        yield from _find_graph_problems(relaxed, final, record_counts)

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
        is_restored = key in self.tasks and key not in self.conflicts and self.tasks[key].original == index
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
        return [*list_owners(key, self._live_items.get(key)), *list_owners(key, self.tasks[key].original)]

    def describe_item(self, key: ItemKey) -> str:
        """Return a phrase such as `property Item.price`."""
        name = self._find_name(key)
        if key.kind is ItemKind.PROPERTY:
            name = f"{self._find_name(build_class_key(key.class_name))}.{name}"
        return f"{key.kind.value} {name}"

    def _find_name(self, key: ItemKey) -> str:
        original = self.tasks[key].original if key in self.tasks else None
        item = original or self._live_items.get(key) or self._first_items.get(key)
        return str(key.name) if item is None or key.kind is ItemKind.SECTION else str(item.name)


def count_cluster_records(schema: Schema) -> dict[int, int]:
    """Return the number of records in each record cluster, by its id."""
    return {cluster.id: cluster.records for cluster in schema.clusters.values()}


def _find_inheritance_cycles(originals: Items, final: Schema) -> Iterator[ItemConflict]:
    for key in select_kind(originals, ItemKind.CLASS):
        if key.name in final.collect_descendants([str(key.name)]):
            yield ItemConflict(key, "it would be its own superclass")


def _find_graph_problems(before: Schema, after: Schema, record_counts: Mapping[int, int]) -> Iterator[ItemConflict]:
    """Yield the classes whose superclasses the nodes would refuse to change in a step from `before` to `after`."""
    filled_clusters = {cluster for cluster, count in record_counts.items() if count > 0 and cluster in after.clusters}
    for cluster in find_graph_moves(before, after, filled_clusters):
        owner = before.owners[cluster].name
        detail = f"the records of class {owner} would {_describe_graph_move(cluster, before, after)}"
        for definition in before.list_class_and_superclasses(owner):
            if _differ_in_hierarchy(definition, after.find_class(definition.name)):
                yield ItemConflict(build_class_key(definition.name), detail, UndoBreaksGraph)


def _describe_graph_move(cluster: int, before: Schema, after: Schema) -> str:
    was_edge_cluster = cluster in before.list_cluster_ids("E")
    is_edge_cluster = cluster in after.list_cluster_ids("E")
    if was_edge_cluster == is_edge_cluster:
        return "stop being vertices while the database has edges"
    return "stop being edges" if was_edge_cluster else "become edges"


def _differ_in_hierarchy(before: ClassDefinition, after: ClassDefinition | None) -> bool:
    """Return whether a class is dropped, or gets other superclasses or record clusters."""
    return after is None or before.super_classes != after.super_classes or before.cluster_ids != after.cluster_ids


def _list_requirements(key: ItemKey, item: Item) -> list[ItemKey]:
    """Return the items without which a definition cannot contain this item."""
    if key.kind is not ItemKind.CLASS:
        return list_owners(key, item)
    clusters = (ItemKey(ItemKind.CLUSTER, cluster) for cluster in item.cluster_ids)
    return [*clusters, *map(build_class_key, item.super_classes)]


def _list_claims(key: ItemKey, item: Item) -> list[_Claim]:
    if key.kind is ItemKind.CLUSTER:
        return [_Claim("name", to_lower_case(item.name))]
    if key.kind is ItemKind.CLASS:
        return [_Claim("record cluster", cluster) for cluster in item.cluster_ids]
    return []


def _differ_in_keys(first: PropertyDefinition | None, second: PropertyDefinition | None) -> bool:
    """Return whether an index on a property would need other keys if the property changed from `first` to `second`."""
    if first is None or second is None:
        return first is not None
    return any(getattr(first, attribute) != getattr(second, attribute) for attribute in KEY_ATTRIBUTES)
