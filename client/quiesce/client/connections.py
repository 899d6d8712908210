"""The gRPC connection pool, which is the lowest layer of the node and coordinator clients.

It sends a single request to a single address, and converts gRPC failures into Quiesce errors. Routing and retries are
left to its callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

import grpc.aio
from google.protobuf.message import Message

from quiesce import clocks
from quiesce.addresses import split_address
from quiesce.client.batching import BatchedMethod, Batcher
from quiesce.client.lifecycle import ProcessLocal, process
from quiesce.client.loop_thread import ClientLoop
from quiesce.durations import POLL_S, PROBE_TIMEOUT_S
from quiesce.errors import (
    ClientClosed,
    DeadlineExceeded,
    InvalidRequest,
    QuiesceError,
    Unavailable,
)
from quiesce.records import arguments
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.channel import wait_for_pending_results
from quiesce.rpc.connect_errors import NOT_CONNECTED, explain_connect_error
from quiesce.rpc.credentials import Credentials, Metadata, build_auth_metadata
from quiesce.rpc.leader_hints import REQUIRE_LEADER_KEY, LeaderCallback, send_request
from quiesce.rpc.method import RpcCall
from quiesce.rpc.tls import TrustedAuthorities, read_system_authorities
from quiesce.v1 import records_pb2_grpc
from quiesce.v1.records_pb2 import ScanRequest

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamCall, UnaryStreamMultiCallable, UnaryUnaryMultiCallable

    from quiesce.v1.records_pb2 import (
        GetRequest,
        GetResponse,
        LookupRequest,
        LookupResponse,
        WriteRequest,
        WriteResponse,
    )
    from quiesce.v1.records_pb2_grpc import RecordsAsyncStub


CLUSTER_ID_KEY = "quiesce-cluster-id"
# Names the node that a call is about. Any other node relays the call to it, and never answers in its place.
NODE_ID_KEY = "quiesce-node-id"
# An HTTP/2 proxy chooses a server for each call. It hashes on this key to keep related calls together (decision 0230).
ROUTING_KEY = "quiesce-routing-key"
_PROBE_ROUND_TRIPS = 4
# If a stream's response of this size takes this long, the 4 MiB that the stream reads ahead may take seconds.
_LARGE_RESPONSE_BYTES = 64 << 10
_SLOW_RESPONSE_S = POLL_S
_CONNECTING_STATES = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


class ServerAffinity:
    """A routing key, which is random by default, and what is known about the server to which it leads."""

    __slots__ = ("key", "metadata", "responded_s", "running_attempts")

    def __init__(self, key: str = "") -> None:
        self.key = key or secrets.token_hex(8)
        self.metadata: Metadata = ((ROUTING_KEY, self.key),)
        # When the latest response arrived, on the monotonic clock.
        self.responded_s = -math.inf
        # The attempts that the watchdog has sent with this key and that have not ended, including open views.
        self.running_attempts = 0


class Connection:
    """A channel to one daemon. The `Records` methods are bound in advance, because they are called most often."""

    def __init__(
        self,
        address: str,
        channel: grpc.aio.Channel,
        read_batcher: Batcher,
        write_batcher: Batcher,
        on_leader: LeaderCallback | None,
    ) -> None:
        self.address = address
        self.channel = channel
        # An upper bound on the round trip: the shortest time that a call, or setting up the connection, has taken.
        self.round_trip_s = math.inf
        # For new calls. A running call keeps the affinity with which it was sent.
        self.affinity = ServerAffinity()
        self._on_leader = on_leader
        self.running_calls = 0
        self.opened_s = clocks.monotonic()
        # How many connections to this address in a row were retired before they had been established.
        self.stalled_predecessors = 0
        self.records: RecordsAsyncStub = records_pb2_grpc.RecordsStub(channel)
        # Batching versions of the methods that handle many small requests.
        self.get: UnaryUnaryMultiCallable[GetRequest, GetResponse] = cast(
            "Any", BatchedMethod(self.records, "get", read_batcher)
        )
        self.lookup: UnaryUnaryMultiCallable[LookupRequest, LookupResponse] = cast(
            "Any", BatchedMethod(self.records, "lookup", read_batcher)
        )
        self.write: UnaryUnaryMultiCallable[WriteRequest, WriteResponse] = cast(
            "Any", BatchedMethod(self.records, "write", write_batcher, on_leader)
        )
        # Records.Scan without deserialization: each response is the raw bytes of a ScanResponse.
        self.packed_scan: UnaryStreamMultiCallable[ScanRequest, bytes] = channel.unary_stream(
            "/quiesce.v1.Records/Scan", request_serializer=ScanRequest.SerializeToString
        )

    @property
    def has_failed(self) -> bool:
        """Whether the last attempt to connect has failed. Calls then get its error until gRPC has reconnected."""
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def send[Request, Response](
        self,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        timeout_s: float,
        metadata: Metadata,
    ) -> Awaitable[Response]:
        """Start a unary call. If the node forwards it, report the leader."""
        method: Any = select_method(self)
        if isinstance(method, BatchedMethod):
            return method(request, timeout=timeout_s, metadata=metadata)
        return send_request(method, request, timeout_s, metadata, self._on_leader)


def build_selector(call: RpcCall[Any]) -> Callable[[Connection], Any]:
    """Return a `select_method` function, which binds the call's gRPC method to a connection."""
    return lambda connection: call.method.bind(connection.channel)


