"""Operators who add, promote and remove nodes one by one while faults happen."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING

from quiesce.errors import QuiesceError
from quiesce.internal.v1.peer_pb2 import Membership, MembershipChange
from quiesce.v1.node_pb2 import NODE_ROLE_LEADER
from quiesce_node.membership.checks import check_learner_caught_up, check_majority_reachable
from quiesce_node.raft import PeerProgress
from quiesce_node.state import membership
from tests.robustness.simulation.violation import require

if TYPE_CHECKING:
    from tests.robustness.simulation.effects import Answer
    from tests.robustness.simulation.node import SimulatedNode
    from tests.robustness.simulation.simulator import Simulator

# Maximum number of node ids in a run, including removed nodes.
_MAX_IDS = 9
_MAX_MEMBERS = 6


def address(node: int) -> str:
    """Return the address of a node."""
    return f"node{node}:7101"


def initial_members(ids: list[int]) -> Membership:
    """Return the initial membership, which the first leader proposes."""
    return Membership(nodes=[Membership.Node(node_id=node, address=address(node)) for node in ids])


class Operators:
    """Requests membership changes from a leader, after the same checks as in the daemon."""

    def __init__(self, world: Simulator) -> None:
        self._world = world
        self._rng = random.Random(f"{world.plan.seed} operators")
        self._next_id = world.plan.nodes + 1

    def begin(self) -> None:
        """Add the learners of the plan, and request changes of the membership at random intervals."""
        self._add_learners()
        self._plan_change()

    def _add_learners(self) -> None:
        plan = self._world.plan
        if not self._world.healed and len(self._world.nodes) < plan.nodes + plan.learners:
            self._request(self._choose_addition)
            self._world.scheduler.after(5 * plan.tick_us, self._add_learners)

    def _plan_change(self) -> None:
        every = self._world.plan.members_us
        if every:
            self._world.scheduler.after(self._rng.randint(1, 2 * every), self._once)

    def _once(self) -> None:
        if not self._world.healed:
            self._plan_change()
            self._request(self._choose)

    def _request(self, choose: Callable[[Membership], MembershipChange | None]) -> None:
        leaders = [node for node in self._world.nodes.values() if node.up and node.replica.status.role == 3]
        held = self._world.applied.membership
        if not leaders or held is None:
            return
        change = choose(held)
        leader = self._rng.choice(leaders)
        if change is None:
            return
        try:
            self._check(leader, change)
        except QuiesceError as error:
            self._world.trace(leader.id, f"refuses {str(change).split()}: {error}")
            return
        self._world.trace(leader.id, f"is asked for {str(change).split()}")
        expected = membership.apply_change(leader.state.membership, change)
        leader.effects.change_membership(change, lambda answer: self._answered(answer, expected))

    def _answered(self, answer: Answer, expected: Membership) -> None:
        if not isinstance(answer, QuiesceError) and answer.HasField("membership"):
            self._world.counts["membership changes"] += 1
            # Otherwise the check was about other members, and the cluster may have lost its majority.
            require(answer.membership == expected, f"the members changed after the check: {answer.membership}")

    def _choose(self, held: Membership) -> MembershipChange | None:
        members = [node.node_id for node in held.nodes]
        learners = membership.list_learner_ids(held)
        kind = self._rng.choice(("add", "promote", "promote", "remove"))
        if kind == "promote" and learners:
            return MembershipChange(promote=self._rng.choice(learners))
        if kind == "remove" and len(members) > 1 and self._world.repairs.victim is None:
            return MembershipChange(remove=self._rng.choice(members))
        return self._choose_addition(held)

    def _choose_addition(self, held: Membership) -> MembershipChange | None:
        members = [node.node_id for node in held.nodes]
        if len(members) < _MAX_MEMBERS and self._next_id <= _MAX_IDS:
            if self._next_id in members:
                self._next_id += 1
            return MembershipChange(add=Membership.Node(node_id=self._next_id, address=address(self._next_id)))
        return None

    def _check(self, leader: SimulatedNode, change: MembershipChange) -> None:
        """Make the checks of the daemon's leader before a proposal.

        Raises:
            QuiesceError: the leader refuses the change.
        """
        held = leader.state.membership
        after = membership.list_voter_ids(membership.apply_change(held, change))
        status = leader.replica.build_status(removed=leader.peers.removed)
        seen = dict(status.peers)
        seen[leader.id] = PeerProgress(status.last_index, active=status.role == NODE_ROLE_LEADER)
        kind = change.WhichOneof("change")
        if kind == "promote":
            check_learner_caught_up(change.promote, seen.get(change.promote), status.last_index)
            check_majority_reachable(after, seen)
        elif kind == "remove":
            if change.remove in membership.list_voter_ids(held or Membership()):
                check_majority_reachable(after, seen)
            if change.remove == leader.id:
                others = [node for node in after if node in seen and seen[node].active]
                if others:
                    leader.post(lambda: leader.replica.core.transfer_leader(others[0]))
                raise QuiesceError(detail="it hands leadership on first")
