"""Connects recoveries and undos to the job manager, and decides whether to retry a failed attempt.

A whole database is loaded under a hidden name, and published only when it is complete. Partial recoveries and undos
write directly to the live database, so a failure can leave them half done.

The attempt number in the stored job also fences the child process, which reads it before each change. One late write
of a partial recovery can still arrive, but it is conditional on the record versions that the process read. See
docs/decisions/0170.
"""

import contextlib
from collections.abc import AsyncIterator, Sequence

import structlog

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.client.coordinator.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import (
    FailedAfterChange,
    NotApplied,
    QuiesceError,
    RecoveryCancelled,
    RecoveryInterrupted,
    RecoveryRefused,
    RecoveryTooLarge,
    RecoveryUnfinished,
    Scope,
    WrongCluster,
)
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
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.progress import count_recovered_records
from quiesce_coordinator.jobs.recovery.process import RecoveryProcesses
from quiesce_coordinator.jobs.recovery.unfinished import select_unfinished_undo
from quiesce_coordinator.jobs.results import build_failure, build_job_error
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import retry, run_periodically
from quiesce_core.recovery.hidden import (
    drop_hidden_databases,
    format_hidden_name,
    get_target_database,
    is_whole_database,
    list_hidden_names,
    settle_attempts,
)
from quiesce_core.server.access import get_caller_grant
from quiesce_core.server.daemon_client import DaemonClient
from quiesce_core.server.shares import PRINCIPAL, SOLE_USER, AdmissionController, Pool, Slot
from quiesce_core.snapshot.lineage import Lineage
from quiesce_core.snapshot.manifest import LATEST

log = structlog.get_logger("recovery")

# A job that crashes every coordinator or cluster that runs it must not be retried forever.
MAX_ATTEMPTS = 5
# Unused hidden databases are dropped periodically, because a fenced attempt can still create one, and a restored
# cluster can inherit one from its snapshot.
_SWEEP_INTERVAL_S = 30.0


def build_recovery_job(request: RecoverRequest, user: str) -> Job:
    """Build a new recovery job to pass to `JobManager.start`."""
    return Job(kind=JOB_KIND_RECOVERY, user=user, request_id=request.request_id, recovery=Recovery(request=request))


