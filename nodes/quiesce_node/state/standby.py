"""Replays the primary's archived changes on a standby cluster, and verifies them against the primary's checksums.

The coordinator reads the archive, and sends the changes through the standby's own Raft log. A replicated cursor tracks
how far the standby has got.

A change describes the effects of a command that already succeeded, so constraints and budgets are not checked again.
Index entries are not archived, so they are computed here. See docs/decisions/0180-a-standby-follows-the-archive.md.
"""

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from google.protobuf.message import DecodeError

from quiesce.errors import InvalidRequest, QuiesceError, StandbyStopped
from quiesce.indexing import build_index_entries, is_updated_by_writes, plan_index
from quiesce.internal.v1.change_log_pb2 import ApplyChangesRequest
from quiesce.internal.v1.peer_pb2 import Account
from quiesce.records.changes import (
    LINK_CHANGE_KIND,
    ChangePosition,
    apply_link_change,
    check_known_fields,
    get_link_change,
)
from quiesce.v1.changes_pb2 import (
    CLUSTER_ROLE_STANDBY,
    AccountChange,
    ArchiveCursor,
    Change,
    ClusterChange,
    OpenStatement,
    Replication,
    WatchResponse,
)
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.records_pb2 import RECORD_KIND_DOCUMENT
from quiesce_core._native import stored_records
from quiesce_core.schema.changes import SchemaResult
from quiesce_core.schema.compiled_schema import ClassPlan, CompiledSchema
from quiesce_core.schema.system import SYSTEM
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM
from quiesce_core.snapshot.containers import compute_digest
from quiesce_node.levels import can_store_undo_marker
from quiesce_node.state import databases, used_ids
from quiesce_node.state.index_changes import IndexChanges
from quiesce_node.state.pending import Changes
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META
from quiesce_node.store.index_entries import plan_index_changes

# A request stops early after touching this many bytes of old records and index keys, because a small change can touch
# large records. The limit affects the replicated state, so changing it requires a new cluster level.
_MAX_TOUCHED_BYTES = 8 << 20
# The list of open statements must be bounded, because a statement never finishes if its client fails.
_MAX_OPEN_STATEMENTS = 20
_OPEN_STATEMENT_TTL_MS = 3_600_000
# In a change, a deleted record has this kind.
_DELETED_KIND = 0


class _ClusterCounter(NamedTuple):
    """The counters of a record cluster, in the order that `PendingChanges.get_counter` uses."""

    next_position: int
    records: int


def apply_changes(working: WorkingState, request: ApplyChangesRequest, log_index: int) -> None:
    """Replay some or all of the changes in a request, and advance the cursor past them. The caller must flush first.

    The request is ignored unless it starts at the standby's cursor, so duplicates are harmless. Unlike other commands,
    this command is not atomic: after a failure, the standby keeps everything before the failing change.

    Raises:
        StandbyStopped: a change is inconsistent with the standby's data.
        StandbyOutdated: a change needs a newer version. This node must stop, because other replicas may apply it.
        InvalidRequest: the request is malformed.
    """
    replication = working.state.replication
    if replication.role != CLUSTER_ROLE_STANDBY or replication.cursor != request.after:
        return
    if not request.HasField("until"):
        # This is one part of a change that is too large for a message. Keep it until the final part arrives.
        working.pending.put(META, keys.CHANGE_PART_PREFIX + compute_digest(request.data), request.data)
        return

    applied_all = _apply_commands(working, _decode_changes(working, request), log_index)
    if applied_all:
        _set_cursor(working, request.until)
    if request.parts:
        working.pending.deleted_ranges.append((META, *keys.get_change_parts_range()))


def _decode_changes(working: WorkingState, request: ApplyChangesRequest) -> Sequence[Change]:
    """Join the previously stored parts with the request's own data, and decode the changes."""
    parts = [working.pending.get(META, keys.CHANGE_PART_PREFIX + digest) or b"" for digest in request.parts]
    if not all(parts):
        raise InvalidRequest(detail="the request refers to a part of a change that is not stored")
    try:
        message = WatchResponse.FromString(b"".join([*parts, request.data]))
    except DecodeError:
        raise InvalidRequest(detail="the changes cannot be decoded") from None
    check_known_fields(message)
    return message.changes


