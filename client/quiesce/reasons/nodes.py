"""Errors about a node's disk, startup and cluster membership."""

from quiesce.errors import (
    DiskFailed,
    ExitCode,
    MembershipChangeRefused,
    NodeIdTaken,
    NotApplied,
    OutOfService,
    QuiesceError,
    Scope,
    Status,
    UnknownNode,
)
from quiesce.reasons.declaration import define_error


@define_error(
    UnknownNode,
    Status.NOT_FOUND,
    message="There is no node {node_id} in this cluster. Its nodes are {known}.",
    remedy="Specify one of these node ids.",
)
def unknown_node(*, node_id: object, known: object) -> None: ...


@define_error(
    OutOfService,
    message="Node {node_id} cannot be used to verify other replicas, because its own data differs from the rest of "
    "the cluster.",
    remedy="Use another node. Run `quiesce status` to follow the repair.",
)
def node_abstains(*, node_id: object) -> None: ...


@define_error(
    OutOfService,
    message="Node {node_id} is repairing its store, because {cause}. Current status: {step}.",
    remedy="Use another node. Run `quiesce status` to follow the repair.",
)
def node_repairing(*, node_id: object, cause: object, step: object) -> None: ...


@define_error(
    OutOfService,
    scope=Scope.COMMAND,
    message="The node at {address} failed with error {cause}, and is waiting to be replaced.",
    remedy="Use another node. To replace the failed node, see `quiesce nodes replace --help`.",
)
def awaiting_replacement(*, address: object, cause: object, lost_entries: object = "") -> None: ...


@define_error(
    NodeIdTaken,
    Status.ALREADY_EXISTS,
    message="Node id {node_id} cannot be used: {detail}. Node ids are never reused.",
    remedy="Choose a different id for the new node.",
)
def node_id_taken(*, node_id: object, detail: object) -> None: ...


@define_error(
    MembershipChangeRefused,
    Status.FAILED_PRECONDITION,
    message="Cannot change the cluster membership: {detail}.",
    remedy="Check the state of each node with `quiesce nodes`, fix the problem, and try again.",
)
def membership_change_refused(*, detail: object, match_index: object = None, last_index: object = None) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} refuses the state transfer, because {detail}.",
    remedy="Run `quiesce status` to see which nodes are damaged or tied.",
)
def state_transfer_refused(*, node_id: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} cannot be named as the correct node of a tie, because {detail}.",
    remedy="Run `quiesce status` to see which nodes are tied.",
)
def not_tied(*, node_id: object, detail: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    retryable=True,
    message="Another membership change is in progress.",
    remedy="Try again in a moment.",
)
def membership_changing() -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    retryable=True,
    message="Node {node_id} cannot become the leader now, because {detail}.",
    remedy="Choose another node, or try again once `quiesce nodes` shows that it is serving.",
)
def node_cannot_lead(*, node_id: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    message="Cannot listen on {address}: {detail}.",
    remedy="Check whether another process is using the port.",
)
def address_in_use(*, address: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    scope=Scope.NODE,
    message="The Raft log is damaged in {file} at byte {byte}: {detail}. This node's data cannot be trusted.",
    remedy="Replace the node: see `quiesce nodes replace --help`. If the node runs in a container, check that "
    "`quiesce nodes` shows a leader, then restart the container with an empty volume. It will join as a new node.",
)
def damaged_log(*, file: object, byte: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="{path} is in use by another process, which holds the lock {lock}.",
    remedy="Stop that process first.",
)
def directory_in_use(*, path: object, lock: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.INVALID,
    scope=Scope.NODE,
    message="{path} is not empty. Nothing was written.",
    remedy="Choose a new directory.",
)
def directory_not_empty(*, path: object) -> None: ...


@define_error(
    QuiesceError,
    Status.PERMISSION_DENIED,
    scope=Scope.NODE,
    message="Node {node_id} is using a certificate that was issued to `{name}`.",
    remedy="Issue a certificate for this node with `quiesce certs issue node-{node_id}`.",
)
def wrong_certificate(*, node_id: object, name: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="Expected node {expected} at {address}, but found node {actual}.",
    remedy="Check that the `members` setting is the same on all nodes.",
)
def wrong_node(*, actual: object, address: object, expected: object) -> None: ...


@define_error(
    QuiesceError,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    message="The cluster has no leader: could not reach a majority of the nodes ({members}) within {seconds:duration}.",
    remedy="Start the other nodes, or check their addresses.",
)
def peers_unreachable(*, members: object, seconds: object) -> None: ...


