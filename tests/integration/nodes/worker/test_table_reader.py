"""The table reader returns what RocksDB returns, or leaves the page to RocksDB. Nothing has to trust it."""

import itertools
import tempfile
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.waiting import until
from quiesce.errors import DamagedStore
from quiesce_core._native import next_segment
from quiesce_core.base.throttle import Throttle
from quiesce_core.repository import Repository, open_repository
from quiesce_core.snapshot.manifest import Manifest, ManifestPosition
from quiesce_core.snapshot.pages import SEGMENT_BYTES
from quiesce_node.offline.restore import restore_node
from quiesce_node.store import CheckpointReader, keys
from quiesce_node.store.checkpoint import PendingCheckpoint
from quiesce_node.store.engine import PAGES, RECORDS, Engine, KeyRange, open_table_writer
from quiesce_node.store.rocksdb_files import list_wal_files
from quiesce_node.store.table_reader import TableReader
from quiesce_node.worker.reuse import find_reusable_content
from quiesce_node.worker.snapshot import SnapshotBuilder, SnapshotRequest
from tests.support.nodes.snapshots import build_sample_store, make_checkpoint, take_snapshot
from tests.support.sampling import examples

DATABASE = 1
CLUSTERS = (3, 4, 5)
PAGE_COUNT = 3
# So small that compactions split the records into many tables.
WORKSPACE_BYTES = 4 << 20


class GeneratedStore:
    """An engine, and the random steps that change it. `unusual_clusters` are those that may need RocksDB."""

    def __init__(self, directory: Path, random: Random) -> None:
        self.engine = Engine(directory, workspace_bytes=WORKSPACE_BYTES)
        self.unusual_clusters: set[int] = set()
        self.views: list[object] = []
        self._random = random

    def _draw_records(self, cluster: int) -> dict[bytes, bytes]:
        random = self._random
        positions = random.sample(range(PAGE_COUNT << keys.PAGE_SHIFT), random.choice([1, 30, 1500]))
        # Random bodies are stored without compression, and repeated ones with it.
        size, copies = random.choice([(0, 1), (100, 1), (10, 20)])
        header = keys.RECORD_HEADER.pack(random.randrange(1 << 31), random.choice([1, 2]))
        return {
            keys.RECORD.pack(DATABASE, cluster, position): header + random.randbytes(size) * copies
            for position in sorted(positions)
        }

    def _commit(self, changes: dict) -> None:
        batch = self.engine.create_batch()
        # The keys of this other column family look like record keys.
        self.engine.add_changes(batch, {RECORDS: changes, PAGES: dict.fromkeys(changes, b"not a record")})
        self.engine.write(batch)

    def write(self, cluster: int) -> None:
        self._commit(self._draw_records(cluster))

    def delete(self, cluster: int) -> None:
        self._commit(dict.fromkeys(self._draw_records(cluster)))

    def write_large_record(self, cluster: int) -> None:
        size = self._random.choice([70_000, 70_000, SEGMENT_BYTES])
        key, value = self._draw_records(cluster).popitem()
        self._commit({key: value + bytes(size)})
        if size == SEGMENT_BYTES:
            # The record's block may also contain the first or last keys of the other record clusters.
            self.unusual_clusters.update(CLUSTERS)

    def drop_class(self, cluster: int) -> None:
        batch = self.engine.create_batch()
        self.engine.delete_range(batch, RECORDS, *keys.get_cluster_range(DATABASE, cluster))
        self.engine.write(batch)
        self.unusual_clusters.add(cluster)

    def ingest_table(self, cluster: int) -> None:
        # As in a restore, nothing is unflushed and no view is open.
        self.views.clear()
        self.engine.flush()
        path = self.engine.directory.with_name("ingested.sst")
        with open_table_writer(path) as add_entries:
            add_entries(self._draw_records(cluster).items())
        self.engine.ingest_tables(RECORDS, [path])

    def open_view(self, _cluster: int) -> None:
        """Make later tables keep several versions of a record."""
        self.views.append(self.engine.create_snapshots())

    def flush(self, _cluster: int) -> None:
        self.engine.flush()

    def compact(self, cluster: int) -> None:
        self.engine.compact_range(KeyRange(RECORDS, *keys.get_cluster_range(DATABASE, cluster)))


STEPS = ["write"] * 4 + ["delete", "write_large_record", "drop_class", "ingest_table", "open_view", "flush", "compact"]


def read_with_rocksdb(engine: Engine, cluster: int, page: int) -> list[tuple[bytes, int]]:
    begin, end = keys.get_page_range(DATABASE, cluster, page)
    rows = engine.open_iterator(RECORDS, end)
    rows.seek(begin)
    return list(iter(lambda: next_segment(rows, end, SEGMENT_BYTES), None))


