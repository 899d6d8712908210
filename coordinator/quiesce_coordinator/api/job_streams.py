"""Turns the states of a job into the messages of a stream that a person can read, for example in `grpcurl`."""

from __future__ import annotations

from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce_coordinator.cluster_state.job_store import is_running
from quiesce_coordinator.jobs.progress import get_current_step

# If only the counters have changed, a message is sent at most this often.
MIN_INTERVAL_S = 1.0
# While the percentage stays the same, a message is sent this often, so that the caller knows that the job is alive.
HEARTBEAT_S = 10.0


class ProgressMessages:
    """Builds the messages of one stream. `JobProgress` in jobs.proto describes them."""

    def __init__(self) -> None:
        self._previous: JobProgress | None = None
        self._previous_s = 0.0
        self._sent_events = 0

    def build_message(self, job: Job, now_s: float) -> JobProgress | None:
        """Return the message for a new state of the job, or None if it would tell the caller nothing new.

        Args:
            job: the state, as the caller may see it.
            now_s: the time of a monotonic clock.
        """
        message = JobProgress(
            job_id=job.id,
            step=get_current_step(job),
            progress=job.progress if job.HasField("progress") else None,
            events=job.events[self._sent_events :],
        )
        if self._previous is None or not is_running(job):
            message.job.CopyFrom(job)
            message.job.ClearField("events")
        elif not self._is_news(message, self._previous, now_s - self._previous_s):
            return None
        self._previous = message
        self._previous_s = now_s
        self._sent_events = len(job.events)
        return message

    @staticmethod
    def _is_news(message: JobProgress, previous: JobProgress, elapsed_s: float) -> bool:
        if message.events or message.step != previous.step or message.progress.unit != previous.progress.unit:
            return True
        if message.progress.repository_wait.problem != previous.progress.repository_wait.problem:
            return True
        has_advanced = message.progress.percent != previous.progress.percent
        if not message.progress.total:
            has_advanced = message.progress.done != previous.progress.done
        return elapsed_s >= (MIN_INTERVAL_S if has_advanced else HEARTBEAT_S)
