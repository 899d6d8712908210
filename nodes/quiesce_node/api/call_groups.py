"""Delays small calls briefly under load, so that several of them share a log entry or a read barrier.

Calls can only share these if they run in the same iteration of the event loop, but grpcio accepts calls one at a time.
A call therefore waits for the calls that are queued behind it. grpcio does not expose its queue, so a pause between
two calls is the only sign that the queue is empty.

Calls are delayed only under load. With four concurrent writes, delaying every write cost a third of the throughput.
"""

from __future__ import annotations

import asyncio
from typing import Self

from google.protobuf.message import Message

# Up to this many concurrent calls do not trigger grouping, so a small number of clients is never delayed.
UNGROUPED_CALLS = 8
# How long grouping stays on after it was last triggered.
GROUPING_PERIOD_S = 1.0
# Larger requests are not grouped, because the log entry or read barrier is only a small part of their cost.
MAX_REQUEST_BYTES = 8 << 10
MAX_GROUP_CALLS = 64
MAX_DELAY_S = 0.03
# A group is complete after this many polls without a new call. With fewer, a busy machine splits groups too often.
_QUIET_POLLS = 3
_POLL_INTERVAL_S = 0.001


class CallGrouper:
    """Releases calls in groups. Handle each call inside `with await grouper.wait_for_group(request):`."""

    def __init__(self) -> None:
        self._running_calls = 0
        self._grouping_until_s = 0.0
        self._group: list[asyncio.Future[None]] = []
        self._quiet_polls = 0

    async def wait_for_group(self, request: Message) -> Self:
        """Wait until the call's group is complete, and return a context manager that counts the call as running."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if self._running_calls + len(self._group) >= UNGROUPED_CALLS:
            self._grouping_until_s = now_s + GROUPING_PERIOD_S
        if now_s < self._grouping_until_s and request.ByteSize() <= MAX_REQUEST_BYTES:
            if not self._group:
                loop.call_later(_POLL_INTERVAL_S, self._release_group_if_complete, now_s + MAX_DELAY_S)
            # Calls cannot share a future, because cancelling a call also cancels the future that it awaits.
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
        """Release the waiting calls after a pause, at the deadline, or if the group is full. Otherwise poll again."""
        loop = asyncio.get_running_loop()
        if self._quiet_polls < _QUIET_POLLS and len(self._group) < MAX_GROUP_CALLS and loop.time() < deadline_s:
            self._quiet_polls += 1
            loop.call_later(_POLL_INTERVAL_S, self._release_group_if_complete, deadline_s)
            return

        group = self._group
        self._group = []
        if len(group) == 1 and not self._running_calls:
            # No other call arrived, so the node is no longer under load.
            self._grouping_until_s = 0.0
        for released in group:
            if not released.cancelled():
                released.set_result(None)
