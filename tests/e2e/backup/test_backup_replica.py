"""A learner as the replica for backups: what clients see of it, and what a backup does when it fails."""

from collections.abc import Iterator

import grpc
import pytest

from dev.harness.cli import quiesce, refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import InvalidRequest, MembershipChangeRefused, NodesDiverged, NotServing
from quiesce.v1.changes_pb2 import WatchRequest
from quiesce.v1.changes_pb2_grpc import ChangesStub
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from quiesce.v1.records_pb2 import READ_CONSISTENCY_STALE, GetRequest
from quiesce.v1.records_pb2_grpc import RecordsStub
from quiesce_core.repository import open_repository
from tests.support.e2e.backup import SLOW, Backup
from tests.support.e2e.people import DATABASE, contents, make_database
from tests.support.e2e.raw import blocking_channel
from tests.support.e2e.replicas import ask_coordinator, backup, flip_silently, restored_contents

LEARNER = 4
PEOPLE = 2_000


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), spare=1) as cluster:
        with cluster.client() as client:
            make_database(client, PEOPLE)
        cluster.add_backup_replica(LEARNER)
        yield cluster


@pytest.fixture
def cluster(running: Cluster) -> Cluster:
    """The shared cluster, once its backup replica has recovered from the previous test."""
    running.start()
    running.wait_until_preferred(LEARNER)
    return running


@pytest.mark.long
def test_backup_replica_serves_no_clients_and_raises_no_condition(cluster: Cluster) -> None:
    address = cluster.members[LEARNER]
    with blocking_channel(address) as channel:
        with pytest.raises(grpc.RpcError, match=f"it is a backup replica.*{cluster.members[1]}"):
            RecordsStub(channel).Get(GetRequest(database=DATABASE, consistency=READ_CONSISTENCY_STALE))
        with pytest.raises(grpc.RpcError, match="it is a backup replica"):
            next(ChangesStub(channel).Watch(WatchRequest(database=DATABASE)))
    with Client(address, **cluster.credentials) as client:
        assert len(contents(client)) == PEOPLE
        _, unverified_nodes = client.audit.verify()
        assert not unverified_nodes
        # Adding a member is safe to repeat, and keeps the mark.
        assert client.admin.add_node(LEARNER, address).members[-1].backup_replica
        with pytest.raises(MembershipChangeRefused, match="backup-replica 4 --off"):
            client.admin.promote_node(LEARNER)
        with pytest.raises(InvalidRequest, match="node 4 is a learner"):
            client.admin.transfer_leadership(LEARNER)

    assert quiesce("health", address).code == 0
    refused(quiesce("health", address, "--service", "quiesce.v1.Records"), NotServing)
    assert "backup replica  backups only" in quiesce("nodes", "--cluster", cluster.addresses).output
    status = ask_coordinator(cluster, "status", "--cluster", cluster.addresses).output
    assert "Reserved for backups: node 4." in status
    assert "Node 4" not in status


def test_backup_reads_the_backup_replica_and_drains_no_voter(cluster: Cluster) -> None:
    with cluster.client() as client:
        changes_before = [client.admin.status(node).proto.state_changes for node in (1, 2, 3)]
        answer, job = backup(cluster)
        assert answer.code == 0, answer.error
        assert [client.admin.status(node).proto.state_changes for node in (1, 2, 3)] == changes_before
        assert restored_contents(cluster, job["snapshot_id"]) == contents(client)
    assert (job["backup"]["node_id"], job["backup"]["fallback_reason"]) == (LEARNER, "")
    assert {1, 2, 3, LEARNER} == set(job["backup"]["confirmed_nodes"])


def test_uploaded_size_is_what_the_repository_has_gained(cluster: Cluster) -> None:
    def measure_snapshot_objects() -> int:
        folders = [cluster.repository / name for name in ("packs", "tables", "snapshots")]
        return sum(path.stat().st_size for folder in folders for path in folder.rglob("*") if path.is_file())

    with cluster.client() as client:
        make_database(client, 10, database="more")
        size_before = measure_snapshot_objects()
        _, job = backup(cluster)
        client.drop_database("more")
    manifest = open_repository(cluster.repository).read_manifest(job["snapshot_id"])
    assert job["backup"]["uploaded_bytes"] == manifest.totals.bytes_uploaded
    # The manifest cannot know how many digits its own size adds to the figure.
    assert manifest.totals.bytes_uploaded == pytest.approx(measure_snapshot_objects() - size_before, abs=5)


def test_backup_can_name_a_learner_that_serves_reads(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.admin.set_backup_replica(LEARNER, False)
        try:
            until(lambda: client.admin.status(LEARNER).serving == "serving", 30, "the learner serves")
            answer, job = backup(cluster, "--node", str(LEARNER))
        finally:
            client.admin.set_backup_replica(LEARNER)
    assert answer.code == 0, answer.error
    assert (job["backup"]["node_id"], job["backup"]["drained"]) == (LEARNER, False)


@pytest.mark.promise("P3", fault="the backup replica is killed")
def test_backup_continues_on_a_voter_when_the_backup_replica_is_killed(cluster: Cluster) -> None:
    running_backup = Backup(cluster, full=True, rate_limit=2 * SLOW)
    assert running_backup.wait_for("snapshot").backup.node_id == LEARNER
    cluster.nodes[LEARNER].kill()
    job = running_backup.end()
    assert job.state == JOB_STATE_SUCCEEDED, running_backup.error
    assert job.backup.node_id != LEARNER
    assert job.backup.fallback_reason.startswith("node 4 does not answer")
    with cluster.client() as client:
        assert restored_contents(cluster, job.snapshot_id) == contents(client)
    assert "no backup replica could be used: node 4 does not answer" in ask_coordinator(cluster, "backup").output


@pytest.mark.long
@pytest.mark.promise("P5", fault="a byte changes in the store of the backup replica")
def test_damaged_backup_replica_gives_no_snapshot_and_repairs_itself(cluster: Cluster) -> None:
    with cluster.client() as client:
        people = contents(client)
        flip_silently(cluster, LEARNER, client.raw.get_definition(DATABASE).id, min(people))
        cluster.wait_until_preferred(LEARNER)

        answer, job = backup(cluster, "--full")
        assert answer.failure is NodesDiverged
        assert job["backup"]["diverged_nodes"] == [LEARNER]
        assert job["backup"]["fallback_reason"].startswith("node 4 ")
        assert restored_contents(cluster, job["snapshot_id"]) == people

        until(lambda: (status := cluster.status(LEARNER, client)) and status.repair.repairs, 120, "it is repaired")
    cluster.wait_until_preferred(LEARNER)
    answer, job = backup(cluster, "--full")
    assert (answer.code, job["backup"]["node_id"]) == (0, LEARNER)
