"""Connections to nodes, and single calls to one address. A failed call raises a typed error."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

import grpc.aio

from quiesce.addresses import split_address
from quiesce.client.batching import BatchedMethod, Batcher
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError, Unavailable
from quiesce.records import arguments
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.channel import wait_for_pending_results
from quiesce.rpc.credentials import Credentials, Metadata, build_auth_metadata
from quiesce.rpc.tls import TrustedAuthorities, read_authority_ends
from quiesce.v1 import (
    access_pb2_grpc,
    audit_pb2_grpc,
    change_pb2_grpc,
    database_pb2_grpc,
    node_pb2_grpc,
    record_pb2_grpc,
)
from quiesce.v1.record_pb2 import ScanRequest

if TYPE_CHECKING:
    from grpc.aio import StreamStreamMultiCallable, UnaryStreamMultiCallable, UnaryUnaryMultiCallable

    from quiesce.v1.access_pb2_grpc import UsersAsyncStub
    from quiesce.v1.audit_pb2_grpc import AuditAsyncStub
    from quiesce.v1.change_pb2_grpc import ChangesAsyncStub
    from quiesce.v1.database_pb2_grpc import DatabasesAsyncStub
    from quiesce.v1.node_pb2_grpc import NodeAsyncStub
    from quiesce.v1.record_pb2 import (
        GetRequest,
        GetResponse,
        LookupRequest,
        LookupResponse,
        WriteRequest,
        WriteResponse,
    )
    from quiesce.v1.record_pb2_grpc import RecordsAsyncStub

Request = TypeVar("Request")
Response = TypeVar("Response")
Stub = TypeVar("Stub")


class Connection:
    """The services of one node. All connections of a client share `read_batcher` and `write_batcher`."""

    def __init__(
        self, channel: grpc.aio.Channel, read_batcher: Batcher | None = None, write_batcher: Batcher | None = None
    ) -> None:
        read_batcher, write_batcher = read_batcher or Batcher(), write_batcher or Batcher()
        self.records: RecordsAsyncStub = record_pb2_grpc.RecordsStub(channel)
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
        self.databases: DatabasesAsyncStub = database_pb2_grpc.DatabasesStub(channel)
        self.node: NodeAsyncStub = node_pb2_grpc.NodeStub(channel)
        self.users: UsersAsyncStub = access_pb2_grpc.UsersStub(channel)
        self.audit: AuditAsyncStub = audit_pb2_grpc.AuditStub(channel)
        self.changes: ChangesAsyncStub = change_pb2_grpc.ChangesStub(channel)


class ConnectionPool(Generic[Stub]):
    """The connections by address. Each is opened on first use.

    Args:
        connect: returns the services at the other end of a channel.
        credentials: what the connections trust, and what the calls present.
        connect_timeout_ms: as for `open_channel`.
    """

    def __init__(
        self,
        connect: Callable[[grpc.aio.Channel], Stub],
        credentials: Credentials,
        *,
        connect_timeout_ms: int | None = None,
    ) -> None:
        # Sent with every call, so that a node of another cluster at the same address refuses it.
        self.metadata: Metadata = ()
        self.credentials = credentials
        self._connect = connect
        self._connect_timeout_ms = connect_timeout_ms
        self._authorities = TrustedAuthorities(Path(credentials["ca"])) if credentials["ca"] else None
        self._trusted_certificates = b""
        self._by_address: dict[str, Stub] = {}
        # Also those from before a change of the trusted authorities, because some calls may still use them.
        self._channels: list[grpc.aio.Channel] = []
        self._closed = False

    def get_connection(self, address: str) -> Stub:
        """Return the connection to an address."""
        if self._authorities and self._trusted_certificates != (certificates := self._authorities.load_certificates()):
            # A channel keeps the authorities that it got at first, and could not connect to a renewed node again.
            self._trusted_certificates = certificates
            self._by_address = {}
        connection = self._by_address.get(address)
        if connection is None:
            if self._closed:
                raise RuntimeError("the client is closed")
            self._channels.append(
                open_channel(address, self.credentials, self._authorities, connect_timeout_ms=self._connect_timeout_ms)
            )
            connection = self._by_address[address] = self._connect(self._channels[-1])
        return connection

    async def call_unary(
        self,
        address: str,
        select_method: Callable[[Stub], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        operation: str,
        timeout_s: float,
    ) -> Response:
        """Call one daemon, as the function `call_unary`."""
        method = select_method(self.get_connection(address))
        return await call_unary(
            method,
            request,
            address=address,
            operation=operation,
            timeout_s=timeout_s,
            metadata=self.metadata,
            credentials=self.credentials,
        )

    def read_stream(
        self,
        address: str,
        select_method: Callable[
            [Stub], UnaryStreamMultiCallable[Any, Response] | StreamStreamMultiCallable[Any, Response]
        ],
        request: Any,
        operation: str,
        *,
        first_timeout_s: float,
        idle_timeout_s: float,
    ) -> AsyncGenerator[Response, None]:
        """Read a stream from one daemon, as the function `read_stream`."""
        method = select_method(self.get_connection(address))
        return read_stream(
            method,
            request,
            address=address,
            operation=operation,
            first_timeout_s=first_timeout_s,
            idle_timeout_s=idle_timeout_s,
            metadata=self.metadata,
            credentials=self.credentials,
        )

    async def close(self) -> None:
        """Close all connections. Running calls are cancelled."""
        self._closed = True
        self._by_address = {}
        await asyncio.gather(*(channel.close() for channel in self._channels))
        if self._channels:
            await wait_for_pending_results()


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


async def call_unary(
    method: UnaryUnaryMultiCallable[Request, Response],
    request: Request,
    *,
    address: str,
    operation: str,
    timeout_s: float,
    credentials: Credentials,
    metadata: Metadata = (),
) -> Response:
    """Send a request and return the answer.

    Raises:
        QuiesceError: the error of the node, or Unavailable or DeadlineExceeded.
    """
    try:
        return await method(request, timeout=timeout_s, metadata=metadata + build_auth_metadata(credentials))
    except grpc.aio.AioRpcError as rpc_error:
        raise _to_typed_error(rpc_error, address, operation, timeout_s, credentials) from None


async def read_stream(
    method: UnaryStreamMultiCallable[Any, Response] | StreamStreamMultiCallable[Any, Response],
    request: Any,
    *,
    address: str,
    operation: str,
    first_timeout_s: float,
    idle_timeout_s: float,
    credentials: Credentials,
    metadata: Metadata = (),
) -> AsyncGenerator[Response, None]:
    """Send a request and yield the responses. The first may take `first_timeout_s`, each further one `idle_timeout_s`.

    Raises:
        QuiesceError: the error of the node, or Unavailable or DeadlineExceeded.
    """
    # The stream as a whole has no deadline: it may last as long as answers arrive, and the caller may be slow.
    stream = method(request, metadata=metadata + build_auth_metadata(credentials))
    timeout_s = first_timeout_s
    try:
        while True:
            read_started_s = time.monotonic()
            try:
                async with asyncio.timeout(timeout_s):
                    response = await stream.read()
            except TimeoutError:
                raise DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}") from None
            except grpc.aio.AioRpcError as rpc_error:
                # A stream can break long before its limit. So the message names the time that was spent on this answer.
                waited_s = max(round(time.monotonic() - read_started_s, 1), 0.1)
                raise _to_typed_error(rpc_error, address, operation, waited_s, credentials) from None
            if response is grpc.aio.EOF:
                return
            yield cast("Response", response)
            timeout_s = idle_timeout_s
    finally:
        stream.cancel()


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
            host, port = "", 0
        if not port or "/" in host:
            raise arguments.build_argument_error("addresses", "host and port, such as 127.0.0.1:7101", address)
    return list(dict.fromkeys(stripped_addresses))
