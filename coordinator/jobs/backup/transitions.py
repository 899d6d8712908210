"""The transitions of a backup job. Each changes the job's state and adds effects. Pure.

After a failure a job continues in one of three ways, or ends:

* With another replica at the same log position: every voter has kept a checkpoint there for the verification. So the
  lease moves to another voter, which reuses the objects that are already uploaded.
* With another attempt at a new log position, if the lease cannot move.
* With another coordinator, or the same one after a restart: it first takes over the lease. From then on the cluster
  refuses the previous coordinator. That coordinator may still be publishing the snapshot, so the next step makes sure
  that the snapshot is either published or withdrawn for ever.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec

from coordinator.jobs.backup import effects
from coordinator.jobs.backup.effects import BackupEffect
from coordinator.jobs.backup.model import (
    STALL_LIMITED_STEPS,
    BackupJob,
    BackupStep,
    ClientImpact,
    ClientLatency,
    ClockReading,
    HeldLease,
    JobEvent,
    JobFailure,
    JobOutcome,
    SnapshotPosition,
    build_lease_owner,
    is_replica_fault,
)
from coordinator.jobs.backup.replicas import ReplicaCandidate, ReplicaCriteria, choose_replica
from quiesce.errors import (
    BackupFailed,
    ClusterDegraded,
    DeadlineExceeded,
    LeaseLost,
    NoCheckpoint,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QuiesceError,
    Unavailable,
)

# Steps in which the job holds the lease and renews it.
LEASE_HOLDING_STEPS = frozenset(
    {
        BackupStep.DRAIN,
        BackupStep.PROPOSE,
        BackupStep.CHECKPOINT,
        BackupStep.SNAPSHOT,
        BackupStep.MOVE,
        BackupStep.FENCE,
        BackupStep.PUBLISH,
        BackupStep.SETTLE,
    }
)
# A job that keeps failing for days must not fill the database with its event log.
EVENT_LIMIT = 300


class Transition:
    """One call of `step`: the changed job, and the effects so far."""

    def __init__(self, job: BackupJob, now: ClockReading) -> None:
        self.job = job
        self.now = now
        self._effects: list[BackupEffect] = []

    def get_result(self) -> tuple[BackupJob, list[BackupEffect]]:
        """Return the job and its effects."""
        return self.job, self._effects

    def update_job(self, **changes: Any) -> None:
        """Change fields of the job."""
        self.job = msgspec.structs.replace(self.job, **changes)

    def add_event(self, text: str) -> None:
        """Add a line to the job's event log."""
        events = self.job.events
        if len(events) >= EVENT_LIMIT and self.job.step not in (BackupStep.RELEASE, BackupStep.RETURN):
            return
        at_ms = max(self.now.unix_ms, events[-1].at_ms if events else 0)
        self.update_job(events=(*events, JobEvent(at_ms, self.job.step.value, text)))

    def add_event_once(self, text: str) -> None:
        """Add a line to the job's event log, unless the last line is the same."""
        if not self.job.events or self.job.events[-1].text != text:
            self.add_event(text)

    def record_failure(self, failure: JobFailure | None) -> None:
        """Store the failure and the current step. A later attempt may still succeed."""
        if failure is not self.job.failure:
            self.update_job(failure=failure, failed_step=self.job.step.value if failure is not None else "")

    def get_step_timeout_ms(self) -> int:
        """Return the time limit of the current step."""
        timeouts = self.job.timeouts
        name = "stall_ms" if self.job.step in STALL_LIMITED_STEPS else f"{self.job.step.value}_ms"
        if self.job.step is BackupStep.CHOOSE and self.job.attempt > 1:
            name = "recover_ms"
        return int(getattr(timeouts, name, 0))

    def extend_deadline(self, wait_ms: int) -> None:
        """Extend the deadline of the current step, because the job has made progress."""
        self.update_job(deadline=self.now.mono_ms + wait_ms, progress_at=self.now.mono_ms)

    def abort_step_effect(self) -> None:
        """Cancel the effect that the job waits for."""
        self._abort_effect(self.job.effect_id)
        self.update_job(effect_id=0)

    def abort_all_effects(self) -> None:
        """Cancel the effect that the job waits for, and a running renewal of the lease."""
        self.abort_step_effect()
        if self.job.lease is not None:
            self._abort_effect(self.job.lease.renewal_effect_id)

    def _abort_effect(self, effect_id: int) -> None:
        if effect_id:
            self._effects.append(effects.Abort(effect_id, self.job.epoch))

    def _allocate_effect_id(self) -> int:
        self.update_job(last_effect_id=self.job.last_effect_id + 1)
        return self.job.last_effect_id

    def _build_lease_owner(self) -> str:
        return build_lease_owner(self.job.request.job_id, self.job.resumed)

    def _enter_step(self, step: BackupStep, wait_ms: int) -> int:
        effect_id = self._allocate_effect_id()
        self.update_job(
            step=step, effect_id=effect_id, deadline=self.now.mono_ms + wait_ms, progress_at=self.now.mono_ms
        )
        return effect_id

    # --- the way there

    def check_repository(self) -> None:
        """Check the repository, before any replica is drained."""
        effect_id = self._enter_step(BackupStep.CHECK, self.job.timeouts.check_ms)
        request = self.job.request
        self._effects.append(
            effects.CheckRepository(effect_id, 0, request.repository, request.create_repository, request.node_id)
        )

    def restart_attempt(self) -> None:
        """Start the attempt again. It had no results yet."""
        self.update_job(node_id=0, leadership_transferred=False, epoch=0, fence=0, log_position=None, snapshot_id="")
        self.check_repository()

    def survey_cluster(self, *, first: bool) -> None:
        """Survey the cluster. If not `first`, survey it again within the same deadline."""
        timeouts = self.job.timeouts
        if first:
            effect_id = self._enter_step(
                BackupStep.CHOOSE, timeouts.choose_ms if self.job.attempt == 1 else timeouts.recover_ms
            )
        else:
            effect_id = self._allocate_effect_id()
            self.update_job(effect_id=effect_id)
        self._effects.append(effects.SurveyCluster(effect_id, 0, 0 if first else timeouts.poll_ms))

    def build_replica_criteria(self, node_id: int, *, wait_for_spare: bool) -> ReplicaCriteria:
        """Return the criteria for the choice of the replica.

        Args:
            node_id: the only node to use; 0: any.
            wait_for_spare: for the first half of the step, wait until the cluster can spare a replica.
        """
        job, request = self.job, self.job.request
        wait_for_spare = wait_for_spare and self.now.mono_ms < job.deadline - self.get_step_timeout_ms() // 2
        return ReplicaCriteria(
            node_id,
            tried=job.tried,
            last_used=request.last_used,
            failed=request.failed,
            drain=request.drain,
            wait_for_spare=wait_for_spare,
            checkpoint=None if job.log_position is None else (job.epoch, job.log_position.index),
        )

    def transfer_leadership(self) -> None:
        """Make another node the leader."""
        effect_id = self._enter_step(BackupStep.LEADERSHIP, self.job.timeouts.leadership_ms)
        self._effects.append(effects.TransferLeadership(effect_id, 0, self.job.node_id))

    def acquire_lease(self) -> None:
        """Request the lease."""
        job = self.job
        effect_id = self._enter_step(BackupStep.ACQUIRE, job.timeouts.acquire_ms)
        self.update_job(lease_requested=True, requested_mono_ms=self.now.mono_ms)
        reason, ttl_ms = f"snapshot {job.snapshot_id}", job.timeouts.lease_ms
        owner, keep_serving = self._build_lease_owner(), job.keep_serving
        self._effects.append(effects.AcquireLease(effect_id, 0, job.node_id, owner, reason, ttl_ms, keep_serving))

    def acquire_lease_without_drain(self, reason: str) -> None:
        """Request the lease without draining the replica."""
        self.update_job(drains=False, drain_reason=reason, keep_serving=True)
        self.add_event(f"node {self.job.node_id} keeps serving: {reason}")
        self.acquire_lease()

    def record_lease_granted(self, epoch: int, baseline: ClientLatency | None) -> None:
        """Record the lease, and the latencies of client calls before the backup."""
        self.update_job(epoch=epoch, fence=0, clients=ClientImpact(baseline))
        self.record_renewal(self.job.requested_mono_ms)
        self.add_event(f"node {self.job.node_id} {self._describe_replica_state()}, epoch {epoch}")

    def await_drained(self) -> None:
        """Wait until the replica is drained, unless it keeps serving."""
        if self.job.keep_serving:
            self.continue_after_drain()
            return
        effect_id = self._enter_step(BackupStep.DRAIN, self.job.timeouts.drain_ms)
        self._effects.append(effects.AwaitDrained(effect_id, self.job.epoch, self.job.node_id))

    def continue_after_drain(self) -> None:
        """Continue with the checkpoint. After a move of the lease it already exists."""
        if self.job.log_position is None:
            self.propose_checkpoint()
        else:
            self.await_checkpoint(self.job.log_position)

    def propose_checkpoint(self) -> None:
        """Write the checkpoint command, whose log position the snapshot will contain."""
        effect_id = self._enter_step(BackupStep.PROPOSE, self.job.timeouts.propose_ms)
        self._effects.append(effects.ProposeCheckpoint(effect_id, self.job.epoch))

    def await_checkpoint(self, log_position: SnapshotPosition) -> None:
        """Wait until the replica has taken the checkpoint."""
        if log_position != self.job.log_position:
            self.update_job(log_position=log_position)
            self.add_event(f"the log position is term {log_position.term}, index {log_position.index}")
        effect_id = self._enter_step(BackupStep.CHECKPOINT, self.job.timeouts.stall_ms)
        self._effects.append(effects.AwaitCheckpoint(effect_id, self.job.epoch, self.job.node_id, log_position.index))

    def take_snapshot(self) -> None:
        """Have the replica's worker upload the pages."""
        job = self.job
        self.add_event("checkpoint created")
        effect_id = self._enter_step(BackupStep.SNAPSHOT, job.timeouts.stall_ms)
        request = job.request
        self._effects.append(
            effects.TakeSnapshot(
                effect_id,
                job.epoch,
                job.node_id,
                job.snapshot_id,
                request.repository,
                request.databases,
                request.rate_limit,
                # A node with damaged records may have the right checksums. It must not count as a confirmation.
                tuple(node for node in job.voters if node != job.node_id and node not in job.diverged),
            )
        )

    # --- going on with another replica

    def survey_for_other_replica(self, *, first: bool) -> None:
        """Survey the cluster for another replica. If not `first`, survey it again within the same deadline."""
        if first:
            # A replica that hangs may still be working on its request.
            self.abort_step_effect()
        effect_id = (
            self._enter_step(BackupStep.MOVE, self.job.timeouts.move_ms)
            if first
            else self._enter_or_retry_step(BackupStep.MOVE)
        )
        self._effects.append(
            effects.SurveyCluster(effect_id, self.job.epoch, 0 if first else self.job.timeouts.poll_ms)
        )

    def move_lease(self, choice: ReplicaCandidate) -> None:
        """Move the lease to another replica."""
        effect_id = self._enter_or_retry_step(BackupStep.MOVE)
        keep_serving = not choice.drain
        self.update_job(
            drains=choice.drain,
            drain_reason=choice.drain_reason,
            keep_serving=keep_serving,
            progress_at=self.now.mono_ms,
        )
        ttl_ms = self.job.timeouts.lease_ms
        self._effects.append(effects.MoveLease(effect_id, self.job.epoch, choice.node_id, ttl_ms, keep_serving))

    def enter_fence_step(self, text: str) -> None:
        """Renew the lease once more: a job may publish only while it holds the lease."""
        self.add_event(text or "all pages are in the repository")
        # This renewal returns the replica to service, if it is still drained. From now on the job only needs the
        # repository.
        self.update_job(keep_serving=True)
        self._enter_step(BackupStep.FENCE, 0)
        self.renew_before_publish(pause_ms=0)

    def renew_before_publish(self, *, pause_ms: int) -> None:
        """Request the renewal that must precede the publication. The deadline is the end of the lease."""
        job = self.job
        effect_id = self._allocate_effect_id()
        expires_at = job.lease.expires_at if job.lease is not None else self.now.mono_ms
        self.update_job(effect_id=effect_id, requested_mono_ms=self.now.mono_ms + pause_ms, deadline=expires_at)
        ttl_ms, timeout_ms = job.timeouts.lease_ms, job.timeouts.compute_renew_interval_ms()
        self._effects.append(effects.RenewLease(effect_id, job.epoch, ttl_ms, timeout_ms, job.keep_serving, pause_ms))

    def publish_snapshot(self) -> None:
        """Write the manifest to the repository."""
        job = self.job
        self.add_event(f"the lease of epoch {job.epoch} is still valid")
        effect_id = self._enter_step(BackupStep.PUBLISH, job.timeouts.stall_ms)
        self._effects.append(
            effects.Publish(
                effect_id, job.epoch, job.node_id, job.request.repository, job.draft, job.replica_content_ids
            )
        )
        # The draft may have several megabytes, and is no longer needed.
        self.update_job(draft=b"")

    def settle_publication(self, failure: JobFailure | None, *, pause_ms: int = 0) -> None:
        """Find out whether the snapshot was published. If not, prevent it for ever."""
        self.update_job(unsettled=failure)
        effect_id, job = self._enter_or_retry_step(BackupStep.SETTLE), self.job
        self._effects.append(effects.Withdraw(effect_id, job.epoch, job.request.repository, job.snapshot_id, pause_ms))

    # --- going on after another coordinator

    def resume_job(self, text: str) -> None:
        """Continue a job that this or another coordinator has left at any step."""
        job = self.job
        left_at = job.left_at if job.step is BackupStep.RESUME else job.step
        self.update_job(
            left_at=left_at, resumed=job.resumed + 1, effect_id=0, deadline=0, lease=None, draft=b"", unsettled=None
        )
        self.add_event(text)
        self.find_lease()

    def find_lease(self, *, pause_ms: int = 0) -> None:
        """Look up the lease that the job holds. The recorded state of the job may be older than the lease."""
        effect_id = self._enter_or_retry_step(BackupStep.RESUME)
        self._effects.append(effects.FindLease(effect_id, self.job.epoch, self.job.request.job_id, pause_ms))

    def take_over_lease(self) -> None:
        """Take over the lease. The previous coordinator is refused from then on."""
        effect_id, job = self._enter_or_retry_step(BackupStep.RESUME), self.job
        self.update_job(requested_mono_ms=self.now.mono_ms)
        self._effects.append(effects.TakeOver(effect_id, job.epoch, self._build_lease_owner(), job.timeouts.lease_ms))

    def _enter_or_retry_step(self, step: BackupStep) -> int:
        """Enter a step, or stay in it for another try within its deadline. Return the new effect id."""
        if self.job.step is not step or not self.job.deadline:
            return self._enter_step(step, int(getattr(self.job.timeouts, f"{step.value}_ms")))
        effect_id = self._allocate_effect_id()
        self.update_job(effect_id=effect_id)
        return effect_id

    def record_takeover(self, fence: int) -> None:
        """Record that this coordinator has taken over the lease."""
        self.update_job(fence=fence)
        self.record_renewal(self.job.requested_mono_ms)
        self.add_event(f"node {self.job.node_id} still {self._describe_replica_state()}, epoch {self.job.epoch}")

    def _describe_replica_state(self) -> str:
        return "keeps serving, and has the lease" if self.job.keep_serving else "is drained"

    # --- the lease

    def renew_lease(self) -> None:
        """Renew the lease while the current step continues."""
        lease, timeouts = self.job.lease, self.job.timeouts
        if lease is None:
            return
        effect_id = self._allocate_effect_id()
        self.update_job(lease=replace(lease, renewal_effect_id=effect_id, requested_mono_ms=self.now.mono_ms))
        timeout_ms, keep_serving = timeouts.compute_renew_interval_ms(), self.job.keep_serving
        self._effects.append(effects.RenewLease(effect_id, self.job.epoch, timeouts.lease_ms, timeout_ms, keep_serving))

    def return_replica_to_service(self, reason: str) -> None:
        """Return the replica to service at once. The job keeps the lease, and with it the checkpoint."""
        if self.job.lease is not None and not self.job.keep_serving:
            self.update_job(keep_serving=True)
            self.add_event(f"node {self.job.node_id} returns to service: {reason}")
            self.renew_lease()

    def record_renewal(self, requested_mono_ms: int) -> None:
        """Record a renewal. The lease lasts for its full time from `requested_mono_ms`, the time of the request."""
        timeouts = self.job.timeouts
        expires_at = requested_mono_ms + timeouts.lease_ms
        renew_at = requested_mono_ms + timeouts.compute_renew_interval_ms()
        # The renewal in FENCE may finish before an older one. The answer to the older one must not shorten the lease.
        lease = self.job.lease
        self.update_job(lease=HeldLease(self.job.epoch, max(expires_at, lease.expires_at if lease else 0), renew_at))

    def schedule_renewal_retry(self) -> None:
        """Try the renewal again soon."""
        if self.job.lease is not None:
            renew_at = self.now.mono_ms + self.job.timeouts.compute_renew_retry_ms()
            self.update_job(lease=replace(self.job.lease, renewal_effect_id=0, renew_at=renew_at))

    def release_stray_lease(self, epoch: int) -> None:
        """Release a lease that this job does not use."""
        job = self.job
        self._effects.append(
            effects.ReleaseLease(self._allocate_effect_id(), epoch, job.node_id, self._build_lease_owner())
        )

    # --- the way back

    def release_lease(self) -> None:
        """Cancel all running effects, and release the lease."""
        self.abort_all_effects()
        job = self.job
        effect_id = self._enter_step(BackupStep.RELEASE, job.timeouts.release_ms)
        self.update_job(lease=None, draft=b"")
        self._effects.append(effects.ReleaseLease(effect_id, job.epoch, job.node_id, self._build_lease_owner()))

    def start_next_attempt(self) -> None:
        """Start the next attempt."""
        job = self.job
        self.update_job(
            attempt=job.attempt + 1,
            node_id=0,
            leadership_transferred=False,
            epoch=0,
            fence=0,
            log_position=None,
            lease_requested=False,
            snapshot_id="",
            clients=None,
        )
        self.survey_cluster(first=True)

    def await_serving(self) -> None:
        """Wait until the replica serves again."""
        self.add_event("lease released")
        effect_id = self._enter_step(BackupStep.RETURN, self.job.timeouts.return_ms)
        self._effects.append(effects.AwaitServing(effect_id, self.job.epoch, self.job.node_id))

    def finish_job(self, text: str) -> None:
        """End the job."""
        if text:
            self.add_event(text)
        self.abort_step_effect()
        verdict = self.job.verdict
        self.update_job(
            step=BackupStep.DONE, deadline=0, lease=None, draft=b"", ended_ms=max(self.now.unix_ms, self.job.started_ms)
        )
        self.add_event("" if verdict is None else verdict.value)


