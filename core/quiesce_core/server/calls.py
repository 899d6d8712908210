"""The context of a gRPC call, as handlers get it. All other modules of the server build on this one."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any
from urllib.parse import unquote

import grpc.aio

from quiesce.rpc.credentials import FORWARDED_FOR

Context = grpc.aio.ServicerContext[Any, Any]
# A browser calls `quiesce web`, which calls a coordinator, which forwards the call to the leader.
_MAX_FORWARDED_HOSTS = 2


def get_peer_host(context: Context) -> str:
    """Return the IP address of the caller."""
    # gRPC names a peer by a URI, such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000.
    return unquote(context.peer().partition(":")[2].rpartition(":")[0]).strip("[]")


def get_forwarded_host(context: Context) -> str:
    """Return the IP address of the client for which the caller says that it calls, or an empty text.

    Any caller can say this. So it may only tell apart the clients of one caller, and never replace `get_peer_host`.
    """
    return next(iter(_list_forwarded_hosts(context)), "")


def _list_forwarded_hosts(context: Context) -> list[str]:
    """Return the addresses through which a call claims to have come, beginning with the client."""
    for key, value in context.invocation_metadata() or ():
        if key == FORWARDED_FOR:
            try:
                # The zone of an IPv6 address could be any text.
                hosts = str(value).split(",")[-_MAX_FORWARDED_HOSTS:]
                return [str(ip_address(host.strip().partition("%")[0])) for host in hosts]
            except ValueError:
                break
    return []


def build_forwarded_for(context: Context) -> str:
    """Return the value of `x-forwarded-for` for a call that is passed on. It ends with the address of the caller."""
    return ", ".join([*_list_forwarded_hosts(context), get_peer_host(context)])


def format_source(context: Context) -> str:
    """Return where a call comes from: `10.0.0.7`, or `192.0.2.1 via 10.0.0.7` if it was forwarded."""
    return " via ".join([*_list_forwarded_hosts(context), get_peer_host(context)])
