"""Tracks the readers that are waiting for a read barrier. Used on the Raft thread; does no I/O.

A read barrier makes a read linearizable. It is one round of Raft's ReadIndex protocol (dissertation, section 6.4): the
leader confirms its leadership with a quorum and returns its commit index, and the reader waits until that index is
applied locally.

The reader also waits until an entry of the leader's term is applied. After a cluster has lost writes, a node may have
applied the read index in a history that the leader does not share (section 5 of decision 0204).
"""

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class _ReadIndexRound:
    reader: object
    requested_tick: int


class ReadBarriers:
    """Holds each reader until its round returns a read index, and then until that index is applied.

    A reader must arrive before its round starts. The leader identifies each round by its context, so `new_context`
    must return a value that no other node, and no earlier run of this node, has used.
    """

    def __init__(self, new_context: Callable[[], bytes], *, retry_ticks: int) -> None:
        self._new_context = new_context
        self._retry_ticks = retry_ticks
        self._order = itertools.count()
        # Unanswered rounds by context, oldest first.
        self.rounds: dict[bytes, _ReadIndexRound] = {}
        # A heap of (read index, term, tie-breaker, reader) for the answered rounds whose index is not applied yet.
        self.ready: list[tuple[int, int, int, object]] = []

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

    def record_read_index(self, context: bytes, index: int, term: int) -> None:
        """Record the read index returned for a round. It is also valid for all rounds that started earlier.

        `term` is the term of the leader that answered, or any later term that this node has reached.
        """
        if context in self.rounds:
            for earlier in list(self.rounds):
                heapq.heappush(self.ready, (index, term, next(self._order), self.rounds.pop(earlier).reader))
                if earlier == context:
                    break

    def pop_ready_readers(self, applied_index: int, applied_term: int) -> list[object]:
        """Remove and return the readers whose read index and term the last applied entry has reached."""
        released = []
        while self.ready and self.ready[0][0] <= applied_index and self.ready[0][1] <= applied_term:
            _, _, _, reader = heapq.heappop(self.ready)
            released.append(reader)
        return released
