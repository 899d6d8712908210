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

from quiesce.client import AsyncClient
from quiesce.errors import CoordinatorNotLeader, DuplicateKey, QuiesceError, StaleVersion, UnknownRecord, WrongCluster
from quiesce_coordinator.cluster_state.documents import DocumentClass, DocumentStore, JointUpdate, StoredDocument
from quiesce_core.base.event_log import warn_on_error

log = structlog.get_logger("leadership")

Value = TypeVar("Value")
TTL_MS = 10_000
# Pause while the cluster does not answer or another coordinator is the leader.
_POLL_INTERVAL_S = 1.0
LEASE_NAME = "jobs"


@dataclass(frozen=True, slots=True)
class LeaderLease:
    """The lease document.

    `holder` is empty if the lease is free. `term` grows with each holder, `beats` with each renewal.
    """

    name: str
    holder: str
    address: str
    term: int
    beats: int


LEASES: DocumentClass[LeaderLease] = DocumentClass(
    "Lease", key="name", encode=msgspec.to_builtins, decode=lambda document: msgspec.convert(document, LeaderLease)
)


class LeaseWatch:
    """What a waiting coordinator has seen of the lease. Times are milliseconds of its own monotonic clock."""

    def __init__(self, holder: str, ttl_ms: int) -> None:
        self._holder = holder
        self._ttl_ms = ttl_ms
        self._last_renewal: tuple[int, int] | None = None
        self._last_renewal_ms = 0

    def can_acquire(self, lease: LeaderLease, now_ms: int) -> bool:
        """Record the lease as it is now. Return whether it is free, has expired, or belongs to this coordinator."""
        # The same name is this coordinator before its restart, because two processes cannot listen on one address.
        if lease.holder in ("", self._holder):
            return True
        if (lease.term, lease.beats) != self._last_renewal:
            self._last_renewal = (lease.term, lease.beats)
            self._last_renewal_ms = now_ms
        return now_ms - self._last_renewal_ms >= self._ttl_ms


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
        self._entry: StoredDocument[LeaderLease] | None = None
        self._expires_ms = 0
        # Serialises renewals and other writes under the lease, because each of them changes its version.
        self._write_lock = asyncio.Lock()
        self._leader: LeaderLease | None = None
        self.gained = asyncio.Event()
        self.lost = asyncio.Event()
        self.lost.set()
        # Why the last request to the cluster failed; None if it succeeded.
        self.error: QuiesceError | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this coordinator is the leader, by its own clock. After a long suspension it no longer is."""
        return self._clock_ms() < self._expires_ms

    def check_is_leader(self) -> None:
        """Check that this coordinator is the leader.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader, or there is none yet.
            WrongCluster: another cluster answers at the addresses, so this coordinator cannot lead.
        """
        if isinstance(self.error, WrongCluster) and not self.is_leader:
            raise self.error
        if not self.is_leader:
            raise self.build_not_leading_error()

    @property
    def is_follower(self) -> bool:
        """Whether another coordinator is the leader, as far as this one knows."""
        return not self.is_leader and self._leader is not None and self._leader.holder not in ("", self._holder)

    @property
    def other_leader(self) -> LeaderLease | None:
        """The lease as this coordinator has last seen it, if another coordinator holds it. That one may be dead."""
        return self._leader if self.is_follower else None

    def has_successor(self, leader: LeaderLease) -> bool:
        """Return whether a coordinator at another address has acquired the lease since `leader` held it."""
        return self._leader is not None and self._leader.term > leader.term and self._leader.address != leader.address

    def build_not_leading_error(self) -> CoordinatorNotLeader:
        """Return the error that names the leader, if it is known."""
        leader = self.other_leader
        return CoordinatorNotLeader(address=self._address, leader_address=leader.address if leader else None)

    async def run(self) -> None:
        """Acquire the lease whenever it is free, and renew it. Runs until cancelled."""
        try:
            while True:
                await self._maintain_lease()
                await asyncio.sleep(self._compute_pause_s())
        finally:
            self._set_expiry(expires_ms=0)

    async def create_fenced_document(self, store: DocumentStore[Value], value: Value) -> StoredDocument[Value]:
        """Write a new document and renew the lease in one transaction. The write fails if another coordinator leads.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader.
            DuplicateKey: a document with this key exists.
        """
        return await self._write_fenced(lambda renewal: store.create(value, joint_update=renewal))

    async def update_fenced_document(
        self, store: DocumentStore[Value], document: StoredDocument[Value], value: Value
    ) -> StoredDocument[Value]:
        """Change a document and renew the lease in one transaction. The write fails if another coordinator leads.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader.
            StaleVersion, UnknownRecord: the document was changed or removed.
        """
        return await self._write_fenced(lambda renewal: store.update_jointly(document, value, renewal))

    async def _write_fenced(
        self, write: Callable[[JointUpdate[LeaderLease]], Awaitable[StoredDocument[Value]]]
    ) -> StoredDocument[Value]:
        async with self._write_lock:
            self.check_is_leader()
            if self._entry is None:
                await self._try_acquire()
            entry = self._entry
            requested_ms = self._clock_ms()
            if entry is None:
                raise self.build_not_leading_error()
            renewed_lease = replace(entry.value, beats=entry.value.beats + 1)
            try:
                written = await write((self._store, entry, renewed_lease))
            except (StaleVersion, UnknownRecord):
                # Only the lease tells which of the two documents has changed.
                self._entry = None
                await self._try_acquire()
                if self._entry is None:
                    self._set_expiry(expires_ms=0)
                self.check_is_leader()
                raise
            except DuplicateKey:
                raise
            except (QuiesceError, asyncio.CancelledError):
                # It is unknown whether the lease was renewed. `_try_acquire` reads it again.
                self._entry = None
                raise
            if entry.value is not renewed_lease:
                # The answer was lost, so the new version of the lease is unknown.
                self._entry = None
            self._set_expiry(expires_ms=requested_ms + self._ttl_ms)
            return written

    async def release(self, timeout_s: float) -> None:
        """Release the lease, so that another coordinator can lead at once. After `timeout_s`, leave it to expire."""
        with warn_on_error("the leadership is not released, so it must expire", QuiesceError, TimeoutError):
            async with asyncio.timeout(timeout_s), self._write_lock:
                entry = self._entry
                was_leader = self.is_leader
                self._set_expiry(expires_ms=0)
                if entry is not None and was_leader:
                    await self._store.compare_and_set(entry, replace(entry.value, holder=""))

    async def _maintain_lease(self) -> None:
        try:
            async with asyncio.timeout(self._ttl_ms / 1000), self._write_lock:
                await (self._renew_lease() if self._entry is not None else self._try_acquire())
            self.error = None
        except (StaleVersion, UnknownRecord):
            # Another coordinator has taken the lease.
            self._set_expiry(expires_ms=0)
        except (QuiesceError, TimeoutError) as error:
            self._entry = None
            if isinstance(error, QuiesceError):
                if self.error is None or self.error.kind is not error.kind:
                    log.warning("the coordinator's lease cannot be read or renewed", error=error.message())
                self.error = error
        self._set_expiry(expires_ms=self._expires_ms)

    async def _try_acquire(self) -> None:
        entry = next((stored for stored in await self._store.load_all() if stored.value.name == LEASE_NAME), None)
        requested_ms = self._clock_ms()
        if entry is None:
            await self._store.ensure_class()
            with contextlib.suppress(DuplicateKey):
                self._become_leader(
                    await self._store.create(LeaderLease(LEASE_NAME, self._holder, self._address, 1, 0)), requested_ms
                )
            return
        self._leader = entry.value
        if self._watch.can_acquire(entry.value, requested_ms):
            own_lease = LeaderLease(LEASE_NAME, self._holder, self._address, entry.value.term + 1, 0)
            # After a lost answer this coordinator may still be the leader. Then it keeps its term.
            await self._store.compare_and_set(
                entry, replace(entry.value, beats=entry.value.beats + 1) if self.is_leader else own_lease
            )
            self._become_leader(entry, requested_ms)

    async def _renew_lease(self) -> None:
        entry = self._entry
        requested_ms = self._clock_ms()
        if entry is None:
            raise AssertionError("nothing to renew")
        await self._store.compare_and_set(entry, replace(entry.value, beats=entry.value.beats + 1))
        self._set_expiry(expires_ms=requested_ms + self._ttl_ms)

    def _become_leader(self, entry: StoredDocument[LeaderLease], requested_ms: int) -> None:
        if not self.is_leader:
            log.info("this coordinator is the leader", holder=self._holder, term=entry.value.term)
        self._entry = entry
        self._leader = entry.value
        self._set_expiry(expires_ms=requested_ms + self._ttl_ms)

    def _set_expiry(self, *, expires_ms: int) -> None:
        self._expires_ms = expires_ms
        if self.is_leader:
            self.lost.clear()
            self.gained.set()
        else:
            if self.gained.is_set():
                log.warning("this coordinator is no longer the leader", holder=self._holder)
            self._entry = None
            self.gained.clear()
            self.lost.set()

    def _compute_pause_s(self) -> float:
        if self._entry is None:
            return min(_POLL_INTERVAL_S, self._ttl_ms / 5000)
        return self._ttl_ms / 4000


async def run_while_leading(
    leadership: Leadership,
    leader_loops: Sequence[Callable[[], Coroutine[Any, Any, None]]],
) -> None:
    """Run `leader_loops` while this coordinator is the leader. Afterwards, cancel them.

    The tasks end only by cancellation. Their errors are raised here, because an unexpected error must end the daemon.
    """
    while True:
        await leadership.gained.wait()
        lost = asyncio.create_task(leadership.lost.wait())
        tasks: list[asyncio.Task[Any]] = [lost, *(asyncio.create_task(leader_loop()) for leader_loop in leader_loops)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            if done != {lost}:
                raise AssertionError("a loop of the leading coordinator has returned")
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
