"""The framed protocol between the nodes' internal ports (docs/formats/internal-port.md). Runs on the event loop.

Each connection carries one call: a hello message that identifies the caller, a stream of requests, and one response.
`open_peer_call` is the client side, and `PeerServer` is the server side. With TLS, both sides authenticate.
"""

import asyncio
import os
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from enum import IntEnum
from functools import partial

import structlog
from google.protobuf.message import DecodeError, Message

from quiesce.addresses import is_same_or_successor, join_address, split_address
from quiesce.durations import POLL_S
from quiesce.errors import (
    DeadlineExceeded,
    InvalidRequest,
    QuiesceError,
    ServerOverloaded,
    Unavailable,
    WrongCertificate,
    WrongNode,
    build_error_from_reason,
)
from quiesce.internal.v1.peer_pb2 import Failure, PeerHello, PeerKeepalive
from quiesce.limits import (
    MEBIBYTE,
    MESSAGE_BYTES,
    PEER_CONNECTIONS,
    PEER_HELLO_BYTES,
    PEER_HELLO_S,
    PEER_KEEPALIVE_S,
    PEER_LARGE_FRAMES,
    PEER_SILENCE_S,
)
from quiesce.rpc import tls
from quiesce.tasks import cancel_tasks
from quiesce.text import clock_ms
from quiesce_core.base.waiting import retry, run_periodically
from quiesce_core.daemon.host_names import resolve_host
from quiesce_core.server.daemon_certificate import CERTIFICATE, get_process_certificate, parse_node_name
from quiesce_core.server.server import open_listening_socket
from quiesce_core.server.shares import AdmissionController, CallerClass, Principal, Slot
from quiesce_core.server.tls import (
    create_internal_client_context,
    create_internal_server_context,
    diagnose_own_certificate,
    read_certificate_expiry,
)

_log = structlog.get_logger(__name__)
# The first bytes on every connection. The last byte is the protocol version.
MAGIC = b"quiesce\x03"
# The frame header: payload size and frame kind.
_HEADER = struct.Struct(">IB")
_READ_BYTES = 256 << 10
_LARGE_FRAME_BYTES = MEBIBYTE + (64 << 10)
# Limits only the TCP handshake with one IP address, which takes one round trip. A longer wait would delay the recovery
# from a partition, because TCP retransmits less and less often.
_TCP_HANDSHAKE_TIMEOUT_S = 5.0
_STARTING = "the node is still starting"
# After responding, the server keeps reading for up to this long. If it closed the connection immediately, the caller
# could lose the response.
_LINGER_S = 1.0
# A node closes the connection without explanation if it rejects the caller's certificate, or the caller omits TLS.
_CLOSED_DETAIL = "the connection was closed. If this keeps happening, compare the `certificates` of both nodes"


class FrameKind(IntEnum):
    """What a frame contains."""

    REQUEST = 1
    RESPONSE = 2
    FAILURE = 3
    # The server is alive, and has no response yet. The frame confirms how much the server has read.
    KEEPALIVE = 4


def encode_frame(kind: FrameKind, message: Message | None = None) -> bytes:
    """Encode a frame: its header, followed by the message if there is one."""
    payload = b"" if message is None else message.SerializeToString()
    return _HEADER.pack(len(payload), kind) + payload


