"""Schedules under a fake clock, including two-year comparisons with a reference implementation."""

import bisect
import itertools
import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quiesce.errors import InvalidRequest
from quiesce.v1 import policies_pb2
from quiesce_coordinator.scheduling.timetable import (
    CancelRun,
    RaiseAlarm,
    RunRetry,
    Schedule,
    SkipRuns,
    StartRun,
    Timetable,
)
from quiesce_coordinator.scheduling.timing import Cron, FixedInterval
from tests.support.sampling import examples, sample

BERLIN = ZoneInfo("Europe/Berlin")
HOUR = 3_600_000
MINUTE = 60_000


def ms(text: str, zone: ZoneInfo = BERLIN, fold: int = 0) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=zone, fold=fold).timestamp() * 1000)


def local(unix_ms: int, zone: ZoneInfo = BERLIN) -> datetime:
    return datetime.fromtimestamp(unix_ms / 1000, zone)


def test_a_quarter_hourly_run_keeps_its_times_in_the_hour_that_occurs_twice():
    timing = Cron("*/15 * * * *", "Europe/Berlin")
    at = ms("2026-10-25T01:00")
    seen = []
    for _ in range(13):
        at = timing.find_next_ms(at)
        seen.append(at)
    assert {b - a for a, b in itertools.pairwise(seen)} == {15 * MINUTE}


@settings(max_examples=examples(300), deadline=None)
@given(
    st.sampled_from(
        ["30 2 * * *", "*/15 * * * *", "0 0 1 * *", "0 3 * * 0", "30 2 29 2 *", "5 1-4 * * *", "0 */6 * * 1-5"]
    ),
    st.sampled_from(["Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "UTC"]),
    st.integers(ms("2026-01-01", ZoneInfo("UTC")), ms("2028-01-01", ZoneInfo("UTC"))),
)
def test_previous_time_directly_precedes_next_time(expression, zone, at):
    timing = Cron(expression, zone)
    latest = timing.find_previous_ms(at)
    assert latest <= at < timing.find_next_ms(at)
    assert timing.find_next_ms(latest) == timing.find_next_ms(at)
    assert timing.find_next_ms(latest - 1) == latest


def test_an_interval_counts_from_its_anchor():
    timing = FixedInterval(6 * HOUR, anchor_ms=HOUR)
    assert timing.find_next_ms(0) == HOUR
    assert timing.find_next_ms(HOUR) == 7 * HOUR
    assert timing.find_previous_ms(7 * HOUR - 1) == HOUR


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: Cron("30 2 * *"), "not a valid cron expression"),
        (lambda: Cron("61 2 * * *"), "61 2"),
        (lambda: Cron("0 0 30 2 *"), "0 0 30 2"),
        (lambda: Cron("@dayly"), "not a valid cron expression"),
        (lambda: Cron("30 2 * * *", "Berlin"), "Berlin"),
        (lambda: Cron("30 2 * * *", "../etc/passwd"), "passwd"),
        (lambda: FixedInterval(59_000), "minute"),
    ],
)
def test_invalid_schedule_is_rejected(make, named):
    with pytest.raises(InvalidRequest, match=named):
        make()


def list_next_times(schedule: Schedule, after_ms: int, count: int) -> list[int]:
    return [after_ms := schedule.find_next_ms(after_ms) for _ in range(count)]


def test_jitter_offset_is_fixed_per_policy():
    plans = [Schedule(f"policy-{n}", Cron("0 2 * * *"), jitter_ms=30 * MINUTE) for n in range(50)]
    offsets = {plan.offset_ms for plan in plans}
    assert len(offsets) > 45
    assert all(0 <= offset <= 30 * MINUTE for offset in offsets)
    day = ms("2026-05-01T00:00", ZoneInfo("UTC"))
    plan = plans[0]
    assert list_next_times(plan, day, 2) == [day + 2 * HOUR + plan.offset_ms, day + 26 * HOUR + plan.offset_ms]
    assert plan.find_previous_ms(day + 3 * HOUR) == day + 2 * HOUR + plan.offset_ms


HOURLY = Schedule("hourly", FixedInterval(HOUR), retry=RunRetry(attempts=2, first_ms=MINUTE, max_ms=10 * MINUTE))


