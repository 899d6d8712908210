"""The rules for leases. A lease is the time-limited right to drain one node, usually for a backup.

A cluster has at most one lease. Its epoch, the log index at which it was granted, serves as a fencing token. Expiry is
measured in log time, so that all replicas agree on it. These functions have no side effects.
"""

from __future__ import annotations

from datetime import UTC

from quiesce.errors import InvalidRequest, LeaseInUse, LeaseLost
from quiesce.text import format_exact_duration, format_time
from quiesce.v1.node_pb2 import AcquireLeaseRequest, RenewLeaseRequest, ReplicaLease

MAX_TTL_MS = 24 * 3_600_000


def grant_lease(
    current_lease: ReplicaLease | None, request: AcquireLeaseRequest, *, epoch: int, now_ms: int
) -> ReplicaLease:
    """Return a new lease on the requested node, which expires `request.ttl_ms` after the log time `now_ms`.

    Raises:
        LeaseInUse: a lease already exists.
        InvalidRequest: the request specifies no node, or the duration is not between 1 ms and one day.
    """
    if current_lease is not None:
        expires = format_time(current_lease.expires_ms, UTC)
        raise LeaseInUse(
            node_id=current_lease.node_id, owner=current_lease.owner, reason=current_lease.reason, expires=expires
        )
    if not request.node_id:
        raise InvalidRequest(detail="a lease request must specify a node")
    return ReplicaLease(
        node_id=request.node_id,
        owner=request.owner,
        reason=request.reason,
        acquired_ms=now_ms,
        expires_ms=now_ms + _validate_ttl(request.ttl_ms),
        epoch=epoch,
        keep_serving=request.keep_serving,
        soft=request.soft,
    )


def renew_lease(current_lease: ReplicaLease | None, request: RenewLeaseRequest, *, now_ms: int) -> ReplicaLease:
    """Return the lease with its new expiry.

    Raises:
        LeaseLost: the lease with that epoch has expired or was released.
        InvalidRequest: the duration is not between 1 ms and one day.
    """
    lease = ReplicaLease()
    lease.CopyFrom(require_lease_epoch(current_lease, request.epoch))
    if request.keep_serving:
        # The flag is never cleared, because a delayed renewal must not drain the node again.
        lease.keep_serving = True
    lease.expires_ms = now_ms + _validate_ttl(request.ttl_ms)
    return lease


def require_lease_epoch(lease: ReplicaLease | None, epoch: int) -> ReplicaLease:
    """Return the current lease if it has this epoch.

    Raises:
        LeaseLost: there is no lease, or its epoch is different.
    """
    if lease is None or lease.epoch != epoch:
        raise LeaseLost(epoch=epoch)
    return lease


def get_drained_node_id(lease: ReplicaLease | None) -> int:
    """Return the id of the node that a lease drains, or 0 if no node is drained."""
    return 0 if lease is None or lease.keep_serving else lease.node_id


def is_expired(lease: ReplicaLease | None, now_ms: int) -> bool:
    """Return whether a lease has expired."""
    return lease is not None and now_ms >= lease.expires_ms


def _validate_ttl(ttl_ms: int) -> int:
    if not 0 < ttl_ms <= MAX_TTL_MS:
        duration = format_exact_duration(ttl_ms)
        raise InvalidRequest(detail=f"the lease duration must be between 1 ms and one day, not {duration}")
    return ttl_ms
