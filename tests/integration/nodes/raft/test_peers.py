import asyncio
import socket
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from dev.harness.waiting import async_until
from quiesce.addresses import to_internal_address
from quiesce.internal.v1.peer_pb2 import PeerHello, RaftBatch
from quiesce.limits import MEBIBYTE
from quiesce_node.raft.disk import Disk
from quiesce_node.raft.node import APPEND_MESSAGE
from quiesce_node.raft.peer_link import PeerLink
from quiesce_node.raft.peers import PeerClocks
from quiesce_node.raft.transport import IncomingCall, PeerServer
from tests.support.nodes.raft_group import RaftGroup, RaftMember, command, free_address
from tests.support.nodes.unguarded import build_consensus_options

APPEND = APPEND_MESSAGE + bytes(100)
HEARTBEAT = b"\x08\x08"


class ScriptedPeer:
    """Node 2. It reads nothing from its first `stalled_connections` append connections."""

    def __init__(self, stalled_connections: int) -> None:
        self._stalled_connections = stalled_connections
        self.connections: Counter[int] = Counter()
        self.messages: list[bytes] = []
        # One item for each time that the link has reported lost appends.
        self.losses: list[int] = []

    async def receive_messages(self, call: IncomingCall) -> None:
        method = call.caller.method
        self.connections[method] += 1
        if method == PeerHello.METHOD_SEND_APPENDS and self.connections[method] <= self._stalled_connections:
            await asyncio.Event().wait()
        async for batch in call.read_requests(RaftBatch):
            self.messages += batch.messages


def create_link(address: str, on_unreachable: Callable[[int], None] = lambda _: None) -> PeerLink:
    return PeerLink(
        hello=PeerHello(cluster_id="c", from_node_id=1),
        peer_id=2,
        address=address,
        options=build_consensus_options(),
        build_batch=RaftBatch,
        on_unreachable=on_unreachable,
        on_refused=lambda _: None,
    )


@asynccontextmanager
async def link_to(peer: ScriptedPeer) -> AsyncIterator[PeerLink]:
    address = free_address(2)
    server = PeerServer(2, to_internal_address(address))
    await server.start()
    methods = (PeerHello.METHOD_SEND_MESSAGES, PeerHello.METHOD_SEND_APPENDS)
    server.set_handlers(dict.fromkeys(methods, peer.receive_messages))
    link = create_link(address, peer.losses.append)
    link.start()
    try:
        yield link
    finally:
        await link.stop()
        await server.stop()


async def test_heartbeat_overtakes_appends_that_the_peer_does_not_read() -> None:
    peer = ScriptedPeer(stalled_connections=1)
    async with link_to(peer) as link:
        link.enqueue(APPEND + bytes(16 << 20))
        link.enqueue(HEARTBEAT)

        await async_until(lambda: peer.messages)

        assert peer.messages == [HEARTBEAT]
        assert not peer.losses


@pytest.mark.parametrize("padding_bytes", [0, 16 << 20], ids=["fits into the socket buffers", "blocks the sender"])
async def test_stalled_append_connection_is_opened_again(monkeypatch: pytest.MonkeyPatch, padding_bytes: int) -> None:
    monkeypatch.setattr("quiesce_node.raft.transport.PEER_KEEPALIVE_S", 0.05)
    monkeypatch.setattr("quiesce_node.raft.options.PEER_KEEPALIVE_S", 0.05)
    peer = ScriptedPeer(stalled_connections=1)
    async with link_to(peer) as link:
        await async_until(lambda: peer.connections[PeerHello.METHOD_SEND_APPENDS])
        link.enqueue(APPEND + bytes(padding_bytes))

        await async_until(lambda: peer.losses and peer.connections[PeerHello.METHOD_SEND_APPENDS] > 1)
        link.enqueue(APPEND)

        await async_until(lambda: peer.messages == [APPEND])


