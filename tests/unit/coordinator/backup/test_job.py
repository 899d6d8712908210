"""Which replica leaves rotation."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from coordinator.backup import effects as e
from coordinator.backup import effects as h
from coordinator.backup.machine import begin, resume, step, wake_at
from coordinator.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    ClientImpact,
    Failure,
    JobTimeouts,
    Moment,
    SnapshotPosition,
)
from coordinator.backup.replicas import (
    LAG_STEP,
    ClusterSurvey,
    CurrentLease,
    Drain,
    ReplicaCriteria,
    ReplicaStatus,
    candidates,
    choose,
)
from quiesce import errors
from quiesce.errors import ClusterDegraded, LeaseInUse, QuiesceError, UnknownNode


def cluster(**changes: dict[str, object]) -> ClusterSurvey:
    """Three nodes, all well, the first leads; `n2={...}` changes node 2."""
    replicas = []
    for node_id in (1, 2, 3):
        replica = ReplicaStatus(node_id, healthy=True, serving=True, match_index=10_000)
        replicas.append(replace(replica, **changes.get(f"n{node_id}", {})))  # type: ignore[arg-type]
    return ClusterSurvey("c", 1, tuple(replicas))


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
        # A lag of a moment does not outweigh whose turn it is.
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
def test_chooses(survey: ClusterSurvey, arguments: dict[str, object], chosen: int) -> None:
    choice = choose(survey, ReplicaCriteria(**arguments))  # type: ignore[arg-type]
    assert choice.node_id == chosen
    assert choice.eligible
    assert choice.leads == (chosen == survey.leader_id)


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
        (cluster(), {"node_id": 2, "tried": {2}}, ClusterDegraded, "node 2 has failed"),
        (
            cluster(n1={"nobackup": True}, n2={"nobackup": True}, n3={"nobackup": True}),
            {},
            ClusterDegraded,
            "node 3 has `nobackup`",
        ),
        (cluster(n2={"serving": False}, n3={"serving": False}), {}, ClusterDegraded, "only one that serves"),
        (
            ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True),)),
            {},
            ClusterDegraded,
            "only one that serves",
        ),
        (replace(cluster(), lease=CurrentLease(2, "backup x", "snapshot y", 0, 7)), {}, LeaseInUse, "backup x"),
    ],
)
def test_refuses(survey: ClusterSurvey, arguments: dict[str, object], error: type[QuiesceError], said: str) -> None:
    with pytest.raises(error, match=said):
        choose(survey, ReplicaCriteria(drain=Drain.ALWAYS, **arguments))  # type: ignore[arg-type]


@pytest.mark.parametrize(("drain", "drained"), [(Drain.AUTO, False), (Drain.ALWAYS, True)])
@pytest.mark.parametrize("patient", [False, True])
def test_only_always_drains_if_the_level_allows_no_soft_drain(drain: Drain, drained: bool, patient: bool) -> None:
    survey = replace(cluster(), allows_soft_drain=False)
    assert choose(survey, ReplicaCriteria(drain=drain, patient=patient)).drain == drained


def test_refusal_of_a_second_backup_names_the_job_and_no_node() -> None:
    assert LeaseInUse(node_id=None, job_id="j1").message().startswith("Backup j1 is running.")


def test_says_why() -> None:
    survey = cluster(n2={"backup_priority": 3, "match_index": 8_000}, n3={"nobackup": True})
    found = candidates(survey, ReplicaCriteria(last_used=2, failed=frozenset({2})))
    behind = "does not lead, its last backup failed, backup_priority 3, 2,000 log entries behind, was the last one used"
    assert [(one.node_id, one.eligible, one.leads, one.why) for one in found] == [
        (2, True, False, behind),
        (1, True, True, "leads; another node would become the leader first"),
        (3, False, False, "has `nobackup` in its configuration"),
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
        (ONE, ReplicaCriteria(), 1, "the only one that serves clients"),
        # It failed, and may have been restarted since.
        (ONE, ReplicaCriteria(tried=frozenset({1})), 1, "node 1 has failed in this backup"),
        (cluster(n3={"healthy": False}), ReplicaCriteria(tried=frozenset({2})), 1, "node 3"),
        (cluster(), ReplicaCriteria(drain=Drain.NEVER), 2, "the request does not allow draining"),
    ],
)
def test_a_replica_keeps_serving_if_none_can_be_drained(
    survey: ClusterSurvey, criteria: ReplicaCriteria, taken: int, why: str
) -> None:
    choice = choose(survey, criteria)
    assert (choice.node_id, choice.drain) == (taken, False)
    assert why in choice.drain_why


def test_a_healthy_cluster_drains_the_replica() -> None:
    choice = choose(cluster(), ReplicaCriteria())
    assert (choice.drain, choice.drain_why) == (True, "the other replicas serve")


def test_no_way_is_left_if_no_replica_that_may_be_taken_serves() -> None:
    with pytest.raises(ClusterDegraded, match="node 1 has `nobackup`"):
        choose(ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True, nobackup=True),)), ReplicaCriteria())
    with pytest.raises(ClusterDegraded, match="node 3 does not answer"):
        choose(cluster(n3={"healthy": False, "detail": "does not answer"}), ReplicaCriteria(node_id=3))


LOG_POSITION = SnapshotPosition(1, 2, 3)
LOST = Failure.of(errors.Unavailable(addresses="n:2", seconds=1, detail="connection reset"))
POLICY = JobTimeouts(move_ms=5_000, lease_ms=30_000)


def survey(*, down: tuple[int, ...] = (), leader: int = 1, out: int = 2) -> ClusterSurvey:
    replicas = [
        ReplicaStatus(n, healthy=n not in down, serving=n not in (out, *down), detail="is away") for n in (1, 2, 3)
    ]
    return ClusterSurvey("c", leader, tuple(replicas))


def at_snapshot(request: BackupRequest) -> BackupJob:
    job, _ = begin(request, POLICY, Moment(0, 0))
    job, _ = step(job, h.RepositoryReady(job.ticket), Moment(1, 1))
    job, _ = step(job, h.Surveyed(job.ticket, survey(out=0), "snapshot"), Moment(1, 1))
    job, _ = step(job, h.Acquired(job.ticket, 10), Moment(1, 1))
    job, _ = step(job, h.Drained(job.ticket), Moment(1, 1))
    job, _ = step(job, h.CheckpointProposed(job.ticket, LOG_POSITION), Moment(1, 1))
    job, _ = step(job, h.Checkpointed(job.ticket), Moment(1, 1))
    assert (job.step, job.node_id) == (BackupStep.SNAPSHOT, 2)
    return job


def failed(job: BackupJob, failure: Failure = LOST, at: int = 2) -> tuple[BackupJob, list[e.BackupEffect]]:
    return step(job, h.EffectFailed(job.ticket, failure), Moment(at, at))


def test_it_waits_for_the_one_that_failed_to_be_back_and_renews_meanwhile() -> None:
    job, wanted = failed(at_snapshot(BackupRequest("job", "r")))
    assert [type(one) for one in wanted] == [e.Abort, e.SurveyCluster]
    assert wanted[-1].epoch == 10
    job, [look] = step(job, h.Surveyed(job.ticket, survey(down=(2,)), ""), Moment(100, 100))
    assert isinstance(look, e.SurveyCluster)
    assert look.pause_ms
    # The leader looks for itself, and may not have heard of it yet.
    job, [move] = step(job, h.Surveyed(job.ticket, survey(), ""), Moment(1_200, 1_200))
    assert isinstance(move, e.MoveLease)
    assert (move.node_id, move.epoch, move.ttl_ms) == (3, 10, 30_000)
    job, wanted = failed(job, Failure.of(errors.ClusterDegraded(detail="node 2 does not answer")), at=1_300)
    assert isinstance(wanted[-1], e.SurveyCluster)
    job, [move] = step(job, h.Surveyed(job.ticket, survey(), ""), Moment(2_400, 2_400))
    job, [drained] = step(job, h.Moved(job.ticket, 3), Moment(2_500, 2_500))
    assert isinstance(drained, e.AwaitDrained)
    assert drained.node_id == 3
    job, [checkpoint] = step(job, h.Drained(job.ticket), Moment(2_600, 2_600))
    assert checkpoint == e.AwaitCheckpoint(job.ticket, 10, 3, LOG_POSITION.index)
    assert (job.attempt, job.tried, job.log_position) == (2, {2}, LOG_POSITION)


@pytest.mark.parametrize(
    "seen", [survey(leader=3), survey(leader=3, down=(1,)), None], ids=["only the leader is left", "degraded", "late"]
)
def test_else_it_gives_the_lease_back_and_begins_anew(seen: ClusterSurvey | None) -> None:
    job, _ = failed(at_snapshot(BackupRequest("job", "r", failed=frozenset())))
    job = msgspec.structs.replace(job, tried=job.tried | {1})
    at = 2
    while job.step is BackupStep.MOVE:
        at += 1_000
        job, wanted = step(job, h.Surveyed(job.ticket, seen, "") if seen else h.TimePassed(), Moment(at, at))
        if job.step is BackupStep.MOVE:
            job, wanted = step(job, h.TimePassed(), Moment(at, at))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job, [look] = step(job, h.Released(job.ticket), Moment(at, at))
    assert isinstance(look, e.SurveyCluster)
    assert (job.step, job.attempt, job.epoch, job.log_position) == (BackupStep.CHOOSE, 2, 0, None)


def test_a_lease_that_ends_meanwhile_is_no_end_of_the_backup() -> None:
    job, _ = failed(at_snapshot(BackupRequest("job", "r")))
    job, _ = step(job, h.Surveyed(job.ticket, survey(), ""), Moment(3, 3))
    job, wanted = failed(job, Failure.of(errors.LeaseLost(epoch=10)), at=4)
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job, _ = failed(at_snapshot(BackupRequest("job", "r")))
    assert job.lease is not None
    until = job.lease.until
    job, wanted = step(msgspec.structs.replace(job, deadline=until), h.TimePassed(), Moment(until, until))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)


def test_a_coordinator_that_stood_still_asks_first_whose_the_lease_is() -> None:
    job = at_snapshot(BackupRequest("job", "r"))
    waited_for = job.ticket
    job, wanted = step(job, h.TimePassed(), Moment(600_000, 600_000))
    assert (job.step, job.left_at, job.resumed, job.failure) == (BackupStep.RESUME, BackupStep.SNAPSHOT, 1, None)
    assert e.Abort(waited_for, 10) in wanted
    assert isinstance(wanted[-1], e.FindLease)
    # The lease has ended: the job starts again.
    job, _ = step(job, h.LeaseFound(job.ticket, 0, 0, "fresh"), Moment(600_001, 600_001))
    assert (job.step, job.attempt) == (BackupStep.CHOOSE, 2)


def test_one_that_was_named_and_one_without_a_mark_do_not_move() -> None:
    job, wanted = failed(at_snapshot(BackupRequest("job", "r", node_id=2)))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job = msgspec.structs.replace(at_snapshot(BackupRequest("job", "r")), log_position=None, step=BackupStep.DRAIN)
    job, wanted = failed(job)
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)


@pytest.mark.parametrize("holder", [2, 3])
def test_who_goes_on_for_a_coordinator_that_died_in_it_takes_the_lease_where_it_is(holder: int) -> None:
    left, _ = failed(at_snapshot(BackupRequest("job", "r")))
    job, _ = resume(left, Moment(5_000, 5_000))
    job, _ = step(job, h.LeaseFound(job.ticket, 10, holder, "fresh"), Moment(5_001, 5_001))
    job, [checkpoint] = step(job, h.TakenOver(job.ticket, 77), Moment(5_002, 5_002))
    assert checkpoint == e.AwaitCheckpoint(job.ticket, 10, holder, LOG_POSITION.index)
    # Where that is the one that failed, it moves now.
    if holder == 2:
        job, wanted = failed(job, at=5_003)
        assert isinstance(wanted[-1], e.SurveyCluster)
        assert job.step is BackupStep.MOVE


def test_a_serving_replica_goes_on_if_the_cluster_stays_degraded() -> None:
    job, _ = failed(at_snapshot(BackupRequest("job", "r")))
    job, [look] = step(job, h.Surveyed(job.ticket, survey(down=(2,)), ""), Moment(2_000, 2_000))
    assert isinstance(look, e.SurveyCluster), "the replica that failed may be back soon"
    job, [move] = step(job, h.Surveyed(job.ticket, survey(down=(2,)), ""), Moment(3_000, 3_000))
    assert isinstance(move, e.MoveLease)
    assert (move.node_id, move.keep_serving) == (3, True)
    job, [checkpoint] = step(job, h.Moved(job.ticket, 3), Moment(3_100, 3_100))
    assert checkpoint == e.AwaitCheckpoint(job.ticket, 10, 3, LOG_POSITION.index)
    assert (job.drains, "node 2 is away" in job.drain_why) == (False, True)


def test_a_replica_is_not_kept_drained_for_a_backup_that_makes_no_progress() -> None:
    job = at_snapshot(BackupRequest("job", "r"))
    for at in (10_000, 20_000):
        job, [renewal] = step(job, h.TimePassed(), Moment(at + 1, at + 1))
        assert isinstance(renewal, e.RenewLease)
        assert not renewal.keep_serving
        job, _ = step(job, h.Renewed(renewal.ticket), Moment(at + 2, at + 2))
        job, _ = step(job, h.Paced(job.ticket, ClientImpact()), Moment(at + 3, at + 3))
    assert wake_at(job) == 30_001
    job, [renewal] = step(job, h.TimePassed(), Moment(30_001, 30_001))
    assert isinstance(renewal, e.RenewLease)
    assert renewal.keep_serving
    assert job.step is BackupStep.SNAPSHOT, "it may still get on"
