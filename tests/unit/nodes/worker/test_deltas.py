"""What the worker stores as a delta, and what that costs. The tests of repositories run over snapshots with deltas."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from nodes.worker import deltas
from nodes.worker import snapshot as snapshot_module
from quiesce.errors import RepositoryUnusable
from quiesce_core.repository import DirectoryStore, markers, open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import PAGE_POSITIONS
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.contents import read_live_records, read_snapshot_records
from tests.support.repository.stores import WatchedStore
from tests.support.repository.verification import verify_snapshot

PAGES = 16


def build_store(records_per_page: int, record_bytes: int, pages: int = PAGES) -> MemoryStore:
    """Return a store whose records cannot be compressed."""
    store, random = build_sample_store(pages=0), Random(1)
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
    assert (first.format, second.format, second.totals.delta_pages) == (1, 2, 1)
    assert second.totals.bytes_uploaded < 0.012 * first.totals.bytes_uploaded
    assert 4_000_000 < second.totals.bytes_downloaded < first.totals.bytes_uploaded
    assert_restorable(tmp_path, second, store)


def test_deltas_have_no_chains_and_pages_get_new_bases_in_turn(tmp_path: Path) -> None:
    store, manifests = build_store(50, 200), []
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
    store = build_store(1, 200)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert (second.format, second.totals.delta_pages) == (1, 0)


@pytest.mark.parametrize("batch_bytes", [5_000, deltas.BATCH_BYTES])
def test_bases_are_fetched_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, batch_bytes: int) -> None:
    monkeypatch.setattr(deltas, "BATCH_BYTES", batch_bytes)
    store, objects = build_store(10, 200), WatchedStore(tmp_path)
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    second, _ = take_snapshot(store, open_repository(tmp_path, wrap_store=lambda _: objects), "s2")
    assert second.totals.delta_pages == PAGES
    assert sum(length > 0 for length in objects.requests) == (6 if batch_bytes == 5_000 else 1)
    assert second.totals.bytes_downloaded == sum(objects.requests)


def test_segments_wait_for_their_bases_in_bounded_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_module, "MAX_PENDING_BYTES", 10_000)
    store, objects, pages_ahead = build_store(10, 200), WatchedStore(tmp_path), []
    take_snapshot(store, tmp_path, "s1")
    change_each_page(store, 0)
    store.pages_read.clear()
    objects.before_request = lambda: pages_ahead.append(len(store.pages_read))
    second, _ = take_snapshot(store, open_repository(tmp_path, wrap_store=lambda _: objects), "s2")
    assert pages_ahead[0] == 5
    assert_restorable(tmp_path, second, store)


@pytest.mark.parametrize("key", ["", generate_key()], ids=["plain", "encrypted"])
@pytest.mark.parametrize("changed_pages", [1, PAGES])
def test_new_snapshot_needs_nothing_of_a_pack_with_a_damaged_base(tmp_path: Path, key: str, changed_pages: int) -> None:
    create_repository(str(tmp_path), {"cluster": key} if key else {}, 1)
    store, repository, warnings = build_store(10, 200), open_repository(tmp_path, key=key), list[str]()
    [pack] = take_snapshot(store, repository, "s1")[0].packs
    change_each_page(store, 0)
    take_snapshot(store, repository, "s2")
    path = tmp_path / repository.objects.to_stored_name(storage.format_pack_name(pack.digest))
    data = path.read_bytes()
    # This destroys the bases of the first three pages.
    path.write_bytes(data[:1_000] + bytes(5_000) + data[6_000:])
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


def test_worker_records_each_damage_once_and_removes_no_note(tmp_path: Path) -> None:
    """A node may lack the right to delete notes."""
    objects, store = DirectoryStore(tmp_path), build_store(10, 200, pages=1)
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
    store.put(1, 3, 0, store.records[1, 3, 0][2], version=2)
    second, _ = take_snapshot(store, tmp_path, "s2")
    assert take_snapshot(store, tmp_path, "s3")[0].table == second.table


def test_new_pack_may_equal_the_pack_of_a_base(tmp_path: Path) -> None:
    store, body = build_store(0, 0), Random(1).randbytes(400)
    for number, (position, version) in enumerate([(None, 0), (0, 1), (0, 2), (PAGE_POSITIONS, 1)]):
        if position is not None:
            store.put(1, 3, position, body, version=version)
        manifest, _ = take_snapshot(store, tmp_path, f"s{number}")
    assert (len(manifest.packs), manifest.totals.delta_pages, manifest.totals.bytes_uploaded) == (3, 1, 0)
    assert_restorable(tmp_path, manifest, store)
