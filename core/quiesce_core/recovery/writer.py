"""Executes the tasks of a worksheet: first as a draft, which changes nothing, and then against the cluster.

Both passes use the same planner on the same tasks, so a dry run predicts the real run.

Writes use optimistic concurrency control: each write expects the versions from which it was planned. If another client
modified one of its records first, the write is planned again, with fewer tasks unless the recovery is atomic. If the
nodes reject a write for a reason that the draft did not foresee, the remaining tasks need a new draft.

If a recovery takes several steps and its drafted changes do not depend on each other, as in the undo of an UPDATE, the
draft is written as it is until a write fails. All other writes are planned from freshly read records.

A popular vertex may gain edges faster than a write can be planned. A vertex that changed between two attempts is
therefore marked as *busy*. The nodes then merge the planned difference into it without checking its version. See
docs/decisions/0199.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Collection, Iterable, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any

from quiesce.client.watch import RawWatchEvent
from quiesce.durations import POLL_S, choose_pause_s
from quiesce.errors import (
    AtomicWriteContended,
    BatchTooLarge,
    ConstraintViolated,
    DatabaseReplaced,
    DuplicateKey,
    EdgeFieldChanged,
    InvalidDocument,
    InvalidEdge,
    QuiesceError,
    ReadTooLarge,
    RecoveryContended,
    StaleVersion,
    UnknownClass,
    UnknownRecord,
    UnknownRecordCluster,
)
from quiesce.internal.v1.database_recovery_pb2 import ReplaceDefinitionRequest
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, GET_IDS, RECOVERY_STEP_RECORDS
from quiesce.records import RID, LinkBag, RawRecord, RecordKind, delete, expect
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.recovery_job_pb2 import (
    ON_CONFLICT_OVERWRITE,
    RECORD_ACTION_CONFLICT,
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_RELINK,
)
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.marker import UndoRun, remove_counters
from quiesce_core.recovery.planning import PartTask, PlanRules, WritePlan, list_ids_to_read, plan_write
from quiesce_core.recovery.vertices import MutableVertex, build_link_merge
from quiesce_core.recovery.worksheet import Worksheet, batch_items, measure_task_bytes
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_core.server.daemon_client import DaemonClient

# The tasks of one group must be in the same write.
TaskGroups = Sequence[Sequence[PartTask]]
# The maximum size of the live records read for one write. Once decoded, they take several times as much memory.
_MAX_READ_BYTES = 2 * BATCH_BYTES
# Bounds the memory of an atomic write, in which a huge number of link tasks may change only a few records.
MAX_ATOMIC_TASKS = 10 * BATCH_OPERATIONS
# An upper bound for the size of an operation or a stored record, excluding its body.
_OVERHEAD_BYTES = 128
_WRITE_IN_STEPS = "write in several steps"


class DraftOutdatedError(Exception):
    """A new conflict arose after the draft was made. The write that ran into it was not applied."""


class LiveDatabase:
    """Reads and writes the target database in the running cluster. `schema` is its schema as of the draft.

    All writes carry `statement_id`, so the history shows them as one statement, which can be undone. If that
    statement is an undo, `undo` is its job.
    """

    def __init__(
        self, client: DaemonClient, schema: CompiledSchema, statement_id: int, undo: UndoRun | None = None
    ) -> None:
        self.client = client
        self.schema = schema
        self.statement_id = statement_id
        self.highest_read_version = 0
        self.last_read_index = 0
        # The fields that mark a request as the beginning of an undo. They are sent only until one request succeeds,
        # because the list can be 80 kB long, and an undo of busy records takes thousands of small steps.
        self._undo_fields: dict[str, Any] = {}
        self._undo = undo
        if undo is not None:
            undoes = undo.request.undo.resolved
            self._undo_fields = {"undoes": undoes.ids} if undoes.ids else {"undoes_period": undoes.period}

    async def write(self, operations: Sequence[records_pb2.Operation], *, continues: bool) -> None:
        """Apply one write of the statement, which `continues` after it. Raises the errors of `AsyncDatabase.write`."""
        await self.client.raw.write(
            self.schema.name,
            operations,
            database_id=self.schema.id,
            statement_id=self.statement_id,
            statement_continues=continues,
            **self._undo_fields,
        )
        self._undo_fields = {}

    @property
    def undo(self) -> UndoRun:
        """The job of the undo."""
        if self._undo is None:
            raise AssertionError("only an undo replaces the definition")
        return self._undo

    async def replace_definition(
        self,
        definition: Database,
        *,
        remaining_changes: Sequence[str],
        continues: bool,
        closed_clusters: Collection[int] = (),
    ) -> None:
        """Apply one schema step of an undo, unless the definition has changed since `schema` was read.

        If the undo `continues`, the step also marks it as unfinished, and closes exactly `closed_clusters` to other
        writers. Otherwise it removes the marker. `remaining_changes` describe what is left after the step.

        Raises the errors of `DaemonAdmin.replace_definition`.
        """
        marker = None
        if continues:
            marker = self.undo.build_marker(self.schema.definition, remaining_changes, closed_clusters)
        request = ReplaceDefinitionRequest(
            database=self.schema.name,
            expected_definition=remove_counters(self.schema.definition),
            definition=definition,
            unfinished_undo=marker,
            statement_id=self.statement_id,
            statement_continues=continues,
            **self._undo_fields,
        )
        await self.client.admin.replace_definition(request)
        self._undo_fields = {}

    def has_marker_of_step(self, *, continues: bool, closed_clusters: Collection[int] = ()) -> bool:
        """Return whether a step with these arguments would leave the marker of the undo as it is in `schema`."""
        if continues:
            return self.undo.has_marked(self.schema.definition, closed_clusters)
        return not self.schema.definition.HasField("unfinished_undo")

    async def refresh_schema(self) -> None:
        """Reload the schema. Raises DatabaseReplaced if the name now belongs to a different database."""
        schema = CompiledSchema(await self.client.raw.get_definition(self.schema.name))
        if schema.id != self.schema.id:
            raise DatabaseReplaced(database=schema.name)
        self.schema = schema

    async def read_records(self, ids: Iterable[RID]) -> AsyncGenerator[dict[RID, RawRecord]]:
        """Yield the records among `ids` that exist, in batches that each fit in one response."""
        chunks = list(batch_items(sorted(ids, key=attrgetter("parts")), max_count=GET_IDS))
        while chunks:
            chunk = chunks.pop()
            try:
                response = await self.client.raw.get(self.schema.name, chunk)
            except ReadTooLarge:
                chunks += (chunk[: len(chunk) // 2], chunk[len(chunk) // 2 :])
            else:
                versions = (record.version for record in response.records)
                self.highest_read_version = max([self.highest_read_version, *versions])
                self.last_read_index = response.index
                yield {record.rid: record for record in map(RawRecord.from_proto, response.records)}

    async def find_missing(self, ids: Iterable[RID]) -> set[RID]:
        """Return the ids for which no record exists."""
        missing = set(ids)
        async for records in self.read_records(missing):
            missing.difference_update(records)
        return missing

    async def read_events(self, after_index: int) -> AsyncGenerator[RawWatchEvent]:
        """Yield the transactions after a log index up to now. Raises ChangeLogOff or ChangesTrimmed."""
        async with contextlib.aclosing(self.client.raw.watch(self.schema.name)) as events:
            end = (await anext(events)).token
        after = WatchToken(end.cluster_id, ChangePosition(after_index))
        async with contextlib.aclosing(self.client.raw.watch(self.schema.name, after=after)) as events:
            async for event in events:
                yield event
                if event.token.position >= end.position:
                    return


class PartWriter:
    """Plans and applies the writes of a recovery.

    A record that is put back gets a version at least `version_jump` above its old version.
    """

    def __init__(
        self, live: LiveDatabase, sheet: Worksheet, rules: PlanRules, attempt: RecoveryAttempt, *, version_jump: int
    ) -> None:
        self._live = live
        self._sheet = sheet
        self._rules = rules
        self._attempt = attempt
        self._version_jump = version_jump
        self.has_begun = False
        # Whether the statement goes on after the last write of records.
        self.precedes_schema_step = False
        # See `WritePlan.is_separable`.
        self._is_draft_separable = True
        # The versions of the vertices in the last write, if that write failed.
        self._attempted_versions: dict[RID, int] = {}
        self._busy_vertices: set[RID] = set()

    async def draft_changes(self) -> None:
        """Rebuild the draft, and mark the tasks that need a write. Once writing has begun, draft only the remainder."""
        self._sheet.clear_draft()
        self._is_draft_separable = True
        batches: Iterable[Sequence[PartTask]]
        if self.has_begun:
            batches = (list(chain.from_iterable(groups)) for groups in self._sheet.read_needed_tasks())
        else:
            self._sheet.clear_needed()
            batches = self._sheet.read_tasks()
        done = 0
        total = self._sheet.count_record_tasks()
        for tasks in batches:
            self._attempt.report_progress("compare", min(done, total), total)
            await self._draft_tasks(tasks)
            done += len(tasks)

    async def _draft_tasks(self, tasks: Sequence[PartTask]) -> None:
        """Add the changes of these tasks to the draft. If they are too large for one write, draft each half."""
        try:
            plan = await self._plan_write(tasks, on_draft=True)
        except BatchTooLarge:
            if len(tasks) == 1:
                raise
        else:
            self._sheet.add_to_draft(plan)
            self._is_draft_separable &= plan.is_separable
            if not self.has_begun:
                self._sheet.mark_needed(plan.effective_tasks, needed=True)
            return
        await self._draft_tasks(tasks[: len(tasks) // 2])
        await self._draft_tasks(tasks[len(tasks) // 2 :])

    async def fits_one_write(self, schema: CompiledSchema) -> bool:
        """Return whether all drafted changes fit in one write. `schema` must include the classes to be recreated."""
        change_count = self._sheet.count_changes(written=False).total()
        if change_count > BATCH_OPERATIONS or self._sheet.count_needed() > MAX_ATOMIC_TASKS:
            return False
        tasks: list[PartTask] = []
        size_bytes = 0
        for groups in self._sheet.read_needed_tasks():
            batch = list(chain.from_iterable(groups))
            tasks += batch
            size_bytes += sum(map(measure_task_bytes, batch))
            if size_bytes > _MAX_READ_BYTES:
                return False
        try:
            _check_budget(await self._plan_write(tasks, on_draft=False), schema)
        except BatchTooLarge, InvalidDocument:
            return False
        return True

    async def write_changes(self, *, atomic: bool, max_attempts: int) -> None:
        """Write all remaining tasks to the cluster, and record the progress in the worksheet.

        If possible, the draft is written as it is. The tasks that remain are planned again, one write (a step) at a
        time. A step covers one or more indivisible groups of tasks. The step size is halved when a write is too large
        or loses a race with another client, and grows by a quarter after each success. With `atomic`, all tasks form a
        single group.

        Raises:
            AtomicWriteContended, RecoveryContended: a step with only one group lost `max_attempts` races.
            DraftOutdatedError: a new conflict arose.
        """
        self._sheet.keep_draft_notes()
        self.has_begun = True
        total = self._sheet.count_needed()
        # A record may be the copy of one that comes back, and a conflict can still arise between the steps.
        deletes_last = not atomic and self._sheet.count_changes(written=False)[RECORD_ACTION_PUT_BACK] > 0
        if self._is_draft_separable and not (atomic or self._sheet.has_write_order()):
            await self._write_draft(total, deletes_last=deletes_last)
        if deletes_last:
            self._sheet.postpone_deletions()
        self._sheet.clear_draft()

        done = total - self._sheet.count_needed()
        batches: Iterable[TaskGroups] = self._sheet.read_needed_tasks()
        if atomic and total:
            single_group = [task for groups in batches for group in groups for task in group]
            batches = [[single_group]]

        max_groups = RECOVERY_STEP_RECORDS
        failures = 0
        for groups in map(list, batches):
            while step := groups[:max_groups]:
                self._attempt.report_progress("write" if atomic else _WRITE_IN_STEPS, done, total)
                try:
                    tasks = list(chain.from_iterable(step))
                    await self._write_tasks(tasks, atomic=atomic, is_last=done + len(tasks) == total)
                except BatchTooLarge:
                    # Changes to a vertex that other clients keep modifying are sent as merges. These made the write
                    # too large, so report contention, which lets the caller fall back to several steps.
                    if atomic and self._busy_vertices:
                        busy_vertex = min(self._busy_vertices)
                        detail = f"{busy_vertex} was modified concurrently, and merging needs more than one write"
                        raise AtomicWriteContended(detail=detail) from None
                    if len(step) == 1:
                        raise
                    max_groups = len(step) // 2
                except (StaleVersion, UnknownRecord) as error:
                    if len(step) == 1:
                        failures += 1
                        _check_attempts_left(error, failures, max_attempts, atomic=atomic)
                    max_groups = max(len(step) // 2, 1)
                    # This is not `retry`, because the next attempt is a different, smaller write.
                    await asyncio.sleep(choose_pause_s(failures, POLL_S))
                else:
                    del groups[: len(step)]
                    done += len(tasks)
                    max_groups = min(max_groups + max_groups // 4 + 1, RECOVERY_STEP_RECORDS)
                    failures = 0

    async def _write_draft(self, total: int, *, deletes_last: bool) -> None:
        """Write the changes of a separable draft in steps, and mark their tasks as done. `total` counts these tasks.

        This stops at the first step that is too large or outdated. If clients write to these records, most of the
        other steps would fail too, and a failed write costs more than reading and planning again.
        """
        done = 0
        change_count = self._sheet.count_changes(written=False).total()
        for changes in self._sheet.read_changes_with_deletions_last() if deletes_last else self._sheet.read_changes():
            self._attempt.report_progress(_WRITE_IN_STEPS, done, total)
            await self._attempt.check_ownership()
            plan = WritePlan(changes)
            try:
                await self._apply_plan(plan, self._attempt.version_floor, is_last=done + len(changes) == change_count)
            except BatchTooLarge, StaleVersion, UnknownRecord:
                return
            self._sheet.add_written(plan)
            self._sheet.mark_records_needed((change.rid for change in changes), needed=False)
            done += len(changes)

    async def _write_tasks(self, tasks: list[PartTask], *, atomic: bool, is_last: bool) -> None:
        """Plan one write from the live records, apply it, and mark its tasks as done."""
        await self._attempt.check_ownership()
        plan = await self._plan_write(tasks, on_draft=False)
        if any(note.action == RECORD_ACTION_CONFLICT for note in plan.notes):
            raise DraftOutdatedError
        # An atomic write normally needs no version floor. Only with `overwrite` would an attempt that takes the job
        # over write the same records again.
        needs_floor = not atomic or self._rules.on_conflict == ON_CONFLICT_OVERWRITE
        await self._apply_plan(plan, self._attempt.version_floor if needs_floor else 0, is_last=is_last)
        self._sheet.add_written(plan)
        self._sheet.mark_needed(tasks, needed=False)

    def _build_operations(self, plan: WritePlan, version_floor: int) -> list[records_pb2.Operation]:
        """Translate a plan into write operations that fail if any record changed since it was read.

        The exception is a busy vertex, one that other clients modified during an earlier attempt: where possible,
        its changes are merged without a version check. Unless only its links change, a recovered record gets at
        least the version `version_floor`, by which a repeated run recognizes it.
        """
        operations = [
            expect(record.rid, version=None if record.rid in self._busy_vertices else record.version)
            for record in plan.expected
        ]
        for rid, action, before, after in plan.changes:
            if after is None:
                # The plan already updates the affected vertices, so `unsafe` turns off the node's graph maintenance.
                deletion = delete(rid, expected_version=before.version if before else None)
                deletion.delete.unsafe = True
                operations.append(deletion)
                continue

            only_links = action == RECORD_ACTION_RELINK
            min_version = 0 if only_links else version_floor
            if before is None:
                # The record is missing. Skip ahead, so that it does not reuse a version from before its deletion.
                min_version = max(min_version, after.version + self._version_jump)
            put = records_pb2.Put(
                cluster=after.rid.cluster,
                position=after.rid.position,
                kind=records_pb2.RecordKind.ValueType(after.kind),
                body=after.body,
                expected_version=0 if before is None else before.version,
                min_version=min_version,
            )
            if before is not None and rid in self._busy_vertices:
                self._convert_to_merge(put, before, after, only_links=only_links)
            operations.append(records_pb2.Operation(put=put))
        return operations

    async def _apply_plan(self, plan: WritePlan, version_floor: int, *, is_last: bool) -> None:
        """Send a plan to the cluster as one write.

        Raises:
            DraftOutdatedError: the write violates the schema, a unique index or the graph rules. These were checked
                when the changes were first planned (the draft), so the database must have changed since.
        """
        if not plan.changes:
            return
        # This remembers the vertex versions in `_attempted_versions`. If the write fails, the retry compares them
        # to find the vertices that other clients are modifying. After a success, they are obsolete.
        self._mark_busy_vertices(plan)
        operations = self._build_operations(plan, version_floor)
        hit_failpoint("recovery.part.write.before")
        try:
            await self._live.write(operations, continues=not is_last or self.precedes_schema_step)
        except QuiesceError as error:
            if not isinstance(
                error,
                DuplicateKey
                | ConstraintViolated
                | InvalidDocument
                | InvalidEdge
                | EdgeFieldChanged
                | UnknownClass
                | UnknownRecordCluster,
            ):
                raise
            raise DraftOutdatedError from None
        self._attempted_versions.clear()
        hit_failpoint("recovery.part.write.after")

    def _mark_busy_vertices(self, plan: WritePlan) -> None:
        """Mark the vertices whose version changed since the last failed write as busy."""
        records = _list_live_records(plan)
        versions = {record.rid: record.version for record in records if self._rules.graph.is_vertex(record)}
        self._busy_vertices.update(
            rid for rid, version in versions.items() if self._attempted_versions.get(rid, version) != version
        )
        self._attempted_versions = versions

    def _convert_to_merge(self, put: records_pb2.Put, before: RawRecord, after: RawRecord, *, only_links: bool) -> None:
        """Turn a vertex's put into a merge that preserves concurrent edge changes, if a merge can express it."""
        graph = self._rules.graph
        old = MutableVertex(before, graph)
        new = MutableVertex(after, graph)
        plan = self._live.schema.get_cluster_plan(before.rid.cluster)
        # If an edge class was dropped, the nodes can recognise its bags only by their type, not by their name.
        has_known_bags = all(
            bag_type is LinkBag or self._live.schema.names_edge_class(name) for name, bag_type in old.bag_types.items()
        )
        if plan is None or not plan.is_vertex or not has_known_bags:
            return
        merge = build_link_merge(old, new)
        if merge is None:
            return

        put.expected_version = 0
        put.merge.CopyFrom(merge)
        put.merge.expected_body = b"" if only_links else old.encode_without_bags(old)
        put.body = b"" if only_links else new.encode_without_bags(old)

    async def _plan_write(self, tasks: Sequence[PartTask], *, on_draft: bool) -> WritePlan:
        """Read the live records that the tasks need, and plan one write for them.

        With `on_draft`, the changes that are already in the draft are treated as if they had been written.

        Raises:
            BatchTooLarge: the tasks do not fit in one write.
        """
        records: dict[RID, RawRecord] = {}
        read_ids: set[RID] = set()
        size_bytes = 0
        # Read in rounds, because a record can reveal more ids, such as the current ends of an edge.
        while ids := list_ids_to_read(tasks, records, self._rules) - read_ids:
            read_ids |= ids
            async with contextlib.aclosing(self._read_records(ids, on_draft=on_draft)) as answers:
                async for record in answers:
                    records[record.rid] = record
                    size_bytes += len(record.body)
                    if size_bytes > _MAX_READ_BYTES:
                        raise BatchTooLarge(size=size_bytes, unit="bytes to read", limit=_MAX_READ_BYTES)

        plan = plan_write(tasks, records, self._rules)
        if (count := len(plan.changes) + len(plan.expected)) > BATCH_OPERATIONS:
            raise BatchTooLarge(size=count, unit="operations", limit=BATCH_OPERATIONS)
        if (size_bytes := sum(change.size_bytes for change in plan.changes)) > BATCH_BYTES:
            raise BatchTooLarge(size=size_bytes, unit="bytes", limit=BATCH_BYTES)
        return plan

    async def _read_records(self, ids: set[RID], *, on_draft: bool) -> AsyncGenerator[RawRecord]:
        drafted_ids = set()
        if on_draft:
            for rid, drafted in self._sheet.read_changed_records(ids):
                drafted_ids.add(rid)
                if drafted is not None:
                    yield drafted
        async with contextlib.aclosing(self._live.read_records(ids - drafted_ids)) as answers:
            async for records in answers:
                for record in records.values():
                    yield record


