"""Updates the provenance of a store from the replicas' reports, and from an operator's decision about a tie.

Each function modifies `provenance`, the current provenance of node `node_id`. It does nothing if the node's store was
replaced after `replicas` was collected. This module does no I/O. See docs/decisions/0204, section 4.
"""

from collections.abc import Set

from quiesce.internal.v1.peer_pb2 import ReplicaReport
from quiesce.internal.v1.provenance_pb2 import Provenance
from quiesce_node.repair.comparison import ReplicaReports


def record_comparisons(replicas: ReplicaReports, node_id: int, members: Set[int], provenance: Provenance) -> None:
    """Record the agreements and ties that the reports show, and drop the records that no longer matter."""
    if provenance.store_id != replicas.find_store_id(node_id):
        return
    for source, origin in list(provenance.origins.items()):
        _record_agreements(replicas, node_id, origin)
        for former_member in set(origin.agreed_stores) - members:
            del origin.agreed_stores[former_member]
        if _have_all_agreed(replicas, members | {node_id}, origin.index):
            del provenance.origins[source]

    for other_id, tie in list(provenance.ties.items()):
        is_same_store = other_id in members and tie.store_id == replicas.find_store_id(other_id)
        if not is_same_store or _is_tie_over(replicas, node_id, other_id, tie):
            del provenance.ties[other_id]
    for voter in replicas.list_tied_voters(node_id):
        _record_tie(replicas, node_id, voter, provenance)


def record_decision(replicas: ReplicaReports, node_id: int, provenance: Provenance) -> None:
    """Record that an operator has named this store as correct, against each store that is tied with it now.

    The operator may also reverse an earlier decision, as long as that decision has not taken effect.
    """
    if provenance.store_id != replicas.find_store_id(node_id):
        return
    is_reversal = replicas.is_overruled(node_id)
    rivals = [
        other_id
        for other_id in {*replicas.voters, *replicas.reports}
        if replicas.is_tied(node_id, other_id) or (is_reversal and replicas.find_difference(node_id, other_id))
    ]
    if not rivals:
        return
    for other_id in rivals:
        _record_tie(replicas, node_id, other_id, provenance)
    decision_index = 1 + max(_find_latest_index(report) for report in replicas.reports.values())
    for tie in provenance.ties.values():
        tie.decision_index = decision_index


def _record_agreements(replicas: ReplicaReports, node_id: int, origin: Provenance.Origin) -> None:
    own_digests = {item for item in replicas.reports[node_id].digests.items() if item[0] >= origin.index}
    for other_id, report in replicas.reports.items():
        if other_id != node_id and own_digests.intersection(report.digests.items()):
            origin.agreed_stores[other_id] = report.provenance.store_id


def _have_all_agreed(replicas: ReplicaReports, members: Set[int], min_index: int) -> bool:
    """Return whether all members agreed at one comparison. Every later store descends from that common state."""
    digests = [set(replicas.reports.get(member, ReplicaReport()).digests.items()) for member in members]
    return any(index >= min_index for index, _ in set.intersection(*digests))


def _is_tie_over(replicas: ReplicaReports, node_id: int, other_id: int, tie: Provenance.Tie) -> bool:
    """Return whether the stores agree again, or this store has won. The loser remembers until it is replaced."""
    if not replicas.find_difference(node_id, other_id):
        return True
    if tie.decision_index:
        # Only this record tells the other node to replace its store.
        return False
    return replicas.is_outvoted(other_id) or replicas.has_majority_against(node_id, other_id)


def _record_tie(replicas: ReplicaReports, node_id: int, other_id: int, provenance: Provenance) -> None:
    store_id = replicas.find_store_id(other_id)
    if provenance.ties[other_id].store_id != store_id:
        tie = Provenance.Tie(store_id=store_id, index=replicas.find_difference(node_id, other_id))
        provenance.ties[other_id].CopyFrom(tie)


def _find_latest_index(report: ReplicaReport) -> int:
    """Return the highest index of a comparison, a tie or a decision in a report, or 0."""
    tie_indexes = [max(tie.index, tie.decision_index) for tie in report.provenance.ties.values()]
    return max([*report.digests, *tie_indexes], default=0)
