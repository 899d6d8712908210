"""The conditions for nodes that lag, and for a cluster that cannot tolerate a failure."""

from collections.abc import Collection
from typing import Any

import pytest

from quiesce.errors import NodeRepairing, QuiesceError, Unavailable
from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import (
    SERVING_STATE_CATCHING_UP,
    SERVING_STATE_DRAINED,
    SERVING_STATE_NOT_READY,
    SERVING_STATE_SERVING,
    Member,
    NodeStatus,
    VoteDelay,
)
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from tests.support.coordinator.health import find_problems

LAGGING = ConditionKind.NODE_LAGGING
NO_TOLERANCE = ConditionKind.NO_FAULT_TOLERANCE
UNREACHABLE = Unavailable(addresses="x", seconds=1, detail="refused")
REPAIRING = NodeRepairing(node_id=2, cause="a bad block", step="it is waiting")


def make_unready(apply_rate: int = 0, serving: int = SERVING_STATE_NOT_READY) -> dict[str, Any]:
    return {"serving": serving, "readiness": {"problem": "it waits", "read_delay_ms": 12_000, "apply_rate": apply_rate}}


def check_cluster(
    size: int,
    node_2: dict[str, Any] | QuiesceError | None = None,
    *,
    leaders_view: dict[str, Any] | None = None,
    learners: Collection[int] = (),
) -> dict[str, Condition]:
    """Return the conditions of a cluster in which node 1 leads, clients write 2 MiB/s, and only node 2 may be ill."""
    members = [Member(node_id=node, active=True, learner=node in learners) for node in range(1, size + 1)]
    if leaders_view:
        members[1].MergeFrom(Member(**leaders_view))
    healthy: dict[str, Any] = {
        "leader_id": 1,
        "serving": SERVING_STATE_SERVING,
        "readiness": {"apply_rate": 2 * MEBIBYTE},
    }
    answers: list[NodeStatus | QuiesceError] = [
        NodeStatus(node_id=member.node_id, members=members, **healthy) for member in members
    ]
    if node_2 is not None:
        answers[1] = node_2 if isinstance(node_2, QuiesceError) else NodeStatus(node_id=2, **healthy | node_2)
    return find_problems(nodes=list(zip(members, answers, strict=True)))


def test_voter_that_is_not_ready_is_an_error() -> None:
    conditions = check_cluster(3, make_unready())
    assert conditions[LAGGING].summary == "Node 2 is not ready, because it waits."
    assert conditions[LAGGING].severity is Severity.ERROR
    assert "node 2 is not ready" in conditions[NO_TOLERANCE].detail


def test_lag_that_only_the_leader_sees_is_an_error() -> None:
    conditions = check_cluster(3, leaders_view={"lag_ms": 15_000})
    assert conditions[LAGGING].subject == "2"
    assert conditions[LAGGING].severity is Severity.ERROR
    assert NO_TOLERANCE in conditions


@pytest.mark.parametrize("learners", [(), (2,)])
def test_follower_that_is_slower_than_the_clients_is_reported_with_both_rates(learners: tuple[int, ...]) -> None:
    condition = check_cluster(4, make_unready(MEBIBYTE, SERVING_STATE_CATCHING_UP), learners=learners)[LAGGING]
    assert condition.summary == "Node 2 cannot apply entries as fast as clients write them."
    assert "It applies 1.0 MiB per second, and clients write 2.0 MiB per second" in condition.detail


def test_new_learner_that_is_catching_up_does_not_count_as_lagging() -> None:
    assert LAGGING not in check_cluster(4, make_unready(5 * MEBIBYTE, SERVING_STATE_CATCHING_UP), learners=[2])


@pytest.mark.parametrize(("size", "is_tolerant"), [(1, True), (2, False), (3, True)])
def test_only_two_healthy_voters_raise_a_warning(size: int, is_tolerant: bool) -> None:
    assert [*check_cluster(size)] == ([] if is_tolerant else [NO_TOLERANCE])


@pytest.mark.parametrize(("answer", "is_active"), [(UNREACHABLE, False), (REPAIRING, True), (make_unready(), True)])
def test_one_fault_uses_up_the_tolerance_of_three_voters_but_not_of_five(answer: Any, is_active: bool) -> None:
    assert NO_TOLERANCE in check_cluster(3, answer, leaders_view={"active": is_active})
    assert NO_TOLERANCE not in check_cluster(5, answer, leaders_view={"active": is_active})


def test_lost_quorum_is_an_error_even_if_a_leader_remains() -> None:
    assert check_cluster(3, make_unready())[NO_TOLERANCE].severity is Severity.WARNING
    condition = check_cluster(2, make_unready())[NO_TOLERANCE]
    assert condition.severity is Severity.ERROR
    assert "no working quorum" in condition.summary
    assert "Start the voters that are down" in condition.remedy


def test_voter_that_only_the_observer_cannot_reach_still_counts() -> None:
    assert [*check_cluster(3, UNREACHABLE)] == [ConditionKind.NODE_DOWN]


def test_replacement_is_reported_until_the_learner_votes() -> None:
    assert "node 2 is a learner" in check_cluster(3, learners=[2])[NO_TOLERANCE].detail


def test_drain_for_a_backup_raises_nothing() -> None:
    assert not check_cluster(3, {"serving": SERVING_STATE_DRAINED, "backup_lease": {"node_id": 2}})


def test_leader_that_is_not_ready_needs_a_majority() -> None:
    assert "until a majority of the voters has stored its entries" in find_problems(make_unready())[LAGGING].remedy


@pytest.mark.parametrize(
    ("node_3", "awaited_nodes", "advises_start", "advises_stop"),
    [
        pytest.param(UNREACHABLE, [3], True, False, id="the delay still waits for node 3"),
        pytest.param(UNREACHABLE, [], False, False, id="no quorum would remain"),
        pytest.param(NodeStatus(node_id=3), [], False, True, id="all nodes are running"),
    ],
)
def test_longest_log_is_given_up_only_if_that_leads_to_an_election(
    node_3: NodeStatus | QuiesceError, awaited_nodes: list[int], advises_start: bool, advises_stop: bool
) -> None:
    node_1 = NodeStatus(node_id=1, vote_delay=VoteDelay(awaited_node_ids=awaited_nodes, longest_log_node_id=2))
    nodes = [(Member(node_id=1), node_1), (Member(node_id=2), REPAIRING), (Member(node_id=3), node_3)]

    remedy = find_problems(nodes=nodes)[ConditionKind.NO_LEADER].remedy

    assert ("Start node 3 now" in remedy) == advises_start
    assert ("accept the loss" in remedy) == advises_stop
