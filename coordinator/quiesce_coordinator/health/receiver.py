"""The HTTP client for webhooks and heartbeats. It never blocks the event loop, and never reveals the secret URL."""

import asyncio
import urllib.request
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from quiesce import __version__
from quiesce.errors import RepositoryBusy
from quiesce.limits import NAME_LOOKUP_S
from quiesce_coordinator.repositories.threads import BackgroundThreads

RESPONSE_TIMEOUT_S = 10.0
# A request's thread can outlive the timeout, for example if a DNS lookup hangs or the response trickles in.
_MAX_OPEN_CALLS = 4


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Treats redirects as errors. A redirect would turn the request into a GET, which a login page might accept."""

    def redirect_request(self, *_: Any) -> None:
        return None


class AlarmReceiver:
    """An external HTTP endpoint. Log only `host`, because the rest of the URL may be secret."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.host = urlsplit(url).hostname
        self._threads = BackgroundThreads(_MAX_OPEN_CALLS)

    async def send(self, body: bytes | None = None) -> None:
        """POST the JSON `body`, or send a GET request if there is none. Proxy environment variables are honored.

        Raises:
            OSError: the request failed or timed out. The message does not contain the URL path.
        """
        try:
            async with asyncio.timeout(NAME_LOOKUP_S + RESPONSE_TIMEOUT_S):
                await self._threads.run("receiver", lambda: self._send_request(body))
        except TimeoutError, RepositoryBusy:
            raise TimeoutError(f"no answer within {RESPONSE_TIMEOUT_S:g} s") from None
        except (HTTPException, ValueError) as error:
            raise OSError(type(error).__name__) from None

    def _send_request(self, body: bytes | None) -> None:
        request = urllib.request.Request(self._url, body)  # noqa: S310 - the settings permit only http and https
        request.add_header("User-Agent", f"quiesce/{__version__}")
        if body is not None:
            request.add_header("Content-Type", "application/json")
        urllib.request.build_opener(_NoRedirect).open(request, timeout=RESPONSE_TIMEOUT_S).close()
