"""Finds the statements that an undo selects: by their ids, or by user and time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from quiesce import reasons
from quiesce.errors import InvalidRequest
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
from quiesce_core.repository.archive.chain import ArchiveChain, ChainPosition, ChangeRange
from quiesce_core.repository.archive.history import ArchivedStatement, StatementFilter, find_statements, list_statements
from quiesce_core.repository.snapshots.targets import resolve_position


def resolve_undo(
    chain: ArchiveChain,
    request: RecoverRequest,
    is_allowed: Callable[[str], bool],
    unarchived: ArchiveRange | None = None,
) -> None:
    """Put the statements, their database and the recovery point before them into a request.

    `is_allowed` tests the name of a database. A second call looks for the statements that the first one has found.
    `unarchived` says that the cluster has not changed since its promotion, so that it needs no archive of its own.

    Raises:
        UnknownStatement, AmbiguousStatement: no statement has an id or matches, or several have the same id.
        InvalidRequest: the statements are too many, or in several databases.
        OutsideRecoveryWindow: no snapshot is before them, or the archive lacks a part of the selected time.
        UndoInSelection: the selected time has an undo, but not all of the statements that it has reverted.
        NoArchive, ArchiveGap: changes are missing at a promotion after the statements.
    """
    undo = request.undo
    location = chain.repository.location
    if chain.ends_at_promotion and unarchived is None:
        raise reasons.no_archive(repository=location)
    ids = {*undo.statement_ids, *undo.resolved.ids, *undo.resolved.schema_ids}
    ids = ids or _list_ids_by_time(chain, request, is_allowed)
    statements = find_statements(
        chain, ids, request.database, lambda change: is_allowed(change.database) and is_of_user(undo, change.user)
    )
    if unknown_ids := ids - {statement.statement_id for statement in statements}:
        raise reasons.unknown_statement(statement=format_statement_id(min(unknown_ids)), repository=location)
    if not undo.statement_ids:
        statements = _leave_out_undos(statements)
    if len({statement.database_id for statement in statements}) > 1:
        names = ", ".join({statement.database_id: f"`{statement.database}`" for statement in statements}.values())
        raise InvalidRequest(detail=f"an undo is for one database, and the statements are in {names}. Use --database")
    schema_changes = [statement for statement in statements if statement.changes_schema]
    if len(schema_changes) < len(statements) and request.on_conflict in (ON_CONFLICT_SKIP, ON_CONFLICT_OVERWRITE):
        statements = [statement for statement in statements if not statement.changes_schema]
    # The engine refuses a change of the schema, with a remedy for which it needs the state before that change.
    total = next((statement for statement in statements if statement.changes_schema), None) or _add_up(statements)
    before = total.begin.previous()
    point, base = _find_base(chain, total)
    resolved = ResolvedUndo(
        total=summarize_statement(total),
        ids=[statement.statement_id for statement in sorted(statements, key=lambda statement: statement.end)],
        schema_ids=[statement.statement_id for statement in schema_changes],
        had_steps=any(statement.writes > 1 for statement in statements),
        database_id=total.database_id,
        selected_ranges=map(ChangeRange.to_message, chain.list_ranges(before, total.end)),
        unarchived_range=unarchived if chain.ends_at_promotion else None,
    )
    if base != before:
        resolved.earlier_ranges.extend(map(ChangeRange.to_message, chain.list_ranges(base, before)))
    if not total.changes_schema:
        resolved.later_ranges.extend(map(ChangeRange.to_message, chain.list_ranges(total.end)))
    undo.resolved.CopyFrom(resolved)
    request.point.CopyFrom(point)
    request.database = total.database
    request.snapshot_id = point.snapshot_id


def is_of_user(undo: UndoSelection, user: str) -> bool:
    """Return whether an undo looks at the statements of a user."""
    return not undo.HasField("user") or user == undo.user


def _find_base(chain: ArchiveChain, statement: ArchivedStatement) -> tuple[ResolvedTarget, ChainPosition]:
    """Return the recovery point just before a statement, and its position.

    Between a promotion and the next snapshot there is none. Then the last state of the old primary is the base.
    """
    number, position = statement.begin.previous()
    time_ms = statement.first_ms
    while (point := resolve_position(chain.generations[number].timeline, position, time_ms)) is None:
        number -= 1
        if number < 0 or (takeover := chain.generations[number].timeline.takeover) is None:
            target = f"the state before statement {format_statement_id(statement.statement_id)}"
            detail = "no snapshot is before it without a gap in between. `quiesce status` shows the recovery window"
            raise reasons.outside_recovery_window(repository=chain.repository.location, target=target, detail=detail)
        position = takeover.position
        time_ms = takeover.time_ms
    return point, ChainPosition(number, position)


def _leave_out_undos(statements: list[ArchivedStatement]) -> list[ArchivedStatement]:
    """Return a selection by time without its undos, because a repeated command finds its own first run there.

    Raises:
        UndoInSelection: an undo has reverted other statements. If it was interrupted, the command would not finish it.
    """
    earlier_ids: set[int] = set()
    for statement in statements:
        outside_ids = [undone_id for undone_id in statement.undoes if undone_id not in earlier_ids]
        if outside_ids:
            raise reasons.undo_in_selection(
                statement=format_statement_id(statement.statement_id),
                undone=format_statement_ids(outside_ids),
            )
        earlier_ids.add(statement.statement_id)
    return [statement for statement in statements if not statement.undoes]


def _list_ids_by_time(chain: ArchiveChain, request: RecoverRequest, is_allowed: Callable[[str], bool]) -> set[int]:
    undo = request.undo
    location = chain.repository.location
    if gaps := describe_gaps(chain, GetHistoryRequest(since_ms=undo.since_ms)):
        detail = f"statements may be missing. {gaps[-1]} Choose a later time"
        raise reasons.outside_recovery_window(repository=location, target="the state at --since", detail=detail)
    selection = StatementFilter(request.database, undo.user, since_ms=undo.since_ms, until_ms=undo.until_ms or None)
    statements = list_statements(chain, selection, UNDO_STATEMENTS + 1)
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
    newest = max(statements, key=lambda statement: statement.end)
    return replace(
        statements[0],
        user=", ".join(sorted({statement.user for statement in statements})),
        last=newest.last,
        last_generation=newest.last_generation,
        last_ms=newest.last_ms,
        created=sum(statement.created for statement in statements),
        updated=sum(statement.updated for statement in statements),
        deleted=sum(statement.deleted for statement in statements),
        classes=sum((statement.classes for statement in statements), Counter()),
    )
