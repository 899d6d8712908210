"""The reads and writes of clients that a node counts."""

import time

from quiesce.limits import REQUEST_RATE_S
from quiesce_core.server.measurements import ClientTraffic


def test_request_rate_has_the_complete_seconds_of_the_last_hour() -> None:
    traffic = ClientTraffic()
    start_s = int(time.monotonic()) + 1
    for second in range(2 * REQUEST_RATE_S):
        traffic.reads.record_calls(start_s + second, calls=second)
    now_s = start_s + 2 * REQUEST_RATE_S - 0.75
    traffic.writes.record_calls(now_s - 2)
    traffic.writes.record_calls(now_s - 2)

    rate = traffic.build_request_rate(1 << 31, now_s)
    assert rate.reads == list(range(REQUEST_RATE_S - 1, 2 * REQUEST_RATE_S - 1))
    assert rate.age_ms == 250
    assert traffic.build_request_rate(3, now_s).writes == [0, 2, 0]


def test_request_rate_leaves_out_the_time_before_the_start() -> None:
    before_start_s = time.monotonic()
    assert len(ClientTraffic().build_request_rate(60, before_start_s + 3).reads) <= 3
