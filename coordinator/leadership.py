"""Decides which of several coordinators is the leader: the one that holds the lease `jobs` in the system database.

Clocks of different machines are never compared. The leader renews the lease regularly. Another coordinator takes the
lease after it has seen no renewal for the full lease time. The leader counts that time from before its write, so the
lease ends for the leader first.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import msgspec
import structlog

from coordinator.documents import DocumentClass, DocumentStore, StoredDocument
from quiesce.client import AsyncClient
from quiesce.errors import DuplicateKey, NotLeading, QuiesceError, StaleVersion, UnknownRecord

log = structlog.get_logger("leadership")

Value = TypeVar("Value")
TTL_MS = 10_000
# Pause while the cluster does not answer or another coordinator is the leader.
_LOOK_S = 1.0
# A cluster without a majority must not keep a coordinator from stopping.
_RELEASE_S = 3.0
JOBS = "jobs"


@dataclass(frozen=True, slots=True)
class JobLease:
    """The lease document.

    `holder` is empty if the lease is free. `term` grows with each holder, `beats` with each renewal.
    """

    name: str
    holder: str
    address: str
    term: int
    beats: int


LEASES: DocumentClass[JobLease] = DocumentClass(
    "Lease", key="name", encode=msgspec.to_builtins, decode=lambda document: msgspec.convert(document, JobLease)
)


class LeaseWatch:
    """What a waiting coordinator has seen of the lease. Times are milliseconds of its own monotonic clock."""

    def __init__(self, holder: str, ttl_ms: int) -> None:
        self._holder = holder
        self._ttl_ms = ttl_ms
        self._seen: tuple[int, int] | None = None
        self._since = 0

    def may_take(self, lease: JobLease, now_ms: int) -> bool:
        """Record the lease as it is now. Return whether it is free, has expired, or belongs to this coordinator."""
        # The same name is this coordinator before its restart, because two processes cannot listen on one address.
        if lease.holder in ("", self._holder):
            return True
        if (lease.term, lease.beats) != self._seen:
            self._seen, self._since = (lease.term, lease.beats), now_ms
        return now_ms - self._since >= self._ttl_ms


class Leadership:
    """Decides whether this coordinator is the leader.

    Args:
        client: the cluster.
        holder: the unique name of this coordinator. It stays the same after a restart.
        address: the address for clients.
        clock_ms: returns monotonic milliseconds.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        holder: str,
        address: str,
        clock_ms: Callable[[], int],
        ttl_ms: int = TTL_MS,
    ) -> None:
        self._store = DocumentStore(client, LEASES)
        self._holder = holder
        self._address = address
        self._clock_ms = clock_ms
        self._ttl_ms = ttl_ms
        self._watch = LeaseWatch(holder, ttl_ms)
        self._entry: StoredDocument[JobLease] | None = None
        self._until = 0
        # Serialises renewals and other writes under the lease, because each of them changes its version.
        self._writing = asyncio.Lock()
        self._leader: JobLease | None = None
        self.gained = asyncio.Event()
        self.lost = asyncio.Event()
        self.lost.set()
        # Why the last request to the cluster failed; None if it succeeded.
        self.error: QuiesceError | None = None

    @property
    def leads(self) -> bool:
        """Whether this coordinator is the leader, by its own clock. After a long suspension it no longer is."""
        return self._clock_ms() < self._until

    def check(self) -> None:
        """Check that this coordinator is the leader.

        Raises:
            NotLeading: another coordinator is the leader, or there is none yet.
        """
        if not self.leads:
            raise self.not_leading()

    @property
    def follows(self) -> bool:
        """Whether another coordinator is the leader, as far as this one knows."""
        return not self.leads and self._leader is not None and self._leader.holder not in ("", self._holder)

    def not_leading(self) -> NotLeading:
        """Return the error that names the leader, if it is known."""
        leader = self._leader.address if self._leader is not None and self.follows else None
        return NotLeading(address=self._address, leader_address=leader)

    async def run(self) -> None:
        """Acquire the lease whenever it is free, and renew it. Runs until cancelled."""
        try:
            while True:
                await self._see_to_it()
                await asyncio.sleep(self._pause_s())
        finally:
            self._set(until=0)

    async def create(self, store: DocumentStore[Value], value: Value) -> StoredDocument[Value]:
        """Write a new document and renew the lease in one transaction. The write fails if another coordinator leads.

        Raises:
            NotLeading: another coordinator is the leader.
            DuplicateKey: a document with this key exists.
        """
        async with self._writing:
            self.check()
            if self._entry is None:
                await self._look()
            entry, asked_ms = self._entry, self._clock_ms()
            if entry is None:
                raise self.not_leading()
            beat = replace(entry.value, beats=entry.value.beats + 1)
            try:
                created = await store.create(value, beside=(self._store, entry, beat))
            except (StaleVersion, UnknownRecord):
                self._set(until=0)
                self.check()
                raise
            except DuplicateKey:
                raise
            except QuiesceError:
                # It is unknown whether the lease was renewed. `_look` reads it again.
                self._entry = None
                raise
            if entry.value is not beat:
                # The answer was lost, so the new version of the lease is unknown.
                self._entry = None
            self._set(until=asked_ms + self._ttl_ms)
            return created

    async def give_back(self) -> None:
        """Release the lease, so that another coordinator can lead at once. If that takes long, the lease expires."""
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(_RELEASE_S), self._writing:
                entry, leads = self._entry, self.leads
                self._set(until=0)
                if entry is not None and leads:
                    await self._store.advance(entry, replace(entry.value, holder=""))

    async def _see_to_it(self) -> None:
        try:
            async with asyncio.timeout(self._ttl_ms / 1000), self._writing:
                await (self._renew() if self._entry is not None else self._look())
            self.error = None
        except (StaleVersion, UnknownRecord):
            # Another coordinator has taken the lease.
            self._set(until=0)
        except (QuiesceError, TimeoutError) as error:
            self._entry = None
            if isinstance(error, QuiesceError):
                if type(error) is not type(self.error):
                    log.warning("the coordinator's lease cannot be read or renewed", error=error.message())
                self.error = error
        self._set(until=self._until)

    async def _look(self) -> None:
        entry = next((one for one in await self._store.load() if one.value.name == JOBS), None)
        asked_ms = self._clock_ms()
        if entry is None:
            await self._store.ensure()
            with contextlib.suppress(DuplicateKey):
                self._take(await self._store.create(JobLease(JOBS, self._holder, self._address, 1, 0)), asked_ms)
            return
        self._leader = entry.value
        if self._watch.may_take(entry.value, asked_ms):
            mine = JobLease(JOBS, self._holder, self._address, entry.value.term + 1, 0)
            # After a lost answer this coordinator may still be the leader. Then it keeps its term.
            await self._store.advance(entry, replace(entry.value, beats=entry.value.beats + 1) if self.leads else mine)
            self._take(entry, asked_ms)

    async def _renew(self) -> None:
        entry, asked_ms = self._entry, self._clock_ms()
        if entry is None:
            raise AssertionError("nothing to renew")
        await self._store.advance(entry, replace(entry.value, beats=entry.value.beats + 1))
        self._set(until=asked_ms + self._ttl_ms)

    def _take(self, entry: StoredDocument[JobLease], asked_ms: int) -> None:
        if not self.leads:
            log.info("this coordinator is the leader", holder=self._holder, term=entry.value.term)
        self._entry, self._leader = entry, entry.value
        self._set(until=asked_ms + self._ttl_ms)

    def _set(self, *, until: int) -> None:
        self._until = until
        if self.leads:
            self.lost.clear()
            self.gained.set()
        else:
            if self.gained.is_set():
                log.warning("this coordinator is no longer the leader", holder=self._holder)
            self._entry = None
            self.gained.clear()
            self.lost.set()

    def _pause_s(self) -> float:
        if self._entry is None:
            return min(_LOOK_S, self._ttl_ms / 5000)
        return self._ttl_ms / 4000


async def run_while_leading(
    leadership: Leadership,
    works: Sequence[Callable[[], Coroutine[Any, Any, None]]],
    leave: Callable[[], Awaitable[None]],
) -> None:
    """Start `works` when this coordinator becomes the leader. When it no longer is, cancel them and call `leave`.

    The tasks end only by cancellation. Their errors are raised here, because an unexpected error must end the daemon.
    """
    while True:
        await leadership.gained.wait()
        lost = asyncio.create_task(leadership.lost.wait())
        running: list[asyncio.Task[Any]] = [lost, *(asyncio.create_task(work()) for work in works)]
        try:
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
        await leave()
