"""The reader of recovery points: what it returns, and how many requests and bytes it needs.

points.py has the helpers that give a test a real repository with a snapshot of given documents.
"""

import copy
import json
import os
import shutil
import threading
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.waiting import until
from quiesce.errors import DamagedObject, RepositoryUnusable, UnknownDatabase
from quiesce_core.repository import open_repository
from quiesce_core.repository.keys.keys import create_repository, generate_key
from quiesce_core.repository.snapshots import pack_reads, recovery_point
from quiesce_core.repository.snapshots.recovery_point import RecoveryPoint, SnapshotDatabase
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import Manifest
from quiesce_core.snapshot.pages import PAGE_POSITIONS, SegmentRow
from tests.support.nodes.snapshots import MemoryStore, build_sample_store, take_snapshot
from tests.support.repository.points import build_point
from tests.support.repository.stores import WatchedStore
from tests.support.repository.timeouts import set_store_timeouts
from tests.support.repository.verification import verify_snapshot

KEY = generate_key()
BACKUPS = 6
PAGES = 120
PAGE_BYTES = 10_000


def test_database_has_its_definition_pages_and_records(tmp_path: Path) -> None:
    orders = [{"n": number} for number in range(2100)]
    point = build_point(tmp_path, {"shop": {"Order": orders, "Item": [{"n": -1}]}, "empty": {}})
    shop = point.open_database("shop")
    assert shop.definition.id == 1
    assert shop.definition.allocation.next_cluster == 8
    assert [(cluster.records, cluster.next_position) for cluster in shop.definition.clusters[6:]] == [
        (2100, 2100),
        (1, 1),
    ]
    pages = shop.list_pages()
    assert [(page.cluster, page.page, page.records) for page in pages] == [
        (6, 0, 1024),
        (6, 1, 1024),
        (6, 2, 52),
        (7, 0, 1),
    ]
    numbers = [json.loads(record.body)["n"] for records in shop.read_pages(pages[:1:-1]) for record in records]
    assert numbers == [-1, *range(2048, 2100)]
    records = shop.get_records([(7, 0), (6, 2100), (6, 1024), (9, 0), (-1, 0), (6, -2), (6, 1 << 64), (6, 5)])
    assert [json.loads(record.body)["n"] for record in records] == [-1, 1024, 5]
    assert not point.open_database("empty").list_pages()
    with pytest.raises(UnknownDatabase):
        point.open_database("other")


class AgedSnapshot(NamedTuple):
    """An encrypted snapshot whose pages lie interleaved in many packs, and its source."""

    root: Path
    store: MemoryStore
    manifest: Manifest

    def open(self) -> tuple[RecoveryPoint, WatchedStore]:
        objects = WatchedStore(self.root)
        return RecoveryPoint(open_repository(self.root, key=KEY, store=objects), self.manifest), objects


