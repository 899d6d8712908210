"""The request rates of several nodes on one time axis."""

import pytest

from quiesce.limits import REQUEST_RATE_S
from quiesce.v1.node_pb2 import RequestRate
from quiesce_cli.web.traffic import build_traffic_chart

NOW_MS = 1_800_000_000_400


@pytest.mark.parametrize("age_ms", [0, 399, 400, 899, 901, 999])
def test_rate_is_drawn_within_half_a_second_of_its_time(age_ms: int) -> None:
    rate = RequestRate(reads=[7, 0, 7], writes=[0, 0, 0], age_ms=age_ms)
    chart = build_traffic_chart({1: (rate, NOW_MS)}, 60, NOW_MS)
    drawn_ms = chart["times_ms"][chart["nodes"][0]["rates"].index(0)]
    middle_of_idle_second_ms = NOW_MS - age_ms - 1500
    assert abs(drawn_ms - middle_of_idle_second_ms) <= 500


def test_unknown_seconds_are_gaps_and_idle_seconds_are_zero() -> None:
    restarted = RequestRate(reads=[5, 0, 3], writes=[1, 0, 0], age_ms=500)
    chart = build_traffic_chart({1: (restarted, NOW_MS), 2: (RequestRate(), NOW_MS)}, 5, NOW_MS)
    assert chart["nodes"] == [
        {"node_id": 1, "rates": [None, None, 6, 0, 3], "reads": 3, "writes": 0},
        {"node_id": 2, "rates": [None] * 5, "reads": None, "writes": None},
    ]


def test_points_of_a_long_period_are_averages() -> None:
    rate = RequestRate(reads=[0, 0, 30] * (REQUEST_RATE_S // 3), writes=[1] * REQUEST_RATE_S, age_ms=500)
    chart = build_traffic_chart({1: (rate, NOW_MS)}, REQUEST_RATE_S, NOW_MS)
    assert chart["nodes"][0]["rates"] == [11] * 240


@pytest.mark.parametrize("age_ms", [0, 999])
def test_current_figures_are_from_the_last_second_of_the_node(age_ms: int) -> None:
    rate = RequestRate(reads=[5, 9], writes=[1, 2], age_ms=age_ms)
    [node] = build_traffic_chart({1: (rate, NOW_MS)}, 5, NOW_MS)["nodes"]
    assert (node["reads"], node["writes"]) == (9, 2)
