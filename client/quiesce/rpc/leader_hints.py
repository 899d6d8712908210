"""The metadata with which a client and a node that forwards its calls talk about the leader."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import grpc.aio

Response = TypeVar("Response")
# Receives the client address of the leader.
LeaderCallback = Callable[[str], None]

# In the trailing metadata of a forwarded call: the client address of the leader that it was sent to.
LEADER_KEY = "quiesce-leader"
# In a request: fail at once instead of waiting for an election, like etcd's `WithRequireLeader`. Our client sends it,
# because the node may be cut off, and the client can try the others.
REQUIRE_LEADER_KEY = "quiesce-require-leader"


async def receive_response(call: Awaitable[Response], on_leader: LeaderCallback | None) -> Response:
    """Return the response to a unary call, and report the leader if the call was forwarded."""
    response = await call
    await report_leader(call, on_leader)
    return response


async def report_leader(finished_call: object, on_leader: LeaderCallback | None) -> None:
    """Call `on_leader` if a gRPC call was forwarded. A request in a batch is no gRPC call, so its batch does this."""
    if on_leader is not None and isinstance(finished_call, grpc.aio.Call):
        for key, value in await finished_call.trailing_metadata() or ():
            if key == LEADER_KEY:
                on_leader(str(value))
