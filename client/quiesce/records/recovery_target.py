"""The text forms of a recovery target: the values of `--at` and `--before`. Every program uses these parsers."""

from __future__ import annotations

import contextlib
import re
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

from quiesce.errors import InvalidRequest
from quiesce.records.arguments import build_argument_error
from quiesce.records.changes import ChangePosition, format_statement_id, parse_statement_id
from quiesce.text import clock_ms, format_exact_time, format_time, parse_duration_ms
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget

END = "end"
_POSITION = re.compile(r"[0-9.]+")
_TIME_OF_DAY = re.compile(r"[0-9]{1,2}:")
# The first letter of each word is its unit in a duration.
_UNIT_WORD = re.compile(r"(?:sec|second|minute|hour|day|week)s?\b")
_UNIX_SECONDS = re.compile(r"@[0-9]{1,11}(?:\.[0-9]{1,9})?")
_ZONE_NAME = re.compile(r" ([A-Za-z][\w/+-]{1,63})$")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def parse_target(text: str) -> RecoveryTarget:
    """Return the target for a time as in `parse_time_ms`, a log position such as `1234.5`, or `end`.

    Raises:
        InvalidRequest: the text is none of them.
    """
    text = text.strip()
    if text == END:
        return RecoveryTarget(end=True)
    if _POSITION.fullmatch(text):
        return RecoveryTarget(position=ChangePosition.parse(text).to_message())
    try:
        return RecoveryTarget(time_ms=parse_time_ms(text))
    except ValueError as error:
        raise InvalidRequest(detail=f"{error}. A log position such as 1234.5 and `{END}` are also valid") from None


def to_target(at: datetime | str | RecoveryTarget | None) -> RecoveryTarget | None:
    """Return the target in an argument of the client library. Raises InvalidRequest."""
    if at is None or isinstance(at, RecoveryTarget):
        return at
    return parse_target(at) if isinstance(at, str) else RecoveryTarget(time_ms=to_time_ms("at", at))


def to_time_ms(name: str, value: datetime | None) -> int:
    """Check the time in an argument, and return its Unix milliseconds. None becomes 0, which means "not set"."""
    if value is None:
        return 0
    # A wrong guess of the time zone would silently recover the data of another hour.
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise build_argument_error(name, "a datetime with a time zone, such as `datetime.now(UTC)`", value)
    return max((value - _EPOCH) // timedelta(milliseconds=1), 1)


def parse_statement_target(text: str) -> RecoveryTarget:
    """Return the target before the statement with this id. Raises InvalidRequest."""
    return RecoveryTarget(before_statement=parse_statement_id(text.strip()))


def parse_time_ms(text: str) -> int:
    """Return the Unix milliseconds of `2026-12-18 10:15:30`, `10:15` today, `10 minutes ago`, `now` or `@SECONDS`.

    A time is local unless it ends with an offset, or with a zone such as `UTC` or `Europe/Rome`.

    Raises:
        ValueError: the text is no time, or the clocks were changed at this local time.
    """
    text = text.strip()
    time_ms = -1
    if text.lower() == "now":
        time_ms = clock_ms()
    elif _UNIX_SECONDS.fullmatch(text):
        time_ms = int(Decimal(text[1:]) * 1000)
    elif text.lower().endswith(" ago"):
        with contextlib.suppress(ValueError):
            duration = _UNIT_WORD.sub(lambda word: word[0][0], text.lower().removesuffix(" ago"))
            time_ms = clock_ms() - parse_duration_ms(duration)
    elif (timestamp := _parse_timestamp(text)) is not None:
        if timestamp.astimezone() != timestamp.replace(fold=1).astimezone():
            raise ValueError(f"the clocks were changed at `{text}`. Add the offset from UTC, such as +01:00")
        time_ms = (timestamp.astimezone() - _EPOCH) // timedelta(milliseconds=1)
    if time_ms <= 0:
        examples = '"2026-12-18 10:15:30", 10:15, "10:15 Europe/Rome", "10 minutes ago", @1700000000'
        raise ValueError(f"`{text}` is not a time. Examples: {examples}")
    return time_ms


def is_relative_time(text: str) -> bool:
    """Return whether `parse_time_ms` gives another result for this text each time."""
    words = text.lower().split()
    return words == ["now"] or words[-1:] == ["ago"]


def _parse_timestamp(text: str) -> datetime | None:
    zone = None
    try:
        if name := _ZONE_NAME.search(text):
            text, zone = text[: name.start()].rstrip(), UTC if name[1].upper() == "UTC" else ZoneInfo(name[1])
        if _TIME_OF_DAY.match(text):
            time_of_day = time.fromisoformat(f"0{text}" if text[1] == ":" else text)
            timestamp = datetime.combine(datetime.now(zone or time_of_day.tzinfo).date(), time_of_day)
        else:
            timestamp = datetime.fromisoformat(text)
    except (ValueError, KeyError, OSError):
        return None
    if name:
        offset = timestamp.utcoffset()
        timestamp = timestamp.replace(tzinfo=zone)
        # In summer, `CET` is +02:00 as a zone and +01:00 as an abbreviation.
        if offset not in (None, timestamp.utcoffset()) or (name[1].isupper() and timestamp.dst()):
            return None
    # Near the limits of the calendar, a change of the zone overflows.
    return timestamp if 1970 <= timestamp.year < 9999 else None


def format_target(target: RecoveryTarget) -> str:
    """Return a target for a sentence, such as `log position 1234.5`."""
    match target.WhichOneof("kind"):
        case "time_ms":
            return format_exact_time(target.time_ms)
        case "position":
            return f"log position {ChangePosition.from_message(target.position)}"
        case "before_statement":
            return f"the state before statement {format_statement_id(target.before_statement)}"
    return "the end of the archive"


def format_point(point: ResolvedTarget) -> str:
    """Return what a target means, with the local time, such as `log position 1234.5 of 2026-12-18 10:15:30+01`."""
    return f"log position {ChangePosition.from_message(point.position)} of {format_time(point.time_ms)}"
