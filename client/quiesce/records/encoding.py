"""Encodes Python values as record bodies, which are JSON in OrientDB's export format.

Types that JSON cannot express are listed in the body's `@fieldTypes` string. decoding.py does the reverse.
"""

import base64
import functools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

import msgspec

from quiesce.errors import InvalidDocument
from quiesce.records.dates import LocalMidnight
from quiesce.records.normalization import NAIVE_TIME_REMEDY, normalize_value
from quiesce.records.shapes import SHAPE_SEPARATOR, format_list_shape, format_map_shape
from quiesce.records.temporary_ids import escape_temporary_id
from quiesce.records.types import (
    FORBIDDEN_NAME_CHARACTERS,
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
    is_string,
)
from quiesce.text import DAY_MS

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND = timedelta(milliseconds=1)

_encode_json = msgspec.json.Encoder().encode

# (JSON, type code, shape). The type code goes into @fieldTypes, and is "" if OrientDB infers the type. The shape
# describes the value inside a collection, where OrientDB does not record types; see quiesce.records.shapes.
# This is a plain tuple because one is created for every value.
_EncodedValue = tuple[bytes, str, str]


class _UnencodableValue(Exception):
    """A value cannot be encoded. Each enclosing field or item appends itself to `path` as the error propagates."""

    def __init__(self, detail: str) -> None:
        super().__init__(detail)
        self.path: list[str] = []

    def format_path(self) -> str:
        """Return the location of the value in its document, such as `address.lines[0]`."""
        return "".join(reversed(self.path)).lstrip(".")


def encode_document(document: Mapping[str, Any], *, where: str = "the write") -> bytes:
    """Return a document's body: UTF-8 JSON with `@class` first and `@fieldTypes` last.

    A datetime is truncated to milliseconds, which is OrientDB's precision.

    Args:
        document: the fields, with the class name under `@class`.
        where: how error messages refer to the record.

    Raises:
        InvalidDocument: a name or value cannot be represented in OrientDB's format. The error includes its path.
    """
    try:
        return b"{" + b",".join(_encode_fields(document)) + b"}"
    except _UnencodableValue as error:
        field_path = error.format_path()
        raise InvalidDocument(where=where, detail=f"{field_path}: {error}" if field_path else str(error)) from None
    except RecursionError:
        raise InvalidDocument(where=where, detail="it is nested too deeply") from None


def encode_columns(columns: Mapping[str, Any], *, where: str) -> bytes:
    """Encode computed columns like `encode_document`, but allow any column name. Raises InvalidDocument."""
    try:
        return b"{" + b",".join(_encode_fields(columns, _encode_string)) + b"}"
    except _UnencodableValue as error:
        raise InvalidDocument(where=where, detail=f"{error.format_path()}: {error}") from None


def encode_key(values: Sequence[Any]) -> bytes:
    """Return an index key as a JSON array with one value for each field of the index.

    Raises:
        InvalidDocument: a value cannot be part of a key.
    """
    try:
        return b"[%b]" % b",".join([_encode_value(value)[0] for value in values])
    except _UnencodableValue as error:
        raise InvalidDocument(where="an index key", detail=str(error)) from None
    except RecursionError:
        raise InvalidDocument(where="an index key", detail="it is nested too deeply") from None


def _encode_fields(document: Mapping[str, Any], encode_name: Callable[[str], bytes] | None = None) -> Iterable[bytes]:
    """Yield the `"name":value` members of a document's JSON object: `@class`, the fields, and then `@fieldTypes`.

    `@fieldTypes` preserves the types that JSON cannot express. It lists a one-letter type code for each such field,
    and for a collection also a "shape", which is a string that describes the types of its items.

    By default, names must be valid OrientDB field names. Pass `encode_name` to encode them without that check.
    """
    if (class_name := document.get("@class")) is not None:
        if not is_string(class_name):
            raise _UnencodableValue("@class must be a string")
        yield b'"@class":' + _encode_string(class_name)

    type_entries: list[str] = []
    for name, value in document.items():
        if name == "@class":
            continue
        try:
            key = (encode_name or _encode_field_name)(name)
            text, code, shape = _encode_value(value)
        except _UnencodableValue as error:
            error.path.append(f".{name}")
            raise
        if encode_name is not None and not FORBIDDEN_NAME_CHARACTERS.isdisjoint(name):
            # The name contains a separator character, so it cannot be listed in @fieldTypes.
            code = shape = ""
        if code:
            type_entries.append(f"{name}={code}")
        # A one-letter shape only repeats the type code. A longer one describes the items of a collection.
        if len(shape) > 1:
            type_entries.append(f"{name}{SHAPE_SEPARATOR}{shape}")
        yield key + b":" + text

    if type_entries:
        yield b'"@fieldTypes":' + _encode_string(",".join(type_entries))


