"""Tracks the scrub's progress, and decides when the next pass is due. This module does no I/O.

Every key must be checked at least once per scrub period. A pass therefore starts half a period after the previous pass
started, which leaves it half a period to finish. The progress file is described in docs/formats/node-directory.md.
"""

from enum import StrEnum
from pathlib import Path

import msgspec
from msgspec.structs import replace

from quiesce.limits import MEBIBYTE

# The longest delay before a new or damaged store is checked. The delay gives the node time to catch up.
_MAX_FIRST_DELAY_MS = 3_600_000
# Read rates in bytes per second. At these rates, the worker uses a small fraction of one CPU.
NORMAL_RATE = 16 * MEBIBYTE
RATE_DURING_BACKUP = MEBIBYTE
# Any user can read the node status, so this message does not include the file name.
DAMAGED_FILE = "a file in its store is damaged or missing"


class ScrubStage(StrEnum):
    """The stages of a pass, in the order in which they run."""

    METADATA = "metadata"
    RECORDS = "records"
    # Checks that no record is missing from its indexes.
    INDEXED_RECORDS = "indexed-records"
    # Checks that every index entry points to a matching record.
    INDEX_ENTRIES = "index-entries"
    CHANGE_LOG = "change-log"


class ScrubPosition(msgspec.Struct, frozen=True):
    """Where a pass resumes. All earlier stages have been checked, as have the keys below `key` in `stage`."""

    stage: ScrubStage = ScrubStage.METADATA
    key: bytes = b""


class ScrubTask(msgspec.Struct, frozen=True):
    """The input for one step. The worker stops at the first opportunity after `duration_s`."""

    checkpoint: Path
    position: ScrubPosition
    duration_s: float
    # The store is known to be damaged, so the pass is clean only if even the blocks that no scan reads are intact.
    verifies_all_blocks: bool = False
    # The pass ends after this stage.
    last_stage: ScrubStage = ScrubStage.CHANGE_LOG


class ScrubReport(msgspec.Struct, frozen=True):
    """The result of one step. `position` is None if the pass is over. `damage` never contains user data."""

    position: ScrubPosition | None
    damage: str = ""
    # The damage is a mismatch between an index and the records.
    is_index_damage: bool = False


class ScrubProgress(msgspec.Struct, frozen=True):
    """The persistent scrub state of one store. Times are Unix milliseconds."""

    # Changes if a restore, a salvage or a state transfer replaces the store.
    store_id: str
    # When the last finished pass started. Before the first pass, this is when the node received the store.
    checked_from_ms: int
    # When a pass last finished without finding damage, or 0 if none has.
    completed_ms: int = 0
    damage: str = ""
    # When the current pass started, or 0 if no pass is running.
    started_ms: int = 0
    position: ScrubPosition = ScrubPosition()
    is_index_damage: bool = False

    def compute_next_start_ms(self, period_ms: int) -> int:
        """Return when the next pass should start."""
        is_trusted = self.completed_ms and not self.damage
        delay_ms = period_ms // 2 if is_trusted else min(period_ms // 4, _MAX_FIRST_DELAY_MS)
        return self.checked_from_ms + delay_ms

    def is_due(self, now_ms: int, period_ms: int) -> bool:
        """Return whether a pass is in progress, or should start now."""
        return bool(self.started_ms) or now_ms >= self.compute_next_start_ms(period_ms)

    def is_urgent(self, now_ms: int, period_ms: int) -> bool:
        """Return whether only a quarter of the period is left.

        The pass then ignores backups and its rate limit, but still yields to clients.
        """
        return now_ms >= self.checked_from_ms + period_ms * 3 // 4

    def limit_to(self, now_ms: int) -> ScrubProgress:
        """Clamp the start times to `now_ms`, so that a clock that used to be ahead cannot postpone the next pass."""
        return replace(self, checked_from_ms=min(self.checked_from_ms, now_ms), started_ms=min(self.started_ms, now_ms))

    def apply_report(self, report: ScrubReport, now_ms: int) -> ScrubProgress:
        """Return the progress after a step. Known damage is cleared only when a complete pass finds none."""
        if report.position is not None:
            return replace(self, position=report.position)
        if report.damage:
            return ScrubProgress(
                self.store_id,
                checked_from_ms=now_ms,
                completed_ms=self.completed_ms,
                damage=report.damage,
                is_index_damage=report.is_index_damage,
            )
        return ScrubProgress(self.store_id, checked_from_ms=self.started_ms, completed_ms=now_ms)
