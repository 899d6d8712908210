"""The handle of one database: its records, SQL, transactions and schema."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from quiesce.client import schema
from quiesce.client.raw import AsyncRawClient, to_read_consistency
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import AsyncScan, GetResult, LookupResult, WriteResult
from quiesce.client.sql.options import StatementOptions
from quiesce.client.watch import WatchEvent, build_watch_request, stream_events
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, CommandResult, Record, Row, arguments, encode_key
from quiesce.records.arguments import Duration, SqlParameters
from quiesce.records.changes import WatchToken
from quiesce.records.schema import Schema
from quiesce.rpc.method import Idempotency
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import Operation

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import AsyncTransaction
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.syntax import Select

Result = TypeVar("Result")


class AsyncDatabase:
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

    def __init__(self, raw: AsyncRawClient, name: str) -> None:
        self._raw = raw
        self.name = arguments.check_database_name(name)

    def __repr__(self) -> str:
        return f"AsyncDatabase({self.name!r})"

    # --- records

    async def get(
        self,
        ids: Iterable[RID | str],
        *,
        stale: bool = False,
        min_index: int = 0,
        timeout: Duration | None = None,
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
        timeout_s = self._raw.resolve_timeout(timeout)
        response = await self._raw.get(self.name, ids, stale=stale, min_index=min_index, timeout_s=timeout_s)
        return GetResult.from_records(response.index, map(Record.from_proto, response.records))

    async def get_one(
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
        rid = arguments.check_record_id("rid", rid)
        records = await self.get([rid], stale=stale, min_index=min_index, timeout=timeout)
        return records.get(rid)

    async def lookup(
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
        request = arguments.build_message(
            records_pb2.LookupRequest,
            database=self.name,
            index_name=arguments.check_text("index_name", index_name, "the name of an index"),
            keys=[
                encode_key(arguments.check_index_key(f"keys[{index}]", key))
                for index, key in enumerate(arguments.check_list("keys", keys, 'keys, such as [["Ada"]]'))
            ],
            consistency=to_read_consistency(stale),
            limit=limit,
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        attempts = self._raw.calls.new_retry_state(
            "the lookup", Idempotency.READ_ONLY, self._raw.resolve_timeout(timeout)
        )
        if not stale:
            await self._raw.writes.wait_until_settled(attempts)
        response = await self._raw.calls.call_with_retries(lambda node: node.lookup, request, attempts)
        return LookupResult.from_proto(response)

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
    ) -> AsyncScan:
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
        return AsyncScan(
            self._raw.scan_packed(
                self.name,
                class_name=class_name,
                cluster=cluster,
                stale=stale,
                min_index=min_index,
                after=after,
                limit=limit,
                resume=resume,
                timeout_s=self._raw.resolve_timeout(timeout),
            )
        )

    async def write(
        self,
        operations: Sequence[Operation],
        *,
        timeout: Duration | None = None,
    ) -> WriteResult:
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
        return await self._raw.write(self.name, operations, timeout_s=self._raw.resolve_timeout(timeout))

    async def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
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
        change = RecordChange(self, rid, function, self._raw.resolve_timeout(timeout))
        while change.record is None:
            await change.write_if_unchanged(change.function(await change.read_document()))
        return change.record

    def watch(
        self, *, after: WatchToken | str | None = None, progress: bool = False
    ) -> AsyncGenerator[WatchEvent, None]:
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
        request = build_watch_request(self.name, after)
        return stream_events(self._raw.calls, request, progress=progress)

    # --- SQL and transactions

    async def query(
        self,
        statement: str | Select,
        parameters: SqlParameters | None = None,
        *,
        timeout: Duration | None = None,
        stale: bool = False,
        min_index: int = 0,
    ) -> AsyncGenerator[Row, None]:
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
        # The SQL engine takes long to import.
        from quiesce.client.sql.statements import StatementThread, execute_query, split_parameters
        from quiesce.sql.public_results import convert_rows

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout, stale=stale, min_index=min_index)
        thread = StatementThread()
        async with contextlib.aclosing(
            thread.stream_rows(
                lambda: convert_rows(execute_query(self._raw, thread, self.name, statement, values, named, options))
            )
        ) as rows:
            async for row in rows:
                yield row

    async def command(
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
        from quiesce.client.sql.statements import StatementThread, execute_command, split_parameters
        from quiesce.sql.public_results import convert_result

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout)
        thread = StatementThread()
        return await thread.run_statement(
            lambda: convert_result(execute_command(self._raw, thread, self.name, statement, values, named, options))
        )

    def transaction(self) -> AsyncTransaction:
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
        from quiesce.client.sql.transactions import AsyncTransaction

        return AsyncTransaction(self._raw, self.name)

    async def run_transaction(
        self, function: Callable[[AsyncTransaction], Awaitable[Result]], *, timeout: Duration | None = None
    ) -> Result:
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
        from quiesce.client.sql.transactions import run_async_transaction

        return await run_async_transaction(self.transaction, function, self._raw.resolve_timeout(timeout))

    # --- the schema

    async def describe(self) -> schema.DatabaseInfo:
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
        return schema.build_database_info(await self._raw.get_definition(self.name))

    async def create_class(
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
        await self._raw.ensure_schema_change(
            self.name, schema.build_class_change(name, extends, abstract=abstract, properties=properties or {}), None
        )

    async def create_property(
        self,
        class_name: str,
        name: str,
        type: str,  # noqa: A002  named as in OrientDB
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
        change = schema.build_property_change(
            class_name, name, type, linked_class=linked_class, mandatory=mandatory, not_null=not_null
        )
        await self._raw.ensure_schema_change(self.name, change, None)

    async def create_index(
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
        change = schema.build_index_change(class_name, fields, name, unique=unique)
        await self._raw.ensure_schema_change(self.name, change, self._raw.resolve_timeout(timeout))
        return change.create_index.name

    async def drop_class(self, name: str, *, unsafe: bool = False) -> None:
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
        name = arguments.check_text("name", name, "the name of a class")
        if not unsafe:
            current = Schema(await self._raw.get_definition(self.name))
            remedy = "delete them first, or pass `unsafe=True`"
            current.check_no_graph_records(name, remedy)
        await self._raw.alter_schema(self.name, [SchemaChange(drop_class=name)])

    async def drop_index(self, name: str) -> None:
        """Remove an index. The records stay.

        Args:
            name: the name of the index.

        Raises:
            InvalidSchemaChange: there is no such index.
            OutcomeUnknown: the answer was lost. The index may be removed some seconds later.

        Example:
            >>> shop.drop_index("Person.name")
        """
        name = arguments.check_text("name", name, "the name of an index")
        await self._raw.alter_schema(self.name, [SchemaChange(drop_index=name)])
