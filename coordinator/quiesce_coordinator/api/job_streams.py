"""Converts a job's state changes into a progress stream that is short enough to read, for example in `grpcurl`."""

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce_coordinator.jobs.progress import get_current_step

# The minimum interval between two messages that differ only in their counters.
MIN_INTERVAL_S = 1.0
# The interval between messages while the percentage is unchanged. They show the caller that the job is still alive.
HEARTBEAT_S = 10.0


class ProgressMessages:
    """Builds and throttles the messages of one stream. See `JobProgress` in jobs.proto for their format."""

    def __init__(self) -> None:
        self._previous: JobProgress | None = None
        self._previous_s = 0.0
        self._sent_events = 0

    def build_message(self, job: Job, now_s: float) -> JobProgress | None:
        """Return the progress message for a new job state, or None if the update is too minor to send yet.

        Only the first and the last message include the full job. Each event is sent exactly once.

        Args:
            job: the job, already redacted for the caller.
            now_s: the current monotonic time.
        """
        message = JobProgress(
            job_id=job.id,
            step=get_current_step(job),
            progress=job.progress if job.HasField("progress") else None,
            events=job.events[self._sent_events :],
        )
        if self._previous is None or not is_unfinished(job):
            message.job.CopyFrom(job)
            message.job.ClearField("events")
        elif not self._should_send(message, self._previous, now_s - self._previous_s):
            return None

        self._previous = message
        self._previous_s = now_s
        self._sent_events = len(job.events)
        return message

    @staticmethod
    def _should_send(message: JobProgress, previous: JobProgress, elapsed_s: float) -> bool:
        if message.events or message.step != previous.step or message.progress.unit != previous.progress.unit:
            return True
        if message.progress.waiting_for != previous.progress.waiting_for:
            return True
        if message.progress.repository_wait.problem != previous.progress.repository_wait.problem:
            return True
        if message.progress.total:
            has_advanced = message.progress.percent != previous.progress.percent
        else:
            has_advanced = message.progress.done != previous.progress.done
        return elapsed_s >= (MIN_INTERVAL_S if has_advanced else HEARTBEAT_S)