class ConnectionPool(ProcessLocal):
    """Keeps one connection per address, and opens it on first use.

    A failed call raises the error that the daemon returned, or else Unavailable or DeadlineExceeded.

    The pool disconnects when its event loop shuts down, and can then be reused in another loop or in a forked child.
    gRPC only shuts down once all of its objects are freed (see `lifecycle`), so tracebacks must not refer to them.

    Args:
        credentials: the CA certificate to trust, and the token to send with each call.
        cluster_id: sent with every call, so that a node of another cluster at the same address rejects it.
        on_forwarded: called with the address of a node that has forwarded a call, and the address of its leader.
    """

    def __init__(
        self, credentials: Credentials, *, cluster_id: str = "", on_forwarded: Callable[[str, str], None] | None = None
    ) -> None:
        self.cluster_id = cluster_id
        self.credentials = credentials
        self.read_batcher = Batcher()
        self._write_batcher = Batcher()
        self._on_forwarded = on_forwarded
        self._authorities = TrustedAuthorities(Path(credentials["ca"])) if credentials["ca"] else None
        # The system's CAs are spread over hundreds of files, so they are read only once.
        trusts_system = credentials["verify_host"] and not credentials["ca"]
        self._trusted_certificates = read_system_authorities() if trusts_system else b""
        self._by_address: dict[str, Connection] = {}
        # Connections that get no new calls, but may still have running ones.
        self._retired: list[Connection] = []
        self._streams: set[grpc.aio.UnaryStreamCall[Any, Any]] = set()
        # The event loop that owns the channels, and the generator that detects its shutdown.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_watcher: AsyncGenerator[None] | None = None
        self._disconnect_callbacks: list[Callable[[], Awaitable[None]]] = []
        self._closed = False
        self._disconnecting = False

    @property
    def is_closed(self) -> bool:
        """Whether the pool rejects calls and new background work, because it is closed or is disconnecting."""
        return self._closed or self._disconnecting

    def check_usable(self) -> None:
        """Raise ClientClosed, UnsafeFork or MonkeyPatched if no call can be made."""
        if self.is_closed:
            raise ClientClosed
        process.check_grpc_usable()

    def call_before_disconnect(self, callback: Callable[[], Awaitable[None]]) -> None:
        """Register a callback that stops background work in the current loop. Callbacks run in reverse order."""
        self._disconnect_callbacks.insert(0, callback)

    def set_cluster_id(self, cluster_id: str) -> None:
        """Use this cluster id from now on. Queued requests are flushed first, because a batch carries only one id."""
        self.read_batcher.flush()
        self._write_batcher.flush()
        self.cluster_id = cluster_id

    def get_connection(self, address: str) -> Connection:
        """Return the connection to an address, opening it if necessary."""
        self.bind_to_loop()
        if self._authorities:
            certificates = self._authorities.load_certificates()
            if certificates != self._trusted_certificates:
                # A channel keeps the CAs that it was opened with, so it could not reconnect to a node whose
                # certificate comes from a new CA.
                self._trusted_certificates = certificates
                self._retired += self._by_address.values()
                self._by_address = {}

        connection = self._by_address.get(address)
        if connection is None:
            channel = open_channel(address, self.credentials, self._trusted_certificates)
            on_leader = partial(self._on_forwarded, address) if self._on_forwarded else None
            connection = Connection(address, channel, self.read_batcher, self._write_batcher, on_leader)
            self._by_address[address] = connection
        return connection

    def renew_idle_affinity(self, address: str) -> None:
        """Unless a call is running, choose a new routing key, for which an HTTP/2 proxy may choose another server."""
        connection = self._by_address.get(address)
        if connection is not None and not connection.affinity.running_attempts:
            connection.affinity = ServerAffinity()

    def abandon_routing_key(self, address: str, failed_key: str) -> None:
        """Replace a routing key with which a call has failed. If it was replaced already, its successor stays."""
        connection = self._by_address.get(address)
        if connection is not None and connection.affinity.key == failed_key:
            connection.affinity = ServerAffinity()

    async def reconnect(self, address: str, *, at_once: bool = False) -> None:
        """Give later calls a new connection to an address, for which a TCP load balancer may choose another server.

        Running calls and open views keep the old connection. A connection that is younger than a probe is not replaced,
        so that calls which fail together cause only one new connection. That minimum age doubles while connections are
        still being set up when they are replaced, because the cause may be slow name resolution.

        `at_once` ignores the minimum age. Only rare calls should use it, because that age protects the server.
        """
        if self.is_closed or address not in self._by_address:
            return
        old = self._by_address[address]
        minimum_age_s = self.compute_probe_timeout_s(address) * 2**old.stalled_predecessors
        if not at_once and clocks.monotonic() - old.opened_s < minimum_age_s:
            return
        is_stalled = old.channel.get_state() is grpc.ChannelConnectivity.CONNECTING
        self._retired.append(self._by_address.pop(address))
        new = self.get_connection(address)
        new.round_trip_s = old.round_trip_s
        # The key may be one that has just been found to work.
        new.affinity = ServerAffinity(old.affinity.key)
        new.stalled_predecessors = old.stalled_predecessors + 1 if is_stalled else 0

        unused = [retired for retired in self._retired if not retired.running_calls]
        self._retired = [retired for retired in self._retired if retired.running_calls]
        for retired in unused:
            await retired.channel.close()

    async def leave_to_download(self, connection: Connection) -> None:
        """Give later calls a new connection, because their responses would be queued behind a slow download."""
        if self._by_address.get(connection.address) is connection:
            await self.reconnect(connection.address, at_once=True)

    def find_ready_connection(self, address: str) -> Connection | None:
        """Return the connection to an address, or None if a call would have to wait until it is set up.

        A connection that has failed counts as ready, because a call on it fails at once.
        """
        connection = self.get_connection(address)
        return None if connection.channel.get_state() in _CONNECTING_STATES else connection

    async def connect(self, address: str, timeout_s: float) -> None:
        """Wait until a connection is established or has failed. In the second case, the next call reports the cause.

        If a request were sent right away, gRPC would not tell after a timeout whether it had left this process.

        Raises:
            Unavailable: with `never_sent`, if `timeout_s` has passed. gRPC continues to connect in the background.
        """
        connection = self.get_connection(address)
        started_s = clocks.monotonic()
        first_state = state = connection.channel.get_state(try_to_connect=True)
        error: BaseException | None = None
        connection.running_calls += 1
        try:
            async with asyncio.timeout(timeout_s):
                while state in _CONNECTING_STATES:
                    await connection.channel.wait_for_state_change(state)
                    state = connection.channel.get_state(try_to_connect=True)
        except TimeoutError:
            error = Unavailable(addresses=address, seconds=f"{timeout_s:.3g}", detail=f"{NOT_CONNECTED}: timed out")
            error.never_sent = True
        except (grpc.aio.UsageError, asyncio.CancelledError) as failure:
            error = self._translate_failure(failure, address, "connecting", timeout_s)
        connection.running_calls -= 1
        if first_state is grpc.ChannelConnectivity.IDLE and state is grpc.ChannelConnectivity.READY:
            connection.round_trip_s = min(connection.round_trip_s, clocks.monotonic() - started_s)
        del connection
        if error is not None:
            raise error

    def compute_probe_timeout_s(self, address: str) -> float:
        """Return the time in which a healthy server answers a small request. It grows with the measured round trip.

        A server that has never responded is assumed to be as far away as the nearest one that has.
        """
        round_trips_s = {name: connection.round_trip_s for name, connection in self._by_address.items()}
        round_trip_s = round_trips_s.get(address, math.inf)
        if round_trip_s == math.inf:
            round_trip_s = min(round_trips_s.values(), default=math.inf)
        return PROBE_TIMEOUT_S + (_PROBE_ROUND_TRIPS * round_trip_s if round_trip_s < math.inf else 0.0)

    async def call[ResponseT: Message](
        self, address: str, call: RpcCall[ResponseT], timeout_s: float, *, any_cluster: bool = False
    ) -> ResponseT:
        """Send a call to one daemon, without retries. `timeout_s` includes the time for connecting."""
        if self.find_ready_connection(address) is None:
            started_s = clocks.monotonic()
            await self.connect(address, timeout_s)
            timeout_s -= clocks.monotonic() - started_s
        response: ResponseT = await self.send_unary(
            self.get_connection(address),
            build_selector(call),
            call.request,
            call.method.operation,
            timeout_s,
            any_cluster=any_cluster,
            metadata=call.metadata,
        )
        return response

    def stream[ResponseT: Message](
        self, address: str, call: RpcCall[ResponseT], idle_s: float
    ) -> AsyncGenerator[ResponseT]:
        """Read a stream from one daemon, without retries. Wait at most `idle_s` for each response."""
        return self.read_stream(
            address,
            build_selector(call),
            call.request,
            call.method.operation,
            first_timeout_s=idle_s,
            idle_timeout_s=idle_s,
            metadata=call.metadata,
        )

    async def send_unary[Request, Response](
        self,
        connection: Connection,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        timeout_s: float,
        *,
        any_cluster: bool = False,
        metadata: Metadata = (),
        affinity: ServerAffinity | None = None,
    ) -> Response:
        """Send one request on a connection that the caller has just looked up, and return its response.

        `any_cluster` skips the node's check of the cluster id. With the `affinity` of an earlier call, an HTTP/2 proxy
        chooses the server that it chose for that call.
        """
        affinity = affinity or connection.affinity
        started_s = clocks.monotonic()
        connection.running_calls += 1
        try:
            metadata += affinity.metadata + self._build_metadata(any_cluster=any_cluster)
            response = await connection.send(select_method, request, timeout_s, metadata)
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, QuiesceError, asyncio.CancelledError) as failure:
            waited_s = max(round(clocks.monotonic() - started_s, 1), 0.1)
            error = self._translate_failure(failure, connection.address, operation, waited_s)
        else:
            affinity.responded_s = clocks.monotonic()
            connection.round_trip_s = min(connection.round_trip_s, affinity.responded_s - started_s)
            return response
        finally:
            connection.running_calls -= 1
            del connection
        raise error

    async def read_stream[Response](
        self,
        address: str,
        select_method: Callable[[Connection], UnaryStreamMultiCallable[Any, Response]],
        request: Any,
        operation: str,
        *,
        first_timeout_s: float,
        idle_timeout_s: float,
        any_cluster: bool = False,
        metadata: Metadata = (),
        affinity: ServerAffinity | None = None,
        on_start: Callable[[UnaryStreamCall[Any, Response]], None] | None = None,
    ) -> AsyncGenerator[Response]:
        """Open a stream to one daemon and yield its responses. Closing the generator cancels the stream.

        Wait at most `first_timeout_s` for the first response, and `idle_timeout_s` for each later one. Errors are
        raised only after the stream is released, so that their tracebacks do not keep gRPC objects alive.
        For `any_cluster` and `affinity`, see `send_unary`. `on_start` receives the gRPC call.
        """
        metadata += self._build_metadata(any_cluster=any_cluster)
        connection = self.get_connection(address)
        affinity = affinity or connection.affinity
        metadata += affinity.metadata
        # There is no overall deadline, because a stream may run as long as responses arrive and the caller may be slow.
        stream = select_method(connection)(request, metadata=metadata)
        self._streams.add(stream)
        if on_start is not None:
            on_start(stream)
        connection.running_calls += 1
        timeout_s = first_timeout_s
        try:
            while True:
                self.check_usable()
                read_started_s = clocks.monotonic()
                try:
                    async with asyncio.timeout(timeout_s):
                        response = await stream.read()
                except TimeoutError:
                    error: BaseException = DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}")
                    break
                except (grpc.aio.AioRpcError, asyncio.CancelledError) as failure:
                    # A stream can break long before the timeout, so report the time actually spent waiting.
                    waited_s = max(round(clocks.monotonic() - read_started_s, 1), 0.1)
                    error = self._translate_failure(failure, address, operation, waited_s)
                    break
                if response is grpc.aio.EOF:
                    return
                affinity.responded_s = clocks.monotonic()
                if affinity.responded_s - read_started_s >= _SLOW_RESPONSE_S and is_large(response):
                    await self.leave_to_download(connection)
                yield cast("Response", response)
                timeout_s = idle_timeout_s
        finally:
            connection.running_calls -= 1
            # A forked child must not touch the gRPC objects of its parent.
            if not process.is_grpc_inherited():
                stream.cancel()
                self._streams.discard(stream)
            del stream, connection
        raise error

    def _translate_failure(self, failure: BaseException, address: str, operation: str, seconds: float) -> BaseException:
        """Convert a failure into the exception that the caller should see.

        Raise the result outside the `except` block, so that it holds no reference to a gRPC object.
        """
        if isinstance(failure, grpc.aio.AioRpcError):
            error = from_rpc_error(failure, addresses=address, seconds=seconds, operation=operation)
            return explain_connect_error(error, self.credentials)
        if isinstance(failure, asyncio.CancelledError | grpc.aio.UsageError) and self.is_closed:
            # Closing a channel cancels its running calls, and rejects the calls that were queued for a batch.
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                return ClientClosed()
        failure.__context__ = None
        return failure.with_traceback(None)

    def _build_metadata(self, *, any_cluster: bool = False) -> Metadata:
        metadata = ((REQUIRE_LEADER_KEY, "1"), *build_auth_metadata(self.credentials))
        return metadata if any_cluster or not self.cluster_id else ((CLUSTER_ID_KEY, self.cluster_id), *metadata)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Running and later calls raise ClientClosed."""
        self._closed = True
        await self._disconnect()

    def bind_to_loop(self) -> None:
        """Bind the pool to the running loop, so that it disconnects when the loop shuts down.

        Call this before starting a background task.

        Raises:
            ClientClosed, UnsafeFork, MonkeyPatched, FrozenClock: no call can be made.
            InvalidRequest: the connections belong to another event loop.
        """
        self.check_usable()
        loop = asyncio.get_running_loop()
        clocks.check_timers_run(loop)
        if self._loop is not None:
            # gRPC would send the request in the other loop, and then fail to deliver the response in this one.
            if self._loop is not loop:
                raise InvalidRequest(
                    detail="this asynchronous client is already in use in another event loop. Create one client per "
                    "loop, or use a blocking client, which can be shared between threads"
                )
            return

        self._loop = loop
        process.add_user(self)
        # asyncio has no shutdown callback, but it does close every asynchronous generator that has started. So run a
        # generator up to its `yield`, and disconnect when it is closed.
        self._loop_watcher = self._wait_for_loop_end()
        with contextlib.suppress(StopIteration):
            self._loop_watcher.asend(None).send(None)

    async def _wait_for_loop_end(self) -> AsyncGenerator[None]:
        try:
            yield
        except GeneratorExit:
            self._loop_watcher = None
            await self._disconnect()

    async def _disconnect(self) -> None:
        """Stop background work, close all channels, and unbind the pool from its event loop."""
        if process.is_grpc_inherited():
            # This is a forked child, which must not touch its parent's gRPC objects.
            return
        # Reject new calls until the state has been reset. After that, the pool can reconnect unless it was closed.
        self._disconnecting = True
        for callback in self._disconnect_callbacks:
            await callback()

        self._retired += self._by_address.values()
        self._by_address = {}
        await asyncio.gather(*(connection.channel.close() for connection in self._retired))
        if self._retired:
            await wait_for_pending_results()
        self._retired = []
        self._streams.clear()
        self.read_batcher = Batcher()
        self._write_batcher = Batcher()

        if self._loop_watcher is not None:
            # The watcher is an async generator that detects loop shutdown. Finish it, so the loop need not close it.
            await anext(self._loop_watcher, None)
        self._loop = None
        self._disconnecting = False
        # Remove this pool from the process-wide registry of objects that use gRPC.
        process.remove_user(self)

    def prevents_fork(self) -> bool:
        """Return whether a stream is open."""
        return bool(self._streams)

    def has_running_calls(self) -> bool:
        """Return False, because only the loop's owner can distinguish application calls from background work."""
        return False

    def release(self) -> None:
        """Disconnect if the application's loop is stopped but not closed, as it is after `run_until_complete`."""
        loop = self._loop
        if loop is None or isinstance(loop, ClientLoop) or loop.is_running() or loop.is_closed():
            return
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            loop.run_until_complete(self._disconnect())


