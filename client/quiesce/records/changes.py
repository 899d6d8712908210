"""Types and helpers shared by all readers of the change log: log positions, watch tokens and statement ids.

The change log normally stores the new body of each changed record. When an edge is added to or removed from a vertex,
it can store a "link change" instead: a list of byte splices that `apply_link_change` applies to the previous body.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Self

from quiesce.errors import InvalidRequest, StandbyOutdated
from quiesce.limits import HISTORY_NAMES
from quiesce.records.identifiers import StructuredId
from quiesce.text import HOUR_MS, clock_ms
from quiesce.v1 import changes_pb2

if TYPE_CHECKING:
    from quiesce.v1.recovery_job_pb2 import ResolvedUndo

# The `ChangePosition.number` that means "after the last command of the log entry".
END_OF_ENTRY = (1 << 32) - 1
# The value in `ClusterChange.kinds` for a row that contains a `LinkChange` instead of a body.
LINK_CHANGE_KIND = 256
_MAX_INDEX = (1 << 64) - 1
# 2**64 divided by the golden ratio.
_ID_FACTOR = 0x9E3779B97F4A7C15
# The largest prime below 2**64.
_ID_PRIME = (1 << 64) - 59
# The low 20 bits of a generated statement id store the hours since 1970.
_ID_HOURS = 1 << 20
_POSITION = re.compile(r"([0-9]{1,20})(?:\.([0-9]{1,10}))?")
_LISTED_IDS = 5
_STATEMENT_ID = re.compile(r"[0-9a-fA-F]{16}")


class ChangePosition(NamedTuple):
    """The position of a command in the log. Positions are ordered. `ChangePosition(1234)` is the end of entry 1234."""

    log_index: int
    # The zero-based index of the command within its log entry.
    number: int = END_OF_ENTRY

    @classmethod
    def parse(cls, text: str) -> ChangePosition:
        """Parse a position such as `1234.5` or `1234`.

        Raises:
            InvalidRequest: the string is not a valid position.
        """
        if match := _POSITION.fullmatch(text):
            position = cls(int(match[1]), int(match[2] or END_OF_ENTRY))
            if position.log_index <= _MAX_INDEX and position.number <= END_OF_ENTRY:
                return position
        raise InvalidRequest(detail=f"`{text}` is not a log position. Expected a value such as 1234 or 1234.5")

    @classmethod
    def from_message(cls, message: changes_pb2.ChangePosition) -> ChangePosition:
        """Convert from the protocol message."""
        return cls(message.index, message.number)

    @classmethod
    def from_until(cls, request: Any) -> ChangePosition | None:
        """Return the position in a request's `until` field, or None if the field is not set."""
        return cls.from_message(request.until) if request.HasField("until") else None

    def to_message(self) -> changes_pb2.ChangePosition:
        """Convert to the protocol message."""
        return changes_pb2.ChangePosition(index=self.log_index, number=self.number)

    @property
    def last_whole_index(self) -> int:
        """The index of the last log entry that is complete at this position."""
        return self.log_index if self.number == END_OF_ENTRY else self.log_index - 1

    def previous(self) -> ChangePosition:
        """Return the position just before this command, where none of its effects are visible yet."""
        if self.number == 0:
            return ChangePosition(self.log_index - 1)
        return ChangePosition(self.log_index, self.number - 1)

    def __str__(self) -> str:
        """Format the position in the form that `parse` accepts."""
        return str(self.log_index) if self.number == END_OF_ENTRY else f"{self.log_index}.{self.number}"


class WatchToken(StructuredId[tuple[str, ChangePosition]]):
    """A position in a cluster's log, as the string `CLUSTER_ID:POSITION`. A watch resumes after this position.

    Raises:
        InvalidRequest: the string is not a valid token.

    Example:
        >>> quiesce.records.changes.WatchToken("4f2a:1234.5").position.log_index
        1234
    """

    __slots__ = ()

    def __new__(cls, text: str, position: ChangePosition | None = None, /) -> Self:
        """Parse a token, or build one from a cluster id and a position."""
        cluster_id = text
        if position is None:
            cluster_id, _, position_text = text.rpartition(":")
            if not cluster_id:
                raise InvalidRequest(detail=f"`{text}` is not a valid token. Expected the form CLUSTER_ID:POSITION")
            position = ChangePosition.parse(position_text)
        token = str.__new__(cls, f"{cluster_id}:{position}")
        token.parts = (cluster_id, position)
        return token

    @property
    def cluster_id(self) -> str:
        """The id of the cluster."""
        return self.parts[0]

    @property
    def position(self) -> ChangePosition:
        """The position in the cluster's log."""
        return self.parts[1]

    @classmethod
    def from_message(cls, message: changes_pb2.WatchToken) -> WatchToken:
        """Convert from the protocol message."""
        return cls(message.cluster_id, ChangePosition.from_message(message.position))

    def to_message(self) -> changes_pb2.WatchToken:
        """Convert to the protocol message."""
        return changes_pb2.WatchToken(cluster_id=self.cluster_id, position=self.position.to_message())


