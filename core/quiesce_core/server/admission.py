"""Admission control: the checks that every gRPC call passes before its handler runs. `Intake` applies them.

gRPC normally reads a whole request before it calls the handler. A limit inside the handler would come too late, because
large batches from a thousand callers could already be in memory. The intake therefore registers every handler as
client-streaming, which looks the same on the wire, and runs each check before the work that it limits:

1. Check the size of the headers. Unless they contain a known token, wait for a turn (`shares.py`).
2. Authenticate and authorize the caller (`access.py`). This yields the principal that resources are charged to.
3. Acquire a call slot from the principal's fair share.
4. Acquire a receive slot, and read the request (`receiving.py`).
5. Check the request's size and element count, and only then parse it.
6. Authenticate the caller again, because its access may have been revoked since the call began.

The intake also converts a handler's QuiesceError to a gRPC status, and enforces the caller's maximum response size,
which is 4 MiB by default in gRPC clients. Handlers use `paginate` to fit a list into that limit. It makes the
caller's deadline available to the handler, and sends the keepalives of streams (`calls.py`).
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Container,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import AbstractContextManager, aclosing, asynccontextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol, cast

import grpc
import grpc.aio
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from quiesce.durations import LOCAL_POLL_S
from quiesce.errors import (
    DeadlineExceeded,
    InvalidRequest,
    MaxResponseBytesExceeded,
    QuiesceError,
    RequestTooLarge,
    wrap_errors_after_change,
)
from quiesce.limits import (
    IN_FLIGHT_RESPONSES_BYTES,
    MESSAGE_BYTES,
    METADATA_BYTES,
    METADATA_HEADERS,
    OPEN_REQUESTS_BYTES,
    REQUEST_BYTES,
    REQUEST_BYTES_BY_METHOD,
    REQUEST_ELEMENTS,
    REQUEST_STREAMS,
    REQUEST_TEXT,
    RESPONSE_BYTES,
    TOKEN_CHECKS,
    UNAUTHENTICATED_CALLS,
    UNAUTHENTICATED_REQUEST_S,
)
from quiesce.rpc.credentials import Metadata
from quiesce.rpc.error_status import abort_call, to_grpc_status
from quiesce_core._native import MessageShape
from quiesce_core.server.access import (
    Authorizer,
    Caller,
    DeniedRequestReader,
    MethodAccess,
    check_not_revoked,
    confirm_caller,
)
from quiesce_core.server.calls import (
    KEEPALIVE,
    CallScope,
    ConnectionCloser,
    Context,
    ResponseStream,
    find_origin,
    get_peer_host,
    get_remaining_timeout_s,
    measure_headers,
)
from quiesce_core.server.measurements import (
    IS_CLIENT_CALL,
    MethodCounts,
    RecentCalls,
    RequestCounts,
    is_client_request,
)
from quiesce_core.server.receiving import RequestReader
from quiesce_core.server.shares import (
    OWN_WORK,
    PRINCIPAL,
    SOLE_USER,
    AdmissionController,
    EvictableBlock,
    Pool,
    Principal,
    Slot,
    TurnQueue,
)

AdmissionCheck = Callable[[Context], None] | None
# Smaller messages are not charged to a pool. Even one per open call takes no more memory than a few large messages.
_SMALL_MESSAGE_BYTES = 32 << 10
# The cache must be bounded, because a catch-all service that refuses every call matches any method name.
_HANDLER_CACHE_SIZE = 1_000
# A response stream is aborted if the caller reads nothing for this long.
STALL_S = 60.0
# How long a denial waits for the request that its audit entry describes.
_DENIED_REQUEST_S = 1.0
# An allowance for the tag and length prefix of one protobuf field.
_FIELD_OVERHEAD_BYTES = 5
# A call with more headers than this has bypassed gRPC's limit, and the other calls that its connection may start could
# take over 100 MiB in gRPC's backlog. Below this, closing the connection would only let the caller start again sooner.
_HOSTILE_HEADERS = 2_048
# The magic bytes of gzip and deflate. As protobuf tags, they are invalid or mean field 15, which starts no request.
_COMPRESSED_PREFIXES = (b"\x1f\x8b", b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
_clock = time.monotonic


class ServerPools:
    """The resource pools shared by all services of a gRPC server."""

    def __init__(self, admission: AdmissionController) -> None:
        self.token_checks = admission.create_pool("token_checks", TOKEN_CHECKS, unauthenticated_share=1)
        self.reader = RequestReader(admission)
        self.request_streams = admission.create_pool("request_streams", REQUEST_STREAMS)
        self.request_bytes = admission.create_pool("request_bytes", OPEN_REQUESTS_BYTES)
        self.response_bytes = admission.create_pool("response_bytes", IN_FLIGHT_RESPONSES_BYTES)
        waiting_calls = admission.create_pool("unauthenticated_calls", UNAUTHENTICATED_CALLS, unauthenticated_share=1)
        self._turns = TurnQueue(waiting_calls)
        self.closer = ConnectionCloser()

    def check_headers(self, context: Context) -> None:
        """Raise InvalidRequest if a call's headers exceed the limits, and close the connection of a hostile caller."""
        headers = cast("Metadata", context.invocation_metadata() or ())
        if len(headers) > _HOSTILE_HEADERS:
            self.closer.close_connection(context.peer())
        # gRPC enforces this limit itself only after the client has acknowledged the server's settings.
        if measure_headers(headers) > METADATA_BYTES:
            raise InvalidRequest(detail=f"the call's headers are larger than {METADATA_BYTES} bytes")
        if len(headers) > METADATA_HEADERS:
            raise InvalidRequest(detail=f"the call has {len(headers)} headers, but the limit is {METADATA_HEADERS}")

    async def wait_for_turn(self, context: Context) -> None:
        """Wait until the server has time for a caller who has not authenticated. Raises ServerOverloaded."""
        principal = Principal.from_address(get_peer_host(context))
        timeout_s = min(get_remaining_timeout_s(context), UNAUTHENTICATED_REQUEST_S)
        await self._turns.wait_for_turn(principal, context.peer(), timeout_s)

    def limit_unread_response(self, context: Context, slot: Slot) -> None:
        """Keep an unauthenticated caller from holding a finished call open by never reading its small response.

        The call keeps its slot until it has really ended. gRPC sends a status only after the response, so the only way
        to end the call is to close its connection. An eviction does not close it at once, because the response may be
        on its way to a follower or a proxy, whose connection also carries the calls of other users.
        """

        def close_connection_after(timeout_s: float) -> None:
            timer = asyncio.get_running_loop().call_later(timeout_s, self.closer.close_connection, slot.connection)
            context.add_done_callback(cast("Any", lambda _: timer.cancel()))

        slot.evict = partial(close_connection_after, UNAUTHENTICATED_REQUEST_S)
        # A stream may have been evicted already.
        close_connection_after(STALL_S if slot.amount else UNAUTHENTICATED_REQUEST_S)


