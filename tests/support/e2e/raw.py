"""The services of one node by raw stubs, for tests of what a node itself says."""

import contextlib
import functools
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from typing import Any, Self, cast

import grpc

from dev.harness.cluster import Cluster, open_blocking_channel
from dev.harness.waiting import async_until
from quiesce.errors import QuiesceError
from quiesce.internal.v1 import checkpoints_pb2_grpc, node_restore_pb2_grpc
from quiesce.rpc import from_rpc_error, open_channel
from quiesce.rpc.credentials import Metadata, build_auth_metadata
from quiesce.v1 import databases_pb2_grpc, node_pb2, node_pb2_grpc, records_pb2_grpc
from quiesce_core.server.daemon_certificate import get_daemon_credentials

_KINDS = ("unary_unary", "unary_stream", "stream_unary", "stream_stream")


class _Identified:
    """A channel whose calls present the certificate of the tests, also those that no client library makes.

    gRPC has call credentials for this. They are not used, because closing their channel can freeze the process
    (https://github.com/grpc/grpc/pull/42247).
    """

    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._channel, name)
        return functools.partial(self._method, found) if name in _KINDS else found

    def _method(self, make: Callable[..., Any], *arguments: Any, **options: Any) -> Callable[..., Any]:
        method = make(*arguments, **options)

        def call(*request: Any, metadata: Metadata = (), **limits: Any) -> Any:
            return method(*request, metadata=metadata + build_auth_metadata(get_daemon_credentials()), **limits)

        return call


@contextlib.contextmanager
def blocking_channel(address: str, *, service_config: Mapping[str, Any] | None = None) -> Iterator[grpc.Channel]:
    """Open a channel for blocking calls that present the certificate of the tests."""
    options = [("grpc.service_config", json.dumps(service_config))] if service_config else []
    with open_blocking_channel(address, *options) as channel:
        yield cast("grpc.Channel", _Identified(channel))


class RawNode:
    """Stubs of the node at an address; an async context manager."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._channel = cast("grpc.aio.Channel", _Identified(open_channel(address, get_daemon_credentials())))
        self.node = node_pb2_grpc.NodeStub(self._channel)
        self.checkpoints = checkpoints_pb2_grpc.CheckpointsStub(self._channel)
        self.restore = node_restore_pb2_grpc.NodeRestoreStub(self._channel)
        self.records = records_pb2_grpc.RecordsStub(self._channel)
        self.databases = databases_pb2_grpc.DatabasesStub(self._channel)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc: object) -> None:
        await self._channel.close()

    def begins(self, method: str, **call: Any) -> Any:
        """Begin a call whose request does not come."""
        return self._channel.stream_unary(method)(**call)

    async def status(self) -> node_pb2.NodeStatus | None:
        """Return what it says of itself, or None where it does not answer."""
        try:
            return await self.node.GetStatus(node_pb2.GetStatusRequest(), timeout=10)
        except grpc.RpcError:
            return None

    async def is_in(self, *states: node_pb2.ServingState.ValueType, within_s: float = 20) -> node_pb2.NodeStatus:
        """Wait until it is in one of the states, and return what it says then."""

        async def reached() -> node_pb2.NodeStatus | None:
            status = await self.status()
            return status if status is not None and status.serving in states else None

        return await async_until(reached, within_s, f"{self.address} in one of the states {states}")

    async def leads(self, within_s: float = 20) -> node_pb2.NodeStatus:
        """Wait until it leads."""

        async def reached() -> node_pb2.NodeStatus | None:
            status = await self.status()
            return status if status is not None and status.role == node_pb2.NODE_ROLE_LEADER else None

        return await async_until(reached, within_s, f"{self.address} leads")


@contextlib.asynccontextmanager
async def raw_nodes(cluster: Cluster) -> AsyncIterator[dict[int, RawNode]]:
    """Start the nodes that do not run, and provide stubs of all of them."""
    for daemon in cluster.nodes.values():
        if not daemon.running:
            daemon.start()
    async with contextlib.AsyncExitStack() as stack:
        yield {node: await stack.enter_async_context(RawNode(a)) for node, a in cluster.members.items()}


async def leader_of(nodes: Mapping[int, RawNode], *, within_s: float = 60) -> int:
    """Return the id of the node that leads. Wait for an election if necessary."""

    async def found() -> int | None:
        for node_id, node in nodes.items():
            status = await node.status()
            if status is not None and status.role == node_pb2.NODE_ROLE_LEADER:
                return node_id
        return None

    return await async_until(found, within_s, "a leader")


async def wait_until_all_serve(nodes: Mapping[int, RawNode]) -> None:
    """Wait until all nodes serve, and name the same leader."""

    async def find_common_leader() -> int | None:
        leaders = {(await node.is_in(node_pb2.SERVING_STATE_SERVING, within_s=60)).leader_id for node in nodes.values()}
        return leaders.pop() if len(leaders) == 1 and 0 not in leaders else None

    await async_until(find_common_leader, 60, "all nodes name the same leader")


async def typed[T](call: Awaitable[T]) -> T:
    """Await a call; its failure is raised as the typed error that it carried."""
    try:
        return await call
    except grpc.RpcError as error:
        raise from_rpc_error(error, addresses="the node of this test", operation="the call") from error


async def collected(stream: Any) -> list[Any]:
    """Read a stream to its end; as `typed`."""
    try:
        return [message async for message in stream]
    except grpc.RpcError as error:
        raise from_rpc_error(error, addresses="the node of this test", operation="the stream") from error


async def read_to_end(scan: Any) -> None:
    """Read the rest of a stream, and drop it."""
    while await scan.read() is not grpc.aio.EOF:
        pass


async def refusal(call: Awaitable[Any]) -> QuiesceError:
    """Return the typed error that a call ends with; fail where it succeeds."""
    try:
        answer = await typed(call)
    except QuiesceError as error:
        return error
    raise AssertionError(f"it was not refused: {answer}")
