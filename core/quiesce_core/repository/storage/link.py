"""Tracks this process's link to a repository: its measured bandwidth, and the requests that are pending on it.

All stores in a process share one `Link` per repository. It answers two questions:

* **How many transfers may run in parallel, and how long may an upload take?** A single connection to a distant
  bucket is slow, so several are needed. But on a slow link, parallel transfers only delay each other, and an
  interruption loses all of them. `Channel` and `UploadDeadline` decide based on the measured rate.
* **Is the work slow, waiting out an outage, or hung?** `Link.find_wait` reports which, so that a job does not have
  to guess from the time since it last made progress.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from quiesce.errors import RepositoryUnreachable
from quiesce.text import format_duration
from quiesce.v1 import node_pb2
from quiesce_core.base.paths import is_bucket_address, strip_profile
from quiesce_core.base.store_timeouts import get_store_timeouts

# Each upload holds a 32 MiB pack in memory, and has to be repeated if the process dies.
MAX_PARALLEL_UPLOADS = 6
# Smaller transfers are dominated by latency, so they are neither queued nor used to measure the rate.
LARGE_TRANSFER_BYTES = 256 << 10
# This much may always be downloading. That is safe without a measured rate, because downloads report progress.
_MIN_DOWNLOAD_WINDOW_BYTES = 8 << 20
# An upload may take this many times longer than expected, because a backup, a copy and the archiver share one link.
_UPLOAD_MARGIN = 3.0
# Half of the shortest `stall_timeout`.
_WAIT_REPORT_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class RepositoryWait:
    """What a process is waiting for."""

    # For example "writing packs/…".
    operation: str
    # The time since the operation began or, if there is a problem, since the problem began.
    elapsed_s: float
    # A description of the outage. Empty if all requests are within their deadlines, which is treated as progress.
    problem: str = ""
    # True if the caller should give up, because the request may never return. A dead mount reports no error.
    is_overdue: bool = False

    def to_error(self, location: str) -> RepositoryUnreachable:
        """Convert the problem to an error for the repository at `location`."""
        return RepositoryUnreachable(repository=location, detail=f"{self.operation}: {self.problem}")

    def to_message(self) -> node_pb2.RepositoryWait:
        """Convert to the protocol message that workers and jobs report."""
        return node_pb2.RepositoryWait(
            operation=self.operation,
            elapsed_ms=round(self.elapsed_s * 1000),
            problem=self.problem,
            is_overdue=self.is_overdue,
        )


@dataclass(slots=True, eq=False)
class _Request:
    operation: str
    started_s: float
    # The time allowed for transferring the data, on top of the normal request timeout.
    transfer_s: float = 0.0
    problem: str = ""


class Link:
    """The link to one repository. Instances are thread-safe."""

    def __init__(self, location: str) -> None:
        self.location = location
        self.is_bucket = is_bucket_address(location)
        # A directory may share its disk with a node's log, and parallel writes would delay the node's clients.
        self.max_parallel_uploads = MAX_PARALLEL_UPLOADS if self.is_bucket else 1
        self.uploads = Channel(min_window_bytes=0)
        self.downloads = Channel(_MIN_DOWNLOAD_WINDOW_BYTES)
        # Whether the server has ever accepted a connection from this process, or the cluster has used the address.
        self.is_address_confirmed = False
        # The monotonic time when a request last gave up after the full retry period.
        self.gave_up_s = -math.inf
        # The monotonic time when an outage was last logged.
        self.reported_s = -math.inf
        self._requests: set[_Request] = set()
        self._lock = threading.Lock()

    def track_request(self, operation: str, transfer_s: float = 0.0) -> contextlib.AbstractContextManager[None]:
        """Register a pending request for the `with` block, allowing it an extra `transfer_s` seconds for its data."""
        return self._track(_Request(operation, time.monotonic(), transfer_s))

    def track_problem(self, operation: str, problem: str, since_s: float) -> contextlib.AbstractContextManager[None]:
        """Register, for the `with` block, a request that has been failing since the monotonic time `since_s`."""
        return self._track(_Request(operation, since_s, problem=problem))

    @contextlib.contextmanager
    def _track(self, request: _Request) -> Iterator[None]:
        with self._lock:
            self._requests.add(request)
        try:
            yield
        finally:
            with self._lock:
                self._requests.remove(request)

    def find_wait(self, *, hang_s: float | None = None, since_s: float = -math.inf) -> RepositoryWait | None:
        """Return the worst state of any pending request, or None if no request is pending.

        Args:
            hang_s: after how many seconds a request to a directory is overdue. The default is in `StoreTimeouts`.
            since_s: ignore requests that started before this monotonic time, because they may be stuck forever on
                a mount that has since been replaced.
        """
        with self._lock:
            requests = [request for request in self._requests if request.started_s >= since_s]
        if hang_s is None:
            hang_s = get_store_timeouts().hang_s
        waits = (self._describe_request(request, hang_s) for request in requests)
        return max(waits, key=lambda wait: (wait.is_overdue, bool(wait.problem), wait.elapsed_s), default=None)

    def find_outage(self, min_s: float, since_s: float = -math.inf) -> RepositoryUnreachable | None:
        """Return the error of a pending request that has been failing for at least `min_s` seconds, or None.

        `since_s` is as in `find_wait`.
        """
        wait = self.find_wait(since_s=since_s)
        if wait is None or not wait.problem or wait.elapsed_s < min_s:
            return None
        return wait.to_error(self.location)

    @contextlib.contextmanager
    def report_waits(self, on_wait: Callable[[RepositoryWait], None]) -> Iterator[None]:
        """While the block runs, call `on_wait` twice a second in another thread, if a request is pending.

        A child process forwards these reports to its daemon, which would otherwise mistake a slow link for a hung
        child. `on_wait` is never called after the block has exited.
        """
        stopped = threading.Event()

        def report() -> None:
            while not stopped.wait(_WAIT_REPORT_INTERVAL_S):
                if (wait := self.find_wait()) is not None:
                    on_wait(wait)

        reporter = threading.Thread(target=report, name="waits", daemon=True)
        reporter.start()
        try:
            yield
        finally:
            stopped.set()
            reporter.join()

    async def watch_waits(self, on_wait: Callable[[node_pb2.RepositoryWait | None], None]) -> None:
        """Call `on_wait` twice a second with the result of `find_wait`, until cancelled."""
        # Imported lazily, because workers start faster without asyncio.
        import asyncio

        while True:
            # This is not `run_periodically`, because that module would import asyncio into the workers.
            await asyncio.sleep(_WAIT_REPORT_INTERVAL_S)
            wait = self.find_wait()
            on_wait(wait.to_message() if wait else None)

    def _describe_request(self, request: _Request, hang_s: float) -> RepositoryWait:
        elapsed_s = time.monotonic() - request.started_s
        silent_s = elapsed_s - request.transfer_s
        # Bucket requests have their own timeouts, and report a problem themselves when one expires.
        if self.is_bucket or silent_s < min(get_store_timeouts().silence_s, hang_s):
            return RepositoryWait(request.operation, elapsed_s, request.problem)
        problem = f"the file system has not responded for {format_duration(elapsed_s)}. Check the mount and its server"
        return RepositoryWait(request.operation, elapsed_s, problem, is_overdue=silent_s >= hang_s)


@dataclass(slots=True, eq=False)
class Ticket:
    """A request's entry in the queue of a `Channel`."""

    is_in_flight: bool = False


