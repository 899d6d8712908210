"""Documents are encoded as in OrientDB, and decode to their original values."""

import contextlib
import json
import re
import struct
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quiesce.errors import InvalidDocument, InvalidRequest
from quiesce.records import (
    RID,
    Byte,
    Custom,
    Document,
    EmbeddedSet,
    Float,
    Instant,
    LinkBag,
    LinkList,
    LinkSet,
    Long,
    RawRecord,
    RecordKind,
    Short,
    create,
    create_blob,
    decode_document,
    delete,
    encode_document,
    encode_key,
    update,
)
from quiesce.v1 import records_pb2
from quiesce_core._native import doubtful_bodies, stored_records
from quiesce_core.schema.bodies import validate_and_read_class
from tests.support.client.strategies import documents, text, typed
from tests.support.nodes.hostile_commands import BODIES
from tests.support.sampling import examples


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Generating overly large repr")
@given(documents)
@settings(max_examples=examples(200))
def test_documents_round_trip(document: Document) -> None:
    body = encode_document(document)
    json.loads(body)
    assert typed(decode_document(body)) == typed(document)
    # Writing back a decoded document produces identical bytes.
    assert encode_document(decode_document(body)) == body


@pytest.mark.parametrize(
    ("value", "written", "code"),
    [
        (1, "1", None),
        (-(1 << 31), "-2147483648", None),
        (1 << 31, "2147483648", "l"),
        (Long(1), "1", "l"),
        (Short(-7), "-7", "s"),
        (Byte(-128), "-128", "b"),
        (True, "true", None),
        (None, "null", None),
        (0.1, "0.1", "d"),
        (3.0, "3.0", "d"),
        (-0.0, "-0.0", "d"),
        (Float(0.1), "0.1", "f"),
        (Float(16777216.0), "16777216.0", "f"),
        (Decimal("1.10"), "1.10", "c"),
        (Decimal("1E+30"), "1E+30", "c"),
        (Decimal("12345678901234567890.123456789"), "12345678901234567890.123456789", "c"),
        (datetime(2014, 5, 13, 16, 53, 20, 123999, UTC), "1400000000123", "t"),
        (datetime(1970, 1, 1, 1, tzinfo=timezone(timedelta(hours=1))), "0", "t"),
        (datetime(1969, 12, 31, 23, 59, 59, 999000, UTC), "-1", "t"),
        (date(1969, 12, 31), "-86400000", "a"),
        (b"", '""', "b"),
        (b"\x01", '"AQ=="', "b"),
        (Custom(b"\x01"), '"AQ=="', "u"),
        ("#5:0", '"#5:0"', None),
        (RID(5, 0), '"#5:0"', "x"),
        ([RID(5, 0), RID(5, 0)], '["#5:0","#5:0"]', "z"),
        ((RID(5, 0),), '["#5:0"]', "z"),
        (float("nan"), '"NaN"', "d"),
        (Float("-inf"), '"-Infinity"', "f"),
        ({RID(5, 1), RID(5, 0)}, '["#5:0","#5:1"]', "n"),
        ({"a": RID(5, 0)}, '{"a":"#5:0"}', "m"),
        (LinkBag([RID(5, 0)]), '["#5:0"]', "g"),
        ({2, 1}, "[1,2]", "e"),
        ([1, 2.5, "x"], '[1,2.5,"x"]', None),
        ({"k": [None]}, '{"k":[null]}', None),
        (Document(a=Short(1)), '{"@type":"d","@version":0,"a":1,"@fieldTypes":"a=s"}', None),
        (Document({"@class": "C"}), '{"@type":"d","@version":0,"@class":"C"}', None),
    ],
)
def test_value_encodings(value: Any, written: str, code: str | None) -> None:
    types = f',"@fieldTypes":"v={code}"' if code else ""
    body = f'{{"v":{written}{types}}}'.encode()
    assert encode_document({"v": value}) == body


