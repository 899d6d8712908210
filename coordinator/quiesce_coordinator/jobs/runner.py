"""Runs one job: persists its state, publishes its progress to watchers, and enforces the timeouts of its steps.

The job's handler modifies `JobRunner.job`, and a background task writes it to the cluster with compare-and-set. A
version conflict means that another coordinator took over the job, and cancels the handler. A handler can therefore
use `commit` as a fence before an action that only the job's current owner may take.
"""

import asyncio
import contextlib
import copy
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

import structlog

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.durations import OUTAGE_REPORT_INTERVAL_S, VISIBLE_PROBLEM_MS
from quiesce.errors import DeadlineExceeded, JobTakenOver, QuiesceError, StaleVersion, UnknownRecord
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import Job, JobState, StepProgress
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.cluster_state.job_store import JobStore
from quiesce_coordinator.jobs.feed import ProgressFeed
from quiesce_coordinator.jobs.progress import ProgressEstimator, get_current_step
from quiesce_coordinator.jobs.results import build_failure
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.waiting import retry
from quiesce_core.daemon.children import ChildFailed
from quiesce_core.repository.storage.link import get_link
from quiesce_core.server.calls import detach_from_call
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL

log = structlog.get_logger("jobs")


# A job that keeps failing for days must not fill the database with its event log.
EVENT_LIMIT = 300
# State changes are batched for this long. Most steps take milliseconds and use the same Raft log as the job's document,
# so a write for each step would slow them down.
_SAVE_DELAY_S = 0.2
# If a timer with this interval takes twice as long to fire, the process or the machine was suspended.
_TICK_S = 0.5
# Calls and leases that were broken by a suspension fail within this time after the process resumes.
_AFTER_SUSPENSION_S = 3.0
# A request that is merely slow is shown after this long.
_VISIBLE_WAIT_MS = 5_000


class JobCancelled(Exception):
    """A step was aborted because its job was cancelled."""


