"""Errors about backup jobs, the verification of replicas, and restore drills."""

from quiesce.errors.base import ExitCode, QuiesceError, Status
from quiesce.errors.common import CoordinatorNotLeader, NotApplied


class RequestIdReused(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Request id {request_id} was already used for a different request, which started job {job_id}. This request "
        "was not executed. Retry with a new request id."
    )


class UnknownJob(QuiesceError, status=Status.NOT_FOUND):
    """The job does not exist, or is no longer in the history."""

    template = "There is no job `{job_id}`. Run `quiesce jobs` to list recent jobs."


class LeadingCoordinatorUnreachable(CoordinatorNotLeader):
    template = (
        "Cannot forward the request to the leading coordinator at {leader_address}: {detail}. If the leader is down, "
        "another coordinator will take over within about 10 seconds. If it is running, check its `advertise` setting "
        "and the network between the coordinators. If the request was to start a job, it may have started: check "
        "`quiesce jobs`, or retry with the same request id."
    )


class JobStillRunning(QuiesceError, status=Status.DEADLINE_EXCEEDED):
    """Waiting for a job timed out. The job is still running."""

    template = (
        "Timed out after {seconds:duration} waiting for job `{job_id}`. The job is still running. To follow its "
        "progress, run `quiesce jobs show {job_id} --watch`."
    )


class BackupRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    """Another backup is running, and the request cannot or must not wait for it."""

    template = (
        "Backup {job_id} has not finished, and this request has asked not to wait for its turn. To queue the backup, "
        "leave out `fail_if_busy=True`. To follow the other backup, run `quiesce jobs show --watch {job_id}`."
    )


class BackupQueueFull(BackupRunning, status=Status.RESOURCE_EXHAUSTED):
    template = (
        "The backup was not queued, because {owner} already has {limit} unfinished backup requests. Run `quiesce jobs` "
        "to see what they are waiting for. Try again later, or cancel some of them."
    )


class BackupFailed(QuiesceError, status=Status.ABORTED):
    template = "The backup failed at step `{step}`: {detail}. Fix the problem and run the backup again."


class BackupCancelled(QuiesceError, status=Status.CANCELLED):
    template = "Backup {job_id} was cancelled. To start another one, run `quiesce backup`."


class NoCheckpoint(QuiesceError, status=Status.FAILED_PRECONDITION):
    template = (
        "Node {node_id} cannot find the checkpoint for this backup (lease {epoch}). A checkpoint is the temporary copy "
        "of the data that a backup reads from. The node may have been restarted. Run the backup again."
    )


class SnapshotWorkerFailed(QuiesceError, status=Status.ABORTED):
    template = (
        "The snapshot worker on node {node_id} failed: {detail}. Check the node's log, then run the backup again."
    )


class SnapshotExists(QuiesceError, status=Status.ALREADY_EXISTS):
    template = (
        "Snapshot `{snapshot_id}` already exists in repository {repository}. Snapshots are never overwritten. Run a "
        "new backup to create a snapshot with a new id."
    )


class ReplicaDiverged(QuiesceError, status=Status.DATA_LOSS):
    template = (
        "The snapshot from node {node_id} was rejected, because the node's data differs from the other replicas: "
        "{detail}. Run `quiesce status`. If a majority has outvoted the node, it repairs itself. In a tie, the node "
        "may be the correct one, and the status explains how to decide."
    )


class SnapshotNotConfirmed(QuiesceError, status=Status.ABORTED):
    template = (
        "The snapshot from node {node_id} was not published. The node is a learner, so a majority of the voters must "
        "confirm its snapshot, but only {confirmed} of {voters} did. Check the voters with `quiesce status`, or let "
        "the backup read a voter."
    )


class ChecksumMismatch(QuiesceError, status=Status.DATA_LOSS):
    template = (
        "Cannot take a snapshot on node {node_id}, because its records do not match their checksums: {detail}. To find "
        "the cause, stop the node and run `quiesce nodes check {path:shell}` on its machine."
    )


class NodesDiverged(QuiesceError, status=Status.DATA_LOSS, exit_code=ExitCode.ATTENTION):
    template = (
        "Snapshot {snapshot_id} is valid, but the backup found that the data on some nodes is damaged or differs from "
        "the other replicas. Affected nodes: {nodes}. Run `quiesce status` to check whether they are repairing "
        "themselves. If a repair fails, replace the node: see `quiesce nodes replace --help`."
    )


class DrillFailed(QuiesceError, status=Status.DATA_LOSS):
    """A restore drill could not restore or verify its snapshot."""

    template = (
        "Restore drill {drill_id} of snapshot {snapshot_id} in {repository} failed at step `{step}`: {detail}. Fix the "
        "problem and run the drill again. If the snapshot is damaged, take a new one with `quiesce backup`."
    )


class NoSpaceForDrill(QuiesceError, status=Status.RESOURCE_EXHAUSTED):
    """There is not enough free space for a restore drill."""

    template = (
        "Not enough free space for a restore drill of snapshot {snapshot_id}: it needs {needed} in {path}, but only "
        "{free} is available. Nothing was restored. Free up space, or change `spool_directory` in the coordinator "
        "configuration."
    )


class DrillRunning(NotApplied, status=Status.FAILED_PRECONDITION):
    """Another restore drill is running."""

    template = (
        "Restore drill {drill_id} of snapshot {snapshot_id} is running. Only one restore drill can run at a time. Wait "
        "for it to finish. To check its status, run `quiesce jobs list --kind drill`."
    )
