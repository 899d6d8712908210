"""The native code for segments, compared with `dev/harness/reference_segments.py`."""

from collections.abc import Iterator

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dev.harness.reference_segments import PAGE_POSITIONS, SnapshotRecord, decode_segment, encode_page
from quiesce_core._native import next_segment, segment_rows
from quiesce_core.snapshot.containers import MalformedObject
from quiesce_core.snapshot.pages import SEGMENT_BYTES, parse_record_count
from quiesce_node.store import keys
from tests.robustness.simulation.engine import SimulatedIterator, Table
from tests.support.nodes.rows import decode_row, encode_rows
from tests.support.sampling import examples

DATABASE = 7
CLUSTER = 3
PREFIX = keys.CLUSTER.pack(DATABASE, CLUSTER)
Records = list[SnapshotRecord]

fields = st.tuples(st.integers(0, 2**32 - 1), st.sampled_from([1, 2]), st.binary(max_size=300))
pages = st.integers(0, 2**40)
offsets = st.dictionaries(st.integers(0, PAGE_POSITIONS - 1), fields, max_size=60)


def records_of(page: int, found: dict[int, tuple[int, int, bytes]]) -> Records:
    return [SnapshotRecord(page * PAGE_POSITIONS + offset, *found[offset]) for offset in sorted(found)]


def rows_of(records: Records, kind: type[SimulatedIterator] = SimulatedIterator) -> SimulatedIterator:
    rows = (row for part in encode_rows(DATABASE, CLUSTER, records) for row in part)
    return kind(Table(dict(rows), 0))


def encoded(page: int, rows: SimulatedIterator, max_bytes: int = SEGMENT_BYTES) -> Iterator[tuple[bytes, int]]:
    end = PREFIX + ((page + 1) * PAGE_POSITIONS).to_bytes(8, "big")
    while segment := next_segment(rows, end, max_bytes):
        yield segment


def decoded(page: int, segment: bytes) -> Records:
    rows = segment_rows(PREFIX, page, segment)
    assert all(key.startswith(PREFIX) for key, _ in rows)
    return [decode_row(key, value) for key, value in rows]


@given(pages, offsets, st.integers(20, 2000))
def test_page_encoding_matches_reference(page: int, found: dict[int, tuple[int, int, bytes]], max_bytes: int) -> None:
    records = records_of(page, found)
    following = records_of(page + 1, {0: (1, 1, b"of the next page")})
    rows = rows_of(records + following)
    segments = list(encoded(page, rows, max_bytes))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quiesce_core.snapshot.pages.SEGMENT_BYTES", max_bytes)
        assert segments == list(encode_page(page, records))
    assert decode_row(rows.key(), rows.value()) == following[0]
    assert [parse_record_count(segment) for segment, _ in segments] == [count for _, count in segments]
    assert [record for segment, _ in segments for record in decoded(page, segment)] == records


def test_segment_encoding_matches_the_documentation() -> None:
    records = [SnapshotRecord(2048, 1, 1, b"{}"), SnapshotRecord(2050, 258, 2, b"\x00")]
    [(segment, count)] = encoded(2, rows_of(records))
    assert count == 2
    assert segment.hex() == "5153470100000002000000020000000100000102010200000002000000017b7d00"


def test_a_segment_ends_before_the_record_that_would_make_it_too_long() -> None:
    bodies = [b"x" * (900 << 10)] * 11 + [b"y" * (SEGMENT_BYTES + 5), b"z"]
    records = [SnapshotRecord(position, 1, 1, body) for position, body in enumerate(bodies)]
    assert [count for _, count in encoded(0, rows_of(records))] == [4, 4, 3, 1, 1]


@given(offsets.filter(bool), st.data())
@settings(max_examples=examples(200))
def test_malformed_segment_is_refused(found: dict[int, tuple[int, int, bytes]], data: st.DataObject) -> None:
    [(segment, _)] = encoded(0, rows_of(records_of(0, found)))
    cut = data.draw(st.integers(0, len(segment) - 1))
    for wrong in (segment[:cut], segment + b"\x00"):
        with pytest.raises(ValueError, match="segment"):
            segment_rows(PREFIX, 0, wrong)


def _changed(segment: bytes, place: int, byte: int) -> bytes:
    place %= len(segment)
    return segment[:place] + bytes([byte]) + segment[place + 1 :]


@given(offsets.filter(bool), st.integers(0), st.integers(0, 255))
@settings(max_examples=examples(200))
def test_damaged_and_forged_segment_decoding_matches_reference(
    found: dict[int, tuple[int, int, bytes]], place: int, byte: int
) -> None:
    [(segment, _)] = encoded(0, rows_of(records_of(0, found)))
    # Most changes should hit the columns, and not the bodies.
    forged = _changed(segment, place % (8 + 11 * len(found)), byte)
    try:
        expected = decode_segment(0, forged)
    except MalformedObject:
        with pytest.raises(ValueError, match="segment"):
            segment_rows(PREFIX, 0, forged)
    else:
        assert decoded(0, forged) == expected


@given(st.binary(max_size=200), st.integers(0, 2**32 - 1))
def test_garbage_decoding_matches_reference(garbage: bytes, count: int) -> None:
    for segment in (garbage, b"QSG\x01" + count.to_bytes(4, "big") + garbage):
        try:
            expected = decode_segment(0, segment)
        except MalformedObject:
            with pytest.raises(ValueError, match="segment"):
                segment_rows(PREFIX, 0, segment)
        else:
            assert decoded(0, segment) == expected


@pytest.mark.parametrize(
    ("key", "value", "detail"),
    [
        (PREFIX, b"\x00\x00\x00\x01\x01", "not a record"),
        (PREFIX + bytes(8), b"\x01", "not a record"),
        (PREFIX + bytes(8), b"\x00\x00\x00\x01\x03", "kind 3"),
    ],
)
def test_invalid_record_is_refused(key: bytes, value: bytes, detail: str) -> None:
    with pytest.raises(ValueError, match=detail):
        list(encoded(0, SimulatedIterator(Table({key: value}, 0))))


class DamagedRows(SimulatedIterator):
    def status(self) -> None:
        raise Exception("Corruption: block checksum mismatch")  # noqa: TRY002 - as rocksdict does


def test_a_damaged_block_is_not_the_end_of_a_page() -> None:
    with pytest.raises(Exception, match="Corruption"):
        list(encoded(0, rows_of([SnapshotRecord(0, 1, 1, b"{}")], DamagedRows)))
