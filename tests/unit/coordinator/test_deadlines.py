"""A handler's waits follow its caller's deadline, and keepalives bridge the slow steps of a stream."""

# ruff: noqa: N802

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from quiesce.client import AsyncCoordinator
from quiesce.client.connections import ConnectionPool
from quiesce.errors import NoAnswer, UnknownPolicy
from quiesce.limits import DEFAULT_WAIT_S
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.v1.retention_pb2 import CollectGarbageResponse, PlanRetentionResponse
from quiesce.v1.retention_pb2_grpc import RetentionServicer, add_RetentionServicer_to_server
from quiesce_core.server.calls import detach_from_call, get_caller_timeout_s, is_read_only_call
from quiesce_core.server.daemon_client import DaemonClient
from tests.support.cluster.network import MemoryServer

PLAIN = Credentials(ca="", token="", insecure=True, verify_host=False)
HOUR_S = 3_600


def serve(step: Callable[[], Awaitable[object]], removed: int = 7) -> str:
    """Start a server whose unary read and whose streaming change both await `step`. Return its address."""

    class Retention(RetentionServicer):
        async def Plan(self, request: Any, context: Any) -> PlanRetentionResponse:
            await step()
            return PlanRetentionResponse()

        async def Collect(self, request: Any, context: Any) -> AsyncIterator[CollectGarbageResponse]:
            await step()
            yield CollectGarbageResponse(removed=removed)

        Apply: Any = Collect

    server = MemoryServer()
    add_RetentionServicer_to_server(Retention(), server.grpc)
    return server.address


@pytest.mark.parametrize("timeout_s", [1, 30, HOUR_S])
async def test_handler_waits_almost_as_long_as_its_caller_and_reports_the_cause(timeout_s: float) -> None:
    async def wait_in_vain() -> None:
        assert get_caller_timeout_s() >= 0.9 * timeout_s
        await asyncio.sleep(get_caller_timeout_s())
        raise UnknownPolicy(policy="nightly")

    async with ConnectionPool(PLAIN) as connections:
        with pytest.raises(UnknownPolicy):
            await connections.call(serve(wait_in_vain), rpc.Retention.Plan(), timeout_s)


async def test_background_tasks_do_not_keep_the_callers_deadline() -> None:
    tasks = []

    async def observe(*, is_detached: bool) -> tuple[float, bool]:
        if is_detached:
            detach_from_call()
        else:
            await asyncio.sleep(2)
        return get_caller_timeout_s(), is_read_only_call()

    async def start_tasks() -> None:
        tasks.extend(asyncio.create_task(observe(is_detached=is_detached)) for is_detached in (True, False))
        await asyncio.sleep(1)
        assert is_read_only_call()

    async with ConnectionPool(PLAIN) as connections:
        await connections.call(serve(start_tasks), rpc.Retention.Plan(), 5)
    assert await asyncio.gather(*tasks) == [(DEFAULT_WAIT_S, False)] * 2


@pytest.mark.parametrize("dry_run", [True, False])
async def test_only_the_dry_run_of_a_change_is_read_only(dry_run: bool) -> None:
    async def check() -> None:
        assert is_read_only_call() == dry_run

    async with AsyncCoordinator(serve(check), insecure=True) as coordinator:
        await coordinator.retention.collect(dry_run=dry_run)


@pytest.mark.parametrize("removed", [0, 7])
async def test_stream_outlasts_its_timeout_even_if_its_result_is_empty(removed: int) -> None:
    async with AsyncCoordinator(serve(lambda: asyncio.sleep(200), removed), insecure=True, timeout=1) as coordinator:
        assert (await coordinator.retention.collect()).removed == removed


async def test_caller_that_does_not_ask_for_keepalives_gets_none() -> None:
    async with ConnectionPool(PLAIN) as connections:
        responses = connections.stream(serve(lambda: asyncio.sleep(200)), rpc.Retention.Collect(), HOUR_S)
        assert [response.removed async for response in responses] == [7]


async def test_read_passes_its_deadline_on_to_the_nodes() -> None:
    """The caller learns that the cluster is down, instead of only that its call took too long."""
    node = MemoryServer()
    node.close()
    async with DaemonClient(node.address, PLAIN) as client, ConnectionPool(PLAIN) as connections:
        with pytest.raises(NoAnswer, match=node.address):
            await connections.call(serve(client.raw.list_databases), rpc.Retention.Plan(), 3)
