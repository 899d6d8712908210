"""The jobs of recoveries and undos.

The number of the attempt in the job's document also fences the child process, which reads it before each change. One
late write of a part may still arrive, but it expects the versions that it has read. See docs/decisions/0170.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

import structlog

from quiesce import reasons
from quiesce.client import AsyncClient
from quiesce.client.coordinator.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import FailedAfterChange, NotApplied, QuiesceError, Scope, WrongCluster, is_error
from quiesce.limits import RECOVERIES
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import JOB_KIND_RECOVERY, JOB_STATE_RUNNING, JOB_STATE_SUCCEEDED, JOB_STATE_UNSPECIFIED, Job
from quiesce.v1.recovery_job_pb2 import (
    ON_CONFLICT_FAIL,
    ON_CONFLICT_UNSPECIFIED,
    RecoverRequest,
    Recovery,
    RecoveryProgress,
    RecoveryReport,
)
from quiesce_coordinator.cluster_state.job_store import JobStore, is_running
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.progress import count_recovered_records
from quiesce_coordinator.jobs.recovery.process import RecoveryProcesses
from quiesce_coordinator.jobs.results import build_failure, build_job_error
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.recovery.hidden import (
    drop_hidden_databases,
    format_hidden_name,
    get_target_database,
    is_whole_database,
    list_hidden_names,
    settle_attempts,
)
from quiesce_core.server.shares import PRINCIPAL, SOLE_USER, AdmissionController, Pool, Slot
from quiesce_core.snapshot.lineage import Lineage

log = structlog.get_logger("recovery")

# A job that ends each coordinator or cluster that runs it must not be repeated for ever.
MAX_ATTEMPTS = 5
_RETRY_PAUSE_S = 1.0
# A fenced attempt may still create its hidden database. A restored cluster may have one from its snapshot.
_SWEEP_INTERVAL_S = 30.0


def build_recovery_job(request: RecoverRequest, user: str) -> Job:
    """Return the job for a request."""
    return Job(kind=JOB_KIND_RECOVERY, user=user, request_id=request.request_id, recovery=Recovery(request=request))


class RecoveryHandler(JobHandler):
    """Admits and runs recoveries. `admission` gets the pools of jobs and dry runs."""

    def __init__(self, client: AsyncClient, processes: RecoveryProcesses, admission: AdmissionController) -> None:
        self.store = JobStore(client, JOB_KIND_RECOVERY)
        self.processes = processes
        self._client = client
        self._job_slots = admission.create_pool("recoveries", RECOVERIES, _build_refusal)
        self._dry_run_slots = admission.create_pool("dry_runs", RECOVERIES, _build_refusal)

    async def prepare(self, job: Job) -> None:
        """Choose the snapshot. Raises WrongCluster, and the errors of `RecoveryProcesses.choose_snapshot`."""
        request = job.recovery.request
        lineage = Lineage.from_member_list((await self._client.admin.members()).proto)
        if request.expected_cluster_id not in ("", lineage.cluster_id):
            raise WrongCluster(actual=lineage.cluster_id, expected=request.expected_cluster_id)
        await self.processes.choose_snapshot(request, lineage, job.user)
        job.id = "" if request.dry_run else RECOVERY_ID_PREFIX + generate_id()

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:
        """Raise RecoveryRefused if another recovery writes the same database."""
        database = get_target_database(job.recovery.request)
        for other in filter(is_running, jobs):
            if get_target_database(other.recovery.request) == database:
                raise reasons.recovery_refused(detail=f"{other.id} writes database `{database}`")
        _continue_unfinished_job(job.recovery, jobs)

    def hold_resources(self, job: Job, resources: contextlib.ExitStack) -> None:
        """Take a slot and the uploaded file. Raises RecoveryRefused if the caller has used up its share."""
        if job.attempts == 1:
            resources.enter_context(self._job_slots.acquire(PRINCIPAL.get()))
        else:
            # The job was admitted before. Its user's roles are unknown here, so it leaves the reserve free.
            slot = resources.enter_context(Slot(self._job_slots, SOLE_USER._replace(name=job.user or SOLE_USER.name)))
            self._job_slots.set_amount(slot, 1)
        resources.callback(self.processes.uploads.hold_for_job(job.recovery.request.upload_id))

    @contextlib.asynccontextmanager
    async def admit_dry_run(self, job: Job) -> AsyncIterator[None]:
        """Complete the first state of a dry run, and count the dry run while the block runs."""
        await self.prepare(job)
        with self._dry_run_slots.acquire(PRINCIPAL.get()):
            job.state, job.started_ms, job.attempts = JOB_STATE_RUNNING, clock_ms(), 1
            _continue_unfinished_job(job.recovery, [entry.value for entry in await self.store.list_newest_first()])
            yield

    async def sweep_hidden_databases(self) -> None:
        """Drop the hidden databases that no running attempt uses, until cancelled."""
        while True:
            try:
                # The databases come first: an attempt is recorded before its database is created.
                if hidden_names := await list_hidden_names(self._client):
                    jobs = [entry.value for entry in await self.store.list_newest_first()]
                    used_names = {format_hidden_name(job.id, job.attempts) for job in jobs if is_running(job)}
                    await drop_hidden_databases(self._client, hidden_names - used_names)
            except QuiesceError:
                await asyncio.sleep(_RETRY_PAUSE_S)
            else:
                await asyncio.sleep(_SWEEP_INTERVAL_S)

    async def run(self, runner: JobRunner) -> Job:
        """Run the job. A cancel kills the process, but the job still succeeds if the process has done its work."""
        recovery = runner.job.recovery
        hit_failpoint("recovery.recorded")
        self.processes.uploads.end_call(recovery.request.upload_id)
        # An earlier attempt may have written without a trace in the document.
        recovery.writing = runner.job.attempts > 1
        result = await self._run_attempts(runner)
        hit_failpoint("recovery.settled")
        recovery.ClearField("progress")
        return result

    async def _run_attempts(self, runner: JobRunner) -> Job:
        job = runner.job
        result = build_failure(reasons.recovery_interrupted(detail=f"its coordinator has ended {MAX_ATTEMPTS} times"))
        while (report := await self._settle(runner, job.attempts - 1)) is None:
            if job.cancelling or job.attempts > MAX_ATTEMPTS:
                return _describe_failure(job, result)
            result = await self._run_attempt(runner)
            if result.state == JOB_STATE_SUCCEEDED:
                return result
            # A whole database starts again if the cluster was away, because its hidden database is unknown then.
            if not is_whole_database(job.recovery.request) or build_job_error(result).scope is not Scope.CLUSTER:
                if (report := await self._settle(runner, job.attempts)) is None:
                    return _describe_failure(job, result)
                break
            await runner.begin_next_attempt()
        return Job(state=JOB_STATE_SUCCEEDED, recovery=Recovery(report=report))

    async def _run_attempt(self, runner: JobRunner) -> Job:
        result = Job()
        recovery = runner.job.recovery
        try:
            events = self.processes.run(runner.job, runner.document.rid, runner.cancellation)
            async with contextlib.aclosing(events):
                async for event in events:
                    if event.job.state != JOB_STATE_UNSPECIFIED:
                        result = event.job
                        continue
                    runner.report_repository_wait(
                        event.job.progress.repository_wait if event.job.HasField("progress") else None
                    )
                    if event.job.recovery.HasField("progress"):
                        recovery.ClearField("progress")
                    recovery.MergeFrom(event.job.recovery)
                    if event.job.recovery.version_floor:
                        runner.save()
                    else:
                        runner.publish_progress(count_recovered_records(runner.job))
        except QuiesceError as error:
            if result.state == JOB_STATE_UNSPECIFIED:
                return build_failure(error)
        return result

    async def _settle(self, runner: JobRunner, last_number: int) -> RecoveryReport | None:
        """Fence the attempts at a whole database up to a number. Return the report if one of them has succeeded."""
        job = runner.job
        if not is_whole_database(job.recovery.request) or not last_number:
            return None
        job.recovery.progress.CopyFrom(RecoveryProgress(step="clean"))
        runner.publish_progress(None)
        while True:
            try:
                return await settle_attempts(self._client, job.recovery.request, job.id, last_number)
            except QuiesceError as error:
                # Only the cluster knows whether the job has succeeded. So the job runs until the cluster answers.
                log.warning("the outcome of a recovery is not known yet", job=job.id, error=error.message())
                await asyncio.sleep(_RETRY_PAUSE_S)


def _build_refusal(_pool: Pool, detail: str) -> NotApplied:
    return reasons.recovery_refused(detail=detail)


def _continue_unfinished_job(recovery: Recovery, jobs: Sequence[Job]) -> None:
    """Let a recovery inherit from the unfinished job that it continues, if any. `jobs` begin with the newest."""

    def identify_part(request: RecoverRequest) -> tuple[object, ...]:
        return request.snapshot_id, request.point.position, get_target_database(request), request.selection

    for job in (job for job in jobs if identify_part(job.recovery.request) == identify_part(recovery.request)):
        if job.state == JOB_STATE_SUCCEEDED:
            return
        if job.error.reason in (reasons.recovery_unfinished.reason, FailedAfterChange.reason):
            earlier = job.recovery
            # Another rule asks for another result, unless it answers a conflict that has stopped the job.
            if earlier.request.on_conflict in (recovery.request.on_conflict, ON_CONFLICT_UNSPECIFIED, ON_CONFLICT_FAIL):
                recovery.version_floor = earlier.version_floor
                recovery.start_index = earlier.start_index
            return


def _describe_failure(job: Job, result: Job) -> Job:
    """Return the end of a job that has failed or is cancelled. Its error says whether anything was changed."""
    error = build_job_error(result)
    detail = (
        error.fields["detail"]
        if is_error(error, reasons.recovery_interrupted)
        else error.describe_as_cause().rstrip(".")
    )
    if job.recovery.writing and not is_whole_database(job.recovery.request):
        # Only an engine that ran from the start, and has ended by itself, knows what is written.
        is_killed = is_error(error, reasons.recovery_interrupted, reasons.recovery_too_large)
        if is_killed or error.scope is Scope.CLUSTER or job.cancelling or job.attempts > 1:
            error = reasons.recovery_unfinished(job_id=job.id, detail="it was cancelled" if job.cancelling else detail)
    elif job.cancelling:
        error = reasons.recovery_cancelled(job_id=job.id)
    elif error.scope is Scope.CLUSTER:
        error = reasons.recovery_interrupted(detail=f"the cluster did not answer ({error.reason})")
    return build_failure(error, cancelled=job.cancelling, shows_records=result.error.shows_records)
