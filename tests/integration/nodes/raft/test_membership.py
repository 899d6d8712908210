import asyncio
import itertools
from contextlib import suppress

import pytest

from dev.harness.waiting import async_until
from quiesce.errors import (
    MembershipChangeRefused,
    MembershipChanging,
    NodeIdTaken,
    NodeRemoved,
    OutcomeUnknown,
    UnknownNode,
)
from quiesce.internal.v1.peer_pb2 import Command, Membership, MembershipChange
from quiesce_node.membership.checks import MAX_LEARNER_LAG, check_learner_caught_up, check_majority_reachable
from quiesce_node.raft import PeerProgress, peers
from quiesce_node.raft.node import RaftNode
from tests.support.nodes.raft_group import (
    CLUSTER_ID,
    DictStateMachine,
    RaftGroup,
    RaftMember,
    command,
    free_address,
    send,
)

pytestmark = pytest.mark.extended

SMALL = {"segment_bytes": 4096, "compact_bytes": 16384, "keep_bytes": 4096, "is_space_low": lambda: True}


def add(node: int, address: str = "127.0.0.1:9") -> MembershipChange:
    return MembershipChange(add=Membership.Node(node_id=node, address=address))


def removed_at(node: RaftMember) -> list[int]:
    held = node.state.membership
    return [] if held is None else list(held.removed)


async def wait_for_configuration(group: RaftGroup, voters: list[int], learners: list[int] | None = None) -> None:
    """Wait until every node's Raft core and replicated state agree on the membership."""
    learners = learners or []
    await group.wait_until_settled()
    for node in group.nodes.values():
        held = node.state.membership
        assert held is not None
        assert [one.node_id for one in held.nodes if not one.learner] == voters
        assert [one.node_id for one in held.nodes if one.learner] == learners
        status = node.consensus.get_status
        await async_until(lambda status=status: (status().voters, status().learners) == (voters, learners))


async def test_cluster_grows_and_shrinks_during_writes(tmp_path):
    async with RaftGroup(tmp_path, size=1) as group:
        await group.adopt()
        written = itertools.count()
        stop = asyncio.Event()

        async def write() -> None:
            while not stop.is_set():
                # A leader that is removed with a write under way cannot tell what becomes of it.
                with suppress(OutcomeUnknown):
                    await group.write(f"k{next(written)}")

        writer = asyncio.create_task(write())
        for new in (2, 3, 4, 5):
            await group.add(new)
            await group.change(promote=new)
        for old in (1, 2):
            await group.change(remove=old)
            await group.nodes[old].gone.wait()
            await group.stop(old)
        applied_count = len(group.nodes[5].state.values)
        await async_until(lambda: len(group.nodes[5].state.values) > applied_count + 20)
        for old in (3, 4):
            await group.change(remove=old)
            await group.nodes[old].gone.wait()
            await group.stop(old)
        stop.set()
        await writer
        # This also commits the last write with an unknown outcome.
        await group.write("settled")
        await wait_for_configuration(group, [5])
        assert removed_at(group.nodes[5]) == [1, 2, 3, 4]
        taken = group.nodes[5].state.values
        assert set(taken.values()) == {1}
        assert len(taken) > 20

        # Everything is still there after a restart.
        await group.stop(5)
        await group.start(5)
        await group.write("last")
        await wait_for_configuration(group, [5])
        assert group.nodes[5].state.values == {**taken, "last": 1}


