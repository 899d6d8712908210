"""Turns the counters of a job's step into a percentage and a remaining time, for all clients alike."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from quiesce.v1.job_pb2 import Job, StepProgress

# The estimate uses only the recent rate, because an incremental backup skips unchanged pages much faster than it reads
# changed ones.
_RATE_WINDOW_S = 30.0
# Samples that are closer together add nothing to the estimate, and a shorter observation gives no estimate yet.
_SAMPLE_INTERVAL_S = 0.5


def get_current_step(job: Job) -> str:
    """Return what a job does now. The steps of a recovery are those of its child process."""
    return job.recovery.progress.step or job.step


def count_recovered_records(job: Job) -> StepProgress | None:
    """Return the counters of a recovery's current step, or None if the step does not count records."""
    progress = job.recovery.progress
    return StepProgress(done=progress.done, total=progress.total, unit="records") if progress.total else None


@dataclass(frozen=True, slots=True)
class _Sample:
    time_s: float
    done: int


class ProgressEstimator:
    """Estimates the remaining time of a step from its recent rate. It starts again when other work is counted."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()
        self._work: tuple[str, str] | None = None

    def estimate(self, step: str, counters: StepProgress, now_s: float) -> StepProgress:
        """Return a copy of `counters` with `percent` and `remaining_ms`. `now_s` is from a monotonic clock."""
        self._add_sample((step, counters.unit), _Sample(now_s, counters.done))
        progress = StepProgress()
        progress.CopyFrom(counters)
        if not counters.total:
            return progress
        done = min(counters.done, counters.total)
        progress.percent = 100 * done // counters.total
        oldest = self._samples[0]
        elapsed_s = now_s - oldest.time_s
        if elapsed_s >= _SAMPLE_INTERVAL_S and done > oldest.done:
            rate = (done - oldest.done) / elapsed_s
            progress.remaining_ms = round(1000 * (counters.total - done) / rate)
        return progress

    def _add_sample(self, work: tuple[str, str], sample: _Sample) -> None:
        has_restarted = bool(self._samples) and sample.done < self._samples[-1].done
        if work != self._work or has_restarted:
            self._work = work
            self._samples.clear()
        if not self._samples or sample.time_s - self._samples[-1].time_s >= _SAMPLE_INTERVAL_S:
            self._samples.append(sample)
        while len(self._samples) > 1 and sample.time_s - self._samples[1].time_s >= _RATE_WINDOW_S:
            self._samples.popleft()
