"""Resolves an undo request: finds its statements in the archive, either by id or by user and time.

The coordinator calls `resolve_undo` before it runs the engine in `undo.py`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from quiesce.errors import InvalidRequest, NoArchive, OutsideRecoveryWindow, UndoInSelection, UnknownStatement
from quiesce.limits import UNDO_STATEMENTS
from quiesce.records.changes import format_statement_id, format_statement_ids
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.recovery_job_pb2 import (
    ON_CONFLICT_OVERWRITE,
    ON_CONFLICT_SKIP,
    ArchiveRange,
    RecoverRequest,
    ResolvedUndo,
    UndoSelection,
)
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_core.recovery.history import describe_gaps, summarize_statement
from quiesce_core.repository.archive.history import ChangeRange, ClusterHistory, HistoryPosition
from quiesce_core.repository.archive.search import ArchivedStatement, StatementFilter, find_statements, list_statements
from quiesce_core.repository.snapshots.targets import resolve_position


def resolve_undo(
    history: ClusterHistory,
    request: RecoverRequest,
    is_allowed: Callable[[str], bool],
    unarchived: ArchiveRange | None = None,
) -> None:
    """Find the statements to undo, and store them in `request`, with their database and the preceding recovery point.

    This turns the user's selection (ids or a period) into the archive ranges that `undo_statement` will read:

        recovery point --earlier--> first statement --selected--> last statement --later--> end of the archive

    Resolving a request a second time looks up the statements that the first call found.

    `is_allowed` returns whether the caller may access a database name. Pass `unarchived` if the cluster has not
    changed since its promotion; it then does not need an archive of its own.

    Raises:
        UnknownStatement, AmbiguousStatement: a statement was not found, or several statements share an id.
        InvalidRequest: there are too many statements, or they belong to several databases.
        OutsideRecoveryWindow: no snapshot precedes them, or the archive does not cover the selected period.
        UndoInSelection: the selected period contains an undo, but not all the statements that it reverted.
        NoArchive, ArchiveGap: changes are missing at a promotion after the statements.
    """
    undo = request.undo
    if history.ends_at_promotion and unarchived is None:
        raise NoArchive(repository=history.repository.location)
    statements = _find_selected_statements(history, request, is_allowed)
    if not undo.statement_ids:
        # A selection by time may include this command's own earlier run, which must not be reverted.
        statements = _leave_out_undos(statements)
    _check_single_database(statements)

    schema_changes = [statement for statement in statements if statement.changes_schema]
    record_changes = [statement for statement in statements if not statement.changes_schema]
    skips_schema_changes = bool(record_changes) and request.on_conflict in (ON_CONFLICT_SKIP, ON_CONFLICT_OVERWRITE)
    if schema_changes and not skips_schema_changes:
        # Schema changes cannot be undone. Resolve the first one anyway, because `undo_statement` needs the state
        # before it to suggest a remedy in its error.
        combined_statement = schema_changes[0]
    else:
        statements = record_changes
        combined_statement = _combine_statements(statements)

    position_before = combined_statement.begin.previous()
    # The two positions differ only if the statements ran between a standby's promotion and its first snapshot.
    point, point_position = _find_base(history, combined_statement)
    resolved = ResolvedUndo(
        total=summarize_statement(combined_statement),
        ids=[statement.statement_id for statement in sorted(statements, key=lambda statement: statement.end)],
        schema_ids=[statement.statement_id for statement in schema_changes],
        had_steps=any(statement.writes > 1 for statement in statements),
        database_id=combined_statement.database_id,
        selected_ranges=map(ChangeRange.to_message, history.list_ranges(position_before, combined_statement.end)),
        unarchived_range=unarchived if history.ends_at_promotion else None,
    )
    if point_position != position_before:
        resolved.earlier_ranges.extend(
            map(ChangeRange.to_message, history.list_ranges(point_position, position_before))
        )
    if not combined_statement.changes_schema:
        resolved.later_ranges.extend(map(ChangeRange.to_message, history.list_ranges(combined_statement.end)))

    undo.resolved.CopyFrom(resolved)
    request.point.CopyFrom(point)
    request.database = combined_statement.database
    request.snapshot_id = point.snapshot_id


def _find_selected_statements(
    history: ClusterHistory, request: RecoverRequest, is_allowed: Callable[[str], bool]
) -> list[ArchivedStatement]:
    """Return the statements that a request selects by id or, if it has no ids, by time. The oldest comes first."""
    undo = request.undo
    ids = {*undo.statement_ids, *undo.resolved.ids, *undo.resolved.schema_ids}
    if not ids:
        ids = _list_ids_by_time(history, request, is_allowed)
    statements = find_statements(
        history, ids, request.database, lambda change: is_allowed(change.database) and is_of_user(undo, change.user)
    )
    if unknown_ids := ids - {statement.statement_id for statement in statements}:
        unknown_id = format_statement_id(min(unknown_ids))
        raise UnknownStatement(statement=unknown_id, repository=history.repository.location)
    return statements


def _check_single_database(statements: list[ArchivedStatement]) -> None:
    names_by_id = {statement.database_id: f"`{statement.database}`" for statement in statements}
    if len(names_by_id) > 1:
        names = ", ".join(names_by_id.values())
        raise InvalidRequest(
            detail=f"an undo applies to one database, but the statements are in {names}. Use `database=` to select one"
        )


def is_of_user(undo: UndoSelection, user: str) -> bool:
    """Return whether a user passes the undo's user filter, if it has one."""
    return not undo.HasField("user") or user == undo.user


