from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.errors import (
    DamagedObject,
    LeaseLost,
    QuiesceError,
    RepositoryMissing,
    RepositoryUnusable,
    SeveralClusters,
    SnapshotExists,
    UnknownSnapshot,
)
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce.v1.snapshots_pb2 import VerifyProgress
from quiesce_core.repository import RecoveryPoint, Repository, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key, summarise_keys
from quiesce_core.repository.maintenance.summary import DrillError, DrillRecord, put_drill_record, read_verified_times
from quiesce_core.repository.snapshots.check import Depth, check_repository
from quiesce_core.repository.snapshots.names import find_snapshot
from quiesce_core.repository.snapshots.targets import resolve_target
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import MalformedObject, compute_digest, seal_json, unseal_json_as
from tests.support.nodes.snapshots import build_sample_store, check_byte_flips, take_snapshot, take_snapshot_with_delta
from tests.support.repository.contents import list_object_names, overwrite_object
from tests.support.repository.verification import verify_snapshot


def test_a_repository_is_created_once(new_address: str) -> None:
    with pytest.raises(RepositoryMissing, match="no repository"):
        open_repository(new_address)
    created = open_repository(new_address, create=True)
    again = open_repository(new_address, create=True)
    assert again.id == created.id == open_repository(new_address).id
    assert again.list_snapshots() == []
    again.objects.check_writable()


def test_a_missing_repository_leaves_no_directory(tmp_path: Path) -> None:
    with pytest.raises(RepositoryMissing):
        open_repository(tmp_path / "nothing")
    assert list(tmp_path.iterdir()) == []


def test_non_empty_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.odt").write_text("x")
    with pytest.raises(RepositoryUnusable, match="contains other files"):
        open_repository(tmp_path, create=True)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.odt"]


