"""The context of a gRPC call, as handlers get it. All other modules of the server build on this one."""

from __future__ import annotations

from typing import Any
from urllib.parse import unquote

import grpc.aio

Context = grpc.aio.ServicerContext[Any, Any]


def get_peer_host(context: Context) -> str:
    """Return the IP address of the caller."""
    # gRPC names a peer by a URI, such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000.
    return unquote(context.peer().partition(":")[2].rpartition(":")[0]).strip("[]")
