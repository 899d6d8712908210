"""The peers of a node according to its applied membership, and the departure of a removed node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from quiesce.internal.v1.peer_pb2 import Membership
from quiesce_node.raft.peers import PeerClocks

if TYPE_CHECKING:
    from tests.robustness.simulation.node import SimulatedNode

# Times in ticks: how long messages to a removed node are still sent, how long that node waits for the refusals of the
# others, and how often it asks for them.
_PARTING = 100
_PATIENCE = 1000
_PROBE = 10


class SimulatedPeers:
    """Does the work of the daemon's `SimulatedPeers` and `RemovalWatcher`, without streams."""

    def __init__(self, node: SimulatedNode, members: Sequence[int]) -> None:
        self._node = node
        self._members = set(members)
        self.voters = set(members)
        self.removed: set[int] = set()
        self._parted: dict[int, int] = {}
        self._strangers: set[int] = set()
        self._clocks = PeerClocks(node.clock.monotonic)
        self._departing_for = -1
        self._refused_by: set[int] = set()

    def update_membership(self, membership: Membership) -> None:
        """Adopt a membership that has been applied."""
        now = self._node.world.scheduler.now
        for node in membership.removed:
            self._parted.setdefault(node, now + _PARTING * self._node.world.plan.tick_us)
        self.removed = set(membership.removed)
        self._members = {node.node_id for node in membership.nodes}
        self.voters = {node.node_id for node in membership.nodes if not node.learner}
        self._node.known_members = sorted(self._members)
        if self._node.id in self.removed:
            self._depart()

    def reaches(self, node: int) -> bool:
        """Return whether this node can send to another node."""
        if node in self._parted:
            return self._node.world.scheduler.now < self._parted[node]
        return node in self._members or node in self._strangers

    def admits(self, sender: int, clock_ms: int) -> bool:
        """Record the sender of a message and its clock. Return False if the sender was removed."""
        if sender in self.removed:
            return False
        if sender in self.voters:
            self._clocks.record_peer_time(sender, clock_ms)
        self._strangers.add(sender)
        return True

    def get_quorum_time_ms(self) -> int:
        """Return the latest time that the clocks of a majority of voters have reached."""
        return self._clocks.get_quorum_time_ms(self.voters, self._node.id, self._node.clock.wall_ms())

    # --- departure

    def record_refusal(self, node: int) -> None:
        """Record that a node refuses messages because this node was removed."""
        if self._node.up:
            self._refused_by.add(node)
            self._depart()

    def _depart(self) -> None:
        self._departing_for = max(0, self._departing_for)

    def tick(self) -> None:
        """Check whether a removed node can leave."""
        if self._departing_for < 0:
            return
        node = self._node
        others = self.voters - {self._node.id}
        self._departing_for += 1
        if 2 * len(self._refused_by & others) > len(others) or self._departing_for > _PATIENCE:
            node.leave()
        elif self._departing_for % _PROBE == 0:
            self.probe()

    def probe(self) -> None:
        """Send an empty batch to each peer. A peer that knows about the removal answers with a refusal."""
        node = self._node
        world = self._node.world
        for other in sorted((self._members | self._strangers) - {node.id}):
            if not self.reaches(other):
                continue
            peer = world.nodes[other]

            def arrive(peer: SimulatedNode = peer) -> None:
                if peer.up:
                    peer.effects.receive_messages(node.id, [], 0)

            world.network.send(node.id, other, world.scheduler.now, arrive, lambda: None)
