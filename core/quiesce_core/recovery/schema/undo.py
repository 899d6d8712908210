"""Applies the schema changes of an undo to the running cluster, before and after its records.

Each *step* replaces the whole definition, and the nodes apply it only if the definition is still the one from which it
was planned. After every step, whether it succeeded or not, the undo reads the definition and plans again. A concurrent
change or a lost response therefore needs no special handling. See docs/decisions/0126.
"""

import contextlib
import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

from quiesce.errors import (
    DefinitionOutdated,
    DuplicateKey,
    InvalidDocument,
    OutcomeUnknown,
    RecoveryContended,
)
from quiesce.limits import RECOVERY_WRITE_ATTEMPTS
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import ClassDefinition, Database, PropertyDefinition
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_CONFLICT, RECORD_ACTION_REVERT, PlannedSchemaChange, RecordAction
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.schema.dropped_records import count_dropped_records
from quiesce_core.recovery.schema.indexes import IndexTransition
from quiesce_core.recovery.schema.planning import ItemConflict, SchemaPlanner, count_cluster_records
from quiesce_core.recovery.schema.tracing import (
    ItemKey,
    ItemKind,
    SchemaTrace,
    add_drop_task,
    build_class_key,
    describe_changes,
    split_definition,
)
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.changes import replace_definition
from quiesce_core.schema.compiled_schema import CompiledSchema


class _Step(NamedTuple):
    """A definition to set, and the record clusters that are closed to other writers from then on."""

    definition: Database
    closed_clusters: Set[int]
    # Whether the undo ends with this step, which then removes its marker.
    is_last: bool = False


# Plans a step. The argument is the name of the index whose build the step starts, or an empty string.
type _StepPlanner = Callable[[str], _Step]


