"""The clocks of a node. They run faster or slower than virtual time, and the wall clock jumps."""

from tests.robustness.simulation.scheduler import Scheduler

_BEGIN_MS = 1_700_000_000_000


class NodeClock:
    """`rate` is the speed of this node's clocks. 1.0 is correct."""

    def __init__(self, scheduler: Scheduler, rate: float) -> None:
        self._scheduler = scheduler
        self._rate = rate
        # Error of the wall clock in milliseconds.
        self.offset_ms = 0

    def tick_us(self, tick_us: int) -> int:
        """Return the true duration in microseconds of one tick on this node's clock."""
        return max(1, int(tick_us / self._rate))

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return self._scheduler.now * self._rate / 1e6

    def wall_ms(self) -> int:
        """Return the Unix time in milliseconds on this node's wall clock."""
        return _BEGIN_MS + int(self._scheduler.now * self._rate) // 1000 + self.offset_ms
