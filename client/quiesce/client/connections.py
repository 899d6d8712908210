"""Connections to daemons, and single calls to one address. A failed call raises a typed error."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast

import grpc.aio

from quiesce.addresses import split_address
from quiesce.client.batching import BatchedMethod, Batcher
from quiesce.client.lifecycle import ProcessLocal, process
from quiesce.client.loop_thread import ClientLoop
from quiesce.errors import ClientClosed, DeadlineExceeded, InvalidRequest, QuiesceError, Unavailable
from quiesce.records import arguments
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.channel import wait_for_pending_results
from quiesce.rpc.credentials import Credentials, Metadata, build_auth_metadata
from quiesce.rpc.method import ResponseT, RpcCall
from quiesce.rpc.tls import TrustedAuthorities, read_authority_ends
from quiesce.v1 import records_pb2_grpc
from quiesce.v1.records_pb2 import ScanRequest

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

    from quiesce.v1.records_pb2 import (
        GetRequest,
        GetResponse,
        LookupRequest,
        LookupResponse,
        WriteRequest,
        WriteResponse,
    )
    from quiesce.v1.records_pb2_grpc import RecordsAsyncStub

Request = TypeVar("Request")
Response = TypeVar("Response")

CLUSTER_ID_KEY = "quiesce-cluster-id"


class Connection:
    """A channel to one daemon. The methods for records are bound in advance, because they are called most often."""

    def __init__(self, channel: grpc.aio.Channel, read_batcher: Batcher, write_batcher: Batcher) -> None:
        self.channel = channel
        self.records: RecordsAsyncStub = records_pb2_grpc.RecordsStub(channel)
        # These methods of `records` for many small requests.
        self.get: UnaryUnaryMultiCallable[GetRequest, GetResponse] = cast(
            "Any", BatchedMethod(self.records, "get", read_batcher)
        )
        self.lookup: UnaryUnaryMultiCallable[LookupRequest, LookupResponse] = cast(
            "Any", BatchedMethod(self.records, "lookup", read_batcher)
        )
        self.write: UnaryUnaryMultiCallable[WriteRequest, WriteResponse] = cast(
            "Any", BatchedMethod(self.records, "write", write_batcher)
        )
        # The method Records.Scan, but each answer stays a serialized ScanResponse.
        self.packed_scan: UnaryStreamMultiCallable[ScanRequest, bytes] = channel.unary_stream(
            "/quiesce.v1.Records/Scan", request_serializer=ScanRequest.SerializeToString
        )


async def cancel_tasks(*tasks: asyncio.Task[Any] | None) -> None:
    """Cancel the given background tasks, and wait for their end."""
    started = [task for task in tasks if task is not None]
    for task in started:
        task.cancel()
    await asyncio.gather(*started, return_exceptions=True)


def build_selector(call: RpcCall[Any]) -> Callable[[Connection], Any]:
    """Return the argument `select_method` for a call."""
    return lambda connection: call.method.bind(connection.channel)


class ConnectionPool(ProcessLocal):
    """The connections by address. Each is opened on first use.

    A call raises the error of the daemon, or Unavailable or DeadlineExceeded.

    The pool disconnects when its event loop ends, and can then be used in another loop or in a forked child. gRPC stops
    only when all its objects are freed (see `lifecycle`), so the traceback of an error must not refer to any of them.

    Args:
        credentials: what the connections trust, and what the calls present.
        cluster_id: sent with every call, so that a node of another cluster at the same address refuses it.
        connect_timeout_ms: as for `open_channel`.
    """

    def __init__(
        self, credentials: Credentials, *, cluster_id: str = "", connect_timeout_ms: int | None = None
    ) -> None:
        self.cluster_id = cluster_id
        self.credentials = credentials
        self.read_batcher = Batcher()
        self._write_batcher = Batcher()
        self._connect_timeout_ms = connect_timeout_ms
        self._authorities = TrustedAuthorities(Path(credentials["ca"])) if credentials["ca"] else None
        self._trusted_certificates = b""
        self._by_address: dict[str, Connection] = {}
        # Also those from before a change of the trusted authorities, because some calls may still use them.
        self._channels: list[grpc.aio.Channel] = []
        self._streams: set[grpc.aio.UnaryStreamCall[Any, Any]] = set()
        # The loop to which the channels belong, and the generator that notices its end.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._loop_watcher: AsyncGenerator[None, None] | None = None
        self._disconnect_callbacks: list[Callable[[], Awaitable[None]]] = []
        self._closed = False
        self._disconnecting = False

    @property
    def is_closed(self) -> bool:
        """Whether calls are refused: for good, or while the loop ends, when no background work may start again."""
        return self._closed or self._disconnecting

    def check_usable(self) -> None:
        """Raise ClientClosed or UnsafeFork if no call can be made."""
        if self.is_closed:
            raise ClientClosed
        process.check_grpc_usable()

    def call_before_disconnect(self, callback: Callable[[], Awaitable[None]]) -> None:
        """Register a function that ends background work in the current loop. The last one registered runs first."""
        self._disconnect_callbacks.insert(0, callback)

    def set_cluster_id(self, cluster_id: str) -> None:
        """Send further calls with this id. Waiting requests leave first, because a batch has only one id."""
        self.read_batcher.flush()
        self._write_batcher.flush()
        self.cluster_id = cluster_id

    def get_connection(self, address: str) -> Connection:
        """Return the connection to an address."""
        self.bind_to_loop()
        if self._authorities and self._trusted_certificates != (certificates := self._authorities.load_certificates()):
            # A channel keeps the authorities that it got at first, and could not connect to a renewed node again.
            self._trusted_certificates = certificates
            self._by_address = {}
        connection = self._by_address.get(address)
        if connection is None:
            self._channels.append(
                open_channel(address, self.credentials, self._authorities, connect_timeout_ms=self._connect_timeout_ms)
            )
            connection = self._by_address[address] = Connection(
                self._channels[-1], self.read_batcher, self._write_batcher
            )
        return connection

    async def call(
        self, address: str, call: RpcCall[ResponseT], timeout_s: float, *, any_cluster: bool = False
    ) -> ResponseT:
        """Send a call to one daemon, without retries."""
        return await self.call_unary(
            address,
            build_selector(call),
            call.request,
            call.method.operation,
            timeout_s,
            any_cluster=any_cluster,
            metadata=call.metadata,
        )

    def stream(self, address: str, call: RpcCall[ResponseT], idle_s: float) -> AsyncGenerator[ResponseT, None]:
        """Read a stream from one daemon, without retries. Each response may take `idle_s`."""
        return self.read_stream(
            address,
            build_selector(call),
            call.request,
            call.method.operation,
            first_timeout_s=idle_s,
            idle_timeout_s=idle_s,
            metadata=call.metadata,
        )

    async def call_unary(
        self,
        address: str,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        timeout_s: float,
        *,
        any_cluster: bool = False,
        metadata: Metadata = (),
    ) -> Response:
        """Send a request and return the answer. With `any_cluster`, a node of another cluster may answer, too."""
        metadata += self._build_metadata(any_cluster=any_cluster)
        try:
            return await select_method(self.get_connection(address))(request, timeout=timeout_s, metadata=metadata)
        except (grpc.aio.AioRpcError, grpc.aio.UsageError, QuiesceError, asyncio.CancelledError) as failure:
            error = self._translate_failure(failure, address, operation, timeout_s)
        raise error

    async def read_stream(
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
    ) -> AsyncGenerator[Response, None]:
        """Yield the responses. The first may take `first_timeout_s`, each further one `idle_timeout_s`."""
        metadata += self._build_metadata(any_cluster=any_cluster)
        # The stream as a whole has no deadline: it may last as long as answers arrive, and the caller may be slow.
        stream = select_method(self.get_connection(address))(request, metadata=metadata)
        self._streams.add(stream)
        timeout_s = first_timeout_s
        try:
            while True:
                self.check_usable()
                read_started_s = time.monotonic()
                try:
                    async with asyncio.timeout(timeout_s):
                        response = await stream.read()
                except TimeoutError:
                    error: BaseException = DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}")
                    break
                except (grpc.aio.AioRpcError, asyncio.CancelledError) as failure:
                    # A stream can break long before its limit. So the message names the time spent on this answer.
                    waited_s = max(round(time.monotonic() - read_started_s, 1), 0.1)
                    error = self._translate_failure(failure, address, operation, waited_s)
                    break
                if response is grpc.aio.EOF:
                    return
                yield cast("Response", response)
                timeout_s = idle_timeout_s
        finally:
            if not process.is_grpc_inherited():
                stream.cancel()
                self._streams.discard(stream)
            del stream
        raise error

    def _translate_failure(self, failure: BaseException, address: str, operation: str, seconds: float) -> BaseException:
        """Return the error for the caller. Raise it outside the `except` block, so that it refers to no gRPC object."""
        if isinstance(failure, grpc.aio.AioRpcError):
            return _to_typed_error(failure, address, operation, seconds, self.credentials)
        if isinstance(failure, asyncio.CancelledError | grpc.aio.UsageError) and self.is_closed:
            # Closing a channel cancels its calls, and refuses those that waited for a batch.
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                return ClientClosed()
        failure.__context__ = None
        return failure.with_traceback(None)

    def _build_metadata(self, *, any_cluster: bool = False) -> Metadata:
        metadata = build_auth_metadata(self.credentials)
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
        """Arrange to disconnect when the running loop ends. Call this before starting a background task.

        Raises:
            ClientClosed, UnsafeFork: no call can be made.
            InvalidRequest: the connections belong to another event loop.
        """
        self.check_usable()
        loop = asyncio.get_running_loop()
        if self._loop is not None:
            # gRPC would send the request in the other loop, and then fail to deliver the answer in this one.
            if self._loop is not loop:
                raise InvalidRequest(
                    detail="this asynchronous client is connected in another event loop. Create one client for each "
                    "loop, or use a blocking client, which all threads can share"
                )
            return
        self._loop = loop
        process.add_user(self)
        # asyncio has no callback for the end of a loop, but it closes all asynchronous generators that have started.
        self._loop_watcher = self._wait_for_loop_end()
        with contextlib.suppress(StopIteration):
            self._loop_watcher.asend(None).send(None)

    async def _wait_for_loop_end(self) -> AsyncGenerator[None, None]:
        try:
            yield
        except GeneratorExit:
            self._loop_watcher = None
            await self._disconnect()

    async def _disconnect(self) -> None:
        if process.is_grpc_inherited():
            return
        self._disconnecting = True
        for callback in self._disconnect_callbacks:
            await callback()
        self._by_address = {}
        await asyncio.gather(*(channel.close() for channel in self._channels))
        if self._channels:
            await wait_for_pending_results()
        self._channels = []
        self._streams.clear()
        self.read_batcher = Batcher()
        self._write_batcher = Batcher()
        if self._loop_watcher is not None:
            # Let the generator end, so that the loop has nothing left to close.
            await anext(self._loop_watcher, None)
        self._loop = None
        self._disconnecting = False
        process.remove_user(self)

    def prevents_fork(self) -> bool:
        """Return whether a stream is open."""
        return bool(self._streams)

    def has_running_calls(self) -> bool:
        """Return False: only the owner of the loop can tell the application's calls from background work."""
        return False

    def release(self) -> None:
        """Disconnect if the application has paused the loop without ending it, as `run_until_complete` does."""
        loop = self._loop
        if loop is None or isinstance(loop, ClientLoop) or loop.is_running() or loop.is_closed():
            return
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            loop.run_until_complete(self._disconnect())


