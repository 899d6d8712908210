"""Connects the SQL engine, `quiesce.sql`, which runs in the client process, to the cluster.

The engine is synchronous. A blocking client runs it in the caller's thread, and an asynchronous client runs it in a
worker thread (`StatementThread`), except for short lookups (`queries`). In both cases, the requests that it sends run
in the client's event loop.

All reads of a query go to one consistent view on one node (`views`), except on the fast path in `single_reads`.
"""

from __future__ import annotations

import asyncio
import contextvars
import ctypes
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import is_dataclass
from typing import TYPE_CHECKING, Any, Protocol

from quiesce import clocks
from quiesce.client.connections import Connection
from quiesce.client.lifecycle import process
from quiesce.client.results import WriteResult
from quiesce.client.schema import is_applied
from quiesce.client.sql.options import DEFAULT_OPTIONS, StatementOptions
from quiesce.client.sql.single_reads import SingleRead
from quiesce.client.sql.views import NodeView
from quiesce.durations import CANCEL_GRACE_S
from quiesce.errors import (
    ClusterReplaced,
    DatabaseReplaced,
    InvalidSchemaChange,
    QuiesceError,
)
from quiesce.indexing import KeyInterval
from quiesce.limits import INDEX_PAGE_ENTRIES, INDEX_RANGES, MESSAGE_BYTES
from quiesce.locks import InterruptSafeLock
from quiesce.records import RID, PropertyViolation, RawRecord, arguments, encode_key
from quiesce.records.schema import Schema
from quiesce.records.types import MAX_CLUSTER_ID, MAX_POSITION
from quiesce.sql.database_access import DatabaseView, IndexPage, ScannedRecord, retry_on_lost_view
from quiesce.sql.execution import StatementResult, WriteStatement, run_command
from quiesce.sql.known_definitions import KnownDefinitions
from quiesce.sql.parsing.parameters import Parameters
from quiesce.sql.parsing.parser import is_script, parse_script, parse_statement
from quiesce.sql.record_writes import RecordWrite, build_operations
from quiesce.sql.scripts import check_script, run_script
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import Database, IndexDefinition, SchemaChange
from quiesce.v1.records_pb2 import Operation

if TYPE_CHECKING:
    from grpc.aio import UnaryStreamMultiCallable

# Maximum number of records for one index key. If a key has more, the query reads it as a range.
MAX_LOOKUP_RECORDS = 10_000
_RANGE_REQUEST_BYTES = 512 << 10
# The worker thread delivers rows in batches. A batch is complete after _STEP_ROWS rows or _STEP_S seconds.
_STEP_ROWS = 250
_STEP_S = 0.01


class CoroutineRunner(Protocol):
    """Lets another thread run coroutines in a client's event loop."""

    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop, and wait for its result."""

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the loop, and do not wait."""


class StatementClient(Protocol):
    """The part of AsyncRawClient that a statement uses."""

    definitions: KnownDefinitions

    async def write(
        self,
        database: str,
        operations: Sequence[Operation],
        *,
        cluster_id: str = "",
        database_id: int = 0,
        statement_id: int = 0,
        statement_continues: bool = False,
        timeout_s: float | None = None,
    ) -> WriteResult:
        """Apply operations as one transaction."""

    async def alter_schema(
        self, name: str, changes: Sequence[SchemaChange], *, database_id: int = 0, timeout_s: float | None = None
    ) -> Database:
        """Apply schema changes atomically."""

    async def get_definition(self, database: str, /) -> Database:
        """Return the current definition of a database."""

    async def ensure_schema_change(
        self, database: str, change: SchemaChange, timeout_s: float | None, *, must_be_new: bool = False
    ) -> Database:
        """Apply a change that creates something, unless that already exists with the same definition."""

    async def open_view(self, database: str, options: StatementOptions) -> NodeView:
        """Open a consistent view of a database."""

    async def read_without_view(self, request: Any, options: StatementOptions) -> Any:
        """Send the request of a query that needs only one read."""


def execute_command(
    client: StatementClient,
    loop: CoroutineRunner,
    database: str,
    statement: str | WriteStatement,
    values: Sequence[Any] = (),
    named_values: Mapping[str, Any] | None = None,
    options: StatementOptions = DEFAULT_OPTIONS,
) -> StatementResult:
    """Parse and run a write statement or a script. See AsyncDatabase.command for details."""
    if isinstance(statement, str) and is_script(statement):
        statements = parse_script(statement, Parameters(values, named_values))
        check_script(statements)
        return run_script(ClientDatabase(client, loop, database, options), statements)
    return run_command(ClientDatabase(client, loop, database, options), parse_argument(statement, values, named_values))


