"""Resolves the period that `quiesce history` and `quiesce undo` select with `--since` and `--until`.

Each end is a time or a name. A name stands for an exact position in the cluster's history.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from quiesce.errors import InvalidRequest
from quiesce.v1.changes_pb2 import TimelinePosition
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce.v1.recovery_job_pb2 import RecoverRequest, UndoSelection
from quiesce_core.repository.archive.history import ClusterHistory, HistoryPeriod, HistoryPosition
from quiesce_core.repository.archive.window import compute_window, get_snapshot_position
from quiesce_core.repository.snapshots.choice import PointRequest, choose_point_in
from quiesce_core.repository.snapshots.names import SnapshotFilter, accept_any_snapshot, is_meant_as_name
from quiesce_core.snapshot.lineage import Lineage

PeriodRequest = GetHistoryRequest | UndoSelection
_ENDS = ("since", "until")
_SINCE_IS_LATER = "`since=` is later than `until=`"


class NamedState(NamedTuple):
    """Where a restore point or a snapshot is in a history, and its time in Unix milliseconds."""

    position: HistoryPosition
    time_ms: int
    # False for a snapshot that was taken outside the archive, for example in a gap.
    is_in_archive: bool


def check_period(request: PeriodRequest) -> None:
    """Raise InvalidRequest if the ends of a period contradict each other. This does not resolve names."""
    for end in _ENDS:
        name = getattr(request, f"{end}_name")
        if name and getattr(request, f"{end}_ms"):
            raise InvalidRequest(detail=f"`{end}_ms` and `{end}_name` cannot be used together")
        if not name and getattr(request, f"{end}_fallback_ms"):
            raise InvalidRequest(detail=f"`{end}_fallback_ms` requires `{end}_name`")
    if 0 < request.until_ms < request.since_ms:
        raise InvalidRequest(detail=_SINCE_IS_LATER)


def check_undo_scope(request: RecoverRequest) -> None:
    """Raise InvalidRequest if an undo of a period lacks the filters that keep it from selecting too much."""
    undo = request.undo
    if undo.since_name:
        if not (undo.user or request.database):
            raise InvalidRequest(
                detail="`since=` requires `user=`, or `database=` to undo the statements of all users in that database"
            )
    # Without an end time, repeating the command would also undo everything the application wrote in between.
    elif undo.since_ms and not (undo.user or (request.database and (undo.until_ms or undo.until_name))):
        raise InvalidRequest(
            detail="`since=` requires `user=` if it is a time. To undo statements by all users, use `database=` and "
            "`until=` instead"
        )


def choose_names_or_times(
    history: ClusterHistory, request: PeriodRequest, is_visible: SnapshotFilter = accept_any_snapshot
) -> None:
    """Replace each name that nothing has by its fallback time. Raises InvalidRequest like `is_meant_as_name`."""
    for end in _ENDS:
        name = getattr(request, f"{end}_name")
        fallback_ms = getattr(request, f"{end}_fallback_ms")
        setattr(request, f"{end}_fallback_ms", 0)
        windows = map(compute_window, [history.repository])
        if name and not is_meant_as_name(name, fallback_ms, windows, is_visible):
            setattr(request, f"{end}_name", "")
            setattr(request, f"{end}_ms", fallback_ms)


def resolve_period(request: PeriodRequest, locate: Callable[[str], NamedState]) -> HistoryPeriod:
    """Return the period that a request selects. `locate` wraps `locate_name`, and refuses what the caller cannot use.

    Raises:
        InvalidRequest: the period ends before it begins.
    """
    period = HistoryPeriod(since_ms=request.since_ms, until_ms=request.until_ms or None)
    if request.since_name:
        start = locate(request.since_name)
        period = replace(period, since_ms=start.time_ms, after=start.position)
    if request.until_name:
        end = locate(request.until_name)
        period = replace(period, until_ms=end.time_ms, until=end.position)

    if period.after is not None and period.until is not None:
        is_reversed = period.until < period.after
    else:
        is_reversed = period.until_ms is not None and period.until_ms < period.since_ms
    if is_reversed:
        raise InvalidRequest(detail=_SINCE_IS_LATER)
    return period


def locate_name(
    history: ClusterHistory, name: str, is_visible: SnapshotFilter = accept_any_snapshot
) -> NamedState | None:
    """Return the state that a restore point, a label or a snapshot id stands for, or None if it is in another history.

    Raises:
        QuiesceError: see `choose_point`.
    """
    request = PointRequest(name, lineage=_find_lineage(history), is_visible=is_visible)
    chosen = choose_point_in(history.repository, request)
    snapshot = chosen.snapshot
    log_position = chosen.point.position if chosen.point else get_snapshot_position(snapshot).to_message()
    position = history.decode_position(TimelinePosition(timeline_id=snapshot.timeline_id, position=log_position))
    if position is None:
        return None
    if chosen.point is not None:
        return NamedState(position, chosen.point.time_ms, is_in_archive=True)
    # A cluster that was rolled back reuses its positions, so the snapshot may still come from another log.
    base = history.timelines[position.timeline_index].build_base(snapshot)
    return None if base is None else NamedState(position, base.start_ms, is_in_archive=base.span is not None)


def _find_lineage(history: ClusterHistory) -> Lineage | None:
    """Return the lineage of the history's newest snapshot. Later timelines cannot have a restore point yet."""
    for timeline in reversed(history.timelines):
        if timeline.snapshots:
            return Lineage.from_manifest(timeline.snapshots[-1])
    return None
