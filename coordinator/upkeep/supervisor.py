"""Makes the cluster do what the policy with continuous backup says. It runs in the leading coordinator.

`ArchiveSupervisor` follows the policies: it turns the change log on and off, and tells the repository monitor
what has changed. `_ArchiverRunner` keeps one archiver alive, and passes its reports on to the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
from msgspec.structs import replace

from coordinator.policies.policies import BackupPolicy, BackupPolicySpec, find_continuous_policy
from coordinator.policies.scheduler import PolicyStore, run_periodically
from coordinator.repositories.access import (
    Lane,
    Repositories,
)
from coordinator.repositories.lineage import LineageChecker
from coordinator.state.leadership import Leadership
from coordinator.state.scratch import ScratchDirectory
from coordinator.upkeep.archive_state import ARCHIVER, ArchiverReport, ArchiverTask, ArchiveState, ArchiveStateStore
from coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce.client import AsyncClient
from quiesce.errors import ArchiveDiverged, ArchiverFailed, ChangeLogOff, ContinuousPolicyExists, QuiesceError
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.text import clock_ms
from quiesce.v1.change_pb2 import ChangeLogStatus
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.daemon.children import Child, ChildFailed, run_child

log = structlog.get_logger("archive")

# A coordinator that does not lead may have changed the policy.
CHECK_INTERVAL_S = 5.0
_RETRY_S = 2.0
# The state is written after each change, and after this time. So a late write of an earlier leader does not stay.
_MAX_PUBLISH_PAUSE_S = 60.0
# The pause before an archiver is started again. It doubles as long as no archiver writes a file.
FIRST_PAUSE_S, MAX_PAUSE_S = 0.25, 8.0
# An archiver reports every five seconds.
_SILENCE_S = 30.0


@dataclass(frozen=True, slots=True)
class ArchiverSettings:
    """The addresses of the nodes, a directory for the archiver, and the maximum time of a small request."""

    cluster: Sequence[str]
    directory: Path
    stall_s: float


class ArchiveSupervisor:
    """Runs continuous backup. `locate` returns the address of the repository that a policy names."""

    def __init__(
        self,
        *,
        client: AsyncClient,
        leadership: Leadership,
        policies: PolicyStore,
        monitor: RepositoryMonitor,
        repositories: Repositories,
        lineage_checker: LineageChecker,
        locate: Callable[[str], str],
        settings: ArchiverSettings,
    ) -> None:
        self._client = client
        self._leadership = leadership
        self._policies = policies
        self._monitor = monitor
        self._lineage_checker = lineage_checker
        self._locate = locate
        self._states = ArchiveStateStore(client)
        self._wake_event = asyncio.Event()
        self._create_runner = partial(
            _ArchiverRunner,
            client=client,
            leadership=leadership,
            repositories=repositories,
            lineage_checker=lineage_checker,
            settings=settings,
            monitor=monitor,
        )
        self._running: tuple[_ArchiverRunner, asyncio.Task[None]] | None = None
        # A request must not turn the change log on between "no policy needs it" and turning it off.
        self._switch_lock = asyncio.Lock()
        # What the recovery windows depend on, as the monitor last heard it.
        self._window_key: object = None
        policies.on_changed = self._wake_event.set

    @contextlib.asynccontextmanager
    async def admit_policy(self, spec: BackupPolicySpec) -> AsyncIterator[None]:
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
                raise ContinuousPolicyExists(policy=other.spec.name)
            try:
                if other is None:
                    # The document comes first. If this process dies, the next one turns the change log off.
                    await self._load_or_begin_state(self._locate(spec.repository_names[0]))
                    await self._client.admin.set_change_log(enabled=True)
                    hit_failpoint("archive.enabled")
                yield
            finally:
                self._wake_event.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Follow the policies until cancelled. The archiver is dead afterwards."""
        await ready.wait()
        try:
            async with asyncio.TaskGroup() as tasks:
                check = partial(self._check_policy, tasks)
                await run_periodically(check, self._wake_event, retry_s=_RETRY_S, on_error=_log_cluster_failure)
        finally:
            self._running = None

    async def _load_policy(self) -> BackupPolicy | None:
        return find_continuous_policy(entry.value for entry in await self._policies.list_policies())

    async def _check_policy(self, tasks: asyncio.TaskGroup) -> float:
        async with self._switch_lock:
            policy = await self._load_policy()
            if policy is None:
                await self._stop_runner()
                await self._turn_off()
            elif policy.paused:
                # The change log stays as it is. So a short pause leaves no gap, and a restored cluster has no cost.
                await self._stop_runner()
            else:
                await self._start_runner(self._locate(policy.spec.repository_names[0]), tasks)
        key = policy and (
            policy.spec,
            policy.paused,
            policy.backups.table.running,
            policy.last_snapshot_id,
            policy.retained_ms,
            policy.copies,
        )
        if key != self._window_key:
            self._window_key = key
            self._monitor.wake()
        return CHECK_INTERVAL_S

    async def _turn_off(self) -> None:
        # Without the document, no coordinator has turned the change log on.
        for entry in await self._states.load_all():
            self._leadership.check_is_leader()
            await self._client.admin.set_change_log(enabled=False)
            hit_failpoint("archive.disabled")
            await self._states.remove(entry)
            log.info("continuous backup is off")

    async def _load_or_begin_state(self, location: str) -> ArchiveState:
        state, decisions = await self._states.load_state(), await self._lineage_checker.load_decisions()
        timeline_id = decisions.get_timeline_id(cluster_id := self._client.cluster_id or "")
        if state is None or (state.location, state.timeline_id) != (location, timeline_id):
            # The runner would write its state again.
            await self._stop_runner()
            await self._states.store_state(
                state := ArchiveState(cluster_id, location, clock_ms(), timeline_id=timeline_id)
            )
            self._monitor.wake()
        return state

    async def _start_runner(self, location: str, tasks: asyncio.TaskGroup) -> None:
        """Start the runner for a repository and the present timeline, unless it runs."""
        state = await self._load_or_begin_state(location)
        if self._running is None or self._running[0].state.since_ms != state.since_ms:
            await self._stop_runner()
            runner = self._create_runner(state)
            self._running = runner, tasks.create_task(runner.run())

    async def _stop_runner(self) -> None:
        if self._running is not None:
            (_, task), self._running = self._running, None
            task.cancel()
            await asyncio.wait([task])


