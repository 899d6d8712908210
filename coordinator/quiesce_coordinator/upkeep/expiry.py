"""Deletes the snapshots without a policy whose `keep_for` has ended. For those with a policy, see `pruner.py`.

The repository checks show which snapshots will expire, so a cluster without such snapshots makes no extra requests.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import structlog

from quiesce.errors import LastSnapshot, SnapshotPinned
from quiesce.text import format_time
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.upkeep.pruner import Pruner, SnapshotOwner
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem, postpone_on_error
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.removal import (
    RemovalContext,
    build_min_redundancy_check,
    read_pin_reasons,
    remove_snapshot,
)
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("retention")


async def explain_expiry(
    context: UpkeepContext, repository: RepositoryHandle, manifest: Manifest
) -> RetentionDecision | None:
    """Return the decision for a snapshot without a policy, or None if this cluster never lets it expire."""
    decisions = await context.lineage_checker.load_decisions()
    if not _may_expire(manifest, context, decisions):
        return None
    window_owner = await _load_window_owner(context, repository.location, decisions)
    return await repository.run(lambda opened: _decide_expiry(opened, manifest, window_owner, context.clock()))


async def _load_window_owner(context: UpkeepContext, location: str, decisions: LineageDecisions) -> SnapshotOwner:
    """Return the policy that promises a recovery window in a repository, or an owner without a window."""
    policy = find_continuous_policy(await context.policies.load_policies())
    spec = PolicySpec()
    if policy is not None and location in map(context.repositories.find_location, policy.repositories):
        spec = policy.spec
    return SnapshotOwner(context.client.cluster_id or "", spec, decisions)


def _is_needed_for_window(manifest: Manifest, window: RecoveryWindow, window_owner: SnapshotOwner) -> bool:
    """Return whether a part of the policy's recovery window can be restored only from this snapshot."""
    start = window_owner.find_window_starts(window).get(manifest.timeline_id)
    return start is not None and start <= manifest.log_position.index and bool(window.find_sole_base_end_ms(manifest))


def _may_expire(manifest: Manifest, context: UpkeepContext, decisions: LineageDecisions) -> bool:
    """Return whether a snapshot has a `keep_for` but no policy, and is the cluster's own or was handed over to it."""
    owner = SnapshotOwner(context.client.cluster_id or "", PolicySpec(), decisions)
    return bool(manifest.keep_for_ms) and owner.owns_snapshot(manifest)


def _decide_expiry(
    repository: Repository, manifest: Manifest, window_owner: SnapshotOwner, now_ms: int
) -> RetentionDecision:
    snapshot_id = manifest.snapshot_id
    pins = read_pin_reasons(repository, now_ms, snapshot_id)
    reasons = [f"pinned: {reason}" for reason in pins.values()]
    until = format_time(manifest.keep_until_ms)
    if now_ms < manifest.keep_until_ms:
        reasons.append(f"it expires at {until}")
    elif not reasons:
        state = RemovalContext(repository, snapshot_id, pins, deleting_ids={snapshot_id})
        if snapshot_id in state.window.damaged_ids:
            reasons.append("it is damaged, so it does not expire. Check it, then delete it manually")
        if _is_needed_for_window(manifest, state.window, window_owner):
            reasons.append("it has expired, but a part of the recovery window can be restored only from it")
        try:
            build_min_redundancy_check(repository)(state)
        except LastSnapshot:
            reasons.append("it has expired, but no other snapshot of its cluster contains its databases")
    return RetentionDecision(
        snapshot_id=snapshot_id,
        at_ms=manifest.log_position.time_ms,
        keep=bool(reasons),
        reasons=reasons or [f"it expired at {until}"],
    )


def _remove_if_expired(
    manifest: Manifest, window_owner: SnapshotOwner, now_ms: int, deleter: Deleter, repository: Repository
) -> bool:
    if _decide_expiry(repository, manifest, window_owner, now_ms).keep:
        return False
    # Another process may pin the snapshot, or delete its replacement, in the meantime.
    with deleter.defer_failure(), contextlib.suppress(LastSnapshot, SnapshotPinned):
        return remove_snapshot(repository, manifest.snapshot_id, build_min_redundancy_check(repository), now_ms=now_ms)
    return False


class Expirer:
    """Plans and runs the deletions. `check_is_leader` raises an error if another coordinator may have taken over."""

    def __init__(self, context: UpkeepContext, pruner: Pruner, check_is_leader: Callable[[], None]) -> None:
        self._context = context
        self._pruner = pruner
        self._check_is_leader = check_is_leader
        # By repository address: the snapshots that will expire, oldest first, and the number of readings so far.
        self._expiring: dict[str, list[Manifest]] = {}
        self._readings = Counter[str]()

    async def observe(
        self, window: RecoveryWindow, repository: RepositoryHandle, _policies: Sequence[BackupPolicy]
    ) -> None:
        """Take note of a reading of a repository."""
        self._expiring[repository.location] = [
            manifest for manifest in window.manifests if manifest.keep_for_ms and not manifest.policy
        ]
        self._readings[repository.location] += 1

    def plan(self, _policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield an item for each repository with expired snapshots."""
        now_ms = self._context.clock()
        for location, manifests in self._expiring.items():
            due = (manifest for manifest in manifests if manifest.keep_until_ms <= now_ms)
            if expired := [manifest for manifest in due if _may_expire(manifest, self._context, decisions)]:
                # A snapshot that had to stay is tried again after each reading, which follows each backup and unpin.
                inputs = len(expired), self._readings[location]
                yield WorkItem(WorkKey(WorkKind.RETENTION, location), partial(self._delete, location, expired), inputs)

    async def _delete(self, location: str, expired: Sequence[Manifest]) -> None:
        if await self._context.trial_guard.is_reserved(location):
            return
        repository = self._context.repositories.get(location)
        deleter = await repository.run(lambda opened: Deleter(opened.objects))
        has_deleted = False
        for manifest in expired:
            with postpone_on_error(), share_validation():
                now_ms = await self._pruner.read_retention_clock_ms()
                await self._context.repositories.known.load()
                decisions = await self._context.lineage_checker.load_decisions()
                window_owner = await _load_window_owner(self._context, location, decisions)
                self._check_is_leader()
            remove = partial(_remove_if_expired, manifest, window_owner, now_ms, deleter)
            if _may_expire(manifest, self._context, decisions) and await repository.run(remove):
                log.info("remove", snapshot=manifest.snapshot_id, repository=location, reason="it has expired")
                has_deleted = True
        if has_deleted:
            await self._pruner.collect_garbage(location)
        deleter.raise_failures()
