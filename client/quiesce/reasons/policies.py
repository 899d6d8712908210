"""Errors about backup policies and retention."""

from quiesce.errors import (
    InvalidRequest,
    LastSnapshot,
    PolicyExists,
    QuiesceError,
    RetentionNotConfirmed,
    SnapshotBeingRemoved,
    SnapshotPinned,
    Status,
    UnknownPolicy,
)
from quiesce.reasons.declaration import define_error


@define_error(
    UnknownPolicy,
    Status.NOT_FOUND,
    message="There is no policy `{policy}`.",
    remedy="Run `quiesce policies` to list the policies.",
)
def unknown_policy(*, policy: object) -> None: ...


@define_error(
    PolicyExists,
    Status.ALREADY_EXISTS,
    message="Policy `{policy}` already exists.",
    remedy="To change it, see `quiesce policies update --help`.",
)
def policy_exists(*, policy: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Continuous backup is already enabled in policy `{policy}`, and only one policy per cluster can use it.",
    remedy="To back up to a second repository too, add `--copy-to` to that policy. To use a different policy, "
    "first run `quiesce policies update {policy} --no-continuous`.",
)
def continuous_policy_exists(*, policy: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Policy `{policy}` has been paused since this cluster was restored, because the original cluster may "
    "still use its repositories.",
    remedy="If this cluster replaces the original one, run `quiesce policies update {policy} --resume`. On a test "
    "cluster, back up to a repository of its own.",
)
def policy_not_resumed(*, policy: object) -> None: ...


@define_error(
    InvalidRequest,
    message="Policy `{policy}` is not valid, so no policy was changed: {detail}",
    remedy="Correct it, and apply the policies again.",
)
def invalid_policy(*, policy: object, detail: object, cause: object = None) -> None: ...


@define_error(
    RetentionNotConfirmed,
    Status.FAILED_PRECONDITION,
    message="{loss} Nothing was changed, because this requires confirmation.",
    remedy="If it is intended, add `--yes` to the command, or set `confirm` in the request.",
)
def retention_not_confirmed(*, loss: object) -> None: ...


@define_error(
    SnapshotPinned,
    Status.FAILED_PRECONDITION,
    message="Cannot delete snapshot `{snapshot_id}` in repository {repository}, because it is pinned: {reason}.",
    remedy="If a restore or check is using the snapshot, wait for it to finish. To remove the pin, run `quiesce "
    "snapshots unpin {snapshot_id} --repository {repository:shell}`, which requires the `purge` right.",
)
def snapshot_pinned(*, snapshot_id: object, repository: object, reason: object) -> None: ...


@define_error(
    LastSnapshot,
    Status.FAILED_PRECONDITION,
    message="Snapshot `{snapshot_id}` cannot be deleted, because {owner} would have too few complete backups left "
    "(remaining: {left}, required: {wanted}).",
    remedy="To delete it anyway, add `--force`, which requires the `purge` right.",
)
def last_snapshot(*, snapshot_id: object, owner: object, left: object, wanted: object) -> None: ...


@define_error(
    SnapshotBeingRemoved,
    Status.FAILED_PRECONDITION,
    retryable=True,
    message="Snapshot `{snapshot_id}` in repository {repository} is being deleted by {by}.",
    remedy="Choose another snapshot, or try again shortly in case the deletion is cancelled.",
)
def snapshot_being_removed(*, snapshot_id: object, repository: object, by: object) -> None: ...
