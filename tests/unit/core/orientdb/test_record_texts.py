"""Native record parsing and formatting agree with the Python fallback, and imports convert date strings."""

import json
import random
import re
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from google.protobuf.message import DecodeError
from hypothesis import example, given, settings
from hypothesis import strategies as st

from dev.harness.paths import EXAMPLES
from quiesce.errors import InvalidRequest
from quiesce.records import encode_document
from quiesce.records.types import MAX_POSITION
from quiesce.v1.databases_pb2 import Database, RecordCluster
from quiesce.v1.records_pb2 import Record, RecordKind, ScanResponse
from quiesce_core._native import RecordTexts, cut_records, maybe_dated, maybe_untyped_links
from quiesce_core.orientdb import ImportOptions, ImportReport, import_database
from quiesce_core.orientdb.dates import parse_date_ms
from quiesce_core.orientdb.export_text import ENGINE_RECORD_STUBS, ClusterIdMapper, format_record
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord, RecordParseError, parse_record
from quiesce_core.records.lossless_json import parse_json
from tests.support.client.strategies import documents
from tests.support.cluster import InProcessCluster
from tests.support.core.export_builder import CLUSTERS, build_record_json, write_export
from tests.support.core.reference_parser import RECORD, normalize_document
from tests.support.sampling import examples

KIND = DOCUMENT


def parse_natively(
    text: str | bytes, *, maximum: int = 100, separated: bool = True
) -> tuple[list[ExportedRecord], int, bool]:
    data = text if isinstance(text, bytes) else text.encode()
    rows, at, separated = cut_records(data, 0, 1_000, separated, maximum, KIND)
    return [ExportedRecord._make(one) for one in rows], at, separated


def test_native_parser_accepts_engine_output() -> None:
    [record], at, separated = parse_natively(RECORD)
    assert at == len(RECORD.encode())
    assert not separated
    assert record[:4] == (14, 0, 2, KIND)
    assert record.offset == 1_000
    assert record.body.decode() == (
        '{"@class":"A","a":1,"t":"\\u00e9\\"x\\ud83d\\ude00é",'
        '"e":{"@type":"d","@version":0,"x":[-1.5e+3,true,null,{}],"y":1,"@fieldTypes":"x=l,y=s"},'
        '"@fieldTypes":"a=l,b=e"}'
    )


def test_native_parser_accepts_any_key_order_and_white_space() -> None:
    [record], *_ = parse_natively(
        ' {\n"b" : [ 1 , { } ] ,\t"@rid":"#7:9", "@class" : "x y" ,"@fieldTypes":"b=e" , "c":" "}\r\n,'
    )
    assert record[:3] == (7, 9, 1)
    assert record.body == b'{"@class":"x y","b":[1,{}],"c":" ","@fieldTypes":"b=e"}'
    assert parse_natively('{"@rid":"#7:9"}')[0][0].body == b"{}"


@pytest.mark.timeout(60)
def test_long_lists_of_field_types_take_no_quadratic_time() -> None:
    names = [f"f{number}" for number in range(200_000)]
    fields = ",".join(f'"{name}":"#1:1"' for name in names)
    entries = [f"{name}=x" for name in names]
    types = ",".join(f'"@fieldTypes":"{text}"' for text in map(",".join, (entries, entries[::-1])))
    records, *_ = parse_natively(f'{{"@rid":"#1:1",{fields},{types}}}')
    assert len(records) == 1
    assert maybe_untyped_links(records, KIND) == []


def test_native_parser_skips_extra_commas() -> None:
    one = '{"@rid":"#1:1"}'
    records, at, separated = parse_natively(f"{one},,{one}\n,,,{one} ,")
    assert len(records) == 3
    assert at == len(f"{one},,{one}\n,,,{one}")
    assert not separated
    assert len(parse_natively(one + one)[0]) == 1
    assert parse_natively(one, separated=False)[0] == []
    assert len(parse_natively(",".join([one] * 9), maximum=4)[0]) == 4


