"""Chooses the node for each call. A pure core: `handle_event` receives events, and `choose_node` returns a node.

It stores the members, the last reported leader, and which nodes failed or are drained. Times are seconds of a monotonic
clock, passed in by the caller.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random

# A node that failed or is drained is avoided for this time, unless a probe finds earlier that it serves. Each failed
# probe starts the time again, so the limit matters only if no probe runs.
BLOCK_S = 15.0


class RoutingTarget(Enum):
    """The nodes that may answer a call."""

    # Any node that serves.
    SERVING = "serving"
    LEADER = "leader"


# --- events


@dataclass(frozen=True, slots=True)
class MembersReported:
    """A node reported the members with their ids, the leader's id (0: unknown), and the ids of removed nodes."""

    members: tuple[tuple[int, str], ...]
    leader_id: int
    removed: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class DrainReported:
    """A node reported which node is drained (0: none) at a log index."""

    node_id: int
    log_index: int


@dataclass(frozen=True, slots=True)
class NodeResponded:
    """A node answered. The answer may be an error that the request itself caused."""

    address: str


@dataclass(frozen=True, slots=True)
class NodeFailed:
    """A node was not reachable, or did not answer in time."""

    address: str


@dataclass(frozen=True, slots=True)
class NodeNotLeading:
    """A node refused because it is not the leader. `leader` is the address that it names as leader, or ""."""

    address: str
    leader: str


@dataclass(frozen=True, slots=True)
class NodeNotServing:
    """A node refused because it is drained, or waits for a restore."""

    address: str


RoutingEvent = MembersReported | DrainReported | NodeResponded | NodeFailed | NodeNotLeading | NodeNotServing
_NO_DRAIN = DrainReported(0, 0)


@dataclass(slots=True)
class _NodeHealth:
    failed_until: float = 0.0
    not_serving_until: float = 0.0

    def get_blocked_until(self, target: RoutingTarget) -> float:
        # A drained node may still be the leader for a moment. Until then it accepts writes.
        return max(self.failed_until, self.not_serving_until) if target is RoutingTarget.SERVING else self.failed_until


@dataclass(slots=True)
class Router:
    """Chooses nodes for calls."""

    seeds: Sequence[str]
    random: Random
    leader: str = ""
    # A node has named a leader that is not among the known members, so the members should be requested again.
    members_stale: bool = False
    # Ids are never reused, so this set only grows. An answer with fewer removed ids is outdated.
    _removed_ids: frozenset[int] = frozenset()
    _peers: dict[str, _NodeHealth] = field(default_factory=dict)
    _addresses: dict[int, str] = field(default_factory=dict)
    _round_robin_index: int = 0
    # The latest report. Like a failure, it counts for BLOCK_S seconds unless it is repeated.
    _drain: DrainReported = _NO_DRAIN
    _drain_until: float = 0.0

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
        """Return the nodes that are avoided at the moment."""
        return [
            address for address, peer in self._peers.items() if peer.get_blocked_until(RoutingTarget.SERVING) > now_s
        ]

    def handle_event(self, event: RoutingEvent, now_s: float) -> None:
        """Process an event."""
        match event:
            case MembersReported(members, leader_id, removed):
                if removed >= self._removed_ids:
                    self._removed_ids = removed
                    self._update_members(members, leader_id)
            case DrainReported() if event.log_index >= self._drain.log_index:
                self._drain = event
                self._drain_until = now_s + BLOCK_S
            case NodeResponded(address):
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
                if peer := self._peers.get(address):
                    peer.failed_until = 0.0
                    peer.not_serving_until = now_s + BLOCK_S

    def forget_members(self) -> None:
        """Start again with the seeds, because the node ids and log indexes of one cluster mean nothing in another."""
        self.leader = ""
        self._peers = {address: _NodeHealth() for address in self.seeds}
        self._addresses = {}
        self._removed_ids = frozenset()
        self._drain = _NO_DRAIN

    def mark_serving(self, address: str) -> None:
        """Record that a probe found that a node serves."""
        if address in self._peers:
            self._peers[address] = _NodeHealth()

    def choose_node(self, target: RoutingTarget, now_s: float, tried: Collection[str] = ()) -> str | None:
        """Return the address of the next node to ask, or None if all suitable nodes are in `tried`."""
        leader = self._peers.get(self.leader)
        if target is RoutingTarget.LEADER and leader is not None and leader.failed_until <= now_s:
            return self.leader if self.leader not in tried else None
        candidates = [address for address, peer in self._peers.items() if peer.get_blocked_until(target) <= now_s]
        if now_s < self._drain_until and len(candidates) > 1:
            # The drained node stays a candidate if it is the last one, because it answers during a backup.
            drained = self._addresses.get(self._drain.node_id)
            candidates = [address for address in candidates if address != drained]
        if not candidates:
            # No node is known to serve. Try the node that failed the longest time ago, because it may have recovered.
            candidates = [
                min(self._peers, key=lambda address: (address in tried, self._peers[address].get_blocked_until(target)))
            ]
        untried = [address for address in candidates if address not in tried]
        if not untried:
            return None
        self._round_robin_index += 1
        return untried[self._round_robin_index % len(untried)]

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
        # The named leader may be a new member. Only an answer to `Members` confirms that.
        self.members_stale = self.members_stale or bool(leader_hint)
        if self.leader == address:
            self.leader = ""
