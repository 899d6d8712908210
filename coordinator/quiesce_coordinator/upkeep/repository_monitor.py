"""Verifies that each repository can restore what the status claims (P19). Runs in the leading coordinator.

There are three work items per repository:

* The check lists the repository and computes its recovery window, which reveals any missing object. It stores the
  window and an inventory of the snapshots in the `system` database, where the health rules read them.
* Between checks, the extension adds newly written change files to the window.
* After a check, the scrub reads the next portion of the data, and repairs a copy from its source.

Quiesce leaves a deletion marker when it deletes a snapshot. Any snapshot that disappears without one is reported.
"""

import asyncio
import math
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Annotated, NamedTuple

import msgspec
import structlog
from msgspec.structs import replace

from quiesce.errors import DamagedObject, QuiesceError, RepositoryBusy, RepositoryMissing, RepositoryUnusable
from quiesce.text import format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_DEMOTED
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import CachedDocumentStore, StoredDocument
from quiesce_coordinator.repositories.access import RepositoryHandle
from quiesce_coordinator.repositories.lineage import LineageDecisions, WindowMark
from quiesce_coordinator.scheduling.policies import BackupPolicy, find_continuous_policy
from quiesce_coordinator.scheduling.timetable import RunRetry
from quiesce_coordinator.upkeep.archive_state import ArchiveState, ArchiveStateStore
from quiesce_coordinator.upkeep.name_exchange import NameExchange
from quiesce_coordinator.upkeep.pruner import SnapshotOwner
from quiesce_coordinator.upkeep.queue import (
    ARCHIVING_ROLES,
    UpkeepContext,
    WorkItem,
    WorkPostponed,
    WorkQueue,
    postpone_on_error,
)
from quiesce_coordinator.upkeep.record_loss import RecordLoss
from quiesce_coordinator.upkeep.results import WorkKey, WorkKind
from quiesce_coordinator.upkeep.tamper_watch import TamperWatch
from quiesce_coordinator.upkeep.window import (
    WindowRequirement,
    WindowState,
    assess_window,
    describe_timeline,
    explain_needed_snapshot,
)
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.throttle import Throttle
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.unknown_fields.shapes import keyed_by
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.archive.archive_format import GROUP_FILES, ChangeFileHeader
from quiesce_core.repository.archive.lineage_rule import LineageRule, TimelineEnd
from quiesce_core.repository.archive.window import RecoveryWindow, Timeline, compute_window
from quiesce_core.repository.maintenance.copying import heal_copy
from quiesce_core.repository.maintenance.damage import scrub_repository
from quiesce_core.repository.name_uses import record_repeated_labels
from quiesce_core.repository.repository import read_snapshot_lock_end_ms
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.lineage import Lineage

log = structlog.get_logger("check")

# Checking a long archive costs more, so the interval is ten seconds per group of change files, within these bounds.
CHECK_INTERVAL_S = 600.0
MAX_CHECK_INTERVAL_S = 1_800.0
_PAUSE_PER_GROUP_S = 10.0
_RETRY_S = 30.0
# Checks triggered by status requests may take at most this fraction of the time, however often operators ask.
_MAX_REFRESH_SHARE = 0.1
# If a backup triggered by damage fails all its retries or is cancelled, wait this long before starting another.
_BACKUP_PAUSE_S = 600.0
_MAX_EARLIER_WINDOWS = 3
# Only the newest snapshots in each repository are tracked.
MAX_WATCHED_SNAPSHOTS = 2_000
# A health report contains no more conditions than this. Further losses are still pinned.
_MAX_REPORTED_LOSSES = 500


