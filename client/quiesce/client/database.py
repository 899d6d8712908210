"""`AsyncDatabase`, the public API for the records, SQL, transactions and schema of one database."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from quiesce.client import schema
from quiesce.client.raw import AsyncRawClient, to_read_consistency
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import AsyncScan, GetResult, LookupResult, WriteResult
from quiesce.client.sql.options import StatementOptions
from quiesce.client.value_rules import ValueRules
from quiesce.client.watch import WatchEvent, build_watch_request, stream_events
from quiesce.records import RID, CommandResult, PropertyViolation, Record, Row, arguments, encode_key
from quiesce.records.arguments import Duration, SqlParameters
from quiesce.records.changes import WatchToken
from quiesce.rpc.method import Idempotency
from quiesce.v1 import records_pb2
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import Operation

if TYPE_CHECKING:
    from quiesce.client.sql.transactions import AsyncTransaction
    from quiesce.sql.execution import WriteStatement
    from quiesce.sql.syntax import Select


class AsyncDatabase:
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

    def __init__(self, raw: AsyncRawClient, name: str) -> None:
        self._raw = raw
        self.name = arguments.check_database_name(name)
        self._value_rules = ValueRules(raw, self.name)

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
        return await self._value_rules.get(ids, self._raw.resolve_timeout(timeout), stale=stale, min_index=min_index)

    async def get_one(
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
        request = arguments.build_message(
            records_pb2.LookupRequest,
            database=self.name,
            index_name=arguments.check_text("index_name", index_name, "an index name"),
            keys=[
                encode_key(arguments.check_index_key(f"keys[{index}]", key))
                for index, key in enumerate(arguments.check_list("keys", keys, 'keys, such as [["Ada"]]'))
            ],
            consistency=to_read_consistency(stale),
            limit=limit,
            min_index=min_index,
        )
        attempts = self._raw.calls.new_retry_state(
            "the lookup", Idempotency.READ_ONLY, self._raw.resolve_timeout(timeout)
        )
        if not stale:
            # A write whose call timed out or was cancelled must not take effect after this read.
            await self._raw.writes.wait_for_abandoned_writes(attempts)
        response = await self._raw.calls.read_with_retries(request, attempts)
        result = LookupResult.from_proto(response)
        if digest := response.value_rules_digest:
            records = (record for matches in result for record in matches)
            await self._value_rules.restore_dates(digest, records, attempts.timeout_s, stale=stale, min_index=min_index)
        return result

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
        result, _ = await self._value_rules.write(operations, self._raw.resolve_timeout(timeout))
        return result

    async def change(self, rid: RID | str, function: ChangeFunction, *, timeout: Duration | None = None) -> Record:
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
        change = RecordChange(ValueRules(self._raw, self.name), rid, function, self._raw.resolve_timeout(timeout))
        while change.record is None:
            document = await change.read_document()
            await change.write_if_unchanged(change.function(document))
        return change.record

    def watch(self, *, after: WatchToken | str | None = None, progress: bool = False) -> AsyncGenerator[WatchEvent]:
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
        request = build_watch_request(self.name, after)
        events = stream_events(self._raw.calls, request, progress=progress)
        return self._value_rules.restore_watched_dates(events)

    # --- SQL and transactions

    async def query(
        self,
        statement: str | Select,
        parameters: SqlParameters | None = None,
        *,
        timeout: Duration | None = None,
        stale: bool = False,
        min_index: int = 0,
    ) -> AsyncGenerator[Row]:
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
        # Deferred, because the SQL engine is slow to import.
        from quiesce.client.sql.queries import AsyncQuery

        options = StatementOptions.start(timeout, stale=stale, min_index=min_index)
        query = AsyncQuery(self._raw, self.name, statement, parameters, options)
        if (short_result := await query.run_on_loop()) is not None:
            for row in short_result:
                yield row
            return
        async with contextlib.aclosing(query.run_in_thread()) as rows:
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
        from quiesce.client.sql.statements import StatementThread, execute_command, split_parameters
        from quiesce.sql.public_results import convert_result

        values, named = split_parameters(parameters)
        options = StatementOptions.start(timeout)
        thread = StatementThread()
        return await thread.run_statement(
            lambda: convert_result(execute_command(self._raw, thread, self.name, statement, values, named, options))
        )

    def transaction(self) -> AsyncTransaction:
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
        from quiesce.client.sql.transactions import AsyncTransaction

        return AsyncTransaction(self._raw, self.name)

    async def run_transaction[Result](
        self, function: Callable[[AsyncTransaction], Awaitable[Result]], *, timeout: Duration | None = None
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
        from quiesce.client.sql.transactions import run_async_transaction

        return await run_async_transaction(self.transaction, function, self._raw.resolve_timeout(timeout))

    # --- the schema

    async def describe(self) -> schema.DatabaseInfo:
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
        return schema.build_database_info(await self._raw.get_definition(self.name))

    async def create_class(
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
        change = schema.build_class_change(name, extends, abstract=abstract, properties=properties or {})
        await self._raw.ensure_schema_change(self.name, change, timeout_s=None)

    async def create_property(
        self,
        class_name: str,
        name: str,
        type: str,  # noqa: A002  named as in OrientDB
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
        change = schema.build_property_change(
            class_name, name, type, linked_class=linked_class, mandatory=mandatory, not_null=not_null
        )
        if unsafe:
            await self._raw.ensure_schema_change(self.name, change, timeout_s=None)
            return []
        from quiesce.client.sql.statements import ensure_property

        return await ensure_property(self._raw, self.name, change)

    async def create_index(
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
        change = schema.build_index_change(class_name, fields, name, unique=unique)
        await self._raw.ensure_schema_change(self.name, change, self._raw.resolve_timeout(timeout))
        return change.create_index.name

    async def drop_class(self, name: str, *, unsafe: bool = False) -> None:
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
        name = arguments.check_text("name", name, "a class name")
        change = arguments.build_message(SchemaChange, drop_class=name, unsafe=unsafe)
        await self._raw.alter_schema(self.name, [change])

    async def drop_index(self, name: str) -> None:
        """Drop an index. The indexed records are not affected.

        Args:
            name: the index name.

        Raises:
            InvalidSchemaChange: there is no such index.
            OutcomeUnknown: the response was lost. The index may still be dropped a few seconds later.

        Example:
            >>> shop.drop_index("Person.name")
        """
        name = arguments.check_text("name", name, "an index name")
        await self._raw.alter_schema(self.name, [SchemaChange(drop_index=name)])
