"""The addresses at which browsers reach `quiesce web`, and the check that keeps other websites out.

Behind a reverse proxy, a request does not show the address that the browser used: by default, nginx replaces `Host`,
and may remove a path prefix. The operator therefore states that address, as with Grafana's `root_url`. The
`X-Forwarded-*` headers are never read, because a proxy that does not set them passes on whatever a caller has forged.
"""

import re
from dataclasses import dataclass
from http import HTTPStatus
from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers

from quiesce.errors import InvalidConfiguration
from quiesce_cli.web.requests import HttpError

_DEFAULT_PORTS = {"http": 80, "https": 443}
_HOST_NAME = re.compile(r"[a-z0-9_.:-]+")
# Only characters that browsers and proxies neither escape nor resolve, and that are safe in a cookie's `Path`.
_PATH = re.compile(r"/([\w~-][\w~.-]*/)*", re.ASCII)


@dataclass(frozen=True, slots=True)
class PublicUrl:
    """The address of the status page, as users of a reverse proxy see it.

    Attributes:
        origin: the scheme, host and port, as a browser writes them in the `Origin` header.
        host_name: the host, in lower case.
        path: begins and ends with a slash.
    """

    origin: str
    host_name: str
    path: str

    @classmethod
    def parse(cls, text: str, *, reserved_segments: frozenset[str] = frozenset()) -> PublicUrl:
        """Parse the value of `--public-url`. Its path must not begin with one of `reserved_segments`.

        Raises:
            InvalidConfiguration: the URL is malformed, or its path is reserved.
        """
        malformed = InvalidConfiguration(
            detail=f"--public-url: `{text}` is not a URL such as https://db.example.com/quiesce/. It must have no user "
            "name, query or fragment, and its path may contain only ASCII letters, digits and the characters `-._~/`"
        )
        try:
            url = urlsplit(text)
            port = url.port
        except ValueError:
            raise malformed from None
        host_name = url.hostname or ""
        path = f"{url.path.rstrip('/')}/"
        is_well_formed = url.scheme in _DEFAULT_PORTS and _HOST_NAME.fullmatch(host_name) and _PATH.fullmatch(path)
        if not is_well_formed or "@" in url.netloc or url.query or url.fragment:
            raise malformed

        first_segment = path.split("/")[1]
        if first_segment in reserved_segments:
            raise InvalidConfiguration(
                detail=f"--public-url: the path must not begin with /{first_segment}/, because the web server has a "
                "path of that name itself, and could not tell the two apart. Choose another path, such as /quiesce/"
            )
        host = f"[{host_name}]" if ":" in host_name else host_name
        port_suffix = "" if port in (None, _DEFAULT_PORTS[url.scheme]) else f":{port}"
        return cls(f"{url.scheme}://{host}{port_suffix}", host_name, path)

    @property
    def is_https(self) -> bool:
        """Whether browsers connect with TLS."""
        return self.origin.startswith("https:")

    def __str__(self) -> str:
        return self.origin + self.path


class OriginPolicy:
    """Rejects cross-site request forgery (CSRF) and DNS rebinding attacks.

    Any website can make a visitor's browser send requests to this server. The `Origin` or `Sec-Fetch-Site` header
    reveals such a request. If the site points its own DNS name at our address, the `Host` header reveals it instead.

    Args:
        names: the host names for direct requests, besides `localhost` and IP addresses, which no site can impersonate.
        public_url: the address of the reverse proxy, if there is one.
    """

    def __init__(self, names: frozenset[str], public_url: PublicUrl | None) -> None:
        self._direct_names = {"localhost", *(name.lower() for name in names)}
        self._public_url = public_url

    def check_host(self, headers: Headers) -> None:
        """Raise HttpError if the request is addressed to a host name that may belong to another site."""
        name = _parse_host_name(headers)
        if not self._is_direct_name(name) and not self._is_proxied_name(name):
            raise HttpError(
                HTTPStatus.FORBIDDEN,
                f"Host `{headers.get('host', '')[:200]}` is not allowed. To allow it, pass the host name to "
                f"`quiesce web` with `--name`. {self.describe_proxy_remedy()}",
            )

    def check_origin(self, headers: Headers) -> None:
        """Raise HttpError if another site has made the browser send the request."""
        origin = headers.get("origin")
        if origin is not None and not self._is_own_origin(origin, headers):
            raise HttpError(
                HTTPStatus.FORBIDDEN,
                f"Cross-site requests are not allowed, and this request comes from `{origin[:200]}`. "
                f"{self.describe_proxy_remedy()}",
            )
        if headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
            raise HttpError(
                HTTPStatus.FORBIDDEN,
                "Cross-site requests are not allowed. To open this address, enter it in the browser's address bar.",
            )

    def describe_proxy_remedy(self) -> str:
        """Return the advice for a refusal that a missing or wrong `--public-url` can cause."""
        if self._public_url is None:
            return "Behind a reverse proxy, start `quiesce web` with `--public-url` and the address of the page."
        return f"Open the page at {self._public_url}, or correct the `--public-url` of `quiesce web`."

    def _is_own_origin(self, origin: str, headers: Headers) -> bool:
        if self._public_url is not None and origin == self._public_url.origin:
            return True
        return self._is_direct_name(_parse_host_name(headers)) and origin.partition("://")[2] == headers["host"]

    def _is_direct_name(self, name: str) -> bool:
        try:
            return name in self._direct_names or bool(ip_address(name))
        except ValueError:
            return False

    def _is_proxied_name(self, name: str) -> bool:
        if self._public_url is None or not name:
            return False
        # By default, nginx sends the name of its `upstream` block or of our container. No website can register such a
        # name, because it has no dot.
        return name == self._public_url.host_name or "." not in name


def _parse_host_name(headers: Headers) -> str:
    """Return the name in the `Host` header without its port, or an empty string if it is missing or malformed."""
    try:
        return urlsplit(f"//{headers.get('host', '')}").hostname or ""
    except ValueError:
        return ""
