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
_ESCAPED = re.compile(r"[^ !#-\[\]-~]")
_NOT_ASCII = re.compile(r"[^ -~]")
# Any escape in JSON text. It must match all escapes, to tell `\\u0022` (a backslash and five characters) from `\u0022`.
_ESCAPE = re.compile(rb"\\(?:u[0-9a-fA-F]{4}|.)", re.DOTALL)
# Consecutive escapes. The two halves of a surrogate pair must be decoded together.
_ESCAPE_RUN = re.compile(rb"(?:%b)++" % _ESCAPE.pattern, re.DOTALL)
_BETTER = {
    b"\\b": b"\\u0008",
    b"\\f": b"\\u000c",
    b"\\n": b"\\u000a",
    b"\\r": b"\\u000d",
    b"\\t": b"\\u0009",
    b"\\/": b"/",
}


class Number(str):
    """A number as text, so that no digit is lost."""

    __slots__ = ()


class Constant(str):
    """NaN, Infinity or -Infinity. Old exports contain them without quotes."""

    __slots__ = ()


def json_string(text: str) -> str:
    """Return the text as a JSON string in ASCII."""
    return '"' + _ESCAPED.sub(_escape, text) + '"'


def _escape(found: re.Match[str]) -> str:
    character = found[0]
    if character in '"\\':
        return "\\" + character
    code = ord(character)
    if code < 0x10000:
        return f"\\u{code:04x}"
    code -= 0x10000
    return f"\\u{0xD800 + (code >> 10):04x}\\u{0xDC00 + (code & 0x3FF):04x}"


def ascii_json(text: bytes) -> bytes:
    """Rewrite the strings of JSON text with the escapes that OrientDB reads. Numbers stay unchanged.

    `text` must be valid JSON in UTF-8. Outside strings, the only white space may be blanks.
    """
    if not text.isascii() or b"\x7f" in text:
        text = _NOT_ASCII.sub(_escape, text.decode()).encode("ascii")
    if b"\\" in text:
        text = _ESCAPE.sub(_orientdb_escape, text)
    return text


def _orientdb_escape(found: re.Match[bytes]) -> bytes:
    escape = found[0]
    if escape[1:2] != b"u":
        return _BETTER.get(escape, escape)
    code = int(escape[2:].decode(), 16)
    if code in (0x22, 0x5C):
        return b"\\" + bytes([code])
    return bytes([code]) if 0x20 <= code < 0x7F else escape.lower()


def shortest_json(text: bytes) -> bytes:
    """Rewrite the strings of valid JSON text in UTF-8, with the shortest escapes. This reverses `ascii_json`."""
    return _ESCAPE_RUN.sub(lambda run: msgspec.json.encode(msgspec.json.decode(b'"%b"' % run[0]))[1:-1], text)


class Pairs(list[tuple[str, Any]]):
    """The keys and values of an object in their order, with repeated keys."""

    __slots__ = ()


_PAIRS = json.JSONDecoder(object_pairs_hook=Pairs, parse_float=Number, parse_int=Number, parse_constant=Constant)


def parse_json(text: bytes) -> Any:
    """Parse JSON text without losing anything: objects become Pairs, numbers Number, bare NaN and infinities Constant.

    Raises ValueError.
    """
    return _PAIRS.decode(text.decode())


def to_json(value: Any) -> str:
    """Return the JSON text of a result of `parse_json`: compact and ASCII.

    In each object, @fieldTypes occurs once, as the last key. A Constant becomes a string, because JSON does not allow
    it without quotes.
    """
    if isinstance(value, Number):
        return value
    if isinstance(value, str):
        return json_string(value)
    if isinstance(value, Pairs):
        return "{" + ",".join(f"{json_string(key)}:{to_json(item)}" for key, item in one_field_types(value)) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(to_json, value)) + "]"
    return _LITERALS[value]


_LITERALS = {None: "null", True: "true", False: "false"}


def one_field_types(fields: Pairs) -> Pairs:
    """Return the pairs with all their @fieldTypes merged into one, as the last key."""
    lists = [item for key, item in fields if key == "@fieldTypes"]
    if not lists:
        return fields
    merged = merge_field_types([item if isinstance(item, str) else "" for item in lists])
    return Pairs([*((key, item) for key, item in fields if key != "@fieldTypes"), ("@fieldTypes", merged)])


