"""Applies the changes of the primary's archive on a standby, and compares each result with the primary's checksums.

A change is an effect, so constraints and budgets are not checked again. Index entries are computed here, because
changes lack them. See docs/decisions/0180-a-standby-follows-the-archive.md.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from google.protobuf.message import DecodeError

from quiesce import reasons
from quiesce.errors import InvalidRequest, QuiesceError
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
from quiesce_node.state import databases, used_ids
from quiesce_node.state.index_changes import IndexChanges
from quiesce_node.state.pending import Changes
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META
from quiesce_node.store.index_entries import plan_index_changes

# A request ends early after this many bytes of old records and index keys, because small changes may touch large
# records. This is a rule of the replicated state: a change needs a new level.
_MAX_TOUCHED_BYTES = 8 << 20
# A statement whose client has failed never gets its last write, so the list of open statements needs these bounds.
_MAX_OPEN_STATEMENTS = 20
_OPEN_STATEMENT_TTL_MS = 3_600_000


def apply_changes(working: WorkingState, request: ApplyChangesRequest, log_index: int) -> None:
    """Apply the first commands in a request, or all, and move the cursor. All earlier changes must be in the store.

    Unlike other commands, one that fails keeps a part of its work: the standby stops just before the failing change.

    Raises:
        StandbyStopped: a change does not fit the state.
        StandbyOutdated: a change needs a newer version. The node must stop, because other replicas may apply it.
        InvalidRequest: the request is malformed.
    """
    replication = working.state.replication
    if replication.role != CLUSTER_ROLE_STANDBY or replication.cursor != request.after:
        return
    if not request.HasField("until"):
        working.pending.put(META, keys.CHANGE_PART_PREFIX + compute_digest(request.data), request.data)
        return
    if _apply_commands(working, _decode_changes(working, request), log_index):
        _set_cursor(working, request.until)
    if request.parts:
        working.pending.deleted_ranges.append((META, *keys.get_change_parts_range()))


def _decode_changes(working: WorkingState, request: ApplyChangesRequest) -> Sequence[Change]:
    parts = [working.pending.get(META, keys.CHANGE_PART_PREFIX + digest) or b"" for digest in request.parts]
    if not all(parts):
        raise InvalidRequest(detail="a part of the changes is not stored")
    try:
        message = WatchResponse.FromString(b"".join([*parts, request.data]))
    except DecodeError:
        raise InvalidRequest(detail="the changes cannot be decoded") from None
    check_known_fields(message)
    return message.changes


def _apply_commands(working: WorkingState, changes: Sequence[Change], log_index: int) -> bool:
    """Apply the changes of the primary's commands, each command all or none. Return whether none is left."""
    cursor = ArchiveCursor()
    touched_bytes = 0
    cursor.CopyFrom(working.state.replication.cursor)
    commands = [list(group) for _, group in groupby(changes, key=_get_position)]
    for number, command in enumerate(commands):
        first = command[0]
        if _get_position(first) <= ChangePosition.from_message(cursor.position):
            raise _build_mismatch_error(first, "it is out of order")
        # A definition reads and changes the store directly, so no other change may be pending before or after it.
        is_definition = first.HasField("schema")
        if number and (is_definition or commands[number - 1][0].HasField("schema")):
            return False
        if touched_bytes >= _MAX_TOUCHED_BYTES:
            return False
        if is_definition:
            for change in command:
                _apply_definition(working, change, log_index)
        elif command[1:]:
            raise _build_mismatch_error(first, "its command has several changes")
        elif first.HasField("account"):
            _apply_account(working, first.account, log_index)
        else:
            touched_bytes += _apply_records(working, first, log_index)
        cursor.position.CopyFrom(first.position)
        cursor.time_ms = first.time_ms
        _set_cursor(working, cursor, first)
        if not is_definition:
            # A savepoint: a committed WriteSet cannot be rolled back, so its cursor must stay, too.
            working.begin_command()
    return True


def _get_position(change: Change) -> ChangePosition:
    return ChangePosition.from_message(change.position)


def _set_cursor(working: WorkingState, cursor: ArchiveCursor, change: Change | None = None) -> None:
    """Move the cursor, and track the unfinished statements. `change` is the one that has just been applied."""
    replication = working.state.replication
    statements = [
        statement
        for statement in replication.open_statements
        if statement.time_ms + _OPEN_STATEMENT_TTL_MS > cursor.time_ms
        and (change is None or change.statement_id != statement.statement_id)
    ]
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
    return reasons.standby_stopped(detail=f"{subject} does not fit: {problem}")


