"""Read documents from the JSON of an OrientDB export, with the types that `@fieldTypes` names.

The nodes do not compare values with their types when they store a body. So a value that does not fit its type is read
as plain JSON, as in OrientDB. Otherwise one such record would make its whole class unreadable.
"""

from __future__ import annotations

import base64
import math
import re
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec

from quiesce._native import excessive_number
from quiesce.errors import InvalidDocument, QuiesceError
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.shapes import Shape, field_shape, types_of
from quiesce.records.types import (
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
    Short,
)

# Keep the text of each field: a decimal that becomes a float in between loses digits.
_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_values = msgspec.json.Decoder(dict[str, Any]).decode
_elements = msgspec.json.Decoder(list[msgspec.Raw]).decode
_value = msgspec.json.Decoder().decode
_string = msgspec.json.Decoder(str).decode
_nothing = b"null"
_SPELT = re.compile(r"(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d)(?:[:.](\d{3}))?")
_own = frozenset({"@type", "@version", "@fieldTypes", "@rid"})


def decode_document(body: bytes, *, where: str = "the record") -> Document:
    """Return the fields of a document's body, with `@class`. This is the inverse of `encode_document`.

    Args:
        body: JSON in the format of an OrientDB export.
        where: the record, as errors name it.

    Raises:
        InvalidDocument: the body is not a JSON object.
    """
    try:
        return _untyped(body) or _document(_fields(body))
    except (msgspec.DecodeError, ValueError, ArithmeticError, QuiesceError) as error:
        raise InvalidDocument(where=where, detail=str(error)) from None
    except RecursionError:
        raise InvalidDocument(where=where, detail="it is nested too deeply") from None


def _untyped(body: bytes) -> Document | None:
    """Return the fields if all values have JSON's own types, otherwise None. This takes a quarter of the time."""
    if b"@fieldTypes" in body or b'"@type"' in body:
        return None
    try:
        document = Document(_values(body))
    except msgspec.ValidationError:
        return None
    return document if _own.isdisjoint(document) else None


def _document(fields: dict[str, msgspec.Raw]) -> Document:
    document = Document()
    codes, shapes = _types(fields)
    for name, raw in fields.items():
        if name in _own:
            continue
        text, code = bytes(raw), codes.get(name, "")
        if name == "@class":
            # Older versions stored embedded documents whose class is not a string. No type code applies to it.
            if text[0] in b'"n':
                document[name] = _value(text)
            continue
        document[name] = _shaped(text, field_shape(shapes[name], code)) if name in shapes else _coded(text, code)
    return document


def _types(fields: dict[str, msgspec.Raw]) -> tuple[dict[str, str], dict[str, str]]:
    if "@fieldTypes" not in fields:
        return {}, {}
    try:
        return types_of(_string(fields["@fieldTypes"]), fields)
    except msgspec.ValidationError:
        return {}, {}


def _coded(text: bytes, code: str) -> Any:
    """Return a value of the type with the given code, or the plain JSON value if it does not fit the type."""
    read = _READERS.get(code)
    if read is None or text == _nothing:
        return _inferred(text)
    try:
        return read(text)
    except (msgspec.DecodeError, ValueError, ArithmeticError, QuiesceError):
        value = _inferred(text)
        # A larger integer can only be written back as a DECIMAL.
        return Decimal(value) if type(value) is int and not -(1 << 63) <= value < 1 << 63 else value


def _shaped(text: bytes, shape: Shape) -> Any:
    """Return a value of the given shape. Shapes use the type codes of @fieldTypes."""
    if shape.plain or text[0] not in b"{[":
        return _coded(text, shape.code)
    if text[0] == ord("["):
        items = [_shaped(bytes(item), shape.item(place)) for place, item in enumerate(_elements(text))]
        return _set_of(items) if shape.code == "e" else items
    return {key: _shaped(bytes(item), shape.value(key)) for key, item in _fields(text).items()}


def _inferred(text: bytes) -> Any:
    # Plain JSON decoding is enough unless the value contains an embedded document.
    if text[0] not in b"{[" or b'"@type"' not in text:
        return _plain(text)
    if text[0] == ord("["):
        return [_inferred(bytes(item)) for item in _elements(text)]
    fields = _fields(text)
    if "@type" in fields:
        return _document(fields)
    return {key: _inferred(bytes(item)) for key, item in fields.items()}


