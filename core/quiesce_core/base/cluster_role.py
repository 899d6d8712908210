"""Builds the error that nodes and coordinators return for a change that only the primary cluster accepts."""

from quiesce.errors import NotApplied, ReadOnlyCluster
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY, Replication


def build_read_only_error(replication: Replication) -> NotApplied:
    """Return ReadOnlyCluster for a standby or demoted cluster. The message identifies the primary, if there is one."""
    if replication.role == CLUSTER_ROLE_STANDBY:
        return ReadOnlyCluster(role=f"a standby of the primary cluster {replication.source.cluster_id}")
    if replication.successor_id:
        return ReadOnlyCluster(role=f"demoted, and the primary is now cluster {replication.successor_id}")
    return ReadOnlyCluster(role="demoted")