class RepositoryInventory(msgspec.Struct, frozen=True):
    """The snapshots that the last check found in a repository. Times are Unix milliseconds."""

    location: str
    repository_id: str
    present: list[str]
    # When each snapshot that disappeared was first found missing, by snapshot id.
    missing: dict[str, int]
    # Each policy's last snapshot, if it is absent for any reason. Such a policy only appears to be successful.
    lost: list[str] = []
    # The number of snapshots whose manifest is damaged, or that need a missing or damaged object.
    damaged: int = 0
    # The ids of related clusters that ran in parallel with this one, and that no operator has accepted yet.
    strangers: list[str] = []
    # The scrub has read all objects that were scheduled before this time.
    scrubbed_ms: int = 0
    # The size of the cluster's recent snapshots, as a percentage of the maximum snapshot size.
    size_limit_percent: int = 0
    # When the lock of the oldest snapshot expires, which a renewal extends last. 0 without locks or snapshots.
    locked_until_ms: int = 0
    lock_days: int = 0
    # The databases that have lost records, according to the policies that back up directly to this repository.
    record_losses: Annotated[list[RecordLoss], keyed_by("policy", "database", "snapshot_id")] = []


_get_location = attrgetter("location")
INVENTORIES = JsonDocumentClass("Repository", TolerantCodec(RepositoryInventory), _get_location)
WINDOW_STATES = JsonDocumentClass("Window", TolerantCodec(WindowState), _get_location)


def update_inventory(
    inventory: RepositoryInventory, present_ids: Collection[str], deleted_ids: Collection[str], now_ms: int
) -> RepositoryInventory:
    """Update an inventory from a new listing. Snapshots that Quiesce deleted (`deleted_ids`) are not missing."""
    missing_ids = {*inventory.present, *inventory.missing}.difference(present_ids, deleted_ids)
    missing = {
        snapshot_id: inventory.missing.get(snapshot_id, now_ms)
        for snapshot_id in sorted(missing_ids)[-MAX_WATCHED_SNAPSHOTS:]
    }
    # Snapshot ids start with a timestamp, so this keeps the newest ones.
    return replace(inventory, present=sorted(present_ids)[-MAX_WATCHED_SNAPSHOTS:], missing=missing)


class _ClusterHistory(NamedTuple):
    """The cluster's own record of its history, which a repository's contents are compared with."""

    lineage: Lineage
    decisions: LineageDecisions
    archive: ArchiveState | None

    @property
    def timeline_id(self) -> str:
        return self.decisions.get_timeline_id(self.lineage.cluster_id)


class _ScrubInput(NamedTuple):
    """The results that a check passes on to the scrub."""

    window: RecoveryWindow
    inventory: RepositoryInventory
    # The repositories that are copied to the checked one.
    sources: list[RepositoryHandle]


@dataclass(eq=False)
class _Watch:
    """The in-memory state for one repository. Times in seconds are on the monotonic clock."""

    location: str
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_refresh_s: float = -math.inf
    # The cluster's current timeline in this repository. Only set with continuous backup. It stays set during a check,
    # so that restore points do not have to wait for one.
    timeline: Timeline | None = None
    # The change files since the window was last stored. A running check may have missed them.
    new_files: deque[ChangeFileHeader] = field(default_factory=lambda: deque(maxlen=GROUP_FILES))
    requirement: WindowRequirement = WindowRequirement()  # noqa: RUF009 - immutable
    # The archive size, in groups of change files.
    groups: float = 0
    scrub_input: _ScrubInput | None = None
    scrubbed_ms: int = 0
    # The snapshots that were copied to this repository, and that no check has looked for yet.
    copied_ids: set[str] = field(default_factory=set)


