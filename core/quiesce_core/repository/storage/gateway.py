"""What happens when a repository fails or hangs: how long a request is retried, and who stops waiting for it.

`open_repository` wraps each store in a `TrackedStore` once, and a bucket sends each of its requests through a
`Retrier`. Callers do not choose how to retry. They only declare that they have a deadline, with `limit_retries`. The
times below are the defaults in `StoreTimeouts`.

**If a bucket hangs**, each attempt ends by itself. A download ends after 30 s without data. An upload ends after a time
that depends on its size and on the measured rate, because it reports no progress (`UploadDeadline`). `Retrier` then
repeats the attempt, as it does after any temporary failure, and finally raises RepositoryUnreachable with the cause.

* *A job, such as a backup, has no deadline.* It retries for ten minutes, and any progress restarts that period. An
  upload that times out is also repeated until its timeout is enough for the slowest supported link, which can take
  more than an hour for a full pack. Meanwhile the `Link` shows the problem, which the job reports instead of timing
  out. A backup returns its replica to service once it has made no progress for the length of its lease.
* *A command that opens the bucket itself* behaves like a job.
* *A gRPC call, for example from `quiesce snapshots`, has a deadline.* It retries for 5 s, or fails after the first
  attempt that hangs. The command line then repeats the whole call for ten minutes, and says what it is waiting for.
  A step with a tighter limit, such as a node's test write, stops waiting for its thread (`limit_repository_wait`).
* *The status* never waits for long. It reports a request that has been failing for 15 s, or a probe that has taken as
  long. Until then, it shows the result of the previous probe (`RepositoryHandle.get_status`).

The 5 s also apply if the address may simply be wrong, and while a job cleans up after an outage.

**If a directory hangs**, as a dead mount does, the request neither fails nor can be cancelled. `TrackedStore` registers
each request with the `Link`, so that whoever waits for the thread can see that it is overdue (`HangDetector`), and give
up. Backups and the coordinator do so after the setting `stall_timeout` (2 minutes), and restores and parallel reads
after ten minutes. A command that makes a request in its main thread hangs, as `ls` would.

Hang detection is not a wrapper that raises an error in the hung thread's place. That thread would then clean up, and
its request could still take effect afterwards: garbage collection would remove its marker, and a late deletion could
hit a pack that a new backup has begun to reuse. Retries are not a wrapper of the store either, because a listing or a
download consists of many requests, and must keep what it has received (promise P23).

**Other repositories** have their own `Link`, which limits parallel transfers, and their own threads in the coordinator.
Only backups share a queue. A backup joins it once its repository responds, but keeps its turn if that hangs later.

**A thread that nobody waits for** can be given a *read guard*, which stops or pauses it before its next read. A change
that must not be left half done ignores the guard (`ignore_read_guard`), and so does the cleanup after a stop. Like the
deadline, the guard is a context variable, because many callers share an open repository. `RequestPool` and
`start_in_thread` pass both on.
"""

import contextlib
import itertools
import logging
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass
from time import sleep

from quiesce.durations import OUTAGE_REPORT_INTERVAL_S, choose_pause_s
from quiesce.errors import RepositoryUnreachable
from quiesce.text import format_duration
from quiesce_core.base import event_log
from quiesce_core.base.store_timeouts import get_store_timeouts
from quiesce_core.repository.storage.link import Link, UploadDeadline, get_link
from quiesce_core.repository.storage.storage import ObjectInfo, ObjectStore, parse_content_digest
from quiesce_core.snapshot.containers import MAX_SEALED_BYTES

# Runs before each read request. It may block, and raises ReadAbandoned to stop the thread.
ReadGuard = Callable[[], None]

# Commands show these messages on the terminal, and daemons write them to their log.
log = logging.getLogger("quiesce.repository")

# Most failures are resolved by the next attempt, and are not worth logging.
_FIRST_REPORT_S = 2.0
# The extra time allowed for an operation that visits all objects.
_FULL_SCAN_S = 600.0
_LISTING_BATCH = 100
_CALLER_TIMEOUT = ContextVar("caller_timeout_s", default=math.inf)


def _allow_read() -> None:
    """The guard of a thread that must never stop."""


