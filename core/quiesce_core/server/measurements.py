"""What a server measures: how long calls take, and the number of requests by method and result.

The latencies of clients are histograms, which can be added for several nodes. A backup watches them.
The number of calls in each second is kept for longer, for the chart of the status page.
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
    """Number of calls by upper bound of their latency in microseconds. Histograms may have different bounds."""

    counts: Mapping[int, int] = field(default_factory=dict)

    @classmethod
    def from_proto(cls, message: LatencyHistogram) -> Latencies:
        """Return the histogram in a message. If its lists differ in length, the surplus values are ignored."""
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
        """Return the latency in microseconds that a `quantile` of the calls did not exceed; 0 if there are no calls."""
        rank = math.ceil(quantile * self.calls)
        cumulative_calls = 0
        for bound in sorted(self.counts):
            cumulative_calls += self.counts[bound]
            if cumulative_calls >= rank:
                return bound
        return 0

    def __add__(self, other: Latencies) -> Latencies:
        return Latencies(Counter(self.counts) + Counter(other.counts))


# Latencies are kept for this number of seconds.
RETAINED_S = 10
# Buckets per factor of two, as a power of two. The upper bound of a bucket is at most 1/16 above the measured value.
_SUB_BUCKET_BITS = 4
_SUB_BUCKETS = 1 << _SUB_BUCKET_BITS
# About two minutes. No call may take that long.
_MAX_US = (1 << 27) - 1


def find_bucket(latency_us: int) -> int:
    """Return the number of the bucket for a latency in microseconds. There are fewer than 400 buckets."""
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
    """Latencies of one kind of call, by the second in which the call ended.

    `now_s` must come from a monotonic clock. `merge_between` counts in the seconds of the same clock.
    """

    def __init__(self) -> None:
        # When the last call ended.
        self.last_call_s = -math.inf
        self._second = 0
        self._counts: dict[int, int] = {}
        # Seconds without calls have no entry.
        self._seconds: deque[tuple[int, dict[int, int]]] = deque(maxlen=RETAINED_S + 1)
        # The number of calls in the seconds before `_second`, which is kept for longer than their histograms.
        self._calls_by_second: deque[tuple[int, int]] = deque(maxlen=REQUEST_RATE_S)

    def record_latency(self, seconds: float, now_s: float, calls: int = 1) -> None:
        """Count calls that took `seconds` and ended at `now_s`."""
        self.last_call_s, second = now_s, int(now_s)
        if second != self._second:
            self._calls_by_second.append((self._second, sum(self._counts.values())))
            self._second = second
            self._counts = {}
            self._seconds.append((second, self._counts))
        bucket = find_bucket(int(seconds * 1e6))
        self._counts[bucket] = self._counts.get(bucket, 0) + calls

    def merge_between(self, first_second: int, last_second: int) -> Latencies:
        """Return the calls that ended from second `first_second` to second `last_second`, both included."""
        total: dict[int, int] = {}
        for second, counts in self._seconds:
            if first_second <= second <= last_second:
                for bucket, calls in counts.items():
                    bound = compute_upper_bound_us(bucket)
                    total[bound] = total.get(bound, 0) + calls
        return Latencies(total)

    def count_calls(self, seconds: range) -> list[int]:
        """Return the number of calls that ended in each of these seconds."""
        calls_by_second = dict(self._calls_by_second)
        calls_by_second[self._second] = sum(self._counts.values())
        return [calls_by_second.get(second, 0) for second in seconds]


class ClientLatencies:
    """The latencies of client reads and writes. `requests` counts the requests of the server for its metrics."""

    def __init__(self, requests: RequestCounts | None = None) -> None:
        self.requests = requests or RequestCounts()
        self.reads = RecentLatencies()
        self.writes = RecentLatencies()
        self._started_s = _clock()

    def build_request_rate(self, seconds: int, now_s: float) -> RequestRate:
        """Return the number of calls in each of the last complete seconds, as far as they are known."""
        current_second = int(now_s)
        # An earlier process may have served calls, so the time before the start must not look idle.
        first_second = max(current_second - min(seconds, REQUEST_RATE_S), math.ceil(self._started_s))
        period = range(first_second, current_second)
        return RequestRate(
            reads=self.reads.count_calls(period),
            writes=self.writes.count_calls(period),
            age_ms=int(1000 * (now_s - current_second)),
        )

    def build_latency_response(self, since: int, now_s: float) -> GetClientLatencyResponse:
        """Return the latencies of the complete seconds after `since`, as far as they are kept."""
        last_second = int(now_s) - 1
        # If `since` is in the future, the machine was restarted and its clock has begun again.
        first_second = max(since + 1 if since <= last_second else 0, last_second - RETAINED_S + 1)
        return GetClientLatencyResponse(
            second=max(0, last_second),
            seconds=max(0, last_second - first_second + 1),
            reads=self.reads.merge_between(first_second, last_second).to_proto(),
            writes=self.writes.merge_between(first_second, last_second).to_proto(),
        )


OK = grpc.StatusCode.OK.name
# The callers of these calls have waited until the end, until they gave up, or until their deadline.
_LATENCY_CODES = {OK, grpc.StatusCode.CANCELLED.name, grpc.StatusCode.DEADLINE_EXCEEDED.name}
# The upper bounds of the histogram. Each of them is a time series for each method and node.
BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 10.0)
_clock = time.monotonic
# Whether the latency of the running call counts. Its handler sets this after it has read the request.
IS_CLIENT_CALL: ContextVar[bool] = ContextVar("is_client_call", default=True)
# Where the latency of the running call belongs, and when the call arrived. None: it is not measured, or is recorded.
_UNANSWERED_CALL: ContextVar[tuple[RecentLatencies, float] | None] = ContextVar("unanswered_call", default=None)


def record_first_answer() -> None:
    """Record how long the caller of the running call has waited. The later answers of a stream do not count."""
    if (call := _UNANSWERED_CALL.get()) is not None and IS_CLIENT_CALL.get():
        (latencies, started_s), now_s = call, _clock()
        latencies.record_latency(now_s - started_s, now_s)
        _UNANSWERED_CALL.set(None)


def is_client_request(request: Any) -> bool:
    """Return whether the latency of a request counts. A coordinator must not measure its own calls."""
    return getattr(request, "database", "") != SYSTEM


class MethodCounts:
    """The requests to one method."""

    def __init__(self) -> None:
        # By the name of the gRPC status code.
        self.codes: dict[str, int] = {}
        # By the index in BUCKETS_S. The last element counts longer requests.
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
        """Return a handler that also counts its calls, and records how long callers have waited in `latencies`.

        Refused and failed calls are not recorded there, because many fast refusals would hide slow calls.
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
    """The requests to all methods that were called, by names such as `Records/Get`."""

    def __init__(self) -> None:
        self._methods: dict[str, MethodCounts] = {}

    def get_method_counts(self, method: str) -> MethodCounts:
        """Return the counts of a method. It must exist: callers can invent any number of names."""
        if (counts := self._methods.get(method)) is None:
            counts = self._methods[method] = MethodCounts()
        return counts

    def __iter__(self) -> Iterator[tuple[str, MethodCounts]]:
        return iter(self._methods.items())


def get_cancellation_code(context: Context) -> str:
    """Return the status code of a call that was cancelled, by its caller or because its deadline has passed."""
    code = grpc.StatusCode.DEADLINE_EXCEEDED if context.time_remaining() == 0 else grpc.StatusCode.CANCELLED
    return code.name


def _get_status_code(error: BaseException, context: Context) -> str:
    if isinstance(error, asyncio.CancelledError):
        return get_cancellation_code(context)
    code: Any = context.code()
    # gRPC answers UNKNOWN if a handler raises an error of another kind.
    return code.name if isinstance(code, grpc.StatusCode) else grpc.StatusCode.UNKNOWN.name