def _apply_commands(working: WorkingState, changes: Sequence[Change], log_index: int) -> bool:
    """Replay the primary's archived changes on this standby. Return whether all of them were applied.

    Changes with the same position in the primary's log came from one of its commands, and are applied atomically.
    The cursor records the last position replayed. Stopping early is not an error: the sender resends the rest,
    starting from the cursor. `log_index` is the current entry in the standby's own Raft log.
    """
    cursor = ArchiveCursor()
    cursor.CopyFrom(working.state.replication.cursor)
    touched_bytes = 0
    follows_definition = False
    changes_by_command = [list(group) for _, group in groupby(changes, key=_get_position)]
    for number, command_changes in enumerate(changes_by_command):
        first_change = command_changes[0]
        if _get_position(first_change) <= ChangePosition.from_message(cursor.position):
            raise _build_mismatch_error(first_change, "it is out of order")
        # A change to a database definition reads the store directly, where the unflushed effects of other changes
        # are not visible. It must therefore be the only command replayed in this call.
        is_definition = first_change.HasField("schema")
        if follows_definition or (is_definition and number > 0):
            return False
        if touched_bytes >= _MAX_TOUCHED_BYTES:
            # Bound the work per call. The request size does not, because a small change can touch large records.
            return False

        if is_definition:
            if not working.state.replication.source.with_users:
                _release_names(working, command_changes, log_index)
            for change in command_changes:
                if change.HasField("account"):
                    _apply_account(working, change.account, log_index)
                else:
                    _apply_definition(working, change, log_index)
            follows_definition = True
        elif len(command_changes) > 1:
            # Only a definition command can produce several changes, one per affected database or account.
            raise _build_mismatch_error(first_change, "its command unexpectedly contains several changes")
        elif first_change.HasField("account"):
            _apply_account(working, first_change.account, log_index)
        else:
            touched_bytes += _apply_records(working, first_change, log_index)

        cursor.position.CopyFrom(first_change.position)
        cursor.time_ms = first_change.time_ms
        _set_cursor(working, cursor, first_change)
        if not is_definition:
            # A rollback cannot undo the records just written. Move the savepoint here, so that a later failure does
            # not rewind the cursor to before them.
            working.set_savepoint()
    return True


def _get_position(change: Change) -> ChangePosition:
    return ChangePosition.from_message(change.position)


def _set_cursor(working: WorkingState, cursor: ArchiveCursor, change: Change | None = None) -> None:
    """Store the standby's archive cursor, and update the list of statements that have only been partly replayed.

    A statement can span several writes, and stays open until its last write arrives or it times out. `change` is the
    change that was just applied, if any.
    """
    replication = working.state.replication
    statements = []
    for statement in replication.open_statements:
        has_expired = statement.time_ms + _OPEN_STATEMENT_TTL_MS <= cursor.time_ms
        is_current = change is not None and change.statement_id == statement.statement_id
        if not has_expired and not is_current:
            statements.append(statement)
    if change is not None and change.statement_continues:
        statements.append(
            OpenStatement(statement_id=change.statement_id, database_id=change.database_id, time_ms=change.time_ms)
        )
    working.set_replication(
        Replication(
            role=CLUSTER_ROLE_STANDBY,
            source=replication.source,
            cursor=cursor,
            open_statements=statements[-_MAX_OPEN_STATEMENTS:],
        )
    )


def _build_mismatch_error(change: Change, problem: str) -> QuiesceError:
    subject = f"the change at position {_get_position(change)} in database `{change.database}`"
    return StandbyStopped(detail=f"{subject} cannot be applied because {problem}")


def _get_schema(working: WorkingState, change: Change) -> CompiledSchema:
    """Return the schema of the database that a change applies to, as it is before the change."""
    schema = working.state.databases.get(change.schema.former_name or change.database)
    if schema is None or schema.id != change.database_id or schema.name == SYSTEM:
        raise _build_mismatch_error(change, "the standby does not have that database")
    return schema


