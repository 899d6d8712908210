"""Reports the progress of a snapshot, also while its worker waits for the repository."""

from __future__ import annotations

import contextlib
import threading

from quiesce.internal.v1.checkpoints_pb2 import SnapshotProgress
from quiesce_core.daemon.child_protocol import Parent
from quiesce_core.repository.storage.link import Link
from quiesce_node.worker.walk import SnapshotCounts


class SnapshotReporter:
    """Sends the reports of a snapshot worker.

    A worker that hangs without a pending request sends nothing. So the coordinator can tell it from a worker that waits
    for a slow repository. `hang_s` is as in `Link.find_wait`.
    """

    def __init__(self, parent: Parent[SnapshotProgress], link: Link, hang_s: float | None) -> None:
        self._parent = parent
        self._link = link
        self._hang_s = hang_s
        self._counts = SnapshotCounts()
        self._reported_pages = 0
        self._packs_done = 0
        self._packs_total = 0
        # Keeps the reports of the two threads in order.
        self._lock = threading.Lock()

    def report_packs(self, done: int, total: int) -> None:
        """Report how many indexes of packs without a manifest were read."""
        self._packs_done = done
        self._packs_total = total
        self._report_if_due()

    def report_pages(self, counts: SnapshotCounts) -> None:
        """Report the counts. Heartbeats also show their later changes."""
        self._counts = counts
        self._report_if_due()

    def report_result(self, manifest_draft: bytes) -> None:
        """Send the last report."""
        progress = self._build_progress()
        progress.phase = SnapshotProgress.PHASE_DONE
        progress.manifest_draft = manifest_draft
        self._parent.report(progress)

    def send_heartbeats(self) -> contextlib.AbstractContextManager[None]:
        """While the block runs, report each request to the repository that is found pending."""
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
        """Return the pages to show as done. On a slow link, the reading is many minutes ahead of the uploads."""
        counts = self._counts
        # Pages count while their pack is filled, and the progress must not fall back when its upload begins.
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
