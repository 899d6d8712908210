"""Undoes statements in the running cluster while keeping later work.

An undo is a partial recovery whose tasks come from the archive. `undo_selection.py` has already found the statements
to undo, which are called the *selected* statements. Then:

1. The archive shows which records they wrote or dropped, and the recovery point before them provides the old versions.
2. `tracing.py` follows each record to the end of the history, across promotions, and builds its tasks.
   `schema/tracing.py` does the same for the database's definition.
3. `part.py` drafts, checks and writes these tasks, as in any partial recovery. If the statements changed the schema,
   `schema/undo.py` relaxes the schema before the first write, and restores it after the last.

All writes of an undo form one statement, which can itself be undone. If an undo is interrupted, running it again
completes it. See docs/decisions/0126.
"""

import asyncio
from collections.abc import Iterable, Iterator
from itertools import chain, groupby
from operator import attrgetter
from shlex import quote
from typing import NamedTuple

from quiesce.caching import cached_attribute
from quiesce.errors import DatabaseReplacedSince, UnknownDatabase
from quiesce.limits import UNDO_OTHER_RECORDS
from quiesce.records import RID, RawRecord
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.schema import Schema
from quiesce.sql.point_queries import PointView
from quiesce.v1.changes_pb2 import Change, ClusterChange, StatementPeriod
from quiesce.v1.recovery_job_pb2 import (
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_WRITTEN_SINCE,
    ArchiveRange,
    RecoverRequest,
    RecoveryReport,
)
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.conflicts.same_values import SameValueStatements
from quiesce_core.recovery.conflicts.violations import ViolationFinder
from quiesce_core.recovery.marker import UndoRun
from quiesce_core.recovery.part import PartRecovery
from quiesce_core.recovery.planning import Obstacle, PlanNote, PlanRules, RecordTask, Stage
from quiesce_core.recovery.schema.tracing import SchemaTrace
from quiesce_core.recovery.selection import iterate_in_thread
from quiesce_core.recovery.tracing import ArchivedWrite, RecordTrace, VersionAuthor, count_links
from quiesce_core.recovery.undo_selection import get_database_id, is_of_user
from quiesce_core.recovery.vertices import GraphSchema
from quiesce_core.recovery.worksheet import Worksheet, batch_items, open_worksheet
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.history import ChangeRange, clip_ranges
from quiesce_core.repository.archive.search import read_record_changes, scan_changes, starts_undo
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.security import SecurityClasses, find_security_classes
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.pages import PAGE_POSITIONS

# The batch size for tracing. Each trace is loaded, decoded and stored only once per batch, because a popular vertex
# may appear in every change.
_TRACED_CHANGES = 5_000