# Temporary errors: the failed replica may be restarting, or a new leader has not heard from all nodes yet.
_MOVE_RETRY_ERRORS = (ClusterDegraded, NoLeader, NotLeader, Unavailable, OutcomeUnknown)


def can_move_lease(transition: Transition) -> bool:
    """Return whether another replica could continue at the same log position."""
    job = transition.job
    return (
        job.lease is not None
        and job.log_position is not None
        and job.step in (BackupStep.CHECKPOINT, BackupStep.SNAPSHOT)
    )


def move_lease_to_best_replica(transition: Transition, response: effects.ClusterSurveyed) -> None:
    """Move the lease to the best replica, unless that is a leader that would have to be drained."""
    try:
        choice = choose_replica(response.survey, transition.build_replica_criteria(0, wait_for_spare=True))
    except QuiesceError as error:
        handle_move_failure(transition, JobFailure.from_error(error))
        return
    if choice.is_leader and choice.drain:
        # It would first have to hand over leadership, perhaps to the replica that has just failed.
        abandon_log_position(transition)
    else:
        transition.move_lease(choice)


def handle_lease_moved(transition: Transition, node_id: int) -> None:
    """Continue with the replica that has the lease now."""
    job = transition.job
    transition.update_job(node_id=node_id, attempt=job.attempt + 1)
    transition.add_event(
        f"node {node_id} continues at the same log position, and node {job.node_id} returns to service"
    )
    transition.await_drained()


