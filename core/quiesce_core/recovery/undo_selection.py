"""Resolves an undo request: finds its statements in the archive, by id, or since a time or a name.

The coordinator calls `resolve_undo` before it runs the engine in `undo.py`. A migration may consist of hundreds of
thousands of statements, so only their ids are kept in memory. The job and the log identify them by a *period*: their
user, and the positions of their first and last change.
"""

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from shlex import quote
from typing import NamedTuple

from quiesce.errors import (
    ChangesSinceNotArchived,
    InvalidRequest,
    LevelTooLow,
    NoArchive,
    OutsideRecoveryWindow,
    SchemaChangeNotUndone,
    UndoInSelection,
    UnknownStatement,
)
from quiesce.limits import UNDO_PERIOD_STATEMENTS, UNDO_STATEMENTS
from quiesce.records.changes import format_statement_id, format_statement_ids
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import Change, StatementPeriod
from quiesce.v1.recovery_job_pb2 import (
    ArchiveRange,
    RecoverRequest,
    ResolvedUndo,
    UndoSelection,
)
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_core.recovery.history.reader import describe_gaps, summarize_statement
from quiesce_core.recovery.periods import (
    NamedState,
    check_undo_scope,
    choose_names_or_times,
    locate_name,
    resolve_period,
)
from quiesce_core.recovery.undo_ids import UNDO_LEVEL, is_job_statement
from quiesce_core.repository.archive.history import ChangeRange, ClusterHistory, HistoryPeriod, HistoryPosition
from quiesce_core.repository.archive.search import (
    MAX_STATEMENT_PAUSE_MS,
    ArchivedStatement,
    describe_irreversible,
    find_statements,
    scan_history_backwards,
    starts_undo,
)
from quiesce_core.repository.snapshots.targets import resolve_position

ChangeFilter = Callable[[Change], bool]
# A statement's id and its user. Any client can copy the id of another user's statement.
_StatementKey = tuple[int, str]


class ClusterState(NamedTuple):
    """What an undo must know about the running cluster.

    `unarchived` is set if the cluster has not changed since its promotion. It then needs no archive of its own.
    """

    level: int
    unarchived: ArchiveRange | None = None


class _Selection(NamedTuple):
    """The statements to undo, and a position before all their changes."""

    keys: set[_StatementKey]
    after: HistoryPosition
    period: StatementPeriod | None = None


def resolve_undo(
    history: ClusterHistory, request: RecoverRequest, is_allowed: ChangeFilter, cluster: ClusterState
) -> Change | None:
    """Find the statements to undo, and store them in `request`, with their database and the preceding recovery point.

    This turns the user's selection (ids or a period) into the archive ranges that `undo_statement` will read:

        recovery point --earlier--> first statement --selected--> last statement --later--> end of the archive

    Resolving a request a second time looks up the statements that the first call found. `is_allowed` returns whether
    the caller may access the database of a change.

    Return the newest write after which one of the statements may still continue, or None.

    Raises:
        UnknownStatement, AmbiguousStatement: a statement was not found, or several statements share an id.
        InvalidRequest: there are too many statements, or they belong to several databases.
        OutsideRecoveryWindow: no snapshot precedes them, or the archive does not cover the selected period.
        UnknownSnapshot, AmbiguousLabel, ChangesSinceNotArchived: the name is unknown, or the archive does not cover it.
        UndoInSelection: the selected period contains an undo, but not all the statements that it reverted.
        SchemaChangeNotUndone: a statement cannot be undone. The error suggests a command to use instead.
        LevelTooLow: the cluster cannot yet undo a schema change, or more statements than the log can list.
        NoArchive, ArchiveGap: changes are missing at a promotion after the statements.
    """
    undo = request.undo
    if history.ends_at_promotion and cluster.unarchived is None:
        raise NoArchive(repository=history.repository.location)

    def matches(change: Change) -> bool:
        return request.database in ("", change.database) and is_of_user(undo, change.user) and is_allowed(change)

    if undo.statement_ids:
        selection = _select_by_id(history, set(undo.statement_ids), matches)
    else:
        selection = _select_period(history, request, matches)
    summary = _Summary()
    live_index = None if history.ends_at_promotion else len(history.timelines) - 1
    with closing(scan_history_backwards(history, selection.after)) as changes:
        for position, change in changes:
            if (change.statement_id, change.user) in selection.keys and matches(change):
                # The clients of a former primary cannot continue here, and a database has only one job at a time.
                can_continue = position.timeline_index == live_index and not is_job_statement(change.statement_id)
                summary.add_earlier_change(position, change, can_continue=can_continue)
    total = _check_summary(history, summary)
    # Refuse before the first write, because the nodes would only refuse the step that needs the level.
    if cluster.level < UNDO_LEVEL and (summary.changes_schema or len(summary.ids) > UNDO_STATEMENTS):
        raise LevelTooLow(level=cluster.level, needed=UNDO_LEVEL)

    position_before = total.begin.previous()
    # The two positions differ only if the statements ran between a standby's promotion and its first snapshot.
    point, point_position = _find_base(history, total)
    resolved = ResolvedUndo(
        total=summarize_statement(total),
        count=len(summary.ids),
        had_steps=summary.had_steps,
        selected_ranges=map(ChangeRange.to_message, history.list_ranges(position_before, total.end)),
        later_ranges=map(ChangeRange.to_message, history.list_ranges(total.end)),
        unarchived_range=cluster.unarchived if history.ends_at_promotion else None,
    )
    _identify_statements(resolved, list(reversed(summary.ids)), selection.period, total.database_id)
    if point_position != position_before:
        resolved.earlier_ranges.extend(
            map(ChangeRange.to_message, history.list_ranges(point_position, position_before))
        )

    undo.resolved.CopyFrom(resolved)
    request.point.CopyFrom(point)
    request.database = total.database
    request.snapshot_id = point.snapshot_id
    return summary.unfinished


