"""What the worker stores as a delta, and what that costs. The tests of repositories run over snapshots with deltas."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.reference_segments import encode_page
from quiesce.errors import QuiesceError, RepositoryUnusable
from quiesce_core.repository import DirectoryStore, markers, open_repository
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.maintenance.damage import scrub_repository
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.containers import (
    MalformedObject,
    compress_delta,
    compress_signature,
    compute_digest,
    decompress,
    decompress_signature,
    unpack_segment,
    zstd,
)
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import PAGE_POSITIONS
from quiesce_node.worker import deltas
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.contents import read_live_records, read_snapshot_records
from tests.support.repository.stores import WatchedStore
from tests.support.repository.verification import verify_snapshot

PAGES = 16


def build_store(records_per_page: int, record_bytes: int, pages: int = PAGES) -> MemoryStore:
    """Return a store whose records cannot be compressed."""
    store = build_sample_store(pages=0)
    random = Random(1)
    for page in range(pages):
        for number in range(records_per_page):
            store.put(1, 3, page * PAGE_POSITIONS + number, random.randbytes(record_bytes))
    return store


def change_each_page(store: MemoryStore, number: int, record_bytes: int = 200, pages: int = PAGES) -> None:
    for page in range(pages):
        store.put(1, 3, page * PAGE_POSITIONS + number, Random(store.index).randbytes(record_bytes), version=2)


def assert_restorable(root: Path, manifest: Manifest, store: MemoryStore, key: str = "") -> None:
    repository = open_repository(root, key=key)
    verify_snapshot(repository, manifest.snapshot_id)
    assert read_snapshot_records(repository, manifest.snapshot_id) == read_live_records(store)


def test_upload_follows_the_changes_in_a_segment_of_4_mb(tmp_path: Path) -> None:
    store = build_store(1_000, 4_000, pages=1)
    first, _ = take_snapshot(store, tmp_path, "s1")
    for position in range(5, 1_000, 100):
        store.put(1, 3, position, Random(position).randbytes(3_900), version=2)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert (first.format, second.format, second.totals.delta_pages) == (1, 3, 1)
    # Ten of the 1,000 records changed, so the upload should be about 1% of the first.
    assert second.totals.bytes_uploaded < 0.012 * first.totals.bytes_uploaded
    assert_restorable(tmp_path, second, store)


@pytest.mark.extended
def test_deltas_have_no_chains_and_pages_get_new_bases_in_turn(tmp_path: Path) -> None:
    store = build_store(50, 200)
    manifests = []
    for number in range(21):
        manifests.append(take_snapshot(store, tmp_path, f"s{number:02}")[0])
        change_each_page(store, number)
    first, *later = (manifest.totals for manifest in manifests)
    # 2 % of the records change each time. Without new bases, the mean would be above 22 %.
    assert sum(totals.bytes_uploaded for totals in later) < 0.22 * len(later) * first.bytes_uploaded
    assert min(totals.delta_pages for totals in later) >= PAGES / 2
    assert max(totals.bytes_stored for totals in later) < 1.25 * first.bytes_stored
    last, _ = take_snapshot(store, tmp_path, "s99")
    assert last.content_id == take_snapshot(store, tmp_path / "other", "s99")[0].content_id
    assert_restorable(tmp_path, last, store)


def test_page_that_has_changed_completely_is_stored_in_full(tmp_path: Path) -> None:
    store = build_store(2, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 1)
    change_each_page(store, 0)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert (second.format, second.totals.delta_pages) == (1, 0)


@pytest.mark.parametrize("changed_pages", [1, PAGES])
def test_download_is_one_request_with_a_few_bytes_per_record_of_the_changed_pages(
    tmp_path: Path, changed_pages: int
) -> None:
    store = build_store(PAGE_POSITIONS, 70)
    objects = WatchedStore(tmp_path)
    take_snapshot(store, tmp_path, "s0")
    for number in (1, 2):
        change_each_page(store, number, pages=changed_pages)
        objects.requests.clear()
        manifest, _ = take_snapshot(store, open_repository(tmp_path, store=objects), f"s{number}")
        assert manifest.totals.delta_pages == changed_pages
        assert list(filter(None, objects.requests)) == [manifest.totals.bytes_downloaded]
        assert manifest.totals.bytes_downloaded < 3.2 * PAGE_POSITIONS * changed_pages


def test_change_without_a_new_version_stops_all_deltas_of_the_backup(tmp_path: Path) -> None:
    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    store.put(1, 3, 9 * PAGE_POSITIONS + 5, bytes(200), version=1)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert second.reread_reason == "a record in page 9 of record cluster 3 changed without a new version"
    assert second.totals.delta_pages == 0
    assert_restorable(tmp_path, second, store)
    change_each_page(store, 1)
    assert take_snapshot(store, tmp_path, "s3")[0].totals.delta_pages == PAGES


def test_wrongly_encoded_delta_fails_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = build_store(10, 200, pages=1)
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 3, 0, b"right")
    monkeypatch.setattr(
        deltas, "compress_delta", lambda raw, *base: compress_delta(raw.replace(b"right", b"wrong"), *base)
    )
    with pytest.raises(QuiesceError, match="it does not decode to the original data"):
        take_snapshot(store, tmp_path, "s2")


def test_snapshot_of_another_cluster_is_no_base_for_deltas(tmp_path: Path) -> None:
    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    assert take_snapshot(store, tmp_path, "s2", cluster_id="c2")[0].totals.delta_pages == 0


def test_records_may_move_between_the_segments_of_a_page(tmp_path: Path) -> None:
    store = build_store(60, 100_000, pages=1)
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 3, 0, None)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert second.totals.bytes_uploaded < 110_000
    assert_restorable(tmp_path, second, store)


VERSIONS = st.dictionaries(st.sampled_from([0, 1, 2, 500, 1_023]), st.sampled_from([0, 1, 2**31 - 1]), min_size=1)


def build_segment(versions: dict[int, int]) -> bytes:
    records = ((position, version, 1, b"%d" % version) for position, version in sorted(versions.items()))
    [(raw, _)] = encode_page(0, records)
    return raw


@given(VERSIONS.map(build_segment), VERSIONS.map(build_segment), st.integers(0), st.binary(max_size=3))
def test_delta_gives_its_segment_or_is_refused(base: bytes, raw: bytes, offset: int, noise: bytes) -> None:
    digest = compute_digest(base)
    frame = compress_delta(raw, decompress_signature(compress_signature(base, digest)), digest)
    assert frame is not None
    assert decompress(frame, len(raw), base) == raw
    # The first four bytes are the delta's magic number.
    delta = zstd.decompress(frame[4:])
    offset = -offset % len(delta)
    damaged = frame[:4] + zstd.compress(delta[:offset] + noise + delta[offset + 1 :])
    with suppress(MalformedObject):
        assert unpack_segment(damaged, len(raw), compute_digest(raw), base) == raw


def test_delta_of_format_2_is_still_read() -> None:
    base = Random(1).randbytes(500)
    frame = zstd.compress(base + b"more", zstd_dict=zstd.ZstdDict(base, is_raw=True).as_prefix)
    assert decompress(frame, 504, base) == base + b"more"


def test_backup_stores_pages_in_full_after_the_scrub_has_found_a_damaged_base(tmp_path: Path) -> None:
    store = build_store(10, 200)
    [pack] = take_snapshot(store, tmp_path, "s1")[0].packs
    path = tmp_path / storage.format_pack_name(pack.digest)
    data = path.read_bytes()
    path.write_bytes(data[:1_000] + bytes(5_000) + data[6_000:])
    change_each_page(store, 0)
    assert take_snapshot(store, tmp_path, "s2")[0].totals.delta_pages == PAGES
    assert scrub_repository(compute_window(open_repository(tmp_path)), 0, 1_000, 1_000)
    assert {*compute_window(open_repository(tmp_path)).damaged_ids} == {"s1", "s2"}
    third, _ = take_snapshot(store, tmp_path, "s3")
    assert third.totals.delta_pages == 0
    assert_restorable(tmp_path, third, store)


def test_full_segments_of_a_dead_worker_keep_their_signatures(tmp_path: Path) -> None:
    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1", publish=False)
    assert take_snapshot(store, tmp_path, "s1")[0].totals.pages_uploaded == 0
    change_each_page(store, 0)
    assert take_snapshot(store, tmp_path, "s2")[0].totals.delta_pages == PAGES


@pytest.mark.parametrize("key", ["", generate_key()], ids=["plain", "encrypted"])
@pytest.mark.parametrize("changed_pages", [1, PAGES])
def test_new_snapshot_needs_nothing_of_a_pack_with_a_damaged_signature(
    tmp_path: Path, key: str, changed_pages: int
) -> None:
    create_repository(str(tmp_path), {"cluster": key} if key else {}, 1)
    store = build_store(10, 200)
    repository = open_repository(tmp_path, key=key)
    warnings = list[str]()
    [pack] = take_snapshot(store, repository, "s1")[0].packs
    change_each_page(store, 0)
    take_snapshot(store, repository, "s2")
    path = tmp_path / repository.objects.to_stored_name(storage.format_pack_name(pack.digest))
    data = path.read_bytes()
    # This destroys the signatures and the index.
    path.write_bytes(data[:-4_000] + bytes(4_000))
    change_each_page(store, 1, pages=changed_pages)
    third, counts = take_snapshot(store, repository, "s3", warnings=warnings)
    assert pack not in third.packs
    assert [path.name in warning for warning in warnings] == [True]
    assert markers.read_damaged_objects(repository.objects) == {storage.format_pack_name(pack.digest)}
    assert (counts.pages_done, third.totals.records, third.reread_reason) == (
        counts.pages_total,
        len(store.records),
        "",
    )
    assert_restorable(tmp_path, third, store, key)


@pytest.mark.parametrize("lost", ["base", "delta"])
def test_unchanged_page_is_stored_again_if_one_of_its_packs_is_missing(tmp_path: Path, lost: str) -> None:
    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    table = open_repository(tmp_path).read_table(take_snapshot(store, tmp_path, "s2")[0])
    frame = table.rows[-1].frames[lost == "delta"]
    (tmp_path / (name := storage.format_pack_name(table.packs[frame.pack].hex()))).unlink()
    third, _ = take_snapshot(store, tmp_path, "s3")
    # The deltas were stored again under the same name. That has repaired the older snapshot.
    assert markers.read_damaged_objects(DirectoryStore(tmp_path)) == ({name} if lost == "base" else set())
    assert third.totals.delta_pages == (PAGES if lost == "delta" else 0)
    assert_restorable(tmp_path, third, store)


def test_worker_records_damage_once_and_removes_no_marker(tmp_path: Path) -> None:
    """A node may not have permission to delete markers."""
    objects = DirectoryStore(tmp_path)
    store = build_store(10, 200, pages=1)
    [pack] = take_snapshot(store, tmp_path, "s1")[0].packs
    markers.add_damaged_objects(objects, {"other"}, 1)
    objects.delete(storage.format_pack_name(pack.digest))
    change_each_page(store, 0, pages=1)
    for snapshot_id in ("s2", "s3"):
        take_snapshot(store, tmp_path, snapshot_id, publish=False)
    assert len(list(objects.list_objects(storage.DAMAGED))) == 2


def test_failing_storage_fails_the_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> bytes:
        raise RepositoryUnusable(repository=tmp_path, detail="no route")

    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    monkeypatch.setattr(DirectoryStore, "get_range", refuse)
    with pytest.raises(RepositoryUnusable, match="no route"):
        take_snapshot(store, tmp_path, "s2")


def test_deltas_of_a_dead_worker_are_reused(tmp_path: Path) -> None:
    store = build_store(10, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    draft, _ = take_snapshot(store, tmp_path, "s2", publish=False)
    change_each_page(store, 1, pages=1)
    second, _ = take_snapshot(store, tmp_path, "s2", node_id=3)
    assert set(draft.packs) < set(second.packs)
    assert_restorable(tmp_path, second, store)


def test_pack_with_one_tiny_delta_is_not_sparse(tmp_path: Path) -> None:
    store = build_store(10, 200, pages=1)
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 3, 0, None)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert take_snapshot(store, tmp_path, "s3")[0].table == second.table


def test_new_pack_may_equal_the_pack_of_a_base(tmp_path: Path) -> None:
    store = build_store(0, 0)
    body = Random(1).randbytes(400)
    steps = [{}, {0: body, 1: b"old"}, {1: b"new"}, {PAGE_POSITIONS: body, PAGE_POSITIONS + 1: b"old"}]
    for number, changes in enumerate(steps):
        for position, changed_body in changes.items():
            store.put(1, 3, position, changed_body)
        manifest, _ = take_snapshot(store, tmp_path, f"s{number}")
    assert (len(manifest.packs), manifest.totals.delta_pages) == (3, 1)
    assert manifest.totals.bytes_uploaded == manifest.table.size
    assert_restorable(tmp_path, manifest, store)
