"""The stored forms of a DATE in a database whose time zone is not UTC, and their index keys.

Such a DATE is stored as midnight in the database's zone. Python clients up to 0.7.0 stored midnight in UTC instead, and
gRPC clients still may. Those records stay as they are, so one day can have several keys, which are called *twins*.

The state machine must not use the time zone database, because replicas can have different versions of it. The leader
therefore puts the zone's offsets, `ZoneOffsets`, into the log entry of each write and schema change.
"""

import bisect
import itertools
import zlib
from collections.abc import Callable
from datetime import datetime, timedelta, tzinfo
from functools import partial

import msgspec

from quiesce.caching import cache_once
from quiesce.errors import InvalidRequest
from quiesce.indexing import IndexPlan, decode_key, encode_value
from quiesce.records.dates import find_day, list_midnights
from quiesce.records.schema import Schema, load_time_zone
from quiesce.text import DAY_MS

_DAY_S = DAY_MS // 1_000
# No zone changes its offset before 1840. From 2100 on, its rules repeat with the calendar, every 400 years.
_FIRST_S = -47_500 * _DAY_S
_CYCLE_START_S = 47_500 * _DAY_S
_CYCLE_S = 146_097 * _DAY_S
# No zone returns to an offset within six days, or within four weeks under its final rules.
_SAMPLED_TIMES_S = (
    range(_FIRST_S, _CYCLE_START_S, 6 * _DAY_S),
    range(_CYCLE_START_S, _CYCLE_START_S + _CYCLE_S + 30 * _DAY_S, 28 * _DAY_S),
)
# Midnight in UTC, and two local midnights if the clocks repeat it.
_MAX_DAY_FORMS = 3
# This covers all twins of a key with six DATE fields.
_MAX_TWINS = 1_024


class ZoneOffsets:
    """The offsets from UTC that a time zone has at all times.

    Attributes:
        packed: compressed JSON, with a pair for each period: the seconds since the previous period began, or since
            1970, and the offset in seconds. Most zones need a few hundred bytes.
    """

    def __init__(self, packed: bytes) -> None:
        self.packed = packed
        periods = msgspec.json.decode(zlib.decompress(packed), type=list[tuple[int, int]])
        self._offsets_s = [offset_s for _, offset_s in periods]
        _, *changes_s = itertools.accumulate(distance_s for distance_s, _ in periods)
        changes = list(zip(changes_s, itertools.pairwise(self._offsets_s), strict=True))
        # The clocks skip or repeat the local times between the start and the end of a change.
        self._change_starts_s = [time_s + min(offsets_s) for time_s, offsets_s in changes]
        self._change_ends_s = [time_s + max(offsets_s) for time_s, offsets_s in changes]

    def list_instants(self, local_ms: int) -> list[int]:
        """Return the times that a local time means, as `list_midnights` does. It is given as if it were in UTC."""
        local_s = local_ms // 1_000
        listed_s = min(local_s, _CYCLE_START_S + (local_s - _CYCLE_START_S) % _CYCLE_S)
        first_ms = local_ms - 1_000 * self._offsets_s[bisect.bisect_right(self._change_ends_s, listed_s)]
        second_ms = local_ms - 1_000 * self._offsets_s[bisect.bisect_right(self._change_starts_s, listed_s)]
        return [first_ms, second_ms] if first_ms < second_ms else [first_ms]

    def find_utc_midnight(self, time_ms: int) -> int:
        """Return midnight in UTC of the day of a stored DATE, which may have a time of day."""
        if time_ms % DAY_MS == 0:
            return time_ms
        day = time_ms // DAY_MS + 1
        while time_ms < self.list_instants(day * DAY_MS)[0]:
            day -= 1
        return day * DAY_MS

    def list_forms(self, time_ms: int) -> list[int]:
        """Return all times that store the same DATE as `time_ms`. A time other than midnight has only itself."""
        utc_ms = self.find_utc_midnight(time_ms)
        forms = list(dict.fromkeys([utc_ms, *self.list_instants(utc_ms)]))
        return forms if time_ms in forms else [time_ms]


@cache_once(64)
def unpack_zone_offsets(packed: bytes | None) -> ZoneOffsets | None:
    """Return the offsets whose `packed` form a command or the store contains, if it contains any."""
    return ZoneOffsets(packed) if packed else None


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

    def find_offset_s(time_s: int) -> int:
        return int((datetime.fromtimestamp(time_s, zone).utcoffset() or timedelta()).total_seconds())

    start_s = _FIRST_S
    periods = [(start_s, find_offset_s(start_s))]

    def has_changed(time_s: int) -> bool:
        return find_offset_s(time_s) != periods[-1][1]

    for previous_s, sampled_s in itertools.pairwise(itertools.chain(*_SAMPLED_TIMES_S)):
        while has_changed(sampled_s):
            times_s = range(max(start_s, previous_s), sampled_s + 1)
            change_s = times_s[bisect.bisect_left(times_s, True, key=has_changed)]
            periods.append((change_s - start_s, find_offset_s(change_s)))
            start_s = change_s
    return ZoneOffsets(zlib.compress(msgspec.json.encode(periods), 9))


def has_twin_keys(index: IndexPlan, schema: Schema) -> bool:
    """Return whether an index can store one day under several keys."""
    return schema.time_zone_name != "UTC" and any(field.key_type == "DATE" for field in index.fields)


def count_key_forms(index: IndexPlan, schema: Schema) -> int:
    """Return how many keys may stand for one key of a unique index, at most. This bounds the cost of comparing them."""
    if not index.unique or index.replaces_duplicates or not has_twin_keys(index, schema):
        return 1
    forms: int = _MAX_DAY_FORMS ** sum(field.key_type == "DATE" for field in index.fields)
    return min(forms, _MAX_TWINS)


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
