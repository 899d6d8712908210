"""P4: a drained replica stores and votes. A second one is never drained. If none can be, a serving one is read."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import ClusterDegraded, QuiesceError
from quiesce.records import create
from quiesce.v1 import jobs_pb2, node_pb2
from quiesce_core.base.failpoints import ENVIRONMENT
from tests.support.e2e.backup import Backup
from tests.support.e2e.people import DATABASE, contents, make_database, person, write_people


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        yield running


def test_writes_continue_with_one_node_drained_and_another_dead(cluster: Cluster, people: Client) -> None:
    drained, dead = cluster.followers()
    lease = people.admin.acquire_lease(drained, "a test", "to be short of one", 600)
    until(lambda: _serving(cluster, drained) == node_pb2.SERVING_STATE_DRAINED, 10, "the node drained")
    cluster.nodes[dead].kill()
    for number in range(20):
        people.database(DATABASE).write([create(person(number), class_name="Person")])
    with cluster.backups() as backups:
        assert backups.create().wait().proto.backup.node_id == drained
    people.admin.release_lease(lease.epoch)
    until(lambda: _serving(cluster, drained) == node_pb2.SERVING_STATE_SERVING, 10, "the node back in rotation")
    with cluster.backups() as backups, pytest.raises(ClusterDegraded):
        backups.create(drain="always").wait()
    cluster.nodes[dead].start()
    cluster.wait_until_serving()
    assert len(contents(people)) == 20


@pytest.mark.long
@pytest.mark.promise("P4", fault="an operator drains nodes during a backup, and switches its replica off")
def test_backup_and_maintenance_do_not_disturb_each_other(cluster: Cluster, people: Client) -> None:
    first, second = cluster.followers()
    # The job learns of a drain when the worker reports a page. So each page takes seconds, and all of them minutes.
    write_people(people, 40_000)

    def run_nodes_command(*arguments: str) -> None:
        assert quiesce("nodes", *arguments, "--cluster", cluster.addresses).code == 0

    def await_state(*, drained_node: int, replica: int) -> None:
        def is_reached() -> bool:
            drained = [node for node in cluster.members if _serving(cluster, node) == node_pb2.SERVING_STATE_DRAINED]
            report = backup.fetch_job().backup
            expected = ([drained_node], replica, replica == drained_node)
            return (drained, report.node_id, report.drained) == expected

        until(is_reached, 60, f"node {drained_node} drained, and the backup on node {replica}")

    run_nodes_command("drain", str(first), "--for", "10m")
    backup = Backup(cluster, full=True, rate_limit=15_000)
    job = backup.wait_for("snapshot")
    await_state(drained_node=first, replica=first)

    run_nodes_command("undrain", str(first))
    run_nodes_command("drain", str(second), "--for", "10m")
    await_state(drained_node=second, replica=first)
    run_nodes_command("undrain", str(second))
    run_nodes_command("drain", str(first), "--for", "10m")
    await_state(drained_node=first, replica=first)
    assert backup.fetch_job().attempts == 1
    lease = people.admin.status(first).proto.maintenance_lease

    cluster.nodes[first].kill()
    until(lambda: backup.fetch_job().backup.node_id == second, 60, "the next attempt")
    with cluster.backups() as backups:
        backups.cancel(job.id)
        backup.end()
        report = backups.create().wait().proto.backup
    assert (report.node_id, report.drained) == (second, False)
    assert people.admin.status(second).proto.maintenance_lease == lease
    people.admin.release_lease(lease.epoch)
    cluster.start()


@pytest.mark.promise("P4", fault="the leader is killed while another node is drained")
def test_writes_continue_if_leader_dies_while_another_node_is_drained(cluster: Cluster, people: Client) -> None:
    leader = cluster.leader()
    drained = cluster.followers()[0]
    lease = people.admin.acquire_lease(drained, "a test", "to be short of one", 600)
    until(lambda: _serving(cluster, drained) == node_pb2.SERVING_STATE_DRAINED, 10, "the node drained")
    cluster.nodes[leader].kill()
    for number in range(20):
        people.database(DATABASE).write([create(person(number), class_name="Person")])
    assert len(contents(people)) == 20
    until(lambda: cluster.leader() not in (leader, drained), 20, "the third node leads")
    people.admin.release_lease(lease.epoch)
    cluster.start()


@pytest.mark.long
def test_lease_of_dead_owner_expires(cluster: Cluster, people: Client) -> None:
    drained = cluster.followers()[0]
    before_ms = people.admin.status(drained).proto.state_changes[-1].at_ms
    people.admin.acquire_lease(drained, "a test", "and then forgotten", 3)

    def states() -> list[int]:
        return [change.state for change in people.admin.status(drained).proto.state_changes if change.at_ms > before_ms]

    until(lambda: states()[-1:] == [node_pb2.SERVING_STATE_SERVING], 10, "the lease ended")
    assert node_pb2.SERVING_STATE_DRAINED in states()


@pytest.mark.promise("P4", fault="a node is killed")
def test_a_cluster_with_a_dead_node_is_backed_up_also_on_schedule(
    cluster: Cluster, people: Client, tmp_path: Path
) -> None:
    write_people(people, 100)
    dead = cluster.followers()[0]
    cluster.nodes[dead].kill()
    coordinator = ("--coordinator", cluster.coordinator_address)
    shown = quiesce("backup", "--dry-run", *coordinator)
    assert "Drained: no (no replica can be drained: " in shown.output + shown.error
    with cluster.backups() as backups:
        job = backups.create().wait().proto
        assert (job.state, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, False)
        assert (dead not in job.backup.confirmed_nodes, len(job.backup.confirmed_nodes), job.backup.replicas) == (
            True,
            2,
            3,
        )
        _restores(cluster, job.snapshot_id, tmp_path)
        assert quiesce("policies", "create", "often", "--cron", "@yearly", *coordinator).code == 0
        assert quiesce("backup", "--policy", "often", "--detach", *coordinator).code == 0
        until(
            lambda: backups.list()[0].policy == "often" and backups.list()[0].proto.ended_ms, 60, "the scheduled backup"
        )
        assert (backups.list()[0].proto.state, backups.list()[0].proto.backup.drained) == (
            jobs_pb2.JOB_STATE_SUCCEEDED,
            False,
        )
    with cluster.client() as client:
        states = client.admin.status(cluster.members[job.backup.node_id]).proto.state_changes
        assert states[-1].state == node_pb2.SERVING_STATE_SERVING
        assert states[-1].at_ms < job.started_ms, "it served all the time"
    cluster.nodes[dead].start()
    cluster.wait_until_serving()


@pytest.mark.long
def test_a_replica_serves_again_while_its_snapshot_cannot_be_published(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = tmp_path / "held"
    monkeypatch.setenv(ENVIRONMENT, f"repository.snapshots.written@{held}")
    cluster.coordinator.stop()
    cluster.coordinator.start()
    preview = ("backup", "--dry-run", "--drain", "always", "--coordinator", cluster.coordinator_address)
    until(lambda: quiesce(*preview).code == 0, 30, "the coordinator ready and the cluster whole")
    backup = Backup(cluster)
    until(lambda: held.exists() or not backup.is_alive(), 60, "the coordinator at its publication")
    node = backup.fetch_job().backup.node_id
    until(lambda: _serving(cluster, node) == node_pb2.SERVING_STATE_SERVING, 10, "the replica back in service")
    with cluster.client() as client:
        assert client.admin.status(cluster.members[node]).proto.backup_lease.node_id == node, (
            "no other backup may begin"
        )
    held.unlink()
    job = backup.end()
    assert (job.state, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, True)


def test_single_node_cluster_is_backed_up(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster, cluster.client() as client:
        make_database(client, 100)
        job = Backup(cluster).end()
        assert (job.state, job.backup.drained) == (jobs_pb2.JOB_STATE_SUCCEEDED, False), job
        assert (list(job.backup.confirmed_nodes), job.backup.replicas) == ([1], 1)
        _restores(cluster, job.snapshot_id, tmp_path)


def _restores(cluster: Cluster, snapshot_id: str, directory: Path) -> None:
    data = ("--data", str(directory / "restored"), "--nodes", "1")
    answer = quiesce("restore", snapshot_id, "--repository", str(cluster.repository), *data)
    assert answer.code == 0, answer.error


def _serving(cluster: Cluster, node: int) -> int:
    with cluster.client() as client:
        try:
            return client.admin.status(cluster.members[node]).proto.serving
        except QuiesceError:
            return 0
