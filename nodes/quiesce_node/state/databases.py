"""Applies the commands that create, alter and drop databases, and the steps of online index builds.

A database that gains or loses a name also affects users' grants: see `quiesce_core.schema.grants`.

Most of these commands read the store directly or delete key ranges. They rely on `commands.py` to flush all earlier
changes before they run, and to flush again immediately after a range deletion.
"""

import copy
from collections.abc import Mapping

from quiesce.date_keys import ZoneOffsets, count_key_forms, unpack_zone_offsets
from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotEmpty,
    DatabaseNotImporting,
    DefinitionOutdated,
    DefinitionTooLarge,
    InvalidRequest,
    InvalidSchemaChange,
    UnfitValue,
)
from quiesce.indexing import IndexPlan, plan_index
from quiesce.internal.v1.database_recovery_pb2 import ReplaceDefinitionRequest
from quiesce.internal.v1.peer_pb2 import Account, BuildIndex, Failure
from quiesce.limits import DATABASES, DEFINITIONS_BYTES, INDEX_BUILD_BATCH_RECORDS, SCHEMA_CHANGE_WORK
from quiesce.records.expectations import check_expectations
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
    find_graph_moves,
    replace_definition,
)
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.grants import (
    bind_grant,
    build_suspension_error,
    covers_database,
    find_grant,
    get_identity,
    limit_ids,
    resolve_grants,
)
from quiesce_core.schema.patterns import check_pattern_steps, list_new_patterns
from quiesce_core.schema.security import check_security_unchanged
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.levels import binds_grants
from quiesce_node.state.change_log import check_dictionary_keys
from quiesce_node.state.used_ids import remember_used_ids
from quiesce_node.state.working import WorkingState
from quiesce_node.state.writes.closed_classes import check_closed_classes, set_marker
from quiesce_node.store import index_entries, keys
from quiesce_node.store.engine import INDEXES, META, PAGES, RECORDS
from quiesce_node.store.index_entries import IndexClusters, IndexMigration
from quiesce_node.store.metadata import StoreState


def create_database(working: WorkingState, request: CreateDatabaseRequest, user: str, log_index: int) -> Database:
    """Create a database, and return its definition. Retrying with the same request id returns the existing database.

    Raises:
        DatabaseExists, InvalidDatabaseName: the name is taken or invalid.
        DefinitionTooLarge: there are too many databases.
        NotAllowed: see `claim_name`.
    """
    name = request.name
    existing = working.state.databases.get(name)
    if existing is not None:
        if request.request_id and request.request_id == existing.definition.request_id:
            # The client did not receive the first response.
            return working.get_definition_with_counters(existing)
        raise DatabaseExists(database=name)
    if len(working.state.databases) >= DATABASES:
        raise DefinitionTooLarge(
            database=name, size=len(working.state.databases) + 1, unit="databases", limit=DATABASES
        )
    result = build_new_database(name, working.allocate_database_id(), importing=request.importing)
    result.message.request_id = request.request_id
    _check_definition_size(working, CompiledSchema(result.message))
    claim_name(working, result.message, user, log_index)
    return working.get_definition_with_counters(_store_definition(working, result, None, log_index))


def publish_database(working: WorkingState, request: PublishDatabaseRequest, user: str, log_index: int) -> Database:
    """Make an imported database available to clients, and return its definition.

    If `request.replaces` specifies an empty database, it is dropped, and the imported database takes over its name
    and its grants.

    Raises:
        UnknownDatabase: there is no database with that name.
        DatabaseNotImporting: the database is already published.
        DatabaseImporting, DatabaseNotEmpty: the database in `request.replaces` cannot be replaced.
    """
    schema = working.get_schema(request.name)
    if not schema.importing:
        raise DatabaseNotImporting(database=request.name)
    message = Database()
    message.CopyFrom(schema.definition)
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = log_index
    if not request.replaces:
        return working.get_definition_with_counters(working.set_database(message))

    replaced = working.get_schema(request.replaces)
    if replaced.importing:
        raise DatabaseImporting(database=replaced.name)
    if any(working.pending.get_record_count(replaced.id, cluster) for cluster in replaced.clusters):
        raise DatabaseNotEmpty(database=replaced.name)
    release_name(working, replaced, user, log_index)
    if binds_grants(working.state.level):
        message.former_ids.extend(limit_ids(get_identity(replaced.definition)))
    remove_database(working, replaced)
    working.remove_database(request.name)
    message.name = replaced.name
    return working.get_definition_with_counters(working.set_database(message, schema))