def test_native_parser_stops_at_truncated_record() -> None:
    data = RECORD.encode()
    for end in range(len(data)):
        records, at, separated = parse_natively(data[:end])
        assert (records, at, separated) == ([], 0, True)


@pytest.mark.parametrize(
    "text",
    [
        '{"@type":"b","@rid":"#1:1","value":""}',
        '{"@type":"d","a":1}',
        '{"@type":"d","@rid":"#99999:1"}',
        '{"@type":"d","@rid":"#1:9223372036854775808"}',
        '{"@type":"d","@rid":"#1:1","@version":2147483648}',
        '{"@type":"d","@rid":"#1:1","@version":-1}',
        '{"@type":"d","@rid":"#1:1","@rid":"#1:2"}',
        '{"@type":"d","@rid":"#1:1","a":NaN}',
        '{"@type":"d","@rid":"#1:1","a":01}',
        '{"@type":"d","@rid":"#1:1","a":"\\ud800"}',
        '{"@type":"d","@rid":"#1:1","a":"\\x"}',
        '{"@type":"d","@rid":"#1:1","a":"\n"}',
        '{"@type":"d","@rid":"#1:1","a":1,}',
        '{"@type":"d","@rid":"#1:1","\\u0040class":"A"}',
        '{"@type":"d","@rid":"#1:1","@cl\\u0061ss":"A"}',
        '{"@type":"d","@rid":"#1:1","@fieldTypes":"a=l","@fieldTypes":"b=l"}',
        '{"@type":"d","@rid":"#1:1","a":' + "[" * 201 + "]" * 201 + "}",
        b'{"@type":"d","@rid":"#1:1","a":"\xff"}',
        b'{"@type":"d","@rid":"#1:1","\xff":1}',
    ],
)
def test_native_parser_stops_at_unusual_record(text: str | bytes) -> None:
    assert parse_natively(text) == ([], 0, True)


def test_deep_values_do_not_crash() -> None:
    for bracket in ("[", '{"a":'):
        assert parse_natively('{"@rid":"#1:1","a":' + bracket * 1_000_000)[0] == []


@pytest.mark.extended
@settings(max_examples=examples(1_000), deadline=None)
@given(seed=st.integers(0, 2**32))
def test_native_and_python_parsers_agree(seed: int) -> None:
    dice = random.Random(seed)
    data = bytearray(RECORD.encode())
    for _ in range(dice.randrange(4)):
        at = dice.randrange(len(data))
        data[at : at + dice.randrange(3)] = dice.choice(
            [b"", b'"', b"{", b"}", b"\\", b"\xff", b"1", b",", b"[", b"]", b":", b" ", b"-", b"e", b"\xc3\xa9", b"@"]
        )
    text = bytes(data)
    records, at, *_ = parse_natively(text)
    if not records:
        return
    begin = text.index(b"{")
    try:
        slow = parse_record(text[begin:at], 1_000 + begin)
    except RecordParseError as error:
        raise AssertionError(text[begin:at]) from error
    assert records[0]._replace(body=b"") == slow._replace(body=b"")
    assert normalize_document(parse_json(records[0].body)) == normalize_document(parse_json(slow.body))
    json.loads(records[0].body)


BLOB = RecordKind.RECORD_KIND_BLOB
FLAT = frozenset({"#0:5", "#4:5", "#14:5"})
SEPARATOR = b",\n"
MOVED = {4: 21, 21: 4, 12: 5}

# Fragments that need special handling: escapes, unsafe values, links, and invalid JSON.
_PIECES = [
    '"', "\\", "\\\\", '\\"', "\\u0022", "\\u005C", "\\u0041", "\\u00E9", "\\u00e9", "\\uD83D\\uDE00", "\\u12", "\\b",
    "\\f", "\\n", "\\r", "\\t", "\\/", "/", "\\x", "é", "😀", "\x7f", "\u2028", "\x00", "\x1f", "\n", "\r", "\t", " ",
    "{", "}", "[", "]", ":", ",", "=", "=b", "==b", '"a":-128,', '"a":"",', '"@fieldTypes":"a=b"', ":-10", ":-1000,",
    '"#4:1"', '"#4:x"', "#4:1", '"#14:1"', '"#41:1"', '"#21:7"', '"\\u00234:1"', "4", "true",
]  # fmt: skip
pieces = st.lists(st.sampled_from(_PIECES), max_size=12).map("".join)


