"""The client closes an idle connection before the server does, because gRPC prints the server's GOAWAY."""

import asyncio
import subprocess
import sys

import grpc
import pytest

from quiesce.limits import CHANNEL_OPTIONS, SERVER_OPTIONS
from quiesce.rpc import open_channel
from quiesce_core.server.server import RpcServer

IDLE_OPTION = "grpc.client_idle_timeout_ms"
APPLICATION = """
import asyncio, grpc, quiesce.rpc

async def main():
    # As in an application, a client starts gRPC.
    await quiesce.rpc.open_channel("127.0.0.1:1").close()
    server = grpc.aio.server(options=[("grpc.max_connection_idle_ms", 1_000)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    async with quiesce.rpc.open_channel(f"127.0.0.1:{port}") as channel:
        await channel.unary_unary("/no/Method")(b"", wait_for_ready=True).code()
        await channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
    await server.stop(0)

asyncio.run(main())
"""


async def test_client_closes_idle_connection_first(monkeypatch: pytest.MonkeyPatch) -> None:
    assert 2 * dict(CHANNEL_OPTIONS)[IDLE_OPTION] < 0.9 * dict(SERVER_OPTIONS)["grpc.max_connection_idle_ms"]
    options = dict(CHANNEL_OPTIONS) | {IDLE_OPTION: 1_000}
    monkeypatch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", list(options.items()))
    server = RpcServer("127.0.0.1:0", lambda: None, lambda: None)
    async with open_channel(f"127.0.0.1:{await server.start([])}") as channel:
        check_health = channel.unary_unary("/grpc.health.v1.Health/Check")
        await check_health(b"", wait_for_ready=True)
        await asyncio.wait_for(channel.wait_for_state_change(grpc.ChannelConnectivity.READY), 30)
        assert channel.get_state() is grpc.ChannelConnectivity.IDLE
        await check_health(b"", wait_for_ready=True)
    await server.stop(0)


def test_goaway_is_not_printed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GRPC_VERBOSITY", raising=False)
    ended = subprocess.run([sys.executable, "-c", APPLICATION], capture_output=True, check=True, timeout=60)
    assert b"goaway" not in ended.stderr
