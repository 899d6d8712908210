"""A proxy in front of an object store that behaves like a real link, records the requests and injects faults.

It runs in threads. Each attribute may be changed at any time, and then also applies to running transfers:

    proxy.bytes_per_s = 250_000                        # 2 Mbit/s in each direction
    proxy.delay_s = 0.08
    proxy.inject(Fault.REQUEST_TIMEOUT)                # the next PUT
    with proxy.failing(Fault.HANG, "PUT", "/packs/"):  # all uploads of packs
        ...
    with proxy.interrupted(Outage.SILENCE):            # the whole link
        ...
"""

import http.client
import math
import re
import select
import socket
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import Enum, auto
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from typing import NoReturn
from urllib.parse import urlsplit

_SEGMENT_BYTES = 1460
_RECEIVE_BUFFER_BYTES = 65_536
_MAX_CHUNK_BYTES = 262_144
# A transfer whose thread woke up late may catch up by this much. Otherwise a busy machine would slow the link down.
_CATCH_UP_S = 0.1
_POLL_S = 0.01


class Fault(Enum):
    """What happens to one request."""

    # The server carries the request out, but the answer does not arrive, or is an error.
    ANSWER_LOST = auto()
    ANSWER_REPLACED = auto()
    CONNECTION_RESET = auto()
    # The connection breaks in the middle.
    UPLOAD_CUT = auto()
    DOWNLOAD_CUT = auto()
    # The request never reaches the server and is never answered. The connection stays open.
    HANG = auto()
    # The server refuses the request.
    CONFLICT = auto()
    SLOW_DOWN = auto()
    UNAVAILABLE = auto()
    REQUEST_TIMEOUT = auto()
    FULL = auto()
    EXPIRED = auto()
    CLOCK = auto()
    ARCHIVED = auto()
    DENIED = auto()


_USUAL_FAULTS = (Fault.ANSWER_LOST, Fault.ANSWER_REPLACED, Fault.SLOW_DOWN)
_ANSWERS = {
    Fault.ANSWER_REPLACED: (503, "ServiceUnavailable"),
    Fault.CONFLICT: (409, "ConditionalRequestConflict"),
    Fault.SLOW_DOWN: (429, "SlowDown"),
    Fault.UNAVAILABLE: (503, "SlowDown"),
    Fault.REQUEST_TIMEOUT: (400, "RequestTimeout"),
    Fault.FULL: (507, "InsufficientStorage"),
    Fault.EXPIRED: (400, "ExpiredToken"),
    Fault.CLOCK: (403, "RequestTimeTooSkewed"),
    Fault.ARCHIVED: (403, "InvalidObjectState"),
    Fault.DENIED: (403, "AccessDenied"),
}


class Outage(Enum):
    """What happens to the whole link for a while."""

    # New connections are refused, and open ones are reset when they are used.
    REFUSED = auto()
    # Connections are accepted, and reset when they are used.
    RESET = auto()
    # No byte crosses the link. Afterwards, the transfers continue if their clients have waited.
    SILENCE = auto()
    # Each new request gets 503 SlowDown.
    UNAVAILABLE = auto()


@dataclass(frozen=True)
class _FaultRule:
    fault: Fault
    method: str
    path_part: str


def shrink_buffers(listener: socket.socket) -> None:
    """Give a listener's connections the segments of Ethernet, and a small window.

    With the segments and buffers of the loopback device, a sender could hand megabytes to its kernel at once.
    """
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _RECEIVE_BUFFER_BYTES)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, _SEGMENT_BYTES)


