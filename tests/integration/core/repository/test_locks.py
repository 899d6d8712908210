"""Repositories with locks, and an attacker who has all rights of the writers."""

import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.archives import make_change, write_archive
from dev.harness.s3_server import LOCKED_BUCKET, S3Server
from quiesce.errors import QuiesceError, RepositoryUnusable, SnapshotNotLocked, UnsupportedAddress
from quiesce.records.changes import ChangePosition
from quiesce.text import clock_ms
from quiesce_cli.terminal.main import run
from quiesce_core.base.paths import build_past_address
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository import repository as repository_module
from quiesce_core.repository.archive.archive import Archive
from quiesce_core.repository.archive.coverage import compute_coverage, summarize_full_groups
from quiesce_core.repository.archive.standby_reports import StandbyReport, StandbyReports
from quiesce_core.repository.keys.keys import create_repository, generate_key, rotate_keys
from quiesce_core.repository.maintenance.archive_upkeep import copy_archive
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.maintenance.locks import check_locks
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.repository import compute_lock_end_ms, list_snapshot_objects, publish_snapshot
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.storage.bucket_connection import BucketConnection
from quiesce_core.repository.storage.gateway import ReadAbandoned, guard_reads
from quiesce_core.repository.storage.versions import BucketVersions
from quiesce_node.offline.restore import restore_node
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import overwrite_object
from tests.support.repository.locked import attack, back_up, capture_time_between_changes
from tests.support.repository.verification import verify_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.xdist_group("s3")]

DAY_MS = 24 * 3_600_000
DAYS = 30