@pytest.mark.parametrize(
    ("value", "written", "types"),
    [
        ([Decimal("1.50"), Decimal(2)], "[1.50,2]", "v==[*c]"),
        ([Decimal("1.50"), None], "[1.50,null]", "v==[*c]"),
        ([1, Short(2), "x", b""], '[1,2,"x",""]', "v==[;s;;b]"),
        ([1, 1 << 40, 0.5, True, "x", None], '[1,1099511627776,0.5,true,"x",null]', None),
        ([float("inf"), Float(1)], '["Infinity",1.0]', "v==[d;f]"),
        ({"a": Long(1), "b": 2}, '{"a":1,"b":2}', "v=={a:l}"),
        ({"a,b=c d": Byte(1), "e": 2}, '{"a,b=c d":1,"e":2}', "v=={a%2Cb%3Dc%20d:b}"),
        ({"a": date(1970, 1, 1), "b": date(1970, 1, 2)}, '{"a":0,"b":86400000}', "v=={*a}"),
        ({Short(2), Short(1)}, "[1,2]", "v=e,v==e[*s]"),
        ([[RID(5, 0)], [RID(5, 1)]], '[["#5:0"],["#5:1"]]', "v==[*z]"),
        ([RID(5, 0), "#5:0"], '["#5:0","#5:0"]', "v==[x]"),
        ([{"k": [Float(1)]}], '[{"k":[1.0]}]', "v==[*{*[*f]}]"),
        ([{1, 2}], "[[1,2]]", "v==[*e]"),
    ],
)
def test_types_inside_collections(value: Any, written: str, types: str | None) -> None:
    kept = f',"@fieldTypes":"{types}"' if types else ""
    assert encode_document({"v": value}) == f'{{"v":{written}{kept}}}'.encode()


@pytest.mark.parametrize(
    ("text", "moment"),
    [
        ("2014-05-13 16:53:20", datetime(2014, 5, 13, 16, 53, 20, tzinfo=UTC)),
        ("2014-05-13 16:53:20:123", datetime(2014, 5, 13, 16, 53, 20, 123000, tzinfo=UTC)),
    ],
)
def test_datetime_text_of_old_engines_is_decoded(text: str, moment: datetime) -> None:
    assert decode_document(f'{{"v":"{text}","@fieldTypes":"v=t"}}'.encode()) == {"v": moment}


@pytest.mark.parametrize("shape", ["[", "[c", "{c}", "[c]]", "{a:c", "[*c;d]", "]", "[" * 300, "{a:%ff}"])
def test_an_invalid_shape_is_ignored(shape: str) -> None:
    assert decode_document(f'{{"v":[1],"@fieldTypes":"v=={shape}"}}'.encode()) == {"v": [1]}


def test_the_class_comes_first_and_all_types_in_one_list() -> None:
    body = encode_document({"a": 1.5, "@class": "Person", "b": Short(1)})
    assert body == b'{"@class":"Person","a":1.5,"b":1,"@fieldTypes":"a=d,b=s"}'
    assert decode_document(body).class_name == "Person"


@pytest.mark.parametrize(
    ("document", "complaint"),
    [
        ({"a b": 1}, "does not allow spaces"),
        ({"@rid": "#1:1"}, "reserved by OrientDB"),
        ({"": 1}, "non-empty"),
        ({1: 1}, "must be a non-empty string"),
        ({"a": object()}, "a: the Python type object has no OrientDB equivalent"),
        ({"a": 1 << 63}, "64 bits"),
        ({"a": Byte(128)}, "8 bits"),
        ({"a": 10**5000}, "a: an integer of 16610 bits does not fit into 64 bits"),
        ({"a": Decimal("Infinity")}, "must be finite, not Infinity"),
        ({"a": datetime(2020, 1, 1)}, "no time zone"),  # noqa: DTZ001
        ({"a": [1, Decimal("NaN")]}, r"a\[1\]: a DECIMAL must be finite, not NaN"),
        ({"a": {"k": [object()]}}, r"a\['k'\]\[0\]: "),
        ({"a": {"@type": 1}}, r"records\.Document"),
        ({"a": {1: 1}}, "map keys must be strings"),
        ({"a": Document(b=[Document(c=object())])}, r"a\.b\[0\]\.c: "),
        ({"a": "\ud800"}, "surrogate"),
        ({"@class": 5}, "@class"),
    ],
)
def test_unencodable_value_error_names_its_path(document: Any, complaint: str) -> None:
    with pytest.raises(InvalidDocument, match=complaint):
        encode_document(document)


