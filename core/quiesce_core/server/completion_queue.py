"""Serves the methods of a `grpc.aio` server from a completion queue of our own, on the same port.

`grpc.aio` accepts one call at a time, and gives each call several tasks, futures and thread hops. That costs several
times as much as a small read. Here the event loop takes all waiting calls from the queue at once, so they reach their
handlers in the same iteration of the loop, and can be executed as a batch.

Each method has its own allowance of calls per iteration, so a flood of reads cannot starve a health check or a drain.
That is why rare methods use the queue too: `grpc.aio` needs about six iterations to accept one call of any method.

This module replaces only the transport. It runs the handlers that `Intake` has wrapped for `grpc.aio`, and gives them a
context that behaves like gRPC's own. All rules for a call are therefore the same code in both cases.

**This is the only module that may use grpcio's private server interface.** `check_interface` tries that interface
before a daemon relies on it. See docs/decisions/0209-frequent-calls-bypass-grpc-aio.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import importlib
import queue
import secrets
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from typing import Any, cast

import grpc
import grpc.aio
import structlog

from quiesce.durations import STOP_TIMEOUT_S
from quiesce.limits import CLIENT_TIMEOUT_S, METADATA_BYTES, METADATA_HEADERS
from quiesce.rpc.credentials import Metadata
from quiesce_core.server.calls import measure_headers

# How many calls of one method are accepted in one iteration of the event loop. This bounds the length of an iteration,
# and thereby the delay of Raft's heartbeats during a flood. Further calls wait in gRPC's backlog.
_BATCHED_CALLS_PER_ITERATION = 128
_OTHER_CALLS_PER_ITERATION = 4
# gRPC represents a missing deadline by the largest possible time, in Unix seconds.
_NO_DEADLINE_S = 1e15
_NO_FLAGS = 0
_log = structlog.get_logger("server")
_has_test_call_succeeded = False


class CompletionQueueServer:
    """Takes over methods of `server`, which must not have been started yet.

    Call `start` after the server has started, and `stop` after it has stopped.

    Args:
        server: provides the port, TLS and the connections, and continues to answer calls of unknown methods.
        handlers: the handlers by `/package.Service/Method`. Each must be a client-streaming coroutine function.
        batched_methods: the methods whose concurrent calls are executed together, and should be accepted together.

    Attributes:
        accepted_calls: the number of calls so far, by method.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        handlers: Mapping[str, grpc.RpcMethodHandler[Any, Any]],
        batched_methods: Collection[str] = (),
    ) -> None:
        # Imported here, so that a grpcio without this module merely fails `check_interface`.
        self.core: Any = importlib.import_module("grpc._cython.cygrpc")
        # The server of gRPC's core is a C attribute, which only the garbage collector reveals.
        attributes = gc.get_referents(cast("Any", server)._server)  # noqa: SLF001
        (self._server,) = (attribute for attribute in attributes if isinstance(attribute, self.core.Server))
        self._queue = self.core.CompletionQueue()
        self._server.register_completion_queue(self._queue)
        # One entry for each further call that gRPC is to be asked for.
        self._wanted_methods: list[str] = []
        for method in handlers:
            self._server.register_method(method)
            allowance = _BATCHED_CALLS_PER_ITERATION if method in batched_methods else _OTHER_CALLS_PER_ITERATION
            self._wanted_methods += [method] * allowance

        self.accepted_calls = Counter[str]()
        self.loop = asyncio.get_running_loop()
        self._open_calls: set[_QueueCall] = set()
        self._handlers = handlers
        # Each call starts with a copy of these variables, so that it never inherits the identity of another caller.
        self._variables = contextvars.copy_context()
        # The queue is watched either by the event loop, or by the thread. The loop puts an item here to hand over.
        self._thread_turns = queue.SimpleQueue[None]()
        self._has_new_calls = False
        # Whether the remaining events must wait for the next iteration.
        self._is_iteration_spent = False
        self._is_stopping = False
        self._shut_down = self.loop.create_future()

    def start(self) -> None:
        """Start accepting calls."""
        threading.Thread(target=self._wait_for_events, name="quiesce-calls", daemon=True).start()
        self._request_calls()
        self._run_iteration()

    async def stop(self) -> None:
        """Wait for the handlers that the stopped server has cancelled, and then release the queue."""
        self._is_stopping = True
        self._shut_down_if_idle()
        await asyncio.wait([self._shut_down], timeout=STOP_TIMEOUT_S)
        if not self._shut_down.done():
            _log.warning("cancelled calls are still running", running=len(self._open_calls))

    def remove_call(self, call: _QueueCall) -> None:
        """Forget a call that has ended."""
        self._open_calls.remove(call)
        if self._is_stopping:
            self._shut_down_if_idle()

    def _shut_down_if_idle(self) -> None:
        # A handler sends a status when it ends, and gRPC aborts the process if the queue has been shut down by then.
        if not self._open_calls:
            self._queue.shutdown()

    def _wait_for_events(self) -> None:
        """Wake the event loop when an event arrives while it is not watching the queue. Runs in the thread."""
        while True:
            self._thread_turns.get()
            event = self._queue.poll()
            if event.completion_type == self.core.CompletionType.queue_shutdown:
                self.loop.call_soon_threadsafe(self._shut_down.set_result, None)
                return
            self.loop.call_soon_threadsafe(self._run_iteration, event)
            # The server could not stop while this variable refers to a call.
            del event

    def _run_iteration(self, first_event: Any = None) -> None:
        """Handle all waiting events. Repeat that in each iteration of the event loop, as long as new calls arrive.

        A new call reads its request in the next iteration. The thread must not watch the queue until then, because it
        would take the event that the call is about to look for.
        """
        self._is_iteration_spent = False
        try:
            if first_event is not None:
                self._handle_event(first_event)
            self.handle_waiting_events()
        finally:
            if self._has_new_calls:
                self._has_new_calls = False
                self.loop.call_soon(self._run_iteration)
            else:
                self._thread_turns.put(None)

    def _request_calls(self) -> None:
        """Ask gRPC for the wanted calls."""
        # The ValueError means that the server is stopping.
        with contextlib.suppress(ValueError):
            for method in self._wanted_methods:
                self._server.request_registered_call(self._queue, self._queue, method, method)
        self._wanted_methods.clear()

    def handle_waiting_events(self) -> None:
        """Handle the events that are in the queue now, without waiting."""
        while not self._is_iteration_spent and (event := self._queue.poll(0)).tag is not None:
            self._handle_event(event)

    def _handle_event(self, event: Any) -> None:
        """Accept a call, whose tag is its method, or report a finished operation to the callback in its tag."""
        tag = event.tag
        if type(tag) is not str:
            tag(event)
        elif event.success and not self._is_stopping:
            if not self._wanted_methods:
                self.loop.call_soon(self._request_calls)
            self._wanted_methods.append(tag)
            self._has_new_calls = True
            self.accepted_calls[tag] += 1
            self._open_calls.add(_QueueCall(self, event, self._handlers[tag], self._variables.copy()))
            # grpcio decodes all headers before we see a call, and hostile ones expand to megabytes. Let `Intake` refuse
            # such a call before the next one takes as much time and memory.
            headers = event.invocation_metadata
            if len(headers) > METADATA_HEADERS or measure_headers(headers) > METADATA_BYTES:
                self._is_iteration_spent = True


