"""The request rates of several nodes on one time axis."""

from __future__ import annotations

import pytest

from quiesce.limits import REQUEST_RATE_S
from quiesce.v1.node_pb2 import RequestRate
from quiesce_cli.web.traffic import build_traffic_chart

NOW_MS = 1_800_000_000_400


@pytest.mark.parametrize("age_ms", [0, 399, 400, 999])
def test_every_node_has_a_rate_at_the_end_of_the_axis(age_ms: int) -> None:
    rate = RequestRate(reads=[7] * 60, writes=[2] * 60, age_ms=age_ms)
    chart = build_traffic_chart({1: (rate, NOW_MS)}, 60, NOW_MS)
    assert chart["times_ms"][-1] == NOW_MS - 900
    assert chart["nodes"][0]["rates"][1:] == [9] * 59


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


def test_current_figures_are_those_of_the_last_point() -> None:
    ahead_of_the_axis = RequestRate(reads=[5, 9], writes=[1, 2], age_ms=0)
    [node] = build_traffic_chart({1: (ahead_of_the_axis, NOW_MS)}, 5, NOW_MS)["nodes"]
    assert (node["rates"][-1], node["reads"], node["writes"]) == (6, 5, 1)