ErrorTranslator = Callable[[QuiesceError], Awaitable[QuiesceError]]
# Runs before a handler. It may fill in fields of the request, or reject it by raising an error.
RequestHook = Callable[[Any], Awaitable[None]]
HandlerWrapper = Callable[[str, Callable[..., Any]], Callable[..., Any]]


class Intake:
    """Applies admission control to gRPC services. Register servicers with an intake instead of with the server.

    Methods are identified by their full name, `/package.Service/Method`.

    Args:
        server: the server that the wrapped handlers are registered with.
        pools: the server-wide resource pools.
        calls: limits the open calls to these services. A call stays open until the caller has received the response.
        authorizer: authenticates callers. If None, all calls are allowed.
        admit: per-method checks that run before the request is read, to reject calls that would fail anyway.
        packed: the methods whose handlers return already serialized responses.
        traffic: where to count each method's calls, if they are reads or writes of clients.
        requests: counts calls for the metrics.
        translate_error: maps a raised error to the error that is sent to the caller.
        wrap_handler: takes a method name and its handler, and returns the handler to use for admitted calls.
        hook_builders: functions that take a method name, and return a request hook for it or None.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        pools: ServerPools,
        calls: Pool,
        *,
        authorizer: Authorizer | None,
        admit: Mapping[str, Callable[[Context], None]] | None = None,
        packed: Container[str] = (),
        traffic: Mapping[str, RecentCalls] | None = None,
        requests: RequestCounts | None = None,
        translate_error: ErrorTranslator | None = None,
        wrap_handler: HandlerWrapper = lambda _, handler: handler,
        hook_builders: Sequence[Callable[[str], RequestHook | None]] = (),
    ) -> None:
        """Set up admission control for a group of services on `server`. `calls` limits their open calls.

        `admit` (checks that run before a request is read), `packed` (methods that return serialized responses) and
        `traffic` are all keyed by full method name.
        """
        self._server = server
        self._pools = pools
        self.calls = calls
        self._authorizer = authorizer
        self._admission_checks = dict(admit or {})
        self._packed_methods = packed
        self._traffic = dict(traffic or {})
        self._requests = requests or RequestCounts()
        self._translate_error = translate_error
        self._wrap_handler = wrap_handler
        self._hook_builders = hook_builders
        # The handlers of all generated services, before they are wrapped.
        self._handlers: dict[str, Any] = {}

    @property
    def as_server(self) -> grpc.aio.Server:
        """This intake, typed as the server that generated code expects."""
        return cast("grpc.aio.Server", self)

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Register a service's handlers behind the admission checks. Called by generated code."""
        self._server.add_generic_rpc_handlers([_LimitedHandlers(self, handler) for handler in handlers])

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        """Remember a service's handlers for `wrap_all_handlers`. Called by generated code."""
        for name, handler in handlers.items():
            # As in `grpc.aio`, the first handler of a method wins.
            self._handlers.setdefault(f"/{service}/{name}", handler)

    def wrap_all_handlers(self) -> dict[str, grpc.RpcMethodHandler[Any, Any]]:
        """Return the handlers of all generated services behind the admission checks, by method."""
        return {method: self.wrap_with_limits(method, handler) for method, handler in self._handlers.items()}

    async def wait_until_idle(self, timeout_s: float) -> bool:
        """Wait until all calls have finished. Return False on timeout."""
        deadline_s = _clock() + timeout_s
        while self.calls.used and _clock() < deadline_s:  # noqa: ASYNC110
            # This polls, because a notification would slow down every call, for a wait that happens once.
            await asyncio.sleep(LOCAL_POLL_S)
        return not self.calls.used

    def wrap_with_limits(self, method: str, handler: Any) -> Any:
        """Wrap a method's gRPC handler in the server's middleware.

        From the outside in, the layers are metrics, admission control, `wrap_handler`, auditing, and request hooks.
        The result is always a client-streaming handler, so that gRPC does not read a request before it is admitted.
        """
        access = MethodAccess(self._authorizer, method)
        admit = self._admission_checks.get(method)
        parse = make_bounded_parser(method, handler.request_deserializer)
        serializers: dict[str, Any] = {
            # For a unary request, also return its size, so that its memory can be charged to the caller.
            "request_deserializer": parse if handler.request_streaming else lambda data: (parse(data), len(data)),
            "response_serializer": None if method in self._packed_methods else handler.response_serializer,
        }
        if handler.response_streaming and (serialize := serializers["response_serializer"]):
            serializers["response_serializer"] = lambda message: message if message is KEEPALIVE else serialize(message)

        inner_handler = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        for build_hook in reversed(self._hook_builders):
            if hook := build_hook(method):
                inner_handler = _wrap_with_hook(inner_handler, hook)
        inner_handler = self._wrap_handler(method, access.wrap_with_audit(inner_handler))

        metrics = self._requests.get_method_counts(method.rpartition(".")[2]) if access.exists else MethodCounts()
        if handler.unary_unary is not None:
            unary = metrics.wrap_with_metrics(
                self._wrap_unary_handler(access.wrap_with_tracking(inner_handler), access, admit),
                self._traffic.get(method),
            )
            return grpc.stream_unary_rpc_method_handler(unary, **serializers)
        if handler.unary_stream is not None:
            server_stream = self._wrap_server_stream_handler(inner_handler, access, admit)
            server_stream = metrics.wrap_with_metrics(server_stream, self._traffic.get(method))
            return grpc.stream_stream_rpc_method_handler(server_stream, **serializers)
        client_stream = metrics.wrap_with_metrics(
            self._wrap_client_stream_handler(inner_handler, access, streams_responses=handler.response_streaming)
        )
        if handler.stream_unary is not None:
            return grpc.stream_unary_rpc_method_handler(client_stream, **serializers)
        return grpc.stream_stream_rpc_method_handler(client_stream, **serializers)

    # The wrappers below drop their references to the request and response before sending an error, so that a caller
    # that is slow to receive the error does not pin that memory.

    def _wrap_unary_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, admit: AdmissionCheck
    ) -> Callable[..., Any]:
        """Return a handler that admits a call, reads its request, runs `handler`, and enforces the response limit.

        A QuiesceError from any step is sent to the caller as a gRPC status.
        """

        async def handle_unary_call(_: object, context: Context) -> Any:
            request = response = slot = None
            try:
                with CallScope(context, is_read_only=access.has_no_side_effects) as scope:
                    slot = await self._admit_call(context, access, self.calls, self._read_denied_request)
                    request = await self._read_request(context, access, admit, slot)
                    scope.is_read_only = scope.is_read_only or _is_dry_run(request)
                    # Read the limit first, because the handler may modify the request.
                    limit = get_max_response_bytes(request)
                    response = await handler(request, context)
                    if scope.is_read_only:
                        check_not_revoked()
                size_bytes = _check_response_size(response, limit)
                if size_bytes > _SMALL_MESSAGE_BYTES:
                    # ServerOverloaded would tell the caller that nothing was changed.
                    with wrap_errors_after_change("The request was applied", has_changed=not scope.is_read_only):
                        _reserve_message_memory(self._pools.response_bytes, context, size_bytes)
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            else:
                return response
            finally:
                if access.is_public and slot is not None:
                    self._pools.limit_unread_response(context, slot)
            # Free the messages before the error is sent.
            request = response = None
            return await abort_call(context, status)

        return handle_unary_call

    def _wrap_server_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, admit: AdmissionCheck
    ) -> Callable[..., Any]:
        """Return a handler that admits a call, reads its request, and streams the responses from `handler`.

        A stream may stay open for hours, so the caller's rights are rechecked while it runs, and a read-only stream can
        be evicted in favor of another caller. A QuiesceError is sent to the caller as a gRPC status.
        """
        # Never evict a mutating call, because the eviction error tells the client that nothing was applied.
        # Methods that need no authentication are the exception, or anyone could occupy their slots.
        is_evictable = access.is_public or not access.is_mutating

        async def handle_server_stream(_: object, context: Context) -> None:
            responses = slot = status = None
            stream = ResponseStream(context)
            try:
                with CallScope(context, is_read_only=access.has_no_side_effects) as scope:
                    slot = await self._admit_call(context, access, self.calls, self._read_denied_request)
                    request = await self._read_request(context, access, admit, slot)
                    scope.is_read_only = scope.is_read_only or _is_dry_run(request)
                    limit = get_max_response_bytes(request)
                    with (
                        access.track_stream(context),
                        EvictableBlock(slot) if is_evictable else nullcontext(),
                        _keep_alive(stream, access),
                    ):
                        responses = handler(request, cast("Context", stream))
                        del request  # do not keep it in memory for the life of the stream
                        await _send_responses(stream, responses, limit)
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            finally:
                if access.is_public and slot is not None:
                    self._pools.limit_unread_response(context, slot)
            # Free the handler's generator before the error is sent.
            del responses
            await stream.finish_first_write()
            if status is not None:
                await abort_call(context, status)

        return handle_server_stream

    def _wrap_client_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, *, streams_responses: bool
    ) -> Callable[..., Any]:
        """Return a handler that admits a client-streaming call, and sends any QuiesceError as a gRPC status.

        These calls use a small separate pool, because each one can keep a message in flight indefinitely.
        """

        async def handle_client_stream(requests: Any, context: Context) -> Any:
            status = None
            stream = ResponseStream(context)
            try:
                slot = await self._admit_call(context, access, self._pools.request_streams)
                with slot, CallScope(context, is_read_only=False), access.track_stream(context), EvictableBlock(slot):
                    if not streams_responses:
                        return await handler(requests, context)
                    with _keep_alive(stream, access):
                        await _send_responses(stream, handler(requests, cast("Context", stream)), RESPONSE_BYTES)
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            await stream.finish_first_write()
            if status is not None:
                await abort_call(context, status)
            return None

        return handle_client_stream

    async def _translate(self, error: QuiesceError) -> QuiesceError:
        return await self._translate_error(error) if self._translate_error else error

    async def _admit_call(
        self, context: Context, access: MethodAccess, pool: Pool, read_denied: DeniedRequestReader | None = None
    ) -> Slot:
        """Authorize a call, set `PRINCIPAL`, and acquire a slot that is released when the call finishes.

        Raises:
            NotAuthenticated, NotAllowed: the caller may not call the method.
            QuiesceError: the headers are too large, or the principal has used up its share.
        """
        self._pools.check_headers(context)
        if access.is_public:
            await self._pools.wait_for_turn(context)
            principal = Principal.from_address(find_origin(context).host)
        else:
            caller = await access.authorize_call(context, self._limit_token_check, read_denied)
            principal = SOLE_USER if caller is None else caller.principal
        PRINCIPAL.set(principal)
        slot = pool.acquire(principal, connection=context.peer())
        context.add_done_callback(slot.release)  # type: ignore[arg-type]  # a cast would cost a call
        return slot

    async def _read_denied_request(self, context: Context, caller: Caller) -> Message | None:
        """Read the request of a denied call for the audit log, within the caller's usual share of the server.

        Return None if the request is late, invalid or over a limit, because the caller must still get the denial.
        """
        with suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(_DENIED_REQUEST_S):
                with (
                    self.calls.acquire(caller.principal, connection=context.peer()) as slot,
                    EvictableBlock(slot) as call,
                ):
                    message = await self._pools.reader.read_request(context, call)
            if message is not grpc.aio.EOF:
                request, _ = message
                return request if isinstance(request, Message) else None
        return None

    @asynccontextmanager
    async def _limit_token_check(self, context: Context) -> AsyncIterator[None]:
        """Wait for a turn, and hold a slot while a token is checked. The user is unknown, so charge the address."""
        await self._pools.wait_for_turn(context)
        principal = Principal.from_address(get_peer_host(context))
        with self._pools.token_checks.acquire(principal, connection=context.peer()) as slot, EvictableBlock(slot):
            yield

    async def _read_request(self, context: Context, access: MethodAccess, admit: AdmissionCheck, slot: Slot) -> Any:
        """Read and authorize an admitted call's request, and charge its memory to the caller.

        The call's `slot` can be evicted until the request has arrived. `admit` is an optional check that runs first.

        Raises:
            QuiesceError: the caller has used up its share, or `admit` rejected the call.
            NotAuthenticated: the caller's token has been revoked or has expired since the call was admitted.
            NotAllowed: the caller may call the method, but not with this request.
            InvalidRequest: the client sent no request.
        """
        if admit is not None:
            admit(context)
        with EvictableBlock(slot) as call:
            message = await self._pools.reader.read_request(context, call)
        if message is grpc.aio.EOF:
            # If the request was too large, gRPC has already reported that.
            raise InvalidRequest(detail="the client sent no request message")

        request, size_bytes = message
        access.authorize_request(request, context)
        if not is_client_request(request):
            # This is a coordinator accessing its own state, which does not count as client traffic.
            IS_CLIENT_CALL.set(False)
            if slot.principal == SOLE_USER:
                # Without certificates, all callers share one principal. Give the coordinator a separate one, so that
                # an application that leaks views cannot starve it.
                PRINCIPAL.set(OWN_WORK)
        if size_bytes > _SMALL_MESSAGE_BYTES:
            _reserve_message_memory(self._pools.request_bytes, context, size_bytes)
        # This may wait for the cluster, so it comes after the request's memory has been charged.
        await confirm_caller(context)
        return request


