"""Validates record bodies when they are written, and extracts the fields that indexes and constraints need.

The body format is described in docs/formats/record.md.
"""

import functools
import re
from collections.abc import Callable, Container, Sequence
from decimal import Decimal, InvalidOperation
from itertools import accumulate, repeat
from typing import Any

import msgspec
from msgspec import UNSET, Raw

from quiesce.errors import InvalidDocument
from quiesce.unicode import split_at_spaces
from quiesce_core._native import doubtful_bodies, excessive_number, reserved_key_error

# Far below the interpreter's recursion limit. Otherwise a replica with a deeper call stack could refuse a body that the
# other replicas accept.
MAX_NESTING = 200

# Possessive quantifiers: without them, the matcher keeps a backtracking state for each character of a long string.
# The closing quote is optional, or the search would restart at each escaped quote of an unterminated string.
_STRINGS = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
# Each bracket becomes the signed byte 1 or -1. A loop in Python would take seconds for a large body.
_BRACKET_STEPS = bytes.maketrans(b"{[}]", b"\x01\x01\xff\xff")
_OTHER_BYTES = bytes(byte for byte in range(256) if byte not in b"{[}]")
# Characters that JSON allows in a field name, but msgspec does not.
_NEEDS_ESCAPE = re.compile(r'["\\\x00-\x1f]')
# Decoding into a struct is fastest, but it compares each key in a body with every field of the struct.
MAX_STRUCT_FIELDS = 200
# A body with more extra values than this is split into raw fields before any are decoded, because it may contain long
# lists or repeat a key many times.
_MAX_FURTHER_VALUES = 32


class _ClassHeader(msgspec.Struct):
    class_name: str | None = msgspec.field(name="@class", default=None)


_decode_header = msgspec.json.Decoder(_ClassHeader).decode
# Caching helps because a list can only hold millions of fractions if they are short, and therefore repeat.
_decode_value = msgspec.json.Decoder(float_hook=functools.lru_cache(1_024)(Decimal)).decode  # noqa: TID251 - cheap
split_document = msgspec.json.Decoder(dict[str, Raw]).decode
_split_container = msgspec.json.Decoder(list[Raw] | dict[str, Raw]).decode

# Takes a body. Returns its class (None if it has none) and the values of the wanted fields (UNSET if absent).
FieldReader = Callable[[bytes], tuple[str | None, tuple[Any, ...]]]


def validate_and_read_class(body: bytes, where: str) -> str | None:
    """Check that a body is a JSON object in UTF-8 whose numbers are within bounds, and return its `@class`.

    Raises:
        InvalidDocument: the body is invalid. The error refers to the record as `where`.
    """
    # Check the depth first, because all replicas must store the same error. Whether the decoder would fail on the
    # depth or on a later syntax error depends on the Python version.
    if is_nested_too_deeply(body):
        raise InvalidDocument(where=where, detail=f"it is nested more than {MAX_NESTING} levels deep")
    class_name = _decode_class(body, where)
    if (number := excessive_number(body)) is not None:
        detail = f"the number {number} has more than 4,000 characters or an exponent beyond 9,999"
        raise InvalidDocument(where=where, detail=detail)
    return class_name


def validate_strictly_and_read_class(body: bytes, where: str) -> str | None:
    """Like `validate_and_read_class`, but also check OrientDB's reserved keys, such as `@rid` and `@fieldTypes`.

    This is only for new bodies, because a body from an old snapshot may not pass.

    Raises:
        InvalidDocument: the body is invalid. The error refers to the record as `where`.
    """
    class_name = validate_and_read_class(body, where)
    if (reason := reserved_key_error(body)) is not None:
        raise InvalidDocument(where=where, detail=reason)
    return class_name