def _get_schema(working: WorkingState, change: Change) -> CompiledSchema:
    """Return the database of a change, as it is before the change."""
    schema = working.state.databases.get(change.schema.former_name or change.database)
    if schema is None or schema.id != change.database_id or schema.name == SYSTEM:
        raise _build_mismatch_error(change, "the standby does not have that database")
    return schema


def _apply_account(working: WorkingState, change: AccountChange, log_index: int) -> None:
    if not working.state.replication.source.with_users:
        return
    # Without its secret, the change may be a revocation. So the user is left out, as in a restore.
    if not change.secret:
        working.set_account(change.name, None)
        return
    try:
        account = Account.FromString(change.secret)
    except DecodeError:
        raise reasons.standby_stopped(detail=f"the change of user `{change.name}` cannot be decoded") from None
    # A log-in on the standby that has read the old account must not write it back.
    account.version = max(log_index, working.state.accounts.get(change.name, account).version + 1)
    working.set_account(change.name, account)


# --- records


def _apply_records(working: WorkingState, change: Change, log_index: int) -> int:
    """Apply and verify the records and key owners of a change. Return the bytes of old records and of index keys."""
    schema = _get_schema(working, change)
    write_set = WriteSet(working.pending)
    indexes = IndexChanges()
    for columns in change.clusters:
        try:
            records = _write_records(write_set, schema.id, columns, log_index)
        except ValueError as error:
            raise _build_mismatch_error(change, f"in record cluster {columns.cluster}, {error}") from None
        if (plan := schema.get_cluster_plan(columns.cluster)) is not None and plan.indexes:
            _update_index_entries(indexes, plan, records, write_set.previous)
    indexes.apply_to(write_set)
    # The last writer owns the key of a DICTIONARY index, and only the primary knows the order within a write.
    write_set.indexes.update(_decode_key_owners(schema, change))
    write_set.finish()
    for columns in change.clusters:
        key = keys.checksum_key(schema.id, columns.cluster)
        # A write that deletes the records which it has created only moves the next position.
        checksum = write_set.meta.get(key) or working.pending.get(META, key) or EMPTY_CHECKSUM
        _, count = write_set.get_counter(schema.id, columns.cluster)
        if (count, checksum) != (columns.records, columns.checksum):
            problem = f"record cluster {columns.cluster} would not have the checksum that it has on the primary"
            raise _build_mismatch_error(change, problem)
    write_set.commit()
    return sum(map(len, write_set.indexes)) + sum(map(len, filter(None, write_set.previous.values())))


def _write_records(write_set: WriteSet, database_id: int, columns: ClusterChange, log_index: int) -> Changes:
    """Add the records of one record cluster to a draft, with their counters and page stamps, and return them."""
    cluster = columns.cluster
    positions = columns.positions[:]
    versions = columns.versions[:]
    kinds = columns.kinds[:]
    next_position, count = write_set.get_counter(database_id, cluster)
    records: Changes = {}
    if len(set(kinds)) == 1 and kinds[0] not in (0, LINK_CHANGE_KIND) and min(positions) >= next_position:
        # No record has had these positions, so nothing is read, and no Python code runs for each record.
        prefix = keys.CLUSTER.pack(database_id, cluster)
        records.update(stored_records(prefix, kinds[0], positions, versions, columns.bodies[:]))
        count += len(records)
    else:
        rows = zip(positions, versions, kinds, columns.bodies, strict=True)
        for row, (position, version, kind, body) in enumerate(rows):
            key = keys.RECORD.pack(database_id, cluster, position)
            previous = write_set.get_record(key)
            count += bool(kind) - (previous is not None)
            if kind == LINK_CHANGE_KIND:
                vertex = bytearray(keys.split_record(previous)[2] if previous else b"")
                apply_link_change(vertex, get_link_change(columns, row))
                records[key] = keys.RECORD_HEADER.pack(version, RECORD_KIND_DOCUMENT) + vertex
            else:
                records[key] = keys.RECORD_HEADER.pack(version, kind) + body if kind else None
    write_set.records.update(records)
    write_set.counters[database_id, cluster] = (columns.next_position, count)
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
    """Return the keys of a stored record in each index of its class. None stands for an absent record."""
    _, kind, body = keys.split_record(value) if value else (0, 0, b"")
    if kind != RECORD_KIND_DOCUMENT or plan.read_fields is None:
        return [[] for _ in plan.indexes]
    _, values = plan.read_fields(body)
    return [build_index_entries(index, values, plan.field_positions, rid, "the archive") for index in plan.indexes]