def _wrap_with_hook(handler: Callable[..., Any], hook: RequestHook) -> Callable[..., Any]:
    async def handle_stream(request: Any, context: Context) -> AsyncGenerator[Any]:
        await hook(request)
        async with aclosing(handler(request, context)) as responses:
            async for response in responses:
                yield response

    async def handle_unary(request: Any, context: Context) -> Any:
        await hook(request)
        return await handler(request, context)

    return handle_stream if inspect.isasyncgenfunction(handler) else handle_unary


def _is_dry_run(request: object) -> bool:
    return getattr(request, "dry_run", False)


def _keep_alive(stream: ResponseStream, access: MethodAccess) -> AbstractContextManager[None]:
    # An unauthenticated caller must not be able to order work, however little.
    return nullcontext() if access.is_public else stream.send_keepalives()


def _reserve_message_memory(pool: Pool, context: Context, size_bytes: int) -> None:
    """Charge a large message to the current principal until the call finishes. Raises if that exceeds its share."""
    context.add_done_callback(cast("Any", pool.acquire(PRINCIPAL.get(), size_bytes).release))


async def _send_responses(stream: ResponseStream, responses: Any, max_bytes: int) -> None:
    """Send the responses from an async generator, or await a coroutine handler that writes its own responses.

    Raises:
        MaxResponseBytesExceeded: a response from the generator exceeds `max_bytes`.
        DeadlineExceeded: the caller read nothing for STALL_S seconds.
    """
    if inspect.isasyncgen(responses):
        async with aclosing(responses):
            async for response in responses:
                _check_response_size(response, max_bytes)
                check_not_revoked(has_started=True)
                try:
                    async with asyncio.timeout(STALL_S):
                        await stream.write(response)
                except TimeoutError:
                    raise DeadlineExceeded(operation="Sending a response", seconds=f"{STALL_S:g}") from None
    else:
        await responses


