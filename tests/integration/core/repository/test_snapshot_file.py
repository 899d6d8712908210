"""A snapshot as one file: what it contains, and that no change of it goes unnoticed."""

import contextlib
import json
import os
import struct
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from quiesce.errors import (
    DamagedObject,
    DamagedSnapshotFile,
    FileExists,
    FileUnusable,
    InvalidRequest,
    OrientDbBackupFile,
    QuiesceError,
    RepositoryUnusable,
    SnapshotFileLocked,
)
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database
from quiesce.v1.recovery_job_pb2 import RecoverRequest
from quiesce_coordinator.jobs.recovery.model import RecoverySource, RecoveryTask
from quiesce_coordinator.jobs.recovery.process import RECOVERY
from quiesce_coordinator.jobs.recovery.recovery_handler import build_recovery_job
from quiesce_core.daemon.children import run_child
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.repository.keys import keys
from quiesce_core.repository.snapshots.snapshot_file import (
    open_snapshot_file,
    save_snapshot_file,
    select_databases_to_save,
)
from quiesce_core.snapshot.manifest import Manifest, PolicyDocument, ProtectionDocument
from quiesce_core.snapshot.pages import SegmentRow
from tests.support.nodes.restored import restore_replica
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot, take_snapshot_with_delta
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import sample

PASSPHRASE = "correct horse battery"
BOTH_KINDS = pytest.mark.parametrize("passphrase", ["", PASSPHRASE], ids=["plain", "encrypted"])
pytestmark = pytest.mark.usefixtures("no_power_is_lost")


@pytest.fixture(autouse=True)
def fast_passphrases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keys, "PASSPHRASE_MEMORY_KIB", 32)


@pytest.fixture
def point(tmp_path: Path) -> RecoveryPoint:
    """A snapshot of `world` and `atlas`, whose manifest has secrets of the cluster."""
    repository = open_repository(tmp_path / "repository", create=True)
    manifest = take_snapshot_with_delta(build_sample_store(pages=2, per_page=3), repository, "s1")
    secrets: dict[str, Any] = {
        "policies": [PolicyDocument("secret", "{}")],
        "repositories": [ProtectionDocument("s3://secret", "")],
        "policy": "secret",
    }
    return RecoveryPoint(repository, replace(manifest, **secrets))


def save(point: RecoveryPoint, path: Path, passphrase: str = "", *names: str, **options: Any) -> Manifest:
    return save_snapshot_file(path, select_databases_to_save(point, names or ("world", "atlas")), passphrase, **options)


def read_everything(point: RecoveryPoint) -> list[bytes]:
    return [segment.raw for segment in point.read_segments(point.table.rows)]


@BOTH_KINDS
def test_file_has_the_same_content_in_several_packs(
    point: RecoveryPoint, tmp_path: Path, passphrase: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 300)
    path = tmp_path / "all.snapshot"
    manifest = save(point, path, passphrase)
    opened = open_snapshot_file(path, passphrase)
    assert opened.manifest == manifest
    assert len(manifest.packs) > 2
    # The base of a delta has records that were changed or deleted since.
    assert (manifest.format, opened.table.has_deltas) == (1, False)
    for field in ("snapshot_id", "content_id", "records_checksum", "databases", "cluster_id", "log_position"):
        assert getattr(manifest, field) == getattr(point.manifest, field)
    assert read_everything(opened) == read_everything(point)
    assert opened.open_database("world").get_records([(9, 7)]) == point.open_database("world").get_records([(9, 7)])
    assert (b"world" in path.read_bytes()) is not bool(passphrase)
    assert path.stat().st_mode & 0o777 == 0o600
    with pytest.raises(RepositoryUnusable, match="cannot be changed"):
        opened.repository.objects.put_if_absent("pins/a.json", b"")


def test_file_has_nothing_of_other_databases_or_of_the_cluster(point: RecoveryPoint, tmp_path: Path) -> None:
    save(point, tmp_path / "file", "", "world")
    opened = open_snapshot_file(tmp_path / "file")
    assert opened.open_database("world").definition == point.open_database("world").definition
    for data in ((tmp_path / "file").read_bytes(), *read_everything(opened)):
        assert b"atlas" not in data
        assert b"secret" not in data


@BOTH_KINDS
def test_objects_of_a_file_are_a_repository(point: RecoveryPoint, tmp_path: Path, passphrase: str) -> None:
    """This reader follows docs/formats/snapshot-file.md."""
    save(point, tmp_path / "file", passphrase)
    data = (tmp_path / "file").read_bytes()
    length, magic = struct.unpack(">I4s", data[-8:])
    assert (data[:4], magic) == (b"QSF\x01", b"QSX\x01")
    offset = 4
    for entry in json.loads(data[-8 - length : -8])["objects"]:
        target = tmp_path / "unpacked" / entry["name"]
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(data[offset : offset + entry["size"]])
        offset += entry["size"]
    manifest = verify_snapshot(open_repository(tmp_path / "unpacked", key=passphrase), "s1")
    assert manifest.content_id == point.manifest.content_id


def damage(data: bytes) -> Iterator[bytes]:
    for offset in sample(range(len(data)), 23):
        yield data[:offset]
        yield data[:offset] + bytes((data[offset] ^ 1 << offset % 8,)) + data[offset + 1 :]
        yield data[:offset] + data[offset + 1 :]
    yield data + b"\0"
    yield data + data


