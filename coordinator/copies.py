"""Copies the snapshots of policies to their other repositories, beside the backups.

The repositories show which snapshots are missing. So after a crash, the next coordinator continues where the copy
ended. A policy only stores up to which snapshot everything is copied.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import threading
from collections.abc import Callable
from dataclasses import replace

import structlog

from coordinator.backup.histories import Histories, HistoryDecisions
from coordinator.known_repositories import KnownRepositories
from coordinator.repositories import RepositoryThreads, lost_repository
from coordinator.retention.keeper import SnapshotOwner
from coordinator.schedule.policies import BackupPolicy, CopyState, RunKind
from coordinator.schedule.scheduler import PolicyStore, keep_looking
from quiesce.errors import (
    DamagedObject,
    QuiesceError,
    RepositoryMissing,
    SnapshotBeingRemoved,
    SnapshotExists,
    UnknownPolicy,
    UnknownRepository,
    UnknownSnapshot,
)
from quiesce.paths import DEFAULT_REPOSITORY
from quiesce.repository import Repository, open_repository
from quiesce.repository.copying import copy_snapshot, open_copy_target
from quiesce.repository.protection import Protection
from quiesce.repository.removal import copy_pins
from quiesce.text import amount
from quiesce.throttle import Throttle

log = structlog.get_logger("copies")

LOOK_S = 60.0


class _Stopped(Exception):
    """Another coordinator leads now, or this one ends. Raised in the thread that copies."""


def missing(
    source: Repository, target: Repository, owner: SnapshotOwner, index: int, known: dict[str, int]
) -> list[str]:
    """Return the ids of the snapshots that must be copied, the newest first.

    Args:
        source: the repository of the backups.
        target: the repository of the copies.
        owner: the policy.
        index: snapshots up to this log index are copied already, or were deleted in the target since.
        known: the log indexes of snapshots, so that several calls read each manifest once. 0: it is not of this policy.
    """
    left = source.snapshot_ids() - target.snapshot_ids()
    for snapshot_id in left - known.keys():
        known[snapshot_id] = 0
        # Checks of the source find damaged manifests. It is unknown whose snapshots they are.
        with contextlib.suppress(DamagedObject, UnknownSnapshot):
            manifest = source.read_manifest(snapshot_id)
            if owner.owns(manifest):
                known[snapshot_id] = manifest.log_position.index
    return sorted((one for one in left if known[one] > index), key=lambda one: known[one], reverse=True)


class Copier:
    """Copies the snapshots of policies after each backup. A failure does not affect the backup, and is tried again.

    Args:
        known: what the cluster remembers about its repositories.
        policies: the policies of the cluster.
        cluster_id: returns the cluster's id, or None before the cluster was reached.
        histories: says whether the cluster may add snapshots to a repository.
        clock: returns Unix milliseconds.
        locate: returns the address of a repository that a policy names.
        rate_limit: the maximum bytes per second of all copies together; 0: no limit.
    """

    def __init__(
        self,
        *,
        known: KnownRepositories,
        policies: PolicyStore,
        cluster_id: Callable[[], str | None],
        histories: Histories,
        clock: Callable[[], int],
        locate: Callable[[str], str],
        rate_limit: int = 0,
    ) -> None:
        self._known = known
        self._policies = policies
        self._cluster_id = cluster_id
        self._histories = histories
        self._clock = clock
        self._locate = locate
        self._limit = Throttle(rate_limit)
        # A slow site must not take the threads of backups.
        self._threads = RepositoryThreads(known)
        # One copy at a time for each repository, so that a site that hangs does not delay the others.
        self._running: dict[str, asyncio.Task[None]] = {}
        # When to try again after a failure, by policy and repository.
        self._again_ms: dict[tuple[str, str], int] = {}
        self._awake = asyncio.Event()

    def wake(self) -> None:
        """Check all policies now: a backup has succeeded."""
        self._awake.set()

    def retry(self) -> None:
        """End the pauses after failures: their cause may be gone."""
        self._again_ms.clear()
        self.wake()

    async def run(self, ready: asyncio.Event) -> None:
        """Copy what is missing, until cancelled."""
        await ready.wait()
        try:
            await keep_looking(self.look, self._awake, again_s=LOOK_S, failed=_not_looked_at)
        finally:
            for task in self._running.values():
                task.cancel()

    async def look(self) -> float:
        """Start the copies that are due. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        wait_ms, due = int(LOOK_S * 1000), list[tuple[int, str, str]]()
        for policy in [entry.value for entry in await self._policies.by_name()]:
            for repository in policy.spec.places[1:]:
                if policy.paused or not (policy.behind(repository) or self._is_replaced(policy, repository)):
                    continue
                pause_ms = self._again_ms.get((policy.spec.name, repository), 0) - self._clock()
                if pause_ms > 0:
                    wait_ms = min(wait_ms, pause_ms)
                else:
                    due.append((policy.copy_state(repository).last_success_ms, policy.spec.name, repository))
        # The policy that has waited for the longest time comes first.
        for _, name, repository in sorted(due):
            if repository not in self._running:
                self._running[repository] = asyncio.create_task(self._copy(name, repository))
        return wait_ms / 1000

    def _is_replaced(self, policy: BackupPolicy, repository: str) -> bool:
        """Return whether the cluster knows another repository under this name than the one that got the copies."""
        try:
            return policy.copy_state(repository).is_for_other(self._known.expected(self._locate(repository)).id)
        except UnknownRepository:
            return False

    async def _copy(self, name: str, repository: str) -> None:
        """Copy all missing snapshots of a policy to one repository, and store the result in the policy."""
        shown = repository or DEFAULT_REPOSITORY
        try:
            try:
                policy = (await self._policies.find(name)).value
                done, count = await self._copy_missing(policy, repository)
            except UnknownPolicy:
                return
            except Exception as error:  # noqa: BLE001 — no error of a copy may end the coordinator, which makes backups
                why = error.message() if isinstance(error, QuiesceError) else repr(error)
                log.warning("copy of snapshots failed", policy=name, to=shown, error=why)
                changed = await self._policies.change(name, lambda now: failed(now, repository, why, self._clock()))
                failures = changed.value.copy_state(repository).failures
                pause_ms = changed.value.schedule(RunKind.BACKUP).retry.pause_ms(failures)
                self._again_ms[name, repository] = self._clock() + pause_ms
            else:
                await self._policies.change(name, lambda now: copied(now, done, count))
        except QuiesceError as error:
            # The result cannot be stored now. The next check finds that nothing is missing, or copies the rest.
            log.warning("the result of a copy is not recorded", policy=name, to=shown, error=error.message())
            self._again_ms[name, repository] = self._clock() + int(LOOK_S * 1000)
        finally:
            del self._running[repository]
            self.wake()

    async def _check_sites(self, source: str, target: str, *, first: bool) -> tuple[Protection, Protection]:
        """Check both repositories, and return their protection. The `first` copy to a new address creates the target.

        Raises:
            RepositoryUnusable: a repository is missing or has changed, or the target is less protected than the source.
        """
        await self._known.load()
        source_protection = await self._threads.use(source, lambda repository: repository.protection)
        expected = self._known.expected(target)
        lock_days = 0 if self._known.is_accepted(target) else source_protection.lock_days
        create = first and not expected.id
        remedy = f"let an administrator run `quiesce repository accept {shlex.quote(target)}`"

        def open_target() -> Protection:
            try:
                return open_copy_target(target, lock_days, create=create, remedy=remedy, expected=expected).protection
            except RepositoryMissing:
                if create:
                    raise
                minimum = expected._replace(lock_days=max(expected.lock_days, lock_days))
                raise lost_repository(target, minimum) from None

        await self._known.remember(target, await self._threads.run(target, open_target))
        return source_protection, self._known.expected(target)

    async def _copy_missing(self, policy: BackupPolicy, repository: str) -> tuple[CopyState, int]:
        """Return the new state, and the number of copied snapshots.

        Raises:
            DamagedObject, SnapshotExists: a snapshot cannot be copied. All others are.
            HistoryConflict: the target has snapshots of this name from another history.
            QuiesceError: a repository cannot be used.
        """
        state = policy.copy_state(repository)
        source, target = self._locate(policy.spec.places[0]), self._locate(repository)
        source_protection, target_protection = await self._check_sites(source, target, first=not state.snapshot_id)
        if state.is_for_other(target_protection.id):
            state = CopyState(repository)
        await self._histories.check(target, self._threads)
        # Snapshots that were handed over are not copied: their log indexes are those of another log.
        decisions = HistoryDecisions(abandoned_snapshots=(await self._histories.decisions()).abandoned_snapshots)
        owner = SnapshotOwner(self._cluster_id() or "", policy.spec.name, policy.spec.rules, decisions)
        stopped, errors, known, count = threading.Event(), dict[str, QuiesceError](), dict[str, int](), 0

        def progress(_done: int, _total: int) -> None:
            if stopped.is_set():
                raise _Stopped

        def copy_next() -> tuple[str, int]:
            """Copy the newest missing snapshot, and return its id. If none is missing, return the newest log index."""
            here = open_repository(source, expected=source_protection)
            there = open_repository(target, expected=target_protection)
            for snapshot_id in missing(here, there, owner, state.index, known):
                if snapshot_id in errors:
                    continue
                try:
                    copy_snapshot(here, there, here.read_manifest(snapshot_id), progress, self._limit)
                except (DamagedObject, SnapshotExists) as error:
                    errors[snapshot_id] = error
                except (UnknownSnapshot, SnapshotBeingRemoved):
                    # Retention has just deleted it.
                    continue
                else:
                    return snapshot_id, 0
            copy_pins(here, there, self._clock())
            with contextlib.suppress(UnknownSnapshot):
                return "", here.read_manifest(policy.last_snapshot_id).log_position.index
            return "", state.index

        try:
            # List again after each snapshot: if a backup has succeeded in the meantime, its snapshot is the next one.
            while (last := await self._threads.run(target, copy_next))[0]:
                count += 1
                log.info("snapshot copied", policy=policy.spec.name, snapshot=last[0], to=target)
        finally:
            stopped.set()
        for error in errors.values():
            raise error
        done = CopyState(
            repository, policy.last_snapshot_id, last[1], self._clock(), repository_id=target_protection.id
        )
        return done, count


def copied(policy: BackupPolicy, state: CopyState, count: int) -> BackupPolicy:
    """Return the policy after `count` snapshots were copied, and none is missing."""
    # The retention rules were applied when the backup ended. Now they must be applied to the copies.
    policy = replace(policy.with_copy_state(state), retained_ms=0 if count else policy.retained_ms)
    where = state.repository or DEFAULT_REPOSITORY
    return policy.noted(state.last_success_ms, f"{amount(count, 'snapshots')} copied to {where}") if count else policy


def failed(policy: BackupPolicy, repository: str, why: str, now_ms: int) -> BackupPolicy:
    """Return the policy after a failed copy."""
    before = policy.copy_state(repository)
    state = replace(before, failures=before.failures + 1, last_error=why)
    return policy.with_copy_state(state).noted(now_ms, f"the copy to {repository or DEFAULT_REPOSITORY} failed: {why}")


def _not_looked_at(error: QuiesceError) -> None:
    log.warning("copies cannot be made", error=error.message())
