"""Finds "fragile" values: values that OrientDB's own importer alters or fails on. Quiesce preserves all of them.

A dry run counts them, so that users can check an export before importing it into OrientDB.
"""

import contextlib
import re
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from quiesce.errors import InvalidDocument
from quiesce.records.shapes import parse_field_shape, parse_field_types
from quiesce_core.orientdb.record_text import DOCUMENT, ExportedRecord

_RID = re.compile(r"#-?\d+:-?\d+")
_NON_FINITE = re.compile(r"(?:NaN|-?Infinity)[df]?")
_MIN_BYTE = -99
# Without the hook, a decimal such as 1e999 would be an error.
_decode_json = msgspec.json.Decoder(float_hook=float).decode


def find_fragile_values(records: Iterable[ExportedRecord]) -> Iterator[str]:
    """Yield a description of each fragile value in the records, including their embedded documents."""
    for record in records:
        if record.kind == DOCUMENT:
            # Ignore errors, because only the import's own checks decide whether a record is valid.
            with contextlib.suppress(msgspec.DecodeError, InvalidDocument, RecursionError):
                yield from _search_document(_decode_json(record.body))


def _search_document(fields: dict[str, Any]) -> Iterator[str]:
    field_types = fields.get("@fieldTypes")
    codes, shapes = parse_field_types(field_types if isinstance(field_types, str) else "", fields)
    for name, value in fields.items():
        if name.startswith("@"):
            continue
        type_code = codes.get(name)
        if type_code is None and name in shapes:
            type_code = parse_field_shape(shapes[name], "").code
        if description := _describe_fragile_value(value, type_code or ""):
            yield description
        yield from _search_embedded_documents(value)


def _search_embedded_documents(value: Any) -> Iterator[str]:
    if isinstance(value, dict) and "@type" in value:
        yield from _search_document(value)
    elif isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            yield from _search_embedded_documents(item)


def _describe_fragile_value(value: Any, type_code: str) -> str | None:
    match type_code, value:
        # The code `b` means BYTE for a number, and BINARY for a string.
        case "b", int() if value < _MIN_BYTE:
            return "bytes below -99, which stop the import"
        case "b", "":
            return "empty binaries, which become null"
        case "d" | "f", str() if _NON_FINITE.fullmatch(value):
            return "NaN and infinities, which become null"
        case "", str() if _looks_like_rid(value):
            return "texts like a record id, which become links"
        # OrientDB mistakes this for a list of links, because it checks only the first item.
        case "", [first, *_] if _looks_like_rid(first):
            if not all(item is None or _looks_like_rid(item) for item in value):
                return "lists that begin with a text like a record id, which stop the import"
    return None


def _looks_like_rid(value: Any) -> bool:
    return isinstance(value, str) and _RID.fullmatch(value) is not None
