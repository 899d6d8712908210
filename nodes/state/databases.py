"""Applies the commands that create, change and drop databases, and those that build indexes.

Before each of these commands, all earlier changes are in the store. If a command deletes ranges, it is flushed at
once. `commands.py` does both.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice

from nodes.levels import BUDGET_LEVEL, PATTERN_STEPS_LEVEL
from nodes.state.change_log import check_dictionary_keys
from nodes.state.used_ids import remember_used_ids
from nodes.state.working import WorkingState
from nodes.store import index_entries, keys
from nodes.store.engine import INDEXES, META, PAGES, RECORDS
from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotEmpty,
    DatabaseNotImporting,
    DefinitionTooLarge,
)
from quiesce.indexing import IndexPlan, plan_index
from quiesce.limits import DATABASES, DEFINITIONS_BYTES, MEBIBYTE, WRITE_WORK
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
from quiesce.v1.record_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core.schema.changes import (
    SchemaResult,
    build_new_database,
    change_schema,
    check_definition_size,
    measure_definition_bytes,
)
from quiesce_core.schema.database_schema import DatabaseSchema
from quiesce_core.schema.patterns import check_pattern_steps, list_class_patterns, list_new_patterns
from quiesce_core.schema.write_budget import WriteBudget

# The records and keys of the new indexes that one command fills at once. It is a rule of level 3.
_MAX_FILL_BYTES = 4 * MEBIBYTE


def create_database(working: WorkingState, request: CreateDatabaseRequest, log_index: int) -> Database:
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
            return working.get_definition_with_counters(existing)
        raise DatabaseExists(database=name)
    if len(working.state.databases) >= DATABASES:
        raise DefinitionTooLarge(
            database=name, size=len(working.state.databases) + 1, unit="databases", limit=DATABASES
        )
    result = build_new_database(name, working.allocate_database_id(), importing=request.importing)
    result.message.request_id = request.request_id
    _check_definition_size(working, result)
    return working.get_definition_with_counters(_store_definition(working, result, log_index))


def publish_database(working: WorkingState, request: PublishDatabaseRequest, log_index: int) -> Database:
    """Put an imported database into service. It can replace an empty database and take its name.

    Raises:
        UnknownDatabase: there is no database with that name.
        DatabaseNotImporting: it is in service already.
        DatabaseImporting, DatabaseNotEmpty: the other database cannot be replaced.
    """
    schema = working.get_schema(request.name)
    if not schema.importing:
        raise DatabaseNotImporting(database=request.name)
    message = Database()
    message.CopyFrom(schema.message)
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = log_index
    if not request.replaces:
        return working.get_definition_with_counters(working.set_database(message))
    replaced = working.get_schema(request.replaces)
    if replaced.importing:
        raise DatabaseImporting(database=replaced.name)
    if any(working.pending.get_counter(replaced.id, cluster)[1] for cluster in replaced.clusters):
        raise DatabaseNotEmpty(database=replaced.name)
    _remove_database(working, replaced)
    working.remove_database(request.name)
    message.name = replaced.name
    return working.get_definition_with_counters(working.set_database(message))


def drop_database(working: WorkingState, request: DropDatabaseRequest) -> None:
    """Remove a database and all its data.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    _remove_database(working, working.get_schema(request.name))


def _remove_database(working: WorkingState, schema: DatabaseSchema) -> None:
    """Remove a database and all its data.

    A batch removes ranges before it writes keys. So earlier changes must be in the store already.
    """
    remember_used_ids(working, schema)
    working.remove_database(schema.name)
    begin, end = keys.get_database_range(schema.id)
    pending = working.pending
    pending.deleted_ranges.extend((family, begin, end) for family in (RECORDS, INDEXES, PAGES))
    pending.deleted_ranges.append((META, *keys.get_counters_range(schema.id)))
    pending.deleted_ranges.append((META, *keys.get_checksums_range(schema.id)))
    pending.deleted_ranges.append((META, *keys.get_highest_versions_range(schema.id)))
    pending.put(META, keys.allocation_key(schema.id), None)
    for key in [key for key in pending.counters if key[0] == schema.id]:
        del pending.counters[key]


def alter_schema(working: WorkingState, request: AlterSchemaRequest, log_index: int, *, in_steps: bool) -> Database:
    """Apply schema changes, all or none. With `in_steps`, `build_index_step` fills the new indexes afterwards.

    Raises:
        UnknownDatabase, InvalidSchemaChange, UnknownClass: a change is not possible.
        DefinitionTooLarge: the definition would not fit into a message.
        DuplicateKey, InvalidDocument: the existing records do not fit a new index.
    """
    old_schema = working.get_schema(request.database)
    next_cluster, next_index = working.get_next_ids(old_schema.id)
    result = change_schema(old_schema.message, request.changes, next_cluster=next_cluster, next_index=next_index)
    if in_steps or _has_costly_fill(working, old_schema, request, result):
        for definition in result.message.indexes:
            if definition.id in result.created_indexes and definition.maintained:
                definition.maintained = False
                definition.build.SetInParent()
    _check_definition_size(working, result)
    if working.state.level.level >= PATTERN_STEPS_LEVEL and list_new_patterns(request.changes):
        # The leader has checked the patterns of the request, but not those of the whole database.
        check_pattern_steps(request.database, list_class_patterns(result.message.classes))
    if _affects_stored_data(working, old_schema, result):
        _migrate_data_to_schema(working, old_schema, result)
    _reserve_positions(working, result)
    return working.get_definition_with_counters(_store_definition(working, result, log_index))


