"""Virtual time in microseconds, and the queue of events."""

import heapq
from collections.abc import Callable


class Scheduler:
    """Runs events in order of time. Events of the same time run in the order in which they were scheduled."""

    def __init__(self) -> None:
        self.now = 0
        self.steps = 0
        self._planned = 0
        self._queue: list[tuple[int, int, Callable[[], None]]] = []

    def __len__(self) -> int:
        return len(self._queue)

    def at(self, time: int, event: Callable[[], None]) -> None:
        """Schedule an event. A time in the past means now."""
        self._planned += 1
        heapq.heappush(self._queue, (max(time, self.now), self._planned, event))

    def after(self, delay: int, event: Callable[[], None]) -> None:
        """Schedule an event after a delay."""
        self.at(self.now + delay, event)

    def step(self) -> None:
        """Run the next event."""
        self.now, _, event = heapq.heappop(self._queue)
        self.steps += 1
        event()