async def undo_statement(
    client: DaemonClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt
) -> RecoveryReport:
    """Revert what one or more past statements did to the live database, while keeping later work.

    1. Refuse if the database is no longer the same one.
    2. Trace each record that they wrote, and the schema, from the recovery point before them through the archived
       changes. This shows the old values, and whether another statement has changed them since.
    3. Turn the traces into tasks, which a `PartRecovery` checks for conflicts and writes.

    The traces and tasks pass from step to step in `sheet`, a scratch database. `resolve_undo` must already have
    filled in `request.undo.resolved` and chosen `point`. A dry run writes nothing, but raises the same errors.

    Raises:
        DatabaseReplacedSince: the database was dropped or replaced after the statement.
        ArchiveGap, DamagedObject: some of the later changes cannot be read.
        EarlierUndoUnfinished: the schema is still relaxed for an undo of other statements.
        UndoConflict, RecoveryContended, FailedAfterChange: as in `recover_part`.
    """
    statements = request.undo.resolved
    database_id = get_database_id(statements)
    # None if the database was created after the recovery point. All its records are then in the archive.
    old_database = await asyncio.to_thread(_open_old_database, point, database_id)
    try:
        live_schema = CompiledSchema(await client.raw.get_definition(request.database))
    except UnknownDatabase:
        live_schema = None
    if live_schema is None or live_schema.id != database_id:
        raise DatabaseReplacedSince(database=request.database, statement=format_statement_id(statements.total.id))

    old_schema = live_schema if old_database is None else PointView(old_database).schema
    tracer = await asyncio.to_thread(_StatementTracer, point, request, attempt, old_schema)
    run = UndoRun(attempt.job_id, request, (await client.admin.members()).proto.level.level)
    live = LiveDatabase(client, live_schema, run.statement_id, run)
    with open_worksheet() as sheet:
        # A deleted record comes back at least `version_jump` above its last archived version.
        recovery = PartRecovery(request, attempt, old_schema, live, sheet, version_jump=1)
        await tracer.trace_records(old_database, sheet, recovery.rules.graph)
        if tracer.schema_trace is not None:
            run.check_takes_over(live_schema.definition, tracer.related_ids)
            violation_finder = await recovery.plan_schema_undo(tracer.schema_trace, tracer.dropped_clusters)
            await tracer.list_later_writes(violation_finder)

        # Tracing also found the dropped record clusters. If one stays missing, its records cannot be put back.
        write_clusters = recovery.get_write_schema().clusters
        missing_cluster_messages = {
            cluster_id: message
            for cluster_id, message in tracer.dropped_cluster_messages.items()
            if cluster_id not in write_clusters
        }
        _add_tasks_from_traces(sheet, recovery.rules, missing_cluster_messages, tracer.same_values, attempt)
        for security in tracer.security_history:
            recovery.check_records_open(security)

        # A dry run also lists later writes to other records, which may have been computed from the wrong values.
        other_writes = await asyncio.to_thread(tracer.find_other_writes) if request.dry_run else []
        sheet.add_notes(other_writes)
        report = await recovery.apply_tasks()

    # `written_since` should count only the undone records, but `apply_tasks` included `other_writes` in it.
    report.part.written_since -= len(other_writes)
    report.part.others_written_since = len(other_writes)
    report.part.finishes_undo = tracer.schema_trace is not None and live_schema.definition.HasField("unfinished_undo")
    if tracer.has_seen_undo(live.statement_id):
        # An earlier attempt of this job wrote under this id, so report the id even if nothing was left to do.
        report.statement_id = live.statement_id
    return report


def _open_old_database(point: RecoveryPoint, database_id: int) -> SnapshotDatabase | None:
    """Open a database at the recovery point. Return None if it was created later; its records are then all archived."""
    for database in point.manifest.databases:
        if database.id == database_id:
            return point.open_database(database.name)
    return None


class _StatementIds(NamedTuple):
    """The ids of some statements. `is_complete` is false if there may be more, before the recovery point."""

    ids: frozenset[int]
    is_complete: bool


