"""The deadline and read consistency of one SQL statement, which apply to every request that it sends."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from quiesce import clocks
from quiesce.client.retries import MIN_ATTEMPT_S
from quiesce.errors import StatementTimeout
from quiesce.records import arguments


@dataclass(frozen=True, slots=True)
class StatementOptions:
    """The keyword arguments of `query` and `command`. The timeout starts when this object is created."""

    # If None, there is no overall limit, and the client's timeout applies to each request.
    timeout_s: float | None = None
    stale: bool = False
    min_index: int = 0
    started_s: float = field(default_factory=clocks.monotonic)

    @classmethod
    def start(cls, timeout: arguments.Duration | None, *, stale: bool = False, min_index: int = 0) -> StatementOptions:
        """Validate the arguments of a statement and start its timeout."""
        timeout_s = None if timeout is None else arguments.to_seconds("timeout", timeout)
        return cls(timeout_s, stale, min_index)

    def check_remaining_s(self) -> float | None:
        """Return the remaining seconds, or None if there is no deadline. Raise StatementTimeout if it has passed."""
        if self.timeout_s is None:
            return None
        remaining_s = self.started_s + self.timeout_s - clocks.monotonic()
        if remaining_s < MIN_ATTEMPT_S:
            raise StatementTimeout(seconds=self.timeout_s)
        return remaining_s

    async def run_before_deadline[Result](self, read: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of a read, or cancel it at the deadline and raise StatementTimeout."""
        try:
            async with asyncio.timeout(self.check_remaining_s()):
                return await read()
        except TimeoutError:
            raise StatementTimeout(seconds=self.timeout_s) from None


DEFAULT_OPTIONS = StatementOptions()
