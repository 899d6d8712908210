"""What may still be written at each amount of free space. R is the reserve, and C what the largest compaction writes.

| free space below  | what stops                                                                       |
|-------------------|----------------------------------------------------------------------------------|
| max(R, C + R/2)   | writes of clients. They never take the space of a removed ballast file           |
| max(R/2, C + R/4) | appends on a follower, unless they are small or it may use its reserve           |
| C + R/4           | automatic compactions                                                            |
| R/8               | the coordinator's writes and backups, after the ballast file has been used       |
| R/16              | all appends. Above it, a new leader can begin its term, so that reads still work |

So a compaction that has begun can always finish. With a reserve of 0, nothing stops.

A large append may not fit although the free space is above all of these. The disk then counts as full. Otherwise the
leader would accept more writes, no follower would use its reserve, and the log would stand still before the next drop.
"""

from __future__ import annotations

from collections.abc import Callable

# The size of a message with an entry that begins a term or advances log time, including the fields that raft-rs adds.
SMALL_APPEND_BYTES = 512
# Disk space for each byte of a command, before compaction: Raft log, write-ahead log and table.
_WRITE_AMPLIFICATION = 3
# A full disk counts as full until the free space exceeds the threshold by this factor.
_HYSTERESIS_FACTOR = 1.1


def compute_floor_bytes(reserve_bytes: int) -> int:
    """Return the free space that is left for drops, leases that end and changes of the members."""
    return reserve_bytes // 8


class Watermark:
    """The free space of one disk at the last `measure_free_space`, and the bytes written since.

    `measure_free` returns the free bytes and may raise OSError. All methods may run on any thread.
    """

    def __init__(self, measure_free: Callable[[], int], reserve_bytes: int) -> None:
        self._measure_free = measure_free
        self.reserve = reserve_bytes
        # The most that one compaction writes. The compactor sets it.
        self.compaction_bytes = 0
        # The size that the ballast file lacks. Writes of clients must leave that space too. The compactor sets it.
        self.missing_ballast_bytes = 0
        # Whether this follower may use its reserve to catch up. The monitor sets it.
        self.may_use_reserve = False
        # Whether the leader has dropped a database that this follower still has. The monitor sets it.
        self.awaits_drop = False
        # The space that the last large append needs, if it was refused and does not fit yet.
        self._refused_bytes = 0
        # The size of the commands that were admitted and have no outcome yet. Only the event loop changes it.
        self.pending_bytes = 0
        self._written_bytes = 0
        self.full = False
        # If the free space cannot be measured, the disk does not count as full.
        self.free = 2 * reserve_bytes
        self.measure_free_space()

    @property
    def write_threshold(self) -> int:
        """The free bytes below which the writes of clients are refused."""
        needed_bytes = max(
            self.reserve, self.compaction_bytes + self.reserve // 2, self.append_threshold + self._refused_bytes
        )
        return self.reserve and needed_bytes + self.missing_ballast_bytes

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
        return self.reserve and self.compaction_bytes + self.reserve // 4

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
        """Whether the node needs the space of its ballast file. A follower that keeps up saves it for a start."""
        is_stuck = self.may_use_reserve and self.free < self.floor // 2 + self._refused_bytes
        return self.free < self.floor or is_stuck or (self.nearly_exhausted and self.awaits_drop)

    def is_space_low(self) -> bool:
        """Return whether the disk is so close to refusing writes that the log must not be kept for absent nodes."""
        return self.free < 2 * self.write_threshold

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
        """Return whether a follower accepts a message of `size_bytes` bytes with entries. If so, count it."""
        uses_reserve = self.may_use_reserve or size_bytes <= SMALL_APPEND_BYTES
        accepted = self._has_space(size_bytes, self.floor // 2 if uses_reserve else self.append_threshold)
        if size_bytes > SMALL_APPEND_BYTES:
            self._refused_bytes = 0 if accepted else size_bytes * _WRITE_AMPLIFICATION
        if accepted:
            self.count_written_bytes(size_bytes)
        return accepted

    def get_state_transfer_threshold(self) -> int:
        """Return the free bytes that a state transfer to this node must leave. It frees the old store at its end."""
        return self.floor if self.may_use_reserve else self.reserve

    def _has_space(self, size_bytes: int, threshold_bytes: int) -> bool:
        """Return whether the free space is above a threshold. One command may cross it, but not by much."""
        available_bytes = self.free - (self._written_bytes + self.pending_bytes) * _WRITE_AMPLIFICATION
        remaining_bytes = available_bytes - size_bytes * _WRITE_AMPLIFICATION
        return not self.reserve or (available_bytes >= threshold_bytes and remaining_bytes >= threshold_bytes * 3 // 4)
