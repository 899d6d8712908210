"""The archiver, which implements continuous backup: it watches the cluster's change log and writes change files.

It runs as a child process of the leading coordinator, receives an `ArchiverTask`, and sends an `ArchiverReport` after
each file. It exits on any error. The coordinator then starts a new archiver, which resumes after the last file in the
repository. This single recovery path covers failed uploads, crashes and races with another archiver.

The archiver only receives changes that a majority of the replicas has confirmed; see `DaemonAdmin.watch_all`.

It writes a file every two seconds, or at once if the coordinator sends an `ArchiverOrder`.

It is a separate process because its work would delay the daemon's lease renewals, and because a hung upload could not
be stopped in the daemon. Its priority is not lowered, because it must keep up with writes. See docs/decisions/0120.
"""

import asyncio
import contextlib
import math
import time
import traceback
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import NoReturn

from quiesce.durations import REPORT_INTERVAL_S
from quiesce.errors import ArchiveDiverged, ArchiverFailed, NoLeader, QuiesceError
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import Change, ChangeLogStatus, WatchResponse
from quiesce_coordinator.cluster_state.change_log import fetch_log_end, has_diverged
from quiesce_coordinator.repositories.archiver_link import ArchiverOrder
from quiesce_coordinator.upkeep.archive_state import ArchiveProgress, ArchiverReport, ArchiverTask
from quiesce_core.base import event_log
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import is_bucket_address, resolve_shared_repository, strip_profile
from quiesce_core.base.waiting import run_periodically
from quiesce_core.daemon.child_protocol import ChildCrash, Parent
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import (
    FILE_BYTES,
    FLUSH_INTERVAL_S,
    IDLE_FILE_INTERVAL_S,
    ArchivedRestorePoint,
    ChangeFileHeader,
    get_group,
)
from quiesce_core.repository.archive.coverage import summarize_full_groups
from quiesce_core.repository.keys.accounts_key import is_accounts_key_enabled
from quiesce_core.repository.storage.waiting import describe_outage, start_in_thread, wait_for_repositories
from quiesce_core.server.daemon_client import DaemonClient

# While the cluster is idle, empty files record that time has passed. These are the pauses before the first, the
# second and all later empty files.
IDLE_PAUSES_S = (5.0, 55.0, IDLE_FILE_INTERVAL_S)
_SUMMARY_RETRY_S = 30.0
# The recovery window grows one file at a time, and an interruption loses the file in flight. On a slow link, files
# are therefore sized so that an upload takes about this long.
_FILE_UPLOAD_S = 10.0
_MIN_FILE_BYTES = 256 << 10
# The initial file size for a bucket, until an upload has measured the bandwidth.
_FIRST_FILE_BYTES = 1 << 20
# Long enough for the cluster to elect a new leader.
_CALL_TIMEOUT_S = 30.0


@dataclass(slots=True)
class _Batch:
    """The changes for the next file, up to position `until`. No later change has a timestamp before `time_ms`."""

    until: ChangePosition
    time_ms: int
    changes: list[Change] = field(default_factory=list)
    size_bytes: int = 0
    received_ms: int = field(default_factory=clock_ms)

    @property
    def complete_ms(self) -> int:
        """The time up to which the batch is complete. After a clock error, `time_ms` is ahead and would hide lag."""
        return min(self.time_ms, self.received_ms)

    def add_response(self, response: WatchResponse) -> None:
        self.changes += response.changes
        if response.changes:
            self.size_bytes += response.ByteSize()
        self.until = _get_position(response)
        self.time_ms = max(self.time_ms, response.time_ms)
        self.received_ms = clock_ms()


