"""Connections to daemons, and single calls to one address. A failed call raises a typed error."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar, cast

import grpc.aio

from quiesce.addresses import split_address
from quiesce.client.batching import BatchedMethod, Batcher
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError, Unavailable
from quiesce.records import arguments
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.channel import wait_for_pending_results
from quiesce.rpc.credentials import Credentials, Metadata, build_auth_metadata
from quiesce.rpc.method import ResponseT, RpcCall
from quiesce.rpc.tls import TrustedAuthorities, read_authority_ends
from quiesce.v1 import record_pb2_grpc
from quiesce.v1.record_pb2 import ScanRequest

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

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

CLUSTER_ID_KEY = "quiesce-cluster-id"


class Connection:
    """A channel to one daemon. The methods for records are bound in advance, because they are called most often."""

    def __init__(self, channel: grpc.aio.Channel, read_batcher: Batcher, write_batcher: Batcher) -> None:
        self.channel = channel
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


def build_selector(call: RpcCall[Any]) -> Callable[[Connection], Any]:
    """Return the argument `select_method` for a call."""
    return lambda connection: call.method.bind(connection.channel)


class ConnectionPool:
    """The connections by address. Each is opened on first use.

    A call raises the error of the daemon, or Unavailable or DeadlineExceeded.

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
        self.read_batcher, self._write_batcher = Batcher(), Batcher()
        self._connect_timeout_ms = connect_timeout_ms
        self._authorities = TrustedAuthorities(Path(credentials["ca"])) if credentials["ca"] else None
        self._trusted_certificates = b""
        self._by_address: dict[str, Connection] = {}
        # Also those from before a change of the trusted authorities, because some calls may still use them.
        self._channels: list[grpc.aio.Channel] = []
        self._closed = False

    def set_cluster_id(self, cluster_id: str) -> None:
        """Send further calls with this id. Waiting requests leave first, because a batch has only one id."""
        self.read_batcher.flush()
        self._write_batcher.flush()
        self.cluster_id = cluster_id

    def get_connection(self, address: str) -> Connection:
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
        method = select_method(self.get_connection(address))
        metadata += self._build_metadata(any_cluster=any_cluster)
        try:
            return await method(request, timeout=timeout_s, metadata=metadata)
        except grpc.aio.AioRpcError as rpc_error:
            raise _to_typed_error(rpc_error, address, operation, timeout_s, self.credentials) from None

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
        method = select_method(self.get_connection(address))
        # The stream as a whole has no deadline: it may last as long as answers arrive, and the caller may be slow.
        stream = method(request, metadata=metadata + self._build_metadata(any_cluster=any_cluster))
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
                    # A stream can break long before its limit. So the message names the time spent on this answer.
                    waited_s = max(round(time.monotonic() - read_started_s, 1), 0.1)
                    raise _to_typed_error(rpc_error, address, operation, waited_s, self.credentials) from None
                if response is grpc.aio.EOF:
                    return
                yield cast("Response", response)
                timeout_s = idle_timeout_s
        finally:
            stream.cancel()

    def _build_metadata(self, *, any_cluster: bool = False) -> Metadata:
        metadata = build_auth_metadata(self.credentials)
        return metadata if any_cluster or not self.cluster_id else ((CLUSTER_ID_KEY, self.cluster_id), *metadata)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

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
