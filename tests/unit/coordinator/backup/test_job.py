"""Which replica leaves rotation."""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest

from coordinator.jobs.backup import effects as e
from coordinator.jobs.backup import effects as h
from coordinator.jobs.backup.machine import begin_job, compute_wake_ms, resume_job, step_job
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    ClientImpact,
    ClockReading,
    JobFailure,
    JobTimeouts,
    SnapshotPosition,
)
from coordinator.jobs.backup.replicas import (
    LAG_STEP,
    ClusterSurvey,
    CurrentLease,
    DrainMode,
    ReplicaCriteria,
    ReplicaStatus,
    choose_replica,
    rank_candidates,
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
def test_chooses_best_replica(survey: ClusterSurvey, arguments: dict[str, object], chosen: int) -> None:
    choice = choose_replica(survey, ReplicaCriteria(**arguments))  # type: ignore[arg-type]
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
def test_choice_fails_without_eligible_replica(
    survey: ClusterSurvey, arguments: dict[str, object], error: type[QuiesceError], said: str
) -> None:
    with pytest.raises(error, match=said):
        choose_replica(survey, ReplicaCriteria(drain=DrainMode.ALWAYS, **arguments))  # type: ignore[arg-type]


def test_refusal_of_a_second_backup_names_the_job_and_no_node() -> None:
    assert LeaseInUse(node_id=None, job_id="j1").message().startswith("Backup j1 is running.")


def test_choice_explains_reason() -> None:
    survey = cluster(n2={"backup_priority": 3, "match_index": 8_000}, n3={"nobackup": True})
    found = rank_candidates(survey, ReplicaCriteria(last_used=2, failed=frozenset({2})))
    behind = "does not lead, its last backup failed, backup_priority 3, 2,000 log entries behind, was the last one used"
    assert [(one.node_id, one.eligible, one.is_leader, one.reason) for one in found] == [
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
        (cluster(), ReplicaCriteria(drain=DrainMode.NEVER), 2, "the request does not allow draining"),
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
    with pytest.raises(ClusterDegraded, match="node 1 has `nobackup`"):
        choose_replica(
            ClusterSurvey("c", 1, (ReplicaStatus(1, healthy=True, serving=True, nobackup=True),)), ReplicaCriteria()
        )
    with pytest.raises(ClusterDegraded, match="node 3 does not answer"):
        choose_replica(cluster(n3={"healthy": False, "detail": "does not answer"}), ReplicaCriteria(node_id=3))


LOG_POSITION = SnapshotPosition(1, 2, 3)
LOST = JobFailure.from_error(errors.Unavailable(addresses="n:2", seconds=1, detail="connection reset"))
POLICY = JobTimeouts(move_ms=5_000, lease_ms=30_000)


def survey(*, down: tuple[int, ...] = (), leader: int = 1, out: int = 2) -> ClusterSurvey:
    replicas = [
        ReplicaStatus(n, healthy=n not in down, serving=n not in (out, *down), detail="is away") for n in (1, 2, 3)
    ]
    return ClusterSurvey("c", leader, tuple(replicas))


def at_snapshot(request: BackupRequest) -> BackupJob:
    job, _ = begin_job(request, POLICY, ClockReading(0, 0))
    job, _ = step_job(job, h.RepositoryReady(job.effect_id), ClockReading(1, 1))
    job, _ = step_job(job, h.ClusterSurveyed(job.effect_id, survey(out=0), "snapshot"), ClockReading(1, 1))
    job, _ = step_job(job, h.LeaseAcquired(job.effect_id, 10), ClockReading(1, 1))
    job, _ = step_job(job, h.ReplicaDrained(job.effect_id), ClockReading(1, 1))
    job, _ = step_job(job, h.CheckpointProposed(job.effect_id, LOG_POSITION), ClockReading(1, 1))
    job, _ = step_job(job, h.CheckpointReady(job.effect_id), ClockReading(1, 1))
    assert (job.step, job.node_id) == (BackupStep.SNAPSHOT, 2)
    return job


def fail_step(job: BackupJob, failure: JobFailure = LOST, at: int = 2) -> tuple[BackupJob, list[e.BackupEffect]]:
    return step_job(job, h.EffectFailed(job.effect_id, failure), ClockReading(at, at))


def test_move_waits_for_failed_replica_and_renews_lease() -> None:
    job, wanted = fail_step(at_snapshot(BackupRequest("job", "r")))
    assert [type(one) for one in wanted] == [e.Abort, e.SurveyCluster]
    assert wanted[-1].epoch == 10
    job, [look] = step_job(job, h.ClusterSurveyed(job.effect_id, survey(down=(2,)), ""), ClockReading(100, 100))
    assert isinstance(look, e.SurveyCluster)
    assert look.pause_ms
    # The leader looks for itself, and may not have heard of it yet.
    job, [move] = step_job(job, h.ClusterSurveyed(job.effect_id, survey(), ""), ClockReading(1_200, 1_200))
    assert isinstance(move, e.MoveLease)
    assert (move.node_id, move.epoch, move.ttl_ms) == (3, 10, 30_000)
    job, wanted = fail_step(
        job, JobFailure.from_error(errors.ClusterDegraded(detail="node 2 does not answer")), at=1_300
    )
    assert isinstance(wanted[-1], e.SurveyCluster)
    job, [move] = step_job(job, h.ClusterSurveyed(job.effect_id, survey(), ""), ClockReading(2_400, 2_400))
    job, [drained] = step_job(job, h.LeaseMoved(job.effect_id, 3), ClockReading(2_500, 2_500))
    assert isinstance(drained, e.AwaitDrained)
    assert drained.node_id == 3
    job, [checkpoint] = step_job(job, h.ReplicaDrained(job.effect_id), ClockReading(2_600, 2_600))
    assert checkpoint == e.AwaitCheckpoint(job.effect_id, 10, 3, LOG_POSITION.index)
    assert (job.attempt, job.tried, job.log_position) == (2, {2}, LOG_POSITION)


@pytest.mark.parametrize(
    "seen", [survey(leader=3), survey(leader=3, down=(1,)), None], ids=["only the leader is left", "degraded", "late"]
)
def test_failed_move_releases_lease_and_starts_new_attempt(seen: ClusterSurvey | None) -> None:
    job, _ = fail_step(at_snapshot(BackupRequest("job", "r", failed=frozenset())))
    job = msgspec.structs.replace(job, tried=job.tried | {1})
    at = 2
    while job.step is BackupStep.MOVE:
        at += 1_000
        job, wanted = step_job(
            job, h.ClusterSurveyed(job.effect_id, seen, "") if seen else h.TimePassed(), ClockReading(at, at)
        )
        if job.step is BackupStep.MOVE:
            job, wanted = step_job(job, h.TimePassed(), ClockReading(at, at))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job, [look] = step_job(job, h.LeaseReleased(job.effect_id), ClockReading(at, at))
    assert isinstance(look, e.SurveyCluster)
    assert (job.step, job.attempt, job.epoch, job.log_position) == (BackupStep.CHOOSE, 2, 0, None)


def test_lease_expiry_during_move_does_not_end_backup() -> None:
    job, _ = fail_step(at_snapshot(BackupRequest("job", "r")))
    job, _ = step_job(job, h.ClusterSurveyed(job.effect_id, survey(), ""), ClockReading(3, 3))
    job, wanted = fail_step(job, JobFailure.from_error(errors.LeaseLost(epoch=10)), at=4)
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job, _ = fail_step(at_snapshot(BackupRequest("job", "r")))
    assert job.lease is not None
    until = job.lease.expires_at
    job, wanted = step_job(msgspec.structs.replace(job, deadline=until), h.TimePassed(), ClockReading(until, until))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)


def test_suspended_coordinator_checks_lease_owner_first() -> None:
    job = at_snapshot(BackupRequest("job", "r"))
    waited_for = job.effect_id
    job, wanted = step_job(job, h.TimePassed(), ClockReading(600_000, 600_000))
    assert (job.step, job.left_at, job.resumed, job.failure) == (BackupStep.RESUME, BackupStep.SNAPSHOT, 1, None)
    assert e.Abort(waited_for, 10) in wanted
    assert isinstance(wanted[-1], e.FindLease)
    # The lease has ended: the job starts again.
    job, _ = step_job(job, h.LeaseFound(job.effect_id, 0, 0, "fresh"), ClockReading(600_001, 600_001))
    assert (job.step, job.attempt) == (BackupStep.CHOOSE, 2)


def test_lease_does_not_move_for_requested_node_or_without_log_position() -> None:
    job, wanted = fail_step(at_snapshot(BackupRequest("job", "r", node_id=2)))
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)
    job = msgspec.structs.replace(at_snapshot(BackupRequest("job", "r")), log_position=None, step=BackupStep.DRAIN)
    job, wanted = fail_step(job)
    assert any(isinstance(one, e.ReleaseLease) for one in wanted)


