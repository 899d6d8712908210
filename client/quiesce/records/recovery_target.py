"""Parses and formats recovery targets, such as the values of `--at` and `--before`. All programs share this code."""

import contextlib
import re
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

from quiesce.errors import InvalidRequest
from quiesce.records.arguments import build_argument_error
from quiesce.records.changes import ChangePosition, format_statement_id, parse_statement_id
from quiesce.text import clock_ms, format_exact_time, format_time, parse_duration_ms
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget

END = "end"
_POSITION = re.compile(r"[0-9.]+")
_TIME_OF_DAY = re.compile(r"[0-9]{1,2}:")
# The beginning of a time of day, with or without a date, or of a Unix time.
_TIME_PREFIX = re.compile(r"(?:[0-9]{4}-[0-9]{2}-[0-9]{2}[ T])?[0-9]{1,2}:|@[0-9]")
# Unit words. Each is abbreviated to its first letter for `parse_duration_ms`: "10 minutes" becomes "10 m".
_UNIT_WORD = re.compile(r"(?:sec|second|minute|hour|day|week)s?\b")
_UNIX_SECONDS = re.compile(r"@[0-9]{1,11}(?:\.[0-9]{1,9})?")
_ZONE_NAME = re.compile(r" ([A-Za-z][\w/+-]{1,63})$")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def parse_target(text: str) -> RecoveryTarget:
    """Parse a recovery target: a time (see `parse_time_ms`), a log position such as `1234.5`, or `end`.

    Any other string is taken for the name of a restore point.

    Raises:
        InvalidRequest: the string is empty, or is an invalid time or position.
    """
    text = text.strip()
    if text == END:
        return RecoveryTarget(end=True)
    if text and text.isprintable() and not looks_like_target(text):
        return RecoveryTarget(name=text)
    if _POSITION.fullmatch(text):
        return RecoveryTarget(position=ChangePosition.parse(text).to_message())
    try:
        return RecoveryTarget(time_ms=parse_time_ms(text), relative=_is_relative_time(text))
    except ValueError as error:
        raise InvalidRequest(detail=f"{error}. You can also specify `{END}` or a log position such as 1234.5") from None


def looks_like_target(text: str) -> bool:
    """Return whether a string has the form of a time, a log position or `end`, even if its value is invalid.

    The result does not depend on the current time or on the local time zone, so all machines agree on it.
    """
    text = text.strip()
    if text == END or _is_relative_time(text) or _TIME_PREFIX.match(text):
        return True
    with contextlib.suppress(ValueError):
        # `--since` takes a duration such as `2h` for a time that long ago.
        parse_duration_ms(text)
        return True
    return bool(_POSITION.fullmatch(text) or _parse_timestamp(text))


def to_target(at: datetime | str | RecoveryTarget | None) -> RecoveryTarget | None:
    """Convert the `at` argument of a client method to a recovery target. Raises InvalidRequest."""
    if at is None or isinstance(at, RecoveryTarget):
        return at
    return parse_target(at) if isinstance(at, str) else RecoveryTarget(time_ms=to_time_ms("at", at))


