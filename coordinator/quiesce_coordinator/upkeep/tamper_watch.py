"""Reports when a repository loses kept snapshots, pins, locks or its protection, whoever caused it (P30).

The repository check trusts the inventory in the cluster and the tombstones in the repository. An intruder with the
files of a node can forge both, and can keep a coordinator from leading. Every coordinator therefore also compares each
repository with its own memory, and decides by itself whether retention would have deleted a snapshot that is gone.
In a locked bucket, its first memory includes the recent deletions, because they may have happened while it was down.
"""

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import msgspec
import structlog

from quiesce.durations import choose_pause_s
from quiesce.errors import QuiesceError, RepositoryChanged, RepositoryUnreachable, RepositoryUnusable
from quiesce.text import format_amount
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.incidents import Incident
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.scheduling.policies import BackupPolicy
from quiesce_coordinator.scheduling.retention import RetentionCandidate, plan_retention
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_coordinator.upkeep.record_loss import format_pin_reason
from quiesce_core.repository import Repository
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.markers import Pin
from quiesce_core.repository.removal import list_active_pins
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("check")

_REMEDY = "If this was not intended, follow docs/runbooks/ransomware.md before the locks expire."
ReadingListener = Callable[[RecoveryWindow, RepositoryHandle, Sequence[BackupPolicy]], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class _SeenSnapshot:
    """An intact snapshot. If its manifest is overwritten with other contents, it becomes a different value."""

    policy: str
    # The cluster that took the snapshot, followed by its ancestors.
    cluster_ids: tuple[str, ...]
    manifest_digest: bytes
    candidate: RetentionCandidate

    @classmethod
    def from_manifest(cls, manifest: Manifest) -> _SeenSnapshot:
        digest = compute_digest(msgspec.msgpack.encode(manifest))
        cluster_ids = Lineage.from_manifest(manifest).cluster_ids
        return cls(manifest.policy, cluster_ids, digest, RetentionCandidate.from_manifest(manifest))

    @property
    def id(self) -> str:
        return self.candidate.snapshot_id


class _SeenPin(NamedTuple):
    """A permanent pin. `is_for_loss` is set if it keeps the last good snapshot before a loss of records."""

    snapshot_id: str
    reason: str
    is_for_loss: bool


@dataclass(frozen=True, slots=True)
class _Contents:
    """The protection of a repository, its intact snapshots, and their pins."""

    protection: Protection
    snapshots: frozenset[_SeenSnapshot]
    pins: frozenset[_SeenPin]

    @property
    def pinned_ids(self) -> set[str]:
        return {pin.snapshot_id for pin in self.pins}


@dataclass(frozen=True, slots=True)
class _Memory:
    """What the last comparison found. The contents lack backdated snapshots. `ended_s` is on the monotonic clock."""

    contents: _Contents
    specs: Mapping[str, PolicySpec]
    ended_s: float


class TamperWatch:
    """Compares each repository with what this coordinator last saw there, and reports losses as incidents.

    Args:
        context: the cluster and its repositories.
        interval_s: a repository is read again if no check has reported its contents for this long.

    Attributes:
        listeners: these are called with each reading of a repository, after it was compared.
    """

    def __init__(self, context: UpkeepContext, interval_s: float) -> None:
        self._context = context
        self.interval_s = interval_s
        self.listeners: list[ReadingListener] = []
        # Both are keyed by repository address.
        self._memories: dict[str, _Memory] = {}
        self._reported_refusals: dict[str, str] = {}

    async def run(self) -> None:
        """Watch the repositories until cancelled. This reads nothing while this coordinator's own checks succeed."""
        async with asyncio.TaskGroup() as tasks:
            for location in set(self._context.repositories.configured.values()):
                tasks.create_task(self._watch_repository(location))

    async def _watch_repository(self, location: str) -> None:
        failures = 0
        while True:
            memory = self._memories.get(location)
            if memory and (wait_s := memory.ended_s + self.interval_s - time.monotonic()) > 0:
                failures = 0
                # The time is computed again afterwards, because a check may report the contents meanwhile.
                await asyncio.sleep(wait_s)
                continue
            try:
                await self.read_and_compare(location)
            except QuiesceError as error:
                # The health rules report an unusable repository or cluster.
                log.debug("could not compare a repository", repository=location, error=error.message())
            except Exception:
                # Forged input must not crash the coordinator, because a restart would erase its memory.
                log.exception("comparing a repository failed unexpectedly", repository=location)
            else:
                continue
            # This is not `retry`, because a check may report the contents meanwhile, which makes the read unnecessary.
            await asyncio.sleep(choose_pause_s(failures, self.interval_s))
            failures += 1

    async def read_and_compare(self, location: str) -> None:
        """Read a repository and compare it. Raises QuiesceError if the cluster or the repository cannot be read."""
        policies = await self._context.policies.load_policies()
        repository = self._context.repositories.get(location)
        began_s = time.monotonic()
        with self.report_refusal(location):
            window = await repository.run(compute_window)
        await self.compare(window, repository, policies, began_s)

    @contextlib.contextmanager
    def report_refusal(self, location: str) -> Iterator[None]:
        """Report once if the block refuses a repository because of its protection. The error is raised again."""
        try:
            yield
        except RepositoryChanged as error:
            if self._reported_refusals.get(location) != error.message():
                self._reported_refusals[location] = error.message()
                # The operator may have raised `min_lock_days`, so do not claim that the repository has changed.
                self._report(location, "does not have the expected protection", error.message())
            raise

    async def compare(
        self, window: RecoveryWindow, repository: RepositoryHandle, policies: Sequence[BackupPolicy], began_s: float
    ) -> None:
        """Report what a repository has lost, and remember its contents.

        `began_s` is when the caller began to compute `window`, on the monotonic clock.

        Raises:
            RepositoryUnusable: the pins cannot be read.
        """
        location = repository.location
        now_ms = self._context.clock()
        contents = await repository.run_blocking(lambda: _read_contents(window, now_ms))
        specs = {policy.spec.name: policy.spec for policy in policies}
        if location not in self._memories:
            earlier = await repository.run_blocking(
                lambda: _add_recent_deletions(window.repository, contents, policies)
            )
            self._memories.setdefault(location, _Memory(earlier, specs, began_s))

        memory = self._memories[location]
        if began_s < memory.ended_s:
            # The two readings overlapped, so this one may lack a snapshot that is merely new.
            return
        contents = self._drop_backdated_snapshots(memory, contents, now_ms)
        self._report_losses(location, memory, contents, specs, now_ms)
        self._memories[location] = _Memory(contents, specs, time.monotonic())
        self._reported_refusals.pop(location, None)
        for listener in self.listeners:
            await listener(window, repository, policies)

    def _select_own_snapshots(self, snapshots: Collection[_SeenSnapshot]) -> set[_SeenSnapshot]:
        """Return the snapshots of this cluster, and of its ancestors once it has continued their backups.

        Other clusters delete their snapshots by rules that this coordinator does not know.
        """
        own_id = self._context.client.cluster_id
        lineages = (snapshot.cluster_ids for snapshot in snapshots if snapshot.cluster_ids[0] == own_id)
        cluster_ids = set[str]().union(*lineages)
        return {snapshot for snapshot in snapshots if snapshot.cluster_ids[0] in cluster_ids}

    def _drop_backdated_snapshots(self, memory: _Memory, contents: _Contents, now_ms: int) -> _Contents:
        """Leave out the new snapshots that claim to be older than a known snapshot of their policy.

        Forged manifests with a date in each month would make retention delete the real monthly snapshots. They must not
        excuse that loss. A copy can also arrive late, but its original is known from another repository.
        """
        known = {snapshot.candidate for other in self._memories.values() for snapshot in other.contents.snapshots}
        newest_ms = defaultdict[str, float](lambda: -math.inf)
        for snapshot in self._select_own_snapshots(memory.contents.snapshots):
            if snapshot.policy and snapshot.candidate.at_ms <= now_ms:
                newest_ms[snapshot.policy] = max(newest_ms[snapshot.policy], snapshot.candidate.at_ms)
        snapshots = frozenset(
            snapshot
            for snapshot in contents.snapshots
            if snapshot.candidate in known or snapshot.candidate.at_ms >= newest_ms[snapshot.policy]
        )
        return replace(contents, snapshots=snapshots)

    def _report_losses(
        self, location: str, memory: _Memory, contents: _Contents, specs: Mapping[str, PolicySpec], now_ms: int
    ) -> None:
        """Report a changed protection, removed pins, and lost snapshots that retention would still keep."""
        before = memory.contents
        if contents.protection != before.protection and location not in self._reported_refusals:
            detail = f"It was {before.protection}, and is now {contents.protection}"
            self._report(location, "has changed its protection", detail)

        # Newer snapshots may have replaced the missing ones, so plan retention as if all of them were still there.
        snapshots = self._select_own_snapshots(before.snapshots | contents.snapshots)
        if unpinned_ids := _find_unpinned_ids(snapshots, before, contents):
            event = f"has lost the pins of {format_amount(len(unpinned_ids), 'snapshots')}"
            self._report(location, event, ", ".join(sorted(unpinned_ids)))

        lost = snapshots - contents.snapshots
        # If the rules have changed, retention may have run before or after that. `PolicyWatch` reports weaker rules.
        for rules in (memory.specs, specs):
            if lost:
                lost &= self._select_kept_snapshots(snapshots, contents.pinned_ids, rules, now_ms)
        if lost:
            event = f"has lost {format_amount(len(lost), 'snapshots')} that retention would have kept"
            lost_ids = sorted(snapshot.id for snapshot in lost)
            self._report(location, event, f"Deleted, damaged or overwritten: {', '.join(lost_ids)}")

    def _select_kept_snapshots(
        self, snapshots: set[_SeenSnapshot], pinned_ids: set[str], specs: Mapping[str, PolicySpec], now_ms: int
    ) -> set[_SeenSnapshot]:
        """Return the snapshots that a retention rule or a pin keeps, and those without a policy that have not expired.

        Retention has further reasons to keep a snapshot, such as a pending copy, or an ancestor that has not handed it
        over. Leaving them out ensures that nothing which retention deletes is reported.
        """
        candidates = defaultdict[str, list[RetentionCandidate]](list)
        for snapshot in snapshots:
            # As in retention, the log index of an ancestor's snapshot is not comparable with ours.
            is_own = snapshot.cluster_ids[0] == self._context.client.cluster_id
            candidate = snapshot.candidate if is_own else replace(snapshot.candidate, log_index=0)
            candidates[snapshot.policy].append(candidate)

        pins = dict.fromkeys(pinned_ids, "")
        expired = {
            ("", candidate.snapshot_id)
            for candidate in candidates[""]
            if 0 < candidate.keep_until_ms <= now_ms and candidate.snapshot_id not in pinned_ids
        }
        for policy, spec in specs.items():
            decisions = plan_retention(candidates[policy], spec, pins, now_ms)
            expired.update((policy, decision.snapshot_id) for decision in decisions if not decision.keep)
        return {snapshot for snapshot in snapshots if (snapshot.policy, snapshot.id) not in expired}

    def _report(self, location: str, event: str, detail: str) -> None:
        self._context.incidents.report(build_incident(self._context.repositories.get(location), event, detail))


def build_incident(repository: RepositoryHandle, event: str, detail: str) -> Incident:
    """Return an incident about a repository. `event` completes the sentence "Repository NAME ..."."""
    return Incident(f"repository/{repository.name}", f"Repository {repository.name} {event}.", _REMEDY, detail=detail)


def _read_contents(window: RecoveryWindow, now_ms: int) -> _Contents:
    manifests = [manifest for manifest in window.manifests if manifest.snapshot_id not in window.damaged_ids]
    pins = [marker.value for marker in list_active_pins(window.repository, now_ms)]
    snapshots = frozenset(map(_SeenSnapshot.from_manifest, manifests))
    return _Contents(window.repository.protection, snapshots, _describe_pins(pins, window.manifests))


def _add_recent_deletions(repository: Repository, contents: _Contents, policies: Sequence[BackupPolicy]) -> _Contents:
    """Return what a repository contained before its recent deletions. Only a locked bucket can tell."""
    if repository.locking is None:
        return contents
    # Imported lazily, because the S3 library is slow to load.
    from quiesce_core.repository.maintenance.locks import read_recent_deletions

    changes_ms = {policy.spec.name: policy.changed_ms for policy in policies}

    def has_known_rules(manifest: Manifest, deleted_ms: int) -> bool:
        # The rules from before a policy's last change, or of a deleted policy, may have allowed the deletion.
        return not manifest.policy or deleted_ms >= changes_ms.get(manifest.policy, math.inf)

    try:
        manifests, pins = read_recent_deletions(repository, has_known_rules)
    except RepositoryUnreachable:
        raise
    except RepositoryUnusable as error:
        # A missing permission must not stop the checks. The renewal needs it too, and raises its own alarm.
        log.warning("could not read the recent deletions", repository=repository.location, error=error.message())
        return contents
    snapshots = contents.snapshots.union(map(_SeenSnapshot.from_manifest, manifests))
    return replace(contents, snapshots=snapshots, pins=contents.pins | _describe_pins(pins, manifests))


def _describe_pins(pins: Collection[Pin], manifests: Collection[Manifest]) -> frozenset[_SeenPin]:
    """Return the permanent pins. The pins of readers are left out, because they come and go with each restore."""
    databases = {database.name for manifest in manifests for database in manifest.databases}
    loss_reasons = set(map(format_pin_reason, databases))
    permanent_pins = (pin for pin in pins if pin.until_ms is None)
    return frozenset(_SeenPin(pin.snapshot_id, pin.reason, pin.reason in loss_reasons) for pin in permanent_pins)


def _find_unpinned_ids(snapshots: Collection[_SeenSnapshot], before: _Contents, contents: _Contents) -> set[str]:
    """Return the ids of those `snapshots` that have lost their last pin, unless `record_loss.py` has replaced it."""
    times_ms = {snapshot.id: snapshot.candidate.at_ms for snapshot in snapshots}

    def is_replaced(old: _SeenPin) -> bool:
        successors = (pin for pin in contents.pins if pin.is_for_loss and pin.reason == old.reason)
        return any(times_ms.get(pin.snapshot_id, 0) > times_ms[old.snapshot_id] for pin in successors)

    unpinned_ids = times_ms.keys() - contents.pinned_ids
    return {pin.snapshot_id for pin in before.pins if pin.snapshot_id in unpinned_ids and not is_replaced(pin)}
