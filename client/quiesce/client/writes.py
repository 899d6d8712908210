"""Sends writes. Each write is applied exactly once, even if it has to be sent several times.

The client opens a session, and gives each write a sequence number within it. The cluster stores the outcome of each
write so that it can recognize a retry, and keeps that outcome until the client acknowledges it. With every request, the
client acknowledges the highest sequence number up to which it has all responses (Ongaro, "Consensus: Bridging Theory
and Practice", 6.3).

A write is "open" while it may still take effect, and "settled" once it has been applied or can no longer be applied.

A session belongs to one cluster. A promoted standby has the old primary's writes but not its sessions, so a write is
sent to a new primary only if it is certain that the old primary did not apply it.
"""

import asyncio
import os
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import cast

from quiesce import clocks
from quiesce.client.calls import CallDispatcher
from quiesce.client.retries import LOST_ATTEMPT, RetryState, describe_failure, is_outcome_ambiguous
from quiesce.client.routing import RoutingTarget
from quiesce.errors import (
    FINAL_OUTCOME_FIELD,
    BatchTooLarge,
    ClusterReplaced,
    EarlierWriteOpen,
    FailedAfterChange,
    InvalidRequest,
    NoAnswer,
    NodeOverloaded,
    NotApplied,
    NotAuthenticated,
    OutcomeForgotten,
    OutcomeUnknown,
    QuiesceError,
    RecordTooLarge,
    SessionExpired,
    ValueRulesChanged,
    WrongCluster,
    denies_change,
)
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, RECORD_BYTES, count_operations
from quiesce.records import arguments
from quiesce.rpc.method import Idempotency
from quiesce.tasks import cancel_tasks
from quiesce.v1.changes_pb2 import StatementPeriod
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
        """The highest sequence number up to which all writes are settled."""
        return next(iter(self._open_sequences), self._next_sequence) - 1

    @property
    def free_slots(self) -> int:
        """How many more writes may start.

        This depends on the distance from the oldest open write rather than on the number of open writes, because the
        cluster keeps every outcome after the oldest open write, even for writes that are already settled.
        """
        return self._window - (self._next_sequence - 1 - self.acknowledged_through)

    def check_cluster(self, required_id: str) -> None:
        """Raise ClusterReplaced if this session does not belong to the required cluster. An empty id allows any."""
        if required_id not in ("", self.cluster_id):
            raise ClusterReplaced(successor_id=self.cluster_id)

    def allocate_sequence(self) -> int:
        """Allocate the sequence number for a new write. `free_slots` must be positive."""
        if self.free_slots <= 0:
            raise AssertionError
        sequence = self._next_sequence
        self._next_sequence += 1
        self._open_sequences[sequence] = None
        return sequence

    def settle_sequence(self, sequence: int) -> None:
        """Mark a write as settled: the client received its response, or will not send it again."""
        del self._open_sequences[sequence]


# The fraction of a write's timeout that is reserved for settling it if its response is lost.
SETTLE_TIME_FRACTION = 0.2


@dataclass(eq=False, slots=True)
class _PendingWrite:
    """The sequence number of one write. While it is open, a delayed copy of the request may still take effect."""

    session: ClientSession
    sequence: int
    database: str
    open: bool = True

    def close(self) -> None:
        """Record that the cluster will not apply anything further under this sequence number."""
        if self.open:
            self.open = False
            self.session.settle_sequence(self.sequence)


