"""Applies the commands that create, change and drop databases, and those that build indexes.

Before each of these commands, all earlier changes are in the store. If a command deletes ranges, it is flushed at
once. `commands.py` does both.
"""

from __future__ import annotations

from quiesce import reasons
from quiesce.errors import DatabaseExists, InvalidRequest, InvalidSchemaChange
from quiesce.indexing import IndexPlan, plan_index
from quiesce.internal.v1.peer_pb2 import BuildIndex, Failure
from quiesce.limits import DATABASES, DEFINITIONS_BYTES, SCHEMA_CHANGE_WORK
from quiesce.v1.databases_pb2 import (
    AlterSchemaRequest,
    CreateDatabaseRequest,
    Database,
    DatabaseState,
    DropDatabaseRequest,
    IndexDefinition,
    PublishDatabaseRequest,
)
from quiesce_core.schema.changes import (
    SchemaResult,
    build_new_database,
    change_schema,
    check_definition_size,
    measure_definition_bytes,
)
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.patterns import check_pattern_steps, list_class_patterns, list_new_patterns
from quiesce_core.schema.write_budget import WriteBudget, price_definition
from quiesce_node.state.change_log import check_dictionary_keys
from quiesce_node.state.used_ids import remember_used_ids
from quiesce_node.state.working import WorkingState
from quiesce_node.store import index_entries, keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS
from quiesce_node.store.index_entries import IndexClusters
from quiesce_node.store.metadata import StoreState


