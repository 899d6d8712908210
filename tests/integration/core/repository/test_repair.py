"""Repairs of repositories, and what the next backup does with a damaged pack."""

import os
from pathlib import Path

import pytest

from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import DamagedObject, SnapshotObjectGone
from quiesce.text import clock_ms
from quiesce_cli.terminal.main import run
from quiesce_core.base.paths import build_past_address
from quiesce_core.repository import Repository, markers, open_repository
from quiesce_core.repository.keys.keys import create_repository
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import RepairReport, repair_repository, report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.maintenance.locks import check_locks
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import COMPRESSIONS, Compression
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.contents import list_object_names, overwrite_object
from tests.support.repository.fixtures import LOCAL_STORAGE_KINDS
from tests.support.repository.locked import back_up, capture_time_between_changes
from tests.support.repository.verification import verify_snapshot

SNAPSHOTS = ("s1", "s2", "s3")


pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture(params=LOCAL_STORAGE_KINDS)
def storage_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def store() -> MemoryStore:
    return build_sample_store(pages=2)


@pytest.fixture
def repository(address: str, store: MemoryStore) -> Repository:
    """A repository with three snapshots that share pages, and have deltas."""
    opened = open_repository(address, create=True)
    for number, snapshot_id in enumerate(SNAPSHOTS):
        store.put(1, 3, number, b'{"n":%d}' % number * 100)
        manifest, _ = take_snapshot(store, opened, snapshot_id)
    assert manifest.totals.delta_pages
    return opened


