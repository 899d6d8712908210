"""Errors about a node's disk, its start, and its membership in the cluster."""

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
from quiesce.reasons.declaration import row


@row(
    UnknownNode,
    Status.NOT_FOUND,
    message="There is no node {node_id} in this cluster. Its nodes are {known}.",
    remedy="Choose one of them.",
)
def unknown_node(*, node_id: object, known: object) -> None: ...


@row(
    OutOfService,
    message="Node {node_id} has diverged from the other replicas, so it cannot confirm their answers.",
    remedy="Ask another node. `quiesce status` shows the state of the repair.",
)
def node_abstains(*, node_id: object) -> None: ...


@row(
    OutOfService,
    message="Node {node_id} is repairing its store, because {cause}. At the moment, {step}.",
    remedy="Ask another node. `quiesce status` shows the state of the repair.",
)
def node_repairing(*, node_id: object, cause: object, step: object) -> None: ...


@row(
    OutOfService,
    scope=Scope.COMMAND,
    message="The node at {address} has stopped with {cause}, and waits for its replacement.",
    remedy="Ask another node. To replace this one, see `quiesce nodes replace --help`.",
)
def awaiting_replacement(*, address: object, cause: object) -> None: ...


@row(
    NodeIdTaken,
    Status.ALREADY_EXISTS,
    message="Node id {node_id} cannot be used: {detail}. Node ids are never reused.",
    remedy="Give the new node another id.",
)
def node_id_taken(*, node_id: object, detail: object) -> None: ...


@row(
    MembershipChangeRefused,
    Status.FAILED_PRECONDITION,
    message="The members were not changed: {detail}.",
    remedy="`quiesce nodes` shows the state of each member. Correct the cause, and then try again.",
)
def membership_change_refused(*, detail: object, match_index: object = None, last_index: object = None) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    retryable=True,
    message="Another change of the members is in progress.",
    remedy="Try again in a moment.",
)
def membership_changing() -> None: ...


@row(
    QuiesceError,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    message="Cannot listen on {address}: {detail}.",
    remedy="Check whether another process uses the port.",
)
def address_in_use(*, address: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    scope=Scope.NODE,
    message="The Raft log is damaged in {file} at byte {byte}: {detail}. The data of this node cannot be trusted.",
    remedy="Replace the node: see `quiesce nodes replace --help`. In a container, check that `quiesce nodes` shows a "
    "leader, and then start the container with an empty volume instead.",
)
def damaged_log(*, file: object, byte: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="{path} is in use by another process, which holds the lock {lock}.",
    remedy="Stop that process first.",
)
def directory_in_use(*, path: object, lock: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.INVALID,
    scope=Scope.NODE,
    message="{path} is not empty. Nothing was written.",
    remedy="Choose a new directory.",
)
def directory_not_empty(*, path: object) -> None: ...


@row(
    QuiesceError,
    Status.PERMISSION_DENIED,
    scope=Scope.NODE,
    message="Node {node_id} has the certificate of `{name}`.",
    remedy="Issue its own: `quiesce certs issue node-{node_id}`.",
)
def wrong_certificate(*, node_id: object, name: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="Node {actual} answers at {address}, not node {expected}.",
    remedy="Compare `members` in the configurations of the nodes.",
)
def wrong_node(*, actual: object, address: object, expected: object) -> None: ...


@row(
    QuiesceError,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    message="The cluster has no leader: no majority of {members} was reached within {seconds:duration}.",
    remedy="Start the other nodes, or check their addresses.",
)
def peers_unreachable(*, members: object, seconds: object) -> None: ...


@row(
    NotApplied,
    Status.UNAVAILABLE,
    scope=Scope.NODE,
    retryable=True,
    message="The store of this node was closed or replaced during the read.",
    remedy="Try again, or ask another node.",
)
def store_closed() -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="Node {node_id} was removed from cluster {cluster_id}.",
    remedy="To use the machine again, add a node with a new id and an empty data directory: see `quiesce nodes add "
    "--help`. In a container, check that `quiesce nodes` shows a leader, and then start the container with an "
    "empty volume instead.",
)
def node_removed(*, node_id: object, cluster_id: object) -> None: ...


