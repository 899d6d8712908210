"""Admission checks that the gRPC handlers run for client calls.

Every call must be addressed to this cluster, and a read must also pass the serving gate (gate.py). Running reads are
tracked, so that a drain can wait for them or cancel them.
"""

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

from quiesce.client.connections import CLUSTER_ID_KEY
from quiesce.durations import RETRY_SOON_MS
from quiesce.errors import DamagedStore, DiskFailed, NodeOverloaded, NoLeader, OutOfService, QuiesceError, WrongCluster
from quiesce_core.server.calls import Context, get_remaining_timeout_s
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot
from quiesce_node.serving.gate import BACKUP_REPLICA_REASON, GateState, ServingGate
from quiesce_node.state.commands import encode_rejecting_unknown_fields

NODE = "quiesce.v1.Node"
RECORDS = "quiesce.v1.Records"
# The gRPC health status of these services shows whether the node is serving clients.
CLIENT_SERVICES = (RECORDS, "quiesce.v1.Databases")
# A scan or view is considered long-running after this time. Backups prefer to drain a node that has none.
_LONG_READ_S = 0.2


class ClientCalls:
    """Admits client calls, and tracks running reads. The total number of calls is limited separately, by the server.

    Args:
        cluster_id: the value that a caller's `quiesce-cluster-id` header must have, if it is sent.
        other_addresses: returns the other members' addresses, to which rejected reads are redirected.
        gate: the serving gate. It applies to reads but not to changes, because a drained leader must still write.
        has_leader: returns whether this node knows of a leader.
        on_damage: called when a read finds disk damage. The node must then stop serving.
        admission: the admission controller in which the services create their pools.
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
        """Set up the admission and tracking of client calls. `gate` decides whether the node is serving reads."""
        self.gate = gate
        # The monotonic start time of each running scan or view, in seconds.
        self.scans: dict[ReadCall, float] = {}
        self.admission = admission
        # Each scan holds one slot of this pool, which limits the number of open store views.
        self.views = self.create_pool("views", max_scans)
        # The timeout scope of each running read. Expiring a scope cancels its read.
        self.reads: set[asyncio.Timeout] = set()
        self._node_id = node_id
        self.cluster_id = cluster_id
        self._other_addresses = other_addresses
        self._has_leader = has_leader
        self._on_damage = on_damage

    def count_long_reads(self) -> int:
        """Return the number of long-running scans and views."""
        now_s = time.monotonic()
        return sum(now_s - started_s >= _LONG_READ_S for started_s in self.scans.values())

    def check_cluster_id(self, context: Context) -> None:
        """Check that the call is addressed to this cluster.

        Raises:
            WrongCluster: the caller specified a different cluster id.
        """
        for key, value in context.invocation_metadata() or ():
            if key == CLUSTER_ID_KEY and value != self.cluster_id:
                raise WrongCluster(actual=self.cluster_id, expected=value)

    def admit_change(self, context: Context, request: Message) -> float:
        """Admit a call that proposes a command. Return the number of seconds that it may wait.

        Raises:
            WrongCluster: the call is for another cluster.
            InvalidRequest: the request contains a field that this node does not recognize.
        """
        self.check_cluster_id(context)
        encode_rejecting_unknown_fields(request)
        return get_remaining_timeout_s(context)

    def admit_read(self, context: Context) -> ReadCall:
        """Return the context manager for a read of records or schema."""
        return ReadCall(self, context, scan=False)

    def admit_audit_read(self, context: Context) -> ReadCall:
        """Return the context manager for a read of the audit log.

        A backup replica admits it too, because the log is verified by comparing the copies on all nodes.
        """
        return ReadCall(self, context, scan=False, gated=not self.gate.is_backup_replica)

    def admit_scan(self, context: Context) -> ReadCall:
        """Return the context manager for a streaming read."""
        return ReadCall(self, context, scan=True)

    def admit_read_in_view(self, context: Context) -> ReadCall:
        """Return the context manager for a read from an open view.

        Such a read is admitted even during a drain, because the call that holds the view is allowed to finish.
        """
        return ReadCall(self, context, scan=False, gated=False)

    def cancel_reads(self) -> None:
        """Cancel all running reads with OutOfService."""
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
        """Create an admission pool that raises NodeOverloaded when it is exhausted."""
        return self.admission.create_pool(
            name,
            capacity,
            lambda _, detail: NodeOverloaded(node_id=self._node_id, detail=detail, retry_ms=RETRY_SOON_MS),
        )

    def build_not_serving_error(self, reason: str = "") -> QuiesceError:
        """Return the error that redirects a read to another node. `reason` defaults to the gate's reason."""
        if self.gate.is_backup_replica:
            # Its other states would suggest that a later retry here could succeed.
            detail = reason or BACKUP_REPLICA_REASON
            return OutOfService(node_id=self._node_id, detail=detail, others=self._other_addresses())
        if self.gate.state is GateState.CATCHING_UP and not self._has_leader():
            return NoLeader()
        reason = reason or self.gate.reason
        if self.gate.state is GateState.CATCHING_UP:
            reason = f"it is catching up: {reason}"
        return OutOfService(node_id=self._node_id, detail=reason, others=self._other_addresses())


