"""A value of a record is in its column, or in the JSON of its row. It is never changed, and never lost."""

import base64
import json
import math
import os
from collections.abc import Iterator
from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from quiesce.records import RID, Byte, Float, LinkBag, LinkList, LinkMap, LinkSet, Long, Short, encode_document
from quiesce.records import decode_document as decode
from quiesce.v1.records_pb2 import RECORD_KIND_BLOB
from tests.support.client import strategies
from tests.support.core.parquet_exports import ScannedDatabase, read_rows

# For each type, values that must get into its column.
SCALARS: dict[str, st.SearchStrategy[Any]] = {
    "BOOLEAN": st.booleans(),
    "BYTE": st.builds(Byte, st.integers(-128, 127)),
    "SHORT": st.builds(Short, st.integers(-(1 << 15), (1 << 15) - 1)),
    "INTEGER": st.integers(-(1 << 31), (1 << 31) - 1),
    "LONG": st.builds(Long, st.integers(-(1 << 63), (1 << 63) - 1) | st.integers(-9, 9)),
    "FLOAT": st.builds(Float, st.floats(width=32)),
    "DOUBLE": st.floats(),
    "DECIMAL": st.builds("{}E-{}".format, st.integers(1 - 10**20, 10**20 - 1), st.integers(0, 18)).map(Decimal),
    "DATE": st.dates(),
    "DATETIME": strategies.moments,
    "STRING": strategies.text,
    "BINARY": st.binary(),
    "LINK": strategies.rids,
}
FITTING = {
    **SCALARS,
    **{f"EMBEDDEDLIST {name}": st.lists(values | st.none(), max_size=3) for name, values in SCALARS.items()},
    **{f"EMBEDDEDMAP {name}": st.dictionaries(strategies.keys, values, max_size=3) for name, values in SCALARS.items()},
    "EMBEDDEDSET SHORT": st.sets(SCALARS["SHORT"], max_size=3),
    "LINKLIST": st.builds(LinkList, st.lists(strategies.rids | st.none(), max_size=3)),
    "LINKSET": st.builds(LinkSet, st.sets(strategies.rids, max_size=3)),
    "LINKBAG": st.builds(LinkBag, st.lists(strategies.rids, max_size=3)),
    "LINKMAP": st.builds(LinkMap, st.dictionaries(strategies.keys, strategies.rids | st.none(), max_size=3)),
}
# A column of each type.
TYPES = {name.replace(" ", "_"): name for name in FITTING}
TYPED_VALUES = st.one_of([st.tuples(st.just(name), FITTING[TYPES[name]]) for name in TYPES])
OTHER_VALUES = strategies.scalars | strategies.collections(strategies.documents)
EXAMPLES = 200 if os.environ.get("EXHAUSTIVE") else 12


@pytest.fixture(scope="module", autouse=True)
def no_power_is_lost() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: None)
        yield


def export_rows(directory: Path, types: dict[str, str], bodies: list[bytes]) -> tuple[list[dict[str, Any]], Any]:
    [report] = ScannedDatabase().add_class("A", types, bodies).export(directory).datasets
    return read_rows(directory, "A"), report


def is_same(exported: Any, stored: Any) -> bool:
    """Return whether a column or the JSON has a stored value, apart from the changes of type that the format names."""
    match exported, stored:
        case dict(), dict():
            return exported.keys() == stored.keys() and all(is_same(exported[key], stored[key]) for key in stored)
        case list(), list():
            return len(exported) == len(stored) and all(map(is_same, exported, stored, strict=True))
        case list() | set(), set():
            return len(exported) == len(stored) and all(any(is_same(a, b) for a in exported) for b in stored)
        case (bool(), _) | (_, bool()):
            return exported is stored
        case int() | float() | Decimal(), int() | float() | Decimal():
            return bool(_list_digits(exported) & _list_digits(stored)) or exported == stored
        case date(), date() | int():
            return _to_milliseconds(exported) == _to_milliseconds(stored)
        case (RID(), str()) | (str(), RID()):
            return str(exported) == str(stored)
        case bytes(), str():
            return base64.b64encode(exported).decode() == stored
    return isinstance(stored, type(exported)) and exported == stored


