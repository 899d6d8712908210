"""The on-disk Raft log: its file format (docs/formats/raft-log.md) and its writer.

The log is a sequence of segment files that contain checksummed records. An APPEND record stores entries, and a STATE
record stores the log's metadata. Compaction drops old entries; the "base" is the position of the last dropped entry.
Once startup.py has recovered the log, only the Raft thread writes to it.

Each append is one record and one fdatasync, so the entries and the hard state become durable atomically.
"""

from __future__ import annotations

import copy
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from quiesce import reasons
from quiesce.errors import DiskFailed
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.options import SEGMENT_BYTES, SaltGenerator, generate_salt
from quiesce_node.raft.timing import OperationTimer

FORMAT_VERSION = 1
SECTOR_BYTES = 512
_LOST_TAIL_SUFFIX = ".lost"
LOST_TAIL_FILE = f"tail{_LOST_TAIL_SUFFIX}"

_SEGMENT_MAGIC = b"QSCRAFT\n"
# magic, format version, segment number, sequence of the first record, salt. A CRC-32 of these fields follows.
_SEGMENT = struct.Struct("<8sIQQI")
_CRC = struct.Struct("<I")
SEGMENT_HEADER_BYTES = _SEGMENT.size + _CRC.size

RECORD_MAGIC = b"\xf5rec"
# magic, type, payload length, sequence, CRC-32 of the payload. A CRC-32 of these fields follows.
_RECORD = struct.Struct("<4sB3xIQI")
RECORD_HEADER_BYTES = _RECORD.size + _CRC.size

STATE_RECORD = 1
APPEND_RECORD = 2

# term, vote, commit, base index, base term, flags, number of voters, number of learners
_STATE = struct.Struct("<QQQQQBHH")
# term, vote, commit, number of entries
_APPEND = struct.Struct("<QQQI")
# index, term, data length
_ENTRY = struct.Struct("<QQI")
_LAST_INDEX = struct.Struct("<Q")
_DISCARD_FLAG = 1
_LAST_INDEX_FLAG = 2


