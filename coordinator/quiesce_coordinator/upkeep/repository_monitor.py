"""Checks that each repository can restore what the status says. It runs in the leading coordinator.

A check computes the recovery window, which shows every missing object, and stores the result in the database `system`.
Between two checks, new change files extend the window. After a check, a scrub reads the next part of the bytes, and a
copy gets its lost objects again. A deletion by Quiesce leaves a note, so all other absent snapshots are reported.
"""

from __future__ import annotations

import asyncio
import math
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import TypeVar

import msgspec
import structlog
from msgspec.structs import replace

from quiesce.errors import DamagedObject, QuiesceError, RepositoryBusy, RepositoryMissing, RepositoryUnusable
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_coordinator.cluster_state.documents import DocumentStore, StoredDocument, define_json_class
from quiesce_coordinator.policies.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.policies.timetable import RunRetry
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions, WindowMark
from quiesce_coordinator.repositories.threads import stop_on_exit
from quiesce_coordinator.upkeep.archive_state import ArchiveState, ArchiveStateStore
from quiesce_coordinator.upkeep.queue import (
    ARCHIVING_ROLES,
    UpkeepContext,
    WorkItem,
    WorkPostponed,
    WorkQueue,
    postpone_on_error,
)
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_coordinator.upkeep.window import WindowPromise, WindowState, assess_window, describe_timeline
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.archive.archive_format import GROUP_FILES, ChangeFileHeader
from quiesce_core.repository.archive.lineage_rule import LineageRule, TimelineEnd
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.maintenance.copying import heal_copy
from quiesce_core.repository.maintenance.damage import scrub_repository
from quiesce_core.snapshot.lineage import Lineage

log = structlog.get_logger("check")

# A check costs more for a long archive, so the pause grows by ten seconds for each group of change files.
CHECK_INTERVAL_S = 600.0
MAX_CHECK_INTERVAL_S = 1_800.0
_PAUSE_PER_GROUP_S = 10.0
_RETRY_S = 30.0
# However often operators ask for the status, their checks take at most this part of the time.
_MAX_REFRESH_SHARE = 0.1
# If a backup that damage has started fails with all its retries, or is cancelled, the next one starts after this time.
_BACKUP_PAUSE_S = 600.0
_MAX_EARLIER_WINDOWS = 3
# The newest snapshots of each repository are watched.
MAX_WATCHED_SNAPSHOTS = 2_000


class RepositoryInventory(msgspec.Struct, frozen=True):
    """The snapshots that a repository had, and since when others are missing, in Unix milliseconds."""

    location: str
    repository_id: str
    present: list[str]
    missing: dict[str, int]
    # The last snapshots of policies that are absent, for whatever reason. Their policies only look successful.
    lost: list[str] = []
    # The number of snapshots whose manifest is damaged, or that need a missing or damaged object.
    damaged: int = 0
    # The ids of relatives that have run beside this cluster, until an operator accepts them.
    strangers: list[str] = []
    # The scrub has read the objects whose turn was before this time.
    scrubbed_ms: int = 0
    # How close the cluster's recent snapshots are to the largest possible size.
    size_limit_percent: int = 0


Document = TypeVar("Document", RepositoryInventory, WindowState)
_get_location = attrgetter("location")


def update_inventory(
    inventory: RepositoryInventory, present_ids: Collection[str], deleted_ids: Collection[str], now_ms: int
) -> RepositoryInventory:
    """Return the state after `inventory`. `deleted_ids` are snapshots that were deleted by Quiesce."""
    missing_ids = {*inventory.present, *inventory.missing}.difference(present_ids, deleted_ids)
    missing = {
        snapshot_id: inventory.missing.get(snapshot_id, now_ms)
        for snapshot_id in sorted(missing_ids)[-MAX_WATCHED_SNAPSHOTS:]
    }
    # Ids begin with the time.
    return replace(inventory, present=sorted(present_ids)[-MAX_WATCHED_SNAPSHOTS:], missing=missing)


@dataclass(eq=False)
class _Watch:
    """What this process knows about one repository. Times in seconds are on the monotonic clock."""

    location: str
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_refresh_s: float = -math.inf
    # With continuous backup: the cluster's timeline, the files that it still lacks, and what it must cover.
    timeline: Timeline | None = None
    new_files: deque[ChangeFileHeader] = field(default_factory=lambda: deque(maxlen=GROUP_FILES))
    promise: WindowPromise = WindowPromise()  # noqa: RUF009 - immutable
    # The number of groups of change files.
    groups: float = 0
    # What the last check has left for the scrub, with the repositories from which this one gets copies.
    checked: tuple[RecoveryWindow, RepositoryInventory, list[RepositoryHandle]] | None = None
    scrubbed_ms: int = 0


