"""Chooses the node for each call: the leader where it is required, and otherwise a serving node, round-robin.

`Router` is a state machine without I/O. `calls.py` feeds it events through `handle_event`, and asks `choose_node` where
to send the next attempt. It tracks the members, the last reported leader, and the nodes that are "blocked" because they
failed or are not serving. The caller passes in all times, in seconds on a monotonic clock.

A route is an address at which the client can call a node. It is either the address that a member advertises, or a
configured address that matches no member, which is called a tunnel here: a forwarded port, a load balancer or a DNS
alias. A route gets calls only after it is confirmed, which means that a node of this cluster has answered there. From
another network, an advertised address may lead nowhere, or to an unrelated server.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from enum import Enum
from random import Random

# How long a failed or drained node is avoided, unless a probe finds it serving earlier. Each failed probe restarts the
# period, so it only expires if no probes are running.
BLOCK_S = 15.0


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
    # The ids of the members that serve no clients.
    backup_replicas: frozenset[int] = frozenset()


@dataclass(frozen=True, slots=True)
class DrainReported:
    """A node reported which node is drained (0 if none) as of a log index."""

    node_id: int
    log_index: int


@dataclass(frozen=True, slots=True)
class NodeResponded:
    """A node responded, possibly with an error that was caused by the request itself."""

    address: str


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
class _Route:
    is_confirmed: bool = False
    # The node that answered last, or 0 if unknown. It is only a hint, because a load balancer can choose another node.
    node_id: int = 0
    failed_until: float = 0.0
    not_serving_until: float = 0.0
    # A response does not end this period, because behind a proxy it may come from another node than the failure did.
    keeps_routing_key_until: float = 0.0

    def get_blocked_until(self, target: RoutingTarget) -> float:
        # A drained node may briefly remain the leader, and accepts writes for as long as it does.
        return max(self.failed_until, self.not_serving_until) if target is RoutingTarget.SERVING else self.failed_until


@dataclass(slots=True)
class Router:
    """Chooses nodes for calls. `seeds` are the configured addresses."""

    seeds: Sequence[str]
    random: Random
    # The route to the leader. Empty if the leader is unknown or has no route, in which case other nodes forward to it.
    leader: str = ""
    # Set when a node reports a leader that is not a known member, which means that the member list needs a refresh.
    members_stale: bool = False
    _leader_id: int = 0
    # Ids are never reused, so this set only grows. A report that is missing any of these ids is outdated.
    _removed_ids: frozenset[int] = frozenset()
    _addresses: dict[int, str] = field(default_factory=dict)
    _backup_replica_ids: frozenset[int] = frozenset()
    # Every seed and every advertised address.
    _routes: dict[str, _Route] = field(default_factory=dict)
    # The advertised addresses that are confirmed, each with the id of its node.
    _direct: dict[str, int] = field(default_factory=dict)
    # The confirmed routes that normally get calls, each with the id of its node, or 0 if that is unknown.
    _preferred: dict[str, int] = field(default_factory=dict)
    # The confirmed tunnels that get calls only while all preferred routes are blocked.
    _spare: list[str] = field(default_factory=list)
    _round_robin_index: int = 0
    # The latest drain report. Like a failure, it expires after BLOCK_S seconds unless it is repeated.
    _drain: DrainReported = _NO_DRAIN
    _drain_until: float = 0.0

    def __post_init__(self) -> None:
        self.forget_members()
        # Clients that start together should not all begin with the same node.
        self._round_robin_index = self.random.randrange(len(self.seeds))

    @property
    def members(self) -> dict[int, str]:
        """The advertised addresses of the members by node id; empty until the members are known."""
        return dict(self._addresses)

    @property
    def addresses(self) -> list[str]:
        """The routes that normally get calls. These are the seeds until a route is confirmed."""
        return list(self._preferred)

    def list_routes(self, node_id: int, now_s: float) -> list[str]:
        """Return the confirmed routes for a call about one node: its own first, then those of nodes that can relay."""
        node_ids = self._preferred | self._direct

        def rank_route(address: str) -> tuple[bool, bool]:
            return node_ids.get(address) != node_id, self._routes[address].failed_until > now_s

        return sorted([*node_ids, *self._spare], key=rank_route)

    def list_unknown_routes(self) -> list[str]:
        """Return the addresses to probe in order to find a route to every member."""
        unconfirmed = [address for address in self._addresses.values() if not self._routes[address].is_confirmed]
        if not unconfirmed:
            return []
        return [*unconfirmed, *(address for address in self.list_tunnels() if not self._routes[address].node_id)]

    def list_tunnels(self) -> list[str]:
        """Return the seeds that match no member. They lead to a member by another address, or to another cluster."""
        return [address for address in self.seeds if self._addresses and address not in self._addresses.values()]

    def may_be_load_balancer(self, address: str) -> bool:
        """Return whether a new connection to an address might reach another node."""
        # A load balancer on the client's 127.0.0.1 can have the very address that a node advertises.
        route_count = len(self._preferred | self._direct)
        return address in self.list_tunnels() or (address in self.seeds and route_count < len(self._addresses))

    def may_spread_calls(self, address: str, now_s: float) -> bool:
        """Return whether to try new routing keys at an address. After a failure, they may lead to the failed node."""
        return self.may_be_load_balancer(address) and self._routes[address].keeps_routing_key_until <= now_s

    def list_blocked_nodes(self, now_s: float) -> list[str]:
        """Return the routes that would get calls, but are currently avoided."""
        usable = self._list_unblocked(self._preferred, RoutingTarget.SERVING, now_s)
        needed = list(self._preferred) if usable else [*self._preferred, *self._spare]
        return [address for address in needed if self._routes[address].get_blocked_until(RoutingTarget.SERVING) > now_s]

    def _list_unblocked(self, addresses: Iterable[str], target: RoutingTarget, now_s: float) -> list[str]:
        return [address for address in addresses if self._routes[address].get_blocked_until(target) <= now_s]

    def confirm_route(self, address: str, node_id: int = 0) -> None:
        """Record that a node of this cluster has answered at an address. `node_id` is 0 if it did not name itself."""
        if route := self._routes.get(address):
            route.is_confirmed = True
            route.node_id = node_id or route.node_id
            self._select_routes()

    def handle_event(self, event: RoutingEvent, now_s: float) -> None:
        """Update the members, the leader or a node's health from an event. Outdated reports are ignored.

        A node that failed, is not serving, or is drained for a backup is avoided for BLOCK_S. Any response, even
        "not serving", proves that the node is reachable, so it clears `failed_until`.
        """
        match event:
            case MembersReported(members, leader_id, removed, backup_replicas):
                # The set of removed node ids only grows, so a report that is not a superset is outdated.
                if removed >= self._removed_ids:
                    self._removed_ids = removed
                    self._backup_replica_ids = backup_replicas
                    self._update_members(members, leader_id)
            case DrainReported() if event.log_index >= self._drain.log_index:
                self._drain = event
                self._drain_until = now_s + BLOCK_S
            case NodeResponded(address):
                if route := self._routes.get(address):
                    route.failed_until = 0.0
            case NodeFailed(address):
                if route := self._routes.get(address):
                    route.failed_until = now_s + BLOCK_S
                    route.keeps_routing_key_until = now_s + BLOCK_S
                if self.leader == address:
                    self._set_leader(0)
            case NodeNotLeading(address, leader):
                self._follow_leader_hint(address, leader)
            case NodeNotServing(address):
                self._block_reads(address, now_s)
            case NodeLeaderless(address):
                self._follow_leader_hint(address, "")
                self._block_reads(address, now_s)

    def _block_reads(self, address: str, now_s: float) -> None:
        if route := self._routes.get(address):
            route.failed_until = 0.0
            route.not_serving_until = now_s + BLOCK_S
            route.keeps_routing_key_until = now_s + BLOCK_S

    def forget_members(self) -> None:
        """Reset to the seeds when switching clusters, because node ids and log indexes are specific to one cluster."""
        self._leader_id = 0
        self._routes = {address: _Route() for address in self.seeds}
        self._addresses = {}
        self._removed_ids = frozenset()
        self._drain = _NO_DRAIN
        self._select_routes()

    def mark_serving(self, address: str) -> None:
        """Unblock a node after a probe found that it is serving."""
        if route := self._routes.get(address):
            route.failed_until = 0.0
            route.not_serving_until = 0.0

    def choose_node(self, target: RoutingTarget, now_s: float, tried: Collection[str] = ()) -> str | None:
        """Return the address of the next node to try, or None if all suitable nodes are in `tried`.

        A leader call goes to the known leader unless it recently failed. Everything else is distributed round-robin
        over the nodes that are neither drained for a backup nor blocked. A node is blocked for a short time after it
        fails or reports that it is not serving.

        The leader gets its share of the reads during a drain too. Sparing it gained about 1 ms at a low load, but made
        the p99 of both reads and writes worse at a high load.
        """
        leader = self._routes.get(self.leader)
        if target is RoutingTarget.LEADER and leader is not None and leader.failed_until <= now_s:
            return self.leader if self.leader not in tried else None

        candidates = self._list_unblocked(self._preferred, target, now_s)
        if now_s < self._drain_until and len(candidates) > 1:
            # Skip the drained node unless it is the only candidate. It still serves calls during a backup.
            drained = self._find_route(self._drain.node_id)
            candidates = [address for address in candidates if address != drained]
        if not candidates:
            candidates = self._list_unblocked(self._spare, target, now_s)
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
            route = self._routes[address]
            return address in tried, route.failed_until > now_s, route.get_blocked_until(target)

        return min([*self._preferred, *self._spare], key=rank_node)

    def _update_members(self, members: Iterable[tuple[int, str]], leader_id: int) -> None:
        addresses = {node_id: address for node_id, address in members if address}
        if addresses:
            self._addresses = addresses
            known_addresses = [*addresses.values(), *self.seeds]
            self._routes = {address: self._routes.get(address) or _Route() for address in known_addresses}
            for route in self._routes.values():
                # The successor of a replaced node takes over its address.
                if route.node_id not in addresses:
                    route.node_id = 0
            self.members_stale = False
        self._leader_id = leader_id
        self._select_routes()

    def _select_routes(self) -> None:
        """Prefer the advertised addresses, and add the tunnels that may lead to a member without a direct route.

        A backup replica gets only the calls that name it, unless the client has no route to any other node.
        """
        self._direct = {
            address: self._routes[address].node_id or node_id
            for node_id, address in self._addresses.items()
            if self._routes[address].is_confirmed
        }
        self._preferred = {
            address: node_id for address, node_id in self._direct.items() if node_id not in self._backup_replica_ids
        }
        # The members for which no tunnel is needed.
        covered_ids = {*self._direct.values(), *self._backup_replica_ids}
        self._spare = []
        for address in self.list_tunnels():
            route = self._routes[address]
            if not route.is_confirmed:
                continue
            if route.node_id in covered_ids or covered_ids.issuperset(self._addresses):
                self._spare.append(address)
            else:
                self._preferred[address] = route.node_id
        if not self._preferred:
            self._preferred = dict.fromkeys(self.seeds, 0)
        self._set_leader(self._leader_id)

    def _find_route(self, node_id: int) -> str:
        """Return the preferred route to a node, or an empty string if there is none."""
        if not node_id:
            return ""
        return next((address for address, route_id in self._preferred.items() if route_id == node_id), "")

    def _set_leader(self, node_id: int) -> None:
        self._leader_id = node_id
        self.leader = self._find_route(node_id)

    def _follow_leader_hint(self, address: str, leader_hint: str) -> None:
        leader_id = next((node_id for node_id, known in self._addresses.items() if known == leader_hint), 0)
        if leader_id and self._find_route(leader_id) != address:
            self._set_leader(leader_id)
            return
        if leader_hint and not leader_id:
            # The reported leader may be a new member, which only a fresh member list can confirm.
            self.members_stale = True
        if self.leader == address:
            self._set_leader(0)
