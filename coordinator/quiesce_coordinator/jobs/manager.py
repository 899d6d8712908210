"""Starts, lists, cancels and takes over jobs of all kinds.

Jobs are stored in the cluster and run on the leading coordinator, whether or not a client is watching. The manager
creates a `JobRunner` for each running job, and the runner calls the `JobHandler` for that kind of job.

**Takeover.** An orphan is a job that is stored as running, but has no runner on the leader. The leader increments its
`attempts`, in the same transaction as a renewal of the leader lease, and runs it again. This fences the previous
runner, whose next write fails with a version conflict. A queued job is taken over in the same way, but it has not
begun an attempt yet.

**Idempotency.** A request that repeats an earlier request id of its user returns the job that the first one started.
"""

import abc
import asyncio
import contextlib
import copy
import hashlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import structlog

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.durations import SLOW_POLL_S
from quiesce.errors import (
    ClusterAwaitsRestore,
    InvalidRequest,
    JobTakenOver,
    NoAnswer,
    QuiesceError,
    RequestIdReused,
    UnknownJob,
    WrongCluster,
)
from quiesce.limits import REQUEST_ID_CHARACTERS
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import JOB_KIND_UNSPECIFIED, JOB_STATE_QUEUED, JOB_STATE_RUNNING, Job, JobKind
from quiesce_coordinator.cluster_state.documents import StoredDocument, retry_on_conflict
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.jobs.runner import JobRunner, append_event
from quiesce_core.server.calls import get_caller_timeout_s
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Pool, Slot
from quiesce_core.server.system_cache import share_validation
from quiesce_core.snapshot.manifest import build_snapshot_id

log = structlog.get_logger("jobs")

READY_TIMEOUT_S = 5.0


def generate_id() -> str:
    """Return a new id for a job or a snapshot. Ids sort by time."""
    return build_snapshot_id(clock_ms(), secrets.randbits(24))


class JobHandler(abc.ABC):
    """Implements one kind of job. For a new job, the order of calls is `prepare`, `admit`, `hold_resources`, `run`."""

    store: JobStore

    @abc.abstractmethod
    async def prepare(self, job: Job) -> None:
        """Validate a new job, and fill in its missing fields. No lock is held, because a repository may hang."""

    @abc.abstractmethod
    def admit(self, job: Job, jobs: Sequence[Job]) -> None:
        """Accept a new job, mark it as queued, or raise an error. `jobs` lists the others of its kind, newest first."""

    def hold_resources(self, job: Job, resources: contextlib.ExitStack) -> None:  # noqa: B027 - it is optional
        """Acquire the local resources that a job needs, and add them to `resources`. Must not reject a takeover."""

    @abc.abstractmethod
    async def run(self, runner: JobRunner) -> Job:
        """Clean up after earlier attempts, do the work, and return the result as described in results.py."""

    async def hand_over(self, job: Job) -> None:  # noqa: B027 - it is optional
        """Release whatever an unfinished job holds in the cluster. Called when this coordinator shuts down."""


