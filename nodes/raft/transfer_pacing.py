"""Finds the rate of writes at which a state transfer ends, or why it does not end. Pure.

This is the auto-converge of QEMU's live migration. An unbounded log would instead fill the leader's memory and disk.

A round is the transfer of one checkpoint. It ends early if the log no longer reaches back to this checkpoint. The next
round sends what is still missing, and the tables that the store has rewritten meanwhile. If these tables are nearly as
much as the round has sent, the leader halves the write rate. So the next round lasts twice as long, for the same
amount of writes. The lowest rate leaves time to send everything in one round, which is the last one.

A faulty follower must not slow the cluster. So a follower earns the time in which writes are slowed: each byte that it
receives adds to its credit. And the leader gives up after the last round. nodes/serving/pacing.py delays the writes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from nodes.raft.options import DEFAULT_CHECKPOINT_RATE, ConsensusOptions
from quiesce import reasons
from quiesce.errors import is_error
from quiesce.text import format_size
from quiesce.v1.node_pb2 import StateTransferStatus

# A round succeeds if the missing bytes shrink by more than this part of the bytes that it has sent.
_MIN_GAIN = 0.25
# A follower that receives less than this part of the rate uses up its credit.
_MIN_SPEED = 0.125
# The last round begins at the latest after a slowed transfer has sent the store this many times.
_MAX_SLOWED_STORES = 4
# A follower that has got this many stores with slowed writes, within the period, cannot keep up with the cluster.
_MAX_SLOWED_DELIVERIES, _DELIVERY_PERIOD_S = 3, 86_400.0
# Fewer failed attempts in a row are no obstacle.
_MAX_FAILURES = 3
_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Transfer:
    """The rounds and attempts of one follower, until it has caught up. Times are monotonic seconds."""

    # The write limit has an effect until then.
    credit_ends_at_s: float
    last_active_at_s: float = 0.0
    # The current round: its checkpoint, its size, what the follower lacked at its start, and what was sent since.
    checkpoint_id: str = ""
    round_started_at_s: float = 0.0
    store_bytes: int = 0
    missing_bytes: int = 0
    sent_bytes: int = 0
    is_last_round: bool = False
    # Whether the previous round has succeeded.
    has_gained: bool = True
    # Bytes of writes per second, and the bytes that were sent since there is such a limit.
    write_limit: float = math.inf
    slowed_bytes: int = 0
    # The failed attempts since the last data was sent.
    failures: int = 0
    last_error: str = ""
    # After the installation: the follower has caught up when it has this entry.
    catch_up_index: float = math.inf
    # Not empty: why this transfer no longer slows writes.
    fault: str = ""

    def get_effective_limit(self, now_s: float) -> float:
        """Return the write limit, or infinity if the follower is faulty or has no credit."""
        return self.write_limit if now_s < self.credit_ends_at_s and not self.fault else math.inf


class StateTransferPacer:
    """Follows the state transfers of a leader. Used on the event loop.

    Args:
        get_match_index: returns the last entry that a follower has acknowledged.
    """

    def __init__(self, options: ConsensusOptions, get_match_index: Callable[[int], int]) -> None:
        self._options = options
        self._get_match_index = get_match_index
        self._min_speed = min(options.checkpoint_rate or math.inf, DEFAULT_CHECKPOINT_RATE) * _MIN_SPEED
        # The largest credit, and the largest debt.
        self._max_credit_s = options.checkpoint_stall_s
        self._transfers: dict[int, _Transfer] = {}
        # When each follower has got its latest stores with slowed writes.
        self._slowed_deliveries: dict[int, list[float]] = {}

    # --- events

    def begin_attempt(self, peer: int, checkpoint_id: str, *, store_bytes: int, missing_bytes: int) -> None:
        """Record that a follower has accepted the offer of a checkpoint, and lacks `missing_bytes` of it."""
        self._forget_ended_transfers()
        transfer, now_s = self._touch_transfer(peer)
        transfer.store_bytes, transfer.catch_up_index = store_bytes, math.inf
        if transfer.checkpoint_id != checkpoint_id:
            if transfer.checkpoint_id:
                self._end_round(peer, transfer, missing_bytes, now_s)
            transfer.checkpoint_id, transfer.round_started_at_s = checkpoint_id, now_s
            transfer.missing_bytes, transfer.sent_bytes = missing_bytes, 0
        deliveries = sum(now_s - at_s < _DELIVERY_PERIOD_S for at_s in self._slowed_deliveries.get(peer, ()))
        if transfer.write_limit < math.inf and deliveries >= _MAX_SLOWED_DELIVERIES:
            _give_up(peer, transfer, f"it has got the store {deliveries} times with slowed writes, and needs it again")

    def record_sent(self, peer: int, size_bytes: int) -> None:
        """Record that a chunk was sent."""
        transfer, now_s = self._touch_transfer(peer)
        ends_at_s = max(transfer.credit_ends_at_s, now_s - self._max_credit_s) + size_bytes / self._min_speed
        transfer.credit_ends_at_s = min(ends_at_s, now_s + self._max_credit_s)
        transfer.sent_bytes += size_bytes
        if size_bytes:
            transfer.failures = 0
        if transfer.write_limit < math.inf:
            transfer.slowed_bytes += size_bytes
        if transfer.sent_bytes > 2 * transfer.store_bytes:
            _give_up(peer, transfer, "it loses files that it has received")

    def begin_installation(self, peer: int) -> None:
        """Record that a follower has got all files. `end_installation` must follow."""
        transfer, now_s = self._touch_transfer(peer)
        transfer.credit_ends_at_s = now_s + self._options.checkpoint_install_s
        if transfer.get_effective_limit(now_s) < math.inf:
            earlier = self._slowed_deliveries.get(peer, [])
            self._slowed_deliveries[peer] = [*earlier, now_s][-_MAX_SLOWED_DELIVERIES:]

    def end_installation(self, peer: int) -> None:
        """Record that the leader no longer waits for the installation, whatever the result is."""
        transfer, now_s = self._touch_transfer(peer)
        transfer.credit_ends_at_s = min(transfer.credit_ends_at_s, now_s + self._max_credit_s)

    def record_installed(self, peer: int, last_index: int) -> None:
        """Record a successful installation. The transfer ends when the follower has the log up to `last_index`."""
        transfer, _ = self._touch_transfer(peer)
        transfer.catch_up_index, transfer.failures = last_index, 0

    def record_failure(self, peer: int, error: Exception) -> None:
        """Record that an attempt has failed."""
        transfer, _ = self._touch_transfer(peer)
        transfer.failures, transfer.last_error = transfer.failures + 1, str(error).rstrip(".")
        if is_error(error, reasons.disk_full):
            # Fewer writes do not help. The next attempt has a new checkpoint, but that is no failed round.
            transfer.checkpoint_id, transfer.write_limit = "", math.inf

    def clear(self) -> None:
        """Forget all followers, because this node is not the leader."""
        self._transfers.clear()
        self._slowed_deliveries.clear()

    # --- results

    def get_write_limit(self) -> float:
        """Return the bytes of writes that the leader accepts in a second. Infinity: no transfer needs a limit."""
        if not self._transfers:
            return math.inf
        self._forget_ended_transfers()
        now_s = self._options.monotonic()
        return min((transfer.get_effective_limit(now_s) for transfer in self._transfers.values()), default=math.inf)

    def list_transfers(self) -> list[StateTransferStatus]:
        """Return the running transfers."""
        self._forget_ended_transfers()
        now_s = self._options.monotonic()
        return [
            StateTransferStatus(
                node_id=peer,
                write_limit=0 if math.isinf(limit := transfer.get_effective_limit(now_s)) else math.ceil(limit),
                obstacle=self._describe_obstacle(transfer, now_s),
            )
            for peer, transfer in self._transfers.items()
            # An attempt may wait for its timeout.
            if now_s < transfer.credit_ends_at_s
            or (transfer.catch_up_index == math.inf and now_s - transfer.last_active_at_s < 2 * self._max_credit_s)
        ]

    def _describe_obstacle(self, transfer: _Transfer, now_s: float) -> str:
        if transfer.failures >= _MAX_FAILURES:
            return f"each attempt fails: {transfer.last_error}"
        if not transfer.fault and not transfer.has_gained and now_s >= transfer.credit_ends_at_s:
            return f"it receives less than {format_size(self._min_speed)} per second, and the writes are faster"
        return transfer.fault

    def _end_round(self, peer: int, transfer: _Transfer, missing_bytes: int, now_s: float) -> None:
        """Set the write limit for the next round, at whose start `missing_bytes` are missing."""
        transfer.has_gained = transfer.missing_bytes - missing_bytes > transfer.sent_bytes * _MIN_GAIN
        if transfer.is_last_round:
            _give_up(peer, transfer, "it has not caught up at the lowest rate of writes")
        if transfer.fault:
            return
        log_bytes = self._options.checkpoint_hold_bytes
        # At this rate, the log lasts until the slowest follower with credit has received and installed everything.
        lowest_limit = log_bytes / (missing_bytes / self._min_speed + self._max_credit_s)
        if transfer.slowed_bytes >= _MAX_SLOWED_STORES * transfer.store_bytes:
            limit = lowest_limit
        elif not transfer.has_gained and now_s < transfer.credit_ends_at_s:
            # The log has grown by `log_bytes` in the round, unless the round has ended for another reason.
            write_rate = log_bytes / max(now_s - transfer.round_started_at_s, self._options.tick_ms / 1000)
            limit = max(min(transfer.write_limit, write_rate) / 2, lowest_limit)
        else:
            return
        transfer.write_limit, transfer.is_last_round = limit, limit == lowest_limit
        _log.warning(
            "writes are slowed until a state transfer ends: raise checkpoint_rate or log_retention",
            to=peer,
            bytes_per_s=round(limit),
            missing=missing_bytes,
        )

    def _touch_transfer(self, peer: int) -> tuple[_Transfer, float]:
        """Mark the transfer of a follower as active, or begin one. Return it, and the time."""
        now_s = self._options.monotonic()
        transfer = self._transfers.get(peer) or self._transfers.setdefault(peer, _Transfer(now_s + self._max_credit_s))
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
    """End the write limit of a transfer for good. Its rounds continue."""
    if not transfer.fault:
        transfer.fault = fault
        _log.warning("a state transfer may never end: check the disk and the network of the node", to=peer, cause=fault)
