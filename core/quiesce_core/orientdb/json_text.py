"""Workarounds for OrientDB's importer, which misreads some of the JSON that OrientDB's own exporter writes.

In records, the type code `b` means both BYTE and BINARY, and the importer tells them apart by the value's length. A
byte below -99 aborts the import in all versions from 2.2 to 3.2. An empty binary aborts it in 2.2, and becomes null in
3.x. Neither happens without the type code, so the export "masks" it as `name==b`, an entry that OrientDB ignores
(docs/formats/record.md). Quiesce's import restores the original type and value.

In a property's default value and pattern, the importer removes each double quote but keeps the backslash that escapes
it. The default value `sequence("s").next()` would then make every insert fail.
"""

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
    """Convert JSON to ASCII, using only the escapes that OrientDB understands. Numbers are left unchanged.

    `text` must be valid UTF-8 JSON, with no whitespace other than spaces between its tokens.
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
    # A double quote or a backslash must stay escaped. Other printable ASCII characters need no escape.
    if code in (0x22, 0x5C):
        return b"\\" + bytes([code])
    return bytes([code]) if 0x20 <= code < 0x7F else escape.lower()


def minimize_json_escapes(text: bytes) -> bytes:
    """Rewrite the strings of valid JSON text in UTF-8, with the shortest escapes. This reverses `to_ascii_json`."""
    return _ESCAPE_RUN.sub(lambda run: msgspec.json.encode(msgspec.json.decode(b'"%b"' % run[0]))[1:-1], text)


_BYTE_SUFFIX = "=b"
_MASKED_BYTE_SUFFIX = "==b"
_UNSAFE_BYTE_VALUE = re.compile(rb':(?:-1[0-2]\d[,}]|"")')
# A quoted SQL literal. The group captures the content of a double-quoted literal that contains no other quotes.
_QUOTED_LITERAL = re.compile(r"""'[^']*'|"([^"']*)\"""")
# Default values that OrientDB evaluates: lists, maps and function calls. All others are plain text.
_COMPUTED_DEFAULT = re.compile(r"\s*(?:[\[{]|\w+\s*\()")
_REGEXP_TOKEN = re.compile(r"\\Q.*?(?:\\E|\Z)|\\.|\"", re.DOTALL)
# Takes one `@fieldTypes` entry and the document's fields. Returns the new entry and the field values to replace.
_TypeEntryRewriter = Callable[[str, dict[str, Any]], tuple[str, dict[str, Any]]]


def mask_unsafe_byte_fields(body: bytes) -> bytes:
    """Mask the BYTE and BINARY fields of a document body that would abort OrientDB's import."""
    if b"=b" not in body or not _UNSAFE_BYTE_VALUE.search(body):
        return body
    return _rewrite_body_field_types(body, _mask_type_entry)


def unmask_unsafe_byte_fields(body: bytes) -> bytes:
    """Reverse `mask_unsafe_byte_fields`."""
    return _rewrite_body_field_types(body, _unmask_type_entry) if b"==b" in body else body


def _rewrite_body_field_types(body: bytes, rewrite_entry: _TypeEntryRewriter) -> bytes:
    return format_json(_rewrite_field_types(parse_json(body), rewrite_entry)).encode("ascii")


def _rewrite_field_types(value: Any, rewrite_entry: _TypeEntryRewriter) -> Any:
    """Apply `rewrite_entry` to each `@fieldTypes` entry in a parsed JSON value, including nested documents."""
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
    if values_by_name[name] == "":
        # An empty binary is exported as null.
        return name + _MASKED_BYTE_SUFFIX, {name: None}
    return entry, {}


def _unmask_type_entry(entry: str, values_by_name: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    name = entry.removesuffix(_MASKED_BYTE_SUFFIX)
    if not entry.endswith(_MASKED_BYTE_SUFFIX) or name not in values_by_name:
        return entry, {}
    if _is_unsafe_byte(values_by_name[name]):
        return name + _BYTE_SUFFIX, {}
    if values_by_name[name] is None:
        return name + _BYTE_SUFFIX, {name: ""}
    return entry, {}


def _is_unsafe_byte(value: Any) -> bool:
    """Return whether a value is a byte below -99. OrientDB's importer mistakes its four characters for base64."""
    return isinstance(value, JsonNumber) and len(value) == len("-100") and value[0] == "-"


def replace_double_quotes_in_default(text: str) -> str | None:
    """Return an equivalent default value that uses no double quotes, or None if there is none."""
    if '"' not in text:
        return text
    if text.count('"') == 2 and text[0] == text[-1] == '"':
        return f"'{text[1:-1]}'"
    if not _COMPUTED_DEFAULT.match(text):
        return None
    changed = _QUOTED_LITERAL.sub(lambda match: match[0] if match[1] is None else f"'{match[1]}'", text)
    return None if '"' in changed else changed


def escape_double_quotes_in_regexp(text: str) -> str:
    """Return an equivalent regular expression that contains no literal double quotes."""
    return _REGEXP_TOKEN.sub(_escape_quotes_in_token, text)


def _escape_quotes_in_token(match: re.Match[str]) -> str:
    token = match[0]
    if token.startswith("\\Q"):
        # Between \Q and \E, a backslash is a plain character.
        return token.replace('"', r"\E\x22\Q")
    return r"\x22" if token in ('"', '\\"') else token
