"""The JSON of OrientDB's HTTP interface: records and rows as answers have them, and documents as clients send them.

It is almost the JSON of an export. But dates are texts in the time zone of the database, a text that looks like a
record id is a link, and an object with a record id is a link to that record.
"""

from __future__ import annotations

import math
import re
from base64 import b64encode
from collections.abc import Mapping
from datetime import date, datetime, tzinfo
from decimal import Decimal
from typing import Any

import msgspec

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
    LinkMap,
    LinkSet,
    Long,
    RecordKind,
    Short,
    decode_document,
)
from quiesce.sql.expressions.conversion import (
    RoundedDouble,
    ValueType,
    convert,
    is_collection,
    is_number,
    list_items,
    parse_double,
    to_text,
)
from quiesce.sql.rows import RecordRow, SqlRow
from quiesce.sql.times import attach_time_zone
from quiesce_cli.web.requests import encode_json
from quiesce_core.records.lossless_json import JsonPairs, format_json, parse_json

# Without leading zeros: as a link, a text such as `#007:01` would lose them.
_RID = re.compile(r"#(?:0|[1-9][0-9]{0,4}):(?:0|[1-9][0-9]{0,18})")
_MAX_VERSION_DIGITS = 20
# The codes of `@fieldTypes`. Other types follow from the JSON.
_FIELD_TYPE_CODES: dict[type, str] = {
    Byte: "b",
    Short: "s",
    Long: "l",
    float: "d",
    Float: "f",
    Decimal: "c",
    datetime: "t",
    Instant: "t",
    # As in OrientDB, which writes both like this.
    date: "t",
    bytes: "b",
    Custom: "u",
    RID: "x",
    LinkList: "z",
    LinkBag: "g",
    LinkSet: "n",
    LinkMap: "m",
    set: "e",
    EmbeddedSet: "e",
}


def row_to_json(row: SqlRow) -> dict[str, Any]:
    """Return a row as an object for JSON. A record has its id, version, class and types too."""
    if not isinstance(row, RecordRow):
        return {name: _value_to_json(value) for name, value in row.items()}
    head = {"@type": "b" if row.kind is RecordKind.BLOB else "d", "@rid": str(row.rid), "@version": row.version}
    return head | _document_to_json(row.document)


def graph_element_to_json(row: RecordRow) -> dict[str, Any]:
    """Return a vertex or an edge for the result of a query in the mode `graph`: without version, types and nulls."""
    fields = {name: _value_to_json(value) for name, value in row.items() if value is not None}
    return {"@rid": str(row.rid), "@class": row.class_name, **fields}


def _document_to_json(document: Document) -> dict[str, Any]:
    fields: dict[str, Any] = {} if document.class_name is None else {"@class": document.class_name}
    types = []
    for name, value in document.items():
        if name == "@class":
            continue
        fields[name] = _value_to_json(value, in_record=True)
        code = (
            "l" if type(value) is int and not -(1 << 31) <= value < 1 << 31 else _FIELD_TYPE_CODES.get(type(value), "")
        )
        if code:
            types.append(f"{name}={code}")
    return fields | ({"@fieldTypes": ",".join(types)} if types else {})


def _value_to_json(value: Any, *, in_record: bool = False) -> Any:
    """Return a value that JSON can hold. Inside a record, an embedded document names its types."""
    match value:
        case RID():
            return str(value)
        case None | bool() | str():
            return value
        case bytes():
            return b64encode(value).decode()
        case SqlRow():
            return row_to_json(value) if value.rid is None else str(value.rid)
        case Decimal():
            return value if value.is_finite() else str(value)
        case Float():
            return float(value.format_shortest()) if math.isfinite(value) else to_text(value)
        case float():
            return float(value) if math.isfinite(value) else to_text(value)
        case int():
            return int(value)
        case date():
            return to_text(value)
        case Document() if in_record:
            return {"@type": "d", "@version": 0, **_document_to_json(value)}
        case Mapping():
            return {key: _value_to_json(item, in_record=in_record) for key, item in value.items()}
    return (
        [_value_to_json(item, in_record=in_record) for item in list_items(value)]
        if is_collection(value)
        else to_text(value)
    )


