"""Computes due times from a cron expression in a time zone, or from a fixed interval.

A wall time is what the local clock shows. Because of daylight saving time (DST), a wall time occurs twice when the
clocks go back, and not at all when they skip forward over it.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Protocol
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError

from quiesce.caching import cache_once
from quiesce.errors import InvalidRequest
from quiesce.text import format_exact_duration

_MINUTE = timedelta(minutes=1)


def to_wall_time(unix_ms: int, zone: ZoneInfo) -> datetime:
    """Return the wall time in a zone, as a naive datetime."""
    return datetime.fromtimestamp(unix_ms / 1000, zone).replace(tzinfo=None)


def wall_time_to_unix_times(wall: datetime, zone: ZoneInfo) -> tuple[int, ...]:
    """Return the Unix milliseconds at which the clock shows `wall`: zero, one or two values, in ascending order."""
    first = _to_unix_ms(wall, zone, fold=0)
    second = _to_unix_ms(wall, zone, fold=1)
    if first < second:
        return first, second
    return (first,) if to_wall_time(first, zone) == wall else ()


def find_first_occurrence_ms(wall: datetime, zone: ZoneInfo) -> int:
    """Return when the clock first shows `wall`. If the clock skips that time, return the moment right after the gap."""
    while not (occurrences := wall_time_to_unix_times(wall, zone)):
        wall += _MINUTE
    return occurrences[0]


def measure_dst_overlap(wall: datetime, zone: ZoneInfo) -> timedelta:
    """Return how far the clocks go back if `wall` occurs twice, or zero otherwise."""
    overlap_ms = _to_unix_ms(wall, zone, fold=1) - _to_unix_ms(wall, zone, fold=0)
    return timedelta(milliseconds=max(0, overlap_ms))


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

    The search runs on naive datetimes, because half-hour offsets and days without a midnight would cause wrong results
    in a time zone.

    Raises:
        InvalidRequest: the expression is invalid, or the time zone is unknown.
    """

    expression: str
    zone: str = "UTC"

    def __post_init__(self) -> None:
        _validate_cron(self.fields, self.zone)

    def find_next_ms(self, unix_ms: int) -> int:
        """Return the first due time later than `unix_ms`.

        The search visits the matching wall times in ascending order. In the hour that repeats when DST ends, this is
        not chronological order: the first 02:45 comes before the second 02:15. A second occurrence is therefore only
        a candidate (`best_ms`) until no later wall time can precede it.
        """
        zone = ZoneInfo(self.zone)
        start = to_wall_time(unix_ms, zone)
        if not self._has_fixed_times:
            # If the clocks are about to go back, earlier wall times will occur again, so start the search earlier.
            start -= measure_dst_overlap(start, zone)
        wall_times = CronSim(self.fields, start)

        best_ms: int | None = None
        while True:
            due_times = self._resolve_due_times(next(wall_times), zone)
            if best_ms is not None and (not due_times or due_times[0] > best_ms):
                return best_ms
            if not due_times or due_times[-1] <= unix_ms:
                continue
            if due_times[0] > unix_ms:
                return due_times[0]
            # Only the second occurrence is still in the future.
            if best_ms is None or due_times[-1] < best_ms:
                best_ms = due_times[-1]

    def find_previous_ms(self, unix_ms: int) -> int:
        """Return the last time at or before `unix_ms` at which the cron expression was due.

        The search walks backwards through the matching wall times, and normally returns the first one in the past.

        The exception is the hour that repeats when DST ends. Suppose that runs are due at :15 and :45, and it is 02:20
        for the second time. The search first finds 02:45, which has occurred only once, and keeps it as a candidate.
        It then finds 02:15, whose second occurrence is more recent, and returns that. At the second 02:10, it would
        find nothing more recent, and return the candidate.
        """
        zone = ZoneInfo(self.zone)
        start = to_wall_time(unix_ms, zone)
        # If the clocks just went back, later wall times have already occurred, so start the search later.
        start += measure_dst_overlap(start, zone)
        # In reverse, CronSim excludes the start and searches in whole minutes.
        start = start.replace(second=0, microsecond=0) + _MINUTE
        wall_times = CronSim(self.fields, start, reverse=True)

        candidate_ms: int | None = None
        while True:
            # A wall time is normally due once, but DST can skip it (no due times) or repeat it (two, ascending).
            due_times = self._resolve_due_times(next(wall_times), zone)
            if candidate_ms is not None and (not due_times or due_times[-1] < candidate_ms):
                return candidate_ms
            if not due_times or due_times[0] > unix_ms:
                continue
            if due_times[-1] <= unix_ms:
                return due_times[-1]
            # Only the first occurrence is already in the past.
            if candidate_ms is None or due_times[0] > candidate_ms:
                candidate_ms = due_times[0]

    @property
    def fields(self) -> str:
        """The five fields of the expression."""
        return _CRON_ALIASES.get(self.expression, self.expression)

    @property
    def _has_fixed_times(self) -> bool:
        """Whether neither the minute nor the hour is a wildcard, so that each run happens once despite DST."""
        return not any(field.startswith("*") for field in self.fields.split()[:2])

    def _resolve_due_times(self, wall: datetime, zone: ZoneInfo) -> tuple[int, ...]:
        """Return the Unix milliseconds at which a matching wall time is due: zero, one or two ascending values."""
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
            raise InvalidRequest(detail=f"the interval must be at least 1 minute, but is {interval}")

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
        raise InvalidRequest(detail=f"unknown time zone `{zone}`; use a name such as `Europe/Berlin`") from error


# Cached, because a policy is validated every time it is read.
@cache_once(1_024)
def _validate_cron(expression: str, zone: str) -> None:
    check_zone(zone)
    if len(expression.split()) != 5:
        raise InvalidRequest(detail=f"`{expression}` is not a valid cron expression. Examples: `30 2 * * *`, `@daily`")
    try:
        next(CronSim(expression, datetime(1970, 1, 1)))  # noqa: DTZ001 - the search uses naive wall times
    except CronSimError as error:
        raise InvalidRequest(detail=f"`{expression}` is not a valid cron expression: {error}") from error
    except StopIteration as error:
        raise InvalidRequest(detail=f"the cron expression `{expression}` never matches any date") from error