def drop_database(working: WorkingState, request: DropDatabaseRequest, user: str, log_index: int) -> None:
    """Remove a database and all its data, and suspend its grants.

    Raises:
        UnknownDatabase: there is no database with that name.
    """
    schema = working.get_schema(request.name)
    release_name(working, schema, user, log_index)
    remove_database(working, schema)


def check_grant(state: StoreState, user: str, name: str) -> None:
    """Raise NotAllowed if a name has passed to a database that the user's grant does not include.

    The leader checks this too, but the command that reused the name may have been ahead in the log. Imports and
    recoveries also depend on this check, because they run with a daemon's rights.
    """
    account = state.accounts.get(user)
    if account is None or not account.user.grants:
        return
    schema = state.databases.get(name)
    if schema is not None and not covers_database(find_grant(account.user, name), schema.definition):
        raise build_suspension_error(user, name)


def find_granted_ids(state: StoreState, user: str, name: str) -> set[int] | None:
    """Return the ids of the databases that a user may use under a name, or None if the user has no grant for it."""
    account = state.accounts.get(user)
    grant = (
        None if account is None else find_grant(resolve_grants(account.user, state.databases, state.level.level), name)
    )
    return None if grant is None else set(grant.database_ids)


def release_name(
    working: WorkingState, schema: CompiledSchema, user: str, log_index: int, *, heir: Database | None = None
) -> None:
    """Bind all grants for a database to its identity, and to `heir`, because `user` is about to take its name away."""
    # No client has seen a hidden database, so a failed import leaves the grants for its name pending.
    if schema.importing or not binds_grants(working.state.level):
        return
    ids = get_identity(schema.definition) | (set() if heir is None else {heir.id})
    for name, account in sorted(working.state.accounts.items()):
        if schema.name not in account.user.databases:
            continue
        changed = copy.deepcopy(account)
        grant = find_grant(changed.user, schema.name)
        if grant is None or covers_database(grant, schema.definition):
            bind_grant(changed.user, schema.name, ids).may_recreate = name == user
        elif grant.may_recreate:
            # The name has had another owner since this user's drop.
            grant.may_recreate = False
        else:
            continue
        _update_account(working, changed, log_index)


def claim_name(working: WorkingState, database: Database, user: str, log_index: int) -> None:
    """Check that a user may give a free name to a database. One who has dropped its predecessor keeps access.

    Raises:
        NotAllowed: the user's grant is suspended, and another user dropped the database or is waiting for the name.
    """
    account = working.state.accounts.get(user)
    grant = None if account is None else find_grant(account.user, database.name)
    if account is None or grant is None or covers_database(grant, database):
        return
    is_promised_to_others = any(
        database.name in other.user.databases and covers_database(find_grant(other.user, database.name), database)
        for other in working.state.accounts.values()
    )
    if not grant.may_recreate or is_promised_to_others:
        raise build_suspension_error(user, database.name)
    changed = copy.deepcopy(account)
    bind_grant(changed.user, database.name, get_identity(database))
    _update_account(working, changed, log_index)


def _update_account(working: WorkingState, account: Account, log_index: int) -> None:
    # Raise the version, so that a concurrent login cannot write back the old grants.
    account.version = max(log_index, account.version + 1)
    working.set_account(account.user.name, account)


