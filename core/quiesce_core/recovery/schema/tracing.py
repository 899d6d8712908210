"""Follows a database's definition through the archive to work out how to undo schema changes. This module does no I/O.

The archive stores the whole definition after each schema change. To keep other people's changes, a definition is split
into *items*: its record clusters, classes, properties, indexes and preserved sections. Each item is traced like a field
of a record (`RecordTrace`), with one difference. An undo sets a field once, but it may change an item twice: it first
removes a constraint, and restores the old constraint only after the records. So an earlier run of the undo has finished
with an item only if it has reached the old value.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database, IndexDefinition, PreserveSection, RecordCluster
from quiesce_core.recovery.tracing import VersionAuthor

# The undo appends this to the name of a class or an index while another one has that name.
TEMPORARY_SUFFIX = "_being_undone"


class ItemKind(Enum):
    """The kinds of item. The values are nouns for messages."""

    CLUSTER = "record cluster"
    CLASS = "class"
    PROPERTY = "property"
    INDEX = "index"
    SECTION = "setting"


class ItemKey(NamedTuple):
    """Identifies an item. A record cluster is identified by its id, and a class by its name in lower case."""

    kind: ItemKind
    name: str | int
    # For a property: the name of its class, in lower case.
    class_name: str = ""


# The protobuf message for the item's kind, or None if the item does not exist. A class does not contain its properties.
Item = Any
Items = Mapping[ItemKey, Item]


def build_class_key(class_name: str) -> ItemKey:
    """Return the key of a class, whose name may have any capitalization."""
    return ItemKey(ItemKind.CLASS, to_lower_case(class_name))


def select_kind(items: Items, kind: ItemKind) -> Items:
    """Return the items of one kind."""
    return {key: item for key, item in items.items() if key.kind is kind}


def is_dropped(key: ItemKey, originals: Items) -> bool:
    """Return whether the undo drops an item, because it did not exist before the selected statements."""
    return key in originals and originals[key] is None


def list_owners(key: ItemKey, item: Item) -> list[ItemKey]:
    """Return the class of a property or an index, if it has one."""
    if item is not None and key.kind is ItemKind.PROPERTY:
        return [build_class_key(key.class_name)]
    if item is not None and key.kind is ItemKind.INDEX and item.class_name:
        return [build_class_key(item.class_name)]
    return []


def split_definition(definition: Database) -> dict[ItemKey, Item]:
    """Return the items of a definition, in its order.

    They omit what no statement sets: counters, index ids, the state of index builds, and hidden record clusters.
    """
    items: dict[ItemKey, Item] = {}
    for cluster in definition.clusters:
        if not cluster.importing:
            items[ItemKey(ItemKind.CLUSTER, cluster.id)] = RecordCluster(id=cluster.id, name=cluster.name)
    for class_definition in definition.classes:
        attributes = copy.deepcopy(class_definition)
        attributes.ClearField("properties")
        items[build_class_key(attributes.name)] = attributes
        for declared in class_definition.properties:
            items[ItemKey(ItemKind.PROPERTY, declared.name, to_lower_case(attributes.name))] = declared
    for index in definition.indexes:
        items[ItemKey(ItemKind.INDEX, index.name)] = strip_index_state(index)
    for section, text in sorted(definition.preserved.items()):
        items[ItemKey(ItemKind.SECTION, section)] = PreserveSection(section=section, json=text)
    return items


def strip_index_state(index: IndexDefinition) -> IndexDefinition:
    """Return an index without its id and the state of its build."""
    stripped = copy.deepcopy(index)
    for name in ("id", "build", "maintained"):
        stripped.ClearField(name)
    return stripped


def describe_changes(current: Database, final: Database) -> list[str]:
    """Describe the steps from one definition to another, as in `restore index Item.code`. Indexes come first."""
    current_items = split_definition(current)
    final_items = split_definition(final)
    class_names = {
        key.name: item.name for key, item in (current_items | final_items).items() if key.kind is ItemKind.CLASS
    }
    descriptions = []
    for key in sorted(final_items | current_items, key=lambda key: key.kind is not ItemKind.INDEX):
        item = final_items.get(key)
        if item == current_items.get(key) or key.kind is ItemKind.CLUSTER:
            continue
        name = class_names[key.name] if key.kind is ItemKind.CLASS else key.name
        if key.kind is ItemKind.PROPERTY:
            name = f"{class_names[key.class_name]}.{name}"
        descriptions.append(f"{'drop' if item is None else 'restore'} {key.kind.value} {name}")
    return descriptions


class _PendingRevert(NamedTuple):
    """What is left to undo in one item."""

    # The value before the first selected change.
    original: Item
    # The last unrelated statement that changed the item since, or 0.
    writer: int = 0


class _TracedChange(NamedTuple):
    """One change of an item, with the state before it, so that a later undo of the change can be recognised."""

    statement_id: int
    old_value: Item
    old_pending: _PendingRevert | None


@dataclass(slots=True)
class _ItemTrace:
    """The history of one item since its first selected change. `pending` is None if there is nothing to undo."""

    pending: _PendingRevert | None = None
    changes: list[_TracedChange] = field(default_factory=list)
    # The values that the selected statements gave the item.
    selected_values: list[Item] = field(default_factory=list)
    # Whether an unrelated statement made the last change.
    is_last_set_by_others: bool = False

    def add_change(self, old: Item, new: Item, author: VersionAuthor) -> None:
        """Record that `author` changed the item from `old` to `new`, and update the pending revert."""
        change = _TracedChange(author.statement_id, old, self.pending)
        if not author.is_selected and (undone := self._find_undone_change(new, author)) is not None:
            # Continue as if the undone change had never happened.
            self.pending = undone.old_pending
        elif author.is_selected or author.is_earlier_undo:
            pending = self.pending or _PendingRevert(original=old)
            is_back_at_original = not pending.writer and new == pending.original
            self.pending = None if is_back_at_original else pending
        elif self.pending:
            self.pending = self.pending._replace(writer=author.statement_id)
        self.changes.append(change)
        if author.is_selected:
            self.selected_values.append(new)
        self.is_last_set_by_others = not (author.is_selected or author.is_earlier_undo)

    def _find_undone_change(self, new: Item, author: VersionAuthor) -> _TracedChange | None:
        """Return the oldest change that `author` reverted by setting the item to `new`, or None."""
        undone = (change for change in self.changes if change.statement_id in author.undoes)
        return next((change for change in undone if change.old_value == new), None)


class ItemTask(NamedTuple):
    """What the undo must do with one item."""

    # The value to restore.
    original: Item
    # The values that the item may have without a conflict: the last archived value, and those that this run has set.
    expected: list[Item]
    # The later statement that conflicts with the revert, or 0.
    writer: int
    # The values that the selected statements gave the item. Their records were written under these values.
    selected_values: list[Item]


def add_drop_task(tasks: dict[ItemKey, ItemTask], key: ItemKey) -> None:
    """Make the undo drop an item that it creates only for the time being."""
    tasks.setdefault(key, ItemTask(original=None, expected=[None], writer=0, selected_values=[]))


class SchemaTrace:
    """What the selected statements did to a definition, and what happened to it afterwards.

    Args:
        definition: the definition at the recovery point. Then add all later definitions, in log order.

    Attributes:
        first: the definition just before the first selected schema change.
    """

    def __init__(self, definition: Database) -> None:
        self.first = definition
        self._items = split_definition(definition)
        self._traces: dict[ItemKey, _ItemTrace] = {}

    def add_definition(self, definition: Database, author: VersionAuthor) -> None:
        """Compare the next definition with the previous one, and trace the items that differ."""
        old_items = self._items
        self._items = split_definition(definition)
        if not (self._traces or author.is_selected):
            self.first = definition
        if author.is_selected and author.is_declared_undo:
            # An undo may write past a constraint without changing it, so the undo of that undo must be able to as well.
            for key in select_kind(old_items, ItemKind.PROPERTY):
                self._traces.setdefault(key, _ItemTrace())
        for key in {**old_items, **self._items}:
            old = old_items.get(key)
            new = self._items.get(key)
            # An earlier undo also starts a trace, because an interrupted run may have left a temporary class.
            is_traced = author.is_selected or author.is_earlier_undo or key in self._traces
            if is_traced and old != new:
                trace = self._traces.setdefault(key, _ItemTrace())
                # Copy the items, because a reference to a submessage would keep the whole definition in memory.
                trace.add_change(copy.deepcopy(old), copy.deepcopy(new), author)

    def list_changed_classes(self) -> set[str]:
        """Return the lower-case names of the classes that have a changed property."""
        return {
            key.class_name for key, trace in self._traces.items() if key.kind is ItemKind.PROPERTY and trace.changes
        }

    def build_tasks(self) -> dict[ItemKey, ItemTask]:
        """Return a task for each item that remains to be reverted, in the order of their first selected changes."""
        tasks = {}
        for key, trace in self._traces.items():
            latest = self._items.get(key)
            if trace.pending is not None:
                tasks[key] = ItemTask(trace.pending.original, [latest], trace.pending.writer, trace.selected_values)
            elif key.kind in (ItemKind.PROPERTY, ItemKind.INDEX) and latest and not trace.is_last_set_by_others:
                # The item is back at its old value, but there may still be work. A migration may have lifted a
                # constraint for a while, and the undo's writes must then ignore it. An index may not be built yet.
                tasks[key] = ItemTask(latest, [latest], 0, trace.selected_values)
        return tasks
