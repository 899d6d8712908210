"""Converts log time to calendar time. See docs/decisions/0013-log-time.md."""

from quiesce.v1.node_pb2 import NodeStatus

# Smaller jumps of clocks, and smaller differences between them, count as noise. An idle leader proposes every 2 s.
CLOCK_TOLERANCE_MS = 5_000


def compute_lease_end_ms(status: NodeStatus) -> int:
    """Return when the lease in a node's status ends, as calendar time. Log time stays ahead after wrong clocks."""
    ahead_ms = max(0, status.log_time_ms - status.clock_ms) if status.clock_ms else 0
    return status.lease.expires_ms - ahead_ms
