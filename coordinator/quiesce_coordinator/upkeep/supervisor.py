"""Supervises continuous backup, as a single item in the work queue.

Each run enables or disables the cluster's change log to match the policies, and runs one archiver process until it
exits. The queue then starts the next run. Meanwhile, the supervisor passes the archiver's progress on to the cluster.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import structlog
from msgspec.structs import replace

from quiesce.errors import ArchiveDiverged, ArchiverFailed, ChangeLogOff, QuiesceError, RepositoryUnreachable
from quiesce.limits import CLIENT_TIMEOUT_S
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.jobs.scratch import ScratchDirectory
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.archiver_link import ArchiverLink
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.scheduling.timetable import RunRetry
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
)
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.base.waiting import Notifier, run_periodically
from quiesce_core.daemon.children import Child, ChildFailed, run_child
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.storage.waiting import limit_repository_wait
from quiesce_core.server.system_cache import share_validation

log = structlog.get_logger("archive")

_KEY = WorkKey(WorkKind.ARCHIVE)
# The backoff before restarting the archiver. It keeps doubling until an archiver writes a file.
_RESTART = RunRetry(first_ms=250, max_ms=8_000)
# Without an archiver, the work still runs at this interval, because a failed request may have left the change log on.
_IDLE_PERIOD_MS = 5_000
# Rewrite the state at least this often, to correct a late write from a previous leader.
_MAX_PUBLISH_PAUSE_S = 60.0
# An archiver reports every five seconds.
_SILENCE_S = 30.0


@dataclass(frozen=True, slots=True)
class ArchiverSettings:
    """The node addresses, the archiver's working directory, and the timeout for a small repository operation."""

    cluster: Sequence[str]
    directory: Path
    stall_s: float


