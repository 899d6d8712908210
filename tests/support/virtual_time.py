"""An event loop whose clock jumps to the next timer. Timeouts and sleeps in it do not depend on the machine's speed."""

import asyncio
import contextlib
import functools
import itertools
import selectors
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from typing import Any

import pytest

_THREAD_POLL_S = 0.002
# The gate of each thread that waits at one.
_awaited_gates: list[ThreadGate] = []


class ThreadGate(threading.Event):
    """An event at which a test blocks a thread. Virtual time does not wait for such a thread."""

    def wait(self, timeout: float | None = None) -> bool:
        _awaited_gates.append(self)
        try:
            return super().wait(timeout)
        finally:
            _awaited_gates.remove(self)


class _JumpingSelector(selectors.DefaultSelector):
    """Advances the clock instead of waiting. The clock stands still while a thread works for the loop."""

    def __init__(self) -> None:
        super().__init__()
        self.seconds = 0.0
        self.in_threads: set[asyncio.Future[Any]] = set()
        self.threads: list[threading.Thread] = []

    def _has_working_threads(self) -> bool:
        self.threads = [thread for thread in self.threads if thread.is_alive()]
        return len(self.in_threads) + len(self.threads) > sum(not gate.is_set() for gate in _awaited_gates.copy())

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            return super().select()
        if timeout > 0 and self._has_working_threads():
            return super().select(_THREAD_POLL_S)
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

    def skip(self, seconds: float) -> None:
        """Let time pass in which nothing runs, as in a suspended process."""
        self._jumping.seconds += seconds

    def run_in_executor(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = super().run_in_executor(executor, func, *args)
        self._jumping.in_threads.add(future)
        future.add_done_callback(self._jumping.in_threads.discard)
        return future

    async def shutdown_asyncgens(self) -> None:
        # The cleanup of a cancelled task may start others. In a closed loop, they would fail whichever test runs later.
        while tasks := [task for task in asyncio.all_tasks() - {asyncio.current_task()} if task.cancel()]:
            await asyncio.gather(*tasks, return_exceptions=True)
        await super().shutdown_asyncgens()

    async def shutdown_default_executor(self, *_timeout: Any) -> None:
        # A timeout would expire at once.
        await super().shutdown_default_executor()


class VirtualClocksLoop(JumpingLoop):
    """While this loop runs, the clocks of the module `time` follow it. It also waits for its daemon threads.

    The wall clock starts at the Unix time `start_ms`, by default now.
    """

    def __init__(self, start_ms: int = 0) -> None:
        super().__init__()
        self._real_clocks = {"monotonic": time.monotonic_ns, "time": time.time_ns}
        # Each reading takes a nanosecond. Otherwise a wait for a rounding error could repeat for ever.
        self._readings = itertools.count()
        self._origins_ns = {name: read() for name, read in self._real_clocks.items()}
        if start_ms:
            self._origins_ns["time"] = start_ms * 1_000_000

    def _read_clock_ns(self, name: str) -> int:
        # The loop of a blocking client needs real time, because this loop may be waiting for it.
        with contextlib.suppress(RuntimeError):
            if asyncio.get_running_loop() is not self:
                return self._real_clocks[name]()
        return self._origins_ns[name] + round(self.time() * 1e9) + next(self._readings)

    def run_forever(self) -> None:
        loop_thread = threading.current_thread()
        start = threading.Thread.start

        def start_and_track(thread: threading.Thread) -> None:
            start(thread)
            if thread.daemon and threading.current_thread() is loop_thread:
                self._jumping.threads.append(thread)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(threading.Thread, "start", start_and_track)
            for name in self._real_clocks:
                patch.setattr(time, name, lambda name=name: self._read_clock_ns(name) / 1e9)
                patch.setattr(time, f"{name}_ns", functools.partial(self._read_clock_ns, name))
            super().run_forever()


def in_virtual_time[**Arguments](test: Callable[Arguments, Coroutine[Any, Any, None]]) -> Callable[Arguments, None]:
    """Run an asynchronous test in a JumpingLoop. Its fixtures must be synchronous."""

    @functools.wraps(test)
    def run(*args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        with asyncio.Runner(loop_factory=JumpingLoop) as runner:
            runner.run(test(*args, **kwargs))

    return run
