"""Refuses a history filter for a user or a class that never existed."""

from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from itertools import chain
from typing import NamedTuple

from quiesce.errors import (
    ClassNotInHistory,
    DamagedObject,
    FileUnusable,
    UserNotInHistory,
)
from quiesce.v1.history_pb2 import GetHistoryRequest
from quiesce_core.recovery.schema.subclasses import SubclassHistory
from quiesce_core.repository.archive.history import (
    ClusterHistory,
    HistoryPeriod,
)
from quiesce_core.repository.archive.search import (
    StatementFilter,
    list_statements,
    scan_history_backwards,
)
from quiesce_core.repository.snapshots.users import read_user_table


class CurrentNames(NamedTuple):
    """Whether the running cluster has the user and the class of a request's filters."""

    has_user: bool = False
    has_class: bool = False
    # The caller may not list users, so only changes that it may read can show that a user exists.
    hides_users: bool = False


def check_filter_names(
    history: ClusterHistory, request: GetHistoryRequest, selection: StatementFilter, current: CurrentNames
) -> None:
    """Raise an error for a user or a class that never existed, so that a misspelt name does not look like idleness."""
    location = history.repository.location
    if request.user and not current.has_user:
        user = request.user
        is_known = _has_changes_by(history, user, selection) if current.hides_users else _has_user(history, user)
        if not is_known:
            raise UserNotInHistory(user=user, database=request.database, repository=location)
    if request.class_name and not current.has_class:
        subclasses = SubclassHistory(history, request.class_name)
        if not any(map(subclasses.ever_existed, _iterate_database_ids(history, selection))):
            raise ClassNotInHistory(class_name=request.class_name, database=request.database, repository=location)


def _has_changes_by(history: ClusterHistory, user: str, selection: StatementFilter) -> bool:
    """Return whether a user has changed the selected database at any time."""
    return bool(list_statements(history, replace(selection, user=user, period=HistoryPeriod()), limit=1))


def _has_user(history: ClusterHistory, name: str) -> bool:
    """Return whether a snapshot contains a user, or the archive shows a change by or to that user."""
    snapshots = [snapshot for timeline in history.timelines for snapshot in timeline.snapshots]
    by_user_table = {snapshot.user_table.digest: snapshot for snapshot in snapshots if snapshot.user_table}
    for snapshot in reversed(by_user_table.values()):
        # A user table that cannot be read must not keep the history from being read.
        with suppress(DamagedObject, FileUnusable):
            if any(account.user.name == name for account in read_user_table(history.repository, snapshot)):
                return True
    with closing(scan_history_backwards(history, with_accounts=True)) as changes:
        return any(name in (change.user, change.account.name) for _, change in changes)


def _iterate_database_ids(history: ClusterHistory, selection: StatementFilter) -> Iterator[int]:
    """Yield the id of each selected database that has had the name. The archive is read only after the snapshots."""
    snapshots = [snapshot for timeline in history.timelines for snapshot in timeline.snapshots]
    in_snapshots = ((database.name, database.id) for snapshot in reversed(snapshots) for database in snapshot.databases)
    seen_ids: set[int] = set()
    with closing(scan_history_backwards(history)) as changes:
        for name, database_id in chain(in_snapshots, ((change.database, change.database_id) for _, change in changes)):
            if name == selection.database and selection.includes_id(database_id) and database_id not in seen_ids:
                seen_ids.add(database_id)
                yield database_id
