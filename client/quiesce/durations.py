"""The durations that all parts of Quiesce share, and the backoff between two attempts.

A poll, a single call or a report takes one of these, or the deadline of its caller. A module has a constant of its own
only for its own behaviour, such as a lease, a threshold or the age of a cache.
"""

import random
from collections.abc import Callable

# --- polls

# Another thread or task of this process is about to finish, and cannot announce it.
LOCAL_POLL_S = 0.005
# A request or a step of a job is waiting, and the other side usually needs only milliseconds.
FAST_POLL_S = 0.05
# A person or a job is waiting for something that takes seconds, such as an election or the start of a daemon.
POLL_S = 0.25
# Background work, and checks that cost a request to a repository.
SLOW_POLL_S = 1.0

# --- timeouts

# A healthy server answers a probe within this time, plus a few round trips for connecting or for a lost packet. It also
# limits a step that may only delay a response for a moment.
PROBE_TIMEOUT_S = 1.0
# For a call that is optional, or that its caller repeats anyway. A frozen peer must not delay such a caller for long.
QUICK_TIMEOUT_S = 2.0
# A node that takes longer to report its state is considered down. `etcdctl endpoint health` uses the same timeout.
NODE_STATUS_TIMEOUT_S = 5.0
# A cluster normally replaces a failed leader within this time.
ELECTION_WAIT_S = 5.0
# How long work that was cancelled may take to report its own outcome.
CANCEL_GRACE_S = 1.0
# A thread or a process that takes longer to stop is considered hung.
STOP_TIMEOUT_S = 10.0
# An overloaded server asks its callers to wait at least this long. The longer pause is for causes that last, such as a
# full disk.
RETRY_SOON_MS = 100
RETRY_LATER_MS = 500

# --- reports

# Work that takes long shows at this interval that it is still alive.
REPORT_INTERVAL_S = 5.0
# A failure that lasts is logged again at this interval.
WARNING_INTERVAL_S = 10.0
# The same for the outage of a repository or a name server, which is waited out for minutes.
OUTAGE_REPORT_INTERVAL_S = 30.0
# A repository request is shown to the user once it has been failing for this long.
VISIBLE_PROBLEM_MS = 1_000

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
