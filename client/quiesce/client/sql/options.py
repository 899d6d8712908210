"""The deadline and the consistency of one SQL statement, which apply to all the requests that it sends."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TypeVar

from quiesce.client.calls import MIN_ATTEMPT_S
from quiesce.errors import StatementTimeout
from quiesce.records import arguments

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class StatementOptions:
    """The keyword arguments of `query` and `command`. The statement's time starts when this object is created."""

    # None: the statement may take any time, and each request has the client's timeout.
    timeout_s: float | None = None
    stale: bool = False
    min_index: int = 0
    started_s: float = field(default_factory=time.monotonic)

    @classmethod
    def start(cls, timeout: arguments.Duration | None, *, stale: bool = False, min_index: int = 0) -> StatementOptions:
        """Check the arguments of a statement that starts now."""
        return cls(None if timeout is None else arguments.to_seconds("timeout", timeout), stale, min_index)

    def check_remaining_s(self) -> float | None:
        """Return the seconds that are left, or None if there is no deadline. Raises StatementTimeout."""
        if self.timeout_s is None:
            return None
        remaining_s = self.started_s + self.timeout_s - time.monotonic()
        if remaining_s < MIN_ATTEMPT_S:
            raise StatementTimeout(seconds=self.timeout_s)
        return remaining_s

    async def run_before_deadline(self, read: Callable[[], Awaitable[Result]]) -> Result:
        """Return the result of a read, or cancel it at the deadline. Raises StatementTimeout."""
        try:
            async with asyncio.timeout(self.check_remaining_s()):
                return await read()
        except TimeoutError:
            raise StatementTimeout(seconds=self.timeout_s) from None


DEFAULT_OPTIONS = StatementOptions()
