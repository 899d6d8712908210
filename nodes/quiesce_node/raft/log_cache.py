"""Serves the Raft log from disk, so that memory does not grow with the retained log. See docs/decisions/0204.

The Raft core caches the newest entries. `LogCache` evicts entries from that cache, and reads older entries back when a
follower or the applier needs them. It also deletes compacted segments, and handles damaged ones. Reads and deletions
run on a worker thread, so they never delay a heartbeat.
"""

import errno
import zlib
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from pathlib import Path

import structlog

from quiesce.errors import DamagedStore, DiskFailed
from quiesce_core._native import RaftCore
from quiesce_node.raft.applier import Applier
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import APPEND_RECORD, DurableLog, LogPosition, SegmentFile, StoredEntry, decode_append
from quiesce_node.raft.options import ConsensusOptions
from quiesce_node.raft.segment_parser import ParsedSegment, SegmentCorruption, parse_segment, salvage_segment
from quiesce_node.raft.startup import rewrite_log

# The errors that show that a file's content is lost. With EBADMSG and EUCLEAN (117), Linux reports corrupt metadata.
_DAMAGE_ERRNOS = (errno.EIO, errno.ENOENT, errno.EBADMSG, 117)
_log = structlog.get_logger(__name__)


def read_segment_entries(segment: SegmentFile, first_index: int, disk: Disk) -> list[StoredEntry]:
    """Return consecutive entries of a segment that include `first_index`, or an empty list if that entry is damaged.

    Every record is verified against its checksum. Entries after `segment.last_index` were replaced, and are left out.

    Raises:
        DiskFailed: the file cannot be read now, but may be intact.
    """
    for run in salvage_segment(_read_segment(segment, disk), segment.number, is_last=False):
        entries = [entry for entry in _decode_entries(run) if entry.index <= segment.last_index]
        if entries and entries[0].index <= first_index <= entries[-1].index:
            return entries
    return []


def is_segment_intact(segment: SegmentFile, disk: Disk) -> bool:
    """Return whether a segment file is undamaged. Data that was appended after `segment.size` is ignored.

    Raises:
        DiskFailed: the file cannot be read now, but may be intact.
    """
    data = _read_segment(segment, disk)
    if segment.crc is not None:
        return zlib.crc32(data) == segment.crc
    try:
        parsed = parse_segment(data, is_last=False)
    except SegmentCorruption:
        return False
    last_index = max((entry.index for entry in _decode_entries(parsed)), default=segment.first_index - 1)
    return parsed.header.number == segment.number and last_index >= segment.last_index


def _read_segment(segment: SegmentFile, disk: Disk) -> bytes:
    """Return the content of a segment, or no data if it is lost."""
    try:
        return disk.read(segment.path)[: segment.size]
    except DiskFailed as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno in _DAMAGE_ERRNOS:
            return b""
        raise


def _decode_entries(parsed: ParsedSegment) -> Iterator[StoredEntry]:
    for record in parsed.records:
        if record.type == APPEND_RECORD:
            yield from decode_append(record.payload)[1]