class SchemaUndo:
    """Reverts the schema changes in a trace.

    Call `check_record_counts`, then `close_classes` and `relax_schema` if there are records to write, and finally
    `restore_schema`.

    Args:
        trace: what the selected statements did to the definition.
        live: the database to change.
        attempt: the run that this belongs to.
        conflict_action: CONFLICT if a conflict stops the undo, or SKIP.

    Raises:
        InvalidSchemaChange: the nodes would reject the reverted definition.
    """

    def __init__(
        self, trace: SchemaTrace, live: LiveDatabase, attempt: RecoveryAttempt, conflict_action: RecordAction.ValueType
    ) -> None:
        self.planner = SchemaPlanner(trace)
        self._live = live
        self._attempt = attempt
        self._conflict_action = conflict_action
        # Whether the cluster may have applied a step.
        self.has_begun = False
        # The indexes that would reject the reverted values, so that their classes are closed instead.
        self._violated_indexes: set[str] = set()
        self._closed_by_earlier_run = self._get_closed_clusters()
        self._make_plan(record_counts=None)
        self._descriptions = self._describe_differences()
        self._dropped_records: dict[ItemKey, int] = {}
        self._has_records_to_write = False

    def _make_plan(self, record_counts: Mapping[int, int] | None) -> None:
        live = self._live.schema
        self._plan = self.planner.plan(live, record_counts)
        # If the nodes would reject the final definition, fail now instead of after the records.
        self.final_schema = self._preview(self._plan.final)
        self._indexes = IndexTransition(live, Schema(self._plan.final))
        self._relaxed = self._indexes.add_to_relaxed(Schema(self._plan.relaxed), self._violated_indexes)
        self._relaxed_schema = self._preview(self._relaxed)
        self.clusters_to_drop = live.clusters.keys() - {cluster.id for cluster in self._plan.final.clusters}

    def _preview(self, target: Database) -> CompiledSchema:
        """Return the schema that a step would produce. Raises InvalidSchemaChange if the nodes would reject it."""
        definition = self._live.schema.definition
        next_index = max((index.id for index in definition.indexes), default=0) + 1
        # `next_cluster` is not used, because every record cluster in a plan has its id.
        return CompiledSchema(replace_definition(definition, target, next_cluster=0, next_index=next_index).message)

    def build_write_schema(self, *, is_relaxed: bool) -> CompiledSchema:
        """Return the schema that the reverted records must satisfy. `is_relaxed` is true after `relax_schema`.

        It lacks the constraints of the reverted properties, which bind only other writers. The migration may have
        lifted them for a while, and an old value may be older than its constraint.
        """
        schema = self._live.schema if is_relaxed else self._relaxed_schema
        if not self._live.undo.can_mark:
            return schema
        definition = copy.deepcopy(schema.definition)
        for owner in definition.classes:
            for declared in owner.properties:
                key = ItemKey(ItemKind.PROPERTY, declared.name, to_lower_case(owner.name))
                if key in self.planner.tasks and key not in self.planner.conflicts:
                    declared.CopyFrom(PropertyDefinition(name=declared.name, type="ANY"))
        return CompiledSchema(definition)

    def lift_indexes(self, violated_names: Set[str]) -> bool:
        """Do without the indexes that reject the drafted records, as far as the undo drops or builds them anyway.

        Return True if that has changed the plan, which outdates the draft.
        """
        if violated_names <= self._violated_indexes:
            return False
        relaxed = self._relaxed
        self._violated_indexes |= violated_names
        self._make_plan(record_counts=None)
        return self._relaxed != relaxed

    def check_record_counts(self, added_records: Mapping[int, int]) -> bool:
        """Plan again, now that the records are drafted. Return False if that found conflicts, which outdate the draft.

        `added_records` is the net number of records that the draft adds to each record cluster.
        """
        conflict_count = len(self.planner.conflicts)
        record_counts = count_cluster_records(self._live.schema)
        for cluster, added_count in added_records.items():
            record_counts[cluster] = record_counts.get(cluster, 0) + added_count
        self._make_plan(record_counts)
        self._dropped_records = count_dropped_records(self._live.schema, self.final_schema, record_counts)
        return len(self.planner.conflicts) == conflict_count

    def check_level(self) -> None:
        """Raise LevelTooLow if the undo has to rename an index or close a class, and the nodes cannot do that yet."""
        if self._indexes.list_replaced(self._indexes.returning) or self._list_clusters_without_index():
            self._live.undo.check_can_close()

    def add_conflicts(self, conflicts: Iterable[ItemConflict]) -> bool:
        """Leave these items as they are. If any conflict is new, plan again and return True."""
        conflict_count = len(self.planner.conflicts)
        for conflict in list(conflicts):
            if conflict.key in self.planner.tasks:
                self.planner.add_conflict(conflict)
        if len(self.planner.conflicts) == conflict_count:
            return False
        self._make_plan(record_counts=None)
        return True

    def refuse_conflicts(self) -> None:
        """Raise UndoSchemaConflict if there is a conflict, unless conflicts are skipped."""
        conflicts = list(self.planner.conflicts.values())
        if conflicts and self._conflict_action == RECORD_ACTION_CONFLICT:
            first = conflicts[0]
            raise first.error_class(change=self._describe_task(first.key), detail=first.detail, count=len(conflicts))

    # --- steps

    async def close_classes(self) -> bool:
        """Close the existing classes that `relax_schema` would close. Return True if any of them was still open.

        The caller must then check its plan again, because a write may have arrived just before the closing.
        """
        self._has_records_to_write = True
        closed_clusters = self._plan_relaxing_step().closed_clusters & self._live.schema.clusters.keys()
        if closed_clusters <= self._get_closed_clusters():
            return False
        await self._reach_step(lambda: _Step(self._live.schema.definition, closed_clusters))
        return True

    async def reopen_classes(self) -> None:
        """Revert `close_classes`, so that the write which has stopped the undo can be corrected."""
        await self._reach_step(lambda: _Step(self._live.schema.definition, self._closed_by_earlier_run))

    async def relax_schema(self) -> None:
        """Remove the rules that only the live schema has, and bring back the dropped classes."""
        await self._change_classes(self._plan_relaxing_step)
        for index in self._relaxed.indexes:
            if not index.id:
                await self._restore_index(index.name, self._plan_relaxing_step)

    def is_final(self) -> bool:
        """Return whether the live definition needs no further step."""
        return self._is_live(self._plan.final) and self._live.has_marker_of_step(continues=False)

    def _plan_relaxing_step(self, name_to_build: str = "") -> _Step:
        self._make_plan(record_counts=None)
        self.refuse_conflicts()
        definition = IndexTransition(self._live.schema, Schema(self._relaxed)).plan_step(name_to_build)
        closed_clusters = self._get_closed_clusters() | self._list_clusters_without_index()
        # A returning class has its unique indexes at once, so it can stay open in a cluster that cannot close it.
        if self._live.undo.can_mark:
            closed_clusters |= _list_returning_clusters(self._live.schema, self.final_schema, self._relaxed_schema)
        return _Step(definition, closed_clusters & self._relaxed_schema.clusters.keys())

    def _list_clusters_without_index(self) -> set[int]:
        """Return the record clusters that the relaxed definition deprives of an index which they need."""
        relaxed = self._relaxed_schema
        clusters = set(self._indexes.find_unguarded_clusters(relaxed))
        for index in self._indexes.list_replaced(self._indexes.returning):
            if index.name in self._violated_indexes:
                clusters.update(relaxed.list_cluster_ids(index.class_name))
        return clusters

    def _get_closed_clusters(self) -> frozenset[int]:
        return self._live.schema.clusters_closed_by_undo

    async def restore_schema(self) -> None:
        """Drop the added classes, restore the old constraints, and then build the old indexes one by one.

        A conflict that arises this late stops nothing else, so that the schema does not stay relaxed, and no class
        stays closed.

        Raises:
            UndoSchemaConflict: something was not reverted, and conflicts are not skipped.
        """
        self._has_records_to_write = False
        await self._live.refresh_schema()
        await self._change_classes(self._plan_restoring_step)
        for name in self._indexes.list_unbuilt_names():
            key = ItemKey(ItemKind.INDEX, name)
            if key in self.planner.tasks and key not in self.planner.conflicts:
                await self._restore_index(name, self._plan_restoring_step)
        self.refuse_conflicts()
        await self._reach_step(lambda: self._plan_restoring_step()._replace(is_last=True))

    def _plan_restoring_step(self, name_to_build: str = "") -> _Step:
        self._make_plan(count_cluster_records(self._live.schema))
        indexes = self._indexes
        definition = indexes.plan_step(name_to_build)
        unbuilt_names = indexes.list_unbuilt_names()
        closed_clusters = set(indexes.find_unguarded_clusters(Schema(definition)))
        for name in unbuilt_names:
            cluster_ids = self.final_schema.list_cluster_ids(self.final_schema.indexes[name].class_name)
            closed_clusters |= self._get_closed_clusters().intersection(cluster_ids)
        # The marker must outlast an index build and a conflict, because both can leave the undo unfinished.
        return _Step(definition, closed_clusters, is_last=not (unbuilt_names or self.planner.conflicts))

    async def _change_classes(self, plan_step: _StepPlanner) -> None:
        """Reach a definition without index builds. A class whose records do not fit into its indexes is a conflict."""
        try:
            await self._reach_step(lambda: plan_step(""))
        except (DuplicateKey, InvalidDocument) as error:
            # The record that is in the way may have arrived after the record counts were read.
            await self._live.refresh_schema()
            detail = _explain_index_failure(error.reason, error.fields)
            for key in list_classes_entering_indexes(self._live.schema, Schema(plan_step("").definition)):
                self.planner.add_conflict(ItemConflict(key, detail))
            await self._reach_step(lambda: plan_step(""))

    async def _restore_index(self, name: str, plan_step: _StepPlanner) -> None:
        """Build an index, and put it in the place of those that it replaces. If that fails, the index is a conflict."""
        build_name = self._indexes.choose_build_name(name)
        if build_name != name:
            add_drop_task(self.planner.tasks, ItemKey(ItemKind.INDEX, build_name))
        if problem := await self._build_index(name, build_name, plan_step):
            self.planner.add_conflict(ItemConflict(ItemKey(ItemKind.INDEX, name), problem))
        await self._reach_step(lambda: plan_step(""))

    async def _build_index(self, name: str, build_name: str, plan_step: _StepPlanner) -> str:
        """Create an index if it is missing, and wait until it is built. Return why that failed, or an empty string."""
        try:
            # Stop as soon as the index exists, because a failed build would be planned again and again.
            await self._reach_step(lambda: None if build_name in self._live.schema.indexes else plan_step(name))
        except (DuplicateKey, InvalidDocument) as error:
            # The nodes build a small index within the step, and reject the step if the build fails.
            return _explain_index_failure(error.reason, {**error.fields, "index": name})

        await self._wait_for_build(build_name)
        index = self._live.schema.indexes.get(build_name)
        if index is None:
            return "a later statement dropped it again"
        if index.build.failure:
            return _explain_index_failure(index.build.failure, {**index.build.fields, "index": name})
        return ""

    async def _wait_for_build(self, index_name: str) -> None:
        await self._live.client.raw.wait_for_index_builds(
            self._live.schema.definition,
            [index_name],
            # The coordinator stops an attempt that reports no progress, so the wait needs no limit of its own.
            stall_timeout_s=math.inf,
            on_progress=lambda: self._attempt.report_progress(f"build index {index_name}"),
        )
        await self._live.refresh_schema()

    async def _reach_step(self, plan_step: Callable[[], _Step | None]) -> None:
        """Apply the step that `plan_step` returns, until it returns None or a step that would change nothing."""
        for _ in range(RECOVERY_WRITE_ATTEMPTS):
            step = plan_step()
            if step is None or (self._has_marker_for(step) and self._is_live(step.definition)):
                return
            # A concurrent schema change may have led to a plan that needs a higher level than the first one.
            self.check_level()
            self._attempt.report_progress("schema")
            await self._attempt.check_ownership()
            self.planner.expect_definition(step.definition)
            hit_failpoint("recovery.undo.schema.before")
            with contextlib.suppress(DefinitionOutdated):
                # A step whose response was lost cannot do harm later, because it expects today's definition.
                with contextlib.suppress(OutcomeUnknown):
                    await self._live.replace_definition(
                        step.definition,
                        remaining_changes=describe_changes(step.definition, self._plan.final),
                        continues=not step.is_last,
                        closed_clusters=step.closed_clusters,
                    )
                self.has_begun = True
            hit_failpoint("recovery.undo.schema.after")
            await self._live.refresh_schema()
        raise RecoveryContended(detail=f"the schema changed during each of {RECOVERY_WRITE_ATTEMPTS} attempts")

    def _has_marker_for(self, step: _Step) -> bool:
        """Return whether the marker alone is no reason to apply a step."""
        if step.is_last or self._has_records_to_write:
            return self._live.has_marker_of_step(continues=not step.is_last, closed_clusters=step.closed_clusters)
        return step.closed_clusters == self._get_closed_clusters()

    def _is_live(self, target: Database) -> bool:
        live = self._live.schema.definition
        # Items have no index ids, so they do not show whether an index would be built again.
        if {index.id for index in target.indexes} != {index.id for index in live.indexes}:
            return False
        # Compare lists instead of dictionaries, because the order of the properties matters.
        target_items = split_definition(self._preview(target).definition)
        return list(target_items.items()) == list(split_definition(live).items())

    # --- reports

    def list_changes(self) -> list[PlannedSchemaChange]:
        """Return what the undo does to the schema, starting with the conflicts."""
        conflicts = self.planner.conflicts
        changes = [
            PlannedSchemaChange(
                description=self._describe_task(key), action=self._conflict_action, detail=conflict.detail
            )
            for key, conflict in conflicts.items()
        ]
        for key, description in self._descriptions.items():
            if key not in conflicts:
                records = self._dropped_records.get(key)
                changes.append(
                    PlannedSchemaChange(description=description, action=RECORD_ACTION_REVERT, records=records)
                )
        return changes

    def _describe_task(self, key: ItemKey) -> str:
        return self._descriptions.get(key) or f"revert {self.planner.describe_item(key)}"

    def list_remaining_changes(self) -> list[str]:
        """Describe the schema changes that were still missing when the definition was last read."""
        return list(self._describe_differences().values())

    def _describe_differences(self) -> dict[ItemKey, str]:
        """Describe each task that would change the live definition, as in `drop property Item.price`."""
        live = self._live.schema
        live_items = split_definition(live.definition)
        descriptions = {}
        for key, task in self.planner.tasks.items():
            current = live_items.get(key)
            is_live_index = key.kind is ItemKind.INDEX and current is not None
            is_unbuilt = is_live_index and live.indexes[str(key.name)].HasField("build")
            if current == task.original and not is_unbuilt:
                continue
            if task.original is None:
                verb = "drop"
            elif current is None or is_unbuilt:
                verb = "restore"
            else:
                verb = "revert"
            descriptions[key] = f"{verb} {self.planner.describe_item(key)}"

        for definition in self._plan.final.classes:
            if _has_other_order(definition.name, live, definition.properties):
                # No item stands for the order, so this key must differ from the key of the class.
                key = ItemKey(ItemKind.PROPERTY, "", to_lower_case(definition.name))
                descriptions[key] = f"restore the order of the properties of class {definition.name}"
        return descriptions