class ArchiveSupervisor:
    """Runs continuous backup, and notifies `monitor` and `link` of each new change file."""

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        leadership: Leadership,
        monitor: RepositoryMonitor,
        link: ArchiverLink,
        settings: ArchiverSettings,
    ) -> None:
        """Set up an idle supervisor for the archiver, the child process that copies changes to a repository."""
        self._context = context
        self._client = context.client
        self._queue = queue
        self._leadership = leadership
        self._monitor = monitor
        self._link = link
        self._settings = settings
        self._states = ArchiveStateStore(context.client)
        # Prevents a request from enabling the change log after we found it unneeded, but before we disable it.
        self._switch_lock = asyncio.Lock()

        # The archive's identity and progress. This is a placeholder until the stored state is loaded.
        self._state = ArchiveState(cluster_id="", location="", since_ms=0)
        # The last value of `_state` that was successfully stored in the cluster.
        self._stored_state: ArchiveState | None = None
        # Wakes the task that publishes `_state`.
        self._state_changed = Notifier()
        self._is_repository_checked = False
        # The last position that the running archiver wrote.
        self._written: ChangePosition | None = None
        # The last position that was reported to the cluster as archived.
        self._reported: ChangePosition | None = None
        # Whether the node clocks lag this coordinator's clock by more than the tolerance.
        self._are_nodes_behind = False

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the archiver's work item. A pause, or a new repository or timeline, stops the running archiver."""
        policy = find_continuous_policy(policies)
        inputs = (policy.spec.repository, policy.paused, decisions.timeline) if policy else None
        yield WorkItem(
            _KEY,
            self._follow_policy,
            inputs,
            period_ms=_IDLE_PERIOD_MS,
            retry=_RESTART,
            is_endless=True,
            roles=ARCHIVING_ROLES,
        )

    @contextlib.asynccontextmanager
    async def admit_policy(self, spec: PolicySpec) -> AsyncIterator[None]:
        """Enable the change log if a policy uses continuous backup. The caller stores the policy inside the block.

        Enabling it first guarantees that the change log captures every write made after the request returns.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader.
        """
        if not spec.continuous_ms:
            yield
            return
        self._leadership.check_is_leader()
        async with self._switch_lock:
            if await self._load_policy() is None:
                # Store the archive state first. After a crash, it tells the next leader to disable the change log.
                await self._load_or_begin_state(spec)
                await self._client.admin.set_change_log(enabled=True)
                hit_failpoint("archive.enabled")
            yield

    async def _load_policy(self) -> BackupPolicy | None:
        return find_continuous_policy(await self._context.policies.load_policies())

    async def _follow_policy(self) -> None:
        """Run one archiver for the continuous backup policy, while a background task publishes its progress.

        If there is no such policy, disable the change log. If the policy is paused, do nothing. When the archiver
        exits cleanly, raise WorkPostponed so that the work queue starts the next one.
        """
        async with self._switch_lock:
            with postpone_on_error():
                if await self._is_off():
                    self._stored_state = None
                    return
                policy = await self._load_policy()
                if policy is None and await self._may_have_change_log():
                    await self._turn_off()
                # Pausing leaves the change log as it is, so that a short pause causes no gap, and a restored cluster
                # (whose policies start paused) does not pay for a change log.
                if policy is None or policy.paused:
                    self._stored_state = None
                    return
                state = await self._load_or_begin_state(policy.spec)

        if state != self._stored_state:
            # This is a new archive, or another coordinator has written to it since our last run.
            self._state = state
            self._stored_state = state
            self._is_repository_checked = False
            self._reported = None

        # Publish in a separate task, so that a slow cluster does not hold up the archiver.
        publisher = asyncio.create_task(
            run_periodically(
                self._publish_state,
                _MAX_PUBLISH_PAUSE_S,
                wake_on=[self._state_changed],
                errors=QuiesceError,
                warning="could not publish the state of the archive",
            )
        )
        try:
            await self._run_archiver(policy.spec)
        finally:
            publisher.cancel()
        # Returning would count as a success and clear the last error, which must stay until an archiver writes a file.
        raise WorkPostponed

    async def _is_off(self) -> bool:
        """Return whether no policy needs the change log, and nothing has left it on."""
        # An outdated "yes" only delays the work until its next run, so a recent validation is enough.
        with share_validation(max_age_s=_IDLE_PERIOD_MS / 1000):
            return await self._load_policy() is None and not await self._may_have_change_log()

    async def _may_have_change_log(self) -> bool:
        # Without an archive state, no coordinator enabled the change log. But a promotion also enables it.
        return bool(await self._states.load_all()) or await self._has_change_log_of_promotion()

    async def _turn_off(self) -> None:
        entries = await self._states.load_all()
        self._leadership.check_is_leader()
        await self._client.admin.set_change_log(enabled=False)
        hit_failpoint("archive.disabled")
        for entry in entries:
            await self._states.remove(entry)
        log.info("continuous backup is off")

    async def _has_change_log_of_promotion(self) -> bool:
        was_standby = (await self._client.system.read_state()).was_standby
        return was_standby and (await fetch_change_log(self._client)).enabled

    async def _load_or_begin_state(self, spec: PolicySpec) -> ArchiveState:
        location = self._context.repositories.get(spec.repository).location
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

    async def _run_archiver(self, spec: PolicySpec) -> None:
        """Enable the change log, validate the repository, and run one archiver process until it exits.

        The nodes retain committed changes in the change log, and the archiver copies them to the repository.
        `self._state` identifies the archive to continue: its repository and its timeline. If the archiver finds that
        this archive has diverged from the cluster, the divergence is recorded, which blocks all backups.
        """
        self._leadership.check_is_leader()
        repository = self._context.repositories.get(self._state.location)
        # Enable the change log first, so that changes are retained even while the repository is unreachable.
        await self._await_and_compare_clocks(self._client.admin.set_change_log(enabled=True))
        if await self._context.lineage_checker.fetch_timeline_id() != self._state.timeline_id:
            # The loaded state belongs to a timeline that the cluster is no longer on.
            return

        await self._context.repositories.known.load()
        if not self._is_repository_checked:
            # Validate only once. A hung thread cannot be killed, so later runs leave repository access to the child.
            repository.check_not_stalled()
            # Never recreate a known repository, because its file system may just not be mounted yet.
            is_new = not repository.expected_protection.id
            await repository.check_writable(create=is_new)
            await self._context.lineage_checker.check_lineage_conflicts(repository)
            if self._state.progress is None:
                await self._catch_up(repository, spec)
            self._is_repository_checked = True

        task = self._build_task(await fetch_change_log(self._client))
        try:
            with ScratchDirectory(self._settings.directory).allocate() as directory:
                async with run_child(ARCHIVER, task, silence_s=_SILENCE_S, directory=directory) as child:
                    with self._link.connect(repository.location, task.timeline_id, child.send_order):
                        await self._read_reports(child)
        except ChildFailed as failure:
            raise ArchiverFailed(detail=failure) from failure
        except ArchiveDiverged:
            await self._context.lineage_checker.record_divergence(self._state.timeline_id, repository.location)
            raise

    async def _catch_up(self, repository: RepositoryHandle, spec: PolicySpec) -> None:
        """Before the first file is written to a repository, add the files that it lacks if it holds a lagging copy.

        Otherwise the archiver would reuse their numbers, and the two archives could never be copied to each other
        again. A source that fails is skipped, because archiving must go on. The copier reports the consequence.
        """
        timeline_id = self._state.timeline_id
        target = await repository.run(partial(Archive, timeline_id=timeline_id))
        if await repository.run_blocking(target.find_last_number) is None:
            # This is not a copy. After a leaked key, a new repository must receive nothing from the old ones.
            return

        names = (*spec.copy_to, *self._context.repositories.configured)
        for location in dict.fromkeys(map(self._context.repositories.find_location, names)):
            if location in ("", repository.location):
                continue
            other = self._context.repositories.get(location)
            if not other.expected_protection.id:
                # The cluster has never written to it.
                continue
            try:
                await _append_missing_files(other, repository, target)
            except QuiesceError as error:
                if isinstance(error, RepositoryUnreachable) and error.fields["repository"] == repository.location:
                    # Archiving cannot go on anyway, and the next run must catch up first.
                    raise
                log.warning("could not catch up with another archive", source=location, error=error.message())

    async def _await_and_compare_clocks(self, command: Awaitable[ChangeLogStatus]) -> None:
        """Await a command, and use the timestamp in its response to detect whether the node clocks are behind ours."""
        sent_ms = clock_ms()
        change_log = await command
        self._are_nodes_behind = min(sent_ms, clock_ms()) - change_log.time_ms > CLOCK_TOLERANCE_MS

    def _build_task(self, change_log: ChangeLogStatus) -> ArchiverTask:
        repository = self._context.repositories.get(self._state.location)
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
        """Handle the archiver's reports until it exits, or until it must restart because `are_nodes_behind` changed."""
        were_nodes_behind = self._are_nodes_behind
        try:
            async for report in child:
                self._handle_report(report)
                if self._are_nodes_behind != were_nodes_behind:
                    return
        finally:
            # The cluster may have been rolled back, and must not be sent a position from the log that it lost.
            self._written = None

    def _handle_report(self, report: ArchiverReport) -> None:
        for header in report.files:
            self._monitor.add_file(self._state.location, header)
        self._link.record_progress(report.files, report.progress.end if report.progress else None)
        self._queue.record_outage(_KEY, report.outage)
        if report.progress or report.error:
            self._queue.record_result(_KEY, report.error)
        if report.progress is None:
            return
        if self._written is None:
            # This is the archiver's first file. Its predecessor may have exited because files were lost.
            self._queue.request(WorkKind.CHECK)
        self._written = report.progress.end.position
        if report.progress != self._state.progress or self._written != self._reported:
            self._state = replace(self._state, progress=report.progress)
            self._state_changed.notify()

    async def _publish_state(self) -> None:
        """Report the archived position to the nodes and store the state."""
        self._leadership.check_is_leader()
        state = self._state
        position = self._written
        if position is not None and position != self._reported:
            # The next archiver turns the change log on again.
            with contextlib.suppress(ChangeLogOff):
                await self._await_and_compare_clocks(
                    self._client.admin.report_archived(WatchToken(state.cluster_id, position))
                )
            self._reported = position
            hit_failpoint("archive.reported")
        with share_validation():
            await self._states.store_single(state)
        self._stored_state = state


async def _append_missing_files(other: RepositoryHandle, repository: RepositoryHandle, target: Archive) -> None:
    """Copy the newer change files of `other` to `target`, which is the archive in `repository`."""
    # Archiving must not wait long for the other repository, whose outage is a common reason for changing the first.
    async with limit_repository_wait(other.location, CLIENT_TIMEOUT_S):
        source = await other.run(partial(Archive, timeline_id=target.timeline_id))
    if target.repository.encrypted is not None and source.repository.encrypted is None:
        # Without a key, anybody who can write to the storage could have forged these files.
        return
    await repository.run_blocking(
        partial(copy_archive, source, target), source=other, may_stop=True, timeout_s=CLIENT_TIMEOUT_S
    )
