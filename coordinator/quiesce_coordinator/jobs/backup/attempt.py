"""The whole course of a backup. `BackupAttempt.run` has the steps, and `run_backup` decides what follows a failure.

If **the replica** dies or hangs at:
* check, choose: it is not chosen. The cluster then has no replica to spare, so another one is read while it serves.
  With DRAIN_ALWAYS, or if the request names the dead node, the job fails.
* leadership, acquire: the attempt fails, here or at checkpoint, and the next one chooses again.
* drain, propose, checkpoint, snapshot: the attempt fails, and the next one prefers another replica. While this one is
  dead, the next attempt chooses as above.
* any step after its upload: nothing. The pages are in the repository.

If **the repository** is slow or has an outage at check, snapshot, publish or settle, the step waits: each request has
its own deadline and retries. The replica returns to service meanwhile. If a request gives up, or a mount hangs, the job
fails, because no other replica would do better. The worker reports its requests, so only a silent worker is at fault.
If it is unknown whether the manifest was written, `_settle` decides.

If **the coordinator** dies or loses its leadership at any step, this coroutine is cancelled and cleans up nothing. The
next leader calls `run_backup` again. Without a next leader the lease expires, and the replica returns by itself.

Each attempt has a new lease, snapshot id and log position. Its worker reuses the packs that are already uploaded,
which `JobWriter` protects from garbage collection.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from quiesce import errors, reasons
from quiesce.errors import ClusterDegraded, DeadlineExceeded, LeaseLost, QuiesceError, is_error
from quiesce.text import clock_ms, format_duration
from quiesce.v1.backup_job_pb2 import DRAIN_ALWAYS, PUBLICATION_DONE, PUBLICATION_IN_DOUBT, PUBLICATION_UNSPECIFIED
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import CheckpointPosition
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.backup import cluster
from quiesce_coordinator.jobs.backup.history import build_criteria
from quiesce_coordinator.jobs.backup.impact import ImpactTracker, LatencyMonitor, build_manifest_impact, describe_impact
from quiesce_coordinator.jobs.backup.lease import BackupLease, is_own_lease, release_own_lease
from quiesce_coordinator.jobs.backup.replicas import ReplicaCandidate, ReplicaContentId, choose_replica
from quiesce_coordinator.jobs.backup.timeouts import BackupStep, JobTimeouts
from quiesce_coordinator.jobs.backup.workers import confirm_with_replicas, upload_pages
from quiesce_coordinator.jobs.backup.writer import JobWriter
from quiesce_coordinator.jobs.manager import generate_id
from quiesce_coordinator.jobs.results import build_failure
from quiesce_coordinator.jobs.runner import JobCancelled, JobRunner
from quiesce_coordinator.repositories.access import Lane, Repositories, RepositoryHandle, SnapshotOrigin
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.server.daemon_client import DaemonAdmin

Result = TypeVar("Result")

# What an election or the loss of any node causes. No replica is at fault.
_CLUSTER_ERRORS = (errors.NoLeader, errors.NotLeader, errors.Unavailable, errors.OutcomeUnknown, DeadlineExceeded)
_CLUSTER_STEPS = (BackupStep.CHECK, BackupStep.LEADERSHIP, BackupStep.ACQUIRE, BackupStep.PROPOSE, BackupStep.FENCE)
_RESTART_ERRORS = (errors.Unavailable, reasons.no_checkpoint)
_REPLICA_ERRORS = (
    *_RESTART_ERRORS,
    DeadlineExceeded,
    reasons.snapshot_worker_failed,
    errors.DiskFailed,
    errors.DamagedStore,
    errors.OutOfService,
    reasons.replica_diverged,
    reasons.checksum_mismatch,
)
_REPLICA_STEPS = (BackupStep.DRAIN, BackupStep.CHECKPOINT, BackupStep.SNAPSHOT)
# What may fail only because the coordinator was suspended: its calls time out, and its lease ends.
_SUSPENSION_ERRORS = (LeaseLost, DeadlineExceeded, *_RESTART_ERRORS)
# After these errors the manifest was certainly not written. After any other error it may have been.
_NOT_PUBLISHED_ERRORS = (
    LeaseLost,
    reasons.snapshot_exists,
    errors.RepositoryFull,
    reasons.repository_changed,
    reasons.repository_not_encrypted,
)
_NOT_SETTLED = (
    "it is unknown whether the snapshot was published, because the repository does not answer. "
    "Check `quiesce snapshots` later"
)


@dataclass(frozen=True, slots=True)
class BackupContext:
    """What all backups of a coordinator use."""

    nodes: DaemonAdmin
    store: JobStore
    repositories: Repositories
    lineage_checker: LineageChecker
    timeouts: JobTimeouts
    get_cluster_id: Callable[[], str]


async def run_backup(runner: JobRunner, context: BackupContext) -> Job:
    """Make attempts until one publishes its snapshot, or until no further attempt can help. Return the result."""
    writer = JobWriter(runner, context.repositories.get(runner.job.repository, Lane.BACKUP), context.get_cluster_id())
    try:
        with writer.keep_alive():
            result = await _run_attempts(runner, context, writer)
    except QuiesceError as error:
        result = build_failure(error)
    # Not in `finally`: a coordinator that abandons the job leaves the notes to the next one.
    # After an outage they stay too, until they expire, so that the next job finds the packs.
    if result.error.reason != errors.RepositoryUnreachable.reason:
        await writer.release(context.timeouts.release_ms / 1000)
    return result


async def _run_attempts(runner: JobRunner, context: BackupContext, writer: JobWriter) -> Job:
    job = runner.job
    backup = runner.job.backup
    timeouts = context.timeouts
    unreachable_nodes: set[int] = set()
    if job.attempts > 1:
        await BackupAttempt(runner, context, writer, unreachable_nodes).clean_up_after_takeover()
    failure: QuiesceError | None = None
    while backup.publication != PUBLICATION_DONE:
        if backup.publication == PUBLICATION_IN_DOUBT:
            # Another attempt could give the job two snapshots.
            raise reasons.backup_failed(step=BackupStep.PUBLISH, detail=_NOT_SETTLED)
        if (interruptions := job.attempts - backup.failed_attempts - 1) > timeouts.takeovers:
            detail = f"it was interrupted {interruptions} times: the coordinators failed repeatedly. See their logs"
            raise reasons.backup_failed(step=job.step, detail=detail)
        try:
            await BackupAttempt(runner, context, writer, unreachable_nodes).run()
        except JobCancelled:
            return build_failure(reasons.backup_cancelled(job_id=job.id), cancelled=True)
        except StepFailed as failed:
            # If no replica is left to choose, the failure of the previous attempt is the cause.
            failure = failure if failure and failed.step is BackupStep.CHOOSE else failed.build_job_error()
            if not _count_failure(job, failed) or backup.failed_attempts >= timeouts.attempts:
                return build_failure(failure)
            runner.add_event(f"failed on node {backup.node_id}, attempt {job.attempts}, step {failed.step}")
            await runner.begin_next_attempt()
    return Job(state=JOB_STATE_SUCCEEDED)


def _count_failure(job: Job, failed: StepFailed) -> bool:
    """Count a failed attempt, and blame its replica if that is at fault. Return whether another attempt may help."""
    backup = job.backup
    step = failed.step
    error = failed.error
    if failed.follows_suspension:
        # It counts as a takeover.
        return True
    backup.failed_attempts += 1
    if is_replica_fault(step, error):
        backup.failed_nodes[:] = sorted({*backup.failed_nodes, backup.node_id})
        # A replica that the request names has no substitute, but it may only have restarted.
        return not backup.request.node_id or is_error(error, *_RESTART_ERRORS)
    if step in _CLUSTER_STEPS and isinstance(error, (ClusterDegraded, *_CLUSTER_ERRORS)):
        return True
    return isinstance(error, LeaseLost)


def is_replica_fault(step: BackupStep, error: QuiesceError) -> bool:
    """Return whether an error at a step is the fault of the replica, not of the repository or the request."""
    if is_error(error, reasons.unknown_node):
        # After the choice, it means that an operator has removed the replica from the cluster.
        return step in (BackupStep.LEADERSHIP, BackupStep.ACQUIRE, *_REPLICA_STEPS)
    return step in _REPLICA_STEPS and is_error(error, *_REPLICA_ERRORS)


@dataclass(eq=False)
class StepFailed(Exception):
    """A step has ended with an error, or has made no progress for too long."""

    step: BackupStep
    error: QuiesceError
    follows_suspension: bool

    def build_job_error(self) -> QuiesceError:
        """Return the error for callers. One about a node or the cluster says little without the step."""
        if self.error.scope is errors.Scope.COMMAND and self.error.kind is not QuiesceError:
            return self.error
        return reasons.backup_failed(step=self.step, detail=self.error.message().removesuffix("."))


class BackupAttempt:
    """One attempt to make the snapshot of a job.

    The attempts share `unreachable_nodes`: the nodes that the repository did not answer at the check. They are chosen
    last, but do not count as failed.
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
        # The voters that were healthy when the replica was chosen. The job would wait in vain for the others.
        self._voters: list[int] = []
        # Says more than DeadlineExceeded if the current step times out.
        self._timeout_error: QuiesceError | None = None

    async def run(self) -> None:
        """Publish a snapshot. Raises StepFailed or JobCancelled, after the lease is released."""
        timeouts = self._timeouts
        backup = self._backup
        await self._run_step(BackupStep.CHECK, self._check_repository(), timeouts.check_ms)
        choose_ms = timeouts.choose_ms if self._job.attempts == 1 else timeouts.recover_ms
        replica = await self._run_step(BackupStep.CHOOSE, self._choose(backup.request.node_id, choose_ms), choose_ms)
        if replica.is_leader and replica.drain:
            await self._run_step(BackupStep.LEADERSHIP, self._transfer_leadership(), timeouts.leadership_ms)
        async with self._hold_lease() as tracker:
            if backup.drained:
                await self._run_step(BackupStep.DRAIN, self._await_drained(), timeouts.drain_ms)
            position = await self._run_step(BackupStep.PROPOSE, self._propose_checkpoint(), timeouts.propose_ms)
            await self._run_step(BackupStep.CHECKPOINT, self._await_checkpoint(position), timeouts.stall_ms)
            draft, content_ids = await self._run_step(
                BackupStep.SNAPSHOT, self._upload_and_confirm(position, tracker), timeouts.stall_ms
            )
            origin = await self._run_step(
                BackupStep.FENCE, self._prepare_publication(position), 2 * backup.request.lease_ms
            )
            try:
                # From here on, the result of the write decides, even if the job is cancelled or the lease ends.
                publication = self._publish(draft, content_ids, origin)
                await self._run_step(BackupStep.PUBLISH, publication, timeouts.stall_ms, interruptible=False)
            except StepFailed:
                # The publication has already waited for the repository.
                await self._settle(may_wait=False)
                if backup.publication == PUBLICATION_UNSPECIFIED:
                    raise

    async def clean_up_after_takeover(self) -> None:
        """End the attempt of the previous coordinator, which may only be suspended and continue at any time."""
        await self._settle()
        await self._release_lease()

    async def _run_step(
        self, step: BackupStep, work: Coroutine[Any, Any, Result], timeout_ms: int, *, interruptible: bool = True
    ) -> Result:
        """Run a step until `timeout_ms` pass without progress. A cancel or a lost lease ends it if `interruptible`."""
        lease_loss = self._lease.lost if interruptible else None
        try:
            return await self._runner.run_step(
                step, work, timeout_ms / 1000, cancellable=interruptible, failure=lease_loss
            )
        except QuiesceError as error:
            is_timeout = round(self._runner.silent_s * 1000) >= timeout_ms
            cause = self._timeout_error if self._timeout_error and is_timeout else error
            self._runner.add_event(cause.message())
            follows_suspension = self._runner.was_just_suspended and is_error(cause, *_SUSPENSION_ERRORS)
            if follows_suspension:
                self._runner.add_event("the coordinator was suspended, so no replica is at fault")
            raise StepFailed(step, cause, follows_suspension) from error
        finally:
            self._timeout_error = None

    @property
    def _repository(self) -> RepositoryHandle:
        return self._context.repositories.get(self._job.repository, Lane.BACKUP)

    async def _check_repository(self) -> None:
        """Check the repository, and announce the job there, before any replica is drained."""
        repository = self._repository
        seconds = self._timeouts.check_ms / 1000
        with self._runner.outlast_outages(self._repository.location):
            if self._backup.node_id:
                # An earlier attempt has passed the whole check. But it may have failed because the repository hangs.
                self._timeout_error = errors.RepositoryStalled(repository=repository.location, seconds=f"{seconds:g}")
                await repository.check_writable(create=False)
            else:
                detail = f"it did not answer within {format_duration(seconds)}"
                self._timeout_error = errors.RepositoryUnusable(repository=repository.location, detail=detail)
                await self._check_before_first_attempt()
            await self._writer.announce()

    async def _check_before_first_attempt(self) -> None:
        repository = self._repository
        request = self._backup.request
        is_new = not repository.expected_protection.id
        await repository.check_writable(create=request.create_repository)
        # Both take several round trips to a distant bucket, so they run at the same time.
        results = await asyncio.gather(
            self._context.lineage_checker.check_lineage_conflicts(repository, on_progress=self._runner.report_progress),
            self._check_node_access(is_new_repository=is_new),
            return_exceptions=True,
        )
        for result in results:
            if isinstance(result, BaseException):
                raise result

    async def _check_node_access(self, *, is_new_repository: bool) -> None:
        """Ask the nodes whether they can write to the repository. Raises NodeCannotWrite if none can."""
        repository = self._repository
        backup = self._backup

        async def survey_access() -> cluster.RepositoryAccess:
            protection = repository.expected_protection.to_message()
            address = repository.address_with_profile
            access = await cluster.survey_repository_access(self._nodes, address, protection, backup.request.node_id)
            self._runner.report_progress()
            return access

        access = await survey_access()
        if is_new_repository and access.find_total_outage():
            # Either an outage has just begun, or only the coordinator can use the address, for example `localhost`.
            await repository.check_writable(create=False)
            access = await survey_access()
            if error := access.find_total_outage():
                raise error
        self._unreachable_nodes.update(access.unreachable)
        backup.failed_nodes[:] = sorted({*backup.failed_nodes, *access.refused})
        for refusal in access.refused.values():
            self._runner.add_event(refusal.message())
        for node_id, outage in access.unreachable.items():
            if isinstance(outage, errors.RepositoryUnreachable):
                self._runner.add_event(f"the repository does not answer node {node_id}: {outage.fields['detail']}")

    async def _choose(self, node_id: int, timeout_ms: int) -> ReplicaCandidate:
        """Choose the replica; `node_id` 0: any. Wait for an election, or for a node that catches up or restarts."""
        backup = self._backup
        is_retry = self._job.attempts > 1
        while True:
            may_recover = is_retry
            try:
                jobs = [entry.value for entry in await self._context.store.list_newest_first()]
                survey = await cluster.survey_cluster(self._nodes)
                if survey.lease is not None and is_own_lease(survey.lease, self._job):
                    # The release by an earlier attempt has failed, or its request has arrived late.
                    await self._nodes.release_lease(survey.lease.epoch)
                    survey = replace(survey, lease=None)
                may_recover |= survey.transient
                criteria = replace(
                    build_criteria(backup.request, jobs, clock_ms()),
                    node_id=node_id,
                    tried=frozenset(backup.failed_nodes) - {node_id},
                    unreachable=self._unreachable_nodes,
                    # In the second half of the time, a replica that keeps serving will do.
                    wait_for_spare=may_recover and self._runner.idle_s < timeout_ms / 2000,
                )
                replica = choose_replica(survey, criteria)
                break
            except (ClusterDegraded, errors.LeaseInUse, *_CLUSTER_ERRORS) as error:
                if not (may_recover or isinstance(error, _CLUSTER_ERRORS)):
                    raise
                self._timeout_error = error
                self._runner.add_event(f"no replica can be used yet: {error.message()}")
                await asyncio.sleep(self._timeouts.poll_ms / 1000)
        self._voters = [voter.node_id for voter in survey.replicas if voter.healthy]
        self._job.snapshot_id = generate_id()
        backup.node_id, backup.replicas, backup.epoch = replica.node_id, len(survey.replicas), 0
        backup.drained = replica.drain
        backup.drain_reason = replica.drain_reason
        self._runner.add_event(f"node {replica.node_id} was chosen: {replica.reason}")
        return replica

    async def _transfer_leadership(self) -> None:
        """Make another node the leader, because a leader is never drained."""
        node_id = self._backup.node_id
        if await self._nodes.transfer_leadership(0) == node_id:
            self._give_up_drain(ClusterDegraded(detail=f"node {node_id} leads, and no other node became the leader"))
            return
        self._runner.report_progress()
        # The new leader must first hear from all nodes. Until then it refuses to have one drained.
        replica = await self._choose(node_id, self._timeouts.choose_ms)
        if replica.is_leader and replica.drain:
            raise ClusterDegraded(detail=f"node {node_id} leads again, after another node had become the leader")

    def _give_up_drain(self, error: ClusterDegraded) -> None:
        """Read the replica while it serves, because the cluster has changed since the choice. Or else raise `error`."""
        if not self._backup.drained or self._backup.request.drain == DRAIN_ALWAYS:
            raise error
        self._backup.drained, self._backup.drain_reason = False, error.message()

    @contextlib.asynccontextmanager
    async def _hold_lease(self) -> AsyncIterator[ImpactTracker]:
        """Hold the lease while the block runs. After a lease time without progress, the replica serves under it."""
        try:
            # A cancel waits for the answer, because a lease that is granted must be released.
            tracker = await self._run_step(
                BackupStep.ACQUIRE, self._acquire_lease(), self._timeouts.acquire_ms, interruptible=False
            )
            with self._lease.keep_alive():
                yield tracker
        except Exception:
            # Not `finally`: a coordinator that abandons the job leaves the lease to the next one.
            await self._release_lease()
            raise
        await self._release_lease()

    async def _acquire_lease(self) -> ImpactTracker:
        backup = self._backup
        # If another coordinator has taken over the job, this one stops here, before it drains a replica.
        await self._runner.commit()
        monitor = LatencyMonitor(self._nodes, self._voters)
        baseline = (await monitor.poll_latencies()).summary
        # Only the first attempt sees the latencies without a backup.
        tracker = ImpactTracker(monitor, backup.clients.before if backup.clients.HasField("before") else baseline)
        backup.clients.CopyFrom(tracker.impact)
        try:
            await self._lease.acquire()
        except ClusterDegraded as error:
            self._give_up_drain(error)
            await self._lease.acquire()
        backup.epoch = self._lease.epoch
        state = "is drained" if backup.drained else f"keeps serving ({backup.drain_reason})"
        self._runner.add_event(f"node {backup.node_id} {state}, epoch {backup.epoch}")
        return tracker

    async def _await_drained(self) -> None:
        """Wait for the drain. If that takes a whole lease time, continue with a replica that serves."""
        await cluster.await_drained(
            self._nodes, self._backup.node_id, self._lease.epoch, lambda: self._lease.keeps_serving
        )
        if not self._lease.keeps_serving:
            self._runner.add_event(f"node {self._backup.node_id} gets no new work from clients")

    async def _propose_checkpoint(self) -> CheckpointPosition:
        """Write the checkpoint command to the log. Its log position is that of the snapshot."""
        position = await self._nodes.checkpoint(self._lease.epoch, verify=True)
        self._runner.add_event(f"the log position is term {position.term}, index {position.index}")
        return position

    async def _await_checkpoint(self, position: CheckpointPosition) -> None:
        await cluster.await_checkpoint(
            self._nodes, self._backup.node_id, self._lease.epoch, position.index, self._runner.report_progress
        )
        self._runner.add_event("checkpoint created")

    async def _upload_and_confirm(
        self, position: CheckpointPosition, tracker: ImpactTracker
    ) -> tuple[bytes, dict[int, str]]:
        """Return the draft of the manifest, and the content ids by node. Another replica that fails has no vote."""
        runner = self._runner
        stall_s = self._timeouts.stall_ms / 1000
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        mismatch = None
        async with tracker.measure(self._backup.clients.CopyFrom):
            try:
                draft, content = await upload_pages(runner, self._nodes, self._repository, self._writer.id, stall_s)
            except QuiesceError as error:
                if not is_error(error, reasons.checksum_mismatch):
                    raise
                # The other replicas show whether only this one is at fault.
                draft, content, mismatch = b"", ReplicaContentId(self._backup.node_id, mismatched=True), error
            runner.report_progress()
            self._lease.return_replica_to_service("its checkpoint is read")
            refusal, content_ids = await confirm_with_replicas(
                runner,
                self._nodes,
                content,
                self._voters,
                index=position.index,
                stall_s=stall_s,
                upload_s=loop.time() - started_s,
            )
        runner.add_event(describe_impact(self._backup.clients))
        if failure := mismatch or refusal:
            raise failure
        return draft, content_ids

    async def _prepare_publication(self, position: CheckpointPosition) -> SnapshotOrigin:
        """Read the lineage, and renew the lease once more: a job may publish only while it holds the lease."""
        lineage_fields = await self._context.lineage_checker.build_manifest_fields()
        await self._lease.renew()
        self._runner.add_event(f"the lease of epoch {self._lease.epoch} is still valid")
        return SnapshotOrigin(self._job.policy, self._backup.manual_run, position.time_ms, lineage_fields)

    async def _publish(self, draft: bytes, content_ids: dict[int, str], origin: SnapshotOrigin) -> None:
        job = self._job
        backup = self._backup
        impact = await build_manifest_impact(self._nodes, job)
        # A coordinator that takes over after this commit settles the publication. After an earlier takeover, this
        # coordinator stops here.
        backup.publication = PUBLICATION_IN_DOUBT
        await self._runner.commit()
        try:
            with self._runner.outlast_outages(self._repository.location):
                await self._repository.publish_draft(
                    draft, backup.epoch, impact, content_ids, origin, self._runner.report_progress
                )
        except QuiesceError as error:
            if is_error(error, *_NOT_PUBLISHED_ERRORS):
                backup.publication = PUBLICATION_UNSPECIFIED
            raise
        backup.publication = PUBLICATION_DONE
        self._runner.add_event(f"snapshot {job.snapshot_id} is published")

    async def _settle(self, *, may_wait: bool = True) -> None:
        """Resolve a publication that is in doubt. If the repository does not answer, it stays so, and the job fails."""
        if self._backup.publication == PUBLICATION_IN_DOUBT:
            withdrawal = self._withdraw(may_wait=may_wait)
            with contextlib.suppress(StepFailed):
                await self._run_step(BackupStep.SETTLE, withdrawal, self._timeouts.settle_ms, interruptible=False)

    async def _withdraw(self, *, may_wait: bool) -> None:
        """Take the name of the manifest, so that a late write of it fails. If the manifest is there, it counts."""
        job = self._job
        while True:
            try:
                with self._runner.outlast_outages(self._repository.location) if may_wait else contextlib.nullcontext():
                    is_withdrawn = await self._repository.withdraw_snapshot(
                        job.snapshot_id, f"job {job.id} went on without it"
                    )
                break
            except QuiesceError as error:
                self._runner.add_event(f"it is not known yet whether the snapshot was published: {error.message()}")
                # The request may have waited for a whole outage.
                if self._runner.idle_s * 1000 >= self._timeouts.settle_ms:
                    raise
                await asyncio.sleep(self._timeouts.poll_ms / 1000)
        self._backup.publication = PUBLICATION_UNSPECIFIED if is_withdrawn else PUBLICATION_DONE
        self._runner.add_event(f"snapshot {job.snapshot_id} is {'withdrawn' if is_withdrawn else 'published'}")

    async def _release_lease(self) -> None:
        """Release the lease, and wait until the replica serves. A failure is only logged, because the lease expires."""
        backup = self._backup
        timeouts = self._timeouts
        with contextlib.suppress(StepFailed):
            release = release_own_lease(self._nodes, self._job, self._lease.epoch)
            await self._run_step(BackupStep.RELEASE, release, timeouts.release_ms, interruptible=False)
            if backup.epoch and backup.node_id not in backup.diverged_nodes:
                self._runner.add_event("lease released")
                serving = cluster.await_serving(self._nodes, backup.node_id)
                status = await self._run_step(BackupStep.RETURN, serving, timeouts.return_ms, interruptible=False)
                outcome = "is no longer drained, but its disk is slow" if status.disk_latency.slow else "serves again"
                self._runner.add_event(f"node {backup.node_id} {outcome}")
