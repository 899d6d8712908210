"""DATEs in a database whose time zone is not UTC. As in OrientDB, such a DATE is stored as midnight in that zone.

Here a *day* is a number of days since 1970. These functions use the machine's time zone database, so the state machine
must not call them: see `quiesce.date_keys`.
"""

from collections.abc import Callable, Mapping
from datetime import date, datetime, timedelta, tzinfo
from typing import Any

from quiesce.records.schema import Schema
from quiesce.records.types import Document, is_string
from quiesce.text import DAY_MS
from quiesce.unicode import to_upper_case
from quiesce.v1.databases_pb2 import PropertyDefinition

_DAY_ZERO = datetime(1970, 1, 1)  # noqa: DTZ001  a wall-clock time
_MILLISECOND = timedelta(milliseconds=1)
_UNDECLARED = PropertyDefinition()
_TYPES_WITH_TIMES = (datetime, dict, list, set)

# Builds the value that replaces a stored midnight, given its date and the database's time zone.
type DateBuilder = Callable[[date, tzinfo], date]


class LocalMidnight(datetime):
    """A DATE inside the SQL engine, which treats it as a DATETIME. The application receives it as a `date`."""

    __slots__ = ()

    @classmethod
    def from_date(cls, day: date, zone: tzinfo) -> LocalMidnight:
        """Return the time at which a date is stored."""
        midnight = cls(day.year, day.month, day.day, tzinfo=zone)
        # The last midnight of a day can be the second one, or 01:00 if the clocks skip midnight.
        stored_ms = list_midnights(zone, (midnight.date() - _DAY_ZERO.date()).days)[-1]
        try:
            return cls.fromtimestamp(stored_ms // 1_000, zone)
        except ValueError, OverflowError:
            # The first day of the calendar begins before the year 1 in UTC.
            return midnight


def list_midnights(zone: tzinfo, day: int) -> list[int]:
    """Return the times in milliseconds that count as midnight of a day. There are none outside the years 1 to 9999.

    If the clocks skip midnight, the day begins when they jump. If they repeat it, there are two midnights. As in Java,
    a new DATE is stored as the later one.
    """
    try:
        wall_time = _DAY_ZERO + timedelta(days=day)
    except OverflowError:
        return []
    first_offset = zone.utcoffset(wall_time) or timedelta()
    second_offset = zone.utcoffset(wall_time.replace(fold=1)) or timedelta()
    offsets = (first_offset, second_offset) if second_offset < first_offset else (first_offset,)
    return [day * DAY_MS - offset // _MILLISECOND for offset in offsets]


def find_day(zone: tzinfo, time_ms: int) -> int | None:
    """Return the day whose midnight is at `time_ms`, or None for any other time."""
    utc_day = time_ms // DAY_MS
    for day in (utc_day + 1, utc_day):
        if time_ms in list_midnights(zone, day):
            return day
    return None


def holds_dates(declared: PropertyDefinition) -> bool:
    """Return whether a property is a DATE, or a collection of DATEs."""
    return "DATE" in (to_upper_case(declared.type), to_upper_case(declared.linked_type))


def find_local_dates(
    document: Mapping[str, Any], schema: Schema, build: DateBuilder = lambda day, _: day, class_name: str = ""
) -> dict[str, Any]:
    """Return the fields of a decoded document that contain a local midnight in a DATE property, with it replaced.

    A body does not contain its time zone, so decoding alone gives a datetime, which in UTC can be on the day before.
    """
    if schema.time_zone_name == "UTC":
        return {}
    own_class = document.get("@class")
    properties = schema.get_properties(own_class if is_string(own_class) else class_name)
    changed_fields = {}
    for name, value in document.items():
        if isinstance(value, _TYPES_WITH_TIMES):
            new_value = replace_midnights(value, properties.get(name), schema, build)
            if new_value is not value:
                changed_fields[name] = new_value
    return changed_fields


def replace_midnights(value: Any, declared: PropertyDefinition | None, schema: Schema, build: DateBuilder) -> Any:
    """Return a copy of a field's value with its DATEs replaced, or the value itself if it contains none."""
    declared = declared or _UNDECLARED
    if isinstance(value, Document):
        changed_fields = find_local_dates(value, schema, build, declared.linked_class)
        return Document(value | changed_fields) if changed_fields else value
    if isinstance(value, dict | list | set):
        old_items = list(value.values() if isinstance(value, dict) else value)
        items = [
            replace_midnights(item, declared, schema, build) if isinstance(item, _TYPES_WITH_TIMES) else item
            for item in old_items
        ]
        if all(item is old_item for item, old_item in zip(items, old_items, strict=True)):
            return value
        return type(value)(zip(value, items, strict=True)) if isinstance(value, dict) else type(value)(items)
    if isinstance(value, datetime) and holds_dates(declared):
        # OrientDB can also store noon. Such a time stays a datetime, so that writing it back does not change it.
        day = find_day(schema.time_zone, round(value.timestamp() * 1_000))
        if day is not None:
            return build(_DAY_ZERO.date() + timedelta(days=day), schema.time_zone)
    return value
