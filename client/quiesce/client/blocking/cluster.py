# Written by `make generate` from the asynchronous clients and base.py. Change it there.
"""The blocking client of a cluster."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce import models
from quiesce.client import schema
from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.blocking import base
from quiesce.client.client import AsyncClient
from quiesce.client.record_change import ChangeFunction
from quiesce.client.results import GetResult, LookupResult, Scan, WriteResult
from quiesce.client.sql.options import StatementOptions
from quiesce.client.watch import RawWatchEvent, WatchEvent
from quiesce.errors import QuiesceError
from quiesce.records import RID, CommandResult, PropertyViolation, Record, Row
from quiesce.records.arguments import Duration, SqlParameters
from quiesce.records.changes import WatchToken
from quiesce.rpc.credentials import Credentials, TokenSource
from quiesce.v1 import databases_pb2, records_pb2
from quiesce.v1.changes_pb2 import StatementPeriod
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import ScanIndexResponse

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import Transaction
    from quiesce.sql.database_access import DatabaseView
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.syntax import Select
    from quiesce.v1.records_pb2 import Operation


class Client(base.BlockingClient[AsyncClient]):
    """A client for one cluster. It discovers the nodes and the leader, avoids unavailable nodes, and retries safely.

    Create one client for your program, and call `database` to work with records and SQL. Many threads can share a
    Client, and many tasks of one event loop can share an AsyncClient. Both are context managers.

    A write is applied exactly once, even if the client has to send it several times. If the client cannot determine
    whether a write was applied, it raises OutcomeUnknown. A NotApplied error guarantees that nothing was changed.

    A request moves to another node if its node fails a health check. Given the addresses of both sites, the client
    follows a promoted standby, but never switches to a restored cluster, a staging cluster or a former primary.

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
        verify_host: bool | None = None,
        timeout: Duration | None = None,
        name: str = "",
        follow_primary: bool | None = None,
    ) -> None:
        """Create a client. It connects on first use.

        Each keyword argument can also be set as an option in the URL. The argument takes precedence.

        Args:
            url: a connection URL, such as `quiesce://db1:7101,db2:7101/shop?ca=ca.crt&timeout=5`, or only addresses,
                such as `"localhost"` or `["db1:7101", "db2:7101"]`. One node is enough, and the default port is 7101.
                If you run a standby, specify the addresses of both sites, and the client chooses the primary.
            ca: the path to the cluster's CA certificate, which enables TLS. An empty string disables TLS. Defaults to
                QUIESCE_CA, or else to the CA of the saved context that contains one of the addresses.
            token: a user's token, or a function that returns the current token. An empty string sends no token.
                Defaults to QUIESCE_TOKEN, or else to the token of that context, unless its CA differs from `ca`.
            insecure: if `ca` is not set, connect without TLS, even to remote hosts, and ignore the defaults above.
            verify_host: send the host name of each address in the TLS handshake, and require it in the server's
                certificate instead of the name `quiesce`. Use it behind an ingress. It enables TLS: without `ca`, the
                system's CAs are trusted. Defaults to QUIESCE_VERIFY_HOST, or else to the context that supplies `ca`.
            timeout: the time limit for a call, including retries, in seconds or as a timedelta (default: 10 seconds).
                For a scan or a watch, it limits the time without a response.
            name: a name for this client, which the cluster stores with the client's sessions.
            follow_primary: switch to a standby at one of the addresses when it is promoted (default: True). Pass False
                in a program that administers one particular cluster.

        Raises:
            InvalidRequest: the URL is malformed, or has an unknown option.
            SecretWithoutTls: a token is set, but TLS is not enabled.
            PlainTextRefused: an address may be remote, and neither TLS nor `insecure` is enabled.
            InvalidConfiguration: QUIESCE_VERIFY_HOST is invalid, or the system's CAs cannot be read.
            FileUnusable: the CA certificate or the contexts file cannot be read.
        """
        super().__init__(
            AsyncClient(
                url,
                ca=ca,
                token=token,
                insecure=insecure,
                verify_host=verify_host,
                timeout=timeout,
                name=name,
                follow_primary=follow_primary,
            )
        )
        self.raw = RawClient(self._thread, self._async_client.raw)
        self.admin = Admin(self._thread, self._async_client.admin)
        self.users = Users(self._thread, self._async_client.users)
        self.audit = AuditLog(self._thread, self._async_client.audit)

    def close(self) -> None:
        """Cancel running calls and close the connections. Later calls raise ClientClosed.

        Example:
            >>> client.close()
        """
        super().close()

    @property
    def credentials(self) -> Credentials:
        """The effective `ca`, `token`, `insecure` and `verify_host`, for creating other clients of the same cluster."""
        return self._async_client.credentials

    @property
    def cluster_id(self) -> str | None:
        """The cluster id, or None before the first call. It changes only when the client switches to a new primary."""
        return self._async_client.cluster_id

    def database(self, name: str | None = None) -> Database:
        """Return a handle to a database. No request is sent, so with AsyncClient you do not `await` this method.

        Args:
            name: the database name (default: the database in the client's URL).

        Returns:
            The handle. If the database does not exist, its methods raise UnknownDatabase.

        Raises:
            InvalidRequest: neither `name` nor the URL specifies a database.

        Example:
            >>> client.database("shop")
            Database('shop')
        """
        return Database(self._thread, self._async_client.database(name))

    def list_databases(self) -> list[schema.DatabaseInfo]:
        """List the databases that the user may see.

        Returns:
            The description of each database, with its name, classes and indexes.

        Raises:
            NoAnswer, NoLeader: too few nodes are reachable.

        Example:
            >>> [database.name for database in client.list_databases()]
            ['shop']
        """
        return self._thread.run(self._async_client.list_databases())

    def create_database(self, name: str | None = None, *, exist_ok: bool = False) -> Database:
        """Create a database.

        Args:
            name: the database name (default: the database in the client's URL).
            exist_ok: do not raise an error if the database already exists.

        Returns:
            A handle to the database.

        Raises:
            DatabaseExists: the database exists, and `exist_ok` is false.
            OutcomeUnknown: the response was lost. With `exist_ok`, it is safe to retry the call.

        Example:
            >>> client.create_database("library", exist_ok=True)
            Database('library')
        """
        return Database(self._thread, self._thread.run(self._async_client.create_database(name, exist_ok=exist_ok)))

    def drop_database(self, name: str) -> None:
        """Drop a database, including its schema and all of its records.

        Args:
            name: the database name.

        Raises:
            UnknownDatabase: the database does not exist.
            OutcomeUnknown: the response was lost. The database may still be dropped a few seconds later.

        Example:
            >>> scratch = client.create_database("scratch")
            >>> client.drop_database("scratch")
        """
        self._thread.run(self._async_client.drop_database(name))


