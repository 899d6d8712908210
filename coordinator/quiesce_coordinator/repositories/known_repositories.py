"""The id, encryption and locks of each repository, as the cluster remembers them in the database `system`.

The cluster learns a repository when the leading coordinator first opens it. From then on, every coordinator and node
refuses another repository at that address, until an administrator accepts it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

import msgspec
import structlog

from quiesce.client import AsyncClient
from quiesce.errors import QuiesceError
from quiesce_coordinator.cluster_state.documents import (
    DocumentStore,
    StoredDocument,
    define_json_class,
    retry_on_conflict,
)
from quiesce_core.repository.storage.protection import Protection
from quiesce_core.schema.system import PROTECTION, PROTECTION_KEY
from quiesce_core.snapshot.manifest import MAX_KNOWN_REPOSITORIES, ProtectionDocument

log = structlog.get_logger("repositories")

# Snapshots must stay readable while the cluster is down or waits for a restore. So readers wait only briefly for it.
_REFRESH_TIMEOUT_S = 1.0
_REFRESH_PAUSE_S = 10.0


class KnownRepository(msgspec.Struct, frozen=True):
    """What the cluster remembers about one address."""

    location: str
    id: str
    encrypted: bool
    lock_days: int
    # The names that last meant this address in the configuration.
    names: tuple[str, ...] = ()
    # An administrator has accepted this protection. So it may hold copies of better protected snapshots.
    accepted: bool = False

    @property
    def protection(self) -> Protection:
        """The id, encryption and locks."""
        return Protection(self.id, self.encrypted, self.lock_days)


_DOCUMENTS = define_json_class(PROTECTION, KnownRepository, lambda repository: repository.location, key=PROTECTION_KEY)


class KnownRepositories:
    """Reads and changes what the cluster remembers. `configured` has the addresses by name."""

    def __init__(self, client: AsyncClient, configured: Mapping[str, str]) -> None:
        self._configured = configured
        self._store = DocumentStore(client, _DOCUMENTS)
        self._entries: dict[str, StoredDocument[KnownRepository]] = {}
        # A slow read must not replace the result of a later write.
        self._lock = asyncio.Lock()
        self._refresh_after_s = 0.0

    async def load(self) -> None:
        """Read the documents. Writers call this first. Raises QuiesceError if the cluster does not answer."""
        async with self._lock:
            await self._load_entries()

    async def _load_entries(self) -> None:
        self._entries = {entry.value.location: entry for entry in await self._store.load_all()}
        self._refresh_after_s = 0.0

    async def refresh(self) -> None:
        """Read the documents if the cluster answers quickly. Otherwise keep the last ones."""
        if time.monotonic() < self._refresh_after_s:
            return
        try:
            async with asyncio.timeout(_REFRESH_TIMEOUT_S):
                await self.load()
        except (QuiesceError, TimeoutError):
            self._refresh_after_s = time.monotonic() + _REFRESH_PAUSE_S

    def get_expected_protection(self, location: str) -> Protection:
        """Return the protection that the repository at an address must have.

        A new address has no id yet. It must be as well protected as the previous address of its name.
        """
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

    async def store_protection(
        self, location: str, actual: Protection, *, replace: bool = False, accept: bool = False
    ) -> None:
        """Store the protection of a repository.

        Args:
            location: its address.
            actual: its protection, which `open_repository` has checked.
            replace: this coordinator has just created it. Otherwise the protection of a known address stays.
            accept: an administrator has accepted it. This replaces the stored protection, too.

        Raises:
            QuiesceError: the cluster does not answer.
        """
        async with self._lock:
            await retry_on_conflict(lambda: self._write_entry(location, actual, replace=replace, accept=accept))

    async def _write_entry(self, location: str, actual: Protection, *, replace: bool, accept: bool) -> None:
        await self._load_entries()
        entry = self._entries.get(location)
        names = self._find_names(location)
        repository = KnownRepository(location, *actual, names, accepted=accept or self.is_accepted(location))
        if entry is None:
            await self._store.ensure_class()
            self._entries[location] = await self._store.create(repository)
            log.info("repository remembered", repository=location, protection=str(actual))
        else:
            before = entry.value
            if not replace and not accept:
                repository = msgspec.structs.replace(before, names=names)
            if repository != before:
                await self._store.compare_and_set(entry, repository)
            if repository.protection != before.protection:
                log.warning("repository replaced", repository=location, before=str(before.protection), now=str(actual))
        for previous in self._find_predecessors(location):
            other_names = tuple(name for name in previous.value.names if name not in names)
            await self._store.compare_and_set(previous, msgspec.structs.replace(previous.value, names=other_names))

    def to_manifest_documents(self) -> list[ProtectionDocument]:
        """Return the documents for a manifest. A restored cluster begins with them."""
        entries = list(self._entries.values())[-MAX_KNOWN_REPOSITORIES:]
        return [ProtectionDocument(**_DOCUMENTS.encode(entry.value)) for entry in entries]

    def _find_names(self, location: str) -> tuple[str, ...]:
        return tuple(sorted(name for name, address in self._configured.items() if address == location))

    def _find_predecessors(self, location: str) -> list[StoredDocument[KnownRepository]]:
        """Return the documents of the other addresses that had a name of this address."""
        names = set(self._find_names(location))
        return [
            entry
            for other_location, entry in self._entries.items()
            if other_location != location and names & {*entry.value.names}
        ]
