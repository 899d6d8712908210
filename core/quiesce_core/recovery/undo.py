"""Undoes statements in the running cluster, and keeps the later work. It is a recovery with another selection.

1. The archive tells which records the statements have written. The recovery point before them has the old states.
2. `tracing.py` follows each of them to the end of the history, across promotions, and makes its tasks.
3. `part.py` drafts, checks and writes these tasks, as for any part.

All writes of an undo are one statement, which can be undone. A repeated run does the rest. See docs/decisions/0126.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from itertools import groupby
from shlex import quote

from quiesce import reasons
from quiesce.client import AsyncClient
from quiesce.errors import NotApplied, UnknownDatabase
from quiesce.limits import UNDO_OTHER_RECORDS
from quiesce.records import RID, RawRecord
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.sql.point_queries import PointView
from quiesce.v1.changes_pb2 import Change
from quiesce.v1.recovery_job_pb2 import (
    RECORD_ACTION_PUT_BACK,
    RECORD_ACTION_WRITTEN_SINCE,
    ArchiveRange,
    RecoverRequest,
    RecoveryReport,
)
from quiesce_core.recovery.attempt import RecoveryAttempt
from quiesce_core.recovery.part import PartRecovery
from quiesce_core.recovery.planning import PlanNote, PlanRules, RecordTask, Stage
from quiesce_core.recovery.selection import iterate_in_thread
from quiesce_core.recovery.tracing import ArchivedWrite, RecordTrace, VersionAuthor, count_links
from quiesce_core.recovery.undo_ids import derive_undo_id
from quiesce_core.recovery.undo_selection import is_of_user
from quiesce_core.recovery.vertices import GraphSchema
from quiesce_core.recovery.worksheet import Worksheet, batch_items, open_worksheet
from quiesce_core.recovery.writer import LiveDatabase
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.chain import ChangeRange
from quiesce_core.repository.archive.history import read_record_changes, scan_changes
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.snapshot.pages import PAGE_POSITIONS

# A trace is loaded, decoded and stored once for this many changes, because a popular vertex may be in all of them.
_TRACED_CHANGES = 5_000


async def undo_statement(
    client: AsyncClient, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt
) -> RecoveryReport:
    """Undo the statements of a request. `point` is the one from `resolve_undo`. A dry run raises the same errors.

    Raises:
        SchemaChangeNotUndone: a statement has changed the schema. The error has the command that helps.
        DatabaseReplacedSince: the database was dropped or replaced after the statement.
        ArchiveGap, DamagedObject: the later changes are not all known.
        UndoConflict, RecoveryContended, FailedAfterChange: as in `recover_part`.
    """
    tracer = _StatementTracer(point, request, attempt)
    undo = request.undo.resolved
    if undo.total.changes_schema:
        raise await asyncio.to_thread(tracer.explain_schema_change)
    source = await asyncio.to_thread(_open_old_database, point, undo.database_id)
    try:
        schema = CompiledSchema(await client.raw.get_definition(request.database))
    except UnknownDatabase:
        schema = None
    if schema is None or schema.id != undo.database_id:
        raise reasons.database_replaced_since(database=request.database, statement=format_statement_id(undo.total.id))
    old = schema if source is None else PointView(source).schema
    live = LiveDatabase(client, schema, derive_undo_id(attempt.job_id), undo.ids)
    with open_worksheet() as sheet:
        recovery = PartRecovery(request, attempt, old, live, sheet, version_jump=1)
        ids = await asyncio.to_thread(tracer.list_written_ids)
        await tracer.trace_records(source, ids, sheet, recovery.rules.graph)
        drops = {cluster: detail for cluster, detail in tracer.drops.items() if cluster not in schema.clusters}
        _add_tasks(sheet, recovery.rules, drops, attempt)
        others = await asyncio.to_thread(tracer.find_other_writes, ids) if request.dry_run else []
        sheet.add_notes(others)
        report = await recovery.apply_tasks()
    report.part.written_since -= len(others)
    report.part.others_written_since = len(others)
    if tracer.has_seen_undo(live.statement_id):
        # An earlier attempt of this job has written, and may have left nothing to do.
        report.statement_id = live.statement_id
    return report


def _open_old_database(point: RecoveryPoint, database_id: int) -> SnapshotDatabase | None:
    """Return a database at the recovery point. None: it was created later, so the archive has all its records."""
    for database in point.manifest.databases:
        if database.id == database_id:
            return point.open_database(database.name)
    return None


class _StatementTracer:
    """Reads the selected statements, and what has happened after them, from the archive."""

    def __init__(self, point: RecoveryPoint, request: RecoverRequest, attempt: RecoveryAttempt) -> None:
        self._point = point
        self._attempt = attempt
        self._undo = request.undo
        resolved = request.undo.resolved
        self._total = resolved.total
        self._database_id = resolved.database_id
        self._ids = set(resolved.ids)
        # The selected statements, their undos, the undos of these undos, and so on.
        self._related_ids = set(resolved.ids)
        # By id and user, because any writer can copy the id of an undo.
        self._undos: dict[tuple[int, str], VersionAuthor] = {}
        # Who has dropped a record cluster since, and how it comes back.
        self.drops: dict[int, str] = {}
        self._drop_authors: dict[int, VersionAuthor] = {}
        self._earlier_ranges = list(map(self._open_range, resolved.earlier_ranges))
        self._selected_ranges = list(map(self._open_range, resolved.selected_ranges))
        self._later_ranges = list(map(self._open_range, resolved.later_ranges))
        if resolved.HasField("unarchived_range") and attempt.number > 1:
            self._later_ranges.append(self._open_range(resolved.unarchived_range))

    def _open_range(self, message: ArchiveRange) -> ChangeRange:
        archive = Archive(self._point.repository, message.timeline_id, on_read=self._report_reading)
        return ChangeRange(archive, ChangePosition.from_message(message.after), ChangePosition.from_until(message))

    def _report_reading(self) -> None:
        self._attempt.report_progress("read the archive")

    def _is_selected(self, change: Change) -> bool:
        # In the selected ranges, no other user has these ids unless the request names its user.
        return change.statement_id in self._ids and is_of_user(self._undo, change.user)

    def has_seen_undo(self, statement_id: int) -> bool:
        """Return whether `trace_records` has found writes of an undo."""
        return any(author.statement_id == statement_id for author in self._undos.values())

    def explain_schema_change(self) -> NotApplied:
        """Return the error with the command that brings back what the statement has removed."""
        name = self._total.database
        statement_id = format_statement_id(self._total.id)
        changes = [
            change.schema
            for change in _scan_ranges(self._selected_ranges)
            if self._is_selected(change) and change.database == name and change.HasField("schema")
        ]
        recover = f"quiesce recover --before {statement_id} --database {quote(name)}"
        if self._earlier_ranges:
            state = f"--at {self._earlier_ranges[0].after} --source-cluster {self._point.snapshot.cluster_id}"
            remedy = (
                "It is before the first snapshot of a promoted standby. To get the database as it was at the "
                f"promotion: `quiesce recover {state} --database {quote(name)} --as {quote(name[:100] + '_before')}`"
            )
        elif all(database.name != name for database in self._point.manifest.databases):
            remedy = f"It has created the database. To drop it: `quiesce databases drop {quote(name)}`"
        elif any(change.dropped for change in changes):
            remedy = f"To bring the database back: `{recover}`"
        elif any(change.published for change in changes):
            remedy = f"To bring the replaced database back: `{recover} --replace`"
        else:
            owners = PointView(self._point.open_database(name)).schema.owners
            dropped_ids = {cluster_id for change in changes for cluster_id in change.dropped_clusters}
            classes = sorted({owners[cluster_id].name for cluster_id in dropped_ids & owners.keys()})
            remedy = f"To get the old database beside the present one: `{recover} --as {quote(name[:100] + '_before')}`"
            if options := "".join(f" --class {quote(class_name)}" for class_name in classes):
                remedy = f"To bring the dropped records back: `{recover}{options}`"
        if len(self._ids) > len(self._undo.resolved.schema_ids):
            remedy += ". `--on-conflict skip` undoes the other statements"
        return reasons.schema_change_not_undone(statement=statement_id, database=name, remedy=remedy)

    def list_written_ids(self) -> dict[RID, bool]:
        """Return the records that the statements have written, and for each whether it was missing before that."""
        ids: dict[RID, bool] = {}
        for change in filter(self._is_selected, _scan_ranges(self._selected_ranges, self._database_id)):
            for cluster in change.clusters:
                for position, created in zip(cluster.positions, cluster.created, strict=True):
                    ids.setdefault(RID(cluster.cluster, position), created)
        return ids

    async def trace_records(
        self, source: SnapshotDatabase | None, ids: dict[RID, bool], sheet: Worksheet, graph: GraphSchema
    ) -> None:
        """Fill the worksheet with the traces of these records, up to the end of the history."""
        if source is not None:
            done = 0
            async for records in iterate_in_thread(_read_old_records(source, [rid for rid in ids if not ids[rid]])):
                sheet.store_traces((record.rid, RecordTrace(record)) for record in records)
                done += len(records)
                self._attempt.report_progress("select", done, len(ids))
        await self._trace_ranges(self._earlier_ranges, ids, sheet, graph, has_selected=False)
        await self._trace_ranges(self._selected_ranges, ids, sheet, graph, has_selected=True)
        await self._trace_ranges(self._later_ranges, ids, sheet, graph, has_selected=False)

    async def _trace_ranges(
        self,
        ranges: list[ChangeRange],
        ids: dict[RID, bool],
        sheet: Worksheet,
        graph: GraphSchema,
        *,
        has_selected: bool,
    ) -> None:
        changes = read_record_changes(ranges, self._database_id, [rid.parts for rid in ids])
        async for batch in iterate_in_thread(batch_items(changes, Change.ByteSize, max_count=_TRACED_CHANGES)):
            writes: dict[RID, list[ArchivedWrite]] = {}
            for change in batch:
                self._report_reading()
                author = self._identify_author(change, is_selected=has_selected and self._is_selected(change))
                self._collect_writes(change, author, ids, writes)
                if change.schema.HasField("definition"):
                    self._trace_writes(writes, sheet, graph)
                    writes.clear()
                    # An edge class may have come and gone since. Its bags must not be reverted like plain fields.
                    graph.add_schema(CompiledSchema(change.schema.definition))
                if change.schema.dropped_clusters:
                    self.drops.update(dict.fromkeys(change.schema.dropped_clusters, _explain_drop(change)))
            self._trace_writes(writes, sheet, graph)

    def _identify_author(self, change: Change, *, is_selected: bool) -> VersionAuthor:
        """Return who has made a change. Only the first change of an undo lists its statements, so keep the order."""
        key = change.statement_id, change.user
        if (undo := self._undos.get(key)) is not None:
            return undo._replace(is_selected=is_selected)
        undoes = frozenset(change.undoes)
        is_earlier_undo = bool(undoes) and undoes <= self._related_ids
        author = VersionAuthor(change.statement_id, is_selected, undoes, is_earlier_undo)
        if undoes:
            self._undos[key] = author
        if is_earlier_undo:
            self._related_ids.add(change.statement_id)
        return author

    def _collect_writes(
        self, change: Change, author: VersionAuthor, ids: dict[RID, bool], writes: dict[RID, list[ArchivedWrite]]
    ) -> None:
        self._drop_authors.update(dict.fromkeys(change.schema.dropped_clusters, author._replace(is_selected=False)))
        for columns in change.clusters:
            dropped_by = self._drop_authors.get(columns.cluster)
            for row, position in enumerate(columns.positions):
                if (rid := RID(columns.cluster, position)) in ids:
                    writes.setdefault(rid, []).append(ArchivedWrite(columns, row, author, dropped_by))

    def _trace_writes(self, writes: dict[RID, list[ArchivedWrite]], sheet: Worksheet, graph: GraphSchema) -> None:
        for rid, record_writes in writes.items():
            self._report_reading()
            trace = sheet.find_trace(rid) or RecordTrace(None)
            trace.add_writes(record_writes, graph, self._point.snapshot.snapshot_id)
            sheet.store_traces([(rid, trace)])

    def find_other_writes(self, own_ids: dict[RID, bool]) -> list[PlanNote]:
        """Return a note for the first other records that were written after the first statement had begun."""
        notes: dict[RID, PlanNote] = {}
        for change in _scan_ranges([*self._selected_ranges, *self._later_ranges], self._database_id):
            for cluster in () if change.hidden else change.clusters:
                for position in () if cluster.hidden else cluster.positions:
                    if (rid := RID(cluster.cluster, position)) not in own_ids and rid not in notes:
                        notes[rid] = _note_later_write(rid, change.statement_id)
                        if len(notes) == UNDO_OTHER_RECORDS:
                            return list(notes.values())
        return list(notes.values())


def _scan_ranges(ranges: Iterable[ChangeRange], database_id: int | None = None) -> Iterator[Change]:
    for archive, after, until in ranges:
        yield from scan_changes(archive, after, until, database_id)


def _read_old_records(source: SnapshotDatabase, ids: list[RID]) -> Iterator[list[RawRecord]]:
    """Yield the records that exist, a few pages at a time."""
    pages = (
        (page, list(page_ids))
        for page, page_ids in groupby(sorted(ids), lambda rid: (rid.cluster, rid.position // PAGE_POSITIONS))
    )
    for batch in batch_items(pages, lambda page: source.estimate_page_bytes(page[0])):
        yield list(
            map(RawRecord.from_proto, source.get_records(rid.parts for _, page_ids in batch for rid in page_ids))
        )


def _add_tasks(sheet: Worksheet, rules: PlanRules, drops: dict[int, str], attempt: RecoveryAttempt) -> None:
    """Turn the traces into tasks."""
    for rid, trace in sheet.read_traces():
        attempt.report_progress("select")
        if trace.last_writer:
            sheet.add_notes([_note_later_write(rid, trace.last_writer)])
        sheet.add_link_tasks(trace.build_link_tasks(rid))
        if (task := trace.build_record_task()) is None:
            continue
        if rid.cluster in drops:
            rules.obstacles[rid, RECORD_ACTION_PUT_BACK] = drops[rid.cluster]
        sheet.add_record_tasks([(task, 0, _choose_stage(task, trace, sheet, rules.graph))])


def _choose_stage(task: RecordTask, trace: RecordTrace, sheet: Worksheet, graph: GraphSchema) -> Stage:
    """Delete created records as early as possible, because the old records may need their unique keys."""

    def is_deleted_first(rid: RID) -> bool:
        # An edge that was changed may stay, and then needs its old ends.
        edge = sheet.find_trace(rid) if graph.is_edge(rid) else None
        return edge is not None and edge.is_created and edge.current is not None and not edge.last_writer

    if graph.is_edge(task.record.rid):
        return Stage.EDGE_DELETIONS if task.deletes and is_deleted_first(task.record.rid) else Stage.EDGES
    if task.deletes and trace.current is not None:
        # The statements may also have changed an edge that others have added. Its task must still find it.
        traced_edges = [link for link in count_links(trace.current, graph) if sheet.find_trace(link[1])]
        if not all(is_deleted_first(target) for _, target in {*trace.links, *traced_edges}):
            return Stage.VERTEX_DELETIONS
    return Stage.RECORDS


def _explain_drop(change: Change) -> str:
    statement_id = format_statement_id(change.statement_id)
    classes = "".join(f" --class {quote(name)}" for name in change.schema.dropped_from_classes)
    command = f"quiesce recover --before {statement_id} --database {quote(change.database)}{classes}"
    return f"its class was dropped since; `{command}` brings it back" if classes else "its record cluster was dropped"


def _note_later_write(rid: RID, statement_id: int) -> PlanNote:
    return PlanNote(rid, RECORD_ACTION_WRITTEN_SINCE, f"by statement {format_statement_id(statement_id)}")