def _list_digits(number: float | Decimal) -> set[object]:
    if not isinstance(number, float):
        return {number}
    if not math.isfinite(number):
        return {str(number)}
    is_float = abs(number) < 3.4028235e38 and Float(number) == number
    return {Decimal(repr(number)), Decimal(Float(number).format_shortest() if is_float else repr(number))}


def _to_milliseconds(value: date | int) -> int:
    if isinstance(value, int):
        return value
    return round((value if isinstance(value, datetime) else datetime.combine(value, time(), UTC)).timestamp() * 1000)


# Each example writes files, so it would take minutes to shrink one.
@pytest.mark.extended
@settings(max_examples=EXAMPLES, phases=[Phase.reuse, Phase.generate], suppress_health_check=list(HealthCheck))
@given(st.lists(TYPED_VALUES, min_size=8, max_size=20), st.lists(OTHER_VALUES, max_size=3))
def test_each_value_in_each_column_is_kept_or_counted(
    tmp_path_factory: pytest.TempPathFactory, typed_values: list[tuple[str, Any]], other_values: list[Any]
) -> None:
    values = [*typed_values, *(("", value) for value in other_values)]
    bodies = [encode_document({"@class": "A", "other": value} | dict.fromkeys(TYPES, value)) for _, value in values]
    rows, report = export_rows(tmp_path_factory.getbasetemp() / "values", TYPES, bodies)
    for (own_column, value), body, row in zip(values, bodies, rows, strict=True):
        stored = decode(body)
        assert [name for name in stored if not is_same(row["document"][name], stored[name])] == []
        # What stays in the JSON keeps its type, too.
        rest = decode(row["_json"].encode())
        assert encode_document(rest) == encode_document({name: stored[name] for name in rest})
        assert not own_column or row[own_column] is not None, value
    counts = {name: sum(row[name] is None and row["document"][name] is not None for row in rows) for name in TYPES}
    assert report.unfit_values == {name: count for name, count in counts.items() if count}


# A type, JSON values with a code of @fieldTypes, and what the column has. None: the value does not fit.
BOUNDARIES: dict[str, list[tuple[str, str, Any]]] = {
    "BOOLEAN": [("1", "", None), ('"true"', "", None)],
    "BYTE": [("-128", "", -128), ("128", "", None), ("true", "", None)],
    "INTEGER": [("2147483648", "l", None), ("5", "l", 5), ("5.5", "", None), ('"5"', "", None), ("5", "t", None)],
    "LONG": [("9223372036854775808", "", None), ("16777217", "f", None)],
    "FLOAT": [("6.4", "d", Float(6.4)), ("0.123456789", "d", None), ("16777217", "", None), ("1e39", "", None)],
    "DOUBLE": [
        ("9007199254740993", "l", None), ("19.99", "c", 19.99), ("0.1000000000000000000001", "c", None),
        ("1e400", "", None), ('"-Infinityd"', "d", -math.inf), ('"NaN"', "", None), ("6.4", "f", Float(6.4)),
    ],
    "DECIMAL": [
        ("1e20", "c", None), ("1e-19", "c", None), ("1." + "0" * 60, "c", 1), ("0e9999", "c", 0), ('"NaN"', "d", None),
        ("-" + "9" * 20 + "." + "9" * 18, "c", Decimal("-" + "9" * 20 + "." + "9" * 18)),
    ],
    "DATE": [("-86400000", "t", date(1969, 12, 31)), ("3600000", "a", None), ('"2014-05-13"', "", None)],
    "DATETIME": [("253402300800000", "t", None), ("-62135596800001", "t", None), ("1.5", "", None)],
    "STRING": [(r'"\ud83d\ude00\u0000\/\n"', "", "😀\0/\n"), ("5", "", None), ('"#1:2"', "x", None)],
    "BINARY": [(r'"AAEC\/4A="', "b", b"\0\1\2\xff\x80"), ('"AR=="', "", None), ('"AQ"', "", None)],
    "LINK": [('"#-1:-1"', "", "#-1:-1"), ('"#01:2"', "x", None), ('"12:3"', "", None), ("{}", "", None)],
    "EMBEDDEDLIST LONG": [('[1,"x"]', "", None), ("[ 2 , null ]", "", [2, None]), ("3", "", None)],
    "EMBEDDEDMAP STRING": [('{"a":"x","a":"y"}', "", None), ('{"@type":"d"}', "", None), ("{ }", "", {})],
    "EMBEDDED": [('{"@type":"d","a":1.50}', "", '{"@type":"d","a":1.50}')],
}  # fmt: skip