async def test_successor_that_a_node_has_missed_is_accepted_once_a_member_confirms_it(tmp_path: Path) -> None:
    async with RaftGroup(tmp_path) as group:
        consensus = group.nodes[1].consensus
        # Node 3 stands in for its own successor.
        consensus.peers.retired = frozenset({3, 4})

        def is_accepted(sender: int) -> bool:
            hello = PeerHello(cluster_id=consensus.peers.hello.cluster_id, from_node_id=sender)
            call = Mock(caller=hello, certificate_owner_id=sender % 1000, build_refusal_error=PermissionError)
            try:
                consensus._service._check_caller(call)  # noqa: SLF001 - the group has no certificates
            except PermissionError:
                return False
            return True

        assert not is_accepted(1004)
        await async_until(lambda: is_accepted(3))
        assert not is_accepted(1004)


async def test_peer_is_down_once_its_host_rejects_connections(tmp_path: Path) -> None:
    async with RaftGroup(tmp_path) as group:
        peers = group.nodes[1].consensus.peers
        await async_until(lambda: not peers.is_down(2) and not peers.is_down(3))

        await group.stop(2)
        await async_until(lambda: peers.is_down(2))
        assert not peers.is_down(3)

        await group.start(2)
        await async_until(lambda: not peers.is_down(2))


async def test_silent_peer_is_down_only_after_a_long_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quiesce_node.raft.options.PEER_KEEPALIVE_S", 0)
    losses: list[int] = []
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        link = create_link(f"127.0.0.1:1@{hanging.getsockname()[1]}", losses.append)
        link.start()
        await async_until(lambda: losses)

        assert not link.is_peer_down()
        monkeypatch.setattr("quiesce_node.raft.peer_link.PEER_DOWN_S", 0.5)
        assert link.is_peer_down()
        await link.stop()


class SlowLeaderDisk(Disk):
    """In `directory`, a write of more than 1 MiB waits until `released` is set."""

    def __init__(self) -> None:
        self.directory: Path | None = None
        self.is_waiting = False
        self.released = threading.Event()

    def write(self, descriptor: int, data: bytes, path: Path) -> None:
        if len(data) > MEBIBYTE and self.directory in path.parents:
            self.is_waiting = True
            self.released.wait(120)
        super().write(descriptor, data, path)


@pytest.mark.long
async def test_leader_stays_during_a_slow_large_write_but_not_if_its_disk_hangs(tmp_path: Path) -> None:
    disk = SlowLeaderDisk()
    async with RaftGroup(tmp_path, disk=disk) as group:
        leader = await group.leader()
        disk.directory = leader.directory
        follower = next(node.consensus for node in group.nodes.values() if node is not leader)
        term = follower.get_status().term
        write = asyncio.create_task(leader.consensus.propose(command("large", 16 * MEBIBYTE), timeout_s=120))
        try:
            await async_until(lambda: disk.is_waiting)

            # Without heartbeats, an election starts after at most two election timeouts.
            await asyncio.sleep(2.5 * group.options.election_ticks * group.options.tick_ms / 1000)
            assert follower.get_status().term == term

            await async_until(lambda: follower.get_status().term > term)
        finally:
            disk.released.set()
            await asyncio.gather(write, return_exceptions=True)


async def test_link_leaves_an_address_at_which_another_node_answers() -> None:
    received_by: asyncio.Queue[int] = asyncio.Queue()
    addresses = {node_id: free_address(node_id) for node_id in (2, 3)}
    servers = [PeerServer(node_id, to_internal_address(address)) for node_id, address in addresses.items()]

    async def record_call(node_id: int, _call: IncomingCall) -> None:
        received_by.put_nowait(node_id)
        await asyncio.Event().wait()

    for node_id, server in zip(addresses, servers, strict=True):
        await server.start()
        server.set_handlers({PeerHello.METHOD_SEND_MESSAGES: partial(record_call, node_id)})
    link = create_link(addresses[3])
    link.alternative_address = addresses[2]
    link.start()
    assert await received_by.get() == 2
    await link.stop()
    for server in servers:
        await server.stop()


WEEK_MS = 7 * 24 * 3_600_000
NOW_MS = 1_800_000_000_000
THREE = (1, 2, 3)


class FakeMonotonicClock:
    def __init__(self) -> None:
        self.s = 5.0

    def __call__(self) -> float:
        return self.s


@pytest.fixture
def steady() -> FakeMonotonicClock:
    return FakeMonotonicClock()


