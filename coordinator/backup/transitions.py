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

from coordinator.backup import effects
from coordinator.backup.effects import BackupEffect
from coordinator.backup.model import (
    BackupJob,
    BackupStep,
    ClientImpact,
    ClientLatency,
    Failure,
    JobEvent,
    Lease,
    Moment,
    SnapshotPosition,
    Verdict,
    blames_replica,
    owner_of,
)
from coordinator.backup.replicas import ReplicaCandidate, ReplicaCriteria, choose
from quiesce.errors import BackupFailed, LeaseLost, QuiesceError
from quiesce.text import duration_text

# Steps in which the job holds the lease and renews it.
HOLDING = frozenset(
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
# A job that keeps failing for days must not fill the database with its history.
EVENT_LIMIT = 300


class Turn:
    """One call of `step`: the changed job, and the effects so far."""

    def __init__(self, job: BackupJob, now: Moment) -> None:
        self.job = job
        self.now = now
        self._effects: list[BackupEffect] = []

    def result(self) -> tuple[BackupJob, list[BackupEffect]]:
        """Return the job and its effects."""
        return self.job, self._effects

    def set(self, **changes: Any) -> None:
        """Change fields of the job."""
        self.job = msgspec.structs.replace(self.job, **changes)

    def note(self, text: str) -> None:
        """Add a line to the job's history."""
        events = self.job.events
        if len(events) >= EVENT_LIMIT and self.job.step not in (BackupStep.RELEASE, BackupStep.RETURN):
            return
        at_ms = max(self.now.unix_ms, events[-1].at_ms if events else 0)
        self.set(events=(*events, JobEvent(at_ms, self.job.step.value, text)))

    def note_once(self, text: str) -> None:
        """Add a line to the job's history, unless the last line is the same."""
        if not self.job.events or self.job.events[-1].text != text:
            self.note(text)

    def fail(self, failure: Failure | None) -> None:
        """Store the failure and the current step. A later attempt may still succeed."""
        if failure is not self.job.failure:
            self.set(failure=failure, failed_at=self.job.step.value if failure is not None else "")

    def limit_ms(self) -> int:
        """Return the time limit of the current step."""
        timeouts = self.job.timeouts
        name = {BackupStep.SNAPSHOT: "stall_ms"}.get(self.job.step, f"{self.job.step.value}_ms")
        if self.job.step is BackupStep.CHOOSE and self.job.attempt > 1:
            name = "recover_ms"
        return int(getattr(timeouts, name, 0))

    def extend(self, wait_ms: int) -> None:
        """Extend the deadline of the current step, because the job has made progress."""
        self.set(deadline=self.now.mono_ms + wait_ms, progress_at=self.now.mono_ms)

    def abort(self) -> None:
        """Cancel the effect that the job waits for."""
        self._abort(self.job.ticket)
        self.set(ticket=0)

    def stop(self) -> None:
        """Cancel the effect that the job waits for, and a running renewal of the lease."""
        self.abort()
        if self.job.lease is not None:
            self._abort(self.job.lease.renewing)

    def _abort(self, ticket: int) -> None:
        if ticket:
            self._effects.append(effects.Abort(ticket, self.job.epoch))

    def _ticket(self) -> int:
        self.set(tickets=self.job.tickets + 1)
        return self.job.tickets

    def _owner(self) -> str:
        return owner_of(self.job.request.job_id, self.job.resumed)

    def _enter(self, step: BackupStep, wait_ms: int) -> int:
        ticket = self._ticket()
        self.set(step=step, ticket=ticket, deadline=self.now.mono_ms + wait_ms, progress_at=self.now.mono_ms)
        return ticket

    # --- the way there

    def check(self) -> None:
        """Check the repository, before any replica is drained."""
        ticket = self._enter(BackupStep.CHECK, self.job.timeouts.check_ms)
        request = self.job.request
        self._effects.append(
            effects.CheckRepository(ticket, 0, request.repository, request.create_repository, request.node_id)
        )

    def begin_again(self) -> None:
        """Start the attempt again. It had no results yet."""
        self.set(node_id=0, transferred=False, epoch=0, fence=0, log_position=None, snapshot_id="")
        self.check()

    def survey_cluster(self, *, first: bool) -> None:
        """Survey the cluster. If not `first`, survey it again within the same deadline."""
        timeouts = self.job.timeouts
        if first:
            ticket = self._enter(
                BackupStep.CHOOSE, timeouts.choose_ms if self.job.attempt == 1 else timeouts.recover_ms
            )
        else:
            ticket = self._ticket()
            self.set(ticket=ticket)
        self._effects.append(effects.SurveyCluster(ticket, 0, 0 if first else timeouts.poll_ms))

    def criteria(self, node_id: int, *, patient: bool) -> ReplicaCriteria:
        """Return the criteria for the choice of the replica.

        Args:
            node_id: the only node to use; 0: any.
            patient: for the first half of the step, wait until the cluster can spare a replica.
        """
        job, request = self.job, self.job.request
        patient = patient and self.now.mono_ms < job.deadline - self.limit_ms() // 2
        return ReplicaCriteria(
            node_id,
            tried=job.tried,
            last_used=request.last_used,
            failed=request.failed,
            drain=request.drain,
            patient=patient,
            checkpoint=None if job.log_position is None else (job.epoch, job.log_position.index),
        )

    def transfer(self) -> None:
        """Make another node the leader."""
        ticket = self._enter(BackupStep.TRANSFER, self.job.timeouts.transfer_ms)
        self._effects.append(effects.TransferLeadership(ticket, 0, self.job.node_id))

    def acquire(self) -> None:
        """Request the lease."""
        job = self.job
        ticket = self._enter(BackupStep.ACQUIRE, job.timeouts.acquire_ms)
        self.set(lease_requested=True, requested_at=self.now.mono_ms)
        reason, ttl_ms = f"snapshot {job.snapshot_id}", job.timeouts.lease_ms
        owner, keep_serving = self._owner(), job.keep_serving
        self._effects.append(effects.AcquireLease(ticket, 0, job.node_id, owner, reason, ttl_ms, keep_serving))

    def acquire_serving(self, why: str) -> None:
        """Request the lease without draining the replica."""
        self.set(drains=False, drain_why=why, keep_serving=True)
        self.note(f"node {self.job.node_id} keeps serving: {why}")
        self.acquire()

    def granted(self, epoch: int, before: ClientLatency | None) -> None:
        """Record the lease, and the latencies of client calls before the backup."""
        budget_ms = self.job.timeouts.latency_budget_ms
        self.set(epoch=epoch, fence=0, clients=ClientImpact(budget_ms, before))
        self.renewed(self.job.requested_at)
        self.note(f"node {self.job.node_id} {self._state()}, epoch {epoch}")
        if before is not None and before.worst_us > budget_ms * 1000 > 0:
            # The backup cannot meet its budget, however slowly it reads.
            budget = duration_text(budget_ms / 1000)
            self.note(f"before the backup, clients already {before.text()}, more than the budget of {budget}")

    def paced(self, clients: ClientImpact) -> None:
        """Record the impact on clients. The first time that the budget is exceeded, add a line to the history."""
        before = self.job.clients
        self.set(clients=clients)
        if clients.over_budget_ms and not (before is not None and before.over_budget_ms):
            budget = duration_text(clients.budget_ms / 1000)
            self.note(f"clients wait longer than the budget of {budget}: the backup reads more slowly")

    def drain(self) -> None:
        """Wait until the replica is drained, unless it keeps serving."""
        if self.job.keep_serving:
            self.drained()
            return
        ticket = self._enter(BackupStep.DRAIN, self.job.timeouts.drain_ms)
        self._effects.append(effects.AwaitDrained(ticket, self.job.epoch, self.job.node_id))

    def drained(self) -> None:
        """Continue with the checkpoint. After a move of the lease it already exists."""
        if self.job.log_position is None:
            self.propose_checkpoint()
        else:
            self.await_checkpoint(self.job.log_position)

    def propose_checkpoint(self) -> None:
        """Write the checkpoint command, whose log position the snapshot will contain."""
        ticket = self._enter(BackupStep.PROPOSE, self.job.timeouts.propose_ms)
        self._effects.append(effects.ProposeCheckpoint(ticket, self.job.epoch))

    def await_checkpoint(self, log_position: SnapshotPosition) -> None:
        """Wait until the replica has taken the checkpoint."""
        if log_position != self.job.log_position:
            self.set(log_position=log_position)
            self.note(f"the log position is term {log_position.term}, index {log_position.index}")
        ticket = self._enter(BackupStep.CHECKPOINT, self.job.timeouts.checkpoint_ms)
        self._effects.append(effects.AwaitCheckpoint(ticket, self.job.epoch, self.job.node_id, log_position.index))

    def take_snapshot(self) -> None:
        """Have the replica's worker upload the pages."""
        job = self.job
        self.note("checkpoint created")
        ticket = self._enter(BackupStep.SNAPSHOT, job.timeouts.stall_ms)
        request = job.request
        self._effects.append(
            effects.TakeSnapshot(
                ticket,
                job.epoch,
                job.node_id,
                job.snapshot_id,
                request.repository,
                request.databases,
                request.rate_limit,
                tuple(node for node in job.voters if node != job.node_id),
                job.timeouts.latency_budget_ms,
            )
        )

    # --- going on with another replica

    def look_for_another(self, *, first: bool) -> None:
        """Survey the cluster for another replica. If not `first`, survey it again within the same deadline."""
        if first:
            # A replica that hangs may still be working on its request.
            self.abort()
        ticket = (
            self._enter(BackupStep.MOVE, self.job.timeouts.move_ms) if first else self._again_or_enter(BackupStep.MOVE)
        )
        self._effects.append(effects.SurveyCluster(ticket, self.job.epoch, 0 if first else self.job.timeouts.poll_ms))

    def move_lease(self, choice: ReplicaCandidate) -> None:
        """Move the lease to another replica."""
        ticket = self._again_or_enter(BackupStep.MOVE)
        keep_serving = not choice.drain
        self.set(
            drains=choice.drain, drain_why=choice.drain_why, keep_serving=keep_serving, progress_at=self.now.mono_ms
        )
        ttl_ms = self.job.timeouts.lease_ms
        self._effects.append(effects.MoveLease(ticket, self.job.epoch, choice.node_id, ttl_ms, keep_serving))

    def fence(self, text: str) -> None:
        """Renew the lease once more: a job may publish only while it holds the lease."""
        self.note(text or "all pages are in the repository")
        # This renewal returns the replica to service, if it is still drained. From now on the job only needs the
        # repository.
        self.set(keep_serving=True)
        self._enter(BackupStep.FENCE, 0)
        self.renew_fence(pause_ms=0)

    def renew_fence(self, *, pause_ms: int) -> None:
        """Request the renewal that must precede the publication. The deadline is the end of the lease."""
        job = self.job
        ticket = self._ticket()
        until = job.lease.until if job.lease is not None else self.now.mono_ms
        self.set(ticket=ticket, requested_at=self.now.mono_ms + pause_ms, deadline=until)
        ttl_ms, timeout_ms = job.timeouts.lease_ms, job.timeouts.renew_every_ms()
        self._effects.append(effects.RenewLease(ticket, job.epoch, ttl_ms, timeout_ms, job.keep_serving, pause_ms))

    def publish(self) -> None:
        """Write the manifest to the repository."""
        job = self.job
        self.note(f"the lease of epoch {job.epoch} is still valid")
        ticket = self._enter(BackupStep.PUBLISH, job.timeouts.publish_ms)
        self._effects.append(
            effects.Publish(ticket, job.epoch, job.node_id, job.request.repository, job.draft, job.replica_content_ids)
        )
        # The draft may have several megabytes, and is no longer needed.
        self.set(draft=b"")

    def settle(self, failure: Failure | None, *, pause_ms: int = 0) -> None:
        """Find out whether the snapshot was published. If not, prevent it for ever."""
        self.set(unsettled=failure)
        ticket, job = self._again_or_enter(BackupStep.SETTLE), self.job
        self._effects.append(effects.Withdraw(ticket, job.epoch, job.request.repository, job.snapshot_id, pause_ms))

    # --- going on after another coordinator

    def resume(self, text: str) -> None:
        """Continue a job that this or another coordinator has left at any step."""
        job = self.job
        left_at = job.left_at if job.step is BackupStep.RESUME else job.step
        self.set(left_at=left_at, resumed=job.resumed + 1, ticket=0, deadline=0, lease=None, draft=b"", unsettled=None)
        self.note(text)
        self.find_lease()

    def find_lease(self, *, pause_ms: int = 0) -> None:
        """Look up the lease that the job holds. The recorded state of the job may be older than the lease."""
        ticket = self._again_or_enter(BackupStep.RESUME)
        self._effects.append(effects.FindLease(ticket, self.job.epoch, self.job.request.job_id, pause_ms))

    def take_over(self, *, pause_ms: int = 0) -> None:
        """Take over the lease. The previous coordinator is refused from then on."""
        ticket, job = self._again_or_enter(BackupStep.RESUME), self.job
        self.set(requested_at=self.now.mono_ms + pause_ms)
        self._effects.append(effects.TakeOver(ticket, job.epoch, self._owner(), job.timeouts.lease_ms, pause_ms))

    def _again_or_enter(self, step: BackupStep) -> int:
        """Enter a step, or stay in it for another try within its deadline. Return the new ticket."""
        if self.job.step is not step or not self.job.deadline:
            return self._enter(step, int(getattr(self.job.timeouts, f"{step.value}_ms")))
        ticket = self._ticket()
        self.set(ticket=ticket)
        return ticket

    def taken_over(self, fence: int) -> None:
        """Record that this coordinator has taken over the lease."""
        self.set(fence=fence)
        self.renewed(self.job.requested_at)
        self.note(f"node {self.job.node_id} still {self._state()}, epoch {self.job.epoch}")

    def _state(self) -> str:
        return "keeps serving, and has the lease" if self.job.keep_serving else "is drained"

    # --- the lease

    def renew(self) -> None:
        """Renew the lease while the current step continues."""
        lease, timeouts = self.job.lease, self.job.timeouts
        if lease is None:
            return
        ticket = self._ticket()
        self.set(lease=replace(lease, renewing=ticket, requested_at=self.now.mono_ms))
        timeout_ms, keep_serving = timeouts.renew_every_ms(), self.job.keep_serving
        self._effects.append(effects.RenewLease(ticket, self.job.epoch, timeouts.lease_ms, timeout_ms, keep_serving))

    def back_in_service(self, why: str) -> None:
        """Return the replica to service at once. The job keeps the lease, and with it the checkpoint."""
        if self.job.lease is not None and not self.job.keep_serving:
            self.set(keep_serving=True)
            self.note(f"node {self.job.node_id} returns to service: {why}")
            self.renew()

    def renewed(self, requested_at: int) -> None:
        """Record a renewal. The lease lasts for its full time from `requested_at`, the time of the request."""
        timeouts = self.job.timeouts
        until, renew_at = requested_at + timeouts.lease_ms, requested_at + timeouts.renew_every_ms()
        # The renewal in FENCE may finish before an older one. The answer to the older one must not shorten the lease.
        held = self.job.lease
        self.set(lease=Lease(self.job.epoch, max(until, held.until if held else 0), renew_at))

    def renew_later(self) -> None:
        """Try the renewal again soon."""
        if self.job.lease is not None:
            renew_at = self.now.mono_ms + self.job.timeouts.renew_again_ms()
            self.set(lease=replace(self.job.lease, renewing=0, renew_at=renew_at))

    def release_stray(self, epoch: int) -> None:
        """Release a lease that this job does not use."""
        job = self.job
        self._effects.append(effects.ReleaseLease(self._ticket(), epoch, job.node_id, self._owner()))

    # --- the way back

    def release(self) -> None:
        """Cancel all running effects, and release the lease."""
        self.stop()
        job = self.job
        ticket = self._enter(BackupStep.RELEASE, job.timeouts.release_ms)
        self.set(lease=None, draft=b"")
        self._effects.append(effects.ReleaseLease(ticket, job.epoch, job.node_id, self._owner()))

    def next_attempt(self) -> None:
        """Start the next attempt."""
        job = self.job
        self.set(
            attempt=job.attempt + 1,
            node_id=0,
            transferred=False,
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
        self.note("lease released")
        ticket = self._enter(BackupStep.RETURN, self.job.timeouts.return_ms)
        self._effects.append(effects.AwaitServing(ticket, self.job.epoch, self.job.node_id))

    def done(self, text: str) -> None:
        """End the job."""
        if text:
            self.note(text)
        self.abort()
        verdict = self.job.verdict
        self.set(
            step=BackupStep.DONE, deadline=0, lease=None, draft=b"", ended_ms=max(self.now.unix_ms, self.job.started_ms)
        )
        self.note("" if verdict is None else verdict.value)


# Temporary errors: the failed replica may be restarting, or a new leader has not heard from all nodes yet.
_MOVE_LATER = frozenset({"CLUSTER_DEGRADED", "NO_LEADER", "NOT_LEADER", "UNAVAILABLE", "OUTCOME_UNKNOWN"})


def may_move(turn: Turn) -> bool:
    """Return whether another replica could continue at the same log position."""
    job = turn.job
    return (
        job.lease is not None
        and job.log_position is not None
        and job.step in (BackupStep.CHECKPOINT, BackupStep.SNAPSHOT)
    )


def surveyed(turn: Turn, answer: effects.Surveyed) -> None:
    """Move the lease to the best replica, unless that is a leader that would have to be drained."""
    try:
        choice = choose(answer.survey, turn.criteria(0, patient=True))
    except QuiesceError as error:
        not_moved(turn, Failure.of(error))
        return
    if choice.leads and choice.drain:
        # It would first have to hand over leadership, perhaps to the replica that has just failed.
        give_up(turn)
    else:
        turn.move_lease(choice)


def moved(turn: Turn, node_id: int) -> None:
    """Continue with the replica that has the lease now."""
    job = turn.job
    turn.set(node_id=node_id, attempt=job.attempt + 1)
    turn.note(f"node {node_id} continues at the same log position, and node {job.node_id} returns to service")
    turn.drain()


def not_moved(turn: Turn, failure: Failure) -> None:
    """After a temporary error, survey the cluster again until the step's deadline. Otherwise give up."""
    if failure.reason in _MOVE_LATER:
        turn.note_once(f"no other replica can continue yet: {failure.message}")
        turn.look_for_another(first=False)
    else:
        give_up(turn)


def give_up(turn: Turn) -> None:
    """Release the lease. The next attempt uses a new log position."""
    turn.note("no other replica can continue at this log position")
    turn.release()


# Errors that an election causes while the checkpoint command is written. The replica is not at fault.
_PROPOSE_AGAIN = frozenset({"NO_LEADER", "NOT_LEADER", "UNAVAILABLE", "DEADLINE_EXCEEDED", "OUTCOME_UNKNOWN"})
# Errors that a restart of the replica causes. If the request names this replica, it is tried again.
_RESTARTED = frozenset({"UNAVAILABLE", "NO_CHECKPOINT"})


def end_or_elsewhere(turn: Turn, failure: Failure) -> None:
    """Start another attempt if this failure allows one and attempts are left. Otherwise end the job as failed."""
    job = turn.job
    blamed = blames_replica(job.step, failure)
    named = job.request.node_id != 0
    again = job.step is BackupStep.PROPOSE and failure.reason in _PROPOSE_AGAIN
    again = again or (blamed and named and failure.reason in _RESTARTED)
    elsewhere = blamed and not named
    if not (again or elsewhere) or job.attempt >= job.timeouts.attempts:
        end(turn, Verdict.FAILED, failure)
        return
    turn.note(f"failed on node {job.node_id}, attempt {job.attempt}: {failure.message}")
    turn.fail(failure)
    turn.set(tried=job.tried if again else job.tried | {job.node_id})
    if elsewhere and may_move(turn):
        turn.look_for_another(first=True)
    else:
        turn.release()


def start_again(turn: Turn, failure: Failure) -> None:
    """Start the next attempt after the lease has ended. No replica is at fault.

    The coordinator was suspended, or the cluster did not answer for the duration of the lease. A job whose coordinator
    died is started again as well.
    """
    if turn.job.attempt >= turn.job.timeouts.attempts:
        end(turn, Verdict.FAILED, failure)
        return
    turn.note(failure.message)
    turn.fail(failure)
    # The lease may still be valid in the cluster, because this coordinator counts its time from the request.
    turn.release()


def end(turn: Turn, verdict: Verdict, failure: Failure | None) -> None:
    """Set the verdict of the job, and release its lease."""
    turn.set(verdict=verdict, ending=None)
    turn.fail(failure)
    if failure is not None:
        turn.note(failure.message)
    if turn.job.lease_requested:
        turn.release()
    else:
        turn.done("")


def end_if_due(turn: Turn) -> bool:
    """End the job if that was decided earlier. Return whether it was."""
    ending = turn.job.ending
    if ending is not None:
        end(turn, *ending)
    return ending is not None


# In these steps, a job without a lease has not achieved anything that could be lost.
_BEFORE_LEASE = frozenset({BackupStep.CHECK, BackupStep.CHOOSE, BackupStep.TRANSFER, BackupStep.ACQUIRE})


def lease_found(turn: Turn, found: effects.LeaseFound) -> None:
    """Take over the lease that the job holds. The recorded state of the job may be older than the lease."""
    if found.epoch:
        job = turn.job
        same = found.epoch == job.epoch
        turn.set(
            epoch=found.epoch,
            node_id=found.node_id,
            lease_requested=True,
            keep_serving=found.keep_serving,
            log_position=job.log_position if same else None,
            snapshot_id=job.snapshot_id or found.snapshot_id,
        )
        turn.take_over()
    else:
        continue_job(turn)


def not_resumed(turn: Turn, failure: Failure) -> None:
    """Continue without the lease if it has ended. Otherwise ask again until the deadline."""
    if failure.reason == LeaseLost.reason():
        continue_job(turn)
    else:
        turn.note_once(f"the job cannot continue yet: {failure.message}")
        turn.find_lease(pause_ms=turn.job.timeouts.poll_ms)


def too_late(turn: Turn, failure: Failure) -> None:
    """End the job: the cluster does not say what happened to its lease, or cannot store its state."""
    if not (_decided(turn) or _settles(turn, failure) or end_if_due(turn)):
        end(turn, Verdict.FAILED, failure)


def continue_job(turn: Turn) -> None:
    """Continue with the next step, with or without the lease."""
    if not (_decided(turn) or _settles(turn, None) or end_if_due(turn)):
        _take_up(turn)


def _decided(turn: Turn) -> bool:
    verdict = turn.job.verdict
    if verdict is not None:
        end(turn, verdict, turn.job.failure)
    return verdict is not None


def _settles(turn: Turn, failure: Failure | None) -> bool:
    may_be_published = turn.job.left_at in (BackupStep.PUBLISH, BackupStep.SETTLE)
    if may_be_published:
        turn.settle(failure)
    return may_be_published


def settled(turn: Turn, answer: effects.Settled) -> None:
    """Continue after it is certain whether the snapshot was published."""
    job = turn.job
    if answer.published:
        turn.note(f"snapshot {job.snapshot_id} is published")
        end(turn, Verdict.SUCCEEDED, None)
    elif job.unsettled is not None:
        end(turn, Verdict.FAILED, job.unsettled)
    elif not end_if_due(turn):
        turn.set(snapshot_id=answer.snapshot_id)
        _take_up(turn)


def _take_up(turn: Turn) -> None:
    job = turn.job
    if job.resumed > job.timeouts.resumptions:
        detail = f"it was interrupted {job.resumed} times: the coordinators failed repeatedly. See their logs"
        end(turn, Verdict.FAILED, Failure.of(BackupFailed(step=job.left_at.value, detail=detail)))
    elif job.lease is None:
        _without_lease(turn)
    elif job.log_position is None:
        turn.drain()
    else:
        turn.await_checkpoint(job.log_position)


def _without_lease(turn: Turn) -> None:
    job = turn.job
    if job.left_at in _BEFORE_LEASE:
        turn.begin_again()
    elif job.attempt >= job.timeouts.attempts:
        end(turn, Verdict.FAILED, Failure.of(LeaseLost(epoch=job.epoch)))
    else:
        turn.note(f"the lease of epoch {job.epoch} has ended")
        turn.next_attempt()