def _apply_account(working: WorkingState, change: AccountChange, log_index: int) -> None:
    if not working.state.replication.source.with_users:
        return
    # A change without its secret might be a revocation, so the user is removed. A restore does the same.
    if not change.secret:
        working.set_account(change.name, None)
        return
    try:
        account = Account.FromString(change.secret)
    except DecodeError:
        raise StandbyStopped(detail=f"the change to user `{change.name}` cannot be decoded") from None
    # Raise the version, so that a concurrent login on the standby cannot write back the old account.
    account.version = max(log_index, working.state.accounts.get(change.name, account).version + 1)
    working.set_account(change.name, account)


# --- records


def _apply_records(working: WorkingState, change: Change, log_index: int) -> int:
    """Replay one write, and commit it only if the resulting record counts and checksums match the primary's.

    Returns the number of bytes touched: the total size of the old records and the modified index keys.
    """
    schema = _get_schema(working, change)
    write_set = WriteSet(working.pending)
    indexes = IndexChanges()
    for columns in change.clusters:
        try:
            records = _write_records(write_set, schema.id, columns, log_index)
        except ValueError as error:
            raise _build_mismatch_error(change, f"in record cluster {columns.cluster}, {error}") from None
        plan = schema.get_cluster_plan(columns.cluster)
        if plan is not None and plan.indexes:
            _update_index_entries(indexes, plan, records, write_set.previous)
    indexes.apply_to(write_set)
    # Take the DICTIONARY key owners from the primary. The last writer wins, and a change omits the order of operations.
    write_set.indexes.update(_decode_key_owners(schema, change))
    write_set.finish()

    for columns in change.clusters:
        key = keys.checksum_key(schema.id, columns.cluster)
        # The write set has no new checksum if the write deleted all the records that it created.
        checksum = write_set.meta.get(key) or working.pending.get(META, key) or EMPTY_CHECKSUM
        _, count = write_set.get_counter(schema.id, columns.cluster)
        if (count, checksum) != (columns.records, columns.checksum):
            problem = f"the checksum of record cluster {columns.cluster} would differ from the primary's"
            raise _build_mismatch_error(change, problem)
    write_set.commit()

    index_bytes = sum(map(len, write_set.indexes))
    old_record_bytes = sum(map(len, filter(None, write_set.previous.values())))
    return index_bytes + old_record_bytes


def _write_records(write_set: WriteSet, database_id: int, columns: ClusterChange, log_index: int) -> Changes:
    """Add the primary's changes to one record cluster to a write set, and update that cluster's counters.

    Each row in `columns` is a complete record, a deletion, or a link change that is applied to the stored vertex.
    Returns the new values by record key, with None for deleted records.
    """
    cluster = columns.cluster
    positions = columns.positions[:]
    versions = columns.versions[:]
    kinds = columns.kinds[:]
    next_position, count = write_set.get_counter(database_id, cluster)

    records: Changes = {}
    are_full_records_of_one_kind = len(set(kinds)) == 1 and kinds[0] not in (_DELETED_KIND, LINK_CHANGE_KIND)
    if are_full_records_of_one_kind and min(positions) >= next_position:
        # Fast path for inserts: these positions were never used, so native code can add the records without any reads.
        prefix = keys.CLUSTER.pack(database_id, cluster)
        records.update(stored_records(prefix, kinds[0], positions, versions, columns.bodies[:]))
        count += len(records)
    else:
        rows = zip(positions, versions, kinds, columns.bodies, strict=True)
        for row, (position, version, kind, body) in enumerate(rows):
            key = keys.RECORD.pack(database_id, cluster, position)
            previous = write_set.get_record(key)
            if previous is not None:
                count -= 1
            if kind == _DELETED_KIND:
                records[key] = None
                continue
            count += 1
            if kind == LINK_CHANGE_KIND:
                vertex = bytearray(keys.split_record(previous)[2] if previous else b"")
                apply_link_change(vertex, get_link_change(columns, row))
                records[key] = keys.RECORD_HEADER.pack(version, RECORD_KIND_DOCUMENT) + vertex
            else:
                records[key] = keys.RECORD_HEADER.pack(version, kind) + body

    write_set.records.update(records)
    write_set.counters[database_id, cluster] = (columns.next_position, count)
    # Stamp each changed page (a range of positions) with the log index, so that the next backup reads it.
    for page in {position >> keys.PAGE_SHIFT for position in positions}:
        write_set.pages[keys.RECORD.pack(database_id, cluster, page)] = keys.STAMP.pack(log_index)
    write_set.raise_highest_version(database_id, cluster, max(versions, default=1))
    return records


