"""The steps of a backup job.

`step_job(job, received, now)` returns the job's next state and the effects to carry out. Whatever events arrive, in
whatever order:

* the job ends;
* its lease is released or expires;
* a manifest is published only right after the cluster has renewed the lease under which it was made.

A replica is drained only while its checkpoint is taken and read, and only while that makes progress. After that the job
keeps the lease, which excludes other coordinators and backups, and the replica serves.
"""

from __future__ import annotations

from coordinator.jobs.backup import effects, transitions
from coordinator.jobs.backup.effects import BackupEffect, EffectResponse, JobInput
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupStep,
    ClockReading,
    HeldLease,
    JobFailure,
    JobOutcome,
    JobTimeouts,
)
from coordinator.jobs.backup.replicas import DrainMode, choose_replica
from coordinator.jobs.backup.transitions import (
    LEASE_HOLDING_STEPS,
    Transition,
    end_job,
    end_job_if_pending,
    retry_after_lease_loss,
    retry_or_fail_job,
)
from quiesce.errors import (
    BackupCancelled,
    BackupFailed,
    ClusterDegraded,
    DeadlineExceeded,
    JobTakenOver,
    LeaseInUse,
    LeaseLost,
    NoLeader,
    NotLeader,
    QuiesceError,
    RepositoryChanged,
    RepositoryFull,
    RepositoryNotEncrypted,
    RepositoryUnusable,
    SnapshotExists,
    Unavailable,
)
from quiesce.text import format_duration

# Errors during a change of leader. The cluster is surveyed again until the step's deadline.
_LEADER_CHANGE_ERRORS = (NoLeader, NotLeader, Unavailable)
# After these errors the manifest was certainly not written. After any other error it may have been.
_NOT_PUBLISHED_ERRORS = (
    LeaseLost,
    SnapshotExists,
    RepositoryFull,
    RepositoryChanged,
    RepositoryNotEncrypted,
    JobTakenOver,
)
_NOT_SETTLED = (
    "it is unknown whether the snapshot was published, because the repository does not answer. "
    "Check `quiesce snapshots` later"
)
# A `TimePassed` that is this late shows that the process or the machine was suspended.
SUSPENSION_THRESHOLD_MS = 500
# How long a job that must end waits for the answer to its lease request.
_LEASE_RESPONSE_GRACE_MS = 2_000


def begin_job(request: BackupRequest, timeouts: JobTimeouts, now: ClockReading) -> tuple[BackupJob, list[BackupEffect]]:
    """Return a new job and its first effects."""
    transition = Transition(BackupJob(request, timeouts, started_ms=now.unix_ms), now)
    transition.check_repository()
    return transition.get_result()


def resume_job(job: BackupJob, now: ClockReading) -> tuple[BackupJob, list[BackupEffect]]:
    """Continue a job that another coordinator, or this one before its restart, has left.

    Return it and its first effects.
    """
    transition = Transition(job, now)
    transition.resume_job("a coordinator continues the job")
    return transition.get_result()


def _compute_deadline_ms(job: BackupJob) -> int:
    """Return the monotonic time at which the step's deadline passes or the lease ends, whichever comes first."""
    return job.deadline if job.lease is None else min(job.deadline, job.lease.expires_at)


def compute_wake_ms(job: BackupJob) -> int:
    """Return the monotonic time at which the job needs a `TimePassed`, if no other event arrives before."""
    times = [_compute_deadline_ms(job)]
    if _is_replica_drained(job):
        times.append(job.progress_at + job.timeouts.lease_ms)
    if (
        job.lease is not None
        and not job.lease.renewal_effect_id
        and job.step in LEASE_HOLDING_STEPS - {BackupStep.FENCE}
    ):
        times.append(job.lease.renew_at)
    return min(times)


def _is_replica_drained(job: BackupJob) -> bool:
    """Return whether a replica is drained for this job."""
    return job.lease is not None and not job.keep_serving and job.step in LEASE_HOLDING_STEPS


def step_job(job: BackupJob, job_input: JobInput, now: ClockReading) -> tuple[BackupJob, list[BackupEffect]]:
    """Return the job's state after `job_input`, and the effects to carry out."""
    transition = Transition(job, now)
    match job_input:
        case EffectResponse():
            _handle_response(transition, job_input)
        case _ if not job.running:
            pass
        case effects.TimePassed():
            _handle_tick(transition)
        case effects.CancelRequested(reason):
            _handle_cancel(transition, reason)
        case effects.RecordingFailed(failure):
            _handle_recording_failure(transition, failure)
    return transition.get_result()


