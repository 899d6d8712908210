"""The times that Quiesce prints and that people type, and the strings that are names instead."""

import time
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from quiesce import text as formats
from quiesce import time_parser
from quiesce.errors import InvalidRequest
from quiesce.records.recovery_target import looks_like_target, parse_target, to_period_fields
from quiesce.time_parser import parse_time_ms
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_core.base.paths import parse_repository_address
from quiesce_core.snapshot.manifest import build_snapshot_id

# A Sunday.
NOW_MS = int(datetime(2027, 1, 10, 7, 30, tzinfo=UTC).timestamp() * 1000)


@pytest.fixture(autouse=True, scope="module")
def sunday_in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time_parser, "clock_ms", lambda: NOW_MS)
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


def to_ms(utc_time):
    return round(datetime.fromisoformat(f"{utc_time}Z").timestamp() * 1000)


FORMS = {
    "2027-01-08 08:15": [
        "2027-01-08 9:15", "2027-1-8 09:15", "2027/01/08, 9:15 am", "2027.01.08 at 09.15", "8 January 2027 9:15",
        "Friday, January 8th, 2027 at 9:15 a.m.", "8 Jan 09:15", "Fri, 8 Jan 09:15", "2027-01-08T13:45+05:30",
        "2027-01-08 9:15 UTC+1", "2027-01-08 3:15 America/New_York", "2027-01-08 3:15 EST", "2027-01-08 08:15Z",
        "2027-01-08 3:15 -05:00", "2027-01-08 05:15-03:00",
        " 2027\u201101\u201108\u00a0 9:15\u202fAM\u200b\n",
    ],
    "2027-01-08 09:15": [
        "2027-01-08_10-15", "2027-01-08 10-15", "2027-01-08T10-15", "2027-01-08-10-15", "2027-01-08_1015",
        "20270108-1015", "2027-01-08_04-15 -0500", "2027-01-08_10:15", "2027-01-08_11-15+0200",
        "2027-01-08_04-15UTC-5", "20270108T041500-0500", "2027-01-08T04:15-0500", "8 Jan 10.15", "8-Jan-2027-10-15",
    ],
    "2027-01-08 09:05": ["2027-01-08_10-05", "2027-01-08_10-05-00"],
    "2027-01-08 21:15:05": [
        # `date`, and its options -u, -R and -Iseconds, in the locales C and en_US.
        "Fri Jan  8 22:15:05 CET 2027", "Fri Jan  8 10:15:05 PM CET 2027", "Fri 08 Jan 2027 10:15:05 PM CET",
        "Fri Jan  8 21:15:05 UTC 2027", "Fri, 08 Jan 2027 22:15:05 +0100", "2027-01-08T22:15:05+01:00",
        "Fri Jan  8 18:15:05 -03 2027", "Sat Jan  9 06:15:05 JST 2027", "Sat Jan  9 07:15:05 ChST 2027",
        "2027-01-08 10:15:05-11",
        # git, Go, syslog, Apache, and file names.
        "Fri Jan 8 22:15:05 2027 +0100", "2027-01-08 22:15:05 +0100 CET", "Jan  8 22:15:05",
        "08/Jan/2027:22:15:05 +0100", "2027-01-08_22-15-05", "20270108T211505Z", "@1799442905",
    ],
    "2027-01-08 21:15:05.123": ["2027-01-08T22:15:05,123456789+01:00", "20270108T211505.123Z", "@1799442905.123"],
    "2027-01-08 15:00": ["2027-01-08T10-05:00", "2027-01-08 4pm", "2027-01-08T16", "8 Jan at 16", "8 Jan 04 pm"],
    "2027-01-07 23:00": ["2027-01-08", "2027-01-08 12:00 AM", "Jan 8, 2027", "2027-01-08 CET"],
    "2026-12-31 22:00": ["31 Dec 23:00"],
    "2027-01-09 13:00": ["yesterday 14:00", "Yesterday at 2 PM", "14:00 yesterday", "yesterday 14:00 (18 h ago)"],
    "2027-01-10 06:15": ["7:15", "today 07:15", "07:15:00.000+01", "22:15 America/Los_Angeles", "20:15 HST"],
    "2026-10-25 00:30": ["Sun Oct 25 02:30:00 CEST 2026", "2026-10-25 02:30+02"],
    "2026-10-25 01:30": ["Sun Oct 25 02:30:00 CET 2026"],
    "2027-01-10 07:30": ["now", "0 s ago"],
    "2027-01-10 07:25": ["5 mins ago", "5m ago", "5 min  ago", "300 Seconds Ago"],
    "2027-01-10 06:00": ["1h30m ago", "1.5 hours ago", "an hour and 30 minutes ago", "1 hr, 30 min ago"],
    "2026-12-10 07:30": ["1 month ago", "a month ago"],
    "2026-07-09 06:30": ["6 months 1 day ago"],
    "2026-01-10 07:30": ["1 year ago"],
    "2027-01-10 09:30": ["in 2 h"],
}  # fmt: skip