def test_overlap_modes_skip_wait_and_cancel():
    for overlap, wanted in [
        (policies_pb2.OVERLAP_SKIP, [SkipRuns(2 * HOUR, 2 * HOUR, "the previous run is still in progress")]),
        (policies_pb2.OVERLAP_WAIT, []),
        (policies_pb2.OVERLAP_CANCEL, [CancelRun("the next run is due")]),
    ]:
        plan = Schedule("hourly", FixedInterval(HOUR), overlap=overlap)
        table, decisions = Timetable(0).tick(plan, HOUR)
        assert decisions == [StartRun(HOUR)]
        table, decisions = table.tick(plan, 2 * HOUR)
        assert decisions == wanted
        table, decisions = table.end_run(plan, 2 * HOUR + MINUTE, succeeded=True)
        assert decisions == ([] if overlap == policies_pb2.OVERLAP_SKIP else [StartRun(2 * HOUR)])


def test_only_latest_waiting_run_starts():
    plan = Schedule("hourly", FixedInterval(HOUR), overlap=policies_pb2.OVERLAP_WAIT)
    table, _ = Timetable(0).tick(plan, HOUR)
    table, _ = table.tick(plan, 2 * HOUR)
    table, decisions = table.tick(plan, 3 * HOUR)
    assert [type(decision) for decision in decisions] == [SkipRuns]
    table, decisions = table.end_run(plan, 4 * HOUR - 1, succeeded=True)
    assert decisions == [StartRun(3 * HOUR)]


def test_missed_runs_run_once_or_are_skipped():
    now = 100 * HOUR + 30 * MINUTE
    table, decisions = Timetable(0).tick(HOURLY, now)
    assert [type(one) for one in decisions] == [SkipRuns, StartRun]
    assert decisions[0].first_ms == HOUR
    assert decisions[0].last_ms == 99 * HOUR
    assert decisions[1] == StartRun(100 * HOUR)
    assert table.tick(HOURLY, now) == (table, [])
    table, decisions = Timetable(0).tick(Schedule("hourly", FixedInterval(HOUR), missed=policies_pb2.MISSED_SKIP), now)
    assert [type(one) for one in decisions] == [SkipRuns, SkipRuns]
    assert table.tick(HOURLY, 101 * HOUR)[1] == [StartRun(101 * HOUR)]


def test_slightly_late_run_is_not_missed():
    plan = Schedule("hourly", FixedInterval(HOUR), missed=policies_pb2.MISSED_SKIP)
    assert Timetable(0).tick(plan, HOUR + 4 * MINUTE)[1] == [StartRun(HOUR)]


def test_failed_run_is_retried_with_backoff_then_alarms():
    table, _ = Timetable(0).tick(HOURLY, HOUR)
    table, decisions = table.end_run(HOURLY, HOUR, failed=True)
    assert decisions == []
    assert table.compute_wake_ms(HOURLY) == HOUR + MINUTE
    assert table.tick(HOURLY, HOUR + MINUTE - 1)[1] == []
    table, decisions = table.tick(HOURLY, HOUR + MINUTE)
    assert decisions == [StartRun(HOUR, attempt=1)]
    table, _ = table.end_run(HOURLY, HOUR + 2 * MINUTE, failed=True)
    table, decisions = table.tick(HOURLY, HOUR + 4 * MINUTE)
    assert decisions == [StartRun(HOUR, attempt=2)]
    table, decisions = table.end_run(HOURLY, HOUR + 5 * MINUTE, failed=True)
    assert decisions == [RaiseAlarm(HOUR, failures=3)]
    assert table.compute_wake_ms(HOURLY) == 2 * HOUR
    table, _ = table.tick(HOURLY, 2 * HOUR)
    table, decisions = table.end_run(HOURLY, 2 * HOUR, failed=True)
    assert decisions == [RaiseAlarm(2 * HOUR, failures=4)]
    table, _ = table.tick(HOURLY, 3 * HOUR)
    table, decisions = table.end_run(HOURLY, 3 * HOUR, succeeded=True)
    assert (decisions, table.failures) == ([], 0)