def _decode_key_owners(schema: CompiledSchema, change: Change) -> Changes:
    entries: Changes = {}
    for owner in change.key_owners:
        if (prefix := keys.INDEX.pack(schema.id, owner.index_id)) not in schema.dictionary_prefixes:
            raise _build_mismatch_error(change, f"the standby has no DICTIONARY index with the id {owner.index_id}")
        has_owner = owner.HasField("cluster")
        entries[prefix + owner.key] = keys.ENTRY_RID.pack(owner.cluster, owner.position) if has_owner else None
    return entries


# --- definitions


def _apply_definition(working: WorkingState, change: Change, log_index: int) -> None:
    """Create, change, rename or drop a database."""
    primary_definition = change.schema.definition
    if change.schema.dropped:
        databases.remove_database(working, _get_schema(working, change))
        return
    if change.schema.created:
        old = CompiledSchema(Database(id=working.allocate_database_id()))
    else:
        old = _get_schema(working, change)
        if change.schema.former_name:
            used_ids.remember_used_ids(working, old)
        working.remove_database(old.name)
    if primary_definition.id != old.id or primary_definition.name in working.state.databases:
        raise _build_mismatch_error(change, "the standby has used its name or its id differently")
    counters = {cluster: (position, 0) for cluster, position in primary_definition.allocation.dropped_clusters.items()}
    counters |= {cluster.id: (cluster.next_position, cluster.records) for cluster in primary_definition.clusters}
    for cluster in sorted(counters.keys() - change.schema.dropped_clusters):
        if working.pending.get_counter(old.id, cluster)[1] != counters[cluster][1]:
            raise _build_mismatch_error(change, f"record cluster {cluster} has another number of records")
    definition = _build_local_definition(working, old, change)
    definition.changed_at = log_index
    _migrate_data(working, old, working.set_database(definition), change.schema.dropped_clusters[:])
    working.set_next_ids(old.id, primary_definition.allocation.next_cluster, primary_definition.allocation.next_index)
    for cluster, counter in sorted(counters.items()):
        if counter != working.pending.get_counter(old.id, cluster):
            working.pending.set_counter(old.id, cluster, counter)


def _build_local_definition(working: WorkingState, old: CompiledSchema, change: Change) -> Database:
    """Return the definition in a change as the standby stores it: without counters, and with its own index builds."""
    definition = Database()
    definition.CopyFrom(change.schema.definition)
    definition.ClearField("allocation")
    for cluster in definition.clusters:
        cluster.next_position = cluster.records = 0
    old_indexes = {index.id: index for index in old.definition.indexes}
    _, next_index = working.get_next_ids(old.id)
    for index in definition.indexes:
        before = old_indexes.get(index.id)
        if before is None and index.id < next_index and is_updated_by_writes(index):
            raise _build_mismatch_error(change, f"the standby was restored without index `{index.name}`")
        if index.HasField("build"):
            # The standby waits with its own build, which could meet duplicates that the primary's never sees.
            index.build.on_primary = True
        elif before is not None and before.HasField("build"):
            if plan_index(old.id, index).replaces_duplicates:
                # All its entries have come as key owners.
                working.pending.deleted_ranges.append((INDEXES, *keys.get_build_range(old.id, index.id)))
            else:
                index.build.CopyFrom(before.build)
                index.maintained = index.build.on_primary = False
    return definition


def _migrate_data(working: WorkingState, old: CompiledSchema, new: CompiledSchema, dropped_clusters: list[int]) -> None:
    """Drop records and move index entries, as the primary did within the budget of its schema change."""
    old_ids, new_ids = (
        {index.id for index in schema.definition.indexes if is_updated_by_writes(index)} for schema in (old, new)
    )
    filled_clusters = set(working.list_filled_clusters(old.id, old.clusters))
    fills, additions, removals = plan_index_changes(old, new, filled_clusters, dropped_clusters)
    fills = [(index, clusters) for index, clusters in fills if not index.is_building]
    result = SchemaResult(new.definition, 0, 0, dropped_clusters, dropped_indexes=sorted(old_ids - new_ids))
    databases.migrate_data_to_schema(working, result, fills, additions, removals)
