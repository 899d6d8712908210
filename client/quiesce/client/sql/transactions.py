"""The public transaction API, and the retry loop behind `run_transaction`.

Transactions are optimistic. They read from one view, buffer their changes in the client, and send them as a single
atomic write on commit, which is when conflicts are detected.
"""

import asyncio
import inspect
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any, Self, cast

from quiesce import clocks
from quiesce.client.results import WrittenRecord
from quiesce.client.sql.statements import (
    ClientDatabase,
    CoroutineRunner,
    StatementClient,
    StatementThread,
    parse_argument,
    split_parameters,
)
from quiesce.client.writes import check_batch
from quiesce.durations import POLL_S, choose_pause_s
from quiesce.errors import (
    ClassClosedForUndo,
    DuplicateKey,
    InvalidRequest,
    InvalidTransaction,
    NotApplied,
    TransactionAborted,
)
from quiesce.locks import InterruptSafeLock
from quiesce.records import RID, CommandResult, Record, Row, arguments
from quiesce.records.arguments import SqlParameters
from quiesce.sql.execution import StatementResult, WriteStatement
from quiesce.sql.public_results import convert_result, convert_row
from quiesce.sql.record_writes import CONFLICTS
from quiesce.sql.rows import SqlRow
from quiesce.sql.scripts import ScriptSession
from quiesce.sql.syntax import Begin, Commit, Let, Select
from quiesce.sql.writes.upserts import KeyConflicts
from quiesce.v1.records_pb2 import Operation


