"""The gRPC services `Jobs`, `Backups` and `Drills`.

The handlers pass jobs to the `JobManager` and stream their progress. A job keeps running if its caller disconnects.
Jobs can contain database names and record values, so every job goes through `redact_job` before a caller sees it.
"""
# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

import contextlib
import copy
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial

from quiesce.durations import FAST_POLL_S
from quiesce.errors import DeadlineExceeded, InvalidRequest, UnknownJob
from quiesce.v1 import (
    backup_job_pb2,
    backups_pb2,
    backups_pb2_grpc,
    drills_pb2,
    drills_pb2_grpc,
    jobs_pb2,
    jobs_pb2_grpc,
)
from quiesce.v1.access_pb2 import RIGHT_BACKUP, RIGHT_READ, RIGHT_RESTORE, RIGHT_RETENTION, RIGHT_SECURITY
from quiesce.v1.drills_pb2 import RunDrillRequest
from quiesce.v1.jobs_pb2 import (
    JOB_KIND_BACKUP,
    JOB_KIND_DRILL,
    JOB_KIND_RECOVERY,
    Job,
    JobProgress,
    JobRequest,
    ListJobsRequest,
    ListJobsResponse,
)
from quiesce_coordinator.api.job_streams import ProgressMessages
from quiesce_coordinator.jobs.backup.backup_handler import BackupHandler, build_backup_job
from quiesce_coordinator.jobs.backup.steps import BackupStep
from quiesce_coordinator.jobs.drill.assertions import assertions_from_messages
from quiesce_coordinator.jobs.drill.drill_handler import build_drill_job
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.recovery.model import HIDDEN_TEXT, hide_record_values
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.scheduling.scheduler import Scheduler
from quiesce_coordinator.visibility import is_selection_visible, restrict_job
from quiesce_core.base.waiting import retry
from quiesce_core.recovery.hidden import get_target_database
from quiesce_core.schema.security import HIDDEN_FROM_OTHERS
from quiesce_core.server.access import CALLER, Caller, has_right, record_started_job, require_right
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context, get_caller_timeout_s
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.short_ids import expand_id

JOBS_SERVICE = jobs_pb2.DESCRIPTOR.services_by_name["Jobs"].full_name
BACKUPS_SERVICE = backups_pb2.DESCRIPTOR.services_by_name["Backups"].full_name
DRILLS_SERVICE = drills_pb2.DESCRIPTOR.services_by_name["Drills"].full_name
_CANCEL_RIGHTS = {JOB_KIND_BACKUP: RIGHT_BACKUP, JOB_KIND_RECOVERY: RIGHT_RESTORE}


class JobsService(jobs_pb2_grpc.JobsServicer):
    """Implements `Jobs` of jobs.proto."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs

    async def Watch(self, request: JobRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Stream the progress of a job until it finishes."""
        job = await self._find_visible(request)
        async for progress in stream_job(self._jobs, job.id):
            yield progress

    async def Cancel(self, request: JobRequest, context: Context) -> Job:
        """Cancel a job, wait until it has stopped, and return its final state."""
        if request.kind in _CANCEL_RIGHTS:
            require_right(_CANCEL_RIGHTS[request.kind])
        job = await self._find_visible(request)
        if job.kind not in _CANCEL_RIGHTS:
            raise InvalidRequest(detail=f"{job.id} is a restore drill, which cannot be cancelled")
        require_right(_CANCEL_RIGHTS[job.kind])
        caller_name = get_caller_name()
        if job.kind == JOB_KIND_BACKUP and job.user != caller_name:
            # The right to take backups must not be enough to stop those of the schedule, or of other users.
            require_right(RIGHT_RETENTION)
        async for state in self._jobs.follow(job.id, cancel_reason=f"requested by {caller_name or 'a client'}"):
            job = state
        return redact_job(job)

    async def Get(self, request: JobRequest, context: Context) -> Job:
        """Return a job with its event log."""
        return redact_job(await self._find_visible(request))

    async def List(self, request: ListJobsRequest, context: Context) -> ListJobsResponse:
        """List the jobs that the caller may see, newest first."""
        with share_validation():
            jobs = [job for job in await self._jobs.list_jobs(request.kind) if _is_visible(job)]
        if request.limit:
            jobs = jobs[: request.limit]
        page, token = paginate(request, map(redact_job, jobs), lambda job: job.id)
        return ListJobsResponse(jobs=page, next_page_token=token)

    async def _find_visible(self, request: JobRequest) -> Job:
        with share_validation():
            job = await self._find_job(request)
        if not _is_visible(job):
            raise UnknownJob(job_id=job.id)
        return job

    async def _find_job(self, request: JobRequest) -> Job:
        with contextlib.suppress(UnknownJob):
            return await self._jobs.find_job(request.job_id, request.kind)
        # Match jobs of all kinds, so that a short id means the same job whichever kind the caller asks for.
        visible_ids = [job.id for job in await self._jobs.list_jobs() if _is_visible(job)]
        return await self._jobs.find_job(expand_id(request.job_id, visible_ids), request.kind)


