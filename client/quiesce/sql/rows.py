"""The engine's internal row types, for stored records and computed rows, and the size limit on computed values."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, tzinfo
from typing import Any

from quiesce.errors import StatementTooLarge
from quiesce.records import RID, Document, RawRecord, RecordKind
from quiesce.records.dates import LocalMidnight, find_local_dates
from quiesce.records.schema import Schema
from quiesce.records.types import is_string
from quiesce.sql.times import localize_times

# Maximum size of all values that the expressions compute for one row. A short statement can double a value many times.
COMPUTED_BYTES = 64 << 20
# The size of one item reference in a collection.
ITEM_BYTES = 8
# The maximum nesting depth of a computed value. No stored record is nested more deeply.
_MAX_VALUE_DEPTH = 200
_CONTAINERS = (list, set, dict)
_SIZED_TYPES = (str, bytes, *_CONTAINERS)
CHUNK_ROWS = 250
CHUNK_BYTES = 1 << 20


class SqlRow:
    """A row inside the engine. It reads like a dict: `row["name"]`, `row.get("name")`, `"name" in row`, `dict(row)`.

    A record also has an id, a version and a class. For a computed row, these are None.
    """

    __slots__ = ()

    rid: RID | None
    version: int | None
    # Approximate size in bytes.
    size: int
    # The values of the query's LET variables for this row.
    variables: Mapping[str, Any] | None

    @property
    def class_name(self) -> str | None:
        """The class of the record."""
        raise NotImplementedError

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field, or an attribute such as `@rid`. If it does not exist, return `default`."""
        raise NotImplementedError

    def items(self) -> Iterable[tuple[str, Any]]:
        """Return the names and values of the fields, without attributes."""
        raise NotImplementedError

    def __contains__(self, name: object) -> bool:
        """Return whether a field or an attribute exists. Its value may be null."""
        raise NotImplementedError

    def __getitem__(self, name: str) -> Any:
        if name not in self:
            raise KeyError(name)
        return self.get(name)

    def __iter__(self) -> Iterator[str]:
        return (name for name, _ in self.items())

    def __len__(self) -> int:
        return sum(1 for _ in self.items())

    def keys(self) -> list[str]:
        """Return the names of the fields."""
        return list(self)

    def decode(self) -> SqlRow:
        """Return the row with all of its fields decoded."""
        return self

    def __repr__(self) -> str:
        record = "" if self.rid is None else f"{self.class_name or ''}{self.rid} v{self.version} "
        return f"<{record}{dict(self.items())}>"


@dataclass(slots=True, eq=False, repr=False)
class RecordRow(SqlRow):
    """A record and its fields. A blob has one field, `value`."""

    rid: RID
    version: int
    document: Document
    kind: RecordKind = RecordKind.DOCUMENT
    # Size of the record's body in bytes. It serves as an estimate of the memory use.
    size: int = 0
    variables: Mapping[str, Any] | None = None
    # If set, the application receives the values of DATE properties as dates. The engine keeps them as times.
    schema: Schema | None = None
    # The stored body. Only an UPDATE keeps it, because the memory limits of a query count a record once.
    body: bytes | None = None

    @classmethod
    def from_record(cls, record: RawRecord, zone: tzinfo, schema: Schema | None = None) -> RecordRow:
        """Decode a record. `zone` is the time zone of its database.

        Raises:
            InvalidDocument: the body of the record is damaged.
        """
        document = Document(value=record.body) if record.kind is RecordKind.BLOB else record.document()
        if zone is not UTC:
            document = localize_times(document, zone)
            if schema is not None:
                document.update(find_local_dates(document, schema, LocalMidnight.from_date))
        return cls(record.rid, record.version, document, record.kind, len(record.body), None, schema)

    def get(self, name: str, default: Any = None) -> Any:
        """Return a field or an attribute."""
        match name:
            case "@rid" | "@this":
                return self.rid
            case "@version":
                return self.version
            case _:
                return self.document.get(name, default)

    def __contains__(self, name: object) -> bool:
        return name in self.document or name in ("@rid", "@this", "@version")

    def items(self) -> Iterable[tuple[str, Any]]:
        """Return names and values, without attributes."""
        return ((name, value) for name, value in self.document.items() if name != "@class")

    @property
    def class_name(self) -> str | None:
        """The record's class."""
        return self.document.class_name

    def stream_links(self, name: str) -> Iterator[RID] | None:  # noqa: ARG002
        """Iterate lazily over a list of links. Return None if the field must be read with `get` instead."""
        return None


@dataclass(slots=True, eq=False, repr=False)
class ComputedRow(SqlRow):
    """A row of computed columns."""

    columns: dict[str, Any]
    size: int = 0
    variables: Mapping[str, Any] | None = None

    rid = None
    version = None

    def get(self, name: str, default: Any = None) -> Any:
        """Return a column."""
        return self.columns.get(name, default)

    def __contains__(self, name: object) -> bool:
        return name in self.columns

    def items(self) -> Iterable[tuple[str, Any]]:
        """Return names and values."""
        return self.columns.items()

    @property
    def class_name(self) -> str | None:
        """The value of the `@class` column, if it is a string."""
        value = self.columns.get("@class")
        return value if is_string(value) else None


def split_into_batches[Value](
    rows: Iterable[Value], first_rows: int = 0, max_rows: int = CHUNK_ROWS
) -> Iterator[list[Value]]:
    """Group items into batches. A batch is full when it reaches `max_rows` items or CHUNK_BYTES.

    If `first_rows` is set, batches start at that size and then double, which limits read-ahead for queries with LIMIT.
    """
    batch: list[Value] = []
    size_bytes = 0
    batch_rows = min(first_rows or max_rows, max_rows)
    for row in rows:
        batch.append(row)
        size_bytes += getattr(row, "size", 0)
        if len(batch) >= batch_rows or size_bytes >= CHUNK_BYTES:
            yield batch
            batch = []
            size_bytes = 0
            batch_rows = min(2 * batch_rows, max_rows)
    if batch:
        yield batch


def check_computed_size(size_bytes: int) -> None:
    """Check the size of the values that are computed for one row. Raises StatementTooLarge."""
    if size_bytes > COMPUTED_BYTES:
        raise StatementTooLarge(
            limit=COMPUTED_BYTES >> 20, unit="MiB", purpose="the values of one row", remedy="compute smaller values"
        )


class SizeMeter:
    """Tracks and limits the total size of the values that are computed for one row."""

    def __init__(self) -> None:
        self.computed_bytes = 0

    def count_value[Value](self, value: Value, depth: int = 0) -> Value:
        """Add a value's size to the current row's total, and return the value. Shared parts are counted each time.

        Raises:
            StatementTooLarge: the values of the row are too large, or nested too deeply.
        """
        if not isinstance(value, _SIZED_TYPES) or isinstance(value, RID):
            return value
        if isinstance(value, _CONTAINERS):
            if depth > _MAX_VALUE_DEPTH:
                raise StatementTooLarge(
                    limit=_MAX_VALUE_DEPTH, unit="levels", purpose="a value", remedy="reduce the nesting"
                )
            self.computed_bytes += ITEM_BYTES * len(value)
            items = (*value, *value.values()) if isinstance(value, dict) else value
            for item in items:
                self.count_value(item, depth + 1)
        else:
            self.computed_bytes += len(value)
        check_computed_size(self.computed_bytes)
        return value