def generate_statement_id() -> int:
    """Return a nonzero id for the writes of one statement: 44 random bits followed by the current hour."""
    random_bits = secrets.randbits(44)
    hour = clock_ms() // HOUR_MS % _ID_HOURS
    return (random_bits * _ID_HOURS + hour) or 1


def get_statement_hour_ms(statement_id: int) -> int:
    """Return the hour in which an id was generated, in Unix milliseconds.

    The result is meaningless unless the id came from `generate_statement_id`.
    """
    return statement_id % _ID_HOURS * HOUR_MS


def derive_statement_id(log_index: int, number: int, time_ms: int = 0) -> int:
    """Derive a nonzero statement id for a command that arrived without one.

    The time of the change is included because a promoted standby may reuse the log indexes of its primary. The ids in
    older archives were derived without it.
    """
    # Every replica runs this for every write, and a real hash function would take ten times as long. Multiplication
    # is enough to make the ids of consecutive commands look unrelated.
    seed = (log_index << 20) + number + time_ms * _ID_FACTOR
    return (seed * _ID_FACTOR % _ID_PRIME) or 1


def format_statement_id(statement_id: int) -> str:
    """Return a statement id as 16 hexadecimal digits."""
    return f"{statement_id:016x}"


def format_statement_ids(ids: Sequence[int]) -> str:
    """Format statement ids for display. A long list is abbreviated to its first and last id."""
    if len(ids) > _LISTED_IDS:
        return f"{format_statement_id(ids[0])}, {len(ids) - 2:,} more, {format_statement_id(ids[-1])}"
    return ", ".join(map(format_statement_id, ids))


def format_undone_statements(resolved: ResolvedUndo) -> str:
    """Name the statements of an undo for display: by their ids or, if there are too many, by number and positions."""
    if resolved.ids or not resolved.count:
        return format_statement_ids(resolved.ids)
    first = ChangePosition.from_message(resolved.total.first)
    last = ChangePosition.from_message(resolved.total.last)
    return f"{resolved.count:,} statements from position {first} to {last}"


def parse_statement_id(text: str) -> int:
    """Parse a statement id. This is the inverse of `format_statement_id`.

    Raises:
        InvalidRequest: the string is not a valid statement id.
    """
    if not _STATEMENT_ID.fullmatch(text):
        raise InvalidRequest(detail=f"`{text}` is not a statement id. Expected 16 hexadecimal digits")
    return int(text, 16)


def describe_schema_change(schema: changes_pb2.DefinitionChange) -> str:
    """Return a short, human-readable summary of a schema change."""
    if schema.dropped:
        return "drop database"
    if schema.created:
        return "create database"
    if schema.published:
        return "import or recover database"
    if schema.former_name:
        return "rename database"

    # Older archives do not record the edits, so fall back to the classes that lost records.
    drops = (f"drop records of {name}" for name in schema.dropped_from_classes[:HISTORY_NAMES])
    return "; ".join(schema.edits or drops) or "alter schema"


def get_link_change(columns: changes_pb2.ClusterChange, row: int) -> changes_pb2.LinkChange:
    """Return the link change of a row whose kind is LINK_CHANGE_KIND. Raises ValueError if it is missing."""
    if row >= len(columns.link_changes):
        raise ValueError(f"the link change of #{columns.cluster}:{columns.positions[row]} is missing")
    return columns.link_changes[row]


def apply_link_change(body: bytearray, change: changes_pb2.LinkChange) -> None:
    """Apply a link change to the previous body of a vertex, producing its new body.

    The body is edited in place, so that a long series of changes does not copy a large vertex for each link.

    Raises:
        ValueError: the change is malformed or was made for a different body. The body is left unchanged.
    """
    if not body or len(body) != change.previous_size:
        raise ValueError(f"a link change expects a vertex of {change.previous_size} bytes, but found {len(body)} bytes")
    end = 0
    for splice in change.splices:
        if splice.offset < end or splice.offset + splice.removed_size > len(body):
            raise ValueError(f"a link change has an invalid splice at offset {splice.offset}")
        end = splice.offset + splice.removed_size

    # Apply all splices in a single slice assignment, because each assignment moves the rest of the body.
    start = change.splices[0].offset if change.splices else 0
    end = start
    replacement = bytearray()
    for splice in change.splices:
        replacement += body[end : splice.offset]
        replacement += splice.inserted
        end = splice.offset + splice.removed_size
    body[start:end] = replacement


def check_known_fields(changes: changes_pb2.WatchResponse) -> None:
    """Raise StandbyOutdated if the changes contain unknown fields. Ignoring them would make a standby diverge."""
    size_bytes = changes.ByteSize()
    changes.DiscardUnknownFields()
    if changes.ByteSize() != size_bytes:
        raise StandbyOutdated


def remove_secret(message: bytes) -> bytes:
    """Strip a user's password and token hashes from an encoded `Change`."""
    change = changes_pb2.Change.FromString(message)
    if not change.HasField("account"):
        return message
    change.account.ClearField("secret")
    return change.SerializeToString(deterministic=True)
