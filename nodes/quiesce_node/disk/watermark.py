"""The free space thresholds at which a node stops each kind of write.

As the disk fills up, the node stops the least essential writes first. R is the configured reserve, and C is the output
size of the largest possible compaction.

| free space below  | what stops                                                                          |
|-------------------|-------------------------------------------------------------------------------------|
| max(R, C + R/2)   | client writes, which never use the space freed by deleting the ballast file         |
| max(R/2, C + R/4) | appends on a follower, unless they are small or the follower may use its reserve    |
| C + R/4           | automatic compactions                                                               |
| R/8               | the coordinator's writes and backups, after the ballast file has been used          |
| R/16              | all appends. Until then, a new leader can begin its term, which keeps reads working |

Before any write stops, the node gives back the Raft log that it retains for other nodes: below twice the first
threshold for nodes that are down, and below 1.5 times that threshold for nodes that are catching up.

The thresholds guarantee that a running compaction can always finish. A reserve of 0 disables all thresholds.

A large append may not fit even though the free space is above every threshold. The disk is then treated as full.
Otherwise the leader would keep accepting writes, no follower would use its reserve, and the log would stall before
reaching a drop that frees space.
"""

import math
from collections.abc import Callable

# The size of a message with an entry that begins a term or advances log time, including the fields that raft-rs adds.
SMALL_APPEND_BYTES = 512
# Disk space for each byte of a command, before compaction: Raft log, write-ahead log and table.
_WRITE_AMPLIFICATION = 3
# A full disk stays marked as full until the free space exceeds the threshold by this factor.
_HYSTERESIS_FACTOR = 1.1
# The retained Raft log leaves this multiple of the write threshold free, because giving space back takes a moment.
_LOG_MARGIN_FACTOR = 1.5


def compute_floor_bytes(reserve_bytes: int) -> int:
    """Return the free space that is kept for drops, lease expiry and membership changes."""
    return reserve_bytes // 8


class Watermark:
    """Decides which writes fit on a disk, based on the last measurement and the bytes written since then.

    `measure_free` returns the free bytes and may raise OSError. All methods may run on any thread.
    """

    def __init__(self, measure_free: Callable[[], int], reserve_bytes: int) -> None:
        self._measure_free = measure_free
        self.reserve = reserve_bytes
        # The maximum output size of one compaction. Set by `Compactor`.
        self.compaction_bytes = 0
        # The space needed to recreate the ballast file, which client writes must also leave free. Set by `Compactor`.
        self.missing_ballast_bytes = 0
        # Whether this follower may use its reserve to catch up. Set by `FreeSpaceMonitor`.
        self.may_use_reserve = False
        # Whether the leader has dropped a database that this follower still stores. Set by `FreeSpaceMonitor`.
        self.awaits_drop = False
        # The space that the last large append needs, if it was refused and does not fit yet.
        self._refused_bytes = 0
        # The size of the commands that were admitted and have no outcome yet. Only the event loop changes it.
        self.pending_bytes = 0
        self._written_bytes = 0
        self.full = False
        # Start above the threshold, so that a disk that cannot be measured is not treated as full.
        self.free = 2 * reserve_bytes
        self.measure_free_space()

    @property
    def write_threshold(self) -> int:
        """The free bytes below which client writes are rejected."""
        needed_bytes = max(
            self.reserve, self.compaction_bytes + self.reserve // 2, self.append_threshold + self._refused_bytes
        )
        return needed_bytes + self.missing_ballast_bytes if self.reserve else 0

    @property
    def resume_threshold(self) -> float:
        """The free bytes above which a full disk accepts writes again."""
        return self.write_threshold * _HYSTERESIS_FACTOR

    @property
    def append_threshold(self) -> int:
        """The free bytes below which a follower stops following the log."""
        return max(self.reserve // 2, self.compaction_threshold)

    @property
    def compaction_threshold(self) -> int:
        """The free bytes below which no automatic compaction may begin."""
        return self.compaction_bytes + self.reserve // 4 if self.reserve else 0

    @property
    def floor(self) -> int:
        """The free bytes below which the coordinator's writes are refused."""
        return compute_floor_bytes(self.reserve)

    @property
    def nearly_exhausted(self) -> bool:
        """Whether the node has used up the part of the reserve that is meant for following the log."""
        return self.free < self.append_threshold

    @property
    def needs_ballast(self) -> bool:
        """Whether the ballast file should be deleted. A follower that is keeping up saves it for the next startup."""
        is_stuck = self.may_use_reserve and self.free < self.floor // 2 + self._refused_bytes
        return self.free < self.floor or is_stuck or (self.nearly_exhausted and self.awaits_drop)

    def is_space_low(self) -> bool:
        """Return whether the disk is too close to full to retain the Raft log for nodes that are down."""
        return self.free < 2 * self.write_threshold

    def get_spare_log_bytes(self) -> float:
        """Return by how much the Raft log may grow for nodes that are catching up. If negative, it must shrink."""
        return self.free - _LOG_MARGIN_FACTOR * self.write_threshold if self.reserve else math.inf

    def measure_free_space(self) -> None:
        """Measure the free space, and update `full`. Blocking."""
        written_bytes = self._written_bytes
        try:
            self.free = self._measure_free()
        except OSError:
            return
        finally:
            self._written_bytes -= written_bytes
        if self.free >= self.append_threshold + self._refused_bytes:
            self._refused_bytes = 0
        self.full = self.free < (self.resume_threshold if self.full else self.write_threshold)

    def count_written_bytes(self, size_bytes: int) -> None:
        """Count a command of `size_bytes` bytes that the last measurement may have missed."""
        self._written_bytes += size_bytes

    def accepts_write(self, size_bytes: int, *, may_use_reserve: bool = False) -> bool:
        """Return whether a leader accepts a command of `size_bytes` bytes."""
        if may_use_reserve:
            return self._has_space(size_bytes, self.floor)
        return not self.full and self._has_space(size_bytes, self.write_threshold)

    def admit_append(self, size_bytes: int) -> bool:
        """Return whether a follower accepts an append message of this size. If it does, count the bytes as written."""
        uses_reserve = self.may_use_reserve or size_bytes <= SMALL_APPEND_BYTES
        accepted = self._has_space(size_bytes, self.floor // 2 if uses_reserve else self.append_threshold)
        if size_bytes > SMALL_APPEND_BYTES:
            self._refused_bytes = 0 if accepted else size_bytes * _WRITE_AMPLIFICATION
        if accepted:
            self.count_written_bytes(size_bytes)
        return accepted

    def get_state_transfer_threshold(self) -> int:
        """Return the bytes that an incoming state transfer must leave free. The old store is freed when it finishes."""
        return self.floor if self.may_use_reserve else self.reserve

    def _has_space(self, size_bytes: int, threshold_bytes: int) -> bool:
        """Return whether the free space is above a threshold. The command itself may undershoot it by a quarter."""
        available_bytes = self.free - (self._written_bytes + self.pending_bytes) * _WRITE_AMPLIFICATION
        remaining_bytes = available_bytes - size_bytes * _WRITE_AMPLIFICATION
        return not self.reserve or (available_bytes >= threshold_bytes and remaining_bytes >= threshold_bytes * 3 // 4)
