"""Renews the object locks in each locked repository, and reports the locked objects that were overwritten.

The renewal does not depend on the policies, because a node's key can change those. It covers paused policies,
snapshots without a policy, and copies. A lock ends only after its snapshot was deleted, and `tamper_watch.py`
reports a deletion that the retention rules do not explain.

The repository check measures the locks separately, so `locks-overdue` is raised even if this work never runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from quiesce.errors import RepositoryMissing
from quiesce.text import format_amount
from quiesce_coordinator.incidents import Incident
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem, WorkPostponed, WorkQueue, postpone_on_error
from quiesce_coordinator.upkeep.repository_monitor import CHECK_INTERVAL_S, RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository import Repository
from quiesce_core.repository.repository import compute_lock_end_ms
from quiesce_core.repository.storage.protection import compute_lock_period_ms

if TYPE_CHECKING:
    from quiesce_core.repository.maintenance.locks import LockRenewal

# A round is due four times in each lock period, and should start within the first quarter of that interval.
_RUNS_PER_PERIOD = 16
_MAX_LISTED_NAMES = 5
_RUNBOOK = "docs/runbooks/ransomware.md"


@dataclass(slots=True)
class _Progress:
    """What this process has done in one repository. It is not stored, because an intruder could forge it."""

    repository_id: str
    # The round that has begun and not finished.
    renewal: LockRenewal | None = None
    # The expiry that the last finished round has set, in Unix milliseconds.
    renewed_until_ms: int = 0
    # The replaced objects that were reported in the current round.
    reported_names: set[str] = field(default_factory=set)


class LockRenewer:
    """Runs one work item for each repository with locks. `monitor` knows which snapshots have disappeared."""

    def __init__(self, context: UpkeepContext, queue: WorkQueue, monitor: RepositoryMonitor) -> None:
        self._context = context
        self._queue = queue
        self._monitor = monitor
        # By repository address.
        self._progress: dict[str, _Progress] = {}

    def plan(self, _policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield a work item for each repository that must have locks."""
        for location in set(self._context.repositories.configured.values()):
            protection = self._context.repositories.get(location).expected_protection
            if protection.lock_days:
                period_ms = compute_lock_period_ms(protection.lock_days) // _RUNS_PER_PERIOD
                period_ms = min(period_ms, int(1000 * CHECK_INTERVAL_S))
                key = WorkKey(WorkKind.RENEW_LOCKS, location)
                run = partial(self._maintain_locks, location)
                yield WorkItem(key, run, protection, period_ms, RunRetry(max_ms=period_ms))

    async def _maintain_locks(self, location: str) -> None:
        handle = self._context.repositories.get(location)
        try:
            repository = await handle.run(lambda opened: opened)
        except RepositoryMissing:
            # The first backup or copy may not have created it yet. Otherwise, a health rule reports the loss.
            raise WorkPostponed from None
        if repository.locking is None:
            return
        progress = self._progress.get(location)
        if progress is None or progress.repository_id != repository.id:
            progress = _Progress(repository.id)
            self._progress[location] = progress

        until_ms = compute_lock_end_ms(self._context.clock(), repository.locking.days)
        if until_ms > progress.renewed_until_ms:
            await self._renew_locks(handle, repository, progress, until_ms)

    async def _renew_locks(
        self, handle: RepositoryHandle, repository: Repository, progress: _Progress, until_ms: int
    ) -> None:
        """Start or continue the round that extends the locks to `until_ms`, and report the replaced objects."""
        # Imported lazily, because the S3 library is slow to load.
        from quiesce_core.repository.maintenance.locks import LockRenewal

        if progress.renewal is None or progress.renewal.until_ms != until_ms:
            progress.renewal = LockRenewal(until_ms, resumes=not progress.renewed_until_ms)
            progress.reported_names.clear()
        renewal = progress.renewal
        with postpone_on_error():
            missing_ids = (await self._monitor.load_inventories())[handle.name].missing
        try:
            await handle.run_blocking(partial(renewal.run, repository, missing_ids=missing_ids), may_stop=True)
        finally:
            if new_names := renewal.replaced_names - progress.reported_names:
                progress.reported_names |= new_names
                self._context.incidents.report(_build_replacement_incident(handle.name, new_names))
        progress.renewal = None
        progress.renewed_until_ms = until_ms
        self._queue.request(WorkKind.CHECK, handle.location)


def _build_replacement_incident(repository: str, names: Collection[str]) -> Incident:
    return Incident(
        f"repository/{repository}",
        f"Other content has replaced {format_amount(len(names), 'locked objects')} in repository {repository}.",
        f"Find out who overwrote them. Only the locks of the original versions are renewed. See {_RUNBOOK}",
        detail=f"Replaced: {_list_names(names)}.",
    )


def _list_names(names: Collection[str]) -> str:
    text = ", ".join(sorted(names)[:_MAX_LISTED_NAMES])
    if len(names) > _MAX_LISTED_NAMES:
        text += f" and {len(names) - _MAX_LISTED_NAMES} more"
    return text
