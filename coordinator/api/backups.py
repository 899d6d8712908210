"""The gRPC service `quiesce.v1.Backups`."""

# gRPC determines the names and arguments of the handlers.
# ruff: noqa: N802, ARG002

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from coordinator.jobs.backup.jobs import BackupJobManager
from coordinator.jobs.backup.model import BackupJob, job_to_message
from coordinator.jobs.backup.runner import BackupRunner
from quiesce.v1 import backup_pb2, backup_pb2_grpc
from quiesce_core.server.admission import paginate
from quiesce_core.server.calls import Context

BACKUPS_SERVICE = backup_pb2.DESCRIPTOR.services_by_name["Backups"].full_name


class BackupsService(backup_pb2_grpc.BackupsServicer):
    """Implements `Backups` of backup.proto.

    Args:
        jobs: the backup jobs.
        locate: returns the path of the repository that a request names.
    """

    def __init__(self, *, jobs: BackupJobManager, locate: Callable[[str], str]) -> None:
        self._jobs = jobs
        self._locate = locate

    async def Create(
        self, request: backup_pb2.CreateBackupRequest, context: Context
    ) -> AsyncIterator[backup_pb2.JobProgress]:
        """Start a backup and follow it to its end."""
        async for progress in _stream_job_progress(
            await self._jobs.start_backup(request, self._locate(request.repository))
        ):
            yield progress

    async def Preview(self, request: backup_pb2.PreviewBackupRequest, context: Context) -> backup_pb2.BackupPreview:
        """Return which replica a backup would use, and whether it would be drained."""
        candidates = [
            backup_pb2.BackupCandidate(
                node_id=candidate.node_id,
                eligible=candidate.eligible,
                leads=candidate.is_leader,
                reason=candidate.reason,
                drained=candidate.drain,
                drain_reason=candidate.drain_reason,
            )
            for candidate in await self._jobs.preview_candidates(request)
        ]
        return backup_pb2.BackupPreview(candidates=candidates)

    async def Watch(
        self, request: backup_pb2.WatchJobRequest, context: Context
    ) -> AsyncIterator[backup_pb2.JobProgress]:
        """Follow a job from its current state to its end."""
        async for progress in _stream_job_progress(await self._jobs.find_runner_or_ended_job(request.job_id)):
            yield progress

    async def Cancel(self, request: backup_pb2.CancelJobRequest, context: Context) -> backup_pb2.Job:
        """Cancel a job, and answer when it has ended."""
        return job_to_message(await self._jobs.cancel_job(request.job_id, "requested by a client"))

    async def Get(self, request: backup_pb2.GetJobRequest, context: Context) -> backup_pb2.Job:
        """Return a job with its event log."""
        return job_to_message(await self._jobs.find_job(request.job_id))

    async def List(self, request: backup_pb2.ListJobsRequest, context: Context) -> backup_pb2.ListJobsResponse:
        """List jobs, newest first."""
        jobs, token = paginate(
            request, map(_to_list_entry, await self._jobs.list_jobs(request.limit)), lambda job: job.id
        )
        return backup_pb2.ListJobsResponse(jobs=jobs, next_page_token=token)


def _to_list_entry(job: BackupJob) -> backup_pb2.Job:
    message = job_to_message(job)
    if message.HasField("clients"):
        message.clients.ClearField("timeline")
    return message


async def _stream_job_progress(job: BackupRunner | BackupJob) -> AsyncIterator[backup_pb2.JobProgress]:
    """Yield the progress of a job until it has ended. Then raise its error, if it has one."""
    if isinstance(job, BackupRunner):
        async for progress in job.feed.subscribe():
            yield progress
        error = job.detach_error or job.job.build_error()
    else:
        yield backup_pb2.JobProgress(job=job_to_message(job))
        error = job.build_error()
    if error is not None:
        raise error
