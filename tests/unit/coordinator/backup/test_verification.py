"""Verification of replicas: which snapshot is published, and what the job reports."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import (
    ChecksumMismatch,
    DamagedStore,
    NoCheckpoint,
    ReplicaDiverged,
    SnapshotNotConfirmed,
    Unavailable,
)
from quiesce.internal.v1.checkpoints_pb2 import ComputeContentIdRequest, ContentIdProgress
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce.v1.backup_job_pb2 import BackupReport, CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce_coordinator.jobs.backup.cluster import ReplicaVerification
from quiesce_coordinator.jobs.backup.history import find_diverged_nodes, find_recently_failed_nodes
from quiesce_coordinator.jobs.backup.replicas import ReplicaComparison, ReplicaContentId, compare_replicas
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_core.repository import open_repository
from quiesce_core.snapshot.checksums import digest_definitions, digest_tallies
from quiesce_core.snapshot.witnesses import UNKNOWN_ORIGIN
from tests.support.cluster.backups import BackupCluster
from tests.support.cluster.faults import hang
from tests.support.coordinator.parts import NOTHING, LeadingJobs, new_repository
from tests.support.nodes import entries

A = "a" * 64
B = "b" * 64
C = "c" * 64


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
    return compare_replicas(
        ReplicaContentId(node_id, content_id, mismatched=not content_id, **fields), others, voter_count=3
    )


def outcome(judgement: ReplicaComparison) -> tuple[bool, tuple[int, ...], tuple[int, ...]]:
    return judgement.refusal is None, judgement.diverged, judgement.agreeing


@pytest.mark.parametrize(
    ("voters", "refusal", "diverged"),
    [
        ((A, A, A), None, ()),
        ((A, A, "-"), None, ()),
        ((A, A, B), None, (3,)),
        # Too few voters respond, either to confirm the learner or to overrule it.
        (("-", "-", "-"), SnapshotNotConfirmed, ()),
        ((A, "-", "-"), SnapshotNotConfirmed, ()),
        ((B, "-", "-"), SnapshotNotConfirmed, ()),
        # The learner does not break a tie between voters.
        ((A, B, "-"), SnapshotNotConfirmed, ()),
        ((A, B, C), SnapshotNotConfirmed, ()),
        # The learner does not turn a majority into a tie.
        ((A, B, B), ReplicaDiverged, (1, 4)),
        ((B, B, B), ReplicaDiverged, (4,)),
    ],
)
def test_only_a_majority_of_all_voters_decides_about_a_learner(
    voters: tuple[str, str, str], refusal: type | None, diverged: tuple[int, ...]
) -> None:
    first, second, third = voters
    comparison = compare(4, A, make_replica_results(n1=first, n2=second, n3=third), is_learner=True)
    assert isinstance(comparison.refusal, refusal or type(None))
    assert comparison.diverged == diverged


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
        # A plurality is not a majority.
        compare(2, A, make_replica_results(n1=A, n3=B, n4=C)),
    ):
        assert outcome(judgement) == (False, (), ())
        assert judgement.refusal is not None
        assert "no majority" in judgement.refusal.message()


def test_copy_of_a_store_breaks_no_tie() -> None:
    source = Provenance(store_id="1/a", origins={"1/a": Provenance.Origin(index=5)})
    copy = Provenance(store_id="3/a", origins=source.origins)
    third = ReplicaContentId(2, B, provenance=Provenance(store_id="2/a"))
    others = [third, ReplicaContentId(3, A, provenance=copy)]
    assert outcome(compare(1, A, others, provenance=source)) == (False, (), ())
    assert outcome(compare(1, A, others[1:], provenance=source)) == (True, (), (1, 3)), "nobody contradicts"

    source.ties[2].store_id = "2/a"
    assert outcome(compare(1, A, others[1:], provenance=source)) == (False, (), ()), "node 2 is known to differ"

    copy.origins["1/a"].agreed_stores[2] = "2/a"
    assert outcome(compare(1, A, others, provenance=source)) == (True, (2,), (1, 3))


def test_unresponsive_replica_is_noted_and_does_not_block() -> None:
    judgement = compare(2, A, make_replica_results(n1="-", n3="-"))
    assert outcome(judgement) == (True, (), (2,))
    assert judgement.events == ("node 1 was not verified: why", "node 3 was not verified: why")
    assert outcome(compare(2, A, [])) == (True, (), (2,))
    assert outcome(compare(2, A, make_replica_results(n1="!", n3=A))) == (True, (1,), (2, 3))
    assert outcome(compare(2, A, make_replica_results(n1="!", n3=B))) == (False, (1,), ())


@pytest.mark.extended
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


async def back_up_with_wrong_node(directory: Path, wrong_node: int, named_node: int) -> tuple[Job, list[Any]]:
    cluster = BackupCluster(directory)
    repository = new_repository(directory)
    cluster.apply(entries.new_database())
    for node_id, replica in cluster.log.replicas.items():
        replica.write(entries.create("V", is_wrong=node_id == wrong_node))
    coordinator = LeadingJobs(cluster)
    coordinator.start()
    runner = await coordinator.start_backup(CreateBackupRequest(node_id=named_node), repository)
    job = await coordinator.wait_for_end(runner.job.id)
    await coordinator.stop()
    assert (await cluster.async_client.admin.status(1)).diverged_nodes == job.backup.diverged_nodes == [wrong_node]
    return job, open_repository(repository).list_snapshots()


async def test_a_refused_replica_is_named_and_another_takes_over(tmp_path: Path) -> None:
    job, [manifest] = await back_up_with_wrong_node(tmp_path, 2, 0)
    assert (job.state, job.backup.node_id, job.backup.confirmed_nodes) == (JOB_STATE_SUCCEEDED, 3, [1, 3])
    assert manifest.replica_content_ids.keys() == {"1", "3"}, "node 2 has no vote any more"
    # It is avoided until a verification finds it equal.
    assert 2 in find_recently_failed_nodes([job], now_ms=2 * job.started_ms)
    healed = Job(backup=BackupReport(confirmed_nodes=(1, 2, 3)))
    assert find_diverged_nodes([healed, job]) == frozenset()
    assert find_diverged_nodes([job, healed]) == {2}


async def test_requested_diverged_replica_fails_backup(tmp_path: Path) -> None:
    job, manifests = await back_up_with_wrong_node(tmp_path, 2, 2)
    assert isinstance(build_job_error(job), ReplicaDiverged)
    assert (job.backup.failed_nodes, manifests) == ([2], [])


OTHER = "ab" * 32


class Held(NamedTuple):
    """What a node has. Without a content id, its records do not match its checksum."""

    content_id: str
    checksum: str
    definitions_digest: str


SOUND = Held(A, C, C)
READING_S = 100


class NodesWithChecksums:
    """Scripted answers, also ones that only a bug in all replicas would give."""

    def __init__(self, states: dict[int, Held]) -> None:
        self.states = states
        self.diverged = set[int]()
        self.readers = list[int]()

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
        verification = ReplicaVerification(self, (1, 3), ComputeContentIdRequest(epoch=1), majority=2, stall_s=1.0)
        return outcome(
            compare_replicas(snapshot, await verification.collect_results(snapshot, timeout_s), voter_count=3)
        )


@pytest.fixture
async def cluster(tmp_path: Path) -> BackupCluster:
    """Node 2 has the lease, and all nodes have a checkpoint."""
    cluster = BackupCluster(tmp_path)
    lease = await cluster.async_client.admin.acquire_backup_lease(2, "owner", "reason", 60)
    await cluster.async_client.admin.checkpoint(lease.epoch, verify=True)
    return cluster


async def collect_content_ids(
    cluster: BackupCluster, within_s: float = 5.0, stall_s: float = 1.0
) -> dict[int, ReplicaContentId]:
    assert cluster.lease is not None
    request = ComputeContentIdRequest(epoch=cluster.lease.epoch)
    verification = ReplicaVerification(cluster.async_client.admin, (1, 3), request, majority=2, stall_s=stall_s)
    snapshot = ReplicaContentId(2, NOTHING, checksum=digest_tallies({}), definitions_digest=digest_definitions([]))
    results = await verification.collect_results(snapshot, within_s)
    return {result.node_id: result for result in results}


async def test_verification_returns_the_error_of_each_node(cluster: BackupCluster) -> None:
    damage = DamagedStore(path="p", detail="checksum")
    cluster.fail["compute_content_id"] = [damage, NoCheckpoint(node_id=3, epoch=1), KeyError("mistake")]
    results = await collect_content_ids(cluster)
    assert results[1] == ReplicaContentId(1, reason=damage.message(), damaged=True)
    assert not results[3].damaged
    assert "cannot find the checkpoint" in results[3].reason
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
    assert results[3].reason == "it did not respond in time"


class NodesThatRespondLate(NodesWithChecksums):
    def __init__(self, delays_s: dict[int, float], provenance: Provenance | None = None) -> None:
        super().__init__({1: SOUND, 3: SOUND})
        self._provenance = provenance or Provenance()
        self._delays_s = delays_s

    async def compute_content_id(
        self, node_id: int, request: ComputeContentIdRequest, *, idle_s: float = 60.0
    ) -> AsyncIterator[ContentIdProgress]:
        await asyncio.sleep(self._delays_s[node_id])
        async for progress in super().compute_content_id(node_id, request, idle_s=idle_s):
            progress.provenance.CopyFrom(self._provenance)
            yield progress


async def test_confirmation_by_a_possible_copy_does_not_shorten_the_wait() -> None:
    nodes = NodesThatRespondLate({1: 0, 3: 20}, Provenance(origins={UNKNOWN_ORIGIN: Provenance.Origin()}))
    assert await nodes.verify(SOUND, timeout_s=30) == (True, (), (1, 2, 3))


@pytest.mark.parametrize(
    ("delays_s", "confirmed"),
    [
        pytest.param({1: 0, 3: 2}, (1, 2, 3), id="a short delay is tolerated"),
        pytest.param({1: 0, 3: 20}, (1, 2), id="a majority does not wait for a straggler"),
        pytest.param({1: 20, 3: 21}, (1, 2, 3), id="a minority does wait"),
    ],
)
async def test_wait_for_silent_node_is_short_once_a_majority_has_confirmed(
    delays_s: dict[int, float], confirmed: tuple[int, ...]
) -> None:
    assert await NodesThatRespondLate(delays_s).verify(SOUND, timeout_s=30) == (True, (), confirmed)


async def test_equal_digests_confirm_a_snapshot_and_no_node_reads() -> None:
    nodes = NodesWithChecksums({1: SOUND, 3: SOUND})
    assert await nodes.verify(SOUND) == (True, (), (1, 2, 3))
    assert not nodes.readers
    nodes.diverged = {3}
    assert await nodes.verify(SOUND, timeout_s=10 * READING_S) == (True, (), (1, 2, 3))
    assert nodes.readers == [3], "a diverged node must prove its records"


async def test_any_difference_makes_all_nodes_read_however_long_it_takes() -> None:
    other_schema = Held(B, C, B)
    other_records = Held(B, B, C)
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
    _, [manifest] = await back_up_with_wrong_node(tmp_path, 3, 2)
    content_ids = manifest.replica_content_ids
    assert manifest.content_id == content_ids["1"] == content_ids["2"] != content_ids["3"]