@pytest.mark.parametrize(("expected", "texts"), FORMS.items(), ids=FORMS)
def test_forms_of_one_time(expected, texts):
    times = {text: parse_target(text).time_ms or parse_target(text).fallback_time_ms for text in texts}
    assert times == dict.fromkeys(texts, to_ms(expected))


REFUSALS = {
    "order the day and the month": ["09.01.2027", "01/09/2027 10:15", "9.1.27", "25.01.2027 10:15"],
    "February 2027 has 28 days": ["2027-02-31", "2027-02-29 10:15", "31 February 2027"],
    "February 2026 has 28 days": ["31 February"],
    "no month 13": ["2027-13-01 10:15"],
    "2027-01-08 is a Friday": ["Mon Jan  8 10:15:30 CET 2027"],
    "`IST` can mean": ["Fri Jan  8 10:15:30 IST 2027"],
    "`CST` can mean -06:00 or": ["2027-01-08 10:15 CST"],
    r"`CET` can mean \+01:00 or \+02:00": ["2026-07-01 10:15 CET"],
    "no time zone is called": ["Fri Jan  8 10:15:30 CEST 2027", "10:15 Europe", "10:15 Europe/Atlantis"],
    "does not have this UTC offset": ["10:15+01:00 UTC", "10:15+02:00 CET"],
    "no time zone has the UTC offset": ["2027-01-08 16:15-15"],
    "can be a range": ["2027-01-08 9:00-10:00", "2027-01-08 10:15-11", "yesterday 9-10", "today at 10-12", "9:00-9:30"],
    "not the English name": ["Fr 8. Jan 10:15:30 CET 2027", "Пт 08 янв 2027 10:15:30", "2027年 1月 8日 10:15:30 JST"],
    "skipped that time": ["2026-03-29 02:30", "2026-03-08 02:30 America/New_York"],
    r"repeated that time. Add a UTC offset: \+02:00 or \+01:00": ["2026-10-25 02:30", "2026-10-25_02-30"],
    "minutes or a UTC offset": ["2027-01-08T10-05"],
    "can be a year or an hour": [
        "18-Dec-23", "08-Jan-21", "8 Jan 22", "Dec 18, 20", "18 Dec, 23", "18/Dec/23", "8 Jan 22 UTC", "Fri 8 Jan 21",
        "18-Dec-23 10:15", "18-Dec-23-10-15", "18-Dec-23:10:15", "18-Dec-23 2015", "8 Jan 22-10-15", "18-Dec_23",
        "8 Jan 22 4pm", "Dec 18 99",
    ],
    "can be a UTC offset or a part of a name": [
        "2027-01-08_10-15-30-1130", "2027-01-08_10-15-30-0123", "2027-01-08-1015-0001", "2027-01-08_04-15-0500",
        "2027-01-08_10-15-30-01", "2027-01-08 10.15-0100", "2027-01-08_10:15:30-01", "20270108_101530-0100",
        "2027-01-08T10-15-30-0100", "20270108T101530-0001", "2027-01-08_10-15-30.5-0100", "2027-01-08T10-1130",
    ],
    "minutes or months": ["3M ago"],
    "AM and PM": ["13:00 PM", "0:15 am"],
    "between 00:00:00 and 23:59:59": ["25:00", "2027-01-08 10:60"],
    "between the years": ["1969-12-31 10:00", "100 years ago", "99999999999999 weeks ago", "@0"],
    "is not a time": ["", "@1700000000000", "5 ago", "1.5 months ago", "2h", "2027-01-08+01:00", "10:15 or so"],
}  # fmt: skip


@pytest.mark.parametrize(("reason", "texts"), REFUSALS.items(), ids=REFUSALS)
def test_ambiguous_and_impossible_times_are_refused_with_the_reason(reason, texts):
    for text in texts:
        with pytest.raises(ValueError, match=reason):
            parse_time_ms(text)
        if text and not looks_like_target(text):
            assert parse_target(text) == RecoveryTarget(name=text)
            assert to_period_fields(text, None) == {"since_name": text}
        else:
            with pytest.raises(InvalidRequest, match=reason):
                parse_target(text)


