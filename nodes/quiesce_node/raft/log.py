"""The on-disk Raft log: its file format (docs/formats/raft-log.md) and its writer.

The log is a sequence of segment files that contain checksummed records. An APPEND record stores entries, and a STATE
record stores the log's metadata. Compaction drops old entries; the "base" is the position of the last dropped entry.
Each segment holds consecutive entries, and its name contains the first index, so the log needs no index of its entries.
Once startup.py has recovered the log, only the Raft thread writes to it.

Each append is one record and one fdatasync, so the entries and the hard state become durable atomically.
"""

import bisect
import copy
import itertools
import re
import struct
import zlib
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from quiesce.errors import DirectoryNotEmpty, DiskFailed
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.options import SEGMENT_BYTES, SaltGenerator, generate_salt
from quiesce_node.raft.timing import OperationTimer

FORMAT_VERSION = 2
SECTOR_BYTES = 512
_LOST_TAIL_SUFFIX = ".lost"
LOST_TAIL_FILE = f"tail{_LOST_TAIL_SUFFIX}"

# segment number, first index
_SEGMENT_NAME = re.compile(r"([0-9]{20})-([0-9]{20})")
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
_TERM_COUNT = struct.Struct("<I")
# index, term
_TERM_START = struct.Struct("<QQ")
_DISCARD_FLAG = 1
_LAST_INDEX_FLAG = 2
_TERMS_FLAG = 4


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


# Never modified, but not frozen: a frozen instance takes three times as long to create, and a segment can contain
# 100,000 entries.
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
    # The entries after the base with which a term begins. Only set on disk, in the first record of a segment.
    term_starts: tuple[LogPosition, ...] = ()

    def encode(self) -> bytes:
        """Return the payload of a STATE record."""
        nodes = (*self.voters, *self.learners)
        base = self.base
        flags = _DISCARD_FLAG if self.discard else 0
        last_index = b""
        if self.last_index:
            flags |= _LAST_INDEX_FLAG
            last_index = _LAST_INDEX.pack(self.last_index)
        terms = b""
        if self.term_starts:
            flags |= _TERMS_FLAG
            starts = [_TERM_START.pack(start.index, start.term) for start in self.term_starts]
            terms = _TERM_COUNT.pack(len(starts)) + b"".join(starts)
        fixed = _STATE.pack(*self.hard_state, base.index, base.term, flags, len(self.voters), len(self.learners))
        return fixed + struct.pack(f"<{len(nodes)}Q", *nodes) + last_index + terms + self.membership

    @classmethod
    def decode(cls, payload: bytes) -> LogState:
        """Decode the payload of a STATE record. Raises ValueError if it is malformed.

        The fixed fields are followed by the voter and learner ids, the optional fields, and the membership.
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
            term_starts = []
            if flags & _TERMS_FLAG:
                (term_count,) = _TERM_COUNT.unpack_from(rest)
                end = _TERM_COUNT.size + term_count * _TERM_START.size
                offsets = range(_TERM_COUNT.size, end, _TERM_START.size)
                term_starts = [LogPosition(*_TERM_START.unpack_from(rest, offset)) for offset in offsets]
                rest = rest[end:]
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
            term_starts=tuple(term_starts),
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


def find_header_bit_flip(data: bytes, offset: int, salt: int) -> int | None:
    """Return the offset of the byte in which flipping one bit would give a valid record header at `offset`, or None."""
    header = data[offset : offset + RECORD_HEADER_BYTES]
    for bit in range(8 * len(header)):
        flipped = bytearray(header)
        flipped[bit // 8] ^= 1 << bit % 8
        if decode_record_header(bytes(flipped), 0, salt) is not None:
            return offset + bit // 8
    return None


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
    """A segment on disk, which provides the entries from `first_index` to `last_index`.

    Any later entries in the file have been replaced. If all of them have, `last_index` is below `first_index`.
    """

    number: int
    path: Path
    first_index: int
    last_index: int
    size: int = 0
    # The CRC-32 of the first `size` bytes, as they were written or recovered. None if this process has done neither.
    crc: int | None = None
    # The total size of the segments before this one, including those that this process has compacted.
    bytes_before: int = 0


# The last indexes of consecutive segments never decrease, so a binary search can use them.
_LAST_INDEX_OF = attrgetter("last_index")


def parse_segment_name(path: Path) -> SegmentFile | None:
    """Return an empty segment with the number and the first index in a file's name, or None if the name is invalid."""
    match = _SEGMENT_NAME.fullmatch(path.stem)
    if match is None:
        return None
    first_index = int(match[2])
    return SegmentFile(int(match[1]), path, first_index, last_index=first_index - 1)


def write_segment(
    directory: Path, header: SegmentHeader, state: LogState, disk: Disk, entries: Sequence[StoredEntry] = ()
) -> SegmentFile:
    """Create a segment that continues the log after `state.last_index`. After a crash it is complete or absent."""
    first_index = state.last_index + 1
    path = directory / f"{header.number:020d}-{first_index:020d}.log"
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
    last_index = entries[-1].index if entries else state.last_index
    return SegmentFile(header.number, path, first_index, last_index, size=len(data), crc=zlib.crc32(data))


