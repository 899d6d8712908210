"""The timeouts for requests to a repository, for every kind of store and every process.

They are no settings, because they follow the measured rate of the link. docs/guide/repositories.md states them for
operators. retries.py and link.py in repository/storage apply them.
"""

from __future__ import annotations

import functools
import os
from enum import Enum, auto

import msgspec

# Tests shorten the timeouts of all their processes with this variable. Its value is `StoreTimeouts` in JSON.
TEST_VARIABLE = "QUIESCE_TEST_STORE_TIMEOUTS"


class StoreTimeouts(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The timeouts in seconds, and the slowest link for which they are made."""

    # A request to a bucket is repeated until it has failed for this time.
    outage_s: float = 600.0
    # Replaces `outage_s` where a quick error helps more than a late success: see `RetryLimit`.
    short_outage_s: float = 5.0
    # An attempt fails if no byte arrives for this time. An upload gets the time for its bytes in addition.
    silence_s: float = 30.0
    # The pauses between attempts double from the first to the longest, which is short because the archive, its
    # copies and the standbys lag for one more pause after an outage.
    first_pause_s: float = 0.2
    max_pause_s: float = 5.0
    # A request to a directory can neither be cancelled nor repeated. Its caller gives up after this time.
    hang_s: float = 600.0
    # 0.5 Mbit/s.
    min_bytes_per_s: float = 62_500.0
    # Transfers run in parallel as far as the link can finish all of them in this time.
    in_flight_s: float = 60.0


class RetryLimit(Enum):
    """How long a request to a bucket is repeated."""

    # Through an outage. The address is known to be right, because the coordinator has used it.
    JOB = auto()
    # Through an outage, unless this process has never reached the server. Then the address is probably wrong.
    COMMAND = auto()
    # For some seconds, because a gRPC caller or a health check waits for the result.
    CALL = auto()


def get_store_timeouts() -> StoreTimeouts:
    """Return the timeouts of this process."""
    return _parse_timeouts(os.environ.get(TEST_VARIABLE) or "{}")


@functools.cache
def _parse_timeouts(text: str) -> StoreTimeouts:
    return msgspec.json.decode(text, type=StoreTimeouts)
