"""Checks and copies of whole repositories."""

import re
from functools import partial
from pathlib import Path

import pytest

from quiesce.errors import DamagedObject, RepositoryFull, RepositoryUnusable, UnknownDatabase
from quiesce.text import DAY_MS, clock_ms
from quiesce.v1.records_pb2 import ScanResponse
from quiesce_cli.terminal.main import run
from quiesce_core.base.throttle import Throttle
from quiesce_core.records.scans import PointExportClient
from quiesce_core.repository import Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance import summary
from quiesce_core.repository.maintenance.copying import copy_snapshot
from quiesce_core.repository.maintenance.damage import report_damage
from quiesce_core.repository.maintenance.garbage import collect_garbage
from quiesce_core.repository.maintenance.summary import measure_daily_sizes
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint
from quiesce_core.repository.storage import storage
from tests.support.nodes.snapshots import build_sample_store, take_snapshot
from tests.support.repository.contents import list_object_names, overwrite_object
from tests.support.repository.fixtures import LOCAL_STORAGE_KINDS
from tests.support.repository.verification import verify_snapshot

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("no_power_is_lost")]


@pytest.fixture(params=LOCAL_STORAGE_KINDS)
def storage_kind(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def repository(address: str) -> Repository:
    """A repository with five snapshots that share pages, and have deltas."""
    opened = open_repository(address, create=True)
    store = build_sample_store(pages=2)
    for number in range(5):
        store.put(1, 3, number, b'{"n":%d}' % number * 100)
        manifest, _ = take_snapshot(store, opened, f"s{number}")
    assert manifest.totals.delta_pages
    return opened


def test_intact_repository_is_checked_incrementally(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    packs = len(repository.list_packs())
    pack_bytes = sum(repository.list_pack_sizes().values())
    read = [report_damage(repository, 0.0001, now_ms) for now_ms in range(1, packs + 1)]
    assert not any(report.damages for report in read)
    assert read[0].snapshots == 5
    assert read[0].unused_bytes == 0
    # Each run has read another pack.
    assert sum(report.read_bytes for report in read) == pack_bytes
    assert report_damage(repository, 1, 99).read_bytes == pack_bytes
    assert report_damage(repository, 0, 99).read_bytes == 0

    def refuse(*_: object) -> None:
        raise RepositoryUnusable(repository=repository.location, detail="it is read-only")

    monkeypatch.setattr(repository.objects, "put_if_absent", refuse)
    assert report_damage(repository, 1, 99).read_bytes == pack_bytes


def test_daily_sizes_count_each_object_from_the_day_of_its_creation(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored_bytes = report_damage(repository, 0, 1).stored_bytes
    for age_days, days_with_data in ((0, 1), (2, 3), (400, 31)):
        monkeypatch.setattr(summary, "clock_ms", partial(int, clock_ms() + age_days * DAY_MS))
        assert measure_daily_sizes(repository) == [0] * (31 - days_with_data) + [stored_bytes] * days_with_data


def test_statistics_report_saved_and_unused_bytes(repository: Repository) -> None:
    before = report_damage(repository, 0, 1)
    assert (before.snapshots, before.unused_bytes) == (5, 0)
    assert before.raw_bytes > 2 * before.unique_bytes > 4 * before.compressed_bytes
    assert before.compressed_bytes < before.stored_bytes == measure_daily_sizes(repository)[-1]
    assert before.objects == len(list_object_names(repository))
    # The first snapshot has nothing of its own: its changed page is the base of deltas.
    remove_snapshot(repository, "s0", lambda _: None, now_ms=1)
    assert report_damage(repository, 0, 1).unused_bytes == 0
    remove_snapshot(repository, "s1", lambda _: None, now_ms=1)
    after = report_damage(repository, 0, 1)
    lost = before.compressed_bytes - after.compressed_bytes
    assert 0 < lost < after.unused_bytes < lost + 1_000


def test_each_damage_is_reported_with_the_snapshots_that_need_the_object(repository: Repository) -> None:
    first = repository.read_manifest("s0").packs[0].digest
    last = next(pack.digest for pack in repository.read_manifest("s4").packs if pack.digest != first)
    data = repository.objects.get(storage.format_pack_name(first), 1 << 20)
    overwrite_object(repository, storage.format_pack_name(first), data[:-1] + b"?")
    overwrite_object(repository, storage.format_pack_name(last), None)
    overwrite_object(repository, storage.format_manifest_name("s2"), b"{}")
    # Without reading data, the missing pack is found, but not the changed byte.
    assert len(report_damage(repository, 0, 1).damages) == 2
    found = {damage.error.fields["object"]: damage.snapshots for damage in report_damage(repository, 1, 1).damages}
    assert found[repository.objects.to_stored_name(storage.format_pack_name(first))] == ["s0", "s1", "s3", "s4"]
    assert found[repository.objects.to_stored_name(storage.format_pack_name(last))][-1] == "s4"
    assert found[storage.format_manifest_name("s2")] == []
    # Known damage is always read again.
    assert len(report_damage(repository, 0, 2).damages) == len(found) == 3


def test_copy_transfers_only_missing_objects_and_restores_standalone(repository: Repository, tmp_path: Path) -> None:
    key = generate_key()
    create_repository(str(tmp_path / "copy"), {"cluster": key}, 1)
    target = open_repository(tmp_path / "copy", key=key)
    now_s = [0.0]
    limit = Throttle(1_000, lambda: now_s[0], lambda pause_s: now_s.append(now_s.pop() + pause_s))
    for manifest in repository.list_snapshots():
        assert copy_snapshot(repository, target, manifest, lambda _done, _total: None, limit)
        assert not copy_snapshot(repository, target, manifest)
        verify_snapshot(target, manifest.snapshot_id)
    assert target.list_pack_sizes() == repository.list_pack_sizes()
    assert now_s[0] == pytest.approx(sum(target.list_pack_sizes().values()) / 1_000, abs=0.001)
    assert [one.content_id for one in target.list_snapshots()] == [
        one.content_id for one in repository.list_snapshots()
    ]
    remove_snapshot(target, "s0", lambda _: None, now_ms=1)
    assert not report_damage(target, 1, 1).damages


def test_a_copy_that_fails_leaves_no_snapshot_and_can_be_repeated(
    repository: Repository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = open_repository(tmp_path / "copy", create=True)
    manifest = repository.read_manifest("s4")
    real = type(target.objects).put_if_absent
    puts = [0]

    def fill_up(store: object, name: str, data: bytes) -> bool:
        puts[0] += name.startswith("packs/")
        if puts[0] > 1:
            raise RepositoryFull(repository="copy", detail="full")
        return real(store, name, data)

    monkeypatch.setattr(type(target.objects), "put_if_absent", fill_up)
    with pytest.raises(RepositoryFull):
        copy_snapshot(repository, target, manifest)
    monkeypatch.undo()
    assert target.list_snapshots() == []
    assert copy_snapshot(repository, target, manifest)
    verify_snapshot(target, "s4")


def test_a_copy_keeps_objects_that_were_garbage_in_the_target(repository: Repository, tmp_path: Path) -> None:
    target = open_repository(tmp_path / "copy", create=True)
    manifest = repository.read_manifest("s0")
    copy_snapshot(repository, target, manifest)
    remove_snapshot(target, "s0", lambda _: None, now_ms=1)
    collect_garbage(target, DAY_MS)
    assert copy_snapshot(repository, target, manifest)
    assert not collect_garbage(target, 9 * DAY_MS).removed
    verify_snapshot(target, "s0")


async def test_a_snapshot_is_read_like_a_scan_of_its_database(repository: Repository) -> None:
    point = RecoveryPoint(repository, repository.read_manifest("s4"))
    contents = PointExportClient(point.open_database("world"), point.position.log_index)
    messages = [ScanResponse.FromString(message) async for message in contents.scan_packed("world")]
    definition = messages[0].database
    records = [record for message in messages for record in message.records]
    assert {cluster.name: cluster.records for cluster in definition.clusters} == {"default": 44, "city": 40}
    assert [(r.cluster, r.position) for r in records] == sorted((r.cluster, r.position) for r in records)
    assert len(records) == 84
    assert records[1].body == b'{"n":1}' * 100
    with pytest.raises(UnknownDatabase):
        point.open_database("nope")


def test_progress_of_a_check_ends_at_its_total(tmp_path: Path) -> None:
    repository = open_repository(tmp_path, create=True)
    take_snapshot(build_sample_store(pages=1), repository, "s1")
    steps = []
    # A pack is read as a whole, and this one is more than the part that is asked for.
    report = report_damage(repository, 0.05, 1, lambda done, total: steps.append((done, total)))
    assert steps == [(report.read_bytes, report.read_bytes)]


def test_maintenance_commands(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    one = str(tmp_path / "one")
    other = str(tmp_path / "other")
    take_snapshot(build_sample_store(pages=1), open_repository(one, create=True), "s1")
    assert run(["repository", "copy", one, other]) == 0
    assert run(["repository", "check", other, "--read-data", "100%"]) == 0
    assert "Damaged:" in capsys.readouterr().out
    next((tmp_path / "other").glob("packs/*/*")).unlink()
    assert run(["repository", "check", other]) == DamagedObject.exit_code
    assert "Needed by s1" in "".join(capsys.readouterr())
    for command in ("repository check", "repository repair", "status --repository"):
        assert run([*command.split(), other, "--output", "json"]) != 0
        assert re.search(r'"snapshots": ?\["s1"\]|objects of snapshot s1', capsys.readouterr().out)
    assert run(["repository", "check", other, "--read-data", "500%"]) == 2


def test_sweep_reads_per_object_do_not_grow_with_object_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = open_repository(tmp_path, create=True)
    count = 200
    for number in range(count):
        repository.objects.put_if_absent(storage.format_pack_name(f"{number:064x}"), b"x")
    get = repository.objects.get
    sizes = []

    def counted_get(name: str, *arguments: int) -> bytes:
        sizes.append(len(data := get(name, *arguments)))
        return data

    monkeypatch.setattr(repository.objects, "get", counted_get)
    assert len(collect_garbage(repository, 1, grace_ms=0).removed) == count
    assert sum(sizes) < 1_000 * count
