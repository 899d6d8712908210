"""Which nodes can be removed: the check on the leader, while nodes, members and the leader change."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

from quiesce.errors import MembershipChangeRefused, NoLeader, NotLeader, UnknownNode
from quiesce.internal.v1.peer_pb2 import Command, Membership, MembershipChange, Outcome
from quiesce.v1.node_pb2 import AddNodeRequest, ClusterLevel, MemberList, ReplaceNodeRequest
from quiesce_core.snapshot.lineage import Lineage
from quiesce_node.membership.members import ClusterMembers
from quiesce_node.raft import ConsensusStatus, PeerProgress
from quiesce_node.state import membership
from tests.support.nodes.scripted_consensus import ScriptedConsensus
from tests.support.virtual_time import in_virtual_time

LEADER = 1


class FakeLeader(ScriptedConsensus):
    """Node 1 as the leader. `dead` nodes never respond, and `heard` returns the nodes that are temporarily silent."""

    def __init__(self, voters: int, *, dead: Iterable[int] = (), learners: Iterable[int] = ()) -> None:
        super().__init__(voters)
        nodes = [Membership.Node(node_id=node, address=f"h:{node}") for node in range(1, voters + 1)]
        nodes += [Membership.Node(node_id=node, address=f"h:{node}", learner=True) for node in learners]
        self.membership = Membership(nodes=nodes)
        self.level = ClusterLevel(level=1)
        self.dead = set(dead)
        # Learners that have never received anything.
        self.empty: set[int] = set()
        self.refuses = False
        self.heard: Callable[[], set[int]] = set
        # The tick at which the last message of a silent node arrives.
        self.last_contact_tick = 0
        self._start_s = asyncio.get_running_loop().time()
        stand_in: Any = self
        stand_in.peers.is_down = lambda node: node in self.dead
        self.members = ClusterMembers(
            lineage=Lineage("c", "shop"),
            backup_priority=0,
            nobackup=False,
            consensus=stand_in,
            state=stand_in,
            proposals=stand_in,
            leadership=self.leadership,
            explain_copy_refusal=lambda: "",
            record_growth=lambda *_: asyncio.sleep(0),
        )

    async def propose(self, command: Command, *, timeout_s: float) -> Outcome:
        await asyncio.sleep(0)
        if self.refuses and command.change_membership.HasField("add"):
            raise NoLeader
        self.membership = membership.apply_change(self.membership, command.change_membership)
        return Outcome(membership=self.membership)

    def get_status(self) -> ConsensusStatus:
        """A node that has just died still counts as active. Only the tick of its last message shows the death."""
        silent = self.dead | self.heard()
        tick = int((asyncio.get_running_loop().time() - self._start_s) * 100)
        self.progress = {
            node.node_id: PeerProgress(
                match=0 if node.node_id in self.empty else 9,
                active=True,
                learner=node.learner,
                last_contact_tick=min(self.last_contact_tick, tick) if node.node_id in silent else tick + 1,
            )
            for node in self.membership.nodes
        }
        return replace(super().get_status(), tick=tick)

    async def remove(self, node: int, *, force: bool = False) -> list[int]:
        answer = await self.members.remove(node, 2, force=force)
        return [member.node_id for member in answer.members]

    async def add_without_id(self, address: str) -> list[int]:
        answer = await self.members.add(AddNodeRequest(address=address), 2)
        return [member.node_id for member in answer.members]


@pytest.mark.parametrize(
    ("voters", "dead", "removed", "without_force", "with_force"),
    [
        # The last voter.
        (1, [], 1, False, False),
        # From two to one: the remaining node has no spare. If one is dead, there is no leader to ask.
        (2, [], 2, False, True),
        (3, [], 3, False, True),
        (3, [3], 3, True, True),
        (3, [3], 2, False, False),
        (4, [], 4, True, True),
        (4, [4], 4, True, True),
        # Two of three would answer.
        (4, [4], 3, False, True),
        (5, [], 5, True, True),
        (5, [5], 5, True, True),
        (5, [5], 4, False, True),
        # Three of four would answer. Then the second dead one can go as well.
        (5, [4, 5], 5, True, True),
        (5, [4, 5], 3, False, False),
    ],
)
@pytest.mark.parametrize("force", [False, True])
@in_virtual_time
async def test_voter_removal_depends_on_remaining_majority(
    voters: int, dead: list[int], removed: int, without_force: bool, with_force: bool, force: bool
) -> None:
    leader = FakeLeader(voters, dead=dead)
    if with_force if force else without_force:
        assert await leader.remove(removed, force=force) == [n for n in range(1, voters + 1) if n != removed]
        return
    with pytest.raises(MembershipChangeRefused):
        await leader.remove(removed, force=force)
    assert len(leader.membership.nodes) == voters


@in_virtual_time
async def test_a_new_member_has_its_address_at_once() -> None:
    """The Raft layer does not have the address yet. A joining node would exit if the member list omitted it."""
    found = FakeLeader(1, learners=[2]).members.build_member_list().members
    assert [(member.address, member.learner) for member in found] == [("h:1", False), ("h:2", True)]


@in_virtual_time
async def test_a_refusal_names_the_remedy() -> None:
    with pytest.raises(MembershipChangeRefused, match=r"node 1 or 2 would stop all writes. Add another node"):
        await FakeLeader(3).remove(3)
    with pytest.raises(MembershipChangeRefused, match="Start or remove node 4 first"):
        await FakeLeader(4, dead=[4]).remove(3)


@in_virtual_time
async def test_node_that_is_only_silent_is_not_taken_for_dead() -> None:
    leader = FakeLeader(3)
    leader.heard = lambda: {3}
    with pytest.raises(MembershipChangeRefused, match=r"node 3 may still be running.*force=True"):
        await leader.remove(3)
    with pytest.raises(MembershipChangeRefused, match="node 3 may still be running"):
        await leader.members.replace_node(ReplaceNodeRequest(node_id=3), 2)
    with pytest.raises(MembershipChangeRefused, match="node 3 may still be running"):
        await leader.add_without_id("h:3")
    assert await leader.remove(3, force=True) == [1, 2]


@in_virtual_time
async def test_node_that_has_just_died_is_removed_although_its_last_message_arrives_late():
    leader = FakeLeader(3, dead=[3])
    leader.last_contact_tick = 5
    assert await leader.remove(3) == [1, 2]


@in_virtual_time
async def test_learner_can_always_be_removed() -> None:
    leader = FakeLeader(3, dead=[3], learners=[4, 5])
    assert await leader.remove(4) == [1, 2, 3, 5]
    # Repeated after a lost answer.
    assert await leader.remove(4) == [1, 2, 3, 5]
    with pytest.raises(UnknownNode):
        await leader.remove(9)


@in_virtual_time
async def test_slow_node_is_not_considered_dead() -> None:
    leader = FakeLeader(3)
    looks = iter(range(100))
    leader.heard = lambda: {3} if next(looks) < 2 else set()
    with pytest.raises(MembershipChangeRefused, match="node 3 is running"):
        await leader.remove(3)


@in_virtual_time
async def test_leader_transfers_leadership_before_its_removal() -> None:
    leader = FakeLeader(4)
    leader.set_state(diverged=(2,))
    with pytest.raises(NotLeader, match="h:3"):
        await leader.remove(LEADER)
    assert len(leader.membership.nodes) == 4
    # It is checked first, so that leadership does not move in vain.
    leader = FakeLeader(3)
    with pytest.raises(MembershipChangeRefused):
        await leader.remove(LEADER)
    assert leader.is_leader


@in_virtual_time
async def test_leadership_is_lost_during_the_check() -> None:
    leader = FakeLeader(3)
    removal = asyncio.create_task(leader.remove(3))
    await asyncio.sleep(0.02)
    leader.leader_id = 0
    with pytest.raises(NoLeader):
        await removal


@in_virtual_time
async def test_removal_check_sees_concurrent_removal() -> None:
    """Only one of four nodes may be removed. The first removal completes while the second is waiting."""
    leader = FakeLeader(4)
    late = {3}
    leader.heard = lambda: late
    removal = asyncio.create_task(leader.remove(4))
    await asyncio.sleep(0.02)
    leader.membership = membership.apply_change(leader.membership, MembershipChange(remove=3))
    late.clear()
    with pytest.raises(MembershipChangeRefused, match="node 4 is running"):
        await removal


@in_virtual_time
async def test_a_node_without_data_replaces_the_dead_one_at_its_address() -> None:
    leader = FakeLeader(3, dead=[3])
    assert await leader.add_without_id("h:3") == [1, 2, 4]
    assert membership.list_voter_ids(leader.membership) == [1, 2]
    # It has not started yet, so it keeps its id.
    leader.dead = {4}
    leader.empty = {4}
    assert await leader.add_without_id("h:3") == [1, 2, 4]
    # It has received data, and loses its volume again.
    leader.empty.clear()
    assert await leader.add_without_id("h:3") == [1, 2, 5]
    # A new address.
    assert await leader.add_without_id("h:9") == [1, 2, 5, 6]


@pytest.mark.parametrize("voters", [3, 5])
@in_virtual_time
async def test_a_running_node_is_never_replaced(voters: int) -> None:
    leader = FakeLeader(voters, learners=[voters + 1])
    for address in ("h:1", f"h:{voters}", f"h:{voters + 1}"):
        with pytest.raises(MembershipChangeRefused, match="is still running at"):
            await leader.add_without_id(address)
    assert len(leader.membership.nodes) == voters + 1


@in_virtual_time
async def test_no_node_is_replaced_without_a_majority_of_the_others() -> None:
    leader = FakeLeader(5, dead=[3, 4, 5])
    with pytest.raises(MembershipChangeRefused, match=r"would need 3 of .*\. Start these nodes first"):
        await leader.add_without_id("h:5")
    assert len(leader.membership.nodes) == 5


@in_virtual_time
async def test_a_replacement_continues_after_the_leader_failed_in_the_middle() -> None:
    leader = FakeLeader(3, dead=[3])
    leader.refuses = True
    with pytest.raises(NoLeader):
        await leader.add_without_id("h:3")
    assert membership.list_voter_ids(leader.membership) == [1, 2]
    leader.refuses = False
    assert await leader.add_without_id("h:3") == [1, 2, 4]


@pytest.mark.parametrize(("node_id", "should_vote"), [(3, True), (4, False)])
@in_virtual_time
async def test_successors_inherit_the_role_of_the_replaced_node(node_id: int, should_vote: bool) -> None:
    leader = FakeLeader(3, learners=[4], dead=[node_id, node_id + 1000])
    # The first successor is lost too, while it is still a learner.
    for lost_id in (node_id, node_id + 1000):
        await leader.members.replace_node(ReplaceNodeRequest(node_id=lost_id), 2)
        assert membership.succeeds_voter(leader.membership, lost_id + 1000) == should_vote


MemberCall = Callable[[ClusterMembers], Awaitable[MemberList]]
CHANGES: dict[str, MemberCall] = {
    "add": lambda members: members.add(AddNodeRequest(node_id=5, address="h:5"), 2),
    "promote": lambda members: members.promote(4, 2),
    "remove": lambda members: members.remove(3, 2),
    "replace": lambda members: members.replace_node(ReplaceNodeRequest(node_id=3), 2),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@in_virtual_time
async def test_concurrent_calls_for_the_same_change_both_succeed(change: MemberCall) -> None:
    leader = FakeLeader(3, dead=[3], learners=[4])
    first, second = await asyncio.gather(change(leader.members), change(leader.members))
    assert first.members == second.members


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@in_virtual_time
async def test_repeated_change_succeeds_before_consensus_has_seen_it(
    change: MemberCall, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = FakeLeader(3, dead=[3], learners=[4])
    outdated_status = leader.get_status()
    await change(leader.members)
    expected = leader.membership
    monkeypatch.setattr(leader, "get_status", lambda: outdated_status)
    await change(leader.members)
    assert leader.membership == expected