class Archiver:
    """Archives one cluster's changes to one repository. `report` must not block for long."""

    def __init__(self, task: ArchiverTask, client: DaemonClient, report: Callable[[ArchiverReport], None]) -> None:
        self._task = task
        self._client = client
        self._report = report
        self._location = strip_profile(task.repository)
        # A batch with this many bytes is full.
        self._file_bytes = min(_FIRST_FILE_BYTES, FILE_BYTES) if is_bucket_address(task.repository) else FILE_BYTES
        self._change_log = ChangeLogStatus.FromString(task.change_log)
        self._enabled_at = ChangePosition.from_message(self._change_log.enabled_at)
        self._batch = _Batch(self._enabled_at, 0)
        # None until this process has written a file.
        self._progress: ArchiveProgress | None = None
        self._is_writing = False
        self._is_watch_over = False
        self._summary_error = ""
        self._unreported_files: list[ChangeFileHeader] = []
        # The archive must reach this position as soon as possible.
        self._ordered_position = ChangePosition(0)
        self._unwritten_points: list[ArchivedRestorePoint] = []
        self._has_order = asyncio.Event()
        self._may_be_due = asyncio.Event()
        self._has_space = asyncio.Event()
        self._has_full_group = asyncio.Event()

    def accept_order(self, order: ArchiverOrder) -> None:
        """Write a file as soon as the changes up to the order's position have arrived."""
        self._ordered_position = max(self._ordered_position, order.position)
        if order.restore_point is not None:
            self._unwritten_points.append(order.restore_point)
        self._has_order.set()
        self._may_be_due.set()

    async def run(self) -> None:
        """Archive changes until the node that streams them goes away. Raises QuiesceError."""
        try:
            async with asyncio.TaskGroup() as tasks:
                reports = tasks.create_task(run_periodically(self._report_progress, REPORT_INTERVAL_S))
                archive = await self._call_repository(self._open_archive)
                end, responses = await self._resume(archive)
                tasks.create_task(self._receive_changes(responses))
                orders = tasks.create_task(self._flush_watch_for_orders())
                summaries = tasks.create_task(self._write_summaries(archive))
                await self._write_files(archive, end)
                reports.cancel()
                orders.cancel()
                summaries.cancel()
        except ExceptionGroup as errors:
            # Not `except*`, because an unexpected error beside a QuiesceError must propagate in the original group.
            if not all(isinstance(error, QuiesceError) for error in errors.exceptions):
                raise
            raise errors.exceptions[0] from None

    async def _call_repository[Result](self, call: Callable[[], Result]) -> Result:
        return await wait_for_repositories(start_in_thread(call), [self._location], hang_s=self._task.stall_s)

    def _open_archive(self) -> Archive:
        address = resolve_shared_repository(self._task.repository)
        repository = open_repository(address, expected=self._task.protection)
        archive = Archive(repository, self._task.timeline_id)
        archive.are_nodes_behind = self._task.are_nodes_behind
        archive.on_stored = self._unreported_files.append
        return archive

    # --- where to resume

    def _watch(self, after: ChangePosition | None) -> AsyncGenerator[WatchResponse]:
        return self._client.admin.watch_all(None if after is None else WatchToken(self._task.cluster_id, after))

    def _watch_for_archive(self, archive: Archive, after: ChangePosition) -> AsyncIterator[WatchResponse]:
        """Stream the changes to archive. Credential hashes are requested only if they will be stored encrypted."""
        token = WatchToken(self._task.cluster_id, after)
        with_secrets = archive.repository.encrypted is not None or is_accounts_key_enabled()
        return self._client.admin.watch_all(token, with_secrets=with_secrets)

    async def _resume(self, archive: Archive) -> tuple[ArchiveEnd, AsyncIterator[WatchResponse]]:
        """Determine where to resume, and return the end of the archive and a stream of the changes after it.

        If the change log still contains everything after the last file, archiving simply continues. Otherwise, this
        first writes a file that starts a new archive, or that records a gap in the existing one.

        Raises:
            ArchiveDiverged: the archived changes do not match the cluster's.
        """
        end = await self._call_repository(lambda: self._find_end(archive))
        if end is not None and end.position >= self._complete_after:
            read = self._call_repository
            if await has_diverged(self._client, self._task.cluster_id, self._change_log, archive, end, read):
                raise ArchiveDiverged(repository=self._location)
            self._batch = _Batch(end.position, end.time_ms)
        else:
            end = await self._start_new_range(archive, end)
        return end, self._watch_for_archive(archive, end.position)

    @property
    def _complete_after(self) -> ChangePosition:
        """The cluster's change log contains every change after this position."""
        return ChangePosition.from_message(self._change_log.complete_after)

    async def _start_new_range(self, archive: Archive, previous_end: ArchiveEnd | None) -> ArchiveEnd:
        """Write the first file of an archive, or a file that records a gap after `previous_end`. Return the new end."""
        # A trimmed change log is full and keeps dropping its oldest changes, so start at its end. Skipping the rest
        # loses nothing, because no snapshot exists that a restore could apply those changes to.
        is_trimmed = self._complete_after > self._enabled_at
        start = await fetch_log_end(self._client, self._task.cluster_id) if is_trimmed else self._enabled_at
        start_ms = await self._fetch_time_after(start)
        if previous_end is None:
            end = await self._call_repository(lambda: archive.start(start, start_ms))
        else:
            reason = self._explain_gap(previous_end.position)
            hit_failpoint("archive.gap.before")
            end = await self._call_repository(lambda: archive.append_gap(previous_end, start, start_ms, reason))
            hit_failpoint("archive.gap.after")
        self._batch = _Batch(start, start_ms)
        self._progress = ArchiveProgress(end, self._batch.complete_ms)
        return end

    def _find_end(self, archive: Archive) -> ArchiveEnd | None:
        """Return the later of the end found in the repository and the last end that an archiver reported.

        The reported end matters if files were lost together with their end marker, because a copy may still have them.
        """
        ends: list[ArchiveEnd] = []
        reported = self._task.last_end
        if reported and get_group(reported.number) >= archive.read_first_group():
            ends.append(reported)
        if stored := archive.read_end():
            ends.append(stored)
        return max(ends, key=lambda end: end.number, default=None)

    def _explain_gap(self, end: ChangePosition) -> str:
        if end < self._enabled_at:
            return "continuous backup was off"
        if end < ChangePosition.from_message(self._change_log.archived):
            return "the repository has lost change files, or the policy used another repository"
        return "the change log reached its limit before its changes were archived"

    async def _fetch_time_after(self, position: ChangePosition) -> int:
        """Return a timestamp between `position` and the next change."""
        async with contextlib.aclosing(self._watch(position)) as responses:
            async for response in responses:
                if response.changes or response.time_ms:
                    return response.changes[0].time_ms if response.changes else response.time_ms
        raise NoLeader

    # --- changes

    async def _receive_changes(self, responses: AsyncIterator[WatchResponse]) -> None:
        """Fill the next batch during the current upload. Once it is full, further changes wait in the change log."""
        async for response in responses:
            self._batch.add_response(response)
            self._may_be_due.set()
            if self._batch.size_bytes >= self._file_bytes:
                self._has_space.clear()
                await self._has_space.wait()
        self._is_watch_over = True
        self._may_be_due.set()

    async def _flush_watch_for_orders(self) -> NoReturn:
        """Ask the node for the changes that an order waits for. If that fails, they only arrive a little later."""
        while True:
            await self._has_order.wait()
            self._has_order.clear()
            if self._batch.until < self._ordered_position:
                with event_log.warn_on_error("could not request the latest changes early", QuiesceError):
                    await self._client.admin.flush_watches()

    async def _write_files(self, archive: Archive, end: ArchiveEnd) -> None:
        """Write each batch as a change file when it is due, until the change stream ends."""
        # Write the first file immediately, even if it is empty, to fence the previous coordinator's archiver.
        last_file_s = -math.inf
        idle_files = 0
        while True:
            idle_pause_s = IDLE_PAUSES_S[min(idle_files, len(IDLE_PAUSES_S) - 1)]
            await self._wait_until_due(end, last_file_s, idle_pause_s)
            if self._is_watch_over and not self._batch.changes:
                return
            batch = self._batch
            self._batch = replace(self._batch, changes=[], size_bytes=0)
            self._has_space.set()
            last_file_s = time.monotonic()
            idle_files = 0 if batch.changes else idle_files + 1
            end = await self._write_batch(archive, end, batch)
            # Free the memory before waiting for the next batch.
            del batch

    async def _wait_until_due(self, end: ArchiveEnd, last_file_s: float, idle_pause_s: float) -> None:
        """Wait until the batch is full or ordered, the stream ends, or the log has advanced and the pause is over."""
        while self._batch.size_bytes < self._file_bytes and not self._is_watch_over:
            is_ordered = self._unwritten_points or end.position < self._ordered_position
            if is_ordered and self._batch.until >= self._ordered_position:
                return
            self._may_be_due.clear()
            pause_s = FLUSH_INTERVAL_S if self._batch.changes else idle_pause_s
            wait_s = last_file_s + pause_s - time.monotonic()
            has_advanced = self._batch.until > end.position
            if has_advanced and wait_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s if has_advanced else None):
                    await self._may_be_due.wait()

    async def _write_batch(self, archive: Archive, end: ArchiveEnd, batch: _Batch) -> ArchiveEnd:
        """Append a batch to the archive after `end`, report the progress to the coordinator, and return the new end."""
        points = [point for point in self._unwritten_points if point.position <= batch.until]
        self._unwritten_points = [point for point in self._unwritten_points if point.position > batch.until]

        def append_changes() -> ArchiveEnd:
            # If the repository was wiped or unmounted, the upload would succeed but no restore could use it. Fail
            # instead. The next archiver reopens the repository, and continues after the lost file.
            has_written_before = self._progress is not None
            if has_written_before and not archive.has_file(end.number):
                raise archive.repository.build_damage_error(archive.format_name(end.number), "it is missing")
            hit_failpoint("archive.append.before")
            return archive.append(end, batch.changes, batch.until, batch.time_ms, points)

        self._is_writing = True
        started_s = time.monotonic()
        new_end = await self._call_repository(append_changes)
        self._adapt_file_size(batch.size_bytes, time.monotonic() - started_s)
        hit_failpoint("archive.append.after")
        if get_group(new_end.number) != get_group(end.number):
            # Change files are grouped by number. Wake the task that writes a summary of each completed group.
            self._has_full_group.set()
        self._is_writing = False
        event_log.debug("change file written", number=new_end.number, changes=len(batch.changes))

        # Do not report a position once the stream has ended, because the cluster may come back with a different log.
        if not self._is_watch_over:
            self._progress = ArchiveProgress(new_end, batch.complete_ms)
        self._send_report()
        return new_end

    def _adapt_file_size(self, written_bytes: int, elapsed_s: float) -> None:
        """Adjust the target file size to the bandwidth measured by the last upload."""
        # A small, fast upload measures only the latency, not the bandwidth.
        if written_bytes < self._file_bytes and elapsed_s <= _FILE_UPLOAD_S:
            return
        possible_bytes = int(written_bytes * _FILE_UPLOAD_S / max(elapsed_s, 0.001))
        file_bytes = min(max(possible_bytes, _MIN_FILE_BYTES), FILE_BYTES)
        if file_bytes != self._file_bytes:
            event_log.debug("change file size adjusted", bytes=file_bytes, upload_s=round(elapsed_s, 1))
            self._file_bytes = file_bytes

    # --- summaries and reports

    async def _write_summaries(self, archive: Archive) -> NoReturn:
        """Write a summary for each full group of change files. Failures are reported, but do not stop archiving."""
        while True:
            self._has_full_group.clear()
            try:
                await self._call_repository(lambda: summarize_full_groups(archive))
            except Exception as error:  # noqa: BLE001 — not even a bug here may stop the change files
                if not isinstance(error, QuiesceError):
                    event_log.warning("a summary failed unexpectedly", exception=traceback.format_exc())
                self._summary_error = _describe_failure(error)
                # There are no quick first retries, because each attempt reads a whole group of change files.
                await asyncio.sleep(_SUMMARY_RETRY_S)
            else:
                self._summary_error = ""
                await self._has_full_group.wait()

    def _report_progress(self) -> None:
        if self._progress is not None and not self._is_writing and not self._batch.changes:
            # Nothing is waiting to be archived, so the archive is up to date without a new file.
            self._progress = ArchiveProgress(self._progress.end, self._batch.complete_ms)
        self._send_report()

    def _send_report(self) -> None:
        files = self._unreported_files[:]
        # Do not use clear(), because another thread may have appended a header in the meantime.
        del self._unreported_files[: len(files)]
        outage = describe_outage(self._location)
        self._report(ArchiverReport(self._progress, files, error=self._summary_error, outage=outage))


def _get_position(response: WatchResponse) -> ChangePosition:
    return ChangePosition.from_message(response.token.position)


def _describe_failure(error: Exception) -> str:
    """Return the error message for the status. For an unexpected exception, it includes the source line."""
    if isinstance(error, QuiesceError):
        return error.message()
    return ArchiverFailed(detail=ChildCrash.from_exception(error)).message()


async def run_archiver(task: ArchiverTask, parent: Parent[ArchiverReport]) -> None:
    """The child process's entry point. It returns normally when the node that it is watching stops."""
    async with DaemonClient(task.cluster, name="archiver", timeout=_CALL_TIMEOUT_S) as client:
        archiver = Archiver(task, client, parent.report)
        loop = asyncio.get_running_loop()

        def read_orders() -> None:
            for order in parent.iter_orders(ArchiverOrder):
                loop.call_soon_threadsafe(archiver.accept_order, order)

        start_in_thread(read_orders)
        await archiver.run()