def _check_attempts_left(error: QuiesceError, failures: int, max_attempts: int, *, atomic: bool) -> None:
    """Give up if a write has lost `max_attempts` races with other clients. `error` is the latest failure."""
    if failures == max_attempts:
        reason = AtomicWriteContended if atomic else RecoveryContended
        raise reason(detail=f"{error.fields['rid']} changed during the last of {failures} attempts") from None


def _list_live_records(plan: WritePlan) -> list[RawRecord]:
    """Return the existing records that a plan relies on or modifies."""
    return [*plan.expected, *(change.before for change in plan.changes if change.before is not None)]


def _check_budget(plan: WritePlan, schema: CompiledSchema) -> None:
    """Check that a plan stays within the work budget that the nodes allow for one write.

    This mirrors the nodes' cost accounting, and errs on the high side.

    Raises:
        BatchTooLarge: the write exceeds the budget.
        InvalidDocument: one of its records has too many index keys.
    """
    budget = WriteBudget(enforced=True)
    operations = len(plan.changes) + len(plan.expected)
    body_bytes = sum(len(change.after.body) for change in plan.changes if change.after is not None)
    budget.pay_for_request(operations, body_bytes + operations * _OVERHEAD_BYTES)
    for record in _list_live_records(plan):
        budget.pay_for_stored_record(len(record.body) + _OVERHEAD_BYTES)

    for rid, _, before, after in plan.changes:
        if (class_plan := schema.get_cluster_plan(rid.cluster)) is None:
            continue
        budget.pay_for_class(class_plan.prices)
        for record in filter(None, (before, after)):
            if record.kind is RecordKind.DOCUMENT and class_plan.read_fields is not None:
                values = budget.read_values(class_plan.read_fields, record.body)
                if record is after:
                    budget.pay_for_constraints(class_plan.prices, values)
                budget.pay_for_keys(class_plan.prices, values, str(rid), stored_before=True)
