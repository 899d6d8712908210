"""Copies the snapshots of policies to their other repositories, beside the backups.

The repositories show which snapshots are missing. So after a crash, the next coordinator continues where the copy
ended. A policy only stores up to which snapshot everything is copied.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import replace

import msgspec
import structlog

from coordinator.policies.policies import BackupPolicy, CopyState, RunKind
from coordinator.policies.scheduler import PolicyStore, run_periodically
from coordinator.repositories.access import (
    Lane,
    Repositories,
)
from coordinator.repositories.lineage import LineageChecker
from coordinator.repositories.threads import stop_on_exit
from coordinator.upkeep.pruner import SnapshotOwner
from quiesce.errors import (
    DamagedObject,
    QuiesceError,
    SnapshotBeingRemoved,
    SnapshotExists,
    UnknownPolicy,
    UnknownRepository,
    UnknownSnapshot,
)
from quiesce.text import format_amount
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository
from quiesce_core.repository.copying import copy_snapshot
from quiesce_core.repository.removal import copy_pins

log = structlog.get_logger("copies")

CHECK_INTERVAL_S = 60.0


def find_uncopied_snapshots(
    source: Repository, target: Repository, owner: SnapshotOwner, copied_index: int, log_indexes: dict[str, int]
) -> list[str]:
    """Return the ids of the snapshots that must be copied, the newest first.

    Args:
        source: the repository of the backups.
        target: the repository of the copies.
        owner: the policy.
        copied_index: snapshots up to this log index are copied already, or were deleted in the target since.
        log_indexes: the log indexes of snapshots, so that several calls read each manifest once. 0: it is not of this
            policy.
    """
    absent_ids = source.list_snapshot_ids() - target.list_snapshot_ids()
    for snapshot_id in absent_ids - log_indexes.keys():
        log_indexes[snapshot_id] = 0
        # Checks of the source find damaged manifests. It is unknown whose snapshots they are.
        with contextlib.suppress(DamagedObject, UnknownSnapshot):
            manifest = source.read_manifest(snapshot_id)
            if owner.owns_snapshot(manifest):
                log_indexes[snapshot_id] = manifest.log_position.index
    return sorted(
        (absent_id for absent_id in absent_ids if log_indexes[absent_id] > copied_index),
        key=lambda absent_id: log_indexes[absent_id],
        reverse=True,
    )


class Copier:
    """Copies the snapshots of policies after each backup. A failure does not affect the backup, and is tried again.

    Args:
        repositories: what the cluster remembers about its repositories.
        policies: the policies of the cluster.
        cluster_id: returns the cluster's id, or None before the cluster was reached.
        lineage_checker: says whether the cluster may add snapshots to a repository.
        clock: returns Unix milliseconds.
        locate: returns the address of a repository that a policy names.
        rate_limit: the maximum bytes per second of all copies together; 0: no limit.
    """

    def __init__(
        self,
        *,
        repositories: Repositories,
        policies: PolicyStore,
        cluster_id: Callable[[], str | None],
        lineage_checker: LineageChecker,
        clock: Callable[[], int],
        locate: Callable[[str], str],
        rate_limit: int = 0,
    ) -> None:
        self._policies = policies
        self._cluster_id = cluster_id
        self._lineage_checker = lineage_checker
        self._clock = clock
        self._locate = locate
        self.throttle = Throttle(rate_limit)
        self._repositories = repositories
        # One copy at a time for each source and target, so that a site that hangs does not delay the others.
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        # When to try again after a failure, by policy and repository.
        self._retry_at_ms: dict[tuple[str, str], int] = {}
        self._wake_event = asyncio.Event()

    def wake(self) -> None:
        """Check all policies now: a backup has succeeded."""
        self._wake_event.set()

    def reset_backoff(self) -> None:
        """End the pauses after failures: their cause may be gone."""
        self._retry_at_ms.clear()
        self.wake()

    async def run(self, ready: asyncio.Event) -> None:
        """Copy what is missing, until cancelled."""
        await ready.wait()
        try:
            await run_periodically(
                self.start_due_copies, self._wake_event, retry_s=CHECK_INTERVAL_S, on_error=_log_check_failure
            )
        finally:
            for task in self._tasks.values():
                task.cancel()

    async def start_due_copies(self) -> float:
        """Start the copies that are due. Return the seconds until the next check.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        wait_ms, due = int(CHECK_INTERVAL_S * 1000), list[tuple[int, str, str, str]]()
        for policy in [entry.value for entry in await self._policies.list_policies()]:
            source, *targets = policy.spec.repository_names
            for repository in targets:
                if policy.paused or not (policy.is_copy_behind(repository) or self._is_replaced(policy, repository)):
                    continue
                pause_ms = self._retry_at_ms.get((policy.spec.name, repository), 0) - self._clock()
                if pause_ms > 0:
                    wait_ms = min(wait_ms, pause_ms)
                else:
                    due.append(
                        (policy.get_copy_state(repository).last_success_ms, policy.spec.name, source, repository)
                    )
        # The policy that has waited for the longest time comes first.
        for _, name, source, repository in sorted(due):
            if (source, repository) not in self._tasks:
                self._tasks[source, repository] = asyncio.create_task(self._copy_and_record(name, source, repository))
        return wait_ms / 1000

    def _is_replaced(self, policy: BackupPolicy, repository: str) -> bool:
        """Return whether the cluster knows another repository under this name than the one that got the copies."""
        try:
            return policy.get_copy_state(repository).is_for_other_repository(
                self._repositories.get(self._locate(repository), Lane.UPKEEP).expected_protection.id
            )
        except UnknownRepository:
            return False

    async def _copy_and_record(self, policy_name: str, source: str, repository: str) -> None:
        """Copy all missing snapshots of a policy to one repository, and store the result in the policy."""
        target_name = repository or DEFAULT_REPOSITORY
        try:
            try:
                policy = (await self._policies.find_policy(policy_name)).value
                state, count = await self._copy_missing_snapshots(policy, repository)
            except UnknownPolicy:
                return
            except Exception as error:  # noqa: BLE001 — no error of a copy may end the coordinator, which makes backups
                reason = error.message() if isinstance(error, QuiesceError) else repr(error)
                log.warning("copy of snapshots failed", policy=policy_name, to=target_name, error=reason)
                entry = await self._policies.update_policy(
                    policy_name, lambda current: record_copy_failure(current, repository, reason, self._clock())
                )
                failures = entry.value.get_copy_state(repository).failures
                pause_ms = entry.value.get_schedule(RunKind.BACKUP).retry.compute_backoff_ms(failures)
                self._retry_at_ms[policy_name, repository] = self._clock() + pause_ms
            else:
                await self._policies.update_policy(
                    policy_name, lambda current: record_copy_success(current, state, count)
                )
        except QuiesceError as error:
            # The result cannot be stored now. The next check finds that nothing is missing, or copies the rest.
            log.warning(
                "the result of a copy is not recorded", policy=policy_name, to=target_name, error=error.message()
            )
            self._retry_at_ms[policy_name, repository] = self._clock() + int(CHECK_INTERVAL_S * 1000)
        finally:
            del self._tasks[source, repository]
            self.wake()

    async def _copy_missing_snapshots(self, policy: BackupPolicy, repository: str) -> tuple[CopyState, int]:
        """Return the new state, and the number of copied snapshots.

        Raises:
            DamagedObject, SnapshotExists: a snapshot cannot be copied. All others are.
            LineageConflict: the target has snapshots of this name from another lineage.
            QuiesceError: a repository cannot be used.
        """
        state = policy.get_copy_state(repository)
        source, target = self._locate(policy.spec.repository_names[0]), self._locate(repository)
        handle, original = self._repositories.get(target, Lane.UPKEEP), self._repositories.get(source, Lane.UPKEEP)
        await handle.check_copy_target(original, is_first_copy=not state.snapshot_id)
        target_protection = handle.expected_protection
        if state.is_for_other_repository(target_protection.id):
            state = CopyState(repository)
        await self._lineage_checker.check_lineage_conflicts(self._repositories.get(target, Lane.UPKEEP))
        # Snapshots that were handed over are not copied: their log indexes are those of another log.
        decisions = msgspec.structs.replace(await self._lineage_checker.load_decisions(), handed_over={})
        owner = SnapshotOwner(self._cluster_id() or "", policy.spec.name, policy.spec.rules, decisions)
        errors, log_indexes, count = dict[str, QuiesceError](), dict[str, int](), 0

        def copy_next_snapshot(source_repository: Repository, target_repository: Repository) -> tuple[str, int]:
            """Copy the newest missing snapshot, and return its id. If none is missing, return the newest log index."""
            for snapshot_id in find_uncopied_snapshots(
                source_repository, target_repository, owner, state.index, log_indexes
            ):
                if snapshot_id in errors:
                    continue
                try:
                    copy_snapshot(
                        source_repository,
                        target_repository,
                        source_repository.read_manifest(snapshot_id),
                        check_stopped,
                        self.throttle,
                    )
                except (DamagedObject, SnapshotExists) as error:
                    errors[snapshot_id] = error
                except (UnknownSnapshot, SnapshotBeingRemoved):
                    # Retention has just deleted it.
                    continue
                else:
                    return snapshot_id, 0
            copy_pins(source_repository, target_repository, self._clock())
            with contextlib.suppress(UnknownSnapshot):
                return "", source_repository.read_manifest(policy.last_snapshot_id).log_position.index
            return "", state.index

        with stop_on_exit() as check_stopped:
            # List again after each snapshot: if a backup has succeeded in the meantime, its snapshot is the next one.
            while (result := await handle.run_copy(original, copy_next_snapshot))[0]:
                count += 1
                log.info("snapshot copied", policy=policy.spec.name, snapshot=result[0], to=target)
        for error in errors.values():
            raise error
        new_state = CopyState(
            repository, policy.last_snapshot_id, result[1], self._clock(), repository_id=target_protection.id
        )
        return new_state, count


def record_copy_success(policy: BackupPolicy, state: CopyState, count: int) -> BackupPolicy:
    """Return the policy after `count` snapshots were copied, and none is missing."""
    # The retention rules were applied when the backup ended. Now they must be applied to the copies.
    policy = replace(policy.with_copy_state(state), retained_ms=0 if count else policy.retained_ms)
    target_name = state.repository or DEFAULT_REPOSITORY
    return (
        policy.with_event(state.last_success_ms, f"{format_amount(count, 'snapshots')} copied to {target_name}")
        if count
        else policy
    )


def record_copy_failure(policy: BackupPolicy, repository: str, reason: str, now_ms: int) -> BackupPolicy:
    """Return the policy after a failed copy."""
    before = policy.get_copy_state(repository)
    state = replace(before, failures=before.failures + 1, last_error=reason)
    return policy.with_copy_state(state).with_event(
        now_ms, f"the copy to {repository or DEFAULT_REPOSITORY} failed: {reason}"
    )


def _log_check_failure(error: QuiesceError) -> None:
    log.warning("copies cannot be made", error=error.message())
