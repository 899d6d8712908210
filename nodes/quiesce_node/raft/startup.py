"""Raft recovery at startup: reads the log from disk, aligns it with the store, and creates the Raft core.

This runs on a worker thread before the Raft thread starts. Only `rewrite_log` is also used later, on the Raft thread.

Only the end of the log is replayed, because each segment starts with a summary of the log before it.
A torn tail (a final write that a crash interrupted) is truncated. Damaged entries are dropped if they are committed
and are followed by intact records. Any other damage stops the node.
See docs/decisions/0190-a-node-repairs-its-store.md.
"""

import errno
import gc
import itertools
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import structlog
from msgspec.structs import replace

from quiesce.errors import DamagedLog, DamagedStore, DiskFailed, QuiesceError
from quiesce_core._native import RaftCore
from quiesce_node.raft.applier import StateMachine
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.log import (
    APPEND_RECORD,
    INITIAL_INDEX,
    STATE_RECORD,
    DurableLog,
    HardState,
    LogPosition,
    LogState,
    SegmentFile,
    StoredEntry,
    decode_append,
    extend_term_starts,
    mark_tail_lost,
    parse_segment_name,
)
from quiesce_node.raft.membership import (
    RaftConfiguration,
    read_logged_membership,
    record_membership,
    to_raft_configuration,
)
from quiesce_node.raft.options import SEGMENT_BYTES, ConsensusOptions, SaltGenerator, generate_salt
from quiesce_node.raft.segment_parser import (
    LogRecord,
    ParsedSegment,
    SegmentCorruption,
    parse_segment,
    parse_summary,
    salvage_segment,
)

_log = structlog.get_logger(__name__)


def recover_raft_state(
    node_id: int, directory: Path, state: StateMachine, options: ConsensusOptions, *, priority: int
) -> tuple[RaftCore, DurableLog, int]:
    """Recover the log in `directory`, align it with the store, and create a Raft core from both. Blocking.

    Return the core, the open log, and the index of the last applied entry. For a node without a store, that index is
    the log's base, just before its first entry. If recovery had to skip damage, the log is rewritten.

    Raises:
        DamagedLog: the log is damaged, or belongs to another store.
        DamagedStore: the store is so old that the log no longer contains the entries it needs next.
        DiskFailed: a disk operation failed.
    """
    # Outgoing checkpoints are useless after a restart. `incoming` is kept, because the leader can resume that transfer.
    options.disk.remove_tree(directory / "outgoing")
    with _disable_gc():
        recovered = recover_log(
            directory,
            applied=LogPosition(*state.applied),
            disk=options.disk,
            segment_bytes=options.segment_bytes,
            new_salt=options.new_salt,
        )
    log = recovered.log
    if recovered.cut_bytes:
        _log.warning(
            "the incomplete end of the Raft log was cut off. Unless the machine has lost power, check its disk",
            file=str(log.active_path),
            bytes=recovered.cut_bytes,
        )

    try:
        store_index, _ = state.applied
        is_store_ahead_of_log = store_index > recovered.last_position.index > 0
        if is_store_ahead_of_log:
            # Either a crash interrupted a state transfer, or the log was truncated exactly at a record boundary. The
            # marker delays this node's vote: without entries that it acknowledged, it could elect an outdated leader.
            mark_tail_lost(directory, options.disk)
        applied = log.state.base.index
        if options.has_store:
            applied = align_log_with_store(recovered, state.applied, str(directory.parent))
        configured = _find_configuration(recovered, state, has_store=options.has_store)
    except QuiesceError:
        log.close()
        raise

    log_state = log.state
    last_position = recovered.last_position
    older_index = last_position.index - len(recovered.entries)
    core = RaftCore(
        node_id=node_id,
        applied=applied,
        hard_state=(log_state.hard_state.term, log_state.hard_state.vote, log_state.hard_state.commit),
        voters=configured.voters,
        learners=configured.learners,
        base=(log_state.base.index, log_state.base.term),
        entries=[entry.data for entry in recovered.entries],
        election_tick=options.election_ticks,
        heartbeat_tick=options.heartbeat_ticks,
        max_size_per_msg=options.message_bytes,
        max_inflight_msgs=options.inflight_messages,
        max_inflight_bytes=options.inflight_bytes,
        priority=priority,
        older=(older_index, [(start.index, start.term) for start in log.term_starts if start.index <= older_index]),
    )

    if recovered.damage is not None and options.has_store:
        _log.error("the Raft log is damaged in entries that are no longer needed", **recovered.damage.fields)
        durable_index = state.sync_applied_entries()
        if older_index == log_state.base.index:
            rewrite_log(core, log, durable_index, options)
        else:
            # An old segment is missing. The later ones are intact, and remain.
            log.compact(log_state.base)
            log.was_repaired = True
    elif recovered.damage is not None:
        # The node may still refuse its repair, so the files stay until the new store is installed.
        log.obsolete_segments.clear()
    if state.membership is not None:
        # Keep a copy in the log, so that the node still knows its peers if it loses its store.
        record_membership(log, state.membership, log.state.hard_state)
    _log.info(
        "log recovered",
        applied=applied,
        first=log_state.base.index + 1,
        last=last_position.index,
        term=last_position.term,
    )
    return core, log, applied


