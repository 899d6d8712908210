"""Rolling upgrades from the last version, and data directories of older ones. `make test-upgrade` runs this file."""

import json
import os
import random
import re
import shutil
from functools import partial
from pathlib import Path

import pytest

from dev.harness.builds import Build
from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from quiesce.errors import DataDirectoryTooOld, SchemaChangeNotUndone
from quiesce.rpc.credentials import uses_tls
from quiesce_node.levels import LEVEL
from tests.compat.upgrade import builds
from tests.compat.upgrade.record_data_directory import NAMES, get_archive_path
from tests.compat.upgrade.replay import differences, made_logs
from tests.compat.upgrade.rolling import POLICY, Upgrade
from tests.robustness.crashes.harness import CrashHarness
from tests.support.e2e.people import DATABASE

SEED = int(os.environ.get("SEED") or 1)
THIS = Build("this")
TOO_OLD_ARCHIVE = get_archive_path("0c82c39b")


def use_new_features_at_the_old_level(upgrade: Upgrade) -> None:
    """Store the kinds of jobs, documents and repository objects that version 0.6.0 does not know."""
    run = partial(upgrade.run_command, THIS)
    console = f"console --database {DATABASE} --yes -c"
    run(f"policies update {POLICY} --max-loss-percent 40")
    run(f"backup --policy {POLICY} --label upgraded")
    run("snapshots pin upgraded --reason rollback")
    run(f"{console} 'CREATE CLASS Note'")
    run(f"{console} 'INSERT INTO Note SET text = 1'")
    run("restore-points create before-mistake")
    run(f"{console} 'UPDATE Note SET text = 2'")
    statements = json.loads(run(f"history --database {DATABASE} --class Note --output json").splitlines()[-1])
    run(f"undo {statements['statements'][-1]['id']} --yes")
    run(f"recover --at before-mistake --database {DATABASE} --as recovered --yes")

    # Undoing a schema change needs the next level, and must say so.
    run("restore-points create before-migration")
    run("console --database recovered --yes -c 'CREATE PROPERTY Note.price INTEGER'")
    refusal = run("undo --since before-migration --database recovered --yes", SchemaChangeNotUndone)
    assert "requires cluster level 5" in refusal


@pytest.mark.promise("P31", fault="each daemon is replaced, and rolled back")
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_rolling_upgrade_from_the_last_published_version(tmp_path: Path) -> None:
    last, last_level = builds.last_version()
    assert not differences(made_logs(SEED, last_level), last, THIS)
    harness = CrashHarness(tmp_path / "cluster", coordinators=2, short_timeouts=False)
    assert uses_tls(harness.cluster.credentials)
    upgrade = Upgrade(harness, random.Random(SEED), last, last)
    with harness:
        upgrade.has(last_level)
        upgrade.start_policy(last)
        upgrade.hold_level(True)
        upgrade.to(THIS)
        upgrade.serves_clients_of(last)
        upgrade.coordinators_to(THIS)
        upgrade.serves_clients_of(last)
        use_new_features_at_the_old_level(upgrade)

        upgrade.coordinators_to(last)
        upgrade.to(last)
        upgrade.serves_clients_of(last)
        upgrade.check_schedule()

        upgrade.to(THIS)
        upgrade.coordinators_to(THIS)
        assert upgrade.level() == last_level
        upgrade.hold_level(False)
        upgrade.has(LEVEL)
        if last_level < LEVEL:
            upgrade.is_refused(last)
        upgrade.serves_clients_of(THIS)
        upgrade.run_command(THIS, "undo --since before-migration --database recovered --yes")
        upgrade.check_schedule()


@pytest.mark.long
def test_node_of_the_last_version_backs_up_between_the_installation_and_its_restart(tmp_path: Path) -> None:
    """Such a node starts the workers of the new version."""
    last, _ = builds.last_version()
    harness = CrashHarness(tmp_path / "cluster", short_timeouts=False)
    Upgrade(harness, random.Random(SEED), builds.without_restart(last, THIS, tmp_path / "workers"), last)
    with harness:
        harness.back_up()
        harness.check_repository()