class JobRunner:
    """Runs one job until its result is stored, or until another coordinator takes it over.

    Attributes:
        job: the working state, which the handler modifies. `save` and `commit` write it to the cluster.
        visible_job: the state that watchers see. It shows the result only after the result is stored.
        cancellation: a future that resolves to the reason when the job is cancelled.
    """

    def __init__(self, store: JobStore, document: StoredDocument[Job]) -> None:
        """Prepare to run a stored job, and publish its initial state to watchers through `feed`.

        `document` is the job as last stored in the cluster, `job` is the working copy that the handler modifies, and
        `visible_job` is what watchers see, which includes the result only after it is stored.
        """
        self.document = document
        self.job = copy.deepcopy(document.value)
        self.visible_job = document.value
        self.feed: ProgressFeed[Job] = ProgressFeed()

        # Live progress is kept separately from `job`, because it is never stored.
        self._estimator = ProgressEstimator()
        self._step_progress: StepProgress | None = None
        self._repository_wait: RepositoryWait | None = None
        # Repository outages are added to the job's events at doubling intervals.
        self._outage_event_pause_s = OUTAGE_REPORT_INTERVAL_S
        self._next_outage_event_s = -math.inf

        self._store = store
        self._loop = asyncio.get_running_loop()
        # Resolves to the reason when the job is cancelled.
        self.cancellation: asyncio.Future[str] = self._loop.create_future()

        # The state that the background writer stores next, and the events that coordinate with the writer.
        self._saved_job = document.value
        self._write_pending = asyncio.Event()
        self._write_now = asyncio.Event()
        self._written = asyncio.Event()

        # When the step last made progress, when it last reported a repository wait, and when this process last ran.
        self._progress_s = self._waiting_s = self._awake_s = self._loop.time()
        # When this process last resumed after being suspended.
        self._suspension_end_s = -math.inf

        self._step_tasks: set[asyncio.Task[Any]] = set()
        if self.job.cancelling:
            self.cancellation.set_result("it was cancelled before a takeover")
        self._publish_state()

    async def run(self, run_job: Callable[[JobRunner], Awaitable[Job]]) -> None:
        """Call `run_job` and store its result. If another coordinator takes over the job, cancel the call."""
        # This task inherits the identity of whichever caller triggered it. Run as the daemon instead, so that the job
        # does not fail when that caller has used up its share of threads.
        PRINCIPAL.set(OWN_WORK)
        detach_from_call()
        self._watch_for_suspension()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write_saved_states())
                result = await _convert_errors_to_result(run_job(self))
                end_job(self.job, result)
                self.save()
        except* JobTakenOver:
            log.warning("another coordinator has taken over a job", job=self.job.id)
        else:
            log.info("job finished", job=self.job.id, user=self.job.user, result=self.job.error.reason or "OK")
            self.visible_job = self.document.value
            self.feed.publish(self.visible_job)
        finally:
            self._tick.cancel()

    def cancel(self, reason: str) -> None:
        """Request cancellation. The job may still succeed if it is nearly finished."""
        if is_unfinished(self.job) and not self.job.cancelling:
            self.job.cancelling = True
            self.cancellation.set_result(reason)
            self.add_event(f"cancelled: {reason}")
            self._write_now.set()

    def add_event(self, text: str) -> None:
        """Add a line to the job's event log, unless it is empty, and save the job soon."""
        if text:
            log.info(self._kind_name, job=self.job.id, step=self.job.step, what=text)
        append_event(self.job, text)
        self._save_soon()

    def publish_progress(self, counters: StepProgress | None) -> None:
        """Publish the current step's progress to all watchers. Pass None if the step has no counters right now."""
        self._step_progress = None
        if counters is not None:
            self._step_progress = self._estimator.estimate(get_current_step(self.job), counters, self._loop.time())
        self._publish_state()

    def report_repository_wait(self, wait: RepositoryWait | None) -> None:
        """Report that the current step is waiting for the repository, or pass None when the wait is over.

        Each reported wait restarts the step's timeout, because repository requests have their own deadlines. Watchers
        see only waits that last a while, and errors are added to the job's event log at increasing intervals.
        """
        visible_wait = None
        if wait is not None:
            self._waiting_s = self._loop.time()
            threshold_ms = VISIBLE_PROBLEM_MS if wait.problem else _VISIBLE_WAIT_MS
            if wait.elapsed_ms >= threshold_ms:
                visible_wait = wait
        if visible_wait == self._repository_wait:
            return

        self._repository_wait = visible_wait
        if visible_wait is not None and visible_wait.problem and self._waiting_s >= self._next_outage_event_s:
            self._next_outage_event_s = self._waiting_s + self._outage_event_pause_s
            self._outage_event_pause_s *= 2
            self.add_event(f"waiting for the repository: {visible_wait.operation}: {visible_wait.problem}")
        # Publish the counters again, so that the estimated remaining time accounts for this wait.
        self.publish_progress(self._step_progress)

    @property
    def is_waiting_for_repository(self) -> bool:
        """Whether the current step has been waiting for the repository long enough for watchers to see it."""
        return self._repository_wait is not None

    def _publish_state(self) -> None:
        if is_unfinished(self.job):
            self.visible_job = copy.deepcopy(self.job)
            if self._step_progress is not None:
                self.visible_job.progress.CopyFrom(self._step_progress)
            if self._repository_wait is not None:
                self.visible_job.progress.repository_wait.CopyFrom(self._repository_wait)
            self.feed.publish(self.visible_job)

    def save(self) -> None:
        """Write the working state in the background, so that the job does not wait for the cluster."""
        self._save_soon()
        self._write_now.set()

    def _save_soon(self) -> None:
        self._saved_job = copy.deepcopy(self.job)
        self._written.clear()
        self._write_pending.set()
        self._publish_state()

    async def commit(self) -> None:
        """Write the working state, and wait until it is stored. After a takeover, the caller is cancelled instead."""
        self.save()
        await self._written.wait()

    async def begin_next_attempt(self) -> None:
        """Increment and commit the attempt number, so that no two coordinators ever use the same number."""
        self.job.attempts += 1
        await self.commit()

    async def _write_saved_states(self) -> None:
        """Store the job's state in the cluster in the background, until its final state is stored.

        `_save_soon` puts a copy of the job in `_saved_job` and sets `_write_pending`. This loop then pauses briefly to
        batch changes, and writes the latest copy, which also updates `document`. A caller that needs the state to be
        durable (`commit`) sets `_write_now` to skip the pause, and waits for `_written`.

        Raises:
            JobTakenOver: another coordinator modified the stored job.
        """
        while is_unfinished(self.document.value):
            await self._write_pending.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SAVE_DELAY_S):
                    await self._write_now.wait()

            # Retries need no limit. A coordinator that cannot write loses the leadership and abandons its jobs.
            await retry(
                self._write_latest_state,
                QuiesceError,
                when=lambda error: not isinstance(error, JobTakenOver),
                warning="could not store the state of a job; retrying",
                log_fields={"job": self.job.id},
            )

    async def _write_latest_state(self) -> None:
        job = self._saved_job
        try:
            await self._store.compare_and_set(self.document, job)
        except StaleVersion, UnknownRecord:
            raise JobTakenOver(job_id=job.id) from None

        # If the job changed during the write, `commit` must keep waiting for the next write.
        is_latest_state_stored = job is self._saved_job
        if is_latest_state_stored:
            self._write_pending.clear()
            self._write_now.clear()
            self._written.set()

    async def run_step[Result](
        self,
        step: str,
        work: Coroutine[Any, Any, Result],
        timeout_s: float,
        *,
        cancellable: bool = True,
        failure: asyncio.Future[QuiesceError] | None = None,
    ) -> Result:
        """Run `work` as the job's current step, and return its result.

        The step is aborted by a timeout, by cancellation of the job, or when the `failure` future resolves to an error
        (such as a lost lease). In these cases, `work` is cancelled without waiting for it to stop.

        Raises:
            DeadlineExceeded: the step reported neither progress nor a repository wait for `timeout_s`.
            JobCancelled: the job was cancelled, and the step is `cancellable`.
            QuiesceError: the error from `work` or from `failure`.
        """
        self.job.step = step
        self._step_progress = None
        self._repository_wait = None
        self._save_soon()
        self.report_progress()
        hit_failpoint(f"{self._kind_name}.{step}.before")

        task = asyncio.create_task(work)
        self._step_tasks.add(task)
        task.add_done_callback(self._reap_step_task)
        awaited: set[asyncio.Future[Any]] = {task}
        if failure is not None:
            awaited.add(failure)
        if cancellable:
            awaited.add(self.cancellation)

        try:
            while not task.done():
                if cancellable and self.cancellation.done():
                    raise JobCancelled(self.cancellation.result())
                if failure is not None and failure.done():
                    raise failure.result()
                remaining_s = round(timeout_s - self.silent_s, 3)
                if remaining_s <= 0:
                    raise DeadlineExceeded(operation=f"The {step} step of the {self._kind_name}", seconds=timeout_s)
                await asyncio.wait(awaited, timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()

        try:
            result = task.result()
        except QuiesceError, ChildFailed:
            raise
        except Exception as bug:
            # Treat a bug like any other failure, so that the job cleans up. The step may have written a manifest.
            raise _wrap_bug(bug) from bug
        hit_failpoint(f"{self._kind_name}.{step}.after")
        return result

    @contextlib.contextmanager
    def outlast_outages(self, location: str) -> Iterator[None]:
        """Within the block, keep the current step from timing out while this process has a pending bucket request."""

        def report_wait(wait: RepositoryWait | None) -> None:
            # Once the job is cancelled, stop extending the timeout, so that an uninterruptible step also finishes.
            self.report_repository_wait(None if self.job.cancelling else wait)

        with contextlib.ExitStack() as stack:
            link = get_link(location)
            if link.is_bucket:
                watch_task = asyncio.create_task(link.watch_waits(report_wait))
                stack.callback(watch_task.cancel)
            yield

    def _reap_step_task(self, task: asyncio.Task[Any]) -> None:
        self._step_tasks.discard(task)
        if not task.cancelled():
            # Retrieve the exception, because asyncio would otherwise log it as never retrieved.
            task.exception()

    def report_progress(self) -> None:
        """Restart the timeout of the current step. Any thread may call this, at any rate."""
        self._progress_s = self._loop.time()

    @property
    def idle_s(self) -> float:
        """The seconds since the last progress, excluding any time during which this process was suspended."""
        return self._read_clock_s() - self._progress_s

    @property
    def silent_s(self) -> float:
        """Like `idle_s`, but a reported wait for the repository counts as progress."""
        return self._read_clock_s() - max(self._progress_s, self._waiting_s)

    @property
    def was_just_suspended(self) -> bool:
        """Whether this process resumed from a suspension so recently that it may have caused the current error."""
        return self._read_clock_s() - self._suspension_end_s < _AFTER_SUSPENSION_S

    def _watch_for_suspension(self) -> None:
        self._read_clock_s()
        self._tick = self._loop.call_later(_TICK_S, self._watch_for_suspension)

    def _read_clock_s(self) -> float:
        """Return the monotonic time. If the process was suspended since the last call, extend the step's timeout."""
        now_s = self._loop.time()
        pause_s = now_s - self._awake_s
        self._awake_s = now_s
        if pause_s >= 2 * _TICK_S:
            self._suspension_end_s = now_s
            self._progress_s = min(now_s, self._progress_s + pause_s)
            self._waiting_s = min(now_s, self._waiting_s + pause_s)
        return now_s

    @property
    def _kind_name(self) -> str:
        return str(self.job.WhichOneof("details"))


async def _convert_errors_to_result(result: Awaitable[Job]) -> Job:
    try:
        return await result
    except QuiesceError as error:
        return build_failure(error)
    except Exception as bug:  # noqa: BLE001 - an unexpected error must not leave the job running forever
        return build_failure(_wrap_bug(bug))


def _wrap_bug(bug: Exception) -> QuiesceError:
    log.error("a job failed unexpectedly", exc_info=bug)
    return QuiesceError(detail=f"{type(bug).__name__}: {bug}")


def append_event(job: Job, text: str) -> None:
    """Add a line to a job's event log, unless the line is empty or repeats the last one, or the log is full."""
    events = job.events
    is_repeated = bool(events) and events[-1].text == text
    if text and len(events) < EVENT_LIMIT and not is_repeated:
        # Keep the timestamps in order even if the clock jumps backwards.
        previous_ms = events[-1].at_ms if events else 0
        events.add(at_ms=max(clock_ms(), previous_ms), step=job.step, text=text)


def end_job(job: Job, result: Job) -> None:
    """Merge a result into a job, and mark the job as finished."""
    job.MergeFrom(result)
    job.step = "done"
    job.ended_ms = max(clock_ms(), job.started_ms)
    append_event(job, JobState.Name(job.state).removeprefix("JOB_STATE_").lower())
