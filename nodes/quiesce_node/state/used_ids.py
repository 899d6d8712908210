"""Keeps a recovered database from giving out record ids again, because applications may still hold them.

A snapshot knows the ids up to its own time. Later ones were given out by the databases that had the name since. Such a
database is in service, or it has left its next ids in a bounded list when it lost the name.
See docs/decisions/0115-recovered-ids-and-versions.md.
"""

from __future__ import annotations

from quiesce.internal.v1.database_recovery_pb2 import UsedIds
from quiesce.internal.v1.peer_pb2 import FormerDatabases
from quiesce.limits import FORMER_DATABASES, FORMER_DATABASES_BYTES
from quiesce.records.types import MAX_CHOSEN_POSITION, MAX_CLUSTER_ID
from quiesce.v1.databases_pb2 import Database
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.state.working import WorkingState
from quiesce_node.store import keys
from quiesce_node.store.engine import META

# How far the ids jump if the later ones are not known.
POSITION_JUMP = 1_000_000_000
CLUSTER_JUMP = 1_000
# More than the lost updates of one record. Versions have 31 bits, so this leaves room for a hundred failovers.
VERSION_JUMP = 10_000_000


def remember_used_ids(working: WorkingState, schema: CompiledSchema) -> None:
    """Add a database that loses its name to the list. All earlier changes must be in the store."""
    # No client has seen the ids of a hidden database.
    if schema.importing:
        return
    former = _read_former_databases(working)
    former.databases.append(_read_used_ids(working, schema))
    while len(former.databases) > FORMER_DATABASES or former.ByteSize() > FORMER_DATABASES_BYTES:
        del former.databases[0]
    working.pending.put(META, keys.FORMER_DATABASES, former.SerializeToString(deterministic=True))


def skip_used_ids(working: WorkingState, schema: CompiledSchema, name: str, source: UsedIds) -> None:
    """Move the next ids of a recovered database past all that may be used. All earlier changes must be in the store.

    Args:
        working: the state.
        schema: the hidden database.
        name: the name that it will get.
        source: the database in the snapshot.
    """
    names = {name, source.name}
    holders = [used for used in _read_former_databases(working).databases if used.name in names]
    holders += [_read_used_ids(working, other) for other in working.state.databases.values() if other.name in names]
    # The list loses its oldest entry first. So if the source is known, all later holders of its name are known, too.
    is_known = any((used.name, used.database_id) == (source.name, source.database_id) for used in holders)
    holders.append(source if is_known else _guess_used_ids(source, schema))
    _advance_ids(working, schema, holders)


def skip_lost_ids(working: WorkingState, schema: CompiledSchema) -> None:
    """Move the next ids past those of the writes that a failover has lost. All earlier changes must be in the store."""
    _advance_ids(working, schema, [_guess_used_ids(_read_used_ids(working, schema), schema)])


def skip_lost_versions(working: WorkingState, schema: CompiledSchema) -> None:
    """Make the next write of each existing record skip the versions of the writes that a failover has lost.

    No record is rewritten. The floors belong to the definition, so that snapshots carry them to the next standby.
    """
    definition = Database()
    definition.CopyFrom(schema.definition)
    for cluster, next_position in _read_used_ids(working, schema).next_positions.items():
        if next_position and cluster in schema.clusters:
            floor = definition.version_floors[cluster]
            highest_version = max(floor.min_version, working.pending.get_highest_version(schema.id, cluster))
            # Half of the unused versions always stay, so that the records can still be updated.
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
    """Return ids far ahead of a snapshot."""
    # A later recovery has a higher database id. So it also passes the positions that this one gives out.
    jump = POSITION_JUMP * schema.id
    guess = UsedIds(next_cluster=source.next_cluster)
    # Record cluster ids are scarce, so half of the free ones always stay.
    guess.next_cluster += max(min(CLUSTER_JUMP, (MAX_CLUSTER_ID - source.next_cluster) // 2), 0)
    for cluster in {*schema.clusters, *source.next_positions}:
        position = source.next_positions.get(cluster, 0)
        guess.next_positions[cluster] = max(position, min(position + jump, MAX_CHOSEN_POSITION))
    return guess


def _read_former_databases(working: WorkingState) -> FormerDatabases:
    return FormerDatabases.FromString(working.pending.get(META, keys.FORMER_DATABASES) or b"")


def _read_used_ids(working: WorkingState, schema: CompiledSchema) -> UsedIds:
    used = UsedIds(name=schema.name, database_id=schema.id, next_cluster=working.get_next_ids(schema.id)[0])
    # These counters include dropped record clusters.
    for key, value in working.store.engine.scan(META, *keys.get_counters_range(schema.id)):
        used.next_positions[keys.parse_counters_key(key)[1]] = keys.unpack_value(keys.COUNTERS_VALUE, value)[0]
    return used