class BackupsService(backups_pb2_grpc.BackupsServicer):
    """Implements `Backups` of backups.proto. `check_label` raises NameInUse for the name of a restore point."""

    def __init__(self, jobs: JobManager, handler: BackupHandler, check_label: Callable[[str], None]) -> None:
        self._jobs = jobs
        self._check_label = check_label
        self._handler = handler

    async def Create(self, request: backup_job_pb2.CreateBackupRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a backup job, and stream its progress. The docstring of `jobs.backup` traces the path from here."""
        self._check_label(request.label)
        job_id = await self._jobs.start(build_backup_job(request, get_caller_name()))
        async for progress in stream_job(self._jobs, job_id):
            yield progress

    async def Preview(self, request: backup_job_pb2.CreateBackupRequest, context: Context) -> backups_pb2.BackupPreview:
        """Return which replica a backup would use, and whether it would be drained."""
        await self._jobs.wait_ready()
        candidates = [
            backups_pb2.BackupCandidate(
                node_id=candidate.node_id,
                eligible=candidate.eligible,
                leads=candidate.is_leader,
                reason=candidate.reason,
                drained=candidate.drain,
                drain_reason=candidate.drain_reason,
            )
            for candidate in await self._handler.preview_candidates(build_backup_job(request, get_caller_name()))
        ]
        return backups_pb2.BackupPreview(candidates=candidates)


class DrillsService(drills_pb2_grpc.DrillsServicer):
    """Implements `Drills` of drills.proto."""

    def __init__(self, jobs: JobManager, scheduler: Scheduler) -> None:
        self._jobs = jobs
        self._scheduler = scheduler

    async def Run(self, request: RunDrillRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a restore drill for a policy or a snapshot, and stream its progress until it finishes."""
        if request.policy:
            if request.repository or request.snapshot_id:
                raise InvalidRequest(detail="specify either a policy or a snapshot for a restore drill, not both")
            if request.assertions:
                raise InvalidRequest(
                    detail="assertions cannot be specified together with a policy, which defines its own"
                )
            if request.HasField("at"):
                # The policy's status is about its newest snapshot, so the scheduler does not track this drill.
                request.MergeFrom(await self._scheduler.build_drill_request(request.policy))
                job_id = await self._jobs.start(build_drill_job(request, get_caller_name()))
            else:
                job_id = await self._wait_for_start(await self._scheduler.start_manual_drill(request.policy))
        else:
            # Reject invalid assertions before the job is created.
            assertions_from_messages(request.assertions)
            job_id = await self._jobs.start(build_drill_job(request, get_caller_name()))
        async for progress in stream_job(self._jobs, job_id):
            yield progress

    async def _wait_for_start(self, job_id: str) -> str:
        timeout_s = get_caller_timeout_s()
        find_drill = partial(self._jobs.find_job, job_id, JOB_KIND_DRILL)
        try:
            return (await retry(find_drill, UnknownJob, max_pause_s=FAST_POLL_S, timeout_s=timeout_s)).id
        except UnknownJob:
            # The drill stays queued. It starts when the running drill finishes, or when the cluster is available again.
            raise DeadlineExceeded(operation=f"The start of restore drill {job_id}", seconds=f"{timeout_s:g}") from None


async def stream_job(jobs: JobManager, job_id: str) -> AsyncGenerator[JobProgress]:
    """Yield a job's progress, redacted for the caller. If the job fails, raise its error after the last message."""
    record_started_job(job_id)
    messages = ProgressMessages()
    async for job in jobs.follow(job_id):
        if message := messages.build_message(redact_job(job), time.monotonic()):
            yield message
        if job.HasField("error"):
            raise build_job_error(redact_job(job))


def get_caller_name() -> str:
    """Return the name of the calling user, or an empty string if the cluster has no users."""
    caller = CALLER.get()
    return "" if caller is None else caller.name


def redact_job(job: Job) -> Job:
    """Return a copy of a job without the fields that the caller must not see, and with its messages filled in."""
    job = copy.deepcopy(job)
    # The digest would let a caller confirm guesses about the redacted fields.
    job.ClearField("request_digest")
    if job.kind != JOB_KIND_RECOVERY:
        restrict_job(job)
    if job.kind == JOB_KIND_BACKUP:
        # The caller may not have access to these databases.
        job.backup.request.ClearField("databases")
        job.backup.ClearField("is_requested_by_account")
        job.backup.step_description = next((step.description for step in BackupStep if step == job.step), "")
    elif job.kind == JOB_KIND_DRILL:
        job.drill.ClearField("assertions")
    elif not has_right(RIGHT_READ):
        hide_record_values(job, HIDDEN_TEXT)
    elif not job.recovery.closes_security and not has_right(RIGHT_SECURITY):
        hide_record_values(job, HIDDEN_FROM_OTHERS)
    caller = CALLER.get()
    if caller and caller.databases and caller.name != job.user and job.recovery.report.whole_database.suspended_users:
        # These users belong to another customer.
        job.recovery.report.whole_database.ClearField("suspended_users")
    if job.HasField("error"):
        job.error.message = build_job_error(job).message()
    return job


def _is_visible(job: Job) -> bool:
    """Return whether the caller may see a job. A recovery requires access to its source and target databases."""
    caller = CALLER.get()
    request = job.recovery.request
    if caller is None:
        return True
    if job.kind == JOB_KIND_BACKUP:
        return is_selection_visible(job.backup.request.databases)
    if job.kind != JOB_KIND_RECOVERY:
        return True
    target = get_target_database(request)
    if target != request.database and not caller.can_use_database(target):
        return False
    # The source has no id until the job has opened it, or if it comes from another cluster.
    source_id = job.recovery.source_database_id
    return _is_own_recovery(job, caller) or caller.can_use_past_database(request.database, source_id)


def _is_own_recovery(job: Job, caller: Caller) -> bool:
    """Return whether the caller started a job. The name is not enough, because another customer's user may have it."""
    grant = caller.grants.get(job.recovery.request.database)
    if grant is None or job.user != caller.name or not job.recovery.HasField("grant"):
        return False
    return set(job.recovery.grant.database_ids) <= set(grant.database_ids)
