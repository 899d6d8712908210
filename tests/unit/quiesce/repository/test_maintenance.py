"""Checks and copies of whole repositories."""

from __future__ import annotations

from pathlib import Path

import pytest

from quiesce.cli.main import run
from quiesce.errors import DamagedObject, RepositoryFull, RepositoryUnusable, UnknownDatabase
from quiesce.repository import Repository, open_repository, storage, verify_snapshot
from quiesce.repository.checking import check_repository
from quiesce.repository.copying import copy_snapshot
from quiesce.repository.garbage import collect
from quiesce.repository.keys import create_repository, generate_key
from quiesce.repository.reader import SnapshotContents
from quiesce.repository.removal import remove_snapshot
from quiesce.repository.summary import read_statistics
from quiesce.throttle import Throttle
from quiesce.v1.record_pb2 import ScanResponse
from tests.unit.nodes.worker.snapshots import take, world
from tests.unit.quiesce.repository.conftest import object_names, replace

DAY_MS = 24 * 3_600_000


@pytest.fixture
def repository(address: str) -> Repository:
    """A repository with five snapshots that share pages."""
    opened, store = open_repository(address, create=True), world(pages=2)
    for number in range(5):
        store.put(1, 3, number, b'{"n":%d}' % number * 100)
        take(store, opened, f"s{number}")
    return opened


