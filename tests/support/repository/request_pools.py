"""Repository requests without threads, for generated cases that make thousands of them."""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import Any
from unittest.mock import patch

from quiesce.errors import QuiesceError
from quiesce_core.repository.storage.request_pool import RequestPool


def run_requests_without_threads() -> AbstractContextManager[object]:
    """Run the requests of each RequestPool at once. Objects in memory need no read-ahead, and threads are slow."""
    initialize_pool = RequestPool.__init__

    def initialize(pool: Any, run: Callable[[object], object], parallel: int, thread_name: str) -> None:
        initialize_pool(pool, run, parallel, thread_name)
        pool.run = run

    def submit(pool: Any, request: object) -> Future[object]:
        future: Future[object] = Future()
        try:
            future.set_result(pool.run(request))
        except (QuiesceError, OSError) as error:
            future.set_exception(error)
        return future

    return patch.multiple(RequestPool, __init__=initialize, submit=submit)