class Database(base.DatabaseBase):
    """A handle to one database, for working with its records, SQL, transactions and schema.

    Get a handle from `client.database(name)` or `client.create_database(name)`. Handles are cheap, can be shared in the
    same way as their client, and do not need to be closed. AsyncDatabase has the same methods as Database: use
    `async for` with `query`, `scan` and `watch`, `async with` with `transaction`, and `await` with the others.

    Every method can raise UnknownDatabase, InvalidRequest for an invalid argument, and NoAnswer or NoLeader if too few
    nodes are reachable. A NotApplied error guarantees that nothing was changed.

    After a write raises OutcomeUnknown, reads without `stale` first wait until that write has either been applied or
    can no longer be applied. If this wait times out, they raise EarlierWriteOpen.

    Example:
        >>> shop = client.database("shop")
        >>> [alan] = shop.write([create({"name": "Alan"}, class_name="Person")])
        >>> shop.get_one(alan.rid)["name"]
        'Alan'
    """

    def get(
        self, ids: Iterable[RID | str], *, stale: bool = False, min_index: int = 0, timeout: Duration | None = None
    ) -> GetResult:
        """Read several records by their ids, all from one consistent state. For a single record, use `get_one`.

        Args:
            ids: a list of at most 10,000 record ids, each a RID or a string such as "#6:0".
            stale: read from any serving node without a quorum check. The result may miss the latest writes.
            min_index: with `stale`, the minimum log index that the result must reflect, such as a write's `log_index`.
            timeout: the time limit for the call, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            A dict that maps each id to its record. Records that do not exist are omitted.

        Raises:
            ReadTooLarge: the records do not fit into one response. Read fewer records at a time.
            EarlierWriteOpen: the call timed out waiting for the outcome of an earlier write by this client.

        Example:
            >>> [person["name"] for person in shop.get([ada.rid, grace.rid]).values()]
            ['Ada', 'Grace']
        """
        return self._thread.run(self._async_client.get(ids, stale=stale, min_index=min_index, timeout=timeout))

    def get_one(
        self, rid: RID | str, *, stale: bool = False, min_index: int = 0, timeout: Duration | None = None
    ) -> Record | None:
        """Read one record by its id.

        Args:
            rid: a RID, or a string such as "#6:0".
            stale: read from any serving node without a quorum check. The result may miss the latest writes.
            min_index: with `stale`, the minimum log index that the result must reflect, such as a write's `log_index`.
            timeout: the time limit for the call, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The record, or None if it does not exist.

        Raises:
            InvalidRequest: `rid` is not a record id.
            EarlierWriteOpen: the call timed out waiting for the outcome of an earlier write by this client.

        Example:
            >>> shop.get_one(ada.rid)["born"]
            1815
        """
        return self._thread.run(self._async_client.get_one(rid, stale=stale, min_index=min_index, timeout=timeout))

    def lookup(
        self,
        index_name: str,
        keys: Sequence[Sequence[Any]],
        *,
        limit: int = 0,
        stale: bool = False,
        min_index: int = 0,
        timeout: Duration | None = None,
    ) -> LookupResult:
        """Look up records by index key.

        Args:
            index_name: the index name.
            keys: each key is a sequence with one value for each field of the index, as in `[["Ada"], ["Grace"]]`.
            limit: the maximum number of records for each key (default: the server's limit).
            stale: read from any serving node without a quorum check. The result may miss the latest writes.
            min_index: see `get`.
            timeout: the time limit for the call, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The records found for each key, in the order of the keys.

        Raises:
            UnknownIndex: the index does not exist.
            NotApplied: a key does not match the fields of the index.
            EarlierWriteOpen: the call timed out waiting for the outcome of an earlier write by this client.

        Example:
            >>> [matches] = shop.lookup("Person.name", [["Ada"]])
            >>> matches[0]["born"]
            1815
        """
        return self._thread.run(
            self._async_client.lookup(index_name, keys, limit=limit, stale=stale, min_index=min_index, timeout=timeout)
        )

    def scan(
        self,
        *,
        class_name: str | None = None,
        cluster: int | None = None,
        stale: bool = False,
        min_index: int = 0,
        after: RID | str | None = None,
        limit: int = 0,
        resume: bool = False,
        timeout: Duration | None = None,
    ) -> Scan:
        """Iterate over the records of a class and its subclasses, of a record cluster, or of the whole database.

        The records are ordered by id. They all reflect one log index, which is the iterator's `log_index`.

        Args:
            class_name: the class to scan. If neither this nor `cluster` is set, the whole database is scanned.
                Only for administrators does that include OrientDB's security classes, such as `OUser`.
            cluster: the id of a record cluster.
            stale: read from any serving node without a quorum check. The result may miss the latest writes.
            min_index: see `get`.
            after: start after the record with this id.
            limit: the maximum number of records (default: no limit).
            resume: if the node fails during the scan, continue on another node, which may return a later state.
                Without this option, a failure after the first records raises NoAnswer.
            timeout: how long to wait for each batch of records (default: the client's timeout).

        Returns:
            An iterator of records. It fetches them in batches, so the result does not need to fit into memory.

        Raises:
            UnknownClass: there is no such class. This is raised during iteration.
            EarlierWriteOpen: the call timed out waiting for the outcome of an earlier write by this client.

        Example:
            >>> [person["name"] for person in shop.scan(class_name="Person")]
            ['Ada', 'Grace']
        """
        return Scan(
            self._thread.iterate(
                self._async_client.scan(
                    class_name=class_name,
                    cluster=cluster,
                    stale=stale,
                    min_index=min_index,
                    after=after,
                    limit=limit,
                    resume=resume,
                    timeout=timeout,
                ).batches
            )
        )

    def write(self, operations: Sequence[Operation], *, timeout: Duration | None = None) -> WriteResult:
        """Atomically apply a list of operations, such as `create`, `create_edge`, `update` and `delete`.

        Up to 1,024 writes may run at the same time; further writes wait. The cluster decides the order of concurrent
        writes.

        Operations on vertices and edges keep the graph consistent, so that no edge is left with only one vertex.

        Args:
            operations: at most 10,000 operations, for example `[create({"name": "Ada"}, class_name="Person")]`.
            timeout: the time limit for the call, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            A list with the record id and version for each operation. Its `log_index` is the log index of the write.

        Raises:
            StaleVersion, DuplicateKey, ConstraintViolated, UnknownRecord, ...: nothing was applied.
            OutcomeUnknown: the write may or may not have been applied.

        Example:
            >>> alan, _ = shop.write([create({"name": "Alan"}, class_name="Person"), delete(grace.rid)])
            >>> alan.version
            1
        """
        return super().write(operations, timeout=timeout)

    def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
        """Update a record by applying a function to it, without overwriting concurrent changes.

        The function receives the record's fields as a dict, and returns the complete set of new fields. If another
        client changes the record in the meantime, the record is read again and the function is called again, so it must
        not have side effects. Nothing is written if it returns None or unchanged fields. As with `update`, a vertex
        keeps its edges, and an edge keeps its endpoints.

        Args:
            rid: the record id.
            function: for example `lambda person: {**person, "born": 1815}`.
            timeout: the time limit for the call, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The record after the change.

        Raises:
            UnknownRecord: the record does not exist, or was deleted in the meantime.
            StaleVersion: other clients kept changing the record for most of the timeout. Each new edge changes its
                vertices, so update a busy vertex with SQL's UPDATE instead.
            NotApplied: nothing was written. This includes the errors above.
            OutcomeUnknown: the change may or may not have been applied. It is never applied twice.

        Example:
            >>> shop.change(ada.rid, lambda person: {**person, "born": 1816})["born"]
            1816
        """
        return super().change(rid, function, timeout=timeout)

    def watch(self, *, after: WatchToken | str | None = None, progress: bool = False) -> Generator[WatchEvent]:
        """Yield the database's committed transactions in order, without gaps or duplicates.

        The change log must be enabled. If a node fails, the watch continues on another node. To follow a database from
        a known state, scan it and pass the scan's `watch_token` as `after`. Repeat both steps if an event has `rescan`
        set.

        Args:
            after: the `token` of an event, or its string form. By default, the watch starts when the iteration starts.
            progress: also yield an event at the start, and about once per second while there are no changes. Save its
                token, so that your position does not expire while the database is idle.

        Yields:
            One event for each transaction or schema change. The iteration waits for the next event.

        Raises:
            ChangeLogOff: no policy has enabled the change log.
            ChangesTrimmed: the changes after the token are no longer in the change log.
            ClusterReplaced: a standby was promoted. Scan again, because the token is not valid on the new primary.
            WrongCluster: the token is from another cluster, for example from before a restore.
            UnknownDatabase: the database does not exist. If it was dropped, all of its changes are yielded first.

        Example:
            >>> token = next(shop.watch(progress=True)).token
            >>> result = shop.write([delete(grace.rid)])
            >>> [changed.action for changed in next(shop.watch(after=token)).records]
            ['delete']
        """
        return self._thread.iterate(self._async_client.watch(after=after, progress=progress))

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

        All rows come from one consistent state. The query runs in this process while you iterate, so most errors are
        raised during iteration. With AsyncDatabase, use `async for`, without `await`.

        With AsyncDatabase, a statement runs in a worker thread, unless it only reads by id or by complete index keys.

        Args:
            statement: the SQL query. `SELECT FROM Person` returns whole records.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.
            timeout: the time limit for the whole query, in seconds or as a timedelta, including the time that you
                spend between rows. It is checked whenever the query contacts the cluster. By default there is no
                overall limit, and the client's timeout applies to each request.
            stale: read from any serving node without a quorum check. The result may miss the latest writes.
            min_index: with `stale`, the minimum log index that the result must reflect, such as a write's `log_index`.

        Returns:
            An iterator of rows, which are dicts. Use `list(rows)` for all rows, or `next(rows, None)` for the first.

        Raises:
            InvalidStatement: the statement is not valid SQL.
            UnknownClass: the query references a class that does not exist.
            DeadlineExceeded: the timeout expired. This is a NoAnswer if no node responded, or else a StatementTimeout.
            EarlierWriteOpen: the call timed out waiting for the outcome of an earlier write by this client.
            NotApplied: the parameters do not match the statement, or the node failed after the first row. If a node
                fails earlier, the client retries the query on another node.

        Example:
            >>> [row["name"] for row in shop.query("SELECT FROM Person WHERE born < ?", [1900])]
            ['Ada']
            >>> next(shop.query("SELECT born FROM Person WHERE name = :name", {"name": "Grace"}, timeout=30))["born"]
            1906
        """
        return super().query(statement, parameters, timeout=timeout, stale=stale, min_index=min_index)

    def command(
        self,
        statement: str | WriteStatement,
        parameters: SqlParameters | None = None,
        *,
        timeout: Duration | None = None,
    ) -> CommandResult:
        """Run a statement that changes records or the schema: INSERT, UPDATE, DELETE, CREATE CLASS, ...

        The change is committed when the call returns. A large UPDATE or DELETE is applied in several batches, so use a
        transaction if it must be atomic. A string that starts with BEGIN or LET is run as a multi-statement script.

        Args:
            statement: the SQL statement.
            parameters: a list or tuple of values for `?` placeholders, or a dict for `:name` placeholders.
            timeout: the time limit for the whole statement, in seconds or as a timedelta. It is checked whenever the
                statement contacts the cluster, but does not interrupt an index build that is making progress. By
                default there is no overall limit, and the client's timeout applies to each request.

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
        return super().command(statement, parameters, timeout=timeout)

    def transaction(self) -> Transaction:
        """Return a transaction for a `with` block. It commits when the block exits, or rolls back on an exception.

        A `with` block cannot retry after a conflict. Use `run_transaction` if others may change the same records.

        Returns:
            The transaction. It begins when the block is entered. With AsyncDatabase, use `async with`.

        Raises:
            StaleVersion, UnknownRecord: raised on commit if another client changed or deleted a record that the
                transaction modifies.

        Example:
            >>> with shop.transaction() as tx:
            ...     tx.command("UPDATE Person SET born = born + 1").count
            2
        """
        return super().transaction()

    def run_transaction[Result](
        self, function: Callable[[Transaction], Result], *, timeout: Duration | None = None
    ) -> Result:
        """Call a function in a transaction and commit it, retrying if it conflicts with another transaction.

        The function may run several times, so it should have no side effects outside the transaction. It is retried if
        another client changes its records before the commit, or if the transaction's node fails. Any other exception
        rolls back and propagates, including StaleVersion for an `expected_version` that is already outdated.

        * `DuplicateKey` causes a retry only if the transaction first checked for the key with UPSERT or
          `expect_free_key`.
        * A transaction cannot create or update blobs.

        Args:
            function: takes the transaction as its only argument. With AsyncDatabase, it is an `async def` function.
            timeout: how long to keep retrying, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The result of the function. Temporary ids of new records are replaced by their final ids, also inside
            lists, tuples, sets, and the keys and values of dicts. Ids in strings, named tuples, dataclasses and other
            objects stay temporary, so build such objects after this call.

        Raises:
            StaleVersion, UnknownRecord, TransactionAborted: the transaction kept conflicting until the timeout expired.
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
        return super().run_transaction(function, timeout=timeout)

    def describe(self) -> schema.DatabaseInfo:
        """Read the schema of the database.

        Returns:
            The database's classes and indexes by name, with record counts.

        Raises:
            UnknownDatabase: the database does not exist.

        Example:
            >>> info = shop.describe()
            >>> info.classes["Person"].record_count, info.indexes["Person.name"].unique
            (2, True)
        """
        return self._thread.run(self._async_client.describe())

    def create_class(
        self,
        name: str,
        *,
        extends: str | Sequence[str] = (),
        abstract: bool = False,
        properties: Mapping[str, str] | None = None,
    ) -> None:
        """Create a class. Does nothing if the class already exists with the same definition.

        Args:
            name: the name of the new class.
            extends: the superclass, or a list of superclasses. Use "V" for a vertex class, and "E" for an edge class.
            abstract: if true, the class cannot have records of its own.
            properties: the types of its properties, such as `{"name": "STRING"}`. Records may have other fields too.

        Raises:
            InvalidSchemaChange: the class exists with a different definition, or a superclass or type does not exist.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> shop.create_class("Product", properties={"name": "STRING", "price": "DECIMAL"})
        """
        self._thread.run(
            self._async_client.create_class(name, extends=extends, abstract=abstract, properties=properties)
        )

    def create_property(
        self,
        class_name: str,
        name: str,
        type: str,
        *,
        linked_class: str = "",
        mandatory: bool = False,
        not_null: bool = False,
        unsafe: bool = False,
    ) -> list[PropertyViolation]:
        """Declare a property of a class. Does nothing if the property already exists with the same definition.

        The records of the class are read first, to check that the type does not change what their values mean.

        Args:
            class_name: the class.
            name: the property name.
            type: the OrientDB type name, such as "STRING", "INTEGER", "DATE", "LINK" or "EMBEDDEDLIST".
            linked_class: the class of the records that a LINK, LINKLIST, LINKSET or LINKMAP points to.
            mandatory: records must have the field.
            not_null: the field must not be null.
            unsafe: do not read the stored records, so that none can make the call fail or be reported.

        Returns:
            The stored records that violate the new property, for example because they lack a mandatory field.

        Raises:
            StoredValuesUnfit: the type would change a stored value, such as 19.99 as INTEGER.
            UnknownClass: there is no such class.
            InvalidSchemaChange: the property exists with a different definition, or the type does not exist.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> shop.create_property("Person", "email", "STRING", not_null=True)
            []
        """
        return self._thread.run(
            self._async_client.create_property(
                class_name, name, type, linked_class=linked_class, mandatory=mandatory, not_null=not_null, unsafe=unsafe
            )
        )

    def create_index(
        self,
        class_name: str,
        fields: Sequence[str],
        *,
        unique: bool = False,
        name: str = "",
        timeout: Duration | None = None,
    ) -> str:
        """Create an index on fields of a class and its subclasses. Does nothing if the same index already exists.

        Args:
            class_name: the class.
            fields: the names of the fields.
            unique: if true, the index rejects duplicate keys.
            name: the index name (default: derived from the class and fields, such as `Person.name`).
            timeout: the time limit for the schema change, in seconds or as a timedelta. It also limits how long the
                index build may go without making progress.

        Returns:
            The name of the index, for `lookup`.

        Raises:
            UnknownClass: there is no such class.
            DuplicateKey: `unique` is set, but two existing records have the same key.
            InvalidSchemaChange: an index with this name exists, but has a different definition.
            OutcomeUnknown: the response was lost, or the index is still being built. It is safe to retry the call.

        Example:
            >>> shop.create_class("Product", properties={"sku": "STRING"})
            >>> shop.create_index("Product", ["sku"], unique=True)
            'Product.sku'
        """
        return self._thread.run(
            self._async_client.create_index(class_name, fields, unique=unique, name=name, timeout=timeout)
        )

    def drop_class(self, name: str, *, unsafe: bool = False) -> None:
        """Drop a class, including its records and indexes. Links to these records are not removed.

        Args:
            name: the class name.
            unsafe: drop the class even if it contains vertices or edges. This can leave dangling edges.

        Raises:
            UnknownClass: there is no such class.
            InvalidSchemaChange: the class has subclasses.
            UnfitValue: the class contains vertices or edges. Delete them first.
            OutcomeUnknown: the response was lost. The class may still be dropped a few seconds later.

        Example:
            >>> shop.create_class("Draft")
            >>> shop.drop_class("Draft")
        """
        self._thread.run(self._async_client.drop_class(name, unsafe=unsafe))

    def drop_index(self, name: str) -> None:
        """Drop an index. The indexed records are not affected.

        Args:
            name: the index name.

        Raises:
            InvalidSchemaChange: there is no such index.
            OutcomeUnknown: the response was lost. The index may still be dropped a few seconds later.

        Example:
            >>> shop.drop_index("Person.name")
        """
        self._thread.run(self._async_client.drop_index(name))


class Admin(base.Blocking[AsyncAdmin]):
    """Administers the nodes of a cluster. Available as `AsyncClient.admin`."""

    def members(self) -> models.MemberList:
        """Return the cluster members, the leader's node id (0 if unknown) and the cluster id.

        Returns:
            The list, with `members`, `leader_id` and `cluster_id`. Each member has `node_id` and `address`.

        Raises:
            Unavailable: no node is reachable.

        Example:
            >>> [member.node_id for member in client.admin.members().members]
            [1, 2, 3]
        """
        return self._thread.run(self._async_client.members())

    def add_node(self, node_id: int, address: str) -> models.MemberList:
        """Add a node as a learner, which replicates the log but does not vote until it is promoted.

        The node must be started with `--join`. For a node without data, pass 0 as `node_id` to let the cluster assign
        a new id. The node then replaces an unreachable member that has the same address.

        Args:
            node_id: the node id.
            address: `host:port` of the new node.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.add_node(4, "127.0.0.1:7").members[-1].learner
            True
            >>> members = client.admin.remove_node(4)
        """
        return self._thread.run(self._async_client.add_node(node_id, address))

    def promote_node(self, node_id: int) -> models.MemberList:
        """Promote a learner that has caught up to a voting member. Does nothing if the node is already a voter.

        Args:
            node_id: the node id.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up or is a backup replica, or the cluster has the maximum
                number of voters.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.promote_node(3).members[-1].learner
            False
        """
        return self._thread.run(self._async_client.promote_node(node_id))

    def remove_node(self, node_id: int, *, force: bool = False) -> models.MemberList:
        """Remove a node permanently. Does nothing if the node was already removed.

        If the node is the leader, it transfers leadership first.

        Args:
            node_id: the node id.
            force: remove the node even if the cluster could not tolerate another failure afterwards.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes are reachable to form a quorum. Also raised, unless
                `force` is set, if the node is running and the cluster could not tolerate a failure without it.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(5, "127.0.0.1:7")
            >>> 5 in client.admin.remove_node(5).removed_node_ids
            True
        """
        return self._thread.run(self._async_client.remove_node(node_id, force=force))

    def replace_node(self, node_id: int, address: str = "") -> models.MemberList:
        """Replace a node that lost its data with a successor that has a new node id.

        The new id is listed in the result's `replacements`. The old node's daemon becomes the successor automatically.

        Args:
            node_id: the node id.
            address: `host:port` of the successor (default: the address of the old node).

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: the node is still active, or too few of the other nodes are reachable.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            A healthy node cannot be replaced:

            >>> client.admin.replace_node(client.admin.members().leader_id)
            Traceback (most recent call last):
            quiesce.errors.MembershipChangeRefused: Cannot change the cluster membership: ...
        """
        return self._thread.run(self._async_client.replace_node(node_id, address))

    def change_node_address(self, node_id: int, address: str) -> models.MemberList:
        """Change the address of a node.

        Args:
            node_id: the node id.
            address: the new `host:port`.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(6, "127.0.0.1:7")
            >>> client.admin.change_node_address(6, "127.0.0.1:9").members[-1].address
            '127.0.0.1:9'
            >>> members = client.admin.remove_node(6)
        """
        return self._thread.run(self._async_client.change_node_address(node_id, address))

    def set_backup_replica(self, node_id: int, enabled: bool = True) -> models.MemberList:
        """Mark a learner as a backup replica, or remove that mark.

        A backup replica serves no clients. Backups read it instead of draining a voter, as long as it is healthy.

        Args:
            node_id: the id of the learner.
            enabled: False removes the mark, so that the learner serves reads again.

        Returns:
            The updated member list, as returned by `members`.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node is a voter, or replaces one.
            QuiesceError: with the reason ``LEVEL_TOO_LOW``, if the cluster level is below 5.
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> members = client.admin.add_node(7, "127.0.0.1:7")
            >>> client.admin.set_backup_replica(7).members[-1].backup_replica
            True
            >>> members = client.admin.remove_node(7)
        """
        return self._thread.run(self._async_client.set_backup_replica(node_id, enabled))

    def hold_level(self, held: bool) -> models.ClusterLevel:
        """Hold the cluster level at its current value, or release the hold.

        Args:
            held: True prevents the level from rising during an upgrade, so that the nodes can still be downgraded.

        Returns:
            The `level`, and whether it is `held`.

        Raises:
            OutcomeUnknown: the response was lost. It is safe to retry the call.

        Example:
            >>> client.admin.hold_level(False).held
            False
        """
        return self._thread.run(self._async_client.hold_level(held))

    def status(self, node: int | str, *, timeout: Duration | None = None) -> models.NodeStatus:
        """Return the status of one node.

        Args:
            node: the node id, or a `host:port`. If the client has no route to the node with this id, another node
                relays the call. An address is called directly, and may also refer to a node of another cluster.
            timeout: the time limit, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The status, with `role` (such as `"leader"`), `serving`, `applied_index`, `disk` and the leases.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NodeUnreachable: the other nodes cannot reach the node either.
            NoRouteToNode: the client reached neither the node nor a node that could relay the call.

        Example:
            >>> client.admin.status(1).serving
            'serving'
        """
        return self._thread.run(self._async_client.status(node, timeout=timeout))

    def statuses(self, *, timeout: Duration = 2.0) -> list[tuple[models.Member, models.NodeStatus | QuiesceError]]:
        """Return the status of every member, sorted by node id.

        Args:
            timeout: how long to wait for each node.

        Returns:
            `(member, status)` pairs. If a node does not respond, its pair contains the error instead of a status.

        Raises:
            Unavailable: no node is reachable.

        Example:
            >>> [(member.node_id, status.serving) for member, status in client.admin.statuses(timeout=10)]
            [(1, 'serving'), (2, 'serving'), (3, 'serving')]
        """
        return self._thread.run(self._async_client.statuses(timeout=timeout))

    def request_rate(
        self, node_id: int, period: Duration = 60, *, timeout: Duration | None = None
    ) -> models.RequestRate:
        """Return the number of reads and writes that a node served in each second of a recent period.

        A node keeps these counts for one hour, and loses them when it restarts.

        Args:
            node_id: the node id.
            period: how far to look back.
            timeout: the time limit, in seconds or as a timedelta (default: the client's timeout).

        Returns:
            The lists `reads` and `writes`, with the oldest second first.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> client.admin.request_rate(1, timedelta(minutes=1)).reads
            [...]
        """
        return self._thread.run(self._async_client.request_rate(node_id, period, timeout=timeout))

    def acquire_lease(self, node_id: int, owner: str, reason: str, ttl: Duration) -> models.ReplicaLease:
        """Drain a node for maintenance for at most `ttl`, by acquiring the cluster's maintenance lease.

        Backups continue during maintenance. If a backup has drained another node, that node returns to service.

        Args:
            node_id: the node id.
            owner: the name of the lease holder, which is shown in the status.
            reason: why the node is drained.
            ttl: the lease duration, from one second to 24 hours.

        Returns:
            The lease. Its `epoch` identifies it, and `expires` is its expiry time.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the response was lost. If the lease was granted, it expires automatically.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "new disk", timedelta(minutes=10))
            >>> lease.expires - lease.acquired
            datetime.timedelta(seconds=600)
            >>> client.admin.release_lease(lease.epoch)
        """
        return self._thread.run(self._async_client.acquire_lease(node_id, owner, reason, ttl))

    def renew_lease(self, epoch: int, ttl: Duration) -> models.ReplicaLease:
        """Renew the maintenance lease, so that it expires `ttl` from now.

        Args:
            epoch: the `epoch` of the lease.
            ttl: the lease duration, from one second to 24 hours.

        Returns:
            The lease, with the new expiry time in `expires`.

        Raises:
            LeaseLost: the lease is no longer held, for example because it expired.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60)
            >>> client.admin.renew_lease(lease.epoch, 600).expires > lease.expires
            True
            >>> client.admin.release_lease(lease.epoch)
        """
        return self._thread.run(self._async_client.renew_lease(epoch, ttl))

    def release_lease(self, epoch: int) -> None:
        """Return a drained node to service. Does nothing if its lease has already expired or been released.

        If the node was drained by a backup, the backup continues while the node serves.

        Args:
            epoch: the `epoch` of the lease.

        Raises:
            NotAllowed: the caller does not have the required right.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60)
            >>> client.admin.release_lease(lease.epoch)
        """
        self._thread.run(self._async_client.release_lease(epoch))

    def resolve_tie(self, node_id: int) -> list[int]:
        """Name the correct node of a tie. The replicas that differ from it replace their data with a copy of its data.

        The node must be running, but the cluster needs no quorum.

        Args:
            node_id: the voter whose data is correct.

        Returns:
            The ids of the nodes whose data will be replaced.

        Raises:
            UnknownNode: the cluster has no node with this id.
            QuiesceError: with the reason ``NOT_TIED``, if the node is not in a tie.

        Example:
            >>> client.admin.resolve_tie(2)  # doctest: +SKIP
            [1]
        """
        return self._thread.run(self._async_client.resolve_tie(node_id))

    def release_space(self, node_id: int) -> models.ReleaseSpaceResponse:
        """Free disk space on a node by closing its views and removing its checkpoints.

        Args:
            node_id: the node id.

        Returns:
            The number of `views` closed and the number of `checkpoints` removed.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.release_space(1).checkpoints
            0
        """
        return self._thread.run(self._async_client.release_space(node_id))

    def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Transfer leadership to another node.

        Args:
            to_node_id: the node that should become the leader (default: the most up-to-date follower).

        Returns:
            The id of the new leader.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.transfer_leadership(2)
            2
        """
        return self._thread.run(self._async_client.transfer_leadership(to_node_id))


