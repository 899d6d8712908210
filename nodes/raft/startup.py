"""Starts a Raft node from its disk: reads the log, aligns it with the store, and creates the Raft core.

`parse_segment` distinguishes a write that a crash cut short from damage. Only the first is repaired.
"""

from __future__ import annotations

import gc
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import structlog
from msgspec.structs import replace

from nodes.raft.applier import StateMachine
from nodes.raft.disk import Disk
from nodes.raft.log import (
    APPEND_RECORD,
    INITIAL_INDEX,
    RECORD_HEADER_BYTES,
    RECORD_MAGIC,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    STATE_RECORD,
    DurableLog,
    HardState,
    LogPosition,
    LogState,
    RecordHeader,
    SegmentFile,
    SegmentHeader,
    StoredEntry,
    decode_append,
    decode_record_header,
    has_header_bit_flip,
    invalidate_entries_from,
)
from nodes.raft.membership import RaftConfiguration, to_raft_configuration
from nodes.raft.options import SEGMENT_BYTES, ConsensusOptions, SaltGenerator, generate_salt
from quiesce import reasons
from quiesce.errors import DamagedStore, QuiesceError
from quiesce_core._native import RaftCore

_log = structlog.get_logger(__name__)


def recover_raft_state(
    node_id: int, directory: Path, state: StateMachine, options: ConsensusOptions, *, priority: int
) -> tuple[RaftCore, DurableLog, int]:
    """Recover the log in `directory`, and create a core that continues from its end. Blocking.

    The third value is the index of the last entry that the store has applied.

    Raises:
        DamagedLog: the log is damaged, or belongs to another store.
        DamagedStore: the store is too old, and the log no longer has the entries that it needs next.
        DiskFailed: a disk operation failed.
    """
    # Keep `incoming`: the leader can resume an interrupted transfer from it.
    options.disk.remove_tree(directory / "outgoing")
    with _disable_gc():
        recovered = recover_log(
            directory, disk=options.disk, segment_bytes=options.segment_bytes, new_salt=options.new_salt
        )
    applied = align_log_with_store(recovered, state.applied, str(directory.parent))
    log, last_position = recovered.log, recovered.last_position
    log_state = log.state
    # The configuration in the log dates from the start of the cluster, or from the last installed checkpoint. So the
    # membership in the store is preferred.
    configured = RaftConfiguration(list(log_state.voters), list(log_state.learners))
    if (membership := state.membership) is not None:
        configured = to_raft_configuration(membership)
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
        priority=priority,
    )
    _log.info(
        "log recovered",
        applied=applied,
        first=log_state.base.index + 1,
        last=last_position.index,
        term=last_position.term,
    )
    return core, log, applied


