"""Which node gets leadership when node 1 steps down, stops, or is told to hand over."""

import pytest

from quiesce.errors import ClusterDegraded, InvalidRequest, NodeCannotLead, NotLeader
from quiesce.v1.node_pb2 import StateTransferStatus
from quiesce_node.raft import PeerProgress
from quiesce_node.raft.peers import DiskState
from tests.support.nodes.scripted_consensus import ScriptedConsensus


def make_leader(conditions: str) -> ScriptedConsensus:
    """`conditions` has one word for each node."""
    words = dict(enumerate(conditions.split(), start=1))
    leader = ScriptedConsensus(len(words))
    leader.report_disks(DiskState(disk_full=True), *(node for node in words if words[node] == "full"))
    leader.set_state(
        drained=next((node for node in words if words[node] == "drained"), 0),
        diverged=tuple(node for node in words if words[node] == "diverged"),
    )
    for node, word in words.items():
        leader.progress[node] = PeerProgress(1 if word == "behind" else 9, word != "down", learner=word == "learner")
    return leader


@pytest.mark.parametrize(
    ("conditions", "after_stepping_down", "after_leaving"),
    [
        ("ok ok ok", 1, 2),
        ("drained behind ok", 3, 3),
        ("drained down behind", 3, 3),
        ("drained learner behind", 3, 3),
        ("drained full behind", 3, 3),
        ("drained diverged full", 3, 3),
        ("full diverged behind", 3, 3),
        ("full drained full", 1, 3),
        ("full diverged drained", 1, 3),
        ("diverged full behind", 3, 3),
        ("diverged down drained", 3, 3),
        ("diverged diverged down", 1, 1),
    ],
)
@pytest.mark.parametrize("leaving", [False, True])
async def test_successor_has_smallest_handicap_then_longest_log(
    conditions: str, after_stepping_down: int, after_leaving: int, leaving: bool
) -> None:
    leader = make_leader(conditions)
    await leader.leadership.step_down(1, leaving=leaving)
    assert leader.leader_id == (after_leaving if leaving else after_stepping_down)


@pytest.mark.parametrize("condition", ["ok", "full", "drained", "diverged"])
def test_each_handicap_lowers_election_priority(condition: str) -> None:
    leader = make_leader(f"{condition} ok full")
    leader.leadership.update_election_priority()
    assert (leader.priority < 0) is (condition != "ok")


async def test_operator_cannot_choose_node_that_does_not_serve() -> None:
    leadership = make_leader("ok drained diverged").leadership
    with pytest.raises(InvalidRequest, match="node 2 is drained"):
        await leadership.hand_over_to(2, 1)
    with pytest.raises(InvalidRequest, match="node 3 has diverged"):
        await leadership.hand_over_to(3, 1)
    with pytest.raises(ClusterDegraded, match="right now: no other node can take over"):
        await leadership.hand_over_to(0, 1)


@pytest.mark.parametrize("target_id", [0, 3])
async def test_operator_can_choose_node_with_full_disk(target_id: int) -> None:
    leadership = make_leader("ok drained full").leadership
    assert await leadership.hand_over_to(target_id, 1) == 3
    with pytest.raises(NotLeader):
        await leadership.hand_over_to(0, 1)


async def test_operator_cannot_choose_receiver_of_a_state_transfer() -> None:
    leader = make_leader("ok ok ok")
    leader.transfers = [StateTransferStatus(node_id=2, total_bytes=100, received_bytes=40)]
    with pytest.raises(NodeCannotLead, match="its state transfer has not finished"):
        await leader.leadership.hand_over_to(2, 1)
    assert await leader.leadership.hand_over_to(3, 1) == 3


@pytest.mark.parametrize("received_bytes", [40, 100])
async def test_leader_does_not_step_down_for_the_receiver_of_a_state_transfer(received_bytes: int) -> None:
    leader = make_leader("full full ok")
    is_complete = received_bytes == 100
    leader.transfers = [
        StateTransferStatus(node_id=3, total_bytes=100, received_bytes=received_bytes, installing=is_complete)
    ]
    await leader.leadership.step_down(1)
    assert leader.leader_id == 1


@pytest.mark.parametrize(("condition", "expected_leader"), [("behind", 1), ("ok", 3)])
async def test_unready_node_takes_over_only_with_all_committed_entries(condition: str, expected_leader: int) -> None:
    leader = make_leader(f"full full {condition}")
    leader.commit_index = leader.progress[1].match
    leader.report_disks(DiskState(not_ready=True), 3)
    await leader.leadership.step_down(1)
    assert leader.leader_id == expected_leader
