"""Sends each call to a suitable node, and retries on other nodes until it succeeds or its time is over.

`RetryState` decides how long an attempt may take, whether to retry, and which error to raise at the end. `Discovery`
finds the members, follows which of them is drained, and probes nodes that do not serve until they serve again.
`quiesce.client.routing` chooses the node, and `quiesce.client.sites` chooses the cluster.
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
# A call avoids a failed leader for this long, because the other nodes probably elect a new one.
ELECTION_WAIT_S = 5.0
# The refusal of a retry says nothing about the attempts before it.
LOST_ATTEMPT = "An attempt got no answer, and may have been applied"
# The refusals of a cluster that is not the primary, and of addresses that the client's cluster no longer has.
_ROLE_REFUSALS = (reasons.read_only_cluster, ClusterReplaced)
_ADDRESS_REFUSALS = (WrongCluster, reasons.cluster_awaits_restore)
# The part of its time for which a call waits for a promotion. It needs the rest on the new primary.
_PROMOTION_WAIT_FRACTION = 0.8


class CallDispatcher:
    """The calls of one client. They go to one cluster at a time."""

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
        self.discovery = Discovery(self.router, self.connections, self.tracker)
        self._slots = {target: asyncio.Semaphore(CLIENT_REQUESTS) for target in RoutingTarget}
        # The node that gets the reads that wait now.
        self._batch_address: str | None = None
        self.connections.call_before_disconnect(self._leave_loop)

    async def _leave_loop(self) -> None:
        await self.tracker.stop()
        await self.discovery.stop()
        # A semaphore belongs to the first loop that waits for it.
        self._slots = {target: asyncio.Semaphore(CLIENT_REQUESTS) for target in RoutingTarget}

    def new_retry_state(self, operation: str, idempotency: Idempotency, timeout_s: float | None = None) -> RetryState:
        """Return the state of the attempts for a call that begins now. Error messages name the `operation`."""
        self.connections.check_usable()
        total_s = self.timeout_s if timeout_s is None else arguments.to_seconds("timeout_s", timeout_s)
        return RetryState(operation, idempotency, time.monotonic(), total_s, self._attempt_timeout_s, self._random)

    async def call_any_node(self, call: RpcCall[ResponseT]) -> ResponseT:
        """Make a call that any serving node may answer."""
        attempts = self.new_retry_state(call.method.operation, call.idempotency)
        return await self.call_with_retries(build_selector(call), call.request, attempts)

    async def call_leader(
        self, call: RpcCall[ResponseT], timeout_s: float | None = None, *, may_move: bool = False
    ) -> ResponseT:
        """Make a call that only the leader answers.

        It continues on a new primary only with `may_move`, because a node id, for example, means another node there.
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
        """Call until a node answers, an error cannot be retried, or the time is over."""
        await self.discovery.wait_for_members(attempts)
        self.discovery.refresh_members_if_stale()
        attempts.cluster_id = attempts.cluster_id or self.connections.cluster_id
        slots = self._slots[target]
        await _acquire_request_slot(slots, attempts)
        try:
            while True:
                address = await self._choose_next_node(target, attempts)
                self._assign_cluster(attempts, request)
                timeout_s = attempts.start_attempt(time.monotonic())
                try:
                    response = await self.connections.call_unary(
                        address, select_method, request, attempts.operation, timeout_s
                    )
                except QuiesceError as error:
                    await self._prepare_retry(attempts, address, error)
                else:
                    self.router.handle_event(NodeResponded(address), time.monotonic())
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
        """Yield the answers of a stream. Other nodes are tried only before the first answer.

        The timeout of the call applies to the first answer, and then again to each further answer.
        """
        await self.discovery.wait_for_members(attempts)
        self.discovery.refresh_members_if_stale()
        while True:
            address = await self._choose_next_node(target, attempts)
            self._assign_cluster(attempts, request)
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
                await self._prepare_retry(attempts, address, error, final=delivered)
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

    def _assign_cluster(self, attempts: RetryState, request: Any) -> None:
        """Direct the next attempt to the current cluster.

        Raises:
            ClusterReplaced: the call belongs to a cluster that the client has left.
            FailedAfterChange: that cluster may have applied the call, and the new one would not recognize the retry.
        """
        if self.tracker.former_ids:
            if attempts.maybe_changed:
                with wrap_errors_after_change(LOST_ATTEMPT):
                    self.check_not_moved(attempts.cluster_id)
            elif not attempts.may_move:
                self.check_not_moved(attempts.cluster_id)
            if getattr(request, "min_index", 0):
                # The index may be from the log of a former cluster. A linearizable read is recent enough in any case.
                request.min_index = 0
                request.consistency = READ_CONSISTENCY_LINEARIZABLE
        attempts.cluster_id = self.connections.cluster_id

    async def _prepare_retry(
        self, attempts: RetryState, address: str, error: QuiesceError, *, final: bool = False
    ) -> None:
        """Record a failed attempt. Raise the error of the call, unless another node or a new primary may answer."""
        try:
            self.handle_failed_attempt(attempts, address, error, final=final)
        except NotApplied as refusal:
            if final or not attempts.may_move or not await self.wait_for_primary(attempts, refusal):
                raise

    async def wait_for_primary(self, attempts: RetryState, refusal: NotApplied) -> bool:
        """If a refusal shows that the primary may be elsewhere, search for it. Return whether to retry."""
        if not attempts.cluster_id or not is_error(refusal, *_ROLE_REFUSALS, *_ADDRESS_REFUSALS):
            return False
        attempts.last_error = refusal
        attempts.tried_in_round.clear()
        deadline_s = attempts.started_s + attempts.timeout_s * _PROMOTION_WAIT_FRACTION
        return await self.tracker.wait_for_primary(
            attempts.cluster_id, deadline_s, expects_promotion=is_error(refusal, *_ROLE_REFUSALS)
        )

    async def _choose_next_node(self, target: RoutingTarget, attempts: RetryState) -> str:
        """Return the next node to ask. If all nodes were asked already, pause first."""
        is_first_read = target is RoutingTarget.SERVING and not attempts.tried_in_round
        address = (
            self._choose_node_for_read_batch()
            if is_first_read
            else self.router.choose_node(target, time.monotonic(), attempts.tried_in_round)
        )
        if address is None and target is RoutingTarget.LEADER and self._should_retry_failed_leader(attempts):
            address = self.router.leader
        while address is None:
            await attempts.back_off()
            address = self.router.choose_node(target, time.monotonic())
        attempts.tried_in_round.add(address)
        attempts.address = address
        return address

    def _should_retry_failed_leader(self, attempts: RetryState) -> bool:
        """Return whether to ask the leader that the other nodes name, although no probe has reached it.

        A leader that hangs is replaced within seconds. One that is still named after that may only be too slow for the
        probes, and no other node can answer the call.
        """
        has_waited = time.monotonic() - attempts.started_s >= ELECTION_WAIT_S
        return has_waited and bool(self.router.leader) and self.router.leader not in attempts.tried_in_round

    def _choose_node_for_read_batch(self) -> str | None:
        """Return the node for a read. Reads that leave together share one, and so a call."""
        if self._batch_address is None or not self.connections.read_batcher.has_pending:
            self._batch_address = self.router.choose_node(RoutingTarget.SERVING, time.monotonic())
        return self._batch_address

    def handle_failed_attempt(
        self, attempts: RetryState, address: str, error: QuiesceError, *, final: bool = False
    ) -> None:
        """Record a failed attempt. Raise its error if it was the `final` one, or if another attempt is not useful."""
        now_s = time.monotonic()
        can_retry = attempts.record_failure(self.router, address, error, now_s)
        if is_error(error, reasons.awaiting_restore):
            attempts.awaiting_restore |= {address}
            if attempts.awaiting_restore.issuperset(self.router.addresses):
                error = reasons.cluster_awaits_restore()
                can_retry = False
        if address == self._batch_address:
            # Further reads must not follow those that wait for this node.
            self._batch_address = None
        if self.router.list_blocked_nodes(now_s):
            self.discovery.start_probing()
        if self.router.members_stale:
            self.discovery.refresh_members_if_stale()
        is_down = is_unanswered(error) or isinstance(error, NoLeader)
        if is_error(error, *_ROLE_REFUSALS, *_ADDRESS_REFUSALS) or (is_down and self.tracker.list_foreign_addresses()):
            self.tracker.start_search()
        if final or not can_retry:
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=attempts.maybe_changed):
                raise attempts.choose_final_error(error, now_s)


