"""Errors about backup jobs, the verification of replicas, and restore drills."""

from quiesce.errors import (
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
from quiesce.reasons.declaration import row


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Request id {request_id} was already used for a different request, which started job {job_id}. This "
    "request was not executed.",
    remedy="Send it with a new id.",
)
def request_id_reused(*, request_id: object, job_id: object) -> None: ...


@row(
    UnknownJob,
    Status.NOT_FOUND,
    message="There is no job `{job_id}`.",
    remedy="`quiesce jobs` lists the latest jobs.",
)
def unknown_job(*, job_id: object) -> None: ...


@row(
    CoordinatorNotLeader,
    message="This coordinator cannot forward the call to the leading coordinator at {leader_address}: {detail}.",
    remedy="If the leader has failed, another coordinator takes over within about 10 seconds. If it is running, check "
    "its setting `advertise`, and the network between the coordinators. A job that has started continues, so "
    "repeat a request for a job with the same request id.",
)
def leading_coordinator_unreachable(*, leader_address: object, detail: object) -> None: ...


@row(
    JobStillRunning,
    Status.DEADLINE_EXCEEDED,
    message="Job `{job_id}` has not ended within {seconds:duration}, and continues.",
    remedy="Wait for it again, or cancel it.",
)
def job_still_running(*, job_id: object, seconds: object) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="The backup failed at the step {step}: {detail}.",
    remedy="Correct the cause, and run the backup again.",
)
def backup_failed(*, step: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.CANCELLED,
    message="Backup {job_id} was cancelled.",
    remedy="To start another one, run `quiesce backup`.",
)
def backup_cancelled(*, job_id: object) -> None: ...


@row(
    QuiesceError,
    Status.FAILED_PRECONDITION,
    message="Node {node_id} has no checkpoint of epoch {epoch}. The node may have been restarted.",
    remedy="Run the backup again.",
)
def no_checkpoint(*, node_id: object, epoch: object) -> None: ...


@row(
    QuiesceError,
    Status.ABORTED,
    message="The snapshot worker on node {node_id} has failed: {detail}.",
    remedy="Check its log, and run the backup again.",
)
def snapshot_worker_failed(*, node_id: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.ALREADY_EXISTS,
    message="Snapshot `{snapshot_id}` already exists in repository {repository}. Snapshots are never overwritten.",
    remedy="Make a new backup, which gets a new id.",
)
def snapshot_exists(*, snapshot_id: object, repository: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    message="Node {node_id} had different data from the other replicas at the same log position: {detail}. Its "
    "snapshot was rejected.",
    remedy="The node repairs its store from a healthy majority. `quiesce status` shows the state of the repair.",
)
def replica_diverged(*, node_id: object, detail: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    message="Node {node_id} has read all its records, and they do not match its checksums: {detail}. It gives no "
    "snapshot.",
    remedy="To find the cause, stop the node and run `quiesce nodes check {path:shell}` on its machine.",
)
def checksum_mismatch(*, node_id: object, detail: object, path: object) -> None: ...


@row(
    QuiesceError,
    Status.DATA_LOSS,
    exit_code=ExitCode.ATTENTION,
    message="Snapshot {snapshot_id} is complete and published, but node {nodes} had different data from the majority "
    "at its log position, or a damaged store.",
    remedy="`quiesce status` shows whether the node is repairing itself. If it cannot, replace it: see `quiesce nodes "
    "replace --help`.",
)
def nodes_diverged(*, snapshot_id: object, nodes: object) -> None: ...


@row(
    DrillFailed,
    Status.DATA_LOSS,
    message="Restore drill {drill_id} of snapshot {snapshot_id} in {repository} failed at the step {step}: {detail}.",
    remedy="Correct the cause, and run the drill again. If the snapshot is damaged, take a new one with `quiesce "
    "backup`.",
)
def drill_failed(
    *, drill_id: object, snapshot_id: object, repository: object, step: object, detail: object
) -> None: ...


@row(
    NoSpaceForDrill,
    Status.RESOURCE_EXHAUSTED,
    message="Not enough free space for a restore drill of snapshot {snapshot_id}: it needs {needed} in {path}, and "
    "{free} are free. Nothing was restored.",
    remedy="Free some space, or set another `spool_directory` in the coordinator's configuration.",
)
def no_space_for_drill(*, snapshot_id: object, needed: object, path: object, free: object) -> None: ...


@row(
    DrillRunning,
    Status.FAILED_PRECONDITION,
    message="Restore drill {drill_id} of snapshot {snapshot_id} is running. Only one restore drill can run at a time.",
    remedy="`quiesce jobs list --kind drill` shows it.",
)
def drill_running(*, drill_id: object, snapshot_id: object) -> None: ...
