"""Sends writes. Each write is applied exactly once, even if it has to be sent several times.

The cluster keeps the outcome of each write so that it recognises a repeated request. It keeps an outcome until the
client acknowledges the answer. The client therefore acknowledges the greatest number up to which it has every answer
(Ongaro, "Consensus: Bridging Theory and Practice", 6.3).

A session belongs to one cluster. A promoted standby has the writes of the old primary, but not its sessions. So a write
is sent to a new primary only if the old primary has certainly not applied it.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import cast

from quiesce import reasons
from quiesce.client.calls import LOST_ATTEMPT, CallDispatcher, RetryState, describe_failure, is_outcome_ambiguous
from quiesce.client.connections import cancel_tasks
from quiesce.client.routing import RoutingTarget
from quiesce.errors import (
    FINAL_OUTCOME_FIELD,
    BatchTooLarge,
    ClusterReplaced,
    FailedAfterChange,
    InvalidRequest,
    NoAnswer,
    NotApplied,
    NotAuthenticated,
    OutcomeUnknown,
    QuiesceError,
    WrongCluster,
    denies_change,
    is_error,
)
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, RECORD_BYTES, count_operations
from quiesce.records import arguments
from quiesce.rpc.method import Idempotency
from quiesce.v1.records_pb2 import OpenSessionRequest, Operation, WriteRequest, WriteResponse

# The number of outcomes that the cluster keeps for each session.
SESSION_WINDOW = 1024


class ClientSession:
    """Assigns the sequence numbers of a session's writes, and tracks which writes are open."""

    def __init__(self, session_id: int, window: int = SESSION_WINDOW, *, cluster_id: str = "") -> None:
        self.cluster_id = cluster_id
        self.session_id = session_id
        self._window = window
        self._next_sequence = 1
        self._open_sequences: OrderedDict[int, None] = OrderedDict()

    @property
    def acknowledged_through(self) -> int:
        """The greatest number up to which no write is open."""
        return next(iter(self._open_sequences), self._next_sequence) - 1

    @property
    def free_slots(self) -> int:
        """How many more writes may begin.

        This depends on the distance from the oldest open write, not on the number of open writes. The cluster keeps all
        outcomes after the oldest open write, also those of settled writes.
        """
        return self._window - (self._next_sequence - 1 - self.acknowledged_through)

    def check_cluster(self, required_id: str) -> None:
        """Raise ClusterReplaced if a write requires another cluster than the session's. An empty id allows any."""
        if required_id not in ("", self.cluster_id):
            raise ClusterReplaced(successor_id=self.cluster_id)

    def allocate_sequence(self) -> int:
        """Return the number of a new write. Call this only if `free_slots` is above 0."""
        if self.free_slots <= 0:
            raise AssertionError
        sequence = self._next_sequence
        self._next_sequence += 1
        self._open_sequences[sequence] = None
        return sequence

    def settle_sequence(self, sequence: int) -> None:
        """Close a write: the client has its answer, or will not send it again."""
        del self._open_sequences[sequence]


# The part of a write's time that is reserved for settling the write if its answer is lost.
SETTLE_TIME_FRACTION = 0.2


@dataclass(eq=False, slots=True)
class _PendingWrite:
    """The sequence number of one write. While it is open, a delayed copy of the request may still take effect."""

    session: ClientSession
    sequence: int
    database: str
    open: bool = True

    def close(self) -> None:
        """Record that the cluster applies nothing more under this number."""
        if self.open:
            self.open = False
            self.session.settle_sequence(self.sequence)


