"""Which replicas differ from the majority. Pure. See docs/decisions/0084."""

from __future__ import annotations

from nodes.state import membership
from nodes.store.metadata import StoreState
from quiesce.errors import ClusterDegraded
from quiesce.v1.peer_pb2 import DivergedNodes
from quiesce.v1.verify_pb2 import RecordVerificationRequest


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
    return DivergedNodes(named_at=diverged_indexes)


def list_diverged_members(state: StoreState) -> list[int]:
    """Return the ids of the diverged replicas that are still members, in ascending order."""
    members = state.membership.nodes if state.membership is not None else ()
    return [node.node_id for node in members if node.node_id in state.diverged.named_at]
