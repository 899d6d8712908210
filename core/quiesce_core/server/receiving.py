"""Reads requests in a bounded amount of memory, so that no connection delays the others.

The size of a request is unknown until it has arrived. But a small request arrives together with its call. A request
that takes longer than LATE_AFTER_S is called late: it is large, the network is slow, or it never comes.
Once a handler reads, gRPC buffers the whole message, and Python cannot set its memory quota. So only a few calls may
read at a time.
"""

from __future__ import annotations

import asyncio
from typing import Any

from quiesce.limits import (
    LATE_REQUESTS,
    RECEIVE_SLOTS,
    RECEIVE_SLOTS_PER_CONNECTION,
    RECEIVE_SLOTS_SUSPECT,
    STRANGER_REQUEST_S,
)
from quiesce_core.server.calls import Context
from quiesce_core.server.shares import AdmissionController, CallerClass, EvictableBlock, Slot

LATE_AFTER_S = 0.25
# A late request is given up if it has not arrived after this time.
RECEIVE_TIMEOUT_S = 30.0
# A call is refused if it waits longer than this until its request can be read.
SLOT_TIMEOUT_S = 5.0
# After a late request, its connection is suspect for this time.
SUSPECT_S = 5.0


class _Turns(asyncio.Semaphore):
    """Only a few calls of one connection compete for a slot. So the connections of a principal take turns."""

    # The calls that have a turn, wait for one, or are late.
    call_count = 0


class _Reading:
    """A request that is being read. Until it is late, it also holds one of the turns of its connection."""

    __slots__ = ("call", "slot", "started_s", "timeout", "turns")

    def __init__(self, call: EvictableBlock, slot: Slot, turns: _Turns, started_s: float) -> None:
        self.call = call
        self.slot = slot
        self.turns = turns
        self.started_s = started_s
        self.timeout: asyncio.TimerHandle | None = None


class RequestReader:
    """The slots in which a server reads requests. A waiting call takes no more memory than its HTTP/2 window.

    A late request moves to another pool, and its connection is suspect for some time. Suspect connections have a
    separate pool, so that they do not delay the others.
    """

    def __init__(self, admission: AdmissionController) -> None:
        # With two slots, one address cannot delay the health checks of another one.
        self.prompt = admission.create_pool("receive_slots", RECEIVE_SLOTS, stranger_share=0.2)
        self.suspect = admission.create_pool("suspect_receive_slots", RECEIVE_SLOTS_SUSPECT)
        self.late = admission.create_pool("late_requests", LATE_REQUESTS)
        self._suspect_until: dict[str, float] = {}
        self._turns: dict[str, _Turns] = {}
        # The requests that are not late yet, the oldest first.
        self._readings: dict[_Reading, None] = {}
        # One timer finds the late ones among all requests. It runs while requests are being read.
        self._timer: asyncio.TimerHandle | None = None

    async def read_request(self, context: Context, call: EvictableBlock) -> Any:
        """Return the request of a call. If the request is late and must give way, interrupt the running block `call`.

        Raises:
            ServerOverloaded: no slot became free in time.
        """
        if (turns := self._turns.get(call.slot.connection)) is None:
            turns = self._turns[call.slot.connection] = _Turns(RECEIVE_SLOTS_PER_CONNECTION)
        turns.call_count += 1
        reading = None
        try:
            reading = await self._begin_reading(call, turns)
            return await context.read()
        finally:
            turns.call_count -= 1
            if reading is not None:
                self._release(reading)

    async def _begin_reading(self, call: EvictableBlock, turns: _Turns) -> _Reading:
        loop = asyncio.get_running_loop()
        principal = call.slot.principal
        deadline_s = loop.time() + SLOT_TIMEOUT_S
        if turns.call_count <= RECEIVE_SLOTS_PER_CONNECTION:
            # This does not wait, and a timeout is expensive.
            await turns.acquire()
        else:
            try:
                async with asyncio.timeout_at(deadline_s):
                    await turns.acquire()
            except TimeoutError:
                raise self.prompt.refuse(principal) from None
        now_s = loop.time()
        pool = self.suspect if self._suspect_until.get(call.slot.connection, 0.0) > now_s else self.prompt
        if (slot := pool.try_acquire(principal)) is None:
            try:
                slot = await pool.wait_and_acquire(principal, deadline_s - now_s)
            except BaseException:
                turns.release()
                raise
            now_s = loop.time()
        reading = _Reading(call, slot, turns, now_s)
        self._readings[reading] = None
        if self._timer is None:
            self._timer = loop.call_later(LATE_AFTER_S, self._detect_late_requests)
        return reading

    def _release(self, reading: _Reading) -> None:
        reading.slot.release()
        if reading in self._readings:
            del self._readings[reading]
            reading.turns.release()
        elif reading.timeout is not None:
            reading.timeout.cancel()

    def _detect_late_requests(self) -> None:
        """Find the requests that take long, and look again when the next one would."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        self._timer = None
        self._turns = {connection: turns for connection, turns in self._turns.items() if turns.call_count}
        if overdue := [reading for reading in self._readings if reading.started_s + LATE_AFTER_S <= now_s]:
            # If the loop was busy all the time, they may have arrived. Their readers must get the chance to run first.
            self._timer = loop.call_later(LATE_AFTER_S / 10, self._demote_late_requests, overdue)
        elif self._readings:
            oldest_s = next(iter(self._readings)).started_s
            self._timer = loop.call_later(oldest_s + LATE_AFTER_S - now_s, self._detect_late_requests)

    def _demote_late_requests(self, overdue: list[_Reading]) -> None:
        now_s = asyncio.get_running_loop().time()
        self._suspect_until = {connection: until for connection, until in self._suspect_until.items() if until > now_s}
        for reading in overdue:
            if reading in self._readings:
                self._suspect_until[reading.call.slot.connection] = now_s + SUSPECT_S
                self._move_to_late_pool(reading)
        self._detect_late_requests()

    def _move_to_late_pool(self, reading: _Reading) -> None:
        """Give a request more time. If too many are late, this one or another one ends."""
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
        timeout_s = STRANGER_REQUEST_S if principal.caller_class == CallerClass.STRANGER else RECEIVE_TIMEOUT_S
        reading.slot, reading.timeout = slot, asyncio.get_running_loop().call_later(timeout_s, refuse)
