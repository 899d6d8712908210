"""Fair shares of everything that a server has little of: connections, calls, views, log-ins, uploads and memory.

Each such resource is a `Pool`. A `Principal` takes a `Slot` from it, and keeps the slot until its work has ended.
All pools have the same rules, because a fixed quota either wastes most of a pool, or does not protect the fifth user:

1. Daemons have a reserve, and so have administrators. Strangers together get a small part.
2. A principal leaves an eighth of what it could take. So the next principal finds free capacity.
3. If a principal gets nothing, a principal that holds more loses a slot, if that slot can be evicted.

The rules read no clock and do no I/O. A pool has no lock: threads that share one need their own.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from enum import IntEnum
from typing import Any, NamedTuple, Self, TypeVar

from quiesce.errors import QuiesceError, ServerOverloaded

Result = TypeVar("Result")
Item = TypeVar("Item")

# Each of the two reserves is this part of a pool.
_RESERVE_DIVISOR = 16
# A principal may hold this many times what it leaves free (Choudhury and Hahne, "Dynamic queue length thresholds").
_HELD_PER_FREE = 7
_STRANGER_SHARE = 1 / 8
# The principals of one class whose refusals a pool counts by name. Each is a time series.
_NAMED_REFUSALS = 20
_OTHER_PRINCIPALS = "(others)"
_RETRY_MS = 100


class CallerClass(IntEnum):
    """A class may use the reserves of the classes below it, and evict their slots."""

    STRANGER = 0
    USER = 1
    ADMINISTRATOR = 2
    DAEMON = 3


# Access to the member of an enum is slow, and each call needs these several times.
_STRANGER, _, _ADMINISTRATOR, _DAEMON = CallerClass


class Principal(NamedTuple):
    """The owner of a share: a daemon, a user, or the address of a caller without a token."""

    caller_class: CallerClass
    name: str

    @classmethod
    def from_address(cls, host: str) -> Principal:
        """Return the stranger at an IP address. One machine can have a whole IPv6 network, so that counts as one."""
        if ":" in host:
            with suppress(ValueError):
                address = ipaddress.IPv6Address(host)
                host = str(address.ipv4_mapped or ipaddress.IPv6Network((int(address), 64), strict=False))
        return cls(CallerClass.STRANGER, host)

    def __str__(self) -> str:
        return f"{self.caller_class.name.lower()} `{self.name}`"


# All callers of a server without certificates.
SOLE_USER = Principal(CallerClass.USER, "anonymous")
# The work that a daemon does for no caller.
OWN_WORK = Principal(CallerClass.DAEMON, "self")
# The principal of the current call. Tasks that the call starts inherit it.
PRINCIPAL: ContextVar[Principal] = ContextVar("principal", default=OWN_WORK)


class Slot:
    """A part of a pool. A new one is empty. As a context manager, it is released at the end of the block.

    Attributes:
        evict: ends the work of the slot at once, after the pool has released it. None: the slot cannot be evicted.
            The holder may change this at any time.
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
        """Return the slot to its pool. A second call does nothing. It can be the callback of a future or a call."""
        self.pool.set_amount(self, 0)

    def resize(self, amount: int) -> None:
        """Hold `amount` from now on. If that exceeds the share, raise the error of the pool and change nothing."""
        if amount > self.amount and not self.pool.has_share(self.principal, amount - self.amount):
            raise self.pool.refuse(self.principal)
        self.pool.set_amount(self, amount)

    async def run_in_thread(self, work: Callable[[], Result]) -> Result:
        """Return the result of `work`. Release the slot when the thread ends, even if the caller is cancelled."""
        self.evict = None
        future = asyncio.get_running_loop().run_in_executor(None, work)
        future.add_done_callback(self.release)
        return await asyncio.shield(future)


