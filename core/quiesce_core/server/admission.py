"""The path of every gRPC call, from its arrival to its answer: who calls, a slot, the request, the handler.

gRPC reads a whole request before it calls the handler. A limit in the handler is therefore too late: the large batches
of a thousand callers are in memory by then. So the intake registers every handler as a streaming handler, which makes
no difference on the wire. Each check comes before the work that it limits:

1. The token and the right of the caller (`access.py`). They give the principal.
2. A slot in the principal's share of the calls (`shares.py`).
3. A slot in which the request is read (`receiving.py`).
4. The size of the request and the number of its elements. Only then is it parsed.

Handlers raise QuiesceErrors, and the intake sends them. Callers say how large an answer may be. By default, gRPC
clients accept 4 MiB. `paginate` fits a list into that.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable, Iterator, Mapping
from contextlib import aclosing, contextmanager, nullcontext
from typing import Any, Protocol, TypeVar, cast

import grpc
import grpc.aio
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from quiesce import reasons
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError
from quiesce.limits import (
    IN_FLIGHT_RESPONSES_BYTES,
    MESSAGE_BYTES,
    OPEN_REQUESTS_BYTES,
    REQUEST_BYTES,
    REQUEST_BYTES_BY_METHOD,
    REQUEST_ELEMENTS,
    REQUEST_STREAMS,
    REQUEST_TEXT,
    RESPONSE_BYTES,
    TOKEN_CHECKS,
)
from quiesce.rpc.error_status import abort_call, to_grpc_status
from quiesce_core._native import MessageShape
from quiesce_core.server.access import Authorizer, MethodAccess
from quiesce_core.server.calls import Context, get_peer_host
from quiesce_core.server.measurements import (
    IS_CLIENT_CALL,
    MethodCounts,
    RecentLatencies,
    RequestCounts,
    is_client_request,
)
from quiesce_core.server.receiving import RequestReader
from quiesce_core.server.shares import (
    OWN_WORK,
    PRINCIPAL,
    SOLE_USER,
    AdmissionController,
    CallerClass,
    EvictableBlock,
    Pool,
    Principal,
    Slot,
)

AdmissionCheck = Callable[[Context], None] | None
Item = TypeVar("Item", bound=Message)
# Smaller messages are not counted, because those of all open calls together take no more memory than a few large ones.
_SMALL_MESSAGE_BYTES = 32 << 10
# The number of methods whose handlers are cached. A service that refuses every call accepts any name of a method.
_HANDLER_CACHE_SIZE = 1_000
# A stream of answers ends if its caller reads nothing for this time.
STALL_S = 60.0
_IDLE_POLL_S = 0.01
# The first bytes of gzip and of deflate. As a tag, they are invalid, or mean field 15, which no request begins with.
_COMPRESSED_PREFIXES = (b"\x1f\x8b", b"\x78\x01", b"\x78\x5e", b"\x78\x9c", b"\x78\xda")
_clock = time.monotonic


class ServerPools:
    """The pools that all services of a gRPC server share."""

    def __init__(self, admission: AdmissionController) -> None:
        self.token_checks = admission.create_pool("token_checks", TOKEN_CHECKS, stranger_share=1)
        self.reader = RequestReader(admission)
        self.request_streams = admission.create_pool("request_streams", REQUEST_STREAMS)
        self.request_bytes = admission.create_pool("request_bytes", OPEN_REQUESTS_BYTES)
        self.response_bytes = admission.create_pool("response_bytes", IN_FLIGHT_RESPONSES_BYTES)


ErrorTranslator = Callable[[QuiesceError], Awaitable[QuiesceError]]
# Runs before a handler. It may complete the request, or refuse it with an error.
RequestHook = Callable[[Any], Awaitable[None]]
HandlerWrapper = Callable[[str, Callable[..., Any]], Callable[..., Any]]


class Intake:
    """Add servicers to an intake instead of the server, so that their calls are admitted.

    Args:
        server: the server that gets the handlers.
        pools: the other pools of the server.
        calls: the open calls of these services. A call stays open until its caller has received the answer.
        authorizer: checks who calls. None: everybody may call everything.
        admit: functions by the full name of a method, `/package.Service/Method`. They are called before the request is
            read, and raise an error if the method would refuse it anyway.
        packed: the full names of the methods whose handlers return serialized answers.
        latencies: by the full name of a method, where the time is recorded that callers have waited. It counts
            from the arrival of the call until its first answer, or until the caller gave up or the deadline passed.
        requests: counts the calls for the metrics.
        translate_error: returns the error that the caller gets instead of the one that was raised.

    Attributes:
        wrap_handler: gets the full name of each method and its handler, and returns the handler for admitted calls.
        hook_builders: each gets the full name of a method, and returns the hook for its requests, if it has one.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        pools: ServerPools,
        calls: Pool,
        *,
        authorizer: Authorizer | None = None,
        admit: Mapping[str, Callable[[Context], None]] | None = None,
        packed: Container[str] = (),
        latencies: Mapping[str, RecentLatencies] | None = None,
        requests: RequestCounts | None = None,
        translate_error: ErrorTranslator | None = None,
    ) -> None:
        self._server = server
        self._pools = pools
        self.calls = calls
        self._authorizer = authorizer
        self._admission_checks = dict(admit or {})
        self._packed_methods = packed
        self._latencies = dict(latencies or {})
        self._requests = requests or RequestCounts()
        self._translate_error = translate_error
        self.wrap_handler: HandlerWrapper = lambda _, handler: handler
        self.hook_builders: list[Callable[[str], RequestHook | None]] = []

    @property
    def as_server(self) -> grpc.aio.Server:
        """This intake, typed as the server that generated code expects."""
        return cast("grpc.aio.Server", self)

    def add_generic_rpc_handlers(self, handlers: Iterable[grpc.GenericRpcHandler]) -> None:
        """Add handlers. Generated code calls this."""
        self._server.add_generic_rpc_handlers(tuple(_LimitedHandlers(self, handler) for handler in handlers))

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        """Do nothing, as an asynchronous server does. Generated code calls this."""

    async def wait_until_idle(self, timeout_s: float) -> bool:
        """Wait until no call is open. Return False if one still is after `timeout_s` seconds."""
        deadline_s = _clock() + timeout_s
        while self.calls.used and _clock() < deadline_s:  # noqa: ASYNC110 - a daemon waits for this once, when it stops
            await asyncio.sleep(_IDLE_POLL_S)
        return not self.calls.used

    def wrap_with_limits(self, method: str, handler: Any) -> Any:
        """Return the handler of a method behind the limits."""
        access = MethodAccess(self._authorizer, method)
        admit = self._admission_checks.get(method)
        parse = make_bounded_parser(method, handler.request_deserializer)
        serializers: dict[str, Any] = {
            # The intake reads a single request itself, and needs its size.
            "request_deserializer": parse if handler.request_streaming else lambda data: (parse(data), len(data)),
            "response_serializer": None if method in self._packed_methods else handler.response_serializer,
        }
        call = handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        for build_hook in reversed(self.hook_builders):
            if hook := build_hook(method):
                call = _wrap_with_hook(call, hook)
        call = self.wrap_handler(method, access.wrap_with_audit(call))
        counts = self._requests.get_method_counts(method.rpartition(".")[2]) if access.exists else MethodCounts()
        if handler.unary_unary is not None:
            unary = counts.wrap_with_metrics(self._wrap_unary_handler(call, access, admit), self._latencies.get(method))
            return grpc.stream_unary_rpc_method_handler(unary, **serializers)
        if handler.unary_stream is not None:
            stream = self._wrap_server_stream_handler(call, access, admit)
            stream = counts.wrap_with_metrics(stream, self._latencies.get(method))
            return grpc.stream_stream_rpc_method_handler(stream, **serializers)
        streamed = counts.wrap_with_metrics(self._wrap_client_stream_handler(call, access))
        if handler.stream_unary is not None:
            return grpc.stream_unary_rpc_method_handler(streamed, **serializers)
        return grpc.stream_stream_rpc_method_handler(streamed, **serializers)

    # The handlers below release the request and the answer before they send an error, because the caller may be slow to
    # receive it.

    def _wrap_unary_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, admit: AdmissionCheck
    ) -> Callable[..., Any]:
        async def handle_unary_call(_: object, context: Context) -> Any:
            request = response = slot = None
            try:
                slot = await self._admit_call(context, access, self.calls)
                request = await self._read_request(context, access, admit, slot)
                # The handler may change the request.
                limit = get_max_response_bytes(request)
                response = await handler(request, context)
                _hold_message(self._pools.response_bytes, context, _check_response_size(response, limit))
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            else:
                return response
            finally:
                _release_if_stranger(slot)
            request = response = None
            return await abort_call(context, status)

        return handle_unary_call

    def _wrap_server_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, admit: AdmissionCheck
    ) -> Callable[..., Any]:
        # Such a stream may last for hours. A change is never evicted, because its error says that nothing was applied.
        is_evictable = access.is_public or not access.is_mutating

        async def handle_server_stream(_: object, context: Context) -> None:
            responses = slot = None
            try:
                slot = await self._admit_call(context, access, self.calls)
                request = await self._read_request(context, access, admit, slot)
                limit = get_max_response_bytes(request)
                with access.track_stream(context), EvictableBlock(slot) if is_evictable else nullcontext():
                    responses = handler(request, context)
                    del request
                    await _send_responses(context, responses, limit)
                return
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            finally:
                _release_if_stranger(slot)
            del responses
            await abort_call(context, status)

        return handle_server_stream

    def _wrap_client_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess
    ) -> Callable[..., Any]:
        """These calls have a small pool of their own, because each may have a message in flight for any time."""

        async def handle_client_stream(requests: Any, context: Context) -> Any:
            try:
                slot = await self._admit_call(context, access, self._pools.request_streams)
                with slot, access.track_stream(context), EvictableBlock(slot):
                    response = handler(requests, context)
                    if inspect.isasyncgen(response):
                        return await _send_responses(context, response, RESPONSE_BYTES)
                    return await response
            except QuiesceError as error:
                status = to_grpc_status(await self._translate(error))
            return await abort_call(context, status)

        return handle_client_stream

    async def _translate(self, error: QuiesceError) -> QuiesceError:
        return await self._translate_error(error) if self._translate_error else error

    async def _admit_call(self, context: Context, access: MethodAccess, pool: Pool) -> Slot:
        """Find the principal of a call, and return its slot. The slot is released when the call has ended.

        Raises:
            NotAuthenticated, NotAllowed: the caller may not call the method.
            QuiesceError: the principal has used up its share.
        """
        if access.is_public:
            principal = Principal.from_address(get_peer_host(context))
        else:
            caller = await access.authorize_call(context, self._limit_token_check)
            principal = SOLE_USER if caller is None else caller.principal
        PRINCIPAL.set(principal)
        slot = pool.acquire(principal, connection=context.peer())
        context.add_done_callback(cast("Any", slot.release))
        return slot

    @contextmanager
    def _limit_token_check(self, context: Context) -> Iterator[None]:
        """Count a call as that of a stranger while the cluster is asked about its token."""
        stranger = Principal.from_address(get_peer_host(context))
        with self._pools.token_checks.acquire(stranger, connection=context.peer()) as slot, EvictableBlock(slot):
            yield

    async def _read_request(self, context: Context, access: MethodAccess, admit: AdmissionCheck, slot: Slot) -> Any:
        """Return the request of an admitted call. Until it has arrived, the call can be evicted.

        Raises:
            QuiesceError: the principal has used up its share, or `admit` refuses the call.
            NotAllowed: the caller may call the method, but not with this request.
            InvalidRequest: the call has no request.
        """
        if admit is not None:
            admit(context)
        with EvictableBlock(slot) as call:
            message = await self._pools.reader.read_request(context, call)
        if message is grpc.aio.EOF:
            # If the request was too large, gRPC has already reported that.
            raise InvalidRequest(detail="the call has no request message")
        request, size_bytes = message
        access.authorize_request(request, context)
        if not is_client_request(request):
            IS_CLIENT_CALL.set(False)
            if slot.principal == SOLE_USER:
                # Also without certificates, an application that leaks views must not stop the coordinator.
                PRINCIPAL.set(OWN_WORK)
        _hold_message(self._pools.request_bytes, context, size_bytes)
        return request


