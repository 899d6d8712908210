"""The steps of a backup job.

`step(job, received, now)` returns the job's next state and the effects to carry out. Whatever events arrive, in
whatever order:

* the job ends;
* its lease is released or expires;
* a manifest is published only right after the cluster has renewed the lease under which it was made.

A replica is drained only while its checkpoint is taken and read, and only while that makes progress. After that the job
keeps the lease, which excludes other coordinators and backups, and the replica serves.
"""

from __future__ import annotations

from coordinator.backup import effects, transitions
from coordinator.backup.effects import Answer, BackupEffect, JobInput
from coordinator.backup.model import BackupJob, BackupRequest, BackupStep, Failure, JobTimeouts, Lease, Moment, Verdict
from coordinator.backup.replicas import Drain, choose, reread_note
from coordinator.backup.transitions import HOLDING, Turn, end, end_if_due, end_or_elsewhere, start_again
from quiesce.errors import (
    BackupCancelled,
    BackupFailed,
    ClusterDegraded,
    DeadlineExceeded,
    LeaseInUse,
    LeaseLost,
    QuiesceError,
    RepositoryUnusable,
)
from quiesce.text import duration_text

# Errors during a change of leader. The cluster is surveyed again until the step's deadline.
_LEADER_CHANGES = frozenset({"NO_LEADER", "NOT_LEADER", "UNAVAILABLE"})
# After these errors the manifest was certainly not written. After any other error it may have been.
_NOT_PUBLISHED = frozenset(
    {
        "LEASE_LOST",
        "SNAPSHOT_EXISTS",
        "REPOSITORY_FULL",
        "REPOSITORY_CHANGED",
        "REPOSITORY_NOT_ENCRYPTED",
        "JOB_TAKEN_OVER",
    }
)
_NOT_SETTLED = (
    "it is unknown whether the snapshot was published, because the repository does not answer. "
    "Check `quiesce snapshots` later"
)
# A `TimePassed` that is this late shows that the process or the machine was suspended.
STOOD_STILL_MS = 500
# How long a job that must end waits for the answer to its lease request.
_LAST_WORD_MS = 2_000


def begin(request: BackupRequest, timeouts: JobTimeouts, now: Moment) -> tuple[BackupJob, list[BackupEffect]]:
    """Return a new job and its first effects."""
    turn = Turn(BackupJob(request, timeouts, started_ms=now.unix_ms), now)
    turn.check()
    return turn.result()


def resume(job: BackupJob, now: Moment) -> tuple[BackupJob, list[BackupEffect]]:
    """Continue a job that another coordinator, or this one before its restart, has left.

    Return it and its first effects.
    """
    turn = Turn(job, now)
    turn.resume("a coordinator continues the job")
    return turn.result()


def _due_at(job: BackupJob) -> int:
    """Return the monotonic time at which the step's deadline passes or the lease ends, whichever comes first."""
    return job.deadline if job.lease is None else min(job.deadline, job.lease.until)


def wake_at(job: BackupJob) -> int:
    """Return the monotonic time at which the job needs a `TimePassed`, if no other event arrives before."""
    times = [_due_at(job)]
    if _keeps_drained(job):
        times.append(job.progress_at + job.timeouts.lease_ms)
    if job.lease is not None and not job.lease.renewing and job.step in HOLDING - {BackupStep.FENCE}:
        times.append(job.lease.renew_at)
    return min(times)


def _keeps_drained(job: BackupJob) -> bool:
    """Return whether a replica is drained for this job."""
    return job.lease is not None and not job.keep_serving and job.step in HOLDING


def step(job: BackupJob, received: JobInput, now: Moment) -> tuple[BackupJob, list[BackupEffect]]:
    """Return the job's state after `received`, and the effects to carry out."""
    turn = Turn(job, now)
    match received:
        case Answer():
            _answered(turn, received)
        case _ if not job.running:
            pass
        case effects.TimePassed():
            _ticked(turn)
        case effects.Cancel(why):
            _cancelled(turn, why)
        case effects.JournalLost(failure):
            _journal_lost(turn, failure)
    return turn.result()


def _answered(turn: Turn, answer: Answer) -> None:
    """Process an answer if the job still waits for it: for the renewal of its lease, or for the effect of its step.

    The ticket of a request identifies its answer. 0 means that there is no request.
    """
    job = turn.job
    if job.lease is not None and answer.ticket == job.lease.renewing != 0:
        _renewal(turn, job.lease, answer)
    elif answer.ticket == job.ticket != 0 and job.running:
        if isinstance(answer, effects.EffectFailed):
            _failed(turn, answer.failure)
        else:
            _advance(turn, answer)
    elif isinstance(answer, effects.Acquired) and answer.epoch != job.epoch:
        # The lease was granted after the job had stopped waiting for it.
        turn.release_stray(answer.epoch)


