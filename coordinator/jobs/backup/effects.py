"""The effects that a backup job requests, their answers, and the other inputs of the job. Pure.

An answer carries the `effect_id` of its effect. Answers that the job no longer waits for are ignored, except that a
lease granted too late is released.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.jobs.backup.model import BackupSize, ClientImpact, ClientLatency, JobFailure, SnapshotPosition
from coordinator.jobs.backup.replicas import ClusterSurvey, ReplicaComparison, ReplicaContentId, compare_replicas


@dataclass(frozen=True, slots=True)
class BackupEffect:
    """Something to do under the lease of `epoch`; 0: no lease was granted yet."""

    effect_id: int
    epoch: int


@dataclass(frozen=True, slots=True)
class CheckRepository(BackupEffect):
    """Check that the coordinator and the nodes can write to the repository."""

    repository: str
    # Create the repository if it does not exist.
    create: bool
    # The only node that may upload; 0: any.
    node_id: int


@dataclass(frozen=True, slots=True)
class SurveyCluster(BackupEffect):
    """Survey the cluster after a pause."""

    pause_ms: int


@dataclass(frozen=True, slots=True)
class TransferLeadership(BackupEffect):
    """Make a node other than `node_id` the leader."""

    node_id: int


@dataclass(frozen=True, slots=True)
class AcquireLease(BackupEffect):
    """Acquire the lease on `node_id`. The node is drained unless `keep_serving` is set."""

    node_id: int
    owner: str
    reason: str
    ttl_ms: int
    keep_serving: bool


@dataclass(frozen=True, slots=True)
class AwaitDrained(BackupEffect):
    """Wait until the replica is drained."""

    node_id: int


@dataclass(frozen=True, slots=True)
class ProposeCheckpoint(BackupEffect):
    """Write a checkpoint command to the log."""


@dataclass(frozen=True, slots=True)
class AwaitCheckpoint(BackupEffect):
    """Wait until the replica has the checkpoint of this epoch, which it takes at log index `index`."""

    node_id: int
    index: int


@dataclass(frozen=True, slots=True)
class TakeSnapshot(BackupEffect):
    """Have the replica upload its checkpoint, and the nodes in `verifying_nodes` confirm the result."""

    node_id: int
    snapshot_id: str
    repository: str
    databases: tuple[str, ...]
    rate_limit: int
    verifying_nodes: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class RenewLease(BackupEffect):
    """Renew the lease after a pause, within `timeout_ms`. With `keep_serving` the replica returns to service."""

    ttl_ms: int
    timeout_ms: int
    keep_serving: bool
    pause_ms: int = 0


@dataclass(frozen=True, slots=True)
class MoveLease(BackupEffect):
    """Return the replica to service and move the lease to `node_id`, which is drained unless `keep_serving` is set."""

    node_id: int
    ttl_ms: int
    keep_serving: bool


@dataclass(frozen=True, slots=True)
class Publish(BackupEffect):
    """Complete the draft with the impact and the content ids by node, and write the manifest to the repository."""

    node_id: int
    repository: str
    draft: bytes
    replica_content_ids: tuple[tuple[int, str], ...] = ()


@dataclass(frozen=True, slots=True)
class FindLease(BackupEffect):
    """Find the lease that a job holds, whichever coordinator acquired it."""

    job_id: str
    pause_ms: int = 0


@dataclass(frozen=True, slots=True)
class TakeOver(BackupEffect):
    """Take over the lease as `owner`. The previous coordinator is refused from then on."""

    owner: str
    ttl_ms: int


@dataclass(frozen=True, slots=True)
class Withdraw(BackupEffect):
    """Make sure that a snapshot will never be published, unless it already is."""

    repository: str
    snapshot_id: str
    pause_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReleaseLease(BackupEffect):
    """Release the lease and remove the checkpoint. Epoch 0: release whichever lease `owner` holds."""

    node_id: int
    owner: str


@dataclass(frozen=True, slots=True)
class AwaitServing(BackupEffect):
    """Wait until the replica serves again."""

    node_id: int


@dataclass(frozen=True, slots=True)
class Abort(BackupEffect):
    """Cancel the effect with this effect id. Its answer is no longer needed."""


@dataclass(frozen=True, slots=True)
class EffectResponse:
    """An effect has finished. `StepProgressed`, `CheckpointRead` and `ImpactReported` arrive while it runs."""

    effect_id: int


@dataclass(frozen=True, slots=True)
class RepositoryReady(EffectResponse):
    """The repository exists and is writable, except for the nodes in `refused`."""

    refused: tuple[tuple[int, JobFailure], ...] = ()


@dataclass(frozen=True, slots=True)
class ClusterSurveyed(EffectResponse):
    """The cluster was surveyed. `snapshot_id` is a new id for the next attempt."""

    survey: ClusterSurvey
    snapshot_id: str


@dataclass(frozen=True, slots=True)
class LeadershipTransferred(EffectResponse):
    """Another node is the leader now."""

    leader_id: int


@dataclass(frozen=True, slots=True)
class LeaseAcquired(EffectResponse):
    """The lease was granted."""

    epoch: int
    # Latencies of client calls before the backup. None: no node reported any.
    before: ClientLatency | None = None


@dataclass(frozen=True, slots=True)
class ReplicaDrained(EffectResponse):
    """The replica is drained."""


@dataclass(frozen=True, slots=True)
class CheckpointProposed(EffectResponse):
    """The checkpoint command is in the log."""

    log_position: SnapshotPosition


@dataclass(frozen=True, slots=True)
class CheckpointReady(EffectResponse):
    """The replica has the checkpoint at the log position."""


@dataclass(frozen=True, slots=True)
class StepProgressed(EffectResponse):
    """A step that grows with the data has made progress, so its timeout starts again."""


@dataclass(frozen=True, slots=True)
class CheckpointRead(EffectResponse):
    """The replica's checkpoint was read completely, so the replica need not be drained any longer."""


