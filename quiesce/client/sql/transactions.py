"""Transactions of SQL statements for programs: `with client.transaction(database) as tx`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Self, TypeVar

from quiesce import reasons
from quiesce.client.sql.statements import (
    ClientDatabase,
    CoroutineRunner,
    StatementClient,
    StatementThread,
    parse_argument,
    split_parameters,
)
from quiesce.errors import InvalidRequest
from quiesce.records import RID, CommandResult, Record, Row
from quiesce.records.arguments import SqlParameters
from quiesce.sql.execution import StatementResult, WriteStatement
from quiesce.sql.public_results import convert_result, convert_row
from quiesce.sql.rows import SqlRow
from quiesce.sql.scripts import ScriptSession
from quiesce.sql.syntax import Begin, Commit, Let, Select

Result = TypeVar("Result")


class Transaction:
    """Statements that read one view and their own changes, and commit as one write. The level is snapshot isolation.

    It is a context manager. The end of the block commits. An exception, or `rollback`, discards all changes.

    The commit raises StaleVersion or UnknownRecord if another client has changed or deleted one of the changed records.
    Nothing was applied then, so run the block again. Unique keys and constraints are checked at the commit, too. After
    OutcomeUnknown, all changes were applied, or none. It raises DatabaseReplaced if another database has got the name.

    All methods and the commit raise TransactionAborted if the view has ended: its node has failed or stopped, or has
    had no read for a minute.
    """

    def __init__(self, client: StatementClient, loop: CoroutineRunner, database: str) -> None:
        self._session = ScriptSession(ClientDatabase(client, loop, database))
        self._lock = threading.Lock()
        # The engine's row of each new record, and the dict that the caller has got for it.
        self._new_records: list[tuple[SqlRow, Record]] = []

    def __enter__(self) -> Self:
        with self._lock:
            self._session.execute(Begin())
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with self._lock:
            if error is None and self._session.in_transaction:
                self._session.execute(Commit())
                for committed_row, record in self._new_records:
                    record.clear()
                    record.update(convert_row(committed_row))
            self._session.close()

    def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> Iterator[Row]:
        """Run a SELECT, and return its rows, at most 100,000. The arguments are those of `Database.query`."""
        select = parse_argument(statement, *split_parameters(parameters))
        if not isinstance(select, Select):
            raise InvalidRequest(detail="`query` takes a SELECT; use `command` for statements that change something")
        return map(convert_row, self._execute(select).rows)

    def command(self, statement: str | WriteStatement, parameters: SqlParameters | None = None) -> CommandResult:
        """Run a statement that changes records, or LET. If it fails, it has no effect, and the transaction continues.

        The new records in the result have temporary ids. The commit gives these rows their final ids and fields.

        Raises:
            InvalidTransaction: the statement changes the schema.
            BatchTooLarge: the transaction would change more than 10,000 records or 16 MiB.
        """
        change = parse_argument(statement, *split_parameters(parameters))
        if not isinstance(change, WriteStatement | Let):
            raise InvalidRequest(
                detail="`command` takes a statement that changes records. Use `query` for a SELECT; the end of the "
                "block commits"
            )
        result = self._execute(change)
        converted = convert_result(result)
        self._new_records += zip(result.records, converted.records, strict=True)
        return converted

    def rollback(self) -> None:
        """Discard all changes, and end the transaction."""
        with self._lock:
            self._session.close()

    def get_final_id(self, rid: RID | str) -> RID:
        """After the commit, return the id that has replaced a temporary id. Other ids are returned as they are."""
        rid = RID(rid)
        return self._session.final_ids.get(rid, rid)

    def _execute(self, statement: Select | WriteStatement | Let) -> StatementResult:
        with self._lock:
            if not self._session.in_transaction:
                raise reasons.invalid_transaction(
                    detail="the transaction is not open. Use it only inside its `with` block"
                )
            return self._session.execute(statement)


class AsyncTransaction:
    """The asynchronous form of Transaction, for `async with`. A cancelled call rolls the transaction back."""

    def __init__(self, client: StatementClient, database: str) -> None:
        # One thread, so that the statements run in the order of their calls.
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

    async def query(
        self, statement: str | Select, parameters: SqlParameters | None = None
    ) -> AsyncGenerator[Row, None]:
        """Yield the rows of a SELECT, as described in Transaction.query."""
        for row in await self._run_in_thread(lambda: self._transaction.query(statement, parameters)):
            yield row

    async def command(self, statement: str | WriteStatement, parameters: SqlParameters | None = None) -> CommandResult:
        """Run a statement that changes records, as described in Transaction.command."""
        return await self._run_in_thread(lambda: self._transaction.command(statement, parameters))

    async def rollback(self) -> None:
        """Discard all changes, and end the transaction."""
        await self._run_in_thread(self._transaction.rollback)

    def get_final_id(self, rid: RID | str) -> RID:
        """After the commit, return the id that has replaced a temporary id. Other ids are returned as they are."""
        return self._transaction.get_final_id(rid)

    async def _run_in_thread(self, function: Callable[[], Result]) -> Result:
        if self._closed:
            raise reasons.invalid_transaction(
                detail="the transaction has ended with its block, or with a cancelled call"
            )
        try:
            return await self._thread.run_statement(function)
        except asyncio.CancelledError:
            self._close()
            raise

    def _close(self) -> None:
        if not self._closed:
            self._closed = True
            # A cancelled statement may still be running. The thread ends it first.
            self._pool.submit(self._transaction.rollback)
            self._pool.shutdown(wait=False)
