"""The context type that gRPC handlers receive, and helpers that determine where a call came from."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any
from urllib.parse import unquote

import grpc.aio

from quiesce.rpc.credentials import FORWARDED_FOR

Context = grpc.aio.ServicerContext[Any, Any]
# The longest chain: a browser calls `quiesce web`, which calls a coordinator, which forwards the call to the leader.
_MAX_FORWARDED_HOSTS = 2


def get_peer_host(context: Context) -> str:
    """Return the IP address of the directly connected caller."""
    # gRPC identifies a peer by a URI, such as ipv4:127.0.0.1:50000 or ipv6:%5B::1%5D:50000.
    return unquote(context.peer().partition(":")[2].rpartition(":")[0]).strip("[]")


def get_forwarded_host(context: Context) -> str:
    """Return the original client's IP address from `x-forwarded-for`, or "" if there is none.

    Any caller can forge this header. Use it only to tell one peer's clients apart, never in place of `get_peer_host`.
    """
    return next(iter(_list_forwarded_hosts(context)), "")


def _list_forwarded_hosts(context: Context) -> list[str]:
    """Return the unverified addresses in `x-forwarded-for`, client first, or [] if they are missing or malformed."""
    for key, value in context.invocation_metadata() or ():
        if key == FORWARDED_FOR:
            try:
                hosts = str(value).split(",")[-_MAX_FORWARDED_HOSTS:]
                # Strip the IPv6 zone, which could contain arbitrary text.
                return [str(ip_address(host.strip().partition("%")[0])) for host in hosts]
            except ValueError:
                break
    return []


def build_forwarded_for(context: Context) -> str:
    """Return the `x-forwarded-for` value to send when forwarding this call, with the caller's address appended."""
    return ", ".join([*_list_forwarded_hosts(context), get_peer_host(context)])


def format_source(context: Context) -> str:
    """Return where a call comes from: `10.0.0.7`, or `192.0.2.1 via 10.0.0.7` if it was forwarded."""
    return " via ".join([*_list_forwarded_hosts(context), get_peer_host(context)])
