"""Verification of replicas: which snapshot is published, and what the job reports."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from coordinator.jobs.backup import effects as e
from coordinator.jobs.backup import effects as h
from coordinator.jobs.backup.cluster import ReplicaVerification
from coordinator.jobs.backup.jobs import JOBS
from coordinator.jobs.backup.machine import begin_job, step_job
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    ClockReading,
    JobTimeouts,
    SnapshotPosition,
    find_diverged_nodes,
    find_recently_failed_nodes,
    job_to_message,
)
from coordinator.jobs.backup.replicas import (
    ClusterSurvey,
    ReplicaComparison,
    ReplicaContentId,
    ReplicaStatus,
    compare_replicas,
)
from quiesce.errors import ChecksumMismatch, DamagedStore, NoCheckpoint, ReplicaDiverged, Unavailable
from quiesce.v1.backup_pb2 import CreateBackupRequest
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, ContentIdProgress
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.checksums import digest_definitions, digest_tallies
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.faults import hang
from tests.support.coordinator.parts import NOTHING, LeadingJobs, new_repository
from tests.support.nodes import entries

A, B, C = "a" * 64, "b" * 64, "c" * 64


def make_replica_results(**said: str) -> list[ReplicaContentId]:
    """Content ids by node, as in n1="a…"; `-` stands for none, `!` for a damaged store."""
    made = []
    for name, content in said.items():
        node = int(name[1:])
        if content in "-!":
            made.append(ReplicaContentId(node, reason="why", damaged=content == "!"))
        else:
            made.append(ReplicaContentId(node, content))
    return made


def compare(node_id: int, content_id: str, others: Sequence[ReplicaContentId], **fields: Any) -> ReplicaComparison:
    return compare_replicas(ReplicaContentId(node_id, content_id, mismatched=not content_id, **fields), others)


def outcome(judgement: ReplicaComparison) -> tuple[bool, tuple[int, ...], tuple[int, ...]]:
    return judgement.refusal is None, judgement.diverged, judgement.agreeing


def test_majority_of_responding_replicas_wins() -> None:
    assert outcome(compare(2, A, make_replica_results(n1=A, n3=A))) == (True, (), (1, 2, 3))
    assert outcome(compare(2, A, make_replica_results(n1=A, n3=B))) == (True, (3,), (1, 2))
    assert outcome(compare(2, B, make_replica_results(n1=A, n3=A))) == (False, (2,), ())
    assert outcome(compare(2, B, make_replica_results(n1=A, n3=A, n4=A, n5=C))) == (False, (2, 5), ())
    assert outcome(compare(2, A, make_replica_results(n1=A, n3=A, n4=B, n5=B))) == (True, (4, 5), (1, 2, 3))


def test_snapshot_is_refused_without_majority() -> None:
    for judgement in (
        compare(2, A, make_replica_results(n1=B)),
        compare(2, A, make_replica_results(n1=B, n3="-")),
        compare(2, A, make_replica_results(n1=B, n3=C)),
        compare(2, A, make_replica_results(n1=A, n3=B, n4=B)),
        # More than any other, and not a majority.
        compare(2, A, make_replica_results(n1=A, n3=B, n4=C)),
    ):
        assert outcome(judgement) == (False, (), ())
        assert judgement.refusal is not None
        assert "no majority" in judgement.refusal.message()


def test_unresponsive_replica_is_noted_and_does_not_block() -> None:
    judgement = compare(2, A, make_replica_results(n1="-", n3="-"))
    assert outcome(judgement) == (True, (), (2,))
    assert judgement.notes == ("node 1 was not verified: why", "node 3 was not verified: why")
    assert outcome(compare(2, A, [])) == (True, (), (2,))
    assert outcome(compare(2, A, make_replica_results(n1="!", n3=A))) == (True, (1,), (2, 3))
    assert outcome(compare(2, A, make_replica_results(n1="!", n3=B))) == (False, (1,), ())


@given(st.text("abc", min_size=1, max_size=1), st.lists(st.sampled_from(["a", "b", "c", "-", "!"]), max_size=6))
def test_replica_comparison_follows_majority_rule(own: str, said: list[str]) -> None:
    judgement = compare(1, own, make_replica_results(**{f"n{node}": what for node, what in enumerate(said, 2)}))
    answers = {1: own} | {node: what for node, what in enumerate(said, 2) if what in "abc"}
    [right] = [what for what, n in Counter(answers.values()).items() if 2 * n > len(answers)] or [None]
    assert (judgement.refusal is None) == (own == right)
    wrong = {node for node, what in answers.items() if right is not None and what != right}
    assert set(judgement.diverged) == wrong | {node for node, what in enumerate(said, 2) if what == "!"}
    assert set(judgement.agreeing) == ({node for node in answers if node not in wrong} if own == right else set())


def test_a_slow_replica_still_votes_with_its_checksum() -> None:
    slow = [ReplicaContentId(node, reason="slow", checksum=B) for node in (1, 3)]
    assert outcome(compare(2, A, slow, checksum=C)) == (False, (2,), ())
    assert outcome(compare(2, A, slow, checksum=B)) == (True, (), (2,))
    assert outcome(compare(2, A, slow[:1], checksum=C)) == (False, (), ())
    assert outcome(compare(2, A, [slow[0], ReplicaContentId(3, C, checksum=C)], checksum=B)) == (
        True,
        (3,),
        (2,),
    )


def test_equal_checksums_do_not_hide_another_schema() -> None:
    answers = [ReplicaContentId(node, B, checksum=C) for node in (1, 3)]
    assert outcome(compare(2, A, answers, checksum=C)) == (False, (2,), ())


def test_a_mismatch_names_a_node_only_if_another_one_is_right() -> None:
    mismatched = [ReplicaContentId(node, checksum=C, mismatched=True) for node in (1, 3)]
    assert outcome(compare(2, "", mismatched)) == (False, (), ())
    assert outcome(compare(2, "", make_replica_results(n1=A, n3=A))) == (False, (2,), ())
    assert outcome(compare(2, A, [mismatched[0], ReplicaContentId(3, A)], checksum=C)) == (True, (1,), (2, 3))


def test_a_diverged_node_has_no_vote_and_stays_named_until_it_agrees() -> None:
    for content_id, expected in ((B, (True, (1,), (2,))), ("", (True, (1,), (2,))), (A, (True, (), (1, 2)))):
        assert outcome(compare(2, A, [ReplicaContentId(1, content_id, was_diverged=True)])) == expected


def make_upload_response(job: BackupJob, content: str, *said: ReplicaContentId) -> h.SnapshotUploaded:
    return h.SnapshotUploaded(job.effect_id, b"draft", "all of it", content, said)


def at_snapshot(request: BackupRequest) -> tuple[BackupJob, list[e.BackupEffect]]:
    job, _ = begin_job(request, JobTimeouts(), ClockReading(0, 0))
    return continue_job(job, last_node=0)


def move_lease(job: BackupJob) -> tuple[BackupJob, e.BackupEffect]:
    """Bring a job that has failed on node 2 to its snapshot of node 3."""
    survey = ClusterSurvey("c", 1, tuple(ReplicaStatus(n, healthy=True, serving=n != 2) for n in (1, 2, 3)))
    job, [move] = step_job(job, h.ClusterSurveyed(job.effect_id, survey, "unused"), ClockReading(3, 3))
    assert isinstance(move, e.MoveLease)
    for answer in (h.LeaseMoved(job.effect_id, move.node_id), h.ReplicaDrained, h.CheckpointReady):
        job, [effect] = step_job(
            job, answer if isinstance(answer, h.LeaseMoved) else answer(job.effect_id), ClockReading(3, 3)
        )
    return job, effect


def continue_job(job: BackupJob, last_node: int) -> tuple[BackupJob, list[e.BackupEffect]]:
    """Bring a job from where it looks around to its snapshot."""
    survey = ClusterSurvey("c", 1, tuple(ReplicaStatus(n, healthy=True, serving=True) for n in (1, 2, 3)))
    wanted: list[e.BackupEffect] = []
    if job.step is BackupStep.CHECK:
        job, _ = step_job(job, h.RepositoryReady(job.effect_id), ClockReading(1, 1))
    answers = (
        lambda: h.ClusterSurveyed(job.effect_id, survey, "snapshot"),
        lambda: h.LeaseAcquired(job.effect_id, 10 + last_node),
        lambda: h.ReplicaDrained(job.effect_id),
        lambda: h.CheckpointProposed(job.effect_id, SnapshotPosition(1, 2, 3)),
        lambda: h.CheckpointReady(job.effect_id),
    )
    for answer in answers:
        job, wanted = step_job(job, answer(), ClockReading(1, 1))
    assert job.step is BackupStep.SNAPSHOT
    return job, wanted


def test_a_refused_replica_is_named_and_another_takes_over() -> None:
    job, [effect] = at_snapshot(BackupRequest("job", "repository"))
    assert isinstance(effect, e.TakeSnapshot)
    assert (effect.node_id, effect.verifying_nodes) == (2, (1, 3))
    job, wanted = step_job(
        job, make_upload_response(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), ClockReading(2, 2)
    )
    assert job.step is BackupStep.MOVE
    assert not any(isinstance(one, e.Publish | e.RenewLease) for one in wanted)
    job, effect = move_lease(job)
    assert isinstance(effect, e.TakeSnapshot)
    assert (job.log_position, effect.epoch) == (SnapshotPosition(1, 2, 3), 10), "at the same mark, under the same lease"
    assert (effect.node_id, effect.verifying_nodes) == (3, (1,)), "node 2 has no vote any more"
    job, _ = step_job(job, make_upload_response(job, A, ReplicaContentId(1, A)), ClockReading(4, 4))
    assert job.step is BackupStep.FENCE
    job, wanted = step_job(job, h.LeaseRenewed(job.effect_id), ClockReading(5, 5))
    [publish] = [one for one in wanted if isinstance(one, e.Publish)]
    assert publish.replica_content_ids == ((1, A), (3, A))
    for answer in (h.SnapshotPublished, h.LeaseReleased, h.ReplicaServing):
        job, _ = step_job(job, answer(job.effect_id), ClockReading(6, 6))
    assert (job.state, job.diverged, job.agreeing) == ("succeeded", {2}, (1, 3))
    assert JOBS.decode(JOBS.encode(job)) == job
    assert list(job_to_message(job).diverged_nodes) == [2]
    # Not soon again; until it attests what the others hold.
    assert find_diverged_nodes([job]) == {2}
    assert 2 in find_recently_failed_nodes([job], now_ms=0)
    healed = replace(job, diverged=frozenset(), agreeing=(1, 2, 3))
    assert find_diverged_nodes([healed, job]) == frozenset()
    assert find_diverged_nodes([job, healed]) == {2}


def test_a_backup_does_not_move_to_a_node_without_the_checkpoint() -> None:
    job, _ = at_snapshot(BackupRequest("job", "repository"))
    job, _ = step_job(
        job, make_upload_response(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), ClockReading(2, 2)
    )
    # Node 3 has joined after the log position. It would be the first choice.
    replicas = tuple(
        ReplicaStatus(node, healthy=True, serving=True, applied_index=50, checkpoints=() if node == 3 else (job.epoch,))
        for node in (1, 2, 3, 4)
    )
    job, [move] = step_job(
        job, h.ClusterSurveyed(job.effect_id, ClusterSurvey("c", 1, replicas), "unused"), ClockReading(3, 3)
    )
    assert isinstance(move, e.MoveLease)
    assert move.node_id == 4


def test_requested_diverged_replica_fails_backup() -> None:
    job, _ = at_snapshot(BackupRequest("job", "repository", node_id=2))
    job, _ = step_job(
        job, make_upload_response(job, B, ReplicaContentId(1, A), ReplicaContentId(3, A)), ClockReading(2, 2)
    )
    for answer in (h.LeaseReleased, h.ReplicaServing):
        job, _ = step_job(job, answer(job.effect_id), ClockReading(3, 3))
    assert job.state == "failed"
    assert isinstance(job.build_error(), ReplicaDiverged)
    assert job.diverged == {2}
    assert job.failed_nodes == {2}


OTHER = "ab" * 32


class Held(NamedTuple):
    """What a node has. Without a content id, its records do not match its checksum."""

    content_id: str
    checksum: str
    definitions_digest: str


SOUND, READING_S = Held(A, C, C), 100


class NodesWithChecksums:
    """Scripted answers, also ones that only a bug in all replicas would give."""

    def __init__(self, states: dict[int, Held]) -> None:
        self.states, self.diverged, self.readers = states, set[int](), list[int]()

    async def compute_content_id(
        self, node_id: int, request: ComputeContentIdRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[ContentIdProgress]:
        held = self.states[node_id]
        yield ContentIdProgress(**held._replace(content_id="")._asdict(), diverged=node_id in self.diverged)
        self.readers.append(node_id)
        await asyncio.sleep(READING_S)
        if not held.content_id:
            raise ChecksumMismatch(node_id=node_id, detail="differs", path="p")
        yield ContentIdProgress(**held._asdict(), diverged=node_id in self.diverged)

    async def verify(self, held: Held, timeout_s: float = 5.0) -> tuple[bool, tuple[int, ...], tuple[int, ...]]:
        snapshot = ReplicaContentId(2, mismatched=not held.content_id, **held._asdict())
        verification = ReplicaVerification(self, (1, 3), ComputeContentIdRequest(epoch=1), stall_s=1.0)
        return outcome(compare_replicas(snapshot, await verification.collect_results(snapshot, timeout_s)))


@pytest.fixture
async def cluster(tmp_path: Path) -> BackupCluster:
    """Node 2 has the lease, and all nodes have a checkpoint."""
    cluster = BackupCluster(tmp_path)
    lease = await cluster.async_client.admin.acquire_lease(2, "owner", "reason", 60_000)
    await cluster.async_client.admin.checkpoint(lease.epoch, verify=True)
    return cluster


async def collect_content_ids(
    cluster: BackupCluster, within_s: float = 5.0, stall_s: float = 1.0
) -> dict[int, ReplicaContentId]:
    assert cluster.lease is not None
    request = ComputeContentIdRequest(epoch=cluster.lease.epoch)
    verification = ReplicaVerification(cluster.async_client.admin, (1, 3), request, stall_s=stall_s)
    snapshot = ReplicaContentId(2, NOTHING, checksum=digest_tallies({}), definitions_digest=digest_definitions([]))
    results = await verification.collect_results(snapshot, within_s)
    return {result.node_id: result for result in results}


async def test_verification_returns_the_error_of_each_node(cluster: BackupCluster) -> None:
    damage = DamagedStore(path="p", detail="checksum")
    cluster.fail["compute_content_id"] = [damage, NoCheckpoint(node_id=3, epoch=1), KeyError("mistake")]
    results = await collect_content_ids(cluster)
    assert results[1] == ReplicaContentId(1, reason=damage.message(), damaged=True)
    assert not results[3].damaged
    assert "no checkpoint" in results[3].reason
    assert "KeyError" in (await collect_content_ids(cluster))[1].reason


async def test_briefly_unavailable_node_is_retried(cluster: BackupCluster) -> None:
    cluster.fail["compute_content_id"] = [Unavailable(addresses="n", seconds=1, detail="restarting")] * 2
    results = await collect_content_ids(cluster, stall_s=4.0)
    assert results[1].content_id == results[3].content_id != ""
    cluster.disconnect(3)
    assert "Connection refused" in (await collect_content_ids(cluster, stall_s=0.2))[3].reason


async def test_verification_does_not_wait_for_stuck_node(cluster: BackupCluster) -> None:
    cluster.hooks["compute_content_id"] = lambda node_id, _: node_id == 3 and hang()
    results = await collect_content_ids(cluster, within_s=0.3)
    assert results[1].content_id
    assert "not waited for any longer" in results[3].reason


async def test_equal_digests_confirm_a_snapshot_and_no_node_reads() -> None:
    nodes = NodesWithChecksums({1: SOUND, 3: SOUND})
    assert await nodes.verify(SOUND) == (True, (), (1, 2, 3))
    assert not nodes.readers
    nodes.diverged = {3}
    assert await nodes.verify(SOUND, timeout_s=10 * READING_S) == (True, (), (1, 2, 3))
    assert nodes.readers == [3], "a diverged node must prove its records"


async def test_any_difference_makes_all_nodes_read_however_long_it_takes() -> None:
    other_schema, other_records = Held(B, C, B), Held(B, B, C)
    for wrong in (other_schema, other_records):
        nodes = NodesWithChecksums({1: SOUND, 3: wrong})
        assert (await nodes.verify(SOUND), nodes.readers) == ((True, (3,), (1, 2)), [1, 3])
        assert await NodesWithChecksums({1: SOUND, 3: SOUND}).verify(wrong) == (False, (2,), ())
    # A state transfer has copied a damaged record, and a write has made both checksums wrong.
    copied = Held("", B, C)
    assert await NodesWithChecksums({1: copied, 3: copied}).verify(SOUND) == (True, (1, 3), (2,))
    # Only a node that has read its records shows that the mismatch is no bug of all nodes.
    mismatched = Held("", C, C)
    assert await NodesWithChecksums({1: SOUND, 3: SOUND}).verify(Held("", "", "")) == (False, (2,), ())
    assert await NodesWithChecksums({1: mismatched, 3: mismatched}).verify(Held("", "", "")) == (False, (), ())


def test_another_schema_counts_even_if_its_nodes_fail_to_read() -> None:
    others = [ReplicaContentId(node, reason="restarted", checksum=C, definitions_digest=B) for node in (1, 3)]
    assert outcome(compare(2, A, others, checksum=C, definitions_digest=C)) == (False, (2,), ())


async def test_snapshot_includes_content_ids_of_other_replicas(tmp_path: Path) -> None:
    cluster, repository = BackupCluster(tmp_path), new_repository(tmp_path)
    cluster.apply(entries.new_database())
    for node_id, replica in cluster.log.replicas.items():
        replica.write(entries.create("V", is_wrong=node_id == 3))
    coordinator = LeadingJobs(cluster)
    coordinator.start()
    await (await coordinator.jobs.start_backup(CreateBackupRequest(node_id=2), repository)).task
    await coordinator.stop()
    [manifest] = open_repository(repository).list_snapshots()
    content_ids = manifest.replica_content_ids
    assert manifest.content_id == content_ids["1"] == content_ids["2"] != content_ids["3"]
    assert (await cluster.async_client.admin.status(1)).diverged_nodes == [3]