class FrameReader:
    """Splits an incoming byte stream into frames."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._buffer = bytearray()
        # The number of bytes that were read from the stream.
        self.received_bytes = 0

    async def read_frame(
        self, max_bytes: int = MESSAGE_BYTES, large_frame_slots: asyncio.Semaphore | None = None
    ) -> tuple[int, bytes]:
        """Return the kind and the payload of the next frame.

        `large_frame_slots` bounds memory use, by limiting how many connections can buffer a large frame at a time.

        Raises:
            EOFError, OSError: the connection was closed.
            TimeoutError: the header arrived, but then the payload stopped arriving.
            InvalidRequest: the payload is larger than `max_bytes`.
        """
        while len(self._buffer) < _HEADER.size:
            await self._read_more()
        size, kind = _HEADER.unpack_from(self._buffer)
        if size > max_bytes:
            raise InvalidRequest(
                detail=f"a message between nodes is too large ({size} bytes); the limit is {max_bytes}"
            )

        end = _HEADER.size + size
        if len(self._buffer) < end:
            slots = large_frame_slots if size > _LARGE_FRAME_BYTES else None
            async with nullcontext() if slots is None else slots:
                while len(self._buffer) < end:
                    # Only silence is limited, because a large frame may take any time on a slow link.
                    async with asyncio.timeout(PEER_SILENCE_S):
                        await self._read_more()
        # A slice of the buffer itself would be a second copy, during which no other thread can run.
        payload = bytes(memoryview(self._buffer)[_HEADER.size : end])
        del self._buffer[:end]
        return kind, payload

    async def _read_more(self) -> None:
        if not (data := await self._stream.read(_READ_BYTES)):
            raise EOFError("the connection was closed")
        self.received_bytes += len(data)
        self._buffer += data


# --- the caller


@asynccontextmanager
async def open_peer_call(
    peer_id: int, address: str, method: PeerHello.Method.ValueType, caller: PeerHello, *, silence_s: float | None = None
) -> AsyncIterator[PeerCall]:
    """Connect to a peer, send the hello message, and yield the call. The connection is closed on exit.

    Args:
        peer_id: the expected node id. If a different node is listening, the call fails with WrongNode.
        address: the peer's host and internal port.
        method: selects the handler on the peer.
        caller: identifies this node. Its `method` and `to_node_id` fields are ignored.
        silence_s: the call fails if the peer sends no keepalive for this long. The default is `PEER_SILENCE_S`.

    Raises:
        Unavailable: the connection could not be established. Its `__cause__` is the OSError.
    """
    started_at = asyncio.get_running_loop().time()
    try:
        reader, writer = await _connect_to_peer(address)
    except TimeoutError as error:
        waited_s = round(asyncio.get_running_loop().time() - started_at)
        raise Unavailable(addresses=address, seconds=waited_s, detail="the connection attempt timed out") from error
    except OSError as error:
        raise Unavailable(addresses=address, seconds=0, detail=_describe_connection_error(error)) from error

    hello = PeerHello()
    hello.CopyFrom(caller)
    hello.method = method
    hello.to_node_id = peer_id
    call = PeerCall(address, reader, writer, hello, silence_s or PEER_SILENCE_S)
    try:
        yield call
    finally:
        call.ended.cancel()
        writer.transport.abort()


async def _connect_to_peer(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Resolve the host name, connect, and complete the TLS handshake. No step uses up the time of another.

    Raises:
        OSError: a step failed or timed out.
    """
    host, port = split_address(address)
    context = create_internal_client_context()
    failures: list[OSError] = []
    for ip_address in await resolve_host(host):
        try:
            connection = await _open_tcp_connection(ip_address, port)
        except OSError as error:
            failures.append(error)
            continue
        # The peer allows the same time for the handshake.
        async with asyncio.timeout(PEER_HELLO_S):
            return await asyncio.open_connection(
                sock=connection, ssl=context, server_hostname=tls.DNS_NAME if context else None
            )
    # A rejected connection shows that the node is down, so report it only if all addresses have rejected it.
    raise next((failure for failure in failures if not isinstance(failure, ConnectionError)), failures[0])


