"""The state of a backup job: its data types, its protocol message, and what past jobs show about the nodes. Pure."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

import msgspec

from coordinator.jobs.backup.replicas import DrainMode
from quiesce.errors import (
    AwaitingRestore,
    BackupFailed,
    ChecksumMismatch,
    DamagedStore,
    DeadlineExceeded,
    DiskFailed,
    NoCheckpoint,
    OutOfService,
    QuiesceError,
    ReplicaDiverged,
    Scope,
    SnapshotWorkerFailed,
    Unavailable,
    build_error_from_reason,
)
from quiesce.text import format_duration
from quiesce.v1 import backup_pb2
from quiesce.v1.latency_pb2 import ClientImpact as ImpactMessage
from quiesce.v1.latency_pb2 import ClientWait
from quiesce.v1.latency_pb2 import LatencyPoint as PointMessage
from quiesce_core.server.measurements import Latencies

# A shorter lease would end in every election. A longer one could keep a replica drained for days.
MIN_LEASE_MS = 3_000
MAX_LEASE_MS = 24 * 3_600_000
FAILURE_PENALTY_MS = 24 * 3_600_000
RUNNING = "running"

ErrorClasses = tuple[type[QuiesceError], ...]


class BackupStep(StrEnum):
    """The steps of a job."""

    # Find out what happened to the lease, after a restart or a change of the coordinator.
    RESUME = "resume"

    # Check that the repository is writable.
    CHECK = "check"
    CHOOSE = "choose"
    # Make another node the leader.
    LEADERSHIP = "leadership"
    ACQUIRE = "acquire"
    DRAIN = "drain"
    # Write the checkpoint command to the log. Its log position is that of the snapshot.
    PROPOSE = "propose"
    CHECKPOINT = "checkpoint"
    SNAPSHOT = "snapshot"
    # Move the lease to another replica, because this one has failed.
    MOVE = "move"
    # Renew the lease once more. This proves that it is still valid before the snapshot is published.
    FENCE = "fence"
    PUBLISH = "publish"
    # Find out whether the snapshot was published. If not, prevent it for ever.
    SETTLE = "settle"
    RELEASE = "release"
    # Wait until the replica serves again. The result is only recorded.
    RETURN = "return"
    DONE = "done"
    # A newer coordinator has recorded a step that this one does not know.
    UNKNOWN = "unknown"

    @classmethod
    def _missing_(cls, _: object) -> BackupStep:
        return cls.UNKNOWN


# These steps take longer with more data: the replica applies its backlog, the worker uploads the pages, and the
# coordinator checks and locks each object. So they fail only for lack of progress.
STALL_LIMITED_STEPS = frozenset({BackupStep.CHECKPOINT, BackupStep.SNAPSHOT, BackupStep.PUBLISH})


class JobOutcome(StrEnum):
    """How a job has ended."""

    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True)
class ClockReading:
    """A point in time. Decisions use `mono_ms`, because it never jumps. `unix_ms` is for display."""

    mono_ms: int
    unix_ms: int


@dataclass(frozen=True, slots=True)
class JobEvent:
    """A line of a job's event log."""

    at_ms: int
    step: str
    text: str


@dataclass(frozen=True, slots=True)
class JobFailure:
    """An error of `quiesce.errors` as a value."""

    reason: str
    message: str
    fields: tuple[tuple[str, str], ...] = ()

    @classmethod
    def from_error(cls, error: QuiesceError) -> JobFailure:
        """Return `error` as a value."""
        return cls(error.reason(), error.message(), tuple(sorted(error.fields.items())))

    def is_instance(self, error_classes: type[QuiesceError] | ErrorClasses) -> bool:
        """Return whether the error belongs to one of the classes, as `isinstance` does."""
        return isinstance(self.to_error(), error_classes)

    def to_error(self) -> QuiesceError:
        """Return the exception."""
        return build_error_from_reason(self.reason, dict(self.fields))


class BackupRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """The parameters of a backup job."""

    job_id: str
    repository: str
    # Empty: all databases.
    databases: tuple[str, ...] = ()
    # 0: the coordinator chooses.
    node_id: int = 0
    # Maximum bytes read per second; 0: no limit.
    rate_limit: int = 0
    # The node of the previous backup; 0: none.
    last_used: int = 0
    # Nodes whose last backup failed.
    failed: frozenset[int] = frozenset()
    # The policy that the job belongs to. Empty: a manual backup.
    policy: str = ""
    # Whether an operator started this run of the policy.
    manual_run: bool = False
    drain: DrainMode = DrainMode.AUTO
    # Create the repository if it does not exist. False if the cluster has used a repository there: an empty
    # directory is then a missing mount.
    create_repository: bool = True
    # Share no object with other snapshots.
    full: bool = False
    # The id that the caller gave the request, and a digest of the whole request. Empty: the caller gave no id.
    request_id: str = ""
    digest: str = ""


