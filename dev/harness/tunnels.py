"""A client's machine that has no route to the cluster, and the forwarded ports through which it reaches it anyway.

    with IsolatedHost() as host:
        host.forward(7101, [cluster.members[2]])  # like `ssh -L`
        host.forward(7110, list(cluster.members.values()))  # like a TCP load balancer
        subprocess.run([*host.wrapper, "quiesce", "nodes", "--cluster", "127.0.0.1:7101"])

The host is a network namespace that has only a loopback interface. A socket stays in the namespace in which it was
created, so this process can accept connections there, and open the onward connections in its own namespace.
"""

import itertools
import math
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Self

from dev.harness.s3_proxy import LinkDirection
from quiesce.addresses import split_address

# Runs in the namespace. It answers each byte on its standard input with a new socket, and exits with this process.
_SOCKET_FACTORY = """
import socket, subprocess
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
parent = socket.socket(fileno=0)
while parent.recv(1):
    with socket.socket() as created:
        socket.send_fds(parent, [b"s"], [created.fileno()])
"""
_CONNECT_TIMEOUT_S = 1.0
# The connections on a slow line take turns with chunks of this size.
_CHUNK_BYTES = 16 << 10


class IsolationUnavailable(Exception):
    """This machine does not allow the creation of a network namespace."""


@dataclass
class Line:
    """The link between the host and the cluster, which all of its tunnels share. Changes apply at once."""

    round_trip_s: float = 0.0
    # The bandwidth in each direction.
    bytes_per_s: float = math.inf
    uplink: LinkDirection = field(default_factory=LinkDirection)
    downlink: LinkDirection = field(default_factory=LinkDirection)


class Tunnel:
    """Passes each connection to the next of `targets` that accepts it. It checks no health, and reads no bytes."""

    def __init__(self, listener: socket.socket, targets: Sequence[str], line: Line | None = None) -> None:
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        # May be changed at any time. Open connections keep their target.
        self.targets = targets
        # The target of each connection so far.
        self.chosen_targets: list[str] = []
        self._listener = listener
        self._line = line or Line()
        self._turns = itertools.count()
        self._sockets: set[socket.socket] = set()
        _start_thread(self._accept_connections)

    def close(self) -> None:
        """Stop listening, and break all connections."""
        for open_socket in [self._listener, *self._sockets]:
            _shut_down(open_socket)
        self._listener.close()

    def _accept_connections(self) -> None:
        with suppress(OSError):
            while True:
                incoming, _ = self._listener.accept()
                _start_thread(self._relay_connection, incoming)

    def _relay_connection(self, incoming: socket.socket) -> None:
        with incoming, suppress(OSError), self._connect() as outgoing:
            outgoing.settimeout(None)
            for end in (incoming, outgoing):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets.add(incoming)
            # TCP's handshake takes a round trip.
            time.sleep(self._line.round_trip_s)
            requests = _start_thread(_copy_bytes, incoming, outgoing, self._line, self._line.uplink)
            _copy_bytes(outgoing, incoming, self._line, self._line.downlink)
            requests.join()
        self._sockets.discard(incoming)

    def _connect(self) -> socket.socket:
        targets = list(self.targets)
        for _ in targets:
            target = targets[next(self._turns) % len(targets)]
            with suppress(OSError):
                outgoing = socket.create_connection(split_address(target), _CONNECT_TIMEOUT_S)
                self.chosen_targets.append(target)
                return outgoing
        raise ConnectionRefusedError


class IsolatedHost:
    """A context manager for the namespace. Start a command there by putting `wrapper` before it.

    Raises:
        IsolationUnavailable: the kernel refuses, or a tool is missing.
    """

    def __init__(self) -> None:
        self.line = Line()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._factory, child_end = socket.socketpair()
            command = ["unshare", "--user", "--map-root-user", "--net", sys.executable, "-c", _SOCKET_FACTORY]
            try:
                with child_end:
                    process = stack.enter_context(subprocess.Popen(command, stdin=child_end.fileno()))
                stack.enter_context(self._factory)
                self._create_socket().close()
            except (OSError, ValueError) as error:
                self._factory.close()
                raise IsolationUnavailable(f"`unshare --user --net` or `ip` failed: {error}") from error
            self.wrapper = ["nsenter", f"--target={process.pid}", "--user", "--net", "--preserve-credentials"]
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def forward(self, port: int, targets: Sequence[str]) -> Tunnel:
        """Listen at a port of the host's 127.0.0.1, and pass the connections to `targets` in turn."""
        tunnel = Tunnel(self._listen(port, backlog=128), targets, self.line)
        self._stack.callback(tunnel.close)
        return tunnel

    def drop_packets(self, port: int) -> None:
        """Make a port of the host's 127.0.0.1 a black hole, which neither accepts nor refuses connections."""
        self._stack.enter_context(self._listen(port, backlog=0))
        # Linux ignores new connections while the backlog is full.
        self._stack.enter_context(self._create_socket()).connect(("127.0.0.1", port))

    def _listen(self, port: int, backlog: int) -> socket.socket:
        listener = self._create_socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("127.0.0.1", port))
        listener.listen(backlog)
        return listener

    def _create_socket(self) -> socket.socket:
        self._factory.sendall(b"s")
        _, [descriptor], _, _ = socket.recv_fds(self._factory, 1, 1)
        return socket.socket(fileno=descriptor)


def _copy_bytes(source: socket.socket, sink: socket.socket, line: Line, direction: LinkDirection) -> None:
    """Read at the line's bandwidth, and deliver each chunk half a round trip later.

    The sender's data waits in the large socket buffers of the loopback device, as it does in those of `ssh -L`.
    """
    # Each chunk with the time at which it arrives. An empty chunk marks the end.
    in_flight: queue.SimpleQueue[tuple[bytes, float]] = queue.SimpleQueue()

    def deliver_chunks() -> None:
        with suppress(OSError):
            while True:
                chunk, arrives_at = in_flight.get()
                if not chunk:
                    return
                time.sleep(max(0.0, arrives_at - time.monotonic()))
                sink.sendall(chunk)
        _shut_down(source)

    delivery = _start_thread(deliver_chunks)
    with suppress(OSError):
        while chunk := source.recv(_CHUNK_BYTES):
            sent_at = direction.reserve(len(chunk), line.bytes_per_s, time.monotonic())
            time.sleep(max(0.0, sent_at - time.monotonic()))
            direction.count(len(chunk))
            in_flight.put((chunk, sent_at + line.round_trip_s / 2))
    in_flight.put((b"", 0.0))
    delivery.join()
    _shut_down(source)
    _shut_down(sink)


def _shut_down(open_socket: socket.socket) -> None:
    """Wake up the threads that wait for a socket, which closing it would not do."""
    with suppress(OSError):
        open_socket.shutdown(socket.SHUT_RDWR)


def _start_thread(target: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread
