"""Runs a backup job: carries out its effects, passes answers and time to the step machine, and records each step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import structlog

from coordinator.backup import cluster, effects
from coordinator.backup.cluster import ReplicaVerification
from coordinator.backup.effects import Answer, BackupEffect, Cancel, EffectFailed, JobInput, JournalLost, TimePassed
from coordinator.backup.histories import Histories
from coordinator.backup.machine import step, wake_at
from coordinator.backup.model import (
    BackupJob,
    BackupSize,
    BackupStep,
    Failure,
    Moment,
    SnapshotPosition,
    job_message,
    owns,
)
from coordinator.backup.pacing import LatencyMonitor, Pacer
from coordinator.backup.replicas import ClusterSurvey, CurrentLease
from coordinator.documents import StoredDocument
from coordinator.repositories import Repositories, SnapshotOrigin, drafted
from coordinator.runs import Feed, Recorder, RunHistory
from quiesce.client import Admin
from quiesce.errors import (
    ChecksumMismatch,
    DeadlineExceeded,
    JobTakenOver,
    LeaseInUse,
    OutcomeUnknown,
    QuiesceError,
    SnapshotWorkerFailed,
)
from quiesce.failpoints import reach
from quiesce.limits import MESSAGE_BYTES
from quiesce.text import nodes_text, size_text
from quiesce.v1.backup_pb2 import JobProgress
from quiesce.v1.node_pb2 import NodeStatus, ServingState, SnapshotProgress, TakeSnapshotRequest
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, RecordVerificationRequest

log = structlog.get_logger()

# Inputs wait here for less than a millisecond. If the queue is full, `_perform` waits.
QUEUE = 256
# Minimum time between two reports of progress. The step machine only needs to know that the worker is alive.
SIGN_OF_LIFE_S = 0.5
# Pause before the next try to release a lease, because the cluster may be electing a leader.
RELEASE_PAUSE_S = 0.2


class BackupRunner:
    """One job on this coordinator, until its end is recorded or another coordinator takes it over.

    Args:
        job: a new job, or one that another coordinator has left. `first` has its first effects.
        document: the job's document in `history`.
        histories: says whether the cluster may add a snapshot to a repository.
        nodes: the cluster.
        repositories: the repositories.
        clock: returns the time.
        new_snapshot_id: creates a snapshot id.
    """

    def __init__(
        self,
        job: BackupJob,
        first: list[BackupEffect],
        document: StoredDocument[BackupJob],
        *,
        history: RunHistory[BackupJob],
        histories: Histories,
        nodes: Admin,
        repositories: Repositories,
        clock: Callable[[], Moment],
        new_snapshot_id: Callable[[], str],
    ) -> None:
        self.job = job
        self.feed: Feed[JobProgress] = Feed()
        self.recorder = Recorder(
            history,
            document,
            overtaken=lambda job, _: JobTakenOver(job_id=job.id),
            give_up_s=job.timeouts.lease_ms / 1000,
        )
        self.task: asyncio.Task[None] | None = None
        # Set if this coordinator stops following the job before the job has ended: the error for those who watch it.
        self.gone: QuiesceError | None = None
        self._first = first
        # From the latest survey. A survey precedes each request for a lease.
        self._allows_soft_drain = False
        self._histories = histories
        self._nodes = nodes
        self._repositories = repositories
        self._clock = clock
        self._new_snapshot_id = new_snapshot_id
        self._inputs: asyncio.Queue[JobInput] = asyncio.Queue(QUEUE)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._log = log.bind(job=job.id)
        self._snapshot: SnapshotProgress | None = None
        self._monitor: LatencyMonitor | None = None

    async def run(self) -> None:
        """Run the job to its end. If another coordinator takes it over, stop early and set `gone`."""
        self.recorder.start()
        work = asyncio.create_task(self._take_steps())
        awaited: list[asyncio.Future[Any]] = [work, self.recorder.lost]
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if self._taken_over():
                return
            if not work.done():
                self._put(JournalLost(Failure.of(self.recorder.lost.result())))
                await asyncio.wait({work})
            if (error := work.exception()) is not None:
                # An unexpected error must not leave the job running for ever.
                self._log.error("job failed unexpectedly", exc_info=error)
                text = f"{type(error).__name__}: {error}; the replica returns when its lease ends"
                self.job = self.job.failed(Failure.of(QuiesceError(detail=text)), self._clock().unix_ms, text)
            self.recorder.put(self.job.recorded())
        finally:
            # Requests that still run here cannot harm the new coordinator, because the cluster refuses their older
            # fence.
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)

    async def recorded(self, timeout_s: float) -> None:
        """Wait `timeout_s` seconds at most until the end is recorded. Set `gone` if another coordinator has the job."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.recorder.flushed()
        self._taken_over()

    def _taken_over(self) -> bool:
        lost = self.recorder.lost
        error = lost.result() if lost.done() and not lost.cancelled() else None
        if isinstance(error, JobTakenOver):
            self.gone = error
        return self.gone is not None

    def cancel(self, why: str) -> None:
        """End the job soon. Nothing changes if its lease is already released."""
        if self.job.step not in (BackupStep.RETURN, BackupStep.DONE):
            self._put(Cancel(why))

    def close(self) -> None:
        """Send the final state to all watchers, and end their streams."""
        self._publish()
        self.feed.close()

    def _publish(self) -> None:
        self.feed.publish(JobProgress(job=job_message(self.job), snapshot=self._snapshot))

    def _show(self, progress: SnapshotProgress) -> None:
        self._snapshot = progress
        self._publish()

    # --- the step machine

    async def _take_steps(self) -> None:
        try:
            self._changed()
            self._start(self._first)
            while self.job.running:
                self._take(await self._next())
            await self._finish()
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _put(self, received: JobInput) -> None:
        # Progress may be lost when the queue is full. Final answers come from `_perform`, which waits.
        try:
            self._inputs.put_nowait(received)
        except asyncio.QueueFull:
            if not isinstance(received, Answer):
                raise

    async def _next(self) -> JobInput:
        wait_s = (wake_at(self.job) - self._clock().mono_ms) / 1000
        if wait_s <= 0:
            return TimePassed() if self._inputs.empty() else self._inputs.get_nowait()
        try:
            async with asyncio.timeout(wait_s):
                return await self._inputs.get()
        except TimeoutError:
            return TimePassed()

    def _take(self, received: JobInput) -> None:
        before = self.job
        self.job, wanted = step(before, received, self._clock())
        for event in self.job.events[len(before.events) :]:
            self._log.info("backup", step=event.step, what=event.text, node=self.job.node_id, epoch=self.job.epoch)
        if (before.step, before.events) != (self.job.step, self.job.events):
            self._changed()
        self._start(wanted)

    def _changed(self) -> None:
        if self.job.step is not BackupStep.SNAPSHOT:
            self._snapshot = None
        # The end is recorded and published after all effects have finished.
        if self.job.running:
            self.recorder.put(self.job.recorded())
            self._publish()

    async def _finish(self) -> None:
        """Wait until running releases have finished, and release leases that were granted too late."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.job.timeouts.release_ms / 1000
        while self._tasks or not self._inputs.empty():
            while not self._inputs.empty():
                self._take(self._inputs.get_nowait())
            if self._tasks:
                done, _ = await asyncio.wait(
                    self._tasks.values(), timeout=deadline - loop.time(), return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    return

    # --- its effects

    def _start(self, wanted: list[BackupEffect]) -> None:
        for effect in wanted:
            if isinstance(effect, effects.Abort):
                if effect.ticket in self._tasks:
                    self._tasks[effect.ticket].cancel()
                continue
            task = asyncio.create_task(self._perform(effect))
            self._tasks[effect.ticket] = task
            task.add_done_callback(lambda _, ticket=effect.ticket: self._tasks.pop(ticket, None))  # type: ignore[misc]

    async def _perform(self, effect: BackupEffect) -> None:
        name = type(effect).__name__
        try:
            reach(f"coordinator.{name}.before")
            answer = await self._carry_out(effect)
            reach(f"coordinator.{name}.after")
        except QuiesceError as error:
            answer = EffectFailed(effect.ticket, Failure.of(error))
        except TimeoutError:
            late = DeadlineExceeded(operation=name, seconds=self.job.timeouts.renew_every_ms() / 1000)
            answer = EffectFailed(effect.ticket, Failure.of(late))
        except Exception as error:  # noqa: BLE001 — any error: the job must end and release its lease
            self._log.exception("step failed unexpectedly", effect=name)
            answer = EffectFailed(effect.ticket, Failure.of(QuiesceError(detail=f"{type(error).__name__}: {error}")))
        await self._inputs.put(answer)

    async def _carry_out(self, effect: BackupEffect) -> Answer:  # noqa: C901 — one flat table reads best
        """Carry out an effect and return its answer. Raises a QuiesceError if the effect fails."""
        ticket, epoch = effect.ticket, effect.epoch
        match effect:
            case effects.CheckRepository(repository=repository, create=create, node_id=node_id):
                await self._repositories.check_writable(repository, create=create)
                await self._histories.check(repository)
                protection = self._repositories.known.expected(repository).to_message()
                refused = await cluster.nodes_without_access(self._nodes, repository, protection, node_id)
                return effects.RepositoryReady(ticket, tuple((node, Failure.of(error)) for node, error in refused))
            case effects.SurveyCluster(pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                return effects.Surveyed(ticket, await self._survey(), self._new_snapshot_id())
            case effects.TransferLeadership():
                return effects.Transferred(ticket, await self._nodes.transfer_leadership(0))
            case effects.AcquireLease():
                # If another coordinator has taken over the job, this fails before a lease is requested.
                await self.recorder.written()
                # Measure the latencies before the replica is drained.
                self._monitor = LatencyMonitor(self._nodes, self.job.voters)
                before = (await self._monitor.look()).wait
                return effects.Acquired(ticket, await self._acquire(effect), before)
            case effects.AwaitDrained(node_id=node_id):
                await cluster.await_drained(self._nodes, node_id, epoch)
                return effects.Drained(ticket)
            case effects.ProposeCheckpoint():
                at = await self._nodes.checkpoint(epoch, fence=self._fence(epoch), verify=True)
                return effects.CheckpointProposed(ticket, SnapshotPosition(at.term, at.index, at.time_ms))
            case effects.AwaitCheckpoint(node_id=node_id, index=index):
                await cluster.await_checkpoint(self._nodes, node_id, epoch, index)
                return effects.Checkpointed(ticket)
            case effects.TakeSnapshot():
                return await self._take_snapshot(effect)
            case effects.RenewLease(ttl_ms=ttl_ms, keep_serving=keep_serving):
                await asyncio.sleep(effect.pause_ms / 1000)
                async with asyncio.timeout(effect.timeout_ms / 1000):
                    await self._nodes.renew_drain(epoch, ttl_ms, fence=self._fence(epoch), keep_serving=keep_serving)
                return effects.Renewed(ticket)
            case effects.MoveLease(node_id=node_id, ttl_ms=ttl_ms, keep_serving=keep_serving):
                await self._nodes.move_drain(
                    epoch, node_id, ttl_ms, fence=self._fence(epoch), keep_serving=keep_serving
                )
                return effects.Moved(ticket, node_id)
            case effects.FindLease(pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                # A suspended coordinator may have lost the job, and must not touch the lease of the new coordinator.
                await self.recorder.written()
                held = await self._own_lease()
                if held is None:
                    return effects.LeaseFound(ticket, 0, 0, self._new_snapshot_id())
                return effects.LeaseFound(ticket, held.epoch, held.node_id, self._new_snapshot_id(), held.keep_serving)
            case effects.TakeOver(owner=owner, ttl_ms=ttl_ms, pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                return effects.TakenOver(ticket, (await self._nodes.take_over_drain(epoch, ttl_ms, owner)).fence)
            case effects.Withdraw(repository=repository, snapshot_id=snapshot_id, pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                why = f"job {self.job.id} went on without it"
                withdrawn = await self._repositories.withdraw(repository, snapshot_id, why)
                return effects.Settled(ticket, not withdrawn, self._new_snapshot_id())
            case effects.Publish(repository=repository, draft=draft):
                # A coordinator that takes over the job must know that the snapshot may already be published.
                await self.recorder.written()
                impact, replica_content_ids = await self._impact(effect), dict(effect.replica_content_ids)
                request, position = self.job.request, self.job.log_position
                taken_ms, history = position.time_ms if position else 0, await self._histories.manifest_fields()
                origin = SnapshotOrigin(request.policy, request.manual_run, taken_ms, history)
                await self._repositories.publish(repository, draft, epoch, impact, replica_content_ids, origin)
                return effects.Published(ticket)
            case effects.ReleaseLease():
                await self._release(effect)
                return effects.Released(ticket)
            case effects.AwaitServing(node_id=node_id):
                await cluster.await_serving(self._nodes, node_id)
                return effects.Returned(ticket)
        raise TypeError(effect)

    def _fence(self, epoch: int) -> int:
        return self.job.fence if epoch == self.job.epoch else 0

    async def _own_lease(self) -> CurrentLease | None:
        """Return the lease that this job holds, whichever coordinator acquired it."""
        held = await cluster.lease_held(self._nodes)
        return held if held is not None and owns(held.owner, self.job.id) else None

    async def _survey(self) -> ClusterSurvey:
        survey = await cluster.survey(self._nodes)
        self._allows_soft_drain = survey.allows_soft_drain
        if survey.lease is not None and owns(survey.lease.owner, self.job.id):
            # A previous coordinator requested this lease, and it was granted late. `_acquire` replaces it.
            return replace(survey, lease=None)
        return survey

    async def _acquire(self, effect: effects.AcquireLease) -> int:
        try:
            return await self._drain(effect)
        except LeaseInUse:
            held = await self._own_lease()
            if held is None:
                raise
        if _is_requested(held, effect):
            return held.epoch
        await self._nodes.undrain(held.epoch, fence=held.fence)
        return await self._drain(effect)

    async def _drain(self, effect: effects.AcquireLease) -> int:
        try:
            lease = await self._nodes.drain(
                effect.node_id,
                effect.owner,
                effect.reason,
                effect.ttl_ms,
                keep_serving=effect.keep_serving,
                soft=self._allows_soft_drain,
            )
        except (OutcomeUnknown, DeadlineExceeded):
            # The answer was lost, so this job may already hold the lease.
            held = await cluster.lease_held(self._nodes)
            if held is None or not _is_requested(held, effect):
                raise
            return held.epoch
        return lease.epoch

    async def _take_snapshot(self, effect: effects.TakeSnapshot) -> Answer:
        job = self.job
        pacer = Pacer(
            self._nodes,
            self._monitor or LatencyMonitor(self._nodes, job.voters),
            lambda clients: self._put(effects.Paced(effect.ticket, clients)),
            epoch=effect.epoch,
            fence=self._fence(effect.epoch),
            workers=(effect.node_id, *effect.verifying_nodes),
            budget_ms=effect.latency_budget_ms,
            rate_limit=effect.rate_limit,
            before=job.clients.before if job.clients is not None else None,
        )
        wanted = ComputeContentIdRequest(
            epoch=effect.epoch,
            repository=effect.repository,
            databases=effect.databases,
            rate_limit=pacer.rate,
        )
        # Give up on slow nodes before the step machine, which waits for `stall_ms`, gives up the whole snapshot.
        stall_s = self.job.timeouts.stall_ms / 2000
        began = time.monotonic()
        verification = ReplicaVerification(
            self._nodes, effect.verifying_nodes, wanted, stall_s=stall_s, read=pacer.read
        )
        async with pacer, verification:
            try:
                taken = await self._upload_pages(effect, pacer, verification)
            except ChecksumMismatch as error:
                # The other replicas show whether only this one is at fault.
                taken = effects.Taken(effect.ticket, b"", mismatch=Failure.of(error))
            self._put(effects.CheckpointRead(effect.ticket))
            # Another replica must not delay the backup for ever. It gets as much time again as the snapshot took.
            within_s = max(stall_s, time.monotonic() - began)
            replica_content_ids = await verification.finish(
                within_s, lambda: self._put(effects.Progressed(effect.ticket))
            )
        taken = replace(taken, replica_content_ids=replica_content_ids, clients=pacer.impact)
        return replace(taken, notes=await self._record_verification(taken, effect.node_id))

    async def _record_verification(self, taken: effects.Taken, node_id: int) -> tuple[str, ...]:
        """Take newly diverged replicas out of service, and return those that agree again. Return notes for the job."""
        judgement, position = taken.judge(node_id), self.job.log_position
        known = {answer.node_id for answer in taken.replica_content_ids if answer.was_diverged}
        diverged, cleared = sorted(set(judgement.diverged) - known), sorted(known.intersection(judgement.agreeing))
        if position is None or not (diverged or cleared):
            return ()
        request = RecordVerificationRequest(index=position.index, diverged_nodes=diverged, cleared_nodes=cleared)
        try:
            await self._nodes.record_verification(request)
        except QuiesceError as error:
            # A good snapshot must not be lost for this. The next backup tries again.
            return (f"the serving state of {nodes_text({*diverged, *cleared})} is unchanged: {error.message()}",)
        return (
            *(f"node {node} stops serving reads" for node in diverged),
            *(f"node {node} serves again: all its records equal those of the majority" for node in cleared),
        )

    async def _upload_pages(
        self, effect: effects.TakeSnapshot, pacer: Pacer, verification: ReplicaVerification
    ) -> effects.Taken:
        request = TakeSnapshotRequest(
            epoch=effect.epoch,
            snapshot_id=effect.snapshot_id,
            repository=effect.repository,
            protection=self._repositories.known.expected(effect.repository).to_message(),
            databases=effect.databases,
            rate_limit=pacer.rate,
            fence=self._fence(effect.epoch),
            max_response_bytes=MESSAGE_BYTES,
        )
        seen, told_at, last = b"", 0.0, SnapshotProgress()
        answers = self._nodes.take_snapshot(effect.node_id, request, idle_s=self.job.timeouts.stall_ms / 1000)
        async with contextlib.aclosing(answers):  # type: ignore[type-var]
            async for last in answers:
                draft, state = last.manifest_draft, last.SerializeToString()
                pacer.read(effect.node_id, last.bytes_read)
                if last.pages_total:
                    verification.begin(last.pages_total)
                if not draft:
                    self._show(last)
                # A worker that repeats the same message is stuck, so only a changed message counts as progress.
                if state != seen and time.monotonic() - told_at >= SIGN_OF_LIFE_S:
                    seen, told_at = state, time.monotonic()
                    self._put(effects.Progressed(effect.ticket))
        if not last.manifest_draft:
            detail = "it ended without a result"
            raise SnapshotWorkerFailed(node_id=effect.node_id, code="unknown", detail=detail)
        text = (
            f"all pages are in the repository: {last.pages_done:,} pages, {last.records:,} records, "
            f"{size_text(last.bytes_read)} read, {size_text(last.bytes_uploaded)} uploaded"
        )
        shown = SnapshotProgress()
        shown.CopyFrom(last)
        shown.ClearField("manifest_draft")
        self._show(shown)
        manifest = drafted(last.manifest_draft)
        size = BackupSize(manifest.totals.bytes_raw, manifest.totals.bytes_uploaded)
        return effects.Taken(
            effect.ticket,
            last.manifest_draft,
            text,
            manifest.content_id,
            size=size,
            checksum=manifest.records_checksum,
            reread_why=manifest.reread_why,
            trusted_base=manifest.totals.pages_reused > 0 and not manifest.records_checksum,
        )

    async def _release(self, effect: effects.ReleaseLease) -> None:
        deadline = time.monotonic() + self.job.timeouts.release_ms / 1000
        epoch, node_id, fence = effect.epoch, effect.node_id, self._fence(effect.epoch)
        while True:
            try:
                if not epoch:
                    held = await cluster.lease_held(self._nodes)
                    if held is None or held.owner != effect.owner:
                        return
                    epoch, node_id, fence = held.epoch, held.node_id, held.fence
                await self._nodes.undrain(epoch, fence=fence)
                break
            except QuiesceError as error:
                if not error.retryable or time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(RELEASE_PAUSE_S)
        # The node removes its checkpoint when the lease ends. Ask for it too, in case the node has missed that.
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(2.0):
                await self._nodes.delete_checkpoint(node_id, epoch, fence=fence)

    async def _impact(self, effect: effects.Publish) -> dict[str, Any]:
        """Return the facts for the manifest: how long each state of the replica lasted, and when each step began."""
        job = self.job
        states: list[dict[str, Any]] = []
        with contextlib.suppress(QuiesceError):
            states = _states(await self._nodes.status(effect.node_id, timeout_s=5.0), job.started_ms)
        return {
            "job_id": job.request.job_id,
            "node_id": effect.node_id,
            "epoch": effect.epoch,
            "attempt": job.attempt,
            "lease_ms": job.timeouts.lease_ms,
            "drained": job.drains,
            "drained_why": job.drain_why,
            "replicas": job.replicas,
            "confirmed": len(job.agreeing),
            "started_ms": job.started_ms,
            "clients": job.clients.facts() if job.clients is not None else None,
            "states": states,
            "steps": [{"step": event.step, "at_ms": event.at_ms, "text": event.text} for event in job.events],
        }


def _is_requested(held: CurrentLease, effect: effects.AcquireLease) -> bool:
    wanted = effect.owner, effect.node_id, effect.keep_serving
    return (held.owner, held.node_id, held.keep_serving) == wanted


def _states(status: NodeStatus, since_ms: int) -> list[dict[str, Any]]:
    # Start with the state that the node was in when the job began.
    before = max((i for i, change in enumerate(status.history) if change.at_ms <= since_ms), default=0)
    return [
        {
            "state": ServingState.Name(change.state).removeprefix("SERVING_STATE_"),
            "at_ms": change.at_ms,
            "reason": change.reason,
        }
        for change in status.history[before:]
    ]
