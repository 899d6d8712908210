import os
import tempfile
import threading
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.reference_segments import PAGE_POSITIONS
from quiesce.errors import DamagedStore, RepositoryFull, TooManyPages, UnknownDatabase
from quiesce.v1.databases_pb2 import DATABASE_STATE_ONLINE, Database, RecordCluster
from quiesce_cli.terminal.main import run
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import RecoveryPoint, open_repository
from quiesce_core.repository.removal import remove_snapshot
from quiesce_core.snapshot import containers
from quiesce_core.snapshot.containers import PackBuilder
from quiesce_core.snapshot.manifest import GUARANTEED_PACKS, ManifestPosition, PackSummary, encode_manifest
from quiesce_core.snapshot.pages import GUARANTEED_TABLE_ROWS, MAX_TABLE_BYTES, DeltaBase, SegmentRow
from quiesce_node.worker import snapshot as snapshot_module
from quiesce_node.worker.reuse import SPARSE_FRACTION, find_reusable_content
from quiesce_node.worker.snapshot import SegmentPipeline, SnapshotBuilder, SnapshotRequest
from quiesce_node.worker.uploads import PackUploader
from quiesce_node.worker.walk import SnapshotCounts
from tests.support.nodes.snapshots import (
    RECORD_CHANGES,
    MemoryStore,
    build_sample_store,
    compute_verified_content_id,
    take_snapshot,
)
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import examples

# The sample store's record pages: 2 databases x 2 record clusters x 4 pages. A snapshot adds 2 database pages.
_PAGES = 2 * 2 * 4


def packs(root: Path) -> list[str]:
    return sorted(path.name for path in (root / "packs").rglob("*.pack"))


def test_first_snapshot_uploads_everything(tmp_path: Path) -> None:
    store = build_sample_store()
    manifest, counts = take_snapshot(store, tmp_path, "s1")
    assert manifest.totals.records == len(store.records)
    assert (
        manifest.totals.pages == manifest.totals.pages_uploaded == counts.pages_done == counts.pages_total == _PAGES + 2
    )
    assert (manifest.totals.pages_reused, manifest.totals.pages_matched, manifest.base) == (0, 0, None)
    assert [(database.name, database.id) for database in manifest.databases] == [("atlas", 2), ("world", 1)]
    assert manifest.complete


def test_too_many_pages_are_refused_before_any_upload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_module, "SNAPSHOT_PAGES", _PAGES)
    store = build_sample_store()
    store.put(1, 3, 8 * PAGE_POSITIONS, b"{}")
    with pytest.raises(TooManyPages, match=f"{_PAGES + 1} pages"):
        take_snapshot(store, tmp_path, "s1")
    assert not packs(tmp_path)
    # A page without records does not count.
    store.put(1, 3, 8 * PAGE_POSITIONS, None)
    take_snapshot(store, tmp_path, "s2")