class JobManager:
    """Runs the cluster's jobs while this coordinator is the leader, and lists them at any time.

    Args:
        handlers: one for each kind of job.
        leadership: determines whether this coordinator may run jobs.
        admission: used to create the pools in which callers queue to start a job.
        load_repositories: loads the repositories that the cluster expects. Jobs, retention and copies must wait for it.
        addresses: the node addresses, for use in messages.
    """

    def __init__(
        self,
        handlers: Sequence[JobHandler],
        leadership: Leadership,
        admission: AdmissionController,
        load_repositories: Callable[[], Awaitable[object]],
        addresses: str,
    ) -> None:
        """Set up an idle manager with one handler per job kind. Jobs run only while this coordinator is the leader."""
        self._handlers = {handler.store.kind: handler for handler in handlers}
        self._leadership = leadership
        self._load_repositories = load_repositories
        # The cluster's node addresses, used only in messages.
        self._addresses = addresses
        # A pool with a single slot serves as a lock that is fair between callers.
        self._start_locks: dict[JobKind.ValueType, Pool] = {}
        for kind in self._handlers:
            kind_name = JobKind.Name(kind).removeprefix("JOB_KIND_").lower()
            self._start_locks[kind] = admission.create_pool(f"{kind_name}_starts", 1)

        # The jobs that are running on this coordinator, by job id.
        self._runners: dict[str, JobRunner] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # Triggers a search for orphans: jobs that are stored as running, but have no runner here.
        self._may_have_orphans = asyncio.Event()
        # Why the last attempt to become ready failed.
        self._not_ready_error: QuiesceError | None = None
        self._is_leading = False
        self._is_stopping = False
        # Set once this coordinator is the leader, has loaded the repositories, and can accept jobs.
        self.ready = asyncio.Event()
        # Called with the final state of each job that finishes.
        self._end_listeners: list[Callable[[Job], None]] = []

    def add_end_listener(self, listener: Callable[[Job], None]) -> None:
        """Register a callback for each job that finishes on this coordinator."""
        self._end_listeners.append(listener)

    async def run_as_leader(self) -> None:
        """Take over orphans and accept new jobs. When cancelled, abandon the jobs to the next leader."""
        self._is_leading = True
        try:
            while True:
                self._may_have_orphans.clear()
                try:
                    with share_validation():
                        await self._become_ready()
                    await self._may_have_orphans.wait()
                except QuiesceError as error:
                    if self._not_ready_error is None or type(self._not_ready_error) is not type(error):
                        log.info("waiting for the cluster", error=error.message())
                    self._not_ready_error = error
                # The pause also follows a success, because a job whose task keeps failing is an orphan again at once.
                await asyncio.sleep(SLOW_POLL_S)
        finally:
            self._is_leading = False
            self.ready.clear()
            await self._abandon_jobs()

    async def _become_ready(self) -> None:
        await self._load_repositories()
        for kind, handler in self._handlers.items():
            await handler.store.ensure_class()
            with await self._lock_starts(kind):
                await self._take_over_orphans(handler)
        if not self.ready.is_set():
            log.info("ready", cluster=self._addresses)
        self._not_ready_error = None
        self.ready.set()

    async def _lock_starts(self, kind: JobKind.ValueType) -> Slot:
        """Acquire the lock that serializes job starts and takeovers, so that no job gets two runners."""
        return await self._start_locks[kind].wait_and_acquire(PRINCIPAL.get(), get_caller_timeout_s())

    async def _take_over_orphans(self, handler: JobHandler) -> list[Job]:
        """Restart the handler's orphaned jobs, prune its job history, and return all its jobs, newest first.

        The caller must hold the lock from `_lock_starts`.
        """

        async def take_over() -> list[Job]:
            # Copy the ids first, so that a local job that finishes during the read is not mistaken for an orphan.
            own_ids = set(self._runners)
            entries = await handler.store.list_newest_first()
            orphans = [
                entry for entry in reversed(entries) if is_unfinished(entry.value) and entry.value.id not in own_ids
            ]
            # Start the running jobs first, so that a queued job does not take their turn.
            for orphan in sorted(orphans, key=lambda entry: entry.value.state == JOB_STATE_QUEUED):
                job = copy.deepcopy(orphan.value)
                if job.state == JOB_STATE_QUEUED:
                    append_event(job, "a coordinator took over the job")
                else:
                    job.attempts += 1
                    append_event(job, f"a coordinator took over the job and started attempt {job.attempts}")
                await self._record_and_run(job, orphan=orphan)
                log.warning("continuing an interrupted job", job=job.id, step=job.step)
            await handler.store.prune(entries)
            return [entry.value for entry in entries]

        # A final write from the previous coordinator can still arrive and cause a conflict.
        return await retry_on_conflict(take_over)

    async def start(self, job: Job) -> str:
        """Validate and store a new job, start it in the background, and return its id.

        If the request repeats an earlier one, return the id of the existing job instead.

        Raises:
            RequestIdReused: a different request has the same id.
            DuplicateKey: a job with this id already exists. Scheduled jobs come with a predetermined id.
            QuiesceError: `wait_ready` failed, or the handler rejected the job.
        """
        if len(job.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        handler = self._handlers[job.kind]
        job.request_digest = hashlib.sha256(job.SerializeToString(deterministic=True)).digest()
        await self.wait_ready()
        with share_validation():
            return await self._admit_and_run(job, handler)

    async def _admit_and_run(self, job: Job, handler: JobHandler) -> str:
        # Detect a repeated request before `prepare`, which would fail if its snapshot or database was deleted since.
        if job.request_id:
            earlier_id = _find_repeated_request(job, await self.list_jobs(job.kind))
            if earlier_id:
                return earlier_id
        await handler.prepare(job)

        with await self._lock_starts(job.kind):
            # Orphans are stored as running, but have no runner here. The result lists all stored jobs of this kind.
            jobs = await self._take_over_orphans(handler)
            # Check again under the lock, in case the same request arrived concurrently.
            if earlier_id := _find_repeated_request(job, jobs):
                return earlier_id
            job.state = JOB_STATE_RUNNING
            job.started_ms = clock_ms()
            job.attempts = 1
            handler.admit(job, jobs)
            await self._record_and_run(job, orphan=None)
        return job.id

    async def _record_and_run(self, job: Job, orphan: StoredDocument[Job] | None) -> None:
        """Store a job with a fenced write, and start its runner. `orphan` is its existing document in a takeover."""
        handler = self._handlers[job.kind]
        self._raise_unless_leading()
        with contextlib.ExitStack() as resources:
            handler.hold_resources(job, resources)
            try:
                if orphan is None:
                    document = await self._leadership.create_fenced_document(handler.store, job)
                else:
                    document = await self._leadership.update_fenced_document(handler.store, orphan, job)
            except BaseException:
                # The write may have been applied anyway, which would leave a running job without a runner.
                self._may_have_orphans.set()
                raise
            # If `_abandon_jobs` ran during the write, nothing would ever stop a runner that starts now.
            self._raise_unless_leading()
            self._start_runner(handler, document, resources.pop_all())

    def _raise_unless_leading(self) -> None:
        if self._is_stopping or not self._is_leading:
            raise self._leadership.build_not_leading_error()

    def _start_runner(
        self, handler: JobHandler, document: StoredDocument[Job], resources: contextlib.ExitStack
    ) -> None:
        """Call `handler.run` for a stored job in a background task, and release `resources` when the task exits."""
        runner = JobRunner(handler.store, document)
        self._runners[document.value.id] = runner

        def remove_runner(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            del self._runners[runner.job.id]
            runner.feed.close()
            resources.close()
            if is_unfinished(runner.visible_job):
                # The runner stopped early, for example because another coordinator took the job over. That coordinator
                # may have lost the leadership again, so look for running jobs that have no runner (orphans).
                self._may_have_orphans.set()
            else:
                for callback in self._end_listeners:
                    callback(runner.visible_job)

        task = asyncio.create_task(runner.run(handler.run))
        self._tasks.add(task)
        task.add_done_callback(remove_runner)

    async def wait_ready(self) -> None:
        """Wait briefly until this coordinator can run jobs, or raise an error that explains why it cannot.

        The wait covers the case that the coordinator and the cluster were started at the same time.

        Raises:
            CoordinatorNotLeader: another coordinator runs the jobs, or this one is stopping.
            NoAnswer, WrongCluster, ClusterAwaitsRestore: the coordinator cannot use the cluster.
        """
        self.check_no_other_leader()
        timeout_s = min(READY_TIMEOUT_S, get_caller_timeout_s())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0 if self._is_stopping else timeout_s):
                await self.ready.wait()

        if self._is_stopping:
            raise self._leadership.build_not_leading_error()
        if self.ready.is_set():
            self.check_is_leader()
            return

        error = self._leadership.error or self._not_ready_error
        if error is None:
            raise self._leadership.build_not_leading_error()
        if isinstance(error, WrongCluster | ClusterAwaitsRestore):
            raise error
        # The rest of the inner error would only repeat the address and the operation.
        detail = error.fields.get("detail", error.message())
        raise NoAnswer(addresses=self._addresses, seconds=f"{timeout_s:g}", detail=detail)

    def check_is_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator runs the jobs."""
        self._leadership.check_is_leader()

    def check_no_other_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator is known to lead. Having no leader at all is no error."""
        if self._leadership.is_follower:
            self.check_is_leader()

    def find_runner(self, job_id: str) -> JobRunner | None:
        """Return the runner of a job, or None if the job is not running on this coordinator."""
        # A coordinator that lost the leadership while it was suspended may still have runners with stale state.
        return self._runners.get(job_id) if self._leadership.is_leader else None

    async def list_jobs(self, kind: JobKind.ValueType = JOB_KIND_UNSPECIFIED) -> list[Job]:
        """Return the jobs of one kind, or of all kinds, newest first. The caller must not modify them."""
        stores = [handler.store for handler in self._handlers.values() if not kind or handler.store.kind == kind]
        jobs = [self._get_current_state(entry.value) for store in stores for entry in await store.list_newest_first()]
        return sorted(jobs, key=lambda job: job.started_ms, reverse=True)

    def _get_current_state(self, stored_job: Job) -> Job:
        if is_unfinished(stored_job):
            if runner := self.find_runner(stored_job.id):
                return runner.visible_job
            # This may be an orphan, because a write whose response was lost can be applied at any later time.
            self._may_have_orphans.set()
        return stored_job

    async def find_job(self, job_id: str, kind: JobKind.ValueType = JOB_KIND_UNSPECIFIED) -> Job:
        """Return the current state of a job. Raises UnknownJob."""
        runner = self.find_runner(job_id)
        candidates = [runner.visible_job] if runner else await self.list_jobs(kind)
        for job in candidates:
            if job.id == job_id and kind in (JOB_KIND_UNSPECIFIED, job.kind):
                return job
        raise UnknownJob(job_id=job_id)

    async def follow(self, job_id: str, *, cancel_reason: str = "") -> AsyncIterator[Job]:
        """Yield each new state of a job until it finishes. The caller must not modify the states.

        If `cancel_reason` is set, the job is cancelled first.

        Raises:
            UnknownJob: no job has this id.
            CoordinatorNotLeader, JobTakenOver, Unavailable: the job is still running, but not on this coordinator.
        """
        job = await self.find_job(job_id)
        if is_unfinished(job) and self.find_runner(job_id) is None:
            # The job runs elsewhere, or its coordinator stopped. If this coordinator is the leader, take it over now.
            await self.wait_ready()
            with await self._lock_starts(job.kind):
                await self._take_over_orphans(self._handlers[job.kind])
            job = await self.find_job(job_id)

        if runner := self.find_runner(job_id):
            if cancel_reason:
                runner.cancel(cancel_reason)
            async for state in runner.feed.subscribe():
                yield state
            job = runner.visible_job
        else:
            yield job

        if is_unfinished(job):
            # Raise an error, because the caller would interpret a normal end of the stream as a finished job.
            self._raise_unless_leading()
            raise JobTakenOver(job_id=job_id)

    async def _abandon_jobs(self) -> None:
        """Stop all local runners. Their jobs stay stored as running, so that the next leader takes them over."""
        for task in self._tasks:
            # A second cancellation would interrupt the cleanup that the first one started.
            if not task.cancelling():
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def stop(self, timeout_s: float) -> None:
        """Hand the running jobs over to the next coordinator, waiting at most `timeout_s` seconds."""
        self._is_stopping = True
        hand_overs = [
            self._handlers[runner.job.kind].hand_over(runner.document.value) for runner in self._runners.values()
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(self._abandon_jobs(), *hand_overs, return_exceptions=True)


def _find_repeated_request(job: Job, jobs: Sequence[Job]) -> str:
    """Return the id of the job that this request already started, or an empty string. Raises RequestIdReused."""
    for earlier in jobs:
        if job.request_id and (earlier.user, earlier.request_id) == (job.user, job.request_id):
            if earlier.request_digest != job.request_digest:
                raise RequestIdReused(request_id=job.request_id, job_id=earlier.id)
            return earlier.id
    return ""
