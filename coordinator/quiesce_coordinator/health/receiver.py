"""Calls the URL of a webhook or of a heartbeat, without blocking the coordinator and without showing the URL."""

from __future__ import annotations

import asyncio
import urllib.request
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from quiesce import __version__
from quiesce.errors import RepositoryBusy
from quiesce_coordinator.repositories.threads import BackgroundThreads

RESPONSE_TIMEOUT_S = 10.0
# A call can outlive its time limit: a name does not resolve, or the answer comes byte by byte.
_MAX_OPEN_CALLS = 4


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Makes a redirect an error. It would turn the request into a GET, which could succeed at a log-in page."""

    def redirect_request(self, *_: Any) -> None:
        return None


class AlarmReceiver:
    """An HTTP server outside of the cluster. `host` is for logs, because the rest of the URL may be secret."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.host = urlsplit(url).hostname
        self._threads = BackgroundThreads(_MAX_OPEN_CALLS)

    async def send(self, body: bytes | None = None) -> None:
        """Send JSON with POST, or without `body` a GET request, directly or through the proxy of the environment.

        Raises:
            OSError: the server has not accepted the request in time. The text does not contain the path of the URL.
        """
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._threads.run("receiver", lambda: self._send_request(body))
        except (TimeoutError, RepositoryBusy):
            raise TimeoutError(f"no answer within {RESPONSE_TIMEOUT_S:g} s") from None
        except (HTTPException, ValueError) as error:
            raise OSError(type(error).__name__) from None

    def _send_request(self, body: bytes | None) -> None:
        request = urllib.request.Request(self._url, body)  # noqa: S310 - the settings permit only http and https
        request.add_header("User-Agent", f"quiesce/{__version__}")
        if body is not None:
            request.add_header("Content-Type", "application/json")
        urllib.request.build_opener(_NoRedirect).open(request, timeout=RESPONSE_TIMEOUT_S).close()