def _has_costly_fill(
    working: WorkingState, old_schema: DatabaseSchema, request: AlterSchemaRequest, result: SchemaResult
) -> bool:
    """Return whether new indexes must be built in steps after all. The leader has only counted their records."""
    is_merge = any(change.HasField("publish_cluster") for change in request.changes)
    if not result.created_indexes or is_merge or working.state.level.level < BUDGET_LEVEL:
        return False
    new_schema, created_indexes = DatabaseSchema(result.message), set(result.created_indexes)
    filled_clusters = [
        cluster
        for cluster in old_schema.clusters.keys() & new_schema.clusters.keys() - set(result.created_clusters)
        if working.pending.get_counter(old_schema.id, cluster)[1]
    ]
    if not filled_clusters:
        return False
    additions, _ = index_entries.plan_index_changes(old_schema, new_schema, filled_clusters)
    fills = [(index, clusters) for index, clusters in additions if index.id in created_indexes]
    engine = working.store.engine
    rows = (
        row
        for index, clusters in fills
        if _needs_key_check(working, new_schema, index)
        for row in index_entries.scan_unbuilt_records(engine, old_schema.id, index, clusters)
    )
    return _check_record_keys(new_schema, rows, _MAX_FILL_BYTES) is not None or index_entries.is_fill_larger(
        engine, old_schema.id, fills, _MAX_FILL_BYTES
    )


def _needs_key_check(working: WorkingState, schema: DatabaseSchema, index: IndexPlan) -> bool:
    """Other indexes add one key to a record. And an import or a recovery must bring back all that has existed."""
    return bool(index.list_fields) and not schema.importing and working.state.level.level >= BUDGET_LEVEL


def _check_record_keys(schema: DatabaseSchema, rows: Iterable[tuple[bytes, bytes]], max_bytes: int) -> int | None:
    """Check that a write would accept the keys of stored records. Otherwise a new index would prevent their updates.

    Stop at `max_bytes` of records or at the budget of a write, and return the number of records. None: all are checked.

    Raises:
        InvalidDocument: a record has too many keys in the indexes of its class.
    """
    budget = WriteBudget(enforced=True)
    for count, (key, value) in enumerate(rows, 1):
        _, cluster, position = keys.RECORD.unpack(key)
        _, kind, body = keys.split_record(value)
        plan = schema.get_cluster_plan(cluster)
        if kind == RECORD_KIND_DOCUMENT and plan is not None and plan.read_fields is not None:
            budget.pay_for_keys(
                plan.prices, plan.read_fields(body)[1], keys.format_rid(cluster, position), stored_before=False
            )
        max_bytes -= len(value)
        if max_bytes <= 0 or budget.spent > WRITE_WORK:
            return count
    return None


def build_index_step(working: WorkingState, request: BuildIndex, log_index: int) -> None:
    """Add the next records to an index that is being built.

    Raises:
        DuplicateKey, InvalidDocument, ChangeTooLarge: a record does not fit. The caller must call `fail_index_build`.
    """
    build = _find_index_build(working, request)
    if build is None:
        return
    schema, definition = build
    plan = plan_index(schema.id, definition)
    engine, clusters = working.store.engine, schema.list_class_clusters(definition.class_name)
    max_records = request.records
    if _needs_key_check(working, schema, plan):
        rows = islice(index_entries.scan_unbuilt_records(engine, schema.id, plan, clusters), max_records)
        max_records = _check_record_keys(schema, rows, request.bytes) or max_records
    step = index_entries.compute_build_step(
        engine, schema.id, plan, clusters, max_records=max_records, max_bytes=request.bytes
    )
    if plan.replaces_duplicates and working.state.change_log is not None:
        # A later refusal would not end the build, and the leader would repeat this step for ever.
        check_dictionary_keys(step.entries)
    if step.cursor is None:
        _finish_index_build(working, schema, definition.id, log_index, None)
    pending = working.pending
    pending.put(INDEXES, plan.prefix, step.cursor)
    # Nothing can fail after this.
    pending.families[INDEXES].update(step.entries)
    pending.index_bytes += sum(map(len, step.entries))


