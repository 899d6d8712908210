"""Prevents record ids and versions from being reused after a recovery or failover, as applications may still hold them.

A snapshot only contains the id counters from the time it was taken. Later ids were assigned by the databases that have
held the same name since then. Such a database either still exists, or saved its counters in a bounded list of former
databases when it was dropped or renamed. If the counters are unknown, the ids jump far ahead instead.
See docs/decisions/0115-recovered-ids-and-versions.md.
"""

from quiesce.internal.v1.database_recovery_pb2 import UsedIds
from quiesce.internal.v1.peer_pb2 import FormerDatabases
from quiesce.limits import FORMER_DATABASES, FORMER_DATABASES_BYTES
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.v1.databases_pb2 import Database
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# How far positions and record cluster ids jump if the latest counters are unknown.
POSITION_JUMP = 1_000_000_000
CLUSTER_JUMP = 1_000
# Must exceed the number of lost updates to any one record. Versions are 31 bits, which allows a hundred failovers.
VERSION_JUMP = 10_000_000


def remember_used_ids(working: WorkingState, schema: CompiledSchema) -> None:
    """Save the id counters of a database that is being dropped or renamed. The caller must flush first."""
    # No client has seen the ids of a hidden database.
    if schema.importing:
        return
    former = _read_former_databases(working)
    former.databases.append(_read_used_ids(working, schema))
    while len(former.databases) > FORMER_DATABASES or former.ByteSize() > FORMER_DATABASES_BYTES:
        del former.databases[0]
    working.pending.put(META, keys.FORMER_DATABASES, former.SerializeToString(deterministic=True))


def skip_used_ids(working: WorkingState, schema: CompiledSchema, name: str, source: UsedIds) -> None:
    """Advance a recovered database's id counters past every id that may have been used. The caller must flush first.

    `schema` is the recovered database, which is still hidden, and `name` is the name that it will be published under.
    `source` contains the name and counters of the database in the snapshot.
    """
    names = {name, source.name}
    holders = [used for used in _read_former_databases(working).databases if used.name in names]
    holders += [_read_used_ids(working, other) for other in working.state.databases.values() if other.name in names]
    # The oldest entries are evicted first, so if the source is still known, so are all later holders of its name.
    is_known = any((used.name, used.database_id) == (source.name, source.database_id) for used in holders)
    holders.append(source if is_known else _guess_used_ids(source, schema))
    _advance_ids(working, schema, holders)


def skip_lost_ids(working: WorkingState, schema: CompiledSchema) -> None:
    """Advance the id counters past any ids used by writes that were lost in a failover. The caller must flush first."""
    _advance_ids(working, schema, [_guess_used_ids(_read_used_ids(working, schema), schema)])


def skip_lost_versions(working: WorkingState, schema: CompiledSchema) -> None:
    """Make the next write to each existing record skip any versions used by writes that were lost in a failover.

    Instead of rewriting the records, this sets a minimum version (a floor) for each record cluster. The floors are part
    of the definition, so that snapshots carry them to the next standby.
    """
    definition = Database()
    definition.CopyFrom(schema.definition)
    for cluster, next_position in _read_used_ids(working, schema).next_positions.items():
        if next_position and cluster in schema.clusters:
            floor = definition.version_floors[cluster]
            highest_version = max(floor.min_version, working.pending.get_highest_version(schema.id, cluster))
            # Never skip more than half of the remaining versions, so that the records can still be updated.
            floor.min_version = highest_version + min(VERSION_JUMP, (keys.MAX_VERSION - highest_version) // 2)
            floor.end_position = next_position
    working.set_database(definition)


def _advance_ids(working: WorkingState, schema: CompiledSchema, holders: list[UsedIds]) -> None:
    next_cluster, next_index = working.get_next_ids(schema.id)
    working.set_next_ids(schema.id, max(next_cluster, *(used.next_cluster for used in holders)), next_index)
    for used in holders:
        for cluster, position in sorted(used.next_positions.items()):
            next_position, count = working.pending.get_counter(schema.id, cluster)
            if position > next_position:
                working.pending.set_counter(schema.id, cluster, (position, count))


def _guess_used_ids(source: UsedIds, schema: CompiledSchema) -> UsedIds:
    """Return counters far enough ahead of `source` to clear the ids that are likely to have been used since."""
    # A later recovery gets a higher database id, so it also jumps past the positions that this database will assign.
    jump = POSITION_JUMP * schema.id
    guess = UsedIds(next_cluster=source.next_cluster)
    # Record cluster ids are scarce, so never skip more than half of the unused ids.
    guess.next_cluster += max(min(CLUSTER_JUMP, (MAX_CLUSTER_ID - source.next_cluster) // 2), 0)
    for cluster in {*schema.clusters, *source.next_positions}:
        position = source.next_positions.get(cluster, 0)
        guess.next_positions[cluster] = max(position, min(position + jump, MAX_CHOSEN_POSITION))
    return guess


def _read_former_databases(working: WorkingState) -> FormerDatabases:
    return FormerDatabases.FromString(working.pending.get(META, keys.FORMER_DATABASES) or b"")


def _read_used_ids(working: WorkingState, schema: CompiledSchema) -> UsedIds:
    next_cluster, _ = working.get_next_ids(schema.id)
    used = UsedIds(name=schema.name, database_id=schema.id, next_cluster=next_cluster)
    # These counters include dropped record clusters.
    for key, value in working.store.engine.scan(META, *keys.get_counters_range(schema.id)):
        _, cluster = keys.parse_counters_key(key)
        next_position, _ = keys.unpack_value(keys.COUNTERS_VALUE, value)
        used.next_positions[cluster] = next_position
    return used
