"""The recoveries of the cluster. The leading coordinator runs them, whether or not a client watches.

The document of a job has the number of its current attempt. A coordinator that takes over raises the number first. This
fences the previous coordinator, whose next write to the document fails, and its child, which reads the number before
each change. Watchers see the end of a job only after it is recorded. See docs/decisions/0116.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any

import structlog

from coordinator.jobs.recovery.model import RECOVERY_JOBS, RecoveryJob, error_from_message, error_to_message
from coordinator.jobs.recovery.process import RecoveryProcesses
from coordinator.state.documents import StoredDocument
from coordinator.state.leadership import Leadership
from coordinator.state.runs import ProgressFeed, RunRecorder, RunStore
from quiesce.client import AsyncClient
from quiesce.client.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import (
    FailedAfterChange,
    JobTakenOver,
    QuiesceError,
    RecoveryCancelled,
    RecoveryInterrupted,
    RecoveryRefused,
    RecoveryTooLarge,
    RecoveryUnfinished,
    RequestIdReused,
    Scope,
    UnknownJob,
    WrongCluster,
)
from quiesce.limits import RECOVERIES
from quiesce.v1.recovery_pb2 import (
    ON_CONFLICT_FAIL,
    ON_CONFLICT_UNSPECIFIED,
    RECOVERY_STATE_CANCELLED,
    RECOVERY_STATE_FAILED,
    RECOVERY_STATE_RUNNING,
    RECOVERY_STATE_SUCCEEDED,
    RECOVERY_STATE_UNSPECIFIED,
    RecoverRequest,
    Recovery,
    RecoveryProgress,
    RecoveryReport,
)
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.hidden import (
    drop_hidden_databases,
    format_hidden_name,
    get_target_database,
    is_whole_database,
    list_hidden_names,
    settle_attempts,
)
from quiesce_core.server.shares import (
    OWN_WORK,
    PRINCIPAL,
    SOLE_USER,
    AdmissionController,
    Pool,
    Slot,
    interleave_by_owner,
)
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST

log = structlog.get_logger("recovery")

MAX_ENDED_RECOVERIES = 100
# A job that ends each coordinator or cluster that runs it must not be repeated for ever.
MAX_ATTEMPTS = 5
_RETRY_PAUSE_S = 1.0
_START_WAIT_S = 60.0
# A fenced attempt may still create its hidden database. A restored cluster may have one from its snapshot.
_SWEEP_INTERVAL_S = 30.0


class RecoveryJobs:
    """Starts, shows, cancels and continues recoveries.

    Args:
        client: the cluster.
        processes: runs the attempts.
        leadership: whether this coordinator runs the jobs.
        admission: gets the pools of jobs and dry runs.
        clock_ms: returns Unix milliseconds.
        new_id: creates an id that sorts by time.
    """

    def __init__(
        self,
        *,
        client: AsyncClient,
        processes: RecoveryProcesses,
        leadership: Leadership,
        admission: AdmissionController,
        clock_ms: Callable[[], int],
        new_id: Callable[[], str],
    ) -> None:
        self._client = client
        self._run_store = RunStore(client, RECOVERY_JOBS, max_ended=MAX_ENDED_RECOVERIES)
        self._processes = processes
        self._leadership = leadership
        self._clock_ms = clock_ms
        self._new_id = new_id
        self._starts = admission.create_pool("recovery_starts", 1)
        self._job_slots = admission.create_pool("recoveries", RECOVERIES, _build_refusal)
        self._dry_run_slots = admission.create_pool("dry_runs", RECOVERIES, _build_refusal)
        self._runners: dict[str, RecoveryRunner] = {}
        # Called with each job that this coordinator has ended.
        self.on_ended: Callable[[Recovery], None] = lambda _: None

    async def run_as_leader(self) -> None:
        """Continue the jobs of earlier coordinators, and drop their hidden databases, until cancelled."""
        try:
            while True:
                try:
                    # The databases come first: a job is recorded before its database is created.
                    hidden_names = await list_hidden_names(self._client)
                    with await self._lock_starts():
                        running = [job for job in await self._take_over_jobs() if job.running]
                    used_names = {format_hidden_name(job.id, job.message.attempts) for job in running}
                    await drop_hidden_databases(self._client, hidden_names - used_names)
                except QuiesceError:
                    await asyncio.sleep(_RETRY_PAUSE_S)
                else:
                    await asyncio.sleep(_SWEEP_INTERVAL_S)
        finally:
            await self.abandon_jobs()

    async def abandon_jobs(self) -> None:
        """Kill the processes of all jobs without ending the jobs, so that another coordinator can continue them."""
        tasks = [runner.task for runner in self._runners.values()]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _lock_starts(self) -> Slot:
        """Serialise the start of jobs and their takeover, so that no job gets two runners. Callers take turns."""
        return await self._starts.wait_and_acquire(PRINCIPAL.get(), _START_WAIT_S)

    async def _take_over_jobs(self) -> list[RecoveryJob]:
        """Continue each running job that has no runner here. Return all jobs. The caller holds the lock."""
        # A job that ends during the read is no orphan.
        own_ids = set(self._runners)
        entries = await self._run_store.list_newest_first()
        for entry in entries:
            if entry.value.running and entry.value.id not in own_ids:
                self._leadership.check_is_leader()
                log.warning("continuing an interrupted recovery", job=entry.value.id)
                await self._run_store.compare_and_set(
                    entry, entry.value.with_fields(attempts=entry.value.message.attempts + 1)
                )
                # The job was admitted before. Its user's roles are unknown here, so it leaves the reserve free.
                slot = Slot(self._job_slots, SOLE_USER._replace(name=entry.value.message.user or SOLE_USER.name))
                self._job_slots.set_amount(slot, 1)
                self._start_runner(entry, slot)
        await self._run_store.prune(interleave_by_owner(entries, lambda entry: entry.value.message.user))
        return [entry.value for entry in entries]

    async def start(self, request: RecoverRequest, user: str) -> str:
        """Start a job and return its id. If the same request has started a job before, return the id of that one.

        Raises:
            CoordinatorNotLeader: another coordinator runs the jobs.
            RecoveryRefused: the caller has used up its share of the recoveries, or one writes the same database.
            RequestIdReused: a different request has the same id.
            QuiesceError: the errors of `RecoveryProcesses.choose_snapshot`.
        """
        self._leadership.check_is_leader()
        # The snapshot of an earlier job may be gone. This read takes no lock, because a repository may hang.
        if (earlier := _find_by_request_id(await self.list(), request, user)) is not None:
            return earlier.id
        resolved = await self._resolve(request, user)
        with await self._lock_starts():
            await self._run_store.ensure_class()
            jobs = await self._take_over_jobs()
            if (earlier := _find_by_request_id(jobs, request, user)) is not None:
                return earlier.id
            for job in jobs:
                if job.running and get_target_database(job.message.request) == get_target_database(resolved):
                    raise RecoveryRefused(detail=f"{job.id} writes database `{get_target_database(resolved)}`")
            recovery = self._build_recovery(resolved, user, jobs, id=RECOVERY_ID_PREFIX + self._new_id())
            slot = self._job_slots.acquire(PRINCIPAL.get())
            try:
                entry = await self._leadership.create_fenced_document(self._run_store, RecoveryJob(recovery))
            except BaseException:
                slot.release()
                raise
            hit_failpoint("recovery.recorded")
            self._start_runner(entry, slot)
        return recovery.id

    @contextlib.asynccontextmanager
    async def admit_dry_run(self, request: RecoverRequest, user: str) -> AsyncIterator[Recovery]:
        """Provide the first state of a dry run, and count it while the block runs. Raises what `start` raises."""
        resolved = await self._resolve(request, user)
        with self._dry_run_slots.acquire(PRINCIPAL.get()):
            yield self._build_recovery(resolved, user, await self.list())

    def check_is_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator runs the jobs."""
        self._leadership.check_is_leader()

    async def _resolve(self, request: RecoverRequest, user: str) -> RecoverRequest:
        """Return a copy of a request with the id of its snapshot."""
        self._leadership.check_is_leader()
        lineage = Lineage.from_member_list(await self._client.admin.members())
        if request.expected_cluster_id not in ("", lineage.cluster_id):
            raise WrongCluster(actual=lineage.cluster_id, expected=request.expected_cluster_id)
        resolved = RecoverRequest()
        resolved.CopyFrom(request)
        await self._processes.choose_snapshot(resolved, lineage, user)
        return resolved

    def _build_recovery(self, request: RecoverRequest, user: str, jobs: list[RecoveryJob], **fields: Any) -> Recovery:
        if (unfinished := _find_unfinished_job(jobs, request)) is not None:
            fields.update(version_floor=unfinished.version_floor, start_index=unfinished.start_index)
        return Recovery(
            state=RECOVERY_STATE_RUNNING, request=request, user=user, started_ms=self._clock_ms(), attempts=1, **fields
        )

    def _start_runner(self, entry: StoredDocument[RecoveryJob], slot: Slot) -> None:
        runner = RecoveryRunner(entry, self._run_store, self._client, self._processes, self._clock_ms)
        self._runners[runner.job.id] = runner
        release_upload = self._processes.uploads.take_for_job(runner.job.message.request.upload_id)

        def remove_runner(_task: object) -> None:
            slot.release()
            release_upload()
            del self._runners[runner.job.id]
            if not runner.job.running:
                self.on_ended(runner.job.message)

        runner.task.add_done_callback(remove_runner)

    async def follow(self, job_id: str, *, cancel: bool = False) -> AsyncIterator[RecoveryJob]:
        """Yield the states of a job up to its end. With `cancel`, end it as soon as possible.

        Raises:
            UnknownJob: no job has this id.
            CoordinatorNotLeader, JobTakenOver: another coordinator runs the job.
        """
        if job_id not in self._runners and (await self.find(job_id)).running:
            with await self._lock_starts():
                await self._take_over_jobs()
        if (runner := self._runners.get(job_id)) is not None:
            if cancel:
                runner.cancel()
            async for job in runner.feed.subscribe():
                yield job
            if not runner.job.running:
                return
        job = await self.find(job_id)
        if job.running:
            # A caller would take the end of the stream for the end of the job.
            self._leadership.check_is_leader()
            raise JobTakenOver(job_id=job_id)
        yield job

    async def find(self, job_id: str) -> RecoveryJob:
        """Return the current state of a job. Raises UnknownJob."""
        job = next((job for job in await self.list() if job.id == job_id), None)
        if job is None:
            raise UnknownJob(job_id=job_id)
        return job

    async def list(self) -> list[RecoveryJob]:
        """Return the jobs, newest first. Only those that run here have their progress."""
        jobs = [entry.value for entry in await self._run_store.list_newest_first()]
        return [self._runners[job.id].job if job.running and job.id in self._runners else job for job in jobs]


