"""Checks that each repository can restore what the status says. It runs in the leading coordinator.

A check computes the recovery window, which shows every missing object, and stores the result in the database `system`.
Between two checks, new change files extend the window. After a check, a scrub reads the next part of the bytes, and a
copy gets its lost objects again. A deletion by Quiesce leaves a note, so all other absent snapshots are reported.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

import msgspec
import structlog
from msgspec.structs import replace

from coordinator.policies.policies import BackupPolicy, find_continuous_policy
from coordinator.policies.scheduler import PolicyStore, run_periodically
from coordinator.repositories.access import (
    Lane,
    Repositories,
    resolve_repository,
)
from coordinator.repositories.lineage import LineageChecker, WindowMark
from coordinator.repositories.threads import stop_on_exit
from coordinator.state.documents import DocumentStore, StoredDocument, define_json_class
from coordinator.upkeep.archive_state import ArchiveStateStore
from coordinator.upkeep.window import WindowPromise, WindowState, assess_window, describe_timeline
from quiesce.client import AsyncClient
from quiesce.errors import (
    DamagedObject,
    QuiesceError,
    RepositoryBusy,
    RepositoryMissing,
    RepositoryUnusable,
    UnknownRepository,
)
from quiesce.text import format_time
from quiesce.v1.health_pb2 import ArchiveStatus
from quiesce.v1.snapshot_pb2 import SnapshotSummary
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.archive_format import GROUP_FILES, ChangeFileHeader
from quiesce_core.repository.check import scrub_repository
from quiesce_core.repository.copying import heal_copy
from quiesce_core.repository.window import RecoveryWindow, Timeline, compute_window

log = structlog.get_logger("check")

# A check lists each group of change files. For a long archive, the pause grows by ten seconds for each group.
CHECK_INTERVAL_S, MAX_CHECK_INTERVAL_S, _PAUSE_PER_GROUP_S = 600.0, 1_800.0, 10.0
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
    # Why the last check or scrub has failed.
    error: str = ""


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
    wake_event: asyncio.Event = field(default_factory=asyncio.Event)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    next_check_s: float = -math.inf
    next_refresh_s: float = -math.inf
    # With continuous backup: the cluster's timeline, the files that it still lacks, and what it must cover.
    timeline: Timeline | None = None
    new_files: deque[ChangeFileHeader] = field(default_factory=lambda: deque(maxlen=GROUP_FILES))
    promise: WindowPromise = WindowPromise()  # noqa: RUF009 - immutable
    # By timeline: the cache of its `Archive`.
    headers: dict[str, dict[Any, Any]] = field(default_factory=dict)
    upkeep: asyncio.Task[None] | None = None
    upkeep_error: str = ""
    scrubbed_ms: int = 0

    def request_check(self) -> None:
        self.next_check_s = -math.inf
        self.wake_event.set()


class RepositoryMonitor:
    """Checks all repositories of the configuration.

    Args:
        client: the cluster.
        repositories: the repositories. The cluster learns the protection of each at the first check.
        lineage_checker: the lineage of the cluster, and the decisions of operators.
        clock: returns Unix milliseconds.
        start_backup: gets the name of a policy, and the reason for a backup.
        throttle: limits all copies together.
        scrub_period_ms: each byte in the repositories of policies is read once in this time. 0: never.
    """

    def __init__(
        self,
        client: AsyncClient,
        repositories: Repositories,
        lineage_checker: LineageChecker,
        *,
        clock: Callable[[], int],
        start_backup: Callable[[str, str], Awaitable[object]],
        throttle: Throttle,
        scrub_period_ms: int,
    ) -> None:
        self._inventories = DocumentStore(client, define_json_class("Repository", RepositoryInventory, _get_location))
        self._windows = DocumentStore(client, define_json_class("Window", WindowState, _get_location))
        self._archives = ArchiveStateStore(client)
        self._policies = PolicyStore(client)
        self._lineage_checker = lineage_checker
        self._clock = clock
        self._start_backup = start_backup
        self._throttle = throttle
        self._scrub_period_ms = scrub_period_ms
        self._max_interval_s = min(MAX_CHECK_INTERVAL_S, scrub_period_ms / 4_000 or math.inf)
        self._repositories = repositories
        self._watches = {location: _Watch(location) for location in self._repositories.configured.values()}
        self._is_running = False
        self._missing: dict[str, dict[str, int]] = {}
        # By policy: the cause of the last backup that this process has started, and when it may repeat that.
        self._backups: dict[str, tuple[str, float]] = {}

    def wake(self) -> None:
        """Check now, because snapshots, policies or decisions have changed."""
        for watch in self._watches.values():
            watch.request_check()

    def add_file(self, location: str, header: ChangeFileHeader) -> None:
        """Extend the window of a repository by a change file that was just stored there."""
        self._watches[location].new_files.append(header)
        self._watches[location].wake_event.set()

    async def refresh(self) -> None:
        """Check now, as far as that is cheap, and wait for the result. The checks continue after a cancellation."""
        watches = [watch for watch in self._watches.values() if time.monotonic() >= watch.next_refresh_s]
        for watch in watches:
            watch.request_check()
        while self._is_running and any(watch.lock.locked() or watch.next_check_s < 0 for watch in watches):  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async def run(self, ready: asyncio.Event) -> None:
        """Check regularly until cancelled. A repository that hangs does not delay the others."""
        await ready.wait()
        self.wake()
        self._is_running = True
        try:
            async with asyncio.TaskGroup() as group:
                for watch in self._watches.values():
                    step = partial(self._follow_repository, watch)
                    group.create_task(run_periodically(step, watch.wake_event, retry_s=_RETRY_S, on_error=_log_failure))
            # There is no repository. A return would restart all work of the leader, again and again.
            await asyncio.Event().wait()
        finally:
            self._is_running = False
            for upkeep in filter(None, (watch.upkeep for watch in self._watches.values())):
                upkeep.cancel()

    async def _follow_repository(self, watch: _Watch) -> float:
        if time.monotonic() >= watch.next_check_s:
            await self.check_repository(watch.location)
        else:
            async with watch.lock:
                await self._store_window(watch)
        return max(watch.next_check_s - time.monotonic(), 0)

    async def check_repository(self, location: str) -> None:
        """Check one repository, and store the result or the error. Raises QuiesceError if the cluster fails."""
        async with (watch := self._watches[location]).lock:
            began_s = time.monotonic()
            watch.next_check_s, watch.next_refresh_s = began_s + min(_RETRY_S, self._max_interval_s), math.inf
            try:
                # Read this first. If another coordinator stores snapshots meanwhile, the result is refused.
                entry = await _load_document(self._inventories, location)
                try:
                    await self._check_window(watch, entry)
                except (RepositoryUnusable, RepositoryMissing, RepositoryBusy, DamagedObject) as error:
                    # Without an entry, the first backup or copy creates the repository.
                    if entry or not isinstance(error, RepositoryMissing):
                        before = entry.value if entry else RepositoryInventory(location, "", [], {})
                        await self._inventories.put(entry, replace(before, error=error.message()))
            finally:
                watch.next_refresh_s = began_s + (time.monotonic() - began_s) / _MAX_REFRESH_SHARE

    async def _check_window(self, watch: _Watch, entry: StoredDocument[RepositoryInventory] | None) -> None:
        # These come before the repository, so that a snapshot which is published meanwhile does not count as lost.
        policies = [stored.value for stored in await self._policies.list_policies()]
        policies = [policy for policy in policies if watch.location in self._locate_all(policy)]
        active = [policy for policy in policies if not policy.paused]
        own = [policy for policy in policies if self._locate_all(policy)[0] == watch.location]
        lineage, decisions = await self._lineage_checker.fetch_lineage(), await self._lineage_checker.load_decisions()
        continuous, archive = find_continuous_policy(policies), await self._archives.load_state()
        timeline_id, since_ms = decisions.get_timeline_id(lineage.cluster_id), archive.since_ms if archive else 0
        await self._repositories.known.load()

        def read_window(repository: Repository) -> tuple[RecoveryWindow, RepositoryInventory, list[ArchiveStatus]]:
            window = compute_window(repository)
            window.get_timeline(timeline_id)
            watch.headers = _read_outlines(window, watch.headers) if policies else {}
            is_known = entry is not None and entry.value.repository_id == repository.id
            before = entry.value if entry and is_known else RepositoryInventory(watch.location, repository.id, [], {})
            present_ids = {manifest.snapshot_id for manifest in window.manifests} | window.damaged_manifests.keys()
            # After the snapshots, because a deletion writes its note before it removes the snapshot.
            absent_ids = {*before.present, *before.missing} - present_ids
            deleted_ids = markers.find_deleted_snapshots(repository.objects, absent_ids) if absent_ids else ()
            inventory = replace(
                update_inventory(before, present_ids, deleted_ids, self._clock()),
                lost=sorted({policy.last_snapshot_id for policy in own} - present_ids - {""}),
                damaged=len(window.damaged_ids) + len(window.damaged_manifests),
                strangers=sorted({other.cluster_id for other in decisions.list_strangers(window, lineage)})
                if active
                else [],
                scrubbed_ms=watch.scrubbed_ms or before.scrubbed_ms or self._clock(),
                error=watch.upkeep_error,
            )
            for snapshot_id in inventory.missing.keys() - before.missing.keys():
                log.error("a snapshot has disappeared", snapshot=snapshot_id, repository=watch.location)
            related = window.list_timelines(*lineage.cluster_ids) if continuous else []
            earlier = [describe_timeline(other) for other in related if other.id != timeline_id]
            return window, inventory, [status for status in earlier if status.snapshot_id][:_MAX_EARLIER_WINDOWS]

        watch.timeline = None
        window, inventory, earlier = await self._repositories.get(watch.location, Lane.UPKEEP).run(read_window)
        await self._repositories.known.store_protection(watch.location, window.repository.protection)
        await self._inventories.put(entry, inventory)
        self._missing[watch.location] = inventory.missing
        if continuous is not None:
            watch.timeline = window.timelines[timeline_id]
            window_ms, has_begun = continuous.spec.continuous_ms, bool(archive and archive.progress)
            accepted = decisions.accepted_losses.get(watch.location, WindowMark())
            watch.promise = WindowPromise(since_ms, window_ms, accepted, earlier, has_begun)
            await self._store_window(watch)
        unusable_ids = {*window.damaged_ids, *window.damaged_manifests, *inventory.missing}
        for policy in own:
            await self._back_up_if_needed(policy, unusable_ids, watch.timeline if policy is continuous else None)
        if active and (watch.upkeep is None or watch.upkeep.done()):
            sources = {self._locate_all(policy)[0] for policy in active} - {watch.location, ""}
            watch.upkeep = asyncio.create_task(self._heal_and_scrub(watch, window, inventory, sources))
        groups = sum(len(other.outline.numbers) for other in window.timelines.values() if policies) / GROUP_FILES
        # An earlier request for the next check stays in force, because its time is minus infinity.
        watch.next_check_s += max(
            min(max(CHECK_INTERVAL_S, groups * _PAUSE_PER_GROUP_S), self._max_interval_s) - _RETRY_S, 0
        )

    def _locate_all(self, policy: BackupPolicy) -> list[str]:
        """Return the addresses of the repositories of a policy. An unknown name gives an empty one."""
        locations = [""] * len(policy.spec.repository_names)
        for index, name in enumerate(policy.spec.repository_names):
            with contextlib.suppress(UnknownRepository):
                locations[index] = resolve_repository(name, self._repositories.configured)
        return locations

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
                watch.request_check()
        entry = await _load_document(self._windows, watch.location)
        previous = entry.value if entry else WindowState(watch.location, 0)
        await self._windows.put(entry, assess_window(previous, timeline, watch.promise))

    async def _back_up_if_needed(self, policy: BackupPolicy, unusable_ids: set[str], timeline: Timeline | None) -> None:
        """Start a backup if the newest state cannot be restored: at first, after a gap, and after damage."""
        name, cause = policy.spec.name, timeline.explain_lost_end() if timeline else ""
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

    async def _heal_and_scrub(
        self, watch: _Watch, window: RecoveryWindow, inventory: RepositoryInventory, sources: set[str]
    ) -> None:
        """Give a copy its lost objects from `sources`, and read the bytes whose turn it is. This may take minutes."""
        has_holes = any(timeline.outline.lost_numbers for timeline in window.timelines.values())
        has_changed, error, period_ms, now_ms = False, "", self._scrub_period_ms, self._clock()
        # After a long pause or a jump of the clock, one period is enough.
        since_ms = now_ms - min(now_ms - inventory.scrubbed_ms, period_ms)
        until_ms = min(now_ms, since_ms + int(2_000 * self._max_interval_s))
        with stop_on_exit() as check_stopped:
            try:
                if period_ms and abs(now_ms - since_ms) >= 500 * min(CHECK_INTERVAL_S, self._max_interval_s):
                    scrub = partial(scrub_repository, window, since_ms, until_ms, period_ms, check_stopped)
                    has_changed, watch.scrubbed_ms = (
                        await self._repositories.get(watch.location, Lane.UPKEEP).run_blocking(scrub),
                        until_ms,
                    )
                for source in sources if has_holes or inventory.damaged or inventory.missing else ():
                    original = await self._repositories.get(source, Lane.UPKEEP).run(lambda repository: repository)
                    heal = partial(heal_copy, original, window, inventory.missing, check_stopped, self._throttle)
                    if count := await self._repositories.get(watch.location, Lane.UPKEEP).run_blocking(
                        heal, source=self._repositories.get(source)
                    ):
                        log.warning(
                            "a copy had lost objects, and is repaired", repository=watch.location, repairs=count
                        )
                        has_changed = True
            except Exception as failure:  # noqa: BLE001 — the status must show every cause
                error = failure.message() if isinstance(failure, QuiesceError) else repr(failure)
        if has_changed or bool(error) != bool(watch.upkeep_error):
            watch.request_check()
        watch.upkeep_error = error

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
        name = next((name for name, address in self._repositories.configured.items() if address == location), location)
        return [
            SnapshotSummary(id=snapshot_id, damage=_format_missing_message(snapshot_id, name, since_ms))
            for snapshot_id, since_ms in self._missing.get(location, {}).items()
            if snapshot_id not in present_ids
        ]


def _read_outlines(window: RecoveryWindow, caches: dict[str, dict[Any, Any]]) -> dict[str, dict[Any, Any]]:
    """Read all archives of a window, and return the headers that the next check need not read again.

    Only requests to a bucket are worth saving. After damage, a number may belong to another file.
    """
    is_bucket, reusable_headers = window.repository.location.startswith("s3://"), {}
    for timeline in window.timelines.values():
        timeline.archive.headers = caches.get(timeline.id, {})
        if not timeline.outline.lost_numbers and timeline.outline.spans and is_bucket:
            reusable_headers[timeline.id] = timeline.archive.headers
    return reusable_headers


async def _load_document(store: DocumentStore[Document], location: str) -> StoredDocument[Document] | None:
    return next((entry for entry in await store.load_all() if entry.value.location == location), None)


def _format_missing_message(snapshot_id: str, repository: str, since_ms: int) -> str:
    command = shlex.join(["quiesce", "snapshots", "delete", snapshot_id, "--force", "--repository", repository])
    return (
        f"it has been missing since {format_time(since_ms)}, and Quiesce has not deleted it. Copy it back (see "
        f"`quiesce repository copy --help`), or accept the loss with `{command}`"
    )


def _log_failure(error: QuiesceError) -> None:
    log.warning("a repository is not checked", error=error.message())
