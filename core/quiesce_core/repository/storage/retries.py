"""The only retry loop for requests to a bucket. The retries of obstore and botocore are switched off.

A request is repeated after each transient failure, with exponential backoff and jitter, until it has failed for the
time that its `RetryLimit` allows. The last attempt begins after this time, so a shorter outage never fails a request.

obstore does not report the progress of a create-only upload. So an upload cannot fail on silence, as a download does.
`UploadDeadline` gives it a deadline from its size and the measured rate instead.
"""

from __future__ import annotations

import contextlib
import logging
import math
import random
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from time import sleep
from typing import TypeVar

from quiesce.errors import RepositoryUnreachable
from quiesce.text import format_duration
from quiesce_core.base import event_log
from quiesce_core.base.store_timeouts import RetryLimit, get_store_timeouts
from quiesce_core.repository.storage.link import Link

Result = TypeVar("Result")

# Commands show these messages on the terminal, and daemons write them to their log.
log = logging.getLogger("quiesce.repository")

# Most failures end with the next attempt, and are not worth a message.
_FIRST_REPORT_S = 2.0
_REPORT_INTERVAL_S = 30.0
# An upload may take this many times longer than expected, because a backup, a copy and the archiver share one link.
_UPLOAD_MARGIN = 3.0


@dataclass(eq=False)
class TransientFailure(Exception):
    """An attempt has failed, and a later one may succeed. Its `__cause__` is the error of the library."""

    # The cause and the remedy, for people.
    problem: str
    is_timeout: bool = False
    # False if the server did not even accept a connection.
    is_connected: bool = True
    # The pause that the server has asked for with the header Retry-After.
    retry_after_s: float = 0.0


class Retrier:
    """Makes the attempts of one request. `operation` describes the request in messages."""

    def __init__(self, link: Link, operation: str, limit: RetryLimit) -> None:
        self.operation = operation
        self._link = link
        self._limit = limit
        self._timeouts = get_store_timeouts()
        # The failures since the last progress, and the time that they have taken.
        self._failure_count = 0
        self._outage_s = 0.0
        self._outage_began_s = 0.0
        self._attempt_began_s = 0.0
        self._has_reported = False
        # The outage may be that of another repository: a copy whose source has failed cleans up in its target.
        self._is_cleanup = isinstance(sys.exception(), KeyboardInterrupt | RepositoryUnreachable)
        # Shows the latest failure in `Link.find_wait`, until the request makes progress.
        self._visible_problem = contextlib.ExitStack()
        # Set while the current attempt uploads.
        self._deadline: UploadDeadline | None = None

    @property
    def is_retry(self) -> bool:
        """Whether the previous attempt has failed."""
        return self._failure_count > 0

    def run(self, attempt: Callable[[], Result]) -> Result:
        """Call `attempt` until it raises no TransientFailure.

        Raises:
            RepositoryUnreachable: the outage is longer than the limit.
        """
        with self._visible_problem:
            while True:
                self._attempt_began_s = time.monotonic()
                self._deadline = None
                try:
                    result = attempt()
                except TransientFailure as failure:
                    self._pause_or_give_up(failure)
                else:
                    self.record_progress()
                    return result

    def begin_upload(self, deadline: UploadDeadline) -> float:
        """Return the timeout in seconds for the upload that the current attempt begins now."""
        self._deadline = deadline
        if not deadline.was_missed:
            # The upload may take many minutes, and one reset or refusal does not suggest that it will fail.
            self._visible_problem.close()
        return deadline.choose_timeout_s()

    def record_progress(self) -> None:
        """End the outage, because a part of the answer has arrived, which the next attempt will not ask for again."""
        self._link.was_reached = True
        self._link.gave_up_s = -math.inf
        if self._has_reported:
            outage = format_duration(time.monotonic() - self._outage_began_s)
            log.warning("Repository %s answers again after %s.", self._link.location, outage)
        self._has_reported = False
        self._failure_count = 0
        self._outage_s = 0.0
        self._visible_problem.close()

    def _pause_or_give_up(self, failure: TransientFailure) -> None:
        self._link.was_reached |= failure.is_connected
        limit_s = self._choose_limit_s()
        can_extend = failure.is_timeout and self._deadline is not None and self._deadline.extend()
        if self._outage_s >= limit_s and not can_extend:
            raise self._give_up(failure, limit_s) from failure.__cause__
        self._count_failure(failure, can_extend=can_extend)
        self._visible_problem.close()
        self._visible_problem.enter_context(
            self._link.track_problem(self.operation, failure.problem, self._outage_began_s)
        )
        self._report_outage(failure, limit_s)
        pause_s = min(self._choose_pause_s(failure), max(limit_s - self._outage_s, 0.0))
        event_log.debug(
            "repeating a request", operation=self.operation, pause_s=f"{pause_s:.1f}", error=failure.problem
        )
        sleep(pause_s)
        self._outage_s += pause_s

    def _choose_limit_s(self) -> float:
        timeouts = self._timeouts
        has_probably_wrong_address = self._limit is RetryLimit.COMMAND and not self._link.was_reached
        # After a failure or Ctrl-C, the work removes its notes from the repository. That must not delay its end by
        # another whole outage, because the notes also expire by themselves.
        has_just_given_up = time.monotonic() - self._link.gave_up_s < timeouts.short_outage_s
        if self._limit is RetryLimit.CALL or has_probably_wrong_address or has_just_given_up or self._is_cleanup:
            return min(timeouts.short_outage_s, timeouts.outage_s)
        return timeouts.outage_s

    def _count_failure(self, failure: TransientFailure, *, can_extend: bool) -> None:
        """Add the part of a failed attempt to the outage during which the link was certainly not usable."""
        now_s = time.monotonic()
        if not self._failure_count:
            self._outage_began_s = now_s
        if failure.is_timeout and self._deadline is not None and not can_extend:
            self._outage_s += self._deadline.timeout_s
        elif failure.is_timeout or self._failure_count:
            # A long attempt has mostly transferred data, or waited for its turn.
            self._outage_s += min(now_s - self._attempt_began_s, self._timeouts.silence_s)
        self._failure_count += 1

    def _choose_pause_s(self, failure: TransientFailure) -> float:
        """Return a pause with "equal jitter", as in Brooker, "Exponential Backoff and Jitter" (2015)."""
        doublings = min(self._failure_count - 1, 32)
        backoff_s = min(self._timeouts.first_pause_s * 2.0**doublings, self._timeouts.max_pause_s)
        return max(random.uniform(backoff_s / 2, backoff_s), failure.retry_after_s)  # noqa: S311 - it is no secret

    def _report_outage(self, failure: TransientFailure, limit_s: float) -> None:
        now_s = time.monotonic()
        # The caller of a short request gets the error soon enough.
        if self._limit is RetryLimit.CALL or self._outage_s < _FIRST_REPORT_S:
            return
        if now_s - self._link.reported_s < _REPORT_INTERVAL_S:
            return
        self._link.reported_s = now_s
        self._has_reported = True
        remaining = format_duration(max(limit_s - self._outage_s, 1.0))
        log.warning(
            "Waiting for repository %s: %s: %s. Retrying for %s more.",
            self._link.location,
            self.operation,
            failure.problem,
            remaining,
        )

    def _give_up(self, failure: TransientFailure, limit_s: float) -> RepositoryUnreachable:
        now_s = time.monotonic()
        if limit_s > self._timeouts.short_outage_s:
            self._link.gave_up_s = now_s
        detail = f"{self.operation}: {failure.problem}"
        if self._failure_count:
            detail += f". The request was repeated for {format_duration(now_s - self._outage_began_s)}"
        return RepositoryUnreachable(repository=self._link.location, detail=detail)


