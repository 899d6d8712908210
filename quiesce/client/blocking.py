"""Blocking forms of the asynchronous clients. The asynchronous client runs in an event loop in its own thread."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from quiesce.client.admin import AsyncAdmin, AsyncAuditLog, AsyncUsers
from quiesce.client.calls import ATTEMPT_TIMEOUT_S
from quiesce.client.client import AsyncClient
from quiesce.client.database import AsyncDatabase
from quiesce.client.loop_thread import LoopThread
from quiesce.client.raw import AsyncRawClient
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import AsyncScan, Scan
from quiesce.records import RID, CommandResult, Record, Row
from quiesce.records.arguments import Duration, SqlParameters
from quiesce.rpc.credentials import Credentials, TokenSource

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import Transaction
    from quiesce.sql.database_access import DatabaseView
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.scripts import ScriptSession
    from quiesce.sql.syntax import Select


class _AsyncClosable(Protocol):
    async def close(self) -> None: ...


AsyncClientT_co = TypeVar("AsyncClientT_co", covariant=True)
ClosableT = TypeVar("ClosableT", bound=_AsyncClosable)
Parameters = ParamSpec("Parameters")
Result = TypeVar("Result")


class Blocking(Generic[AsyncClientT_co]):
    """The base of all blocking clients: the asynchronous client, and the loop in which it runs."""

    def __init__(self, loop: LoopThread, async_client: AsyncClientT_co) -> None:
        self._thread = loop
        self._async_client = async_client


def _copy_signature(method: Callable[..., object], blocking_method: Any) -> None:
    """Give the blocking form of a method its name, docstring and signature, for `help` and for editors."""
    functools.update_wrapper(blocking_method, method)
    blocking_method.__qualname__ = method.__qualname__.removeprefix("Async")
    signature = inspect.signature(method)
    # Annotations are texts. The blocking form of the type `AsyncX` is `X`.
    return_type = signature.return_annotation.removeprefix("Async")
    blocking_method.__annotations__ = {**method.__annotations__, "return": return_type}
    blocking_method.__signature__ = signature.replace(return_annotation=return_type)


def make_blocking_method(
    method: Callable[Concatenate[AsyncClientT_co, Parameters], Awaitable[Result]],
) -> Callable[Concatenate[Blocking[AsyncClientT_co], Parameters], Result]:
    """Return the blocking form of an asynchronous method."""

    def call_blocking(
        self: Blocking[AsyncClientT_co], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Result:
        async def await_method() -> Result:
            return await method(self._async_client, *args, **kwargs)

        return self._thread.run(await_method())

    _copy_signature(method, call_blocking)
    return call_blocking


def make_blocking_iterator(
    method: Callable[Concatenate[AsyncClientT_co, Parameters], AsyncIterator[Result]],
) -> Callable[Concatenate[Blocking[AsyncClientT_co], Parameters], Iterator[Result]]:
    """Return the blocking form of a method that yields a stream."""

    def iterate_blocking(
        self: Blocking[AsyncClientT_co], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Iterator[Result]:
        return self._thread.iterate(method(self._async_client, *args, **kwargs))

    _copy_signature(method, iterate_blocking)
    return iterate_blocking


def make_blocking_scan(
    method: Callable[Concatenate[AsyncClientT_co, Parameters], AsyncScan],
) -> Callable[Concatenate[Blocking[AsyncClientT_co], Parameters], Scan]:
    """Return the blocking form of a method that scans. Each batch, not each record, takes a step in the loop."""

    def scan_blocking(self: Blocking[AsyncClientT_co], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Scan:
        return Scan(self._thread.iterate(method(self._async_client, *args, **kwargs).batches))

    _copy_signature(method, scan_blocking)
    return scan_blocking


class BlockingClient(Blocking[ClosableT]):
    """A blocking client that has its own event loop and stops it when it is closed. It is a context manager."""

    def __init__(self, create_client: Callable[[], ClosableT]) -> None:
        super().__init__(LoopThread(), create_client())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel running calls, close the connections and stop the loop."""
        self._thread.start(self._async_client.close(), wait=True)
        self._thread.close()


