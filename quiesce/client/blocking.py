"""Blocking forms of the asynchronous clients. The asynchronous client runs in an event loop in its own thread."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextvars import Context
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from quiesce.client.admin import Admin, AuditLog, Users
from quiesce.client.answers import BlockingScan, Scan
from quiesce.client.calls import ATTEMPT_TIMEOUT_S
from quiesce.client.client import AsyncClient
from quiesce.client.coordinator import Backups, CoordinatorClient, Drills, Policies, Retention, Snapshots
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.records import RID, Record

if TYPE_CHECKING:
    from quiesce.sql.execution import ChangingStatement, CommandResult
    from quiesce.sql.rows import Row
    from quiesce.sql.syntax import Select


class _Closes(Protocol):
    async def close(self) -> None: ...


Twin = TypeVar("Twin")
Closing = TypeVar("Closing", bound=_Closes)
CoordinatorTwin = TypeVar("CoordinatorTwin", bound=CoordinatorClient[Any])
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


def run_coroutine(work: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine like `asyncio.run`. Use this for an asynchronous client while other clients are open."""
    with asyncio.Runner(loop_factory=_ClientLoop) as runner:
        return runner.run(work)


class LoopThread:
    """An event loop in a daemon thread."""

    def __init__(self) -> None:
        self._loop = _ClientLoop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="quiesce-client", daemon=True)
        self._thread.start()

    def run(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the loop, and wait for its result."""
        if not self._thread.is_alive():
            work.close()
            raise RuntimeError("the client is closed")
        future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except BaseException:
            # Ctrl-C in the waiting thread must not leave the call running.
            future.cancel()
            raise

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine in the loop, and do not wait. After the client is closed, do nothing."""
        if self._thread.is_alive():
            asyncio.run_coroutine_threadsafe(work, self._loop)
        else:
            work.close()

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


class Blocking(Generic[Twin]):
    """The base of all blocking clients: the asynchronous client, and the loop in which it runs."""

    def __init__(self, loop: LoopThread, twin: Twin) -> None:
        self._thread = loop
        self._twin = twin


def waits(
    method: Callable[Concatenate[Twin, Parameters], Awaitable[Result]],
) -> Callable[Concatenate[Blocking[Twin], Parameters], Result]:
    """Return the blocking form of an asynchronous method."""

    def blocking(self: Blocking[Twin], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        async def run() -> Result:
            return await method(self._twin, *args, **kwargs)

        return self._thread.run(run())

    blocking.__name__, blocking.__doc__ = method.__name__, method.__doc__
    return blocking


def iterates(
    method: Callable[Concatenate[Twin, Parameters], AsyncIterator[Result]],
) -> Callable[Concatenate[Blocking[Twin], Parameters], Iterator[Result]]:
    """Return the blocking form of a method that yields a stream."""

    def blocking(self: Blocking[Twin], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> Iterator[Result]:
        return _iterate(self._thread, method(self._twin, *args, **kwargs))

    blocking.__name__, blocking.__doc__ = method.__name__, method.__doc__
    return blocking


def scans(
    method: Callable[Concatenate[Twin, Parameters], Scan],
) -> Callable[Concatenate[Blocking[Twin], Parameters], BlockingScan]:
    """Return the blocking form of a method that scans. Each batch, not each record, takes a step in the loop."""

    def blocking(self: Blocking[Twin], /, *args: Parameters.args, **kwargs: Parameters.kwargs) -> BlockingScan:
        return BlockingScan(_iterate(self._thread, method(self._twin, *args, **kwargs).batches))

    blocking.__name__, blocking.__doc__ = method.__name__, method.__doc__
    return blocking


def _iterate(thread: LoopThread, stream: AsyncIterator[Result]) -> Generator[Result, None, None]:
    """Yield the items of an asynchronous stream."""

    async def step() -> Result:
        return await anext(stream)

    async def end() -> None:
        # After Ctrl-C the cancelled step may still be running, and a running generator cannot be closed.
        while getattr(stream, "ag_running", False):  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.001)
        close = getattr(stream, "aclose", None)
        if close is not None:
            await close()

    try:
        while True:
            try:
                item = thread.run(step())
            except StopAsyncIteration:
                return
            yield item
    finally:
        if thread.alive:
            thread.run(end())


class BlockingClient(Blocking[Closing]):
    """A blocking client that has its own event loop and stops it when it is closed. It is a context manager."""

    def __init__(self, make: Callable[[], Closing]) -> None:
        """Create the asynchronous client in its loop."""
        loop = LoopThread()
        try:
            twin = loop.run(_made(make))
        except BaseException:
            loop.close()
            raise
        super().__init__(loop, twin)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Cancel running calls, close the connections and stop the loop."""
        if self._thread.alive:
            self._thread.run(self._twin.close())
            self._thread.close()


class BlockingAdmin(Blocking[Admin]):
    """The blocking form of Admin. Use it as `Client.admin`."""

    members = waits(Admin.members)
    status = waits(Admin.status)
    statuses = waits(Admin.statuses)
    add_node = waits(Admin.add_node)
    promote_node = waits(Admin.promote_node)
    remove_node = waits(Admin.remove_node)
    change_node_address = waits(Admin.change_node_address)
    drain = waits(Admin.drain)
    renew_drain = waits(Admin.renew_drain)
    move_drain = waits(Admin.move_drain)
    take_over_drain = waits(Admin.take_over_drain)
    undrain = waits(Admin.undrain)
    checkpoint = waits(Admin.checkpoint)
    take_snapshot = iterates(Admin.take_snapshot)
    compute_content_id = iterates(Admin.compute_content_id)
    record_verification = waits(Admin.record_verification)
    delete_checkpoint = waits(Admin.delete_checkpoint)
    client_latency = waits(Admin.client_latency)
    set_worker_rate = waits(Admin.set_worker_rate)
    transfer_leadership = waits(Admin.transfer_leadership)
    hold_level = waits(Admin.hold_level)
    restore_node = iterates(Admin.restore_node)


class BlockingUsers(Blocking[Users]):
    """The blocking form of Users."""

    log_in = waits(Users.log_in)
    who_am_i = waits(Users.who_am_i)
    create = waits(Users.create)
    update = waits(Users.update)
    set_password = waits(Users.set_password)
    delete = waits(Users.delete)
    list = waits(Users.list)
    create_token = waits(Users.create_token)
    revoke_tokens = waits(Users.revoke_tokens)


class BlockingAuditLog(Blocking[AuditLog]):
    """The blocking form of AuditLog."""

    entries = waits(AuditLog.entries)
    verify = waits(AuditLog.verify)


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
        self.admin = BlockingAdmin(self._thread, self._twin.admin)
        self.users = BlockingUsers(self._thread, self._twin.users)
        self.audit = BlockingAuditLog(self._thread, self._twin.audit)

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call."""
        return self._twin.cluster_id

    def query(self, database: str, statement: str | Select, /, *values: Any, **parameters: Any) -> Iterator[Row]:
        """Run a SELECT, and yield its rows. AsyncClient.query describes the arguments and errors."""
        # The SQL engine takes long to import.
        from quiesce.client.statements import query

        return query(self._twin, self._thread, database, statement, values, parameters)

    def command(
        self, database: str, statement: str | ChangingStatement, /, *values: Any, **parameters: Any
    ) -> CommandResult:
        """Run a statement that changes something. AsyncClient.command describes the arguments and errors."""
        from quiesce.client.statements import command

        return command(self._twin, self._thread, database, statement, values, parameters)

    get = waits(AsyncClient.get)
    write = waits(AsyncClient.write)

    def change(self, database: str, rid: RID, function: ChangeFunction, *, timeout_s: float | None = None) -> Record:
        """Change a record with a function. AsyncClient.change describes the arguments and errors."""
        change = RecordChange(self._twin, database, rid, function, timeout_s)
        while change.record is None:
            document = self._thread.run(change.read())
            # The function runs in this thread. So it may use this client, and other threads need not wait for it.
            self._thread.run(change.write(change.function(document)))
        return change.record

    scan = scans(AsyncClient.scan)
    scan_packed = iterates(AsyncClient.scan_packed)
    lookup = waits(AsyncClient.lookup)
    scan_index = iterates(AsyncClient.scan_index)
    create_database = waits(AsyncClient.create_database)
    drop_database = waits(AsyncClient.drop_database)
    list_databases = waits(AsyncClient.list_databases)
    database = waits(AsyncClient.database)
    create_class = waits(AsyncClient.create_class)
    create_property = waits(AsyncClient.create_property)
    create_index = waits(AsyncClient.create_index)
    drop_class = waits(AsyncClient.drop_class)
    drop_index = waits(AsyncClient.drop_index)
    alter_schema = waits(AsyncClient.alter_schema)
    publish_database = waits(AsyncClient.publish_database)


class BlockingCoordinatorClient(BlockingClient[CoordinatorTwin]):
    """The base of the blocking clients for a coordinator's services."""

    _twin_class: type[CoordinatorTwin]

    def __init__(self, addresses: str, *, timeout_s: float | None = None, idle_s: float | None = None) -> None:
        """Create a client. CoordinatorClient describes the arguments."""
        super().__init__(lambda: self._twin_class(addresses, timeout_s=timeout_s, idle_s=idle_s))


class BlockingBackups(BlockingCoordinatorClient[Backups]):
    """The blocking form of Backups."""

    _twin_class = Backups

    create = iterates(Backups.create)
    preview = waits(Backups.preview)
    watch = iterates(Backups.watch)
    cancel = waits(Backups.cancel)
    get = waits(Backups.get)
    list = waits(Backups.list)


class BlockingSnapshots(BlockingCoordinatorClient[Snapshots]):
    """The blocking form of Snapshots."""

    _twin_class = Snapshots

    list = waits(Snapshots.list)
    get = waits(Snapshots.get)
    list_repositories = waits(Snapshots.list_repositories)
    accept_repository = waits(Snapshots.accept_repository)
    verify = iterates(Snapshots.verify)
    restore = iterates(Snapshots.restore)
    delete = waits(Snapshots.delete)
    pin = waits(Snapshots.pin)
    unpin = waits(Snapshots.unpin)
    explain = waits(Snapshots.explain)
    confirm_new_history = waits(Snapshots.confirm_new_history)
    hand_over = waits(Snapshots.hand_over)


class BlockingPolicies(BlockingCoordinatorClient[Policies]):
    """The blocking form of Policies."""

    _twin_class = Policies

    create = waits(Policies.create)
    update = waits(Policies.update)
    list = waits(Policies.list)
    get = waits(Policies.get)
    pause = waits(Policies.pause)
    resume = waits(Policies.resume)
    run = waits(Policies.run)
    delete = waits(Policies.delete)
    list_next_runs = waits(Policies.list_next_runs)


class BlockingDrills(BlockingCoordinatorClient[Drills]):
    """The blocking form of Drills."""

    _twin_class = Drills

    run = iterates(Drills.run)
    list = waits(Drills.list)


class BlockingRetention(BlockingCoordinatorClient[Retention]):
    """The blocking form of Retention."""

    _twin_class = Retention

    plan = waits(Retention.plan)
    apply = waits(Retention.apply)
    collect = waits(Retention.collect)


async def _made(make: Callable[[], Result]) -> Result:
    """Create a client inside its loop, because gRPC binds a channel to the loop in which it is created."""
    return make()