class UploadDeadline:
    """The time that the attempts to upload `size` bytes may take.

    obstore has a timeout only for each client, and each client has its own connections. So the timeouts are rounded up
    to `silence_s` times a power of two, and a process needs only a few clients.
    """

    def __init__(self, link: Link, size: int) -> None:
        self._link = link
        self._size = size
        self._timeouts = get_store_timeouts()
        self._slowest_transfer_s = size / self._timeouts.min_bytes_per_s
        self._max_timeout_s = self._round_up(_UPLOAD_MARGIN * self._slowest_transfer_s)
        self._min_timeout_s = 0.0
        # The timeout of the current attempt, in seconds.
        self.timeout_s = self._max_timeout_s

    @property
    def was_missed(self) -> bool:
        """Whether an attempt has timed out."""
        return self._min_timeout_s > 0

    def choose_timeout_s(self) -> float:
        """Return the timeout in seconds for an attempt that begins now."""
        expected_s = self._link.uploads.estimate_transfer_s(self._size, self._link.max_parallel_uploads)
        if expected_s is None:
            # Few links are this slow, so half of the margin is enough for the first attempt.
            expected_s = self._slowest_transfer_s / 2
        timeout_s = max(self._round_up(_UPLOAD_MARGIN * expected_s), self._min_timeout_s)
        self.timeout_s = min(timeout_s, self._max_timeout_s)
        return self.timeout_s

    def extend(self) -> bool:
        """Give the next attempt more time after a timeout. Return False if the slowest link would have had enough."""
        self._link.uploads.record_timeout(self._size, self.timeout_s)
        self._min_timeout_s = 2 * self.timeout_s
        return self.timeout_s < self._max_timeout_s

    def _round_up(self, transfer_s: float) -> float:
        timeout_s = self._timeouts.silence_s
        # Half of the silence is left for the server to store the object and to answer.
        while timeout_s < transfer_s + self._timeouts.silence_s / 2:
            timeout_s *= 2
        return timeout_s