@contextmanager
def _disable_gc() -> Iterator[None]:
    """Disable the garbage collector: it would scan a million new entries repeatedly, and none of them is garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@dataclass(slots=True)
class RecoveredLog:
    """A log that was read from disk. It is open for appending. `entries` are those after its base."""

    log: DurableLog
    entries: list[StoredEntry]

    @property
    def last_position(self) -> LogPosition:
        """The log position of the last entry."""
        return LogPosition(self.entries[-1].index, self.entries[-1].term) if self.entries else self.log.state.base

    def get_term_at(self, index: int) -> int | None:
        """Return the term of an entry, or None if the entry is not in the log."""
        base = self.log.state.base
        if index == base.index:
            return base.term
        offset = index - base.index - 1
        return self.entries[offset].term if 0 <= offset < len(self.entries) else None


def recover_log(
    directory: Path,
    *,
    disk: Disk | None = None,
    segment_bytes: int = SEGMENT_BYTES,
    new_salt: SaltGenerator = generate_salt,
) -> RecoveredLog:
    """Read the log in `directory`, and cut off a torn tail.

    Raises:
        DamagedLog: the log is damaged elsewhere than at the end of the last segment.
        DiskFailed: a disk operation failed.
    """
    disk = disk or Disk()
    for unfinished in disk.list(directory, ".new"):
        disk.remove(unfinished)
    paths = disk.list(directory, ".log")
    if not paths:
        raise build_damaged_log_error(directory, 0, "there is no log")
    replay = _LogReplay()
    files: list[SegmentFile] = []
    for path in paths:
        data = disk.read(path)
        segment = _parse_segment_file(path, data, is_last=path is paths[-1])
        replay.replay_segment(path, segment)
        if segment.length < len(data):
            disk.truncate(path, segment.length)
        if replay.replaced_from is not None:
            invalidate_entries_from(replay.replaced_from, files)
        files.append(SegmentFile(segment.header.number, path, segment.length, replay.segment_last_index))
    state = replay.validate_final_state(paths[-1], files[-1].size)
    log = DurableLog(
        directory,
        state=state,
        segments=files,
        next_sequence=replay.sequence,
        salt=replay.salt,
        disk=disk,
        segment_bytes=segment_bytes,
        new_salt=new_salt,
    )
    # If the previous process was killed, its last record or the name of its last segment may be only in the page cache.
    log.sync()
    log.remove_compacted_segments()
    return RecoveredLog(log, replay.entries)


def align_log_with_store(recovered: RecoveredLog, applied: tuple[int, int], store_path: str) -> int:
    """Align the log with the last entry that the store has applied. Return the index of that entry.

    A received checkpoint is installed in the store before it is recorded in the log. So if the store is ahead of the
    log, the node crashed in between. Then the log restarts after the position of the store.

    Raises:
        DamagedLog: the store has applied a different entry than the log has committed.
        DamagedStore: the log no longer has the next entries that the store needs.
    """
    state = recovered.log.state
    index, term = applied
    if index < state.base.index:
        # An empty store is the state at INITIAL_INDEX.
        if index == 0 and state.base.index <= INITIAL_INDEX:
            return state.base.index
        detail = f"it has the state at index {index}, but the log starts after index {state.base.index}"
        raise DamagedStore(path=store_path, detail=detail)
    hard_state = state.hard_state
    if recovered.get_term_at(index) == term:
        if index > hard_state.commit:
            recovered.log.state = replace(state, hard_state=hard_state._replace(commit=index))
        return index
    if index <= hard_state.commit:
        detail = f"entry {index} has term {recovered.get_term_at(index)}, but the store applied it with term {term}"
        raise build_damaged_log_error(recovered.log.active_path, 0, detail)
    new_hard_state = hard_state if hard_state.term >= term else HardState(term, 0, 0)
    recovered.log.reset(replace(state, hard_state=new_hard_state._replace(commit=index), base=LogPosition(index, term)))
    recovered.entries.clear()
    return index


def build_damaged_log_error(path: Path, offset: int, detail: str) -> QuiesceError:
    """Return an error that names the damaged place."""
    return reasons.damaged_log(file=path, byte=offset, detail=detail)


def _parse_segment_file(path: Path, data: bytes, *, is_last: bool) -> ParsedSegment:
    try:
        return parse_segment(data, is_last=is_last)
    except SegmentCorruption as damage:
        raise build_damaged_log_error(path, damage.offset, damage.detail) from damage


_EMPTY_HARD_STATE = HardState(0, 0, 0)


@dataclass(slots=True)
class _LogReplay:
    """The result of the records that were read so far."""

    state: LogState | None = None
    # The hard state of the last record. It is not kept in `state`: a log has a million records, and replacing `state`
    # for each of them would take most of the time.
    hard_state: HardState = _EMPTY_HARD_STATE
    entries: list[StoredEntry] = field(default_factory=list)
    segment_number: int = 0
    sequence: int = 0
    salt: int = 0
    segment_last_index: int = 0
    # The lowest index of an entry in the last segment. Entries of older segments from this index on were replaced.
    replaced_from: int | None = None

    def replay_segment(self, path: Path, segment: ParsedSegment) -> None:
        header = segment.header
        if self.segment_number and (header.number, header.first_sequence) != (self.segment_number + 1, self.sequence):
            raise build_damaged_log_error(
                path, 0, f"segment {self.segment_number + 1} from record {self.sequence} on was expected"
            )
        if int(path.stem) != header.number:
            raise build_damaged_log_error(path, 0, f"the file holds segment {header.number}")
        self.segment_number, self.salt = header.number, header.salt
        self.sequence = header.first_sequence
        self.segment_last_index, self.replaced_from = 0, None
        if not segment.records or segment.records[0].type != STATE_RECORD:
            raise build_damaged_log_error(path, segment.length, "the segment does not start with the state of the log")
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
                self.segment_last_index, self.replaced_from = 0, 1
                self.state = replace(self.state, discard=False)
            self.hard_state = self.state.hard_state
            self._drop_entries_through(self.state.base.index)
        elif record.type == APPEND_RECORD:
            assert self.state is not None  # noqa: S101 - a segment starts with one
            self.hard_state, entries = decode_append(record.payload)
            self._append_entries(entries)
        else:
            raise ValueError(f"a record of type {record.type} is not known")

    def _append_entries(self, entries: list[StoredEntry]) -> None:
        if not entries:
            return
        first_index, last_index = entries[0].index, entries[-1].index
        for expected_index, entry in enumerate(entries, first_index):
            if entry.index != expected_index:
                raise ValueError(f"entry {entry.index} does not follow entry {expected_index - 1}")
        self.segment_last_index = last_index
        self.replaced_from = min(first_index, self.replaced_from or first_index)
        if self.entries:
            log_end_index = self.entries[-1].index
            if first_index > log_end_index + 1:
                raise ValueError(f"entry {first_index} does not follow entry {log_end_index}")
            if first_index <= log_end_index:
                # If older segments were removed, the remaining entries may start at any index before the base that a
                # later record sets. They may also be replaced from any such index. `validate_final_state` checks that
                # no entry after the base is missing.
                del self.entries[max(0, first_index - self.entries[0].index) :]
        self.entries += entries

    def _drop_entries_through(self, base_index: int) -> None:
        if self.entries and self.entries[0].index <= base_index:
            del self.entries[: base_index - self.entries[0].index + 1]

    def validate_final_state(self, path: Path, offset: int) -> LogState:
        assert self.state is not None  # noqa: S101 - there is at least one segment
        state = replace(self.state, hard_state=self.hard_state)
        self._drop_entries_through(state.base.index)
        if self.entries and self.entries[0].index != state.base.index + 1:
            raise build_damaged_log_error(
                path, offset, f"entries {state.base.index + 1} to {self.entries[0].index - 1} are missing"
            )
        last_index = self.entries[-1].index if self.entries else state.base.index
        if not state.base.index <= state.hard_state.commit <= last_index:
            raise build_damaged_log_error(
                path, offset, f"index {state.hard_state.commit} is committed and the log ends at {last_index}"
            )
        return state


class LogRecord(NamedTuple):
    """A record that was read."""

    offset: int
    type: int
    payload: bytes


class ParsedSegment(NamedTuple):
    """The valid content of a segment. If the tail is torn, `length` is less than the file size."""

    header: SegmentHeader
    records: list[LogRecord]
    length: int


class SegmentCorruption(Exception):
    """The log is damaged at byte `offset`. The caller, which knows the file, converts this to DamagedLog."""

    def __init__(self, offset: int, detail: str) -> None:
        super().__init__(detail)
        self.offset = offset
        self.detail = detail


def parse_segment(data: bytes, *, is_last: bool) -> ParsedSegment:
    """Return the records of a segment file.

    Every record is synced before the next one is written. So a crash can tear only the last record of the last segment:
    the file ends early, or sectors that never reached the disk read as zeros. Anything else is damage.

    Raises:
        SegmentCorruption: a byte is wrong and a crash cannot explain it.
    """
    try:
        header = SegmentHeader.decode(data)
    except ValueError as error:
        raise SegmentCorruption(0, str(error)) from error
    records: list[LogRecord] = []
    offset = SEGMENT_HEADER_BYTES
    while offset < len(data):
        sequence = header.first_sequence + len(records)
        record_header = decode_record_header(data, offset, header.salt)
        if record_header is not None and record_header.sequence != sequence:
            raise SegmentCorruption(offset, f"record {sequence} was expected and {record_header.sequence} found")
        end = offset + RECORD_HEADER_BYTES + (record_header.length if record_header else 0)
        payload = data[offset + RECORD_HEADER_BYTES : end]
        if record_header is None or end > len(data) or zlib.crc32(payload, header.salt) != record_header.payload_crc:
            if not is_last:
                raise SegmentCorruption(offset, "the record is not valid, and others were written after it")
            _check_torn_write(data, offset, header.salt, record_header)
            break
        records.append(LogRecord(offset, record_header.type, payload))
        offset = end
    return ParsedSegment(header, records, offset)


def _check_torn_write(data: bytes, offset: int, salt: int, header: RecordHeader | None) -> None:
    """Raise Damage unless the bytes at `offset` can be the remains of a write that a crash cut short."""
    if header is None and len(data) - offset < RECORD_HEADER_BYTES:
        return
    end = None if header is None else offset + RECORD_HEADER_BYTES + header.length
    if end is not None and end > len(data):
        return
    if end is not None and end < len(data):
        raise SegmentCorruption(offset, "the record's checksum is wrong, and more follows it")
    # Check for a flipped bit first: a damaged record may contain zeros, and the check for zero sectors would accept it.
    payload = data[offset + RECORD_HEADER_BYTES :]
    if (
        has_header_bit_flip(data, offset, salt)
        if header is None
        else has_single_bit_flip(payload, header.payload_crc, salt)
    ):
        raise SegmentCorruption(offset, "one bit of the record is wrong")
    next_offset = data.find(RECORD_MAGIC, offset + 1)
    while next_offset >= 0:
        if decode_record_header(data, next_offset, salt) is not None:
            raise SegmentCorruption(offset, f"the record is not valid, and another follows it at byte {next_offset}")
        next_offset = data.find(RECORD_MAGIC, next_offset + 1)
    if not _has_zero_sector(data, offset):
        raise SegmentCorruption(offset, "the record's checksum is wrong")


def _has_zero_sector(data: bytes, offset: int) -> bool:
    while offset < len(data):
        end = min((offset // SECTOR_BYTES + 1) * SECTOR_BYTES, len(data))
        if not any(data[offset:end]):
            return True
        offset = end
    return False


# Longer payloads are not checked, because they may match by chance. At this size the probability is 1 in 2,000.
MAX_BIT_FLIP_CHECK_BYTES = 256 << 10


def has_single_bit_flip(data: bytes, crc: int, salt: int) -> bool:
    """Return whether the CRC would be right if a single bit of `data`, or of the CRC, were flipped."""
    difference = zlib.crc32(data, salt) ^ crc
    if difference.bit_count() == 1:
        return True
    if len(data) > MAX_BIT_FLIP_CHECK_BYTES:
        return False
    # A CRC is linear: the difference is the CRC of the flipped bit alone, carried through all later bytes. So step back
    # byte by byte until the difference is a value that a single bit produces.
    for _ in range(len(data)):
        if difference in _SINGLE_BIT_CRCS:
            return True
        index, value = _BY_HIGH_BYTE[difference >> 24]
        difference = (difference ^ value) << 8 & 0xFFFFFFFF | index
    return False


def _build_crc_table() -> tuple[int, ...]:
    table = []
    for value in range(256):
        for _ in range(8):
            value = value >> 1 ^ (0xEDB88320 if value & 1 else 0)  # noqa: PLW2901
        table.append(value)
    return tuple(table)


_CRC_TABLE = _build_crc_table()
_BY_HIGH_BYTE = {value >> 24: (index, value) for index, value in enumerate(_CRC_TABLE)}
_SINGLE_BIT_CRCS = frozenset(_CRC_TABLE[1 << bit] for bit in range(8))
