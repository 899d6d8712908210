"""Limits the requests that a server accepts and the answers that it has not sent yet, for every method.

gRPC reads a whole request before it calls the handler. A limit in the handler is therefore too late: the large batches
of a thousand callers are in memory by then. So the intake registers every handler as a streaming handler, which makes
no difference on the wire. It reads a request only when it has a free place. Before it parses the request, it checks the
size and the number of elements.

`AdmissionControl` has the path of a call from its arrival to its answer. Handlers raise QuiesceErrors, and the intake
sends them.

Callers say how large an answer may be. By default, gRPC clients accept 4 MiB. `paginate` fits a list into that.

`ReceiveSlots` ensures that no connection delays the others. The size of a request is unknown until it has arrived. But
a small request arrives together with its call. A request that takes longer than LATE_AFTER_S is called late: it is
large, the network is slow, or it never comes.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import aclosing, suppress
from typing import Any, NamedTuple, Protocol, TypeVar, cast

import grpc
import grpc.aio
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from quiesce.errors import DeadlineExceeded, InvalidRequest, MaxResponseBytesExceeded, QuiesceError, RequestTooLarge
from quiesce.limits import (
    IN_FLIGHT_RESPONSES_BYTES,
    LATE_REQUESTS,
    MESSAGE_BYTES,
    RECEIVE_SLOTS,
    RECEIVE_SLOTS_PER_CONNECTION,
    RECEIVE_SLOTS_SUSPECT,
    REQUEST_BYTES,
    REQUEST_BYTES_BY_METHOD,
    REQUEST_ELEMENTS,
    REQUEST_STREAMS,
    REQUEST_TEXT,
    RESPONSE_BYTES,
)
from quiesce.rpc.error_status import abort_call, to_grpc_status
from quiesce_core._native import MessageShape
from quiesce_core.server.access import Authorizer, MethodAccess
from quiesce_core.server.calls import Context
from quiesce_core.server.measurements import (
    IS_CLIENT_CALL,
    MethodCounts,
    RecentLatencies,
    RequestCounts,
    is_client_request,
)

AdmissionCheck = Callable[[Context], None] | None
Item = TypeVar("Item", bound=Message)
# Smaller answers are not counted, because those of all open calls together take no more memory than a few large ones.
SMALL_RESPONSE_BYTES = 32 << 10
# The number of methods whose handlers are cached. A service that refuses every call accepts any name of a method.
_HANDLER_CACHE_SIZE = 1_000
LATE_AFTER_S = 0.25
# A late request is given up if it has not arrived after this time.
RECEIVE_TIMEOUT_S = 30.0
# A call is refused if it waits longer than this until its request can be read.
SLOT_TIMEOUT_S = 5.0
# After a late request, its connection counts as doubtful for this time.
SLOW_PENALTY_S = 5.0
# A stream of answers ends if its caller reads nothing for this time.
STALL_S = 60.0
_IDLE_POLL_S = 0.01
_clock = time.monotonic


class AdmissionControl:
    """Add servicers to an intake instead of the server, so that their calls are limited.

    Args:
        server: the server that gets the handlers.
        authorizer: checks who calls. None: everybody may call everything.
        max_calls: the maximum number of open calls, and also of calls whose request has not arrived. A call stays open
            until its caller has received the answer.
        refusal: creates the error for a call above the limit, given the number of open calls.
        admit: functions by the full name of a method, `/package.Service/Method`. They are called before the request is
            read, and raise an error if the method would refuse it anyway.
        packed: the full names of the methods whose handlers return serialized answers.
        latencies: by the full name of a unary method, where the time is recorded that callers have waited. It counts
            from the arrival of the call until its answer, or until the caller gave up or the deadline passed.
        requests: counts the calls for the metrics.
    """

    def __init__(
        self,
        server: grpc.aio.Server,
        *,
        max_calls: int,
        refusal: Callable[[int], QuiesceError],
        authorizer: Authorizer | None = None,
        admit: Mapping[str, Callable[[Context], None]] | None = None,
        packed: Container[str] = (),
        latencies: Mapping[str, RecentLatencies] | None = None,
        requests: RequestCounts | None = None,
    ) -> None:
        self._server = server
        self._authorizer = authorizer
        self._admission_checks = dict(admit or {})
        self._packed_methods = packed
        self._latencies = dict(latencies or {})
        self._requests = requests or RequestCounts()
        self._max_calls = max_calls
        self._make_overload_error = refusal
        self.open_calls: set[Context] = set()
        # Calls whose request has not arrived.
        self.unread_calls = CallLimit(max_calls)
        self.receive_slots = ReceiveSlots()
        self.streams = CallLimit(REQUEST_STREAMS)
        self.unsent_response_bytes = 0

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
        while self.open_calls and _clock() < deadline_s:  # noqa: ASYNC110 - a daemon waits for this once, when it stops
            await asyncio.sleep(_IDLE_POLL_S)
        return not self.open_calls

    def wrap_with_limits(self, method: str, handler: Any) -> Any:
        """Return the handler of a method behind the limits."""
        access = MethodAccess(self._authorizer, method)
        admit = self._admission_checks.get(method)
        serializers = {
            "request_deserializer": make_bounded_parser(method, handler.request_deserializer),
            "response_serializer": None if method in self._packed_methods else handler.response_serializer,
        }
        call = access.wrap_with_audit(
            handler.unary_unary or handler.unary_stream or handler.stream_unary or handler.stream_stream
        )
        counts = self._requests.get_method_counts(method.rpartition(".")[2]) if access.exists else MethodCounts()
        if handler.unary_unary is not None:
            unary = counts.wrap_with_metrics(self._wrap_unary_handler(call, access, admit), self._latencies.get(method))
            return grpc.stream_unary_rpc_method_handler(unary, **serializers)
        if handler.unary_stream is not None:
            stream = self._wrap_server_stream_handler(call, access, admit)
            return grpc.stream_stream_rpc_method_handler(counts.wrap_with_metrics(stream), **serializers)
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
            request = response = None
            try:
                request = await self._admit_and_read_request(context, access, admit)
                IS_CLIENT_CALL.set(is_client_request(request))
                # The handler may change the request.
                limit = get_max_response_bytes(request)
                response = await handler(request, context)
                size = _check_response_size(response, limit)
                if size <= SMALL_RESPONSE_BYTES or self._try_reserve_response_bytes(context, size):
                    return response
                status = to_grpc_status(self._make_overload_error(len(self.open_calls)))
            except QuiesceError as error:
                status = to_grpc_status(error)
            request = response = None
            return await abort_call(context, status)

        return handle_unary_call

    def _wrap_server_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess, admit: AdmissionCheck
    ) -> Callable[..., Any]:
        async def handle_server_stream(_: object, context: Context) -> None:
            responses = None
            try:
                request = await self._admit_and_read_request(context, access, admit)
                limit = get_max_response_bytes(request)
                with access.track_stream(context):
                    responses = handler(request, context)
                    del request
                    await _send_responses(context, responses, limit)
                return
            except QuiesceError as error:
                status = to_grpc_status(error)
            del responses
            await abort_call(context, status)

        return handle_server_stream

    def _wrap_client_stream_handler(
        self, handler: Callable[[Any, Context], Any], access: MethodAccess
    ) -> Callable[..., Any]:
        """Limit the calls that stream requests, because each of them may have a message in flight for any time."""

        async def handle_client_stream(requests: Any, context: Context) -> Any:
            scope = asyncio.timeout(None)
            try:
                async with scope:
                    self.streams.add_call(scope, context.peer())
                    await access.authorize_call(context)
                    with access.track_stream(context):
                        response = handler(requests, context)
                        if inspect.isasyncgen(response):
                            return await _send_responses(context, response, RESPONSE_BYTES)
                        return await response
            except TimeoutError:
                if not scope.expired():
                    raise
                status = to_grpc_status(self._make_overload_error(len(self.open_calls)))
            except QuiesceError as error:
                status = to_grpc_status(error)
            finally:
                self.streams.pop(scope, None)
            return await abort_call(context, status)

        return handle_client_stream

    async def _admit_and_read_request(self, context: Context, access: MethodAccess, admit: AdmissionCheck) -> Any:
        """Return the request of a call as soon as there is a free place for it.

        Raises:
            QuiesceError: there is no free place, or the call is not admitted. The request was not read.
            NotAllowed: the caller may call the method, but not with this request.
            InvalidRequest: the call has no request.
        """
        if len(self.open_calls) >= self._max_calls:
            raise self._make_overload_error(len(self.open_calls))
        await access.authorize_call(context)
        if admit is not None:
            admit(context)
        connection, slots = context.peer(), self.receive_slots
        try:
            async with asyncio.timeout(None) as scope:
                self.unread_calls.add_call(scope, connection)
                try:
                    if not slots.try_acquire(scope, connection):
                        await slots.wait_for_slot(scope, connection)
                    request = await context.read()
                finally:
                    slots.release_slot(scope)
                    self.unread_calls.pop(scope, None)
        except TimeoutError:
            raise self._make_overload_error(len(self.open_calls)) from None
        self.open_calls.add(context)
        context.add_done_callback(cast("Any", self.open_calls.discard))
        if request is grpc.aio.EOF:
            # If the request was too large, gRPC has already reported that.
            raise InvalidRequest(detail="the call has no request message")
        access.authorize_request(request, context)
        return request

    def _try_reserve_response_bytes(self, context: Context, size_bytes: int) -> bool:
        """Return whether a large answer may be sent, and count it until it is sent."""
        if self.unsent_response_bytes and self.unsent_response_bytes + size_bytes > IN_FLIGHT_RESPONSES_BYTES:
            return False
        self.unsent_response_bytes += size_bytes

        def release_response_bytes(_: Context) -> None:
            self.unsent_response_bytes -= size_bytes

        context.add_done_callback(cast("Any", release_response_bytes))
        return True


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
        raise MaxResponseBytesExceeded(limit=max_bytes)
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
    limit, size = get_max_response_bytes(request), 0
    page_items: list[Item] = []
    for item in remaining:
        # Each item has a tag and a length of up to 5 bytes. The token may follow.
        size += item.ByteSize() + 5
        if size + len(get_name(item).encode()) + 5 > limit:
            if not page_items:
                raise MaxResponseBytesExceeded(limit=limit)
            return page_items, get_name(page_items[-1])
        page_items.append(item)
    return page_items, ""


class _LimitedHandlers(grpc.GenericRpcHandler):
    """Puts the handlers of a service behind an intake."""

    def __init__(self, admission_control: AdmissionControl, handlers: grpc.GenericRpcHandler) -> None:
        self._admission_control = admission_control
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
            limited_handler = self._admission_control.wrap_with_limits(method, handler)
            if len(self._cache) < _HANDLER_CACHE_SIZE:
                self._cache[method] = limited_handler
        return limited_handler


class CallLimit(dict[asyncio.Timeout, str]):
    """A limited number of calls: the connection of each, by the timeout that can end the call."""

    def __init__(self, maximum: int) -> None:
        super().__init__()
        self._maximum = maximum

    def add_call(self, scope: asyncio.Timeout, connection: str) -> None:
        """Count a new call. Above the limit, the newest call of the connection with the most calls ends."""
        self[scope] = connection
        if len(self) > self._maximum:
            calls_by_connection = Counter(self.values())
            evicted = max(reversed(self), key=lambda call_scope: calls_by_connection[self[call_scope]])
            del self[evicted]
            if not evicted.expired():
                evicted.reschedule(asyncio.get_running_loop().time())


class _SlotPool:
    """A number of places, and the calls that wait for one, by connection."""

    def __init__(self, slot_count: int) -> None:
        self.free_slots = slot_count
        self.waiting: dict[str, deque[asyncio.Future[_SlotPool]]] = {}


class _ReceiveSlot(NamedTuple):
    connection: str
    pool: _SlotPool
    acquired_s: float


class ReceiveSlots:
    """The places in which requests are read. A waiting call takes no more memory than its HTTP/2 window.

    A late request leaves its place. For some time its connection is doubtful. Doubtful connections have separate
    places, so that they do not delay the others.
    """

    def __init__(self) -> None:
        self.late = CallLimit(LATE_REQUESTS)
        self._normal_pool, self._slow_pool = _SlotPool(RECEIVE_SLOTS), _SlotPool(RECEIVE_SLOTS_SUSPECT)
        self._slow_until: dict[str, float] = {}
        self.in_use: dict[asyncio.Timeout, _ReceiveSlot] = {}
        # The number of places that each connection has taken.
        self._slots_by_connection: dict[str, int] = {}
        # One timer finds the late ones among all requests. It runs while requests are being read.
        self._timer: asyncio.TimerHandle | None = None

    def try_acquire(self, scope: asyncio.Timeout, connection: str) -> bool:
        """Take a place for a call, if one is free."""
        pool = self._select_pool(connection) if self._slow_until else self._normal_pool
        if (
            not pool.free_slots
            or connection in pool.waiting
            or self._slots_by_connection.get(connection, 0) >= RECEIVE_SLOTS_PER_CONNECTION
        ):
            return False
        self._reserve_slot(pool, connection)
        self._start_slot_timer(scope, connection, pool)
        return True

    async def wait_for_slot(self, scope: asyncio.Timeout, connection: str) -> None:
        """Wait for a place. Connections take turns.

        Raises:
            TimeoutError: no place became free in time.
        """
        waiter: asyncio.Future[_SlotPool] = asyncio.get_running_loop().create_future()
        self._select_pool(connection).waiting.setdefault(connection, deque()).append(waiter)
        try:
            async with asyncio.timeout(SLOT_TIMEOUT_S):
                pool = await waiter
        except BaseException:
            if waiter.done() and not waiter.cancelled():
                self._return_slot_to_pool(waiter.result(), connection)
            else:
                self._remove_waiter(waiter, connection)
            raise
        self._start_slot_timer(scope, connection, pool)

    def release_slot(self, scope: asyncio.Timeout) -> None:
        """Free the place of a call, if it has one."""
        if (slot := self.in_use.pop(scope, None)) is not None:
            self._return_slot_to_pool(slot.pool, slot.connection)
        elif self.late:
            self.late.pop(scope, None)

    def _select_pool(self, connection: str) -> _SlotPool:
        is_slow = self._slow_until.get(connection, 0.0) > asyncio.get_running_loop().time()
        return self._slow_pool if is_slow else self._normal_pool

    def _reserve_slot(self, pool: _SlotPool, connection: str) -> None:
        pool.free_slots -= 1
        self._slots_by_connection[connection] = self._slots_by_connection.get(connection, 0) + 1

    def _start_slot_timer(self, scope: asyncio.Timeout, connection: str, pool: _SlotPool) -> None:
        loop = asyncio.get_running_loop()
        self.in_use[scope] = _ReceiveSlot(connection, pool, loop.time())
        if self._timer is None:
            self._timer = loop.call_later(LATE_AFTER_S, self._detect_late_requests)

    def _return_slot_to_pool(self, pool: _SlotPool, connection: str) -> None:
        pool.free_slots += 1
        self._slots_by_connection[connection] -= 1
        if not self._slots_by_connection[connection]:
            del self._slots_by_connection[connection]
        if self._normal_pool.waiting or self._slow_pool.waiting:
            self._grant_slots_to_waiters(self._normal_pool)
            self._grant_slots_to_waiters(self._slow_pool)

    def _grant_slots_to_waiters(self, pool: _SlotPool) -> None:
        """Give the free places of a lane to waiting calls."""
        while pool.free_slots:
            eligible = (
                peer for peer in pool.waiting if self._slots_by_connection.get(peer, 0) < RECEIVE_SLOTS_PER_CONNECTION
            )
            if (connection := next(eligible, None)) is None:
                return
            waiters = pool.waiting.pop(connection)
            waiter = waiters.popleft()
            if waiters:
                # Now it is the turn of the other connections.
                pool.waiting[connection] = waiters
            if not waiter.done():
                self._reserve_slot(pool, connection)
                waiter.set_result(pool)

    def _remove_waiter(self, waiter: asyncio.Future[_SlotPool], connection: str) -> None:
        """Remove a call that has stopped waiting."""
        for pool in (self._normal_pool, self._slow_pool):
            waiters = pool.waiting.get(connection, deque())
            with suppress(ValueError):
                waiters.remove(waiter)
                if not waiters:
                    del pool.waiting[connection]

    # --- late requests

    def _detect_late_requests(self) -> None:
        """Find the requests that take long, and look again when the next one would."""
        loop = asyncio.get_running_loop()
        now, self._timer = loop.time(), None
        if overdue := [scope for scope, slot in self.in_use.items() if slot.acquired_s + LATE_AFTER_S <= now]:
            # If the loop was busy all the time, they may have arrived. Their readers must get the chance to run first.
            self._timer = loop.call_later(LATE_AFTER_S / 10, self._demote_late_requests, overdue)
        elif self.in_use:
            oldest_s = min(slot.acquired_s for slot in self.in_use.values())
            self._timer = loop.call_later(oldest_s + LATE_AFTER_S - now, self._detect_late_requests)

    def _demote_late_requests(self, scopes: list[asyncio.Timeout]) -> None:
        """Take away the places of late requests, and doubt their connections. If too many are late, some are ended."""
        now = asyncio.get_running_loop().time()
        self._slow_until = {connection: until for connection, until in self._slow_until.items() if until > now}
        for scope in scopes:
            if (slot := self.in_use.pop(scope, None)) is not None:
                self._slow_until[slot.connection] = now + SLOW_PENALTY_S
                if waiters := self._normal_pool.waiting.pop(slot.connection, None):
                    self._slow_pool.waiting.setdefault(slot.connection, deque()).extend(waiters)
                scope.reschedule(now + RECEIVE_TIMEOUT_S)
                self.late.add_call(scope, slot.connection)
                self._return_slot_to_pool(slot.pool, slot.connection)
        self._detect_late_requests()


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
            raise RequestTooLarge(method=method, limit=limit, unit="bytes")
        try:
            # An element takes at least one byte, so shorter requests need not be counted.
            if len(data) > REQUEST_ELEMENTS and shape is not None and shape.exceeds(data, REQUEST_ELEMENTS):
                raise RequestTooLarge(method=method, limit=REQUEST_ELEMENTS, unit="elements")
            request = data if parse is None else parse(data)
        except (DecodeError, ValueError) as error:
            raise InvalidRequest(detail=f"the message is not a request to {method}: {error}") from None
        if len(data) > REQUEST_TEXT and method not in REQUEST_BYTES_BY_METHOD and isinstance(request, Message):
            for name, text in _iterate_string_fields(request):
                if len(text) > REQUEST_TEXT:
                    raise RequestTooLarge(method=method, limit=REQUEST_TEXT, unit=f"characters in `{name}`")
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
