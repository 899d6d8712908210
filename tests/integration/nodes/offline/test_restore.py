"""Restores into real stores."""

import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import click
import msgspec
import pytest
from click.testing import CliRunner

from quiesce.errors import (
    DamagedObject,
    DamagedStore,
    DirectoryInUse,
    DirectoryNotEmpty,
    DiskFailed,
    QuiesceError,
    RepositoryMissing,
    Unavailable,
    UnknownSnapshot,
)
from quiesce.v1.node_pb2 import RestoreProgress
from quiesce_cli.terminal.commands.backups.restore import restore_snapshot
from quiesce_cli.terminal.main import cli, run
from quiesce_cli.terminal.output import Output
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.snapshot.manifest import PolicyDocument, ProtectionDocument
from quiesce_node.data_directory import DataDirectory, read_identity
from quiesce_node.offline import restore as node_module
from quiesce_node.offline.cluster_layout import build_layout, read_layout
from quiesce_node.offline.restore import restore_local_cluster, restore_node
from quiesce_node.store import SnapshotReader, Store
from quiesce_node.store.table_writers import ClusterKey, RecordWriter
from quiesce_node.worker.walk import compute_store_content_id
from tests.support.nodes.entries import scan_cluster
from tests.support.nodes.snapshots import (
    MemoryStore,
    build_sample_store,
    check_byte_flips,
    take_snapshot,
    take_snapshot_with_delta,
)
from tests.support.repository.verification import verify_snapshot

pytestmark = pytest.mark.extended

MEMBERS = {1: "127.0.0.1:7101", 2: "127.0.0.1:7102"}


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    opened = open_repository(tmp_path / "repository", create=True)
    take_snapshot(build_sample_store(), opened, "s1")
    return opened


def contents(data: Path) -> dict[tuple[str, int, int], tuple[int, int, bytes]]:
    store = Store(data / "store")
    found = {}
    with store.open_view() as view:
        for database in view.list_databases():
            for cluster in database.clusters:
                for batch in scan_cluster(view, database.name, cluster.id):
                    for record in batch:
                        key = (database.name, record.cluster, record.position)
                        found[key] = (record.version, int(record.kind), record.body)
    store.close()
    return found


def expected(store: MemoryStore) -> dict[tuple[str, int, int], tuple[int, int, bytes]]:
    names = {database.id: database.name for database in store.list_databases()}
    return {(names[key[0]], *key[1:]): value for key, value in store.records.items()}


def names(directory: Path) -> list[str]:
    return sorted(entry.name for entry in directory.iterdir())


def test_restore_creates_node_of_new_cluster_with_old_records(repository: Repository, tmp_path: Path) -> None:
    manifest = find_snapshot(repository, "s1")
    progress: list[bool] = []
    report = restore_node(
        tmp_path / "n1", repository, "latest", 1, "new", MEMBERS, lambda told: progress.append(told.done)
    )
    assert contents(tmp_path / "n1") == expected(build_sample_store())
    assert report.manifest == manifest
    # A restore advances the log index by INDEX_STEP.
    assert (report.index, report.term) == (manifest.log_position.index + 1_000_000_000, manifest.log_position.term + 1)
    with_view = Store(tmp_path / "n1" / "store")
    with with_view.open_view() as view:
        assert view.applied == (report.index, report.term)
    with_view.close()
    identity = read_identity(tmp_path / "n1")
    assert identity is not None
    assert (identity.node_id, identity.cluster_id, dict(identity.members)) == (1, "new", MEMBERS)
    assert progress[-1]
    assert not any(progress[:-1])
    assert names(tmp_path / "n1") == ["identity.json", "raft", "store"]


