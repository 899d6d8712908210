"""Connects backups to the job manager: validates requests, queues them, and calls `run_backup` for each."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import (
    BackupCancelled,
    PolicyNotResumed,
    QuiesceError,
    RepositoryUnusable,
    UnknownPolicy,
    WrongCluster,
)
from quiesce.text import clock_ms
from quiesce.v1.access_pb2 import RIGHT_BACKUP
from quiesce.v1.backup_job_pb2 import TRIGGER_REQUEST, BackupReport, CreateBackupRequest, Trigger
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_PRIMARY
from quiesce.v1.jobs_pb2 import JOB_KIND_BACKUP, JOB_STATE_QUEUED, Job
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.backup.attempt import BackupContext, run_backup
from quiesce_coordinator.jobs.backup.cluster import survey_cluster
from quiesce_coordinator.jobs.backup.history import build_criteria
from quiesce_coordinator.jobs.backup.lease import release_own_lease
from quiesce_coordinator.jobs.backup.queue import BackupQueue, check_may_wait, has_begun
from quiesce_coordinator.jobs.backup.replicas import ReplicaCandidate, rank_candidates
from quiesce_coordinator.jobs.backup.request import (
    JobPolicy,
    apply_policy,
    describe_retention,
    get_requester,
    validate_request,
)
from quiesce_coordinator.jobs.backup.steps import BackupStep, JobTimeouts
from quiesce_coordinator.jobs.manager import JobHandler, generate_id
from quiesce_coordinator.jobs.results import build_failure
from quiesce_coordinator.jobs.runner import JobCancelled, JobRunner
from quiesce_coordinator.repositories.access import Repositories
from quiesce_coordinator.repositories.lineage import LineageChecker
from quiesce_core.base.cluster_role import build_read_only_error
from quiesce_core.base.waiting import retry, run_periodically
from quiesce_core.server.access import REAUTHORIZE_INTERVAL_S, USER_CALLS, Caller
from quiesce_core.server.daemon_client import DaemonClient


def build_backup_job(request: CreateBackupRequest, user: str = "", trigger: Trigger.ValueType = TRIGGER_REQUEST) -> Job:
    """Build a new backup job to pass to `JobManager.start`. Only the scheduler may pass another `trigger`."""
    return Job(
        kind=JOB_KIND_BACKUP,
        step=BackupStep.CHECK,
        policy=request.policy,
        user=user,
        request_id=request.request_id,
        backup=BackupReport(request=request, trigger=trigger),
    )


class BackupHandler(JobHandler):
    """The job handler for backups. `refuse_reserved` raises an error for a repository of the original cluster."""

    def __init__(
        self,
        client: DaemonClient,
        store: JobStore,
        repositories: Repositories,
        lineage_checker: LineageChecker,
        find_policy: Callable[[str], Awaitable[JobPolicy]],
        refuse_reserved: Callable[[str], Awaitable[None]],
        timeouts: JobTimeouts,
    ) -> None:
        self.store = store
        self._find_policy = find_policy
        self._refuse_reserved = refuse_reserved
        self._queue = BackupQueue()
        # The latest probe of each repository, by address. All jobs that arrive while it runs share it.
        self._probes: dict[str, asyncio.Task[RepositoryUnusable | None]] = {}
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
            InvalidRequest, UnknownPolicy, UnknownRepository, UnknownDatabase, WrongCluster, ReadOnlyCluster: the
                request is rejected.
            PolicyNotResumed, RepositoryOfOriginal: the cluster was restored, and may be only a trial.
        """
        request = job.backup.request
        repositories = self._context.repositories
        if request.cluster_id:
            survey = await survey_cluster(self._client.admin)
            if survey.cluster_id != request.cluster_id:
                raise WrongCluster(actual=survey.cluster_id, expected=request.cluster_id)
        await self._check_is_primary()
        policy = await self._find_policy(request.policy) if request.policy else None
        if policy is not None:
            if policy.is_paused_since_restore:
                raise PolicyNotResumed(policy=request.policy)
            apply_policy(request, policy.spec, repositories)
        await validate_request(request, self._client, repositories)
        # A policy that gets here was resumed or created by an operator, which has the same effect as a confirmation.
        if policy is None and not request.replaces_original:
            await self._refuse_reserved(request.repository)

        await repositories.known.load()
        request.lease_ms = request.lease_ms or self._context.timeouts.lease_ms
        request.DiscardUnknownFields()
        job.id = job.id or f"job-{generate_id()}"
        job.repository = repositories.get(request.repository).location
        job.backup.requested_by = get_requester(job)
        job.backup.is_requested_by_account = bool(job.user and USER_CALLS.get())
        job.backup.retention = describe_retention(request, policy)

    async def _check_is_primary(self) -> None:
        # Only a primary takes backups. Otherwise a restore could not determine which cluster has the newest state.
        if (await self._client.system.read_state()).role != CLUSTER_ROLE_PRIMARY:
            raise build_read_only_error(await self._client.admin.get_replication())

    def admit(self, job: Job, jobs: Sequence[Job]) -> None:
        """Mark the job as queued if another backup has not finished. Raises BackupRunning if it cannot wait."""
        check_may_wait(job, jobs)
        job.backup.requested_ms = job.started_ms
        if any(map(is_unfinished, jobs)):
            job.state = JOB_STATE_QUEUED
            job.step = BackupStep.QUEUE

    async def run(self, runner: JobRunner) -> Job:
        """Wait for the job's turn, run the backup, and return its result."""
        job = runner.job
        try:
            if not has_begun(job):
                await self._wait_for_repository(runner)
            async with self._queue.take_turn(runner) as was_queued:
                if was_queued:
                    timeout_s = self._context.timeouts.recover_ms / 1000
                    await runner.run_step(
                        BackupStep.CHECK,
                        retry(lambda: self._check_again(runner), QuiesceError, when=lambda error: error.retryable),
                        timeout_s,
                    )
                return await run_backup(runner, self._context)
        except JobCancelled:
            return build_failure(BackupCancelled(job_id=job.id), cancelled=True)

    async def _wait_for_repository(self, runner: JobRunner) -> None:
        """Wait until the job's repository responds, because in its turn the job would delay the backups to others.

        Raises:
            RepositoryStalled, RepositoryUnreachable: the repository has not responded for as long as a backup waits.
        """
        location = runner.job.repository
        if location not in self._probes or self._probes[location].done():
            self._probes[location] = asyncio.create_task(self._context.repositories.get(location).find_stall())
        probe = self._probes[location]

        async def wait_for_probe() -> None:
            with runner.outlast_outages(location):
                if stall := await asyncio.shield(probe):
                    raise stall

        # The probe has its own time limits.
        await runner.run_step(runner.job.step, wait_for_probe(), 2 * self._context.timeouts.check_ms / 1000)

    async def _check_again(self, runner: JobRunner) -> None:
        """Read the cluster's role and the job's user and policy again, because they may have changed since."""
        request = runner.job.backup.request
        await self._cancel_unauthorized([runner, *self._queue.list_queued()])
        await self._check_is_primary()
        policy = None
        if request.policy:
            with contextlib.suppress(UnknownPolicy):
                policy = await self._find_policy(request.policy)
        runner.job.backup.retention = describe_retention(request, policy)

    async def sweep_queue(self) -> None:
        """Periodically cancel the queued backups of users who have lost access. Runs until cancelled."""

        async def cancel_unauthorized() -> None:
            # If the cluster is unavailable, each job is still checked when its turn comes.
            with contextlib.suppress(QuiesceError):
                await self._cancel_unauthorized(self._queue.list_queued())

        await run_periodically(cancel_unauthorized, REAUTHORIZE_INTERVAL_S)

    async def _cancel_unauthorized(self, runners: Sequence[JobRunner]) -> None:
        """Cancel the jobs whose users were deleted or locked, or may no longer take backups.

        A job does not depend on the token that requested it, because logging out must not cancel a backup.
        """
        runners = [runner for runner in runners if runner.job.backup.is_requested_by_account]
        if not runners:
            return
        callers = [Caller.from_user(user.proto) for user in await self._client.users.list() if not user.locked]
        allowed_names = {caller.name for caller in callers if RIGHT_BACKUP in caller.rights and not caller.databases}
        for runner in runners:
            if runner.job.user not in allowed_names:
                runner.cancel(f"user `{runner.job.user}` was deleted or locked, or may no longer take backups")

    async def hand_over(self, job: Job) -> None:
        """Release the lease, so that the replica returns to service. The next coordinator acquires its own lease."""
        if job.state != JOB_STATE_QUEUED:
            await release_own_lease(self._client.admin, job)

    async def preview_candidates(self, job: Job) -> list[ReplicaCandidate]:
        """Return the replicas in the order in which a new job would choose them now, without starting the job.

        Raises:
            QuiesceError: the job would be rejected, or would fail when it chooses a replica.
        """
        await self.prepare(job)
        jobs = [entry.value for entry in await self.store.list_newest_first()]
        check_may_wait(job, jobs)
        survey = await survey_cluster(self._client.admin)
        return rank_candidates(survey, build_criteria(job.backup.request, jobs, clock_ms()))
