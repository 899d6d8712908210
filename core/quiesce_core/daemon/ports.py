"""Finds ports for a temporary node."""

import contextlib
import random
import socket
from pathlib import Path

from quiesce.addresses import INTERNAL_PORT_OFFSET

_EPHEMERAL_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")


def find_free_port() -> int:
    """Return a port of 127.0.0.1 for a node. Its internal port is free, too.

    Both are outside the range that the system uses for outgoing connections. Such a connection could take the port
    before the node does.
    """
    try:
        lowest = int(_EPHEMERAL_PORT_RANGE.read_text().split()[0])
    except (OSError, ValueError, IndexError):
        lowest = 32_768
    # Random, because other processes may search at the same time.
    ports = random.sample(range(10_000, max(lowest - INTERNAL_PORT_OFFSET, 10_100)), 100)
    for port in ports:
        with socket.socket() as probe, socket.socket() as internal, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            internal.bind(("127.0.0.1", port + INTERNAL_PORT_OFFSET))
            return port
    # The caller gets an error, and tries another one.
    return ports[0]