def _find_configuration(recovered: RecoveredLog, state: StateMachine, *, has_store: bool) -> RaftConfiguration:
    """Return the voters and learners. Raises DamagedLog if they are missing from both the store and the log."""
    membership = state.membership if has_store else read_logged_membership(recovered.log)
    if membership is not None:
        return to_raft_configuration(membership)
    # These date from the start of the cluster, or from the last installed checkpoint.
    log_state = recovered.log.state
    if recovered.damage is not None and not log_state.voters:
        raise recovered.damage
    return RaftConfiguration(list(log_state.voters), list(log_state.learners))


def rewrite_log(core: RaftCore, log: DurableLog, durable_index: int, options: ConsensusOptions) -> None:
    """Replace the files of a damaged log with the entries in memory. The core must have nothing left to write.

    The store has durably applied the entries up to `durable_index`, so only the last `keep_bytes` of them are kept.
    Entries that are not cached are dropped, so the store must not need them.

    Raises:
        DiskFailed: a disk operation failed.
    """
    status = core.status()
    tail = core.encode_tail(min(durable_index, status.applied), options.keep_bytes)
    entries = [StoredEntry(*entry) for entry in tail]
    base_index = status.last_index - len(entries)
    base = LogPosition(base_index, core.term_at(base_index) or 0)

    # The directory itself may be missing.
    options.disk.make_directory(log.directory)
    options.disk.sync_directory(log.directory.parent)
    log.reset(replace(log.state, base=base, hard_state=HardState(status.term, status.vote, status.commit)), entries)
    core.compact(base_index)
    log.was_repaired = True
    _log.warning("the Raft log was rewritten", first=base_index + 1, last=status.last_index)


