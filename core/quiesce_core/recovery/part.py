"""Recovers a part of a database into the running cluster, under the old record ids. It never deletes a record.

1. `part_schema.py` proves that the snapshot is an earlier state of the live database.
2. `selection.py` reads the old records into a worksheet.
3. `writer.py` drafts the changes with the rules of `planning.py`, and `checks.py` checks them. The draft is repeated
   without what the nodes would refuse, until it passes. A dry run ends here.
4. Dropped classes are created. Then `writer.py` writes the changes, in one write if they fit. If a conflict arises
   meanwhile, the rest begins again at 3.

A repeated run recognises the records of an unfinished one, and does the rest. It knows them by a version floor, because
a list of their ids would have no bound.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterator, Sequence
from itertools import chain, islice

from quiesce import reasons
from quiesce.client import AsyncClient
from quiesce.errors import NotApplied, QuiesceError, UnknownDatabase, is_error, wrap_errors_after_change
from quiesce.limits import RECOVERY_LISTED_SKIPS, RECOVERY_WRITE_ATTEMPTS
from quiesce.records import RID, RawRecord
from quiesce.records.changes import format_statement_id
from quiesce.records.point_database import PointDatabase
from quiesce.records.schema import Schema
from quiesce.sql.point_queries import PointView
from quiesce.text import format_amount
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.recovery_job_pb2 import (
    RECORD_ACTION_CONFLICT,
    RECORD_ACTION_DELETE,
    RECORD_ACTION_OMIT,
    RECORD_ACTION_OVERWRITE,
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_RELINK,
    RECORD_ACTION_REVERT,
    RECORD_ACTION_SKIP,
    RECORD_ACTION_WRITTEN_SINCE,
    PartChanges,
    PartReport,
    PlannedRecord,
    RecordAction,
    RecoverRequest,
    RecoveryReport,
)
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery import part_schema
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.checks import DraftChecker
from quiesce_core.recovery.fields import FieldDifference, add_field_changes, compare_fields
from quiesce_core.recovery.hidden import get_target_database
from quiesce_core.recovery.planning import PlannedChange, PlanRules, RecordTask
from quiesce_core.recovery.selection import PartSelector, check_selection
from quiesce_core.recovery.undo_ids import derive_recovery_id, is_undo
from quiesce_core.recovery.vertices import GraphSchema, list_link_targets
from quiesce_core.recovery.worksheet import Worksheet, batch_items, open_worksheet
from quiesce_core.recovery.writer import DraftOutdatedError, LiveDatabase, PartWriter
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.lineage import Lineage

# If the cluster may not know all versions that a record has had, its version rises by this much.
_UNKNOWN_VERSIONS_JUMP = 1_000_000
# The version floor is so far above the live versions. Clients must not reach it before an unfinished run continues.
_VERSION_FLOOR_MARGIN = 100_000
# Thousands of recoveries must not use up the 31 bits of a version.
_MAX_VERSION_WITH_MARGIN = 1 << 30
# If steps are allowed, they begin after so many attempts of the atomic write.
_ATTEMPTS_BEFORE_STEPS = 5
# A message of a dry run then has below 1 MiB.
_CHANGES_PER_MESSAGE = 100
# What prevents a recovery, and what it leaves out or overwrites. A dry run shows these notes before the changes.
_LEADING_NOTES = (RECORD_ACTION_CONFLICT, RECORD_ACTION_OMIT, RECORD_ACTION_SKIP, RECORD_ACTION_OVERWRITE)
# A report names so many classes, because the cluster stores it.
_NAMED_CLASSES = 20


async def recover_part(
    client: AsyncClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt
) -> RecoveryReport:
    """Recover the selection of a request. A dry run reports each change, and raises the same errors.

    Raises:
        PartOfOtherDatabase: the old record ids could name other records in the live database.
        NotInSnapshot: the snapshot lacks a selected class or record.
        RecordsConflict, InvalidSchemaChange: the checks before the first change have failed.
        RecoveryContended: other clients keep changing the records.
        FailedAfterChange: some changes are written, and the graph is consistent. Another run does the rest.
    """
    check_selection(request.selection)
    manifest = point.manifest
    name = get_target_database(request)
    source = await asyncio.to_thread(point.open_database, request.database)
    old = PointView(source).schema
    members = (await client.admin.members()).proto
    lineage = Lineage.from_member_list(members)
    _refuse_other_database(request, part_schema.find_lineage_problem(manifest, lineage))
    try:
        live = LiveDatabase(
            client, CompiledSchema(await client.raw.get_definition(name)), derive_recovery_id(attempt.job_id)
        )
    except UnknownDatabase:
        raise reasons.part_of_other_database(
            database=request.database, detail=f"the cluster has no database `{name}`"
        ) from None
    _refuse_other_database(request, part_schema.find_identity_problem(old, live.schema))
    knows_versions = manifest.cluster_id == lineage.cluster_id
    with open_worksheet() as sheet:
        recovery = PartRecovery(request, attempt, old, live, sheet, 1 if knows_versions else _UNKNOWN_VERSIONS_JUMP)
        await recovery.select_records(source)
        return await recovery.apply_tasks()


def _refuse_other_database(request: RecoverRequest, problem: str) -> None:
    if problem:
        raise reasons.part_of_other_database(database=request.database, detail=problem)


class PartRecovery:
    """The steps of a recovery, in their order. An undo fills the worksheet itself, and then calls `apply_tasks`."""

    def __init__(
        self,
        request: RecoverRequest,
        attempt: RecoveryAttempt,
        old: Schema,
        live: LiveDatabase,
        sheet: Worksheet,
        version_jump: int,
    ) -> None:
        self._request = request
        self._attempt = attempt
        self._old = old
        self._live = live
        self._sheet = sheet
        self.rules = PlanRules(
            GraphSchema(old, live.schema),
            request.on_conflict,
            sheet.find_old_record,
            sheet.find_later_writes,
            is_undo=request.HasField("undo"),
            version_floor=attempt.version_floor,
        )
        self._writer = PartWriter(live, sheet, self.rules, attempt, version_jump=version_jump)
        self._schema_changes: list[SchemaChange] = []
        self._has_changed_schema = False
        # An undo is as atomic as its statements, because a large write delays all clients, and rarely wins.
        self._is_atomic = not request.undo.resolved.had_steps
        self._dangling_links = 0

    async def select_records(self, source: PointDatabase) -> None:
        """Fill the worksheet with the selection of the request."""
        if self._attempt.start_index:
            async with contextlib.aclosing(self._live.read_events(self._attempt.start_index)) as events:
                async for event in events:
                    self._attempt.report_progress("select")
                    # A user who undoes the unfinished run, and then repeats it, wants its records back.
                    self._sheet.add_later_writes(() if is_undo(event.change.statement_id) else event.records)
        selector = PartSelector(source, self._live, self._sheet, self.rules, self._attempt)
        await selector.select_records(self._request.selection)
        await selector.add_related_records(self._request.selection.with_links)
        problem = part_schema.find_owner_problem(self._old, self._live.schema, self._sheet.list_task_clusters())
        _refuse_other_database(self._request, problem)

    async def apply_tasks(self) -> RecoveryReport:
        """Draft and check the tasks of the worksheet. Then write the changes, or report them in a dry run."""
        await self._plan_changes()
        for changes in self._sheet.read_changes():
            self._attempt.report_progress("check")
            self._dangling_links += await self._count_dangling_links(changes)
        if self._request.dry_run:
            await self._report_changes()
        self._refuse_conflicts()
        if not self._request.dry_run:
            try:
                await self._create_missing_schema()
                await self._write_changes()
            except QuiesceError:
                with wrap_errors_after_change(change := self._describe_written(), has_changed=bool(change)):
                    raise
        return self._build_report()

    async def _plan_changes(self) -> None:
        """Make a draft that the nodes accept. This ends, because each round refuses something for good."""
        while True:
            await self._writer.draft_changes()
            schema = self._live.schema
            # For an undo, the drop of a class is later work. So is a drop while a recovery writes.
            if not (self.rules.is_undo or self._writer.has_begun):
                self._schema_changes = self._plan_missing_schema()
                schema = part_schema.preview_schema(schema, self._schema_changes)
            checker = DraftChecker(self._live, self._sheet, self.rules, schema, self._attempt)
            await checker.check_changes()
            # A later draft must not give up the atomicity that the user was promised.
            if self._is_atomic and not (checker.obstacles or self._writer.has_begun):
                self._is_atomic = await self._writer.fits_one_write(schema)
            if not (self._is_atomic or checker.obstacles):
                checker.check_vertices_without_edges()
                checker.order_key_handovers()
            if not checker.obstacles:
                return
            self.rules.obstacles.update(checker.obstacles)

    def _plan_missing_schema(self) -> list[SchemaChange]:
        selection = self._request.selection
        old = self._old
        # A whole class comes back even if it had no records.
        whole_classes = () if selection.where else selection.classes
        class_names = chain.from_iterable(map(old.get_subclass_names, whole_classes))
        return part_schema.plan_missing_schema(old, self._live.schema, class_names, self._sheet.list_changed_clusters())

    async def _count_dangling_links(self, changes: Sequence[PlannedChange]) -> int:
        """Return how many links of recovered records will lead to missing records."""
        records = (after for _, action, _, after in changes if after and action != RECORD_ACTION_RELINK)
        links = [link for record in records for link in list_link_targets(record)]
        drafted = {rid: record is not None for rid, record in self._sheet.read_changed_records(set(links))}
        missing_ids = await self._live.find_missing(set(links) - drafted.keys())
        missing_ids.update(rid for rid, exists in drafted.items() if not exists)
        return sum(link in missing_ids for link in links)

    async def _report_changes(self) -> None:
        count = 0
        async with contextlib.aclosing(self._describe_changes()) as batches:
            async for records in batches:
                self._attempt.report_changes(PartChanges(records=records))
                count += len(records)
                if 0 < self._request.change_limit <= count:
                    return

    async def _describe_changes(self) -> AsyncGenerator[list[PlannedRecord]]:
        """Yield the notes that matter most, then what the recovery writes, then what was written since."""
        for action in _LEADING_NOTES:
            for messages in self._describe_notes(action):
                if action != RECORD_ACTION_OMIT:
                    await self._describe_conflicts(messages)
                yield list(messages.values())
        for changes in self._sheet.read_changes():
            for batch in batch_items(changes, max_count=_CHANGES_PER_MESSAGE):
                records = [self._describe_record(change.rid, change.action) for change in batch]
                for message, change in zip(records, batch, strict=True):
                    add_field_changes(message, compare_fields(change.before, change.after))
                yield records
        for messages in self._describe_notes(RECORD_ACTION_WRITTEN_SINCE):
            yield list(messages.values())

    def _describe_notes(self, action: RecordAction.ValueType) -> Iterator[dict[RID, PlannedRecord]]:
        for notes in batch_items(self._sheet.read_notes(action), max_count=_CHANGES_PER_MESSAGE):
            yield {rid: self._describe_record(rid, action, detail) for rid, _, detail in notes}

    async def _describe_conflicts(self, messages: dict[RID, PlannedRecord]) -> None:
        async for records in self._live.read_records(messages):
            for rid, current in records.items():
                if (task := self._sheet.find_task(rid)) is not None:
                    add_field_changes(messages[rid], self._list_differences(current, task))

    def _list_differences(self, current: RawRecord, task: RecordTask) -> list[FieldDifference]:
        if task.reversal is None:
            return self.rules.graph.list_differences(current, task.record)
        return list(compare_fields(current, task.record, task.reversal.field_writers))

    def _describe_record(self, rid: RID, action: RecordAction.ValueType, detail: str = "") -> PlannedRecord:
        owner = self._old.owners.get(rid.cluster) or self._live.schema.owners.get(rid.cluster)
        class_name = "" if owner is None else owner.name
        return PlannedRecord(id=rid.to_proto(), class_name=class_name, action=action, detail=detail)

    def _refuse_conflicts(self) -> None:
        if (note := next(self._sheet.read_notes(RECORD_ACTION_CONFLICT), None)) is not None:
            records = format_amount(self._sheet.count_notes()[RECORD_ACTION_CONFLICT], "records")
            reason = reasons.undo_conflict if self.rules.is_undo else reasons.records_conflict
            raise reason(records=records, rid=note.rid, detail=note.detail)

    async def _create_missing_schema(self) -> None:
        if self._schema_changes:
            await self._attempt.check_ownership()
            await self._live.client.raw.alter_schema(self._live.schema.name, self._schema_changes)
            self._has_changed_schema = True
            hit_failpoint("recovery.part.schema.after")

    async def _write_changes(self) -> None:
        live = self._live
        attempt = self._attempt
        failed_drafts = 0
        # An undo finds its earlier writes in the archive.
        if not (self.rules.is_undo or attempt.version_floor):
            # After a failover, an application's update jumps to a floor, and must not look like a write of this run.
            failover_floors = (floor.min_version for floor in live.schema.definition.version_floors.values())
            highest_version = max([live.highest_read_version, *failover_floors])
            margin = _VERSION_FLOOR_MARGIN if highest_version < _MAX_VERSION_WITH_MARGIN else 1
            await attempt.save_start(highest_version + margin, live.last_read_index)
        while failed_drafts < RECOVERY_WRITE_ATTEMPTS:
            needed_count = self._sheet.count_needed()
            may_fall_back = self._is_atomic and self._request.allow_steps
            max_attempts = _ATTEMPTS_BEFORE_STEPS if may_fall_back else RECOVERY_WRITE_ATTEMPTS
            try:
                return await self._writer.write_changes(atomic=self._is_atomic, max_attempts=max_attempts)
            except NotApplied as error:
                if not is_error(error, reasons.atomic_write_contended) or not may_fall_back:
                    raise
                self._is_atomic = False
            except DraftOutdatedError:
                failed_drafts = failed_drafts + 1 if self._sheet.count_needed() == needed_count else 0
                if may_fall_back and failed_drafts == max_attempts:
                    self._is_atomic = False
            await live.refresh_schema()
            await self._plan_changes()
            self._refuse_conflicts()
        reason = reasons.atomic_write_contended if self._is_atomic else reasons.recovery_contended
        raise reason(detail=f"a new conflict arose after each of {failed_drafts} plans")

    def _describe_written(self) -> str:
        """Return a sentence that says what this run has changed, or an empty string."""
        if count := self._sheet.count_changes(written=True).total():
            kind = "undo" if self.rules.is_undo else "recovery"
            statement = format_statement_id(self._live.statement_id)
            return f"The {kind} has changed {format_amount(count, 'records')}, as statement {statement}"
        return "The dropped classes exist again" if self._has_changed_schema else ""

    def _build_report(self) -> RecoveryReport:
        sheet = self._sheet
        is_written = not self._request.dry_run
        changes = sheet.count_changes(written=is_written)
        counts = changes + sheet.count_notes()
        skipped_notes = chain(sheet.read_notes(RECORD_ACTION_SKIP), sheet.read_notes(RECORD_ACTION_OMIT))
        class_names = [change.create_class.name for change in self._schema_changes if change.HasField("create_class")]
        part = PartReport(
            selected=sheet.count_record_tasks(only_selected=True),
            put_back=counts[RECORD_ACTION_PUT_BACK],
            overwritten=counts[RECORD_ACTION_OVERWRITE],
            relinked=counts[RECORD_ACTION_RELINK],
            reverted=counts[RECORD_ACTION_REVERT],
            deleted=counts[RECORD_ACTION_DELETE],
            skipped=counts[RECORD_ACTION_SKIP],
            omitted=counts[RECORD_ACTION_OMIT],
            written_since=counts[RECORD_ACTION_WRITTEN_SINCE],
            skipped_records=[self._describe_record(*note) for note in islice(skipped_notes, RECOVERY_LISTED_SKIPS)],
            dangling_links=self._dangling_links,
            created_classes=class_names[:_NAMED_CLASSES],
            created_class_count=len(class_names),
            atomic=self._is_atomic,
        )
        # An earlier attempt of this job may have left nothing to do.
        continues_writes = self._attempt.number > 1 and self.rules.version_floor
        statement_id = self._live.statement_id if (changes or continues_writes) and is_written else 0
        name = self._live.schema.name
        return RecoveryReport(database=name, records=changes.total(), part=part, statement_id=statement_id)