def remove_database(working: WorkingState, schema: CompiledSchema) -> None:
    """Remove a database and all its data.

    The caller must flush first. A batch deletes ranges before it writes keys, so pending keys would survive.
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
    for database_id, cluster in list(pending.counters):
        if database_id == schema.id:
            del pending.counters[database_id, cluster]


def alter_schema(
    working: WorkingState,
    request: AlterSchemaRequest,
    log_index: int,
    *,
    in_steps: bool,
    closes_security: bool,
    zone_offsets: Mapping[str, bytes],
) -> Database:
    """Apply a list of schema changes atomically, update the affected records and indexes, and return the definition.

    No other command is applied while this runs, so its work is priced and limited before anything is written:

    1. Compute the new definition, and plan the index work that it requires (`migration`).
    2. Price the updates to existing indexes, and reject the change if they cost too much.
    3. Price the filling of new indexes. If it costs too much, or `in_steps` is set, only mark them as building, for
       the leader to fill in the background.
    4. Migrate the data, and store the definition.

    Raises:
        UnknownDatabase, InvalidSchemaChange, UnknownClass: one of the changes is invalid.
        DatabaseReplaced, DefinitionOutdated: the schema is not the one that the client has read.
        SecurityClassClosed: `closes_security` is set, and the changes affect a security class.
        ClassClosedForUndo: the changes affect the record clusters of a class that an undo has closed.
        UnfitValue: a class that contains vertices or edges is dropped without `unsafe`.
        DefinitionTooLarge: the definition would not fit in a message.
        BatchTooLarge: the changes together exceed the work budget.
        DuplicateKey, InvalidDocument: existing records cannot be added to a new index.
    """
    old_schema = working.get_schema(request.database)
    next_cluster, next_index = working.get_next_ids(old_schema.id)
    budget = WriteBudget(enforced=True, limit=SCHEMA_CHANGE_WORK)
    budget.pay_for_schema_changes(old_schema.price, request.changes)
    check_expectations(request, old_schema)
    result = change_schema(old_schema, request.changes, next_cluster=next_cluster, next_index=next_index, budget=budget)
    new_schema = CompiledSchema(result.message, old_schema)
    budget.spent += _check_definition_work(old_schema, new_schema)

    nonempty_clusters = set(working.list_filled_clusters(old_schema.id, old_schema.clusters))
    if closes_security:
        _check_security_classes(old_schema, new_schema, result.dropped_clusters, nonempty_clusters)
    check_closed_classes(old_schema, new_schema, result.dropped_clusters)
    dropped_with_class = _check_dropped_classes(old_schema, request, nonempty_clusters & set(result.dropped_clusters))
    _check_no_dangling_edges(old_schema, new_schema, nonempty_clusters - dropped_with_class)
    migration = index_entries.plan_index_changes(old_schema, new_schema, nonempty_clusters, result.dropped_clusters)
    # An import or a recovery must be able to bring back twins that existed together, and so must an undo.
    if not new_schema.importing and (zone := unpack_zone_offsets(zone_offsets.get(new_schema.time_zone_name))):
        growing = (index for index, _ in (*migration.fills, *migration.additions))
        zones = {index.id: zone for index in growing if count_key_forms(index, new_schema) > 1}
        migration = migration._replace(zones=zones)

    has_new_patterns = bool(list_new_patterns(request.changes))
    return _migrate_and_store(
        working,
        result,
        new_schema,
        migration,
        log_index,
        spent=budget.spent,
        in_steps=in_steps,
        has_new_patterns=has_new_patterns,
    )


def replace_database_definition(
    working: WorkingState, request: ReplaceDefinitionRequest, user: str, log_index: int
) -> None:
    """Apply one schema step of an undo: replace a database's definition, if that loses no later work.

    Raises:
        DefinitionOutdated: the definition has changed since the undo read it, or a record cluster to drop has records.
        QuiesceError: see `alter_schema`.
    """
    old_schema = working.get_schema(request.database)
    if request.expected_definition != old_schema.definition:
        raise DefinitionOutdated(database=old_schema.name, detail="its schema was changed")
    if old_schema.definition.HasField("unfinished_undo") and not request.HasField("definition"):
        message = copy.deepcopy(old_schema.definition)
        message.changed_at = log_index
        set_marker(message, request, user)
        working.set_database(message)
        return

    next_cluster, next_index = working.get_next_ids(old_schema.id)
    result = replace_definition(
        old_schema.definition, request.definition, next_cluster=next_cluster, next_index=next_index
    )
    set_marker(result.message, request, user)
    new_schema = CompiledSchema(result.message, old_schema)
    work = _check_definition_work(old_schema, new_schema)

    nonempty_clusters = set(working.list_filled_clusters(old_schema.id, old_schema.clusters))
    for cluster in sorted(nonempty_clusters.intersection(result.dropped_clusters)):
        detail = f"record cluster `{old_schema.clusters[cluster].name}` contains records"
        raise DefinitionOutdated(database=old_schema.name, detail=detail)
    _check_no_dangling_edges(old_schema, new_schema, nonempty_clusters)
    migration = index_entries.plan_index_changes(old_schema, new_schema, nonempty_clusters, result.dropped_clusters)

    records_to_index = sum(
        working.pending.get_record_count(old_schema.id, cluster)
        for _, clusters in migration.fills
        for cluster in clusters
    )
    in_steps = records_to_index > INDEX_BUILD_BATCH_RECORDS
    old_patterns = set(old_schema.parts.list_patterns())
    has_new_patterns = not old_patterns.issuperset(new_schema.parts.list_patterns())
    _migrate_and_store(
        working,
        result,
        new_schema,
        migration,
        log_index,
        spent=work,
        in_steps=in_steps,
        has_new_patterns=has_new_patterns,
    )


def _migrate_and_store(
    working: WorkingState,
    result: SchemaResult,
    new_schema: CompiledSchema,
    migration: IndexMigration,
    log_index: int,
    *,
    spent: int,
    in_steps: bool,
    has_new_patterns: bool,
) -> Database:
    """Perform steps 2 to 4 of `alter_schema`, and return the definition. `spent` is the work that step 1 has cost."""
    # Indexing uses a separate budget that never raises BatchTooLarge, because a smaller request would not help.
    indexing_budget = WriteBudget(enforced=True)
    indexing_budget.spent = spent
    _pay_for_existing_indexes(working, new_schema, migration, indexing_budget)
    zones = migration.zones
    if in_steps or _find_unaffordable_index(
        working, new_schema, migration.fills, zones, indexing_budget, checks_keys=True
    ):
        _mark_new_indexes_as_building(result)
        new_schema = CompiledSchema(result.message, new_schema)
        for index, _ in migration.fills:
            if index.id in zones:
                working.pending.put(INDEXES, keys.build_zone_key(new_schema.id, index.id), zones[index.id].packed)
        migration = migration._replace(fills=[])

    _check_definition_size(working, new_schema)
    if has_new_patterns:
        # The leader checks at most the new patterns, but not their total cost together with the existing patterns.
        check_pattern_steps(new_schema.name, new_schema.parts.list_patterns())

    migrate_data_to_schema(working, result, migration)
    _reserve_positions(working, result)
    return working.get_definition_with_counters(_store_definition(working, result, new_schema, log_index))


def _pay_for_existing_indexes(
    working: WorkingState, schema: CompiledSchema, migration: IndexMigration, budget: WriteBudget
) -> None:
    """Charge for the entries that existing indexes lose or gain. Raises InvalidSchemaChange if they cost too much."""
    index = _find_unaffordable_index(working, schema, migration.removals, {}, budget, checks_keys=False)
    if index is None:
        index = _find_unaffordable_index(
            working, schema, migration.additions, migration.zones, budget, checks_keys=True
        )
    if index is not None:
        raise InvalidSchemaChange(
            database=schema.name,
            detail=f"updating index `{index.name}` would take more than {SCHEMA_CHANGE_WORK} units of work. "
            "Drop that index, retry the change, and then recreate the index",
        )


def _mark_new_indexes_as_building(result: SchemaResult) -> None:
    for definition in result.message.indexes:
        if definition.id in result.created_indexes and definition.maintained:
            definition.maintained = False
            definition.build.SetInParent()


def _check_security_classes(
    old_schema: CompiledSchema, new_schema: CompiledSchema, dropped_clusters: list[int], filled_clusters: set[int]
) -> None:
    """Raise SecurityClassClosed if a schema change affects a security class, except to define it for an import."""
    security = old_schema.security
    if old_schema.importing and filled_clusters.isdisjoint(security.clusters):
        # Another user may be running this import, so the caller must not move its records into an open class.
        security.check_clusters(sorted(security.clusters.keys() - new_schema.security.clusters.keys()))
    elif security or new_schema.security:
        check_security_unchanged(old_schema, new_schema, dropped_clusters)


def _check_dropped_classes(old_schema: CompiledSchema, request: AlterSchemaRequest, emptied: set[int]) -> set[int]:
    """Reject the drop of a class with vertices or edges, unless it is marked as unsafe.

    `emptied` are the non-empty record clusters that the request drops. Return those that go with an unsafe drop.
    """
    if not emptied:
        return set()
    vertex_clusters = emptied.intersection(old_schema.list_cluster_ids("V"))
    edge_clusters = emptied.intersection(old_schema.list_cluster_ids("E"))
    dropped_unsafely: set[int] = set()
    for change in request.changes:
        definition = old_schema.find_class(change.drop_class) if change.drop_class else None
        if definition is None:
            continue
        if change.unsafe:
            dropped_unsafely |= emptied.intersection(definition.cluster_ids)
            continue
        for elements, clusters in (("vertices", vertex_clusters), ("edges", edge_clusters)):
            if clusters.intersection(definition.cluster_ids):
                raise UnfitValue(
                    detail=f"class `{definition.name}` contains {elements}, so dropping it would leave dangling links: "
                    "delete its records first, or add UNSAFE (in Python, `unsafe=True`)"
                )
    return dropped_unsafely


def _check_no_dangling_edges(old_schema: CompiledSchema, new_schema: CompiledSchema, filled_clusters: set[int]) -> None:
    """Reject a change that could leave dangling edges. `filled_clusters` are the non-empty record clusters."""
    if old_schema.importing:
        return
    for cluster in find_graph_moves(old_schema, new_schema, filled_clusters):
        raise InvalidSchemaChange(
            database=old_schema.name,
            detail=f"the records of class `{old_schema.owners[cluster].name}` in record cluster "
            f"`{old_schema.clusters[cluster].name}` would enter or leave the graph, which could leave dangling edges. "
            "Delete these records first",
        )


def _check_definition_work(old_schema: CompiledSchema, new_schema: CompiledSchema) -> int:
    """Return the new definition's cost in work units. Raises DefinitionTooLarge if it grew and exceeds the budget."""
    work = new_schema.price
    if work > SCHEMA_CHANGE_WORK and work > old_schema.price:
        raise DefinitionTooLarge(database=new_schema.name, size=work, unit="units of work", limit=SCHEMA_CHANGE_WORK)
    return work


