"""Calls between nodes through their internal ports: docs/formats/internal-port.md describes the protocol.

A connection carries one call: requests in one direction, and one answer. `open_peer_call` makes a call, `PeerServer`
answers the calls of other nodes. With TLS, both ends prove their identity.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, nullcontext, suppress
from enum import IntEnum
from typing import TypeVar

import structlog
from google.protobuf.message import DecodeError, Message

from quiesce import reasons
from quiesce.addresses import is_same_or_successor, join_address, split_address
from quiesce.errors import DeadlineExceeded, InvalidRequest, QuiesceError, ServerOverloaded, Unavailable
from quiesce.internal.v1.peer_pb2 import Failure, PeerHello
from quiesce.limits import (
    MEBIBYTE,
    MESSAGE_BYTES,
    PEER_CONNECTIONS,
    PEER_FRAME_S,
    PEER_HELLO_BYTES,
    PEER_HELLO_S,
    PEER_LARGE_FRAMES,
    PEER_SILENCE_S,
)
from quiesce.rpc import tls
from quiesce.text import clock_ms
from quiesce_core.server.daemon_certificate import CERTIFICATE, get_process_certificate
from quiesce_core.server.server import open_listening_socket
from quiesce_core.server.shares import AdmissionController, CallerClass, Principal, Slot
from quiesce_core.server.tls import (
    create_internal_client_context,
    create_internal_server_context,
    diagnose_own_certificate,
    read_certificate_expiry,
)

_log = structlog.get_logger(__name__)
# Every connection begins with this. The last byte is the version of the protocol.
MAGIC = b"quiesce\x02"
# The common name of a certificate that `quiesce certs issue` creates for a node.
_NODE_NAME = re.compile(r"node-(\d{1,19})")
# The size of the payload, and the kind of the frame.
_HEADER = struct.Struct(">IB")
_READ_BYTES = 256 << 10
_LARGE_FRAME_BYTES = MEBIBYTE + (64 << 10)
_CONNECT_TIMEOUT_S = 5.0
_STARTING = "the node is still starting"
_ACCEPT_RETRY_S = 0.1
# After its answer, a server reads what still arrives. If it closed the connection at once, the caller could lose the
# answer.
_LINGER_S = 1.0
# A node that refuses the certificate of its caller, or gets no TLS, closes the connection without a reason.
_CLOSED_DETAIL = "the connection was closed. If this happens all the time, compare the `certificates` of both nodes"
M = TypeVar("M", bound=Message)


class FrameKind(IntEnum):
    """What a frame contains."""

    REQUEST = 1
    RESPONSE = 2
    FAILURE = 3
    # An empty frame from the server: it is alive, and has no answer yet.
    KEEPALIVE = 4


def encode_frame(kind: FrameKind, message: Message | None = None) -> bytes:
    """Return the bytes of a frame."""
    payload = b"" if message is None else message.SerializeToString()
    return _HEADER.pack(len(payload), kind) + payload


class FrameReader:
    """Splits what arrives through a connection into frames."""

    def __init__(self, stream: asyncio.StreamReader) -> None:
        self._stream = stream
        self._buffer = bytearray()

    async def read_frame(
        self, max_bytes: int = MESSAGE_BYTES, large_frame_slots: asyncio.Semaphore | None = None
    ) -> tuple[int, bytes]:
        """Return the kind and the payload of the next frame. A large frame needs one of `large_frame_slots`.

        Raises:
            EOFError, OSError: the connection has ended.
            TimeoutError: the frame has begun, but did not arrive completely in time.
            InvalidRequest: the frame has more than `max_bytes`.
        """
        if not self._buffer:
            # Nearly always, the whole frame arrives at once.
            self._buffer += await self._stream.read(_READ_BYTES)
        if len(self._buffer) < _HEADER.size:
            await self._fill_buffer(_HEADER.size)
        size, kind = _HEADER.unpack_from(self._buffer)
        if size > max_bytes:
            raise InvalidRequest(detail=f"a message between nodes has {size} bytes; the limit is {max_bytes}")
        end = _HEADER.size + size
        if len(self._buffer) < end:
            async with (
                large_frame_slots if large_frame_slots is not None and size > _LARGE_FRAME_BYTES else nullcontext()
            ):
                async with asyncio.timeout(PEER_FRAME_S):
                    await self._fill_buffer(end)
        payload = bytes(self._buffer[_HEADER.size : end])
        del self._buffer[:end]
        return kind, payload

    async def _fill_buffer(self, min_bytes: int) -> None:
        """Wait until `min_bytes` bytes of the current frame have arrived."""
        while len(self._buffer) < min_bytes:
            if not (data := await self._stream.read(_READ_BYTES)):
                raise EOFError("the connection was closed")
            self._buffer += data


# --- the caller


@asynccontextmanager
async def open_peer_call(
    peer_id: int, address: str, method: PeerHello.Method.ValueType, caller: PeerHello
) -> AsyncIterator[PeerCall]:
    """Open a connection for one call, and close it at the end.

    Args:
        peer_id: the id of the other node. If another one answers, the call fails with WrongNode.
        address: host and internal port of the other node.
        method: what is called.
        caller: who calls. Its `method` and `to_node_id` are not used.

    Raises:
        Unavailable: there is no connection.
    """
    host, port = split_address(address)
    context = create_internal_client_context()
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(
                host, port, ssl=context, server_hostname=tls.DNS_NAME if context else None
            )
    except TimeoutError:
        raise Unavailable(
            addresses=address, seconds=f"{_CONNECT_TIMEOUT_S:g}", detail="there is no connection"
        ) from None
    except OSError as error:
        raise Unavailable(addresses=address, seconds=0, detail=_describe_connection_error(error)) from None
    hello = PeerHello()
    hello.CopyFrom(caller)
    hello.method = method
    hello.to_node_id = peer_id
    if not writer.is_closing():
        writer.write(MAGIC + encode_frame(FrameKind.REQUEST, hello))
    call = PeerCall(address, reader, writer)
    try:
        yield call
    finally:
        call.ended.cancel()
        writer.transport.abort()


async def call_peer(
    peer_id: int,
    address: str,
    method: PeerHello.Method.ValueType,
    caller: PeerHello,
    request: Message,
    response_type: type[M],
    *,
    timeout_s: float,
) -> M:
    """Make a call with one request, and return its answer.

    Raises:
        Unavailable: there is no connection, or it was lost.
        DeadlineExceeded: there was no answer in time.
        QuiesceError: any error of the other node.
    """
    async with open_peer_call(peer_id, address, method, caller) as call:
        await call.send(request, timeout_s=timeout_s)
        return await call.receive_response(response_type, timeout_s=timeout_s)


class PeerCall:
    """A call to another node. `ended` is done as soon as the call has its answer, or has failed."""

    def __init__(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._address = address
        self._frames = FrameReader(reader)
        self._writer = writer
        self.ended = asyncio.create_task(self._read_response())

    async def send(self, request: Message, *, timeout_s: float) -> None:
        """Send a request. Waits while the other node reads more slowly than this one writes.

        Raises:
            QuiesceError: the call has failed, or the other node has read nothing for `timeout_s`.
        """
        if self._writer.is_closing():
            # uvloop refuses to write then, with a RuntimeError. The reason arrives soon.
            await asyncio.wait([self.ended])
        if self.ended.done():
            raise self._get_failure()
        self._writer.write(encode_frame(FrameKind.REQUEST, request))
        if not self._writer.transport.get_write_buffer_size():
            # The kernel has taken all of it, as nearly always. A timeout would cost a tenth of the whole message.
            return
        try:
            async with asyncio.timeout(timeout_s):
                await self._writer.drain()
        except TimeoutError:
            raise self._build_unavailable_error("it reads nothing", timeout_s) from None
        except OSError:
            # The reason may have arrived before the connection was closed.
            await asyncio.wait([self.ended])
            raise self._get_failure() from None

    async def receive_response(self, response_type: type[M], *, timeout_s: float) -> M:
        """Return the answer. Raises the error of the other node, Unavailable or DeadlineExceeded."""
        await asyncio.wait([self.ended], timeout=timeout_s)
        if not self.ended.done():
            raise DeadlineExceeded(operation=f"The call to {self._address}", seconds=f"{timeout_s:g}")
        response = self.ended.result()
        if isinstance(response, QuiesceError):
            raise response
        return response_type.FromString(response)

    def _get_failure(self) -> QuiesceError:
        response = self.ended.result()
        return (
            response
            if isinstance(response, QuiesceError)
            else self._build_unavailable_error("it ended the call early", 0)
        )

    async def _read_response(self) -> bytes | QuiesceError:
        try:
            while True:
                # The other node sends something all the time, unless it hangs or is cut off.
                async with asyncio.timeout(PEER_SILENCE_S):
                    kind, payload = await self._frames.read_frame()
                if kind == FrameKind.RESPONSE:
                    return payload
                if kind == FrameKind.FAILURE:
                    failure = Failure.FromString(payload)
                    return reasons.build_error_from_reason(failure.reason, dict(failure.fields))
        except TimeoutError:
            return self._build_unavailable_error("it hangs, or the network lost it", PEER_SILENCE_S)
        except ssl.SSLError as error:
            return self._build_unavailable_error(_describe_connection_error(error), 0)
        except (EOFError, OSError):
            # Often the reason of a refused handshake is lost.
            reason = diagnose_own_certificate()
            return self._build_unavailable_error(
                f"the connection was closed: {reason}" if reason else _CLOSED_DETAIL, 0
            )
        except (InvalidRequest, DecodeError):
            return self._build_unavailable_error("what answers there is no node of this version", 0)

    def _build_unavailable_error(self, detail: str, seconds: float) -> Unavailable:
        return Unavailable(addresses=self._address, seconds=f"{seconds:g}", detail=detail)


def _describe_connection_error(error: OSError) -> str:
    if isinstance(error, ssl.SSLError) and read_certificate_expiry().has_expired_authority(clock_ms()):
        # OpenSSL says "certificate has expired" for every link of the chain.
        return "the certificate authority of this node has expired. Replace it: `quiesce certs rotate`"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is refused: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        reason = str(error.reason or error)
        if "CERTIFICATE_EXPIRED" in reason:
            return "it refuses the certificate of this node, which has expired"
        if "UNKNOWN_CA" in reason:
            return "it refuses the certificate of this node, which is from another authority"
        return f"TLS failed: {reason}. Both nodes need `certificates` of the same authority"
    if isinstance(error, socket.gaierror):
        # The resolver has error numbers of its own.
        return f"its name cannot be resolved: {error.strerror}"
    return os.strerror(error.errno) if error.errno else str(error) or _CLOSED_DETAIL


def check_own_certificate(node_id: int) -> None:
    """Check that this node does not use the certificate of another one. Raises WrongCertificate."""
    own_certificate = get_process_certificate()
    if own_certificate is not None:
        # Imported here, because the library takes time to load, and nodes without certificates start faster.
        from quiesce_core.server.certificates import read_certificate_info

        _check_certificate_name(read_certificate_info(own_certificate.directory / CERTIFICATE).name, node_id)


def _check_certificate_name(common_name: str, node_id: int) -> None:
    match = _NODE_NAME.fullmatch(common_name)
    if match is not None and not is_same_or_successor(node_id, int(match[1])):
        raise reasons.wrong_certificate(node_id=node_id, name=common_name)


# --- the server


class IncomingCall:
    """A call of another node, as its handler gets it."""

    def __init__(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, large_frame_slots: asyncio.Semaphore
    ) -> None:
        self._reader = reader
        self._frames = FrameReader(reader)
        self._writer = writer
        self._large_frame_slots = large_frame_slots
        # Who calls.
        self.caller = PeerHello()

    async def read_hello(self) -> None:
        """Read the first message. Raises EOFError, TimeoutError, InvalidRequest or DecodeError."""
        if await self._reader.readexactly(len(MAGIC)) != MAGIC:
            raise InvalidRequest(detail="the caller is no node of this version")
        _, payload = await self._frames.read_frame(PEER_HELLO_BYTES)
        self.caller = PeerHello.FromString(payload)

    def check_caller_certificate(self) -> None:
        """Refuse a node with the certificate of another one. Certificates with other names belong to any node.

        Raises:
            WrongCertificate: the certificate is that of another node.
            Unavailable: it was issued for another purpose.
        """
        certificate = self._writer.get_extra_info("peercert")
        if not certificate:
            # This node does not use TLS.
            return
        if ("DNS", tls.DNS_NAME) not in certificate.get("subjectAltName", ()):
            # The authority of a company may issue certificates for many purposes.
            raise self.build_refusal_error(f"the certificate of this node lacks the DNS name `{tls.DNS_NAME}`")
        names = {name: value for part in certificate.get("subject", ()) for name, value in part}
        _check_certificate_name(names.get("commonName", ""), self.caller.from_node_id)

    def check_receiver(self, node_id: int) -> None:
        """Refuse a call that is meant for another node, so that the caller tries another address. Raises WrongNode."""
        if self.caller.method == PeerHello.METHOD_MEET and is_same_or_successor(node_id, self.caller.to_node_id):
            # A caller that has lost its disk knows only the initial members.
            return
        if self.caller.to_node_id != node_id:
            raise reasons.wrong_node(
                actual=node_id, address=self._get_called_address(), expected=self.caller.to_node_id
            )

    async def read_request(self, request_type: type[M]) -> M:
        """Return the next request. Raises EOFError if the caller has closed the connection."""
        _, payload = await self._frames.read_frame(large_frame_slots=self._large_frame_slots)
        return request_type.FromString(payload)

    async def read_requests(self, request_type: type[M]) -> AsyncIterator[M]:
        """Yield the requests until the caller closes the connection."""
        with suppress(EOFError):
            while True:
                yield await self.read_request(request_type)

    def build_refusal_error(self, detail: str) -> Unavailable:
        """Return the error for a call that this node does not answer now. It names the address that was called."""
        return Unavailable(addresses=self._get_called_address(), seconds=0, detail=detail)

    def _get_called_address(self) -> str:
        return join_address(*self._writer.get_extra_info("sockname")[:2])

    def send_keepalive(self) -> None:
        """Tell the caller that this node is alive."""
        self._write_if_open(encode_frame(FrameKind.KEEPALIVE))

    def _write_if_open(self, data: bytes) -> None:
        if not self._writer.is_closing():
            self._writer.write(data)

    def close(self) -> None:
        """Close the connection at once."""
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
    """Answers the calls to the node `node_id` at `address`, a host with an internal port.

    Any caller may connect. Until its certificate and its first message are checked, it is a stranger. If strangers have
    too many connections, the oldest one of the address with the most is closed. That never closes the call of a node.
    """

    def __init__(self, node_id: int, address: str) -> None:
        self._node_id = node_id
        self.address = address
        self.connections = AdmissionController(address).create_pool(
            "internal_connections", PEER_CONNECTIONS, stranger_share=0.5
        )
        self._handlers: PeerHandlers = {}
        self._refusal_detail = _STARTING
        self._calls: set[IncomingCall] = set()
        self._large_frame_slots = asyncio.Semaphore(PEER_LARGE_FRAMES)
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Accept calls, and refuse them until `set_handlers`.

        Raises:
            AddressInUse: the address is in use, or does not belong to this machine.
        """
        context = create_internal_server_context()
        listener = self._listener = open_listening_socket(self.address)
        listener.setblocking(False)
        if sys.platform == "linux":
            # Accepted connections inherit this. If a caller no longer confirms what it gets, its connection ends.
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(PEER_SILENCE_S * 1000))
        self._start_task(self._accept_connections(listener, context))
        self._start_task(self._send_keepalives())

    def set_handlers(self, handlers: PeerHandlers, refusal_detail: str = "the node does not offer this call") -> None:
        """Answer calls with these handlers from now on, and refuse all others with `refusal_detail`."""
        self._handlers = handlers
        self._refusal_detail = refusal_detail

    async def stop(self) -> None:
        """Cancel all calls, and close the port. `start` may follow."""
        self.set_handlers({}, _STARTING)
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._listener is not None:
            self._listener.close()

    def _start_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _accept_connections(self, listener: socket.socket, context: ssl.SSLContext | None) -> None:
        """Count each connection before any work for it. A server of asyncio would report it after the TLS handshake."""
        while True:
            try:
                connection, peer = await asyncio.get_running_loop().sock_accept(listener)
            except OSError as error:
                _log.warning("cannot accept a connection of a peer", error=str(error))
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            try:
                slot = self.connections.acquire(Principal.from_address(peer[0]))
            except ServerOverloaded:
                connection.close()
            else:
                slot.evict = self._start_task(self._handle_connection(connection, context, slot)).cancel
            # Under a flood, `sock_accept` never waits. The new task must begin, and an evicted one must end.
            await asyncio.sleep(0)

    async def _handle_connection(self, connection: socket.socket, context: ssl.SSLContext | None, slot: Slot) -> None:
        call = None
        try:
            async with asyncio.timeout(PEER_HELLO_S):
                call = IncomingCall(*await _open_streams(connection, context), self._large_frame_slots)
                await call.read_hello()
            self._calls.add(call)
            try:
                handler = self._find_handler(call)
                slot.release()
                slot = self.connections.acquire(Principal(CallerClass.DAEMON, f"node-{call.caller.from_node_id}"))
                response_frame = encode_frame(FrameKind.RESPONSE, await handler(call))
            except QuiesceError as error:
                response_frame = encode_frame(FrameKind.FAILURE, Failure(reason=error.reason, fields=error.fields))
            await call.send_final_frame(response_frame)
        except (EOFError, OSError, InvalidRequest, DecodeError) as error:
            _log.debug("connection of a peer ended", peer=str(slot.principal), error=str(error))
        finally:
            slot.release()
            if call is not None:
                self._calls.discard(call)
                call.close()

    def _find_handler(self, call: IncomingCall) -> PeerHandler:
        """Return the handler of a call. Raises WrongCertificate, WrongNode or Unavailable."""
        call.check_caller_certificate()
        call.check_receiver(self._node_id)
        handler = self._handlers.get(call.caller.method)
        if handler is None:
            raise call.build_refusal_error(self._refusal_detail)
        return handler

    async def _send_keepalives(self) -> None:
        while True:
            await asyncio.sleep(PEER_SILENCE_S / 3)
            for call in self._calls:
                call.send_keepalive()


async def _open_streams(
    connection: socket.socket, context: ssl.SSLContext | None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return the streams of an accepted connection, after its TLS handshake. After a failure, it is closed."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader()
    protocol = asyncio.StreamReaderProtocol(reader)
    # Answers are small, and must not wait for each other.
    with suppress(OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    transport, _ = await loop.connect_accepted_socket(lambda: protocol, connection, ssl=context)
    return reader, asyncio.StreamWriter(transport, protocol, reader, loop)