def test_unbounded_nesting_is_refused() -> None:
    endless: list[Any] = []
    endless.append(endless)
    with pytest.raises(InvalidDocument, match="too deeply"):
        encode_document({"a": endless})
    with pytest.raises(InvalidDocument, match="too deeply"):
        encode_key([endless])
    with pytest.raises(InvalidDocument):
        decode_document(b'{"a":' + b"[" * 100_000 + b"]" * 100_000 + b"}")


@pytest.mark.parametrize(
    ("body", "value"),
    [
        # One code for two types: a number or 1 to 3 characters are a BYTE, anything else is BINARY.
        (b'{"v":-128,"@fieldTypes":"v=b"}', Byte(-128)),
        (b'{"v":"7","@fieldTypes":"v=b"}', Byte(7)),
        (b'{"v":"","@fieldTypes":"v=b"}', b""),
        (b'{"v":"AQ==","@fieldTypes":"v=b"}', b"\x01"),
        # Engines before 2.0 allowed `=` in a name and quoted what JSON lacks.
        (b'{"v":1,"@fieldTypes":"na=me=l,v=l"}', Long(1)),
        (b'{"v":"Infinityd","@fieldTypes":"v=d"}', float("inf")),
        (b'{"v":null,"@fieldTypes":"v=l"}', None),
        (b'{"@fieldTypes":"v=s", "v" : 1 }', Short(1)),
        (b'{"v":0.1000000000000000000000000001,"@fieldTypes":"v=c"}', Decimal("0.1000000000000000000000000001")),
        (b'{"v":123456789012345678901234567890}', 123456789012345678901234567890),
        (b'{"v":[1,true],"@fieldTypes":"v=e"}', EmbeddedSet([1, True])),
        (b'{"v":[],"@fieldTypes":"v=n"}', LinkSet()),
        (b'{"v":[null,"#1:2"],"@fieldTypes":"v=z"}', LinkList([None, RID(1, 2)])),
        (b'{"v":86399999,"@fieldTypes":"v=a"}', datetime(1970, 1, 1, 23, 59, 59, 999_000, UTC)),
        (b'{"v":-86400000,"@fieldTypes":"v=a"}', date(1969, 12, 31)),
    ],
)
def test_orientdb_bodies_are_decoded(body: bytes, value: Any) -> None:
    assert typed(decode_document(body)["v"]) == typed(value)


@pytest.mark.parametrize(
    ("body", "value"),
    [
        (b'{"v":1E+999}', Decimal("1E+999")),
        (b'{"v":[1.5,-1e400]}', [1.5, Decimal("-1e400")]),
        (b'{"v":1e300,"@fieldTypes":"v=f"}', Float("inf")),
        (b'{"v":253402300800000,"@fieldTypes":"v=t"}', Instant(253_402_300_800_000)),
        (b'{"v":-9223372036854775808,"@fieldTypes":"v=a"}', Instant(-(1 << 63))),
    ],
)
def test_values_that_python_types_cannot_hold_can_be_read(body: bytes, value: Any) -> None:
    found = decode_document(body)["v"]
    assert (type(found), found) == (type(value), value)
    assert decode_document(encode_document({"v": found}))["v"] == value


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"{",
        b'{"v":1}x',
        b'{"v":"\xff"}',
        b'{"v":"\xff","@fieldTypes":"v=l"}',
    ],
)
def test_a_damaged_body_is_a_typed_error(body: bytes) -> None:
    with pytest.raises(InvalidDocument):
        decode_document(body)


