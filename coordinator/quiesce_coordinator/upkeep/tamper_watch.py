"""Reports when a repository loses kept snapshots, pins, locks or its protection, whoever caused it (P30).

The repository check trusts the inventory in the cluster and the tombstones in the repository. An intruder with the
files of a node can forge both, and can keep a coordinator from leading. Every coordinator therefore also compares each
repository with its own memory, and decides by itself whether retention would have deleted a snapshot that is gone.
In a locked bucket, `lock_renewer.py` also finds the deletions that happened while no coordinator was watching.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import msgspec
import structlog

from quiesce.errors import QuiesceError, RepositoryChanged
from quiesce.text import format_amount, format_time
from quiesce.v1.policies_pb2 import PolicySpec
from quiesce_coordinator.incidents import Incident
from quiesce_coordinator.policies.policies import BackupPolicy
from quiesce_coordinator.policies.retention import RetentionCandidate, plan_retention
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.upkeep.queue import PLAN_INTERVAL_S, UpkeepContext
from quiesce_core.repository.archive.window import RecoveryWindow, compute_window
from quiesce_core.repository.removal import list_active_pins
from quiesce_core.repository.repository import read_snapshot_lock_end_ms
from quiesce_core.repository.storage.protection import Protection, compute_min_lock_ms
from quiesce_core.snapshot.containers import compute_digest
from quiesce_core.snapshot.manifest import Manifest

log = structlog.get_logger("check")

_REMEDY = "If this was not intended, follow docs/runbooks/ransomware.md before the locks expire."


@dataclass(frozen=True, slots=True)
class _SeenSnapshot:
    """An intact snapshot. If its manifest is overwritten with other contents, it becomes a different value."""

    policy: str
    timeline_id: str
    manifest_digest: bytes
    candidate: RetentionCandidate

    @classmethod
    def from_manifest(cls, manifest: Manifest) -> _SeenSnapshot:
        digest = compute_digest(msgspec.msgpack.encode(manifest))
        return cls(manifest.policy, manifest.timeline_id, digest, RetentionCandidate.from_manifest(manifest))

    @property
    def id(self) -> str:
        return self.candidate.snapshot_id


@dataclass(frozen=True, slots=True)
class _Contents:
    """The protection of a repository, its pins, and this cluster's intact snapshots in it."""

    protection: Protection
    snapshots: frozenset[_SeenSnapshot]
    pinned_ids: frozenset[str]


@dataclass(frozen=True, slots=True)
class _Memory:
    """What the last comparison found. The contents lack backdated snapshots. `ended_s` is on the monotonic clock."""

    contents: _Contents
    kept: frozenset[_SeenSnapshot]
    ended_s: float


