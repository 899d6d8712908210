"""JSON as OrientDB writes and reads it: parse it without loss, and write it so that OrientDB's importer reads it.

The importer misreads some texts that OrientDB's own exporter writes.

In records: the type code `b` stands for BYTE and BINARY, and the importer tells them apart by the length of the text. A
byte below -99 ends the import in all engines from 2.2 to 3.2. An empty binary ends it in 2.2, and becomes null in 3.x.
Without the code, neither happens. Quiesce's own entry `name==b` (docs/formats/record.md) keeps the type, and Quiesce's
import restores the value.

In the schema: for the default value and the pattern of a property, the importer removes each double quote and keeps the
backslash that JSON puts before it. The default value `sequence("s").next()` then makes every insert fail.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import msgspec

# The characters that need an escape. OrientDB's importer reads only `\"`, `\\` and `\uXXXX` reliably. It does not know
# `\b`, and takes `\u0022` for the end of the string.
_NEEDS_ESCAPE = re.compile(r"[^ !#-\[\]-~]")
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


class JsonNumber(str):
    """A number as text, so that no digit is lost."""

    __slots__ = ()


class JsonConstant(str):
    """NaN, Infinity or -Infinity. Old exports contain them without quotes."""

    __slots__ = ()


def quote_json_string(text: str) -> str:
    """Return the text as a JSON string in ASCII."""
    return '"' + _NEEDS_ESCAPE.sub(_escape_character, text) + '"'


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    if character in '"\\':
        return "\\" + character
    code = ord(character)
    if code < 0x10000:
        return f"\\u{code:04x}"
    code -= 0x10000
    return f"\\u{0xD800 + (code >> 10):04x}\\u{0xDC00 + (code & 0x3FF):04x}"


def to_ascii_json(text: bytes) -> bytes:
    """Rewrite the strings of JSON text with the escapes that OrientDB reads. Numbers stay unchanged.

    `text` must be valid JSON in UTF-8. Outside strings, the only white space may be blanks.
    """
    if not text.isascii() or b"\x7f" in text:
        text = _NOT_ASCII.sub(_escape_character, text.decode()).encode("ascii")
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


class JsonPairs(list[tuple[str, Any]]):
    """The keys and values of an object in their order, with repeated keys."""

    __slots__ = ()


_LOSSLESS_DECODER = json.JSONDecoder(
    object_pairs_hook=JsonPairs, parse_float=JsonNumber, parse_int=JsonNumber, parse_constant=JsonConstant
)


def parse_json(text: bytes) -> Any:
    """Parse JSON text without losing anything: objects become Pairs, numbers Number, bare NaN and infinities Constant.

    Raises ValueError.
    """
    return _LOSSLESS_DECODER.decode(text.decode())


def to_json(value: Any) -> str:
    """Return the JSON text of a result of `parse_json`: compact and ASCII.

    In each object, @fieldTypes occurs once, as the last key. A Constant becomes a string, because JSON does not allow
    it without quotes.
    """
    if isinstance(value, JsonNumber):
        return value
    if isinstance(value, str):
        return quote_json_string(value)
    if isinstance(value, JsonPairs):
        return (
            "{"
            + ",".join(f"{quote_json_string(key)}:{to_json(item)}" for key, item in merge_repeated_field_types(value))
            + "}"
        )
    if isinstance(value, list):
        return "[" + ",".join(map(to_json, value)) + "]"
    return _LITERALS[value]


_LITERALS = {None: "null", True: "true", False: "false"}


def merge_repeated_field_types(fields: JsonPairs) -> JsonPairs:
    """Return the pairs with all their @fieldTypes merged into one, as the last key."""
    type_lists = [item for key, item in fields if key == "@fieldTypes"]
    if not type_lists:
        return fields
    merged = merge_field_types([item if isinstance(item, str) else "" for item in type_lists])
    return JsonPairs([*((key, item) for key, item in fields if key != "@fieldTypes"), ("@fieldTypes", merged)])


def merge_field_types(type_lists: list[str]) -> str:
    """Return the union of several `name=code` lists: the last list, then the names that only earlier lists contain."""
    merged = list(filter(None, type_lists[-1].split(",")))
    # The name may be empty. An entry without a code has no effect.
    typed_names = {entry.rpartition("=")[0] for entry in merged if "=" in entry}
    for earlier in reversed(type_lists[:-1]):
        for entry in earlier.split(","):
            name, equals, _ = entry.rpartition("=")
            if equals and name not in typed_names:
                typed_names.add(name)
                merged.append(entry)
    return ",".join(merged)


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
    return to_json(_rewrite_field_types(parse_json(body), rewrite_entry)).encode("ascii")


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