def test_alarm_is_raised_if_runs_are_due_before_retries():
    plan = Schedule(
        "often", FixedInterval(MINUTE), overlap=policies_pb2.OVERLAP_WAIT, retry=RunRetry(attempts=3, first_ms=HOUR)
    )
    table = Timetable(0)
    alarms = 0
    for minute in range(1, 10):
        table, decisions = table.tick(plan, minute * MINUTE)
        assert decisions == [StartRun(minute * MINUTE)]
        table, decisions = table.end_run(plan, minute * MINUTE + 1, failed=True)
        alarms += sum(isinstance(one, RaiseAlarm) for one in decisions)
    assert alarms == 6


def test_a_cancelled_run_is_neither_a_success_nor_tried_again():
    table, _ = Timetable(0, failures=2).tick(HOURLY, HOUR)
    table, decisions = table.end_run(HOURLY, HOUR + 1)
    assert (decisions, table.failures, table.retry_at_ms) == ([], 2, 0)


def test_runs_due_during_pause_are_not_missed():
    table = Timetable(0).pause()
    assert table.tick(HOURLY, 10 * HOUR) == (table, [])
    assert table.compute_wake_ms(HOURLY) is None
    table = table.resume(10 * HOUR + 1)
    assert table.tick(HOURLY, 10 * HOUR + 2)[1] == []
    assert table.tick(HOURLY, 11 * HOUR)[1] == [StartRun(11 * HOUR)]


def test_runs_continue_after_clock_is_set_back():
    table, _ = Timetable(0).tick(HOURLY, 1_000_000 * HOUR)
    table, _ = table.end_run(HOURLY, 1_000_000 * HOUR, succeeded=True)
    table, decisions = table.tick(HOURLY, 10 * HOUR + 1)
    assert decisions == []
    assert table.tick(HOURLY, 11 * HOUR)[1] == [StartRun(11 * HOUR)]


def test_manual_run_starts_at_once_or_after_current_run():
    table, decisions = Timetable(0).start_manual_run(5)
    assert table.manual
    assert decisions == [StartRun(5)]
    table, decisions = table.start_manual_run(6)
    assert decisions == []
    assert table.end_run(HOURLY, 7, succeeded=True)[1] == [StartRun(6)]
    assert table.end_run(HOURLY, 7, succeeded=True)[0].manual


def test_retries_of_a_manual_run_are_manual_and_scheduled_runs_are_not() -> None:
    table = Timetable(0).start_manual_run(5)[0].end_run(HOURLY, 6, failed=True)[0]
    table = table.tick(HOURLY, table.retry_at_ms)[0]
    assert (table.running, table.manual) == (True, True)
    waiting = Schedule("hourly", HOURLY.timing, overlap=policies_pb2.OVERLAP_WAIT)
    table = table.tick(waiting, HOUR)[0].start_manual_run(HOUR + 1)[0].end_run(waiting, HOUR + 2, succeeded=True)[0]
    assert (table.running, table.manual) == (True, False)


@pytest.mark.extended
@settings(max_examples=examples(200), deadline=None)
@given(st.data())
def test_runs_never_overlap_and_every_due_time_is_decided(data):
    overlap = data.draw(st.sampled_from(policies_pb2.Overlap.values()[1:]))
    missed = data.draw(st.sampled_from(policies_pb2.Missed.values()[1:]))
    plan = Schedule("p", FixedInterval(HOUR), overlap=overlap, missed=missed, retry=RunRetry(1, MINUTE))
    table = Timetable(0)
    now = 0
    running = False
    settled = set()
    for _ in range(60):
        if running and data.draw(st.booleans()):
            how = data.draw(st.sampled_from([{"succeeded": True}, {"failed": True}, {}]))
            running = False
            table, decisions = table.end_run(plan, now, **how)
        else:
            now += data.draw(st.integers(1, 5 * HOUR))
            table, decisions = table.tick(plan, now)
        for decision in decisions:
            if isinstance(decision, StartRun):
                assert not running
                running = True
                settled.add(decision.due_ms)
            elif isinstance(decision, SkipRuns):
                settled.update(range(decision.first_ms, decision.last_ms + 1, HOUR))
        assert table.running == running
        expected = set(range(HOUR, now + 1, HOUR)) - {table.waiting_ms}
        assert expected <= settled


