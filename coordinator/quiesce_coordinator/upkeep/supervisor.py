"""Makes the cluster do what the policy with continuous backup says. It is one item of the work queue.

Each run turns the change log on or off, and runs one archiver to its end. The queue then starts the next run.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import structlog
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import ArchiveDiverged, suppress_errors
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.policies.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep.archive_state import (
    ARCHIVER,
    ArchiverReport,
    ArchiverTask,
    ArchiveState,
    ArchiveStateStore,
)
from quiesce_coordinator.upkeep.queue import (
    ARCHIVING_ROLES,
    UpkeepContext,
    WorkItem,
    WorkPostponed,
    WorkQueue,
    postpone_on_error,
    run_periodically,
)
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.daemon.children import Child, ChildFailed, run_child

log = structlog.get_logger("archive")

_KEY = WorkKey(WorkKind.ARCHIVE)
# The pause before an archiver is started again. It doubles as long as no archiver writes a file.
_RESTART = RunRetry(first_ms=250, max_ms=8_000)
# Without an archiver, a run repeats after this time, because a failed request may have left the change log on.
_IDLE_PERIOD_MS = 5_000
_RETRY_S = 2.0
# The state is written after each change, and after this time. So a late write of an earlier leader does not stay.
_MAX_PUBLISH_PAUSE_S = 60.0
# An archiver reports every five seconds.
_SILENCE_S = 30.0


@dataclass(frozen=True, slots=True)
class ArchiverSettings:
    """The addresses of the nodes, a directory for the archiver, and the maximum time of a small request."""

    cluster: Sequence[str]
    directory: Path
    stall_s: float


class ArchiveSupervisor:
    """Runs continuous backup. `monitor` gets the new change files."""

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        leadership: Leadership,
        monitor: RepositoryMonitor,
        settings: ArchiverSettings,
    ) -> None:
        self._context = context
        self._client = context.client
        self._queue = queue
        self._leadership = leadership
        self._monitor = monitor
        self._settings = settings
        self._states = ArchiveStateStore(context.client)
        # A request must not turn the change log on between "no policy needs it" and turning it off.
        self._switch_lock = asyncio.Lock()
        # The newest state, and the last one that the cluster has confirmed.
        self._state = ArchiveState("", "", 0)
        self._stored_state: ArchiveState | None = None
        self._state_changed = asyncio.Event()
        self._is_repository_checked = False
        # The last position of the running archiver, and the last one that the cluster has got.
        self._written: ChangePosition | None = None
        self._reported: ChangePosition | None = None
        self._are_nodes_behind = False

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the archiver. A pause, another repository or another timeline ends the one that runs."""
        policy = find_continuous_policy(policies)
        inputs = policy and (policy.spec.repository, policy.paused, decisions.timeline)
        yield WorkItem(
            _KEY, self._follow_policy, inputs, _IDLE_PERIOD_MS, _RESTART, is_endless=True, roles=ARCHIVING_ROLES
        )

    @contextlib.asynccontextmanager
    async def admit_policy(self, spec: PolicySpec) -> AsyncIterator[None]:
        """Turn the change log on if a policy needs it. The block stores the policy.

        So each write after the answer to the request is in the change log.

        Raises:
            ContinuousPolicyExists: another policy has continuous backup.
            CoordinatorNotLeader: another coordinator leads.
        """
        if not spec.continuous_ms:
            yield
            return
        self._leadership.check_is_leader()
        async with self._switch_lock:
            other = await self._load_policy()
            if other is not None and other.spec.name != spec.name:
                raise reasons.continuous_policy_exists(policy=other.spec.name)
            if other is None:
                # The document comes first. If this process dies, the next one turns the change log off.
                await self._load_or_begin_state(spec)
                await self._client.admin.set_change_log(enabled=True)
                hit_failpoint("archive.enabled")
            yield

    async def _load_policy(self) -> BackupPolicy | None:
        return find_continuous_policy(await self._context.policies.load_policies())

    async def _follow_policy(self) -> None:
        async with self._switch_lock:
            with postpone_on_error():
                if (policy := await self._load_policy()) is None:
                    await self._turn_off()
                # A pause leaves the change log as it is. So a short one leaves no gap, and a restore has no cost.
                if policy is None or policy.paused:
                    self._stored_state = None
                    return
                state = await self._load_or_begin_state(policy.spec)
        if state != self._stored_state:
            # This is another archive, or another coordinator has continued it.
            self._state = self._stored_state = state
            self._is_repository_checked = False
            self._reported = None
        # If the cluster is slow, the archiver does not wait for it.
        publisher = asyncio.create_task(run_periodically(self._publish_state, self._state_changed, _RETRY_S, "archive"))
        try:
            await self._run_archiver()
        finally:
            publisher.cancel()
        # Only a new file shows that the error of a previous archiver is over.
        raise WorkPostponed

    async def _turn_off(self) -> None:
        entries = await self._states.load_all()
        # Without the document, no coordinator has turned the change log on. But a promotion may have.
        if not entries and not await self._has_change_log_of_promotion():
            return
        self._leadership.check_is_leader()
        await self._client.admin.set_change_log(enabled=False)
        hit_failpoint("archive.disabled")
        for entry in entries:
            await self._states.remove(entry)
        log.info("continuous backup is off")

    async def _has_change_log_of_promotion(self) -> bool:
        was_standby = (await self._client.admin.get_replication()).HasField("source")
        return was_standby and (await fetch_change_log(self._client)).enabled

    async def _load_or_begin_state(self, spec: PolicySpec) -> ArchiveState:
        location = self._context.get_repository(spec.repository).location
        cluster_id = self._client.cluster_id or ""
        state = await self._states.load_state()
        decisions = await self._context.lineage_checker.load_decisions()
        timeline_id = decisions.get_timeline_id(cluster_id)
        if state is None or (state.location, state.timeline_id) != (location, timeline_id):
            state = ArchiveState(cluster_id, location, clock_ms(), timeline_id=timeline_id)
            await self._states.store_single(state)
            # The errors and the windows of the previous archive no longer apply.
            self._queue.record_result(_KEY)
            self._queue.request(WorkKind.CHECK)
        return state

    async def _run_archiver(self) -> None:
        """Run one archiver to its end. It is dead afterwards."""
        self._leadership.check_is_leader()
        repository = self._context.get_repository(self._state.location)
        # If the repository is away, the changes must already be collected.
        await self._compare_clocks(self._client.admin.set_change_log(enabled=True))
        if await self._context.lineage_checker.fetch_timeline_id() != self._state.timeline_id:
            return
        await self._context.repositories.known.load()
        if not self._is_repository_checked:
            # Threads that hang cannot be killed, so later attempts leave the repository to the child.
            repository.check_not_stalled()
            # A known repository that is missing may only wait for its mount.
            is_new = not repository.expected_protection.id
            await repository.check_writable(create=is_new)
            await self._context.lineage_checker.check_lineage_conflicts(repository)
            self._is_repository_checked = True
        task = self._build_task(await fetch_change_log(self._client))
        try:
            with ScratchDirectory(self._settings.directory).allocate() as directory:
                async with run_child(ARCHIVER, task, silence_s=_SILENCE_S, directory=directory) as child:
                    await self._read_reports(child)
        except ChildFailed as failure:
            raise reasons.archiver_failed(detail=failure) from failure
        except ArchiveDiverged:
            await self._context.lineage_checker.record_divergence(self._state.timeline_id, repository.location)
            raise

    async def _compare_clocks(self, command: Awaitable[ChangeLogStatus]) -> None:
        """Send a command, and compare the time that the nodes give it with the clock of this machine."""
        sent_ms = clock_ms()
        change_log = await command
        self._are_nodes_behind = min(sent_ms, clock_ms()) - change_log.time_ms > CLOCK_TOLERANCE_MS

    def _build_task(self, change_log: ChangeLogStatus) -> ArchiverTask:
        repository = self._context.get_repository(self._state.location)
        return ArchiverTask(
            cluster=list(self._settings.cluster),
            cluster_id=self._state.cluster_id,
            repository=repository.address_with_profile,
            protection=repository.expected_protection,
            change_log=change_log.SerializeToString(),
            stall_s=self._settings.stall_s,
            last_end=self._state.progress.end if self._state.progress else None,
            timeline_id=self._state.timeline_id,
            are_nodes_behind=self._are_nodes_behind,
        )

    async def _read_reports(self, child: Child[ArchiverReport]) -> None:
        """Follow an archiver until it ends, or needs another task."""
        were_nodes_behind = self._are_nodes_behind
        try:
            async for report in child:
                self._handle_report(report)
                if self._are_nodes_behind != were_nodes_behind:
                    return
        finally:
            # A cluster that was set back must not get a position of its lost log.
            self._written = None

    def _handle_report(self, report: ArchiverReport) -> None:
        for header in report.files:
            self._monitor.add_file(self._state.location, header)
        self._queue.record_outage(_KEY, report.outage)
        if report.progress or report.error:
            self._queue.record_result(_KEY, report.error)
        if report.progress is None:
            return
        if self._written is None:
            # The previous archiver may have ended because files were lost.
            self._queue.request(WorkKind.CHECK)
        self._written = report.progress.end.position
        if report.progress != self._state.progress or self._written != self._reported:
            self._state = replace(self._state, progress=report.progress)
            self._state_changed.set()

    async def _publish_state(self) -> float:
        self._leadership.check_is_leader()
        state = self._state
        position = self._written
        if position is not None and position != self._reported:
            # The next archiver turns the change log on again.
            with suppress_errors(reasons.change_log_off):
                await self._compare_clocks(self._client.admin.report_archived(WatchToken(state.cluster_id, position)))
            self._reported = position
            hit_failpoint("archive.reported")
        await self._states.store_single(state)
        self._stored_state = state
        return _MAX_PUBLISH_PAUSE_S
