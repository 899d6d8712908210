"""Frees the space of dropped data, and keeps RocksDB's compactions within the free space.

A drop only writes a range deletion. Its space becomes free after a compaction of that range, and after the views and
checkpoints that use the old tables have ended. A full node refuses writes, so RocksDB would never start that compaction
by itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import structlog

from quiesce.errors import QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import SpaceHolder
from quiesce_node.data_directory import DataDirectory
from quiesce_node.disk.ballast import Ballast
from quiesce_node.disk.watermark import Watermark
from quiesce_node.serving.calls import ReadCall
from quiesce_node.store.compaction import (
    estimate_compaction_bytes,
    estimate_dropped_bytes,
    find_dropped_ranges,
    find_trimmed_ranges,
)
from quiesce_node.store.engine import CHANGES, FAMILIES, Engine, KeyRange, Table
from quiesce_node.store.store import Store

_POLL_INTERVAL_S = 1.0
# Each compaction also rewrites live data. So drops that follow each other share one.
RECLAIM_INTERVAL_S = 10.0
# No compaction writes this much. With more free space beyond the reserve, the tables are not examined.
_AMPLE_BYTES = 16 << 30
# Younger views are not worth a report.
_MIN_HOLDER_AGE_S = 5.0
# Less is worth neither a compaction nor a report.
_MIN_BYTES = MEBIBYTE
_log = structlog.get_logger("disk")


class Compactor:
    """Controls the compactions of a store and its ballast file. `run` must run as long as the node.

    Args:
        scans: the running scans and views, with the monotonic time at which each began.
    """

    def __init__(
        self, store: Store, data: DataDirectory, watermark: Watermark, ballast: Ballast, scans: Mapping[ReadCall, float]
    ) -> None:
        self._store = store
        self._data = data
        self._watermark = watermark
        self.ballast = ballast
        self._scans = scans
        self._engine: Engine | None = None
        # The tables of each column family at the last estimate. There may be too many for ten estimates per second.
        self._estimated_tables: list[Sequence[Table]] = []
        # The ranges that await their compaction, each with RocksDB's sequence number at its deletion.
        self._dropped: dict[KeyRange, int] = {}
        self._needs_flush = False
        self._reclaimed_at_s = -math.inf
        # The checkpoints that existed at the end of the last compaction of dropped data.
        self._checkpoints_at_reclaim: set[Path] = set()
        # About how many bytes await their compaction, and whether that lacks free space.
        self.dropped_bytes = 0
        self.lacks_space = False
        self._view_bytes = 0
        self._checkpoint_bytes: dict[Path, int] = {}

    async def run(self) -> None:
        """Compact dropped data. Runs until cancelled.

        Raises:
            DiskFailed, DamagedStore: the store reported an error.
        """
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            await asyncio.to_thread(self.reclaim_space)

    def limit_compactions(self) -> None:
        """Tell the watermark what the largest compaction needs. Pause compactions while it does not fit. Blocking."""
        engine = self._store.engine
        watermark = self._watermark
        is_ample = not watermark.reserve or watermark.free > watermark.reserve + _AMPLE_BYTES
        tables = [] if is_ample else [engine.list_tables(family) for family in FAMILIES]
        if tables != self._estimated_tables:
            self._estimated_tables = tables
            # A flush may run at the same time.
            watermark.compaction_bytes = (
                0 if is_ample else _estimate_largest_compaction(engine, {}) + engine.memtable_bytes
            )
        # Each change writes a file, so there is a gap between the two thresholds.
        margin_bytes = watermark.floor if engine.compactions_paused else 0
        paused = watermark.free < watermark.compaction_threshold + margin_bytes
        if paused != engine.compactions_paused:
            _log.info("compactions are paused" if paused else "compactions continue", free=watermark.free)
            engine.set_compactions_paused(paused)

    def adjust_ballast(self) -> None:
        """Remove the ballast file if the node needs its space, and create it if there is enough again. Blocking."""
        watermark = self._watermark
        ballast = self.ballast
        missing_bytes = ballast.target_bytes - ballast.size_bytes
        if self.lacks_space or watermark.needs_ballast:
            # A running compaction could take this space too, and leave none for the next start.
            if ballast.size_bytes and not self._store.engine.is_compacting():
                ballast.release()
        elif missing_bytes < 0 or 0 < missing_bytes <= watermark.free - max(
            watermark.reserve, watermark.append_threshold
        ):
            ballast.allocate()
            watermark.missing_ballast_bytes = 0
            watermark.measure_free_space()
        watermark.missing_ballast_bytes = max(0, ballast.target_bytes - ballast.size_bytes)

    def reclaim_space(self) -> None:
        """Compact the dropped ranges that no view reads, if the free space allows it. Blocking, maybe for minutes."""
        engine = self._store.engine
        try:
            self._collect_dropped_ranges(engine)
            if self._dropped and time.monotonic() - self._reclaimed_at_s >= RECLAIM_INTERVAL_S:
                self._compact_dropped_ranges(engine)
        except QuiesceError:
            # A state transfer may have replaced the engine meanwhile.
            if not engine.closed:
                raise
        # On an idle node, they would keep the tables from before a compaction for ever.
        self._store.close_spare_iterators()
        self.dropped_bytes = sum(
            estimate_dropped_bytes(engine.list_tables(family), ranges)
            for family, ranges in _group_by_family(self._dropped).items()
        )
        self._view_bytes = engine.measure_pinned_bytes()
        self._checkpoint_bytes = {
            path: _measure_obsolete_tables(path, engine.directory) for path in self._data.list_checkpoint_directories()
        }

    def find_holding_reads(self) -> dict[ReadCall, SpaceHolder]:
        """Return the scans and views that keep dropped data on the disk, or any old tables on a full disk."""
        now_s = time.monotonic()
        held_bytes = self._view_bytes + self.dropped_bytes
        return {
            read: SpaceHolder(kind=SpaceHolder.KIND_VIEW, name=read.peer, age_ms=int(age_s * 1000), bytes=held_bytes)
            for read, started_s in self._scans.items()
            if (age_s := now_s - started_s) >= _MIN_HOLDER_AGE_S
            and held_bytes >= _MIN_BYTES
            and (self.dropped_bytes or started_s < self._reclaimed_at_s or self._watermark.full)
        }

    def find_holding_checkpoints(self) -> dict[Path, SpaceHolder]:
        """Return the checkpoints that keep dropped data on the disk, or any old tables on a full disk."""
        return {
            path: SpaceHolder(
                kind=SpaceHolder.KIND_BACKUP
                if path.parent == self._data.checkpoints
                else SpaceHolder.KIND_STATE_TRANSFER,
                name=path.name,
                bytes=obsolete_bytes + self.dropped_bytes,
            )
            for path, obsolete_bytes in self._checkpoint_bytes.items()
            if obsolete_bytes + self.dropped_bytes >= _MIN_BYTES
            and (self.dropped_bytes or path in self._checkpoints_at_reclaim or self._watermark.full)
        }

    def list_blocking_state_transfers(self) -> list[str]:
        """Return the ids of the outgoing checkpoints, if the disk is full only because of their old tables."""
        watermark = self._watermark
        sizes = {
            path.name: size
            for path, size in self._checkpoint_bytes.items()
            if path.parent == self._data.outgoing_checkpoints and size >= _MIN_BYTES
        }
        return list(sizes) if watermark.free + max(sizes.values(), default=0) >= watermark.resume_threshold else []

    def _collect_dropped_ranges(self, engine: Engine) -> None:
        if engine is not self._engine:
            # The tables tell what an earlier process, or the sender of this store, has not compacted.
            self._engine = engine
            self._dropped = {}
            self.lacks_space = False
            self._add_leftover_ranges(engine)
        while engine.deleted_ranges:
            key_range, sequence = engine.deleted_ranges.popleft()
            self._dropped[key_range] = sequence
            self._needs_flush = True

    def _add_leftover_ranges(self, engine: Engine) -> None:
        state = self._store.state
        key_ranges = find_trimmed_ranges(engine.list_tables(CHANGES), state.change_log)
        for family in FAMILIES:
            key_ranges |= find_dropped_ranges(family, engine.list_tables(family), state.databases)
        for key_range in key_ranges:
            self._dropped.setdefault(key_range, engine.get_oldest_view_sequence())

    def _compact_dropped_ranges(self, engine: Engine) -> None:
        table_bytes = sum(
            table.size_bytes
            for family, ranges in _group_by_family(self._dropped).items()
            for table in engine.list_tables(family)
            if any(key_range.overlaps(table) for key_range in ranges)
        )
        if table_bytes + engine.measure_memtable_bytes() < _MIN_BYTES:
            # RocksDB's own compactions free that in time.
            self._dropped = {}
            self._needs_flush = False
            self.lacks_space = False
            return
        if self._needs_flush:
            if not self._check_free_space(engine.measure_memtable_bytes()):
                return
            # The write-ahead log has dropped data too. It is deleted only after all column families are flushed.
            engine.flush()
            self._needs_flush = False
        # A compaction would copy the data that an older view can still read.
        oldest_sequence = engine.get_oldest_view_sequence()
        due_ranges = {
            key_range: sequence for key_range, sequence in self._dropped.items() if sequence <= oldest_sequence
        }
        # A checkpoint keeps the input of each step, so the outputs of the steps add up.
        steps = 3 if self._data.list_checkpoint_directories() else 1
        if not due_ranges or not self._check_free_space(steps * _estimate_largest_compaction(engine, due_ranges)):
            return
        started_s = time.monotonic()
        for key_range in sorted(due_ranges):
            self._store.close_spare_iterators()
            engine.compact_range(key_range)
            del self._dropped[key_range]
        self._reclaimed_at_s = time.monotonic()
        self._checkpoints_at_reclaim = set(self._data.list_checkpoint_directories())
        _log.info("dropped data compacted", ranges=len(due_ranges), seconds=round(self._reclaimed_at_s - started_s, 1))
        # `compact_range` reports no failure. What it has left is tried again.
        self._add_leftover_ranges(engine)

    def _check_free_space(self, needed_bytes: int) -> bool:
        """Return whether `needed_bytes` can be written. If not, the ballast file will be removed."""
        watermark = self._watermark
        watermark.measure_free_space()
        lacks_space = bool(watermark.reserve) and watermark.free < needed_bytes + watermark.floor
        if lacks_space and not self.lacks_space:
            _log.warning(
                "dropped data waits for free space", free=watermark.free, needed=needed_bytes + watermark.floor
            )
        self.lacks_space = lacks_space
        return not lacks_space


def _group_by_family(ranges: Mapping[KeyRange, int]) -> dict[str, list[KeyRange]]:
    families: dict[str, list[KeyRange]] = {}
    for key_range in ranges:
        families.setdefault(key_range.family, []).append(key_range)
    return families


def _estimate_largest_compaction(engine: Engine, dropped: Mapping[KeyRange, int]) -> int:
    """Return the most that a compaction writes: one of `dropped`, or any if that is empty. Only one runs at a time."""
    ranges = _group_by_family(dropped)
    return max(
        estimate_compaction_bytes(engine.list_tables(family), engine.get_base_level(family), ranges.get(family, ()))
        for family in ranges or FAMILIES
    )


def _measure_obsolete_tables(checkpoint: Path, store: Path) -> int:
    """Return the bytes of the tables of a checkpoint that the store has deleted."""
    # The checkpoint may be removed at the same time.
    with contextlib.suppress(OSError):
        return sum(path.stat().st_size for path in checkpoint.glob("*.sst") if not (store / path.name).exists())
    return 0
