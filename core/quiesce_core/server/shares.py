"""Shares a server's limited resources fairly among callers: connections, calls, views, logins, uploads and memory.

Each resource is a `Pool`. A caller, identified by a `Principal`, acquires a `Slot` and holds it until its work is done.
A fixed per-user quota would either waste most of a pool or let a few users fill it, so all pools use these rules:

1. Daemons and administrators each have reserved capacity. Unauthenticated callers together get only a small share.
2. A principal may take at most 7/8 of the capacity available to it, so some is always left for the next principal.
3. If a principal cannot get a slot, an evictable slot is taken from a principal that holds more.

The rules use no clock and no I/O. Pools are not thread-safe, so threads that share one must provide their own lock.

Processor time cannot be held in a slot, so unauthenticated callers share it by taking turns in a `TurnQueue`.
"""

import asyncio
import ipaddress
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum
from typing import Any, NamedTuple, Self

from quiesce.durations import RETRY_SOON_MS
from quiesce.errors import QuiesceError, ServerOverloaded
from quiesce.limits import UNAUTHENTICATED_CPU_PERCENT
from quiesce_core.base.throttle import Throttle

# The reserves for daemons and for administrators are each 1/16 of a pool.
_RESERVE_DIVISOR = 16
# A principal may hold this multiple of the remaining free capacity (Choudhury and Hahne, "Dynamic queue length
# thresholds").
_HELD_PER_FREE = 7
_UNAUTHENTICATED_SHARE = 1 / 8
# How many principals per class get their own refusal counter. This is bounded because each becomes a time series.
_NAMED_REFUSALS = 20
_OTHER_PRINCIPALS = "(others)"
# The most expensive turn, which rejects a forged daemon token, takes about 2 ms.
_TURNS_PER_ITERATION = 16
_MICROSECONDS_PER_S = 1_000_000


class CallerClass(IntEnum):
    """A caller's priority. A higher class may use the reserves of lower classes, and evict their slots."""

    UNAUTHENTICATED = 0
    USER = 1
    ADMINISTRATOR = 2
    DAEMON = 3


# Enum member lookups are slow, and every call needs these several times.
_UNAUTHENTICATED = CallerClass.UNAUTHENTICATED
_ADMINISTRATOR = CallerClass.ADMINISTRATOR
_DAEMON = CallerClass.DAEMON


class Principal(NamedTuple):
    """The identity that resource usage is charged to: a daemon, a user, or an unauthenticated caller's address."""

    caller_class: CallerClass
    name: str

    @classmethod
    def from_address(cls, host: str) -> Principal:
        """Return an unauthenticated principal. An IPv6 /64 counts as one address, since one machine can own it."""
        if ":" in host:
            with suppress(ValueError):
                address = ipaddress.IPv6Address(host)
                host = str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))
        return cls(CallerClass.UNAUTHENTICATED, host)

    def __str__(self) -> str:
        if self.caller_class is CallerClass.UNAUTHENTICATED:
            return f"unauthenticated caller `{self.name}`"
        return f"{self.caller_class.name.lower()} `{self.name}`"


# Shared by all callers of a server without certificates, which cannot tell users apart.
SOLE_USER = Principal(CallerClass.USER, "anonymous")
# Used for a daemon's own work, which no caller requested.
OWN_WORK = Principal(CallerClass.DAEMON, "self")
# The principal of the current call. Tasks that the call starts inherit it.
PRINCIPAL: ContextVar[Principal] = ContextVar("principal", default=OWN_WORK)


