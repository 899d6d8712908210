"""Applies the policies' retention rules and collects garbage, after each successful backup and once a day.

`scheduling/retention.py` decides which snapshots to keep. This module gathers its inputs and does the deleting. Each
step deletes one snapshot and is safe to repeat after a crash. No state is kept between steps, because the repository's
contents show what remains to be done.
"""

import asyncio
import contextlib
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import structlog

from quiesce.errors import (
    CoordinatorNotLeader,
    QuiesceError,
    RepositoryFull,
    RepositoryMissing,
    RepositoryUnusable,
    wrap_errors_after_change,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_exact_duration
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.retention_pb2 import ApplyRetentionResponse, RetentionDecision
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind, list_copy_routes
from quiesce_coordinator.scheduling.retention import RetentionCandidate, keeps_all, plan_retention
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem, postpone_on_error
from quiesce_coordinator.upkeep.record_loss import LossDetector
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.archive_format import get_group
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.maintenance.archive_upkeep import (
    delete_orphaned_archives,
    find_first_needed_group,
    prune_archive,
)
from quiesce_core.repository.maintenance.garbage import CollectionResult, collect_garbage
from quiesce_core.repository.maintenance.summary import read_verified_times
from quiesce_core.repository.name_uses import record_restore_points
from quiesce_core.repository.removal import (
    RemovalContext,
    build_min_redundancy_check,
    copy_pins,
    read_pin_reasons,
    remove_snapshot,
)
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.server.calls import get_caller_timeout_s
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("retention")
# In a preview, the placeholder id of the snapshot that the next backup will create.
_UPCOMING_SNAPSHOT_ID = ""


@dataclass(frozen=True, slots=True)
class SnapshotOwner:
    """Identifies the snapshots that belong to one policy of one cluster.

    The policy's rules do not apply to other snapshots in the repository, unless an operator handed them over.
    """

    cluster_id: str
    spec: PolicySpec
    decisions: LineageDecisions = field(default_factory=LineageDecisions)

    def owns_snapshot(self, manifest: Manifest) -> bool:
        """Return whether this policy created the snapshot, in this cluster or in a cluster that handed it over."""
        if not self._is_of_policy(manifest):
            return False
        handed_over = manifest.log_position.index <= self.decisions.handed_over.get(manifest.cluster_id, -1)
        return manifest.timeline_id == self.timeline_id or handed_over

    def _is_of_policy(self, manifest: Manifest) -> bool:
        return manifest.policy == self.spec.name and manifest.snapshot_id not in self.decisions.abandoned_snapshots

    @property
    def timeline_id(self) -> str:
        """The cluster's current timeline. Retention ignores earlier timelines, so they stay restorable."""
        return self.decisions.get_timeline_id(self.cluster_id)

    def build_loss_detector(self, repository: Repository, manifests: Sequence[Manifest], now_ms: int) -> LossDetector:
        """Return a detector for the policy's snapshots among `manifests`, which must be ordered oldest first."""
        candidates = list(filter(self._is_of_policy, manifests))
        others = [manifest for manifest in candidates if manifest.cluster_id != self.cluster_id]
        adopted = list(filter(self.owns_snapshot, others))
        # Earlier timelines count too. A rollback abandons the snapshots that it undoes, so the remaining ones are
        # earlier states of the current data.
        own = [manifest for manifest in candidates if manifest.cluster_id == self.cluster_id]
        # Unlike the time, the log index never goes backwards.
        own.sort(key=lambda manifest: manifest.log_position.index)
        return LossDetector(repository, self.spec, [*adopted, *own], now_ms)

    def find_window_starts(self, window: RecoveryWindow) -> dict[str, int]:
        """Return the first log index that the policy's recovery window needs, by timeline id."""
        if not self.spec.continuous_ms:
            return {}
        handed_over = self.decisions.handed_over
        adopted_ids = sorted(handed_over, key=lambda cluster_id: handed_over[cluster_id], reverse=True)
        timeline_ids = [self.timeline_id, *(timeline.id for timeline in window.list_timelines(*adopted_ids))]
        return window.find_retention_starts(timeline_ids, self.spec.continuous_ms, self.owns_snapshot)


@dataclass(frozen=True, slots=True)
class CopyConstraints:
    """Extra reasons to keep snapshots in one repository, which come from other repositories and from lost records."""

    # In the policy's first repository: the log index up to which snapshots were copied, by target name.
    copied_indexes: Mapping[str, int] = field(default_factory=dict)
    # The snapshots that must be pinned because of a loss of records, and in a copy target also the pins of the first
    # repository. Maps each snapshot id to the reason for its pin.
    pins: Mapping[str, str] = field(default_factory=dict)

    def find_pending_copies(self, manifest: Manifest) -> tuple[str, ...]:
        """Return the names of the repositories that the snapshot has not been copied to yet."""
        return tuple(name for name, index in self.copied_indexes.items() if index < manifest.log_position.index)


def _load_loss_detector(repository: Repository, owner: SnapshotOwner, now_ms: int) -> LossDetector:
    # Unreadable manifests are skipped. Retention never deletes their snapshots.
    return owner.build_loss_detector(repository, repository.list_snapshots(lambda _: None), now_ms)


class StillRetained(Exception):
    """A snapshot that was planned for deletion must now be kept, because other snapshots have disappeared."""


def plan_repository_retention(
    repository: Repository,
    owner: SnapshotOwner,
    constraints: CopyConstraints,
    now_ms: int,
    upcoming: RetentionCandidate | None = None,
) -> list[RetentionDecision]:
    """Decide which of a policy's snapshots to keep, newest first. `upcoming` adds a future snapshot for previews."""
    # Skip unreadable manifests. Their snapshots may belong to another policy.
    window = compute_window(repository)
    pins = read_pin_reasons(repository, now_ms)
    return _plan_from_manifests(window, owner, constraints, window.manifests, pins, now_ms, upcoming)


def _plan_from_manifests(
    window: RecoveryWindow,
    owner: SnapshotOwner,
    constraints: CopyConstraints,
    manifests: list[Manifest],
    pins: dict[str, str],
    now_ms: int,
    upcoming: RetentionCandidate | None = None,
) -> list[RetentionDecision]:
    """Return a keep-or-delete decision for each snapshot in `manifests` that belongs to `owner`.

    This collects what `plan_retention` needs to know about each snapshot: whether it is intact, verified by a drill,
    needed for the recovery window, or waiting to be copied. `pins` maps snapshot ids to pin reasons. `upcoming` is a
    snapshot that does not exist yet, for previews.
    """
    own_manifests = [manifest for manifest in manifests if owner.owns_snapshot(manifest)]
    intact_ids = {manifest.snapshot_id for manifest in own_manifests} - window.damaged_ids
    verified = read_verified_times(window.repository, intact_ids)
    window_starts = owner.find_window_starts(window)
    window_reasons = {
        manifest.snapshot_id: _explain_window_reason(manifest, window_starts, owner.spec.continuous_ms)
        for manifest in own_manifests
    }
    for snapshot_id in _find_displaced_bases(own_manifests, window_starts):
        window_reasons[snapshot_id] = "the recovery window would start from it if no later backup had been requested"

    candidates = []
    for manifest in own_manifests:
        # The log index of a snapshot adopted from another cluster is not comparable with ours.
        is_own_cluster = manifest.cluster_id == owner.cluster_id
        candidate = replace(
            RetentionCandidate.from_manifest(manifest),
            verified_ms=verified.get(manifest.snapshot_id, 0),
            intact=manifest.snapshot_id in intact_ids,
            log_index=manifest.log_position.index if is_own_cluster else 0,
            window_reason=window_reasons[manifest.snapshot_id],
            pending_copies=constraints.find_pending_copies(manifest) if is_own_cluster else (),
        )
        candidates.append(candidate)
    if upcoming:
        candidates.append(upcoming)
    return plan_retention(candidates, owner.spec, {**constraints.pins, **pins}, now_ms)


def _find_displaced_bases(manifests: Sequence[Manifest], window_starts: Mapping[str, int]) -> Iterator[str]:
    """Yield each scheduled snapshot that a requested one has replaced as the start of the recovery window.

    It must be kept, because the right to take backups must never cause the deletion of a scheduled snapshot.
    """
    for timeline_id, start in window_starts.items():
        bases = [manifest for manifest in manifests if manifest.timeline_id == timeline_id and manifest.complete]
        if any(manifest.manual_run and manifest.log_position.index == start for manifest in bases):
            earlier = [
                manifest for manifest in bases if not manifest.manual_run and manifest.log_position.index < start
            ]
            if earlier:
                yield max(earlier, key=lambda manifest: manifest.log_position.index).snapshot_id


def _explain_window_reason(manifest: Manifest, window_starts: Mapping[str, int], window_ms: int) -> str:
    """Return why the recovery window needs a snapshot, or an empty string if it does not."""
    start = window_starts.get(manifest.timeline_id)
    if start is None or not manifest.complete or manifest.log_position.index < start:
        return ""
    title = f"the recovery window of {format_exact_duration(window_ms)}"
    if manifest.log_position.index > start:
        # Without gaps, the first snapshot would be enough, but a restore might then have to read the entire window.
        return f"in {title}"
    return f"{title} starts from it, and older change files are deleted"


def prune_change_files(repository: Repository, owner: SnapshotOwner, now_ms: int) -> int:
    """Delete orphaned archives, and change files older than the recovery window. Return the number of files."""
    window = compute_window(repository)
    live_id = owner.timeline_id if owner.spec.continuous_ms else ""
    cluster_ids = {owner.cluster_id, *owner.decisions.handed_over}
    deleted = 0
    deleter = Deleter(repository.objects)
    with deleter.defer_failure():
        deleted += delete_orphaned_archives(window, cluster_ids, live_id, now_ms)
    if live_id:
        timeline = window.get_timeline(live_id)
        start = ChangePosition(owner.find_window_starts(window)[live_id])
        with deleter.defer_failure():
            first_group = find_first_needed_group(timeline.archive, start)
            if first_group > get_group(timeline.coverage.numbers.start):
                record_restore_points(window, timeline, cluster_ids, until=start)
            deleted += prune_archive(timeline.archive, first_group, now_ms)
    deleter.raise_failures()
    return deleted


def remove_expired_snapshot(
    repository: Repository,
    owner: SnapshotOwner,
    constraints: CopyConstraints,
    snapshot_id: str,
    kept_ids: Collection[str],
    now_ms: int,
) -> bool:
    """Delete a snapshot after checking again that the retention rules allow it. Return False if it is already gone.

    The check only counts `kept_ids`, the snapshots that the plan keeps, because the others are about to be deleted too.

    Raises:
        StillRetained: the rules keep the snapshot now.
        LastSnapshot, SnapshotPinned: too few snapshots would be left, or the snapshot is in use.
    """

    def is_replacement(manifest: Manifest) -> bool:
        return manifest.snapshot_id in kept_ids and owner.owns_snapshot(manifest)

    check_minimum = build_min_redundancy_check(repository, owner.spec.retention.minimum, is_replacement)

    def check_still_expired(state: RemovalContext) -> None:
        if state.target is None or not owner.owns_snapshot(state.target):
            raise StillRetained("its manifest is unreadable, or it does not belong to this policy")
        manifests = [*filter(is_replacement, state.remaining), state.target]
        decisions = _plan_from_manifests(state.window, owner, constraints, manifests, state.pins, now_ms)
        for decision in decisions:
            if decision.snapshot_id == snapshot_id and decision.keep:
                raise StillRetained(", ".join(decision.reasons))
        check_minimum(state)

    return remove_snapshot(repository, snapshot_id, check_still_expired, now_ms=now_ms)


# A policy's event log is short, so it lists at most this many deletions. The daemon log lists all of them.
_MAX_LISTED_REMOVALS = 10
# An unresponsive second site must not make `quiesce snapshots pin` fail, so it gets this share of the time.
_COPY_PINS_SHARE = 0.1
# Keep the backoff short, because retention frees the space that backups need.
_RETRY = RunRetry(max_ms=60_000)
# Garbage collection reads all manifests, which is too expensive to repeat every minute for one undeletable object.
_COLLECTION_RETRY = RunRetry(first_ms=5_000, max_ms=900_000)


class Pruner:
    """Removes snapshots that no rule keeps, and objects that no snapshot needs.

    Args:
        context: the cluster and its repositories.
        cluster_clock: returns the Unix time in milliseconds that most node clocks have reached, or 0 if unknown.
        grace_ms: how long an object must be unused before it is removed.
        check_is_leader: raises an error if another coordinator may have taken over the scheduled retention.
    """

    def __init__(
        self,
        context: UpkeepContext,
        cluster_clock: Callable[[], Awaitable[int]],
        grace_ms: int,
        check_is_leader: Callable[[], None],
    ) -> None:
        self._check_is_leader = check_is_leader
        self._context = context
        self._policies = context.policies
        self._clock = context.clock
        self._cluster_clock = cluster_clock
        self.grace_ms = grace_ms
        # Serializes work that has the same first repository, which holds the pins, and the same repository to prune.
        self._route_locks = defaultdict[tuple[str, str], asyncio.Lock](asyncio.Lock)
        # Incrementing a repository's counter changes the inputs of its work item, which triggers a garbage collection.
        self._collection_requests = Counter[str]()
        self._failing_collections: set[str] = set()

    def plan(self, policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield a retention item for each policy and repository, and a garbage collection item for each repository."""
        names = {DEFAULT_REPOSITORY}
        for policy in policies:
            # In a restored cluster, the repositories of a paused policy may still belong to the original cluster.
            if policy.paused:
                continue
            names.update(policy.retention_repositories)
            # Run after each backup, and after each copy because snapshots are kept until they are copied. Do not run
            # when the rules change, so that an operator can preview the new rules first.
            inputs = policy.backups.last_success_ms, policy.copies
            for name in policy.retention_repositories:
                key = WorkKey(WorkKind.RETENTION, name, policy.spec.name)
                yield WorkItem(key, partial(self._run_retention, policy, name), inputs, retry=_RETRY, title="retention")

        locations = {self._context.repositories.find_location(name) for name in names}
        # A name that is not configured has an empty location.
        for location in locations - {""}:
            key = WorkKey(WorkKind.GARBAGE, location)
            run = partial(self._run_collection, location)
            yield WorkItem(key, run, self._collection_requests[location], retry=_COLLECTION_RETRY)

    async def _run_retention(self, policy: BackupPolicy, name: str) -> None:
        if keeps_all(policy.spec.retention) and not policy.spec.continuous_ms:
            return
        primary = self._context.repositories.get(policy.spec.repository)
        repository = self._context.repositories.get(name)
        try:
            async with self._route_locks[primary.location, repository.location]:
                with share_validation():
                    await self.apply_retention(policy.spec.name, name)
        except RepositoryMissing:
            # It is normal for the repository not to exist before the first backup.
            if policy.backups.last_success_ms:
                raise

    async def _run_collection(self, location: str) -> None:
        async with self._route_locks[location, location]:
            # A missing repository has no garbage. If it should exist, a health rule reports it.
            with contextlib.suppress(RepositoryMissing), share_validation():
                with postpone_on_error():
                    await self._context.repositories.known.load()
                    self._check_is_leader()
                with postpone_on_error(unless=(RepositoryUnusable,)):
                    is_reserved = await self._context.trial_guard.is_reserved(location)
                if not is_reserved:
                    await self._collect(self._context.repositories.get(location), self.grace_ms, dry_run=False)

    async def plan_retention(self, policy_name: str, *, after_next_run: bool = False) -> list[RetentionDecision]:
        """Preview a policy's retention decisions in all its repositories. Raises UnknownPolicy.

        With `after_next_run`, return the decisions as they will be after the next scheduled backup.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        now_ms = await self.read_retention_clock_ms()
        upcoming = None
        if after_next_run and (next_ms := policy.compute_next_run_ms(RunKind.BACKUP, now_ms)):
            databases = frozenset(policy.spec.databases) or None
            upcoming = RetentionCandidate(_UPCOMING_SNAPSHOT_ID, next_ms, databases=databases, log_index=sys.maxsize)
            now_ms = next_ms
        decisions: list[RetentionDecision] = []
        for name in policy.retention_repositories:
            decisions += await self._plan_repository(name, policy, now_ms, upcoming)
        return [decision for decision in decisions if decision.snapshot_id != _UPCOMING_SNAPSHOT_ID]

    async def explain_snapshot(self, policy_name: str, repository: str, manifest: Manifest) -> RetentionDecision | None:
        """Return the retention decision for one snapshot, or None if it does not belong to the policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        if not (await self._build_owner(policy)).owns_snapshot(manifest):
            return None
        find_location = self._context.repositories.find_location
        if find_location(repository) not in map(find_location, policy.retention_repositories):
            reason = f"policy {policy_name} does not delete snapshots in this repository"
            return RetentionDecision(
                snapshot_id=manifest.snapshot_id, at_ms=manifest.log_position.time_ms, keep=True, reasons=[reason]
            )
        decisions = await self._plan_repository(repository, policy, await self.read_retention_clock_ms())
        return next((decision for decision in decisions if decision.snapshot_id == manifest.snapshot_id), None)

    async def _plan_repository(
        self, name: str, policy: BackupPolicy, now_ms: int, upcoming: RetentionCandidate | None = None
    ) -> list[RetentionDecision]:
        repository = self._context.repositories.get(name)
        owner = await self._build_owner(policy)
        constraints = await self._load_copy_constraints(repository, policy, owner, now_ms)
        decisions = await repository.run(
            lambda opened: plan_repository_retention(opened, owner, constraints, now_ms, upcoming)
        )
        for decision in decisions:
            decision.repository = name
        return decisions

    async def _load_copy_constraints(
        self, repository: RepositoryHandle, policy: BackupPolicy, owner: SnapshotOwner, now_ms: int
    ) -> CopyConstraints:
        """Return the constraints from the policy's other repositories, and from losses of records.

        For a copy target, this reads the first repository, so no copy is deleted while that repository is unusable.
        """
        primary = self._context.repositories.get(policy.spec.repository)
        # A preview pins nothing, and a backup may reveal a loss after retention has set its pins.
        losses = await primary.run(lambda source: _load_loss_detector(source, owner, now_ms).find_losses())
        pins = {loss.snapshot_id: loss.pin_reason for loss in losses}
        if repository.location == primary.location:
            return CopyConstraints({name: policy.get_copy_state(name).index for name in policy.spec.copy_to}, pins)
        return CopyConstraints(pins=pins | await primary.run(lambda source: read_pin_reasons(source, now_ms)))

    async def copy_pins(self, location: str) -> None:
        """Try briefly to copy a repository's pins to its copy targets.

        A failure is only logged, because retention copies the pins again before it deletes anything from a target.
        """
        try:
            async with asyncio.timeout(get_caller_timeout_s(_COPY_PINS_SHARE)):
                routes = list_copy_routes(
                    await self._policies.load_policies(), self._context.repositories.find_location
                )
                targets = {target for source, target in routes if source == location}
                await asyncio.gather(*(self._copy_pins_to_target(location, target) for target in targets))
        except (QuiesceError, TimeoutError) as error:
            log.warning("pins are not copied yet", repository=location, error=repr(error))

    async def _copy_pins_to_target(self, source: str, target: str) -> None:
        original = self._context.repositories.get(source)
        copy = self._context.repositories.get(target)
        if original.location != copy.location:
            await copy.run_copy(original, partial(copy_pins, now_ms=self._clock()))

    async def read_retention_clock_ms(self) -> int:
        """Return the earlier of the cluster's and the local time, because a fast clock would expire all snapshots."""
        cluster_ms = await self._cluster_clock()
        local_ms = self._clock()
        return min(cluster_ms, local_ms) if cluster_ms else local_ms

    async def apply_retention(self, policy_name: str, only_repository: str = "") -> ApplyRetentionResponse:
        """Delete a policy's expired snapshots and change files, record that in its event log, and collect garbage.

        This covers all of the policy's repositories, unless `only_repository` is set. The leadership is checked
        before each deletion, because another coordinator may take over in the meantime.

        Raises:
            CoordinatorNotLeader: this coordinator has lost the leadership.
            ObjectsNotDeleted: a repository refused to delete some snapshots or change files. The rest were deleted.
            RepositoryOfOriginal: the cluster was restored, and may be only a trial.
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        if policy.is_paused_since_restore:
            for name in policy.retention_repositories:
                await self._context.trial_guard.refuse_reserved(name)
        now_ms = await self.read_retention_clock_ms()
        result = ApplyRetentionResponse()
        pruned_names = []
        last_error: QuiesceError | None = None
        for name in policy.retention_repositories:
            if only_repository and name != only_repository:
                continue
            removed_before = len(result.removed)
            try:
                await self._prune_repository(name, policy, now_ms, result)
            except QuiesceError as error:
                # Continue with the other repositories, and raise the error at the end.
                log.warning("retention failed", policy=policy_name, repository=name, error=error.message())
                last_error = error
            if len(result.removed) > removed_before:
                pruned_names.append(name)

        with wrap_errors_after_change("Snapshots were deleted", has_changed=bool(result.removed)):
            await self._policies.add_events(policy_name, self._clock(), list(_describe_removals(result)))
        for name in pruned_names:
            # If this fails, the work queue retries the collection and raises the alarm.
            with warn_on_error("garbage collection after retention failed", QuiesceError, repository=name):
                self._check_is_leader()
                await self.collect_garbage(name)
        if last_error is not None:
            raise last_error
        return result

    async def _prune_repository(
        self, name: str, policy: BackupPolicy, now_ms: int, result: ApplyRetentionResponse
    ) -> None:
        """Delete a policy's expired snapshots and change files in one repository, and add the outcome to `result`.

        Each snapshot is checked again just before its deletion, and goes into `result.refused` if it must stay.
        Deletions that the storage rejects are collected in a Deleter and raised at the end, so that one undeletable
        object does not block the rest.
        """
        # If the last good snapshot before a loss of records cannot be pinned, nothing is deleted.
        initial_owner = await self._build_owner(policy)
        primary = self._context.repositories.get(policy.spec.repository)
        await primary.run(lambda source: _load_loss_detector(source, initial_owner, now_ms).pin_good_snapshots())
        # If this repository is a copy, first give it the source's pins, so that pinned snapshots are kept here too.
        await self._copy_pins_to_target(policy.spec.repository, name)
        repository = self._context.repositories.get(name)
        decisions = await self._plan_repository(name, policy, now_ms)
        result.decisions.extend(decisions)
        kept_ids = [decision.snapshot_id for decision in decisions if decision.keep]
        deleter = await repository.run(lambda opened: Deleter(opened.objects))

        async def remove(snapshot_id: str) -> bool:
            constraints = await self._load_copy_constraints(repository, policy, initial_owner, now_ms)

            def remove_or_defer(opened: Repository) -> bool:
                is_removed = False
                with deleter.defer_failure():
                    is_removed = remove_expired_snapshot(opened, owner, constraints, snapshot_id, kept_ids, now_ms)
                return is_removed  # noqa: RET504 - the block may end early

            async with self._fence_deletion(policy) as owner:
                return await repository.run(remove_or_defer)

        # Delete the oldest snapshots first, so that an interruption leaves the newer ones.
        for decision in reversed(decisions):
            action = "keep" if decision.keep else "remove"
            log.info(action, policy=policy.spec.name, snapshot=decision.snapshot_id, reason="; ".join(decision.reasons))
            try:
                if not decision.keep and await remove(decision.snapshot_id):
                    result.removed.append(decision.snapshot_id)
            except RepositoryUnusable, RepositoryFull, CoordinatorNotLeader:
                # All remaining snapshots would fail in the same way.
                raise
            except (StillRetained, QuiesceError) as error:
                reason = error.message() if isinstance(error, QuiesceError) else str(error)
                result.refused.add(snapshot_id=decision.snapshot_id, reason=reason)
                log.warning("snapshot not deleted", snapshot=decision.snapshot_id, reason=reason)

        async with self._fence_deletion(policy) as owner:
            result.removed_change_files += await repository.run(
                lambda opened: prune_change_files(opened, owner, now_ms)
            )
        deleter.raise_failures()

    @contextlib.asynccontextmanager
    async def _fence_deletion(self, policy: BackupPolicy) -> AsyncIterator[SnapshotOwner]:
        """Confirm the protection and the lineage with a majority, and yield whose snapshots the block may delete."""
        with share_validation():
            await self._context.repositories.known.load()
            owner = await self._build_owner(policy)
            self._check_is_leader()
            yield owner

    async def collect_garbage(
        self, name: str, *, grace_ms: int | None = None, dry_run: bool = False
    ) -> CollectionResult:
        """Mark a repository's unused objects, and delete the objects whose grace period has expired."""
        repository = self._context.repositories.get(name)
        was_failing = repository.location in self._failing_collections
        try:
            with share_validation():
                if not dry_run:
                    await self._context.trial_guard.refuse_reserved(name)
                    await self._context.repositories.known.load()
                return await self._collect(repository, self.grace_ms if grace_ms is None else grace_ms, dry_run=dry_run)
        finally:
            if was_failing != (repository.location in self._failing_collections):
                # Trigger the work queue's own collection. Only that one raises or clears the alarm, and its next
                # run could be a day away.
                self._collection_requests[repository.location] += 1
                self._policies.changed.notify()

    async def _collect(self, repository: RepositoryHandle, grace_ms: int, *, dry_run: bool) -> CollectionResult:
        try:
            result = await repository.run(
                partial(collect_garbage, now_ms=self._clock(), grace_ms=grace_ms, dry_run=dry_run)
            )
        except Exception:
            self._failing_collections.add(repository.location)
            raise
        if not dry_run:
            self._failing_collections.discard(repository.location)
            log.info(
                "garbage collected",
                repository=repository.location,
                removed=len(result.removed),
                bytes=result.removed_bytes,
                waiting=result.waiting,
                superseded=result.superseded,
            )
        return result

    async def _build_owner(self, policy: BackupPolicy) -> SnapshotOwner:
        decisions = await self._context.lineage_checker.load_decisions()
        return SnapshotOwner(self._context.client.cluster_id or "", policy.spec, decisions)


def _describe_removals(result: ApplyRetentionResponse) -> Iterator[str]:
    """Yield the entries for the policy's event log."""
    warnings = {decision.snapshot_id: decision.reasons[1:] for decision in result.decisions if not decision.keep}
    for snapshot_id in result.removed[:_MAX_LISTED_REMOVALS]:
        yield "; ".join((f"snapshot {snapshot_id} deleted: no rule keeps it", *warnings[snapshot_id]))
    if len(result.removed) > _MAX_LISTED_REMOVALS:
        yield f"and {len(result.removed) - _MAX_LISTED_REMOVALS} more snapshots were deleted"
    for refusal in result.refused[:_MAX_LISTED_REMOVALS]:
        yield f"snapshot {refusal.snapshot_id} was not deleted: {refusal.reason}"
    if result.removed_change_files:
        yield f"{format_amount(result.removed_change_files, 'change files')} deleted: no restore needs them"
