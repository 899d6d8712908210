"""Lets one backup run at a time, and decides which one runs next.

The queue exists only in the leading coordinator's memory. Its members are stored as jobs, so the next leader builds it
again when it takes them over. The lease in the cluster, not this queue, is what fences a backup of a former leader.

The policies and the callers take turns, so that neither can starve the other: a scheduled backup waits for at most one
requested backup. Among the callers, the users take turns as well.
"""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Sequence

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.durations import REPORT_INTERVAL_S
from quiesce.errors import BackupQueueFull, BackupRunning
from quiesce.limits import REQUESTED_BACKUPS, REQUESTED_BACKUPS_PER_USER
from quiesce.text import clock_ms
from quiesce.v1.backup_job_pb2 import TRIGGER_REQUEST
from quiesce.v1.jobs_pb2 import JOB_STATE_QUEUED, JOB_STATE_RUNNING, Job, StepProgress
from quiesce_coordinator.jobs.backup.steps import BackupStep
from quiesce_coordinator.jobs.runner import JobCancelled, JobRunner


def is_requested(job: Job) -> bool:
    """Return whether a caller requested a backup, rather than a schedule or the coordinator."""
    return job.backup.trigger == TRIGGER_REQUEST


def has_begun(job: Job) -> bool:
    """Return whether a job has chosen a replica. If it is taken over, it must then clean up before others run."""
    return bool(job.backup.node_id)


def check_may_wait(job: Job, jobs: Sequence[Job]) -> None:
    """Check that a new job may wait for the unfinished ones among `jobs`, which are sorted newest first.

    A policy has at most one job of its own at a time, so those jobs need no limit.

    Raises:
        BackupRunning: the request has asked not to wait, or too many requests are waiting.
    """
    unfinished = [other for other in jobs if is_unfinished(other)]
    if unfinished and job.backup.request.fail_if_busy:
        running = (other for other in unfinished if other.state == JOB_STATE_RUNNING)
        raise BackupRunning(job_id=next(running, unfinished[-1]).id)
    if not is_requested(job):
        return
    users = [other.user for other in unfinished if is_requested(other)]
    if users.count(job.user) >= REQUESTED_BACKUPS_PER_USER:
        owner = f"user `{job.user}`" if job.user else "the cluster"
        raise BackupQueueFull(owner=owner, limit=REQUESTED_BACKUPS_PER_USER)
    if len(users) >= REQUESTED_BACKUPS:
        raise BackupQueueFull(owner="the cluster", limit=REQUESTED_BACKUPS)


class BackupQueue:
    """The backup that has the turn, and the backups that are waiting for it."""

    def __init__(self) -> None:
        self._current: JobRunner | None = None
        # Each future is resolved when its job gets the turn.
        self._waiting: dict[JobRunner, asyncio.Future[None]] = {}
        self._was_last_turn_requested = True
        # The users who have had a turn since the queue was last empty, the most recent one last.
        self._served_users: list[str] = []
        self._places: dict[JobRunner, StepProgress] = {}

    def list_queued(self) -> list[JobRunner]:
        """Return the jobs that are waiting for their first turn."""
        return [runner for runner in self._waiting if runner.job.state == JOB_STATE_QUEUED]

    @contextlib.asynccontextmanager
    async def take_turn(self, runner: JobRunner) -> AsyncIterator[bool]:
        """Wait until it is the job's turn, mark the job as running, and keep the turn while the block runs.

        Yield whether the job was queued.

        Raises:
            JobCancelled: the job was cancelled while it was queued.
        """
        turn = self._waiting[runner] = asyncio.get_running_loop().create_future()
        try:
            job = runner.job
            if self._current is not None and not has_begun(job):
                # A later job may have overtaken this one, which was waiting for its repository.
                job.state = JOB_STATE_QUEUED
            self._advance()
            if not turn.done():
                await self._wait_for_turn(runner, turn)
            was_queued = job.state == JOB_STATE_QUEUED
            if was_queued:
                job.state = JOB_STATE_RUNNING
                job.step = BackupStep.CHECK
                job.started_ms = max(clock_ms(), job.started_ms)
                runner.publish_progress(None)
                # A takeover begins a new attempt only for a job that is stored as running. Without this write, the
                # next leader would use the same attempt number, and each would mistake the other's lease for its own.
                await runner.commit()
            yield was_queued
        finally:
            self._waiting.pop(runner, None)
            if self._current is runner:
                self._current = None
            self._advance()

    async def _wait_for_turn(self, runner: JobRunner, turn: asyncio.Future[None]) -> None:
        runner.job.step = BackupStep.QUEUE
        runner.add_event(f"waiting for {self._places[runner].waiting_for}")
        # A job that was running before a takeover needs its turn even if it is cancelled, because it must clean up.
        can_leave = runner.job.state == JOB_STATE_QUEUED
        awaited: list[asyncio.Future[str] | asyncio.Future[None]] = [turn, runner.cancellation] if can_leave else [turn]
        while not turn.done():
            if can_leave and runner.cancellation.done():
                raise JobCancelled(runner.cancellation.result())
            # The state is repeated, because clients give up on a silent stream.
            runner.publish_progress(self._places[runner])
            await asyncio.wait(awaited, timeout=REPORT_INTERVAL_S, return_when=asyncio.FIRST_COMPLETED)

    def _advance(self) -> None:
        """Give the turn to the next job if it is free, and tell the other jobs what they are waiting for."""
        if self._current is None and self._waiting:
            self._give_turn(self._list_in_order()[0])
        if self._current is None:
            self._served_users.clear()
            self._places.clear()
            return

        earlier_places = self._places
        self._places = {}
        for ahead_count, runner in enumerate(self._list_in_order()):
            waiting_for = f"backup {self._current.job.id}"
            if ahead_count:
                waiting_for += f", and {ahead_count} more in the queue"
            self._places[runner] = StepProgress(waiting_for=waiting_for)
            if self._places[runner] != earlier_places.get(runner):
                runner.publish_progress(self._places[runner])

    def _give_turn(self, runner: JobRunner) -> None:
        self._current = runner
        self._waiting.pop(runner).set_result(None)
        self._was_last_turn_requested = is_requested(runner.job)
        if is_requested(runner.job):
            other_users = [user for user in self._served_users if user != runner.job.user]
            self._served_users = [*other_users, runner.job.user]

    def _list_in_order(self) -> list[JobRunner]:
        """Return the waiting jobs in the order in which they will run, unless more jobs arrive."""
        taken_over = [runner for runner in self._waiting if runner.job.state != JOB_STATE_QUEUED]
        queued = self.list_queued()
        queued.sort(key=lambda runner: runner.job.backup.requested_ms)
        scheduled = [runner for runner in queued if not is_requested(runner.job)]
        requested = self._interleave_users([runner for runner in queued if is_requested(runner.job)])
        sides = (scheduled, requested) if self._was_last_turn_requested else (requested, scheduled)
        alternating = itertools.chain.from_iterable(itertools.zip_longest(*sides))
        return [*taken_over, *filter(None, alternating)]

    def _interleave_users(self, runners: Sequence[JobRunner]) -> list[JobRunner]:
        """Sort the jobs into rounds with one job of each user. A round begins with the user who has waited longest."""
        recency = {user: rank for rank, user in enumerate(self._served_users)}
        job_counts = Counter[str]()
        sort_keys = {}
        for runner in runners:
            user = runner.job.user
            sort_keys[runner] = job_counts[user], recency.get(user, -1)
            job_counts[user] += 1
        return sorted(runners, key=sort_keys.__getitem__)
