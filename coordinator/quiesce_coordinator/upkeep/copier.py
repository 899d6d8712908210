"""Copies the snapshots and the change files of policies to their other repositories, beside the backups.

The repositories show what is missing. So after a crash, the next coordinator continues where the copy ended. A policy
only stores up to which snapshot everything is copied. The cluster says whether there are new changes, so an idle
cluster causes few requests.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec
import structlog

from quiesce import reasons
from quiesce.errors import ArchiveDiverged, DamagedObject, QuiesceError, UnknownSnapshot, is_error
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount
from quiesce_coordinator.cluster_state.change_log import fetch_change_log
from quiesce_coordinator.policies.policies import BackupPolicy, CopyState, RunKind
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.repositories.threads import stop_on_exit
from quiesce_coordinator.upkeep.pruner import SnapshotOwner
from quiesce_coordinator.upkeep.queue import ARCHIVING_ROLES, UpkeepContext, WorkItem, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.archive_format import ChangeFileHeader
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.copying import SNAPSHOT_ERRORS, copy_snapshot
from quiesce_core.repository.removal import copy_pins

log = structlog.get_logger("copies")

CHANGE_COPY_INTERVAL_MS = 10_000
# Files without changes only say that time has passed. But without them, the primary looks dead to a standby.
IDLE_COPY_INTERVAL_MS = 120_000
# A standby waits for the change files, so their copy cannot use the long pauses between failed backups.
CHANGE_COPY_PROBE_MS = 5_000
_EXPEDITED_INTERVAL_MS = 500
_EXPEDITED_FOR_MS = 60_000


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
    """Plans and makes the copies. A failure does not affect the backups.

    `throttle` limits all copies together. `add_file` gets the address of a repository, and the header of each change
    file that was copied to it.
    """

    def __init__(
        self, context: UpkeepContext, throttle: Throttle, add_file: Callable[[str, ChangeFileHeader], None]
    ) -> None:
        self._context = context
        self._throttle = throttle
        self._add_file = add_file
        # Policies with the same source and target take turns.
        self._route_locks = defaultdict[tuple[str, str], asyncio.Lock](asyncio.Lock)
        # By target: the inputs of the last successful copy of change files, its position, and its time.
        self._copied_changes: dict[str, tuple[object, ChangePosition, int]] = {}
        # The argument and the time of the last call of `expedite`.
        self._expedited_position = ChangePosition(0)
        self._expedited_ms = 0

    def expedite(self, position: ChangePosition) -> None:
        """Copy the changes up to a position as soon as they are archived, because a switchover waits for them."""
        self._expedited_position = position
        self._expedited_ms = self._context.clock()
        self._context.policies.changed.set()

    def _is_expedited(self) -> bool:
        return 0 <= self._context.clock() - self._expedited_ms < _EXPEDITED_FOR_MS

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the copies. Each backup ends their back-off, because an operator runs the policy after a repair."""
        for policy in (policy for policy in policies if not policy.paused):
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
                # The first copy of a snapshot creates the target, and checks its protection and its lineage.
                if policy.spec.continuous_ms and state.snapshot_id:
                    inputs = policy.last_snapshot_id, state, decisions.timeline, self._expedited_ms
                    run = partial(self._copy_changes, policy, target, inputs)
                    key = WorkKey(WorkKind.COPY_CHANGES, target, name)
                    period_ms = _EXPEDITED_INTERVAL_MS if self._is_expedited() else CHANGE_COPY_INTERVAL_MS
                    yield build_item(key, run, inputs, period_ms, probe_ms=CHANGE_COPY_PROBE_MS)

    def _is_replaced(self, state: CopyState) -> bool:
        """Return whether the cluster knows another repository under this name than the one that got the copies."""
        try:
            return state.is_for_other_repository(self._context.get_repository(state.repository).expected_protection.id)
        except QuiesceError as error:
            if not is_error(error, reasons.unknown_repository):
                raise
            return False

    async def _copy_snapshots(self, policy: BackupPolicy, target: str) -> None:
        """Copy all missing snapshots of a policy to one repository, and store in the policy how far it is."""
        if not policy.is_copy_behind(target) and not self._is_replaced(policy.get_copy_state(target)):
            return
        async with self._route_locks[policy.spec.repository, target]:
            with postpone_on_error():
                policy = (await self._context.policies.find_policy(policy.spec.name)).value
            state, count = await self._copy_missing_snapshots(policy, target)

        def record_copy(current: BackupPolicy) -> BackupPolicy:
            text = f"{format_amount(count, 'snapshots')} copied to {target}"
            return (current.with_event(state.last_success_ms, text) if count else current).with_copy_state(state)

        with postpone_on_error():
            await self._context.policies.update_policy(policy.spec.name, record_copy)

    async def _copy_missing_snapshots(self, policy: BackupPolicy, repository: str) -> tuple[CopyState, int]:
        """Return the new state, and the number of copied snapshots.

        Raises:
            DamagedObject, ObjectNotCopied, SnapshotExists: a snapshot cannot be copied. All others are.
            LineageConflict: the target has snapshots of this name from another lineage.
            QuiesceError: a repository cannot be used.
        """
        context = self._context
        state = policy.get_copy_state(repository)
        source = context.get_repository(policy.spec.repository)
        target = context.get_repository(repository)
        await target.check_copy_target(source, is_first_copy=not state.snapshot_id)
        if state.is_for_other_repository(target_id := target.expected_protection.id):
            state = CopyState(repository)
        await context.lineage_checker.check_lineage_conflicts(target)
        # Snapshots that were handed over are not copied: their log indexes are those of another log.
        decisions = msgspec.structs.replace(await context.lineage_checker.load_decisions(), handed_over={})
        owner = SnapshotOwner(context.client.cluster_id or "", policy.spec, decisions)
        errors = dict[str, QuiesceError]()
        log_indexes = dict[str, int]()
        count = 0

        def copy_next_snapshot(original: Repository, copy: Repository) -> tuple[str, int]:
            """Copy the newest missing snapshot, and return its id. If none is missing, return the newest log index."""
            for snapshot_id in find_uncopied_snapshots(original, copy, owner, state.index, log_indexes):
                if snapshot_id in errors:
                    continue
                try:
                    copy_snapshot(original, copy, original.read_manifest(snapshot_id), check_stopped, self._throttle)
                except QuiesceError as error:
                    if is_error(error, UnknownSnapshot, reasons.snapshot_being_removed):
                        # Retention has just deleted it.
                        continue
                    if not is_error(error, *SNAPSHOT_ERRORS):
                        raise
                    log.warning("snapshot not copied", snapshot=snapshot_id, to=target.location, error=error.message())
                    errors[snapshot_id] = error
                else:
                    return snapshot_id, 0
            copy_pins(original, copy, context.clock())
            with contextlib.suppress(UnknownSnapshot):
                return "", original.read_manifest(policy.last_snapshot_id).log_position.index
            return "", state.index

        with stop_on_exit() as check_stopped:
            # List again after each snapshot: if a backup has succeeded in the meantime, its snapshot is the next one.
            while (result := await target.run_copy(source, copy_next_snapshot))[0]:
                count += 1
                log.info("snapshot copied", policy=policy.spec.name, snapshot=result[0], to=target.location)
        for error in errors.values():
            raise error
        return CopyState(repository, policy.last_snapshot_id, result[1], context.clock(), target_id), count

    async def _copy_changes(self, policy: BackupPolicy, repository: str, inputs: object) -> None:
        """Copy all missing change files, if the target may lack any."""
        context = self._context
        loop = asyncio.get_running_loop()
        with postpone_on_error():
            change_log = await fetch_change_log(context.client)
        archived, last_change = map(ChangePosition.from_message, (change_log.archived, change_log.last))
        needed = min(archived, max(last_change, ChangePosition(policy.get_copy_state(repository).index)))
        if self._is_expedited():
            # The cluster learns the archived position some seconds late.
            needed = max(needed, self._expedited_position)
        last_inputs, position, copied_ms = self._copied_changes.get(repository, (None, needed, 0))
        if last_inputs == inputs and position >= needed and 0 <= context.clock() - copied_ms < IDLE_COPY_INTERVAL_MS:
            return
        # After a failure, only a real copy counts as a success.
        self._copied_changes.pop(repository, None)
        source = context.get_repository(policy.spec.repository)
        target = context.get_repository(repository)
        timeline_id = await context.lineage_checker.fetch_timeline_id()

        def copy_new_files(original: Repository, opened: Repository) -> ChangePosition | None:
            copy = Archive(opened, timeline_id)
            copy.on_stored = lambda header: loop.call_soon_threadsafe(self._add_file, target.location, header)
            return copy_archive(Archive(original, timeline_id), copy, check_stopped, self._throttle).position

        with stop_on_exit() as check_stopped:
            try:
                reached = await target.run_copy(source, copy_new_files)
            except ArchiveDiverged:
                # The first repository was set back with the nodes, so only the copy has the lost writes.
                await context.lineage_checker.record_divergence(timeline_id, target.location)
                raise
        self._copied_changes[repository] = inputs, reached or ChangePosition(0), context.clock()