DAY = 24 * HOUR
EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - a wall calendar, which is in no zone
FIRST = datetime(2026, 1, 1, tzinfo=UTC)
LAST = datetime(2028, 1, 1, tzinfo=UTC)
# Minutes per quarter hour. Offsets change only on quarter hours, in both UTC and local time.
QUARTER = 15

ZONES = {
    "Europe/Berlin": "an hour, at two and three in the morning",
    "America/New_York": "the other side of the ocean, in other weeks",
    "America/Santiago": "an hour at midnight: a day without its first hour, one with two last ones",
    "Australia/Lord_Howe": "half an hour",
    "Antarctica/Troll": "two hours",
    "Asia/Kolkata": "none, and an offset of half an hour",
    "UTC": "none",
}
CHANGING = [zone for zone, how in ZONES.items() if not how.startswith("none")]
# Every minute and hour that some zone leaves out or repeats; days of both kinds; lists, ranges and steps.
EXPRESSIONS = [
    "30 2 * * *",
    "0 0 * * *",
    "15 0 * * *",
    "45 23 * * 6",
    "0,15,45 1-3 * * 0,6",
    "10 2 * * 0",
    "59 1 29 3,10 *",
    "20 0-23/5 * * *",
    "5 3 1,15 * 0",
    "30 1 1-7 4,9,10,11 *",
    "0 */6 * * *",
    "40 * * * 0",
    "*/20 1-3 * 3,4,9,10,11 *",
]


def unix_ms(at: datetime) -> int:
    return int(at.timestamp() * 1000)


@dataclass(frozen=True)
class Wall:
    """A time zone's wall clock. `shown` maps each local quarter hour to the UTC quarter hours in which it occurs."""

    shown: dict[int, list[int]]
    # Maps each skipped local quarter hour to the first UTC quarter hour after the gap.
    after_gap: dict[int, int]
    # The UTC quarter hours at which the clock jumps forward or back.
    changes: list[int]


@cache
def wall(zone: str) -> Wall:
    tz = ZoneInfo(zone)
    shown = dict[int, list[int]]()
    after_gap = dict[int, int]()
    changes = list[int]()

    @cache
    def compute_offset(quarter: int) -> int:
        offset = datetime.fromtimestamp(quarter * QUARTER * 60, tz).utcoffset() or timedelta()
        quarters, rest = divmod(offset, timedelta(minutes=QUARTER))
        assert not rest
        return quarters

    quarter = int(FIRST.timestamp()) // 60 // QUARTER
    before = None
    while quarter < int(LAST.timestamp()) // 60 // QUARTER:
        # No zone changes twice in 100 quarters.
        first = quarter - quarter % 100
        offset = compute_offset(first)
        on_the_wall = quarter + (offset if offset == compute_offset(first + 100) else compute_offset(quarter))
        shown.setdefault(on_the_wall, []).append(quarter)
        if before is not None and on_the_wall != before + 1:
            changes.append(quarter)
            after_gap.update(dict.fromkeys(range(before + 1, on_the_wall), quarter))
        quarter = quarter + 1
        before = on_the_wall
    return Wall(shown, after_gap, changes)


def members(field: str, minimum: int, maximum: int) -> set[int]:
    found = set[int]()
    for term in field.split(","):
        span, _, step = term.partition("/")
        low, _, high = span.partition("-")
        first, last = (minimum, maximum) if span == "*" else (int(low), int(high or low))
        found.update(range(first, last + 1, int(step or 1)))
    return found


