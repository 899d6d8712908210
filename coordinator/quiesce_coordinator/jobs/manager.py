"""Starts, shows, cancels and takes over the jobs of all kinds. The leading coordinator runs them, watched or not.

**Takeover.** A running job that has no runner on the leader is an orphan. The leader raises its `attempts`, in one
transaction with the renewal of its own lease, and runs it again. The next write of the previous runner then fails.

**Repeated requests.** A request with a known request id gets the job that the first request has started.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import copy
import hashlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import structlog

from quiesce import reasons
from quiesce.errors import InvalidRequest, JobTakenOver, QuiesceError, Unavailable, WrongCluster, is_error
from quiesce.limits import REQUEST_ID_CHARACTERS
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import JOB_KIND_UNSPECIFIED, JOB_STATE_RUNNING, Job, JobKind
from quiesce_coordinator.cluster_state.documents import StoredDocument, retry_on_conflict
from quiesce_coordinator.cluster_state.job_store import JobStore, is_running
from quiesce_coordinator.cluster_state.leadership import Leadership
from quiesce_coordinator.jobs.runner import JobRunner, append_event
from quiesce_core.server.shares import PRINCIPAL, AdmissionController, Slot
from quiesce_core.snapshot.manifest import build_snapshot_id

log = structlog.get_logger("jobs")

RETRY_PAUSE_S = 1.0
READY_TIMEOUT_S = 5.0
_START_WAIT_S = 60.0


def generate_id() -> str:
    """Return a new id for a job or a snapshot. Ids sort by time."""
    return build_snapshot_id(clock_ms(), secrets.randbits(24))


class JobHandler(abc.ABC):
    """What differs between the kinds of jobs."""

    store: JobStore

    @abc.abstractmethod
    async def prepare(self, job: Job) -> None:
        """Check the request of a new job, and complete the job. No lock is held, because a repository may hang."""

    @abc.abstractmethod
    def admit(self, job: Job, jobs: Sequence[Job]) -> None:
        """Raise an error if a new job cannot run now. `jobs` are all others of its kind, newest first."""

    def hold_resources(self, job: Job, resources: contextlib.ExitStack) -> None:  # noqa: B027 - it is optional
        """Take what a job needs while it runs here. This may refuse only its first attempt."""

    @abc.abstractmethod
    async def run(self, runner: JobRunner) -> Job:
        """Clean up after earlier attempts, do the work, and return the result: see results.py."""

    async def hand_over(self, job: Job) -> None:  # noqa: B027 - it is optional
        """Release what an abandoned job holds in the cluster, because this coordinator stops."""


class JobManager:
    """The jobs of the cluster.

    Args:
        handlers: one for each kind of job.
        leadership: whether this coordinator runs the jobs.
        admission: gets the pools in which callers wait to start a job.
        load_repositories: reads which repositories to expect. No job, retention or copy may run before that.
        addresses: the addresses of the cluster, for messages.
    """

    def __init__(
        self,
        handlers: Sequence[JobHandler],
        leadership: Leadership,
        admission: AdmissionController,
        load_repositories: Callable[[], Awaitable[object]],
        addresses: str,
    ) -> None:
        self._handlers = {handler.store.kind: handler for handler in handlers}
        self._leadership = leadership
        self._load_repositories = load_repositories
        self._addresses = addresses
        self._start_locks = {
            kind: admission.create_pool(f"{JobKind.Name(kind).removeprefix('JOB_KIND_').lower()}_starts", 1)
            for kind in self._handlers
        }
        self._runners: dict[str, JobRunner] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._may_have_orphans = asyncio.Event()
        self._not_ready_error: QuiesceError | None = None
        self._is_leading = self._is_stopping = False
        self.ready = asyncio.Event()
        self._end_listeners: list[Callable[[Job], None]] = []

    def add_end_listener(self, listener: Callable[[Job], None]) -> None:
        """Call `listener` with each job whose end this coordinator records."""
        self._end_listeners.append(listener)

    async def run_as_leader(self) -> None:
        """Take over orphans and accept new jobs. When cancelled, abandon the jobs to the next leader."""
        self._is_leading = True
        try:
            while True:
                self._may_have_orphans.clear()
                try:
                    await self._become_ready()
                    await self._may_have_orphans.wait()
                except QuiesceError as error:
                    if self._not_ready_error is None or self._not_ready_error.kind is not error.kind:
                        log.info("waiting for the cluster", error=error.message())
                    self._not_ready_error = error
                await asyncio.sleep(RETRY_PAUSE_S)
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
        """Serialise the start of jobs and their takeover, so that no job gets two runners. Callers take turns."""
        return await self._start_locks[kind].wait_and_acquire(PRINCIPAL.get(), _START_WAIT_S)

    async def _take_over_orphans(self, handler: JobHandler) -> list[Job]:
        """Run each orphan of a kind again. Return all its jobs, newest first. The caller holds the lock."""

        async def take_over() -> list[Job]:
            # A job that ends during the read is no orphan.
            own_ids = set(self._runners)
            entries = await handler.store.list_newest_first()
            for entry in entries:
                if is_running(entry.value) and entry.value.id not in own_ids:
                    job = copy.deepcopy(entry.value)
                    job.attempts += 1
                    append_event(job, f"a coordinator continues the job with attempt {job.attempts}")
                    await self._record_and_run(job, entry)
                    log.warning("continuing an interrupted job", job=job.id, step=job.step)
            await handler.store.prune(entries)
            return [entry.value for entry in entries]

        # The previous coordinator may still write a last change.
        return await retry_on_conflict(take_over)

    async def start(self, job: Job) -> str:
        """Start a job, and return its id. A job that has ended already is only recorded.

        Raises:
            RequestIdReused: a different request has the same id.
            DuplicateKey: a job with this id exists. The runs of policies bring their ids.
            QuiesceError: the errors of `wait_ready`, and the refusals of the handler.
        """
        if len(job.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        handler = self._handlers[job.kind]
        job.request_digest = hashlib.sha256(job.SerializeToString(deterministic=True)).digest()
        await self.wait_ready()
        # Before the preparation, which may fail by now: the snapshot or the database of the first request may be gone.
        if job.request_id and (earlier_id := _find_repeated_request(job, await self.list_jobs(job.kind))):
            return earlier_id
        await handler.prepare(job)
        with await self._lock_starts(job.kind):
            jobs = await self._take_over_orphans(handler)
            if earlier_id := _find_repeated_request(job, jobs):
                return earlier_id
            handler.admit(job, jobs)
            job.state, job.started_ms, job.attempts = job.state or JOB_STATE_RUNNING, job.ended_ms or clock_ms(), 1
            await self._record_and_run(job, None)
        return job.id

    async def _record_and_run(self, job: Job, orphan: StoredDocument[Job] | None) -> None:
        handler = self._handlers[job.kind]
        self._check_runs_jobs()
        with contextlib.ExitStack() as resources:
            handler.hold_resources(job, resources)
            try:
                if orphan is None:
                    document = await self._leadership.create_fenced_document(handler.store, job)
                else:
                    document = await self._leadership.update_fenced_document(handler.store, orphan, job)
            except BaseException:
                # The write may have been applied.
                self._may_have_orphans.set()
                raise
            if is_running(job):
                # The jobs may have been abandoned during the write. Nothing would stop this one.
                self._check_runs_jobs()
                self._start_runner(handler, document, resources.pop_all())

    def _check_runs_jobs(self) -> None:
        if self._is_stopping or not self._is_leading:
            raise self._leadership.build_not_leading_error()

    def _start_runner(
        self, handler: JobHandler, document: StoredDocument[Job], resources: contextlib.ExitStack
    ) -> None:
        runner = self._runners[document.value.id] = JobRunner(handler.store, document)

        def remove_runner(task: asyncio.Task[None]) -> None:
            self._tasks.remove(task)
            del self._runners[runner.job.id]
            runner.feed.close()
            resources.close()
            if is_running(runner.visible_job):
                # Another coordinator may have led for only a moment.
                self._may_have_orphans.set()
            else:
                for callback in self._end_listeners:
                    callback(runner.visible_job)

        task = asyncio.create_task(runner.run(handler.run))
        self._tasks.add(task)
        task.add_done_callback(remove_runner)

    async def wait_ready(self) -> None:
        """Wait a moment until jobs can run: the coordinator and the cluster may have been started together.

        Raises:
            CoordinatorNotLeader: another coordinator runs the jobs, or this one is stopping.
            Unavailable, WrongCluster, ClusterAwaitsRestore: the coordinator cannot use the cluster.
        """
        self.check_no_other_leader()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0 if self._is_stopping else READY_TIMEOUT_S):
                await self.ready.wait()
        error = self._leadership.error or self._not_ready_error
        if self._is_stopping:
            raise self._leadership.build_not_leading_error()
        if self.ready.is_set():
            self.check_is_leader()
            return
        if error is None:
            raise self._leadership.build_not_leading_error()
        if is_error(error, WrongCluster, reasons.cluster_awaits_restore):
            raise error
        # The rest of the inner error would only repeat the address and the operation.
        detail = error.fields.get("detail", error.message())
        raise Unavailable(addresses=self._addresses, seconds=f"{READY_TIMEOUT_S:g}", detail=detail)

    def check_is_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator runs the jobs."""
        self._leadership.check_is_leader()

    def check_no_other_leader(self) -> None:
        """Raise CoordinatorNotLeader if another coordinator is known to lead. Having no leader at all is no error."""
        if self._leadership.is_follower:
            self.check_is_leader()

    def find_runner(self, job_id: str) -> JobRunner | None:
        """Return the runner of a job that runs here."""
        # A coordinator that was suspended and has lost its jobs has older states than the cluster.
        return self._runners.get(job_id) if self._leadership.is_leader else None

    async def list_jobs(self, kind: JobKind.ValueType = JOB_KIND_UNSPECIFIED) -> list[Job]:
        """Return the jobs of one kind or of all, newest first. The caller must not change them."""
        stores = [handler.store for handler in self._handlers.values() if not kind or handler.store.kind == kind]
        jobs = [self._get_current_state(entry.value) for store in stores for entry in await store.list_newest_first()]
        return sorted(jobs, key=lambda job: job.started_ms, reverse=True)

    def _get_current_state(self, stored_job: Job) -> Job:
        if is_running(stored_job):
            if runner := self.find_runner(stored_job.id):
                return runner.visible_job
            # A write whose answer was lost may arrive at any later time.
            self._may_have_orphans.set()
        return stored_job

    async def find_job(self, job_id: str, kind: JobKind.ValueType = JOB_KIND_UNSPECIFIED) -> Job:
        """Return the current state of a job. Raises UnknownJob."""
        runner = self.find_runner(job_id)
        for job in [runner.visible_job] if runner else await self.list_jobs(kind):
            if job.id == job_id and kind in (JOB_KIND_UNSPECIFIED, job.kind):
                return job
        raise reasons.unknown_job(job_id=job_id)

    async def follow(self, job_id: str, *, cancel_reason: str = "") -> AsyncIterator[Job]:
        """Yield the states of a job up to its end, which must not be changed. With `cancel_reason`, cancel it first.

        Raises:
            UnknownJob: no job has this id.
            CoordinatorNotLeader, JobTakenOver, Unavailable: the job runs, but not here.
        """
        job = await self.find_job(job_id)
        if is_running(job) and self.find_runner(job_id) is None:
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
        if is_running(job):
            # A caller would take the end of the stream for the end of the job.
            self._check_runs_jobs()
            raise JobTakenOver(job_id=job_id)

    async def _abandon_jobs(self) -> None:
        """Stop working on all jobs without ending them."""
        for task in self._tasks:
            # A second cancellation would interrupt the cleanup of the first.
            if not task.cancelling():
                task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def stop(self, timeout_s: float) -> None:
        """Leave the running jobs to the next coordinator, within `timeout_s` seconds."""
        self._is_stopping = True
        hand_overs = [
            self._handlers[runner.job.kind].hand_over(runner.document.value) for runner in self._runners.values()
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await asyncio.gather(self._abandon_jobs(), *hand_overs, return_exceptions=True)


def _find_repeated_request(job: Job, jobs: Sequence[Job]) -> str:
    """Return the id of the job that the same request has started before; empty: none. Raises RequestIdReused."""
    for earlier in jobs:
        if job.request_id and earlier.request_id == job.request_id:
            if earlier.request_digest != job.request_digest:
                raise reasons.request_id_reused(request_id=job.request_id, job_id=earlier.id)
            return earlier.id
    return ""
