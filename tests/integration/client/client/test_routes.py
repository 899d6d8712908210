"""Which addresses a client uses when those that the servers advertise are not the ones that it can reach."""

import asyncio
import contextlib
import socket
from collections.abc import Iterator
from typing import Any

import pytest

from dev.harness.tunnels import Tunnel
from dev.harness.waiting import async_until
from quiesce import AsyncClient, AsyncCoordinator, create
from quiesce.errors import (
    AwaitingRestore,
    CoordinatorNotLeader,
    NodeOverloaded,
    NoRouteToNode,
    OutOfService,
    Unavailable,
)
from quiesce.v1 import node_pb2, policies_pb2, policies_pb2_grpc
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.server import RpcServer
from tests.support.client.scripted_servers import ScriptedServers, discover_routes, refuse

WRITE = [create({}, class_name="P")]


@pytest.fixture
def balancer(cluster: ScriptedServers) -> Iterator[Tunnel]:
    """Its first connection goes to the leader, which is node 1."""
    with contextlib.closing(Tunnel(socket.create_server(("127.0.0.1", 0)), cluster.addresses)) as tunnel:
        yield tunnel


def advertise(cluster: ScriptedServers, address: str) -> None:
    """Make each node advertise `address`, in which `{}` stands for its id."""
    for node in cluster.nodes:
        node.advertised_address = address.format(node.node_id)


@pytest.mark.parametrize(
    "address", ["127.0.0.1:{}", "node-{}.example:7101"], ids=["refused", "remote, and therefore needs TLS"]
)
async def test_given_address_is_kept(cluster: ScriptedServers, balancer: Tunnel, address: str) -> None:
    advertise(cluster, address)
    async with AsyncClient(balancer.address, timeout=60) as client:
        for _ in range(5):
            await client.database("d").write(WRITE)
            await client.database("d").get([])
    assert len(cluster.applied) == 5


async def test_one_empty_node_behind_a_load_balancer_is_not_taken_for_an_empty_cluster(
    cluster: ScriptedServers, balancer: Tunnel
) -> None:
    advertise(cluster, "127.0.0.1:{}")
    async with AsyncClient(balancer.address, timeout=60) as client:
        await client.database("d").get([])
        # Whichever node gets the next call is the empty one.
        refusals = [refuse(AwaitingRestore(node_id=1))]
        for node in cluster.nodes:
            node.before["Get"] = refusals
        await client.database("d").get([])
    assert not refusals


async def test_other_cluster_at_the_advertised_addresses_is_only_probed(
    cluster: ScriptedServers, balancer: Tunnel
) -> None:
    stranger = ScriptedServers()
    stranger.cluster_id = "another"
    await stranger.start()
    try:
        for node, address in zip(cluster.nodes, stranger.addresses, strict=True):
            node.advertised_address = address
        async with AsyncClient(balancer.address, timeout=60) as client:
            for _ in range(5):
                await client.database("d").write(WRITE)
                await client.database("d").get([])
    finally:
        await stranger.stop()
    assert {call for node in stranger.nodes for call in node.calls} <= {"GetStatus", "ListMembers"}


async def test_client_uses_direct_routes_while_they_work(cluster: ScriptedServers, balancer: Tunnel) -> None:
    with contextlib.ExitStack() as stack:
        for node in cluster.nodes:
            route = Tunnel(socket.create_server(("127.0.0.1", 0)), [node.address])
            stack.callback(route.close)
            node.advertised_address = route.address
        async with AsyncClient(balancer.address, timeout=60) as client:
            await discover_routes(cluster, client)
            # The laptop leaves the office.
            stack.close()
            await client.database("d").get([])
            await client.database("d").write(WRITE)
    assert len(cluster.applied) == 1


async def test_query_keeps_its_connection_when_the_client_moves_to_another_node(
    cluster: ScriptedServers, balancer: Tunnel
) -> None:
    advertise(cluster, "127.0.0.1:{}")
    first, second, _ = cluster.nodes
    has_moved = asyncio.Event()

    async def ask_for_retry_after_the_move() -> None:
        await has_moved.wait()
        raise NodeOverloaded(node_id=1, detail="busy", retry_ms=1)

    async def query() -> list[Any]:
        return [row async for row in client.database("d").query("SELECT FROM #6:1")]

    async with AsyncClient(balancer.address, timeout=60) as client:
        first.before["Get"] = [ask_for_retry_after_the_move]
        querying = asyncio.create_task(query())
        await async_until(lambda: "Get" in first.calls)

        first.serving = node_pb2.SERVING_STATE_DRAINED
        first.before["Scan"] = [refuse(OutOfService(node_id=1, detail="a test", others=""))] * 1_000
        assert [record async for record in client.database("d").scan()]
        assert "Scan" in second.calls

        has_moved.set()
        assert len(await querying) == 1
    assert [node.calls.count("Get") for node in cluster.nodes] == [2, 0, 0]


async def test_status_of_another_node_is_not_accepted(cluster: ScriptedServers, balancer: Tunnel) -> None:
    """Like a node that is waiting for a restore, a scripted node relays nothing."""
    advertise(cluster, "127.0.0.1:{}")
    async with AsyncClient(balancer.address, timeout=60) as client:
        assert (await client.admin.status(1)).node_id == 1
        with pytest.raises(NoRouteToNode, match=r"node 2 at 127\.0\.0\.1:2"):
            await client.admin.status(2)


async def test_daemon_calls_a_restarted_node_without_waiting_for_the_backoff(cluster: ScriptedServers) -> None:
    """A backup that learns through a relay that a node has returned calls that node at once."""
    node = cluster.nodes[2]
    async with DaemonClient(cluster.addresses, timeout=60) as client:
        for _ in range(5):
            await node.stop()
            with pytest.raises(Unavailable):
                await client.admin.check_repository(node.node_id, "/backups", timeout_s=60)
            await node.start()
            await client.admin.check_repository(node.node_id, "/backups", timeout_s=60)


async def test_coordinator_client_does_not_follow_a_leader_address_that_it_was_not_given() -> None:
    class Policies(policies_pb2_grpc.PoliciesServicer):
        def __init__(self, refusals: list[CoordinatorNotLeader]) -> None:
            self.refusals = refusals
            self.deletions = 0

        async def Delete(self, request: Any, context: Any) -> policies_pb2.DeletePolicyResponse:  # noqa: N802
            if self.refusals:
                raise self.refusals.pop()
            self.deletions += 1
            return policies_pb2.DeletePolicyResponse()

    async def serve(policies: Policies) -> str:
        server = RpcServer("127.0.0.1:0")
        policies_pb2_grpc.add_PoliciesServicer_to_server(policies, server.grpc)
        stack.push_async_callback(server.stop, 0)
        return f"127.0.0.1:{await server.start([])}"

    async with contextlib.AsyncExitStack() as stack:
        stranger = Policies([])
        own = Policies([CoordinatorNotLeader(address="c:1", leader_address=await serve(stranger))])
        async with AsyncCoordinator(await serve(own), timeout=60) as coordinator:
            await coordinator.policies.delete("nightly")
    assert (own.deletions, stranger.deletions) == (1, 0)
