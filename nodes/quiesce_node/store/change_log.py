"""The change log in the store: its keys, its two ends, and how it is read. `state/change_log.py` writes it.

See docs/decisions/0118-the-change-log-stores-effects.md.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Container
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from quiesce.errors import ChangesTrimmed, DamagedStore
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce_node.store.engine import Cursor, scan_range, translate_rocksdb_error
from quiesce_node.store.keys import get_prefix_end, unpack_value

# Log index, number in the entry, offset, time. The last two let the leader choose what to trim from keys alone.
CHANGE_KEY = struct.Struct(">QIQQ")
KEYS_END = get_prefix_end(b"")
_POSITION = struct.Struct(">QI")
_OFFSET = slice(_POSITION.size, _POSITION.size + 8)
_STATE = struct.Struct(">QIQIQIQIQQQQQ")
_NOT_ARCHIVED = ChangePosition(0, 0)


class ChangeKey(NamedTuple):
    """The key of a change."""

    position: ChangePosition
    # The bytes of all earlier changes since the change log was turned on.
    offset: int
    time_ms: int

    @classmethod
    def unpack(cls, key: bytes) -> ChangeKey:
        """Decode a stored key. Raises DamagedStore."""
        log_index, number, offset, time_ms = unpack_value(CHANGE_KEY, key)
        return cls(ChangePosition(log_index, number), offset, time_ms)


def get_key_after(position: ChangePosition) -> bytes:
    """Return a key that lies after all changes up to a position, and before all later ones."""
    return _POSITION.pack(*position) + b"\xff" * CHANGE_KEY.size


class ChangeLogState(Struct, frozen=True):
    """The ends of a change log that is on. `ChangeLogStatus` in changes.proto describes the fields."""

    enabled_at: ChangePosition
    complete_after: ChangePosition
    last: ChangePosition
    archived: ChangePosition = _NOT_ARCHIVED
    # The offsets of the oldest change, and of the next one.
    begin_offset: int = 0
    end_offset: int = 0
    limit_bytes: int = 0
    time_ms: int = 0
    # What the clocks showed at the last command. Unlike `time_ms`, it goes back if they jump back.
    clock_ms: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the keys and values of all changes."""
        return self.end_offset - self.begin_offset

    def encode(self) -> bytes:
        """Return the value of the key `log-of-changes`."""
        positions = (*self.enabled_at, *self.complete_after, *self.last, *self.archived)
        return _STATE.pack(
            *positions, self.begin_offset, self.end_offset, self.limit_bytes, self.time_ms, self.clock_ms
        )

    @classmethod
    def decode(cls, value: bytes) -> ChangeLogState:
        """Return the state in a value of `encode`. Raises DamagedStore."""
        numbers = unpack_value(_STATE, value)
        enabled_at, complete_after, last, archived = map(ChangePosition, numbers[0:8:2], numbers[1:8:2])
        return cls(enabled_at, complete_after, last, archived, *numbers[8:])


def build_change_log_status(state: ChangeLogState | None) -> ChangeLogStatus:
    """Return the status of a change log. None stands for one that is off."""
    if state is None:
        return ChangeLogStatus()
    return ChangeLogStatus(
        enabled=True,
        enabled_at=state.enabled_at.to_message(),
        complete_after=state.complete_after.to_message(),
        last=state.last.to_message(),
        bytes=state.size_bytes,
        limit_bytes=state.limit_bytes,
        archived=None if state.archived == _NOT_ARCHIVED else state.archived.to_message(),
        time_ms=state.time_ms,
    )


class StoredChanges(NamedTuple):
    """Encoded messages `Change`. They are all changes up to `position`, and no later one is older than `time_ms`."""

    values: list[bytes]
    position: ChangePosition
    time_ms: int


class ChangeLogView:
    """One state of the change log, from `Store.open_change_log`. Every method may raise DamagedStore and DiskFailed.

    Attributes:
        position: the last command that the store has applied.
        database_names: the databases that exist at that position.
    """

    def __init__(
        self,
        cursor: Cursor,
        directory: Path,
        state: ChangeLogState,
        position: ChangePosition,
        database_names: Container[str],
    ) -> None:
        self.state = state
        self.position = position
        self.database_names = database_names
        self._cursor = cursor
        self._directory = directory

    def read_changes(self, after: ChangePosition, max_bytes: int, until: ChangePosition | None = None) -> StoredChanges:
        """Return the changes after a position, until they have `max_bytes`. Changes of one command stay together.

        With `until`, the result also ends before the first change after that position.

        Raises:
            ChangesTrimmed: some of these changes are no longer in the change log.
        """
        state = self.state
        if after < state.complete_after:
            raise ChangesTrimmed(position=after, complete_after=state.complete_after)
        values: list[bytes] = []
        size_bytes = 0
        last_key = b""
        end_key = KEYS_END if until is None else get_key_after(until)
        # The offsets show a missing change, except before the first one that is read.
        next_offset = state.begin_offset if after == state.complete_after else None
        for key, value in scan_range(self._cursor, get_key_after(after), KEYS_END, self._directory):
            offset = int.from_bytes(key[_OFFSET])
            if next_offset not in (None, offset):
                raise self._build_missing_change_error(ChangeKey.unpack(key).position)
            next_offset = offset + len(key) + len(value)
            if key > end_key or (size_bytes >= max_bytes and key[: _POSITION.size] != last_key[: _POSITION.size]):
                position = ChangeKey.unpack(last_key).position if values else after
                return StoredChanges(values, position, ChangeKey.unpack(key).time_ms)
            values.append(value)
            size_bytes = size_bytes + len(value)
            last_key = key
        if after < state.last and next_offset != state.end_offset:
            raise self._build_missing_change_error(state.last)
        return StoredChanges(values, max(after, self.position), state.time_ms)

    def _build_missing_change_error(self, position: ChangePosition) -> DamagedStore:
        return DamagedStore(path=self._directory, detail=f"the change log lacks a change at or before {position}")

    def find_key_after(self, position: ChangePosition) -> ChangeKey | None:
        """Return the key of the first change after a position, or None."""
        try:
            self._cursor.rows.seek(get_key_after(position))
            self._cursor.rows.status()
            key = self._cursor.rows.key() if self._cursor.rows.valid() else None
        except Exception as error:
            raise translate_rocksdb_error(error, "reading", self._directory) from error
        return None if key is None else ChangeKey.unpack(key)

    def find_last_position(self, matches: Callable[[ChangeKey], bool]) -> ChangePosition:
        """Return the position of the last matching change, or `complete_after`. Matching changes must come first."""
        last_match = self.state.complete_after
        # A binary search over positions as numbers.
        low = _to_number(last_match)
        high = _to_number(self.state.last)
        while low < high:
            middle = (low + high) // 2
            key = self.find_key_after(ChangePosition(*divmod(middle, 1 << 32)))
            if key is not None and matches(key):
                last_match = key.position
                low = _to_number(key.position)
            else:
                high = middle
        return last_match


def _to_number(position: ChangePosition) -> int:
    return position.log_index << 32 | position.number