class RecoveryHandler(JobHandler):
    """Admits and runs recoveries. Jobs and dry runs are limited by separate admission pools."""

    def __init__(self, client: DaemonClient, processes: RecoveryProcesses, admission: AdmissionController) -> None:
        self.store = JobStore(client, JOB_KIND_RECOVERY)
        self.processes = processes
        self._client = client
        self._job_slots = admission.create_pool("recoveries", RECOVERIES, _build_refusal)
        self._dry_run_slots = admission.create_pool("dry_runs", RECOVERIES, _build_refusal)

    async def prepare(self, job: Job) -> None:
        """Resolve the snapshot, and assign the job id. Raises WrongCluster, or any error from `choose_snapshot`."""
        request = job.recovery.request
        lineage = Lineage.from_member_list((await self._client.admin.members()).proto)
        if request.expected_cluster_id not in ("", lineage.cluster_id):
            raise WrongCluster(actual=lineage.cluster_id, expected=request.expected_cluster_id)
        if request.undo.finish:
            await select_unfinished_undo(self._client, request)
        means_latest = request.snapshot_id in ("", LATEST) or request.protects_later_writes
        await self.processes.choose_snapshot(request, lineage, job.user)
        is_in_place = get_target_database(request) == request.database
        is_plain_snapshot = not (request.HasField("point") or request.upload_id)
        request.protects_later_writes = means_latest and is_in_place and is_plain_snapshot
        # Only the child process finds out which database had the name, because it reads the archived changes.
        if (grant := get_caller_grant(request.database)) is not None:
            job.recovery.grant.CopyFrom(grant)
        job.id = "" if request.dry_run else RECOVERY_ID_PREFIX + generate_id()

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:
        """Raise RecoveryRefused if another recovery is writing to the same database."""
        database = get_target_database(job.recovery.request)
        for other in filter(is_unfinished, jobs):
            if get_target_database(other.recovery.request) == database:
                raise RecoveryRefused(detail=f"{other.id} is already writing to database `{database}`")
        _continue_unfinished_job(job.recovery, jobs)

    def hold_resources(self, job: Job, resources: contextlib.ExitStack) -> None:
        """Acquire a job slot, and hold the uploaded file. Raises RecoveryRefused if the caller's share is used up."""
        if job.attempts == 1:
            resources.enter_context(self._job_slots.acquire(PRINCIPAL.get()))
        else:
            # A job that is taken over was already admitted, so it gets a slot unconditionally. Its user's roles are
            # unknown here, so the slot does not come from the pool's reserve.
            principal = SOLE_USER._replace(name=job.user or SOLE_USER.name)
            slot = resources.enter_context(Slot(self._job_slots, principal))
            self._job_slots.set_amount(slot, 1)
        release_upload = self.processes.uploads.hold_for_job(job.recovery.request.upload_id)
        resources.callback(release_upload)

    @contextlib.asynccontextmanager
    async def admit_dry_run(self, job: Job) -> AsyncIterator[None]:
        """Initialize the job state for a dry run, and hold a dry run slot while the block runs."""
        await self.prepare(job)
        with self._dry_run_slots.acquire(PRINCIPAL.get()):
            job.state = JOB_STATE_RUNNING
            job.started_ms = clock_ms()
            job.attempts = 1
            _continue_unfinished_job(job.recovery, [entry.value for entry in await self.store.list_newest_first()])
            yield

    async def sweep_hidden_databases(self) -> None:
        """Periodically drop the hidden databases that no running attempt uses. Runs until cancelled."""
        await run_periodically(self._drop_unused_databases, _SWEEP_INTERVAL_S, errors=QuiesceError)

    async def _drop_unused_databases(self) -> None:
        # List the databases before the jobs. An attempt is stored before it creates its database, so this order never
        # makes a new database look unused.
        if hidden_names := await list_hidden_names(self._client):
            jobs = [entry.value for entry in await self.store.list_newest_first()]
            used_names = {format_hidden_name(job.id, job.attempts) for job in jobs if is_unfinished(job)}
            await drop_hidden_databases(self._client, hidden_names - used_names)

    async def run(self, runner: JobRunner) -> Job:
        """Run the job. Cancelling it kills the process, but the job still succeeds if the work was already done."""
        recovery = runner.job.recovery
        hit_failpoint("recovery.recorded")
        self.processes.uploads.end_call(recovery.request.upload_id)
        # An earlier attempt may have written records without this being stored in the job, so assume that it did.
        recovery.writing = runner.job.attempts > 1
        result = await self._run_attempts(runner)
        hit_failpoint("recovery.settled")
        recovery.ClearField("progress")
        return result

    async def _run_attempts(self, runner: JobRunner) -> Job:
        """Run attempts until the recovery succeeds or fails permanently, and return the job's result.

        A whole database is loaded under a hidden name, and then published under its real name. Only this kind of
        recovery is retried, and only after a cluster outage, which leaves the hidden database in an unknown state.

        An attempt that seemed to fail may have published the database, or may still do so. `_fence_and_find_report`
        stops the attempts up to `last_number` from publishing, and returns a report if one already did. It runs before
        each attempt, since the job may come from another coordinator, and again before a failure is reported.
        """
        job = runner.job
        # The failure to report if takeovers have already used up all attempts.
        detail = f"the coordinator running it stopped {MAX_ATTEMPTS} times"
        result = build_failure(RecoveryInterrupted(detail=detail))
        while True:
            report = await self._fence_and_find_report(runner, last_number=job.attempts - 1)
            if report is not None:
                return _build_success(report)
            if job.cancelling or job.attempts > MAX_ATTEMPTS:
                return _build_final_failure(job, result)

            result = await self._run_attempt(runner)
            if result.state == JOB_STATE_SUCCEEDED:
                return result
            should_retry = is_whole_database(job.recovery.request) and build_job_error(result).scope is Scope.CLUSTER
            if not should_retry:
                break
            await runner.begin_next_attempt()

        report = await self._fence_and_find_report(runner, last_number=job.attempts)
        return _build_final_failure(job, result) if report is None else _build_success(report)

    async def _run_attempt(self, runner: JobRunner) -> Job:
        """Run one child process, copy its progress into the job, and return its result."""
        result = Job()
        try:
            events = self.processes.run(runner.job, runner.document.rid, runner.cancellation)
            async with contextlib.aclosing(events):
                async for event in events:
                    if event.job.state == JOB_STATE_UNSPECIFIED:
                        _apply_child_progress(runner, event.job)
                    else:
                        result = event.job
        except QuiesceError as error:
            # An error during cleanup must not replace a result that the child already reported.
            if result.state == JOB_STATE_UNSPECIFIED:
                return build_failure(error)
        return result

    async def _fence_and_find_report(self, runner: JobRunner, last_number: int) -> RecoveryReport | None:
        """Fence the attempts up to `last_number`, and return the report if one of them published its database.

        This applies only to the recovery of a whole database. For other jobs, it returns None.
        """
        job = runner.job
        if not is_whole_database(job.recovery.request) or not last_number:
            return None
        job.recovery.progress.CopyFrom(RecoveryProgress(step="clean"))
        runner.publish_progress(None)
        # The outcome can only be read from the cluster, so keep retrying until the cluster is available.
        return await retry(
            lambda: settle_attempts(self._client, job.recovery.request, job.id, last_number),
            QuiesceError,
            warning="the outcome of a recovery is not known yet",
            log_fields={"job": job.id},
        )


