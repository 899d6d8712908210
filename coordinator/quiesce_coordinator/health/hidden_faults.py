"""Reports the faults that a repository shows, but that the conditions do not report (P30).

The conditions about old snapshots, late copies, the recovery window and the locks are derived from documents in the
cluster, which an intruder on a node can forge. Each coordinator therefore applies the same rules to what it reads from
the repository. A fault becomes an incident only if its ordinary condition stays absent, so it is never reported twice.
"""

import asyncio
import contextlib
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from quiesce.errors import QuiesceError
from quiesce.text import format_amount, format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce_coordinator.health.conditions import Condition, ConditionKind
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import WindowMark
from quiesce_coordinator.scheduling.policies import BackupPolicy, RunKind
from quiesce_coordinator.scheduling.timetable import MAX_COPY_DELAY_MS
from quiesce_coordinator.upkeep.queue import UpkeepContext
from quiesce_coordinator.upkeep.tamper_watch import build_incident
from quiesce_coordinator.upkeep.window import WindowRequirement, WindowState, assess_window
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.repository.archive import archive_format
from quiesce_core.repository.archive.window import RecoveryWindow
from quiesce_core.repository.removal import list_active_pins
from quiesce_core.repository.repository import list_format_and_key_objects, list_objects_of_snapshots
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.protection import compute_min_lock_ms
from quiesce_core.snapshot.manifest import Manifest

# Each lock costs one request, so the locks of a large repository are spread over many readings.
_MAX_LOCKS_PER_READING = 1_000
# A clock error is no loss that an intruder could hide, so treat all of them as accepted.
_ALL_CLOCK_ERRORS = WindowMark(time_ms=sys.maxsize)


class _Fault(NamedTuple):
    """Something that is wrong with a repository. `event` completes a sentence about it, and identifies the fault."""

    event: str
    detail: str
    # The kinds and subjects of the ordinary conditions that report this fault, or its cause.
    conditions: set[tuple[ConditionKind, str]]


@dataclass(slots=True)
class _PolicyHistory:
    """What a repository has shown of a policy since the policy was first seen active. Times are Unix milliseconds."""

    # When the newest snapshot was finished, or when the policy was first seen if that is later.
    backed_up_ms: int
    # None without continuous backup.
    window: WindowState | None = None


class HiddenFaultWatch:
    """Reports a fault as an incident if it has lacked a condition for a whole interval.

    Args:
        context: the cluster and its repositories.
        interval_s: the longest time between two repository checks. Until then, the leader may not know of the fault.
        list_conditions: returns the conditions that this coordinator shows.
    """

    def __init__(
        self, context: UpkeepContext, interval_s: float, list_conditions: Callable[[], Sequence[Condition]]
    ) -> None:
        self._context = context
        self._interval_ms = int(1000 * interval_s)
        self._list_conditions = list_conditions
        # By repository address.
        self._finders: dict[str, _FaultFinder] = {}

    async def inspect_repository(
        self, window: RecoveryWindow, repository: RepositoryHandle, policies: Sequence[BackupPolicy]
    ) -> None:
        """Judge a reading of a repository. Raises QuiesceError if the cluster or the archive cannot be read."""
        client = self._context.client
        if (await client.system.read_state()).role != CLUSTER_ROLE_PRIMARY:
            # Only a primary takes backups and renews locks.
            self._finders.clear()
            return
        finder = self._finders.get(repository.location)
        if finder is None or finder.cluster_id != client.cluster_id:
            finder = _FaultFinder(self._context, repository, self._interval_ms)
            self._finders[repository.location] = finder
        for fault in await finder.find_new_faults(window, policies, self._list_conditions):
            self._context.incidents.report(build_incident(repository, fault.event, fault.detail))