def _wrap_with_hook(handler: Callable[..., Any], hook: RequestHook) -> Callable[..., Any]:
    async def answer_stream(request: Any, context: Context) -> AsyncGenerator[Any]:
        await hook(request)
        async with aclosing(handler(request, context)) as responses:
            async for response in responses:
                yield response

    async def answer_unary(request: Any, context: Context) -> Any:
        await hook(request)
        return await handler(request, context)

    return answer_stream if inspect.isasyncgenfunction(handler) else answer_unary


def _hold_message(pool: Pool, context: Context, size_bytes: int) -> None:
    """Count the memory of a large message until its call has ended. Raises the error of the pool."""
    if size_bytes > _SMALL_MESSAGE_BYTES:
        context.add_done_callback(cast("Any", pool.acquire(PRINCIPAL.get(), size_bytes).release))


def _release_if_stranger(slot: Slot | None) -> None:
    """Do not wait until a stranger has read its small answer: it could refuse to, and keep the slot for ever."""
    if slot is not None and slot.principal.caller_class == CallerClass.STRANGER:
        slot.release()


async def _send_responses(context: Context, responses: Any, max_bytes: int) -> None:
    """Send the answers of a generator. A handler that is no generator has sent them itself when it ends.

    Raises:
        MaxResponseBytesExceeded: an answer of the generator has more than `max_bytes` bytes.
        DeadlineExceeded: the caller has read nothing for STALL_S seconds.
    """
    if inspect.isasyncgen(responses):
        async with aclosing(responses):
            async for response in responses:
                _check_response_size(response, max_bytes)
                try:
                    async with asyncio.timeout(STALL_S):
                        await context.write(response)
                except TimeoutError:
                    raise DeadlineExceeded(operation="Sending an answer", seconds=f"{STALL_S:g}") from None
    else:
        await responses