def _find_unaffordable_index(
    working: WorkingState,
    schema: CompiledSchema,
    changes: IndexClusters,
    zones: Mapping[int, ZoneOffsets],
    budget: WriteBudget,
    *,
    checks_keys: bool,
) -> IndexPlan | None:
    """Charge `budget` for indexing the record clusters in `changes`. Return the index that exhausts it, or None."""
    engine = working.store.engine
    for index, clusters in changes:
        records = sum(working.pending.get_record_count(schema.id, cluster) for cluster in clusters)
        budget.pay_for_indexing(index, len(clusters), records)
        rows = (
            row for cluster in clusters for row in engine.scan(RECORDS, *keys.get_cluster_range(schema.id, cluster))
        )
        # Looking for a twin of a record's key costs about as much as indexing the record.
        twin_count = count_key_forms(index, schema) - 1 if index.id in zones else 0
        spent_before = budget.spent
        for _ in index_entries.pay_for_entries(schema, index, rows, budget, checks_keys=checks_keys):
            budget.spent += (budget.spent - spent_before) * twin_count
            spent_before = budget.spent
            if budget.spent > SCHEMA_CHANGE_WORK:
                return index
    return None


def build_index_step(working: WorkingState, request: BuildIndex, log_index: int) -> None:
    """Apply one step of an online index build: add a batch of entries or, in the last step, make the index queryable.

    The entries come from an older checkpoint, so they are first reconciled with later writes. The step is ignored if
    the index is no longer being built.

    Raises:
        DuplicateKey, ChangeTooLarge, InvalidRequest: the entries were rejected. The caller must fail the build.
    """
    build = find_index_build(working.state, request)
    if build is None:
        return
    schema, definition = build
    plan = plan_index(schema.id, definition)
    pending = working.pending
    if request.complete:
        _finish_index_build(working, schema, definition.id, log_index, failure=None)
        # Delete the build's bookkeeping, such as its progress key and the tombstones left by concurrent writes.
        pending.deleted_ranges.append((INDEXES, *keys.get_build_range(schema.id, definition.id)))
        return

    if len(request.keys) != len(request.values):
        # This text is stored in the definition, which replicas compare, so it must not differ between versions.
        raise InvalidRequest(detail=f"a step has {len(request.keys)} keys, but {len(request.values)} values")
    entries = dict(zip(request.keys[:], request.values[:], strict=True))
    engine = working.store.engine
    zone = unpack_zone_offsets(engine.get(INDEXES, keys.build_zone_key(schema.id, plan.id)))
    changes = index_entries.reconcile_with_writes(engine, plan, entries, zone) if entries else {}
    if plan.replaces_duplicates and working.state.change_log is not None:
        # The keys of a DICTIONARY index also go into the change log, so check now that they fit. An error here fails
        # the build. A later error would only fail this step, and the leader would retry it forever.
        check_dictionary_keys(changes)

    progress = keys.BUILD_VALUE.pack(request.records_read, request.entries_added)
    pending.put(INDEXES, keys.progress_key(schema.id, plan.id), progress)
    # This update cannot be rolled back, so nothing may fail after it.
    pending.families[INDEXES].update(changes)
    pending.index_bytes += sum(map(len, changes))


