"""Checks and admits the requests for backups. One backup runs at a time."""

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
from quiesce_coordinator.jobs.backup.timeouts import MAX_LEASE_MS, MIN_LEASE_MS, BackupStep, JobTimeouts
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.runner import JobRunner
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.server.daemon_client import DaemonClient


def build_backup_job(request: CreateBackupRequest) -> Job:
    """Return the job for a request."""
    return Job(
        kind=JOB_KIND_BACKUP, step=BackupStep.CHECK, request_id=request.request_id, backup=BackupReport(request=request)
    )


class BackupHandler(JobHandler):
    """The jobs of backups."""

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
            client.admin, store, repositories, lineage_checker, timeouts, lambda: client.cluster_id or ""
        )

    async def prepare(self, job: Job) -> None:
        """Add the defaults. Raises InvalidRequest, UnknownRepository, WrongCluster or UnknownDatabase."""
        request = job.backup.request
        repositories = self._context.repositories
        repository = repositories.get(request.repository)
        request.lease_ms = request.lease_ms or self._context.timeouts.lease_ms
        if not MIN_LEASE_MS <= request.lease_ms <= MAX_LEASE_MS:
            raise InvalidRequest(
                detail=f"lease_ms is {request.lease_ms}, not between {MIN_LEASE_MS} and {MAX_LEASE_MS}"
            )
        if (
            request.cluster_id
            and (actual_id := (await survey_cluster(self._client.admin)).cluster_id) != request.cluster_id
        ):
            raise WrongCluster(actual=actual_id, expected=request.cluster_id)
        await self._check_request(request)
        await repositories.known.load()
        # Where the cluster has used a repository, an empty directory is a missing mount.
        request.create_repository |= not repository.expected_protection.id
        request.DiscardUnknownFields()
        job.id = job.id or f"job-{generate_id()}"
        job.repository = repository.location

    async def _check_request(self, request: CreateBackupRequest | PreviewBackupRequest) -> None:
        if request.drain not in Drain.values():
            raise InvalidRequest(detail=f"drain is {request.drain}, a value that this coordinator does not know")
        # With such a snapshot, a restore could no longer tell which cluster has the newest state.
        replication = await self._client.admin.get_replication()
        if replication.role != CLUSTER_ROLE_PRIMARY:
            raise build_read_only_error(replication)
        for name in request.databases:
            # Check this before a replica is drained in vain.
            await self._client.raw.get_definition(name)

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:  # noqa: ARG002
        """Raise LeaseInUse if another backup runs."""
        _check_none_is_running(jobs)

    async def run(self, runner: JobRunner) -> Job:
        """Make the snapshot."""
        return await run_backup(runner, self._context)

    async def hand_over(self, job: Job) -> None:
        """Return the replica to service. The next coordinator has no use for the lease."""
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
        return rank_candidates(await survey_cluster(self._client.admin), build_criteria(request, jobs, clock_ms()))


def _check_none_is_running(jobs: Sequence[Job]) -> None:
    for job in filter(is_running, jobs):
        raise LeaseInUse(
            node_id=job.backup.node_id or None,
            owner=build_lease_owner(job.id),
            reason=f"step {job.step}",
            expires="that job ends",
            job_id=job.id,
        )
