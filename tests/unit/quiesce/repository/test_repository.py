from __future__ import annotations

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
from quiesce.repository import (
    Repository,
    SegmentReader,
    VerifyStep,
    open_repository,
    verify_snapshot,
)
from quiesce.repository.summary import DrillError, DrillRecord, put_drill, verified_times
from quiesce.snapshot import MalformedObject, digest
from quiesce.snapshot.containers import seal, unseal_as
from tests.unit.nodes.worker.snapshots import changed_bytes, take, world
from tests.unit.quiesce.repository.conftest import object_names, replace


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


def test_a_directory_of_other_things_does_not_become_one(tmp_path: Path) -> None:
    (tmp_path / "thesis.odt").write_text("x")
    with pytest.raises(RepositoryUnusable, match="holds other files"):
        open_repository(tmp_path, create=True)
    assert [path.name for path in tmp_path.iterdir()] == ["thesis.odt"]


def test_a_new_file_system_does(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    assert open_repository(tmp_path, create=True).list_snapshots() == []


@pytest.mark.parametrize("document", [{"format": "quiesce-repository", "version": 2}, {"format": "x", "version": 1}])
def test_a_format_that_is_not_known(tmp_path: Path, document: dict[str, object]) -> None:
    (tmp_path / "format.json").write_bytes(seal(document))
    with pytest.raises(RepositoryUnusable, match="this software knows"):
        open_repository(tmp_path, create=True)


def test_a_manifest_is_published_once(address: str) -> None:
    store = world(pages=1)
    repository = open_repository(address, create=True)
    manifest, _ = take(store, repository, "s1", publish=False)
    assert repository.list_snapshots() == []
    repository.publish_manifest(manifest)
    repository.publish_manifest(manifest)
    with pytest.raises(SnapshotExists):
        repository.publish_manifest(msgspec.structs.replace(manifest, node_id=3))
    assert repository.read_manifest("s1") == manifest


def test_a_snapshot_is_published_or_withdrawn_and_never_both(address: str) -> None:
    store = world(pages=1)
    repository = open_repository(address, create=True)
    late, _ = take(store, repository, "s1", publish=False)
    assert repository.withdraw("s1", "another went on")
    assert repository.withdraw("s1", "said twice")
    with pytest.raises(LeaseLost):
        repository.publish_manifest(late)
    with pytest.raises(UnknownSnapshot):
        repository.read_manifest("s1")
    assert repository.list_snapshots() == []
    other, _ = take(store, repository, "s2", publish=False)
    repository.publish_manifest(other)
    assert not repository.withdraw("s2", "too late")
    assert repository.list_snapshots() == [other]


def test_finding_snapshots(address: str) -> None:
    store = world(pages=1)
    first, _ = take(store, open_repository(address, create=True), "zzz")
    store.put(1, 3, 0, b"new")
    second, _ = take(store, open_repository(address, create=True), "aaa")
    repository = open_repository(address)
    assert repository.list_snapshots() == [first, second]
    assert repository.find("zzz") == first
    assert repository.find("latest") == second
    for unknown in ("bbb", "../zzz", "", "snapshots/zzz"):
        with pytest.raises(UnknownSnapshot):
            repository.find(unknown)


def test_latest_is_the_newest_complete_snapshot_of_one_cluster(address: str) -> None:
    store = world(pages=1)
    repository = open_repository(address, create=True)
    take(store, repository, "old", cluster_id="abc1")
    store.put(1, 3, 0, b"new")
    newest, _ = take(store, repository, "new", cluster_id="abc1")
    store.put(1, 3, 0, b"newer")
    take(store, repository, "partial", cluster_id="abc1", databases=("world",))
    assert repository.find("latest") == newest
    # The clock of its node was late; its log position says that it is newer.
    store.put(1, 3, 0, b"newest")
    late, _ = take(store, repository, "late", cluster_id="abc1", publish=False)
    late = msgspec.structs.replace(late, started_ms=1)
    repository.publish_manifest(late)
    assert repository.find("latest") == late
    other, _ = take(store, repository, "other", cluster_id="abc2")
    with pytest.raises(SeveralClusters, match=r"--cluster-id abc1 .*, or --cluster-id abc2 .* snapshot other\)"):
        repository.find("latest")
    with pytest.raises(SeveralClusters):
        repository.find("latest", "abc")
    assert repository.find("latest", "abc1") == late
    assert repository.find("latest", "abc2") == repository.find("other") == other
    for snapshot_id, cluster_id in (("latest", "x"), ("other", "abc1")):
        with pytest.raises(UnknownSnapshot, match="of cluster"):
            repository.find(snapshot_id, cluster_id)


def test_a_snapshot_of_one_database_is_never_the_latest(address: str) -> None:
    take(world(pages=1), open_repository(address, create=True), "partial", databases=("world",))
    with pytest.raises(UnknownSnapshot, match="of all databases"):
        open_repository(address).find("latest")


def test_no_latest(address: str) -> None:
    with pytest.raises(UnknownSnapshot):
        open_repository(address, create=True).find("latest")


def test_a_damaged_manifest_hides_no_other(address: str) -> None:
    store, repository = world(pages=1), open_repository(address, create=True)
    first, _ = take(store, repository, "s1")
    take(store, repository, "s2")
    name = "snapshots/s2.manifest"
    replace(repository, name, repository.objects.get(name)[:-2])
    with pytest.raises(DamagedObject, match=r"snapshots/s2\.manifest"):
        repository.list_snapshots()
    damages: list[DamagedObject] = []
    assert repository.list_snapshots(damages.append) == [first]
    assert [damage.fields["object"] for damage in damages] == [name]


def test_a_manifest_with_the_name_of_another_is_refused(address: str) -> None:
    repository = open_repository(address, create=True)
    take(world(pages=1), repository, "s1")
    repository.objects.put_new("snapshots/s2.manifest", repository.objects.get("snapshots/s1.manifest"))
    with pytest.raises(DamagedObject, match="it is the manifest of snapshot s1"):
        repository.read_manifest("s2")


def test_verify_reads_everything_and_says_how_far_it_is(address: str) -> None:
    store = world()
    manifest, _ = take(store, open_repository(address, create=True), "s1")
    steps: list[VerifyStep] = []
    report = verify_snapshot(open_repository(address), "latest", steps.append)
    assert report.manifest == manifest
    assert report.records == len(store.records) == 320
    assert report.segments == 2 * (1 + 2 * 4)
    assert report.bytes_read >= sum(pack.size for pack in manifest.packs)
    assert [step.pages_done for step in steps] == list(range(1, steps[-1].pages_total + 1))


def verified(root: Path) -> None:
    verify_snapshot(open_repository(root), "s1")


def test_any_one_byte_changed_in_the_repository_is_found_and_named(tmp_path: Path) -> None:
    take(world(pages=1, per_page=3), tmp_path, "s1")
    assert changed_bytes(tmp_path, verified) > 2000


def test_an_object_that_is_missing_or_cut_is_named(address: str) -> None:
    repository = open_repository(address, create=True)
    take(world(pages=1), repository, "s1")
    for name in object_names(repository):
        data = repository.objects.get(name, 1 << 20)
        for wrong in (data[:-1], b"", data + b"x", None):
            replace(repository, name, wrong)
            with pytest.raises(QuiesceError) as caught:
                verify_snapshot(repository, "s1")
            named = caught.value.fields.get("object") or caught.value.fields["snapshot_id"]
            assert named in repository.objects.stored_name(name)
            replace(repository, name, data)
    verify_snapshot(repository, "s1")


def test_a_table_that_does_not_make_the_content_id(address: str) -> None:
    repository = open_repository(address, create=True)
    manifest, _ = take(world(pages=1), repository, "s1", publish=False)
    for field, value in (("content_id", "00" * 32), ("packs", []), ("databases", manifest.databases[:1])):
        wrong = msgspec.structs.replace(manifest, snapshot_id=field, **{field: value})
        repository.publish_manifest(wrong)
        with pytest.raises(DamagedObject, match=r"Object tables/"):
            verify_snapshot(repository, field)


def test_a_segment_is_checked_against_its_own_digest_too(address: str) -> None:
    repository = open_repository(address, create=True)
    manifest, _ = take(world(pages=1), repository, "s1")
    table = repository.read_table(manifest)
    reader = SegmentReader(repository, manifest, table)
    assert digest(reader.read(table.rows[1])) == table.rows[1].digest
    with pytest.raises(DamagedObject, match="does not fit its digest"):
        reader.read(msgspec.structs.replace(table.rows[1], digest=table.rows[2].digest))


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


@given(st.integers(0, 1 << 47), st.text(), st.booleans(), st.integers(0, 255), st.integers(0, 7))
def test_a_record_is_what_it_was_and_notices_each_flipped_bit(
    number: int, text: str, verified: bool, at: int, bit: int
) -> None:
    made = DrillRecord(
        drill_id=text, snapshot_id="s", content_id="c", verified=verified, started_ms=number, ended_ms=number,
        parts={text: number}, records=number, links=number, error=DrillError(text, text),
    )  # fmt: skip
    data = seal(made)
    assert unseal_as(DrillRecord, data, 1) == made
    changed = bytearray(data)
    changed[at % len(data)] ^= 1 << bit
    with pytest.raises(MalformedObject):
        unseal_as(DrillRecord, bytes(changed), 1)


def test_the_latest_record_of_a_snapshot_counts(repository: Repository) -> None:
    put_drill(repository, record(5_000))
    # A second drill of the same snapshot, within the same second, and one of another snapshot.
    put_drill(repository, record(5_001, drill_id="a0"))
    put_drill(repository, record(9_000, snapshot_id="s2"))
    assert verified_times(repository, ["s1", "s2", "s3"]) == {"s1": 5_001, "s2": 9_000}
    put_drill(repository, record(6_000, verified=False))
    assert verified_times(repository, ["s1", "s2"]) == {"s2": 9_000}
    put_drill(repository, record(7_000, drill_id="d2"))
    assert verified_times(repository, ["s1"]) == {"s1": 7_000}


def test_the_same_record_twice_is_no_error_and_another_in_its_place_is(repository: Repository) -> None:
    put_drill(repository, record(5_000))
    put_drill(repository, record(5_000))
    assert len(drill_files(repository)) == 1
    with pytest.raises(RepositoryUnusable):
        put_drill(repository, record(5_000, verified=False))


def test_a_damaged_record_is_told_of_and_the_one_before_counts(repository: Repository) -> None:
    put_drill(repository, record(5_000))
    put_drill(repository, record(6_000))
    latest = drill_files(repository)[-1]
    latest.write_bytes(latest.read_bytes().replace(b"c0ffee", b"decaf0"))
    told: list[DamagedObject] = []
    assert verified_times(repository, ["s1"], told.append) == {"s1": 5_000}
    assert [error.fields["object"] for error in told] == [f"verified/s1/{latest.name}"]
    # Complete, but copied from another snapshot.
    latest.write_bytes(seal(record(6_000, snapshot_id="s2")))
    assert verified_times(repository, ["s1"], told.append) == {"s1": 5_000}
    assert len(told) == 2
