"""Applies the schema changes of an undo to the running cluster, before and after its records.

Each *step* replaces the whole definition, and the nodes apply it only if the definition is still the one from which it
was planned. After every step, whether it succeeded or not, the undo reads the definition and plans again. A concurrent
change or a lost response therefore needs no special handling. See docs/decisions/0126.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections.abc import Callable, Iterable, Mapping

from quiesce.errors import (
    DefinitionOutdated,
    DuplicateKey,
    InvalidDocument,
    OutcomeUnknown,
    RecoveryContended,
    UndoSchemaConflict,
)
from quiesce.limits import RECOVERY_WRITE_ATTEMPTS
from quiesce.records.schema import Schema
from quiesce.unicode import to_lower_case
from quiesce.v1.databases_pb2 import Database, PropertyDefinition
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_CONFLICT, RECORD_ACTION_REVERT, PlannedSchemaChange, RecordAction
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.schema.planning import SchemaPlanner
from quiesce_core.recovery.schema.tracing import ItemKey, ItemKind, SchemaTrace, split_definition
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.changes import replace_definition
from quiesce_core.schema.compiled_schema import CompiledSchema

# The nodes announce the end of an index build only through the definition.
_BUILD_POLL_S = 0.1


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

    def _make_plan(self, record_counts: Mapping[int, int] | None) -> None:
        live = self._live.schema
        self._plan = self._planner.plan(live, record_counts)
        self._preview(self._plan.final)
        # The schema under which the records are written.
        self.relaxed_schema = self._preview(self._plan.relaxed)
        self.clusters_to_drop = live.clusters.keys() - {cluster.id for cluster in self._plan.final.clusters}

    def _preview(self, wanted: Database) -> CompiledSchema:
        definition = self._live.schema.definition
        next_index = max((index.id for index in definition.indexes), default=0) + 1
        return CompiledSchema(replace_definition(definition, wanted, next_cluster=0, next_index=next_index).message)

    def check_record_counts(self, added_records: Mapping[int, int]) -> bool:
        """Plan again, now that the records are drafted. Return False if that found conflicts, which outdate the draft.

        `added_records` is the net number of records that the draft adds to each record cluster.
        """
        conflict_count = len(self._planner.conflicts)
        counts = self._count_live_records()
        self._make_plan(
            {cluster: counts.get(cluster, 0) + added_records.get(cluster, 0) for cluster in {*counts, *added_records}}
        )
        return len(self._planner.conflicts) == conflict_count

    def _count_live_records(self) -> dict[int, int]:
        return {cluster.id: cluster.records for cluster in self._live.schema.clusters.values()}

    def refuse_conflicts(self) -> None:
        """Raise UndoSchemaConflict if there is a conflict, unless conflicts are skipped."""
        conflicts = [change for change in self.list_changes() if change.action == RECORD_ACTION_CONFLICT]
        if conflicts:
            raise UndoSchemaConflict(change=conflicts[0].description, detail=conflicts[0].detail, count=len(conflicts))

    # --- steps

    async def relax_schema(self) -> None:
        """Remove the added constraints and indexes, and bring back the dropped classes without theirs."""

        def plan_step() -> Database:
            self._make_plan(record_counts=None)
            self.refuse_conflicts()
            return _keep_built_indexes(self._plan.relaxed)

        await self._reach_definition(plan_step)

    async def restore_schema(self) -> None:
        """Drop the added classes, restore the old constraints, and then build the old indexes one by one.

        A conflict that arises this late stops nothing else, so that the schema does not stay relaxed.

        Raises:
            UndoSchemaConflict: something was not reverted, and conflicts are not skipped.
        """

        def plan_step(index_name: str = "") -> Database:
            self._make_plan(self._count_live_records())
            return _keep_built_indexes(self._plan.final, also=index_name)

        await self._live.refresh_schema()
        try:
            await self._reach_definition(plan_step)
        except (DuplicateKey, InvalidDocument) as error:
            # A class has returned to a superclass, and its records do not fit into an index of that superclass.
            detail = _explain_index_failure(error.reason, error.fields)
            raise UndoSchemaConflict(change="restore the old superclasses", detail=detail, count=1) from None

        for key in self._planner.reverts:
            if key.kind is ItemKind.INDEX and key not in self._planner.conflicts:
                await self._restore_index(key, plan_step)
        self.refuse_conflicts()

    async def _restore_index(self, key: ItemKey, plan_step: Callable[[str], Database]) -> None:
        """Create an index if it is missing, and wait until it is built. If that fails, the index is a conflict."""
        name = str(key.name)

        def has_index() -> bool:
            return name in self._live.schema.indexes

        try:
            # Stop as soon as the index exists, because a failed build would be planned again and again.
            await self._reach_definition(lambda: None if has_index() else plan_step(name))
        except (DuplicateKey, InvalidDocument) as error:
            self._planner.conflicts[key] = _explain_index_failure(error.reason, error.fields)
            return

        last_build = None
        while has_index() and (index := self._live.schema.indexes[name]).HasField("build"):
            if index.build.failure:
                self._planner.conflicts[key] = _explain_index_failure(index.build.failure, index.build.fields)
                return
            # Report only real progress, so that the coordinator stops an attempt whose build hangs.
            if index.build != last_build:
                last_build = index.build
                self._attempt.report_progress(f"build index {name}")
            await asyncio.sleep(_BUILD_POLL_S)
            await self._live.refresh_schema()
        if not has_index() and self._planner.reverts[key].original is not None:
            self._planner.conflicts.setdefault(key, "a later statement dropped it again")

    async def _reach_definition(self, plan_step: Callable[[], Database | None]) -> None:
        """Apply the step that `plan_step` returns, until it returns None or the live definition."""
        for _ in range(RECOVERY_WRITE_ATTEMPTS):
            wanted = plan_step()
            if wanted is None or self._is_live(wanted):
                return
            self._attempt.report_progress("schema")
            await self._attempt.check_ownership()
            self._planner.expect_definition(wanted)
            hit_failpoint("recovery.undo.schema.before")
            with contextlib.suppress(DefinitionOutdated):
                # A step whose response was lost cannot do harm later, because it expects today's definition.
                with contextlib.suppress(OutcomeUnknown):
                    await self._live.replace_definition(wanted)
                self.has_begun = True
            hit_failpoint("recovery.undo.schema.after")
            await self._live.refresh_schema()
        raise RecoveryContended(detail=f"the schema changed during each of {RECOVERY_WRITE_ATTEMPTS} attempts")

    def _is_live(self, wanted: Database) -> bool:
        previewed = self._preview(wanted).definition
        live = self._live.schema.definition
        keeps_indexes = {index.id for index in wanted.indexes} == {index.id for index in live.indexes}
        return keeps_indexes and list(split_definition(previewed).items()) == list(split_definition(live).items())

    # --- reports

    def list_changes(self) -> list[PlannedSchemaChange]:
        """Return what the undo does to the schema, starting with the conflicts."""
        conflicts = self._planner.conflicts
        changes = [
            PlannedSchemaChange(
                description=self._descriptions.get(key) or f"revert {self._planner.describe_item(key)}",
                action=self._conflict_action,
                detail=detail,
            )
            for key, detail in conflicts.items()
        ]
        reverted = (description for key, description in self._descriptions.items() if key not in conflicts)
        return changes + [PlannedSchemaChange(description=text, action=RECORD_ACTION_REVERT) for text in reverted]

    def list_remaining_changes(self) -> list[str]:
        """Describe the schema changes that were still missing when the definition was last read."""
        return list(self._describe_differences().values())

    def _describe_differences(self) -> dict[ItemKey, str]:
        """Describe each revert that would change the live definition, as in `drop property Item.price`."""
        live = self._live.schema
        live_items = split_definition(live.definition)
        descriptions = {}
        for key, revert in self._planner.reverts.items():
            current = live_items.get(key)
            is_unbuilt = key.kind is ItemKind.INDEX and current and live.indexes[current.name].HasField("build")
            if revert.original is None:
                verb = "drop" if current is not None else ""
            elif current is None or is_unbuilt:
                verb = "restore"
            else:
                verb = "revert" if current != revert.original else ""
            if verb:
                descriptions[key] = f"{verb} {self._planner.describe_item(key)}"

        for definition in self._plan.final.classes:
            if _has_other_order(definition.name, live, definition.properties):
                # No item stands for the order, so this key must differ from the key of the class.
                key = ItemKey(ItemKind.PROPERTY, "", to_lower_case(definition.name))
                descriptions[key] = f"restore the order of the properties of class {definition.name}"
        return descriptions


def _has_other_order(class_name: str, live: Schema, wanted_properties: Iterable[PropertyDefinition]) -> bool:
    """Return whether a class has the wanted properties, but in a different order."""
    live_class = live.find_class(class_name)
    live_names = [declared.name for declared in live_class.properties] if live_class else []
    wanted_names = [declared.name for declared in wanted_properties]
    return live_names != wanted_names and set(live_names) == set(wanted_names)


def _keep_built_indexes(definition: Database, also: str = "") -> Database:
    """Return a definition without the indexes that must be built, except for the index named `also`."""
    reduced = copy.deepcopy(definition)
    reduced.ClearField("indexes")
    reduced.indexes.extend(index for index in definition.indexes if index.id or index.name == also)
    return reduced


def _explain_index_failure(reason: str, fields: Mapping[str, str]) -> str:
    """Return why an index cannot be built. The error's own message contains values, which the user may not read."""
    if reason == DuplicateKey.reason:
        return f"{fields['rid']} and {fields['other']} have the same key in the unique index `{fields['index']}`"
    if reason == InvalidDocument.reason:
        return f"the values of {fields['where']} are not valid keys"
    return f"the records cannot be indexed ({reason})"