class JobTimeouts(msgspec.Struct, frozen=True, omit_defaults=True):
    """The timeouts of a job in milliseconds, and its attempts. Operators set only `lease_ms` and `stall_ms`."""

    lease_ms: int = 30_000
    # Maximum time without an answer of the repository. It is short, because backups to other repositories wait.
    check_ms: int = 15_000
    choose_ms: int = 10_000
    leadership_ms: int = 15_000
    acquire_ms: int = 10_000
    drain_ms: int = 60_000
    propose_ms: int = 15_000
    # Maximum time without progress in `STALL_LIMITED_STEPS`. The whole snapshot may take days.
    stall_ms: int = 120_000
    # The failed replica stays drained during this time.
    move_ms: int = 10_000
    settle_ms: int = 30_000
    resume_ms: int = 30_000
    release_ms: int = 10_000
    return_ms: int = 10_000
    # How long to wait for a healthy cluster before the next attempt.
    recover_ms: int = 20_000
    # Pause between two surveys of a degraded cluster.
    poll_ms: int = 1_000
    attempts: int = 3
    # A job must end even if its coordinators keep dying.
    resumptions: int = 20

    def compute_renew_interval_ms(self) -> int:
        """Return the time between two renewals of the lease."""
        return max(1, self.lease_ms // 3)

    def compute_renew_retry_ms(self) -> int:
        """Return the pause after a failed renewal."""
        return max(1, self.lease_ms // 15)


@dataclass(frozen=True, slots=True)
class HeldLease:
    """The lease that this job holds, in times of the coordinator's own clock."""

    epoch: int
    # Counted from the request, so the lease never ends later here than in the cluster.
    expires_at: int
    renew_at: int
    # Effect id of the renewal that is running; 0: none.
    renewal_effect_id: int = 0
    requested_mono_ms: int = 0


@dataclass(frozen=True, slots=True)
class SnapshotPosition:
    """The log position that a snapshot contains, and its calendar time in Unix milliseconds."""

    term: int
    index: int
    time_ms: int


@dataclass(frozen=True, slots=True)
class BackupSize:
    """The size of the databases in a snapshot, and the bytes that the repository lacked."""

    data_bytes: int
    uploaded_bytes: int


class BackupJob(msgspec.Struct, frozen=True, omit_defaults=True):
    """The whole state of a backup job. The coordinator records it at each step, and another coordinator continues it.

    The current step waits for the effect with `effect_id`, until `deadline` at most.
    """

    request: BackupRequest
    timeouts: JobTimeouts
    started_ms: int
    step: BackupStep = BackupStep.CHECK
    effect_id: int = 0
    deadline: int = 0
    last_effect_id: int = 0
    # Set before the job ends, because the lease is released after the verdict.
    verdict: JobOutcome | None = None
    failure: JobFailure | None = None
    failed_step: str = ""
    # How the job will end, once it is known whether its lease was granted.
    ending: tuple[JobOutcome, JobFailure] | None = None
    attempt: int = 1
    tried: frozenset[int] = frozenset()
    node_id: int = 0
    # The chosen replica was the leader, and another node has taken over.
    leadership_transferred: bool = False
    # Whether the current attempt drains the replica, and why.
    drains: bool = True
    drain_reason: str = ""
    # Whether the replica serves clients under the lease: it was never drained, or has already returned to service.
    keep_serving: bool = False
    # Time of the last progress. A replica does not stay drained for a job without progress.
    progress_at: int = 0
    epoch: int = 0
    # Identifies this coordinator's hold on the lease; 0: the lease was never taken over.
    fence: int = 0
    snapshot_id: str = ""
    log_position: SnapshotPosition | None = None
    # Whether the lease was requested, even if no answer arrived.
    lease_requested: bool = False
    # When the lease, or its renewal in FENCE, was requested.
    requested_mono_ms: int = 0
    lease: HeldLease | None = None
    # The draft of the manifest, between SNAPSHOT and PUBLISH.
    draft: bytes = b""
    # Why the publication failed, while it is unknown whether the manifest was written.
    unsettled: JobFailure | None = None
    # How often the job was resumed, and the step at which it was left.
    resumed: int = 0
    left_at: BackupStep = BackupStep.CHECK
    # The voters that were healthy when the replica was chosen, and the number of all voters.
    voters: tuple[int, ...] = ()
    replicas: int = 0
    # Content ids at the log position by node, for the manifest.
    replica_content_ids: tuple[tuple[int, str], ...] = ()
    # Nodes that differed from the majority or had a damaged store, in any attempt of this job.
    diverged: frozenset[int] = frozenset()
    # Nodes whose content id equals that of the snapshot.
    agreeing: tuple[int, ...] = ()
    # Why the replica read all records again; empty if it did not.
    reread_reason: str = ""
    # The impact of the current attempt on clients.
    clients: ClientImpact | None = None
    # None: not known yet.
    size: BackupSize | None = None
    ended_ms: int = 0
    events: tuple[JobEvent, ...] = ()

    @property
    def id(self) -> str:
        """The id of the job."""
        return self.request.job_id

    @property
    def running(self) -> bool:
        """Whether the job has not finished. The release of its lease belongs to it."""
        return self.step is not BackupStep.DONE

    @property
    def state(self) -> str:
        """`running`, or the verdict. The verdict is set before the lease is released, but the job runs until then."""
        return RUNNING if self.running or self.verdict is None else self.verdict.value

    @property
    def failed_nodes(self) -> frozenset[int]:
        """Nodes on which the job has failed, even if it then succeeded on another node."""
        failure = self.failure if self.verdict is JobOutcome.FAILED else None
        blamed = failure is not None and self.node_id and is_replica_fault(self.failed_step, failure)
        return self.tried | {self.node_id} if blamed else self.tried

    def to_stored_state(self) -> BackupJob:
        """Return the state to record: without the lease and the draft, which are useless to another coordinator."""
        return msgspec.structs.replace(self, lease=None, draft=b"")

    def mark_failed(self, failure: JobFailure, at_ms: int, text: str) -> BackupJob:
        """Return the job as failed. Only for a job that its step machine cannot end."""
        return msgspec.structs.replace(
            self.to_stored_state(),
            step=BackupStep.DONE,
            verdict=JobOutcome.FAILED,
            failure=failure,
            failed_step=self.step.value,
            ended_ms=at_ms,
            events=(*self.events, JobEvent(at_ms, BackupStep.DONE.value, text)),
        )

    def build_error(self) -> QuiesceError | None:
        """Return the error that a caller of the job gets, if it has ended with one.

        An error about the request or its data is returned unchanged. An error about a node or the cluster, or one
        without its own type, says little without the step of the backup. So it is wrapped in `BackupFailed`.
        """
        if self.running or self.failure is None:
            return None
        error = self.failure.to_error()
        if error.scope is Scope.COMMAND and type(error) is not QuiesceError:
            return error
        return BackupFailed(step=self.failed_step, detail=error.message().removesuffix("."))


_REPLICA_STEPS = frozenset({BackupStep.DRAIN, BackupStep.CHECKPOINT, BackupStep.SNAPSHOT})
_REPLICA_FAULT_ERRORS = (
    Unavailable,
    NoCheckpoint,
    SnapshotWorkerFailed,
    DeadlineExceeded,
    DiskFailed,
    DamagedStore,
    OutOfService,
    AwaitingRestore,
    ReplicaDiverged,
    ChecksumMismatch,
)


def is_replica_fault(step: str, failure: JobFailure) -> bool:
    """Return whether a failure at a step is the fault of the replica, not of the repository or the request."""
    return step in _REPLICA_STEPS and failure.is_instance(_REPLICA_FAULT_ERRORS)


def build_lease_owner(job_id: str, resumed: int = 0) -> str:
    """Return the owner name in a job's lease. It changes each time that a coordinator resumes the job."""
    return f"backup {job_id} ({resumed + 1})" if resumed else f"backup {job_id}"


def is_lease_of_job(owner: str, job_id: str) -> bool:
    """Return whether a lease belongs to a job, whichever coordinator acquired it."""
    base_owner = build_lease_owner(job_id)
    return owner == base_owner or owner.startswith(f"{base_owner} (")


@dataclass(frozen=True, slots=True)
class CallLatency:
    """The number of calls of one kind, and their p50 and p99 latencies in microseconds."""

    calls: int = 0
    p50_us: int = 0
    p99_us: int = 0

    @classmethod
    def from_histogram(cls, latencies: Latencies) -> CallLatency:
        """Return the summary of a latency histogram."""
        return cls(latencies.calls, latencies.compute_quantile_us(0.5), latencies.compute_quantile_us(0.99))


@dataclass(frozen=True, slots=True)
class ClientLatency:
    """The latencies of client calls on all nodes, over `seconds`."""

    seconds: int = 0
    reads: CallLatency = field(default_factory=CallLatency)
    writes: CallLatency = field(default_factory=CallLatency)

    def to_text(self) -> str:
        """Return the latencies as text."""
        kinds = (("reads", self.reads), ("writes", self.writes))
        parts = [f"{format_duration(kind.p99_us / 1e6)} for {name}" for name, kind in kinds if kind.calls]
        return f"waited {' and '.join(parts)} (p99)" if parts else "made no calls"


class LatencyPoint(msgspec.Struct, frozen=True, array_like=True):
    """The highest p99 latencies in microseconds since the previous point. 0: there were no calls."""

    at_ms: int
    reads_p99_us: int
    writes_p99_us: int

    def merge(self, later: LatencyPoint) -> LatencyPoint:
        """Return one point for two neighbours."""
        reads, writes = (max(getattr(self, name), getattr(later, name)) for name in ("reads_p99_us", "writes_p99_us"))
        return LatencyPoint(later.at_ms, reads, writes)


@dataclass(frozen=True, slots=True)
class ClientImpact:
    """The latencies of client calls before and during a backup."""

    # None: no node reported any.
    before: ClientLatency | None = None
    during: ClientLatency | None = None
    timeline: tuple[LatencyPoint, ...] = ()

    def to_text(self) -> str:
        """Return a line for the job's event log; empty if nothing is known."""
        if self.during is None:
            return ""
        parts = [f"clients {self.during.to_text()}"]
        if self.before is not None:
            parts.append(f"before the backup they {self.before.to_text()}")
        return "; ".join(parts)

    def to_message(self) -> ImpactMessage:
        """Return the protocol message."""
        return ImpactMessage(
            before=_latency_to_message(self.before),
            during=_latency_to_message(self.during),
            timeline=[PointMessage(**msgspec.structs.asdict(point)) for point in self.timeline],
        )

    def to_json(self) -> dict[str, Any]:
        """Return the fields for the manifest: the totals without the timeline."""
        json_form: dict[str, Any] = msgspec.to_builtins(self)
        del json_form["timeline"]
        return json_form


def is_policy_name(text: str) -> bool:
    """Return whether a policy can have this name."""
    return re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", text) is not None


def _latency_to_message(latency: ClientLatency | None) -> ClientWait | None:
    if latency is None:
        return None
    return ClientWait(
        seconds=latency.seconds,
        reads=latency.reads.calls,
        reads_p50_us=latency.reads.p50_us,
        reads_p99_us=latency.reads.p99_us,
        writes=latency.writes.calls,
        writes_p50_us=latency.writes.p50_us,
        writes_p99_us=latency.writes.p99_us,
    )


def job_to_message(job: BackupJob) -> backup_pb2.Job:
    """Return the protocol message for a job."""
    error = job.build_error()
    return backup_pb2.Job(
        id=job.id,
        state=backup_pb2.JobState.Value(f"JOB_STATE_{job.state.upper()}"),
        step=job.step,
        node_id=job.node_id,
        epoch=job.epoch,
        snapshot_id=job.snapshot_id,
        started_ms=job.started_ms,
        ended_ms=job.ended_ms,
        error_reason=error.reason() if error else "",
        error_message=error.message() if error else "",
        events=[backup_pb2.JobEvent(at_ms=event.at_ms, step=event.step, text=event.text) for event in job.events],
        repository=job.request.repository,
        policy=job.request.policy,
        full=job.request.full,
        diverged_nodes=sorted(job.diverged),
        drained=job.drains,
        drain_reason=job.drain_reason,
        confirmed_nodes=job.agreeing,
        replicas=job.replicas,
        reread_reason=job.reread_reason,
        clients=job.clients.to_message() if job.clients is not None else None,
    )


def find_recently_failed_nodes(jobs: Iterable[BackupJob], now_ms: int) -> frozenset[int]:
    """Return the nodes whose last backup failed. `jobs` must be sorted newest first.

    Failures older than a day are ignored, because only another backup can show that the node works again. A node that
    differed from the majority is included until a later verification finds it equal.
    """
    jobs = list(jobs)
    failed: set[int] = set(find_diverged_nodes(jobs))
    decided_nodes: set[int] = set(failed)
    for job in itertools.takewhile(lambda recent_job: recent_job.started_ms > now_ms - FAILURE_PENALTY_MS, jobs):
        failed.update(job.failed_nodes - decided_nodes)
        decided_nodes.update(job.failed_nodes)
        if job.state == JobOutcome.SUCCEEDED.value:
            decided_nodes.add(job.node_id)
    return frozenset(failed)


def find_diverged_nodes(jobs: Iterable[BackupJob]) -> frozenset[int]:
    """Return the nodes that differed when a backup last compared them. `jobs` must be sorted newest first."""
    diverged: set[int] = set()
    decided_nodes: set[int] = set()
    for job in jobs:
        diverged.update(job.diverged - decided_nodes)
        decided_nodes.update(job.diverged, job.agreeing)
    return frozenset(diverged)
