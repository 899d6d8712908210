"""How long to pause between two attempts. Every poll and retry takes one of these intervals, unless it says why not."""

from __future__ import annotations

import random
from collections.abc import Callable

# A request or a step of a job is waiting, and the other side usually needs only milliseconds.
FAST_POLL_S = 0.05
# A person or a job is waiting for something that takes seconds, such as an election or the start of a daemon.
POLL_S = 0.25
# Background work, and checks that cost a request to a repository.
SLOW_POLL_S = 1.0

# The first pause is 1/64 of the longest one, because most failures and waits are over very soon.
_DOUBLINGS = 6


def choose_pause_s(
    earlier_pauses: int, max_pause_s: float, uniform: Callable[[float, float], float] = random.uniform
) -> float:
    """Return the seconds to pause before the next attempt. They double with each pause, up to `max_pause_s`.

    The result is between half and all of that value, so that callers that failed together do not retry together. This
    is the "equal jitter" of Brooker, "Exponential Backoff and Jitter" (2015). A seeded caller passes its own `uniform`.
    """
    return max_pause_s * 2.0 ** min(earlier_pauses - _DOUBLINGS, 0) * uniform(0.5, 1.0)
