"""Records as JSON: what clients get, and what they send back."""

from datetime import UTC, date, datetime
from decimal import Decimal

import pytest

from quiesce.errors import InvalidDocument
from quiesce.records import RID, Document, Float, LinkBag, Long
from quiesce.sql.expressions.conversion import ValueType, convert
from quiesce.sql.rows import ComputedRow, RecordRow
from quiesce_cli.web.record_json import SubmittedDocument, graph_element_to_json, row_to_json
from quiesce_cli.web.requests import encode_json

PERSON = Document(
    {
        "@class": "Person",
        "name": "Ada",
        "born": date(1815, 12, 10),
        "seen": datetime(2026, 1, 2, 3, 4, 5, 678_000, tzinfo=UTC),
        "weight": 61.5,
        "share": Float(0.1),
        "price": Decimal("1.10"),
        "big": 1 << 40,
        "count": Long(7),
        "picture": b"\x00\x01\x02\x03",
        "out_Knows": LinkBag([RID(7, 0)]),
        "home": Document({"@class": "Address", "since": datetime(2026, 1, 2, tzinfo=UTC)}),
        "phones": {"work": Long(1)},
        "nothing": None,
    }
)


def row() -> RecordRow:
    return RecordRow(RID(6, 0), 3, Document(PERSON))


def test_a_record_has_the_form_of_orientdb() -> None:
    assert encode_json(row_to_json(row())).decode() == (
        '{"@type":"d","@rid":"#6:0","@version":3,"@class":"Person","name":"Ada","born":"1815-12-10 00:00:00",'
        '"seen":"2026-01-02 03:04:05","weight":61.5,"share":0.1,"price":1.10,"big":1099511627776,"count":7,'
        '"picture":"AAECAw==","out_Knows":["#7:0"],'
        '"home":{"@type":"d","@version":0,"@class":"Address","since":"2026-01-02 00:00:00","@fieldTypes":"since=t"},'
        '"phones":{"work":1},"nothing":null,'
        '"@fieldTypes":"born=t,seen=t,weight=d,share=f,price=c,big=l,count=l,picture=b,out_Knows=g"}'
    )


def test_a_computed_row_has_only_its_columns() -> None:
    columns = {"n": Long(2), "rid": RID(6, 0), "who": row(), "nan": float("nan"), "at": PERSON["home"]}
    assert row_to_json(ComputedRow(columns)) == {
        "n": 2,
        "rid": "#6:0",
        "who": "#6:0",
        "nan": "NaN",
        "at": {"@class": "Address", "since": "2026-01-02 00:00:00"},
    }


def test_an_element_of_a_graph_has_no_nulls() -> None:
    assert "nothing" not in graph_element_to_json(row())


def test_resubmitted_record_keeps_its_types() -> None:
    served = row_to_json(row())
    sent = SubmittedDocument(encode_json(served | {"name": "Ada Lovelace", "weight": 62}))
    sent.restore_unchanged_fields(row())
    assert sent.version == 3
    assert sent.document == PERSON | {"name": "Ada Lovelace", "weight": 62.0}
    for name, value in PERSON.items():
        assert type(sent.document[name]) is type(value), name


def test_links_are_recognised() -> None:
    body = b'{"a":"#6:0","b":["#6:0","#6:1"],"c":{"d":"#6:2"},"e":{"@rid":"#6:3","@class":"P","x":1},"f":"#no"}'
    assert SubmittedDocument(body).document == {
        "a": RID(6, 0),
        "b": [RID(6, 0), RID(6, 1)],
        "c": {"d": RID(6, 2)},
        "e": RID(6, 3),
        "f": "#no",
    }


@pytest.mark.parametrize("body", [b"", b"{bad", b"[1]", b"1", b"\xff", b"[" * 100_000, b'{"a":' * 100_000])
def test_invalid_document_body_is_refused(body: bytes) -> None:
    with pytest.raises(InvalidDocument):
        SubmittedDocument(body)


def test_submitted_number_keeps_its_digits_for_a_decimal() -> None:
    document = SubmittedDocument(b'{"a": {"b": [12345678901234567890.123456]}}').document
    assert str(convert(document["a"]["b"][0], ValueType.DECIMAL)) == "12345678901234567890.123456"
    assert encode_json(row_to_json(ComputedRow(document))) == b'{"a":{"b":[1.2345678901234567e19]}}'


@pytest.mark.parametrize(
    ("stored", "sent", "is_changed"),
    [
        (1, b"true", True),
        ([False], b"[0]", True),
        (Decimal("0.10000000000000000001"), b"0.10000000000000000002", True),
        (Decimal("0.10000000000000000001"), b"0.10000000000000000001", False),
        (Decimal("0.10000000000000000001"), b"0.1", False),
    ],
)
def test_field_is_restored_only_if_it_is_sent_back(stored: object, sent: bytes, is_changed: bool) -> None:
    submitted = SubmittedDocument(b'{"a": %b}' % sent)
    submitted.restore_unchanged_fields(RecordRow(RID(6, 0), 1, Document(a=stored)))
    assert (submitted.document["a"] is not stored) is is_changed


def test_text_that_a_link_would_change_stays_a_text() -> None:
    assert SubmittedDocument(b'{"a": "#007:01", "b": "#7:0"}').document == {"a": "#007:01", "b": RID(7, 0)}