class Users(base.Blocking[AsyncUsers]):
    """Logs in, and manages users and tokens. Available as `AsyncClient.users`.

    Without TLS, a method that would send a password or a token raises SecretWithoutTls.
    """

    def log_in(self, name: str, password: str) -> models.Token:
        """Exchange a password for a token, which is valid for a week.

        Args:
            name: the user name.
            password: the user's password.

        Returns:
            The new token. Pass its `token` field as the `token` argument of a client. Its `info` field contains `id`
            and `expires`.

        Raises:
            LogInFailed: the password is wrong, or the user does not exist or is locked.
            TooManyLogIns: there were too many login attempts.

        Example:
            >>> user = client.users.create("ada", password="correct horse", roles=["reader"])
            >>> client.users.log_in("ada", "correct horse").info.expires > datetime.now(UTC)
            True
        """
        return self._thread.run(self._async_client.log_in(name, password))

    def who_am_i(self, token: str = "", *, confirmed: bool = False) -> models.User:
        """Return the user who owns a token. By default, this is the caller.

        Args:
            token: the token to look up (default: the caller's). Only coordinators may look up other tokens.
            confirmed: when looking up another token, reject results that may be stale. A node that is cut off from
                the cluster then refuses the request.

        Returns:
            The user, with `name`, `roles` and `databases`.

        Raises:
            NotAuthenticated: the token is unknown, revoked or expired, or its user is locked.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> with Client(address, token=client.users.create_token("web").token) as web:
            ...     web.users.who_am_i().roles
            ['writer']
        """
        return self._thread.run(self._async_client.who_am_i(token, confirmed=confirmed))

    def create(
        self, name: str, *, password: str = "", roles: Sequence[str] = (), databases: Sequence[str] = ()
    ) -> models.User:
        """Create a user.

        Args:
            name: the user name, consisting of letters, digits and the characters . _ - @
            password: at least 8 characters. A user without a password can only authenticate with a token.
            roles: any of `"reader"`, `"writer"`, `"developer"`, `"monitor"`, `"backup"`, `"operator"`, `"admin"`,
                `"purger"` and `"auditor"`.
            databases: the databases that the user may use (default: all).

        Returns:
            The new user.

        Raises:
            UserExists: a user with this name already exists.

        Example:
            >>> client.users.create("web", roles=["writer"], databases=["shop"]).roles
            ['writer']
        """
        return self._thread.run(self._async_client.create(name, password=password, roles=roles, databases=databases))

    def update(
        self,
        name: str,
        *,
        roles: Sequence[str] | None = None,
        databases: Sequence[str] | None = None,
        locked: bool | None = None,
    ) -> models.User:
        """Update a user. Arguments that are None are left unchanged. Changes apply to existing tokens immediately.

        Args:
            name: the user name.
            roles: the new roles, as in `create`.
            databases: the databases that the user may use. An empty list allows all databases.
            locked: whether to lock the user. The password and tokens of a locked user are rejected.

        Returns:
            The updated user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.update("web", roles=["reader", "monitor"]).roles
            ['reader', 'monitor']
        """
        return self._thread.run(self._async_client.update(name, roles=roles, databases=databases, locked=locked))

    def set_password(self, name: str, password: str, *, old_password: str = "") -> models.User:
        """Change a user's password and revoke all of the user's tokens.

        Args:
            name: the user name.
            password: the new password, at least 8 characters long.
            old_password: the current password. Required when you change your own password.

        Returns:
            The updated user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: you are changing your own password, and `old_password` is wrong.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.set_password("web", "correct horse").tokens
            []
        """
        return self._thread.run(self._async_client.set_password(name, password, old_password=old_password))

    def delete(self, name: str) -> None:
        """Delete a user and its tokens.

        Args:
            name: the user name.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.delete("web")
        """
        self._thread.run(self._async_client.delete(name))

    def create_token(self, user: str, *, description: str = "", ttl: Duration | None = None) -> models.Token:
        """Create a token with which an application can authenticate as a user.

        Args:
            user: the user name.
            description: what the token is for.
            ttl: the token expires after this duration (default: never).

        Returns:
            The new token. Pass its `token` field as the `token` argument of a client. This secret cannot be retrieved
            again later. The `info` field contains `id` and `expires`.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> created = client.users.create_token("web", ttl=timedelta(days=90))
            >>> with Client(address, token=created.token) as web:
            ...     web.users.who_am_i().name
            'web'
        """
        return self._thread.run(self._async_client.create_token(user, description=description, ttl=ttl))

    def revoke_tokens(self, user: str = "", token_id: str = "") -> None:
        """Revoke one or all of a user's tokens.

        Args:
            user: the user name. If omitted, only the token that the caller is using is revoked.
            token_id: the id of the token to revoke, or a prefix of the id (default: all of the user's tokens).

        Raises:
            UnknownUser, UnknownToken: there is no such user or token.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> created = client.users.create_token("web")
            >>> client.users.revoke_tokens("web", created.info.id)
        """
        self._thread.run(self._async_client.revoke_tokens(user, token_id))

    def list(self) -> builtins.list[models.User]:
        """Return all users and their tokens, sorted by user name.

        Returns:
            The users, each with `name`, `roles`, `databases`, `locked`, `created` and `tokens`.

        Raises:
            NotAllowed: the caller does not have the `users` right.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> {user.name: user.roles for user in client.users.list()}["web"]
            ['writer']
        """
        return self._thread.run(self._async_client.list())


