"""Reclaims the space used by dropped data, and keeps RocksDB's compactions from filling the disk.

Dropping data only writes a range tombstone. The space is freed once that key range has been compacted, and no view or
checkpoint pins the old tables (SST files) any longer. RocksDB compacts in response to writes, and a node with a full
disk rejects writes, so the node must start this compaction itself.

The methods marked "Blocking" run on worker threads. The other public methods run on the event loop.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import structlog

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import QuiesceError
from quiesce.limits import MEBIBYTE
from quiesce.v1.node_pb2 import SpaceHolder
from quiesce_core.base.waiting import run_periodically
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

# Each compaction also rewrites live data, so drops within this interval share one compaction.
RECLAIM_INTERVAL_S = 10.0
# No compaction writes this much. If this much is free on top of the reserve, the estimate is skipped.
_AMPLE_BYTES = 16 << 30
# Views younger than this are not reported as holding space.
_MIN_HOLDER_AGE_S = 5.0
# Smaller amounts are not worth compacting or reporting.
_MIN_BYTES = MEBIBYTE
_log = structlog.get_logger("disk")


class Compactor:
    """Manages a store's compactions and its ballast file. `run` must keep running for the lifetime of the node.

    Args:
        scans: the running scans and views, with the monotonic time at which each began.
    """

    def __init__(
        self, store: Store, data: DataDirectory, watermark: Watermark, ballast: Ballast, scans: Mapping[ReadCall, float]
    ) -> None:
        """Set up the reclaiming of space from dropped data. `scans` maps each running scan to its start time."""
        self._store = store
        self._data = data
        self._watermark = watermark
        self.ballast = ballast
        self._scans = scans
        # The engine that was last inspected. A state transfer replaces the store's engine.
        self._engine: Engine | None = None
        # The table files of each column family when the space that a compaction needs was last estimated. That is
        # repeated only when they change, because a store can have too many for an estimate on every poll.
        self._estimated_tables: list[Sequence[Table]] = []
        # The key ranges awaiting compaction, each with the RocksDB sequence number of its deletion.
        self._dropped: dict[KeyRange, int] = {}
        self._needs_flush = False
        self._reclaimed_at_s = -math.inf
        # The checkpoints that existed at the end of the last compaction of dropped data.
        self._checkpoints_at_reclaim: set[Path] = set()
        # The approximate size of the dropped data that is awaiting compaction.
        self.dropped_bytes = 0
        # Whether that compaction is waiting for free space.
        self.lacks_space = False
        # The size of the obsolete tables that are pinned by views, and by each checkpoint.
        self._view_bytes = 0
        self._checkpoint_bytes: dict[Path, int] = {}

    async def run(self) -> None:
        """Compact dropped data. Runs until cancelled.

        Raises:
            DiskFailed, DamagedStore: the store reported an error.
        """
        await run_periodically(lambda: asyncio.to_thread(self.reclaim_space), SLOW_POLL_S)

    def limit_compactions(self) -> None:
        """Estimate the space that the largest compaction needs, and pause compactions if it does not fit. Blocking."""
        engine = self._store.engine
        watermark = self._watermark
        is_ample = not watermark.reserve or watermark.free > watermark.reserve + _AMPLE_BYTES
        tables = [] if is_ample else [engine.list_tables(family) for family in FAMILIES]
        if tables != self._estimated_tables:
            self._estimated_tables = tables
            if is_ample:
                watermark.compaction_bytes = 0
            else:
                # A memtable flush may run at the same time.
                watermark.compaction_bytes = _estimate_largest_compaction(engine, {}) + engine.memtable_bytes

        # Pausing and resuming each write a file, so a margin between the two thresholds prevents flapping.
        margin_bytes = watermark.floor if engine.compactions_paused else 0
        paused = watermark.free < watermark.compaction_threshold + margin_bytes
        if paused != engine.compactions_paused:
            _log.info("compactions are paused" if paused else "compactions resumed", free=watermark.free)
            engine.set_compactions_paused(paused)

    def adjust_ballast(self) -> None:
        """Delete the ballast file if the node needs its space, and recreate it once there is enough. Blocking."""
        watermark = self._watermark
        ballast = self.ballast
        missing_bytes = ballast.target_bytes - ballast.size_bytes
        spare_bytes = watermark.free - max(watermark.reserve, watermark.append_threshold)
        if self.lacks_space or watermark.needs_ballast:
            # A running compaction could take this space too, and leave none for the next start.
            if ballast.size_bytes and not self._store.engine.is_compacting():
                ballast.release()
        elif missing_bytes < 0 or 0 < missing_bytes <= spare_bytes:
            # Shrinking the file is always possible, but growing it needs spare space.
            ballast.allocate()
            watermark.missing_ballast_bytes = 0
            watermark.measure_free_space()
        watermark.missing_ballast_bytes = max(0, ballast.target_bytes - ballast.size_bytes)

    def reclaim_space(self) -> None:
        """Compact dropped ranges if possible, then measure the space that is still held. Blocking; may take minutes."""
        engine = self._store.engine
        try:
            self._collect_dropped_ranges(engine)
            if self._dropped and time.monotonic() - self._reclaimed_at_s >= RECLAIM_INTERVAL_S:
                self._compact_dropped_ranges(engine)
        except QuiesceError:
            # A state transfer may have replaced the engine meanwhile.
            if not engine.closed:
                raise

        # On an idle node, cached iterators would pin the pre-compaction tables forever.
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
        """Return the scans and views that pin dropped data. On a full disk, pinning any obsolete table qualifies."""
        now_s = time.monotonic()
        held_bytes = self._view_bytes + self.dropped_bytes
        if held_bytes < _MIN_BYTES:
            return {}

        holders = {}
        for read, started_s in self._scans.items():
            age_s = now_s - started_s
            pins_dropped_data = bool(self.dropped_bytes) or started_s < self._reclaimed_at_s
            if age_s >= _MIN_HOLDER_AGE_S and (pins_dropped_data or self._watermark.full):
                holders[read] = SpaceHolder(
                    kind=SpaceHolder.KIND_VIEW, name=read.peer, age_ms=int(age_s * 1000), bytes=held_bytes
                )
        return holders

    def find_holding_checkpoints(self) -> dict[Path, SpaceHolder]:
        """Return the checkpoints that pin dropped data. On a full disk, pinning any obsolete table qualifies."""
        holders = {}
        for path, obsolete_bytes in self._checkpoint_bytes.items():
            held_bytes = obsolete_bytes + self.dropped_bytes
            pins_dropped_data = bool(self.dropped_bytes) or path in self._checkpoints_at_reclaim
            if held_bytes >= _MIN_BYTES and (pins_dropped_data or self._watermark.full):
                is_backup = path.parent == self._data.checkpoints
                kind = SpaceHolder.KIND_BACKUP if is_backup else SpaceHolder.KIND_STATE_TRANSFER
                holders[path] = SpaceHolder(kind=kind, name=path.name, bytes=held_bytes)
        return holders

    def list_blocking_state_transfers(self) -> list[str]:
        """Return the ids of the outgoing checkpoints, if releasing them would free enough space to resume writes."""
        watermark = self._watermark
        sizes = {
            path.name: size
            for path, size in self._checkpoint_bytes.items()
            if path.parent == self._data.outgoing_checkpoints and size >= _MIN_BYTES
        }
        free_after_release = watermark.free + max(sizes.values(), default=0)
        return list(sizes) if free_after_release >= watermark.resume_threshold else []

    def _collect_dropped_ranges(self, engine: Engine) -> None:
        if engine is not self._engine:
            # After a restart or a state transfer, only the tables show which ranges still need compaction.
            self._engine = engine
            self._dropped = {}
            self.lacks_space = False
            self._add_leftover_ranges(engine)
        while engine.deleted_ranges:
            key_range, sequence = engine.deleted_ranges.popleft()
            self._dropped[key_range] = sequence
            self._needs_flush = True

    def _add_leftover_ranges(self, engine: Engine) -> None:
        """Queue the dropped or trimmed key ranges that still have data in the tables."""
        state = self._store.state
        key_ranges = find_trimmed_ranges(engine.list_tables(CHANGES), state.change_log)
        for family in FAMILIES:
            key_ranges |= find_dropped_ranges(family, engine.list_tables(family), state.databases)
        for key_range in key_ranges:
            self._dropped.setdefault(key_range, engine.get_oldest_view_sequence())

    def _compact_dropped_ranges(self, engine: Engine) -> None:
        """Compact the dropped key ranges that no open view can still read, to free their disk space.

        Dropping data only writes a tombstone, and a node with a full disk gets no writes that would make RocksDB
        compact it away. So this method flushes the memtables, and then compacts each range in `_dropped`, which maps
        the range to the RocksDB sequence number of its deletion.

        Both steps need temporary space. If there is too little, `_check_free_space` sets `lacks_space`, and the
        ranges stay queued for the next call.
        """
        affected_table_bytes = sum(
            table.size_bytes
            for family, ranges in _group_by_family(self._dropped).items()
            for table in engine.list_tables(family)
            if any(key_range.overlaps(table) for key_range in ranges)
        )
        if affected_table_bytes + engine.measure_memtable_bytes() < _MIN_BYTES:
            # Too little to gain. RocksDB's automatic compactions will free it eventually.
            self._dropped = {}
            self._needs_flush = False
            self.lacks_space = False
            return

        if self._needs_flush:
            if not self._check_free_space(engine.measure_memtable_bytes()):
                return
            # The write-ahead log also contains dropped data, and is only deleted after all column families are flushed.
            engine.flush()
            self._needs_flush = False

        # Skip ranges that an older view can still read, because a compaction would only copy their data.
        oldest_sequence = engine.get_oldest_view_sequence()
        due_ranges = {
            key_range: sequence for key_range, sequence in self._dropped.items() if sequence <= oldest_sequence
        }
        # A compaction runs in steps. A checkpoint pins the input of each step, so their outputs accumulate on disk.
        steps = 3 if self._data.list_checkpoint_directories() else 1
        if not due_ranges or not self._check_free_space(steps * _estimate_largest_compaction(engine, due_ranges)):
            return

        started_s = time.monotonic()
        for key_range in sorted(due_ranges):
            # Cached iterators would keep the obsolete table files on disk.
            self._store.close_spare_iterators()
            engine.compact_range(key_range)
            del self._dropped[key_range]
        # Scans and checkpoints from before this moment still pin the old files, and are reported as holding space.
        self._reclaimed_at_s = time.monotonic()
        self._checkpoints_at_reclaim = set(self._data.list_checkpoint_directories())
        _log.info("dropped data compacted", ranges=len(due_ranges), seconds=round(self._reclaimed_at_s - started_s, 1))
        # `compact_range` does not report failures, so queue any ranges that it left behind.
        self._add_leftover_ranges(engine)

    def _check_free_space(self, needed_bytes: int) -> bool:
        """Return whether `needed_bytes` can be written. If not, the ballast file will be removed."""
        watermark = self._watermark
        watermark.measure_free_space()
        lacks_space = bool(watermark.reserve) and watermark.free < needed_bytes + watermark.floor
        if lacks_space and not self.lacks_space:
            _log.warning(
                "not enough free space to compact dropped data",
                free=watermark.free,
                needed=needed_bytes + watermark.floor,
            )
        self.lacks_space = lacks_space
        return not lacks_space


def _group_by_family(ranges: Mapping[KeyRange, int]) -> dict[str, list[KeyRange]]:
    families: dict[str, list[KeyRange]] = {}
    for key_range in ranges:
        families.setdefault(key_range.family, []).append(key_range)
    return families


def _estimate_largest_compaction(engine: Engine, dropped: Mapping[KeyRange, int]) -> int:
    """Return the maximum bytes written by a compaction of `dropped`, or by any compaction if `dropped` is empty.

    The column families do not add up, because only one compaction runs at a time.
    """
    ranges = _group_by_family(dropped)
    return max(
        estimate_compaction_bytes(engine.list_tables(family), engine.get_base_level(family), ranges.get(family, ()))
        for family in ranges or FAMILIES
    )


def _measure_obsolete_tables(checkpoint: Path, store: Path) -> int:
    """Return the total size of the tables that the store has deleted but the checkpoint still links to."""
    # The checkpoint may be removed concurrently.
    with contextlib.suppress(OSError):
        return sum(path.stat().st_size for path in checkpoint.glob("*.sst") if not (store / path.name).exists())
    return 0
