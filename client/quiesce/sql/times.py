"""Times in the time zone of a database, and the patterns of Java's SimpleDateFormat that `date` and `sysdate` take.

Records store milliseconds. Rows carry each time in the zone of their database, so comparisons and texts follow it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue

_PATTERN_TOKEN = re.compile(r"'((?:[^']|'')*)'|([A-Za-z])\2*|.", re.DOTALL)
# The group of each field in ISO 8601, where `2020-01-02T03:04:05.678+01:00` is an example.
_FIELD_SLICES = {
    "y": slice(0, 4), "M": slice(5, 7), "d": slice(8, 10), "H": slice(11, 13), "m": slice(14, 16), "s": slice(17, 19),
    "S": slice(20, 23),
}  # fmt: skip
_NUMBER_TOKENS = frozenset(("yyyy", "MM", "M", "dd", "d", "HH", "H", "mm", "m", "ss", "s", "SSS"))
_OFFSET_TOKENS = frozenset(("Z", "XXX"))
MONTH_NAMES = (
    "January", "February", "March", "April", "May", "June", "July", "August", "September", "October", "November",
    "December",
)  # fmt: skip
WEEKDAY_NAMES = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")
# Fields that can be written, but not read.
_OUTPUT_FIELDS: dict[str, Callable[[datetime], str]] = {
    "yy": lambda time: f"{time.year % 100:02}",
    "MMM": lambda time: MONTH_NAMES[time.month - 1][:3],
    "MMMM": lambda time: MONTH_NAMES[time.month - 1],
    "EEE": lambda time: WEEKDAY_NAMES[time.weekday()][:3],
    "EEEE": lambda time: WEEKDAY_NAMES[time.weekday()],
    "h": lambda time: str(time.hour % 12 or 12),
    "hh": lambda time: f"{time.hour % 12 or 12:02}",
    "a": lambda time: "AM" if time.hour < 12 else "PM",
}


def attach_time_zone(wall_time: datetime, zone: tzinfo) -> datetime:
    """Return the time at which clocks in a zone show `wall_time`. As in Java, a repeated hour means the later one."""
    return max((wall_time.replace(tzinfo=zone, fold=fold) for fold in (0, 1)), key=datetime.timestamp)


def localize_times(value: Any, zone: tzinfo) -> Any:
    """Return a value in which each time is the same instant in `zone`."""
    if isinstance(value, datetime):
        # The first and the last day of the calendar may be outside it in this zone.
        with suppress(OverflowError):
            return value.astimezone(zone)
    elif isinstance(value, dict):
        return type(value)((key, localize_times(item, zone)) for key, item in value.items())
    elif isinstance(value, list | set):
        return type(value)(localize_times(item, zone) for item in value)
    return value


def contains_time(value: Any) -> bool:
    """Return whether a value is a DATETIME, or has one at any depth."""
    if isinstance(value, dict | list | set):
        return any(map(contains_time, value.values() if isinstance(value, dict) else value))
    return isinstance(value, datetime)


def _split_pattern(pattern: str, more_fields: Container[str] = ()) -> Iterator[tuple[str, str]]:
    """Yield each part of a pattern: a field such as `yyyy` and an empty text, or an empty text and literal text."""
    for token in _PATTERN_TOKEN.finditer(pattern):
        if token[2] is None:
            yield "", token[0] if token[1] is None else token[1].replace("''", "'") or "'"
        elif token[0] in _NUMBER_TOKENS or token[0] in _OFFSET_TOKENS or token[0] in more_fields:
            yield token[0], ""
        else:
            raise StatementNotSupported(
                what=f"`{token[0][:20]}` in the pattern of a time", instead=": use yyyy MM dd HH mm ss SSS Z XXX"
            )


def format_time_pattern(time: datetime, pattern: str) -> str:
    """Return a time as text. Raises StatementNotSupported for an unknown field of the pattern."""
    iso_text = time.isoformat(timespec="milliseconds")
    # As in Java, without the seconds that old offsets have.
    offset = iso_text[23:29]
    texts = {"Z": offset.replace(":", ""), "XXX": offset.replace("+00:00", "Z")}
    texts |= {field: format_field(time) for field, format_field in _OUTPUT_FIELDS.items()}
    return "".join(
        literal or texts.get(field) or str(int(iso_text[_FIELD_SLICES[field[0]]])).zfill(len(field))
        for field, literal in _split_pattern(pattern, _OUTPUT_FIELDS)
    )


def parse_time_pattern(text: str, pattern: str, zone: tzinfo) -> datetime:
    """Return the time that a text spells. Fields that the pattern lacks are those of 1970-01-01 00:00:00.

    Raises:
        StatementNotSupported: the pattern has an unknown field.
        UnfitValue: the text does not match the pattern, or is not a time.
    """
    error = UnfitValue(detail=f"`{text[:100]}` is not a time of the pattern `{pattern[:100]}`")
    numbers = {"y": 1970, "M": 1, "d": 1, "H": 0, "m": 0, "s": 0, "S": 0}
    position = 0
    offset = ""
    for field, literal in _split_pattern(pattern):
        digits = f"[0-9]{{1,{max(2, len(field))}}}"
        regex = r"Z|[+-]\d\d:?\d\d" if field in _OFFSET_TOKENS else digits if field else re.escape(literal)
        match = re.compile(regex).match(text, position)
        if match is None:
            raise error
        position = match.end()
        if field in _OFFSET_TOKENS:
            offset = match[0]
        elif field:
            numbers[field[0]] = int(match[0])
    if position < len(text):
        raise error
    year, month, day, hour, minute, second, millisecond = numbers.values()
    try:
        wall_time = datetime(year, month, day, hour, minute, second, millisecond * 1_000, UTC)
        return attach_time_zone(wall_time, datetime.fromisoformat(f"2000-01-01T00:00{offset}").tzinfo or zone)
    except ValueError:
        raise error from None