class AuditLog(base.Blocking[AsyncAuditLog]):
    """Reads and verifies the audit log, which records who did what. Available as `AsyncClient.audit`."""

    def list_entries(self, *, since: datetime | None = None) -> list[models.AuditEntry]:
        """Return the audit log entries, oldest first. Requires the `audit` right.

        Args:
            since: return only entries at or after this time (default: all entries).

        Returns:
            The entries, each with `time`, `user`, `call`, `subject` and `result`.

        Raises:
            NotAllowed: the caller does not have the `audit` right.

        Example:
            >>> entries = client.audit.list_entries(since=datetime.now(UTC) - timedelta(hours=1))
            >>> [(entry.time, entry.user, entry.call) for entry in entries]
            [...]
        """
        return self._thread.run(self._async_client.list_entries(since=since))

    def verify(self) -> tuple[list[models.AuditEntry], list[int]]:
        """Verify that no audit log entry was removed or modified on any node.

        Returns:
            A pair of lists: all entries, oldest first within each chain, and the ids of the unreachable nodes.

        Raises:
            AuditLogChanged: an entry is missing or was modified, or two nodes store different entries.

        Example:
            >>> entries, unreachable_ids = client.audit.verify()
            >>> unreachable_ids
            []
        """
        return self._thread.run(self._async_client.verify())


