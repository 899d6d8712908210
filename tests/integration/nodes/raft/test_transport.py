"""Calls between nodes: frames, refusals, and callers that are not nodes."""

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import uvloop
from hypothesis import given
from hypothesis import strategies as st

from dev.harness.waiting import async_until
from quiesce.addresses import to_internal_address
from quiesce.errors import DeadlineExceeded, DiskFull, InvalidRequest, QuiesceError, Unavailable
from quiesce.internal.v1.peer_pb2 import MeetRequest, MeetResponse, PeerHello, RaftBatch, StateChunk, StateInstalled
from quiesce_core.server import certificates
from quiesce_core.server.certificates import create_authority, issue_certificate
from quiesce_core.server.shares import CallerClass
from quiesce_node.raft import transport
from quiesce_node.raft.transport import (
    MAGIC,
    FrameKind,
    FrameReader,
    IncomingCall,
    PeerServer,
    call_peer,
    encode_frame,
    open_peer_call,
)
from tests.support.nodes.raft_group import free_address

CALLER = PeerHello(cluster_id="c", from_node_id=1)
GREETING = MAGIC + encode_frame(
    FrameKind.REQUEST, PeerHello(method=PeerHello.METHOD_MEET, from_node_id=1, to_node_id=2)
)


@pytest.mark.extended
@given(st.lists(st.binary(max_size=300), min_size=1, max_size=8), st.data())
def test_frames_do_not_depend_on_how_the_network_splits_them(payloads: list[bytes], data: st.DataObject) -> None:
    messages = [RaftBatch(messages=[payload]) for payload in payloads]
    stream = b"".join(encode_frame(FrameKind.REQUEST, message) for message in messages)
    cuts = sorted(data.draw(st.sets(st.integers(0, len(stream)))))

    async def feed(reader: asyncio.StreamReader) -> None:
        for first, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            reader.feed_data(stream[first:end])
            await asyncio.sleep(0)
        reader.feed_eof()

    async def read() -> list[tuple[int, bytes]]:
        reader = asyncio.StreamReader()
        found = list[tuple[int, bytes]]()
        frames = FrameReader(reader)
        feeding = asyncio.create_task(feed(reader))
        with suppress(EOFError):
            while True:
                found.append(await frames.read_frame())
        await feeding
        return found

    assert asyncio.run(read()) == [(FrameKind.REQUEST, message.SerializeToString()) for message in messages]


class FakeHandlers:
    """What the server of a test answers."""

    def __init__(self) -> None:
        self.received = 0
        self.released = asyncio.Event()

    async def meet(self, call: IncomingCall) -> MeetResponse:
        request = await call.read_request(MeetRequest)
        return MeetResponse(has_met_all=list(request.initial_member_ids) == [1, 2])

    async def receive_state(self, call: IncomingCall) -> StateInstalled:
        async for chunk in call.read_requests(StateChunk):
            self.received += len(chunk.data)
            if chunk.last:
                await self.released.wait()
                return StateInstalled()
            if self.received > 1 << 20:
                raise DiskFull(node_id=2, path="/data", free=1, reserve=2)
        raise AssertionError("the transfer has ended early")


@pytest.fixture
async def answers() -> FakeHandlers:
    return FakeHandlers()


@pytest.fixture
async def server(answers: FakeHandlers) -> AsyncIterator[PeerServer]:
    server = PeerServer(2, to_internal_address(free_address(2)))
    await server.start()
    server.set_handlers({PeerHello.METHOD_MEET: answers.meet, PeerHello.METHOD_TRANSFER_STATE: answers.receive_state})
    yield server
    await server.stop()


async def send_bootstrap_request(server: PeerServer) -> bool:
    request = MeetRequest(initial_member_ids=[1, 2])
    answer = await call_peer(2, server.address, PeerHello.METHOD_MEET, CALLER, request, MeetResponse, timeout_s=10)
    return answer.has_met_all


async def connect(server: PeerServer) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = server.address.rpartition(":")
    return await asyncio.open_connection(host, int(port))


