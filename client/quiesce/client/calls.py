"""Routes each call to a suitable node, and retries on other nodes until the call succeeds or times out.

A call is one operation that the application requested. It consists of attempts, each of which goes to one node.

* `CallDispatcher` runs the retry loop.
* `RetryState` sets the timeout of each attempt, decides whether to retry, and chooses the final error.
* `Discovery` fetches the member list, tracks which node is drained, and probes failed nodes until they serve again.

`quiesce.client.routing` chooses the node, and `quiesce.client.sites` chooses the cluster. The client "moves" when it
switches from the former primary to a promoted standby.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any

from quiesce import reasons
from quiesce.client.connections import Connection, ConnectionPool, Request, Response, build_selector, cancel_tasks
from quiesce.client.routing import (
    DrainReported,
    MembersReported,
    NodeFailed,
    NodeLeaderless,
    NodeNotLeading,
    NodeNotServing,
    NodeResponded,
    Router,
    RoutingEvent,
    RoutingTarget,
)
from quiesce.client.sites import PrimaryTracker, choose_first_cluster
from quiesce.errors import (
    ClusterReplaced,
    DeadlineExceeded,
    NoAnswer,
    NoLeader,
    NotApplied,
    NotLeader,
    OutcomeUnknown,
    OutOfService,
    QuiesceError,
    Unavailable,
    WrongCluster,
    is_error,
    wrap_errors_after_change,
)
from quiesce.limits import CLIENT_REQUESTS
from quiesce.records import arguments
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials
from quiesce.rpc.method import Idempotency, ResponseT, RpcCall
from quiesce.v1 import node_pb2
from quiesce.v1.records_pb2 import READ_CONSISTENCY_LINEARIZABLE

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable
ATTEMPT_TIMEOUT_S = 2.0
# The client avoids a node whose reads wait longer than this for it to catch up with the leader.
MAX_READ_DELAY_S = 0.5
# A call avoids a failed leader for this long, because the other nodes are probably electing a new one.
ELECTION_WAIT_S = 5.0
# Added to the error of a rejected retry, because the rejection does not prove that earlier attempts had no effect.
LOST_ATTEMPT = "An earlier attempt received no response and may have been applied"
# These errors mean that the cluster is not the primary.
_ROLE_REFUSALS = (reasons.read_only_cluster, ClusterReplaced)
# These errors mean that an address no longer belongs to the client's cluster.
_ADDRESS_REFUSALS = (WrongCluster, reasons.cluster_awaits_restore)
# The fraction of its timeout that a call may spend waiting for a promotion. The rest is reserved for the new primary.
_PROMOTION_WAIT_FRACTION = 0.8


class CallDispatcher:
    """Routes and retries all calls of one client. The calls go to one cluster at a time."""

    def __init__(
        self,
        seeds: list[str],
        credentials: Credentials,
        *,
        timeout_s: float,
        attempt_timeout_s: float,
        follow_primary: bool,
    ) -> None:
        self.timeout_s = timeout_s
        self._attempt_timeout_s = attempt_timeout_s
        self._random = Random()  # noqa: S311  for load balancing, not for security
        self.connections = ConnectionPool(credentials)
        self.router = Router(seeds, self._random)
        self.tracker = PrimaryTracker(self.router, self.connections, self._move_to if follow_primary else None)
        max_read_delay_s = min(MAX_READ_DELAY_S, _compute_first_attempt_timeout_s(attempt_timeout_s, timeout_s) / 2)
        self.discovery = Discovery(self.router, self.connections, self.tracker, max_read_delay_s)
        self._slots = {target: asyncio.Semaphore(CLIENT_REQUESTS) for target in RoutingTarget}
        # The node that will receive the currently queued batch of reads.
        self._batch_address: str | None = None
        self.connections.call_before_disconnect(self._leave_loop)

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
        return RetryState(operation, idempotency, time.monotonic(), total_s, self._attempt_timeout_s, self._random)

    async def call_any_node(self, call: RpcCall[ResponseT]) -> ResponseT:
        """Send a call to any serving node, with retries."""
        attempts = self.new_retry_state(call.method.operation, call.idempotency)
        return await self.call_with_retries(build_selector(call), call.request, attempts)

    async def call_leader(
        self, call: RpcCall[ResponseT], timeout_s: float | None = None, *, may_move: bool = False
    ) -> ResponseT:
        """Send a call to the leader, with retries.

        The call is retried on a new primary only if `may_move` is set, because its arguments may be specific to one
        cluster. For example, the same node id refers to a different node there.
        """
        attempts = self.new_retry_state(call.method.operation, call.idempotency, timeout_s)
        attempts.may_move = may_move
        return await self.call_with_retries(build_selector(call), call.request, attempts, target=RoutingTarget.LEADER)

    async def call_with_retries(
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
                timeout_s = attempts.start_attempt(time.monotonic())
                try:
                    response = await self.connections.call_unary(
                        address, select_method, request, attempts.operation, timeout_s
                    )
                except QuiesceError as error:
                    await self._prepare_retry_or_raise(attempts, address, error)
                else:
                    now_s = time.monotonic()
                    read_s = now_s - attempts.started_s if target is RoutingTarget.SERVING else 0.0
                    self.router.handle_event(NodeResponded(address, read_s), now_s)
                    if read_s > self.discovery.max_read_delay_s:
                        self.discovery.check_slow_node(address)
                    return response
        finally:
            slots.release()

    async def stream_with_retries(
        self,
        select_method: Callable[[Connection], UnaryStreamMultiCallable[Request, Response]],
        request: Request,
        attempts: RetryState,
        *,
        target: RoutingTarget = RoutingTarget.SERVING,
    ) -> AsyncGenerator[Response, None]:
        """Open a server stream on a suitable node and yield its responses.

        Failures are retried only until the first response has been delivered. The call's timeout restarts after each
        response, so it does not limit the duration of the whole stream.
        """
        await self.discovery.wait_for_members(attempts)
        self.discovery.refresh_members_if_stale()
        while True:
            address = await self._choose_next_node(target, attempts, is_stream=True)
            self._bind_attempt_to_cluster(attempts, request)
            first_timeout_s = attempts.start_attempt(time.monotonic())
            responses = self.connections.read_stream(
                address,
                select_method,
                request,
                attempts.operation,
                first_timeout_s=first_timeout_s,
                idle_timeout_s=attempts.timeout_s,
            )
            delivered = False
            try:
                async for response in responses:
                    if not delivered:
                        delivered = True
                        self.router.handle_event(NodeResponded(address), time.monotonic())
                    yield response
                    attempts.started_s = time.monotonic()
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
        try:
            self.handle_failed_attempt(attempts, address, error, final=final)
        except NotApplied as refusal:
            if final or not attempts.may_move or not await self.wait_for_primary(attempts, refusal):
                raise

    async def wait_for_primary(self, attempts: RetryState, refusal: NotApplied) -> bool:
        """Search for a new primary if `refusal` suggests that there is one. Return whether to retry the call."""
        if not attempts.cluster_id or not is_error(refusal, *_ROLE_REFUSALS, *_ADDRESS_REFUSALS):
            return False
        attempts.last_error = refusal
        attempts.tried_in_round.clear()
        deadline_s = attempts.started_s + attempts.timeout_s * _PROMOTION_WAIT_FRACTION
        return await self.tracker.wait_for_primary(
            attempts.cluster_id, deadline_s, expects_promotion=is_error(refusal, *_ROLE_REFUSALS)
        )

    async def _choose_next_node(self, target: RoutingTarget, attempts: RetryState, *, is_stream: bool = False) -> str:
        """Return the address for the next attempt. Back off first if every node was already tried in this round."""
        is_first_read = target is RoutingTarget.SERVING and not attempts.tried_in_round
        if is_first_read and not is_stream:
            address = self._choose_node_for_read_batch()
        else:
            address = self.router.choose_node(target, time.monotonic(), attempts.tried_in_round)
        if address is None and target is RoutingTarget.LEADER and self._should_retry_failed_leader(attempts):
            address = self.router.leader
        while address is None:
            await attempts.back_off()
            address = self.router.choose_node(target, time.monotonic())
        attempts.tried_in_round.add(address)
        attempts.address = address
        return address

    def _should_retry_failed_leader(self, attempts: RetryState) -> bool:
        """Return whether to try the node that the others report as leader, even though probes cannot reach it.

        A leader that hangs is replaced within seconds. If it is still the leader after that, it may simply be too slow
        for the probe timeout, and no other node can handle the call.
        """
        has_waited = time.monotonic() - attempts.started_s >= ELECTION_WAIT_S
        return has_waited and bool(self.router.leader) and self.router.leader not in attempts.tried_in_round

    def _choose_node_for_read_batch(self) -> str | None:
        """Choose the node for a read. Reads that are queued together go to the same node, so they can share a call."""
        if self._batch_address is None or not self.connections.read_batcher.has_pending:
            self._batch_address = self.router.choose_node(RoutingTarget.SERVING, time.monotonic(), is_short_read=True)
        return self._batch_address

    def handle_failed_attempt(
        self, attempts: RetryState, address: str, error: QuiesceError, *, final: bool = False
    ) -> None:
        """Handle a failed attempt at `address`: return if the call should be retried, or else raise its error.

        Either way, start the background work that helps later attempts find a working node: probing failed nodes,
        refreshing the member list, or searching for a standby cluster that was promoted to primary.

        `final` forbids a retry, for example because a stream has already delivered responses.
        """
        now_s = time.monotonic()
        can_retry = attempts.record_failure(self.router, address, error, now_s)
        if is_error(error, reasons.awaiting_restore):
            # This node is empty and waiting for a restore. If all nodes are, retrying cannot help.
            attempts.awaiting_restore |= {address}
            if attempts.awaiting_restore.issuperset(self.router.addresses):
                error = reasons.cluster_awaits_restore()
                can_retry = False

        if address == self._batch_address:
            # Keep new reads from joining the batch that is queued for the failed node.
            self._batch_address = None
        if self.router.list_blocked_nodes(now_s):
            self.discovery.start_probing()
        if self.router.members_stale:
            self.discovery.refresh_members_if_stale()

        # Search for a new primary if this cluster is no longer the primary or no longer at this address. Also search
        # if it seems to be down and some configured addresses are not its members, because they may be a standby's.
        is_down = is_unanswered(error) or isinstance(error, NoLeader)
        if is_error(error, *_ROLE_REFUSALS, *_ADDRESS_REFUSALS) or (is_down and self.tracker.list_foreign_addresses()):
            self.tracker.start_search()

        if final or not can_retry:
            # If an attempt may have taken effect, the error must not claim that nothing was changed.
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=attempts.maybe_changed):
                raise attempts.choose_final_error(error, now_s)


async def fetch_pages(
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
    remaining_s = attempts.check_remaining_s(time.monotonic())
    try:
        async with asyncio.timeout(remaining_s):
            await slots.acquire()
    except TimeoutError:
        detail = f"{CLIENT_REQUESTS:,} earlier requests from this client are still waiting for a response"
        raise NoAnswer(addresses="the cluster", seconds=f"{remaining_s:.3g}", detail=detail) from None


# Each timeout extends the next attempt by this factor, so that calls that are always slow can eventually succeed.
TIMEOUT_GROWTH = 1.5
INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 1.0
# If less time than this is left, no further attempt is started.
MIN_ATTEMPT_S = 0.05


def _compute_first_attempt_timeout_s(attempt_timeout_s: float, call_timeout_s: float) -> float:
    """Return the timeout of a call's first attempt, which leaves time for two more."""
    return min(attempt_timeout_s, call_timeout_s / 3)


