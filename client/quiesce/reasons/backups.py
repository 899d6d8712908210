"""Errors about backup jobs, the verification of replicas, and restore drills."""

from quiesce.errors import (
    BackupRunning,
    CoordinatorNotLeader,
    DrillFailed,
    DrillRunning,
    ExitCode,
    JobStillRunning,
    NoSpaceForDrill,
    QuiesceError,
    Status,
    UnknownJob,
)
from quiesce.reasons.declaration import define_error


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Request id {request_id} was already used for a different request, which started job {job_id}. This "
    "request was not executed.",
    remedy="Retry with a new request id.",
)
def request_id_reused(*, request_id: object, job_id: object) -> None: ...


@define_error(
    UnknownJob,
    Status.NOT_FOUND,
    message="There is no job `{job_id}`.",
    remedy="Run `quiesce jobs` to list recent jobs.",
)
def unknown_job(*, job_id: object) -> None: ...


@define_error(
    CoordinatorNotLeader,
    message="Cannot forward the request to the leading coordinator at {leader_address}: {detail}.",
    remedy="If the leader is down, another coordinator will take over within about 10 seconds. If it is running, "
    "check its `advertise` setting and the network between the coordinators. If the request was to start a job, it "
    "may have started: check `quiesce jobs`, or retry with the same request id.",
)
def leading_coordinator_unreachable(*, leader_address: object, detail: object) -> None: ...


@define_error(
    JobStillRunning,
    Status.DEADLINE_EXCEEDED,
    message="Timed out after {seconds:duration} waiting for job `{job_id}`. The job is still running.",
    remedy="To follow its progress, run `quiesce jobs show {job_id} --watch`.",
)
def job_still_running(*, job_id: object, seconds: object) -> None: ...


@define_error(
    BackupRunning,
    Status.FAILED_PRECONDITION,
    message="Backup {job_id} has not finished, and this request has asked not to wait for its turn.",
    remedy="To queue the backup, leave out `--fail-if-busy`. To follow the other backup, run `quiesce jobs show "
    "--watch {job_id}`.",
)
def backup_running(*, job_id: object) -> None: ...


@define_error(
    BackupRunning,
    Status.RESOURCE_EXHAUSTED,
    message="The backup was not queued, because {owner} already has {limit} unfinished backup requests.",
    remedy="Run `quiesce jobs` to see what they are waiting for. Try again later, or cancel some of them.",
)
def backup_queue_full(*, owner: object, limit: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="The backup failed at step `{step}`: {detail}.",
    remedy="Fix the problem and run the backup again.",
)
def backup_failed(*, step: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.CANCELLED,
    message="Backup {job_id} was cancelled.",
    remedy="To start another one, run `quiesce backup`.",
)
def backup_cancelled(*, job_id: object) -> None: ...


@define_error(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} cannot find the checkpoint for this backup (lease {epoch}). A checkpoint is the "
    "temporary copy of the data that a backup reads from. The node may have been restarted.",
    remedy="Run the backup again.",
)
def no_checkpoint(*, node_id: object, epoch: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ABORTED,
    message="The snapshot worker on node {node_id} failed: {detail}.",
    remedy="Check the node's log, then run the backup again.",
)
def snapshot_worker_failed(*, node_id: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="Snapshot `{snapshot_id}` already exists in repository {repository}. Snapshots are never overwritten.",
    remedy="Run a new backup to create a snapshot with a new id.",
)
def snapshot_exists(*, snapshot_id: object, repository: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    message="The snapshot from node {node_id} was rejected, because the node's data differs from the other replicas: "
    "{detail}.",
    remedy="Run `quiesce status`. If a majority has outvoted the node, it repairs itself. In a tie, the node may be "
    "the correct one, and the status explains how to decide.",
)
def replica_diverged(*, node_id: object, detail: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    message="Cannot take a snapshot on node {node_id}, because its records do not match their checksums: {detail}.",
    remedy="To find the cause, stop the node and run `quiesce nodes check {path:shell}` on its machine.",
)
def checksum_mismatch(*, node_id: object, detail: object, path: object) -> None: ...


@define_error(
    QuiesceError,
    Status.DATA_LOSS,
    exit_code=ExitCode.ATTENTION,
    message="Snapshot {snapshot_id} is valid, but the backup found that the data on some nodes is damaged or differs "
    "from the other replicas. Affected nodes: {nodes}.",
    remedy="Run `quiesce status` to check whether they are repairing themselves. If a repair fails, replace the "
    "node: see `quiesce nodes replace --help`.",
)
def nodes_diverged(*, snapshot_id: object, nodes: object) -> None: ...


@define_error(
    DrillFailed,
    Status.DATA_LOSS,
    message="Restore drill {drill_id} of snapshot {snapshot_id} in {repository} failed at step `{step}`: {detail}.",
    remedy="Fix the problem and run the drill again. If the snapshot is damaged, take a new one with `quiesce backup`.",
)
def drill_failed(
    *, drill_id: object, snapshot_id: object, repository: object, step: object, detail: object
) -> None: ...


@define_error(
    NoSpaceForDrill,
    Status.RESOURCE_EXHAUSTED,
    message="Not enough free space for a restore drill of snapshot {snapshot_id}: it needs {needed} in {path}, but "
    "only {free} is available. Nothing was restored.",
    remedy="Free up space, or change `spool_directory` in the coordinator configuration.",
)
def no_space_for_drill(*, snapshot_id: object, needed: object, path: object, free: object) -> None: ...


@define_error(
    DrillRunning,
    Status.FAILED_PRECONDITION,
    message="Restore drill {drill_id} of snapshot {snapshot_id} is running. Only one restore drill can run at a time.",
    remedy="Wait for it to finish. To check its status, run `quiesce jobs list --kind drill`.",
)
def drill_running(*, drill_id: object, snapshot_id: object) -> None: ...
