"""Errors about a node's disk, startup and cluster membership."""

import errno

from quiesce.errors.base import ExitCode, QuiesceError, Scope, Status
from quiesce.errors.common import DiskFailed, NoAnswer, NotApplied, OutOfService


class UnknownNode(QuiesceError, status=Status.NOT_FOUND):
    """The cluster has no node with this id."""

    template = "There is no node {node_id} in this cluster. Its nodes are {known}. Specify one of these node ids."


class NodeUnreachable(NoAnswer):
    """A call was about a particular node, and another node could not relay it there."""

    template = (
        "Node {relay_id} cannot reach node {node_id} at {addresses}: {detail}. Check that node {node_id} is running."
    )


class NoRouteToNode(NoAnswer):
    """A call was about a particular node, and the client could not deliver it. The node may well be running."""

    template = (
        "This client cannot reach node {node_id} at {addresses}, either directly or through another node: {detail}. "
        "Check that the node is running, and that this machine can reach the cluster."
    )


class NodeAbstains(OutOfService):
    template = (
        "Node {node_id} cannot be used to verify other replicas, because its own data differs from the rest of the "
        "cluster. Use another node. Run `quiesce status` to follow the repair."
    )


class NodeRepairing(OutOfService):
    template = (
        "Node {node_id} is repairing its store, because {cause}. Current status: {step}. Use another node. Run "
        "`quiesce status` to follow the repair."
    )


class AwaitingReplacement(OutOfService, scope=Scope.COMMAND):
    template = (
        "The node at {address} failed with error {cause}, and is waiting to be replaced. Use another node. To replace "
        "the failed node, see `quiesce nodes replace --help`."
    )


class NodeIdTaken(QuiesceError, status=Status.ALREADY_EXISTS):
    """The node id is in use, or was used before."""

    template = (
        "Node id {node_id} cannot be used: {detail}. Node ids are never reused. Choose a different id for the new node."
    )


class MembershipChangeRefused(QuiesceError, status=Status.FAILED_PRECONDITION):
    """A node cannot be added or removed in the current state of the cluster."""

    template = (
        "Cannot change the cluster membership: {detail}. Check the state of each node with `quiesce nodes`, fix the "
        "problem, and try again."
    )


class StateTransferRefused(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Node {node_id} refuses the state transfer, because {detail}. Run `quiesce status` to see which nodes are "
        "damaged or tied."
    )


class NotTied(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Node {node_id} cannot be named as the correct node of a tie, because {detail}. Run `quiesce status` to see "
        "which nodes are tied."
    )


class MembershipChanging(NotApplied, status=Status.FAILED_PRECONDITION, retryable=True):
    template = "Another membership change is in progress. Try again in a moment."


class NodeCannotLead(NotApplied, status=Status.FAILED_PRECONDITION, retryable=True):
    template = (
        "Node {node_id} cannot become the leader now, because {detail}. Choose another node, or try again once "
        "`quiesce nodes` shows that it is serving."
    )


class CannotListen(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.NODE):
    template = "Cannot listen on {address}: {detail}. Choose another address or port."


class AddressInUse(CannotListen):
    template = "Cannot listen on {address}: {detail}. Check whether another process is using the port."


class AddressNotLocal(CannotListen):
    template = (
        "Cannot listen on {address}: {detail}. If others reach this machine through NAT, as with the public address of "
        'a cloud server, set `listen = "0.0.0.0:PORT"`, and keep the public address in `advertise`. Otherwise, correct '
        "the address."
    )


class WrongUser(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "Refusing to write to {path} as root, because it belongs to user {owner}, who could not use the files that "
        "root creates. Run the command as that user: `sudo -u {sudo_user:shell} quiesce ...`. If the daemons are meant "
        "to run as root, make root the owner with `chown -R` instead."
    )


