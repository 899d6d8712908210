"""Applies the commands that create, change and drop databases, and those that build indexes.

Before each of these commands, all earlier changes are in the store (see `apply_command`).
"""

from __future__ import annotations

from nodes.state.working import WorkingState
from nodes.store import index_entries, keys
from nodes.store.engine import INDEXES, META, PAGES, RECORDS
from nodes.store.schema import DatabaseSchema
from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotEmpty,
    DatabaseNotImporting,
    DefinitionTooLarge,
)
from quiesce.indexing import plan_index
from quiesce.limits import DATABASES, DEFINITIONS_BYTES
from quiesce.schema_changes import SchemaResult, change_schema, check_size, definition_size, new_database
from quiesce.v1.database_pb2 import (
    AlterSchemaRequest,
    CreateDatabaseRequest,
    Database,
    DatabaseState,
    DropDatabaseRequest,
    IndexDefinition,
    PublishDatabaseRequest,
)
from quiesce.v1.peer_pb2 import BuildIndex, Failure


def create(working: WorkingState, request: CreateDatabaseRequest, index: int) -> Database:
    """Create a database.

    Raises:
        DatabaseExists, InvalidDatabaseName: the name is taken or invalid.
        DefinitionTooLarge: there are too many databases.
    """
    name = request.name
    existing = working.state.databases.get(name)
    if existing is not None:
        if request.request_id and request.request_id == existing.message.request_id:
            # The client got no answer and sent the request again.
            return working.counted(existing)
        raise DatabaseExists(database=name)
    if len(working.state.databases) >= DATABASES:
        raise DefinitionTooLarge(
            database=name, size=len(working.state.databases) + 1, unit="databases", limit=DATABASES
        )
    result = new_database(name, working.new_database_id(), importing=request.importing)
    result.message.request_id = request.request_id
    _check_size(working, result)
    return working.counted(_store(working, result, index))


def publish(working: WorkingState, request: PublishDatabaseRequest, index: int, commands_done: int) -> Database:
    """Put an imported database into service. It can replace an empty database and take its name.

    Raises:
        UnknownDatabase: there is no database with that name.
        DatabaseNotImporting: it is in service already.
        DatabaseImporting, DatabaseNotEmpty: the other database cannot be replaced.
    """
    schema = working.database(request.name)
    if not schema.importing:
        raise DatabaseNotImporting(database=request.name)
    message = Database()
    message.CopyFrom(schema.message)
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = index
    if not request.replaces:
        return working.counted(working.set_database(message))
    replaced = working.database(request.replaces)
    if replaced.importing:
        raise DatabaseImporting(database=replaced.name)
    if any(working.pending.counter(replaced.id, cluster)[1] for cluster in replaced.clusters):
        raise DatabaseNotEmpty(database=replaced.name)
    _remove(working, replaced)
    working.remove_database(request.name)
    message.name = replaced.name
    answer = working.counted(working.set_database(message))
    working.flush(commands_done=commands_done + 1)
    return answer