@pytest.mark.extended
@settings(max_examples=examples(200))
@given(st.lists(st.tuples(st.sampled_from(STEPS), st.sampled_from(CLUSTERS)), min_size=10, max_size=30), st.integers())
def test_pages_equal_those_of_rocksdb(steps: list[tuple[str, int]], seed: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        store = GeneratedStore(Path(directory, "store"), Random(seed))
        checkpoint = Path(directory, "checkpoint")
        with closing(store.engine):
            for step, cluster in steps:
                getattr(store, step)(cluster)
            PendingCheckpoint(store.engine.directory, checkpoint).complete()
            # The checkpoint shares the write-ahead log, but must not see this.
            store.write(CLUSTERS[0])
            store.views.clear()

        with closing(Engine(checkpoint, read_only=True, strict_wal=True)) as engine:
            files = {path: path.read_bytes() for path in checkpoint.iterdir()}
            reader = TableReader(engine)
            for cluster, page in itertools.product(CLUSTERS, range(PAGE_COUNT + 1)):
                segments = reader.read_page(DATABASE, cluster, page)
                if segments is not None or cluster not in store.unusual_clusters:
                    is_equal = segments == read_with_rocksdb(engine, cluster, page)
                    assert is_equal, (cluster, page, segments is None)
            assert files == {path: path.read_bytes() for path in checkpoint.iterdir()}


def test_logs_with_only_flushed_records_are_skipped(tmp_path: Path) -> None:
    """After a bulk load, these logs once exceeded the reader's memory limit, so it left all pages to RocksDB."""
    checkpoint = tmp_path / "checkpoint"
    with closing(Engine(tmp_path / "store")) as engine:
        # RocksDB flushes the records by itself, but keeps the logs for the other column families.
        for position in range(300):
            batch = engine.create_batch()
            value = keys.RECORD_HEADER.pack(1, 1) + bytes(100_000)
            engine.add_changes(batch, {RECORDS: {keys.RECORD.pack(DATABASE, 3, position << keys.PAGE_SHIFT): value}})
            engine.write(batch)
        until(lambda: engine.list_tables(RECORDS))
        PendingCheckpoint(engine.directory, checkpoint).complete()

    with closing(Engine(checkpoint, read_only=True, strict_wal=True)) as engine:
        list_wal_files(checkpoint)[0].write_bytes(b"reading this would fail")
        reader = TableReader(engine)
        assert all(reader.read_page(DATABASE, 3, page) == read_with_rocksdb(engine, 3, page) for page in range(300))


def back_up(checkpoint: Path, repository: Repository) -> Manifest:
    position = ManifestPosition(3, 1000, 5, 7)
    reusable = find_reusable_content(repository, "c1", position, ["world"], print, frozenset())
    with CheckpointReader(checkpoint) as source:
        builder = SnapshotBuilder(source, repository, reusable, Throttle(0), print, 2, source.open_table_reader())
        return builder.run(SnapshotRequest("s1", "c1", 1, position), started_ms=1)


def test_damaged_block_is_left_to_rocksdb_which_reports_it(tmp_path: Path) -> None:
    checkpoint = make_checkpoint(tmp_path, 3_000)
    table = max(checkpoint.glob("*.sst"), key=lambda path: path.stat().st_size)
    content = table.read_bytes()
    # Only the checksum reveals this change of a literal, which is in a block of the second page.
    offset = content.index(b"text", len(content) // 2)
    table.write_bytes(content[:offset] + b"n" + content[offset + 1 :])
    with CheckpointReader(checkpoint) as source:
        reader = source.open_table_reader()
        assert [reader.read_page(4, 3, page) is None for page in range(3)] == [False, True, False]
    with pytest.raises(DamagedStore):
        back_up(checkpoint, open_repository(tmp_path / "repository", create=True))


def test_wrong_reader_spoils_no_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = make_checkpoint(tmp_path, 3_000)
    expected = back_up(checkpoint, open_repository(tmp_path / "first", create=True))
    monkeypatch.setattr(TableReader, "read_page", lambda *_: [])
    manifest = back_up(checkpoint, open_repository(tmp_path / "second", create=True))
    assert manifest.content_id == expected.content_id
    assert (bool(expected.reread_reason), bool(manifest.reread_reason)) == (False, True)


def test_wrong_reader_prevents_no_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest, _ = take_snapshot(build_sample_store(), tmp_path / "repository", "s1")
    monkeypatch.setattr(TableReader, "read_page", lambda *_: [])
    report = restore_node(tmp_path / "node", tmp_path / "repository", "s1", 1, "new", {1: "127.0.0.1:1"})
    assert report.records == manifest.totals.records