def _check_response_size(response: Any, max_bytes: int) -> int:
    """Return a response's size in bytes. Raises MaxResponseBytesExceeded if it exceeds `max_bytes`."""
    size: int = response.ByteSize()
    if size > max_bytes:
        raise MaxResponseBytesExceeded(limit=max_bytes)
    return size


class PagedRequest(Protocol):
    """A request for one page of a list."""

    max_response_bytes: int
    page_token: str


def get_max_response_bytes(request: object) -> int:
    """Return the size limit for each response message to a request, in bytes."""
    return min(getattr(request, "max_response_bytes", 0) or RESPONSE_BYTES, MESSAGE_BYTES)


def paginate[Item: Message](
    request: PagedRequest, items: Iterable[Item], get_name: Callable[[Item], str]
) -> tuple[list[Item], str]:
    """Return the next page of items that fits in one response, and the `next_page_token`, which is "" at the end.

    The token is the name of the page's last item, so names must be unique and the order must be stable across requests.

    Raises:
        InvalidRequest: the page token does not match any item.
        MaxResponseBytesExceeded: the next item is too large even on its own.
    """
    remaining = iter(items)
    # The search also advances `remaining` past the previous page.
    if request.page_token and all(get_name(item) != request.page_token for item in remaining):
        raise InvalidRequest(detail="`page_token` is not valid, or its item was deleted; request the first page again")

    limit = get_max_response_bytes(request)
    size = 0
    page_items: list[Item] = []
    for item in remaining:
        size += item.ByteSize() + _FIELD_OVERHEAD_BYTES
        token_bytes = len(get_name(item).encode()) + _FIELD_OVERHEAD_BYTES
        if size + token_bytes > limit:
            if not page_items:
                raise MaxResponseBytesExceeded(limit=limit)
            return page_items, get_name(page_items[-1])
        page_items.append(item)
    return page_items, ""


