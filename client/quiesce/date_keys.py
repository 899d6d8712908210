"""The stored forms of a DATE in a database whose time zone is not UTC, and their index keys.

Such a DATE is stored as midnight in the database's zone. Python clients up to 0.7.0 stored midnight in UTC instead, and
gRPC clients still may. Those records stay as they are, so one day can have several keys, which are called *twins*.

The state machine must not use the time zone database, because replicas can have different versions of it. The leader
therefore puts a summary of the zone, `ZoneOffsets`, into the log entry of each write.
"""

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, timedelta, tzinfo
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

from quiesce.caching import cache_once
from quiesce.errors import InvalidRequest
from quiesce.indexing import IndexPlan, decode_key, encode_value
from quiesce.records.dates import find_day, list_midnights
from quiesce.records.schema import Schema, load_time_zone
from quiesce.text import DAY_MS

# No zone changes its offset before 1840, and the same rules repeat each year after 2100. None returns within two weeks.
_SAMPLED_DAYS = range(-47_500, 47_500, 14)
_OPEN_END_DAY = 10_000_000
# The end of the year 9999. A bound with microseconds can be rounded beyond it.
_LAST_MS = 253_402_300_799_999
# This covers all twins of a key with five DATE fields.
_MAX_TWINS = 1_024


class OffsetPeriod(NamedTuple):
    """An offset from UTC, and the first and last day on which a zone has it at midnight."""

    offset_ms: int
    first_day: int
    last_day: int


class ZoneOffsets(NamedTuple):
    """The offsets of a time zone. They do not say when summer time begins, so midnight at either offset counts."""

    periods: Sequence[OffsetPeriod]
    # The offsets at selected local times, which are given in milliseconds as if they were in UTC.
    exact_offsets: Mapping[int, int] = MappingProxyType({})

    def list_instants(self, local_ms: int) -> list[int]:
        """Return the times that a local time can mean. There is only one if its exact offset is known."""
        if local_ms in self.exact_offsets:
            return [local_ms - self.exact_offsets[local_ms]]
        day = local_ms // DAY_MS
        instants = [local_ms - offset_ms for offset_ms, first, last in self.periods if first <= day <= last]
        return instants or [local_ms]

    def find_utc_midnight(self, time_ms: int) -> int:
        """Return midnight in UTC of the day of a stored DATE, which may have a time of day."""
        if time_ms % DAY_MS == 0:
            return time_ms
        days = [
            day
            for offset_ms, first_day, last_day in self.periods
            if first_day <= (day := (time_ms + offset_ms) // DAY_MS) <= last_day
        ]
        return max(days, default=time_ms // DAY_MS) * DAY_MS

    def list_forms(self, time_ms: int) -> list[int]:
        """Return all times that store the same DATE as `time_ms`. A time other than midnight has only itself."""
        utc_ms = self.find_utc_midnight(time_ms)
        day = utc_ms // DAY_MS
        midnights = [utc_ms - offset_ms for offset_ms, first, last in self.periods if first <= day <= last]
        forms = list(dict.fromkeys([utc_ms, *midnights]))
        return forms if time_ms in forms else [time_ms]


@cache_once(64)
def measure_zone_offsets(zone_name: str) -> ZoneOffsets | None:
    """Read the offsets of a zone from this machine's time zone database. Return None for UTC, or an unknown zone."""
    if zone_name == "UTC":
        return None
    try:
        zone = load_time_zone(zone_name)
    except InvalidRequest:
        # SQL and the Python client report the zone. It must not block the writes of other clients.
        return None

    def list_offsets(day: int) -> list[int]:
        return [day * DAY_MS - midnight_ms for midnight_ms in list_midnights(zone, day)]

    days_by_offset = {offset_ms: [-_OPEN_END_DAY] for offset_ms in list_offsets(_SAMPLED_DAYS[0])}
    samples = [(day, list_offsets(day)) for day in _SAMPLED_DAYS]
    for (day, offsets), (next_day, next_offsets) in itertools.pairwise(samples):
        if offsets != next_offsets:
            for changing_day in range(day, next_day + 1):
                for offset_ms in list_offsets(changing_day):
                    days_by_offset.setdefault(offset_ms, []).append(changing_day)
    for day, offsets in samples:
        if day > _SAMPLED_DAYS[-1] - 365:
            for offset_ms in offsets:
                days_by_offset[offset_ms].append(_OPEN_END_DAY)
    return ZoneOffsets([OffsetPeriod(offset_ms, days[0], days[-1]) for offset_ms, days in days_by_offset.items()])


def measure_exact_offsets(zone: tzinfo, local_times_ms: Iterable[int]) -> dict[int, int]:
    """Return the offset at each local time. As in SQL, a skipped or repeated time means the later instant."""
    offsets = {}
    for local_ms in local_times_ms:
        local_time = datetime(1970, 1, 1) + timedelta(milliseconds=min(local_ms, _LAST_MS))  # noqa: DTZ001  local
        offset = min(zone.utcoffset(local_time.replace(fold=fold)) or timedelta() for fold in (0, 1))
        offsets[local_ms] = offset // timedelta(milliseconds=1)
    return offsets


def has_twin_keys(index: IndexPlan, schema: Schema) -> bool:
    """Return whether an index can store one day under several keys."""
    return schema.time_zone_name != "UTC" and any(field.key_type == "DATE" for field in index.fields)


def list_exact_twins(index: IndexPlan, key: bytes, schema: Schema) -> list[bytes]:
    """Return the twins of a key according to the time zone database. This is only for reads."""
    if not has_twin_keys(index, schema):
        return []
    return list_twins(index, key, partial(_list_exact_forms, schema.time_zone))


def _list_exact_forms(zone: tzinfo, time_ms: int) -> list[int]:
    day = time_ms // DAY_MS if time_ms % DAY_MS == 0 else find_day(zone, time_ms)
    return [time_ms] if day is None else list(dict.fromkeys([day * DAY_MS, *list_midnights(zone, day)]))


def list_twins(index: IndexPlan, key: bytes, list_forms: Callable[[int], list[int]]) -> list[bytes]:
    """Return the keys that result from replacing one or more DATEs of a key with another of their forms."""
    # The possible encodings of each field.
    choices: list[list[bytes]] = []
    rest = key[len(index.prefix) :]
    for field in index.fields:
        (value,), size = decode_key([field], rest)
        if field.key_type == "DATE" and value is not None:
            choices.append([encode_value(field, form) for form in list_forms(value)])
        else:
            choices.append([rest[:size]])
        rest = rest[size:]
    keys = (index.prefix + b"".join(fields) for fields in itertools.islice(itertools.product(*choices), _MAX_TWINS))
    return [twin for twin in keys if twin != key]
