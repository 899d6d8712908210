"""Record bodies: check them once, when they are written, and read single fields. Format: docs/formats/record.md."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
from msgspec import UNSET

from quiesce._native import excessive_number, reserved_key_error
from quiesce.errors import InvalidDocument
from quiesce.unicode import split_at_spaces

# Far below the interpreter's recursion limit. Otherwise a replica with a deeper call stack could refuse a body that the
# other replicas accept.
MAX_NESTING = 200

# Possessive quantifiers: without them, the matcher keeps a backtracking state for each character of a long string.
_STRINGS = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"', re.DOTALL)
# Characters that JSON allows in a field name, but msgspec does not.
_NEEDS_ESCAPE = re.compile(r'["\\\x00-\x1f]')


class _Header(msgspec.Struct):
    class_name: str | None = msgspec.field(name="@class", default=None)


_header = msgspec.json.Decoder(_Header).decode
_document = msgspec.json.Decoder(dict[str, Any], float_hook=Decimal).decode

# Takes a body. Returns its class (None if it has none) and the values of the wanted fields (UNSET if absent).
Reader = Callable[[bytes], tuple[str | None, tuple[Any, ...]]]


def class_of(body: bytes, where: str) -> str | None:
    """Check that a body is a JSON object in UTF-8 whose numbers are within bounds, and return its `@class`.

    Raises:
        InvalidDocument: the check failed. The error names the record with the text `where`.
    """
    try:
        if not body.isascii():
            # The decoder does not check the encoding of strings that it skips.
            str(body, "utf-8")
        name = _header(body).class_name
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise InvalidDocument(where=where, detail=_detail(error)) from None
    if body.count(b"{") + body.count(b"[") > MAX_NESTING and _nesting(body) > MAX_NESTING:
        raise InvalidDocument(where=where, detail=f"it nests deeper than {MAX_NESTING} levels")
    if (number := excessive_number(body)) is not None:
        raise InvalidDocument(
            where=where, detail=f"the number {number} has more than 4,000 characters or an exponent beyond 9,999"
        )
    return name


def strict_class_of(body: bytes, where: str) -> str | None:
    """Do the same as `class_of`, and also check OrientDB's reserved keys, such as `@rid` and `@fieldTypes`.

    Only new bodies are checked in this way. Older versions stored bodies that fail this check.

    Raises:
        InvalidDocument: the check failed. The error names the record with the text `where`.
    """
    name = class_of(body, where)
    if (reason := reserved_key_error(body)) is not None:
        raise InvalidDocument(where=where, detail=reason)
    return name


def reader(fields: Sequence[str]) -> Reader:
    """Return a function that reads the given top-level fields of a body. `class_of` must have accepted the body.

    Numbers with a fraction or an exponent are returned as Decimal, with all their digits. The function raises
    InvalidDocument.
    """
    values = _any_fields(fields) if any(map(_is_odd, fields)) else _plain_fields(fields)

    def read(body: bytes) -> tuple[str | None, tuple[Any, ...]]:
        try:
            found = values(body)
        except (ValueError, msgspec.MsgspecError, InvalidOperation, RecursionError) as error:
            raise InvalidDocument(where="an index or a constraint", detail=_detail(error)) from None
        return found[0], found[1:]

    return read


def _is_odd(field: str) -> bool:
    return field == "@class" or _NEEDS_ESCAPE.search(field) is not None


def _plain_fields(fields: Sequence[str]) -> Callable[[bytes], tuple[Any, ...]]:
    names = [f"f{i}" for i in range(len(fields))]
    wanted = [(name, Any, msgspec.field(name=field, default=UNSET)) for name, field in zip(names, fields, strict=True)]
    struct = msgspec.defstruct("Fields", [("c", Any, msgspec.field(name="@class", default=None)), *wanted])
    decode = msgspec.json.Decoder(struct, float_hook=Decimal).decode
    return lambda body: msgspec.structs.astuple(decode(body))


def _any_fields(fields: Sequence[str]) -> Callable[[bytes], tuple[Any, ...]]:
    """Do the same as `_plain_fields` for names that a struct cannot have. Slower: it decodes the whole body."""

    def values(body: bytes) -> tuple[Any, ...]:
        found = _document(body)
        return (found.get("@class"), *(found.get(field, UNSET) for field in fields))

    return values


def _detail(error: Exception) -> str:
    if isinstance(error, InvalidOperation):
        return "a number has too large an exponent"
    if isinstance(error, RecursionError):
        return f"it nests deeper than {MAX_NESTING} levels"
    return " ".join(split_at_spaces(str(error))) or type(error).__name__


def _nesting(body: bytes) -> int:
    deepest = depth = 0
    for byte in _STRINGS.sub(b"", body):
        if byte in b"{[":
            depth += 1
            deepest = max(deepest, depth)
        elif byte in b"}]":
            depth -= 1
    return deepest