@pytest.mark.parametrize("holder", [2, 3])
def test_takeover_during_move_uses_current_lease_node(holder: int) -> None:
    left, _ = fail_step(at_snapshot(BackupRequest("job", "r")))
    job, _ = resume_job(left, ClockReading(5_000, 5_000))
    job, _ = step_job(job, h.LeaseFound(job.effect_id, 10, holder, "fresh"), ClockReading(5_001, 5_001))
    job, [checkpoint] = step_job(job, h.LeaseTakenOver(job.effect_id, 77), ClockReading(5_002, 5_002))
    assert checkpoint == e.AwaitCheckpoint(job.effect_id, 10, holder, LOG_POSITION.index)
    # Where that is the one that failed, it moves now.
    if holder == 2:
        job, wanted = fail_step(job, at=5_003)
        assert isinstance(wanted[-1], e.SurveyCluster)
        assert job.step is BackupStep.MOVE


def test_serving_replica_continues_if_cluster_stays_degraded() -> None:
    job, _ = fail_step(at_snapshot(BackupRequest("job", "r")))
    job, [look] = step_job(job, h.ClusterSurveyed(job.effect_id, survey(down=(2,)), ""), ClockReading(2_000, 2_000))
    assert isinstance(look, e.SurveyCluster), "the replica that failed may be back soon"
    job, [move] = step_job(job, h.ClusterSurveyed(job.effect_id, survey(down=(2,)), ""), ClockReading(3_000, 3_000))
    assert isinstance(move, e.MoveLease)
    assert (move.node_id, move.keep_serving) == (3, True)
    job, [checkpoint] = step_job(job, h.LeaseMoved(job.effect_id, 3), ClockReading(3_100, 3_100))
    assert checkpoint == e.AwaitCheckpoint(job.effect_id, 10, 3, LOG_POSITION.index)
    assert (job.drains, "node 2 is away" in job.drain_reason) == (False, True)


def test_a_replica_is_not_kept_drained_for_a_backup_that_makes_no_progress() -> None:
    job = at_snapshot(BackupRequest("job", "r"))
    for at in (10_000, 20_000):
        job, [renewal] = step_job(job, h.TimePassed(), ClockReading(at + 1, at + 1))
        assert isinstance(renewal, e.RenewLease)
        assert not renewal.keep_serving
        job, _ = step_job(job, h.LeaseRenewed(renewal.effect_id), ClockReading(at + 2, at + 2))
        job, _ = step_job(job, h.ImpactReported(job.effect_id, ClientImpact()), ClockReading(at + 3, at + 3))
    assert compute_wake_ms(job) == 30_001
    job, [renewal] = step_job(job, h.TimePassed(), ClockReading(30_001, 30_001))
    assert isinstance(renewal, e.RenewLease)
    assert renewal.keep_serving
    assert job.step is BackupStep.SNAPSHOT, "it may still get on"
