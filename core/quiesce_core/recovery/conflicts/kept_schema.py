"""Finds what must stay as it is, because a class or a property does. This module does no I/O.

A conflict keeps a definition in its current state. The records were written for that state, so they stay too.
Otherwise an undo could delete the records of a class that a migration has replaced, although the old class cannot
come back.
"""

from collections.abc import Iterator, Set

from quiesce.records.schema import Schema
from quiesce_core.recovery.fields import list_different_fields
from quiesce_core.recovery.planning import EVERY_ACTION, Obstacle, Obstacles
from quiesce_core.recovery.schema.planning import ItemConflict, SchemaPlanner
from quiesce_core.recovery.schema.tracing import ItemKey, ItemKind, build_class_key, list_owners, split_definition
from quiesce_core.recovery.worksheet import Worksheet


class KeptSchema:
    """The classes, record clusters and properties that the planner's conflicts keep in their `live` state.

    `dropped_clusters` are the record clusters that the statements to undo have dropped.
    """

    def __init__(self, planner: SchemaPlanner, live: Schema, dropped_clusters: Set[int]) -> None:
        self._planner = planner
        self._live = live
        self._live_items = split_definition(live.definition)
        self._recreated_clusters = live.clusters.keys() & dropped_clusters
        self._class_keys = {
            key for key in planner.conflicts if key.kind is ItemKind.CLASS and not self._is_partly_back(key)
        }

    def _is_partly_back(self, class_key: ItemKey) -> bool:
        """Return whether an earlier run has recreated a dropped record cluster of a class.

        That run may have deleted the new records already, so the old records must still come back.
        """
        old = self._planner.tasks[class_key].original
        return any(cluster in self._recreated_clusters for cluster in (old.cluster_ids if old else ()))

    def _explain(self, key: ItemKey) -> str:
        return f"{self._planner.describe_item(key)} stays as it is"

    def list_parts_of_classes(self) -> Iterator[ItemConflict]:
        """Yield the properties and indexes of the kept classes, except for those that an earlier run has relaxed."""
        for key, task in self._planner.tasks.items():
            current = self._live_items.get(key)
            if current != task.original and current in task.selected_values:
                owners = [*list_owners(key, current), *list_owners(key, task.original)]
                yield from (ItemConflict(key, self._explain(owner)) for owner in owners if owner in self._class_keys)

    def find_obstacles(self, sheet: Worksheet) -> Obstacles:
        """Return the drafted changes of records in kept classes, and of the values of kept properties."""
        cluster_obstacles = dict(self._list_kept_clusters())
        field_obstacles: dict[int, dict[str, Obstacle]] = {}
        for cluster, name, obstacle in self._list_kept_fields():
            field_obstacles.setdefault(cluster, {})[name] = obstacle
        obstacles: Obstacles = {}
        if not (cluster_obstacles or field_obstacles):
            return obstacles

        for changes in sheet.read_changes():
            for rid, _, before, after in changes:
                if rid.cluster in cluster_obstacles:
                    # This includes the edge lists of a vertex, which therefore keeps its edges.
                    obstacles[rid, EVERY_ACTION] = cluster_obstacles[rid.cluster]
                elif rid.cluster in field_obstacles and before is not None and after is not None:
                    by_name = field_obstacles[rid.cluster]
                    # An edge list changes with its edges, not as a field.
                    task = sheet.find_task(rid)
                    names = by_name.keys() & (task.reversal.field_writers if task and task.reversal else ())
                    obstacles.update(
                        {(rid, name): by_name[name] for name in list_different_fields(before, after, names)}
                    )
        return obstacles

    def _list_kept_clusters(self) -> Iterator[tuple[int, Obstacle]]:
        for key in self._planner.conflicts:
            old = self._planner.tasks[key].original
            cluster_ids: list[int] = []
            if key in self._class_keys:
                versions = filter(None, (old, self._live_items.get(key)))
                cluster_ids = [cluster for version in versions for cluster in version.cluster_ids]
            elif key.kind is ItemKind.CLUSTER and old is None and key.name not in self._live.owners:
                cluster_ids = [int(key.name)]
            yield from ((cluster, Obstacle(self._explain(key), is_later_work=True)) for cluster in cluster_ids)

    def _list_kept_fields(self) -> Iterator[tuple[int, str, Obstacle]]:
        """Yield `(record cluster, field, reason)` for the properties that stay added, dropped, or of another type."""
        for key in self._planner.conflicts:
            if key.kind is not ItemKind.PROPERTY or build_class_key(key.class_name) not in self._live_items:
                continue
            old = self._planner.tasks[key].original
            current = self._live_items.get(key)
            if old is None or current is None or old.type != current.type:
                obstacle = Obstacle(self._explain(key), is_later_work=True)
                yield from (
                    (cluster, str(key.name), obstacle) for cluster in self._live.list_cluster_ids(key.class_name)
                )
