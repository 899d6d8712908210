"""The storage format of the change log, and its reader. `state/change_log.py` is the writer.

The change log holds the effects of recent commands in log order, for continuous backup and watches. New changes are
appended at one end, and old changes are trimmed from the other. See
docs/decisions/0118-the-change-log-stores-effects.md.
"""

import struct
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from quiesce.errors import ChangesTrimmed, DamagedStore
from quiesce.records.changes import ChangePosition
from quiesce.v1.changes_pb2 import ChangeLogStatus
from quiesce_core.schema.compiled_schema import CompiledSchema
from quiesce_node.store.engine import Cursor, scan_range, translate_rocksdb_error
from quiesce_node.store.keys import get_prefix_end, unpack_value

# Log index, command number, offset and time. The last two let the leader decide what to trim by reading only keys.
CHANGE_KEY = struct.Struct(">QIQQ")
KEYS_END = get_prefix_end(b"")
_POSITION = struct.Struct(">QI")
_OFFSET = slice(_POSITION.size, _POSITION.size + 8)
_STATE = struct.Struct(">QIQIQIQIQQQQQ")
_NOT_ARCHIVED = ChangePosition(0, 0)


class ChangeKey(NamedTuple):
    """The key of a change."""

    position: ChangePosition
    # The total size in bytes of all earlier changes since the change log was enabled.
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
    """The bounds and settings of an enabled change log. `ChangeLogStatus` in changes.proto describes the fields."""

    enabled_at: ChangePosition
    complete_after: ChangePosition
    last: ChangePosition
    archived: ChangePosition = _NOT_ARCHIVED
    # The offsets of the oldest stored change and of the next change to be appended.
    begin_offset: int = 0
    end_offset: int = 0
    limit_bytes: int = 0
    time_ms: int = 0
    # The wall-clock time of the last command. Unlike `time_ms`, it decreases if the clocks jump backwards.
    clock_ms: int = 0

    @property
    def size_bytes(self) -> int:
        """The size of the keys and values of all changes."""
        return self.end_offset - self.begin_offset

    def encode(self) -> bytes:
        """Return the value to store under `keys.CHANGE_LOG`."""
        positions = (*self.enabled_at, *self.complete_after, *self.last, *self.archived)
        return _STATE.pack(
            *positions, self.begin_offset, self.end_offset, self.limit_bytes, self.time_ms, self.clock_ms
        )

    @classmethod
    def decode(cls, value: bytes) -> ChangeLogState:
        """Decode a value produced by `encode`. Raises DamagedStore."""
        numbers = unpack_value(_STATE, value)
        # The first eight numbers are four pairs of log index and command number.
        enabled_at, complete_after, last, archived = map(ChangePosition, numbers[0:8:2], numbers[1:8:2], strict=True)
        return cls(enabled_at, complete_after, last, archived, *numbers[8:])


def build_change_log_status(state: ChangeLogState | None) -> ChangeLogStatus:
    """Return the status message for a change log. `state` is None if the change log is disabled."""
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
    """A batch of encoded `Change` messages, complete up to `position`. No later change is older than `time_ms`."""

    values: list[bytes]
    position: ChangePosition
    time_ms: int


class ChangeLogView:
    """A consistent view of the change log, from `Store.open_change_log`. Methods may raise DamagedStore or DiskFailed.

    Attributes:
        position: the last command that the store has applied.
        databases: the databases that exist at that position, by name.
    """

    def __init__(
        self,
        cursor: Cursor,
        directory: Path,
        state: ChangeLogState,
        position: ChangePosition,
        databases: Mapping[str, CompiledSchema],
    ) -> None:
        self.state = state
        self.position = position
        self.databases = databases
        self._cursor = cursor
        self._directory = directory

    def read_changes(self, after: ChangePosition, max_bytes: int, until: ChangePosition | None = None) -> StoredChanges:
        """Read the next batch of changes after the position `after`, checking that none are missing.

        The batch ends once it reaches `max_bytes`, or after position `until`, but never in the middle of a command.
        The result includes the position from which the next call continues.

        Raises:
            ChangesTrimmed: some of the requested changes have already been trimmed.
        """
        state = self.state
        if after < state.complete_after:
            raise ChangesTrimmed(position=after, complete_after=state.complete_after)

        values: list[bytes] = []
        size_bytes = 0
        last_key = b""
        end_key = KEYS_END if until is None else get_key_after(until)
        # Each change starts at the offset where its predecessor ends, so a mismatch reveals a missing change. The first
        # offset is known only when reading from the very beginning.
        next_offset = state.begin_offset if after == state.complete_after else None
        for key, value in scan_range(self._cursor, get_key_after(after), KEYS_END, self._directory):
            offset = int.from_bytes(key[_OFFSET])
            if next_offset not in (None, offset):
                raise self._build_missing_change_error(ChangeKey.unpack(key).position)
            next_offset = offset + len(key) + len(value)

            # All changes of a command have the same position, which is the start of their keys.
            is_batch_full = size_bytes >= max_bytes and key[: _POSITION.size] != last_key[: _POSITION.size]
            if key > end_key or is_batch_full:
                position = ChangeKey.unpack(last_key).position if values else after
                return StoredChanges(values, position, ChangeKey.unpack(key).time_ms)
            values.append(value)
            size_bytes += len(value)
            last_key = key

        # The scan ran out of changes. Unless there was nothing to read, it must have reached the recorded end.
        if after < state.last and next_offset != state.end_offset:
            raise self._build_missing_change_error(state.last)
        return StoredChanges(values, max(after, self.position), state.time_ms)

    def _build_missing_change_error(self, position: ChangePosition) -> DamagedStore:
        return DamagedStore(path=self._directory, detail=f"the change log is missing a change at or before {position}")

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
        """Return the position of the last matching change, or `complete_after` if there is none.

        This is a binary search, so all matching changes must precede all other changes.
        """
        last_match = self.state.complete_after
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
