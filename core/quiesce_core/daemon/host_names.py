"""Resolves the host names of other nodes, without a timeout and without a shared thread pool.

The system's resolver has timeouts of its own: glibc asks the second name server only after 5 s. A shorter limit here
would cancel every lookup just before it succeeds.
"""

import asyncio
import contextlib
import ipaddress
import math
import socket
import threading
import time
from concurrent.futures import Future
from dataclasses import dataclass

import structlog

from quiesce.durations import OUTAGE_REPORT_INTERVAL_S

_log = structlog.get_logger(__name__)
# A lookup that takes longer than this is logged, and the addresses from an earlier lookup are used meanwhile.
_SLOW_LOOKUP_S = 1.0


@dataclass(slots=True)
class _Host:
    """What this process knows about one host name."""

    name: str
    # The latest lookup. All callers share it while it runs, so a name occupies at most one thread.
    lookup: Future[list[str]] | None = None
    # The result of the latest lookup that succeeded.
    addresses: list[str] | None = None
    warned_at_s: float = -math.inf


_hosts: dict[str, _Host] = {}


async def resolve_host(name: str) -> list[str]:
    """Return the IP addresses of a host, in the order in which to try them. An IP address is returned as it is.

    If the name servers are slow or unreachable, return the addresses from the last answer, as in RFC 8767. The caller
    must therefore verify who is listening at an address.

    Raises:
        socket.gaierror: the name does not exist, or it has never been resolved and no name server responds.
    """
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(name)
        return [name]

    host = _hosts.setdefault(name, _Host(name))
    if host.lookup is None or host.lookup.done():
        host.lookup = _start_lookup(host)
    lookup = host.lookup
    try:
        async with asyncio.timeout(_SLOW_LOOKUP_S if host.addresses else None):
            return await asyncio.wrap_future(lookup)
    except (TimeoutError, socket.gaierror) as error:
        is_temporary = isinstance(error, TimeoutError) or error.errno == socket.EAI_AGAIN
        if is_temporary and host.addresses:
            return host.addresses
        raise


def _start_lookup(host: _Host) -> Future[list[str]]:
    lookup: Future[list[str]] = Future()
    # A running future cannot be cancelled, so a caller that leaves does not affect the others.
    lookup.set_running_or_notify_cancel()

    def run_lookup() -> None:
        try:
            lookup.set_result(_look_up_addresses(host))
        except Exception as error:  # noqa: BLE001 - the callers raise it
            lookup.set_exception(error)

    # A daemon thread, because a lookup cannot be interrupted, and must not delay the exit.
    threading.Thread(target=run_lookup, name="name-lookup", daemon=True).start()
    return lookup


def _look_up_addresses(host: _Host) -> list[str]:
    """Ask the system's resolver, and store the answer in `host`. Blocks. Raises socket.gaierror."""
    started_at_s = time.monotonic()
    try:
        # As bytes, because Python would raise UnicodeError for a malformed name, such as `a..b`.
        entries = socket.getaddrinfo(host.name.encode(), None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        _warn_about_host(host, "DNS lookup failed. Check the name and the name servers", error=str(error.strerror))
        raise

    host.addresses = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in entries))
    elapsed_s = time.monotonic() - started_at_s
    if elapsed_s > _SLOW_LOOKUP_S:
        _warn_about_host(host, "DNS lookup was slow. Check the servers in /etc/resolv.conf", seconds=f"{elapsed_s:.1f}")
    return host.addresses


def _warn_about_host(host: _Host, event: str, **fields: str) -> None:
    now_s = time.monotonic()
    if now_s - host.warned_at_s >= OUTAGE_REPORT_INTERVAL_S:
        host.warned_at_s = now_s
        _log.warning(event, host=host.name, **fields)