async def test_request_gets_response(server: PeerServer) -> None:
    assert await send_bootstrap_request(server)


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("node-1", ""),
        ("coordinator", ""),
        ("node-2", "Node 1 is using a certificate that was issued to `node-2`"),
        ("upper-case", ""),
        ("www", "is missing the DNS name `quiesce`"),
        ("expired", "expired"),
        ("foreign", "issued by an untrusted authority"),
        ("none", "compare the `certificates` of both nodes"),
    ],
)
async def test_caller_certificate_is_verified(
    answers: FakeHandlers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, reason: str
) -> None:
    """Node 1 calls with the certificate `name`. If it is refused, the error says why."""

    def use(directory: Path) -> None:
        (directory / "ca.crt").write_bytes((tmp_path / "ca.crt").read_bytes())
        monkeypatch.setenv("QUIESCE_CERTIFICATES", str(directory))

    create_authority(tmp_path)
    create_authority(tmp_path / "other")
    issue_certificate(tmp_path, "node-3", tmp_path / "node-3", days=1)
    use(tmp_path / "node-3")
    server = PeerServer(2, to_internal_address(free_address(3)))
    await server.start()
    server.set_handlers({PeerHello.METHOD_MEET: answers.meet})
    if name == "www":
        monkeypatch.setattr(certificates, "DNS_NAME", "www.example.com")
    if name == "upper-case":
        monkeypatch.setattr(certificates, "DNS_NAME", "QUIESCE")
    authority = tmp_path / "other" if name == "foreign" else tmp_path
    issue_certificate(authority, name, tmp_path / "caller", days=-0.01 if name == "expired" else 1)
    use(tmp_path / "caller")
    if name == "none":
        monkeypatch.delenv("QUIESCE_CERTIFICATES", raising=False)
    try:
        if reason:
            with pytest.raises(QuiesceError, match=reason):
                await send_bootstrap_request(server)
        else:
            assert await send_bootstrap_request(server)
    finally:
        await server.stop()


async def test_unknown_method_is_refused(server: PeerServer) -> None:
    server.set_handlers({}, "the node is still starting")
    with pytest.raises(Unavailable, match="still starting"):
        await send_bootstrap_request(server)


async def test_a_refusal_reaches_a_caller_that_still_sends(server: PeerServer) -> None:
    async def send() -> None:
        async with open_peer_call(2, server.address, PeerHello.METHOD_TRANSFER_STATE, CALLER) as call:
            while True:
                await call.send(StateChunk(data=bytes(1 << 18)), timeout_s=10)

    with pytest.raises(DiskFull) as caught:
        await send()
    assert caught.value.fields["path"] == "/data"


async def test_a_call_lasts_as_long_as_the_other_node_is_alive(
    server: PeerServer, answers: FakeHandlers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "PEER_SILENCE_S", 3.0)
    await server.stop()
    again = PeerServer(2, server.address)
    await again.start()
    again.set_handlers({PeerHello.METHOD_TRANSFER_STATE: answers.receive_state})
    try:
        async with open_peer_call(2, again.address, PeerHello.METHOD_TRANSFER_STATE, CALLER) as call:
            await call.send(StateChunk(last=True), timeout_s=10)
            # Wait longer than PEER_SILENCE_S.
            with pytest.raises(DeadlineExceeded):
                await call.receive_response(StateInstalled, timeout_s=4.0)
            answers.released.set()
            await call.receive_response(StateInstalled, timeout_s=10)
    finally:
        await again.stop()


async def test_call_to_hanging_node_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "PEER_SILENCE_S", 0.3)
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        address = "{}:{}".format(*hanging.getsockname())
        async with open_peer_call(2, address, PeerHello.METHOD_TRANSFER_STATE, CALLER) as call:
            with pytest.raises(Unavailable, match="is hung"):
                await call.receive_response(StateInstalled, timeout_s=10)


async def test_connection_of_vanished_caller_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    # The kernel ends a connection if nothing confirms the keepalives. Connections inherit the listener's timeout.
    server = PeerServer(2, to_internal_address(free_address(2)))
    listener = transport.open_listening_socket(server.address)
    monkeypatch.setattr(transport, "open_listening_socket", lambda _: listener)
    await server.start()
    assert listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == transport.PEER_SILENCE_S * 1000
    await server.stop()


