"""Admits the calls of clients: a call must mean this cluster, and a read needs a node that serves now."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import Message

from quiesce import reasons
from quiesce.client.connections import CLUSTER_ID_KEY
from quiesce.errors import DamagedStore, DiskFailed, NoLeader, OutOfService, QuiesceError, WrongCluster
from quiesce_core.server.calls import Context
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot
from quiesce_node.serving.gate import GateState, ServingGate
from quiesce_node.state.commands import encode_rejecting_unknown_fields

NODE = "quiesce.v1.Node"
RECORDS = "quiesce.v1.Records"
# Their health says whether the node serves clients.
CLIENT_SERVICES = (RECORDS, "quiesce.v1.Databases")
# The maximum number of seconds for a call without a deadline, or with a longer one.
MAX_WAIT_S = 10.0
_RETRY_MS = 100
# A scan or a view is long after this many seconds. Backups prefer a node without long ones.
_LONG_READ_S = 0.2


def get_remaining_timeout_s(context: Context) -> float:
    """Return the seconds that a call may still wait for the cluster."""
    remaining = context.time_remaining()
    return MAX_WAIT_S if remaining is None else max(0.0, min(remaining, MAX_WAIT_S))


class ClientCalls:
    """Admits the calls of clients. The intake of the server limits their number.

    Args:
        node_id: this node.
        cluster_id: the value that a caller's `quiesce-cluster-id` must have, if it is sent.
        other_addresses: returns the addresses of the other members, for the errors of refused reads.
        gate: the serving gate. It applies to reads but not to changes, because a drained leader must still write.
        has_leader: returns whether this node knows a leader.
        on_damage: called with disk damage that a read has found. The node must stop serving then.
        admission: gets the pools of the services.
        max_scans: maximum number of running scans and open views.
    """

    def __init__(
        self,
        *,
        node_id: int,
        cluster_id: str,
        other_addresses: Callable[[], str],
        gate: ServingGate,
        has_leader: Callable[[], bool],
        on_damage: Callable[[QuiesceError], None],
        admission: AdmissionController,
        max_scans: int,
    ) -> None:
        self.gate = gate
        # When each running scan or view began, in seconds of the monotonic clock.
        self.scans: dict[ReadCall, float] = {}
        self.admission = admission
        self.views = self.create_pool("views", max_scans)
        # The running reads, by the timeout that can end them.
        self.reads: set[asyncio.Timeout] = set()
        self._node_id = node_id
        self.cluster_id = cluster_id
        self._other_addresses = other_addresses
        self._has_leader = has_leader
        self._on_damage = on_damage

    def count_long_reads(self) -> int:
        """Return the number of scans and views that have been open for more than a moment."""
        now_s = time.monotonic()
        return sum(now_s - started_s >= _LONG_READ_S for started_s in self.scans.values())

    def check_cluster_id(self, context: Context) -> None:
        """Check that the caller means this cluster.

        Raises:
            WrongCluster: the caller names another cluster.
        """
        for key, value in context.invocation_metadata() or ():
            if key == CLUSTER_ID_KEY and value != self.cluster_id:
                raise WrongCluster(actual=self.cluster_id, expected=value)

    def admit_change(self, context: Context, request: Message) -> float:
        """Admit a call that proposes a command. Return the number of seconds that it may wait.

        Raises:
            WrongCluster: the call is for another cluster.
            InvalidRequest: the request has a field that this node does not know.
        """
        self.check_cluster_id(context)
        encode_rejecting_unknown_fields(request)
        return get_remaining_timeout_s(context)

    def admit_read(self, context: Context) -> ReadCall:
        """Return the context manager for a read of records or schema."""
        return ReadCall(self, context, scan=False)

    def admit_scan(self, context: Context) -> ReadCall:
        """Return the context manager for a read that streams."""
        return ReadCall(self, context, scan=True)

    def admit_read_in_view(self, context: Context) -> ReadCall:
        """Return the context manager for a read from an open view.

        It also begins while this node is being drained, because the call that holds the view may still finish.
        """
        return ReadCall(self, context, scan=False, gated=False)

    def cancel_reads(self) -> None:
        """End all running reads with OutOfService."""
        now = asyncio.get_running_loop().time()
        for scope in list(self.reads):
            if not scope.expired():
                scope.reschedule(now)

    def report_damage(self, error: QuiesceError) -> QuiesceError:
        """Record disk damage found by a read, and return the error that sends the client to another node."""
        self._on_damage(error)
        detail = f"disk error: {error.fields.get('path')}: {error.fields.get('detail', error.name)}"
        return OutOfService(node_id=self._node_id, detail=detail, others=self._other_addresses())

    def create_pool(self, name: str, capacity: int) -> Pool:
        """Return a new pool of this node, which refuses with NodeOverloaded."""
        return self.admission.create_pool(
            name,
            capacity,
            lambda _, detail: reasons.node_overloaded(node_id=self._node_id, detail=detail, retry_ms=_RETRY_MS),
        )

    def build_not_serving_error(self, reason: str = "") -> QuiesceError:
        """Return the error that sends a read to another node. The default reason is that of the gate."""
        if self.gate.state is GateState.CATCHING_UP and not self._has_leader():
            return NoLeader()
        reason = reason or self.gate.reason
        if self.gate.state is GateState.CATCHING_UP:
            reason = f"it is catching up: {reason}"
        return OutOfService(node_id=self._node_id, detail=reason, others=self._other_addresses())


class ReadCall:
    """Context manager for a read. Its value is the number of seconds that the read may wait.

    The read ends with OutOfService if the gate cuts it off, or if it finds damage on this node's disk. The caller then
    reads from another node, and after damage this node repairs itself. A scan ends with NodeOverloaded if its slot is
    evicted.
    """

    __slots__ = ("_calls", "_cancel_reason", "_context", "_gated", "_scan", "_scope", "_slot")

    def __init__(self, calls: ClientCalls, context: Context, *, scan: bool, gated: bool = True) -> None:
        self._calls = calls
        self._context = context
        self._scan = scan
        self._gated = gated
        self._scope = asyncio.timeout(None)
        self._cancel_reason = ""
        self._slot: Slot | None = None

    @property
    def peer(self) -> str:
        """The address of the client."""
        return unquote(self._context.peer()).partition(":")[2]

    def cancel(self, reason: str = "") -> None:
        """End this running read with OutOfService."""
        self._cancel_reason = reason
        if not self._scope.expired():
            self._scope.reschedule(asyncio.get_running_loop().time())

    async def __aenter__(self) -> float:
        calls = self._calls
        calls.check_cluster_id(self._context)
        if self._gated and not calls.gate.try_begin_read():
            raise calls.build_not_serving_error()
        if self._scan:
            try:
                self._slot = calls.views.acquire(PRINCIPAL.get(), evict=self.cancel)
            except QuiesceError:
                calls.gate.end_read()
                raise
            calls.scans[self] = time.monotonic()
        calls.reads.add(self._scope)
        await self._scope.__aenter__()
        return get_remaining_timeout_s(self._context)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        calls = self._calls
        try:
            await self._scope.__aexit__(kind, error, trace)
        except TimeoutError:
            if self._slot is not None and not self._slot.amount:
                raise calls.views.build_error(self._slot.principal) from None
            raise calls.build_not_serving_error(self._cancel_reason) from None
        else:
            if isinstance(error, DamagedStore | DiskFailed):
                raise calls.report_damage(error) from error
        finally:
            if self._slot is not None:
                self._slot.release()
                del calls.scans[self]
            calls.reads.discard(self._scope)
            if self._gated:
                calls.gate.end_read()


async def start_rejecting_server(server: RpcServer, build_error: Callable[[], QuiesceError]) -> None:
    """Start the server of a node that cannot serve clients. Calls to services that it does not have get an error.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    server.grpc.add_generic_rpc_handlers((RejectingRpcHandler(build_error),))
    if server.authorizer is not None:
        server.authorizer.build_not_ready_error = build_error
    for service in CLIENT_SERVICES:
        await server.set_serving(service, False)
    await server.set_serving("", True)
    await server.start([NODE])


class RejectingRpcHandler(grpc.GenericRpcHandler):
    """Answers all calls to the other services of a node with one error. Add the services that the node has first."""

    def __init__(self, build_error: Callable[[], QuiesceError]) -> None:
        self._build_error = build_error

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the refusal for calls to the services of Quiesce, and None for health and reflection."""
        refused = handler_call_details.method.startswith("/quiesce.")
        # In gRPC's wire format a single message is a stream of one, so this handler fits every method.
        return grpc.stream_stream_rpc_method_handler(self._reject_call) if refused else None

    async def _reject_call(self, _messages: Any, _context: Context) -> None:
        raise self._build_error()