class Slot:
    """An amount of a pool's capacity, held by one principal and initially 0. A `with` block releases it on exit.

    Attributes:
        evict: called to abort the holder's work immediately after the pool has reclaimed the slot. If None, the slot
            cannot be evicted. The holder may change this at any time.
    """

    __slots__ = ("amount", "connection", "evict", "pool", "principal")

    def __init__(
        self, pool: Pool, principal: Principal, connection: str = "", evict: Callable[[], object] | None = None
    ) -> None:
        self.pool = pool
        self.principal = principal
        self.connection = connection
        self.evict = evict
        self.amount = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.pool.set_amount(self, 0)

    def release(self, _ended: object = None) -> None:
        """Return the slot to its pool. Idempotent, and usable as the done callback of a future or a gRPC call."""
        self.pool.set_amount(self, 0)

    def resize(self, amount: int) -> None:
        """Change the amount held. If that would exceed the principal's share, raise the pool's error instead."""
        if amount > self.amount and not self.pool.has_share(self.principal, amount - self.amount):
            raise self.pool.refuse(self.principal)
        self.pool.set_amount(self, amount)

    async def run_in_thread[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` in a thread. Hold the slot until the thread finishes, even if the caller is cancelled."""
        self.evict = None
        future = asyncio.get_running_loop().run_in_executor(None, work)
        future.add_done_callback(self.release)
        return await asyncio.shield(future)


class EvictableBlock:
    """A context manager that makes a slot evictable for the duration of the block.

    Eviction cancels the current task at its next `await`, and the block converts that cancellation to a QuiesceError.
    Leaving the block does not release the slot.
    """

    __slots__ = ("_error", "_task", "slot")

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self._error: QuiesceError | None = None
        self._task: asyncio.Task[Any] | None = None

    def __enter__(self) -> Self:
        self._task = asyncio.current_task()
        self.slot.evict = self.interrupt
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        task = self._task
        self._task = None
        self.slot.evict = None
        if self._error is None or task is None:
            return
        # If the task was also cancelled for another reason, let that cancellation propagate.
        other_cancellations = task.uncancel()
        if not other_cancellations and error_type is asyncio.CancelledError:
            raise self._error from None

    def interrupt(self, error: QuiesceError | None = None) -> None:
        """Abort the block with `error`, or the pool's error by default. Call this from another task or a timer."""
        if self._task is not None and self._error is None:
            self._error = error or self.slot.pool.build_error(self.slot.principal)
            self._task.cancel()


class _Waiter(NamedTuple):
    slot: Slot
    amount: int
    granted: asyncio.Future[None]


class Pool:
    """A resource with a fixed capacity, shared fairly among principals.

    Args:
        name: a plural noun for errors and metrics, such as `views` or `response_bytes`.
        capacity: the total amount, including the reserves.
        build_error: builds the error for a refusal, given this pool and a description of its current usage.
        unauthenticated_share: the fraction that all unauthenticated callers together may hold. Use 1 for a pool that
            is used before authentication.

    Attributes:
        refusals: the number of refusals and evictions by principal. The number of keys is bounded.
    """

    def __init__(
        self,
        name: str,
        capacity: int,
        build_error: Callable[[Pool, str], QuiesceError],
        unauthenticated_share: float = _UNAUTHENTICATED_SHARE,
    ) -> None:
        """Create an empty pool, whose `capacity` is shared fairly among callers (principals)."""
        self.name = name
        self.capacity = capacity
        self.used = 0
        self.used_by_class = [0] * len(CallerClass)
        self.refusals: Counter[Principal] = Counter()
        self._build_error = build_error
        # Some capacity is reserved for daemons and administrators, so that ordinary clients cannot lock them out.
        # In a small pool, they share one reserved slot. A pool of one or two has no reserve.
        self._daemon_reserve = capacity // _RESERVE_DIVISOR
        self._administrator_reserve = max(self._daemon_reserve, 1) if capacity > 2 else 0
        self._unauthenticated_limit = max(1, int(capacity * unauthenticated_share))
        # The total amount that each principal holds.
        self._held: dict[Principal, int] = {}
        # Each principal's slots as an ordered set, oldest first.
        self._slots: dict[Principal, dict[Slot, None]] = {}
        self._waiters: dict[Principal, deque[_Waiter]] = {}

    def acquire(
        self, principal: Principal, amount: int = 1, *, connection: str = "", evict: Callable[[], object] | None = None
    ) -> Slot:
        """Like `try_acquire`, but count a refusal and raise the pool's error if no slot is available."""
        slot = self.try_acquire(principal, amount, connection=connection, evict=evict)
        if slot is None:
            raise self.refuse(principal)
        return slot

    def try_acquire(
        self, principal: Principal, amount: int = 1, *, connection: str = "", evict: Callable[[], object] | None = None
    ) -> Slot | None:
        """Acquire a slot without waiting, evicting another slot if the principal has no share left.

        Return None if nothing can be evicted either. This is not counted as a refusal.

        Args:
            principal: the caller to charge.
            amount: the slot's size, in the same unit as the capacity.
            connection: identifies the caller's connection. A principal's busiest connection is evicted from first.
            evict: aborts the caller's work if the new slot is later evicted. If None, it cannot be evicted.
        """
        slot = Slot(self, principal, connection, evict)
        if principal not in self._waiters and self.has_share(principal, amount):
            self.set_amount(slot, amount)
            return slot

        victim = self._select_victim(slot, amount)
        if victim is None or victim.evict is None:
            return None
        # Fill the new slot before releasing the victim, or a waiter could take the freed capacity.
        self.set_amount(slot, amount)
        victim.release()
        self._count_refusal(victim.principal)
        victim.evict()
        return slot

    async def wait_and_acquire(self, principal: Principal, timeout_s: float, amount: int = 1) -> Slot:
        """Wait for a slot, or raise the pool's error after `timeout_s`. The principal that holds least is served first.

        The wait queue is unbounded, so each waiter must already hold a slot in another pool, such as the call pool.
        """
        if (slot := self.try_acquire(principal, amount)) is not None:
            return slot
        waiter = _Waiter(Slot(self, principal), amount, asyncio.get_running_loop().create_future())
        self._waiters.setdefault(principal, deque()).append(waiter)
        try:
            await asyncio.wait([waiter.granted], timeout=timeout_s)
        except BaseException:
            self._abandon_waiter(waiter)
            raise
        if not waiter.granted.done():
            self._abandon_waiter(waiter)
            raise self.refuse(principal)
        return waiter.slot

    def has_share(self, principal: Principal, amount: int = 1) -> bool:
        """Return whether a principal may acquire `amount` more without evicting anything."""
        caller_class = principal.caller_class
        used = self.used_by_class
        free = self.capacity - self.used
        # Unused reserves of higher classes are not available to this principal.
        if caller_class < _DAEMON and used[_DAEMON] < self._daemon_reserve:
            free -= self._daemon_reserve - used[_DAEMON]
        if caller_class < _ADMINISTRATOR and used[_ADMINISTRATOR] < self._administrator_reserve:
            free -= self._administrator_reserve - used[_ADMINISTRATOR]
        if caller_class == _UNAUTHENTICATED:
            free = min(free, self._unauthenticated_limit - used[_UNAUTHENTICATED])
        held = self._held.get(principal, 0) + amount
        # A principal that holds nothing yet may take even the last free slot.
        return held <= _HELD_PER_FREE * (free - amount) or (held == 1 and free >= 1)

    def get_held(self, principal: Principal) -> int:
        """Return the amount that a principal holds."""
        return self._held.get(principal, 0)

    def refuse(self, principal: Principal) -> QuiesceError:
        """Count a refusal, and return the error to raise."""
        self._count_refusal(principal)
        return self.build_error(principal)

    def build_error(self, principal: Principal) -> QuiesceError:
        """Return the error for a principal that was refused or evicted."""
        usage = f"{self.used} of {self.capacity} {self.name.replace('_', ' ')} are in use"
        return self._build_error(self, f"{usage}, {self._held.get(principal, 0)} of them by {principal}")

    def set_amount(self, slot: Slot, amount: int) -> None:
        """Resize a slot without checking the share, for work that is already admitted. An amount of 0 releases it."""
        change = amount - slot.amount
        principal = slot.principal
        if not change:
            return
        slot.amount = amount
        self.used += change
        self.used_by_class[principal.caller_class] += change
        held = self._held[principal] = self._held.get(principal, 0) + change
        if amount:
            self._slots.setdefault(principal, {})[slot] = None
        elif held:
            del self._slots[principal][slot]
        else:
            del self._slots[principal], self._held[principal]
        if change < 0 and self._waiters:
            self._grant_slots_to_waiters()

    def _select_victim(self, newcomer: Slot, amount: int) -> Slot | None:
        """Choose a slot of at least `amount` to evict, so that a greedy caller cannot lock out `newcomer`.

        Called when the requester cannot get `amount` from the pool. A principal is a caller's identity, and its
        `caller_class` is its priority. The first rule that finds a slot applies, and otherwise the result is None:

        1. Take from the largest holder of the same or a lower priority, if it holds more than the requester would.
        2. Take from the requester itself, so that one of its connections cannot starve the others.
        3. If the requester holds nothing, take from any unauthenticated caller. This handles a flood from many
           addresses, each of which holds too little for rule 1.

        Rules 1 and 2 evict from the principal's busiest connection. Only slots with an `evict` callback qualify.
        """
        requester = newcomer.principal
        requester_held = self._held.get(requester, 0)
        larger_holders = [
            principal
            for principal, held in self._held.items()
            if held > requester_held + amount and principal.caller_class <= requester.caller_class
        ]
        larger_holders.sort(key=self._held.__getitem__, reverse=True)

        for principal in (*larger_holders, requester):
            oldest_first = [slot for slot in self._slots.get(principal, ()) if slot.evict and slot.amount >= amount]
            if not oldest_first:
                continue
            slots_per_connection = Counter(slot.connection for slot in oldest_first)
            if principal.caller_class == _UNAUTHENTICATED:
                # Evict the oldest (`max` keeps the first of a tie), because a new caller may yet prove legitimate.
                return max(oldest_first, key=lambda slot: slots_per_connection[slot.connection])

            # Evict the newest, because that wastes the least work.
            newest_first = reversed(oldest_first)
            victim = max(newest_first, key=lambda slot: slots_per_connection[slot.connection])
            # Rule 2 must improve the balance: 3:1 becomes 2:2, but 2:1 would only become 1:2.
            imbalance = slots_per_connection[victim.connection] - slots_per_connection[newcomer.connection]
            if principal != requester or imbalance > 1:
                return victim

        return None if requester_held else self._find_unauthenticated_victim(amount)

    def _find_unauthenticated_victim(self, amount: int) -> Slot | None:
        """Return any evictable unauthenticated slot. This handles a flood from many addresses with one slot each."""
        for holder, slots in self._slots.items():
            if holder.caller_class == _UNAUTHENTICATED:
                for slot in slots:
                    if slot.evict and slot.amount >= amount:
                        return slot
        return None

    def _grant_slots_to_waiters(self) -> None:
        """Hand out free capacity to waiters, always serving the principal that holds least."""
        while True:
            eligible = [
                principal
                for principal, waiters in self._waiters.items()
                if self.has_share(principal, waiters[0].amount)
            ]
            if not eligible:
                return
            principal = min(eligible, key=lambda candidate: self._held.get(candidate, 0))
            waiters = self._waiters.pop(principal)
            waiter = waiters.popleft()
            if waiters:
                # Reinsert the principal at the end, so that ties are broken round-robin.
                self._waiters[principal] = waiters
            self.set_amount(waiter.slot, waiter.amount)
            waiter.granted.set_result(None)

    def _abandon_waiter(self, waiter: _Waiter) -> None:
        if waiter.granted.done():
            waiter.slot.release()
            return
        waiters = self._waiters[waiter.slot.principal]
        waiters.remove(waiter)
        if not waiters:
            del self._waiters[waiter.slot.principal]
        # A smaller request that was queued behind this waiter may fit now.
        self._grant_slots_to_waiters()

    def _count_refusal(self, principal: Principal) -> None:
        if principal not in self.refusals:
            named = sum(known.caller_class == principal.caller_class for known in self.refusals)
            if named >= _NAMED_REFUSALS:
                principal = principal._replace(name=_OTHER_PRINCIPALS)
        self.refusals[principal] += 1


class ProcessorBudget:
    """Limits work for unauthenticated callers to UNAUTHENTICATED_CPU_PERCENT of one core. It is thread-safe."""

    def __init__(self) -> None:
        self._throttle = Throttle(_MICROSECONDS_PER_S * UNAUTHENTICATED_CPU_PERCENT // 100)

    def charge(self, processor_s: float) -> float:
        """Account for processor time that was used, and return how many seconds further work must wait."""
        return self._throttle.reserve_bytes(int(processor_s * _MICROSECONDS_PER_S))


class TurnQueue:
    """Limits the event loop's time for callers who have not authenticated, and shares that time fairly among them.

    A call's *turn* lasts from the end of `wait_for_turn` until its task next pauses. It is charged with the measured
    processor time, so it covers whatever the call causes, such as a signature check, a log line and an error.

    Addresses take turns, and so do the connections of each address. A real caller therefore waits for one call of each
    flooding connection, not for the whole flood. Calls wait instead of being refused, because a refusal costs time too,
    and allows the connection to send its next call.

    Args:
        pool: limits the number of waiting calls.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._budget = ProcessorBudget()
        # By address and connection. Each level is in the order of its next turns, and the last one is an ordered set.
        self._waiters: dict[Principal, dict[str, dict[asyncio.Future[None], None]]] = {}
        # Whether turns are running, or the pause after them is.
        self._is_busy = False
        self._started_s = 0.0

    async def wait_for_turn(self, principal: Principal, connection: str, timeout_s: float) -> None:
        """Wait until a call may run. Raises the pool's error if too many calls are waiting, or after `timeout_s`."""
        with Slot(self._pool, principal, connection) as slot:
            if connection in self._waiters.get(principal, ()):
                slot.resize(1)
            else:
                # A flood must not keep other connections out. The limit on connections bounds these extra calls.
                self._pool.set_amount(slot, 1)
            turn = asyncio.get_running_loop().create_future()
            self._waiters.setdefault(principal, {}).setdefault(connection, {})[turn] = None
            if not self._is_busy:
                # The task must pause first, because its turn is measured from the moment when it continues.
                self._is_busy = True
                asyncio.get_running_loop().call_soon(self._grant_turns)
            try:
                async with asyncio.timeout(timeout_s):
                    await turn
            except TimeoutError:
                raise self._pool.refuse(principal) from None
            finally:
                self._remove_waiter(principal, connection, turn)

    def _grant_turns(self) -> None:
        """Wake the next calls. The loop runs callbacks in order, so only their turns run between the clock readings."""
        if not self._waiters:
            self._is_busy = False
            return
        loop = asyncio.get_running_loop()
        loop.call_soon(self._start_clock)
        for _ in range(_TURNS_PER_ITERATION):
            if self._waiters and not (turn := self._pop_next_waiter()).cancelled():
                turn.set_result(None)
        loop.call_soon(self._charge_turns)

    def _start_clock(self) -> None:
        self._started_s = time.thread_time()

    def _charge_turns(self) -> None:
        if pause_s := self._budget.charge(time.thread_time() - self._started_s):
            asyncio.get_running_loop().call_later(pause_s, self._grant_turns)
        else:
            self._grant_turns()

    def _pop_next_waiter(self) -> asyncio.Future[None]:
        principal, connections = next(iter(self._waiters.items()))
        connection, turns = next(iter(connections.items()))
        # Reinsert both at the end, so that they are served round-robin.
        self._waiters[principal] = self._waiters.pop(principal)
        connections[connection] = connections.pop(connection)
        turn = next(iter(turns))
        self._remove_waiter(principal, connection, turn)
        return turn

    def _remove_waiter(self, principal: Principal, connection: str, turn: asyncio.Future[None]) -> None:
        connections = self._waiters.get(principal, {})
        if turn not in connections.get(connection, ()):
            return
        del connections[connection][turn]
        if not connections[connection]:
            del connections[connection]
        if not connections:
            del self._waiters[principal]


def interleave_by_owner[Item](items: Iterable[Item], get_owner: Callable[[Item], Hashable]) -> list[Item]:
    """Return the first item of each owner, then the second of each, and so on.

    This provides fair eviction for caches and histories: truncating the result takes from the largest owner first.
    """
    counts: Counter[Hashable] = Counter()

    def count_item(item: Item) -> int:
        owner = get_owner(item)
        counts[owner] += 1
        return counts[owner]

    return sorted(items, key=count_item)


class AdmissionController:
    """Creates a server's pools, and tracks them for its metrics. `address` identifies the server in overload errors."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._pools: list[Pool] = []

    def create_pool(
        self,
        name: str,
        capacity: int,
        build_error: Callable[[Pool, str], QuiesceError] | None = None,
        unauthenticated_share: float = _UNAUTHENTICATED_SHARE,
    ) -> Pool:
        """Create a pool, which raises ServerOverloaded by default. Pools with the same name are summed in metrics."""
        pool = Pool(name, capacity, build_error or self._build_overload_error, unauthenticated_share)
        self._pools.append(pool)
        return pool

    def __iter__(self) -> Iterator[Pool]:
        return iter(self._pools)

    def _build_overload_error(self, _pool: Pool, detail: str) -> QuiesceError:
        return ServerOverloaded(address=self._address, detail=detail, retry_ms=RETRY_SOON_MS)