class Admin(Blocking[AsyncAdmin]):
    """The blocking form of AsyncAdmin. Use it as `Client.admin`."""

    members = make_blocking_method(AsyncAdmin.members)
    status = make_blocking_method(AsyncAdmin.status)
    statuses = make_blocking_method(AsyncAdmin.statuses)
    add_node = make_blocking_method(AsyncAdmin.add_node)
    promote_node = make_blocking_method(AsyncAdmin.promote_node)
    replace_node = make_blocking_method(AsyncAdmin.replace_node)
    remove_node = make_blocking_method(AsyncAdmin.remove_node)
    change_node_address = make_blocking_method(AsyncAdmin.change_node_address)
    acquire_lease = make_blocking_method(AsyncAdmin.acquire_lease)
    renew_lease = make_blocking_method(AsyncAdmin.renew_lease)
    release_lease = make_blocking_method(AsyncAdmin.release_lease)
    request_rate = make_blocking_method(AsyncAdmin.request_rate)
    release_space = make_blocking_method(AsyncAdmin.release_space)
    transfer_leadership = make_blocking_method(AsyncAdmin.transfer_leadership)
    hold_level = make_blocking_method(AsyncAdmin.hold_level)


class Users(Blocking[AsyncUsers]):
    """The blocking form of AsyncUsers."""

    log_in = make_blocking_method(AsyncUsers.log_in)
    who_am_i = make_blocking_method(AsyncUsers.who_am_i)
    create = make_blocking_method(AsyncUsers.create)
    update = make_blocking_method(AsyncUsers.update)
    set_password = make_blocking_method(AsyncUsers.set_password)
    delete = make_blocking_method(AsyncUsers.delete)
    list = make_blocking_method(AsyncUsers.list)
    create_token = make_blocking_method(AsyncUsers.create_token)
    revoke_tokens = make_blocking_method(AsyncUsers.revoke_tokens)


class AuditLog(Blocking[AsyncAuditLog]):
    """The blocking form of AsyncAuditLog."""

    list_entries = make_blocking_method(AsyncAuditLog.list_entries)
    verify = make_blocking_method(AsyncAuditLog.verify)


