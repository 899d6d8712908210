# Written by `make generate` from the asynchronous clients and base.py. Change it there.
"""The blocking client of a cluster."""

from __future__ import annotations

import builtins
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quiesce import models
from quiesce.client import schema
from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.blocking import base
from quiesce.client.blocking.base import Result
from quiesce.client.client import AsyncClient
from quiesce.client.record_change import ChangeFunction
from quiesce.client.results import GetResult, LookupResult, Scan, WriteResult
from quiesce.client.sql.options import StatementOptions
from quiesce.client.watch import RawWatchEvent, WatchEvent
from quiesce.errors import QuiesceError
from quiesce.records import RID, CommandResult, Record, Row
from quiesce.records.arguments import Duration, SqlParameters
from quiesce.records.changes import WatchToken
from quiesce.rpc.credentials import Credentials, TokenSource
from quiesce.v1 import databases_pb2, records_pb2
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import Operation, ScanIndexResponse

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import Transaction
    from quiesce.sql.database_access import DatabaseView
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.syntax import Select


class Client(base.BlockingClient[AsyncClient]):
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
            AsyncClient(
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

    def close(self) -> None:
        """Cancel running calls and close the connections. Later calls raise ClientClosed.

        Example:
            >>> client.close()
        """
        super().close()

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._async_client.credentials

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call. It changes only if the client follows the primary."""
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

    def list_databases(self) -> list[schema.DatabaseInfo]:
        """List the databases that the user may see.

        Returns:
            The description of each database, with its name, classes and indexes.

        Raises:
            NoAnswer, NoLeader: too few nodes answer.

        Example:
            >>> [database.name for database in client.list_databases()]
            ['shop']
        """
        return self._thread.run(self._async_client.list_databases())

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
        return Database(self._thread, self._thread.run(self._async_client.create_database(name, exist_ok=exist_ok)))

    def drop_database(self, name: str) -> None:
        """Remove a database with all its records and definitions.

        Args:
            name: the name of the database.

        Raises:
            UnknownDatabase: the database does not exist.
            OutcomeUnknown: the answer was lost. The database may be removed some seconds later.

        Example:
            >>> scratch = client.create_database("scratch")
            >>> client.drop_database("scratch")
        """
        self._thread.run(self._async_client.drop_database(name))


class Database(base.DatabaseBase):
    """The handle of one database, for its records, SQL, transactions and schema.

    Get it from `client.database(name)` or `client.create_database(name)`. A handle holds only its client and the name,
    so it is cheap, can be shared like the client, and needs no closing. AsyncDatabase has the methods of Database:
    use `async for` with `query`, `scan` and `watch`, `async with` with `transaction`, and `await` with the others.

    Every method can raise UnknownDatabase, InvalidRequest for a wrong argument, and NoAnswer or NoLeader if too few
    nodes answer. All errors that mean that nothing was changed are a NotApplied. After a write has raised
    OutcomeUnknown, each read without `stale` first waits for its outcome, and raises EarlierWriteOpen on a timeout.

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
            stale: read from any serving node without asking a quorum. The result may lack the latest writes.
            min_index: with `stale`, see at least the log up to this index, such as the `log_index` of a write.
            timeout: seconds or a timedelta for the whole call (default: the client's timeout).

        Returns:
            A dict of the records by their ids. Records that do not exist are left out.

        Raises:
            ReadTooLarge: the records do not fit into one answer. Read fewer at a time.
            EarlierWriteOpen: the outcome of an earlier write of this client was still unknown at the timeout.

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
            stale: read from any serving node without asking a quorum. The result may lack the latest writes.
            min_index: with `stale`, see at least the log up to this index, such as the `log_index` of a write.
            timeout: seconds or a timedelta for the whole call (default: the client's timeout).

        Returns:
            The record, or None if it does not exist.

        Raises:
            InvalidRequest: `rid` is not a record id.
            EarlierWriteOpen: the outcome of an earlier write of this client was still unknown at the timeout.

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
        """Find records by the keys of an index.

        Args:
            index_name: the name of the index.
            keys: each key is a sequence with one value for each field of the index, as in `[["Ada"], ["Grace"]]`.
            limit: the maximum number of records for each key; 0: the server's limit.
            stale: accept the current state of any serving node, which may lack the latest writes.
            min_index: as in `get`.
            timeout: seconds or a timedelta for this call (default: the client's timeout).

        Returns:
            The records found for each key, in the order of the keys.

        Raises:
            UnknownIndex: the index does not exist.
            NotApplied: a key does not fit its fields.
            EarlierWriteOpen: the outcome of an earlier write of this client was still unknown at the timeout.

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
        """Read the records of a class with its subclasses, of a record cluster, or of the whole database, one by one.

        The records are ordered by their ids, and all are as of one log index: `log_index` of the returned iterator.

        Args:
            class_name: the name of a class. Without it and `cluster`, the scan covers the whole database.
            cluster: the id of a record cluster.
            stale: accept the current state of any serving node, which may lack the latest writes.
            min_index: as in `get`.
            after: continue after this record.
            limit: the maximum number of records; 0: no limit.
            resume: if the node fails during the scan, continue on another node, which may return a later state.
                Without this, a scan that breaks after its first records raises NoAnswer.
            timeout: the time to wait for each part of the answer (default: the client's timeout).

        Returns:
            An iterator of records. It fetches them in batches, so the scan may be larger than your memory.

        Raises:
            UnknownClass: there is no such class. The iteration raises this error.
            EarlierWriteOpen: the outcome of an earlier write of this client was still unknown at the timeout.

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
        """Apply operations such as `create`, `create_edge`, `update` and `delete` as one transaction: all or none.

        Up to 1,024 writes may run at the same time; further writes wait. The cluster decides the order of concurrent
        writes.

        Args:
            operations: 10,000 at most, for example `[create({"name": "Ada"}, class_name="Person")]`.
            timeout: seconds or a timedelta for the whole call (default: the client's timeout).

        Returns:
            The id and the version of each operation's record, in order, and the log index of the write as `log_index`.

        Raises:
            StaleVersion, DuplicateKey, ConstraintViolated, UnknownRecord, ...: nothing was applied.
            OutcomeUnknown: it may or may not have been applied.

        Example:
            >>> alan, _ = shop.write([create({"name": "Alan"}, class_name="Person"), delete(grace.rid)])
            >>> alan.version
            1
        """
        return self._thread.run(self._async_client.write(operations, timeout=timeout))

    def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
        """Change a record with a function, without losing the changes of other clients.

        The function gets the fields of the record as a dict, and returns all new fields. If another client changes the
        record in the meantime, the client reads it again, and calls the function again. So the function must not have
        effects of its own. Nothing is written if it returns None or leaves the fields as they are. As with `update`,
        a vertex keeps its edges, and an edge keeps its ends.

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
        return super().change(rid, function, timeout=timeout)

    def watch(
        self, *, after: WatchToken | str | None = None, progress: bool = False
    ) -> Generator[WatchEvent, None, None]:
        """Yield the committed transactions of a database: in order, each once, and none is left out.

        The change log must be on. If a node fails, the watch continues on another one. To follow a database from a
        known state, scan it, and pass `watch_token` of the scan as `after`. Repeat both if an event has `rescan`.

        Args:
            after: the `token` of an event, or its text. The default is the moment at which the iteration begins.
            progress: also yield an event at the start, and about each second without changes. Store its token, so that
                the token of a quiet database does not become too old.

        Yields:
            One event for each transaction or schema change. The iteration waits for the next event.

        Raises:
            ChangeLogOff: no policy has turned the change log on.
            ChangesTrimmed: the changes after the token are no longer in the change log.
            ClusterReplaced: a standby was promoted. Scan again, because the token is not valid on the new primary.
            WrongCluster: the token is from another cluster, for example from before a restore.
            UnknownDatabase: no database has the name, and all its changes were yielded.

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
            EarlierWriteOpen: the outcome of an earlier write of this client was still unknown at the timeout.
            NotApplied: the parameters do not fit, or the node failed after the first row. If a node fails earlier,
                the client repeats the query on another node.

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
        return super().command(statement, parameters, timeout=timeout)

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
        return super().transaction()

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
            lists, tuples, sets, and the keys and values of dicts. Ids in strings, named tuples, dataclasses and other
            objects stay temporary, so build such objects after this call.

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
        return super().run_transaction(function, timeout=timeout)

    def describe(self) -> schema.DatabaseInfo:
        """Read the schema of the database.

        Returns:
            Its classes and indexes by name, with the numbers of records.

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
        """Create a class. If the class exists with this definition, nothing changes.

        Args:
            name: the name of the new class.
            extends: the super-class, or a list of them. "V" is the class of vertices, and "E" that of edges.
            abstract: the class has no records of its own.
            properties: the types of its properties, such as `{"name": "STRING"}`. Records may have other fields too.

        Raises:
            InvalidSchemaChange: there is a different class with this name, or a super-class or type does not exist.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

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
    ) -> None:
        """Declare a property of a class. If the class has this property already, nothing changes.

        Args:
            class_name: the class.
            name: the name of the property.
            type: OrientDB's name of the type, such as "STRING", "INTEGER", "DATE", "LINK" or "EMBEDDEDLIST".
            linked_class: the class of the records that a LINK, LINKLIST, LINKSET or LINKMAP leads to.
            mandatory: records must have the field. Existing records are not checked.
            not_null: the field must not be null.

        Raises:
            UnknownClass: there is no such class.
            InvalidSchemaChange: the class has a different property with this name, or the type does not exist.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> shop.create_property("Person", "email", "STRING", not_null=True)
        """
        self._thread.run(
            self._async_client.create_property(
                class_name, name, type, linked_class=linked_class, mandatory=mandatory, not_null=not_null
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
        """Create an index on fields of a class and its sub-classes. If this index exists already, nothing changes.

        Args:
            class_name: the class.
            fields: the names of the fields.
            unique: two records must not have the same key.
            name: the name of the index (default: class and fields, such as `Person.name`).
            timeout: seconds or a timedelta for the change, and then for any progress while the index is built.

        Returns:
            The name of the index, for `lookup`.

        Raises:
            UnknownClass: there is no such class.
            DuplicateKey: the index would be unique, but two records have the same key.
            InvalidSchemaChange: there is a different index with this name.
            OutcomeUnknown: the answer was lost, or the index is still being built. The call can be repeated safely.

        Example:
            >>> shop.create_class("Product", properties={"sku": "STRING"})
            >>> shop.create_index("Product", ["sku"], unique=True)
            'Product.sku'
        """
        return self._thread.run(
            self._async_client.create_index(class_name, fields, unique=unique, name=name, timeout=timeout)
        )

    def drop_class(self, name: str, *, unsafe: bool = False) -> None:
        """Remove a class with all its records and indexes. Links to these records remain.

        Args:
            name: the name of the class.
            unsafe: also drop a class that contains vertices or edges. This can leave edges with one end.

        Raises:
            UnknownClass: there is no such class.
            InvalidSchemaChange: the class has sub-classes.
            UnfitValue: the class contains vertices or edges. Delete them first.
            OutcomeUnknown: the answer was lost. The class may be removed some seconds later.

        Example:
            >>> shop.create_class("Draft")
            >>> shop.drop_class("Draft")
        """
        self._thread.run(self._async_client.drop_class(name, unsafe=unsafe))

    def drop_index(self, name: str) -> None:
        """Remove an index. The records stay.

        Args:
            name: the name of the index.

        Raises:
            InvalidSchemaChange: there is no such index.
            OutcomeUnknown: the answer was lost. The index may be removed some seconds later.

        Example:
            >>> shop.drop_index("Person.name")
        """
        self._thread.run(self._async_client.drop_index(name))


class Admin(base.Blocking[AsyncAdmin]):
    """Calls for operators. Use it as `AsyncClient.admin`."""

    def members(self) -> models.MemberList:
        """Return the members, the leader's id (0: unknown) and the cluster's id.

        Returns:
            The list, with `members`, `leader_id` and `cluster_id`. Each member has `node_id` and `address`.

        Raises:
            Unavailable: no node answers.

        Example:
            >>> [member.node_id for member in client.admin.members().members]
            [1, 2, 3]
        """
        return self._thread.run(self._async_client.members())

    def add_node(self, node_id: int, address: str) -> models.MemberList:
        """Add a node, which must be started with `--join`. It gets the log, but no vote until it is promoted.

        If `node_id` is 0, the node has no data, and the cluster chooses a new id. The node then replaces a member that
        has the same address and does not answer.

        Args:
            node_id: the id of the node.
            address: `host:port` of the new node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            NodeIdTaken, InvalidRequest, MembershipChangeRefused: the node cannot be added.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> client.admin.add_node(4, "127.0.0.1:7").members[-1].learner
            True
            >>> members = client.admin.remove_node(4)
        """
        return self._thread.run(self._async_client.add_node(node_id, address))

    def promote_node(self, node_id: int) -> models.MemberList:
        """Give a node a vote after it has caught up. Nothing changes if the node votes already.

        Args:
            node_id: the id of the node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node is not a member.
            MembershipChangeRefused: the node has not caught up, or the cluster has the maximum number of votes.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> client.admin.promote_node(3).members[-1].learner
            False
        """
        return self._thread.run(self._async_client.promote_node(node_id))

    def remove_node(self, node_id: int, *, force: bool = False) -> models.MemberList:
        """Remove a node permanently. Nothing changes if it is removed already. A leader first hands leadership over.

        Args:
            node_id: the id of the node.
            force: remove the node even if the cluster then tolerates no further failure.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: too few of the remaining nodes answer to form a majority. Or the node runs, and the
                cluster could not lose another node without it; `force` removes it anyway.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> members = client.admin.add_node(5, "127.0.0.1:7")
            >>> 5 in client.admin.remove_node(5).removed_node_ids
            True
        """
        return self._thread.run(self._async_client.remove_node(node_id, force=force))

    def replace_node(self, node_id: int, address: str = "") -> models.MemberList:
        """Remove a node that has lost its data, and add a successor at its address, or at `address`.

        `replacements` in the result has the new id. The daemon of the old node becomes the successor by itself.

        Args:
            node_id: the id of the node.
            address: `host:port` of the successor; empty: the address of the old node.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode: the node was never a member.
            MembershipChangeRefused: the node still takes part, or too few of the other nodes answer.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            A node that still works is not replaced:

            >>> client.admin.replace_node(client.admin.members().leader_id)
            Traceback (most recent call last):
            quiesce.errors.MembershipChangeRefused: The members were not changed: ...
        """
        return self._thread.run(self._async_client.replace_node(node_id, address))

    def change_node_address(self, node_id: int, address: str) -> models.MemberList:
        """Change the address of a node.

        Args:
            node_id: the id of the node.
            address: the new `host:port`.

        Returns:
            The members after the change, as `members` returns them.

        Raises:
            UnknownNode, InvalidRequest, MembershipChangeRefused: the address cannot be changed.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> members = client.admin.add_node(6, "127.0.0.1:7")
            >>> client.admin.change_node_address(6, "127.0.0.1:9").members[-1].address
            '127.0.0.1:9'
            >>> members = client.admin.remove_node(6)
        """
        return self._thread.run(self._async_client.change_node_address(node_id, address))

    def hold_level(self, held: bool) -> models.ClusterLevel:
        """Hold the level of the cluster, or let it rise again. Return the level.

        Args:
            held: True keeps the level during an upgrade, so that the nodes can still be downgraded.

        Returns:
            The `level`, and whether it is `held`.

        Raises:
            OutcomeUnknown: the answer was lost. The call can be repeated safely.

        Example:
            >>> client.admin.hold_level(False).held
            False
        """
        return self._thread.run(self._async_client.hold_level(held))

    def status(self, node: int | str, *, timeout: Duration | None = None) -> models.NodeStatus:
        """Return the state of one node, given its id or its address. An address may belong to any cluster.

        Args:
            node: the id of the node, or its `host:port`.
            timeout: seconds or a timedelta (default: the timeout of the client).

        Returns:
            The status, with `role` (such as `"leader"`), `serving`, `applied_index`, `disk` and `lease`.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.status(1).serving
            'serving'
        """
        return self._thread.run(self._async_client.status(node, timeout=timeout))

    def statuses(self, *, timeout: Duration = 2.0) -> list[tuple[models.Member, models.NodeStatus | QuiesceError]]:
        """Return each member with its state or its error, by node id.

        Args:
            timeout: how long each node may take to answer.

        Returns:
            Pairs of a member and its status. A node that does not answer has an error in place of the status.

        Raises:
            Unavailable: no node answers.

        Example:
            >>> [(member.node_id, status.serving) for member, status in client.admin.statuses(timeout=10)]
            [(1, 'serving'), (2, 'serving'), (3, 'serving')]
        """
        return self._thread.run(self._async_client.statuses(timeout=timeout))

    def request_rate(
        self, node_id: int, period: Duration = 60, *, timeout: Duration | None = None
    ) -> models.RequestRate:
        """Return the number of reads and writes that a node has served in each second of a recent period.

        A node remembers one hour, and nothing from before its start.

        Args:
            node_id: the id of the node.
            period: how far to look back.
            timeout: seconds or a timedelta (default: the timeout of the client).

        Returns:
            The lists `reads` and `writes`, with the oldest second first.

        Raises:
            UnknownNode: the cluster has no node with this id.
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> client.admin.request_rate(1, timedelta(minutes=1)).reads
            [...]
        """
        return self._thread.run(self._async_client.request_rate(node_id, period, timeout=timeout))

    def acquire_lease(
        self, node_id: int, owner: str, reason: str, ttl: Duration, *, keep_serving: bool = False, soft: bool = False
    ) -> models.ReplicaLease:
        """Lease a node for at most `ttl`. It is drained, unless `keep_serving` is set.

        Args:
            node_id: the id of the node.
            owner: who holds the lease, as the status shows it.
            reason: why the node is leased.
            ttl: the duration of the lease, from a second to 24 hours.
            keep_serving: do not drain the node. The lease then only lets its owner use the node's checkpoint.
            soft: clients avoid the node, but it ends no read and answers new calls, as during a backup.

        Returns:
            The lease. Its `epoch` identifies it, and `expires` is its end.

        Raises:
            LeaseInUse, ClusterDegraded, UnknownNode: the lease was refused.
            OutcomeUnknown: the answer was lost. A lease that was granted expires by itself.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "new disk", timedelta(minutes=10))
            >>> lease.expires - lease.acquired
            datetime.timedelta(seconds=600)
            >>> client.admin.release_lease(lease.epoch)
        """
        return self._thread.run(
            self._async_client.acquire_lease(node_id, owner, reason, ttl, keep_serving=keep_serving, soft=soft)
        )

    def renew_lease(self, epoch: int, ttl: Duration, *, keep_serving: bool = False) -> models.ReplicaLease:
        """Extend a lease to `ttl` from now. With `keep_serving` the node returns to service now.

        Args:
            epoch: the `epoch` of the lease.
            ttl: the duration of the lease, from a second to 24 hours.
            keep_serving: end the drain, but keep the lease.

        Returns:
            The lease with its new end in `expires`.

        Raises:
            LeaseLost: the lease has ended.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60, keep_serving=True)
            >>> client.admin.renew_lease(lease.epoch, 600).expires > lease.expires
            True
            >>> client.admin.release_lease(lease.epoch)
        """
        return self._thread.run(self._async_client.renew_lease(epoch, ttl, keep_serving=keep_serving))

    def release_lease(self, epoch: int) -> None:
        """Release a lease. This is no error if the lease has ended.

        Args:
            epoch: the `epoch` of the lease.

        Raises:
            NotAllowed: the caller lacks the right for this call.

        Example:
            >>> lease = client.admin.acquire_lease(3, "ada", "inspection", 60, keep_serving=True)
            >>> client.admin.release_lease(lease.epoch)
        """
        self._thread.run(self._async_client.release_lease(epoch))

    def release_space(self, node_id: int) -> models.ReleaseSpaceResponse:
        """End the views and remove the checkpoints that hold disk space on a node. Return their numbers.

        Args:
            node_id: the id of the node.

        Returns:
            The numbers of `views` and `checkpoints`.

        Raises:
            UnknownNode: the cluster has no node with this id.

        Example:
            >>> client.admin.release_space(1).checkpoints
            0
        """
        return self._thread.run(self._async_client.release_space(node_id))

    def transfer_leadership(self, to_node_id: int = 0) -> int:
        """Make another node the leader, and return its id. With 0 it is the most up-to-date follower.

        Args:
            to_node_id: the id of the node that should lead.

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
    """Log-in, users and tokens. Use it as `AsyncClient.users`.

    Without TLS, a method that would send a password or a token raises SecretWithoutTls.
    """

    def log_in(self, name: str, password: str) -> models.Token:
        """Exchange a password for a token, which is valid for a week.

        Args:
            name: the name of the user.
            password: the user's password.

        Returns:
            The secret in `token`, for the argument `token` of a client, and its `info` with `id` and `expires`.

        Raises:
            LogInFailed: the user does not exist, is locked, or has another password.
            TooManyLogIns: there were too many attempts.

        Example:
            >>> user = client.users.create("ada", password="correct horse", roles=["reader"])
            >>> client.users.log_in("ada", "correct horse").info.expires > datetime.now(UTC)
            True
        """
        return self._thread.run(self._async_client.log_in(name, password))

    def who_am_i(self, token: str = "", *, confirmed: bool = False) -> models.User:
        """Return the user of a token (default: of the caller). Only coordinators may ask for other tokens.

        With `confirmed`, a node that has been cut off for ten seconds does not answer for such a token.

        Args:
            token: the token to look up; empty: the caller's.
            confirmed: refuse an answer that may be outdated.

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
            name: the name, of letters, digits and the characters . _ - @
            password: at least 8 characters. Without one, the user needs a token.
            roles: any of `"reader"`, `"writer"`, `"developer"`, `"monitor"`, `"backup"`, `"operator"`, `"admin"`,
                `"purger"` and `"auditor"`.
            databases: the databases that the user may use (default: all).

        Returns:
            The new user.

        Raises:
            UserExists: there is a user with this name.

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
        """Change a user. Arguments that are None change nothing. The changes apply to existing tokens at once.

        Args:
            name: the name of the user.
            roles: the new roles, as in `create`.
            databases: the databases that the user may use; an empty list: all.
            locked: whether the user's password and tokens are refused.

        Returns:
            The changed user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.update("web", roles=["reader", "monitor"]).roles
            ['reader', 'monitor']
        """
        return self._thread.run(self._async_client.update(name, roles=roles, databases=databases, locked=locked))

    def set_password(self, name: str, password: str, *, old_password: str = "") -> models.User:
        """Change a password, and end all tokens of the user.

        Args:
            name: the name of the user.
            password: the new password, of at least 8 characters.
            old_password: the current password, which is needed to change your own.

        Returns:
            The changed user.

        Raises:
            UnknownUser: there is no such user.
            LogInFailed: it is the caller's own password, and `old_password` is wrong.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.set_password("web", "correct horse").tokens
            []
        """
        return self._thread.run(self._async_client.set_password(name, password, old_password=old_password))

    def delete(self, name: str) -> None:
        """Delete a user and its tokens.

        Args:
            name: the name of the user.

        Raises:
            UnknownUser: there is no such user.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> client.users.delete("web")
        """
        self._thread.run(self._async_client.delete(name))

    def create_token(self, user: str, *, description: str = "", ttl: Duration | None = None) -> models.Token:
        """Create a token for a program.

        Args:
            user: the name of the user.
            description: what the token is for.
            ttl: the token expires after this duration (default: never).

        Returns:
            The secret in `token`, for the argument `token` of a client, and its `info` with `id` and `expires`. The
            secret cannot be read again later.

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
        """End tokens.

        Args:
            user: the user (default: only the token of the caller ends).
            token_id: the beginning of a token's id (default: all tokens of the user).

        Raises:
            UnknownUser, UnknownToken: there is no such user or token.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> created = client.users.create_token("web")
            >>> client.users.revoke_tokens("web", created.info.id)
        """
        self._thread.run(self._async_client.revoke_tokens(user, token_id))

    def list(self) -> builtins.list[models.User]:
        """Return all users with their tokens, by name.

        Returns:
            The users, each with `name`, `roles`, `databases`, `locked`, `created` and `tokens`.

        Raises:
            NotAllowed: the caller lacks the right `users`.

        Example:
            >>> user = client.users.create("web", roles=["writer"])
            >>> {user.name: user.roles for user in client.users.list()}["web"]
            ['writer']
        """
        return self._thread.run(self._async_client.list())


class AuditLog(base.Blocking[AsyncAuditLog]):
    """Who did what. Use it as `AsyncClient.audit`."""

    def list_entries(self, *, since: datetime | None = None) -> list[models.AuditEntry]:
        """Return the entries of the audit log, the newest last. It needs the right `audit`.

        Args:
            since: only the entries from this time on (default: all).

        Returns:
            The entries, each with `time`, `user`, `call`, `subject` and `result`.

        Raises:
            NotAllowed: the caller lacks the right `audit`.

        Example:
            >>> entries = client.audit.list_entries(since=datetime.now(UTC) - timedelta(hours=1))
            >>> [(entry.time, entry.user, entry.call) for entry in entries]
            [...]
        """
        return self._thread.run(self._async_client.list_entries(since=since))

    def verify(self) -> tuple[list[models.AuditEntry], list[int]]:
        """Check that no entry is missing or changed on any node.

        Returns:
            All entries, the newest of each chain last, and the ids of the nodes that did not answer.

        Raises:
            AuditLogChanged: an entry is missing or changed, or two nodes have different entries.

        Example:
            >>> entries, unreachable_ids = client.audit.verify()
            >>> unreachable_ids
            []
        """
        return self._thread.run(self._async_client.verify())


class RawClient(base.RawClientBase):
    """The calls that take or return protocol messages. Imports, exports and recoveries use them as `client.raw`.

    This class is not part of the public API. Applications use AsyncDatabase, which is built on it.
    """

    def resolve_timeout(self, timeout: Duration | None) -> float:
        """Return the seconds for a call with the argument `timeout`."""
        return self._async_client.resolve_timeout(timeout)

    def list_databases(self, *, all: bool = False) -> list[databases_pb2.Database]:
        """Return the databases. With `all`, include unfinished imports and the database `system`."""
        return self._thread.run(self._async_client.list_databases(all=all))

    def get_definition(self, name: str) -> databases_pb2.Database:
        """Return the record clusters, classes and indexes of a database."""
        return self._thread.run(self._async_client.get_definition(name))

    def create_database(self, name: str, *, importing: bool = False, request_id: str = "") -> databases_pb2.Database:
        """Create a database. With `importing`, the database stays hidden until `publish_database`.

        The database keeps `request_id` (default: a random one). A second call with the same id returns the database.

        Raises:
            DatabaseExists: there is a database with this name.
            OutcomeUnknown: the answer was lost. If a second call raises DatabaseExists, the first one was applied.
        """
        return self._thread.run(self._async_client.create_database(name, importing=importing, request_id=request_id))

    def publish_database(self, name: str, *, replaces: str = "") -> databases_pb2.Database:
        """Make an imported database visible. With `replaces`, it takes the name and place of an empty database."""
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
        statement_continues: bool = False,
        timeout_s: float | None = None,
    ) -> WriteResult:
        """Apply operations as `AsyncDatabase.write` does, as a part of a larger statement.

        Args:
            database: the name of the database.
            operations: 10,000 at most.
            cluster_id: the client's `cluster_id` when the records were read. If the client has moved to a new primary
                since then, the write fails with ClusterReplaced (default: the write follows the primary).
            database_id: the `id` of the database whose records were read. If another database has the name now, the
                write fails with DatabaseReplaced (default: any database of this name).
            statement_id: writes with the same id are one statement for `quiesce history` and `quiesce undo`. Take it
                from `quiesce.records.changes.generate_statement_id` (default: the write is a statement of its own).
            undoes: for `quiesce undo`, the statements that this statement reverts. It needs the right `restore`.
            statement_continues: the statement has further writes. A failover that loses them names the statement.
            timeout_s: seconds for the whole call (default: the client's timeout).
        """
        return self._thread.run(
            self._async_client.write(
                database,
                operations,
                cluster_id=cluster_id,
                database_id=database_id,
                statement_id=statement_id,
                undoes=undoes,
                statement_continues=statement_continues,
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
        """Read records without decoding them. `AsyncDatabase.get` has the arguments."""
        return self._thread.run(
            self._async_client.get(database, ids, stale=stale, min_index=min_index, timeout_s=timeout_s)
        )

    def watch(self, database: str, *, after: str | None = None) -> Generator[RawWatchEvent, None, None]:
        """Follow the changes of a database, with reports of progress, without decoding their records."""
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
    ) -> Generator[bytes, None, None]:
        """Stream a scan in batches, each as a serialized ScanResponse. `AsyncDatabase.scan` has the arguments.

        This is for Quiesce's own readers, which handle whole batches, or create no object for each record.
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
    ) -> Generator[ScanIndexResponse, None, None]:
        """Stream the entries of an index in batches, ordered by key, as of one log index."""
        return self._thread.iterate(
            self._async_client.scan_index(database, index_name, stale=stale, min_index=min_index, timeout_s=timeout_s)
        )

    def alter_schema(
        self, name: str, changes: Sequence[SchemaChange], *, timeout_s: float | None = None
    ) -> databases_pb2.Database:
        """Apply all changes to the schema of a database, or none, and wait until new indexes are built.

        An index over more than 2,000 records is built after the other changes are applied. If it cannot be built, the
        other changes remain.

        Args:
            name: the name of the database.
            changes: the changes, in this order.
            timeout_s: seconds for the changes, and then for any progress of a new index.

        Raises:
            InvalidSchemaChange, UnknownClass, DuplicateKey, ...: nothing was changed.
            FailedAfterChange: a large index was not built, and the other changes remain.
            OutcomeUnknown: the answer was lost. The changes may be applied some seconds later.
        """
        return self._thread.run(self._async_client.alter_schema(name, changes, timeout_s=timeout_s))

    def ensure_schema_change(self, database: str, change: SchemaChange, timeout_s: float | None) -> None:
        """Apply a change of `quiesce.client.schema`, unless it is applied already."""
        self._thread.run(self._async_client.ensure_schema_change(database, change, timeout_s))

    def open_view(self, database: str) -> AbstractContextManager[DatabaseView]:
        """Open the current state of a database for the reads of a statement."""
        return super().open_view(database)

    def read_without_view(self, select_method: Any, request: Any, options: StatementOptions) -> Any:
        """Send the only read of a query."""
        return self._thread.run(self._async_client.read_without_view(select_method, request, options))