def test_abbreviation_of_the_users_own_zone_is_not_ambiguous():
    text = "Fri Jan  8 10:15:30 CST 2027"
    assert parse_time_ms(text, ZoneInfo("America/Chicago")) == to_ms("2027-01-08 16:15:30")
    assert parse_time_ms(text, ZoneInfo("Asia/Shanghai")) == to_ms("2027-01-08 02:15:30")


def test_month_before_a_longer_one_ends_on_its_last_day(monkeypatch):
    monkeypatch.setattr(time_parser, "clock_ms", lambda: to_ms("2027-03-31 12:00"))
    assert parse_time_ms("1 month ago", UTC) == to_ms("2027-02-28 12:00")


@given(st.integers(10**9, 4 * 10**12), st.none() | st.sampled_from(["UTC", "Asia/Kathmandu", "America/St_Johns"]))
def test_every_printed_time_is_parsed_back(unix_ms, zone_name):
    zone = zone_name and ZoneInfo(zone_name)
    for text in (formats.format_exact_time(unix_ms, zone), formats.format_rfc3339(unix_ms)):
        assert parse_target(text).time_ms == unix_ms
    snapshot_id = build_snapshot_id(unix_ms, 0x123456)
    for text in (formats.format_time(unix_ms, zone), snapshot_id.partition("-")[0]):
        assert parse_target(text).time_ms == unix_ms // 1000 * 1000
    # The snapshot itself is newer than the second in its id.
    assert to_period_fields(snapshot_id, None) == {"since_name": snapshot_id}


def test_printed_times_of_day_and_ages_are_parsed_back():
    assert parse_time_ms(formats.format_time_of_day(NOW_MS - 1)) == NOW_MS - 1
    for age_ms in (0, 5_000, formats.MINUTE_MS, 3 * formats.HOUR_MS, 400 * formats.DAY_MS):
        assert parse_time_ms(formats.format_age(age_ms)) == NOW_MS - age_ms


@pytest.mark.parametrize(
    "name",
    ["yesterday", "may", "today-fix", "2027-01-08-release", "2027-01-08-2", "2027-01-08-4711", "08-01-2027", "10-15",
     "2027-01-08_10-15-30-01", "2027-01-08 backup", "in progress", "v1.4.2"],
)  # fmt: skip
def test_name_is_not_taken_for_a_time(name):
    assert parse_target(name) == RecoveryTarget(name=name)


@pytest.mark.parametrize("text", ["2027-01-08_10-15-30", "Fri Jan  8 10:15:30 CET 2027"])
def test_time_that_was_a_valid_name_in_0_7_0_still_is_one(text):
    time_ms = to_ms("2027-01-08 09:15:30")
    assert not looks_like_target(text)
    # A coordinator of 0.7.0 does not know the fallback, so it must see the name.
    assert parse_target(text) == RecoveryTarget(name=text, fallback_time_ms=time_ms)
    assert to_period_fields(text, "2h") == {
        "since_name": text,
        "since_fallback_ms": time_ms,
        "until_ms": NOW_MS - 2 * formats.HOUR_MS,
    }


def test_only_times_that_count_from_now_are_relative():
    assert [parse_target(text).relative for text in ("now", "1 month ago", "yesterday 14:00")] == [True, True, False]


def test_bare_number_is_a_log_position():
    assert parse_target("1700000000").position.index == 1_700_000_000


def test_bucket_time_has_the_same_forms():
    assert parse_repository_address("s3://bucket?bucket-time=2027-01-08_10-15").bucket_time == "2027-01-08T09:15:00Z"


_PIECES = ["2027-01-08", "9999", "10", "31", "0", ":", ":15", "-", "+", ".", " ", "T", "Z", "Jan", "Fri", "PM", "CST",
           "ago", "in", "month", "today", "/", "@", "\0", "٣"]  # fmt: skip


@given(st.lists(st.sampled_from(_PIECES), max_size=9).map("".join))
@example("@0")
@example("9999-01-08")
def test_any_string_is_a_time_or_a_value_error(text):
    try:
        assert parse_time_ms(text) > 0
    except ValueError as error:
        assert str(error).startswith(f"`{text}` ")  # noqa: PT017