def _identify_statements(
    resolved: ResolvedUndo, ids: list[int], period: StatementPeriod | None, database_id: int
) -> None:
    """Store the statements in two forms, as far as possible: as a period, and as a list of ids.

    The period lets a caller repeat exactly the selection of a dry run. The list goes into the log, so that the history
    can name the statements that were undone. The protocol gives each form its own database id.
    """
    if period is not None:
        resolved.period.CopyFrom(period)
        resolved.period.database_id = database_id
    if period is None or len(ids) <= UNDO_STATEMENTS:
        resolved.ids.extend(ids)
        resolved.database_id = database_id


def get_database_id(resolved: ResolvedUndo) -> int:
    """Return the id of the database that the statements of an undo changed."""
    return resolved.database_id if resolved.ids else resolved.period.database_id


def is_of_user(selection: UndoSelection | StatementPeriod, user: str) -> bool:
    """Return whether a user passes the user filter, if there is one."""
    return not selection.HasField("user") or user == selection.user


# --- selecting statements


def _select_by_id(history: ClusterHistory, ids: set[int], matches: ChangeFilter) -> _Selection:
    statements = find_statements(history, ids, is_selected=matches)
    if unknown_ids := ids - {statement.statement_id for statement in statements}:
        unknown_id = format_statement_id(min(unknown_ids))
        raise UnknownStatement(statement=unknown_id, repository=history.repository.location)
    keys = {(statement.statement_id, statement.user) for statement in statements}
    return _Selection(keys, statements[0].begin.previous())


@dataclass(slots=True)
class _PeriodStatements:
    """The statements that wrote in a period. Start with the period's last change, and add changes newest first."""

    # The last and the first change in the period.
    last: HistoryPosition
    first: HistoryPosition
    # The first change of these statements, which may precede the period.
    begin: HistoryPosition
    keys: set[_StatementKey] = field(default_factory=set)
    # The undos among them, each with the change that says which statements it reverts.
    undos: dict[_StatementKey, Change] = field(default_factory=dict)

    def add_earlier_change(self, position: HistoryPosition, change: Change, *, is_in_period: bool) -> bool:
        """Add a change if it belongs to a statement of the period, and return whether it does."""
        key = change.statement_id, change.user
        if is_in_period:
            self.first = position
            self.keys.add(key)
            _check_statement_count(len(self.keys))
        if key not in self.keys:
            return False
        self.begin = position
        if starts_undo(change):
            self.undos[key] = change
        return True


def _select_period(history: ClusterHistory, request: RecoverRequest, matches: ChangeFilter) -> _Selection:
    """Select the statements that wrote in the request's period, except for undos. Fail if there are none.

    The period may include this command's own earlier run, which must not be reverted.
    """
    undo = request.undo
    if undo.since_name or undo.until_name:
        choose_names_or_times(history, undo)
        check_undo_scope(request)
    if not undo.since_name:
        _check_time_is_covered(history, undo.since_ms)
    requested_period = resolve_period(undo, lambda name: locate_archived_name(history, name, request.database))

    statements = _find_period_statements(history, undo, requested_period, matches)
    if statements is None:
        raise UnknownStatement(statement=_describe_filters(request), repository=history.repository.location)

    period = StatementPeriod(
        user=undo.user if undo.HasField("user") else None,
        after=history.encode_position(statements.first.previous()),
        until=history.encode_position(statements.last),
    )
    _check_undos_are_inside(history, statements.undos, statements.keys, period)
    return _Selection(statements.keys - statements.undos.keys(), statements.begin.previous(), period)


