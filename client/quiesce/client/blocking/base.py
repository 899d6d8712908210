"""The hand-written parts of the blocking clients.

A method belongs here if it must run in the caller's thread, as SQL statements and application callbacks do.
The generated subclass adds the full docstring of the corresponding asynchronous method.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import TYPE_CHECKING, Protocol, Self

from quiesce import models
from quiesce.client.coordinator.jobs import AsyncJobHandle
from quiesce.client.coordinator.snapshot_records import AsyncSnapshotRecords, ServedDatabase
from quiesce.client.database import AsyncDatabase
from quiesce.client.loop_thread import LoopThread
from quiesce.client.raw import AsyncRawClient
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import WriteResult
from quiesce.client.sql.options import StatementOptions
from quiesce.client.value_rules import ValueRules
from quiesce.errors import UNCERTAIN_WRITE, note_interrupt
from quiesce.records import RID, CommandResult, Record, Row
from quiesce.records.arguments import Duration, SqlParameters

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import Transaction
    from quiesce.sql.database_access import DatabaseView
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.scripts import ScriptSession
    from quiesce.sql.syntax import Select
    from quiesce.v1.records_pb2 import Operation
    from quiesce.v1.recovery_target_pb2 import RecoveryTarget


class _AsyncClosable(Protocol):
    async def close(self) -> None: ...


class Blocking[AsyncClientT_co]:
    """The base class of all blocking clients. It holds the asynchronous client and the thread that runs its loop."""

    def __init__(self, loop: LoopThread, async_client: AsyncClientT_co) -> None:
        self._thread = loop
        self._async_client = async_client


class BlockingClient[ClosableT: _AsyncClosable](Blocking[ClosableT]):
    """A blocking client that owns its event loop and stops it on `close`. It can be used as a context manager."""

    def __init__(self, async_client: ClosableT) -> None:
        super().__init__(LoopThread(), async_client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel running calls, close the connections and stop the loop."""
        self._thread.start(self._async_client.close(), wait=True)
        self._thread.close()


class DatabaseBase(Blocking[AsyncDatabase]):
    """The hand-written part of Database."""

    def __repr__(self) -> str:
        return f"Database({self.name!r})"

    @property
    def name(self) -> str:
        """The name of the database."""
        return self._async_client.name

    @property
    def _raw(self) -> AsyncRawClient:
        return self._async_client._raw  # noqa: SLF001  internal to this library

    def write(self, operations: Sequence[Operation], *, timeout: Duration | None = None) -> WriteResult:
        """Atomically apply a list of operations, such as `create`, `create_edge`, `update` and `delete`."""
        with note_interrupt(UNCERTAIN_WRITE):
            return self._thread.run(self._async_client.write(operations, timeout=timeout))

    def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
        """Update a record by applying a function to it, without overwriting concurrent changes."""
        change = RecordChange(ValueRules(self._raw, self.name), rid, function, self._raw.resolve_timeout(timeout))
        while change.record is None:
            document = self._thread.run(change.read_document())
            # The function runs in the caller's thread, so it may use this client and does not block other threads.
            new_document = change.function(document)
            with note_interrupt(UNCERTAIN_WRITE):
                self._thread.run(change.write_if_unchanged(new_document))
        return change.record

    def query(
        self,
        statement: str | Select,
        parameters: SqlParameters | None = None,
        *,
        timeout: Duration | None = None,
        stale: bool = False,
        min_index: int = 0,
    ) -> Iterator[Row]:
        """Run a SELECT or TRAVERSE in OrientDB's SQL, and iterate over its rows."""
        # Deferred, because the SQL engine is slow to import.
        from quiesce.client.sql.queries import execute_query
        from quiesce.client.sql.statements import split_parameters
        from quiesce.sql.public_results import convert_rows

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout, stale=stale, min_index=min_index)
        return convert_rows(execute_query(self._raw, self._thread, self.name, statement, values, named, options))

    def command(
        self,
        statement: str | WriteStatement,
        parameters: SqlParameters | None = None,
        *,
        timeout: Duration | None = None,
    ) -> CommandResult:
        """Run a statement that changes records or the schema: INSERT, UPDATE, DELETE, CREATE CLASS, ..."""
        from quiesce.client.sql.statements import execute_command, split_parameters
        from quiesce.sql.public_results import convert_result

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout)
        return convert_result(execute_command(self._raw, self._thread, self.name, statement, values, named, options))

    def transaction(self) -> Transaction:
        """Return a transaction for a `with` block. It commits when the block exits, or rolls back on an exception."""
        from quiesce.client.sql.transactions import Transaction

        return Transaction(self._raw, self._thread, self.name)

    def run_transaction[Result](
        self, function: Callable[[Transaction], Result], *, timeout: Duration | None = None
    ) -> Result:
        """Call a function in a transaction and commit it, retrying if it conflicts with another transaction."""
        from quiesce.client.sql.transactions import run_transaction

        return run_transaction(self.transaction, function, self._raw.resolve_timeout(timeout))


class RawClientBase(Blocking[AsyncRawClient]):
    """The hand-written part of RawClient."""

    def open_script_session(self, database: str) -> ScriptSession:
        """Return a session that runs parsed statements with variables and transactions, as the console does."""
        from quiesce.client.sql.statements import ClientDatabase
        from quiesce.sql.scripts import ScriptSession

        return ScriptSession(ClientDatabase(self._async_client, self._thread, database))

    def open_view(self, database: str) -> AbstractContextManager[DatabaseView]:
        """Open a consistent view of the database's current state. For internal use by Quiesce."""
        from quiesce.client.sql.statements import ClientDatabase

        return ClientDatabase(self._async_client, self._thread, database).open_view()


class JobHandleBase(Blocking[AsyncJobHandle]):
    """The hand-written part of JobHandle."""

    @property
    def id(self) -> str:
        """The id of the job, as `quiesce jobs` shows it. It is empty for a dry run."""
        return self._async_client.id

    def __repr__(self) -> str:
        return f"JobHandle(id={self.id!r})"


class SnapshotRecordsBase(Blocking[AsyncSnapshotRecords]):
    """The hand-written part of SnapshotRecords."""

    def open(
        self,
        snapshot_id: str,
        database: str,
        *,
        repository: str = "",
        source_cluster: str = "",
        at: datetime | str | RecoveryTarget | None = None,
    ) -> ServedDatabase:
        """Return a database as it was in a snapshot. AsyncSnapshotRecords.open describes the arguments and errors."""
        opening = self._async_client.open(
            snapshot_id, database, repository=repository, source_cluster=source_cluster, at=at
        )
        return ServedDatabase(self._thread.run(opening), self._thread)

    def open_current(self, database: str, since: models.ReadableSnapshot) -> ServedDatabase:
        """Return a database as of the end of the archive. See AsyncSnapshotRecords.open_current."""
        return ServedDatabase(self._thread.run(self._async_client.open_current(database, since)), self._thread)
