"""Decodes record bodies, which are JSON in OrientDB's export format, into Python values.

Types that JSON cannot express are listed in the body's `@fieldTypes` string as one-letter type codes, such as
`born=t` for a DATETIME. The item types of a collection are described by a "shape"; see shapes.py.

The nodes do not check values against their type codes when they store a body. A value that does not match its type is
therefore decoded as plain JSON, as in OrientDB. Otherwise one such record would make its whole class unreadable.
"""

import base64
import functools
import math
import re
from collections.abc import Callable, Iterator
from datetime import date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any

import msgspec

from quiesce.errors import InvalidDocument, QuiesceError
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.shapes import Shape, parse_field_shape, parse_field_types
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
from quiesce.text import DAY_MS

# Splits a document into the raw JSON of each field, because a decimal would lose digits if parsed as a float first.
split_document = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_decode_json_object = msgspec.json.Decoder(dict[str, Any]).decode
_decode_raw_items = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_json = msgspec.json.Decoder().decode
_decode_string = msgspec.json.Decoder(str).decode
_NULL = b"null"
# A test keeps these limits equal to the limits that the nodes enforce in core/native/src/record.rs.
_MAX_NUMBER_CHARACTERS = 4_000
_MAX_EXPONENT_DIGITS = 4
_DATETIME_TEXT = re.compile(r"(\d{4}-\d\d-\d\d) (\d\d:\d\d:\d\d)(?:[:.](\d{3}))?")
RESERVED_KEYS = frozenset({"@type", "@version", "@fieldTypes", "@rid"})
# A longer `@fieldTypes` lists the items of one particular collection, so it is not worth caching.
MAX_FIELD_TYPES_BYTES = 2_000
_LINK_TEXT = re.compile(rb'"#([0-9]+):([0-9]+)"')
_LINK_ARRAY_TEXT = re.compile(rb'\[(?:"#[0-9]{1,10}+:[0-9]{1,19}+"[, ]*+)*+\]')


def decode_document(body: bytes, *, where: str = "the record") -> Document:
    """Decode a document body into its fields, including `@class`. This is the inverse of `encode_document`.

    Args:
        body: JSON in the format of an OrientDB export.
        where: how error messages refer to the record.

    Raises:
        InvalidDocument: the body is not a JSON object.
    """
    try:
        return _try_decode_untyped(body) or _decode_typed_document(split_document(body))
    except (msgspec.DecodeError, ValueError, ArithmeticError, QuiesceError) as error:
        raise InvalidDocument(where=where, detail=str(error)) from None
    except RecursionError:
        raise InvalidDocument(where=where, detail="it is nested too deeply") from None


@functools.lru_cache(maxsize=1_024)  # noqa: TID251 - cheap
def choose_field_decoder(field_types: bytes, name: str) -> Callable[[bytes], Any]:
    """Return the function that decodes the JSON of one field in the same way as `decode_document`.

    Args:
        field_types: the raw JSON of the document's `@fieldTypes`, or b"" if it has none. It becomes a cache key, so
            it should be short.
        name: the field name. It must not contain `=`, because the field's type could then depend on other fields.
    """
    code, shape = _find_field_type(field_types, name)
    if shape is not None:
        return partial(_decode_by_shape, shape=parse_field_shape(shape, code))
    if code:
        return lambda text: _decode_by_type_code(text, code)
    return _decode_inferring_type


def stream_field_links(field_types: bytes, name: str, text: bytes) -> Iterator[RID] | None:
    """Return a lazy iterator over the links of a LINKBAG (`g`) or LINKLIST (`z`), or None for any other field."""
    code, shape = _find_field_type(field_types, name)
    # Check all items up front, because if any item is not a link, the others are decoded as plain strings.
    if code not in ("g", "z") or shape is not None or not _LINK_ARRAY_TEXT.fullmatch(text):
        return None
    return (RID(int(link[1]), int(link[2])) for link in _LINK_TEXT.finditer(text))


def _find_field_type(field_types: bytes, name: str) -> tuple[str, str | None]:
    """Return a field's type code ("" if it has none) and its unparsed shape (None if it has none)."""
    codes, shapes = _read_field_types({"@fieldTypes": msgspec.Raw(field_types or _NULL), name: msgspec.Raw()})
    return codes.get(name, ""), shapes.get(name)


