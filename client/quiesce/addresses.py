"""Parses node addresses (`host:port` or `host:port@internal`) and member lists (`1=host:port,2=host:port`).

Each node listens on two ports. Clients connect to `port`. Peer traffic uses the internal port, which is `port` + 10,000
unless the address overrides it after `@`. Configuration files and the replicated membership contain the full address,
whereas clients only see `host:port`.

The `key` argument of the parsers is the name of the setting or option being parsed. It is used in error messages.
"""

import contextlib
import re
from collections.abc import Mapping
from ipaddress import ip_address

from quiesce.errors import InvalidConfiguration
from quiesce.unicode import is_printable, strip_spaces, to_lower_case

INTERNAL_PORT_OFFSET = 10_000
_MAX_PORT = 65_535
# Characters that separate addresses and members in a list.
_IPV4_ADDRESS = re.compile(r"[0-9.]+")
_FORBIDDEN_HOST_CHARACTERS = frozenset(" ,=@")


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port` into the host and port that the socket API expects, removing the brackets of an IPv6 host.

    Raises:
        ValueError: the host is missing, or the port is not a number from 0 to 65535.
    """
    host, _, port = address.rpartition(":")
    if not host or not (port.isascii() and port.isdigit()) or int(port) > _MAX_PORT:
        raise ValueError(f"`{address}` is not in host:port format")
    return host.strip("[]"), int(port)


def join_address(host: str, port: int) -> str:
    """Return `host:port`, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(key: str, text: str) -> str:
    """Validate an address that has no internal port, and return it as `host:port`. IPv6 hosts must be in brackets.

    Raises:
        InvalidConfiguration: the address is malformed. The message includes `key`.
    """
    host, colon, port = strip_spaces(text).rpartition(":")
    bracketed = host.startswith("[") and host.endswith("]")
    if (
        not colon
        or not host
        or (":" in host and not bracketed)
        or not is_printable(host)
        or set(host) & _FORBIDDEN_HOST_CHARACTERS
    ):
        raise InvalidConfiguration(detail=f"{key}: `{text}` is not in host:port format")
    if bracketed and _IPV4_ADDRESS.fullmatch(host[1:-1]):
        # Accept brackets around any IP address, so that a template such as `[$(POD_IP)]:7100` suits both versions.
        host = host[1:-1]
    return f"{host}:{_parse_port(key, text, port)}"


def parse_node_address(key: str, text: str) -> str:
    """Validate a node address and return its canonical form, which omits the internal port if it is the default.

    Raises:
        InvalidConfiguration: the address is malformed, or it needs an explicit internal port because the default
            would be out of range. The message includes `key`.
    """
    client_part, separator, internal_text = strip_spaces(text).partition("@")
    address = parse_address(key, client_part)
    _, port = split_address(address)
    default_port = port + INTERNAL_PORT_OFFSET
    if not separator and default_port > _MAX_PORT:
        raise InvalidConfiguration(
            detail=f"{key}: the default internal port of `{text}` ({port} + {INTERNAL_PORT_OFFSET}) is out of range. "
            f"Specify an internal port: {address}@PORT"
        )
    internal_port = _parse_port(key, text, internal_text) if separator else default_port
    if internal_port == port:
        raise InvalidConfiguration(detail=f"{key}: `{text}` must use different ports for clients and for peer traffic")
    return address if internal_port == default_port else f"{address}@{internal_port}"


def to_client_address(address: str) -> str:
    """Return the part of a node's address that clients use: `host:port`."""
    return address.partition("@")[0]


def to_internal_address(address: str) -> str:
    """Return the address on which a node accepts peer traffic: `host:port` with the internal port."""
    client_part, _, internal_port = address.partition("@")
    host, _, port = client_part.rpartition(":")
    return f"{host}:{internal_port or int(port) + INTERNAL_PORT_OFFSET}"


def _parse_port(key: str, text: str, port: str) -> int:
    is_numeric = port.isascii() and port.isdigit() and len(port) <= len(str(_MAX_PORT))
    if not is_numeric or not 0 < int(port) <= _MAX_PORT:
        raise InvalidConfiguration(
            detail=f"{key}: port {port} in `{text}` is not valid; use a number from 1 to {_MAX_PORT}"
        )
    return int(port)


def is_loopback(address: str) -> bool:
    """Return whether only this machine can connect to `host:port`."""
    host = address.rpartition(":")[0].strip("[]")
    with contextlib.suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def expand_address(address: str) -> set[str]:
    """Return the canonical endpoints that `host:port` may refer to, without a DNS lookup.

    Two addresses may refer to the same daemon if their sets intersect, as with `localhost:7101` and `127.0.0.1:7101`.
    """
    host, _, port = strip_spaces(address).rpartition(":")
    host = to_lower_case(host.strip("[]"))
    with contextlib.suppress(ValueError):
        host = str(ip_address(host))
    # A connection to a wildcard address also goes to the loopback interface.
    if host in ("localhost", "0.0.0.0", "::"):  # noqa: S104 - nothing listens here
        return {f"127.0.0.1:{port}", f"::1:{port}"}
    return {f"{host}:{port}"}


MAX_NODE_ID = (1 << 63) - 1
# `quiesce nodes replace` turns node 3 into node 1003, then 2003, and so on. See docs/decisions/0192.
SUCCESSOR_ID_STEP = 1_000
_CLUSTER_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")


def parse_cluster_name(key: str, text: str) -> str:
    """Validate a cluster name and return it.

    Raises:
        InvalidConfiguration: the name is malformed. The message includes `key`.
    """
    if not _CLUSTER_NAME.fullmatch(text):
        raise InvalidConfiguration(detail=f"{key}: `{text}` is invalid; use 1 to 64 letters, digits, `_` or `-`")
    return text


def is_same_or_successor(node_id: int, original_id: int) -> bool:
    """Return whether a node may use the configuration and certificate that were created for `original_id`."""
    return node_id >= original_id and (node_id - original_id) % SUCCESSOR_ID_STEP == 0


def parse_node_id(key: str, value: object) -> int:
    """Parse a node id, which must be a positive integer.

    Raises:
        InvalidConfiguration: the id is malformed. The message includes `key`.
    """
    text = strip_spaces(str(value))
    if not text.isascii() or not text.isdigit() or not 1 <= int(text) <= MAX_NODE_ID:
        raise InvalidConfiguration(detail=f"{key}: `{value}` is not a node id; use a positive integer")
    return int(text)


def parse_members(key: str, value: object) -> dict[int, str]:
    """Parse a member list, given as `1=host:port,2=host:port` or as a mapping. Return the addresses by node id.

    Raises:
        InvalidConfiguration: an entry is malformed, or an id or address is duplicated. The message includes `key`.
    """
    if isinstance(value, Mapping):
        pairs = [(str(node), str(address)) for node, address in value.items()]
    else:
        pairs = []
        for part in str(value).split(","):
            node, equals, address = part.partition("=")
            if not equals:
                raise InvalidConfiguration(detail=f"{key}: `{part}` is not in id=host:port format")
            pairs.append((node, address))

    members: dict[int, str] = {}
    used_endpoints = set[str]()
    for node, text in pairs:
        node_id = parse_node_id(key, node)
        address = parse_node_address(key, text)
        if node_id in members:
            raise InvalidConfiguration(detail=f"{key}: node {node_id} is listed twice")
        for endpoint in (to_client_address(address), to_internal_address(address)):
            if endpoint in used_endpoints:
                raise InvalidConfiguration(detail=f"{key}: two nodes would use the same address, {endpoint}")
            used_endpoints.add(endpoint)
        members[node_id] = address
    return dict(sorted(members.items()))


def format_members(members: Mapping[int, str]) -> str:
    """Format a member list as the string that `parse_members` accepts."""
    return ",".join(f"{node}={address}" for node, address in sorted(members.items()))
