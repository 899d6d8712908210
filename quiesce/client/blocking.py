"""Blocking forms of the asynchronous clients. The asynchronous client runs in an event loop in its own thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from quiesce.client.admin import Admin, AuditLog, Users
from quiesce.client.calls import ATTEMPT_TIMEOUT_S
from quiesce.client.client import AsyncClient
from quiesce.client.coordinator import Backups, CoordinatorClient, Drills, Policies, Retention, Snapshots
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import BlockingScan, Scan
from quiesce.records import RID, Record

if TYPE_CHECKING:
    from quiesce.sql.execution import CommandResult, WriteStatement
    from quiesce.sql.rows import Row
    from quiesce.sql.syntax import Select


class _AsyncClosable(Protocol):
    async def close(self) -> None: ...


AsyncClientT = TypeVar("AsyncClientT")
ClosableT = TypeVar("ClosableT", bound=_AsyncClosable)
CoordinatorClientT = TypeVar("CoordinatorClientT", bound=CoordinatorClient[Any])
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


class Blocking(Generic[AsyncClientT]):
    """The base of all blocking clients: the asynchronous client, and the loop in which it runs."""

    def __init__(self, loop: LoopThread, async_client: AsyncClientT) -> None:
        self._thread = loop
        self._async_client = async_client


def make_blocking_method(
    method: Callable[Concatenate[AsyncClientT, Parameters], Awaitable[Result]],
) -> Callable[Concatenate[Blocking[AsyncClientT], Parameters], Result]:
    """Return the blocking form of an asynchronous method."""

    def call_blocking(self: Blocking[AsyncClientT], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        async def await_method() -> Result:
            return await method(self._async_client, *args, **kwargs)

        return self._thread.run(await_method())

    call_blocking.__name__, call_blocking.__doc__ = method.__name__, method.__doc__
    return call_blocking


def make_blocking_iterator(
    method: Callable[Concatenate[AsyncClientT, Parameters], AsyncIterator[Result]],
) -> Callable[Concatenate[Blocking[AsyncClientT], Parameters], Iterator[Result]]:
    """Return the blocking form of a method that yields a stream."""

    def iterate_blocking(
        self: Blocking[AsyncClientT], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> Iterator[Result]:
        return _iterate_async_stream(self._thread, method(self._async_client, *args, **kwargs))

    iterate_blocking.__name__, iterate_blocking.__doc__ = method.__name__, method.__doc__
    return iterate_blocking


def make_blocking_scan(
    method: Callable[Concatenate[AsyncClientT, Parameters], Scan],
) -> Callable[Concatenate[Blocking[AsyncClientT], Parameters], BlockingScan]:
    """Return the blocking form of a method that scans. Each batch, not each record, takes a step in the loop."""

    def scan_blocking(
        self: Blocking[AsyncClientT], /, *args: Parameters.args, **kwargs: Parameters.kwargs
    ) -> BlockingScan:
        return BlockingScan(_iterate_async_stream(self._thread, method(self._async_client, *args, **kwargs).batches))

    scan_blocking.__name__, scan_blocking.__doc__ = method.__name__, method.__doc__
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


class BlockingAdmin(Blocking[Admin]):
    """The blocking form of Admin. Use it as `Client.admin`."""

    members = make_blocking_method(Admin.members)
    status = make_blocking_method(Admin.status)
    statuses = make_blocking_method(Admin.statuses)
    add_node = make_blocking_method(Admin.add_node)
    promote_node = make_blocking_method(Admin.promote_node)
    remove_node = make_blocking_method(Admin.remove_node)
    change_node_address = make_blocking_method(Admin.change_node_address)
    drain = make_blocking_method(Admin.drain)
    renew_drain = make_blocking_method(Admin.renew_drain)
    move_drain = make_blocking_method(Admin.move_drain)
    take_over_drain = make_blocking_method(Admin.take_over_drain)
    undrain = make_blocking_method(Admin.undrain)
    checkpoint = make_blocking_method(Admin.checkpoint)
    take_snapshot = make_blocking_iterator(Admin.take_snapshot)
    compute_content_id = make_blocking_iterator(Admin.compute_content_id)
    record_verification = make_blocking_method(Admin.record_verification)
    delete_checkpoint = make_blocking_method(Admin.delete_checkpoint)
    get_client_latency = make_blocking_method(Admin.get_client_latency)
    set_worker_rate = make_blocking_method(Admin.set_worker_rate)
    transfer_leadership = make_blocking_method(Admin.transfer_leadership)
    hold_level = make_blocking_method(Admin.hold_level)
    restore_node = make_blocking_iterator(Admin.restore_node)


class BlockingUsers(Blocking[Users]):
    """The blocking form of Users."""

    log_in = make_blocking_method(Users.log_in)
    who_am_i = make_blocking_method(Users.who_am_i)
    create = make_blocking_method(Users.create)
    update = make_blocking_method(Users.update)
    set_password = make_blocking_method(Users.set_password)
    delete = make_blocking_method(Users.delete)
    list = make_blocking_method(Users.list)
    create_token = make_blocking_method(Users.create_token)
    revoke_tokens = make_blocking_method(Users.revoke_tokens)


class BlockingAuditLog(Blocking[AuditLog]):
    """The blocking form of AuditLog."""

    list_entries = make_blocking_method(AuditLog.list_entries)
    verify = make_blocking_method(AuditLog.verify)


class Client(BlockingClient[AsyncClient]):
    """The blocking form of AsyncClient. Many threads may use one client."""

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        timeout_s: float = 10.0,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
        name: str = "",
        token: str = "",
    ) -> None:
        """Create a client. AsyncClient describes the arguments."""
        super().__init__(
            lambda: AsyncClient(
                addresses, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s, name=name, token=token
            )
        )
        self.admin = BlockingAdmin(self._thread, self._async_client.admin)
        self.users = BlockingUsers(self._thread, self._async_client.users)
        self.audit = BlockingAuditLog(self._thread, self._async_client.audit)

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call."""
        return self._async_client.cluster_id

    def query(self, database: str, statement: str | Select, /, *values: Any, **parameters: Any) -> Iterator[Row]:
        """Run a SELECT, and yield its rows. AsyncClient.query describes the arguments and errors."""
        # The SQL engine takes long to import.
        from quiesce.client.statements import execute_query

        return execute_query(self._async_client, self._thread, database, statement, values, parameters)

    def command(
        self, database: str, statement: str | WriteStatement, /, *values: Any, **parameters: Any
    ) -> CommandResult:
        """Run a statement that changes something. AsyncClient.command describes the arguments and errors."""
        from quiesce.client.statements import execute_command

        return execute_command(self._async_client, self._thread, database, statement, values, parameters)

    get = make_blocking_method(AsyncClient.get)
    write = make_blocking_method(AsyncClient.write)

    def change(self, database: str, rid: RID, function: ChangeFunction, *, timeout_s: float | None = None) -> Record:
        """Change a record with a function. AsyncClient.change describes the arguments and errors."""
        change = RecordChange(self._async_client, database, rid, function, timeout_s)
        while change.record is None:
            document = self._thread.run(change.read_document())
            # The function runs in this thread. So it may use this client, and other threads need not wait for it.
            self._thread.run(change.write_if_unchanged(change.function(document)))
        return change.record

    scan = make_blocking_scan(AsyncClient.scan)
    scan_packed = make_blocking_iterator(AsyncClient.scan_packed)
    lookup = make_blocking_method(AsyncClient.lookup)
    scan_index = make_blocking_iterator(AsyncClient.scan_index)
    create_database = make_blocking_method(AsyncClient.create_database)
    drop_database = make_blocking_method(AsyncClient.drop_database)
    list_databases = make_blocking_method(AsyncClient.list_databases)
    database = make_blocking_method(AsyncClient.database)
    create_class = make_blocking_method(AsyncClient.create_class)
    create_property = make_blocking_method(AsyncClient.create_property)
    create_index = make_blocking_method(AsyncClient.create_index)
    drop_class = make_blocking_method(AsyncClient.drop_class)
    drop_index = make_blocking_method(AsyncClient.drop_index)
    alter_schema = make_blocking_method(AsyncClient.alter_schema)
    publish_database = make_blocking_method(AsyncClient.publish_database)


