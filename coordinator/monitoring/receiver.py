"""Calls the URL of a webhook or of a heartbeat, without blocking the coordinator and without showing the URL."""

from __future__ import annotations

import asyncio
from functools import partial
from urllib.parse import urlsplit

from coordinator.repositories.access import BackgroundThreads
from quiesce.errors import RepositoryBusy
from quiesce_core.daemon.http_client import post_json, send_get

RESPONSE_TIMEOUT_S = 10.0
# A call can outlive its time limit: a name does not resolve, or the answer comes byte by byte.
_MAX_OPEN_CALLS = 4


class AlarmReceiver:
    """An HTTP server outside of the cluster. `host` is for logs, because the rest of the URL may be secret."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.host = urlsplit(url).hostname
        self._threads = BackgroundThreads(_MAX_OPEN_CALLS)

    async def send(self, body: bytes | None = None) -> None:
        """Send JSON with POST, or without `body` a GET request.

        Raises:
            OSError: the server has not accepted the request in time.
        """
        request = partial(send_get, self._url) if body is None else partial(post_json, self._url, body)
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._threads.run("receiver", partial(request, timeout_s=RESPONSE_TIMEOUT_S))
        except (TimeoutError, RepositoryBusy):
            raise TimeoutError(f"no answer within {RESPONSE_TIMEOUT_S:g} s") from None