class Transaction:
    """A group of statements and record operations that commit atomically, with snapshot isolation.

    Create a transaction with `Database.transaction` or `Database.run_transaction`. It sees the database as of its
    start, plus its own changes.

    Use it as a context manager. It commits when the block exits. An exception, or `rollback`, discards all changes.

    The commit raises StaleVersion or UnknownRecord if another client changed or deleted a record that the transaction
    modifies. In that case nothing was applied, and you can run the block again. Unique keys and constraints are also
    checked on commit. After OutcomeUnknown, either all changes were applied or none. DatabaseReplaced means that the
    database name now refers to a different database.

    All methods and the commit raise TransactionAborted if the transaction loses its view. This happens when its node
    fails or stops, or when the transaction reads nothing for a minute.

    Example:
        >>> with shop.transaction() as tx:
        ...     written = tx.write([create({"name": "Alan"}, class_name="Person")])
        ...     len(list(tx.query("SELECT FROM Person")))
        3
    """

    def __init__(self, client: StatementClient, loop: CoroutineRunner, database: str) -> None:
        self._session = ScriptSession(ClientDatabase(client, loop, database))
        self._lock = InterruptSafeLock()
        # The commit error, if it may have been caused by a conflict with another client.
        self._conflict: NotApplied | None = None
        # For each new record, the engine's row and the dict returned to the caller, which the commit updates in place.
        self._new_records: list[tuple[SqlRow, Record]] = []

    def __enter__(self) -> Self:
        with self._lock:
            self._session.execute(Begin())
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with self._lock:
            if error is None and self._session.in_transaction:
                self._commit()
            self._session.close()

    def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> Iterator[Row]:
        """Run a SELECT that sees this transaction's uncommitted changes.

        Args:
            statement: the SQL query.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.

        Returns:
            An iterator of at most 100,000 rows.

        Raises:
            InvalidStatement, UnknownClass: the query is not valid SQL, or references an unknown class.

        Example:
            >>> with shop.transaction() as tx:
            ...     next(tx.query("SELECT FROM Person WHERE name = ?", ["Ada"]))["born"]
            1815
        """
        select = parse_argument(statement, *split_parameters(parameters))
        if not isinstance(select, Select):
            raise InvalidRequest(detail="`query` takes a SELECT; use `command` to modify records")
        return map(convert_row, self._execute(select).rows)

    def command(self, statement: str | WriteStatement, parameters: SqlParameters | None = None) -> CommandResult:
        """Run a statement that changes records, or a LET.

        A statement that fails has no effect, and the transaction remains open.

        Args:
            statement: the SQL statement.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.

        Returns:
            The number of changed records as `count`, and the new records as `records`. These records have temporary
            ids, which the commit replaces in place.

        Raises:
            NotApplied: the statement is invalid, or changes the schema.
            BatchTooLarge: the transaction would change more than 10,000 records or 16 MiB.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.command("DELETE VERTEX Person WHERE born > :year", {"year": 1900}).count
            1
        """
        change = parse_argument(statement, *split_parameters(parameters))
        if not isinstance(change, WriteStatement | Let):
            raise InvalidRequest(
                detail="`command` takes a statement that changes records. Use `query` for a SELECT, and leave the "
                "`with` block to commit"
            )
        result = self._execute(change)
        converted = convert_result(result)
        self._new_records += zip(result.records, converted.records, strict=True)
        return converted

    def get(self, ids: Iterable[RID | str]) -> dict[RID, Record]:
        """Read several records, including this transaction's uncommitted changes.

        Args:
            ids: a list of record ids. They may be temporary ids of this transaction.

        Returns:
            A dict that maps each id to its record. Records that do not exist are omitted.

        Raises:
            InvalidRequest: `ids` is not a list of record ids.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.get([ada.rid, grace.rid])[grace.rid]["born"]
            1906
        """
        rids = [RID(rid) for rid in arguments.check_id_list(ids)]
        with self._lock:
            return {record.rid: record for record in self._get_open_session().read_records(rids)}

    def get_one(self, rid: RID | str) -> Record | None:
        """Read one record, including this transaction's uncommitted changes.

        Args:
            rid: a RID, or a string such as "#6:0".

        Returns:
            The record, or None if it does not exist.

        Raises:
            InvalidRequest: `rid` is not a record id.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.get_one(ada.rid)["born"]
            1815
        """
        return self.get([rid]).get(RID(rid))

    def write(self, operations: Sequence[Operation]) -> list[WrittenRecord]:
        """Add record operations to the transaction. If one fails, none is added, and the transaction remains open.

        The commit checks that no other client has changed an updated or deleted record, so you do not need
        `expected_version`. It also checks `expect` and `expect_free_key`, ignoring this transaction's own changes.

        Args:
            operations: results of `create`, `create_edge`, `update`, `delete`, `expect` and `expect_free_key`.

        Returns:
            The record id and version for each operation. Versions change only on commit. A new record has a
            temporary id, which works in links, `get` and SQL, but not in `update` or `delete`. See `get_final_id`.

        Raises:
            UnknownRecord, StaleVersion: the transaction does not see the record, or sees another version.
            BatchTooLarge: the transaction would change more than 10,000 records or 16 MiB.

        Example:
            >>> with shop.transaction() as tx:
            ...     [alan] = tx.write([create({"name": "Alan"}, class_name="Person")])
            ...     written = tx.write([update(ada.rid, {**ada, "reader": alan.rid})])
        """
        operations = arguments.check_list("operations", operations, "operations, such as [create(...)]")
        check_batch(operations)
        with self._lock:
            results = self._get_open_session().stage_operations(operations)
        return [WrittenRecord(rid, version) for rid, version in results]

    def rollback(self) -> None:
        """Discard all changes, and end the transaction.

        Example:
            >>> with shop.transaction() as tx:
            ...     written = tx.write([delete(ada.rid)])
            ...     tx.rollback()
        """
        with self._lock:
            self._session.close()

    def get_final_id(self, rid: RID | str) -> RID:
        """After the commit, look up the final id of a new record from its temporary id.

        Args:
            rid: an id that this transaction returned.

        Returns:
            The id under which the record is stored. Other ids are returned unchanged.

        Raises:
            InvalidRequest: the string is not a record id.

        Example:
            >>> with shop.transaction() as tx:
            ...     [alan] = tx.write([create({"name": "Alan"}, class_name="Person")])
            >>> shop.get_one(tx.get_final_id(alan.rid))["name"]
            'Alan'
        """
        rid = RID(rid)
        return self._session.final_ids.get(rid, rid)

    def _execute(self, statement: Select | WriteStatement | Let) -> StatementResult:
        with self._lock:
            return self._get_open_session().execute(statement)

    def _get_open_session(self) -> ScriptSession:
        if not self._session.in_transaction:
            raise InvalidTransaction(detail="the transaction is not open. Use it only inside its `with` block")
        return self._session

    def _commit(self) -> None:
        conflicts = (*CONFLICTS, DuplicateKey) if self._session.claims_keys else CONFLICTS
        try:
            self._session.execute(Commit())
        except conflicts as error:
            self._conflict = error
            raise
        for committed_row, record in self._new_records:
            record.clear()
            record.update(convert_row(committed_row))