class SessionWriter:
    """Sends all writes of one client, using one session at a time.

    A write whose response is lost may still be in a socket buffer, a node's queue, or a former leader's log. The client
    settles it by sending an empty request with the same sequence number. That request either returns the stored outcome
    of the write, or consumes the number so that the cluster rejects a delayed copy. Later writes and consistent reads
    of this client wait until then.
    """

    def __init__(self, calls: CallDispatcher, name: str) -> None:
        self._calls = calls
        self._client_name = name
        self._session: ClientSession | None = None
        self._open_task: asyncio.Task[QuiesceError | None] | None = None
        # Writes that are waiting for a free slot in the session window, in arrival order.
        self._waiters: deque[asyncio.Future[None]] = deque()
        # The number of waiters that were woken but have not run yet. One slot is reserved for each of them.
        self._woken_waiters = 0
        # Writes that are still open even though their `write` call has already failed or been cancelled.
        self._abandoned_writes: set[_PendingWrite] = set()
        self._settle_task: asyncio.Task[None] | None = None
        # Why the last attempt to settle them failed.
        self._settle_error: QuiesceError | None = None
        # The process that owns the session, used to detect a fork.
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
        undoes_period: StatementPeriod | None = None,
        statement_continues: bool = False,
        value_rules_digest: bytes = b"",
    ) -> WriteResponse:
        """Apply the operations atomically and exactly once. See AsyncRawClient.write for the arguments.

        If the cluster rejects the write because it is not the primary, wait for a primary and send the write again.
        """
        call_attempts = self._calls.new_retry_state("the write", Idempotency.IDEMPOTENT, timeout_s)
        await self.wait_for_abandoned_writes(call_attempts)
        request = arguments.build_message(
            WriteRequest,
            database_id=database_id,
            statement_id=statement_id,
            undoes=undoes,
            undoes_period=undoes_period,
            statement_continues=statement_continues,
            value_rules_digest=value_rules_digest,
            database=database,
            operations=operations,
        )
        while True:
            try:
                return await self._write_in_session(request, call_attempts, cluster_id)
            except NotApplied as refusal:
                # The cluster remembers the refusal as the outcome of this sequence number, so resending the same
                # request would fail again. The next iteration allocates a new number.
                if not await self._calls.wait_for_primary(call_attempts, refusal):
                    raise

    async def _write_in_session(
        self, request: WriteRequest, call_attempts: RetryState, required_cluster_id: str
    ) -> WriteResponse:
        """Send a write under a new session sequence number, which lets the cluster deduplicate its retries.

        If sending fails, the next step depends on what is known:

        * The session expired: start over in a new one, unless the write may already have been applied.
        * The write was certainly rejected: raise the error.
        * Otherwise, *settle* it: ask the cluster for its outcome. SETTLE_TIME_FRACTION of the time is kept for this.

        `pending` stays open while the write can still take effect. If it is open on exit, a background task settles it.

        This sets `call_attempts.cluster_id` to the cluster that received the write (empty if it was never sent), so
        that the caller knows which cluster a refusal came from.
        """
        while True:
            call_attempts.cluster_id = ""
            session = await self._wait_for_session_slot(call_attempts)
            try:
                session.check_cluster(required_cluster_id)
                send_timeout_s = call_attempts.check_remaining_s(clocks.monotonic()) * (1 - SETTLE_TIME_FRACTION)
                send_attempts = call_attempts.derive_with_timeout(send_timeout_s)
            except QuiesceError:
                # Pass the unused slot on to another write.
                self._wake_waiting_writes()
                raise

            call_attempts.cluster_id = session.cluster_id
            send_attempts.pin_to_cluster(session.cluster_id)
            pending = _PendingWrite(session, session.allocate_sequence(), request.database)
            request.session_id = session.session_id
            request.sequence = pending.sequence
            request.acknowledged_through = session.acknowledged_through

            try:
                response = await self._calls.call_with_retries(
                    lambda node: node.write, request, send_attempts, target=RoutingTarget.LEADER
                )
                pending.close()
                return response
            except QuiesceError as error:
                if isinstance(error, SessionExpired):
                    pending.close()
                    if self._session is session:
                        self._session = None
                    if send_attempts.maybe_applied:
                        # The first attempt may have been applied before the cluster deleted the session.
                        raise OutcomeUnknown(detail=error.message()) from None
                    continue
                if not send_attempts.maybe_applied and denies_change(error):
                    pending.close()
                    raise
                call_attempts.last_error = send_attempts.last_error
                return await self._resolve_write_outcome(pending, call_attempts, error)
            finally:
                if pending.open:
                    # The call is failing with OutcomeUnknown, or was cancelled.
                    self._abandoned_writes.add(pending)
                    if not self._calls.connections.is_closed:
                        self._start_settle_task()
                self._wake_waiting_writes()

    async def wait_for_abandoned_writes(self, attempts: RetryState) -> None:
        """Wait until no abandoned write can still take effect, so that none is applied after the caller's request.

        A write is abandoned if its call failed or was cancelled before the outcome was known. A background task
        settles each one: the cluster either reports its outcome or guarantees never to apply it. Writes whose calls
        are still running are not awaited. `attempts` provides the caller's deadline.

        Raises:
            EarlierWriteOpen: a write could not be settled before the call timed out.
            NotAuthenticated, WrongCluster: the cluster rejects all calls from this client.
        """
        self._drop_inherited_session()
        while self._abandoned_writes:
            remaining_s = attempts.compute_remaining_s(clocks.monotonic())
            if remaining_s <= 0:
                raise EarlierWriteOpen(seconds=f"{attempts.timeout_s:g}", detail=describe_failure(self._settle_error))
            settle_task = self._start_settle_task()
            await asyncio.wait({settle_task}, timeout=remaining_s)
            self._calls.connections.check_usable()
            if not settle_task.done():
                continue

            # Propagate any unexpected exception from the task.
            settle_task.result()
            # The task leaves its failure in `_settle_error`. FailedAfterChange there wraps the cluster's refusal to
            # answer the settle request, so waiting longer would not help.
            refusal = self._settle_error.__cause__ if isinstance(self._settle_error, FailedAfterChange) else None
            if isinstance(refusal, NotAuthenticated | WrongCluster):
                raise refusal.with_fields()
            if isinstance(refusal, QuiesceError):
                seconds = f"{clocks.monotonic() - attempts.started_s:.3g}"
                raise EarlierWriteOpen(seconds=seconds, detail=refusal.message())

    def _drop_inherited_session(self) -> None:
        """After a fork, leave the session and its open writes to the parent.

        If two processes used the same sequence number, the cluster would mistake the second write for a retry of the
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
            # Wake the writes that are waiting for a slot, so that they notice that the client is closed.
            self._session = None
            self._wake_waiting_writes()

    async def _resolve_write_outcome(
        self, pending: _PendingWrite, call_attempts: RetryState, error: QuiesceError
    ) -> WriteResponse:
        """Use the rest of the call's timeout to settle a write, and return its response if it was applied.

        Raises:
            OutcomeUnknown: the write may have been applied. If it is still open, it may also be applied later.
            QuiesceError: the write was rejected, or was not applied and never will be.
        """
        remaining_s = call_attempts.compute_remaining_s(clocks.monotonic())
        response = await self._settle_write(pending, call_attempts.derive_with_timeout(remaining_s))
        if response.written:
            return response
        if isinstance(refusal := error.__cause__, ValueRulesChanged):
            # The caller can still prepare the write again.
            raise refusal from None
        raise call_attempts.build_timeout_error()

    async def _settle_write(self, pending: _PendingWrite, attempts: RetryState) -> WriteResponse:
        """Find out what happened to an unanswered write, by sending an empty request with the same sequence number.

        The cluster stores one outcome per sequence number, so there are three possible answers:

        * The write was applied: its stored response is returned.
        * The write failed: its stored error, which is marked with FINAL_OUTCOME_FIELD, is raised.
        * The write never arrived: the response has no records. The number is now used, so a delayed copy is rejected.

        `pending.close()` records that the write can no longer take effect, even if its outcome remains unknown.

        Raises:
            OutcomeUnknown: the cluster did not respond, rejected this request, discarded the outcome, or was replaced.
            QuiesceError: the error that the original write failed with.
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
            if isinstance(call_error, SessionExpired | OutcomeForgotten):
                pending.close()
                raise OutcomeUnknown(detail=call_error.message()) from None

            error = call_error
            if isinstance(call_error, FailedAfterChange):
                # The retry layer wraps an error that follows a lost attempt. Classify the underlying error.
                error = cast("QuiesceError", call_error.__cause__)
            is_stored_outcome = error.fields.pop(FINAL_OUTCOME_FIELD, None)
            if is_stored_outcome:
                pending.close()
                raise error from None
            if session.cluster_id in self._calls.tracker.former_ids:
                # The new primary accepts no more changes from the old one, so the write cannot appear there later.
                pending.close()
                raise OutcomeUnknown(detail="another cluster became the primary in the meantime") from None
            if error.retryable or is_outcome_ambiguous(error):
                # The retries ran out. The original write may have been applied, so the error must not deny that.
                attempts.maybe_applied = True
                raise attempts.build_timeout_error() from None
            # The error concerns the settle request rather than the write, so the write remains open.
            raise FailedAfterChange(change=LOST_ATTEMPT, cause=error.message()) from error
        pending.close()
        return response

    def _start_settle_task(self) -> asyncio.Task[None]:
        """Start the task that settles abandoned writes, unless it is already running, and return it."""
        self._calls.connections.bind_to_loop()
        if self._settle_task is None or self._settle_task.done():
            self._settle_task = asyncio.create_task(self._settle_abandoned_writes())
        return self._settle_task

    async def _settle_abandoned_writes(self) -> None:
        """Try once to settle each abandoned write, including writes that are abandoned in the meantime."""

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
        """Wait until the session can accept another write, and return the session. Open one if necessary.

        A session has SESSION_WINDOW slots for writes in flight. Waiting writes are woken in arrival order.
        `_woken_waiters` counts those that were woken but have not run yet, so that a new write cannot take their
        slots. If no slot becomes free before the timeout, raise NodeOverloaded.
        """
        # A session does not survive a switch to a new primary cluster.
        if self._session is not None and self._session.cluster_id in self._calls.tracker.former_ids:
            self._session = None
        while True:
            session = self._session
            if session is None:
                await self._wait_for_session(attempts)
                continue
            if session.free_slots > self._woken_waiters:
                return session

            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            try:
                async with asyncio.timeout(attempts.check_remaining_s(clocks.monotonic())):
                    await waiter
            except BaseException as error:
                if waiter in self._waiters:
                    self._waiters.remove(waiter)
                elif not waiter.cancelled():
                    # This waiter was woken just as it gave up, so pass its slot on to another write.
                    self._woken_waiters -= 1
                    self._wake_waiting_writes()
                if isinstance(error, TimeoutError):
                    raise NodeOverloaded(
                        node_id="(this client)", detail=f"{SESSION_WINDOW} writes are in flight", retry_ms=100
                    ) from None
                raise
            self._woken_waiters -= 1

    def _wake_waiting_writes(self) -> None:
        """Wake one waiting write for each free slot that is not already reserved."""
        free_slots = (SESSION_WINDOW if self._session is None else self._session.free_slots) - self._woken_waiters
        while self._waiters and free_slots > 0:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                self._woken_waiters += 1
                free_slots -= 1

    async def _wait_for_session(self, attempts: RetryState) -> None:
        """Wait for one attempt to open a session, which concurrent writes share. The caller checks for the session."""
        self._calls.connections.bind_to_loop()
        if self._open_task is None or self._open_task.done():
            self._open_task = asyncio.create_task(self._open_session())
        open_task = self._open_task
        await asyncio.wait({open_task}, timeout=attempts.check_remaining_s(clocks.monotonic()))
        self._calls.connections.check_usable()
        error = open_task.result() if open_task.done() else None
        if error is not None:
            if not isinstance(error, NoAnswer):
                raise error
            attempts.contacted.update(dict.fromkeys(error.fields["addresses"].split(", ")))
            attempts.last_error = error
            # Try again only if the write has more than the client's default timeout left.
            if attempts.check_remaining_s(clocks.monotonic()) <= self._calls.timeout_s:
                raise attempts.build_timeout_error(clocks.monotonic() - attempts.started_s)

    async def _open_session(self) -> QuiesceError | None:
        """Open a new session. Return an error instead of raising it, because several writes wait for this task."""
        # A retry may open a second session, which is harmless: it is never used, and expires. The timeout is shorter
        # than a write's, so that a waiting write can still report why no session could be opened.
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