class HardState(NamedTuple):
    """The state that Raft must never lose: term, vote in that term (0: none) and commit index."""

    term: int
    vote: int
    commit: int


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The index and term that identify a log entry."""

    index: int
    term: int


# Never modified, but not frozen: a frozen instance takes three times as long to create, and a log can contain a
# million entries.
@dataclass(slots=True, unsafe_hash=True)
class StoredEntry:
    """An entry of the log. `data` is the encoded eraftpb.Entry."""

    index: int
    term: int
    data: bytes


class LogState(Struct, frozen=True):
    """The log's metadata. `base` is the position just before the first retained entry.

    This is a Struct because every append calls `replace` on it, which is much slower for a dataclass.
    """

    hard_state: HardState
    base: LogPosition
    voters: tuple[int, ...]
    learners: tuple[int, ...] = ()
    # The entries before this record are no longer valid: a state transfer has replaced them.
    discard: bool = False
    # The last applied Membership, encoded, or empty if there is none yet. The node needs it if it loses its store.
    membership: bytes = b""
    # The index of the last entry, in case the record that contains it gets damaged. Only set on disk; 0 if absent.
    last_index: int = 0

    def encode(self) -> bytes:
        """Return the payload of a STATE record."""
        nodes = (*self.voters, *self.learners)
        base = self.base
        flags = _DISCARD_FLAG if self.discard else 0
        last_index = b""
        if self.last_index:
            flags |= _LAST_INDEX_FLAG
            last_index = _LAST_INDEX.pack(self.last_index)
        fixed = _STATE.pack(*self.hard_state, base.index, base.term, flags, len(self.voters), len(self.learners))
        return fixed + struct.pack(f"<{len(nodes)}Q", *nodes) + last_index + self.membership

    @classmethod
    def decode(cls, payload: bytes) -> LogState:
        """Decode the payload of a STATE record. Raises ValueError if it is malformed.

        The fixed fields are followed by the voter and learner ids, an optional last index, and the membership.
        """
        try:
            term, vote, commit, base_index, base_term, flags, voter_count, learner_count = _STATE.unpack_from(payload)
            node_ids = struct.Struct(f"<{voter_count + learner_count}Q")
            nodes = node_ids.unpack_from(payload, _STATE.size)
            rest = payload[_STATE.size + node_ids.size :]
            last_index = 0
            if flags & _LAST_INDEX_FLAG:
                (last_index,) = _LAST_INDEX.unpack_from(rest)
                rest = rest[_LAST_INDEX.size :]
        except struct.error as error:
            raise ValueError(str(error)) from error
        return cls(
            hard_state=HardState(term, vote, commit),
            base=LogPosition(base_index, base_term),
            voters=nodes[:voter_count],
            learners=nodes[voter_count:],
            discard=bool(flags & _DISCARD_FLAG),
            membership=rest,
            last_index=last_index,
        )


def encode_append(hard_state: HardState, entries: Sequence[StoredEntry]) -> bytes:
    """Return the payload of an APPEND record. It makes the hard state and the entries durable together."""
    headers = [_APPEND.pack(*hard_state, len(entries))]
    contents = []
    for entry in entries:
        headers.append(_ENTRY.pack(entry.index, entry.term, len(entry.data)))
        contents.append(entry.data)
    return b"".join(headers + contents)


def decode_append(payload: bytes) -> tuple[HardState, list[StoredEntry]]:
    """Decode the payload of an APPEND record. Raises ValueError."""
    try:
        term, vote, commit, count = _APPEND.unpack_from(payload)
        offset = _APPEND.size
        data_offset = offset + count * _ENTRY.size
        entries = []
        for index, entry_term, length in _ENTRY.iter_unpack(payload[offset:data_offset]):
            entries.append(StoredEntry(index, entry_term, payload[data_offset : data_offset + length]))
            data_offset += length
    except struct.error as error:
        raise ValueError(str(error)) from error
    if data_offset != len(payload) or len(entries) != count:
        raise ValueError("the entry lengths do not match the record length")
    return HardState(term, vote, commit), entries


class SegmentHeader(NamedTuple):
    """The header of a segment file. The random salt prevents user data from looking like a valid record."""

    number: int
    first_sequence: int
    salt: int

    def encode(self) -> bytes:
        """Return the bytes at the start of the file."""
        fixed = _SEGMENT.pack(_SEGMENT_MAGIC, FORMAT_VERSION, *self)
        return fixed + _CRC.pack(zlib.crc32(fixed))

    @classmethod
    def decode(cls, data: bytes) -> SegmentHeader:
        """Decode the start of a segment file. Raises ValueError."""
        header_bytes = data[: _SEGMENT.size]
        if len(data) < SEGMENT_HEADER_BYTES or _CRC.unpack_from(data, _SEGMENT.size)[0] != zlib.crc32(header_bytes):
            raise ValueError("the segment header is not valid")
        magic, version, number, first_sequence, salt = _SEGMENT.unpack(header_bytes)
        if magic != _SEGMENT_MAGIC or version != FORMAT_VERSION:
            raise ValueError(f"the file is not a Raft log in format version {FORMAT_VERSION}")
        return cls(number, first_sequence, salt)


class RecordHeader(NamedTuple):
    """The header of a record."""

    type: int
    length: int
    sequence: int
    payload_crc: int


def encode_record(record_type: int, sequence: int, payload: bytes, salt: int) -> bytes:
    """Encode a record: header, header checksum and payload."""
    header = _RECORD.pack(RECORD_MAGIC, record_type, len(payload), sequence, zlib.crc32(payload, salt))
    return header + _CRC.pack(zlib.crc32(header, salt)) + payload


def has_header_bit_flip(data: bytes, offset: int, salt: int) -> bool:
    """Return whether a valid record header would be at `offset` if a single bit were flipped."""
    header = data[offset : offset + RECORD_HEADER_BYTES]
    for bit in range(8 * len(header)):
        flipped = bytearray(header)
        flipped[bit // 8] ^= 1 << bit % 8
        if decode_record_header(bytes(flipped), 0, salt) is not None:
            return True
    return False


def decode_record_header(data: bytes, offset: int, salt: int) -> RecordHeader | None:
    """Return the header of the record at `offset`, or None if it is not valid."""
    if offset + RECORD_HEADER_BYTES > len(data):
        return None
    header = data[offset : offset + _RECORD.size]
    if _CRC.unpack_from(data, offset + _RECORD.size)[0] != zlib.crc32(header, salt):
        return None
    magic, record_type, length, sequence, payload_crc = _RECORD.unpack(header)
    if magic != RECORD_MAGIC:
        return None
    return RecordHeader(record_type, length, sequence, payload_crc)


# An empty store is the state at this log position. The log of a new cluster starts after it.
INITIAL_INDEX = 5
INITIAL_TERM = 1
# A cluster created from an older cluster's data advances its log index by this much. The older cluster's log never
# gets that far, so an index in its data cannot be mistaken for a new one (docs/decisions/0006).
INDEX_STEP = 1_000_000_000


@dataclass(slots=True)
class SegmentFile:
    """A segment on disk. Any entries in it above `last_index` have been replaced, and are no longer valid."""

    number: int
    path: Path
    size: int
    last_index: int
    # The CRC-32 of the first `size` bytes, as they were written or recovered.
    crc: int

    def is_intact(self, disk: Disk) -> bool:
        """Return whether the file on disk still matches `crc`. Data that was appended after `size` is ignored."""
        try:
            return zlib.crc32(memoryview(disk.read(self.path))[: self.size]) == self.crc
        except DiskFailed:
            return False


def get_segment_path(directory: Path, number: int) -> Path:
    """Return the path of a segment. While the segment is being created, the suffix is `.new`."""
    return directory / f"{number:020d}.log"


def invalidate_entries_from(index: int, segments: Sequence[SegmentFile]) -> bool:
    """Mark the entries at or after `index` as replaced in `segments`. Return whether there were any."""
    any_replaced = False
    for segment in segments:
        if segment.last_index >= index:
            segment.last_index = index - 1
            any_replaced = True
    return any_replaced


def write_segment(
    directory: Path, header: SegmentHeader, state: LogState, disk: Disk, entries: Sequence[StoredEntry] = ()
) -> SegmentFile:
    """Create a segment that starts with `state` and `entries`. After a crash it is complete or absent."""
    path = get_segment_path(directory, header.number)
    temporary_path = path.with_suffix(".new")
    disk.remove(temporary_path)
    data = header.encode() + encode_record(STATE_RECORD, header.first_sequence, state.encode(), header.salt)
    if entries:
        payload = encode_append(state.hard_state, entries)
        data += encode_record(APPEND_RECORD, header.first_sequence + 1, payload, header.salt)
    descriptor = disk.create(temporary_path)
    try:
        disk.write(descriptor, data, temporary_path)
        disk.sync(descriptor, temporary_path)
    finally:
        disk.close(descriptor)
    disk.rename(temporary_path, path)
    last_index = entries[-1].index if entries else 0
    return SegmentFile(header.number, path, size=len(data), last_index=last_index, crc=zlib.crc32(data))


def mark_tail_lost(directory: Path, disk: Disk) -> None:
    """Write a durable marker that acknowledged entries may be missing, which makes the node delay its vote."""
    if not disk.list(directory, _LOST_TAIL_SUFFIX):
        disk.close(disk.create(directory / LOST_TAIL_FILE))
    disk.sync_directory(directory)


def initialise_log(
    directory: Path,
    *,
    index: int = INITIAL_INDEX,
    term: int = INITIAL_TERM,
    voters: Sequence[int],
    learners: Sequence[int] = (),
    disk: Disk | None = None,
    new_salt: SaltGenerator = generate_salt,
) -> None:
    """Write the log of a new cluster. Its first entry will have the index `index` + 1.

    The state machine must already be at (`index`, `term`). It may be empty if `index` is INITIAL_INDEX.

    Raises:
        DirectoryNotEmpty: the directory already contains a log.
        DiskFailed: a disk operation failed.
    """
    disk = disk or Disk()
    disk.make_directory(directory)
    if disk.list(directory, ".log"):
        raise reasons.directory_not_empty(path=directory)
    hard_state = HardState(term=term, vote=0, commit=index)
    state = LogState(hard_state, LogPosition(index, term), tuple(voters), tuple(learners))
    write_segment(directory, SegmentHeader(number=1, first_sequence=1, salt=new_salt()), state, disk)
    disk.sync_directory(directory.parent)


class DurableLog:
    """A node's Raft log, open for appending. Used by the Raft thread. Every method may raise DiskFailed."""

    def __init__(
        self,
        directory: Path,
        *,
        state: LogState,
        segments: list[SegmentFile],
        next_sequence: int,
        salt: int,
        disk: Disk,
        segment_bytes: int = SEGMENT_BYTES,
        new_salt: SaltGenerator = generate_salt,
    ) -> None:
        """Open the last of the Raft log's segment files for appending.

        `next_sequence` is the sequence number of the next record, and `salt` seeds that segment's record checksums.
        """
        self._directory = directory
        self.state = state
        self._segments = segments
        self._sequence = next_sequence
        self._salt = salt
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._new_salt = new_salt
        self._descriptor = disk.open(segments[-1].path)
        self.timer = OperationTimer()
        # Total size of all segments in bytes.
        self.size = sum(segment.size for segment in segments)
        # Set when damage caused the log to be rewritten, and cleared once the repair has been reported.
        self.was_repaired = False

    @property
    def active_path(self) -> Path:
        """The path of the segment that is being written."""
        return self._segments[-1].path

    def append(self, hard_state: HardState, entries: Sequence[StoredEntry]) -> None:
        """Write entries and hard state as one record, and return after it is on disk.

        If the log already has an entry with the first new index, that entry and all later ones are replaced.
        """
        if self._segments[-1].size >= self._segment_bytes:
            self._start_new_segment(self.state)
        self.state = replace(self.state, hard_state=hard_state)
        if not entries:
            self._write_state()
            return
        self._write_record(APPEND_RECORD, encode_append(hard_state, entries))
        if invalidate_entries_from(entries[0].index, self._segments):
            self.remove_compacted_segments()
        self._segments[-1].last_index = entries[-1].index

    def record_membership(self, hard_state: HardState, membership: bytes) -> None:
        """Write an encoded Membership that the store has applied, together with the hard state."""
        self.state = replace(self.state, hard_state=hard_state, membership=membership)
        self._write_state()

    def list_segments(self) -> list[SegmentFile]:
        """Return a copy of each segment's metadata, oldest first, for use on another thread."""
        return [copy.copy(segment) for segment in self._segments]

    def reset(self, state: LogState, entries: Sequence[StoredEntry] = ()) -> None:
        """Atomically replace the whole log with a new, self-contained segment that holds `state` and `entries`."""
        self._start_new_segment(replace(state, discard=True), entries)
        self.state = replace(state, discard=False)
        self._remove_oldest_segments(len(self._segments) - 1)

    def find_compaction_index(self, max_index: int, keep_bytes: int) -> int:
        """Return the index up to which whole segments can be removed, or 0.

        The index is at most `max_index`, and at least `keep_bytes` of log remain.
        """
        remaining_bytes = self.size
        compaction_index = 0
        for segment in self._segments[:-1]:
            remaining_bytes -= segment.size
            if segment.last_index > max_index or remaining_bytes < keep_bytes:
                break
            compaction_index = max(compaction_index, segment.last_index)
        return compaction_index if compaction_index > self.state.base.index else 0

    def compact(self, base: LogPosition) -> None:
        """Drop the entries up to `base`, and remove the segments that hold no later entries."""
        hard_state = self.state.hard_state
        # The stored commit index may be stale. It can be raised, because only committed entries are ever dropped.
        hard_state = hard_state._replace(commit=max(hard_state.commit, base.index))
        self.state = replace(self.state, base=base, hard_state=hard_state)
        self._write_state()
        self.remove_compacted_segments()

    def remove_compacted_segments(self) -> None:
        """Remove the oldest segments that hold no entry after the base."""
        count = 0
        for segment in self._segments[:-1]:
            if segment.last_index > self.state.base.index:
                break
            count += 1
        self._remove_oldest_segments(count)

    def is_tail_lost(self) -> bool:
        """Return whether this or an earlier process called `mark_tail_lost`."""
        return bool(self._disk.list(self._directory, _LOST_TAIL_SUFFIX))

    def clear_tail_lost(self) -> None:
        """Undo `mark_tail_lost`. If the marker reappears after a crash, the node merely delays its vote again."""
        self._disk.remove(self._directory / LOST_TAIL_FILE)

    def sync(self) -> None:
        """Make the last segment and all file names durable."""
        self._disk.sync(self._descriptor, self.active_path)
        self._disk.sync_directory(self._directory)

    def close(self) -> None:
        """Close the file. Everything is on disk already."""
        self._disk.close(self._descriptor)

    def _write_state(self) -> None:
        last_index = max(self.state.base.index, *(segment.last_index for segment in self._segments))
        self._write_record(STATE_RECORD, replace(self.state, last_index=last_index).encode())

    def _write_record(self, record_type: int, payload: bytes) -> None:
        active = self._segments[-1]
        data = encode_record(record_type, self._sequence, payload, self._salt)
        with self.timer.measure(len(data)):
            self._disk.write(self._descriptor, data, active.path)
            self._disk.sync(self._descriptor, active.path)
        self._sequence += 1
        active.size += len(data)
        active.crc = zlib.crc32(data, active.crc)
        self.size += len(data)

    def _start_new_segment(self, state: LogState, entries: Sequence[StoredEntry] = ()) -> None:
        salt = self._new_salt()
        header = SegmentHeader(self._segments[-1].number + 1, self._sequence, salt)
        with self.timer.measure():
            segment = write_segment(self._directory, header, state, self._disk, entries)
        self._disk.close(self._descriptor)
        self._descriptor = self._disk.open(segment.path)
        self._segments.append(segment)
        self.size += segment.size
        self._sequence += 2 if entries else 1
        self._salt = salt

    def _remove_oldest_segments(self, count: int) -> None:
        # Remove the oldest first, so that the remaining segments are consecutive after a crash.
        for segment in self._segments[:count]:
            self._disk.remove(segment.path)
            self.size -= segment.size
        if count:
            self._disk.sync_directory(self._directory)
            del self._segments[:count]