class RepositoryMonitor:
    """Checks and scrubs all configured repositories.

    Args:
        context: the cluster and its repositories. The first check records each repository's protection.
        queue: runs the checks.
        start_backup: starts a backup, given the policy name and a reason.
        throttle: the bandwidth limit that all copies share.
        scrub_period_ms: the scrub reads all data in the policies' repositories once per period. 0 disables it.
    """

    def __init__(
        self,
        context: UpkeepContext,
        queue: WorkQueue,
        start_backup: Callable[[str, str], Awaitable[object]],
        throttle: Throttle,
        scrub_period_ms: int,
    ) -> None:
        """Set up the periodic repository checks. `start_backup(policy_name, reason)` requests an extra backup."""
        client = context.client
        # Stored in the cluster: each repository's snapshot list and recovery window, and the archiver's state.
        self._inventories = CachedDocumentStore(client, INVENTORIES)
        self._windows = CachedDocumentStore(client, WINDOW_STATES)
        self._archives = ArchiveStateStore(client)

        self._context = context
        self._repositories = context.repositories
        self._queue = queue
        self._start_backup = start_backup
        self._throttle = throttle
        self._scrub_period_ms = scrub_period_ms
        self._max_interval_s = MAX_CHECK_INTERVAL_S
        if scrub_period_ms:
            # The scrub only runs after a check, so check at least four times per scrub period.
            self._max_interval_s = min(MAX_CHECK_INTERVAL_S, scrub_period_ms / 1000 / 4)

        self.tamper_watch = TamperWatch(context, self._max_interval_s)
        self._name_exchange = NameExchange()

        # The in-memory state of each repository's checks, by repository address.
        self._watches = {location: _Watch(location) for location in self._repositories.configured.values()}
        # The snapshots that have disappeared: repository address -> snapshot id -> when the loss was detected.
        self._missing_snapshots: dict[str, dict[str, int]] = {}
        # Policy name -> (why this monitor last started a backup, monotonic time when that cause may start another).
        self._last_backup_causes: dict[str, tuple[str, float]] = {}

    def plan(self, policies: Sequence[BackupPolicy], decisions: LineageDecisions) -> Iterator[WorkItem]:
        """Yield the check, the window extension and the scrub for each repository."""
        policy = find_continuous_policy(policies)
        # Every change to the policy, and every backup, copy and deletion, adds an event and so triggers a check.
        policy_inputs = (policy.spec, policy.copies, policy.events[-1:]) if policy else None
        # A new threshold may reveal a loss of records, or end its alarm.
        thresholds = {other.spec.name: other.spec.max_loss_percent for other in policies if other.spec.max_loss_percent}
        inputs = decisions, policy_inputs, thresholds
        retry = RunRetry(max_ms=int(1000 * min(_RETRY_S, self._max_interval_s)))
        for location, watch in self._watches.items():
            period_ms = 1000 * min(max(CHECK_INTERVAL_S, watch.groups * _PAUSE_PER_GROUP_S), self._max_interval_s)
            check = partial(self.check_repository, location)
            yield WorkItem(WorkKey(WorkKind.CHECK, location), check, inputs, period_ms, retry)
            extend = partial(self._extend_window, watch)
            yield WorkItem(WorkKey(WorkKind.EXTEND_WINDOW, location), extend, retry=retry, roles=ARCHIVING_ROLES)
            yield WorkItem(WorkKey(WorkKind.SCRUB, location), partial(self._heal_and_scrub, watch))

    def add_file(self, location: str, header: ChangeFileHeader) -> None:
        """Extend a repository's recovery window with a change file that was just written to it."""
        watch = self._watches[location]
        watch.new_files.append(header)
        self._extend_timeline(watch, header)
        self._queue.request(WorkKind.EXTEND_WINDOW, location)

    def add_copy(self, location: str, snapshot_id: str) -> None:
        """Expect a snapshot that was just copied, so that its loss is noticed even if no check has seen it yet."""
        self._watches[location].copied_ids.add(snapshot_id)

    def _extend_timeline(self, watch: _Watch, header: ChangeFileHeader) -> None:
        if (timeline := watch.timeline) is None:
            return
        # The last check may already have listed this file. Compare the position too, because file numbers are reused
        # if the archive lost all its files and started again.
        is_known = header.number in timeline.coverage.numbers and header.span.until <= timeline.coverage.spans[-1].until
        if header.timeline_id != timeline.id or not (is_known or timeline.add_file(header)):
            # The file does not simply extend the timeline, so the window must be recomputed.
            self._queue.request(WorkKind.CHECK, watch.location)

    def get_history(self, location: str) -> list[Timeline]:
        """Return the cluster's timelines in a repository, newest first, as of the last check and the files since.

        The list is empty without continuous backup, and unless the last check succeeded. Its coverages are loaded.
        """
        watch = self._watches[location]
        return [] if watch.timeline is None else [watch.timeline, *watch.requirement.earlier_timelines]

    async def wait_for_check(self, location: str) -> None:
        """Wait for the running check of a repository, or for a new one. Cancelling the wait does not stop the check."""
        key = WorkKey(WorkKind.CHECK, location)
        if not self._queue.is_running(key):
            self._queue.request(key.kind, location)
        await self._queue.wait_idle([key])

    async def refresh(self) -> None:
        """Check the repositories now, subject to a rate limit, and wait. Cancelling the wait does not stop them."""
        locations = [location for location, watch in self._watches.items() if time.monotonic() >= watch.next_refresh_s]
        keys = []
        for location in locations:
            keys.append(WorkKey(WorkKind.CHECK, location))
            # A demoted cluster runs no checks, and only extends its windows.
            keys.append(WorkKey(WorkKind.EXTEND_WINDOW, location))
        for key in keys:
            self._queue.request(key.kind, key.repository)
        await self._queue.wait_idle(keys)

    async def check_repository(self, location: str) -> None:
        """Check one repository and store the result. Repository errors are raised, and cluster errors postpone it."""
        watch = self._watches[location]
        async with watch.lock:
            began_s = time.monotonic()
            watch.next_refresh_s = math.inf
            old_timeline = watch.timeline
            try:
                with (
                    share_validation(),
                    postpone_on_error(unless=(RepositoryUnusable, RepositoryMissing, RepositoryBusy, DamagedObject)),
                ):
                    # Read the inventory first, so that our write fails if another coordinator updates it meanwhile.
                    entry = await _load_document(self._inventories, location)
                    await self._check_window(watch, entry)
            except RepositoryMissing:
                if entry is not None:
                    raise
                # The first backup or copy has not created the repository yet. Retry soon, without raising an alarm.
                self._queue.record_result(WorkKey(WorkKind.CHECK, location))
                raise WorkPostponed from None
            finally:
                if watch.timeline is old_timeline:
                    # The check failed, or continuous backup no longer uses this repository.
                    watch.timeline = None
                watch.next_refresh_s = began_s + (time.monotonic() - began_s) / _MAX_REFRESH_SHARE

    async def _check_window(self, watch: _Watch, entry: StoredDocument[RepositoryInventory] | None) -> None:
        """Check what a repository can still restore (its recovery window), so that a loss is noticed early.

        1. Scan it in a thread, and compare its snapshots with `entry`, the inventory from the previous check.
        2. Store the new inventory in the cluster. With continuous backup, also assess and store the window, using
           the `requirement`: the period that the policy expects to be restorable.
        3. Start a backup if the latest state cannot be restored.
        4. Request the next step of the scrub, which gradually reads all objects to detect damage.
        5. Exchange the names of labels and restore points with the other repositories.

        This also updates `watch`, the state that is kept in memory between checks of this repository.
        """
        # Read the policies before the repository, so that a snapshot published in between does not appear lost.
        all_policies = await self._context.policies.load_policies()
        policies = [policy for policy in all_policies if watch.location in self._list_locations(policy)]
        continuous_policy = find_continuous_policy(policies)
        history = await self._load_cluster_history()
        copied_ids = set(watch.copied_ids)

        def scan(repository: Repository) -> tuple[RecoveryWindow, RepositoryInventory, WindowRequirement | None]:
            window = compute_window(repository)
            # This adds an empty timeline to the window if the repository contains nothing of it yet.
            window.get_timeline(history.timeline_id)
            # The coverage of an archive loads lazily. Load it here, off the event loop.
            coverages = [timeline.coverage for timeline in window.timelines.values()] if policies else []
            # The larger the archive, the longer the pause between checks.
            watch.groups = sum(len(coverage.numbers) for coverage in coverages) / GROUP_FILES
            inventory = self._build_inventory(watch, entry, copied_ids, window, policies, history)

            # A trial cluster descends from this cluster without having replaced it. Write a marker to show that this
            # cluster kept running.
            rule = LineageRule(window)
            with warn_on_error("could not record a trial cluster in the repository", QuiesceError):
                rule.record_trials(history.lineage.cluster_id)
            with warn_on_error("could not record the repeated labels in the repository", QuiesceError):
                record_repeated_labels(window)
            if continuous_policy is None:
                return window, inventory, None
            return window, inventory, _build_requirement(watch.location, rule, continuous_policy, history)

        repository = self._context.repositories.get(watch.location)
        began_s = time.monotonic()
        with self.tamper_watch.report_refusal(watch.location):
            window, inventory, requirement = await repository.run(scan)
        await self.tamper_watch.compare(window, repository, all_policies, began_s)

        await self._repositories.known.store_protection(watch.location, window.repository.protection)
        await self._inventories.put(entry, inventory)
        self._missing_snapshots[watch.location] = inventory.missing
        watch.copied_ids -= copied_ids
        if requirement is not None:
            watch.timeline = window.timelines[history.timeline_id]
            watch.requirement = requirement
            await self._store_window(watch)

        unusable_ids = {*window.damaged_ids, *window.damaged_manifests, *inventory.missing}
        for policy in self._select_direct_policies(policies, watch.location):
            cause = ""
            if policy is continuous_policy and watch.timeline is not None:
                cause = explain_needed_snapshot(watch.timeline, watch.requirement)
            await self._back_up_if_needed(policy, unusable_ids, cause)
        self._request_scrub(watch, window, inventory, policies)
        await self._name_exchange.observe(window, repository, history.lineage)

    async def _load_cluster_history(self) -> _ClusterHistory:
        """Read what a repository scan needs from the cluster, and reload the repositories' expected protection."""
        lineage = await self._context.lineage_checker.fetch_lineage()
        decisions = await self._context.lineage_checker.load_decisions()
        archive = await self._archives.load_state()
        await self._repositories.known.load()
        return _ClusterHistory(lineage, decisions, archive)

    def _build_inventory(
        self,
        watch: _Watch,
        entry: StoredDocument[RepositoryInventory] | None,
        copied_ids: Collection[str],
        window: RecoveryWindow,
        policies: Sequence[BackupPolicy],
        history: _ClusterHistory,
    ) -> RepositoryInventory:
        """Compare the snapshots in `window` with the previous inventory, `entry`, and return the new inventory.

        `copied_ids` are the snapshots that were copied to the repository since then, and `policies` are the policies
        that use it. This reads the repository, so it must run in a thread.

        In the result, `missing` contains the snapshots that disappeared without being deleted by Quiesce, and `lost`
        contains each policy's last snapshot if it is absent for any reason.
        """
        repository = window.repository
        if entry is None:
            previous = RepositoryInventory(watch.location, repository.id, present=[*copied_ids], missing={})
        elif entry.value.repository_id == repository.id:
            previous = replace(entry.value, present=[*entry.value.present, *copied_ids])
        else:
            # A different repository now has this address.
            previous = RepositoryInventory(watch.location, repository.id, present=[], missing={})

        present_ids = {manifest.snapshot_id for manifest in window.manifests} | window.damaged_manifests.keys()
        absent_ids = {*previous.present, *previous.missing} - present_ids
        # Read the deletion markers after listing the snapshots, because a deletion writes its marker first.
        deleted_ids = markers.find_deleted_snapshots(repository.objects, absent_ids) if absent_ids else ()
        inventory = update_inventory(previous, present_ids, deleted_ids, self._context.clock())

        parallel_cluster_ids: set[str] = set()
        if any(not policy.paused for policy in policies):
            snapshots = history.decisions.list_unaccepted_snapshots(window, history.lineage)
            parallel_cluster_ids = {snapshot.cluster_id for snapshot in snapshots}
        direct_policies = self._select_direct_policies(policies, watch.location)
        last_snapshot_ids = {policy.last_snapshot_id for policy in direct_policies if policy.last_snapshot_id}
        inventory = replace(
            inventory,
            lost=sorted(last_snapshot_ids - present_ids),
            damaged=len(window.damaged_ids) + len(window.damaged_manifests),
            strangers=sorted(parallel_cluster_ids),
            scrubbed_ms=watch.scrubbed_ms or previous.scrubbed_ms or self._context.clock(),
            size_limit_percent=_measure_size_limit_percent(window, history.lineage.cluster_id, direct_policies),
            locked_until_ms=_read_oldest_lock_end_ms(window),
            lock_days=repository.protection.lock_days,
            record_losses=self._protect_lost_records(window, direct_policies, history)[:_MAX_REPORTED_LOSSES],
        )

        for snapshot_id in inventory.missing.keys() - previous.missing.keys():
            log.error("a snapshot has disappeared", snapshot=snapshot_id, repository=watch.location)
        return inventory

    def _protect_lost_records(
        self, window: RecoveryWindow, policies: Sequence[BackupPolicy], history: _ClusterHistory
    ) -> list[RecordLoss]:
        """Return the policies' losses of records, and pin their last good snapshots even if no retention is due."""
        losses = []
        for policy in policies:
            owner = SnapshotOwner(history.lineage.cluster_id, policy.spec, history.decisions)
            detector = owner.build_loss_detector(window.repository, window.manifests, self._context.clock())
            policy_losses = detector.find_losses()
            # The alarm must not depend on the pin.
            with warn_on_error("could not pin the last good snapshot", QuiesceError, policy=policy.spec.name):
                policy_losses = detector.pin_good_snapshots()
            losses += policy_losses
        return losses

    def _request_scrub(
        self, watch: _Watch, window: RecoveryWindow, inventory: RepositoryInventory, policies: Sequence[BackupPolicy]
    ) -> None:
        """Pass the results of a check to the scrub, if an active policy uses the repository."""
        scrub_key = WorkKey(WorkKind.SCRUB, watch.location)
        active_policies = [policy for policy in policies if not policy.paused]
        if not policies:
            # The repository will not be scrubbed again, so nothing else would clear the alarm of a failed scrub.
            self._queue.record_result(scrub_key)
        elif active_policies and not self._queue.is_running(scrub_key):
            locations = {self._list_locations(policy)[0] for policy in active_policies} - {watch.location, ""}
            sources = [self._context.repositories.get(location) for location in locations]
            watch.scrub_input = _ScrubInput(window, inventory, sources)
            self._queue.request(WorkKind.SCRUB, watch.location)

    def _select_direct_policies(self, policies: Sequence[BackupPolicy], location: str) -> list[BackupPolicy]:
        """Return the policies that back up directly to `location`, as opposed to copying to it."""
        return [policy for policy in policies if self._list_locations(policy)[0] == location]

    def _list_locations(self, policy: BackupPolicy) -> list[str]:
        """Return the addresses of a policy's first repository and its copy targets, with "" for an unknown name."""
        return list(map(self._repositories.find_location, policy.repositories))

    async def _extend_window(self, watch: _Watch) -> None:
        async with watch.lock:
            with share_validation(), postpone_on_error():
                if watch.timeline is None:
                    await self._load_timeline_if_demoted(watch)
                await self._check_for_takeover(watch)
                await self._store_window(watch)

    async def _load_timeline_if_demoted(self, watch: _Watch) -> None:
        """Read the timeline of a demoted cluster from a repository.

        Normally the repository check loads the timeline, but a demoted cluster runs no checks. Without this, its
        recovery window would stop advancing after a coordinator restart, or if the demotion cancelled a running check.
        """
        context = self._context
        if (await context.client.system.read_state()).role != CLUSTER_ROLE_DEMOTED:
            return
        policy = find_continuous_policy(await context.policies.load_policies())
        if policy is None or watch.location not in self._list_locations(policy):
            return
        history = await self._load_cluster_history()

        def read_timeline(repository: Repository) -> tuple[Timeline, WindowRequirement]:
            window = compute_window(repository)
            timeline = window.get_timeline(history.timeline_id)
            # The coverage loads lazily. Load it in this thread, so that it never blocks the event loop.
            _ = [other.coverage for other in window.timelines.values()]
            return timeline, _build_requirement(watch.location, LineageRule(window), policy, history)

        watch.timeline, watch.requirement = await context.repositories.get(watch.location).run(read_timeline)

    async def _check_for_takeover(self, watch: _Watch) -> None:
        """If this cluster is demoted and its standby was promoted, end the recovery window at the takeover."""
        client = self._context.client
        timeline = watch.timeline
        if timeline is None or watch.requirement.end is not None:
            return

        def find_end(repository: Repository) -> TimelineEnd | None:
            return LineageRule.read_for_cluster(repository, client.cluster_id or "").find_end(timeline)

        if (await client.system.read_state()).role == CLUSTER_ROLE_DEMOTED:
            end = await self._context.repositories.get(watch.location).run(find_end)
            watch.requirement = watch.requirement._replace(end=end)

    async def _store_window(self, watch: _Watch) -> None:
        """Add the new change files to the timeline, then assess the recovery window and store it in the cluster."""
        if (timeline := watch.timeline) is None:
            return
        while watch.new_files:
            self._extend_timeline(watch, watch.new_files.popleft())

        entry = await _load_document(self._windows, watch.location)
        previous = entry.value if entry else WindowState(watch.location, since_ms=0)
        await self._windows.put(entry, assess_window(previous, timeline, watch.requirement))

    async def _back_up_if_needed(self, policy: BackupPolicy, unusable_ids: set[str], cause: str) -> None:
        """Start a backup if the policy's last snapshot is unusable, or if its window needs one because of `cause`."""
        name = policy.spec.name
        if policy.last_snapshot_id in unusable_ids:
            cause = f"snapshot {policy.last_snapshot_id} is missing or damaged"
        if not cause:
            self._last_backup_causes.pop(name, None)
        elif not (policy.paused or policy.backups.table.running):
            last_cause, repeat_s = self._last_backup_causes.get(name, ("", 0.0))
            if cause != last_cause or time.monotonic() >= repeat_s:
                await self._start_backup(name, f"a snapshot is needed: {cause}")
                self._last_backup_causes[name] = cause, time.monotonic() + _BACKUP_PAUSE_S
                hit_failpoint("archive.backup")

    async def _heal_and_scrub(self, watch: _Watch) -> None:
        """Look for damage in the next portion of a repository (scrub), and repair known losses if it is a copy (heal).

        Each object is due to be read at a fixed time in the scrub period, so a portion is a time interval. Repairs
        come from `sources`, the repositories that this one is copied from.

        This can take minutes, and runs separately from the periodic repository check. Each check leaves its results
        in `watch.scrub_input` for one run of this method, which is postponed if there are none. If the scrub's
        findings changed or something was repaired, a new check is requested to update the status.
        """
        if watch.scrub_input is None:
            raise WorkPostponed
        window, inventory, sources = watch.scrub_input
        watch.scrub_input = None
        repository = self._context.repositories.get(watch.location)
        has_lost_files = any(timeline.coverage.lost_numbers for timeline in window.timelines.values())
        needs_repair = has_lost_files or inventory.damaged or inventory.missing
        interval = self._choose_scrub_interval(inventory.scrubbed_ms)

        needs_new_check = False
        try:
            if interval is not None:
                since_ms, until_ms = interval
                scrub = partial(scrub_repository, window, since_ms, until_ms, self._scrub_period_ms)
                needs_new_check = await repository.run_blocking(scrub, may_stop=True)
                watch.scrubbed_ms = until_ms
            if not needs_repair:
                return
            for source in sources:
                opened_source = await source.run(lambda opened: opened)
                heal = partial(heal_copy, opened_source, window, inventory.missing, self._throttle)
                if repairs := await repository.run_blocking(heal, source=source, may_stop=True):
                    log.warning("repaired a copy that had missing objects", repository=watch.location, repairs=repairs)
                    needs_new_check = True
        finally:
            if needs_new_check:
                self._queue.request(WorkKind.CHECK, watch.location)

    def _choose_scrub_interval(self, scrubbed_ms: int) -> tuple[int, int] | None:
        """Return the start and end of the time interval to scrub next, or None if no scrub is due.

        Each object is scheduled at a fixed time in the scrub period. The objects before `scrubbed_ms` are done.
        """
        now_ms = self._context.clock()
        # After a long pause or a clock jump, going back one period is enough to cover every object.
        since_ms = max(scrubbed_ms, now_ms - self._scrub_period_ms)
        # One step covers between half a check interval and two check intervals.
        min_step_ms = 1000 * min(CHECK_INTERVAL_S, self._max_interval_s) / 2
        max_step_ms = int(2 * 1000 * self._max_interval_s)
        if not self._scrub_period_ms or abs(now_ms - since_ms) < min_step_ms:
            return None
        return since_ms, min(now_ms, since_ms + max_step_ms)

    async def load_inventories(self) -> dict[str, RepositoryInventory]:
        """Return the inventories that the leading coordinator stored, by repository name."""
        inventories = {entry.value.location: entry.value for entry in await self._inventories.load_all()}
        self._missing_snapshots = {location: inventory.missing for location, inventory in inventories.items()}
        return {
            name: inventories.get(address) or RepositoryInventory(address, repository_id="", present=[], missing={})
            for name, address in self._repositories.configured.items()
        }

    async def load_windows(self) -> dict[str, WindowState]:
        """Return the stored recovery windows of the current archive, keyed by both repository name and address."""
        archive = await self._archives.load_state()
        states = (entry.value for entry in await self._windows.load_all())
        since_ms = archive.since_ms if archive else 0
        windows = {state.location: state for state in states if state.since_ms == since_ms}
        return windows | {
            name: windows[address] for name, address in self._repositories.configured.items() if address in windows
        }

    def list_missing(self, location: str, present_ids: Collection[str]) -> list[SnapshotSummary]:
        """Return a repository's missing snapshots from the cache, except for the ones in `present_ids`."""
        # Suggest the name. Given an address, the command would bypass the coordinator and need the repository key.
        name = self._repositories.get(location).name
        return [
            SnapshotSummary(id=snapshot_id, damage=_format_missing_message(snapshot_id, name, since_ms))
            for snapshot_id, since_ms in self._missing_snapshots.get(location, {}).items()
            if snapshot_id not in present_ids
        ]


