"""Standby monitoring. A standby writes progress reports to the repository for its primary, and sends heartbeats.

Reports are written only while the primary requests them. As a result, a standby can work with read-only access, and a
cluster without a declared standby makes no extra repository requests.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from quiesce.errors import QuiesceError
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Replication
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.standbys import REPORT_INTERVAL_MS, KnownStandby, StandbyRosterStore
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import ARCHIVING_ROLES, UpkeepContext, WorkItem, WorkQueue, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.archive.archive_format import MAX_QUIET_MS
from quiesce_core.repository.archive.standby_reports import MAX_ERROR_CHARACTERS, StandbyReport, StandbyReports

_HEARTBEAT_INTERVAL_MS = 30_000
_RETRY = RunRetry(first_ms=5_000, max_ms=REPORT_INTERVAL_MS)
_REOPEN_INTERVAL_MS = 600_000


class _OpenReports:
    """Keeps repositories open for a few minutes or until an error, because opening one takes several requests."""

    def __init__(self, context: UpkeepContext) -> None:
        self._context = context
        # The open report store and the time it was opened, by repository name.
        self._opened: dict[str, tuple[StandbyReports, int]] = {}

    async def run[Result](self, name: str, primary_id: str, call: Callable[[StandbyReports], Result]) -> Result:
        handle = self._context.repositories.get(name)
        now_ms = self._context.clock()
        reports, opened_ms = self._opened.pop(name, (None, 0))
        if reports is None or abs(now_ms - opened_ms) > _REOPEN_INTERVAL_MS:
            reports = await handle.run(partial(StandbyReports, primary_id=primary_id))
            opened_ms = now_ms
        result = await handle.run_blocking(partial(call, reports))
        self._opened[name] = reports, opened_ms
        return result


class StandbyReporter:
    """Sends a standby's reports and heartbeats. `send_heartbeat` is None if `standby_heartbeat` is not configured."""

    def __init__(self, context: UpkeepContext, queue: WorkQueue, send_heartbeat: Callable[[], None] | None) -> None:
        self._context = context
        self._queue = queue
        self._send_heartbeat = send_heartbeat
        self._reports = _OpenReports(context)
        self._was_standby = False

    def plan(self, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield separate work items for reports and heartbeats, so that a hung write does not stop the heartbeat."""
        build_item = partial(WorkItem, retry=_RETRY, roles=(CLUSTER_ROLE_STANDBY,))
        yield build_item(WorkKey(WorkKind.REPORT_PROGRESS), self._report_progress, period_ms=REPORT_INTERVAL_MS)
        if self._send_heartbeat is not None:
            run = partial(self._send_heartbeat_if_healthy, self._send_heartbeat)
            yield build_item(WorkKey(WorkKind.STANDBY_HEARTBEAT), run, period_ms=_HEARTBEAT_INTERVAL_MS)
        if self._was_standby:
            yield WorkItem(WorkKey(WorkKind.REPORT_PROMOTION), self._report_promotion)

    async def _report_progress(self) -> None:
        self._was_standby = True
        try:
            await self._put_report()
        except QuiesceError:
            # A standby with a heartbeat may have read-only access on purpose, even if the primary is requesting
            # reports for the sake of another standby.
            if not self._send_heartbeat:
                raise

    async def _report_promotion(self) -> None:
        # One attempt is enough, because the promotion marker informs the old primary too.
        with warn_on_error("could not report the promotion to the old primary", QuiesceError):
            await self._put_report()
        self._was_standby = False

    async def _put_report(self) -> None:
        replication, report = await self._build_report()
        source = replication.source
        # A staging standby cannot take over, so its reports must not hide an outage of the real standby.
        if not source.staging:
            await self._reports.run(source.repository, source.cluster_id, lambda store: store.put_if_requested(report))

    async def _send_heartbeat_if_healthy(self, send_heartbeat: Callable[[], None]) -> None:
        _, report = await self._build_report()
        if not report.error and self._context.clock() - report.time_ms <= MAX_QUIET_MS:
            send_heartbeat()

    async def _build_report(self) -> tuple[Replication, StandbyReport]:
        with postpone_on_error():
            replication = await self._context.client.admin.get_replication()
            results = await self._queue.load_results()
        result = results.get_worst(WorkKey(WorkKind.FOLLOW), WorkKey(WorkKind.CHECK_SOURCE))
        # Ignore a single failure, because it is retried immediately.
        has_stopped = result.failures > 1 or result.is_waiting
        return replication, StandbyReport(
            cluster_id=self._context.client.cluster_id or "",
            position=ChangePosition.from_message(replication.cursor.position),
            time_ms=replication.cursor.time_ms,
            written_ms=self._context.clock(),
            is_promoted=replication.role != CLUSTER_ROLE_STANDBY,
            error=result.error[:MAX_ERROR_CHARACTERS] if has_stopped else "",
        )


class StandbyWatcher:
    """Reads the standbys' reports on the primary, and stores them in the cluster for all coordinators to show."""

    def __init__(self, context: UpkeepContext) -> None:
        self._context = context
        self._rosters = StandbyRosterStore(context.client)
        self._reports = _OpenReports(context)
        # When the last successful read began, by repository name.
        self._read_ms: dict[str, int] = {}
        self._withdrawn_names: set[str] = set()

    def plan(self, policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield an item for each repository that a standby can follow."""
        policy = find_continuous_policy(policies)
        for name in policy.repositories if policy else ():
            key = WorkKey(WorkKind.WATCH_STANDBYS, name)
            run = partial(self._watch, name)
            yield WorkItem(key, run, period_ms=REPORT_INTERVAL_MS, retry=_RETRY, roles=ARCHIVING_ROLES)

    async def _watch(self, name: str) -> None:
        # Other checks report an unreachable repository, and its standbys show up as silent.
        with postpone_on_error():
            roster = await self._rosters.load_roster()
            cluster_id = self._context.client.cluster_id or ""
            if roster.expected:
                self._withdrawn_names.discard(name)
                await self._read_reports(name, cluster_id)
            elif roster.since_ms and name not in self._withdrawn_names:
                await self._reports.run(name, cluster_id, StandbyReports.withdraw_request)
                self._withdrawn_names.add(name)

    async def _read_reports(self, name: str, cluster_id: str) -> None:
        began_ms = self._context.clock()
        reports = await self._reports.run(name, cluster_id, StandbyReports.request_and_read)
        now_ms = self._context.clock()
        last_change = ChangePosition.from_message((await fetch_change_log(self._context.client)).last)
        standbys = [
            KnownStandby(
                report,
                repository=name,
                seen_ms=now_ms,
                complete_ms=now_ms if report.position >= last_change else min(report.time_ms, now_ms),
                written_after_ms=self._read_ms.get(name, 0),
            )
            for report in reports
        ]
        await self._rosters.update_roster(lambda roster: roster.with_reports(standbys))
        self._read_ms[name] = began_ms