def _handle_response(transition: Transition, response: EffectResponse) -> None:
    """Process an answer if the job still waits for it: for the renewal of its lease, or for the effect of its step.

    The id of an effect identifies its answer. 0 means that there is no effect.
    """
    job = transition.job
    if job.lease is not None and response.effect_id == job.lease.renewal_effect_id != 0:
        _handle_renewal_response(transition, job.lease, response)
    elif response.effect_id == job.effect_id != 0 and job.running:
        if isinstance(response, effects.EffectFailed):
            _handle_step_failure(transition, response.failure)
        else:
            _handle_step_success(transition, response)
    elif isinstance(response, effects.LeaseAcquired) and response.epoch != job.epoch:
        # The lease was granted after the job had stopped waiting for it.
        transition.release_stray_lease(response.epoch)


def _handle_step_success(transition: Transition, response: EffectResponse) -> None:  # noqa: C901 — one flat table reads best
    job = transition.job
    match job.step, response:
        case BackupStep.RESUME, effects.LeaseFound():
            transitions.handle_lease_found(transition, response)
        case BackupStep.RESUME, effects.LeaseTakenOver(fence=fence):
            transition.record_takeover(fence)
            transitions.continue_job(transition)
        case BackupStep.SETTLE, effects.PublicationSettled():
            transitions.handle_publication_settled(transition, response)
        case BackupStep.CHECK, effects.RepositoryReady(refused=refused):
            for _, failure in refused:
                transition.add_event(failure.message)
            transition.update_job(tried=job.tried | {node_id for node_id, _ in refused})
            transition.survey_cluster(first=True)
        case BackupStep.CHOOSE, effects.ClusterSurveyed():
            _choose_replica_and_acquire(transition, response)
        case BackupStep.LEADERSHIP, effects.LeadershipTransferred(leader_id=leader_id):
            if leader_id == job.node_id:
                detail = f"node {job.node_id} leads, and no other node became the leader"
                _handle_step_failure(transition, JobFailure.from_error(ClusterDegraded(detail=detail)))
            elif not end_job_if_pending(transition):
                # The new leader must first hear from all nodes. Until then it refuses to have one drained.
                transition.update_job(leadership_transferred=True)
                transition.survey_cluster(first=True)
        case BackupStep.ACQUIRE, effects.LeaseAcquired(epoch=epoch, before=before):
            transition.record_lease_granted(epoch, before)
            if not end_job_if_pending(transition):
                transition.await_drained()
        case BackupStep.DRAIN, effects.ReplicaDrained():
            transition.add_event(f"node {job.node_id} gets no new work from clients")
            transition.continue_after_drain()
        case BackupStep.MOVE, effects.ClusterSurveyed():
            transitions.move_lease_to_best_replica(transition, response)
        case BackupStep.MOVE, effects.LeaseMoved(node_id=node_id):
            transitions.handle_lease_moved(transition, node_id)
        case BackupStep.PROPOSE, effects.CheckpointProposed(log_position=log_position):
            transition.await_checkpoint(log_position)
        case BackupStep.CHECKPOINT, effects.CheckpointReady():
            transition.take_snapshot()
        case _, effects.StepProgressed():
            transition.extend_deadline(transition.get_step_timeout_ms())
        case BackupStep.SNAPSHOT, effects.CheckpointRead():
            transition.extend_deadline(job.timeouts.stall_ms)
            transition.return_replica_to_service("its checkpoint is read")
        case BackupStep.SNAPSHOT, effects.ImpactReported(clients=clients):
            transition.update_job(clients=clients)
        case BackupStep.SNAPSHOT, effects.SnapshotUploaded():
            _handle_snapshot_uploaded(transition, response)
        case BackupStep.FENCE, effects.LeaseRenewed():
            transition.record_renewal(job.requested_mono_ms)
            transition.publish_snapshot()
        case BackupStep.PUBLISH, effects.SnapshotPublished():
            transition.add_event(f"snapshot {job.snapshot_id} is published")
            end_job(transition, JobOutcome.SUCCEEDED, None)
        case BackupStep.RELEASE, effects.LeaseReleased():
            _continue_after_release(transition)
        case BackupStep.RETURN, effects.ReplicaServing():
            transition.finish_job(f"node {job.node_id} serves again")
        case _:
            pass


