"""The forms of `--at` that other programs print: zone names and Unix seconds."""

import pytest

from quiesce.errors import InvalidRequest
from quiesce.records.recovery_target import parse_target
from quiesce.text import clock_ms


@pytest.mark.parametrize(
    "text",
    [
        "@1700000000.001",
        "2023-11-14 22:13:20.001 UTC",
        "2023-11-14 22:13:20.001+00:00 utc",
        "2023-11-14T22:13:20.001 GMT",
        "2023-11-14 23:13:20.001 CET",
        "2023-11-14 17:13:20.001 America/New_York",
    ],
)
def test_forms_of_one_time(text: str) -> None:
    assert parse_target(text).time_ms == 1_700_000_000_001


def test_now_a_time_of_day_and_a_bare_number() -> None:
    assert clock_ms() <= parse_target("now").time_ms <= clock_ms()
    assert parse_target("9:01 Asia/Tokyo").time_ms % 86_400_000 == 60_000
    assert parse_target("1700000000").position.index == 1_700_000_000


@pytest.mark.parametrize(
    "text",
    [
        "@1700000000000",
        "10:15 PM",
        "10:15 Europe",
        "10:15+01:00 UTC",
        "2023-07-01 10:15 CET",
        "2023-10-29 02:30 Europe/Rome",
        "2023-03-26 02:30 Europe/Rome",
    ],
)
def test_unknown_and_ambiguous_times_are_refused(text: str) -> None:
    with pytest.raises(InvalidRequest):
        parse_target(text)