class ReadCall:
    """Admits a read and makes it cancellable. Entering the context returns how many seconds the read may wait.

    The read fails with OutOfService if a drain cancels it, or if it finds damage on this node's disk. The client then
    retries on another node, and a damaged node repairs itself. A scan fails with NodeOverloaded if its slot is evicted.
    """

    __slots__ = ("_calls", "_cancel_reason", "_cancel_scope", "_context", "_gated", "_scan", "_view_slot")

    def __init__(self, calls: ClientCalls, context: Context, *, scan: bool, gated: bool = True) -> None:
        self._calls = calls
        self._context = context
        self._scan = scan
        self._gated = gated
        # A timeout without a deadline serves as the cancel scope: `cancel` makes it expire.
        self._cancel_scope = asyncio.timeout(None)
        self._cancel_reason = ""
        self._view_slot: Slot | None = None

    @property
    def peer(self) -> str:
        """The client's address."""
        return unquote(self._context.peer()).partition(":")[2]

    def cancel(self, reason: str = "") -> None:
        """Cancel this read with OutOfService."""
        self._cancel_reason = reason
        if not self._cancel_scope.expired():
            self._cancel_scope.reschedule(asyncio.get_running_loop().time())

    async def __aenter__(self) -> float:
        calls = self._calls
        calls.check_cluster_id(self._context)
        if self._gated and not calls.gate.try_begin_read():
            raise calls.build_not_serving_error()
        if self._scan:
            try:
                self._view_slot = calls.views.acquire(PRINCIPAL.get(), evict=self.cancel)
            except QuiesceError:
                calls.gate.end_read()
                raise
            calls.scans[self] = time.monotonic()
        calls.reads.add(self._cancel_scope)
        await self._cancel_scope.__aenter__()
        return get_remaining_timeout_s(self._context)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Finish a client's read: release what `__aenter__` acquired, and tell the client why it was interrupted.

        The node cancels a read by forcing its `asyncio.Timeout`, which has no deadline, to expire. So a TimeoutError
        here means "cancelled", for one of two reasons:

        * The read is a scan, and was evicted from the limited pool of store views. Raise that pool's error.
        * The node stopped serving the read, for example because of a drain. Send the client to another node.

        A disk error also sends the client to another node, after the damage is recorded. Other errors pass through.
        """
        calls = self._calls
        try:
            await self._cancel_scope.__aexit__(kind, error, trace)
        except TimeoutError:
            # Eviction reduces the slot's amount to zero.
            if self._view_slot is not None and not self._view_slot.amount:
                raise calls.views.build_error(self._view_slot.principal) from None
            raise calls.build_not_serving_error(self._cancel_reason) from None
        else:
            if isinstance(error, DamagedStore | DiskFailed):
                raise calls.report_damage(error) from error
        finally:
            if self._view_slot is not None:
                self._view_slot.release()
                del calls.scans[self]
            calls.reads.discard(self._cancel_scope)
            # The serving gate counts the reads that it admitted, so that a drain can wait for them.
            if self._gated:
                calls.gate.end_read()


async def start_rejecting_server(server: RpcServer, build_error: Callable[[], QuiesceError]) -> None:
    """Start the server for a node that cannot serve clients. Calls to unregistered services fail with `build_error()`.

    Raises:
        CannotListen: the address is in use, or does not belong to this machine.
    """
    server.grpc.add_generic_rpc_handlers((RejectingRpcHandler(build_error),))
    if server.authorizer is not None:
        server.authorizer.build_not_ready_error = build_error
    for service in CLIENT_SERVICES:
        await server.set_serving(service, False)
    await server.set_serving("", True)
    await server.start([NODE])


class RejectingRpcHandler(grpc.GenericRpcHandler):
    """A fallback handler that rejects calls with a fixed error. Register the node's real services before it."""

    def __init__(self, build_error: Callable[[], QuiesceError]) -> None:
        self._build_error = build_error

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return a rejecting handler for Quiesce's services, and None for health checks and reflection."""
        refused = handler_call_details.method.startswith("/quiesce.")
        # In gRPC's wire format a single message is a stream of one, so this handler fits every method.
        return grpc.stream_stream_rpc_method_handler(self._reject_call) if refused else None

    async def _reject_call(self, _messages: Any, _context: Context) -> None:
        raise self._build_error()
