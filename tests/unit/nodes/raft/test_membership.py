import asyncio
import itertools
from contextlib import suppress

import pytest

from nodes.raft import peers
from nodes.service.serving import MAX_LEARNER_LAG, MemberProgress, check_learner_caught_up, check_majority_reachable
from quiesce.errors import (
    MembershipChangeRefused,
    MembershipChanging,
    NodeIdTaken,
    NodeRemoved,
    OutcomeUnknown,
    UnknownNode,
)
from quiesce.v1.peer_pb2 import Command, Membership, MembershipChange
from scripts.harness.waiting import async_until
from tests.support.nodes.raft_group import (
    CLUSTER_ID,
    DictStateMachine,
    InProcessCluster,
    InProcessNode,
    command,
    free_address,
    send,
)

SMALL = {"segment_bytes": 4096, "compact_bytes": 16384, "keep_bytes": 4096}


def add(node: int, address: str = "127.0.0.1:9") -> MembershipChange:
    return MembershipChange(add=Membership.Node(node_id=node, address=address))


def removed_at(node: InProcessNode) -> list[int]:
    held = node.state.membership
    return [] if held is None else list(held.removed)


async def wait_for_configuration(
    cluster: InProcessCluster, voters: list[int], learners: list[int] | None = None
) -> None:
    """Wait until the core and the state of every node say the same."""
    learners = learners or []
    await cluster.wait_until_settled()
    for node in cluster.nodes.values():
        held = node.state.membership
        assert held is not None
        assert [one.node_id for one in held.nodes if not one.learner] == voters
        assert [one.node_id for one in held.nodes if one.learner] == learners
        status = node.consensus.get_status
        await async_until(lambda status=status: (status().voters, status().learners) == (voters, learners))


async def test_cluster_grows_and_shrinks_during_writes(tmp_path):
    async with InProcessCluster(tmp_path, size=1) as cluster:
        await cluster.adopt()
        written = itertools.count()
        stop = asyncio.Event()

        async def write() -> None:
            while not stop.is_set():
                # A leader that is removed with a write under way cannot tell what becomes of it.
                with suppress(OutcomeUnknown):
                    await cluster.write(f"k{next(written)}")

        writer = asyncio.create_task(write())
        for new in (2, 3, 4, 5):
            await cluster.add(new)
            await cluster.change(promote=new)
        for old in (1, 2):
            await cluster.change(remove=old)
            await cluster.nodes[old].gone.wait()
            await cluster.stop(old)
        middle = next(written)
        await async_until(lambda: next(written) > middle + 20)
        for old in (3, 4):
            await cluster.change(remove=old)
            await cluster.nodes[old].gone.wait()
            await cluster.stop(old)
        stop.set()
        await writer
        # This also commits the last write with an unknown outcome.
        await cluster.write("settled")
        await wait_for_configuration(cluster, [5])
        assert removed_at(cluster.nodes[5]) == [1, 2, 3, 4]
        taken = cluster.nodes[5].state.values
        assert set(taken.values()) == {1}
        assert len(taken) > 20

        # Everything is still there after a restart.
        await cluster.stop(5)
        await cluster.start(5)
        await cluster.write("last")
        await wait_for_configuration(cluster, [5])
        assert cluster.nodes[5].state.values == {**taken, "last": 1}


async def test_a_node_that_joins_gets_a_checkpoint_and_can_be_started_before_it_is_added(tmp_path):
    async with InProcessCluster(tmp_path, size=1, **SMALL) as cluster:
        await cluster.adopt()
        for number in range(30):
            await cluster.write(f"k{number}", padding=200)
        node = await cluster.join(2)
        await asyncio.sleep(0.3)
        assert node.state.applied == (0, 0)
        await cluster.change(add=Membership.Node(node_id=2, address=cluster.members[2]))
        await async_until(lambda: node.state.applied[0] > 30)
        await wait_for_configuration(cluster, [1], [2])
        assert node.state.values == cluster.nodes[1].state.values
        # It reads, by way of the leader, and is no candidate for leadership.
        await node.consensus.await_read_barrier(timeout_s=10)
        assert cluster.nodes[1].consensus.get_status().peers[2].learner
        with pytest.raises(UnknownNode):
            await cluster.nodes[1].consensus.transfer_leadership(2, timeout_s=1)
        await cluster.stop(2)
        again = await cluster.start(2)
        await cluster.write("more")
        await wait_for_configuration(cluster, [1], [2])
        assert again.state.values["more"] == 1


