"""The archiver: a child process of the leading coordinator that watches the change log, and writes change files.

It gets an `ArchiverTask`, and sends an `ArchiverReport` after each file. Any error ends it. The coordinator then starts
another one, which continues after the last file in the repository. So there is only one way to recover, whether an
upload has failed, a process has died or another archiver was faster.

It gets only changes that a majority of the replicas has confirmed: see `DaemonAdmin.watch_all`.

It keeps the priority of the coordinator, because it must keep up with the writes. In the daemon, its work would delay
the renewal of leases, and a hanging upload could not be stopped. See docs/decisions/0120.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
import traceback
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from typing import NoReturn, TypeVar

from quiesce import reasons
from quiesce.errors import ArchiveDiverged, NoLeader, QuiesceError
from quiesce.records.changes import ChangePosition, WatchToken
from quiesce.text import clock_ms
from quiesce.v1.changes_pb2 import Change, ChangeLogStatus, WatchResponse
from quiesce_coordinator.cluster_state.change_log import fetch_log_end, has_diverged
from quiesce_coordinator.upkeep.archive_state import ArchiveProgress, ArchiverReport, ArchiverTask
from quiesce_core.base import event_log
from quiesce_core.base.failpoints import hit_failpoint
from quiesce_core.base.paths import is_bucket_address, resolve_shared_repository, strip_profile
from quiesce_core.base.store_timeouts import RetryLimit
from quiesce_core.daemon.child_protocol import ChildCrash, Parent
from quiesce_core.repository import open_repository
from quiesce_core.repository.archive.archive import Archive, ArchiveEnd
from quiesce_core.repository.archive.archive_format import FILE_BYTES, IDLE_FILE_INTERVAL_S, ChangeFileHeader, get_group
from quiesce_core.repository.archive.outline import summarize_full_groups
from quiesce_core.repository.storage.waiting import describe_outage, start_in_thread, wait_for_repositories
from quiesce_core.server.daemon_client import DaemonClient

Result = TypeVar("Result")
REPORT_INTERVAL_S = 5.0
# The minimum time between two files that are not full. Requests cost money.
FLUSH_INTERVAL_S = 2.0
# Without changes, an empty file says that time has passed. The first one comes soon after the last change.
IDLE_PAUSES_S = (5.0, 55.0, IDLE_FILE_INTERVAL_S)
_SUMMARY_RETRY_S = 30.0
# The recovery window grows only by whole files, and an interruption loses the file in flight. So on a slow link, a file
# gets only as many changes as can be uploaded in about this time.
_FILE_UPLOAD_S = 10.0
_MIN_FILE_BYTES = 256 << 10
# The size of a file for a bucket, until an upload has shown the speed of the link.
_FIRST_FILE_BYTES = 1 << 20
# The cluster may elect a new leader meanwhile.
_CALL_TIMEOUT_S = 30.0


@dataclass(slots=True)
class _Batch:
    """All changes after the last file, up to `until`. No later change has a time before `time_ms`."""

    until: ChangePosition
    time_ms: int
    changes: list[Change] = field(default_factory=list)
    size_bytes: int = 0
    received_ms: int = field(default_factory=clock_ms)

    @property
    def complete_ms(self) -> int:
        """Up to when the batch has all changes. After wrong clocks, `time_ms` alone would hide any delay."""
        return min(self.time_ms, self.received_ms)

    def add_response(self, response: WatchResponse) -> None:
        self.changes += response.changes
        self.size_bytes += response.ByteSize() if response.changes else 0
        self.until, self.time_ms = _get_position(response), max(self.time_ms, response.time_ms)
        self.received_ms = clock_ms()


class Archiver:
    """Archives the changes of one cluster in one repository. `report` must not block for long."""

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
        # The last file of this process, and the time up to which the archive is complete.
        self._written: tuple[ArchiveEnd, int] | None = None
        self._is_writing = self._is_watch_over = False
        self._summary_error = ""
        self._unreported_files: list[ChangeFileHeader] = []
        self._may_be_due = asyncio.Event()
        self._has_space = asyncio.Event()
        self._has_full_group = asyncio.Event()

    async def run(self) -> None:
        """Archive until the node that sends the changes fails. Raises QuiesceError."""
        try:
            async with asyncio.TaskGroup() as tasks:
                reports = tasks.create_task(self._report_regularly())
                archive = await self._call_repository(self._open_archive)
                end, responses = await self._resume(archive)
                tasks.create_task(self._receive_changes(responses))
                summaries = tasks.create_task(self._write_summaries(archive))
                await self._write_files(archive, end)
                reports.cancel()
                summaries.cancel()
        except ExceptionGroup as errors:
            # Not `except*`, because Debian 12's Python 3.11.2 wraps what that clause raises in a new group.
            if not all(isinstance(error, QuiesceError) for error in errors.exceptions):
                raise
            raise errors.exceptions[0] from None

    async def _call_repository(self, call: Callable[[], Result]) -> Result:
        return await wait_for_repositories(start_in_thread(call), [self._location], hang_s=self._task.stall_s)

    def _open_archive(self) -> Archive:
        address = resolve_shared_repository(self._task.repository)
        repository = open_repository(address, expected=self._task.protection, retry_limit=RetryLimit.JOB)
        archive = Archive(repository, self._task.timeline_id)
        archive.are_nodes_behind = self._task.are_nodes_behind
        archive.on_stored = self._unreported_files.append
        return archive

    # --- where to continue

    def _watch(self, after: ChangePosition | None) -> AsyncGenerator[WatchResponse, None]:
        return self._client.admin.watch_all(None if after is None else WatchToken(self._task.cluster_id, after))

    def _watch_for_archive(self, archive: Archive, after: ChangePosition) -> AsyncIterator[WatchResponse]:
        """Return the changes to write. The hashes of users leave the nodes only for an encrypted repository."""
        token = WatchToken(self._task.cluster_id, after)
        return self._client.admin.watch_all(token, with_secrets=archive.repository.encrypted is not None)

    async def _resume(self, archive: Archive) -> tuple[ArchiveEnd, AsyncIterator[WatchResponse]]:
        """Return the end of the archive, and the changes after it. Begin the archive, or record a gap, if necessary."""
        end = await self._call_repository(lambda: self._find_end(archive))
        complete_after = ChangePosition.from_message(self._change_log.complete_after)
        if end is not None and end.position >= complete_after:
            read = self._call_repository
            if await has_diverged(self._client, self._task.cluster_id, self._change_log, archive, end, read):
                raise ArchiveDiverged(repository=self._location)
            self._batch = _Batch(end.position, end.time_ms)
            return end, self._watch_for_archive(archive, end.position)
        # A full change log loses its oldest changes all the time. They have no snapshot, so no restore needs them.
        is_trimmed = complete_after > self._enabled_at
        start = await fetch_log_end(self._client, self._task.cluster_id) if is_trimmed else self._enabled_at
        start_ms = await self._fetch_time_after(start)
        if end is None:
            end = await self._call_repository(lambda: archive.start(start, start_ms))
        else:
            reason = self._explain_gap(end.position)
            previous = end
            hit_failpoint("archive.gap.before")
            end = await self._call_repository(lambda: archive.append_gap(previous, start, start_ms, reason))
            hit_failpoint("archive.gap.after")
        self._batch = _Batch(start, start_ms)
        self._written = end, self._batch.complete_ms
        return end, self._watch_for_archive(archive, start)

    def _find_end(self, archive: Archive) -> ArchiveEnd | None:
        """Return where to continue, even if files are lost with their end marker. A copy may still have those files."""
        last = self._task.last_end
        reported = last if last and get_group(last.number) >= archive.read_first_group() else None
        return max(filter(None, (reported, archive.read_end())), key=lambda end: end.number, default=None)

    def _explain_gap(self, end: ChangePosition) -> str:
        if end < self._enabled_at:
            return "continuous backup was off"
        if end < ChangePosition.from_message(self._change_log.archived):
            return "the repository has lost change files, or the policy used another repository"
        return "the change log reached its limit before its changes were archived"

    async def _fetch_time_after(self, position: ChangePosition) -> int:
        """Return a time between those of a position and of the next change."""
        async with contextlib.aclosing(self._watch(position)) as responses:
            async for response in responses:
                if response.changes or response.time_ms:
                    return response.changes[0].time_ms if response.changes else response.time_ms
        raise NoLeader

    # --- changes

    async def _receive_changes(self, responses: AsyncIterator[WatchResponse]) -> None:
        """Fill the next batch while the last one is uploaded. If it is full, the changes wait in the change log."""
        async for response in responses:
            self._batch.add_response(response)
            self._may_be_due.set()
            if self._batch.size_bytes >= self._file_bytes:
                self._has_space.clear()
                await self._has_space.wait()
        self._is_watch_over = True
        self._may_be_due.set()

    async def _write_files(self, archive: Archive, end: ArchiveEnd) -> None:
        # The first file comes at once, also without changes. It fences the archiver of an earlier coordinator.
        last_file_s = -math.inf
        idle_files = 0
        while True:
            await self._wait_until_due(end, last_file_s, IDLE_PAUSES_S[min(idle_files, len(IDLE_PAUSES_S) - 1)])
            if self._is_watch_over and not self._batch.changes:
                return
            batch = self._batch
            self._batch = replace(self._batch, changes=[], size_bytes=0)
            self._has_space.set()
            last_file_s = time.monotonic()
            idle_files = 0 if batch.changes else idle_files + 1
            end = await self._write_batch(archive, end, batch)
            del batch

    async def _wait_until_due(self, end: ArchiveEnd, last_file_s: float, idle_pause_s: float) -> None:
        while (batch := self._batch).size_bytes < self._file_bytes and not self._is_watch_over:
            self._may_be_due.clear()
            wait_s = last_file_s + (FLUSH_INTERVAL_S if batch.changes else idle_pause_s) - time.monotonic()
            has_advanced = batch.until > end.position
            if has_advanced and wait_s <= 0:
                return
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s if has_advanced else None):
                    await self._may_be_due.wait()

    async def _write_batch(self, archive: Archive, end: ArchiveEnd, batch: _Batch) -> ArchiveEnd:
        def append_changes() -> ArchiveEnd:
            # After a wipe or a lost mount, the upload would succeed, but no restore could use it.
            # The next archiver opens the repository again, and continues after a file that is lost.
            if self._written is not None and not archive.has_file(end.number):
                raise archive.repository.build_damage_error(archive.format_name(end.number), "it is missing")
            hit_failpoint("archive.append.before")
            return archive.append(end, batch.changes, batch.until, batch.time_ms)

        self._is_writing = True
        started_s = time.monotonic()
        new_end = await self._call_repository(append_changes)
        self._adapt_file_size(batch.size_bytes, time.monotonic() - started_s)
        hit_failpoint("archive.append.after")
        if get_group(new_end.number) != get_group(end.number):
            self._has_full_group.set()
        self._is_writing = False
        event_log.debug("a change file is written", number=new_end.number, changes=len(batch.changes))
        # The cluster may come back with another log, so it must not get a position from after its failure.
        if not self._is_watch_over:
            self._written = new_end, batch.complete_ms
        self._send_report()
        return new_end

    def _adapt_file_size(self, written_bytes: int, elapsed_s: float) -> None:
        """Choose the size of the next files from the time that a batch has taken."""
        # A small batch that was quick shows only the latency of the link.
        if written_bytes < self._file_bytes and elapsed_s <= _FILE_UPLOAD_S:
            return
        possible_bytes = int(written_bytes * _FILE_UPLOAD_S / max(elapsed_s, 0.001))
        file_bytes = min(max(possible_bytes, _MIN_FILE_BYTES), FILE_BYTES)
        if file_bytes != self._file_bytes:
            event_log.debug("the size of change files is adapted", bytes=file_bytes, upload_s=round(elapsed_s, 1))
            self._file_bytes = file_bytes

    # --- summaries and reports

    async def _write_summaries(self, archive: Archive) -> NoReturn:
        """Give each full group its summary. A failure is reported, and does not stop the change files."""
        while True:
            self._has_full_group.clear()
            try:
                await self._call_repository(lambda: summarize_full_groups(archive))
            except Exception as error:  # noqa: BLE001 — not even a bug here may stop the change files
                if not isinstance(error, QuiesceError):
                    event_log.warning("a summary failed unexpectedly", exception=traceback.format_exc())
                self._summary_error = _describe_failure(error)
                await asyncio.sleep(_SUMMARY_RETRY_S)
            else:
                self._summary_error = ""
                await self._has_full_group.wait()

    async def _report_regularly(self) -> NoReturn:
        while True:
            if self._written is not None and not self._is_writing and not self._batch.changes:
                self._written = self._written[0], self._batch.complete_ms
            self._send_report()
            await asyncio.sleep(REPORT_INTERVAL_S)

    def _send_report(self) -> None:
        progress = ArchiveProgress(*self._written) if self._written else None
        files = self._unreported_files[:]
        # Another thread may append a header meanwhile.
        del self._unreported_files[: len(files)]
        self._report(ArchiverReport(progress, files, self._summary_error, describe_outage(self._location)))


def _get_position(response: WatchResponse) -> ChangePosition:
    return ChangePosition.from_message(response.token.position)


def _describe_failure(error: Exception) -> str:
    """Return the cause for the status. For a bug, it has the source line."""
    if isinstance(error, QuiesceError):
        return error.message()
    return reasons.archiver_failed(detail=ChildCrash.from_exception(error)).message()


async def run_archiver(task: ArchiverTask, parent: Parent[ArchiverReport]) -> None:
    """The function of the child. It returns if its node has stopped, which is no fault."""
    async with DaemonClient(task.cluster, name="archiver", timeout=_CALL_TIMEOUT_S) as client:
        await Archiver(task, client, parent.report).run()
