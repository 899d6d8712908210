"""Choosing the replica for a backup, and whether to drain it."""

from dataclasses import replace

import pytest

from quiesce.errors import ClusterDegraded, LevelTooLow, QuiesceError, UnknownNode
from quiesce.v1.backup_job_pb2 import DRAIN_ALWAYS, DRAIN_NEVER
from quiesce.v1.node_pb2 import ReplicaLease
from quiesce_coordinator.jobs.backup.replicas import (
    LAG_STEP,
    ClusterSurvey,
    ReplicaCriteria,
    ReplicaStatus,
    choose_replica,
    rank_candidates,
)


def cluster(**changes: dict[str, object]) -> ClusterSurvey:
    """Return three healthy nodes, with node 1 as the leader. `n2={...}` overrides fields of node 2."""
    replicas = []
    for node_id in (1, 2, 3):
        replica = ReplicaStatus(node_id, healthy=True, serving=True, match_index=10_000)
        replicas.append(replace(replica, **changes.get(f"n{node_id}", {})))
    return ClusterSurvey("c", 1, tuple(replicas))


def in_maintenance(node_id: int, **changes: object) -> ClusterSurvey:
    """Return the same cluster, in which an operator has drained a node. `changes` overrides fields of that node."""
    survey = cluster(**{f"n{node_id}": {"serving": False, **changes}})
    return replace(survey, maintenance_lease=ReplicaLease(node_id=node_id, owner="ada", reason="new disk"))


@pytest.mark.parametrize(
    ("survey", "arguments", "chosen"),
    [
        (in_maintenance(3), {}, 3),
        (in_maintenance(1), {}, 1),
        (in_maintenance(3), {"drain": DRAIN_ALWAYS}, 3),
        (in_maintenance(3), {"drain": DRAIN_NEVER}, 3),
        (in_maintenance(3), {"node_id": 2}, 2),
        (in_maintenance(3), {"tried": {3}}, 2),
        (in_maintenance(3), {"unreachable": {3}}, 2),
        (in_maintenance(3, nobackup=True), {}, 2),
        (in_maintenance(3, nobackup=True), {"node_id": 3}, 3),
        (in_maintenance(3, healthy=False), {"wait_for_spare": True}, 2),
        (in_maintenance(3, diverged=True), {}, 2),
        (in_maintenance(3, has_disk_problem=True), {}, 2),
        (in_maintenance(3, match_index=0), {}, 2),
    ],
)
def test_backup_prefers_the_node_in_maintenance_and_drains_none(
    survey: ClusterSurvey, arguments: dict[str, object], chosen: int
) -> None:
    replica = choose_replica(survey, ReplicaCriteria(**arguments))
    assert (replica.node_id, replica.needs_drain) == (chosen, False)
    assert replica.drain == survey.is_in_maintenance(chosen)
    assert "is drained for ada: new disk" in replica.drain_reason


@pytest.mark.parametrize(
    ("survey", "arguments", "chosen"),
    [
        (cluster(), {}, 2),
        (cluster(), {"last_used": 2}, 3),
        (cluster(), {"last_used": 3}, 2),
        (cluster(n3={"backup_priority": 1}), {}, 3),
        (cluster(n3={"backup_priority": 1}), {"last_used": 3}, 3),
        (cluster(n1={"backup_priority": 9}), {}, 2),
        (cluster(n2={"match_index": 10_000 - LAG_STEP}), {}, 3),
        # A small lag does not override the round-robin order.
        (cluster(n2={"match_index": 9_999}), {"last_used": 3}, 2),
        (cluster(n2={"serving": False}), {}, 3),
        # Long reads count after the operator's priority, and never make the leader the better choice.
        (cluster(n2={"long_reads": 1}), {"last_used": 3}, 3),
        (cluster(n2={"long_reads": 2}, n3={"long_reads": 1}), {}, 3),
        (cluster(n2={"long_reads": 1, "backup_priority": 1}), {}, 2),
        (cluster(), {"tried": {2}}, 3),
        (cluster(), {"tried": {2, 3}}, 1),
        (cluster(), {"node_id": 1}, 1),
        (cluster(), {"node_id": 3, "last_used": 3}, 3),
        # A node whose last backup failed is chosen after the others, even with a high priority, but before the leader.
        (cluster(n2={"backup_priority": 9}), {"failed": {2}}, 3),
        (cluster(), {"failed": {2, 3}}, 2),
        (cluster(), {"failed": {2, 3}, "last_used": 2}, 3),
        (cluster(n2={"nobackup": True}), {"last_used": 3}, 3),
        (cluster(n2={"nobackup": True}, n3={"nobackup": True}), {}, 1),
        (cluster(n2={"nobackup": True}), {"node_id": 2}, 2),
    ],
)
def test_chooses_best_replica(survey: ClusterSurvey, arguments: dict[str, object], chosen: int) -> None:
    choice = choose_replica(survey, ReplicaCriteria(**arguments))
    assert choice.node_id == chosen
    assert choice.eligible
    assert choice.is_leader == (chosen == survey.leader_id)