def iterate_cron_matches(expression: str) -> Iterator[int]:
    """Yield the minutes of the wall calendar that match, counted from 1970, a day to each side of the two years."""
    minute, hour, day, month, weekday = expression.split()
    minutes = members(minute, 0, 59)
    hours = members(hour, 0, 23)
    months = members(month, 1, 12)
    days = members(day, 1, 31)
    weekdays = {number % 7 for number in members(weekday, 0, 7)}
    either = not day.startswith("*") and not weekday.startswith("*")
    at = FIRST.replace(tzinfo=None) - timedelta(days=1)
    while at < LAST.replace(tzinfo=None) + timedelta(days=1):
        by_day = at.day in days
        by_weekday = at.isoweekday() % 7 in weekdays
        if at.month in months and ((by_day or by_weekday) if either else (by_day and by_weekday)):
            midnight = (at - EPOCH) // timedelta(minutes=1)
            yield from (midnight + 60 * h + m for h in sorted(hours) for m in sorted(minutes))
        at += timedelta(days=1)


@cache
def compute_reference_times(expression: str, zone: str) -> list[int]:
    """Return when the expression is due within the two years, in Unix milliseconds."""
    clock = wall(zone)
    # As in cron(8), a job with a fixed time (no `*`) runs exactly once even if that time is skipped or repeated.
    at_a_set_time = not any(field.startswith("*") for field in expression.split()[:2])
    due = set[int]()
    for at in iterate_cron_matches(expression):
        quarter, rest = divmod(at, QUARTER)
        shown = clock.shown.get(quarter, [])
        if shown:
            due.update(q * QUARTER + rest for q in (shown[:1] if at_a_set_time else shown))
        elif at_a_set_time and quarter in clock.after_gap:
            due.add(clock.after_gap[quarter] * QUARTER)
    return [minute * MINUTE for minute in sorted(due)]


@pytest.mark.extended
@pytest.mark.parametrize("zone", sample(ZONES, one_in=4))
def test_reference_handles_dst_changes(zone: str) -> None:
    changes = wall(zone).changes
    assert len(changes) == (4 if zone in CHANGING else 0)
    # The reference is only useful if it includes both skipped and repeated times.
    if zone in CHANGING:
        assert any(len(quarters) == 2 for quarters in wall(zone).shown.values())
        assert wall(zone).after_gap


@pytest.mark.parametrize(("expression", "zone"), sample(itertools.product(EXPRESSIONS, ZONES), one_in=8))
@pytest.mark.long
def test_cron_matches_reference_for_two_years(expression: str, zone: str) -> None:
    due = compute_reference_times(expression, zone)
    timing = Cron(expression, zone)
    at = unix_ms(FIRST) - 1
    seen = []
    while (at := timing.find_next_ms(at)) < unix_ms(LAST):
        assert not seen or at > seen[-1]
        seen.append(at)
    assert seen == due, _difference(seen, due, zone)


@pytest.mark.extended
@pytest.mark.parametrize(("expression", "zone"), sample(itertools.product(EXPRESSIONS, CHANGING), one_in=14))
def test_next_and_previous_times_are_correct_around_dst_changes(expression: str, zone: str) -> None:
    due = compute_reference_times(expression, zone)
    timing = Cron(expression, zone)
    for change in wall(zone).changes:
        around = change * QUARTER * MINUTE
        # Test times on and between minute boundaries, with uneven steps to cover different minutes of the hour.
        for at in (*range(around - 3 * HOUR, around + 3 * HOUR, 7 * MINUTE), *range(around - 1, around + HOUR, 61_000)):
            place = bisect.bisect_right(due, at)
            if 0 < place < len(due):
                told = (timing.find_previous_ms(at), timing.find_next_ms(at))
                assert told == (due[place - 1], due[place]), _difference(told, due[place - 1 : place + 1], zone, at)


def _difference(seen: list[int] | tuple[int, ...], due: list[int], zone: str, asked: int | None = None) -> str:
    def text(unix_ms: int) -> str:
        return datetime.fromtimestamp(unix_ms / 1000, ZoneInfo(zone)).isoformat()

    wrong = [f"not due {text(at)}" for at in sorted(set(seen) - set(due))[:4]]
    missing = [f"due {text(at)}" for at in sorted(set(due) - set(seen))[:4]]
    return "; ".join([*([f"asked at {text(asked)}"] if asked is not None else []), *wrong, *missing])