class SessionWriter:
    """The writes of one client, in one session at a time.

    If its answer is lost, a write may still be in a socket, in the queue of a node, or in the log of a former leader.
    The client then settles it: it sends a request with the same number and without operations. This request returns the
    answer to the write, or it uses the number up, so that the cluster refuses a delayed copy. No later write or
    consistent read of this client begins before that.
    """

    def __init__(self, calls: CallDispatcher, name: str) -> None:
        self._calls = calls
        self._client_name = name
        self._session: ClientSession | None = None
        self._open_task: asyncio.Task[QuiesceError | None] | None = None
        # Writes that wait for a free number, in the order of their arrival.
        self._waiters: deque[asyncio.Future[None]] = deque()
        # How many of them were resumed, but have not run yet.
        self._woken_waiters = 0
        # Numbers that are still open although the call of `write` has ended.
        self._abandoned_writes: set[_PendingWrite] = set()
        self._settle_task: asyncio.Task[None] | None = None
        # Why the last attempt to settle them failed.
        self._settle_error: QuiesceError | None = None
        # The process to which the session belongs.
        self._pid = os.getpid()
        calls.connections.call_before_disconnect(self._leave_loop)

    async def write(
        self,
        database: str,
        operations: Iterable[Operation],
        timeout_s: float | None,
        *,
        cluster_id: str = "",
        database_id: int = 0,
        statement_id: int = 0,
        undoes: Iterable[int] = (),
        statement_continues: bool = False,
    ) -> WriteResponse:
        """Apply a transaction. AsyncDatabase.write describes arguments and errors."""
        call_attempts = self._calls.new_retry_state("the write", Idempotency.IDEMPOTENT, timeout_s)
        await self.wait_until_settled(call_attempts)
        request = arguments.build_message(
            WriteRequest,
            database_id=database_id,
            statement_id=statement_id,
            undoes=undoes,
            statement_continues=statement_continues,
            database=database,
            operations=operations,
        )
        while True:
            try:
                return await self._write_in_session(request, call_attempts, cluster_id)
            except NotApplied as refusal:
                # The session stores the refusal, so even a retry on the same cluster needs a new sequence number.
                if not await self._calls.wait_for_primary(call_attempts, refusal):
                    raise

    async def _write_in_session(
        self, request: WriteRequest, call_attempts: RetryState, required_cluster_id: str
    ) -> WriteResponse:
        """Send a write to the current cluster. `call_attempts.cluster_id` names the cluster that has got it, if any."""
        while True:
            call_attempts.cluster_id = ""
            session = await self._wait_for_session_slot(call_attempts)
            try:
                session.check_cluster(required_cluster_id)
                attempts = call_attempts.derive_with_timeout(
                    call_attempts.check_remaining_s(time.monotonic()) * (1 - SETTLE_TIME_FRACTION)
                )
            except QuiesceError:
                # Another write can have its number.
                self._wake_waiting_writes()
                raise
            call_attempts.cluster_id = session.cluster_id
            attempts.pin_to_cluster(session.cluster_id)
            pending = _PendingWrite(session, session.allocate_sequence(), request.database)
            request.session_id = session.session_id
            request.sequence = pending.sequence
            request.acknowledged_through = session.acknowledged_through
            try:
                response = await self._calls.call_with_retries(
                    lambda node: node.write, request, attempts, target=RoutingTarget.LEADER
                )
                pending.close()
                return response
            except QuiesceError as error:
                if is_error(error, reasons.session_expired):
                    pending.close()
                    if self._session is session:
                        self._session = None
                    if attempts.maybe_applied:
                        # The first attempt may have been applied before the cluster deleted the session.
                        raise OutcomeUnknown(detail=error.message()) from None
                    continue
                if not attempts.maybe_applied and denies_change(error):
                    pending.close()
                    raise
                call_attempts.last_error = attempts.last_error
                return await self._resolve_write_outcome(pending, call_attempts)
            finally:
                if pending.open:
                    # The caller has received OutcomeUnknown, or has cancelled the call.
                    self._abandoned_writes.add(pending)
                    if not self._calls.connections.is_closed:
                        self._start_settle_task()
                self._wake_waiting_writes()

    async def wait_until_settled(self, attempts: RetryState) -> None:
        """Wait until every earlier write of this client is settled, so that none can take effect later.

        Raises:
            EarlierWriteOpen: a write could not be settled within the time of the call.
            NotAuthenticated, WrongCluster: the cluster refuses all calls of this client.
        """
        self._drop_inherited_session()
        while self._abandoned_writes:
            remaining_s = attempts.started_s + attempts.timeout_s - time.monotonic()
            if remaining_s <= 0:
                raise reasons.earlier_write_open(
                    seconds=f"{attempts.timeout_s:g}", detail=describe_failure(self._settle_error)
                )
            settle_task = self._start_settle_task()
            await asyncio.wait({settle_task}, timeout=remaining_s)
            self._calls.connections.check_usable()
            if settle_task.done():
                settle_task.result()
                refusal = self._settle_error.__cause__ if isinstance(self._settle_error, FailedAfterChange) else None
                if isinstance(refusal, QuiesceError):
                    # Further attempts would be refused too.
                    if isinstance(refusal, NotAuthenticated | WrongCluster):
                        raise refusal.kind(**refusal.fields)
                    seconds = f"{time.monotonic() - attempts.started_s:.3g}"
                    raise reasons.earlier_write_open(seconds=seconds, detail=refusal.message())

    def _drop_inherited_session(self) -> None:
        """After a fork, leave the session and its open writes to the parent.

        If two processes used the same sequence number, the cluster would take the second write for a retry of the
        first, and acknowledge it without applying it.
        """
        if self._pid != os.getpid():
            self._pid = os.getpid()
            self._session = None
            self._abandoned_writes.clear()

    async def _leave_loop(self) -> None:
        """Cancel the tasks that open a session or settle writes. The next call starts them again."""
        await cancel_tasks(self._open_task, self._settle_task)
        self._open_task = None
        self._settle_task = None
        if self._waiters:
            # Writes that wait for a sequence number must learn that the client is closed.
            self._session = None
            self._wake_waiting_writes()

    async def _resolve_write_outcome(self, pending: _PendingWrite, call_attempts: RetryState) -> WriteResponse:
        """Settle a write in the rest of its time, and return its answer.

        Raises:
            OutcomeUnknown: the write may have been applied. If its number is still open, it may also be applied later.
            QuiesceError: the write was refused, or was not applied and never will be.
        """
        response = await self._settle_write(
            pending,
            call_attempts.derive_with_timeout(call_attempts.started_s + call_attempts.timeout_s - time.monotonic()),
        )
        if response.written:
            return response
        raise call_attempts.build_timeout_error()

    async def _settle_write(self, pending: _PendingWrite, attempts: RetryState) -> WriteResponse:
        """Close a number, and return the answer to its write. The answer has no records if nothing was applied.

        Raises:
            OutcomeUnknown: the cluster did not answer, refused to answer, has deleted the outcome, or was replaced.
            QuiesceError: the error with which the write was refused.
        """
        session = pending.session
        attempts.pin_to_cluster(session.cluster_id)
        request = WriteRequest(
            database=pending.database,
            session_id=session.session_id,
            sequence=pending.sequence,
            acknowledged_through=session.acknowledged_through,
        )
        try:
            response = await self._calls.call_with_retries(
                lambda node: node.write, request, attempts, target=RoutingTarget.LEADER
            )
        except QuiesceError as call_error:
            if is_error(call_error, reasons.session_expired, reasons.outcome_forgotten):
                pending.close()
                raise OutcomeUnknown(detail=call_error.message()) from None
            error = (
                cast("QuiesceError", call_error.__cause__) if isinstance(call_error, FailedAfterChange) else call_error
            )
            if error.fields.pop(FINAL_OUTCOME_FIELD, None):
                pending.close()
                raise error from None
            if session.cluster_id in self._calls.tracker.former_ids:
                # The new primary takes no more changes from the old one, so a read there is final.
                pending.close()
                raise OutcomeUnknown(detail="another cluster has become the primary meanwhile") from None
            if error.retryable or is_outcome_ambiguous(error):
                attempts.maybe_applied = True
                raise attempts.build_timeout_error() from None
            # The error is about this request and not about the write, so the number stays open.
            raise FailedAfterChange(change=LOST_ATTEMPT, cause=error.message()) from error
        pending.close()
        return response

    def _start_settle_task(self) -> asyncio.Task[None]:
        """Return the task that settles the open numbers. Concurrent callers share one task."""
        self._calls.connections.bind_to_loop()
        if self._settle_task is None or self._settle_task.done():
            self._settle_task = asyncio.create_task(self._settle_abandoned_writes())
        return self._settle_task

    async def _settle_abandoned_writes(self) -> None:
        async def try_settle_write(pending: _PendingWrite) -> None:
            try:
                await self._settle_write(
                    pending, self._calls.new_retry_state("settling a write", Idempotency.IDEMPOTENT)
                )
            except QuiesceError as error:
                self._settle_error = error
            if not pending.open:
                self._abandoned_writes.discard(pending)

        tried: set[_PendingWrite] = set()
        while untried := self._abandoned_writes - tried:
            tried |= untried
            await asyncio.gather(*map(try_settle_write, untried))
            self._wake_waiting_writes()
        if not self._abandoned_writes:
            self._settle_error = None

    async def _wait_for_session_slot(self, attempts: RetryState) -> ClientSession:
        """Return the session as soon as it accepts another write."""
        if self._session is not None and self._session.cluster_id in self._calls.tracker.former_ids:
            self._session = None
        while (session := self._session) is None or session.free_slots <= self._woken_waiters:
            if session is None:
                await self._wait_for_session(attempts)
                continue
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            try:
                async with asyncio.timeout(attempts.check_remaining_s(time.monotonic())):
                    await waiter
            except BaseException as error:
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
                elif not waiter.cancelled():
                    # It was resumed at the same moment. So another write can have its number.
                    self._woken_waiters -= 1
                    self._wake_waiting_writes()
                if isinstance(error, TimeoutError):
                    raise reasons.node_overloaded(
                        node_id="(this client)", detail=f"{SESSION_WINDOW} writes are open", retry_ms=100
                    ) from None
                raise
            self._woken_waiters -= 1
        return session

    def _wake_waiting_writes(self) -> None:
        """Resume as many waiting writes as the session accepts."""
        free_slots = (SESSION_WINDOW if self._session is None else self._session.free_slots) - self._woken_waiters
        while self._waiters and free_slots > 0:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                self._woken_waiters += 1
                free_slots -= 1

    async def _wait_for_session(self, attempts: RetryState) -> None:
        """Wait until there is a session. Writes that begin together share one."""
        self._calls.connections.bind_to_loop()
        if self._open_task is None or self._open_task.done():
            self._open_task = asyncio.create_task(self._open_session())
        open_task = self._open_task
        await asyncio.wait({open_task}, timeout=attempts.check_remaining_s(time.monotonic()))
        self._calls.connections.check_usable()
        if open_task.done() and (error := open_task.result()) is not None:
            if not isinstance(error, NoAnswer):
                raise error
            attempts.contacted.update(dict.fromkeys(error.fields["addresses"].split(", ")))
            attempts.last_error = error
            # A write with a longer timeout than the client's has time for another attempt.
            if attempts.check_remaining_s(time.monotonic()) <= self._calls.timeout_s:
                raise attempts.build_timeout_error(time.monotonic() - attempts.started_s)

    async def _open_session(self) -> QuiesceError | None:
        # A repeated request may open a second session. It is never used, and it expires. These attempts get less time
        # than a write, so that a write that waits for them can report why there is no session.
        attempts = self._calls.new_retry_state(
            "opening a session", Idempotency.READ_ONLY, self._calls.timeout_s * (1 - SETTLE_TIME_FRACTION)
        )
        request = OpenSessionRequest(client=self._client_name)
        try:
            response = await self._calls.call_with_retries(
                lambda node: node.records.OpenSession, request, attempts, target=RoutingTarget.LEADER
            )
        except QuiesceError as error:
            return error
        self._session = ClientSession(response.session_id, cluster_id=attempts.cluster_id)
        return None


