"""Segments in Python, as docs/formats/snapshot.md describes them. The native code must produce the same bytes."""

import struct
from collections.abc import Iterable, Iterator
from itertools import groupby, pairwise
from typing import NamedTuple

from quiesce_core.snapshot import pages
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.pages import parse_record_count
from quiesce_node.store import keys

PAGE_POSITIONS = 1024

_HEADER = struct.Struct(">4sI")
_MAGIC = b"QSG\x01"
# Position in the page (u16), version (u32), kind (u8), length of the body (u32).
_PER_RECORD = 2 + 4 + 1 + 4
_KINDS = frozenset((1, 2))


class SnapshotRecord(NamedTuple):
    """A record: `kind` is the number of quiesce.v1.RecordKind."""

    position: int
    version: int
    kind: int
    body: bytes


def encode_page(page: int, records: Iterable[tuple[int, int, int, bytes]]) -> Iterator[tuple[bytes, int]]:
    """Yield the segments of a page as (bytes, number of records).

    `records` are the (position, version, kind, body) of the page, ordered by position. Without records there are no
    segments.

    Raises:
        MalformedObject: a position is outside the page or out of order, or a field is out of range.
    """
    first = page * PAGE_POSITIONS
    held: list[tuple[int, int, int, bytes]] = []
    size = _HEADER.size
    last = -1
    for record in records:
        grown = _PER_RECORD + len(record[3])
        if held and size + grown > pages.SEGMENT_BYTES:
            yield _encode(first, held, last), len(held)
            last = held[-1][0] - first
            held = []
            size = _HEADER.size
        held.append(record)
        size += grown
    if held:
        yield _encode(first, held, last), len(held)


def _encode(first: int, records: list[tuple[int, int, int, bytes]], last: int) -> bytes:
    positions, versions, kinds, bodies = zip(*records, strict=True)
    offsets = [position - first for position in positions]
    for offset in offsets:
        if not last < offset < PAGE_POSITIONS:
            raise MalformedObject(f"position {first + offset} is outside the page of {first} or out of order")
        last = offset
    if not _KINDS.issuperset(kinds):
        raise MalformedObject(f"one of the kinds {sorted(set(kinds))} is not known")
    count = len(records)
    try:
        columns = struct.pack(f">{count}H{count}I", *offsets, *versions)
        lengths = struct.pack(f">{count}I", *map(len, bodies))
    except struct.error as error:
        raise MalformedObject(str(error)) from error
    return b"".join((_HEADER.pack(_MAGIC, count), columns, bytes(kinds), lengths, *bodies))


def decode_segment(page: int, raw: bytes) -> list[SnapshotRecord]:
    """Return the records of a segment of page `page`.

    Raises:
        MalformedObject: the bytes are not exactly one segment in its canonical form.
    """
    count = parse_record_count(raw)
    body = _HEADER.size + count * _PER_RECORD
    if not 0 < count <= PAGE_POSITIONS or len(raw) < body:
        raise MalformedObject(f"a segment of {len(raw)} bytes cannot hold {count} records")
    columns = struct.unpack_from(f">{count}H{count}I{count}B{count}I", raw, _HEADER.size)
    offsets = columns[:count]
    versions = columns[count : 2 * count]
    kinds = columns[2 * count : 3 * count]
    lengths = columns[3 * count :]
    if body + sum(lengths) != len(raw):
        raise MalformedObject(f"a segment is {len(raw)} bytes long, not {body + sum(lengths)}")
    if not _KINDS.issuperset(kinds):
        raise MalformedObject(f"one of the kinds {sorted(set(kinds))} is not known")
    if offsets[-1] >= PAGE_POSITIONS or any(a >= b for a, b in pairwise(offsets)):
        raise MalformedObject("positions are outside the page or out of order")
    first = page * PAGE_POSITIONS
    records = []
    for offset, version, kind, length in zip(offsets, versions, kinds, lengths, strict=True):
        records.append(SnapshotRecord(first + offset, version, kind, raw[body : body + length]))
        body += length
    return records


Record = tuple[int, int, int, bytes]


def encode_segments(records: Iterable[Record]) -> Iterator[tuple[int, bytes]]:
    """Yield the segments of records, each with the number of its page."""
    for page, page_records in groupby(records, key=lambda record: record[0] >> keys.PAGE_SHIFT):
        yield from ((page, raw) for raw, _ in encode_page(page, page_records))
