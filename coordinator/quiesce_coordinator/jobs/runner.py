"""One job on this coordinator: its document, its watchers, and the time limits of its steps."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, TypeVar

import structlog

from quiesce.errors import DeadlineExceeded, JobTakenOver, QuiesceError, StaleVersion, UnknownRecord
from quiesce.text import clock_ms
from quiesce.v1.jobs_pb2 import Job, JobState, StepProgress
from quiesce.v1.node_pb2 import RepositoryWait
from quiesce_coordinator.cluster_state.documents import StoredDocument
from quiesce_coordinator.cluster_state.job_store import JobStore, is_running
from quiesce_coordinator.jobs.feed import ProgressFeed
from quiesce_coordinator.jobs.progress import ProgressEstimator, get_current_step
from quiesce_coordinator.jobs.results import build_failure
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.daemon.children import ChildFailed
from quiesce_core.repository.storage.link import get_link
from quiesce_core.server.shares import OWN_WORK, PRINCIPAL

log = structlog.get_logger("jobs")

Result = TypeVar("Result")

# A job that keeps failing for days must not fill the database with its event log.
EVENT_LIMIT = 300
_WRITE_RETRY_S = 0.5
# Most steps take milliseconds, and use the same log as the document. A write for each of them would slow them down.
_SAVE_DELAY_S = 0.2
# A timer of this length that takes twice as long shows that the process or the machine was suspended.
_TICK_S = 0.5
# The calls and leases that a suspension has broken fail within this time after it.
_AFTER_SUSPENSION_S = 3.0
# Watchers are told about a request to the repository after it has failed, or has been running, for this long.
_VISIBLE_PROBLEM_MS = 1_000
_VISIBLE_WAIT_MS = 5_000
# The pause between two events about outages. It doubles, so that a bad link does not fill the event log.
_FIRST_OUTAGE_EVENT_PAUSE_S = 30.0


class JobCancelled(Exception):
    """A step has ended early, because its job is cancelled."""


class JobRunner:
    """Runs one job until its end is recorded, or until another coordinator has changed its document.

    Attributes:
        job: the working state, which the handler changes. `save` and `commit` write it.
        visible_job: the state for watchers. They see the end only after it is recorded.
        cancellation: gets the reason when the job is cancelled.
    """

    def __init__(self, store: JobStore, document: StoredDocument[Job]) -> None:
        self.document = document
        self.job = copy.deepcopy(document.value)
        self.visible_job = self._saved_job = document.value
        self.feed: ProgressFeed[Job] = ProgressFeed()
        self._estimator = ProgressEstimator()
        # It is not part of `job`, because it is never stored.
        self._step_progress: StepProgress | None = None
        self._repository_wait: RepositoryWait | None = None
        self._outage_event_pause_s = _FIRST_OUTAGE_EVENT_PAUSE_S
        self._next_outage_event_s = -math.inf
        self._store = store
        self._loop = asyncio.get_running_loop()
        self.cancellation: asyncio.Future[str] = self._loop.create_future()
        self._saved = asyncio.Event()
        self._write_now = asyncio.Event()
        self._written = asyncio.Event()
        self._progress_s = self._waiting_s = self._awake_s = self._loop.time()
        self._suspension_end_s = -math.inf
        self._step_tasks: set[asyncio.Task[Any]] = set()
        if self.job.cancelling:
            self.cancellation.set_result("it was cancelled before a takeover")
        self._publish_state()

    async def run(self, run_job: Callable[[JobRunner], Awaitable[Job]]) -> None:
        """Call `run_job`, and record its result. After a takeover, cancel the call wherever it waits."""
        # Any caller may cause a takeover. The job must not fail because that caller has used up its threads.
        PRINCIPAL.set(OWN_WORK)
        self._watch_for_suspension()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._write_saved_states())
                end_job(self.job, await _convert_errors_to_result(run_job(self)))
                self.save()
        except* JobTakenOver:
            log.warning("another coordinator has taken over a job", job=self.job.id)
        else:
            log.info("a job has ended", job=self.job.id, user=self.job.user, result=self.job.error.reason or "OK")
            self.visible_job = self.document.value
            self.feed.publish(self.visible_job)
        finally:
            self._tick.cancel()

    def cancel(self, reason: str) -> None:
        """Ask the job to end soon. It may still succeed."""
        if is_running(self.job) and not self.job.cancelling:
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
        """Tell all watchers how far the current step is. None: the step does not count its work now."""
        self._step_progress = None
        if counters is not None:
            self._step_progress = self._estimator.estimate(get_current_step(self.job), counters, self._loop.time())
        self._publish_state()

    def report_repository_wait(self, wait: RepositoryWait | None) -> None:
        """Tell all watchers that the current step waits for its repository, or with None that it no longer does.

        Each report of a wait restarts the timeout of the step, because the repository has its own deadlines.
        """
        visible_wait = None
        if wait is not None:
            self._waiting_s = self._loop.time()
            if wait.elapsed_ms >= (_VISIBLE_PROBLEM_MS if wait.problem else _VISIBLE_WAIT_MS):
                visible_wait = wait
        if visible_wait == self._repository_wait:
            return
        self._repository_wait = visible_wait
        if visible_wait is not None and visible_wait.problem and self._waiting_s >= self._next_outage_event_s:
            self._next_outage_event_s = self._waiting_s + self._outage_event_pause_s
            self._outage_event_pause_s *= 2
            self.add_event(f"waiting for the repository: {visible_wait.operation}: {visible_wait.problem}")
        # The estimate of the remaining time must include this wait.
        self.publish_progress(self._step_progress)

    @property
    def is_waiting_for_repository(self) -> bool:
        """Whether watchers are told that the current step waits for its repository."""
        return self._repository_wait is not None

    def _publish_state(self) -> None:
        if is_running(self.job):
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
        self._saved.set()
        self._publish_state()

    async def commit(self) -> None:
        """Write the working state, and wait for that. If another coordinator has the job, this never returns."""
        self.save()
        await self._written.wait()

    async def begin_next_attempt(self) -> None:
        """Raise the number of the attempt. It is committed, so no two coordinators ever use the same number."""
        self.job.attempts += 1
        await self.commit()

    async def _write_saved_states(self) -> None:
        while is_running(self.document.value):
            await self._saved.wait()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_SAVE_DELAY_S):
                    await self._write_now.wait()
            job = self._saved_job
            try:
                await self._store.compare_and_set(self.document, job)
            except (StaleVersion, UnknownRecord):
                raise JobTakenOver(job_id=job.id) from None
            except QuiesceError as error:
                # There is no limit: a coordinator that cannot write loses its leadership, and then abandons its jobs.
                log.warning("the state of a job is not stored yet", job=job.id, error=error.message())
                await asyncio.sleep(_WRITE_RETRY_S)
                continue
            if job is self._saved_job:
                self._saved.clear()
                self._write_now.clear()
                self._written.set()

    async def run_step(
        self,
        step: str,
        work: Coroutine[Any, Any, Result],
        timeout_s: float,
        *,
        cancellable: bool = True,
        failure: asyncio.Future[QuiesceError] | None = None,
    ) -> Result:
        """Perform one step, and return its result. Work that must end early is cancelled, but not awaited.

        Raises:
            DeadlineExceeded: `timeout_s` have passed since the start, or since the last progress or wait.
            JobCancelled: the job is cancelled, and the step is `cancellable`.
            QuiesceError: the work has failed, or `failure` has got an error.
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
        awaited: list[asyncio.Future[Any] | None] = [task, failure, self.cancellation if cancellable else None]
        try:
            while not task.done():
                if cancellable and self.cancellation.done():
                    raise JobCancelled(self.cancellation.result())
                if failure is not None and failure.done():
                    raise failure.result()
                if (remaining_s := round(timeout_s - self.silent_s, 3)) <= 0:
                    raise DeadlineExceeded(operation=f"The step {step} of the {self._kind_name}", seconds=timeout_s)
                await asyncio.wait(set(filter(None, awaited)), timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            task.cancel()
        try:
            result = task.result()
        except (QuiesceError, ChildFailed):
            raise
        except Exception as bug:
            # The job must handle it like any failure of this step. For example, a manifest may have been written.
            raise _wrap_bug(bug) from bug
        hit_failpoint(f"{self._kind_name}.{step}.after")
        return result

    @contextlib.contextmanager
    def outlast_outages(self, location: str) -> Iterator[None]:
        """Keep the current step from timing out while a request of this process to a bucket is pending in the block."""

        def report_wait(wait: RepositoryWait | None) -> None:
            # After a cancel, a step that cannot be interrupted only gets its own timeout.
            self.report_repository_wait(None if self.job.cancelling else wait)

        with contextlib.ExitStack() as stack:
            if (link := get_link(location)).is_bucket:
                stack.callback(asyncio.create_task(link.watch_waits(report_wait)).cancel)
            yield

    def _reap_step_task(self, task: asyncio.Task[Any]) -> None:
        self._step_tasks.discard(task)
        if not task.cancelled():
            # Otherwise asyncio reports an error that no code has read.
            task.exception()

    def report_progress(self) -> None:
        """Restart the timeout of the current step. Any thread may call this, at any rate."""
        self._progress_s = self._loop.time()

    @property
    def idle_s(self) -> float:
        """The seconds since the last progress, without those in which this process was suspended."""
        return self._read_clock_s() - self._progress_s

    @property
    def silent_s(self) -> float:
        """Like `idle_s`, but a reported wait for the repository counts as progress."""
        return self._read_clock_s() - max(self._progress_s, self._waiting_s)

    @property
    def was_just_suspended(self) -> bool:
        """Whether a suspension of this process may be the cause of an error that has just occurred."""
        return self._read_clock_s() - self._suspension_end_s < _AFTER_SUSPENSION_S

    def _watch_for_suspension(self) -> None:
        self._read_clock_s()
        self._tick = self._loop.call_later(_TICK_S, self._watch_for_suspension)

    def _read_clock_s(self) -> float:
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
    except Exception as bug:  # noqa: BLE001 - an unexpected error must not leave the job running for ever
        return build_failure(_wrap_bug(bug))


def _wrap_bug(bug: Exception) -> QuiesceError:
    log.error("a job failed unexpectedly", exc_info=bug)
    return QuiesceError(detail=f"{type(bug).__name__}: {bug}")


def append_event(job: Job, text: str) -> None:
    """Add a line to the event log of a job, unless it is empty or repeats the last line."""
    events = job.events
    if text and len(events) < EVENT_LIMIT and not (events and events[-1].text == text):
        events.add(at_ms=max(clock_ms(), events[-1].at_ms if events else 0), step=job.step, text=text)


def end_job(job: Job, result: Job) -> None:
    """Put its result into a job."""
    job.MergeFrom(result)
    job.step, job.ended_ms = "done", max(clock_ms(), job.started_ms)
    append_event(job, JobState.Name(job.state).removeprefix("JOB_STATE_").lower())
