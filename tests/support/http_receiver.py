"""A real HTTP server that receives the reports of webhooks, and heartbeats."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

_LOGIN_PATH = "/log-in"


class HttpReceiver(ThreadingHTTPServer):
    """Records the requests that it accepts. `status` is its answer; 0: it never answers."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.refused_count = 0
        # The bodies of POST requests, and the paths of GET requests.
        self.reports: list[dict[str, Any]] = []
        self.heartbeats: list[str] = []
        self.lock = threading.Lock()
        self.ended = threading.Event()


class _Handler(BaseHTTPRequestHandler):
    server: HttpReceiver

    def do_POST(self) -> None:
        assert self.headers["Content-Type"] == "application/json"
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self._answer(self.server.reports, body)

    def do_GET(self) -> None:
        if self.path == _LOGIN_PATH:
            self.send_response(200)
            self.end_headers()
        else:
            self._answer(self.server.heartbeats, self.path)

    def _answer(self, accepted: list[Any], request: object) -> None:
        status = self.server.status
        with self.server.lock:
            if status == 200:
                accepted.append(request)
            else:
                self.server.refused_count += 1
        if not status:
            self.server.ended.wait(60)
            return
        self.send_response(status)
        self.send_header("Location", _LOGIN_PATH)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running_receiver() -> Iterator[HttpReceiver]:
    """Run a receiver during the block."""
    with HttpReceiver() as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.ended.set()
            receiver.shutdown()
