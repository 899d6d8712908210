"""Runs the requests of a reader in parallel. A request to a bucket takes some 30 ms, however small its object is."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable
from concurrent.futures import FIRST_COMPLETED, Future, wait
from queue import SimpleQueue
from typing import Generic, TypeVar

from quiesce_core.repository.storage.link import HangDetector

Request = TypeVar("Request")
Result = TypeVar("Result")

_HANG_POLL_S = 1.0
# With this many, a thousand small objects take less than a second.
PARALLEL_SMALL_REQUESTS = 48
# The read-ahead grows with each result, so that a search that ends early has not occupied a slow link for minutes.
_FIRST_READ_AHEAD_BYTES = 1 << 20
MAX_READ_AHEAD_BYTES = 32 << 20


class RequestPool(Generic[Request, Result]):
    """Runs requests in their order, `parallel` at a time.

    A process waits for the threads of a ThreadPoolExecutor before it ends, so a dead mount or an outage of a
    bucket would block Ctrl-C.
    """

    def __init__(self, run: Callable[[Request], Result], parallel: int, thread_name: str) -> None:
        self._run = run
        self._parallel = parallel
        self._thread_name = thread_name
        self._queue: SimpleQueue[tuple[Request, Future[Result]] | None] = SimpleQueue()
        self._thread_count = 0
        self._closed = False
        self._created_s = time.monotonic()

    def submit(self, request: Request) -> Future[Result]:
        """Add a request to the queue."""
        future: Future[Result] = Future()
        self._queue.put((request, future))
        if self._thread_count < self._parallel:
            self._thread_count += 1
            threading.Thread(target=self._run_requests, name=self._thread_name, daemon=True).start()
        return future

    def wait_for_result(self, future: Future[Result], *locations: str) -> Result:
        """Return the result of a request that uses the repositories at `locations`, however long it takes.

        Raises:
            RepositoryUnreachable: a repository is a directory that hangs. A request to a bucket ends by itself.
        """
        if not future.done():
            self.wait_for_any([future], *locations)
        return future.result()

    def wait_for_any(self, futures: Collection[Future[Result]], *locations: str) -> set[Future[Result]]:
        """Return the requests that have ended, as soon as there is one. Raises the errors of `wait_for_result`."""
        detector = HangDetector(locations, self._created_s)
        while not (ended := wait(futures, _HANG_POLL_S, FIRST_COMPLETED).done):
            if (hang := detector.find_hang()) is not None:
                raise hang
        return ended

    def close(self) -> None:
        """Drop the requests that have not begun. The threads end after the others."""
        self._closed = True
        for _ in range(self._thread_count):
            self._queue.put(None)

    def _run_requests(self) -> None:
        while (entry := self._queue.get()) is not None and not self._closed:
            request, future = entry
            try:
                future.set_result(self._run(request))
            except BaseException as error:  # noqa: BLE001 - the consumer raises it
                future.set_exception(error)
            # An idle thread must not keep its last result in memory.
            del entry, future


def run_ahead(
    run: Callable[[Request], Result],
    requests: Iterable[tuple[Request, int]],
    location: str,
    *,
    parallel: int = PARALLEL_SMALL_REQUESTS,
) -> Generator[Result]:
    """Yield the results of requests in their order, while the next ones run. Each request comes with its size in bytes.

    Raises:
        RepositoryUnreachable: the repository at `location` does not answer.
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
