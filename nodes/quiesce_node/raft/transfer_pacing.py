"""Throttles client writes by up to half so that a state transfer can finish, or reports why it cannot.

Under heavy writes, the leader may compact its log past a checkpoint before the follower has received it. An unbounded
log would fill the leader's memory and disk, so the leader throttles writes instead, like the auto-converge feature of
QEMU's live migration. This module computes the limit on the event loop, and nodes/quiesce_node/serving/pacing.py
enforces it.

A *round* is the transfer of one checkpoint. It ends early if the log is compacted past that checkpoint. The next round
sends whatever is still missing, plus the tables that the store has rewritten meanwhile. If those tables are nearly as
large as the data that the round sent, the leader halves the write rate, which lets the next round last twice as long.
It never throttles further, because the application matters more than one replica. If half the rate is still too high,
the leader stops throttling, and reports how large the log would have to be.

The application's demand may rise during a transfer, so the limit is lifted at regular intervals to measure the
unthrottled rate again.

A faulty follower must not slow down the cluster. So writes are only throttled while the follower has *credit*: time
that it earns with each byte that it receives.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from quiesce import reasons
from quiesce.errors import is_error
from quiesce.text import format_size
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_node.raft.options import DEFAULT_CHECKPOINT_RATE, ConsensusOptions

# A round makes progress if the missing bytes shrink by more than this fraction of the bytes sent.
_MIN_GAIN = 0.25
# A follower that receives less than this fraction of the checkpoint rate runs out of credit.
_MIN_SPEED = 0.125
# Throttling stops once this many times the store's size has been sent.
_MAX_SLOWED_STORES = 4
# It also stops after this many consecutive rounds without progress.
_MAX_STALLED_ROUNDS = 10
# Writes are not throttled during the first seconds of each period.
_SAMPLE_S = 2.0
_SAMPLE_PERIOD_S = 10.0
# A follower that needed this many throttled transfers within the period cannot keep up with the cluster.
_MAX_SLOWED_DELIVERIES = 3
_DELIVERY_PERIOD_S = 86_400.0
# A transfer is reported as failing after this many consecutive failed attempts.
_MAX_FAILURES = 3
_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Transfer:
    """One follower's state transfer, across all rounds until it catches up. Times are monotonic seconds."""

    # The write limit only applies until this time.
    credit_ends_at_s: float
    last_active_at_s: float = 0.0
    # The current round: its checkpoint, start time and size, the bytes missing at its start, and the bytes sent since.
    checkpoint_id: str = ""
    round_started_at_s: float = 0.0
    store_bytes: int = 0
    missing_bytes: int = 0
    sent_bytes: int = 0
    # The fewest bytes that were missing after any throttled round, and the number of rounds since that one.
    min_missing_bytes: float = math.inf
    stalled_rounds: int = 0
    # Whether the previous round made progress (see _MIN_GAIN).
    has_gained: bool = True
    # The limit for client writes, in bytes per second.
    write_limit: float = math.inf
    # The checkpoint bytes sent while there was a write limit.
    slowed_bytes: int = 0
    # The failed attempts since the last data was sent.
    failures: int = 0
    last_error: str = ""
    # Set after the installation. The follower has caught up once it acknowledges this index.
    catch_up_index: float = math.inf
    # Why the leader gave up throttling for this transfer. Empty if it has not.
    fault: str = ""

    def get_effective_limit(self, now_s: float) -> float:
        """Return the write limit, or infinity if the follower is faulty or has no credit."""
        return self.write_limit if now_s < self.credit_ends_at_s and not self.fault else math.inf


class _WriteRateSampler:
    """Measures the unthrottled rate of writes at the start of each period."""

    def __init__(self) -> None:
        self._period = 0.0
        self._written_bytes = 0

    def is_sampling(self, now_s: float) -> bool:
        """Return whether a measurement is running, so that writes must not be throttled."""
        return now_s % _SAMPLE_PERIOD_S < _SAMPLE_S

    def record_write(self, size_bytes: int, now_s: float) -> None:
        """Count a write, if a measurement is running."""
        period = now_s // _SAMPLE_PERIOD_S
        if period != self._period:
            self._period = period
            self._written_bytes = 0
        if self.is_sampling(now_s):
            self._written_bytes += size_bytes

    @property
    def rate(self) -> float:
        """The bytes per second in the latest measurement."""
        return self._written_bytes / _SAMPLE_S


