"""Routes each call to a suitable node, and retries on other nodes until the call succeeds or times out.

A call is one operation that the application requested. It consists of attempts, each of which goes to one node.

* `CallDispatcher` runs the retry loop.
* `RetryState` holds the deadline, decides whether to retry, and chooses the final error.
* `Watchdog` ends an attempt whose node fails a probe.
* `Discovery` fetches the member list, tracks which node is drained, and probes failed nodes until they serve again.

`quiesce.client.routing` chooses the node, and `quiesce.client.sites` chooses the cluster. The client "moves" when it
switches from the former primary to a promoted standby.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from random import Random
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from quiesce import clocks
from quiesce.client.connections import Connection, ConnectionPool, build_selector, is_large
from quiesce.client.discovery import Discovery
from quiesce.client.retries import LOST_ATTEMPT, RetryState, is_server_lost, is_unanswered, to_routing_event
from quiesce.client.routing import NodeNotLeading, NodeResponded, Router, RoutingTarget
from quiesce.client.sites import PrimaryTracker
from quiesce.client.watchdog import PROBE_INTERVAL_S, Probe, Watchdog
from quiesce.durations import ELECTION_WAIT_S
from quiesce.errors import (
    AwaitingRestore,
    ClusterAwaitsRestore,
    ClusterReplaced,
    LeaderUnreachable,
    MaxResponseBytesExceeded,
    NoAnswer,
    NoLeader,
    NotApplied,
    OutOfService,
    QuiesceError,
    ReadOnlyCluster,
    WrongCluster,
    wrap_errors_after_change,
)
from quiesce.limits import (
    CLIENT_REQUESTS,
    INDEX_PAGE_BYTES,
    INDEX_PAGE_ENTRIES,
    MESSAGE_BYTES,
    READ_RESPONSE_BYTES,
    is_truncated_by_size,
)
from quiesce.records import arguments
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency, RpcCall, RpcMethod
from quiesce.v1 import node_pb2
from quiesce.v1.records_pb2 import READ_CONSISTENCY_LINEARIZABLE, GetRequest, LookupRequest, ReadRangesRequest

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

# The client avoids a node whose reads wait longer than this for it to catch up with the leader.
MAX_READ_DELAY_S = 0.5
# These errors mean that the cluster is not the primary.
_ROLE_REFUSALS = (ReadOnlyCluster, ClusterReplaced)
# These errors mean that an address no longer belongs to the client's cluster.
_ADDRESS_REFUSALS = (WrongCluster, ClusterAwaitsRestore)
# The fraction of its timeout that a call may spend waiting for a promotion. The rest is reserved for the new primary.
_PROMOTION_WAIT_FRACTION = 0.8
_STATUS_PROBE: Probe[node_pb2.NodeStatus] = Probe(build_selector(rpc.Node.GetStatus()), node_pb2.GetStatusRequest())

type ReadRequest = GetRequest | LookupRequest | ReadRangesRequest
# What a link of about 1 Mbit/s carries in one probe interval.
_MIN_UNARY_READ_BYTES = int((128 << 10) * PROBE_INTERVAL_S)
# Each read's method, and its unary form. Where possible, that form lets concurrent reads share a call.
_READS: dict[type, tuple[RpcMethod[..., Any, Any], Callable[[Connection], Any]]] = {
    GetRequest: (rpc.Records.Get, lambda node: node.get),
    LookupRequest: (rpc.Records.Lookup, lambda node: node.lookup),
    ReadRangesRequest: (rpc.Records.ReadRanges, lambda node: node.records.ReadRanges),
}


class CallDispatcher:
    """Routes and retries all calls of one client. The calls go to one cluster at a time."""

    def __init__(
        self,
        seeds: list[str],
        credentials: Credentials,
        *,
        timeout_s: float,
        follow_primary: bool,
        limit_timeout: Callable[[float], float] = lambda timeout_s: timeout_s,
    ) -> None:
        self.timeout_s = timeout_s
        self._limit_timeout = limit_timeout
        self._random = Random()  # noqa: S311  for load balancing, not for security
        self.connections = ConnectionPool(credentials, on_forwarded=self._follow_leader)
        self.router = Router(seeds, self._random)
        self.tracker = PrimaryTracker(self.router, self.connections, self._move_to if follow_primary else None)
        max_read_delay_s = min(MAX_READ_DELAY_S, timeout_s / 6)
        self.discovery = Discovery(self.router, self.connections, self.tracker, max_read_delay_s)
        self.watchdog = Watchdog(self.connections, _STATUS_PROBE)
        # For each kind of call: whether a node with this status can still finish it.
        self._is_suitable = {RoutingTarget.SERVING: self.discovery.is_usable, RoutingTarget.LEADER: _knows_leader}
        self._slots = {target: asyncio.Semaphore(CLIENT_REQUESTS) for target in RoutingTarget}
        # The node that will receive the currently queued batch of reads.
        self._batch_address: str | None = None
        self._unary_read_bytes = _MIN_UNARY_READ_BYTES
        self.connections.call_before_disconnect(self._leave_loop)

    def _follow_leader(self, address: str, leader: str) -> None:
        """Prefer the leader for later calls, after the node at `address` has forwarded one to it."""
        if leader != address:
            self.router.handle_event(NodeNotLeading(address, leader), clocks.monotonic())

    async def _leave_loop(self) -> None:
        """Stop the background tasks and reset the state that is bound to the current event loop."""
        await self.tracker.stop()
        await self.discovery.stop()
        # A semaphore is bound to the first loop that waits for it.
        self._slots = {target: asyncio.Semaphore(CLIENT_REQUESTS) for target in RoutingTarget}

    def new_retry_state(self, operation: str, idempotency: Idempotency, timeout_s: float | None = None) -> RetryState:
        """Create the retry state for a call that starts now. `operation` describes the call in error messages."""
        self.connections.check_usable()
        total_s = self.timeout_s if timeout_s is None else arguments.to_seconds("timeout_s", timeout_s)
        total_s = self._limit_timeout(total_s)
        return RetryState(operation, idempotency, clocks.monotonic(), total_s, self._random)

    async def call_any_node[ResponseT: Message](
        self, call: RpcCall[ResponseT], timeout_s: float | None = None
    ) -> ResponseT:
        """Send a call to any serving node, with retries."""
        attempts = self.new_retry_state(call.method.operation, call.idempotency, timeout_s)
        response: ResponseT = await self.call_with_retries(build_selector(call), call.request, attempts)
        return response

    async def call_leader[ResponseT: Message](
        self, call: RpcCall[ResponseT], timeout_s: float | None = None, *, may_move: bool = False
    ) -> ResponseT:
        """Send a call to the leader, with retries.

        The call is retried on a new primary only if `may_move` is set, because its arguments may be specific to one
        cluster. For example, the same node id refers to a different node there.
        """
        attempts = self.new_retry_state(call.method.operation, call.idempotency, timeout_s)
        attempts.may_move = may_move
        response: ResponseT = await self.call_with_retries(
            build_selector(call), call.request, attempts, target=RoutingTarget.LEADER
        )
        return response

    async def call_with_retries[Request, Response](
        self,
        select_method: Callable[[Connection], UnaryUnaryMultiCallable[Request, Response]],
        request: Request,
        attempts: RetryState,
        *,
        target: RoutingTarget = RoutingTarget.SERVING,
    ) -> Response:
        """Send a unary request, retrying until it succeeds, fails with a non-retryable error, or times out.

        `select_method` picks the gRPC method from the connection to the chosen node. The call holds a request slot
        throughout, which limits the number of concurrent calls of this client.
        """
        await self.discovery.wait_for_members(attempts)
        self.discovery.refresh_members_if_stale()
        # Remember where the call started, because the client may move to a promoted standby while the call waits.
        attempts.cluster_id = attempts.cluster_id or self.connections.cluster_id

        slots = self._slots[target]
        await _acquire_request_slot(slots, attempts)
        try:
            while True:
                address = await self._choose_next_node(target, attempts)
                self._bind_attempt_to_cluster(attempts, request)
                attempts.check_remaining_s(clocks.monotonic())
                try:
                    response = await self.watchdog.call(
                        address, attempts, select_method, request, self._is_suitable[target]
                    )
                except QuiesceError as error:
                    await self._prepare_retry_or_raise(attempts, address, error)
                else:
                    now_s = clocks.monotonic()
                    self.router.handle_event(NodeResponded(address), now_s)
                    if target is RoutingTarget.SERVING and now_s - attempts.started_s > self.discovery.max_read_delay_s:
                        self.discovery.check_slow_node(address)
                    return response
        finally:
            slots.release()

    async def read_with_retries(self, request: ReadRequest, attempts: RetryState) -> Any:
        """Send a get, a lookup or a range read to any serving node, and return its response.

        Nothing shows that a unary response is arriving, and a probe waits behind it, so a large one on a slow link
        would look like a frozen node. The unary call therefore allows only what the link is known to carry in time.
        """
        method, select_unary = _READS[type(request)]
        request.max_response_bytes = self._unary_read_bytes
        try:
            response = await self.call_with_retries(select_unary, request, attempts)
            if isinstance(request, GetRequest) or not _is_cut_off(request, response):
                return response
        except MaxResponseBytesExceeded:
            pass
        finally:
            if attempts.abandoned_count:
                # The link may have become slower.
                self._unary_read_bytes = _MIN_UNARY_READ_BYTES
        return await self._read_as_stream(method, request, attempts)

    async def _read_as_stream(
        self, method: RpcMethod[..., Any, Any], request: ReadRequest, attempts: RetryState
    ) -> Any:
        """Receive a large response as a stream, which costs more CPU, but whose headers show that it is arriving."""
        request.max_response_bytes = MESSAGE_BYTES
        attempts.tried_in_round.clear()
        slots = self._slots[RoutingTarget.SERVING]
        await _acquire_request_slot(slots, attempts)
        started_s = clocks.monotonic()
        try:
            stream = self.stream_with_retries(lambda node: method.bind(node.channel, as_stream=True), request, attempts)
            [response] = [response async for response in stream]
        finally:
            slots.release()
        if is_large(response):
            bytes_per_s = response.ByteSize() / max(clocks.monotonic() - started_s, 1e-6)
            self._unary_read_bytes = min(max(int(bytes_per_s * PROBE_INTERVAL_S), _MIN_UNARY_READ_BYTES), MESSAGE_BYTES)
        return response

    async def stream_with_retries[Request, Response](
        self,
        select_method: Callable[[Connection], UnaryStreamMultiCallable[Request, Response]],
        request: Request,
        attempts: RetryState,
        *,
        target: RoutingTarget = RoutingTarget.SERVING,
    ) -> AsyncGenerator[Response]:
        """Open a server stream on a suitable node and yield its responses.

        Failures are retried only until the first response has been delivered. The call's timeout restarts after each
        response, so it does not limit the duration of the whole stream.
        """
        await self.discovery.wait_for_members(attempts)
        self.discovery.refresh_members_if_stale()
        while True:
            address = await self._choose_next_node(target, attempts, is_stream=True)
            self._bind_attempt_to_cluster(attempts, request)
            attempts.check_remaining_s(clocks.monotonic())
            responses = self.watchdog.stream(address, attempts, select_method, request, self._is_suitable[target])
            delivered = False
            try:
                async for response in responses:
                    if not delivered:
                        delivered = True
                        self.router.handle_event(NodeResponded(address), clocks.monotonic())
                    yield response
                    attempts.started_s = clocks.monotonic()
                return
            except QuiesceError as error:
                await self._prepare_retry_or_raise(attempts, address, error, final=delivered)
            finally:
                await responses.aclose()

    def _move_to(self, primary: node_pb2.MemberList) -> None:
        """Send all further attempts to another cluster."""
        self.connections.set_cluster_id(primary.cluster_id)
        self._batch_address = None
        self.router.forget_members()
        self.discovery.update_members(primary)

    def check_not_moved(self, cluster_id: str) -> None:
        """Raise ClusterReplaced if the client has moved away from a cluster."""
        if cluster_id in self.tracker.former_ids:
            raise ClusterReplaced(successor_id=self.connections.cluster_id)

    def _bind_attempt_to_cluster(self, attempts: RetryState, request: Any) -> None:
        """Bind the next attempt to the current cluster, and check that this is safe if the client has moved.

        Raises:
            ClusterReplaced: the call is pinned to a cluster that the client has left.
            FailedAfterChange: the former cluster may have applied the call, and the new cluster would not recognize
                the retry as a duplicate.
        """
        if self.tracker.former_ids:
            if attempts.maybe_changed:
                with wrap_errors_after_change(LOST_ATTEMPT):
                    self.check_not_moved(attempts.cluster_id)
            elif not attempts.may_move:
                self.check_not_moved(attempts.cluster_id)
            if getattr(request, "min_index", 0):
                # The index may refer to a former cluster's log. A linearizable read is always recent enough.
                request.min_index = 0
                request.consistency = READ_CONSISTENCY_LINEARIZABLE
        attempts.cluster_id = self.connections.cluster_id

    async def _prepare_retry_or_raise(
        self, attempts: RetryState, address: str, error: QuiesceError, *, final: bool = False
    ) -> None:
        """Record a failed attempt. Return if it can be retried on another node or a new primary, otherwise raise."""
        needs_other_node = is_server_lost(error) or isinstance(error, OutOfService | LeaderUnreachable)
        may_be_load_balancer = self.router.may_be_load_balancer(address)
        if needs_other_node and may_be_load_balancer:
            await self.connections.reconnect(address)
        try:
            self.handle_failed_attempt(attempts, address, error, final=final)
        except NotApplied as refusal:
            if final or not attempts.may_move or not await self.wait_for_primary(attempts, refusal):
                raise
        if is_server_lost(error) and may_be_load_balancer:
            await self.discovery.wait_for_working_key(address, attempts)

    async def wait_for_primary(self, attempts: RetryState, refusal: NotApplied) -> bool:
        """Search for a new primary if `refusal` suggests that there is one. Return whether to retry the call."""
        if not attempts.cluster_id or not isinstance(refusal, (*_ROLE_REFUSALS, *_ADDRESS_REFUSALS)):
            return False
        attempts.last_error = refusal
        attempts.tried_in_round.clear()
        deadline_s = attempts.started_s + attempts.timeout_s * _PROMOTION_WAIT_FRACTION
        return await self.tracker.wait_for_primary(
            attempts.cluster_id, deadline_s, expects_promotion=isinstance(refusal, _ROLE_REFUSALS)
        )

    async def _choose_next_node(self, target: RoutingTarget, attempts: RetryState, *, is_stream: bool = False) -> str:
        """Return the address for the next attempt. Back off first if every node was already tried in this round."""
        is_first_read = target is RoutingTarget.SERVING and not attempts.tried_in_round
        if is_first_read and not is_stream:
            address = self._choose_node_for_read_batch()
        else:
            address = self.router.choose_node(target, clocks.monotonic(), attempts.tried_in_round)
        if address is None and target is RoutingTarget.LEADER and self._should_retry_failed_leader(attempts):
            address = self.router.leader
        while address is None:
            await attempts.back_off()
            address = self.router.choose_node(target, clocks.monotonic())
        attempts.tried_in_round.add(address)
        attempts.address = address
        if self.router.may_spread_calls(address, clocks.monotonic()):
            # Spread the calls. Concurrent ones stay on one node, because they share their batches and their probes.
            self.connections.renew_idle_affinity(address)
        return address

    def _should_retry_failed_leader(self, attempts: RetryState) -> bool:
        """Return whether to try the node that the others report as leader, even though probes cannot reach it.

        A leader that hangs is replaced within seconds. If it is still the leader after that, it may simply be too slow
        for the probe timeout, and no other node can handle the call.
        """
        has_waited = clocks.monotonic() - attempts.started_s >= ELECTION_WAIT_S
        return has_waited and bool(self.router.leader) and self.router.leader not in attempts.tried_in_round

    def _choose_node_for_read_batch(self) -> str | None:
        """Choose the node for a read. Reads that are queued together go to the same node, so they can share a call."""
        if self._batch_address is None or not self.connections.read_batcher.has_pending:
            self._batch_address = self.router.choose_node(RoutingTarget.SERVING, clocks.monotonic())
        return self._batch_address

    def handle_failed_attempt(
        self, attempts: RetryState, address: str, error: QuiesceError, *, final: bool = False
    ) -> None:
        """Handle a failed attempt at `address`: return if the call should be retried, or else raise its error.

        Either way, start the background work that helps later attempts find a working node: probing failed nodes,
        refreshing the member list, or searching for a standby cluster that was promoted to primary.

        `final` forbids a retry, for example because a stream has already delivered responses.
        """
        now_s = clocks.monotonic()
        self.router.handle_event(to_routing_event(address, error), now_s)
        can_retry = attempts.record_failure(address, error)
        if (can_retry or is_unanswered(error)) and self.router.may_be_load_balancer(address):
            self.connections.abandon_routing_key(address, attempts.routing_key)
        if isinstance(error, AwaitingRestore) and address not in self.router.list_tunnels():
            # This node is empty and waiting for a restore. If all nodes are, retrying cannot help. An answer through a
            # tunnel does not count, because a load balancer has further nodes behind it.
            attempts.awaiting_restore |= {address}
            if attempts.awaiting_restore.issuperset(self.router.addresses):
                error = ClusterAwaitsRestore()
                can_retry = False

        if address == self._batch_address:
            # Keep new reads from joining the batch that is queued for the failed node.
            self._batch_address = None
        if self.router.list_blocked_nodes(now_s):
            self.discovery.start_probing()
        if self.router.members_stale:
            self.discovery.refresh_members_if_stale()
        if error.retryable:
            self.discovery.probe_unknown_routes()

        # Search for a new primary if this cluster is no longer the primary or no longer at this address. Also search
        # if it seems to be down and some configured addresses are not its members, because they may be a standby's.
        is_down = is_unanswered(error) or isinstance(error, NoLeader | AwaitingRestore)
        if isinstance(error, (*_ROLE_REFUSALS, *_ADDRESS_REFUSALS)) or (is_down and self.router.list_tunnels()):
            self.tracker.start_search()

        if final or not can_retry:
            # If an attempt may have taken effect, the error must not claim that nothing was changed.
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=attempts.maybe_changed):
                raise attempts.choose_final_error(error, now_s)


def _is_cut_off(request: LookupRequest | ReadRangesRequest, response: Any) -> bool:
    """Return whether a read may have stopped at the size that its request allows."""
    if isinstance(request, LookupRequest):
        return request.max_response_bytes < READ_RESPONSE_BYTES and is_truncated_by_size(request, response.matches)
    is_short = bool(response.continue_after) and len(response.entries) < (request.limit or INDEX_PAGE_ENTRIES)
    return is_short and request.max_response_bytes < INDEX_PAGE_BYTES


def _knows_leader(status: node_pb2.NodeStatus) -> bool:
    """Return whether a node can finish a write. One that is cut off keeps its proposals until it rejoins."""
    return status.leader_id != 0


async def fetch_pages[ResponseT: Message](
    send: Callable[[RpcCall[ResponseT]], Awaitable[ResponseT]], call: RpcCall[ResponseT]
) -> list[ResponseT]:
    """Fetch every page of a paginated call. Its request must have `page_token`, and its response `next_page_token`."""
    pages: list[Any] = [await send(call)]
    while pages[-1].next_page_token:
        call.request.page_token = pages[-1].next_page_token
        pages.append(await send(call))
    return pages


async def _acquire_request_slot(slots: asyncio.Semaphore, attempts: RetryState) -> None:
    """Acquire a request slot, waiting if CLIENT_REQUESTS requests are already in flight.

    Raises:
        NoAnswer: the call timed out while waiting for a slot.
    """
    if not slots.locked():
        await slots.acquire()
        return
    remaining_s = attempts.check_remaining_s(clocks.monotonic())
    try:
        async with asyncio.timeout(remaining_s):
            await slots.acquire()
    except TimeoutError:
        detail = f"{CLIENT_REQUESTS:,} earlier requests from this client are still waiting for a response"
        raise NoAnswer(addresses="the cluster", seconds=f"{remaining_s:.3g}", detail=detail) from None
