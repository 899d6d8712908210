"""Sends requests to an ASGI application without a network."""

import asyncio
import base64
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import msgspec

from quiesce_cli.web.server import WebServer

LOGGED_IN = {"Authorization": f"Basic {base64.b64encode(b'ada:secret').decode()}"}


@dataclass(slots=True)
class AsgiResponse:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)

    @property
    def error(self) -> str:
        (error,) = self.json["errors"]
        assert error["code"] == self.status
        return str(error["content"])


async def send_request(
    server: WebServer,
    method: str,
    path: str,
    headers: Mapping[str, str] | None = None,
    body: bytes = b"",
    leaves: asyncio.Event | None = None,
    scheme: str = "http",
    host: str = "127.0.0.1",
) -> AsgiResponse:
    """Return the answer to a request. `Host` is localhost unless it is given.

    When `leaves` is set, the client closes the connection. Without an answer, the status is 0.
    """
    leaves = leaves or asyncio.Event()
    path, _, query = path.partition("?")
    given = {"host": "localhost:2480"} | {name.lower(): value for name, value in (headers or {}).items()}
    scope = {
        "type": "http",
        "scheme": scheme,
        "client": (host, 50_000),
        "method": method,
        "path": path,
        "raw_path": path.encode(),
        "query_string": query.encode(),
        "headers": [(name.encode(), value.encode("latin-1")) for name, value in given.items()],
    }
    messages: list[Any] = []

    received = iter([{"type": "http.request", "body": body, "more_body": False}])

    async def receive() -> Any:
        found = next(received, None)
        if found is None:
            await leaves.wait()
        return found or {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        messages.append(message)

    await server(scope, receive, send)
    start, *parts = messages or [{"status": 0, "headers": []}]
    found = {name.decode(): value.decode("latin-1") for name, value in start["headers"]}
    return AsgiResponse(start["status"], found, b"".join(part.get("body", b"") for part in parts))