@row(
    NotApplied,
    Status.RESOURCE_EXHAUSTED,
    scope=Scope.NODE,
    retryable=True,
    message="Node {node_id} accepts no writes: the disk of {path} has {free} left, and {reserve} must stay free.",
    remedy="Drop a database, or enlarge the disk. The node accepts writes again when there is enough free space.",
)
def disk_full(*, node_id: object, path: object, free: object, reserve: object, retry_ms: object = None) -> None: ...


@row(
    DiskFailed,
    Status.RESOURCE_EXHAUSTED,
    message="{operation} on {path} failed: {detail}. The node stops. At its next start, it removes its ballast file "
    "and its checkpoints. If that is too little, it waits until there is enough free space.",
    remedy="Free some space, or enlarge the disk.",
)
def no_space_on_device(*, operation: object, path: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    scope=Scope.NODE,
    message="Cluster {cluster_id} is running: node {node_id} at {address} has a leader, node {leader_id}. Salvage is "
    "not needed.",
    remedy="Start this node again, or replace it: see `quiesce nodes replace --help`.",
)
def cluster_alive(*, cluster_id: object, node_id: object, address: object, leader_id: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="{path} has no data of node {node_id}, but node {witness} reports that this node was a member of cluster "
    "{cluster_id}. Without its data, the node cannot take part under this id again.",
    remedy="Start it with its original directory, or replace it: `quiesce nodes replace {node_id}`. In a container, "
    "check that `quiesce nodes` shows a leader, and then start the container with an empty volume instead.",
)
def directory_lost(*, path: object, node_id: object, witness: object, cluster_id: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    scope=Scope.NODE,
    message="The log of node {node_id} ends at entry {last}, but node {leader_id} reports that this node acknowledged "
    "entry {acknowledged}. The data directory was reset to an earlier state, or the disk lost synced data. "
    "The node cannot take part any more.",
    remedy="Replace it: `quiesce nodes replace {node_id}`. In a container, check that `quiesce nodes` shows a leader, "
    "and then start the container with an empty volume instead.",
)
def log_rolled_back(*, node_id: object, last: object, leader_id: object, acknowledged: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="Record cluster {cluster} (`{name}`) of database `{database}` is reserved for OrientDB's engine: exports "
    "and imports skip its records. Nothing was written.",
    remedy="Use another record cluster, for example `default`.",
)
def engine_cluster(*, cluster: object, name: object, database: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="Node {node_id} cannot apply entry {index} of the log, which a newer version of Quiesce wrote: {detail}. "
    "Nothing of the entry was applied.",
    remedy="Upgrade Quiesce on this node and start it again.",
)
def upgrade_required(*, node_id: object, index: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="An older version of Quiesce wrote the data directory {path}, and this version cannot open it. Nothing "
    "was changed.",
    remedy="Move the data through a snapshot: start the cluster with the older version, stop its clients, and run "
    "`quiesce backup`. Then run `quiesce restore latest --data restored` with this version, and give it the "
    "address of the repository with --repository. For nodes on several machines, see `quiesce restore --help`.",
)
def data_directory_too_old(*, path: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    exit_code=ExitCode.FINAL,
    scope=Scope.NODE,
    message="This version of Quiesce supports levels up to {supported}, and the cluster has level {level}. Nothing "
    "was changed.",
    remedy="Install version {version} or a newer one on this node, and start it again.",
)
def node_below_level(*, supported: object, level: object, version: object) -> None: ...


@row(
    NotApplied,
    Status.FAILED_PRECONDITION,
    message="The cluster has level {level}, and this request needs level {needed}. Nothing was changed.",
    remedy="The level rises when all nodes run a version that supports it, unless it is held: see `quiesce nodes "
    "level`.",
)
def level_too_low(*, level: object, needed: object) -> None: ...