def make_field_reader(fields: Sequence[str], opaque_fields: Container[str] = ()) -> FieldReader:
    """Build a function that extracts the class and the given top-level fields from an already validated body.

    The function returns `(class name, values)`, with UNSET for a missing field, or raises InvalidDocument. Numbers
    with a fraction or an exponent become Decimal, so no digit is lost. A list or map in one of the `opaque_fields` may
    be left undecoded as Raw, because decoding its items is slow.

    For example, with the fields `["age", "city"]`, `{"@class": "User", "age": 7}` yields `("User", (7, UNSET))`.

    There are two paths. A body with few values is decoded in one step into a generated struct, which is fastest.
    Any other body may contain long lists, so it is first split into raw values, and only the wanted ones are decoded.
    """
    fits_struct = len(fields) <= MAX_STRUCT_FIELDS and not any(map(_needs_generic_decoder, fields))
    decode_in_one_step = _make_struct_decoder(fields, Any) if fits_struct else None
    max_commas = len(fields) + _MAX_FURTHER_VALUES
    names = ("@class", *fields)

    # Created on first use, because most classes never need it.
    @functools.cache  # noqa: TID251 - one thread
    def get_splitter() -> Callable[[bytes], tuple[Any, ...]]:
        return _make_struct_decoder(fields, Raw) if fits_struct else _make_generic_splitter(fields)

    def decode_field(name: str, raw: Any) -> Any:
        if type(raw) is not Raw:
            # The field is missing.
            return raw
        if name in opaque_fields and memoryview(raw)[0] in b"[{":
            return raw
        return _decode_value(raw)

    def read_fields(body: bytes) -> tuple[str | None, tuple[Any, ...]]:
        try:
            # Counting commas is a cheap estimate of the number of values.
            if decode_in_one_step is not None and body.count(b",") <= max_commas:
                values = decode_in_one_step(body)
            else:
                values = tuple(map(decode_field, names, get_splitter()(body), strict=True))
        except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
            raise InvalidDocument(where="an index or a constraint", detail=_describe_decode_error(error)) from None
        return values[0], values[1:]

    return read_fields


def decode_fully(value: Any) -> Any:
    """Finish decoding a value that a field reader may have left as Raw."""
    return _decode_value(value) if type(value) is Raw else value


def decode_outline(container: Raw) -> list[Raw] | dict[str, Raw]:
    """Decode only the top level of a raw list or map, leaving its items as Raw."""
    return _split_container(container)


def _needs_generic_decoder(field: str) -> bool:
    return field == "@class" or _NEEDS_ESCAPE.search(field) is not None


def _make_struct_decoder(fields: Sequence[str], value_type: Any) -> Callable[[bytes], tuple[Any, ...]]:
    """Build a decoder that returns a body's `@class` followed by the values of `fields`, each as `value_type`."""
    names = [f"f{i}" for i in range(len(fields))]
    struct_fields = [
        (name, value_type, msgspec.field(name=field, default=UNSET)) for name, field in zip(names, fields, strict=True)
    ]
    struct = msgspec.defstruct(
        "Fields", [("c", value_type, msgspec.field(name="@class", default=None)), *struct_fields]
    )
    decode = msgspec.json.Decoder(struct, float_hook=Decimal).decode
    return lambda body: msgspec.structs.astuple(decode(body))


def _make_generic_splitter(fields: Sequence[str]) -> Callable[[bytes], tuple[Any, ...]]:
    """A slower equivalent of `_make_struct_decoder(fields, Raw)`, for fields that a struct cannot represent."""

    def split_values(body: bytes) -> tuple[Any, ...]:
        document = split_document(body)
        return (document.get("@class"), *map(document.get, fields, repeat(UNSET)))

    return split_values


def _decode_class(body: bytes, where: str) -> str | None:
    try:
        if not body.isascii():
            # The decoder does not check the encoding of strings that it skips.
            str(body, "utf-8")
        return _decode_header(body).class_name
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidDocument(where=where, detail=_describe_decode_error(error)) from None


def _describe_decode_error(error: Exception) -> str:
    if isinstance(error, InvalidOperation):
        return "the exponent of a number is too large"
    if isinstance(error, RecursionError):
        return f"it is nested more than {MAX_NESTING} levels deep"
    return " ".join(split_at_spaces(str(error))) or type(error).__name__


def is_nested_too_deeply(json: bytes) -> bool:
    """Return whether brackets are nested more than MAX_NESTING levels deep. The input need not be valid JSON."""
    if json.count(b"{") + json.count(b"[") <= MAX_NESTING or not doubtful_bodies([json]):
        return False
    steps = _STRINGS.sub(b"", json).translate(_BRACKET_STEPS, _OTHER_BYTES)
    return max(accumulate(memoryview(steps).cast("b"), initial=0)) > MAX_NESTING
