"""The event loop in which a blocking client runs its asynchronous client.

The loop and its thread start with the first call. They stop when the client is closed or garbage-collected, and before
the process forks or exits. A ConnectionPool disconnects when its loop stops, so stopping the loop releases everything.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from concurrent.futures import Future
from contextvars import Context
from typing import Any, NoReturn, TypeVar

from quiesce.client.lifecycle import ProcessLocal, process
from quiesce.errors import ClientClosed

Result = TypeVar("Result")

# Cleanup never waits for a server, so this timeout only expires if the application's token function hangs.
_CLEANUP_TIMEOUT_S = 10.0
# How long the calls of a closed client get to raise their own errors, before they are cancelled.
_CLOSE_GRACE_S = 1.0


class ClientLoop(asyncio.SelectorEventLoop):
    """An event loop that drops callbacks after it is closed.

    All loops in a process share gRPC's completion queue, and the result of a cancelled call can arrive after its client
    is closed. Another client's loop then forwards the result, and would log "Event loop is closed" with a traceback.
    """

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


def run_coroutine(coroutine: Coroutine[Any, Any, Result]) -> Result:
    """Run a coroutine like `asyncio.run`. Use this for an asynchronous client while other clients are open."""
    with asyncio.Runner(loop_factory=ClientLoop) as runner:
        return runner.run(coroutine)


class _RunningLoop:
    """One run of an event loop in a daemon thread. It cannot be restarted, so LoopThread creates a new one instead."""

    def __init__(self, owner: LoopThread) -> None:
        self.is_stopping = False
        self.calls: set[Future[Any]] = set()
        self._tasks: dict[Future[Any], asyncio.Task[None]] = {}
        self._iterators = owner.open_iterators
        self._loop = ClientLoop()
        self._stop_requested = asyncio.Event()
        # Reentrant, because the garbage collector can run a finalizer at any point.
        self._lock = threading.RLock()
        self._thread = threading.Thread(target=self._run_loop, name="quiesce-client", daemon=True)
        self._owner = weakref.ref(owner, lambda _: self._request_stop())
        process.add_user(self)
        self._thread.start()

    def _run_loop(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._stop_requested.wait())
        finally:
            self.is_stopping = True
            process.remove_user(self)

    def submit(self, coroutine: Coroutine[Any, Any, Result]) -> Future[Result] | None:
        """Schedule a coroutine. Return None if the loop accepts no more work."""
        future: Future[Result] = Future()
        with self._lock:
            if self.is_stopping:
                return None
            self._loop.call_soon_threadsafe(self._start_task, coroutine, future)
        return future

    def cancel(self, future: Future[Any]) -> None:
        """Cancel the coroutine behind a future that `submit` returned, unless it has already finished."""

        def cancel_task() -> None:
            if (task := self._tasks.get(future)) is not None:
                # Let the task start first. If it were cancelled before that, it would never complete its future.
                self._loop.call_soon(task.cancel)

        if not future.done():
            self._loop.call_soon_threadsafe(cancel_task)

    def _start_task(self, coroutine: Coroutine[Any, Any, Result], future: Future[Result]) -> None:
        self._tasks[future] = self._loop.create_task(self._deliver_result(coroutine, future))

    async def _deliver_result(self, coroutine: Coroutine[Any, Any, Result], future: Future[Result]) -> None:
        """Complete the future from within the task, which saves one loop iteration over `run_coroutine_threadsafe`."""
        try:
            future.set_result(await coroutine)
        except asyncio.CancelledError:
            future.set_exception(concurrent.futures.CancelledError())
        except BaseException as error:  # noqa: BLE001  the waiting thread raises it
            future.set_exception(error)
        finally:
            del self._tasks[future]

    def run_cleanup(self, coroutine: Coroutine[Any, Any, object], *, wait: bool) -> None:
        """Run a cleanup coroutine, or discard it if the loop has stopped and there is nothing left to clean up."""
        future = None if self.is_stopping or process.is_grpc_inherited() else self.submit(coroutine)
        if future is None:
            coroutine.close()
        elif wait:
            self.wait_for({future}, _CLEANUP_TIMEOUT_S)

    def wait_for(self, futures: set[Future[Any]], timeout_s: float) -> None:
        """Wait for work in the loop, unless the caller is a finalizer that runs in the loop itself."""
        if futures and threading.current_thread() is not self._thread:
            concurrent.futures.wait(futures.copy(), timeout_s)

    def prevents_fork(self) -> bool:
        """Return whether stopping the loop would cut off an open iterator, or the caller is the loop thread itself."""
        return bool(self._iterators) or threading.current_thread() is self._thread

    def has_running_calls(self) -> bool:
        """Return whether any thread is waiting for a call."""
        # Finished statements and dropped job handles close their streams asynchronously. Let that happen first.
        self.run_cleanup(asyncio.sleep(0), wait=True)
        return any(not call.done() for call in self.calls.copy())

    def release(self) -> None:
        """Cancel all work in the loop, and wait for the thread to exit."""
        self._request_stop()
        if threading.current_thread() is not self._thread:
            self._thread.join(_CLEANUP_TIMEOUT_S)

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

    def run(self, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine in the background event loop, and block the calling thread until it has a result.

        This is how the synchronous client calls the asynchronous one. The loop is started if necessary.

        Raises:
            ClientClosed: the client was closed before or during the call.
            UnsafeFork: this process cannot use gRPC.
        """
        future = None
        try:
            process.check_grpc_usable()
            with process.fork_lock:
                running_loop = self._ensure_running()
                future = running_loop.submit(coroutine)
                if future is None:
                    # The loop is stopping, and accepts no more work.
                    _raise_closed()
                running_loop.calls.add(future)
            return future.result()
        except BaseException as error:
            if future is None:
                # The coroutine was never scheduled. Closing it avoids Python's "never awaited" warning.
                coroutine.close()
                raise
            # Ctrl-C in the waiting thread must not leave the call running.
            running_loop.cancel(future)
            if running_loop.is_stopping and isinstance(error, concurrent.futures.CancelledError):
                _raise_closed()
            raise
        finally:
            if future is not None:
                running_loop.calls.discard(future)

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

    def iterate(self, stream: AsyncIterator[Result]) -> Generator[Result, None, None]:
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
            self._running.wait_for(self._running.calls, _CLOSE_GRACE_S)
            self._running.release()


async def _close_stream(stream: AsyncIterator[Any]) -> None:
    # After Ctrl-C the cancelled step may still be running, and a running generator cannot be closed.
    while getattr(stream, "ag_running", False):  # noqa: ASYNC110 - there is no event to wait for
        await asyncio.sleep(0.001)
    close = getattr(stream, "aclose", None)
    if close is not None:
        await close()


def _raise_closed() -> NoReturn:
    if process.is_exiting and threading.current_thread() is not threading.main_thread():
        # Python is about to stop this daemon thread anyway. SystemExit terminates it without a traceback.
        raise SystemExit
    raise ClientClosed from None
