"""The retry loop for all bucket requests. The built-in retries of obstore and botocore are disabled.

Transient failures are retried with exponential backoff and jitter, until the request has been failing for as long
as its `RetryLimit` allows. The last attempt starts after that period, so a shorter outage never fails a request.

Downloads time out when no data arrives. That is not possible for uploads, because obstore does not report the
progress of a create-only upload. Instead, `UploadDeadline` derives a timeout from the size and the measured rate.
"""

from __future__ import annotations

import contextlib
import logging
import math
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from time import sleep
from typing import TypeVar

from quiesce.durations import OUTAGE_REPORT_INTERVAL_S, choose_pause_s
from quiesce.errors import RepositoryUnreachable
from quiesce.text import format_duration
from quiesce_core.base import event_log
from quiesce_core.base.store_timeouts import RetryLimit, get_store_timeouts
from quiesce_core.repository.storage.abandonment import check_read_wanted
from quiesce_core.repository.storage.link import Link

Result = TypeVar("Result")

# Commands show these messages on the terminal, and daemons write them to their log.
log = logging.getLogger("quiesce.repository")

# Most failures are resolved by the next attempt, and are not worth logging.
_FIRST_REPORT_S = 2.0
# An upload may take this many times longer than expected, because a backup, a copy and the archiver share one link.
_UPLOAD_MARGIN = 3.0


@dataclass(eq=False)
class TransientFailure(Exception):
    """An attempt failed, but a retry may succeed. `__cause__` is the library's error."""

    # The cause and the remedy, as shown to the user.
    problem: str
    is_timeout: bool = False
    # False if the server did not even accept a connection.
    is_connected: bool = True
    # The delay that the server requested in its Retry-After header.
    retry_after_s: float = 0.0


class Retrier:
    """Runs one request with retries. `operation` describes the request in messages."""

    def __init__(self, link: Link, operation: str, limit: RetryLimit) -> None:
        self.operation = operation
        self._link = link
        self._limit = limit
        self._timeouts = get_store_timeouts()
        # The number of failures since the last progress, and how much of the retry period they have used.
        self._failure_count = 0
        self._outage_s = 0.0
        self._outage_began_s = 0.0
        self._attempt_began_s = 0.0
        self._has_reported = False
        # Whether we are cleaning up after Ctrl-C or an outage. The outage may be in another repository: a copy
        # whose source fails cleans up in its target.
        self._is_cleanup = isinstance(sys.exception(), KeyboardInterrupt | RepositoryUnreachable)
        # Shows the latest failure in `Link.find_wait`, until the request makes progress.
        self._visible_problem = contextlib.ExitStack()
        # Set while the current attempt uploads.
        self._deadline: UploadDeadline | None = None

    @property
    def is_retry(self) -> bool:
        """Whether the previous attempt failed."""
        return self._failure_count > 0

    def run(self, attempt: Callable[[], Result]) -> Result:
        """Call `attempt`, retrying whenever it raises TransientFailure, and return its result.

        Raises:
            RepositoryUnreachable: the outage is longer than the limit.
        """
        with self._visible_problem:
            while True:
                # One operation can send many requests, as a listing does, and a retry can follow minutes later.
                check_read_wanted()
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
        """Mark the current attempt as an upload, and return its timeout in seconds."""
        self._deadline = deadline
        if not deadline.was_missed:
            # Stop reporting the last failure. The upload may take minutes, and one reset does not mean it will fail.
            self._visible_problem.close()
        return deadline.choose_timeout_s()

    def record_progress(self) -> None:
        """Reset the outage state, because data arrived that a retry would not have to request again."""
        self._link.was_reached = True
        self._link.gave_up_s = -math.inf
        if self._has_reported:
            outage = format_duration(time.monotonic() - self._outage_began_s)
            log.warning("Repository %s is reachable again after %s.", self._link.location, outage)
        self._has_reported = False
        self._failure_count = 0
        self._outage_s = 0.0
        self._visible_problem.close()

    def _pause_or_give_up(self, failure: TransientFailure) -> None:
        """Report a failed attempt and sleep before the next, or raise RepositoryUnreachable at the retry limit.

        An upload that timed out is retried even past the limit, as long as its deadline can still be extended.
        """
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

        backoff_s = choose_pause_s(self._failure_count - 1, self._timeouts.max_pause_s)
        pause_s = min(max(backoff_s, failure.retry_after_s), max(limit_s - self._outage_s, 0.0))
        event_log.debug("retrying a request", operation=self.operation, pause_s=f"{pause_s:.1f}", error=failure.problem)
        sleep(pause_s)
        self._outage_s += pause_s

    def _choose_limit_s(self) -> float:
        """Return for how many seconds of outage this request is retried."""
        timeouts = self._timeouts
        has_probably_wrong_address = self._limit is RetryLimit.COMMAND and not self._link.was_reached
        # After a failure or Ctrl-C, a job removes its markers from the repository. That is not worth another full
        # retry period, because the markers also expire on their own. `_is_cleanup` sees only the exception that this
        # thread is handling, so the link also remembers a failure for the job's other threads and later steps.
        has_just_given_up = time.monotonic() - self._link.gave_up_s < timeouts.short_outage_s
        if self._limit is RetryLimit.CALL or has_probably_wrong_address or has_just_given_up or self._is_cleanup:
            return min(timeouts.short_outage_s, timeouts.outage_s)
        return timeouts.outage_s

    def _count_failure(self, failure: TransientFailure, *, can_extend: bool) -> None:
        """Charge a failed attempt to the outage, counting only the time when the link was certainly unusable."""
        now_s = time.monotonic()
        if not self._failure_count:
            self._outage_began_s = now_s
        if failure.is_timeout and self._deadline is not None and not can_extend:
            self._outage_s += self._deadline.timeout_s
        elif failure.is_timeout or self._failure_count:
            # Cap the time, because a long attempt spent most of it transferring data or waiting in the queue.
            self._outage_s += min(now_s - self._attempt_began_s, self._timeouts.silence_s)
        self._failure_count += 1

    def _report_outage(self, failure: TransientFailure, limit_s: float) -> None:
        now_s = time.monotonic()
        # With the short retry limit of a call, the caller receives the error soon anyway.
        if self._limit is RetryLimit.CALL or self._outage_s < _FIRST_REPORT_S:
            return
        if now_s - self._link.reported_s < OUTAGE_REPORT_INTERVAL_S:
            return
        self._link.reported_s = now_s
        self._has_reported = True
        remaining = format_duration(max(limit_s - self._outage_s, 1.0))
        log.warning(
            "Waiting for repository %s: %s: %s. Retrying for another %s.",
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
            detail += f". The request was retried for {format_duration(now_s - self._outage_began_s)}"
        return RepositoryUnreachable(repository=self._link.location, detail=detail)


class UploadDeadline:
    """Chooses the timeout for each attempt to upload `size` bytes.

    In obstore, timeouts are set per client, and each client has its own connections. Timeouts are therefore rounded
    up to `silence_s` times a power of two, so that a process needs only a few clients.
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
        """Double the timeout for the next attempt. Return False if it was already enough for the slowest link."""
        self._link.uploads.record_timeout(self._size, self.timeout_s)
        self._min_timeout_s = 2 * self.timeout_s
        return self.timeout_s < self._max_timeout_s

    def _round_up(self, transfer_s: float) -> float:
        timeout_s = self._timeouts.silence_s
        # Allow half of `silence_s` for the server to store the object and respond.
        while timeout_s < transfer_s + self._timeouts.silence_s / 2:
            timeout_s *= 2
        return timeout_s
