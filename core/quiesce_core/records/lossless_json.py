"""Lossless JSON for record bodies. Parsing preserves every digit, the order of keys, and repeated keys."""

import json
import re
from collections.abc import Callable
from typing import Any

# The characters that must be escaped. OrientDB's importer reads only `\"`, `\\` and `\uXXXX` reliably: it does not
# support `\b`, and mistakes `\u0022` for the end of the string.
_NEEDS_ESCAPE = re.compile(r"[^ !#-\[\]-~]")
_LITERALS = {None: "null", True: "true", False: "false"}


class JsonNumber(str):
    """A number as text, so that no digit is lost."""

    __slots__ = ()


class JsonConstant(str):
    """NaN, Infinity or -Infinity. Old exports contain them without quotes."""

    __slots__ = ()


class JsonPairs(list[tuple[str, Any]]):
    """A JSON object as an ordered list of (key, value) pairs, in which keys may repeat."""

    __slots__ = ()


_LOSSLESS_DECODER = json.JSONDecoder(
    object_pairs_hook=JsonPairs, parse_float=JsonNumber, parse_int=JsonNumber, parse_constant=JsonConstant
)


def parse_json(text: bytes) -> Any:
    """Parse JSON text. Objects become JsonPairs, numbers JsonNumber, bare NaN and infinities JsonConstant.

    Raises ValueError.
    """
    return _LOSSLESS_DECODER.decode(text.decode())


def format_json(value: Any) -> str:
    """Serialize a result of `parse_json` as compact ASCII JSON.

    Repeated `@fieldTypes` keys in an object are merged into one, which is written last. A JsonConstant (NaN or
    infinity) becomes a string, because JSON does not allow it without quotes.
    """
    if isinstance(value, JsonNumber):
        return value
    if isinstance(value, str):
        return quote_json_string(value)
    if isinstance(value, JsonPairs):
        pairs = merge_repeated_field_types(value)
        members = (f"{quote_json_string(key)}:{format_json(item)}" for key, item in pairs)
        return "{" + ",".join(members) + "}"
    if isinstance(value, list):
        return "[" + ",".join(map(format_json, value)) + "]"
    return _LITERALS[value]


def drop_null_members(value: Any, is_dropped: Callable[[str], bool] = lambda _: True) -> Any:
    """Return a result of `parse_json` without the object members that are null, at any depth.

    `is_dropped` selects the keys to which this applies.
    """
    if isinstance(value, JsonPairs):
        return JsonPairs(
            (key, drop_null_members(item, is_dropped)) for key, item in value if item is not None or not is_dropped(key)
        )
    if isinstance(value, list):
        return [drop_null_members(item, is_dropped) for item in value]
    return value


def quote_json_string(text: str) -> str:
    """Return the text as a JSON string in ASCII."""
    return '"' + _NEEDS_ESCAPE.sub(escape_character, text) + '"'


def escape_character(match: re.Match[str]) -> str:
    """Return the JSON escape of a matched character."""
    character = match[0]
    if character in '"\\':
        return "\\" + character
    code = ord(character)
    if code < 0x10000:
        return f"\\u{code:04x}"
    # A character outside the Basic Multilingual Plane is written as a UTF-16 surrogate pair.
    code -= 0x10000
    high_surrogate = 0xD800 + (code >> 10)
    low_surrogate = 0xDC00 + (code & 0x3FF)
    return f"\\u{high_surrogate:04x}\\u{low_surrogate:04x}"


def merge_repeated_field_types(fields: JsonPairs) -> JsonPairs:
    """Return the pairs with all their @fieldTypes merged into one, as the last key."""
    type_lists = [item for key, item in fields if key == "@fieldTypes"]
    if not type_lists:
        return fields
    merged = merge_field_types([item if isinstance(item, str) else "" for item in type_lists])
    return JsonPairs([*((key, item) for key, item in fields if key != "@fieldTypes"), ("@fieldTypes", merged)])


def merge_field_types(type_lists: list[str]) -> str:
    """Merge several comma-separated `name=code` lists. If a name occurs in more than one, the latest list wins."""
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