def test_non_empty_directory_is_refused(repository: Repository, tmp_path: Path) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1" / "thesis.odt").touch()
    with pytest.raises(DirectoryNotEmpty):
        restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    restore_node(tmp_path / "n2", repository, "s1", 2, "new", MEMBERS)
    before = contents(tmp_path / "n2")
    with pytest.raises(DirectoryNotEmpty):
        restore_node(tmp_path / "n2", repository, "s1", 2, "newer", MEMBERS)
    assert contents(tmp_path / "n2") == before
    assert names(tmp_path / "n1") == ["thesis.odt"]


def test_unknown_snapshot_creates_no_directory(repository: Repository, tmp_path: Path) -> None:
    with pytest.raises(UnknownSnapshot):
        restore_node(tmp_path / "n1", repository, "s9", 1, "new", MEMBERS)
    assert not (tmp_path / "n1").exists()


def damage(repository: Repository) -> tuple[Path, bytes]:
    (pack,) = (Path(repository.location) / "packs").rglob("*.pack")
    data = pack.read_bytes()
    pack.write_bytes(data[:300] + bytes([data[300] ^ 1]) + data[301:])
    return pack, data


def test_damage_leaves_nothing_and_a_second_try_in_the_same_process_works(
    repository: Repository, tmp_path: Path
) -> None:
    pack, data = damage(repository)
    with pytest.raises(DamagedObject, match=pack.name):
        restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    assert names(tmp_path / "n1") == []
    pack.write_bytes(data)
    restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    assert contents(tmp_path / "n1") == expected(build_sample_store())


class Killed(BaseException):
    pass