def _json(document: bytes) -> st.SearchStrategy[bytes]:
    """The same document as several writers would have it."""
    value = json.loads(document)
    return st.sampled_from(
        [
            document,
            json.dumps(value, separators=(",", ":")).encode(),
            json.dumps(value, separators=(",", ":"), ensure_ascii=False).encode(),
            json.dumps(value).encode(),
            json.dumps(value, indent=1).encode(),
        ]
    )


_documents = documents.map(encode_document).flatmap(_json)
bodies = st.one_of(
    _documents,
    pieces.map(lambda text: json.dumps({"a": text}, separators=(",", ":"), ensure_ascii=False).encode()),
    pieces.map(lambda text: ("{" + text + "}").encode()),
    pieces.map(str.encode),
    st.binary(max_size=20),
)
records = st.builds(
    Record,
    cluster=st.sampled_from([0, 3, 4, 12, 14, 21, 32_767]),
    position=st.integers(0, 6) | st.integers(0, MAX_POSITION),
    version=st.integers(0, 2**31 - 1),
    kind=st.sampled_from([DOCUMENT, DOCUMENT, DOCUMENT, BLOB]),
    body=bodies,
)


def format_in_python(
    found: list[Record], wanted: list[int] | None, ids: ClusterIdMapper
) -> tuple[bytes, list[tuple[int, int]]]:
    texts = []
    counts = []
    for one in found:
        if (one.cluster, one.position) in ENGINE_RECORD_STUBS or (wanted is not None and one.cluster not in wanted):
            continue
        texts.append(SEPARATOR + format_record(one, FLAT, ids))
        if counts and counts[-1][0] == one.cluster:
            counts[-1] = (one.cluster, counts[-1][1] + 1)
        else:
            counts.append((one.cluster, 1))
    return b"".join(texts), counts


def make_native_formatter(wanted: list[int] | None, ids: ClusterIdMapper, seen: list[Record]) -> RecordTexts:
    def careful(cluster: int, position: int, version: int, kind: int, body: bytes) -> bytes | None:
        one = Record(cluster=cluster, position=position, version=version, kind=kind, body=body)
        seen.append(one)
        return None if (cluster, position) in ENGINE_RECORD_STUBS else format_record(one, FLAT, ids)

    return RecordTexts(
        separator=SEPARATOR,
        special_ids=list(ENGINE_RECORD_STUBS),
        wanted=wanted,
        moved=list(ids.ids.items()),
        fallback=careful,
    )


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@settings(deadline=None, max_examples=examples(400))
@given(
    found=st.lists(records, max_size=6),
    wanted=st.none() | st.just([3, 4, 14]),
    moved=st.sampled_from([{}, MOVED]),
    first=st.booleans(),
)
@example(
    found=[Record(cluster=14, kind=DOCUMENT, body=b'{"a":"","@fieldTypes":"a=b"}')], wanted=None, moved={}, first=False
)
@example(found=[Record(cluster=14, kind=DOCUMENT, body=b"{\\/")], wanted=None, moved={}, first=False)
@example(found=[Record(cluster=14, kind=DOCUMENT, body=b'{"a":"\\u00234:1"}')], wanted=None, moved=MOVED, first=False)
def test_native_and_python_formatters_agree(
    found: list[Record], wanted: list[int] | None, moved: dict[int, int], first: bool
) -> None:
    ids = ClusterIdMapper(moved)
    database = Database(name="d", clusters=[RecordCluster(id=3)]) if first else None
    message = ScanResponse(index=42, records=found, database=database).SerializeToString()
    texts = make_native_formatter(wanted, ids, [])
    try:
        expected = format_in_python(found, wanted, ids)
    except ValueError as error:
        # The body is not JSON in UTF-8.
        with pytest.raises(type(error)):
            texts.format_scan(message)
    else:
        assert texts.format_scan(message) == (42, *expected)