async def ensure_property(client: StatementClient, database: str, change: SchemaChange) -> list[PropertyViolation]:
    """Create a property with the checks of CREATE PROPERTY. See AsyncDatabase.create_property for details."""
    # Deferred, because most programs never change a schema.
    from quiesce.sql.checked_changes import apply_checked_change

    thread = StatementThread()
    access = _IdempotentDatabase(client, thread, database)

    def create_property() -> list[PropertyViolation]:
        _, violations = retry_on_lost_view(access, lambda: apply_checked_change(access, lambda _: [change]))
        return violations

    try:
        return await thread.run_statement(create_property)
    except InvalidSchemaChange:
        # An equal property of another client is a success. This call must neither check nor revert it.
        if not is_applied(change, await client.get_definition(database)):
            raise
        return []


def split_parameters(parameters: arguments.SqlParameters | None) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Split the `parameters` argument into positional values (for `?`) and named values (for `:name`)."""
    if parameters is None:
        return (), {}
    if isinstance(parameters, list | tuple):
        return list(parameters), {}
    if isinstance(parameters, Mapping):
        return (), parameters
    # Sets are unordered. Strings and bytes are iterable, but are single values.
    if isinstance(parameters, str | bytes | bytearray | set | frozenset) or not isinstance(parameters, Iterable):
        expected = 'a list for `?`, such as ["Ada"], or a dict for `:name`, such as {"name": "Ada"}'
        raise arguments.build_argument_error("parameters", expected, parameters)
    return list(parameters), {}


def parse_argument(statement: object, values: Sequence[Any], named_values: Mapping[str, Any] | None) -> object:
    """Return the syntax tree for the `statement` argument, which is either an SQL string or already parsed."""
    if isinstance(statement, str) and statement.strip():
        return parse_statement(statement, parameters=Parameters(values, named_values))
    if not is_dataclass(statement):
        raise arguments.build_argument_error("statement", 'an SQL string, such as "SELECT FROM Person"', statement)
    return statement


class StatementThread:
    """Runs one statement in a worker thread, so that the synchronous SQL engine does not block the event loop.

    The statement runs in steps, such as parsing or fetching a batch of rows. By default it gets a dedicated thread: in
    a shared pool, statements that are waiting for capacity on a node could occupy the threads that other statements
    need in order to finish. A caller that only uses `run_statement` may pass a pool to limit concurrency.
    """

    def __init__(self, pool: ThreadPoolExecutor | None = None) -> None:
        # A patched thread pool would hang before the first request could report the problem.
        process.check_grpc_usable()
        self._loop = asyncio.get_running_loop()
        self._executor = pool or ThreadPoolExecutor(1, "quiesce-statement")
        self._is_shared_pool = pool is not None
        self._lock = InterruptSafeLock()
        self._running: Future[Any] | None = None
        self._cancelled = False
        # The worker's thread id while a step is running, and otherwise None.
        self._thread_id: int | None = None
        self._last_step: Future[Any] | None = None
        # Whether the statement has sent a write or a schema change, regardless of the outcome.
        self.has_sent_change = False

    async def run_statement[Result](self, execute: Callable[[], Result]) -> Result:
        """Run a whole statement, and return its result."""
        try:
            return await self._run_in_thread(execute)
        finally:
            if not self._is_shared_pool:
                self._executor.shutdown(wait=False)

    async def stream_rows[Result](self, execute: Callable[[], Generator[Result]]) -> AsyncGenerator[Result]:
        """Run the generator that `execute` returns in the worker thread, a batch at a time, and yield its rows."""
        try:
            rows = await self._run_in_thread(execute)
            try:
                while batch := await self._run_in_thread(lambda: _fetch_row_batch(rows)):
                    for row in batch:
                        yield row
            except GeneratorExit:
                # No step is running. Do not await here: on shutdown, `asyncio.run` closes this generator and its
                # wrapper concurrently, and logs an error if either of them is suspended.
                rows.close()
                raise
            except BaseException:
                # A cancelled step may still be running, so queue the close behind it in the worker thread.
                await asyncio.shield(self._submit_step(rows.close))
                raise
        finally:
            self._executor.shutdown(wait=False)

    def call_when_idle(self, callback: Callable[[], object]) -> None:
        """Call a function in the event loop once no step is running. A cancelled step may take a moment to stop."""
        if self._last_step is None or self._last_step.done():
            callback()
            return

        def on_step_done(step: asyncio.Future[Any]) -> None:
            if not step.cancelled():
                # Retrieve the exception, otherwise asyncio logs it as unhandled.
                step.exception()
            callback()

        asyncio.wrap_future(self._last_step).add_done_callback(on_step_done)

    def _submit_step[Result](self, function: Callable[[], Result]) -> asyncio.Future[Result]:
        self._last_step = self._executor.submit(contextvars.copy_context().run, function)
        return asyncio.wrap_future(self._last_step)

    async def _run_in_thread[Result](self, function: Callable[[], Result]) -> Result:
        """Run a step in the thread. If this call is cancelled, the read that the thread waits for is cancelled too."""
        try:
            return await self._submit_step(lambda: self._run_step(function))
        except asyncio.CancelledError as cancellation:
            with self._lock:
                self._cancelled = True
                if self._running is not None:
                    self._running.cancel()
            # A cancelled statement stops at its next read. If it is busy computing instead, interrupt it.
            self._loop.call_later(CANCEL_GRACE_S, self._interrupt_step)
            if self.has_sent_change:
                for note in await self._fetch_notes_of_cancelled_step():
                    cancellation.add_note(note)
            raise

    async def _fetch_notes_of_cancelled_step(self) -> list[str]:
        """Wait briefly for the step to stop, and return its notes on what was applied. Only the thread knows that."""
        stopped = asyncio.Event()
        self.call_when_idle(stopped.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(CANCEL_GRACE_S):
                await stopped.wait()
        step = self._last_step
        error = step.exception() if step is not None and step.done() and not step.cancelled() else None
        return getattr(error, "__notes__", ["Changes were sent to the cluster, and may have been applied."])

    def _interrupt_step(self) -> None:
        """Interrupt a cancelled step that is still running, by raising an exception in the worker thread.

        A short query can compute almost indefinitely on records that it has already read. A cancellation flag in the
        evaluator would not cover the loops inside a single operator, the parser, or sorting.
        """
        with self._lock:
            if self._thread_id is not None:
                # The exception arrives before `_run_step` returns, because that method needs the lock. It therefore
                # cannot hit the next step, and never has to be cleared.
                ctypes.pythonapi.PyThreadState_SetAsyncExc(
                    ctypes.c_ulong(self._thread_id), ctypes.py_object(asyncio.CancelledError)
                )
                self._thread_id = None

    # --- called by the thread

    def _run_step[Result](self, function: Callable[[], Result]) -> Result:
        self._thread_id = threading.get_ident()
        try:
            return function()
        finally:
            with self._lock:
                self._thread_id = None

    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the client's event loop, and wait for its result."""
        with self._lock:
            if self._cancelled:
                coroutine.close()
                raise asyncio.CancelledError
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
            self._running = future
        try:
            return future.result()
        except CancelledError:
            # Unlike the class of `concurrent.futures`, this one is an interrupt and not an error.
            raise asyncio.CancelledError from None

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Schedule a coroutine in the client's event loop, even if the statement was cancelled."""
        if self._loop.is_closed():
            coroutine.close()
        else:
            asyncio.run_coroutine_threadsafe(coroutine, self._loop)


