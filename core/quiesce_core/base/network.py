"""Finds the host names and IP addresses at which other machines can reach this one."""

import contextlib
import fcntl
import socket
import struct
from collections.abc import Iterator
from ipaddress import IPv6Address
from pathlib import Path

WILDCARD_HOSTS = ("0.0.0.0", "::")  # noqa: S104 - nothing listens here
# See netdevice(7). The ioctl takes and returns a `struct ifreq`, with the IPv4 address at offset 20.
_SIOCGIFADDR = 0x8915
_IFREQ = struct.Struct("16s4x4s16x")


def list_listener_hosts(listen_host: str) -> list[str]:
    """Return the hosts at which a listener is reachable. A wildcard expands to this machine's name and addresses."""
    if listen_host not in WILDCARD_HOSTS:
        return [listen_host]
    return [listen_host, socket.gethostname(), *_list_ipv4_addresses(), *_list_ipv6_addresses()]


def _list_ipv4_addresses() -> Iterator[str]:
    with socket.socket() as probe:
        for _, interface in socket.if_nameindex():
            # The ioctl fails if the interface has no IPv4 address.
            with contextlib.suppress(OSError):
                _, address = _IFREQ.unpack(fcntl.ioctl(probe, _SIOCGIFADDR, _IFREQ.pack(interface.encode(), b"")))
                yield socket.inet_ntoa(address)


def _list_ipv6_addresses() -> Iterator[str]:
    # The file is missing if IPv6 is disabled.
    with contextlib.suppress(OSError):
        for line in Path("/proc/net/if_inet6").read_text().splitlines():
            yield str(IPv6Address(bytes.fromhex(line.split()[0])))
