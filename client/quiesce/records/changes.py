"""What all readers of the change log share: positions, tokens, statement ids, and the effect of a link change."""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from typing import Any, NamedTuple, Self

from quiesce import reasons
from quiesce.errors import InvalidRequest
from quiesce.limits import HISTORY_NAMES
from quiesce.records.identifiers import StructuredId
from quiesce.text import clock_ms
from quiesce.v1 import changes_pb2

# The number of the position after all commands of a log entry.
END_OF_ENTRY = (1 << 32) - 1
# In `ClusterChange.kinds`: the row has a `LinkChange` instead of a body.
LINK_CHANGE_KIND = 256
_MAX_INDEX = (1 << 64) - 1
# 2**64 divided by the golden ratio, and the highest prime below 2**64.
_ID_FACTOR = 0x9E3779B97F4A7C15
_ID_PRIME = (1 << 64) - 59
# The low bits of a generated id count the hours since 1970.
_ID_HOURS = 1 << 20
_HOUR_MS = 3_600_000
_POSITION = re.compile(r"([0-9]{1,20})(?:\.([0-9]{1,10}))?")
_LISTED_IDS = 5
_STATEMENT_ID = re.compile(r"[0-9a-fA-F]{16}")


class ChangePosition(NamedTuple):
    """The place of a command in the log. Positions are ordered. `ChangePosition(1234)` is the end of entry 1234."""

    log_index: int
    # The number of the command in its entry, from 0.
    number: int = END_OF_ENTRY

    @classmethod
    def parse(cls, text: str) -> ChangePosition:
        """Return the position for a text such as `1234.5` or `1234`.

        Raises:
            InvalidRequest: the text is no position.
        """
        if match := _POSITION.fullmatch(text):
            position = cls(int(match[1]), int(match[2] or END_OF_ENTRY))
            if position.log_index <= _MAX_INDEX and position.number <= END_OF_ENTRY:
                return position
        raise InvalidRequest(detail=f"`{text}` is no log position, such as 1234 or 1234.5")

    @classmethod
    def from_message(cls, message: changes_pb2.ChangePosition) -> ChangePosition:
        """Return the position in a message."""
        return cls(message.index, message.number)

    @classmethod
    def from_until(cls, request: Any) -> ChangePosition | None:
        """Return the position in the field `until` of a request; None if it is not set."""
        return cls.from_message(request.until) if request.HasField("until") else None

    def to_message(self) -> changes_pb2.ChangePosition:
        """Return the position as a message."""
        return changes_pb2.ChangePosition(index=self.log_index, number=self.number)

    @property
    def last_whole_index(self) -> int:
        """The index of the last log entry that is complete at this position."""
        return self.log_index - (self.number != END_OF_ENTRY)

    def previous(self) -> ChangePosition:
        """Return the position just before this command. The state at that position has none of its effects."""
        if self.number == 0:
            return ChangePosition(self.log_index - 1)
        return ChangePosition(self.log_index, self.number - 1)

    def __str__(self) -> str:
        """Return the text that `parse` reads."""
        return str(self.log_index) if self.number == END_OF_ENTRY else f"{self.log_index}.{self.number}"


class WatchToken(StructuredId[tuple[str, ChangePosition]]):
    """A position in the log of one cluster, as the string `CLUSTER_ID:POSITION`. A watch continues after it.

    Raises:
        InvalidRequest: the text is not a token.

    Example:
        >>> quiesce.records.changes.WatchToken("4f2a:1234.5").position.log_index
        1234
    """

    __slots__ = ()

    def __new__(cls, text: str, position: ChangePosition | None = None, /) -> Self:
        """Parse a token, or join the id of a cluster and a position."""
        cluster_id = text
        if position is None:
            cluster_id, _, position_text = text.rpartition(":")
            if not cluster_id:
                raise InvalidRequest(detail=f"`{text}` is not a valid token, which has the form CLUSTER_ID:POSITION")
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
        """Return the token in a message."""
        return cls(message.cluster_id, ChangePosition.from_message(message.position))

    def to_message(self) -> changes_pb2.WatchToken:
        """Return the token as a message."""
        return changes_pb2.WatchToken(cluster_id=self.cluster_id, position=self.position.to_message())


