"""Checks RocksDB's MANIFEST and write-ahead log, which have the same format, for damage that RocksDB ignores.

If a record extends past the end of the file, RocksDB assumes that a crash truncated it, and silently ignores it. But a
flipped bit in the length field looks the same, and the ignored record may list the files from the last flush. This
module distinguishes the two cases. The MANIFEST is checked every time before RocksDB opens a directory.

The format is described at https://github.com/facebook/rocksdb/wiki/Write-Ahead-Log-File-Format.
"""

import re
import struct
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import google_crc32c

from quiesce.errors import DamagedStore, build_disk_error

_BLOCK_BYTES = 32_768
# A record header: the masked CRC-32C, the data length, and the record type.
_HEADER = struct.Struct("<IHB")
# The offset of the type in the header. The CRC covers everything from here to the end of the record.
_TYPE_OFFSET = 6
# A write batch header: the first sequence number, and the number of changes.
_BATCH_HEADER = struct.Struct("<QI")
# Recyclable record types also have a log number in their header, but this store does not recycle logs.
_MAX_TYPE = 11
_MASK_DELTA = 0xA282EAD8
_CURRENT = "CURRENT"
_MANIFEST_NAME = re.compile(rb"(MANIFEST-[0-9]{6,20})\n")


def check_manifest(directory: Path) -> LogEnd | None:
    """Check the MANIFEST of a RocksDB directory. Return where its valid part ends, or None for a new directory.

    Raises:
        DamagedStore: the MANIFEST is damaged. A final record that a crash truncated does not count as damage, because
            no other data depends on it.
        DiskFailed: a disk operation failed.
    """
    manifest = find_manifest(directory)
    if manifest is None:
        return None
    try:
        end = validate_log(manifest.read_bytes())
    except OSError as error:
        raise build_disk_error("read", manifest, error) from error
    if end.damage is not None:
        raise DamagedStore(path=manifest, detail=f"at byte {end.offset}: {end.damage}")
    return end


def list_wal_files(directory: Path) -> list[Path]:
    """Return the write-ahead logs of a RocksDB directory, oldest first."""
    return sorted(directory.glob("*.log"), key=lambda path: (len(path.name), path.name))


def check_wal_order(directory: Path) -> None:
    """Check that each write-ahead log begins at a higher sequence number than the one before it.

    RocksDB would replay a stale file, and continue from its sequence numbers. Old writes would then hide new ones.

    Raises:
        DamagedStore: a file contains the data of an older write-ahead log.
        DiskFailed: a disk operation failed.
    """
    previous_sequence = 0
    for path in list_wal_files(directory):
        if sequence := _read_first_sequence(path):
            if sequence <= previous_sequence:
                raise DamagedStore(path=path, detail="it contains the data of an older write-ahead log")
            previous_sequence = sequence


def _read_first_sequence(wal: Path) -> int:
    """Return the sequence number of the first write, or 0 if the file does not begin with an intact write."""
    try:
        with wal.open("rb") as file:
            block = file.read(_BLOCK_BYTES)
    except FileNotFoundError:
        # Another process has the store open and deleted this file. RocksDB will report the lock conflict.
        return 0
    except OSError as error:
        raise build_disk_error("read", wal, error) from error
    if len(block) < _HEADER.size + _BATCH_HEADER.size or not validate_log(block).records:
        return 0
    sequence, change_count = _BATCH_HEADER.unpack_from(block, _HEADER.size)
    # After recovering a torn log, RocksDB starts the next log with an empty batch, which may repeat a sequence number.
    return int(sequence) if change_count else 0


def find_manifest(directory: Path) -> Path | None:
    """Return the path of the MANIFEST that RocksDB's CURRENT file points to, or None for a new directory.

    Raises:
        DamagedStore: CURRENT is missing or damaged, or the MANIFEST does not exist.
        DiskFailed: a disk operation failed.
    """
    try:
        content = (directory / _CURRENT).read_bytes()
    except FileNotFoundError:
        if any(directory.glob("*.sst")):
            # Without CURRENT, RocksDB would ignore the existing tables and create an empty store.
            raise DamagedStore(path=directory, detail=f"{_CURRENT} is missing") from None
        return None
    except OSError as error:
        raise build_disk_error("read", directory / _CURRENT, error) from error

    match = _MANIFEST_NAME.fullmatch(content)
    if match is None:
        raise DamagedStore(path=directory / _CURRENT, detail=f"it contains {content[:40]!r} instead of a MANIFEST name")
    manifest = directory / match[1].decode()
    if manifest.exists():
        return manifest
    # If the store is open, RocksDB may have just switched to a new MANIFEST.
    with suppress(OSError):
        if (directory / _CURRENT).read_bytes() != content:
            return find_manifest(directory)
    raise DamagedStore(path=directory / _CURRENT, detail=f"it refers to {manifest.name}, which does not exist")


def validate_log(data: bytes) -> LogEnd:
    """Verify the records of a RocksDB MANIFEST or write-ahead log, and return where the valid records end.

    The file consists of 32 KiB blocks of checksummed records. The result describes the damage at the first invalid
    record, unless the file merely ends in unused space or in a record that a crash truncated.
    """
    offset = 0
    records = 0
    while offset < len(data):
        block_remainder = _BLOCK_BYTES - offset % _BLOCK_BYTES
        if block_remainder < _HEADER.size:
            # A header never spans two blocks, so the rest of this block must be zero padding.
            if any(data[offset : offset + block_remainder]):
                return LogEnd(records, offset, "the padding at the end of a block is not zero")
            offset = min(offset + block_remainder, len(data))
            continue
        if offset + _HEADER.size > len(data):
            return LogEnd(records, offset)

        crc, length, record_type = _HEADER.unpack_from(data, offset)
        end = offset + _HEADER.size + length
        fits_in_block = length <= block_remainder - _HEADER.size
        if record_type <= _MAX_TYPE and fits_in_block and end <= len(data):
            if compute_masked_crc32c(data[offset + _TYPE_OFFSET : end]) == crc:
                records += 1
                offset = end
                continue
            if not any(data[offset:]):
                # Only zeros remain, so this is preallocated space.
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

    `damage` describes the error at that offset, if any. If there is no damage but the file continues past `offset`, the
    rest is unused space or a record that a crash truncated.
    """

    records: int
    offset: int
    damage: str | None = None


def _diagnose_invalid_record(data: bytes, offset: int, crc: int, end: int) -> str | None:
    """Describe what is wrong with the record at `offset`. Return None if it is a final record truncated by a crash."""
    if (next_offset := _find_next_valid_record(data, offset + 1)) is not None:
        return f"the record is invalid, but a valid record follows it at byte {next_offset}"
    if end <= len(data):
        return "the record's checksum is wrong"
    if compute_masked_crc32c(data[offset + _TYPE_OFFSET :]) == crc:
        return "the record's length is wrong, although its data is complete"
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
        # Arbitrary bytes rarely look like a plausible header, so the checksum is seldom computed.
        if fits and compute_masked_crc32c(data[offset + _TYPE_OFFSET : end]) == crc:
            return offset
    return None
