"""A daemon's HTTP endpoint for Prometheus metrics, and for the `/livez` and `/readyz` health probes.

Each request is handled in its own thread, but metrics are collected on the daemon's event loop, because the daemon's
state is not thread-safe. Anyone may call the endpoint, and its threads compete with the event loop for the interpreter
lock, so their processor time is limited.
"""

import asyncio
import concurrent.futures
import contextlib
import io
import socket
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate
from socketserver import ThreadingMixIn
from typing import Any, cast
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, Metric, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from quiesce.addresses import split_address
from quiesce.errors import ServerOverloaded
from quiesce.limits import METRICS_CONNECTIONS, METRICS_REQUEST_BYTES
from quiesce_core.daemon.log_stream import count_lost_lines
from quiesce_core.server.completion_queue import CompletionQueueServer
from quiesce_core.server.measurements import BUCKETS_S, RequestCounts
from quiesce_core.server.server import open_listening_socket
from quiesce_core.server.shares import AdmissionController, CallerClass, Pool, Principal, ProcessorBudget, Slot
from quiesce_core.server.tls import read_certificate_expiry

# Shorter than Prometheus's default scrape timeout of ten seconds.
COLLECT_TIMEOUT_S = 8.0
# The approximate processor time for accepting a connection, starting its thread and sending a short response.
_ACCEPT_S = 0.0003
# Every daemon exports this metric.
CERTIFICATE_EXPIRES = "certificate_expires_timestamp_seconds"


def build_gauge(
    name: str, help_text: str, values: Iterable[tuple[Sequence[str], float]], labels: Sequence[str] = ()
) -> GaugeMetricFamily:
    """Return a gauge with one sample for each (label values, value) pair."""
    family = GaugeMetricFamily(f"quiesce_{name}", help_text, labels=labels)
    for label_values, value in values:
        family.add_metric(label_values, value)
    return family


def build_unlabeled_gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    """Return a gauge with a single, unlabeled sample."""
    return build_gauge(name, help_text, [((), value)])


def build_certificate_metric(expires_ms: int) -> Metric:
    """Return the gauge for the daemon's certificate expiry."""
    help_text = "When this daemon's certificate or its certificate authority expires, whichever is earlier."
    return build_unlabeled_gauge(CERTIFICATE_EXPIRES, help_text, expires_ms / 1000)


def build_lost_lines_metric() -> Metric:
    """Return the counter of lost log lines."""
    help_text = "Log lines that were lost because the log was full, closed or stalled."
    return CounterMetricFamily("quiesce_log_lines_lost", help_text, count_lost_lines())


def build_request_metrics(requests: RequestCounts) -> list[Metric]:
    """Return the request counter and the request duration histogram."""
    total = CounterMetricFamily("quiesce_requests", "Requests by method and gRPC status.", labels=["method", "code"])
    duration = HistogramMetricFamily(
        "quiesce_request_duration_seconds", "Time from receiving a request to responding to it.", labels=["method"]
    )
    for method, counts in requests:
        for code, count in counts.codes.items():
            total.add_metric([method, code], count)
        bounds = (*map(str, BUCKETS_S), "+Inf")
        buckets = list(zip(bounds, accumulate(counts.buckets), strict=True))
        duration.add_metric([method], buckets, counts.seconds)
    return [total, duration]


def build_completion_queue_metrics(queue_server: CompletionQueueServer | None) -> list[Metric]:
    """Return whether a server uses the completion queue, and how many calls it has taken from there."""
    is_used = GaugeMetricFamily(
        "quiesce_completion_queue_used",
        "1 normally. 0 if the installed grpcio is incompatible. Small requests then need more CPU time, and a flood "
        "of one method delays all others.",
        value=queue_server is not None,
    )
    calls = CounterMetricFamily(
        "quiesce_completion_queue_calls", "Calls that were taken from grpcio's completion queue.", labels=["method"]
    )
    if queue_server is not None:
        for method, count in queue_server.accepted_calls.items():
            calls.add_metric([method.rpartition(".")[2]], count)
    return [is_used, calls]


