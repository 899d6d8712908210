"""A new cluster starts when all its nodes run. A node that has lost its directory does not count as a new one."""

import shutil
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce.errors import (
    AwaitingReplacement,
    ClusterAlreadyExists,
    DirectoryLost,
    MembershipChangeRefused,
    QuiesceError,
)
from quiesce.v1.node_pb2 import SERVING_STATE_CATCHING_UP
from tests.support.e2e.people import contents, make_database

WAITS = "waiting for all initial members"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    made = Cluster(tmp_path, stable_leader=False)
    yield made
    made.stop()


def waits(daemon: Daemon) -> None:
    until(lambda: WAITS in daemon.tail(), 30, "the node waits for the others")


def nobody_leads(cluster: Cluster, *nodes: int) -> None:
    with cluster.client() as client:
        for node in nodes:
            until(partial(cluster.status, node, client), 30, f"node {node} answers")
            status = cluster.status(node, client)
            assert status is not None
            assert (status.leader_id, status.serving) == (0, SERVING_STATE_CATCHING_UP)


def wipe(cluster: Cluster, node: int) -> None:
    cluster.nodes[node].kill()
    shutil.rmtree(cluster.data(node))
    cluster.nodes[node].log.unlink()


@pytest.mark.long
def test_bootstrap_survives_staggered_starts_and_crashes(cluster: Cluster) -> None:
    for node in (1, 2):
        cluster.nodes[node].start()
        waits(cluster.nodes[node])
    nobody_leads(cluster, 1, 2)
    cluster.nodes[1].kill()
    cluster.nodes[3].start()
    waits(cluster.nodes[3])
    cluster.nodes[2].kill()
    cluster.nodes[2].start()
    waits(cluster.nodes[2])
    cluster.start()
    with cluster.client() as client:
        client.create_database("in-time")
    # From then on a majority is enough.
    cluster.kill()
    for node in (1, 2):
        cluster.nodes[node].start()
    cluster.wait_until_serving()


@pytest.mark.long
def test_node_with_lost_directory_is_not_treated_as_new(cluster: Cluster) -> None:
    cluster.start()
    with cluster.client() as client:
        make_database(client, 10)
    wipe(cluster, 3)
    cluster.nodes[3].start()
    assert cluster.wait_until_lost(3) is DirectoryLost
    assert "quiesce nodes replace 3" in cluster.nodes[3].tail()
    assert [entry.name for entry in cluster.data(3).iterdir()] == ["lock"]
    with cluster.client() as client:
        assert len(contents(client)) == 10


@pytest.mark.long
def test_two_nodes_with_lost_directories_do_not_bootstrap_new_cluster(cluster: Cluster) -> None:
    """As in etcd-io/etcd#12227, where two empty members formed a new cluster and the third member's data was lost."""
    cluster.start()
    with cluster.client() as client:
        make_database(client, 10)
    cluster.kill()
    for node in (2, 3):
        wipe(cluster, node)
        cluster.nodes[node].start()
    for node in (2, 3):
        waits(cluster.nodes[node])
    # Longer than an election takes.
    time.sleep(3)
    nobody_leads(cluster, 2, 3)
    cluster.nodes[1].start()
    for node in (2, 3):
        assert cluster.wait_until_lost(node) is DirectoryLost
    assert cluster.nodes[1].running


def restart_empty(cluster: Cluster, node: int) -> str:
    """Start a node without its data. Return the cause for which it awaits its replacement, or what it did instead."""
    wipe(cluster, node)
    cluster.nodes[node].start()

    def fetch_outcome() -> str:
        try:
            return f"created cluster {client.admin.status(cluster.members[node]).cluster_id}"
        except QuiesceError as error:
            return error.fields["cause"] if isinstance(error, AwaitingReplacement) else ""

    with cluster.client(timeout_s=2) as client:
        return until(fetch_outcome, 60, f"node {node} responds")


def test_sole_initial_member_does_not_create_a_second_cluster(tmp_path: Path) -> None:
    """No backup has created the repository yet."""
    location = tmp_path / "backups"
    cluster = Cluster(tmp_path, size=1, spare=1, node_options={"repository": str(location)})
    with cluster, cluster.client() as client:
        learner = cluster.joiner(2)
        learner.start()
        until(lambda: client.admin.members().level.version, 30, "the new cluster has recorded its members")
        location.mkdir()
        (location / "unrelated").touch()
        with pytest.raises(MembershipChangeRefused, match="contains other files"):
            client.admin.add_node(2, cluster.members[2])
        shutil.rmtree(location)

        client.admin.add_node(2, cluster.members[2])
        assert list(location.glob("members/*.json"))
        cluster.wait_until_serving()
        assert restart_empty(cluster, 1) == DirectoryLost.name
        learner.kill()
        assert restart_empty(cluster, 1) == ClusterAlreadyExists.name


@pytest.mark.long
@pytest.mark.timeout(300)
def test_sole_initial_member_without_a_repository_is_replaced_twice(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, spare=2, stable_leader=False) as cluster, cluster.client() as client:
        make_database(client, 10)
        for node in (2, 3):
            cluster.grow(node, client)
        for node_id in (1, 1001):
            cluster.nodes[1].kill()
            # Let the other nodes reach their longest pause between two connections.
            time.sleep(4)
            assert restart_empty(cluster, 1) == DirectoryLost.name
            answer = quiesce("nodes", "replace", str(node_id), "--yes", "--cluster", cluster.addresses)
            assert answer.code == 0, answer.error
            cluster.wait_until_serving()
        assert [member.node_id for member in client.admin.members().members] == [2, 3, 2001]
        assert len(contents(client)) == 10