class RawClient(base.RawClientBase):
    """Calls that take or return protobuf messages. Imports, exports and recoveries use them through `client.raw`.

    This class is not part of the public API. Applications use AsyncDatabase, which is built on it.
    """

    def resolve_timeout(self, timeout: Duration | None) -> float:
        """Convert a `timeout` argument to seconds. None means the client's default timeout."""
        return self._async_client.resolve_timeout(timeout)

    def list_databases(self, *, all: bool = False) -> list[databases_pb2.Database]:
        """Return the databases. With `all`, include unfinished imports and the `system` database."""
        return self._thread.run(self._async_client.list_databases(all=all))

    def get_definition(self, name: str, *, timeout_s: float | None = None) -> databases_pb2.Database:
        """Return the record clusters, classes and indexes of a database."""
        return self._thread.run(self._async_client.get_definition(name, timeout_s=timeout_s))

    def get_stale_definition(self, name: str, *, min_index: int, timeout_s: float) -> databases_pb2.Database:
        """Return the definition as any serving node has it. This opens a view, because `Get` needs a quorum."""
        return self._thread.run(self._async_client.get_stale_definition(name, min_index=min_index, timeout_s=timeout_s))

    def create_database(self, name: str, *, importing: bool = False, request_id: str = "") -> databases_pb2.Database:
        """Create a database. With `importing`, the database stays hidden until `publish_database`.

        `request_id` is an idempotency key, random by default. A retry with the same id returns the existing database.

        Raises:
            DatabaseExists: a database with this name already exists.
            OutcomeUnknown: the response was lost. If a second call raises DatabaseExists, the first one was applied.
        """
        return self._thread.run(self._async_client.create_database(name, importing=importing, request_id=request_id))

    def publish_database(self, name: str, *, replaces: str = "") -> databases_pb2.Database:
        """Make an imported database visible. With `replaces`, it replaces that empty database and takes its name."""
        return self._thread.run(self._async_client.publish_database(name, replaces=replaces))

    def write(
        self,
        database: str,
        operations: Sequence[Operation],
        *,
        cluster_id: str = "",
        database_id: int = 0,
        statement_id: int = 0,
        undoes: Sequence[int] = (),
        undoes_period: StatementPeriod | None = None,
        statement_continues: bool = False,
        value_rules_digest: bytes = b"",
        timeout_s: float | None = None,
    ) -> WriteResult:
        """Apply operations exactly as given, without defaults, optionally as one part of a larger statement.

        Args:
            database: the database name.
            operations: at most 10,000 operations.
            cluster_id: the client's `cluster_id` when the records were read. If the client has moved to a new primary
                since then, the write fails with ClusterReplaced (default: the write follows the primary).
            database_id: the `id` of the database from which the records were read. If the name now refers to another
                database, the write fails with DatabaseReplaced (default: no check).
            statement_id: `quiesce history` and `quiesce undo` treat writes with the same id as one statement. Create it
                with `quiesce.records.changes.generate_statement_id` (default: the write is a separate statement).
            undoes: for `quiesce undo`, the statements that this statement reverts. Requires the `restore` right.
            undoes_period: replaces `undoes` if there are more than 10,000 statements.
            statement_continues: whether more writes of this statement follow. If a failover loses them, it reports the
                statement as incomplete.
            value_rules_digest: fail with ValueRulesChanged unless the schema has this digest (default: no check).
            timeout_s: the time limit for the whole call (default: the client's timeout).
        """
        return self._thread.run(
            self._async_client.write(
                database,
                operations,
                cluster_id=cluster_id,
                database_id=database_id,
                statement_id=statement_id,
                undoes=undoes,
                undoes_period=undoes_period,
                statement_continues=statement_continues,
                value_rules_digest=value_rules_digest,
                timeout_s=timeout_s,
            )
        )

    def get(
        self,
        database: str,
        ids: Iterable[RID | str],
        *,
        stale: bool = False,
        min_index: int = 0,
        timeout_s: float | None = None,
    ) -> records_pb2.GetResponse:
        """Read records without decoding them. See `AsyncDatabase.get` for the arguments."""
        return self._thread.run(
            self._async_client.get(database, ids, stale=stale, min_index=min_index, timeout_s=timeout_s)
        )

    def watch(self, database: str, *, after: str | None = None) -> Generator[RawWatchEvent]:
        """Watch a database without decoding the changed records. Progress events are always included."""
        return self._thread.iterate(self._async_client.watch(database, after=after))

    def scan_packed(
        self,
        database: str,
        *,
        class_name: str | None = None,
        cluster: int | None = None,
        stale: bool = False,
        min_index: int = 0,
        after: RID | str | None = None,
        limit: int = 0,
        resume: bool = False,
        timeout_s: float | None = None,
    ) -> Generator[bytes]:
        """Stream a scan as serialized ScanResponse batches. See `AsyncDatabase.scan` for the arguments.

        This lets Quiesce's own tools process whole batches without creating an object for each record.
        """
        return self._thread.iterate(
            self._async_client.scan_packed(
                database,
                class_name=class_name,
                cluster=cluster,
                stale=stale,
                min_index=min_index,
                after=after,
                limit=limit,
                resume=resume,
                timeout_s=timeout_s,
            )
        )

    def scan_index(
        self, database: str, index_name: str, *, stale: bool = False, min_index: int = 0, timeout_s: float | None = None
    ) -> Generator[ScanIndexResponse]:
        """Stream the entries of an index in batches, ordered by key, as of one log index."""
        return self._thread.iterate(
            self._async_client.scan_index(database, index_name, stale=stale, min_index=min_index, timeout_s=timeout_s)
        )

    def alter_schema(
        self, name: str, changes: Sequence[SchemaChange], *, database_id: int = 0, timeout_s: float | None = None
    ) -> databases_pb2.Database:
        """Apply schema changes atomically, and wait until any new indexes are built.

        An index over more than 2,000 records is built after the other changes are applied. If it cannot be built, the
        other changes remain.

        Args:
            name: the database name.
            changes: the changes to apply, in order.
            database_id: from cluster level 6, fail with DatabaseReplaced unless the database has this id.
            timeout_s: the time limit for the changes, and the longest time that an index build may make no progress.

        Raises:
            InvalidSchemaChange, UnknownClass, DuplicateKey, ...: nothing was changed.
            FailedAfterChange: a large index was not built, and the other changes remain.
            OutcomeUnknown: the response was lost. The changes may still be applied a few seconds later.
        """
        return self._thread.run(
            self._async_client.alter_schema(name, changes, database_id=database_id, timeout_s=timeout_s)
        )

    def ensure_schema_change(
        self, database: str, change: SchemaChange, timeout_s: float | None, *, must_be_new: bool = False
    ) -> databases_pb2.Database:
        """Create a class, property or index, and succeed if it already exists with the requested definition.

        With `must_be_new`, an existing one is accepted only if a lost attempt of this call may have created it.
        """
        return self._thread.run(
            self._async_client.ensure_schema_change(database, change, timeout_s, must_be_new=must_be_new)
        )

    def wait_for_index_builds(
        self,
        database: databases_pb2.Database,
        index_names: Collection[str],
        *,
        stall_timeout_s: float,
        on_progress: Callable[[], object] = lambda: None,
    ) -> databases_pb2.Database:
        """Wait until each of the named indexes is built or dropped, or until one of the builds fails.

        This polls, because the nodes announce the state of a build only in the definition.

        Args:
            database: a definition that was read after the indexes were created.
            index_names: the indexes to wait for.
            stall_timeout_s: the longest time that the builds may make no progress.
            on_progress: called whenever the builds have advanced.

        Returns:
            The last definition that was read. An index whose build has failed has the reason in `build.failure`.

        Raises:
            OutcomeUnknown: the builds made no progress for `stall_timeout_s`.
        """
        return self._thread.run(
            self._async_client.wait_for_index_builds(
                database, index_names, stall_timeout_s=stall_timeout_s, on_progress=on_progress
            )
        )

    def open_view(self, database: str) -> AbstractContextManager[DatabaseView]:
        """Open a view, which holds a consistent state of a database on one node for all reads of a statement.

        Also cache the database definition (its schema), so that later simple queries can run without a view.
        """
        return super().open_view(database)

    def read_without_view(self, request: Any, options: StatementOptions) -> Any:
        """Send the request of a query that needs only one read, without opening a view."""
        return self._thread.run(self._async_client.read_without_view(request, options))
