"""Rates over a sliding window: estimates the throughput of long-running work, and limits how often an event occurs."""

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

# Only recent progress is used, because the rate varies widely. An incremental backup skips unchanged pages much faster
# than it reads changed ones, and a resumed restore loads local data much faster than it downloads the rest.
_RATE_WINDOW_S = 30.0
# The minimum time between samples, and the minimum observation time for an estimate.
_SAMPLE_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class _Sample:
    time_s: float
    done: int


class RateEstimator:
    """Tracks a progress counter, such as completed pages, over a sliding window. Times are from a monotonic clock."""

    def __init__(self) -> None:
        self._samples: deque[_Sample] = deque()
        self._done = 0

    def record(self, done: int, now_s: float) -> None:
        """Record the counter's current value. A decrease resets the estimate."""
        if done < self._done:
            self._samples.clear()
        # Sample only on changes. On a slow link they may be a minute apart, and the window must span the last two.
        has_moved = done != self._done
        self._done = done
        if not self._samples or (has_moved and now_s - self._samples[-1].time_s >= _SAMPLE_INTERVAL_S):
            self._samples.append(_Sample(now_s, done))
        elif has_moved and len(self._samples) > 1:
            self._samples[-1] = _Sample(self._samples[-1].time_s, done)
        while len(self._samples) > 1 and self._samples[-1].time_s - self._samples[1].time_s >= _RATE_WINDOW_S:
            self._samples.popleft()

    def estimate_rate(self, now_s: float) -> float | None:
        """Return the recent rate in units per second, or None if there is not enough data yet."""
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


class RateLimit:
    """Allows `limit` events within any period of `period_s` seconds. Refused events do not count."""

    def __init__(self, limit: int, period_s: float, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._period_s = period_s
        self._monotonic = monotonic
        self._allowed_at_s = deque[float](maxlen=limit)

    def try_acquire(self) -> bool:
        """Count an event and return True, or return False if the limit is reached."""
        now_s = self._monotonic()
        is_full = len(self._allowed_at_s) == self._allowed_at_s.maxlen
        if is_full and now_s - self._allowed_at_s[0] < self._period_s:
            return False
        self._allowed_at_s.append(now_s)
        return True
