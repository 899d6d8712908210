"""Finds ports for a temporary node."""

import contextlib
import random
import socket
from pathlib import Path

from quiesce.addresses import INTERNAL_PORT_OFFSET

_EPHEMERAL_PORT_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_DEFAULT_FIRST_EPHEMERAL_PORT = 32_768
_LOWEST_PORT = 10_000
_CANDIDATE_COUNT = 100


def find_loopback_host() -> str:
    """Return 127.0.0.1, or ::1 on a machine without IPv4."""
    with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", 0)):
        return "127.0.0.1"
    return "::1"


def find_free_port() -> int:
    """Return a free port on `find_loopback_host` for a node, such that the matching internal port is also free.

    Both ports are below the ephemeral range, where an outgoing connection could take them before the node binds them.
    """
    try:
        first_ephemeral_port = int(_EPHEMERAL_PORT_RANGE.read_text().split()[0])
    except OSError, ValueError, IndexError:
        first_ephemeral_port = _DEFAULT_FIRST_EPHEMERAL_PORT
    range_end = max(first_ephemeral_port - INTERNAL_PORT_OFFSET, _LOWEST_PORT + _CANDIDATE_COUNT)

    # Choose randomly, because other processes may be searching at the same time.
    ports = random.sample(range(_LOWEST_PORT, range_end), _CANDIDATE_COUNT)
    host = find_loopback_host()
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    for port in ports:
        with socket.socket(family) as probe, socket.socket(family) as internal, contextlib.suppress(OSError):
            probe.bind((host, port))
            internal.bind((host, port + INTERNAL_PORT_OFFSET))
            return port
    # No candidate was free. The caller will fail to bind this port, and try again.
    return ports[0]
