"""The `Databases` gRPC service, and the internal `DatabaseRecovery` service for recoveries and undos."""
# ruff: noqa: N802

import contextlib
import copy
from collections.abc import Iterable

from quiesce.errors import BatchTooLarge, InvalidRequest, UnknownDatabase
from quiesce.internal.v1 import database_recovery_pb2, database_recovery_pb2_grpc
from quiesce.limits import BATCH_OPERATIONS, REQUEST_ID_CHARACTERS
from quiesce.records.schema import Schema
from quiesce.v1 import databases_pb2, databases_pb2_grpc, records_pb2
from quiesce.v1.access_pb2 import RIGHT_MONITOR, RIGHT_READ
from quiesce_core.schema.patterns import check_pattern_steps, list_new_patterns
from quiesce_core.schema.security import find_security_classes
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Caller, select_closed
from quiesce_core.server.admission import get_max_response_bytes, paginate
from quiesce_core.server.calls import Context
from quiesce_core.server.role_guard import has_user_token
from quiesce_core.server.shares import PRINCIPAL
from quiesce_node.api.validation import (
    needs_stepwise_index_build,
    only_frees_space,
    validate_alter_request,
    validate_database_name,
    validate_used_ids,
)
from quiesce_node.api.views import ReadScheduler, ViewProvider, authorize_view
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer

# Threads that check the regular expressions in a schema change. A single user can occupy only one.
_PATTERN_THREADS = 2


