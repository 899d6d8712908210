"""The latencies of client calls that a server measures, and a node reports."""

from __future__ import annotations

import random
import time

from hypothesis import given
from hypothesis import strategies as st

from quiesce.internal.v1.checkpoints_pb2 import LatencyHistogram
from quiesce.limits import REQUEST_RATE_S
from quiesce_core.server.measurements import (
    RETAINED_S,
    ClientLatencies,
    Latencies,
    RecentLatencies,
    compute_upper_bound_us,
    find_bucket,
)


@given(st.integers(0, 1 << 40))
def test_bucket_bound_is_within_one_sixteenth_of_latency(us: int) -> None:
    bound = compute_upper_bound_us(find_bucket(us))
    if us < 1 << 27:
        assert us <= bound <= us + us // 16
    assert find_bucket(us) < 400


def test_buckets_are_contiguous() -> None:
    bounds = [compute_upper_bound_us(bucket) for bucket in range(find_bucket(1 << 40) + 1)]
    assert bounds == sorted(set(bounds))
    assert [find_bucket(bound) for bound in bounds] == list(range(len(bounds)))
    assert [find_bucket(bound + 1) for bound in bounds[:-1]] == list(range(1, len(bounds)))


@given(st.lists(st.integers(0, 10**7), min_size=1, max_size=300))
def test_histogram_quantile_approximates_exact_quantile(waits: list[int]) -> None:
    recent = RecentLatencies()
    for us in waits:
        recent.record_latency((us + 0.5) / 1e6, 7.5)
    found = recent.merge_between(7, 7)
    assert found.calls == len(waits)
    for share in (0.5, 0.99, 1.0):
        exact = sorted(waits)[max(0, -int(-share * len(waits) // 1) - 1)]
        assert exact <= found.compute_quantile_us(share) <= exact + exact // 16


def test_each_second_is_reported_once_after_it_ends() -> None:
    latency = ClientLatencies()
    told = 0
    since = 0
    chance = random.Random(1)
    now = 1_000.0
    for _ in range(2_000):
        now += chance.uniform(0, 0.02)
        latency.reads.record_latency(0.001, now)
        if chance.random() < 0.01:
            answer = latency.build_latency_response(since, now)
            assert answer.second == int(now) - 1
            since = answer.second
            told = told + sum(answer.reads.calls)
    answer = latency.build_latency_response(since, now + 1)
    assert told + sum(answer.reads.calls) == 2_000


def test_only_the_last_seconds_are_kept() -> None:
    latency = ClientLatencies()
    for second in range(100, 200):
        latency.writes.record_latency(0.002, second + 0.5)
    answer = latency.build_latency_response(0, 200.2)
    assert (answer.second, answer.seconds) == (199, RETAINED_S)
    assert list(answer.writes.calls) == [RETAINED_S]
    assert list(answer.reads.calls) == []
    assert 2_000 <= Latencies.from_proto(answer.writes).compute_quantile_us(0.99) <= 2_125
    assert latency.build_latency_response(150, 200.2).seconds == RETAINED_S
    # Time advances even without calls.
    later = latency.build_latency_response(199, 205.0)
    assert (later.second, later.seconds, list(later.writes.calls)) == (204, 5, [])
    assert list(latency.build_latency_response(0, 300.0).writes.calls) == []
    assert latency.writes.merge_between(0, 198 - RETAINED_S) == latency.reads.merge_between(0, 200)


def test_clock_restart_reports_all_seconds() -> None:
    latency = ClientLatencies()
    assert latency.build_latency_response(0, 0.3).seconds == 0
    latency.reads.record_latency(0.001, 3.5)
    answer = latency.build_latency_response(5_000, 5.0)
    assert (answer.second, answer.seconds, sum(answer.reads.calls)) == (4, 5, 1)


def test_histograms_of_several_nodes_add_up() -> None:
    one = Latencies({100: 98, 5_000: 1})
    other = Latencies({100: 1, 70: 100})
    total = Latencies.from_proto((one + other).to_proto())
    assert total.counts == {70: 100, 100: 99, 5_000: 1}
    assert (total.calls, total.compute_quantile_us(0.5), total.compute_quantile_us(0.995)) == (200, 70, 100)
    assert Latencies().compute_quantile_us(0.99) == 0
    # A limit without a count is ignored.
    assert Latencies.from_proto(LatencyHistogram(upper_us=[1, 2], calls=[3])).counts == {1: 3}


def test_request_rate_has_the_complete_seconds_of_the_last_hour() -> None:
    latencies = ClientLatencies()
    start_s = int(time.monotonic()) + 1
    for second in range(2 * REQUEST_RATE_S):
        latencies.reads.record_latency(0.001, start_s + second, calls=second)
    now_s = start_s + 2 * REQUEST_RATE_S - 0.75
    latencies.writes.record_latency(0.001, now_s - 2)
    latencies.writes.record_latency(0.5, now_s - 2)

    rate = latencies.build_request_rate(1 << 31, now_s)
    assert rate.reads == list(range(REQUEST_RATE_S - 1, 2 * REQUEST_RATE_S - 1))
    assert rate.age_ms == 250
    assert latencies.build_request_rate(3, now_s).writes == [0, 2, 0]


def test_request_rate_leaves_out_the_time_before_the_start() -> None:
    before_start_s = time.monotonic()
    assert len(ClientLatencies().build_request_rate(60, before_start_s + 3).reads) <= 3