def _apply_child_progress(runner: JobRunner, update: Job) -> None:
    """Merge a partial job state from the child process into the running job."""
    runner.report_repository_wait(update.progress.repository_wait if update.HasField("progress") else None)
    recovery = runner.job.recovery
    if update.recovery.HasField("progress"):
        # Merging alone would keep the old value of any counter that is now zero.
        recovery.ClearField("progress")
    recovery.MergeFrom(update.recovery)
    if update.recovery.version_floor:
        # The child does not continue until this value is stored.
        runner.save()
    else:
        runner.publish_progress(count_recovered_records(runner.job))


def _build_success(report: RecoveryReport) -> Job:
    return Job(state=JOB_STATE_SUCCEEDED, recovery=Recovery(report=report))


def _build_refusal(_pool: Pool, detail: str) -> NotApplied:
    return RecoveryRefused(detail=detail)


def _continue_unfinished_job(recovery: Recovery, jobs: Sequence[Job]) -> None:
    """If `recovery` repeats a job that was left half done, copy that job's `version_floor` and `start_index` into it.

    These values let the new job recognize the records that were already written. `jobs` must be sorted newest first.
    """

    def identify_part(request: RecoverRequest) -> tuple[object, ...]:
        return request.snapshot_id, request.point.position, get_target_database(request), request.selection

    for job in jobs:
        if identify_part(job.recovery.request) != identify_part(recovery.request):
            continue
        if job.state == JOB_STATE_SUCCEEDED:
            return
        if job.error.reason in (RecoveryUnfinished.reason, FailedAfterChange.reason):
            earlier = job.recovery
            # A different conflict rule asks for a different result, unless the earlier rule was to stop at conflicts.
            if earlier.request.on_conflict in (recovery.request.on_conflict, ON_CONFLICT_UNSPECIFIED, ON_CONFLICT_FAIL):
                recovery.version_floor = earlier.version_floor
                recovery.start_index = earlier.start_index
            return


def _build_final_failure(job: Job, result: Job) -> Job:
    """Return the result of a failed or cancelled job, with an error that tells the user whether data was changed.

    `result` is the failure of the last attempt.
    """
    error = build_job_error(result)
    detail = error.fields["detail"] if isinstance(error, RecoveryInterrupted) else error.describe_as_cause().rstrip(".")

    may_have_changed_data = job.recovery.writing and not is_whole_database(job.recovery.request)
    if may_have_changed_data:
        # The error accounts for all writes only if this was the first attempt, and it stopped by itself.
        is_killed = isinstance(error, RecoveryInterrupted | RecoveryTooLarge)
        if is_killed or error.scope is Scope.CLUSTER or job.cancelling or job.attempts > 1:
            error = RecoveryUnfinished(job_id=job.id, detail="it was cancelled" if job.cancelling else detail)
    elif job.cancelling:
        error = RecoveryCancelled(job_id=job.id)
    elif error.scope is Scope.CLUSTER:
        error = RecoveryInterrupted(detail=f"the cluster did not answer ({error.reason})")
    return build_failure(error, cancelled=job.cancelling, shows_records=result.error.shows_records)
