"""Counts a server's requests by method, status and duration, and its clients' reads and writes in each second."""

import asyncio
import math
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from typing import Any

import grpc
import grpc.aio

from quiesce.limits import REQUEST_RATE_S
from quiesce.v1.node_pb2 import RequestRate
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.calls import Context


class RecentCalls:
    """Counts one kind of call by the second in which it finished. All times are on the monotonic clock."""

    def __init__(self) -> None:
        # When the most recent call finished.
        self.last_call_s = -math.inf
        self._second = 0
        self._calls_in_second = 0
        # Pairs of a second before `_second` and its number of calls. Seconds without calls have no entry.
        self._calls_by_second: deque[tuple[int, int]] = deque(maxlen=REQUEST_RATE_S)

    def record_calls(self, now_s: float, calls: int = 1) -> None:
        """Count calls that finished at `now_s`."""
        self.last_call_s = now_s
        second = int(now_s)
        if second != self._second:
            self._calls_by_second.append((self._second, self._calls_in_second))
            self._second = second
            self._calls_in_second = 0
        self._calls_in_second += calls

    def count_calls(self, seconds: range) -> list[int]:
        """Return the number of calls that finished in each of these seconds."""
        calls_by_second = dict(self._calls_by_second)
        calls_by_second[self._second] = self._calls_in_second
        return [calls_by_second.get(second, 0) for second in seconds]


class ClientTraffic:
    """Counts the reads and writes of clients. `requests` holds the server's request counters for its metrics."""

    def __init__(self, requests: RequestCounts | None = None) -> None:
        self.requests = requests or RequestCounts()
        self.reads = RecentCalls()
        self.writes = RecentCalls()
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


OK = grpc.StatusCode.OK.name
# Only these outcomes count as client traffic: the caller waited for the result, gave up, or reached its deadline.
_TRAFFIC_CODES = {OK, grpc.StatusCode.CANCELLED.name, grpc.StatusCode.DEADLINE_EXCEEDED.name}
# The Prometheus histogram's upper bounds. Each bound adds one time series per method and node.
BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 10.0)
_clock = time.monotonic
# Whether the current call counts as client traffic. Set once its request has been read.
IS_CLIENT_CALL: ContextVar[bool] = ContextVar("is_client_call", default=True)
# Where to count the current call. None if it is no read or write, or has already been counted.
_UNANSWERED_CALL: ContextVar[RecentCalls | None] = ContextVar("unanswered_call", default=None)


def record_first_answer() -> None:
    """Count the current call as client traffic, at most once. A stream is counted at its first response."""
    recent_calls = _UNANSWERED_CALL.get()
    if recent_calls is not None and IS_CLIENT_CALL.get():
        recent_calls.record_calls(_clock())
        _UNANSWERED_CALL.set(None)


def is_client_request(request: Any) -> bool:
    """Return whether a request counts as client traffic. Coordinators' calls to the system database do not."""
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
        self, handler: Callable[[Any, Context], Awaitable[Any]], recent_calls: RecentCalls | None = None
    ) -> Callable[[Any, Context], Awaitable[Any]]:
        """Wrap a handler to count its calls by status and duration, and optionally in `recent_calls`.

        Rejected and failed calls are left out of `recent_calls`, because the server has not served them.
        """

        async def measure_call(request: Any, context: Context) -> Any:
            started_s = _clock()
            code = OK
            _UNANSWERED_CALL.set(recent_calls)
            try:
                return await handler(request, context)
            except BaseException as error:
                code = _get_status_code(error, context)
                raise
            finally:
                self.count_requests(code, _clock() - started_s)
                if code in _TRAFFIC_CODES:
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
