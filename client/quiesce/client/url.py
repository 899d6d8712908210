"""The connection URL: `quiesce://host[:port][,host[:port]...][/database][?option=value[&option=value...]]`.

The scheme is optional, so a plain list of addresses is a URL too. A URL may contain a token, and a typing mistake can
move the token into any other part. Errors therefore quote a part only if its form shows that it is not a token.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from quiesce.client.calls import ATTEMPT_TIMEOUT_S
from quiesce.client.connections import split_addresses
from quiesce.errors import InvalidRequest
from quiesce.records import arguments

DEFAULT_PORT = 7101
DEFAULT_COORDINATOR_PORT = 7100
_SCHEME = "quiesce://"
_ADDRESS = re.compile(r"(?P<host>\[[\w:.%-]+\]|(?!\d+$)[\w.-]+)(:(?P<port>\d+))?")
# Tokens are longer than this.
_QUOTABLE = re.compile(r"[\w:.\[\] -]{1,24}")


@dataclass(frozen=True, slots=True)
class ConnectionUrl:
    """The parts of a connection URL. The options have the names and the defaults of the client's arguments."""

    addresses: list[str]
    database: str = ""
    ca: str | None = None
    token: str | None = field(default=None, repr=False)
    insecure: bool = False
    # None: the default, which differs between the clients.
    timeout: float | None = None
    attempt_timeout: float = ATTEMPT_TIMEOUT_S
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
        return ConnectionUrl(
            _parse_addresses(arguments.check_list("url", url, "addresses, or a connection URL"), default_port)
        )
    location, _, query = url.strip().removeprefix(_SCHEME).partition("?")
    if "://" in location:
        raise _build_url_error(f"its scheme must be `{_SCHEME}`")
    if "@" in location:
        raise _build_url_error("it cannot contain a user or a password. Pass `token` as an argument or an option")
    hosts, _, path = location.partition("/")
    database = path.removesuffix("/")
    if re.search("[/&=#]", database):
        raise _build_url_error("its path must be the name of one database, and its options must follow a `?`")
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
            raise _build_url_error(f"the option {_quote(name)} is unknown. Use {', '.join(_OPTION_PARSERS)}")
        if name in options:
            raise _build_url_error(f"the option `{name}` is given twice")
        if not separator:
            raise _build_url_error(f"the option `{name}` needs `=` and a value")
        if "=" in value and name != "token":
            raise _build_url_error(f"the value of `{name}` contains `=`. Separate options with `&`, or write `%3D`")
        # As in libpq, and unlike in HTML forms, `+` does not stand for a space.
        options[name] = _OPTION_PARSERS[name](name, unquote(value))
    return options


def _parse_string(_name: str, value: str) -> str:
    return value


def _parse_boolean(name: str, value: str) -> bool:
    if value not in ("true", "false"):
        raise _build_url_error(f"`{name}` must be `true` or `false`, not {_quote(value)}")
    return value == "true"


def _parse_seconds(name: str, value: str) -> float:
    try:
        seconds = float(value)
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise _build_url_error(f"`{name}` must be a number of seconds above 0, not {_quote(value)}")
    return seconds


_OPTION_PARSERS: dict[str, Callable[[str, str], object]] = {
    "ca": _parse_string,
    "token": _parse_string,
    "insecure": _parse_boolean,
    "timeout": _parse_seconds,
    "attempt_timeout": _parse_seconds,
    "name": _parse_string,
    "follow_primary": _parse_boolean,
}


def _quote(part: str) -> str:
    return f"`{part}`" if not part or _QUOTABLE.fullmatch(part) else "(hidden, because it may contain a token)"


def _build_url_error(problem: str) -> InvalidRequest:
    return InvalidRequest(
        detail=f"the connection URL is wrong: {problem}. An example is quiesce://db1:7101,db2:7101/shop?timeout=5"
    )