async def test_learner_does_not_count_toward_quorum(tmp_path):
    async with InProcessCluster(tmp_path, size=2) as cluster:
        await cluster.adopt()
        await cluster.add(3)
        await wait_for_configuration(cluster, [1, 2], [3])
        leader = await cluster.leader()
        await cluster.stop(3)
        await cluster.write("without the learner")
        await cluster.start(3)
        await wait_for_configuration(cluster, [1, 2], [3])
        await cluster.stop(3 - leader.id)
        with pytest.raises(OutcomeUnknown):
            await leader.consensus.propose(command("with the learner only"), timeout_s=30)
        assert leader.state.values == {"without the learner": 1}
        assert cluster.nodes[3].consensus.get_status().role == 1
        await cluster.start(3 - leader.id)
        await wait_for_configuration(cluster, [1, 2], [3])
        # With a vote it does.
        await cluster.change(promote=3)
        await wait_for_configuration(cluster, [1, 2, 3])
        # Also after a restart that has nothing to apply again.
        for node in (1, 2, 3):
            cluster.nodes[node].state.sync_applied_entries()
            await cluster.stop(node)
        for node in (1, 2, 3):
            await cluster.start(node)
        await wait_for_configuration(cluster, [1, 2, 3])
        await cluster.stop((await cluster.leader()).id)
        await cluster.write("two of three")


async def test_node_removed_while_down_learns_it_without_disruption(tmp_path, monkeypatch):
    # It does not get the entry that removes it.
    monkeypatch.setattr(peers, "_REMOVED_LINK_GRACE_S", 0.0)
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.adopt()
        leader = await cluster.leader()
        away = next(node for node in (1, 2, 3) if node != leader.id)
        stays = [node for node in (1, 2, 3) if node != away]
        await wait_for_configuration(cluster, [1, 2, 3])
        await cluster.stop(away)
        await cluster.change(remove=away)
        await wait_for_configuration(cluster, stays)
        term = leader.consensus.get_status().term

        with pytest.raises(NodeRemoved) as caught:
            await send(leader, away)
        assert caught.value.fields == {"node_id": str(away), "cluster_id": CLUSTER_ID}

        back = await cluster.start(away)
        await back.gone.wait()
        assert removed_at(back) == []
        await cluster.write("more")
        assert leader.consensus.get_status().term == term
        await cluster.stop(away)
        await wait_for_configuration(cluster, stays)


async def test_removed_leader_stops_and_cluster_continues(tmp_path):
    async with InProcessCluster(tmp_path, removal_timeout_s=1.0) as cluster:
        await cluster.adopt()
        leader = await cluster.leader()
        change = Command(change_membership=MembershipChange(remove=leader.id))
        outcome = await leader.consensus.propose(change, timeout_s=10)
        assert leader.id in outcome.membership.removed
        await leader.gone.wait()
        assert leader.consensus.get_status().leader_id != leader.id
        assert (await cluster.leader()).id != leader.id
        await cluster.write("more")
        leader.state.sync_applied_entries()
        await cluster.stop(leader.id)
        await wait_for_configuration(cluster, [node for node in (1, 2, 3) if node != leader.id])
        # It also ends after a restart, even if no other node runs.
        for other in list(cluster.nodes):
            await cluster.stop(other)
        assert DictStateMachine(leader.directory / "store").membership is not None
        again = await cluster.start(leader.id)
        await again.gone.wait()
        await cluster.stop(leader.id)


async def test_remaining_node_of_pair_works_alone(tmp_path):
    async with InProcessCluster(tmp_path, size=2) as cluster:
        await cluster.adopt()
        await wait_for_configuration(cluster, [1, 2])
        leader = await cluster.leader()
        other = cluster.nodes[3 - leader.id]
        # The leader dies when it has committed the removal and said so, before it has applied it.
        leader.state.gate = crash
        change = Command(change_membership=MembershipChange(remove=other.id))
        asked = asyncio.create_task(leader.consensus.propose(change, timeout_s=30))
        await async_until(lambda: removed_at(other) == [other.id])
        assert not other.gone.is_set()
        await cluster.stop(other.id)
        await cluster.stop(leader.id)
        with pytest.raises(OutcomeUnknown):
            await asked
        assert [str(error) for error in cluster.failures] == ["dies"]
        cluster.failures.clear()
        await cluster.start(leader.id)
        await cluster.write("alone")
        await wait_for_configuration(cluster, [leader.id])


def crash(*_: object) -> None:
    raise RuntimeError("dies")


class CrashingCore:
    """A core that ends the process when it is to be configured."""

    def __init__(self, core: object) -> None:
        self._core = core

    def __getattr__(self, name: str) -> object:
        return crash if name == "configure" else getattr(self._core, name)


def crash_before_store(node: InProcessNode) -> None:
    node.state.gate = crash


def crash_before_core(node: InProcessNode) -> None:
    def told(*_: object) -> None:
        node.state.sync_applied_entries()
        crash()

    node.consensus._node.on_membership_applied = told


def crash_in_core(node: InProcessNode) -> None:
    membership = node.consensus._node._membership
    membership._core = CrashingCore(membership._core)


def crash_in_core_after_store_sync(node: InProcessNode) -> None:
    crash_in_core(node)
    told = node.consensus._node.on_membership_applied

    def durable(*args: object) -> None:
        node.state.sync_applied_entries()
        told(*args)

    node.consensus._node.on_membership_applied = durable


