"""Applies the retention rules of policies after each successful run and once a day.

Each step removes one snapshot, and may be repeated after a crash. No state is kept between steps: the contents of the
repository show what remains to be done.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import TypeVar

import structlog

from coordinator.backup.histories import HistoryDecisions
from coordinator.repositories import RepositoryThreads
from coordinator.retention.planning import Decision, Kept, plan
from coordinator.schedule.policies import BackupPolicy, Rules, RunKind
from coordinator.schedule.scheduler import PolicyStore, keep_looking
from quiesce.errors import QuiesceError, RepositoryMissing, UnknownRepository, after_change
from quiesce.paths import DEFAULT_REPOSITORY
from quiesce.repository import Repository
from quiesce.repository.garbage import Collected, collect
from quiesce.repository.removal import Standing, copy_pins, keep_enough, pin_reasons, remove_snapshot, whole
from quiesce.repository.summary import verified_times
from quiesce.snapshot import Manifest
from quiesce.text import DAY_MS

log = structlog.get_logger("retention")
# The id of the snapshot that the next run will make.
_COMING = ""


@dataclass(frozen=True, slots=True)
class SnapshotOwner:
    """The owner of snapshots: a policy of a cluster.

    Its rules do not apply to other snapshots in the same repository, unless an operator has handed them over.
    """

    cluster_id: str
    policy: str
    rules: Rules
    decisions: HistoryDecisions = field(default_factory=HistoryDecisions)

    def owns(self, manifest: Manifest) -> bool:
        """Return whether a run of this policy made the snapshot, in this cluster or in one that has handed it over."""
        if manifest.policy != self.policy or manifest.snapshot_id in self.decisions.abandoned_snapshots:
            return False
        handed_over = manifest.log_position.index <= self.decisions.handed_over.get(manifest.cluster_id, -1)
        return manifest.cluster_id == self.cluster_id or handed_over


@dataclass(frozen=True, slots=True)
class OtherSites:
    """What the other repositories of a policy mean for the retention in one of them."""

    # For the first repository: up to which log index the snapshots are copied, by the name of each target.
    copied_indexes: Mapping[str, int] = field(default_factory=dict)
    # For a repository of copies: the reasons of the pins in the first repository, by snapshot id.
    pins: Mapping[str, str] = field(default_factory=dict)

    def pending_copies(self, manifest: Manifest) -> tuple[str, ...]:
        """Return the names of the repositories that still wait for a copy of a snapshot."""
        return tuple(name for name, index in self.copied_indexes.items() if index < manifest.log_position.index)


class StillPromised(Exception):
    """The rules now keep a snapshot that was to be removed, because other snapshots are gone."""


def decide(
    repository: Repository, owner: SnapshotOwner, sites: OtherSites, now_ms: int, coming: Kept | None = None
) -> list[Decision]:
    """Return a decision for each snapshot of the policy, newest first. `coming` is one that does not exist yet."""
    # Skip unreadable manifests. Their snapshots may belong to another policy.
    manifests = repository.list_snapshots(lambda _: None)
    return _decide(repository, owner, sites, manifests, pin_reasons(repository, now_ms), now_ms, coming)


def _decide(
    repository: Repository,
    owner: SnapshotOwner,
    sites: OtherSites,
    manifests: list[Manifest],
    pins: dict[str, str],
    now_ms: int,
    coming: Kept | None = None,
) -> list[Decision]:
    mine = [manifest for manifest in manifests if owner.owns(manifest)]
    good = {manifest.snapshot_id for manifest in whole(repository, mine)}
    verified = verified_times(repository, good)
    snapshots = [
        Kept(
            m.snapshot_id,
            m.log_position.time_ms,
            verified.get(m.snapshot_id, 0),
            whole=m.snapshot_id in good,
            databases=None if m.complete else frozenset(one.name for one in m.databases),
            log_index=m.log_position.index if m.cluster_id == owner.cluster_id else 0,
            manual=m.manual_run,
            pending_copies=sites.pending_copies(m) if m.cluster_id == owner.cluster_id else (),
        )
        for m in mine
    ]
    return plan([*snapshots, coming] if coming else snapshots, owner.rules, {**sites.pins, **pins}, now_ms)


def carry_out(
    repository: Repository,
    owner: SnapshotOwner,
    sites: OtherSites,
    snapshot_id: str,
    kept_ids: Collection[str],
    now_ms: int,
) -> bool:
    """Remove a snapshot if the rules still allow it. Return False if it does not exist any longer.

    Only the snapshots that the plan keeps, `kept_ids`, may replace it. So a long plan does not read all manifests again
    for each removal.

    Raises:
        StillPromised: the rules keep the snapshot now.
        LastSnapshot, SnapshotPinned: too few snapshots would be left, or the snapshot is in use.
    """
    enough = keep_enough(repository, owner.rules.minimum, owner.owns)

    def check(standing: Standing) -> None:
        if standing.removed is None or not owner.owns(standing.removed):
            raise StillPromised("its manifest cannot be read, or is not that of a run of the policy")
        decisions = _decide(repository, owner, sites, [*standing.left, standing.removed], standing.pins, now_ms)
        for decision in decisions:
            if decision.snapshot_id == snapshot_id and decision.keep:
                raise StillPromised(", ".join(decision.reasons))
        enough(standing)

    return remove_snapshot(repository, snapshot_id, check, now_ms=now_ms, among=kept_ids)


LOOK_S = 60.0
# A policy's history is short, so it lists this many removals. The log has all of them.
_MAX_NOTED = 10
# A second site that hangs must not make `quiesce snapshots pin` fail.
_COPY_PINS_S = 3.0
Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Applied:
    """The decisions, the removed snapshots, and the reasons why others could not be removed."""

    decisions: list[Decision]
    removed: list[str]
    refused: dict[str, str]


class Keeper:
    """Removes snapshots that no rule keeps, and objects that no snapshot needs.

    Args:
        policies: the policies of the cluster.
        cluster_id: returns the cluster's id, or None before the cluster was reached.
        decisions: returns what operators have decided about snapshots of other histories.
        threads: runs calls to repositories.
        clock: returns Unix milliseconds.
        cluster_clock: returns the Unix milliseconds that the clocks of most nodes have reached; 0: unknown.
        locate: returns the path of a repository that a policy names.
        default: the coordinator's default repository; empty: none.
        grace_ms: how long an object must be unused before it is removed.
    """

    def __init__(
        self,
        *,
        policies: PolicyStore,
        cluster_id: Callable[[], str | None],
        decisions: Callable[[], Awaitable[HistoryDecisions]],
        threads: RepositoryThreads,
        clock: Callable[[], int],
        cluster_clock: Callable[[], Awaitable[int]],
        locate: Callable[[str], str],
        default: str,
        grace_ms: int,
    ) -> None:
        self._policies = policies
        self._cluster_id = cluster_id
        self._decisions = decisions
        self.threads = threads
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._locate = locate
        self._default = default
        self.grace_ms = grace_ms
        self._collected: dict[str, int] = {}
        self._awake = asyncio.Event()

    def wake(self) -> None:
        """Check all policies now: a run has succeeded."""
        self._awake.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Check the policies regularly until cancelled."""
        await ready.wait()
        await keep_looking(self.look, self._awake, again_s=LOOK_S, failed=_not_carried_out)

    async def look(self) -> float:
        """Apply all rules that are due. Return the seconds until the next check.

        A repository that fails does not affect the others.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        locations = {self._default} if self._default else set()
        for entry in await self._policies.by_name():
            policy = entry.value
            if policy.paused:
                # In a restored cluster, the repositories of a paused policy may belong to the original cluster.
                continue
            for place in policy.retained_in:
                with contextlib.suppress(QuiesceError):
                    locations.add(self._locate(place))
            if policy.retention_due(self._clock()):
                try:
                    await self.apply(policy.spec.name)
                except QuiesceError as error:
                    if isinstance(error, RepositoryMissing) and not policy.backups.last_success_ms:
                        continue  # the first backup creates it
                    log.warning("retention failed", policy=policy.spec.name, error=error.message())
                    await self._note(policy.spec.name, [f"retention failed: {error.message()}"])
        for location in sorted(locations):
            # This is also true if the clock was set back.
            if not 0 <= self._clock() - self._collected.get(location, -DAY_MS) < DAY_MS:
                try:
                    await self.collect(location)
                except QuiesceError as error:
                    log.warning("removal of unused objects failed", repository=location, error=error.message())
        return LOOK_S

    async def plan(self, name: str, *, after_next_run: bool = False) -> list[Decision]:
        """Return what the rules of a policy decide now, for all its repositories. Raises UnknownPolicy.

        With `after_next_run`, it is what they will decide after the next scheduled backup.
        """
        policy = (await self._policies.find(name)).value
        now_ms = await self._calendar_ms()
        coming = None
        if after_next_run and (next_ms := policy.next_ms(RunKind.BACKUP, now_ms)):
            databases = frozenset(policy.spec.databases) or None
            now_ms, coming = next_ms, Kept(_COMING, next_ms, databases=databases, log_index=sys.maxsize)
        found: list[Decision] = []
        for place in policy.retained_in:
            found += await self._plan_at(self._locate(place), policy, now_ms, coming)
        return [decision for decision in found if decision.snapshot_id != _COMING]

    async def explain(self, name: str, location: str, manifest: Manifest) -> Decision | None:
        """Return what the rules of a policy decide about a snapshot; None if it is not one of the policy.

        Raises:
            UnknownPolicy: no policy has this name.
        """
        policy = (await self._policies.find(name)).value
        if not (await self._owner(policy)).owns(manifest):
            return None
        decisions = await self._plan_at(location, policy, await self._calendar_ms())
        return next((decision for decision in decisions if decision.snapshot_id == manifest.snapshot_id), None)

    async def _plan_at(
        self, location: str, policy: BackupPolicy, now_ms: int, coming: Kept | None = None
    ) -> list[Decision]:
        owner, sites = await self._owner(policy), await self._other_sites(location, policy, now_ms)
        return await self.threads.use(location, lambda there: decide(there, owner, sites, now_ms, coming))

    async def _other_sites(self, location: str, policy: BackupPolicy, now_ms: int) -> OtherSites:
        """Return what retention at `location` must respect. No copy is deleted while the first repository fails."""
        first, *targets = policy.spec.places
        if location == self._locate(first):
            return OtherSites({name or DEFAULT_REPOSITORY: policy.copy_state(name).index for name in targets})
        return OtherSites(pins=await self.threads.use(self._locate(first), lambda source: pin_reasons(source, now_ms)))

    async def copy_pins(self, location: str) -> None:
        """Copy the pins of a repository to the repositories with its copies, if they answer quickly.

        Retention does the same before it deletes a copy, so a failure is only logged.
        """
        try:
            async with asyncio.timeout(_COPY_PINS_S):
                for target in sorted({target for source, target in await self.copy_routes() if source == location}):
                    await self._copy_pins(location, target)
        except (QuiesceError, TimeoutError) as error:
            log.warning("pins are not copied yet", repository=location, error=repr(error))

    async def _copy_pins(self, source: str, target: str) -> None:
        now_ms, original = self._clock(), await self.threads.use(source, lambda repository: repository)
        await self.threads.use(target, lambda repository: copy_pins(original, repository, now_ms))

    async def copy_routes(self) -> set[tuple[str, str]]:
        """Return the addresses (source, target) between which policies copy their snapshots."""
        routes = set[tuple[str, str]]()
        for entry in await self._policies.by_name():
            first, *targets = entry.value.spec.places
            for target in targets:
                with contextlib.suppress(UnknownRepository):
                    routes.add((self._locate(first), self._locate(target)))
        return routes

    async def _calendar_ms(self) -> int:
        """Return the time for the rules. The earlier clock counts: one that is ahead would make all snapshots old."""
        return min(await self._cluster_clock() or sys.maxsize, self._clock())

    async def apply(self, name: str) -> Applied:
        """Remove the snapshots that no rule of a policy keeps, in all its repositories. Raises UnknownPolicy."""
        policy = (await self._policies.find(name)).value
        started_ms, now_ms = self._clock(), await self._calendar_ms()
        applied, changed = Applied([], [], {}), []
        failed: QuiesceError | None = None
        for place in policy.retained_in:
            removed = len(applied.removed)
            try:
                await self._apply_at(self._locate(place), policy, now_ms, applied)
            except QuiesceError as error:
                # Continue with the other repositories, and raise the error at the end.
                failed = error
            if len(applied.removed) > removed:
                changed.append(self._locate(place))
        warnings = {decision.snapshot_id: decision.reasons[1:] for decision in applied.decisions if not decision.keep}
        lines = [
            "; ".join((f"snapshot {snapshot_id} deleted: no rule keeps it", *warnings[snapshot_id]))
            for snapshot_id in applied.removed[:_MAX_NOTED]
        ]
        if len(applied.removed) > _MAX_NOTED:
            lines.append(f"and {len(applied.removed) - _MAX_NOTED} more snapshots were deleted")
        lines += [f"snapshot {one} was not deleted: {why}" for one, why in applied.refused.items()][:_MAX_NOTED]
        with after_change("Snapshots were deleted", happened=bool(applied.removed)):
            await self._note(name, lines)
            if failed is None:
                # If a copy has ended in the meantime, the rules are due again: snapshots may have waited for it.
                await self._policies.change(
                    name, lambda now: replace(now, retained_ms=started_ms) if now.copies == policy.copies else now
                )
        for location in changed:
            with contextlib.suppress(QuiesceError):
                await self.collect(location)
        if failed is not None:
            raise failed
        return applied

    async def _apply_at(self, location: str, policy: BackupPolicy, now_ms: int, applied: Applied) -> None:
        if location != (first := self._locate(policy.spec.places[0])):
            await self._copy_pins(first, location)
        decisions = await self._plan_at(location, policy, now_ms)
        applied.decisions.extend(decisions)
        kept_ids = [decision.snapshot_id for decision in decisions if decision.keep]
        # Remove the oldest snapshots first. After an interruption, the newer ones are still there.
        for decision in reversed(decisions):
            what = "keep" if decision.keep else "remove"
            log.info(what, policy=policy.spec.name, snapshot=decision.snapshot_id, why="; ".join(decision.reasons))
            if not decision.keep:
                await self._step(location, policy, decision.snapshot_id, kept_ids, now_ms, applied)

    async def _step(
        self, location: str, policy: BackupPolicy, snapshot_id: str, kept_ids: list[str], now_ms: int, applied: Applied
    ) -> None:
        try:
            owner, sites = await self._owner(policy), await self._other_sites(location, policy, now_ms)
            if await self.threads.use(
                location, lambda there: carry_out(there, owner, sites, snapshot_id, kept_ids, now_ms)
            ):
                applied.removed.append(snapshot_id)
        except StillPromised as why:
            applied.refused[snapshot_id] = str(why)
        except QuiesceError as error:
            applied.refused[snapshot_id] = error.message()
        if snapshot_id in applied.refused:
            log.warning("snapshot not deleted", snapshot=snapshot_id, why=applied.refused[snapshot_id])

    async def collect(self, location: str, *, grace_ms: int | None = None, dry_run: bool = False) -> Collected:
        """Record unused objects of a repository, and remove those that were recorded a grace time ago."""
        now_ms, grace = self._clock(), self.grace_ms if grace_ms is None else grace_ms
        found = await self.threads.use(location, lambda there: collect(there, now_ms, grace_ms=grace, dry_run=dry_run))
        if not dry_run:
            self._collected[location] = now_ms
            log.info(
                "garbage", repository=location, removed=len(found.removed), bytes=found.removed_bytes,
                waiting=found.waiting, superseded=found.superseded,
            )  # fmt: skip
        return found

    async def _owner(self, policy: BackupPolicy) -> SnapshotOwner:
        return SnapshotOwner(self._cluster_id() or "", policy.spec.name, policy.spec.rules, await self._decisions())

    async def _note(self, name: str, lines: list[str]) -> None:
        def change(policy: BackupPolicy) -> BackupPolicy:
            for line in lines:
                policy = policy.noted(self._clock(), line)
            return policy

        if lines:
            await self._policies.change(name, change)


def _not_carried_out(error: QuiesceError) -> None:
    log.warning("retention cannot run", error=error.message())
