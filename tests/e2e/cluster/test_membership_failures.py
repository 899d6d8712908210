"""Invalid and interrupted membership changes."""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import Answer, quiesce, refused
from dev.harness.cluster import Cluster, free_ports
from dev.harness.waiting import until
from quiesce import Client, errors
from quiesce.v1.node_pb2 import SERVING_STATE_SERVING
from tests.support.e2e.people import contents, make_database


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), spare=2) as running:
        yield running


def nodes(cluster: Cluster, *arguments: str) -> Answer:
    return quiesce("nodes", *arguments, "--cluster", cluster.addresses)


def members(cluster: Cluster) -> tuple[dict[int, str], list[int]]:
    with cluster.client() as client:
        answer = client.admin.members()
    return {member.node_id: member.address for member in answer.members}, list(answer.removed_node_ids)


@pytest.mark.long
def test_invalid_membership_changes_are_refused(cluster: Cluster) -> None:
    before = members(cluster)
    first = cluster.members[1]
    refused(nodes(cluster, "add", "2=127.0.0.1:9"), errors.NodeIdTaken, "id 2", cluster.members[2])
    refused(nodes(cluster, "add", f"9={first}"), errors.MembershipChangeRefused, first)
    refused(nodes(cluster, "promote", "9"), errors.UnknownNode, "9", "1, 2, 3")
    refused(nodes(cluster, "remove", "9", "--yes"), errors.UnknownNode, "9")
    refused(nodes(cluster, "address", "9=127.0.0.1:9"), errors.UnknownNode, "9")
    refused(nodes(cluster, "address", f"2={first}"), errors.MembershipChangeRefused, first)
    refused(nodes(cluster, "address", "2=127.0.0.1:9"), errors.MembershipChangeRefused, "is unreachable")
    assert nodes(cluster, "add", "4").code == 2
    assert members(cluster) == before


@pytest.mark.long
def test_cluster_is_limited_to_nine_nodes(cluster: Cluster) -> None:
    more = range(11, 17)
    with cluster.client() as client:
        for node in more:
            client.admin.add_node(node, f"127.0.0.1:{node}")
        refused(nodes(cluster, "add", "17=127.0.0.1:17"), errors.MembershipChangeRefused, "at most 9 nodes")
        # The new nodes do not run. This blocks nothing, and they cannot get a vote.
        refused(nodes(cluster, "promote", "11"), errors.MembershipChangeRefused, "node 11 is not responding")
        for node in more:
            client.admin.remove_node(node)
    refused(nodes(cluster, "add", "11=127.0.0.1:11"), errors.NodeIdTaken, "removed")
    shown = json.loads(nodes(cluster, "list", "--output", "json").output)
    assert ([node["node_id"] for node in shown["nodes"]], shown["removed_node_ids"]) == ([1, 2, 3], list(more))
    assert not any(node["learner"] for node in shown["members"])


def test_join_with_wrong_address_or_removed_id_is_refused(cluster: Cluster) -> None:
    [port] = free_ports(1)
    joiner = cluster.joiner(4, address=f"127.0.0.1:{port}", join=cluster.addresses)
    del cluster.nodes[4], cluster.members[4]
    with cluster.client() as client:
        client.admin.add_node(4, "127.0.0.1:9")
        joiner.start()
        assert joiner.wait_for_failure() is errors.InvalidConfiguration
        assert f"the value is 127.0.0.1:{port}, but node 4 was added at 127.0.0.1:9" in joiner.tail()
        client.admin.remove_node(4)
    joiner.start()
    assert joiner.wait_for_failure() is errors.NodeRemoved
    assert not (cluster.data(4) / "raft").exists()


def test_degraded_cluster_and_lost_node_refuse_unsafe_changes(cluster: Cluster) -> None:
    lost, other = cluster.followers()
    before = members(cluster)
    arguments = list(cluster.nodes[lost].arguments)
    with cluster.client() as client:
        client.admin.members()
        cluster.nodes[lost].kill()
        # Immediately, before the leader notices the failure by itself.
        with pytest.raises(errors.MembershipChangeRefused):
            client.admin.remove_node(other, force=True)
    answer = nodes(cluster, "remove", str(other), "--yes", "--force")
    refused(answer, errors.MembershipChangeRefused, f"are not responding: {lost}")
    assert members(cluster) == before
    # Its directory is lost: it has forgotten for whom it voted, and must not come back under its id.
    kept = cluster.data(lost).rename(cluster.directory / "kept")
    at = arguments.index("--cluster-name")
    cluster.nodes[lost].arguments = [*arguments[:at], *arguments[at + 4 :], "--join", cluster.members[other]]
    cluster.nodes[lost].start()
    assert cluster.wait_until_lost(lost) is errors.DirectoryLost
    assert f"quiesce nodes replace {lost}" in cluster.nodes[lost].tail()
    assert cluster.nodes[lost].stop() == 0
    shutil.rmtree(cluster.data(lost))
    kept.rename(cluster.data(lost))
    cluster.nodes[lost].arguments = arguments
    cluster.start()


