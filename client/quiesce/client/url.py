"""The connection URL: `quiesce://host[:port][,host[:port]...][/database][?option=value[&option=value...]]`.

The scheme is optional, so a plain list of addresses is also a valid URL. A URL may contain a token, and a typo can
move that token into any other part. Error messages therefore only quote parts that cannot be a token.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from quiesce.client.connections import split_addresses
from quiesce.errors import InvalidRequest
from quiesce.records import arguments
from quiesce.text import parse_boolean

DEFAULT_PORT = 7101
DEFAULT_COORDINATOR_PORT = 7100
_SCHEME = "quiesce://"
_ADDRESS = re.compile(r"(?P<host>\[[\w:.%-]+\]|(?!\d+$)[\w.-]+)(:(?P<port>\d+))?")
# Strings that are safe to quote in errors. Tokens are longer than this.
_QUOTABLE = re.compile(r"[\w:.\[\] -]{1,24}")


@dataclass(frozen=True, slots=True)
class ConnectionUrl:
    """A parsed connection URL. The options have the same names and defaults as the client's arguments."""

    addresses: list[str]
    database: str = ""
    ca: str | None = None
    token: str | None = field(default=None, repr=False)
    insecure: bool = False
    verify_host: bool | None = None
    # None selects the default, which differs between Client and Coordinator.
    timeout: float | None = None
    name: str = ""
    follow_primary: bool = True


def parse_url(url: str | Sequence[str], default_port: int = DEFAULT_PORT) -> ConnectionUrl:
    """Parse a connection URL, or a list of addresses.

    Raises:
        InvalidRequest: the URL is malformed, or has an unknown option.
    """
    if isinstance(url, bytes):  # type: ignore[unreachable]
        raise _build_url_error("it must be a string, not bytes")
    if not isinstance(url, str):
        address_list = arguments.check_list("url", url, "addresses, or a connection URL")
        return ConnectionUrl(_parse_addresses(address_list, default_port))

    location, _, query = url.strip().removeprefix(_SCHEME).partition("?")
    if "://" in location:
        raise _build_url_error(f"its scheme must be `{_SCHEME}`")
    if "@" in location:
        raise _build_url_error("it cannot contain a user name or password. Use the `token` argument or option instead")
    hosts, _, path = location.partition("/")
    database = path.removesuffix("/")
    if re.search("[/&=#]", database):
        raise _build_url_error("its path must be a single database name, and options must follow a `?`")
    addresses = _parse_addresses([unquote(host) for host in hosts.split(",")], default_port)
    return ConnectionUrl(addresses, unquote(database), **_parse_options(query))


def _parse_addresses(texts: Sequence[str], default_port: int) -> list[str]:
    addresses = []
    for text in filter(None, (str(text).strip() for text in texts)):
        match = _ADDRESS.fullmatch(text)
        if match is None:
            raise _build_url_error(
                f"the address {_quote(text)} must be a host with an optional port, such as db1:7101 or [::1]:7101"
            )
        addresses.append(f"{match['host']}:{match['port'] or default_port}")
    return split_addresses(addresses)


def _parse_options(query: str) -> dict[str, Any]:
    options: dict[str, Any] = {}
    for option in filter(None, query.split("&")):
        name, separator, value = option.partition("=")
        if name not in _OPTION_PARSERS:
            valid_names = ", ".join(_OPTION_PARSERS)
            raise _build_url_error(f"the option {_quote(name)} is unknown. Valid options are {valid_names}")
        if name in options:
            raise _build_url_error(f"the option `{name}` is specified twice")
        if not separator:
            raise _build_url_error(f"the option `{name}` requires a value, as in `{name}=VALUE`")
        if "=" in value and name != "token":
            raise _build_url_error(
                f"the value of `{name}` contains `=`. Separate options with `&`, or encode a literal `=` as `%3D`"
            )
        # As in libpq, and unlike in HTML forms, `+` does not stand for a space.
        options[name] = _OPTION_PARSERS[name](name, unquote(value))
    return options


def _parse_string(_name: str, value: str) -> str:
    return value


def _parse_boolean(name: str, value: str) -> bool:
    try:
        return parse_boolean(value)
    except ValueError:
        # The parser's message would quote the value, which may contain a token.
        raise _build_url_error(f"`{name}` must be `true` or `false`, not {_quote(value)}") from None


def _parse_seconds(name: str, value: str) -> float:
    try:
        seconds = float(value)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise _build_url_error(f"`{name}` must be a positive number of seconds, not {_quote(value)}")
    return seconds


_OPTION_PARSERS: dict[str, Callable[[str, str], object]] = {
    "ca": _parse_string,
    "token": _parse_string,
    "insecure": _parse_boolean,
    "verify_host": _parse_boolean,
    "timeout": _parse_seconds,
    "name": _parse_string,
    "follow_primary": _parse_boolean,
}


def _quote(part: str) -> str:
    return f"`{part}`" if not part or _QUOTABLE.fullmatch(part) else "(hidden, because it may contain a token)"


def _build_url_error(problem: str) -> InvalidRequest:
    return InvalidRequest(
        detail=f"the connection URL is malformed: {problem}. Example: quiesce://db1:7101,db2:7101/shop?timeout=5"
    )
