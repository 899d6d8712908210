"""A client receives large responses through a tunnel that queues them."""

import contextlib
import math
import socket
from collections.abc import AsyncIterator

import grpc
import pytest
from google.protobuf.wrappers_pb2 import BytesValue

from dev.harness.tunnels import Line, Tunnel
from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import Connection
from quiesce.limits import CHANNEL_OPTIONS, MEBIBYTE, SERVER_OPTIONS
from quiesce.rpc import open_channel
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency

METHOD = "/Zeros/Send"
UNARY_METHOD = "/Zeros/Get"


async def send_zeros(request: bytes, _context: object) -> AsyncIterator[bytes]:
    """Send one message for each size in the request."""
    for size in request.split():
        yield bytes(int(size))


async def get_zeros(request: bytes, _context: object) -> bytes:
    return bytes(int(request))


def select_stream(connection: Connection):
    return connection.channel.unary_stream(METHOD, request_serializer=lambda request: request.value)


def select_unary(connection: Connection):
    return connection.channel.unary_unary(UNARY_METHOD, request_serializer=lambda request: request.value)


@pytest.fixture
async def calls(address: str) -> AsyncIterator[CallDispatcher]:
    credentials = Credentials(ca="", token="", insecure=True, verify_host=False)
    dispatcher = CallDispatcher([address], credentials, timeout_s=60, follow_primary=False)
    async with dispatcher.connections:
        yield dispatcher


@pytest.fixture
def line() -> Line:
    return Line(bytes_per_s=MEBIBYTE)


@pytest.fixture
async def address(line: Line) -> AsyncIterator[str]:
    """The address of a tunnel that carries 1 MiB per second."""
    methods = {
        "Send": grpc.unary_stream_rpc_method_handler(send_zeros),
        "Get": grpc.unary_unary_rpc_method_handler(get_zeros),
    }
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("Zeros", methods)], options=SERVER_OPTIONS)
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    tunnel = Tunnel(socket.create_server(("127.0.0.1", 0)), [f"127.0.0.1:{port}"], line)
    yield tunnel.address
    tunnel.close()
    await server.stop(0)


@pytest.mark.promise("P28", fault="a tunnel queues a response for longer than a ping may take")
async def test_download_survives_a_queue_that_is_longer_than_the_ping_timeout(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = dict(CHANNEL_OPTIONS) | {"grpc.http2.ping_timeout_ms": 200}
    monkeypatch.setattr("quiesce.rpc.channel.CHANNEL_OPTIONS", list(options.items()))
    async with open_channel(address) as channel:
        call = channel.unary_stream(METHOD)(b"65536 " * 16, wait_for_ready=True)
        assert [len(message) async for message in call] == [65536] * 16


@pytest.mark.extended
async def test_stream_stays_although_its_first_response_delays_the_probe(address: str, calls: CallDispatcher) -> None:
    attempts = calls.new_retry_state("the download", Idempotency.READ_ONLY, None)
    messages = calls.watchdog.stream(address, attempts, select_stream, BytesValue(value=b"3500000"))
    assert [len(message) async for message in messages] == [3_500_000]


async def test_call_overtakes_a_download(address: str, calls: CallDispatcher, line: Line) -> None:
    attempts = calls.new_retry_state("the download", Idempotency.READ_ONLY, None)
    messages = calls.watchdog.stream(address, attempts, select_stream, BytesValue(value=b"524288 " * 20))
    async with contextlib.aclosing(messages):
        await anext(messages)
        line.bytes_per_s = MEBIBYTE / 8
        attempts = calls.new_retry_state("the write", Idempotency.NOT_IDEMPOTENT, None)
        assert await calls.watchdog.call(address, attempts, select_unary, BytesValue(value=b"1")) == b"\0"
        assert line.downlink.total_bytes < 2 * MEBIBYTE
        line.bytes_per_s = math.inf
        assert len([message async for message in messages]) == 19


@pytest.mark.long
async def test_repeated_read_stays_although_its_response_delays_the_probe(address: str, calls: CallDispatcher) -> None:
    attempts = calls.new_retry_state("the read", Idempotency.READ_ONLY, None)
    attempts.abandoned_count = 1
    response = await calls.watchdog.call(address, attempts, select_unary, BytesValue(value=b"6000000"))
    assert len(response) == 6_000_000
