"""Searches the archived history of this cluster and its former primaries, for `quiesce history` and `quiesce undo`.

Users typically search right after a mistake, while the archive is still a few seconds behind. Each search therefore
waits until the archive contains all writes that were acknowledged before the call (neondatabase/neon#2579).
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from quiesce.durations import POLL_S
from quiesce.errors import (
    ArchiveBehind,
    ArchiveDiverged,
    ArchiveNotCurrent,
    ChangeLogOff,
    NoArchive,
    OutsideRecoveryWindow,
    PromotionNotArchived,
    QuiesceError,
    RecoveryTooLarge,
    StatementRunning,
    StatementUnfinished,
    UnknownSnapshot,
)
from quiesce.limits import ARCHIVE_WAIT_S, RECOVERY_S
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.schema import Schema
from quiesce.text import clock_ms, format_duration, format_time
from quiesce.v1.access_pb2 import RIGHT_SECURITY, RIGHT_USERS
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Change, ChangeLogStatus
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse
from quiesce.v1.recovery_job_pb2 import ArchiveRange, RecoverRequest
from quiesce.v1.recovery_target_pb2 import ResolvedTarget
from quiesce_coordinator.cluster_state.change_log import fetch_change_log, is_unchanged_since_promotion
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_coordinator.repositories.other_repositories import report_lag, suggest_other_repository
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.base.waiting import poll_until
from quiesce_core.recovery.history.filter_names import CurrentNames
from quiesce_core.recovery.history.reader import read_history
from quiesce_core.recovery.undo_ids import UNDO_LEVEL
from quiesce_core.recovery.undo_selection import ClusterState, build_coverage_error, locate_archived_name, resolve_undo
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.history import ClusterHistory, open_history
from quiesce_core.repository.archive.search import MAX_STATEMENT_PAUSE_MS
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.snapshots.choice import ChosenPoint, PointRequest, choose_point
from quiesce_core.repository.snapshots.names import SnapshotFilter
from quiesce_core.repository.snapshots.targets import resolve_position
from quiesce_core.repository.storage.gateway import ReadAbandoned
from quiesce_core.server.access import CALLER, get_caller_grant, has_right
from quiesce_core.server.calls import get_caller_timeout_s
from quiesce_core.server.daemon_client import DaemonClient

_ARCHIVER_START_S = 105
# A program may write one statement in several calls without `statement_continues`, so an undo also awaits this pause.
_QUIET_S = 2.0
# The share of the caller's timeout that a dry run may spend on finding out whether an undo would do.
_HINT_SHARE = 0.25


class StatementSearch:
    """Finds statements and times in the archive of the running cluster. Searches raise ChangeLogOff and NoArchive.

    `is_archive_paused` returns whether the policy with continuous backup is paused. `find_archive_repository` returns
    that policy's repository, or None if there is no such policy or only one repository. `find_repository` returns the
    repository that a request reads.
    """

    def __init__(
        self,
        client: DaemonClient,
        lineage_checker: LineageChecker,
        is_archive_paused: Callable[[], Awaitable[bool]],
        archiver_link: ArchiverLink,
        find_archive_repository: Callable[[], Awaitable[RepositoryHandle | None]],
        find_repository: Callable[[PointRequest], Awaitable[RepositoryHandle]],
    ) -> None:
        self._client = client
        self._lineage_checker = lineage_checker
        self._is_archive_paused = is_archive_paused
        self._archiver_link = archiver_link
        self.find_archive_repository = find_archive_repository
        self.find_repository = find_repository

    async def choose_point(self, repository: RepositoryHandle, request: PointRequest) -> ChosenPoint:
        """Call `choose_point` for the running cluster, which reads a single repository.

        The archive lags behind the cluster, so a recent target such as "five seconds ago" can be outside the recovery
        window at first. In that case, wait for the archiver and search once more. If archiving is off, stuck or has
        diverged, raise the error of the first search.

        `end` is refused if another repository has newer data, unless the user has named `request.repository`.
        """
        async with suggest_other_repository(repository, request):
            return await self._choose_archived_point(repository, request)

    async def _choose_archived_point(self, repository: RepositoryHandle, request: PointRequest) -> ChosenPoint:
        target = request.target
        is_end = request.target_kind == "end"
        continuous = await self.find_archive_repository() if is_end or request.time_ms else None
        continuous_name = continuous.name if continuous else ""
        # If the archiver is stuck, a snapshot in any repository can be newer than the end of its archive.
        others = {
            other.name: other.open for other in repository.list_others() if is_end or other.name == continuous_name
        }

        async def resolve(live_log: tuple[str, ChangeLogStatus] | None) -> ChosenPoint:
            """Search the archive. `live_log` is the running cluster's timeline id and change log status, if known.

            It can prove that nothing changed after the last archived change, so that a later time is restorable too.
            """
            limited_request = replace(request, live_log=live_log, repository=repository.name)
            chosen = await repository.run(
                lambda opened: choose_point({repository.name: opened, **others}, limited_request)
            )
            if is_end:
                report_lag(chosen, request, continuous_name)
            return chosen

        try:
            return await resolve(live_log=None)
        except QuiesceError as error:
            if target is None or not isinstance(error, OutsideRecoveryWindow):
                raise
            # `time_ms` is 0 if the target is not a time.
            may_be_archived_soon = target.before_statement or 0 < request.time_ms <= clock_ms() + CLOCK_TOLERANCE_MS
            # A snapshot in another repository is ahead of the archive for a few seconds.
            if may_be_archived_soon or (is_end and repository.name == continuous_name):
                with contextlib.suppress(ChangeLogOff, NoArchive, ArchiveBehind, ArchiveDiverged):
                    timeline_id = await self._lineage_checker.check_archive(repository)
                    # Once the log's clock has passed the target, no new change can be dated before it.
                    await self._wait_for_log_time(request.time_ms)
                    change_log = await self._wait_for_archive(repository, timeline_id, request.time_ms)
                    return await resolve(live_log=(timeline_id, change_log))
            raise

    async def find_archive_end(self, repository: RepositoryHandle, since: ChangePosition) -> ResolvedTarget:
        """Wait for the archive to catch up, and return its end, which must be reachable from `since` without a gap.

        Raises:
            ArchiveNotCurrent: the archive has a gap, or no usable snapshot.
            ArchiveBehind, ArchiveDiverged: the archive does not contain the cluster's latest changes.
        """
        timeline_id = await self._lineage_checker.check_archive(repository)
        last = ChangePosition.from_message((await self._wait_for_archive(repository, timeline_id)).last)

        def find_end(opened: Repository) -> ResolvedTarget:
            timeline = compute_window(opened).get_timeline(timeline_id)
            # The newest base snapshot leaves the fewest changes to replay.
            base = next((base for base in reversed(timeline.bases) if base.span), None)
            point = None
            if base and base.span and base.span.after <= since and last <= base.end:
                point = resolve_position(timeline, base.end)
            if point is None:
                raise ArchiveNotCurrent(detail="the recovery window has a gap in between, or begins later")
            return point

        return await repository.run(find_end)

    async def _wait_for_log_time(self, time_ms: int) -> None:
        """Wait until no new change can get the timestamp `time_ms`. An idle log's time advances every two seconds."""

        async def has_passed() -> bool:
            return (await self._fetch_change_log()).time_ms > time_ms

        await poll_until(has_passed, POLL_S, ARCHIVE_WAIT_S)

    async def read_history(
        self, repository: RepositoryHandle, request: GetHistoryRequest, is_visible: SnapshotFilter
    ) -> GetHistoryResponse:
        """Wait for the archive to catch up, then search it for the requested history.

        If the archive does not catch up in time, the search runs anyway and the response includes a warning.
        `is_visible` is passed to `resolve_name`.
        """
        replication = await self._client.admin.get_replication()
        if replication.role == CLUSTER_ROLE_STANDBY:
            raise build_read_only_error(replication)

        warnings = []
        timeline_id = await self._lineage_checker.fetch_timeline_id()
        try:
            # A promoted standby archives nothing until its policy is resumed, so waiting would be pointless.
            if not await self._is_paused_since_promotion(await self._fetch_change_log()):
                await self._wait_for_archive(repository, timeline_id, request.until_ms)
        except QuiesceError as error:
            if not isinstance(error, ArchiveBehind):
                raise
            warnings.append(error.message())

        closes_security = not has_right(RIGHT_SECURITY)
        grant = get_caller_grant(request.database)
        database_ids = None if grant is None else set(grant.database_ids)
        current = await self._find_current_names(request)
        search = partial(
            read_history,
            request=request,
            is_visible=is_visible,
            database_ids=database_ids,
            closes_security=closes_security,
            current=current,
        )
        lineage = await self._lineage_checker.fetch_lineage()
        async with contextlib.AsyncExitStack() as hints:
            for name in filter(None, (request.until_name, request.since_name)):
                named_point = PointRequest(name, lineage=lineage, is_visible=is_visible)
                await hints.enter_async_context(suggest_other_repository(repository, named_point))
            response = await self._search(repository, timeline_id, search)
        response.warnings.extend(warnings)
        return response

    async def _find_current_names(self, request: GetHistoryRequest) -> CurrentNames:
        """Look up the user and the class of a request's filters, because no backup may contain them yet."""
        caller = CALLER.get()
        # An administrator of some databases cannot list all users either.
        hides_users = caller is not None and (RIGHT_USERS not in caller.rights or bool(caller.databases))
        has_user = caller is not None and caller.name == request.user
        has_class = False
        # The archive can be searched without these answers, for example if the database was dropped.
        with contextlib.suppress(QuiesceError):
            if request.user and not (has_user or hides_users):
                has_user = any(user.name == request.user for user in await self._client.users.list())
        with contextlib.suppress(QuiesceError):
            if request.class_name:
                schema = Schema(await self._client.raw.get_definition(request.database))
                grant = get_caller_grant(request.database)
                is_readable = grant is None or schema.definition.id in grant.database_ids
                has_class = is_readable and bool(schema.get_subclass_names(request.class_name))
        return CurrentNames(has_user, has_class, hides_users)

    async def resolve_undo(self, repository: RepositoryHandle, request: RecoverRequest) -> None:
        """Find the statements to undo in the archive, and complete `request` in place.

        The request receives the statements, their database and the recovery point just before them.

        A statement can write in several batches, and undoing only some of them would leave the rest in place. So this
        first waits for the archive to catch up, and refuses a statement that is still writing.

        Raises:
            ArchiveBehind: part of a statement, or later writes, may not be archived yet.
            PromotionNotArchived: the cluster was modified after its promotion, and its policy is still paused.
            StatementRunning: a statement is still writing.
            StatementUnfinished: a statement may write again, and the request does not have `force`.
            ChangesSinceNotArchived: the request has a name, but there is no archive.
            QuiesceError: see `undo_selection.resolve_undo`. Statements in databases that the caller cannot access
                are reported as unknown.
        """
        try:
            await self._find_finished_statements(repository, request)
        except (ChangeLogOff, NoArchive, UnknownSnapshot) as error:
            if request.undo.since_fallback_ms or not request.undo.since_name:
                raise
            # Report a misspelt name first, because the remedy repeats the name.
            await self._check_undo_name(repository, request)
            if isinstance(error, UnknownSnapshot):
                raise
            detail = "continuous backup is off" if isinstance(error, ChangeLogOff) else "this repository has no archive"
            raise build_coverage_error(request.undo.since_name, request.database, detail) from None

    async def _check_undo_name(self, repository: RepositoryHandle, request: RecoverRequest) -> None:
        """Raise an error unless the repository contains the restore point or snapshot at which an undo begins."""
        name = request.undo.since_name
        try:
            await self.choose_point(repository, PointRequest(name, lineage=await self._lineage_checker.fetch_lineage()))
        except UnknownSnapshot as error:
            if "other_repository" not in error.fields:
                raise
            refusal = build_coverage_error(name, request.database, f"repository {repository.name} lacks that state")
            raise refusal.with_fields(other_repository=error.fields["other_repository"]) from None

    async def _find_finished_statements(self, repository: RepositoryHandle, request: RecoverRequest) -> None:
        timeline_id = await self._lineage_checker.check_archive(repository)
        change_log = await self._fetch_change_log()
        if await self._is_paused_since_promotion(change_log):
            # This promoted standby has no archive yet. The old primary's archive is enough if nothing changed since.
            if not await is_unchanged_since_promotion(self._client, change_log):
                raise PromotionNotArchived
            unarchived = ArchiveRange(timeline_id=timeline_id, after=change_log.enabled_at)
            await self._find_statements(repository, timeline_id, request, unarchived)
            return

        now_ms = (await self._wait_for_archive(repository, timeline_id)).time_ms
        unfinished = await self._find_statements(repository, timeline_id, request)
        if now_ms - request.undo.resolved.total.last_ms < _QUIET_S * 1000:
            # The last write is very recent. Search again after a pause to see whether the statement is still running.
            last_write = ChangePosition.from_message(request.undo.resolved.total.last)
            await asyncio.sleep(_QUIET_S)
            await self._wait_for_archive(repository, timeline_id)
            unfinished = await self._find_statements(repository, timeline_id, request)
            resolved = request.undo.resolved
            if ChangePosition.from_message(resolved.total.last) != last_write:
                # The ids of a very large selection are not listed.
                statement = format_statement_id(resolved.ids[-1]) if resolved.ids else "at the end of the selection"
                raise StatementRunning(statement=statement)
        if unfinished is not None and not request.force and now_ms - unfinished.time_ms <= MAX_STATEMENT_PAUSE_MS:
            raise StatementUnfinished(statement=format_statement_id(unfinished.statement_id))

    async def can_undo_since(self, repository: RepositoryHandle, snapshot_id: str) -> bool:
        """Return whether an undo could revert records and schema changes since a snapshot. No changes are read.

        The answer is only used for a hint, so it is False after any error, or if the repository is slow.
        """
        try:
            async with asyncio.timeout(get_caller_timeout_s(_HINT_SHARE)):
                members = (await self._client.admin.members()).proto
                if members.level.level < UNDO_LEVEL:
                    return False
                timeline_id = await self._lineage_checker.check_archive(repository)
                await self._wait_for_archive(repository, timeline_id)
                await self._search(repository, timeline_id, lambda history: locate_archived_name(history, snapshot_id))
        except QuiesceError, TimeoutError:
            return False
        return True

    async def wait_after_takeover(self, repository: RepositoryHandle) -> None:
        """Wait until all writes so far are archived, allowing extra time for the archiver to restart.

        Raises:
            ArchiveBehind, PromotionNotArchived: some writes are still not archived.
        """
        if await self._is_paused_since_promotion(await self._fetch_change_log()):
            raise PromotionNotArchived
        timeline_id = await self._lineage_checker.fetch_timeline_id()
        await self._wait_for_archive(repository, timeline_id, extra_s=_ARCHIVER_START_S)

    async def _is_paused_since_promotion(self, change_log: ChangeLogStatus) -> bool:
        return await self._has_archived_nothing_since_promotion(change_log) and await self._is_archive_paused()

    async def _has_archived_nothing_since_promotion(self, change_log: ChangeLogStatus) -> bool:
        if change_log.HasField("archived"):
            return False
        return bool((await self._lineage_checker.fetch_lineage()).list_takeovers())

    async def _find_statements(
        self,
        repository: RepositoryHandle,
        timeline_id: str,
        request: RecoverRequest,
        unarchived: ArchiveRange | None = None,
    ) -> Change | None:
        """Find the statements to undo, store them in `request`, and return the last write of an unfinished one.

        Only databases that the caller may use are considered. `unarchived` is set on a promoted standby whose own
        timeline has no archive yet.
        """
        caller = CALLER.get()

        def is_allowed(change: Change) -> bool:
            return caller is None or caller.can_use_past_database(change.database, change.database_id)

        members = (await self._client.admin.members()).proto
        cluster = ClusterState(members.level.level, unarchived)
        return await self._search(
            repository, timeline_id, lambda history: resolve_undo(history, request, is_allowed, cluster)
        )

    async def _wait_for_archive(
        self, repository: RepositoryHandle, timeline_id: str, until_ms: int = 0, *, extra_s: float = 0
    ) -> ChangeLogStatus:
        """Wait until the archive contains the cluster's latest change, or has passed `until_ms` if that is set.

        Return the change log status from the start of the wait. `extra_s` extends the default timeout.

        Raises:
            NoArchive: the repository has no archive for this timeline.
            ArchiveBehind: the archive did not catch up in time.
        """
        wait_s = ARCHIVE_WAIT_S + extra_s
        change_log = await self._fetch_change_log()
        deadline_s = time.monotonic() + wait_s
        last = ChangePosition.from_message(change_log.last)
        # Right after a promoted standby's policy is resumed, it is normal for the archive not to exist yet.
        is_starting = (
            await self._has_archived_nothing_since_promotion(change_log) and not await self._is_archive_paused()
        )
        while True:
            end = await repository.run(lambda opened: Archive(opened, timeline_id).read_end())
            if end is None:
                if not is_starting or time.monotonic() > deadline_s:
                    raise NoArchive(repository=repository.location)
            elif end.position >= last or 0 < until_ms < end.time_ms:
                return change_log
            elif time.monotonic() > deadline_s:
                raise ArchiveBehind(repository=repository.location, time=format_time(end.time_ms), seconds=wait_s)
            # The archiver may run in another coordinator, or the repository may be a copy. In those cases, this polls.
            archiver = self._archiver_link.find_archiver(repository.location, timeline_id)
            if archiver is not None:
                archiver.request_flush(last)
            await self._archiver_link.wait_for_progress(POLL_S)

    async def _fetch_change_log(self) -> ChangeLogStatus:
        change_log = await fetch_change_log(self._client)
        if not change_log.enabled:
            raise ChangeLogOff
        return change_log

    async def _search[Result](
        self, repository: RepositoryHandle, timeline_id: str, search: Callable[[ClusterHistory], Result]
    ) -> Result:
        """Run `search` in a thread, on the archives of this timeline and of the cluster's former primaries.

        The thread stops when the caller stops waiting, even if the call is an undo, because the search only reads.

        Raises:
            RecoveryTooLarge: the search has taken as long as a whole recovery may take.
        """
        takeovers = (await self._lineage_checker.fetch_lineage()).list_takeovers()
        deadline_s = time.monotonic() + RECOVERY_S
        is_abandoned = threading.Event()

        def check_may_continue() -> None:
            if is_abandoned.is_set():
                raise ReadAbandoned
            if time.monotonic() > deadline_s:
                raise RecoveryTooLarge(limit=format_duration(RECOVERY_S))

        try:
            return await repository.run(
                lambda opened: search(open_history(Archive(opened, timeline_id, on_read=check_may_continue), takeovers))
            )
        finally:
            is_abandoned.set()