def handle_move_failure(transition: Transition, failure: JobFailure) -> None:
    """After a temporary error, survey the cluster again until the step's deadline. Otherwise give up."""
    if failure.is_instance(_MOVE_RETRY_ERRORS):
        transition.add_event_once(f"no other replica can continue yet: {failure.message}")
        transition.survey_for_other_replica(first=False)
    else:
        abandon_log_position(transition)


def abandon_log_position(transition: Transition) -> None:
    """Release the lease. The next attempt uses a new log position."""
    transition.add_event("no other replica can continue at this log position")
    transition.release_lease()


# Errors that an election causes while the checkpoint command is written. The replica is not at fault.
_PROPOSE_RETRY_ERRORS = (NoLeader, NotLeader, Unavailable, DeadlineExceeded, OutcomeUnknown)
# Errors that a restart of the replica causes. If the request names this replica, it is tried again.
_RESTART_ERRORS = (Unavailable, NoCheckpoint)


def retry_or_fail_job(transition: Transition, failure: JobFailure) -> None:
    """Start another attempt if this failure allows one and attempts are left. Otherwise end the job as failed."""
    job = transition.job
    replica_at_fault = is_replica_fault(job.step, failure)
    node_requested = job.request.node_id != 0
    retry_same_node = job.step is BackupStep.PROPOSE and failure.is_instance(_PROPOSE_RETRY_ERRORS)
    retry_same_node = retry_same_node or (replica_at_fault and node_requested and failure.is_instance(_RESTART_ERRORS))
    try_other_node = replica_at_fault and not node_requested
    if not (retry_same_node or try_other_node) or job.attempt >= job.timeouts.attempts:
        end_job(transition, JobOutcome.FAILED, failure)
        return
    transition.add_event(f"failed on node {job.node_id}, attempt {job.attempt}: {failure.message}")
    transition.record_failure(failure)
    transition.update_job(tried=job.tried if retry_same_node else job.tried | {job.node_id})
    if try_other_node and can_move_lease(transition):
        transition.survey_for_other_replica(first=True)
    else:
        transition.release_lease()


