"""What the engine needs of a database: views to read, and transactions. `quiesce.client.statements` implements it.

The format of index keys is described in docs/formats/index-key.md.
"""

from __future__ import annotations

import base64
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from quiesce.errors import InvalidDocument, QuiesceError
from quiesce.indexing import InvalidKeyValue, KeyField, KeyInterval, decode_key
from quiesce.records import RID, Long, Record
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.schema import Schema
from quiesce.sql.record_writes import RecordWrite
from quiesce.v1.database_pb2 import Database, IndexField, SchemaChange

# The key of an entry whose place in the order is unknown, because a transaction has changed its record.
UNORDERED_KEY = b""


class IndexPage(NamedTuple):
    """Consecutive entries of an index, each with its key and its record id, and optionally their records."""

    entries: list[tuple[bytes, RID]]
    records: list[Record]
    is_last: bool


class DatabaseView(Protocol):
    """One state of a database."""

    @property
    def schema(self) -> Schema:
        """The definition of the database."""

    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[list[Record]]:
        """Yield the records of a class and its sub-classes, or of a record cluster. `limit` 0 means all.

        One scan can run at a time.
        """

    def get(self, rids: Sequence[RID]) -> list[Record]:
        """Return records by their ids. Ids without a record are left out."""

    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[Record] | None:
        """Return the records of some keys without duplicates, or None if a key has too many records."""

    def read_ranges(
        self, index: str, ranges: Sequence[KeyInterval], *, descending: bool = False, first_records: int = 0
    ) -> Iterator[IndexPage]:
        """Yield the entries in ascending ranges of an index, in at least one page. Other reads may run in between.

        Entries with UNORDERED_KEY come before all others. If `first_records` is 0, the pages have no records. Otherwise
        the first page has about so many, and later pages have more.

        Raises:
            IndexNotBuilt, ReadTooLarge: the node cannot read these entries, but a scan finds their records.
        """

    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        """Yield the entries of an index in key order."""


class DatabaseAccess(Protocol):
    """The database of a statement or script. If another one gets its name, views and writes raise DatabaseReplaced."""

    def open_view(self) -> AbstractContextManager[DatabaseView]:
        """Open the current state for reading. It contains all earlier writes."""

    def write_records(self, writes: Sequence[RecordWrite], statement_id: int) -> Sequence[tuple[RID, int]]:
        """Apply all writes exactly once, or none, as a part of a statement. Return each record's id and version."""

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        """Apply all changes to the schema, or none, and return the new definition."""

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether a view has ended with this error, for example because its node has failed.

        Nothing was changed then, and the same statement may succeed with a new view.
        """


# Converts a decoded key, which contains the values of JSON, to the values of documents.
_KEY_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "LONG": Long,
    "DATE": lambda value: EPOCH + value * MILLISECOND,
    "DATETIME": lambda value: EPOCH + value * MILLISECOND,
    "BINARY": base64.b64decode,
    "LINK": RID.parse,
}


def decode_index_key(fields: Sequence[IndexField], key: bytes) -> Any:
    """Return the value of an index key. For a composite key, return a list of values.

    Raises:
        InvalidDocument: the key does not match the types of the fields.
    """
    try:
        parts, _ = decode_key([KeyField(field.key_type) for field in fields], key)
        values = [
            part if part is None or field.key_type not in _KEY_CONVERTERS else _KEY_CONVERTERS[field.key_type](part)
            for field, part in zip(fields, parts, strict=True)
        ]
    except (InvalidKeyValue, ArithmeticError) as error:
        raise InvalidDocument(where="an index key", detail=str(error)) from None
    return values[0] if len(values) == 1 else values
