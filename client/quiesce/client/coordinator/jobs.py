"""Starts and follows jobs: backups, recoveries and restore drills. A job belongs to the cluster, not to its caller."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import time
import uuid
from collections.abc import AsyncGenerator, AsyncIterator

from quiesce import models, reasons
from quiesce.client.calls import fetch_pages, is_unanswered
from quiesce.client.coordinator.calls import COORDINATOR_LOST, FAILOVER_S, ServiceClient
from quiesce.errors import InvalidRequest, QuiesceError, wrap_errors_after_change
from quiesce.records import arguments
from quiesce.records.arguments import Duration
from quiesce.rpc import methods_pb2 as rpc
from quiesce.rpc.method import RpcCall
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, JobEvent, JobKind, JobProgress

_REWATCH_PAUSE_S = 0.5


class AsyncJobHandle:
    """A backup, a recovery or a restore drill that was started. It works while its client is open.

    The job continues if you drop the handle, close the client or end your program. Only `cancel` stops it.

    Attributes:
        id: the id of the job, as `quiesce jobs` shows it. It is empty for a dry run.
    """

    def __init__(
        self, client: AsyncJobClient, first: models.JobProgress, stream: AsyncGenerator[models.JobProgress, None]
    ) -> None:
        self.id = first.job_id
        self._client = client
        self._first = first
        # The rest of the call that has started the job. The first watcher reads it, and so misses no step.
        self._stream: AsyncGenerator[models.JobProgress, None] | None = stream
        self._stream_loop = asyncio.get_running_loop()

    def __repr__(self) -> str:
        return f"AsyncJobHandle(id={self.id!r})"

    async def wait(self, timeout: Duration | None = None) -> models.Job:
        """Wait for the end of the job, and return it if it has succeeded. This survives a failover of the coordinator.

        Args:
            timeout: how long to wait, in seconds or as a timedelta (default: no limit).

        Returns:
            The job, with `state`, `started`, `ended`, `snapshot_id`, and a report in `backup`, `recovery` or `drill`.

        Raises:
            JobStillRunning: `timeout` has passed. The job continues, and you can wait again.
            QuiesceError: the job has failed or was cancelled, or no coordinator answers.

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
            raise reasons.job_still_running(job_id=self.id, seconds=f"{timeout_s:g}") from None
        return models.Job.from_proto(job)

    async def watch(self) -> AsyncIterator[models.JobProgress]:
        """Yield each step of the job, with its percentage and its new events. The last message contains the job.

        Leaving the loop does not stop the job.

        Yields:
            Updates with `step`, `events` and `progress`, which is None or has `percent` and `remaining`.

        Raises:
            QuiesceError: as for `wait`, after the last message.

        Example:
            >>> [update.step for update in coordinator.backups.create().watch()]
            [..., 'done']
        """
        stream = self._stream
        self._stream = None
        # A loop closes its generators when it ends. Such a stream is empty, as if the job had succeeded.
        if stream is None or self._stream_loop is not asyncio.get_running_loop():
            async with contextlib.aclosing(self._watch_again()) as updates:
                async for update in updates:
                    yield update
            return
        async with contextlib.aclosing(stream):
            yield self._first
            async for update in stream:
                yield update

    async def progress(self) -> models.JobProgress:
        """Ask the coordinator for the current `step` of the job, its `progress` in that step, and the whole `job`.

        Returns:
            The current state. Its `progress` has `percent` and `remaining`, or is None if the step counts no work.

        Raises:
            InvalidRequest: this is a dry run.

        Example:
            >>> backup = coordinator.backups.create()
            >>> backup.progress().job.kind
            'backup'
            >>> job = backup.wait()
        """
        async with contextlib.aclosing(self._watch_again()) as updates:
            return await anext(updates)

    async def cancel(self) -> models.Job:
        """Cancel a backup or a recovery, and return the job after its end. It may have succeeded before.

        Returns:
            The job in its final state.

        Raises:
            InvalidRequest: the job is a restore drill, which cannot be cancelled.

        Example:
            >>> coordinator.backups.create().cancel().state in ("cancelled", "succeeded")
            True
        """
        return await self._client.cancel(self._require_id())

    def _watch_again(self) -> AsyncGenerator[models.JobProgress, None]:
        return self._client.watch(self._require_id())

    def _require_id(self) -> str:
        if not self.id:
            raise InvalidRequest(detail="a dry run is no job. You can only follow it once, with `watch` or `wait`")
        return self.id


