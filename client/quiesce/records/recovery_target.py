"""Parses and formats recovery targets, such as the values of `--at` and `--before`. All programs share this code.

The time parser is imported on demand, because most commands parse no time.
"""

import contextlib
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from quiesce.errors import InvalidRequest
from quiesce.records.arguments import build_argument_error
from quiesce.records.changes import ChangePosition, format_statement_id, parse_statement_id
from quiesce.text import format_exact_time, format_time, parse_duration_ms
from quiesce.v1.recovery_target_pb2 import RecoveryTarget, ResolvedTarget

END = "end"
_POSITION = re.compile(r"[0-9.]+")
# The beginning of a time of day, with or without a date, or of a Unix time.
_TIME_PREFIX = re.compile(r"(?:[0-9]{4}-[0-9]{2}-[0-9]{2}[ T])?[0-9]{1,2}:|@[0-9]")
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class NameOrTime(NamedTuple):
    """The possible meanings of a string, where a name or a time is allowed. An impossible meaning is empty or 0.

    A string such as `2027-01-08_10-15-30` has both. If something has that name, the name wins, because it is exact.
    """

    name: str
    time_ms: int


def parse_target(text: str) -> RecoveryTarget:
    """Parse a recovery target: a time (see `time_parser`), a log position such as `1234.5`, or `end`.

    A string that can be the name of a restore point is sent as that name, with its time, if any, as the fallback.

    Raises:
        InvalidRequest: the string cannot be a name, and is not a valid time or position either.
    """
    from quiesce.time_parser import is_relative_time, parse_time_ms

    text = text.strip()
    if text == END:
        return RecoveryTarget(end=True)
    # With two dots, it is a date.
    if _POSITION.fullmatch(text) and text.count(".") < 2:
        return RecoveryTarget(position=ChangePosition.parse(text).to_message())
    try:
        name, time_ms = _parse_name_or_time(text, parse_time_ms)
    except ValueError as error:
        raise InvalidRequest(detail=f"{error}. You can also specify `{END}` or a log position such as 1234.5") from None
    if not time_ms:
        return RecoveryTarget(name=name)
    if name:
        # The name is the target's kind, so that a coordinator which does not know the fallback cannot misread it.
        return RecoveryTarget(name=name, fallback_time_ms=time_ms, relative=is_relative_time(text))
    return RecoveryTarget(time_ms=time_ms, relative=is_relative_time(text))


def parse_period_end(text: str) -> NameOrTime:
    """Parse a value of `--since` or `--until`. Raises ValueError."""
    from quiesce.time_parser import parse_past_time_ms

    return _parse_name_or_time(text, parse_past_time_ms)


def _parse_name_or_time(text: str, parse_time: Callable[[str], int]) -> NameOrTime:
    name = text if text.isprintable() and not looks_like_target(text) else ""
    try:
        return NameOrTime(name, parse_time(text))
    except ValueError:
        if not name:
            raise
        return NameOrTime(name, 0)


def explain_invalid_time(name: str) -> str:
    """Return why a name that came without a fallback time is not a time, or "" if it does not resemble one."""
    from quiesce.time_parser import UnrecognizedTime, parse_time_ms

    try:
        parse_time_ms(name)
    except UnrecognizedTime:
        return ""
    except ValueError as error:
        return str(error)
    # The client has sent no time, so the same string is invalid in its own time zone.
    return f"`{name}` is not a clear time in every time zone, for example at a clock change. Add a UTC offset"


def looks_like_target(text: str) -> bool:
    """Return whether a string is reserved for times, log positions or `end`, so that it cannot be a name.

    The result does not depend on the current time or on the local time zone, so all machines agree on it. It must not
    follow the forms that the time parser accepts, or a new form would take away names that users have stored.
    """
    text = text.strip()
    words = text.lower().split()
    if text == END or words == ["now"] or words[-1:] == ["ago"] or _TIME_PREFIX.match(text):
        return True
    with contextlib.suppress(ValueError):
        # `--since` takes a duration such as `2h` for a time that long ago.
        parse_duration_ms(text)
        return True
    with contextlib.suppress(ValueError):
        if 1970 <= datetime.fromisoformat(text).year < 9999:
            return True
    return bool(_POSITION.fullmatch(text))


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

    A string is a time, or the name of a restore point or a snapshot. None leaves that end open.

    Raises:
        InvalidRequest: a string is neither a possible name nor a time, or a datetime has no time zone.
    """
    fields: dict[str, Any] = {}
    for argument, value in (("since", since), ("until", until)):
        if not isinstance(value, str):
            fields[f"{argument}_ms"] = to_time_ms(argument, value)
        elif not value:
            # In the request, an empty name would leave that end open, and so select too much.
            raise build_argument_error(argument, "a name or a datetime", value)
        else:
            try:
                name, time_ms = parse_period_end(value)
            except ValueError as error:
                raise InvalidRequest(detail=str(error)) from None
            fields[f"{argument}_name"] = name
            fields[f"{argument}_fallback_ms" if name else f"{argument}_ms"] = time_ms
    return {field: value for field, value in fields.items() if value}


def parse_statement_target(text: str) -> RecoveryTarget:
    """Parse a statement id into a target for the state just before that statement. Raises InvalidRequest."""
    return RecoveryTarget(before_statement=parse_statement_id(text.strip()))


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
