"""The rules by which nodes and coordinators forward a call to their leader.

Each call first runs on the daemon that received it. A handler that needs the leader raises an error that says so, and
only then is the call forwarded. There is therefore no list of forwarded methods.

* **One hop.** A forwarded call is never forwarded again, so two daemons with outdated views cannot form a loop.
* **The caller's own token.** Both daemons authorize the call. The daemon's token is never sent with it.
* **The caller's deadline.** The leader gets the time that is left.
* **A call waits for a new leader.** It is sent again only if that is safe.

Each kind of daemon has its own `api/forwarding.py`, because each has its own way to learn who leads.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

from google.protobuf.message import Message

from quiesce.client.connections import ConnectionPool
from quiesce.client.watchdog import HEALTH_CHECK, NO_ANSWER_TO_PROBE, Watchdog
from quiesce.durations import FAST_POLL_S
from quiesce.errors import Unavailable
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import AUTHORIZATION, Credentials, Metadata, uses_tls
from quiesce.rpc.method import RpcCall, RpcMethod
from quiesce.tasks import cancel_tasks
from quiesce_core.base.waiting import run_until_first_completes
from quiesce_core.server.access import CALLER
from quiesce_core.server.calls import Context, build_origin_metadata, get_header

# The metadata that marks a forwarded call. Any caller may set it, because it only turns forwarding off.
FORWARDED_KEY = "quiesce-forwarded"
_PUBLIC_PACKAGE = "/quiesce.v1."


def find_public_method(path: str) -> RpcMethod[..., Any, Any] | None:
    """Return the method `/package.Service/Method`, or None if it is not in the public protocol.

    Other methods are never forwarded. Health checks and reflection describe the process that receives them, and the
    internal protocol is used by daemons, which can reach the leader.
    """
    if not path.startswith(_PUBLIC_PACKAGE):
        return None
    service_name, method_name = path.removeprefix(_PUBLIC_PACKAGE).split("/")
    method: RpcMethod[..., Any, Any] = getattr(getattr(rpc, service_name), method_name)
    return method


def is_forwarded(context: Context) -> bool:
    """Return whether a call has already made its one hop."""
    return get_header(context, FORWARDED_KEY) is not None


class LeaderConnections(ConnectionPool):
    """The connections over which a daemon forwards calls. Of its `credentials`, they use only the authority.

    A leader that does not answer a probe within `probe_timeout_s` is considered dead. The methods take `is_replaced`,
    which returns whether another daemon has taken over from the leader at `address`.
    """

    def __init__(self, credentials: Credentials, probe_timeout_s: float, *, cluster_id: str = "") -> None:
        super().__init__(credentials | {"token": ""}, cluster_id=cluster_id)
        self._probe_timeout_s = probe_timeout_s
        self._watchdog = Watchdog(self, HEALTH_CHECK)

    async def check_leader_responds(self, address: str, timeout_s: float, is_replaced: Callable[[], bool]) -> None:
        """Raise Unavailable with `never_sent`, unless the leader answers a probe within the caller's `timeout_s`.

        The connection to a suspended leader, or to one whose machine has lost power, looks healthy for up to 10 s. A
        call sent during that time would have an unknown outcome, whereas a call that was never sent can wait for the
        next leader. So probe before forwarding a call that cannot be repeated.
        """
        probe = asyncio.create_task(self._watchdog.probe_server(address, min(timeout_s, self._probe_timeout_s)))
        try:
            while not (probe.done() or is_replaced()):
                await asyncio.wait([probe], timeout=FAST_POLL_S)
            cause = probe.result() if probe.done() else NO_ANSWER_TO_PROBE
        finally:
            probe.cancel()
        if cause and timeout_s < self._probe_timeout_s:
            cause += f". Your deadline allowed {max(0, round(timeout_s * 1000))} ms for the health check"
        if cause:
            raise build_unsent_error(address, cause)

    async def wait_for_response[Result](
        self, response: Awaitable[Result], address: str, is_replaced: Callable[[], bool], *, grace_s: float
    ) -> Result:
        """Return a forwarded call's response, or raise Unavailable if its receiver was replaced and does not respond.

        A suspended leader keeps its connections open, so the call could hang until its deadline. A former leader that
        is alive, however, may still report the outcome, as it does whenever it hands over its leadership. It gets
        `grace_s` for that, as long as it answers probes.
        """
        clock = asyncio.get_running_loop().time
        deadline_s = math.inf
        waiting = asyncio.ensure_future(response)
        try:
            await asyncio.wait([waiting], timeout=FAST_POLL_S)
            while not waiting.done():
                if is_replaced():
                    deadline_s = min(deadline_s, clock() + grace_s)
                    probe = self._watchdog.probe_server(address, self._probe_timeout_s)
                    is_dead = await run_until_first_completes(probe, asyncio.wait([waiting]))
                    if waiting.done():
                        break
                    if is_dead:
                        seconds = f"{self._probe_timeout_s:g}"
                        raise Unavailable(addresses=address, seconds=seconds, detail="it has stopped responding")
                    if clock() >= deadline_s:
                        raise Unavailable(addresses=address, seconds=f"{grace_s:g}", detail="it no longer leads")
                await asyncio.wait([waiting], timeout=FAST_POLL_S)
            return waiting.result()
        finally:
            await cancel_tasks(waiting)


def build_unsent_error(address: str, detail: str) -> Unavailable:
    """Return the error for a call that has not reached the leader at `address`, and can therefore be sent again."""
    error = Unavailable(addresses=address, seconds="0", detail=detail)
    error.never_sent = True
    return error


def build_forwarded_call[ResponseT: Message](
    call: RpcCall[ResponseT], context: Context, credentials: Credentials
) -> RpcCall[ResponseT]:
    """Return `call` with the metadata that tells the leader who made it. `credentials` are those of the connection."""
    # The leader limits a caller without a token by its address, so it must be able to trust that address.
    is_authenticated = CALLER.get() is not None
    metadata: Metadata = ((FORWARDED_KEY, "1"), *build_origin_metadata(context, with_proof=not is_authenticated))
    token = get_header(context, AUTHORIZATION)
    # A token is never sent in plain text. Without TLS, the leader would not check it anyway. The header of a login has
    # not been checked, and may contain characters that gRPC refuses to send.
    if token is not None and is_authenticated and uses_tls(credentials):
        metadata += ((AUTHORIZATION, token),)
    return replace(call, metadata=metadata)
