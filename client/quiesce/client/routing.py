"""Chooses the node for each call: the leader where it is required, and otherwise a serving node, round-robin.

`Router` is a state machine without I/O. `calls.py` feeds it events through `handle_event`, and asks `choose_node` where
to send the next attempt. It tracks the members, the last reported leader, and the nodes that are "blocked" because they
failed or are not serving. The caller passes in all times, in seconds on a monotonic clock.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random

# How long a failed or drained node is avoided, unless a probe finds it serving earlier. Each failed probe restarts the
# period, so it only expires if no probes are running.
BLOCK_S = 15.0
# During a drain, reads spare the leader while the followers keep up. A client uses all serving nodes for `_BUSY_S` if:
# * it has `_MAX_READS_IN_FLIGHT` reads waiting on average, because their latency then limits its throughput. The
#   average covers `_READ_WINDOW_S`, which is long enough that the random bursts of a light load do not count;
# * or one read takes `_QUEUED_READ_S`, because other clients have then probably overloaded the follower.
_READ_WINDOW_S = 0.5
_MAX_READS_IN_FLIGHT = 0.5
_QUEUED_READ_S = 0.05
_BUSY_S = 2.0


class RoutingTarget(Enum):
    """Which nodes can handle a call."""

    # Any node that is serving clients.
    SERVING = "serving"
    LEADER = "leader"


# --- events


@dataclass(frozen=True, slots=True)
class MembersReported:
    """A node reported the members as (id, address) pairs, the leader's id (0 if unknown), and the removed node ids."""

    members: tuple[tuple[int, str], ...]
    leader_id: int
    removed: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class DrainReported:
    """A node reported which node is drained (0 if none) as of a log index."""

    node_id: int
    log_index: int


@dataclass(frozen=True, slots=True)
class NodeResponded:
    """A node responded, possibly with an error that was caused by the request itself."""

    address: str
    # How long the caller waited, if the call was a read.
    read_s: float = 0.0


@dataclass(frozen=True, slots=True)
class NodeFailed:
    """A node was unreachable or timed out."""

    address: str


@dataclass(frozen=True, slots=True)
class NodeNotLeading:
    """A node rejected a call because it is not the leader. `leader` is the address that it redirected to, or ""."""

    address: str
    leader: str


@dataclass(frozen=True, slots=True)
class NodeNotServing:
    """A node is drained, is not ready, or is waiting for a restore."""

    address: str


@dataclass(frozen=True, slots=True)
class NodeLeaderless:
    """A node rejected a call because it knows no leader, so it can neither write nor answer a linearizable read."""

    address: str


RoutingEvent = (
    MembersReported | DrainReported | NodeResponded | NodeFailed | NodeNotLeading | NodeNotServing | NodeLeaderless
)
_NO_DRAIN = DrainReported(node_id=0, log_index=0)


@dataclass(slots=True)
class _NodeHealth:
    failed_until: float = 0.0
    not_serving_until: float = 0.0

    def get_blocked_until(self, target: RoutingTarget) -> float:
        # A drained node may briefly remain the leader, and accepts writes for as long as it does.
        return max(self.failed_until, self.not_serving_until) if target is RoutingTarget.SERVING else self.failed_until


@dataclass(slots=True)
class _ReadLoad:
    """Estimates the number of reads in flight from their durations, by Little's law."""

    in_flight: float = 0.0
    updated_s: float = 0.0
    busy_until: float = 0.0

    def add_read(self, duration_s: float, now_s: float) -> None:
        self.in_flight *= math.exp(-abs(now_s - self.updated_s) / _READ_WINDOW_S)
        self.in_flight += duration_s / _READ_WINDOW_S
        self.updated_s = now_s
        if self.in_flight >= _MAX_READS_IN_FLIGHT or duration_s >= _QUEUED_READ_S:
            self.busy_until = now_s + _BUSY_S