def _advance(turn: Turn, answer: Answer) -> None:  # noqa: C901 — one flat table reads best
    job = turn.job
    match job.step, answer:
        case BackupStep.RESUME, effects.LeaseFound():
            transitions.lease_found(turn, answer)
        case BackupStep.RESUME, effects.TakenOver(fence=fence):
            turn.taken_over(fence)
            transitions.continue_job(turn)
        case BackupStep.SETTLE, effects.Settled():
            transitions.settled(turn, answer)
        case BackupStep.CHECK, effects.RepositoryReady(refused=refused):
            for _, failure in refused:
                turn.note(failure.message)
            turn.set(tried=job.tried | {node_id for node_id, _ in refused})
            turn.survey_cluster(first=True)
        case BackupStep.CHOOSE, effects.Surveyed():
            _surveyed(turn, answer)
        case BackupStep.TRANSFER, effects.Transferred(leader_id=leader_id):
            if leader_id == job.node_id:
                detail = f"node {job.node_id} leads, and no other node became the leader"
                _failed(turn, Failure.of(ClusterDegraded(detail=detail)))
            elif not end_if_due(turn):
                # The new leader must first hear from all nodes. Until then it refuses to have one drained.
                turn.set(transferred=True)
                turn.survey_cluster(first=True)
        case BackupStep.ACQUIRE, effects.Acquired(epoch=epoch, before=before):
            turn.granted(epoch, before)
            if not end_if_due(turn):
                turn.drain()
        case BackupStep.DRAIN, effects.Drained():
            turn.note(f"node {job.node_id} gets no new work from clients")
            turn.drained()
        case BackupStep.MOVE, effects.Surveyed():
            transitions.surveyed(turn, answer)
        case BackupStep.MOVE, effects.Moved(node_id=node_id):
            transitions.moved(turn, node_id)
        case BackupStep.PROPOSE, effects.CheckpointProposed(log_position=log_position):
            turn.await_checkpoint(log_position)
        case BackupStep.CHECKPOINT, effects.Checkpointed():
            turn.take_snapshot()
        case BackupStep.SNAPSHOT, effects.Progressed():
            turn.extend(job.timeouts.stall_ms)
        case BackupStep.SNAPSHOT, effects.CheckpointRead():
            turn.extend(job.timeouts.stall_ms)
            turn.back_in_service("its checkpoint is read")
        case BackupStep.SNAPSHOT, effects.Paced(clients=clients):
            turn.paced(clients)
        case BackupStep.SNAPSHOT, effects.Taken():
            _taken(turn, answer)
        case BackupStep.FENCE, effects.Renewed():
            turn.renewed(job.requested_at)
            turn.publish()
        case BackupStep.PUBLISH, effects.Published():
            turn.note(f"snapshot {job.snapshot_id} is published")
            end(turn, Verdict.SUCCEEDED, None)
        case BackupStep.RELEASE, effects.Released():
            _given_back(turn)
        case BackupStep.RETURN, effects.Returned():
            turn.done(f"node {job.node_id} serves again")
        case _:
            pass


def _taken(turn: Turn, answer: effects.Taken) -> None:
    """Compare the replicas' content ids. If they permit it, renew the lease before the snapshot is published."""
    judgement = answer.judge(turn.job.node_id)
    turn.set(reread_why=answer.reread_why)
    if answer.reread_why:
        turn.note(reread_note(turn.job.node_id, answer.reread_why))
    for note in (*judgement.notes, *answer.notes):
        turn.note(note)
    if answer.clients is not None:
        turn.set(clients=answer.clients)
        if text := answer.clients.text():
            turn.note(text)
    turn.set(diverged=turn.job.diverged | set(judgement.diverged), agreeing=judgement.agreeing)
    if judgement.refusal is not None:
        _failed(turn, answer.mismatch or Failure.of(judgement.refusal))
        return
    turn.fence(answer.text)
    said = {turn.job.node_id: answer.content_id} | {one.node_id: one.content_id for one in answer.replica_content_ids}
    replica_content_ids = tuple(sorted((node, found) for node, found in said.items() if found))
    turn.set(draft=answer.draft, replica_content_ids=replica_content_ids, size=answer.size)