@pytest.mark.parametrize(
    ("survey", "arguments", "error", "said"),
    [
        (cluster(), {"node_id": 9}, UnknownNode, "1, 2, 3"),
        (cluster(n3={"healthy": False, "detail": "does not answer"}), {}, ClusterDegraded, "node 3 does not answer"),
        (cluster(n2={"healthy": False}), {"node_id": 3}, ClusterDegraded, "node 2"),
        (
            cluster(n2={"serving": False, "detail": "is draining"}),
            {"node_id": 2},
            ClusterDegraded,
            "node 2 is draining",
        ),
        (cluster(), {"node_id": 2, "tried": {2}}, ClusterDegraded, "node 2 already failed"),
        (
            cluster(n1={"nobackup": True}, n2={"nobackup": True}, n3={"nobackup": True}),
            {},
            ClusterDegraded,
            "node 3 has backup_priority set to `never`",
        ),
        (cluster(n2={"serving": False}, n3={"serving": False}), {}, ClusterDegraded, "only node serving"),
        (
            ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True),)),
            {},
            ClusterDegraded,
            "only node serving",
        ),
        (in_maintenance(3, healthy=False), {}, ClusterDegraded, "node 2 cannot be drained while node 3 is drained"),
    ],
)
def test_choice_fails_without_eligible_replica(
    survey: ClusterSurvey, arguments: dict[str, object], error: type[QuiesceError], said: str
) -> None:
    with pytest.raises(error, match=said):
        choose_replica(survey, ReplicaCriteria(drain=DRAIN_ALWAYS, **arguments))


def test_choice_explains_reason() -> None:
    survey = cluster(n2={"backup_priority": 3, "match_index": 8_000}, n3={"nobackup": True})
    found = rank_candidates(survey, ReplicaCriteria(last_used=2, failed=frozenset({2})))
    behind = (
        "is a follower, its last backup failed, backup_priority 3, 2,000 log entries behind, "
        "was used for the previous backup"
    )
    assert [(one.node_id, one.eligible, one.is_leader, one.reason) for one in found] == [
        (2, True, False, behind),
        (1, True, True, "is the leader; leadership would be transferred first"),
        (3, False, False, "has backup_priority set to `never`"),
    ]


ONE = ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True),))


@pytest.mark.parametrize(
    ("survey", "criteria", "taken", "why"),
    [
        (cluster(n3={"healthy": False, "detail": "does not answer"}), ReplicaCriteria(), 2, "node 3 does not answer"),
        # The leader is the only one that is left.
        (
            cluster(n3={"healthy": False, "detail": "does not answer"}, n2={"nobackup": True}),
            ReplicaCriteria(),
            1,
            "node 3 does not answer",
        ),
        (ONE, ReplicaCriteria(), 1, "the only node serving clients"),
        # It failed, and may have been restarted since.
        (ONE, ReplicaCriteria(tried=frozenset({1})), 1, "node 1 already failed in this backup"),
        (cluster(n3={"healthy": False}), ReplicaCriteria(tried=frozenset({2})), 1, "node 3"),
        (cluster(), ReplicaCriteria(drain=DRAIN_NEVER), 2, "the request does not allow draining"),
    ],
)
def test_a_replica_keeps_serving_if_none_can_be_drained(
    survey: ClusterSurvey, criteria: ReplicaCriteria, taken: int, why: str
) -> None:
    choice = choose_replica(survey, criteria)
    assert (choice.node_id, choice.drain) == (taken, False)
    assert why in choice.drain_reason


