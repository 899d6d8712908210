"""What a follower does while its leader fails or changes. All calls use sockets, but the test decides who leads."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack
from typing import Any

import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from dev.harness.cluster import free_ports
from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.client.connections import ConnectionPool
from quiesce.limits import CONNECTION_CALLS, SERVER_OPTIONS
from quiesce.rpc import from_rpc_error
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.error_status import abort_call, to_grpc_status
from quiesce.v1 import records_pb2_grpc
from quiesce.v1.records_pb2 import WriteRequest, WriteResponse
from quiesce_core.server.calls import Context
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import PRINCIPAL, CallerClass, Principal
from quiesce_node.api.forwarding import NodeForwarder
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.gate import ServingGate

PLAIN_TEXT = Credentials(ca="", token="", insecure=True, verify_host=False)
IN_SESSION = WriteRequest(session_id=1, sequence=1)
# A call that hangs until this deadline fails its test with DeadlineExceeded.
PATIENT_S = 30


class Leader(health_pb2_grpc.HealthServicer):
    """Answers writes once `may_answer` is set, and health checks unless it `is_frozen`."""

    def __init__(self) -> None:
        self.address = ""
        self.is_frozen = False
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.errors: list[errors.QuiesceError] = []
        # The seconds that were left until the deadline of each write.
        self.received: list[float] = []

    def freeze(self) -> None:
        self.is_frozen = True
        self.may_answer.clear()

    async def Check(self, request: Any, context: Any) -> health_pb2.HealthCheckResponse:  # noqa: N802
        if self.is_frozen:
            await asyncio.Event().wait()
        return health_pb2.HealthCheckResponse()

    async def write(self, request: WriteRequest, context: Any) -> WriteResponse:
        self.received.append(context.time_remaining())
        if request.database != "urgent":
            await self.may_answer.wait()
        if self.errors:
            await abort_call(context, to_grpc_status(self.errors.pop(0)))
        return WriteResponse(index=7)


class Follower(records_pb2_grpc.RecordsServicer):
    """Takes the node at `leader_address` for the leader. Each database stands for a user."""

    def __init__(self) -> None:
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.leader_address = ""
        self.received = 0
        self.channels: list[grpc.aio.Channel] = []

    async def Write(self, request: WriteRequest, context: Context) -> WriteResponse:  # noqa: N802
        self.received += 1
        PRINCIPAL.set(Principal(CallerClass.USER, request.database))
        if not self.leader_address:
            raise errors.NoLeader
        raise errors.NotLeader(node_id=1, leader_address=self.leader_address)

    def start_write(self, request: WriteRequest, timeout_s: float = PATIENT_S, *, channel: int = 0) -> Awaitable[int]:
        """Send a write like grpcurl, without retries. The result is its log index."""

        async def write() -> int:
            stub: Any = records_pb2_grpc.RecordsStub(self.channels[channel])
            try:
                return int((await stub.Write(request, timeout=timeout_s)).index)
            except grpc.RpcError as error:
                raise from_rpc_error(error, addresses=self.address) from None

        return asyncio.create_task(write())


@pytest.fixture
async def leaders() -> AsyncIterator[list[Leader]]:
    leaders = [Leader(), Leader()]
    async with AsyncExitStack() as stack:
        for leader in leaders:
            server = grpc.aio.server(options=SERVER_OPTIONS)
            write = grpc.unary_unary_rpc_method_handler(
                leader.write, WriteRequest.FromString, WriteResponse.SerializeToString
            )
            server.add_generic_rpc_handlers(
                [grpc.method_handlers_generic_handler("quiesce.v1.Records", {"Write": write})]
            )
            health_pb2_grpc.add_HealthServicer_to_server(leader, server)
            leader.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            stack.push_async_callback(server.stop, 0)
        yield leaders


@pytest.fixture
async def follower(leaders: list[Leader]) -> AsyncIterator[Follower]:
    follower = Follower()
    follower.leader_address = leaders[0].address
    server = RpcServer(follower.address, credentials=lambda: None, make_authorizer=lambda: None)
    calls = ClientCalls(
        node_id=1,
        cluster_id="c1",
        other_addresses=str,
        gate=ServingGate(clock_ms=int, monotonic=float, grace_s=5.0),
        has_leader=lambda: True,
        on_damage=lambda _: None,
        admission=server.admission,
        max_scans=1,
    )
    forwarder = NodeForwarder(
        calls,
        PLAIN_TEXT,
        node_id=1,
        find_leader=lambda: follower.leader_address,
        get_addresses=dict,
        election_timeout_s=1.0,
    )
    intake = server.create_intake(server.intake.calls, wrap_handler=forwarder.wrap_handler)
    records_pb2_grpc.add_RecordsServicer_to_server(follower, intake.as_server)
    await server.start([])
    async with AsyncExitStack() as stack:
        stack.push_async_callback(forwarder.close)
        stack.push_async_callback(server.stop, 0)
        for _ in range(2):
            channel = grpc.aio.insecure_channel(follower.address, [("grpc.use_local_subchannel_pool", 1)])
            follower.channels.append(await stack.enter_async_context(channel))
        yield follower


async def start_write_and_change_leader(
    follower: Follower, leaders: list[Leader], request: WriteRequest, *, freezes: bool
) -> Awaitable[int]:
    """Elect the second leader while the first one has a write that it has not answered."""
    leaders[0].may_answer.clear()
    writing = follower.start_write(request)
    await async_until(lambda: leaders[0].received)
    leaders[0].is_frozen = freezes
    follower.leader_address = leaders[1].address
    return writing


async def test_leader_gets_the_deadline_of_the_caller(follower: Follower, leaders: list[Leader]) -> None:
    # At each hop, gRPC rounds a timeout up to three digits. Below 100 s, that adds less than the follower's margin.
    assert await follower.start_write(WriteRequest(), 99) == 7
    assert 70 < leaders[0].received[0] < 99


async def test_write_without_a_session_is_never_sent_twice(follower: Follower, leaders: list[Leader]) -> None:
    writing = await start_write_and_change_leader(follower, leaders, WriteRequest(), freezes=True)
    with pytest.raises(errors.OutcomeUnknown, match=leaders[0].address):
        await writing
    assert not leaders[1].received


async def test_write_in_a_session_continues_on_the_next_leader(follower: Follower, leaders: list[Leader]) -> None:
    assert await (await start_write_and_change_leader(follower, leaders, IN_SESSION, freezes=True)) == 7


async def test_refusal_after_a_lost_attempt_does_not_deny_the_write(follower: Follower, leaders: list[Leader]) -> None:
    leaders[1].errors = [errors.NodeOverloaded(node_id=2, detail="it is busy", retry_ms=100)]
    with pytest.raises(errors.OutcomeUnknown):
        await (await start_write_and_change_leader(follower, leaders, IN_SESSION, freezes=True))


async def test_former_leader_that_is_alive_may_still_answer(follower: Follower, leaders: list[Leader]) -> None:
    writing = await start_write_and_change_leader(follower, leaders, WriteRequest(), freezes=False)
    follower.leader_address = ""
    # This call waits for longer than the election timeout, and then learns that it was not applied.
    with pytest.raises(errors.NoLeader):
        await follower.start_write(WriteRequest(), 2)
    leaders[0].may_answer.set()
    assert await writing == 7


async def test_write_is_kept_from_a_frozen_leader(follower: Follower, leaders: list[Leader]) -> None:
    await follower.start_write(WriteRequest())
    leaders[0].freeze()
    writing = follower.start_write(WriteRequest())
    await async_until(lambda: follower.received == 2)
    follower.leader_address = leaders[1].address

    assert await writing == 7
    assert [len(leader.received) for leader in leaders] == [1, 1]


async def test_write_waits_for_an_election_and_follows_a_refusal(follower: Follower, leaders: list[Leader]) -> None:
    follower.leader_address = ""
    leaders[0].errors = [errors.NoLeader(), errors.NotLeader(node_id=2, leader_address=leaders[1].address)]
    writing = follower.start_write(WriteRequest())
    await async_until(lambda: follower.received)
    follower.leader_address = leaders[0].address

    assert await writing == 7
    assert len(leaders[0].received) == 3


async def test_our_client_is_told_at_once_to_try_another_node(follower: Follower) -> None:
    async with ConnectionPool(PLAIN_TEXT) as connections:
        for leader, error in (("", errors.NoLeader), (f"127.0.0.1:{free_ports(1)[0]}", errors.LeaderUnreachable)):
            follower.leader_address = leader
            # If the follower waited for the deadline, the test would time out.
            with pytest.raises(error):
                await asyncio.wait_for(connections.call(follower.address, rpc.Records.Write(), 3_600), PATIENT_S)


@pytest.mark.extended
async def test_one_user_cannot_fill_the_connection_to_the_leader(follower: Follower, leaders: list[Leader]) -> None:
    leaders[0].may_answer.clear()
    greedy = WriteRequest(database="greedy", session_id=1)
    writes = [follower.start_write(greedy) for _ in range(CONNECTION_CALLS)]
    await async_until(lambda: follower.received == CONNECTION_CALLS and len(leaders[0].received) > CONNECTION_CALLS / 2)

    assert await follower.start_write(WriteRequest(database="urgent"), channel=1) == 7
    leaders[0].may_answer.set()
    assert set(await asyncio.gather(*writes)) == {7}