def generate_statement_id() -> int:
    """Return an id for the writes of one statement: 44 random bits, and the current hour. It is never 0."""
    return secrets.randbits(44) * _ID_HOURS + clock_ms() // _HOUR_MS % _ID_HOURS or 1


def get_statement_hour_ms(statement_id: int) -> int:
    """Return the hour in an id of `generate_statement_id`, in Unix milliseconds. Other ids give an arbitrary time."""
    return statement_id % _ID_HOURS * _HOUR_MS


def derive_statement_id(log_index: int, number: int, time_ms: int = 0) -> int:
    """Return the id of a command that came without one. It is never 0.

    The time of the change is included because a promoted standby may reuse the log indexes of its primary. The ids in
    older archives were derived without it.
    """
    # Every replica does this for every write, and a hash takes ten times as long. Neighbours still share no digits.
    return ((log_index << 20) + number + time_ms * _ID_FACTOR) * _ID_FACTOR % _ID_PRIME or 1


def format_statement_id(statement_id: int) -> str:
    """Return a statement id as 16 hexadecimal digits."""
    return f"{statement_id:016x}"


def format_statement_ids(ids: Sequence[int]) -> str:
    """Return some statement ids for people. Of many, it names the first and the last."""
    if len(ids) > _LISTED_IDS:
        return f"{format_statement_id(ids[0])}, {len(ids) - 2:,} more, {format_statement_id(ids[-1])}"
    return ", ".join(map(format_statement_id, ids))


def parse_statement_id(text: str) -> int:
    """Return the statement id for a text of `format_statement_id`.

    Raises:
        InvalidRequest: the text is no statement id.
    """
    if not _STATEMENT_ID.fullmatch(text):
        raise InvalidRequest(detail=f"`{text}` is no statement id, which has 16 hexadecimal digits")
    return int(text, 16)


def describe_schema_change(schema: changes_pb2.DefinitionChange) -> str:
    """Return what a change of the schema has done, in words."""
    if schema.dropped or schema.created:
        return "drop database" if schema.dropped else "create database"
    if schema.published or schema.former_name:
        return "import or recover database" if schema.published else "rename database"
    # Older archives have no edits.
    drops = (f"drop records of {name}" for name in schema.dropped_from_classes[:HISTORY_NAMES])
    return "; ".join(schema.edits or drops) or "alter schema"


def get_link_change(columns: changes_pb2.ClusterChange, row: int) -> changes_pb2.LinkChange:
    """Return the link change of a row whose kind is LINK_CHANGE_KIND. Raises ValueError if it is missing."""
    if row >= len(columns.link_changes):
        raise ValueError(f"the link change of #{columns.cluster}:{columns.positions[row]} is missing")
    return columns.link_changes[row]


def apply_link_change(body: bytearray, change: changes_pb2.LinkChange) -> None:
    """Turn the previous body of a vertex into its new body.

    The body is edited in place, so that a long series of changes does not copy a large vertex for each link.

    Raises:
        ValueError: the change is malformed, or belongs to another body. The body is then unchanged.
    """
    if not body or len(body) != change.previous_size:
        raise ValueError(f"a link change expects a vertex of {change.previous_size} bytes, but found {len(body)} bytes")
    end = 0
    for splice in change.splices:
        if splice.offset < end or splice.offset + splice.removed_size > len(body):
            raise ValueError(f"a link change has an invalid splice at offset {splice.offset}")
        end = splice.offset + splice.removed_size
    # One assignment for all splices, because each assignment moves the rest of the body.
    start = change.splices[0].offset if change.splices else 0
    end = start
    replacement = bytearray()
    for splice in change.splices:
        replacement += body[end : splice.offset]
        replacement += splice.inserted
        end = splice.offset + splice.removed_size
    body[start:end] = replacement


def check_known_fields(changes: changes_pb2.WatchResponse) -> None:
    """Raise StandbyOutdated if changes have unknown fields. A standby that ignored them would differ silently."""
    size_bytes = changes.ByteSize()
    changes.DiscardUnknownFields()
    if changes.ByteSize() != size_bytes:
        raise reasons.standby_outdated()


def remove_secret(message: bytes) -> bytes:
    """Return an encoded `Change` without the hashes of a user's password and tokens."""
    change = changes_pb2.Change.FromString(message)
    if not change.HasField("account"):
        return message
    change.account.ClearField("secret")
    return change.SerializeToString(deterministic=True)