_READ_GUARD = ContextVar[ReadGuard]("read_guard", default=_allow_read)


class ReadAbandoned(BaseException):
    """Nobody waits for this read. Like CancelledError, it is no Exception, so that no handler takes it for a fault."""


@contextlib.contextmanager
def limit_retries(timeout_s: float) -> Iterator[None]:
    """Declare that the caller waits at most `timeout_s` for the requests of the block. `math.inf` changes nothing."""
    token = _CALLER_TIMEOUT.set(min(timeout_s, _CALLER_TIMEOUT.get()))
    try:
        yield
    finally:
        _CALLER_TIMEOUT.reset(token)


@contextlib.contextmanager
def guard_reads(guard: ReadGuard) -> Iterator[None]:
    """Run `guard` before each read request of the block."""
    token = _READ_GUARD.set(guard)
    try:
        yield
    finally:
        _READ_GUARD.reset(token)


@contextlib.contextmanager
def ignore_read_guard() -> Iterator[None]:
    """Let a block or a decorated function run to its end, even if nobody waits for its thread any longer."""
    with guard_reads(_allow_read):
        yield


def _check_read_wanted() -> None:
    if not isinstance(sys.exception(), ReadAbandoned):
        guard = _READ_GUARD.get()
        guard()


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
    """Runs one bucket request with retries. The built-in retries of obstore and botocore are disabled.

    The last attempt starts after the retry period, so a shorter outage never fails a request. `operation` describes the
    request in messages.
    """

    def __init__(self, link: Link, operation: str) -> None:
        self.operation = operation
        self._link = link
        self._caller_timeout_s = _CALLER_TIMEOUT.get()
        self._has_deadline = self._caller_timeout_s < math.inf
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

    def run[Result](self, attempt: Callable[[], Result]) -> Result:
        """Call `attempt`, retrying whenever it raises TransientFailure, and return its result.

        Raises:
            RepositoryUnreachable: the outage is longer than the limit.
        """
        with self._visible_problem:
            while True:
                # One operation can send many requests, as a listing does, and a retry can follow minutes later.
                _check_read_wanted()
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
        self._link.is_address_confirmed = True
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
        self._link.is_address_confirmed |= failure.is_connected
        limit_s = self._choose_limit_s()
        can_extend = failure.is_timeout and self._deadline is not None and self._deadline.extend()
        has_hung = failure.is_timeout and time.monotonic() - self._attempt_began_s >= limit_s
        # A caller with a deadline has no time for a second attempt that hangs.
        is_out_of_time = self._outage_s >= limit_s or (has_hung and self._has_deadline)
        if is_out_of_time and not can_extend:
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
        # After a failure or Ctrl-C, a job removes its markers from the repository. That is not worth another full
        # retry period, because the markers also expire on their own. `_is_cleanup` sees only the exception that this
        # thread is handling, so the link also remembers a failure for the job's other threads and later steps.
        has_just_given_up = time.monotonic() - self._link.gave_up_s < timeouts.short_outage_s
        if self._has_deadline or not self._link.is_address_confirmed or has_just_given_up or self._is_cleanup:
            return min(timeouts.short_outage_s, timeouts.outage_s, self._caller_timeout_s)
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
        # A caller with a deadline receives the error soon anyway.
        if self._has_deadline or self._outage_s < _FIRST_REPORT_S:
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


class HangDetector:
    """Detects directory requests that hang, for example on a dead mount. Callers poll it while waiting for a thread.

    `since_s` and `hang_s` are as in `Link.find_wait`.
    """

    def __init__(self, locations: Sequence[str], since_s: float, hang_s: float | None = None) -> None:
        self._locations = locations
        self._since_s = since_s
        self._hang_s = hang_s
        self._suspected_locations: set[str] = set()

    def find_hang(self) -> RepositoryUnreachable | None:
        """Return the error for a repository that is overdue in this call and in the previous one, or None.

        One observation is not enough, because every request seems overdue after this process was suspended.
        """
        for location in dict.fromkeys(self._locations):
            wait = get_link(location).find_wait(hang_s=self._hang_s, since_s=self._since_s)
            if wait is None or not wait.is_overdue:
                self._suspected_locations.discard(location)
            elif location in self._suspected_locations:
                return wait.to_error(location)
            else:
                self._suspected_locations.add(location)
        return None


