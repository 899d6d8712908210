"""Slows down password guessing, without locking out the real user at a different address.

The leader applies these delays before it hashes a password, and `quiesce web` before it consults its login cache.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from quiesce.errors import TooManyLogIns
from quiesce_core.server.shares import Principal

FAILURES_WITHOUT_DELAY = 3
# How many forwarded clients get their own failure counter, per user name and peer. Any further clients share one.
# Forwarded addresses can be forged, so this caps an attacker's gain at the equivalent of this many extra addresses.
FORWARDED_HOSTS = 8
_MAX_DELAY_S = 60.0
_MAX_DOUBLINGS = 10
# Failures expire this long after their delay ends. Waiting for that is slower than guessing at the maximum delay.
_FORGET_AFTER_S = 900.0
_MAX_TRACKED_CALLERS = 10_000
_MAX_NAME_CHARACTERS = 100


class LogInSource(NamedTuple):
    """Identifies the origin of a login attempt.

    Attributes:
        name: the user name.
        host: the IP address of the peer. If a follower has forwarded the login, this is the follower's peer.
        forwarded_host: the unverified address of the client behind that peer, or empty if there is none.
    """

    name: str
    host: str
    forwarded_host: str = ""


class _Failures(NamedTuple):
    total: int
    allowed_at_s: float


class LogInDelays:
    """Applies exponential backoff after a few failed logins for the same user name from the same address."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        # Keyed by (user name, peer address), then by forwarded address. Ordered by last failure, oldest first.
        self._failures: dict[tuple[str, str], dict[str, _Failures]] = {}

    @contextmanager
    def track_attempt(self, source: LogInSource) -> Iterator[None]:
        """Count a failure if the block raises or is cancelled. Raises TooManyLogIns if a delay is still in effect."""
        self.check(source)
        try:
            yield
        except BaseException as error:
            # This error means that the password was never checked.
            if not isinstance(error, TooManyLogIns):
                self.count_failure(source)
            raise
        self.forget_failures(source)

    def check(self, source: LogInSource) -> None:
        """Raise TooManyLogIns if this source must still wait before its next attempt."""
        by_client, client = self._find_failures(source)
        if client not in by_client:
            return
        wait_s = by_client[client].allowed_at_s - self._monotonic()
        if wait_s > 0:
            raise TooManyLogIns(retry_ms=max(1_000, int(wait_s * 1000) + 1))

    def count_failure(self, source: LogInSource, *, is_counted: bool = False) -> None:
        """Record an attempt that failed or is presumed to fail. If it `is_counted` already, only restart the delay."""
        by_client, client = self._find_failures(source)
        if client not in by_client:
            total = 1
        elif is_counted:
            total = by_client[client].total
        else:
            total = by_client[client].total + 1

        doublings = min(total - FAILURES_WITHOUT_DELAY, _MAX_DOUBLINGS)
        delay_s = min(2.0**doublings, _MAX_DELAY_S) if doublings > 0 else 0
        by_client[client] = _Failures(total, allowed_at_s=self._monotonic() + delay_s)

        # Move this caller to the end, so that the caller with the oldest failure is evicted first.
        caller = _identify_caller(source)
        self._failures.pop(caller, None)
        self._failures[caller] = by_client
        if len(self._failures) > _MAX_TRACKED_CALLERS:
            del self._failures[next(iter(self._failures))]

    def forget_failures(self, source: LogInSource) -> None:
        """Reset the failure count after a successful login."""
        by_client, client = self._find_failures(source)
        by_client.pop(client, None)

    def _find_failures(self, source: LogInSource) -> tuple[dict[str, _Failures], str]:
        """Return the unexpired failures for this user and peer, keyed by forwarded client, and the source's own key."""
        by_client = self._failures.get(_identify_caller(source), {})
        forget_before_s = self._monotonic() - _FORGET_AFTER_S
        for client in [client for client, failures in by_client.items() if failures.allowed_at_s < forget_before_s]:
            del by_client[client]
        client = Principal.from_address(source.forwarded_host).name
        has_own_counter = client in by_client or len(by_client) < FORWARDED_HOSTS
        return by_client, client if has_own_counter else ""


def _identify_caller(source: LogInSource) -> tuple[str, str]:
    return source.name[:_MAX_NAME_CHARACTERS], Principal.from_address(source.host).name