def _check_response_size(response: Any, max_bytes: int) -> int:
    """Return the size of an answer. Raises MaxResponseBytesExceeded if it is larger than its caller accepts."""
    size: int = response.ByteSize()
    if size > max_bytes:
        raise reasons.max_response_bytes_exceeded(limit=max_bytes)
    return size


class PagedRequest(Protocol):
    """A request for a list."""

    max_response_bytes: int
    page_token: str


def get_max_response_bytes(request: object) -> int:
    """Return the maximum size of each message that answers a request, in bytes."""
    return min(getattr(request, "max_response_bytes", 0) or RESPONSE_BYTES, MESSAGE_BYTES)


def paginate(request: PagedRequest, items: Iterable[Item], get_name: Callable[[Item], str]) -> tuple[list[Item], str]:
    """Return the items that fit into one response, and the `next_page_token`.

    The token is the name of the last item. So each name must be unique, and the order must not change between requests.

    Raises:
        InvalidRequest: the request continues after an item that does not exist.
        MaxResponseBytesExceeded: the next item alone is too large.
    """
    remaining = iter(items)
    if request.page_token and all(get_name(item) != request.page_token for item in remaining):
        raise InvalidRequest(detail="`page_token` is not valid, or its item was deleted; request the first page again")
    limit = get_max_response_bytes(request)
    size = 0
    page_items: list[Item] = []
    for item in remaining:
        # Each item has a tag and a length of up to 5 bytes. The token may follow.
        size += item.ByteSize() + 5
        if size + len(get_name(item).encode()) + 5 > limit:
            if not page_items:
                raise reasons.max_response_bytes_exceeded(limit=limit)
            return page_items, get_name(page_items[-1])
        page_items.append(item)
    return page_items, ""