class EvictableBlock:
    """Context manager for work of the current task that may end at any `await`, with an error.

    While the block runs, its slot can be evicted. The block does not release the slot.
    """

    __slots__ = ("_error", "_task", "slot")

    def __init__(self, slot: Slot) -> None:
        self.slot = slot
        self._error: QuiesceError | None = None
        self._task: asyncio.Task[Any] | None = None

    def __enter__(self) -> Self:
        self._task, self.slot.evict = asyncio.current_task(), self.interrupt
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        task = self._task
        self._task = None
        self.slot.evict = None
        # If the task was also cancelled for another reason, that cancellation continues.
        if self._error is not None and task and not task.uncancel() and error_type is asyncio.CancelledError:
            raise self._error from None

    def interrupt(self, error: QuiesceError | None = None) -> None:
        """End the block with an error, by default that of the pool. Call this from another task, or from a timer."""
        if self._task is not None and self._error is None:
            self._error = error or self.slot.pool.build_error(self.slot.principal)
            self._task.cancel()


class _Waiter(NamedTuple):
    slot: Slot
    amount: int
    granted: asyncio.Future[None]


class Pool:
    """A resource with a fixed capacity, which principals share.

    Args:
        name: what the pool counts, in the plural, for errors and metrics: `views`, `response_bytes`.
        capacity: the total amount, including the reserves.
        build_error: returns the error for a refusal, given this pool and a text that says who holds how much.
        stranger_share: the part that all strangers together may hold. Use 1 if callers are not known yet.

    Attributes:
        refusals: the number of refusals and evictions by principal. The number of keys is bounded.
    """

    def __init__(
        self,
        name: str,
        capacity: int,
        build_error: Callable[[Pool, str], QuiesceError],
        stranger_share: float = _STRANGER_SHARE,
    ) -> None:
        self.name = name
        self.capacity = capacity
        self.used = 0
        self.used_by_class = [0] * len(CallerClass)
        self.refusals: Counter[Principal] = Counter()
        self._build_error = build_error
        # In a small pool, daemons use the one slot of administrators. A pool of one or two has no reserve.
        self._daemon_reserve = capacity // _RESERVE_DIVISOR
        self._administrator_reserve = max(self._daemon_reserve, int(capacity > 2))
        self._stranger_limit = max(1, int(capacity * stranger_share))
        self._held: dict[Principal, int] = {}
        # The slots of each principal, the oldest first.
        self._slots: dict[Principal, dict[Slot, None]] = {}
        self._waiters: dict[Principal, deque[_Waiter]] = {}

    def acquire(
        self, principal: Principal, amount: int = 1, *, connection: str = "", evict: Callable[[], object] | None = None
    ) -> Slot:
        """Return a slot, or raise the error of the pool. The arguments are those of `try_acquire`."""
        slot = self.try_acquire(principal, amount, connection=connection, evict=evict)
        if slot is None:
            raise self.refuse(principal)
        return slot

    def try_acquire(
        self, principal: Principal, amount: int = 1, *, connection: str = "", evict: Callable[[], object] | None = None
    ) -> Slot | None:
        """Return a slot, or None if the principal has used up its share. That does not count as a refusal.

        Args:
            principal: who needs the slot.
            amount: its size, in the unit of the capacity.
            connection: among the slots of one principal, those of the connection with the most are evicted first.
            evict: see `Slot`.
        """
        slot = Slot(self, principal, connection, evict)
        if principal not in self._waiters and self.has_share(principal, amount):
            self.set_amount(slot, amount)
            return slot
        victim = self._select_victim(slot, amount)
        if victim is None or victim.evict is None:
            return None
        # In this order, so that no waiter gets the capacity.
        self.set_amount(slot, amount)
        victim.release()
        self._count_refusal(victim.principal)
        victim.evict()
        return slot

    async def wait_and_acquire(self, principal: Principal, timeout_s: float, amount: int = 1) -> Slot:
        """Return a slot, or raise the error of the pool after `timeout_s`. The principal that holds least is first.

        The number of waiters is not limited here. Each must hold a slot of another pool, such as that of calls.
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
        """Return whether a principal may take `amount` more, without an eviction."""
        caller_class = principal.caller_class
        used = self.used_by_class
        free = self.capacity - self.used
        if caller_class < _DAEMON and used[_DAEMON] < self._daemon_reserve:
            free -= self._daemon_reserve - used[_DAEMON]
        if caller_class < _ADMINISTRATOR and used[_ADMINISTRATOR] < self._administrator_reserve:
            free -= self._administrator_reserve - used[_ADMINISTRATOR]
        if caller_class == _STRANGER:
            free = min(free, self._stranger_limit - used[_STRANGER])
        held = self._held.get(principal, 0) + amount
        # The last free slot is for a principal that has none.
        return held <= _HELD_PER_FREE * (free - amount) or held == 1 <= free

    def get_held(self, principal: Principal) -> int:
        """Return the amount that a principal holds."""
        return self._held.get(principal, 0)

    def refuse(self, principal: Principal) -> QuiesceError:
        """Count a refusal, and return its error."""
        self._count_refusal(principal)
        return self.build_error(principal)

    def build_error(self, principal: Principal) -> QuiesceError:
        """Return the error for a principal that was refused or evicted."""
        usage = f"{self.used} of {self.capacity} {self.name.replace('_', ' ')} are in use"
        return self._build_error(self, f"{usage}, {self._held.get(principal, 0)} of them by {principal}")

    def set_amount(self, slot: Slot, amount: int) -> None:
        """Change the size of a slot, without a check: for work that was admitted before."""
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
        """Return the slot to evict for a new one: one of the largest holder, on its connection with the most slots."""
        own = newcomer.principal
        own_held = self._held.get(own, 0)
        larger_holders = [
            principal
            for principal, held in self._held.items()
            if held > own_held + amount and principal.caller_class <= own.caller_class
        ]
        for principal in (*sorted(larger_holders, key=self._held.__getitem__, reverse=True), own):
            slots = [slot for slot in self._slots.get(principal, ()) if slot.evict and slot.amount >= amount]
            if not slots:
                continue
            counts = Counter(slot.connection for slot in slots)
            if principal.caller_class == CallerClass.STRANGER:
                # The oldest, because a new connection or call may still turn out to be harmless.
                return max(slots, key=lambda slot: counts[slot.connection])
            # The newest, because it has done the least work.
            victim = max(reversed(slots), key=lambda slot: counts[slot.connection])
            if principal != own or counts[victim.connection] > counts[newcomer.connection] + 1:
                return victim
        if own_held:
            return None
        # Many addresses may hold one slot each.
        strangers = (slots for holder, slots in self._slots.items() if holder.caller_class == CallerClass.STRANGER)
        return next((slot for slots in strangers for slot in slots if slot.evict and slot.amount >= amount), None)

    def _grant_slots_to_waiters(self) -> None:
        while eligible := [
            principal for principal, waiters in self._waiters.items() if self.has_share(principal, waiters[0].amount)
        ]:
            principal = min(eligible, key=lambda candidate: self._held.get(candidate, 0))
            waiters = self._waiters.pop(principal)
            waiter = waiters.popleft()
            if waiters:
                # Among equals, the others come first now.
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
        # A smaller request may have waited behind it.
        self._grant_slots_to_waiters()

    def _count_refusal(self, principal: Principal) -> None:
        if principal not in self.refusals:
            named = sum(known.caller_class == principal.caller_class for known in self.refusals)
            if named >= _NAMED_REFUSALS:
                principal = principal._replace(name=_OTHER_PRINCIPALS)
        self.refusals[principal] += 1


def interleave_by_owner(items: Iterable[Item], get_owner: Callable[[Item], Hashable]) -> list[Item]:
    """Return the first item of each owner, then the second of each, and so on.

    This is rule 3 for caches and histories, which refuse nothing: the owner with the most loses the end of the list.
    """
    counts: Counter[Hashable] = Counter()

    def count_item(item: Item) -> int:
        counts[owner := get_owner(item)] += 1
        return counts[owner]

    return sorted(items, key=count_item)


class AdmissionController:
    """The pools of one server, for its metrics. `address` is for the errors of refused callers."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._pools: list[Pool] = []

    def create_pool(
        self,
        name: str,
        capacity: int,
        build_error: Callable[[Pool, str], QuiesceError] | None = None,
        stranger_share: float = _STRANGER_SHARE,
    ) -> Pool:
        """Return a new pool. By default it refuses with ServerOverloaded. Metrics add up the pools of one name."""
        pool = Pool(name, capacity, build_error or self._build_overload_error, stranger_share)
        self._pools.append(pool)
        return pool

    def __iter__(self) -> Iterator[Pool]:
        return iter(self._pools)

    def _build_overload_error(self, _pool: Pool, detail: str) -> QuiesceError:
        return ServerOverloaded(address=self._address, detail=detail, retry_ms=_RETRY_MS)
