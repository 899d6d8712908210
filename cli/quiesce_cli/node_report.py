"""The state of each node, as `quiesce nodes` and the status page show it."""

from collections.abc import Sequence
from dataclasses import dataclass

from quiesce.errors import NodeRepairing, NoRouteToNode, QuiesceError
from quiesce.v1.node_pb2 import SERVING_STATE_AWAITING_RESTORE, Member, NodeStatus
from quiesce_cli.json_forms import format_enum
from quiesce_core.base.leases import is_in_service


@dataclass(slots=True)
class NodeReport:
    """A cluster member with its `status`, or with an `error` if the status request failed."""

    node_id: int
    address: str
    role: str = "?"
    serving: str = "unreachable"
    # The number of committed log entries that the node has not applied yet.
    lag: int | None = None
    status: NodeStatus | None = None
    error: str | None = None


def list_receiving_nodes(statuses: Sequence[tuple[Member, NodeStatus | QuiesceError]]) -> set[int]:
    """Return the nodes to which a state transfer is delivering data, according to their peers.

    A new node cannot report this itself, because it cannot verify a user's token until it has received the store.
    """
    return {
        transfer.node_id
        for _, status in statuses
        if isinstance(status, NodeStatus)
        for transfer in status.state_transfers
        if transfer.total_bytes and not transfer.obstacle
    }


def build_node_reports(statuses: Sequence[tuple[Member, NodeStatus | QuiesceError]]) -> list[NodeReport]:
    """Return a report for each member. Lag is measured against the highest commit index that any node reported."""
    commit_index = max((status.commit_index for _, status in statuses if isinstance(status, NodeStatus)), default=0)
    # Only the leader reports this. A node that gets no entries may not know yet that it is missing any.
    lagging_ids = {
        member.node_id
        for _, status in statuses
        if isinstance(status, NodeStatus)
        for member in status.members
        if member.lag_ms
    }

    receiver_ids = list_receiving_nodes(statuses)

    def build_report(member: Member, status: NodeStatus | QuiesceError) -> NodeReport:
        if isinstance(status, QuiesceError) and isinstance(status, NodeRepairing):
            return NodeReport(member.node_id, member.address, serving="repairing", error=status.message())
        if isinstance(status, QuiesceError) and member.node_id in receiver_ids:
            role = "learner" if member.learner else "follower"
            return NodeReport(member.node_id, member.address, role, "catching up", error=status.message())
        if isinstance(status, NoRouteToNode):
            return NodeReport(member.node_id, member.address, serving="no route", error=status.message())
        if isinstance(status, QuiesceError):
            return NodeReport(member.node_id, member.address, error=status.message())
        role = "learner" if member.learner else format_enum(status, "role")
        serving = format_enum(status, "serving")
        if is_in_service(status) and member.node_id in lagging_ids:
            serving = "lagging"
        if status.serving == SERVING_STATE_AWAITING_RESTORE:
            # Lag would be meaningless: the node has no log yet, and a restored cluster's log starts a billion entries
            # after its snapshot.
            return NodeReport(member.node_id, member.address, role, serving, status=status)
        # The nodes respond at different times, so a later response may be ahead of `commit_index`.
        lag = max(commit_index - status.applied_index, 0)
        return NodeReport(member.node_id, member.address, role, serving, lag=lag, status=status)

    reports = []
    for member, status in statuses:
        report = build_report(member, status)
        if member.backup_replica:
            # The mark is known even if the node does not respond.
            report.role = "backup replica"
        reports.append(report)
    return reports
