"""The metadata with which a client and a node that forwards its calls talk about the leader."""

from collections.abc import Awaitable, Callable
from typing import Any

import grpc.aio

from quiesce.clocks import GrpcTimeout
from quiesce.rpc.credentials import Metadata

# Receives the client address of the leader.
LeaderCallback = Callable[[str], None]

# In the trailing metadata of a forwarded call: the client address of the leader that it was sent to.
LEADER_KEY = "quiesce-leader"
# In a request: fail at once instead of waiting for an election, like etcd's `WithRequireLeader`. Our client sends it,
# because the node may be cut off, and the client can try the others.
REQUIRE_LEADER_KEY = "quiesce-require-leader"


def send_request(
    method: Callable[..., Any], request: object, timeout_s: float, metadata: Metadata, on_leader: LeaderCallback | None
) -> Awaitable[Any]:
    """Start a unary gRPC call. If `on_leader` is given, it learns the leader from a call that was forwarded."""
    call: Awaitable[Any] = method(request, timeout=GrpcTimeout(timeout_s), metadata=metadata)
    return call if on_leader is None else _receive_response(call, on_leader)


async def _receive_response(call: Any, on_leader: LeaderCallback) -> Any:
    response = await call
    await report_leader(call, on_leader)
    return response


async def report_leader(finished_call: grpc.aio.Call, on_leader: LeaderCallback) -> None:
    """Call `on_leader` if a gRPC call was forwarded."""
    for key, value in await finished_call.trailing_metadata() or ():
        if key == LEADER_KEY:
            on_leader(str(value))
