"""Reports a snapshot worker's progress, and sends heartbeats while the worker is waiting for the repository."""

import contextlib
import threading

from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.repository.storage.link import Link
from quiesce_node.worker.walk import SnapshotCounts


class SnapshotReporter:
    """Sends a snapshot worker's progress reports to the daemon.

    Heartbeats are sent only while a repository request is pending, so the coordinator can distinguish a hung worker
    from a slow repository. See `Link.find_wait` for `hang_s`.
    """

    def __init__(self, parent: Parent[SnapshotProgress], link: Link, hang_s: float | None) -> None:
        self._parent = parent
        self._link = link
        self._hang_s = hang_s
        self._counts = SnapshotCounts()
        self._reported_pages = 0
        self._packs_done = 0
        self._packs_total = 0
        # Keeps the reports from the main thread and the heartbeat thread in order.
        self._lock = threading.Lock()

    def report_packs(self, done: int, total: int) -> None:
        """Report the progress of indexing orphan packs, which no manifest references."""
        self._packs_done = done
        self._packs_total = total
        self._report_if_due()

    def report_pages(self, counts: SnapshotCounts) -> None:
        """Report the page counts. The object is kept, so that heartbeats include later updates to it."""
        self._counts = counts
        self._report_if_due()

    def report_result(self, manifest_draft: bytes) -> None:
        """Send the final report, which contains the draft manifest."""
        progress = self._build_progress()
        progress.phase = SnapshotProgress.PHASE_DONE
        progress.manifest_draft = manifest_draft
        self._parent.report(progress)

    def send_heartbeats(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that sends heartbeats whenever a repository request is pending."""
        return self._link.report_waits(lambda _: self._report())

    def _report_if_due(self) -> None:
        if self._parent.is_progress_due():
            self._report()

    def _report(self) -> None:
        with self._lock:
            progress = self._build_progress()
            if (wait := self._link.find_wait(hang_s=self._hang_s)) is not None:
                progress.repository_wait.CopyFrom(wait.to_message())
            self._parent.report(progress)

    def _advance_reported_pages(self) -> int:
        """Return the page count to report, excluding uploads in flight. On a slow link, these lag by many minutes."""
        counts = self._counts
        # Pages count as done while their pack is being filled. Do not let the progress drop when its upload starts.
        pages = max(self._reported_pages, counts.pages_done - counts.pages_in_flight)
        self._reported_pages = min(pages, counts.pages_done)
        return self._reported_pages

    def _build_progress(self) -> SnapshotProgress:
        counts = self._counts
        return SnapshotProgress(
            phase=SnapshotProgress.PHASE_UPLOADING if counts.pages_total else SnapshotProgress.PHASE_SCANNING,
            packs_total=self._packs_total,
            packs_done=self._packs_done,
            pages_total=counts.pages_total,
            pages_done=self._advance_reported_pages(),
            pages_reused=counts.pages_reused + counts.pages_matched,
            bytes_read=counts.bytes_read,
            bytes_uploaded=counts.bytes_uploaded,
            bytes_downloaded=counts.bytes_downloaded,
            records=counts.records,
            definitions_digest=counts.definitions_digest,
        )