def _find_base(history: ClusterHistory, statement: ArchivedStatement) -> tuple[ResolvedTarget, HistoryPosition]:
    """Return the recovery point just before a statement, and its position.

    There is no such point between a promotion and the next snapshot. In that case, return the last state of the old
    primary.
    """
    index, position = statement.begin.previous()
    time_ms = statement.first_ms
    while (point := resolve_position(history.timelines[index], position, time_ms)) is None:
        index -= 1
        takeover = history.timelines[index].takeover if index >= 0 else None
        if takeover is None:
            target = f"the state before statement {format_statement_id(statement.statement_id)}"
            detail = "there is no earlier snapshot, or the archive has a gap between the snapshot and the statement"
            raise OutsideRecoveryWindow(repository=history.repository.location, target=target, detail=detail)
        position = takeover.position
        time_ms = takeover.time_ms
    return point, HistoryPosition(index, position)


def _leave_out_undos(statements: list[ArchivedStatement]) -> list[ArchivedStatement]:
    """Remove the undos from a selection by time. Otherwise a repeated command would revert its own first run.

    Raises:
        UndoInSelection: an undo reverted statements outside the selection. If that undo was interrupted, this
            command would not complete it.
    """
    earlier_ids: set[int] = set()
    for statement in statements:
        outside_ids = [undone_id for undone_id in statement.undoes if undone_id not in earlier_ids]
        if outside_ids:
            raise UndoInSelection(
                statement=format_statement_id(statement.statement_id),
                undone=format_statement_ids(outside_ids),
            )
        earlier_ids.add(statement.statement_id)
    return [statement for statement in statements if not statement.undoes]


def _list_ids_by_time(history: ClusterHistory, request: RecoverRequest, is_allowed: Callable[[str], bool]) -> set[int]:
    """Return the ids of the statements that match the request's period, user and database. Fail if there are none."""
    undo = request.undo
    location = history.repository.location
    if gaps := describe_gaps(history, GetHistoryRequest(since_ms=undo.since_ms)):
        detail = f"statements may be missing. {gaps[-1]} Choose a later time"
        raise OutsideRecoveryWindow(repository=location, target="the state at `since=`", detail=detail)

    selection = StatementFilter(request.database, undo.user, since_ms=undo.since_ms, until_ms=undo.until_ms or None)
    statements = list_statements(history, selection, UNDO_STATEMENTS + 1)
    if len(statements) > UNDO_STATEMENTS:
        raise InvalidRequest(
            detail=f"more than {UNDO_STATEMENTS:,} statements match. Undo shorter periods, starting with the newest"
        )
    ids = {
        statement.statement_id
        for statement in statements
        if is_allowed(statement.database) and is_of_user(undo, statement.user)
    }
    if not ids:
        raise UnknownStatement(statement="that matches the user, database and time range", repository=location)
    return ids


def _combine_statements(statements: Sequence[ArchivedStatement]) -> ArchivedStatement:
    """Return one statement that spans all the statements and sums their counts. It keeps the id of the first."""
    newest = max(statements, key=lambda statement: statement.end)
    return replace(
        statements[0],
        user=", ".join(sorted({statement.user for statement in statements})),
        last=newest.last,
        last_timeline_index=newest.last_timeline_index,
        last_ms=newest.last_ms,
        created=sum(statement.created for statement in statements),
        updated=sum(statement.updated for statement in statements),
        deleted=sum(statement.deleted for statement in statements),
        classes=sum((statement.classes for statement in statements), Counter()),
    )
