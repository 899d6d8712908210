"""Write JSON so that OrientDB's importer reads it.

The importer misreads some texts that OrientDB's own exporter writes.

In records: the type code `b` stands for BYTE and BINARY, and the importer tells them apart by the length of the text. A
byte below -99 ends the import in all engines from 2.2 to 3.2. An empty binary ends it in 2.2, and becomes null in 3.x.
Without the code, neither happens. Quiesce's own entry `name==b` (docs/formats/record.md) keeps the type, and Quiesce's
import restores the value.

In the schema: for the default value and the pattern of a property, the importer removes each double quote and keeps the
backslash that JSON puts before it. The default value `sequence("s").next()` then makes every insert fail.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import msgspec

from quiesce_core.records.lossless_json import JsonNumber, JsonPairs, escape_character, format_json, parse_json

_NOT_ASCII = re.compile(r"[^ -~]")
# Any escape in JSON text. It must match all escapes, to tell `\\u0022` (a backslash and five characters) from `\u0022`.
_ESCAPE = re.compile(rb"\\(?:u[0-9a-fA-F]{4}|.)", re.DOTALL)
# Consecutive escapes. The two halves of a surrogate pair must be decoded together.
_ESCAPE_RUN = re.compile(rb"(?:%b)++" % _ESCAPE.pattern, re.DOTALL)
_ESCAPE_REPLACEMENTS = {
    b"\\b": b"\\u0008",
    b"\\f": b"\\u000c",
    b"\\n": b"\\u000a",
    b"\\r": b"\\u000d",
    b"\\t": b"\\u0009",
    b"\\/": b"/",
}


def to_ascii_json(text: bytes) -> bytes:
    """Rewrite the strings of JSON text with the escapes that OrientDB reads. Numbers stay unchanged.

    `text` must be valid JSON in UTF-8. Outside strings, the only white space may be blanks.
    """
    if not text.isascii() or b"\x7f" in text:
        text = _NOT_ASCII.sub(escape_character, text.decode()).encode("ascii")
    if b"\\" in text:
        text = _ESCAPE.sub(_normalize_escape, text)
    return text


def _normalize_escape(match: re.Match[bytes]) -> bytes:
    escape = match[0]
    if escape[1:2] != b"u":
        return _ESCAPE_REPLACEMENTS.get(escape, escape)
    code = int(escape[2:].decode(), 16)
    if code in (0x22, 0x5C):
        return b"\\" + bytes([code])
    return bytes([code]) if 0x20 <= code < 0x7F else escape.lower()


def minimize_json_escapes(text: bytes) -> bytes:
    """Rewrite the strings of valid JSON text in UTF-8, with the shortest escapes. This reverses `to_ascii_json`."""
    return _ESCAPE_RUN.sub(lambda run: msgspec.json.encode(msgspec.json.decode(b'"%b"' % run[0]))[1:-1], text)


_BYTE_SUFFIX = "=b"
_MASKED_BYTE_SUFFIX = "==b"
_UNSAFE_BYTE_VALUE = re.compile(rb':(?:-1[0-2]\d[,}]|"")')
# A quoted text. Single quotes stay. Double quotes become single quotes, if the text contains no other quotes.
_QUOTED_LITERAL = re.compile(r"""'[^']*'|"([^"']*)\"""")
# Default values that OrientDB evaluates: lists, maps and function calls. All others are plain text.
_COMPUTED_DEFAULT = re.compile(r"\s*(?:[\[{]|\w+\s*\()")
_REGEXP_TOKEN = re.compile(r"\\Q.*?(?:\\E|\Z)|\\.|\"", re.DOTALL)
_TypeEntryRewriter = Callable[[str, dict[str, Any]], tuple[str, dict[str, Any]]]


def mask_unsafe_byte_fields(body: bytes) -> bytes:
    """Return a document's body without the values that end OrientDB's import."""
    if b"=b" not in body or not _UNSAFE_BYTE_VALUE.search(body):
        return body
    return _rewrite_body_field_types(body, _mask_type_entry)


def unmask_unsafe_byte_fields(body: bytes) -> bytes:
    """Reverse `mask_unsafe_byte_fields`."""
    return _rewrite_body_field_types(body, _unmask_type_entry) if b"==b" in body else body


def _rewrite_body_field_types(body: bytes, rewrite_entry: _TypeEntryRewriter) -> bytes:
    return format_json(_rewrite_field_types(parse_json(body), rewrite_entry)).encode("ascii")


def _rewrite_field_types(value: Any, rewrite_entry: _TypeEntryRewriter) -> Any:
    if isinstance(value, JsonPairs):
        fields = JsonPairs((key, _rewrite_field_types(item, rewrite_entry)) for key, item in value)
        values_by_name = dict(fields)
        entries = values_by_name.get("@fieldTypes")
        if not isinstance(entries, str):
            return fields
        new_entries: list[str] = []
        for entry in entries.split(","):
            new_entry, values = rewrite_entry(entry, values_by_name)
            new_entries.append(new_entry)
            values_by_name.update(values)
        values_by_name["@fieldTypes"] = ",".join(new_entries)
        return JsonPairs((key, values_by_name[key]) for key, _ in fields)
    return [_rewrite_field_types(item, rewrite_entry) for item in value] if isinstance(value, list) else value


def _mask_type_entry(entry: str, values_by_name: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    name = entry.removesuffix(_BYTE_SUFFIX)
    if not entry.endswith(_BYTE_SUFFIX) or name not in values_by_name:
        return entry, {}
    if _is_unsafe_byte(values_by_name[name]):
        return name + _MASKED_BYTE_SUFFIX, {}
    return (name + _MASKED_BYTE_SUFFIX, {name: None}) if values_by_name[name] == "" else (entry, {})


def _unmask_type_entry(entry: str, values_by_name: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    name = entry.removesuffix(_MASKED_BYTE_SUFFIX)
    if not entry.endswith(_MASKED_BYTE_SUFFIX) or name not in values_by_name:
        return entry, {}
    if _is_unsafe_byte(values_by_name[name]):
        return name + _BYTE_SUFFIX, {}
    return (name + _BYTE_SUFFIX, {name: ""}) if values_by_name[name] is None else (entry, {})


def _is_unsafe_byte(value: Any) -> bool:
    """Whether a value is a byte below -99. Its text has four characters, so the importer takes it for base64."""
    return isinstance(value, JsonNumber) and len(value) == len("-100") and value[0] == "-"


def replace_double_quotes_in_default(text: str) -> str | None:
    """Return a default value without double quotes, with the same meaning; None if there is no such text."""
    if '"' not in text:
        return text
    if text.count('"') == 2 and text[0] == text[-1] == '"':
        return f"'{text[1:-1]}'"
    if not _COMPUTED_DEFAULT.match(text):
        return None
    changed = _QUOTED_LITERAL.sub(lambda match: match[0] if match[1] is None else f"'{match[1]}'", text)
    return None if '"' in changed else changed


def escape_double_quotes_in_regexp(text: str) -> str:
    """Return a regular expression without double quotes, with the same meaning."""
    return _REGEXP_TOKEN.sub(_escape_quotes_in_token, text)


def _escape_quotes_in_token(match: re.Match[str]) -> str:
    token = match[0]
    if token.startswith("\\Q"):
        # Between \Q and \E, a backslash is a plain character.
        return token.replace('"', r"\E\x22\Q")
    return r"\x22" if token in ('"', '\\"') else token