def _build_refusal(_pool: Pool, detail: str) -> RecoveryRefused:
    return RecoveryRefused(detail=detail)


def _find_by_request_id(jobs: list[RecoveryJob], request: RecoverRequest, user: str) -> RecoveryJob | None:
    job = next(
        (job for job in jobs if request.request_id and job.message.request.request_id == request.request_id), None
    )
    if job is not None:
        earlier = RecoverRequest()
        earlier.CopyFrom(job.message.request)
        # `latest` may mean another snapshot by now.
        earlier.snapshot_id = request.snapshot_id if request.snapshot_id in ("", LATEST) else earlier.snapshot_id
        earlier.ClearField("point")
        if earlier.HasField("undo"):
            earlier.undo.ClearField("resolved")
            earlier.database = request.database and earlier.database
        if (earlier, job.message.user) != (request, user):
            raise RequestIdReused(request_id=request.request_id, job_id=job.id)
    return job


def _find_unfinished_job(jobs: list[RecoveryJob], request: RecoverRequest) -> Recovery | None:
    """Return the unfinished job that a request continues. `jobs` begin with the newest."""

    def identify_part(request: RecoverRequest) -> tuple[object, ...]:
        return request.snapshot_id, request.point.position, get_target_database(request), request.selection

    for job in (job.message for job in jobs if identify_part(job.message.request) == identify_part(request)):
        if job.state == RECOVERY_STATE_SUCCEEDED:
            break
        if job.error.reason in (RecoveryUnfinished.reason(), FailedAfterChange.reason()):
            # Another rule asks for another result, unless it answers a conflict that has stopped the job.
            is_same_work = job.request.on_conflict in (request.on_conflict, ON_CONFLICT_UNSPECIFIED, ON_CONFLICT_FAIL)
            return job if is_same_work else None
    return None


