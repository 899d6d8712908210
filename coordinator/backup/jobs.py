"""The backup jobs of the cluster. The leading coordinator runs one at a time, whether or not a client watches it."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Sequence

import msgspec
import structlog

from coordinator.backup.cluster import survey
from coordinator.backup.effects import BackupEffect
from coordinator.backup.histories import Histories
from coordinator.backup.machine import begin, resume
from coordinator.backup.model import (
    MAX_LEASE_MS,
    MIN_LEASE_MS,
    BackupJob,
    BackupRequest,
    BackupStep,
    Failure,
    JobTimeouts,
    Moment,
    Verdict,
    check_budget,
    failed_last,
    owner_of,
)
from coordinator.backup.replicas import ReplicaCandidate, ReplicaCriteria, candidates, drain_of
from coordinator.backup.runner import BackupRunner
from coordinator.documents import StoredDocument, json_class
from coordinator.leadership import Leadership
from coordinator.repositories import Repositories
from coordinator.runs import RunHistory
from quiesce.client import AsyncClient
from quiesce.daemon import traces
from quiesce.daemon.traces import Span
from quiesce.errors import (
    BackupFailed,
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

JOBS = json_class("Job", BackupJob, key_of=lambda job: job.id)
# How many ended jobs are kept.
KEPT = 1_000
RECOVER_PAUSE_S = 1.0
READY_S = 5.0
# A caller that sees the end of a job should also find it in the list. Wait for the record, but not longer than this.
FLUSH_S = 5.0
# A coordinator that stops shortens its lease to this time. The next coordinator can take the lease over until then.
HAND_OVER_MS = 10_000


class Jobs:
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
        clock: Callable[[], Moment],
        new_snapshot_id: Callable[[], str],
        addresses: str,
        leadership: Leadership,
    ) -> None:
        self._client = client
        self._nodes = client.admin
        self._history = RunHistory(client, JOBS, kept=KEPT)
        self.histories = Histories(client, self._history, repositories.known)
        self._repositories = repositories
        self._leadership = leadership
        self._timeouts = timeouts
        self._clock = clock
        self._new_snapshot_id = new_snapshot_id
        self._addresses = addresses
        # Two simultaneous requests must not both start a job.
        self._starting = asyncio.Lock()
        self._running: BackupRunner | None = None
        self._unrecorded: dict[str, BackupRunner] = {}
        self._why_not_ready: QuiesceError | None = None
        self.ready = asyncio.Event()
        # Set when another coordinator has taken over a job that ran here.
        self._job_taken = asyncio.Event()
        # Called when a job has ended.
        self.on_ended: list[Callable[[], None]] = []
        self._stopping = False

    async def lead(self) -> None:
        """Continue unfinished jobs, then accept new ones, until cancelled. Only the leading coordinator runs this."""
        while True:
            self._job_taken.clear()
            await self._resume_all()
            log.info("ready", cluster=self._addresses)
            self.ready.set()
            try:
                # Another coordinator may have led for a moment and left the job unfinished.
                await self._job_taken.wait()
            finally:
                self.ready.clear()

    async def _resume_all(self) -> None:
        while True:
            try:
                # No job, retention or copy runs before this coordinator knows which repositories to expect.
                await self._repositories.known.load()
                await self._history.ensure()
                entries = await self._history.latest()
                await self._history.prune(entries)
                if await self._resume([entry for entry in reversed(entries) if self._is_left(entry.value)]):
                    return
            except QuiesceError as error:
                if self._why_not_ready is None or type(self._why_not_ready) is not type(error):
                    log.info("waiting for the cluster", error=error.message())
                self._why_not_ready = error
            await asyncio.sleep(RECOVER_PAUSE_S)

    def _is_left(self, job: BackupJob) -> bool:
        mine = self._running.job.id if self._running is not None else ""
        return job.running and job.id != mine and job.id not in self._unrecorded

    async def _resume(self, left: Sequence[StoredDocument[BackupJob]]) -> bool:
        """Continue the job that was left. At most one job can have started its work.

        Return whether all jobs were handled. The previous coordinator may have changed a document in the meantime.
        """
        all_seen = True
        for entry in left:
            job = entry.value
            try:
                if self._running is not None or job.step is BackupStep.UNKNOWN:
                    text = "the coordinator ended before the backup began; run it again"
                    failure = Failure.of(BackupFailed(step=job.step, detail=text))
                    await self._history.advance(entry, job.failed(failure, self._clock().unix_ms, text))
                else:
                    resumed, first = resume(job, self._clock())
                    log.warning("continuing an interrupted job", job=job.id, step=job.step)
                    # After this write the previous coordinator cannot record that it publishes, so it will not publish.
                    await self._history.advance(entry, resumed.recorded())
                    self._begin(resumed, first, entry)
            except (StaleVersion, UnknownRecord):
                # The previous coordinator wrote a last change. No other coordinator leads, so this one must load the
                # jobs again.
                all_seen = False
        return all_seen

    async def start(
        self,
        wanted: CreateBackupRequest,
        repository: str,
        *,
        job_id: str = "",
        policy: str = "",
        manual_run: bool = False,
    ) -> BackupRunner | BackupJob:
        """Start a backup. If the same request has already started a job, return that job, which may have ended.

        The runs of policies have a job id already, `job_id`. With `manual_run`, an operator started the run.

        Raises:
            RequestIdReused: a different request has the same id.
            DuplicateKey: a job with this id exists.
            LeaseInUse: another job runs.
            Unavailable: the coordinator is not ready, is stopping, or cannot reach the cluster.
            InvalidRequest: the lease is too short or too long, or the latency budget or the request id is too long.
            WrongCluster: the request names another cluster.
            UnknownDatabase: the request names a database that does not exist.
            NotLeading: another coordinator runs the jobs.
        """
        timeouts = self._timeouts_for(wanted)
        if len(wanted.request_id) > REQUEST_ID_CHARACTERS:
            raise InvalidRequest(detail=f"request_id is longer than {REQUEST_ID_CHARACTERS} characters")
        await self._wait_ready()
        async with self._starting:
            if wanted.request_id and (found := await self._started_by(wanted)) is not None:
                return found
            self._check_free()
            if wanted.cluster_id and (actual := (await survey(self._nodes)).cluster_id) != wanted.cluster_id:
                raise WrongCluster(actual=actual, expected=wanted.cluster_id)
            for name in wanted.databases:
                # Check this before a replica is drained in vain.
                await self._client.database(name)
            job_id = job_id or f"job-{self._new_snapshot_id()}"
            job, first = await self._prepare(job_id, wanted, repository, timeouts, policy, manual_run=manual_run)
            return self._begin(job, first, await self._leadership.create(self._history, job.recorded()))

    async def _started_by(self, wanted: CreateBackupRequest) -> BackupRunner | BackupJob | None:
        for job in await self.list(KEPT):
            if job.request.request_id == wanted.request_id:
                if job.request.digest != _digest(wanted):
                    raise RequestIdReused(request_id=wanted.request_id, job_id=job.id)
                return self.running(job.id) or job
        return None

    def _begin(self, job: BackupJob, first: list[BackupEffect], document: StoredDocument[BackupJob]) -> BackupRunner:
        running = BackupRunner(
            job,
            first,
            document,
            history=self._history,
            histories=self.histories,
            nodes=self._nodes,
            repositories=self._repositories,
            clock=self._clock,
            new_snapshot_id=self._new_snapshot_id,
        )
        self._running = self._unrecorded[job.id] = running
        running.task = asyncio.create_task(self._run(running))
        return running

    async def preview(self, wanted: PreviewBackupRequest) -> list[ReplicaCandidate]:
        """Return the replicas in the order in which a backup would choose them now.

        Raises:
            LeaseInUse, Unavailable, UnknownDatabase, UnknownNode, ClusterDegraded: a backup would fail with this
                error.
        """
        await self._wait_ready()
        self._check_free()
        for name in wanted.databases:
            await self._client.database(name)
        entries = await self._history.latest()
        drain = drain_of(wanted.drain)
        criteria = ReplicaCriteria(
            wanted.node_id, last_used=_last_used(entries), failed=self._failed(entries), drain=drain
        )
        return candidates(await survey(self._nodes), criteria)

    def _failed(self, entries: Sequence[StoredDocument[BackupJob]]) -> frozenset[int]:
        return failed_last((entry.value for entry in entries), self._clock().unix_ms)

    def _timeouts_for(self, wanted: CreateBackupRequest) -> JobTimeouts:
        lease_ms = wanted.lease_ms or self._timeouts.lease_ms
        if not MIN_LEASE_MS <= lease_ms <= MAX_LEASE_MS:
            detail = f"lease_ms is {lease_ms}, not between {MIN_LEASE_MS} and {MAX_LEASE_MS}"
            raise InvalidRequest(detail=detail)
        check_budget(wanted.latency_budget_ms)
        budget_ms = wanted.latency_budget_ms or self._timeouts.latency_budget_ms
        return msgspec.structs.replace(self._timeouts, lease_ms=lease_ms, latency_budget_ms=budget_ms)

    async def _wait_ready(self) -> None:
        """Wait a moment until jobs can run: the coordinator and the cluster may have been started together."""
        if self._leadership.follows:
            self._leadership.check()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READY_S):
                await self.ready.wait()
        why = self._leadership.error or self._why_not_ready
        if self._stopping:
            detail = "the coordinator is being stopped"
        elif self.ready.is_set():
            self._leadership.check()
            return
        elif why is None:
            raise self._leadership.not_leading()
        else:
            # The rest of the inner error would only repeat the address and the operation.
            detail = why.fields.get("detail", why.message())
        raise Unavailable(addresses=self._addresses, seconds=f"{READY_S:g}", detail=detail)

    def _check_free(self) -> None:
        if self._running is not None:
            job = self._running.job
            raise LeaseInUse(
                node_id=job.node_id or None,
                owner=owner_of(job.id),
                reason=f"step {job.step}",
                expires="that job ends",
                job_id=job.id,
            )

    async def _prepare(
        self,
        job_id: str,
        wanted: CreateBackupRequest,
        repository: str,
        timeouts: JobTimeouts,
        policy: str,
        *,
        manual_run: bool,
    ) -> tuple[BackupJob, list[BackupEffect]]:
        entries = await self._history.latest()
        await self._history.prune(entries)
        await self._repositories.known.load()
        used = bool(self._repositories.known.expected(repository).id) or _published(entries, repository)
        request = BackupRequest(
            job_id=job_id,
            repository=repository,
            databases=tuple(wanted.databases),
            node_id=wanted.node_id,
            rate_limit=wanted.rate_limit,
            last_used=_last_used(entries),
            failed=self._failed(entries),
            policy=policy,
            manual_run=manual_run,
            drain=drain_of(wanted.drain),
            create_repository=wanted.create_repository or not used,
            request_id=wanted.request_id,
            digest=_digest(wanted) if wanted.request_id else "",
        )
        return begin(request, timeouts, self._clock())

    async def _run(self, running: BackupRunner) -> None:
        job_id = running.job.id
        try:
            await running.run()
            await running.recorded(FLUSH_S)
        except asyncio.CancelledError:
            running.gone = running.gone or self._leadership.not_leading()
            raise
        finally:
            self._running = None
            if running.gone is not None:
                self._unrecorded.pop(job_id, None)
            if isinstance(running.gone, JobTakenOver):
                self._job_taken.set()
            running.close()
            for call in self.on_ended:
                call()
        if running.gone is None:
            # A job that chose no replica has no snapshot id.
            traces.send("quiesce-coordinator", running.job.snapshot_id or job_id, job_spans(running.job))
            # The cluster may be unreachable for a long time. The recorder writes the end as soon as the cluster
            # answers.
            await running.recorder.flushed()
            self._unrecorded.pop(job_id, None)

    def running(self, job_id: str) -> BackupRunner | None:
        """Return a job that was started here and whose end is not recorded yet."""
        return self._unrecorded.get(job_id) if self._leadership.leads else None

    async def running_or_ended(self, job_id: str) -> BackupRunner | BackupJob:
        """Return a job that runs here or has ended.

        Raises:
            UnknownJob: no job has this id.
            NotLeading: another coordinator runs the job.
        """
        if (running := self.running(job_id)) is None:
            job = await self.find(job_id)
            if not job.running:
                return job
            # If this coordinator has just become the leader, it will continue the job in a moment.
            await self._wait_ready()
            if (running := self.running(job_id)) is None:
                job = await self.find(job_id)
                if job.running:
                    # A caller that follows the job would take the end of the stream for the end of the job.
                    raise self._leadership.not_leading()
                return job
        return running

    async def find(self, job_id: str) -> BackupJob:
        """Return the current state of a job. Raises UnknownJob."""
        running = self.running(job_id)
        if running is not None:
            return running.job
        found = await self._history.one(job_id) if job_id else None
        if found is None:
            raise UnknownJob(job_id=job_id)
        return found

    async def list(self, limit: int) -> list[BackupJob]:
        """Return the latest jobs, newest first."""
        # A job may end while the database is read. Then its entry is older than the job here.
        before = dict(self._unrecorded)
        entries = await self._history.latest()
        # A coordinator that was suspended and lost its jobs has older states than the database.
        unrecorded = before | self._unrecorded if self._leadership.leads else {}
        here = {job_id: running.job for job_id, running in unrecorded.items()}
        recorded = [here.pop(entry.value.id, entry.value) for entry in entries]
        return [*here.values(), *recorded][: min(limit or KEPT, KEPT)]

    async def cancel(self, job_id: str, why: str) -> BackupJob:
        """Cancel a job and wait for its end. A job that has already ended does not change.

        Raises:
            UnknownJob: no job has this id.
            NotLeading, JobTakenOver: another coordinator runs the job.
        """
        running = await self.running_or_ended(job_id)
        if isinstance(running, BackupJob):
            return running
        running.cancel(why)
        async for _ in running.feed.follow():
            pass
        if running.gone is not None:
            raise running.gone
        return running.job

    def check_leads(self) -> None:
        """Raise NotLeading if another coordinator runs the jobs."""
        self._leadership.check()

    async def leave(self) -> None:
        """Stop working on all jobs without ending them, so that another coordinator can continue them."""
        for left in list(self._unrecorded.values()):
            left.recorder.stop()
            if left.task is not None:
                left.task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await left.task

    async def stop(self, timeout_s: float) -> None:
        """Leave running jobs to the next coordinator.

        If none takes over soon, the replica returns when its lease ends.
        """
        self._stopping = True
        held = self._running.job if self._running is not None else None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for running in list(self._unrecorded.values()):
                    if running.job.running:
                        await running.recorder.written()
                    else:
                        await running.recorder.flushed()
        await self.leave()
        if held is not None and held.lease is not None and held.timeouts.lease_ms > HAND_OVER_MS:
            with contextlib.suppress(QuiesceError, TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._nodes.renew_drain(held.epoch, HAND_OVER_MS, fence=held.fence)


def job_spans(job: BackupJob) -> list[Span]:
    """Return the trace of a job that has ended, and of its steps."""
    error = job.error()
    about: dict[str, str | int] = {"quiesce.job_id": job.id, "quiesce.policy": job.request.policy}
    message = error.message() if error else ""
    spans = [Span(traces.BACKUP, job.started_ms, job.ended_ms, error=message, attributes=about)]
    seen, began_ms = Counter[str](), job.started_ms
    steps = (event for event in job.events if event.step != BackupStep.DONE)
    for step, events in itertools.groupby(steps, lambda event: event.step):
        seen[step] += 1
        last = list(events)[-1]
        name = f"coordinator: {step}" + (f" ({seen[step]})" if seen[step] > 1 else "")
        spans.append(Span(name, began_ms, last.at_ms, attributes={"quiesce.event": last.text}))
        began_ms = last.at_ms
    return spans


def _digest(wanted: CreateBackupRequest) -> str:
    return hashlib.sha256(wanted.SerializeToString(deterministic=True)).hexdigest()


def _published(entries: Sequence[StoredDocument[BackupJob]], repository: str) -> bool:
    """Return whether a known job has published a snapshot in a repository."""
    jobs = (entry.value for entry in entries)
    return any(job.verdict is Verdict.SUCCEEDED and job.request.repository == repository for job in jobs)


def _last_used(entries: Sequence[StoredDocument[BackupJob]]) -> int:
    return next((entry.value.node_id for entry in entries if entry.value.node_id), 0)
