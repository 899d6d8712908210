"""Converts log time, the clock of the Raft log, to wall-clock time. See docs/decisions/0013-log-time.md."""

from quiesce.v1.node_pb2 import NodeStatus, ReplicaLease

# Clock jumps and skew below this value are treated as noise. An idle leader proposes an entry every 2 s.
CLOCK_TOLERANCE_MS = 5_000
# The latest time that the store and the protocol can represent.
MAX_LOG_TIME_MS = (1 << 63) - 1


def compute_lease_end_ms(status: NodeStatus, lease: ReplicaLease) -> int:
    """Return the wall-clock expiry of a lease, correcting for log time that a wrong clock pushed ahead."""
    ahead_ms = max(0, status.log_time_ms - status.clock_ms) if status.clock_ms else 0
    return lease.expires_ms - ahead_ms