class RecoveryRunner:
    """Runs one job from its current attempt to its end. `job` is the state that watchers may see."""

    def __init__(
        self,
        entry: StoredDocument[RecoveryJob],
        run_store: RunStore[RecoveryJob],
        client: AsyncClient,
        processes: RecoveryProcesses,
        clock_ms: Callable[[], int],
    ) -> None:
        self.job = entry.value
        self.feed: ProgressFeed[RecoveryJob] = ProgressFeed()
        self._document = entry.rid
        self._recorder = RunRecorder(run_store, entry, build_conflict_error=lambda job, _: JobTakenOver(job_id=job.id))
        self._client = client
        self._processes = processes
        self._clock_ms = clock_ms
        self._is_whole = is_whole_database(self.job.message.request)
        self._is_ending = False
        self._stop = asyncio.Event()
        # An earlier attempt may have written without a trace in the document.
        self._update(writing=self.job.message.attempts > 1)
        self.task = asyncio.create_task(self._run())
        self.task.add_done_callback(lambda _: self.feed.close())

    def cancel(self) -> None:
        """Kill the process. The job still succeeds if the process has done its work."""
        if not self._is_ending:
            self._update(cancelling=True)
            self._recorder.record_state(self.job)
            self._stop.set()

    def _update(self, **fields: Any) -> None:
        self.job = self.job.with_fields(**fields)
        self.feed.publish(self.job)

    async def _run(self) -> None:
        # Any caller may cause a takeover. The job must not fail because that caller has used up its threads.
        PRINCIPAL.set(OWN_WORK)
        self._recorder.start()
        try:
            result = await self._run_attempts()
            hit_failpoint("recovery.settled")
            self._is_ending = True
            ended = self.job.with_fields(ended_ms=self._clock_ms(), progress=None).merge(result)
            self._recorder.record_state(ended)
            await self._recorder.wait_latest_state_written()
            log.info("a recovery has ended", job=ended.id, user=ended.message.user, result=result.error.reason or "OK")
            self.job = ended
            self.feed.publish(ended)
        except JobTakenOver:
            log.warning("another coordinator has taken over a recovery", job=self.job.id)
        finally:
            self._recorder.stop()

    async def _run_attempts(self) -> Recovery:
        """Return the final state, with the report or the error."""
        result = _build_failure(RecoveryInterrupted(detail=f"its coordinator has ended {MAX_ATTEMPTS} times"))
        while (report := await self._settle(self.job.message.attempts - 1)) is None:
            if self.job.message.cancelling or self.job.message.attempts > MAX_ATTEMPTS:
                return self._describe_failure(result)
            result = await self._run_attempt()
            if result.state == RECOVERY_STATE_SUCCEEDED:
                return result
            # A whole database starts again if the cluster was away, because its hidden database is unknown then.
            if not self._is_whole or error_from_message(result.error).scope is not Scope.CLUSTER:
                if (report := await self._settle(self.job.message.attempts)) is None:
                    return self._describe_failure(result)
                break
            self._update(attempts=self.job.message.attempts + 1)
            self._recorder.record_state(self.job)
            await self._recorder.wait_latest_state_written()
        return Recovery(state=RECOVERY_STATE_SUCCEEDED, report=report)

    async def _run_attempt(self) -> Recovery:
        result = Recovery()
        try:
            events = self._processes.run(self.job.message, self._document, self._stop)
            async with contextlib.aclosing(events):
                async for event in events:
                    if event.recovery.state != RECOVERY_STATE_UNSPECIFIED:
                        result = event.recovery
                    elif event.recovery.writing:
                        self._update(writing=True)
                    elif event.recovery.version_floor:
                        self._update(version_floor=event.recovery.version_floor, start_index=event.recovery.start_index)
                        self._recorder.record_state(self.job)
                    else:
                        self._update(progress=event.recovery.progress)
        except QuiesceError as error:
            if result.state == RECOVERY_STATE_UNSPECIFIED:
                return _build_failure(error)
        return result

    async def _settle(self, last_number: int) -> RecoveryReport | None:
        """Fence the attempts at a whole database up to a number. Return the report if one of them has succeeded."""
        if not self._is_whole or not last_number:
            return None
        self._update(progress=RecoveryProgress(step="clean"))
        while True:
            try:
                return await settle_attempts(self._client, self.job.message.request, self.job.id, last_number)
            except QuiesceError as error:
                # Only the cluster knows whether the job has succeeded. So the job runs until the cluster answers.
                log.warning("the outcome of a recovery is not known yet", job=self.job.id, error=error.message())
                await asyncio.sleep(_RETRY_PAUSE_S)

    def _describe_failure(self, result: Recovery) -> Recovery:
        """Return the end of a job that has failed or is cancelled. Its error says whether anything was changed."""
        recovery, error = self.job.message, error_from_message(result.error)
        detail = (
            error.fields["detail"] if isinstance(error, RecoveryInterrupted) else error.describe_as_cause().rstrip(".")
        )
        if recovery.writing and not self._is_whole:
            # Only an engine that ran from the start, and has ended by itself, knows what is written.
            is_killed = isinstance(error, RecoveryInterrupted | RecoveryTooLarge)
            if is_killed or error.scope is Scope.CLUSTER or recovery.cancelling or recovery.attempts > 1:
                error = RecoveryUnfinished(
                    job_id=recovery.id, detail="it was cancelled" if recovery.cancelling else detail
                )
        elif recovery.cancelling:
            error = RecoveryCancelled(job_id=recovery.id)
        elif error.scope is Scope.CLUSTER:
            error = RecoveryInterrupted(detail=f"the cluster did not answer ({error.reason()})")
        return Recovery(
            state=RECOVERY_STATE_CANCELLED if recovery.cancelling else RECOVERY_STATE_FAILED,
            error=error_to_message(error, shows_records=result.error.shows_records),
        )


def _build_failure(error: QuiesceError) -> Recovery:
    return Recovery(state=RECOVERY_STATE_FAILED, error=error_to_message(error))