class _StatementTracer:
    """Reads the selected statements and all later changes from the archive.

    Attributes:
        schema_trace: the history of the definition, or None if the statements did not change the schema.
        dropped_cluster_messages: for each record cluster that another statement dropped, how to bring it back.
        dropped_clusters: the record clusters that the selected statements dropped. All their records are traced.
        same_values: the later statements that wrote a traced record without changing it.
        security_history: the security classes in the traced definitions, some of which may have been dropped since.
    """

    def __init__(
        self, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt, old_schema: Schema
    ) -> None:
        """Find the records that the selected statements (the ones to undo) wrote or dropped. This reads the archive."""
        self._point = point
        self._attempt = attempt
        self._undo = request.undo
        resolved = request.undo.resolved
        self._database_id = old_schema.id

        # The history before, during and after the selected statements.
        self._earlier_ranges = list(map(self._open_range, resolved.earlier_ranges))
        self._selected_ranges = list(map(self._open_range, resolved.selected_ranges))
        self._later_ranges = list(map(self._open_range, resolved.later_ranges))
        # A newly promoted cluster had no archive when the undo was requested. A retry must read it, because it may
        # contain the writes of the interrupted attempt.
        if resolved.HasField("unarchived_range") and attempt.number > 1:
            self._later_ranges.append(self._open_range(resolved.unarchived_range))

        self._ids = frozenset(resolved.ids) or self._list_period_ids(resolved.period).ids
        # The selected statements, their undos, the undos of these undos, and so on.
        self.related_ids = set(self._ids)
        # The undos seen so far, keyed by statement id and user, because any client can copy the id of an undo.
        self._undos: dict[tuple[int, str], VersionAuthor] = {}
        self.dropped_cluster_messages: dict[int, str] = {}
        self.security_history: list[SecurityClasses] = []
        self.schema_trace = SchemaTrace(old_schema.definition) if resolved.total.changes_schema else None

        # The records to trace, each with whether its first traced write creates it.
        self._record_ids: dict[RID, bool] = {}
        self.same_values = SameValueStatements()
        self.dropped_clusters: set[int] = set()
        self._find_written_records()

    def _open_range(self, message: ArchiveRange) -> ChangeRange:
        archive = Archive(self._point.repository, message.timeline_id, on_read=self._report_reading)
        return ChangeRange(archive, ChangePosition.from_message(message.after), ChangePosition.from_until(message))

    def _report_reading(self) -> None:
        self._attempt.report_progress("read the archive")

    def _is_selected(self, change: Change) -> bool:
        # Within the selected ranges, several users can share one of these ids only if the request specifies a user.
        return change.statement_id in self._ids and is_of_user(self._undo, change.user)

    def _list_period_ids(self, period: StatementPeriod) -> _StatementIds:
        """Return the statements in a period, except for undos, as far as they follow the recovery point."""
        clipped = clip_ranges([*self._earlier_ranges, *self._selected_ranges, *self._later_ranges], period)
        ids: set[int] = set()
        undo_ids: set[int] = set()
        for change in _scan_ranges(clipped.ranges, self._database_id):
            if change.hidden or not is_of_user(period, change.user):
                continue
            ids.add(change.statement_id)
            if starts_undo(change):
                undo_ids.add(change.statement_id)
        return _StatementIds(frozenset(ids - undo_ids), is_complete=clipped.includes_start)

    def has_seen_undo(self, statement_id: int) -> bool:
        """Return whether `trace_records` found writes of the undo with this statement id."""
        return any(author.statement_id == statement_id for author in self._undos.values())

    def _find_written_records(self) -> None:
        for change in filter(self._is_selected, _scan_ranges(self._selected_ranges, self._database_id)):
            self.dropped_clusters.update(change.schema.dropped_clusters)
            for cluster in change.clusters:
                self._add_record_ids(cluster)
        if not self.dropped_clusters:
            return
        # The change that drops a record cluster does not list its records. So add every record that any statement wrote
        # to that record cluster since the recovery point. `_load_old_records` adds the older records.
        for change in _scan_ranges([*self._earlier_ranges, *self._selected_ranges], self._database_id):
            for cluster in change.clusters:
                if cluster.cluster in self.dropped_clusters:
                    self._add_record_ids(cluster)

    def _add_record_ids(self, cluster: ClusterChange) -> None:
        for position, created in zip(cluster.positions, cluster.created, strict=True):
            self._record_ids.setdefault(RID(cluster.cluster, position), created)

    async def trace_records(self, source: SnapshotDatabase | None, sheet: Worksheet, graph: GraphSchema) -> None:
        """Trace the records and the schema to the end of the history, and store the records' traces in `sheet`."""
        if source is not None:
            await self._load_old_records(source, sheet)
        await self._trace_ranges(self._earlier_ranges, sheet, graph, has_selected=False)
        await self._trace_ranges(self._selected_ranges, sheet, graph, has_selected=True)
        await self._trace_ranges(self._later_ranges, sheet, graph, has_selected=False)
        self.same_values.dismiss(self._list_undone_ids())
        if self.same_values.ids:
            await asyncio.to_thread(self.same_values.read_statements, self._scan_since_selected())

    def _list_undone_ids(self) -> set[int]:
        """Return the statements that an undo has reverted, unless that undo was itself undone or is selected."""
        undone_ids: set[int] = set()
        for undo in reversed(self._undos.values()):
            if undo.statement_id not in undone_ids and undo.statement_id not in self._ids:
                undone_ids |= undo.undoes
        return undone_ids

    def _scan_since_selected(self) -> Iterator[Change]:
        return _scan_ranges([*self._selected_ranges, *self._later_ranges], self._database_id)

    async def list_later_writes(self, finder: ViolationFinder) -> None:
        """Pass the archived writes of other statements to `finder`, and tell it where the change log must continue."""
        if not finder.clusters:
            return
        resolved = self._undo.resolved
        if resolved.HasField("unarchived_range"):
            finder.archived_index = resolved.unarchived_range.after.index
        elif end := await asyncio.to_thread(self._later_ranges[-1].archive.read_end):
            # If the archive ends inside a log entry, the change log must repeat that entry.
            is_entry_complete = end.position == ChangePosition(end.position.log_index)
            finder.archived_index = end.position.log_index if is_entry_complete else end.position.log_index - 1
        changes = (change for change in self._scan_since_selected() if change.statement_id not in self.related_ids)
        async for batch in iterate_in_thread(batch_items(changes, Change.ByteSize, max_count=_TRACED_CHANGES)):
            finder.add_writes(batch)

    async def _load_old_records(self, source: SnapshotDatabase, sheet: Worksheet) -> None:
        """Start a trace for each record that exists at the recovery point."""
        view = PointView(source)
        dropped = self.dropped_clusters
        written_ids = [
            rid for rid, is_created in self._record_ids.items() if not is_created and rid.cluster not in dropped
        ]
        batches = _read_old_records(source, written_ids)
        if dropped:
            batches = chain(batches, view.scan_clusters(dropped & view.schema.clusters.keys()))

        done = 0
        total = len(written_ids) + view.schema.count_records(dropped)
        async for records in iterate_in_thread(batches):
            sheet.store_traces((record.rid, RecordTrace(record)) for record in records)
            if dropped:
                self._record_ids.update((record.rid, False) for record in records)
            done += len(records)
            self._attempt.report_progress("select", done, total)

    async def _trace_ranges(
        self, ranges: list[ChangeRange], sheet: Worksheet, graph: GraphSchema, *, has_selected: bool
    ) -> None:
        """Read archive ranges in batches, and add each write of a traced record to that record's trace.

        A trace is a record's write history, from which the undo is planned. Traces are stored in `sheet`, so the
        writes of a batch are grouped by record, to avoid loading and storing a trace for every write.

        `has_selected` is true for the ranges that contain the statements to undo.
        """
        changes = read_record_changes(ranges, self._database_id, [rid.parts for rid in self._record_ids])
        async for batch in iterate_in_thread(batch_items(changes, Change.ByteSize, max_count=_TRACED_CHANGES)):
            writes: dict[RID, list[ArchivedWrite]] = {}
            for change in batch:
                self._report_reading()
                author = self._identify_author(change, is_selected=has_selected and self._is_selected(change))
                self._collect_writes(change, author, writes)
                if change.schema.HasField("definition"):
                    # Trace the writes collected so far before the schema changes.
                    self._trace_writes(writes, sheet, graph)
                    writes.clear()
                    self._trace_schema_change(change, author, sheet, graph)
            self._trace_writes(writes, sheet, graph)
            for change in batch:
                self.same_values.check_write(change)

    def _trace_schema_change(self, change: Change, author: VersionAuthor, sheet: Worksheet, graph: GraphSchema) -> None:
        """Trace a new definition, and the deletion of the records in the record clusters that it drops."""
        # Learn about edge classes that existed only temporarily. Their edge lists must not be reverted like plain
        # fields.
        schema = Schema(change.schema.definition)
        graph.add_schema(schema)
        security = find_security_classes(schema)
        if security not in self.security_history[-1:]:
            self.security_history.append(security)
        if self.schema_trace is not None:
            self.schema_trace.add_definition(change.schema.definition, author)

        for cluster in change.schema.dropped_clusters:
            if author.is_selected:
                self.dropped_cluster_messages.pop(cluster, None)
            else:
                self.dropped_cluster_messages[cluster] = _explain_drop(change)
            for _, trace in self._edit_traces(self._ids_by_cluster.get(cluster, ()), sheet):
                if trace.current is not None:
                    trace.add_version(None, author, graph)

    @cached_attribute
    def _ids_by_cluster(self) -> dict[int, list[RID]]:
        ids_by_cluster: dict[int, list[RID]] = {}
        for rid in self._record_ids:
            ids_by_cluster.setdefault(rid.cluster, []).append(rid)
        return ids_by_cluster

    def _identify_author(self, change: Change, *, is_selected: bool) -> VersionAuthor:
        """Return the statement that made a change.

        Call this in log order, because only the first change of an undo says which statements it reverts.
        """
        key = change.statement_id, change.user
        if (undo := self._undos.get(key)) is not None:
            return undo._replace(is_selected=is_selected)
        if change.HasField("undoes_period"):
            undone = self._list_period_ids(change.undoes_period)
        else:
            undone = _StatementIds(frozenset(change.undoes), is_complete=True)
        is_earlier_undo = bool(undone.ids) and undone.is_complete and undone.ids <= self.related_ids
        author = VersionAuthor(change.statement_id, is_selected, starts_undo(change), undone.ids, is_earlier_undo)
        if author.is_declared_undo:
            self._undos[key] = author
        if is_earlier_undo:
            self.related_ids.add(change.statement_id)
        return author

    def _collect_writes(self, change: Change, author: VersionAuthor, writes: dict[RID, list[ArchivedWrite]]) -> None:
        """Append the rows of a change that affect the traced records to `writes`."""
        for columns in change.clusters:
            for row, position in enumerate(columns.positions):
                if (rid := RID(columns.cluster, position)) in self._record_ids:
                    writes.setdefault(rid, []).append(ArchivedWrite(columns, row, author))

    def _trace_writes(self, writes: dict[RID, list[ArchivedWrite]], sheet: Worksheet, graph: GraphSchema) -> None:
        for rid, trace in self._edit_traces(writes, sheet):
            trace.add_writes(writes[rid], graph, self._point.snapshot.snapshot_id)
            self.same_values.ids.update(writer for _, writer in trace.list_same_value_writers())

    def _edit_traces(self, ids: Iterable[RID], sheet: Worksheet) -> Iterator[tuple[RID, RecordTrace]]:
        """Yield the traces of these records for the caller to modify, and store them again in batches."""
        for traces in sheet.load_traces(ids):
            self._report_reading()
            yield from traces
            sheet.store_traces(traces)

    def find_other_writes(self) -> list[PlanNote]:
        """Return notes for up to UNDO_OTHER_RECORDS other records that were written since the first statement began."""
        notes: dict[RID, PlanNote] = {}
        for change in self._scan_since_selected():
            for cluster in change.clusters:
                if change.hidden or cluster.hidden:
                    continue
                for position in cluster.positions:
                    rid = RID(cluster.cluster, position)
                    if rid not in self._record_ids and rid not in notes:
                        notes[rid] = _build_later_write_note(rid, change.statement_id)
                        if len(notes) == UNDO_OTHER_RECORDS:
                            return list(notes.values())
        return list(notes.values())