@contextmanager
def _disable_gc() -> Iterator[None]:
    """Disable the garbage collector: it would scan the new entries repeatedly, and none of them is garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@dataclass(slots=True)
class RecoveredLog:
    """A log that was read from disk and is open for appending, together with its last `entries`.

    These include every entry that is not known to be committed. Earlier entries were not read.
    """

    log: DurableLog
    entries: list[StoredEntry]
    # The damage that recovery skipped, if any. It remains in the files until the log is rewritten.
    damage: QuiesceError | None = None
    # The size of the torn tail that was cut off.
    cut_bytes: int = 0

    @property
    def last_position(self) -> LogPosition:
        """The log position of the last entry."""
        last_index = self.log.last_index
        return LogPosition(last_index, self.log.get_term_at(last_index) or 0)


def recover_log(
    directory: Path,
    *,
    applied: LogPosition | None = None,
    disk: Disk | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    new_salt: SaltGenerator = generate_salt,
) -> RecoveredLog:
    """Replay the last segments in `directory`, truncate a torn tail, and open the log for appending.

    `applied` is the store's log position. If given, damage that only affects committed entries is skipped, and the
    log then starts after the damage. If None, any damage is an error.

    Raises:
        DamagedLog: the log has damage that cannot be skipped. No segment was changed.
        DiskFailed: a disk operation failed.
    """
    disk = disk or Disk()
    # A `.new` file is a segment whose creation was interrupted by a crash.
    for unfinished in disk.list(directory, ".new"):
        disk.remove(unfinished)
    files = _list_segments(directory, disk)
    contents = _read_last_segments(files, applied.index if applied else 0, disk)
    older_count = len(files) - len(contents)

    replay = _LogReplay(applied)
    for file, data in zip(files[older_count:], contents, strict=True):
        length = replay.replay_file(file, data, is_last=file is files[-1])
        file.size = length
        file.crc = zlib.crc32(memoryview(data)[:length])
    for file in files[:older_count]:
        file.size = disk.measure_size(file.path)

    # `data` and `length` now describe the last segment, which is the only one that can have a torn tail.
    path = files[-1].path
    state = replay.validate_final_state(path, length)
    term_starts = replay.list_term_starts(state.base)
    files[-1].last_index = replay.entries[-1].index if replay.entries else max(state.base.index, replay.older_index)

    first_index = _find_first_available_index(files[: older_count + 1])
    if state.base.index < min(first_index - 1, replay.older_index):
        detail = f"the segment with entry {first_index - 1} is missing"
        replay.damage = build_damaged_log_error(directory, 0, detail)
        if applied is None:
            raise replay.damage
        # The missing entries precede the replayed segments, so they are committed.
        terms = [state.base.term] + [start.term for start in term_starts if start.index < first_index]
        hard_state = state.hard_state._replace(commit=max(state.hard_state.commit, first_index - 1))
        state = replace(state, base=LogPosition(first_index - 1, terms[-1]), hard_state=hard_state)
        term_starts = [start for start in term_starts if start.index >= first_index]

    if length < len(data):
        # Disk damage can look like a torn write, so the tail may have been acknowledged. The marker makes the node
        # delay its vote, and must be durable before the evidence is truncated.
        mark_tail_lost(directory, disk)
        disk.truncate(path, length)

    log = DurableLog(
        directory,
        state=state,
        segments=files,
        term_starts=term_starts,
        next_sequence=replay.sequence,
        salt=replay.salt,
        disk=disk,
        segment_bytes=segment_bytes,
        new_salt=new_salt,
    )
    # If the previous process was killed, its last record or the name of its last segment may be only in the page cache.
    log.sync()
    return RecoveredLog(log, replay.entries, replay.damage, cut_bytes=len(data) - length)


def _list_segments(directory: Path, disk: Disk) -> list[SegmentFile]:
    """Return the segments, oldest first. Their names give the entries of all but the last. Raises DamagedLog."""
    files = []
    for path in disk.list(directory, ".log"):
        file = parse_segment_name(path)
        if file is None:
            raise build_damaged_log_error(path, 0, "the file does not have the name of a segment")
        files.append(file)
    if not files:
        raise build_damaged_log_error(directory, 0, "there is no log")
    # A segment replaces the entries of all earlier segments from its first index onward.
    replaced_from = files[-1].first_index
    for file in reversed(files[:-1]):
        file.last_index = replaced_from - 1
        replaced_from = min(replaced_from, file.first_index)
    return files


def _read_last_segments(files: list[SegmentFile], applied_index: int, disk: Disk) -> list[bytes]:
    """Return the content of the segments that must be replayed, oldest first.

    The first of them has an intact summary, and follows a committed entry. So the node verifies every entry that only
    its own log may contain, before it votes or acknowledges anything.
    """
    contents = []
    committed_index = applied_index
    for file in reversed(files):
        data = disk.read(file.path) if file is files[-1] else _read_old_segment(file.path, disk)
        contents.append(data)
        if (summary := parse_summary(data, file.number)) is not None:
            committed_index = max(committed_index, summary.hard_state.commit)
            if summary.last_index <= committed_index:
                break
    return contents[::-1]


def _find_first_available_index(files: list[SegmentFile]) -> int:
    """Return the lowest index in the consecutively numbered segments at the end of `files`."""
    first_index = files[-1].first_index
    for earlier, later in reversed(list(itertools.pairwise(files))):
        if earlier.number + 1 != later.number:
            break
        first_index = min(first_index, earlier.first_index)
    return first_index


def _read_old_segment(path: Path, disk: Disk) -> bytes:
    """Read a segment. If it has a bad sector, return no data, which the replay treats as damage."""
    try:
        return disk.read(path)
    except DiskFailed as error:
        if isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.EIO:
            return b""
        raise


def align_log_with_store(recovered: RecoveredLog, applied: tuple[int, int], store_path: str) -> int:
    """Make the log consistent with `applied`, the store's last (index, term). Return the index to resume from.

    The log and the store are written separately, so they can disagree at startup. There are four cases:

    * The store is behind the log's base (the position before its first entry): an error, unless both are new.
    * The log contains the store's last entry: resume from there.
    * The log committed a different entry at that index: the two do not belong together.
    * The store is ahead: the node crashed after installing a received checkpoint, but before recording it in the
      log. The log is emptied, on disk and in `recovered`, and restarts at the store's position.

    Raises:
        DamagedLog: the store has applied a different entry than the log has committed.
        DamagedStore: the log no longer contains the entries that the store needs next.
    """
    state = recovered.log.state
    store_index, store_term = applied
    if store_index < state.base.index:
        # An empty store is the state at INITIAL_INDEX.
        if store_index == 0 and state.base.index <= INITIAL_INDEX:
            return state.base.index
        detail = f"it is at log index {store_index}, but the log starts after index {state.base.index}"
        raise DamagedStore(path=store_path, detail=detail)

    hard_state = state.hard_state
    if recovered.log.get_term_at(store_index) == store_term:
        # The normal case. The stored commit index may be stale, but an applied entry must have been committed.
        if store_index > hard_state.commit:
            recovered.log.state = replace(state, hard_state=hard_state._replace(commit=store_index))
        return store_index
    if store_index <= hard_state.commit:
        log_term = recovered.log.get_term_at(store_index)
        detail = f"entry {store_index} has term {log_term}, but the store applied it with term {store_term}"
        raise build_damaged_log_error(recovered.log.active_path, 0, detail)

    # The store is ahead of the log. A vote from an older term does not carry over to the store's term.
    new_hard_state = hard_state if hard_state.term >= store_term else HardState(term=store_term, vote=0, commit=0)
    new_hard_state = new_hard_state._replace(commit=store_index)
    recovered.log.reset(replace(state, hard_state=new_hard_state, base=LogPosition(store_index, store_term)))
    recovered.entries.clear()
    return store_index


def build_damaged_log_error(path: Path, offset: int, detail: str) -> QuiesceError:
    """Return a DamagedLog error for a file and byte offset."""
    return DamagedLog(file=path, byte=offset, detail=detail)


_EMPTY_HARD_STATE = HardState(0, 0, 0)
_EMPTY_STATE = LogState(_EMPTY_HARD_STATE, LogPosition(0, 0), ())


@dataclass(slots=True)
class _LogReplay:
    """Rebuilds the log's state and entries by replaying its records, oldest first."""

    # The store's log position, or None if no damage may be skipped.
    applied: LogPosition | None
    # The most recent damage that was skipped.
    damage: QuiesceError | None = None
    # Whether the damaged records may have contained the last entries of the log.
    is_end_unknown: bool = False
    state: LogState = _EMPTY_STATE
    # The hard state of the last record. It is not kept in `state`: a segment can have 100,000 records, and replacing
    # `state` for each of them would take most of the time.
    hard_state: HardState = _EMPTY_HARD_STATE
    entries: list[StoredEntry] = field(default_factory=list)
    segment_number: int = 0
    sequence: int = 0
    salt: int = 0
    # The last index before the replayed entries, and the terms that begin up to there. 0 if those entries are unusable.
    older_index: int = 0
    older_term_starts: tuple[LogPosition, ...] = ()

    def replay_file(self, file: SegmentFile, data: bytes, *, is_last: bool) -> int:
        """Replay a segment, and return its length without a torn tail. Raises DamagedLog."""
        path = file.path
        try:
            segment = parse_segment(data, is_last=is_last)
            summary = _check_segment_start(file, data, segment)
        except SegmentCorruption as corruption:
            damage = build_damaged_log_error(path, corruption.offset, corruption.detail)
            return self._replay_damaged_file(file, data, damage, is_last=is_last)
        header = segment.header
        follows_previous = header.number == self.segment_number + 1 and header.first_sequence == self.sequence
        if self.segment_number and not follows_previous:
            detail = f"expected segment {self.segment_number + 1}, starting at record {self.sequence}"
            self._skip_damage(self.damage or build_damaged_log_error(path, 0, detail))

        # The segment replaces the entries from its first index onward.
        while self.entries and self.entries[-1].index > summary.last_index:
            self.entries.pop()
        if self.damage is None and not self.entries:
            self.older_index = summary.last_index
            self.older_term_starts = summary.term_starts
        self._replay_records(path, segment)
        return segment.length

    def _replay_damaged_file(self, file: SegmentFile, data: bytes, damage: QuiesceError, *, is_last: bool) -> int:
        """Replay the intact records of a damaged segment and return its usable length, or else raise `damage`."""
        try:
            runs = salvage_segment(data, file.number, is_last=is_last)
        except SegmentCorruption as corruption:
            raise damage from corruption
        for run in runs:
            self._skip_damage(damage)
            self._replay_records(file.path, run)
        if is_last:
            return runs[-1].length
        self._skip_damage(damage)
        return len(data)

    def _skip_damage(self, damage: QuiesceError) -> None:
        """Forget all entries so far, because the damaged records may have replaced them."""
        if self.applied is None:
            raise damage
        self.damage = damage
        self.is_end_unknown = True
        self.state = replace(self.state, last_index=0)
        self.entries.clear()
        self.older_index = 0

    def _replay_records(self, path: Path, segment: ParsedSegment) -> None:
        self.segment_number = segment.header.number
        self.salt = segment.header.salt
        self.sequence = segment.header.first_sequence
        for record in segment.records:
            try:
                self._replay_record(record)
            except (ValueError, QuiesceError) as error:
                raise build_damaged_log_error(path, record.offset, str(error)) from error
            self.sequence += 1

    def _replay_record(self, record: LogRecord) -> None:
        if record.type == STATE_RECORD:
            self.state = LogState.decode(record.payload)
            if self.state.discard:
                self.entries.clear()
                self.is_end_unknown = False
                self.older_index = 0
                self.state = replace(self.state, discard=False)
            self.hard_state = self.state.hard_state
            self._drop_entries_through(self.state.base.index)
        elif record.type == APPEND_RECORD:
            self.hard_state, entries = decode_append(record.payload)
            self._append_entries(entries)
        else:
            raise ValueError(f"unknown record type {record.type}")

    def _append_entries(self, entries: list[StoredEntry]) -> None:
        """Replay an APPEND record. Raises ValueError unless its entries continue the log without a gap."""
        if not entries:
            return
        first_index = self.entries[-1].index + 1 if self.entries else entries[0].index
        for expected_index, entry in enumerate(entries, first_index):
            if entry.index != expected_index:
                raise ValueError(f"entry {entry.index} does not follow entry {expected_index - 1}")
        # Intact entries show where the log ends, even if damage was skipped earlier.
        self.is_end_unknown = False
        self.entries += entries

    def list_term_starts(self, base: LogPosition) -> list[LogPosition]:
        """Return the entries after `base` with which a term begins."""
        term_starts = [start for start in self.older_term_starts if base.index < start.index <= self.older_index]
        extend_term_starts(term_starts, base, self.entries)
        return term_starts

    def _drop_entries_through(self, base_index: int) -> None:
        if self.entries and self.entries[0].index <= base_index:
            del self.entries[: base_index - self.entries[0].index + 1]

    def validate_final_state(self, path: Path, offset: int) -> LogState:
        """Return the log's state after all segments were replayed, or raise if the node cannot safely start from it.

        Replay skips damaged records, and keeps the error in `self.damage`. Losing committed entries is tolerable: the
        base (the position before the first entry) moves past them, as if they had been compacted. Losing any other
        entry is not, because this node may have acknowledged it.

        Entries up to the base are dropped from `self.entries`. `path` and `offset` locate the log's end, for errors.

        Raises:
            DamagedLog: uncommitted entries may have been lost, or the commit index lies outside the log.
        """
        state = replace(self.state, hard_state=self.hard_state, last_index=0, term_starts=())
        if self.damage is not None and self.is_end_unknown:
            # No entry follows the damage, so it is harmless only if the store has applied the whole log.
            store_position = self.applied
            if store_position is None:
                raise self.damage
            recorded_log_end = self.state.last_index
            has_applied_whole_log = store_position.index > 0 and store_position.index == recorded_log_end
            if not has_applied_whole_log or store_position.term > self.hard_state.term:
                raise self.damage
            return replace(state, base=store_position, hard_state=self.hard_state._replace(commit=store_position.index))

        self._drop_entries_through(state.base.index)
        if self.entries and self.entries[0].index != max(state.base.index, self.older_index) + 1:
            # There is a gap before the intact entries. A new base can be found only if the gap is committed.
            self.older_index = 0
            detail = f"entries {state.base.index + 1} to {self.entries[0].index - 1} are missing"
            self.damage = self.damage or build_damaged_log_error(path, offset, detail)
            if (base := self._find_base_after_damage()) is None:
                raise self.damage
            hard_state = self.hard_state._replace(commit=max(self.hard_state.commit, base.index))
            state = replace(state, base=base, hard_state=hard_state)
            self._drop_entries_through(base.index)

        last_index = self.entries[-1].index if self.entries else max(state.base.index, self.older_index)
        if not state.base.index <= state.hard_state.commit <= last_index:
            raise build_damaged_log_error(
                path, offset, f"index {state.hard_state.commit} is committed, but the log ends at {last_index}"
            )
        return state

    def _find_base_after_damage(self) -> LogPosition | None:
        """Return a committed position that the intact entries follow, or None if uncommitted entries may be lost."""
        if self.applied is None:
            return None
        first = self.entries[0]
        commit = self.hard_state.commit
        # After an interrupted state transfer, the log may conflict with the store. Either condition rules that out.
        continues_store = commit >= self.applied.index or first.term == self.applied.term
        if first.index == self.applied.index + 1 and continues_store:
            return self.applied
        return LogPosition(first.index, first.term) if first.index <= max(commit, self.applied.index) else None


def _check_segment_start(file: SegmentFile, data: bytes, segment: ParsedSegment) -> LogState:
    """Return the summary with which a segment starts. Raises SegmentCorruption."""
    if file.number != segment.header.number:
        raise SegmentCorruption(0, f"the file holds segment {segment.header.number}, which does not match its name")
    summary = parse_summary(data, file.number)
    if summary is None:
        raise SegmentCorruption(segment.length, "the segment does not start with a state record")
    if summary.last_index + 1 != file.first_index:
        raise SegmentCorruption(
            0, f"the segment starts at entry {summary.last_index + 1}, which does not match its name"
        )
    return summary
