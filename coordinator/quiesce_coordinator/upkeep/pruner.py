"""Applies the retention rules of policies after each successful run and once a day.

Each step removes one snapshot, and may be repeated after a crash. No state is kept between steps: the contents of the
repository show what remains to be done.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import structlog

from quiesce.errors import QuiesceError, RepositoryFull, RepositoryMissing, RepositoryUnusable, wrap_errors_after_change
from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_exact_duration
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce.v1.retention_pb2 import ApplyRetentionResponse, RetentionDecision
from quiesce_coordinator.policies.policies import BackupPolicy, RunKind, list_copy_routes
from quiesce_coordinator.policies.retention import RetentionCandidate, keeps_all, plan_retention
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions
from quiesce_coordinator.upkeep.queue import UpkeepContext, WorkItem
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.maintenance.archive_upkeep import (
    delete_abandoned_archives,
    find_first_needed_group,
    prune_archive,
)
from quiesce_core.repository.maintenance.garbage import CollectionResult, collect_garbage
from quiesce_core.repository.maintenance.summary import read_verified_times
from quiesce_core.repository.removal import (
    RemovalContext,
    build_min_redundancy_check,
    copy_pins,
    read_pin_reasons,
    remove_snapshot,
)
from quiesce_core.repository.storage.deletion import Deleter
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("retention")
# The id of the snapshot that the next run will make.
_UPCOMING_SNAPSHOT_ID = ""


@dataclass(frozen=True, slots=True)
class SnapshotOwner:
    """The owner of snapshots: a policy of a cluster.

    Its rules do not apply to other snapshots in the same repository, unless an operator has handed them over.
    """

    cluster_id: str
    spec: PolicySpec
    decisions: LineageDecisions = field(default_factory=LineageDecisions)

    def owns_snapshot(self, manifest: Manifest) -> bool:
        """Return whether a run of this policy made the snapshot, in this cluster or in one that has handed it over."""
        if manifest.policy != self.spec.name or manifest.snapshot_id in self.decisions.abandoned_snapshots:
            return False
        handed_over = manifest.log_position.index <= self.decisions.handed_over.get(manifest.cluster_id, -1)
        return manifest.timeline_id == self.timeline_id or handed_over

    @property
    def timeline_id(self) -> str:
        """The present timeline of the cluster. Retention leaves its earlier ones alone, so they stay restorable."""
        return self.decisions.get_timeline_id(self.cluster_id)

    def find_window_starts(self, window: RecoveryWindow) -> dict[str, int]:
        """Return from which log index on the policy's recovery window needs each timeline."""
        adopted_ids = sorted(self.decisions.handed_over, key=self.decisions.handed_over.__getitem__, reverse=True)
        timeline_ids = [self.timeline_id, *(timeline.id for timeline in window.list_timelines(*adopted_ids))]
        return (
            window.find_retention_starts(timeline_ids, self.spec.continuous_ms, self.owns_snapshot)
            if self.spec.continuous_ms
            else {}
        )


@dataclass(frozen=True, slots=True)
class CopyConstraints:
    """What the other repositories of a policy mean for the retention in one of them."""

    # For the first repository: up to which log index the snapshots are copied, by the name of each target.
    copied_indexes: Mapping[str, int] = field(default_factory=dict)
    # For a repository of copies: the reasons of the pins in the first repository, by snapshot id.
    pins: Mapping[str, str] = field(default_factory=dict)

    def find_pending_copies(self, manifest: Manifest) -> tuple[str, ...]:
        """Return the names of the repositories that still wait for a copy of a snapshot."""
        return tuple(name for name, index in self.copied_indexes.items() if index < manifest.log_position.index)


class StillRetained(Exception):
    """The rules now keep a snapshot that was to be removed, because other snapshots are gone."""