def _update_index_entries(indexes: IndexChanges, plan: ClassPlan, records: Changes, previous: Changes) -> None:
    for key, value in records.items():
        rid = key[keys.DATABASE.size :]
        old_entries = _list_entries(plan, rid, previous.get(key))
        new_entries = _list_entries(plan, rid, value)
        for index, old_keys, new_keys in zip(plan.indexes, old_entries, new_entries, strict=True):
            indexes.replace_entries(index, rid, old_keys, new_keys)


def _list_entries(plan: ClassPlan, rid: bytes, value: bytes | None) -> list[list[bytes]]:
    """Return a stored record's keys for each index of its class. `value` is None if the record does not exist."""
    _, kind, body = keys.split_record(value) if value else (0, 0, b"")
    if kind != RECORD_KIND_DOCUMENT or plan.read_fields is None:
        return [[] for _ in plan.indexes]
    _, values = plan.read_fields(body)
    return [build_index_entries(index, values, plan.field_positions, rid, "the archive") for index in plan.indexes]


def _decode_key_owners(schema: CompiledSchema, change: Change) -> Changes:
    entries: Changes = {}
    for owner in change.key_owners:
        prefix = keys.INDEX.pack(schema.id, owner.index_id)
        if prefix not in schema.dictionary_prefixes:
            raise _build_mismatch_error(change, f"the standby has no DICTIONARY index with id {owner.index_id}")
        has_owner = owner.HasField("cluster")
        entries[prefix + owner.key] = keys.ENTRY_RID.pack(owner.cluster, owner.position) if has_owner else None
    return entries


# --- definitions


def _release_names(working: WorkingState, changes: Sequence[Change], log_index: int) -> None:
    """Update the grants of a standby's own users, which the primary does not know, for one of its commands."""
    # Below `GRANT_LEVEL`, a primary records no identity, and a database that replaces another one takes over its users.
    published = (change.schema.definition for change in changes if change.schema.published)
    heirs = {database.name: database for database in published if not (database.former_ids or database.copy_of)}
    for change in changes:
        if change.schema.dropped or change.schema.former_name:
            schema = _get_schema(working, change)
            databases.release_name(working, schema, "", log_index, heir=heirs.get(schema.name))


def _apply_definition(working: WorkingState, change: Change, log_index: int) -> None:
    """Replay a change that created, altered, renamed or dropped a database on the primary.

    Except for a drop, the change contains the complete new definition, which replaces the standby's definition.

    Raises:
        StandbyStopped: the standby's databases or record counts do not match the primary's.
    """
    if change.schema.dropped:
        databases.remove_database(working, _get_schema(working, change))
        return

    primary_definition = change.schema.definition
    # This frees the name but keeps the records. For a new database, it allocates an id and returns an empty schema.
    old_schema = _remove_old_definition(working, change)
    database_id = old_schema.id
    if primary_definition.id != database_id or primary_definition.name in working.state.databases:
        raise _build_mismatch_error(change, "the database name or id conflicts with the standby's databases")
    primary_counters = _extract_counters(primary_definition)
    _check_record_counts(working, change, primary_counters)

    definition = _build_local_definition(working, old_schema, change)
    definition.changed_at = log_index
    new_schema = working.set_database(definition, old_schema)
    _migrate_data(working, old_schema, new_schema, list(change.schema.dropped_clusters))

    # Adopt the primary's next ids and positions, so that the standby does not reuse any of them after a promotion.
    allocation = primary_definition.allocation
    working.set_next_ids(database_id, allocation.next_cluster, allocation.next_index)
    for cluster, counter in sorted(primary_counters.items()):
        if counter != working.pending.get_counter(database_id, cluster):
            working.pending.set_counter(database_id, cluster, counter)


def _remove_old_definition(working: WorkingState, change: Change) -> CompiledSchema:
    """Remove and return the definition that a change replaces. This frees the database name, but keeps the records.

    If the change creates the database, allocate an id for it and return an empty definition instead.
    """
    if change.schema.created:
        return CompiledSchema(Database(id=working.allocate_database_id()))
    old_schema = _get_schema(working, change)
    if change.schema.former_name:
        used_ids.remember_used_ids(working, old_schema)
    working.remove_database(old_schema.name)
    return old_schema


