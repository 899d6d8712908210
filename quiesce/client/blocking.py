"""Blocking forms of the asynchronous clients. The asynchronous client runs in an event loop in its own thread."""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar

from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.client import AsyncClient
from quiesce.client.database import AsyncDatabase
from quiesce.client.loop_thread import LoopThread
from quiesce.client.raw import AsyncRawClient
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import AsyncScan, Scan
from quiesce.client.sql.options import StatementOptions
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
    """The client of one cluster. It finds the nodes and the leader, avoids nodes that do not serve, and retries safely.

    Create one client for your program, and call `database` to work with records and SQL. Many threads can share a
    Client, and many tasks of one event loop can share an AsyncClient. Both are context managers.

    A write is applied exactly once, even if the client has to send it several times. If the client cannot find out
    whether a write was applied, it raises OutcomeUnknown. Errors that mean that nothing was changed are a NotApplied.

    Attributes:
        admin: manages the nodes of the cluster.
        users: manages users and tokens.
        audit: reads the audit log.

    Example:
        >>> with Client(f"quiesce://{address}/shop?timeout=30") as client:
        ...     [row["name"] for row in client.database().query("SELECT name FROM Person")]
        ['Ada', 'Grace']
    """

    def __init__(
        self,
        url: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool | None = None,
        timeout: Duration | None = None,
        attempt_timeout: Duration | None = None,
        name: str = "",
        follow_primary: bool | None = None,
    ) -> None:
        """Create a client. It connects on first use.

        Each keyword argument can also be an option in the URL. If both are given, the argument is used.

        Args:
            url: a connection URL, such as `quiesce://db1:7101,db2:7101/shop?ca=ca.crt&timeout=5`, or only addresses,
                such as `"localhost"` or `["db1:7101", "db2:7101"]`. One node is enough, and the default port is 7101.
                If there is a standby, give the addresses of both sites. The client chooses the primary.
            ca: the file with the certificate of the cluster's authority, for TLS. Empty: no TLS. The default is
                QUIESCE_CA, or else comes from the user's context with one of the addresses.
            token: the token of a user, or a function that returns the current one. Empty: none. The default is
                QUIESCE_TOKEN, or else comes from that context, unless it belongs to another authority than `ca`.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout: seconds or a timedelta for a call with all its attempts (default: 10 seconds).
            attempt_timeout: the time after which the first attempt is given up and another node is asked; at most a
                third of `timeout`. After a timeout, the next attempt gets more time.
            name: the name of this client. The cluster stores it with the client's sessions.
            follow_primary: move to a promoted standby at one of the addresses (default: True). Pass False in a program
                that administers one particular cluster.

        Raises:
            InvalidRequest: the URL is malformed, or has an unknown option.
            SecretWithoutTls: there is a token, but no TLS.
            PlainTextRefused: an address may belong to another machine, and there is neither TLS nor `insecure`.
            FileUnusable: the certificate, or the file with the contexts, cannot be read.
        """
        super().__init__(
            lambda: AsyncClient(
                url,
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

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._async_client.credentials

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call."""
        return self._async_client.cluster_id

    def database(self, name: str | None = None) -> Database:
        """Return the handle of a database. This sends no request, so AsyncClient needs no `await` for it.

        Args:
            name: the name of the database (default: the database in the client's URL).

        Returns:
            The handle. If the database does not exist, its methods raise UnknownDatabase.

        Raises:
            InvalidRequest: neither `name` nor the URL names a database.

        Example:
            >>> client.database("shop")
            Database('shop')
        """
        return Database(self._thread, self._async_client.database(name))

    def create_database(self, name: str | None = None, *, exist_ok: bool = False) -> Database:
        """Create a database.

        Args:
            name: the name of the database (default: the database in the client's URL).
            exist_ok: if the database exists already, keep it and raise no error.

        Returns:
            The handle of the database.

        Raises:
            DatabaseExists: the database exists, and `exist_ok` is false.
            OutcomeUnknown: the answer was lost. With `exist_ok`, the call can be repeated safely.

        Example:
            >>> client.create_database("library", exist_ok=True)
            Database('library')
        """
        self._thread.run(self._async_client.create_database(name, exist_ok=exist_ok))
        return self.database(name)

    list_databases = make_blocking_method(AsyncClient.list_databases)
    drop_database = make_blocking_method(AsyncClient.drop_database)


class Database(Blocking[AsyncDatabase]):
    """The handle of one database, for its records, SQL, transactions and schema.

    Get it from `client.database(name)` or `client.create_database(name)`. A handle holds only its client and the name,
    so it is cheap, can be shared like the client, and needs no closing. AsyncDatabase has the methods of Database:
    use `async for` with `query`, `scan` and `watch`, `async with` with `transaction`, and `await` with the others.

    Every method can raise UnknownDatabase, InvalidRequest for a wrong argument, and NoAnswer or NoLeader if too few
    nodes answer. All errors that mean that nothing was changed are a NotApplied.

    Example:
        >>> shop = client.database("shop")
        >>> [alan] = shop.write([create({"name": "Alan"}, class_name="Person")])
        >>> shop.get_one(alan.rid)["name"]
        'Alan'
    """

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
    get_one = make_blocking_method(AsyncDatabase.get_one)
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
        """Change a record with a function, without losing the changes of other clients.

        The function gets the fields of the record as a dict, and returns all new fields. If another client changes the
        record in the meantime, the client reads it again, and calls the function again. So the function must not have
        effects of its own. Nothing is written if it returns None or leaves the fields as they are.

        Args:
            rid: the record.
            function: for example `lambda person: {**person, "born": 1815}`.
            timeout: seconds or a timedelta for the whole call (default: the client's timeout).

        Returns:
            The record after the change.

        Raises:
            UnknownRecord: the record does not exist, or was deleted in the meantime.
            StaleVersion: other clients have changed the record again and again, until the timeout.
            NotApplied: nothing was written, for one of these or other reasons.
            OutcomeUnknown: the change may or may not have been applied. It was not applied twice.

        Example:
            >>> shop.change(ada.rid, lambda person: {**person, "born": 1816})["born"]
            1816
        """
        change = RecordChange(self._async_client, rid, function, self._raw.resolve_timeout(timeout))
        while change.record is None:
            document = self._thread.run(change.read_document())
            # The function runs in this thread. So it may use this client, and other threads need not wait for it.
            self._thread.run(change.write_if_unchanged(change.function(document)))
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
        """Run a SELECT or TRAVERSE in OrientDB's SQL, and iterate over its rows.

        All rows come from one consistent state. The query runs in this process while you iterate, so the iteration
        raises most errors. With AsyncDatabase, use `async for`, without `await`.

        Args:
            statement: the text of the query. `SELECT FROM Person` returns whole records.
            parameters: a list or tuple with the values of `?`, or a dict with the values of `:name`.
            timeout: seconds or a timedelta for the whole query, including the time that you spend between rows. It is
                checked whenever the query needs the cluster. By default a query may take any time, and each of its
                requests has the client's timeout.
            stale: read from any serving node without asking a quorum. The result may lack the latest writes.
            min_index: with `stale`, see at least the log up to this index, such as the `log_index` of a write.

        Returns:
            An iterator of rows, which are dicts. Use `list(rows)` for all rows, or `next(rows, None)` for the first.

        Raises:
            InvalidStatement: the text is not valid SQL.
            UnknownClass: the query names a class that does not exist.
            DeadlineExceeded: `timeout` has expired. It is a NoAnswer if no node has answered, or a StatementTimeout.
            NotApplied: the parameters do not fit, or the node failed after the first row. If a node fails earlier,
                the client repeats the query on another node.

        Example:
            >>> [row["name"] for row in shop.query("SELECT FROM Person WHERE born < ?", [1900])]
            ['Ada']
            >>> next(shop.query("SELECT born FROM Person WHERE name = :name", {"name": "Grace"}, timeout=30))["born"]
            1906
        """
        # The SQL engine takes long to import.
        from quiesce.client.sql.statements import execute_query, split_parameters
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
        """Run a statement that changes records or the schema: INSERT, UPDATE, DELETE, CREATE CLASS, ...

        The change is committed when the call returns. A large UPDATE or DELETE is applied in several batches, so use a
        transaction if it must be atomic. A text that begins with BEGIN or LET is a script of several statements.

        Args:
            statement: the text of the statement.
            parameters: a list or tuple with the values of `?`, or a dict with the values of `:name`.
            timeout: seconds or a timedelta for the whole statement. It is checked whenever the statement needs the
                cluster, but does not end an index build that makes progress. By default a statement may take any time,
                and each of its requests has the client's timeout.

        Returns:
            The number of changed records as `count`, the new records as `records`, and the rows of RETURN as `rows`.

        Raises:
            NotApplied: nothing was changed. Examples are InvalidStatement, DuplicateKey and StatementTimeout.
            PartlyApplied: the statement failed or timed out after it had changed some records.
            OutcomeUnknown: the statement may or may not have been applied.

        Example:
            >>> shop.command("UPDATE Person SET born = ? WHERE name = ?", [1816, "Ada"]).count
            1
            >>> [alan] = shop.command("INSERT INTO Person SET name = :name", {"name": "Alan"}).records
        """
        from quiesce.client.sql.statements import execute_command, split_parameters
        from quiesce.sql.public_results import convert_result

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout)
        return convert_result(execute_command(self._raw, self._thread, self.name, statement, values, named, options))

    def transaction(self) -> Transaction:
        """Return a transaction for a `with` block. The end of the block commits, and an exception rolls back.

        A block cannot be retried. If other clients may change the same records, use `run_transaction`.

        Returns:
            The transaction. It begins when the block is entered. With AsyncDatabase, use `async with`.

        Raises:
            StaleVersion, UnknownRecord: at the commit, if another client has changed or deleted a changed record.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.command("UPDATE Person SET born = born + 1").count
            2
        """
        from quiesce.client.sql.transactions import Transaction

        return Transaction(self._raw, self._thread, self.name)

    def run_transaction(self, function: Callable[[Transaction], Result], *, timeout: Duration | None = None) -> Result:
        """Call a function in a transaction, commit, and start again if the transaction conflicts with another one.

        The function may run several times, so it should have no effects outside the transaction. It is run again if
        another client has changed its records before the commit, or if the transaction's node has failed. Any other
        exception rolls back and propagates, including StaleVersion for an `expected_version` that is already outdated.

        Args:
            function: takes the transaction as its only argument. With AsyncDatabase, it is an `async def` function.
            timeout: seconds or a timedelta after which no new attempt starts (default: the client's timeout).

        Returns:
            The result of the function. Temporary ids of new records are replaced by their final ids, also inside
            plain lists, tuples and dicts.

        Raises:
            StaleVersion, UnknownRecord, TransactionAborted: the conflicts lasted until the timeout.
            DuplicateKey, ConstraintViolated: the commit was refused, and nothing was changed.
            OutcomeUnknown: the commit may or may not have been applied. It is never applied twice.

        Example:
            >>> def count_visit(tx):
            ...     person = tx.get_one(ada.rid)
            ...     visits = person.get("visits", 0) + 1
            ...     tx.write([update(person.rid, {**person, "visits": visits})])
            ...     return visits
            >>> shop.run_transaction(count_visit)
            1
        """
        from quiesce.client.sql.transactions import run_transaction

        return run_transaction(self.transaction, function, self._raw.resolve_timeout(timeout))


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
