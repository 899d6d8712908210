"""Measures a server's call latencies, and counts its requests by method and status.

Client latencies are kept as histograms, which can be summed across nodes. Backups monitor them to see their impact on
clients. Per-second call counts are retained for longer, for the status page's chart.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import grpc
import grpc.aio

from quiesce.internal.v1.checkpoints_pb2 import GetClientLatencyResponse, LatencyHistogram
from quiesce.limits import REQUEST_RATE_S
from quiesce.v1.node_pb2 import RequestRate
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.calls import Context


@dataclass(frozen=True, slots=True)
class Latencies:
    """A latency histogram that maps upper bounds in microseconds to call counts. Bounds may vary between histograms."""

    counts: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def from_proto(cls, message: LatencyHistogram) -> Latencies:
        """Convert a protobuf histogram. If its two lists differ in length, the extra values are ignored."""
        return cls(dict(zip(message.upper_us, message.calls, strict=False)))

    def to_proto(self) -> LatencyHistogram:
        """Return the histogram as a message."""
        bounds = sorted(self.counts)
        return LatencyHistogram(upper_us=bounds, calls=[self.counts[bound] for bound in bounds])

    @property
    def calls(self) -> int:
        """The number of calls."""
        return sum(self.counts.values())

    def compute_quantile_us(self, quantile: float) -> int:
        """Return a latency quantile in microseconds, such as p99 for 0.99, or 0 if there were no calls."""
        rank = math.ceil(quantile * self.calls)
        cumulative_calls = 0
        for bound in sorted(self.counts):
            cumulative_calls += self.counts[bound]
            if cumulative_calls >= rank:
                return bound
        return 0

    def __add__(self, other: Latencies) -> Latencies:
        return Latencies(Counter(self.counts) + Counter(other.counts))


# How long the per-second histograms are kept.
RETAINED_S = 10
# Each power of two is split into 16 buckets, so a bucket's upper bound is at most 1/16 above the measured value.
_SUB_BUCKET_BITS = 4
_SUB_BUCKETS = 1 << _SUB_BUCKET_BITS
# About two minutes. No call may take that long.
_MAX_US = (1 << 27) - 1


def find_bucket(latency_us: int) -> int:
    """Return the bucket index for a latency in microseconds. There are fewer than 400 buckets."""
    latency_us = min(latency_us, _MAX_US)
    shift = latency_us.bit_length() - _SUB_BUCKET_BITS - 1
    return latency_us if shift <= 0 else (shift << _SUB_BUCKET_BITS) + (latency_us >> shift)


def compute_upper_bound_us(bucket: int) -> int:
    """Return the largest latency in a bucket, in microseconds."""
    if bucket < 2 * _SUB_BUCKETS:
        return bucket
    shift = (bucket >> _SUB_BUCKET_BITS) - 1
    return ((bucket - (shift << _SUB_BUCKET_BITS) + 1) << shift) - 1


class RecentLatencies:
    """Recent latencies for one kind of call, grouped by the second in which each call finished.

    All times must come from the same monotonic clock.
    """

    def __init__(self) -> None:
        # When the most recent call finished.
        self.last_call_s = -math.inf
        self._second = 0
        self._counts: dict[int, int] = {}
        # Pairs of a second and its call counts by bucket index. Seconds without calls have no entry.
        self._seconds: deque[tuple[int, dict[int, int]]] = deque(maxlen=RETAINED_S + 1)
        # Pairs of a second before `_second` and its total call count. These are kept longer than the histograms.
        self._calls_by_second: deque[tuple[int, int]] = deque(maxlen=REQUEST_RATE_S)

    def record_latency(self, seconds: float, now_s: float, calls: int = 1) -> None:
        """Record calls that each took `seconds` and finished at `now_s`."""
        self.last_call_s = now_s
        second = int(now_s)
        if second != self._second:
            self._calls_by_second.append((self._second, sum(self._counts.values())))
            self._second = second
            self._counts = {}
            self._seconds.append((second, self._counts))
        bucket = find_bucket(int(seconds * 1e6))
        self._counts[bucket] = self._counts.get(bucket, 0) + calls

    def merge_between(self, first_second: int, last_second: int) -> Latencies:
        """Return a histogram of the calls that finished from `first_second` to `last_second`, inclusive."""
        total: dict[int, int] = {}
        for second, counts in self._seconds:
            if first_second <= second <= last_second:
                for bucket, calls in counts.items():
                    bound = compute_upper_bound_us(bucket)
                    total[bound] = total.get(bound, 0) + calls
        return Latencies(total)

    def count_calls(self, seconds: range) -> list[int]:
        """Return the number of calls that finished in each of these seconds."""
        calls_by_second = dict(self._calls_by_second)
        calls_by_second[self._second] = sum(self._counts.values())
        return [calls_by_second.get(second, 0) for second in seconds]


class ClientLatencies:
    """The latencies of client reads and writes. `requests` holds the server's request counters for its metrics."""

    def __init__(self, requests: RequestCounts | None = None) -> None:
        self.requests = requests or RequestCounts()
        self.reads = RecentLatencies()
        self.writes = RecentLatencies()
        self._started_s = _clock()

    def build_request_rate(self, seconds: int, now_s: float) -> RequestRate:
        """Return per-second call counts for up to `seconds` of history, excluding the current, incomplete second."""
        current_second = int(now_s)
        # Omit the time before startup instead of showing it as idle, because a previous process may have served calls.
        first_second = max(current_second - min(seconds, REQUEST_RATE_S), math.ceil(self._started_s))
        period = range(first_second, current_second)
        return RequestRate(
            reads=self.reads.count_calls(period),
            writes=self.writes.count_calls(period),
            age_ms=int(1000 * (now_s - current_second)),
        )

    def build_latency_response(self, since: int, now_s: float) -> GetClientLatencyResponse:
        """Return the latencies for all complete seconds after `since` that are still retained."""
        last_second = int(now_s) - 1
        # If `since` is in the future, a reboot has reset the monotonic clock.
        first_requested_second = since + 1 if since <= last_second else 0
        first_second = max(first_requested_second, last_second - RETAINED_S + 1)
        return GetClientLatencyResponse(
            second=max(0, last_second),
            seconds=max(0, last_second - first_second + 1),
            reads=self.reads.merge_between(first_second, last_second).to_proto(),
            writes=self.writes.merge_between(first_second, last_second).to_proto(),
        )