class DatabasesService(databases_pb2_grpc.DatabasesServicer, database_recovery_pb2_grpc.DatabaseRecoveryServicer):
    """Reads and changes databases and their schemas. Changes run only on the leader."""

    def __init__(self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer, scheduler: ReadScheduler) -> None:
        self._calls = calls
        self._reads = reads
        self._scheduler = scheduler
        self._proposals = proposals
        self._pattern_checks = calls.create_pool("pattern_checks", _PATTERN_THREADS)

    async def Create(self, request: databases_pb2.CreateDatabaseRequest, context: Context) -> databases_pb2.Database:
        """Create a database."""
        validate_database_name(request.name)
        if len(request.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        timeout_s = self._calls.admit_change(context, request)
        # A retry returns the current state of the database, whose definition may have grown large in the meantime.
        created = (await self._proposals.propose(timeout_s=timeout_s, create_database=request)).database
        return _build_change_response(created, get_max_response_bytes(request))

    async def Drop(
        self, request: databases_pb2.DropDatabaseRequest, context: Context
    ) -> databases_pb2.DropDatabaseResponse:
        """Drop a database."""
        validate_database_name(request.name)
        timeout_s = self._calls.admit_change(context, request)
        await self._proposals.propose(timeout_s=timeout_s, drop_database=request)
        return databases_pb2.DropDatabaseResponse()

    async def AlterSchema(self, request: databases_pb2.AlterSchemaRequest, context: Context) -> databases_pb2.Database:
        """Apply schema changes atomically, and return the changed database.

        Before proposing the command, the leader checks the cost of new regular expressions. It also decides whether
        new indexes are so large that `IndexBuilder` must fill them in steps, and whether the changes only drop data,
        in which case they are accepted even on a full disk.
        """
        validate_alter_request(request)
        limit = get_max_response_bytes(request)
        timeout_s = self._calls.admit_change(context, request)
        # Fail before the expensive checks if this node is not the leader or is overloaded.
        self._proposals.check_accepts_writes()
        request = _copy_without_response_limit(request)

        if patterns := list_new_patterns(request.changes):
            slot = await self._pattern_checks.wait_and_acquire(PRINCIPAL.get(), timeout_s)
            await slot.run_in_thread(lambda: check_pattern_steps(request.database, patterns))

        in_steps = False
        frees_space = False
        zone_names = []
        # A stale view may not contain a new database yet, so let the state machine decide whether it exists.
        with (
            contextlib.suppress(UnknownDatabase),
            await self._reads.open_view(records_pb2.READ_CONSISTENCY_STALE, timeout_s) as view,
        ):
            async with self._scheduler.run_inline(view):
                in_steps = needs_stepwise_index_build(request, view)
                schema = view.get_schema(request.database)
                frees_space = only_frees_space(request, schema)
                zone_names = [schema.time_zone_name]

        outcome = await self._proposals.propose(
            timeout_s=timeout_s,
            frees_space=frees_space,
            zone_names=zone_names,
            alter_schema=request,
            builds_indexes_in_steps=in_steps,
        )
        return _build_change_response(outcome.database, limit)

    async def Publish(self, request: databases_pb2.PublishDatabaseRequest, context: Context) -> databases_pb2.Database:
        """Mark the import of a database as complete, which makes the database visible."""
        validate_database_name(request.name)
        limit = get_max_response_bytes(request)
        request = _copy_without_response_limit(request)
        timeout_s = self._calls.admit_change(context, request)
        outcome = await self._proposals.propose(timeout_s=timeout_s, publish_database=request)
        return _build_change_response(outcome.database, limit)

    async def SetKeyOwners(
        self, request: database_recovery_pb2.SetKeyOwnersRequest, context: Context
    ) -> database_recovery_pb2.SetKeyOwnersResponse:
        """Set which records own the given index keys in a database that is being recovered."""
        if len(request.owners) > BATCH_OPERATIONS:
            raise BatchTooLarge(size=len(request.owners), unit="keys", limit=BATCH_OPERATIONS)
        await self._proposals.propose(timeout_s=self._calls.admit_change(context, request), set_key_owners=request)
        return database_recovery_pb2.SetKeyOwnersResponse()

    async def PublishRecovered(
        self, request: database_recovery_pb2.PublishRecoveredRequest, context: Context
    ) -> database_recovery_pb2.PublishRecoveredResponse:
        """Mark the recovery of a database as complete."""
        validate_used_ids(request.source)
        await self._proposals.propose(timeout_s=self._calls.admit_change(context, request), publish_recovered=request)
        return database_recovery_pb2.PublishRecoveredResponse()

    async def ReplaceDefinition(
        self, request: database_recovery_pb2.ReplaceDefinitionRequest, context: Context
    ) -> database_recovery_pb2.ReplaceDefinitionResponse:
        """Apply one schema step of an undo."""
        await self._proposals.propose(timeout_s=self._calls.admit_change(context, request), replace_definition=request)
        return database_recovery_pb2.ReplaceDefinitionResponse()

    async def List(
        self, request: databases_pb2.ListDatabasesRequest, context: Context
    ) -> databases_pb2.ListDatabasesResponse:
        """List the databases that the caller may see."""
        consistency = records_pb2.READ_CONSISTENCY_STALE if request.stale else records_pb2.READ_CONSISTENCY_LINEARIZABLE
        async with self._calls.admit_read(context) as timeout_s:
            # The complete list includes `system`. The coordinator needs it even after the cluster was replaced.
            for_user_data = not request.all or has_user_token()
            with await self._reads.open_view(consistency, timeout_s, for_user_data=for_user_data) as view:
                async with self._scheduler.run_inline(view):
                    listed: Iterable[databases_pb2.Database] = view.list_databases()
                    if not request.all:
                        listed = filter(_is_listed_by_default, listed)
                    visible = filter_visible_databases(CALLER.get(), listed)
                    for database in visible:
                        select_closed(view.get_schema(database.name).security).close_definition(database)
                databases, token = paginate(request, visible, lambda database: database.name)
                return databases_pb2.ListDatabasesResponse(databases=databases, next_page_token=token)

    async def Get(self, request: databases_pb2.GetDatabaseRequest, context: Context) -> databases_pb2.Database:
        """Return one database, even if it is being imported."""
        validate_database_name(request.name)
        async with self._calls.admit_read(context) as timeout_s:
            with await self._reads.open_view(
                records_pb2.READ_CONSISTENCY_LINEARIZABLE, timeout_s, for_user_data=request.name != SYSTEM
            ) as view:
                async with self._scheduler.run_inline(view):
                    authorize_view(view, request.name)
                    return view.get_database(request.name)


def _build_change_response(database: databases_pb2.Database, limit_bytes: int) -> databases_pb2.Database:
    """Return the database that a command has produced, as the current caller may see it."""
    closed = select_closed(find_security_classes(Schema(database)))
    return strip_definition_if_too_large(closed.close_definition(database), limit_bytes)


def _copy_without_response_limit[Change: (databases_pb2.AlterSchemaRequest, databases_pb2.PublishDatabaseRequest)](
    request: Change,
) -> Change:
    """Return the request as it belongs in the Raft log. The original keeps its limit, because it may be forwarded."""
    stripped = copy.deepcopy(request)
    stripped.ClearField("max_response_bytes")
    return stripped


def filter_visible_databases(
    caller: Caller | None, databases: Iterable[databases_pb2.Database]
) -> list[databases_pb2.Database]:
    """Return the databases that a caller may see. The `monitor` right alone shows record counts, but no definitions."""
    if caller is None:
        return list(databases)
    visible = [database for database in databases if caller.can_use_database(database.name)]
    if RIGHT_READ in caller.rights:
        return visible
    if RIGHT_MONITOR in caller.rights:
        return [_strip_to_record_counts(database) for database in visible]
    return []


def _strip_to_record_counts(database: databases_pb2.Database) -> databases_pb2.Database:
    """Return a database with its record counts but without its definition."""
    stripped = strip_definition_if_too_large(database, limit_bytes=0)
    for cluster in database.clusters:
        stripped.clusters.add(id=cluster.id, records=cluster.records)
    return stripped


def strip_definition_if_too_large(database: databases_pb2.Database, limit_bytes: int) -> databases_pb2.Database:
    """Return the database, or a copy without the definition if it is larger than `limit_bytes`.

    Use this for responses that must not fail because the request has already taken effect.
    """
    if database.ByteSize() <= limit_bytes:
        return database
    return databases_pb2.Database(
        name=database.name,
        id=database.id,
        state=database.state,
        changed_at=database.changed_at,
        request_id=database.request_id,
    )


def _is_listed_by_default(database: databases_pb2.Database) -> bool:
    return database.name != SYSTEM and database.state != databases_pb2.DATABASE_STATE_IMPORTING