class AsyncTransaction:
    """The asynchronous version of Transaction, for `async with`. Cancelling a call rolls the transaction back."""

    def __init__(self, client: StatementClient, database: str) -> None:
        # A single thread ensures that statements run in the order in which they were called.
        self._pool = ThreadPoolExecutor(1, "quiesce-transaction")
        self._thread = StatementThread(self._pool)
        self._transaction = Transaction(client, self._thread, database)
        self._closed = False

    async def __aenter__(self) -> Self:
        try:
            await self._run_in_thread(self._transaction.__enter__)
        except BaseException:
            self._close()
            raise
        return self

    async def __aexit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        try:
            if error is None:
                await self._run_in_thread(lambda: self._transaction.__exit__(None, None, None))
        finally:
            self._close()

    async def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> AsyncGenerator[Row]:
        """Run a SELECT that sees this transaction's uncommitted changes.

        Args:
            statement: the SQL query.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.

        Returns:
            An iterator of at most 100,000 rows.

        Raises:
            InvalidStatement, UnknownClass: the query is not valid SQL, or references an unknown class.

        Example:
            >>> with shop.transaction() as tx:
            ...     next(tx.query("SELECT FROM Person WHERE name = ?", ["Ada"]))["born"]
            1815
        """
        for row in await self._run_in_thread(lambda: self._transaction.query(statement, parameters)):
            yield row

    async def command(self, statement: str | WriteStatement, parameters: SqlParameters | None = None) -> CommandResult:
        """Run a statement that changes records, or a LET.

        A statement that fails has no effect, and the transaction remains open.

        Args:
            statement: the SQL statement.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.

        Returns:
            The number of changed records as `count`, and the new records as `records`. These records have temporary
            ids, which the commit replaces in place.

        Raises:
            NotApplied: the statement is invalid, or changes the schema.
            BatchTooLarge: the transaction would change more than 10,000 records or 16 MiB.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.command("DELETE VERTEX Person WHERE born > :year", {"year": 1900}).count
            1
        """
        return await self._run_in_thread(lambda: self._transaction.command(statement, parameters))

    async def get(self, ids: Iterable[RID | str]) -> dict[RID, Record]:
        """Read several records, including this transaction's uncommitted changes.

        Args:
            ids: a list of record ids. They may be temporary ids of this transaction.

        Returns:
            A dict that maps each id to its record. Records that do not exist are omitted.

        Raises:
            InvalidRequest: `ids` is not a list of record ids.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.get([ada.rid, grace.rid])[grace.rid]["born"]
            1906
        """
        return await self._run_in_thread(lambda: self._transaction.get(ids))

    async def get_one(self, rid: RID | str) -> Record | None:
        """Read one record, including this transaction's uncommitted changes.

        Args:
            rid: a RID, or a string such as "#6:0".

        Returns:
            The record, or None if it does not exist.

        Raises:
            InvalidRequest: `rid` is not a record id.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.get_one(ada.rid)["born"]
            1815
        """
        return await self._run_in_thread(lambda: self._transaction.get_one(rid))

    async def write(self, operations: Sequence[Operation]) -> list[WrittenRecord]:
        """Add record operations to the transaction. If one fails, none is added, and the transaction remains open.

        The commit checks that no other client has changed an updated or deleted record, so you do not need
        `expected_version`. It also checks `expect` and `expect_free_key`, ignoring this transaction's own changes.

        Args:
            operations: results of `create`, `create_edge`, `update`, `delete`, `expect` and `expect_free_key`.

        Returns:
            The record id and version for each operation. Versions change only on commit. A new record has a
            temporary id, which works in links, `get` and SQL, but not in `update` or `delete`. See `get_final_id`.

        Raises:
            UnknownRecord, StaleVersion: the transaction does not see the record, or sees another version.
            BatchTooLarge: the transaction would change more than 10,000 records or 16 MiB.

        Example:
            >>> with shop.transaction() as tx:
            ...     [alan] = tx.write([create({"name": "Alan"}, class_name="Person")])
            ...     written = tx.write([update(ada.rid, {**ada, "reader": alan.rid})])
        """
        return await self._run_in_thread(lambda: self._transaction.write(operations))

    async def rollback(self) -> None:
        """Discard all changes, and end the transaction.

        Example:
            >>> with shop.transaction() as tx:
            ...     written = tx.write([delete(ada.rid)])
            ...     tx.rollback()
        """
        await self._run_in_thread(self._transaction.rollback)

    def get_final_id(self, rid: RID | str) -> RID:
        """After the commit, look up the final id of a new record from its temporary id.

        Args:
            rid: an id that this transaction returned.

        Returns:
            The id under which the record is stored. Other ids are returned unchanged.

        Raises:
            InvalidRequest: the string is not a record id.

        Example:
            >>> with shop.transaction() as tx:
            ...     [alan] = tx.write([create({"name": "Alan"}, class_name="Person")])
            >>> shop.get_one(tx.get_final_id(alan.rid))["name"]
            'Alan'
        """
        return self._transaction.get_final_id(rid)

    async def _run_in_thread[Result](self, function: Callable[[], Result]) -> Result:
        if self._closed:
            raise InvalidTransaction(
                detail="the transaction has ended, because its `async with` block exited or a call was cancelled"
            )
        try:
            return await self._thread.run_statement(function)
        except asyncio.CancelledError:
            self._close()
            raise

    def _close(self) -> None:
        if not self._closed:
            self._closed = True
            # A cancelled statement may still be running, so queue the rollback behind it.
            self._pool.submit(self._transaction.rollback)
            self._pool.shutdown(wait=False)


