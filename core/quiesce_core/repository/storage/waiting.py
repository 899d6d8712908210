"""How a coroutine calls a repository that may hang.

A request to a dead mount can neither be cancelled nor time out. So each call runs in a thread that the process can
abandon (`start_in_thread`), and the caller waits until `HangDetector` finds an overdue request
(`wait_for_repositories`). `RequestPool` applies the same rule to parallel requests in code without an event loop.

The length of a whole call is not limited, because a request to a bucket may take 40 minutes on a slow link, and ends by
itself after an outage. Only a caller that can continue without the repository adds `limit_repository_wait`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

from quiesce.errors import RepositoryStalled
from quiesce_core.repository.storage.link import HangDetector, get_link

Result = TypeVar("Result")
_POLL_S = 1.0
# A shorter outage is not worth a condition.
MIN_REPORTED_OUTAGE_S = 15.0


def describe_outage(location: str, since_s: float = -math.inf) -> str:
    """Return why requests that began after the monotonic time `since_s` keep failing, or "" if none does."""
    outage = get_link(location).find_outage(MIN_REPORTED_OUTAGE_S, since_s)
    if outage is None:
        return ""
    return f"Waiting for repository {location}: {outage.fields['detail']}"


def start_in_thread(call: Callable[[], Result], on_end: Callable[[], None] = lambda: None) -> asyncio.Future[Result]:
    """Start a call that may hang. Unlike with `asyncio.to_thread`, it delays neither other calls nor the exit.

    Cancelling the future does not stop the call. The event loop calls `on_end` when the call has really ended.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Result] = loop.create_future()

    def resolve_future(set_outcome: Callable[[], None]) -> None:
        on_end()
        if not future.cancelled():
            set_outcome()

    def run_call() -> None:
        try:
            set_outcome = partial(future.set_result, call())
        except BaseException as error:  # noqa: BLE001 — the future raises it again
            set_outcome = partial(future.set_exception, error)
        # The loop may have been closed meanwhile.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(resolve_future, set_outcome)

    threading.Thread(target=run_call, name="background", daemon=True).start()
    return future


@contextlib.asynccontextmanager
async def limit_repository_wait(repository: str, timeout_s: float) -> AsyncIterator[None]:
    """End the block with RepositoryStalled after `timeout_s`, even if the repository is only slow.

    Any TimeoutError in the block, such as ETIMEDOUT from a network file system, is attributed to the repository.
    """
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise RepositoryStalled(repository=repository, seconds=f"{timeout_s:g}") from None


async def wait_for_repositories(
    call: Awaitable[Result], locations: Sequence[str], *, hang_s: float, on_poll: Callable[[], object] = lambda: None
) -> Result:
    """Return the result of a call that uses repositories in a thread. `on_poll` is called each second meanwhile.

    Raises:
        RepositoryStalled: a repository is a directory, and a small request has hung for `hang_s` seconds.
    """
    detector = HangDetector(locations, time.monotonic(), hang_s)
    task = asyncio.ensure_future(call)
    try:
        while not (await asyncio.wait([task], timeout=min(_POLL_S, hang_s)))[0]:
            if (hang := detector.find_hang()) is not None:
                raise RepositoryStalled(repository=hang.fields["repository"], seconds=f"{hang_s:g}") from hang
            on_poll()
        return task.result()
    finally:
        task.cancel()