def _surveyed(turn: Turn, answer: effects.Surveyed) -> None:
    """Choose a replica, and request the lease. If the replica leads, another node must become the leader first."""
    job = turn.job
    request = job.request
    wanted = job.node_id if job.transferred else request.node_id
    criteria = turn.criteria(wanted, patient=answer.survey.passing or job.attempt > 1)
    try:
        choice = choose(answer.survey, criteria)
        if choice.leads and choice.drain and job.transferred:
            raise ClusterDegraded(detail=f"node {choice.node_id} leads again, after another node had become the leader")
    except QuiesceError as error:
        again = isinstance(error, ClusterDegraded) and answer.survey.passing
        again = again or (isinstance(error, ClusterDegraded | LeaseInUse) and job.attempt > 1)
        _not_chosen(turn, Failure.of(error), again=again)
        return
    replicas = answer.survey.replicas
    # The job would wait in vain for voters that are down.
    voters = tuple(replica.node_id for replica in replicas if replica.healthy)
    turn.set(node_id=choice.node_id, snapshot_id=answer.snapshot_id, voters=voters, replicas=len(replicas))
    turn.set(drains=choice.drain, drain_why=choice.drain_why, keep_serving=not choice.drain)
    if job.attempt == 1:
        turn.fail(None)
    turn.note(f"node {choice.node_id} was chosen: {choice.why}")
    if not choice.drain:
        turn.acquire_serving(choice.drain_why)
    elif choice.leads:
        turn.transfer()
    else:
        turn.acquire()


def _not_chosen(turn: Turn, failure: Failure, *, again: bool) -> None:
    """Survey the cluster again, or end the job with its first failure."""
    job = turn.job
    if again:
        turn.note_once(f"no replica can be used yet: {failure.message}")
        if job.attempt == 1:
            turn.fail(failure)
        turn.survey_cluster(first=False)
    elif job.attempt > 1 and job.failure is not None:
        turn.note(f"no other replica can be used: {failure.message}")
        end(turn, Verdict.FAILED, job.failure)
    else:
        end(turn, Verdict.FAILED, failure)


def _failed(turn: Turn, failure: Failure) -> None:
    job = turn.job
    match job.step:
        case BackupStep.RESUME:
            transitions.not_resumed(turn, failure)
        case BackupStep.SETTLE:
            turn.note_once(f"it is not known yet whether the snapshot was published: {failure.message}")
            turn.settle(job.unsettled, pause_ms=job.timeouts.poll_ms)
        case BackupStep.PUBLISH if failure.reason not in _NOT_PUBLISHED:
            turn.note(failure.message)
            turn.abort()
            turn.settle(failure)
        case BackupStep.CHOOSE:
            _not_chosen(turn, failure, again=failure.reason in _LEADER_CHANGES or job.attempt > 1)
        case BackupStep.FENCE if failure.reason != LeaseLost.reason():
            # Hours of work must not be lost to an election. The lease is still valid.
            turn.note_once(f"the lease was not renewed yet: {failure.message}")
            turn.renew_fence(pause_ms=job.timeouts.renew_again_ms())
        case _ if failure.reason == LeaseLost.reason() and job.step in HOLDING - {BackupStep.MOVE, BackupStep.PUBLISH}:
            _lease_lost(turn)
        case BackupStep.RELEASE:
            turn.note(f"the lease was not released ({failure.message}). It will expire")
            _given_back(turn)
        case BackupStep.RETURN:
            turn.done(f"node {job.node_id} does not serve yet: {failure.message}")
        case BackupStep.TRANSFER | BackupStep.ACQUIRE if job.ending is not None:
            end_if_due(turn)
        case BackupStep.TRANSFER | BackupStep.ACQUIRE if _may_serve(job, failure):
            # The cluster has changed since the survey.
            turn.acquire_serving(failure.message)
        case BackupStep.MOVE:
            transitions.not_moved(turn, failure)
        case _:
            end_or_elsewhere(turn, failure)


def _may_serve(job: BackupJob, failure: Failure) -> bool:
    """Return whether the backup may read a replica that keeps serving, because none can be drained."""
    degraded = failure.reason == ClusterDegraded.reason()
    return degraded and not job.keep_serving and job.request.drain is Drain.AUTO


def _given_back(turn: Turn) -> None:
    """Continue after the lease was released or will expire: try again, or end the job."""
    job = turn.job
    if job.verdict is None:
        turn.next_attempt()
    elif job.epoch:
        turn.await_serving()
    else:
        turn.done("")


def _renewal(turn: Turn, lease: Lease, answer: Answer) -> None:
    if isinstance(answer, effects.Renewed):
        turn.renewed(lease.requested_at)
    elif isinstance(answer, effects.EffectFailed):
        if answer.failure.reason == LeaseLost.reason():
            _lease_lost(turn)
        else:
            turn.note_once(f"the lease was not renewed yet: {answer.failure.message}")
            turn.renew_later()


def _lease_lost(turn: Turn) -> None:
    job = turn.job
    failure = Failure.of(LeaseLost(epoch=job.epoch))
    turn.set(lease=None)
    if job.step in (BackupStep.PUBLISH, BackupStep.SETTLE):
        # The lease was valid when the publication began, so the result of the publication decides.
        turn.note("the lease ended during the publication")
    elif job.step is BackupStep.MOVE:
        transitions.give_up(turn)
    elif job.step in HOLDING:
        start_again(turn, failure)


