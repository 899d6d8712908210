"""Limits and stops the threads of calls that may hang for ever, such as those to a dead mount."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

from quiesce.errors import RepositoryBusy
from quiesce_core.repository.storage.waiting import start_in_thread
from quiesce_core.server.shares import PRINCIPAL, AdmissionController

Result = TypeVar("Result")
# A file system that hangs must not block an unlimited number of threads.
MAX_THREADS = 16
_RETRY_MS = 1_000


class _ThreadCancelled(Exception):
    """Another coordinator leads now, or this one ends. Raised in the thread that copies or scrubs."""


@contextlib.contextmanager
def stop_on_exit() -> Iterator[Callable[[int, int], None]]:
    """Yield a callback for the progress of a thread. After the block, it ends the thread with _ThreadCancelled."""
    stopped = threading.Event()

    def check_stopped(_done: int, _total: int) -> None:
        if stopped.is_set():
            raise _ThreadCancelled

    try:
        yield check_stopped
    finally:
        stopped.set()


class BackgroundThreads:
    """Runs each call that may hang in its own thread. These threads do not keep the process from ending."""

    def __init__(self, limit: int = MAX_THREADS) -> None:
        self.slots = AdmissionController("").create_pool("threads", limit)

    async def run(self, repository: str, call: Callable[[], Result]) -> Result:
        """Return the result of `call`. A cancellation stops the waiting, but not the call.

        Raises:
            RepositoryBusy: too many earlier calls are still running.
        """
        if (slot := self.slots.try_acquire(PRINCIPAL.get())) is None:
            raise RepositoryBusy(repository=repository, running=self.slots.used, retry_ms=_RETRY_MS)
        return await start_in_thread(call, on_end=slot.release)