@pytest.mark.parametrize("version", ["0.6.0", "0.7.0"])
def test_recorded_data_directory_is_opened_with_its_records_and_jobs(version: str, tmp_path: Path) -> None:
    shutil.unpack_archive(get_archive_path(version), tmp_path)
    cluster_name = json.loads((tmp_path / "node" / "identity.json").read_text())["cluster_name"]
    cluster = Cluster(tmp_path, size=1, node_options={"cluster-name": cluster_name})
    (tmp_path / "node").rename(cluster.data(1))
    with cluster, cluster.client() as client:
        assert sorted(row["name"] for row in client.database("shop").query("SELECT name FROM Person")) == NAMES
        client.database("shop").command("INSERT INTO Person SET name = 'Edsger'")
        coordinator = f"--coordinator={cluster.coordinator_address}"
        # The coordinator stores its jobs in the cluster, so the directory has the job of the recorded backup.
        answer = quiesce("jobs", coordinator)
        assert "succeeded" in answer.output, answer.error
        answer = quiesce("backup", coordinator)
        assert answer.code == 0, answer.error


def read_tree(directory: Path) -> dict[Path, tuple[int, bytes]]:
    paths = (directory, *directory.rglob("*"))
    return {path: (path.stat().st_mtime_ns, path.read_bytes() if path.is_file() else b"") for path in paths}


@pytest.mark.parametrize("version", ["0c82c39b", pytest.param("0.4.0", marks=pytest.mark.long), "0.5.0"])
def test_older_data_directory_is_refused_unchanged_and_moves_by_snapshot(version: str, tmp_path: Path) -> None:
    shutil.unpack_archive(get_archive_path(version), tmp_path)
    cluster = Cluster(tmp_path, size=1)
    old = (tmp_path / "node").rename(cluster.data(1))
    new = tmp_path / "new"
    # A command that took the lock would create this file again.
    (old / "lock").unlink()
    before = read_tree(old)
    cluster.nodes[1].start()
    assert cluster.nodes[1].wait_for_failure() is DataDirectoryTooOld
    for arguments in (["nodes", "check"], ["nodes", "salvage", "--dry-run"], ["nodes", "salvage", "--data", str(new)]):
        answer = quiesce(*arguments, str(old))
        assert answer.code == DataDirectoryTooOld.exit_code, answer.error
    assert read_tree(old) == before

    # The older version has run `quiesce backup` when the directory was recorded.
    backup, restore, _help = re.findall(r"`quiesce ([^`]+)`", answer.error)
    assert backup == "backup"
    places = {"restored": str(new)}
    address = cluster.members[1]
    layout = ["--nodes=1", f"--first-port={int(address.rpartition(':')[2]) - 1}"]
    answer = quiesce(
        *(places.get(word, word) for word in restore.split()), f"--repository={cluster.repository}", *layout
    )
    assert answer.code == 0, answer.error
    node_arguments = ["node", "--node-id=1", f"--data={new}/node-1", f"--listen={address}"]
    cluster.nodes[1] = Daemon(node_arguments, tmp_path / "new.log")
    with cluster, cluster.client() as client:
        assert sorted(row["name"] for row in client.database("shop").query("SELECT name FROM Person")) == NAMES


def test_up_refuses_the_directory_of_an_older_version(tmp_path: Path) -> None:
    shutil.unpack_archive(TOO_OLD_ARCHIVE, tmp_path)
    (tmp_path / "node").rename(tmp_path / "node-1")
    layout = '{"cluster_id":"shop","members":{"1":"127.0.0.1:7101"},"coordinator":"127.0.0.1:7100","repository":"r"}'
    (tmp_path / "cluster.json").write_text(layout)
    before = read_tree(tmp_path)
    assert quiesce("up", f"--data={tmp_path}").code == DataDirectoryTooOld.exit_code
    assert read_tree(tmp_path) == before
