"""Waits for the requests of this process to a repository, and tells what delays them.

No caller has a timeout of its own. A request to a bucket may take 40 minutes on a slow link, and it ends by itself
after an outage. Only a request to a dead mount never ends.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Sequence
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