def _build_requirement(
    location: str, rule: LineageRule, policy: BackupPolicy, history: _ClusterHistory
) -> WindowRequirement:
    """Return what a repository's recovery window must cover. This reads the repository, so it must run in a thread."""
    timelines = [timeline for timeline in rule.list_history(history.lineage) if timeline.id != history.timeline_id]
    restorable = [status for status in map(describe_timeline, timelines) if status.snapshot_id]
    archive = history.archive
    return WindowRequirement(
        since_ms=archive.since_ms if archive else 0,
        window_ms=policy.spec.continuous_ms,
        accepted=history.decisions.accepted_losses.get(location, WindowMark()),
        earlier_timelines=timelines,
        earlier=restorable[:_MAX_EARLIER_WINDOWS],
        has_begun=bool(archive and archive.progress),
        end=rule.find_end(rule.window.get_timeline(history.timeline_id)),
        policy=policy.spec.name,
        is_owned=SnapshotOwner(history.lineage.cluster_id, policy.spec, history.decisions).owns_snapshot,
    )


def _measure_size_limit_percent(window: RecoveryWindow, cluster_id: str, policies: Sequence[BackupPolicy]) -> int:
    """Return the size of the largest recent snapshot as a percentage of the maximum snapshot size.

    The recent snapshots are the cluster's newest one, and each policy's last one.
    """
    manifests = [manifest for manifest in window.manifests if manifest.cluster_id == cluster_id]
    last_ids = {policy.last_snapshot_id for policy in policies}
    recent = [manifest for manifest in manifests if manifest is manifests[-1] or manifest.snapshot_id in last_ids]
    return int(100 * max((manifest.size_limit_fraction for manifest in recent), default=0))


def _read_oldest_lock_end_ms(window: RecoveryWindow) -> int:
    locking = window.repository.locking
    if locking is None or not window.manifests:
        return 0
    return read_snapshot_lock_end_ms(locking, window.manifests[0])


async def _load_document[Document: (RepositoryInventory, WindowState)](
    store: CachedDocumentStore[Document], location: str
) -> StoredDocument[Document] | None:
    return next((entry for entry in await store.load_all() if entry.value.location == location), None)


def _format_missing_message(snapshot_id: str, repository: str, since_ms: int) -> str:
    command = shlex.join(["quiesce", "snapshots", "delete", snapshot_id, "--force", "--repository", repository])
    return (
        f"it has been missing since {format_time(since_ms)}, but Quiesce did not delete it. Copy it back (see "
        f"`quiesce repository copy --help`), or accept the loss with `{command}`"
    )
