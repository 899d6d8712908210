"""Threads for blocking calls that may hang forever, for example on a dead mount: a limit, and cooperative stopping."""

import asyncio
import threading
from collections.abc import Callable

from quiesce.durations import RETRY_LATER_MS
from quiesce.errors import RepositoryBusy
from quiesce_core.repository.storage.gateway import ReadAbandoned, guard_reads
from quiesce_core.repository.storage.waiting import start_in_thread
from quiesce_core.server.calls import is_read_only_call
from quiesce_core.server.shares import PRINCIPAL, AdmissionController

# A file system that hangs must not block an unlimited number of threads.
MAX_THREADS = 32


class BackgroundThreads:
    """Runs each blocking call in its own thread, up to a limit. The threads do not prevent the process from exiting."""

    def __init__(self, limit: int = MAX_THREADS) -> None:
        self.slots = AdmissionController("").create_pool("threads", limit)

    async def run[Result](self, repository: str, call: Callable[[], Result], *, may_stop: bool = False) -> Result:
        """Run `call` in a new thread and return its result.

        If the waiting task is cancelled, the thread stops before its next read of a repository, provided that
        `may_stop` is set or that it works for a read-only gRPC call. Otherwise it runs to its end, so that a change is
        not left half done.

        Raises:
            RepositoryBusy: too many earlier calls are still running.
        """
        if (slot := self.slots.try_acquire(PRINCIPAL.get())) is None:
            raise RepositoryBusy(repository=repository, running=self.slots.used, retry_ms=RETRY_LATER_MS)
        if not (may_stop or is_read_only_call()):
            return await start_in_thread(call, on_end=slot.release)

        abandoned = threading.Event()

        def stop_if_abandoned() -> None:
            if abandoned.is_set():
                raise ReadAbandoned

        try:
            with guard_reads(stop_if_abandoned):
                return await start_in_thread(call, on_end=slot.release)
        except asyncio.CancelledError:
            abandoned.set()
            raise