def create_database(working: WorkingState, request: CreateDatabaseRequest, log_index: int) -> Database:
    """Create a database.

    Raises:
        DatabaseExists, InvalidDatabaseName: the name is taken or invalid.
        DefinitionTooLarge: there are too many databases.
    """
    name = request.name
    existing = working.state.databases.get(name)
    if existing is not None:
        if request.request_id and request.request_id == existing.definition.request_id:
            # The client got no answer and sent the request again.
            return working.get_definition_with_counters(existing)
        raise DatabaseExists(database=name)
    if len(working.state.databases) >= DATABASES:
        raise reasons.definition_too_large(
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
        raise reasons.database_not_importing(database=request.name)
    message = Database()
    message.CopyFrom(schema.definition)
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = log_index
    if not request.replaces:
        return working.get_definition_with_counters(working.set_database(message))
    replaced = working.get_schema(request.replaces)
    if replaced.importing:
        raise reasons.database_importing(database=replaced.name)
    if any(working.pending.get_counter(replaced.id, cluster)[1] for cluster in replaced.clusters):
        raise reasons.database_not_empty(database=replaced.name)
    remove_database(working, replaced)
    working.remove_database(request.name)
    message.name = replaced.name
    return working.get_definition_with_counters(working.set_database(message))


def drop_database(working: WorkingState, request: DropDatabaseRequest) -> None:
    """Remove a database and all its data.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    remove_database(working, working.get_schema(request.name))


def remove_database(working: WorkingState, schema: CompiledSchema) -> None:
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
        BatchTooLarge: the changes together exceed the budget of work.
        DuplicateKey, InvalidDocument: the existing records do not fit a new index.
    """
    old_schema = working.get_schema(request.database)
    next_cluster, next_index = working.get_next_ids(old_schema.id)
    budget = WriteBudget(enforced=True, limit=SCHEMA_CHANGE_WORK)
    budget.pay_for_schema_changes(old_schema.definition, request.changes)
    result = change_schema(
        old_schema.definition, request.changes, next_cluster=next_cluster, next_index=next_index, budget=budget
    )
    new_schema = CompiledSchema(result.message)
    budget.spent += _check_definition_work(old_schema, new_schema)
    filled_clusters = set(working.list_filled_clusters(old_schema.id, old_schema.clusters))
    _check_graph_stays_whole(old_schema, new_schema, filled_clusters)
    fills, additions, removals = index_entries.plan_index_changes(
        old_schema, new_schema, filled_clusters, result.dropped_clusters
    )
    # This budget never raises BatchTooLarge, because smaller requests are no remedy here.
    records_budget = WriteBudget(enforced=True)
    records_budget.spent = budget.spent
    for changes, checks_keys in ((removals, False), (additions, True)):
        if index := _find_unaffordable_index(working, new_schema, changes, records_budget, checks_keys=checks_keys):
            raise InvalidSchemaChange(
                database=request.database,
                detail=f"adding records to index `{index.name}`, or removing them, needs more than "
                f"{SCHEMA_CHANGE_WORK} units of work. Drop that index, repeat the change, and create it again",
            )
    in_steps = in_steps or bool(_find_unaffordable_index(working, new_schema, fills, records_budget, checks_keys=True))
    if in_steps:
        fills = []
        for definition in result.message.indexes:
            if definition.id in result.created_indexes and definition.maintained:
                definition.maintained = False
                definition.build.SetInParent()
    _check_definition_size(working, result)
    if list_new_patterns(request.changes):
        # The leader has checked the patterns of the request, but not those of the whole database.
        check_pattern_steps(request.database, list_class_patterns(result.message.classes))
    migrate_data_to_schema(working, result, fills, additions, removals)
    _reserve_positions(working, result)
    return working.get_definition_with_counters(_store_definition(working, result, log_index))


def _check_graph_stays_whole(old_schema: CompiledSchema, new_schema: CompiledSchema, filled_clusters: set[int]) -> None:
    """Refuse a change of super-classes or record clusters that would leave edges with one end.

    A whole class can still be dropped. Clients ask for UNSAFE before they do that.
    """
    if old_schema.importing:
        return
    old_edges, new_edges = (
        filled_clusters.intersection(schema.list_cluster_ids("E")) for schema in (old_schema, new_schema)
    )
    affected_clusters = old_edges ^ new_edges
    if new_edges:
        old_vertices = filled_clusters.intersection(old_schema.list_cluster_ids("V"))
        affected_clusters |= old_vertices.difference(new_schema.list_cluster_ids("V"))
    for cluster in sorted(affected_clusters):
        owner = old_schema.owners.get(cluster)
        if owner is not None and new_schema.find_class(owner.name) is not None:
            raise InvalidSchemaChange(
                database=old_schema.name,
                detail=f"the records of class `{owner.name}` in record cluster `{old_schema.clusters[cluster].name}` "
                "would enter or leave the graph, which can leave edges with one end. Delete these records first",
            )


def _check_definition_work(old_schema: CompiledSchema, new_schema: CompiledSchema) -> int:
    """Return the price of a new definition. Raises DefinitionTooLarge if it grows above the budget."""
    work = price_definition(new_schema.definition)
    if work > SCHEMA_CHANGE_WORK and work > price_definition(old_schema.definition):
        raise reasons.definition_too_large(
            database=new_schema.name, size=work, unit="units of work", limit=SCHEMA_CHANGE_WORK
        )
    return work


def _find_unaffordable_index(
    working: WorkingState, schema: CompiledSchema, changes: IndexClusters, budget: WriteBudget, *, checks_keys: bool
) -> IndexPlan | None:
    """Pay for the entries of record clusters in indexes. Return the index at which the budget ends, or None."""
    engine = working.store.engine
    for index, clusters in changes:
        records = sum(working.pending.get_counter(schema.id, cluster)[1] for cluster in clusters)
        budget.pay_for_indexing(index, len(clusters), records)
        rows = (
            row for cluster in clusters for row in engine.scan(RECORDS, *keys.get_cluster_range(schema.id, cluster))
        )
        if any(
            budget.spent > SCHEMA_CHANGE_WORK
            for _ in index_entries.pay_for_entries(schema, index, rows, budget, checks_keys=checks_keys)
        ):
            return index
    return None


def build_index_step(working: WorkingState, request: BuildIndex, log_index: int) -> None:
    """Add sorted entries to an index that is being built, or put it into service.

    Raises:
        DuplicateKey, ChangeTooLarge, InvalidRequest: the entries do not fit. Call `fail_index_build`.
    """
    build = find_index_build(working.state, request)
    if build is None:
        return
    schema, definition = build
    plan = plan_index(schema.id, definition)
    pending = working.pending
    if request.complete:
        _finish_index_build(working, schema, definition.id, log_index, None)
        pending.deleted_ranges.append((INDEXES, *keys.get_build_range(schema.id, definition.id)))
        return
    if len(request.keys) != len(request.values):
        raise InvalidRequest(detail=f"a step has {len(request.keys)} keys, but {len(request.values)} values")
    entries = dict(zip(request.keys[:], request.values[:], strict=True))
    changes = index_entries.reconcile_with_writes(working.store.engine, plan, entries) if entries else {}
    if plan.replaces_duplicates and working.state.change_log is not None:
        # A later refusal would not end the build, and the leader would repeat this step for ever.
        check_dictionary_keys(changes)
    progress = keys.BUILD_VALUE.pack(request.records_read, request.entries_added)
    pending.put(INDEXES, keys.progress_key(schema.id, plan.id), progress)
    # Nothing can fail after this.
    pending.families[INDEXES].update(changes)
    pending.index_bytes += sum(map(len, changes))


def fail_index_build(working: WorkingState, request: BuildIndex, failure: Failure, log_index: int) -> None:
    """End a build with an error. The index loses its entries, and its definition gets the error."""
    build = find_index_build(working.state, request)
    if build is not None:
        schema, definition = build
        _finish_index_build(working, schema, definition.id, log_index, failure)
        working.pending.deleted_ranges.append((INDEXES, *keys.get_index_range(schema.id, definition.id)))


def find_index_build(state: StoreState, request: BuildIndex) -> tuple[CompiledSchema, IndexDefinition] | None:
    """Return the index that a step belongs to, or None if it is not being built any more."""
    for schema in state.databases.values():
        if schema.id == request.database_id:
            return next(
                ((schema, definition) for definition in schema.building_indexes if definition.id == request.index_id),
                None,
            )
    return None


def _finish_index_build(
    working: WorkingState, schema: CompiledSchema, index_id: int, log_index: int, failure: Failure | None
) -> None:
    message = Database()
    message.CopyFrom(schema.definition)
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
        raise reasons.definition_too_large(database=message.name, size=total_bytes, unit=unit, limit=DEFINITIONS_BYTES)


def _store_definition(working: WorkingState, result: SchemaResult, log_index: int) -> CompiledSchema:
    result.message.changed_at = log_index
    working.set_next_ids(result.message.id, result.next_cluster, result.next_index)
    return working.set_database(result.message)


def migrate_data_to_schema(
    working: WorkingState, result: SchemaResult, fills: IndexClusters, additions: IndexClusters, removals: IndexClusters
) -> None:
    """Remove the records and indexes that a schema change drops, and make the changes of `plan_index_changes`."""
    if not (fills or additions or removals or result.dropped_clusters or result.dropped_indexes):
        return
    engine = working.store.engine
    database_id = result.message.id
    for index, _ in fills:
        # Remove the entries of an earlier attempt that a crash interrupted.
        index_entries.clear_index(engine, database_id, index.id)
    batch = engine.create_batch()
    try:
        # Removals come first, so that they do not delete keys that are added below.
        for index, clusters in removals:
            index_entries.remove_clusters_from_index(engine, batch, database_id, index, clusters)
        for index, clusters in additions:
            index_entries.add_clusters_to_index(engine, batch, database_id, index, clusters)
        for index, clusters in fills:
            index_entries.fill_new_index(engine, database_id, index, clusters)
    except Exception:
        for index, _ in fills:
            index_entries.clear_index(engine, database_id, index.id)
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
