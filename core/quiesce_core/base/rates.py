"""Estimates the rate and the remaining time of long work, for the jobs of the coordinator and for commands alike."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

# The estimate uses only the recent rate. An incremental backup skips unchanged pages much faster than it reads changed
# ones, and a repeated restore loads what it has kept much faster than what it must download.
_RATE_WINDOW_S = 30.0
# Samples that are closer together add nothing to the estimate, and a shorter observation gives no estimate yet.
_SAMPLE_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class _Sample:
    time_s: float
    done: int


class RateEstimator:
    """Watches a counter, such as the pages that are done. Times are seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()
        self._done = 0

    def record(self, done: int, now_s: float) -> None:
        """Record the value of the counter. If it has decreased, the estimate starts again."""
        if done < self._done:
            self._samples.clear()
        # On a slow link, the counter moves once a minute. The window must then reach back to its previous move.
        has_moved = done != self._done
        self._done = done
        if not self._samples or (has_moved and now_s - self._samples[-1].time_s >= _SAMPLE_INTERVAL_S):
            self._samples.append(_Sample(now_s, done))
        elif has_moved and len(self._samples) > 1:
            self._samples[-1] = _Sample(self._samples[-1].time_s, done)
        while len(self._samples) > 1 and self._samples[-1].time_s - self._samples[1].time_s >= _RATE_WINDOW_S:
            self._samples.popleft()

    def estimate_rate(self, now_s: float) -> float | None:
        """Return the recent units per second, or None if the counter has not moved yet."""
        if not self._samples:
            return None
        oldest = self._samples[0]
        elapsed_s = now_s - oldest.time_s
        if elapsed_s < _SAMPLE_INTERVAL_S or self._done <= oldest.done:
            return None
        return (self._done - oldest.done) / elapsed_s

    def estimate_remaining_s(self, total: int | None, now_s: float) -> float | None:
        """Return the seconds until the counter reaches `total`, or None if the rate or the total is unknown."""
        rate = self.estimate_rate(now_s)
        if rate is None or not total:
            return None
        return max(total - self._done, 0) / rate
