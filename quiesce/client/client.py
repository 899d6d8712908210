"""The asynchronous client of a cluster's nodes: records, SQL, databases and their schema."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeVar

from quiesce import reasons
from quiesce.client import schema
from quiesce.client.access import AsyncAuditLog, AsyncUsers
from quiesce.client.admin import AsyncAdmin
from quiesce.client.calls import ATTEMPT_TIMEOUT_S, LOST_ATTEMPT, CallDispatcher, fetch_pages
from quiesce.client.connections import split_addresses
from quiesce.client.record_change import ChangeFunction, RecordChange
from quiesce.client.results import AsyncScan, GetResult, LookupResult, WriteResult, scan_batches
from quiesce.client.watch import WatchEvent, build_watch_request, stream_events
from quiesce.client.writes import SessionWriter, check_batch
from quiesce.errors import (
    FailedAfterChange,
    InvalidRequest,
    InvalidSchemaChange,
    OutcomeUnknown,
    wrap_errors_after_change,
)
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, Record, arguments, encode_key
from quiesce.records.changes import WatchToken
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.credentials import Credentials, TokenSource, resolve_credentials
from quiesce.rpc.method import Idempotency
from quiesce.v1 import record_pb2
from quiesce.v1.database_pb2 import Database, SchemaChange
from quiesce.v1.record_pb2 import Operation, ScanIndexResponse

Response = TypeVar("Response")

if TYPE_CHECKING:
    from quiesce.client.single_reads import KnownDefinition
    from quiesce.client.statements import NodeView
    from quiesce.client.transactions import AsyncTransaction
    from quiesce.sql.execution import CommandResult, WriteStatement
    from quiesce.sql.rows import Row
    from quiesce.sql.syntax import Select

_INDEX_BUILD_POLL_S = 0.2
_OPERATIONS_HINT = "operations, such as [create(...)]"

# The number of databases whose definitions a client keeps.
_KNOWN_DEFINITIONS = 8


class AsyncClient:
    """The client of one cluster. It finds the nodes and the leader, avoids nodes that do not serve, and retries safely.

    Many tasks of one event loop can use it at once. Use it as an asynchronous context manager, or call `close`.

    Every call ends within its timeout, with an answer or with a typed error of `quiesce.errors`. A write is applied
    exactly once, even if the client has to send it several times. If the client cannot find out whether a write was
    applied, it raises OutcomeUnknown.

    All methods raise InvalidRequest for a wrong argument, UnknownDatabase, and NoAnswer or NoLeader if too few nodes
    answer. These errors, and all others that mean that nothing was changed, are a NotApplied.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: str | Path | None = None,
        token: TokenSource | None = None,
        insecure: bool = False,
        timeout_s: float = 10.0,
        attempt_timeout_s: float = ATTEMPT_TIMEOUT_S,
        name: str = "",
        follow_primary: bool = True,
    ) -> None:
        """Create a client. It connects on first use.

        Args:
            addresses: `host:port` of at least one node, as a list or separated by commas. The client finds the others.
                If there is a standby, give the addresses of both sites. The client chooses the primary.
            ca: the file with the certificate of the cluster's authority, for TLS. Empty: no TLS. The default is
                QUIESCE_CA, or else comes from the user's context with one of the addresses.
            token: the token of a user, or a function that returns the current one. Empty: none. The default is
                QUIESCE_TOKEN, or else comes from that context, unless it belongs to another authority than `ca`.
            insecure: without `ca`, use plain text, also to other machines, and take no defaults.
            timeout_s: seconds for a call with all its attempts.
            attempt_timeout_s: seconds after which the first attempt is given up and another node is asked; at most a
                third of `timeout_s`. After a timeout, the next attempt gets more time.
            name: the name of this client. The cluster stores it with the client's sessions.
            follow_primary: move to a promoted standby at one of the addresses. Pass False in a program that administers
                one particular cluster.

        Raises:
            SecretWithoutTls: there is a token, but no TLS.
            PlainTextRefused: an address may belong to another machine, and there is neither TLS nor `insecure`.
            FileUnusable: the certificate, or the file with the contexts, cannot be read.
        """
        self.timeout_s = timeout_s
        seeds = split_addresses(addresses)
        credentials = resolve_credentials(",".join(seeds), ca=ca, token=token, insecure=insecure)
        self._calls = CallDispatcher(
            seeds, credentials, timeout_s=timeout_s, attempt_timeout_s=attempt_timeout_s, follow_primary=follow_primary
        )
        name = arguments.check_text("name", name or f"{socket.gethostname()}:{os.getpid()}", "a name for this client")
        self._writes = SessionWriter(self._calls, name)
        # For queries without a view, by the name of the database. The oldest comes first.
        self._definitions: dict[str, KnownDefinition] = {}
        self.admin = AsyncAdmin(self._calls)
        self.users = AsyncUsers(self._calls)
        self.audit = AsyncAuditLog(self._calls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel running calls and close the connections."""
        await self._writes.close()
        await self._calls.close()

    @property
    def credentials(self) -> Credentials:
        """The arguments `ca`, `token` and `insecure` with their defaults, for other clients of the same cluster."""
        return self._calls.connections.credentials.copy()

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, or None before the first call. It changes only if the client follows the primary."""
        return self._calls.discovery.cluster_id

    # --- records

    async def get(
        self,
        database: str,
        ids: Iterable[RID],
        *,
        stale: bool = False,
        min_index: int = 0,
        timeout_s: float | None = None,
    ) -> GetResult:
        """Read records, all as of one log index. Records that do not exist are missing in the answer.

        Args:
            database: the name of the database.
            ids: the records, 10,000 at most.
            stale: accept the current state of any serving node, which may lack the latest writes.
            min_index: the answer must include at least the log up to this index, such as the index of a write or of
                another read.
            timeout_s: seconds for this call (default: the client's timeout).
        """
        request = arguments.build_message(
            record_pb2.GetRequest,
            database=arguments.check_database_name(database),
            ids=[
                arguments.check_record_id(f"ids[{index}]", rid).to_proto()
                for index, rid in enumerate(arguments.check_list("ids", ids, "RIDs"))
            ],
            consistency=_to_read_consistency(stale),
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        attempts = self._calls.new_retry_state("the read", Idempotency.READ_ONLY, timeout_s)
        if not stale:
            await self._writes.wait_until_settled(attempts)
        response = await self._calls.call_with_retries(lambda node: node.get, request, attempts)
        return GetResult(response.index, map(Record.from_proto, response.records))

    async def lookup(
        self,
        database: str,
        index_name: str,
        keys: Sequence[Sequence[Any]],
        *,
        limit: int = 0,
        stale: bool = False,
        min_index: int = 0,
        timeout_s: float | None = None,
    ) -> LookupResult:
        """Find records by the keys of an index.

        Args:
            database: the name of the database.
            index_name: the name of the index.
            keys: each key is a sequence with one value for each field of the index.
            limit: the maximum number of records for each key; 0: the server's limit.
            stale: accept the current state of any serving node, which may lack the latest writes.
            min_index: as in `get`.
            timeout_s: seconds for this call (default: the client's timeout).

        Returns:
            The records found for each key, in the order of the keys.
        """
        request = arguments.build_message(
            record_pb2.LookupRequest,
            database=arguments.check_database_name(database),
            index_name=arguments.check_text("index_name", index_name, "the name of an index"),
            keys=[
                encode_key(arguments.check_index_key(f"keys[{index}]", key))
                for index, key in enumerate(arguments.check_list("keys", keys, 'keys, such as [["Ada"]]'))
            ],
            consistency=_to_read_consistency(stale),
            limit=limit,
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        attempts = self._calls.new_retry_state("the lookup", Idempotency.READ_ONLY, timeout_s)
        if not stale:
            await self._writes.wait_until_settled(attempts)
        response = await self._calls.call_with_retries(lambda node: node.lookup, request, attempts)
        return LookupResult(response)

    def scan(
        self,
        database: str,
        *,
        class_name: str | None = None,
        cluster: int | None = None,
        stale: bool = False,
        min_index: int = 0,
        after: RID | None = None,
        limit: int = 0,
        resume: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncScan:
        """Read the records of a class with its subclasses, of a record cluster, or of the whole database, one by one.

        The records are ordered by their ids, and all are as of one log index: `log_index` of the returned iterator.

        Args:
            database: the name of the database.
            class_name: the name of a class. Without it and `cluster`, the scan covers the whole database.
            cluster: the id of a record cluster.
            stale: accept the current state of any serving node, which may lack the latest writes.
            min_index: as in `get`.
            after: continue after this record.
            limit: the maximum number of records; 0: no limit.
            resume: if the node fails during the scan, continue on another node, which may return a later state.
                Without this, a scan that breaks after its first records raises NoAnswer.
            timeout_s: seconds to wait for each part of the answer (default: the client's timeout).
        """
        return AsyncScan(
            self.scan_packed(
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

    async def write(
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
        """Apply operations (of `quiesce.records`) as one transaction: all of them, or none.

        Up to 1,024 writes may run at the same time; further writes wait. The cluster decides the order of concurrent
        writes.

        Args:
            database: the name of the database.
            operations: 10,000 at most, for example `[create({"name": "Ada"}, class_name="Person")]`.
            cluster_id: the client's `cluster_id` when the records were read. If the client has moved to a new primary
                since then, the write fails with ClusterReplaced (default: the write follows the primary).
            database_id: the `id` of the database whose records were read. If another database has the name now, the
                write fails with DatabaseReplaced (default: any database of this name).
            statement_id: writes with the same id are one statement for `quiesce history` and `quiesce undo`. Take it
                from `quiesce.records.changes.generate_statement_id` (default: the write is a statement of its own).
            undoes: for `quiesce undo`, the statements that this statement reverts. It needs the right `restore`.
            statement_continues: the statement has further writes. A failover that loses them names the statement.
            timeout_s: seconds for the whole call (default: the client's timeout).

        Returns:
            The id and the version of each operation's record, in order, and the log index of the write as `log_index`.

        Raises:
            StaleVersion, DuplicateKey, ConstraintViolated, UnknownRecord, ...: nothing was applied.
            OutcomeUnknown: it may or may not have been applied.
        """
        operations = arguments.check_list("operations", operations, _OPERATIONS_HINT)
        check_batch(operations)
        database = arguments.check_database_name(database)
        return WriteResult.from_proto(
            await self._writes.write(
                database,
                operations,
                timeout_s,
                cluster_id=cluster_id,
                database_id=database_id,
                statement_id=statement_id,
                undoes=undoes,
                statement_continues=statement_continues,
            )
        )

    async def change(
        self, database: str, rid: RID, function: ChangeFunction, *, timeout_s: float | None = None
    ) -> Record:
        """Change a record with a function, without losing the changes of other clients.

        The function gets the fields of the record as a dict, and returns all new fields. If another client changes the
        record in the meantime, the client reads it again, and calls the function again. So the function must not have
        effects of its own. Nothing is written if it returns None or leaves the fields as they are.

        Args:
            database: the name of the database.
            rid: the record.
            function: for example `lambda person: {**person, "born": 1815}`.
            timeout_s: seconds for the whole call (default: the client's timeout).

        Returns:
            The record after the change.

        Raises:
            UnknownRecord: the record does not exist, or was deleted in the meantime.
            StaleVersion: other clients have changed the record again and again, until the timeout.
            NotApplied: nothing was written, for one of these or other reasons.
            OutcomeUnknown: the change may or may not have been applied. It was not applied twice.
        """
        change = RecordChange(self, database, rid, function, timeout_s)
        while change.record is None:
            await change.write_if_unchanged(change.function(await change.read_document()))
        return change.record

    def watch(
        self, database: str, *, after: WatchToken | str | None = None, progress: bool = False
    ) -> AsyncGenerator[WatchEvent, None]:
        """Yield the committed transactions of a database: in order, each once, and none is left out.

        The change log must be on. If a node fails, the watch continues on another one. To follow a database from a
        known state, scan it, and pass `watch_token` of the scan as `after`. Repeat both if an event has `rescan`.

        Args:
            database: the name of the database. If another database gets the name, the watch follows the name.
            after: the `token` of an event, or its text. The default is the moment at which the iteration begins.
            progress: also yield an event at the start, and about each second without changes. Store its token, so that
                the token of a quiet database does not become too old.

        Raises:
            ChangeLogOff: no policy has turned the change log on.
            ChangesTrimmed: the changes after the token are no longer in the change log.
            ClusterReplaced: a standby was promoted. Scan again, because the token is not valid on the new primary.
            WrongCluster: the token is from another cluster, for example from before a restore.
            UnknownDatabase: no database has the name, and all its changes were yielded.
        """
        request = build_watch_request(arguments.check_database_name(database), after)
        return stream_events(self._calls, request, progress=progress)

    # --- SQL

    async def query(
        self, database: str, statement: str | Select, /, *values: Any, **parameters: Any
    ) -> AsyncGenerator[Row, None]:
        """Run a SELECT of OrientDB's SQL, and yield its rows.

        The query runs in this process, in a worker thread. All rows, with the links and subqueries that they are
        computed from, are as of one log index. docs/sql.md describes the dialect.

        Args:
            database: the name of the database.
            statement: the text of the query.
            values: the values of `?`, in order.
            parameters: the values of `:name`.

        Raises:
            InvalidStatement, WrongParameters, UnknownClass, ...: the query cannot be answered.
            OutOfService, NoAnswer, ScanStalled: the node was stopped, was drained by an operator, failed, or waited too
                long for the next read, after it had delivered rows. Before the first row, the client repeats the query.
        """
        # The SQL engine takes long to import.
        from quiesce.client.statements import StatementThread, execute_query

        thread = StatementThread()
        async with contextlib.aclosing(
            thread.stream_rows(lambda: execute_query(self, thread, database, statement, values, parameters))
        ) as rows:
            async for row in rows:
                yield row

    async def command(
        self, database: str, statement: str | WriteStatement, /, *values: Any, **parameters: Any
    ) -> CommandResult:
        """Run a statement that changes records or the schema: INSERT, UPDATE, DELETE, CREATE CLASS, ...

        The arguments are those of `query`. docs/sql.md says what is atomic. A text that begins with BEGIN or LET is a
        script, such as `BEGIN; ...; COMMIT RETRY 10`. The rows of RETURN are `rows` of the result.

        Raises:
            InvalidStatement, WrongParameters, UnfitValue, DuplicateKey, ...: nothing was changed.
            PartlyApplied: the statement failed after it had changed some records.
            OutcomeUnknown: it may or may not have been applied.
        """
        from quiesce.client.statements import StatementThread, execute_command

        thread = StatementThread()
        return await thread.run_statement(
            lambda: execute_command(self, thread, database, statement, values, parameters)
        )

    def transaction(self, database: str) -> AsyncTransaction:
        """Return a transaction of SQL statements, for `async with`. AsyncTransaction describes it."""
        from quiesce.client.transactions import AsyncTransaction

        return AsyncTransaction(self, database)

    # --- databases and their schema

    async def list_databases(self, *, all: bool = False) -> list[Database]:  # noqa: A002  named like the command's option
        """Return the databases. With `all`, include unfinished imports and the database `system`."""
        call = rpc.Databases.List(all=all, max_response_bytes=MESSAGE_BYTES)
        return [database for page in await fetch_pages(self._calls.call_any_node, call) for database in page.databases]

    async def database(self, name: str) -> Database:
        """Return the record clusters, classes and indexes of a database."""
        arguments.check_text("name", name, "the name of a database")
        return await self._calls.call_any_node(rpc.Databases.Get(name=name, max_response_bytes=MESSAGE_BYTES))

    async def create_database(self, name: str, *, importing: bool = False, request_id: str = "") -> Database:
        """Create a database. With `importing`, the database stays hidden until `publish_database`.

        The database keeps `request_id` (default: a random one). A second call with the same id returns the database.

        Raises:
            DatabaseExists: there is a database with this name.
            OutcomeUnknown: the answer was lost. If a second call raises DatabaseExists, the first one was applied.
        """
        arguments.check_text("name", name, "the name of a database")
        call = rpc.Databases.Create(name=name, importing=importing, request_id=request_id or uuid.uuid4().hex)
        return await self._calls.call_leader(call, may_move=True)

    async def drop_database(self, name: str) -> None:
        """Remove a database with all its records and definitions.

        Raises:
            OutcomeUnknown: the answer was lost. The database may be removed some seconds later.
        """
        arguments.check_text("name", name, "the name of a database")
        await self._calls.call_leader(rpc.Databases.Drop(name=name), may_move=True)

    async def create_class(
        self,
        database: str,
        name: str,
        *,
        extends: str | Sequence[str] = (),
        abstract: bool = False,
        properties: Mapping[str, str] | None = None,
    ) -> None:
        """Create a class. If the class exists with this definition, nothing changes.

        Args:
            database: the name of the database.
            name: the name of the new class.
            extends: the super-class, or a list of them. "V" is the class of vertices, and "E" that of edges.
            abstract: the class has no records of its own.
            properties: the types of its properties, such as `{"name": "STRING"}`. Records may have other fields too.

        Raises:
            InvalidSchemaChange: there is a different class with this name, or a super-class or type does not exist.
            OutcomeUnknown: the answer was lost. The call can be repeated safely.
        """
        await self._ensure_schema_change(
            database, schema.build_class_change(name, extends, abstract=abstract, properties=properties or {}), None
        )

    async def create_property(
        self,
        database: str,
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
            database: the name of the database.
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
        """
        change = schema.build_property_change(
            class_name, name, type, linked_class=linked_class, mandatory=mandatory, not_null=not_null
        )
        await self._ensure_schema_change(database, change, None)

    async def create_index(
        self,
        database: str,
        class_name: str,
        fields: Sequence[str],
        *,
        unique: bool = False,
        name: str = "",
        timeout_s: float | None = None,
    ) -> str:
        """Create an index on fields of a class and its sub-classes. If this index exists already, nothing changes.

        Args:
            database: the name of the database.
            class_name: the class.
            fields: the names of the fields.
            unique: two records must not have the same key.
            name: the name of the index (default: class and fields, such as `Person.name`).
            timeout_s: seconds for the change, and then for any progress. An index over many records takes some time.

        Returns:
            The name of the index, for `lookup`.

        Raises:
            UnknownClass: there is no such class.
            DuplicateKey: the index would be unique, but two records have the same key.
            InvalidSchemaChange: there is a different index with this name.
            OutcomeUnknown: the answer was lost, or the index is still being built. The call can be repeated safely.
        """
        change = schema.build_index_change(class_name, fields, name, unique=unique)
        await self._ensure_schema_change(database, change, timeout_s)
        return change.create_index.name

    async def drop_class(self, database: str, name: str) -> None:
        """Remove a class with all its records and indexes. Links to these records remain.

        Raises:
            UnknownClass: there is no such class.
            InvalidSchemaChange: the class has sub-classes.
            OutcomeUnknown: the answer was lost. The class may be removed some seconds later.
        """
        name = arguments.check_text("name", name, "the name of a class")
        await self.alter_schema(database, [SchemaChange(drop_class=name)])

    async def drop_index(self, database: str, name: str) -> None:
        """Remove an index. The records stay.

        Raises:
            InvalidSchemaChange: there is no such index.
            OutcomeUnknown: the answer was lost. The index may be removed some seconds later.
        """
        name = arguments.check_text("name", name, "the name of an index")
        await self.alter_schema(database, [SchemaChange(drop_index=name)])

    # --- for imports, exports and other tools, which handle whole batches and protocol messages

    def scan_packed(
        self,
        database: str,
        *,
        class_name: str | None = None,
        cluster: int | None = None,
        stale: bool = False,
        min_index: int = 0,
        after: RID | None = None,
        limit: int = 0,
        resume: bool = False,
        timeout_s: float | None = None,
    ) -> AsyncGenerator[bytes, None]:
        """Stream a scan in batches, each as a serialized ScanResponse. The arguments are those of `scan`.

        This is for Quiesce's own readers, which handle whole batches, or create no object for each record.
        """
        if class_name is not None and cluster is not None:
            raise InvalidRequest(detail="a scan takes `class_name` or `cluster`, not both")
        request = arguments.build_message(
            record_pb2.ScanRequest,
            database=arguments.check_database_name(database),
            consistency=_to_read_consistency(stale),
            after=None if after is None else arguments.check_record_id("after", after).to_proto(),
            limit=limit,
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        if class_name is not None:
            request.class_name = arguments.check_text("class_name", class_name, "the name of a class")
        elif cluster is not None:
            request.MergeFrom(arguments.build_message(record_pb2.ScanRequest, cluster=cluster))
        else:
            request.whole_database = True
        batches = scan_batches(self._calls, request, resume=resume, timeout_s=timeout_s)
        return batches if stale else self._scan_after_pending_writes(batches, timeout_s)

    async def scan_index(
        self, database: str, index_name: str, *, stale: bool = False, min_index: int = 0, timeout_s: float | None = None
    ) -> AsyncIterator[ScanIndexResponse]:
        """Stream the entries of an index in batches, ordered by key, as of one log index."""
        request = arguments.build_message(
            record_pb2.ScanIndexRequest,
            database=arguments.check_database_name(database),
            index_name=arguments.check_text("index_name", index_name, "the name of an index"),
            consistency=_to_read_consistency(stale),
            min_index=min_index,
        )
        attempts = self._calls.new_retry_state("the scan of the index", Idempotency.READ_ONLY, timeout_s)
        if not stale:
            await self._writes.wait_until_settled(attempts)
        batches = self._calls.stream_with_retries(lambda node: node.records.ScanIndex, request, attempts)
        try:
            async for batch in batches:
                yield batch
        finally:
            await batches.aclose()

    async def alter_schema(
        self, name: str, changes: Sequence[SchemaChange], *, timeout_s: float | None = None
    ) -> Database:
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
        call = rpc.Databases.AlterSchema(
            database=arguments.check_text("name", name, "the name of a database"),
            changes=arguments.check_list("changes", changes, "SchemaChange messages"),
            max_response_bytes=MESSAGE_BYTES,
        )
        database = await self._calls.call_leader(call, timeout_s, may_move=True)
        with wrap_errors_after_change(
            "The schema was changed, except for an index", has_changed=len(call.request.changes) > 1
        ):
            return await self._wait_for_index_builds(database, changes, timeout_s)

    async def publish_database(self, name: str, *, replaces: str = "") -> Database:
        """Make an imported database visible. With `replaces`, it takes the name and place of an empty database."""
        arguments.check_text("name", name, "the name of a database")
        call = rpc.Databases.Publish(name=name, replaces=replaces, max_response_bytes=MESSAGE_BYTES)
        return await self._calls.call_leader(call)

    async def _scan_after_pending_writes(
        self, batches: AsyncGenerator[Response, None], timeout_s: float | None
    ) -> AsyncGenerator[Response, None]:
        """Start a scan after all earlier writes of this client are settled."""
        async with contextlib.aclosing(batches):
            await self._writes.wait_until_settled(
                self._calls.new_retry_state("the scan", Idempotency.READ_ONLY, timeout_s)
            )
            async for batch in batches:
                yield batch

    async def _ensure_schema_change(self, database: str, change: SchemaChange, timeout_s: float | None) -> None:
        """Apply a change of `quiesce.client.schema`, unless it is applied already."""
        call = rpc.Databases.AlterSchema(
            database=arguments.check_database_name(database), changes=[change], max_response_bytes=MESSAGE_BYTES
        )
        # A second attempt is refused. The definition then shows whether the change is applied.
        call.idempotency = Idempotency.IDEMPOTENT
        try:
            definition = await self._calls.call_leader(call, timeout_s, may_move=True)
        except (InvalidSchemaChange, FailedAfterChange) as error:
            retried = isinstance(error, FailedAfterChange)
            if retried and not isinstance(error.__cause__, InvalidSchemaChange):
                raise
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=retried):
                definition = await self.database(database)
            if not schema.is_applied(change, definition):
                raise
        await self._wait_for_index_builds(definition, [change], timeout_s)

    async def _wait_for_index_builds(
        self, database: Database, changes: Iterable[SchemaChange], timeout_s: float | None
    ) -> Database:
        """Wait until the new indexes of a database are built. Drop an index that cannot be built."""
        index_names = {change.create_index.name for change in changes if change.HasField("create_index")}
        stall_timeout_s = self._calls.timeout_s if timeout_s is None else timeout_s
        last_count, last_progress_s = -1, time.monotonic()
        while building := [
            index for index in database.indexes if index.name in index_names and index.HasField("build")
        ]:
            for index in building:
                if index.build.failure:
                    with wrap_errors_after_change(
                        f"Index `{index.name}` was created, cannot be built, and must be dropped"
                    ):
                        await self.drop_index(database.name, index.name)
                    raise reasons.build_error_from_reason(index.build.failure, dict(index.build.fields))
            progress_count = sum(index.build.records + index.build.entries for index in building)
            if progress_count != last_count:
                last_count, last_progress_s = progress_count, time.monotonic()
            elif time.monotonic() - last_progress_s > stall_timeout_s:
                detail = (
                    f"index `{building[0].name}` is still being built, and made no progress for {stall_timeout_s:g} s"
                )
                raise OutcomeUnknown(detail=detail)
            await asyncio.sleep(_INDEX_BUILD_POLL_S)
            with wrap_errors_after_change(f"Index `{building[0].name}` was created, and is being built"):
                database = await self.database(database.name)
            if dropped_names := {index.name for index in building} - {index.name for index in database.indexes}:
                detail = f"index `{min(dropped_names)}` was dropped while it was being built"
                raise InvalidSchemaChange(database=database.name, detail=detail)
        return database

    async def _open_view(self, database: str) -> NodeView:
        """Open the current state of a database for the reads of a statement."""
        from quiesce.client.single_reads import KnownDefinition
        from quiesce.client.statements import NodeView

        await self._writes.wait_until_settled(self._calls.new_retry_state("the query", Idempotency.READ_ONLY))
        view = await NodeView.open(self._calls, database)
        known = self._definitions.pop(database, None)
        if digest := view.definition_digest:
            if known is None or known.digest != digest:
                known = KnownDefinition.from_view(view.database, digest)
            self._definitions[database] = known
        if len(self._definitions) > _KNOWN_DEFINITIONS:
            del self._definitions[next(iter(self._definitions))]
        return view

    async def _read_without_view(self, select_method: Any, request: Any) -> Any:
        """Send the only read of a query."""
        attempts = self._calls.new_retry_state("the query", Idempotency.READ_ONLY)
        await self._writes.wait_until_settled(attempts)
        return await self._calls.call_with_retries(select_method, request, attempts)


def _to_read_consistency(stale: bool) -> record_pb2.ReadConsistency.ValueType:
    return record_pb2.READ_CONSISTENCY_STALE if stale else record_pb2.READ_CONSISTENCY_LINEARIZABLE