@pytest.mark.parametrize(
    "crash", [crash_before_store, crash_before_core, crash_in_core, crash_in_core_after_store_sync]
)
@pytest.mark.parametrize("change", [MembershipChange(promote=2), MembershipChange(remove=2), add(3)], ids=str)
async def test_membership_change_completes_after_crash_at_any_step(tmp_path, crash, change):
    async with InProcessCluster(tmp_path, size=1) as cluster:
        await cluster.adopt()
        await cluster.add(2)
        await wait_for_configuration(cluster, [1], [2])
        crash(cluster.nodes[1])
        asked = asyncio.create_task(cluster.nodes[1].consensus.propose(Command(change_membership=change), timeout_s=30))
        await async_until(lambda: len(cluster.failures) > 0)
        await cluster.stop(1)
        with pytest.raises(OutcomeUnknown):
            await asked
        assert [str(error) for error in cluster.failures] == ["dies"]
        cluster.failures.clear()
        await cluster.start(1)
        match change.WhichOneof("change"):
            case "promote":
                await wait_for_configuration(cluster, [1, 2])
            case "remove":
                await cluster.nodes[2].gone.wait()
                await cluster.stop(2)
                await wait_for_configuration(cluster, [1])
            case "add":
                await wait_for_configuration(cluster, [1], [2, 3])
        await cluster.write("more")


async def test_refused_change_leaves_core_unchanged(tmp_path):
    async with InProcessCluster(tmp_path) as cluster:
        # Before anybody has said who the members are.
        assert (await cluster.change(remove=2)).failure.reason == "MEMBERSHIP_CHANGE_REFUSED"
        await cluster.adopt()
        # To the core this would take the vote of node 1 away.
        outcome = await cluster.change(add=Membership.Node(node_id=1, address="h:1"))
        assert outcome.failure.reason == NodeIdTaken.reason()
        assert (await cluster.change(remove=9)).failure.reason == UnknownNode.reason()
        await wait_for_configuration(cluster, [1, 2, 3])
        for node in list(cluster.nodes):
            await cluster.stop(node)
        for node in cluster.members:
            await cluster.start(node)
        await cluster.write("more")
        await wait_for_configuration(cluster, [1, 2, 3])
        await cluster.change(remove=(await cluster.leader()).id % 3 + 1)


async def test_one_of_two_concurrent_changes_is_refused(tmp_path):
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.adopt()
        leader = (await cluster.leader()).consensus
        changes = [Command(change_membership=add(node, f"127.0.0.1:{node}")) for node in (4, 5, 6)]
        answers = await asyncio.gather(
            *(leader.propose(change, timeout_s=10) for change in changes),
            return_exceptions=True,
        )
        assert [type(answer) for answer in answers[1:]] == [MembershipChanging, MembershipChanging]
        # The first change is complete when its caller gets the answer. So the next one can follow at once.
        assert (await leader.propose(changes[1], timeout_s=10)).HasField("membership")
        await wait_for_configuration(cluster, [1, 2, 3], [4, 5])
        assert leader.get_client_addresses()[5] == "127.0.0.1:5"


async def test_moved_node_is_reached_at_reported_address(tmp_path):
    async with InProcessCluster(tmp_path) as cluster:
        await cluster.adopt()
        leader = await cluster.leader()
        moves = next(node for node in (1, 2, 3) if node != leader.id)
        await cluster.stop(moves)
        address = free_address(moves)
        moved = await cluster.start(moves, {**cluster.members, moves: address})
        await cluster.write("found")
        await async_until(lambda: moved.state.values == {"found": 1})
        assert leader.consensus.get_member_addresses()[moves] == cluster.members[moves]

        node = Membership.Node(node_id=moves, address=address)
        await cluster.propose(Command(time_ms=1, change_addresses=Membership(nodes=[node])))
        await wait_for_configuration(cluster, [1, 2, 3])
        await async_until(lambda: leader.consensus.get_member_addresses()[moves] == address)
        await cluster.write("more")
        await wait_for_configuration(cluster, [1, 2, 3])


def test_only_caught_up_learner_is_promoted() -> None:
    check_learner_caught_up(4, MemberProgress(5_000 - MAX_LEARNER_LAG, True), 5_000)
    with pytest.raises(MembershipChangeRefused) as refused:
        check_learner_caught_up(4, MemberProgress(7, True), 5_000)
    # By these the command line knows that it may wait, and shows how far it is.
    assert (refused.value.fields["match_index"], refused.value.fields["last_index"]) == ("7", "5000")
    with pytest.raises(MembershipChangeRefused, match=f"{MAX_LEARNER_LAG + 1} entries"):
        check_learner_caught_up(4, MemberProgress(4_999 - MAX_LEARNER_LAG, True), 5_000)
    with pytest.raises(MembershipChangeRefused, match="a copy of the store"):
        check_learner_caught_up(4, MemberProgress(0, True), 7)
    for silent in (None, MemberProgress(5_000, False)):
        with pytest.raises(MembershipChangeRefused, match="does not answer"):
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
    seen = {node: MemberProgress(9, node in answering) for node in after[:-1]} | {
        node: MemberProgress(9, True) for node in answering
    }
    if enough:
        check_majority_reachable(after, seen)
        return
    with pytest.raises(MembershipChangeRefused, match="do not answer"):
        check_majority_reachable(after, seen)
