"""Starts and follows jobs: backups, recoveries and restore drills. A job belongs to the cluster, not to its caller."""

import asyncio
import builtins
import contextlib
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from quiesce import clocks, models
from quiesce.client.calls import fetch_pages
from quiesce.client.coordinator.calls import COORDINATOR_LOST, ServiceClient
from quiesce.client.retries import is_unanswered
from quiesce.durations import POLL_S
from quiesce.errors import InvalidRequest, JobStillRunning, QuiesceError, wrap_errors_after_change
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import RpcCall
from quiesce.v1.jobs_pb2 import JOB_STATE_QUEUED, JOB_STATE_RUNNING, Job, JobEvent, JobKind, JobProgress


def is_unfinished(job: Job) -> bool:
    """Return whether a job message describes a job that is queued or running."""
    return job.state in (JOB_STATE_QUEUED, JOB_STATE_RUNNING)


class AsyncJobHandle:
    """A handle to a backup, recovery or restore drill. It can be used as long as its client is open.

    The job continues if you drop the handle, close the client or exit your program. Only `cancel` stops it.

    Attributes:
        id: the job id, as `quiesce jobs` shows it. It is empty for a dry run.
    """

    def __init__(
        self,
        client: AsyncJobClient,
        first: models.JobProgress,
        stream: AsyncGenerator[models.JobProgress],
        reattach: Callable[[str], AsyncGenerator[models.JobProgress]],
    ) -> None:
        self.id = first.job_id
        self._client = client
        self._first = first
        # The remaining responses of the call that started the job. The first watcher reads them, so it sees every step.
        self._stream: AsyncGenerator[models.JobProgress] | None = stream
        self._stream_loop = asyncio.get_running_loop()
        self._reattach = reattach

    def __repr__(self) -> str:
        return f"AsyncJobHandle(id={self.id!r})"

    async def wait(self, timeout: Duration | None = None) -> models.Job:
        """Wait for the job to finish, and return it if it succeeded. The wait survives a coordinator failover.

        Args:
            timeout: how long to wait, in seconds or as a timedelta (default: no limit).

        Returns:
            The job, with `state`, `started`, `ended`, `snapshot_id`, and a report in `backup`, `recovery` or `drill`.

        Raises:
            JobStillRunning: the timeout expired. The job continues, and you can wait again.
            FailedAfterChange: the job could not be followed to its end, for example because no coordinator is
                reachable. You can wait again.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = coordinator.backups.create().wait(timeout=300)
            >>> job.state, job.ended - job.started
            ('succeeded', datetime.timedelta(...))
        """
        timeout_s = None if timeout is None else arguments.to_seconds("timeout", timeout)
        job = self._first.proto.job
        try:
            async with asyncio.timeout(timeout_s):
                async for update in self.watch():
                    if update.job is not None:
                        job = update.job.proto
        except TimeoutError:
            raise JobStillRunning(job_id=self.id, seconds=f"{timeout_s:g}") from None
        return models.Job.from_proto(job)

    async def watch(self) -> AsyncIterator[models.JobProgress]:
        """Yield progress updates until the job finishes. The last update contains the finished job.

        Leaving the loop does not stop the job.

        Yields:
            Updates with the current `step`, new `events`, and `progress` (None, or `percent` and `remaining`).

        Raises:
            QuiesceError: see `wait`. The error is raised after the last update.

        Example:
            >>> [update.step for update in coordinator.backups.create().watch()]
            [..., 'done']
        """
        stream = self._stream
        self._stream = None
        # The original stream can be read only once, and only in its own event loop. A loop closes its generators on
        # shutdown, and a closed stream would look as if the job had succeeded.
        if stream is None or self._stream_loop is not asyncio.get_running_loop():
            async with contextlib.aclosing(self._reattach(self._require_id())) as updates:
                async for update in updates:
                    yield update
            return
        async with contextlib.aclosing(stream):
            yield self._first
            async for update in stream:
                yield update

    async def progress(self) -> models.JobProgress:
        """Fetch the job's current progress from the coordinator.

        Returns:
            An update with the `job`, its current `step`, and the `progress` within that step. `progress` contains
            `percent` and `remaining`, or is None if the step does not report progress.

        Raises:
            InvalidRequest: this is a dry run.

        Example:
            >>> backup = coordinator.backups.create()
            >>> backup.progress().job.kind
            'backup'
            >>> job = backup.wait()
        """
        async with contextlib.aclosing(self._client.watch(self._require_id())) as updates:
            return await anext(updates)

    async def cancel(self) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Returns:
            The job in its final state.

        Raises:
            InvalidRequest: the job is a restore drill, which cannot be cancelled.

        Example:
            >>> coordinator.backups.create().cancel().state in ("cancelled", "succeeded")
            True
        """
        return await self._client.cancel(self._require_id())

    def _require_id(self) -> str:
        if not self.id:
            raise InvalidRequest(
                detail="a dry run does not create a job. You can only follow it once, with `watch` or `wait`"
            )
        return self.id


class AsyncJobClient(ServiceClient):
    """The base class of the clients for one kind of job. Its methods look up jobs by id, whoever started them."""

    _kind: JobKind.ValueType

    def watch(self, job_id: str) -> AsyncGenerator[models.JobProgress]:
        """Yield progress updates until a job finishes, even if another coordinator takes it over.

        Args:
            job_id: the job id.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._follow_job(rpc.Jobs.Watch(kind=self._kind, job_id=job_id))

    async def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or recovery and wait for it to stop. The job may succeed before it can be cancelled.

        Args:
            job_id: the job id.

        Returns:
            The job in its final state.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.create().id
            >>> coordinator.backups.cancel(job_id).state in ("cancelled", "succeeded")
            True
        """
        return models.Job.from_proto(await self._call(rpc.Jobs.Cancel(kind=self._kind, job_id=job_id)))

    async def get(self, job_id: str) -> models.Job:
        """Return one job with all its steps.

        Args:
            job_id: the job id.

        Returns:
            The job. Its `state` is `"queued"`, `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return models.Job.from_proto(await self._call(rpc.Jobs.Get(kind=self._kind, job_id=job_id)))

    async def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, newest first.

        Args:
            limit: return at most this many jobs (default: all).

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller does not have the `monitor` right.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        pages = await fetch_pages(self._call, rpc.Jobs.List(kind=self._kind, limit=limit))
        return [models.Job.from_proto(job) for page in pages for job in page.jobs]

    async def _start_job(self, call: RpcCall[JobProgress]) -> AsyncJobHandle:
        # An idempotency key: a retry after a lost response attaches to the job that the first request started.
        call.request.request_id = call.request.request_id or uuid.uuid4().hex
        stream = self._follow_job(call)
        # The coordinator sends the first message after the cluster has recorded the job.
        return AsyncJobHandle(self, await anext(stream), stream, self._reattach)

    def _reattach(self, job_id: str) -> AsyncGenerator[models.JobProgress]:
        """Like `watch`, for a job that is known to have started."""
        return self._follow_job(rpc.Jobs.Watch(kind=self._kind, job_id=job_id), running_job_id=job_id)

    async def _follow_job(
        self, call: RpcCall[JobProgress], running_job_id: str = ""
    ) -> AsyncGenerator[models.JobProgress]:
        """Send a call that starts or watches a job, and yield the job's progress.

        A job outlives the stream that reports on it. So if the stream breaks with a transient error while the job is
        running, reattach with Jobs.Watch, possibly on another coordinator. Give up after the timeout without a message.

        `running_job_id` is empty before the job is known to have started, and after it has finished. An error at those
        times comes from the request or from the job itself, and is not retried here.
        """
        timeout_s = self._dispatcher.timeout_s
        deadline_s = clocks.monotonic() + timeout_s
        # All events so far. A new stream repeats earlier events, which the caller must not see twice.
        seen_events: list[JobEvent] = []

        def extend_deadline() -> None:
            nonlocal deadline_s
            deadline_s = clocks.monotonic() + timeout_s

        while True:
            try:
                # Keepalives count, because a queued job has no updates when a proxy's reload breaks its stream.
                async with contextlib.aclosing(self._dispatcher.send(call, deadline_s, extend_deadline)) as stream:
                    async for update in stream:
                        if update.HasField("job"):
                            running_job_id = update.job.id if is_unfinished(update.job) else ""
                        _merge_and_deduplicate_events(update, seen_events)
                        yield models.JobProgress.from_proto(update)
                        extend_deadline()
                return
            except QuiesceError as error:
                # A job also survives a brief cluster outage, during which the coordinator cannot read its state.
                is_transient = isinstance(error, COORDINATOR_LOST) or error.retryable or is_unanswered(error)
                has_waited_too_long = clocks.monotonic() + POLL_S >= deadline_s
                if not running_job_id or not is_transient or has_waited_too_long:
                    # Even if all coordinators are down, the job can continue when one of them returns.
                    change = (
                        "The job was started, and may still finish. "
                        f"To follow it, run `quiesce jobs show --watch {running_job_id}`"
                    )
                    with wrap_errors_after_change(change, has_changed=bool(running_job_id)):
                        raise
                # A fixed pause suffices, because `send` backs off while no coordinator responds.
                await asyncio.sleep(POLL_S)
                call = rpc.Jobs.Watch(kind=self._kind, job_id=running_job_id)


def _merge_and_deduplicate_events(update: JobProgress, events: list[JobEvent]) -> None:
    """Append the update's new events to `events`, and copy the full list into `update.job` if it is present.

    After a failover, the stream repeats earlier events. These duplicates are removed from `update.events`.
    """
    new_events = [event for event in update.events if event not in events]
    events.extend(new_events)
    update.ClearField("events")
    update.events.extend(new_events)
    if update.HasField("job"):
        update.job.events.extend(events)