class _FaultFinder:
    """Judges one repository of one cluster, using nothing but the settings of its policies and its own memory."""

    def __init__(self, context: UpkeepContext, repository: RepositoryHandle, interval_ms: int) -> None:
        self.cluster_id = context.client.cluster_id
        self._context = context
        self._repository = repository
        self._interval_ms = interval_ms
        self._lock = asyncio.Lock()
        # By policy name.
        self._histories: dict[str, _PolicyHistory] = {}
        # By stored name. A lock cannot be shortened, so it is read again only when it seems to be overdue.
        self._lock_ends_ms: dict[str, int] = {}
        # Since when each fault has lacked a condition, by its `event`.
        self._hidden_since_ms: dict[str, int] = {}
        self._reported_events: set[str] = set()
        # An intruder must not know which change files are sampled, or it could renew only their locks.
        self._sample_offset = secrets.randbelow(archive_format.GROUP_FILES)

    async def find_new_faults(
        self,
        window: RecoveryWindow,
        policies: Sequence[BackupPolicy],
        list_conditions: Callable[[], Sequence[Condition]],
    ) -> list[_Fault]:
        """Return the faults that have lacked a condition for a whole interval. Each fault is returned only once.

        Raises:
            RepositoryUnusable: the archive cannot be read.
        """
        async with self._lock:
            now_ms = self._context.clock()
            faults = await self._repository.run_blocking(lambda: list(self._find_faults(window, policies, now_ms)))
        shown = {(condition.kind, condition.subject) for condition in list_conditions()}
        hidden = [fault for fault in faults if fault.conditions.isdisjoint(shown)]
        self._hidden_since_ms = {fault.event: self._hidden_since_ms.get(fault.event, now_ms) for fault in hidden}
        self._reported_events &= {fault.event for fault in faults}
        lasting = (fault for fault in hidden if now_ms - self._hidden_since_ms[fault.event] >= self._interval_ms)
        new_faults = [fault for fault in lasting if fault.event not in self._reported_events]
        self._reported_events.update(fault.event for fault in new_faults)
        return new_faults

    def _find_faults(self, window: RecoveryWindow, policies: Sequence[BackupPolicy], now_ms: int) -> Iterator[_Fault]:
        intact = [manifest for manifest in window.manifests if manifest.snapshot_id not in window.damaged_ids]
        yield from self._check_locks(window, intact, now_ms)

        find_location = self._context.repositories.find_location
        histories = {}
        for policy in policies:
            names = [name for name in policy.repositories if find_location(name) == self._repository.location]
            if policy.paused or not names:
                continue
            name = policy.spec.name
            history = self._histories.get(name) or _PolicyHistory(backed_up_ms=now_ms)
            histories[name] = history
            manifests = [
                manifest for manifest in intact if (manifest.cluster_id, manifest.policy) == (self.cluster_id, name)
            ]
            yield from _check_newest_snapshot(policy, names[0], history, manifests, now_ms)
            yield from self._check_window(policy, names[0], history, window, manifests, now_ms)
        self._histories = histories

    def _check_window(
        self,
        policy: BackupPolicy,
        repository: str,
        history: _PolicyHistory,
        window: RecoveryWindow,
        manifests: Sequence[Manifest],
        now_ms: int,
    ) -> Iterator[_Fault]:
        """Yield a fault if a period that this coordinator has seen restorable is missing from the recovery window."""
        name = policy.spec.name
        if not policy.spec.continuous_ms:
            history.window = None
            return
        previous = history.window or WindowState(self._repository.location, since_ms=now_ms)
        history.window = previous
        if not manifests:
            return
        timeline = window.get_timeline(manifests[-1].timeline_id)
        spans = timeline.coverage.spans
        requirement = WindowRequirement(
            previous.since_ms,
            policy.spec.continuous_ms,
            accepted=_ALL_CLOCK_ERRORS,
            has_begun=bool(spans) and spans[-1].until_ms >= previous.since_ms,
            # A new timeline starts a new window.
            policy=f"{name} in {timeline.id}",
            is_owned=lambda manifest: manifest.policy == name,
        )
        history.window = assess_window(previous, timeline, requirement)
        if period := history.window.gap or history.window.loss:
            subject = name if repository == policy.repositories[0] else f"{name}/{repository}"
            yield _Fault(
                f"has lost the period from {format_time(period.start_ms)} in the recovery window of policy {name}",
                f"It ends at {format_time(period.end_ms)}: {period.gap}. The loss was accepted, or is being hidden",
                {
                    (ConditionKind.ARCHIVE_GAP, subject),
                    (ConditionKind.WINDOW_SHORT, subject),
                    (ConditionKind.ARCHIVE_DIVERGED, ""),
                },
            )

    def _check_locks(self, window: RecoveryWindow, manifests: Sequence[Manifest], now_ms: int) -> Iterator[_Fault]:
        """Yield a fault if the lock of a snapshot, key, pin or sampled change file has not been renewed in time."""
        repository = window.repository
        locking = repository.locking
        if locking is None or not any(manifest.cluster_id == self.cluster_id for manifest in manifests):
            return
        to_stored_name = repository.objects.to_stored_name
        pin_names = (pin.name for pin in list_active_pins(repository, now_ms) if pin.value.until_ms is None)
        other_names = (*list_format_and_key_objects(repository), *pin_names, *self._sample_changes(window, manifests))
        # Unlike a snapshot, these objects may get their first lock only from the next backup or renewal.
        late_locked_names = set(map(to_stored_name, other_names))
        manifest_names = (storage.format_manifest_name(manifest.snapshot_id) for manifest in manifests)
        names = late_locked_names.union(map(to_stored_name, (*manifest_names, *list_objects_of_snapshots(manifests))))
        ends_ms = {name: self._lock_ends_ms.get(name, 0) for name in names}
        self._lock_ends_ms = ends_ms

        required_ms = now_ms + compute_min_lock_ms(locking.days)
        due_names = sorted((name for name in names if ends_ms[name] < required_ms), key=ends_ms.__getitem__)
        overdue_names = []
        # Retention may just have deleted an object. If no lock can be read, `locks-overdue` reports that.
        with (
            warn_on_error("could not read a lock", QuiesceError, repository=repository.location),
            contextlib.closing(locking.open_versions().iter_lock_ends(due_names[:_MAX_LOCKS_PER_READING])) as lock_ends,
        ):
            for name, until_ms in lock_ends:
                ends_ms[name] = until_ms
                if until_ms < required_ms and (until_ms or name not in late_locked_names):
                    overdue_names.append(name)
        if overdue_names:
            first = min(overdue_names, key=ends_ms.__getitem__)
            yield _Fault(
                "has locks that are not renewed",
                f"At least {format_amount(len(overdue_names), 'objects')}, such as {first}, which is locked until "
                f"{format_time(ends_ms[first]) if ends_ms[first] else 'now'}",
                {(ConditionKind.LOCKS_OVERDUE, self._repository.name)},
            )

    def _sample_changes(self, window: RecoveryWindow, manifests: Sequence[Manifest]) -> Iterator[str]:
        """Yield the name of one change file in each group, because there are too many files to read all their locks."""
        for timeline_id in {manifest.timeline_id for manifest in manifests}:
            timeline = window.get_timeline(timeline_id)
            coverage = timeline.coverage
            if not coverage.numbers:
                continue
            offset = self._sample_offset % len(coverage.numbers)
            for number in coverage.numbers[offset :: archive_format.GROUP_FILES]:
                if not any(number in lost_numbers for lost_numbers in coverage.lost_numbers):
                    yield timeline.archive.format_name(number)


def _check_newest_snapshot(
    policy: BackupPolicy, repository: str, history: _PolicyHistory, manifests: Sequence[Manifest], now_ms: int
) -> Iterator[_Fault]:
    """Yield a fault if the policy's next snapshot, or its copy, is overdue in the repository with this name."""
    name = policy.spec.name
    # A time in the future would suppress the alarm until then.
    ends_ms = (manifest.ended_ms for manifest in manifests if manifest.ended_ms <= now_ms)
    history.backed_up_ms = max([history.backed_up_ms, *ends_ms])
    schedule = policy.get_schedule(RunKind.BACKUP)
    deadline_ms = schedule.compute_deadline_ms(history.backed_up_ms)
    conditions = {(ConditionKind.SNAPSHOT_TOO_OLD, name)}
    if repository != policy.repositories[0]:
        deadline_ms += MAX_COPY_DELAY_MS
        conditions.add((ConditionKind.COPY_BEHIND, f"{name}/{repository}"))
    if now_ms > deadline_ms:
        due = format_time(schedule.find_next_ms(history.backed_up_ms))
        detail = f"A backup was due at {due}, but the cluster's record of the policy shows no delay"
        yield _Fault(f"no longer receives the snapshots of policy {name}", detail, conditions)
