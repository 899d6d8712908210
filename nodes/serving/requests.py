"""The way of every request through a node: admission, then a view for a read or a proposal for a change.

* `ClientCalls` checks that a call means this cluster, and that this node serves reads now.
* `UserTokens` finds the user who calls.
* `ViewProvider` provides views that are recent enough.
* `Proposer` turns a request into a command in the log, and returns its result.

The time in a command comes from a clock that follows the clocks of a majority, and never stops or goes back. A lease
ends in log time. If all clocks are set back by an hour, log time must still advance. Otherwise the lease of a dead
owner would last an hour longer. So this clock continues from the latest time it has seen, at the pace of the monotonic
clock. See docs/decisions/0013-log-time.md.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from types import MappingProxyType, TracebackType
from typing import Any
from urllib.parse import unquote

import grpc
import grpc.aio
from google.protobuf.message import Message

from nodes.levels import set_and_check_level
from nodes.raft import Consensus
from nodes.serving.gate import GateState, ServingGate
from nodes.serving.pacing import ProposalPacer
from nodes.state import ReplicatedState
from nodes.state.commands import encode_rejecting_unknown_fields
from nodes.store import StoreView
from quiesce import errors
from quiesce.errors import (
    DamagedStore,
    DeadlineExceeded,
    DiskFailed,
    LevelTooLow,
    NodeOverloaded,
    NoLeader,
    NotAuthenticated,
    OutOfService,
    QuiesceError,
    SessionExpired,
    WrongCluster,
)
from quiesce.text import clock_ms
from quiesce.v1 import peer_pb2, record_pb2
from quiesce.v1.node_pb2 import ClusterLevel
from quiesce.v1.peer_pb2 import Account
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Caller, hash_token
from quiesce_core.server.calls import Context
from quiesce_core.server.server import RpcServer
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot

CLUSTER_ID_KEY = "quiesce-cluster-id"
NODE, RECORDS = "quiesce.v1.Node", "quiesce.v1.Records"
# Their health says whether the node serves clients.
CLIENT_SERVICES = (RECORDS, "quiesce.v1.Databases")
# The maximum number of seconds for a call without a deadline, or with a longer one.
MAX_WAIT_S = 10.0
_RETRY_MS = 100
# A scan or a view is long after this many seconds. Backups prefer a node without long ones.
_LONG_READ_S = 0.2
# One task checks for all readers. The entries that they wait for take longer than this to pass through the log.
_POLL_INTERVAL_S = 0.005
# The clocks of the majority are asked this often. In between, the log clock continues by itself.
_CLOCK_SYNC_INTERVAL_S = 0.05
# If log time is less far ahead of the clocks, it counts as calendar time.
_MIN_CLOCK_LEAD_MS = 250
# If this node does not know a token, it may be new, and the node asks the leader.
_TOKEN_REFRESH_TIMEOUT_S = 2.0
# A node that is cut off misses revocations. So it trusts its tokens for this long after a majority has confirmed them.
TOKEN_TRUST_S = 10.0
_TOKEN_CONFIRM_INTERVAL_S = 2.0
# Commands that make the store grow. Those that are in neither set work on any disk: leases end, nodes are replaced, and
# dropping a database frees space.
_SPACE_CONSUMING_COMMANDS = frozenset(
    {"create_database", "alter_schema", "build_index", "publish_database", "set_key_owners"}
)
# The commands of users that can keep the apply busy, besides writes. All others control the cluster, and never wait.
_PACED_COMMANDS = frozenset(
    {"create_database", "alter_schema", "drop_database", "publish_database", "set_key_owners", "publish_recovered"}
)
# About what the log needs for a write, beside the request. For a small write, this is most of it.
_COMMAND_HEADER_BYTES = 64
# What a backup needs. These commands may use the reserve.
_BACKUP_COMMANDS = frozenset({"open_session", "acquire_lease", "checkpoint"})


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
        on_damage: called with disk damage that a read has found. The node must stop then.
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
        return OutOfService(node_id=self._node_id, detail=f"disk error: {error}", others=self._other_addresses())

    def create_pool(self, name: str, capacity: int) -> Pool:
        """Return a new pool of this node, which refuses with NodeOverloaded."""
        return self.admission.create_pool(
            name, capacity, lambda _, detail: NodeOverloaded(node_id=self._node_id, detail=detail, retry_ms=_RETRY_MS)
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
    reads from another node, and after damage this node stops. A scan ends with NodeOverloaded if its slot is evicted.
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


class ViewProvider:
    """Returns views."""

    def __init__(self, consensus: Consensus, state: ReplicatedState) -> None:
        self._consensus = consensus
        # Keep the state, not its store, because a state transfer replaces the store.
        self._state = state
        self._applied = AppliedIndexWaiter(self._get_applied_index)

    async def open_view(
        self, consistency: record_pb2.ReadConsistency.ValueType, timeout_s: float, min_index: int = 0
    ) -> StoreView:
        """Return a view at log index `min_index` or later. The caller must close it (`with`).

        Raises:
            NoLeader, DeadlineExceeded: a majority did not confirm in time that this node is up to date.
            DeadlineExceeded: this node has not applied `min_index` in time.
        """
        deadline = time.monotonic() + timeout_s
        if consistency != record_pb2.READ_CONSISTENCY_STALE:
            await self._consensus.await_read_barrier(timeout_s=timeout_s)
        if min_index:
            await self._applied.wait(min_index, max(0.0, deadline - time.monotonic()))
        return self._state.store.open_view()

    async def wait_for_session(self, session_id: int, context: Context) -> None:
        """Wait until this node knows the owner of each session up to this id that was opened before the call.

        Raises:
            NoLeader, DeadlineExceeded, NodeOverloaded: this node could not catch up.
        """
        if CALLER.get() is not None and self._state.is_future_session(session_id):
            await self._consensus.await_read_barrier(timeout_s=get_remaining_timeout_s(context))

    def check_session_owner(self, request: record_pb2.WriteRequest) -> None:
        """Check that the caller has opened the session of a write, because anyone can guess the ids of sessions.

        Call `wait_for_session` first: a new leader may not have applied the opening yet.

        Raises:
            SessionExpired: another user has opened it, or may open it before the write is applied.
        """
        caller, session_id, state = CALLER.get(), request.session_id, self._state
        if caller is None or not session_id:
            return
        # In this order, because the applier's thread may open the session in between.
        if state.is_future_session(session_id) or state.get_session_owner(session_id) not in ("", caller.name):
            raise SessionExpired(session_id=session_id)

    def _get_applied_index(self) -> int:
        # Use the index of a view. An entry becomes visible in views shortly after it was applied.
        with self._state.store.open_view() as view:
            return view.applied[0]


class UserTokens:
    """Finds the user of a token, for the guard of the server. Users are replicated state, so this is fast."""

    def __init__(self, reads: ViewProvider, state: ReplicatedState) -> None:
        self._reads = reads
        self._state = state
        # The accounts from which `_tokens` was made: the caller behind each token, and when the token expires.
        self._cached_accounts: Mapping[str, Account] = {}
        self._tokens: dict[str, tuple[Caller, int]] = {}
        # This node has applied all changes from before this time of the monotonic clock.
        self._confirmed_at_s = -math.inf

    async def confirm_periodically(self) -> None:
        """Keep the tokens confirmed, so that no call must wait for that. Runs until cancelled."""
        while True:
            await asyncio.sleep(_TOKEN_CONFIRM_INTERVAL_S)
            with suppress(QuiesceError):
                await self._catch_up(TOKEN_TRUST_S)

    async def authenticate(self, token: str, confirmed: bool) -> Caller:
        """Return the user of a token. `confirmed`: this node was up to date at most TOKEN_TRUST_S seconds ago.

        Raises:
            NotAuthenticated: the token is unknown or has expired, or its user is locked.
            NoLeader: this node does not know the token or must confirm it, and cannot ask the leader.
        """
        caller = self.find_cached_caller(token, confirmed)
        if caller is None:
            try:
                await self._catch_up(_TOKEN_REFRESH_TIMEOUT_S)
            except QuiesceError:
                # Another node may know the token.
                raise NoLeader from None
            caller = self._look_up_token(token)
        if caller is None:
            raise NotAuthenticated(detail="the token is unknown, revoked or expired, or its user is locked")
        return caller

    def find_cached_caller(self, token: str, confirmed: bool) -> Caller | None:
        """Return the user of a token, or None if this node must ask the leader first."""
        is_outdated = confirmed and time.monotonic() - self._confirmed_at_s > TOKEN_TRUST_S
        return None if is_outdated else self._look_up_token(token)

    async def _catch_up(self, timeout_s: float) -> None:
        """Wait until this node has applied all changes that were acknowledged before this call."""
        started_s = time.monotonic()
        (await self._reads.open_view(record_pb2.READ_CONSISTENCY_LINEARIZABLE, timeout_s)).close()
        self._confirmed_at_s = max(self._confirmed_at_s, started_s)

    def _look_up_token(self, token: str) -> Caller | None:
        accounts = self._state.store.state.accounts
        if accounts is not self._cached_accounts:
            self._cached_accounts = accounts
            self._tokens = {
                info.id: (caller, info.expires_ms)
                for account in accounts.values()
                if not account.user.locked
                for caller in [Caller.from_user(account.user)]
                for info in account.user.tokens
            }
        caller, expires_ms = self._tokens.get(hash_token(token), (None, 0))
        return None if expires_ms and expires_ms <= clock_ms() else caller


class AppliedIndexWaiter:
    """Wakes each reader when its index is applied.

    Args:
        applied: returns the index that readers of this node see now.
    """

    def __init__(self, applied: Callable[[], int]) -> None:
        self._applied = applied
        self._waiting: list[tuple[int, int, asyncio.Future[None]]] = []
        self._order = itertools.count()
        self._poll_task: asyncio.Task[None] | None = None

    async def wait(self, index: int, timeout_s: float) -> None:
        """Wait until `index` is applied.

        Raises:
            DeadlineExceeded: it was not applied in time. This node may be behind, or the index comes from another
                cluster.
        """
        if self._applied() >= index:
            return
        reader: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiting, (index, next(self._order), reader))
        if self._poll_task is None:
            self._poll_task = asyncio.create_task(self._wake_waiting_readers())
        try:
            async with asyncio.timeout(timeout_s):
                await reader
        except TimeoutError as error:
            operation = f"waiting for log index {index}, at {self._applied()} now,"
            raise DeadlineExceeded(operation=operation, seconds=f"{timeout_s:g}") from error
        finally:
            # Remove readers that have given up, because their index may never be applied.
            if reader.cancelled():
                self._waiting = [entry for entry in self._waiting if entry[2] is not reader]
                heapq.heapify(self._waiting)

    async def _wake_waiting_readers(self) -> None:
        while self._waiting:
            await asyncio.sleep(_POLL_INTERVAL_S)
            applied = self._applied()
            while self._waiting and self._waiting[0][0] <= applied:
                reader = heapq.heappop(self._waiting)[2]
                if not reader.done():
                    reader.set_result(None)
        self._poll_task = None


class LogClock:
    """Unix milliseconds for commands.

    Args:
        agreed_ms: returns the Unix milliseconds that the clocks of a majority have reached; 0: unknown.
        monotonic: returns seconds.
    """

    def __init__(self, agreed_ms: Callable[[], int], monotonic: Callable[[], float]) -> None:
        self._agreed_ms = agreed_ms
        self._monotonic = monotonic
        self._observed_ms = 0
        self._observed_at_s = self._synced_at_s = monotonic()
        self._synced_at_s -= _CLOCK_SYNC_INTERVAL_S

    def observe(self, log_time_ms: int) -> None:
        """Record a time that the log has reached, whichever node proposed it."""
        now = self._monotonic()
        if log_time_ms > self._observed_ms + int((now - self._observed_at_s) * 1000):
            self._observed_ms, self._observed_at_s = log_time_ms, now

    def now_ms(self) -> int:
        """Return the time for a command that is proposed now."""
        now = self._monotonic()
        if now - self._synced_at_s >= _CLOCK_SYNC_INTERVAL_S:
            self._synced_at_s = now
            self.observe(self._agreed_ms())
        return self._observed_ms + int((now - self._observed_at_s) * 1000)


class Proposer:
    """Proposes commands with the time of the log clock. Writes and changes of databases wait for their user's turn.

    The daemon sets `admit_command` to the method of `FreeSpaceMonitor`, and `compute_work_limit` to that of the state.

    Args:
        consensus: the log.
        clock: the log clock.
        level: returns the level of the cluster.
        apply_seconds: the time that the apply has needed for each user so far.
    """

    def __init__(
        self,
        consensus: Consensus,
        clock: LogClock,
        level: Callable[[], ClusterLevel],
        apply_seconds: Mapping[str, float] = MappingProxyType({}),
    ) -> None:
        self.admit_command: Callable[[int, bool], AbstractContextManager[None]] = lambda _, __: nullcontext()
        self.compute_work_limit: Callable[[str], int] = lambda _: 0
        self.pacer = ProposalPacer(apply_seconds, consensus.get_write_limit)
        self._consensus = consensus
        self._clock = clock
        self._level = level
        # Calendar time minus monotonic time, at the last command.
        self._clock_offset_ms: float | None = None

    def calendar_ms(self) -> int:
        """Return the Unix milliseconds that the clocks of a majority have reached. Unlike log time, it can go back."""
        return self._consensus.get_quorum_time_ms() or clock_ms()

    def check_accepts_writes(self) -> None:
        """Check that this node leads and is not overloaded. What a full disk refuses depends on the command.

        Raises:
            NotLeader, NoLeader, NodeOverloaded: a write would be refused.
        """
        self._consensus.check_can_propose()

    def _check_level(self, command: peer_pb2.Command) -> None:
        """Set the level of a command, and check that the cluster has it.

        Raises:
            LevelTooLow: a member may be unable to apply the command.
            NotLeader, NoLeader, NodeOverloaded: the level is too low here, but this node cannot propose anyway.
        """
        try:
            set_and_check_level(command, self._level())
        except LevelTooLow:
            # Only the leader's level counts. A node that joins has the first level until it has received the state.
            self._consensus.check_can_propose()
            raise

    async def propose(self, *, timeout_s: float, frees_space: bool = False, **command: Any) -> peer_pb2.Outcome:
        """Propose one command, named as in `Command`, and return its outcome. `frees_space`: it may use the reserve.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull: the command was not proposed.
            LevelTooLow: it was not proposed, because a member may be unable to apply it.
            DeadlineExceeded, OutcomeUnknown: the command may take effect.
            QuiesceError: the state machine refused the command for this reason.
        """
        proposed = self._build_command(**command)
        self._check_level(proposed)
        is_for_system = SYSTEM in (proposed.create_database.name, proposed.alter_schema.database)
        may_use_reserve = frees_space or is_for_system or not _BACKUP_COMMANDS.isdisjoint(command)
        needs_space = (
            may_use_reserve or not _SPACE_CONSUMING_COMMANDS.isdisjoint(command) or proposed.set_change_log.enabled
        )
        size = proposed.ByteSize()

        async def propose_now(remaining_s: float) -> peer_pb2.Outcome:
            proposed.time_ms = self._clock.now_ms()
            with self.admit_command(size, may_use_reserve) if needs_space else nullcontext():
                return await self._consensus.propose(proposed, timeout_s=remaining_s)

        if is_for_system or _PACED_COMMANDS.isdisjoint(command):
            return raise_on_failure(await propose_now(timeout_s))
        # The state counts no work of a user for these. Even the repetition of one copies a whole definition.
        return raise_on_failure(
            await self.pacer.propose(proposed.user, propose_now, size=size, timeout_s=timeout_s, alone=True)
        )

    async def propose_writes(
        self, writes: Sequence[bytes], *, timeout_s: float, may_use_reserve: bool = False, is_control: bool = False
    ) -> Sequence[peer_pb2.Outcome]:
        """Propose independent writes, given as encoded WriteRequests. Return the outcome of each.

        `may_use_reserve`: a full disk accepts them. `is_control`: the cluster needs them, so they count for no user.

        Raises:
            NotLeader, NoLeader, NodeOverloaded, DiskFull: nothing was proposed.
            DeadlineExceeded, OutcomeUnknown: the writes may take effect.
        """
        header, size = self._build_command(), sum(map(len, writes))

        async def propose_now(remaining_s: float) -> Sequence[peer_pb2.Outcome]:
            header.time_ms = self._clock.now_ms()
            if not is_control:
                header.work_limit = self.compute_work_limit(header.user)
            with self.admit_command(size, may_use_reserve):
                return await self._consensus.propose_writes(writes, header, timeout_s=remaining_s)

        if is_control:
            return await propose_now(timeout_s)
        log_bytes = size + len(writes) * _COMMAND_HEADER_BYTES
        return await self.pacer.propose(header.user, propose_now, size=log_bytes, timeout_s=timeout_s, alone=False)

    def _build_command(self, **fields: Any) -> peer_pb2.Command:
        """Return a command with the time, and with what the change log needs: the user, and the calendar time."""
        command = peer_pb2.Command(time_ms=self._clock.now_ms(), **fields)
        # Also while the change log is off: a command that is on its way may turn it on.
        if (caller := CALLER.get()) is not None:
            command.user = caller.on_behalf_of or caller.name
        # Delayed messages make the other clocks look late. So this node's clock must agree that log time is ahead.
        if command.time_ms - clock_ms() > _MIN_CLOCK_LEAD_MS:
            lead_ms = command.time_ms - self.calendar_ms()
            command.clock_lead_ms = lead_ms if lead_ms > _MIN_CLOCK_LEAD_MS else 0
        offset_ms = command.time_ms - command.clock_lead_ms - 1000 * time.monotonic()
        if abs(offset_ms - (self._clock_offset_ms or offset_ms)) > CLOCK_TOLERANCE_MS:
            command.clock_jumped = True
        self._clock_offset_ms = offset_ms
        return command


def raise_on_failure(outcome: peer_pb2.Outcome) -> peer_pb2.Outcome:
    """Return an outcome that is no failure.

    Raises:
        QuiesceError: the state machine refused the command for this reason.
    """
    if outcome.HasField("failure"):
        raise build_outcome_error(outcome)
    return outcome


def build_outcome_error(outcome: peer_pb2.Outcome) -> QuiesceError:
    """Return the error of an outcome that is a failure."""
    return errors.build_error_from_reason(outcome.failure.reason, dict(outcome.failure.fields))


async def start_rejecting_server(server: RpcServer, error: QuiesceError) -> None:
    """Start the server of a node that cannot serve clients yet. Calls to services that it does not have get `error`.

    Raises:
        AddressInUse: the address is in use, or does not belong to this machine.
    """
    server.grpc.add_generic_rpc_handlers((RejectingRpcHandler(error),))
    if server.authorizer is not None:
        server.authorizer.not_ready_error = error
    for service in CLIENT_SERVICES:
        await server.set_serving(service, False)
    await server.set_serving("", True)
    await server.start([NODE])


class RejectingRpcHandler(grpc.GenericRpcHandler):
    """Answers all calls to the other services of a node with one error. Add the services that the node has first."""

    def __init__(self, error: QuiesceError) -> None:
        self._error = error

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        """Return the refusal for calls to the services of Quiesce, and None for health and reflection."""
        refused = handler_call_details.method.startswith("/quiesce.v1.")
        # In gRPC's wire format a single message is a stream of one, so this handler fits every method.
        return grpc.stream_stream_rpc_method_handler(self._reject_call) if refused else None

    async def _reject_call(self, _messages: Any, _context: Context) -> None:
        raise self._error