def test_largest_rows_and_packs_fit_their_objects(tmp_path: Path) -> None:
    """The check before an upload, and the condition `snapshot-large`, rely on these numbers."""
    digest = bytes(32)
    length = containers.MAX_PACK_BYTES
    base = DeltaBase(digest, length, GUARANTEED_PACKS, length, length, length)
    place = 999, 32_767, 1 << 52, 1_023
    row = SegmentRow(
        *place, digest, 1_024, length, GUARANTEED_PACKS, length, length, 1 << 62, bytes(16), base, (length, length)
    )
    row_bytes, pack_bytes = (len(msgspec.msgpack.encode(item)) for item in (row, digest))
    assert GUARANTEED_TABLE_ROWS * row_bytes + GUARANTEED_PACKS * pack_bytes + (1 << 20) < MAX_TABLE_BYTES
    manifest, _ = take_snapshot(build_sample_store(pages=1), tmp_path, "s1")
    hundredth = msgspec.structs.replace(manifest, packs=[PackSummary(digest.hex(), length)] * (GUARANTEED_PACKS // 100))
    assert 100 * len(encode_manifest(hundredth)) + (1 << 20) < containers.MAX_SEALED_BYTES


def test_same_records_from_another_replica_upload_nothing(tmp_path: Path) -> None:
    first, _ = take_snapshot(build_sample_store(), tmp_path, "s1")
    before = packs(tmp_path)
    other = build_sample_store()
    second, counts = take_snapshot(other, tmp_path, "s2", node_id=3)
    assert second.content_id == first.content_id
    assert second.table == first.table
    assert second.totals.bytes_uploaded == second.totals.pages_uploaded == 0
    assert counts.pages_reused == _PAGES
    assert other.pages_read == []
    assert packs(tmp_path) == before


def test_two_repositories_get_byte_identical_tables_and_packs(tmp_path: Path) -> None:
    first, _ = take_snapshot(build_sample_store(), tmp_path / "a", "s1")
    second, _ = take_snapshot(build_sample_store(), tmp_path / "b", "s1", node_id=3)
    assert second.table == first.table
    assert second.packs == first.packs
    assert packs(tmp_path / "a") == packs(tmp_path / "b")


def test_only_what_changed_is_read_and_uploaded(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    store.pages_read.clear()
    store.put(1, 9, 2 * 1024 + 7, b"changed")
    store.put(2, 3, 9 * 1024, b"on a page that was not there")
    manifest, _ = take_snapshot(store, tmp_path, "s2")
    assert store.pages_read == [(2, 3, 9), (1, 9, 2)]
    assert manifest.totals.pages_uploaded == 2
    assert manifest.totals.pages_reused == _PAGES - 1
    assert manifest.base == "s1"
    assert verify_snapshot(open_repository(tmp_path), "s2").totals.records == len(store.records)


@pytest.mark.parametrize(("compression", "magic"), [("zstd", "28b52ffd"), ("lz4", "04224d18")])
def test_repository_chooses_the_compression_of_full_segments(tmp_path: Path, compression: str, magic: str) -> None:
    assert run(["repository", "init", str(tmp_path), "--compression", compression]) == 0
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 9, 7, b"changed")
    store.put(1, 9, 9 * PAGE_POSITIONS, b"new")
    point = RecoveryPoint(open_repository(tmp_path), take_snapshot(store, tmp_path, "s2")[0])
    kinds = {(bool(row.base), stored[:4].hex()) for row, stored, _ in point.read_whole_packs()}
    # 51445201 is the magic number of a delta, b"QDR\x01".
    assert kinds == {(False, magic), (True, "51445201")}


def test_incremental_snapshot_has_content_id_of_full_snapshot(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path / "a", "s1")
    for position in range(0, 4096, 100):
        store.put(1, 3, position, None)
        store.put(2, 9, position + 1, b"x" * position)
    incremental, _ = take_snapshot(store, tmp_path / "a", "s2")
    whole, _ = take_snapshot(store, tmp_path / "b", "s2")
    assert incremental.content_id == whole.content_id
    assert incremental.totals.pages_reused > 0


def test_reverted_record_is_read_but_not_uploaded(tmp_path: Path) -> None:
    store = build_sample_store()
    first, _ = take_snapshot(store, tmp_path, "s1")
    old = store.records[1, 3, 7]
    store.put(1, 3, 7, b"other")
    store.put(1, 3, 7, old[2], version=old[0])
    second, counts = take_snapshot(store, tmp_path, "s2")
    # The reverted page and the two database pages.
    assert (counts.pages_matched, counts.pages_uploaded) == (1 + 2, 0)
    assert second.content_id == first.content_id
    assert second.totals.bytes_uploaded < 2000  # a table with the new stamp


def test_a_page_whose_records_are_all_deleted_leaves_the_snapshot(tmp_path: Path) -> None:
    store = build_sample_store(pages=2)
    take_snapshot(store, tmp_path, "s1")
    for database, cluster, position in list(store.records):
        if database == 1 and cluster == 3 and position >= 1024:
            store.put(database, cluster, position, None)
    second, _ = take_snapshot(store, tmp_path, "s2")
    # Two database pages and eight record pages, minus the emptied one.
    assert second.totals.pages == 2 + 8 - 1
    store.pages_read.clear()
    third, _ = take_snapshot(store, tmp_path, "s3")
    assert third.content_id == second.content_id
    assert store.pages_read == []


def test_database_missing_from_base_is_not_treated_as_empty(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1", databases=("world",))
    manifest, _ = take_snapshot(store, tmp_path, "s2")
    assert manifest.totals.records == len(store.records)
    assert manifest.totals.pages_reused == _PAGES / 2
    assert not open_repository(tmp_path).read_manifest("s1").complete


def test_recreated_database_does_not_reuse_old_pages(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    store.definitions[0].id = 9
    for key in [key for key in store.stamps if key[0] == 1]:
        store.stamps[9, key[1], key[2]] = store.stamps.pop(key)
    for key in [key for key in store.records if key[0] == 1]:
        del store.records[key]
    store.records[9, 3, 0] = (1, 1, b"the only one")
    manifest, _ = take_snapshot(store, tmp_path, "s2")
    assert {database.name: database.records for database in manifest.databases} == {"atlas": 160, "world": 1}


def test_snapshot_at_later_log_position_is_not_a_base(tmp_path: Path) -> None:
    early = build_sample_store()
    late = build_sample_store()
    late.put(1, 3, 0, b"later")
    take_snapshot(late, tmp_path, "s2")
    manifest, counts = take_snapshot(early, tmp_path, "s1")
    assert counts.pages_reused == 0
    assert counts.pages_uploaded == 1
    assert manifest.content_id == take_snapshot(build_sample_store(), tmp_path / "other", "s1")[0].content_id


def test_restored_cluster_reuses_packs_but_not_stamps(tmp_path: Path) -> None:
    first, _ = take_snapshot(build_sample_store(), tmp_path, "s1")
    restored = build_sample_store()
    restored.put(1, 3, 0, b"written in the new cluster")
    restored.stamps = dict.fromkeys(restored.stamps, 1)
    second, counts = take_snapshot(restored, tmp_path, "s2", cluster_id="c2")
    assert counts.pages_reused == 0
    assert counts.pages_uploaded == 1
    assert second.content_id != first.content_id


def test_missing_or_truncated_pack_is_rewritten(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    (pack,) = (tmp_path / "packs").rglob("*.pack")
    pack.unlink()
    warnings: list[str] = []
    manifest, counts = take_snapshot(store, tmp_path, "s2", warnings=warnings)
    assert counts.pages_uploaded == _PAGES + 2
    assert len(warnings) == 1
    assert verify_snapshot(open_repository(tmp_path), "s2") == manifest
    with pack.open("r+b") as file:
        file.truncate(pack.stat().st_size - 1)
    take_snapshot(store, tmp_path, "s3")
    for snapshot_id in ("s1", "s2", "s3"):
        verify_snapshot(open_repository(tmp_path), snapshot_id)


def test_corrupted_pack_is_not_reused(tmp_path: Path) -> None:
    take_snapshot(build_sample_store(), tmp_path, "s1")
    (pack,) = (tmp_path / "packs").rglob("*.pack")
    data = bytearray(pack.read_bytes())
    data[100] ^= 1
    pack.write_bytes(data)
    (tmp_path / "snapshots" / "s1.manifest").unlink()
    take_snapshot(build_sample_store(), tmp_path, "s2")
    verify_snapshot(open_repository(tmp_path), "s2")


@pytest.mark.extended
def test_sparse_packs_are_repacked(tmp_path: Path) -> None:
    store = MemoryStore()
    repository = open_repository(tmp_path, create=True)
    clusters = [RecordCluster(id=3, name="c", next_position=100_000)]
    store.add_database(Database(name="d", state=DATABASE_STATE_ONLINE, clusters=clusters))
    for day in range(40):
        # Each day changes the same nine pages, and one that never changes again.
        for page in (*range(9), 10 + day):
            store.put(1, 3, page * PAGE_POSITIONS, os.urandom(200).hex().encode())
        manifest, _ = take_snapshot(store, repository, f"s{day}")
        if day:
            remove_snapshot(repository, f"s{day - 1}", lambda _: None, now_ms=day)
    rows = repository.read_table(manifest).rows
    used = containers.compute_pack_size([frame.stored_length for row in rows for frame in row.stored_frames])
    assert used > SPARSE_FRACTION * sum(pack.size for pack in manifest.packs)
    assert verify_snapshot(repository, "s39").totals.records == 49


def test_damaged_base_is_reported_and_previous_is_used(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 3, 0, b"x")
    second, _ = take_snapshot(store, tmp_path, "s2")
    table = next((tmp_path / "tables").rglob(f"{second.table.digest}.table"))
    table.write_bytes(b"garbage")
    warnings: list[str] = []
    store.put(1, 3, 1024, b"y")
    third, counts = take_snapshot(store, tmp_path, "s3", warnings=warnings)
    assert third.base == "s1"
    assert (counts.pages_reused, counts.pages_uploaded) == (_PAGES - 2, 2)
    assert any(second.table.digest in warning for warning in warnings)
    assert verify_snapshot(open_repository(tmp_path), "s3").totals.records == len(store.records)


def test_uploads_of_crashed_worker_are_reused(tmp_path: Path) -> None:
    first, _ = take_snapshot(build_sample_store(), tmp_path, "s1", publish=False)
    other = build_sample_store()
    second, counts = take_snapshot(other, tmp_path, "s2", node_id=3)
    assert counts.pages_uploaded == 0
    assert counts.pages_matched == _PAGES + 2
    assert second.content_id == first.content_id


@pytest.mark.parametrize("place", [6, 200, -100])
def test_damaged_orphan_pack_is_not_reused(tmp_path: Path, place: int) -> None:
    take_snapshot(build_sample_store(), tmp_path, "s1", publish=False)
    (pack,) = (tmp_path / "packs").rglob("*.pack")
    data = bytearray(pack.read_bytes())
    data[place] ^= 1
    pack.write_bytes(data)
    store = build_sample_store()
    store.put(1, 3, 0, b"so that the new pack has another name")
    warnings: list[str] = []
    _, counts = take_snapshot(store, tmp_path, "s2", warnings=warnings)
    assert counts.pages_matched == 0
    assert warnings
    verify_snapshot(open_repository(tmp_path), "s2")


def test_equal_pages_are_stored_once(tmp_path: Path) -> None:
    store = MemoryStore()
    store.add_database(build_sample_store().definitions[0])
    for page in range(50):
        store.put(1, 3, page * 1024 + 5, b"the same" * 1000)
    manifest, counts = take_snapshot(store, tmp_path, "s1")
    # The database page, and a single copy of the 50 identical pages.
    assert counts.pages_uploaded == 2
    assert verify_snapshot(open_repository(tmp_path), "s1").totals.records == 50
    assert manifest.totals.bytes_uploaded < 10_000


def test_large_pages_and_many_packs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 100_000)
    monkeypatch.setattr("quiesce_core.snapshot.pages.SEGMENT_BYTES", 20_000)
    store = build_sample_store(pages=1)
    for position in range(500):
        store.put(1, 9, position, position.to_bytes(4, "big") * 400, version=3)
    manifest, _ = take_snapshot(store, tmp_path, "s1")
    assert manifest.table.rows > 40
    assert len(manifest.packs) == len(packs(tmp_path)) >= 1
    assert verify_snapshot(open_repository(tmp_path), "s1").totals.records == len(store.records)


def test_slow_repository_applies_backpressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    segment = 300
    pack = 1_000
    count = 40
    monkeypatch.setattr(containers, "PACK_BYTES", pack)
    too_many = threading.Event()
    stored = 0

    def put(builder: PackBuilder) -> bytes:
        nonlocal stored
        if not stored:
            # The worker has time to read everything, if nothing stops it.
            too_many.wait(0.3)
        stored += len(builder)
        return bytes(32)

    known = find_reusable_content(open_repository(tmp_path, create=True), "c1", ManifestPosition(1, 1, 1, 1), [], print)
    pipeline = SegmentPipeline([], known, None, PackUploader(put, 1), "zstd")
    for page in range(count):
        row = SegmentRow(0, 3, page, 0, os.urandom(32), 0, segment, 0, 0, 0, 1)
        pipeline.add_segment(row, pipeline.encode_segment(row, os.urandom(segment), None))
        if (page + 1 - stored) * segment > 3 * pack:
            too_many.set()
    pipeline.finish()
    pipeline.close()
    assert stored == count
    assert not too_many.is_set()


def test_checkpoint_at_other_log_position_is_refused(tmp_path: Path) -> None:
    store = build_sample_store(pages=1)
    repository = open_repository(tmp_path, create=True)
    at = ManifestPosition(store.term, store.index - 1, 0, 1)
    known = find_reusable_content(repository, "c1", at, [], print)
    maker = SnapshotBuilder(store, repository, known, Throttle(0), lambda counts: None)
    with pytest.raises(DamagedStore, match="but should be at"):
        maker.run(SnapshotRequest("s1", "c1", 2, at), started_ms=0)
    assert packs(tmp_path) == []


def test_unknown_database_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UnknownDatabase):
        take_snapshot(build_sample_store(pages=1), tmp_path, "s1", databases=("world", "moon"))


def test_full_repository_fails_without_manifest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = open_repository(tmp_path, create=True)

    def full(name: str, data: bytes) -> bool:
        raise RepositoryFull(repository=tmp_path, detail=name)

    monkeypatch.setattr(repository.objects, "put_if_absent", full)
    with pytest.raises(RepositoryFull):
        take_snapshot(build_sample_store(), repository, "s1")
    assert repository.list_snapshots() == []


@pytest.mark.parametrize("crash_at", range(4))
def test_crash_between_puts_leaves_no_snapshot_and_next_run_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crash_at: int
) -> None:
    class Crashed(BaseException):
        pass

    monkeypatch.setattr("quiesce_core.snapshot.containers.PACK_BYTES", 3000)
    repository = open_repository(tmp_path, create=True)
    real = repository.objects.put_if_absent
    done = []

    def put_new(name: str, data: bytes) -> bool:
        if name.startswith(("packs", "tables", "snapshots")):
            if len(done) == crash_at:
                raise Crashed
            done.append(name)
        return real(name, data)

    with monkeypatch.context() as patch:
        patch.setattr(repository.objects, "put_if_absent", put_new)
        with pytest.raises(Crashed):
            take_snapshot(build_sample_store(), repository, "s1")
    assert repository.list_snapshots() == []
    manifest, counts = take_snapshot(build_sample_store(), repository, "s1")
    assert counts.pages_matched >= crash_at
    assert verify_snapshot(repository, "s1") == manifest
    assert manifest.content_id == take_snapshot(build_sample_store(), tmp_path / "other", "s1")[0].content_id


def test_progress_callback_can_abort_snapshot(tmp_path: Path) -> None:
    class Enough(Exception):
        pass

    def progress(counts: SnapshotCounts) -> None:
        if counts.pages_done == 5:
            raise Enough

    store = build_sample_store()
    repository = open_repository(tmp_path, create=True)
    at = ManifestPosition(store.term, store.index, 0, 1)
    maker = SnapshotBuilder(
        store, repository, find_reusable_content(repository, "c1", at, [], print), Throttle(0), progress
    )
    with pytest.raises(Enough):
        maker.run(SnapshotRequest("s1", "c1", 2, at), started_ms=0)
    assert len(store.pages_read) <= 5


def test_throttle_keeps_average_rate() -> None:
    now = [0.0]
    slept = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        now[0] += seconds

    limit = Throttle(1000, clock=lambda: now[0], sleep=sleep)
    for _ in range(100):
        limit.consume(100)
    assert now[0] == pytest.approx(10.0)
    now[0] += 60  # a pause does not pay for a long burst
    slept.clear()
    for _ in range(10):
        limit.consume(100)
    assert sum(slept) >= 0.7
    Throttle(0, clock=lambda: now[0], sleep=sleep).consume(10**12)


def test_every_new_segment_is_throttled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    taken: list[int] = []
    monkeypatch.setattr(snapshot_module.Throttle, "consume", lambda self, size: taken.append(size))
    manifest, _ = take_snapshot(build_sample_store(), tmp_path, "s1")
    assert sum(taken) == manifest.totals.bytes_raw == manifest.totals.bytes_read


def test_page_with_different_stamp_is_read_at_any_log_position(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    other = build_sample_store()
    other.stamps[1, 3, 0] -= 1
    other.records[1, 3, 0] = (2, 1, b"another history")
    manifest, counts = take_snapshot(other, tmp_path, "s2")
    assert other.pages_read == [(1, 3, 0)]
    assert counts.pages_uploaded == 1
    assert verify_snapshot(open_repository(tmp_path), "s2") == manifest


@pytest.mark.extended
@settings(max_examples=examples(100), deadline=None)
@given(st.lists(RECORD_CHANGES, min_size=1, max_size=3), st.sampled_from([(), ("world",), ("atlas", "world")]))
def test_verified_content_id_equals_snapshot_content_id(
    rounds: list[list[tuple[int, int, int, bytes | None]]], names: tuple[str, ...]
) -> None:
    with tempfile.TemporaryDirectory() as directory:
        repository = open_repository(Path(directory) / "r", create=True)
        store = build_sample_store(pages=2, per_page=3)
        for number, round_ in enumerate(rounds):
            for database, cluster, position, body in round_:
                store.put(database, cluster, position, body)
            manifest, _ = take_snapshot(store, repository, f"s{number}", databases=names)
            assert manifest.content_id == compute_verified_content_id(store, names)


def test_verification_refuses_wrong_log_position_and_unknown_database() -> None:
    with pytest.raises(DamagedStore, match="but should be at"):
        compute_verified_content_id(build_sample_store(), index=3)
    with pytest.raises(UnknownDatabase):
        compute_verified_content_id(build_sample_store(), ("moon",))