class RepositoryMonitor:
    """Checks all repositories of the configuration.

    Args:
        context: the cluster and its repositories. The cluster learns the protection of each at the first check.
        queue: runs the checks.
        start_backup: gets the name of a policy, and the reason for a backup.
        throttle: limits all copies together.
        scrub_period_ms: each byte in the repositories of policies is read once in this time. 0: never.
    """

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        start_backup: Callable[[str, str], Awaitable[object]],
        throttle: Throttle,
        scrub_period_ms: int,
    ) -> None:
        client = context.client
        self._inventories = DocumentStore(client, define_json_class("Repository", RepositoryInventory, _get_location))
        self._windows = DocumentStore(client, define_json_class("Window", WindowState, _get_location))
        self._archives = ArchiveStateStore(client)
        self._context = context
        self._repositories = context.repositories
        self._queue = queue
        self._start_backup = start_backup
        self._throttle = throttle
        self._scrub_period_ms = scrub_period_ms
        self._max_interval_s = min(MAX_CHECK_INTERVAL_S, scrub_period_ms / 4_000 or math.inf)
        self._watches = {location: _Watch(location) for location in self._repositories.configured.values()}
        self._missing: dict[str, dict[str, int]] = {}
        # By policy: the cause of the last backup that this process has started, and when it may repeat that.
        self._backups: dict[str, tuple[str, float]] = {}

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the work for each repository. A check requests the scrub, and a new change file the extension."""
        policy = find_continuous_policy(policies)
        # Each change of the policy, and each of its backups, copies and deletions, is in its event log.
        inputs = decisions, policy and (policy.spec, policy.copies, policy.events[-1:])
        retry = RunRetry(max_ms=int(1000 * min(_RETRY_S, self._max_interval_s)))
        for location, watch in self._watches.items():
            period_ms = 1000 * min(max(CHECK_INTERVAL_S, watch.groups * _PAUSE_PER_GROUP_S), self._max_interval_s)
            yield WorkItem(
                WorkKey(WorkKind.CHECK, location), partial(self.check_repository, location), inputs, period_ms, retry
            )
            extend = partial(self._extend_window, watch)
            yield WorkItem(WorkKey(WorkKind.EXTEND_WINDOW, location), extend, retry=retry, roles=ARCHIVING_ROLES)
            yield WorkItem(WorkKey(WorkKind.SCRUB, location), partial(self._heal_and_scrub, watch))

    def add_file(self, location: str, header: ChangeFileHeader) -> None:
        """Extend the window of a repository by a change file that was just stored there."""
        self._watches[location].new_files.append(header)
        self._queue.request(WorkKind.EXTEND_WINDOW, location)

    async def refresh(self) -> None:
        """Check now, as far as that is cheap, and wait for the result. The checks continue after a cancellation."""
        locations = [location for location, watch in self._watches.items() if time.monotonic() >= watch.next_refresh_s]
        # A demoted cluster makes no checks, and only extends its windows.
        keys = [WorkKey(kind, location) for location in locations for kind in (WorkKind.CHECK, WorkKind.EXTEND_WINDOW)]
        for key in keys:
            self._queue.request(key.kind, key.repository)
        await self._queue.wait_idle(keys)

    async def check_repository(self, location: str) -> None:
        """Check one repository, and store the result. Raises its errors, or WorkPostponed if the cluster fails."""
        async with (watch := self._watches[location]).lock:
            began_s = time.monotonic()
            watch.next_refresh_s = math.inf
            watch.timeline = None
            try:
                with postpone_on_error(unless=(RepositoryUnusable, RepositoryMissing, RepositoryBusy, DamagedObject)):
                    # Read this first. If another coordinator stores snapshots meanwhile, the result is refused.
                    entry = await _load_document(self._inventories, location)
                    await self._check_window(watch, entry)
            except RepositoryMissing:
                if entry is not None:
                    raise
                # The first backup or copy creates the repository. Look again soon, without an alarm.
                self._queue.record_result(WorkKey(WorkKind.CHECK, location))
                raise WorkPostponed from None
            finally:
                watch.next_refresh_s = began_s + (time.monotonic() - began_s) / _MAX_REFRESH_SHARE

    async def _check_window(self, watch: _Watch, entry: StoredDocument[RepositoryInventory] | None) -> None:
        # These come before the repository, so that a snapshot which is published meanwhile does not count as lost.
        policies = await self._context.policies.load_policies()
        policies = [policy for policy in policies if watch.location in self._locate_all(policy)]
        active = [policy for policy in policies if not policy.paused]
        own = [policy for policy in policies if self._locate_all(policy)[0] == watch.location]
        lineage = await self._context.lineage_checker.fetch_lineage()
        decisions = await self._context.lineage_checker.load_decisions()
        continuous = find_continuous_policy(policies)
        archive = await self._archives.load_state()
        timeline_id = decisions.get_timeline_id(lineage.cluster_id)
        await self._repositories.known.load()

        def read_window(repository: Repository) -> tuple[RecoveryWindow, RepositoryInventory, WindowPromise]:
            window = compute_window(repository)
            window.get_timeline(timeline_id)
            # Outlines are read at their first use, which must not happen in the event loop.
            outlines = [timeline.outline for timeline in window.timelines.values() if policies]
            watch.groups = sum(len(outline.numbers) for outline in outlines) / GROUP_FILES
            is_known = entry is not None and entry.value.repository_id == repository.id
            before = entry.value if entry and is_known else RepositoryInventory(watch.location, repository.id, [], {})
            present_ids = {manifest.snapshot_id for manifest in window.manifests} | window.damaged_manifests.keys()
            # After the snapshots, because a deletion writes its note before it removes the snapshot.
            absent_ids = {*before.present, *before.missing} - present_ids
            deleted_ids = markers.find_deleted_snapshots(repository.objects, absent_ids) if absent_ids else ()
            inventory = replace(
                update_inventory(before, present_ids, deleted_ids, self._context.clock()),
                lost=sorted({policy.last_snapshot_id for policy in own} - present_ids - {""}),
                damaged=len(window.damaged_ids) + len(window.damaged_manifests),
                strangers=sorted({other.cluster_id for other in decisions.list_strangers(window, lineage)})
                if active
                else [],
                scrubbed_ms=watch.scrubbed_ms or before.scrubbed_ms or self._context.clock(),
                size_limit_percent=_measure_size_limit_percent(window, lineage.cluster_id, own),
            )
            for snapshot_id in inventory.missing.keys() - before.missing.keys():
                log.error("a snapshot has disappeared", snapshot=snapshot_id, repository=watch.location)
            rule = LineageRule(window)
            if not all(policy.is_paused_since_restore for policy in policies):
                with warn_on_error("a trial cluster is not recorded in the repository", QuiesceError):
                    rule.record_trials(lineage.cluster_id)
            return window, inventory, _describe_history(rule, lineage, timeline_id) if continuous else WindowPromise()

        window, inventory, history = await self._context.get_repository(watch.location).run(read_window)
        await self._repositories.known.store_protection(watch.location, window.repository.protection)
        await self._inventories.put(entry, inventory)
        self._missing[watch.location] = inventory.missing
        if continuous is not None:
            watch.timeline = window.timelines[timeline_id]
            watch.promise = _build_promise(watch.location, history, continuous, archive, decisions)
            await self._store_window(watch)
        unusable_ids = {*window.damaged_ids, *window.damaged_manifests, *inventory.missing}
        for policy in own:
            await self._back_up_if_needed(policy, unusable_ids, watch.timeline if policy is continuous else None)
        scrub_key = WorkKey(WorkKind.SCRUB, watch.location)
        if not policies:
            # No later scrub could end the alarm.
            self._queue.record_result(scrub_key)
        elif active and not self._queue.is_running(scrub_key):
            sources = {self._locate_all(policy)[0] for policy in active} - {watch.location, ""}
            watch.checked = window, inventory, list(map(self._context.get_repository, sources))
            self._queue.request(WorkKind.SCRUB, watch.location)

    def _locate_all(self, policy: BackupPolicy) -> list[str]:
        """Return the addresses of the repositories of a policy. An unknown name gives an empty one."""
        return list(map(self._repositories.find_location, policy.repositories))

    async def _extend_window(self, watch: _Watch) -> None:
        async with watch.lock:
            with postpone_on_error():
                if watch.timeline is None:
                    await self._load_timeline_if_demoted(watch)
                await self._look_for_takeover(watch)
                await self._store_window(watch)

    async def _load_timeline_if_demoted(self, watch: _Watch) -> None:
        """Read the timeline of a demoted cluster from a repository.

        Normally a check loads it, but a demoted cluster runs no checks. Its recovery window would never advance again
        after a restart of the coordinator, or after a demotion that cancelled a running check.
        """
        context = self._context
        if (await context.client.admin.get_replication()).role != CLUSTER_ROLE_DEMOTED:
            return
        policy = find_continuous_policy(await context.policies.load_policies())
        if policy is None or watch.location not in self._locate_all(policy):
            return
        archive = await self._archives.load_state()
        lineage = await context.lineage_checker.fetch_lineage()
        decisions = await context.lineage_checker.load_decisions()
        timeline_id = decisions.get_timeline_id(lineage.cluster_id)
        await self._repositories.known.load()

        def read_timeline(repository: Repository) -> tuple[Timeline, WindowPromise]:
            window = compute_window(repository)
            timeline = window.get_timeline(timeline_id)
            # The outline is read at its first use, which must not happen in the event loop.
            _ = timeline.outline
            return timeline, _describe_history(LineageRule(window), lineage, timeline_id)

        watch.timeline, history = await context.get_repository(watch.location).run(read_timeline)
        watch.promise = _build_promise(watch.location, history, policy, archive, decisions)

    async def _look_for_takeover(self, watch: _Watch) -> None:
        """End the window of a demoted cluster where its standby took over."""
        client = self._context.client
        if (timeline := watch.timeline) is None or watch.promise.end is not None:
            return

        def find_end(repository: Repository) -> TimelineEnd | None:
            return LineageRule.read_for_cluster(repository, client.cluster_id or "").find_end(timeline)

        if (await client.admin.get_replication()).role == CLUSTER_ROLE_DEMOTED:
            end = await self._context.get_repository(watch.location).run(find_end)
            watch.promise = watch.promise._replace(end=end)

    async def _store_window(self, watch: _Watch) -> None:
        if (timeline := watch.timeline) is None:
            return
        while watch.new_files:
            header = watch.new_files.popleft()
            # A file with a known number was in the listing, unless the archive has lost all its files and begun again.
            is_known = (
                header.number in timeline.outline.numbers and header.span.until <= timeline.outline.spans[-1].until
            )
            if header.cluster_id != timeline.id or not (is_known or timeline.add_file(header)):
                self._queue.request(WorkKind.CHECK, watch.location)
        entry = await _load_document(self._windows, watch.location)
        previous = entry.value if entry else WindowState(watch.location, 0)
        await self._windows.put(entry, assess_window(previous, timeline, watch.promise))

    async def _back_up_if_needed(self, policy: BackupPolicy, unusable_ids: set[str], timeline: Timeline | None) -> None:
        """Start a backup if the newest state cannot be restored: at first, after a gap, and after damage."""
        name = policy.spec.name
        cause = timeline.explain_lost_end() if timeline else ""
        if policy.last_snapshot_id in unusable_ids:
            cause = f"snapshot {policy.last_snapshot_id} is missing or damaged"
        if not cause:
            self._backups.pop(name, None)
        elif not (policy.paused or policy.backups.table.running):
            last_cause, repeat_s = self._backups.get(name, ("", 0.0))
            if cause != last_cause or time.monotonic() >= repeat_s:
                await self._start_backup(name, f"a snapshot is needed: {cause}")
                self._backups[name] = cause, time.monotonic() + _BACKUP_PAUSE_S
                hit_failpoint("archive.backup")

    async def _heal_and_scrub(self, watch: _Watch) -> None:
        """Read the bytes whose turn it is, and give a copy its lost objects. This may take minutes."""
        if watch.checked is None:
            raise WorkPostponed
        (window, inventory, sources), watch.checked = watch.checked, None
        repository = self._context.get_repository(watch.location)
        has_holes = any(timeline.outline.lost_numbers for timeline in window.timelines.values())
        has_changed = False
        period_ms = self._scrub_period_ms
        now_ms = self._context.clock()
        # After a long pause or a jump of the clock, one period is enough.
        since_ms = now_ms - min(now_ms - inventory.scrubbed_ms, period_ms)
        until_ms = min(now_ms, since_ms + int(2_000 * self._max_interval_s))
        with stop_on_exit() as check_stopped:
            try:
                if period_ms and abs(now_ms - since_ms) >= 500 * min(CHECK_INTERVAL_S, self._max_interval_s):
                    scrub = partial(scrub_repository, window, since_ms, until_ms, period_ms, check_stopped)
                    has_changed = await repository.run_blocking(scrub)
                    watch.scrubbed_ms = until_ms
                for source in sources if has_holes or inventory.damaged or inventory.missing else ():
                    original = await source.run(lambda opened: opened)
                    heal = partial(heal_copy, original, window, inventory.missing, check_stopped, self._throttle)
                    if count := await repository.run_blocking(heal, source=source):
                        log.warning(
                            "a copy had lost objects, and is repaired", repository=watch.location, repairs=count
                        )
                        has_changed = True
            finally:
                if has_changed:
                    self._queue.request(WorkKind.CHECK, watch.location)

    async def load_inventories(self) -> dict[str, RepositoryInventory]:
        """Return what the leading coordinator has found, by the name of the repository."""
        inventories = {entry.value.location: entry.value for entry in await self._inventories.load_all()}
        self._missing = {location: inventory.missing for location, inventory in inventories.items()}
        return {
            name: inventories.get(address) or RepositoryInventory(address, "", [], {})
            for name, address in self._repositories.configured.items()
        }

    async def load_windows(self) -> dict[str, WindowState]:
        """Return the windows that the leading coordinator has computed, by the name and by the address."""
        archive = await self._archives.load_state()
        states = (entry.value for entry in await self._windows.load_all())
        windows = {state.location: state for state in states if state.since_ms == (archive.since_ms if archive else 0)}
        return windows | {
            name: windows[address] for name, address in self._repositories.configured.items() if address in windows
        }

    def list_missing(self, location: str, present_ids: Collection[str]) -> list[SnapshotSummary]:
        """Return the missing snapshots of a repository, except `present_ids`, without asking the cluster."""
        # With an address, a command would not ask the coordinator, and would need the repository's key.
        name = self._repositories.get(location).name
        return [
            SnapshotSummary(id=snapshot_id, damage=_format_missing_message(snapshot_id, name, since_ms))
            for snapshot_id, since_ms in self._missing.get(location, {}).items()
            if snapshot_id not in present_ids
        ]


def _describe_history(rule: LineageRule, lineage: Lineage, timeline_id: str) -> WindowPromise:
    """Return the windows before the cluster's timeline, and where that timeline ends."""
    statuses = (describe_timeline(timeline) for timeline in rule.list_history(lineage) if timeline.id != timeline_id)
    earlier = [status for status in statuses if status.snapshot_id][:_MAX_EARLIER_WINDOWS]
    return WindowPromise(earlier=earlier, end=rule.find_end(rule.window.get_timeline(timeline_id)))