def test_new_file_system_counts_as_empty(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    assert open_repository(tmp_path, create=True).list_snapshots() == []


@pytest.mark.parametrize("document", [{"format": "quiesce-repository", "version": 2}, {"format": "x", "version": 1}])
def test_unknown_format_is_refused(tmp_path: Path, document: dict[str, object]) -> None:
    (tmp_path / "format.json").write_bytes(seal_json(document))
    with pytest.raises(RepositoryUnusable, match="this release supports only"):
        open_repository(tmp_path, create=True)


def test_a_manifest_is_published_once(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True)
    manifest, _ = take_snapshot(store, repository, "s1", publish=False)
    assert repository.list_snapshots() == []
    repository.publish_manifest(manifest)
    repository.publish_manifest(manifest)
    with pytest.raises(SnapshotExists):
        repository.publish_manifest(msgspec.structs.replace(manifest, node_id=3))
    assert repository.read_manifest("s1") == manifest


def test_a_snapshot_is_published_or_withdrawn_and_never_both(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True)
    late, _ = take_snapshot(store, repository, "s1", publish=False)
    assert repository.withdraw_snapshot("s1", "another went on")
    assert repository.withdraw_snapshot("s1", "said twice")
    with pytest.raises(LeaseLost):
        repository.publish_manifest(late)
    with pytest.raises(UnknownSnapshot):
        repository.read_manifest("s1")
    assert repository.list_snapshots() == []
    other, _ = take_snapshot(store, repository, "s2", publish=False)
    repository.publish_manifest(other)
    assert not repository.withdraw_snapshot("s2", "too late")
    assert repository.list_snapshots() == [other]


def test_snapshot_is_found_by_id_or_as_latest(address: str) -> None:
    store = build_sample_store(pages=1)
    first, _ = take_snapshot(store, open_repository(address, create=True), "zzz")
    store.put(1, 3, 0, b"new")
    second, _ = take_snapshot(store, open_repository(address, create=True), "aaa")
    repository = open_repository(address)
    assert repository.list_snapshots() == [first, second]
    assert find_snapshot(repository, "zzz") == first
    assert find_snapshot(repository, "latest") == second
    for unknown in ("bbb", "../zzz", "", "snapshots/zzz"):
        with pytest.raises(UnknownSnapshot):
            find_snapshot(repository, unknown)


def test_latest_is_the_newest_complete_snapshot_of_one_cluster(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True)
    take_snapshot(store, repository, "old", cluster_id="abc1")
    store.put(1, 3, 0, b"new")
    newest, _ = take_snapshot(store, repository, "new", cluster_id="abc1")
    store.put(1, 3, 0, b"newer")
    take_snapshot(store, repository, "partial", cluster_id="abc1", databases=("world",))
    assert find_snapshot(repository, "latest") == newest
    # The clock of its node was behind, but its log position shows that it is newer.
    store.put(1, 3, 0, b"newest")
    late, _ = take_snapshot(store, repository, "late", cluster_id="abc1", publish=False)
    late = msgspec.structs.replace(late, started_ms=1)
    repository.publish_manifest(late)
    assert find_snapshot(repository, "latest") == late
    other, _ = take_snapshot(store, repository, "other", cluster_id="abc2")
    with pytest.raises(SeveralClusters, match=r'source_cluster="abc1".*, or `source_cluster="abc2".* snapshot other\)'):
        find_snapshot(repository, "latest")
    with pytest.raises(SeveralClusters):
        find_snapshot(repository, "latest", "abc")
    assert find_snapshot(repository, "latest", "abc1") == late
    assert find_snapshot(repository, "latest", "abc2") == find_snapshot(repository, "other") == other
    for snapshot_id, cluster_id in (("latest", "x"), ("other", "abc1")):
        with pytest.raises(UnknownSnapshot, match="of cluster"):
            find_snapshot(repository, snapshot_id, cluster_id)


def test_a_snapshot_of_one_database_is_never_the_latest(address: str) -> None:
    take_snapshot(build_sample_store(pages=1), open_repository(address, create=True), "partial", databases=("world",))
    with pytest.raises(UnknownSnapshot, match="of all databases"):
        find_snapshot(open_repository(address), "latest")


def test_latest_fails_without_snapshots(address: str) -> None:
    with pytest.raises(UnknownSnapshot):
        find_snapshot(open_repository(address, create=True), "latest")


def test_damaged_manifest_does_not_hide_others(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True)
    first, _ = take_snapshot(store, repository, "s1")
    take_snapshot(store, repository, "s2")
    name = "snapshots/s2.manifest"
    overwrite_object(repository, name, repository.objects.get(name)[:-2])
    with pytest.raises(DamagedObject, match=r"snapshots/s2\.manifest"):
        repository.list_snapshots()
    damages: list[DamagedObject] = []
    assert repository.list_snapshots(damages.append) == [first]
    assert [damage.fields["object"] for damage in damages] == [name]


def test_damaged_manifest_of_the_same_second_is_not_skipped_silently(address: str) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(address, create=True)
    take_snapshot(store, repository, "20270103T030103Z-b3f15a")
    # The random suffix makes the newer id sort before the older one.
    take_snapshot(store, repository, "20270103T030103Z-1f4bb4")
    overwrite_object(repository, "snapshots/20270103T030103Z-1f4bb4.manifest", b"damaged")

    with pytest.raises(DamagedObject, match="1f4bb4"):
        find_snapshot(repository, "latest")
    with pytest.raises(QuiesceError, match="1f4bb4 is damaged, and that snapshot may be newer"):
        resolve_target(repository, RecoveryTarget(end=True))

    newest, _ = take_snapshot(store, repository, "20270103T030104Z-000000")
    assert find_snapshot(repository, "latest") == newest


def test_a_manifest_with_the_name_of_another_is_refused(address: str) -> None:
    repository = open_repository(address, create=True)
    take_snapshot(build_sample_store(pages=1), repository, "s1")
    repository.objects.put_if_absent("snapshots/s2.manifest", repository.objects.get("snapshots/s1.manifest"))
    with pytest.raises(DamagedObject, match="it is the manifest of snapshot s1"):
        repository.read_manifest("s2")


def test_check_finds_damage_according_to_its_depth_without_writing(tmp_path: Path) -> None:
    repository = open_repository(tmp_path, create=True)
    manifest = take_snapshot_with_delta(build_sample_store(), repository, "s1")
    name = storage.format_pack_name(manifest.packs[0].digest)
    repository.objects.replace(name, bytes(manifest.packs[0].size))
    files = set(tmp_path.rglob("*"))

    shallow = check_repository(repository, Depth.LISTING | Depth.METADATA, [manifest])
    assert not shallow.errors
    assert not shallow.missing_names
    assert check_repository(repository, Depth.DATA, [manifest]).errors.keys() == {name}
    with pytest.raises(DamagedObject, match=name):
        check_repository(repository, Depth.RECORDS, [manifest])
    assert set(tmp_path.rglob("*")) == files

    repository.objects.delete(name)
    assert check_repository(repository, Depth.LISTING, [manifest]).missing_names == {name}


def test_verify_reads_everything_and_reports_progress(address: str) -> None:
    store = build_sample_store()
    manifest = take_snapshot_with_delta(store, open_repository(address, create=True), "s1")
    steps: list[VerifyProgress] = []
    findings = check_repository(open_repository(address), Depth.RECORDS, [manifest], on_page=steps.append)
    assert verify_snapshot(open_repository(address), "latest") == manifest
    assert manifest.totals.records == len(store.records) == 321
    assert findings.pages == 2 * (1 + 2 * 4)
    assert findings.page_bytes >= sum(pack.size for pack in manifest.packs)
    assert [step.pages_done for step in steps] == list(range(1, steps[-1].pages_total + 1))


def verified(root: Path) -> None:
    verify_snapshot(open_repository(root), "s1")


@pytest.mark.extended
def test_any_changed_byte_is_detected_and_object_named(tmp_path: Path) -> None:
    take_snapshot_with_delta(build_sample_store(pages=1, per_page=3), tmp_path, "s1")
    assert check_byte_flips(tmp_path, verified) > 400


def test_error_names_missing_or_truncated_object(address: str) -> None:
    repository = open_repository(address, create=True)
    take_snapshot_with_delta(build_sample_store(pages=1), repository, "s1")
    for name in list_object_names(repository):
        data = repository.objects.get(name, 1 << 20)
        for wrong in (data[:-1], b"", data + b"x", None):
            overwrite_object(repository, name, wrong)
            with pytest.raises(QuiesceError) as caught:
                verify_snapshot(repository, "s1")
            named = caught.value.fields.get("object") or caught.value.fields["snapshot_id"]
            assert named in repository.objects.to_stored_name(name)
            overwrite_object(repository, name, data)
    verify_snapshot(repository, "s1")


def test_table_with_wrong_content_id_is_refused(address: str) -> None:
    repository = open_repository(address, create=True)
    manifest, _ = take_snapshot(build_sample_store(pages=1), repository, "s1", publish=False)
    for field, value in (("content_id", "00" * 32), ("packs", []), ("databases", manifest.databases[:1])):
        wrong = msgspec.structs.replace(manifest, snapshot_id=field, **{field: value})
        repository.publish_manifest(wrong)
        with pytest.raises(DamagedObject, match=r"Object tables/"):
            verify_snapshot(repository, field)


def test_a_segment_is_checked_against_its_own_digest_too(address: str) -> None:
    repository = open_repository(address, create=True)
    manifest, _ = take_snapshot(build_sample_store(pages=1), repository, "s1")
    point = RecoveryPoint(repository, manifest)
    rows = point.table.rows
    assert compute_digest(next(point.read_segments([rows[1]])).raw) == rows[1].digest
    with pytest.raises(DamagedObject, match="does not match its digest"):
        next(point.read_segments([msgspec.structs.replace(rows[1], digest=rows[2].digest)]))


def record(ended_ms: int, *, verified: bool = True, drill_id: str = "d1", snapshot_id: str = "s1") -> DrillRecord:
    return DrillRecord(
        drill_id=drill_id,
        snapshot_id=snapshot_id,
        content_id="c0ffee",
        verified=verified,
        started_ms=1,
        ended_ms=ended_ms,
        parts={"restore": 5},
        error=None if verified else DrillError("DAMAGED_OBJECT", "one bit"),
    )


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return open_repository(tmp_path / "repository", create=True)


def drill_files(repository: Repository) -> list[Path]:
    return sorted(Path(repository.location).glob("verified/*/*"))


@pytest.mark.extended
@given(st.integers(0, 1 << 47), st.text(), st.booleans(), st.integers(0, 255), st.integers(0, 7))
def test_drill_record_round_trips_and_detects_bit_flips(
    number: int, text: str, verified: bool, at: int, bit: int
) -> None:
    made = DrillRecord(
        drill_id=text, snapshot_id="s", content_id="c", verified=verified, started_ms=number, ended_ms=number,
        parts={text: number}, records=number, links=number, error=DrillError(text, text),
    )  # fmt: skip
    data = seal_json(made)
    assert unseal_json_as(DrillRecord, data, 1) == made
    changed = bytearray(data)
    changed[at % len(data)] ^= 1 << bit
    with pytest.raises(MalformedObject):
        unseal_json_as(DrillRecord, bytes(changed), 1)


def test_latest_drill_record_wins(repository: Repository) -> None:
    put_drill_record(repository, record(5_000))
    # A second drill of the same snapshot, within the same second, and one of another snapshot.
    put_drill_record(repository, record(5_001, drill_id="a0"))
    put_drill_record(repository, record(9_000, snapshot_id="s2"))
    assert read_verified_times(repository, ["s1", "s2", "s3"]) == {"s1": 5_001, "s2": 9_000}
    put_drill_record(repository, record(6_000, verified=False))
    assert read_verified_times(repository, ["s1", "s2"]) == {"s2": 9_000}
    put_drill_record(repository, record(7_000, drill_id="d2"))
    assert read_verified_times(repository, ["s1"]) == {"s1": 7_000}


def test_drill_record_put_is_idempotent_and_conflict_is_refused(repository: Repository) -> None:
    put_drill_record(repository, record(5_000))
    put_drill_record(repository, record(5_000))
    assert len(drill_files(repository)) == 1
    with pytest.raises(RepositoryUnusable):
        put_drill_record(repository, record(5_000, verified=False))


def test_storing_a_drill_record_twice_keeps_the_last_key_test_time(tmp_path: Path) -> None:
    """A retry writes a key test record with the same name, and must not delete it as outdated."""
    key = generate_key()
    create_repository(str(tmp_path), {"cluster": key}, now_ms=1)
    repository = open_repository(tmp_path, key=key)
    assert repository.encrypted
    drill_record = record(ended_ms=5_000)

    for _ in range(2):
        put_drill_record(repository, drill_record)
        [key_summary] = summarise_keys(repository.encrypted.inner)
        assert key_summary.tested_ms == drill_record.ended_ms


def test_damaged_drill_record_is_reported_and_previous_is_used(repository: Repository) -> None:
    put_drill_record(repository, record(5_000))
    put_drill_record(repository, record(6_000))
    latest = drill_files(repository)[-1]
    latest.write_bytes(latest.read_bytes().replace(b"c0ffee", b"decaf0"))
    damages: list[DamagedObject] = []
    assert read_verified_times(repository, ["s1"], damages.append) == {"s1": 5_000}
    assert [error.fields["object"] for error in damages] == [f"verified/s1/{latest.name}"]
    # Complete, but copied from another snapshot.
    latest.write_bytes(seal_json(record(6_000, snapshot_id="s2")))
    assert read_verified_times(repository, ["s1"], damages.append) == {"s1": 5_000}
    assert len(damages) == 2
