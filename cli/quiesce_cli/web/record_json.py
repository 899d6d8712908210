"""Converts records to and from the JSON format of OrientDB's HTTP interface.

The format differs from the export format in three ways: dates are strings in the database's time zone, a string that
looks like a record id is a link, and a nested object with a record id is a link to that record.
"""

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
from quiesce.records.dates import LocalMidnight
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

# Leading zeros do not match, because converting a string such as `#007:01` to a link would drop them.
_RID = re.compile(r"#(?:0|[1-9][0-9]{0,4}):(?:0|[1-9][0-9]{0,18})")
_MAX_VERSION_DIGITS = 20
# The type codes used in `@fieldTypes`. All other types can be inferred from the JSON value.
_FIELD_TYPE_CODES: dict[type, str] = {
    Byte: "b",
    Short: "s",
    Long: "l",
    float: "d",
    Float: "f",
    Decimal: "c",
    datetime: "t",
    LocalMidnight: "t",
    Instant: "t",
    # OrientDB uses the same code for dates and datetimes.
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
    """Convert a row to a JSON object. For a record, include its id, version, class and field types."""
    if not isinstance(row, RecordRow):
        return {name: _value_to_json(value) for name, value in row.items()}
    head = {"@type": "b" if row.kind is RecordKind.BLOB else "d", "@rid": str(row.rid), "@version": row.version}
    return head | _document_to_json(row.document)


def graph_element_to_json(row: RecordRow) -> dict[str, Any]:
    """Convert a vertex or an edge for a query in `graph` mode, which omits the version, field types and nulls."""
    fields = {name: _value_to_json(value) for name, value in row.items() if value is not None}
    return {"@rid": str(row.rid), "@class": row.class_name, **fields}


def _document_to_json(document: Document) -> dict[str, Any]:
    fields: dict[str, Any] = {} if document.class_name is None else {"@class": document.class_name}
    types = []
    for name, value in document.items():
        if name == "@class":
            continue
        fields[name] = _value_to_json(value, in_record=True)
        needs_64_bits = type(value) is int and not -(1 << 31) <= value < 1 << 31
        code = "l" if needs_64_bits else _FIELD_TYPE_CODES.get(type(value), "")
        if code:
            types.append(f"{name}={code}")
    return fields | ({"@fieldTypes": ",".join(types)} if types else {})


def _value_to_json(value: Any, *, in_record: bool = False) -> Any:
    """Recursively convert a field value to types that JSON can represent.

    Links, dates, binary data and non-finite numbers become strings. With `in_record`, embedded documents also get
    OrientDB's attributes, such as `@fieldTypes`.
    """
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
    """A document from a request body. `rid`, `version` and `class_name` are None if the client omitted them."""

    def __init__(self, body: bytes) -> None:
        """Parse a JSON body, and convert nested records and record id strings to links.

        Raises:
            InvalidDocument: the body is not a JSON object, or is not a valid record.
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
            raise InvalidDocument(where="the request", detail="@class must be a string")

        text = format_json(JsonPairs((name, _replace_records_with_rids(value)) for name, value in fields)).encode()
        self.document = convert_rid_strings(decode_submitted_document(text))
        self._submitted_json = decode_submitted_json(text, Any)

    def set_time_zone(self, zone: tzinfo) -> None:
        """Interpret the date strings that `@fieldTypes` declares as local times in `zone`, the database's time zone."""
        self.document = _localize_time_strings(self.document, self._submitted_json, zone)

    def restore_unchanged_fields(self, stored: RecordRow) -> frozenset[str]:
        """Keep the stored value of every field that the client sent back unchanged, and return the names of these.

        The JSON format loses milliseconds and some type information. Without this step, a client that edits one field
        and sends back the whole record would also alter other fields.
        """
        served = decode_submitted_json(encode_json(row_to_json(stored)), Any)
        unchanged_fields = {
            name: value
            for name, value in stored.items()
            if name in self._submitted_json and _is_unchanged_json(self._submitted_json[name], served[name])
        }
        self.document.update(unchanged_fields)
        return frozenset(unchanged_fields)


def parse_version(text: str) -> int | None:
    """Parse a record version, or return None if `text` is not a number. Raises InvalidRequest if it is too large."""
    if not text.isdecimal():
        return None
    if len(text) > _MAX_VERSION_DIGITS:
        raise InvalidRequest(detail=f"the version {text[:30]}… is too large")
    return int(text)


def decode_submitted_json(text: bytes, json_type: Any, where: str = "the request") -> Any:
    """Decode a client's JSON, preserving all digits in case a number is stored as a DECIMAL. Raises InvalidDocument."""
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
    """Decode a client's document, preserving all digits for DECIMAL properties. Raises InvalidDocument."""
    document = decode_document(text, where=where)
    restored: Document = _restore_digits(document, decode_submitted_json(text, Any, where))
    return restored


def _restore_digits(value: Any, submitted: Any) -> Any:
    """Replace each rounded float in `value` with its counterpart in `submitted`, which retains the original digits."""
    if type(value) in (dict, Document) and isinstance(submitted, dict):
        return type(value)((key, _restore_digits(item, submitted.get(key))) for key, item in value.items())
    if type(value) is list and isinstance(submitted, list):
        return [_restore_digits(*pair) for pair in zip(value, submitted, strict=True)]
    return submitted if type(value) is float and isinstance(submitted, RoundedDouble) else value


def _is_unchanged_json(submitted: Any, served: Any) -> bool:
    """Return whether two JSON values are equal, allowing for a client that rounded a number to a DOUBLE."""
    if isinstance(submitted, dict) and isinstance(served, dict):
        return submitted.keys() == served.keys() and all(
            _is_unchanged_json(submitted[key], served[key]) for key in served
        )
    if isinstance(submitted, list) and isinstance(served, list):
        return len(submitted) == len(served) and all(map(_is_unchanged_json, submitted, served, strict=True))
    if isinstance(submitted, RoundedDouble) and is_number(served):
        return bool(convert(submitted, ValueType.DECIMAL) == convert(served, ValueType.DECIMAL))
    # Compare the types too, because `1 == True` in Python.
    return bool(submitted == served) and isinstance(submitted, bool) is isinstance(served, bool)


def _localize_time_strings(value: Any, submitted: Any, zone: tzinfo) -> Any:
    """Attach `zone` to each datetime in `value` that was submitted as a date string rather than as a number."""
    if isinstance(value, datetime) and isinstance(submitted, str) and not submitted.lstrip("-").isdigit():
        return attach_time_zone(value, zone)
    if isinstance(value, dict) and isinstance(submitted, dict):
        return type(value)((key, _localize_time_strings(item, submitted.get(key), zone)) for key, item in value.items())
    if type(value) is list and isinstance(submitted, list):
        return [_localize_time_strings(*pair, zone) for pair in zip(value, submitted, strict=True)]
    return value


def _replace_records_with_rids(value: Any) -> Any:
    """Replace each object that contains a `@rid` with that id, because clients send whole records in place of links."""
    if isinstance(value, JsonPairs):
        rid = dict(value).get("@rid")
        if isinstance(rid, str) and _RID.fullmatch(rid):
            return rid
        return JsonPairs((name, _replace_records_with_rids(item)) for name, item in value)
    return [_replace_records_with_rids(item) for item in value] if isinstance(value, list) else value


def convert_rid_strings(value: Any) -> Any:
    """Recursively convert strings such as `#12:0` to links."""
    if isinstance(value, str):
        return RID(value) if _RID.fullmatch(value) else value
    if type(value) is list:
        return [convert_rid_strings(item) for item in value]
    if type(value) in (dict, Document):
        return type(value)((key, convert_rid_strings(item)) for key, item in value.items())
    return value
