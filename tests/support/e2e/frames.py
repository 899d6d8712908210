"""HTTP/2 frames written by hand: calls that no gRPC library makes, such as one whose request never comes."""

import asyncio
import functools
import socket
import ssl
import struct
from typing import Self

from quiesce.rpc.tls import DNS_NAME

_DATA = 0
_HEADERS = 1
_RST_STREAM = 3
_SETTINGS = 4
_PING = 6
_GOAWAY = 7
_WINDOW_UPDATE = 8
_CONTINUATION = 9
_ACK = END_STREAM = 1
_END_HEADERS = 4
_INITIAL_WINDOW_SIZE = 4
_FRAME_BYTES = 16_384
_CANCEL = 8
_LARGE_WINDOW_BYTES = 1 << 30
# In HPACK, this byte repeats the header that was last added to the connection's table.
_REPEAT_HEADER = b"\xbe"


class Connection:
    """One HTTP/2 connection to `host:port`; an async context manager.

    It keeps to the windows of the server: a server may close a connection that sends more. With `ca`, the file
    of a certificate authority, it uses TLS.

    Without `reads_responses`, its receive window is 0, so the server can send no response message. Without
    `acknowledges_settings`, gRPC does not limit the size of headers, but accepts only CONNECTION_CALLS calls in total.
    """

    def __init__(
        self, address: str, *, ca: str = "", reads_responses: bool = True, acknowledges_settings: bool = True
    ) -> None:
        self._address = address
        self._ca = ca
        self._reads_responses = reads_responses
        self._acknowledges_settings = acknowledges_settings
        self._next = 1
        self._unsent = bytearray()
        self._initial_window = 65_535
        self._window = 65_535
        self._windows: dict[int, int] = {}
        self._changed = asyncio.Event()
        # Streams that the server has ended.
        self.ended: set[int] = set()
        # Streams on which the server has sent a response message.
        self.answered: set[int] = set()
        self.closed = False

    async def __aenter__(self) -> Self:
        host, _, port = self._address.rpartition(":")
        tls = None
        if self._ca:
            tls = ssl.create_default_context(cafile=self._ca)
            tls.set_alpn_protocols(["h2"])
        self._reader, self._writer = await asyncio.open_connection(
            host, int(port), ssl=tls, server_hostname=DNS_NAME if tls else None
        )
        self._writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        self._frame(_SETTINGS, 0, 0, b"" if self._reads_responses else struct.pack("!HI", _INITIAL_WINDOW_SIZE, 0))
        self._frame(_WINDOW_UPDATE, 0, 0, struct.pack("!I", _LARGE_WINDOW_BYTES))
        self._reading = asyncio.create_task(self._read())
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._reading.cancel()
        self._flush()
        self._writer.close()

    def call(self, method: str, *, metadata: dict[str, str] | None = None, padding: str = "", copies: int = 0) -> int:
        """Begin a call of `/package.Service/Method`, and return the number of its stream.

        The call also gets `copies` headers with the value `padding`. Each copy after the first takes one byte to send.
        """
        stream = self._next
        self._next = self._next + 2
        self._windows[stream] = self._initial_window
        fields = {
            ":method": "POST",
            ":scheme": "https" if self._ca else "http",
            ":path": method,
            ":authority": self._address,
            "content-type": "application/grpc",
            "te": "trailers",
            **(metadata or {}),
        }
        # HPACK: literals without indexing.
        block = b"".join(b"\0" + _text(name) + _text(value) for name, value in fields.items())
        if copies:
            block += b"\x40" + _text("padding") + _text(padding) + _REPEAT_HEADER * (copies - 1)
        for start in range(0, len(block), _FRAME_BYTES):
            end = start + _FRAME_BYTES
            flags = _END_HEADERS if end >= len(block) else 0
            self._frame(_CONTINUATION if start else _HEADERS, flags, stream, block[start:end])
        return stream

    async def send(self, stream: int, data: bytes, *, end: bool = False) -> bool:
        """Send data as the windows allow; return False if the server ended the stream or the connection before."""
        view = memoryview(data)
        while view:
            while (size := min(len(view), self._window, self._windows[stream], _FRAME_BYTES)) <= 0:
                if stream in self.ended or self.closed:
                    return False
                self._changed.clear()
                await self._changed.wait()
            if stream in self.ended or self.closed or self._writer.is_closing():
                return False
            self._window -= size
            self._windows[stream] -= size
            self._frame(_DATA, END_STREAM if end and size == len(view) else 0, stream, view[:size])
            view = view[size:]
            await self._writer.drain()
        return True

    def cancel(self, stream: int) -> None:
        """Cancel a call."""
        self._frame(_RST_STREAM, 0, stream, struct.pack("!I", _CANCEL))

    def reset(self) -> None:
        """End the connection with a TCP reset, as the kernel does when a client crashes."""
        if not self._writer.is_closing():
            no_linger = struct.pack("ii", 1, 0)
            self._writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
            self._writer.transport.abort()

    async def end_of(self, stream: int, within_s: float) -> None:
        """Wait until the server has ended a stream.

        Raises:
            TimeoutError: it has not.
        """
        async with asyncio.timeout(within_s):
            while stream not in self.ended and not self.closed:
                self._changed.clear()
                await self._changed.wait()

    def _frame(self, kind: int, flags: int, stream: int, payload: bytes | memoryview) -> None:
        # Frames are sent together, because a system call for each would make a flood slower than the server.
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unsent += struct.pack("!IBI", len(payload) << 8 | kind, flags, stream) + payload
        if len(self._unsent) >= _FRAME_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._unsent and not self._writer.is_closing():
            self._writer.write(bytes(self._unsent))
        self._unsent.clear()

    async def _read(self) -> None:
        try:
            while True:
                head = await self._reader.readexactly(9)
                (size,) = struct.unpack("!I", b"\0" + head[:3])
                kind, flags, stream = struct.unpack("!BBI", head[3:])
                self._take(kind, flags, stream, await self._reader.readexactly(size))
        except asyncio.IncompleteReadError, OSError:
            self.closed = True
            self._changed.set()

    def _take(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _SETTINGS and not flags & _ACK:
            for at in range(0, len(payload), 6):
                setting, value = struct.unpack_from("!HI", payload, at)
                if setting == _INITIAL_WINDOW_SIZE:
                    change = value - self._initial_window
                    self._initial_window = value
                    self._windows = {number: window + change for number, window in self._windows.items()}
            if self._acknowledges_settings:
                self._frame(_SETTINGS, _ACK, 0, b"")
        elif kind == _PING and not flags & _ACK:
            self._frame(_PING, _ACK, 0, payload)
        elif kind == _WINDOW_UPDATE:
            (size,) = struct.unpack("!I", payload)
            if stream:
                self._windows[stream] = self._windows.get(stream, 0) + size
            else:
                self._window += size
        elif kind == _GOAWAY:
            self.closed = True
        elif kind == _RST_STREAM or (kind in (_DATA, _HEADERS) and flags & END_STREAM):
            self.ended.add(stream)
        if kind == _DATA and payload:
            self.answered.add(stream)
        self._changed.set()


def frame_message(message: bytes) -> bytes:
    """Return a serialized message with the prefix that gRPC puts before it."""
    return struct.pack("!BI", 0, len(message)) + message


@functools.lru_cache
def _text(text: str) -> bytes:
    encoded = text.encode(errors="surrogateescape")
    size = len(encoded)
    if size < 127:
        return bytes([size]) + encoded
    size -= 127
    prefix = bytearray([127])
    while size >= 128:
        prefix.append(size % 128 + 128)
        size //= 128
    return bytes([*prefix, size]) + encoded