class _ArchiverRunner:
    """Keeps one archiver alive for the repository of `state`. `monitor` gets its files."""

    def __init__(
        self,
        state: ArchiveState,
        *,
        client: AsyncClient,
        leadership: Leadership,
        repositories: Repositories,
        lineage_checker: LineageChecker,
        settings: ArchiverSettings,
        monitor: RepositoryMonitor,
    ) -> None:
        self.state = state
        self._client = client
        self._states = ArchiveStateStore(client)
        self._leadership = leadership
        self._repositories = repositories
        self._lineage_checker = lineage_checker
        self._settings = settings
        self._monitor = monitor
        self._state_changed = asyncio.Event()
        self._is_repository_checked = False
        self._pause_s = FIRST_PAUSE_S
        # The last position of the running archiver, and the last one that the cluster has got.
        self._written: ChangePosition | None = None
        self._reported: ChangePosition | None = None
        self._are_nodes_behind = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._publish_states())
            while True:
                try:
                    await self._run_archiver()
                except QuiesceError as error:
                    self._set_state(replace(self.state, error=error.message()))
                await asyncio.sleep(self._pause_s)
                self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S)

    async def _run_archiver(self) -> None:
        """Run one archiver to its end. It is dead afterwards."""
        self._leadership.check_is_leader()
        location = self.state.location
        # If the repository is away, the changes must already be collected.
        change_log = await self._compare_clocks(self._client.admin.set_change_log(enabled=True))
        if await self._lineage_checker.fetch_timeline_id() != self.state.timeline_id:
            return
        await self._repositories.known.load()
        if not self._is_repository_checked:
            # Threads that hang cannot be killed, so later attempts leave the repository to the child.
            self._repositories.get(location, Lane.UPKEEP).check_not_stalled()
            # A known repository that is missing may only wait for its mount.
            is_new = not self._repositories.get(location, Lane.UPKEEP).expected_protection.id
            await self._repositories.get(location, Lane.UPKEEP).check_writable(create=is_new)
            await self._lineage_checker.check_lineage_conflicts(self._repositories.get(location, Lane.UPKEEP))
            self._is_repository_checked = True
        task = self._build_task(change_log)
        try:
            with ScratchDirectory(self._settings.directory).allocate() as directory:
                async with run_child(ARCHIVER, task, silence_s=_SILENCE_S, directory=directory) as child:
                    await self._read_reports(child)
        except ChildFailed as failure:
            raise ArchiverFailed(detail=failure) from failure
        except ArchiveDiverged:
            await self._lineage_checker.record_divergence(self.state.timeline_id, location)
            raise

    async def _compare_clocks(self, command: Awaitable[ChangeLogStatus]) -> ChangeLogStatus:
        """Send a command, and compare the time that the nodes give it with the clock of this machine."""
        sent_ms, change_log = clock_ms(), await command
        self._are_nodes_behind = min(sent_ms, clock_ms()) - change_log.time_ms > CLOCK_TOLERANCE_MS
        return change_log

    def _build_task(self, change_log: ChangeLogStatus) -> ArchiverTask:
        location = self.state.location
        return ArchiverTask(
            cluster=list(self._settings.cluster),
            cluster_id=self.state.cluster_id,
            repository=self._repositories.get(location, Lane.UPKEEP).address_with_profile,
            protection=self._repositories.get(location, Lane.UPKEEP).expected_protection,
            change_log=change_log.SerializeToString(),
            stall_s=self._settings.stall_s,
            last_end=self.state.progress.end if self.state.progress else None,
            timeline_id=self.state.timeline_id,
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
            self._monitor.add_file(self.state.location, header)
        if (progress := report.progress) is None:
            # Only a new file shows that the error of the previous archiver is over.
            self._set_state(replace(self.state, error=report.error or self.state.error))
            return
        if self._written is None:
            # The previous archiver may have ended because files were lost.
            self._monitor.wake()
        self._written, self._pause_s = progress.end.position, FIRST_PAUSE_S
        self._set_state(replace(self.state, progress=progress, error=report.error))

    def _set_state(self, state: ArchiveState) -> None:
        if state.error and state.error != self.state.error:
            log.warning("changes are not archived", repository=state.location, error=state.error)
        elif self.state.error and not state.error:
            log.info("changes are archived again", repository=state.location)
        if state != self.state:
            self.state = state
            self._state_changed.set()

    async def _publish_states(self) -> None:
        """Write the newest state to the cluster. If the cluster is slow, the archiver does not wait for it."""

        async def publish_state() -> float:
            self._leadership.check_is_leader()
            state, position = self.state, self._written
            if position is not None and position != self._reported:
                # The next archiver turns the change log on again. Until then, its error must be stored.
                with contextlib.suppress(ChangeLogOff):
                    await self._compare_clocks(
                        self._client.admin.report_archived(WatchToken(state.cluster_id, position))
                    )
                self._reported = position
                hit_failpoint("archive.reported")
            await self._states.store_state(state)
            return _MAX_PUBLISH_PAUSE_S

        await self._state_changed.wait()
        await run_periodically(publish_state, self._state_changed, retry_s=_RETRY_S, on_error=_log_cluster_failure)


def _log_cluster_failure(error: QuiesceError) -> None:
    log.warning("continuous backup cannot use the cluster", error=error.message())