@pytest.fixture
def clocks(steady: FakeMonotonicClock) -> PeerClocks:
    return PeerClocks(steady)


@pytest.mark.parametrize("own_ms", [NOW_MS + WEEK_MS, NOW_MS - WEEK_MS, NOW_MS])
def test_own_wrong_clock_does_not_affect_quorum_time(clocks: PeerClocks, own_ms: int) -> None:
    clocks.record_peer_time(2, NOW_MS)
    clocks.record_peer_time(3, NOW_MS)
    assert clocks.get_quorum_time_ms(THREE, 1, own_ms) == NOW_MS


def test_wrong_peer_clock_does_not_affect_quorum_time(clocks: PeerClocks) -> None:
    clocks.record_peer_time(2, NOW_MS)
    clocks.record_peer_time(3, NOW_MS + 1000 * WEEK_MS)
    assert clocks.get_quorum_time_ms(THREE, 1, NOW_MS) == NOW_MS


def test_quorum_time_of_two_voters_is_the_earlier(clocks: PeerClocks) -> None:
    clocks.record_peer_time(2, NOW_MS)
    assert clocks.get_quorum_time_ms((1, 2), 1, NOW_MS + WEEK_MS) == NOW_MS
    assert clocks.get_quorum_time_ms((1, 2), 1, NOW_MS - WEEK_MS) == NOW_MS - WEEK_MS
    # The same applies if one of three voters is unreachable.
    assert clocks.get_quorum_time_ms(THREE, 1, NOW_MS + WEEK_MS) == NOW_MS


def test_single_voter_uses_own_clock(clocks: PeerClocks) -> None:
    assert clocks.get_quorum_time_ms([1], 1, NOW_MS) == NOW_MS


def test_quorum_time_is_unknown_without_majority(clocks: PeerClocks) -> None:
    assert clocks.get_quorum_time_ms(THREE, 1, NOW_MS) == 0
    # A message without a time is ignored, and so are non-voters.
    clocks.record_peer_time(2, 0)
    clocks.record_peer_time(4, NOW_MS)
    assert clocks.get_quorum_time_ms(THREE, 1, NOW_MS) == 0


def test_peer_clocks_advance_between_messages(clocks: PeerClocks, steady: FakeMonotonicClock) -> None:
    clocks.record_peer_time(2, NOW_MS)
    steady.s += 2.5
    assert clocks.get_quorum_time_ms((1, 2), 1, NOW_MS + WEEK_MS) == NOW_MS + 2_500
    # The peer's clock jumped backwards, or its message was delayed.
    clocks.record_peer_time(2, NOW_MS - 10)
    assert clocks.get_quorum_time_ms((1, 2), 1, NOW_MS + WEEK_MS) == NOW_MS - 10


def test_quorum_time_catches_up_after_long_downtime(clocks: PeerClocks) -> None:
    clocks.record_peer_time(2, NOW_MS + WEEK_MS)
    clocks.record_peer_time(3, NOW_MS + WEEK_MS)
    assert clocks.get_quorum_time_ms(THREE, 1, NOW_MS + WEEK_MS) == NOW_MS + WEEK_MS


class SkewedClockGroup(RaftGroup):
    """The clock of node 1 is a week ahead. It does not matter which node leads."""

    async def start(self, node_id: int) -> RaftMember:
        mine = replace(self.options, clock=lambda: (NOW_MS + (WEEK_MS if node_id == 1 else 0)) / 1000)
        node = RaftMember(node_id, self.members, self.root, mine)
        await node.start()
        self.nodes[node_id] = node
        return node


async def test_any_leader_knows_quorum_time(tmp_path: Path) -> None:
    async with SkewedClockGroup(tmp_path) as group:
        for leader_id in THREE:
            leader = await group.leader()
            if leader.id != leader_id:
                await leader.consensus.transfer_leadership(leader_id, timeout_s=10)
                leader = await group.leader()
            # The fake wall clocks are frozen, but the estimates of the peers' clocks advance in real time.
            assert 0 <= leader.consensus.peers.get_quorum_time_ms() - NOW_MS < 60_000
