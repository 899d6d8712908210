"""Applies the schema changes of an undo to the running cluster, before and after its records.

Each *step* replaces the whole definition, and the nodes apply it only if the definition is still the one from which it
was planned. After every step, whether it succeeded or not, the undo reads the definition and plans again. A concurrent
change or a lost response therefore needs no special handling. See docs/decisions/0126.
"""

import contextlib
import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping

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
from quiesce_core.recovery.schema.planning import ItemConflict, SchemaPlanner, count_cluster_records
from quiesce_core.recovery.schema.tracing import ItemKey, ItemKind, SchemaTrace, build_class_key, split_definition
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.changes import replace_definition
from quiesce_core.schema.compiled_schema import CompiledSchema


class SchemaUndo:
    """Reverts the schema changes in a trace. Call `check_record_counts`, `relax_schema`, and finally `restore_schema`.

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
        self._planner = SchemaPlanner(trace)
        self._live = live
        self._attempt = attempt
        self._conflict_action = conflict_action
        # Whether the cluster may have applied a step.
        self.has_begun = False
        self._make_plan(record_counts=None)
        self._descriptions = self._describe_differences()
        self._has_records_to_write = False

    def _make_plan(self, record_counts: Mapping[int, int] | None) -> None:
        live = self._live.schema
        self._plan = self._planner.plan(live, record_counts)
        # If the nodes would reject the final definition, fail now instead of after the records.
        self.final_schema = self._preview(self._plan.final)
        # The schema under which the records are written.
        self.relaxed_schema = self._preview(self._plan.relaxed)
        self.clusters_to_drop = live.clusters.keys() - {cluster.id for cluster in self._plan.final.clusters}

    def _preview(self, target: Database) -> CompiledSchema:
        """Return the schema that a step would produce. Raises InvalidSchemaChange if the nodes would reject it."""
        definition = self._live.schema.definition
        next_index = max((index.id for index in definition.indexes), default=0) + 1
        # `next_cluster` is not used, because every record cluster in a plan has its id.
        return CompiledSchema(replace_definition(definition, target, next_cluster=0, next_index=next_index).message)

    def check_record_counts(self, added_records: Mapping[int, int]) -> bool:
        """Plan again, now that the records are drafted. Return False if that found conflicts, which outdate the draft.

        `added_records` is the net number of records that the draft adds to each record cluster.
        """
        conflict_count = len(self._planner.conflicts)
        record_counts = count_cluster_records(self._live.schema)
        for cluster, added_count in added_records.items():
            record_counts[cluster] = record_counts.get(cluster, 0) + added_count
        self._make_plan(record_counts)
        return len(self._planner.conflicts) == conflict_count

    def refuse_conflicts(self) -> None:
        """Raise UndoSchemaConflict if there is a conflict, unless conflicts are skipped."""
        conflicts = list(self._planner.conflicts.values())
        if conflicts and self._conflict_action == RECORD_ACTION_CONFLICT:
            first = conflicts[0]
            raise first.error_class(change=self._describe_task(first.key), detail=first.detail, count=len(conflicts))

    # --- steps

    async def relax_schema(self) -> None:
        """Remove the added constraints and indexes, and bring back the dropped classes without theirs."""
        self._has_records_to_write = True
        await self._change_classes(self._plan_relaxing_step)

    def is_final(self) -> bool:
        """Return whether the live definition needs no further step."""
        return self._is_live(self._plan.final) and self._live.has_marker_of_step(continues=False)

    def _plan_relaxing_step(self) -> Database:
        self._make_plan(record_counts=None)
        self.refuse_conflicts()
        return _omit_new_indexes(self._plan.relaxed)

    async def restore_schema(self) -> None:
        """Drop the added classes, restore the old constraints, and then build the old indexes one by one.

        A conflict that arises this late stops nothing else, so that the schema does not stay relaxed.

        Raises:
            UndoSchemaConflict: something was not reverted, and conflicts are not skipped.
        """
        self._has_records_to_write = False
        await self._live.refresh_schema()
        await self._change_classes(self._plan_restoring_step)
        for key, task in list(self._planner.tasks.items()):
            if key.kind is ItemKind.INDEX and task.original is not None and key not in self._planner.conflicts:
                await self._restore_index(key)
        self.refuse_conflicts()
        await self._reach_definition(self._plan_restoring_step, is_last=True)

    def _plan_restoring_step(self, new_index_name: str = "") -> Database:
        """Return the final definition, in which only the index `new_index_name` has to be built."""
        self._make_plan(count_cluster_records(self._live.schema))
        return _omit_new_indexes(self._plan.final, except_name=new_index_name)

    async def _change_classes(self, plan_step: Callable[[], Database]) -> None:
        """Reach a definition without new indexes. A class whose records do not fit into its indexes is a conflict."""
        try:
            await self._reach_definition(plan_step)
        except (DuplicateKey, InvalidDocument) as error:
            detail = _explain_index_failure(error.reason, error.fields)
            for key in _list_classes_entering_indexes(self._live.schema, Schema(plan_step())):
                self._planner.add_conflict(ItemConflict(key, detail))
            await self._reach_definition(plan_step)

    async def _restore_index(self, key: ItemKey) -> None:
        """Create an index if it is missing, and wait until it is built. If that fails, the index is a conflict."""
        name = str(key.name)
        try:
            await self._create_index(name)
        except (DuplicateKey, InvalidDocument) as error:
            # The nodes build a small index within the step, and reject the step if the build fails.
            self._planner.add_conflict(ItemConflict(key, _explain_index_failure(error.reason, error.fields)))
            return

        await self._wait_for_build(name)
        index = self._live.schema.indexes.get(name)
        if index is None:
            self._planner.add_conflict(ItemConflict(key, "a later statement dropped it again"))
        elif index.build.failure:
            detail = _explain_index_failure(index.build.failure, index.build.fields)
            self._planner.add_conflict(ItemConflict(key, detail))

    async def _create_index(self, name: str) -> None:
        def plan_step() -> Database | None:
            # Stop as soon as the index exists, because a failed build would be planned again and again.
            return None if name in self._live.schema.indexes else self._plan_restoring_step(name)

        await self._reach_definition(plan_step)

    async def _wait_for_build(self, index_name: str) -> None:
        await self._live.client.raw.wait_for_index_builds(
            self._live.schema.definition,
            [index_name],
            # The coordinator stops an attempt that reports no progress, so the wait needs no limit of its own.
            stall_timeout_s=math.inf,
            on_progress=lambda: self._attempt.report_progress(f"build index {index_name}"),
        )
        await self._live.refresh_schema()

    async def _reach_definition(self, plan_step: Callable[[], Database | None], *, is_last: bool = False) -> None:
        """Apply the step that `plan_step` returns, until it returns None or the live definition."""
        for _ in range(RECOVERY_WRITE_ATTEMPTS):
            target = plan_step()
            if target is None:
                return
            # The marker must outlast an index build and a conflict, because both can leave the undo unfinished.
            is_complete = target == self._plan.final and all(index.id for index in target.indexes)
            continues = self._has_records_to_write or not (is_last or (is_complete and not self._planner.conflicts))
            if self._is_live(target):
                needs_marker = self._has_records_to_write or not continues
                if not needs_marker or self._live.has_marker_of_step(continues=continues):
                    return
            self._attempt.report_progress("schema")
            await self._attempt.check_ownership()
            self._planner.expect_definition(target)
            hit_failpoint("recovery.undo.schema.before")
            with contextlib.suppress(DefinitionOutdated):
                # A step whose response was lost cannot do harm later, because it expects today's definition.
                with contextlib.suppress(OutcomeUnknown):
                    await self._live.replace_definition(target, final=self._plan.final, continues=continues)
                self.has_begun = True
            hit_failpoint("recovery.undo.schema.after")
            await self._live.refresh_schema()
        raise RecoveryContended(detail=f"the schema changed during each of {RECOVERY_WRITE_ATTEMPTS} attempts")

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
        conflicts = self._planner.conflicts
        changes = [
            PlannedSchemaChange(
                description=self._describe_task(key), action=self._conflict_action, detail=conflict.detail
            )
            for key, conflict in conflicts.items()
        ]
        for key, description in self._descriptions.items():
            if key not in conflicts:
                changes.append(PlannedSchemaChange(description=description, action=RECORD_ACTION_REVERT))
        return changes

    def _describe_task(self, key: ItemKey) -> str:
        return self._descriptions.get(key) or f"revert {self._planner.describe_item(key)}"

    def list_remaining_changes(self) -> list[str]:
        """Describe the schema changes that were still missing when the definition was last read."""
        return list(self._describe_differences().values())

    def _describe_differences(self) -> dict[ItemKey, str]:
        """Describe each task that would change the live definition, as in `drop property Item.price`."""
        live = self._live.schema
        live_items = split_definition(live.definition)
        descriptions = {}
        for key, task in self._planner.tasks.items():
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
            descriptions[key] = f"{verb} {self._planner.describe_item(key)}"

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


def _omit_new_indexes(definition: Database, except_name: str = "") -> Database:
    """Return a definition without the indexes that must be built, except for the index `except_name`."""
    reduced = copy.deepcopy(definition)
    reduced.ClearField("indexes")
    reduced.indexes.extend(index for index in definition.indexes if index.id or index.name == except_name)
    return reduced


def _list_classes_entering_indexes(live: Schema, target: Schema) -> Iterator[ItemKey]:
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