def check_batch(operations: Sequence[Operation]) -> None:
    """Check a batch against the limits of docs/limits.md.

    Raises:
        InvalidRequest: the batch is empty, or has an item that is no operation.
        RecordTooLarge, BatchTooLarge: a limit is exceeded.
    """
    unchecked: Sequence[object] = operations
    for index, operation in enumerate(unchecked):
        if not isinstance(operation, Operation):
            expected = "an operation, which `create`, `update` or `delete` returns"
            raise arguments.build_argument_error(f"operations[{index}]", expected, operation)
    if not operations:
        raise InvalidRequest(detail="the write has no operations")
    if (count := count_operations(operations)) > BATCH_OPERATIONS:
        raise BatchTooLarge(size=count, limit=BATCH_OPERATIONS, unit="operations")
    total_bytes = 0
    for operation in operations:
        # The size of the whole message is fast to compute. The bodies are measured only if it is above the limit.
        total_bytes += (size_bytes := operation.ByteSize())
        if size_bytes > RECORD_BYTES and (size_bytes := max(_measure_body_sizes(operation), default=0)) > RECORD_BYTES:
            raise reasons.record_too_large(size=size_bytes, limit=RECORD_BYTES)
    if (
        total_bytes > BATCH_BYTES
        and (total_bytes := sum(sum(_measure_body_sizes(operation)) for operation in operations)) > BATCH_BYTES
    ):
        raise BatchTooLarge(size=total_bytes, limit=BATCH_BYTES, unit="bytes")


def _measure_body_sizes(operation: Operation) -> Sequence[int]:
    match operation.WhichOneof("operation"):
        case "create":
            return (len(operation.create.body),)
        case "update":
            return (len(operation.update.body),)
        case "put":
            return (len(operation.put.body),)
        case "fill":
            return list(map(len, operation.fill.bodies))
        case _:
            return ()
