"""A call ends at its deadline, and leaves a server only if that server fails a probe.

The methods are taken from the protocol, so a new method is tested without a change here.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from random import Random
from typing import Any

import grpc
import pytest

from dev.harness.cluster import free_ports
from quiesce.client import AsyncClient, AsyncCoordinator, discovery, routing
from quiesce.client.calls import CallDispatcher
from quiesce.client.connections import ROUTING_KEY, ConnectionPool
from quiesce.client.coordinator.calls import CoordinatorDispatcher
from quiesce.errors import NoAnswer, OutcomeUnknown, Unavailable
from quiesce.internal import methods_pb2 as internal_rpc
from quiesce.records import RID, create
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency, RpcCall, RpcMethod
from quiesce.v1.jobs_pb2 import Job, ListJobsResponse
from quiesce.v1.node_pb2 import SERVING_STATE_DRAINED, SERVING_STATE_SERVING, Member, MemberList, NodeStatus
from tests.support.client.scripted_servers import ScriptedServers, hang

PLAIN = Credentials(ca="", token="", insecure=True, verify_host=False)
TIMEOUT_S = 1.5
# A call that has not ended by then ignores its timeout. The margin is for a busy machine.
GIVE_UP_S = TIMEOUT_S + 8
UNARY_METHODS = [
    method
    for module in (rpc, internal_rpc)
    for service in vars(module).values()
    if isinstance(service, type)
    for method in vars(service).values()
    if isinstance(method, RpcMethod) and not method.is_stream
]
Send = Callable[[RpcCall[Any]], Awaitable[object]]


class HangingServer(grpc.GenericRpcHandler):
    """A server at which every method hangs, unless `answers` contains its response."""

    def __init__(self) -> None:
        self.address = ""
        self.answers: dict[str, bytes] = {}
        # The time that each hanging call had left when it arrived.
        self.remaining_s: dict[str, list[float]] = defaultdict(list)

    def service(self, details: Any) -> grpc.RpcMethodHandler[bytes, bytes]:
        async def answer_or_hang(_request: bytes, context: Any) -> bytes:
            if details.method not in self.answers:
                self.remaining_s[details.method].append(context.time_remaining())
                await asyncio.Event().wait()
            return self.answers[details.method]

        return grpc.unary_unary_rpc_method_handler(answer_or_hang)

    def answer_probes(self) -> None:
        status = NodeStatus(node_id=1, leader_id=1, serving=SERVING_STATE_SERVING)
        self.answers["/quiesce.v1.Node/GetStatus"] = status.SerializeToString()
        self.answers["/grpc.health.v1.Health/Check"] = b""


@pytest.fixture
async def servers() -> AsyncIterator[list[HangingServer]]:
    async with contextlib.AsyncExitStack() as stack:
        handlers = [HangingServer() for _ in range(3)]
        for handler in handlers:
            server = grpc.aio.server(handlers=[handler])
            handler.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            await server.start()
            stack.push_async_callback(server.stop, 0)
        yield handlers


@contextlib.asynccontextmanager
async def open_client(kind: str, addresses: list[str]) -> AsyncIterator[Send]:
    """Yield the function through which all methods of a node client or of a coordinator client send their calls."""
    if kind == "coordinator":
        coordinators = CoordinatorDispatcher(addresses, PLAIN, TIMEOUT_S)
        async with coordinators.connections:
            yield lambda call: anext(coordinators.send(call))
        return
    nodes = CallDispatcher(addresses, PLAIN, timeout_s=TIMEOUT_S, follow_primary=False)
    members = [Member(node_id=node_id, address=address) for node_id, address in enumerate(addresses, 1)]
    nodes.discovery.update_members(MemberList(cluster_id="c1", members=members, leader_id=1))
    async with nodes.connections:
        yield nodes.call_leader if kind == "leader" else nodes.call_any_node


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["coordinator", "leader", "any node"])
@pytest.mark.parametrize("answers_probes", [True, False], ids=["only calls hang", "probes hang too"])
async def test_every_unary_call_ends_at_its_deadline(
    servers: list[HangingServer], kind: str, answers_probes: bool
) -> None:
    methods = UNARY_METHODS
    assert len(methods) > 60
    if answers_probes:
        methods = [method for method in methods if method is not rpc.Node.GetStatus]
        for server in servers:
            server.answer_probes()

    async with open_client(kind, [server.address for server in servers]) as send, asyncio.timeout(GIVE_UP_S):
        errors = await asyncio.gather(*(send(method()) for method in methods), return_exceptions=True)

    for method, error in zip(methods, errors, strict=True):
        # A read has changed nothing, so its error must not tell the user to check the outcome.
        expected = NoAnswer if method.idempotency is Idempotency.READ_ONLY else OutcomeUnknown | NoAnswer
        assert isinstance(error, expected), (method.operation, error)
    for server in servers:
        for path, remaining_s in server.remaining_s.items():
            if path.rpartition("/")[2] not in ("Check", "GetStatus", "ListMembers", "WatchDrain"):
                # gRPC rounds the deadline up when it sends it.
                assert max(remaining_s) < 1.1 * TIMEOUT_S, path


async def test_call_to_a_server_that_never_accepts_is_known_not_to_be_applied() -> None:
    async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(-1)
        writer.close()

    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        async with AsyncCoordinator(f"127.0.0.1:{port}", timeout=0.5) as coordinator:
            with pytest.raises(NoAnswer, match="within 500 ms: timed out"):
                await coordinator.policies.delete("nightly")
        server.close_clients()


async def test_refused_connection_is_not_reported_as_a_timeout() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with AsyncCoordinator(address) as coordinator:
        with pytest.raises(Unavailable, match=rf"^Cannot connect to {address}: Connection refused\. Check") as caught:
            await coordinator.backups.list()
    assert caught.value.never_sent


async def test_coordinator_that_fails_its_probe_is_left(servers: list[HangingServer]) -> None:
    servers[2].answers["/quiesce.v1.Jobs/List"] = ListJobsResponse(jobs=[Job(id="job")]).SerializeToString()
    async with AsyncCoordinator([server.address for server in servers], timeout=4) as coordinator:
        with contextlib.suppress(NoAnswer):
            # On a busy machine, the first call may end before it has tried all three.
            await coordinator.backups.list()
        assert [job.id for job in await coordinator.backups.list()] == ["job"]


class HashingProxy(grpc.GenericRpcHandler):
    """The routing key of the first `List` call leads to a server that hangs, and so do the next few new keys."""

    def __init__(self, hanging_key_count: int) -> None:
        self._hanging_key_count = hanging_key_count
        self.hanging_keys: set[str] = set()
        # The key of each `List` call.
        self.list_keys: list[str] = []

    def service(self, details: Any) -> grpc.RpcMethodHandler[bytes, bytes]:
        key = dict(details.invocation_metadata)[ROUTING_KEY]
        method = details.method.rpartition("/")[2]
        if method == "List":
            self.list_keys.append(key)
        if self.list_keys and len(self.hanging_keys) < self._hanging_key_count:
            self.hanging_keys.add(key)
        answers = {
            "ListMembers": MemberList(cluster_id="c1", members=[Member(node_id=1, address="127.0.0.1:1")]),
            "GetStatus": NodeStatus(node_id=1, leader_id=1, serving=SERVING_STATE_SERVING),
        }

        async def answer_or_hang(_request: bytes, _context: Any) -> bytes:
            if key in self.hanging_keys or method == "WatchDrain":
                await asyncio.Event().wait()
            return answers[method].SerializeToString() if method in answers else b""

        return grpc.unary_unary_rpc_method_handler(answer_or_hang)


@contextlib.asynccontextmanager
async def serve_proxy(proxy: grpc.GenericRpcHandler) -> AsyncIterator[str]:
    server = grpc.aio.server(handlers=[proxy])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        yield address
    finally:
        await server.stop(0)


@pytest.mark.parametrize("kind", ["coordinator", "node"])
async def test_call_leaves_a_server_that_hangs_behind_a_proxy(kind: str) -> None:
    proxy = HashingProxy(hanging_key_count=1)
    async with (
        serve_proxy(proxy) as address,
        AsyncCoordinator(address, timeout=20) as coordinator,
        AsyncClient(address, timeout=20) as client,
    ):
        listing = coordinator.backups.list() if kind == "coordinator" else client.raw.list_databases()
        assert await listing == []
    assert proxy.hanging_keys


async def test_client_finds_a_working_key_and_keeps_it(monkeypatch: pytest.MonkeyPatch) -> None:
    # The result must not depend on the speed of the machine.
    monkeypatch.setattr(discovery, "HEAD_START_S", 60)
    monkeypatch.setattr(routing, "BLOCK_S", 3_600)
    proxy = HashingProxy(hanging_key_count=4)
    async with serve_proxy(proxy) as address, AsyncClient(address, timeout=30) as client:
        for _ in range(10):
            await client.raw.list_databases()
    first_key, *later_keys = proxy.list_keys
    assert first_key in proxy.hanging_keys
    assert len(later_keys) == 10
    assert len(set(later_keys)) == 1


class BreakingProxy(grpc.GenericRpcHandler):
    """Breaks the first calls, as a load balancer does whose chosen server is down."""

    def __init__(self, broken_call_count: float) -> None:
        self._calls_to_break = broken_call_count

    def service(self, _details: Any) -> grpc.RpcMethodHandler[bytes, bytes]:
        async def answer_or_break(_request: bytes, context: Any) -> bytes:
            self._calls_to_break -= 1
            if self._calls_to_break >= 0:
                await context.abort(grpc.StatusCode.UNAVAILABLE, "no healthy upstream")
            return b""

        return grpc.unary_unary_rpc_method_handler(answer_or_break)


async def test_broken_call_is_retried_at_the_only_coordinator_address() -> None:
    async with serve_proxy(BreakingProxy(1)) as address, AsyncCoordinator(address) as coordinator:
        assert await coordinator.backups.list() == []


async def test_proxy_without_a_coordinator_is_reported_before_the_deadline() -> None:
    async with serve_proxy(BreakingProxy(math.inf)) as address, AsyncCoordinator(address, timeout=3_600) as coordinator:
        with pytest.raises(NoAnswer, match="no healthy upstream"):
            await asyncio.wait_for(coordinator.backups.list(), 60)


def test_calls_are_spread_again_when_a_failure_has_expired() -> None:
    router = routing.Router(["proxy:1"], Random(0))
    router.handle_event(routing.MembersReported(((1, "node:1"),), leader_id=1), 0)
    router.handle_event(routing.NodeFailed("proxy:1"), 0)
    router.handle_event(routing.NodeResponded("proxy:1"), 1)
    assert not router.may_spread_calls("proxy:1", routing.BLOCK_S - 1)
    assert router.may_spread_calls("proxy:1", routing.BLOCK_S)


async def test_late_failure_does_not_replace_a_newer_routing_key() -> None:
    address = "127.0.0.1:1"
    async with ConnectionPool(PLAIN) as connections:
        failed_key = connections.get_connection(address).affinity.key
        connections.abandon_routing_key(address, failed_key)
        newer_key = connections.get_connection(address).affinity.key
        assert newer_key != failed_key

        # Only a connection of some age is replaced.
        connections.get_connection(address).opened_s = -math.inf
        await connections.reconnect(address)
        connections.abandon_routing_key(address, failed_key)
        assert connections.get_connection(address).affinity.key == newer_key


async def test_slow_coordinator_is_asked_only_once(servers: list[HangingServer]) -> None:
    for server in servers:
        server.answer_probes()
    async with AsyncCoordinator([server.address for server in servers], timeout=3) as coordinator:
        with pytest.raises(NoAnswer, match="within 3 s"):
            await coordinator.backups.list()
    assert [len(server.remaining_s["/quiesce.v1.Jobs/List"]) for server in servers] == [1, 0, 0]


async def test_slow_write_is_not_sent_again(cluster: ScriptedServers, client: AsyncClient) -> None:
    leader = cluster.nodes[0]
    leader.before["Write"] = [hang(3)]
    await client.database("d").write([create({}, class_name="P")])
    assert leader.calls.count("Write") == 1
    assert "GetStatus" in leader.calls


async def test_read_leaves_a_node_that_reports_that_it_cannot_serve(
    cluster: ScriptedServers, client: AsyncClient
) -> None:
    for node in cluster.nodes[:2]:
        node.before["Get"] = [hang(3_600)]
    cluster.nodes[0].read_delay_ms = 60_000
    cluster.nodes[1].serving = SERVING_STATE_DRAINED
    for _ in range(3):
        await client.database("d").get([])


async def test_requests_in_one_batch_end_at_their_own_deadlines(cluster: ScriptedServers) -> None:
    may_answer = asyncio.Event()
    async with asyncio.timeout(30), AsyncClient(cluster.addresses, timeout=60) as client:
        database = client.database("d")
        await database.get([])
        for node in cluster.nodes:
            node.before["Get"] = [may_answer.wait] * 10
        patient, *impatient = [
            asyncio.create_task(database.get_one(RID(9, 0), timeout=timeout_s)) for timeout_s in (60, 0.8, 0.4)
        ]
        for read in impatient:
            with pytest.raises(NoAnswer):
                await read
        assert not patient.done()
        may_answer.set()
        assert await patient
    assert sum(node.calls.count("Combine") for node in cluster.nodes) == 1


@pytest.mark.parametrize("timeout_s", [1e12, math.inf])
async def test_very_long_timeout_works(cluster: ScriptedServers, timeout_s: float) -> None:
    async with asyncio.timeout(60), AsyncClient(cluster.addresses, timeout=timeout_s) as client:
        await client.database("d").write([create({}, class_name="P")])
        await client.database("d").get([])