def test_a_healthy_cluster_drains_the_replica() -> None:
    choice = choose_replica(cluster(), ReplicaCriteria())
    assert (choice.drain, choice.drain_reason) == (True, "the other replicas serve")


def test_choice_fails_if_no_eligible_replica_serves() -> None:
    with pytest.raises(ClusterDegraded, match="node 1 has backup_priority set to `never`"):
        choose_replica(
            ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True, nobackup=True),)), ReplicaCriteria()
        )
    with pytest.raises(ClusterDegraded, match="node 3 does not answer"):
        choose_replica(cluster(n3={"healthy": False, "detail": "does not answer"}), ReplicaCriteria(node_id=3))


def with_learner(survey: ClusterSurvey, **changes: object) -> ClusterSurvey:
    """Add node 4 as a healthy backup replica. `changes` overrides its fields."""
    learner = ReplicaStatus(4, healthy=True, serving=True, match_index=10_000, is_backup_replica=True)
    return replace(survey, learners=(replace(learner, **changes),), cluster_level=5)


@pytest.mark.parametrize(
    ("survey", "criteria"),
    [
        (cluster(n2={"backup_priority": 100}), ReplicaCriteria()),
        (cluster(), ReplicaCriteria(failed={4}, last_used=4)),
        (cluster(), ReplicaCriteria(drain=DRAIN_NEVER)),
        (in_maintenance(3), ReplicaCriteria()),
        (cluster(n2={"healthy": False}), ReplicaCriteria(drain=DRAIN_ALWAYS, wait_for_spare=True)),
        (cluster(n1={"nobackup": True}, n2={"nobackup": True}, n3={"nobackup": True}), ReplicaCriteria(tried={4})),
    ],
)
def test_backup_replica_is_preferred_and_not_drained(survey: ClusterSurvey, criteria: ReplicaCriteria) -> None:
    replica = choose_replica(with_learner(survey), criteria)
    assert (replica.node_id, replica.drain, replica.fallback_reason) == (4, False, "")


@pytest.mark.parametrize(
    ("changes", "criteria", "reason"),
    [
        ({"healthy": False, "serving": False, "detail": "is 12 s behind"}, ReplicaCriteria(), "is 12 s behind"),
        ({"has_disk_problem": True}, ReplicaCriteria(), "has a full or slow disk"),
        ({}, ReplicaCriteria(tried={4}), "already failed in this backup"),
        ({}, ReplicaCriteria(unreachable={4}), "cannot reach the repository"),
    ],
)
def test_fallback_to_a_voter_has_a_reason(changes: dict[str, object], criteria: ReplicaCriteria, reason: str) -> None:
    replica = choose_replica(with_learner(cluster(), **changes), criteria)
    assert (replica.node_id, replica.drain, replica.fallback_reason) == (2, True, f"node 4 {reason}")


def test_learner_without_the_mark_is_read_only_on_request() -> None:
    survey = with_learner(cluster(), is_backup_replica=False)
    assert [candidate.node_id for candidate in rank_candidates(survey, ReplicaCriteria())] == [2, 3, 1]
    replica = choose_replica(survey, ReplicaCriteria(node_id=4))
    assert (replica.node_id, replica.drain) == (4, False)
    with pytest.raises(ClusterDegraded, match="only voters can be drained"):
        choose_replica(survey, ReplicaCriteria(node_id=4, drain=DRAIN_ALWAYS))
    with pytest.raises(LevelTooLow):
        choose_replica(replace(survey, cluster_level=4), ReplicaCriteria(node_id=4))


def test_requested_node_has_no_fallback() -> None:
    survey = with_learner(cluster(), healthy=False, serving=False, detail="does not answer")
    assert choose_replica(survey, ReplicaCriteria(node_id=3)).fallback_reason == ""
    with pytest.raises(ClusterDegraded, match="node 4 does not answer"):
        choose_replica(survey, ReplicaCriteria(node_id=4))
