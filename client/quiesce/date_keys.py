"""The index keys of DATEs in a database whose time zone is not UTC.

As in OrientDB, such a DATE is stored as midnight in the database's zone. Python clients up to 0.7.0 stored midnight in
UTC instead. Those records stay as they are, so one day can have two index keys, which are called *twins*.
"""

import itertools
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta, tzinfo

from quiesce.indexing import IndexPlan, decode_key, encode_value
from quiesce.records.schema import Schema
from quiesce.text import DAY_MS, HOUR_MS

# The state machine must not use the time zone database, because replicas can have different versions of it. An offset
# between -10 and +14 hours identifies the day of a midnight. These are the zones that have been at -10 hours or below,
# each with the day since 1970 on which it moved across the date line, if it did.
_FAR_WEST_ZONES: dict[str, int | None] = {
    **dict.fromkeys((
        "America/Adak", "America/Anchorage", "America/Atka", "America/Nome", "Etc/GMT+10", "Etc/GMT+11", "Etc/GMT+12",
        "HST", "Pacific/Honolulu", "Pacific/Johnston", "Pacific/Midway", "Pacific/Niue", "Pacific/Pago_Pago",
        "Pacific/Rarotonga", "Pacific/Samoa", "Pacific/Tahiti", "US/Alaska", "US/Aleutian", "US/Hawaii", "US/Samoa",
    )),
    "Pacific/Apia": 15_338, "Pacific/Fakaofo": 15_338,
    "Pacific/Enderbury": 9_130, "Pacific/Kanton": 9_130, "Pacific/Kiritimati": 9_130,
}  # fmt: skip
# Kwajalein crossed the date line twice. It was at -12 hours between these days.
_KWAJALEIN_WEST_DAYS = range(-92, 8_633)
_MAX_EAST_OFFSET_HOURS = 14
# OrientDB can also store a DATE as noon. That gives the right day only if the zone is less than 12 hours west of the
# assumed maximum offset, so the regions in the west have a lower maximum.
_MAX_OFFSET_HOURS_BY_REGION = {
    **dict.fromkeys(("Africa", "Arctic", "Atlantic", "Europe"), 6),
    **dict.fromkeys(("America", "Brazil", "Canada", "Chile", "Mexico", "US"), 0),
}
# A key with more DATE fields than this has too many mixed twins to list.
_MAX_MIXED_DATES = 3


def find_utc_midnight(local_midnight_ms: int, zone_name: str) -> int:
    """Return midnight in UTC of the day that starts at the given time in a zone. All replicas get the same result."""
    utc_day = local_midnight_ms // DAY_MS
    if zone_name in _FAR_WEST_ZONES:
        crossing_day = _FAR_WEST_ZONES[zone_name]
        is_far_west = crossing_day is None or utc_day < crossing_day
    else:
        is_far_west = zone_name in ("Kwajalein", "Pacific/Kwajalein") and utc_day in _KWAJALEIN_WEST_DAYS
    if is_far_west:
        return utc_day * DAY_MS
    max_offset_hours = _MAX_OFFSET_HOURS_BY_REGION.get(zone_name.partition("/")[0], _MAX_EAST_OFFSET_HOURS)
    return (local_midnight_ms + max_offset_hours * HOUR_MS) // DAY_MS * DAY_MS


def find_local_midnight(time_ms: int, zone: tzinfo) -> int:
    """Convert midnight in UTC to the start of the same day in a zone. Any other time is returned unchanged."""
    if time_ms % DAY_MS == 0:
        with suppress(OverflowError):
            midnight = datetime(1970, 1, 1, tzinfo=zone) + timedelta(milliseconds=time_ms)
            return (midnight - datetime(1970, 1, 1, tzinfo=UTC)) // timedelta(milliseconds=1)
    return time_ms


def has_twin_keys(index: IndexPlan, schema: Schema) -> bool:
    """Return whether an index can store one day under two keys."""
    return schema.time_zone_name != "UTC" and any(field.key_type == "DATE" for field in index.fields)


def list_utc_twins(index: IndexPlan, key: bytes, schema: Schema) -> list[bytes]:
    """Return the other keys under which a client up to 0.7.0 may have stored the DATEs of an index key."""
    if not has_twin_keys(index, schema):
        return []
    return _list_twins(index, key, lambda time_ms: find_utc_midnight(time_ms, schema.time_zone_name))


def list_all_twins(index: IndexPlan, key: bytes, schema: Schema) -> list[bytes]:
    """Return the other keys for the days of an index key. This uses the time zone database, so it is only for reads."""
    zone = schema.time_zone

    def find_twin(time_ms: int) -> int:
        utc_ms = find_utc_midnight(time_ms, schema.time_zone_name)
        return utc_ms if find_local_midnight(utc_ms, zone) == time_ms else find_local_midnight(time_ms, zone)

    return _list_twins(index, key, find_twin)


def _list_twins(index: IndexPlan, key: bytes, find_twin: Callable[[int], int]) -> list[bytes]:
    """Return the keys that result from replacing one or more DATEs of a key with their twins."""
    # The possible encodings of each field, starting with the given one.
    choices: list[list[bytes]] = []
    rest = key[len(index.prefix) :]
    for field in index.fields:
        (value,), size = decode_key([field], rest)
        choices.append([rest[:size]])
        rest = rest[size:]
        if field.key_type == "DATE" and value is not None and abs(value) < 1 << 62:
            twin = find_twin(value)
            if twin != value:
                choices[-1].append(encode_value(field, twin))
    if sum(len(encodings) > 1 for encodings in choices) > _MAX_MIXED_DATES:
        return [index.prefix + b"".join(encodings[-1] for encodings in choices)]
    return [index.prefix + b"".join(fields) for fields in itertools.product(*choices)][1:]