def check_operations(operations: Sequence[Operation]) -> None:
    """Raise InvalidRequest if a batch contains an item that is not an operation."""
    # Widen the type, or the type checker would consider the runtime check below redundant.
    unchecked: Sequence[object] = operations
    for index, operation in enumerate(unchecked):
        if not isinstance(operation, Operation):
            expected = "an operation returned by `create`, `update` or `delete`"
            raise arguments.build_argument_error(f"operations[{index}]", expected, operation)


def check_batch(operations: Sequence[Operation]) -> None:
    """Check a batch against the limits of docs/limits.md.

    Raises:
        InvalidRequest: the batch is empty, or contains an item that is not an operation.
        RecordTooLarge, BatchTooLarge: a limit is exceeded.
    """
    check_operations(operations)
    if not operations:
        raise InvalidRequest(detail="the write has no operations")
    if (count := count_operations(operations)) > BATCH_OPERATIONS:
        raise BatchTooLarge(size=count, limit=BATCH_OPERATIONS, unit="operations")

    # The limits apply to record bodies. The message size is a cheap upper bound, so the bodies are measured only when
    # the message size exceeds a limit.
    total_message_bytes = 0
    for operation in operations:
        message_bytes = operation.ByteSize()
        total_message_bytes += message_bytes
        if message_bytes > RECORD_BYTES:
            largest_body_bytes = max(_measure_body_sizes(operation), default=0)
            if largest_body_bytes > RECORD_BYTES:
                raise RecordTooLarge(size=largest_body_bytes, limit=RECORD_BYTES)
    if total_message_bytes > BATCH_BYTES:
        total_body_bytes = sum(sum(_measure_body_sizes(operation)) for operation in operations)
        if total_body_bytes > BATCH_BYTES:
            raise BatchTooLarge(size=total_body_bytes, limit=BATCH_BYTES, unit="bytes")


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
