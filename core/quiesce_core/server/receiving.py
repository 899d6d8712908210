"""Reads gRPC requests in bounded memory, without letting a slow connection delay the others.

Once a handler starts reading, gRPC buffers the whole message, and its memory quota cannot be set from Python. The size
is unknown until the message has arrived, so we limit how many calls may read at a time.

A small request arrives together with its call. A request that takes longer than LATE_AFTER_S is called *late*: it is
large, the network is slow, or the client will never send it. Its connection is then *suspect* for a while. Late
requests and suspect connections use separate pools, which keeps the main pool available for everyone else.
"""

import asyncio
import heapq
from typing import Any

from quiesce.limits import (
    LATE_REQUESTS,
    RECEIVE_SLOTS,
    RECEIVE_SLOTS_PER_CONNECTION,
    RECEIVE_SLOTS_SUSPECT,
    UNAUTHENTICATED_REQUEST_S,
)
from quiesce_core.server.calls import Context
from quiesce_core.server.shares import AdmissionController, CallerClass, EvictableBlock, Slot

LATE_AFTER_S = 0.25
# How much longer an authenticated caller's late request may take before the call is aborted.
RECEIVE_TIMEOUT_S = 30.0
# How long a call may wait for a receive slot before it is refused.
SLOT_TIMEOUT_S = 5.0
# How long a connection stays suspect after a late request.
SUSPECT_S = 5.0
# How many waiting calls are woken when a permit becomes free. See `_ConnectionPermits`.
_WOKEN_PER_PERMIT = 4


class _ConnectionPermits:
    """Limits how many of a connection's calls compete for receive slots, so that a user's connections take turns.

    A semaphore would hand a free permit to one waiter, which uses it only in the next iteration of the event loop. Once
    calls were waiting, only two could proceed in each iteration, and the queue would never empty (a lock convoy). Most
    requests have already arrived, and return their permit without a pause. A free permit therefore goes to whichever
    call runs first, and several waiters are woken to try.
    """

    __slots__ = ("_arrivals", "_waiters", "call_count", "free")

    def __init__(self) -> None:
        self.free = RECEIVE_SLOTS_PER_CONNECTION
        # The number of calls that hold a permit, are waiting for one, or are late.
        self.call_count = 0
        self._arrivals = 0
        # A heap by order of arrival, so that a call which was woken in vain keeps its place.
        self._waiters: list[tuple[int, asyncio.Future[None]]] = []

    async def wait_until_free(self) -> None:
        self._arrivals += 1
        arrival = self._arrivals
        while not self.free:
            woken = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiters, (arrival, woken))
            try:
                await woken
            except asyncio.CancelledError:
                self._waiters = [waiter for waiter in self._waiters if waiter[1] is not woken]
                heapq.heapify(self._waiters)
                # This call may have been woken for a permit, which would otherwise stay unused.
                self._wake_waiters()
                raise

    def release(self) -> None:
        self.free += 1
        if self._waiters:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        for _ in range(min(_WOKEN_PER_PERMIT, len(self._waiters)) if self.free else 0):
            _, woken = heapq.heappop(self._waiters)
            if not woken.cancelled():
                woken.set_result(None)


class _PendingRead:
    """A request that is being read. It holds a pool slot and, until it becomes late, a permit of its connection."""

    __slots__ = ("call", "permits", "slot", "started_s", "timeout")

    def __init__(self, call: EvictableBlock, slot: Slot, permits: _ConnectionPermits, started_s: float) -> None:
        self.call = call
        self.slot = slot
        self.permits = permits
        self.started_s = started_s
        self.timeout: asyncio.TimerHandle | None = None


