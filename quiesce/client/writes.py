"""Sends writes. Each write is applied exactly once, even if it has to be sent several times.

The cluster keeps the outcome of each write so that it recognises a repeated request. It keeps an outcome until the
client acknowledges the answer. The client therefore acknowledges the greatest number up to which it has every answer
(Ongaro, "Consensus: Bridging Theory and Practice", 6.3).
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import cast

from quiesce.client.calls import LOST_ATTEMPT, Attempts, Calls, Repetition, ambiguous, why
from quiesce.client.routing import To
from quiesce.errors import (
    BatchTooLarge,
    ConstraintViolated,
    DatabaseImporting,
    DatabaseNotImporting,
    DuplicateKey,
    EarlierWriteOpen,
    EngineCluster,
    FailedAfterChange,
    IndexNotBuilt,
    IndexNotMaintained,
    InvalidDocument,
    InvalidRequest,
    NoAnswer,
    NotAuthenticated,
    OutcomeForgotten,
    OutcomeUnknown,
    Overloaded,
    PositionTaken,
    QuiesceError,
    RecordTooLarge,
    SessionExpired,
    StaleVersion,
    UnexpectedFault,
    UnknownClass,
    UnknownDatabase,
    UnknownIndex,
    UnknownRecord,
    UnknownRecordCluster,
    WrongCluster,
    denies_change,
)
from quiesce.limits import BATCH_BYTES, BATCH_OPERATIONS, RECORD_BYTES, counted_operations
from quiesce.records import arguments
from quiesce.v1.record_pb2 import OpenSessionRequest, Operation, WriteRequest, WriteResponse

# The number of outcomes that the cluster keeps for each session.
WINDOW = 1024


class Session:
    """Assigns the sequence numbers of a session's writes, and tracks which writes are open."""

    def __init__(self, session_id: int, window: int = WINDOW) -> None:
        self.session_id = session_id
        self._window = window
        self._next = 1
        self._open: OrderedDict[int, None] = OrderedDict()

    @property
    def acknowledged_through(self) -> int:
        """The greatest number up to which no write is open."""
        return next(iter(self._open), self._next) - 1

    @property
    def room(self) -> int:
        """How many more writes may begin.

        This depends on the distance from the oldest open write, not on the number of open writes. The cluster keeps all
        outcomes after the oldest open write, also those of settled writes.
        """
        return self._window - (self._next - 1 - self.acknowledged_through)

    def begin(self) -> int:
        """Return the number of a new write. Call this only if `room` is above 0."""
        if self.room <= 0:
            raise AssertionError
        number = self._next
        self._next += 1
        self._open[number] = None
        return number

    def settle(self, number: int) -> None:
        """Close a write: the client has its answer, or will not send it again."""
        del self._open[number]


# The part of a write's time that is reserved for settling the write if its answer is lost.
SETTLING = 0.2


# The errors with which the log can refuse a write. Any other answer to a settling request is about that request itself.
STORED_ERRORS = (
    BatchTooLarge, ConstraintViolated, DatabaseImporting, DatabaseNotImporting, DuplicateKey, EngineCluster,
    IndexNotBuilt, IndexNotMaintained, InvalidDocument, InvalidRequest, PositionTaken, RecordTooLarge, StaleVersion,
    UnexpectedFault, UnknownClass, UnknownDatabase, UnknownIndex, UnknownRecord, UnknownRecordCluster,
)  # fmt: skip


def _is_stored_outcome(error: QuiesceError) -> bool:
    """Return whether the error of a settling request is the outcome that the cluster keeps for its number."""
    return isinstance(error, STORED_ERRORS) and not (isinstance(error, InvalidRequest) and error.untyped)


@dataclass(eq=False, slots=True)
class _Number:
    """The sequence number of one write. While it is open, a delayed copy of the request may still take effect."""

    session: Session
    sequence: int
    database: str
    open: bool = True

    def close(self) -> None:
        """Record that the cluster applies nothing more under this number."""
        if self.open:
            self.open = False
            self.session.settle(self.sequence)