class Channel:
    """Admission control for one direction of a link. It admits large transfers in FIFO order, and measures their rate.

    The bytes in flight are limited to a window: what the link carries in `StoreTimeouts.in_flight_s`, and at least
    `min_window_bytes`. One transfer is always admitted, however large it is.
    """

    def __init__(self, min_window_bytes: int) -> None:
        # The combined rate of all transfers, as measured by the latest large one. None until one has finished.
        self.bytes_per_s: float | None = None
        self._min_window_bytes = min_window_bytes
        self._queue: list[Ticket] = []
        self._transfer_count = 0
        self._bytes_in_flight = 0
        # A clock that runs n times slower while n transfers share the link. It shows how long a transfer would have
        # taken alone. This is the virtual time of fair queueing (Demers, Keshav and Shenker, 1989).
        self._virtual_s = 0.0
        self._updated_s = time.monotonic()
        self._changed = threading.Condition()

    @contextlib.contextmanager
    def join_queue(self, size: int) -> Iterator[Ticket]:
        """Hold a place in the queue for a transfer of `size` bytes. Later transfers cannot overtake it.

        An upload keeps its place between its attempts. Otherwise, if uploads hang, each retry would first wait for
        the deadlines of all other uploads, and the job would need many hours to give up.
        """
        ticket = Ticket()
        if size < LARGE_TRANSFER_BYTES:
            yield ticket
            return
        with self._changed:
            self._queue.append(ticket)
        try:
            yield ticket
        finally:
            with self._changed:
                self._queue.remove(ticket)
                self._changed.notify_all()

    @contextlib.contextmanager
    def admit_transfer(self, ticket: Ticket, size: int) -> Iterator[None]:
        """Wait until the ticket is first in the queue and `size` more bytes may be in flight, then run the block.

        Small transfers are admitted immediately. The wait needs no timeout, because every transfer ahead has one.

        If the block succeeds, it updates the link's measured rate, `bytes_per_s`. Concurrent transfers slow each other
        down, so they are timed in virtual time, which runs at 1/n of real time while n transfers share the link.
        For example, four transfers that run together for 8 s would each have taken 2 s alone.
        """
        if size < LARGE_TRANSFER_BYTES:
            yield
            return
        with self._changed:
            self._changed.wait_for(lambda: self._may_begin(ticket, size))
            started_virtual_s = self._advance_virtual_time()
            self._transfer_count += 1
            self._bytes_in_flight += size
            ticket.is_in_flight = True
            self._changed.notify_all()
        try:
            yield
            with self._changed:
                alone_s = self._advance_virtual_time() - started_virtual_s
                if alone_s > 0:
                    self.bytes_per_s = size / alone_s
        finally:
            with self._changed:
                # Account for the elapsed time before the number of transfers changes.
                self._advance_virtual_time()
                self._transfer_count -= 1
                self._bytes_in_flight -= size
                ticket.is_in_flight = False
                self._changed.notify_all()

    def record_timeout(self, size: int, elapsed_s: float) -> None:
        """Lower the measured rate after a transfer of `size` bytes timed out in `elapsed_s` seconds."""
        if size >= LARGE_TRANSFER_BYTES:
            with self._changed:
                if self.bytes_per_s is not None:
                    self.bytes_per_s = min(self.bytes_per_s, size / elapsed_s)

    def estimate_transfer_s(self, size: int, max_parallel: int) -> float | None:
        """Estimate how long `size` bytes take if the window is full of such transfers. None if the rate is unknown."""
        if (bytes_per_s := self.bytes_per_s) is None:
            return None
        return self.count_admitted(size, max_parallel) * size / bytes_per_s

    def count_admitted(self, size: int, max_parallel: int) -> int:
        """Return how many transfers of `size` bytes may run at the same time."""
        fitting_count = self._compute_window_bytes() // max(size, 1)
        return int(min(max(fitting_count, 1), max_parallel))

    def _may_begin(self, ticket: Ticket, size: int) -> bool:
        first_waiting = next(other for other in self._queue if not other.is_in_flight)
        fits = self._bytes_in_flight + size <= self._compute_window_bytes()
        return first_waiting is ticket and (fits or not self._transfer_count)

    def _compute_window_bytes(self) -> float:
        return max((self.bytes_per_s or 0.0) * get_store_timeouts().in_flight_s, self._min_window_bytes)

    def _advance_virtual_time(self) -> float:
        now_s = time.monotonic()
        if self._transfer_count:
            self._virtual_s += (now_s - self._updated_s) / self._transfer_count
        self._updated_s = now_s
        return self._virtual_s


class UploadDeadline:
    """Chooses the timeout for each attempt to upload `size` bytes.

    An upload cannot time out on silence, because obstore does not report the progress of a create-only upload.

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


_links: dict[str, Link] = {}


def get_link(location: str) -> Link:
    """Return this process's link to the repository at `location`, which is the `location` of its store."""
    return _links.get(location) or _links.setdefault(location, Link(location))


def report_bucket_waits(
    address: str, on_wait: Callable[[node_pb2.RepositoryWait], None]
) -> contextlib.AbstractContextManager[None]:
    """Like `Link.report_waits` for a bucket. Nothing is reported for a directory, whose requests may hang forever."""
    if not is_bucket_address(address):
        return contextlib.nullcontext()
    return get_link(strip_profile(address)).report_waits(lambda wait: on_wait(wait.to_message()))