def _has_other_order(class_name: str, live: Schema, properties: Iterable[PropertyDefinition]) -> bool:
    """Return whether a class has the given properties, but in a different order."""
    live_class = live.find_class(class_name)
    live_names = [declared.name for declared in live_class.properties] if live_class else []
    target_names = [declared.name for declared in properties]
    return live_names != target_names and set(live_names) == set(target_names)


def _list_returning_clusters(live: Schema, final: Schema, relaxed: Schema) -> set[int]:
    """Return the record clusters of the classes that return from a drop, including those of a class with their name."""
    clusters: set[int] = set()
    for definition in final.classes.values():
        if definition.cluster_ids and live.clusters.keys().isdisjoint(definition.cluster_ids):
            clusters.update(relaxed.get_class(definition.name).cluster_ids)
    return clusters


def list_classes_entering_indexes(live: Schema, target: Schema) -> Iterator[ItemKey]:
    """Yield the indexed classes with records that gain a superclass or a record cluster in a step to `target`."""
    indexed_names = {name for index in target.indexes.values() for name in target.get_subclass_names(index.class_name)}
    for name in sorted(indexed_names):
        target_class = target.get_class(name)
        live_class = live.find_class(name) or ClassDefinition()
        gains_superclass = not set(target_class.super_classes) <= set(live_class.super_classes)
        gains_cluster = not set(target_class.cluster_ids) <= set(live_class.cluster_ids)
        record_count = live.count_records(live.clusters.keys() & target.list_cluster_ids(name))
        if record_count and (gains_superclass or gains_cluster):
            yield build_class_key(name)


def _explain_index_failure(reason: str, fields: Mapping[str, str]) -> str:
    """Return why an index cannot be built. The error's own message contains values, which the user may not read."""
    if reason == DuplicateKey.reason:
        return f"{fields['rid']} and {fields['other']} have the same key in the unique index `{fields['index']}`"
    if reason == InvalidDocument.reason:
        return f"the values of {fields['where']} are not valid keys"
    return f"the records cannot be indexed ({reason})"
