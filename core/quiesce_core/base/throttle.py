"""Limits a stream of bytes to an average rate, which may change while it runs."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

# After a pause, the stream may exceed the rate by this many seconds' worth of bytes.
_BURST_S = 0.25
# Python handles a signal that arrives just before a wait only after that wait. So a long wait has several parts.
_MAX_WAIT_S = 0.5


class Throttle:
    """Allows `bytes_per_s` on average; 0: no limit. Tests pass in the clock and the sleep function.

    Several threads may share the rate. Another one may call `set_rate`, and the new rate also applies to running waits.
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
        # The time at which all bytes taken so far are within the rate.
        self._paid_until = clock()

    def consume(self, size_bytes: int) -> None:
        """Wait until `size_bytes` more bytes are within the rate."""
        delay_s = self.reserve_bytes(size_bytes)
        while delay_s > 0:
            self._sleep(delay_s)
            # Clear the event before reading the new delay, so that a later change ends the next sleep.
            self._changed.clear()
            delay_s = self._compute_remaining_s()

    def reserve_bytes(self, size_bytes: int) -> float:
        """Take `size_bytes` more bytes. Return the seconds to wait until they are within the rate."""
        with self._lock:
            if self._rate <= 0:
                return 0.0
            now = self._clock()
            self._paid_until = max(self._paid_until, now - _BURST_S) + size_bytes / self._rate
            return max(0.0, self._paid_until - now)

    def set_rate(self, bytes_per_s: int) -> None:
        """Change the rate. It also applies to bytes that were taken but are not yet within the old rate."""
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
