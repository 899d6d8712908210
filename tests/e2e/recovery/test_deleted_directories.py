"""Data directories are deleted or moved while their nodes are running."""

import json
import shutil
import time
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.errors import DirectoryLost, NoLeader, QuiesceError
from quiesce.limits import TOKEN_TRUST_S
from quiesce.records import create
from tests.support.e2e.people import DATABASE, advanced, check_all, contents, hammer, make_database, person
from tests.support.e2e.production import Production


def wait_until_withdrawn(cluster: Cluster, client: Client, node: int) -> None:
    until(lambda: client.admin.status(cluster.members[node]).data_deleted, 30, f"node {node} notices the deletion")


def rescue(cluster: Cluster) -> set[int]:
    """Return the numbers of the people in a rescue export."""
    file = cluster.directory / "rescued.json"
    answer = quiesce(
        "export", DATABASE, str(file), "--rescue", "--plain", "--overwrite", "--cluster", cluster.addresses
    )
    assert answer.code == 0, answer.error
    return {record["number"] for record in json.loads(file.read_text())["records"] if "number" in record}


def wait_for_status(cluster: Cluster, text: str) -> None:
    addresses = ("--cluster", cluster.addresses, "--coordinator", cluster.coordinator_address)
    until(lambda: text in " ".join(quiesce("status", *addresses).output.split()), 60, text)


@pytest.mark.promise("P24", fault="all data directories are deleted")
def test_nodes_without_directories_acknowledge_nothing_and_keep_the_last_copy(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client, cluster.client(timeout_s=1) as impatient:
        make_database(client, 10)
        for node in cluster.nodes:
            shutil.rmtree(cluster.data(node))
        with pytest.raises(QuiesceError):
            impatient.database(DATABASE).write([create(person(10), class_name="Person")])
        for node in cluster.nodes:
            wait_until_withdrawn(cluster, client, node)
        with pytest.raises(QuiesceError, match="data directory was deleted"):
            contents(impatient)
        listing = quiesce("databases", "list", "--timeout", "1s", "--cluster", cluster.addresses)
        assert listing.code == 0, listing.error
        assert DATABASE in listing.output
        assert rescue(cluster) == set(range(10))
        assert not any(cluster.data(node).exists() for node in cluster.nodes)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_directories_are_deleted_in_turn_under_writes(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster, cluster.client(timeout_s=10) as client:
        make_database(client, 10)
        writers = hammer(client, 1)
        first = cluster.leader()
        shutil.rmtree(cluster.data(first))
        wait_until_withdrawn(cluster, client, first)
        advanced(writers)
        wait_for_status(cluster, f"The data directory of node {first} was deleted")
        assert quiesce("backup", "--coordinator", cluster.coordinator_address).code == 0
        acknowledged = set(writers[0].acknowledged)
        assert rescue(cluster) >= acknowledged
        assert not writers[0].failures

        for node in cluster.nodes.keys() - {first}:
            shutil.rmtree(cluster.data(node))
        writers[0].end()
        wait_for_status(cluster, "--rescue")
        assert quiesce("backup", "--coordinator", cluster.coordinator_address, timeout_s=120).code != 0
        assert rescue(cluster) >= set(writers[0].acknowledged)
        cluster.check_alive()


@pytest.mark.long
@pytest.mark.timeout(300)
def test_node_rejoins_if_its_files_return_and_is_replaced_otherwise(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster, cluster.client() as client:
        make_database(client, 10)
        writers = hammer(client, 1)
        moved = cluster.data(3).rename(tmp_path / "moved")
        wait_until_withdrawn(cluster, client, 3)
        moved.rename(cluster.data(3))
        cluster.wait_until_serving()

        max(cluster.data(3).glob("raft/*.log")).unlink()
        until(lambda: (status := cluster.status(3, client)) and status.repair.repairs, 30, "the log is restored")
        cluster.wait_until_serving()

        shutil.rmtree(cluster.data(3))
        wait_until_withdrawn(cluster, client, 3)
        cluster.nodes[3].stop()
        assert cluster.nodes[3].exit_code in (0, None), cluster.nodes[3].tail()
        cluster.nodes[3].start()
        assert cluster.wait_until_lost(3) is DirectoryLost
        assert quiesce("nodes", "replace", "3", "--yes", "--cluster", cluster.addresses).code == 0
        writers[0].end()
        check_all(writers, contents(client))


@pytest.mark.long
@pytest.mark.timeout(300)
def test_only_an_administrator_can_rescue_without_a_quorum(production: Production) -> None:
    with production.client() as client:
        expected = f"{len(contents(client)):,} records"
    for host in production.hosts.values():
        shutil.rmtree(host.data)
    until(lambda: "--rescue" in production.try_run("status").output, 60, "the status gives the remedy")
    time.sleep(TOKEN_TRUST_S + 1)
    with production.connect_application() as application, pytest.raises(NoLeader):
        next(application.database(DATABASE).scan(stale=True, timeout=3))
    assert DATABASE in production.run("databases")
    assert expected in production.run("export", DATABASE, "rescued.json.gz", "--rescue")
