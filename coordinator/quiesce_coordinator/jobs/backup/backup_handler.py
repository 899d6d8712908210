"""Connects backups to the job manager: validates requests, admits one backup at a time, and calls `run_backup`."""

from __future__ import annotations

from collections.abc import Sequence

from quiesce.errors import InvalidRequest, LeaseInUse, WrongCluster
from quiesce.text import clock_ms
from quiesce.v1.backup_job_pb2 import BackupReport, CreateBackupRequest, Drain
from quiesce.v1.backups_pb2 import PreviewBackupRequest
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, Job
from quiesce_coordinator.cluster_state.job_store import JobStore, is_running
from quiesce_coordinator.jobs.backup.attempt import BackupContext, run_backup
from quiesce_coordinator.jobs.backup.cluster import survey_cluster
from quiesce_coordinator.jobs.backup.history import build_criteria
from quiesce_coordinator.jobs.backup.lease import build_lease_owner, release_own_lease
from quiesce_coordinator.jobs.backup.replicas import ReplicaCandidate, rank_candidates
from quiesce_coordinator.jobs.backup.steps import MAX_LEASE_MS, MIN_LEASE_MS, BackupStep, JobTimeouts
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.server.daemon_client import DaemonClient


def build_backup_job(request: CreateBackupRequest) -> Job:
    """Build a new backup job to pass to `JobManager.start`."""
    return Job(
        kind=JOB_KIND_BACKUP, step=BackupStep.CHECK, request_id=request.request_id, backup=BackupReport(request=request)
    )


class BackupHandler(JobHandler):
    """The job handler for backups."""

    def __init__(
        self,
        client: DaemonClient,
        store: JobStore,
        repositories: Repositories,
        lineage_checker: LineageChecker,
        timeouts: JobTimeouts,
    ) -> None:
        self.store = store
        self._client = client
        self._context = BackupContext(
            nodes=client.admin,
            store=store,
            repositories=repositories,
            lineage_checker=lineage_checker,
            timeouts=timeouts,
            get_cluster_id=lambda: client.cluster_id or "",
        )

    async def prepare(self, job: Job) -> None:
        """Validate a new job's request, and fill in its defaults, the job id and the repository address.

        Raises:
            InvalidRequest, UnknownRepository, WrongCluster, UnknownDatabase: the request is rejected.
        """
        request = job.backup.request
        repositories = self._context.repositories
        repository = repositories.get(request.repository)
        request.lease_ms = request.lease_ms or self._context.timeouts.lease_ms
        if not MIN_LEASE_MS <= request.lease_ms <= MAX_LEASE_MS:
            raise InvalidRequest(
                detail=f"lease_ms must be between {MIN_LEASE_MS} and {MAX_LEASE_MS}, but is {request.lease_ms}"
            )
        if request.cluster_id:
            survey = await survey_cluster(self._client.admin)
            if survey.cluster_id != request.cluster_id:
                raise WrongCluster(actual=survey.cluster_id, expected=request.cluster_id)
        await self._check_request(request)

        await repositories.known.load()
        # Create the repository automatically only on first use. Later, an empty directory indicates a missing mount.
        is_first_use = not repository.expected_protection.id
        request.create_repository |= is_first_use
        request.DiscardUnknownFields()
        job.id = job.id or f"job-{generate_id()}"
        job.repository = repository.location

    async def _check_request(self, request: CreateBackupRequest | PreviewBackupRequest) -> None:
        if request.drain not in Drain.values():
            raise InvalidRequest(detail=f"this coordinator does not support the `drain` value {request.drain}")
        # Only a primary takes backups. Otherwise a restore could not determine which cluster has the newest state.
        if (await self._client.system.read_state()).role != CLUSTER_ROLE_PRIMARY:
            raise build_read_only_error(await self._client.admin.get_replication())
        for name in request.databases:
            # Raises UnknownDatabase, before a replica is drained needlessly.
            await self._client.raw.get_definition(name)

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:  # noqa: ARG002
        """Raise LeaseInUse if another backup is running."""
        _check_none_is_running(jobs)

    async def run(self, runner: JobRunner) -> Job:
        """Run the backup, and return its result."""
        return await run_backup(runner, self._context)

    async def hand_over(self, job: Job) -> None:
        """Release the lease, so that the replica returns to service. The next coordinator acquires its own lease."""
        await release_own_lease(self._client.admin, job)

    async def preview_candidates(self, request: PreviewBackupRequest) -> list[ReplicaCandidate]:
        """Return the replicas in the order in which a backup would choose them now.

        Raises:
            LeaseInUse, Unavailable, UnknownDatabase, UnknownNode, ClusterDegraded: a backup would fail with this
                error.
        """
        jobs = [entry.value for entry in await self.store.list_newest_first()]
        _check_none_is_running(jobs)
        await self._check_request(request)
        survey = await survey_cluster(self._client.admin)
        return rank_candidates(survey, build_criteria(request, jobs, clock_ms()))


def _check_none_is_running(jobs: Sequence[Job]) -> None:
    for job in filter(is_running, jobs):
        raise LeaseInUse(
            node_id=job.backup.node_id or None,
            owner=build_lease_owner(job.id),
            reason=f"step {job.step}",
            expires="that job ends",
            job_id=job.id,
        )