class LinkDirection:
    """One direction of the link, which all connections share."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._free_at = 0.0
        self.total_bytes = 0

    def reserve(self, size: int, bytes_per_s: float, earliest: float) -> float:
        """Queue a chunk behind the others, and return the time at which it has crossed the link."""
        with self._lock:
            self._free_at = max(self._free_at, earliest) + size / bytes_per_s
            return self._free_at

    def count(self, size: int) -> None:
        """Record a chunk that has crossed the link."""
        with self._lock:
            self.total_bytes += size


class Proxy(ThreadingHTTPServer):
    """Passes requests to the server at `upstream`. With `tls`, it serves HTTPS. It also opens tunnels for CONNECT."""

    daemon_threads = True
    # A reader opens many connections at once.
    request_queue_size = 128

    def __init__(self, upstream: str, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> None:
        super().__init__((host, 0), _Handler)
        self.upstream = urlsplit(upstream).netloc
        self.endpoint = f"{'https' if tls else 'http'}://{host}:{self.server_port}"
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        # The storage classes of archived objects, by the ends of their names. Thawed ones can be read.
        self.archived: dict[str, str] = {}
        self.thawed: set[str] = set()
        # Requests with these access keys get ExpiredToken.
        self.expired_keys: set[str] = set()
        # The ports to which CONNECT may lead.
        self.tunnel_ports: set[int] = set()
        # The requests that arrived: method, and path without the query.
        self.requests: list[tuple[str, str]] = []
        # The lengths of the requests that reached the server, and of its answers, without their headers.
        self.request_bytes: list[int] = []
        self.answer_bytes: list[int] = []
        # The time of a round trip. Each request waits this long, and so does each new connection.
        self.delay_s = 0.0
        # The bandwidth in each direction, which all connections share, and the bandwidth of a single connection.
        self.bytes_per_s = math.inf
        self.connection_bytes_per_s = math.inf
        # A body crosses the link in chunks that take this long, so that parallel transfers take turns.
        self.chunk_s = 0.01
        self.uplink = LinkDirection()
        self.downlink = LinkDirection()
        # The highest number of requests that were in progress at once. A test may reset it to 0.
        self.peak_requests = 0
        self._open_requests = 0
        self._lock = threading.Lock()
        # If set, the answers with status 429 have the header Retry-After.
        self.retry_after_s: int | None = None
        # Set by `interrupted`.
        self.outage: Outage | None = None
        self.is_closed = False
        self._rules: list[_FaultRule] = []
        self._method = ""
        self._faults: deque[Fault] = deque()
        # The server has no space for packs. Small objects still fit.
        self.full = False
        self.read_only = False
        # Set by `disturb`.
        self._random = Random()
        self._share = 0.0
        self._random_faults: Sequence[Fault] = ()

    @property
    def uploaded_bytes(self) -> int:
        """The bytes that clients have sent over the link, including headers and aborted requests."""
        return self.uplink.total_bytes

    @property
    def downloaded_bytes(self) -> int:
        """The bytes that were sent to clients over the link, including headers and aborted answers."""
        return self.downlink.total_bytes

    @contextmanager
    def failing(self, fault: Fault, method: str = "*", path_part: str = "") -> Iterator[None]:
        """During the block, apply a fault to all requests with this method whose path or query contains `path_part`."""
        rule = _FaultRule(fault, method, path_part)
        self._rules.append(rule)
        try:
            yield
        finally:
            self._rules.remove(rule)

    @contextmanager
    def interrupted(self, outage: Outage) -> Iterator[None]:
        """Interrupt the link during the block."""
        assert self.outage is None, "outages must not overlap"
        self.outage = outage
        if outage is Outage.REFUSED:
            # On Linux, the socket stops listening but keeps its port.
            socket.socket.shutdown(self.socket, socket.SHUT_RD)
        try:
            yield
        finally:
            if outage is Outage.REFUSED:
                self.server_activate()
            self.outage = None

    def inject(self, *faults: Fault, method: str = "PUT") -> None:
        """Apply faults to the next requests with this method ("*": with any), one to each."""
        self._method, self._faults = method, deque(faults)

    def disturb(self, share: float, seed: int, faults: Sequence[Fault] = _USUAL_FAULTS) -> None:
        """From now on, give this share of all requests one of `faults` at random, or cut them in the middle."""
        self._random = Random(seed)
        self._share = share
        self._random_faults = faults

    def next_fault(self, method: str, path: str) -> Fault | None:
        """Record a request, and return its fault."""
        self.requests.append((method, path.partition("?")[0]))
        if self.outage is Outage.UNAVAILABLE:
            return Fault.UNAVAILABLE
        for rule in list(self._rules):
            if rule.method in (method, "*") and rule.path_part in path:
                return rule.fault
        if self.read_only and method not in ("GET", "HEAD"):
            return Fault.DENIED
        if self.full and method == "PUT" and "/packs/" in path:
            return Fault.FULL
        if method == "GET" and path.partition("?")[0].endswith(tuple(self.archived.keys() - self.thawed)):
            return Fault.ARCHIVED
        if self._method in (method, "*"):
            with suppress(IndexError):
                return self._faults.popleft()
        if self._random.random() < self._share:
            cut = {"PUT": Fault.UPLOAD_CUT, "GET": Fault.DOWNLOAD_CUT}.get(method, Fault.SLOW_DOWN)
            fault = self._random.choice([*self._random_faults, cut])
            # S3 sends RequestTimeout only while it waits for a body. For HEAD, it would look like any other 400.
            return None if fault is Fault.REQUEST_TIMEOUT and method == "HEAD" else fault
        return None

    @contextmanager
    def count_request(self) -> Iterator[None]:
        """Count a request as in progress during the block."""
        with self._lock:
            self._open_requests += 1
            self.peak_requests = max(self.peak_requests, self._open_requests)
        try:
            yield
        finally:
            with self._lock:
                self._open_requests -= 1

    def server_bind(self) -> None:
        """Bind the listening socket, whose options the connections inherit."""
        shrink_buffers(self.socket)
        # An outage can remove the connection that `accept` was about to return.
        self.socket.settimeout(_POLL_S)
        # A socket keeps its port while it does not listen only if it has asked for that port by number.
        with socket.socket() as placeholder:
            placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            placeholder.bind(self.server_address)
            self.server_address = placeholder.getsockname()
            super().server_bind()

    def service_actions(self) -> None:
        """Pause the loop of the server, for which a socket that does not listen is always ready."""
        if self.outage is Outage.REFUSED:
            time.sleep(_POLL_S)

    def shutdown(self) -> None:
        """End the loop of the server. A socket that stops listening wakes the loop, so it need not poll often."""
        with suppress(OSError):
            socket.socket.shutdown(self.socket, socket.SHUT_RD)
        super().shutdown()

    def server_close(self) -> None:
        """Close the listening socket, and end the requests that hang."""
        self.is_closed = True
        super().server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Otherwise each answer waits 40 ms for the acknowledgement of its headers.
    disable_nagle_algorithm = True
    server: Proxy

    def log_message(self, *_: object) -> None:
        """Print nothing."""

    def handle(self) -> None:
        # A client that a test kills resets its connection. The traceback would look like a failure.
        with suppress(ConnectionError):
            time.sleep(self.server.delay_s)
            super().handle()

    def _serve(self) -> None:
        with self.server.count_request():
            self._pass()

    do_GET = do_PUT = do_HEAD = do_DELETE = do_POST = _serve  # noqa: N815

    def _pass(self) -> None:
        fault = self.server.next_fault(self.command, self.path)
        if any(f"={key}/" in self.headers.get("Authorization", "") for key in self.server.expired_keys):
            fault = Fault.EXPIRED
        length = int(self.headers.get("Content-Length", 0))
        if fault is Fault.UPLOAD_CUT:
            self._receive(length // 2)
            self.close_connection = True
            return
        body = self._receive(length)
        if fault is Fault.HANG:
            self._hang()
            return
        time.sleep(self.server.delay_s)
        if fault in _ANSWERS and fault is not Fault.ANSWER_REPLACED:
            self._refuse(fault)
            return
        upstream = http.client.HTTPConnection(self.server.upstream, timeout=60)
        try:
            upstream.request(self.command, self.path, body, dict(self.headers.items()))
            answer = upstream.getresponse()
            data = answer.read()
        except OSError:
            # The test has killed the server.
            self.close_connection = True
            return
        finally:
            upstream.close()
        self.server.request_bytes.append(len(body))
        self.server.answer_bytes.append(len(data))
        if fault is Fault.ANSWER_REPLACED:
            self._refuse(fault)
            return
        if fault is Fault.CONNECTION_RESET:
            self._reset()
        if fault is Fault.ANSWER_LOST:
            self.close_connection = True
            return
        self._relay(answer, data, is_cut=fault is Fault.DOWNLOAD_CUT)

    def _relay(self, answer: http.client.HTTPResponse, data: bytes, *, is_cut: bool) -> None:
        headers = []
        for object_name, storage_class in self.server.archived.items():
            if "list-type" in self.path:
                entry = rf"({re.escape(object_name)}</Key>.*?<StorageClass>)\w+"
                data = re.sub(entry.encode(), rb"\g<1>" + storage_class.encode(), data)
            elif self.path.endswith(object_name) and storage_class == "INTELLIGENT_TIERING":
                headers.append(("x-amz-archive-status", "ARCHIVE_ACCESS"))
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "transfer-encoding", "content-length"):
                headers.append((name, value))
        # The answer to HEAD has the length of the object, and no body.
        headers.append(("Content-Length", str(len(data)) if data else answer.getheader("Content-Length", "0")))
        self._send(answer.status, headers, data[: len(data) // 2] if is_cut else data)
        self.close_connection = is_cut

    def do_CONNECT(self) -> None:
        self.server.requests.append((self.command, self.path))
        self.close_connection = True
        port = int(self.path.rpartition(":")[2])
        self.send_response_only(200 if port in self.server.tunnel_ports else 403)
        self.end_headers()
        if port not in self.server.tunnel_ports:
            return
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as upstream:
            peers = {upstream: self.connection, self.connection: upstream}
            while (ready := select.select(list(peers), [], [], 5)[0]) and (data := ready[0].recv(65_536)):
                peers[ready[0]].sendall(data)

    def _receive(self, length: int) -> bytes:
        """Read `length` bytes of the request's body at the speed of the link."""
        header_bytes = len(self.requestline) + sum(len(f"{name}: {value}\r\n") for name, value in self.headers.items())
        crossed_at = self._cross_link(self.server.uplink, header_bytes, time.monotonic())
        chunks = []
        while length:
            chunk = self.rfile.read(min(length, self._choose_chunk_bytes()))
            if not chunk:
                raise ConnectionAbortedError("the client has given up its upload")
            crossed_at = self._cross_link(self.server.uplink, len(chunk), crossed_at)
            chunks.append(chunk)
            length -= len(chunk)
        return b"".join(chunks)

    def _send(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        """Write an answer at the speed of the link."""
        header_bytes = sum(len(f"{name}: {value}\r\n") for name, value in headers)
        crossed_at = self._cross_link(self.server.downlink, header_bytes, time.monotonic())
        self.send_response_only(status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        remaining = memoryview(body)
        while remaining:
            chunk = remaining[: self._choose_chunk_bytes()]
            crossed_at = self._cross_link(self.server.downlink, len(chunk), crossed_at)
            self.wfile.write(chunk)
            remaining = remaining[len(chunk) :]

    def _choose_chunk_bytes(self) -> int:
        bytes_per_s = min(self.server.bytes_per_s, self.server.connection_bytes_per_s)
        return int(min(max(bytes_per_s * self.server.chunk_s, _SEGMENT_BYTES), _MAX_CHUNK_BYTES))

    def _cross_link(self, direction: LinkDirection, size: int, previous_crossed_at: float) -> float:
        """Wait until a chunk has crossed the link, and return the time at which it was due."""
        earliest = max(previous_crossed_at, time.monotonic() - _CATCH_UP_S)
        crossed_at = max(
            direction.reserve(size, self.server.bytes_per_s, earliest),
            earliest + size / self.server.connection_bytes_per_s,
        )
        if (wait_s := crossed_at - time.monotonic()) > 0:
            time.sleep(wait_s)
        while self.server.outage is Outage.SILENCE:
            time.sleep(_POLL_S)
        if self.server.outage in (Outage.REFUSED, Outage.RESET):
            self._reset()
        direction.count(size)
        return crossed_at

    def _hang(self) -> None:
        """Wait until the client gives up, or the proxy is closed."""
        self.close_connection = True
        poller = select.poll()
        poller.register(self.connection, select.POLLRDHUP)
        while not self.server.is_closed and not poller.poll(100):
            pass

    def _reset(self) -> NoReturn:
        # A socket that must not linger sends RST instead of FIN, and clients treat the two differently.
        self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.connection.close()
        raise ConnectionResetError("the proxy has reset the connection")

    def _refuse(self, fault: Fault) -> None:
        status, code = _ANSWERS[fault]
        body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>injected</Message></Error>".encode()
        headers = [("Content-Length", str(len(body)))]
        if status == HTTPStatus.TOO_MANY_REQUESTS and self.server.retry_after_s is not None:
            headers.append(("Retry-After", str(self.server.retry_after_s)))
        self._send(status, headers, b"" if self.command == "HEAD" else body)


@contextmanager
def running_proxy(upstream: str, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> Iterator[Proxy]:
    """Run a proxy during the block."""
    with Proxy(upstream, tls, host) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, name="proxy")
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