def retry_after_lease_loss(transition: Transition, failure: JobFailure) -> None:
    """Start the next attempt after the lease has ended. No replica is at fault.

    The coordinator was suspended, or the cluster did not answer for the duration of the lease. A job whose coordinator
    died is started again as well.
    """
    if transition.job.attempt >= transition.job.timeouts.attempts:
        end_job(transition, JobOutcome.FAILED, failure)
        return
    transition.add_event(failure.message)
    transition.record_failure(failure)
    # The lease may still be valid in the cluster, because this coordinator counts its time from the request.
    transition.release_lease()


def end_job(transition: Transition, verdict: JobOutcome, failure: JobFailure | None) -> None:
    """Set the verdict of the job, and release its lease."""
    transition.update_job(verdict=verdict, ending=None)
    transition.record_failure(failure)
    if failure is not None:
        transition.add_event(failure.message)
    if transition.job.lease_requested:
        transition.release_lease()
    else:
        transition.finish_job("")


def end_job_if_pending(transition: Transition) -> bool:
    """End the job if that was decided earlier. Return whether it was."""
    ending = transition.job.ending
    if ending is not None:
        end_job(transition, *ending)
    return ending is not None


# In these steps, a job without a lease has not achieved anything that could be lost.
_BEFORE_LEASE = frozenset({BackupStep.CHECK, BackupStep.CHOOSE, BackupStep.LEADERSHIP, BackupStep.ACQUIRE})


