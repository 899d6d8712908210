"""Client sessions: a write that is sent twice is applied once, and gets the same answer twice.

`WriteRequest` in records.proto specifies the sequence numbers.

Memory holds the sequence numbers that have an outcome, and the store holds the outcomes. The memory is rebuilt from the
store, so a restart changes nothing.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter

from blake3 import blake3

from quiesce import reasons
from quiesce.errors import InvalidRequest
from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.limits import OUTCOMES, OUTCOMES_BYTES, SESSION_OUTCOMES, SESSIONS
from quiesce.v1.records_pb2 import OpenSessionResponse, WriteRequest
from quiesce_node.state.pending import PendingChanges
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# In log time.
EXPIRES_AFTER_MS = 3_600_000
MAX_OUTCOMES = SESSION_OUTCOMES
MAX_SESSIONS = SESSIONS
# The id of a session is the index of the entry that opens it, followed by the number of the command in these bits.
SESSION_NUMBER_BITS = 16
_DIGEST_BYTES = 16


@dataclass(slots=True)
class _Share:
    """The sessions of one user, the least recently used first, and the number and size of their outcomes."""

    sessions: OrderedDict[int, _Session] = field(default_factory=OrderedDict)
    outcome_count: int = 0
    outcome_bytes: int = 0


@dataclass(slots=True)
class _Session:
    # The user that has opened the session; empty: none.
    owner: str
    last_used_ms: int
    # Writes with a sequence up to this one are refused. Their outcomes are deleted.
    discarded_through: int = 0
    # The sequences whose outcomes are kept, with the size of each outcome in bytes.
    outcome_sizes: dict[int, int] = field(default_factory=dict)


def encode_canonical(request: WriteRequest) -> bytes:
    """Return a write and its number in bytes that do not depend on the protobuf library of the client.

    All protobuf libraries encode the fields of a message without maps in the order of their numbers. A test compares
    the digest of a sample with a constant, because nodes of different versions must agree.
    """
    # A retry may acknowledge more answers. The two ids do not change what the write does.
    # The fields are cleared in place: a copy of a large request is expensive.
    cleared_values = request.acknowledged_through, request.database_id, request.statement_id
    request.acknowledged_through = request.database_id = request.statement_id = 0
    encoded = request.SerializeToString(deterministic=True)
    request.acknowledged_through, request.database_id, request.statement_id = cleared_values
    return encoded


def compute_request_digest(encoded: bytes) -> bytes:
    """Return the digest of a request from `encode_canonical`."""
    return blake3(encoded).digest(_DIGEST_BYTES)


def check_same_request(request: WriteRequest, digest: bytes) -> None:
    """Raise SequenceReused if the kept outcome with this digest belongs to a different request."""
    # A request without operations asks for the outcome itself.
    if request.operations and digest != compute_request_digest(encode_canonical(request)):
        raise reasons.sequence_reused(session_id=request.session_id, sequence=request.sequence)


class Sessions:
    """All open sessions, the least recently used first.

    At a limit, the user who holds most loses a session.
    """

    def __init__(self, pending: PendingChanges) -> None:
        self._pending = pending
        # Changes of sessions are never rolled back, so they need no record of the earlier values.
        self._changes = pending.families[META]
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        self._shares: dict[str, _Share] = {}
        # Number and total size of the kept outcomes of all sessions.
        self._outcome_count = 0
        self._outcome_bytes = 0
        self._load_sessions()

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, session_id: int, owner: str, now_ms: int) -> OpenSessionResponse:
        """Open a session for a user. At the limit, close the least recently used one."""
        if len(self._sessions) >= MAX_SESSIONS:
            candidates = self._find_largest_share(lambda share: len(share.sessions))
            if (evicted_id := _find_least_recently_used(candidates)) is not None:
                self._delete_session(evicted_id)
        session = _Session(owner, now_ms)
        self._add_session(session_id, session)
        self._store_session(session_id, session)
        return OpenSessionResponse(session_id=session_id, expires_after_ms=EXPIRES_AFTER_MS)

    def _add_session(self, session_id: int, session: _Session) -> None:
        share = self._shares.setdefault(session.owner, _Share())
        self._sessions[session_id] = share.sessions[session_id] = session
        self._count_outcomes(share, len(session.outcome_sizes), sum(session.outcome_sizes.values()))

    def _count_outcomes(self, share: _Share, count: int, size_bytes: int) -> None:
        share.outcome_count += count
        share.outcome_bytes += size_bytes
        self._outcome_count += count
        self._outcome_bytes += size_bytes

    def _find_largest_share(self, measure: Callable[[_Share], int]) -> Mapping[int, _Session]:
        """Return the sessions of the user who holds most. The name decides a tie, as it would after a restart."""
        return max(self._shares.items(), key=lambda pair: (measure(pair[1]), pair[0]))[1].sessions

    def get_owner(self, session_id: int) -> str:
        """Return the user that has opened a session. Any thread may call this.

        Empty: the session is unknown, or a cluster without users has opened it.
        """
        session = self._sessions.get(session_id)
        return "" if session is None else session.owner

    def has_outcome(self, session_id: int, sequence: int) -> bool:
        """Return whether the outcome of a write is kept. Any thread may call this."""
        session = self._sessions.get(session_id)
        return session is not None and sequence in session.outcome_sizes

    def expire_idle(self, now_ms: int) -> None:
        """Close the sessions that were unused for too long."""
        while self._sessions:
            session_id, session = next(iter(self._sessions.items()))
            if session.last_used_ms + EXPIRES_AFTER_MS > now_ms:
                return
            self._delete_session(session_id)

    def find_earlier_outcome(self, request: WriteRequest) -> Outcome | None:
        """Return the outcome that is kept for the request's sequence number, or None if the number is unused.

        The outcome still has its digest, for `check_same_request`.

        Raises:
            SessionExpired: the session is not known.
            OutcomeForgotten: the number is closed and its outcome is deleted.
            InvalidRequest: the request has no sequence number.
        """
        session = self._sessions.get(request.session_id)
        if session is None:
            raise reasons.session_expired(session_id=request.session_id)
        if request.sequence == 0:
            raise InvalidRequest(detail="a write in a session needs a sequence, counted from 1")
        if request.sequence in session.outcome_sizes:
            encoded = self._pending.get(META, keys.outcome_key(request.session_id, request.sequence))
            return Outcome.FromString(encoded or b"")
        if request.sequence <= session.discarded_through:
            raise reasons.outcome_forgotten(session_id=request.session_id, sequence=request.sequence)
        return None

    def store_outcome(self, request: WriteRequest, encoded: bytes, outcome: Outcome, now_ms: int) -> None:
        """Store the outcome of a write with its digest. Delete the outcomes that the client has received.

        `encoded` is the request from `encode_canonical`.
        """
        # Each read of a message's field creates an object.
        session_id = request.session_id
        sequence = request.sequence
        session = self._sessions[session_id]
        share = self._shares[session.owner]
        self._sessions.move_to_end(session_id)
        share.sessions.move_to_end(session_id)
        session.last_used_ms = now_ms
        key = keys.outcome_key(session_id, sequence)
        outcome.request_digest = compute_request_digest(encoded)
        value = outcome.SerializeToString(deterministic=True)
        outcome.ClearField("request_digest")
        self._changes[key] = value
        session.outcome_sizes[sequence] = len(value)
        self._count_outcomes(share, 1, len(value))
        # The client cannot have received the answer to this request yet.
        acknowledged = min(request.acknowledged_through, sequence - 1)
        if acknowledged > session.discarded_through:
            self._discard_outcomes_through(session_id, session, acknowledged)
        if len(session.outcome_sizes) > MAX_OUTCOMES:
            self._discard_outcomes_through(session_id, session, min(session.outcome_sizes))
        self._store_session(session_id, session)
        while self._outcome_count > OUTCOMES or self._outcome_bytes > OUTCOMES_BYTES:
            measure = attrgetter("outcome_count" if self._outcome_count > OUTCOMES else "outcome_bytes")
            self._evict_outcomes(self._find_largest_share(measure), session_id)

    def _evict_outcomes(self, candidates: Mapping[int, _Session], writing_session_id: int) -> None:
        """Close the least recently used other session. If there is none, delete the oldest outcome of this one."""
        if (evicted_id := _find_least_recently_used(candidates, exclude_id=writing_session_id)) is not None:
            self._delete_session(evicted_id)
            return
        session = self._sessions[writing_session_id]
        self._discard_outcomes_through(writing_session_id, session, min(session.outcome_sizes))
        self._store_session(writing_session_id, session)

    def _discard_outcomes_through(self, session_id: int, session: _Session, last_sequence: int) -> None:
        # Loop over the range or over the kept outcomes, whichever is smaller: the next sequence may be any number.
        if last_sequence - session.discarded_through < len(session.outcome_sizes):
            candidates = list(session.outcome_sizes.keys() & range(session.discarded_through + 1, last_sequence + 1))
        else:
            candidates = [sequence for sequence in session.outcome_sizes if sequence <= last_sequence]
        self._delete_outcomes(session_id, session, candidates)
        session.discarded_through = last_sequence

    def _delete_outcomes(self, session_id: int, session: _Session, sequences: list[int]) -> None:
        size_bytes = 0
        for sequence in sequences:
            size_bytes += session.outcome_sizes.pop(sequence)
            self._changes[keys.outcome_key(session_id, sequence)] = None
        self._count_outcomes(self._shares[session.owner], -len(sequences), -size_bytes)

    def _delete_session(self, session_id: int) -> None:
        session = self._sessions.pop(session_id)
        self._delete_outcomes(session_id, session, list(session.outcome_sizes))
        self._changes[keys.session_key(session_id)] = None
        share = self._shares[session.owner]
        del share.sessions[session_id]
        if not share.sessions:
            del self._shares[session.owner]

    def _store_session(self, session_id: int, session: _Session) -> None:
        value = keys.SESSION_VALUE.pack(session.last_used_ms, session.discarded_through) + session.owner.encode()
        self._changes[keys.session_key(session_id)] = value

    def _load_sessions(self) -> None:
        engine = self._pending.engine
        sessions: dict[int, _Session] = {}
        for key, value in engine.scan(META, keys.SESSION_PREFIX, keys.get_prefix_end(keys.SESSION_PREFIX)):
            last_used_ms, discarded_through = keys.SESSION_VALUE.unpack_from(value)
            sessions[keys.parse_session_key(key)] = _Session(
                value[keys.SESSION_VALUE.size :].decode(), last_used_ms, discarded_through
            )
        for key, value in engine.scan(META, keys.OUTCOME_PREFIX, keys.get_prefix_end(keys.OUTCOME_PREFIX)):
            session_id, sequence = keys.parse_outcome_key(key)
            sessions[session_id].outcome_sizes[sequence] = len(value)
        for session_id, session in sorted(sessions.items(), key=lambda pair: (pair[1].last_used_ms, pair[0])):
            self._add_session(session_id, session)


def _find_least_recently_used(sessions: Mapping[int, _Session], *, exclude_id: int = 0) -> int | None:
    """Return the least recently used of these sessions other than `exclude_id`, or None."""
    others = (pair for pair in sessions.items() if pair[0] != exclude_id)
    first = next(others, None)
    if first is None:
        return None
    # Of several that were last used at the same time, take the oldest. Their order in memory may change with a restart.
    ties = itertools.takewhile(lambda pair: pair[1].last_used_ms == first[1].last_used_ms, others)
    return min((first[0], *(session_id for session_id, _ in ties)))