def test_interval_ignores_dst_changes() -> None:
    timing = FixedInterval(6 * HOUR, anchor_ms=unix_ms(FIRST) + 17 * MINUTE)
    at = unix_ms(FIRST)
    seen = []
    while (at := timing.find_next_ms(at)) < unix_ms(LAST):
        seen.append(at)
    assert seen == list(range(unix_ms(FIRST) + 17 * MINUTE, unix_ms(LAST), 6 * HOUR))


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Santiago"])
@pytest.mark.long
def test_jitter_moves_every_run_by_the_same_time(zone: str) -> None:
    due = compute_reference_times("30 2 * * *", zone)
    offsets = set[int]()
    for number in range(20):
        plan = Schedule(f"policy-{number}", Cron("30 2 * * *", zone), jitter_ms=50 * MINUTE)
        moments = list_next_times(plan, unix_ms(FIRST) - DAY, 360)
        moments = moments[bisect.bisect_left(moments, due[0]) :]
        offset = moments[0] - due[0]
        assert 0 <= offset <= 50 * MINUTE
        assert moments == [at + offset for at in due[: len(moments)]]
        assert all(plan.find_previous_ms(at) == at and plan.find_previous_ms(at - 1) < at for at in moments[::30])
        offsets.add(offset)
    assert len(offsets) > 15


# --- coordinator outages and overlapping runs


@dataclass(frozen=True)
class Scenario:
    """What happens in the two years, apart from what is due: times in Unix milliseconds."""

    # Periods in which no coordinator runs: from, until.
    away: tuple[tuple[int, int], ...]
    # How long the run takes that begins at a time.
    takes: Callable[[int], int]
    # How long a run that is cancelled still takes.
    cancel_ms: int = 3 * MINUTE

    def looked_at(self, unix_ms: int) -> int:
        """Return when the coordinator notices an event: immediately, or at the end of an outage."""
        return next((until for start, until in self.away if start <= unix_ms < until), unix_ms)


