"""Copies each policy's snapshots and change files to its other repositories, independently of the backups.

The copier finds out what is missing by comparing the repositories, so the next coordinator can resume after a crash.
The policy only records up to which snapshot everything was copied. The copier asks the cluster, not the repository,
whether there are new changes, so an idle cluster causes few repository requests.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import msgspec
import structlog

from quiesce.errors import (
    ArchiveDiverged,
    DamagedObject,
    QuiesceError,
    RepositoryUnusable,
    SnapshotBeingRemoved,
    UnknownRepository,
    UnknownSnapshot,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount
from quiesce_coordinator.cluster_state.change_log import fetch_change_log, has_diverged
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState, RunKind
from quiesce_coordinator.upkeep.archive_state import ArchiveStateStore
from quiesce_coordinator.upkeep.pruner import SnapshotOwner
from quiesce_coordinator.upkeep.queue import ARCHIVING_ROLES, UpkeepContext, WorkItem, postpone_on_error
from quiesce_coordinator.upkeep.repository_monitor import RepositoryMonitor
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.copying import SNAPSHOT_ERRORS, copy_snapshot
from quiesce_core.repository.name_uses import copy_name_uses
from quiesce_core.repository.removal import copy_pins

log = structlog.get_logger("copies")

CHANGE_COPY_INTERVAL_MS = 10_000
# Empty change files are copied less often. They are still needed, or a standby would think that the primary is down.
IDLE_COPY_INTERVAL_MS = 120_000
# Retry more often than the backup backoff allows, because a standby may be waiting for the change files.
CHANGE_COPY_PROBE_MS = 5_000
_EXPEDITED_INTERVAL_MS = 500
_EXPEDITED_FOR_MS = 60_000
_FORK_DETAIL = (
    "its last change files were not copied before the policy changed its first repository, so its archive cannot be "
    "continued. Backups to the first repository continue. To copy changes again, start a new timeline with "
    "`quiesce snapshots accept-loss`"
)


class _CopyStep(NamedTuple):
    """The result of trying to copy the next snapshot."""

    # The snapshot that was copied. Empty if none was left.
    snapshot_id: str = ""
    # Set if none was left: the log index up to which all snapshots are now copied.
    copied_index: int = 0


class _LastChangeCopy(NamedTuple):
    """The last successful copy of change files to a target, and the inputs that its work item had."""

    inputs: object
    position: ChangePosition
    time_ms: int


def find_uncopied_snapshots(
    source: Repository, target: Repository, owner: SnapshotOwner, copied_index: int, log_indexes: dict[str, int]
) -> list[str]:
    """Return the ids of a policy's snapshots that still need to be copied, newest first.

    Args:
        source: the repository that the backups are written to.
        target: the repository that receives the copies.
        owner: selects the policy's snapshots.
        copied_index: snapshots up to this log index are skipped. They were already copied, although the target may
            have deleted them since.
        log_indexes: a cache of log indexes by snapshot id, updated in place so that each manifest is read only once.
            Snapshots that do not belong to the policy get the index 0.
    """
    absent_ids = source.list_snapshot_ids() - target.list_snapshot_ids()
    for snapshot_id in absent_ids - log_indexes.keys():
        log_indexes[snapshot_id] = 0
        # The owner of a damaged manifest is unknown. The source's repository check reports the damage.
        with contextlib.suppress(DamagedObject, UnknownSnapshot):
            manifest = source.read_manifest(snapshot_id)
            if owner.owns_snapshot(manifest):
                log_indexes[snapshot_id] = manifest.log_position.index

    uncopied_ids = [snapshot_id for snapshot_id in absent_ids if log_indexes[snapshot_id] > copied_index]
    return sorted(uncopied_ids, key=lambda snapshot_id: log_indexes[snapshot_id], reverse=True)


class Copier:
    """Plans and runs the copies. A failed copy does not affect backups.

    `throttle` limits the combined bandwidth. `monitor` is told about each copied snapshot and change file.
    """

    def __init__(self, context: UpkeepContext, throttle: Throttle, monitor: RepositoryMonitor) -> None:
        self._context = context
        self._throttle = throttle
        self._monitor = monitor
        # Policies with the same source and target take turns.
        self._route_locks = defaultdict[tuple[str, str], asyncio.Lock](asyncio.Lock)
        # Keyed by the target's name.
        self._last_change_copies: dict[str, _LastChangeCopy] = {}
        # The position and the time of the last `expedite` call.
        self._expedited_position = ChangePosition(0)
        self._expedited_ms = 0

    def expedite(self, position: ChangePosition) -> None:
        """Copy changes up to `position` as soon as they are archived, because a switchover is waiting for them."""
        self._expedited_position = position
        self._expedited_ms = self._context.clock()
        self._context.policies.changed.notify()

    def _is_expedited(self) -> bool:
        return 0 <= self._context.clock() - self._expedited_ms < _EXPEDITED_FOR_MS

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield work items that copy snapshots and change files, for each target of each active policy.

        The work queue runs an item immediately when its `inputs` differ from the previous plan. The values are only
        compared, so each tuple below is a list of triggers:

        * Snapshots are copied after a new backup, or when the target repository was replaced.
        * Change files are copied after a new backup, a snapshot copy, a new timeline, or a switchover's request to
          expedite the copy. They are also copied every `period_ms`, and retried every `probe_ms` despite any backoff.

        Since a backup triggers both, an operator can end the backoff after a repair by running one.
        """
        for policy in policies:
            if policy.paused:
                continue
            for target in policy.spec.copy_to:
                build_item = partial(
                    WorkItem,
                    retry=policy.get_schedule(RunKind.BACKUP).retry,
                    title=f"the copy to {target}",
                    roles=ARCHIVING_ROLES,
                    source=policy.spec.repository,
                )
                name = policy.spec.name
                state = policy.get_copy_state(target)
                inputs: object = policy.last_snapshot_id, self._is_replaced(state)
                run = partial(self._copy_snapshots, policy, target)
                yield build_item(WorkKey(WorkKind.COPY_SNAPSHOTS, target, name), run, inputs)

                # Change files must wait for the first snapshot copy, which creates the target and checks its
                # protection and lineage.
                if policy.spec.continuous_ms and state.snapshot_id:
                    inputs = policy.last_snapshot_id, state, decisions.timeline, self._expedited_ms
                    run = partial(self._copy_changes, policy, target, inputs)
                    key = WorkKey(WorkKind.COPY_CHANGES, target, name)
                    period_ms = _EXPEDITED_INTERVAL_MS if self._is_expedited() else CHANGE_COPY_INTERVAL_MS
                    yield build_item(key, run, inputs, period_ms, probe_ms=CHANGE_COPY_PROBE_MS)

    def _is_replaced(self, state: CopyState) -> bool:
        """Return whether the target's name now refers to a different repository than the one that got the copies."""
        try:
            return state.is_for_other_repository(
                self._context.repositories.get(state.repository).expected_protection.id
            )
        except QuiesceError as error:
            if not isinstance(error, UnknownRepository):
                raise
            return False

    async def _copy_snapshots(self, policy: BackupPolicy, target: str) -> None:
        """Copy a policy's missing snapshots to one repository, and record the progress in the policy."""
        if not policy.is_copy_behind(target) and not self._is_replaced(policy.get_copy_state(target)):
            return
        async with self._route_locks[policy.spec.repository, target]:
            with postpone_on_error():
                policy = (await self._context.policies.find_policy(policy.spec.name)).value
            state, count = await self._copy_missing_snapshots(policy, target)

        def record_copy(current: BackupPolicy) -> BackupPolicy:
            if count:
                event = f"{format_amount(count, 'snapshots')} copied to {target}"
                current = current.with_event(state.last_success_ms, event)
            return current.with_copy_state(state)

        with postpone_on_error():
            await self._context.policies.update_policy(policy.spec.name, record_copy)

    async def _copy_missing_snapshots(self, policy: BackupPolicy, repository: str) -> tuple[CopyState, int]:
        """Validate the target `repository`, then copy the policy's missing snapshots (newest first) and the pins.

        The policy's copy state records the log index up to which snapshots were copied (`index`). Those snapshots are
        not copied again, even if retention has deleted them from the target. The index therefore advances only if no
        snapshot failed.

        Returns:
            The policy's new copy state for this target, and the number of snapshots copied.

        Raises:
            DamagedObject, ObjectNotCopied, SnapshotExists: one snapshot failed. Raised after copying all the others.
            LineageConflict: the target contains snapshots with this cluster name but a different history.
            QuiesceError: a repository cannot be used.
        """
        context = self._context
        state = policy.get_copy_state(repository)
        source = context.repositories.get(policy.spec.repository)
        target = context.repositories.get(repository)
        await target.check_copy_target(source, is_first_copy=not state.snapshot_id)
        target_id = target.expected_protection.id
        if state.is_for_other_repository(target_id):
            # The target was replaced, so copy everything again.
            state = CopyState(repository)
        await context.lineage_checker.check_lineage_conflicts(target)

        # `owner` selects the policy's snapshots. Clearing `handed_over` excludes any adopted from other clusters,
        # because their log indexes refer to a different log.
        decisions = msgspec.structs.replace(await context.lineage_checker.load_decisions(), handed_over={})
        owner = SnapshotOwner(context.client.cluster_id or "", policy.spec, decisions)
        errors = dict[str, QuiesceError]()
        log_index_cache = dict[str, int]()

        def copy_next_snapshot(original: Repository, copy: Repository) -> _CopyStep:
            """Copy the newest snapshot that `copy` still needs from `original`, and return its id.

            The caller repeats this until the result has no id. That last call copies the pins, and returns the log
            index up to which snapshots are now copied. A snapshot that fails is recorded in `errors` for the caller
            to raise, and later calls skip it, so that it does not block the others.
            """
            for snapshot_id in find_uncopied_snapshots(original, copy, owner, state.index, log_index_cache):
                if snapshot_id in errors:
                    continue
                try:
                    copy_snapshot(original, copy, original.read_manifest(snapshot_id), throttle=self._throttle)
                except QuiesceError as error:
                    if isinstance(error, UnknownSnapshot | SnapshotBeingRemoved):
                        # Retention has just deleted it.
                        continue
                    if not isinstance(error, SNAPSHOT_ERRORS):
                        raise
                    log.warning("snapshot not copied", snapshot=snapshot_id, to=target.location, error=error.message())
                    errors[snapshot_id] = error
                else:
                    return _CopyStep(snapshot_id=snapshot_id)

            copy_pins(original, copy, context.clock())
            with contextlib.suppress(UnknownSnapshot):
                return _CopyStep(copied_index=original.read_manifest(policy.last_snapshot_id).log_position.index)
            # The policy's last snapshot is not in the source, so keep the index from the previous copy.
            return _CopyStep(copied_index=state.index)

        count = 0
        # Each step lists the snapshots again, so that a backup that finished in the meantime is copied next.
        step = await target.run_copy(source, copy_next_snapshot)
        while step.snapshot_id:
            count += 1
            log.info("snapshot copied", policy=policy.spec.name, snapshot=step.snapshot_id, to=target.location)
            self._monitor.add_copy(target.location, step.snapshot_id)
            step = await target.run_copy(source, copy_next_snapshot)
        if not state.snapshot_id:
            # Later names arrive with their snapshot or change file, or through the repository checks.
            await target.run_copy(source, copy_name_uses)
        if errors:
            raise next(iter(errors.values()))
        return CopyState(repository, policy.last_snapshot_id, step.copied_index, context.clock(), target_id), count

    async def _needs_change_copy(self, policy: BackupPolicy, repository: str, inputs: object) -> bool:
        """Return whether a target may be missing change files, without making any repository request.

        A copy is unnecessary if a recent one had the same work item `inputs`, and reached the required position.
        """
        with postpone_on_error():
            change_log = await fetch_change_log(self._context.client)
        archived = ChangePosition.from_message(change_log.archived)
        last_change = ChangePosition.from_message(change_log.last)
        last_snapshot = ChangePosition(policy.get_copy_state(repository).index)
        # The target should reach the last change and its last snapshot, as far as those positions are archived.
        required = min(archived, max(last_change, last_snapshot))
        if self._is_expedited():
            # A switchover is waiting, and the archived position in the cluster lags by a few seconds.
            required = max(required, self._expedited_position)

        last_copy = self._last_change_copies.get(repository)
        if last_copy is None or last_copy.inputs != inputs or last_copy.position < required:
            return True
        is_recent = 0 <= self._context.clock() - last_copy.time_ms < IDLE_COPY_INTERVAL_MS
        return not is_recent

    async def _copy_changes(self, policy: BackupPolicy, repository: str, inputs: object) -> None:
        """Copy the policy's new change files to the target `repository`, unless it is known to be up to date.

        `inputs` holds the work item's triggers, such as the last snapshot id. Each success is remembered with its
        `inputs` and the position it reached, so that later calls can skip the repository requests if nothing changed.

        If the two archives differ, that is recorded in the cluster. A rollback blocks further backups, a fork does not.
        """
        if not await self._needs_change_copy(policy, repository, inputs):
            return
        # Forget the last success. If this copy fails, the next attempt must not be skipped and count as a success.
        self._last_change_copies.pop(repository, None)

        context = self._context
        loop = asyncio.get_running_loop()
        source = context.repositories.get(policy.spec.repository)
        target = context.repositories.get(repository)
        timeline_id = await context.lineage_checker.fetch_timeline_id()

        def copy_new_files(original: Repository, opened: Repository) -> ChangePosition | None:
            copy = Archive(opened, timeline_id)
            copy.on_stored = lambda header: loop.call_soon_threadsafe(self._monitor.add_file, target.location, header)
            return copy_archive(Archive(original, timeline_id), copy, throttle=self._throttle).position

        try:
            reached = await target.run_copy(source, copy_new_files)
        except ArchiveDiverged:
            if await self._is_fork(target, timeline_id):
                await context.lineage_checker.record_fork(timeline_id)
                raise RepositoryUnusable(repository=target.location, detail=_FORK_DETAIL) from None
            # The source was rolled back together with the nodes, so only the target contains the lost writes.
            await context.lineage_checker.record_divergence(timeline_id, target.location)
            raise
        self._last_change_copies[repository] = _LastChangeCopy(inputs, reached or ChangePosition(0), context.clock())

    async def _is_fork(self, target: RepositoryHandle, timeline_id: str) -> bool:
        """Return whether a target's archive differs because the archiver moved on without its last files.

        In that case, all of its files were written before the archiver moved. The cluster may have been rolled back as
        well, so the files are also compared with the change log, as far as that still reaches.
        """
        client = self._context.client
        state = await ArchiveStateStore(client).load_state()
        archive = await target.run(partial(Archive, timeline_id=timeline_id))
        end = await target.run_blocking(archive.read_end)
        if state is None or end is None or end.written_ms > state.since_ms:
            return False
        change_log = await fetch_change_log(client)
        # The archived position refers to the first repository, so it proves nothing about the target.
        change_log.ClearField("archived")
        return not await has_diverged(client, state.cluster_id, change_log, archive, end, target.run_blocking)
