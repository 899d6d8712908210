"""Interprets the two leases in a node's status. For their rules, see nodes/quiesce_node/state/leases.py."""

from quiesce.v1.node_pb2 import NodeStatus, ReplicaLease


def find_drain_lease(status: NodeStatus, node_id: int) -> ReplicaLease | None:
    """Return the maintenance lease or backup lease that drains `node_id` according to a status, or None."""
    for lease in (status.maintenance_lease, status.backup_lease):
        # The node id of an unset lease is 0.
        if lease.node_id and lease.node_id == node_id and not lease.keep_serving:
            return lease
    return None