async def fetch_pages(
    send: Callable[[RpcCall[ResponseT]], Awaitable[ResponseT]], call: RpcCall[ResponseT]
) -> list[ResponseT]:
    """Return all pages of a list, whose method has the fields `page_token` and `next_page_token`."""
    pages: list[Any] = [await send(call)]
    while pages[-1].next_page_token:
        call.request.page_token = pages[-1].next_page_token
        pages.append(await send(call))
    return pages


async def _acquire_request_slot(slots: asyncio.Semaphore, attempts: RetryState) -> None:
    """Wait until fewer than CLIENT_REQUESTS requests are on their way.

    Raises:
        NoAnswer: that took longer than the call may take.
    """
    if not slots.locked():
        await slots.acquire()
        return
    remaining_s = attempts.check_remaining_s(time.monotonic())
    try:
        async with asyncio.timeout(remaining_s):
            await slots.acquire()
    except TimeoutError:
        detail = f"{CLIENT_REQUESTS:,} earlier requests of this client have no answer yet"
        raise NoAnswer(addresses="the cluster", seconds=f"{remaining_s:.3g}", detail=detail) from None


# After a timeout, the next attempt gets this much more time. So calls that always take long can succeed.
TIMEOUT_GROWTH = 1.5
INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 1.0
# If less time than this is left, no further attempt is started.
MIN_ATTEMPT_S = 0.05


