"""Record ids, and the OrientDB types that have no exact Python equivalent.

Each type subclasses the closest Python type and compares equal to it. The subclass only remembers the OrientDB type,
so that a record keeps its types when it is read and written back.
"""

import operator
import re
import struct
from typing import Any, Self, TypeGuard, overload

from quiesce.errors import InvalidRequest
from quiesce.records.identifiers import StructuredId
from quiesce.v1 import records_pb2

# The record clusters that OrientDB uses internally. Exports and imports skip their records.
ENGINE_CLUSTERS = frozenset({"internal", "index", "manindex", "orids"})
MAX_CLUSTER_ID = 32_767
MAX_POSITION = (1 << 63) - 1
# The greatest position that a request may choose for a record. The upper half of the positions is reserved for new
# records, because a record cluster that has reached MAX_POSITION is full.
MAX_CHOSEN_POSITION = (1 << 62) - 1
# OrientDB rejects these characters in field names, because they are separators in @fieldTypes and in queries.
FORBIDDEN_NAME_CHARACTERS = frozenset(" ,=:")
# A vertex lists its edges in fields whose names begin with these prefixes, such as `out_Knows`.
EDGE_FIELD_PREFIXES = ("out_", "in_")

# Negative numbers are allowed: OrientDB writes `#-1:-1` for a link without a target.
_RID_PATTERN = re.compile(r"#(-?[0-9]{1,10}):(-?[0-9]{1,19})\Z")


class RID(StructuredId[tuple[int, int]]):
    """A record id, `#cluster:position`. Create it from a string or from its two numbers.

    A RID is a `str` and equals its string form, but RIDs sort numerically. In a field or an SQL parameter, a RID is a
    link, whereas a plain string stays a string.

    Attributes:
        parts: the tuple `(cluster, position)`.

    Raises:
        InvalidRequest: the string is not a record id, or the numbers are not integers.

    Example:
        >>> rid = RID("#6:10")
        >>> rid.cluster, rid.position
        (6, 10)
        >>> rid == "#6:10", rid > RID(6, 9)
        (True, True)
    """

    __slots__ = ()

    @overload
    def __new__(cls, text: str, /) -> Self: ...

    @overload
    def __new__(cls, cluster: int, position: int) -> Self: ...

    def __new__(cls, cluster: Any, position: Any = None) -> Self:
        """Parse a string, or build the id from a record cluster id and a position."""
        if position is None:
            match = _RID_PATTERN.match(cluster) if isinstance(cluster, str) else None
            if match is None:
                raise _build_rid_error(cluster)
            parts = (int(match[1]), int(match[2]))
        else:
            try:
                parts = (operator.index(cluster), operator.index(position))
            except TypeError:
                raise _build_rid_error((cluster, position)) from None
        rid = str.__new__(cls, f"#{parts[0]}:{parts[1]}")
        rid.parts = parts
        return rid

    @property
    def cluster(self) -> int:
        """The id of the record cluster."""
        return self.parts[0]

    @property
    def position(self) -> int:
        """The position in the record cluster."""
        return self.parts[1]

    @classmethod
    def from_proto(cls, message: records_pb2.RecordId | records_pb2.Record) -> RID:
        """Return the id in a protocol message."""
        return cls(message.cluster, message.position)

    def to_proto(self) -> records_pb2.RecordId:
        """Convert to the protocol message."""
        return records_pb2.RecordId(cluster=self.cluster, position=self.position)


def _build_rid_error(value: object) -> InvalidRequest:
    quoted = repr(value)
    if len(quoted) > 60:
        quoted = quoted[:60] + "…"
    return InvalidRequest(detail=f"{quoted} is not a record id. Expected a value such as #12:3")


def is_string(value: object) -> TypeGuard[str]:
    """Return whether a field value is a STRING. Unlike `isinstance(value, str)`, this excludes a LINK."""
    return isinstance(value, str) and type(value) is not RID


def build_pydantic_hook(builtin_type: object) -> Any:
    """Return the method that makes pydantic and FastAPI treat a subclass of dict or list as `builtin_type`."""
    return classmethod(lambda _cls, _source, handler: handler.generate_schema(builtin_type))


_FLOAT = struct.Struct("<f")


class Byte(int):
    """BYTE: -128 to 127."""

    __slots__ = ()


class Short(int):
    """SHORT: 16 bits, signed."""

    __slots__ = ()


class Long(int):
    """LONG: 64 bits, signed. A plain int that needs more than 32 bits is also written as LONG."""

    __slots__ = ()


class Instant(int):
    """DATETIME outside the years 1 to 9999, which `datetime` cannot hold: milliseconds since 1970 in UTC."""

    __slots__ = ()


class Float(float):
    """FLOAT: 32 bits. The value is rounded to 32 bits. A plain float is written as DOUBLE."""

    __slots__ = ()

    def __new__(cls, value: float | str = 0.0) -> Float:
        """Round `value` to 32 bits. Raises OverflowError if it is too large."""
        return super().__new__(cls, _FLOAT.unpack(_FLOAT.pack(float(value)))[0])

    def format_shortest(self) -> str:
        """Return the shortest string that parses back to the same 32-bit value."""
        for digits in range(6, 9):
            text = f"{float(self):.{digits}g}"
            if Float(text) == self:
                break
        else:
            text = f"{float(self):.9g}"
        # Append ".0" only to an integer. "e" marks an exponent, and "n" occurs in "inf" and "nan".
        return text if any(character in text for character in ".en") else text + ".0"


class Custom(bytes):
    """CUSTOM: a serialised Java object. Quiesce keeps it and never deserialises it."""

    __slots__ = ()


class Document(dict[str, Any]):
    """A document: a whole record, or a document embedded in a record. A plain dict inside a record is a map.

    The key `@class` contains the class name, if the document has a class.

    Example:
        >>> home = Document(city="London")
        >>> shop.change(ada.rid, lambda person: {**person, "home": home})["home"]
        {'city': 'London'}
    """

    __slots__ = ()
    __get_pydantic_core_schema__ = build_pydantic_hook(dict[str, Any])

    @property
    def class_name(self) -> str | None:
        """The document's class."""
        return self.get("@class")


class LinkList(list[RID | None]):
    """LINKLIST: an ordered list of links. A plain list that contains only links is also written as LINKLIST."""

    __slots__ = ()


class LinkBag(list[RID | None]):
    """LINKBAG: unordered links, with duplicates allowed. The edges of a vertex are stored in LINKBAGs."""

    __slots__ = ()


class LinkSet(set[RID]):
    """LINKSET: links without duplicates. A plain set that contains only links is also written as LINKSET."""

    __slots__ = ()


class LinkMap(dict[str, RID | None]):
    """LINKMAP: links by name. A plain dict that contains only links is also written as LINKMAP."""

    __slots__ = ()


class EmbeddedSet(list[Any]):
    """EMBEDDEDSET that a Python set cannot hold: its items are documents or lists, or equal in Python (1 and true)."""

    __slots__ = ()
