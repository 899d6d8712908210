"""An event loop whose clock jumps to the next timer. Timeouts and sleeps in it do not depend on the machine's speed."""

from __future__ import annotations

import asyncio
import functools
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from typing import Any, ParamSpec

Arguments = ParamSpec("Arguments")


class _JumpingSelector(selectors.DefaultSelector):
    """Advances the clock instead of waiting. The clock stands still while a thread works for the loop."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds = 0.0
        self.in_threads: set[asyncio.Future[Any]] = set()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None or (timeout > 0 and self.in_threads):
            return super().select()
        ready = super().select(0)
        if not ready:
            self.seconds += max(timeout, 0)
        return ready


class JumpingLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time. It does not wait for sockets or other processes."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)

    def time(self) -> float:
        return self._jumping.seconds

    def run_in_executor(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        future = super().run_in_executor(executor, func, *args)
        self._jumping.in_threads.add(future)
        future.add_done_callback(self._jumping.in_threads.discard)
        return future

    async def shutdown_default_executor(self, *_timeout: Any) -> None:  # type: ignore[override]
        # A timeout would expire at once.
        await super().shutdown_default_executor()


def in_virtual_time(test: Callable[Arguments, Coroutine[Any, Any, None]]) -> Callable[Arguments, None]:
    """Run an asynchronous test in a JumpingLoop. Its fixtures must be synchronous."""

    @functools.wraps(test)
    def run(*args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        with asyncio.Runner(loop_factory=JumpingLoop) as runner:
            runner.run(test(*args, **kwargs))

    return run
