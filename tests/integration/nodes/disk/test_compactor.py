"""Dropped data frees its space, compactions stay within the free space, and a node starts on a full disk."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from dev.harness.waiting import until
from quiesce.limits import MEBIBYTE
from quiesce.records import create_blob
from quiesce.v1.databases_pb2 import DropDatabaseRequest, RecordCluster, SchemaChange
from quiesce.v1.node_pb2 import SpaceHolder
from quiesce_node.data_directory import DataDirectory
from quiesce_node.disk import ballast, compactor
from quiesce_node.disk.ballast import Ballast, free_space_for_start
from quiesce_node.disk.compactor import Compactor
from quiesce_node.disk.watermark import Watermark
from quiesce_node.store.compaction import estimate_compaction_bytes
from quiesce_node.store.engine import RECORDS, KeyRange, Table
from tests.support.nodes.changes import set_change_log, trim
from tests.support.nodes.entries import Replica, alter, command, new_database, scan_cluster, write

RESERVE = 100 * MEBIBYTE
DROP_DATABASE = command(drop_database=DropDatabaseRequest(name="junk"))
DROP_CLUSTER = alter(SchemaChange(drop_cluster="blobs"), database="junk")


class Node:
    """A store with 3 MiB in the database `junk`, between two small ones, and its compactor."""

    def __init__(self, directory: Path) -> None:
        self.data = DataDirectory(directory)
        self.replica = Replica(directory)
        self.free_bytes = 10 * RESERVE
        self.scans: dict[Any, float] = {}
        for name, count in (("first", 1), ("junk", 30), ("last", 1)):
            blobs = [create_blob(os.urandom(MEBIBYTE // 10), cluster=20) for _ in range(count)]
            change = SchemaChange(create_cluster=RecordCluster(id=20, name="blobs"))
            self.replica.apply_ok(new_database(name), alter(change, database=name), write(*blobs, database=name))
            self.replica.state.store.engine.flush()
        self.start()

    def start(self) -> None:
        self.store, self.watermark = self.replica.state.store, Watermark(lambda: self.free_bytes, RESERVE)
        self.compactor = Compactor(self.store, self.data, self.watermark, Ballast(self.data.ballast, 4096), self.scans)
        self.store.engine.set_compactions_paused(True)

    def set_free_bytes(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        self.watermark.measure_free_space()
        self.compactor.adjust_ballast()

    def has_junk(self) -> bool:
        """Run the compactor once. Return whether the files still contain the dropped data."""
        self.compactor.reclaim_space()
        return self._measure_files() > MEBIBYTE

    def check_junk_is_freed(self) -> None:
        """Run the compactor once, and wait for RocksDB, which deletes the obsolete files in a background thread."""
        self.compactor.reclaim_space()
        until(lambda: self._measure_files() <= MEBIBYTE, description="the dropped data is deleted")

    def _measure_files(self) -> int:
        total_bytes = 0
        for path in [*self.data.path.rglob("*.sst"), *self.data.store.rglob("*.log")]:
            with contextlib.suppress(FileNotFoundError):
                total_bytes += path.stat().st_size
        return total_bytes


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Node]:
    monkeypatch.setattr(compactor, "RECLAIM_INTERVAL_S", 0)
    node = Node(tmp_path)
    assert node.has_junk()
    yield node
    assert len(node.replica.read_bodies(20, "first") + node.replica.read_bodies(20, "last")) == 2
    node.replica.state.close()


@pytest.mark.extended
@pytest.mark.parametrize("drop", [DROP_DATABASE, DROP_CLUSTER], ids=["database", "cluster"])
@pytest.mark.parametrize("restart", [False, True])
def test_drop_frees_space_without_further_writes(node: Node, drop: Any, restart: bool) -> None:
    node.replica.apply_ok(drop)
    if restart:
        node.replica.reopen()
        node.start()
    # Closing a view leaves spare iterators behind, which must not pin the dropped data.
    node.store.open_view().close()
    node.check_junk_is_freed()
    assert node.compactor.dropped_bytes == 0


@pytest.mark.extended
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("turn_off", [False, True])
def test_trim_frees_the_space_of_changes(node: Node, restart: bool, turn_off: bool) -> None:
    blob = create_blob(os.urandom(2 * MEBIBYTE), cluster=20)
    node.replica.apply_ok(set_change_log(), write(blob, database="junk"))
    through = node.store.state.position
    node.replica.apply_ok(DROP_DATABASE)
    assert node.has_junk()
    node.replica.apply_ok(set_change_log(enabled=False) if turn_off else trim(through))
    if restart:
        node.replica.reopen()
        node.start()
    node.check_junk_is_freed()
    assert node.compactor.dropped_bytes == 0


def test_view_that_pins_dropped_data_is_reported(node: Node) -> None:
    with node.store.open_view() as view:
        node.scans[Mock(peer="10.0.0.5:4711")] = time.monotonic() - 60
        assert not node.compactor.find_holding_reads()
        node.replica.apply_ok(DROP_DATABASE)
        assert node.has_junk()
        [holder] = node.compactor.find_holding_reads().values()
        # The table of 3 MiB ends with a write stamp, outside the dropped range. So the estimate counts half of it.
        assert (holder.name, holder.bytes // MEBIBYTE) == ("10.0.0.5:4711", 1)
        assert sum(map(len, scan_cluster(view, "junk", 20))) == 30
    node.check_junk_is_freed()
    assert not node.compactor.find_holding_reads()


def test_checkpoint_that_pins_dropped_data_is_reported(node: Node) -> None:
    node.replica.state.checkpoints.create(node.store, 7)
    assert node.has_junk()
    assert not node.compactor.find_holding_checkpoints()
    node.replica.apply_ok(DROP_DATABASE)
    assert node.has_junk()
    [holder] = node.compactor.find_holding_checkpoints().values()
    assert (holder.kind, holder.name, holder.bytes // MEBIBYTE) == (SpaceHolder.KIND_BACKUP, "7", 3)
    node.data.remove_checkpoint(7)
    node.check_junk_is_freed()
    assert not node.compactor.find_holding_checkpoints()


def test_state_transfer_is_named_if_its_old_tables_alone_fill_the_disk(node: Node) -> None:
    node.store.create_checkpoint(node.data.raft / "outgoing" / "c1")
    node.replica.apply_ok(DROP_DATABASE)
    assert node.has_junk()
    # The checkpoint pins 3 MiB, so releasing it covers a shortfall of 2 MiB, but not of 4 MiB.
    for lacking_mib, expected in ((2, ["c1"]), (4, [])):
        node.watermark.free = int(node.watermark.resume_threshold) - lacking_mib * MEBIBYTE
        assert node.compactor.list_blocking_state_transfers() == expected


def test_only_outgoing_checkpoints_count_as_transfers(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoints = [node.data.outgoing_checkpoints / "c1", node.data.checkpoints / "7", node.data.scrub_checkpoint]
    for path in checkpoints:
        node.store.create_checkpoint(path)
    monkeypatch.setattr(node.data, "list_checkpoint_directories", lambda: checkpoints)
    node.replica.apply_ok(DROP_DATABASE)
    assert node.has_junk()
    assert node.compactor.list_blocking_state_transfers() == ["c1"]


def test_failed_compaction_is_repeated(node: Node) -> None:
    node.replica.apply_ok(DROP_DATABASE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.store.engine, "compact_range", lambda _: None)
        assert node.has_junk()
    assert node.compactor.dropped_bytes > MEBIBYTE
    node.check_junk_is_freed()


def test_ballast_is_released_to_compact_dropped_data(node: Node) -> None:
    node.set_free_bytes(10 * RESERVE)
    node.set_free_bytes(node.watermark.floor)
    assert node.data.ballast.stat().st_blocks
    node.replica.apply_ok(DROP_DATABASE)
    assert node.has_junk()
    node.set_free_bytes(node.watermark.floor)
    assert not node.data.ballast.exists()
    node.set_free_bytes(RESERVE // 2)
    node.check_junk_is_freed()
    node.set_free_bytes(RESERVE)
    assert not node.data.ballast.exists()
    # 4096 is the size of the ballast.
    assert node.watermark.write_threshold == RESERVE + 4096
    node.set_free_bytes(2 * RESERVE)
    assert node.data.ballast.exists()


def test_follower_keeps_the_ballast_while_its_reserve_takes_the_log(node: Node) -> None:
    node.set_free_bytes(10 * RESERVE)
    node.watermark.may_use_reserve = True
    for append_bytes, fits in ((MEBIBYTE, True), (RESERVE // 4, False)):
        node.set_free_bytes(RESERVE // 4)
        assert node.watermark.admit_append(append_bytes) is fits
        node.set_free_bytes(RESERVE // 4)
        assert node.data.ballast.exists() is fits


def test_compactions_pause_while_they_do_not_fit(node: Node) -> None:
    engine = node.store.engine
    for free_bytes, paused in ((RESERVE, False), (RESERVE // 4 + engine.memtable_bytes + MEBIBYTE, True)):
        node.set_free_bytes(free_bytes)
        node.compactor.limit_compactions()
        options = max(engine.directory.glob("OPTIONS-*")).read_text()
        assert ("disable_auto_compactions=true" in options) is paused


def test_estimate_is_the_largest_step() -> None:
    level_0 = [Table(0, 1, b"a", b"z"), Table(0, 2, b"m", b"n")]
    base = [Table(5, 4, b"a", b"f"), Table(5, 8, b"g", b"z")]
    last = [Table(6, 100, b"a", b"c"), Table(6, 200, b"d", b"g"), Table(6, 400, b"h", b"k"), Table(6, 800, b"l", b"z")]
    # Each sum identifies the merged tables by their sizes: 1 + 2 + 4 + 8, 8 + 200 + 400 + 800, 8 + 200 and 4 + 200.
    assert estimate_compaction_bytes(level_0 + base, 5) == 15
    assert estimate_compaction_bytes(level_0 + base + last, 5) == 1408
    assert estimate_compaction_bytes(level_0 + base + last, 5, [KeyRange(RECORDS, b"h", b"zz")]) == 208
    assert estimate_compaction_bytes(level_0 + base + last, 5, [KeyRange(RECORDS, b"a", b"d")]) == 204


def test_start_on_full_disk_removes_only_dispensable_files(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    data = node.data
    node.replica.state.checkpoints.create(node.store, 7)
    unfinished_table = node.store.engine.directory / "000999.sst"
    node.replica.state.close()
    dispensable = {data.ballast, unfinished_table, data.incoming_checkpoints / "a" / "1.sst"}
    for path in (*dispensable, data.raft / "1.log"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x")
    dispensable |= set(data.checkpoints.glob("*/*"))

    def find_removed_files(free_bytes: int) -> set[Path]:
        monkeypatch.setattr(
            ballast, "read_free_bytes", lambda _: free_bytes if data.ballast.exists() else 2 * free_bytes
        )
        files = set(filter(Path.is_file, data.path.rglob("*")))
        free_space_for_start(data, RESERVE)
        return {path for path in files if not path.exists()}

    assert find_removed_files(RESERVE // 2) == set()
    assert find_removed_files(RESERVE // 8) == {data.ballast}
    assert find_removed_files(0) == dispensable - {data.ballast}
    node.replica.state = Replica(data.path).state


def test_view_is_named_if_dropped_data_shares_a_table(node: Node) -> None:
    change = SchemaChange(create_cluster=RecordCluster(id=20, name="blobs"))
    blob = create_blob(os.urandom(3 * MEBIBYTE), cluster=20)
    node.replica.apply_ok(new_database("new"), alter(change, database="new"), write(blob, database="new"))
    node.replica.apply_ok(write(create_blob(b"x", cluster=20), database="junk"))
    with node.store.open_view():
        node.scans[Mock(peer="10.0.0.5:4711")] = time.monotonic() - 60
        node.replica.apply_ok(command(drop_database=DropDatabaseRequest(name="new")))
        node.compactor.reclaim_space()
        assert node.compactor.find_holding_reads()