async def test_a_node_that_joins_gets_a_checkpoint_and_can_be_started_before_it_is_added(tmp_path):
    async with RaftGroup(tmp_path, size=1, **SMALL) as group:
        await group.adopt()
        for number in range(30):
            await group.write(f"k{number}", padding=200)
        node = await group.join(2)
        await async_until(lambda: node.consensus.get_status().tick > 2 * group.options.election_ticks)
        assert node.state.applied == (0, 0)
        await group.change(add=Membership.Node(node_id=2, address=group.members[2]))
        await async_until(lambda: node.state.applied[0] > 30)
        await wait_for_configuration(group, [1], [2])
        assert node.state.values == group.nodes[1].state.values
        # A learner serves reads through the leader's read barrier, but cannot become the leader.
        await node.consensus.await_read_barrier(timeout_s=10)
        assert group.nodes[1].consensus.get_status().peers[2].learner
        with pytest.raises(UnknownNode):
            await group.nodes[1].consensus.transfer_leadership(2, timeout_s=1)
        await group.stop(2)
        again = await group.start(2)
        await group.write("more")
        await wait_for_configuration(group, [1], [2])
        assert again.state.values["more"] == 1


async def test_learner_does_not_count_toward_quorum(tmp_path):
    async with RaftGroup(tmp_path, size=2) as group:
        await group.adopt()
        await group.add(3)
        await wait_for_configuration(group, [1, 2], [3])
        leader = await group.leader()
        await group.stop(3)
        await group.write("without the learner")
        await group.start(3)
        await wait_for_configuration(group, [1, 2], [3])
        # The voters are 1 and 2, so this stops the follower.
        await group.stop(3 - leader.id)
        with pytest.raises(OutcomeUnknown):
            await leader.consensus.propose(command("with the learner only"), timeout_s=30)
        assert leader.state.values == {"without the learner": 1}
        # Role 1 is follower.
        assert group.nodes[3].consensus.get_status().role == 1
        await group.start(3 - leader.id)
        await wait_for_configuration(group, [1, 2], [3])
        # Once promoted, it counts toward the quorum.
        await group.change(promote=3)
        await wait_for_configuration(group, [1, 2, 3])
        # The promotion survives a restart that replays no entries.
        for node in (1, 2, 3):
            group.nodes[node].state.sync_applied_entries()
            await group.stop(node)
        for node in (1, 2, 3):
            await group.start(node)
        await wait_for_configuration(group, [1, 2, 3])
        await group.stop((await group.leader()).id)
        await group.write("two of three")


async def test_node_removed_while_down_learns_it_without_disruption(tmp_path, monkeypatch):
    # Without a grace period, the removed node never receives the entry that removes it.
    monkeypatch.setattr(peers, "REMOVED_LINK_GRACE_S", 0.0)
    async with RaftGroup(tmp_path) as group:
        await group.adopt()
        leader = await group.leader()
        away = next(node for node in (1, 2, 3) if node != leader.id)
        stays = [node for node in (1, 2, 3) if node != away]
        await wait_for_configuration(group, [1, 2, 3])
        await group.stop(away)
        await group.change(remove=away)
        await wait_for_configuration(group, stays)
        term = leader.consensus.get_status().term

        with pytest.raises(NodeRemoved) as caught:
            await send(leader, away)
        assert caught.value.fields == {"node_id": str(away), "cluster_id": CLUSTER_ID}

        back = await group.start(away)
        await back.gone.wait()
        assert removed_at(back) == []
        await group.write("more")
        assert leader.consensus.get_status().term == term
        await group.stop(away)
        await wait_for_configuration(group, stays)


async def test_removed_leader_stops_and_cluster_continues(tmp_path):
    async with RaftGroup(tmp_path, removal_timeout_s=1.0) as group:
        await group.adopt()
        leader = await group.leader()
        change = Command(change_membership=MembershipChange(remove=leader.id))
        outcome = await leader.consensus.propose(change, timeout_s=10)
        assert leader.id in outcome.membership.removed
        await leader.gone.wait()
        assert leader.consensus.get_status().leader_id != leader.id
        assert (await group.leader()).id != leader.id
        await group.write("more")
        leader.state.sync_applied_entries()
        await group.stop(leader.id)
        await wait_for_configuration(group, [node for node in (1, 2, 3) if node != leader.id])
        # It also ends after a restart, even if no other node runs.
        for other in list(group.nodes):
            await group.stop(other)
        assert DictStateMachine(leader.directory / "store").membership is not None
        again = await group.start(leader.id)
        await again.gone.wait()
        await group.stop(leader.id)