def corrupt_object(repository: Repository, name: str) -> None:
    """Change one byte of an object in the storage. In a small pack it belongs to a frame, not to the index."""
    objects = repository.encrypted.inner if repository.encrypted else repository.objects
    stored = name
    stored = repository.objects.to_stored_name(name)
    data = bytearray(objects.get(stored, 1 << 20))
    data[len(data) // 8] ^= 1
    objects.delete(stored)
    objects.put_if_absent(stored, bytes(data))


def test_damaged_and_missing_objects_are_copied_from_another_repository(repository: Repository, tmp_path: Path) -> None:
    if repository.encrypted:
        # A plain copy would lack the user table.
        create_repository(str(tmp_path / "other"), {"test": repository.encrypted.keyring.user_key}, 1)
    other = open_repository(tmp_path / "other", create=True)
    for manifest in repository.list_snapshots():
        copy_snapshot(repository, other, manifest)
    names = list_object_names(repository)
    for number, name in enumerate(names):
        corrupt_object(repository, name) if number % 2 or name.startswith("snapshots/") else overwrite_object(
            repository, name, None
        )
    report = repair_repository(repository, other, 1, 1)
    assert {storage.format_manifest_name(snapshot_id) for snapshot_id in SNAPSHOTS} < set(report.repaired)
    assert (report.remaining_damages, list_object_names(repository)) == ([], names)
    for snapshot_id in SNAPSHOTS:
        verify_snapshot(repository, snapshot_id)
    assert repair_repository(repository, other, 1, 1).repaired == []


@pytest.mark.extended
@pytest.mark.parametrize("missing", [False, True])
def test_after_the_next_backup_older_snapshots_are_repaired_with_its_pages(
    repository: Repository, store: MemoryStore, missing: bool
) -> None:
    packs = {one: {pack.digest for pack in repository.read_manifest(one).packs} for one in SNAPSHOTS}
    [old], [new] = map(storage.format_pack_name, packs["s1"]), map(storage.format_pack_name, packs["s3"] - packs["s2"])
    if missing:
        overwrite_object(repository, new, None)
    else:
        corrupt_object(repository, new)
    assert [(one.name, one.snapshots) for one in repair_repository(repository, None, 1, 1).remaining_damages] == [
        (new, ["s3"])
    ]
    # The backup reads the lost pages again from the live records.
    take_snapshot(store, repository, "s4")
    verify_snapshot(repository, "s4")
    store.put(1, 3, 0, b"changed")
    take_snapshot(store, repository, "s5")
    assert repair_repository(repository, None, 0, 2).repaired == [new]
    for snapshot_id in (*SNAPSHOTS, "s4", "s5"):
        verify_snapshot(repository, snapshot_id)
    assert markers.read_damaged_objects(repository.objects) == set()
    # No live record has the oldest version of the page that each snapshot has changed.
    overwrite_object(repository, old, None)
    take_snapshot(store, repository, "s6")
    verify_snapshot(repository, "s6")
    [left] = repair_repository(repository, None, 0, 3).remaining_damages
    assert (left.name, "s6" in left.snapshots) == (old, False)


@pytest.mark.parametrize("compression", COMPRESSIONS)
def test_lost_frames_are_compressed_again_from_another_form(
    store: MemoryStore, tmp_path: Path, compression: Compression
) -> None:
    create_repository(str(tmp_path), {}, 1, compression=compression)
    repository = open_repository(tmp_path)
    take_snapshot(store, repository, "s1")
    store.put(1, 3, 0, b"{}")
    [_, delta_pack] = take_snapshot(store, repository, "s2")[0].packs
    [full_pack] = take_snapshot(store, repository, "s3", full=True)[0].packs
    # Each of the two has the only other copy of the changed page.
    for pack in (delta_pack, full_pack):
        name = storage.format_pack_name(pack.digest)
        overwrite_object(repository, name, None)
        assert repair_repository(repository, None, 0, 1) == RepairReport([name], [])


def test_no_snapshot_is_published_with_a_pack_that_is_known_to_be_damaged(
    repository: Repository, store: MemoryStore, tmp_path: Path
) -> None:
    other = open_repository(tmp_path / "other", create=True)
    copy_snapshot(repository, other, repository.read_manifest("s3"))
    take_snapshot(store, other, "s4")
    late, _ = take_snapshot(store, repository, "late", publish=False)
    pack = storage.format_pack_name(late.packs[0].digest)
    corrupt_object(repository, pack)
    assert len(report_damage(repository, 1, 1).damages) == 1
    with pytest.raises(SnapshotObjectGone, match=pack):
        repository.publish_manifest(late)
    # A copy of another snapshot that needs the pack replaces it.
    assert copy_snapshot(other, repository, other.read_manifest("s4"))
    assert report_damage(repository, 1, 1).damages == []


@pytest.mark.extended
@pytest.mark.xdist_group("s3")
def test_repaired_object_is_locked_and_may_come_from_older_version(s3: S3Server) -> None:
    address = s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET)
    create_repository(address, {}, clock_ms(), 30)
    repository = open_repository(address)
    manifest = back_up(build_sample_store(pages=1), repository, "s1")
    before = capture_time_between_changes()
    for name in list_object_names(repository):
        corrupt_object(repository, name)
    past = open_repository(build_past_address(address, before))
    assert repair_repository(repository, past, 1, clock_ms()).remaining_damages == []
    verify_snapshot(repository, "s1")
    check_locks(repository, manifest, clock_ms(), lambda _done, _total: None)
    # A deleted snapshot can be copied back.
    remove_snapshot(repository, "s1", lambda _: None, now_ms=clock_ms())
    collect_garbage(repository, clock_ms(), grace_ms=0)
    assert copy_snapshot(past, repository, manifest)
    verify_snapshot(repository, "s1")


def test_repair_command(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one = str(tmp_path / "one")
    other = str(tmp_path / "other")
    take_snapshot(build_sample_store(pages=1), open_repository(one, create=True), "s1")
    assert run(["repository", "copy", one, other]) == 0
    next((tmp_path / "one").glob("packs/*/*")).unlink()
    assert run(["repository", "check", one]) == DamagedObject.exit_code
    assert f"quiesce repository repair {one}" in capsys.readouterr().err
    assert run(["repository", "repair", one]) == DamagedObject.exit_code
    text = "".join(capsys.readouterr())
    assert "Needed by s1" in text
    assert "specify it with --from" in text
    assert run(["repository", "repair", one, "--from", other]) == 0
    assert "1 object" in capsys.readouterr().out
    assert run(["repository", "check", one, "--read-data", "100%"]) == 0
