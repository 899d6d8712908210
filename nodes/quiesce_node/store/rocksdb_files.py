"""Checks RocksDB's MANIFEST and write-ahead log, which have the same format, for damage that RocksDB ignores.

Format: https://github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format. If a record reaches beyond the end of the
file, RocksDB assumes that a crash cut it short, and ignores it without a message. A length with one flipped bit looks
the same, and the ignored record may name the files of the last flush. This module tells the two apart. The MANIFEST is
checked each time before RocksDB opens a directory.
"""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from pathlib import Path

import google_crc32c

from quiesce import reasons
from quiesce.errors import DamagedStore

_BLOCK_BYTES = 32_768
# Masked CRC-32C of type and data, length of the data, type.
_HEADER = struct.Struct("<IHB")
# The start of a write batch: its first sequence number, and the number of its changes.
_BATCH_HEADER = struct.Struct("<QI")
# Recyclable record types have the log's number in their header. This store does not recycle logs.
_MAX_TYPE = 11
_MASK_DELTA = 0xA282EAD8
_CURRENT = "CURRENT"
_MANIFEST_NAME = re.compile(rb"(MANIFEST-[0-9]{6,20})\n")


def check_manifest(directory: Path) -> LogEnd | None:
    """Check the MANIFEST of a RocksDB directory. Return its end, or None if the directory was never written.

    Raises:
        DamagedStore: it is damaged. If a crash cut the last record short, that is not damage: no other data relies
            on it.
        DiskFailed: a disk operation failed.
    """
    manifest = find_manifest(directory)
    if manifest is None:
        return None
    try:
        end = validate_log(manifest.read_bytes())
    except OSError as error:
        raise reasons.build_disk_error("read", manifest, error) from error
    if end.damage is not None:
        raise DamagedStore(path=manifest, detail=f"at byte {end.offset}: {end.damage}")
    return end


def check_wal_order(directory: Path) -> None:
    """Check that each write-ahead log begins at a higher sequence number than the one before it.

    RocksDB would replay a stale file, and continue from its sequence numbers. Old writes would then hide new ones.

    Raises:
        DamagedStore: a file has the content of an older one.
        DiskFailed: a disk operation failed.
    """
    previous_sequence = 0
    for path in sorted(directory.glob("*.log"), key=lambda path: (len(path.name), path.name)):
        if sequence := _read_first_sequence(path):
            if sequence <= previous_sequence:
                raise DamagedStore(path=path, detail="it has the content of an older write-ahead log")
            previous_sequence = sequence


def _read_first_sequence(wal: Path) -> int:
    """Return the sequence number of the first write, or 0 if the file does not begin with an intact write."""
    try:
        with wal.open("rb") as file:
            block = file.read(_BLOCK_BYTES)
    except FileNotFoundError:
        # Another process has the store open. RocksDB's lock reports that.
        return 0
    except OSError as error:
        raise reasons.build_disk_error("read", wal, error) from error
    if len(block) < _HEADER.size + _BATCH_HEADER.size or not validate_log(block).records:
        return 0
    sequence, change_count = _BATCH_HEADER.unpack_from(block, _HEADER.size)
    # After the recovery of a torn log, RocksDB begins the next one with an empty batch, which may repeat a number.
    return int(sequence) if change_count else 0


def find_manifest(directory: Path) -> Path | None:
    """Return the path of the MANIFEST in use, or None if the directory was never written.

    Raises:
        DamagedStore: CURRENT is missing or damaged, or the file that it names is missing.
        DiskFailed: a disk operation failed.
    """
    try:
        content = (directory / _CURRENT).read_bytes()
    except FileNotFoundError:
        if any(directory.glob("*.sst")):
            # RocksDB would create an empty store here.
            raise DamagedStore(path=directory, detail=f"{_CURRENT} is missing") from None
        return None
    except OSError as error:
        raise reasons.build_disk_error("read", directory / _CURRENT, error) from error
    match = _MANIFEST_NAME.fullmatch(content)
    if match is None:
        raise DamagedStore(path=directory / _CURRENT, detail=f"it names {content[:40]!r}")
    manifest = directory / match[1].decode()
    if not manifest.exists():
        raise DamagedStore(path=directory / _CURRENT, detail=f"it names {manifest.name}, which does not exist")
    return manifest


def validate_log(data: bytes) -> LogEnd:
    """Check every record of a log file."""
    offset = records = 0
    while offset < len(data):
        block_remainder = _BLOCK_BYTES - offset % _BLOCK_BYTES
        if block_remainder < _HEADER.size:
            # A header never spans two blocks.
            if any(data[offset : offset + block_remainder]):
                return LogEnd(records, offset, "the zeros at the end of a block are none")
            offset = min(offset + block_remainder, len(data))
            continue
        if offset + _HEADER.size > len(data):
            return LogEnd(records, offset)
        crc, length, record_type = _HEADER.unpack_from(data, offset)
        end = offset + _HEADER.size + length
        if record_type <= _MAX_TYPE and length <= block_remainder - _HEADER.size and end <= len(data):
            if compute_masked_crc32c(data[offset + 6 : end]) == crc:
                records = records + 1
                offset = end
                continue
            if not any(data[offset:]):
                # Space that was reserved and never used.
                return LogEnd(records, offset)
        return LogEnd(records, offset, _diagnose_invalid_record(data, offset, crc, end))
    return LogEnd(records, offset)


def compute_masked_crc32c(data: bytes) -> int:
    """Return the CRC-32C of `data` as RocksDB stores it."""
    crc: int = google_crc32c.value(data)
    return ((crc >> 15 | crc << 17) + _MASK_DELTA) & 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class LogEnd:
    """The valid part of a log file: `records` records, which end at byte `offset`.

    `damage` describes an error at that byte.

    If there is no damage and `offset` is before the end of the file, a crash has cut off the rest.
    """

    records: int
    offset: int
    damage: str | None = None


def _diagnose_invalid_record(data: bytes, offset: int, crc: int, end: int) -> str | None:
    """Return the error in the record at `offset`, or None if it is the last record and a crash cut it short."""
    if (next_offset := _find_next_valid_record(data, offset + 1)) is not None:
        return f"the record is not valid, and another follows it at byte {next_offset}"
    if end <= len(data):
        return "the record's checksum is wrong"
    if compute_masked_crc32c(data[offset + 6 :]) == crc:
        return "the length of the record is wrong, and all of its data is there"
    return None


def _find_next_valid_record(data: bytes, begin: int) -> int | None:
    """Return the offset of the next valid record, or None."""
    for offset in range(begin, len(data) - _HEADER.size):
        crc, length, record_type = _HEADER.unpack_from(data, offset)
        end = offset + _HEADER.size + length
        fits = (
            0 < record_type <= _MAX_TYPE
            and length > 0
            and end <= len(data)
            and offset % _BLOCK_BYTES + end - offset <= _BLOCK_BYTES
        )
        # Few other bytes pass the first check, so the checksum is rarely computed.
        if fits and compute_masked_crc32c(data[offset + 6 : end]) == crc:
            return offset
    return None
