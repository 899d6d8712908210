"""The rules for leases. A lease is a time-limited claim on one node.

A cluster has at most two: an operator's maintenance lease, which always drains its node, and a backup's lease, which
protects the backup's checkpoints and may drain its node. Maintenance takes precedence: while its lease exists, the
backup's lease drains no node. At most one node is therefore drained. See docs/decisions/0202.

A lease's epoch, the log index at which it was granted, serves as a fencing token. Expiry is measured in log time, so
that all replicas agree on it. These functions have no side effects.
"""

import copy
from collections.abc import Callable
from datetime import UTC

from quiesce.errors import InvalidRequest, LeaseInUse, LeaseLost
from quiesce.internal.v1.checkpoints_pb2 import AcquireBackupLeaseRequest, RenewBackupLeaseRequest
from quiesce.text import format_exact_duration, format_time
from quiesce.v1.node_pb2 import AcquireLeaseRequest, RenewLeaseRequest, ReplicaLease
from quiesce_core.base.leases import MAX_LEASE_MS
from quiesce_node.store.metadata import Leases


def grant_maintenance_lease(leases: Leases, request: AcquireLeaseRequest, *, epoch: int, now_ms: int) -> Leases:
    """Drain a node for maintenance, and end the backup's drain in the same step. Raises the errors of `_grant`."""
    return Leases(_grant(leases.maintenance, request, epoch, now_ms), _copy_without_drain(leases.backup))


def grant_backup_lease(leases: Leases, request: AcquireBackupLeaseRequest, *, epoch: int, now_ms: int) -> Leases:
    """Grant the backup lease, without a drain during maintenance. Raises the errors of `_grant`."""
    lease = _grant(leases.backup, request, epoch, now_ms)
    lease.keep_serving = request.keep_serving or leases.maintenance is not None
    return Leases(leases.maintenance, lease)


def renew_maintenance_lease(leases: Leases, request: RenewLeaseRequest, *, now_ms: int) -> Leases:
    """Extend the maintenance lease. Raises the errors of `_renew`."""
    return Leases(_renew(leases.maintenance, request, now_ms), leases.backup)


def renew_backup_lease(leases: Leases, request: RenewBackupLeaseRequest, *, now_ms: int) -> Leases:
    """Extend the backup lease, and end its drain if the request says so. Raises the errors of `_renew`."""
    lease = _renew(leases.backup, request, now_ms)
    # The flag is never cleared, because a delayed renewal must not drain the node again.
    lease.keep_serving |= request.keep_serving
    return Leases(leases.maintenance, lease)


def end_drain(leases: Leases, epoch: int) -> Leases:
    """Return the node that is drained under `epoch` to service. A backup keeps its lease, so that it can continue."""
    if _has_epoch(leases.maintenance, epoch):
        return Leases(None, leases.backup)
    if _has_epoch(leases.backup, epoch):
        return Leases(leases.maintenance, _copy_without_drain(leases.backup))
    return leases


def release_backup_lease(leases: Leases, epoch: int) -> Leases:
    """Release the backup lease if it has this epoch."""
    return Leases(leases.maintenance, None) if _has_epoch(leases.backup, epoch) else leases


def remove_leases(leases: Leases, has_ended: Callable[[ReplicaLease], bool]) -> Leases:
    """Remove the leases for which `has_ended` returns true."""
    remaining = (None if lease is None or has_ended(lease) else lease for lease in leases)
    return Leases(*remaining)


def require_lease_epoch(lease: ReplicaLease | None, epoch: int) -> ReplicaLease:
    """Return the current lease if it has this epoch.

    Raises:
        LeaseLost: there is no lease, or its epoch is different.
    """
    if lease is None or lease.epoch != epoch:
        raise LeaseLost(epoch=epoch)
    return lease


def is_expired(lease: ReplicaLease, now_ms: int) -> bool:
    """Return whether a lease has expired."""
    return now_ms >= lease.expires_ms


def _grant(
    current_lease: ReplicaLease | None,
    request: AcquireLeaseRequest | AcquireBackupLeaseRequest,
    epoch: int,
    now_ms: int,
) -> ReplicaLease:
    """Return a new lease on the requested node, which expires `request.ttl_ms` after the log time `now_ms`.

    Raises:
        LeaseInUse: a lease of the same kind already exists.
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
    )


def _renew(
    current_lease: ReplicaLease | None, request: RenewLeaseRequest | RenewBackupLeaseRequest, now_ms: int
) -> ReplicaLease:
    """Return a copy of the lease with its new expiry.

    Raises:
        LeaseLost: the lease with that epoch has expired or was released.
        InvalidRequest: the duration is not between 1 ms and one day.
    """
    lease = copy.deepcopy(require_lease_epoch(current_lease, request.epoch))
    lease.expires_ms = now_ms + _validate_ttl(request.ttl_ms)
    return lease


def _copy_without_drain(backup_lease: ReplicaLease | None) -> ReplicaLease | None:
    if backup_lease is None:
        return None
    lease = copy.deepcopy(backup_lease)
    lease.keep_serving = True
    return lease


def _has_epoch(lease: ReplicaLease | None, epoch: int) -> bool:
    return lease is not None and lease.epoch == epoch


def _validate_ttl(ttl_ms: int) -> int:
    if not 0 < ttl_ms <= MAX_LEASE_MS:
        duration = format_exact_duration(ttl_ms)
        raise InvalidRequest(detail=f"the lease duration must be between 1 ms and one day, not {duration}")
    return ttl_ms
