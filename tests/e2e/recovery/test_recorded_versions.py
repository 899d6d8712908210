"""The repositories of all versions restore for ever. test_recorded_sites.py opens the whole sites of releases."""

import json
import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.harness.cli import quiesce
from dev.harness.cluster import Cluster
from quiesce import Client
from quiesce_cli.terminal import main
from quiesce_core.repository import open_repository
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import keys
from quiesce_node.store.engine import RECORDS
from tests.compat.upgrade.old_archives import ARCHIVES, PASSWORD, read_content
from tests.support.nodes import entries, restored

# The versions before continuous backup. Their `expected.json` has the content by snapshot id.
VERSIONS = sorted(path.name.removesuffix(".tar.xz") for path in ARCHIVES.glob("[0-9]*"))


def check_policy_and_new_backup(cluster: Cluster) -> None:
    """Check that a restored cluster has its policy, and that its backup continues the lineage in the old repository."""
    coordinator = f"--coordinator={cluster.coordinator_address}"
    old_id = open_repository(cluster.repository).list_snapshots()[0].snapshot_id
    assert "Drained" in quiesce("snapshots", "show", old_id, coordinator).output
    with cluster.backups() as backups:
        snapshot_id = backups.create(replaces_original=True).wait().snapshot_id
    answer = quiesce("repository", "check", "--snapshot", snapshot_id, coordinator)
    assert answer.code == 0, answer.error
    manifest = open_repository(cluster.repository).read_manifest(snapshot_id)
    assert "nightly" in [policy.name for policy in manifest.policies or []]
    assert manifest.ancestors
    assert manifest.records_checksum
    assert not manifest.reread_reason


@pytest.mark.parametrize("snapshot_number", [pytest.param(0, marks=pytest.mark.long), 1], ids=["full", "incremental"])
@pytest.mark.parametrize("version", VERSIONS)
def test_snapshot_restores_and_new_cluster_backs_up(
    version: str, snapshot_number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.unpack_archive(ARCHIVES / f"{version}.tar.xz", tmp_path)
    snapshot_id, expected = list(json.loads((tmp_path / "expected.json").read_text()).items())[snapshot_number]
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "recovery.key"))
    with Cluster(tmp_path, size=1, await_restore=True) as cluster:
        cluster.wait_until_awaiting_restore()
        coordinator = ("--coordinator", cluster.coordinator_address)
        answer = quiesce("restore", snapshot_id, *coordinator, "--member", f"1={cluster.members[1]}")
        assert answer.code == 0, answer.error
        assert "ids of dropped record clusters" in answer.output
        assert "owners of DICTIONARY keys" in answer.output
        cluster.wait_until_serving()
        with cluster.client() as client:
            assert read_content(client) == expected
        check_policy_and_new_backup(cluster)


def list_recorded_points() -> Iterator[object]:
    """Yield the name of each recorded archive with each of its recovery points, which differ between versions."""
    for path in sorted(ARCHIVES.glob("continuous-*")):
        with tarfile.open(path) as archive:
            [member] = [member for member in archive if Path(member.name) == Path("expected.json")]
            file = archive.extractfile(member)
            assert file is not None
            point_names = sorted(json.load(file).keys() - {"token"})
        for name in point_names:
            yield pytest.param(path.name, name, marks=[pytest.mark.long] if name != "end" else [])


@pytest.mark.parametrize(("file_name", "point_name"), list(list_recorded_points()))
def test_continuous_backup_restores_with_users_and_policies(
    file_name: str, point_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.unpack_archive(ARCHIVES / file_name, tmp_path)
    expected = json.loads((tmp_path / "expected.json").read_text())
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "recovery.key"))
    with Cluster(tmp_path, size=1, await_restore=True) as cluster:
        cluster.wait_until_awaiting_restore()
        options = (f"--coordinator={cluster.coordinator_address}", f"--member=1={cluster.members[1]}", "--output=json")
        answer = quiesce("restore", expected[point_name]["argument"], *options)
        assert answer.code == 0, answer.error
        result = json.loads(answer.output.splitlines()[-1])
        assert (result["users"], sorted(result["policies"])) == (2, ["continuous", "nightly"])
        cluster.wait_until_serving()
        # The content includes security classes, which the recorded user may not read.
        with cluster.client() as client:
            assert read_content(client) == expected[point_name]["content"]
        with Client(cluster.addresses, token=expected["token"]) as client:
            assert list(client.database("shop").scan(class_name="Person"))
            client.users.log_in("ada", PASSWORD)
        check_policy_and_new_backup(cluster)


@pytest.mark.parametrize("file_name", sorted(path.name for path in ARCHIVES.iterdir()))
def test_restored_store_has_checksums_and_indexes_before_its_first_start(
    file_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.unpack_archive(ARCHIVES / file_name, tmp_path)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "recovery.key"))
    restore_node(tmp_path / "node", tmp_path / "repository", "latest", 1, "new", {1: "127.0.0.1:1"})
    assert main.run(["nodes", "check", str(tmp_path / "node")]) == 0


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_old_repository_gets_deltas_and_all_snapshots_restore(
    version: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.unpack_archive(ARCHIVES / f"{version}.tar.xz", tmp_path)
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "recovery.key"))
    repository = open_repository(tmp_path / "repository")
    old_ids = list(json.loads((tmp_path / "expected.json").read_text()))
    replica = restored.restore_replica(tmp_path / "node", repository, old_ids[-1])
    # Old segments have no signatures, so the first change stores a page in full.
    for snapshot_id, has_deltas in (("signed", False), ("new", True)):
        for name, schema in replica.state.store.state.databases.items():
            for key, _ in list(replica.state.store.engine.scan(RECORDS, *keys.get_database_range(schema.id)))[::100]:
                replica(entries.write(entries.delete(*keys.RECORD.unpack(key)[1:]), database=name))
        table = repository.read_table(restored.back_up(replica, repository, snapshot_id))
        assert any(row.base and row.signature for row in table.rows) == has_deltas
    replica.state.close()
    # A restore compares its store with the content id of the snapshot.
    for snapshot_id in (*old_ids, "new"):
        restored.restore_replica(tmp_path / snapshot_id, repository, snapshot_id).state.close()