# The beginning of gRPC's message if it could not connect, so that the request was never sent. gRPC has no status code
# for this: UNAVAILABLE also ends calls that were sent. The state of the channel does not help either, because it can
# change between the failure and the look at it. If gRPC ever changes the text, such calls count as sent, which is safe.
_NOT_CONNECTED = "failed to connect to all addresses"


def _to_typed_error(
    rpc_error: grpc.RpcError, address: str, operation: str, seconds: float, credentials: Credentials
) -> QuiesceError:
    error = from_rpc_error(rpc_error, addresses=address, seconds=seconds, operation=operation)
    detail = error.fields.get("detail", "")
    if isinstance(error, Unavailable) and detail.startswith(_NOT_CONNECTED):
        error = Unavailable(
            **{**error.fields, "detail": f"{_NOT_CONNECTED}: {_describe_connect_failure(detail, credentials)}"}
        )
        error.never_sent = True
    return error


def _describe_connect_failure(detail: str, credentials: Credentials) -> str:
    """Return the useful part of gRPC's long message."""
    if "certificate has expired" in detail:
        # OpenSSL uses these words for every link of the chain.
        ends_s = read_authority_ends(Path(credentials["ca"] or ""))
        if not ends_s or min(ends_s) > time.time():
            return "its certificate has expired"
        if max(ends_s) > time.time():
            return f"its certificate has expired, or the old authority in {credentials['ca']} has issued it"
        return f"the certificate authority in {credentials['ca']} has expired. Replace it: `quiesce certs rotate`"
    if "CERTIFICATE_VERIFY_FAILED" in detail:
        return "its certificate is not from the trusted authority"
    if "WRONG_VERSION_NUMBER" in detail:
        return "it does not use TLS"
    if detail.endswith("Socket closed") and not credentials["ca"]:
        return (
            "Socket closed. If the cluster uses TLS, set QUIESCE_CA, `ca=` in a program, or `certificates` for a daemon"
        )
    return detail.rpartition(": ")[2]


_ADDRESSES_HINT = "texts with host and port, such as 127.0.0.1:7101"


def split_addresses(addresses: str | Sequence[str]) -> list[str]:
    """Return the addresses in a list or in a text with commas, without duplicates.

    Raises:
        InvalidRequest: there is no address, or one is not `host:port`.
    """
    raw_addresses = (
        addresses.split(",")
        if isinstance(addresses, str)
        else arguments.check_list("addresses", addresses, _ADDRESSES_HINT)
    )
    for address in raw_addresses:
        if not isinstance(address, str):
            raise arguments.build_argument_error("addresses", f"a list of {_ADDRESSES_HINT}", address)
    stripped_addresses = [address.strip() for address in raw_addresses if address.strip()]
    if not stripped_addresses:
        raise InvalidRequest(detail="the address is missing; an example is 127.0.0.1:7101")
    for address in stripped_addresses:
        try:
            host, port = split_address(address)
        except ValueError:
            host = ""
            port = 0
        if not port or "/" in host:
            raise arguments.build_argument_error("addresses", "host and port, such as 127.0.0.1:7101", address)
    return list(dict.fromkeys(stripped_addresses))