class Client(BlockingClient[AsyncClient]):
    """The blocking form of AsyncClient. Many threads may use one client."""

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool = False,
        timeout: Duration = 10.0,
        attempt_timeout: Duration = ATTEMPT_TIMEOUT_S,
        name: str = "",
        follow_primary: bool = True,
    ) -> None:
        """Create a client. AsyncClient describes the arguments."""
        super().__init__(
            lambda: AsyncClient(
                addresses,
                ca=ca,
                token=token,
                insecure=insecure,
                timeout=timeout,
                attempt_timeout=attempt_timeout,
                name=name,
                follow_primary=follow_primary,
            )
        )
        self.raw = RawClient(self._thread, self._async_client.raw)
        self.admin = Admin(self._thread, self._async_client.admin)
        self.users = Users(self._thread, self._async_client.users)
        self.audit = AuditLog(self._thread, self._async_client.audit)

    __init__.__doc__ = AsyncClient.__init__.__doc__

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._async_client.credentials

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call."""
        return self._async_client.cluster_id

    def database(self, name: str) -> Database:
        """Return the handle of a database."""
        return Database(self._thread, self._async_client.database(name))

    def create_database(self, name: str, *, exist_ok: bool = False) -> Database:
        """Create a database, and return its handle."""
        self._thread.run(self._async_client.create_database(name, exist_ok=exist_ok))
        return self.database(name)

    list_databases = make_blocking_method(AsyncClient.list_databases)
    drop_database = make_blocking_method(AsyncClient.drop_database)


class Database(Blocking[AsyncDatabase]):
    """One database of a cluster."""

    def __repr__(self) -> str:
        return f"Database({self.name!r})"

    @property
    def name(self) -> str:
        """The name of the database."""
        return self._async_client.name

    @property
    def _raw(self) -> AsyncRawClient:
        return self._async_client._raw  # noqa: SLF001  one library

    get = make_blocking_method(AsyncDatabase.get)
    lookup = make_blocking_method(AsyncDatabase.lookup)
    write = make_blocking_method(AsyncDatabase.write)
    scan = make_blocking_scan(AsyncDatabase.scan)
    watch = make_blocking_iterator(AsyncDatabase.watch)
    describe = make_blocking_method(AsyncDatabase.describe)
    create_class = make_blocking_method(AsyncDatabase.create_class)
    create_property = make_blocking_method(AsyncDatabase.create_property)
    create_index = make_blocking_method(AsyncDatabase.create_index)
    drop_class = make_blocking_method(AsyncDatabase.drop_class)
    drop_index = make_blocking_method(AsyncDatabase.drop_index)

    def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
        """Change a record with a function."""
        change = RecordChange(self._async_client, rid, function, self._raw.resolve_timeout(timeout))
        while change.record is None:
            document = self._thread.run(change.read_document())
            # The function runs in this thread. So it may use this client, and other threads need not wait for it.
            self._thread.run(change.write_if_unchanged(change.function(document)))
        return change.record

    def query(self, statement: str | Select, parameters: SqlParameters | None = None) -> Iterator[Row]:
        """Run a SELECT, and yield its rows."""
        # The SQL engine takes long to import.
        from quiesce.client.sql.statements import execute_query, split_parameters
        from quiesce.sql.public_results import convert_rows

        return convert_rows(execute_query(self._raw, self._thread, self.name, statement, *split_parameters(parameters)))

    def command(self, statement: str | WriteStatement, parameters: SqlParameters | None = None) -> CommandResult:
        """Run a statement that changes something."""
        from quiesce.client.sql.statements import execute_command, split_parameters
        from quiesce.sql.public_results import convert_result

        return convert_result(
            execute_command(self._raw, self._thread, self.name, statement, *split_parameters(parameters))
        )

    def transaction(self) -> Transaction:
        """Return a transaction, for `with`."""
        from quiesce.client.sql.transactions import Transaction

        return Transaction(self._raw, self._thread, self.name)


class RawClient(Blocking[AsyncRawClient]):
    """The blocking form of AsyncRawClient. It is not part of the public API."""

    list_databases = make_blocking_method(AsyncRawClient.list_databases)
    get_definition = make_blocking_method(AsyncRawClient.get_definition)
    create_database = make_blocking_method(AsyncRawClient.create_database)
    publish_database = make_blocking_method(AsyncRawClient.publish_database)
    write = make_blocking_method(AsyncRawClient.write)
    alter_schema = make_blocking_method(AsyncRawClient.alter_schema)
    get = make_blocking_method(AsyncRawClient.get)
    watch = make_blocking_iterator(AsyncRawClient.watch)
    scan_packed = make_blocking_iterator(AsyncRawClient.scan_packed)
    scan_index = make_blocking_iterator(AsyncRawClient.scan_index)

    def open_script_session(self, database: str) -> ScriptSession:
        """Return a session that runs parsed statements with variables and transactions, as the console does."""
        from quiesce.client.sql.statements import ClientDatabase
        from quiesce.sql.scripts import ScriptSession

        return ScriptSession(ClientDatabase(self._async_client, self._thread, database))

    def open_view(self, database: str) -> AbstractContextManager[DatabaseView]:
        """Open the current state of a database, for Quiesce's own readers. All reads of the view see that state."""
        from quiesce.client.sql.statements import ClientDatabase

        return ClientDatabase(self._async_client, self._thread, database).open_view()