def _describe_filters(request: RecoverRequest) -> str:
    """Describe which statements an undo of a period selects, so that the user can spot a mistyped name."""

    def describe_bound(name: str, time_ms: int) -> str:
        return f"`{name}`" if name else format_time(time_ms)

    undo = request.undo
    filters = []
    if undo.HasField("user"):
        filters.append(f"by user `{undo.user}`")
    if request.database:
        filters.append(f"in database `{request.database}`")
    filters.append(f"since {describe_bound(undo.since_name, undo.since_ms)}")
    if undo.until_name or undo.until_ms:
        filters.append(f"until {describe_bound(undo.until_name, undo.until_ms)}")
    return " ".join(filters)


def _find_period_statements(
    history: ClusterHistory, undo: UndoSelection, requested_period: HistoryPeriod, matches: ChangeFilter
) -> _PeriodStatements | None:
    """Scan the history backwards for the statements that wrote in the period. Return None if there are none.

    A statement that was running at `since_ms` is selected in full. With a name, only its later writes are selected.
    """
    period = _decode_earlier_period(history, undo) or requested_period
    statements = None
    begin_ms = undo.since_ms
    with closing(scan_history_backwards(history, requested_period.after)) as changes:
        for position, change in changes:
            if change.time_ms < begin_ms - MAX_STATEMENT_PAUSE_MS:
                break
            if not matches(change):
                continue
            is_in_period = period.contains(position, change.time_ms)
            if statements is None and is_in_period:
                statements = _PeriodStatements(last=position, first=position, begin=position)
            if statements is not None and statements.add_earlier_change(position, change, is_in_period=is_in_period):
                begin_ms = min(begin_ms, change.time_ms)
    return statements


def locate_archived_name(history: ClusterHistory, name: str, database: str = "") -> NamedState:
    """Like `locate_name`, for a state from which an unbroken archive must lead to the end of the history.

    Raises:
        ChangesSinceNotArchived: there is no such archive. The remedy mentions `database`.
        QuiesceError: see `resolve_name`.
    """
    state = locate_name(history, name)
    if state is None:
        raise build_coverage_error(name, database, "this cluster's archive does not continue that state")
    if gap := history.find_gap_since(state.position):
        detail = f"the changes from {format_time(gap.after_ms)} to {format_time(gap.until_ms)} are missing: {gap.gap}"
        raise build_coverage_error(name, database, detail)
    if not state.is_in_archive:
        raise build_coverage_error(name, database, "the archive does not include that state")
    return state


def build_coverage_error(name: str, database: str, detail: str) -> ChangesSinceNotArchived:
    """Return the error for a name after which changes are missing. `database` is empty if the request has none."""
    return ChangesSinceNotArchived(name=name, database=quote(database) if database else "NAME", detail=detail)


def _check_time_is_covered(history: ClusterHistory, since_ms: int) -> None:
    if gaps := describe_gaps(history, HistoryPeriod(since_ms=since_ms)):
        detail = f"statements may be missing. {gaps[-1]} Choose a later time"
        location = history.repository.location
        raise OutsideRecoveryWindow(repository=location, target="the state at `since=`", detail=detail)


def _decode_earlier_period(history: ClusterHistory, undo: UndoSelection) -> HistoryPeriod | None:
    """Return the period that an earlier search or a dry run has found, so that no newer statements are selected."""
    if undo.resolved.HasField("period"):
        period = undo.resolved.period
    elif undo.HasField("period"):
        period = undo.period
    else:
        return None

    after = history.decode_position(period.after)
    until = history.decode_position(period.until)
    if after is None or until is None:
        raise InvalidRequest(detail="`period` is not a part of this cluster's history. Repeat the dry run")
    return HistoryPeriod(after=after, until=until)


def _check_undos_are_inside(
    history: ClusterHistory, undos: dict[_StatementKey, Change], keys: set[_StatementKey], period: StatementPeriod
) -> None:
    """Raise UndoInSelection if an undo in the period reverted statements outside of it.

    If that undo was interrupted, this command would not complete it.
    """
    ids = {statement_id for statement_id, _ in keys} if undos else set()
    start = history.decode_position(period.after)
    for change in reversed(undos.values()):
        undone = format_statement_ids([undone_id for undone_id in change.undoes if undone_id not in ids])
        if change.HasField("undoes_period"):
            other = change.undoes_period
            other_start = history.decode_position(other.after)
            if other_start is None or start is None or other_start < start:
                undone = "earlier statements"
            elif period.HasField("user") and not (other.HasField("user") and other.user == period.user):
                undone = "statements of other users"
        if undone:
            raise UndoInSelection(statement=format_statement_id(change.statement_id), undone=undone)