class StateTransferPacer:
    """Tracks a leader's state transfers, and computes the write limit that they need. Used on the event loop.

    Args:
        get_match_index: returns the last entry that a follower has acknowledged.
    """

    def __init__(self, options: ConsensusOptions, get_match_index: Callable[[int], int]) -> None:
        self._options = options
        self._get_match_index = get_match_index
        self._min_speed = min(options.checkpoint_rate or math.inf, DEFAULT_CHECKPOINT_RATE) * _MIN_SPEED
        # Caps both a follower's credit and its debt.
        self._max_credit_s = options.checkpoint_stall_s
        self._transfers: dict[int, _Transfer] = {}
        # The completion times of each follower's most recent throttled transfers.
        self._slowed_deliveries: dict[int, list[float]] = {}
        self._sampler = _WriteRateSampler()

    # --- events

    def record_write(self, size_bytes: int) -> None:
        """Record that the leader has accepted a proposal."""
        if self._transfers:
            self._sampler.record_write(size_bytes, self._options.monotonic())

    def begin_attempt(self, peer: int, checkpoint_id: str, *, store_bytes: int, missing_bytes: int) -> None:
        """Record that a follower accepted a checkpoint offer, and still needs `missing_bytes` of it."""
        self._forget_ended_transfers()
        transfer, now_s = self._touch_transfer(peer)
        transfer.store_bytes = store_bytes
        transfer.catch_up_index = math.inf
        if transfer.checkpoint_id != checkpoint_id:
            if transfer.checkpoint_id:
                self._end_round(peer, transfer, missing_bytes, now_s)
            transfer.checkpoint_id = checkpoint_id
            transfer.round_started_at_s = now_s
            transfer.missing_bytes = missing_bytes
            transfer.sent_bytes = 0
        deliveries = sum(now_s - at_s < _DELIVERY_PERIOD_S for at_s in self._slowed_deliveries.get(peer, ()))
        if transfer.write_limit < math.inf and deliveries >= _MAX_SLOWED_DELIVERIES:
            _give_up(
                peer,
                transfer,
                f"the node already received the store {deliveries} times with writes throttled, and needs it again",
            )

    def record_sent(self, peer: int, size_bytes: int) -> None:
        """Record that a chunk was sent, which adds to the follower's credit."""
        transfer, now_s = self._touch_transfer(peer)
        ends_at_s = max(transfer.credit_ends_at_s, now_s - self._max_credit_s) + size_bytes / self._min_speed
        transfer.credit_ends_at_s = min(ends_at_s, now_s + self._max_credit_s)
        transfer.sent_bytes += size_bytes
        if size_bytes:
            transfer.failures = 0
        if transfer.write_limit < math.inf:
            transfer.slowed_bytes += size_bytes
        if transfer.sent_bytes > 2 * transfer.store_bytes:
            _give_up(peer, transfer, "the node keeps losing files that it has received")

    def begin_installation(self, peer: int) -> None:
        """Record that a follower has received all files. `end_installation` must follow."""
        transfer, now_s = self._touch_transfer(peer)
        transfer.credit_ends_at_s = now_s + self._options.checkpoint_install_s
        if transfer.get_effective_limit(now_s) < math.inf:
            earlier = self._slowed_deliveries.get(peer, [])
            self._slowed_deliveries[peer] = [*earlier, now_s][-_MAX_SLOWED_DELIVERIES:]

    def end_installation(self, peer: int) -> None:
        """Record that the leader has stopped waiting for the installation, whether or not it succeeded."""
        transfer, now_s = self._touch_transfer(peer)
        transfer.credit_ends_at_s = min(transfer.credit_ends_at_s, now_s + self._max_credit_s)

    def record_installed(self, peer: int, last_index: int) -> None:
        """Record a successful installation. The transfer is complete once the follower acknowledges `last_index`."""
        transfer, _ = self._touch_transfer(peer)
        transfer.catch_up_index = last_index
        transfer.failures = 0

    def record_failure(self, peer: int, error: Exception) -> None:
        """Record a failed attempt."""
        transfer, _ = self._touch_transfer(peer)
        transfer.failures += 1
        transfer.last_error = str(error).rstrip(".")
        if is_error(error, reasons.disk_full):
            # Throttling would not help. The next attempt uses a new checkpoint, which must not count as a failed round.
            transfer.checkpoint_id = ""
            transfer.write_limit = math.inf

    def clear(self) -> None:
        """Forget all followers, because this node is not the leader."""
        self._transfers.clear()
        self._slowed_deliveries.clear()

    # --- results

    def get_write_limit(self) -> float:
        """Return the limit for client writes in bytes per second, or infinity if no transfer needs one."""
        if not self._transfers:
            return math.inf
        self._forget_ended_transfers()
        now_s = self._options.monotonic()
        if self._sampler.is_sampling(now_s):
            return math.inf
        return min((self._compute_limit(transfer, now_s) for transfer in self._transfers.values()), default=math.inf)

    def list_transfers(self) -> list[StateTransferStatus]:
        """Return the running transfers."""
        self._forget_ended_transfers()
        now_s = self._options.monotonic()
        statuses = []
        for peer, transfer in self._transfers.items():
            has_credit = now_s < transfer.credit_ends_at_s
            is_installed = transfer.catch_up_index < math.inf
            # An attempt shows no activity while it waits for its timeout.
            was_recently_active = now_s - transfer.last_active_at_s < 2 * self._max_credit_s
            if has_credit or (was_recently_active and not is_installed):
                limit = self._compute_limit(transfer, now_s)
                statuses.append(
                    StateTransferStatus(
                        node_id=peer,
                        write_limit=0 if math.isinf(limit) else math.ceil(limit),
                        obstacle=self._describe_obstacle(transfer, now_s),
                    )
                )
        return statuses

    def _compute_limit(self, transfer: _Transfer, now_s: float) -> float:
        return max(transfer.get_effective_limit(now_s), self._sampler.rate / 2)

    def _describe_obstacle(self, transfer: _Transfer, now_s: float) -> str:
        if transfer.failures >= _MAX_FAILURES:
            return f"each attempt fails: {transfer.last_error}"
        if not transfer.fault and not transfer.has_gained and now_s >= transfer.credit_ends_at_s:
            return (
                f"the node receives less than {format_size(self._min_speed)} per second and cannot keep up with writes"
            )
        return transfer.fault

    def _end_round(self, peer: int, transfer: _Transfer, missing_bytes: int, now_s: float) -> None:
        """Evaluate the round that just ended, and start throttling writes if it made too little progress.

        `missing_bytes` is how much of the new checkpoint the follower still needs.
        """
        transfer.has_gained = transfer.missing_bytes - missing_bytes > transfer.sent_bytes * _MIN_GAIN
        if transfer.fault or now_s >= transfer.credit_ends_at_s:
            return
        if transfer.write_limit < math.inf:
            self._check_slowed_progress(peer, transfer, missing_bytes)
        elif not transfer.has_gained:
            round_s = max(now_s - transfer.round_started_at_s, self._options.tick_ms / 1000)
            # The log grew by `checkpoint_hold_bytes` during the round, unless the round ended for another reason.
            write_rate = self._options.checkpoint_hold_bytes / round_s
            # If another transfer was already throttling writes, the rate must not be halved a second time.
            shared_limit = min(other.get_effective_limit(now_s) for other in self._transfers.values())
            transfer.write_limit = write_rate / 2 if math.isinf(shared_limit) else shared_limit
            _log.warning(
                "writes are slowed until a state transfer finishes; increase checkpoint_rate or log_retention",
                to=peer,
                bytes_per_s=round(transfer.write_limit),
                missing=missing_bytes,
            )

    def _check_slowed_progress(self, peer: int, transfer: _Transfer, missing_bytes: int) -> None:
        """Stop throttling if the transfer is not converging even with throttled writes."""
        if missing_bytes < transfer.min_missing_bytes:
            transfer.min_missing_bytes = missing_bytes
            transfer.stalled_rounds = 0
        else:
            transfer.stalled_rounds += 1
        has_sent_too_much = transfer.slowed_bytes >= _MAX_SLOWED_STORES * transfer.store_bytes
        if has_sent_too_much or transfer.stalled_rounds >= _MAX_STALLED_ROUNDS:
            # With a log that is this many times larger, a single round would send the whole store.
            factor = transfer.store_bytes // max(transfer.sent_bytes, self._options.checkpoint_chunk_bytes) + 1
            needed_size = format_size(max(factor, 2) * self._options.hold_bytes)
            fault = "the writes outpace the transfer even at half their rate"
            _give_up(peer, transfer, f"{fault}, so it needs fewer writes or a `log_retention` of up to {needed_size}")

    def _touch_transfer(self, peer: int) -> tuple[_Transfer, float]:
        """Mark a follower's transfer as active, creating it if necessary. Return the transfer and the current time."""
        now_s = self._options.monotonic()
        if peer not in self._transfers:
            self._transfers[peer] = _Transfer(credit_ends_at_s=now_s + self._max_credit_s)
        transfer = self._transfers[peer]
        transfer.last_active_at_s = now_s
        return transfer, now_s

    def _forget_ended_transfers(self) -> None:
        """Forget the followers that have caught up, and those whose checkpoint has expired."""
        oldest_s = self._options.monotonic() - self._options.checkpoint_keep_s
        self._transfers = {
            peer: transfer
            for peer, transfer in self._transfers.items()
            if self._get_match_index(peer) < transfer.catch_up_index
            and max(transfer.last_active_at_s, transfer.credit_ends_at_s) > oldest_s
        }


def _give_up(peer: int, transfer: _Transfer, fault: str) -> None:
    """Permanently stop throttling writes for a transfer. The transfer itself continues."""
    if not transfer.fault:
        transfer.fault = fault
        _log.warning("a state transfer may never finish: see docs/guide/membership.md", to=peer, cause=fault)
