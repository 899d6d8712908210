"""Copies the change files of a policy with continuous backup to its other repositories, soon after the archiver.

The repositories show which files are missing, so the next coordinator continues where the copy ended. The cluster says
whether there are new changes. So an idle cluster causes few requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace

import structlog

from coordinator.policies.policies import BackupPolicy, RunKind
from coordinator.policies.scheduler import PolicyStore, run_periodically
from coordinator.repositories.access import (
    Lane,
    Repositories,
)
from coordinator.repositories.lineage import LineageChecker
from coordinator.repositories.threads import stop_on_exit
from coordinator.upkeep.copier import record_copy_failure
from quiesce.errors import ArchiveDiverged, QuiesceError, UnknownPolicy
from quiesce.records.changes import ChangePosition
from quiesce.v1.change_pb2 import ChangeLogStatus
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository
from quiesce_core.repository.archive import Archive
from quiesce_core.repository.archive_format import ChangeFileHeader
from quiesce_core.repository.archive_upkeep import copy_archive

log = structlog.get_logger("copies")

COPY_INTERVAL_S = 10.0
# Files without changes only say that time has passed.
IDLE_COPY_INTERVAL_MS = 1_800_000
_POLICY_CHECK_INTERVAL_S = 60.0


@dataclass(slots=True)
class _CopyProgress:
    """What this coordinator knows about the copies in one repository. Times are Unix milliseconds."""

    position: ChangePosition = ChangePosition(0)  # noqa: RUF009 - immutable
    # The next copy starts at this time, even if there are no new changes. After a failure, it does not start before.
    due_ms: int = 0
    has_failed: bool = False
    task: asyncio.Task[None] | None = None


class ChangeCopier:
    """Copies change files to the repositories that have a snapshot of the policy. A failure counts as a failed copy.

    Args:
        repositories: what the cluster remembers about its repositories.
        policies: the policies of the cluster.
        lineage_checker: knows the present timeline of the cluster.
        on_stored: gets the address of a repository, and the header of each file that was copied to it.
        read_change_log: returns the state of the cluster's change log.
        clock: returns Unix milliseconds.
        locate: returns the address of a repository that a policy names.
        throttle: limits all copies together.
    """

    def __init__(
        self,
        *,
        repositories: Repositories,
        policies: PolicyStore,
        lineage_checker: LineageChecker,
        on_stored: Callable[[str, ChangeFileHeader], None],
        read_change_log: Callable[[], Awaitable[ChangeLogStatus]],
        clock: Callable[[], int],
        locate: Callable[[str], str],
        throttle: Throttle,
    ) -> None:
        self._policies = policies
        self._lineage_checker = lineage_checker
        self._on_stored = on_stored
        self._read_change_log = read_change_log
        self._clock = clock
        self._locate = locate
        self._throttle = throttle
        self._repositories = repositories
        # By the name of the target, and the id that it had when it got its snapshots.
        self._progress: dict[tuple[str, str], _CopyProgress] = {}
        self._wake_event = asyncio.Event()

    def reset_backoff(self) -> None:
        """Copy now, also after failures: their cause may be gone."""
        for progress in self._progress.values():
            # After a new lineage, the positions begin lower.
            progress.due_ms, progress.position = 0, ChangePosition(0)
        self._wake_event.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Copy what is missing, until cancelled."""
        await ready.wait()
        try:
            await run_periodically(
                self.start_due_copies,
                self._wake_event,
                retry_s=COPY_INTERVAL_S,
                on_error=lambda error: log.warning("change files cannot be copied", error=error.message()),
            )
        finally:
            for progress in self._progress.values():
                if progress.task is not None:
                    progress.task.cancel()

    async def start_due_copies(self) -> float:
        """Start the copies that are due. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        policies = (entry.value for entry in await self._policies.list_policies())
        policy = next((policy for policy in policies if policy.spec.continuous_ms and not policy.paused), None)
        if policy is None or len(policy.spec.repository_names) == 1:
            return _POLICY_CHECK_INTERVAL_S
        change_log = await self._read_change_log()
        archived, last_change = map(ChangePosition.from_message, (change_log.archived, change_log.last))
        # The first copy of a snapshot creates the target, and checks its protection and its lineage.
        for repository in policy.retention_repositories[1:]:
            state = policy.get_copy_state(repository)
            progress = self._progress.setdefault((repository, state.repository_id), _CopyProgress())
            is_behind = progress.position < min(archived, max(last_change, ChangePosition(state.index)))
            is_due = (is_behind and not progress.has_failed) or self._clock() >= progress.due_ms
            if is_due and progress.task is None:
                progress.task = asyncio.create_task(self._copy_and_record(policy, repository, progress))
        return COPY_INTERVAL_S

    async def _copy_and_record(self, policy: BackupPolicy, repository: str, progress: _CopyProgress) -> None:
        name, target_name = policy.spec.name, repository or DEFAULT_REPOSITORY
        try:
            try:
                progress.position = await self._copy_files(policy, repository) or progress.position
            except Exception as error:  # noqa: BLE001 — no error of a copy may end the coordinator, which makes backups
                reason = error.message() if isinstance(error, QuiesceError) else repr(error)
                log.warning("copy of change files failed", policy=name, to=target_name, error=reason)
                failures = policy.get_copy_state(repository).failures + 1
                pause_ms = policy.get_schedule(RunKind.BACKUP).retry.compute_backoff_ms(failures)
                progress.has_failed, progress.due_ms = True, self._clock() + pause_ms
                await self._policies.update_policy(
                    name, lambda current: record_copy_failure(current, repository, reason, self._clock())
                )
            else:
                if policy.get_copy_state(repository).failures:
                    await self._policies.update_policy(name, lambda current: _clear_failures(current, repository))
                progress.has_failed, progress.due_ms = False, self._clock() + IDLE_COPY_INTERVAL_MS
        except UnknownPolicy:
            pass
        except QuiesceError as error:
            log.warning("the result of a copy is not recorded", policy=name, to=target_name, error=error.message())
        finally:
            progress.task = None

    async def _copy_files(self, policy: BackupPolicy, repository: str) -> ChangePosition | None:
        """Copy all missing files, and return the position that the target has reached."""
        source, target = self._locate(policy.spec.repository_names[0]), self._locate(repository)
        timeline_id, loop = await self._lineage_checker.fetch_timeline_id(), asyncio.get_running_loop()
        original = await self._repositories.get(source, Lane.UPKEEP).run(lambda opened: Archive(opened, timeline_id))

        def copy_new_files(opened: Repository) -> ChangePosition | None:
            copy = Archive(opened, timeline_id)
            copy.on_stored = lambda header: loop.call_soon_threadsafe(self._on_stored, target, header)
            return copy_archive(original, copy, check_stopped, self._throttle).position

        with stop_on_exit() as check_stopped:
            try:
                return await self._repositories.get(target, Lane.UPKEEP).run(
                    copy_new_files, source=self._repositories.get(source)
                )
            except ArchiveDiverged:
                # The first repository was set back with the nodes, so only the copy has the lost writes.
                await self._lineage_checker.record_divergence(timeline_id, target)
                raise


def _clear_failures(policy: BackupPolicy, repository: str) -> BackupPolicy:
    """Return the policy after the changes were copied. If a snapshot is still missing, the failures may be its own."""
    if policy.is_copy_behind(repository):
        return policy
    return policy.with_copy_state(replace(policy.get_copy_state(repository), failures=0, last_error=""))
