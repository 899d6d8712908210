"""A node opens a data directory of format 4. It refuses formats 1 to 3, whose data is restored from a snapshot."""

import json
import re
import shutil
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from dev.harness.daemon import Daemon
from quiesce.errors import DataDirectoryTooOld
from tests.compat.upgrade.old_archives import NAMES, get_archive_path

TOO_OLD_ARCHIVE = get_archive_path("0c82c39b")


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
