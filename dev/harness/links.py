"""A cluster whose nodes reach each other over links that a test can limit or cut, while clients reach every node.

    with LinkedCluster(tmp_path) as cluster:
        cluster.links.limit(3, megabits_per_s=8)  # in each direction, shared by all connections of node 3
        cluster.links.cut([1], [3])  # node 1 can no longer send to node 3, but still receives from it
        cluster.links.isolate(3)
        cluster.links.heal()

A relay listens at the internal port of each node, and passes the bytes on without reading them, so TLS works. The chaos
test uses network namespaces instead. They are closer to a real network, but a pytest process cannot enter them without
root, because it has threads.

Links are named by the keys of `cluster.nodes`. So node 1003, which has replaced node 3, is still behind link 3.
"""

import math
import re
import socket
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from typing import Any

from dev.harness.cluster import Cluster, free_port_range
from dev.harness.descriptors import read_descriptors
from dev.harness.s3_proxy import LinkDirection, shrink_buffers
from quiesce.addresses import split_address, to_client_address, to_internal_address

# Stands for any process that is not a node, such as `quiesce doctor`.
_NO_NODE = 0
# The state of an open connection in /proc/net/tcp.
_ESTABLISHED = "01"
_PACKET_BYTES = 1460
_MAX_CHUNK_BYTES = 256 << 10
# The connections on a limited link take turns of this length.
_TURN_S = 0.005
# A relay whose thread woke up late may catch up by this much. Otherwise a busy machine would slow the link down.
_CATCH_UP_S = 0.1
# More than a TLS handshake, or a few heartbeats.
_LARGE_CHUNK_BYTES = 16 << 10


@dataclass(eq=False)
class _Connection:
    """A connection that node `caller` has opened to node `callee`."""

    caller: int
    callee: int
    sockets: list[socket.socket]
    # Its packets are dropped for ever, as by a firewall that has forgotten the connection.
    is_lost: bool = False


