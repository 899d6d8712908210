"""The backup jobs of the cluster. The leading coordinator runs one at a time, whether or not a client watches it."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Callable, Sequence

import msgspec
import structlog

from coordinator.jobs.backup.cluster import survey_cluster
from coordinator.jobs.backup.effects import BackupEffect
from coordinator.jobs.backup.machine import begin_job, resume_job
from coordinator.jobs.backup.model import (
    MAX_LEASE_MS,
    MIN_LEASE_MS,
    BackupJob,
    BackupRequest,
    BackupStep,
    ClockReading,
    JobFailure,
    JobTimeouts,
    build_lease_owner,
    find_recently_failed_nodes,
)
from coordinator.jobs.backup.replicas import ReplicaCandidate, ReplicaCriteria, drain_from_message, rank_candidates
from coordinator.jobs.backup.runner import BackupRunner
from coordinator.repositories.access import Repositories
from coordinator.repositories.lineage import LineageChecker
from coordinator.state.documents import StoredDocument, define_json_class
from coordinator.state.leadership import Leadership
from coordinator.state.runs import RunStore
from quiesce.client import AsyncClient
from quiesce.errors import (
    BackupFailed,
    ClusterAwaitsRestore,
    InvalidRequest,
    JobTakenOver,
    LeaseInUse,
    QuiesceError,
    RequestIdReused,
    StaleVersion,
    Unavailable,
    UnknownJob,
    UnknownRecord,
    WrongCluster,
)
from quiesce.limits import REQUEST_ID_CHARACTERS
from quiesce.v1.backup_pb2 import CreateBackupRequest, PreviewBackupRequest

log = structlog.get_logger()

JOBS = define_json_class("Job", BackupJob, get_key=lambda job: job.id)
# How many ended jobs are kept.
MAX_ENDED_JOBS = 1_000
RECOVER_PAUSE_S = 1.0
READY_TIMEOUT_S = 5.0
# A caller that sees the end of a job should also find it in the list. Wait for the record, but not longer than this.
FLUSH_TIMEOUT_S = 5.0
# A coordinator that stops shortens its lease to this time. The next coordinator can take the lease over until then.
HAND_OVER_MS = 10_000


class BackupJobManager:
    """Starts, shows, cancels and resumes jobs.

    Args:
        client: the cluster.
        repositories: the repositories.
        timeouts: time limits of jobs, and the default length of a lease.
        clock: returns the time.
        new_snapshot_id: creates a snapshot id.
        addresses: the addresses of the cluster, for messages.
        leadership: whether this coordinator runs the jobs.
    """

    def __init__(
        self,
        *,
        client: AsyncClient,
        repositories: Repositories,
        timeouts: JobTimeouts,
        clock: Callable[[], ClockReading],
        new_snapshot_id: Callable[[], str],
        addresses: str,
        leadership: Leadership,
    ) -> None:
        self._client = client
        self._nodes = client.admin
        self._run_store = RunStore(client, JOBS, max_ended=MAX_ENDED_JOBS)
        self.lineage_checker = LineageChecker(client, self._run_store)
        self._repositories = repositories
        self._leadership = leadership
        self._timeouts = timeouts
        self._clock = clock
        self._new_snapshot_id = new_snapshot_id
        self._addresses = addresses
        # Two simultaneous requests must not both start a job.
        self._start_lock = asyncio.Lock()
        self._runner: BackupRunner | None = None
        self._local_runs: dict[str, BackupRunner] = {}
        self._not_ready_error: QuiesceError | None = None
        self.ready = asyncio.Event()
        # Set when another coordinator has taken over a job that ran here.
        self._job_taken_over = asyncio.Event()
        # Called when a job has ended.
        self.on_ended: list[Callable[[], None]] = []
        self._stopping = False

    async def run_as_leader(self) -> None:
        """Continue unfinished jobs, then accept new ones, until cancelled. Only the leading coordinator runs this."""
        while True:
            self._job_taken_over.clear()
            await self._resume_unfinished_jobs()
            log.info("ready", cluster=self._addresses)
            self.ready.set()
            try:
                # Another coordinator may have led for a moment and left the job unfinished.
                await self._job_taken_over.wait()
            finally:
                self.ready.clear()

    async def _resume_unfinished_jobs(self) -> None:
        while True:
            try:
                # No job, retention or copy runs before this coordinator knows which repositories to expect.
                await self._repositories.known.load()
                await self._run_store.ensure_class()
                entries = await self._run_store.list_newest_first()
                await self._run_store.prune(entries)
                if await self._resume_orphaned_jobs(
                    [entry for entry in reversed(entries) if self._is_orphaned(entry.value)]
                ):
                    return
            except QuiesceError as error:
                if self._not_ready_error is None or type(self._not_ready_error) is not type(error):
                    log.info("waiting for the cluster", error=error.message())
                self._not_ready_error = error
            await asyncio.sleep(RECOVER_PAUSE_S)

    def _is_orphaned(self, job: BackupJob) -> bool:
        running_job_id = self._runner.job.id if self._runner is not None else ""
        return job.running and job.id != running_job_id and job.id not in self._local_runs

    async def _resume_orphaned_jobs(self, orphaned: Sequence[StoredDocument[BackupJob]]) -> bool:
        """Continue the job that was left. At most one job can have started its work.

        Return whether all jobs were handled. The previous coordinator may have changed a document in the meantime.
        """
        all_handled = True
        for entry in orphaned:
            job = entry.value
            try:
                if self._runner is not None or job.step is BackupStep.UNKNOWN:
                    text = "the coordinator ended before the backup began; run it again"
                    failure = JobFailure.from_error(BackupFailed(step=job.step, detail=text))
                    await self._run_store.compare_and_set(entry, job.mark_failed(failure, self._clock().unix_ms, text))
                else:
                    resumed_job, first_effects = resume_job(job, self._clock())
                    log.warning("continuing an interrupted job", job=job.id, step=job.step)
                    # After this write the previous coordinator cannot record that it publishes, so it will not publish.
                    await self._run_store.compare_and_set(entry, resumed_job.to_stored_state())
                    self._start_runner(resumed_job, first_effects, entry)
            except (StaleVersion, UnknownRecord):
                # The previous coordinator wrote a last change. No other coordinator leads, so this one must load the
                # jobs again.
                all_handled = False
        return all_handled

    async def start_backup(
        self,
        request: CreateBackupRequest,
        repository: str,
        *,
        job_id: str = "",
        policy: str = "",
        manual_run: bool = False,
        failure: QuiesceError | None = None,
    ) -> BackupRunner | BackupJob:
        """Start a backup. If the same request has already started a job, return that job, which may have ended.

        The runs of policies have a job id already, `job_id`. With `manual_run`, an operator started the run. With
        `failure`, the job is only recorded as failed.

        Raises:
            RequestIdReused: a different request has the same id.
            DuplicateKey: a job with this id exists.
            LeaseInUse: another job runs.
            Unavailable: the coordinator is not ready, is stopping, or cannot reach the cluster.
            InvalidRequest: the lease is too short or too long, or the request id is too long.
            WrongCluster: the request names another cluster.
            UnknownDatabase: the request names a database that does not exist.
            CoordinatorNotLeader: another coordinator runs the jobs.
        """
        timeouts = self._build_timeouts(request)
        if len(request.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        await self._wait_ready()
        async with self._start_lock:
            if request.request_id and (existing_job := await self._find_by_request_id(request)) is not None:
                return existing_job
            self._check_no_job_running()
            if (
                request.cluster_id
                and (actual_cluster_id := (await survey_cluster(self._nodes)).cluster_id) != request.cluster_id
            ):
                raise WrongCluster(actual=actual_cluster_id, expected=request.cluster_id)
            for name in request.databases:
                # Check this before a replica is drained in vain.
                await self._client.database(name)
            job_id = job_id or f"job-{self._new_snapshot_id()}"
            job, first_effects = await self._create_job(
                job_id, request, repository, timeouts, policy, manual_run=manual_run
            )
            if failure is not None:
                job = job.mark_failed(JobFailure.from_error(failure), self._clock().unix_ms, failure.message())
            document = await self._leadership.create_fenced_document(self._run_store, job.to_stored_state())
            return self._start_runner(job, first_effects, document) if job.running else job

    async def _find_by_request_id(self, request: CreateBackupRequest) -> BackupRunner | BackupJob | None:
        for job in await self.list_jobs(MAX_ENDED_JOBS):
            if job.request.request_id == request.request_id:
                if job.request.digest != _hash_request(request):
                    raise RequestIdReused(request_id=request.request_id, job_id=job.id)
                return self.find_runner(job.id) or job
        return None

    def _start_runner(
        self, job: BackupJob, first_effects: list[BackupEffect], document: StoredDocument[BackupJob]
    ) -> BackupRunner:
        runner = BackupRunner(
            job,
            first_effects,
            document,
            run_store=self._run_store,
            lineage_checker=self.lineage_checker,
            nodes=self._nodes,
            repositories=self._repositories,
            clock=self._clock,
            new_snapshot_id=self._new_snapshot_id,
        )
        self._runner = self._local_runs[job.id] = runner
        runner.task = asyncio.create_task(self._run_job(runner))
        return runner

    async def preview_candidates(self, request: PreviewBackupRequest) -> list[ReplicaCandidate]:
        """Return the replicas in the order in which a backup would choose them now.

        Raises:
            LeaseInUse, Unavailable, UnknownDatabase, UnknownNode, ClusterDegraded: a backup would fail with this
                error.
        """
        await self._wait_ready()
        self._check_no_job_running()
        for name in request.databases:
            await self._client.database(name)
        entries = await self._run_store.list_newest_first()
        drain = drain_from_message(request.drain)
        criteria = ReplicaCriteria(
            request.node_id,
            last_used=_find_last_used_node(entries),
            failed=self._find_failed_nodes(entries),
            drain=drain,
        )
        return rank_candidates(await survey_cluster(self._nodes), criteria)

    def _find_failed_nodes(self, entries: Sequence[StoredDocument[BackupJob]]) -> frozenset[int]:
        return find_recently_failed_nodes((entry.value for entry in entries), self._clock().unix_ms)

    def _build_timeouts(self, request: CreateBackupRequest) -> JobTimeouts:
        lease_ms = request.lease_ms or self._timeouts.lease_ms
        if not MIN_LEASE_MS <= lease_ms <= MAX_LEASE_MS:
            detail = f"lease_ms is {lease_ms}, not between {MIN_LEASE_MS} and {MAX_LEASE_MS}"
            raise InvalidRequest(detail=detail)
        return msgspec.structs.replace(self._timeouts, lease_ms=lease_ms)

    async def _wait_ready(self) -> None:
        """Wait a moment until jobs can run: the coordinator and the cluster may have been started together."""
        if self._leadership.is_follower:
            self._leadership.check_is_leader()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READY_TIMEOUT_S):
                await self.ready.wait()
        error = self._leadership.error or self._not_ready_error
        if self._stopping:
            detail = "the coordinator is being stopped"
        elif self.ready.is_set():
            self._leadership.check_is_leader()
            return
        elif error is None:
            raise self._leadership.build_not_leading_error()
        elif isinstance(error, WrongCluster | ClusterAwaitsRestore):
            raise error
        else:
            # The rest of the inner error would only repeat the address and the operation.
            detail = error.fields.get("detail", error.message())
        raise Unavailable(addresses=self._addresses, seconds=f"{READY_TIMEOUT_S:g}", detail=detail)

    def _check_no_job_running(self) -> None:
        if self._runner is not None:
            job = self._runner.job
            raise LeaseInUse(
                node_id=job.node_id or None,
                owner=build_lease_owner(job.id),
                reason=f"step {job.step}",
                expires="that job ends",
                job_id=job.id,
            )

    async def _create_job(
        self,
        job_id: str,
        create_request: CreateBackupRequest,
        repository: str,
        timeouts: JobTimeouts,
        policy: str,
        *,
        manual_run: bool,
    ) -> tuple[BackupJob, list[BackupEffect]]:
        entries = await self._run_store.list_newest_first()
        await self._run_store.prune(entries)
        await self._repositories.known.load()
        was_used = bool(self._repositories.get(repository).expected_protection.id)
        request = BackupRequest(
            job_id=job_id,
            repository=repository,
            databases=tuple(create_request.databases),
            node_id=create_request.node_id,
            rate_limit=create_request.rate_limit,
            last_used=_find_last_used_node(entries),
            failed=self._find_failed_nodes(entries),
            policy=policy,
            manual_run=manual_run,
            drain=drain_from_message(create_request.drain),
            create_repository=create_request.create_repository or not was_used,
            full=create_request.full,
            request_id=create_request.request_id,
            digest=_hash_request(create_request) if create_request.request_id else "",
        )
        return begin_job(request, timeouts, self._clock())

    async def _run_job(self, runner: BackupRunner) -> None:
        job_id = runner.job.id
        try:
            await runner.run()
            await runner.wait_end_recorded(FLUSH_TIMEOUT_S)
        except asyncio.CancelledError:
            runner.detach_error = runner.detach_error or self._leadership.build_not_leading_error()
            raise
        finally:
            self._runner = None
            if runner.detach_error is not None:
                self._local_runs.pop(job_id, None)
            if isinstance(runner.detach_error, JobTakenOver):
                self._job_taken_over.set()
            runner.close()
            for callback in self.on_ended:
                callback()
        if runner.detach_error is None:
            # The cluster may be unreachable for a long time. The recorder writes the end as soon as the cluster
            # answers.
            await runner.recorder.wait_final_state_written()
            self._local_runs.pop(job_id, None)

    def find_runner(self, job_id: str) -> BackupRunner | None:
        """Return a job that was started here and whose end is not recorded yet."""
        return self._local_runs.get(job_id) if self._leadership.is_leader else None

    async def find_runner_or_ended_job(self, job_id: str) -> BackupRunner | BackupJob:
        """Return a job that runs here or has ended.

        Raises:
            UnknownJob: no job has this id.
            CoordinatorNotLeader: another coordinator runs the job.
        """
        if (runner := self.find_runner(job_id)) is None:
            job = await self.find_job(job_id)
            if not job.running:
                return job
            # If this coordinator has just become the leader, it will continue the job in a moment.
            await self._wait_ready()
            if (runner := self.find_runner(job_id)) is None:
                job = await self.find_job(job_id)
                if job.running:
                    # A caller that follows the job would take the end of the stream for the end of the job.
                    raise self._leadership.build_not_leading_error()
                return job
        return runner

    async def find_job(self, job_id: str) -> BackupJob:
        """Return the current state of a job. Raises UnknownJob."""
        runner = self.find_runner(job_id)
        if runner is not None:
            return runner.job
        job = await self._run_store.find_run(job_id) if job_id else None
        if job is None:
            raise UnknownJob(job_id=job_id)
        return job

    async def list_jobs(self, limit: int) -> list[BackupJob]:
        """Return the latest jobs, newest first."""
        # A job may end while the database is read. Then its entry is older than the job here.
        earlier_runners = dict(self._local_runs)
        entries = await self._run_store.list_newest_first()
        # A coordinator that was suspended and lost its jobs has older states than the database.
        unrecorded = earlier_runners | self._local_runs if self._leadership.is_leader else {}
        local_jobs = {job_id: runner.job for job_id, runner in unrecorded.items()}
        recorded = [local_jobs.pop(entry.value.id, entry.value) for entry in entries]
        return [*local_jobs.values(), *recorded][: min(limit or MAX_ENDED_JOBS, MAX_ENDED_JOBS)]

    async def cancel_job(self, job_id: str, reason: str) -> BackupJob:
        """Cancel a job and wait for its end. A job that has already ended does not change.

        Raises:
            UnknownJob: no job has this id.
            CoordinatorNotLeader, JobTakenOver: another coordinator runs the job.
        """
        runner = await self.find_runner_or_ended_job(job_id)
        if isinstance(runner, BackupJob):
            return runner
        runner.cancel(reason)
        async for _ in runner.feed.subscribe():
            pass
        if runner.detach_error is not None:
            raise runner.detach_error
        return runner.job

    def check_is_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator runs the jobs."""
        self._leadership.check_is_leader()

    async def abandon_jobs(self) -> None:
        """Stop working on all jobs without ending them, so that another coordinator can continue them."""
        for runner in list(self._local_runs.values()):
            runner.recorder.stop()
            if runner.task is not None:
                runner.task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await runner.task
            # Its end may be unrecorded. If this coordinator leads again, it must find the job as an orphan.
            self._local_runs.pop(runner.job.id, None)

    async def stop(self, timeout_s: float) -> None:
        """Leave running jobs to the next coordinator.

        If none takes over soon, the replica returns when its lease ends.
        """
        self._stopping = True
        current_job = self._runner.job if self._runner is not None else None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                writes = (
                    runner.recorder.wait_latest_state_written()
                    if runner.job.running
                    else runner.recorder.wait_final_state_written()
                    for runner in self._local_runs.values()
                )
                # A recorder that has failed or was stopped must not prevent the rest of the shutdown.
                await asyncio.gather(*writes, return_exceptions=True)
        await self.abandon_jobs()
        if current_job is not None and current_job.lease is not None and current_job.timeouts.lease_ms > HAND_OVER_MS:
            with contextlib.suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._nodes.renew_lease(current_job.epoch, HAND_OVER_MS, fence=current_job.fence)


def _hash_request(request: CreateBackupRequest) -> str:
    return hashlib.sha256(request.SerializeToString(deterministic=True)).hexdigest()


def _find_last_used_node(entries: Sequence[StoredDocument[BackupJob]]) -> int:
    return next((entry.value.node_id for entry in entries if entry.value.node_id), 0)