class TamperWatch:
    """Compares each repository with what this coordinator last saw there, and reports losses as incidents.

    Args:
        context: the cluster and its repositories.
        interval_s: a repository is read again if no check has reported its contents for this long.
    """

    def __init__(self, context: UpkeepContext, interval_s: float) -> None:
        self._context = context
        self._interval_s = interval_s
        # Both are keyed by repository address.
        self._memories: dict[str, _Memory] = {}
        self._reported_refusals: dict[str, str] = {}
        # The addresses of the repositories whose locks had been renewed in time at the last comparison.
        self._renewed_locations: set[str] = set()

    async def run(self) -> None:
        """Watch the repositories until cancelled. This reads nothing while this coordinator's own checks succeed."""
        async with asyncio.TaskGroup() as tasks:
            for location in set(self._context.repositories.configured.values()):
                tasks.create_task(self._watch_repository(location))

    async def _watch_repository(self, location: str) -> None:
        retry = RunRetry(first_ms=int(1000 * PLAN_INTERVAL_S), max_ms=int(1000 * self._interval_s))
        failures = 0
        while True:
            memory = self._memories.get(location)
            if memory and (wait_s := memory.ended_s + self._interval_s - time.monotonic()) > 0:
                failures = 0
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
            failures += 1
            await asyncio.sleep(retry.compute_backoff_ms(failures) / 1000)

    async def read_and_compare(self, location: str) -> None:
        """Read a repository and compare it. Raises QuiesceError if the cluster or the repository cannot be read."""
        policies = await self._context.policies.load_policies()
        repository = self._context.get_repository(location)
        began_s = time.monotonic()
        with self.report_refusal(location):
            window = await repository.run(compute_window)
        await self.compare(window, repository, policies, began_s)

    def _read_contents(self, window: RecoveryWindow) -> _Contents:
        # Other clusters delete their snapshots by rules that this coordinator does not know.
        snapshots = frozenset(
            _SeenSnapshot.from_manifest(manifest)
            for manifest in window.manifests
            if manifest.cluster_id == self._context.client.cluster_id and manifest.snapshot_id not in window.damaged_ids
        )
        pins = list_active_pins(window.repository, self._context.clock())
        # The pins of readers expire, and come and go with each restore.
        pinned_ids = frozenset(pin.subject for pin in pins if pin.value.until_ms is None)
        return _Contents(window.repository.protection, snapshots, pinned_ids)

    @contextlib.contextmanager
    def report_refusal(self, location: str) -> Iterator[None]:
        """Report once if the block refuses a repository because it has changed. The error is raised again."""
        try:
            yield
        except RepositoryChanged as error:
            if self._reported_refusals.get(location) != error.message():
                self._reported_refusals[location] = error.message()
                self._report(location, "has changed its protection", error.message())
            raise

    async def compare(
        self, window: RecoveryWindow, repository: RepositoryHandle, policies: Sequence[BackupPolicy], began_s: float
    ) -> None:
        """Report what a repository has lost, and remember its contents.

        `began_s` is when the caller began to compute `window`, on the monotonic clock.

        Raises:
            RepositoryUnusable: the pins or the locks cannot be read.
        """
        location = repository.location
        contents = await repository.run_blocking(lambda: self._read_contents(window))
        specs = {policy.spec.name: policy.spec for policy in policies}
        now_ms = self._context.clock()
        memory = self._memories.get(location)
        if memory is not None:
            if began_s < memory.ended_s:
                # The two readings overlapped, so this one may lack a snapshot that is merely new.
                return
            contents = self._drop_backdated_snapshots(memory, contents, now_ms)
            self._report_losses(location, memory, contents, specs, now_ms)
        kept = _select_kept_snapshots(contents.snapshots, contents.pinned_ids, specs, now_ms)
        self._memories[location] = _Memory(contents, kept, time.monotonic())
        self._reported_refusals.pop(location, None)
        await self._check_lock_renewal(window, repository, {snapshot.id for snapshot in contents.snapshots})

    async def _check_lock_renewal(
        self, window: RecoveryWindow, repository: RepositoryHandle, snapshot_ids: Collection[str]
    ) -> None:
        """Report if the renewal of the locks has stopped. The condition `locks-overdue` relies on the inventory."""
        locking = window.repository.locking
        oldest = next((manifest for manifest in window.manifests if manifest.snapshot_id in snapshot_ids), None)
        if locking is None or oldest is None:
            return
        until_ms = await repository.run_blocking(lambda: read_snapshot_lock_end_ms(locking, oldest))
        location = repository.location
        if until_ms - self._context.clock() >= compute_min_lock_ms(locking.days):
            self._renewed_locations.add(location)
        elif location in self._renewed_locations:
            self._renewed_locations.remove(location)
            detail = f"Snapshot {oldest.snapshot_id} is locked until {format_time(until_ms)}"
            self._report(location, "has locks that are not renewed", detail)

    def _drop_backdated_snapshots(self, memory: _Memory, contents: _Contents, now_ms: int) -> _Contents:
        """Leave out the new snapshots that claim to be older than a known snapshot of their policy.

        Forged manifests with a date in each month would make retention delete the real monthly snapshots. They must not
        excuse that loss. A copy can also arrive late, but its original is known from another repository.
        """
        known = {snapshot.candidate for other in self._memories.values() for snapshot in other.contents.snapshots}
        newest_ms = defaultdict[str, float](lambda: -math.inf)
        for snapshot in memory.contents.snapshots:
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

        own_ids = {snapshot.id for snapshot in before.snapshots}
        if unpinned_ids := own_ids & (before.pinned_ids - contents.pinned_ids):
            event = f"has lost the pins of {format_amount(len(unpinned_ids), 'snapshots')}"
            self._report(location, event, ", ".join(sorted(unpinned_ids)))

        if gone := memory.kept - contents.snapshots:
            # Newer snapshots may have replaced these in the meantime, so plan again as if they were still there.
            still_kept = _select_kept_snapshots(contents.snapshots | gone, contents.pinned_ids, specs, now_ms)
            if lost_ids := sorted(snapshot.id for snapshot in gone & still_kept):
                event = f"has lost {format_amount(len(lost_ids), 'snapshots')} that retention would have kept"
                self._report(location, event, f"Deleted, damaged or overwritten: {', '.join(lost_ids)}")

    def _report(self, location: str, event: str, detail: str) -> None:
        name = self._context.get_repository(location).name
        summary = f"Repository {name} {event}."
        self._context.incidents.report(Incident(f"repository/{name}", summary, _REMEDY, detail=detail))


def _select_kept_snapshots(
    snapshots: Collection[_SeenSnapshot], pinned_ids: Collection[str], specs: Mapping[str, PolicySpec], now_ms: int
) -> frozenset[_SeenSnapshot]:
    """Return the snapshots that a retention rule or a pin keeps, and all snapshots without a policy.

    Retention has further reasons to keep a snapshot, such as a pending copy. Leaving them out ensures that nothing
    which retention deletes is reported.
    """
    groups = defaultdict[tuple[str, str], list[_SeenSnapshot]](list)
    for snapshot in snapshots:
        groups[snapshot.policy, snapshot.timeline_id].append(snapshot)

    pins = dict.fromkeys(pinned_ids, "")
    kept = set(snapshots)
    for (policy, _), group in groups.items():
        if policy in specs:
            decisions = plan_retention([snapshot.candidate for snapshot in group], specs[policy], pins, now_ms)
            expired_ids = {decision.snapshot_id for decision in decisions if not decision.keep}
            kept.difference_update(snapshot for snapshot in group if snapshot.id in expired_ids)
    return frozenset(kept)
