"""The gRPC service for databases."""
# ruff: noqa: N802

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from quiesce.errors import BatchTooLarge, InvalidRequest, UnknownDatabase
from quiesce.internal.v1 import database_recovery_pb2, database_recovery_pb2_grpc
from quiesce.limits import BATCH_OPERATIONS, REQUEST_ID_CHARACTERS
from quiesce.v1 import databases_pb2, databases_pb2_grpc, records_pb2
from quiesce.v1.access_pb2 import RIGHT_MONITOR, RIGHT_READ
from quiesce_core.schema.patterns import check_pattern_steps, list_new_patterns
from quiesce_core.schema.system import SYSTEM
from quiesce_core.server.access import CALLER, Caller
from quiesce_core.server.admission import get_max_response_bytes, paginate
from quiesce_core.server.calls import Context
from quiesce_core.server.shares import PRINCIPAL
from quiesce_node.api.validation import (
    needs_stepwise_index_build,
    only_frees_space,
    validate_alter_request,
    validate_database_name,
    validate_used_ids,
)
from quiesce_node.api.views import ReadScheduler, ViewProvider
from quiesce_node.serving.calls import ClientCalls
from quiesce_node.serving.proposals import Proposer

# One user gets only one of them.
_PATTERN_THREADS = 2


class DatabasesService(databases_pb2_grpc.DatabasesServicer, database_recovery_pb2_grpc.DatabaseRecoveryServicer):
    """Reads and changes databases and their schema. Changes need the leader."""

    def __init__(self, calls: ClientCalls, reads: ViewProvider, proposals: Proposer, scheduler: ReadScheduler) -> None:
        self._calls = calls
        self._reads = reads
        self._scheduler = scheduler
        self._proposals = proposals
        self._pattern_checks = calls.create_pool("pattern_checks", _PATTERN_THREADS)

    async def Create(self, request: databases_pb2.CreateDatabaseRequest, context: Context) -> databases_pb2.Database:
        """Propose a new database."""
        validate_database_name(request.name)
        if len(request.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        timeout_s = self._calls.admit_change(context, request)
        # A repeated request returns the database as it is now, which may have a large definition.
        created = (await self._proposals.propose(timeout_s=timeout_s, create_database=request)).database
        return strip_definition_if_too_large(created, get_max_response_bytes(request))

    async def Drop(
        self, request: databases_pb2.DropDatabaseRequest, context: Context
    ) -> databases_pb2.DropDatabaseResponse:
        """Propose the removal of a database."""
        validate_database_name(request.name)
        timeout_s = self._calls.admit_change(context, request)
        await self._proposals.propose(timeout_s=timeout_s, drop_database=request)
        return databases_pb2.DropDatabaseResponse()

    async def AlterSchema(self, request: databases_pb2.AlterSchemaRequest, context: Context) -> databases_pb2.Database:
        """Propose changes of a schema. Either all of them take effect, or none. `IndexBuilder` fills large ones."""
        validate_alter_request(request)
        limit = get_max_response_bytes(request)
        # Only this node needs the limit. It is no part of the command in the log.
        request.ClearField("max_response_bytes")
        timeout_s = self._calls.admit_change(context, request)
        if patterns := list_new_patterns(request.changes):
            self._proposals.check_accepts_writes()
            slot = await self._pattern_checks.wait_and_acquire(PRINCIPAL.get(), timeout_s)
            await slot.run_in_thread(lambda: check_pattern_steps(request.database, patterns))
        in_steps = frees_space = False
        # This node may not know a new database yet. The state machine does.
        with (
            contextlib.suppress(UnknownDatabase),
            await self._reads.open_view(records_pb2.READ_CONSISTENCY_STALE, timeout_s) as view,
        ):
            async with self._scheduler.run_inline(view):
                in_steps = needs_stepwise_index_build(request, view)
                frees_space = only_frees_space(request, view.get_schema(request.database))
        outcome = await self._proposals.propose(
            timeout_s=timeout_s, frees_space=frees_space, alter_schema=request, builds_indexes_in_steps=in_steps
        )
        return strip_definition_if_too_large(outcome.database, limit)

    async def Publish(self, request: databases_pb2.PublishDatabaseRequest, context: Context) -> databases_pb2.Database:
        """Propose that the import of a database is complete."""
        validate_database_name(request.name)
        limit = get_max_response_bytes(request)
        request.ClearField("max_response_bytes")
        timeout_s = self._calls.admit_change(context, request)
        return strip_definition_if_too_large(
            (await self._proposals.propose(timeout_s=timeout_s, publish_database=request)).database, limit
        )

    async def SetKeyOwners(
        self, request: database_recovery_pb2.SetKeyOwnersRequest, context: Context
    ) -> database_recovery_pb2.SetKeyOwnersResponse:
        """Propose the owners of keys in a database that is being recovered."""
        if len(request.owners) > BATCH_OPERATIONS:
            raise BatchTooLarge(size=len(request.owners), unit="keys", limit=BATCH_OPERATIONS)
        await self._proposals.propose(timeout_s=self._calls.admit_change(context, request), set_key_owners=request)
        return database_recovery_pb2.SetKeyOwnersResponse()

    async def PublishRecovered(
        self, request: database_recovery_pb2.PublishRecoveredRequest, context: Context
    ) -> database_recovery_pb2.PublishRecoveredResponse:
        """Propose that the recovery of a database is complete."""
        validate_used_ids(request.source)
        await self._proposals.propose(timeout_s=self._calls.admit_change(context, request), publish_recovered=request)
        return database_recovery_pb2.PublishRecoveredResponse()

    async def List(
        self, request: databases_pb2.ListDatabasesRequest, context: Context
    ) -> databases_pb2.ListDatabasesResponse:
        """List the databases of the caller."""
        async with self._calls.admit_read(context) as timeout_s:
            # The list of all databases includes `system`, and the coordinator needs it in every role.
            with await self._reads.open_view(
                records_pb2.READ_CONSISTENCY_LINEARIZABLE, timeout_s, for_user_data=not request.all
            ) as view:
                async with self._scheduler.run_inline(view):
                    listed = (
                        view.list_databases() if request.all else filter(_is_listed_by_default, view.list_databases())
                    )
                    visible = filter_visible_databases(CALLER.get(), listed)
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
                    return view.get_database(request.name)


def filter_visible_databases(
    caller: Caller | None, databases: Iterable[databases_pb2.Database]
) -> list[databases_pb2.Database]:
    """Return the databases that a caller may see. Those who only manage backups see no definitions."""
    if caller is None:
        return list(databases)
    visible = [database for database in databases if caller.can_use_database(database.name)]
    if RIGHT_READ in caller.rights:
        return visible
    return [_strip_to_record_counts(database) for database in visible] if RIGHT_MONITOR in caller.rights else []


def _strip_to_record_counts(database: databases_pb2.Database) -> databases_pb2.Database:
    """Return a database without its definition, but with the number of its records."""
    stripped = strip_definition_if_too_large(database, 0)
    for cluster in database.clusters:
        stripped.clusters.add(id=cluster.id, records=cluster.records)
    return stripped


def strip_definition_if_too_large(database: databases_pb2.Database, limit_bytes: int) -> databases_pb2.Database:
    """Return a database, without its definition if it has more than `limit_bytes` bytes.

    It is for responses that must not fail, because the request has already taken effect.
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
