"""Runs the requests of a reader in parallel. A request to a bucket takes some 30 ms, however small its object is."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Generic, TypeVar

from quiesce.errors import RepositoryUnusable

Request = TypeVar("Request")
Result = TypeVar("Result")

# A dead mount reports no error. This is longer than the timeouts of a bucket, whose errors say more.
REQUEST_TIMEOUT_S = 900.0
# With this many, a thousand small objects take less than a second.
PARALLEL_SMALL_REQUESTS = 48
MAX_READ_AHEAD_BYTES = 32 << 20


class RequestPool(Generic[Request, Result]):
    """Runs requests in their order, `parallel` at a time.

    A process waits for the threads of a ThreadPoolExecutor before it ends, so a dead mount would block Ctrl-C.
    """

    def __init__(self, run: Callable[[Request], Result], parallel: int, thread_name: str) -> None:
        self._run = run
        self._parallel = parallel
        self._thread_name = thread_name
        self._queue: SimpleQueue[tuple[Request, Future[Result]] | None] = SimpleQueue()
        self._thread_count = 0
        self._closed = False

    def submit(self, request: Request) -> Future[Result]:
        """Add a request to the queue."""
        future: Future[Result] = Future()
        self._queue.put((request, future))
        if self._thread_count < self._parallel:
            self._thread_count += 1
            threading.Thread(target=self._run_requests, name=self._thread_name, daemon=True).start()
        return future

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
    run: Callable[[Request], Result], requests: Iterable[tuple[Request, int]], location: str
) -> Generator[Result]:
    """Yield the results of requests in their order, while the next ones run. Each request comes with its size in bytes.

    Raises:
        RepositoryUnusable: the repository at `location` does not answer.
    """
    pool = RequestPool(run, PARALLEL_SMALL_REQUESTS, "read-ahead")
    pending: deque[tuple[Future[Result], int]] = deque()
    pending_bytes = 0

    def wait_for_oldest() -> Result:
        nonlocal pending_bytes
        future, size = pending.popleft()
        pending_bytes -= size
        try:
            return future.result(REQUEST_TIMEOUT_S)
        except TimeoutError:
            detail = f"no answer within {REQUEST_TIMEOUT_S:.0f} s. Check the mount or the server"
            raise RepositoryUnusable(repository=location, detail=detail) from None

    try:
        for request, size in requests:
            while pending and (
                pending_bytes + size > MAX_READ_AHEAD_BYTES or len(pending) >= 2 * PARALLEL_SMALL_REQUESTS
            ):
                yield wait_for_oldest()
            pending.append((pool.submit(request), size))
            pending_bytes += size
        while pending:
            yield wait_for_oldest()
    finally:
        pool.close()
