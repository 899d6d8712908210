"""Runs repository requests in parallel to hide their latency, which is about 30 ms for even the smallest object."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue

from quiesce.durations import SLOW_POLL_S
from quiesce_core.repository.storage.gateway import HangDetector

# With this many parallel requests, a thousand small objects take less than a second.
PARALLEL_SMALL_REQUESTS = 48
# Read-ahead starts small and grows, so that a search that stops early does not occupy a slow link for minutes.
_FIRST_READ_AHEAD_BYTES = 1 << 20
MAX_READ_AHEAD_BYTES = 32 << 20


class RequestPool[Request, Result]:
    """A pool of up to `parallel` daemon threads that start requests in FIFO order.

    ThreadPoolExecutor is unsuitable, because Python joins its threads at exit. A dead mount or a bucket outage
    would then block Ctrl-C.
    """

    def __init__(self, run: Callable[[Request], Result], parallel: int, thread_name: str) -> None:
        self._run = run
        self._parallel = parallel
        self._thread_name = thread_name
        self._queue: SimpleQueue[tuple[Callable[[], Result], Future[Result]] | None] = SimpleQueue()
        self._thread_count = 0
        self._closed = False
        self._created_s = time.monotonic()

    def submit(self, request: Request) -> Future[Result]:
        """Add a request to the queue. It inherits the caller's deadline and read guard."""
        future: Future[Result] = Future()
        self._queue.put((partial(copy_context().run, self._run, request), future))
        if self._thread_count < self._parallel:
            self._thread_count += 1
            threading.Thread(target=self._run_requests, name=self._thread_name, daemon=True).start()
        return future

    def wait_for_result(self, future: Future[Result], *locations: str) -> Result:
        """Return the result of a request that uses the repositories at `locations`, however long it takes.

        Raises:
            RepositoryUnreachable: a directory repository hangs. Bucket requests time out on their own.
        """
        if not future.done():
            self.wait_for_any([future], *locations)
        return future.result()

    def wait_for_any(self, futures: Collection[Future[Result]], *locations: str) -> set[Future[Result]]:
        """Wait until a future is done, and return all that are. Raises the same errors as `wait_for_result`."""
        detector = HangDetector(locations, self._created_s)
        while True:
            done = wait(futures, SLOW_POLL_S, FIRST_COMPLETED).done
            if done:
                return done
            if (hang := detector.find_hang()) is not None:
                raise hang

    def close(self) -> None:
        """Discard the queued requests. Each thread exits once its current request has finished."""
        self._closed = True
        for _ in range(self._thread_count):
            self._queue.put(None)

    def _run_requests(self) -> None:
        while (entry := self._queue.get()) is not None and not self._closed:
            run_request, future = entry
            try:
                future.set_result(run_request())
            except BaseException as error:  # noqa: BLE001 - the consumer raises it
                future.set_exception(error)
            # An idle thread must not keep its last result in memory.
            del entry, run_request, future


def run_ahead[Request, Result](
    run: Callable[[Request], Result],
    requests: Iterable[tuple[Request, int]],
    location: str,
    *,
    parallel: int = PARALLEL_SMALL_REQUESTS,
) -> Generator[Result]:
    """Yield `run(request)` for each (request, size in bytes) in order, while later requests run in the background.

    Read-ahead is limited both in the number of requests and in bytes. The byte limit starts small and grows as
    results are consumed, so little is wasted if the caller stops early.

    Raises:
        RepositoryUnreachable: the repository at `location` does not respond.
    """
    pool = RequestPool(run, parallel, "read-ahead")
    pending: deque[tuple[Future[Result], int]] = deque()
    pending_bytes = 0
    limit_bytes = min(_FIRST_READ_AHEAD_BYTES, MAX_READ_AHEAD_BYTES)

    def wait_for_oldest() -> Result:
        nonlocal pending_bytes, limit_bytes
        future, size = pending.popleft()
        pending_bytes -= size
        limit_bytes = min(limit_bytes + 2 * size, MAX_READ_AHEAD_BYTES)
        return pool.wait_for_result(future, location)

    try:
        for request, size in requests:
            while pending and (pending_bytes + size > limit_bytes or len(pending) >= 2 * parallel):
                yield wait_for_oldest()
            pending.append((pool.submit(request), size))
            pending_bytes += size
        while pending:
            yield wait_for_oldest()
    finally:
        pool.close()
