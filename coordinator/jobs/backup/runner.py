"""Runs a backup job: carries out its effects, passes answers and time to the step machine, and records each step."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import structlog

from coordinator.jobs.backup import cluster, effects
from coordinator.jobs.backup.cluster import ReplicaVerification
from coordinator.jobs.backup.effects import (
    BackupEffect,
    CancelRequested,
    EffectFailed,
    EffectResponse,
    JobInput,
    RecordingFailed,
    TimePassed,
)
from coordinator.jobs.backup.impact import ImpactTracker, LatencyMonitor
from coordinator.jobs.backup.machine import compute_wake_ms, step_job
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupSize,
    BackupStep,
    ClockReading,
    JobFailure,
    SnapshotPosition,
    is_lease_of_job,
    job_to_message,
)
from coordinator.jobs.backup.replicas import ClusterSurvey, CurrentLease, ReplicaContentId
from coordinator.repositories.access import Lane, Repositories, SnapshotOrigin, decode_draft
from coordinator.repositories.lineage import LineageChecker
from coordinator.state.documents import StoredDocument
from coordinator.state.runs import ProgressFeed, RunRecorder, RunStore
from quiesce.client import AsyncAdmin
from quiesce.errors import (
    ChecksumMismatch,
    DeadlineExceeded,
    JobTakenOver,
    LeaseInUse,
    OutcomeUnknown,
    QuiesceError,
    RepositoryStalled,
    SnapshotWorkerFailed,
)
from quiesce.limits import MESSAGE_BYTES
from quiesce.text import format_node_ids, format_size
from quiesce.v1.backup_pb2 import JobProgress
from quiesce.v1.node_pb2 import NodeStatus, ServingState, SnapshotProgress, TakeSnapshotRequest
from quiesce.v1.verify_pb2 import ComputeContentIdRequest, RecordVerificationRequest
from quiesce_core.base.failpoints import hit_failpoint

log = structlog.get_logger()

# Inputs wait here for less than a millisecond. If the queue is full, `_run_effect_task` waits.
INPUT_QUEUE_SIZE = 256
# Minimum time between two reports of progress. The step machine only needs to know that the worker is alive.
PROGRESS_INTERVAL_S = 0.5
# Pause before the next try to release a lease, because the cluster may be electing a leader.
RELEASE_PAUSE_S = 0.2


class BackupRunner:
    """One job on this coordinator, until its end is recorded or another coordinator takes it over.

    Args:
        job: a new job, or one that another coordinator has left. `first_effects` has its first effects.
        document: the job's document in `run_store`.
        lineage_checker: says whether the cluster may add a snapshot to a repository.
        nodes: the cluster.
        repositories: the repositories.
        clock: returns the time.
        new_snapshot_id: creates a snapshot id.
    """

    def __init__(
        self,
        job: BackupJob,
        first_effects: list[BackupEffect],
        document: StoredDocument[BackupJob],
        *,
        run_store: RunStore[BackupJob],
        lineage_checker: LineageChecker,
        nodes: AsyncAdmin,
        repositories: Repositories,
        clock: Callable[[], ClockReading],
        new_snapshot_id: Callable[[], str],
    ) -> None:
        self.job = job
        self.feed: ProgressFeed[JobProgress] = ProgressFeed()
        self.recorder = RunRecorder(
            run_store,
            document,
            build_conflict_error=lambda job, _: JobTakenOver(job_id=job.id),
            give_up_s=job.timeouts.lease_ms / 1000,
        )
        self.task: asyncio.Task[None] | None = None
        # Set if this coordinator stops following the job before the job has ended: the error for those who watch it.
        self.detach_error: QuiesceError | None = None
        self._first_effects = first_effects
        self._lineage_checker = lineage_checker
        self._nodes = nodes
        self._repositories = repositories
        self._clock = clock
        self._new_snapshot_id = new_snapshot_id
        self._inputs: asyncio.Queue[JobInput] = asyncio.Queue(INPUT_QUEUE_SIZE)
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._log = log.bind(job=job.id)
        self._snapshot_progress: SnapshotProgress | None = None
        self._monitor: LatencyMonitor | None = None

    async def run(self) -> None:
        """Run the job to its end. If another coordinator takes it over, stop early and set `detach_error`."""
        self.recorder.start()
        machine_task = asyncio.create_task(self._run_step_machine())
        awaited: list[asyncio.Future[Any]] = [machine_task, self.recorder.lost]
        try:
            await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
            if self._detect_takeover():
                return
            if not machine_task.done():
                self._enqueue_input(RecordingFailed(JobFailure.from_error(self.recorder.lost.result())))
                await asyncio.wait({machine_task})
            if (error := machine_task.exception()) is not None:
                # An unexpected error must not leave the job running for ever.
                self._log.error("job failed unexpectedly", exc_info=error)
                text = f"{type(error).__name__}: {error}; the replica returns when its lease ends"
                self.job = self.job.mark_failed(
                    JobFailure.from_error(QuiesceError(detail=text)), self._clock().unix_ms, text
                )
            self.recorder.record_state(self.job.to_stored_state())
        finally:
            # Requests that still run here cannot harm the new coordinator, because the cluster refuses their older
            # fence.
            machine_task.cancel()
            await asyncio.gather(machine_task, return_exceptions=True)

    async def wait_end_recorded(self, timeout_s: float) -> None:
        """Wait `timeout_s` at most until the end is recorded. Set `detach_error` if another coordinator has the job."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.recorder.wait_final_state_written()
        self._detect_takeover()

    def _detect_takeover(self) -> bool:
        lost = self.recorder.lost
        error = lost.result() if lost.done() and not lost.cancelled() else None
        if isinstance(error, JobTakenOver):
            self.detach_error = error
        return self.detach_error is not None

    def cancel(self, reason: str) -> None:
        """End the job soon. Nothing changes if its lease is already released."""
        if self.job.step not in (BackupStep.RETURN, BackupStep.DONE):
            self._enqueue_input(CancelRequested(reason))

    def close(self) -> None:
        """Send the final state to all watchers, and end their streams."""
        self._publish_progress()
        self.feed.close()

    def _publish_progress(self) -> None:
        self.feed.publish(JobProgress(job=job_to_message(self.job), snapshot=self._snapshot_progress))

    def _set_snapshot_progress(self, progress: SnapshotProgress) -> None:
        self._snapshot_progress = progress
        self._publish_progress()

    # --- the step machine

    async def _run_step_machine(self) -> None:
        try:
            self._record_and_publish_state()
            self._start_effects(self._first_effects)
            while self.job.running:
                self._process_input(await self._wait_for_input())
            await self._wait_for_remaining_effects()
        finally:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.gather(*self._tasks.values(), return_exceptions=True)

    def _enqueue_input(self, job_input: JobInput) -> None:
        # Progress may be lost when the queue is full. Final answers come from `_run_effect_task`, which waits.
        try:
            self._inputs.put_nowait(job_input)
        except asyncio.QueueFull:
            if not isinstance(job_input, EffectResponse):
                raise

    async def _wait_for_input(self) -> JobInput:
        wait_s = (compute_wake_ms(self.job) - self._clock().mono_ms) / 1000
        if wait_s <= 0:
            return TimePassed() if self._inputs.empty() else self._inputs.get_nowait()
        try:
            async with asyncio.timeout(wait_s):
                return await self._inputs.get()
        except TimeoutError:
            return TimePassed()

    def _process_input(self, job_input: JobInput) -> None:
        previous_job = self.job
        self.job, new_effects = step_job(previous_job, job_input, self._clock())
        for event in self.job.events[len(previous_job.events) :]:
            self._log.info("backup", step=event.step, what=event.text, node=self.job.node_id, epoch=self.job.epoch)
        if (previous_job.step, previous_job.events) != (self.job.step, self.job.events):
            self._record_and_publish_state()
        self._start_effects(new_effects)

    def _record_and_publish_state(self) -> None:
        if self.job.step is not BackupStep.SNAPSHOT:
            self._snapshot_progress = None
        # The end is recorded and published after all effects have finished.
        if self.job.running:
            self.recorder.record_state(self.job.to_stored_state())
            self._publish_progress()

    async def _wait_for_remaining_effects(self) -> None:
        """Wait until running releases have finished, and release leases that were granted too late."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.job.timeouts.release_ms / 1000
        while self._tasks or not self._inputs.empty():
            while not self._inputs.empty():
                self._process_input(self._inputs.get_nowait())
            if self._tasks:
                done, _ = await asyncio.wait(
                    self._tasks.values(), timeout=deadline - loop.time(), return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    return

    # --- its effects

    def _start_effects(self, new_effects: list[BackupEffect]) -> None:
        for effect in new_effects:
            if isinstance(effect, effects.Abort):
                if effect.effect_id in self._tasks:
                    self._tasks[effect.effect_id].cancel()
                continue
            task = asyncio.create_task(self._run_effect_task(effect))
            self._tasks[effect.effect_id] = task
            task.add_done_callback(lambda _, effect_id=effect.effect_id: self._tasks.pop(effect_id, None))  # type: ignore[misc]

    async def _run_effect_task(self, effect: BackupEffect) -> None:
        name = type(effect).__name__
        try:
            hit_failpoint(f"coordinator.{name}.before")
            response = await self._execute_effect(effect)
            hit_failpoint(f"coordinator.{name}.after")
        except QuiesceError as error:
            response = EffectFailed(effect.effect_id, JobFailure.from_error(error))
        except TimeoutError:
            timeout_error = DeadlineExceeded(
                operation=name, seconds=self.job.timeouts.compute_renew_interval_ms() / 1000
            )
            response = EffectFailed(effect.effect_id, JobFailure.from_error(timeout_error))
        except Exception as error:  # noqa: BLE001 — any error: the job must end and release its lease
            self._log.exception("step failed unexpectedly", effect=name)
            response = EffectFailed(
                effect.effect_id, JobFailure.from_error(QuiesceError(detail=f"{type(error).__name__}: {error}"))
            )
        await self._inputs.put(response)

    async def _execute_effect(self, effect: BackupEffect) -> EffectResponse:  # noqa: C901 — one flat table reads best
        """Carry out an effect and return its answer. Raises a QuiesceError if the effect fails."""
        effect_id, epoch = effect.effect_id, effect.epoch
        match effect:
            case effects.CheckRepository(repository=repository, create=create, node_id=node_id):
                await self._repositories.get(repository).check_writable(create=create)
                await self._lineage_checker.check_lineage_conflicts(
                    self._repositories.get(repository, Lane.BACKUP), on_progress=self._make_progress_callback(effect)
                )
                protection = self._repositories.get(repository).expected_protection.to_message()
                address = self._repositories.get(repository).address_with_profile
                refused = await cluster.find_nodes_without_access(self._nodes, address, protection, node_id)
                return effects.RepositoryReady(
                    effect_id, tuple((node, JobFailure.from_error(error)) for node, error in refused)
                )
            case effects.SurveyCluster(pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                return effects.ClusterSurveyed(effect_id, await self._survey_cluster(), self._new_snapshot_id())
            case effects.TransferLeadership():
                return effects.LeadershipTransferred(effect_id, await self._nodes.transfer_leadership(0))
            case effects.AcquireLease():
                # If another coordinator has taken over the job, this fails before a lease is requested.
                await self.recorder.wait_latest_state_written()
                # Measure the latencies before the replica is drained.
                self._monitor = LatencyMonitor(self._nodes, self.job.voters)
                baseline = (await self._monitor.poll_latencies()).summary
                return effects.LeaseAcquired(effect_id, await self._acquire_lease(effect), baseline)
            case effects.AwaitDrained(node_id=node_id):
                await cluster.await_drained(self._nodes, node_id, epoch)
                return effects.ReplicaDrained(effect_id)
            case effects.ProposeCheckpoint():
                checkpoint = await self._nodes.checkpoint(epoch, fence=self._get_fence(epoch), verify=True)
                return effects.CheckpointProposed(
                    effect_id, SnapshotPosition(checkpoint.term, checkpoint.index, checkpoint.time_ms)
                )
            case effects.AwaitCheckpoint(node_id=node_id, index=index):
                await cluster.await_checkpoint(self._nodes, node_id, epoch, index, self._make_progress_callback(effect))
                return effects.CheckpointReady(effect_id)
            case effects.TakeSnapshot():
                return await self._take_snapshot(effect)
            case effects.RenewLease(ttl_ms=ttl_ms, keep_serving=keep_serving):
                await asyncio.sleep(effect.pause_ms / 1000)
                async with asyncio.timeout(effect.timeout_ms / 1000):
                    await self._nodes.renew_lease(
                        epoch, ttl_ms, fence=self._get_fence(epoch), keep_serving=keep_serving
                    )
                return effects.LeaseRenewed(effect_id)
            case effects.MoveLease(node_id=node_id, ttl_ms=ttl_ms, keep_serving=keep_serving):
                await self._nodes.move_lease(
                    epoch, node_id, ttl_ms, fence=self._get_fence(epoch), keep_serving=keep_serving
                )
                return effects.LeaseMoved(effect_id, node_id)
            case effects.FindLease(pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                # A suspended coordinator may have lost the job, and must not touch the lease of the new coordinator.
                await self.recorder.wait_latest_state_written()
                lease = await self._fetch_own_lease()
                if lease is None:
                    return effects.LeaseFound(effect_id, 0, 0, self._new_snapshot_id())
                return effects.LeaseFound(
                    effect_id, lease.epoch, lease.node_id, self._new_snapshot_id(), lease.keep_serving
                )
            case effects.TakeOver(owner=owner, ttl_ms=ttl_ms):
                return effects.LeaseTakenOver(
                    effect_id, (await self._nodes.take_over_lease(epoch, ttl_ms, owner)).fence
                )
            case effects.Withdraw(repository=repository, snapshot_id=snapshot_id, pause_ms=pause_ms):
                await asyncio.sleep(pause_ms / 1000)
                reason = f"job {self.job.id} went on without it"
                withdrawn = await self._repositories.get(repository).withdraw_snapshot(snapshot_id, reason)
                return effects.PublicationSettled(effect_id, not withdrawn, self._new_snapshot_id())
            case effects.Publish(repository=repository, draft=draft):
                # A coordinator that takes over the job must know that the snapshot may already be published.
                await self.recorder.wait_latest_state_written()
                impact, replica_content_ids = await self._build_impact_json(effect), dict(effect.replica_content_ids)
                request, position = self.job.request, self.job.log_position
                taken_ms = position.time_ms if position else 0
                lineage_fields = await self._lineage_checker.build_manifest_fields()
                origin = SnapshotOrigin(request.policy, request.manual_run, taken_ms, lineage_fields)
                await self._repositories.get(repository).publish_snapshot(
                    draft, epoch, impact, replica_content_ids, origin, self._make_progress_callback(effect)
                )
                return effects.SnapshotPublished(effect_id)
            case effects.ReleaseLease():
                await self._release_lease(effect)
                return effects.LeaseReleased(effect_id)
            case effects.AwaitServing(node_id=node_id):
                await cluster.await_serving(self._nodes, node_id)
                return effects.ReplicaServing(effect_id)
        raise TypeError(effect)

    def _make_progress_callback(self, effect: BackupEffect) -> Callable[[], None]:
        """Return a function that extends the deadline of an effect. Any thread may call it, at any rate."""
        loop, next_report_s = asyncio.get_running_loop(), 0.0

        def report_progress() -> None:
            nonlocal next_report_s
            if loop.time() >= next_report_s:
                next_report_s = loop.time() + PROGRESS_INTERVAL_S
                with contextlib.suppress(RuntimeError):  # the daemon has ended meanwhile
                    loop.call_soon_threadsafe(self._enqueue_input, effects.StepProgressed(effect.effect_id))

        return report_progress

    def _get_fence(self, epoch: int) -> int:
        return self.job.fence if epoch == self.job.epoch else 0

    async def _fetch_own_lease(self) -> CurrentLease | None:
        """Return the lease that this job holds, whichever coordinator acquired it."""
        lease = await cluster.fetch_active_lease(self._nodes)
        return lease if lease is not None and is_lease_of_job(lease.owner, self.job.id) else None

    async def _survey_cluster(self) -> ClusterSurvey:
        survey = await cluster.survey_cluster(self._nodes)
        if survey.lease is not None and is_lease_of_job(survey.lease.owner, self.job.id):
            # A previous coordinator requested this lease, and it was granted late. `_acquire_lease` replaces it.
            return replace(survey, lease=None)
        return survey

    async def _acquire_lease(self, effect: effects.AcquireLease) -> int:
        try:
            return await self._request_lease(effect)
        except LeaseInUse:
            lease = await self._fetch_own_lease()
            if lease is None:
                raise
        if _is_requested_lease(lease, effect):
            return lease.epoch
        await self._nodes.release_lease(lease.epoch, fence=lease.fence)
        return await self._request_lease(effect)

    async def _request_lease(self, effect: effects.AcquireLease) -> int:
        try:
            lease = await self._nodes.acquire_lease(
                effect.node_id,
                effect.owner,
                effect.reason,
                effect.ttl_ms,
                keep_serving=effect.keep_serving,
                soft=True,
            )
        except (OutcomeUnknown, DeadlineExceeded):
            # The answer was lost, so this job may already hold the lease.
            active_lease = await cluster.fetch_active_lease(self._nodes)
            if active_lease is None or not _is_requested_lease(active_lease, effect):
                raise
            return active_lease.epoch
        return lease.epoch

    async def _take_snapshot(self, effect: effects.TakeSnapshot) -> EffectResponse:
        job = self.job
        if job.attempt > 1:
            await self._check_repository_answers(effect.repository)
        monitor = self._monitor or LatencyMonitor(self._nodes, job.voters)
        tracker = ImpactTracker(monitor, job.clients.before if job.clients is not None else None)
        started_at = time.monotonic()
        async with tracker.measure(
            lambda impact: self._enqueue_input(effects.ImpactReported(effect.effect_id, impact))
        ):
            try:
                upload = await self._upload_pages(effect)
            except ChecksumMismatch as error:
                # The other replicas show whether only this one is at fault.
                upload = effects.SnapshotUploaded(effect.effect_id, b"", mismatch=JobFailure.from_error(error))
            self._enqueue_input(effects.CheckpointRead(effect.effect_id))
            replica_content_ids = await self._verify_replicas(effect, upload, time.monotonic() - started_at)
        upload = replace(upload, replica_content_ids=replica_content_ids, clients=tracker.impact)
        return replace(upload, notes=await self._record_verification(upload, effect.node_id))

    async def _verify_replicas(
        self, effect: effects.TakeSnapshot, upload: effects.SnapshotUploaded, upload_s: float
    ) -> tuple[ReplicaContentId, ...]:
        request = ComputeContentIdRequest(
            epoch=effect.epoch,
            databases=effect.databases,
            rate_limit=effect.rate_limit,
        )
        # Give up on slow nodes before the step machine, which waits for `stall_ms`, gives up the whole snapshot.
        stall_s = self.job.timeouts.stall_ms / 2000
        verification = ReplicaVerification(
            self._nodes,
            effect.verifying_nodes,
            request,
            stall_s=stall_s,
            on_progress=lambda: self._enqueue_input(effects.StepProgressed(effect.effect_id)),
        )
        # Another replica must not delay the backup for ever. It gets twice as much time as the snapshot took.
        return await verification.collect_results(upload.to_replica_result(effect.node_id), max(stall_s, 2 * upload_s))

    async def _check_repository_answers(self, location: str) -> None:
        """Raise RepositoryStalled if a repository hangs. Another replica would wait as long, and delay all policies."""
        timeout_s = self.job.timeouts.check_ms / 1000
        try:
            async with asyncio.timeout(timeout_s):
                await self._repositories.get(location).check_writable(create=False)
        except TimeoutError:
            raise RepositoryStalled(repository=location, seconds=f"{timeout_s:g}") from None

    async def _record_verification(self, upload: effects.SnapshotUploaded, node_id: int) -> tuple[str, ...]:
        """Take newly diverged replicas out of service, and return those that agree again. Return notes for the job."""
        comparison, position = upload.compare_with_replicas(node_id), self.job.log_position
        already_diverged = {replica.node_id for replica in upload.replica_content_ids if replica.was_diverged}
        diverged = sorted(set(comparison.diverged) - already_diverged)
        cleared = sorted(already_diverged.intersection(comparison.agreeing))
        if position is None or not (diverged or cleared):
            return ()
        request = RecordVerificationRequest(index=position.index, diverged_nodes=diverged, cleared_nodes=cleared)
        try:
            await self._nodes.record_verification(request)
        except QuiesceError as error:
            # A good snapshot must not be lost for this. The next backup tries again.
            return (f"the serving state of {format_node_ids({*diverged, *cleared})} is unchanged: {error.message()}",)
        return (
            *(f"node {node} stops serving reads" for node in diverged),
            *(f"node {node} serves again: all its records equal those of the majority" for node in cleared),
        )

    async def _upload_pages(self, effect: effects.TakeSnapshot) -> effects.SnapshotUploaded:
        request = TakeSnapshotRequest(
            epoch=effect.epoch,
            snapshot_id=effect.snapshot_id,
            repository=self._repositories.get(effect.repository).address_with_profile,
            protection=self._repositories.get(effect.repository).expected_protection.to_message(),
            databases=effect.databases,
            rate_limit=effect.rate_limit,
            fence=self._get_fence(effect.epoch),
            max_response_bytes=MESSAGE_BYTES,
            full=self.job.request.full,
        )
        reported_state, reported_at, progress = b"", 0.0, SnapshotProgress()
        responses = self._nodes.take_snapshot(effect.node_id, request, idle_s=self.job.timeouts.stall_ms / 1000)
        async with contextlib.aclosing(responses):  # type: ignore[type-var]
            async for progress in responses:
                draft, state = progress.manifest_draft, progress.SerializeToString()
                if not draft:
                    self._set_snapshot_progress(progress)
                # A worker that repeats the same message is stuck, so only a changed message counts as progress.
                if state != reported_state and time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
                    reported_state, reported_at = state, time.monotonic()
                    self._enqueue_input(effects.StepProgressed(effect.effect_id))
        if not progress.manifest_draft:
            detail = "it ended without a result"
            raise SnapshotWorkerFailed(node_id=effect.node_id, code="unknown", detail=detail)
        text = (
            f"all pages are in the repository: {progress.pages_done:,} pages, {progress.records:,} records, "
            f"{format_size(progress.bytes_read)} read, {format_size(progress.bytes_uploaded)} uploaded, "
            f"{format_size(progress.bytes_downloaded)} downloaded"
        )
        final_progress = SnapshotProgress()
        final_progress.CopyFrom(progress)
        final_progress.ClearField("manifest_draft")
        self._set_snapshot_progress(final_progress)
        manifest = decode_draft(progress.manifest_draft)
        size = BackupSize(manifest.totals.bytes_raw, manifest.totals.bytes_uploaded)
        return effects.SnapshotUploaded(
            effect.effect_id,
            progress.manifest_draft,
            text,
            manifest.content_id,
            size=size,
            checksum=manifest.records_checksum,
            reread_reason=manifest.reread_reason,
            definitions_digest=progress.definitions_digest,
        )

    async def _release_lease(self, effect: effects.ReleaseLease) -> None:
        deadline = time.monotonic() + self.job.timeouts.release_ms / 1000
        epoch, node_id, fence = effect.epoch, effect.node_id, self._get_fence(effect.epoch)
        while True:
            try:
                if not epoch:
                    lease = await cluster.fetch_active_lease(self._nodes)
                    if lease is None or lease.owner != effect.owner:
                        return
                    epoch, node_id, fence = lease.epoch, lease.node_id, lease.fence
                await self._nodes.release_lease(epoch, fence=fence)
                break
            except QuiesceError as error:
                if not error.retryable or time.monotonic() >= deadline:
                    raise
                await asyncio.sleep(RELEASE_PAUSE_S)
        # The node removes its checkpoint when the lease ends. Ask for it too, in case the node has missed that.
        with contextlib.suppress(QuiesceError, TimeoutError):
            async with asyncio.timeout(2.0):
                await self._nodes.delete_checkpoint(node_id, epoch, fence=fence)

    async def _build_impact_json(self, effect: effects.Publish) -> dict[str, Any]:
        """Return the facts for the manifest: how long each state of the replica lasted, and when each step began."""
        job = self.job
        states: list[dict[str, Any]] = []
        with contextlib.suppress(QuiesceError):
            states = _list_serving_states(await self._nodes.status(effect.node_id, timeout_s=5.0), job.started_ms)
        return {
            "job_id": job.request.job_id,
            "node_id": effect.node_id,
            "epoch": effect.epoch,
            "attempt": job.attempt,
            "lease_ms": job.timeouts.lease_ms,
            "drained": job.drains,
            "drained_why": job.drain_reason,
            "replicas": job.replicas,
            "confirmed": len(job.agreeing),
            "started_ms": job.started_ms,
            "clients": job.clients.to_json() if job.clients is not None else None,
            "states": states,
            "steps": [{"step": event.step, "at_ms": event.at_ms, "text": event.text} for event in job.events],
        }


def _is_requested_lease(lease: CurrentLease, effect: effects.AcquireLease) -> bool:
    requested = effect.owner, effect.node_id, effect.keep_serving
    return (lease.owner, lease.node_id, lease.keep_serving) == requested


def _list_serving_states(status: NodeStatus, since_ms: int) -> list[dict[str, Any]]:
    # Start with the state that the node was in when the job began.
    first_index = max((i for i, change in enumerate(status.state_changes) if change.at_ms <= since_ms), default=0)
    return [
        {
            "state": ServingState.Name(change.state).removeprefix("SERVING_STATE_"),
            "at_ms": change.at_ms,
            "reason": change.reason,
        }
        for change in status.state_changes[first_index:]
    ]