def build_admission_metrics(pools: Iterable[Pool]) -> list[Metric]:
    """Return the capacity, usage and refusals of a daemon's resource pools. Pools with the same name are summed."""
    capacities = Counter[tuple[str, ...]]()
    used = Counter[tuple[str, ...]]()
    refusals = Counter[tuple[str, ...]]()
    for pool in pools:
        capacities[pool.name,] += pool.capacity
        for caller_class in CallerClass:
            used[pool.name, caller_class.name.lower()] += pool.used_by_class[caller_class]
        # Iterate over a copy, because another thread may own the pool.
        for principal, count in dict(pool.refusals).items():
            refusals[pool.name, principal.caller_class.name.lower(), principal.name] += count

    refused = CounterMetricFamily(
        "quiesce_admission_refused", "Refusals and evictions by pool and caller.", labels=["pool", "class", "caller"]
    )
    for labels, count in refusals.items():
        refused.add_metric(labels, count)
    return [
        build_gauge("admission_capacity", "Capacity of each resource pool.", capacities.items(), ["pool"]),
        build_gauge("admission_used", "Usage of each resource pool, by caller class.", used.items(), ["pool", "class"]),
        refused,
    ]


class _EventLoopCollector(Collector):
    def __init__(self, collect: Callable[[], Awaitable[list[Metric]]]) -> None:
        self._collect = collect
        self._loop = asyncio.get_running_loop()
        # Concurrent scrapes share one collection, so that a flood of them cannot overload the daemon.
        self._collection: concurrent.futures.Future[list[Metric]] | None = None
        self._lock = threading.Lock()
        self._format_lock = threading.Lock()
        self._budget = ProcessorBudget()

    def collect(self) -> Iterator[Metric]:
        """Collect the metrics on the event loop. On timeout the scrape fails, which Prometheus reports."""

        async def collect_with_timeout() -> list[Metric]:
            async with asyncio.timeout(COLLECT_TIMEOUT_S):
                return await self._collect()

        with self._lock:
            if self._collection is None or self._collection.done():
                self._collection = asyncio.run_coroutine_threadsafe(collect_with_timeout(), self._loop)
            collection = self._collection
        metrics = collection.result(COLLECT_TIMEOUT_S + 1)
        # The caller formats each metric before it asks for the next, so the lock and the budget cover that work too.
        with self._format_lock:
            started_s = time.thread_time()
            yield from metrics
            yield build_lost_lines_metric()
            if expires_ms := read_certificate_expiry().chain_expires_ms:
                yield build_certificate_metric(expires_ms)
            time.sleep(self._budget.charge(time.thread_time() - started_s))

    def describe(self) -> Iterable[Metric]:
        """Declare no metrics up front, because the set of metrics depends on the daemon's state."""
        return ()


class _MetricsServer(ThreadingMixIn, WSGIServer):
    """Runs one thread per connection. A connection can be evicted until its request has arrived."""

    daemon_threads = True

    def __init__(self, address: str) -> None:
        host, _ = split_address(address)
        self.connections = AdmissionController(host).create_pool(
            "metrics_connections", METRICS_CONNECTIONS, unauthenticated_share=1
        )
        self._slots: dict[socket.socket, Slot] = {}
        self._lock = threading.Lock()
        self.budget = ProcessorBudget()
        listener = open_listening_socket(address)
        super().__init__(listener.getsockname(), _MetricsHandler, bind_and_activate=False)
        self.socket.close()
        self.socket = listener
        self.server_name = host
        self.server_port = listener.getsockname()[1]
        self.setup_environ()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Try to acquire a slot for a new connection. Only connections with a slot get a thread."""
        time.sleep(self.budget.charge(_ACCEPT_S))
        with self._lock, contextlib.suppress(ServerOverloaded):
            principal = Principal.from_address(client_address[0])
            self._slots[request] = self.connections.acquire(principal, evict=partial(_shut_down_socket, request))
        return request in self._slots

    def protect_connection(self, request: socket.socket) -> bool:
        """Exempt a connection from eviction. Return False if it was already evicted."""
        with self._lock:
            slot = self._slots[request]
            slot.evict = None
            return bool(slot.amount)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            if (slot := self._slots.pop(request, None)) is not None:
                slot.release()
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Suppress the traceback that would be printed when a client disconnects."""


