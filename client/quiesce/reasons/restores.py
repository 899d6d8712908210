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
from quiesce.reasons.declaration import row


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} at {address} already holds data. A snapshot can be restored into new nodes only.",
    remedy="If an earlier restore has loaded this node, it may have accepted writes since, so keep its data: `quiesce "
    "status` shows whether its cluster serves. For another restore, start other nodes with empty data "
    "directories.",
)
def not_awaiting_restore(*, node_id: object, address: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} is being restored by another command.",
    remedy="Wait until that command has ended, or stop it and repeat this one.",
)
def restore_running(*, node_id: object) -> None: ...


@row(
    RestoreNodeUnreachable,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.UNAVAILABLE,
    message="The coordinator cannot reach the node at {address}: {detail}.",
    remedy="Start the node or open its port, and repeat the restore.",
)
def restore_node_unreachable(*, address: object, detail: object) -> None: ...


@row(
    RestoreIncomplete,
    Status.ABORTED,
    exit_code=ExitCode.UNAVAILABLE,
    message="The restore is incomplete. {state}. {detail}.",
    remedy="Do not empty any node. Correct the cause, and finish the restore with the same command, or with "
    "`{command}`.",
)
def restore_incomplete(*, state: object, detail: object, command: object) -> None: ...


@row(
    RestoreDiffers,
    Status.FAILED_PRECONDITION,
    message="An earlier restore is incomplete, and had another recovery point or other options. {state}.",
    remedy="All nodes of a cluster must start with the same data. Finish the earlier restore with `{command}`.",
)
def restore_differs(*, state: object, command: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} has no data, and no record of an unfinished restore of cluster {cluster_id}. It may have "
    "been a member that has lost its disk, so it cannot take part under this id again.",
    remedy="Start it with its original directory, or replace it: see `quiesce nodes replace --help`.",
)
def node_not_prepared(*, node_id: object, cluster_id: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} trusts the certificate authority of cluster {cluster}, so each cluster would accept the "
    "certificates of the other.",
    remedy="Give staging its own: `quiesce init` with --from-kit and --staging creates one.",
)
def staging_shares_authority(*, node_id: object, cluster: object) -> None: ...


@row(
    OutOfService,
    scope=Scope.COMMAND,
    message="Node {node_id} is waiting for a snapshot to be restored. It cannot answer this request.",
    remedy="Try again after the restore.",
)
def awaiting_restore(*, node_id: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="The nodes have no data, and wait for a restore.",
    remedy="Run `quiesce restore --at end`, or wait until the restore has ended.",
)
def cluster_awaits_restore() -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="A worker process of the restore {detail}.",
    remedy="Check the free memory, and repeat the restore with fewer workers.",
)
def restore_worker_failed(*, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Index `{index}` of database `{database}` cannot be restored: {detail}. Nothing was restored.",
    remedy="Add `{option}` to restore all records without this index.",
)
def index_not_restored(*, index: object, database: object, detail: object, option: object) -> None: ...


@row(
    DamagedStore,
    message="The restored store differs from the snapshot in database {databases}: {detail}. Nothing was restored.",
    remedy="Restore another snapshot, or add `{option}` to restore the other databases.",
)
def database_not_restored(*, databases: object, detail: object, option: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Snapshot {snapshot_id} has only a part of database `{database}`, which was being imported.",
    remedy="Choose a later snapshot.",
)
def database_incomplete(*, snapshot_id: object, database: object) -> None: ...
