"""Rows, records and results work in the libraries that applications use, and these libraries' values can be stored."""

import copy
import enum
import json
import pickle
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pydantic
import pytest
from fastapi.encoders import jsonable_encoder

from quiesce import records
from quiesce.client import GetResult, LookupResult, Matches, WatchedRecord, WatchEvent, WriteResult, WrittenRecord
from quiesce.errors import InvalidDocument, InvalidRequest
from quiesce.records import RID, CommandResult, Record, RecordKind, Row, create, encode_document, to_json, update
from quiesce.records.changes import WatchToken
from quiesce.sql.parsing.parameters import Parameters

NOON = datetime(2020, 1, 2, 12, tzinfo=UTC)


def build_record(position: int = 0, **fields: Any) -> Record:
    return Record.from_body(RID(6, position), 1, RecordKind.DOCUMENT, encode_document({"@class": "Person", **fields}))


ADA = build_record(name="Ada", boss=RID(6, 1), friends=[RID(6, 2)], born=records.Long(1815))
ADA_JSON = {
    "@rid": "#6:0", "@version": 1, "@class": "Person", "name": "Ada", "boss": "#6:1", "friends": ["#6:2"], "born": 1815,
}  # fmt: skip
RESULTS = [
    ADA,
    Row(people=[ADA]),
    GetResult.from_records(7, [ADA]),
    LookupResult([Matches([ADA])]),
    WriteResult([WrittenRecord(ADA.rid, 1)]),
    CommandResult(1, [ADA], [Row(n=1)], schema_changed=False, batches=1, statement_ids=[5]),
    WatchEvent(
        WatchToken("c:7"), NOON, 1, "", 5, [WatchedRecord("create", ADA.rid, "Person", ADA, 1)], None, rescan=False
    ),
]


class Color(enum.Enum):
    RED = "red"


def test_data_frames_show_ids_and_fields() -> None:
    assert pd.DataFrame(iter([ADA])).to_dict("records") == [ADA_JSON]
    assert pl.DataFrame(iter([ADA])).to_dicts() == [ADA_JSON]
    written = WriteResult([WrittenRecord(ADA.rid, 1)])
    assert pd.DataFrame(written).to_dict("records") == [{"rid": "#6:0", "version": 1}]
    assert pl.DataFrame(written).to_dicts() == [{"rid": "#6:0", "version": 1}]


def test_rows_of_a_data_frame_can_be_written_back() -> None:
    people = [build_record(0, name="Ada", born=1815, seen=NOON), build_record(1, name=None, born=None, seen=None)]
    rows: Any = pd.DataFrame(people).convert_dtypes().to_dict("records")
    for person, row in zip(people, rows, strict=True):
        assert create(row).create.body == person.body
        assert update(row["@rid"], row) == update(person.rid, person.body, expected_version=person.version)


def test_a_blob_is_not_overwritten_with_its_dict() -> None:
    blob = Record.from_body(RID(3, 0), 1, RecordKind.BLOB, b"\xff")
    assert blob["value"] == blob.body == b"\xff"
    with pytest.raises(InvalidDocument):
        update(blob.rid, {**blob})


def test_pydantic_parses_and_keeps_links() -> None:
    class Person(pydantic.BaseModel):
        rid: str = pydantic.Field(alias="@rid")
        boss: RID

    assert Person(**ADA).model_dump_json() == '{"rid":"#6:0","boss":"#6:1"}'
    assert Person.model_validate_json(to_json(ADA)).model_dump()["boss"].position == 1
    with pytest.raises(pydantic.ValidationError, match="not a record id"):
        Person.model_validate({**ADA, "boss": "Grace"})


@pytest.mark.parametrize("result", RESULTS, ids=lambda result: type(result).__name__)
def test_fastapi_encodes_results_like_to_json(result: Any) -> None:
    expected = to_json(result).replace(".000+", "+")
    assert '"#6:0"' in expected
    assert jsonable_encoder(result) == json.loads(expected)
    # FastAPI does this if the function has a return annotation.
    adapter = pydantic.TypeAdapter(type(result))
    assert json.loads(adapter.dump_json(adapter.validate_python(result))) == json.loads(expected.replace("+00:00", "Z"))
    assert adapter.json_schema(mode="serialization")


@pytest.mark.parametrize("result", RESULTS, ids=lambda result: type(result).__name__)
def test_results_can_be_copied_and_pickled(result: Any) -> None:
    for clone in (copy.copy(result), copy.deepcopy(result), pickle.loads(pickle.dumps(result))):  # noqa: S301
        assert (type(clone), clone, repr(clone)) == (type(result), result, repr(result))
        assert getattr(clone, "log_index", None) == getattr(result, "log_index", None)


def test_to_json_writes_the_types_that_json_lacks() -> None:
    values = [b"\xff", Decimal("1.10"), float("nan"), records.Float(0.1), timedelta(minutes=1), {RID(6, 10), RID(6, 9)}]
    assert to_json(iter(values)) == '["/w==", "1.10", "NaN", 0.1, 60.0, ["#6:9", "#6:10"]]'
    with pytest.raises(InvalidRequest, match="not the object"):
        to_json(object())


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        ({Color.RED: [Color.RED, NOON]}, {"red": ["red", NOON]}),
        (RecordKind.BLOB, 2),
        ([ADA], [RID(6, 0)]),
        (np.int64(5), 5),
        (np.float32(0.5), 0.5),
        (np.True_, True),
        (np.str_("a"), "a"),
        (np.array([[1, 2]]), [[1, 2]]),
        (np.datetime64("2020-01-02"), date(2020, 1, 2)),
        (np.datetime64("NaT", "ns"), None),
        (pd.Timestamp(NOON), NOON),
        (pd.NaT, None),
        (pd.Series([1, pd.NA]), [1, None]),
    ],
)
def test_foreign_values_are_converted_in_documents_keys_and_parameters(value: Any, stored: Any) -> None:
    assert encode_document({"a": value, "b": [value, NOON]}) == encode_document({"a": stored, "b": [stored, NOON]})
    assert records.encode_key([value]) == records.encode_key([stored])
    assert Parameters([value]).bind_next_positional() == Parameters([stored]).bind_next_positional()


@pytest.mark.parametrize("value", [pd.Timestamp("2020-01-02"), np.datetime64(1, "ns"), np.timedelta64(1, "ns")])
def test_naive_times_and_durations_are_refused(value: Any) -> None:
    with pytest.raises(InvalidDocument, match=r"time zone|timedelta"):
        encode_document({"a": value})
