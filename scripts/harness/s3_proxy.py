"""A proxy in front of an object store that records the requests and injects faults. It runs in threads."""

from __future__ import annotations

import http.client
import re
import select
import socket
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from random import Random
from urllib.parse import urlsplit


class Fault(Enum):
    """What happens to one request."""

    # The server carries the request out, but the answer does not arrive, or is an error.
    ANSWER_LOST = auto()
    ANSWER_REPLACED = auto()
    CONNECTION_RESET = auto()
    # The connection breaks in the middle.
    UPLOAD_CUT = auto()
    DOWNLOAD_CUT = auto()
    # The server refuses the request.
    CONFLICT = auto()
    SLOW_DOWN = auto()
    FULL = auto()
    EXPIRED = auto()
    CLOCK = auto()
    ARCHIVED = auto()
    DENIED = auto()


_ANSWERS = {
    Fault.ANSWER_REPLACED: (503, "ServiceUnavailable"),
    Fault.CONFLICT: (409, "ConditionalRequestConflict"),
    Fault.SLOW_DOWN: (429, "SlowDown"),
    Fault.FULL: (507, "InsufficientStorage"),
    Fault.EXPIRED: (400, "ExpiredToken"),
    Fault.CLOCK: (403, "RequestTimeTooSkewed"),
    Fault.ARCHIVED: (403, "InvalidObjectState"),
    Fault.DENIED: (403, "AccessDenied"),
}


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
        # Each request waits this long, as if the server were far away.
        self.delay_s = 0.0
        self._method = ""
        self._faults: deque[Fault] = deque()
        # The server has no space for packs. Small objects still fit.
        self.full = False
        self.read_only = False
        # Set by `disturb`.
        self._random, self._share = Random(), 0.0

    def inject(self, *faults: Fault, method: str = "PUT") -> None:
        """Apply faults to the next requests with this method ("*": with any), one to each."""
        self._method, self._faults = method, deque(faults)

    def disturb(self, share: float, seed: int) -> None:
        """From now on, apply faults that pass to this share of all requests, at random."""
        self._random, self._share = Random(seed), share

    def next_fault(self, method: str, path: str) -> Fault | None:
        """Record a request, and return its fault."""
        self.requests.append((method, path.partition("?")[0]))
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
            return self._random.choice([Fault.ANSWER_LOST, Fault.ANSWER_REPLACED, Fault.SLOW_DOWN, cut])
        return None


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    # Otherwise each answer waits 40 ms for the acknowledgement of its headers.
    disable_nagle_algorithm = True
    server: Proxy

    def log_message(self, *_: object) -> None:
        """Print nothing."""

    def handle(self) -> None:
        # A client that a test kills resets its connection. The traceback would look like a failure.
        with suppress(ConnectionResetError, BrokenPipeError):
            super().handle()

    def _pass(self) -> None:
        fault = self.server.next_fault(self.command, self.path)
        if any(f"={key}/" in self.headers.get("Authorization", "") for key in self.server.expired_keys):
            fault = Fault.EXPIRED
        length = int(self.headers.get("Content-Length", 0))
        if fault is Fault.UPLOAD_CUT:
            self.rfile.read(length // 2)
            self.close_connection = True
            return
        body = self.rfile.read(length)
        if fault in _ANSWERS and fault is not Fault.ANSWER_REPLACED:
            self._refuse(fault)
            return
        time.sleep(self.server.delay_s)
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
        if fault in (Fault.ANSWER_LOST, Fault.CONNECTION_RESET):
            self._disconnect(fault)
            return
        self.send_response_only(answer.status)
        for object_name, storage_class in self.server.archived.items():
            if "list-type" in self.path:
                entry = rf"({re.escape(object_name)}</Key>.*?<StorageClass>)\w+"
                data = re.sub(entry.encode(), rb"\g<1>" + storage_class.encode(), data)
            elif self.path.endswith(object_name) and storage_class == "INTELLIGENT_TIERING":
                self.send_header("x-amz-archive-status", "ARCHIVE_ACCESS")
        for name, value in answer.getheaders():
            if name.lower() not in ("connection", "transfer-encoding", "content-length"):
                self.send_header(name, value)
        # The answer to HEAD has the length of the object, and no body.
        self.send_header("Content-Length", str(len(data) or answer.getheader("Content-Length", "0")))
        self.end_headers()
        self.wfile.write(data[: len(data) // 2] if fault is Fault.DOWNLOAD_CUT else data)
        self.close_connection = fault is Fault.DOWNLOAD_CUT

    do_GET = do_PUT = do_HEAD = do_DELETE = do_POST = _pass  # noqa: N815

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

    def _disconnect(self, fault: Fault) -> None:
        self.close_connection = True
        if fault is Fault.CONNECTION_RESET:
            # A socket that must not linger sends RST instead of FIN, and clients treat the two differently.
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()

    def _refuse(self, fault: Fault) -> None:
        status, code = _ANSWERS[fault]
        body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>injected</Message></Error>".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


@contextmanager
def running_proxy(upstream: str, tls: ssl.SSLContext | None = None, host: str = "127.0.0.1") -> Iterator[Proxy]:
    """Run a proxy during the block."""
    with Proxy(upstream, tls, host) as proxy:
        thread = threading.Thread(target=proxy.serve_forever, name="proxy", args=(0.01,))
        thread.start()
        try:
            yield proxy
        finally:
            proxy.shutdown()
            thread.join()
