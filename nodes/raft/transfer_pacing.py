"""Slows the writes of clients if a state transfer would never end otherwise. Pure. See docs/decisions/0143.

A round is the transfer of one checkpoint. It ends early if the log no longer reaches back to this checkpoint. The next
round sends what is still missing, and the tables that the store has rewritten meanwhile. If these tables are nearly as
much as the round has sent, the leader halves the write rate. So the next round lasts twice as long, for the same
amount of writes.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import structlog

from nodes.raft.options import DEFAULT_CHECKPOINT_RATE, ConsensusOptions

# A round succeeds if the missing bytes shrink by this part of the bytes that it has sent.
_MIN_GAIN = 0.25
# A follower that receives less than this part of the rate is faulty, and must not slow the cluster.
_MIN_SPEED = 0.125
_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _TransferRound:
    """The transfer of one checkpoint to one follower, with all its attempts. Times are monotonic seconds."""

    checkpoint_id: str
    # What the follower lacked at the start.
    missing_bytes: int
    # Bytes of writes per second.
    write_limit: float
    started_at_s: float
    # The last chunk or attempt. So a follower whose attempts keep failing counts as slow.
    last_active_at_s: float
    # Without further progress, the round is forgotten at this time.
    expires_at_s: float = 0.0
    sent_bytes: int = 0
    is_installed: bool = False


class TransferPacer:
    """Follows the rounds of all state transfers, and decides when a write may be proposed. Used on the event loop."""

    def __init__(self, options: ConsensusOptions) -> None:
        self._options = options
        self._rounds: dict[int, _TransferRound] = {}
        # The time at which all earlier writes are within the limit.
        self._paid_at_s = -math.inf

    def begin_attempt(self, peer: int, checkpoint_id: str, missing_bytes: int) -> None:
        """Record that a follower has accepted the offer of a checkpoint, and lacks `missing_bytes` of it."""
        now_s = self._options.monotonic()
        self._forget_expired_rounds(now_s)
        previous = self._rounds.get(peer)
        if previous is None or previous.checkpoint_id != checkpoint_id:
            limit = math.inf if previous is None else self._compute_next_limit(peer, previous, missing_bytes, now_s)
            self._rounds[peer] = _TransferRound(checkpoint_id, missing_bytes, limit, now_s, now_s)
        else:
            previous.last_active_at_s = now_s
        self.extend_round(peer, self._options.checkpoint_stall_s)

    def record_sent(self, peer: int, size_bytes: int) -> None:
        """Record that a chunk was sent."""
        if (current := self._rounds.get(peer)) is not None:
            current.sent_bytes += size_bytes
            current.last_active_at_s = self._options.monotonic()
            self.extend_round(peer, self._options.checkpoint_stall_s)

    def extend_round(self, peer: int, timeout_s: float) -> None:
        """Keep the round of a follower, and its limit, for `timeout_s` from now."""
        if (current := self._rounds.get(peer)) is not None:
            current.expires_at_s = self._options.monotonic() + timeout_s

    def record_installed(self, peer: int) -> None:
        """Lift the limit of a follower. The round is kept briefly, because the log may have been too short for it."""
        if (current := self._rounds.get(peer)) is not None:
            current.is_installed = True

    def record_disk_full(self, peer: int) -> None:
        """Forget the round of a follower, and its limit. Its next attempt has a new checkpoint, and gains nothing."""
        self._rounds.pop(peer, None)

    @property
    def write_limit(self) -> float:
        """The bytes of writes that the leader accepts in a second. Infinity: no transfer needs a limit."""
        if not self._rounds:
            return math.inf
        self._forget_expired_rounds(self._options.monotonic())
        limits = (current.write_limit for current in self._rounds.values() if not current.is_installed)
        return min(limits, default=math.inf)

    def reserve_write(self, size_bytes: int, max_delay_s: float) -> float | None:
        """Return how many seconds a write must wait. None: more than `max_delay_s`, and the write does not count.

        A write waits for the earlier ones, not for its own bytes. So no write is too large.
        """
        if (limit := self.write_limit) == math.inf:
            self._paid_at_s = -math.inf
            return 0.0
        now_s = self._options.monotonic()
        delay_s = max(0.0, self._paid_at_s - now_s)
        if delay_s > max_delay_s:
            return None
        self._paid_at_s = now_s + delay_s + size_bytes / limit
        return delay_s

    def _compute_next_limit(self, peer: int, ended: _TransferRound, missing_bytes: int, now_s: float) -> float:
        """Return the write limit for the round after `ended`, at whose start `missing_bytes` are missing."""
        options = self._options
        if ended.missing_bytes - missing_bytes >= ended.sent_bytes * _MIN_GAIN:
            return ended.write_limit
        min_speed = min(options.checkpoint_rate or math.inf, DEFAULT_CHECKPOINT_RATE) * _MIN_SPEED
        is_slow = ended.sent_bytes < min_speed * (ended.last_active_at_s - ended.started_at_s)
        loses_files = ended.sent_bytes > 2 * ended.missing_bytes
        if is_slow or loses_files:
            _log.warning("a state transfer makes no progress: check the disk and the network of the receiver", to=peer)
            return math.inf
        # The log has grown by `checkpoint_hold_bytes` in the round, unless the round has ended for another reason.
        write_rate = options.checkpoint_hold_bytes / max(now_s - ended.started_at_s, options.tick_ms / 1000)
        limit = min(ended.write_limit, write_rate) / 2
        _log.warning(
            "writes are slowed until a state transfer ends: raise checkpoint_rate or log_retention",
            to=peer,
            bytes_per_s=round(limit),
            missing=missing_bytes,
        )
        return limit

    def _forget_expired_rounds(self, now_s: float) -> None:
        self._rounds = {peer: current for peer, current in self._rounds.items() if current.expires_at_s > now_s}