def _shut_down_socket(connection: socket.socket) -> None:
    """Wake up any thread that is blocked on the socket, without closing the socket yet."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class _RequestHead(io.BufferedReader):
    """Reads the lines of a request, up to METRICS_REQUEST_BYTES. The standard library would accept 6 MiB."""

    _read_bytes = 0

    def readline(self, _size: int | None = -1, /) -> bytes:
        line = super().readline(METRICS_REQUEST_BYTES + 1 - self._read_bytes)
        self._read_bytes += len(line)
        if self._read_bytes > METRICS_REQUEST_BYTES:
            raise ConnectionAbortedError("the request is too large")
        return line


class _MetricsHandler(WSGIRequestHandler):
    # The idle timeout in seconds. It can be short, because requests are only a few lines long.
    timeout = 10
    # `setup` adds the buffer.
    rbufsize = 0

    def setup(self) -> None:
        super().setup()
        self.rfile = _RequestHead(cast("io.RawIOBase", self.rfile))

    def parse_request(self) -> bool:
        """Read the request headers. Return False to close the connection."""
        server = cast("_MetricsServer", self.server)
        try:
            return super().parse_request() and server.protect_connection(self.connection)
        finally:
            # The thread has done nothing else so far. The next connection waits for this debt.
            server.budget.charge(time.thread_time())

    def log_message(self, *_: object) -> None:
        """Disable the access log."""


def _add_health_probes(metrics_app: Any, is_ready: Callable[[], bool]) -> Any:
    """Wrap a WSGI application so that it also serves the Kubernetes liveness and readiness probes."""

    def handle_request(environment: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        path = environment["PATH_INFO"]
        if path not in ("/livez", "/readyz"):
            return metrics_app(environment, start_response)
        healthy = path == "/livez" or is_ready()
        start_response("200 OK" if healthy else "503 Service Unavailable", [("Content-Type", "text/plain")])
        return [b"ok\n" if healthy else b"not ready\n"]

    return handle_request


@contextlib.contextmanager
def serve_metrics(
    address: str,
    collect: Callable[[], Awaitable[list[Metric]]],
    is_ready: Callable[[], bool],
    list_pools: Callable[[], Iterable[Pool]] = tuple,
) -> Iterator[int]:
    """Serve metrics and health probes from a background thread for the duration of the block, and yield the port.

    Must be called from a running event loop.

    Args:
        address: `host:port` to listen on. If empty, no server is started and the port is 0.
        collect: returns the daemon's metrics. Runs on the event loop.
        is_ready: returns whether the daemon is serving clients. Called from another thread.
        list_pools: returns the resource pools to include in the metrics.

    Raises:
        CannotListen: the address is in use, or does not belong to this machine.
    """
    if not address:
        yield 0
        return
    server = _MetricsServer(address)

    async def collect_with_pools() -> list[Metric]:
        return [*await collect(), *build_admission_metrics([*list_pools(), server.connections])]

    registry = CollectorRegistry()
    registry.register(_EventLoopCollector(collect_with_pools))
    server.set_app(_add_health_probes(make_wsgi_app(registry), is_ready))
    threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()
    try:
        yield server.server_port
    finally:
        # Free the port immediately, because a coordinator whose cluster was replaced restarts within the same process.
        _shut_down_socket(server.socket)

        def stop_server() -> None:
            server.shutdown()
            server.server_close()

        # Do not block on the shutdown, because a request may be waiting for this event loop.
        asyncio.get_running_loop().run_in_executor(None, stop_server)