def _scan_ranges(ranges: Iterable[ChangeRange], database_id: int | None = None) -> Iterator[Change]:
    for archive, after, until in ranges:
        yield from scan_changes(archive, after, until, database_id)


def _read_old_records(source: SnapshotDatabase, ids: list[RID]) -> Iterator[list[RawRecord]]:
    """Yield the records among `ids` that exist at the recovery point, a few pages at a time."""
    pages = (
        (page, list(page_ids))
        for page, page_ids in groupby(
            sorted(ids, key=attrgetter("parts")), lambda rid: (rid.cluster, rid.position // PAGE_POSITIONS)
        )
    )
    for batch in batch_items(pages, lambda page: source.estimate_page_bytes(page[0])):
        batch_ids = (rid.parts for _, page_ids in batch for rid in page_ids)
        yield list(map(RawRecord.from_proto, source.get_records(batch_ids)))


def _add_tasks_from_traces(
    sheet: Worksheet,
    rules: PlanRules,
    drops: dict[int, str],
    same_values: SameValueStatements,
    attempt: RecoveryAttempt,
) -> None:
    """Turn the worksheet's traces into tasks. `drops` maps each dropped record cluster to its conflict message."""
    for traces in sheet.read_traces():
        attempt.report_progress("select")
        sheet.add_notes(_build_later_write_note(rid, trace.last_writer) for rid, trace in traces if trace.last_writer)
        sheet.add_link_tasks(link for rid, trace in traces for link in trace.build_link_tasks(rid))
        tasks = []
        for rid, trace in traces:
            if (task := trace.build_record_task(same_values.may_have_assigned)) is None:
                continue
            if rid.cluster in drops:
                rules.obstacles[rid, RECORD_ACTION_PUT_BACK] = Obstacle(drops[rid.cluster], is_later_work=True)
            tasks.append((task, 0, _choose_stage(task, trace, sheet, rules.graph)))
        sheet.add_record_tasks(tasks)
    sheet.clear_traces()


def _choose_stage(task: RecordTask, trace: RecordTrace, sheet: Worksheet, graph: GraphSchema) -> Stage:
    """Return the stage in which an undo task runs.

    Created records are deleted as early as possible, because the old records may need their unique keys. However, a
    vertex must wait until the last stage unless all of its traced edges are deleted in the first stage.
    """

    def is_deleted_first(rid: RID) -> bool:
        # An edge that was changed later may survive the undo, and then needs its old ends.
        edge = sheet.find_trace(rid) if graph.is_edge(rid) else None
        return edge is not None and edge.is_created and edge.current is not None and not edge.last_writer

    if graph.is_edge(task.record.rid):
        return Stage.EDGE_DELETIONS if task.deletes and is_deleted_first(task.record.rid) else Stage.EDGES
    if task.deletes and trace.current is not None:
        # The statements may also have changed an edge that others added. That edge must still exist for its task.
        targets = {target for _, target in count_links(trace.current, graph) if sheet.find_trace(target)}
        targets.update(target for _, target in trace.links)
        if not all(map(is_deleted_first, targets)):
            return Stage.VERTEX_DELETIONS
    return Stage.RECORDS


def _explain_drop(change: Change) -> str:
    """Return the conflict message for the records in the record clusters that a change dropped."""
    if not change.schema.dropped_from_classes:
        return "its record cluster was dropped"
    statement_id = format_statement_id(change.statement_id)
    classes = "".join(f" --class {quote(name)}" for name in change.schema.dropped_from_classes)
    command = f"quiesce recover --before {statement_id} --database {quote(change.database)}{classes}"
    return f"its class has since been dropped; run `{command}` to bring it back"


def _build_later_write_note(rid: RID, statement_id: int) -> PlanNote:
    return PlanNote(rid, RECORD_ACTION_WRITTEN_SINCE, f"by statement {format_statement_id(statement_id)}")