@pytest.mark.parametrize("property_type", BOUNDARIES)
def test_values_at_the_boundaries_of_a_column(property_type: str, tmp_path: Path) -> None:
    cases = BOUNDARIES[property_type]
    bodies = [f'{{"v":{text},"@fieldTypes":"v={code}"}}'.encode() for text, code, _ in cases]
    rows, report = export_rows(tmp_path, {"v": property_type}, bodies)
    assert [row["v"] for row in rows] == [expected for _, _, expected in cases]
    unfit_bodies = [body for body, (_, _, expected) in zip(bodies, cases, strict=True) if expected is None]
    assert [row["_json"].encode() for row in rows if row["v"] is None] == unfit_bodies
    assert report.unfit_values.get("v", 0) == len(unfit_bodies)


def test_json_keeps_nulls_other_classes_and_the_types_of_its_fields(tmp_path: Path) -> None:
    bodies = [
        b'{"@class":"A","n":null}',
        b' { "@class" : "B" , "n" : 1 , "\\u006e" : 2 } ',
        b'{"@fieldTypes":"old=l","n":3,"q\\"":4,"any":[5],"@fieldTypes":"n=l,q\\"=s,any==[*c]"}',
        b'{"n":4,"@fieldTypes":7}',
    ]
    rows, report = export_rows(tmp_path, {"n": "LONG", "any": "ANY"}, bodies)
    assert [(row["_rid"], row["_version"], row["_class"], row["n"], json.loads(row["_json"])) for row in rows] == [
        ("#0:0", 1, "A", None, {"n": None}),
        ("#0:1", 2, "A", 2, {"@class": "B"}),
        ("#0:2", 3, "A", 3, {'q"': 4, "@fieldTypes": 'q"=s,any==[*c]'}),
        ("#0:3", 4, "A", 4, {"@fieldTypes": 7}),
    ]
    assert report.unfit_values == {}


def test_blobs_and_invalid_documents_keep_their_bytes(tmp_path: Path) -> None:
    bodies = [b"{}", b"", b"\xff", b'{"n":"\\ud800"}', b'{"n":1} x', b'{"n":1,}', b'{"n":' + b"[" * 100_000]
    database = ScannedDatabase().add_class("A", {"n": "LONG"}, bodies)
    database.records[0].kind = RECORD_KIND_BLOB
    [report] = database.export(tmp_path).datasets
    stored = [json.loads(row["_json"]) for row in read_rows(tmp_path, "A")]
    assert stored == [{"@type": "b", "value": base64.b64encode(body).decode()} for body in bodies]
    assert report.invalid_documents == len(bodies) - 1


def test_a_date_is_the_day_in_the_time_zone_of_the_database(tmp_path: Path) -> None:
    zone = ZoneInfo("America/Sao_Paulo")
    day = date(2018, 11, 4)
    # This day began at 01:00.
    values = [datetime(2018, 11, 4, 1, tzinfo=zone), datetime(2018, 11, 3, tzinfo=zone), day]
    values += [datetime(2018, 11, 4, tzinfo=UTC), datetime(1, 1, 1, tzinfo=UTC), _to_milliseconds(day)]
    bodies = [encode_document({"day": value, "time": value}) for value in values]
    database = ScannedDatabase().add_class("A", {"day": "DATE", "time": "DATETIME"}, bodies)
    database.definition.preserved["timeZone"] = b'"America/Sao_Paulo"'
    database.export(tmp_path)
    rows = read_rows(tmp_path, "A")
    assert [row["day"] for row in rows] == [day, date(2018, 11, 3), day, None, None, None]
    # As an instant, the midnight of UTC would be on the day before.
    assert [row["time"] is None for row in rows] == [value is day for value in values]
