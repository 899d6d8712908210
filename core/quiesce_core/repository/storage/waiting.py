"""Lets coroutines call a repository that may hang. See gateway.py for the rules.

Each call runs in a thread that the process can abandon (`start_in_thread`), and the caller stops waiting if a directory
hangs (`wait_for_repositories`). There is no overall timeout, because a bucket request may take 40 minutes on a slow
link. Only callers that can continue without the repository add `limit_repository_wait`.
"""

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextvars import copy_context
from functools import partial

from quiesce.durations import SLOW_POLL_S
from quiesce.errors import RepositoryStalled
from quiesce_core.repository.storage.gateway import HangDetector, limit_retries
from quiesce_core.repository.storage.link import get_link

# Shorter outages are not reported as a condition. A repository that takes longer to open is considered stalled.
MIN_REPORTED_OUTAGE_S = 15.0


def describe_outage(location: str, since_s: float = -math.inf) -> str:
    """Return why requests that began after the monotonic time `since_s` keep failing, or "" if none does."""
    outage = get_link(location).find_outage(MIN_REPORTED_OUTAGE_S, since_s)
    if outage is None:
        return ""
    return f"Waiting for repository {location}: {outage.fields['detail']}"


def start_in_thread[Result](
    call: Callable[[], Result], on_end: Callable[[], None] = lambda: None
) -> asyncio.Future[Result]:
    """Run a blocking call in a new daemon thread, and return a future for its result.

    Unlike with `asyncio.to_thread`, a call that hangs blocks neither other calls nor process exit. Cancelling the
    future does not stop the call. `on_end` runs on the event loop when the call has actually finished.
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
        except BaseException as error:  # noqa: BLE001 — re-raised by the future
            set_outcome = partial(future.set_exception, error)
        # The loop may have been closed in the meantime.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(resolve_future, set_outcome)

    threading.Thread(target=copy_context().run, args=(run_call,), name="background", daemon=True).start()
    return future


@contextlib.asynccontextmanager
async def limit_repository_wait(location: str, timeout_s: float) -> AsyncIterator[None]:
    """Cancel the block after `timeout_s`, even if the repository at `location` is merely slow.

    Any TimeoutError in the block, such as ETIMEDOUT from a network file system, is attributed to the repository.

    Raises:
        RepositoryUnreachable: the time is up, and requests to the bucket are failing. The error gives their cause.
        RepositoryStalled: the time is up, and the cause is unknown.
    """
    started_s = time.monotonic()
    try:
        async with asyncio.timeout(timeout_s):
            with limit_retries(timeout_s):
                yield
    except TimeoutError:
        link = get_link(location)
        outage = link.find_outage(min_s=0, since_s=started_s) if link.is_bucket else None
        raise outage or RepositoryStalled(repository=location, seconds=f"{timeout_s:g}") from None


async def wait_for_repositories[Result](
    call: Awaitable[Result], locations: Sequence[str], *, hang_s: float, on_poll: Callable[[], object] = lambda: None
) -> Result:
    """Await a call that uses repositories in a thread, checking for hangs and calling `on_poll` every second.

    Raises:
        RepositoryStalled: a repository is a directory, and a small request has hung for `hang_s` seconds.
    """
    detector = HangDetector(locations, time.monotonic(), hang_s)
    task = asyncio.ensure_future(call)
    try:
        while True:
            done, _ = await asyncio.wait([task], timeout=min(SLOW_POLL_S, hang_s))
            if done:
                return task.result()
            if (hang := detector.find_hang()) is not None:
                raise RepositoryStalled(repository=hang.fields["repository"], seconds=f"{hang_s:g}") from hang
            on_poll()
    finally:
        task.cancel()
