"""The event loop in which a blocking client runs its asynchronous client.

The loop and its thread start with the first call. They stop when the client is closed or garbage-collected, and before
the process forks or exits. A ConnectionPool disconnects when its loop stops, so stopping the loop releases everything.
"""

import asyncio
import threading
import weakref
from _thread import allocate_lock
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from contextvars import Context
from typing import Any, NoReturn

from quiesce import clocks
from quiesce.client.lifecycle import ProcessLocal, process
from quiesce.durations import CANCEL_GRACE_S, STOP_TIMEOUT_S
from quiesce.errors import ClientClosed
from quiesce.interrupts import repeat_ignored_interrupts
from quiesce.locks import InterruptSafeLock


class ClientLoop(asyncio.SelectorEventLoop):
    """An event loop that drops callbacks after it is closed.

    All loops in a process share gRPC's completion queue, and the result of a cancelled call can arrive after its client
    is closed. Another client's loop then forwards the result, and would log "Event loop is closed" with a traceback.
    """

    def time(self) -> float:
        """Return the real monotonic time, even if the application has frozen the clock."""
        return clocks.monotonic()

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """Schedule a callback from another thread, or drop it if the loop is closed."""
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self, context)


def run_coroutine[Result](coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine like `asyncio.run`. Use this for an asynchronous client while other clients are open."""
    with asyncio.Runner(loop_factory=ClientLoop) as runner:
        return runner.run(coroutine)


class _Call[Result]:
    """A coroutine that one thread hands to the loop, and may then wait for.

    Ctrl-C can interrupt that thread between any two instructions. `concurrent.futures.Future` does not survive this,
    because its condition variable is written in Python, and can stay locked.
    """

    _result: Result

    def __init__(self, coroutine: Coroutine[Any, Any, Result]) -> None:
        # `pop` is atomic, so either the loop runs the coroutine or the caller closes it, but never both.
        self._unclaimed = [coroutine]
        self._error: BaseException | None = None
        self._finished = allocate_lock()
        self._finished.acquire()
        self.is_done = False
        # Set before the loop claims the coroutine, and cleared when the coroutine has finished.
        self.task: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Run the coroutine in the loop, unless it was discarded, and wake the waiting thread."""
        try:
            if (coroutine := self._claim_coroutine()) is not None:
                self._result = await coroutine
        except BaseException as error:  # noqa: BLE001  the waiting thread raises it
            self._error = error
        finally:
            self._finish()

    def abort(self) -> None:
        """Wake the waiting thread after the loop has ended, unless the coroutine has finished."""
        if not self.is_done:
            self._error = asyncio.CancelledError()
            self._finish()

    def _finish(self) -> None:
        # Free the task in this thread. That runs a finalizer, which would swallow a Ctrl-C in the waiting thread.
        self.task = None
        self.is_done = True
        self._finished.release()

    def wait_for_result(self) -> Result:
        """Block until the coroutine has finished. Return its result, or raise its error."""
        self._finished.acquire()
        if self._error is None:
            return self._result
        try:
            raise self._error
        finally:
            # The traceback refers to this object, so this breaks a reference cycle.
            self._error = None

    def wait(self, timeout_s: float) -> None:
        """Block until the coroutine has finished, but at most for `timeout_s`."""
        if not self.is_done:
            self._finished.acquire(timeout=timeout_s)

    def cancel(self) -> None:
        """Discard the coroutine if it has not started. Otherwise cancel it, and wait until it has stopped.

        The caller's next call must not overtake the cancellation, or a read would not wait for an abandoned write.
        """
        if (coroutine := self._claim_coroutine()) is not None:
            # Closing it avoids Python's "never awaited" warning.
            coroutine.close()
        elif (task := self.task) is not None:
            task.get_loop().call_soon_threadsafe(task.cancel)
            self.wait(CANCEL_GRACE_S)

    def _claim_coroutine(self) -> Coroutine[Any, Any, Result] | None:
        try:
            return self._unclaimed.pop()
        except IndexError:
            return None


class _RunningLoop:
    """One run of an event loop in a daemon thread. It cannot be restarted, so LoopThread creates a new one instead."""

    def __init__(self, owner: LoopThread) -> None:
        self.is_stopping = False
        # The calls that the application waits for, as opposed to cleanup.
        self.calls: set[_Call[Any]] = set()
        # The loop itself keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        self._iterators = owner.open_iterators
        self._loop = ClientLoop()
        self._stop_requested = asyncio.Event()
        # Reentrant, because the garbage collector can run a finalizer at any point.
        self._lock = InterruptSafeLock()
        self._thread = threading.Thread(target=self._run_loop, name="quiesce-client", daemon=True)
        self._owner = weakref.ref(owner, lambda _: self._request_stop())
        repeat_ignored_interrupts()
        process.add_user(self)
        self._thread.start()

    def _run_loop(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._stop_requested.wait())
        finally:
            self.is_stopping = True
            # If the loop has crashed, no caller may wait forever.
            for call in self.calls.copy():
                call.abort()
            process.remove_user(self)

    def submit(self, call: _Call[Any]) -> bool:
        """Schedule a call. Return False if the loop accepts no more work."""
        with self._lock:
            if self.is_stopping:
                return False
            self._loop.call_soon_threadsafe(self._start_task, call)
        return True

    def _start_task(self, call: _Call[Any]) -> None:
        call.task = self._loop.create_task(self._run_call(call))
        self._tasks.add(call.task)

    async def _run_call(self, call: _Call[Any]) -> None:
        await call.run()
        # A done callback would cost one more loop iteration for each call.
        self._tasks.discard(asyncio.current_task())

    def run_cleanup(self, coroutine: Coroutine[Any, Any, object], *, wait: bool) -> None:
        """Run a cleanup coroutine, or discard it if the loop has stopped and there is nothing left to clean up.

        A finalizer that runs in the loop itself never waits.
        """
        call = _Call(coroutine)
        if self.is_stopping or process.is_grpc_inherited() or not self.submit(call):
            call.cancel()
        elif wait and threading.current_thread() is not self._thread:
            call.wait(STOP_TIMEOUT_S)

    def wait_for_calls(self, timeout_s: float) -> None:
        """Wait until the application's running calls have finished, but at most for `timeout_s`."""

        async def wait_for_tasks() -> None:
            if tasks := [call.task for call in self.calls.copy() if call.task is not None]:
                await asyncio.wait(tasks, timeout=timeout_s)

        if self.calls:
            self.run_cleanup(wait_for_tasks(), wait=True)

    def prevents_fork(self) -> bool:
        """Return whether stopping the loop would cut off an open iterator, or the caller is the loop thread itself."""
        return bool(self._iterators) or threading.current_thread() is self._thread

    def has_running_calls(self) -> bool:
        """Return whether any thread is waiting for a call."""
        # Finished statements and dropped job handles close their streams asynchronously. Let that happen first.
        self.run_cleanup(asyncio.sleep(0), wait=True)
        return any(not call.is_done for call in self.calls.copy())

    def release(self) -> None:
        """Cancel all work in the loop, and wait for the thread to exit."""
        self._request_stop()
        # Ctrl-C may have prevented the thread from starting.
        if self._thread.is_alive() and threading.current_thread() is not self._thread:
            self._thread.join(STOP_TIMEOUT_S)

    def _request_stop(self) -> None:
        if self.is_stopping or process.is_grpc_inherited():
            return
        with self._lock:
            self.is_stopping = True
            self._loop.call_soon_threadsafe(self._stop_requested.set)


class LoopThread(ProcessLocal):
    """Runs coroutines for other threads, in an event loop that it starts on demand."""

    def __init__(self) -> None:
        self.open_iterators: set[AsyncIterator[Any]] = set()
        self._running: _RunningLoop | None = None
        self._closed = False

    def run[Result](self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the background event loop, and block the calling thread until it has a result.

        This is how the synchronous client calls the asynchronous one. The loop is started if necessary.

        Raises:
            ClientClosed: the client was closed before or during the call.
            UnsafeFork, MonkeyPatched: this process cannot use gRPC.
        """
        call = _Call(coroutine)
        running_loop = None
        try:
            process.check_grpc_usable()
            with process.fork_lock:
                running_loop = self._ensure_running()
                running_loop.calls.add(call)
                if not running_loop.submit(call):
                    # The loop is stopping, and accepts no more work.
                    _raise_closed()
            return call.wait_for_result()
        except BaseException as error:
            # Ctrl-C in the waiting thread must not leave the call running.
            call.cancel()
            if running_loop is not None and running_loop.is_stopping and isinstance(error, asyncio.CancelledError):
                _raise_closed()
            raise
        finally:
            if running_loop is not None:
                running_loop.calls.discard(call)

    def _ensure_running(self) -> _RunningLoop:
        if self._closed or process.is_exiting:
            _raise_closed()
        if self._running is None or self._running.is_stopping:
            self._running = _RunningLoop(self)
        return self._running

    def start(self, coroutine: Coroutine[Any, Any, object], *, wait: bool = False) -> None:
        """Schedule a cleanup coroutine. This is safe in finalizers, because it does nothing if the loop has stopped."""
        if self._running is None:
            coroutine.close()
        else:
            self._running.run_cleanup(coroutine, wait=wait)

    def iterate[Result](self, stream: AsyncIterator[Result]) -> Generator[Result]:
        """Yield the items of an asynchronous stream."""

        async def read_next_item() -> Result:
            return await anext(stream)

        self.open_iterators.add(stream)
        try:
            while True:
                try:
                    item = self.run(read_next_item())
                except StopAsyncIteration:
                    return
                yield item
        finally:
            self.start(_close_stream(stream), wait=True)
            self.open_iterators.discard(stream)

    def close(self) -> None:
        """Stop the loop and its thread, and refuse further calls."""
        if process.is_exiting or process.is_grpc_inherited():
            return
        with process.fork_lock:
            self._closed = True
        if self._running is not None:
            self._running.wait_for_calls(CANCEL_GRACE_S)
            self._running.release()


async def _close_stream(stream: AsyncIterator[Any]) -> None:
    # After Ctrl-C the cancelled step may still be running, and a running generator cannot be closed.
    while getattr(stream, "ag_running", False):  # noqa: ASYNC110
        # This polls, because a generator does not announce the end of a step.
        await asyncio.sleep(0.001)
    close = getattr(stream, "aclose", None)
    if close is not None:
        await close()


def _raise_closed() -> NoReturn:
    if process.is_exiting and threading.current_thread() is not threading.main_thread():
        # Python is about to stop this daemon thread anyway. SystemExit terminates it without a traceback.
        raise SystemExit
    raise ClientClosed from None