@functools.lru_cache(maxsize=1_024, typed=True)  # noqa: TID251 - cheap
def _encode_field_name(name: object) -> bytes:
    if not isinstance(name, str) or not name:
        raise _UnencodableValue("a field name must be a non-empty string")
    if name[0] == "@":
        raise _UnencodableValue("field names that start with @ are reserved by OrientDB")
    if not FORBIDDEN_NAME_CHARACTERS.isdisjoint(name):
        raise _UnencodableValue("OrientDB does not allow spaces, commas, colons or = in a field name")
    return _encode_string(name)


def _encode_string(value: str) -> bytes:
    # The node does not read @fieldTypes when it replaces temporary ids, so it would take this text for a link.
    if ":-" in value and type(value) is not RID and (escaped := escape_temporary_id(value)):
        return escaped
    try:
        # msgspec rejects subclasses of str, such as a RID used as a map key.
        return _encode_json(value if type(value) is str else str.__str__(value))
    except UnicodeEncodeError:
        raise _UnencodableValue("the string contains an unpaired surrogate, which is not valid Unicode") from None


def _encode_value(value: Any) -> _EncodedValue:
    encode = _ENCODERS.get(type(value))
    if encode is None:
        value = normalize_value(value)
        encode = next((_ENCODERS[base] for base in type(value).__mro__ if base in _ENCODERS), _reject_unsupported_type)
    return encode(value)


def _normalize_items(items: Iterable[Any]) -> list[Any]:
    return [item if type(item) in _ENCODERS else normalize_value(item) for item in items]


def _reject_unsupported_type(value: Any) -> _EncodedValue:
    raise _UnencodableValue(f"the Python type {type(value).__name__} has no OrientDB equivalent")


def _make_untyped_encoder(encode: Callable[[Any], bytes]) -> Callable[[Any], _EncodedValue]:
    return lambda value: (encode(value), "", "")


def _make_typed_encoder(code: str, encode: Callable[[Any], bytes]) -> Callable[[Any], _EncodedValue]:
    return lambda value: (encode(value), code, code)


def _encode_integer(value: int) -> _EncodedValue:
    if -(1 << 31) <= value < 1 << 31:
        return b"%d" % value, "", ""
    # No shape is needed, because the magnitude of the number already shows that it is a LONG.
    return _encode_64_bits(value), "l", ""


def _encode_long(value: int) -> _EncodedValue:
    shape = "l" if -(1 << 31) <= value < 1 << 31 else ""
    return _encode_64_bits(value), "l", shape


def _make_integer_encoder(bits: int) -> Callable[[int], bytes]:
    limit = 1 << (bits - 1)

    def encode_bounded_integer(value: int) -> bytes:
        if not -limit <= value < limit:
            # Python refuses to convert an integer of more than 4,300 digits to text.
            description = value if value.bit_length() <= 256 else f"an integer of {value.bit_length()} bits"
            raise _UnencodableValue(f"{description} does not fit into {bits} bits")
        return b"%d" % value

    return encode_bounded_integer


_encode_64_bits = _make_integer_encoder(64)


def _encode_double(value: float) -> _EncodedValue:
    if math.isfinite(value):
        return b"%r" % float(value), "d", ""
    # NaN and infinity are written as strings, so they need a shape to be read back as numbers.
    return _encode_number(value, ""), "d", "d"


def _encode_float(value: Float) -> bytes:
    return _encode_number(value, value.format_shortest())


def _encode_number(value: float, text: str) -> bytes:
    """Return a number as JSON. NaN and infinity become strings, which OrientDB accepts in a typed field."""
    if math.isfinite(value):
        return text.encode()
    if math.isnan(value):
        return b'"NaN"'
    return b'"Infinity"' if value > 0 else b'"-Infinity"'


def _encode_decimal(value: Decimal) -> bytes:
    if not value.is_finite():
        raise _UnencodableValue(f"a DECIMAL must be finite, not {value}")
    # This matches Java's BigDecimal.toString, so `1E+30` keeps its scale.
    return str(value).encode()


