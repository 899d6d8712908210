"""The gRPC services `Jobs`, `Backups` and `Drills`, and what a caller may see of a job."""
# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import copy
import time
from collections.abc import AsyncGenerator, AsyncIterator

from quiesce import reasons
from quiesce.errors import DeadlineExceeded, InvalidRequest, suppress_errors
from quiesce.v1 import (
    backup_job_pb2,
    backups_pb2,
    backups_pb2_grpc,
    drills_pb2,
    drills_pb2_grpc,
    jobs_pb2,
    jobs_pb2_grpc,
)
from quiesce.v1.access_pb2 import RIGHT_BACKUP, RIGHT_READ, RIGHT_RESTORE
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
from quiesce_coordinator.jobs.drill.assertions import assertions_from_messages
from quiesce_coordinator.jobs.drill.drill_handler import build_drill_job
from quiesce_coordinator.jobs.manager import JobManager
from quiesce_coordinator.jobs.recovery.model import hide_record_values
from quiesce_coordinator.jobs.results import build_job_error
from quiesce_coordinator.upkeep.scheduler import Scheduler
from quiesce_core.recovery.hidden import get_target_database
from quiesce_core.server.access import CALLER, record_started_job, require_right
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context

JOBS_SERVICE = jobs_pb2.DESCRIPTOR.services_by_name["Jobs"].full_name
BACKUPS_SERVICE = backups_pb2.DESCRIPTOR.services_by_name["Backups"].full_name
DRILLS_SERVICE = drills_pb2.DESCRIPTOR.services_by_name["Drills"].full_name
_CANCEL_RIGHTS = {JOB_KIND_BACKUP: RIGHT_BACKUP, JOB_KIND_RECOVERY: RIGHT_RESTORE}
_DRILL_START_TIMEOUT_S = 10.0
_POLL_S = 0.05


class JobsService(jobs_pb2_grpc.JobsServicer):
    """Implements `Jobs` of jobs.proto."""

    def __init__(self, jobs: JobManager) -> None:
        self._jobs = jobs

    async def Watch(self, request: JobRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Follow a job from its current state to its end."""
        await self._find_visible(request)
        async for progress in stream_job(self._jobs, request.job_id):
            yield progress

    async def Cancel(self, request: JobRequest, context: Context) -> Job:
        """Cancel a job, and answer when it has ended."""
        if request.kind in _CANCEL_RIGHTS:
            require_right(_CANCEL_RIGHTS[request.kind])
        job = await self._find_visible(request)
        if job.kind not in _CANCEL_RIGHTS:
            raise InvalidRequest(detail=f"{job.id} is a restore drill, which cannot be cancelled")
        require_right(_CANCEL_RIGHTS[job.kind])
        async for state in self._jobs.follow(job.id, cancel_reason="requested by a client"):
            job = state
        return redact_job(job)

    async def Get(self, request: JobRequest, context: Context) -> Job:
        """Return a job with its event log."""
        return redact_job(await self._find_visible(request))

    async def List(self, request: ListJobsRequest, context: Context) -> ListJobsResponse:
        """List the jobs that the caller may see, newest first."""
        jobs = list(filter(_is_visible, await self._jobs.list_jobs(request.kind)))[: request.limit or None]
        page, token = paginate(request, map(_summarize_job, jobs), lambda job: job.id)
        return ListJobsResponse(jobs=page, next_page_token=token)

    async def _find_visible(self, request: JobRequest) -> Job:
        job = await self._jobs.find_job(request.job_id, request.kind)
        if not _is_visible(job):
            raise reasons.unknown_job(job_id=job.id)
        return job


class BackupsService(backups_pb2_grpc.BackupsServicer):
    """Implements `Backups` of backups.proto."""

    def __init__(self, jobs: JobManager, handler: BackupHandler) -> None:
        self._jobs = jobs
        self._handler = handler

    async def Create(self, request: backup_job_pb2.CreateBackupRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a backup and follow it to its end."""
        async for progress in stream_job(self._jobs, await self._jobs.start(build_backup_job(request))):
            yield progress

    async def Preview(self, request: backups_pb2.PreviewBackupRequest, context: Context) -> backups_pb2.BackupPreview:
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
            for candidate in await self._handler.preview_candidates(request)
        ]
        return backups_pb2.BackupPreview(candidates=candidates)


class DrillsService(drills_pb2_grpc.DrillsServicer):
    """Implements `Drills` of drills.proto."""

    def __init__(self, jobs: JobManager, scheduler: Scheduler) -> None:
        self._jobs = jobs
        self._scheduler = scheduler

    async def Run(self, request: RunDrillRequest, context: Context) -> AsyncIterator[JobProgress]:
        """Start a drill and follow it to its end."""
        if request.policy:
            if request.repository or request.snapshot_id:
                raise InvalidRequest(detail="a restore drill needs either a policy or a snapshot, not both")
            if request.assertions:
                raise InvalidRequest(detail="the restore drill of a policy checks the assertions of the policy")
            job_id = await self._wait_for_start(await self._scheduler.start_manual_drill(request.policy))
        else:
            assertions_from_messages(request.assertions)
            job_id = await self._jobs.start(build_drill_job(request))
        async for progress in stream_job(self._jobs, job_id):
            yield progress

    async def _wait_for_start(self, job_id: str) -> str:
        deadline_s = time.monotonic() + _DRILL_START_TIMEOUT_S
        while time.monotonic() < deadline_s:
            with suppress_errors(reasons.unknown_job):
                return (await self._jobs.find_job(job_id, JOB_KIND_DRILL)).id
            await asyncio.sleep(_POLL_S)
        # The drill will start when the running drill has ended, or when the cluster answers.
        raise DeadlineExceeded(operation=f"The start of restore drill {job_id}", seconds=f"{_DRILL_START_TIMEOUT_S:g}")


async def stream_job(jobs: JobManager, job_id: str) -> AsyncGenerator[JobProgress, None]:
    """Yield the progress of a job as the caller may see it. After the end, raise the job's error if it has one."""
    record_started_job(job_id)
    messages = ProgressMessages()
    async for job in jobs.follow(job_id):
        if message := messages.build_message(_summarize_job(job), time.monotonic()):
            yield message
        if job.HasField("error"):
            raise build_job_error(redact_job(job))


def may_read_records() -> bool:
    """Return whether the caller may see the values of records."""
    caller = CALLER.get()
    return caller is None or RIGHT_READ in caller.rights


def redact_job(job: Job) -> Job:
    """Return a copy of a job as the caller may see it, with the text of its error."""
    job = copy.deepcopy(job)
    # With the digest, a caller could test guesses of the hidden parts.
    job.ClearField("request_digest")
    if job.kind == JOB_KIND_BACKUP:
        # The caller may be limited to other databases.
        job.backup.request.ClearField("databases")
    elif job.kind == JOB_KIND_DRILL:
        job.drill.ClearField("assertions")
    elif not may_read_records():
        hide_record_values(job)
    if job.HasField("error"):
        job.error.message = build_job_error(job).message()
    return job


def _is_visible(job: Job) -> bool:
    caller = CALLER.get()
    request = job.recovery.request
    if caller is None or job.kind != JOB_KIND_RECOVERY:
        return True
    return all(map(caller.can_use_database, (request.database, get_target_database(request))))


def _summarize_job(job: Job) -> Job:
    """Return a job as the caller may see it, without the long series of latencies."""
    job = redact_job(job)
    if job.backup.clients.timeline:
        job.backup.clients.ClearField("timeline")
    return job
