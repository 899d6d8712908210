"""What the engine needs of a database: views to read, and transactions. `quiesce.client.sql.statements` implements it.

The format of index keys is described in docs/formats/index-key.md.
"""

from __future__ import annotations

import base64
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Any, NamedTuple, Protocol, TypeAlias

from quiesce.errors import InvalidDocument, QuiesceError, ReadTooLarge
from quiesce.indexing import InvalidKeyValue, KeyField, KeyInterval, decode_key
from quiesce.limits import READ_RESPONSE_BYTES
from quiesce.records import RID, Long, RawRecord
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.schema import Schema
from quiesce.sql.record_writes import RecordWrite
from quiesce.v1.databases_pb2 import Database, IndexField, SchemaChange
from quiesce.v1.records_pb2 import Operation, Record

# The key of an entry whose place in the order is unknown, because a transaction has changed its record.
UNORDERED_KEY = b""
# A scan passes on the node's messages, because converting one costs more than testing a condition on it.
ScannedRecord: TypeAlias = Record | RawRecord
# Reads records by their ids. Ids without a record are left out.
Fetch = Callable[[Sequence[RID]], Iterable[RawRecord]]
# Maximum number of ids in one request. A query with a LIMIT may need only the first records.
FETCH_IDS = 1_000


class IndexPage(NamedTuple):
    """Consecutive entries of an index, each with its key and its record id, and optionally their records."""

    entries: list[tuple[bytes, RID]]
    records: list[RawRecord]
    is_last: bool


class DatabaseView(ABC):
    """One state of a database: in the cluster, in a transaction, or at a recovery point.

    Records come in batches that fit into memory, so a caller need not know that answers have a size limit.
    """

    schema: Schema

    def get(self, rids: Sequence[RID]) -> Iterator[RawRecord]:
        """Yield the records of any number of ids, in order. Ids without a record are left out."""
        return fetch_records(self.fetch_batch, rids)

    def get_batches(self, rids: Sequence[RID]) -> Iterator[list[RawRecord | None]]:
        """Yield the record of each id or None, in order. Each batch costs one request."""
        return _fetch_batches(self.fetch_batch, rids)

    def scan_clusters(self, cluster_ids: Container[int]) -> Iterator[list[RawRecord]]:
        """Yield the records of some record clusters, in the order of their ids."""
        for cluster_id in sorted(self.schema.clusters):
            if cluster_id in cluster_ids and self.schema.count_records([cluster_id]):
                yield from (list(map(RawRecord.from_proto, batch)) for batch in self.scan(cluster=cluster_id))

    @abstractmethod
    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[Sequence[ScannedRecord]]:
        """Yield the records of a class and its sub-classes, or of a record cluster. `limit` 0 means all.

        One scan can run at a time.
        """

    @abstractmethod
    def fetch_batch(self, rids: Sequence[RID]) -> list[RawRecord]:
        """Return the records that exist, in any order, with one request. Raises ReadTooLarge."""

    @abstractmethod
    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[RawRecord] | None:
        """Return the records of some keys without duplicates, or None if a key has too many records."""

    @abstractmethod
    def read_ranges(
        self, index: str, ranges: Sequence[KeyInterval], *, descending: bool = False, first_records: int = 0
    ) -> Iterator[IndexPage]:
        """Yield the entries in ascending ranges of an index, in at least one page. Other reads may run in between.

        Entries with UNORDERED_KEY come before all others. If `first_records` is 0, the pages have no records. Otherwise
        the first page has about so many, and later pages have more.

        Raises:
            IndexNotBuilt, ReadTooLarge: the node cannot read these entries, but a scan finds their records.
        """

    @abstractmethod
    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        """Yield the entries of an index in key order."""


class DatabaseAccess(Protocol):
    """The database of a statement or script. If another one gets its name, views and writes raise DatabaseReplaced."""

    def open_view(self) -> AbstractContextManager[DatabaseView]:
        """Open the current state for reading. It contains all earlier writes."""

    def write_records(
        self,
        writes: Sequence[RecordWrite],
        statement_id: int,
        *,
        continues: bool = False,
        expectations: Sequence[Operation] = (),
    ) -> Sequence[tuple[RID, int]]:
        """Apply all writes exactly once, or none, as a part of a statement. Return each record's id and version.

        `continues` says that the statement has further writes. If one of the `expectations` fails, nothing is applied.
        Their results follow those of the writes.
        """

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        """Apply all changes to the schema, or none, and return the new definition."""

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether a view has ended with this error, for example because its node has failed.

        Nothing was changed then, and the same statement may succeed with a new view.
        """


def _fetch_batches(fetch: Fetch, rids: Sequence[RID]) -> Iterator[list[RawRecord | None]]:
    """Yield the record of each id or None, in order. Each batch is one answer, whose size follows the records."""
    start = 0
    count = FETCH_IDS
    while batch := rids[start : start + count]:
        try:
            records = {record.rid: record for record in fetch(list(dict.fromkeys(batch)))}
        except ReadTooLarge:
            if len(batch) == 1:
                raise
            count = max(1, len(batch) // 4)
            continue
        start += len(batch)
        # Aim at half the limit, because the node has read a whole answer in vain when it refuses a request.
        record_bytes = 1 + sum(len(record.body) for record in records.values()) // len(batch)
        count = max(1, min(2 * count, FETCH_IDS, READ_RESPONSE_BYTES // 2 // record_bytes))
        yield list(map(records.get, batch))


def fetch_records(fetch: Fetch, rids: Sequence[RID]) -> Iterator[RawRecord]:
    """Yield the records of any number of ids, in order. Ids without a record are left out."""
    return filter(None, chain.from_iterable(_fetch_batches(fetch, rids)))


# Converts a decoded key, which contains the values of JSON, to the values of documents.
_KEY_CONVERTERS: dict[str, Callable[[Any], Any]] = {
    "LONG": Long,
    "DATE": lambda value: EPOCH + value * MILLISECOND,
    "DATETIME": lambda value: EPOCH + value * MILLISECOND,
    "BINARY": base64.b64decode,
    "LINK": RID,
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