def _ticked(turn: Turn) -> None:
    job, now = turn.job, turn.now.mono_ms
    if (late_ms := now - _due_at(job)) >= STOOD_STILL_MS and job.resumed < job.timeouts.resumptions:
        # No replica is at fault. The job continues as after a crash of its coordinator.
        turn.stop()
        turn.resume(f"the coordinator was suspended: it acted {duration_text(late_ms / 1000)} late")
        return
    if job.lease is not None:
        if now >= job.lease.until:
            _lease_lost(turn)
            return
        if _keeps_drained(job) and now >= job.progress_at + job.timeouts.lease_ms:
            turn.back_in_service(f"the backup has made no progress for {duration_text((now - job.progress_at) / 1000)}")
            if job.step is BackupStep.DRAIN:
                turn.abort()
                turn.drained()
                return
        elif not job.lease.renewing and now >= job.lease.renew_at and job.step in HOLDING - {BackupStep.FENCE}:
            turn.renew()
    if now >= job.deadline:
        _late(turn)


def _late(turn: Turn) -> None:
    job = turn.job
    seconds = turn.limit_ms() / 1000
    failure = Failure.of(DeadlineExceeded(operation=f"The step {job.step} of the backup", seconds=seconds))
    match job.step:
        case BackupStep.RESUME:
            turn.abort()
            transitions.too_late(turn, failure)
        case BackupStep.SETTLE:
            turn.abort()
            turn.note(_NOT_SETTLED)
            late = Failure.of(BackupFailed(step=BackupStep.PUBLISH.value, detail=_NOT_SETTLED))
            end(turn, Verdict.FAILED, job.unsettled or late)
        case BackupStep.CHECK:
            detail = f"it did not answer within {duration_text(seconds)}"
            failure = Failure.of(RepositoryUnusable(repository=job.request.repository, detail=detail))
            end(turn, Verdict.FAILED, failure)
        case BackupStep.CHOOSE:
            turn.abort()
            end(turn, Verdict.FAILED, job.failure or failure)
        case BackupStep.FENCE:
            _lease_lost(turn)
        case BackupStep.MOVE:
            transitions.give_up(turn)
        case _:
            _failed(turn, failure)


def _cancelled(turn: Turn, why: str) -> None:
    job = turn.job
    failure = Failure.of(BackupCancelled(job_id=job.request.job_id))
    match job.step:
        case BackupStep.RESUME | BackupStep.SETTLE if job.unsettled is None:
            turn.note_once(f"cancelled: {why}")
            turn.set(ending=(Verdict.CANCELLED, failure))
        case BackupStep.PUBLISH | BackupStep.SETTLE:
            turn.note_once(f"cancel came too late ({why}): the snapshot is being published")
        case BackupStep.RETURN:
            turn.done("not waiting for the replica to serve again")
        case BackupStep.RELEASE:
            if job.verdict is None:
                turn.set(verdict=Verdict.CANCELLED)
                turn.fail(failure)
                turn.note(f"cancelled: {why}")
        case BackupStep.TRANSFER | BackupStep.ACQUIRE:
            _end_soon(turn, Verdict.CANCELLED, failure, f"cancelled: {why}")
        case _:
            turn.note(f"cancelled: {why}")
            end(turn, Verdict.CANCELLED, failure)


def _journal_lost(turn: Turn, failure: Failure) -> None:
    match turn.job.step:
        case BackupStep.RESUME:
            turn.note_once("the job's state could not be recorded")
            transitions.too_late(turn, failure)
        case BackupStep.RELEASE if turn.job.verdict is None:
            turn.set(verdict=Verdict.FAILED)
            turn.fail(failure)
        case BackupStep.PUBLISH | BackupStep.SETTLE | BackupStep.RELEASE | BackupStep.RETURN:
            turn.note_once(f"the job's state could not be recorded: {failure.message}")
        case BackupStep.TRANSFER | BackupStep.ACQUIRE:
            _end_soon(turn, Verdict.FAILED, failure, "the job's state could not be recorded")
        case _:
            turn.note_once("the job's state could not be recorded")
            end(turn, Verdict.FAILED, failure)


def _end_soon(turn: Turn, verdict: Verdict, failure: Failure, text: str) -> None:
    """End the job after the answer to its lease request: if the lease was granted, the job must release it."""
    if turn.job.ending is None:
        turn.note(text)
        deadline = min(turn.job.deadline, turn.now.mono_ms + _LAST_WORD_MS)
        turn.set(ending=(verdict, failure), deadline=deadline)