def is_unanswered(error: QuiesceError) -> bool:
    """Whether the error only says that no answer arrived."""
    return isinstance(error, Unavailable | DeadlineExceeded | OutcomeUnknown)


def is_outcome_ambiguous(error: QuiesceError) -> bool:
    """Whether the call may have taken effect although it failed."""
    if isinstance(error, NotApplied) or (isinstance(error, Unavailable) and error.never_sent):
        return False
    return is_unanswered(error)


def describe_failure(error: QuiesceError | None) -> str:
    """Return why an attempt failed, without its time and nodes."""
    if error is None or type(error) is DeadlineExceeded:
        return "the time is over"
    # The end of the detail says most, as in "failed to connect to all addresses: Connection refused".
    return error.fields["detail"].rpartition(": ")[2] if "detail" in error.fields else error.message()


def to_routing_event(address: str, error: QuiesceError) -> RoutingEvent:
    """Return what an error says about the node that sent it."""
    match error:
        case NotLeader():
            return NodeNotLeading(address, error.fields.get("leader_address", ""))
        case NoLeader() | OutcomeUnknown():
            return NodeNotLeading(address, "")
        case OutOfService():
            return NodeNotServing(address)
        case Unavailable() | DeadlineExceeded():
            return NodeFailed(address)
        case _:
            return NodeResponded(address)


