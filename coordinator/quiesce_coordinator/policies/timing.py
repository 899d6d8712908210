"""The times at which something is due: a cron expression in a time zone, or an interval. Pure.

A clock time occurs twice if the clock is set back to it, and never if the clock is set forward over it.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import Protocol
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from quiesce.errors import InvalidRequest
from quiesce.text import format_exact_duration

_MINUTE = timedelta(minutes=1)


def to_wall_time(unix_ms: int, zone: ZoneInfo) -> datetime:
    """Return the local time in a zone, as a datetime without a zone."""
    return datetime.fromtimestamp(unix_ms / 1000, zone).replace(tzinfo=None)


def wall_time_to_unix_times(wall: datetime, zone: ZoneInfo) -> tuple[int, ...]:
    """Return the Unix milliseconds at which the clock shows `wall`, ascending: none, one or two."""
    first, second = (_to_unix_ms(wall, zone, fold) for fold in (0, 1))
    if first < second:
        return first, second
    return (first,) if to_wall_time(first, zone) == wall else ()


def find_first_occurrence_ms(wall: datetime, zone: ZoneInfo) -> int:
    """Return when the clock first shows `wall`. If the clock skips that time, return the moment right after the gap."""
    while not (occurrences := wall_time_to_unix_times(wall, zone)):
        wall += _MINUTE
    return occurrences[0]


def measure_dst_overlap(wall: datetime, zone: ZoneInfo) -> timedelta:
    """Return how far the clock is set back, if it shows `wall` twice; otherwise zero."""
    return timedelta(milliseconds=max(0, _to_unix_ms(wall, zone, 1) - _to_unix_ms(wall, zone, 0)))


def _to_unix_ms(wall: datetime, zone: ZoneInfo, fold: int) -> int:
    # Arithmetic in a time zone ignores changes of the offset, so convert to UTC.
    return int(wall.replace(tzinfo=zone, fold=fold).astimezone(UTC).timestamp() * 1000)


_MIN_INTERVAL_MS = 60_000


class Timing(Protocol):
    """An endless ascending sequence of times in Unix milliseconds."""

    def find_next_ms(self, unix_ms: int) -> int:
        """Return the first time later than `unix_ms`."""
        ...

    def find_previous_ms(self, unix_ms: int) -> int:
        """Return the last time that is not later than `unix_ms`."""
        ...


_CRON_ALIASES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


@dataclass(frozen=True, slots=True)
class Cron:
    """A cron expression in a time zone: five fields, or a name such as `@daily`.

    A run in an hour that the clock skips starts right after it. A run in an hour that the clock repeats starts once. If
    the minute or hour field begins with `*`, runs follow the clock instead: none in a skipped hour, two in a repeated
    one. These are Debian's rules (https://manpages.debian.org/cron.8, notes on daylight saving time).

    The search uses a calendar without a time zone. In a zone, offsets of half an hour and days without midnight would
    cause wrong results.

    Raises:
        InvalidRequest: the expression is invalid, or the time zone is unknown.
    """

    expression: str
    zone: str = "UTC"

    def __post_init__(self) -> None:
        _validate_cron(self.fields, self.zone)

    def find_next_ms(self, unix_ms: int) -> int:
        """Return the first time later than `unix_ms`."""
        zone = ZoneInfo(self.zone)
        start = to_wall_time(unix_ms, zone)
        # If the clock will be set back, it shows some earlier times again. So start the search earlier.
        wall_times = CronSim(self.fields, start if self._has_fixed_times else start - measure_dst_overlap(start, zone))
        best_ms: int | None = None
        while True:
            due_times = self._resolve_due_times(next(wall_times), zone)
            if best_ms is not None and (not due_times or due_times[0] > best_ms):
                return best_ms
            later = [due_ms for due_ms in due_times if due_ms > unix_ms]
            if later and later[0] == due_times[0]:
                return later[0]
            # Only the second occurrence is still to come. A later clock time may have its first occurrence before that.
            best_ms = min([*later, *([] if best_ms is None else [best_ms])], default=None)

    def find_previous_ms(self, unix_ms: int) -> int:
        """Return the last time that is not later than `unix_ms`."""
        zone = ZoneInfo(self.zone)
        start = to_wall_time(unix_ms, zone)
        # Backwards, CronSim excludes the start and searches in whole minutes. If the clock was set back, it has already
        # shown some later times, so start the search later.
        start = (start + measure_dst_overlap(start, zone)).replace(second=0, microsecond=0) + timedelta(minutes=1)
        wall_times = CronSim(self.fields, start, reverse=True)
        best_ms: int | None = None
        while True:
            due_times = self._resolve_due_times(next(wall_times), zone)
            if best_ms is not None and (not due_times or due_times[-1] < best_ms):
                return best_ms
            earlier = [due_ms for due_ms in due_times if due_ms <= unix_ms]
            if earlier and earlier[-1] == due_times[-1]:
                return earlier[-1]
            best_ms = max([*earlier, *([] if best_ms is None else [best_ms])], default=None)

    @property
    def fields(self) -> str:
        """The five fields of the expression."""
        return _CRON_ALIASES.get(self.expression, self.expression)

    @property
    def _has_fixed_times(self) -> bool:
        return not any(field.startswith("*") for field in self.fields.split()[:2])

    def _resolve_due_times(self, wall: datetime, zone: ZoneInfo) -> tuple[int, ...]:
        """Return the Unix milliseconds at which a matching clock time is due."""
        return (find_first_occurrence_ms(wall, zone),) if self._has_fixed_times else wall_time_to_unix_times(wall, zone)


@dataclass(frozen=True, slots=True)
class FixedInterval:
    """Regular times with a fixed interval, counted from `anchor_ms`.

    Raises:
        InvalidRequest: the interval is shorter than a minute.
    """

    interval_ms: int
    anchor_ms: int = 0

    def __post_init__(self) -> None:
        if self.interval_ms < _MIN_INTERVAL_MS:
            interval = format_exact_duration(self.interval_ms)
            raise InvalidRequest(detail=f"an interval of {interval} is shorter than a minute")

    def find_next_ms(self, unix_ms: int) -> int:
        """Return the first time later than `unix_ms`."""
        return self.find_previous_ms(unix_ms) + self.interval_ms

    def find_previous_ms(self, unix_ms: int) -> int:
        """Return the last time that is not later than `unix_ms`."""
        return self.anchor_ms + (unix_ms - self.anchor_ms) // self.interval_ms * self.interval_ms


def check_zone(zone: str) -> None:
    """Raise InvalidRequest if there is no such time zone."""
    try:
        ZoneInfo(zone)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise InvalidRequest(detail=f"`{zone}` is not a time zone, such as `Europe/Berlin`") from error


# A policy is checked each time it is read, always with the same result.
@lru_cache(maxsize=1_024)
def _validate_cron(expression: str, zone: str) -> None:
    check_zone(zone)
    if len(expression.split()) != 5:
        raise InvalidRequest(detail=f"`{expression}` is not a cron expression. Examples: `30 2 * * *`, `@daily`")
    try:
        next(CronSim(expression, datetime(1970, 1, 1)))  # noqa: DTZ001 - a wall calendar is in no zone
    except CronSimError as error:
        raise InvalidRequest(detail=f"`{expression}` is not a cron expression: {error}") from error
    except StopIteration as error:
        raise InvalidRequest(detail=f"`{expression}` names a date that never comes") from error