def test_a_sound_repository_has_no_damage_and_is_read_in_parts(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    packs = len(repository.packs())
    read = [check_repository(repository, 0.0001, now_ms) for now_ms in range(1, packs + 1)]
    assert not any(report.damages for report in read)
    assert read[0].snapshots == 5
    assert read[0].unused_bytes == 0
    # Each run has read another pack.
    assert sum(report.read_bytes for report in read) == read[0].stored_bytes
    assert check_repository(repository, 1, 99).read_bytes == read[0].stored_bytes
    assert check_repository(repository, 0, 99).read_bytes == 0

    def refuse(*_: object) -> None:
        raise RepositoryUnusable(repository=repository.location, detail="it is read-only")

    monkeypatch.setattr(repository.objects, "put_new", refuse)
    assert check_repository(repository, 1, 99).read_bytes == read[0].stored_bytes


def test_the_statistics_say_what_is_saved_and_what_is_unused(repository: Repository) -> None:
    before = read_statistics(repository)
    assert (before.snapshots, before.unused_bytes) == (5, 0)
    assert before.raw_bytes > 2 * before.unique_bytes > 4 * before.compressed_bytes
    assert before.compressed_bytes < before.stored_bytes
    assert before.objects == len(object_names(repository))
    # The pages that only the first snapshot has are in a pack with others.
    remove_snapshot(repository, "s0", lambda _: None, now_ms=1)
    after = read_statistics(repository)
    lost = before.compressed_bytes - after.compressed_bytes
    assert 0 < lost < after.unused_bytes < lost + 1_000


def test_each_damage_is_reported_with_the_snapshots_that_need_the_object(repository: Repository) -> None:
    first = repository.read_manifest("s0").packs[0].digest
    last = next(pack.digest for pack in repository.read_manifest("s4").packs if pack.digest != first)
    data = repository.objects.get(storage.pack(first), 1 << 20)
    replace(repository, storage.pack(first), data[:-1] + b"?")
    replace(repository, storage.pack(last), None)
    replace(repository, storage.manifest("s2"), b"{}")
    # Without reading data, the missing pack is found, but not the changed byte.
    assert len(check_repository(repository, 0, 1).damages) == 2
    found = {damage.error.fields["object"]: damage.snapshots for damage in check_repository(repository, 1, 1).damages}
    assert found[repository.objects.stored_name(storage.pack(first))] == ["s0", "s1", "s3", "s4"]
    assert found[repository.objects.stored_name(storage.pack(last))][-1] == "s4"
    assert found[storage.manifest("s2")] == []
    # Known damage is always read again.
    assert len(check_repository(repository, 0, 2).damages) == len(found) == 3


def test_a_copy_transfers_only_what_is_missing_and_restores_alone(repository: Repository, tmp_path: Path) -> None:
    key = generate_key()
    create_repository(str(tmp_path / "copy"), {"cluster": key}, 1)
    target = open_repository(tmp_path / "copy", key=key)
    now_s = [0.0]
    limit = Throttle(1_000, lambda: now_s[0], lambda pause_s: now_s.append(now_s.pop() + pause_s))
    for manifest in repository.list_snapshots():
        assert copy_snapshot(repository, target, manifest, lambda _done, _total: None, limit)
        assert not copy_snapshot(repository, target, manifest, lambda _done, _total: None)
        verify_snapshot(target, manifest.snapshot_id)
    assert target.pack_sizes() == repository.pack_sizes()
    assert now_s[0] == pytest.approx(sum(target.pack_sizes().values()) / 1_000, abs=0.001)
    assert [one.content_id for one in target.list_snapshots()] == [
        one.content_id for one in repository.list_snapshots()
    ]
    remove_snapshot(target, "s0", lambda _: None, now_ms=1)
    assert not check_repository(target, 1, 1).damages


def test_a_copy_that_fails_leaves_no_snapshot_and_can_be_repeated(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target, manifest = open_repository(tmp_path / "copy", create=True), repository.read_manifest("s4")
    real, puts = type(target.objects).put_new, [0]

    def fill_up(store: object, name: str, data: bytes) -> bool:
        puts[0] += name.startswith("packs/")
        if puts[0] > 1:
            raise RepositoryFull(repository="copy", detail="full")
        return real(store, name, data)  # type: ignore[arg-type]

    monkeypatch.setattr(type(target.objects), "put_new", fill_up)
    with pytest.raises(RepositoryFull):
        copy_snapshot(repository, target, manifest, lambda _done, _total: None)
    monkeypatch.undo()
    assert target.list_snapshots() == []
    assert copy_snapshot(repository, target, manifest, lambda _done, _total: None)
    verify_snapshot(target, "s4")


def test_a_copy_keeps_objects_that_were_garbage_in_the_target(repository: Repository, tmp_path: Path) -> None:
    target, manifest = open_repository(tmp_path / "copy", create=True), repository.read_manifest("s0")
    copy_snapshot(repository, target, manifest, lambda _done, _total: None)
    remove_snapshot(target, "s0", lambda _: None, now_ms=1)
    collect(target, DAY_MS)
    assert copy_snapshot(repository, target, manifest, lambda _done, _total: None)
    assert not collect(target, 9 * DAY_MS).removed
    verify_snapshot(target, "s0")


async def test_a_snapshot_is_read_like_a_scan_of_its_database(repository: Repository) -> None:
    contents = SnapshotContents(repository, repository.read_manifest("s4"))
    messages = [ScanResponse.FromString(message) async for message in contents.scan_packed("world")]
    definition, records = messages[0].database, [record for message in messages for record in message.records]
    assert {cluster.name: cluster.records for cluster in definition.clusters} == {"default": 44, "city": 40}
    assert [(r.cluster, r.position) for r in records] == sorted((r.cluster, r.position) for r in records)
    assert len(records) == 84
    assert records[1].body == b'{"n":1}' * 100
    with pytest.raises(UnknownDatabase):
        _ = [message async for message in contents.scan_packed("nope")]


def test_the_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one, other = str(tmp_path / "one"), str(tmp_path / "other")
    take(world(pages=1), open_repository(one, create=True), "s1")
    assert run(["repository", "copy", one, other]) == 0
    assert run(["repository", "stats", other]) == 0
    assert run(["repository", "check", other, "--read-data", "100%"]) == 0
    assert "Damaged:" in capsys.readouterr().out
    next((tmp_path / "other").glob("packs/*/*")).unlink()
    assert run(["repository", "check", other]) == DamagedObject.exit_code
    assert "Needed by s1" in "".join(capsys.readouterr())
    assert run(["repository", "check", other, "--read-data", "500%"]) == 2


def test_a_sweep_reads_no_more_for_each_object_if_there_are_many(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository, count = open_repository(tmp_path, create=True), 200
    for number in range(count):
        repository.objects.put_new(storage.pack(f"{number:064x}"), b"x")
    get, sizes = repository.objects.get, []

    def counted_get(name: str, *arguments: int) -> bytes:
        sizes.append(len(data := get(name, *arguments)))
        return data

    monkeypatch.setattr(repository.objects, "get", counted_get)
    assert len(collect(repository, 1, grace_ms=0).removed) == count
    assert sum(sizes) < 1_000 * count