class BlockingCoordinatorClient(BlockingClient[CoordinatorClientT]):
    """The base of the blocking clients for a coordinator's services."""

    _async_class: type[CoordinatorClientT]

    def __init__(self, addresses: str, *, timeout_s: float | None = None, idle_s: float | None = None) -> None:
        """Create a client. CoordinatorClient describes the arguments."""
        super().__init__(lambda: self._async_class(addresses, timeout_s=timeout_s, idle_s=idle_s))


class BlockingBackups(BlockingCoordinatorClient[Backups]):
    """The blocking form of Backups."""

    _async_class = Backups

    create = make_blocking_iterator(Backups.create)
    preview = make_blocking_method(Backups.preview)
    watch = make_blocking_iterator(Backups.watch)
    cancel = make_blocking_method(Backups.cancel)
    get = make_blocking_method(Backups.get)
    list = make_blocking_method(Backups.list)


class BlockingSnapshots(BlockingCoordinatorClient[Snapshots]):
    """The blocking form of Snapshots."""

    _async_class = Snapshots

    list = make_blocking_method(Snapshots.list)
    get = make_blocking_method(Snapshots.get)
    list_repositories = make_blocking_method(Snapshots.list_repositories)
    accept_repository = make_blocking_method(Snapshots.accept_repository)
    verify = make_blocking_iterator(Snapshots.verify)
    restore = make_blocking_iterator(Snapshots.restore)
    delete = make_blocking_method(Snapshots.delete)
    pin = make_blocking_method(Snapshots.pin)
    unpin = make_blocking_method(Snapshots.unpin)
    explain = make_blocking_method(Snapshots.explain)
    confirm_new_history = make_blocking_method(Snapshots.confirm_new_history)
    hand_over = make_blocking_method(Snapshots.hand_over)


class BlockingPolicies(BlockingCoordinatorClient[Policies]):
    """The blocking form of Policies."""

    _async_class = Policies

    create = make_blocking_method(Policies.create)
    update = make_blocking_method(Policies.update)
    list = make_blocking_method(Policies.list)
    get = make_blocking_method(Policies.get)
    pause = make_blocking_method(Policies.pause)
    resume = make_blocking_method(Policies.resume)
    run = make_blocking_method(Policies.run)
    delete = make_blocking_method(Policies.delete)
    list_next_runs = make_blocking_method(Policies.list_next_runs)


class BlockingDrills(BlockingCoordinatorClient[Drills]):
    """The blocking form of Drills."""

    _async_class = Drills

    run = make_blocking_iterator(Drills.run)
    list = make_blocking_method(Drills.list)


class BlockingRetention(BlockingCoordinatorClient[Retention]):
    """The blocking form of Retention."""

    _async_class = Retention

    plan = make_blocking_method(Retention.plan)
    apply = make_blocking_method(Retention.apply)
    collect = make_blocking_method(Retention.collect)


async def _create_in_loop(create_client: Callable[[], Result]) -> Result:
    """Create a client inside its loop, because gRPC binds a channel to the loop in which it is created."""
    return create_client()