def extend_term_starts(term_starts: list[LogPosition], base: LogPosition, entries: Sequence[StoredEntry]) -> None:
    """Add the terms that begin in `entries`, which continue a log that has this `base` and these `term_starts`."""
    term = term_starts[-1].term if term_starts else base.term
    for entry in entries:
        if entry.term != term:
            term = entry.term
            term_starts.append(LogPosition(entry.index, term))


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
        raise DirectoryNotEmpty(path=directory)
    hard_state = HardState(term=term, vote=0, commit=index)
    state = LogState(hard_state, LogPosition(index, term), tuple(voters), tuple(learners), last_index=index)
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
        term_starts: list[LogPosition],
        next_sequence: int,
        salt: int,
        disk: Disk,
        segment_bytes: int = SEGMENT_BYTES,
        new_salt: SaltGenerator = generate_salt,
    ) -> None:
        """Open the last of the Raft log's segment files for appending.

        `next_sequence` is the sequence number of the next record, and `salt` seeds that segment's record checksums.
        """
        self.directory = directory
        self.state = state
        self._segments = segments
        for previous, segment in itertools.pairwise(segments):
            segment.bytes_before = previous.bytes_before + previous.size
        # The entries after the base with which a term begins.
        self.term_starts = term_starts
        # The segments that are no longer part of the log, oldest first. `LogCache` deletes their files.
        self.obsolete_segments: deque[SegmentFile] = deque()
        self._sequence = next_sequence
        self._salt = salt
        self._disk = disk
        self._segment_bytes = segment_bytes
        self._new_salt = new_salt
        self._open_segment(segments[-1].path)
        self.timer = OperationTimer()
        # Total size of all segments in bytes, without the obsolete ones.
        self.size = sum(segment.size for segment in segments)
        # Set when damage caused the log to be rewritten, and cleared once the repair has been reported.
        self.was_repaired = False
        self._retire_compacted_segments()

    @property
    def active_path(self) -> Path:
        """The path of the segment that is being written."""
        return self._segments[-1].path

    @property
    def last_index(self) -> int:
        """The index of the last entry, or of the base if there are no entries."""
        return self._segments[-1].last_index

    @property
    def obsolete_bytes(self) -> int:
        """The size of the segments that are waiting for their deletion."""
        obsolete = self.obsolete_segments
        return self._segments[0].bytes_before - obsolete[0].bytes_before if obsolete else 0

    def get_term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the base, or None if the index is outside the log."""
        if not self.state.base.index <= index <= self.last_index:
            return None
        count = self._count_term_starts(index)
        return self.term_starts[count - 1].term if count else self.state.base.term

    def find_segment(self, index: int) -> SegmentFile:
        """Return the segment that provides the entry at `index`, which must be in the log."""
        return self._segments[bisect.bisect_left(self._segments, index, key=_LAST_INDEX_OF)]

    def append(self, hard_state: HardState, entries: Sequence[StoredEntry]) -> None:
        """Write entries and hard state as one record, and return after it is on disk.

        If the log already has an entry with the first new index, that entry and all later ones are replaced.
        """
        active = self._segments[-1]
        if entries and entries[0].index <= active.last_index:
            self.state = replace(self.state, hard_state=hard_state)
            self._replace_entries(entries)
            return
        if active.size >= self._segment_bytes:
            self._start_new_segment(self.state, active.last_index)
        self.state = replace(self.state, hard_state=hard_state)
        if not entries:
            self._write_state()
            return
        self._write_record(APPEND_RECORD, encode_append(hard_state, entries))
        self._segments[-1].last_index = entries[-1].index
        extend_term_starts(self.term_starts, self.state.base, entries)

    def _replace_entries(self, entries: Sequence[StoredEntry]) -> None:
        """Replace the end of the log. This starts a segment, whose name then tells readers which entries are stale."""
        kept_index = entries[0].index - 1
        del self.term_starts[self._count_term_starts(kept_index) :]
        self._start_new_segment(self.state, kept_index, entries)
        self._retire_compacted_segments()

    def record_membership(self, hard_state: HardState, membership: bytes) -> None:
        """Write an encoded Membership that the store has applied, together with the hard state."""
        self.state = replace(self.state, hard_state=hard_state, membership=membership)
        self._write_state()

    def list_segments(self) -> list[SegmentFile]:
        """Return a copy of each segment's metadata, oldest first, for use on another thread."""
        return [copy.copy(segment) for segment in self._segments]

    def reset(self, state: LogState, entries: Sequence[StoredEntry] = ()) -> None:
        """Atomically replace the whole log with a new, self-contained segment that holds `state` and `entries`."""
        self.term_starts.clear()
        self._start_new_segment(replace(state, discard=True), state.base.index, entries)
        self.state = replace(state, discard=False)
        self._retire_compacted_segments()

    def find_compaction_index(self, max_index: int, keep_bytes: int) -> int:
        """Return the index up to which whole segments can be removed, or 0.

        The index is at most `max_index`, and at least `keep_bytes` of log remain.
        """
        segments = self._segments
        end_bytes = segments[0].bytes_before + self.size
        count_by_index = bisect.bisect_right(segments, max_index, key=_LAST_INDEX_OF)
        count_by_size = bisect.bisect_right(segments, end_bytes - keep_bytes, key=attrgetter("bytes_before")) - 1
        count = min(count_by_index, count_by_size)
        compaction_index = segments[count - 1].last_index if count > 0 else 0
        return compaction_index if compaction_index > self.state.base.index else 0

    def compact(self, base: LogPosition) -> None:
        """Drop the entries up to `base`, and make the segments that hold no later entries obsolete."""
        hard_state = self.state.hard_state
        # The stored commit index may be stale. It can be raised, because only committed entries are ever dropped.
        hard_state = hard_state._replace(commit=max(hard_state.commit, base.index))
        self.state = replace(self.state, base=base, hard_state=hard_state)
        del self.term_starts[: self._count_term_starts(base.index)]
        self._write_state()
        self._retire_compacted_segments()

    def is_tail_lost(self) -> bool:
        """Return whether this or an earlier process called `mark_tail_lost`."""
        return bool(self._disk.list(self.directory, _LOST_TAIL_SUFFIX))

    def clear_tail_lost(self) -> None:
        """Undo `mark_tail_lost`. If the marker reappears after a crash, the node merely delays its vote again."""
        self._disk.remove(self.directory / LOST_TAIL_FILE)

    def sync(self) -> None:
        """Make the last segment and all file names durable."""
        self._disk.sync(self._descriptor, self.active_path)
        self._disk.sync_directory(self.directory)

    def is_deleted(self) -> bool:
        """Return whether the open segment was deleted, moved or replaced. Any thread may call this.

        Writes to such a file and their syncs still succeed, but the next process would not find them. The check uses
        the path, because the link count stays above 0 if the file has another name, as it does on NFS.
        """
        open_file = self._open_file
        path, inode = open_file
        is_missing = inode is None or self._disk.find_inode(path) != inode
        # The Raft thread may have moved on to another segment, and deleted this one on purpose.
        return is_missing and open_file is self._open_file

    def restore_deleted_segment(self) -> None:
        """Write the open segment back to its path. The log must be closed afterwards, without another append."""
        path, _ = self._open_file
        self._disk.restore_deleted(self._descriptor, path)
        self.was_repaired = True

    def close(self) -> None:
        """Close the file. Everything is on disk already."""
        self._disk.close(self._descriptor)

    def _open_segment(self, path: Path) -> None:
        self._descriptor = self._disk.open(path)
        self._open_file = (path, self._disk.find_inode(path))

    def _write_state(self) -> None:
        self._write_record(STATE_RECORD, replace(self.state, last_index=self.last_index).encode())

    def _write_record(self, record_type: int, payload: bytes) -> None:
        active = self._segments[-1]
        data = encode_record(record_type, self._sequence, payload, self._salt)
        with self.timer.measure(len(data)):
            self._disk.write(self._descriptor, data, active.path)
            self._disk.sync(self._descriptor, active.path)
            if self.is_deleted():
                raise DiskFailed(operation="write", path=active.path, detail="the file was deleted or moved")
        self._sequence += 1
        active.size += len(data)
        active.crc = zlib.crc32(data, active.crc or 0)
        self.size += len(data)

    def _start_new_segment(self, state: LogState, kept_index: int, entries: Sequence[StoredEntry] = ()) -> None:
        """Continue the log after `kept_index` in a new segment, which starts with a summary of the log before it."""
        previous = self._segments[-1]
        salt = self._new_salt()
        header = SegmentHeader(previous.number + 1, self._sequence, salt)
        summary = replace(state, last_index=kept_index, term_starts=tuple(self.term_starts))
        with self.timer.measure():
            segment = write_segment(self.directory, header, summary, self._disk, entries)
        self._disk.close(self._descriptor)
        self._open_segment(segment.path)
        for earlier in reversed(self._segments):
            if earlier.last_index <= kept_index:
                break
            earlier.last_index = kept_index
        segment.bytes_before = previous.bytes_before + previous.size
        self._segments.append(segment)
        extend_term_starts(self.term_starts, state.base, entries)
        self.size += segment.size
        self._sequence += 2 if entries else 1
        self._salt = salt

    def _retire_compacted_segments(self) -> None:
        """Make the segments that hold no entry after the base obsolete, except for the active one."""
        segments = self._segments
        count = bisect.bisect_right(segments, self.state.base.index, hi=len(segments) - 1, key=_LAST_INDEX_OF)
        self.size -= segments[count].bytes_before - segments[0].bytes_before
        self.obsolete_segments.extend(segments[:count])
        del segments[:count]

    def _count_term_starts(self, index: int) -> int:
        """Return the number of terms that begin at or before `index`."""
        return bisect.bisect_right(self.term_starts, index, key=attrgetter("index"))