class LogCache:
    """Moves entries between the Raft core's memory and the segment files. Used by the Raft thread.

    Args:
        run_in_background: runs a function on a worker thread.
        post: schedules a call on the Raft thread.
        repair_log: called with the path of a damaged segment and the store's durable index, see `repair_segment`.
    """

    def __init__(
        self,
        *,
        core: RaftCore,
        log: DurableLog,
        applier: Applier,
        options: ConsensusOptions,
        run_in_background: Callable[[Callable[[], None]], None],
        post: Callable[[Callable[[], None]], None],
        repair_log: Callable[[Path, int], None],
    ) -> None:
        """Connect the cache of `core` to the files of `log`."""
        self._core = core
        self._log = log
        self._applier = applier
        self._options = options
        self._run_in_background = run_in_background
        self._post = post
        self._repair_log = repair_log
        # At most one segment is being read, and one is being deleted.
        self._is_reading = False
        self._is_deleting = False
        # After a failed read, the number of ticks until the next attempt.
        self._pause_ticks = 0
        # The next index that the applier needs, or 0 if it needs none.
        self._apply_index = 0

    def tick(self) -> None:
        """Free the memory and the files that are no longer needed."""
        self._pause_ticks = max(0, self._pause_ticks - 1)
        self._evict_entries()
        self._delete_next_segment()

    def is_full(self) -> bool:
        """Return whether the entries that must stay in memory exceed `memory_bytes`."""
        if self._core.cached_bytes <= self._options.memory_bytes:
            return False
        self._evict_entries()
        return self._core.cached_bytes > self._options.memory_bytes

    def _evict_entries(self) -> None:
        """Shrink the cache, but keep the entries without which a damaged file could not be rewritten."""
        options = self._options
        max_index = self._applier.applied
        if not options.has_store or max_index + 1 < self._core.first_cached_index:
            # The store depends on the files anyway. The node must keep acknowledging, however long its backlog is.
            max_index = self._log.state.hard_state.commit
        self._core.evict(max_index, min(options.cache_bytes, options.memory_bytes // 2))

    # --- reads

    def fetch_missing_entries(self, apply_index: int) -> None:
        """Start reading a segment if a follower waits for it, or if it contains `apply_index` (0: none)."""
        self._apply_index = apply_index
        index = self._core.plan_fetch(apply_index)
        if index is None or index <= self._log.state.base.index or self._is_reading or self._pause_ticks:
            return
        segment = copy(self._log.find_segment(index))
        # Entries that are not cached are committed, so no truncation can replace them during the read.
        segment.last_index = min(segment.last_index, self._core.first_cached_index - 1)
        self._is_reading = True
        self._run_in_background(partial(self._read_entries, segment, index))

    def _read_entries(self, segment: SegmentFile, index: int) -> None:
        """Read the entries around `index`, and pass them to the Raft thread. Runs on a worker thread."""
        try:
            entries = [entry.data for entry in read_segment_entries(segment, index, self._options.disk)]
        except DiskFailed as error:
            _log.warning("could not read the Raft log, and will try again", error=str(error))
            self._post(self._pause_reads)
        else:
            self._post(partial(self._finish_read, segment.path, index, entries))

    def _pause_reads(self) -> None:
        self._is_reading = False
        self._pause_ticks = self._options.election_ticks

    def _finish_read(self, path: Path, index: int, entries: list[bytes]) -> None:
        self._is_reading = False
        is_compacted = index <= self._log.state.base.index
        if is_compacted or (entries and self._core.add_fetched(entries)):
            return
        self._pause_reads()
        if index == self._apply_index:
            detail = f"it needs entry {index} of the Raft log, which is damaged or missing in {path.name}"
            self._options.on_fatal(DamagedStore(path=path.parent.parent, detail=detail))
        else:
            self._applier.request_sync(lambda durable_index: self._post(partial(self._repair_log, path, durable_index)))

    # --- damage

    def repair_segment(self, path: Path, durable_index: int | None) -> None:
        """Remove a damaged segment from the log, unless that would drop an entry that the store still needs.

        `durable_index` is the last entry that the store has durably applied, or None if the store will be replaced.
        The core must have nothing left to write.
        """
        log = self._log
        segment = next((segment for segment in log.list_segments() if segment.path == path), None)
        if segment is None:
            # A compaction has removed it meanwhile.
            return
        _log.error("a Raft log file is damaged or missing", file=str(path))
        applied_index = min(durable_index or 0, self._core.status().applied)
        if path != log.active_path and segment.last_index <= applied_index:
            log.compact(LogPosition(segment.last_index, log.get_term_at(segment.last_index) or 0))
            self._core.compact(segment.last_index)
            log.was_repaired = True
        elif durable_index is None or self._core.first_cached_index <= applied_index + 1:
            rewrite_log(self._core, log, applied_index, self._options)
        # Otherwise the applier is still reading its backlog from the files, and the next scrub tries again.

    # --- deletions

    def _delete_next_segment(self) -> None:
        if self._log.obsolete_segments and not self._is_deleting:
            self._is_deleting = True
            self._run_in_background(partial(self._delete_file, self._log.obsolete_segments[0].path))

    def _delete_file(self, path: Path) -> None:
        """Delete a segment file. Runs on a worker thread."""
        self._options.disk.remove(path)
        # Otherwise the next append might have to wait until the file system has recorded thousands of deletions.
        self._options.disk.sync_directory(self._log.directory)
        self._post(self._finish_deletion)

    def _finish_deletion(self) -> None:
        self._is_deleting = False
        self._log.obsolete_segments.popleft()
        self._delete_next_segment()