def fail_index_build(working: WorkingState, request: BuildIndex, failure: Failure, log_index: int) -> None:
    """Abort an index build: delete the index's entries, and store the error in its definition."""
    build = find_index_build(working.state, request)
    if build is not None:
        schema, definition = build
        _finish_index_build(working, schema, definition.id, log_index, failure)
        working.pending.deleted_ranges.append((INDEXES, *keys.get_index_range(schema.id, definition.id)))


def find_index_build(state: StoreState, request: BuildIndex) -> tuple[CompiledSchema, IndexDefinition] | None:
    """Return the database and index that a build step belongs to, or None if the index is no longer being built."""
    for schema in state.databases.values():
        if schema.id == request.database_id:
            for definition in schema.building_indexes:
                if definition.id == request.index_id:
                    return schema, definition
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


def _check_definition_size(working: WorkingState, new_schema: CompiledSchema) -> None:
    """Check that this definition fits in a message, and that all database definitions together fit in one too."""
    old_schema = working.state.databases.get(new_schema.name)
    if old_schema is not None and new_schema.size <= old_schema.size:
        # Always allow a definition to shrink, even if it remains over the limit.
        return
    check_definition_size(new_schema)
    total_bytes = new_schema.size + sum(
        schema.size for name, schema in working.state.databases.items() if name != new_schema.name
    )
    if total_bytes > DEFINITIONS_BYTES:
        unit = "bytes of definitions across all databases"
        raise DefinitionTooLarge(database=new_schema.name, size=total_bytes, unit=unit, limit=DEFINITIONS_BYTES)


