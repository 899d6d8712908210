"""The connections of the HTTP server: each is counted before its TLS handshake, and must send its requests in time."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Iterator
from typing import Any

import uvicorn
from starlette.types import ASGIApp

from quiesce.errors import ServerOverloaded
from quiesce.limits import HTTP_HEADER_BYTES, HTTP_HEADER_S
from quiesce_core.server.shares import Pool, Principal, Slot

# Seconds for open requests when the server stops.
SHUTDOWN_GRACE_S = 5


class HttpConnection(socket.socket):
    """An accepted socket. It holds a slot until asyncio closes it, also after a failed TLS handshake."""

    def __init__(self, fileno: int) -> None:
        super().__init__(fileno=fileno)
        self.slot: Slot | None = None
        self.cleanup = contextlib.ExitStack()
        self._header_timer: asyncio.TimerHandle | None = None
        self._start_header_timer()

    @contextlib.contextmanager
    def serve_request(self) -> Iterator[None]:
        """Stop the time for the next request during this one. uvicorn limits only the pause before its first byte."""
        self._cancel_header_timer()
        try:
            yield
        finally:
            if self.slot is not None and self.slot.amount:
                self.slot.evict = self.disconnect
                self._start_header_timer()

    def protect(self) -> None:
        """Do not evict this connection until its request ends, because the request has a user."""
        if self.slot is not None:
            self.slot.evict = None

    def disconnect(self) -> None:
        """End the connection. asyncio notices that, and closes the socket."""
        with contextlib.suppress(OSError):
            self.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the socket, and release its slot."""
        self._cancel_header_timer()
        self.cleanup.close()
        super().close()

    def _start_header_timer(self) -> None:
        self._cancel_header_timer()
        self._header_timer = asyncio.get_running_loop().call_later(HTTP_HEADER_S, self.disconnect)

    def _cancel_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None


class CountingListener(socket.socket):
    """A listening socket for asyncio, which itself shows a connection only after the TLS handshake.

    If the pool has no free slot, the oldest connection of the busiest address is closed.

    Args:
        listener: the socket to take over.
        pool: has the slots.
        connections: gets each open connection, by the address and the port of its client.
    """

    def __init__(self, listener: socket.socket, pool: Pool, connections: dict[tuple[str, int], HttpConnection]) -> None:
        super().__init__(fileno=listener.detach())
        self._pool = pool
        self._connections = connections
        self._must_pause = False

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept and count a connection."""
        if self._must_pause:
            # asyncio accepts in a loop. It must first get the chance to close the socket that has lost its slot.
            self._must_pause = False
            raise BlockingIOError
        accepted, client = super().accept()
        connection = HttpConnection(accepted.detach())
        principal = Principal.from_address(client[0])
        self._must_pause = not self._pool.has_share(principal)
        try:
            slot = self._pool.acquire(principal, evict=connection.disconnect)
        except ServerOverloaded:
            connection.close()
            self._must_pause = False
            raise BlockingIOError from None
        connection.slot, self._connections[client[:2]] = connection.cleanup.enter_context(slot), connection
        connection.cleanup.callback(self._connections.pop, client[:2], None)
        return connection, client


class HttpServer(uvicorn.Server):
    """Serves an application on a `CountingListener`. `https` None: connections are plain text."""

    def __init__(self, application: ASGIApp, https: ssl.SSLContext | None) -> None:
        config = uvicorn.Config(
            application,
            http="h11",
            ws="none",
            lifespan="off",
            log_config=None,
            ssl_context_factory=None if https is None else lambda _config, _default: https,
            # Anyone can cause warnings.
            log_level="error",
            access_log=False,
            # Anyone can send `X-Forwarded-For`.
            proxy_headers=False,
            server_header=False,
            h11_max_incomplete_event_size=HTTP_HEADER_BYTES,
            timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
        )
        super().__init__(config)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signals to the caller."""
        yield
