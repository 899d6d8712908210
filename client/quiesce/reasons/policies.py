"""Errors about backup policies and retention."""

from quiesce.errors import (
    LastSnapshot,
    PolicyExists,
    QuiesceError,
    SnapshotBeingRemoved,
    SnapshotPinned,
    Status,
    UnknownPolicy,
)
from quiesce.reasons.declaration import row


@row(
    UnknownPolicy,
    Status.NOT_FOUND,
    message="There is no policy `{policy}`.",
    remedy="`quiesce policies` lists all policies.",
)
def unknown_policy(*, policy: object) -> None: ...


@row(
    PolicyExists,
    Status.ALREADY_EXISTS,
    message="Policy `{policy}` already exists.",
    remedy="To change it, see `quiesce policies update --help`.",
)
def policy_exists(*, policy: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Policy `{policy}` already has continuous backup, and a cluster has only one such policy.",
    remedy="To keep the changes in a second repository, give that policy --copy-to. To turn it off: `quiesce policies "
    "update {policy} --no-continuous`.",
)
def continuous_policy_exists(*, policy: object) -> None: ...


@row(
    SnapshotPinned,
    Status.FAILED_PRECONDITION,
    message="Snapshot `{snapshot_id}` in repository {repository} is pinned: {reason}.",
    remedy="If it is no longer needed, run `quiesce snapshots unpin {snapshot_id} --repository {repository:shell}`, "
    "which needs the right `purge`. The pin of a restore or a check ends with it.",
)
def snapshot_pinned(*, snapshot_id: object, repository: object, reason: object) -> None: ...


@row(
    LastSnapshot,
    Status.FAILED_PRECONDITION,
    message="Snapshot `{snapshot_id}` cannot be deleted: {owner} would have {left} complete snapshots of the same "
    "databases in this repository, and must keep {wanted}.",
    remedy="To delete it anyway, add `--force`, which needs the right `purge`.",
)
def last_snapshot(*, snapshot_id: object, owner: object, left: object, wanted: object) -> None: ...


@row(
    SnapshotBeingRemoved,
    Status.FAILED_PRECONDITION,
    retryable=True,
    message="Snapshot `{snapshot_id}` in repository {repository} is being deleted by {by}.",
    remedy="Choose another snapshot, or try again in a moment: if the deletion is abandoned, the snapshot stays.",
)
def snapshot_being_removed(*, snapshot_id: object, repository: object, by: object) -> None: ...