class DamagedLog(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    template = (
        "The Raft log is damaged in {file} at byte {byte}: {detail}. This node's data cannot be trusted. Replace the "
        "node: see `quiesce nodes replace --help`. If the node runs in a container, check that `quiesce nodes` shows a "
        "leader, then restart the container with an empty volume. It will join as a new node."
    )


class DirectoryInUse(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    template = "{path} is in use by another process, which holds the lock {lock}. Stop that process first."


class DirectoryNotEmpty(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.INVALID, scope=Scope.NODE):
    template = "{path} is not empty. Nothing was written. Choose a new directory."


class WrongCertificate(QuiesceError, status=Status.PERMISSION_DENIED, scope=Scope.NODE):
    template = (
        "Node {node_id} is using a certificate that was issued to `{name}`. Issue a certificate for this node with "
        "`quiesce certs issue node-{node_id}`."
    )


class WrongNode(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    template = (
        "Expected node {expected} at {address}, but found node {actual}. Check that the `members` setting is the same "
        "on all nodes."
    )


class PeersUnreachable(QuiesceError, status=Status.UNAVAILABLE, scope=Scope.NODE):
    template = (
        "The cluster has no leader: could not reach a majority of the nodes ({members}) within {seconds:duration}. "
        "Start the other nodes, or check their addresses."
    )


class StoreClosed(NotApplied, status=Status.UNAVAILABLE, scope=Scope.NODE, retryable=True):
    template = (
        "The read was interrupted, because this node's data store was closed or replaced. Try again, or use another "
        "node."
    )


class NodeRemoved(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "Node {node_id} was removed from cluster {cluster_id}. To reuse this machine, add it as a new node with a new "
        "id and an empty data directory: see `quiesce nodes add --help`. If the node runs in a container, check that "
        "`quiesce nodes` shows a leader, then restart the container with an empty volume. It will join as a new node."
    )


class DiskFull(NotApplied, status=Status.RESOURCE_EXHAUSTED, scope=Scope.NODE, retryable=True):
    template = (
        "Node {node_id} is rejecting writes because space is low: the disk containing {path} has {free} left, and "
        "{reserve} must stay free. Enlarge the disk or drop a database. Writes resume automatically when there is "
        "enough free space."
    )


class NoSpaceOnDevice(DiskFailed, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "{operation} on {path} failed: {detail}. Free up space or enlarge the disk. A running node shuts down after "
        "this error. When it restarts, it releases the disk space that it has reserved, and may wait for more."
    )


class FileAccessDenied(DiskFailed, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL):
    template = (
        "{operation} on {path} failed: {detail}. This is a problem of file ownership or permissions, not of the disk. "
        "The daemon's user must own all files in its directories. Correct that with `chown -R` or `chmod`, and try "
        "again. To list such files, see `quiesce doctor --help`."
    )


class ClusterAlive(QuiesceError, status=Status.FAILED_PRECONDITION, scope=Scope.NODE):
    template = (
        "Cluster {cluster_id} does not need to be salvaged, because it is still running: node {node_id} at {address} "
        "reports that node {leader_id} is the leader. Restart this node, or replace it: see `quiesce nodes replace "
        "--help`."
    )


class DirectoryLost(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "{path} contains no data for node {node_id}, but node {witness} reports that node {node_id} was already a "
        "member of cluster {cluster_id}. A node that lost its data cannot rejoin with the same id. Start the node with "
        "its original data directory, or replace it with `quiesce nodes replace {node_id}`. If the node runs in a "
        "container, check that `quiesce nodes` shows a leader, then restart the container with an empty volume. It "
        "will join as a new node."
    )


class ClusterAlreadyExists(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "Node {node_id} has no data, and will not create cluster {cluster_name} again, because repository {repository} "
        "shows that the cluster has had further members, at {member_addresses}. Start the node with its original data "
        "directory, or start the other members and run `quiesce nodes replace {node_id}`. To create an empty cluster, "
        "choose another cluster_name or repository."
    )


class LogRolledBack(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    template = (
        "Node {node_id} cannot rejoin the cluster, because it lost part of its Raft log. The log ends at entry {last}, "
        "but the node previously acknowledged entry {acknowledged} to node {leader_id}. Either the data directory was "
        "rolled back, or the disk lost synced data. Replace the node with `quiesce nodes replace {node_id}`. If the "
        "node runs in a container, check that `quiesce nodes` shows a leader, then restart the container with an empty "
        "volume. It will join as a new node."
    )


class WritesLost(QuiesceError, status=Status.DATA_LOSS, scope=Scope.NODE):
    template = (
        "The cluster has lost acknowledged writes. Node {node_id} has log entries {first} to {last}, but the other "
        "nodes elected a leader without them, because a disk had lost its copy. Node {node_id} has stopped, and has "
        "kept its files. To read the lost writes, stop the node and salvage its data directory: see `quiesce nodes "
        "salvage --help`. Then replace the node with `quiesce nodes replace {node_id}`."
    )


class EngineCluster(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "Cannot write to record cluster {cluster} (`{name}`) in database `{database}`. It is reserved for OrientDB's "
        "internal use, so exports and imports would skip the records. Nothing was written. Use another record cluster, "
        "for example `default`."
    )


class UpgradeRequired(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "Node {node_id} cannot apply log entry {index}, which was written by a newer version of Quiesce: {detail}. No "
        "part of the entry was applied. Upgrade Quiesce on this node and restart it."
    )


class DataDirectoryTooOld(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "Data directory {path} was created by an older version of Quiesce, and is incompatible with this version. "
        "Nothing was changed. To migrate the data, start the cluster with the older version, stop its clients, and run "
        "`quiesce backup`. Then run `quiesce restore latest --data restored` with the new version, specifying the "
        "repository address with `--repository`. For nodes on several machines, see `quiesce restore --help`."
    )


class NodeBelowLevel(QuiesceError, status=Status.FAILED_PRECONDITION, exit_code=ExitCode.FINAL, scope=Scope.NODE):
    template = (
        "This version of Quiesce is too old for the cluster. The cluster level (data format version) is {level}, but "
        "this node only supports levels up to {supported}. Nothing was changed. Install version {version} or later on "
        "this node and restart it."
    )


class LevelTooLow(NotApplied, status=Status.FAILED_PRECONDITION):
    template = (
        "This request requires cluster level (data format version) {needed}, but the cluster is at level {level}. "
        "Nothing was changed. Upgrade all nodes. The level is then raised automatically. If it was frozen with "
        "`--hold`, also run `quiesce nodes level --rise`."
    )


def build_disk_error(operation: str, path: object, error: OSError) -> DiskFailed:
    """Convert an OSError to NoSpaceOnDevice or FileAccessDenied if that is the cause, and to DiskFailed otherwise."""
    if isinstance(error, PermissionError):
        # The operation may have failed on a file below `path`. A relative name would be relative to a descriptor.
        is_full_path = isinstance(error.filename, str) and error.filename.startswith(("/", str(path)))
        denied_path = error.filename if is_full_path else path
        return FileAccessDenied(operation=operation, path=denied_path, detail=error.strerror)
    error_class = NoSpaceOnDevice if error.errno in (errno.ENOSPC, errno.EDQUOT) else DiskFailed
    return error_class(operation=operation, path=path, detail=error.strerror or error)
