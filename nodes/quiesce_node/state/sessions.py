"""Client sessions make writes idempotent: a write that is sent twice is applied once, and gets the same response twice.

A client numbers its writes within a session, as specified by `WriteRequest` in records.proto. The outcome of each write
is kept until the client acknowledges it, or until a limit or the session's expiry evicts it.

The outcomes live in the store, and only their sequence numbers and sizes are held in memory. The in-memory state is
rebuilt from the store, so a restart does not affect any result.
"""

from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter

from blake3 import blake3

from quiesce.errors import InvalidRequest, OutcomeForgotten, SequenceReused, SessionExpired
from quiesce.internal.v1.peer_pb2 import Outcome
from quiesce.limits import OUTCOMES, OUTCOMES_BYTES, SESSION_OUTCOMES, SESSIONS
from quiesce.v1.records_pb2 import OpenSessionResponse, WriteRequest
from quiesce_node.state.pending import PendingChanges
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# A session expires after being idle for this long, measured in log time.
EXPIRES_AFTER_MS = 3_600_000
MAX_OUTCOMES = SESSION_OUTCOMES
MAX_SESSIONS = SESSIONS
# A session id is the index of the entry that opened it, followed by the command number in this many low bits.
SESSION_NUMBER_BITS = 16
_DIGEST_BYTES = 16
# The tag and the length of `request_digest` in an encoded `Outcome`. Appending the field is cheaper than setting it.
_DIGEST_FIELD_HEADER = Outcome(request_digest=bytes(_DIGEST_BYTES)).SerializeToString()[:-_DIGEST_BYTES]


@dataclass(slots=True)
class _Share:
    """One user's sessions, least recently used first, with the total number and size of their outcomes."""

    sessions: OrderedDict[int, _Session] = field(default_factory=OrderedDict)
    outcome_count: int = 0
    outcome_bytes: int = 0


@dataclass(slots=True)
class _Session:
    # The user who opened the session, or an empty string if there was none.
    owner: str
    last_used_ms: int
    # Outcomes up to this sequence number have been deleted, so writes with those numbers are rejected.
    discarded_through: int = 0
    # The size in bytes of each stored outcome, by sequence number.
    outcome_sizes: dict[int, int] = field(default_factory=dict)


def encode_canonical(request: WriteRequest) -> bytes:
    """Encode a write in a canonical form that is the same for every retry and for every protobuf library.

    This relies on all protobuf libraries encoding a message without maps in field number order. A test pins the digest
    of a sample request, because nodes of different versions must agree on it.
    """
    # Leave out `acknowledged_through`, which a retry may advance, and two ids that do not change the write's effect.
    # They are cleared in place and then restored, because copying a large request is expensive.
    acknowledged_through = request.acknowledged_through
    ids = request.database_id, request.statement_id
    if acknowledged_through:
        request.acknowledged_through = 0
    if any(ids):
        request.database_id = request.statement_id = 0
    encoded = request.SerializeToString(deterministic=True)
    if acknowledged_through:
        request.acknowledged_through = acknowledged_through
    if any(ids):
        request.database_id, request.statement_id = ids
    return encoded


def compute_request_digest(encoded: bytes) -> bytes:
    """Return the digest of a request from `encode_canonical`."""
    return blake3(encoded).digest(_DIGEST_BYTES)


def check_same_request(request: WriteRequest, digest: bytes) -> None:
    """Raise SequenceReused if `digest`, taken from a stored outcome, belongs to a different request."""
    # A request without operations only asks for the stored outcome, so there is nothing to compare.
    if request.operations and digest != compute_request_digest(encode_canonical(request)):
        raise SequenceReused(session_id=request.session_id, sequence=request.sequence)