class RequestReader:
    """Limits how many requests a server reads at a time. A waiting call buffers no more than its HTTP/2 window.

    A read starts in the `prompt` pool, or in the `suspect` pool if its connection was recently slow. If it takes too
    long, it moves to the `late` pool.
    """

    def __init__(self, admission: AdmissionController) -> None:
        # Unauthenticated callers get two slots, so that one address cannot delay health checks from another.
        self.prompt = admission.create_pool("receive_slots", RECEIVE_SLOTS, unauthenticated_share=0.2)
        self.suspect = admission.create_pool("suspect_receive_slots", RECEIVE_SLOTS_SUSPECT)
        self.late = admission.create_pool("late_requests", LATE_REQUESTS)
        self._suspect_until: dict[str, float] = {}
        self._permits: dict[str, _ConnectionPermits] = {}
        # An ordered set of the reads that are not late yet, oldest first.
        self._readings: dict[_PendingRead, None] = {}
        # A single timer detects late requests for all calls. It runs only while requests are being read.
        self._timer: asyncio.TimerHandle | None = None

    async def read_request(self, context: Context, call: EvictableBlock) -> Any:
        """Read a call's request. If the request is late and times out or is evicted, the `call` block is interrupted.

        Raises:
            ServerOverloaded: no slot became free in time.
        """
        if (permits := self._permits.get(call.slot.connection)) is None:
            permits = self._permits[call.slot.connection] = _ConnectionPermits()
        permits.call_count += 1
        reading = None
        try:
            reading = await self._begin_reading(call, permits)
            return await context.read()
        finally:
            permits.call_count -= 1
            if reading is not None:
                self._release(reading)

    async def _begin_reading(self, call: EvictableBlock, permits: _ConnectionPermits) -> _PendingRead:
        """Wait until a call may read its request, then register the read with the timer that detects slow requests.

        A client that sends its request slowly ties up a receive slot, so two limits keep it from blocking others.
        The call first needs one of its connection's `permits`, and then a server-wide slot. Slots normally come from
        the `prompt` pool, but a connection that was recently slow must use the separate `suspect` pool.

        The result holds both the permit and the slot. Raises ServerOverloaded after SLOT_TIMEOUT_S in total.
        """
        loop = asyncio.get_running_loop()
        principal = call.slot.principal
        now_s = loop.time()
        deadline_s = now_s + SLOT_TIMEOUT_S
        if not permits.free:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await permits.wait_until_free()
            except TimeoutError:
                raise self.prompt.refuse(principal) from None
            now_s = loop.time()
        permits.free -= 1

        is_suspect = self._suspect_until.get(call.slot.connection, 0.0) > now_s
        pool = self.suspect if is_suspect else self.prompt
        if (slot := pool.try_acquire(principal)) is None:
            try:
                slot = await pool.wait_and_acquire(principal, deadline_s - now_s)
            except BaseException:
                permits.release()
                raise
            now_s = loop.time()

        reading = _PendingRead(call, slot, permits, now_s)
        self._readings[reading] = None  # an ordered set, oldest first
        if self._timer is None:
            self._timer = loop.call_later(LATE_AFTER_S, self._detect_late_requests)
        return reading

    def _release(self, reading: _PendingRead) -> None:
        reading.slot.release()
        if reading in self._readings:
            del self._readings[reading]
            reading.permits.release()
        elif reading.timeout is not None:
            reading.timeout.cancel()

    def _detect_late_requests(self) -> None:
        """Schedule overdue reads for demotion, or set the timer for when the oldest read will become overdue."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._timer = None
        self._permits = {connection: permits for connection, permits in self._permits.items() if permits.call_count}
        overdue = [reading for reading in self._readings if reading.started_s + LATE_AFTER_S <= now_s]
        if overdue:
            # If the event loop was blocked, these requests may already have arrived. Let their readers run first.
            self._timer = loop.call_later(LATE_AFTER_S / 10, self._demote_late_requests, overdue)
        elif self._readings:
            oldest_s = next(iter(self._readings)).started_s
            self._timer = loop.call_later(oldest_s + LATE_AFTER_S - now_s, self._detect_late_requests)

    def _demote_late_requests(self, overdue: list[_PendingRead]) -> None:
        now_s = asyncio.get_running_loop().time()
        self._suspect_until = {connection: until for connection, until in self._suspect_until.items() if until > now_s}
        for reading in overdue:
            if reading in self._readings:
                self._suspect_until[reading.call.slot.connection] = now_s + SUSPECT_S
                self._move_to_late_pool(reading)
        self._detect_late_requests()

    def _move_to_late_pool(self, reading: _PendingRead) -> None:
        """Move a slow read to the late pool, with a new timeout. If that pool is full, abort this call or another."""
        principal = reading.call.slot.principal
        connection = reading.call.slot.connection

        def evict() -> None:
            reading.call.interrupt(self.late.build_error(principal))

        def refuse() -> None:
            reading.call.interrupt(self.late.refuse(principal))

        self._release(reading)
        if (slot := self.late.try_acquire(principal, connection=connection, evict=evict)) is None:
            refuse()
            return
        is_unauthenticated = principal.caller_class == CallerClass.UNAUTHENTICATED
        timeout_s = UNAUTHENTICATED_REQUEST_S if is_unauthenticated else RECEIVE_TIMEOUT_S
        reading.slot = slot
        reading.timeout = asyncio.get_running_loop().call_later(timeout_s, refuse)