@pytest.mark.parametrize("step", ["StoreLoader", "read_back_store", "initialise_log", "write_identity"])
def test_crash_at_any_step_leaves_no_node_and_restore_can_be_repeated(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    def kill(*_: object, **__: object) -> None:
        raise Killed

    with monkeypatch.context() as patch:
        patch.setattr(node_module, step, kill)
        # A process that is killed cleans nothing up.
        patch.setattr(DataDirectory, "discard_contents", kill)
        with pytest.raises(Killed):
            restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    assert read_identity(tmp_path / "n1") is None
    assert names(tmp_path / "n1") != []
    restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    assert contents(tmp_path / "n1") == expected(build_sample_store())
    assert names(tmp_path / "n1") == ["identity.json", "raft", "store"]


def test_a_store_that_does_not_read_back_as_the_snapshot_is_refused(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_segment = RecordWriter.add_segment

    def skip_last_page(self: RecordWriter, cluster: ClusterKey, page: int, raw: bytes, checksum: bytes) -> None:
        if page != 3:
            add_segment(self, cluster, page, raw, checksum)

    monkeypatch.setattr(RecordWriter, "add_segment", skip_last_page)
    with pytest.raises(DamagedStore, match="content id"):
        restore_node(tmp_path / "n1", repository, "s1", 1, "new", MEMBERS)
    assert names(tmp_path / "n1") == []


def test_segments_in_the_wrong_order_are_damage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Reversed(MemoryStore):
        def iter_page_segments(self, database_id: int, cluster: int, page: int) -> Iterator[tuple[bytes, int]]:
            return reversed(list(super().iter_page_segments(database_id, cluster, page)))

    monkeypatch.setattr("quiesce_core.snapshot.pages.SEGMENT_BYTES", 300)
    store = build_sample_store(pages=1)
    take_snapshot(Reversed(store.definitions, store.records, store.stamps, store.index), tmp_path / "repository", "s1")
    with pytest.raises(DamagedObject, match="earlier segment"):
        restore_node(tmp_path / "n1", tmp_path / "repository", "s1", 1, "new", MEMBERS)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    mounted = tmp_path / "small"
    mounted.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=512k", "tmpfs", str(mounted)]
    if os.geteuid() != 0 or subprocess.run(command, check=False, capture_output=True).returncode != 0:
        pytest.skip("needs root, and the right to mount a small tmpfs")
    yield mounted
    subprocess.run(["umount", "--lazy", str(mounted)], check=True)


def test_restore_onto_full_disk_fails(tmp_path: Path, small_disk: Path) -> None:
    store = build_sample_store()
    for position in range(700, 900):
        store.put(1, 3, position, os.urandom(8_000))
    take_snapshot(store, tmp_path / "repository", "s1")
    with pytest.raises(DiskFailed, match="No space left"):
        restore_node(small_disk, tmp_path / "repository", "s1", 1, "new", MEMBERS)
    assert names(small_disk) == []


def test_full_disk_does_not_claim_to_keep_downloads(
    repository: Repository, small_disk: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The cache gives all its space to the store before the restore fails."""
    store = build_sample_store()
    store.put(1, 3, 700, os.urandom(1 << 20))
    take_snapshot(store, repository, "s2")
    assert run(["restore", "s2", f"--repository={repository.location}", f"--data={small_disk / 'new'}"]) != 0
    message = capsys.readouterr().err
    assert "No space left" in message
    assert "downloaded data is kept" not in message
    assert names(small_disk) == []


def test_uncreatable_data_directory_fails(repository: Repository, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DiskFailed, match="Not a directory"):
        restore_node(tmp_path / "file" / "n1", repository, "s1", 1, "new", MEMBERS)


def test_restore_of_whole_cluster(repository: Repository, tmp_path: Path) -> None:
    directory = tmp_path / "new"
    layout = build_layout(directory, host="127.0.0.1", first_port=7200, nodes=3, repository="")
    report = restore_local_cluster(directory, repository, "s1", layout)
    assert names(directory) == ["cluster.json", "node-1", "node-2", "node-3", "up.lock"]
    assert read_layout(directory) == layout
    for node_id in (1, 2, 3):
        data = directory / f"node-{node_id}"
        identity = read_identity(data)
        assert identity is not None
        assert (identity.node_id, identity.cluster_id, dict(identity.members)) == (
            node_id, read_identity(directory / "node-1").cluster_id, dict(layout.members),
        )  # fmt: skip
        assert contents(data) == expected(build_sample_store())
        assert names(data) == ["identity.json", "raft", "store"]
    assert report.records == len(build_sample_store().records)
    files = list((directory / "node-1" / "store").rglob("*.sst"))
    assert files
    assert all(path.stat().st_nlink == 1 for path in files)


def test_a_cluster_that_cannot_be_restored_leaves_nothing(repository: Repository, tmp_path: Path) -> None:
    damage(repository)
    directory = tmp_path / "new"
    layout = build_layout(directory, host="127.0.0.1", first_port=7200, nodes=3, repository="")
    with pytest.raises(DamagedObject):
        restore_local_cluster(directory, repository, "s1", layout)
    assert not directory.exists()
    directory.mkdir()
    with pytest.raises(DamagedObject):
        restore_local_cluster(directory, repository, "s1", layout)
    assert names(directory) == ["up.lock"]


def test_restore_refuses_existing_cluster_and_concurrent_restore(repository: Repository, tmp_path: Path) -> None:
    directory = tmp_path / "new"
    layout = build_layout(directory, host="127.0.0.1", first_port=7200, nodes=1, repository="")

    def again(_: RestoreProgress) -> None:
        with pytest.raises(DirectoryInUse):
            restore_local_cluster(directory, repository, "s1", layout)

    restore_local_cluster(directory, repository, "s1", layout, again)
    # As after a crash between the cluster file and the removal of the marker.
    (directory / "restore.unfinished").touch()
    with pytest.raises(DirectoryNotEmpty):
        restore_local_cluster(directory, repository, "s1", layout)
    assert contents(directory / "node-1") == expected(build_sample_store())


def test_killed_cluster_restore_can_be_repeated(repository: Repository, tmp_path: Path) -> None:
    directory = tmp_path / "new"
    (directory / "node-7" / "store").mkdir(parents=True)
    (directory / "restore.unfinished").touch()
    layout = build_layout(directory, host="127.0.0.1", first_port=7200, nodes=1, repository="")
    restore_local_cluster(directory, repository, "s1", layout)
    assert names(directory) == ["cluster.json", "node-1", "up.lock"]


def test_restore_command(repository: Repository, tmp_path: Path) -> None:
    directory = tmp_path / "new"
    arguments = ["latest", "--repository", repository.location, "--data", str(directory), "--nodes", "2"]
    before = os.umask(0o022)
    try:
        done = CliRunner().invoke(restore_snapshot, arguments, obj=Output(output_format="json"), catch_exceptions=False)
    finally:
        os.umask(before)
    assert done.exit_code == 0, done.output
    assert not [path for path in directory.rglob("*") if path.stat().st_mode & 0o077], "others can read the records"
    *progress, result = map(json.loads, done.stdout.splitlines())
    # A long step has its own bar. Otherwise the command would seem to stand still after the last page.
    assert list(dict.fromkeys(one["title"] for one in progress)) == ["Restore", "Build indexes", "Check", "Copy"]
    assert (result["snapshot_id"], result["records"]) == ("s1", len(build_sample_store().records))
    assert result["members"] == {"1": "127.0.0.1:7101", "2": "127.0.0.1:7102"}
    assert contents(directory / "node-2") == expected(build_sample_store())


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["s9", "--repository", "{r}", "--data", "{d}"], UnknownSnapshot),
        (["s1", "--repository", "/nonexistent", "--data", "{d}"], RepositoryMissing),
        (["s1", "--repository", "{r}", "--data", "{r}"], DirectoryNotEmpty),
        (["s1", "--data", "{d}"], click.UsageError),
        (["s1", "--repository", "{r}", "--data", "{d}", "--member", "1=a:1"], click.UsageError),
        (["s1", "--coordinator", "127.0.0.1:1", "--member", "1=a"], click.UsageError),
        (["s1", "--coordinator", "127.0.0.1:1", "--member", "1=127.0.0.1:2", "--wait", "1s"], Unavailable),
    ],
)
def test_restore_command_refuses_invalid_usage(
    repository: Repository,
    tmp_path: Path,
    arguments: list[str],
    error: type[QuiesceError] | type[click.UsageError],
) -> None:
    given = [argument.format(r=repository.location, d=tmp_path / "new") for argument in arguments]
    with pytest.raises((QuiesceError, click.UsageError)) as caught:
        cli.main(["restore", *given], obj=Output(), standalone_mode=False)
    assert caught.type is error
    assert not (tmp_path / "new").exists()


def test_policies_and_known_repositories_are_restored(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    repository = open_repository(tmp_path / "repository", create=True)
    manifest, _ = take_snapshot(build_sample_store(pages=1), repository, "s1", publish=False)
    policies = [PolicyDocument("nightly", "{}"), PolicyDocument("weekly", "{}")]
    known = [ProtectionDocument("/backups", "{}")]
    repository.publish_manifest(msgspec.structs.replace(manifest, policies=policies, repositories=known))
    words = ["restore", "latest", f"--repository={tmp_path / 'repository'}", f"--data={tmp_path / 'new'}"]
    assert run(words) == 0
    assert "Policies restored (paused): nightly, weekly." in capsys.readouterr().out
    store = Store(tmp_path / "new" / "node-2" / "store")
    with store.open_view() as view:
        [system] = [database for database in view.list_databases() if database.name == "system"]
        assert [one.name for one in system.indexes if one.maintained] == ["Policy.name", "Protection.location"]
        [cluster] = next(one.cluster_ids for one in system.classes if one.name == "Policy")
        records = [record for batch in scan_cluster(view, "system", cluster) for record in batch]
        [cluster] = next(one.cluster_ids for one in system.classes if one.name == "Protection")
        [[remembered]] = scan_cluster(view, "system", cluster)
    store.close()
    assert json.loads(remembered.body)["location"] == "/backups"
    assert [json.loads(record.body)["name"] for record in records] == ["nightly", "weekly"]
    # The `system` database does not affect the content id, and the directory passes the check.
    assert run(["nodes", "check", str(tmp_path / "new" / "node-2")]) == 0


def test_old_snapshot_reports_missing_policies(
    repository: Repository, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["restore", "s1", f"--repository={repository.location}", f"--data={tmp_path / 'new'}"]) == 0
    assert "does not contain the old cluster's backup policies" in capsys.readouterr().out


def restore_content_id(root: Path) -> str:
    """Restore the latest snapshot of a repository, and return the content id of the new store."""
    with TemporaryDirectory() as directory:
        restore_node(Path(directory), root, "latest", 1, "new", MEMBERS)
        with contextlib.closing(Store(Path(directory) / "store")) as store:
            return compute_store_content_id(SnapshotReader(store.engine))


def test_restore_loads_and_reports_every_record(tmp_path: Path) -> None:
    store = build_sample_store()
    store.put(1, 3, 5000, b"\x00\xff" * 10, version=2**32 - 1)
    manifest, _ = take_snapshot(store, tmp_path / "repository", "s1")
    progress = RestoreProgress()
    restore_node(tmp_path / "n1", tmp_path / "repository", "s1", 1, "new", MEMBERS, progress.CopyFrom)
    assert contents(tmp_path / "n1") == expected(store)
    assert progress.pages_done == progress.pages_total == manifest.table.rows
    assert progress.records == progress.records_checked == len(store.records)
    assert progress.bytes_read > 0


def test_load_from_many_increments_in_many_packs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 500)
    store = build_sample_store()
    for number in range(12):
        take_snapshot(store, tmp_path, f"s{number}")
        for page in range(number % 4, 4, 2):
            store.put(1 + number % 2, 3, page * 1024 + 500 + number, b"more" * number)
    manifest, _ = take_snapshot(store, tmp_path, "s99")
    assert len(manifest.packs) > 6
    assert manifest.totals.delta_pages
    assert restore_content_id(tmp_path) == manifest.content_id
    assert verify_snapshot(open_repository(tmp_path), "s99").totals.records == len(store.records)


@pytest.mark.long
def test_changed_byte_is_found_and_named_unless_the_restore_does_not_need_it(tmp_path: Path) -> None:
    """Verification catches the flips that a restore ignores: in a pack's ends, or in bits that do not alter content."""
    manifest = take_snapshot_with_delta(build_sample_store(pages=1, per_page=3), tmp_path, "s1")
    unneeded_bytes = 0

    def load_and_verify(root: Path) -> None:
        nonlocal unneeded_bytes
        assert restore_content_id(root) == manifest.content_id
        unneeded_bytes += 1
        verify_snapshot(open_repository(root), "s1")

    changed_bytes = check_byte_flips(tmp_path, load_and_verify)
    assert 0 < unneeded_bytes < changed_bytes / 5


@pytest.mark.parametrize("number", [0, 1], ids=["base", "delta"])
def test_missing_pack_fails_the_load(tmp_path: Path, number: int) -> None:
    digest = take_snapshot_with_delta(build_sample_store(), tmp_path, "s1").packs[number].digest
    pack = tmp_path / "packs" / digest[:2] / f"{digest}.pack"
    pack.unlink()
    with pytest.raises(DamagedObject, match="it is missing"):
        restore_content_id(tmp_path)


def test_restore_without_response_names_the_certificates(capsys: pytest.CaptureFixture[str]) -> None:
    """A coordinator that has lost its cluster cannot check the token of a user."""
    assert (
        run(["restore", "s1", "--coordinator", "127.0.0.1:1", "--member", "1=127.0.0.1:2", "--wait", "1s"])
        == Unavailable.exit_code
    )
    assert "QUIESCE_CERTIFICATES" in capsys.readouterr().err