def is_unanswered(error: QuiesceError) -> bool:
    """Whether the error only means that no response was received."""
    return isinstance(error, Unavailable | DeadlineExceeded | OutcomeUnknown)


def is_outcome_ambiguous(error: QuiesceError) -> bool:
    """Whether the call may have taken effect although it failed."""
    if isinstance(error, NotApplied) or (isinstance(error, Unavailable) and error.never_sent):
        return False
    return is_unanswered(error)


def describe_failure(error: QuiesceError | None) -> str:
    """Return the cause of a failed attempt, without the duration and the addresses."""
    if error is None or type(error) is DeadlineExceeded:
        return "timed out"
    # The last part is the most specific, as in "failed to connect to all addresses: Connection refused".
    return error.fields["detail"].rpartition(": ")[2] if "detail" in error.fields else error.message()


def to_routing_event(address: str, error: QuiesceError) -> RoutingEvent:
    """Convert the error of an attempt into an event that updates the router's state for that node."""
    match error:
        case NotLeader():
            return NodeNotLeading(address, error.fields.get("leader_address", ""))
        case NoLeader():
            return NodeLeaderless(address)
        case OutcomeUnknown():
            return NodeNotLeading(address, "")
        case OutOfService():
            return NodeNotServing(address)
        case Unavailable() | DeadlineExceeded():
            return NodeFailed(address)
        case _:
            return NodeResponded(address)


