"""Waits for the requests of this process to a repository, and tells what delays them.

No caller has a timeout of its own. A request to a bucket may take 40 minutes on a slow link, and it ends by itself
after an outage. Only a request to a dead mount never ends.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from typing import TypeVar

from quiesce.errors import RepositoryStalled
from quiesce_core.repository.storage.link import get_link

Result = TypeVar("Result")
_POLL_S = 1.0
# A shorter outage is not worth a condition.
MIN_REPORTED_OUTAGE_S = 15.0


def describe_outage(location: str, since_s: float = -math.inf) -> str:
    """Return why requests that began after the monotonic time `since_s` keep failing, or "" if none does."""
    pending = get_link(location).find_wait(since_s=since_s)
    if pending is None or not pending.problem or pending.elapsed_s < MIN_REPORTED_OUTAGE_S:
        return ""
    return f"Waiting for repository {location}: {pending.problem}"


async def call_repository(
    call: Callable[[], Result], location: str, *, hang_s: float, on_poll: Callable[[], object] = lambda: None
) -> Result:
    """Run a call in a thread of a child process. `on_poll` is called each second until the call has ended.

    Raises:
        RepositoryStalled: the repository is a directory, and a small request has hung for `hang_s` seconds.
    """
    started_s = time.monotonic()
    task = asyncio.ensure_future(asyncio.to_thread(call))
    was_overdue = False
    try:
        while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
            pending = get_link(location).find_wait(hang_s=hang_s, since_s=started_s)
            is_overdue = pending is not None and pending.is_overdue
            # Look twice, because every request seems overdue after this process was suspended.
            if is_overdue and was_overdue:
                raise RepositoryStalled(repository=location, seconds=f"{hang_s:g}")
            was_overdue = is_overdue
            on_poll()
        return task.result()
    finally:
        task.cancel()
