"""Applies the last steps of the recovery of a whole database: the owners of DICTIONARY keys, and the publication.

Until then, the database is hidden and filled like that of an import. See core/quiesce_core/recovery/database.py.
"""

from __future__ import annotations

from functools import cache

from quiesce import reasons
from quiesce.errors import DatabaseExists, InvalidRequest
from quiesce.indexing import IndexPlan, build_index_entries, plan_index
from quiesce.internal.v1.database_recovery_pb2 import PublishRecoveredRequest, SetKeyOwnersRequest
from quiesce.records.types import MAX_POSITION
from quiesce.v1.databases_pb2 import Database, DatabaseState
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.system import SYSTEM
from quiesce_core.schema.write_budget import ClassPrices, WriteBudget
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, RecordTally, describe_differences
from quiesce_node.state import used_ids
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META


def set_key_owners(working: WorkingState, request: SetKeyOwnersRequest) -> None:
    """Give keys of a DICTIONARY index to other records that have them, or to none.

    Raises:
        UnknownDatabase, DatabaseNotImporting: there is no such hidden database.
        UnknownIndex, IndexNotMaintained, IndexNotBuilt, InvalidRequest: it has no such DICTIONARY index.
        RecoveredDatabaseDiffers: an owner does not exist, or does not have its key.
        BatchTooLarge: the keys of the owners exceed the budget of work.
    """
    schema = _get_hidden_schema(working, request.database)
    index = plan_index(schema.id, schema.get_queryable_index(request.index_name))
    if not index.replaces_duplicates:
        raise InvalidRequest(detail=f"index `{index.name}` is no DICTIONARY")
    budget = WriteBudget(enforced=True)
    budget.pay_for_request(len({(owner.cluster, owner.position) for owner in request.owners}), request.ByteSize())
    collect_record_keys = cache(lambda *rid: set(_list_record_keys(working, schema, index, budget, *rid)))
    for owner in request.owners:
        key = index.prefix + owner.key
        rid = None
        if owner.HasField("cluster"):
            # An entry without its record would look like a damaged store to every lookup.
            if key not in collect_record_keys(owner.cluster, owner.position):
                rid_text = keys.format_rid(owner.cluster, owner.position)
                raise reasons.recovered_database_differs(
                    detail=f"record {rid_text} lacks a key of index `{index.name}`"
                )
            rid = keys.ENTRY_RID.pack(owner.cluster, owner.position)
        working.pending.put(INDEXES, key, rid)
        working.pending.index_bytes += len(key)


def _list_record_keys(
    working: WorkingState, schema: CompiledSchema, index: IndexPlan, budget: WriteBudget, cluster: int, position: int
) -> list[bytes]:
    """Return the keys that a record has in an index. A missing record has none."""
    plan = schema.get_cluster_plan(cluster) if cluster in schema.clusters and position <= MAX_POSITION else None
    if plan is None or plan.read_fields is None or index.id not in {other.id for other in plan.indexes}:
        return []
    value = working.pending.get_record(keys.RECORD.pack(schema.id, cluster, position))
    if value is None:
        return []
    _, kind, body = keys.split_record(value)
    if kind != RecordKind.RECORD_KIND_DOCUMENT:
        return []
    rid = keys.ENTRY_RID.pack(cluster, position)
    location = keys.format_rid(cluster, position)
    budget.pay_for_class(plan.prices)
    budget.pay_for_stored_record(len(value))
    budget.pay_for_document(body)
    budget.pay_for_search(len(plan.indexes))
    values = plan.read_fields(body)[1]
    budget.pay_for_keys(ClassPrices(0, [index], (), plan.field_positions), values, location, stored_before=True)
    return build_index_entries(index, values, plan.field_positions, rid, location)


def publish_recovered(working: WorkingState, request: PublishRecoveredRequest, log_index: int) -> None:
    """Check a hidden database, and give it its name. All earlier changes must be in the store.

    The database that has the name gets another one in the same step, if the request allows that.

    Raises:
        UnknownDatabase, DatabaseNotImporting: there is no such hidden database.
        InvalidDatabaseName, DatabaseExists, DatabaseImporting: a name is invalid or taken.
        RecoveredDatabaseDiffers: the records do not have the expected numbers or checksums.
    """
    schema = _get_hidden_schema(working, request.database)
    _check_records(working, schema, request)
    used_ids.skip_used_ids(working, schema, request.new_name, request.source)
    replaced = working.state.databases.get(request.new_name)
    if replaced is not None and request.replaced_name:
        if replaced.importing:
            raise reasons.database_importing(database=replaced.name)
        used_ids.remember_used_ids(working, replaced)
        _put_into_service(working, replaced, request.replaced_name, log_index)
    _put_into_service(working, schema, request.new_name, log_index)


def _get_hidden_schema(working: WorkingState, name: str) -> CompiledSchema:
    schema = working.get_schema(name)
    if not schema.importing:
        raise reasons.database_not_importing(database=name)
    return schema


def _check_records(working: WorkingState, schema: CompiledSchema, request: PublishRecoveredRequest) -> None:
    pending = working.pending
    name = request.new_name
    stored = {
        (name, cluster): RecordTally(
            pending.get_counter(schema.id, cluster)[1],
            pending.get(META, keys.checksum_key(schema.id, cluster)) or EMPTY_CHECKSUM,
        )
        for cluster in schema.clusters
    }
    expected = {(name, tally.cluster): RecordTally(tally.records, tally.checksum) for tally in request.tallies}
    if difference := next(describe_differences(stored, expected), None):
        raise reasons.recovered_database_differs(detail=difference)


def _put_into_service(working: WorkingState, schema: CompiledSchema, name: str, log_index: int) -> None:
    """Give a database a free name. Its records stay where they are, because their keys have its id."""
    check_database_name(name)
    if name in working.state.databases or SYSTEM in (name, schema.name):
        raise DatabaseExists(database=SYSTEM if schema.name == SYSTEM else name)
    message = Database()
    message.CopyFrom(schema.definition)
    message.name = name
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = log_index
    working.remove_database(schema.name)
    working.set_database(message)