def drop(working: WorkingState, request: DropDatabaseRequest, commands_done: int) -> None:
    """Remove a database and all its data.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    schema = working.database(request.name)
    _remove(working, schema)
    working.flush(commands_done=commands_done + 1)


def _remove(working: WorkingState, schema: DatabaseSchema) -> None:
    """Remove a database and all its data. The caller must flush afterwards.

    A batch removes ranges before it writes keys. So earlier changes must be in the store already.
    """
    working.remove_database(schema.name)
    begin, end = keys.database_range(schema.id)
    pending = working.pending
    pending.dropped.extend((family, begin, end) for family in (RECORDS, INDEXES, PAGES))
    pending.dropped.append((META, *keys.counters_range(schema.id)))
    pending.dropped.append((META, *keys.checksums_range(schema.id)))
    pending.put(META, keys.allocation_key(schema.id), None)
    for key in [key for key in pending.counters if key[0] == schema.id]:
        del pending.counters[key]


def alter(
    working: WorkingState, request: AlterSchemaRequest, index: int, commands_done: int, *, in_steps: bool
) -> Database:
    """Apply schema changes, all or none. With `in_steps`, `build_index` fills the new indexes afterwards.

    Raises:
        UnknownDatabase, InvalidSchemaChange, UnknownClass: a change is not possible.
        DefinitionTooLarge: the definition would not fit into a message.
        DuplicateKey, InvalidDocument: the existing records do not fit a new index.
    """
    before = working.database(request.database)
    next_cluster, next_index = working.allocation(before.id)
    result = change_schema(before.message, request.changes, next_cluster=next_cluster, next_index=next_index)
    if in_steps:
        for created in result.message.indexes:
            if created.id in result.created_indexes and created.maintained:
                created.maintained = False
                created.build.SetInParent()
    _check_size(working, result)
    if not _needs_data(working, before, result):
        _reserve(working, result)
        return working.counted(_store(working, result, index))
    _bring_data_along(working, before, result)
    _reserve(working, result)
    answer = working.counted(_store(working, result, index))
    # This must be last: a write to the store cannot be rolled back.
    working.flush(commands_done=commands_done + 1)
    return answer


def build_index(working: WorkingState, request: BuildIndex, index: int) -> None:
    """Add the next records to an index that is being built.

    Raises:
        DuplicateKey, InvalidDocument: a record does not fit the index. The caller must call `fail_build`.
    """
    found = _build(working, request)
    if found is None:
        return
    schema, definition = found
    plan = plan_index(schema.id, definition)
    step = index_entries.build_step(
        working.store.engine,
        schema.id,
        plan,
        schema.class_clusters(definition.class_name),
        records=request.records,
        size=request.bytes,
    )
    if step.place is None:
        _end_build(working, schema, definition.id, index, None)
    pending = working.pending
    pending.put(INDEXES, plan.prefix, step.place)
    # Nothing can fail after this.
    pending.families[INDEXES].update(step.entries)
    pending.index_bytes += sum(map(len, step.entries))


def fail_build(working: WorkingState, request: BuildIndex, failure: Failure, index: int, commands_done: int) -> None:
    """End a build with an error. The index loses its entries, and its definition gets the error."""
    found = _build(working, request)
    if found is not None:
        schema, definition = found
        _end_build(working, schema, definition.id, index, failure)
        working.pending.dropped.append((INDEXES, *keys.index_range(schema.id, definition.id)))
        working.flush(commands_done=commands_done + 1)


def _build(working: WorkingState, request: BuildIndex) -> tuple[DatabaseSchema, IndexDefinition] | None:
    """Return the index that a step belongs to, or None if it is not being built any more."""
    for schema in working.state.databases.values():
        if schema.id == request.database_id:
            return next(((schema, one) for one in schema.builds if one.id == request.index_id), None)
    return None


def _end_build(working: WorkingState, schema: DatabaseSchema, number: int, index: int, failure: Failure | None) -> None:
    message = Database()
    message.CopyFrom(schema.message)
    message.changed_at = index
    definition = next(one for one in message.indexes if one.id == number)
    if failure is None:
        definition.ClearField("build")
        definition.maintained = True
    else:
        definition.build.failure = failure.reason
        definition.build.fields.update(failure.fields)
    working.set_database(message)


def _reserve(working: WorkingState, result: SchemaResult) -> None:
    for cluster, position in sorted(result.reserved.items()):
        following, count = working.pending.counter(result.message.id, cluster)
        working.pending.set_counter(result.message.id, cluster, (max(following, position), count))


def _check_size(working: WorkingState, result: SchemaResult) -> None:
    """Check that the definition fits into one message, and the definitions of all databases into another."""
    message = result.message
    size = definition_size(message)
    before = working.state.databases.get(message.name)
    if before is not None and size <= before.size:
        # A definition that is too large may always shrink.
        return
    check_size(message)
    everything = size + sum(schema.size for name, schema in working.state.databases.items() if name != message.name)
    if everything > DEFINITIONS_BYTES:
        unit = "bytes with those of the other databases"
        raise DefinitionTooLarge(database=message.name, size=everything, unit=unit, limit=DEFINITIONS_BYTES)


def _store(working: WorkingState, result: SchemaResult, index: int) -> DatabaseSchema:
    result.message.changed_at = index
    working.set_allocation(result.message.id, result.next_cluster, result.next_index)
    return working.set_database(result.message)


def _needs_data(working: WorkingState, before: DatabaseSchema, result: SchemaResult) -> bool:
    """Return whether the change affects existing records or index entries."""
    if result.dropped_clusters or result.dropped_indexes:
        return True
    fills, removals = index_entries.index_work(before, DatabaseSchema(result.message), before.clusters)
    return any(
        working.pending.counter(before.id, cluster)[1] for _, clusters in (*fills, *removals) for cluster in clusters
    )


def _bring_data_along(working: WorkingState, before: DatabaseSchema, result: SchemaResult) -> None:
    engine, database = working.store.engine, before.id
    after = DatabaseSchema(result.message)
    recreated = set(result.created_clusters)
    fills, removals = index_entries.index_work(
        before, after, before.clusters.keys() & after.clusters.keys() - recreated
    )
    created = set(result.created_indexes)
    for number in created:
        # Remove the entries of an earlier attempt that a crash interrupted.
        index_entries.clear(engine, database, number)
    begun = engine.new_batch()
    try:
        # Removals come first, so that they do not delete keys that are added below.
        for index, clusters in removals:
            index_entries.removal(engine, begun, database, index, clusters)
        for index, clusters in fills:
            if index.id in created:
                index_entries.fill(engine, database, index, clusters)
            else:
                index_entries.addition(engine, begun, database, index, clusters)
    except Exception:
        for number in created:
            index_entries.clear(engine, database, number)
        raise
    pending = working.pending
    pending.begun = begun
    for cluster in result.dropped_clusters:
        begin, end = keys.cluster_range(database, cluster)
        pending.dropped.extend(((RECORDS, begin, end), (PAGES, begin, end)))
        # Keep the next position: if the id is used again, the positions continue from there.
        pending.set_counter(database, cluster, (pending.counter(database, cluster)[0], 0))
        pending.put(META, keys.checksum_key(database, cluster), None)
    for number in result.dropped_indexes:
        pending.dropped.append((INDEXES, *keys.index_range(database, number)))