def _build_promise(
    location: str,
    history: WindowPromise,
    policy: BackupPolicy,
    archive: ArchiveState | None,
    decisions: LineageDecisions,
) -> WindowPromise:
    """Complete the result of `_describe_history` with the period that the window in a repository must cover."""
    return history._replace(
        since_ms=archive.since_ms if archive else 0,
        window_ms=policy.spec.continuous_ms,
        accepted=decisions.accepted_losses.get(location, WindowMark()),
        has_begun=bool(archive and archive.progress),
    )


def _measure_size_limit_percent(window: RecoveryWindow, cluster_id: str, policies: Sequence[BackupPolicy]) -> int:
    """Return how close the cluster's newest snapshot, or the last one of a policy, is to the largest possible size."""
    manifests = [manifest for manifest in window.manifests if manifest.cluster_id == cluster_id]
    last_ids = {policy.last_snapshot_id for policy in policies}
    recent = [manifest for manifest in manifests if manifest is manifests[-1] or manifest.snapshot_id in last_ids]
    return int(100 * max((manifest.size_limit_fraction for manifest in recent), default=0))


async def _load_document(store: DocumentStore[Document], location: str) -> StoredDocument[Document] | None:
    return next((entry for entry in await store.load_all() if entry.value.location == location), None)


def _format_missing_message(snapshot_id: str, repository: str, since_ms: int) -> str:
    command = shlex.join(["quiesce", "snapshots", "delete", snapshot_id, "--force", "--repository", repository])
    return (
        f"it has been missing since {format_time(since_ms)}, and Quiesce has not deleted it. Copy it back (see "
        f"`quiesce repository copy --help`), or accept the loss with `{command}`"
    )