def fail_index_build(working: WorkingState, request: BuildIndex, failure: Failure, log_index: int) -> None:
    """End a build with an error. The index loses its entries, and its definition gets the error."""
    build = _find_index_build(working, request)
    if build is not None:
        schema, definition = build
        _finish_index_build(working, schema, definition.id, log_index, failure)
        working.pending.deleted_ranges.append((INDEXES, *keys.get_index_range(schema.id, definition.id)))


def _find_index_build(working: WorkingState, request: BuildIndex) -> tuple[DatabaseSchema, IndexDefinition] | None:
    """Return the index that a step belongs to, or None if it is not being built any more."""
    for schema in working.state.databases.values():
        if schema.id == request.database_id:
            return next(
                ((schema, definition) for definition in schema.building_indexes if definition.id == request.index_id),
                None,
            )
    return None


def _finish_index_build(
    working: WorkingState, schema: DatabaseSchema, index_id: int, log_index: int, failure: Failure | None
) -> None:
    message = Database()
    message.CopyFrom(schema.message)
    message.changed_at = log_index
    definition = next(candidate for candidate in message.indexes if candidate.id == index_id)
    if failure is None:
        definition.ClearField("build")
        definition.maintained = True
    else:
        definition.build.failure = failure.reason
        definition.build.fields.update(failure.fields)
    working.set_database(message)


def _reserve_positions(working: WorkingState, result: SchemaResult) -> None:
    for cluster, position in sorted(result.reserved.items()):
        next_position, count = working.pending.get_counter(result.message.id, cluster)
        working.pending.set_counter(result.message.id, cluster, (max(next_position, position), count))


def _check_definition_size(working: WorkingState, result: SchemaResult) -> None:
    """Check that the definition fits into one message, and the definitions of all databases into another."""
    message = result.message
    size_bytes = measure_definition_bytes(message)
    old_schema = working.state.databases.get(message.name)
    if old_schema is not None and size_bytes <= old_schema.size:
        # A definition that is too large may always shrink.
        return
    check_definition_size(message)
    total_bytes = size_bytes + sum(
        schema.size for name, schema in working.state.databases.items() if name != message.name
    )
    if total_bytes > DEFINITIONS_BYTES:
        unit = "bytes with those of the other databases"
        raise DefinitionTooLarge(database=message.name, size=total_bytes, unit=unit, limit=DEFINITIONS_BYTES)


def _store_definition(working: WorkingState, result: SchemaResult, log_index: int) -> DatabaseSchema:
    result.message.changed_at = log_index
    working.set_next_ids(result.message.id, result.next_cluster, result.next_index)
    return working.set_database(result.message)


def _affects_stored_data(working: WorkingState, old_schema: DatabaseSchema, result: SchemaResult) -> bool:
    """Return whether the change affects existing records or index entries."""
    if result.dropped_clusters or result.dropped_indexes:
        return True
    additions, removals = index_entries.plan_index_changes(
        old_schema, DatabaseSchema(result.message), old_schema.clusters
    )
    return any(
        working.pending.get_counter(old_schema.id, cluster)[1]
        for _, clusters in (*additions, *removals)
        for cluster in clusters
    )


def _migrate_data_to_schema(working: WorkingState, old_schema: DatabaseSchema, result: SchemaResult) -> None:
    engine, database_id = working.store.engine, old_schema.id
    new_schema = DatabaseSchema(result.message)
    recreated_clusters = set(result.created_clusters)
    additions, removals = index_entries.plan_index_changes(
        old_schema, new_schema, old_schema.clusters.keys() & new_schema.clusters.keys() - recreated_clusters
    )
    created_indexes = set(result.created_indexes)
    for index_id in created_indexes:
        # Remove the entries of an earlier attempt that a crash interrupted.
        index_entries.clear_index(engine, database_id, index_id)
    batch = engine.create_batch()
    try:
        # Removals come first, so that they do not delete keys that are added below.
        for index, clusters in removals:
            index_entries.remove_clusters_from_index(engine, batch, database_id, index, clusters)
        for index, clusters in additions:
            if index.id in created_indexes:
                index_entries.fill_new_index(engine, database_id, index, clusters)
            else:
                index_entries.add_clusters_to_index(engine, batch, database_id, index, clusters)
    except Exception:
        for index_id in created_indexes:
            index_entries.clear_index(engine, database_id, index_id)
        raise
    pending = working.pending
    pending.prefilled_batch = batch
    for cluster in result.dropped_clusters:
        begin, end = keys.get_cluster_range(database_id, cluster)
        pending.deleted_ranges.extend(((RECORDS, begin, end), (PAGES, begin, end)))
        # Keep the next position: if the id is used again, the positions continue from there.
        pending.set_counter(database_id, cluster, (pending.get_counter(database_id, cluster)[0], 0))
        pending.put(META, keys.checksum_key(database_id, cluster), None)
    for index_id in result.dropped_indexes:
        pending.deleted_ranges.append((INDEXES, *keys.get_index_range(database_id, index_id)))
