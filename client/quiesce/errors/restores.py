"""Errors about restoring a cluster."""

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.errors.common import DamagedStore, NotApplied, OutOfService


class NotAwaitingRestore(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot restore into node {node_id} at {address}, because it already contains data. A restore creates a new "
        "cluster. To bring a database or records back into this running cluster, see `quiesce recover --help`. To "
        "create the new cluster on this machine, add `--data DIRECTORY` and `--repository ADDRESS`. To restore on "
        "other hosts, start new nodes with empty data directories. If the data comes from an earlier restore, do not "
        "delete it: it may include writes that are not backed up. Run `quiesce status` to check whether that cluster "
        "is already in service."
    )


class RestoreRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    template = "Another restore is already running on node {node_id}. Wait for it to finish, or stop it and try again."


class RestoreNodeUnreachable(NotApplied, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.UNAVAILABLE):
    """The coordinator cannot reach a node of the new cluster."""

    template = (
        "The coordinator cannot reach the node at {address}: {detail}. Check that the node is running and its port is "
        "open, then retry the restore."
    )


class RepositoryChoiceRequired(NotApplied, status=Status.FAILED_PRECONDITION):
    """A restore cannot use a repository that may contain newer data than the others."""

    template = (
        "Nothing was restored, because repository {repository} may contain newer data, but cannot be used. {cause} To "
        "restore without that data, choose {choices}."
    )


class RestoreIncomplete(QuiesceError, status=Status.ABORTED, exit_code=ExitCode.UNAVAILABLE):
    """A restore stopped partway. Run it again to finish it."""

    template = (
        "The restore is incomplete. {state}. {detail}. Do not delete the data on any node. Fix the problem, then "
        "finish the restore by running the same command again, or `{command}`."
    )


class RestoreDiffers(NotApplied, status=Status.FAILED_PRECONDITION):
    """An incomplete earlier restore had a different recovery point or different options."""

    template = (
        "An earlier restore with a different recovery point or different options is still incomplete. {state}. All "
        "nodes must start with the same data, so finish the earlier restore with `{command}`."
    )


class NodeNotPrepared(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Node {node_id} cannot join cluster {cluster_id} with an empty data directory. The node may have lost its "
        "disk, and rejoining with the same id would be unsafe. Start the node with its original data directory, or "
        "replace it: see `quiesce nodes replace --help`."
    )


class StagingSharesAuthority(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot use node {node_id} for staging, because it trusts the certificate authority of cluster {cluster}. The "
        "two clusters would accept each other's certificates. Create a separate certificate authority for staging by "
        "running `quiesce init` with `--from-kit` and `--staging`."
    )


class AwaitingRestore(OutOfService, scope=Scope.COMMAND):
    template = (
        "Node {node_id} cannot serve this request, because it is waiting for a snapshot to be restored. Try again "
        "after the restore."
    )


class ClusterAwaitsRestore(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "The nodes are empty and waiting for a restore. To restore the latest state, run `quiesce restore --at end`. "
        "To find an earlier one, run `quiesce snapshots` or `quiesce restore-points list` with the repository's "
        "address in `--repository`. If a restore is already running, wait for it to finish."
    )


class RestoreWorkerFailed(QuiesceError, status=Status.ABORTED):
    template = (
        "A restore worker process {detail}. Check the available memory, and retry the restore. If you restore with "
        "`--data`, you can lower `--workers` to use less memory."
    )


class IndexNotRestored(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Index `{index}` of database `{database}` cannot be restored: {detail}. Nothing was restored. Add `{option}` "
        "to restore all records without this index."
    )


class DatabaseNotRestored(DamagedStore):
    template = (
        "The restore failed verification, because the data loaded for {databases} differs from the snapshot: {detail}. "
        "Nothing was restored. Choose another snapshot, or add `{option}` to restore only the unaffected databases."
    )


class DatabaseIncomplete(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Snapshot {snapshot_id} contains only part of database `{database}`, because it was taken while the database "
        "was being imported. Choose a later snapshot."
    )