def _try_decode_untyped(body: bytes) -> Document | None:
    """Decode a body that uses only plain JSON types, or return None. This fast path takes a quarter of the time."""
    # `in` is much slower for short bytes, because it first tries to read its operand as an integer.
    if body.find(b"@fieldTypes") >= 0 or body.find(b'"@type"') >= 0:
        return None
    try:
        document = Document(_decode_json_object(body))
    except msgspec.ValidationError:
        return None
    return document if RESERVED_KEYS.isdisjoint(document) else None


def _decode_typed_document(fields: dict[str, msgspec.Raw]) -> Document:
    """Decode the raw JSON of each field according to the document's `@fieldTypes`, and omit the reserved keys."""
    document = Document()
    codes, shapes = _read_field_types(fields)
    for name, raw in fields.items():
        if name in RESERVED_KEYS:
            continue
        text = bytes(raw)
        code = codes.get(name, "")
        if name == "@class":
            # Keep only a string or null: a stored embedded document may have another JSON value as its class.
            # Type codes do not apply to the class.
            if text[0] in b'"n':
                document[name] = _decode_json(text)
        elif name in shapes:
            document[name] = _decode_by_shape(text, parse_field_shape(shapes[name], code))
        else:
            document[name] = _decode_by_type_code(text, code)
    return document