def plan_repository_retention(
    repository: Repository,
    owner: SnapshotOwner,
    constraints: CopyConstraints,
    now_ms: int,
    upcoming: RetentionCandidate | None = None,
) -> list[RetentionDecision]:
    """Return a decision for each snapshot of the policy, newest first. `upcoming` is one that does not exist yet."""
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
    own_manifests = [manifest for manifest in manifests if owner.owns_snapshot(manifest)]
    intact_ids = {manifest.snapshot_id for manifest in own_manifests} - window.damaged_ids
    verified = read_verified_times(window.repository, intact_ids)
    window_starts = owner.find_window_starts(window) if owner.spec.continuous_ms else {}

    def explain_window(manifest: Manifest) -> str:
        # The first snapshot would be enough without gaps. But a restore would then read all changes of the window.
        title = f"the recovery window of {format_exact_duration(owner.spec.continuous_ms)}"
        start = window_starts.get(manifest.timeline_id)
        if start is None or not manifest.complete or manifest.log_position.index < start:
            return ""
        if manifest.log_position.index > start:
            return f"in {title}"
        return f"{title} starts from it, and older change files are deleted"

    snapshots = [
        RetentionCandidate(
            manifest.snapshot_id,
            manifest.log_position.time_ms,
            verified.get(manifest.snapshot_id, 0),
            intact=manifest.snapshot_id in intact_ids,
            databases=None if manifest.complete else frozenset(database.name for database in manifest.databases),
            log_index=manifest.log_position.index if manifest.cluster_id == owner.cluster_id else 0,
            manual=manifest.manual_run,
            window_reason=explain_window(manifest),
            pending_copies=constraints.find_pending_copies(manifest) if manifest.cluster_id == owner.cluster_id else (),
        )
        for manifest in own_manifests
    ]
    candidates = [*snapshots, upcoming] if upcoming else snapshots
    return plan_retention(candidates, owner.spec, {**constraints.pins, **pins}, now_ms)


def prune_change_files(repository: Repository, owner: SnapshotOwner, now_ms: int) -> int:
    """Delete the change files before the policy's window, and abandoned archives. Return the number of files."""
    window = compute_window(repository)
    live_id = owner.timeline_id if owner.spec.continuous_ms else ""
    deleted = 0
    deleter = Deleter(repository.objects)
    with deleter.defer_failure():
        deleted += delete_abandoned_archives(window, {owner.cluster_id, *owner.decisions.handed_over}, live_id, now_ms)
    if live_id:
        archive = window.get_timeline(live_id).archive
        start = ChangePosition(owner.find_window_starts(window)[live_id])
        with deleter.defer_failure():
            deleted += prune_archive(archive, find_first_needed_group(archive, start), now_ms)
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
    """Remove a snapshot if the rules still allow it. Return False if it does not exist any longer.

    Only the snapshots that the plan keeps, `kept_ids`, may replace it, because the others are about to be removed too.

    Raises:
        StillRetained: the rules keep the snapshot now.
        LastSnapshot, SnapshotPinned: too few snapshots would be left, or the snapshot is in use.
    """

    def is_replacement(manifest: Manifest) -> bool:
        return manifest.snapshot_id in kept_ids and owner.owns_snapshot(manifest)

    check_minimum = build_min_redundancy_check(repository, owner.spec.retention.minimum, is_replacement)

    def check_still_expired(state: RemovalContext) -> None:
        if state.target is None or not owner.owns_snapshot(state.target):
            raise StillRetained("its manifest cannot be read, or is not that of a run of the policy")
        manifests = [*filter(is_replacement, state.remaining), state.target]
        decisions = _plan_from_manifests(state.window, owner, constraints, manifests, state.pins, now_ms)
        for decision in decisions:
            if decision.snapshot_id == snapshot_id and decision.keep:
                raise StillRetained(", ".join(decision.reasons))
        check_minimum(state)

    return remove_snapshot(repository, snapshot_id, check_still_expired, now_ms=now_ms)


