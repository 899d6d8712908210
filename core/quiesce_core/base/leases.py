"""Interprets the leases and the serving state in a node's status. See nodes/quiesce_node/state/leases.py."""

from collections.abc import Iterable

from quiesce.v1.node_pb2 import SERVING_STATE_BACKUPS_ONLY, SERVING_STATE_SERVING, NodeStatus, ReplicaLease

# The cluster level from which a learner can be a backup replica, hold the backup lease, and be marked as diverged.
LEARNER_BACKUP_LEVEL = 5
# A longer lease could keep a replica drained for days. The state machine enforces this, so changing it needs a level.
MAX_LEASE_MS = 24 * 3_600_000


def is_in_service(status: NodeStatus) -> bool:
    """Return whether a node does its normal work: it serves clients, or it is a backup replica that is ready."""
    return status.serving in (SERVING_STATE_SERVING, SERVING_STATE_BACKUPS_ONLY)


def select_draining_lease(leases: Iterable[ReplicaLease | None]) -> ReplicaLease | None:
    """Return the lease that drains its node, or None. At most one does. The node id of an unset lease is 0."""
    return next((lease for lease in leases if lease is not None and lease.node_id and not lease.keep_serving), None)


def find_drain_lease(status: NodeStatus, node_id: int) -> ReplicaLease | None:
    """Return the maintenance lease or backup lease that drains `node_id` according to a status, or None."""
    return select_draining_lease(
        lease for lease in (status.maintenance_lease, status.backup_lease) if lease.node_id == node_id
    )