async def _open_tcp_connection(ip_address: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in ip_address else socket.AF_INET
    # asyncio disables Nagle's algorithm only if the protocol is given.
    connection = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        connection.setblocking(False)
        async with asyncio.timeout(_TCP_HANDSHAKE_TIMEOUT_S):
            await asyncio.get_running_loop().sock_connect(connection, (ip_address, port))
    except BaseException:
        connection.close()
        raise
    return connection


async def call_peer[M: Message](
    peer_id: int,
    address: str,
    method: PeerHello.Method.ValueType,
    caller: PeerHello,
    request: Message,
    response_type: type[M],
    *,
    timeout_s: float,
) -> M:
    """Send a single request to a peer, and return the response.

    Raises:
        Unavailable: the connection could not be established, or was lost.
        DeadlineExceeded: the peer did not respond in time.
        QuiesceError: any error that the peer returned.
    """
    async with open_peer_call(peer_id, address, method, caller) as call:
        await call.send(request, timeout_s=timeout_s)
        return await call.receive_response(response_type, timeout_s=timeout_s)


class PeerCall:
    """An outgoing call. The `ended` task completes with either the encoded response or the error."""

    def __init__(
        self,
        address: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        hello: PeerHello,
        silence_s: float,
    ) -> None:
        """Start the call by sending `hello`."""
        self._address = address
        self._frames = FrameReader(reader)
        self._writer = writer
        self._silence_s = silence_s
        hello_frame = encode_frame(FrameKind.REQUEST, hello)
        if not writer.is_closing():
            writer.write(MAGIC + hello_frame)
        self._sent_bytes = len(hello_frame)
        # The event loop time of the latest keepalive.
        self.answered_at: float | None = None
        # The state at the latest keepalive, and the event loop time of the latest one that showed progress.
        self._confirmed_bytes = 0
        self._had_unconfirmed_bytes = False
        self._progress_at = 0.0
        self._stall_timeout_s = silence_s
        self.ended = asyncio.create_task(self._read_response())
        # This also wakes a `send` that is waiting.
        self.ended.add_done_callback(lambda _: writer.transport.abort())

    async def send(self, request: Message, *, timeout_s: float) -> None:
        """Send a request, waiting if the peer is not reading fast enough.

        The call fails, now or later, if the peer reads nothing for `timeout_s` while sent bytes are waiting. The whole
        request may take longer.

        Raises:
            QuiesceError: the call failed.
        """
        if self._writer.is_closing():
            # uvloop would raise RuntimeError on a write. Wait for the actual error, which arrives soon.
            await asyncio.wait([self.ended])
        if self.ended.done():
            raise self._get_failure()

        frame = encode_frame(FrameKind.REQUEST, request)
        self._stall_timeout_s = timeout_s
        self._sent_bytes += len(frame)
        self._writer.write(frame)
        if not self._writer.transport.get_write_buffer_size():
            # The kernel nearly always accepts the whole frame.
            return
        try:
            await self._writer.drain()
        except OSError:
            # The peer may have sent an error before it closed the connection.
            await asyncio.wait([self.ended])
        if self.ended.done() and isinstance(failure := self.ended.result(), QuiesceError):
            raise failure

    async def receive_response[M: Message](self, response_type: type[M], *, timeout_s: float) -> M:
        """Wait for the response. Raises the peer's error, Unavailable or DeadlineExceeded."""
        await asyncio.wait([self.ended], timeout=timeout_s)
        if not self.ended.done():
            raise DeadlineExceeded(operation=f"The call to {self._address}", seconds=f"{timeout_s:g}")
        response = self.ended.result()
        if isinstance(response, QuiesceError):
            raise response
        return response_type.FromString(response)

    def _get_failure(self) -> QuiesceError:
        response = self.ended.result()
        if isinstance(response, QuiesceError):
            return response
        return self._build_unavailable_error("the node ended the call early", 0)

    async def _read_response(self) -> bytes | QuiesceError:
        """Read frames until the call ends, skipping keepalives. Errors are returned instead of raised."""
        try:
            while True:
                # The peer sends regular keepalives, so silence means that it is hung or unreachable.
                async with asyncio.timeout(self._silence_s):
                    kind, payload = await self._frames.read_frame()
                if kind == FrameKind.RESPONSE:
                    return payload
                if kind == FrameKind.FAILURE:
                    failure = Failure.FromString(payload)
                    return build_error_from_reason(failure.reason, dict(failure.fields))
                if self._is_stalled(PeerKeepalive.FromString(payload).received_bytes):
                    detail = "the node stopped reading from the connection, or the network drops the data"
                    return self._build_unavailable_error(detail, self._stall_timeout_s)
        except TimeoutError:
            return self._build_unavailable_error("the node is hung or unreachable", self._silence_s)
        except ssl.SSLError as error:
            return self._build_unavailable_error(_describe_connection_error(error), 0)
        except EOFError, OSError:
            # The reason for a rejected TLS handshake is often lost, so check this node's certificate for a cause.
            reason = diagnose_own_certificate()
            return self._build_unavailable_error(
                f"the connection was closed: {reason}" if reason else _CLOSED_DETAIL, 0
            )
        except InvalidRequest, DecodeError:
            return self._build_unavailable_error("the server is not a Quiesce node of this version", 0)

    def _is_stalled(self, confirmed_bytes: int) -> bool:
        """Record a keepalive. Return whether sent bytes are waiting, and the peer has read none for too long.

        A full send buffer is no reliable sign of that, because the kernel and proxies can buffer megabytes.
        """
        now = asyncio.get_running_loop().time()
        self.answered_at = now
        if confirmed_bytes > self._confirmed_bytes or not self._had_unconfirmed_bytes:
            self._progress_at = now
        self._confirmed_bytes = confirmed_bytes
        self._had_unconfirmed_bytes = confirmed_bytes < self._sent_bytes
        return now - self._progress_at > self._stall_timeout_s

    def _build_unavailable_error(self, detail: str, seconds: float) -> Unavailable:
        return Unavailable(addresses=self._address, seconds=f"{seconds:g}", detail=detail)


def _describe_connection_error(error: OSError) -> str:
    """Explain a connection or TLS error, for the detail of an Unavailable error."""
    if isinstance(error, ssl.SSLError) and (expiry := read_certificate_expiry()).has_expired_authority(clock_ms()):
        # OpenSSL reports "certificate has expired" no matter which certificate in the chain expired.
        remedy = "Install a new chain" if expiry.has_external_authority else "Replace it with `quiesce certs rotate`"
        return f"this node's certificate authority has expired. {remedy}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the peer's certificate was rejected: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = str(error.reason or error)
        if "CERTIFICATE_EXPIRED" in reason:
            return "the peer rejected this node's certificate, which has expired"
        if "UNKNOWN_CA" in reason:
            return "the peer rejected this node's certificate, which is from another authority"
        return f"TLS failed: {reason}. Both nodes need `certificates` from the same authority"
    if isinstance(error, socket.gaierror):
        # Resolver error codes are not errno values, so `os.strerror` does not apply.
        return f"the host name cannot be resolved in DNS: {error.strerror}"
    if error.errno:
        return os.strerror(error.errno)
    return str(error) or _CLOSED_DETAIL


def check_own_certificate(node_id: int) -> None:
    """Check that this node is not using another node's certificate. Raises WrongCertificate."""
    own_certificate = get_process_certificate()
    if own_certificate is not None:
        # Imported here because the library is slow to load, and nodes without certificates do not need it.
        from quiesce_core.server.certificates import read_certificate_info

        _check_certificate_name(read_certificate_info(own_certificate.directory / CERTIFICATE).name, node_id)


def _check_certificate_name(common_name: str, node_id: int) -> None:
    owner_id = parse_node_name(common_name)
    if owner_id is not None and not is_same_or_successor(node_id, owner_id):
        raise WrongCertificate(node_id=node_id, name=common_name)


# --- the server


class IncomingCall:
    """The server side of a call from another node."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, large_frame_slots: asyncio.Semaphore
    ) -> None:
        self._reader = reader
        self._frames = FrameReader(reader)
        self._writer = writer
        self._large_frame_slots = large_frame_slots
        # The caller's identity. Set by `read_hello`.
        self.caller = PeerHello()
        # The node that the caller's certificate was issued for, if any. Set by `check_caller_certificate`.
        self.certificate_owner_id: int | None = None

    async def read_hello(self) -> None:
        """Read the first message. Raises EOFError, TimeoutError, InvalidRequest or DecodeError."""
        if await self._reader.readexactly(len(MAGIC)) != MAGIC:
            raise InvalidRequest(detail="the caller is not a Quiesce node of this version")
        _, payload = await self._frames.read_frame(PEER_HELLO_BYTES)
        self.caller = PeerHello.FromString(payload)

    def check_caller_certificate(self) -> None:
        """Check that the caller's certificate matches its node id. A name other than `node-N` is valid for any node.

        Raises:
            WrongCertificate: the certificate belongs to a different node.
            Unavailable: the certificate was issued for another purpose.
        """
        certificate = self._writer.get_extra_info("peercert")
        if not certificate:
            # This node does not use TLS.
            return
        dns_names = [name.lower() for kind, name in certificate.get("subjectAltName", ()) if kind == "DNS"]
        if tls.DNS_NAME not in dns_names:
            # A company CA may issue certificates for many purposes. The caller logs this error, hence "this node".
            raise self.build_refusal_error(f"this node's certificate is missing the DNS name `{tls.DNS_NAME}`")
        names = {name: value for part in certificate.get("subject", ()) for name, value in part}
        common_name = names.get("commonName", "")
        _check_certificate_name(common_name, self.caller.from_node_id)
        self.certificate_owner_id = parse_node_name(common_name)

    def check_receiver(self, node_id: int) -> None:
        """Refuse a call that is meant for another node, so that the caller tries another address. Raises WrongNode."""
        if self.caller.method == PeerHello.METHOD_MEET and is_same_or_successor(node_id, self.caller.to_node_id):
            # A caller that has lost its disk knows only the initial members.
            return
        if self.caller.to_node_id != node_id:
            raise WrongNode(actual=node_id, address=self._get_called_address(), expected=self.caller.to_node_id)

    async def read_request[M: Message](self, request_type: type[M]) -> M:
        """Return the next request. Raises EOFError if the caller has closed the connection."""
        _, payload = await self._frames.read_frame(large_frame_slots=self._large_frame_slots)
        return request_type.FromString(payload)

    async def read_requests[M: Message](self, request_type: type[M]) -> AsyncIterator[M]:
        """Yield the requests until the caller closes the connection."""
        with suppress(EOFError):
            while True:
                yield await self.read_request(request_type)

    def build_refusal_error(self, detail: str) -> Unavailable:
        """Return the error for a call that this node will not handle. It includes the address that was called."""
        return Unavailable(addresses=self._get_called_address(), seconds=0, detail=detail)

    def _get_called_address(self) -> str:
        return join_address(*self._writer.get_extra_info("sockname")[:2])

    def send_keepalive(self) -> None:
        """Tell the caller that this node is alive, and how much it has read."""
        keepalive = PeerKeepalive(received_bytes=self._frames.received_bytes)
        self._write_if_open(encode_frame(FrameKind.KEEPALIVE, keepalive))

    def _write_if_open(self, data: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(data)

    def close(self) -> None:
        """Close the connection immediately."""
        self._writer.transport.abort()

    async def send_final_frame(self, response_frame: bytes) -> None:
        """Send the last frame, and wait until the caller has closed the connection."""
        self._write_if_open(response_frame)
        async with asyncio.timeout(_LINGER_S):
            while await self._reader.read(_LARGE_FRAME_BYTES):
                pass


PeerHandler = Callable[[IncomingCall], Awaitable[Message | None]]
PeerHandlers = Mapping["PeerHello.Method.ValueType", PeerHandler]


class PeerServer:
    """Serves calls from other nodes at `address`, the host and internal port of node `node_id`.

    Anyone may connect, and is unauthenticated until its certificate and hello message are checked. If there are too
    many unauthenticated connections, the server picks the address that has the most, and closes its oldest one.
    Authenticated connections are never closed for this reason.
    """

    def __init__(self, node_id: int, address: str) -> None:
        self._node_id = node_id
        self.address = address
        self.connections = AdmissionController(address).create_pool(
            "internal_connections", PEER_CONNECTIONS, unauthenticated_share=0.5
        )
        self._handlers: PeerHandlers = {}
        self._refusal_detail = _STARTING
        # The last refused caller whose running cluster has this node, or a successor of it, as a member.
        self.last_member_call: PeerHello | None = None
        self.member_called = asyncio.Event()
        self._calls: set[IncomingCall] = set()
        self._large_frame_slots = asyncio.Semaphore(PEER_LARGE_FRAMES)
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Start listening. All calls are rejected until `set_handlers` is called.

        Raises:
            CannotListen: the address is in use, or does not belong to this machine.
        """
        context = create_internal_server_context()
        listener = open_listening_socket(self.address)
        self._listener = listener
        listener.setblocking(False)
        if sys.platform == "linux":
            # Accepted sockets inherit this option, which closes them if the caller stops acknowledging data.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(PEER_SILENCE_S * 1000))
        self._start_task(self._accept_connections(listener, context))
        self._start_task(run_periodically(self._send_keepalives, PEER_KEEPALIVE_S))

    def set_handlers(self, handlers: PeerHandlers, refusal_detail: str = "the node does not support this call") -> None:
        """Replace the call handlers. Calls to any other method are rejected with `refusal_detail`."""
        self._handlers = handlers
        self._refusal_detail = refusal_detail

    async def stop(self) -> None:
        """Cancel all calls and close the port. The server can be started again."""
        self.set_handlers({}, _STARTING)
        tasks = list(self._tasks)
        await cancel_tasks(*tasks)
        if self._listener is not None:
            self._listener.close()

    def _start_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _accept_connections(self, listener: socket.socket, context: ssl.SSLContext | None) -> None:
        """Accept connections, and count each against the connection limit before doing any work for it.

        An asyncio server cannot do this, because it only reports a connection after the TLS handshake.
        """
        while True:
            accept = partial(asyncio.get_running_loop().sock_accept, listener)
            connection, peer = await retry(
                accept, OSError, max_pause_s=POLL_S, warning="could not accept a peer connection"
            )
            try:
                slot = self.connections.acquire(Principal.from_address(peer[0]))
            except ServerOverloaded:
                connection.close()
            else:
                slot.evict = self._start_task(self._handle_connection(connection, context, slot)).cancel
            # During a flood, `sock_accept` never yields. Let the new task start, and let any evicted task exit.
            await asyncio.sleep(0)

    async def _handle_connection(self, connection: socket.socket, context: ssl.SSLContext | None, slot: Slot) -> None:
        """Serve one call: authenticate the caller, run the handler, and send its response or error.

        `slot` counts the connection as unauthenticated, so it can be evicted. After authentication, the slot is
        exchanged for one that belongs to the calling node.
        """
        call = None
        try:
            async with asyncio.timeout(PEER_HELLO_S):
                reader, writer = await _open_streams(connection, context)
                call = IncomingCall(reader, writer, self._large_frame_slots)
                await call.read_hello()
            self._calls.add(call)
            try:
                handler = self._authenticate_and_route(call)
                slot.release()
                slot = self.connections.acquire(Principal(CallerClass.DAEMON, f"node-{call.caller.from_node_id}"))
                response_frame = encode_frame(FrameKind.RESPONSE, await handler(call))
            except QuiesceError as error:
                response_frame = encode_frame(FrameKind.FAILURE, Failure(reason=error.reason, fields=error.fields))
            await call.send_final_frame(response_frame)
        except (EOFError, OSError, InvalidRequest, DecodeError) as error:
            _log.debug("peer connection closed", peer=str(slot.principal), error=str(error))
        finally:
            slot.release()
            if call is not None:
                self._calls.discard(call)
                call.close()

    def _authenticate_and_route(self, call: IncomingCall) -> PeerHandler:
        """Authenticate a call, and return its handler. Raises WrongCertificate, WrongNode or Unavailable."""
        call.check_caller_certificate()
        is_from_member = call.caller.method == PeerHello.METHOD_SEND_MESSAGES
        if is_from_member and not self._handlers and is_same_or_successor(call.caller.to_node_id, self._node_id):
            self.last_member_call = call.caller
            self.member_called.set()
        call.check_receiver(self._node_id)
        handler = self._handlers.get(call.caller.method)
        if handler is None:
            raise call.build_refusal_error(self._refusal_detail)
        return handler

    def _send_keepalives(self) -> None:
        for call in self._calls:
            call.send_keepalive()


async def _open_streams(
    connection: socket.socket, context: ssl.SSLContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Wrap an accepted socket in streams, completing any TLS handshake. On failure, the socket is closed."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    # Disable Nagle's algorithm, because responses are small and must not be delayed.
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)
