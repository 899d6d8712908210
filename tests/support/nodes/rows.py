"""Records as (position, version, kind, body), and as keys and values of the store."""

from collections.abc import Iterable, Iterator
from itertools import groupby

from dev.harness.reference_segments import Record, SnapshotRecord, decode_segment
from quiesce_node.store import SnapshotReader, keys


def encode_rows(database: int, cluster: int, records: Iterable[Record]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yield the keys and values of records, page by page."""
    for _, page in groupby(records, key=lambda record: record[0] >> keys.PAGE_SHIFT):
        yield [
            (keys.RECORD.pack(database, cluster, position), keys.RECORD_HEADER.pack(version, kind) + body)
            for position, version, kind, body in page
        ]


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