def handle_lease_found(transition: Transition, response: effects.LeaseFound) -> None:
    """Take over the lease that the job holds. The recorded state of the job may be older than the lease."""
    if response.epoch:
        job = transition.job
        same_epoch = response.epoch == job.epoch
        transition.update_job(
            epoch=response.epoch,
            node_id=response.node_id,
            lease_requested=True,
            keep_serving=response.keep_serving,
            log_position=job.log_position if same_epoch else None,
            snapshot_id=job.snapshot_id or response.snapshot_id,
        )
        transition.take_over_lease()
    else:
        continue_job(transition)


def handle_resume_failure(transition: Transition, failure: JobFailure) -> None:
    """Continue without the lease if it has ended. Otherwise ask again until the deadline."""
    if failure.is_instance(LeaseLost):
        continue_job(transition)
    else:
        transition.add_event_once(f"the job cannot continue yet: {failure.message}")
        transition.find_lease(pause_ms=transition.job.timeouts.poll_ms)


def fail_resumed_job(transition: Transition, failure: JobFailure) -> None:
    """End the job: the cluster does not say what happened to its lease, or cannot store its state."""
    if not (
        _end_if_decided(transition) or _settle_if_maybe_published(transition, failure) or end_job_if_pending(transition)
    ):
        end_job(transition, JobOutcome.FAILED, failure)