def _read_field_types(fields: dict[str, msgspec.Raw]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the type codes and the shapes by field name. Both are empty unless `@fieldTypes` is a string."""
    if "@fieldTypes" not in fields:
        return {}, {}
    try:
        return parse_field_types(_decode_string(fields["@fieldTypes"]), fields)
    except msgspec.ValidationError:
        return {}, {}


def _decode_by_type_code(text: bytes, code: str) -> Any:
    """Decode a value according to its type code. Fall back to plain JSON if the value does not match the type."""
    decode = _DECODERS.get(code)
    if decode is None or text == _NULL:
        return _decode_inferring_type(text)
    try:
        return decode(text)
    except msgspec.DecodeError, ValueError, ArithmeticError, QuiesceError:
        value = _decode_inferring_type(text)
        # An integer of more than 64 bits can only be written back as a DECIMAL.
        return Decimal(value) if type(value) is int and not -(1 << 63) <= value < 1 << 63 else value


def _decode_by_shape(text: bytes, shape: Shape) -> Any:
    """Decode a value and, recursively, its items according to the type codes in `shape`."""
    if shape.plain or text[0] not in b"{[":
        return _decode_by_type_code(text, shape.code)
    if text[0] == ord("["):
        items = [
            _decode_by_shape(bytes(item), shape.get_item_shape(index))
            for index, item in enumerate(_decode_raw_items(text))
        ]
        return _build_set(items) if shape.code == "e" else items
    return {
        key: _decode_by_shape(bytes(item), shape.get_value_shape(key)) for key, item in split_document(text).items()
    }


def _decode_inferring_type(text: bytes) -> Any:
    # Plain JSON decoding is enough unless the value contains an embedded document.
    if text[0] not in b"{[" or b'"@type"' not in text:
        try:
            return _decode_json(text)
        except msgspec.ValidationError:
            return _decode_json_with_big_numbers(text)
    if text[0] == ord("["):
        return [_decode_inferring_type(bytes(item)) for item in _decode_raw_items(text)]
    fields = split_document(text)
    if "@type" in fields:
        return _decode_typed_document(fields)
    return {key: _decode_inferring_type(bytes(item)) for key, item in fields.items()}


def _parse_float_or_decimal(text: str) -> float | Decimal:
    """Return a number as a float, or as a Decimal if it is too large for a DOUBLE."""
    value = float(text)
    return value if math.isfinite(value) else Decimal(text)


def _unquote_number(text: bytes) -> str:
    """Return the text of a number. OrientDB 1.7 and earlier quote numbers that JSON cannot express, such as "NaNd"."""
    return _decode_string(text).rstrip("df") if text[0] == ord('"') else text.decode()


def _make_integer_decoder(integer_type: type[int], bits: int) -> Callable[[bytes], int]:
    limit = 1 << (bits - 1)

    def decode_integer(text: bytes) -> int:
        value = integer_type(_unquote_number(text))
        if not -limit <= value < limit:
            raise ValueError(f"{value} does not fit into {bits} bits")
        return value

    return decode_integer


def _decode_decimal(text: bytes) -> Decimal:
    value = Decimal(_unquote_number(text))
    # The nodes check the bounds of unquoted numbers only.
    if text[0] == ord('"') and not _is_within_bounds(value):
        raise ValueError("the number is out of bounds")
    return value


def _is_within_bounds(number: Decimal) -> bool:
    """Return whether the nodes would accept the number without quotes, so that it can be written back."""
    text = str(number).upper()
    exponent_digits = text.partition("E")[2].lstrip("+-0")
    return number.is_finite() and len(text) <= _MAX_NUMBER_CHARACTERS and len(exponent_digits) <= _MAX_EXPONENT_DIGITS


def _decode_float(text: bytes) -> Float:
    number = float(_unquote_number(text))
    try:
        return Float(number)
    except OverflowError:
        # Java also reads a number that is too large for a FLOAT as infinity.
        return Float(math.copysign(math.inf, number))


def _decode_datetime(text: bytes) -> datetime | Instant:
    if text[:1] == b'"' and (match := _DATETIME_TEXT.fullmatch(_decode_string(text))):
        # OrientDB writes a DATETIME in an embedded document as a string without a time zone. Assume UTC.
        return datetime.fromisoformat(f"{match[1]}T{match[2]}.{match[3] or '000'}+00:00")
    millis = _decode_millis(text)
    try:
        return EPOCH + millis * MILLISECOND
    except OverflowError:
        return Instant(millis)


def _decode_date(text: bytes) -> date | Instant:
    millis = _decode_millis(text)
    if millis % DAY_MS:
        # This is midnight in a time zone other than UTC. A `date` would be written back as a different instant.
        return _decode_datetime(b"%d" % millis)
    try:
        return EPOCH.date() + timedelta(days=millis // DAY_MS)
    except OverflowError:
        return Instant(millis)


def _decode_byte_or_binary(text: bytes) -> int | bytes:
    """Decode the ambiguous type code `b`: BYTE for a number or a string too short for base64, otherwise BINARY."""
    if text[0] != ord('"'):
        return _decode_byte(text)
    content = _decode_string(text)
    return _decode_byte(content.encode()) if 1 <= len(content) <= 3 else base64.b64decode(content, validate=True)


def _decode_custom(text: bytes) -> Custom:
    return Custom(base64.b64decode(_decode_string(text), validate=True))


def _decode_link(text: bytes) -> RID:
    return RID(_decode_string(text))


def _decode_links(text: bytes) -> list[RID | None]:
    return [None if item is None else RID(item) for item in _decode_string_list(text)]


def _decode_link_set(text: bytes) -> LinkSet:
    return LinkSet(rid for rid in _decode_links(text) if rid is not None)


def _decode_link_map(text: bytes) -> LinkMap:
    return LinkMap((key, None if item is None else RID(item)) for key, item in _decode_string_map(text).items())


def _decode_embedded_set(text: bytes) -> set[Any] | EmbeddedSet:
    return _build_set([_decode_inferring_type(bytes(item)) for item in _decode_raw_items(text)])


def _build_set(items: list[Any]) -> set[Any] | EmbeddedSet:
    """Return a Python set, or an EmbeddedSet if the items are unhashable or Python considers some of them equal."""
    try:
        unique = set(items)
    except TypeError:
        return EmbeddedSet(items)
    return unique if len(unique) == len(items) else EmbeddedSet(items)


_decode_json_with_big_numbers = msgspec.json.Decoder(float_hook=_parse_float_or_decimal).decode
_decode_byte = _make_integer_decoder(Byte, 8)
_decode_millis = _make_integer_decoder(int, 64)
_decode_string_list = msgspec.json.Decoder(list[str | None]).decode
_decode_string_map = msgspec.json.Decoder(dict[str, str | None]).decode

_DECODERS: dict[str, Callable[[bytes], Any]] = {
    "l": _make_integer_decoder(Long, 64),
    "f": _decode_float,
    "d": lambda text: float(_unquote_number(text)),
    "s": _make_integer_decoder(Short, 16),
    "b": _decode_byte_or_binary,
    "c": _decode_decimal,
    "t": _decode_datetime,
    "a": _decode_date,
    "x": _decode_link,
    "n": _decode_link_set,
    "z": lambda text: LinkList(_decode_links(text)),
    "m": _decode_link_map,
    "g": lambda text: LinkBag(_decode_links(text)),
    "e": _decode_embedded_set,
    "u": _decode_custom,
}
