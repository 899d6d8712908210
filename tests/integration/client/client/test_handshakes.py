"""The errors for a server that accepts the connection, but fails the handshake of TLS or HTTP/2."""

import asyncio
import contextlib
import itertools
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any, cast
from unittest import mock

import grpc
import pytest

from dev.harness.waiting import ENDLESS_S
from quiesce.client import AsyncClient, AsyncCoordinator
from quiesce.client.connections import ConnectionPool
from quiesce.client.retries import RetryState
from quiesce.errors import NoAnswer, QuiesceError, Unavailable, UntrustedCertificate
from quiesce.rpc.connect_errors import NOT_CONNECTED, explain_connect_error
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency
from quiesce_core.server.certificates import create_authority

# From RFC 8446, section 6. Caddy sends `internal error` for a name that it does not serve.
ALERTS = {"handshake failure": 40, "access denied": 49, "internal error": 80, "unrecognized name": 112}
PROTOCOL_VERSION_ALERT = 70


@pytest.fixture
def credentials(tmp_path: Path) -> dict[str, Any]:
    return {"ca": create_authority(tmp_path), "token": "", "verify_host": False}


def encode_fatal_alert(number: int) -> bytes:
    return bytes([21, 3, 3, 0, 2, 2, number])


@contextlib.asynccontextmanager
async def serve_answer(answer: bytes) -> AsyncIterator[str]:
    """Answer the first bytes of each connection. The address has the name `localhost`, but only IPv4 is served."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            await reader.read(1)
            writer.write(answer)
            await reader.read(-1)

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield f"localhost:{server.sockets[0].getsockname()[1]}"


@pytest.mark.parametrize("alert", ALERTS)
async def test_refused_name_is_reported_at_once(credentials: dict[str, Any], alert: str) -> None:
    message = "no certificate for the name `quiesce`.*set `verify_host`"
    async with (
        serve_answer(encode_fatal_alert(ALERTS[alert])) as address,
        AsyncClient(address, timeout=ENDLESS_S, **credentials) as client,
        AsyncCoordinator(address, timeout=ENDLESS_S, **credentials) as coordinator,
    ):
        with pytest.raises(UntrustedCertificate, match=message):
            await client.admin.members()
        with pytest.raises(UntrustedCertificate, match=message):
            await coordinator.backups.list()


async def test_frozen_server_is_not_mistaken_for_a_proxy(credentials: dict[str, Any]) -> None:
    # The kernel accepts the connection, but nothing reads from it. gRPC's default would wait 20 s for the handshake.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        options = [("grpc.min_reconnect_backoff_ms", 200)]
        async with grpc.aio.secure_channel(address, grpc.ssl_channel_credentials(), options) as channel:
            with pytest.raises(grpc.aio.AioRpcError) as failure:
                await channel.unary_unary("/any/Method")(b"", timeout=ENDLESS_S)
    error = Unavailable(addresses=address, detail=f"{NOT_CONNECTED}: {failure.value.details()}")
    explanation = str(explain_connect_error(error, cast("Credentials", credentials)))
    assert "TLS handshake got no response" in explanation
    assert "proxy" not in explanation


@pytest.mark.parametrize(
    ("answer", "message"),
    [
        (encode_fatal_alert(PROTOCOL_VERSION_ALERT), "failed with TLSV1_ALERT_PROTOCOL_VERSION.*set `verify_host`"),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", r"s: the server does not use TLS\. "),
    ],
    ids=["another alert", "no TLS"],
)
async def test_other_failure_has_its_own_cause(credentials: dict[str, Any], answer: bytes, message: str) -> None:
    async with serve_answer(answer) as address, AsyncClient(address, timeout=2, **credentials) as client:
        with pytest.raises(NoAnswer, match=message):
            await client.admin.members()


def build_connect_error(cause: str) -> QuiesceError:
    error = Unavailable(addresses="localhost:1", seconds="1", detail=f"{NOT_CONNECTED}; last error: {cause}")
    return explain_connect_error(error, Credentials(ca="ca.crt", token="", insecure=False, verify_host=False))


@pytest.mark.parametrize("is_refused_first", [True, False])
async def test_refusal_at_another_ip_address_does_not_hide_the_cause(
    credentials: dict[str, Any], monkeypatch: pytest.MonkeyPatch, is_refused_first: bool
) -> None:
    # gRPC decides which IP address it reports, so a real server cannot produce both orders.
    no_tls = build_connect_error("ipv4:127.0.0.1:1: Tls handshake failed: WRONG_VERSION_NUMBER: OK")
    refused = build_connect_error("ipv6:[::1]:1: Connection refused")
    first, later = (refused, no_tls) if is_refused_first else (no_tls, refused)
    errors = itertools.chain([first], itertools.repeat(later))
    monkeypatch.setattr(ConnectionPool, "call", mock.AsyncMock(side_effect=errors))
    async with AsyncClient("localhost:1", timeout=2, **credentials) as client:
        with pytest.raises(NoAnswer, match=r"s: the server does not use TLS\. "):
            await client.admin.members()

    attempts = RetryState("the call", Idempotency.READ_ONLY, 0, 1, Random(0))
    for error in (first, later):
        attempts.record_failure("localhost:1", error)
    assert attempts.last_error is no_tls