def _check_statement_count(count: int) -> None:
    if count > UNDO_PERIOD_STATEMENTS:
        raise InvalidRequest(
            detail=f"more than {UNDO_PERIOD_STATEMENTS:,} statements match. Undo shorter periods, starting with the "
            "newest"
        )


# --- summarizing them


class _PlacedChange(NamedTuple):
    position: HistoryPosition
    change: Change


@dataclass(slots=True)
class _Summary:
    """What the selected statements did together. Add their changes newest first."""

    # One statement that spans all the statements and sums their counts. It has the id of the first.
    total: ArchivedStatement | None = None
    # The statements, in reverse order of their last writes. Only the keys are used.
    ids: dict[int, None] = field(default_factory=dict)
    users: set[str] = field(default_factory=set)
    names_by_database_id: dict[int, str] = field(default_factory=dict)
    had_steps: bool = False
    changes_schema: bool = False
    # The oldest change that no undo can revert.
    irreversible: _PlacedChange | None = None
    # The newest change that is the last of its statement, although it announces another one.
    unfinished: Change | None = None

    def add_earlier_change(self, position: HistoryPosition, change: Change, *, can_continue: bool) -> None:
        if can_continue and change.statement_continues and change.statement_id not in self.ids:
            self.unfinished = self.unfinished or change
        self.names_by_database_id.setdefault(change.database_id, change.database)
        if change.HasField("schema"):
            if describe_irreversible(change):
                self.irreversible = _PlacedChange(position, change)
                return
            self.changes_schema = True
        else:
            self.had_steps |= change.statement_id in self.ids

        self.ids[change.statement_id] = None
        self.users.add(change.user)
        if self.total is None:
            self.total = ArchivedStatement.from_last_change(change, position.timeline_index)
        self.total.add_earlier_change(change, position.timeline_index)
        self.total.statement_id = change.statement_id


def _check_summary(history: ClusterHistory, summary: _Summary) -> ArchivedStatement:
    """Check that the selected statements can be undone, and return their total."""
    if summary.irreversible is not None:
        raise _build_refusal(history, summary.irreversible)
    if len(summary.names_by_database_id) > 1:
        names = ", ".join(f"`{name}`" for name in reversed(summary.names_by_database_id.values()))
        raise InvalidRequest(
            detail=f"an undo applies to one database, but the statements are in {names}. Use `database=` to select one"
        )

    total = summary.total
    if total is None:
        raise UnknownStatement(statement="other than undos in this period", repository=history.repository.location)
    # The cluster itself, which finishes an index build, has no user name.
    total.user = ", ".join(sorted(summary.users - {""}))
    return total


def _build_refusal(history: ClusterHistory, refused: _PlacedChange) -> SchemaChangeNotUndone:
    """Build the error for a change that cannot be undone. It suggests a command that reverses the change."""
    position, change = refused
    schema = change.schema
    name = schema.former_name if schema.former_name and not schema.published else change.database
    statement_id = format_statement_id(change.statement_id)
    recover = f"quiesce recover --before {statement_id} --database {quote(name)}"
    copy_name = quote(name[:100] + "_before")
    point, point_position = _find_base(history, ArchivedStatement.from_last_change(change, position.timeline_index))

    # If the state just before the statement is not a recovery point, `--before` would fail.
    if point_position != position.previous():
        state = f"--at {point_position.position} --source-cluster {point.cluster_id}"
        remedy = (
            "The statement ran before the promoted standby's first snapshot. To recover the database as it was "
            f"at the promotion, run `quiesce recover {state} --database {quote(name)} --as {copy_name}`"
        )
    elif schema.created:
        remedy = f"To drop it, run `quiesce databases drop {quote(name)}`"
    elif schema.dropped:
        remedy = f"To bring the database back, run `{recover}`"
    elif schema.published:
        remedy = (
            f"If it replaced a database, bring that back with `{recover} --replace`. Otherwise, run "
            f"`quiesce databases drop {quote(name)}`"
        )
    elif schema.dropped_from_classes:
        options = " ".join(f"--class {quote(class_name)}" for class_name in schema.dropped_from_classes)
        remedy = f"To bring the dropped records back, run `{recover} {options}`"
    else:
        remedy = f"To recover the old database under a new name, run `{recover} --as {copy_name}`"
    return SchemaChangeNotUndone(
        statement=statement_id, database=name, reason=describe_irreversible(change), remedy=remedy
    )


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