@dataclass(slots=True)
class Router:
    """Chooses nodes for calls. `seeds` are the configured addresses, which are used until the members are known."""

    seeds: Sequence[str]
    random: Random
    leader: str = ""
    # Set when a node reports a leader that is not a known member, which means that the member list needs a refresh.
    members_stale: bool = False
    # Ids are never reused, so this set only grows. A report that is missing any of these ids is outdated.
    _removed_ids: frozenset[int] = frozenset()
    _peers: dict[str, _NodeHealth] = field(default_factory=dict)
    _addresses: dict[int, str] = field(default_factory=dict)
    _round_robin_index: int = 0
    # The latest drain report. Like a failure, it expires after BLOCK_S seconds unless it is repeated.
    _drain: DrainReported = _NO_DRAIN
    _drain_until: float = 0.0
    _read_load: _ReadLoad = field(default_factory=_ReadLoad)

    def __post_init__(self) -> None:
        self._peers = {address: _NodeHealth() for address in self.seeds}
        # Clients that start together should not all begin with the same node.
        self._round_robin_index = self.random.randrange(len(self.seeds))

    @property
    def members(self) -> dict[int, str]:
        """The addresses of the members by node id; empty until the members are known."""
        return dict(self._addresses)

    @property
    def addresses(self) -> list[str]:
        """All addresses that can be called: the members, or the seeds until the members are known."""
        return list(self._peers)

    def list_blocked_nodes(self, now_s: float) -> list[str]:
        """Return the addresses of the nodes that are currently avoided."""
        return [
            address for address, peer in self._peers.items() if peer.get_blocked_until(RoutingTarget.SERVING) > now_s
        ]

    def handle_event(self, event: RoutingEvent, now_s: float) -> None:
        """Update the members, the leader or a node's health from an event. Outdated reports are ignored.

        A node that failed, is not serving, or is drained for a backup is avoided for BLOCK_S. Any response, even
        "not serving", proves that the node is reachable, so it clears `failed_until`.
        """
        match event:
            case MembersReported(members, leader_id, removed):
                # The set of removed node ids only grows, so a report that is not a superset is outdated.
                if removed >= self._removed_ids:
                    self._removed_ids = removed
                    self._update_members(members, leader_id)
            case DrainReported() if event.log_index >= self._drain.log_index:
                self._drain = event
                self._drain_until = now_s + BLOCK_S
            case NodeResponded(address, read_s):
                self._read_load.add_read(read_s, now_s)
                if peer := self._peers.get(address):
                    peer.failed_until = 0.0
            case NodeFailed(address):
                if peer := self._peers.get(address):
                    peer.failed_until = now_s + BLOCK_S
                if self.leader == address:
                    self.leader = ""
            case NodeNotLeading(address, leader):
                self._follow_leader_hint(address, leader)
            case NodeNotServing(address):
                self._block_reads(address, now_s)
            case NodeLeaderless(address):
                self._follow_leader_hint(address, "")
                self._block_reads(address, now_s)

    def _block_reads(self, address: str, now_s: float) -> None:
        if peer := self._peers.get(address):
            peer.failed_until = 0.0
            peer.not_serving_until = now_s + BLOCK_S

    def forget_members(self) -> None:
        """Reset to the seeds when switching clusters, because node ids and log indexes are specific to one cluster."""
        self.leader = ""
        self._peers = {address: _NodeHealth() for address in self.seeds}
        self._addresses = {}
        self._removed_ids = frozenset()
        self._drain = _NO_DRAIN

    def mark_serving(self, address: str) -> None:
        """Unblock a node after a probe found that it is serving."""
        if address in self._peers:
            self._peers[address] = _NodeHealth()

    def choose_node(
        self, target: RoutingTarget, now_s: float, tried: Collection[str] = (), *, is_short_read: bool = False
    ) -> str | None:
        """Return the address of the next node to try, or None if all suitable nodes are in `tried`.

        A leader call goes to the known leader unless it recently failed. Everything else is distributed round-robin
        over the nodes that are neither drained for a backup nor blocked. A node is blocked for a short time after it
        fails or reports that it is not serving.

        A drain would raise the leader's share of the reads, and so slow down all writes. With `is_short_read`, a
        follower is therefore chosen during a drain, as long as the followers keep up.
        """
        leader = self._peers.get(self.leader)
        if target is RoutingTarget.LEADER and leader is not None and leader.failed_until <= now_s:
            return self.leader if self.leader not in tried else None

        candidates = [address for address, peer in self._peers.items() if peer.get_blocked_until(target) <= now_s]
        if now_s < self._drain_until and len(candidates) > 1:
            # Skip the drained node unless it is the only candidate. It still serves calls during a backup.
            drained = self._addresses.get(self._drain.node_id)
            candidates = [address for address in candidates if address != drained]
            spares_leader = drained and is_short_read and now_s >= self._read_load.busy_until
            if spares_leader and len(candidates) > 1:
                candidates = [address for address in candidates if address != self.leader]
        if not candidates:
            candidates = [self._choose_blocked_node(target, now_s, tried)]

        untried = [address for address in candidates if address not in tried]
        if not untried:
            return None
        self._round_robin_index += 1
        return untried[self._round_robin_index % len(untried)]

    def _choose_blocked_node(self, target: RoutingTarget, now_s: float, tried: Collection[str]) -> str:
        """Choose a node although all nodes are blocked, for example because the cluster has no quorum.

        A reachable node is preferred, because it can still answer stale reads. Among equals, the node that was blocked
        first is the most likely to have recovered.
        """

        def rank_node(address: str) -> tuple[bool, bool, float]:
            peer = self._peers[address]
            return address in tried, peer.failed_until > now_s, peer.get_blocked_until(target)

        return min(self._peers, key=rank_node)

    def _update_members(self, members: Iterable[tuple[int, str]], leader_id: int) -> None:
        addresses = {node_id: address for node_id, address in members if address}
        if addresses:
            self._addresses = addresses
            self._peers = {address: self._peers.get(address) or _NodeHealth() for address in addresses.values()}
            self.members_stale = False
        self.leader = self._addresses.get(leader_id, "")

    def _follow_leader_hint(self, address: str, leader_hint: str) -> None:
        if leader_hint != address and leader_hint in self._peers:
            self.leader = leader_hint
            return
        if leader_hint:
            # The reported leader may be a new member, which only a fresh member list can confirm.
            self.members_stale = True
        if self.leader == address:
            self.leader = ""
