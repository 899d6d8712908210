"""Under load, small calls wait for those behind them in gRPC's queue, and then run in one turn of the event loop.

So they share a log entry or a read barrier. grpcio accepts calls one by one, and does not show its queue. A pause
between two calls is the only sign that it is empty. Calls wait only under load: with four writes at a time, a wait for
every write cost a third of the throughput.
"""

from __future__ import annotations

import asyncio
from typing import Self

from google.protobuf.message import Message

# Calls are grouped for GROUPING_PERIOD_S after more than UNGROUPED_CALLS were open. So a few clients never wait.
UNGROUPED_CALLS = 8
GROUPING_PERIOD_S = 1.0
# For a larger request, the entry or the barrier is a small part of the cost.
MAX_REQUEST_BYTES = 8 << 10
MAX_GROUP_CALLS = 64
MAX_DELAY_S = 0.03
# A pause is this many polls without a new call. With fewer, a busy machine splits the groups too often.
_QUIET_POLLS = 3
_POLL_INTERVAL_S = 0.001


class CallGrouper:
    """Decides when a call continues. Do its work in `with await grouper.wait_for_group(request):`."""

    def __init__(self) -> None:
        self._running_calls = 0
        self._grouping_until_s = 0.0
        self._group: list[asyncio.Future[None]] = []
        self._quiet_polls = 0

    async def wait_for_group(self, request: Message) -> Self:
        """Wait until the group of a call is complete. Return the context manager that counts the call as running."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if self._running_calls + len(self._group) >= UNGROUPED_CALLS:
            self._grouping_until_s = now_s + GROUPING_PERIOD_S
        if now_s < self._grouping_until_s and request.ByteSize() <= MAX_REQUEST_BYTES:
            if not self._group:
                loop.call_later(_POLL_INTERVAL_S, self._release_group_if_complete, now_s + MAX_DELAY_S)
            # Each call has its own future, because a cancelled call cancels it.
            released = loop.create_future()
            self._group.append(released)
            self._quiet_polls = 0
            await released
        return self

    def __enter__(self) -> None:
        self._running_calls += 1

    def __exit__(self, *_: object) -> None:
        self._running_calls -= 1

    def _release_group_if_complete(self, deadline_s: float) -> None:
        loop = asyncio.get_running_loop()
        if self._quiet_polls < _QUIET_POLLS and len(self._group) < MAX_GROUP_CALLS and loop.time() < deadline_s:
            self._quiet_polls += 1
            loop.call_later(_POLL_INTERVAL_S, self._release_group_if_complete, deadline_s)
            return
        group = self._group
        self._group = []
        if len(group) == 1 and not self._running_calls:
            # The call has waited in vain, so the load is over.
            self._grouping_until_s = 0.0
        for released in group:
            if not released.cancelled():
                released.set_result(None)