OK = grpc.StatusCode.OK.name
# Only these outcomes count towards latency: the caller waited for the result, gave up, or reached its deadline.
_LATENCY_CODES = {OK, grpc.StatusCode.CANCELLED.name, grpc.StatusCode.DEADLINE_EXCEEDED.name}
# The Prometheus histogram's upper bounds. Each bound adds one time series per method and node.
BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 10.0)
_clock = time.monotonic
# Whether the current call counts towards client latency. Set once its request has been read.
IS_CLIENT_CALL: ContextVar[bool] = ContextVar("is_client_call", default=True)
# Where to record the current call's latency, and its arrival time. None if it is not measured or already recorded.
_UNANSWERED_CALL: ContextVar[tuple[RecentLatencies, float] | None] = ContextVar("unanswered_call", default=None)


def record_first_answer() -> None:
    """Record the current call's latency, at most once. For a stream, this is the time to the first response."""
    call = _UNANSWERED_CALL.get()
    if call is not None and IS_CLIENT_CALL.get():
        latencies, started_s = call
        now_s = _clock()
        latencies.record_latency(now_s - started_s, now_s)
        _UNANSWERED_CALL.set(None)


def is_client_request(request: Any) -> bool:
    """Return whether a request counts towards client latency. Coordinators' calls to the system database do not."""
    return getattr(request, "database", "") != SYSTEM


class MethodCounts:
    """Request counters and a duration histogram for one method."""

    def __init__(self) -> None:
        # Keyed by the name of the gRPC status code.
        self.codes: dict[str, int] = {}
        # One count per bound in BUCKETS_S, plus one for slower requests.
        self.buckets = [0] * (len(BUCKETS_S) + 1)
        self.seconds = 0.0

    def count_requests(self, code: str, seconds: float, requests: int = 1) -> None:
        """Count requests that took `seconds` each."""
        self.codes[code] = self.codes.get(code, 0) + requests
        self.buckets[bisect_left(BUCKETS_S, seconds)] += requests
        self.seconds += seconds * requests

    def wrap_with_metrics(
        self, handler: Callable[[Any, Context], Awaitable[Any]], latencies: RecentLatencies | None = None
    ) -> Callable[[Any, Context], Awaitable[Any]]:
        """Wrap a handler to count its calls by status and duration, and optionally to record client `latencies`.

        Rejected and failed calls are left out of `latencies`, because many fast rejections would hide the slow calls.
        """

        async def measure_call(request: Any, context: Context) -> Any:
            started_s = _clock()
            code = OK
            _UNANSWERED_CALL.set(None if latencies is None else (latencies, started_s))
            try:
                return await handler(request, context)
            except BaseException as error:
                code = _get_status_code(error, context)
                raise
            finally:
                self.count_requests(code, _clock() - started_s)
                if code in _LATENCY_CODES:
                    record_first_answer()

        return measure_call


class RequestCounts:
    """The request counters of every method called so far, keyed by names such as `Records/Get`."""

    def __init__(self) -> None:
        self._methods: dict[str, MethodCounts] = {}

    def get_method_counts(self, method: str) -> MethodCounts:
        """Return a method's counters, creating them if needed. Pass only real methods, to keep memory bounded."""
        if (counts := self._methods.get(method)) is None:
            counts = self._methods[method] = MethodCounts()
        return counts

    def __iter__(self) -> Iterator[tuple[str, MethodCounts]]:
        """Yield the methods that have been called, because an empty histogram would still be a dozen time series."""
        return ((method, counts) for method, counts in self._methods.items() if counts.codes)


def get_cancellation_code(context: Context) -> str:
    """Return the status name for a cancelled call: DEADLINE_EXCEEDED if it timed out, or else CANCELLED."""
    code = grpc.StatusCode.DEADLINE_EXCEEDED if context.time_remaining() == 0 else grpc.StatusCode.CANCELLED
    return code.name


def _get_status_code(error: BaseException, context: Context) -> str:
    if isinstance(error, asyncio.CancelledError):
        return get_cancellation_code(context)
    code: Any = context.code()
    # gRPC responds with UNKNOWN if a handler raises an exception without setting a status.
    return code.name if isinstance(code, grpc.StatusCode) else grpc.StatusCode.UNKNOWN.name