class Writes:
    """The writes of one client, in one session at a time.

    If its answer is lost, a write may still be in a socket, in the queue of a node, or in the log of a former leader.
    The client then settles it: it sends a request with the same number and without operations. This request returns the
    answer to the write, or it uses the number up, so that the cluster refuses a delayed copy. No later write or
    consistent read of this client begins before that.
    """

    def __init__(self, calls: Calls, name: str) -> None:
        self._calls = calls
        self._name = name
        self._session: Session | None = None
        self._opening: asyncio.Task[QuiesceError | None] | None = None
        # Writes that wait for a free number, in the order of their arrival.
        self._waiting: deque[asyncio.Future[None]] = deque()
        # How many of them were resumed, but have not run yet.
        self._resumed = 0
        # Numbers that are still open although the call of `write` has ended.
        self._left: set[_Number] = set()
        self._settling: asyncio.Task[None] | None = None
        # Why the last attempt to settle them failed.
        self._unsettled: QuiesceError | None = None
        self._closed = False

    async def write(self, database: str, operations: Iterable[Operation], timeout_s: float | None) -> WriteResponse:
        """Apply a transaction. AsyncClient.write describes arguments and errors."""
        whole = self._calls.attempts("the write", Repetition.SAME, timeout_s)
        await self.settled(whole)
        request = WriteRequest(database=database, operations=operations)
        while True:
            session = await self._room(whole)
            try:
                attempts = whole.part(whole.remaining_s(time.monotonic()) * (1 - SETTLING))
            except QuiesceError:
                # Another write can have its number.
                self._wake()
                raise
            number = _Number(session, session.begin(), database)
            request.session_id = session.session_id
            request.sequence = number.sequence
            request.acknowledged_through = session.acknowledged_through
            try:
                answer = await self._calls.unary(lambda node: node.write, request, attempts, to=To.LEADER)
                number.close()
                return answer
            except SessionExpired as error:
                number.close()
                if self._session is session:
                    self._session = None
                if attempts.unsure:
                    # The first attempt may have been applied before the cluster deleted the session.
                    raise OutcomeUnknown(detail=error.message()) from None
            except QuiesceError as error:
                if not attempts.unsure and denies_change(error):
                    number.close()
                    raise
                whole.last = attempts.last
                return await self._outcome(number, whole)
            finally:
                if number.open:
                    # The caller has received OutcomeUnknown, or has cancelled the call.
                    self._left.add(number)
                    if not self._closed:
                        self._settle_left()
                self._wake()

    async def settled(self, attempts: Attempts) -> None:
        """Wait until every earlier write of this client is settled, so that none can take effect later.

        Raises:
            EarlierWriteOpen: a write could not be settled within the time of the call.
            NotAuthenticated, WrongCluster: the cluster refuses all calls of this client.
        """
        while self._left:
            remaining_s = attempts.started_s + attempts.timeout_s - time.monotonic()
            if remaining_s <= 0:
                raise EarlierWriteOpen(seconds=f"{attempts.timeout_s:g}", detail=why(self._unsettled))
            settling = self._settle_left()
            await asyncio.wait({settling}, timeout=remaining_s)
            if settling.done():
                settling.result()
                refusal = self._unsettled.__cause__ if isinstance(self._unsettled, FailedAfterChange) else None
                if isinstance(refusal, QuiesceError):
                    # Further attempts would be refused too.
                    if isinstance(refusal, NotAuthenticated | WrongCluster):
                        raise type(refusal)(**refusal.fields)
                    seconds = f"{time.monotonic() - attempts.started_s:.3g}"
                    raise EarlierWriteOpen(seconds=seconds, detail=refusal.message())

    async def close(self) -> None:
        """Cancel the tasks that open a session or settle writes."""
        self._closed = True
        tasks = [task for task in (self._opening, self._settling) if task is not None]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _outcome(self, number: _Number, whole: Attempts) -> WriteResponse:
        """Settle a write in the rest of its time, and return its answer.

        Raises:
            OutcomeUnknown: the write may have been applied. If its number is still open, it may also be applied later.
            QuiesceError: the write was refused, or was not applied and never will be.
        """
        answer = await self._settle(number, whole.part(whole.started_s + whole.timeout_s - time.monotonic()))
        if answer.written:
            return answer
        raise whole.given_up()

    async def _settle(self, number: _Number, attempts: Attempts) -> WriteResponse:
        """Close a number, and return the answer to its write. The answer has no records if nothing was applied.

        Raises:
            OutcomeUnknown: the cluster did not answer, refused to answer, or has deleted the outcome.
            QuiesceError: the error with which the write was refused.
        """
        session = number.session
        request = WriteRequest(
            database=number.database,
            session_id=session.session_id,
            sequence=number.sequence,
            acknowledged_through=session.acknowledged_through,
        )
        try:
            answer = await self._calls.unary(lambda node: node.write, request, attempts, to=To.LEADER)
        except (SessionExpired, OutcomeForgotten) as forgotten:
            number.close()
            raise OutcomeUnknown(detail=forgotten.message()) from None
        except QuiesceError as raised:
            error = cast("QuiesceError", raised.__cause__) if isinstance(raised, FailedAfterChange) else raised
            if _is_stored_outcome(error):
                number.close()
                raise error from None
            if error.retryable or ambiguous(error):
                attempts.unsure = True
                raise attempts.given_up() from None
            # This request did not reach the log, so the number stays open.
            raise FailedAfterChange(change=LOST_ATTEMPT, cause=error.message()) from error
        number.close()
        return answer

    def _settle_left(self) -> asyncio.Task[None]:
        """Return the task that settles the open numbers. Concurrent callers share one task."""
        if self._closed:
            raise RuntimeError("the client is closed")
        if self._settling is None or self._settling.done():
            self._settling = asyncio.create_task(self._settle_all())
        return self._settling

    async def _settle_all(self) -> None:
        async def settle(number: _Number) -> None:
            try:
                await self._settle(number, self._calls.attempts("settling a write", Repetition.SAME))
            except QuiesceError as error:
                self._unsettled = error
            if not number.open:
                self._left.discard(number)

        tried: set[_Number] = set()
        while new := self._left - tried:
            tried |= new
            await asyncio.gather(*map(settle, new))
            self._wake()
        if not self._left:
            self._unsettled = None

    async def _room(self, attempts: Attempts) -> Session:
        """Return the session as soon as it accepts another write."""
        while (session := self._session) is None or session.room <= self._resumed:
            if session is None:
                await self._opened(attempts)
                continue
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting.append(turn)
            try:
                async with asyncio.timeout(attempts.remaining_s(time.monotonic())):
                    await turn
            except BaseException as error:
                if turn in self._waiting:
                    self._waiting.remove(turn)
                elif not turn.cancelled():
                    # It was resumed at the same moment. So another write can have its number.
                    self._resumed -= 1
                    self._wake()
                if isinstance(error, TimeoutError):
                    raise Overloaded(node_id="(this client)", waiting=WINDOW, retry_ms=100) from None
                raise
            self._resumed -= 1
        return session

    def _wake(self) -> None:
        """Resume as many waiting writes as the session accepts."""
        room = (WINDOW if self._session is None else self._session.room) - self._resumed
        while self._waiting and room > 0:
            turn = self._waiting.popleft()
            if not turn.done():
                turn.set_result(None)
                self._resumed += 1
                room -= 1

    async def _opened(self, attempts: Attempts) -> None:
        """Wait until there is a session. Writes that begin together share one."""
        if self._opening is None or self._opening.done():
            self._opening = asyncio.create_task(self._open())
        opening = self._opening
        await asyncio.wait({opening}, timeout=attempts.remaining_s(time.monotonic()))
        if opening.done() and (error := opening.result()) is not None:
            if not isinstance(error, NoAnswer):
                raise error
            attempts.asked.update(dict.fromkeys(error.fields["addresses"].split(", ")))
            attempts.last = error
            raise attempts.given_up(time.monotonic() - attempts.started_s)

    async def _open(self) -> QuiesceError | None:
        # A repeated request may open a second session. It is never used, and it expires. These attempts get less time
        # than a write, so that a write that waits for them can report why there is no session.
        attempts = self._calls.attempts("opening a session", Repetition.NONE, self._calls.timeout_s * (1 - SETTLING))
        request = OpenSessionRequest(client=self._name)
        try:
            opened = await self._calls.unary(lambda node: node.records.OpenSession, request, attempts, to=To.LEADER)
        except QuiesceError as error:
            return error
        self._session = Session(opened.session_id)
        return None


