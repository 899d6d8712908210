"""Decides which indexes each schema step of an undo has. This module does no I/O.

An index that the undo brings back is *returning*. A live index that the undo drops is *replaced* if a returning index
has its name, or one of its fields. A replaced index stays until its replacement has been built under a temporary name.
A single step then drops the one and renames the other, so a failed build leaves the class as it was.

In a planned definition, an index has its live id, or the id 0 if it must be built.
"""

import copy
from collections.abc import Iterable, Iterator, Set

from quiesce.records.schema import Schema
from quiesce.unicode import to_upper_case
from quiesce.v1.databases_pb2 import Database, IndexDefinition
from quiesce_core.recovery.schema.tracing import TEMPORARY_SUFFIX, strip_index_state


class IndexTransition:
    """The way from the live indexes to those of a `target` schema.

    Attributes:
        returning: the indexes that must be built, in the order in which to build them.
    """

    def __init__(self, live: Schema, target: Schema) -> None:
        self._live = live
        self._target = target
        self._renamed: list[IndexDefinition] = []
        self.returning: list[IndexDefinition] = []
        for index in target.indexes.values():
            if index.id:
                continue
            if (renamed := self._find_finished_build(index)) is not None:
                self._renamed.append(renamed)
            else:
                self.returning.append(index)
        # An index that needs the name of a live index comes last, because the others may replace that index too.
        self.returning.sort(key=lambda index: index.name in live.indexes)
        self._built = [*self._renamed, *(index for index in target.indexes.values() if index.id)]
        built_ids = {index.id for index in self._built}
        self._obsolete = [index for index in live.indexes.values() if index.maintained and index.id not in built_ids]

    def _get_temporary_name(self, index: IndexDefinition) -> str:
        name = index.name + TEMPORARY_SUFFIX
        while name in self._target.indexes:
            name += "_"
        return name

    def _find_finished_build(self, index: IndexDefinition) -> IndexDefinition | None:
        """Return the index that has been built under a temporary name, with its real name, or None."""
        temporary = self._live.indexes.get(self._get_temporary_name(index))
        if temporary is None or temporary.HasField("build"):
            return None
        renamed = _rename(temporary, index.name)
        return renamed if _is_same(renamed, index) else None

    def list_replaced(self, replacements: Iterable[IndexDefinition]) -> list[IndexDefinition]:
        """Return the live indexes that have to wait for one of these returning indexes."""
        taken_names = {index.name for index in self._built}
        replaced = {
            current.name: current
            for index in replacements
            for current in self._obsolete
            if is_replaced_by(current, self._live, index, self._target)
            and current.name not in taken_names
            and self._target.find_class(current.class_name)
        }
        return list(replaced.values())

    def choose_build_name(self, name: str) -> str:
        """Return the name under which an index of the target is built."""
        index = self._target.indexes[name]
        return self._get_temporary_name(index) if not index.id and self.list_replaced([index]) else name

    def _is_on_returning_class(self, index: IndexDefinition, schema: Schema) -> bool:
        """Return whether an index covers only record clusters that `schema` recreates, so that it needs no build."""
        cluster_ids = schema.list_cluster_ids(index.class_name)
        return bool(cluster_ids) and self._live.clusters.keys().isdisjoint(cluster_ids)

    def plan_step(self, name_to_build: str = "") -> Database:
        """Return the target as far as it needs no index build, except for the build of the index `name_to_build`."""
        indexes = [*self._built, *self.list_replaced(self.returning)]
        for index in self.returning:
            build_name = self.choose_build_name(index.name)
            needs_no_build = build_name == index.name and self._is_on_returning_class(index, self._target)
            if needs_no_build or index.name == name_to_build:
                indexes.append(_rename(index, build_name))
        return _replace_indexes(self._target.definition, indexes)

    def add_to_relaxed(self, relaxed: Schema, violated_names: Set[str]) -> Database:
        """Add the indexes that can be in force while the records are reverted to a relaxed definition.

        `violated_names` are the indexes that would reject the reverted values.
        """
        indexes = {name: index for name, index in relaxed.indexes.items() if index.id}
        waiting = []
        for index in self.returning:
            replaced = self.list_replaced([index])
            if replaced:
                can_return_first = all(_accepts_keys_of(index, current) for current in replaced)
            else:
                can_return_first = self._is_on_returning_class(index, relaxed)
            if can_return_first and index.name not in violated_names and index.name not in indexes:
                indexes[index.name] = index
            else:
                waiting.append(index)
        # An interrupted run may have built a replacement without giving it its name.
        for index in [*self._renamed, *self.list_replaced(waiting)]:
            if index.name not in violated_names:
                indexes.setdefault(index.name, index)
        return _replace_indexes(relaxed.definition, indexes.values())

    def list_unbuilt_names(self) -> list[str]:
        """Return the indexes of the target that are being built, followed by the returning ones."""
        live_indexes = (self._live.indexes[index.name] for index in self._target.indexes.values() if index.id)
        building = [index for index in live_indexes if index.HasField("build") and not index.build.failure]
        return [index.name for index in (*building, *self.returning)]

    def find_unguarded_clusters(self, step: Schema) -> Iterator[int]:
        """Yield the record clusters whose keys are unique both now and in the target, but would not be after a step."""
        step_indexes = {index.id: index for index in step.indexes.values()}
        for current in filter(_is_unique, self._live.indexes.values()):
            lost_clusters = set(self._live.list_cluster_ids(current.class_name))
            if current.id in step_indexes:
                lost_clusters.difference_update(step.list_cluster_ids(current.class_name))
            if not (lost_clusters and current.maintained):
                continue
            for index in filter(_is_unique, self._target.indexes.values()):
                if _collect_field_names(index).isdisjoint(_collect_field_names(current)):
                    continue
                clusters = lost_clusters.intersection(self._target.list_cluster_ids(index.class_name))
                if index.name in step.indexes and _is_same(step.indexes[index.name], index):
                    clusters.difference_update(step.list_cluster_ids(index.class_name))
                yield from clusters


def is_replaced_by(current: IndexDefinition, live: Schema, returning: IndexDefinition, target: Schema) -> bool:
    """Return whether a returning index takes over the name of a live index, or a field in one of its classes."""
    if current.name == returning.name:
        return True
    if _collect_field_names(current).isdisjoint(_collect_field_names(returning)):
        return False
    return not live.get_subclass_names(current.class_name).isdisjoint(target.get_subclass_names(returning.class_name))


def _accepts_keys_of(returning: IndexDefinition, current: IndexDefinition) -> bool:
    """Return whether a returning index accepts all records that a live index accepts, and also duplicates."""
    has_same_keys = returning.class_name == current.class_name and returning.fields == current.fields
    return has_same_keys and to_upper_case(returning.type).startswith("NOTUNIQUE")


def _is_unique(index: IndexDefinition) -> bool:
    return to_upper_case(index.type).startswith("UNIQUE")


def _is_same(first: IndexDefinition, second: IndexDefinition) -> bool:
    return strip_index_state(first) == strip_index_state(second)


def _collect_field_names(index: IndexDefinition) -> set[str]:
    return {index_field.name for index_field in index.fields}


def _rename(index: IndexDefinition, name: str) -> IndexDefinition:
    renamed = copy.deepcopy(index)
    renamed.name = name
    return renamed


def _replace_indexes(definition: Database, indexes: Iterable[IndexDefinition]) -> Database:
    changed = copy.deepcopy(definition)
    changed.ClearField("indexes")
    changed.indexes.extend(indexes)
    return changed
