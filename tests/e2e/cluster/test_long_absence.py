"""A node that was down for a long time catches up from the log, which its peers keep on disk and not in memory."""

import base64
import os
import time
from pathlib import Path

import pytest

from dev.benchmarks.memory_use import resident_bytes
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import Client
from quiesce.records import create, update
from tests.support.e2e.small_disks import fill_disk, run_on_small_disks

MEGABYTE = 1_000_000


class Overwriter:
    """Overwrites the same records again and again, so that the log grows but the store does not."""

    def __init__(self, client: Client) -> None:
        client.create_database("items")
        self._database = client.database("items")
        self._rids = [result.rid for result in self._database.write([create({"@class": "V"}) for _ in range(10)])]

    def write(self, megabytes: int) -> None:
        for _ in range(megabytes):
            body = b'{"@class":"V","text":"%s"}' % base64.b64encode(os.urandom(75_000))
            self._database.write([update(rid, body) for rid in self._rids])


def catch_up_from_the_log(cluster: Cluster, client: Client, absent: int) -> None:
    """Start a node, and check that it catches up without a state transfer or an election."""
    leader_address = cluster.members[cluster.leader()]
    before = client.admin.status(leader_address)
    store_directory = cluster.data(absent) / "store"
    stores = list(store_directory.glob("store-*"))
    cluster.nodes[absent].start()

    def has_caught_up() -> bool:
        status = cluster.status(absent, client)
        return status is not None and status.applied_index >= before.commit_index

    until(has_caught_up, timeout_s=600)
    assert client.admin.status(leader_address).term == before.term
    # A state transfer would have replaced the directory of the store.
    assert list(store_directory.glob("store-*")) == stores
    until(
        lambda: client.admin.status(leader_address).log_bytes < before.log_bytes / 2,
        description="the log shrinks again",
    )


def measure_restart_s(cluster: Cluster, client: Client, node: int) -> float:
    cluster.nodes[node].stop()
    started_s = time.monotonic()
    cluster.nodes[node].start()
    until(lambda: (status := cluster.status(node, client)) is not None and status.commit_index)
    return time.monotonic() - started_s


@pytest.mark.long
@pytest.mark.promise("P27")
def test_node_catches_up_from_the_files_of_a_restarted_peer(tmp_path: Path) -> None:
    # With this setting, the nodes cache 2 MiB of entries.
    options = {"log-retention": "16MiB"}
    with Cluster(tmp_path, node_options=options) as cluster, cluster.client() as client:
        overwriter = Overwriter(client)
        absent, follower = cluster.followers()
        cluster.nodes[absent].kill()
        overwriter.write(megabytes=10)
        cluster.nodes[follower].kill()
        cluster.nodes[follower].start()
        overwriter.write(megabytes=1)
        client.admin.transfer_leadership(follower)
        overwriter.write(megabytes=1)
        catch_up_from_the_log(cluster, client, absent)


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.promise("P27")
def test_node_that_missed_two_gigabytes_catches_up_with_default_settings(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        overwriter = Overwriter(client)
        leader = cluster.leader()
        absent, follower = cluster.followers()
        cluster.nodes[absent].kill()

        memory_bytes = []
        for megabytes in (200, 1800):
            overwriter.write(megabytes)
            memory_bytes.append(max(resident_bytes(cluster.nodes[peer].pid) for peer in (leader, follower)))
            log_bytes = client.admin.status(cluster.members[leader]).log_bytes
            restarts_s = [round(measure_restart_s(cluster, client, peer), 2) for peer in (follower, leader)]
            print(f"log {log_bytes // MEGABYTE} MB: memory {memory_bytes[-1] // MEGABYTE} MB, restarts {restarts_s} s")
        assert memory_bytes[1] < memory_bytes[0] + 200 * MEGABYTE

        started_s = time.monotonic()
        catch_up_from_the_log(cluster, client, absent)
        print(f"caught up in {time.monotonic() - started_s:.1f} s")
        print({node: resident_bytes(daemon.pid) // MEGABYTE for node, daemon in cluster.nodes.items()}, "MB")


@pytest.mark.long
def test_log_of_an_absent_node_is_given_back_before_writes_are_rejected(tmp_path: Path) -> None:
    with run_on_small_disks(tmp_path, 480 * MEGABYTE, reserve="40MiB") as (cluster, disks), cluster.client() as client:
        overwriter = Overwriter(client)
        leader = cluster.leader()
        absent, follower = cluster.followers()
        cluster.nodes[absent].kill()

        def list_log_sizes() -> list[int]:
            return [client.admin.status(cluster.members[peer]).log_bytes for peer in (leader, follower)]

        overwriter.write(megabytes=80)
        assert min(list_log_sizes()) > 80 * MEGABYTE
        for peer in (leader, follower):
            fill_disk(disks[peer], leave=90 * MEGABYTE)

        # Unless the nodes drop their log, these writes use more than the free space above the reserve.
        overwriter.write(megabytes=60)
        assert max(list_log_sizes()) < 40 * MEGABYTE
        for peer in (leader, follower):
            assert "disk full" not in cluster.nodes[peer].log.read_text()
