"""The lease for a backup: which node it is for, whether that node is drained, and when it expires in log time. Pure."""

from __future__ import annotations

from datetime import UTC

from quiesce.errors import InvalidRequest, LeaseInUse, LeaseLost
from quiesce.text import format_exact_duration, format_time
from quiesce.v1.node_pb2 import AcquireLeaseRequest, RenewLeaseRequest, ReplicaLease

MAX_TTL_MS = 24 * 3_600_000


def grant_lease(
    current_lease: ReplicaLease | None, request: AcquireLeaseRequest, *, epoch: int, now_ms: int
) -> ReplicaLease:
    """Return the lease for a request.

    Raises:
        LeaseInUse: there is a lease already.
        InvalidRequest: the request names no node, or the duration is not between 1 ms and one day.
    """
    if current_lease is not None:
        expires = format_time(current_lease.expires_ms, UTC)
        raise LeaseInUse(
            node_id=current_lease.node_id, owner=current_lease.owner, reason=current_lease.reason, expires=expires
        )
    if not request.node_id:
        raise InvalidRequest(detail="a lease needs a node")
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
        LeaseLost: the lease of that epoch has ended.
        InvalidRequest: the duration is not between 1 ms and one day.
    """
    lease = ReplicaLease()
    lease.CopyFrom(require_lease_epoch(current_lease, request.epoch))
    if request.keep_serving:
        # A late renewal must not drain the node again.
        lease.keep_serving = True
    lease.expires_ms = now_ms + _validate_ttl(request.ttl_ms)
    return lease


def require_lease_epoch(lease: ReplicaLease | None, epoch: int) -> ReplicaLease:
    """Return the current lease if it has this epoch.

    Raises:
        LeaseLost: it does not.
    """
    if lease is None or lease.epoch != epoch:
        raise LeaseLost(epoch=epoch)
    return lease


def get_drained_node_id(lease: ReplicaLease | None) -> int:
    """Return the id of the node that a lease drains; 0: none."""
    return 0 if lease is None or lease.keep_serving else lease.node_id


def is_expired(lease: ReplicaLease | None, now_ms: int) -> bool:
    """Return whether a lease has expired."""
    return lease is not None and now_ms >= lease.expires_ms


def _validate_ttl(ttl_ms: int) -> int:
    if not 0 < ttl_ms <= MAX_TTL_MS:
        raise InvalidRequest(detail=f"a lease of {format_exact_duration(ttl_ms)} is not between 1 ms and one day")
    return ttl_ms
