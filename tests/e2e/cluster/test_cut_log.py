"""P24: what follows when a disk loses acknowledged entries while another node is down. See decision 0204, section 5.

In every test, node 1 leads and commits the last writes with node 2 alone. Node 2 then loses them in a power failure.
"""

import itertools
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster, free_ports
from dev.harness.daemon import Daemon
from dev.harness.waiting import until
from quiesce import RID, Client
from quiesce.errors import WritesLost
from quiesce.records import create
from quiesce_node.data_directory import DataDirectory
from tests.support.e2e.people import DATABASE, contents, make_database, person

pytestmark = [pytest.mark.timeout(300), pytest.mark.promise("P24", fault="a disk loses the end of a log")]
_LAST_WRITES = 5


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path, spare=1, node_options={"log-retention": "4MiB"}, stable_leader=False) as cluster:
        with cluster.client() as client:
            make_database(client, 10)
        yield cluster


def write_person(client: Client, number: int, note: str) -> RID:
    return client.database(DATABASE).write([create(person(number, note=note), class_name="Person")])[0].rid


def lose_last_writes(cluster: Cluster, *, is_noticed: bool) -> list[RID]:
    """Stop all nodes, with acknowledged writes that only node 1 still has. Return the records that they created.

    If the loss `is_noticed`, the log of node 2 ends in the middle of a record, so that node 2 delays its vote.
    """
    cluster.nodes[2].stop()
    older_store = shutil.copytree(DataDirectory(cluster.data(2)).store, cluster.directory / "older-store")
    cluster.nodes[2].start()
    cluster.wait_until_serving()
    with cluster.client() as client:
        client.admin.transfer_leadership(1)
        write_person(client, 99, "kept")
        until(lambda: len({client.admin.status(node).applied_index for node in cluster.nodes}) == 1, 30, "applied")
        cluster.nodes[3].kill()
        [segment] = cluster.data(2).glob("raft/*.log")
        kept_bytes = segment.stat().st_size
        rids = [write_person(client, 100 + number, f"last-{number}") for number in range(_LAST_WRITES)]
    cluster.nodes[1].kill()
    cluster.nodes[2].kill()
    shutil.rmtree(DataDirectory(cluster.data(2)).store)
    shutil.move(older_store, DataDirectory(cluster.data(2)).store)
    log = segment.read_bytes()
    segment.write_bytes(log.partition(b"last-0")[0] if is_noticed else log[:kept_bytes])
    return rids


def damage_store(cluster: Cluster, node: int) -> None:
    next(cluster.data(node).glob("store/*/MANIFEST-*")).write_bytes(b"")


def read_status(cluster: Cluster) -> str:
    return " ".join(quiesce("status", "--cluster", cluster.addresses).output.split())


def read_notes(client: Client) -> set[str]:
    return {row["note"] for row in client.database(DATABASE).query("SELECT note FROM Person WHERE note IS NOT NULL")}


def elect_leader_without_last_writes(cluster: Cluster, *, is_noticed: bool = False) -> None:
    lose_last_writes(cluster, is_noticed=is_noticed)
    cluster.nodes[2].start()
    cluster.nodes[3].start()
    cluster.wait_until_serving(90)


def test_state_transfer_does_not_overwrite_the_lost_writes(cluster: Cluster) -> None:
    elect_leader_without_last_writes(cluster)
    with cluster.client() as client:
        beyond_lost_index = client.admin.status(2).applied_index + 2 * _LAST_WRITES
        numbers = itertools.count(1000)

        def write_until_compacted() -> bool:
            write_person(client, next(numbers), "x" * 500_000)
            return all(client.admin.status(node).proto.first_log_index > beyond_lost_index for node in (2, 3))

        until(write_until_compacted, 100, "the logs no longer reach back to the lost writes")
    cluster.nodes[1].start()
    assert cluster.wait_until_lost(1) is WritesLost


@pytest.mark.long
@pytest.mark.parametrize("is_noticed", [False, True])
def test_node_with_lost_writes_stops_and_keeps_them(cluster: Cluster, is_noticed: bool) -> None:
    elect_leader_without_last_writes(cluster, is_noticed=is_noticed)
    cluster.nodes[1].start()
    assert cluster.wait_until_lost(1) is WritesLost
    status = read_status(cluster)
    assert "The cluster has lost acknowledged writes, and node 1 has stopped" in status
    assert re.search(r"without log entries \d+ to \d+", status)
    with cluster.client() as client:
        write_person(client, 200, "later")

        # The way out, as the status gives it.
        cluster.nodes[1].stop()
        address = f"127.0.0.1:{free_ports(1)[0]}"
        salvaged = cluster.directory / "salvaged"
        salvage = ("nodes", "salvage", str(cluster.data(1)), "--data", str(salvaged), "--yes")
        assert "--address that none of its nodes uses" in quiesce(*salvage).error
        assert quiesce(*salvage, "--address", address).code == 0
        reader = Daemon(
            ["node", "--node-id", "1", "--data", str(salvaged), "--listen", address], salvaged.with_suffix(".log")
        )
        reader.start()
        try:
            with Client(address, timeout=30, **cluster.credentials) as salvaged_client:
                assert {f"last-{number}" for number in range(_LAST_WRITES)} <= read_notes(salvaged_client)
        finally:
            reader.stop()
        cluster.nodes[1].start()
        assert cluster.wait_until_lost(1) is WritesLost
        assert quiesce("nodes", "replace", "1", "--yes", "--cluster", cluster.addresses).code == 0
        assert "later" in read_notes(client)


@pytest.mark.long
def test_node_with_lost_writes_stops_although_it_does_not_know_the_leader(cluster: Cluster) -> None:
    elect_leader_without_last_writes(cluster)
    with cluster.client() as client:
        cluster.grow(4, client)
        client.admin.transfer_leadership(4)

    cluster.nodes[1].start()

    assert cluster.wait_until_lost(1) is WritesLost


@pytest.mark.long
def test_node_under_repair_passes_on_the_writes_that_only_its_log_has(cluster: Cluster) -> None:
    rids = lose_last_writes(cluster, is_noticed=True)
    damage_store(cluster, 1)
    for node in cluster.nodes.values():
        node.start()
    with cluster.client(timeout_s=90) as client:
        assert set(rids) <= set(contents(client))


@pytest.mark.long
def test_vote_waits_for_a_reachable_longer_log_until_the_operator_accepts_the_loss(cluster: Cluster) -> None:
    lose_last_writes(cluster, is_noticed=True)
    damage_store(cluster, 1)
    # Node 1 can no longer pass on its entries, because its log now begins after the end of the other logs.
    [segment] = cluster.data(1).glob("raft/*.log")
    segment.write_bytes(segment.read_bytes().replace(b"last-1", b"LAST-1"))
    for node in cluster.nodes.values():
        node.start()
    # This warning is logged every ten seconds, so the fourth one follows the end of the 30 seconds.
    until(lambda: cluster.nodes[2].log.read_text().count("no leader: ") >= 4, 120, "the cluster stays without a leader")
    status = read_status(cluster)
    assert "log of node 1, which cannot lead during its repair" in status
    assert "stop it, copy its data directory" in status

    cluster.nodes[1].kill()
    cluster.wait_until_serving(90)
    assert "no longer waiting for unreachable voters" in cluster.nodes[2].log.read_text()
    cluster.nodes[1].start()
    assert cluster.wait_until_lost(1) is WritesLost
