"""Protects the HTTP server from connection floods and slow clients.

Each connection takes a pool slot before its TLS handshake, and is closed if its request headers do not arrive in time.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import h11
import uvicorn
from starlette.types import ASGIApp
from uvicorn.protocols.http.h11_impl import H11Protocol

from quiesce.errors import FileUnusable, ServerOverloaded
from quiesce.limits import HTTP_HEADER_BYTES, HTTP_HEADER_S, HTTP_HEADERS, HTTP_PIPELINED_BYTES
from quiesce_core.server.shares import Pool, Principal, Slot

# How long open requests may continue when the server shuts down.
SHUTDOWN_GRACE_S = 5


class HttpConnection(socket.socket):
    """An accepted socket. It holds a slot until asyncio closes it, which also happens after a failed TLS handshake."""

    def __init__(self, fileno: int) -> None:
        super().__init__(fileno=fileno)
        self.slot: Slot | None = None
        self.cleanup = contextlib.ExitStack()
        self._header_timer: asyncio.TimerHandle | None = None
        self._start_header_timer()

    @contextlib.contextmanager
    def serve_request(self) -> Iterator[None]:
        """Suspend the header timeout during a request. Afterwards, restart it and allow eviction again.

        We need our own timeout because uvicorn only limits the idle time before a request's first byte.
        """
        self._cancel_header_timer()
        try:
            yield
        finally:
            if self.slot is not None and self.slot.amount:
                self.slot.evict = self.disconnect
                self._start_header_timer()

    def protect(self) -> None:
        """Exempt this connection from eviction until its current, authenticated request finishes."""
        if self.slot is not None:
            self.slot.evict = None

    def disconnect(self) -> None:
        """Shut down the connection, which causes asyncio to close the socket."""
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
    """A listening socket that counts connections on accept, because asyncio reports them only after the TLS handshake.

    When the pool is full, the oldest connection from the busiest address is closed.

    Args:
        listener: the socket to take over.
        pool: provides one slot per connection.
        connections: kept up to date with the open connections, keyed by client address and port.
    """

    def __init__(self, listener: socket.socket, pool: Pool, connections: dict[tuple[str, int], HttpConnection]) -> None:
        super().__init__(fileno=listener.detach())
        self._pool = pool
        self._connections = connections
        self._must_pause = False

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection and count it against the connection limit.

        If the limit is reached, the pool either evicts an older connection or rejects the new one. asyncio calls this
        method in a loop, and raising BlockingIOError makes it return to the event loop.
        """
        if self._must_pause:
            # The previous call evicted a connection. Let asyncio close that socket before it accepts more.
            self._must_pause = False
            raise BlockingIOError

        accepted, client = super().accept()
        connection = HttpConnection(accepted.detach())
        principal = Principal.from_address(client[0])
        needs_eviction = not self._pool.has_share(principal)
        self._must_pause = needs_eviction
        try:
            slot = self._pool.acquire(principal, evict=connection.disconnect)
        except ServerOverloaded:
            connection.close()
            self._must_pause = False
            raise BlockingIOError from None

        host_and_port = client[:2]
        connection.slot = connection.cleanup.enter_context(slot)
        self._connections[host_and_port] = connection
        connection.cleanup.callback(self._connections.pop, host_and_port, None)
        return connection, client


class _LimitedParser(h11.Connection):
    """Refuses requests that would hold too much memory. uvicorn responds with 400, and closes the connection."""

    def next_event(self) -> Any:
        event = super().next_event()
        if isinstance(event, h11.Request):
            if len(event.headers) > HTTP_HEADERS:
                raise h11.RemoteProtocolError("the request has too many headers")
            # uvicorn reads from the socket again for each request, however many earlier ones are still in the buffer.
            unparsed_data, _ = self.trailing_data
            if len(unparsed_data) > HTTP_PIPELINED_BYTES:
                raise h11.RemoteProtocolError("too many requests are pipelined")
        return event


class _LimitedProtocol(H11Protocol):
    """uvicorn's HTTP/1.1 protocol with a `_LimitedParser`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.conn = _LimitedParser(h11.SERVER, max_incomplete_event_size=HTTP_HEADER_BYTES)


class HttpServer(uvicorn.Server):
    """Serves an ASGI application on a `CountingListener`. If `https` is None, connections are not encrypted."""

    def __init__(self, application: ASGIApp, https: ssl.SSLContext | None) -> None:
        config = uvicorn.Config(
            application,
            http=_LimitedProtocol,
            ws="none",
            lifespan="off",
            log_config=None,
            ssl_context_factory=None if https is None else lambda _config, _default: https,
            # Any client could flood the log with uvicorn's warnings.
            log_level="error",
            access_log=False,
            # Any client can forge `X-Forwarded-For`.
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=SHUTDOWN_GRACE_S,
        )
        super().__init__(config)

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave signal handling to the caller."""
        yield


def create_https_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a server-side TLS context.

    Raises:
        FileUnusable: a file cannot be read, or the certificate does not match the key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key)
    except (OSError, ssl.SSLError) as error:
        raise FileUnusable(file=certificate, detail=f"loading it with the key {key} failed: {error}") from None
    return context
