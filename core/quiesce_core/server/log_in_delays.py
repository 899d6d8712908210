"""Slows down attempts to guess a password, without a lock-out of its owner at another address.

The leader and `quiesce web` both use it: the leader before it computes a hash, the web server before its cache.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from quiesce import reasons
from quiesce.errors import is_error
from quiesce_core.server.shares import Principal

FAILURES_WITHOUT_DELAY = 3
# The clients of one caller whose failures for one name are counted apart. Further ones share one count. Any caller can
# claim to have clients, so a guesser gains this many counts at most, as with so many more addresses.
FORWARDED_HOSTS = 8
_MAX_DELAY_S = 60.0
# Failures are forgotten so long after their delay. To wait for this is slower than to guess with the longest delay.
_FORGET_AFTER_S = 900.0
_MAX_TRACKED_CALLERS = 10_000
_MAX_NAME_CHARACTERS = 100


class LogInSource(NamedTuple):
    """Who tries to log in.

    Attributes:
        name: the name of the user.
        host: the IP address of the connection.
        forwarded_host: the IP address of the client for which the caller says that it calls. Empty: none.
    """

    name: str
    host: str
    forwarded_host: str = ""


class _Failures(NamedTuple):
    total: int
    allowed_at_s: float


class LogInDelays:
    """After a few failures for the same name from the same address, each further one doubles the time until the next.

    Args:
        monotonic: returns the time in seconds.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        # By name and address, and then by forwarded address. The callers whose last failure is oldest come first.
        self._failures: dict[tuple[str, str], dict[str, _Failures]] = {}

    @contextmanager
    def track_attempt(self, source: LogInSource) -> Iterator[None]:
        """Count the block as a failure if it fails or is cancelled. Raises TooManyLogIns if it is too early."""
        self.check(source)
        try:
            yield
        except BaseException as error:
            # After this refusal, the password was not checked.
            if not is_error(error, reasons.too_many_log_ins):
                self.count_failure(source)
            raise
        self.forget_failures(source)

    def check(self, source: LogInSource) -> None:
        """Raise TooManyLogIns if it is too early for the next attempt."""
        by_client, client = self._find_failures(source)
        if client in by_client and (wait_s := by_client[client].allowed_at_s - self._monotonic()) > 0:
            raise reasons.too_many_log_ins(retry_ms=max(1_000, int(wait_s * 1000) + 1))

    def count_failure(self, source: LogInSource, *, is_counted: bool = False) -> None:
        """Count a wrong password, or one whose check has begun. If it `is_counted`, only its delay begins again."""
        by_client, client = self._find_failures(source)
        total = by_client[client].total + (not is_counted) if client in by_client else 1
        excess = min(total - FAILURES_WITHOUT_DELAY, 10)
        by_client[client] = _Failures(total, self._monotonic() + (min(2.0**excess, _MAX_DELAY_S) if excess > 0 else 0))
        self._failures.pop(_identify_caller(source), None)
        self._failures[_identify_caller(source)] = by_client
        if len(self._failures) > _MAX_TRACKED_CALLERS:
            del self._failures[next(iter(self._failures))]

    def forget_failures(self, source: LogInSource) -> None:
        """Begin again after a right password."""
        by_client, client = self._find_failures(source)
        by_client.pop(client, None)

    def _find_failures(self, source: LogInSource) -> tuple[dict[str, _Failures], str]:
        """Return the failures of a caller's clients, and the key of the source among them."""
        by_client = self._failures.get(_identify_caller(source), {})
        forget_before_s = self._monotonic() - _FORGET_AFTER_S
        for client in [client for client, failures in by_client.items() if failures.allowed_at_s < forget_before_s]:
            del by_client[client]
        client = Principal.from_address(source.forwarded_host).name
        return by_client, client if client in by_client or len(by_client) < FORWARDED_HOSTS else ""


def _identify_caller(source: LogInSource) -> tuple[str, str]:
    return source.name[:_MAX_NAME_CHARACTERS], Principal.from_address(source.host).name
