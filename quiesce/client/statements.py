"""SQL for the clients: connects `quiesce.sql`, which runs in this process, to the cluster.

`quiesce.sql` is synchronous. In a blocking client it runs in the caller's thread, in an asynchronous client in a worker
thread. Either way its reads run in the client's event loop. All reads of a query go to one view on one node.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import is_dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from quiesce.client.answers import Written
from quiesce.client.calls import Attempts, Calls, Repetition, ambiguous
from quiesce.client.connections import Answer, Connection, Request
from quiesce.errors import Overloaded, QuiesceError, ViewClosed
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, Record, arguments, encode_key
from quiesce.sql.catalog import Catalog
from quiesce.sql.execution import ChangingStatement, CommandResult, run_command, run_query
from quiesce.sql.parameters import Parameters
from quiesce.sql.parser import parse
from quiesce.sql.rows import Row
from quiesce.sql.syntax import Select
from quiesce.v1 import record_pb2
from quiesce.v1.database_pb2 import Database, SchemaChange
from quiesce.v1.record_pb2 import Operation

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable, UnaryUnaryMultiCallable

    from quiesce.client.client import AsyncClient

# Maximum number of records for one index key. If a key has more, the query scans the class.
LOOKUP_RECORDS = 10_000
_OPERATION = "the query"
# The worker thread delivers rows in steps: at most this number, or those that it finds within _STEP_S seconds.
_STEP_ROWS = 250
_STEP_S = 0.01
Result = TypeVar("Result")


class Loop(Protocol):
    """The event loop of a client, as another thread uses it."""

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop, and wait for its result."""

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the loop, and do not wait."""


def query(
    client: AsyncClient,
    loop: Loop,
    database: str,
    statement: str | Select,
    values: Sequence[Any] = (),
    named: Mapping[str, Any] | None = None,
) -> Generator[Row]:
    """Parse a query, and return its rows. AsyncClient.query describes the arguments and errors."""
    return run_query(ClientDatabase(client, loop, database), _parsed(statement, values, named))


def command(
    client: AsyncClient,
    loop: Loop,
    database: str,
    statement: str | ChangingStatement,
    values: Sequence[Any] = (),
    named: Mapping[str, Any] | None = None,
) -> CommandResult:
    """Parse and run a statement that changes something. AsyncClient.command describes the arguments and errors."""
    return run_command(ClientDatabase(client, loop, database), _parsed(statement, values, named))


def _parsed(statement: object, values: Sequence[Any], named: Mapping[str, Any] | None) -> object:
    if isinstance(statement, str) and statement.strip():
        return parse(statement, parameters=Parameters(values, named))
    if not is_dataclass(statement):
        raise arguments.wrong("statement", 'the text of a statement, such as "SELECT FROM Person"', statement)
    return statement


class StatementThread:
    """Runs one statement in a thread, for a client whose event loop must not wait.

    It is a thread of its own. In a pool, statements that wait for a place on a node could take the threads that other
    statements need to end. A caller that runs only whole statements, with `result`, may pass a pool to limit them.
    """

    def __init__(self, pool: ThreadPoolExecutor | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = pool or ThreadPoolExecutor(1, "quiesce-statement")
        self._shared = pool is not None
        self._lock = threading.Lock()
        self._running: Future[Any] | None = None
        self._cancelled = False

    async def result(self, work: Callable[[], Result]) -> Result:
        """Run a whole statement, and return its result."""
        try:
            return await self._step(work)
        finally:
            if not self._shared:
                self._thread.shutdown(wait=False)

    async def rows(self, work: Callable[[], Generator[Row]]) -> AsyncGenerator[Row, None]:
        """Yield the rows of the generator that `work` returns."""
        try:
            rows = await self._step(work)
            try:
                while found := await self._step(lambda: _next_rows(rows)):
                    for row in found:
                        yield row
            finally:
                # If a step was cancelled, the thread ends it first.
                await asyncio.shield(self._loop.run_in_executor(self._thread, rows.close))
        finally:
            self._thread.shutdown(wait=False)

    async def _step(self, work: Callable[[], Result]) -> Result:
        """Run a step in the thread. If this call is cancelled, the read that the thread waits for is cancelled too."""
        try:
            return await self._loop.run_in_executor(self._thread, work)
        except asyncio.CancelledError:
            with self._lock:
                self._cancelled = True
                if self._running is not None:
                    self._running.cancel()
            raise

    # --- called by the thread

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop of the client, and wait for its result."""
        with self._lock:
            if self._cancelled:
                work.close()
                raise CancelledError
            running = asyncio.run_coroutine_threadsafe(work, self._loop)
            self._running = running
        return running.result()

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the loop of the client, also after the statement was cancelled."""
        if self._loop.is_closed():
            work.close()
        else:
            asyncio.run_coroutine_threadsafe(work, self._loop)


def _next_rows(rows: Iterator[Row]) -> list[Row]:
    found = []
    ends = time.monotonic() + _STEP_S
    for row in rows:
        found.append(row)
        if len(found) == _STEP_ROWS or time.monotonic() > ends:
            break
    return found


class ClientDatabase:
    """The database of one statement, as `quiesce.sql` uses it (`DatabaseAccess`)."""

    def __init__(self, client: AsyncClient, loop: Loop, name: str) -> None:
        self._client = client
        self._loop = loop
        self._name = arguments.database(name)
        self._lost: QuiesceError | None = None

    @contextmanager
    def view(self) -> Iterator[ClientView]:
        """Open the current state for reading."""
        view = self._loop.run(self._client._open_view(self._name))  # noqa: SLF001  one library
        try:
            yield ClientView(view, self._loop)
        finally:
            self._lost = view.lost or self._lost
            self._loop.start(view.close())

    def lost_view(self, error: QuiesceError) -> bool:
        """Return whether a view has ended with this error."""
        return error is self._lost

    def write(self, operations: Sequence[Operation]) -> Written:
        """Apply one transaction exactly once."""
        return self._loop.run(self._client.write(self._name, operations))

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        """Apply all changes to the schema, or none."""
        return self._loop.run(self._client.alter_schema(self._name, changes))


class ClientView:
    """One state of a database, as `quiesce.sql` reads it (`DatabaseView`)."""

    def __init__(self, view: NodeView, loop: Loop) -> None:
        self.catalog = Catalog(view.database)
        self._view = view
        self._loop = loop

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[list[Record]]:
        """Yield records as described in DatabaseView.scan."""
        request = record_pb2.ScanRequest(limit=limit, max_response_bytes=MESSAGE_BYTES)
        if class_name is not None:
            request.class_name = class_name
        if cluster is not None:
            request.cluster = cluster
        for answer in self._stream(lambda node: node.records.Scan, request):
            yield list(map(Record.of, answer.records))

    def get(self, rids: Sequence[RID]) -> list[Record]:
        """Return records as described in DatabaseView.get."""
        # OrientDB uses `#-1:-1` for a link without a target.
        ids = [rid.message() for rid in rids if rid.cluster >= 0 and rid.position >= 0]
        if not ids:
            return []
        request = record_pb2.GetRequest(ids=ids, max_response_bytes=MESSAGE_BYTES)
        answer = self._loop.run(self._view.call(lambda node: node.records.Get, request))
        return list(map(Record.of, answer.records))

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[Record] | None:
        """Return records as described in DatabaseView.look_up."""
        request = record_pb2.LookupRequest(
            index_name=index,
            keys=map(encode_key, keys),
            limit=LOOKUP_RECORDS,
            max_response_bytes=MESSAGE_BYTES,
        )
        answer = self._loop.run(self._view.call(lambda node: node.records.Lookup, request))
        if any(match.truncated for match in answer.matches):
            return None
        found = (Record.of(record) for match in answer.matches for record in match.records)
        return list({record.rid: record for record in found}.values())

    def entries(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        """Yield entries as described in DatabaseView.entries."""
        for answer in self._stream(lambda node: node.records.ScanIndex, record_pb2.ScanIndexRequest(index_name=index)):
            yield [(entry.key, RID.of(entry.id)) for entry in answer.entries]

    def _stream(
        self, select: Callable[[Connection], UnaryStreamMultiCallable[Request, Answer]], request: Request
    ) -> Iterator[Answer]:
        answers = self._view.stream(select, request)

        async def following() -> Answer | None:
            return await anext(answers, None)

        try:
            while (answer := self._loop.run(following())) is not None:
                yield answer
        finally:
            self._loop.start(answers.aclose())


class NodeView:
    """One state of a database, which a node keeps open for this client. All reads see this state.

    It ends if the node fails, stops, is drained by an operator, or gets no read for a minute. Then reads raise the
    reason, and `lost` has it. A backup does not end it.
    """

    @classmethod
    async def open(cls, calls: Calls, database: str) -> NodeView:
        """Open the current state on any node that serves."""
        attempts = calls.attempts(_OPERATION, Repetition.NONE)
        request = record_pb2.OpenViewRequest(database=database, max_response_bytes=MESSAGE_BYTES)
        answers = calls.stream(lambda node: node.records.OpenView, request, attempts)
        opened = await anext(answers)
        return cls(calls, attempts.address, answers, opened)

    def __init__(
        self,
        calls: Calls,
        address: str,
        answers: AsyncGenerator[record_pb2.OpenViewResponse, None],
        opened: record_pb2.OpenViewResponse,
    ) -> None:
        self.database = opened.database
        self.lost: QuiesceError | None = None
        self._calls = calls
        self._address = address
        self._answers = answers
        self._id = opened.view

    async def close(self) -> None:
        """End the view."""
        await self._answers.aclose()

    async def call(
        self, select: Callable[[Connection], UnaryUnaryMultiCallable[Request, Answer]], request: Request
    ) -> Answer:
        """Send a request that reads this view."""
        attempts = self._begin(request)
        while True:
            limit_s = attempts.remaining_s(time.monotonic())
            try:
                return await self._calls.connections.call(self._address, select, request, _OPERATION, limit_s)
            except Overloaded as error:
                attempts.last = error
                await attempts.pause()
            except QuiesceError as error:
                raise await self._failed(attempts, error) from None

    async def stream(
        self, select: Callable[[Connection], UnaryStreamMultiCallable[Request, Answer]], request: Request
    ) -> AsyncGenerator[Answer, None]:
        """Yield the answers to a request that reads this view."""
        attempts = self._begin(request)
        limit_s = attempts.timeout_s
        answers = self._calls.connections.read(
            self._address, select, request, _OPERATION, first_s=limit_s, idle_s=limit_s
        )
        try:
            async for answer in answers:
                yield answer
                attempts.started_s = time.monotonic()
        except QuiesceError as error:
            raise await self._failed(attempts, error) from None
        finally:
            await answers.aclose()

    def _begin(self, request: Any) -> Attempts:
        request.database = self.database.name
        request.view = self._id
        return self._calls.attempts(_OPERATION, Repetition.NONE)

    async def _failed(self, attempts: Attempts, error: QuiesceError) -> QuiesceError:
        """Return the error for the caller of a read. If the view has ended, it is the reason."""
        ended = isinstance(error, ViewClosed) or error.retryable or ambiguous(error)
        try:
            if isinstance(error, ViewClosed):
                # The call that keeps the view open has ended too, and has the reason.
                await anext(self._answers, None)
            self._calls.react(attempts, self._address, error, final=True)
        except QuiesceError as reason:
            error = reason
        if ended:
            self.lost = error
        return error
