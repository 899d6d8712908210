"""gRPC without sockets. The product's clients reach a server in memory by its address, as they reach any other.

Messages are serialized, and pass the real intake. A handler runs in the event loop of its caller, so it also works in
virtual time. If a handler raises anything but a QuiesceError, the caller gets that exception with its traceback.
"""

import asyncio
import contextvars
import itertools
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, NoReturn

import grpc.aio
import pytest

from quiesce.client import connections
from quiesce.limits import OPEN_CALLS
from quiesce.rpc import open_channel
from quiesce_core.server.admission import Intake, ServerPools
from quiesce_core.server.shares import AdmissionController, Pool
from tests.support.cleanup import call_after_test

# No real server of the tests listens on this loopback address.
_HOST = "127.0.0.99"
_ports = itertools.cycle(range(1, 50_000))
_listeners: dict[str, Listener] = {}
_patch = pytest.MonkeyPatch()


class Listener:
    """An address in memory. `on_response` may change a message before the client gets it."""

    def __init__(self, get_services: Callable[[], Services]) -> None:
        self.address = f"{_HOST}:{next(_ports)}"
        self.get_services = get_services
        self.is_reachable = True
        self.on_response: Callable[[Any], object] = lambda _: None
        if not _listeners:
            _patch.setattr(connections, "open_channel", _open_channel)
            _patch.setattr(connections, "wait_for_pending_results", partial(asyncio.sleep, 0))
        _listeners[self.address] = self

    def close(self) -> None:
        self.is_reachable = False
        _listeners.pop(self.address, None)
        if not _listeners:
            _patch.undo()


class Services:
    """Add servicers to `grpc`, as to that of an `RpcServer`. The options are those of `Intake`."""

    def __init__(self, **options: Any) -> None:
        self._handlers: list[Any] = []
        self.admission = AdmissionController(_HOST)
        server: Any = self
        calls = self.admission.create_pool("calls", OPEN_CALLS)
        options.setdefault("authorizer", None)
        self.pools = ServerPools(self.admission)
        self.intake = Intake(server, self.pools, calls, **options)
        self.grpc = self.intake.as_server

    def add_generic_rpc_handlers(self, handlers: Iterable[Any]) -> None:
        self._handlers += handlers

    def find_handler(self, method: str) -> Any:
        for handlers in self._handlers:
            if handler := handlers.service(SimpleNamespace(method=method)):
                return handler
        raise _build_error(grpc.StatusCode.UNIMPLEMENTED, method)


class MemoryServer(Services):
    """Services that answer at `address` until the test ends."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        listener = Listener(lambda: self)
        self.address = listener.address
        self.close = listener.close
        call_after_test(self.close)


class MemoryRpcServer(MemoryServer):
    """Takes the place of a daemon's `RpcServer`. It has no TLS, users, health checks or reflection."""

    authorizer = None

    def create_intake(self, calls: Pool, **options: Any) -> Intake:
        server: Any = self
        return Intake(server, self.pools, calls, authorizer=None, **options)

    async def set_serving(self, _service: str, _serving: bool) -> None:
        """Do nothing, because there are no health checks."""

    async def start(self, _services: Iterable[str]) -> None:
        """Do nothing, because the server already answers."""

    async def stop(self, _grace_s: float = 0) -> None:
        self.close()


def _open_channel(address: str, *arguments: Any, **options: Any) -> Any:
    return _Channel(address) if address.startswith(f"{_HOST}:") else open_channel(address, *arguments, **options)


def _build_error(code: grpc.StatusCode, details: str, metadata: Iterable[Any] = ()) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(*metadata), details)


class _Channel:
    def __init__(self, address: str) -> None:
        self.address = address
        self.handler_tasks: set[asyncio.Task[None]] = set()

    def unary_unary(self, method: str, request_serializer: Any, response_deserializer: Any = bytes, **_: Any) -> Any:
        def start_call(request: Any, **options: Any) -> _Call:
            return _Call(self, method, request_serializer(request), response_deserializer, **options)

        return start_call

    # Stubs ask for all four kinds. Streams of requests are not supported, and fail in the serializer.
    unary_stream = stream_unary = stream_stream = unary_unary

    def get_state(self) -> grpc.ChannelConnectivity:
        return grpc.ChannelConnectivity.READY

    async def close(self) -> None:
        for task in self.handler_tasks:
            task.cancel()
        await asyncio.gather(*self.handler_tasks, return_exceptions=True)


