"""Parses one segment (file) of the Raft log. Does no I/O. See docs/formats/raft-log.md for the format.

`parse_segment` distinguishes a torn write, which a crash cut short, from damage. `salvage_segment` finds the records
that are still intact in a damaged segment.
"""

import zlib
from typing import NamedTuple

from quiesce_node.raft.log import (
    RECORD_HEADER_BYTES,
    RECORD_MAGIC,
    SECTOR_BYTES,
    SEGMENT_HEADER_BYTES,
    STATE_RECORD,
    LogState,
    RecordHeader,
    SegmentHeader,
    decode_record_header,
    find_header_bit_flip,
)

_CRC_BYTES = 4
_CRC_MASK = 0xFFFFFFFF


class LogRecord(NamedTuple):
    """A valid record, with its byte offset in the segment."""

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
    segment = _read_consecutive_records(data, header, SEGMENT_HEADER_BYTES)
    _check_trailing_bytes(data, segment, is_last=is_last)
    return segment


def parse_summary(data: bytes, number: int) -> LogState | None:
    """Return the first record of segment `number`, which summarizes the log before it, or None if it is damaged."""
    try:
        header = SegmentHeader.decode(data)
        record_header = decode_record_header(data, SEGMENT_HEADER_BYTES, header.salt)
        if header.number != number or record_header is None or record_header.type != STATE_RECORD:
            return None
        payload = _read_payload(data, SEGMENT_HEADER_BYTES, record_header, header.salt)
        return None if payload is None else LogState.decode(payload)
    except ValueError:
        return None


def salvage_segment(data: bytes, number: int, *, is_last: bool) -> list[ParsedSegment]:
    """Return each run of consecutive intact records in a damaged segment, as if it were a segment of its own.

    `number` is the segment number from the file name, and `is_last` is whether this is the newest segment.

    Raises:
        SegmentCorruption: the end of the last segment is damaged, so the latest term and vote are unknown.
    """
    try:
        header = SegmentHeader.decode(data)
        runs = _find_runs(data, number, header.salt) if header.number == number else []
    except ValueError:
        # The header is damaged, so the checksum salt must be derived from a record. That "record" could be user data
        # that imitates one. Such data cannot span two real records, so only the first run is trusted, and only if it
        # reaches the end of the last segment.
        runs = _find_runs(data, number, _derive_salt(data))[:1] if is_last else []
        if runs and runs[0].length < len(data):
            runs = []
    if is_last:
        if not runs:
            raise SegmentCorruption(0, "the end of the segment is damaged")
        _check_trailing_bytes(data, runs[-1], is_last=True)
    return runs


def _find_runs(data: bytes, number: int, salt: int) -> list[ParsedSegment]:
    """Search for the record magic, and return each run of valid records with consecutive sequence numbers."""
    runs = []
    next_sequence = 0
    offset = data.find(RECORD_MAGIC)
    while offset >= 0:
        record_header = decode_record_header(data, offset, salt)
        search_from = offset + 1
        # A misdirected write may repeat older records.
        if record_header is not None and record_header.sequence >= next_sequence:
            run = _read_consecutive_records(data, SegmentHeader(number, record_header.sequence, salt), offset)
            if run.records:
                runs.append(run)
                next_sequence = record_header.sequence + len(run.records)
                search_from = run.length
        offset = data.find(RECORD_MAGIC, search_from)
    return runs


def _derive_salt(data: bytes) -> int:
    """Recover a segment's salt from its first intact record. Return 0 if there is no such record."""
    offset = data.find(RECORD_MAGIC)
    while offset >= 0:
        crc_offset = offset + RECORD_HEADER_BYTES - _CRC_BYTES
        # The salt is the initial value of the header's CRC, and a CRC can be computed backwards.
        register = int.from_bytes(data[crc_offset : crc_offset + _CRC_BYTES], "little") ^ _CRC_MASK
        for byte in reversed(data[offset:crc_offset]):
            register = _step_crc_back(register) ^ byte
        salt = register ^ _CRC_MASK
        header = decode_record_header(data, offset, salt)
        if header is not None and _read_payload(data, offset, header, salt):
            return salt
        offset = data.find(RECORD_MAGIC, offset + 1)
    return 0


def _read_consecutive_records(data: bytes, header: SegmentHeader, offset: int) -> ParsedSegment:
    """Read records starting at `offset`, up to the first one that is invalid or out of sequence."""
    records: list[LogRecord] = []
    while (record_header := decode_record_header(data, offset, header.salt)) is not None:
        payload = _read_payload(data, offset, record_header, header.salt)
        if payload is None or record_header.sequence != header.first_sequence + len(records):
            break
        records.append(LogRecord(offset, record_header.type, payload))
        offset += RECORD_HEADER_BYTES + len(payload)
    return ParsedSegment(header, records, offset)