class _LimitedHandlers(grpc.GenericRpcHandler):
    """Wraps each of a service's handlers with an intake's checks on first use."""

    def __init__(self, intake: Intake, handlers: grpc.GenericRpcHandler) -> None:
        self._intake = intake
        self._handlers = handlers
        self._cache: dict[str, Any] = {}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        method = handler_call_details.method
        limited_handler = self._cache.get(method)
        if limited_handler is None:
            handler: Any = self._handlers.service(handler_call_details)
            if handler is None:
                # Do not cache misses, because callers can send any number of made-up method names.
                return None
            limited_handler = self._intake.wrap_with_limits(method, handler)
            if len(self._cache) < _HANDLER_CACHE_SIZE:
                self._cache[method] = limited_handler
        return limited_handler


def make_bounded_parser(method: str, parse: Callable[[bytes], Any] | None) -> Callable[[bytes], Any]:
    """Wrap a method's request deserializer, `parse`, with limits that protect the server's memory.

    The returned parser raises RequestTooLarge if a request has too many bytes or elements, or an overlong string. It
    raises InvalidRequest if the request is compressed or malformed.
    """
    limit = REQUEST_BYTES_BY_METHOD.get(method, REQUEST_BYTES)
    # `parse` is normally a message class's `FromString`. The shape lets us count elements without decoding them.
    message_class = getattr(parse, "__self__", None)
    shape = None
    if isinstance(message_class, type) and issubclass(message_class, Message):
        shape = _build_message_shape(message_class.DESCRIPTOR)

    def parse_within_limits(data: bytes) -> Any:
        """Decode a request, checking its size and element count first, and its string lengths afterwards."""
        if len(data) > limit:
            raise RequestTooLarge(method=method, limit=limit, unit="bytes")
        # SERVER_OPTIONS disables decompression, because gRPC could inflate a few kilobytes to MESSAGE_BYTES unchecked.
        if data.startswith(_COMPRESSED_PREFIXES):
            raise InvalidRequest(detail=f"the request to {method} is compressed. Turn off compression in the client")

        try:
            # An element takes at least one byte, so shorter requests need not be counted.
            if len(data) > REQUEST_ELEMENTS and shape is not None and shape.exceeds(data, REQUEST_ELEMENTS):
                raise RequestTooLarge(method=method, limit=REQUEST_ELEMENTS, unit="elements")
            request = data if parse is None else parse(data)
        except (DecodeError, ValueError) as error:
            raise InvalidRequest(detail=f"could not decode the request to {method}: {error}") from None

        # Methods with their own size limit carry user data, so their strings may be longer.
        if len(data) > REQUEST_TEXT and method not in REQUEST_BYTES_BY_METHOD and isinstance(request, Message):
            for name, text in _iterate_string_fields(request):
                if len(text) > REQUEST_TEXT:
                    raise RequestTooLarge(method=method, limit=REQUEST_TEXT, unit=f"characters in `{name}`")
        return request

    return parse_within_limits


def _iterate_string_fields(message: Message) -> Iterator[tuple[str, str]]:
    """Yield the field name and value of each string in a message, recursing into non-repeated submessages."""
    for field, value in message.ListFields():
        if field.type == FieldDescriptor.TYPE_STRING:
            yield from ((field.name, text) for text in (value if field.is_repeated else (value,)))
        elif field.type == FieldDescriptor.TYPE_MESSAGE and not field.is_repeated:
            yield from _iterate_string_fields(value)


def _build_message_shape(descriptor: Any) -> MessageShape:
    """Describe a message type and all types nested in it, for the native element counter.

    For each type, map field numbers to the index of the field's message type, or to None for a packed list of numbers.
    """
    types = [descriptor]
    fields: list[dict[int, int | None]] = []
    # `types` grows during the loop as nested types are discovered.
    for message_type in types:
        nested_types: dict[int, int | None] = {}
        for field in message_type.fields:
            if (field_type := field.message_type) is not None:
                if field_type not in types:
                    types.append(field_type)
                nested_types[field.number] = types.index(field_type)
            elif field.is_repeated and field.type not in (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES):
                nested_types[field.number] = None
        fields.append(nested_types)
    return MessageShape(fields)
