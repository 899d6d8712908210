"""Records each repository's protection (its id, encryption and object lock) in the cluster's `system` database.

The protection is recorded when the leading coordinator first opens the repository. From then on, coordinators and
nodes reject a different repository at that address until an administrator accepts it. This ensures that replacing a
repository never turns protection off (P14).

Anyone with a node's key can change or accept what the cluster has recorded. The coordinator's own setting
`min_lock_days` therefore takes precedence over the recorded lock period (decision 0090).
"""

import asyncio
import time
from collections.abc import Collection, Mapping

import msgspec
import structlog

from quiesce.durations import PROBE_TIMEOUT_S
from quiesce.errors import QuiesceError
from quiesce_coordinator.cluster_state.document_classes import JsonDocumentClass
from quiesce_coordinator.cluster_state.documents import (
    ConfirmedDocumentStore,
    StoredDocument,
    retry_on_conflict,
)
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.schema.system import PROTECTION, PROTECTION_KEY
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.snapshot.manifest import MAX_KNOWN_REPOSITORIES, ProtectionDocument

log = structlog.get_logger("repositories")

_REFRESH_PAUSE_S = 10.0


class KnownRepository(msgspec.Struct, frozen=True):
    """The protection recorded for one repository address."""

    location: str
    id: str
    encrypted: bool
    lock_days: int
    # The configured names that most recently referred to this address.
    names: tuple[str, ...] = ()
    # If an administrator accepted this protection, the repository may hold copies of better protected snapshots.
    accepted: bool = False
    # The cluster that recorded the protection. A restore inherits the record. Empty up to 0.7.0.
    cluster_id: str = ""

    @property
    def protection(self) -> Protection:
        """The id, encryption and locks."""
        return Protection(self.id, self.encrypted, self.lock_days)


KNOWN_REPOSITORIES = JsonDocumentClass(
    PROTECTION, TolerantCodec(KnownRepository), lambda repository: repository.location, key=PROTECTION_KEY
)


class KnownRepositories:
    """Caches and updates the recorded protection of all repositories.

    Args:
        client: a client for the cluster.
        configured: the repository addresses by name.
        min_lock_days: the shortest acceptable lock periods by name.
    """

    def __init__(self, client: DaemonClient, configured: Mapping[str, str], min_lock_days: Mapping[str, int]) -> None:
        self._client = client
        self._configured = configured
        self._min_lock_days = min_lock_days
        self._store = ConfirmedDocumentStore(client, KNOWN_REPOSITORIES)
        self._entries: dict[str, StoredDocument[KnownRepository]] = {}
        # A slow read must not replace the result of a later write.
        self._lock = asyncio.Lock()
        self._refresh_after_s = 0.0

    async def load(self) -> None:
        """Reload the cache. Call this before writing to a repository. Raises QuiesceError if the cluster is down."""
        async with self._lock:
            await self._load_entries()

    async def _load_entries(self) -> None:
        self._entries = {entry.value.location: entry for entry in await self._store.load_all()}
        self._refresh_after_s = 0.0

    async def refresh(self) -> None:
        """Reload the cache if the cluster responds quickly. Otherwise, keep the cached values."""
        if time.monotonic() < self._refresh_after_s:
            return
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await self.load()
        except QuiesceError, TimeoutError:
            self._refresh_after_s = time.monotonic() + _REFRESH_PAUSE_S

    def get_expected_protection(self, location: str) -> Protection:
        """Return the protection that the repository at an address must have.

        For a new address, any id is accepted. But if a configured name was moved to it, it must be at least as well
        protected as the address that the name referred to before. The lock period is never below `min_lock_days`.
        """
        recorded = self._get_recorded_protection(location)
        return recorded._replace(lock_days=max(recorded.lock_days, self.get_min_lock_days(location)))

    def get_min_lock_days(self, location: str) -> int:
        """Return the lock period that the coordinator's configuration requires at an address, or 0."""
        return max((self._min_lock_days.get(name, 0) for name in self._find_names(location)), default=0)

    def _get_recorded_protection(self, location: str) -> Protection:
        if location in self._entries:
            return self._entries[location].value.protection
        previous = [entry.value for entry in self._find_predecessors(location)]
        return Protection(
            encrypted=any(repository.encrypted for repository in previous),
            lock_days=max((repository.lock_days for repository in previous), default=0),
        )

    def is_accepted(self, location: str) -> bool:
        """Return whether an administrator has accepted the protection of a repository."""
        return location in self._entries and self._entries[location].value.accepted

    def is_inherited(self, location: str, own_cluster_ids: Collection[str]) -> bool:
        """Return whether a repository was recorded, and not by one of these clusters."""
        return location in self._entries and self._entries[location].value.cluster_id not in own_cluster_ids

    async def store_protection(
        self, location: str, actual: Protection, *, replace: bool = False, accept: bool = False
    ) -> None:
        """Record a repository's protection in the cluster. By default, a recorded protection is not overwritten.

        Args:
            location: the repository address.
            actual: the protection, as verified by `open_repository`.
            replace: overwrite the recorded protection, because this coordinator just created the repository.
            accept: overwrite the recorded protection, and mark it as accepted by an administrator.

        Raises:
            QuiesceError: the cluster is unreachable.
        """

        async def write() -> None:
            await self._load_entries()
            names = self._find_names(location)
            if location in self._entries and not (replace or accept):
                repository = msgspec.structs.replace(self._entries[location].value, names=names)
            else:
                accepted = accept or self.is_accepted(location)
                repository = KnownRepository(location, *actual, names, accepted, self._client.cluster_id or "")
            await self._write_entry(repository)

        async with self._lock:
            await retry_on_conflict(write)

    async def _write_entry(self, repository: KnownRepository) -> None:
        """Store a repository's entry, and remove its names from any address that they referred to before."""
        location = repository.location
        entry = self._entries.get(location)
        if entry is None:
            await self._store.ensure_class()
            self._entries[location] = await self._store.create(repository)
            log.info("repository remembered", repository=location, protection=str(repository.protection))
        elif repository != entry.value:
            before = entry.value.protection
            await self._store.compare_and_set(entry, repository)
            if repository.protection != before:
                log.warning(
                    "repository replaced", repository=location, before=str(before), now=str(repository.protection)
                )

        for previous in self._find_predecessors(location):
            other_names = tuple(name for name in previous.value.names if name not in repository.names)
            await self._store.compare_and_set(previous, msgspec.structs.replace(previous.value, names=other_names))

    def to_manifest_documents(self) -> list[ProtectionDocument]:
        """Return the documents to store in a manifest, so that a restored cluster inherits them."""
        entries = list(self._entries.values())[-MAX_KNOWN_REPOSITORIES:]
        return [
            ProtectionDocument(**KNOWN_REPOSITORIES.encode(entry.value, entry.decode_fields())) for entry in entries
        ]

    def _find_names(self, location: str) -> tuple[str, ...]:
        return tuple(sorted(name for name, address in self._configured.items() if address == location))

    def _find_predecessors(self, location: str) -> list[StoredDocument[KnownRepository]]:
        """Return the documents of other addresses that previously had one of this address's names."""
        names = set(self._find_names(location))
        return [
            entry
            for other_location, entry in self._entries.items()
            if other_location != location and names & {*entry.value.names}
        ]