@dataclass(frozen=True, slots=True)
class ImpactReported(EffectResponse):
    """The impact on clients so far. It does not count as progress."""

    clients: ClientImpact


@dataclass(frozen=True, slots=True)
class SnapshotUploaded(EffectResponse):
    """All pages are in the repository. `draft` is the draft of the manifest."""

    draft: bytes
    text: str = ""
    content_id: str = ""
    # The content ids of the other voters.
    replica_content_ids: tuple[ReplicaContentId, ...] = ()
    clients: ClientImpact | None = None
    size: BackupSize | None = None
    # From the draft.
    checksum: str = ""
    reread_reason: str = ""
    # From the worker.
    definitions_digest: str = ""
    # Set if there is no draft, because the records of the replica do not match its checksums.
    mismatch: JobFailure | None = None
    # Further lines for the job's event log.
    notes: tuple[str, ...] = ()

    def to_replica_result(self, node_id: int) -> ReplicaContentId:
        """Return what node `node_id`, which has made the snapshot, has at the log position."""
        return ReplicaContentId(
            node_id,
            self.content_id,
            mismatched=not self.content_id,
            checksum=self.checksum,
            definitions_digest=self.definitions_digest,
        )

    def compare_with_replicas(self, node_id: int) -> ReplicaComparison:
        """Compare the snapshot, which node `node_id` has made, with the other replicas."""
        return compare_replicas(self.to_replica_result(node_id), self.replica_content_ids)


@dataclass(frozen=True, slots=True)
class LeaseRenewed(EffectResponse):
    """The lease was renewed."""


@dataclass(frozen=True, slots=True)
class LeaseMoved(EffectResponse):
    """The lease has moved to `node_id`."""

    node_id: int


@dataclass(frozen=True, slots=True)
class LeaseFound(EffectResponse):
    """The lease that the job holds, whichever coordinator acquired it; epoch 0: none. `snapshot_id` is a new id."""

    epoch: int
    node_id: int
    snapshot_id: str
    keep_serving: bool = False


@dataclass(frozen=True, slots=True)
class LeaseTakenOver(EffectResponse):
    """This coordinator has taken over the lease."""

    fence: int


@dataclass(frozen=True, slots=True)
class PublicationSettled(EffectResponse):
    """Whether the snapshot was published. If not, it never will be, and `snapshot_id` is a new id."""

    published: bool
    snapshot_id: str


@dataclass(frozen=True, slots=True)
class SnapshotPublished(EffectResponse):
    """The manifest is in the repository."""


@dataclass(frozen=True, slots=True)
class LeaseReleased(EffectResponse):
    """The lease was released, or had already ended."""


@dataclass(frozen=True, slots=True)
class ReplicaServing(EffectResponse):
    """The replica serves clients again."""


@dataclass(frozen=True, slots=True)
class EffectFailed(EffectResponse):
    """An effect has failed."""

    failure: JobFailure


@dataclass(frozen=True, slots=True)
class TimePassed:
    """Time has passed."""


@dataclass(frozen=True, slots=True)
class CancelRequested:
    """A request to end the job."""

    reason: str = "requested by a client"


@dataclass(frozen=True, slots=True)
class RecordingFailed:
    """The job's state can no longer be recorded."""

    failure: JobFailure


JobInput = EffectResponse | TimePassed | CancelRequested | RecordingFailed