# A policy's event log is short, so it lists this many removals. The log has all of them.
_MAX_LISTED_REMOVALS = 10
# A second site that hangs must not make `quiesce snapshots pin` fail.
_COPY_PINS_TIMEOUT_S = 3.0
# Retention frees the space that backups need, so its pause does not grow.
_RETRY = RunRetry(max_ms=60_000)
# A collection reads all manifests, which is too costly to repeat each minute for one object that cannot be deleted.
_COLLECTION_RETRY = RunRetry(first_ms=5_000, max_ms=900_000)


class Pruner:
    """Removes snapshots that no rule keeps, and objects that no snapshot needs.

    Args:
        context: the cluster and its repositories.
        cluster_clock: returns the Unix milliseconds that the clocks of most nodes have reached; 0: unknown.
        grace_ms: how long an object must be unused before it is removed.
    """

    def __init__(self, context: UpkeepContext, cluster_clock: Callable[[], Awaitable[int]], grace_ms: int) -> None:
        self._context = context
        self._policies = context.policies
        self._clock = context.clock
        self._cluster_clock = cluster_clock
        self.grace_ms = grace_ms
        # Work takes turns if it has the same repository, and the same first repository, which has the pins.
        self._route_locks = defaultdict[tuple[str, str], asyncio.Lock](asyncio.Lock)
        # By location: counts the collections outside of the work queue that may begin or end an alarm.
        self._collection_requests = Counter[str]()
        self._failing_collections: set[str] = set()

    def plan(self, policies: Sequence[BackupPolicy], _decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the retention of each policy in each repository, and the garbage collection of each repository."""
        names = {DEFAULT_REPOSITORY}
        # In a restored cluster, the repositories of a paused policy may belong to the original cluster.
        for policy in (policy for policy in policies if not policy.paused):
            names.update(policy.retention_repositories)
            # Snapshots may have waited for a copy. The rules are no input, so that new rules can be previewed.
            inputs = policy.backups.last_success_ms, policy.copies
            for name in policy.retention_repositories:
                key = WorkKey(WorkKind.RETENTION, name, policy.spec.name)
                yield WorkItem(key, partial(self._run_retention, policy, name), inputs, retry=_RETRY, title="retention")
        for location in {*map(self._context.repositories.find_location, names)} - {""}:
            key = WorkKey(WorkKind.GARBAGE, location)
            run = partial(self._run_collection, location)
            yield WorkItem(key, run, self._collection_requests[location], retry=_COLLECTION_RETRY)

    async def _run_retention(self, policy: BackupPolicy, name: str) -> None:
        if keeps_all(policy.spec.retention) and not policy.spec.continuous_ms:
            return
        primary, repository = map(self._context.get_repository, (policy.spec.repository, name))
        try:
            async with self._route_locks[primary.location, repository.location]:
                await self.apply_retention(policy.spec.name, name)
        except RepositoryMissing:
            # The first backup creates it.
            if policy.backups.last_success_ms:
                raise

    async def _run_collection(self, location: str) -> None:
        async with self._route_locks[location, location]:
            # A missing repository has no garbage. If it should exist, the status says so.
            with contextlib.suppress(RepositoryMissing):
                await self._collect(self._context.get_repository(location), self.grace_ms, dry_run=False)

    async def plan_retention(self, policy_name: str, *, after_next_run: bool = False) -> list[RetentionDecision]:
        """Return what the rules of a policy decide now, for all its repositories. Raises UnknownPolicy.

        With `after_next_run`, it is what they will decide after the next scheduled backup.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        now_ms = await self._read_retention_clock_ms()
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
        """Return what the rules of a policy decide about a snapshot; None if it is not one of the policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        if not (await self._build_owner(policy)).owns_snapshot(manifest):
            return None
        find_location = self._context.repositories.find_location
        if find_location(repository) not in map(find_location, policy.retention_repositories):
            reason = f"its policy {policy_name} deletes nothing in this repository"
            return RetentionDecision(
                snapshot_id=manifest.snapshot_id, at_ms=manifest.log_position.time_ms, keep=True, reasons=[reason]
            )
        decisions = await self._plan_repository(repository, policy, await self._read_retention_clock_ms())
        return next((decision for decision in decisions if decision.snapshot_id == manifest.snapshot_id), None)

    async def _plan_repository(
        self, name: str, policy: BackupPolicy, now_ms: int, upcoming: RetentionCandidate | None = None
    ) -> list[RetentionDecision]:
        repository = self._context.get_repository(name)
        owner = await self._build_owner(policy)
        constraints = await self._load_copy_constraints(repository, policy, now_ms)
        decisions = await repository.run(
            lambda opened: plan_repository_retention(opened, owner, constraints, now_ms, upcoming)
        )
        for decision in decisions:
            decision.repository = name
        return decisions

    async def _load_copy_constraints(
        self, repository: RepositoryHandle, policy: BackupPolicy, now_ms: int
    ) -> CopyConstraints:
        """Return what retention in a repository must respect. No copy is deleted while the first repository fails."""
        primary = self._context.get_repository(policy.spec.repository)
        if repository.location == primary.location:
            return CopyConstraints({name: policy.get_copy_state(name).index for name in policy.spec.copy_to})
        return CopyConstraints(pins=await primary.run(lambda source: read_pin_reasons(source, now_ms)))

    async def copy_pins(self, location: str) -> None:
        """Copy the pins of a repository to the repositories with its copies, if they answer quickly.

        Retention does the same before it deletes a copy, so a failure is only logged.
        """
        try:
            async with asyncio.timeout(_COPY_PINS_TIMEOUT_S):
                routes = list_copy_routes(
                    await self._policies.load_policies(), self._context.repositories.find_location
                )
                targets = {target for source, target in routes if source == location}
                await asyncio.gather(*(self._copy_pins_to_target(location, target) for target in targets))
        except (QuiesceError, TimeoutError) as error:
            log.warning("pins are not copied yet", repository=location, error=repr(error))

    async def _copy_pins_to_target(self, source: str, target: str) -> None:
        original, copy = map(self._context.get_repository, (source, target))
        if original.location != copy.location:
            await copy.run_copy(original, partial(copy_pins, now_ms=self._clock()))

    async def _read_retention_clock_ms(self) -> int:
        """Return the time for the rules. The earlier clock counts: one that is ahead would make all snapshots old."""
        return min(await self._cluster_clock() or sys.maxsize, self._clock())

    async def apply_retention(self, policy_name: str, only_repository: str = "") -> ApplyRetentionResponse:
        """Remove the snapshots that no rule of a policy keeps, in one of its repositories, or in all.

        Raises:
            ObjectsNotDeleted: a repository refuses to delete some snapshots or change files. The others were deleted.
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        now_ms = await self._read_retention_clock_ms()
        result = ApplyRetentionResponse()
        pruned_names = []
        last_error: QuiesceError | None = None
        for name in (name for name in policy.retention_repositories if only_repository in ("", name)):
            removed_before = len(result.removed)
            try:
                await self._prune_repository(name, policy, now_ms, result)
            except QuiesceError as error:
                # Continue with the other repositories, and raise the error at the end.
                log.warning("retention has failed", policy=policy_name, repository=name, error=error.message())
                last_error = error
            if len(result.removed) > removed_before:
                pruned_names.append(name)
        with wrap_errors_after_change("Snapshots were deleted", has_changed=bool(result.removed)):
            await self._policies.add_events(policy_name, self._clock(), list(_describe_removals(result)))
        for name in pruned_names:
            # The work queue repeats a collection that has failed, and raises the alarm.
            with warn_on_error("the collection after retention has failed", QuiesceError, repository=name):
                await self.collect_garbage(name)
        if last_error is not None:
            raise last_error
        return result

    async def _prune_repository(
        self, name: str, policy: BackupPolicy, now_ms: int, result: ApplyRetentionResponse
    ) -> None:
        await self._copy_pins_to_target(policy.spec.repository, name)
        repository = self._context.get_repository(name)
        decisions = await self._plan_repository(name, policy, now_ms)
        result.decisions.extend(decisions)
        kept_ids = [decision.snapshot_id for decision in decisions if decision.keep]

        async def remove(snapshot_id: str) -> bool:
            owner = await self._build_owner(policy)
            constraints = await self._load_copy_constraints(repository, policy, now_ms)

            def remove_or_defer(opened: Repository) -> bool:
                is_removed = False
                with deleter.defer_failure():
                    is_removed = remove_expired_snapshot(opened, owner, constraints, snapshot_id, kept_ids, now_ms)
                return is_removed  # noqa: RET504 - the block may end early

            return await repository.run(remove_or_defer)

        deleter = await repository.run(lambda opened: Deleter(opened.objects))
        # Remove the oldest snapshots first. After an interruption, the newer ones are still there.
        for decision in reversed(decisions):
            action = "keep" if decision.keep else "remove"
            log.info(action, policy=policy.spec.name, snapshot=decision.snapshot_id, reason="; ".join(decision.reasons))
            try:
                if not decision.keep and await remove(decision.snapshot_id):
                    result.removed.append(decision.snapshot_id)
            except (RepositoryUnusable, RepositoryFull):
                # Each further snapshot would fail in the same way.
                raise
            except (StillRetained, QuiesceError) as error:
                reason = error.message() if isinstance(error, QuiesceError) else str(error)
                result.refused.add(snapshot_id=decision.snapshot_id, reason=reason)
                log.warning("snapshot not deleted", snapshot=decision.snapshot_id, reason=reason)
        owner = await self._build_owner(policy)
        result.removed_change_files += await repository.run(lambda opened: prune_change_files(opened, owner, now_ms))
        deleter.raise_failures()

    async def collect_garbage(
        self, name: str, *, grace_ms: int | None = None, dry_run: bool = False
    ) -> CollectionResult:
        """Record unused objects of a repository, and remove those that were recorded a grace time ago."""
        repository = self._context.get_repository(name)
        was_failing = repository.location in self._failing_collections
        try:
            return await self._collect(repository, self.grace_ms if grace_ms is None else grace_ms, dry_run=dry_run)
        finally:
            if was_failing != (repository.location in self._failing_collections):
                # Only a collection in the work queue begins or ends the alarm, and the next one may be a day away.
                self._collection_requests[repository.location] += 1
                self._policies.changed.set()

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
                "garbage", repository=repository.location, removed=len(result.removed), bytes=result.removed_bytes,
                waiting=result.waiting, superseded=result.superseded,
            )  # fmt: skip
        return result

    async def _build_owner(self, policy: BackupPolicy) -> SnapshotOwner:
        decisions = await self._context.lineage_checker.load_decisions()
        return SnapshotOwner(self._context.client.cluster_id or "", policy.spec, decisions)


def _describe_removals(result: ApplyRetentionResponse) -> Iterator[str]:
    """Yield the lines for the event log of a policy."""
    warnings = {decision.snapshot_id: decision.reasons[1:] for decision in result.decisions if not decision.keep}
    for snapshot_id in result.removed[:_MAX_LISTED_REMOVALS]:
        yield "; ".join((f"snapshot {snapshot_id} deleted: no rule keeps it", *warnings[snapshot_id]))
    if len(result.removed) > _MAX_LISTED_REMOVALS:
        yield f"and {len(result.removed) - _MAX_LISTED_REMOVALS} more snapshots were deleted"
    for refusal in result.refused[:_MAX_LISTED_REMOVALS]:
        yield f"snapshot {refusal.snapshot_id} was not deleted: {refusal.reason}"
    if result.removed_change_files:
        yield f"{format_amount(result.removed_change_files, 'change files')} deleted: no restore needs them"
