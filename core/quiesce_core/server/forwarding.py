"""The rules by which nodes and coordinators forward a call to their leader.

Each call first runs on the daemon that received it. A handler that needs the leader raises an error that says so, and
only then is the call forwarded. There is therefore no list of forwarded methods.

* **One hop.** A forwarded call is never forwarded again, so two daemons with outdated views cannot form a loop.
* **The caller's own token.** Both daemons authorize the call. The daemon's token is never sent with it.
* **The caller's deadline.** The leader gets the time that is left.
* **A call waits for a new leader.** It is sent again only if that is safe.

Each kind of daemon has its own `api/forwarding.py`, because each has its own way to learn who leads.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from quiesce.client.connections import ConnectionPool
from quiesce.client.watchdog import HEALTH_CHECK
from quiesce.errors import DeadlineExceeded, ServerOverloaded, Unavailable
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import AUTHORIZATION, Credentials, Metadata, uses_tls
from quiesce.rpc.method import ResponseT, RpcCall, RpcMethod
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
    """The connections over which a daemon forwards calls. Of its `credentials`, they use only the authority."""

    def __init__(self, credentials: Credentials, *, cluster_id: str = "") -> None:
        super().__init__(credentials | {"token": ""}, cluster_id=cluster_id)

    async def probe_leader(self, address: str, timeout_s: float) -> Unavailable | None:
        """Send a health check, and return None if the leader answers. The returned error is marked as `never_sent`.

        The connection to a suspended leader, or to one whose machine has lost power, looks healthy for up to 10 s. A
        call sent during that time would have an unknown outcome, whereas a call that was never sent can wait for the
        next leader. So probe before forwarding a call that cannot be repeated.
        """
        try:
            await self.send_unary(
                self.get_connection(address),
                HEALTH_CHECK.select_method,
                HEALTH_CHECK.request,
                "health check",
                timeout_s,
            )
        except ServerOverloaded:
            # The leader is alive. The limits for anonymous health checks do not apply to the real call.
            return None
        except (Unavailable, DeadlineExceeded) as failure:
            detail = failure.fields.get("detail") or "it did not answer a health check"
            error = Unavailable(addresses=address, seconds=f"{timeout_s:g}", detail=detail)
            error.never_sent = True
            return error
        return None


def build_forwarded_call(call: RpcCall[ResponseT], context: Context, credentials: Credentials) -> RpcCall[ResponseT]:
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
