"""Applies the final steps of recovering an entire database: setting the DICTIONARY key owners, and publishing it.

Until it is published, the database is hidden from clients and is loaded in the same way as an import. See
core/quiesce_core/recovery/database.py.
"""

import copy
import functools

from quiesce.errors import (
    DatabaseExists,
    DatabaseImporting,
    DatabaseNotImporting,
    InvalidRequest,
    RecoveredDatabaseDiffers,
)
from quiesce.indexing import IndexPlan, build_index_entries, plan_index
from quiesce.internal.v1.database_recovery_pb2 import PublishRecoveredRequest, SetKeyOwnersRequest
from quiesce.records.types import MAX_POSITION
from quiesce.v1.databases_pb2 import Database, DatabaseState
from quiesce.v1.records_pb2 import RecordKind
from quiesce_core.schema.changes import check_database_name
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_core.schema.grants import inherit_identity
from quiesce_core.schema.system import SYSTEM
from quiesce_core.schema.write_budget import ClassPrices, WriteBudget
from quiesce_core.snapshot.checksums import EMPTY_CHECKSUM, RecordTally, describe_differences
from quiesce_node.levels import binds_grants
from quiesce_node.state import databases, used_ids
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import INDEXES, META
from quiesce_node.store.metadata import StoreState


def set_key_owners(working: WorkingState, request: SetKeyOwnersRequest) -> None:
    """Point keys of a DICTIONARY index at the given records, or delete the keys for which no record is given.

    Several records can contain the same DICTIONARY key, and the last writer owns it. The owner cannot be derived from
    the records, so a recovery sets it explicitly while the database is still hidden.

    Raises:
        UnknownDatabase, DatabaseNotImporting: there is no such hidden database.
        UnknownIndex, IndexNotMaintained, IndexNotBuilt, InvalidRequest: there is no such DICTIONARY index.
        RecoveredDatabaseDiffers: an owner does not exist, or does not contain the key.
        BatchTooLarge: checking the owners would exceed the work budget.
    """
    schema = _get_hidden_schema(working, request.database)
    index = plan_index(schema.id, schema.get_queryable_index(request.index_name))
    if not index.replaces_duplicates:
        raise InvalidRequest(detail=f"index `{index.name}` is not a DICTIONARY index")
    budget = WriteBudget(enforced=True)
    owner_rids = {(owner.cluster, owner.position) for owner in request.owners}
    budget.pay_for_request(len(owner_rids), request.ByteSize())

    @functools.cache  # noqa: TID251 - one thread
    def collect_record_keys(cluster: int, position: int) -> set[bytes]:
        return set(_list_record_keys(working, schema, index, budget, cluster, position))

    for owner in request.owners:
        key = index.prefix + owner.key
        rid = None
        if owner.HasField("cluster"):
            # Lookups would report a damaged store if an entry had no matching record.
            if key not in collect_record_keys(owner.cluster, owner.position):
                rid_text = keys.format_rid(owner.cluster, owner.position)
                raise RecoveredDatabaseDiffers(
                    detail=f"record {rid_text} does not contain the key assigned to it in index `{index.name}`"
                )
            rid = keys.ENTRY_RID.pack(owner.cluster, owner.position)
        working.pending.put(INDEXES, key, rid)
        working.pending.index_bytes += len(key)


def _list_record_keys(
    working: WorkingState, schema: CompiledSchema, index: IndexPlan, budget: WriteBudget, cluster: int, position: int
) -> list[bytes]:
    """Compute a stored record's keys in an index, and charge the work to `budget`.

    Returns an empty list if the record does not exist, is not a document, or is not covered by the index.
    """
    if cluster not in schema.clusters or position > MAX_POSITION:
        return []
    plan = schema.get_cluster_plan(cluster)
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
    budget.pay_for_search(len(plan.indexes))
    values = budget.read_values(plan.read_fields, body)
    budget.pay_for_keys(ClassPrices(0, [index], (), plan.field_positions), values, location, stored_before=True)
    return build_index_entries(index, values, plan.field_positions, rid, location)


def publish_recovered(working: WorkingState, request: PublishRecoveredRequest, user: str, log_index: int) -> None:
    """Verify a recovered database, and make it available as `request.new_name`. The caller must flush first.

    If the name is taken and `request.replaced_name` is set, the existing database is renamed in the same command.

    Raises:
        UnknownDatabase, DatabaseNotImporting: there is no such hidden database.
        InvalidDatabaseName, DatabaseExists, DatabaseImporting: a name is invalid or taken.
        RecoveredDatabaseDiffers: the record counts or checksums do not match the snapshot.
        NotAllowed: see `claim_name`.
    """
    schema = _get_hidden_schema(working, request.database)
    _check_records(working, schema, request)
    used_ids.skip_used_ids(working, schema, request.new_name, request.source)
    definition = copy.deepcopy(schema.definition)
    replaced = working.state.databases.get(request.new_name)
    if binds_grants(working.state.level):
        inherit_identity(
            definition,
            name=request.new_name,
            source_name=request.source.name,
            source_ids=_find_source_ids(working.state, request, user),
            replaced=None if replaced is None else replaced.definition,
            users=(account.user for account in working.state.accounts.values()),
        )
    if replaced is not None and request.replaced_name:
        if replaced.importing:
            raise DatabaseImporting(database=replaced.name)
        used_ids.remember_used_ids(working, replaced)
        databases.release_name(working, replaced, user, log_index)
        # An undo cannot be finished in a database that has been replaced, so the replacement abandons it.
        retired = copy.deepcopy(replaced.definition)
        retired.ClearField("unfinished_undo")
        _put_into_service(working, retired, request.replaced_name, log_index)
    published = _put_into_service(working, definition, request.new_name, log_index)
    databases.claim_name(working, published.definition, user, log_index)


def _find_source_ids(state: StoreState, request: PublishRecoveredRequest, user: str) -> set[int]:
    """Return the identity of the database in the backup, as far as the user's request can be trusted."""
    source_ids = {request.source.database_id, *request.source_former_ids} - {0}
    # An uploaded file can claim any id, which would open the backups of that database to its uploader.
    own_ids = databases.find_granted_ids(state, user, request.source.name)
    return source_ids if own_ids is None else source_ids & own_ids


def _get_hidden_schema(working: WorkingState, name: str) -> CompiledSchema:
    schema = working.get_schema(name)
    if not schema.importing:
        raise DatabaseNotImporting(database=name)
    return schema


def _check_records(working: WorkingState, schema: CompiledSchema, request: PublishRecoveredRequest) -> None:
    pending = working.pending
    name = request.new_name
    stored = {
        (name, cluster): RecordTally(
            pending.get_record_count(schema.id, cluster),
            pending.get(META, keys.checksum_key(schema.id, cluster)) or EMPTY_CHECKSUM,
        )
        for cluster in schema.clusters
    }
    expected = {(name, tally.cluster): RecordTally(tally.records, tally.checksum) for tally in request.tallies}
    if difference := next(describe_differences(stored, expected), None):
        raise RecoveredDatabaseDiffers(detail=difference)


def _put_into_service(working: WorkingState, definition: Database, name: str, log_index: int) -> CompiledSchema:
    """Rename a database and set it online. No records move, because their keys contain the database id."""
    check_database_name(name)
    if name in working.state.databases or SYSTEM in (name, definition.name):
        raise DatabaseExists(database=SYSTEM if definition.name == SYSTEM else name)
    message = Database()
    message.CopyFrom(definition)
    message.name = name
    message.state = DatabaseState.DATABASE_STATE_ONLINE
    message.changed_at = log_index
    working.remove_database(definition.name)
    return working.set_database(message)
