"""Writes the change log, which feeds continuous backup and watches, and applies the commands that enable and trim it.

Each change is written in the same batch as the data that it describes, so all replicas store the same changes, even
after a crash. There are two hooks: `record_write` for writes, and `record_command` for all other commands. Both inspect
the command's effects rather than the request, so new operations and database commands need no new code here.

Both hooks raise ChangeTooLarge if a change would not fit in a change file, because it would block archiving forever.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from quiesce.errors import ChangeLogOff, ChangeTooLarge, InvalidRequest
from quiesce.internal.v1.peer_pb2 import Command, TrimChanges
from quiesce.limits import CHANGE_BYTES, CHANGE_KEYS_BYTES
from quiesce.records.changes import ChangePosition, derive_statement_id
from quiesce.v1.changes_pb2 import AccountChange, Change, LogEvent
from quiesce.v1.databases_pb2 import Database
from quiesce_core._native import encode_change
from quiesce_core.base.log_time import CLOCK_TOLERANCE_MS, MAX_LOG_TIME_MS
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.system import SYSTEM
from quiesce_core.schema.write_budget import WriteBudget
from quiesce_node.levels import counts_dropped_records, guards_security_classes, uses_undo_marker
from quiesce_node.state.change_details import (
    count_dropped_records,
    encode_updated_fields,
    list_schema_edits,
    moves_records_between_classes,
)
from quiesce_node.state.pending import Changes
from quiesce_node.state.working import WorkingState, WriteSet
from quiesce_node.store import keys
from quiesce_node.store.change_log import CHANGE_KEY, KEYS_END, ChangeKey, ChangeLogState, get_key_after
from quiesce_node.store.engine import CHANGES, META, RECORDS
from quiesce_node.store.metadata import StoreState

# The maximum encoding overhead of a `KeyOwnerChange`, in addition to the length of the stored key.
_KEY_OWNER_BYTES = 24


# --- change log commands


def apply_change_log_command(working: WorkingState, command: Command, position: ChangePosition) -> None:
    """Apply `set_change_log`, `record_archived` or `trim_changes`.

    Raises:
        ChangeLogOff, InvalidRequest: `record_archived` failed because the change log is off or the position is invalid.
    """
    if command.HasField("record_archived"):
        _record_archived(working, ChangePosition.from_message(command.record_archived), position)
    elif command.HasField("trim_changes"):
        _trim_changes(working, command.trim_changes)
    elif not command.set_change_log.enabled:
        delete_change_log(working)
    elif working.state.change_log is None:
        _create_change_log(working, command, position, command.set_change_log.limit_bytes)


def begin_at_promotion(working: WorkingState, command: Command, position: ChangePosition) -> None:
    """Enable the change log on a promoted standby, so that it continues the old primary's history without a gap.

    The promotion event proves to archive readers that this cluster made no earlier writes that could be missing. The
    leader sets the size limit the next time it checks for changes to trim.
    """
    _create_change_log(working, command, position.previous(), limit_bytes=0)
    append_event(working, position, LogEvent(promoted=True))


def _create_change_log(working: WorkingState, command: Command, after: ChangePosition, limit_bytes: int) -> None:
    working.store.engine.create_change_family()
    time_ms = _get_calendar_ms(command)
    working.set_change_log(
        ChangeLogState(
            enabled_at=after,
            complete_after=after,
            last=after,
            limit_bytes=limit_bytes,
            time_ms=time_ms,
            clock_ms=time_ms,
        )
    )


def delete_change_log(working: WorkingState) -> None:
    """Disable the change log and delete its contents. The caller must flush both before and after this call."""
    if working.state.change_log is not None:
        working.pending.deleted_ranges.append((CHANGES, b"", KEYS_END))
        working.set_change_log(None)


def _record_archived(working: WorkingState, archived: ChangePosition, position: ChangePosition) -> None:
    state = working.state.change_log
    if state is None:
        raise ChangeLogOff
    if archived >= position:
        raise InvalidRequest(detail=f"position {archived} cannot be archived, because the log ends at {position}")
    working.set_change_log(replace(state, archived=max(state.archived, archived)))


def _trim_changes(working: WorkingState, request: TrimChanges) -> None:
    """Delete the changes up to `request.through`, and store the new size limit. The caller must flush first."""
    state = working.state.change_log
    if state is None:
        return
    through = min(ChangePosition.from_message(request.through), state.last)
    if through > state.complete_after:
        end_key = get_key_after(through)
        oldest = next(working.store.engine.scan(CHANGES, end_key, KEYS_END), None)
        # Use the stored end offset, because this command may have added a clock jump event that is not flushed yet.
        stored_end_offset = (working.store.state.change_log or state).end_offset
        begin_offset = stored_end_offset if oldest is None else ChangeKey.unpack(oldest[0]).offset
        working.pending.deleted_ranges.append((CHANGES, b"", end_key))
        state = replace(state, complete_after=through, begin_offset=begin_offset)
    working.set_change_log(replace(state, limit_bytes=request.limit_bytes))


def _get_calendar_ms(command: Command) -> int:
    """Return when a command was proposed, in Unix milliseconds, according to the clocks of a majority of the nodes."""
    return min(max(command.time_ms - command.clock_lead_ms, 0), MAX_LOG_TIME_MS)


def advance_time(working: WorkingState, command: Command, log_index: int, number: int) -> None:
    """Advance the change log's time to a command's timestamp, and record an event if the clocks may have jumped.

    Jumps are detected here rather than in the archiver, because the archiver may not be running when they happen.
    """
    state = working.state.change_log
    # Most commands have the same timestamp as their predecessor. Unless the log time is ahead of the clocks, an older
    # timestamp only means that the command was delayed.
    if state is None or (command.time_ms <= state.clock_ms and not command.clock_lead_ms):
        return
    before_ms = state.clock_ms
    now_ms = _get_calendar_ms(command)
    working.set_change_log(replace(state, time_ms=max(state.time_ms, now_ms), clock_ms=now_ms))

    disables_log = command.HasField("set_change_log") and not command.set_change_log.enabled
    if before_ms and abs(now_ms - before_ms) > CLOCK_TOLERANCE_MS and not disables_log:
        event = LogEvent(clock_before_ms=before_ms, clock_after_ms=now_ms, clock_jumped=command.clock_jumped)
        append_event(working, ChangePosition(log_index, number), event)


def append_event(working: WorkingState, position: ChangePosition, event: LogEvent) -> None:
    """Append an event, such as a clock jump or a promotion, as a hidden change. The change log must be enabled."""
    state = working.state.change_log
    if state is None:
        raise AssertionError
    change = Change(position=position.to_message(), time_ms=state.time_ms, hidden=True, event=event)
    _append_change(working, state, position, change.SerializeToString(deterministic=True))


# --- writes


def record_write(
    working: WorkingState,
    command: Command,
    position: ChangePosition,
    schema: CompiledSchema,
    write_set: WriteSet,
    budget: WriteBudget,
) -> None:
    """Append the effects of a write to the change log, unless it changed no records or wrote to the system database.

    The change log must be enabled, and the caller must commit `write_set` immediately afterwards.
    """
    if not write_set.records or schema.name == SYSTEM:
        return
    state = working.state.change_log
    if state is None:
        raise AssertionError

    log_index, number = position
    statement_id = command.write.statement_id or derive_statement_id(log_index, number, state.time_ms)
    value = encode_change(
        (log_index, number, state.time_ms, schema.id, schema.name, command.user, statement_id),
        write_set.records,
        write_set.previous,
        write_set.link_changes,
        schema.cluster_labels,
        write_set.get_counter,
        # `WriteSet.finish` put the new checksum of each modified record cluster in here.
        write_set.meta,
    )

    # The optional fields can simply be appended, because concatenated protobuf messages decode as one message.
    if command.write.undoes:
        value += Change(undoes=command.write.undoes).SerializeToString(deterministic=True)
    if command.write.HasField("undoes_period"):
        value += Change(undoes_period=command.write.undoes_period).SerializeToString(deterministic=True)
    if schema.dictionary_prefixes:
        # A DICTIONARY index key points to its last writer (its owner), which cannot be derived from the records.
        owners = Change()
        _add_key_owners(owners, schema, write_set.indexes)
        value += owners.SerializeToString(deterministic=True)
    if command.write.statement_continues:
        value += Change(statement_continues=True).SerializeToString()
    if schema.security and guards_security_classes(working.state.level):
        # A watch could not find this out later, when the class or the database may have been dropped.
        changed_clusters = {keys.RECORD.unpack(key)[1] for key in write_set.pages}
        value += Change(
            security_clusters=sorted(changed_clusters & schema.security.clusters.keys())
        ).SerializeToString()
    if write_set.previous:
        # The write read existing records, so it may have updated some.
        value += encode_updated_fields(schema, write_set, budget)

    _check_change_size(len(value))
    _append_change(working, state, position, value)


def _check_change_size(size_bytes: int) -> None:
    if size_bytes > CHANGE_BYTES:
        raise ChangeTooLarge(size=size_bytes, unit="bytes", limit=CHANGE_BYTES)


def check_dictionary_keys(entry_keys: Iterable[bytes]) -> None:
    """Raise ChangeTooLarge if these keys do not fit in one change. A small request can modify gigabytes of keys."""
    size_bytes = sum(len(key) + _KEY_OWNER_BYTES for key in entry_keys)
    if size_bytes > CHANGE_KEYS_BYTES:
        raise ChangeTooLarge(size=size_bytes, unit="bytes of DICTIONARY keys", limit=CHANGE_KEYS_BYTES)


def _add_key_owners(change: Change, schema: CompiledSchema, entries: Changes) -> None:
    """Add the modified DICTIONARY index entries to `change`, because they cannot be derived from the records."""
    prefix_size = keys.INDEX.size
    entry_keys = [
        key for key in entries if key[:prefix_size] in schema.dictionary_prefixes and keys.is_index_entry(key)
    ]
    check_dictionary_keys(entry_keys)
    for key in sorted(entry_keys):
        _, index_id = keys.INDEX.unpack_from(key)
        owner = change.key_owners.add(index_id=index_id, key=key[prefix_size:])
        if (rid := entries[key]) is not None:
            owner.cluster, owner.position = keys.ENTRY_RID.unpack(rid)


def _append_change(working: WorkingState, state: ChangeLogState, position: ChangePosition, value: bytes) -> None:
    key = CHANGE_KEY.pack(*position, state.end_offset, state.time_ms)
    working.pending.put(CHANGES, key, value)
    working.set_change_log(replace(state, last=position, end_offset=state.end_offset + len(key) + len(value)))


# --- other commands


def record_command(
    working: WorkingState,
    command: Command,
    position: ChangePosition,
    state_before: StoreState,
    index_entries: Changes,
) -> None:
    """Append the effects of a command other than a write to the change log.

    This covers accounts, checkpoints, database definitions and DICTIONARY keys. Call it after applying the command to
    `working`, but before flushing. The change log must be enabled. `state_before` is the state before the command,
    and `index_entries` are the index entries that it modified.
    """
    if command.HasField("change_account"):
        change = _build_account_change(working, command.change_account.account.user.name)
        _append_command_change(working, command, position, change)
    if command.HasField("checkpoint"):
        append_event(working, position, LogEvent(checkpoint_log_time_ms=working.state.log_time_ms))

    # The state is immutable, so an identical object means that nothing changed.
    if state_before.databases is working.state.databases and not index_entries:
        return
    changes = _build_database_changes(working, state_before.databases, index_entries)
    # A database that an import made visible (published) comes last: the one it replaces must give up the name first.
    changes.sort(key=lambda change: change.schema.published)
    # A database that has gained or lost its name may have changed grants.
    if state_before.accounts is not working.state.accounts:
        for name, account in sorted(working.state.accounts.items()):
            if account is not state_before.accounts[name]:
                changes.append(_build_account_change(working, name))
                changes[-1].follows_schema = True
    _check_change_size(sum(change.ByteSize() for change in changes))
    for change in changes:
        _append_command_change(working, command, position, change)


def _build_account_change(working: WorkingState, name: str) -> Change:
    account = working.state.accounts.get(name)
    secret = b"" if account is None else account.SerializeToString(deterministic=True)
    return Change(hidden=True, account=AccountChange(name=name, deleted=account is None, secret=secret))


def _build_database_changes(
    working: WorkingState, databases_before: Mapping[str, CompiledSchema], index_entries: Changes
) -> list[Change]:
    """Return one change for each user database whose definition or DICTIONARY keys the current command modified."""
    before = {schema.id: schema for schema in databases_before.values()}
    after = {schema.id: schema for schema in working.state.databases.values()}
    changes = []
    for database_id, schema in sorted((before | after).items()):
        change = Change(database_id=database_id, database=schema.name, hidden=True)
        if before.get(database_id) is not after.get(database_id):
            _describe_definition_change(working, change, before.get(database_id), after.get(database_id))
            if database_id in before and not change.hidden and counts_dropped_records(working.state.level):
                dropped_ids = schema.clusters if change.schema.dropped else change.schema.dropped_clusters
                change.schema.dropped_records.extend(count_dropped_records(working, before[database_id], dropped_ids))
        if index_entries and schema.dictionary_prefixes:
            _add_key_owners(change, schema, index_entries)
        if schema.name != SYSTEM and (change.HasField("schema") or change.key_owners):
            changes.append(change)
    return changes


def _append_command_change(working: WorkingState, command: Command, position: ChangePosition, change: Change) -> None:
    state = working.state.change_log
    if state is None:
        raise AssertionError
    change.position.index, change.position.number = position
    change.time_ms = state.time_ms
    change.user = command.user
    # Of the commands other than writes, only the schema step of an undo is a part of a larger statement.
    undo_step = command.replace_definition
    change.statement_id = undo_step.statement_id or derive_statement_id(*position, state.time_ms)
    change.statement_continues = undo_step.statement_continues
    if change.hidden and undo_step.statement_id and uses_undo_marker(command):
        # A step that only changes `unfinished_undo` still begins or ends its statement.
        change.hidden = False
        change.schema.edits.append("mark undo as unfinished" if undo_step.statement_continues else "finish undo")
    change.undoes.extend(undo_step.undoes)
    if undo_step.HasField("undoes_period"):
        change.undoes_period.CopyFrom(undo_step.undoes_period)
    _append_change(working, state, position, change.SerializeToString(deterministic=True))


def _describe_definition_change(
    working: WorkingState, change: Change, old: CompiledSchema | None, new: CompiledSchema | None
) -> None:
    """Fill in `change.schema` for a database that was created (`old` is None), dropped (`new` is None) or altered.

    Also sets `change.hidden`, which is true if clients cannot see the effect, for example during an import.
    """
    described = change.schema
    if new is None:
        described.dropped = True
        described.rescan = True
        change.hidden = old is None or old.importing
        return

    _copy_full_definition(working, new, described.definition)
    if old is None:
        described.created = True
        described.rescan = True
        change.hidden = new.importing
    else:
        _describe_altered_database(change, old, new, _find_dropped_clusters(working))


def _find_dropped_clusters(working: WorkingState) -> set[int]:
    """Return the ids of the record clusters that the current command dropped.

    They are taken from the pending range deletions, because comparing definitions would miss a record cluster that was
    dropped and then recreated.
    """
    dropped_clusters = set()
    for family, begin, _ in working.pending.deleted_ranges:
        if family == RECORDS and len(begin) == keys.CLUSTER.size:
            _, cluster = keys.CLUSTER.unpack(begin)
            dropped_clusters.add(cluster)
    return dropped_clusters


def _describe_altered_database(
    change: Change, old: CompiledSchema, new: CompiledSchema, dropped_clusters: set[int]
) -> None:
    """Summarize the difference between two definitions of a database in `change`, for watchers of the change log.

    Watchers are clients that follow record changes. Besides what was renamed, dropped or published (made visible at
    the end of an import), this sets two flags for them:

    * `hidden`: nothing that clients can see has changed, so watchers do not receive this change.
    * `rescan`: records appeared, disappeared or moved without individual changes, so watchers must read them again.
    """
    summary = change.schema
    summary.published = old.importing and not new.importing
    summary.former_name = "" if old.name == new.name else old.name
    summary.dropped_clusters.extend(sorted(dropped_clusters))

    kept_clusters = new.clusters.keys() - dropped_clusters
    for cluster in old.parts.clusters:
        if cluster.importing and cluster.id in kept_clusters and not new.clusters[cluster.id].importing:
            summary.published_clusters.append(cluster.id)

    visible_clusters = {cluster.id for cluster in old.parts.clusters if not cluster.importing}
    dropped_visible = dropped_clusters & visible_clusters
    affected_classes = {old.owners[cluster_id].name for cluster_id in dropped_visible if cluster_id in old.owners}
    summary.dropped_from_classes.extend(sorted(affected_classes))

    change.hidden = new.importing or (not dropped_visible and _get_visible_part(old) == _get_visible_part(new))
    if summary.published or summary.former_name:
        summary.rescan = True
    elif not change.hidden:
        adds_or_removes_records = bool(dropped_visible or summary.published_clusters)
        summary.rescan = adds_or_removes_records or moves_records_between_classes(old, new)
        summary.edits.extend(list_schema_edits(old, new))


def _get_visible_part(schema: CompiledSchema) -> list[object]:
    """Return a definition without what a merge's first steps change, and without the marker of an undo."""
    parts = schema.parts
    header = parts.copy_header()
    header.changed_at = 0
    header.ClearField("unfinished_undo")
    clusters = [cluster.encoded for cluster in parts.clusters if not cluster.importing]
    return [header, clusters, parts.classes.encodings, parts.indexes.encodings]


def _copy_full_definition(working: WorkingState, schema: CompiledSchema, message: Database) -> None:
    """Fill `message` with a definition, its counters and its id allocation, like `SnapshotReader.list_databases`."""
    working.copy_definition_with_counters(schema, message)
    pending = working.pending
    # Counters outlive their record cluster, so any counter without a definition belongs to a dropped record cluster.
    stored_rows = working.store.engine.scan(META, *keys.get_counters_range(schema.id))
    counted_clusters = {keys.parse_counters_key(key)[1] for key, _ in stored_rows}
    counted_clusters.update(cluster for database_id, cluster in pending.counters if database_id == schema.id)
    for cluster in counted_clusters - schema.clusters.keys():
        if next_position := pending.get_next_position(schema.id, cluster):
            message.allocation.dropped_clusters[cluster] = next_position
    message.allocation.next_cluster, message.allocation.next_index = working.get_next_ids(schema.id)