@dataclass(slots=True)
class RetryState:
    """Tracks the attempts of one call. Times are in seconds on the monotonic clock."""

    operation: str
    idempotency: Idempotency
    started_s: float
    # The timeout of the whole call, including retries.
    timeout_s: float
    # The timeout of the first attempt. `start_attempt` increases it after each timeout.
    attempt_timeout_s: float
    random: Random
    # The node of the latest attempt.
    address: str = ""
    # A round tries each node at most once. `back_off` starts a new round.
    tried_in_round: set[str] = field(default_factory=set)
    # The nodes that reported that they are waiting for a restore.
    awaiting_restore: frozenset[str] = frozenset()
    timeout_count: int = 0
    backoff_count: int = 0
    # Whether any failed attempt may have taken effect.
    maybe_applied: bool = False
    last_error: QuiesceError | None = None
    # Whether the call's deadline leaves the current attempt less time than usual.
    attempt_shortened: bool = False
    # For error messages: the ordered set of nodes that were tried in any round.
    contacted: dict[str, None] = field(default_factory=dict)
    # For error messages: the timeout of the enclosing call, if this state covers only one of its steps.
    reported_timeout_s: float = 0.0
    # The cluster of the latest attempt.
    cluster_id: str = ""
    # Whether the call may be retried on a new primary that has replaced that cluster.
    may_move: bool = True
    # The time that each attempt gets in addition, to send and replicate a large request.
    transmission_s: float = 0.0

    @property
    def maybe_changed(self) -> bool:
        """Whether a failed attempt may have changed something."""
        return self.maybe_applied and self.idempotency is not Idempotency.READ_ONLY

    def pin_to_cluster(self, cluster_id: str) -> None:
        """Pin the call to the cluster that issued its session or log position. An empty id allows any cluster."""
        self.cluster_id = cluster_id
        self.may_move = not cluster_id

    def derive_with_timeout(self, timeout_s: float) -> RetryState:
        """Create the retry state for one step of this call. Its errors report the whole call's timeout and nodes."""
        return RetryState(
            operation=self.operation,
            idempotency=self.idempotency,
            started_s=time.monotonic(),
            timeout_s=round(max(0.0, timeout_s), 2),
            attempt_timeout_s=self.attempt_timeout_s,
            random=self.random,
            last_error=self.last_error,
            contacted=self.contacted,
            reported_timeout_s=self.reported_timeout_s or self.timeout_s,
        )

    def check_remaining_s(self, now_s: float) -> float:
        """Return the seconds left for the call.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.started_s + self.timeout_s - now_s
        if remaining_s < MIN_ATTEMPT_S:
            raise self.build_timeout_error()
        return remaining_s

    def start_attempt(self, now_s: float) -> float:
        """Start an attempt and return its timeout in seconds.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.check_remaining_s(now_s)
        base_timeout_s = _compute_first_attempt_timeout_s(self.attempt_timeout_s, self.timeout_s)
        self.attempt_shortened = remaining_s < base_timeout_s
        if self.idempotency is Idempotency.NOT_IDEMPOTENT:
            # The call cannot be retried after a lost response, so this attempt gets all of the remaining time.
            return remaining_s
        limit_s = min(remaining_s, base_timeout_s * TIMEOUT_GROWTH**self.timeout_count + self.transmission_s)
        # If the rest would be too short for another attempt, this attempt gets all of the remaining time.
        return remaining_s if remaining_s - limit_s < base_timeout_s / 4 else limit_s

    def record_failure(self, router: Router, address: str, error: QuiesceError, now_s: float) -> bool:
        """Record why an attempt failed, and return whether the call can be retried."""
        router.handle_event(to_routing_event(address, error), now_s)
        self.contacted[address] = None

        # Keep the most informative error for the final message. A redirect does not explain why the leader failed to
        # respond, and neither does the timeout of a last attempt that only had a few milliseconds.
        timed_out = isinstance(error, DeadlineExceeded)
        is_uninformative = isinstance(error, NotLeader) or (self.attempt_shortened and timed_out)
        if self.last_error is None or not is_uninformative:
            self.last_error = error
        if timed_out:
            self.timeout_count += 1

        if is_outcome_ambiguous(error):
            self.maybe_applied = True
            return self.idempotency is not Idempotency.NOT_IDEMPOTENT
        return error.retryable

    def choose_final_error(self, error: QuiesceError, now_s: float) -> QuiesceError:
        """Return the error to raise when the call is not retried any further."""
        return self.build_timeout_error(max(now_s - self.started_s, 0.1)) if is_outcome_ambiguous(error) else error

    def build_timeout_error(self, waited_s: float | None = None) -> QuiesceError:
        """Build the error for a call that timed out, or that gave up after `waited_s` seconds.

        The error is OutcomeUnknown if an attempt may have changed something, and otherwise a NotApplied. It reports
        the duration and the nodes of the whole call.
        """
        addresses = ", ".join(self.contacted) or "any node"
        seconds = f"{round(waited_s or self.reported_timeout_s or self.timeout_s, 1):g}"
        if self.maybe_changed:
            return OutcomeUnknown(
                detail=f"no response from {addresses} within {seconds} s: {describe_failure(self.last_error)}"
            )
        if self.last_error is None or is_unanswered(self.last_error):
            return NoAnswer(addresses=addresses, seconds=seconds, detail=describe_failure(self.last_error))
        if isinstance(self.last_error, NotLeader) and (leader := self.last_error.fields.get("leader_address")):
            return NoAnswer(
                addresses=leader, seconds=seconds, detail="this node is the leader, but the client cannot reach it"
            )
        return self.last_error

    async def back_off(self) -> None:
        """Sleep before the next round of attempts, using exponential backoff with jitter.

        Raises:
            QuiesceError: no time is left.
        """
        backoff_s = min(INITIAL_BACKOFF_S * 2**self.backoff_count, MAX_BACKOFF_S) * self.random.uniform(0.5, 1.0)
        if self.last_error is not None and "retry_ms" in self.last_error.fields:
            # Wait at least as long as the server asked. Jitter spreads out clients that were rejected at the same time.
            retry_after_s = float(self.last_error.fields["retry_ms"]) / 1000
            backoff_s = max(backoff_s, retry_after_s * self.random.uniform(1.0, 1.5))
        self.backoff_count += 1
        self.tried_in_round.clear()
        # Half of the remaining time is kept for a last attempt.
        await asyncio.sleep(min(backoff_s, self.check_remaining_s(time.monotonic()) / 2))


