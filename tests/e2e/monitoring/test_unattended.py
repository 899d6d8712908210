"""Things that happen to a cluster that runs for years: a repository hangs, addresses change, daemons are stopped."""

import asyncio
import shutil
import signal
from pathlib import Path

import pytest

from dev.harness.cli import refused
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce.addresses import format_members, to_client_address
from quiesce.client import AsyncClient
from quiesce.errors import ClusterAwaitsRestore
from quiesce.v1 import jobs_pb2
from quiesce_coordinator.health.state import HealthState, fetch_node_state
from tests.support.e2e.backup import PEOPLE, SLOW, Backup
from tests.support.e2e.people import make_database
from tests.support.e2e.production import DAILY, POLICY, Production

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


def test_hanging_repository_does_not_stop_retention_in_another(production: Production) -> None:
    def count_local_snapshots() -> int:
        return sum(snapshot.get("policy") == "local" for snapshot in production.run_json("snapshots")["snapshots"])

    production.run("policies", "create", "local", *DAILY, "--keep-last", "1")
    production.back_up()
    production.offsite_s3.send_signal(signal.SIGSTOP)
    try:
        production.run("policies", "update", POLICY, "--keep-last", "4", "--yes")
        for _ in range(3):
            snapshot_id = production.run_json("backup", "--policy", POLICY)["snapshot"]["id"]
            production.run("backup", "--policy", "local")
            # The deadline of the other repository is longer than this wait.
            until(lambda: count_local_snapshots() == 1, 10, "retention in the healthy repository")
    finally:
        production.offsite_s3.send_signal(signal.SIGCONT)
    until(lambda: snapshot_id in production.run("snapshots", "--repository", "offsite"), 60, "the copy is made")


def test_backups_continue_beside_a_hanging_repository(production: Production) -> None:
    production.run("policies", "create", "distant", *DAILY, "--repository", "offsite", "--retry-pause", "1s")
    production.run("backup", "--policy", "distant")
    production.offsite_s3.send_signal(signal.SIGSTOP)
    try:
        production.run("backup", "--policy", "distant", "--detach")
        # This would wait if a job held the turn while it waited for the other repository.
        production.run("backup")
        production.run("backup", "--policy", POLICY)
        assert "is not available" not in production.run("jobs", "--output", "wide")
        # The run waits through the outage limit, and each attempt waits for the silence timeout.
        until(lambda: "is not available" in production.run("jobs", "--output", "wide"), 150, "the backup fails")
        until(lambda: "Repository offsite is not responding" in production.try_run("status").output, 60, "a condition")
    finally:
        production.offsite_s3.send_signal(signal.SIGCONT)


def test_status_says_that_the_nodes_await_a_restore(production: Production) -> None:
    production.back_up()
    production.kill()
    for host in production.hosts.values():
        shutil.rmtree(host.data)
    production.start()
    for command in ("status", "doctor"):
        until(lambda: "quiesce restore --at end" in production.try_run(command).output, 30, command)  # noqa: B023
    for command in ("policies", "jobs", "backup", "databases"):
        refused(production.try_run(command), ClusterAwaitsRestore)
    production.run("restore", "latest")
    production.run("policies", "update", POLICY, "--resume")


def test_status_waits_for_a_slow_node(tmp_path: Path) -> None:
    async def read_state_during_pause(cluster: Cluster) -> HealthState:
        node = cluster.nodes[cluster.followers()[0]]
        node.pause()
        async with AsyncClient(addresses) as client:
            asyncio.get_running_loop().call_later(3.2, node.resume)
            return await fetch_node_state(client.admin, addresses, None)

    with Cluster(tmp_path) as cluster:
        addresses = [to_client_address(address) for address in cluster.members.values()]
        assert len(asyncio.run(read_state_during_pause(cluster)).statuses) == len(addresses)


def test_all_nodes_serve_after_two_have_exchanged_addresses(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        for round_number in range(4):
            cluster.stop()
            cluster.members[1], cluster.members[2] = cluster.members[2], cluster.members[1]
            for node, daemon in cluster.nodes.items():
                daemon.arguments += ["--listen", cluster.members[node], "--members", format_members(cluster.members)]
            cluster.start()
            with cluster.client() as client:
                client.create_database(f"round{round_number}")
            cluster.wait_until_serving()


def test_backup_waits_for_the_restart_of_its_named_replica(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        make_database(client, PEOPLE)
        node = cluster.followers()[0]
        backup = Backup(cluster, rate_limit=SLOW, node_id=node)
        until(lambda: any(update.progress.total for update in backup.seen), 20, "the worker reads")
        assert cluster.nodes[node].stop() == 0
        cluster.nodes[node].start()
        assert backup.end(300).state == jobs_pb2.JOB_STATE_SUCCEEDED, backup.job


def test_coordinator_stops_without_its_cluster(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster, cluster.client() as client:
        make_database(client, PEOPLE)
        Backup(cluster, rate_limit=SLOW).wait_for("snapshot")
        for daemon in cluster.nodes.values():
            daemon.pause()
        assert cluster.coordinator.stop() == 0
        cluster.kill()
