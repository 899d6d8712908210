"""Cluster identity after a reinstall, restore, salvage or rollback, always with the same configuration."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.waiting import until
from quiesce import create
from quiesce.client import Coordinator
from quiesce.errors import LineageConflict, PartOfOtherDatabase, SeveralClusters, WrongCluster
from quiesce_core.repository import open_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from tests.support.e2e.production import DAILY


def run(cluster: Cluster, *arguments: str) -> str:
    answer = quiesce(*arguments, "--coordinator", cluster.coordinator_address)
    assert answer.code == 0, answer
    return answer.output


def write(cluster: Cluster, database: str) -> None:
    with cluster.client() as client:
        client.create_database(database)
        client.database(database).write([create({}, class_name="V")])


def back_up(cluster: Cluster) -> str:
    with cluster.backups() as backups:
        return backups.create().wait().snapshot_id


def wipe(cluster: Cluster) -> None:
    for node, daemon in cluster.nodes.items():
        daemon.kill()
        shutil.rmtree(cluster.data(node))


def wait_for_coordinator(cluster: Cluster, replacements: int) -> None:
    def is_ready() -> bool:
        lives = cluster.coordinator.log.read_text().split("the cluster was replaced")
        return len(lives) > replacements and " ready " in lives[-1]

    until(is_ready, 60, "the coordinator serves the new cluster")


def restart_refusing_coordinator(cluster: Cluster, refusals: int) -> None:
    """Check that the coordinator does not follow a cluster that is no descendant of its own, and apply its remedy."""
    until(
        lambda: cluster.coordinator.log.read_text().count("ignoring an unrelated cluster") >= refusals,
        60,
        "the refusal",
    )
    until(lambda: "restart the application or coordinator" in try_backup(cluster), 30, "a backup names the remedy")
    assert "the cluster was replaced" not in cluster.coordinator.log.read_text()
    cluster.coordinator.stop()
    cluster.start()
    until(lambda: quiesce("policies", "--coordinator", cluster.coordinator_address).code == 0, 30, "the coordinator")


def check_no_part_is_recovered(cluster: Cluster, snapshot_id: str) -> None:
    with (
        Coordinator(cluster.coordinator_address) as coordinator,
        pytest.raises(PartOfOtherDatabase, match="rolled back"),
    ):
        coordinator.recoveries.run(snapshot_id, "lost", classes=["V"], dry_run=True).wait()


def try_backup(cluster: Cluster) -> str:
    return quiesce("backup", "--coordinator", cluster.coordinator_address).error


@pytest.mark.promise("P9", "P11", fault="the cluster is wiped and installed again")
def test_an_empty_cluster_with_the_same_name_backs_up_only_after_a_confirmation(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster, cluster.client() as old_client:
        write(cluster, "lost")
        old = back_up(cluster)
        old_client.raw.list_databases()
        cluster.coordinator.kill()
        wipe(cluster)
        cluster.start()
        with pytest.raises(WrongCluster):
            old_client.raw.list_databases()
        with pytest.raises(LineageConflict, match=old) as refusal:
            back_up(cluster)
        [remedy] = re.findall(r"`quiesce (snapshots accept-loss .*?)`", refusal.value.message())
        run(cluster, *shlex.split(remedy), "--yes")
        new = back_up(cluster)
    repository = open_repository(cluster.repository)
    assert repository.list_snapshot_ids() == {old, new}
    with pytest.raises(SeveralClusters):
        find_snapshot(repository, "latest")


@pytest.mark.long
@pytest.mark.parametrize("coordinators", [1, 2])
def test_call_directly_after_a_restore_waits_for_running_coordinators(tmp_path: Path, coordinators: int) -> None:
    with Cluster(tmp_path, size=1, coordinators=coordinators) as cluster:
        write(cluster, "shop")
        run(cluster, "policies", "create", "nightly", *DAILY)
        snapshot_id = back_up(cluster)
        wipe(cluster)
        cluster.nodes[1].arguments.append("--await-restore")
        cluster.nodes[1].start()
        cluster.wait_until_awaiting_restore()
        with Coordinator(cluster.coordinator_address) as coordinator:
            coordinator.snapshots.restore(snapshot_id, cluster.members)
            assert not coordinator.policies.update("nightly", paused=False).paused


@pytest.mark.long
@pytest.mark.timeout(400)
def test_successive_cluster_ids_share_configuration_and_coordinator(tmp_path: Path) -> None:
    repository = open_repository(tmp_path / "repository", create=True)
    with Cluster(tmp_path) as cluster:

        def run_policy(expected: str, count: int = 1) -> None:
            run(cluster, "backup", "--policy", "nightly", "--detach")
            until(lambda: run(cluster, "policies", "show", "nightly").count(expected) >= count, 60, expected)

        def fetch_latest():
            # From the repository alone, a restored cluster cannot be told from a trial.
            with Coordinator(cluster.coordinator_address) as coordinator:
                return repository.read_manifest(coordinator.snapshots.find_id("latest"))

        write(cluster, "shop")
        run(cluster, "policies", "create", "nightly", *DAILY, "--keep-last", "1", "--retries", "0")
        run_policy("published")
        first = find_snapshot(repository, "latest")

        # Installed again: the policy's backup fails, and the snapshot stays.
        wipe(cluster)
        cluster.start()
        restart_refusing_coordinator(cluster, 1)
        run(cluster, "policies", "create", "nightly", *DAILY, "--keep-last", "1", "--retries", "0")
        refused = quiesce("backup", "--policy", "nightly", "--coordinator", cluster.coordinator_address)
        assert "accept-loss" in refused.error
        assert repository.list_snapshot_ids() == {first.snapshot_id}

        # Restored: the nodes start a second time, and `latest` follows the history.
        wipe(cluster)
        for daemon in cluster.nodes.values():
            daemon.arguments.append("--await-restore")
            daemon.start()
        cluster.wait_until_awaiting_restore()
        run(cluster, "restore", "latest", *(f"--member={node}={address}" for node, address in cluster.members.items()))
        cluster.wait_until_serving()
        for daemon in cluster.nodes.values():
            daemon.kill()
        cluster.start()
        restart_refusing_coordinator(cluster, 2)
        run(cluster, "policies", "update", "nightly", "--resume")
        run_policy("published")
        second = fetch_latest()
        assert (second.cluster_name, second.ancestors[0].cluster_id) == (first.cluster_name, first.cluster_id)
        assert "would go" not in run(cluster, "snapshots", "forget", "--policy", "nightly", "--dry-run")
        run(cluster, "snapshots", "hand-over", "--source-cluster", first.cluster_id[:8], "--yes")
        assert first.snapshot_id in run(cluster, "snapshots", "forget", "--policy", "nightly", "--dry-run")

        # Salvaged: the node starts twice with its old configuration.
        for daemon in cluster.nodes.values():
            daemon.stop()
        survivor = cluster.data(1).rename(tmp_path / "survivor")
        salvage = quiesce("nodes", "salvage", str(survivor), "--data", str(cluster.data(1)), "--yes")
        [hand_over] = re.findall(r"^quiesce (snapshots hand-over .*)", salvage.output, re.MULTILINE)
        del cluster.nodes[2], cluster.nodes[3]
        cluster.start()
        cluster.nodes[1].kill()
        cluster.start()
        wait_for_coordinator(cluster, 1)
        assert back_up(cluster) == fetch_latest().snapshot_id
        assert len(fetch_latest().ancestors) == 2
        run(cluster, *shlex.split(hand_over), "--yes")
        run(cluster, "drill")


@pytest.mark.long
def test_rolled_back_cluster_is_rejected_even_after_its_log_grows(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=1) as cluster:
        cluster.kill()
        shutil.copytree(cluster.data(1), tmp_path / "copy")
        cluster.start()
        write(cluster, "lost")
        abandoned = back_up(cluster)
        cluster.kill()
        shutil.rmtree(cluster.data(1))
        (tmp_path / "copy").rename(cluster.data(1))
        cluster.start()
        for number in range(40):
            write(cluster, f"later{number}")
        with pytest.raises(LineageConflict, match=abandoned):
            back_up(cluster)
        check_no_part_is_recovered(cluster, abandoned)
        run(cluster, "snapshots", "accept-loss", "--yes")
        check_no_part_is_recovered(cluster, abandoned)
        repository = open_repository(cluster.repository)
        current = repository.read_manifest(back_up(cluster))
    assert find_snapshot(repository, "latest", current.cluster_name) == current
