"""Which replicas differ from the majority. See docs/decisions/0084."""

from __future__ import annotations

import hashlib

from quiesce.errors import ClusterDegraded
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import DivergedNodes
from quiesce_node.state import membership
from quiesce_node.store import keys
from quiesce_node.store.engine import META, SCHEMA, Engine
from quiesce_node.store.metadata import StoreState


def apply_verification(state: StoreState, request: RecordVerificationRequest, log_index: int) -> DivergedNodes:
    """Return the diverged replicas after the result of a verification, which is in the log at `log_index`.

    Raises:
        ClusterDegraded: no voter would be left to serve reads.
    """
    if request.only_first and list_diverged_members(state):
        return state.diverged
    voters = set(membership.list_voter_ids(state.membership)) if state.membership is not None else set()
    diverged_indexes = {
        node: diverged_index
        for node, diverged_index in state.diverged.named_at.items()
        # Only a checkpoint from after the naming makes the node read all its records.
        if node in voters and not (node in request.cleared_nodes and diverged_index <= request.index)
    }
    diverged_indexes.update(dict.fromkeys(voters.intersection(request.diverged_nodes), log_index))
    if voters <= diverged_indexes.keys():
        raise ClusterDegraded(detail="every voter would count as diverged, so no node would serve reads")
    found_indexes = {node: state.diverged.found_at.get(node, 0) for node in diverged_indexes}
    for node in voters.intersection(request.diverged_nodes):
        found_indexes[node] = max(found_indexes[node], request.index or log_index)
    return DivergedNodes(named_at=diverged_indexes, found_at=found_indexes)


def list_diverged_members(state: StoreState) -> list[int]:
    """Return the ids of the diverged replicas that are still members, in ascending order."""
    members = state.membership.nodes if state.membership is not None else ()
    return [node.node_id for node in members if node.node_id in state.diverged.named_at]


def compute_replica_digest(engine: Engine) -> bytes:
    """Return a digest of the schemas, and of the rolling checksum and counters of each record cluster.

    No record is read. Replicas that have applied the same entries have the same digest.

    Raises:
        DamagedStore, DiskFailed: the store cannot be read.
    """
    digest = hashlib.blake2b(digest_size=16)
    for database_key, definition in engine.scan(SCHEMA, b"", keys.get_prefix_end(b"")):
        digest.update(definition)
        (database_id,) = keys.unpack_value(keys.DATABASE, database_key)
        for begin, end in (keys.get_counters_range(database_id), keys.get_checksums_range(database_id)):
            for key, value in engine.scan(META, begin, end):
                digest.update(key + value)
    return digest.digest()