class AsyncJobClient(ServiceClient):
    """The base of the clients for one kind of job. Its methods find a job by its id, whoever has started it."""

    _kind: JobKind.ValueType

    def watch(self, job_id: str) -> AsyncGenerator[models.JobProgress, None]:
        """Yield the progress of a job until it ends, even if another coordinator takes it over.

        Args:
            job_id: the id of the job.

        Yields:
            Updates with `step`, `progress` and `events`. The first and the last one contain the `job`.

        Raises:
            UnknownJob: there is no such job.
            QuiesceError: the job has failed or was cancelled.

        Example:
            >>> job = next(job for job in coordinator.backups.list() if job.state == "succeeded")
            >>> [update.step for update in coordinator.backups.watch(job.id)][-1]
            'done'
        """
        return self._follow_job(rpc.Jobs.Watch(kind=self._kind, job_id=job_id))

    async def cancel(self, job_id: str) -> models.Job:
        """Cancel a backup or a recovery, and return it after its end. It may have succeeded before.

        Args:
            job_id: the id of the job.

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
            job_id: the id of the job.

        Returns:
            The job. Its `state` is `"running"`, `"succeeded"`, `"failed"` or `"cancelled"`.

        Raises:
            UnknownJob: there is no such job.

        Example:
            >>> job_id = coordinator.backups.list()[0].id
            >>> coordinator.backups.get(job_id).started
            datetime.datetime(..., tzinfo=datetime.timezone.utc)
        """
        return models.Job.from_proto(await self._call(rpc.Jobs.Get(kind=self._kind, job_id=job_id)))

    async def list(self, *, limit: int = 0) -> builtins.list[models.Job]:
        """Return the jobs of this kind that the caller may see, the newest first.

        Args:
            limit: return at most this many jobs; 0: all.

        Returns:
            The jobs, each with `id`, `state`, `started`, `ended`, `snapshot_id` and `error`.

        Raises:
            NotAllowed: the caller lacks the right `monitor`.

        Example:
            >>> coordinator.backups.list(limit=1)
            [Job(id='...', state='...', ...)]
        """
        pages = await fetch_pages(self._call, rpc.Jobs.List(kind=self._kind, limit=limit))
        return [models.Job.from_proto(job) for page in pages for job in page.jobs]

    async def _start_job(self, call: RpcCall[JobProgress]) -> AsyncJobHandle:
        # If this request is repeated after a lost answer, it follows the job that the first request started.
        call.request.request_id = uuid.uuid4().hex
        stream = self._follow_job(call)
        # The coordinator sends the first message after the cluster has recorded the job.
        return AsyncJobHandle(self, await anext(stream), stream)

    async def _follow_job(self, call: RpcCall[JobProgress]) -> AsyncGenerator[models.JobProgress, None]:
        """Yield the progress of a job. If its coordinator fails, follow the coordinator that takes over."""
        # Empty before the start and after the end, when an error is that of the request or the job itself.
        running_job_id = ""
        disconnected_s = 0.0
        events: list[JobEvent] = []
        while True:
            try:
                async with contextlib.aclosing(self._stream(call)) as stream:
                    async for update in stream:
                        if update.HasField("job"):
                            running_job_id = update.job.id if update.job.state == JOB_STATE_RUNNING else ""
                        disconnected_s = 0.0
                        _collect_events(update, events)
                        yield models.JobProgress.from_proto(update)
                return
            except QuiesceError as error:
                # A job also outlives a short outage of the cluster, during which its coordinator cannot read it.
                is_transient = isinstance(error, COORDINATOR_LOST) or error.retryable or is_unanswered(error)
                now_s = time.monotonic()
                disconnected_s = disconnected_s or now_s
                if not running_job_id or not is_transient or now_s - disconnected_s >= FAILOVER_S:
                    # The loss of all coordinators keeps its own error, by which callers know where to look.
                    continues = bool(running_job_id) and not isinstance(error, COORDINATOR_LOST)
                    change = f"Job {running_job_id} has begun, and continues"
                    with wrap_errors_after_change(change, has_changed=continues):
                        raise
                await asyncio.sleep(_REWATCH_PAUSE_S)
                call = rpc.Jobs.Watch(kind=self._kind, job_id=running_job_id)


def _collect_events(update: JobProgress, events: list[JobEvent]) -> None:
    """Add the events of a message to `events`, and give its job all of them.

    After a failover, the stream reports the earlier events again. They are removed from the message.
    """
    new_events = [event for event in update.events if event not in events]
    events.extend(new_events)
    update.ClearField("events")
    update.events.extend(new_events)
    if update.HasField("job"):
        update.job.events.extend(events)
