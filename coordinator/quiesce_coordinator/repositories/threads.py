"""Threads for blocking calls that may hang forever, for example on a dead mount: a limit, and cooperative stopping."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

from quiesce.durations import RETRY_LATER_MS
from quiesce.errors import RepositoryBusy
from quiesce_core.repository.storage.abandonment import ReadAbandoned, guard_reads, pass_read_guard
from quiesce_core.repository.storage.waiting import start_in_thread
from quiesce_core.server.calls import is_read_only_call
from quiesce_core.server.shares import PRINCIPAL, AdmissionController

Result = TypeVar("Result")
# A file system that hangs must not block an unlimited number of threads.
MAX_THREADS = 16


class _ThreadCancelled(Exception):
    """Raised in a copy or scrub thread to stop it, because the coordinator lost the leadership or is shutting down."""


@contextlib.contextmanager
def stop_on_exit() -> Iterator[Callable[[int, int], None]]:
    """Yield a progress callback for a thread. Once the block exits, the callback stops the thread by raising."""
    stopped = threading.Event()

    def check_stopped(_done: int, _total: int) -> None:
        if stopped.is_set():
            raise _ThreadCancelled

    try:
        yield check_stopped
    finally:
        stopped.set()


class BackgroundThreads:
    """Runs each blocking call in its own thread, up to a limit. The threads do not prevent the process from exiting."""

    def __init__(self, limit: int = MAX_THREADS) -> None:
        self.slots = AdmissionController("").create_pool("threads", limit)

    async def run(self, repository: str, call: Callable[[], Result]) -> Result:
        """Run `call` in a new thread and return its result.

        If the waiting task is cancelled, the thread of a read-only gRPC call stops before its next repository request.
        Any other thread runs to its end, so that a change is not left half done.

        Raises:
            RepositoryBusy: too many earlier calls are still running.
        """
        if (slot := self.slots.try_acquire(PRINCIPAL.get())) is None:
            raise RepositoryBusy(repository=repository, running=self.slots.used, retry_ms=RETRY_LATER_MS)
        if not is_read_only_call():
            return await start_in_thread(pass_read_guard(call), on_end=slot.release)

        abandoned = threading.Event()

        def stop_if_abandoned() -> None:
            if abandoned.is_set():
                raise ReadAbandoned

        try:
            with guard_reads(stop_if_abandoned):
                return await start_in_thread(pass_read_guard(call), on_end=slot.release)
        except asyncio.CancelledError:
            abandoned.set()
            raise
