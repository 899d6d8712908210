"""P3: if any process dies during a backup, the replica soon serves again, and the job ends."""

from collections.abc import Iterator

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.client.admin import to_status_protos
from quiesce.errors import QuiesceError
from quiesce.v1 import jobs_pb2
from tests.support.e2e.backup import PEOPLE, SLOW, Backup, serving, wait_until_drainable
from tests.support.e2e.people import make_database

LEASE_S = 6.0
# A replica serves again within this many seconds after its lease expires.
BACK_S = 10.0
# A backup waits for the content id of a dead node for a quarter of `stall-timeout`.
OPTIONS = {"lease": f"{LEASE_S:g}s", "stall-timeout": "20s"}
# Each test needs an empty repository for a slow backup, because the default one already contains most pages.
REPOSITORIES = [f"empty-{number}" for number in range(7)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with some records. Each test leaves all of its nodes running."""
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(directory, coordinator_options=OPTIONS, repositories=REPOSITORIES, stable_leader=False) as running,
        running.client() as client,
    ):
        make_database(client, PEOPLE)
        yield running


@pytest.fixture
def empty(cluster: Cluster) -> str:
    """The name of a repository without snapshots, as soon as a replica can be drained."""
    wait_until_drainable(cluster)
    return next(name for name in REPOSITORIES if not (cluster.directory / name).exists())


@pytest.mark.long
@pytest.mark.promise("P3", fault="the coordinator is killed")
def test_backup_ends_after_coordinator_is_killed(cluster: Cluster, empty: str) -> None:
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 2)
    job = backup.wait_for("snapshot")
    assert not serving(cluster, job.backup.node_id)()
    cluster.coordinator.kill()
    until(serving(cluster, job.backup.node_id), LEASE_S + BACK_S, "the replica serves again by itself")
    cluster.coordinator.start()
    last = backup.end(90)
    assert last.id == job.id, "the same job continues, and its client still follows it"
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last
    assert last.backup.epoch > job.backup.epoch
    assert Backup(cluster).end().state == jobs_pb2.JOB_STATE_SUCCEEDED


def test_backup_ends_after_coordinator_is_killed_and_restarted(cluster: Cluster, empty: str) -> None:
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 3, lease=60)
    job = backup.recorded()
    cluster.coordinator.kill()
    cluster.coordinator.start()
    last = backup.end(90)
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last
    assert (last.id, last.attempts, last.backup.failed_attempts) == (job.id, 2, 0)
    assert last.backup.epoch > job.backup.epoch
    until(serving(cluster, job.backup.node_id), 10, "the replica back in rotation")


def test_backup_ends_on_graceful_coordinator_stop(cluster: Cluster, empty: str) -> None:
    backup = Backup(cluster, repository=empty, rate_limit=SLOW, lease=600)
    job = backup.wait_for("snapshot")
    assert cluster.coordinator.stop() == 0
    until(serving(cluster, job.backup.node_id), BACK_S, "the replica back, long before its lease would end")
    cluster.coordinator.start()
    with cluster.backups() as backups:
        cluster.wait_for_coordinators()
        assert backups.cancel(job.id).proto.state == jobs_pb2.JOB_STATE_CANCELLED
    backup.end()
    until(serving(cluster, job.backup.node_id), 10, "the replica back in rotation")
    assert Backup(cluster).end().state == jobs_pb2.JOB_STATE_SUCCEEDED


@pytest.mark.promise("P3", fault="the drained replica is killed")
def test_backup_ends_after_replica_is_killed_and_restarted(cluster: Cluster, empty: str) -> None:
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 2, lease=60)
    job = backup.wait_for("snapshot")

    cluster.nodes[job.backup.node_id].kill()
    cluster.nodes[job.backup.node_id].start()
    last = backup.end()
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last
    assert last.backup.node_id != job.backup.node_id
    assert last.backup.epoch > job.backup.epoch
    assert any(f"failed on node {job.backup.node_id}" in event.text for event in last.events)
    until(serving(cluster, job.backup.node_id), 10, "the first replica back in rotation")


@pytest.mark.long
@pytest.mark.promise("P3", "P4", fault="the drained replica is lost")
def test_backup_ends_after_replica_is_killed_permanently(cluster: Cluster, empty: str) -> None:
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 4)
    job = backup.wait_for("snapshot")
    cluster.nodes[job.backup.node_id].kill()
    last = backup.end()
    # Two of three nodes are left, so neither can be drained: one of them is read while it serves.
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last.error.message
    assert last.backup.node_id != job.backup.node_id
    assert not last.backup.drained
    with cluster.client() as client:
        statuses = [
            status for _, status in to_status_protos(client.admin.statuses()) if not isinstance(status, QuiesceError)
        ]
    assert not any(status.HasField("backup_lease") for status in statuses)
    cluster.nodes[job.backup.node_id].start()
    until(serving(cluster, job.backup.node_id), 20, "the replica back in rotation after its restart")
    wait_until_drainable(cluster)
    again = Backup(cluster).end()
    assert again.state == jobs_pb2.JOB_STATE_SUCCEEDED, again.error.message


@pytest.mark.promise("P3", fault="the leader is killed")
def test_backup_ends_after_leader_is_killed(cluster: Cluster, empty: str) -> None:
    # The lease is longer than an election, so the backup continues under the new leader.
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 3, lease=60)
    job = backup.wait_for("snapshot")
    leader = cluster.leader()
    cluster.nodes[leader].kill()
    last = backup.end()
    assert backup.error is None, backup.error
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED
    assert last.backup.node_id == job.backup.node_id
    assert last.backup.epoch == job.backup.epoch
    cluster.nodes[leader].start()
    cluster.wait_until_serving()


@pytest.mark.long
@pytest.mark.promise("P3", fault="SIGSTOP of the drained replica")
def test_backup_ends_if_replica_hangs(cluster: Cluster, empty: str) -> None:
    cluster.coordinator.stop()
    cluster.coordinator.arguments += ["--stall-timeout", "4s"]
    cluster.coordinator.start()
    cluster.wait_for_coordinators()
    backup = Backup(cluster, repository=empty, rate_limit=SLOW * 4)
    job = backup.wait_for("snapshot")
    cluster.nodes[job.backup.node_id].pause()
    last = backup.end(60)
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last.error.message
    assert last.backup.node_id != job.backup.node_id
    cluster.nodes[job.backup.node_id].resume()
    until(serving(cluster, job.backup.node_id), 15, "the replica back in rotation")