class _LimitedHandlers(grpc.GenericRpcHandler):
    """Puts the handlers of a service behind an intake."""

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
                # Do not cache this, because callers can invent any number of names.
                return None
            limited_handler = self._intake.wrap_with_limits(method, handler)
            if len(self._cache) < _HANDLER_CACHE_SIZE:
                self._cache[method] = limited_handler
        return limited_handler


def make_bounded_parser(method: str, parse: Callable[[bytes], Any] | None) -> Callable[[bytes], Any]:
    """Return a parser that checks the size of a request and then calls `parse`, the parser of the method.

    It raises RequestTooLarge, or InvalidRequest if the bytes are not a valid request.
    """
    limit = REQUEST_BYTES_BY_METHOD.get(method, REQUEST_BYTES)
    message_class = getattr(parse, "__self__", None)
    shape = (
        _build_message_shape(message_class.DESCRIPTOR)
        if isinstance(message_class, type) and issubclass(message_class, Message)
        else None
    )

    def parse_within_limits(data: bytes) -> Any:
        if len(data) > limit:
            raise reasons.request_too_large(method=method, limit=limit, unit="bytes")
        # gRPC would unpack it before any check: a few kilobytes can become MESSAGE_BYTES. See SERVER_OPTIONS.
        if data.startswith(_COMPRESSED_PREFIXES):
            raise InvalidRequest(detail=f"the request to {method} is compressed. Turn off compression in the client")
        try:
            # An element takes at least one byte, so shorter requests need not be counted.
            if len(data) > REQUEST_ELEMENTS and shape is not None and shape.exceeds(data, REQUEST_ELEMENTS):
                raise reasons.request_too_large(method=method, limit=REQUEST_ELEMENTS, unit="elements")
            request = data if parse is None else parse(data)
        except (DecodeError, ValueError) as error:
            raise InvalidRequest(detail=f"the message is not a request to {method}: {error}") from None
        if len(data) > REQUEST_TEXT and method not in REQUEST_BYTES_BY_METHOD and isinstance(request, Message):
            for name, text in _iterate_string_fields(request):
                if len(text) > REQUEST_TEXT:
                    raise reasons.request_too_large(method=method, limit=REQUEST_TEXT, unit=f"characters in `{name}`")
        return request

    return parse_within_limits


def _iterate_string_fields(message: Message) -> Iterator[tuple[str, str]]:
    """Yield the texts in a message, except for those in lists of messages."""
    for field, value in message.ListFields():
        if field.type == FieldDescriptor.TYPE_STRING:
            yield from ((field.name, text) for text in (value if field.is_repeated else (value,)))
        elif field.type == FieldDescriptor.TYPE_MESSAGE and not field.is_repeated:
            yield from _iterate_string_fields(value)


def _build_message_shape(descriptor: Any) -> MessageShape:
    types = [descriptor]
    fields: list[dict[int, int | None]] = []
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