def is_large(response: Any) -> bool:
    """Return whether the time that a response took says something about the link's bandwidth."""
    size_bytes: int = response.ByteSize() if isinstance(response, Message) else len(response)
    return size_bytes >= _LARGE_RESPONSE_BYTES


_ADDRESSES_HINT = "host:port strings, such as 127.0.0.1:7101"


def split_addresses(addresses: str | Sequence[str]) -> list[str]:
    """Validate the addresses in a list or a comma-separated string, and return them without duplicates.

    Raises:
        InvalidRequest: there is no address, or one is not `host:port`.
    """
    if isinstance(addresses, str):
        addresses = addresses.split(",")
    raw_addresses = arguments.check_list("addresses", addresses, _ADDRESSES_HINT)
    for address in raw_addresses:
        if not isinstance(address, str):
            raise arguments.build_argument_error("addresses", f"a list of {_ADDRESSES_HINT}", address)

    stripped_addresses = [address.strip() for address in raw_addresses if address.strip()]
    if not stripped_addresses:
        raise InvalidRequest(detail="the address is missing. Specify a host and port, such as 127.0.0.1:7101")
    for address in stripped_addresses:
        try:
            host, port = split_address(address)
        except ValueError:
            host = ""
            port = 0
        if not port or "/" in host:
            raise arguments.build_argument_error("addresses", "a host and port, such as 127.0.0.1:7101", address)
    return list(dict.fromkeys(stripped_addresses))