@pytest.mark.parametrize("moved", [{}, MOVED])
@pytest.mark.parametrize(
    "body",
    [
        "{}",
        '{"@class":"Person","number":7,"out_Knows":["#15:1","#15:2"],"@fieldTypes":"out_Knows=g,number=l"}',
        '{"text":"Zoë 😀 \\n \\u0022 \\\\","flag":true,"none":null,"at":-128.5E-3}',
        '{"byte":-99,"@fieldTypes":"byte=b"}',
    ],
)
def test_plain_documents_use_native_formatter(body: str, moved: dict[int, int]) -> None:
    seen: list[Record] = []
    found = [Record(cluster=12, position=MAX_POSITION, version=0, kind=DOCUMENT, body=body.encode())]
    make_native_formatter(None, ClusterIdMapper(moved), seen).format_scan(
        ScanResponse(records=found).SerializeToString()
    )
    assert seen == []


@settings(max_examples=examples(200))
@given(count=st.integers(0, 4), cut=st.integers(0, 60))
def test_native_formatter_decodes_messages_like_protobuf(count: int, cut: int) -> None:
    """This includes truncated messages, which are valid if they end between two fields."""
    found = [Record(cluster=9, position=300 * at, version=at, kind=DOCUMENT, body=b"{}") for at in range(count)]
    message = ScanResponse(index=300, records=found).SerializeToString()[:cut]
    texts = make_native_formatter(None, ClusterIdMapper({}), [])
    try:
        expected = ScanResponse.FromString(message)
    except DecodeError:
        with pytest.raises(ValueError, match="decode"):
            texts.format_scan(message)
    else:
        assert texts.format_scan(message) == (
            expected.index,
            *format_in_python(list(expected.records), None, ClusterIdMapper({})),
        )


@pytest.mark.parametrize(
    "message", [b"\x12\x05\x08", b"\x12\x02\x2a\x05", b"\x12\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", b"\x08"]
)
def test_truncated_scan_message_is_rejected(message: bytes) -> None:
    with pytest.raises(ValueError, match="decode"):
        make_native_formatter(None, ClusterIdMapper({}), []).format_scan(message)


SCHEMA = (
    '"schema":{"classes":[{"name":"A","cluster-ids":[14],"properties":[{"name":"at","type":"DATETIME"},'
    '{"name":"day","type":"DATE"},{"name":"text","type":"STRING"}]}]}'
)


async def import_records(
    tmp_path: Path, version: int, *records: str, zone: str = "UTC"
) -> tuple[dict[int, str], ImportReport]:
    cluster = InProcessCluster()
    info = f'"info":{{"exporter-version":{version}}}'
    path = write_export(tmp_path / "x.json", *records, sections=(info, CLUSTERS, SCHEMA))
    report = await import_database(cluster.async_client, path, "x", ImportOptions(time_zone=zone))
    return {rid[1]: one.body.decode() for rid, one in cluster.databases["x"].records.items()}, report


def test_date_text_is_parsed_to_milliseconds() -> None:
    utc = ZoneInfo("UTC")
    rome = ZoneInfo("Europe/Rome")
    assert parse_date_ms("2014-05-13 16:53:20:123", utc) == 1_400_000_000_123
    assert parse_date_ms("2014-05-13 16:53:20", utc) == 1_400_000_000_000
    assert parse_date_ms("2014-05-13", utc) == 1_399_939_200_000
    assert parse_date_ms("2014-05-13 18:53:20", rome) == 1_400_000_000_000
    assert parse_date_ms("1969-12-31 23:59:59:999", utc) == -1
    assert parse_date_ms("2014-13-13 16:53:20", utc) is None
    assert parse_date_ms("2014-05-13T16:53:20", utc) is None