class SubmittedDocument:
    """A document that a client has sent, with its `@rid` and `@version` if it has them."""

    def __init__(self, body: bytes) -> None:
        """Read JSON.

        Raises:
            InvalidDocument: it is not a JSON object, or it cannot be a record.
        """
        try:
            fields = parse_json(body)
        except (ValueError, RecursionError) as error:
            raise InvalidDocument(where="the request", detail=error) from None
        if not isinstance(fields, JsonPairs):
            raise InvalidDocument(where="the request", detail="it is not a JSON object")
        named = dict(fields)
        rid = named.get("@rid")
        self.rid = RID(rid) if isinstance(rid, str) and _RID.fullmatch(rid) else None
        self.version = parse_version(str(named.get("@version", "")))
        self.class_name = named.get("@class")
        if not isinstance(self.class_name, str | None):
            raise InvalidDocument(where="the request", detail="@class is not a text")
        text = format_json(JsonPairs((name, _replace_records_with_rids(value)) for name, value in fields)).encode()
        self.document = convert_rid_strings(decode_submitted_document(text))
        self._submitted_json = decode_submitted_json(text, Any)

    def set_time_zone(self, zone: tzinfo) -> None:
        """Read the texts that `@fieldTypes` declares as times in the time zone of the database."""
        self.document = _reread_time_texts(self.document, self._submitted_json, zone)

    def restore_unchanged_fields(self, stored: RecordRow) -> None:
        """Replace each field that the client has sent back as it was served by the stored value.

        The JSON lacks some of the types and the milliseconds. So a client that changes one field and sends the whole
        record must not change the others.
        """
        served = decode_submitted_json(encode_json(row_to_json(stored)), Any)
        for name, value in stored.items():
            if name in self._submitted_json and _is_sent_back(self._submitted_json[name], served[name]):
                self.document[name] = value


def parse_version(text: str) -> int | None:
    """Return the version of a record, or None if the text is no number. Raises InvalidRequest."""
    if not text.isdecimal():
        return None
    if len(text) > _MAX_VERSION_DIGITS:
        raise InvalidRequest(detail=f"the version {text[:30]}… is too large")
    return int(text)


def decode_submitted_json(text: bytes, json_type: Any, where: str = "the request") -> Any:
    """Decode JSON of a client. Its numbers keep all digits for a DECIMAL. Raises InvalidDocument."""
    try:
        return msgspec.json.Decoder(json_type, float_hook=_parse_fraction).decode(text)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise InvalidDocument(where=where, detail=error) from None


def _parse_fraction(text: str) -> float | Decimal:
    double = parse_double(text)
    try:
        return double if math.isfinite(double) else Decimal(text)
    except ArithmeticError:
        raise ValueError("the number is too large") from None


def decode_submitted_document(text: bytes, where: str = "the record") -> Document:
    """Decode a document of a client. Its numbers keep all digits for a DECIMAL. Raises InvalidDocument."""
    document = decode_document(text, where=where)
    restored: Document = _restore_digits(document, decode_submitted_json(text, Any, where))
    return restored


def _restore_digits(value: Any, submitted: Any) -> Any:
    if type(value) in (dict, Document) and isinstance(submitted, dict):
        return type(value)((key, _restore_digits(item, submitted.get(key))) for key, item in value.items())
    if type(value) is list and isinstance(submitted, list):
        return [_restore_digits(*pair) for pair in zip(value, submitted, strict=True)]
    return submitted if type(value) is float and isinstance(submitted, RoundedDouble) else value


def _is_sent_back(submitted: Any, served: Any) -> bool:
    """Return whether two values of JSON are equal. A client may have rounded a number to a DOUBLE."""
    if isinstance(submitted, dict) and isinstance(served, dict):
        return submitted.keys() == served.keys() and all(_is_sent_back(submitted[key], served[key]) for key in served)
    if isinstance(submitted, list) and isinstance(served, list):
        return len(submitted) == len(served) and all(map(_is_sent_back, submitted, served))
    if isinstance(submitted, RoundedDouble) and is_number(served):
        return bool(convert(submitted, ValueType.DECIMAL) == convert(served, ValueType.DECIMAL))
    # In Python, 1 equals true.
    return bool(submitted == served) and isinstance(submitted, bool) is isinstance(served, bool)


def _reread_time_texts(value: Any, submitted: Any, zone: tzinfo) -> Any:
    if isinstance(value, datetime) and isinstance(submitted, str) and not submitted.lstrip("-").isdigit():
        return attach_time_zone(value, zone)
    if isinstance(value, dict) and isinstance(submitted, dict):
        return type(value)((key, _reread_time_texts(item, submitted.get(key), zone)) for key, item in value.items())
    if type(value) is list and isinstance(submitted, list):
        return [_reread_time_texts(*pair, zone) for pair in zip(value, submitted, strict=True)]
    return value


def _replace_records_with_rids(value: Any) -> Any:
    """Replace objects with a record id by this id: clients send whole records for links."""
    if isinstance(value, JsonPairs):
        rid = dict(value).get("@rid")
        if isinstance(rid, str) and _RID.fullmatch(rid):
            return rid
        return JsonPairs((name, _replace_records_with_rids(item)) for name, item in value)
    return [_replace_records_with_rids(item) for item in value] if isinstance(value, list) else value


def convert_rid_strings(value: Any) -> Any:
    """Replace texts such as `#12:0` by links."""
    if isinstance(value, str):
        return RID(value) if _RID.fullmatch(value) else value
    if type(value) is list:
        return [convert_rid_strings(item) for item in value]
    if type(value) in (dict, Document):
        return type(value)((key, convert_rid_strings(item)) for key, item in value.items())
    return value