@BOTH_KINDS
def test_any_truncation_or_changed_byte_is_reported(point: RecoveryPoint, tmp_path: Path, passphrase: str) -> None:
    path = tmp_path / "file"
    save(point, path, passphrase)
    original = path.read_bytes()
    for data in damage(original):
        path.write_bytes(data)
        # Without its first bytes, it is no snapshot file.
        errors = (DamagedSnapshotFile, DamagedObject) if original.startswith(data[:4]) else (FileUnusable,)
        with pytest.raises(errors, match=str(path)):
            open_snapshot_file(path, passphrase)


@pytest.mark.extended
@BOTH_KINDS
def test_random_access_to_a_damaged_file_is_right_or_refused(
    point: RecoveryPoint, tmp_path: Path, passphrase: str
) -> None:
    path = tmp_path / "file"
    save(point, path, passphrase)
    original = path.read_bytes()
    expected = read_everything(point)

    @given(st.integers(0, len(original)), st.integers(0, 8), st.binary(max_size=8))
    def check(offset: int, removed: int, inserted: bytes) -> None:
        path.write_bytes(original[:offset] + inserted + original[offset + removed :])
        with contextlib.suppress(QuiesceError):
            assert read_everything(open_snapshot_file(path, passphrase, check_packs=False)) == expected

    check()


def test_missing_wrong_or_unexpected_passphrase_is_refused(point: RecoveryPoint, tmp_path: Path) -> None:
    save(point, tmp_path / "encrypted", PASSPHRASE)
    save(point, tmp_path / "plain")
    for passphrase, reason in (("", "no passphrase"), ("x", "wrong"), (keys.generate_key(), "wrong")):
        with pytest.raises(SnapshotFileLocked, match=reason):
            open_snapshot_file(tmp_path / "encrypted", passphrase)
    with pytest.raises(FileUnusable, match="not encrypted"):
        open_snapshot_file(tmp_path / "plain", PASSPHRASE)


def test_forged_file_cannot_bring_policies(point: RecoveryPoint, tmp_path: Path) -> None:
    [world] = select_databases_to_save(point, ["world"])
    forged = world._replace(manifest=replace(world.manifest, policies=point.manifest.policies))
    save_snapshot_file(tmp_path / "file", [forged])
    with pytest.raises(DamagedSnapshotFile, match="policies"):
        open_snapshot_file(tmp_path / "file")


def test_failed_save_leaves_no_file_and_keeps_the_old_one(point: RecoveryPoint, tmp_path: Path) -> None:
    directory = tmp_path / "files"
    directory.mkdir()
    path = directory / "file"
    [world] = select_databases_to_save(point, ["world"])
    segments = list(world.segments)

    def watch_directory() -> Iterator[tuple[SegmentRow, bytes]]:
        yield from segments
        assert not path.exists()

    save_snapshot_file(path, [world._replace(segments=watch_directory())])
    saved = path.read_bytes()
    with pytest.raises(FileExists):
        save(point, path)
    with pytest.raises(InvalidRequest, match="shorter than 12"):
        save(point, path, "short", overwrite=True)
    for wrong_segments in (segments[:-1], [*segments[:-1], (segments[-1][0], segments[0][1])]):
        with pytest.raises(QuiesceError):
            save_snapshot_file(path, [world._replace(segments=wrong_segments)], overwrite=True)
    assert {file: file.read_bytes() for file in directory.iterdir()} == {path: saved}


def test_other_file_types_are_refused_with_a_remedy(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "backup.zip", "w") as archive:
        archive.writestr("database.ocf", b"")
    with pytest.raises(OrientDbBackupFile, match="EXPORT DATABASE"):
        open_snapshot_file(tmp_path / "backup.zip")
    (tmp_path / "export").write_text("{}")
    os.mkfifo(tmp_path / "fifo")
    for name, text in (("export", "quiesce import"), ("fifo", "regular"), (".", "regular"), ("missing", "No such")):
        with pytest.raises(FileUnusable, match=text):
            open_snapshot_file(tmp_path / name)


@pytest.mark.extended
@pytest.mark.parametrize("body", sample([b'{"a":"\xff"}', b"not JSON", b"[]", b'{"@class":5}'], 4))
async def test_recovery_refuses_a_file_with_an_invalid_document(tmp_path: Path, body: bytes) -> None:
    store = build_sample_store(pages=1, per_page=1)
    repository = open_repository(tmp_path / "forged", create=True)
    store.put(1, 3, 0, body)
    save(RecoveryPoint(repository, take_snapshot(store, repository, "s1")[0]), path := tmp_path / "forged.snapshot")
    job = build_recovery_job(RecoverRequest(database="world"), "").SerializeToString()
    task = RecoveryTask(["127.0.0.1:1"], RecoverySource(file=str(path)), job, None)
    async with run_child(RECOVERY, task, silence_s=60) as child:
        error = [event async for event in child][-1].job.error
    assert error.reason == DamagedObject.reason
    assert "#3:0" in str(error)


def test_restore_refuses_an_invalid_database_name(tmp_path: Path) -> None:
    store = MemoryStore()
    repository = open_repository(tmp_path / "forged", create=True)
    store.add_database(Database(name="../../hit", state=DATABASE_STATE_ONLINE))
    take_snapshot(store, repository, "s1")
    with pytest.raises(QuiesceError, match=r"\.\./hit"):
        restore_replica(tmp_path / "node", repository, "s1")
