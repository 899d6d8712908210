"""Record bodies: check them once, when they are written, and read single fields. Format: docs/formats/record.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Sequence
from decimal import Decimal, InvalidOperation
from functools import cache, lru_cache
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
# The last quote may be missing. Otherwise the search would begin again at each escaped quote of an unclosed string.
_STRINGS = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?', re.DOTALL)
# Each bracket becomes the signed byte 1 or -1. A loop in Python would take seconds for a large body.
_BRACKET_STEPS = bytes.maketrans(b"{[}]", b"\x01\x01\xff\xff")
_OTHER_BYTES = bytes(byte for byte in range(256) if byte not in b"{[}]")
# Characters that JSON allows in a field name, but msgspec does not.
_NEEDS_ESCAPE = re.compile(r'["\\\x00-\x1f]')
# A struct is the fastest decoder, but it compares each name in a body with all its fields.
MAX_STRUCT_FIELDS = 200
# A body with more values besides the wanted ones is split first. It may have long lists, or repeat a name many times.
_MAX_FURTHER_VALUES = 32


class _ClassHeader(msgspec.Struct):
    class_name: str | None = msgspec.field(name="@class", default=None)


_decode_header = msgspec.json.Decoder(_ClassHeader).decode
# A list can have millions of fractions only if they are short, and so repeat.
_decode_value = msgspec.json.Decoder(float_hook=lru_cache(1_024)(Decimal)).decode
_split_document = msgspec.json.Decoder(dict[str, Raw]).decode
_split_container = msgspec.json.Decoder(list[Raw] | dict[str, Raw]).decode

# Takes a body. Returns its class (None if it has none) and the values of the wanted fields (UNSET if absent).
FieldReader = Callable[[bytes], tuple[str | None, tuple[Any, ...]]]


def validate_and_read_class(body: bytes, where: str) -> str | None:
    """Check that a body is a JSON object in UTF-8 whose numbers are within bounds, and return its `@class`.

    Raises:
        InvalidDocument: the check failed. The error names the record with the text `where`.
    """
    # Replicas store the error. Whether the decoder ends at a deep level or at a later fault depends on the Python.
    if is_nested_too_deeply(body):
        raise InvalidDocument(where=where, detail=f"it nests deeper than {MAX_NESTING} levels")
    class_name = _decode_class(body, where)
    if (number := excessive_number(body)) is not None:
        detail = f"the number {number} has more than 4,000 characters or an exponent beyond 9,999"
        raise InvalidDocument(where=where, detail=detail)
    return class_name


def validate_strictly_and_read_class(body: bytes, where: str) -> str | None:
    """Like `validate_and_read_class`, but also check OrientDB's reserved keys, such as `@rid` and `@fieldTypes`.

    Only new bodies are checked in this way. A body from an old snapshot may fail this check.

    Raises:
        InvalidDocument: the check failed. The error names the record with the text `where`.
    """
    class_name = validate_and_read_class(body, where)
    if (reason := reserved_key_error(body)) is not None:
        raise InvalidDocument(where=where, detail=reason)
    return class_name


def make_field_reader(fields: Sequence[str], opaque_fields: Container[str] = ()) -> FieldReader:
    """Return a function that reads these top-level fields of a body that `validate_and_read_class` has accepted.

    Numbers with a fraction or an exponent are returned as Decimal, with all their digits. A list or map in one of the
    `opaque_fields` may be returned as Raw, because its items take long to decode. The function raises InvalidDocument.
    """
    fits_struct = len(fields) <= MAX_STRUCT_FIELDS and not any(map(_needs_generic_decoder, fields))
    decode_values = _make_struct_decoder(fields, Any) if fits_struct else None
    max_commas = len(fields) + _MAX_FURTHER_VALUES
    names = ("@class", *fields)
    # Most classes never need it.
    get_splitter = cache(lambda: _make_struct_decoder(fields, Raw) if fits_struct else _make_generic_splitter(fields))

    def decode_field(name: str, raw: Any) -> Any:
        is_final = type(raw) is not Raw or (name in opaque_fields and memoryview(raw)[0] in b"[{")
        return raw if is_final else _decode_value(raw)

    def read_fields(body: bytes) -> tuple[str | None, tuple[Any, ...]]:
        try:
            if decode_values is not None and body.count(b",") <= max_commas:
                values = decode_values(body)
            else:
                values = tuple(map(decode_field, names, get_splitter()(body)))
        except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
            raise InvalidDocument(where="an index or a constraint", detail=_describe_decode_error(error)) from None
        return values[0], values[1:]

    return read_fields


def decode_fully(value: Any) -> Any:
    """Return a value from a field reader with all its items."""
    return _decode_value(value) if type(value) is Raw else value


def decode_outline(container: Raw) -> list[Raw] | dict[str, Raw]:
    """Return a list or map from a field reader without decoding its items."""
    return _split_container(container)


def _needs_generic_decoder(field: str) -> bool:
    return field == "@class" or _NEEDS_ESCAPE.search(field) is not None


def _make_struct_decoder(fields: Sequence[str], value_type: Any) -> Callable[[bytes], tuple[Any, ...]]:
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
    """Do the same as `_make_struct_decoder` with Raw, for names that a struct cannot have. It is slower."""

    def split_values(body: bytes) -> tuple[Any, ...]:
        document = _split_document(body)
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
        return "a number has too large an exponent"
    if isinstance(error, RecursionError):
        return f"it nests deeper than {MAX_NESTING} levels"
    return " ".join(split_at_spaces(str(error))) or type(error).__name__


def is_nested_too_deeply(json: bytes) -> bool:
    """Return whether a text, which need not be valid JSON, has more than MAX_NESTING levels of brackets."""
    if json.count(b"{") + json.count(b"[") <= MAX_NESTING or not doubtful_bodies([json]):
        return False
    steps = _STRINGS.sub(b"", json).translate(_BRACKET_STEPS, _OTHER_BYTES)
    return max(accumulate(memoryview(steps).cast("b"), initial=0)) > MAX_NESTING