class Links:
    """The links between the nodes. Every change also applies to open connections.

    Args:
        list_pids: returns the process id of each node that has been started.
    """

    def __init__(self, list_pids: Callable[[], Mapping[int, int]]) -> None:
        self._list_pids = list_pids
        # The bytes that have crossed the links so far, by (sender, receiver).
        self.transferred_bytes: Counter[tuple[int, int]] = Counter()
        self._uplinks: dict[int, LinkDirection] = defaultdict(LinkDirection)
        self._downlinks: dict[int, LinkDirection] = defaultdict(LinkDirection)
        self._bytes_per_s: dict[int, float] = {}
        self._cut_pairs: set[tuple[int, int]] = set()
        self._small_packet_pairs: set[tuple[int, int]] = set()
        self._listeners: dict[str, socket.socket] = {}
        self._connections: set[_Connection] = set()
        self._changed = threading.Condition()

    def limit(self, *nodes: int, megabits_per_s: float) -> None:
        """Limit the bandwidth of each node in each direction. All connections of a node share that bandwidth."""
        self._bytes_per_s.update(dict.fromkeys(nodes, megabits_per_s * 1e6 / 8))

    def cut(self, senders: Iterable[int], receivers: Iterable[int]) -> None:
        """Silence the connections that `senders` open to `receivers`, as a firewall does that drops their packets.

        After `heal`, the data that was sent meanwhile arrives late, as it does when TCP retransmits it.
        """
        self._cut_pairs.update(product(senders, receivers))

    def isolate(self, node: int) -> None:
        """Cut a node off from all other nodes that have been started, in both directions."""
        peers = list(self._list_pids())
        self.cut([node], peers)
        self.cut(peers, [node])

    def drop_large_packets(self, senders: Iterable[int], receivers: Iterable[int]) -> None:
        """Lose each connection that carries 16 KiB at once, as a path with a wrong MTU does. Heartbeats still arrive.

        A lost connection stays silent even after `heal`, so the node must notice that and open a new one.
        """
        self._small_packet_pairs.update(product(senders, receivers))

    def heal(self) -> None:
        """Remove all limits and cuts."""
        with self._changed:
            self._bytes_per_s.clear()
            self._cut_pairs.clear()
            self._small_packet_pairs.clear()
            self._changed.notify_all()

    def count_received_bytes(self, node: int) -> int:
        """Return how many bytes a node has received from its peers."""
        with self._changed:
            return sum(size for (_, receiver), size in self.transferred_bytes.items() if receiver == node)

    def add_relay(self, node: int, address: str, node_port: int) -> None:
        """Listen at `address`, and pass each connection to the port at which the node really listens."""
        if previous_listener := self._listeners.get(address):
            _close(previous_listener)
        host, port = split_address(address)
        listener = socket.create_server((host, port))
        shrink_buffers(listener)
        self._listeners[address] = listener
        _start_thread(self._accept_connections, listener, node, (host, node_port))

    def close(self) -> None:
        """Close all relays and their connections."""
        for listener in self._listeners.values():
            _close(listener)
        for connection in list(self._connections):
            self._close_connection(connection)

    def _accept_connections(self, listener: socket.socket, node: int, node_address: tuple[str, int]) -> None:
        with suppress(OSError):
            while True:
                incoming, _ = listener.accept()
                _start_thread(self._relay_connection, incoming, node, node_address)

    def _relay_connection(self, incoming: socket.socket, node: int, node_address: tuple[str, int]) -> None:
        connection = _Connection(_NO_NODE, node, [incoming])
        self._connections.add(connection)
        with suppress(OSError):
            connection.caller = self._identify_caller(incoming)
            self._wait_until_passable(connection)
            outgoing = socket.create_connection(node_address)
            connection.sockets.append(outgoing)
            for end in connection.sockets:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests = _start_thread(self._forward, connection, incoming, outgoing, connection.caller, node)
            self._forward(connection, outgoing, incoming, node, connection.caller)
            requests.join()
        self._close_connection(connection)

    def _identify_caller(self, incoming: socket.socket) -> int:
        """Return the node whose process owns the other end of a connection. All nodes have the same IP address."""
        caller_port = incoming.getpeername()[1]
        relay_port = incoming.getsockname()[1]
        # The columns are the local address, the remote address, the state, five others, and the inode.
        row = re.compile(rf":{caller_port:04X} \w+:{relay_port:04X} {_ESTABLISHED}(?: +\S+){{5}} (\d+)")
        open_files = {node: read_descriptors(pid).values() for node, pid in self._list_pids().items()}
        # The kernel may skip a row if the table changes while it is being read.
        for _ in range(3):
            if match := row.search(Path("/proc/net/tcp").read_text()):
                caller = Path(f"socket:[{match[1]}]")
                return next((node for node, files in open_files.items() if caller in files), _NO_NODE)
        raise ConnectionResetError("the caller has already closed the connection")

    def _forward(
        self, connection: _Connection, source: socket.socket, target: socket.socket, sender: int, receiver: int
    ) -> None:
        """Pass the bytes of one direction on, until that direction is closed."""
        crossed_at = 0.0
        with suppress(OSError):
            while chunk := source.recv(self._choose_chunk_size(sender, receiver)):
                if len(chunk) >= _LARGE_CHUNK_BYTES and (sender, receiver) in self._small_packet_pairs:
                    connection.is_lost = True
                self._wait_until_passable(connection)
                earliest = max(crossed_at, time.monotonic() - _CATCH_UP_S)
                crossed_at = max(
                    self._uplinks[sender].reserve(len(chunk), self._get_rate(sender), earliest),
                    self._downlinks[receiver].reserve(len(chunk), self._get_rate(receiver), earliest),
                )
                time.sleep(max(0, crossed_at - time.monotonic()))
                target.sendall(chunk)
                with self._changed:
                    self.transferred_bytes[sender, receiver] += len(chunk)
        with suppress(OSError):
            # A cut also hides the end of a connection.
            self._wait_until_passable(connection)
        self._close_connection(connection)

    def _get_rate(self, node: int) -> float:
        return self._bytes_per_s.get(node, math.inf)

    def _choose_chunk_size(self, sender: int, receiver: int) -> int:
        turn_bytes = min(self._get_rate(sender), self._get_rate(receiver)) * _TURN_S
        return int(min(max(turn_bytes, _PACKET_BYTES), _MAX_CHUNK_BYTES))

    def _wait_until_passable(self, connection: _Connection) -> None:
        """Wait while the connection is cut or lost. Raises ConnectionAbortedError once the connection is closed."""
        with self._changed:
            while connection in self._connections:
                if not connection.is_lost and (connection.caller, connection.callee) not in self._cut_pairs:
                    return
                self._changed.wait()
        raise ConnectionAbortedError

    def _close_connection(self, connection: _Connection) -> None:
        with self._changed:
            self._connections.discard(connection)
            self._changed.notify_all()
        for end in connection.sockets:
            _close(end)


class LinkedCluster(Cluster):
    """A `Cluster` with `links` between its nodes. It takes the same options, but cannot start again after `stop`."""

    def __init__(self, directory: Path, **options: Any) -> None:
        self.links = Links(self._list_pids)
        super().__init__(directory, **options)

    def prepare_address_options(self, node: int) -> Mapping[str, str]:
        address = self.members[node]
        hidden_port = free_port_range(1)
        self.links.add_relay(node, to_internal_address(address), hidden_port)
        return {"listen": f"{to_client_address(address)}@{hidden_port}", "advertise": address}

    def stop(self) -> None:
        # A leader that stops hands its leadership over first, and would wait for nodes that it cannot reach.
        self.links.heal()
        super().stop()
        self.links.close()

    def _list_pids(self) -> dict[int, int]:
        pids = {}
        for node, daemon in list(self.nodes.items()):
            # The daemon may not have been started yet.
            with suppress(AssertionError):
                pids[node] = daemon.pid
        return pids


def _start_thread(target: Callable[..., None], *arguments: Any) -> threading.Thread:
    thread = threading.Thread(target=target, args=arguments, daemon=True)
    thread.start()
    return thread


def _close(end: socket.socket) -> None:
    # Only `shutdown` wakes a thread that is blocked on the socket.
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
    end.close()