class TrackedStore:
    """An `ObjectStore` wrapper that tracks each operation of `inner`, and calls `on_progress` when one succeeds.

    A repository call may legitimately take days, so its total duration cannot reveal a hang. A single operation can.
    """

    def __init__(self, inner: ObjectStore, on_progress: Callable[[], None] = lambda: None) -> None:
        self._link = get_link(inner.location)
        self._inner = inner
        self._on_progress = on_progress

    @contextlib.contextmanager
    def _track(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> Iterator[None]:
        with self._link.track_request(operation, size / get_store_timeouts().min_bytes_per_s + extra_s):
            yield
        self._on_progress()

    def _track_read(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> AbstractContextManager[None]:
        _check_read_wanted()
        return self._track(operation, size=size, extra_s=extra_s)

    @contextlib.contextmanager
    def _track_change(self, operation: str, *, size: int = 0, extra_s: float = 0.0) -> Iterator[None]:
        # An abandoned read must still be able to clean up.
        with ignore_read_guard(), self._track(operation, size=size, extra_s=extra_s):
            yield

    @property
    def location(self) -> str:
        """The storage location, for display in messages."""
        return self._inner.location

    def to_stored_name(self, name: str) -> str:
        """Return the name under which an object is actually stored."""
        return self._inner.to_stored_name(name)

    def put_if_absent(self, name: str, data: bytes) -> bool:
        """Store an object. Return False if the name is taken."""
        with self._track_change(f"writing {name}", size=len(data)):
            return self._inner.put_if_absent(name, data)

    def replace(self, name: str, data: bytes) -> None:
        """Store an object, overwriting a damaged one."""
        with self._track_change(f"writing {name}", size=len(data)):
            self._inner.replace(name, data)

    def get(self, name: str, limit: int = MAX_SEALED_BYTES) -> bytes:
        """Return a whole object of at most `limit` bytes."""
        # For packs and tables, the limit is their size. Other objects are much smaller than their limit.
        with self._track_read(f"reading {name}", size=limit if parse_content_digest(name) else 0):
            return self._inner.get(name, limit)

    def get_range(self, name: str, offset: int, length: int) -> bytes:
        """Return a byte range of an object."""
        with self._track_read(f"reading {name}", size=length):
            return self._inner.get_range(name, offset, length)

    def get_size(self, name: str) -> int:
        """Return the length of an object."""
        with self._track_read(f"reading {name}"):
            return self._inner.get_size(name)

    def list_objects(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects under `prefix/`. Each batch of results is tracked as a separate operation."""
        with self._track_read(f"listing {prefix}"):
            infos = self._inner.list_objects(prefix)
        while True:
            with self._track_read(f"listing {prefix}"):
                batch = list(itertools.islice(infos, _LISTING_BATCH))
            yield from batch
            if len(batch) < _LISTING_BATCH:
                return

    def list_folders(self, prefix: str) -> list[str]:
        """Return the names of the folders directly below `prefix/`."""
        with self._track_read(f"listing {prefix}"):
            return self._inner.list_folders(prefix)

    def list_archived_objects(self, prefix: str) -> set[str]:
        """Return the names of the archived objects below `prefix/`."""
        with self._track_read(f"listing {prefix}", extra_s=_FULL_SCAN_S):
            return self._inner.list_archived_objects(prefix)

    def delete(self, name: str) -> None:
        """Remove an object."""
        with self._track_change(f"removing {name}"):
            self._inner.delete(name)

    def check_initializable(self) -> None:
        """Check that a new repository can be created here."""
        with self._track_change("checking that it is empty"):
            self._inner.check_initializable()

    def check_writable(self) -> None:
        """Check write access by creating and deleting a probe object."""
        with self._track_change("a test write"):
            self._inner.check_writable()

    def remove_stale_temp_files(self, now_s: float) -> None:
        """Remove temporary files left behind by crashed writers."""
        with self._track_change("removing temporary files", extra_s=_FULL_SCAN_S):
            self._inner.remove_stale_temp_files(now_s)

    def abort_writes(self) -> None:
        """Discard this process's unfinished writes."""
        self._inner.abort_writes()
