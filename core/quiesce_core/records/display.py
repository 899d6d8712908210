"""Formats field values for people, in the style of OrientDB's console.

The console, the previews of undos and recoveries, the history and the diff all use this module. It does not escape
control characters, because that is the job of whoever prints the text.
"""

import unicodedata
from collections.abc import Callable, Mapping
from datetime import datetime
from os.path import commonprefix
from typing import Any, NamedTuple

from quiesce.records.schema import Schema
from quiesce.records.types import Custom, LinkBag, LinkList, LinkMap, LinkSet, is_string
from quiesce.sql.expressions.conversion import get_type, is_collection, is_number, list_items, to_text
from quiesce.sql.times import contains_time, localize_times
from quiesce_core.records.lossless_json import quote_json_string

# Stands for the value of a field that does not exist. None is the value null.
MISSING = object()
# The console shows longer collections as their size.
_MAX_LISTED_ITEMS = 10
# Shorter values are shown in full, even if they have much in common.
_SHORT_CHARACTERS = 60
# The amount of unchanged text to show before and after a difference.
_CONTEXT_CHARACTERS = 16
# This limit is in bytes, because it also limits the size of messages.
_SHOWN_BYTES = 120
# The classes that SQL does not distinguish from other types. They are named after their OrientDB type.
_STORAGE_CLASSES = (LinkBag, LinkList, LinkMap, LinkSet, Custom)


class ChangeTexts(NamedTuple):
    """The old and the new value of a field. A text is empty if the field is missing on that side."""

    before: str
    after: str

    def shorten(self) -> ChangeTexts:
        """Reduce long values to the part that differs, with `…` in place of the rest."""
        if max(map(len, self)) <= _SHORT_CHARACTERS:
            return ChangeTexts(*map(truncate_text, self))
        prefix_length = len(commonprefix(self))  # noqa: RUF071 — these are not paths
        reversed_remainders = [text[prefix_length:][::-1] for text in self]
        suffix_length = len(commonprefix(reversed_remainders))  # noqa: RUF071 — these are not paths

        texts = list(self)
        if prefix_length > 2 * _CONTEXT_CHARACTERS:
            texts = ["…" + text[prefix_length - _CONTEXT_CHARACTERS :] for text in texts]
        if suffix_length > 2 * _CONTEXT_CHARACTERS:
            texts = [text[: _CONTEXT_CHARACTERS - suffix_length] + "…" for text in texts]
        return ChangeTexts(*map(truncate_text, texts))


def truncate_text(text: str) -> str:
    """Limit a name or a value to 120 bytes of UTF-8, followed by `…`."""
    encoded = text.encode()
    return text if len(encoded) <= _SHOWN_BYTES else encoded[:_SHOWN_BYTES].decode(errors="ignore") + "…"


def format_cell(value: Any) -> str:
    """Return a value as a table cell, in the format of OrientDB's console."""
    return _format_nested(value, _format_scalar, _MAX_LISTED_ITEMS)


def format_change(before: Any, after: Any, schema: Schema) -> ChangeTexts:
    """Format two different values of a field as the console does, with times in the time zone of `schema`.

    A cell omits details, such as types and milliseconds. They are added if the values would otherwise look the same.
    Pass MISSING for a side that lacks the field.

    Raises:
        InvalidRequest: a value contains a time, and the time zone is not installed.
    """
    values = [localize_times(value, schema.time_zone) if contains_time(value) else value for value in (before, after)]
    texts = ChangeTexts(*("" if value is MISSING else _format_nested(value, _format_visibly) for value in values))
    if _normalize(texts.before) != _normalize(texts.after):
        return texts
    old_type, new_type = map(_name_type, values)
    if old_type != new_type:
        return ChangeTexts(f"{texts.before} ({old_type})", f"{texts.after} ({new_type})")
    return ChangeTexts(*(_format_nested(value, _format_exactly) for value in values))


def _format_nested(value: Any, format_scalar: Callable[[Any], str], max_items: int | None = None) -> str:
    if is_collection(value):
        items = list_items(value)
        if max_items is not None and len(items) > max_items:
            return f"[{len(items)}]"
        return f"[{','.join(_format_nested(item, format_scalar, max_items) for item in items)}]"
    if isinstance(value, Mapping):
        fields = ((key, item) for key, item in value.items() if key != "@class")
        inner = ",".join(f"{key}:{_format_nested(item, format_scalar, max_items)}" for key, item in fields)
        return f"{value.get('@class') or ''}{{{inner}}}"
    return format_scalar(value)


def _format_scalar(value: Any) -> str:
    if value is None:
        return ""
    return f"byte[{len(value)}]" if isinstance(value, bytes) else to_text(value)


def _format_visibly(value: Any) -> str:
    """Like a cell, but spell out what would be invisible within a line: null, an empty string, and outer spaces."""
    if value is None:
        return "null"
    if is_string(value) and (not value or value != value.strip()):
        return f'"{value}"'
    return _format_scalar(value)


def _format_exactly(value: Any) -> str:
    if is_string(value):
        return f'"{value}"' if value == _normalize(value) else quote_json_string(value)
    if isinstance(value, datetime):
        # The offset distinguishes the two hours that have the same name when the clocks go back.
        return value.isoformat(" ", "milliseconds")
    return f"{to_text(value)} ({_name_type(value)})" if is_number(value) else to_text(value)


def _normalize(text: str) -> str:
    """Combine letters with their accents, because both spellings look the same."""
    return unicodedata.normalize("NFC", text)


def _name_type(value: Any) -> str:
    return type(value).__name__.upper() if isinstance(value, _STORAGE_CLASSES) else get_type(value)
