"""Tracks diverged replicas, whose data differs from the majority, and computes the digest used to compare replicas.

A diverged replica serves no reads, but still votes in Raft. See docs/decisions/0084.
"""

import hashlib

from quiesce.errors import ClusterDegraded
from quiesce.internal.v1.checkpoints_pb2 import RecordVerificationRequest
from quiesce.internal.v1.peer_pb2 import DivergedNodes
from quiesce_node.levels import can_back_up_learners
from quiesce_node.state import membership
from quiesce_node.store import keys
from quiesce_node.store.engine import META, SCHEMA, Engine
from quiesce_node.store.metadata import StoreState


def apply_verification(state: StoreState, request: RecordVerificationRequest, log_index: int) -> DivergedNodes:
    """Return the new set of diverged replicas after applying a verification result.

    The replicas were compared at log index `request.index`, and the result is committed at `log_index`. It can mark
    nodes as diverged and clear nodes that match again. Removed nodes are dropped from the set, and so are
    learners below the cluster level that allows backups from them. With `request.only_first`, the result is ignored if
    any voter is already marked.

    Raises:
        ClusterDegraded: no voter would be left to serve reads.
    """
    voters = set(membership.list_voter_ids(state.membership)) if state.membership is not None else set()
    if request.only_first and voters.intersection(state.diverged.named_at):
        return state.diverged
    markable_nodes = set(voters)
    if state.membership is not None and can_back_up_learners(state.level):
        markable_nodes.update(membership.list_learner_ids(state.membership))
    newly_diverged = markable_nodes.intersection(request.diverged_nodes)

    # For each diverged node, the index of the log entry that marked it. This is stored as `named_at`.
    marked_at: dict[int, int] = {}
    for node, marked_index in state.diverged.named_at.items():
        # Clearing a node requires a comparison in which it read all its records, and it does that only while marked.
        # A comparison from before the mark therefore cannot clear it.
        is_cleared = node in request.cleared_nodes and marked_index <= request.index
        if node in markable_nodes and not is_cleared:
            marked_at[node] = marked_index
    for node in newly_diverged:
        marked_at[node] = log_index
    if voters <= marked_at.keys():
        raise ClusterDegraded(detail="every voter would be marked as diverged, leaving no node to serve reads")

    # For each node, the latest log index at which its data was seen to differ.
    found_at = {node: state.diverged.found_at.get(node, 0) for node in marked_at}
    for node in newly_diverged:
        found_at[node] = max(found_at[node], request.index or log_index)
    return DivergedNodes(named_at=marked_at, found_at=found_at)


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
