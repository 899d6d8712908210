"""Records as (position, version, kind, body), and as keys and values of the store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby

from nodes.store import SnapshotReader, keys
from tests.unit.quiesce_core.snapshot.reference import SnapshotRecord, decode_segment, encode_page

Record = tuple[int, int, int, bytes]


def encode_rows(database: int, cluster: int, records: Iterable[Record]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the keys and values of records, page by page."""
    for _, page in groupby(records, key=lambda record: record[0] >> keys.PAGE_SHIFT):
        yield [
            (keys.RECORD.pack(database, cluster, position), keys.RECORD_HEADER.pack(version, kind) + body)
            for position, version, kind, body in page
        ]


def encode_segments(records: Iterable[Record]) -> Iterator[tuple[int, bytes]]:
    """Yield the segments of records, each with the number of its page."""
    for page, page_records in groupby(records, key=lambda record: record[0] >> keys.PAGE_SHIFT):
        yield from ((page, raw) for raw, _ in encode_page(page, page_records))


def decode_row(key: bytes, value: bytes) -> SnapshotRecord:
    """Return the record with this key and value."""
    return SnapshotRecord(keys.RECORD.unpack(key)[2], *keys.split_record(value))


def read_page_records(reader: SnapshotReader, database: int, cluster: int, page: int) -> list[SnapshotRecord]:
    """Return the records of a page."""
    return [
        record
        for segment, _ in reader.iter_page_segments(database, cluster, page)
        for record in decode_segment(page, segment)
    ]