@settings(max_examples=examples(200))
@given(st.lists(st.from_regex(rb'[{]?("?[0-9]{0,5}-?[0-9]{2}-?[0-9]{0,2}[ :"]*){0,3}', fullmatch=True), max_size=5))
@example(
    [b'"2014-05-13"', b'"2014-05-13', b'2014-05-13"', b'"12014-05-13"', b'"-2014-05-13 00:00:00"', b'""2014-05-13"']
)
def test_native_prefilter_misses_no_date(bodies: list[bytes]) -> None:
    records = [ExportedRecord(14, at, 1, RecordKind.RECORD_KIND_DOCUMENT, body, at) for at, body in enumerate(bodies)]
    begins = re.compile(rb'"\d{4}-\d\d-\d\d')
    assert maybe_dated(records) == [at for at, body in enumerate(bodies) if begins.search(body)]


async def test_declared_date_is_converted(tmp_path: Path) -> None:
    date = "2014-05-13 16:53:20:123"
    bodies, report = await import_records(
        tmp_path,
        5,
        build_record_json(14, 0, at=date, day="2014-05-13 00:00:00:000", text=date, n=1, **{"@fieldTypes": "n=l"}),
    )
    assert json.loads(bodies[0]) == {
        "@class": "A",
        "at": 1_400_000_000_123,
        "day": 1_399_939_200_000,
        "text": date,
        "n": 1,
        "@fieldTypes": "n=l,at=t,day=t",
    }
    assert (report.dates_converted, report.dates_kept) == (2, 0)
    assert any("using time zone UTC" in note for note in report.notes)


async def test_embedded_date_is_converted_by_type_code_and_time_zone(tmp_path: Path) -> None:
    inside = {"@type": "d", "@version": 0, "when": "2014-05-13 18:53:20", "@fieldTypes": "when=t"}
    bodies, report = await import_records(
        tmp_path, 13, build_record_json(14, 0, inside=inside, deep=[{"k": inside}]), zone="Europe/Rome"
    )
    document = json.loads(bodies[0])
    assert document["inside"]["when"] == document["deep"][0]["k"]["when"] == 1_400_000_000_000
    assert document["inside"]["@fieldTypes"] == "when=t"
    assert report.dates_converted == 2


async def test_untyped_date_stays_text(tmp_path: Path) -> None:
    texts = build_record_json(
        14, 3, free="2014-05-13 16:53:20:123", short="2014-05-13 16:53:20", list=["2014-05-13 16:53:20:123"]
    )
    bodies, report = await import_records(tmp_path, 5, texts)
    assert json.loads(bodies[3])["free"] == "2014-05-13 16:53:20:123"
    assert (report.dates_converted, report.dates_kept) == (0, 2)
    assert any("#14:3 free, #14:3 list[0]" in note for note in report.notes)
    # Newer engines write dates as numbers, so their strings are not reported.
    assert (await import_records(tmp_path, 11, texts))[1].dates_kept == 0


async def test_invalid_date_leaves_record_readable(tmp_path: Path) -> None:
    bodies, report = await import_records(
        tmp_path, 13, build_record_json(14, 0, x="2014-99-13 16:53:20", **{"@fieldTypes": "x=t"})
    )
    assert json.loads(bodies[0]) == {"@class": "A", "x": "2014-99-13 16:53:20"}
    assert report.dates_kept == 1


async def test_unknown_time_zone_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="unknown time zone `Mars/Base`"):
        await import_records(tmp_path, 5, build_record_json(14, 0), zone="Mars/Base")


async def test_dates_of_engine_1_3_are_converted() -> None:
    cluster = InProcessCluster()
    path = EXAMPLES / "all-types-1.3.json.gz"
    report = await import_database(cluster.async_client, path, "x")
    assert report.dates_converted > 0
    texts = [one.body for one in cluster.databases["x"].records.values()]
    assert not any(b'"2014-05-13' in text for text in texts) or report.dates_kept
