"""Tracks the readers that are waiting for a read barrier. Used on the Raft thread; does no I/O.

A read barrier makes a read linearizable. It is one round of Raft's ReadIndex protocol (dissertation, section 6.4): the
leader confirms its leadership with a quorum and returns its commit index, and the reader waits until that index is
applied locally.

The reader also waits until an entry of the leader's term is applied. After a cluster has lost writes, a node may have
applied the read index in a history that the leader does not share (section 5 of decision 0204).

raft-rs matches heartbeat responses to requests by their context alone, and a confirmed request also confirms all
requests that were queued before it. If a context entered that queue twice, late responses to its first heartbeats would
confirm newer reads, even on a deposed leader (etcd issue 20418). So every request gets a unique *stamp* at the end of
its context before it enters the core. The leader also stamps forwarded requests, so that it is safe if a message is
repeated. Nodes of version 0.7.0 do that when they retry.
"""

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from quiesce.internal.v1.peer_pb2 import RaftReadIndex

# The first bytes of an encoded eraftpb.Message of type MsgReadIndex, and of type MsgReadIndexResp.
READ_INDEX_MESSAGE = b"\x08\x0f"
_READ_INDEX_RESPONSE_MESSAGE = b"\x08\x10"
_STAMP_BYTES = 8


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
        # Stamps may repeat after a restart, because the core ignores heartbeat responses from earlier terms.
        self._stamps = itertools.count()
        # Unanswered rounds by context without a stamp, oldest first.
        self.rounds: dict[bytes, _ReadIndexRound] = {}
        # A heap of (read index, term, tie-breaker, reader) for the answered rounds whose index is not applied yet.
        self.ready: list[tuple[int, int, int, object]] = []

    def begin_round(self, reader: object, tick: int) -> bytes:
        """Start a round for a reader, and return the context to request."""
        context = self._new_context()
        self.rounds[context] = _ReadIndexRound(reader, tick)
        return self._add_stamp(context)

    def renew_overdue_rounds(self, tick: int) -> list[bytes]:
        """Return the contexts to request again at `tick`.

        raft-rs silently drops a request if there is no leader, or if the leader has not yet committed an entry in its
        term. The retry differs only in its stamp, so a late answer to the first request still counts. Otherwise no read
        would finish on a link whose round trip is longer than the interval between retries.
        """
        contexts = []
        for context, pending_round in self.rounds.items():
            if tick - pending_round.requested_tick >= self._retry_ticks:
                pending_round.requested_tick = tick
                contexts.append(self._add_stamp(context))
        return contexts

    def record_read_index(self, stamped_context: bytes, index: int, term: int) -> None:
        """Record the read index returned for a round. It is also valid for all rounds that started earlier.

        `term` is the term of the leader that answered, or any later term that this node has reached.
        """
        context = _remove_stamp(stamped_context)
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

    def stamp_forwarded_request(self, message: bytes) -> bytes:
        """Return a peer's ReadIndex request with this node's stamp. `unstamp_responses` removes it from the answer."""
        return _rewrite_context(message, self._add_stamp)

    def _add_stamp(self, context: bytes) -> bytes:
        return context + next(self._stamps).to_bytes(_STAMP_BYTES)


def unstamp_responses(messages: list[tuple[int, bytes]]) -> list[tuple[int, bytes]]:
    """Return outgoing (node, message) pairs, in which each ReadIndex response has the context that the node sent."""
    return [
        (node, _rewrite_context(data, _remove_stamp) if data.startswith(_READ_INDEX_RESPONSE_MESSAGE) else data)
        for node, data in messages
    ]


def _remove_stamp(context: bytes) -> bytes:
    return context[:-_STAMP_BYTES]


def _rewrite_context(message: bytes, rewrite: Callable[[bytes], bytes]) -> bytes:
    """Return an encoded ReadIndex message with another context. If it is malformed, the core refuses the result."""
    try:
        decoded = RaftReadIndex.FromString(message)
    except DecodeError:
        return b""
    if len(decoded.entries) != 1:
        return message
    entry = decoded.entries[0]
    entry.context = rewrite(entry.context)
    return decoded.SerializeToString()