class _QueueCall:
    """Runs the handler of one call.

    The handler gets this object twice: as the iterator of its requests, and as its `grpc.aio.ServicerContext`. Only the
    parts of that class that handlers use are implemented.
    """

    __slots__ = (
        "_call", "_code", "_deadline_s", "_details", "_done_callbacks", "_handler", "_has_sent_headers", "_metadata",
        "_peer", "_server", "_trailing_metadata", "task",
    )  # fmt: skip

    def __init__(self, server: CompletionQueueServer, event: Any, handler: Any, variables: contextvars.Context) -> None:
        self._server = server
        self._handler = handler
        self._call = event.call
        self._peer: str = event.call.peer().decode(errors="replace")
        self._metadata: Metadata = event.invocation_metadata
        self._code = grpc.StatusCode.OK
        self._details = ""
        self._trailing_metadata: Metadata = ()
        self._has_sent_headers = False
        self._done_callbacks: list[Callable[[Any], object]] = []

        # gRPC converts the deadline to the wall clock on each access, so a later jump of that clock is harmless.
        unix_deadline_s: float = event.call_details.deadline
        self._deadline_s = None
        if unix_deadline_s < _NO_DEADLINE_S:
            self._deadline_s = time.monotonic() + unix_deadline_s - time.clock_gettime(time.CLOCK_REALTIME)
        self.task = server.loop.create_task(self._run_handler(), context=variables)

    def invocation_metadata(self) -> Metadata:
        return self._metadata

    def peer(self) -> str:
        return self._peer

    def time_remaining(self) -> float | None:
        return None if self._deadline_s is None else max(self._deadline_s - time.monotonic(), 0)

    def code(self) -> grpc.StatusCode | None:
        return None if self._code is grpc.StatusCode.OK else self._code

    def trailing_metadata(self) -> Metadata:
        return self._trailing_metadata

    def set_trailing_metadata(self, metadata: Metadata) -> None:
        self._trailing_metadata = metadata

    def add_done_callback(self, callback: Callable[[Any], object]) -> None:
        self._done_callbacks.append(callback)

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()) -> None:
        self._code = code
        self._details = details
        self._trailing_metadata = trailing_metadata
        raise grpc.aio.AbortError

    async def read(self) -> Any:
        operation = self._server.core.ReceiveMessageOperation(_NO_FLAGS)
        await self._start_operations([operation])
        message = operation.message()
        return grpc.aio.EOF if message is None else self._handler.request_deserializer(message)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self

    async def __anext__(self) -> Any:
        request = await self.read()
        if request is grpc.aio.EOF:
            raise StopAsyncIteration
        return request

    async def write(self, message: Any) -> None:
        if not await self._start_operations(self._build_send_operations(message)):
            raise asyncio.CancelledError

    def _start_operations(self, operations: list[Any]) -> asyncio.Future[bool]:
        """Start operations on the call. The result is False if they failed, which means that the call has ended."""
        finished = self._server.loop.create_future()
        self._call.start_server_batch(
            operations, lambda event: None if finished.done() else finished.set_result(event.success)
        )
        # A small request has arrived together with its call, so the task can usually continue without a pause.
        self._server.handle_waiting_events()
        return finished

    def _build_send_operations(self, message: Any) -> list[Any]:
        """Return the operations that send the headers, unless they have been sent, and `message`, unless it is None."""
        core = self._server.core
        operations = []
        if message is not None:
            # A handler without a serializer sends bytes.
            serialize = self._handler.response_serializer or bytes
            operations.append(core.SendMessageOperation(serialize(message), _NO_FLAGS))
        if not self._has_sent_headers:
            self._has_sent_headers = True
            operations.append(core.SendInitialMetadataOperation(None, _NO_FLAGS))
        return operations

    async def _run_handler(self) -> None:
        """Run the handler, and send its response and status. A caller that leaves cancels this task."""
        core = self._server.core
        self._call.start_server_batch([core.ReceiveCloseOnServerOperation(_NO_FLAGS)], self._cancel_handler)
        handler = self._handler.stream_unary or self._handler.stream_stream
        try:
            operations = self._build_send_operations(await handler(self, self))
        except grpc.aio.AbortError:
            operations = self._build_send_operations(None)
        except asyncio.CancelledError:
            self._code = grpc.StatusCode.CANCELLED
            operations = self._build_send_operations(None)
        except Exception as error:  # noqa: BLE001  reported to the caller, as `grpc.aio` does
            _log.exception("unexpected error")
            self._code = grpc.StatusCode.UNKNOWN
            self._details = f"Unexpected {type(error)}: {error}"
            operations = self._build_send_operations(None)

        # The caller decides how long the call remains, by reading its response or not.
        self._metadata = ()
        code_number = self._code.value[0]
        operations.append(
            core.SendStatusFromServerOperation(self._trailing_metadata, code_number, self._details, _NO_FLAGS)
        )
        self._call.start_server_batch(operations, self._finish)
        # gRPC counts a call towards its connection's limit until we release it. If the answered calls of a large batch
        # waited for the next iteration, gRPC would refuse the calls with which the client replaces them.
        self._server.handle_waiting_events()

    def _cancel_handler(self, _event: Any) -> None:
        """Cancel the handler when the call has ended. Normally the handler has returned by then."""
        self.task.cancel()

    def _finish(self, _event: Any) -> None:
        """Release the call's resources, once its response has been sent or its caller has left."""
        # The server cannot stop while a call is referenced, and a traceback may keep this object alive.
        self._call = None
        self._server.remove_call(self)
        for callback in self._done_callbacks:
            callback(self)
        self._done_callbacks.clear()


