"""Runs a backup from start to finish. `BackupAttempt.run` performs the steps, and `run_backup` retries after failures.

A job makes one or more attempts, and publishes at most one snapshot. Each attempt has its own lease, snapshot id and
log position. It reuses the packs that earlier attempts uploaded, which `JobWriter` protects from garbage collection.

If **the replica** dies or hangs, the outcome depends on when that happens:
* before it is chosen: the cluster has no replica to spare, so another replica is backed up without draining it. The job
  fails if the request specifies DRAIN_ALWAYS or the dead node.
* until the end of the upload: the attempt fails, and the next attempt prefers another replica. While the node stays
  down, the first rule applies.
* after the upload: the backup is unaffected, because the pages are already in the repository.

A **backup replica** is read without a drain. If it is unhealthy, or if an attempt fails on it, the job reads a voter,
and records the cause in `fallback_reason`.

If **another voter** stops being ready during the drain, the leader ends the drain, and the attempt continues.

If **an operator** has drained a node, the backup reads that node or a serving one, and drains none. If maintenance
begins or ends during the upload, the attempt continues on its replica, whose worker adapts its priority.

If **the repository** is slow or unreachable during check, snapshot, publish or settle, the step waits, because each
repository request has its own deadline and retries. The replica returns to service in the meantime. If a request runs
out of retries or a mount hangs, the job fails, because another replica would do no better. The worker reports its
pending requests, so the replica is blamed only if its worker stops reporting. If it is unknown whether the manifest was
written, `_settle_publication` finds out.

If **the coordinator** dies or loses its leadership, the job stops without any cleanup, and the next leader calls
`run_backup` again. If no coordinator takes over, the lease expires, and the replica returns to service by itself.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from quiesce import errors
from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.durations import NODE_STATUS_TIMEOUT_S, POLL_S, SLOW_POLL_S
from quiesce.errors import (
    BackupCancelled,
    BackupFailed,
    ChecksumMismatch,
    ClusterDegraded,
    DeadlineExceeded,
    LeaseLost,
    NoCheckpoint,
    QuiesceError,
    ReplicaDiverged,
    RepositoryChanged,
    RepositoryNotEncrypted,
    SnapshotExists,
    SnapshotNotConfirmed,
    SnapshotWorkerFailed,
    UnknownNode,
)
from quiesce.text import clock_ms, format_duration
from quiesce.v1.backup_job_pb2 import DRAIN_ALWAYS, PUBLICATION_DONE, PUBLICATION_IN_DOUBT, PUBLICATION_UNSPECIFIED
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import SERVING_STATE_BACKUPS_ONLY, CheckpointPosition, NodeStatus, ReplicaLease
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.backup import cluster
from quiesce_coordinator.jobs.backup.history import build_criteria
from quiesce_coordinator.jobs.backup.labels import share_label
from quiesce_coordinator.jobs.backup.lease import BackupLease, is_own_lease, release_own_lease
from quiesce_coordinator.jobs.backup.precheck import RepositoryPrecheck
from quiesce_coordinator.jobs.backup.replicas import (
    ClusterSurvey,
    ReplicaCandidate,
    ReplicaContentId,
    ReplicaCriteria,
    choose_replica,
)
from quiesce_coordinator.jobs.backup.request import build_manifest_impact, build_origin_fields
from quiesce_coordinator.jobs.backup.steps import BackupStep, JobTimeouts
from quiesce_coordinator.jobs.backup.workers import confirm_with_replicas, upload_pages
from quiesce_coordinator.jobs.backup.writer import JobWriter
from quiesce_coordinator.jobs.manager import generate_id
from quiesce_coordinator.jobs.results import build_failure
from quiesce_coordinator.jobs.runner import JobCancelled, JobRunner
from quiesce_coordinator.repositories.access import Repositories, RepositoryHandle, SnapshotOrigin
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.base.waiting import retry
from quiesce_core.server.daemon_client import DaemonAdmin
from quiesce_core.server.system_cache import RECENT_READ_S, share_validation

# Errors caused by an election or the loss of any node. In `_CLUSTER_STEPS`, they are retried and no replica is blamed.
_CLUSTER_ERRORS = (errors.NoLeader, errors.NotLeader, errors.Unavailable, errors.OutcomeUnknown, DeadlineExceeded)
_CLUSTER_STEPS = (BackupStep.CHECK, BackupStep.LEADERSHIP, BackupStep.ACQUIRE, BackupStep.CHECKPOINT, BackupStep.FENCE)
# Errors that a node restart can cause.
_RESTART_ERRORS = (errors.Unavailable, NoCheckpoint)
# Errors that are blamed on the chosen replica if they occur in the snapshot step.
_REPLICA_ERRORS = (
    *_RESTART_ERRORS,
    DeadlineExceeded,
    SnapshotWorkerFailed,
    errors.DiskFailed,
    errors.DamagedStore,
    errors.OutOfService,
    ReplicaDiverged,
    ChecksumMismatch,
    SnapshotNotConfirmed,
)
# Errors that can result from a suspended coordinator alone, because its calls time out and its lease expires.
_SUSPENSION_ERRORS = (LeaseLost, DeadlineExceeded, SnapshotNotConfirmed, *_RESTART_ERRORS)
# After these errors the manifest was certainly not written. After any other error it may have been.
_NOT_PUBLISHED_ERRORS = (
    LeaseLost,
    SnapshotExists,
    errors.RepositoryFull,
    RepositoryChanged,
    RepositoryNotEncrypted,
)
# After the upload, the replicas usually confirm within this time. The fence's renewal then also ends the drain.
_CONFIRMATION_S = 0.1
_NOT_SETTLED = (
    "it is unknown whether the snapshot was published, because the repository is not responding. "
    "Run `quiesce snapshots` later to find out"
)


@dataclass(frozen=True, slots=True)
class BackupContext:
    """The dependencies that all backup jobs on a coordinator share."""

    nodes: DaemonAdmin
    store: JobStore
    repositories: Repositories
    lineage_checker: LineageChecker
    timeouts: JobTimeouts
    get_cluster_id: Callable[[], str]


class _VerifiedDraft(NamedTuple):
    """A snapshot that is uploaded and was compared with the other replicas, but is not published yet."""

    encoded_manifest: bytes
    content_ids_by_node: dict[int, str]


async def run_backup(runner: JobRunner, context: BackupContext) -> Job:
    """Run a backup job and return its result. Its uploads are protected from garbage collection in the meantime."""
    repository = context.repositories.get(runner.job.repository)
    writer = JobWriter(runner, repository, context.get_cluster_id())
    try:
        with writer.keep_alive():
            result = await _run_attempts(runner, context, writer)
    except QuiesceError as error:
        result = build_failure(error)

    # This is not in a `finally` block, because an abandoned job must leave its writer markers for the next coordinator.
    # After a repository outage, the markers are left to expire too, so that the next job can reuse the packs.
    if result.error.reason != errors.RepositoryUnreachable.reason:
        await writer.release(context.timeouts.release_ms / 1000)
    return result


async def _run_attempts(runner: JobRunner, context: BackupContext, writer: JobWriter) -> Job:
    """Retry the backup until a snapshot is published, the job is cancelled, or another attempt cannot help.

    Each attempt updates `runner.job` in place. `backup.publication` records whether it wrote the manifest, which makes
    the snapshot visible. The job may already have earlier attempts, if it was taken over from another coordinator.

    Failed attempts and interruptions (takeovers and process suspensions) have separate limits. A failure is either
    returned as the job's result or raised, and the caller treats both the same way.
    """
    job = runner.job
    backup = runner.job.backup
    timeouts = context.timeouts
    # Shared by all attempts, which add the nodes that cannot reach the repository and prefer other replicas.
    unreachable_nodes: set[int] = set()
    is_takeover = job.attempts > 1
    if is_takeover:
        await BackupAttempt(runner, context, writer, unreachable_nodes).clean_up_after_takeover()

    job_error: QuiesceError | None = None
    while backup.publication != PUBLICATION_DONE:
        if backup.publication == PUBLICATION_IN_DOUBT:
            # The manifest may exist, so another attempt could publish a second snapshot for this job.
            raise BackupFailed(step=BackupStep.PUBLISH, detail=_NOT_SETTLED)
        if backup.failed_attempts >= timeouts.attempts:
            # The previous coordinator recorded the last failed attempt, but died before it could end the job.
            detail = f"all {backup.failed_attempts} attempts failed. See `quiesce jobs show {job.id}`"
            raise BackupFailed(step=job.step, detail=detail)
        earlier_attempts = job.attempts - 1
        interruptions = earlier_attempts - backup.failed_attempts
        if interruptions > timeouts.takeovers:
            detail = f"it was interrupted {interruptions} times by coordinator failures. Check the coordinator logs"
            raise BackupFailed(step=job.step, detail=detail)

        try:
            await BackupAttempt(runner, context, writer, unreachable_nodes).run()
        except JobCancelled:
            return build_failure(BackupCancelled(job_id=job.id), cancelled=True)
        except StepFailed as step_failure:
            # If no replica is left to choose, keep the previous attempt's error, because that is the root cause.
            if job_error is None or step_failure.step is not BackupStep.CHOOSE:
                job_error = step_failure.build_job_error()
            is_retryable = _record_failed_attempt(job, step_failure)
            if not is_retryable or backup.failed_attempts >= timeouts.attempts:
                return build_failure(job_error)
            runner.add_event(f"failed on node {backup.node_id}, attempt {job.attempts}, step {step_failure.step}")
            await runner.begin_next_attempt()

    await share_label(job, context.repositories, context.lineage_checker, context.store)
    if backup.label_ambiguous:
        runner.add_event(f"the label `{backup.request.label}` was used before, so it is now ambiguous")
    return Job(state=JOB_STATE_SUCCEEDED)


def _record_failed_attempt(job: Job, failed: StepFailed) -> bool:
    """Record a failed attempt in the job, including its replica if it is at fault. Return whether a retry may help."""
    backup = job.backup
    step = failed.step
    error = failed.error
    if failed.follows_suspension:
        # This counts towards the takeover limit instead.
        return True
    backup.failed_attempts += 1
    if is_replica_fault(step, error):
        backup.failed_nodes[:] = sorted({*backup.failed_nodes, backup.node_id})
        # If the request specifies the node, no other replica can be used, so retry only if it may have just restarted.
        return not backup.request.node_id or isinstance(error, _RESTART_ERRORS)
    if step in _CLUSTER_STEPS and isinstance(error, (ClusterDegraded, *_CLUSTER_ERRORS)):
        return True
    # LeaseInUse means that another job's lease was granted late. The next attempt releases it before it chooses.
    return isinstance(error, LeaseLost | errors.LeaseInUse)


def is_replica_fault(step: BackupStep, error: QuiesceError) -> bool:
    """Return whether an error in a step was caused by the replica, rather than by the repository or the request."""
    if isinstance(error, UnknownNode):
        # Once the replica is chosen, this error means that an operator removed it from the cluster.
        return step in (BackupStep.LEADERSHIP, BackupStep.ACQUIRE, BackupStep.SNAPSHOT)
    return step is BackupStep.SNAPSHOT and isinstance(error, _REPLICA_ERRORS)


@dataclass(eq=False)
class StepFailed(Exception):
    """A step failed or timed out. `follows_suspension` is set if a suspension of the coordinator may be the cause."""

    step: BackupStep
    error: QuiesceError
    follows_suspension: bool

    def build_job_error(self) -> QuiesceError:
        """Return the error to report. Node and cluster errors are wrapped, as they mean little without the step."""
        if self.error.scope is errors.Scope.COMMAND and type(self.error) is not QuiesceError:
            return self.error
        return BackupFailed(step=self.step, detail=self.error.message().removesuffix("."))


class BackupAttempt:
    """A single attempt to create and publish a job's snapshot.

    `unreachable_nodes` is shared by all attempts. It contains the nodes that could not reach the repository during the
    check step. They are chosen last, but do not count as failed.
    """

    def __init__(
        self, runner: JobRunner, context: BackupContext, writer: JobWriter, unreachable_nodes: set[int]
    ) -> None:
        self._writer = writer
        self._unreachable_nodes = unreachable_nodes
        self._runner = runner
        self._job = runner.job
        self._backup = runner.job.backup
        self._context = context
        self._nodes = context.nodes
        self._timeouts = context.timeouts
        self._lease = BackupLease(context.nodes, runner)
        # The voters that were healthy when the replica was chosen. The job does not wait for the other voters.
        self._voters: list[int] = []
        self._voter_count = 0
        self._is_learner = False
        # Whether this attempt drains the chosen replica. An operator may have drained it instead.
        self._needs_drain = False
        # The replica's status after the end of its drain. It is empty until then, or if the replica is unreachable.
        self._replica_status = NodeStatus()
        # A more specific error to report instead of DeadlineExceeded if the current step times out.
        self._timeout_error: QuiesceError | None = None

    async def run(self) -> None:
        """Perform all steps of a backup: choose and drain a replica, upload its checkpoint, and publish the manifest.

        The attempt holds the cluster's backup lease, which reserves the replica for this job. The FENCE step renews
        it just before publishing, to prove that the job still holds it.

        Raises:
            StepFailed, JobCancelled: the attempt stopped early. The lease is released first.
        """
        timeouts = self._timeouts
        backup = self._backup
        context = self._context
        loop = asyncio.get_running_loop()

        # The job manager has just validated the cache, and the fence will do so again.
        with share_validation(max_age_s=RECENT_READ_S):
            check_started_s = loop.time()
            survey = await self._run_step(BackupStep.CHECK, self._check_repository(), timeouts.check_ms)
            await share_label(self._job, context.repositories, context.lineage_checker, context.store)
            if loop.time() - check_started_s >= RECENT_READ_S:
                survey = None
            # A retry waits longer for a replica, to give a failed node time to restart.
            choose_ms = timeouts.choose_ms if self._job.attempts == 1 else timeouts.recover_ms
            choice = self._wait_for_replica(backup.request.node_id, choose_ms, survey)
            replica = await self._run_step(BackupStep.CHOOSE, choice, choose_ms)
        backup.fallback_reason = replica.fallback_reason
        if replica.fallback_reason:
            self._runner.add_event(f"no backup replica can be used: {replica.fallback_reason}")
        if replica.is_leader and replica.needs_drain:
            await self._run_step(BackupStep.LEADERSHIP, self._transfer_leadership(), timeouts.leadership_ms)

        async with self._hold_lease():
            position = await self._run_step(BackupStep.CHECKPOINT, self._propose_checkpoint(), timeouts.checkpoint_ms)
            upload = self._upload_and_confirm(position)
            draft = await self._run_step(BackupStep.SNAPSHOT, upload, timeouts.stall_ms)

            with share_validation():
                fence = self._prepare_publication(position)
                origin = await self._run_step(BackupStep.FENCE, fence, 2 * backup.request.lease_ms)
                try:
                    # From here on, only the manifest write decides the outcome, even if the job is cancelled or the
                    # lease expires.
                    publication = self._record_intent_and_publish(draft, origin)
                    await self._run_step(BackupStep.PUBLISH, publication, timeouts.stall_ms, interruptible=False)
                except StepFailed:
                    # The manifest may have been written despite the error. The step already waited out any outage.
                    await self._settle_publication(may_wait=False)
                    # Fail only if it was certainly not written. The caller handles a publication that is in doubt.
                    if backup.publication == PUBLICATION_UNSPECIFIED:
                        raise

    async def clean_up_after_takeover(self) -> None:
        """Fence the previous coordinator's attempt, because that process may be merely suspended and could resume."""
        await self._settle_publication()
        await self._release_lease()

    async def _run_step[Result](
        self, step: BackupStep, work: Coroutine[Any, Any, Result], timeout_ms: int, *, interruptible: bool = True
    ) -> Result:
        """Run one step and return its result. Raises StepFailed on an error, or after `timeout_ms` without progress.

        An `interruptible` step is also aborted when the job is cancelled or the lease is lost.
        """
        lease_loss = self._lease.lost if interruptible else None
        try:
            return await self._runner.run_step(
                step, work, timeout_ms / 1000, cancellable=interruptible, failure=lease_loss
            )
        except QuiesceError as error:
            is_timeout = round(self._runner.silent_s * 1000) >= timeout_ms
            cause = self._timeout_error if self._timeout_error and is_timeout else error
            self._runner.add_event(cause.message())
            follows_suspension = self._runner.was_just_suspended and isinstance(cause, _SUSPENSION_ERRORS)
            if follows_suspension:
                self._runner.add_event("the coordinator was suspended, so no replica is at fault")
            raise StepFailed(step, cause, follows_suspension) from error
        finally:
            self._timeout_error = None

    @property
    def _repository(self) -> RepositoryHandle:
        return self._context.repositories.get(self._job.repository)

    async def _check_repository(self) -> ClusterSurvey | None:
        """Check that the repository is usable and register the job as a writer, before any replica is drained.

        Return the survey of the cluster that the check has used, or None if the cluster was unavailable.
        """
        repository = self._repository
        seconds = self._timeouts.check_ms / 1000
        get_criteria = partial(self._build_criteria, self._backup.request.node_id)
        check = RepositoryPrecheck(self._runner, self._nodes, repository, get_criteria, self._unreachable_nodes)
        with self._runner.outlast_outages(repository.location):
            if self._backup.node_id:
                # An earlier attempt passed the full check, but it may have failed later because the repository hangs.
                self._timeout_error = errors.RepositoryStalled(repository=repository.location, seconds=f"{seconds:g}")
                survey = await check.run_for_retry()
            else:
                detail = f"it did not answer within {format_duration(seconds)}"
                self._timeout_error = errors.RepositoryUnusable(repository=repository.location, detail=detail)
                survey = await check.run_for_first_attempt(self._context.lineage_checker)
            await self._writer.announce()
        return survey

    async def _wait_for_replica(
        self, node_id: int, timeout_ms: int, survey: ClusterSurvey | None = None
    ) -> ReplicaCandidate:
        """Choose the replica to back up, and record the choice in the job. A `node_id` of 0 allows any node.

        Keep polling while the cluster is likely to recover: during an election, while a node catches up, or after a
        failed attempt, whose node may be restarting. The caller enforces `timeout_ms`.

        It is best to drain the replica (take it out of service), but a degraded cluster cannot spare one. If it may
        recover, wait up to half of the timeout for a spare replica before considering one that keeps serving.

        A recent `survey` saves the first round of calls to the nodes.
        """
        expects_recovery = self._job.attempts > 1
        timeout_s = timeout_ms / 1000
        spare_wait_s = timeout_s / 2
        while True:
            may_recover = expects_recovery
            try:
                criteria = await self._build_criteria(node_id)
                survey = survey or await cluster.survey_cluster(self._nodes)
                if survey.backup_lease is not None:
                    await self._clear_leftover_lease(survey.backup_lease)
                    # The replica that the lease has drained needs a moment to return to service.
                    expects_recovery = expects_recovery or not survey.backup_lease.keep_serving
                    survey = None
                    continue

                # `transient` means that the cluster's current problem is likely to clear up by itself.
                may_recover |= survey.transient
                wait_for_spare = may_recover and self._runner.idle_s < spare_wait_s
                replica = choose_replica(survey, replace(criteria, wait_for_spare=wait_for_spare))
                break
            except (ClusterDegraded, *_CLUSTER_ERRORS) as error:
                if not (may_recover or isinstance(error, _CLUSTER_ERRORS)):
                    raise
                survey = None
                self._timeout_error = error
                self._runner.add_event(f"no replica can be used yet: {error.message()}")
                # There are no quick first retries, because each survey asks all nodes.
                await asyncio.sleep(POLL_S)

        self._record_choice(replica, survey)
        return replica

    async def _clear_leftover_lease(self, lease: ReplicaLease) -> None:
        """Release a backup lease that an earlier attempt or another job left behind, or that was granted late.

        If the other job is still running, first wait until that job or its lease ends. The step does not time out in
        the meantime, because the other job has its own timeouts, and a lease that it no longer renews expires.
        """
        if not is_own_lease(lease, self._job):
            if await self._is_owner_running(lease):
                self._runner.add_event(f"waiting for the lease of {lease.owner}")
            while await self._is_owner_running(lease):
                self._runner.report_progress()
                # The interval is fixed, because each poll also keeps the step from timing out.
                await asyncio.sleep(SLOW_POLL_S)
                current_lease = await cluster.fetch_backup_lease(self._nodes)
                if current_lease is None or current_lease.epoch != lease.epoch:
                    return
            self._runner.add_event(f"releasing the lease of {lease.owner}, which is no longer running")
            # After a takeover this commit never returns, so a former leader cannot release its successor's lease.
            await self._runner.commit()
        await self._nodes.release_backup_lease(lease.epoch)

    async def _is_owner_running(self, lease: ReplicaLease) -> bool:
        jobs = (entry.value for entry in await self._context.store.list_newest_first())
        return any(is_unfinished(job) and is_own_lease(lease, job) for job in jobs)

    async def _build_criteria(self, node_id: int) -> ReplicaCriteria:
        jobs = [entry.value for entry in await self._context.store.list_newest_first()]
        return replace(
            build_criteria(self._backup.request, jobs, clock_ms()),
            node_id=node_id,
            tried=frozenset(self._backup.failed_nodes) - {node_id},
            unreachable=self._unreachable_nodes,
        )

    def _record_choice(self, replica: ReplicaCandidate, survey: ClusterSurvey) -> None:
        backup = self._backup
        self._voters = [voter.node_id for voter in survey.replicas if voter.healthy]
        self._voter_count = len(survey.replicas)
        self._is_learner = any(learner.node_id == replica.node_id for learner in survey.learners)
        self._job.snapshot_id = generate_id()
        backup.node_id = replica.node_id
        backup.replicas = self._voter_count + 1 if self._is_learner else self._voter_count
        backup.epoch = 0
        self._needs_drain = replica.needs_drain
        backup.drained = replica.drain
        backup.drain_reason = replica.drain_reason
        self._runner.add_event(f"node {replica.node_id} was chosen: {replica.reason}")

    async def _transfer_leadership(self) -> None:
        """Make another node the leader, because a leader is never drained."""
        node_id = self._backup.node_id
        leader_id = await self._nodes.transfer_leadership(0)
        if leader_id == node_id:
            self._skip_drain_or_raise(
                ClusterDegraded(detail=f"node {node_id} is the leader, and no other node took over")
            )
            return
        self._runner.report_progress()
        # The new leader refuses to drain a node until it has heard from all nodes, so wait for that.
        replica = await self._wait_for_replica(node_id, self._timeouts.choose_ms)
        if replica.is_leader and replica.needs_drain:
            raise ClusterDegraded(detail=f"node {node_id} became the leader again after the leadership transfer")

    def _skip_drain_or_raise(self, error: ClusterDegraded) -> None:
        """Fall back to a backup without a drain, because the cluster changed after the replica was chosen.

        Raise `error` instead if no drain was planned, or if the request requires one.
        """
        if not self._needs_drain or self._backup.request.drain == DRAIN_ALWAYS:
            raise error
        self._needs_drain = False
        self._backup.drained = False
        self._backup.drain_reason = error.message()

    @contextlib.asynccontextmanager
    async def _hold_lease(self) -> AsyncIterator[None]:
        """Acquire the lease, renew it while the block runs, and then release it.

        If the job makes no progress for a full lease TTL, the replica returns to service, but the job keeps the lease.
        """
        try:
            # Not interruptible, because we must learn whether the lease was granted in order to release it.
            await self._run_step(
                BackupStep.ACQUIRE, self._acquire_lease(), self._timeouts.acquire_ms, interruptible=False
            )
            with self._lease.keep_alive():
                yield
        except Exception:
            # This is not a `finally` block, because an abandoned job must leave its lease for the next coordinator.
            await self._release_lease()
            raise
        await self._release_lease()

    async def _acquire_lease(self) -> None:
        """Acquire the backup lease, which starts any planned drain."""
        backup = self._backup
        # After a takeover this commit never returns, which stops a former leader before it drains a replica.
        await self._runner.commit()

        try:
            await self._lease.acquire(drain=self._needs_drain)
        except ClusterDegraded as error:
            # The cluster can no longer spare the replica. A lease without a drain is still granted.
            self._skip_drain_or_raise(error)
            await self._lease.acquire(drain=self._needs_drain)
        backup.epoch = self._lease.epoch
        if self._needs_drain:
            state = "is drained"
        elif backup.drained or self._is_learner:
            state = f"needs no drain ({backup.drain_reason})"
        else:
            state = f"keeps serving ({backup.drain_reason})"
        self._runner.add_event(f"node {backup.node_id} {state}, epoch {backup.epoch}")

    async def _propose_checkpoint(self) -> CheckpointPosition:
        """Append the checkpoint command to the Raft log. Its position becomes the snapshot's log position."""
        position = await self._nodes.checkpoint(self._lease.epoch, verify=True)
        self._runner.add_event(f"the log position is term {position.term}, index {position.index}")
        return position

    async def _upload_and_confirm(self, position: CheckpointPosition) -> _VerifiedDraft:
        """Have the replica upload its checkpoint, return it to service, and compare the result with the other replicas.

        The comparison keeps a corrupt replica's data from being published. Replicas that do not respond have no vote.
        Return the draft manifest and the replicas' content ids.

        Raises:
            ChecksumMismatch: the uploaded records do not match the replica's own checksums.
            ReplicaDiverged: the snapshot does not match a majority of the replicas.
            SnapshotNotConfirmed: the replica is a learner, and too few voters have confirmed its snapshot.
        """
        runner = self._runner
        stall_s = self._timeouts.stall_ms / 1000
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        checksum_error = None
        try:
            draft, snapshot_digests = await upload_pages(
                runner,
                self._nodes,
                self._repository,
                self._writer.id,
                position.index,
                stall_s,
                self._lease.follow_drain,
            )
        except QuiesceError as error:
            if not isinstance(error, ChecksumMismatch):
                raise
            # This attempt will fail, but compare the replicas first: that takes the diverged ones out of service,
            # so that the next attempt chooses a healthy replica.
            checksum_error = error
            draft = b""
            snapshot_digests = ReplicaContentId(self._backup.node_id, mismatched=True)
        runner.report_progress()
        self._lease.return_replica_to_service("its checkpoint has been read", _CONFIRMATION_S)

        divergence_error, content_ids = await confirm_with_replicas(
            runner,
            self._nodes,
            replace(snapshot_digests, is_learner=self._is_learner),
            self._voters,
            voter_count=self._voter_count,
            index=position.index,
            stall_s=stall_s,
            upload_s=loop.time() - started_s,
        )

        if checksum_error is not None:
            raise checksum_error
        if divergence_error is not None:
            raise divergence_error
        return _VerifiedDraft(draft, content_ids)

    async def _prepare_publication(self, position: CheckpointPosition) -> SnapshotOrigin:
        """Confirm the repository's protection and the lineage with a majority, and renew the lease.

        A job may publish only while it holds the lease. Return the fields for the manifest.
        """
        await self._context.repositories.known.load()
        lineage_fields = await self._context.lineage_checker.build_manifest_fields()
        await self._lease.renew()
        self._runner.add_event(f"the lease of epoch {self._lease.epoch} is still valid")
        return SnapshotOrigin(position.time_ms, {**build_origin_fields(self._job), **lineage_fields})

    async def _record_intent_and_publish(self, draft: _VerifiedDraft, origin: SnapshotOrigin) -> None:
        """Mark the job's publication as in doubt, write the manifest, and then mark the publication as done.

        Writing the manifest is what makes the snapshot visible. "In doubt" tells whichever coordinator continues the
        job that the manifest may exist. A failed write stays in doubt, unless the error proves nothing was written.
        """
        job = self._job
        backup = self._backup
        with contextlib.suppress(QuiesceError):
            self._replica_status = (await self._nodes.status(backup.node_id, timeout=NODE_STATUS_TIMEOUT_S)).proto
        impact = build_manifest_impact(job, self._replica_status)

        # If a takeover happens after this commit, the new leader sees that it must check for the manifest. If one has
        # already happened, the commit never returns, so the manifest is not written.
        backup.publication = PUBLICATION_IN_DOUBT
        await self._runner.commit()

        try:
            with self._runner.outlast_outages(self._repository.location):
                backup.uploaded_bytes = await self._repository.publish_draft(
                    draft.encoded_manifest,
                    backup.epoch,
                    impact,
                    draft.content_ids_by_node,
                    origin,
                    self._runner.report_progress,
                )
        except QuiesceError as error:
            if isinstance(error, _NOT_PUBLISHED_ERRORS):
                backup.publication = PUBLICATION_UNSPECIFIED
            raise
        backup.publication = PUBLICATION_DONE
        self._runner.add_event(f"snapshot {job.snapshot_id} is published")

    async def _settle_publication(self, *, may_wait: bool = True) -> None:
        """Resolve a publication that is in doubt. If the repository is down, the doubt remains and the job fails."""
        if self._backup.publication == PUBLICATION_IN_DOUBT:
            withdrawal = self._withdraw_unless_published(may_wait=may_wait)
            with contextlib.suppress(StepFailed):
                await self._run_step(BackupStep.SETTLE, withdrawal, self._timeouts.settle_ms, interruptible=False)

    async def _withdraw_unless_published(self, *, may_wait: bool) -> None:
        """Resolve a manifest write whose outcome is unknown, and record in the job whether the snapshot was published.

        Checking for the manifest is not enough, because a delayed write could still arrive afterwards. Instead, try to
        create a placeholder (a withdrawal) at the manifest's key. Only the first write to that key succeeds, so either
        the snapshot is already published, or it never will be.

        Errors are retried for up to `settle_ms`. With `may_wait`, a pending bucket request may wait out an outage
        beyond that timeout.
        """
        job = self._job
        runner = self._runner

        async def withdraw() -> bool:
            try:
                with runner.outlast_outages(self._repository.location) if may_wait else contextlib.nullcontext():
                    return await self._repository.withdraw_snapshot(
                        job.snapshot_id, f"job {job.id} continued without it"
                    )
            except QuiesceError as error:
                runner.add_event(f"cannot determine yet whether the snapshot was published: {error.message()}")
                raise

        # The failed request may already have waited out a long outage, so do not start another such wait.
        if await retry(withdraw, QuiesceError, when=lambda _: runner.idle_s * 1000 < self._timeouts.settle_ms):
            self._backup.publication = PUBLICATION_UNSPECIFIED
            self._runner.add_event(f"snapshot {job.snapshot_id} is withdrawn")
        else:
            self._backup.publication = PUBLICATION_DONE
            self._runner.add_event(f"snapshot {job.snapshot_id} is published")

    async def _release_lease(self) -> None:
        """Release the lease, and wait until the replica is back in service.

        Failures are only logged, because the lease expires by itself.
        """
        backup = self._backup
        timeouts = self._timeouts
        with contextlib.suppress(StepFailed):
            release = release_own_lease(self._nodes, self._job, self._lease.epoch)
            await self._run_step(BackupStep.RELEASE, release, timeouts.release_ms, interruptible=False)
            if backup.epoch and backup.node_id not in backup.diverged_nodes:
                self._runner.add_event("lease released")
                serving = self._await_serving()
                status = await self._run_step(BackupStep.RETURN, serving, timeouts.return_ms, interruptible=False)
                if cluster.is_in_maintenance(status):
                    outcome = "stays drained for maintenance"
                elif status.disk_latency.slow:
                    outcome = "is no longer drained, but its disk is slow"
                elif status.readiness.problem:
                    outcome = f"is not ready: {status.readiness.problem}"
                elif status.serving == SERVING_STATE_BACKUPS_ONLY:
                    outcome = "is ready for the next backup"
                else:
                    outcome = "serves again"
                self._runner.add_event(f"node {backup.node_id} {outcome}")

    async def _await_serving(self) -> NodeStatus:
        if cluster.has_returned(self._replica_status):
            return self._replica_status
        return await cluster.await_serving(self._nodes, self._backup.node_id)
