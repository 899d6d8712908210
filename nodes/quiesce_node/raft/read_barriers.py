"""The readers that wait in the Raft thread until their read barrier is passed. Pure.

Read barriers are the read-index rounds of Raft (dissertation, section 6.4).
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class _ReadIndexRound:
    reader: object
    requested_tick: int


class ReadBarriers:
    """Readers that wait for the answer to their round, and then until the index of the answer is applied.

    A reader must come before its round starts. `new_context` must return a value that no other node and no earlier
    process of this node has used. The leader identifies rounds by it.
    """

    def __init__(self, new_context: Callable[[], bytes], *, retry_ticks: int) -> None:
        self._new_context = new_context
        self._retry_ticks = retry_ticks
        self._order = itertools.count()
        # Rounds without an answer, by context, the oldest first.
        self.rounds: dict[bytes, _ReadIndexRound] = {}
        # A heap of (index, order, reader): the index is not applied yet.
        self.ready: list[tuple[int, int, object]] = []

    def begin_round(self, reader: object, tick: int) -> bytes:
        """Start a round for a reader, and return the context to request."""
        context = self._new_context()
        self.rounds[context] = _ReadIndexRound(reader, tick)
        return context

    def renew_overdue_rounds(self, tick: int) -> list[bytes]:
        """Return the contexts to request again at `tick`.

        raft-rs silently drops a request if there is no leader, or if the leader has not yet committed an entry in its
        term. The retry uses the same context, so that a late answer to the first request still counts.
        """
        contexts = []
        for context, pending_round in self.rounds.items():
            if tick - pending_round.requested_tick >= self._retry_ticks:
                pending_round.requested_tick = tick
                contexts.append(context)
        return contexts

    def record_read_index(self, context: bytes, index: int) -> None:
        """Handle the answer to a round. It also answers all rounds that started earlier."""
        if context in self.rounds:
            for earlier in list(self.rounds):
                heapq.heappush(self.ready, (index, next(self._order), self.rounds.pop(earlier).reader))
                if earlier == context:
                    break

    def pop_ready_readers(self, applied_index: int) -> list[object]:
        """Return the readers whose index is applied, now that `applied_index` is applied."""
        released = []
        while self.ready and self.ready[0][0] <= applied_index:
            released.append(heapq.heappop(self.ready)[2])
        return released
