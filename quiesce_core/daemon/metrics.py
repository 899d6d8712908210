"""Metrics over HTTP, in Prometheus' text format, and `/livez` and `/readyz` for probes.

Each request is answered in its own thread. The values are collected on the event loop of the daemon, because the state
of the daemon must not be read from other threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import socket
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from socketserver import ThreadingMixIn
from typing import Any, cast
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, Metric, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import Collector

from quiesce.addresses import split_address
from quiesce.errors import AddressInUse
from quiesce.limits import METRICS_CONNECTIONS
from quiesce_core.server.measurements import BUCKETS_S, RequestCounts
from quiesce_core.server.shares import CallerClass, Pool
from quiesce_core.server.tls import read_certificate_expiry

# Shorter than the ten seconds that Prometheus waits for an answer.
_COLLECT_TIMEOUT_S = 8.0
# All daemons have this metric.
CERTIFICATE_EXPIRES = "certificate_expires_timestamp_seconds"


def build_gauge(
    name: str, help_text: str, values: Iterable[tuple[Sequence[str], float]], labels: Sequence[str] = ()
) -> GaugeMetricFamily:
    """Return a metric with a value for each list of label values."""
    family = GaugeMetricFamily(f"quiesce_{name}", help_text, labels=labels)
    for label_values, value in values:
        family.add_metric(label_values, value)
    return family


def build_unlabeled_gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    """Return a metric without labels."""
    return build_gauge(name, help_text, [((), value)])


def build_request_metrics(requests: RequestCounts) -> list[Metric]:
    """Return the metrics of the requests to a daemon."""
    total = CounterMetricFamily("quiesce_requests", "Requests by method and gRPC status.", labels=["method", "code"])
    duration = HistogramMetricFamily(
        "quiesce_request_duration_seconds", "Time from the arrival of a request to its answer.", labels=["method"]
    )
    for method, counts in requests:
        for code, count in counts.codes.items():
            total.add_metric([method, code], count)
        bounds = (*map(str, BUCKETS_S), "+Inf")
        buckets = list(zip(bounds, accumulate(counts.buckets), strict=True))
        duration.add_metric([method], buckets, counts.seconds)
    return [total, duration]


def build_admission_metrics(pools: Iterable[Pool]) -> list[Metric]:
    """Return how full the pools of a daemon are, and which callers were refused."""
    capacity = build_gauge("admission_capacity", "Capacity of a pool.", (), ["pool"])
    used = build_gauge("admission_used", "What a class of callers holds of a pool.", (), ["pool", "class"])
    refused = CounterMetricFamily(
        "quiesce_admission_refused", "Refusals and evictions by pool and caller.", labels=["pool", "class", "caller"]
    )
    for pool in pools:
        capacity.add_metric([pool.name], pool.capacity)
        for caller_class in CallerClass:
            used.add_metric([pool.name, caller_class.name.lower()], pool.used_by_class[caller_class])
        # A copy, because another thread may own the pool.
        for principal, count in dict(pool.refusals).items():
            refused.add_metric([pool.name, principal.caller_class.name.lower(), principal.name], count)
    return [capacity, used, refused]


class _EventLoopCollector(Collector):
    def __init__(self, collect: Callable[[], Awaitable[list[Metric]]]) -> None:
        self._collect = collect
        self._loop = asyncio.get_running_loop()

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics. If the daemon is too slow, the request fails, and Prometheus reports it."""

        async def collect_with_timeout() -> list[Metric]:
            async with asyncio.timeout(_COLLECT_TIMEOUT_S):
                return await self._collect()

        metrics = asyncio.run_coroutine_threadsafe(collect_with_timeout(), self._loop).result(_COLLECT_TIMEOUT_S + 1)
        if expires_ms := read_certificate_expiry().chain_expires_ms:
            help_text = "When the certificate of this daemon expires, or its authority if that is earlier."
            metrics.append(build_unlabeled_gauge(CERTIFICATE_EXPIRES, help_text, expires_ms / 1000))
        return metrics

    def describe(self) -> Iterable[Metric]:
        """Return nothing, because the metrics depend on the state of the daemon."""
        return ()


class _MetricsServer(ThreadingMixIn, WSGIServer):
    """Runs one thread for each connection, and limits the number of connections."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        # Connections whose request has not been read, the oldest first.
        self._idle_connections: list[socket.socket] = []
        self._active_connections: set[socket.socket] = set()
        self._lock = threading.Lock()
        super().__init__((host, port), _MetricsHandler)

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._idle_connections.append(request)
            if len(self._idle_connections) > METRICS_CONNECTIONS:
                # Prefer one that has really sent nothing: the thread of another may not have had its turn.
                evicted = next(
                    (connection for connection in self._idle_connections if not _has_data(connection)),
                    self._idle_connections[0],
                )
                self._idle_connections.remove(evicted)
                # The thread of this connection closes the socket.
                with contextlib.suppress(OSError):
                    evicted.shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def try_admit_request(self, request: socket.socket) -> bool:
        """Return whether a request that has begun is answered; False if too many are being answered."""
        with self._lock, contextlib.suppress(ValueError):
            self._idle_connections.remove(request)
            if len(self._active_connections) < METRICS_CONNECTIONS:
                self._active_connections.add(request)
                return True
        return False

    def shutdown_request(self, request: Any) -> None:
        with self._lock, contextlib.suppress(ValueError):
            self._active_connections.discard(request)
            self._idle_connections.remove(request)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Print nothing if a client has disconnected."""


def _has_data(connection: socket.socket) -> bool:
    # Not `select`, which cannot watch file descriptors above 1,023.
    poller = select.poll()
    poller.register(connection, select.POLLIN)
    return bool(poller.poll(0))


class _MetricsHandler(WSGIRequestHandler):
    # Seconds without any data. A whole request has only two lines.
    timeout = 10

    def parse_request(self) -> bool:
        """Called when the first line has arrived. Return False to close the connection."""
        return cast("_MetricsServer", self.server).try_admit_request(self.connection) and super().parse_request()

    def log_message(self, *_: object) -> None:
        """Print nothing."""


def _add_health_probes(metrics_app: Any, is_ready: Callable[[], bool]) -> Any:
    """Return an application that also answers the probes of Kubernetes."""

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
    address: str, collect: Callable[[], Awaitable[list[Metric]]], is_ready: Callable[[], bool]
) -> Iterator[int]:
    """Serve metrics and probes at `host:port` while the block runs, and yield the port.

    Call this in a running event loop. If `address` is empty, nothing is served, and the port is 0.

    Args:
        address: the address.
        collect: returns the metrics.
        is_ready: returns whether the daemon serves clients. It is called in another thread.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    if not address:
        yield 0
        return
    host, port = split_address(address)
    registry = CollectorRegistry()
    registry.register(_EventLoopCollector(collect))
    try:
        server = _MetricsServer(host, port)
    except OSError as error:
        raise AddressInUse(address=address, detail=error.strerror or str(error)) from error
    server.set_app(_add_health_probes(make_wsgi_app(registry), is_ready))
    threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()
    try:
        yield server.server_port
    finally:

        def stop_server() -> None:
            server.shutdown()
            server.server_close()

        # Do not wait for this here, because a request may be waiting for this same event loop.
        asyncio.get_running_loop().run_in_executor(None, stop_server)
