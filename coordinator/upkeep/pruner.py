"""Applies the retention rules of policies after each successful run and once a day.

Each step removes one snapshot, and may be repeated after a crash. No state is kept between steps: the contents of the
repository show what remains to be done.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeVar

import structlog

from coordinator.policies.policies import BackupPolicy, RetentionSettings, RunKind
from coordinator.policies.retention import RetentionCandidate, SnapshotDecision, plan_retention
from coordinator.policies.scheduler import PolicyStore, run_periodically
from coordinator.repositories.access import (
    Lane,
    Repositories,
)
from coordinator.repositories.lineage import LineageDecisions
from quiesce.errors import (
    QuiesceError,
    RepositoryFull,
    RepositoryMissing,
    RepositoryStalled,
    UnknownRepository,
    wrap_errors_after_change,
)
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS, format_amount, format_exact_duration
from quiesce_core.base.paths import DEFAULT_REPOSITORY
from quiesce_core.repository import Repository
from quiesce_core.repository.archive_upkeep import delete_abandoned_archives, find_first_needed_group, prune_archive
from quiesce_core.repository.garbage import CollectionResult, collect_garbage
from quiesce_core.repository.removal import (
    RemovalContext,
    build_min_redundancy_check,
    copy_pins,
    read_pin_reasons,
    remove_snapshot,
    select_intact_snapshots,
)
from quiesce_core.repository.summary import read_verified_times
from quiesce_core.repository.window import RecoveryWindow, compute_window
from quiesce_core.snapshot import Manifest

log = structlog.get_logger("retention")
# The id of the snapshot that the next run will make.
_UPCOMING_SNAPSHOT_ID = ""


@dataclass(frozen=True, slots=True)
class SnapshotOwner:
    """The owner of snapshots: a policy of a cluster.

    Its rules do not apply to other snapshots in the same repository, unless an operator has handed them over.
    """

    cluster_id: str
    policy: str
    rules: RetentionSettings
    decisions: LineageDecisions = field(default_factory=LineageDecisions)
    # The length of the recovery window. 0: no continuous backup.
    window_ms: int = 0

    def owns_snapshot(self, manifest: Manifest) -> bool:
        """Return whether a run of this policy made the snapshot, in this cluster or in one that has handed it over."""
        if manifest.policy != self.policy or manifest.snapshot_id in self.decisions.abandoned_snapshots:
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
        return window.find_retention_starts(timeline_ids, self.window_ms, self.owns_snapshot) if self.window_ms else {}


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
) -> list[SnapshotDecision]:
    """Return a decision for each snapshot of the policy, newest first. `upcoming` is one that does not exist yet."""
    # Skip unreadable manifests. Their snapshots may belong to another policy.
    manifests = repository.list_snapshots(lambda _: None)
    return _plan_from_manifests(
        repository, owner, constraints, manifests, read_pin_reasons(repository, now_ms), now_ms, upcoming
    )


def _plan_from_manifests(
    repository: Repository,
    owner: SnapshotOwner,
    constraints: CopyConstraints,
    manifests: list[Manifest],
    pins: dict[str, str],
    now_ms: int,
    upcoming: RetentionCandidate | None = None,
) -> list[SnapshotDecision]:
    own_manifests = [manifest for manifest in manifests if owner.owns_snapshot(manifest)]
    intact_ids = {manifest.snapshot_id for manifest in select_intact_snapshots(repository, own_manifests)}
    verified = read_verified_times(repository, intact_ids)
    window_starts = owner.find_window_starts(compute_window(repository)) if owner.window_ms else {}

    def explain_window(manifest: Manifest) -> str:
        # The first snapshot would be enough without gaps. But a restore would then read all changes of the window.
        window, start = (
            f"the recovery window of {format_exact_duration(owner.window_ms)}",
            window_starts.get(manifest.timeline_id),
        )
        if start is None or not manifest.complete or manifest.log_position.index < start:
            return ""
        return (
            f"in {window}"
            if manifest.log_position.index > start
            else f"{window} starts from it, and older change files are deleted"
        )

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
    return plan_retention(candidates, owner.rules, {**constraints.pins, **pins}, now_ms)


def prune_change_files(repository: Repository, owner: SnapshotOwner, now_ms: int) -> int:
    """Delete the change files before the policy's window, and abandoned archives. Return the number of files."""
    window, live_id = compute_window(repository), owner.timeline_id if owner.window_ms else ""
    deleted = delete_abandoned_archives(window, {owner.cluster_id, *owner.decisions.handed_over}, live_id, now_ms)
    if live_id:
        archive, start = window.get_timeline(live_id).archive, ChangePosition(owner.find_window_starts(window)[live_id])
        deleted += prune_archive(archive, find_first_needed_group(archive, start), now_ms)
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

    Only the snapshots that the plan keeps, `kept_ids`, may replace it. So a long plan does not read all manifests again
    for each removal.

    Raises:
        StillRetained: the rules keep the snapshot now.
        LastSnapshot, SnapshotPinned: too few snapshots would be left, or the snapshot is in use.
    """
    check_minimum = build_min_redundancy_check(repository, owner.rules.minimum, owner.owns_snapshot)

    def check_still_expired(state: RemovalContext) -> None:
        if state.target is None or not owner.owns_snapshot(state.target):
            raise StillRetained("its manifest cannot be read, or is not that of a run of the policy")
        decisions = _plan_from_manifests(
            repository, owner, constraints, [*state.remaining, state.target], state.pins, now_ms
        )
        for decision in decisions:
            if decision.snapshot_id == snapshot_id and decision.keep:
                raise StillRetained(", ".join(decision.reasons))
        check_minimum(state)

    return remove_snapshot(repository, snapshot_id, check_still_expired, now_ms=now_ms, other_ids=kept_ids)


CHECK_INTERVAL_S = 60.0
# A policy's event log is short, so it lists this many removals. The log has all of them.
_MAX_LISTED_REMOVALS = 10
# A second site that hangs must not make `quiesce snapshots pin` fail.
_COPY_PINS_TIMEOUT_S = 3.0
Result = TypeVar("Result")


@dataclass(slots=True)
class PruneResult:
    """The decisions, the removed snapshots, and the reasons why others could not be removed."""

    decisions: list[SnapshotDecision]
    removed: list[str]
    refused: dict[str, str]
    removed_change_files: int = 0


class RetentionRoute(NamedTuple):
    """The address of a repository to prune, and that of the first repository of its policies, which has the pins.

    The retention of a route depends on no other repository.
    """

    primary: str
    location: str


class Pruner:
    """Removes snapshots that no rule keeps, and objects that no snapshot needs.

    Args:
        policies: the policies of the cluster.
        cluster_id: returns the cluster's id, or None before the cluster was reached.
        load_decisions: returns what operators have decided about snapshots of other lineages.
        repositories: the repositories.
        clock: returns Unix milliseconds.
        cluster_clock: returns the Unix milliseconds that the clocks of most nodes have reached; 0: unknown.
        locate: returns the path of a repository that a policy names.
        default_repository: the coordinator's default repository; empty: none.
        grace_ms: how long an object must be unused before it is removed.
    """

    def __init__(
        self,
        *,
        policies: PolicyStore,
        cluster_id: Callable[[], str | None],
        load_decisions: Callable[[], Awaitable[LineageDecisions]],
        repositories: Repositories,
        clock: Callable[[], int],
        cluster_clock: Callable[[], Awaitable[int]],
        locate: Callable[[str], str],
        default_repository: str,
        grace_ms: int,
    ) -> None:
        self._policies = policies
        self._cluster_id = cluster_id
        self._load_decisions = load_decisions
        self._repositories = repositories
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._locate = locate
        self._default_repository = default_repository
        self.grace_ms = grace_ms
        self._collected_at_ms: dict[str, int] = {}
        # By policy and repository: when the rules were last applied there, and the policy at that time.
        self._applied: dict[str, dict[str, tuple[int, BackupPolicy]]] = {}
        self._wake_event = asyncio.Event()

    def wake(self) -> None:
        """Check all policies now: a run has succeeded."""
        self._wake_event.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Check the policies regularly until cancelled. A repository that hangs does not delay the others."""
        await ready.wait()
        # Each route has a loop, which works once whenever its event is set.
        wake_events: dict[RetentionRoute, asyncio.Event] = {}

        async def run_route(route: RetentionRoute) -> None:
            while await wake_events[route].wait():
                wake_events[route].clear()
                try:
                    await self.run_due_retention(route)
                except QuiesceError as error:
                    _log_retention_failure(error)

        async def wake_routes() -> float:
            for route in await self.list_routes():
                if route not in wake_events:
                    wake_events[route] = asyncio.Event()
                    group.create_task(run_route(route))
                wake_events[route].set()
            return CHECK_INTERVAL_S

        async with asyncio.TaskGroup() as group:
            await run_periodically(
                wake_routes, self._wake_event, retry_s=CHECK_INTERVAL_S, on_error=_log_retention_failure
            )

    async def list_routes(self) -> set[RetentionRoute]:
        """Return where retention has work. Raises QuiesceError if the cluster does not answer."""
        default = self._default_repository
        routes = {RetentionRoute(default, default)} if default else set()
        for entry in await self._policies.list_policies():
            # In a restored cluster, the repositories of a paused policy may belong to the original cluster.
            if not entry.value.paused:
                routes.update(self._find_route(entry.value, name) for name in entry.value.retention_repositories)
        return routes

    def _find_route(self, policy: BackupPolicy, repository: str) -> RetentionRoute:
        try:
            return RetentionRoute(self._locate(policy.spec.repository_names[0]), self._locate(repository))
        except UnknownRepository:
            # The loop of this route records the error in the policy.
            return RetentionRoute("", "")

    async def run_due_retention(self, route: RetentionRoute) -> None:
        """Apply the rules that are due in one repository, and collect its garbage once a day.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        for entry in await self._policies.list_policies():
            policy = entry.value
            names = [name for name in policy.retention_repositories if self._find_route(policy, name) == route]
            if names and policy.is_retention_due(self._clock()):
                try:
                    await self.apply_retention(policy.spec.name, names)
                except QuiesceError as error:
                    if isinstance(error, RepositoryMissing) and not policy.backups.last_success_ms:
                        continue  # the first backup creates it
                    log.warning("retention failed", policy=policy.spec.name, error=error.message())
                    await self._add_policy_events(policy.spec.name, [f"retention failed: {error.message()}"])
        # This is also true if the clock was set back.
        if route.location and not 0 <= self._clock() - self._collected_at_ms.get(route.location, -DAY_MS) < DAY_MS:
            try:
                await self.collect_garbage(route.location)
            except QuiesceError as error:
                log.warning("removal of unused objects failed", repository=route.location, error=error.message())

    async def plan_retention(self, policy_name: str, *, after_next_run: bool = False) -> list[SnapshotDecision]:
        """Return what the rules of a policy decide now, for all its repositories. Raises UnknownPolicy.

        With `after_next_run`, it is what they will decide after the next scheduled backup.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        now_ms = await self._read_retention_clock_ms()
        upcoming = None
        if after_next_run and (next_ms := policy.compute_next_run_ms(RunKind.BACKUP, now_ms)):
            databases = frozenset(policy.spec.databases) or None
            now_ms, upcoming = (
                next_ms,
                RetentionCandidate(_UPCOMING_SNAPSHOT_ID, next_ms, databases=databases, log_index=sys.maxsize),
            )
        decisions: list[SnapshotDecision] = []
        for repository in policy.retention_repositories:
            planned = await self._plan_repository(self._locate(repository), policy, now_ms, upcoming)
            decisions += _label_decisions(planned, repository)
        return [decision for decision in decisions if decision.snapshot_id != _UPCOMING_SNAPSHOT_ID]

    async def explain_snapshot(self, policy_name: str, location: str, manifest: Manifest) -> SnapshotDecision | None:
        """Return what the rules of a policy decide about a snapshot; None if it is not one of the policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        if not (await self._build_owner(policy)).owns_snapshot(manifest):
            return None
        decisions = await self._plan_repository(location, policy, await self._read_retention_clock_ms())
        return next((decision for decision in decisions if decision.snapshot_id == manifest.snapshot_id), None)

    async def _plan_repository(
        self, location: str, policy: BackupPolicy, now_ms: int, upcoming: RetentionCandidate | None = None
    ) -> list[SnapshotDecision]:
        owner, constraints = (
            await self._build_owner(policy),
            await self._load_copy_constraints(location, policy, now_ms),
        )
        return await self._repositories.get(location, Lane.UPKEEP).run(
            lambda repository: plan_repository_retention(repository, owner, constraints, now_ms, upcoming)
        )

    async def _load_copy_constraints(self, location: str, policy: BackupPolicy, now_ms: int) -> CopyConstraints:
        """Return what retention at `location` must respect. No copy is deleted while the first repository fails."""
        primary, *targets = policy.spec.repository_names
        if location == self._locate(primary):
            return CopyConstraints({name or DEFAULT_REPOSITORY: policy.get_copy_state(name).index for name in targets})
        return CopyConstraints(
            pins=await self._repositories.get(self._locate(primary), Lane.UPKEEP).run(
                lambda source: read_pin_reasons(source, now_ms)
            )
        )

    async def copy_pins(self, location: str) -> None:
        """Copy the pins of a repository to the repositories with its copies, if they answer quickly.

        Retention does the same before it deletes a copy, so a failure is only logged.
        """
        try:
            async with asyncio.timeout(_COPY_PINS_TIMEOUT_S):
                targets = {target for source, target in await self.list_copy_routes() if source == location}
                await asyncio.gather(*(self._copy_pins_to_target(location, target) for target in targets))
        except (QuiesceError, TimeoutError) as error:
            log.warning("pins are not copied yet", repository=location, error=repr(error))

    async def _copy_pins_to_target(self, source: str, target: str) -> None:
        now_ms, original = (
            self._clock(),
            await self._repositories.get(source, Lane.UPKEEP).run(lambda repository: repository),
        )
        await self._repositories.get(target, Lane.UPKEEP).run(
            lambda repository: copy_pins(original, repository, now_ms), source=self._repositories.get(source)
        )

    async def list_copy_routes(self) -> set[tuple[str, str]]:
        """Return the addresses (source, target) between which policies copy their snapshots."""
        routes = set[tuple[str, str]]()
        for entry in await self._policies.list_policies():
            primary, *targets = entry.value.spec.repository_names
            for target in targets:
                with contextlib.suppress(UnknownRepository):
                    routes.add((self._locate(primary), self._locate(target)))
        return routes

    async def _read_retention_clock_ms(self) -> int:
        """Return the time for the rules. The earlier clock counts: one that is ahead would make all snapshots old."""
        return min(await self._cluster_clock() or sys.maxsize, self._clock())

    async def apply_retention(self, policy_name: str, repositories: Collection[str] = ()) -> PruneResult:
        """Remove the snapshots that no rule of a policy keeps, in these of its repositories, or in all.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find_policy(policy_name)).value
        started_ms, now_ms = self._clock(), await self._read_retention_clock_ms()
        result, pruned_locations = PruneResult([], [], {}), []
        last_error: QuiesceError | None = None
        for repository in policy.retention_repositories:
            if repositories and repository not in repositories:
                continue
            removed_before = len(result.removed)
            try:
                await self._prune_repository(repository, policy, now_ms, result)
                self._applied.setdefault(policy_name, {})[repository] = started_ms, policy
            except QuiesceError as error:
                # Continue with the other repositories, and raise the error at the end.
                last_error = error
            if len(result.removed) > removed_before:
                pruned_locations.append(self._locate(repository))
        warnings = {decision.snapshot_id: decision.reasons[1:] for decision in result.decisions if not decision.keep}
        lines = [
            "; ".join((f"snapshot {snapshot_id} deleted: no rule keeps it", *warnings[snapshot_id]))
            for snapshot_id in result.removed[:_MAX_LISTED_REMOVALS]
        ]
        if len(result.removed) > _MAX_LISTED_REMOVALS:
            lines.append(f"and {len(result.removed) - _MAX_LISTED_REMOVALS} more snapshots were deleted")
        lines += [
            f"snapshot {snapshot_id} was not deleted: {reason}" for snapshot_id, reason in result.refused.items()
        ][:_MAX_LISTED_REMOVALS]
        if result.removed_change_files:
            lines.append(f"{format_amount(result.removed_change_files, 'change files')} deleted: no restore needs them")
        with wrap_errors_after_change("Snapshots were deleted", has_changed=bool(result.removed)):
            await self._add_policy_events(policy_name, lines)
            if last_error is None:
                await self._policies.update_policy(policy_name, self._mark_retained)
        for location in pruned_locations:
            with contextlib.suppress(QuiesceError):
                await self.collect_garbage(location)
        if last_error is not None:
            raise last_error
        return result

    def _mark_retained(self, policy: BackupPolicy) -> BackupPolicy:
        """Return the policy with the time up to which its rules were applied in all its repositories."""
        # If a copy has ended in the meantime, the rules are due again: snapshots may have waited for it.
        applied_ms = {
            repository: started_ms
            for repository, (started_ms, earlier) in self._applied.get(policy.spec.name, {}).items()
            if (earlier.spec, earlier.copies) == (policy.spec, policy.copies)
        }
        return replace(policy, retained_ms=min(applied_ms.get(name, 0) for name in policy.retention_repositories))

    async def _prune_repository(self, repository: str, policy: BackupPolicy, now_ms: int, result: PruneResult) -> None:
        location = self._locate(repository)
        if location != (primary := self._locate(policy.spec.repository_names[0])):
            await self._copy_pins_to_target(primary, location)
        decisions = _label_decisions(await self._plan_repository(location, policy, now_ms), repository)
        result.decisions.extend(decisions)
        kept_ids = [decision.snapshot_id for decision in decisions if decision.keep]
        # Remove the oldest snapshots first. After an interruption, the newer ones are still there.
        for decision in reversed(decisions):
            action = "keep" if decision.keep else "remove"
            log.info(action, policy=policy.spec.name, snapshot=decision.snapshot_id, reason="; ".join(decision.reasons))
            if not decision.keep:
                await self._prune_snapshot(location, policy, decision.snapshot_id, kept_ids, now_ms, result)
        owner = await self._build_owner(policy)
        result.removed_change_files += await self._repositories.get(location, Lane.UPKEEP).run(
            lambda opened: prune_change_files(opened, owner, now_ms)
        )

    async def _prune_snapshot(
        self,
        location: str,
        policy: BackupPolicy,
        snapshot_id: str,
        kept_ids: list[str],
        now_ms: int,
        result: PruneResult,
    ) -> None:
        try:
            owner, constraints = (
                await self._build_owner(policy),
                await self._load_copy_constraints(location, policy, now_ms),
            )
            if await self._repositories.get(location, Lane.UPKEEP).run(
                lambda repository: remove_expired_snapshot(
                    repository, owner, constraints, snapshot_id, kept_ids, now_ms
                ),
            ):
                result.removed.append(snapshot_id)
        except StillRetained as refusal:
            result.refused[snapshot_id] = str(refusal)
        except (RepositoryStalled, RepositoryFull):
            # Each further snapshot would fail in the same way.
            raise
        except QuiesceError as error:
            result.refused[snapshot_id] = error.message()
        if snapshot_id in result.refused:
            log.warning("snapshot not deleted", snapshot=snapshot_id, reason=result.refused[snapshot_id])

    async def collect_garbage(
        self, location: str, *, grace_ms: int | None = None, dry_run: bool = False
    ) -> CollectionResult:
        """Record unused objects of a repository, and remove those that were recorded a grace time ago."""
        location = self._locate(location)
        now_ms, effective_grace_ms = self._clock(), self.grace_ms if grace_ms is None else grace_ms
        result = await self._repositories.get(location, Lane.UPKEEP).run(
            lambda repository: collect_garbage(repository, now_ms, grace_ms=effective_grace_ms, dry_run=dry_run),
        )
        if not dry_run:
            self._collected_at_ms[location] = now_ms
            log.info(
                "garbage", repository=location, removed=len(result.removed), bytes=result.removed_bytes,
                waiting=result.waiting, superseded=result.superseded,
            )  # fmt: skip
        return result

    async def _build_owner(self, policy: BackupPolicy) -> SnapshotOwner:
        spec, decisions = policy.spec, await self._load_decisions()
        return SnapshotOwner(self._cluster_id() or "", spec.name, spec.rules, decisions, spec.continuous_ms)

    async def _add_policy_events(self, policy_name: str, lines: list[str]) -> None:
        def append_events(policy: BackupPolicy) -> BackupPolicy:
            for line in lines:
                policy = policy.with_event(self._clock(), line)
            return policy

        if lines:
            await self._policies.update_policy(policy_name, append_events)


def _log_retention_failure(error: QuiesceError) -> None:
    log.warning("retention cannot run", error=error.message())


def _label_decisions(decisions: list[SnapshotDecision], repository: str) -> list[SnapshotDecision]:
    """Return the decisions with the name of their repository. An empty name means the default one."""
    return [dataclasses.replace(decision, repository=repository or DEFAULT_REPOSITORY) for decision in decisions]