def check_batch(operations: Sequence[Operation]) -> None:
    """Check a batch against the limits of docs/limits.md.

    Raises:
        InvalidRequest: the batch is empty, or has an item that is no operation.
        RecordTooLarge, BatchTooLarge: a limit is exceeded.
    """
    given: Sequence[object] = operations
    for place, operation in enumerate(given):
        if not isinstance(operation, Operation):
            needed = "an operation, which `create`, `update` or `delete` returns"
            raise arguments.wrong(f"operations[{place}]", needed, operation)
    if not operations:
        raise InvalidRequest(detail="the write has no operations")
    if (count := counted_operations(operations)) > BATCH_OPERATIONS:
        raise BatchTooLarge(size=count, limit=BATCH_OPERATIONS, unit="operations")
    total = 0
    for operation in operations:
        # The size of the whole message is fast to compute. The bodies are measured only if it is above the limit.
        total += (size := operation.ByteSize())
        if size > RECORD_BYTES and (size := max(_body_sizes(operation), default=0)) > RECORD_BYTES:
            raise RecordTooLarge(size=size, limit=RECORD_BYTES)
    if total > BATCH_BYTES and (total := sum(sum(_body_sizes(one)) for one in operations)) > BATCH_BYTES:
        raise BatchTooLarge(size=total, limit=BATCH_BYTES, unit="bytes")


def _body_sizes(operation: Operation) -> Sequence[int]:
    match operation.WhichOneof("operation"):
        case "create":
            return (len(operation.create.body),)
        case "update":
            return (len(operation.update.body),)
        case "fill":
            return list(map(len, operation.fill.bodies))
        case _:
            return ()