def _fetch_row_batch[Result](rows: Iterator[Result]) -> list[Result]:
    batch = []
    deadline_s = clocks.monotonic() + _STEP_S
    for row in rows:
        batch.append(row)
        if len(batch) == _STEP_ROWS or clocks.monotonic() > deadline_s:
            break
    return batch


class ClientDatabase:
    """Implements the SQL engine's `DatabaseAccess` interface for a sequence of statements.

    It is pinned to the database that its first view opened. If another database takes over the name, later views and
    changes raise DatabaseReplaced, because the record ids and versions that were read are not valid there.

    A switch to a new primary is treated as a lost view, because a failover may have lost data that the statement read
    or wrote. The statement is restarted only if neither it nor an earlier statement in its script has written anything.
    """

    def __init__(
        self, client: StatementClient, loop: CoroutineRunner, name: str, options: StatementOptions = DEFAULT_OPTIONS
    ) -> None:
        self._client = client
        self._options = options
        self._loop = loop
        self._name = arguments.check_database_name(name)
        self._open_views: set[NodeView] = set()
        self._view_error: QuiesceError | None = None
        # The database id from the first view, or 0 until then.
        self._database_id = 0
        # The cluster id from the latest view. Empty at the start, and again after a switch to a new primary.
        self._cluster_id = ""
        self._has_written = False

    @contextmanager
    def open_view(self) -> Iterator[ClientView]:
        """Open a consistent view, and check that it belongs to the same cluster and database as the earlier views."""
        node_view = self._loop.run(self._client.open_view(self._name, self._options))
        self._open_views.add(node_view)
        try:
            if self._cluster_id not in ("", node_view.cluster_id):
                error = ClusterReplaced(successor_id=node_view.cluster_id)
                self._record_move(error)
                raise error
            self._cluster_id = node_view.cluster_id
            if self._database_id not in (0, node_view.database.id):
                raise DatabaseReplaced(database=self._name)
            self._database_id = node_view.database.id
            yield ClientView(Schema(node_view.database), node_view, self._loop)
        finally:
            self._open_views.discard(node_view)
            self._view_error = node_view.end_error or self._view_error
            self._loop.start(node_view.close())

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether this error was caused by the loss of a view."""
        return error is self._view_error or any(error is view.end_error for view in self._open_views)

    def write_records(
        self,
        writes: Sequence[RecordWrite],
        statement_id: int,
        *,
        continues: bool = False,
        expectations: Sequence[Operation] = (),
    ) -> Sequence[tuple[RID, int]]:
        """Apply the writes atomically and exactly once, and return the record id and version for each operation.

        `expectations` are preconditions that are checked in the same batch. `continues` means that the statement will
        send more batches.
        """
        operations = [*build_operations(writes), *expectations]
        written = self._send_change(
            self._client.write(
                self._name,
                operations,
                cluster_id=self._cluster_id,
                database_id=self._database_id,
                statement_id=statement_id,
                statement_continues=continues,
                timeout_s=self._options.check_remaining_s(),
            )
        )
        return [(record.rid, record.version) for record in written]

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        """Apply schema changes atomically."""
        return self._send_change(
            self._client.alter_schema(
                self._name, changes, database_id=self._database_id, timeout_s=self._options.check_remaining_s()
            )
        )

    def _send_change[Result](self, call: Coroutine[Any, Any, Result]) -> Result:
        if isinstance(self._loop, StatementThread):
            self._loop.has_sent_change = True
        try:
            result = self._loop.run(call)
        except ClusterReplaced as error:
            self._record_move(error)
            raise
        self._has_written = True
        return result

    def _record_move(self, error: ClusterReplaced) -> None:
        """Handle a switch to a new primary. If nothing was written yet, report a lost view, which allows a restart."""
        if not self._has_written:
            self._view_error = error
        self._has_written = False
        self._cluster_id = ""


class _IdempotentDatabase(ClientDatabase):
    """Resends the creation of a property after a lost response."""

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        [change] = changes
        if not change.HasField("create_property"):
            return super().alter_schema(changes)
        return self._send_change(self._client.ensure_schema_change(self._name, change, None, must_be_new=True))


class ClientView(DatabaseView):
    """The SQL engine's synchronous interface to one consistent view of a database in the cluster."""

    def __init__(self, schema: Schema, view: NodeView | SingleRead, loop: CoroutineRunner) -> None:
        self.schema = schema
        self._view = view
        self._loop = loop

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[Sequence[ScannedRecord]]:
        """Yield records as described in DatabaseView.scan."""
        request = records_pb2.ScanRequest(limit=limit, max_response_bytes=MESSAGE_BYTES)
        if class_name is not None:
            request.class_name = class_name
        if cluster is not None:
            request.cluster = cluster
        for response in self._iterate_responses(lambda node: node.records.Scan, request):
            yield response.records

    def fetch_batch(self, rids: Sequence[RID]) -> list[RawRecord]:
        """Fetch records in one request, omitting any that do not exist. May raise ReadTooLarge."""
        request = build_get_request(rids)
        if not request.ids:
            return []
        response = self._loop.run(self._view.call_unary(lambda node: node.records.Get, request))
        return list(map(RawRecord.from_proto, response.records))

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[RawRecord] | None:
        """Return the distinct records that match the index keys, or None if a key has too many matches."""
        request = build_lookup_request(self.schema.get_index(index), keys)
        response = self._loop.run(self._view.call_unary(lambda node: node.records.Lookup, request))
        if any(match.truncated for match in response.matches):
            return None
        records = (RawRecord.from_proto(record) for match in response.matches for record in match.records)
        return list({record.rid: record for record in records}.values())

    def read_ranges(
        self, index: str, ranges: Sequence[KeyInterval], *, descending: bool = False, first_records: int = 0
    ) -> Iterator[IndexPage]:
        """Yield the index entries in the given key ranges, a page at a time. See DatabaseView.read_ranges.

        The ranges are split into groups that fit into one request. If `first_records` is 0, only the entries are read.
        Otherwise the pages also contain the records, and the page size starts at `first_records` and quadruples with
        each request, so that a query that stops early reads little.
        """
        groups = _group_ranges(ranges)
        limit = min(first_records, INDEX_PAGE_ENTRIES)
        while groups:
            request = records_pb2.ReadRangesRequest(
                index_name=index,
                ranges=groups.pop(-1 if descending else 0),
                descending=descending,
                entries_only=not first_records,
                max_response_bytes=MESSAGE_BYTES,
            )
            has_more = True
            while has_more:
                request.limit = limit
                limit = min(4 * limit, INDEX_PAGE_ENTRIES)
                response = self._loop.run(self._view.call_unary(lambda node: node.records.ReadRanges, request))
                request.after = response.continue_after
                has_more = bool(request.after)
                yield IndexPage(
                    [(entry.key, RID.from_proto(entry.id)) for entry in response.entries],
                    list(map(RawRecord.from_proto, response.records)),
                    is_last=not has_more and not groups,
                )

    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        """Yield entries as described in DatabaseView.scan_index."""
        request = records_pb2.ScanIndexRequest(index_name=index)
        for response in self._iterate_responses(lambda node: node.records.ScanIndex, request):
            yield [(entry.key, RID.from_proto(entry.id)) for entry in response.entries]

    def _iterate_responses[Request, Response](
        self, select_method: Callable[[Connection], UnaryStreamMultiCallable[Request, Response]], request: Request
    ) -> Iterator[Response]:
        responses = self._view.call_stream(select_method, request)

        async def read_next_response() -> Response | None:
            return await anext(responses, None)

        try:
            while (response := self._loop.run(read_next_response())) is not None:
                yield response
        finally:
            self._loop.start(responses.aclose())