def make_scenario(zone: str, longest_ms: int, seed: int) -> Scenario:
    rng = random.Random(seed)
    away = []
    for change in wall(zone).changes or [int(FIRST.timestamp()) // 60 // QUARTER + 9_000]:
        at = change * QUARTER * MINUTE
        # One outage spans the DST change or starts exactly at it. Another starts five days later.
        start = at - rng.choice([0, 1, 2 * HOUR])
        away.append((start, at + rng.choice([MINUTE, 2 * HOUR, 5 * HOUR])))
        away.append((at + 5 * DAY, at + 5 * DAY + 36 * HOUR))
    at = unix_ms(FIRST)
    while (at := at + rng.randrange(20 * DAY)) < unix_ms(LAST):
        until = at + rng.randrange(MINUTE, 12 * HOUR)
        if all(until < start or at > end for start, end in away):
            away.append((at, until))
    lengths = [rng.randrange(MINUTE, longest_ms, MINUTE) for _ in range(997)]
    return Scenario(tuple(sorted(away)), lambda begin: lengths[begin // MINUTE % 997])


def simulate_reference(
    due: list[int], life: Scenario, overlap: policies_pb2.Overlap.ValueType, missed: policies_pb2.Missed.ValueType
) -> list[tuple[int, int]]:
    """Return (start time, due time) for each run, based only on the rules in docs/guide/backups.md."""
    runs = list[tuple[int, int]]()
    end = 0
    waiting = 0
    cancelled = False

    def begin(at: int, moment: int) -> None:
        nonlocal end, waiting, cancelled
        runs.append((at, moment))
        end = life.looked_at(at + life.takes(at))
        waiting = 0
        cancelled = False

    for seen, together in itertools.groupby(due, life.looked_at):
        moment = list(together)[-1]
        while waiting and end <= seen:
            begin(end, waiting)
        if missed == policies_pb2.MISSED_SKIP and seen - moment > 5 * MINUTE:
            continue
        if end <= seen:
            begin(seen, moment)
        elif overlap != policies_pb2.OVERLAP_SKIP:
            waiting = moment
            if overlap == policies_pb2.OVERLAP_CANCEL and not cancelled:
                end = min(end, life.looked_at(seen + life.cancel_ms))
                cancelled = True
    if waiting and end < unix_ms(LAST):
        begin(end, waiting)
    return runs


def simulate_scenario(plan: Schedule, life: Scenario) -> tuple[list[tuple[int, int]], set[int]]:
    """Tick a timetable at each wake-up time and after each run. Return its runs and the skipped due times."""
    table = Timetable(unix_ms(FIRST) - 1)
    now = unix_ms(FIRST) - 1
    end = 0
    runs = list[tuple[int, int]]()
    skipped = set[int]()
    while True:
        wake = table.compute_wake_ms(plan)
        assert wake is not None
        now = life.looked_at(max(now + 1, min(wake, end) if end else wake))
        if now >= unix_ms(LAST):
            return runs, skipped
        decisions = []
        if end and now >= end:
            end = 0
            table, decisions = table.end_run(plan, now, succeeded=True)
        table, more = table.tick(plan, now)
        for decision in [*decisions, *more]:
            match decision:
                case StartRun(moment, attempt):
                    assert not end, "two runs at once"
                    assert attempt == 0
                    runs.append((now, moment))
                    end = life.looked_at(now + life.takes(now))
                case CancelRun():
                    end = min(end, life.looked_at(now + life.cancel_ms))
                case SkipRuns(first, last, _):
                    at = first
                    while at <= last:
                        skipped.add(at)
                        at = plan.find_next_ms(at)
                case RaiseAlarm():
                    pytest.fail("nothing has failed")


LIVES = itertools.product(
    [("30 2 * * *", 40 * HOUR), ("20 0-23/12 * * *", 30 * HOUR)],
    ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe"],
)
LIVES_TRIED = sample(LIVES, one_in=6)


@pytest.mark.parametrize("missed", policies_pb2.Missed.values()[1:])
@pytest.mark.parametrize("overlap", policies_pb2.Overlap.values()[1:])
@pytest.mark.long
def test_two_years_with_an_absent_coordinator_and_runs_that_take_too_long(
    overlap: policies_pb2.Overlap.ValueType, missed: policies_pb2.Missed.ValueType
) -> None:
    for number, ((expression, longest_ms), zone) in enumerate(LIVES_TRIED):
        due = compute_reference_times(expression, zone)
        life = make_scenario(zone, longest_ms, seed=number)
        runs, skipped = simulate_scenario(Schedule("p", Cron(expression, zone), overlap=overlap, missed=missed), life)
        assert runs == simulate_reference(due, life, overlap, missed)
        # Every due time is run or reported as skipped, except for those still undecided at the end.
        left = set(due) - skipped - {moment for _, moment in runs}
        assert left <= set(due[-40:])
        assert len(runs) > len(due) / 8


@pytest.mark.extended
def test_two_years_of_failures_are_retried_as_configured_and_raise_alarms() -> None:
    zone = "Europe/Berlin"
    rng = random.Random(7)
    due = compute_reference_times("30 2 * * *", zone)
    # How many attempts of each night fail; four are made.
    failing = {moment: rng.choice([0, 0, 0, 1, 3, 4]) for moment in due}
    plan = Schedule("p", Cron("30 2 * * *", zone), retry=RunRetry(attempts=3, first_ms=10 * MINUTE, max_ms=HOUR))
    table = Timetable(unix_ms(FIRST) - 1)
    attempts = list[tuple[int, int]]()
    alarms = list[int]()
    failures = 0
    while (now := table.compute_wake_ms(plan)) is not None and now < unix_ms(LAST):
        table, decisions = table.tick(plan, now)
        [start] = decisions
        assert isinstance(start, StartRun)
        attempts.append((start.due_ms, start.attempt))
        failed = start.attempt < failing[start.due_ms]
        table, decisions = table.end_run(plan, now + MINUTE, succeeded=not failed, failed=failed)
        alarms += [one.due_ms for one in decisions if isinstance(one, RaiseAlarm)]
    expected = list[tuple[int, int]]()
    expected_alarms = list[int]()
    for moment in due:
        # After a night on which all attempts failed, another failure raises the alarm without any retries.
        for attempt in range(4):
            expected.append((moment, attempt))
            if attempt >= failing[moment]:
                failures = 0
                break
            failures += 1
            if failures > 3:
                expected_alarms.append(moment)
                break
    assert attempts == expected
    assert alarms == expected_alarms
    assert len(alarms) > 50
