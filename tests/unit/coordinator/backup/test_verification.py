"""Verification of replicas: which snapshot is published, and what the job reports."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.backup import effects as e
from coordinator.backup import effects as h
from coordinator.backup.cluster import APART_S, ReplicaVerification
from coordinator.backup.effects import ProposeCheckpoint, TakeSnapshot
from coordinator.backup.jobs import JOBS
from coordinator.backup.machine import begin, step
from coordinator.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    JobTimeouts,
    Moment,
    SnapshotPosition,
    diverged_last,
    failed_last,
    job_message,
)
from coordinator.backup.replicas import ClusterSurvey, Judgement, ReplicaContentId, ReplicaStatus, judge
from coordinator.backup.runner import BackupRunner
from coordinator.documents import StoredDocument
from coordinator.repositories import Repositories
from coordinator.runs import RunHistory
from quiesce.errors import DamagedStore, NoCheckpoint, ReplicaDiverged, Unavailable
from quiesce.records import RID
from quiesce.repository import open_repository
from quiesce.snapshot import decode_manifest
from quiesce.v1.verify_pb2 import ComputeContentIdRequest
from tests.unit.coordinator.fakes import NOTHING, POLICY, FakeCluster, make_histories, new_repository, new_threads
from tests.virtual_time import in_virtual_time

A, B, C = "a" * 64, "b" * 64, "c" * 64


def others(**said: str) -> list[ReplicaContentId]:
    """Content ids by node, as in n1="a…"; `-` stands for none, `!` for a damaged store."""
    made = []
    for name, content in said.items():
        node = int(name[1:])
        if content in "-!":
            made.append(ReplicaContentId(node, why="why", damaged=content == "!"))
        else:
            made.append(ReplicaContentId(node, content))
    return made


def outcome(judgement: Judgement) -> tuple[bool, tuple[int, ...], tuple[int, ...]]:
    return judgement.refusal is None, judgement.diverged, judgement.agreeing


def test_the_majority_of_those_who_answer_is_right() -> None:
    assert outcome(judge(2, A, others(n1=A, n3=A))) == (True, (), (1, 2, 3))
    assert outcome(judge(2, A, others(n1=A, n3=B))) == (True, (3,), (1, 2))
    assert outcome(judge(2, B, others(n1=A, n3=A))) == (False, (2,), ())
    assert outcome(judge(2, B, others(n1=A, n3=A, n4=A, n5=C))) == (False, (2, 5), ())
    assert outcome(judge(2, A, others(n1=A, n3=A, n4=B, n5=B))) == (True, (4, 5), (1, 2, 3))


def test_without_a_majority_nobody_knows_who_is_right() -> None:
    for judgement in (
        judge(2, A, others(n1=B)),
        judge(2, A, others(n1=B, n3="-")),
        judge(2, A, others(n1=B, n3=C)),
        judge(2, A, others(n1=A, n3=B, n4=B)),
        # More than any other, and not a majority.
        judge(2, A, others(n1=A, n3=B, n4=C)),
    ):
        assert outcome(judgement) == (False, (), ())
        assert judgement.refusal is not None
        assert "no majority" in judgement.refusal.message()


def test_who_does_not_answer_is_noted_and_stops_nothing() -> None:
    judgement = judge(2, A, others(n1="-", n3="-"))
    assert outcome(judgement) == (True, (), (2,))
    assert judgement.notes == ("node 1 was not verified: why", "node 3 was not verified: why")
    assert outcome(judge(2, A, [])) == (True, (), (2,))
    assert outcome(judge(2, A, others(n1="!", n3=A))) == (True, (1,), (2, 3))
    assert outcome(judge(2, A, others(n1="!", n3=B))) == (False, (1,), ())


@given(st.text("abc", min_size=1, max_size=1), st.lists(st.sampled_from(["a", "b", "c", "-", "!"]), max_size=6))
def test_the_rule(own: str, said: list[str]) -> None:
    judgement = judge(1, own, others(**{f"n{node}": what for node, what in enumerate(said, 2)}))
    answers = {1: own} | {node: what for node, what in enumerate(said, 2) if what in "abc"}
    [right] = [what for what, n in Counter(answers.values()).items() if 2 * n > len(answers)] or [None]
    assert (judgement.refusal is None) == (own == right)
    wrong = {node for node, what in answers.items() if right is not None and what != right}
    assert set(judgement.diverged) == wrong | {node for node, what in enumerate(said, 2) if what == "!"}
    assert set(judgement.agreeing) == ({node for node in answers if node not in wrong} if own == right else set())


def test_a_slow_replica_still_votes_with_its_checksum() -> None:
    slow = [ReplicaContentId(node, why="slow", checksum=B) for node in (1, 3)]
    assert outcome(judge(2, A, slow, checksum=C)) == (False, (2,), ())
    assert outcome(judge(2, A, slow, checksum=B)) == (True, (), (2,))
    assert outcome(judge(2, A, slow[:1], checksum=C)) == (False, (), ())
    assert outcome(judge(2, A, [slow[0], ReplicaContentId(3, C, checksum=C)], checksum=B)) == (True, (3,), (2,))


def test_old_nodes_with_one_base_do_not_outvote_a_node_that_read_all() -> None:
    old = [ReplicaContentId(node, B, trusted_base=True) for node in (1, 3)]
    assert outcome(judge(2, A, old)) == (False, (), ())
    assert outcome(judge(2, B, [old[0], ReplicaContentId(3, A)], trusted_base=True)) == (False, (), ())
    assert outcome(judge(2, A, [old[0], ReplicaContentId(3, B)])) == (False, (2,), ())
    assert outcome(judge(2, B, old, trusted_base=True)) == (True, (), (1, 2, 3))


def test_equal_checksums_do_not_hide_another_schema() -> None:
    answers = [ReplicaContentId(node, B, checksum=C) for node in (1, 3)]
    assert outcome(judge(2, A, answers, checksum=C)) == (False, (2,), ())


def test_a_mismatch_names_a_node_only_if_another_one_is_right() -> None:
    mismatched = [ReplicaContentId(node, checksum=C, mismatched=True) for node in (1, 3)]
    assert outcome(judge(2, "", mismatched)) == (False, (), ())
    assert outcome(judge(2, "", others(n1=A, n3=A))) == (False, (2,), ())
    assert outcome(judge(2, A, [mismatched[0], ReplicaContentId(3, A)], checksum=C)) == (True, (1,), (2, 3))


def test_a_diverged_node_has_no_vote_and_stays_named_until_it_agrees() -> None:
    for content_id, expected in ((B, (True, (1,), (2,))), ("", (True, (1,), (2,))), (A, (True, (), (1, 2)))):
        assert outcome(judge(2, A, [ReplicaContentId(1, content_id, was_diverged=True)])) == expected


def taken(job: BackupJob, content: str, *said: ReplicaContentId) -> h.Taken:
    return h.Taken(job.ticket, b"draft", "all of it", content, said)


def at_snapshot(request: BackupRequest) -> tuple[BackupJob, list[e.BackupEffect]]:
    job, _ = begin(request, JobTimeouts(), Moment(0, 0))
    return onwards(job, last_node=0)


def moved(job: BackupJob) -> tuple[BackupJob, e.BackupEffect]:
    """Bring a job that has failed on node 2 to its snapshot of node 3."""
    survey = ClusterSurvey("c", 1, tuple(ReplicaStatus(n, healthy=True, serving=n != 2) for n in (1, 2, 3)))
    job, [move] = step(job, h.Surveyed(job.ticket, survey, "unused"), Moment(3, 3))
    assert isinstance(move, e.MoveLease)
    for answer in (h.Moved(job.ticket, move.node_id), h.Drained, h.Checkpointed):
        job, [effect] = step(job, answer if isinstance(answer, h.Moved) else answer(job.ticket), Moment(3, 3))
    return job, effect


def onwards(job: BackupJob, last_node: int) -> tuple[BackupJob, list[e.BackupEffect]]:
    """Bring a job from where it looks around to its snapshot."""
    survey = ClusterSurvey("c", 1, tuple(ReplicaStatus(n, healthy=True, serving=True) for n in (1, 2, 3)))
    wanted: list[e.BackupEffect] = []
    if job.step is BackupStep.CHECK:
        job, _ = step(job, h.RepositoryReady(job.ticket), Moment(1, 1))
    answers = (
        lambda: h.Surveyed(job.ticket, survey, "snapshot"),
        lambda: h.Acquired(job.ticket, 10 + last_node),
        lambda: h.Drained(job.ticket),
        lambda: h.CheckpointProposed(job.ticket, SnapshotPosition(1, 2, 3)),
        lambda: h.Checkpointed(job.ticket),
    )
    for answer in answers:
        job, wanted = step(job, answer(), Moment(1, 1))
    assert job.step is BackupStep.SNAPSHOT
    return job, wanted


def test_a_refused_replica_is_named_and_another_takes_over() -> None:
    job, [effect] = at_snapshot(BackupRequest("job", "repository"))
    assert isinstance(effect, e.TakeSnapshot)
    assert (effect.node_id, effect.verifying_nodes) == (2, (1, 3))
    job, wanted = step(job, taken(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), Moment(2, 2))
    assert job.step is BackupStep.MOVE
    assert not any(isinstance(one, e.Publish | e.RenewLease) for one in wanted)
    job, effect = moved(job)
    assert isinstance(effect, e.TakeSnapshot)
    assert (job.log_position, effect.epoch) == (SnapshotPosition(1, 2, 3), 10), "at the same mark, under the same lease"
    assert (effect.node_id, effect.verifying_nodes) == (3, (1, 2))
    job, _ = step(job, taken(job, A, ReplicaContentId(1, A), ReplicaContentId(2, B)), Moment(4, 4))
    assert job.step is BackupStep.FENCE
    job, wanted = step(job, h.Renewed(job.ticket), Moment(5, 5))
    [publish] = [one for one in wanted if isinstance(one, e.Publish)]
    assert publish.replica_content_ids == ((1, A), (2, B), (3, A))
    for answer in (h.Published, h.Released, h.Returned):
        job, _ = step(job, answer(job.ticket), Moment(6, 6))
    assert (job.state, job.diverged, job.agreeing) == ("succeeded", {2}, (1, 3))
    assert JOBS.decode(JOBS.encode(job)) == job
    assert list(job_message(job).diverged_nodes) == [2]
    # Not soon again; until it attests what the others hold.
    assert diverged_last([job]) == {2}
    assert 2 in failed_last([job], now_ms=0)
    healed = replace(job, diverged=frozenset(), agreeing=(1, 2, 3))
    assert diverged_last([healed, job]) == frozenset()
    assert diverged_last([job, healed]) == {2}


def test_a_backup_does_not_move_to_a_node_without_the_checkpoint() -> None:
    job, _ = at_snapshot(BackupRequest("job", "repository"))
    job, _ = step(job, taken(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), Moment(2, 2))
    # Node 3 has joined after the log position. It would be the first choice.
    replicas = tuple(
        ReplicaStatus(node, healthy=True, serving=True, applied_index=50, checkpoints=() if node == 3 else (job.epoch,))
        for node in (1, 2, 3, 4)
    )
    job, [move] = step(job, h.Surveyed(job.ticket, ClusterSurvey("c", 1, replicas), "unused"), Moment(3, 3))
    assert isinstance(move, e.MoveLease)
    assert move.node_id == 4


def test_a_replica_that_was_wanted_and_has_diverged_fails_the_backup() -> None:
    job, _ = at_snapshot(BackupRequest("job", "repository", node_id=2))
    job, _ = step(job, taken(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), Moment(2, 2))
    for answer in (h.Released, h.Returned):
        job, _ = step(job, answer(job.ticket), Moment(3, 3))
    assert job.state == "failed"
    assert isinstance(job.error(), ReplicaDiverged)
    assert job.diverged == {2}
    assert job.failed_nodes == {2}


OTHER = "ab" * 32


@pytest.fixture
def cluster() -> FakeCluster:
    return FakeCluster()


async def asked(cluster: FakeCluster, within_s: float = 5.0, stall_s: float = 1.0) -> dict[int, ReplicaContentId]:
    async with ReplicaVerification(
        cluster, (1, 3), ComputeContentIdRequest(epoch=1), stall_s=stall_s
    ) as verifying_nodes:
        found = await verifying_nodes.finish(within_s, lambda: None)
    return {one.node_id: one for one in found}


@in_virtual_time
async def test_every_answer_has_its_place(cluster: FakeCluster) -> None:
    cluster.held[3] = OTHER
    assert await asked(cluster) == {1: ReplicaContentId(1, NOTHING), 3: ReplicaContentId(3, OTHER)}
    damage = DamagedStore(path="p", detail="checksum")
    cluster.verification_fails = {1: damage, 3: NoCheckpoint(node_id=3, epoch=1)}
    found = await asked(cluster)
    assert found[1] == ReplicaContentId(1, why=damage.message(), damaged=True)
    assert not found[3].damaged
    assert "no checkpoint" in found[3].why


@in_virtual_time
async def test_one_that_is_away_for_a_moment_is_asked_again(cluster: FakeCluster) -> None:
    cluster.fail["compute_content_id"] = [Unavailable(addresses="n", seconds=1, detail="restarting")] * 2
    assert await asked(cluster, stall_s=4.0) == {1: ReplicaContentId(1, NOTHING), 3: ReplicaContentId(3, NOTHING)}
    cluster.verification_fails[1] = Unavailable(addresses="n", seconds=1, detail="gone")
    assert "gone" in (await asked(cluster, stall_s=0.2))[1].why


@in_virtual_time
async def test_one_that_does_not_end_is_not_waited_for(cluster: FakeCluster) -> None:
    cluster.verification_may_end[3].clear()
    found = await asked(cluster, within_s=0.3)
    assert found[1].content_id == NOTHING
    assert found[3].why == "it had read 2 of 3 pages when it was not waited for any longer"


@in_virtual_time
async def test_during_a_long_snapshot_they_begin_one_after_the_other(cluster: FakeCluster) -> None:
    def count() -> int:
        return cluster.calls.count("compute_content_id")

    async with ReplicaVerification(cluster, (1, 3), ComputeContentIdRequest(epoch=1), stall_s=1.0) as verification:
        await asyncio.sleep(0.05)
        assert count() == 0, "the worker of the snapshot starts alone"
        verification.begin(10**6)
        await asyncio.sleep(0.05)
        assert count() == 0
        await asyncio.sleep(APART_S)
        assert count() == 1
        await verification.finish(5.0, lambda: None)
        assert count() == 2, "the snapshot is taken: no reason to wait"
    async with ReplicaVerification(cluster, (1, 3), ComputeContentIdRequest(epoch=1), stall_s=1.0) as verification:
        verification.begin(100)
        await asyncio.sleep(0.05)
        assert count() == 4


@in_virtual_time
async def test_a_fault_in_asking_is_no_fault_of_the_backup(cluster: FakeCluster, monkeypatch: Any) -> None:
    def broken(*_: object, **__: object) -> None:
        raise KeyError("mistake")

    monkeypatch.setattr(cluster, "compute_content_id", broken)
    assert "KeyError" in (await asked(cluster))[1].why


async def test_a_snapshot_comes_with_what_the_others_hold(cluster: FakeCluster, tmp_path: Path) -> None:
    snapshots = Repositories(new_threads())
    job, _ = begin(BackupRequest("job", "r"), replace(POLICY, stall_ms=4_000), Moment(0, 0))
    runner = BackupRunner(
        job,
        [],
        StoredDocument(RID(0, 0), 1, job),
        history=RunHistory(cluster, JOBS, kept=1),
        histories=make_histories(cluster),
        nodes=cluster,
        repositories=snapshots,
        clock=lambda: Moment(0, 0),
        new_snapshot_id=lambda: "s",
    )
    cluster.lease = await cluster.drain(2, "o", "r", 60_000)
    repository = new_repository(tmp_path)
    marked = await runner._carry_out(ProposeCheckpoint(1, cluster.epoch))
    assert isinstance(marked, h.CheckpointProposed)
    assert cluster.calls[-1] == "checkpoint"
    cluster.held[3] = OTHER
    snapshot_id = "20261119T000000Z-000001"
    taken = await runner._carry_out(TakeSnapshot(2, cluster.epoch, 2, snapshot_id, repository, (), 0, (1, 3)))
    assert isinstance(taken, h.Taken)
    assert taken.content_id == decode_manifest(taken.draft).content_id == NOTHING
    assert taken.replica_content_ids == (ReplicaContentId(1, NOTHING), ReplicaContentId(3, OTHER))
    said = {2: NOTHING, 1: NOTHING, 3: OTHER}
    await snapshots.publish(repository, taken.draft, cluster.epoch, {}, said)
    [manifest] = open_repository(repository).list_snapshots()
    assert manifest.replica_content_ids == {"1": NOTHING, "2": NOTHING, "3": OTHER}