@pytest.fixture(params=["plain", "encrypted"])
def address(request: pytest.FixtureRequest, s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The address of a new repository with locks."""
    found = s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET)
    keys = {"cluster": generate_key()} if request.param == "encrypted" else {}
    (tmp_path / "key").write_text("".join(keys.values()))
    monkeypatch.setenv("QUIESCE_KEY_FILE", str(tmp_path / "key") if keys else "")
    monkeypatch.setenv("QUIESCE_PLAIN_REPOSITORIES", str(tmp_path / "rescued"))
    create_repository(found, keys, clock_ms(), DAYS)
    return found


def test_all_snapshots_restore_from_a_time_before_an_attack(s3: S3Server, address: str, tmp_path: Path) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address)
    back_up(store, repository, "s1")
    store.put(1, 9, 7, b"changed")
    back_up(store, repository, "s2")
    before = capture_time_between_changes()
    attack(s3, address)
    with pytest.raises(QuiesceError):
        verify_snapshot(open_repository(address), "s2")
    past = open_repository(build_past_address(address, before))
    assert [one.snapshot_id for one in past.list_snapshots()] == ["s1", "s2"]
    for snapshot_id in ("s1", "s2"):
        restore_node(tmp_path / snapshot_id, past, snapshot_id, 1, "c2", {1: "127.0.0.1:1"})
    rescued = open_repository(tmp_path / "rescued", create=True)
    assert copy_snapshot(past, rescued, find_snapshot(past, "latest"))
    verify_snapshot(rescued, "s2")
    with pytest.raises(RepositoryUnusable, match="`bucket-time` is read-only"):
        take_snapshot(store, past, "s3")


def test_abandoned_thread_still_writes_locks_and_publishes(address: str) -> None:
    def abandon() -> None:
        raise ReadAbandoned

    repository = open_repository(address)
    back_up(build_sample_store(pages=1), repository, "s1")
    manifest = repository.read_manifest("s1")
    with guard_reads(abandon):
        repository.publish_manifest(manifest)
        repository.objects.put_if_absent("pins/a", b"x")
        repository.lock_object("pins/a")
        with pytest.raises(ReadAbandoned):
            repository.objects.get("pins/a")


@pytest.mark.long
@pytest.mark.usefixtures("small_groups")
def test_change_files_and_their_copies_survive_an_attack(s3: S3Server, address: str, tmp_path: Path) -> None:
    changes = [make_change(index) for index in range(1, 19)]
    origin = ChangePosition(0)
    key = (tmp_path / "key").read_text()
    create_repository(str(tmp_path / "source"), {"cluster": key} if key else {}, 1)
    source = write_archive(open_repository(tmp_path / "source"), "c1", changes[:6])
    repository = open_repository(address)
    back_up(build_sample_store(pages=1), repository, "s1")
    # This writer dies before it locks its file. The next one locks it.
    repository.objects.put_if_absent(source.format_name(0), source.read_file(0).data)
    copy_archive(source, Archive(repository, "c1"))
    write_archive(source.repository, "c1", changes[6:9])
    for number in (4, 5):
        repository.objects.put_if_absent(source.format_name(number), source.read_file(number).data)
    Archive(repository, "c1").lock_file(4)
    if repository.encrypted:
        rotate_keys(repository.encrypted, repository.id, {"cluster": key}, clock_ms())
    summarize_full_groups(write_archive(repository, "c1", changes[9:]))
    before = capture_time_between_changes()
    attack(s3, address)
    past = Archive(open_repository(build_past_address(address, before)), "c1")
    assert list(past.read_changes(origin)) == changes
    assert [(span.after, span.until) for span in compute_coverage(past).unbroken_spans] == [
        (origin, ChangePosition(18))
    ]


def test_the_check_of_locks_covers_the_change_files_of_a_snapshot(s3: S3Server, tmp_path: Path) -> None:
    create_repository(address := s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET), {}, clock_ms(), DAYS)
    repository = open_repository(address)
    manifest = back_up(build_sample_store(pages=1), repository, "s1")
    index = manifest.log_position.index
    changes = [make_change(index + 1), make_change(index + 2)]
    plain = open_repository(tmp_path / "plain", create=True)
    source = write_archive(plain, manifest.cluster_id, changes, after=ChangePosition(index), commands_per_file=1)
    for number in range(4):
        repository.objects.put_if_absent(source.format_name(number), source.read_file(number).data)
    for number in (1, 2):
        with pytest.raises(SnapshotNotLocked, match=source.format_name(number)):
            check_locks(repository, manifest, clock_ms(), lambda _done, _total: None)
        Archive(repository, manifest.cluster_id).lock_file(number)
    check_locks(repository, manifest, clock_ms(), lambda _done, _total: None)


@pytest.mark.long
def test_deleted_objects_are_readable_in_the_past_and_can_be_stored_again(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = BucketConnection.call_api

    def call(self: BucketConnection, method: str, name: str = "", **arguments: Any) -> Any:
        # With a real page of 1,000 versions, this test would take long.
        size = {"MaxKeys": 2} if method == "list_object_versions" else {}
        return real(self, method, name, **arguments, **size)

    monkeypatch.setattr(BucketConnection, "call_api", call)
    store = build_sample_store(pages=1)
    repository = open_repository(address)
    back_up(store, repository, "s1")
    before_deletion = capture_time_between_changes()
    remove_snapshot(repository, "s1", lambda _: None, now_ms=clock_ms())
    collect_garbage(repository, clock_ms(), grace_ms=0)
    assert repository.list_packs() == {}
    after_deletion = capture_time_between_changes()
    back_up(store, repository, "s2")
    for at, expected in ((before_deletion, ["s1"]), (after_deletion, []), (capture_time_between_changes(), ["s2"])):
        past = open_repository(build_past_address(address, at))
        assert [one.snapshot_id for one in past.list_snapshots()] == expected
        for snapshot_id in expected:
            verify_snapshot(past, snapshot_id)


def locked_until(repository: Repository, name: str) -> int:
    assert repository.locking is not None
    [(_, until_ms)] = BucketVersions(repository.locking.bucket).iter_lock_ends(
        [repository.objects.to_stored_name(name)]
    )
    return until_ms


def test_a_newer_snapshot_extends_the_locks_of_the_objects_that_it_shares(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address)
    now_ms = clock_ms()
    first = back_up(store, repository, "s1")
    [shared] = [storage.format_pack_name(pack.digest) for pack in first.packs]
    assert now_ms + DAYS * DAY_MS <= locked_until(repository, shared) <= now_ms + DAYS * DAY_MS * 5 // 4 + 60_000
    store.put(1, 9, 7, b"changed")
    later_ms = now_ms + 20 * DAY_MS
    second = back_up(store, repository, "s2", later_ms)
    assert second.totals.delta_pages
    for name in (shared, *list_snapshot_objects(second), storage.FORMAT):
        assert locked_until(repository, name) >= later_ms + DAYS * DAY_MS


def test_lock_is_extended_once_per_quarter_period(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    locked: list[str] = []
    real = BucketVersions.lock

    def lock(self: BucketVersions, names: Iterable[str], until_ms: int, on_locked: Callable[[], None]) -> None:
        names = list(names)
        locked.extend(names)
        real(self, names, until_ms, on_locked)

    monkeypatch.setattr(BucketVersions, "lock", lock)
    store = build_sample_store(pages=1)
    repository = open_repository(address)
    name = storage.format_pack_name(back_up(store, repository, "s1").packs[0].digest)
    stored = repository.objects.to_stored_name(name)
    data = repository.objects.get(name)
    assert locked.count(stored) == 1
    store.put(1, 9, 7, b"changed")
    back_up(store, repository, "s2")
    assert locked.count(stored) == 1
    # A replaced object is not locked yet.
    overwrite_object(repository, name, data)
    with pytest.raises(SnapshotNotLocked, match=stored):
        check_locks(repository, repository.read_manifest("s2"), clock_ms(), lambda _done, _total: None)
    back_up(store, repository, "s3")
    assert locked.count(stored) == 2
    check_locks(repository, repository.read_manifest("s2"), clock_ms(), lambda _done, _total: None)


@pytest.mark.long
@given(st.integers(0, 1 << 42), st.integers(1, 3_650))
def test_a_lock_lasts_up_to_a_quarter_longer(at_ms: int, days: int) -> None:
    assert days * DAY_MS <= compute_lock_end_ms(at_ms, days) - at_ms < days * DAY_MS * 5 // 4
    assert compute_lock_end_ms(at_ms, days) <= compute_lock_end_ms(at_ms + 1, days)


def test_each_lock_counts_as_progress(address: str) -> None:
    repository = open_repository(address)
    on_locked = Mock()
    draft, _ = take_snapshot(build_sample_store(pages=1), repository, "s1", publish=False)
    repository.publish_manifest(draft, on_locked)
    assert on_locked.call_count >= len(list_snapshot_objects(draft))


def test_manifest_is_locked_after_publisher_crash(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = open_repository(address)
    with monkeypatch.context() as patch:
        patch.setattr(Repository, "lock_manifest", lambda *_: None)
        manifest = back_up(build_sample_store(pages=1), repository, "s1")
    with pytest.raises(SnapshotNotLocked, match=r"s1\.manifest"):
        check_locks(repository, manifest, clock_ms(), lambda _done, _total: None)
    # The next coordinator finds out that the snapshot is published.
    assert not repository.withdraw_snapshot("s1", "test")
    locked_until_ms = check_locks(repository, manifest, clock_ms(), lambda _done, _total: None)
    assert locked_until_ms >= clock_ms() + DAYS * DAY_MS - 60_000


def test_a_snapshot_that_cannot_be_locked_is_not_published(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(repository_module, "find_unusable_object", lambda *_: None)
    repository = open_repository(address)
    draft, _ = take_snapshot(build_sample_store(pages=1), repository, "s1", publish=False)
    repository.objects.delete(storage.format_table_name(draft.table.digest))
    with pytest.raises(RepositoryUnusable):
        publish_snapshot(repository, draft, clock_ms())
    assert repository.list_snapshots() == []


def test_only_a_bucket_with_object_lock_can_have_locks(s3: S3Server, tmp_path: Path) -> None:
    for address, detail in (
        (s3.address("x"), "Create a new bucket"),
        (str(tmp_path / "x"), "only objects in an S3 bucket"),
    ):
        with pytest.raises(RepositoryUnusable, match=detail):
            create_repository(address, {}, clock_ms(), DAYS)
        plain = open_repository(address, create=True)
        take_snapshot(build_sample_store(pages=1), plain, "s1")
        with pytest.raises(RepositoryUnusable, match="--lock-days"):
            check_locks(plain, plain.read_manifest("s1"), clock_ms(), lambda _done, _total: None)
    with pytest.raises(UnsupportedAddress, match="earlier state of a repository requires an S3 bucket"):
        build_past_address(str(tmp_path), capture_time_between_changes())


def test_site_recovers_from_a_bucket_whose_objects_were_deleted(
    s3: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    prefix = os.urandom(8).hex()
    client = s3.client()
    kit = str(tmp_path / "lost" / "recovery-kit.toml")
    address, new_address = (s3.address(name, bucket=LOCKED_BUCKET) for name in (prefix, f"new-{prefix}"))
    assert run(["init", "c1", "--host=db1", "--repository", address, "--lock-days=30", "--directory=lost"]) == 0
    monkeypatch.setenv("QUIESCE_KEY_FILE", kit)
    back_up(build_sample_store(pages=1), open_repository(address), "s1")
    before = capture_time_between_changes()
    for stored in client.list_objects_v2(Bucket=LOCKED_BUCKET, Prefix=f"{prefix}/")["Contents"]:
        client.delete_object(Bucket=LOCKED_BUCKET, Key=stored["Key"])
    assert run(["snapshots", "list", "--repository", address]) != 0
    assert "--bucket-time" in capsys.readouterr().err
    assert run(["init", "--from-kit", kit]) != 0
    assert "remain in the bucket until their locks expire" in capsys.readouterr().err
    # The cluster keeps its keys if the hidden snapshots are copied to a new repository.
    init = ["init", "--from-kit", kit, "--repository", new_address]
    assert run(init) != 0
    assert run(["repository", "copy", build_past_address(address, before), new_address]) == 0
    assert run(init) == 0
    assert "quiesce restore --at end --source-cluster c1" in capsys.readouterr().out


def test_lock_commands(s3: S3Server, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    address = s3.address(os.urandom(8).hex(), bucket=LOCKED_BUCKET)
    assert run(["repository", "init", address, "--lock-days", "30"]) == 0
    assert "for 30 days" in capsys.readouterr().out
    repository = open_repository(address)
    back_up(build_sample_store(pages=1), repository, "s1")
    assert run(["repository", "check", address, "--snapshot", "s1", "--locks"]) == 0
    assert "locked until 20" in capsys.readouterr().out
    before = capture_time_between_changes()
    attack(s3, address)
    assert run(["snapshots", "list", "--repository", address]) != 0
    capsys.readouterr()
    assert run(["snapshots", "list", "--repository", address, "--bucket-time", before]) == 0
    assert "s1" in capsys.readouterr().out
    data = str(tmp_path / "data")
    assert run(["restore", "latest", "--repository", address, "--bucket-time", before, "--data", data]) == 0
    for wrong in (
        ["snapshots", "list"],
        ["restore", "latest", "--data", data],
        ["restore", "latest", "--member=1=h:1"],
    ):
        assert run([*wrong, "--bucket-time", before]) == 2
    assert run(["snapshots", "list", "--repository", address, "--bucket-time", "yesterday"]) == 2


def test_standby_reports_work_beside_locks_key_rotation_and_garbage_collection(address: str, tmp_path: Path) -> None:
    repository = open_repository(address)
    primary = StandbyReports(open_repository(address), "c1")
    standby = StandbyReports(open_repository(address), "c1")
    assert primary.request_and_read() == []
    if repository.encrypted:
        rotate_keys(repository.encrypted, repository.id, {"cluster": (tmp_path / "key").read_text()}, clock_ms())
    for written_ms in (1, 2, DAY_MS):
        report = StandbyReport("c2", ChangePosition(5), 1, written_ms)
        standby.put_if_requested(report)
        collect_garbage(repository, clock_ms(), grace_ms=0)
        assert primary.request_and_read() == [report]
    primary.withdraw_request()
    assert [info.name for info in repository.objects.list_objects(storage.STANDBYS)] == ["standbys/c1/c2.24.json"]
