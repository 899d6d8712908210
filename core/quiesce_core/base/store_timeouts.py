"""Timeouts for repository requests, shared by all storage backends and processes.

They are not configurable, because they adapt to the link's measured bandwidth. repository/storage/gateway.py
explains how they apply, and docs/guide/repositories.md documents them for operators.
"""

import functools
import os

import msgspec

# Tests set this variable to shorten the timeouts in all their processes. Its value is `StoreTimeouts` as JSON.
TEST_VARIABLE = "QUIESCE_TEST_STORE_TIMEOUTS"


class StoreTimeouts(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The timeouts in seconds, and the lowest bandwidth that they are designed for."""

    # How long a failing bucket request is retried.
    outage_s: float = 600.0
    # Used instead of `outage_s` when failing fast is better than succeeding late.
    short_outage_s: float = 5.0
    # An attempt fails if no data arrives for this long. Uploads get extra time according to their size.
    silence_s: float = 30.0
    # The longest pause between two attempts. It is short, because after an outage the archive, its copies and the
    # standbys keep lagging until the next attempt.
    max_pause_s: float = 5.0
    # How long a caller waits for a request to a directory, which can be neither cancelled nor retried.
    hang_s: float = 600.0
    # A restore that compares repositories gives up on one that is silent for this long.
    comparison_s: float = 10.0
    # 0.5 Mbit/s.
    min_bytes_per_s: float = 62_500.0
    # Parallel transfers are limited to the amount of data that the link can carry in this time.
    in_flight_s: float = 60.0


def get_store_timeouts() -> StoreTimeouts:
    """Return the timeouts in effect for this process."""
    return _parse_timeouts(os.environ.get(TEST_VARIABLE) or "{}")


@functools.cache  # noqa: TID251 - cheap
def _parse_timeouts(text: str) -> StoreTimeouts:
    return msgspec.json.decode(text, type=StoreTimeouts)