def continue_job(transition: Transition) -> None:
    """Continue with the next step, with or without the lease."""
    if not (
        _end_if_decided(transition) or _settle_if_maybe_published(transition, None) or end_job_if_pending(transition)
    ):
        _continue_attempt(transition)


def _end_if_decided(transition: Transition) -> bool:
    verdict = transition.job.verdict
    if verdict is not None:
        end_job(transition, verdict, transition.job.failure)
    return verdict is not None


def _settle_if_maybe_published(transition: Transition, failure: JobFailure | None) -> bool:
    may_be_published = transition.job.left_at in (BackupStep.PUBLISH, BackupStep.SETTLE)
    if may_be_published:
        transition.settle_publication(failure)
    return may_be_published


def handle_publication_settled(transition: Transition, response: effects.PublicationSettled) -> None:
    """Continue after it is certain whether the snapshot was published."""
    job = transition.job
    if response.published:
        transition.add_event(f"snapshot {job.snapshot_id} is published")
        end_job(transition, JobOutcome.SUCCEEDED, None)
    elif job.unsettled is not None:
        end_job(transition, JobOutcome.FAILED, job.unsettled)
    elif not end_job_if_pending(transition):
        transition.update_job(snapshot_id=response.snapshot_id)
        _continue_attempt(transition)


def _continue_attempt(transition: Transition) -> None:
    job = transition.job
    if job.resumed > job.timeouts.resumptions:
        detail = f"it was interrupted {job.resumed} times: the coordinators failed repeatedly. See their logs"
        end_job(
            transition, JobOutcome.FAILED, JobFailure.from_error(BackupFailed(step=job.left_at.value, detail=detail))
        )
    elif job.lease is None:
        _continue_without_lease(transition)
    elif job.log_position is None:
        transition.await_drained()
    else:
        transition.await_checkpoint(job.log_position)


def _continue_without_lease(transition: Transition) -> None:
    job = transition.job
    if job.left_at in _BEFORE_LEASE:
        transition.restart_attempt()
    elif job.attempt >= job.timeouts.attempts:
        end_job(transition, JobOutcome.FAILED, JobFailure.from_error(LeaseLost(epoch=job.epoch)))
    else:
        transition.add_event(f"the lease of epoch {job.epoch} has ended")
        transition.start_next_attempt()
