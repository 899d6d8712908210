"""Partial recovery: brings classes or records (a *part* of a database) back into the running cluster.

The records keep their old ids, and no live record is ever deleted. The steps are:

1. `schema/comparison.py` verifies that the snapshot is an earlier state of the live database.
2. `selection.py` reads the old records into a *worksheet*, a temporary SQLite database, as one *task* each.
3. `writer.py` computes a *draft* of all changes, using the rules in `planning.py`, and `checks.py` checks it. Changes
   that the nodes would reject are excluded, and the draft is rebuilt until it passes. A dry run stops here.
4. Dropped classes are recreated. Then `writer.py` applies the changes, in one atomic write if they fit. If a new
   conflict arises in the meantime, the remaining tasks go back to step 3.

If a recovery is interrupted, running it again completes it. The new run recognises the records that were already
recovered by their high version (the *version floor*), because a list of their ids would be unbounded.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Iterator, Sequence, Set
from itertools import chain, islice

from quiesce.errors import (
    AtomicWriteContended,
    ChangeLogOff,
    ChangesTrimmed,
    NotApplied,
    PartOfOtherDatabase,
    QuiesceError,
    RecordsConflict,
    RecoveryContended,
    RepeatedRecoveryUnsafe,
    UndoConflict,
    UndoWriteRejected,
    UnknownDatabase,
    wrap_errors_after_change,
)
from quiesce.limits import RECOVERY_LISTED_SKIPS, RECOVERY_WRITE_ATTEMPTS, UNDO_LISTED_SCHEMA_CHANGES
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
    SchemaViolation,
)
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.checks import DraftChecker
from quiesce_core.recovery.conflicts.copies import CopyFinder
from quiesce_core.recovery.conflicts.indexes import IndexChecker
from quiesce_core.recovery.conflicts.kept_schema import KeptSchema
from quiesce_core.recovery.conflicts.violations import ViolationFinder
from quiesce_core.recovery.fields import FieldDifference, add_field_changes, compare_fields
from quiesce_core.recovery.hidden import get_target_database
from quiesce_core.recovery.latest.changes import ArchiveRepository
from quiesce_core.recovery.latest.guard import LatestGuard
from quiesce_core.recovery.planning import LinkTask, PlannedChange, PlanRules, RecordTask
from quiesce_core.recovery.schema.comparison import (
    find_identity_problem,
    find_lineage_problem,
    find_owner_problem,
    plan_missing_schema,
    preview_schema,
)
from quiesce_core.recovery.schema.tracing import SchemaTrace
from quiesce_core.recovery.schema.undo import SchemaUndo
from quiesce_core.recovery.selection import GuardedDatabase, PartSelector, check_selection
from quiesce_core.recovery.undo_ids import derive_recovery_id, is_recovery, is_undo
from quiesce_core.recovery.vertices import GraphSchema, list_link_targets
from quiesce_core.recovery.worksheet import Worksheet, batch_items, open_worksheet
from quiesce_core.recovery.writer import DraftOutdatedError, LiveDatabase, PartWriter
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.security import SecurityClasses, check_security_unchanged, find_security_classes
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.lineage import Lineage

# The version increase for a recovered record if this cluster may not have seen all of the record's versions.
_UNKNOWN_VERSIONS_JUMP = 1_000_000
# The distance of the version floor from the highest live version. Ordinary updates must not reach the floor before an
# interrupted run is repeated.
_VERSION_FLOOR_MARGIN = 100_000
# From this version on, the margin is 1, so that thousands of recoveries cannot exhaust the 31 bits of a version.
_MAX_VERSION_WITH_MARGIN = 1 << 30
# With `--allow-steps`, the number of failed atomic writes after which the recovery falls back to steps.
_ATTEMPTS_BEFORE_STEPS = 5
# Keeps each message of a dry run below 1 MiB.
_CHANGES_PER_MESSAGE = 75
# A dry run lists these records first: they block the recovery, are left out, or are overwritten.
_LEADING_NOTES = (RECORD_ACTION_CONFLICT, RECORD_ACTION_OMIT, RECORD_ACTION_SKIP, RECORD_ACTION_OVERWRITE)
# Limits the size of the report, which is stored in the cluster.
_MAX_REPORTED_CLASSES = 20


async def recover_part(
    client: DaemonClient,
    point: RecoveryPoint,
    request: RecoverRequest,
    attempt: RecoveryAttempt,
    other_repositories: Sequence[ArchiveRepository] = (),
) -> RecoveryReport:
    """Recover the selected classes and records from a recovery point into the live database.

    A dry run reports each change instead of writing it, and raises the same errors.

    Raises:
        PartOfOtherDatabase: the old record ids could refer to unrelated records in the live database.
        NotInSnapshot: a selected class or record is not in the snapshot.
        RecordsConflict, InvalidSchemaChange, SecurityClassClosed, RepeatedRecoveryUnsafe: nothing was changed.
        LatestLosesWrites: the request means `latest`, and selected records were written after the snapshot.
        RecoveryContended: other clients keep changing the records.
        FailedAfterChange: only some changes were written. The graph is consistent, and another run does the rest.
    """
    check_selection(request.selection)
    manifest = point.manifest
    name = get_target_database(request)
    source: PointDatabase = await asyncio.to_thread(point.open_database, request.database)
    old_schema = PointView(source).schema

    members = (await client.admin.members()).proto
    lineage = Lineage.from_member_list(members)
    _raise_if_other_database(request, find_lineage_problem(manifest, lineage))
    try:
        live_schema = CompiledSchema(await client.raw.get_definition(name))
    except UnknownDatabase:
        raise PartOfOtherDatabase(database=request.database, detail=f"the cluster has no database `{name}`") from None
    _raise_if_other_database(request, find_identity_problem(old_schema, live_schema))

    live = LiveDatabase(client, live_schema, derive_recovery_id(attempt.job_id))
    is_same_cluster = manifest.cluster_id == lineage.cluster_id
    # A recovered record must not reuse a version, and this cluster may not have seen all of an ancestor's versions.
    version_jump = 1 if is_same_cluster else _UNKNOWN_VERSIONS_JUMP
    with open_worksheet() as sheet:
        recovery = PartRecovery(request, attempt, old_schema, live, sheet, version_jump)
        if attempt.closes_security:
            source = GuardedDatabase(source, find_security_classes(old_schema))
        await recovery.select_records(source)
        guard = LatestGuard(client, point, request, attempt, lineage, other_repositories)
        await guard.check_part(source, live, sheet, recovery.rules.graph)
        return await recovery.apply_tasks()


def _raise_if_other_database(request: RecoverRequest, problem: str) -> None:
    if problem:
        raise PartOfOtherDatabase(database=request.database, detail=problem)


class PartRecovery:
    """Runs a partial recovery: call `select_records`, and then `apply_tasks`.

    An undo fills the worksheet itself, and calls only `apply_tasks`, after `plan_schema_undo` if it needs that.
    """

    def __init__(
        self,
        request: RecoverRequest,
        attempt: RecoveryAttempt,
        old: Schema,
        live: LiveDatabase,
        sheet: Worksheet,
        version_jump: int,
    ) -> None:
        """Prepare to recover selected records into a live database, or to undo statements in it.

        `old` is the schema at the recovery point, and `sheet` is the scratch storage for tasks and planned changes.
        A missing record comes back with a version that is at least `version_jump` above its old version.
        """
        self._request = request
        self._attempt = attempt
        self._old = old
        self._live = live
        self._sheet = sheet
        self.rules = PlanRules(
            graph=GraphSchema(old, live.schema),
            on_conflict=request.on_conflict,
            find_old_record=sheet.find_old_record,
            find_task=sheet.find_task,
            find_later_writes=sheet.find_later_writes,
            is_undo=request.HasField("undo"),
            version_floor=attempt.version_floor,
        )
        self._writer = PartWriter(live, sheet, self.rules, attempt, version_jump=version_jump)
        self._schema_changes: list[SchemaChange] = []
        self._has_changed_schema = False
        self._schema_undo: SchemaUndo | None = None
        self._dropped_clusters: Set[int] = frozenset()
        self._violation_finder: ViolationFinder | None = None
        self._violation_count = 0
        self._are_violations_incomplete = False
        self._listed_violations: list[SchemaViolation] = []
        # Start out with one atomic write, except to undo a statement that itself took several writes (`had_steps`).
        # A write of that size would delay all clients, and would rarely succeed on busy records.
        self._is_atomic = not request.undo.resolved.had_steps
        self._dangling_links = 0
        self._lacks_later_writes = False

    async def select_records(self, source: PointDatabase) -> None:
        """Fill the worksheet with tasks for the requested records, and for the records related to them."""
        if self._attempt.start_index:
            try:
                await self._read_later_writes()
            except ChangeLogOff, ChangesTrimmed:
                self._lacks_later_writes = True

        selector = PartSelector(source, self._live, self._sheet, self.rules, self._attempt)
        await selector.select_records(self._request.selection)
        await selector.add_related_records(self._request.selection.with_links)
        problem = find_owner_problem(self._old, self._live.schema, self._sheet.list_task_clusters())
        _raise_if_other_database(self._request, problem)

    async def _read_later_writes(self) -> None:
        """Find out what has been written since the start of the unfinished run that this run continues."""
        async with contextlib.aclosing(self._live.read_events(self._attempt.start_index)) as events:
            async for event in events:
                self._attempt.report_progress("select")
                statement_id = event.change.statement_id
                # Ignore undos: a user who undoes the unfinished run and then repeats it wants its records back.
                if not is_undo(statement_id):
                    self._sheet.add_later_writes(event.records, by_client=not is_recovery(statement_id))

    def _check_keeps_later_work(self) -> None:
        """Raise RepeatedRecoveryUnsafe if the draft may bring back what a client removed after an unfinished run."""
        if self._schema_changes:
            # The unfinished run had recreated all classes before it saved its start.
            raise RepeatedRecoveryUnsafe(detail="it would recreate a class that has been dropped since")
        if self._lacks_later_writes and self._sheet.count_needed():
            detail = "their writes are unknown. The cluster keeps them for an hour, and only with continuous backup"
            raise RepeatedRecoveryUnsafe(detail=detail)
        for task in chain.from_iterable(chain.from_iterable(self._sheet.read_needed_tasks())):
            self._attempt.report_progress("check")
            if not isinstance(task, LinkTask) or self.rules.graph.is_edge(task.target):
                continue
            # A lightweight edge has no record, so its deletion shows only in the writes to both ends.
            if all(self._sheet.find_later_writes(rid).may_have_lost_links for rid in (task.vertex, task.target)):
                detail = f"a client may have deleted the lightweight edge between {task.vertex} and {task.target}"
                raise RepeatedRecoveryUnsafe(detail=detail)

    async def plan_schema_undo(self, trace: SchemaTrace, dropped_clusters: Set[int]) -> ViolationFinder:
        """Make the undo revert the schema changes in a trace, before and after it writes the records.

        `dropped_clusters` are the record clusters that they dropped. Pass the archived later writes to the result.
        """
        await self._live.refresh_schema()
        self._schema_undo = SchemaUndo(trace, self._live, self._attempt, self.rules.conflict_action)
        self._dropped_clusters = dropped_clusters
        self._violation_finder = ViolationFinder(self._live, self._sheet, self._schema_undo, self._attempt)
        return self._violation_finder

    def get_write_schema(self) -> CompiledSchema:
        """Return the schema against which the records are checked. It has all classes that they need."""
        if self._schema_undo is not None:
            return self._schema_undo.build_write_schema(is_relaxed=self._writer.has_begun)
        if self._schema_changes and not self._writer.has_begun:
            return preview_schema(self._live.schema, self._schema_changes)
        return self._live.schema

    async def apply_tasks(self) -> RecoveryReport:
        """Draft and check the changes for the worksheet's tasks. Then write them or, in a dry run, report them."""
        await self._plan_changes()
        if self._attempt.start_index and not self._request.force:
            self._check_keeps_later_work()
        for changes in self._sheet.read_changes(only_linking=True):
            self._attempt.report_progress("check")
            self._dangling_links += await self._count_dangling_links(changes)
        if self._request.dry_run:
            await self._report_changes()
            await self._find_violations()
        self._refuse_conflicts()
        if self._schema_undo is not None:
            self._schema_undo.check_level()
        if not self._request.dry_run:
            try:
                await self._create_missing_schema()
                if self._schema_undo is not None and self._sheet.count_needed():
                    await self._relax_schema(self._schema_undo)
                await self._write_changes()
                if self._schema_undo is not None:
                    await self._schema_undo.restore_schema()
            except QuiesceError:
                written = self._describe_written()
                with wrap_errors_after_change(written, has_changed=bool(written)):
                    raise
            try:
                await self._find_violations()
            except QuiesceError:
                # The undo is complete, and this search only adds to its report.
                self._are_violations_incomplete = True
        return self._build_report()

    async def _relax_schema(self, schema_undo: SchemaUndo) -> None:
        while True:
            await self._close_classes(schema_undo)
            conflict_count = len(schema_undo.planner.conflicts)
            await schema_undo.relax_schema()
            if len(schema_undo.planner.conflicts) == conflict_count:
                break
            # The draft still relies on a schema change that is now skipped.
            await self._plan_changes()
            self._refuse_conflicts()
        self._writer.precedes_schema_step = not schema_undo.is_final()

    async def _close_classes(self, schema_undo: SchemaUndo) -> None:
        # A closed class loses its index, so make sure first that no write has arrived which prevents the rebuild.
        while await schema_undo.close_classes():
            try:
                await self._plan_changes()
                self._refuse_conflicts()
            except NotApplied:
                await schema_undo.reopen_classes()
                raise

    async def _plan_changes(self) -> None:
        """Build a draft that the nodes will accept, and decide whether it can be written atomically.

        Each round drafts all changes and checks them. Changes that the nodes would reject (obstacles) are excluded
        from all later rounds. In an undo, so are the changes that belong to a conflict, and the schema changes that
        would lose records or fail. Each round but the last excludes something, so the loop terminates.
        """
        self.check_records_open(find_security_classes(self._old))
        self.check_records_open(self._live.schema.security)
        while True:
            schema_undo = None if self._writer.has_begun else self._schema_undo
            if schema_undo is not None:
                self.rules.clusters_to_drop.clear()
                self.rules.clusters_to_drop.update(schema_undo.clusters_to_drop)
            await self._writer.draft_changes()
            if schema_undo is not None and self._exclude_kept_schema(schema_undo):
                continue
            # Recreate dropped classes, unless the drop counts as later work: in an undo, or once writing has begun.
            if not (self.rules.is_undo or self._writer.has_begun):
                self._schema_changes = self._plan_missing_schema()

            schema = self.get_write_schema()
            checker = DraftChecker(self._live, self._sheet, self.rules, schema, self._attempt)
            await checker.check_changes()
            # Decide this only before writing, because a later draft must not give up the announced atomicity.
            if self._is_atomic and not (checker.obstacles or self._writer.has_begun):
                self._is_atomic = await self._writer.fits_one_write(schema)
            if not (self._is_atomic or checker.obstacles):
                checker.check_vertices_without_edges()
                checker.order_key_handovers()
            if schema_undo is not None and schema_undo.lift_indexes(checker.violated_indexes):
                continue
            if checker.obstacles:
                self.rules.obstacles.update(checker.obstacles)
            elif await self._exclude_copies(schema_undo):
                continue
            elif schema_undo is None or await self._check_final_schema(schema_undo):
                break
        self._check_draft_open()

    def _exclude_kept_schema(self, schema_undo: SchemaUndo) -> bool:
        """Extend the schema's conflicts to the parts and records of what stays. Return whether that excluded more."""
        kept_schema = KeptSchema(schema_undo.planner, self._live.schema, self._dropped_clusters)
        has_new_conflicts = schema_undo.add_conflicts(kept_schema.list_parts_of_classes())
        obstacle_count = len(self.rules.obstacles)
        self.rules.obstacles.update(kept_schema.find_obstacles(self._sheet))
        return has_new_conflicts or len(self.rules.obstacles) > obstacle_count

    async def _exclude_copies(self, schema_undo: SchemaUndo | None) -> bool:
        """Keep the copies of the old data that an undo skips. Return whether the draft would remove any."""
        if not self.rules.is_undo:
            return False
        finder = CopyFinder(self._live, self._sheet, self.rules, self._old, self._attempt)
        await finder.check_draft(changes_schema=self._schema_undo is not None)
        self.rules.obstacles.update(finder.obstacles)
        if schema_undo is not None:
            schema_undo.add_conflicts(finder.list_classes_with_copies())
        return bool(finder.obstacles)

    async def _check_final_schema(self, schema_undo: SchemaUndo) -> bool:
        """Check the restored schema against the records as they will be. Return False if that found conflicts."""
        if not schema_undo.check_record_counts(self._sheet.count_added_records()):
            return False
        checker = IndexChecker(self._live, self._sheet, self.rules, schema_undo, self._attempt)
        return not schema_undo.add_conflicts(await checker.find_conflicts())

    async def _find_violations(self) -> None:
        """Count and list the records that violate the restored schema. A dry run also reports each of them."""
        if self._violation_finder is None:
            return
        limit = self._request.change_limit
        async with contextlib.aclosing(self._violation_finder.find_violations()) as batches:
            async for violations in batches:
                if self._request.dry_run:
                    reported = violations[: max(limit - self._violation_count, 0)] if limit else violations
                    for batch in batch_items(reported, max_count=_CHANGES_PER_MESSAGE):
                        self._attempt.report_changes(PartChanges(violations=batch))
                self._violation_count += len(violations)
                self._listed_violations += violations[: RECOVERY_LISTED_SKIPS - len(self._listed_violations)]

    def check_records_open(self, security: SecurityClasses) -> None:
        """Raise SecurityClassClosed if a task is in one of these classes, and they are closed to the user."""
        if security and self._attempt.closes_security:
            security.check_clusters(sorted(self._sheet.list_task_clusters()))

    def _check_draft_open(self) -> None:
        """Raise SecurityClassClosed if the draft relinks a closed vertex, or changes a closed class."""
        if not self._attempt.closes_security:
            return
        live = self._live.schema
        if live.security:
            live.security.check_clusters(sorted(self._sheet.list_changed_clusters()))
        check_security_unchanged(live, self.get_write_schema())
        if self._schema_undo is not None:
            check_security_unchanged(live, self._schema_undo.final_schema)

    def _plan_missing_schema(self) -> list[SchemaChange]:
        selection = self._request.selection
        old = self._old
        # A class that is selected as a whole is recreated even if it had no records.
        whole_classes = () if selection.where else selection.classes
        class_names = chain.from_iterable(map(old.get_subclass_names, whole_classes))
        return plan_missing_schema(old, self._live.schema, class_names, self._sheet.list_changed_clusters())

    async def _count_dangling_links(self, changes: Sequence[PlannedChange]) -> int:
        """Return the number of links in the recovered records that will point to missing records."""
        records = (after for _, action, _, after in changes if after and action != RECORD_ACTION_RELINK)
        links = [link for record in records for link in list_link_targets(record)]
        drafted = {rid: record is not None for rid, record in self._sheet.read_changed_records(set(links))}
        missing_ids = await self._live.find_missing(set(links) - drafted.keys())
        missing_ids.update(rid for rid, exists in drafted.items() if not exists)
        return sum(link in missing_ids for link in links)

    async def _report_changes(self) -> None:
        if self._schema_undo is not None:
            for schema_changes in batch_items(self._schema_undo.list_changes(), max_count=_CHANGES_PER_MESSAGE):
                self._attempt.report_changes(PartChanges(schema_changes=schema_changes))
        count = 0
        async with contextlib.aclosing(self._describe_changes()) as batches:
            async for records in batches:
                self._attempt.report_changes(PartChanges(records=records))
                count += len(records)
                if 0 < self._request.change_limit <= count:
                    return

    async def _describe_changes(self) -> AsyncGenerator[list[PlannedRecord]]:
        """Yield a dry run's output in batches: conflicts and omissions, then planned changes, then later writes."""
        for action in _LEADING_NOTES:
            for messages in self._describe_notes(action):
                if action != RECORD_ACTION_OMIT:
                    await self._describe_conflicts(messages)
                yield list(messages.values())
        for changes in self._sheet.read_changes():
            for batch in batch_items(changes, max_count=_CHANGES_PER_MESSAGE):
                records = [self._describe_record(change.rid, change.action) for change in batch]
                for message, change in zip(records, batch, strict=True):
                    add_field_changes(message, compare_fields(change.before, change.after, self._live.schema))
                yield records
        for messages in self._describe_notes(RECORD_ACTION_WRITTEN_SINCE):
            yield list(messages.values())

    def _describe_notes(self, action: RecordAction.ValueType) -> Iterator[dict[RID, PlannedRecord]]:
        for notes in batch_items(self._sheet.read_notes(action), max_count=_CHANGES_PER_MESSAGE):
            yield {note.rid: self._describe_record(note.rid, action, note.detail) for note in notes}

    async def _describe_conflicts(self, messages: dict[RID, PlannedRecord]) -> None:
        """Add to each message the fields in which the live record differs from the old record."""
        async for records in self._live.read_records(messages):
            for rid, current in records.items():
                if (task := self._sheet.find_task(rid)) is not None:
                    add_field_changes(messages[rid], self._list_differences(current, task))

    def _list_differences(self, current: RawRecord, task: RecordTask) -> list[FieldDifference]:
        if task.reversal is None:
            names = self.rules.graph.list_differences(current, task.record)
        else:
            names = list(task.reversal.field_writers)
        return list(compare_fields(current, task.record, self._live.schema, names))

    def _describe_record(self, rid: RID, action: RecordAction.ValueType, detail: str = "") -> PlannedRecord:
        owner = self._old.owners.get(rid.cluster) or self._live.schema.owners.get(rid.cluster)
        class_name = "" if owner is None else owner.name
        return PlannedRecord(id=rid.to_proto(), class_name=class_name, action=action, detail=detail)

    def _refuse_conflicts(self) -> None:
        # A class that cannot come back also makes each of its records a conflict, so name the class first.
        if self._schema_undo is not None:
            self._schema_undo.refuse_conflicts()
        if (note := next(self._sheet.read_notes(RECORD_ACTION_CONFLICT), None)) is not None:
            records = format_amount(self._sheet.count_notes()[RECORD_ACTION_CONFLICT], "records")
            undo_reason = UndoConflict if note.is_later_work else UndoWriteRejected
            reason = undo_reason if self.rules.is_undo else RecordsConflict
            raise reason(records=records, rid=note.rid, detail=note.detail)

    async def _create_missing_schema(self) -> None:
        if self._schema_changes:
            await self._attempt.check_ownership()
            schema = self._live.schema
            await self._live.client.raw.alter_schema(schema.name, self._schema_changes, database_id=schema.id)
            self._has_changed_schema = True
            hit_failpoint("recovery.part.schema.after")

    async def _save_version_floor(self) -> None:
        """Choose and save the minimum version by which a repeated run recognises the records that this run wrote."""
        live = self._live
        # After a failover, ordinary updates also jump to a minimum version. They must not look like recovered records.
        failover_floors = (floor.min_version for floor in live.schema.definition.version_floors.values())
        highest_version = max([live.highest_read_version, *failover_floors])
        margin = _VERSION_FLOOR_MARGIN if highest_version < _MAX_VERSION_WITH_MARGIN else 1
        await self._attempt.save_start(highest_version + margin, live.last_read_index)

    async def _write_changes(self) -> None:
        """Write the planned changes (the draft), and replan the rest whenever a concurrent write invalidates them.

        If an atomic write keeps failing and the request allows it, the recovery falls back to several steps.

        Raises:
            AtomicWriteContended, RecoveryContended: too many consecutive attempts made no progress.
        """
        # Recovered records get a minimum version (the floor), by which a repeated run recognizes them. It is 0 until
        # it has been saved. An undo needs none, because it finds its earlier writes in the archive.
        if not (self.rules.is_undo or self._attempt.version_floor):
            await self._save_version_floor()

        failed_drafts = 0
        while failed_drafts < RECOVERY_WRITE_ATTEMPTS:
            unwritten_tasks = self._sheet.count_needed()
            may_fall_back = self._is_atomic and self._request.allow_steps
            max_attempts = _ATTEMPTS_BEFORE_STEPS if may_fall_back else RECOVERY_WRITE_ATTEMPTS
            try:
                return await self._writer.write_changes(atomic=self._is_atomic, max_attempts=max_attempts)
            except NotApplied as error:
                if not isinstance(error, AtomicWriteContended) or not may_fall_back:
                    raise
                self._is_atomic = False
            except DraftOutdatedError:
                has_progressed = self._sheet.count_needed() != unwritten_tasks
                failed_drafts = 0 if has_progressed else failed_drafts + 1
                if may_fall_back and failed_drafts == max_attempts:
                    self._is_atomic = False
            await self._live.refresh_schema()
            await self._plan_changes()
            self._refuse_conflicts()

        reason = AtomicWriteContended if self._is_atomic else RecoveryContended
        raise reason(detail=f"a new conflict arose in each of {failed_drafts} attempts")

    def _describe_written(self) -> str:
        """Return a sentence that describes what this run has changed so far, or an empty string if nothing."""
        count = self._sheet.count_changes(written=True).total()
        schema_undo = self._schema_undo
        if not count and not (schema_undo and schema_undo.has_begun):
            return "The dropped classes were recreated" if self._has_changed_schema else ""

        kind = "undo" if self.rules.is_undo else "recovery"
        changed = format_amount(count, "records") + (" and the schema" if schema_undo and schema_undo.has_begun else "")
        description = f"The {kind} changed {changed} as statement {format_statement_id(self._live.statement_id)}"
        if schema_undo and (remaining := schema_undo.list_remaining_changes()):
            steps = ", ".join(remaining[:_MAX_REPORTED_CLASSES])
            if unlisted_count := len(remaining[_MAX_REPORTED_CLASSES:]):
                steps += f", and {unlisted_count:,} more"
            if self._sheet.count_needed():
                steps = f"revert the remaining records, {steps}"
            description += f". When you run it again, it still has to {steps}"
        return description

    def _build_report(self) -> RecoveryReport:
        """Summarize what the recovery wrote and skipped or, for a dry run, what it would write and skip."""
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
            skipped_records=[
                self._describe_record(note.rid, note.action, note.detail)
                for note in islice(skipped_notes, RECOVERY_LISTED_SKIPS)
            ],
            violations=self._violation_count,
            listed_violations=self._listed_violations,
            violations_incomplete=self._are_violations_incomplete,
            dangling_links=self._dangling_links,
            created_classes=class_names[:_MAX_REPORTED_CLASSES],
            created_class_count=len(class_names),
            atomic=self._is_atomic,
        )

        has_changed_schema = False
        if self._schema_undo is not None:
            schema_changes = self._schema_undo.list_changes()
            part.schema_changes = sum(change.action == RECORD_ACTION_REVERT for change in schema_changes)
            part.skipped_schema_changes = len(schema_changes) - part.schema_changes
            part.listed_schema_changes.extend(schema_changes[:UNDO_LISTED_SCHEMA_CHANGES])
            has_changed_schema = self._schema_undo.has_begun
            part.atomic = False

        # Also report the statement id if an earlier attempt of this job did all the writing. A version floor is
        # saved just before the first write, so it shows that writing began.
        continues_earlier_attempt = self._attempt.number > 1 and self.rules.version_floor != 0
        statement_id = 0
        if is_written and (changes or has_changed_schema or continues_earlier_attempt):
            statement_id = self._live.statement_id
        name = self._live.schema.name
        return RecoveryReport(database=name, records=changes.total(), part=part, statement_id=statement_id)
