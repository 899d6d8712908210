"""Notices snapshots that have disappeared from a repository, although Quiesce has not deleted them.

The database `system` has the ids of the snapshots that were in each repository at the last look. A deletion by Quiesce
leaves a note in the repository, whichever process and cluster it was. All others are reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial

import msgspec
import structlog

from coordinator.documents import DocumentStore, StoredDocument, json_class
from coordinator.known_repositories import KnownRepositories
from coordinator.repositories import RepositoryThreads
from coordinator.schedule.scheduler import keep_looking
from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError, RepositoryMissing
from quiesce.repository import Repository, notes
from quiesce.repository.protection import Protection
from quiesce.text import time_text
from quiesce.v1.snapshot_pb2 import SnapshotSummary

log = structlog.get_logger("missing")

# A look costs two listings, and one request for each snapshot that was deleted since the last look.
LOOK_S = 600.0
# The newest snapshots of each repository are watched.
KEPT = 2_000


class SeenSnapshots(msgspec.Struct, frozen=True):
    """The snapshots that a repository had, and since when others are missing, in Unix milliseconds."""

    location: str
    repository_id: str
    there: list[str]
    missing: dict[str, int]


def compare(before: SeenSnapshots, there: Collection[str], deleted: Collection[str], now_ms: int) -> SeenSnapshots:
    """Return the state after `before`. `deleted` are snapshots that were deleted by Quiesce."""
    gone = {*before.there, *before.missing}.difference(there, deleted)
    missing = {one: before.missing.get(one, now_ms) for one in sorted(gone)[-KEPT:]}
    # Ids begin with the time.
    return msgspec.structs.replace(before, there=sorted(there)[-KEPT:], missing=missing)


class MissingSnapshots:
    """Compares the repositories with what they had before.

    Args:
        client: the cluster.
        known: the repositories. The cluster learns the protection of each at the first look.
        clock: returns Unix milliseconds.
    """

    def __init__(self, client: AsyncClient, known: KnownRepositories, clock: Callable[[], int]) -> None:
        self._store = DocumentStore(client, json_class("Repository", SeenSnapshots, lambda one: one.location))
        self._known = known
        self._repositories = known.configured
        self._clock = clock
        self._threads = RepositoryThreads(known)
        self._awake = {location: asyncio.Event() for location in known.configured.values()}
        self._missing: dict[str, dict[str, int]] = {}

    def wake(self) -> None:
        """Look now: a backup has ended, and its snapshot must not disappear unnoticed."""
        for event in self._awake.values():
            event.set()

    async def run(self, ready: asyncio.Event) -> None:
        """Look regularly until cancelled. A repository that hangs does not delay the others."""
        await ready.wait()
        async with asyncio.TaskGroup() as group:
            for location, awake in self._awake.items():
                look = partial(self.look, location)
                group.create_task(keep_looking(look, awake, again_s=LOOK_S, failed=_not_looked_at))

    async def look(self, location: str) -> float:
        """Compare one repository with what it had, and store the result. Return the seconds until the next look.

        Raises:
            QuiesceError: the repository or the cluster cannot be used.
        """

        def read(there: Repository) -> tuple[Protection, set[str], set[str]]:
            # Read the snapshots first, because a deletion writes its note before it removes the snapshot.
            snapshots = there.snapshot_ids()
            gone = {*known.value.there, *known.value.missing} - snapshots if known else set()
            return there.protection, snapshots, notes.deleted(there.objects, gone)

        # Read this first. If another coordinator stores snapshots meanwhile, the result of this look is refused.
        known = (await self._documents()).get(location)
        await self._known.load()
        try:
            protection, snapshots, deleted = await self._threads.use(location, read)
        except RepositoryMissing:
            return LOOK_S  # the first backup creates it, and later ones fail
        await self._known.remember(location, protection)
        before = known.value if known else None
        if before is None or before.repository_id != protection.id:
            before = SeenSnapshots(location, protection.id, [], {})
        after = compare(before, snapshots, deleted, self._clock())
        for snapshot_id in after.missing.keys() - before.missing.keys():
            log.error("a snapshot has disappeared", snapshot=snapshot_id, repository=location)
        if known is None:
            await self._store.ensure()
            await self._store.create(after)
        elif after != known.value:
            await self._store.advance(known, after)
        self._missing[location] = after.missing
        return LOOK_S

    async def refresh(self) -> dict[str, int]:
        """Read what the leading coordinator has found. Return the number of missing snapshots by repository name."""
        self._missing = {location: entry.value.missing for location, entry in (await self._documents()).items()}
        return {name: len(self._missing.get(location, ())) for name, location in self._repositories.items()}

    async def _documents(self) -> dict[str, StoredDocument[SeenSnapshots]]:
        return {entry.value.location: entry for entry in await self._store.load()}

    def summaries(self, location: str, there: Collection[str]) -> list[SnapshotSummary]:
        """Return the missing snapshots of a repository, except for those in `there`, without asking the cluster."""
        return [
            SnapshotSummary(id=snapshot_id, damage=_text(snapshot_id, since_ms))
            for snapshot_id, since_ms in self._missing.get(location, {}).items()
            if snapshot_id not in there
        ]


def _text(snapshot_id: str, since_ms: int) -> str:
    return (
        f"it has been missing since {time_text(since_ms)}, and Quiesce has not deleted it. Copy it back with "
        f"`quiesce repository copy`, or accept the loss with `quiesce snapshots delete {snapshot_id} --force`"
    )


def _not_looked_at(error: QuiesceError) -> None:
    log.warning("missing snapshots are not looked for", error=error.message())