async def check_interface() -> str:
    """Make a call through a temporary `CompletionQueueServer`. Return why that failed, or "" if it worked.

    Once the call has worked, this process does not repeat it.
    """
    global _has_test_call_succeeded  # noqa: PLW0603  a process loads grpcio only once
    if _has_test_call_succeeded:
        return ""
    try:
        await _make_test_call()
    except Exception as error:  # noqa: BLE001  a changed interface can fail in any way
        return f"{type(error).__name__}: {error}"
    _has_test_call_succeeded = True
    return ""


async def _make_test_call() -> None:
    method = "/quiesce.Check/Echo"
    request = b"request"
    header = ("check", "header")

    async def echo(_: object, context: Any) -> Any:
        if context.time_remaining() is not None and header in context.invocation_metadata():
            context.set_trailing_metadata((header,))
        return await context.read()

    # An abstract socket needs neither a writable directory nor a network interface.
    address = f"unix-abstract:quiesce-{secrets.token_hex(16)}"
    server = grpc.aio.server()  # noqa: TID251
    handler = grpc.stream_unary_rpc_method_handler(echo, request_deserializer=bytes, response_serializer=bytes)
    queue_server = CompletionQueueServer(server, {method: handler})
    if sys.platform == "linux":
        server.add_insecure_port(address)
    else:
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    queue_server.start()
    try:
        async with grpc.aio.insecure_channel(address, options=[("grpc.enable_http_proxy", 0)]) as channel:  # noqa: TID251
            call_echo: Any = channel.unary_unary(method)
            call = call_echo(request, metadata=(header,), timeout=CLIENT_TIMEOUT_S)
            if await call != request or header not in tuple(await call.trailing_metadata()):
                raise ValueError("the request, its metadata or its deadline was not passed on correctly")
    finally:
        async with asyncio.timeout(CLIENT_TIMEOUT_S):
            await server.stop(None)
            await queue_server.stop()