@pytest.mark.parametrize(
    ("written", "types", "value"),
    [
        *(('"abc"', f"v={code}", "abc") for code in "lsfdcatxnzgmeu"),
        ('"a-c"', "v=b", "a-c"),
        ('"999"', "v=b", "999"),
        ('""', "v=l", ""),
        ("1", "v=q", 1),
        ("40000", "v=s", 40_000),
        ("1.5", "v=l", 1.5),
        ("true", "v=l", True),
        ("99999999999999999999", "v=l", Decimal(99999999999999999999)),
        ('"99999999999999999999"', "v=t", "99999999999999999999"),
        ('["#5:0","x"]', "v=z", ["#5:0", "x"]),
        ('{"a":1}', "v=n", {"a": 1}),
        ('"1e999999999"', "v=c", "1e999999999"),
        ('"-1e-10000"', "v=c", "-1e-10000"),
        ('"1e9999"', "v=c", Decimal("1e9999")),
        ('"NaN"', "v=c", "NaN"),
        ('[1.50,"x"]', "v==[*c]", [Decimal("1.50"), "x"]),
        ('"x"', "v==[*c]", "x"),
    ],
)
def test_a_value_that_does_not_fit_its_type_is_read_as_plain_json(written: str, types: str, value: Any) -> None:
    found = decode_document(f'{{"v":{written},"w":1,"@fieldTypes":"{types},w=l"}}'.encode())
    assert typed(found) == typed(Document(v=value, w=Long(1)))
    assert typed(decode_document(encode_document(found))) == typed(found)


def test_non_string_field_types_are_ignored() -> None:
    assert decode_document(b'{"v":1,"@fieldTypes":5}') == {"v": 1}


_numbers = st.from_regex(r"-?[1-9][0-9]{0,25}(\.[0-9]{1,3})?([eE][+-]?[0-9]{1,9})?", fullmatch=True)
_finite = st.floats(allow_nan=False, allow_infinity=False)
_scalars = st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 63) - 1) | _finite | text
_stored = st.recursive(
    _scalars | _numbers | st.sampled_from(["#5:0", "NaN", "Infinity", "AQ=="]),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("ab"), inner, max_size=2),
    max_leaves=4,
)


@given(_stored, st.sampled_from("bslfdcatxnzgmeuq"))
def test_a_stored_record_can_be_read_and_written_back_whatever_its_types(value: Any, code: str) -> None:
    body = json.dumps({"v": value, "@fieldTypes": f"v={code}"}).encode()
    validate_and_read_class(body, "")
    found = decode_document(body)
    again = encode_document(found)
    validate_and_read_class(again, "")
    assert typed(decode_document(again)) == typed(found)


@given(st.binary(max_size=60) | text.map(str.encode))
def test_any_body_decodes_or_raises_typed_error(body: bytes) -> None:
    with contextlib.suppress(InvalidDocument):
        assert isinstance(decode_document(body), Document)


def test_index_keys() -> None:
    key = encode_key([1, "x", None, RID(5, 1), Decimal("1.10"), date(1970, 1, 2), b"\x01"])
    assert key == b'[1,"x",null,"#5:1",1.10,86400000,"AQ=="]'
    with pytest.raises(InvalidDocument):
        encode_key([object()])


@given(st.builds(RID, st.integers(-1, 32767), st.integers(-1, (1 << 63) - 1)))
def test_record_ids_round_trip(rid: RID) -> None:
    assert RID(str(rid)) == rid


@pytest.mark.parametrize("text", ["", "5:1", "#5", "#5:", "#5:1 ", "#a:1", "#5:1:2", "#5:1\n", "#٥:1"])
def test_invalid_record_ids_are_refused(text: str) -> None:
    with pytest.raises(InvalidRequest):
        RID(text)


def test_create_puts_the_class_into_the_body() -> None:
    operation = create({"a": 1}, class_name="P")
    assert operation.create.body == b'{"@class":"P","a":1}'
    assert operation.create.class_name == "P"
    assert create({"@class": "P"}).create.class_name == "P"
    assert not operation.create.HasField("position")


def test_create_in_a_cluster() -> None:
    made = create({"a": 1}, cluster=0, class_name="P", position=0).create
    assert (made.WhichOneof("place"), made.cluster, made.position) == ("cluster", 0, 0)
    assert made.body == b'{"@class":"P","a":1}'


def test_create_needs_class_or_record_cluster_and_no_class_conflict() -> None:
    with pytest.raises(InvalidRequest, match="class or a record cluster"):
        create({"a": 1})
    with pytest.raises(InvalidRequest, match="class Q"):
        create({"@class": "Q"}, class_name="P")