class _Call:
    """The client's end of a call."""

    def __init__(
        self,
        channel: _Channel,
        method: str,
        request: bytes,
        parse_response: Callable[[bytes], Any],
        timeout: float | None = None,
        metadata: Any = (),
    ) -> None:
        self._listener = _listeners.get(channel.address)
        self._parse_response = parse_response
        self._context = _Context(request, metadata, timeout)
        # A server does not see the context variables of its caller.
        self._task = asyncio.create_task(self._serve(method), context=contextvars.Context())
        self._task.add_done_callback(self._context.end)
        self._task.add_done_callback(channel.handler_tasks.discard)
        channel.handler_tasks.add(self._task)

    async def _serve(self, method: str) -> None:
        if self._listener is None or not self._listener.is_reachable:
            raise _build_error(grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses: Connection refused")
        handler = self._context.handler = self._listener.get_services().find_handler(method)
        try:
            async with asyncio.timeout(self._context.time_remaining()):
                response = await (handler.stream_unary or handler.stream_stream)(None, self._context)
        except TimeoutError:
            raise _build_error(grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded") from None
        if handler.stream_unary:
            await self._context.write(response)

    async def read(self) -> Any:
        try:
            message = await self._context.responses.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        self._context.window.release()
        if isinstance(message, BaseException):
            raise message
        if self._listener is None or not self._listener.is_reachable:
            raise _build_error(grpc.StatusCode.UNAVAILABLE, "connection reset")
        if message is not grpc.aio.EOF:
            message = self._parse_response(message)
            self._listener.on_response(message)
        return message

    async def initial_metadata(self) -> None:
        """Wait until cancelled. Here a response arrives at once, so its headers are never ahead of it."""
        await asyncio.Event().wait()

    async def trailing_metadata(self) -> tuple[()]:
        return ()

    def cancel(self) -> None:
        self._task.cancel()

    def __await__(self) -> Generator[Any, None, Any]:
        return self.read().__await__()

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not grpc.aio.EOF:
            yield message


class _Context:
    """The server's end of a call."""

    def __init__(self, request: bytes, metadata: Any, timeout_s: float | None) -> None:
        self.handler: Any = None
        self.responses: asyncio.Queue[Any] = asyncio.Queue()
        # Flow control: a handler is at most one message ahead of its client.
        self.window = asyncio.Semaphore()
        self._request = request
        self._metadata = metadata
        self._timeout_s = timeout_s
        self._code = grpc.StatusCode.OK
        self._done_callbacks: list[Callable[[Any], None]] = []
        self.add_done_callback = self._done_callbacks.append

    def end(self, task: asyncio.Task[None]) -> None:
        error = _build_error(grpc.StatusCode.CANCELLED, "Cancelled") if task.cancelled() else task.exception()
        self.responses.put_nowait(error or grpc.aio.EOF)
        for callback in self._done_callbacks:
            callback(self)

    async def read(self) -> Any:
        return self.handler.request_deserializer(self._request)

    async def write(self, message: Any) -> None:
        await self.window.acquire()
        self.responses.put_nowait((self.handler.response_serializer or bytes)(message))

    async def abort(self, code: grpc.StatusCode, details: str, metadata: Any) -> NoReturn:
        self._code = code
        raise _build_error(code, details, metadata)

    def trailing_metadata(self) -> tuple[()]:
        return ()

    def code(self) -> grpc.StatusCode:
        return self._code

    def peer(self) -> str:
        return "ipv4:127.0.0.1:50000"

    def invocation_metadata(self) -> Any:
        return self._metadata

    def time_remaining(self) -> float | None:
        return self._timeout_s