@pytest.fixture(scope="module")
def aged(tmp_path_factory: pytest.TempPathFactory) -> AgedSnapshot:
    root = tmp_path_factory.mktemp("aged")
    store = build_sample_store(pages=0)
    random = Random(1)
    create_repository(str(root), {"cluster": KEY}, 1)
    for number in range(BACKUPS):
        for page in random.sample(range(PAGES), PAGES // 5) if number else range(PAGES):
            store.put(1, 3, page * PAGE_POSITIONS, random.randbytes(PAGE_BYTES))
        manifest, _ = take_snapshot(store, open_repository(root, key=KEY), f"s{number}")
    return AgedSnapshot(root, store, manifest)


def read_bodies(database: SnapshotDatabase) -> list[bytes]:
    return [record.body for records in database.read_pages(database.list_pages()) for record in records]


def test_request_count_scales_with_packs_not_pages(aged: AgedSnapshot) -> None:
    point, objects = aged.open()
    assert len(point.table.packs) == BACKUPS
    assert read_bodies(point.open_database("world")) == [body for _, (*_, body) in sorted(aged.store.records.items())]
    # Two windows, the headers, and the definition.
    assert len(objects.requests) <= 3 * BACKUPS + 2 < PAGES / 3


def test_request_count_for_deltas_scales_with_packs(aged: AgedSnapshot, tmp_path: Path) -> None:
    root = shutil.copytree(aged.root, tmp_path / "copy")
    store = copy.deepcopy(aged.store)
    for page in range(PAGES):
        store.put(1, 3, page * PAGE_POSITIONS + 1, b"%d" % page)
    manifest, _ = take_snapshot(store, open_repository(root, key=KEY), "s9")
    point, objects = AgedSnapshot(root, store, manifest).open()
    assert manifest.totals.delta_pages == PAGES
    assert read_bodies(point.open_database("world")) == [body for _, (*_, body) in sorted(store.records.items())]
    assert len(objects.requests) <= 3 * (BACKUPS + 1) + 2


def test_requests_run_in_parallel(aged: AgedSnapshot) -> None:
    point, objects = aged.open()
    database = point.open_database("world")
    threads = set()
    enough = threading.Event()

    def wait_for_other_requests() -> None:
        threads.add(threading.get_ident())
        if len(threads) >= BACKUPS:
            enough.set()
        assert enough.wait(60)

    objects.before_request = wait_for_other_requests
    assert len(read_bodies(database)) == PAGES
    assert len(threads) <= pack_reads.PARALLEL_REQUESTS


def test_reader_is_one_window_ahead_and_no_more(aged: AgedSnapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    window_pages = 5
    for name in ("FIRST_WINDOW_BYTES", "MAX_WINDOW_BYTES"):
        monkeypatch.setattr(pack_reads, name, int((window_pages + 0.9) * PAGE_BYTES))
    monkeypatch.setattr(pack_reads, "MAX_GAP_BYTES", 0)
    point, _ = aged.open()
    rows = point.list_rows("world")[1:]
    planned = []
    segments = point.read_segments(planned.append(row) or row for row in rows)
    for used, _ in enumerate(segments):
        assert len(planned) <= used + 2 * window_pages + 1
        if not used:
            ahead_bytes = sum(row.stored_length for row in rows[: 2 * window_pages])
            until(lambda: point.bytes_read == ahead_bytes, 60, "the next window is fetched")  # noqa: B023


def test_record_lookup_needs_one_request_and_is_then_cached(
    aged: AgedSnapshot, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery_point, "CACHE_BYTES", int(2.5 * PAGE_BYTES))
    point, objects = aged.open()
    database = point.open_database("world")
    # Learn the headers of the packs.
    read_bodies(database)
    for page, requests in ((50, 1), (50, 0), (51, 1), (50, 0), (52, 1), (50, 0), (51, 1), (PAGES, 0)):
        objects.requests.clear()
        records = database.get_records([(3, page * PAGE_POSITIONS), (3, page * PAGE_POSITIONS + 1)])
        assert len(records) == (page < PAGES)
        assert len(objects.requests) == requests
        assert sum(objects.requests) < 140_000


def test_unresponsive_storage_times_out(aged: AgedSnapshot, monkeypatch: pytest.MonkeyPatch) -> None:
    set_store_timeouts(monkeypatch, hang_s=0.05, min_bytes_per_s=1e12)
    (point, objects), ended = aged.open(), threading.Event()
    objects.before_request = ended.wait
    with pytest.raises(RepositoryUnusable, match="has not responded"):
        point.open_database("world")
    ended.set()


def test_abandoned_read_leaves_no_thread(aged: AgedSnapshot) -> None:
    database = aged.open()[0].open_database("world")
    # The traceback of an earlier test may keep its read alive until the next garbage collection.
    earlier_threads = set(threading.enumerate())
    next(database.read_pages(database.list_pages()))
    until(lambda: set(threading.enumerate()) <= earlier_threads, 60, "the threads end")


def test_damage_between_two_segments_stops_only_the_verification(aged: AgedSnapshot, tmp_path: Path) -> None:
    aged = aged._replace(root=shutil.copytree(aged.root, tmp_path / "copy"))
    point, _ = aged.open()
    first_pack = max(aged.manifest.packs, key=lambda pack: pack.size).digest
    rows = [row for row in point.table.rows if point.table.packs[row.pack].hex() == first_pack]
    # The fifth chunk of the encryption is in a gap that a request would span.
    start = 4 << 16
    end = 5 << 16
    rows = [row for row in rows if not start - row.stored_length < row.offset < end]
    assert any(read.start < start < read.end for read in pack_reads.plan_reads(rows))
    stored_name = point.repository.objects.to_stored_name(storage.format_pack_name(first_pack))
    with (aged.root / stored_name).open("r+b") as file:
        os.pwrite(file.fileno(), bytes(100), start + 1000)
    assert [segment.row for segment in point.read_segments(rows)] == rows
    with pytest.raises(DamagedObject, match="packs/"):
        verify_snapshot(point.repository, aged.manifest.snapshot_id)


def test_page_with_several_segments_is_one_page(tmp_path: Path) -> None:
    store = build_sample_store(pages=0)
    for position in range(3):
        store.put(1, 3, position, bytes((position,)) * (3 << 20))
    pages = []
    for snapshot_id in ("s1", "s2"):
        manifest, _ = take_snapshot(store, tmp_path, snapshot_id)
        database = RecoveryPoint(open_repository(tmp_path), manifest).open_database("world")
        pages += database.list_pages()
        store.put(1, 3, 2, bytes(3 << 20))
    assert [page.records for page in pages] == [3, 3]
    assert pages[0].digest != pages[1].digest
    assert [len(records) for records in database.read_pages(database.list_pages())] == [1, 1, 1]
    assert [record.body[0] for record in database.get_records([(3, 1), (3, 2), (3, 1)])] == [1, 0, 1]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 40), st.integers(1, 9)), min_size=1))
def test_plan_has_each_row_once_in_a_bounded_request(places: list[tuple[int, int, int]]) -> None:
    unit = pack_reads.MAX_GAP_BYTES
    window = [SegmentRow(0, 0, 0, 0, b"", 0, 1, pack, start * unit, size * unit, 0) for pack, start, size in places]
    reads = pack_reads.plan_reads(window)
    assert sorted(entry for read in reads for entry in read.frames.items()) == list(enumerate(window))
    for read in reads:
        rows = read.frames.values()
        assert all(row.pack == read.pack and read.start <= row.offset <= read.end - row.stored_length for row in rows)
        assert read.end - read.start <= min(pack_reads.MAX_REQUEST_BYTES, 2 * sum(row.stored_length for row in rows))