def _handle_snapshot_uploaded(transition: Transition, upload: effects.SnapshotUploaded) -> None:
    """Compare the replicas' content ids. If they permit it, renew the lease before the snapshot is published."""
    comparison = upload.compare_with_replicas(transition.job.node_id)
    transition.update_job(reread_reason=upload.reread_reason)
    if upload.reread_reason:
        transition.add_event(
            f"node {transition.job.node_id} read all records again, because the base or a page stamp was wrong: "
            f"{upload.reread_reason}"
        )
    for note in (*comparison.notes, *upload.notes):
        transition.add_event(note)
    if upload.clients is not None:
        transition.update_job(clients=upload.clients)
        if text := upload.clients.to_text():
            transition.add_event(text)
    transition.update_job(diverged=transition.job.diverged | set(comparison.diverged), agreeing=comparison.agreeing)
    if comparison.refusal is not None:
        _handle_step_failure(transition, upload.mismatch or JobFailure.from_error(comparison.refusal))
        return
    transition.enter_fence_step(upload.text)
    content_ids = {transition.job.node_id: upload.content_id} | {
        replica.node_id: replica.content_id for replica in upload.replica_content_ids
    }
    replica_content_ids = tuple(sorted((node, content_id) for node, content_id in content_ids.items() if content_id))
    transition.update_job(draft=upload.draft, replica_content_ids=replica_content_ids, size=upload.size)


def _choose_replica_and_acquire(transition: Transition, response: effects.ClusterSurveyed) -> None:
    """Choose a replica, and request the lease. If the replica leads, another node must become the leader first."""
    job = transition.job
    request = job.request
    required_node_id = job.node_id if job.leadership_transferred else request.node_id
    criteria = transition.build_replica_criteria(
        required_node_id, wait_for_spare=response.survey.transient or job.attempt > 1
    )
    try:
        choice = choose_replica(response.survey, criteria)
        if choice.is_leader and choice.drain and job.leadership_transferred:
            raise ClusterDegraded(detail=f"node {choice.node_id} leads again, after another node had become the leader")
    except QuiesceError as error:
        retry = isinstance(error, ClusterDegraded) and response.survey.transient
        retry = retry or (isinstance(error, ClusterDegraded | LeaseInUse) and job.attempt > 1)
        _handle_no_replica(transition, JobFailure.from_error(error), retry=retry)
        return
    replicas = response.survey.replicas
    # The job would wait in vain for voters that are down.
    voters = tuple(replica.node_id for replica in replicas if replica.healthy)
    transition.update_job(
        node_id=choice.node_id, snapshot_id=response.snapshot_id, voters=voters, replicas=len(replicas)
    )
    transition.update_job(drains=choice.drain, drain_reason=choice.drain_reason, keep_serving=not choice.drain)
    if job.attempt == 1:
        transition.record_failure(None)
    transition.add_event(f"node {choice.node_id} was chosen: {choice.reason}")
    if not choice.drain:
        transition.acquire_lease_without_drain(choice.drain_reason)
    elif choice.is_leader:
        transition.transfer_leadership()
    else:
        transition.acquire_lease()


def _handle_no_replica(transition: Transition, failure: JobFailure, *, retry: bool) -> None:
    """Survey the cluster again, or end the job with its first failure."""
    job = transition.job
    if retry:
        transition.add_event_once(f"no replica can be used yet: {failure.message}")
        if job.attempt == 1:
            transition.record_failure(failure)
        transition.survey_cluster(first=False)
    elif job.attempt > 1 and job.failure is not None:
        transition.add_event(f"no other replica can be used: {failure.message}")
        end_job(transition, JobOutcome.FAILED, job.failure)
    else:
        end_job(transition, JobOutcome.FAILED, failure)


