"""A bandwidth limiter whose rate can be changed during a transfer."""

import threading
import time
from collections.abc import Callable

# After a pause, the stream may exceed the rate by this many seconds' worth of bytes.
_BURST_S = 0.25
# Long waits are split up, because a signal that arrives just before a wait is not handled until the wait ends.
_MAX_WAIT_S = 0.5


class Throttle:
    """Limits the average rate to `bytes_per_s`, where 0 means unlimited. Tests can inject `clock` and `sleep`.

    Several threads may share one throttle. Any thread may call `set_rate`, which also affects waits in progress.
    """

    def __init__(
        self,
        bytes_per_s: int,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] | None = None,
    ) -> None:
        self._rate = bytes_per_s
        self._clock = clock
        self._lock = threading.Lock()
        self._changed = threading.Event()
        # This wait ends early when the rate changes.
        self._sleep = sleep or (lambda delay_s: self._changed.wait(min(delay_s, _MAX_WAIT_S)))
        # When all bytes reserved so far will have been transferred at the allowed rate.
        self._paid_until = clock()

    def consume(self, size_bytes: int) -> None:
        """Block until the rate allows another `size_bytes`."""
        delay_s = self.reserve_bytes(size_bytes)
        while delay_s > 0:
            self._sleep(delay_s)
            # Clear the event before computing the new delay, so that a later rate change interrupts the next sleep.
            self._changed.clear()
            delay_s = self._compute_remaining_s()

    def reserve_bytes(self, size_bytes: int) -> float:
        """Account for `size_bytes` without blocking, and return how many seconds the caller must wait."""
        with self._lock:
            if self._rate <= 0:
                return 0.0
            now = self._clock()
            self._paid_until = max(self._paid_until, now - _BURST_S) + size_bytes / self._rate
            return max(0.0, self._paid_until - now)

    def set_rate(self, bytes_per_s: int) -> None:
        """Change the rate, and rescale the remaining wait for bytes that are already reserved."""
        with self._lock:
            if bytes_per_s == self._rate:
                return
            now = self._clock()
            if bytes_per_s <= 0 or self._rate <= 0:
                self._paid_until = now
            elif self._paid_until > now:
                self._paid_until = now + (self._paid_until - now) * self._rate / bytes_per_s
            self._rate = bytes_per_s
        self._changed.set()

    def _compute_remaining_s(self) -> float:
        with self._lock:
            return self._paid_until - self._clock() if self._rate > 0 else 0.0
