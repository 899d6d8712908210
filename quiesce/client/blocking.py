"""Blocking forms of the asynchronous clients. The asynchronous client runs in an event loop in its own thread."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import AbstractContextManager
from contextvars import Context
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.calls import ATTEMPT_TIMEOUT_S
from quiesce.client.client import AsyncClient
from quiesce.client.database import AsyncDatabase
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


class _ClientLoop(asyncio.SelectorEventLoop):
    """An event loop that drops callbacks after it is closed.

    All loops of a process share gRPC's queue of results. The result of a cancelled call can arrive after its client is
    closed. The loop of another client then forwards it, and would log "Event loop is closed" with a traceback.
    """

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self, context)


def run_coroutine(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine like `asyncio.run`. Use this for an asynchronous client while other clients are open."""
    with asyncio.Runner(loop_factory=_ClientLoop) as runner:
        return runner.run(coroutine)


class LoopThread:
    """An event loop in a daemon thread."""

    def __init__(self) -> None:
        self._loop = _ClientLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="quiesce-client", daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop, and wait for its result."""
        if not self._thread.is_alive():
            coroutine.close()
            raise RuntimeError("the client is closed")
        future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        try:
            return future.result()
        except BaseException:
            # Ctrl-C in the waiting thread must not leave the call running.
            future.cancel()
            raise

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the loop, and do not wait. After the client is closed, do nothing."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        else:
            coroutine.close()

    def close(self) -> None:
        """Stop the loop and its thread."""
        if self._thread.is_alive():
            self.run(self._loop.shutdown_asyncgens())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    @property
    def alive(self) -> bool:
        """Whether the thread is running."""
        return self._thread.is_alive()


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
        return _iterate_async_stream(self._thread, method(self._async_client, *args, **kwargs))

    _copy_signature(method, iterate_blocking)
    return iterate_blocking


def make_blocking_scan(
    method: Callable[Concatenate[AsyncClientT_co, Parameters], AsyncScan],
) -> Callable[Concatenate[Blocking[AsyncClientT_co], Parameters], Scan]:
    """Return the blocking form of a method that scans. Each batch, not each record, takes a step in the loop."""

    def scan_blocking(self: Blocking[AsyncClientT_co], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Scan:
        return Scan(_iterate_async_stream(self._thread, method(self._async_client, *args, **kwargs).batches))

    _copy_signature(method, scan_blocking)
    return scan_blocking


def _iterate_async_stream(thread: LoopThread, stream: AsyncIterator[Result]) -> Generator[Result, None, None]:
    """Yield the items of an asynchronous stream."""

    async def read_next_item() -> Result:
        return await anext(stream)

    async def close_stream() -> None:
        # After Ctrl-C the cancelled step may still be running, and a running generator cannot be closed.
        while getattr(stream, "ag_running", False):  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.001)
        close = getattr(stream, "aclose", None)
        if close is not None:
            await close()

    try:
        while True:
            try:
                item = thread.run(read_next_item())
            except StopAsyncIteration:
                return
            yield item
    finally:
        if thread.alive:
            thread.run(close_stream())


class BlockingClient(Blocking[ClosableT]):
    """A blocking client that has its own event loop and stops it when it is closed. It is a context manager."""

    def __init__(self, create_client: Callable[[], ClosableT]) -> None:
        """Create the asynchronous client in its loop."""
        loop = LoopThread()
        try:
            async_client = loop.run(_create_in_loop(create_client))
        except BaseException:
            loop.close()
            raise
        super().__init__(loop, async_client)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel running calls, close the connections and stop the loop."""
        if self._thread.alive:
            self._thread.run(self._async_client.close())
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


async def _create_in_loop(create_client: Callable[[], Result]) -> Result:
    """Create a client inside its loop, because gRPC binds a channel to the loop in which it is created."""
    return create_client()