def build_get_request(rids: Sequence[RID]) -> records_pb2.GetRequest:
    """Return the request for the records with the given ids. It lacks the database."""
    # Other ids name no record, and may not fit into the message. OrientDB uses `#-1:-1` for a link without a target.
    ids = [rid.to_proto() for rid in rids if 0 <= rid.cluster <= MAX_CLUSTER_ID and 0 <= rid.position <= MAX_POSITION]
    return records_pb2.GetRequest(ids=ids, max_response_bytes=MESSAGE_BYTES)


def build_lookup_request(index: IndexDefinition, keys: Sequence[Sequence[Any]]) -> records_pb2.LookupRequest:
    """Return the request for the records with the given index keys. It lacks the database."""
    return records_pb2.LookupRequest(
        index_name=index.name,
        keys=map(encode_key, keys),
        # A small limit lets the node serve the lookup without a worker thread.
        limit=1 if index.type.upper().startswith("UNIQUE") else MAX_LOOKUP_RECORDS,
        max_response_bytes=MESSAGE_BYTES,
    )


def _group_ranges(ranges: Sequence[KeyInterval]) -> list[list[records_pb2.IndexRange]]:
    """Split ranges into groups that each fit into one request. There is always at least one group."""
    groups: list[list[records_pb2.IndexRange]] = [[]]
    size_bytes = 0
    for begin, end in ranges:
        if len(groups[-1]) == INDEX_RANGES or size_bytes > _RANGE_REQUEST_BYTES:
            groups.append([])
            size_bytes = 0
        groups[-1].append(records_pb2.IndexRange(begin=begin, end=end))
        size_bytes += len(begin) + len(end)
    return groups
