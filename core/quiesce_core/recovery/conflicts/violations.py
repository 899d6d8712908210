"""Finds the later records that violate the constraints which an undo restores. They are kept, and only reported.

The undo writes only records that satisfy the old constraints, or that never did. So it is enough to check what others
have written since the statements, and what the undo skips. The archive and the change log list those writes, which
spares a scan of a large class.
"""

import contextlib
from collections.abc import AsyncGenerator, Iterable

from msgspec import UNSET

from quiesce.date_keys import measure_zone_offsets
from quiesce.errors import ChangeLogOff, ChangesTrimmed, ConstraintViolated
from quiesce.records import RID, RawRecord
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.recovery_job_pb2 import RECORD_ACTION_SKIP, SchemaViolation
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.conflicts.future_records import read_future_documents, scan_future_documents
from quiesce_core.recovery.schema.tracing import ItemKind
from quiesce_core.recovery.schema.undo import SchemaUndo
from quiesce_core.recovery.worksheet import Worksheet
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.constraints import check_constraints


class ViolationFinder:
    """Collects the later writes to the classes that an undo changes, and checks their records.

    Attributes:
        clusters: the record clusters whose constraints the undo may change.
        archived_index: the log index up to which the caller has passed all later writes to `add_writes`.
    """

    def __init__(self, live: LiveDatabase, sheet: Worksheet, schema_undo: SchemaUndo, attempt: RecoveryAttempt) -> None:
        self._live = live
        self._sheet = sheet
        self._schema_undo = schema_undo
        self._attempt = attempt
        self.archived_index = 0

        final = schema_undo.final_schema
        class_names = {
            key.class_name or str(key.name)
            for key in schema_undo.planner.tasks
            if key.kind in (ItemKind.CLASS, ItemKind.PROPERTY)
        }
        clusters = {cluster for name in class_names for cluster in final.list_cluster_ids(name)}
        if attempt.closes_security:
            clusters.difference_update(final.security.clusters)
        self.clusters = {
            cluster for cluster in clusters if (plan := final.get_cluster_plan(cluster)) and plan.constraints
        }

    def add_writes(self, changes: Iterable[Change]) -> None:
        """Remember the records that some later changes wrote."""
        self._sheet.add_records_to_validate(
            RID(columns.cluster, position)
            for change in changes
            for columns in change.clusters
            if columns.cluster in self.clusters
            for position in columns.positions
        )

    async def find_violations(self) -> AsyncGenerator[list[SchemaViolation]]:
        """Yield batches of the violations that remain after the draft, which is empty once it is written."""
        if not self.clusters:
            return
        try:
            await self._add_unarchived_writes()
        except ChangeLogOff, ChangesTrimmed:
            batches = scan_future_documents(self._live, self._sheet, self.clusters)
        else:
            skipped_ids = (note.rid for note in self._sheet.read_notes(RECORD_ACTION_SKIP))
            self._sheet.add_records_to_validate(rid for rid in skipped_ids if rid.cluster in self.clusters)
            batches = read_future_documents(self._live, self._sheet, self._sheet.read_records_to_validate())

        async with contextlib.aclosing(batches):
            async for records in batches:
                self._attempt.report_progress("check")
                violations = (_find_violation(record, self._schema_undo.final_schema) for record in records)
                yield [violation for violation in violations if violation is not None]

    async def _add_unarchived_writes(self) -> None:
        async with contextlib.aclosing(self._live.read_events(self.archived_index)) as events:
            async for event in events:
                self._attempt.report_progress("check")
                if event.change.statement_id != self._live.statement_id:
                    self.add_writes([event.change])


def _find_violation(record: RawRecord, schema: CompiledSchema) -> SchemaViolation | None:
    plan = schema.get_cluster_plan(record.rid.cluster) if record.rid.cluster in schema.clusters else None
    if plan is None or plan.read_fields is None:
        return None
    values = plan.read_fields(record.body)[1]
    try:
        check_constraints(plan.constraints, values, plan.field_positions, measure_zone_offsets(schema.time_zone_name))
    except ConstraintViolated as error:
        name = error.fields["property"]
        is_missing = values[plan.field_positions[name]] is UNSET
        problem = "it lacks the mandatory" if is_missing else "it violates the type or a constraint of"
        detail = f"{problem} property {error.fields['class_name']}.{name}"
        return SchemaViolation(id=record.rid.to_proto(), class_name=plan.name, detail=detail)
    return None
