"""Connects the calls that wait for the archive with the archiver process, if this coordinator runs it.

Restore points, history, undo and diff all wait here. They learn of each change file as soon as the archiver reports it,
and can order a file ahead of the regular interval.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import msgspec

from quiesce.limits import EARLY_FILES_PER_MINUTE
from quiesce.records.changes import ChangePosition
from quiesce_core.base.rates import RateLimit
from quiesce_core.repository.archive.archive import ArchiveEnd
from quiesce_core.repository.archive.archive_format import ArchivedRestorePoint, ChangeFileHeader


class ArchiverOrder(msgspec.Struct, frozen=True):
    """Tells the archiver to archive the changes up to `position` now, together with a restore point there, if any."""

    position: ChangePosition
    restore_point: ArchivedRestorePoint | None = None


@dataclass(eq=False)
class RunningArchiver:
    """One archiver process. Its orders are lost when it exits."""

    location: str
    timeline_id: str
    # Returns False if the order was dropped, because the process hangs or has exited.
    send_order: Callable[[ArchiverOrder], bool]
    # All changes up to this position are archived, apart from gaps. None until the process has written a file.
    position: ChangePosition | None = None
    # The number of the last file that it has reported.
    last_number: int = -1
    # The restore points that it was ordered to write, and has not reported yet, by name.
    pending_points: dict[str, ArchivedRestorePoint] = field(default_factory=dict)
    _ordered_position: ChangePosition = ChangePosition(0)  # noqa: RUF009 - immutable
    _early_files: RateLimit = field(default_factory=lambda: RateLimit(EARLY_FILES_PER_MINUTE, period_s=60))

    def has_reached(self, position: ChangePosition) -> bool:
        """Return whether the archive has reached a position."""
        return self.position is not None and self.position >= position

    def request_flush(self, position: ChangePosition) -> None:
        """Have a position archived now. If that happens too often, the position waits for the regular upload."""
        is_needed = position > self._ordered_position and not self.has_reached(position)
        if is_needed and self._early_files.try_acquire() and self.send_order(ArchiverOrder(position)):
            self._ordered_position = position

    def request_restore_point(self, point: ArchivedRestorePoint) -> None:
        """Have a restore point archived now. If the order is dropped, the point is not added to `pending_points`."""
        if self.send_order(ArchiverOrder(point.position, point)):
            self.pending_points[point.name] = point


class ArchiverLink:
    """Holds the running archiver, and wakes the waiting calls whenever it reports or exits."""

    def __init__(self) -> None:
        self._archiver: RunningArchiver | None = None
        self._has_progress = asyncio.Event()

    @contextlib.contextmanager
    def connect(self, location: str, timeline_id: str, send_order: Callable[[ArchiverOrder], bool]) -> Iterator[None]:
        """Make an archiver process available for the duration of the block."""
        self._archiver = RunningArchiver(location, timeline_id, send_order)
        try:
            yield
        finally:
            self._archiver = None
            self._wake_waiters()

    def record_progress(self, files: Sequence[ChangeFileHeader], end: ArchiveEnd | None) -> None:
        """Record a report of the connected archiver: the files that it has stored, and the end that it vouches for."""
        if (archiver := self._archiver) is None:
            return
        for header in files:
            archiver.last_number = header.number
            for point in header.span.restore_points:
                archiver.pending_points.pop(point.name, None)
        if end is not None:
            archiver.position = end.position
        self._wake_waiters()

    async def watch_leadership(self) -> None:
        """Wake the waiting calls when this coordinator stops leading, even if it has no archiver at that time.

        Run this as a leader loop, which is cancelled when the leadership is lost.
        """
        try:
            await asyncio.Future()
        finally:
            self._wake_waiters()

    def _wake_waiters(self) -> None:
        self._has_progress.set()
        self._has_progress = asyncio.Event()

    def find_archiver(self, location: str, timeline_id: str) -> RunningArchiver | None:
        """Return the process that writes this archive, or None if this coordinator is not running one."""
        archiver = self._archiver
        is_match = archiver is not None and (archiver.location, archiver.timeline_id) == (location, timeline_id)
        return archiver if is_match else None

    async def wait_for_progress(self, timeout_s: float | None = None) -> None:
        """Wait until the archiver reports or exits, or this coordinator stops leading, but for at most `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._has_progress.wait()
