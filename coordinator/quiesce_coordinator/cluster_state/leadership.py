"""Leader election among coordinators. The leader is the coordinator that holds the `jobs` lease in the system database.

This lease is unrelated to Raft leadership, and to the lease that drains a replica for a backup.

The leader renews the lease periodically, and another coordinator takes over once it has seen no renewal for a full
TTL. Clocks of different machines are never compared. The leader measures the TTL from before it sent the renewal, so
it always considers the lease expired before any other coordinator does.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any

import structlog

from quiesce.client import AsyncClient
from quiesce.durations import SLOW_POLL_S
from quiesce.errors import CoordinatorNotLeader, DuplicateKey, QuiesceError, StaleVersion, UnknownRecord, WrongCluster
from quiesce.tasks import cancel_tasks
from quiesce_coordinator.cluster_state.document_classes import FlatDocumentClass
from quiesce_coordinator.cluster_state.documents import DocumentStore, JointUpdate, StoredDocument
from quiesce_core.base.event_log import warn_on_error
from quiesce_core.base.unknown_fields.codec import TolerantCodec
from quiesce_core.base.waiting import run_periodically

log = structlog.get_logger("leadership")

TTL_MS = 10_000
LEASE_NAME = "jobs"


@dataclass(frozen=True, slots=True)
class CoordinatorLease:
    """The lease document.

    `holder` is empty if the lease is free. `term` is incremented on each acquisition, and `beats` on each renewal.
    """

    name: str
    holder: str
    address: str
    term: int
    beats: int


LEASES = FlatDocumentClass("Lease", TolerantCodec(CoordinatorLease), key="name")


class CoordinatorLeaseWatch:
    """Detects when another coordinator's lease expires. Times are milliseconds on the local monotonic clock."""

    def __init__(self, holder: str, ttl_ms: int) -> None:
        self._holder = holder
        self._ttl_ms = ttl_ms
        self._last_renewal: tuple[int, int] | None = None
        self._last_renewal_ms = 0

    def can_acquire(self, lease: CoordinatorLease, now_ms: int) -> bool:
        """Observe the current lease, and return whether it is free, has expired, or belongs to this coordinator."""
        # A holder with our name must be this coordinator before a restart, because two processes cannot listen on the
        # same address.
        if lease.holder in ("", self._holder):
            return True
        if (lease.term, lease.beats) != self._last_renewal:
            self._last_renewal = (lease.term, lease.beats)
            self._last_renewal_ms = now_ms
        return now_ms - self._last_renewal_ms >= self._ttl_ms