def run_transaction[Result](
    begin: Callable[[], Transaction], function: Callable[[Transaction], Result], timeout_s: float
) -> Result:
    """Run a function in new transactions until one commits, as described in `Database.run_transaction`."""
    retries = _TransactionRetries(timeout_s)
    while True:
        transaction = begin()
        try:
            with transaction:
                result = function(transaction)
                # The body of a coroutine or generator has not run yet, so an empty transaction would silently commit.
                if inspect.iscoroutine(result) or inspect.isgeneratorfunction(function):
                    cast("Any", result).close()
                    raise arguments.build_argument_error("function", "a function without `async` or `yield`", function)
        except NotApplied as error:
            # The retries are a loop of their own, because each attempt needs a new transaction.
            time.sleep(retries.choose_pause_s(transaction, error))
        else:
            return cast("Result", _insert_final_ids(result, transaction, set()))


async def run_async_transaction[Result](
    begin: Callable[[], AsyncTransaction], function: Callable[[AsyncTransaction], Awaitable[Result]], timeout_s: float
) -> Result:
    """Run a coroutine function in new transactions until one commits."""
    retries = _TransactionRetries(timeout_s)
    while True:
        transaction = begin()
        try:
            async with transaction:
                pending: object = function(transaction)
                if not inspect.isawaitable(pending):
                    raise arguments.build_argument_error("function", "an `async def` function", function)
                result = await pending
        except NotApplied as error:
            # The retries are a loop of their own, because each attempt needs a new transaction.
            await asyncio.sleep(retries.choose_pause_s(transaction._transaction, error))  # noqa: SLF001  one module
        else:
            return cast("Result", _insert_final_ids(result, transaction, set()))


class _TransactionRetries:
    """Decides whether and when to retry a failed transaction."""

    def __init__(self, timeout_s: float) -> None:
        self._deadline_s = clocks.monotonic() + timeout_s
        self._retry_count = 0
        self._key_conflicts = KeyConflicts()

    def choose_pause_s(self, transaction: Transaction, error: NotApplied) -> float:
        """Return the backoff before the next attempt. Raise `error` if it is not retryable or no time is left."""
        # Only conflicts on commit are retried. Before the commit, UnknownRecord and StaleVersion reflect the state of
        # the view, so every new attempt would raise them again.
        may_retry = error is transaction._conflict or isinstance(error, TransactionAborted)  # noqa: SLF001  one module
        may_retry |= isinstance(error, ClassClosedForUndo)
        if may_retry and isinstance(error, DuplicateKey):
            may_retry = self._key_conflicts.register_conflict(error)
        pause_s = choose_pause_s(self._retry_count, POLL_S)
        if not may_retry or clocks.monotonic() + pause_s >= self._deadline_s:
            raise error
        self._retry_count += 1
        return pause_s


def _insert_final_ids(value: Any, transaction: Transaction | AsyncTransaction, visited: set[int]) -> Any:
    """Recursively replace temporary record ids with final ids in the result of a transaction function.

    Lists and dicts are modified in place, to preserve their subclasses. `visited` holds their `id()`s to stop cycles.
    """
    if isinstance(value, RID):
        return transaction.get_final_id(value)
    if isinstance(value, WrittenRecord):
        return replace(value, rid=transaction.get_final_id(value.rid))
    if type(value) in (tuple, set, frozenset):
        return type(value)(_insert_final_ids(item, transaction, visited) for item in value)
    if isinstance(value, list | dict) and id(value) not in visited:
        visited.add(id(value))
        for key, item in list(value.items() if isinstance(value, dict) else enumerate(value)):
            final = _insert_final_ids(item, transaction, visited)
            if final is not item:
                value[key] = final
        if isinstance(value, dict):
            # Keys can be temporary ids too.
            entries = {_insert_final_ids(key, transaction, visited): item for key, item in value.items()}
            if entries.keys() != value.keys():
                value.clear()
                value.update(entries)
    return value