@define_error(
    NotApplied,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    retryable=True,
    message="The read was interrupted, because this node's data store was closed or replaced.",
    remedy="Try again, or use another node.",
)
def store_closed() -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="Node {node_id} was removed from cluster {cluster_id}.",
    remedy="To reuse this machine, add it as a new node with a new id and an empty data directory: see `quiesce nodes "
    "add --help`. If the node runs in a container, check that `quiesce nodes` shows a leader, then restart the "
    "container with an empty volume. It will join as a new node.",
)
def node_removed(*, node_id: object, cluster_id: object) -> None: ...


@define_error(
    NotApplied,
    Status.RESOURCE_EXHAUSTED,
    scope=Scope.NODE,
    retryable=True,
    message="Node {node_id} is rejecting writes because space is low: the disk containing {path} has {free} left, and "
    "{reserve} must stay free.",
    remedy="Enlarge the disk or drop a database. Writes resume automatically when there is enough free space.",
)
def disk_full(*, node_id: object, path: object, free: object, reserve: object, retry_ms: object = None) -> None: ...


@define_error(
    DiskFailed,
    Status.RESOURCE_EXHAUSTED,
    message="{operation} on {path} failed: {detail}. The node is shutting down. When it restarts, it will release the "
    "disk space that it has reserved, and wait for more free space if necessary.",
    remedy="Free up space or enlarge the disk.",
)
def no_space_on_device(*, operation: object, path: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="Cluster {cluster_id} does not need to be salvaged, because it is still running: node {node_id} at "
    "{address} reports that node {leader_id} is the leader.",
    remedy="Restart this node, or replace it: see `quiesce nodes replace --help`.",
)
def cluster_alive(*, cluster_id: object, node_id: object, address: object, leader_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="{path} contains no data for node {node_id}, but node {witness} reports that node {node_id} was already a "
    "member of cluster {cluster_id}. A node that lost its data cannot rejoin with the same id.",
    remedy="Start the node with its original data directory, or replace it with `quiesce nodes replace {node_id}`. If "
    "the node runs in a container, check that `quiesce nodes` shows a leader, then restart the container with an "
    "empty volume. It will join as a new node.",
)
def directory_lost(*, path: object, node_id: object, witness: object, cluster_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    scope=Scope.NODE,
    message="Node {node_id} cannot rejoin the cluster, because it lost part of its Raft log. The log ends at entry "
    "{last}, but the node previously acknowledged entry {acknowledged} to node {leader_id}. Either the data directory "
    "was rolled back, or the disk lost synced data.",
    remedy="Replace the node with `quiesce nodes replace {node_id}`. If the node runs in a container, check that "
    "`quiesce nodes` shows a leader, then restart the container with an empty volume. It will join as a new node.",
)
def log_rolled_back(*, node_id: object, last: object, leader_id: object, acknowledged: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    scope=Scope.NODE,
    message="The cluster has lost acknowledged writes. Node {node_id} has log entries {first} to {last}, but the other "
    "nodes elected a leader without them, because a disk had lost its copy. Node {node_id} has stopped, and has kept "
    "its files.",
    remedy="To read the lost writes, stop the node and salvage its data directory: see `quiesce nodes salvage --help`. "
    "Then replace the node with `quiesce nodes replace {node_id}`.",
)
def writes_lost(*, node_id: object, first: object, last: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Cannot write to record cluster {cluster} (`{name}`) in database `{database}`. It is reserved for "
    "OrientDB's internal use, so exports and imports would skip the records. Nothing was written.",
    remedy="Use another record cluster, for example `default`.",
)
def engine_cluster(*, cluster: object, name: object, database: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="Node {node_id} cannot apply log entry {index}, which was written by a newer version of Quiesce: {detail}. "
    "No part of the entry was applied.",
    remedy="Upgrade Quiesce on this node and restart it.",
)
def upgrade_required(*, node_id: object, index: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="Data directory {path} was created by an older version of Quiesce, and is incompatible with this version. "
    "Nothing was changed.",
    remedy="To migrate the data, start the cluster with the older version, stop its clients, and run `quiesce backup`. "
    "Then run `quiesce restore latest --data restored` with the new version, specifying the repository address with "
    "`--repository`. For nodes on several machines, see `quiesce restore --help`.",
)
def data_directory_too_old(*, path: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="This version of Quiesce is too old for the cluster. The cluster level (data format version) is {level}, "
    "but this node only supports levels up to {supported}. Nothing was changed.",
    remedy="Install version {version} or later on this node and restart it.",
)
def node_below_level(*, supported: object, level: object, version: object) -> None: ...


@define_error(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="This request requires cluster level (data format version) {needed}, but the cluster is at level {level}. "
    "Nothing was changed.",
    remedy="Upgrade all nodes. The level is then raised automatically. If it was frozen with `--hold`, also run "
    "`quiesce nodes level --rise`.",
)
def level_too_low(*, level: object, needed: object) -> None: ...
