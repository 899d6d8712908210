"""Errors about backup policies and retention."""

from quiesce.errors.base import QuiesceError, Status
from quiesce.errors.common import InvalidRequest, NotApplied


class UnknownPolicy(NotApplied, status=Status.NOT_FOUND):
    """The policy does not exist."""

    template = "There is no policy `{policy}`. Run `quiesce policies` to list the policies."


class PolicyExists(NotApplied, status=Status.ALREADY_EXISTS):
    """A policy with this name already exists."""

    template = "Policy `{policy}` already exists. To change it, see `quiesce policies update --help`."


class ContinuousPolicyExists(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Continuous backup is already enabled in policy `{policy}`, and only one policy per cluster can use it. To "
        "back up to a second repository too, add `copy_to=` to that policy. To use a different policy, first run "
        "`quiesce policies update {policy} --no-continuous`."
    )


class PolicyNotResumed(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Policy `{policy}` has been paused since this cluster was restored, because the original cluster may still use "
        "its repositories. If this cluster replaces the original one, run `quiesce policies update {policy} --resume`. "
        "On a test cluster, back up to a repository of its own."
    )


class RepositoryOfOriginal(NotApplied, status=Status.FAILED_PRECONDITION):
    """A restored cluster may be only a trial, so it does not change the original cluster's backups unasked."""

    template = (
        "Nothing was changed, because repository `{repository}` belongs to the cluster that this one was restored "
        "from, which may still be running. On a test cluster, use a repository of its own. If this cluster replaces "
        "the original one, first resume or create a policy for that repository, or run `quiesce backup --repository "
        "{repository:shell} --replaces-original`."
    )


class InvalidPolicy(InvalidRequest):
    template = (
        "Policy `{policy}` is not valid, so no policy was changed: {detail} Correct it, and apply the policies again."
    )


class RetentionNotConfirmed(NotApplied, status=Status.FAILED_PRECONDITION):
    """A change would weaken a policy, delete snapshots or remove several pins, and was not confirmed."""

    template = (
        "{loss} Nothing was changed, because this requires confirmation. If it is intended, add `--yes` to the "
        "command, or set `confirm` in the request."
    )


class SnapshotPinned(NotApplied, status=Status.FAILED_PRECONDITION):
    """A pinned snapshot cannot be deleted."""

    template = (
        "Cannot delete snapshot `{snapshot_id}` in repository {repository}, because it is pinned: {reason}. If a "
        "restore or check is using the snapshot, wait for it to finish. To remove the pin, run `quiesce snapshots "
        "unpin {snapshot_id} --repository {repository:shell}`, which requires the `purge` right."
    )


class LastSnapshot(NotApplied, status=Status.FAILED_PRECONDITION):
    """Deleting the snapshot would leave too few complete snapshots."""

    template = (
        "Snapshot `{snapshot_id}` cannot be deleted, because {owner} would have too few complete backups left "
        "(remaining: {left}, required: {wanted}). To delete it anyway, add `force=True`, which requires the `purge` "
        "right."
    )


class SnapshotBeingRemoved(QuiesceError, status=Status.FAILED_PRECONDITION, retryable=True):
    """The snapshot is being deleted."""

    template = (
        "Snapshot `{snapshot_id}` in repository {repository} is being deleted by {by}. Choose another snapshot, or try "
        "again shortly in case the deletion is cancelled."
    )
