"""Metrics over HTTP, in Prometheus' text format, and `/livez` and `/readyz` for probes.

Each request is answered in its own thread. The values are collected on the event loop of the daemon, because the state
of the daemon must not be read from other threads.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import socket
import threading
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

from quiesce import reasons
from quiesce.addresses import split_address
from quiesce.errors import ServerOverloaded
from quiesce.limits import METRICS_CONNECTIONS
from quiesce_core.server.measurements import BUCKETS_S, RequestCounts
from quiesce_core.server.shares import AdmissionController, CallerClass, Pool, Principal, Slot
from quiesce_core.server.tls import read_certificate_expiry

# Shorter than the ten seconds that Prometheus waits for an answer.
COLLECT_TIMEOUT_S = 8.0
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


def build_certificate_metric(expires_ms: int) -> Metric:
    """Return the metric of a daemon that has a certificate."""
    help_text = "When the certificate of this daemon expires, or its authority if that is earlier."
    return build_unlabeled_gauge(CERTIFICATE_EXPIRES, help_text, expires_ms / 1000)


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
    capacities = Counter[tuple[str, ...]]()
    used = Counter[tuple[str, ...]]()
    refusals = Counter[tuple[str, ...]]()
    for pool in pools:
        capacities[pool.name,] += pool.capacity
        for caller_class in CallerClass:
            used[pool.name, caller_class.name.lower()] += pool.used_by_class[caller_class]
        # A copy, because another thread may own the pool.
        for principal, count in dict(pool.refusals).items():
            refusals[pool.name, principal.caller_class.name.lower(), principal.name] += count
    refused = CounterMetricFamily(
        "quiesce_admission_refused", "Refusals and evictions by pool and caller.", labels=["pool", "class", "caller"]
    )
    for labels, count in refusals.items():
        refused.add_metric(labels, count)
    return [
        build_gauge("admission_capacity", "Capacity of a pool.", capacities.items(), ["pool"]),
        build_gauge("admission_used", "What a class of callers holds of a pool.", used.items(), ["pool", "class"]),
        refused,
    ]


class _EventLoopCollector(Collector):
    def __init__(self, collect: Callable[[], Awaitable[list[Metric]]]) -> None:
        self._collect = collect
        self._loop = asyncio.get_running_loop()
        # Requests that overlap share one collection, so that many of them do not keep the daemon busy.
        self._collection: concurrent.futures.Future[list[Metric]] | None = None
        self._lock = threading.Lock()

    def collect(self) -> Iterable[Metric]:
        """Return the current metrics. If the daemon is too slow, the request fails, and Prometheus reports it."""

        async def collect_with_timeout() -> list[Metric]:
            async with asyncio.timeout(COLLECT_TIMEOUT_S):
                return await self._collect()

        with self._lock:
            if self._collection is None or self._collection.done():
                self._collection = asyncio.run_coroutine_threadsafe(collect_with_timeout(), self._loop)
            collection = self._collection
        metrics = [*collection.result(COLLECT_TIMEOUT_S + 1)]
        if expires_ms := read_certificate_expiry().chain_expires_ms:
            metrics.append(build_certificate_metric(expires_ms))
        return metrics

    def describe(self) -> Iterable[Metric]:
        """Return nothing, because the metrics depend on the state of the daemon."""
        return ()


class _MetricsServer(ThreadingMixIn, WSGIServer):
    """Runs one thread for each connection. Until its request has arrived, a connection can be evicted."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: str, port: int) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.connections = AdmissionController(host).create_pool(
            "metrics_connections", METRICS_CONNECTIONS, stranger_share=1
        )
        self._slots: dict[socket.socket, Slot] = {}
        self._lock = threading.Lock()
        super().__init__((host, port), _MetricsHandler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Return whether a new connection gets a slot, and so a thread."""
        with self._lock, contextlib.suppress(ServerOverloaded):
            stranger = Principal.from_address(client_address[0])
            self._slots[request] = self.connections.acquire(stranger, evict=partial(_shut_down_socket, request))
        return request in self._slots

    def begin_answer(self, request: socket.socket) -> bool:
        """Keep the slot of a connection until its thread ends. Return False if it was evicted already."""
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
        """Print nothing if a client has disconnected."""


def _shut_down_socket(connection: socket.socket) -> None:
    """Wake the thread that waits on a socket. The socket is closed later."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


class _MetricsHandler(WSGIRequestHandler):
    # Seconds without any data. A whole request has only two lines.
    timeout = 10

    def parse_request(self) -> bool:
        """Read the header of a request. Return False to close the connection."""
        return super().parse_request() and cast("_MetricsServer", self.server).begin_answer(self.connection)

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
    address: str,
    collect: Callable[[], Awaitable[list[Metric]]],
    is_ready: Callable[[], bool],
    list_pools: Callable[[], Iterable[Pool]] = tuple,
) -> Iterator[int]:
    """Serve metrics and probes at `host:port` while the block runs, and yield the port.

    Call this in a running event loop. If `address` is empty, nothing is served, and the port is 0.

    Args:
        address: the address.
        collect: returns the metrics.
        is_ready: returns whether the daemon serves clients. It is called in another thread.
        list_pools: returns the pools of the daemon, whose metrics are added.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    if not address:
        yield 0
        return
    host, port = split_address(address)
    try:
        server = _MetricsServer(host, port)
    except OSError as error:
        raise reasons.address_in_use(address=address, detail=error.strerror or str(error)) from error

    async def collect_with_pools() -> list[Metric]:
        return [*await collect(), *build_admission_metrics([*list_pools(), server.connections])]

    registry = CollectorRegistry()
    registry.register(_EventLoopCollector(collect_with_pools))
    server.set_app(_add_health_probes(make_wsgi_app(registry), is_ready))
    threading.Thread(target=server.serve_forever, name="metrics", daemon=True).start()
    try:
        yield server.server_port
    finally:
        # This frees the port at once. A coordinator whose cluster was replaced starts again in the same process.
        _shut_down_socket(server.socket)

        def stop_server() -> None:
            server.shutdown()
            server.server_close()

        # Do not wait for this here, because a request may be waiting for this same event loop.
        asyncio.get_running_loop().run_in_executor(None, stop_server)