def to_time_ms(name: str, value: datetime | None) -> int:
    """Validate a datetime argument and convert it to Unix milliseconds. None becomes 0, which means "not set"."""
    if value is None:
        return 0
    # Never guess the time zone, because a wrong guess would silently recover data from the wrong hour.
    if not isinstance(value, datetime) or value.tzinfo is None:
        raise build_argument_error(name, "a datetime with a time zone, such as `datetime.now(UTC)`", value)
    return max((value - _EPOCH) // timedelta(milliseconds=1), 1)


def to_period_fields(since: datetime | str | None, until: datetime | str | None) -> dict[str, Any]:
    """Convert the ends of a period to the fields of a `GetHistoryRequest` or an `UndoSelection`.

    A string is the name of a restore point or a snapshot. None leaves that end open.

    Raises:
        InvalidRequest: a name is empty, or a time has no time zone.
    """
    fields: dict[str, Any] = {}
    for argument, value in (("since", since), ("until", until)):
        if not isinstance(value, str):
            fields[f"{argument}_ms"] = to_time_ms(argument, value)
        elif value:
            fields[f"{argument}_name"] = value
        else:
            # In the request, an empty name would leave that end open, and so select too much.
            raise build_argument_error(argument, "a name or a datetime", value)
    return fields


def parse_statement_target(text: str) -> RecoveryTarget:
    """Parse a statement id into a target for the state just before that statement. Raises InvalidRequest."""
    return RecoveryTarget(before_statement=parse_statement_id(text.strip()))


def parse_time_ms(text: str) -> int:
    """Parse a user-supplied time into Unix milliseconds.

    The accepted forms are `2026-12-18 10:15:30`, `10:15` (today), `10 minutes ago`, `now` and `@UNIX_SECONDS`.
    A time is local unless it ends with an offset, or with a zone such as `UTC` or `Europe/Rome`.

    Raises:
        ValueError: the string is not a valid time, or a daylight saving change repeats or skips that local time.
    """
    text = text.strip()
    # Stays negative if no form matches, which is rejected at the end along with times before 1970.
    time_ms = -1
    if text.lower() == "now":
        time_ms = clock_ms()
    elif _UNIX_SECONDS.fullmatch(text):
        time_ms = int(Decimal(text[1:]) * 1000)
    elif text.lower().endswith(" ago"):
        with contextlib.suppress(ValueError):
            # Abbreviate each unit to its first letter, so that "minutes" becomes "m".
            duration = _UNIT_WORD.sub(lambda word: word[0][0], text.lower().removesuffix(" ago"))
            time_ms = clock_ms() - parse_duration_ms(duration)
    elif (timestamp := _parse_timestamp(text)) is not None:
        # `fold` only makes a difference for a local time that a clock change repeats or skips.
        if timestamp.astimezone() != timestamp.replace(fold=1).astimezone():
            raise ValueError(
                f"`{text}` is ambiguous because the clocks were changed at that time. Add a UTC offset, such as +01:00"
            )
        time_ms = (timestamp.astimezone() - _EPOCH) // timedelta(milliseconds=1)

    if time_ms <= 0:
        examples = '"2026-12-18 10:15:30", 10:15, "10:15 Europe/Rome", "10 minutes ago", @1700000000'
        raise ValueError(f"`{text}` is not a time. Examples: {examples}")
    return time_ms


def _is_relative_time(text: str) -> bool:
    """Return whether the string is `now` or ends in `ago`, so that its meaning depends on when it is parsed."""
    words = text.lower().split()
    return words == ["now"] or words[-1:] == ["ago"]


def _parse_timestamp(text: str) -> datetime | None:
    """Parse an ISO 8601 timestamp or a time of day (meaning today), optionally followed by a time zone name.

    Return None if the string is invalid, ambiguous or out of range. Without a zone or an offset, the result is naive.
    """
    zone = None
    zone_name = ""
    try:
        if zone_match := _ZONE_NAME.search(text):
            zone_name = zone_match[1]
            zone = UTC if zone_name.upper() == "UTC" else ZoneInfo(zone_name)
            text = text[: zone_match.start()].rstrip()
        if _TIME_OF_DAY.match(text):
            # ISO 8601 requires a two-digit hour.
            time_of_day = time.fromisoformat(f"0{text}" if text[1] == ":" else text)
            today = datetime.now(zone or time_of_day.tzinfo).date()
            timestamp = datetime.combine(today, time_of_day)
        else:
            timestamp = datetime.fromisoformat(text)
    except ValueError, KeyError, OSError:
        return None

    if zone_name:
        explicit_offset = timestamp.utcoffset()
        timestamp = timestamp.replace(tzinfo=zone)
        if explicit_offset not in (None, timestamp.utcoffset()):
            return None
        # In summer, `CET` is ambiguous: it means +02:00 as a zone name, but +01:00 as an abbreviation.
        if zone_name.isupper() and timestamp.dst():
            return None

    # Time zone conversion would overflow near the limits of the calendar.
    return timestamp if 1970 <= timestamp.year < 9999 else None


def format_target(target: RecoveryTarget) -> str:
    """Format a target for use in a sentence, such as `log position 1234.5`."""
    match target.WhichOneof("kind"):
        case "time_ms":
            return format_exact_time(target.time_ms)
        case "position":
            return f"log position {ChangePosition.from_message(target.position)}"
        case "name":
            return f"restore point `{target.name}`"
        case "before_statement":
            return f"the state before statement {format_statement_id(target.before_statement)}"
    return "the end of the archive"


def format_point(point: ResolvedTarget) -> str:
    """Format a resolved target with its local time, such as `log position 1234.5 of 2026-12-18 10:15:30+01`."""
    return f"log position {ChangePosition.from_message(point.position)} of {format_time(point.time_ms)}"