def _handle_step_failure(transition: Transition, failure: JobFailure) -> None:
    job = transition.job
    match job.step:
        case BackupStep.RESUME:
            transitions.handle_resume_failure(transition, failure)
        case BackupStep.SETTLE:
            transition.add_event_once(f"it is not known yet whether the snapshot was published: {failure.message}")
            transition.settle_publication(job.unsettled, pause_ms=job.timeouts.poll_ms)
        case BackupStep.PUBLISH if not failure.is_instance(_NOT_PUBLISHED_ERRORS):
            transition.add_event(failure.message)
            transition.abort_step_effect()
            transition.settle_publication(failure)
        case BackupStep.CHOOSE:
            _handle_no_replica(transition, failure, retry=failure.is_instance(_LEADER_CHANGE_ERRORS) or job.attempt > 1)
        case BackupStep.FENCE if not failure.is_instance(LeaseLost):
            # Hours of work must not be lost to an election. The lease is still valid.
            transition.add_event_once(f"the lease was not renewed yet: {failure.message}")
            transition.renew_before_publish(pause_ms=job.timeouts.compute_renew_retry_ms())
        case _ if failure.is_instance(LeaseLost) and job.step in LEASE_HOLDING_STEPS - {
            BackupStep.MOVE,
            BackupStep.PUBLISH,
        }:
            _handle_lease_lost(transition)
        case BackupStep.RELEASE:
            transition.add_event(f"the lease was not released ({failure.message}). It will expire")
            _continue_after_release(transition)
        case BackupStep.RETURN:
            transition.finish_job(f"node {job.node_id} does not serve yet: {failure.message}")
        case BackupStep.LEADERSHIP | BackupStep.ACQUIRE if job.ending is not None:
            end_job_if_pending(transition)
        case BackupStep.LEADERSHIP | BackupStep.ACQUIRE if _can_skip_drain(job, failure):
            # The cluster has changed since the survey.
            transition.acquire_lease_without_drain(failure.message)
        case BackupStep.MOVE:
            transitions.handle_move_failure(transition, failure)
        case _:
            retry_or_fail_job(transition, failure)


def _can_skip_drain(job: BackupJob, failure: JobFailure) -> bool:
    """Return whether the backup may read a replica that keeps serving, because none can be drained."""
    degraded = failure.is_instance(ClusterDegraded)
    return degraded and not job.keep_serving and job.request.drain is DrainMode.AUTO


def _continue_after_release(transition: Transition) -> None:
    """Continue after the lease was released or will expire: try again, or end the job."""
    job = transition.job
    if job.verdict is None:
        transition.start_next_attempt()
    elif job.epoch:
        transition.await_serving()
    else:
        transition.finish_job("")


def _handle_renewal_response(transition: Transition, lease: HeldLease, response: EffectResponse) -> None:
    if isinstance(response, effects.LeaseRenewed):
        transition.record_renewal(lease.requested_mono_ms)
    elif isinstance(response, effects.EffectFailed):
        if response.failure.is_instance(LeaseLost):
            _handle_lease_lost(transition)
        else:
            transition.add_event_once(f"the lease was not renewed yet: {response.failure.message}")
            transition.schedule_renewal_retry()


def _handle_lease_lost(transition: Transition) -> None:
    job = transition.job
    failure = JobFailure.from_error(LeaseLost(epoch=job.epoch))
    transition.update_job(lease=None)
    if job.step in (BackupStep.PUBLISH, BackupStep.SETTLE):
        # The lease was valid when the publication began, so the result of the publication decides.
        transition.add_event("the lease ended during the publication")
    elif job.step is BackupStep.MOVE:
        transitions.abandon_log_position(transition)
    elif job.step in LEASE_HOLDING_STEPS:
        retry_after_lease_loss(transition, failure)


def _handle_tick(transition: Transition) -> None:
    job, now = transition.job, transition.now.mono_ms
    if (
        late_ms := now - _compute_deadline_ms(job)
    ) >= SUSPENSION_THRESHOLD_MS and job.resumed < job.timeouts.resumptions:
        # No replica is at fault. The job continues as after a crash of its coordinator.
        transition.abort_all_effects()
        transition.resume_job(f"the coordinator was suspended: it acted {format_duration(late_ms / 1000)} late")
        return
    if job.lease is not None:
        if now >= job.lease.expires_at:
            _handle_lease_lost(transition)
            return
        if _is_replica_drained(job) and now >= job.progress_at + job.timeouts.lease_ms:
            transition.return_replica_to_service(
                f"the backup has made no progress for {format_duration((now - job.progress_at) / 1000)}"
            )
            if job.step is BackupStep.DRAIN:
                transition.abort_step_effect()
                transition.continue_after_drain()
                return
        elif (
            not job.lease.renewal_effect_id
            and now >= job.lease.renew_at
            and job.step in LEASE_HOLDING_STEPS - {BackupStep.FENCE}
        ):
            transition.renew_lease()
    if now >= job.deadline:
        _handle_step_timeout(transition)