def merge_field_types(lists: list[str]) -> str:
    """Return the union of several `name=code` lists: the last list, then the names that only earlier lists contain."""
    merged = list(filter(None, lists[-1].split(",")))
    # The name may be empty. An entry without a code has no effect.
    named = {entry.rpartition("=")[0] for entry in merged if "=" in entry}
    for earlier in reversed(lists[:-1]):
        for entry in earlier.split(","):
            name, equals, _ = entry.rpartition("=")
            if equals and name not in named:
                named.add(name)
                merged.append(entry)
    return ",".join(merged)


_CODED = "=b"
_OURS = "==b"
_SUSPECT = re.compile(rb':(?:-1[0-2]\d[,}]|"")')
# A quoted text. Single quotes stay. Double quotes become single quotes, if the text contains no other quotes.
_LITERAL = re.compile(r"""'[^']*'|"([^"']*)\"""")
# Default values that OrientDB evaluates: lists, maps and function calls. All others are plain text.
_COMPUTED = re.compile(r"\s*(?:[\[{]|\w+\s*\()")
_IN_PATTERN = re.compile(r"\\Q.*?(?:\\E|\Z)|\\.|\"", re.DOTALL)
_Change = Callable[[str, dict[str, Any]], tuple[str, dict[str, Any]]]


def avoid_traps(body: bytes) -> bytes:
    """Return a document's body without the values that end OrientDB's import."""
    if b"=b" not in body or not _SUSPECT.search(body):
        return body
    return _rewritten(body, _avoided)


def restore_traps(body: bytes) -> bytes:
    """Reverse `avoid_traps`."""
    return _rewritten(body, _restored) if b"==b" in body else body


def _rewritten(body: bytes, change: _Change) -> bytes:
    return to_json(_document(parse_json(body), change)).encode("ascii")


def _document(value: Any, change: _Change) -> Any:
    if isinstance(value, Pairs):
        fields = Pairs((key, _document(item, change)) for key, item in value)
        named = dict(fields)
        entries = named.get("@fieldTypes")
        if not isinstance(entries, str):
            return fields
        changed: list[str] = []
        for entry in entries.split(","):
            new, values = change(entry, named)
            changed.append(new)
            named.update(values)
        named["@fieldTypes"] = ",".join(changed)
        return Pairs((key, named[key]) for key, _ in fields)
    return [_document(item, change) for item in value] if isinstance(value, list) else value


def _avoided(entry: str, named: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    name = entry.removesuffix(_CODED)
    if not entry.endswith(_CODED) or name not in named:
        return entry, {}
    if _is_trap(named[name]):
        return name + _OURS, {}
    return (name + _OURS, {name: None}) if named[name] == "" else (entry, {})


def _restored(entry: str, named: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    name = entry.removesuffix(_OURS)
    if not entry.endswith(_OURS) or name not in named:
        return entry, {}
    if _is_trap(named[name]):
        return name + _CODED, {}
    return (name + _CODED, {name: ""}) if named[name] is None else (entry, {})


def _is_trap(value: Any) -> bool:
    """Whether a value is a byte below -99. Its text has four characters, so the importer takes it for base64."""
    return isinstance(value, Number) and len(value) == len("-100") and value[0] == "-"


def readable_default(text: str) -> str | None:
    """Return a default value without double quotes, with the same meaning; None if there is no such text."""
    if '"' not in text:
        return text
    if text.count('"') == 2 and text[0] == text[-1] == '"':
        return f"'{text[1:-1]}'"
    if not _COMPUTED.match(text):
        return None
    changed = _LITERAL.sub(lambda found: found[0] if found[1] is None else f"'{found[1]}'", text)
    return None if '"' in changed else changed


def readable_pattern(text: str) -> str:
    """Return a regular expression without double quotes, with the same meaning."""
    return _IN_PATTERN.sub(_without_quotes, text)


def _without_quotes(found: re.Match[str]) -> str:
    part = found[0]
    if part.startswith("\\Q"):
        # Between \Q and \E, a backslash is a plain character.
        return part.replace('"', r"\E\x22\Q")
    return r"\x22" if part in ('"', '\\"') else part
