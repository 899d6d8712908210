"""Times log writes, the applier and read barriers, so that the event loop can detect a slow or hung node."""

import contextlib
import math
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator
from itertools import accumulate

from prometheus_client import Metric
from prometheus_client.core import HistogramMetricFamily

from quiesce.limits import MEBIBYTE
from quiesce_core.base.waiting import Notifier
from quiesce_core.server.measurements import BUCKETS_S

_WINDOW_S = 5.0
_MAX_SAMPLES = 256


class MovingAverage:
    """The mean over the five seconds that end at the latest sample. One thread adds samples; any thread may read."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=_MAX_SAMPLES)

    def add_sample(self, value: float, now_s: float) -> None:
        """Add a value that was measured at `now_s`."""
        self._samples.append((now_s, value))

    def compute_mean(self) -> float:
        """Return the mean, or 0 if there was no sample yet."""
        # Copying is atomic, whereas iterating would race with `add_sample`.
        samples = self._samples.copy()
        if not samples:
            return 0.0
        latest_s, _ = samples[-1]
        values = [value for at_s, value in samples if latest_s - at_s < _WINDOW_S]
        return sum(values) / len(values)


class OperationTimer:
    """Records the durations of one kind of operation. One thread measures; any thread may read."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._started_at_s: float | None = None
        self._ended_at_s = monotonic()
        self._buckets = [0] * (len(BUCKETS_S) + 1)
        self._total_s = 0.0
        # In seconds. Operations over 1 MiB are scaled to their time per MiB, so that bulk loads do not look slow.
        self.latency = MovingAverage()
        # Notified when an operation has started.
        self.started = Notifier()

    @contextlib.contextmanager
    def measure(self, size_bytes: int = 0) -> Iterator[None]:
        """Time the `with` block, which processes `size_bytes` bytes."""
        started_at_s = self._monotonic()
        self._started_at_s = started_at_s
        self.started.notify()
        try:
            yield
        finally:
            self._ended_at_s = self._monotonic()
            self._started_at_s = None
        duration_s = self._ended_at_s - started_at_s
        self._buckets[bisect_left(BUCKETS_S, duration_s)] += 1
        self._total_s += duration_s
        self.latency.add_sample(duration_s / max(1, size_bytes / MEBIBYTE), self._ended_at_s)

    @property
    def pending_s(self) -> float:
        """How long the current operation has been running, or 0 if there is none."""
        started_at_s = self._started_at_s
        return 0.0 if started_at_s is None else self._monotonic() - started_at_s

    @property
    def idle_s(self) -> float:
        """How long ago the last operation finished, or 0 if one is running."""
        return self._monotonic() - self._ended_at_s if self._started_at_s is None else 0.0

    def build_histogram(self, name: str, help_text: str) -> Metric:
        """Return the durations of all finished operations as a metric."""
        bounds = (*map(str, BUCKETS_S), "+Inf")
        buckets = list(zip(bounds, accumulate(self._buckets), strict=True))
        return HistogramMetricFamily(name, help_text, buckets=buckets, sum_value=self._total_s)


class BarrierTimer:
    """Records when read barriers start and complete. They complete in order. Used only on the event loop."""

    def __init__(self) -> None:
        # This node has applied every write that was acknowledged before this monotonic time.
        self.confirmed_at_s = -math.inf
        self._pending_starts_s: deque[float] = deque()
        self._last_duration_s = 0.0

    def record_start(self) -> None:
        """Record that a barrier has started."""
        self._pending_starts_s.append(time.monotonic())

    def record_completion(self) -> None:
        """Record that the oldest pending barrier has completed."""
        self.confirmed_at_s = self._pending_starts_s.popleft()
        self._last_duration_s = time.monotonic() - self.confirmed_at_s

    @property
    def has_completed_barrier(self) -> bool:
        """Whether any barrier has completed yet."""
        return self.confirmed_at_s > -math.inf

    @property
    def delay_s(self) -> float:
        """The duration of the last completed barrier, or the age of the oldest pending one if that is longer."""
        pending_s = time.monotonic() - self._pending_starts_s[0] if self._pending_starts_s else 0.0
        return max(pending_s, self._last_duration_s)

    @property
    def idle_s(self) -> float:
        """How long ago the last barrier started, or 0 if one is pending."""
        return 0.0 if self._pending_starts_s else time.monotonic() - self.confirmed_at_s


def build_timing_metrics(fsync_timer: OperationTimer, apply_timer: OperationTimer) -> list[Metric]:
    """Return the latency histograms for log writes and for applying entries."""
    return [
        fsync_timer.build_histogram(
            "quiesce_raft_fsync_duration_seconds", "Time to write a record to the Raft log and fsync it."
        ),
        apply_timer.build_histogram(
            "quiesce_raft_apply_duration_seconds", "Time to apply a batch of committed entries to the store."
        ),
    ]
