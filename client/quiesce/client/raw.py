"""Low-level database access with protobuf messages, for the SQL engine and Quiesce's own tools."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from quiesce import clocks
from quiesce.client import schema
from quiesce.client.calls import CallDispatcher, fetch_pages
from quiesce.client.results import WriteResult, scan_batches
from quiesce.client.retries import LOST_ATTEMPT, RetryState
from quiesce.client.sql.options import StatementOptions
from quiesce.client.watch import RawWatchEvent, build_watch_request, stream_raw_events
from quiesce.client.writes import SessionWriter, check_batch
from quiesce.durations import POLL_S
from quiesce.errors import (
    FailedAfterChange,
    InvalidRequest,
    InvalidSchemaChange,
    OutcomeUnknown,
    build_error_from_reason,
    wrap_errors_after_change,
)
from quiesce.limits import MESSAGE_BYTES
from quiesce.records import RID, RawRecord, arguments
from quiesce.records.arguments import Duration
from quiesce.records.expectations import clear_expectations, has_expectations
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import Idempotency
from quiesce.sql.known_definitions import KnownDefinitions
from quiesce.v1 import databases_pb2, records_pb2
from quiesce.v1.changes_pb2 import StatementPeriod
from quiesce.v1.databases_pb2 import SchemaChange
from quiesce.v1.records_pb2 import Operation, ScanIndexResponse

if TYPE_CHECKING:
    from quiesce.client.sql.views import NodeView


_OPERATIONS_HINT = "operations, such as [create(...)]"


class AsyncRawClient:
    """Calls that take or return protobuf messages. Imports, exports and recoveries use them through `client.raw`.

    This class is not part of the public API. Applications use AsyncDatabase, which is built on it.
    """

    def __init__(self, calls: CallDispatcher, writes: SessionWriter) -> None:
        self.calls = calls
        self.writes = writes
        self.definitions = KnownDefinitions()

    def resolve_timeout(self, timeout: Duration | None) -> float:
        """Convert a `timeout` argument to seconds. None means the client's default timeout."""
        return self.calls.timeout_s if timeout is None else arguments.to_seconds("timeout", timeout)

    async def list_databases(self, *, all: bool = False) -> list[databases_pb2.Database]:  # noqa: A002  named like the command's option
        """Return the databases. With `all`, include unfinished imports and the `system` database."""
        call = rpc.Databases.List(all=all, max_response_bytes=MESSAGE_BYTES)
        pages = await fetch_pages(self.calls.call_any_node, call)
        return [database for page in pages for database in page.databases]

    async def get_definition(self, name: str, *, timeout_s: float | None = None) -> databases_pb2.Database:
        """Return the record clusters, classes and indexes of a database."""
        arguments.check_text("name", name, "a database name")
        return await self.calls.call_any_node(rpc.Databases.Get(name=name, max_response_bytes=MESSAGE_BYTES), timeout_s)

    async def get_stale_definition(self, name: str, *, min_index: int, timeout_s: float) -> databases_pb2.Database:
        """Return the definition as any serving node has it. This opens a view, because `Get` needs a quorum."""
        request = records_pb2.OpenViewRequest(
            database=name,
            consistency=to_read_consistency(stale=True),
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        attempts = self.calls.new_retry_state("the read", Idempotency.READ_ONLY, timeout_s)
        responses = self.calls.stream_with_retries(lambda node: node.records.OpenView, request, attempts)
        async with contextlib.aclosing(responses):
            response: records_pb2.OpenViewResponse = await anext(responses)
        return response.database

    async def create_database(
        self, name: str, *, importing: bool = False, request_id: str = ""
    ) -> databases_pb2.Database:
        """Create a database. With `importing`, the database stays hidden until `publish_database`.

        `request_id` is an idempotency key, random by default. A retry with the same id returns the existing database.

        Raises:
            DatabaseExists: a database with this name already exists.
            OutcomeUnknown: the response was lost. If a second call raises DatabaseExists, the first one was applied.
        """
        arguments.check_text("name", name, "a database name")
        call = rpc.Databases.Create(name=name, importing=importing, request_id=request_id or uuid.uuid4().hex)
        return await self.calls.call_leader(call, may_move=True)

    async def publish_database(self, name: str, *, replaces: str = "") -> databases_pb2.Database:
        """Make an imported database visible. With `replaces`, it replaces that empty database and takes its name."""
        arguments.check_text("name", name, "a database name")
        call = rpc.Databases.Publish(name=name, replaces=replaces, max_response_bytes=MESSAGE_BYTES)
        return await self.calls.call_leader(call)

    async def write(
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
        operations = arguments.check_list("operations", operations, _OPERATIONS_HINT)
        check_batch(operations)
        database = arguments.check_database_name(database)
        return WriteResult.from_proto(
            await self.writes.write(
                database,
                operations,
                timeout_s,
                cluster_id=cluster_id,
                database_id=database_id,
                statement_id=statement_id,
                undoes=undoes,
                undoes_period=undoes_period,
                statement_continues=statement_continues,
                value_rules_digest=value_rules_digest,
            )
        )

    async def get(
        self,
        database: str,
        ids: Iterable[RID | str],
        *,
        stale: bool = False,
        min_index: int = 0,
        timeout_s: float | None = None,
    ) -> records_pb2.GetResponse:
        """Read records without decoding them. See `AsyncDatabase.get` for the arguments."""
        request = arguments.build_message(
            records_pb2.GetRequest,
            database=arguments.check_database_name(database),
            ids=[
                arguments.check_record_id(f"ids[{index}]", rid).to_proto()
                for index, rid in enumerate(arguments.check_id_list(ids))
            ],
            consistency=to_read_consistency(stale),
            min_index=min_index,
        )
        attempts = self.calls.new_retry_state("the read", Idempotency.READ_ONLY, timeout_s)
        if not stale:
            # A write whose call timed out or was cancelled must not take effect after this read.
            await self.writes.wait_for_abandoned_writes(attempts)
        response: records_pb2.GetResponse = await self.calls.read_with_retries(request, attempts)
        return response

    def watch(self, database: str, *, after: str | None = None) -> AsyncGenerator[RawWatchEvent]:
        """Watch a database without decoding the changed records. Progress events are always included."""
        return stream_raw_events(self.calls, build_watch_request(arguments.check_database_name(database), after))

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
    ) -> AsyncGenerator[bytes]:
        """Stream a scan as serialized ScanResponse batches. See `AsyncDatabase.scan` for the arguments.

        This lets Quiesce's own tools process whole batches without creating an object for each record.
        """
        if class_name is not None and cluster is not None:
            raise InvalidRequest(detail="specify either `class_name` or `cluster`, not both")
        request = arguments.build_message(
            records_pb2.ScanRequest,
            database=arguments.check_database_name(database),
            consistency=to_read_consistency(stale),
            after=None if after is None else arguments.check_record_id("after", after).to_proto(),
            limit=limit,
            min_index=min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        if class_name is not None:
            request.class_name = arguments.check_text("class_name", class_name, "a class name")
        elif cluster is not None:
            # Unlike a plain assignment, `build_message` reports an invalid value as InvalidRequest.
            request.MergeFrom(arguments.build_message(records_pb2.ScanRequest, cluster=cluster))
        else:
            request.whole_database = True
        batches = scan_batches(self.calls, request, resume=resume, timeout_s=timeout_s)
        return batches if stale else self._scan_after_pending_writes(batches, timeout_s)

    async def scan_index(
        self, database: str, index_name: str, *, stale: bool = False, min_index: int = 0, timeout_s: float | None = None
    ) -> AsyncIterator[ScanIndexResponse]:
        """Stream the entries of an index in batches, ordered by key, as of one log index."""
        request = arguments.build_message(
            records_pb2.ScanIndexRequest,
            database=arguments.check_database_name(database),
            index_name=arguments.check_text("index_name", index_name, "an index name"),
            consistency=to_read_consistency(stale),
            min_index=min_index,
        )
        attempts = self.calls.new_retry_state("the index scan", Idempotency.READ_ONLY, timeout_s)
        if not stale:
            await self.writes.wait_for_abandoned_writes(attempts)
        batches = self.calls.stream_with_retries(lambda node: node.records.ScanIndex, request, attempts)
        try:
            async for batch in batches:
                yield batch
        finally:
            await batches.aclose()

    async def alter_schema(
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
        call = rpc.Databases.AlterSchema(
            database=arguments.check_text("name", name, "a database name"),
            changes=arguments.check_list("changes", changes, "SchemaChange messages"),
            max_response_bytes=MESSAGE_BYTES,
            database_id=database_id,
        )
        try:
            database = await self.calls.call_leader(call, timeout_s, may_move=True)
        except InvalidRequest as error:
            # A node of 0.7.0 refuses the expectations as unknown fields. Any other cause recurs without them.
            if not error.is_remote or not has_expectations(call.request):
                raise
            clear_expectations(call.request)
            database = await self.calls.call_leader(call, timeout_s, may_move=True)
        has_other_changes = len(call.request.changes) > 1
        with wrap_errors_after_change("The schema was changed, except for an index", has_changed=has_other_changes):
            return await self._finish_index_creation(database, changes, timeout_s)

    async def ensure_schema_change(
        self, database: str, change: SchemaChange, timeout_s: float | None, *, must_be_new: bool = False
    ) -> databases_pb2.Database:
        """Create a class, property or index, and succeed if it already exists with the requested definition.

        With `must_be_new`, an existing one is accepted only if a lost attempt of this call may have created it.
        """
        call = rpc.Databases.AlterSchema(
            database=arguments.check_database_name(database), changes=[change], max_response_bytes=MESSAGE_BYTES
        )
        # Retries are safe: the cluster rejects a duplicate, and the schema then shows whether the change was applied.
        call.idempotency = Idempotency.IDEMPOTENT
        try:
            definition = await self.calls.call_leader(call, timeout_s, may_move=True)
        except (InvalidSchemaChange, FailedAfterChange) as error:
            # FailedAfterChange wraps the error of a retry whose earlier attempt received no response.
            retried = isinstance(error, FailedAfterChange)
            if retried and not isinstance(error.__cause__, InvalidSchemaChange):
                raise
            if must_be_new and not retried:
                raise
            with wrap_errors_after_change(LOST_ATTEMPT, has_changed=retried):
                definition = await self.get_definition(database)
            if not schema.is_applied(change, definition):
                raise
        return await self._finish_index_creation(definition, [change], timeout_s)

    async def wait_for_index_builds(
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
        last_count = -1
        last_progress_s = clocks.monotonic()
        while True:
            unbuilt = _list_unbuilt_indexes(database, index_names)
            if not unbuilt or any(index.build.failure for index in unbuilt):
                return database

            progress_count = sum(index.build.records + index.build.entries for index in unbuilt)
            if progress_count != last_count:
                last_count = progress_count
                last_progress_s = clocks.monotonic()
                on_progress()
            elif clocks.monotonic() - last_progress_s > stall_timeout_s:
                name = unbuilt[0].name
                detail = f"index `{name}` is still being built, and made no progress for {stall_timeout_s:g} s"
                raise OutcomeUnknown(detail=detail)

            # The interval is fixed, because each poll also reports the progress.
            await asyncio.sleep(POLL_S)
            database = await self.get_definition(database.name)

    async def open_view(self, database: str, options: StatementOptions) -> NodeView:
        """Open a view, which holds a consistent state of a database on one node for all reads of a statement.

        Also cache the database definition (its schema), so that later simple queries can run without a view.
        """
        # Deferred, because the SQL engine is slow to import.
        from quiesce.client.sql.views import NodeView

        request = arguments.build_message(
            records_pb2.OpenViewRequest,
            database=database,
            consistency=to_read_consistency(options.stale),
            min_index=options.min_index,
            max_response_bytes=MESSAGE_BYTES,
        )
        attempts = await self._settle_writes_before_query(options)
        view = await NodeView.open(self.calls, request, attempts, options)
        self.definitions.add(database, view.database, view.definition_digest)
        return view

    async def read_without_view(self, request: Any, options: StatementOptions) -> Any:
        """Send the request of a query that needs only one read, without opening a view."""
        request.consistency = to_read_consistency(options.stale)
        if options.min_index:
            request.MergeFrom(arguments.build_message(type(request), min_index=options.min_index))
        return await self.calls.read_with_retries(request, await self._settle_writes_before_query(options))

    async def _settle_writes_before_query(self, options: StatementOptions) -> RetryState:
        """Return the retry state for a query's first request, once this client's earlier writes are settled."""
        attempts = self.calls.new_retry_state("the query", Idempotency.READ_ONLY, options.check_remaining_s())
        if not options.stale:
            await self.writes.wait_for_abandoned_writes(attempts)
        return attempts

    async def _scan_after_pending_writes[Response](
        self, batches: AsyncGenerator[Response], timeout_s: float | None
    ) -> AsyncGenerator[Response]:
        """Start a scan after all earlier writes of this client are settled."""
        async with contextlib.aclosing(batches):
            await self.writes.wait_for_abandoned_writes(
                self.calls.new_retry_state("the scan", Idempotency.READ_ONLY, timeout_s)
            )
            async for batch in batches:
                yield batch

    async def _finish_index_creation(
        self, database: databases_pb2.Database, changes: Iterable[SchemaChange], timeout_s: float | None
    ) -> databases_pb2.Database:
        """Wait until the indexes that `changes` creates are built, and return the final definition.

        If a build fails, drop its index and raise the error of the build.

        Raises:
            OutcomeUnknown: the builds made no progress for `timeout_s`.
            InvalidSchemaChange: an index was dropped during its build.
        """
        created_names = {change.create_index.name for change in changes if change.HasField("create_index")}
        building_names = {index.name for index in _list_unbuilt_indexes(database, created_names)}
        if not building_names:
            return database

        stall_timeout_s = self.calls.timeout_s if timeout_s is None else timeout_s
        with wrap_errors_after_change(f"Index `{min(building_names)}` was created and is being built"):
            database = await self.wait_for_index_builds(database, building_names, stall_timeout_s=stall_timeout_s)

        if dropped_names := building_names - {index.name for index in database.indexes}:
            detail = f"index `{min(dropped_names)}` was dropped while it was being built"
            raise InvalidSchemaChange(database=database.name, detail=detail)
        for index in _list_unbuilt_indexes(database, building_names):
            if index.build.failure:
                leftover = f"Index `{index.name}` was created but cannot be built, and must be dropped"
                with wrap_errors_after_change(leftover):
                    await self.alter_schema(
                        database.name, [SchemaChange(drop_index=index.name)], database_id=database.id
                    )
                raise build_error_from_reason(index.build.failure, dict(index.build.fields))
        return database


def _list_unbuilt_indexes(
    database: databases_pb2.Database, names: Collection[str]
) -> list[databases_pb2.IndexDefinition]:
    """Return the named indexes whose build is still running, or has failed."""
    return [index for index in database.indexes if index.name in names and index.HasField("build")]


def unpack_records(batch: bytes) -> Iterator[RawRecord]:
    """Return the records in a batch of `scan_packed`, without decoding them."""
    return map(RawRecord.from_proto, records_pb2.ScanResponse.FromString(batch).records)


def to_read_consistency(stale: bool) -> records_pb2.ReadConsistency.ValueType:
    """Convert the `stale` argument to the protocol's ReadConsistency value."""
    return records_pb2.READ_CONSISTENCY_STALE if stale else records_pb2.READ_CONSISTENCY_LINEARIZABLE