def test_operations_other_than_create() -> None:
    assert create_blob(b"\x00", cluster=7).create.kind == records_pb2.RECORD_KIND_BLOB
    assert update(RID(1, 2), {"a": 1}, expected_version=0).update.HasField("expected_version")
    assert not update(RID(1, 2), {"a": 1}).update.HasField("expected_version")
    assert update(RID(1, 2), b"raw").update.body == b"raw"
    gone = delete(RID(1, 2), expected_version=4).delete
    assert (gone.cluster, gone.position, gone.expected_version) == (1, 2, 4)


def test_record_from_proto() -> None:
    record = RawRecord.from_proto(records_pb2.Record(cluster=1, position=2, version=3, kind=1, body=b'{"a":1}'))
    assert (record.rid, record.document()) == (RID(1, 2), {"a": 1})
    with pytest.raises(InvalidRequest, match="blob"):
        RawRecord(RID(1, 2), 1, RecordKind.BLOB, b"").document()


@given(st.lists(BODIES, max_size=6))
@example([b'{"@class":1}', b'{"\\u0040class":1}', b'{"a":{"@class":1}}', b'{"@class":"A","@class":null}'])
@example([b'{"a":"\xff"}', b'{"a":"\\ud800"}', b'{"a":01}', b'{"a":1,}', b'{"a":"\n"}', b"{} {}", b" {} ", b"{", b""])
@settings(max_examples=examples(200))
def test_native_fast_check_accepts_only_valid_documents(bodies: list[bytes]) -> None:
    doubtful = doubtful_bodies(bodies)
    for place, body in enumerate(bodies):
        if place not in doubtful:
            validate_and_read_class(body, "")


@pytest.mark.parametrize(
    "body",
    [
        b"{}",
        b'{"@class":"A","a":[1,-2.5e+3,true,false,null,"x\\n\\u00e9",{"b":{}}]}',
        ' { "é" : "\\"" , "a" : { "@type" : "d" } } '.encode(),
    ],
)
def test_ordinary_documents_pass_native_fast_check(body: bytes) -> None:
    assert doubtful_bodies([body]) == []


@pytest.mark.parametrize(
    ("number", "fits"),
    [
        ("1e9999", True),
        ("-1.5E-0009999", True),
        ("1e10000", False),
        ("-1.5E-10000", False),
        ("1e999999999", False),
        ("9" * 4_000, True),
        ("9" * 4_001, False),
        ("0." + "3" * 4_000, False),
        ('"1e999999999"', True),
        ('"\\"1e999999999"', True),
    ],
)
def test_numbers_are_bounded(number: str, fits: bool) -> None:
    for body in (b'{"a":%b}', b'{"b":"\\\\","a":[{"c":%b}]}'):
        written = body % number.encode()
        assert doubtful_bodies([written]) == ([] if fits else [0])
        if fits:
            validate_and_read_class(written, "")
            # Whatever is stored can be read.
            decode_document(written)
        else:
            with pytest.raises(InvalidDocument, match=re.escape(number[:40])):
                validate_and_read_class(written, "#7:1")


@pytest.mark.parametrize("levels", [101, 102, 201, 100_000])
def test_deep_documents_get_full_check(levels: int) -> None:
    body = b'{"a":' + b"[" * (levels - 1) + b"]" * (levels - 1) + b"}"
    assert doubtful_bodies([body]) == ([] if levels <= 101 else [0])
    if levels > 200:
        with pytest.raises(InvalidDocument):
            validate_and_read_class(body, "")


@given(
    st.dictionaries(st.integers(0, 2**63 - 1), st.tuples(st.integers(0, 2**31 - 1), st.binary(max_size=9)), max_size=9),
    st.integers(1, 2),
)
def test_records_are_packed_as_the_format_says(given_: dict[int, tuple[int, bytes]], kind: int) -> None:
    cluster = struct.pack(">IH", 7, 14)
    positions = sorted(given_)
    versions = [given_[one][0] for one in positions]
    bodies = [given_[one][1] for one in positions]
    found = stored_records(cluster, kind, positions, versions, bodies)
    assert list(found.items()) == [
        (struct.pack(">IHQ", 7, 14, position), struct.pack(">IB", version, kind) + body)
        for position, version, body in zip(positions, versions, bodies, strict=True)
    ]