class Sessions:
    """All open sessions, least recently used first.

    When a cluster-wide limit is reached, a session is evicted from the user with the largest share.
    """

    def __init__(self, pending: PendingChanges) -> None:
        self._pending = pending
        # Session changes are never rolled back, so they bypass the undo log.
        self._changes = pending.families[META]
        self._sessions: OrderedDict[int, _Session] = OrderedDict()
        self._shares: dict[str, _Share] = {}
        # The number and total size of the stored outcomes across all sessions.
        self._outcome_count = 0
        self._outcome_bytes = 0
        self._load_sessions()

    def __len__(self) -> int:
        return len(self._sessions)

    def open(self, session_id: int, owner: str, now_ms: int) -> OpenSessionResponse:
        """Open a session. At the session limit, first evict the least recently used session of the heaviest user."""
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
        """Return the sessions of the user with the largest share. Ties go by name, which is stable across restarts."""
        user = max(self._shares, key=lambda name: (measure(self._shares[name]), name))
        return self._shares[user].sessions

    def get_owner(self, session_id: int) -> str:
        """Return the user who opened a session. Any thread may call this.

        Returns an empty string if the session is unknown, or was opened while the cluster had no users.
        """
        session = self._sessions.get(session_id)
        return "" if session is None else session.owner

    def has_outcome(self, session_id: int, sequence: int) -> bool:
        """Return whether an outcome is stored for a write. Any thread may call this."""
        session = self._sessions.get(session_id)
        return session is not None and sequence in session.outcome_sizes

    def expire_idle(self, now_ms: int) -> None:
        """Close the sessions that have been idle for too long."""
        while self._sessions:
            session_id, session = next(iter(self._sessions.items()))
            if session.last_used_ms + EXPIRES_AFTER_MS > now_ms:
                return
            self._delete_session(session_id)

    def find_earlier_outcome(self, request: WriteRequest) -> Outcome | None:
        """Return the stored outcome for the request's sequence number, or None if the number has not been used yet.

        The outcome includes the original request's digest, for `check_same_request`.

        Raises:
            SessionExpired: the session does not exist.
            OutcomeForgotten: the outcomes up to this sequence number have been discarded.
            InvalidRequest: the request has no sequence number.
        """
        session = self._sessions.get(request.session_id)
        sequence = request.sequence
        if session is None:
            raise SessionExpired(session_id=request.session_id)
        if sequence == 0:
            raise InvalidRequest(detail="a write in a session needs a sequence number of 1 or higher")
        if sequence in session.outcome_sizes:
            encoded = self._pending.get(META, keys.outcome_key(request.session_id, sequence))
            return Outcome.FromString(encoded or b"")
        if sequence <= session.discarded_through:
            raise OutcomeForgotten(session_id=request.session_id, sequence=sequence)
        return None

    def store_outcome(self, request: WriteRequest, encoded: bytes, outcome: Outcome, now_ms: int) -> None:
        """Store a write's outcome for retries, then discard the outcomes that are acknowledged or exceed a limit.

        `encoded` is the result of `encode_canonical`. Its digest is stored too, to detect a reused sequence number.
        """
        # Read these only once, because every access to a protobuf field creates an object.
        session_id = request.session_id
        sequence = request.sequence
        session = self._sessions[session_id]
        # A share totals one user's sessions. Both collections are kept in least recently used order, for eviction.
        share = self._shares[session.owner]
        self._sessions.move_to_end(session_id)
        share.sessions.move_to_end(session_id)
        stored_row = session.last_used_ms, session.discarded_through
        session.last_used_ms = now_ms

        key = keys.outcome_key(session_id, sequence)
        value = outcome.SerializeToString(deterministic=True) + _DIGEST_FIELD_HEADER + compute_request_digest(encoded)
        self._changes[key] = value
        session.outcome_sizes[sequence] = len(value)
        self._count_outcomes(share, 1, len(value))

        # Whatever the client claims, it cannot have received the response to this request yet.
        acknowledged = min(request.acknowledged_through, sequence - 1)
        if acknowledged > session.discarded_through:
            self._discard_outcomes_through(session_id, session, acknowledged)
        if len(session.outcome_sizes) > MAX_OUTCOMES:
            self._discard_outcomes_through(session_id, session, min(session.outcome_sizes))
        # The writes of one batch share their time and their acknowledgement, so most of them leave the row as it is.
        if (now_ms, session.discarded_through) != stored_row:
            self._store_session(session_id, session)

        # Enforce the cluster-wide limits at the expense of the heaviest user.
        while self._outcome_count > OUTCOMES or self._outcome_bytes > OUTCOMES_BYTES:
            measure = attrgetter("outcome_count" if self._outcome_count > OUTCOMES else "outcome_bytes")
            self._evict_outcomes(self._find_largest_share(measure), session_id)

    def _evict_outcomes(self, candidates: Mapping[int, _Session], writing_session_id: int) -> None:
        """Close the least recently used candidate. If only the writing session is left, discard its oldest outcome."""
        if (evicted_id := _find_least_recently_used(candidates, exclude_id=writing_session_id)) is not None:
            self._delete_session(evicted_id)
            return
        session = self._sessions[writing_session_id]
        self._discard_outcomes_through(writing_session_id, session, min(session.outcome_sizes))
        self._store_session(writing_session_id, session)

    def _discard_outcomes_through(self, session_id: int, session: _Session, last_sequence: int) -> None:
        # Iterate over the range or the stored outcomes, whichever is smaller, because sequence numbers can jump.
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
            owner = value[keys.SESSION_VALUE.size :].decode()
            sessions[keys.parse_session_key(key)] = _Session(owner, last_used_ms, discarded_through)
        for key, value in engine.scan(META, keys.OUTCOME_PREFIX, keys.get_prefix_end(keys.OUTCOME_PREFIX)):
            session_id, sequence = keys.parse_outcome_key(key)
            sessions[session_id].outcome_sizes[sequence] = len(value)
        for session_id in sorted(sessions, key=lambda session_id: (sessions[session_id].last_used_ms, session_id)):
            self._add_session(session_id, sessions[session_id])


def _find_least_recently_used(sessions: Mapping[int, _Session], *, exclude_id: int = 0) -> int | None:
    """Return the least recently used session other than `exclude_id`, or None. `sessions` must be in LRU order."""
    tied_ids: list[int] = []
    for session_id, session in sessions.items():
        if session_id == exclude_id:
            continue
        if tied_ids and session.last_used_ms != sessions[tied_ids[0]].last_used_ms:
            break
        tied_ids.append(session_id)
    # Break ties by id, because sessions with the same timestamp may be in a different order after a restart.
    return min(tied_ids, default=None)
