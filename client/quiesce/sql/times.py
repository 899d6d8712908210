"""Time zone handling, and the subset of Java's SimpleDateFormat patterns that `date` and `sysdate` accept.

Records store times as epoch milliseconds. Rows carry them in the database's time zone, so that comparisons and
formatting use that zone.
"""

import re
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Any

from quiesce.errors import StatementNotSupported, UnfitValue

_PATTERN_TOKEN = re.compile(r"'((?:[^']|'')*)'|([A-Za-z])\2*|.", re.DOTALL)
# The position of each field in an ISO 8601 timestamp such as `2020-01-02T03:04:05.678+01:00`.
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
# Fields that are supported for formatting, but not for parsing.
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
    """Interpret `wall_time` as local time in `zone`. As in Java, an ambiguous time resolves to the later instant."""
    return max((wall_time.replace(tzinfo=zone, fold=fold) for fold in (0, 1)), key=datetime.timestamp)


def localize_times(value: Any, zone: tzinfo) -> Any:
    """Convert every datetime in a value to `zone`, recursively."""
    if isinstance(value, datetime):
        # A time on the first or last representable day may be out of range in this zone.
        with suppress(OverflowError):
            return value.astimezone(zone)
    elif isinstance(value, dict):
        return type(value)((key, localize_times(item, zone)) for key, item in value.items())
    elif isinstance(value, list | set):
        return type(value)(localize_times(item, zone) for item in value)
    return value


def contains_time(value: Any) -> bool:
    """Return whether a value is a DATETIME, or contains one at any depth."""
    if isinstance(value, dict | list | set):
        return any(map(contains_time, value.values() if isinstance(value, dict) else value))
    return isinstance(value, datetime)


def _split_pattern(pattern: str, more_fields: Container[str] = ()) -> Iterator[tuple[str, str]]:
    """Split a pattern into (field, literal) pairs, such as ("yyyy", "") or ("", "-"). One of the two is empty."""
    for token in _PATTERN_TOKEN.finditer(pattern):
        text = token[0]
        quoted_text = token[1]
        field_letter = token[2]
        if quoted_text is not None:
            # Two quotes mean one literal quote, both inside quoted text and on their own.
            yield "", quoted_text.replace("''", "'") or "'"
        elif field_letter is None:
            yield "", text
        elif text in _NUMBER_TOKENS or text in _OFFSET_TOKENS or text in more_fields:
            yield text, ""
        else:
            raise StatementNotSupported(
                what=f"`{text[:20]}` in a date pattern", instead=": use yyyy, MM, dd, HH, mm, ss, SSS, Z or XXX"
            )


def format_time_pattern(time: datetime, pattern: str) -> str:
    """Format a time with a SimpleDateFormat pattern. Raises StatementNotSupported for an unknown field."""
    iso_text = time.isoformat(timespec="milliseconds")
    # As in Java, drop the seconds that historical UTC offsets can have.
    offset = iso_text[23:29]
    texts = {"Z": offset.replace(":", ""), "XXX": offset.replace("+00:00", "Z")}
    texts |= {field: format_field(time) for field, format_field in _OUTPUT_FIELDS.items()}

    parts = []
    for field, literal in _split_pattern(pattern, _OUTPUT_FIELDS):
        if literal:
            parts.append(literal)
        elif field in texts:
            parts.append(texts[field])
        else:
            number = int(iso_text[_FIELD_SLICES[field[0]]])
            parts.append(str(number).zfill(len(field)))
    return "".join(parts)


def parse_time_pattern(text: str, pattern: str, zone: tzinfo) -> datetime:
    """Parse a string with a SimpleDateFormat pattern such as `yyyy-MM-dd HH:mm`.

    Fields that are not in the pattern default to 1970-01-01 00:00:00. `zone` applies unless the string has an offset.

    Raises:
        StatementNotSupported: the pattern contains an unknown field.
        UnfitValue: the string does not match the pattern, or is not a valid time.
    """
    error = UnfitValue(detail=f"`{text[:100]}` is not a valid time in the format `{pattern[:100]}`")
    numbers = {"y": 1970, "M": 1, "d": 1, "H": 0, "m": 0, "s": 0, "S": 0}
    position = 0
    offset = ""
    for field, literal in _split_pattern(pattern):
        if field in _OFFSET_TOKENS:
            regex = r"Z|[+-]\d\d:?\d\d"
        elif field:
            max_digits = max(2, len(field))
            regex = f"[0-9]{{1,{max_digits}}}"
        else:
            regex = re.escape(literal)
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
        # The dummy date only serves to parse the offset. Without an offset, the zone is None.
        explicit_zone = datetime.fromisoformat(f"2000-01-01T00:00{offset}").tzinfo
        return attach_time_zone(wall_time, explicit_zone or zone)
    except ValueError:
        raise error from None