def _store_definition(
    working: WorkingState, result: SchemaResult, compiled: CompiledSchema | None, log_index: int
) -> CompiledSchema:
    result.message.changed_at = log_index
    working.set_next_ids(result.message.id, result.next_cluster, result.next_index)
    return working.set_database(result.message, compiled)


def migrate_data_to_schema(working: WorkingState, result: SchemaResult, migration: IndexMigration) -> None:
    """Bring the stored data in line with a schema change: update indexes, and delete dropped records and indexes.

    New indexes are filled directly in the store, where they stay invisible until the definition is written, and are
    cleared again on failure. Everything else becomes a pending change, which is flushed together with the definition.
    """
    fills, additions, removals, zones = migration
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
            index_entries.add_clusters_to_index(engine, batch, database_id, index, clusters, zones.get(index.id))
        for index, clusters in fills:
            index_entries.fill_new_index(engine, database_id, index, clusters, zones.get(index.id))
    except Exception:
        for index, _ in fills:
            index_entries.clear_index(engine, database_id, index.id)
        raise

    pending = working.pending
    pending.prefilled_batch = batch
    for cluster in result.dropped_clusters:
        begin, end = keys.get_cluster_range(database_id, cluster)
        pending.deleted_ranges.extend(((RECORDS, begin, end), (PAGES, begin, end)))
        # Keep the next position, so that record ids stay unique if the record cluster id is reused.
        next_position = pending.get_next_position(database_id, cluster)
        pending.set_counter(database_id, cluster, (next_position, 0))
        pending.put(META, keys.checksum_key(database_id, cluster), None)
    for index_id in result.dropped_indexes:
        pending.deleted_ranges.append((INDEXES, *keys.get_index_range(database_id, index_id)))
