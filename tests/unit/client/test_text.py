"""quiesce.text: amounts and times as people write and read them."""

import time
from collections.abc import Iterator
from datetime import UTC
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quiesce.text import (
    DAY_MS,
    format_age,
    format_amount,
    format_duration,
    format_exact_duration,
    format_rfc3339,
    format_size,
    format_time,
    format_time_of_day,
    parse_duration_ms,
    parse_size_bytes,
)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("500ms", 500),
        ("30s", 30_000),
        ("10m", 600_000),
        ("1h30m", 5_400_000),
        ("1.5s", 1_500),
        (" 3 s ", 3_000),
        ("1w", 7 * DAY_MS),
        ("3 min 20 s", 200_000),
    ],
)
def test_durations(text: str, value: int) -> None:
    assert parse_duration_ms(text) == value


@pytest.mark.parametrize("text", ["", "10", "10x", "m", "-5s", "5sm", "1h 30", "nan", "1e3s", "٣s"])
def test_a_text_that_is_not_a_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="not a duration"):
        parse_duration_ms(text)


def test_a_duration_outside_its_limits_is_refused() -> None:
    assert [parse_duration_ms(text, 1, 60_000) for text in ("1ms", "60s")] == [1, 60_000]
    for text in ("0ms", "61s"):
        with pytest.raises(ValueError, match="not between 1 ms and 1 min"):
            parse_duration_ms(text, 1, 60_000)
    with pytest.raises(ValueError, match="not between"):
        parse_duration_ms("9" * 400 + "d")


@given(st.integers(0, 400 * DAY_MS))
def test_exact_duration_round_trips(value_ms: int) -> None:
    assert parse_duration_ms(format_exact_duration(value_ms)) == value_ms


def test_sizes() -> None:
    texts = ("800", "50M", "64MiB", "1.5k", "2 GB")
    assert [parse_size_bytes(text) for text in texts] == [800, 50_000_000, 64 << 20, 1500, 2_000_000_000]
    for text in ("5X", "", "-1", "9" * 400):
        with pytest.raises(ValueError, match=r"not a size|must be less than 8 EiB"):
            parse_size_bytes(text)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (0.00042, "0.42 ms"),
        (0.0051, "5.1 ms"),
        (0.9996, "1 s"),
        (1.64, "1.64 s"),
        (59.97, "1 min"),
        (200, "3 min 20 s"),
        (7_513, "2 h 5 min"),
        (190_000, "2 d 4 h"),
    ],
)
def test_a_measured_duration_has_about_three_digits(seconds: float, text: str) -> None:
    assert format_duration(seconds) == text


def test_amounts() -> None:
    assert [format_amount(79_505), format_amount(79_505, "records"), format_amount(1536, "bytes")] == [
        "79,505",
        "79,505 records",
        "1.5 KiB",
    ]
    units = ("records", "index entries", "classes", "indexes", "databases")
    assert [format_amount(1, unit) for unit in units] == [
        "1 record",
        "1 index entry",
        "1 class",
        "1 index",
        "1 database",
    ]
    assert [format_size(size) for size in (0, 512, (1 << 20) - 1, 4_718_592, 5 << 50)] == [
        "0 B",
        "512 B",
        "1.0 MiB",
        "4.5 MiB",
        "5,120.0 TiB",
    ]
    assert [format_age(age) for age in (-5, 59_000, 7_513_000, 9 * DAY_MS)] == [
        "0 s ago",
        "59 s ago",
        "2 h ago",
        "9 d ago",
    ]


@pytest.fixture
def in_india(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "Asia/Kolkata")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


AT = 1_797_618_600_125


def test_times_carry_their_offset(in_india: None) -> None:
    assert format_time(AT) == "2026-12-19 00:00:00+05:30"
    assert format_time_of_day(AT) == "00:00:00.125+05:30"
    assert format_time(AT, UTC) == "2026-12-18 18:30:00+00"
    assert format_time(AT, ZoneInfo("Europe/Berlin")) == "2026-12-18 19:30:00+01"
    assert format_rfc3339(AT) == "2026-12-18T18:30:00.125Z"


def test_times_that_are_unknown_or_impossible() -> None:
    assert (format_time(0), format_rfc3339(0)) == ("-", None)
    assert (format_time(1 << 63), format_rfc3339(1 << 63)) == (f"{1 << 63} ms", None)
