"""Measures how often a schedule runs, so that two schedules can be compared.

The result depends neither on the current date nor on the time zone. Equivalent schedules, such as `@daily` and an
interval of one day, therefore have exactly the same cadence.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from itertools import pairwise, takewhile
from typing import NamedTuple

from cronsim import CronSim

from quiesce.caching import cache_once
from quiesce.text import DAY_MS, MINUTE_MS
from quiesce.v1.policies_pb2 import Schedule
from quiesce_coordinator.scheduling.retention import PERIOD_RULES
from quiesce_coordinator.scheduling.timing import Cron

# Dates and weekdays repeat every 28 years. This cycle starts on a Monday, so it consists of whole weeks.
_CYCLE_START = datetime(2024, 1, 1, tzinfo=UTC)
_CYCLE_END = datetime(2052, 1, 1, tzinfo=UTC)
_CYCLE = _CYCLE_END - _CYCLE_START
_CYCLE_MS = _CYCLE.days * DAY_MS


class Cadence(NamedTuple):
    """The times between the runs of a schedule."""

    # The mean time from one run to the next.
    interval_ms: float
    longest_gap_ms: int
    # By the name of a period rule: the mean time from one period that has a run to the next. A rule counts only these
    # periods, so 24 hourly snapshots of a nightly policy last 24 days.
    period_spacings_ms: Mapping[str, float]


class _RunDays(NamedTuple):
    """The days of one calendar cycle on which a cron expression has runs."""

    day_count: int
    longest_gap_days: int
    # By the name of a period rule: how many of its periods contain the start of such a day.
    period_counts: Mapping[str, int]


def measure_cadence(schedule: Schedule) -> Cadence:
    """Return the cadence of a normalized schedule."""
    if schedule.cron:
        return _measure_cron(Cron(schedule.cron).fields)
    period_lengths_ms = _measure_cron("0 * * * *").period_spacings_ms
    spacings_ms = {name: max(length_ms, schedule.every_ms) for name, length_ms in period_lengths_ms.items()}
    return Cadence(schedule.every_ms, schedule.every_ms, spacings_ms)


def _measure_cron(expression: str) -> Cadence:
    # Days and times are measured separately, because a cycle can have 15 million runs.
    parsed = CronSim(expression, _CYCLE_START)
    times_ms = sorted((60 * hour + minute) * MINUTE_MS for hour in parsed.hours for minute in parsed.minutes)
    days = _measure_run_days(" ".join(expression.split()[2:]))

    gaps_ms = [later - earlier for earlier, later in pairwise(times_ms)]
    gaps_ms.append(days.longest_gap_days * DAY_MS - times_ms[-1] + times_ms[0])
    period_counts = {**days.period_counts, "hourly": days.day_count * len(parsed.hours)}
    spacings_ms = {name: _CYCLE_MS / count for name, count in period_counts.items()}
    return Cadence(_CYCLE_MS / (days.day_count * len(times_ms)), max(gaps_ms), spacings_ms)


@cache_once(1_024)
def _measure_run_days(day_fields: str) -> _RunDays:
    """Measure the last three fields of a cron expression."""
    all_days = CronSim(f"0 0 {day_fields}", _CYCLE_START - timedelta(seconds=1))
    days = list(takewhile(lambda day: day < _CYCLE_END, all_days))
    gaps = (later - earlier for earlier, later in pairwise([*days, days[0] + _CYCLE]))
    period_counts = {rule.name: len(set(map(rule.get_period, days))) for rule in PERIOD_RULES}
    return _RunDays(len(days), max(gaps).days, period_counts)