def _read_payload(data: bytes, offset: int, header: RecordHeader, salt: int) -> bytes | None:
    begin = offset + RECORD_HEADER_BYTES
    payload = data[begin : begin + header.length]
    return payload if len(payload) == header.length and zlib.crc32(payload, salt) == header.payload_crc else None


def _check_trailing_bytes(data: bytes, segment: ParsedSegment, *, is_last: bool) -> None:
    """Raise SegmentCorruption if anything but a torn write follows the records that were read."""
    offset = segment.length
    if offset == len(data):
        return
    sequence = segment.header.first_sequence + len(segment.records)
    record_header = decode_record_header(data, offset, segment.header.salt)
    if record_header is not None and record_header.sequence != sequence:
        raise SegmentCorruption(offset, f"expected record {sequence}, but found record {record_header.sequence}")
    if not is_last:
        raise SegmentCorruption(offset, "the record is not valid, and others were written after it")
    _check_torn_write(data, offset, segment.header.salt, record_header)


def _check_torn_write(data: bytes, offset: int, salt: int, header: RecordHeader | None) -> None:
    """Raise SegmentCorruption unless the invalid record at `offset` can be explained by a crash during its write.

    A torn write is the last record in the file, and is either truncated or contains a sector of zeros. `header` is the
    record's header, or None if the header itself is invalid.
    """
    if header is None:
        if len(data) - offset < RECORD_HEADER_BYTES:
            # The file ends inside the header.
            return
        flip_offset = find_header_bit_flip(data, offset, salt)
    else:
        end = offset + RECORD_HEADER_BYTES + header.length
        if end > len(data):
            # The file ends inside the payload.
            return
        if end < len(data):
            raise SegmentCorruption(offset, "the record's checksum is wrong, and more data follows it")
        flip_offset = _find_payload_bit_flip(data, offset + RECORD_HEADER_BYTES, header.payload_crc, salt)

    # Rule out a flipped bit first, because a damaged record may legitimately contain a sector of zeros. But if that bit
    # lies in a sector of zeros, it was the only set bit of a sector that never reached the disk. This is common if the
    # record has only one byte in its first or last sector.
    zero_sectors = _find_zero_sectors(data, offset)
    if flip_offset is not None and flip_offset // SECTOR_BYTES not in zero_sectors:
        raise SegmentCorruption(offset, "one bit of the record is wrong")

    next_offset = data.find(RECORD_MAGIC, offset + 1)
    while next_offset >= 0:
        if decode_record_header(data, next_offset, salt) is not None:
            raise SegmentCorruption(offset, f"the record is not valid, and another follows it at byte {next_offset}")
        next_offset = data.find(RECORD_MAGIC, next_offset + 1)

    if not zero_sectors:
        raise SegmentCorruption(offset, "the record's checksum is wrong")


def _find_zero_sectors(data: bytes, offset: int) -> set[int]:
    """Return the numbers of the sectors whose bytes are all zero. Bytes before `offset` are ignored."""
    zero_sectors = set()
    while offset < len(data):
        sector = offset // SECTOR_BYTES
        end = (sector + 1) * SECTOR_BYTES
        if not any(data[offset:end]):
            zero_sectors.add(sector)
        offset = end
    return zero_sectors


# Longer payloads are not checked, because they may match by chance. At this size the probability is 1 in 2,000.
MAX_BIT_FLIP_CHECK_BYTES = 256 << 10


def _find_payload_bit_flip(data: bytes, offset: int, crc: int, salt: int) -> int | None:
    """Return the offset of the byte in which flipping one bit would give `data[offset:]` the right CRC, or None."""
    if len(data) - offset > MAX_BIT_FLIP_CHECK_BYTES:
        return None
    # A CRC is linear: the difference is the CRC of the flipped bit alone, carried through all later bytes. So step back
    # byte by byte until the difference is a value that a single bit produces.
    difference = zlib.crc32(data[offset:], salt) ^ crc
    for flip_offset in reversed(range(offset, len(data))):
        if difference in _SINGLE_BIT_CRCS:
            return flip_offset
        difference = _step_crc_back(difference)
    return None


def _step_crc_back(register: int) -> int:
    """Run a CRC-32 backwards by one step: return the register as it was before it processed a zero byte."""
    index, value = _BY_HIGH_BYTE[register >> 24]
    return (register ^ value) << 8 & _CRC_MASK | index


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