def test_a_running_node_that_the_cluster_needs_is_removed_only_by_force(cluster: Cluster) -> None:
    before = members(cluster)
    for node in (cluster.followers()[0], cluster.leader()):
        refused(nodes(cluster, "remove", str(node)), errors.ConfirmationRequired, "tolerate 0 failures")
        refused(nodes(cluster, "remove", str(node), "--yes"), errors.MembershipChangeRefused, f"node {node} is running")
    assert members(cluster) == before


def test_node_removed_while_offline_exits_without_disrupting_leader(cluster: Cluster) -> None:
    gone = cluster.followers()[0]
    cluster.nodes[gone].kill()
    daemon = cluster.nodes.pop(gone)
    with cluster.client() as client:
        client.admin.remove_node(gone)
        cluster.members.pop(gone)
        leader = client.admin.members().leader_id
        term = client.admin.status(leader).term
        for _ in range(2):
            daemon.start()
            assert daemon.wait_for_failure() is errors.NodeRemoved
            assert json.loads((cluster.data(gone) / "identity.json").read_text())["removed"] is True
        # The removed node's vote requests changed neither the leader nor the term.
        assert (client.admin.members().leader_id, client.admin.status(leader).term) == (leader, term)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_node_killed_while_joining_resumes(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1, spare=1) as cluster, cluster.client(timeout_s=30) as client:
        make_database(client, people=20_000)
        daemon = cluster.joiner(2)
        client.admin.add_node(2, cluster.members[2])
        # Startup takes about a second. These delays aim at the join, the state transfer and its installation.
        for moment in (0.6, 0.8, 1.0, 1.2, 1.5, 2.0):
            daemon.start()
            time.sleep(moment)
            daemon.kill()
        daemon.start()
        until(lambda: _serves(cluster, 2, client), 60, "a learner serves reads")
        with Client(cluster.members[2]) as reader:
            assert [member.learner for member in reader.admin.members().members] == [False, True]
        cluster.promote(2, client)
        cluster.wait_until_serving()
        expected = contents(client)
        client.admin.transfer_leadership(2)
        assert client.admin.remove_node(1, force=True).leader_id == 2
        assert contents(client) == expected


def _serves(cluster: Cluster, node: int, client: Client) -> bool:
    status = cluster.status(node, client)
    return status is not None and status.serving == SERVING_STATE_SERVING


@pytest.mark.long
@pytest.mark.timeout(240)
def test_nodes_change_addresses(tmp_path: Path) -> None:
    """First all nodes move while the cluster is down. Then a single node moves."""
    with Cluster(tmp_path) as cluster:
        with cluster.client() as client:
            make_database(client, people=10)
        for moved in ([1, 2, 3], [2]):
            for node in moved:
                cluster.nodes[node].stop()
            before = dict(cluster.members)
            cluster.members.update(zip(moved, (f"127.0.0.1:{port}" for port in free_ports(len(moved))), strict=True))
            for node in moved:
                daemon = cluster.nodes[node]
                known = ",".join(f"{n}={address}" for n, address in before.items())
                told = ",".join(f"{n}={address}" for n, address in cluster.members.items())
                news = {known: told, before[node]: cluster.members[node]}
                daemon.arguments = [news.get(word, word) for word in daemon.arguments]
            cluster.start()
            with cluster.client(timeout_s=30) as client:
                until(lambda: members(cluster)[0] == cluster.members, 30, "the new addresses are written down")
                assert len(contents(client)) == 10
        # On a restart with an unchanged configuration, the address stored in the cluster takes precedence.
        with cluster.client() as client:
            client.admin.change_node_address(3, cluster.members[3].replace("127.0.0.1", "localhost"))
        cluster.nodes[3].stop()
        cluster.start()
        assert members(cluster)[0][3].startswith("localhost")