def _plain(text: bytes) -> Any:
    try:
        return _value(text)
    except msgspec.ValidationError:
        return _exact_value(text)


def _exact(text: str) -> float | Decimal:
    """Return a number as a float, or as a Decimal if it is too large for a DOUBLE."""
    value = float(text)
    return value if math.isfinite(value) else Decimal(text)


def _number(text: bytes) -> str:
    """Return the digits of a number. Exports of 1.7 and earlier quote numbers that JSON lacks, such as "NaNd"."""
    return _string(text).rstrip("df") if text[0] == ord('"') else text.decode()


def _sized(kind: type[int], bits: int) -> Callable[[bytes], int]:
    limit = 1 << bits - 1

    def read(text: bytes) -> int:
        value = kind(_number(text))
        if not -limit <= value < limit:
            raise ValueError(f"{value} does not fit into {bits} bits")
        return value

    return read


def _decimal(text: bytes) -> Decimal:
    value = Decimal(_number(text))
    # The nodes check the bounds of numbers, but not of numbers in quotes.
    if text[0] == ord('"') and (not value.is_finite() or excessive_number(str(value).encode()) is not None):
        raise ValueError("the number is out of bounds")
    return value


def _float(text: bytes) -> Float:
    number = float(_number(text))
    try:
        return Float(number)
    except OverflowError:
        # Java also reads a number that is too large for a FLOAT as infinity.
        return Float(math.copysign(math.inf, number))


def _moment(text: bytes) -> datetime | Instant:
    if text[:1] == b'"' and (found := _SPELT.fullmatch(_string(text))):
        # Engines write a DATETIME in an embedded document as text without a time zone. The default is UTC.
        return datetime.fromisoformat(f"{found[1]}T{found[2]}.{found[3] or '000'}+00:00")
    millis = _millis(text)
    try:
        return EPOCH + millis * MILLISECOND
    except OverflowError:
        return Instant(millis)


def _day(text: bytes) -> date | Instant:
    millis = _millis(text)
    try:
        # Round down: -1 ms is the day before.
        return EPOCH.date() + timedelta(days=millis // 86_400_000)
    except OverflowError:
        return Instant(millis)


def _byte_or_binary(text: bytes) -> int | bytes:
    """Read code `b`, which stands for two types: a number or a string too short for base64 is a BYTE, others BINARY."""
    if text[0] != ord('"'):
        return _byte(text)
    content = _string(text)
    return _byte(content.encode()) if 1 <= len(content) <= 3 else base64.b64decode(content, validate=True)


def _custom(text: bytes) -> Custom:
    return Custom(base64.b64decode(_string(text), validate=True))


def _link(text: bytes) -> RID:
    return RID.parse(_string(text))


def _links(text: bytes) -> list[RID | None]:
    return [None if item is None else RID.parse(item) for item in _link_texts(text)]


def _link_set(text: bytes) -> LinkSet:
    return LinkSet(rid for rid in _links(text) if rid is not None)


def _link_map(text: bytes) -> LinkMap:
    return LinkMap((key, None if item is None else RID.parse(item)) for key, item in _link_texts_by_key(text).items())


def _embedded_set(text: bytes) -> set[Any] | EmbeddedSet:
    return _set_of([_inferred(bytes(item)) for item in _elements(text)])


def _set_of(items: list[Any]) -> set[Any] | EmbeddedSet:
    try:
        unique = set(items)
    except TypeError:
        return EmbeddedSet(items)
    return unique if len(unique) == len(items) else EmbeddedSet(items)


_exact_value = msgspec.json.Decoder(float_hook=_exact).decode
_byte = _sized(Byte, 8)
_millis = _sized(int, 64)
_link_texts = msgspec.json.Decoder(list[str | None]).decode
_link_texts_by_key = msgspec.json.Decoder(dict[str, str | None]).decode

_READERS: dict[str, Callable[[bytes], Any]] = {
    "l": _sized(Long, 64),
    "f": _float,
    "d": lambda text: float(_number(text)),
    "s": _sized(Short, 16),
    "b": _byte_or_binary,
    "c": _decimal,
    "t": _moment,
    "a": _day,
    "x": _link,
    "n": _link_set,
    "z": lambda text: LinkList(_links(text)),
    "m": _link_map,
    "g": lambda text: LinkBag(_links(text)),
    "e": _embedded_set,
    "u": _custom,
}
