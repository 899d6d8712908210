"""Computes the percentage and remaining time of a job's step on the coordinator, so that all clients agree on them."""

from quiesce.v1.jobs_pb2 import Job, StepProgress
from quiesce_core.base.rates import RateEstimator


def get_current_step(job: Job) -> str:
    """Return the name of a job's current step. For a recovery, this is the step that its child process reported."""
    return job.recovery.progress.step or job.step


def count_recovered_records(job: Job) -> StepProgress | None:
    """Return the counters of a recovery's current step, or None if the step does not count records."""
    progress = job.recovery.progress
    return StepProgress(done=progress.done, total=progress.total, unit="records") if progress.total else None


class ProgressEstimator:
    """Estimates the remaining time of a step from its recent rate. The rate is reset when the step or unit changes."""

    def __init__(self) -> None:
        self._rate = RateEstimator()
        self._work: tuple[str, str] | None = None

    def estimate(self, step: str, counters: StepProgress, now_s: float) -> StepProgress:
        """Return a copy of `counters` with `percent` and `remaining_ms`. `now_s` is from a monotonic clock."""
        work = (step, counters.unit)
        if work != self._work:
            self._work = work
            self._rate = RateEstimator()
        self._rate.record(counters.done, now_s)
        progress = StepProgress()
        progress.CopyFrom(counters)
        if not counters.total:
            return progress
        progress.percent = 100 * min(counters.done, counters.total) // counters.total
        if (remaining_s := self._rate.estimate_remaining_s(counters.total, now_s)) is not None:
            progress.remaining_ms = round(1000 * remaining_s)
        return progress
