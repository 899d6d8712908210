"""Notices snapshots that have disappeared from a repository, although Quiesce has not deleted them.

The database `system` has the ids of the snapshots that were in each repository at the last look. A deletion by Quiesce
leaves a note in the repository, whichever process and cluster it was. All others are reported.

The same look counts the snapshots that need an object which a backup or a check has found damaged.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
from collections.abc import Callable, Collection
from functools import partial

import msgspec
import structlog

from coordinator.repositories.access import RepositoryThreads, resolve_repository
from coordinator.repositories.known_repositories import KnownRepositories
from coordinator.schedule.scheduler import PolicyStore, run_periodically
from coordinator.state.documents import DocumentStore, StoredDocument, define_json_class
from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError, RepositoryMissing, UnknownRepository
from quiesce.text import format_time
from quiesce.v1.snapshot_pb2 import SnapshotSummary
from quiesce_core.repository import Repository, markers
from quiesce_core.repository.protection import Protection
from quiesce_core.repository.repository import list_snapshot_objects

log = structlog.get_logger("missing")

# A look costs three listings, and one request for each snapshot that was deleted since the last look. While damage is
# known, it also reads the notes, and the manifests that are not cached.
CHECK_INTERVAL_S = 600.0
# The newest snapshots of each repository are watched.
MAX_WATCHED_SNAPSHOTS = 2_000


class RepositoryInventory(msgspec.Struct, frozen=True):
    """The snapshots that a repository had, and since when others are missing, in Unix milliseconds."""

    location: str
    repository_id: str
    present: list[str] = msgspec.field(name="there")
    missing: dict[str, int]
    # The last snapshots of policies that are absent, for whatever reason. Their policies only look successful.
    lost: list[str] = []
    # The number of snapshots that need a damaged object.
    damaged: int = 0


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
    return msgspec.structs.replace(inventory, present=sorted(present_ids)[-MAX_WATCHED_SNAPSHOTS:], missing=missing)


def _count_damaged_snapshots(repository: Repository) -> int:
    """Return how many snapshots need an object in a damage note. A note stays after these snapshots are deleted."""
    damaged_names = markers.read_damaged_objects(repository.objects)
    manifests = repository.iter_manifests_newest_first(lambda _: None) if damaged_names else ()
    return sum(not damaged_names.isdisjoint(list_snapshot_objects(manifest)) for manifest in manifests)


class MissingSnapshotMonitor:
    """Compares the repositories with what they had before.

    Args:
        client: the cluster.
        known_repositories: the repositories. The cluster learns the protection of each at the first look.
        clock: returns Unix milliseconds.
    """

    def __init__(self, client: AsyncClient, known_repositories: KnownRepositories, clock: Callable[[], int]) -> None:
        self._store = DocumentStore(
            client, define_json_class("Repository", RepositoryInventory, lambda inventory: inventory.location)
        )
        self._policies = PolicyStore(client)
        self._known_repositories = known_repositories
        self._repositories = known_repositories.configured
        self._clock = clock
        self._threads = RepositoryThreads(known_repositories)
        self._wake_events = {location: asyncio.Event() for location in known_repositories.configured.values()}
        self._missing: dict[str, dict[str, int]] = {}

    def wake(self) -> None:
        """Look now: a backup has ended, and its snapshot must not disappear unnoticed."""
        for event in self._wake_events.values():
            event.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Look regularly until cancelled. A repository that hangs does not delay the others."""
        await ready.wait()
        async with asyncio.TaskGroup() as group:
            for location, wake_event in self._wake_events.items():
                check = partial(self.check_repository, location)
                group.create_task(
                    run_periodically(check, wake_event, retry_s=CHECK_INTERVAL_S, on_error=_log_check_failure)
                )

    async def check_repository(self, location: str) -> float:
        """Compare one repository with what it had, and store the result. Return the seconds until the next look.

        Raises:
            QuiesceError: the repository or the cluster cannot be used.
        """

        def read_state(repository: Repository) -> tuple[Protection, set[str], set[str], int]:
            # Read the snapshots first, because a deletion writes its note before it removes the snapshot.
            snapshot_ids = repository.list_snapshot_ids()
            absent_ids = {*entry.value.present, *entry.value.missing} - snapshot_ids if entry else set()
            deleted_ids = markers.find_deleted_snapshots(repository.objects, absent_ids)
            return repository.protection, snapshot_ids, deleted_ids, _count_damaged_snapshots(repository)

        # Read this first. If another coordinator stores snapshots meanwhile, the result of this look is refused.
        entry = (await self._load_inventories()).get(location)
        # Likewise, a snapshot that is published during the look must not count as lost.
        last_snapshot_ids = await self._load_last_snapshot_ids(location)
        await self._known_repositories.load()
        try:
            protection, snapshot_ids, deleted_ids, damaged = await self._threads.run_with_repository(
                location, read_state
            )
        except RepositoryMissing:
            return CHECK_INTERVAL_S  # the first backup creates it, and later ones fail
        await self._known_repositories.store_protection(location, protection)
        before = entry.value if entry else None
        if before is None or before.repository_id != protection.id:
            before = RepositoryInventory(location, protection.id, [], {})
        after = update_inventory(before, snapshot_ids, deleted_ids, self._clock())
        after = msgspec.structs.replace(after, lost=sorted(last_snapshot_ids - snapshot_ids), damaged=damaged)
        for snapshot_id in after.missing.keys() - before.missing.keys():
            log.error("a snapshot has disappeared", snapshot=snapshot_id, repository=location)
        if entry is None:
            await self._store.ensure_class()
            await self._store.create(after)
        elif after != entry.value:
            await self._store.compare_and_set(entry, after)
        self._missing[location] = after.missing
        return CHECK_INTERVAL_S

    async def load_missing_counts(self) -> dict[str, int]:
        """Read what the leading coordinator has found. Return the number of missing snapshots by repository name."""
        self._missing = {location: entry.value.missing for location, entry in (await self._load_inventories()).items()}
        return {name: len(self._missing.get(location, ())) for name, location in self._repositories.items()}

    async def load_damaged_counts(self) -> dict[str, int]:
        """Return the number of damaged snapshots that the leading coordinator has found, by repository name."""
        counts = {location: entry.value.damaged for location, entry in (await self._load_inventories()).items()}
        return {name: counts.get(location, 0) for name, location in self._repositories.items()}

    async def load_lost_snapshot_ids(self) -> set[str]:
        """Return the last snapshots of policies that the leading coordinator has not found in their repositories."""
        inventories = await self._load_inventories()
        return {snapshot_id for entry in inventories.values() for snapshot_id in entry.value.lost}

    async def _load_last_snapshot_ids(self, location: str) -> set[str]:
        snapshot_ids = set[str]()
        for entry in await self._policies.list_policies():
            with contextlib.suppress(UnknownRepository):
                if resolve_repository(entry.value.spec.repository_names[0], self._repositories) == location:
                    snapshot_ids.add(entry.value.last_snapshot_id)
        return snapshot_ids - {""}

    async def _load_inventories(self) -> dict[str, StoredDocument[RepositoryInventory]]:
        return {entry.value.location: entry for entry in await self._store.load_all()}

    def list_missing(self, location: str, present_ids: Collection[str]) -> list[SnapshotSummary]:
        """Return the missing snapshots of a repository, except `present_ids`, without asking the cluster."""
        # With an address, a command would not ask the coordinator, and would need the repository's key.
        name = next((name for name, address in self._repositories.items() if address == location), location)
        return [
            SnapshotSummary(id=snapshot_id, damage=_format_missing_message(snapshot_id, name, since_ms))
            for snapshot_id, since_ms in self._missing.get(location, {}).items()
            if snapshot_id not in present_ids
        ]


def _format_missing_message(snapshot_id: str, repository: str, since_ms: int) -> str:
    command = shlex.join(["quiesce", "snapshots", "delete", snapshot_id, "--force", "--repository", repository])
    return (
        f"it has been missing since {format_time(since_ms)}, and Quiesce has not deleted it. Copy it back (see "
        f"`quiesce repository copy --help`), or accept the loss with `{command}`"
    )


def _log_check_failure(error: QuiesceError) -> None:
    log.warning("missing snapshots are not looked for", error=error.message())