@dataclass(slots=True)
class RetryState:
    """The state of a call's attempts. Times are seconds of the monotonic clock."""

    operation: str
    idempotency: Idempotency
    started_s: float
    # For all attempts together.
    timeout_s: float
    # For the first attempt. `start_attempt` gives later ones more.
    attempt_timeout_s: float
    random: Random
    # The node that was asked last.
    address: str = ""
    # A round asks each node once. `back_off` ends it.
    tried_in_round: set[str] = field(default_factory=set)
    # The nodes that have answered that they wait for a restore.
    awaiting_restore: frozenset[str] = frozenset()
    timeout_count: int = 0
    backoff_count: int = 0
    # Some attempt may have taken effect although it failed.
    maybe_applied: bool = False
    last_error: QuiesceError | None = None
    # The current attempt has less than its usual time, because the call ends.
    attempt_shortened: bool = False
    # For error messages: the nodes that were asked in any round, in order.
    contacted: dict[str, None] = field(default_factory=dict)
    # For error messages: the seconds of the whole call, if these attempts are a part of it.
    reported_timeout_s: float = 0.0
    # The cluster that was asked last, and whether the call may continue on a cluster that has replaced it.
    cluster_id: str = ""
    may_move: bool = True

    @property
    def maybe_changed(self) -> bool:
        """Whether a failed attempt may have changed something."""
        return self.maybe_applied and self.idempotency is not Idempotency.READ_ONLY

    def pin_to_cluster(self, cluster_id: str) -> None:
        """Keep the call on the cluster from which its session or position comes. An empty id allows any cluster."""
        self.cluster_id = cluster_id
        self.may_move = not cluster_id

    def derive_with_timeout(self, timeout_s: float) -> RetryState:
        """Return the attempts for a part of this call. Their errors name the time and the nodes of the whole call."""
        return RetryState(
            self.operation,
            self.idempotency,
            time.monotonic(),
            round(max(0.0, timeout_s), 2),
            self.attempt_timeout_s,
            self.random,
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
        """Begin an attempt, and return the seconds it may take.

        Raises:
            QuiesceError: no time is left.
        """
        remaining_s = self.check_remaining_s(now_s)
        base_timeout_s = min(self.attempt_timeout_s, self.timeout_s / 3)
        self.attempt_shortened = remaining_s < base_timeout_s
        if self.idempotency is Idempotency.NOT_IDEMPOTENT:
            # There is no other attempt after a lost answer, so this attempt gets all the time.
            return remaining_s
        limit_s = min(remaining_s, base_timeout_s * TIMEOUT_GROWTH**self.timeout_count)
        # If the rest would be too short for another attempt, this attempt gets all of the remaining time.
        return remaining_s if remaining_s - limit_s < base_timeout_s / 4 else limit_s

    def record_failure(self, router: Router, address: str, error: QuiesceError, now_s: float) -> bool:
        """Record why an attempt failed, and return whether another attempt is useful."""
        router.handle_event(to_routing_event(address, error), now_s)
        self.contacted[address] = None
        # That another node leads does not explain why the leader gave no answer. Neither does the timeout of a last
        # attempt that had only a few milliseconds.
        explains_nothing = isinstance(error, NotLeader) or (
            self.attempt_shortened and isinstance(error, DeadlineExceeded)
        )
        if self.last_error is None or not explains_nothing:
            self.last_error = error
        self.timeout_count += isinstance(error, DeadlineExceeded)
        if is_outcome_ambiguous(error):
            self.maybe_applied = True
            return self.idempotency is not Idempotency.NOT_IDEMPOTENT
        return error.retryable

    def choose_final_error(self, error: QuiesceError, now_s: float) -> QuiesceError:
        """Return the error to raise if no other attempt is made."""
        return self.build_timeout_error(max(now_s - self.started_s, 0.1)) if is_outcome_ambiguous(error) else error

    def build_timeout_error(self, waited_s: float | None = None) -> QuiesceError:
        """Return the error to raise if no time is left, or after `waited_s` seconds.

        It names the time and the nodes of the whole call. It is NotApplied or OutcomeUnknown.
        """
        addresses = ", ".join(self.contacted) or "any node"
        seconds = f"{round(waited_s or self.reported_timeout_s or self.timeout_s, 1):g}"
        if self.maybe_changed:
            return OutcomeUnknown(
                detail=f"no answer from {addresses} within {seconds} s: {describe_failure(self.last_error)}"
            )
        if self.last_error is None or is_unanswered(self.last_error):
            return NoAnswer(addresses=addresses, seconds=seconds, detail=describe_failure(self.last_error))
        if isinstance(self.last_error, NotLeader) and (leader := self.last_error.fields.get("leader_address")):
            return NoAnswer(
                addresses=leader, seconds=seconds, detail="it is the leader, but cannot be reached from here"
            )
        return self.last_error

    async def back_off(self) -> None:
        """Pause before the same nodes are asked again. The pauses grow, and vary at random.

        Raises:
            QuiesceError: no time is left.
        """
        backoff_s = min(INITIAL_BACKOFF_S * 2**self.backoff_count, MAX_BACKOFF_S) * self.random.uniform(0.5, 1.0)
        if self.last_error is not None and "retry_ms" in self.last_error.fields:
            # Wait at least as long as the server asked. The random factor spreads clients that were refused together.
            retry_after_s = float(self.last_error.fields["retry_ms"]) / 1000
            backoff_s = max(backoff_s, retry_after_s * self.random.uniform(1.0, 1.5))
        self.backoff_count += 1
        self.tried_in_round.clear()
        # Half of the remaining time is kept for a last attempt.
        await asyncio.sleep(min(backoff_s, self.check_remaining_s(time.monotonic()) / 2))


PROBE_TIMEOUT_S = 1.0
# Seconds between probes. The first ones are short, so that a recovered node is soon used again. They grow, because many
# clients must not overload a node that is down.
MIN_PROBE_INTERVAL_S = 0.2
MAX_PROBE_INTERVAL_S = 2.0
# A client that makes calls asks for the members at least this often.
REFRESH_S = 5.0
# A node answers WatchDrain after this time at the latest. It is less than REFRESH_S, so the answer replaces that call.
DRAIN_WAIT_S = 4.0
# A client without calls for this time stops following drains, so that it costs the nodes nothing.
IDLE_S = 30.0


class Discovery:
    """Asks nodes for the members, and whether they serve."""

    def __init__(self, router: Router, connections: ConnectionPool, tracker: PrimaryTracker) -> None:
        self._tracker = tracker
        self._router = router
        self._random = router.random
        self._connections = connections
        self._seeds = list(router.seeds)
        self._discover_task: asyncio.Task[QuiesceError | None] | None = None
        self._probe_task: asyncio.Task[None] | None = None
        self._drain_watch_task: asyncio.Task[None] | None = None
        # Set while `_drain_watch_task` runs, after the members were requested for the first time.
        self._drain_known = asyncio.Event()
        self._refreshed_s = self._last_used_s = 0.0
        self._has_members = False

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster that gets the calls, or None until its members are known."""
        return self._connections.cluster_id if self._has_members else None

    async def wait_for_members(self, attempts: RetryState) -> None:
        """Wait until the members and the drained node are known, or until the call has no time left.

        Raises:
            NoAnswer: no node answered.
        """
        known_cluster_id = self.cluster_id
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
            if not discover_task.done() or (error := discover_task.result()) is None:
                continue
            if not (error.retryable or is_outcome_ambiguous(error)):
                raise error
            attempts.last_error = error
            await attempts.back_off()
        if known_cluster_id is None:
            attempts.contacted.clear()
        self._connections.bind_to_loop()
        if self._drain_watch_task is None:
            # This is the first call in this event loop. Forked workers must not all choose the same nodes and pauses.
            self._random.seed()
            self._tracker.schedule_search()
        self._last_used_s = time.monotonic()
        if self._drain_watch_task is None or self._drain_watch_task.done():
            self._drain_watch_task = asyncio.create_task(self._watch_drains(refresh=known_cluster_id is not None))
        if known_cluster_id is not None and not self._drain_known.is_set():
            # Without an answer the call continues: at worst it reaches the drained node.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(attempts.check_remaining_s(self._last_used_s) / 4):
                    await self._drain_known.wait()

    async def _watch_drains(self, *, refresh: bool) -> None:
        """Keep a call of WatchDrain open until the client is idle. With `refresh`, first ask for the members.

        A node that a backup drains refuses no call, so a refusal cannot tell the client to avoid it.
        """
        try:
            if refresh:
                await self._discover_members(self._list_known_addresses())
            self._drain_known.set()
            request = node_pb2.WatchDrainRequest(wait_ms=int(DRAIN_WAIT_S * 1000))
            failures = 0
            while time.monotonic() - self._last_used_s < IDLE_S:
                # The leader learns of a drain first.
                leader = self._router.leader
                address = leader if leader and not failures else self._random.choice(self._router.addresses)
                try:
                    members = await self._connections.call(
                        address, rpc.Node.WatchDrain.with_request(request), 2 * DRAIN_WAIT_S
                    )
                    self.update_members(members)
                except QuiesceError:
                    # The node is down or overloaded, or its version lacks the method.
                    await asyncio.sleep(min(MIN_PROBE_INTERVAL_S * 2**failures, MAX_PROBE_INTERVAL_S))
                    failures = min(failures + 1, 10)
                else:
                    request.drained_node_id = members.drained_node_id
                    failures = 0
        finally:
            self._drain_known.clear()

    def refresh_members_if_stale(self) -> None:
        """Ask for the members in the background if they may have changed.

        Nodes are added and removed. Without this, a client that is rarely used could find that all nodes it knows are
        gone.
        """
        if self._connections.is_closed:
            return
        overdue = time.monotonic() - self._refreshed_s >= REFRESH_S
        if not (overdue or self._router.members_stale) or (
            self._discover_task is not None and not self._discover_task.done()
        ):
            return
        # This counts even if no node answers. Otherwise the next call would ask again at once.
        self._refreshed_s = time.monotonic()
        addresses = self._choose_serving_address() if overdue else self._list_known_addresses()
        self._discover_task = asyncio.create_task(self._discover_members(addresses))

    def start_probing(self) -> None:
        """Start to probe the nodes that do not serve. The probes end when all nodes serve."""
        if self._connections.is_closed:
            return
        if self._probe_task is None or self._probe_task.done():
            self._probe_task = asyncio.create_task(self._probe_blocked_nodes())

    async def stop(self) -> None:
        """Cancel the background tasks. The next call starts them again, possibly in another event loop."""
        await cancel_tasks(self._discover_task, self._probe_task, self._drain_watch_task)
        self._discover_task = None
        self._probe_task = None
        self._drain_watch_task = None
        # Calls that still wait must learn that the client is closed.
        self._drain_known.set()
        self._drain_known = asyncio.Event()

    async def _discover_cluster(self, grace_s: float) -> QuiesceError | None:
        """Choose the first cluster among those at the given addresses. Return the error if no node answers."""
        survey = await self._tracker.survey_addresses(PROBE_TIMEOUT_S, grace_s)
        if not survey.clusters:
            return self._merge_discovery_errors(survey.errors)
        self.update_members(choose_first_cluster(survey.clusters))
        return None

    async def _discover_members(self, addresses: Iterable[str]) -> QuiesceError | None:
        """Ask all addresses at once, and use the first answer. Return the error if no node answers.

        So a node that hangs causes no delay.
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
        if all(is_error(error, reasons.awaiting_restore) for error in errors):
            return reasons.cluster_awaits_restore()
        for error in errors:
            if not is_outcome_ambiguous(error) and not isinstance(error, Unavailable):
                return error
        causes = (error.fields.get("detail", "no answer in time").rpartition(": ")[2] for error in errors)
        details = "; ".join(dict.fromkeys(causes))
        return Unavailable(addresses=", ".join(self._seeds), seconds=f"{PROBE_TIMEOUT_S:g}", detail=details)

    async def _fetch_members(self, address: str) -> node_pb2.MemberList:
        return await self._connections.call(address, rpc.Node.ListMembers(), PROBE_TIMEOUT_S)

    def update_members(self, member_list: node_pb2.MemberList) -> None:
        """Store the members that a node has reported.

        Raises:
            WrongCluster: the node belongs to another cluster.
        """
        if self.cluster_id is None:
            self._connections.set_cluster_id(member_list.cluster_id)
            self._has_members = True
        elif member_list.cluster_id != self.cluster_id:
            raise WrongCluster(actual=member_list.cluster_id, expected=self.cluster_id)
        members = tuple((member.node_id, member.address) for member in member_list.members)
        self._refreshed_s = time.monotonic()
        self._router.handle_event(
            MembersReported(members, member_list.leader_id, frozenset(member_list.removed_node_ids)), self._refreshed_s
        )
        self._router.handle_event(
            DrainReported(member_list.drained_node_id, member_list.applied_index), self._refreshed_s
        )

    async def _probe_blocked_nodes(self) -> None:
        pause_s = MIN_PROBE_INTERVAL_S
        previously_blocked = frozenset[str]()
        while blocked := frozenset(self._router.list_blocked_nodes(time.monotonic())):
            pause_s = (
                min(pause_s * 1.5, MAX_PROBE_INTERVAL_S) if blocked == previously_blocked else MIN_PROBE_INTERVAL_S
            )
            previously_blocked = blocked
            await asyncio.sleep(pause_s * self._random.uniform(0.75, 1.25))
            await asyncio.gather(*map(self._probe_node, blocked))
            # A node that does not answer may have been removed.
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
        if status.serving == node_pb2.SERVING_STATE_SERVING:
            self._router.mark_serving(address)
        else:
            self._router.handle_event(NodeNotServing(address), time.monotonic())