PROBE_TIMEOUT_S = 1.0
# Probe intervals start short, so that a recovered node is used again quickly. They then grow, so that a large number of
# clients does not overload a node that is down.
MIN_PROBE_INTERVAL_S = 0.2
MAX_PROBE_INTERVAL_S = 2.0
# An active client refreshes the member list at least this often.
REFRESH_S = 5.0
# The longest time that a node holds a WatchDrain long poll. The response includes the member list, so keeping this
# below REFRESH_S makes a separate refresh unnecessary.
DRAIN_WAIT_S = 4.0
# A client that has been idle for this long stops watching for drains, so that it puts no load on the nodes.
IDLE_S = 30.0


class Discovery:
    """Keeps the router informed about the cluster's members and which of them are serving.

    A node is avoided while it reports that its reads wait for more than `max_read_delay_s`.
    """

    def __init__(
        self, router: Router, connections: ConnectionPool, tracker: PrimaryTracker, max_read_delay_s: float
    ) -> None:
        self.max_read_delay_s = max_read_delay_s
        self._tracker = tracker
        self._router = router
        self._random = router.random
        self._connections = connections
        self._seeds = list(router.seeds)
        self._discover_task: asyncio.Task[QuiesceError | None] | None = None
        self._probe_task: asyncio.Task[None] | None = None
        self._slow_node_task: asyncio.Task[None] | None = None
        self._drain_watch_task: asyncio.Task[None] | None = None
        # Set while `_drain_watch_task` is running, once its initial request for the member list has finished.
        self._drain_known = asyncio.Event()
        self._refreshed_s = 0.0
        self._last_used_s = 0.0
        self._members: node_pb2.MemberList | None = None
        self._members_s = 0.0

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster that receives the calls, or None until its members are known."""
        return self._connections.cluster_id if self._members is not None else None

    def get_recent_members(self) -> node_pb2.MemberList | None:
        """Return the member list if a node has reported it within the last REFRESH_S."""
        return self._members if time.monotonic() - self._members_s < REFRESH_S else None

    async def wait_for_members(self, attempts: RetryState) -> None:
        """Make sure that the router knows the members and the drained node before a call is routed.

        The client's first call discovers the cluster. Any call restarts the background drain watch if it has stopped,
        which happens when the client is idle or moves to another event loop.

        Raises:
            NoAnswer: no node responded before the call timed out.
        """
        was_discovered = self.cluster_id is not None
        if not was_discovered:
            await self._wait_for_first_discovery(attempts)

        self._connections.bind_to_loop()
        if self._drain_watch_task is None:
            # This is the first call in this event loop. Reseed, so that forked workers do not all choose the same
            # nodes and backoff delays.
            self._random.seed()
            self._tracker.schedule_search()

        self._last_used_s = time.monotonic()
        if self._drain_watch_task is None or self._drain_watch_task.done():
            self._drain_watch_task = asyncio.create_task(self._watch_drains(refresh=was_discovered))
        if was_discovered and not self._drain_known.is_set():
            # Proceed even if the refresh times out. At worst, the call goes to the drained node.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(attempts.check_remaining_s(self._last_used_s) / 4):
                    await self._drain_known.wait()

    async def _wait_for_first_discovery(self, attempts: RetryState) -> None:
        """Query the seed addresses, with backoff, until a node reports its cluster or the call times out."""
        while self.cluster_id is None:
            self._connections.bind_to_loop()
            attempts.contacted.update(dict.fromkeys(self._seeds))
            remaining_s = attempts.check_remaining_s(time.monotonic())
            # All callers share one task, because many tasks may make their first call at the same time.
            if self._discover_task is None or self._discover_task.done():
                self._discover_task = asyncio.create_task(self._discover_cluster(grace_s=remaining_s / 4))
            discover_task = self._discover_task
            await asyncio.wait({discover_task}, timeout=remaining_s)
            self._connections.check_usable()
            error = discover_task.result() if discover_task.done() else None
            if error is None:
                continue
            if not (error.retryable or is_outcome_ambiguous(error)):
                raise error
            attempts.last_error = error
            await attempts.back_off()
        attempts.contacted.clear()

    async def _watch_drains(self, *, refresh: bool) -> None:
        """Keep the router informed of which node is drained for a backup, until the client becomes idle.

        A drained node still accepts calls, so no error would make the client avoid it. This background task therefore
        long-polls WatchDrain, which returns the member list when the drained node changes or DRAIN_WAIT_S passes.
        With `refresh`, fetch the member list first.
        """
        try:
            if refresh:
                await self._discover_members(self._list_known_addresses())
            # Release the calls that are waiting for an up-to-date member list.
            self._drain_known.set()

            request = node_pb2.WatchDrainRequest(wait_ms=int(DRAIN_WAIT_S * 1000))
            failures = 0
            while time.monotonic() - self._last_used_s < IDLE_S:
                # Prefer the leader, because it learns of a drain first.
                leader = self._router.leader
                address = leader if leader and not failures else self._random.choice(self._router.addresses)
                try:
                    members = await self._connections.call(
                        address, rpc.Node.WatchDrain.with_request(request), 2 * DRAIN_WAIT_S
                    )
                    self.update_members(members)
                except QuiesceError:
                    # The node is down, overloaded, or too old to support WatchDrain.
                    await asyncio.sleep(min(MIN_PROBE_INTERVAL_S * 2**failures, MAX_PROBE_INTERVAL_S))
                    failures = min(failures + 1, 10)
                else:
                    # The next poll waits until the drained node differs from this one.
                    request.drained_node_id = members.drained_node_id
                    failures = 0
        finally:
            self._drain_known.clear()

    def refresh_members_if_stale(self) -> None:
        """Refresh the member list in the background if it may be out of date.

        Nodes are added and removed over time. Without a refresh, a rarely used client could find that all of its known
        nodes are gone.
        """
        if self._connections.is_closed:
            return
        overdue = time.monotonic() - self._refreshed_s >= REFRESH_S
        if not (overdue or self._router.members_stale):
            return
        if self._discover_task is not None and not self._discover_task.done():
            return
        # Record the refresh even if it fails, otherwise the next call would immediately start another one.
        self._refreshed_s = time.monotonic()
        addresses = self._choose_serving_address() if overdue else self._list_known_addresses()
        self._discover_task = asyncio.create_task(self._discover_members(addresses))

    def start_probing(self) -> None:
        """Start probing the nodes that are not serving. Probing stops when all of them serve again."""
        if self._connections.is_closed:
            return
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe_blocked_nodes())

    def check_slow_node(self, address: str) -> None:
        """After a slow read, ask its node in the background whether it lags. The read may simply have been large."""
        if not self._connections.is_closed and (self._slow_node_task is None or self._slow_node_task.done()):
            self._slow_node_task = asyncio.create_task(self._block_node_if_lagging(address))

    async def _block_node_if_lagging(self, address: str) -> None:
        with contextlib.suppress(QuiesceError):
            if not self._is_usable(await self._connections.call(address, rpc.Node.GetStatus(), PROBE_TIMEOUT_S)):
                self._router.handle_event(NodeNotServing(address), time.monotonic())
                self.start_probing()

    def _is_usable(self, status: node_pb2.NodeStatus) -> bool:
        # A node stays in service for some seconds after its reads have become slow.
        is_prompt = status.readiness.read_delay_ms <= self.max_read_delay_s * 1000
        return is_prompt and status.serving == node_pb2.SERVING_STATE_SERVING

    async def stop(self) -> None:
        """Cancel the background tasks. The next call starts them again, possibly in another event loop."""
        await cancel_tasks(self._discover_task, self._probe_task, self._slow_node_task, self._drain_watch_task)
        self._slow_node_task = None
        self._discover_task = None
        self._probe_task = None
        self._drain_watch_task = None
        # Wake up waiting calls, so that they notice that the client is closed.
        self._drain_known.set()
        self._drain_known = asyncio.Event()

    async def _discover_cluster(self, grace_s: float) -> QuiesceError | None:
        """Query the seed addresses and choose the initial cluster. Return an error if no node responds."""
        survey = await self._tracker.survey_addresses(PROBE_TIMEOUT_S, grace_s)
        if not survey.clusters:
            return self._merge_discovery_errors(survey.errors)
        self.update_members(choose_first_cluster(survey.clusters))
        return None

    async def _discover_members(self, addresses: Iterable[str]) -> QuiesceError | None:
        """Update the member list from whichever address responds first. Return an error if none responds.

        All addresses are queried concurrently, so a node that hangs causes no delay.
        """
        tasks = [asyncio.create_task(self._fetch_members(address)) for address in dict.fromkeys(addresses)]
        errors: list[QuiesceError] = []
        try:
            for response in asyncio.as_completed(tasks):
                try:
                    self.update_members(await response)
                except QuiesceError as error:
                    errors.append(error)
                else:
                    return None
        finally:
            await cancel_tasks(*tasks)
        return self._merge_discovery_errors(errors)

    def _merge_discovery_errors(self, errors: Sequence[QuiesceError]) -> QuiesceError:
        """Reduce the errors of all addresses to one, preferring an explicit rejection over connection failures."""
        if all(is_error(error, reasons.awaiting_restore) for error in errors):
            return reasons.cluster_awaits_restore()
        for error in errors:
            if not is_outcome_ambiguous(error) and not isinstance(error, Unavailable):
                return error
        causes = (error.fields.get("detail", "timed out").rpartition(": ")[2] for error in errors)
        details = "; ".join(dict.fromkeys(causes))
        return Unavailable(addresses=", ".join(self._seeds), seconds=f"{PROBE_TIMEOUT_S:g}", detail=details)

    async def _fetch_members(self, address: str) -> node_pb2.MemberList:
        return await self._connections.call(address, rpc.Node.ListMembers(), PROBE_TIMEOUT_S)

    def update_members(self, member_list: node_pb2.MemberList) -> None:
        """Update the router with the member list that a node reported.

        Raises:
            WrongCluster: the node belongs to another cluster.
        """
        if self.cluster_id is None:
            self._connections.set_cluster_id(member_list.cluster_id)
        elif member_list.cluster_id != self.cluster_id:
            raise WrongCluster(actual=member_list.cluster_id, expected=self.cluster_id)
        self._members = member_list
        self._members_s = time.monotonic()
        members = tuple((member.node_id, member.address) for member in member_list.members)
        self._refreshed_s = time.monotonic()
        self._router.handle_event(
            MembersReported(members, member_list.leader_id, frozenset(member_list.removed_node_ids)), self._refreshed_s
        )
        self._router.handle_event(
            DrainReported(member_list.drained_node_id, member_list.applied_index), self._refreshed_s
        )
        # No error would reveal such a node to a client that sends only stale reads.
        unready = {member.address for member in member_list.members if member.not_ready}
        for address in unready.difference(self._router.list_blocked_nodes(self._refreshed_s)):
            self._router.handle_event(NodeNotServing(address), self._refreshed_s)
            self.start_probing()

    async def _probe_blocked_nodes(self) -> None:
        """Probe the nodes that the router is avoiding, at growing intervals, until none is left."""
        pause_s = MIN_PROBE_INTERVAL_S
        previously_blocked = frozenset[str]()
        while blocked := frozenset(self._router.list_blocked_nodes(time.monotonic())):
            if blocked == previously_blocked:
                pause_s = min(pause_s * 1.5, MAX_PROBE_INTERVAL_S)
            else:
                pause_s = MIN_PROBE_INTERVAL_S
            previously_blocked = blocked
            await asyncio.sleep(pause_s * self._random.uniform(0.75, 1.25))
            await asyncio.gather(*map(self._probe_node, blocked))
            # An unreachable node may have been removed from the cluster.
            await self._discover_members(
                self._choose_serving_address() if self._router.leader else self._list_known_addresses()
            )

    def _choose_serving_address(self) -> list[str]:
        address = self._router.choose_node(RoutingTarget.SERVING, time.monotonic())
        return [address] if address else []

    def _list_known_addresses(self) -> list[str]:
        return [*self._router.addresses, *self._seeds]

    async def _probe_node(self, address: str) -> None:
        try:
            status = await self._connections.call(address, rpc.Node.GetStatus(), PROBE_TIMEOUT_S)
        except QuiesceError:
            self._router.handle_event(NodeFailed(address), time.monotonic())
            return
        if self._is_usable(status):
            self._router.mark_serving(address)
        else:
            self._router.handle_event(NodeNotServing(address), time.monotonic())
