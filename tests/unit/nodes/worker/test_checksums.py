"""A snapshot must match the rolling checksums of its store, whatever is wrong with its base or with the stamps."""

import contextlib
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from quiesce.errors import DamagedObject
from quiesce_core.repository import Repository, open_repository
from quiesce_core.snapshot.manifest import Manifest, TableSummary
from quiesce_core.snapshot.pages import SegmentRow
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import CheckpointReader
from quiesce_node.worker.walk import TallyMismatch, compute_store_content_id
from tests.support.nodes.snapshots import (
    RECORD_CHANGES,
    MemoryStore,
    build_sample_store,
    compute_verified_content_id,
    make_checkpoint,
    take_snapshot,
)
from tests.support.repository.verification import verify_snapshot
from tests.support.sampling import examples


def true_content_id(store: MemoryStore) -> str:
    stamps = {(database, cluster, position // 1024): 1 for database, cluster, position in store.records}
    return compute_store_content_id(MemoryStore(store.definitions, store.records, stamps))


def publish_with_rows(repository: Repository, manifest: Manifest, rows: list[SegmentRow], checksum: str = "") -> None:
    """Publish a draft with other rows in its page table."""
    digest, size = repository.put_table(replace(repository.read_table(manifest), rows=rows), frozenset())
    table = TableSummary(digest, size, len(rows))
    repository.publish_manifest(replace(manifest, table=table, records_checksum=checksum))


@pytest.mark.extended
@settings(max_examples=examples(100), deadline=None)
@given(RECORD_CHANGES, RECORD_CHANGES, st.booleans())
def test_wrong_base_or_stamp_never_corrupts_snapshot(
    other_history: list[tuple[int, int, int, bytes | None]],
    own_history: list[tuple[int, int, int, bytes | None]],
    stamps_are_lost: bool,
) -> None:
    other = build_sample_store(pages=2, per_page=3)
    store = build_sample_store(pages=2, per_page=3)
    stamps = dict(store.stamps)
    for history, target in ((other_history, other), (own_history, store)):
        for change in history:
            target.put(*change)
    store.index += 100
    if stamps_are_lost:
        store.stamps = stamps
    with tempfile.TemporaryDirectory() as directory:
        repository = open_repository(Path(directory), create=True)
        take_snapshot(other, repository, "base")
        assert compute_verified_content_id(store) == true_content_id(store)
        assert take_snapshot(store, repository, "next")[0].content_id == true_content_id(store)


def test_a_second_pass_is_reported_and_uploads_nothing_twice(tmp_path: Path) -> None:
    store = build_sample_store()
    take_snapshot(store, tmp_path, "s1")
    store.put(1, 3, 0, b"stamped")
    store.records[1, 9, 7] = (2, 1, b"not stamped")
    manifest, counts = take_snapshot(store, tmp_path, "s2")
    assert "record cluster 9 of database `world` has the checksum" in manifest.reread_reason
    assert (manifest.base, counts.pages_reused, counts.pages_uploaded) == (None, 0, 1)
    assert counts.records == len(store.records)
    assert counts.pages_done == counts.pages_total
    following, counts = take_snapshot(store, tmp_path, "s3")
    assert (following.reread_reason, following.base, counts.pages_uploaded) == ("", "s2", 0)


def test_record_corrupted_on_disk_is_not_backed_up(tmp_path: Path) -> None:
    store = build_sample_store()
    store.hashed_records = dict(store.records)
    store.records[1, 9, 7] = (2, 1, b"damaged")
    with pytest.raises(TallyMismatch, match="record cluster 9 of database `world`"):
        take_snapshot(store, tmp_path, "s1")
    # `atlas` contains 2 record clusters of 4 pages, with 20 records per page.
    assert take_snapshot(store, tmp_path, "s2", databases=("atlas",))[0].totals.records == 160


@pytest.mark.extended
@settings(max_examples=examples(75), deadline=None)
@given(st.data(), RECORD_CHANGES, st.sampled_from([(1, 1, b"damaged"), (7, 1, b"{}"), None]), st.booleans())
def test_damaged_record_never_reaches_an_incremental_snapshot(
    data: st.DataObject,
    history: list[tuple[int, int, int, bytes | None]],
    damaged: tuple[int, int, bytes] | None,
    page_has_write: bool,
) -> None:
    """The snapshot takes the page from its base, or fails. This also holds if it stores the page as a delta."""
    store = build_sample_store(pages=2, per_page=20)
    with tempfile.TemporaryDirectory() as directory:
        repository = open_repository(Path(directory), create=True)
        take_snapshot(store, repository, "base")
        for change in history:
            store.put(*change)
        database, cluster, position = key = data.draw(st.sampled_from(sorted(store.records)))
        if page_has_write:
            store.put(database, cluster, position ^ 1, b"neighbour")
        right_content_id = true_content_id(store)
        store.hashed_records = dict(store.records)
        del store.records[key]
        store.records |= {key: damaged} if damaged else {}
        with pytest.raises(TallyMismatch):
            compute_verified_content_id(store)
        with contextlib.suppress(TallyMismatch):
            assert take_snapshot(store, repository, "next")[0].content_id == right_content_id
            assert not page_has_write
        # Another replica finds the packs of the failed one. It must not use the damaged page in them.
        store.records = store.hashed_records
        assert take_snapshot(store, repository, "other")[0].content_id == right_content_id
        verify_snapshot(repository, "other")


def test_pages_of_a_base_without_checksums_are_read_once(tmp_path: Path) -> None:
    repository = open_repository(tmp_path, create=True)
    wrong = build_sample_store()
    store = build_sample_store()
    wrong.records[1, 3, 7] = (9, 1, b"{}")
    old, _ = take_snapshot(wrong, repository, "s1", publish=False)
    publish_with_rows(repository, old, [replace(row, checksum=b"") for row in repository.read_table(old).rows])
    verify_snapshot(repository, "s1")
    manifest, counts = take_snapshot(store, repository, "s2")
    assert (manifest.content_id, manifest.reread_reason) == (true_content_id(store), "")
    assert (counts.pages_reused, counts.pages_uploaded) == (0, 1)
    assert take_snapshot(store, repository, "s3")[1].pages_reused == 16


@pytest.mark.parametrize("wrong", ["page", "manifest"])
def test_verify_and_restore_compute_the_checksums_again(tmp_path: Path, wrong: str) -> None:
    repository = open_repository(tmp_path / "repository", create=True)
    manifest, _ = take_snapshot(build_sample_store(), repository, "s1", publish=False)
    *rows, last = repository.read_table(manifest).rows
    if wrong == "page":
        publish_with_rows(repository, manifest, [*rows, replace(last, checksum=bytes(16))])
    else:
        publish_with_rows(repository, manifest, [*rows, last], checksum="0" * 64)
    with pytest.raises(DamagedObject, match="checksum"):
        verify_snapshot(repository, "s1")
    with pytest.raises(DamagedObject, match="checksum"):
        restore_node(tmp_path / "node", repository, "s1", 1, "c2", {1: "n:1"})


def test_pages_are_found_from_the_records(tmp_path: Path) -> None:
    # Two full pages and one more record, in record cluster 3 of database 4, at log index 1000.
    with CheckpointReader(make_checkpoint(tmp_path, 2_049)) as reader:
        assert (
            list(reader.iter_occupied_pages(4))
            == list(reader.iter_page_stamps(4))
            == [(3, page, 1000) for page in range(3)]
        )
        assert not list(reader.iter_occupied_pages(3))
