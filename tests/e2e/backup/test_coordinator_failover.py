"""Two coordinators: if the leading one fails, the other one continues its job. The old one can change nothing."""

import time
from collections.abc import Iterator

import pytest

from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.client.admin import to_status_protos
from quiesce.rpc.conversion import to_protos
from quiesce.v1 import jobs_pb2
from tests.support.e2e.backup import PEOPLE, SLOW, Backup, find_leading_coordinator, serving
from tests.support.e2e.people import make_database

# Longer than a coordinator needs to notice that the leading one has failed.
OPTIONS = {"lease": "60s"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with (
        Cluster(
            directory,
            coordinators=2,
            coordinator_options=OPTIONS,
            repositories=["one", "other"],
        ) as running,
        running.client() as client,
    ):
        make_database(client, PEOPLE)
        yield running


def facts(cluster: Cluster, job_id: str, repository: str) -> tuple[list[str], jobs_pb2.Job, bool]:
    """Return all that a late coordinator could change: the snapshots, the job, and whether there is a lease."""
    with cluster.backups() as backups, cluster.snapshots() as snapshots, cluster.client() as client:
        [job] = [job for job in to_protos(backups.list()) if job.id == job_id]
        held = any(
            status.HasField("backup_lease")
            for _, status in to_status_protos(client.admin.statuses())
            if not isinstance(status, Exception)
        )
        return [summary.id for summary in snapshots.list(repository)], job, held


@pytest.mark.long
def test_standby_coordinator_resumes_job(cluster: Cluster) -> None:
    backup = Backup(cluster, rate_limit=SLOW * 4, repository="one")
    job = backup.recorded()
    cluster.coordinators[find_leading_coordinator(cluster)].kill()
    last = backup.end(90)
    assert last.id == job.id
    assert last.state == jobs_pb2.JOB_STATE_SUCCEEDED, last
    assert last.backup.epoch > job.backup.epoch, last
    assert (last.attempts, last.backup.failed_attempts) == (2, 0)
    until(serving(cluster, job.backup.node_id), 10, "the replica back in rotation")
    cluster.start()


@pytest.mark.promise("P3", fault="SIGSTOP of the coordinator beyond its lease")
def test_paused_coordinator_is_fenced(cluster: Cluster) -> None:
    backup = Backup(cluster, rate_limit=SLOW * 4, repository="other")
    job = backup.recorded()
    stopped = cluster.coordinators[find_leading_coordinator(cluster)]
    stopped.pause()
    # The client that waits for the backup finds the coordinator that continues it.
    ended = backup.end(60)
    assert backup.error is None
    assert (ended.id, ended.state) == (job.id, jobs_pb2.JOB_STATE_SUCCEEDED), ended
    before = facts(cluster, job.id, "other")
    stopped.resume()
    time.sleep(3)
    assert facts(cluster, job.id, "other") == before
    snapshots, _, held = before
    assert snapshots == [ended.snapshot_id]
    assert not held
    assert Backup(cluster).end().state == jobs_pb2.JOB_STATE_SUCCEEDED
