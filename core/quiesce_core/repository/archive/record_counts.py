"""Counts the records that several writes have changed, so that each record counts once.

A record counts as deleted if the last write deleted it. Otherwise, it counts as created if any write created it.
"""

from array import array
from collections.abc import Sequence
from typing import NamedTuple

from quiesce.v1.changes_pb2 import ClusterChange

_UNSEEN, _CREATED, _UPDATED, _DELETED = range(4)
# The positions in one block of the index. It is small, because a statement may touch only a few records of each block.
_BLOCK_POSITIONS = 128


class RecordCounts(NamedTuple):
    """What a write adds to the counts. `updated` is negative if it created records that later writes updated."""

    created: int
    updated: int
    deleted: int


class ClusterCounter:
    """Remembers how the records of one record cluster have been counted. Add the writes newest first.

    Args:
        is_dropped: the record cluster was dropped after these writes, and the drop has counted the remaining records.
    """

    __slots__ = ("_blocks", "_is_dropped", "_newest_write")

    def __init__(self, *, is_dropped: bool = False) -> None:
        self._is_dropped = is_dropped
        # Most statements have a single write, so its positions and actions are indexed only when another is added.
        self._newest_write: tuple[Sequence[int], bytes] | None = None
        # One byte for each position, with the action that was counted.
        self._blocks: dict[int, bytearray] = {}

    def add_earlier_write(self, columns: ClusterChange) -> RecordCounts:
        """Return the changes to the counts that a write causes. It must be older than all writes added so far."""
        rows = zip(columns.kinds, columns.created, strict=True)
        # Kind 0 marks a deletion.
        actions = bytes((_CREATED if is_created else _UPDATED) if kind else _DELETED for kind, is_created in rows)
        if self._is_dropped:
            return RecordCounts(0, 0, actions.count(_DELETED))
        if self._newest_write is None and not self._blocks:
            self._newest_write = array("Q", columns.positions), actions
            return RecordCounts(actions.count(_CREATED), actions.count(_UPDATED), actions.count(_DELETED))
        if self._newest_write is not None:
            self._index_rows(*self._newest_write)
            self._newest_write = None
        return self._index_rows(columns.positions, actions)

    def _index_rows(self, positions: Sequence[int], actions: bytes) -> RecordCounts:
        counts = [0] * 4
        for position, action in zip(positions, actions, strict=True):
            number, offset = divmod(position, _BLOCK_POSITIONS)
            block = self._blocks.get(number)
            if block is None:
                block = self._blocks[number] = bytearray(_BLOCK_POSITIONS)
            counted_action = block[offset]
            if counted_action == _UNSEEN or (counted_action == _UPDATED and action == _CREATED):
                counts[counted_action] -= 1
                counts[action] += 1
                block[offset] = action
        return RecordCounts(counts[_CREATED], counts[_UPDATED], counts[_DELETED])
