"""Unauthenticated callers and password guessing. tests/e2e/security/test_web_attacks.py uses a real cluster."""

import asyncio
import base64
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from dev.harness.waiting import async_until
from quiesce.client import AsyncClient
from quiesce.client.access import AsyncUsers
from quiesce.client.raw import AsyncRawClient
from quiesce.errors import NoLeader
from quiesce.limits import HTTP_HEADERS, HTTP_PIPELINED_BYTES, HTTP_UNAUTHENTICATED_BYTES
from quiesce.rpc.conversion import to_model
from quiesce.v1.access_pb2 import ROLE_READER
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.users_pb2 import Token, User
from quiesce_cli.web import authentication, capacity, connections
from quiesce_cli.web.connections import CountingListener, HttpServer
from quiesce_cli.web.server import WebServer
from quiesce_core.server.certificates import create_authority
from quiesce_core.server.log_in_delays import FAILURES_WITHOUT_DELAY
from quiesce_core.server.server import open_listening_socket
from tests.support.tools.asgi import LOGGED_IN, send_request


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WebServer:
    """Its cluster has the reader `ada`, and never answers a wrong password."""

    async def log_in(_: AsyncUsers, _name: str, password: str) -> Token:
        if password != "secret":
            await asyncio.Event().wait()
        return Token(token="token")  # noqa: S106

    monkeypatch.setattr(AsyncUsers, "log_in", log_in)
    monkeypatch.setattr(
        AsyncUsers, "who_am_i", lambda _: asyncio.sleep(0, to_model(User(name="ada", roles=[ROLE_READER])))
    )
    monkeypatch.setattr(AsyncRawClient, "get_definition", lambda *_: asyncio.sleep(0, Database()))
    monkeypatch.setattr(capacity, "HTTP_CONNECTIONS", 16)
    monkeypatch.setattr(authentication, "time", type("StoppedClock", (), {"monotonic": float}))
    return WebServer(AsyncClient("localhost:1", ca=create_authority(tmp_path)), "localhost:1", "localhost:2480")


async def test_aborted_password_guesses_throttle_only_their_source_address(server: WebServer) -> None:
    assert (await send_request(server, "GET", "/connect/d", LOGGED_IN)).status == 204
    for number in range(FAILURES_WITHOUT_DELAY + 1):
        headers = {"Authorization": f"Basic {base64.b64encode(b'ada:%d' % number).decode()}"}
        guess = asyncio.create_task(send_request(server, "GET", "/connect/d", headers, host="192.0.2.9"))
        await async_until(lambda: server.capacity.log_ins.used)
        guess.cancel()
        await asyncio.wait([guess])
    forged = LOGGED_IN | {"X-Forwarded-For": "127.0.0.1"}
    assert (await send_request(server, "GET", "/connect/d", forged, host="192.0.2.9")).status == 503
    assert (await send_request(server, "GET", "/connect/d", LOGGED_IN)).status == 204


async def test_unauthenticated_caller_cannot_list_databases_or_send_large_bodies(server: WebServer) -> None:
    assert (await send_request(server, "GET", "/listDatabases")).status == 401
    answer = await send_request(server, "POST", "/status/session", body=b" " * (HTTP_UNAUTHENTICATED_BYTES + 1))
    assert (answer.status, answer.json["reason"]) == (413, "REQUEST_TOO_LARGE")


async def test_an_upload_needs_its_right_first(server: WebServer) -> None:
    assert "needs the access right `schema`" in (await send_request(server, "POST", "/import/d", LOGGED_IN, b"x")).error


@pytest.fixture
async def port(server: WebServer) -> AsyncIterator[int]:
    listener = CountingListener(open_listening_socket("127.0.0.1:0"), server.capacity.connections, server.connections)
    http = HttpServer(server, None)
    serving = asyncio.create_task(http.serve([listener]))
    yield listener.getsockname()[1]
    http.should_exit = True
    await serving


async def test_idle_connections_evict_each_other_and_never_the_request_of_a_user(
    server: WebServer, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.ExitStack() as cleanup:

        async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            cleanup.callback(writer.close)
            return reader, writer

        monkeypatch.setattr(connections, "HTTP_HEADER_S", 600)
        reader, writer = await connect()
        writer.write(b"POST /batch/d HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n")
        writer.write(f"Authorization: {LOGGED_IN['Authorization']}\r\n\r\n[".encode())
        await async_until(lambda: server.capacity.memory.used)
        idle = [await connect() for _ in range(40)]
        assert await idle[0][0].read() == b""
        writer.write(b"]")
        assert (await reader.readline()).startswith(b"HTTP/1.1 ")
        monkeypatch.setattr(connections, "HTTP_HEADER_S", 0)
        assert await (await connect())[0].read() == b""
    await async_until(lambda: not server.capacity.connections.used and not server.connections)


@pytest.mark.parametrize(("header_count", "status"), [(HTTP_HEADERS, b"200"), (HTTP_HEADERS + 1, b"400")])
async def test_number_of_headers_is_limited(port: int, header_count: int, status: bytes) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(b"GET /ping HTTP/1.1\r\nHost: localhost\r\n" + b"a:\r\n" * (header_count - 1) + b"\r\n")
        assert status in await reader.readline()


async def test_pipelined_logins_cannot_fill_the_memory(port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    log_ins = 0

    async def fail_after_a_pause(*_: object) -> Token:
        nonlocal log_ins
        log_ins += 1
        # Meanwhile, the server reads more requests.
        await asyncio.sleep(0.001)
        raise NoLeader

    monkeypatch.setattr(AsyncUsers, "log_in", fail_after_a_pause)
    body = b'{"user": "ada", "password": "guess"}'
    request = b"POST /status/session HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        writer.write(request * (20 * HTTP_PIPELINED_BYTES // len(request)))
        while await reader.readline():
            assert log_ins < 1_000, "the connection is still open"
    assert log_ins