def _encode_datetime(value: datetime) -> bytes:
    if value.tzinfo is None:
        raise _UnencodableValue(f"the datetime has no time zone; {NAIVE_TIME_REMEDY}")
    return b"%d" % ((value - EPOCH) // MILLISECOND)


def _encode_date(value: date) -> bytes:
    return b"%d" % ((value - EPOCH.date()).days * DAY_MS)


def _encode_binary(value: bytes) -> bytes:
    return b'"' + base64.b64encode(value) + b'"'


def _encode_link(value: RID | None) -> bytes:
    link = value if type(value) is RID else normalize_value(value)
    if link is None:
        return b"null"
    if not isinstance(link, RID):
        raise _UnencodableValue(f"a link must be a RID or a record, but its type is {type(value).__name__}")
    return b'"%b"' % link.encode()


def _encode_links(value: Iterable[RID | None]) -> bytes:
    return b"[" + b",".join(map(_encode_link, value)) + b"]"


def _encode_link_set(value: Iterable[RID]) -> bytes:
    return _encode_links(sorted(value))


def _encode_link_map(value: Mapping[str, RID | None]) -> bytes:
    return b"{" + b",".join(_encode_map_key(key) + b":" + _encode_link(rid) for key, rid in value.items()) + b"}"


def _encode_list(value: Sequence[Any]) -> _EncodedValue:
    value = _normalize_items(value)
    if value and all(type(item) is RID for item in value):
        return _encode_links(value), "z", "z"
    texts, shapes = _encode_items(value)
    return b"[" + b",".join(texts) + b"]", "", format_list_shape("", shapes)


def _encode_set(value: Iterable[Any]) -> _EncodedValue:
    items = _normalize_items(value)
    if items and all(type(item) is RID for item in items):
        return _encode_link_set(items), "n", "n"
    texts, shapes = _encode_items(items)
    # Sort the items, so that equal sets are encoded identically.
    encoded_items = sorted(zip(texts, shapes, strict=True), key=lambda item: (item[0], item[1] or ""))
    return _join_set_items(encoded_items)


def _encode_set_in_order(value: Sequence[Any]) -> _EncodedValue:
    texts, shapes = _encode_items(value)
    return _join_set_items(list(zip(texts, shapes, strict=True)))


def _join_set_items(encoded_items: list[tuple[bytes, str | None]]) -> _EncodedValue:
    text = b"[" + b",".join(item_text for item_text, _ in encoded_items) + b"]"
    return text, "e", format_list_shape("e", [shape for _, shape in encoded_items])


def _encode_map(value: Mapping[str, Any]) -> _EncodedValue:
    if value and all(type(item) is RID for item in _normalize_items(value.values())):
        return _encode_link_map(value), "m", "m"
    entries: list[bytes] = []
    shapes: dict[str, str | None] = {}
    for key, item in value.items():
        try:
            name = _encode_map_key(key)
            text, shape = _encode_collection_item(item)
            plain_key = key if type(key) is str else normalize_value(key)
            shapes[plain_key] = shape
        except _UnencodableValue as error:
            error.path.append(f"[{key!r}]")
            raise
        entries.append(name + b":" + text)
    return b"{" + b",".join(entries) + b"}", "", format_map_shape(shapes)


def _encode_items(value: Iterable[Any]) -> tuple[list[bytes], list[str | None]]:
    texts: list[bytes] = []
    shapes: list[str | None] = []
    for position, item in enumerate(value):
        try:
            text, shape = _encode_collection_item(item)
        except _UnencodableValue as error:
            error.path.append(f"[{position}]")
            raise
        texts.append(text)
        shapes.append(shape)
    return texts, shapes


def _encode_collection_item(value: Any) -> tuple[bytes, str | None]:
    """Return the JSON and the shape of a collection item. The shape of null is None, because null fits any shape."""
    text, _, shape = _encode_value(value)
    return text, None if value is None else shape


def _encode_map_key(key: object) -> bytes:
    key = key if type(key) is str else normalize_value(key)
    if not isinstance(key, str):
        raise _UnencodableValue("map keys must be strings")
    if key == "@type":
        raise _UnencodableValue("a map with the key @type would be read as a document; use records.Document")
    return _encode_string(key)


def _encode_embedded_document(value: Document) -> bytes:
    return b"{" + b",".join([b'"@type":"d"', b'"@version":0', *_encode_fields(value)]) + b"}"


_ENCODERS: dict[type, Callable[[Any], _EncodedValue]] = {
    type(None): _make_untyped_encoder(lambda _: b"null"),
    bool: _make_untyped_encoder(lambda value: b"true" if value else b"false"),
    int: _encode_integer,
    Byte: _make_typed_encoder("b", _make_integer_encoder(8)),
    Short: _make_typed_encoder("s", _make_integer_encoder(16)),
    Long: _encode_long,
    float: _encode_double,
    Float: _make_typed_encoder("f", _encode_float),
    Decimal: _make_typed_encoder("c", _encode_decimal),
    str: lambda value: (_encode_string(value), "", ""),
    datetime: _make_typed_encoder("t", _encode_datetime),
    LocalMidnight: _make_typed_encoder("t", _encode_datetime),
    date: _make_typed_encoder("a", _encode_date),
    Instant: _make_typed_encoder("t", _encode_64_bits),
    bytes: _make_typed_encoder("b", _encode_binary),
    bytearray: _make_typed_encoder("b", _encode_binary),
    Custom: _make_typed_encoder("u", _encode_binary),
    RID: _make_typed_encoder("x", _encode_link),
    LinkList: _make_typed_encoder("z", _encode_links),
    LinkBag: _make_typed_encoder("g", _encode_links),
    LinkSet: _make_typed_encoder("n", _encode_link_set),
    LinkMap: _make_typed_encoder("m", _encode_link_map),
    list: _encode_list,
    tuple: _encode_list,
    set: _encode_set,
    frozenset: _encode_set,
    EmbeddedSet: _encode_set_in_order,
    dict: _encode_map,
    Document: _make_untyped_encoder(_encode_embedded_document),
}
