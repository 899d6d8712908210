"""Errors about restoring a cluster."""

from quiesce.errors import (
    DamagedStore,
    ExitCode,
    NotApplied,
    OutOfService,
    QuiesceError,
    RestoreDiffers,
    RestoreIncomplete,
    RestoreNodeUnreachable,
    Scope,
    Status,
)
from quiesce.reasons.declaration import define_error


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Cannot restore into node {node_id} at {address}, because it already contains data.",
    remedy="A restore creates a new cluster. To bring a database or records back into this running cluster, see "
    "`quiesce recover --help`. To create the new cluster on this machine, add `--data DIRECTORY` and `--repository "
    "ADDRESS`. To restore on other hosts, start new nodes with empty data directories. If the data comes from an "
    "earlier restore, do not delete it: it may include writes that are not backed up. Run `quiesce status` to check "
    "whether that cluster is already in service.",
)
def not_awaiting_restore(*, node_id: object, address: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Another restore is already running on node {node_id}.",
    remedy="Wait for it to finish, or stop it and try again.",
)
def restore_running(*, node_id: object) -> None: ...


@define_error(
    RestoreNodeUnreachable,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator cannot reach the node at {address}: {detail}.",
    remedy="Check that the node is running and its port is open, then retry the restore.",
)
def restore_node_unreachable(*, address: object, detail: object) -> None: ...


@define_error(
    RestoreIncomplete,
    Status.ABORTED,
    exit_code=ExitCode.UNAVAILABLE,
    message="The restore is incomplete. {state}. {detail}.",
    remedy="Do not delete the data on any node. Fix the problem, then finish the restore by running the same command "
    "again, or `{command}`.",
)
def restore_incomplete(*, state: object, detail: object, command: object) -> None: ...


@define_error(
    RestoreDiffers,
    Status.FAILED_PRECONDITION,
    message="An earlier restore with a different recovery point or different options is still incomplete. {state}.",
    remedy="All nodes must start with the same data, so finish the earlier restore with `{command}`.",
)
def restore_differs(*, state: object, command: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} cannot join cluster {cluster_id} with an empty data directory. The node may have lost "
    "its disk, and rejoining with the same id would be unsafe.",
    remedy="Start the node with its original data directory, or replace it: see `quiesce nodes replace --help`.",
)
def node_not_prepared(*, node_id: object, cluster_id: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot use node {node_id} for staging, because it trusts the certificate authority of cluster {cluster}. "
    "The two clusters would accept each other's certificates.",
    remedy="Create a separate certificate authority for staging by running `quiesce init` with `--from-kit` and "
    "`--staging`.",
)
def staging_shares_authority(*, node_id: object, cluster: object) -> None: ...


@define_error(
    OutOfService,
    scope=Scope.COMMAND,
    message="Node {node_id} cannot serve this request, because it is waiting for a snapshot to be restored.",
    remedy="Try again after the restore.",
)
def awaiting_restore(*, node_id: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="The nodes are empty and waiting for a restore.",
    remedy="Run `quiesce restore --at end`. If a restore is already running, wait for it to finish.",
)
def cluster_awaits_restore() -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="A restore worker process {detail}.",
    remedy="Check the available memory, and retry the restore. If you restore with `--data`, you can lower "
    "`--workers` to use less memory.",
)
def restore_worker_failed(*, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` of database `{database}` cannot be restored: {detail}. Nothing was restored.",
    remedy="Add `{option}` to restore all records without this index.",
)
def index_not_restored(*, index: object, database: object, detail: object, option: object) -> None: ...


@define_error(
    DamagedStore,
    message="The restore failed verification, because the data loaded for {databases} differs from the snapshot: "
    "{detail}. Nothing was restored.",
    remedy="Choose another snapshot, or add `{option}` to restore only the unaffected databases.",
)
def database_not_restored(*, databases: object, detail: object, option: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Snapshot {snapshot_id} contains only part of database `{database}`, because it was taken while the "
    "database was being imported.",
    remedy="Choose a later snapshot.",
)
def database_incomplete(*, snapshot_id: object, database: object) -> None: ...
