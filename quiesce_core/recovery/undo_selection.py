"""Finds the statements that an undo selects: by their ids, or by user and time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from quiesce import reasons
from quiesce.errors import InvalidRequest
from quiesce.limits import UNDO_STATEMENTS
from quiesce.records.changes import format_statement_id
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.recovery_pb2 import ON_CONFLICT_OVERWRITE, ON_CONFLICT_SKIP, RecoverRequest, ResolvedUndo, UndoSelection
from quiesce_core.recovery.history import describe_gaps, read_timeline, summarize_statement
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.history import ArchivedStatement, StatementFilter, find_statements, list_statements
from quiesce_core.repository.archive.window import Timeline
from quiesce_core.repository.snapshots.targets import resolve_position


def resolve_undo(archive: Archive, request: RecoverRequest, is_allowed: Callable[[str], bool]) -> None:
    """Put the statements, their database and the recovery point before them into a request.

    `is_allowed` tests the name of a database. A second call looks for the statements that the first one has found.

    Raises:
        UnknownStatement, AmbiguousStatement: no statement has an id or matches, or several have the same id.
        InvalidRequest: the statements are too many, or in several databases.
        OutsideRecoveryWindow: no snapshot is before them, or the archive lacks a part of the selected time.
    """
    undo, timeline, location = request.undo, read_timeline(archive), archive.repository.location
    ids = {*undo.statement_ids, *undo.resolved.ids, *undo.resolved.schema_ids}
    ids = ids or _list_ids_by_time(timeline, request, is_allowed)
    statements = find_statements(
        timeline, ids, request.database, lambda change: is_allowed(change.database) and is_of_user(undo, change.user)
    )
    if unknown_ids := ids - {statement.statement_id for statement in statements}:
        raise reasons.unknown_statement(statement=format_statement_id(min(unknown_ids)), repository=location)
    if len({statement.database_id for statement in statements}) > 1:
        names = ", ".join({statement.database_id: f"`{statement.database}`" for statement in statements}.values())
        raise InvalidRequest(detail=f"an undo is for one database, and the statements are in {names}. Use --database")
    schema_changes = [statement for statement in statements if statement.changes_schema]
    if len(schema_changes) < len(statements) and request.on_conflict in (ON_CONFLICT_SKIP, ON_CONFLICT_OVERWRITE):
        statements = [statement for statement in statements if not statement.changes_schema]
    # The engine refuses a change of the schema, with a remedy for which it needs the state before that change.
    total = next((statement for statement in statements if statement.changes_schema), None) or _add_up(statements)
    if (point := resolve_position(timeline, total.first.previous(), total.first_ms)) is None:
        target = f"the state before statement {format_statement_id(total.statement_id)}"
        detail = "no snapshot is before it without a gap in between. `quiesce status` shows the recovery window"
        raise reasons.outside_recovery_window(repository=location, target=target, detail=detail)
    resolved = ResolvedUndo(
        total=summarize_statement(total),
        ids=[statement.statement_id for statement in sorted(statements, key=lambda statement: statement.last)],
        schema_ids=[statement.statement_id for statement in schema_changes],
        had_steps=any(statement.writes > 1 for statement in statements),
    )
    undo.resolved.CopyFrom(resolved)
    request.point.CopyFrom(point)
    request.database, request.snapshot_id = total.database, point.snapshot_id


def is_of_user(undo: UndoSelection, user: str) -> bool:
    """Return whether an undo looks at the statements of a user."""
    return not undo.HasField("user") or user == undo.user


def _list_ids_by_time(timeline: Timeline, request: RecoverRequest, is_allowed: Callable[[str], bool]) -> set[int]:
    undo, location = request.undo, timeline.archive.repository.location
    if gaps := describe_gaps(timeline.outline, GetHistoryRequest(since_ms=undo.since_ms)):
        detail = f"statements may be missing. {gaps[-1]} Choose a later time"
        raise reasons.outside_recovery_window(repository=location, target="the state at --since", detail=detail)
    selection = StatementFilter(request.database, undo.user, since_ms=undo.since_ms, until_ms=undo.until_ms or None)
    statements = list_statements(timeline, selection, UNDO_STATEMENTS + 1)
    if len(statements) > UNDO_STATEMENTS:
        raise InvalidRequest(detail=f"more than {UNDO_STATEMENTS:,} statements match. Undo shorter times, newest first")
    if ids := {
        statement.statement_id
        for statement in statements
        if is_allowed(statement.database) and is_of_user(undo, statement.user)
    }:
        return ids
    raise reasons.unknown_statement(statement="that matches the user, the database and the time", repository=location)


def _add_up(statements: Sequence[ArchivedStatement]) -> ArchivedStatement:
    """Return the sum of some statements, with the id of the first."""
    newest = max(statements, key=lambda statement: statement.last)
    return replace(
        statements[0],
        user=", ".join(sorted({statement.user for statement in statements})),
        last=newest.last,
        last_ms=newest.last_ms,
        created=sum(statement.created for statement in statements),
        updated=sum(statement.updated for statement in statements),
        deleted=sum(statement.deleted for statement in statements),
        classes=sum((statement.classes for statement in statements), Counter()),
    )