@pytest.mark.parametrize(
    "sent",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        # An unknown protocol version.
        MAGIC[:-1] + b"\x63" + GREETING[len(MAGIC) :],
        # A first message that is too large, one that is no message, and one that is cut off.
        MAGIC + b"\xff\xff\xff\xff\x01",
        MAGIC + b"\x00\x00\x00\x02\x01\xff\xff",
        GREETING[:-1],
        MAGIC[:3],
        b"",
    ],
)
async def test_caller_without_valid_hello_is_disconnected(
    server: PeerServer, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "PEER_HELLO_S", 0.3)
    reader, writer = await connect(server)
    writer.write(sent)
    assert await reader.read() == b""
    writer.close()
    monkeypatch.undo()
    assert await send_bootstrap_request(server)


async def test_a_message_that_is_too_large_or_too_slow_ends_its_call(
    server: PeerServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader, writer = await connect(server)
    # This frame header announces a payload of almost 4 GiB.
    writer.write(GREETING + b"\xff\xff\xff\xff\x01")
    kind, payload = await FrameReader(reader).read_frame()
    assert kind == FrameKind.FAILURE
    assert InvalidRequest.reason.encode() in payload
    writer.close()

    monkeypatch.setattr(transport, "PEER_SILENCE_S", 0.3)
    reader, writer = await connect(server)
    writer.write(GREETING + encode_frame(FrameKind.REQUEST, MeetRequest(initial_member_ids=[1, 2]))[:-1])
    assert await reader.read() == b""
    writer.close()


@pytest.mark.parametrize("new_loop", [uvloop.new_event_loop, asyncio.new_event_loop])
def test_unauthenticated_connections_are_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    create_authority(tmp_path)
    issue_certificate(tmp_path, "any", tmp_path / "any", days=1)
    monkeypatch.setenv("QUIESCE_CERTIFICATES", str(tmp_path / "any"))
    monkeypatch.setattr(transport, "PEER_CONNECTIONS", 8)
    # No connection ends because of its age.
    monkeypatch.setattr(transport, "PEER_HELLO_S", 600)

    async def answer(call: IncomingCall) -> MeetResponse:
        await call.read_request(MeetRequest)
        return MeetResponse()

    async def attack() -> None:
        server = PeerServer(2, to_internal_address(free_address(2)))
        server.set_handlers({PeerHello.METHOD_MEET: answer})
        await server.start()
        async with open_peer_call(2, server.address, PeerHello.METHOD_MEET, CALLER) as earlier:
            await async_until(lambda: server.connections.used_by_class[CallerClass.DAEMON])
            strangers = [await connect(server) for _ in range(30)]
            # Unauthenticated callers get half of the 8 connections, and one address 7/8 of those, so 3 stay open.
            await async_until(lambda: sum(reader.at_eof() or bool(reader.exception()) for reader, _ in strangers) == 27)
            await call_peer(2, server.address, PeerHello.METHOD_MEET, CALLER, MeetRequest(), MeetResponse, timeout_s=30)
            await earlier.send(MeetRequest(), timeout_s=30)
            await earlier.receive_response(MeetResponse, timeout_s=30)
        await server.stop()
        assert server.connections.used == 0
        for _, writer in strangers:
            writer.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(attack())


def test_a_message_after_the_connection_was_closed_fails_with_a_typed_error(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send_late() -> None:
        server = PeerServer(2, to_internal_address(free_address(2)))
        await server.start()
        reader, writer = await connect(server)

        async def return_own_connection(*, sock: socket.socket, **_: object) -> object:
            sock.close()
            return reader, writer

        monkeypatch.setattr(asyncio, "open_connection", return_own_connection)
        async with open_peer_call(2, server.address, PeerHello.METHOD_SEND_MESSAGES, CALLER) as call:
            writer.transport.abort()
            await asyncio.sleep(0)
            with pytest.raises(Unavailable):
                await call.send(RaftBatch(), timeout_s=1)
        await server.stop()

    # uvloop, which the daemon uses, raises on a write to a closed connection. The default asyncio loop does not.
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(send_late())


async def test_unresolved_name_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_to_resolve(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
    with pytest.raises(Unavailable, match="the host name cannot be resolved in DNS: Temporary failure"):
        await call_peer(2, "db2.test:17101", PeerHello.METHOD_MEET, CALLER, MeetRequest(), MeetResponse, timeout_s=1)