def _handle_step_timeout(transition: Transition) -> None:
    job = transition.job
    seconds = transition.get_step_timeout_ms() / 1000
    failure = JobFailure.from_error(DeadlineExceeded(operation=f"The step {job.step} of the backup", seconds=seconds))
    match job.step:
        case BackupStep.RESUME:
            transition.abort_step_effect()
            transitions.fail_resumed_job(transition, failure)
        case BackupStep.SETTLE:
            transition.abort_step_effect()
            transition.add_event(_NOT_SETTLED)
            unsettled_failure = JobFailure.from_error(BackupFailed(step=BackupStep.PUBLISH.value, detail=_NOT_SETTLED))
            end_job(transition, JobOutcome.FAILED, job.unsettled or unsettled_failure)
        case BackupStep.CHECK:
            detail = f"it did not answer within {format_duration(seconds)}"
            failure = JobFailure.from_error(RepositoryUnusable(repository=job.request.repository, detail=detail))
            end_job(transition, JobOutcome.FAILED, failure)
        case BackupStep.CHOOSE:
            transition.abort_step_effect()
            end_job(transition, JobOutcome.FAILED, job.failure or failure)
        case BackupStep.FENCE:
            _handle_lease_lost(transition)
        case BackupStep.MOVE:
            transitions.abandon_log_position(transition)
        case _:
            _handle_step_failure(transition, failure)


def _handle_cancel(transition: Transition, reason: str) -> None:
    job = transition.job
    failure = JobFailure.from_error(BackupCancelled(job_id=job.request.job_id))
    match job.step:
        case BackupStep.RESUME | BackupStep.SETTLE if job.unsettled is None:
            transition.add_event_once(f"cancelled: {reason}")
            transition.update_job(ending=(JobOutcome.CANCELLED, failure))
        case BackupStep.PUBLISH | BackupStep.SETTLE:
            transition.add_event_once(f"cancel came too late ({reason}): the snapshot is being published")
        case BackupStep.RETURN:
            transition.finish_job("not waiting for the replica to serve again")
        case BackupStep.RELEASE:
            if job.verdict is None:
                transition.update_job(verdict=JobOutcome.CANCELLED)
                transition.record_failure(failure)
                transition.add_event(f"cancelled: {reason}")
        case BackupStep.LEADERSHIP | BackupStep.ACQUIRE:
            _end_after_lease_response(transition, JobOutcome.CANCELLED, failure, f"cancelled: {reason}")
        case _:
            transition.add_event(f"cancelled: {reason}")
            end_job(transition, JobOutcome.CANCELLED, failure)


def _handle_recording_failure(transition: Transition, failure: JobFailure) -> None:
    match transition.job.step:
        case BackupStep.RESUME:
            transition.add_event_once("the job's state could not be recorded")
            transitions.fail_resumed_job(transition, failure)
        case BackupStep.RELEASE if transition.job.verdict is None:
            transition.update_job(verdict=JobOutcome.FAILED)
            transition.record_failure(failure)
        case BackupStep.PUBLISH | BackupStep.SETTLE | BackupStep.RELEASE | BackupStep.RETURN:
            transition.add_event_once(f"the job's state could not be recorded: {failure.message}")
        case BackupStep.LEADERSHIP | BackupStep.ACQUIRE:
            _end_after_lease_response(transition, JobOutcome.FAILED, failure, "the job's state could not be recorded")
        case _:
            transition.add_event_once("the job's state could not be recorded")
            end_job(transition, JobOutcome.FAILED, failure)


def _end_after_lease_response(transition: Transition, verdict: JobOutcome, failure: JobFailure, text: str) -> None:
    """End the job after the answer to its lease request: if the lease was granted, the job must release it."""
    if transition.job.ending is None:
        transition.add_event(text)
        deadline = min(transition.job.deadline, transition.now.mono_ms + _LEASE_RESPONSE_GRACE_MS)
        transition.update_job(ending=(verdict, failure), deadline=deadline)
