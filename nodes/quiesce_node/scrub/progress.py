"""How far the scrub is, and what follows from that. Pure. The file is described in docs/formats/node-directory.md.

A pass begins half a period after the last one began. So it has half a period to end, and no key is unread for longer
than a period.
"""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path

import msgspec
from msgspec.structs import replace

from quiesce.limits import MEBIBYTE

# A store that is new on this node, or damaged, is checked after this time. The node may still be catching up before.
_MAX_FIRST_DELAY_MS = 3_600_000
# Bytes per second. A worker needs a small part of a processor for them.
NORMAL_RATE = 16 * MEBIBYTE
RATE_DURING_BACKUP = MEBIBYTE
# Every user may read the status of a node, so this text names no file.
DAMAGED_FILE = "a file of its store is damaged or missing"


class ScrubStage(StrEnum):
    """The stages of a pass, in their order."""

    METADATA = "metadata"
    RECORDS = "records"
    # Each record has its index entries.
    INDEXED_RECORDS = "indexed-records"
    # Each index entry has its record.
    INDEX_ENTRIES = "index-entries"
    CHANGE_LOG = "change-log"


class ScrubPosition(msgspec.Struct, frozen=True):
    """A pass has checked the earlier stages, and the keys of `stage` below `key`."""

    stage: ScrubStage = ScrubStage.METADATA
    key: bytes = b""


class ScrubTask(msgspec.Struct, frozen=True):
    """The input of one step. It ends at the first opportunity after `duration_s`."""

    checkpoint: Path
    position: ScrubPosition
    duration_s: float


class ScrubReport(msgspec.Struct, frozen=True):
    """The result of one step. `position` is None if the pass has ended. `damage` contains no data."""

    position: ScrubPosition | None
    damage: str = ""


class ScrubProgress(msgspec.Struct, frozen=True):
    """The state of the scrub of one store. Times are Unix milliseconds."""

    # Changes if a restore, a salvage or a state transfer replaces the store.
    store_id: str
    # When the last pass began that has ended. Without one: when the node first had this store.
    checked_from_ms: int
    # When the last pass ended that found no damage; 0: never.
    completed_ms: int = 0
    damage: str = ""
    # The running pass; 0: none.
    started_ms: int = 0
    position: ScrubPosition = ScrubPosition()

    def is_due(self, now_ms: int, period_ms: int) -> bool:
        """Return whether a pass runs, or must begin."""
        is_trusted = self.completed_ms and not self.damage
        delay_ms = period_ms // 2 if is_trusted else min(period_ms // 4, _MAX_FIRST_DELAY_MS)
        return bool(self.started_ms) or now_ms >= self.checked_from_ms + delay_ms

    def is_urgent(self, now_ms: int, period_ms: int) -> bool:
        """Return whether only a quarter of the period is left.

        The pass then ignores backups and its rate limit, but still yields to clients.
        """
        return now_ms >= self.checked_from_ms + period_ms * 3 // 4

    def limit_to(self, now_ms: int) -> ScrubProgress:
        """Return the state without times in the future. A clock that was ahead must not postpone the next pass."""
        return replace(self, checked_from_ms=min(self.checked_from_ms, now_ms), started_ms=min(self.started_ms, now_ms))

    def apply_report(self, report: ScrubReport, now_ms: int) -> ScrubProgress:
        """Return the state after a step. Known damage stays until a whole pass has found none."""
        if report.position is not None:
            return replace(self, position=report.position)
        if report.damage:
            return ScrubProgress(self.store_id, now_ms, self.completed_ms, report.damage)
        return ScrubProgress(self.store_id, self.started_ms, now_ms)
