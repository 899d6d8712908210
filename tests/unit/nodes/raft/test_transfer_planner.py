"""When a leader starts a state transfer, and which entries the nodes keep for the running ones."""

from types import SimpleNamespace
from typing import Any

import pytest

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.v1.node_pb2 import NODE_ROLE_FOLLOWER, NODE_ROLE_LEADER, StateTransferStatus
from quiesce_node.raft.transfer_planner import TransferOrder, TransferPlanner

FIRST_INDEX = 21
APPLIED_INDEX = 50
RECEIVER = 3


def build_status(*, role: int = NODE_ROLE_LEADER, next_index: int = 1) -> Any:
    """Return the status of node 1. `next_index` is the entry that the receiver needs."""
    progress = [(2, APPLIED_INDEX, APPLIED_INDEX + 1), (RECEIVER, 0, next_index)]
    return SimpleNamespace(role=role, first_index=FIRST_INDEX, voters=[1, 2], learners=[RECEIVER], progress=progress)


def create_planner(*, sender_id: int = 0, checkpoint_index: int = 30) -> TransferPlanner:
    """Return the planner of node 1. With a `sender_id`, the receiver has reported a checkpoint from that node."""
    planner = TransferPlanner(1, is_peer_active=lambda _: True)
    if sender_id:
        report = StateTransferStatus(sender_id=sender_id, checkpoint_id="old", checkpoint_index=checkpoint_index)
        planner.record_report(RECEIVER, report)
    return planner


def test_leader_starts_one_transfer_for_a_follower_behind_its_log():
    planner = create_planner()
    assert not planner.plan_transfers(build_status(next_index=FIRST_INDEX), APPLIED_INDEX, {})
    assert planner.plan_transfers(build_status(), APPLIED_INDEX, {}) == [TransferOrder(RECEIVER, "", is_repair=False)]
    assert not planner.plan_transfers(build_status(), APPLIED_INDEX, {})
    assert planner.list_needed_indexes(build_status()) == {RECEIVER: APPLIED_INDEX}
    planner.record_transfer_ended(RECEIVER)
    assert planner.plan_transfers(build_status(), APPLIED_INDEX, {})


def test_every_node_keeps_the_log_for_a_reported_transfer_and_starts_no_other():
    planner = create_planner(sender_id=2)
    assert not planner.plan_transfers(build_status(), APPLIED_INDEX, {})
    assert planner.list_needed_indexes(build_status(role=NODE_ROLE_FOLLOWER)) == {RECEIVER: 30}
    planner.record_report(RECEIVER, None)
    assert not planner.list_needed_indexes(build_status(role=NODE_ROLE_FOLLOWER))


@pytest.mark.parametrize("report", [{"sender_id": 9}, {"sender_id": 2, "checkpoint_index": FIRST_INDEX - 2}])
def test_checkpoint_is_replaced_if_its_sender_was_removed_or_the_log_has_passed_it(report):
    orders = create_planner(**report).plan_transfers(build_status(), APPLIED_INDEX, {})
    assert orders == [TransferOrder(RECEIVER, "old", is_repair=False)]


def test_repair_is_served_only_by_a_trusted_leader_and_needs_none_of_its_log():
    status = build_status(next_index=APPLIED_INDEX)
    trusting = {RECEIVER: ReplicaReport(repair_sources=[1, 2])}
    assert not create_planner().plan_transfers(status, APPLIED_INDEX, {RECEIVER: ReplicaReport(repair_sources=[2])})
    assert create_planner().plan_transfers(status, APPLIED_INDEX, trusting) == [
        TransferOrder(RECEIVER, "", is_repair=True)
    ]
    assert not create_planner(sender_id=2, checkpoint_index=1).plan_transfers(status, APPLIED_INDEX, trusting)