async def test_remaining_node_of_pair_works_alone(tmp_path):
    async with RaftGroup(tmp_path, size=2) as group:
        await group.adopt()
        await wait_for_configuration(group, [1, 2])
        leader = await group.leader()
        other = group.nodes[3 - leader.id]
        # The leader crashes after it commits the removal and notifies the follower, but before it applies it.
        leader.state.gate = crash
        change = Command(change_membership=MembershipChange(remove=other.id))
        asked = asyncio.create_task(leader.consensus.propose(change, timeout_s=30))
        await async_until(lambda: removed_at(other) == [other.id])
        assert not other.gone.is_set()
        await group.stop(other.id)
        await group.stop(leader.id)
        with pytest.raises(OutcomeUnknown):
            await asked
        assert [str(error) for error in group.failures] == ["dies"]
        group.failures.clear()
        await group.start(leader.id)
        await group.write("alone")
        await wait_for_configuration(group, [leader.id])


def crash(*_: object) -> None:
    raise RuntimeError("dies")


def plan_crash(node: RaftMember, step: str, is_store_synced: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a node crash at a step of its next membership change."""
    apply_membership = RaftNode.on_membership_applied

    def apply_or_crash(raft_node: RaftNode, index: int, membership: Membership | None) -> None:
        if raft_node.node_id != node.id or step == "after the core":
            apply_membership(raft_node, index, membership)
        if raft_node.node_id == node.id:
            if is_store_synced:
                node.state.sync_applied_entries()
            crash()

    if step == "before the store":
        node.state.gate = crash
    else:
        monkeypatch.setattr(RaftNode, "on_membership_applied", apply_or_crash)


@pytest.mark.parametrize(
    ("step", "is_store_synced"),
    [("before the store", False), ("before the core", True), ("after the core", False), ("after the core", True)],
)
@pytest.mark.parametrize(
    "change", [MembershipChange(promote=2), MembershipChange(remove=2), add(3)], ids=["promote", "remove", "add"]
)
async def test_membership_change_completes_after_crash_at_any_step(
    tmp_path, monkeypatch, step, is_store_synced, change
):
    async with RaftGroup(tmp_path, size=1) as group:
        await group.adopt()
        await group.add(2)
        await wait_for_configuration(group, [1], [2])
        plan_crash(group.nodes[1], step, is_store_synced, monkeypatch)
        asked = asyncio.create_task(group.nodes[1].consensus.propose(Command(change_membership=change), timeout_s=30))
        await async_until(lambda: len(group.failures) > 0)
        await group.stop(1)
        with pytest.raises(OutcomeUnknown):
            await asked
        assert [str(error) for error in group.failures] == ["dies"]
        group.failures.clear()
        monkeypatch.undo()
        await group.start(1)
        match change.WhichOneof("change"):
            case "promote":
                await wait_for_configuration(group, [1, 2])
            case "remove":
                await group.nodes[2].gone.wait()
                await group.stop(2)
                await wait_for_configuration(group, [1])
            case "add":
                await wait_for_configuration(group, [1], [2, 3])
        await group.write("more")


async def test_refused_change_leaves_core_unchanged(tmp_path):
    async with RaftGroup(tmp_path) as group:
        # The initial members have not been recorded yet.
        assert (await group.change(remove=2)).failure.reason == "MEMBERSHIP_CHANGE_REFUSED"
        await group.adopt()
        # The Raft core would treat this as demoting node 1 to a learner.
        outcome = await group.change(add=Membership.Node(node_id=1, address="h:1"))
        assert outcome.failure.reason == NodeIdTaken.reason
        assert (await group.change(remove=9)).failure.reason == UnknownNode.reason
        await wait_for_configuration(group, [1, 2, 3])
        for node in list(group.nodes):
            await group.stop(node)
        for node in group.members:
            await group.start(node)
        await group.write("more")
        await wait_for_configuration(group, [1, 2, 3])
        await group.change(remove=(await group.leader()).id % 3 + 1)


async def test_one_of_two_concurrent_changes_is_refused(tmp_path):
    async with RaftGroup(tmp_path) as group:
        await group.adopt()
        leader = (await group.leader()).consensus
        changes = [Command(change_membership=add(node, f"127.0.0.1:{node}")) for node in (4, 5, 6)]
        answers = await asyncio.gather(
            *(leader.propose(change, timeout_s=10) for change in changes),
            return_exceptions=True,
        )
        assert [isinstance(answer, MembershipChanging) for answer in answers[1:]] == [True, True]
        # The first change is complete when its caller gets the answer. So the next one can follow at once.
        assert (await leader.propose(changes[1], timeout_s=10)).HasField("membership")
        await wait_for_configuration(group, [1, 2, 3], [4, 5])
        assert leader.peers.addresses[5] == "127.0.0.1:5"


async def test_moved_node_is_reached_at_reported_address(tmp_path):
    async with RaftGroup(tmp_path) as group:
        await group.adopt()
        leader = await group.leader()
        moves = next(node for node in (1, 2, 3) if node != leader.id)
        await group.stop(moves)
        address = free_address(moves)
        moved = await group.start(moves, {**group.members, moves: address})
        await group.write("found")
        await async_until(lambda: moved.state.values == {"found": 1})
        assert leader.consensus.peers.members[moves] == group.members[moves]

        node = Membership.Node(node_id=moves, address=address)
        await group.propose(Command(time_ms=1, change_addresses=Membership(nodes=[node])))
        await wait_for_configuration(group, [1, 2, 3])
        await async_until(lambda: leader.consensus.peers.members[moves] == address)
        await group.write("more")
        await wait_for_configuration(group, [1, 2, 3])


def test_only_caught_up_learner_is_promoted() -> None:
    check_learner_caught_up(4, PeerProgress(5_000 - MAX_LEARNER_LAG, True), 5_000)
    with pytest.raises(MembershipChangeRefused) as refused:
        check_learner_caught_up(4, PeerProgress(7, True), 5_000)
    # The CLI relies on these errors to decide whether to wait, and to show progress.
    assert (refused.value.fields["match_index"], refused.value.fields["last_index"]) == ("7", "5000")
    with pytest.raises(MembershipChangeRefused, match=f"{MAX_LEARNER_LAG + 1} log entries"):
        check_learner_caught_up(4, PeerProgress(4_999 - MAX_LEARNER_LAG, True), 5_000)
    with pytest.raises(MembershipChangeRefused, match="a copy of the store"):
        check_learner_caught_up(4, PeerProgress(0, True), 7)
    for silent in (None, PeerProgress(5_000, False)):
        with pytest.raises(MembershipChangeRefused, match="is not responding"):
            check_learner_caught_up(4, silent, 5_000)


@pytest.mark.parametrize(
    ("after", "answering", "enough"),
    [
        ([1], [1], True),
        ([1, 2], [1], False),
        ([1, 2], [1, 2], True),
        ([1, 2, 3], [1, 2], True),
        ([1, 2, 3, 4], [1, 2], False),
        ([1, 2, 3, 4], [1, 2, 4], True),
        ([1, 2, 3, 4, 5], [1, 3, 5], True),
    ],
)
def test_change_requires_active_majority_of_new_voters(after: list[int], answering: list[int], enough: bool) -> None:
    seen = {node: PeerProgress(9, node in answering) for node in after[:-1]} | {
        node: PeerProgress(9, True) for node in answering
    }
    if enough:
        check_majority_reachable(after, seen)
        return
    with pytest.raises(MembershipChangeRefused, match="are not responding"):
        check_majority_reachable(after, seen)