class Leadership:
    """Acquires and renews the leader lease, and fences the writes that only the leader may make.

    Args:
        client: connects to the cluster that stores the lease.
        holder: the unique name of this coordinator. It stays the same after a restart.
        address: the address at which clients reach this coordinator.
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
        """Set up leader election for the coordinator named `holder`, which starts as a follower.

        The leader is the coordinator that holds the lease: a document in the cluster that must be renewed within
        `ttl_ms`. `clock_ms` must be monotonic.
        """
        self._store = DocumentStore(client, LEASES)
        self._holder = holder
        self._address = address
        self._clock_ms = clock_ms
        self._ttl_ms = ttl_ms
        # Decides when another coordinator's lease has expired.
        self._watch = CoordinatorLeaseWatch(holder, ttl_ms)
        # Our lease document. None if we do not hold the lease, or if its version is unknown and must be read again.
        self._entry: StoredDocument[CoordinatorLease] | None = None
        self._expires_ms = 0
        # Serializes renewals and fenced writes, because each of them changes the version of the lease.
        self._write_lock = asyncio.Lock()
        # The lease as last seen, regardless of its holder.
        self._leader: CoordinatorLease | None = None
        # Other tasks wait on these events for this coordinator to gain or lose the leadership.
        self.gained = asyncio.Event()
        self.lost = asyncio.Event()
        self.lost.set()
        # The error of the last request to the cluster, or None if it succeeded.
        self.error: QuiesceError | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this coordinator's lease is still valid by its own clock. A long suspension makes this false."""
        return self._clock_ms() < self._expires_ms

    def check_is_leader(self) -> None:
        """Check that this coordinator is the leader.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader, or there is none yet.
            WrongCluster: a different cluster is running at the configured addresses, so this coordinator cannot lead.
        """
        if isinstance(self.error, WrongCluster) and not self.is_leader:
            raise self.error
        if not self.is_leader:
            raise self.build_not_leading_error()

    @property
    def is_follower(self) -> bool:
        """Whether another coordinator held the lease when it was last read."""
        return not self.is_leader and self._leader is not None and self._leader.holder not in ("", self._holder)

    @property
    def other_leader(self) -> CoordinatorLease | None:
        """The last seen lease if another coordinator holds it, otherwise None. The holder may have died since."""
        return self._leader if self.is_follower else None

    def has_successor(self, leader: CoordinatorLease) -> bool:
        """Return whether a coordinator at another address has acquired the lease since `leader` held it."""
        return self._leader is not None and self._leader.term > leader.term and self._leader.address != leader.address

    def build_not_leading_error(self) -> CoordinatorNotLeader:
        """Return a CoordinatorNotLeader error that includes the leader's address, if known."""
        leader = self.other_leader
        return CoordinatorNotLeader(address=self._address, leader_address=leader.address if leader else None)

    async def run(self) -> None:
        """Acquire the lease whenever it is free, and renew it. Runs until cancelled."""

        async def maintain_lease() -> float:
            await self._maintain_lease()
            return self._compute_pause_s()

        try:
            await run_periodically(maintain_lease)
        finally:
            self._set_expiry(expires_ms=0)

    async def create_fenced_document[Value](self, store: DocumentStore[Value], value: Value) -> StoredDocument[Value]:
        """Write a new document and renew the lease in one transaction. The write fails if another coordinator leads.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader.
            DuplicateKey: a document with this key exists.
        """
        return await self._write_fenced(lambda renewal: store.create(value, joint_update=renewal))

    async def update_fenced_document[Value](
        self, store: DocumentStore[Value], document: StoredDocument[Value], value: Value
    ) -> StoredDocument[Value]:
        """Change a document and renew the lease in one transaction. The write fails if another coordinator leads.

        Raises:
            CoordinatorNotLeader: another coordinator is the leader.
            StaleVersion, UnknownRecord: the document was changed or removed.
        """
        return await self._write_fenced(lambda renewal: store.update_jointly(document, value, renewal))

    async def _write_fenced[Value](
        self, write: Callable[[JointUpdate[CoordinatorLease]], Awaitable[StoredDocument[Value]]]
    ) -> StoredDocument[Value]:
        """Write a document only if this coordinator still holds the leader lease. Raises CoordinatorNotLeader.

        A local check is not enough, because another coordinator could take the lease before the write arrives. So
        `write` receives a lease renewal, and must commit it in the same transaction as its document. If the lease has
        changed hands, the renewal has a stale version and the whole transaction fails.

        `_entry` caches the lease document. It is cleared whenever its version is uncertain. `_try_acquire` then reads
        and renews the lease, and sets `_entry` again if that succeeds.
        """
        async with self._write_lock:
            self.check_is_leader()
            if self._entry is None:
                await self._try_acquire()
            lease_entry = self._entry
            requested_ms = self._clock_ms()
            if lease_entry is None:
                raise self.build_not_leading_error()

            renewed_lease = replace(lease_entry.value, beats=lease_entry.value.beats + 1)
            try:
                written = await write(JointUpdate(self._store, lease_entry, renewed_lease))
            except StaleVersion, UnknownRecord:
                # Either the lease or the caller's document had a conflict. Read the lease again to find out which.
                self._entry = None
                await self._try_acquire()
                if self._entry is None:
                    # We no longer hold the lease. Step down, so that the next line raises CoordinatorNotLeader.
                    self._set_expiry(expires_ms=0)
                self.check_is_leader()
                raise
            except DuplicateKey:
                # Nothing was written, so the cached lease is still current.
                raise
            except QuiesceError, asyncio.CancelledError:
                # The renewal may or may not have been applied.
                self._entry = None
                raise

            # `write` stores the renewal in `lease_entry` when the response arrives. If the response was lost, it only
            # reads its own document back, so the new lease version is unknown.
            was_response_lost = lease_entry.value is not renewed_lease
            if was_response_lost:
                self._entry = None
            self._set_expiry(expires_ms=requested_ms + self._ttl_ms)
            return written

    async def release(self, timeout_s: float) -> None:
        """Release the lease, so that another coordinator can take over immediately. Give up after `timeout_s`."""
        with warn_on_error("could not release the leader lease; leaving it to expire", QuiesceError, TimeoutError):
            async with asyncio.timeout(timeout_s), self._write_lock:
                entry = self._entry
                was_leader = self.is_leader
                self._set_expiry(expires_ms=0)
                if entry is not None and was_leader:
                    await self._store.compare_and_set(entry, replace(entry.value, holder=""))

    async def _maintain_lease(self) -> None:
        """Renew the lease or try to acquire it, once. A failure is recorded in `error` instead of being raised."""
        try:
            async with asyncio.timeout(self._ttl_ms / 1000), self._write_lock:
                if self._entry is None:
                    await self._try_acquire()
                else:
                    await self._renew_lease()
            self.error = None
        except StaleVersion, UnknownRecord:
            # Another coordinator has taken the lease.
            self._set_expiry(expires_ms=0)
        except (QuiesceError, TimeoutError) as error:
            self._entry = None
            if isinstance(error, QuiesceError):
                if self.error is None or type(self.error) is not type(error):
                    log.warning("could not read or renew the coordinator's leader lease", error=error.message())
                self.error = error
        # Update `gained` and `lost`, because the lease may have expired in the meantime.
        self._set_expiry(expires_ms=self._expires_ms)

    async def _try_acquire(self) -> None:
        """Read the lease, and become the leader if it does not exist yet, is free, has expired, or is already ours."""
        entry = next((stored for stored in await self._store.load_all() if stored.value.name == LEASE_NAME), None)
        requested_ms = self._clock_ms()
        if entry is None:
            await self._store.ensure_class()
            first_lease = CoordinatorLease(LEASE_NAME, self._holder, self._address, term=1, beats=0)
            with contextlib.suppress(DuplicateKey):
                self._become_leader(await self._store.create(first_lease), requested_ms)
            return

        self._leader = entry.value
        if self._watch.can_acquire(entry.value, requested_ms):
            if self.is_leader:
                # We only lost a response and never stopped leading, so keep the term.
                own_lease = replace(entry.value, beats=entry.value.beats + 1)
            else:
                own_lease = CoordinatorLease(
                    LEASE_NAME, self._holder, self._address, term=entry.value.term + 1, beats=0
                )
            await self._store.compare_and_set(entry, own_lease)
            self._become_leader(entry, requested_ms)

    async def _renew_lease(self) -> None:
        entry = self._entry
        requested_ms = self._clock_ms()
        if entry is None:
            raise AssertionError("nothing to renew")
        await self._store.compare_and_set(entry, replace(entry.value, beats=entry.value.beats + 1))
        self._set_expiry(expires_ms=requested_ms + self._ttl_ms)

    def _become_leader(self, entry: StoredDocument[CoordinatorLease], requested_ms: int) -> None:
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
        """Return the delay until the next poll or renewal: at least five polls, or four renewals, per TTL."""
        if self._entry is None:
            return min(SLOW_POLL_S, self._ttl_ms / 5000)
        return self._ttl_ms / 4000


async def run_while_leading(
    leadership: Leadership,
    leader_loops: Sequence[Callable[[], Coroutine[Any, Any, None]]],
) -> None:
    """Start `leader_loops` whenever this coordinator becomes the leader, and cancel them when it loses the lease.

    The loops must run until cancelled. Their errors propagate, because an unexpected error must stop the daemon.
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
                raise AssertionError("a leader loop returned unexpectedly")
        finally:
            await cancel_tasks(*tasks)