def _extract_counters(definition: Database) -> dict[int, _ClusterCounter]:
    """Return the counters in a definition by record cluster id, including record clusters that no longer exist."""
    counters = {}
    for cluster_id, next_position in definition.allocation.dropped_clusters.items():
        counters[cluster_id] = _ClusterCounter(next_position, records=0)
    for cluster in definition.clusters:
        counters[cluster.id] = _ClusterCounter(cluster.next_position, cluster.records)
    return counters


def _check_record_counts(working: WorkingState, change: Change, primary_counters: dict[int, _ClusterCounter]) -> None:
    """Check that every record cluster that the change does not drop contains as many records as on the primary."""
    database_id = change.schema.definition.id
    for cluster in sorted(primary_counters.keys() - change.schema.dropped_clusters):
        if working.pending.get_record_count(database_id, cluster) != primary_counters[cluster].records:
            problem = f"the number of records in record cluster {cluster} differs from the primary's"
            raise _build_mismatch_error(change, problem)


def _build_local_definition(working: WorkingState, old: CompiledSchema, change: Change) -> Database:
    """Convert the primary's definition in a change to the definition that the standby stores.

    Counters are removed, because they are stored separately. Index builds also differ. The standby does not receive
    index entries (except for DICTIONARY indexes), so it repeats each build. An index goes through three states:

    1. `build.on_primary` is set: the primary is building it, and the standby waits.
    2. `build` is present without `on_primary`: the primary has finished, and the standby is building it.
    3. `build` is absent: the index is complete on both.

    `old` is the standby's current schema. When a DICTIONARY build ends, its cleanup is queued in `working`.
    """
    definition = Database()
    definition.CopyFrom(change.schema.definition)
    definition.ClearField("allocation")
    if not can_store_undo_marker(working.state.level):
        definition.ClearField("unfinished_undo")
    for cluster in definition.clusters:
        cluster.next_position = 0
        cluster.records = 0

    old_indexes = {index.id: index for index in old.definition.indexes}
    _, next_index_id = working.get_next_ids(old.id)
    for index in definition.indexes:
        local_index = old_indexes.get(index.id)
        existed_before = index.id < next_index_id
        if local_index is None and existed_before and is_updated_by_writes(index):
            raise _build_mismatch_error(change, f"the standby was restored without index `{index.name}`")
        if index.HasField("build"):
            # Wait for the primary. A local build could run into duplicates that the primary's build never sees.
            index.build.on_primary = True
        elif local_index is not None and local_index.HasField("build"):
            # The index is complete on the primary, but not yet here.
            if plan_index(old.id, index).replaces_duplicates:
                # A DICTIONARY index needs no local build, because its entries are archived and were already replayed.
                # Only delete the build's progress key and tombstones.
                working.pending.deleted_ranges.append((INDEXES, *keys.get_build_range(old.id, index.id)))
            else:
                # Let the local build run, and keep the index unavailable to queries until it finishes.
                index.build.CopyFrom(local_index.build)
                index.build.on_primary = False
                index.maintained = False
    return definition


def _migrate_data(working: WorkingState, old: CompiledSchema, new: CompiledSchema, dropped_clusters: list[int]) -> None:
    """Drop records and update indexes for a schema change. The primary's budget has already bounded this work."""
    old_index_ids = {part.id for part in old.parts.indexes if part.is_updated_by_writes}
    new_index_ids = {part.id for part in new.parts.indexes if part.is_updated_by_writes}
    filled_clusters = set(working.list_filled_clusters(old.id, old.clusters))
    migration = plan_index_changes(old, new, filled_clusters, dropped_clusters)
    immediate_fills = [(index, clusters) for index, clusters in migration.fills if not index.is_building]
    result = SchemaResult(
        new.definition,
        # The migration does not use the next ids.
        next_cluster=0,
        next_index=0,
        dropped_clusters=dropped_clusters,
        dropped_indexes=sorted(old_index_ids - new_index_ids),
    )
    databases.migrate_data_to_schema(working, result, migration._replace(fills=immediate_fills))
