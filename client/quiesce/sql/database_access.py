"""The interface between the SQL engine and a database: consistent views for reading, and atomic writes.

`quiesce.client.sql.statements` implements it for a running cluster, and point_queries.py for a recovery point.

The format of index keys is described in docs/formats/index-key.md.
"""

import base64
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import chain
from typing import Any, NamedTuple, Protocol

from quiesce.errors import InvalidDocument, QuiesceError, ReadTooLarge
from quiesce.indexing import InvalidKeyValue, KeyField, KeyInterval, decode_key
from quiesce.limits import READ_RESPONSE_BYTES
from quiesce.records import RID, Long, RawRecord
from quiesce.records.encoding import EPOCH, MILLISECOND
from quiesce.records.schema import Schema
from quiesce.sql.record_writes import RecordWrite
from quiesce.v1.databases_pb2 import Database, IndexField, SchemaChange
from quiesce.v1.records_pb2 import Operation, Record

# Placeholder key for an index entry whose sort position is unknown, because the open transaction changed its record.
UNORDERED_KEY = b""
# Scans yield the node's protobuf messages unconverted, because converting one costs more than filtering it.
type ScannedRecord = Record | RawRecord
# Reads records by id, and omits the records that do not exist.
type Fetch = Callable[[Sequence[RID]], Iterable[RawRecord]]
# Maximum number of ids in one request. A query with a LIMIT may need only the first records.
FETCH_IDS = 1_000
# Number of attempts if nodes fail before the statement has delivered a row or changed a record.
MAX_ATTEMPTS = 3
UNCERTAIN_SCHEMA_CHANGE = "The schema may or may not have been changed"


class IndexPage(NamedTuple):
    """A run of consecutive index entries as (key, record id) pairs, optionally with their records."""

    entries: list[tuple[bytes, RID]]
    records: list[RawRecord]
    is_last: bool


class DatabaseView(ABC):
    """A consistent state of a database: in the cluster, in a transaction, or at a recovery point.

    Records are returned in batches that fit in memory, so callers need not handle the response size limit.
    """

    schema: Schema

    def get(self, rids: Sequence[RID]) -> Iterator[RawRecord]:
        """Yield the records with the given ids, in order, skipping missing ones. Any number of ids is allowed."""
        return fetch_records(self.fetch_batch, rids)

    def get_batches(self, rids: Sequence[RID]) -> Iterator[list[RawRecord | None]]:
        """Yield the given records in order, with None for a missing record. Each batch costs one request."""
        return _fetch_batches(self.fetch_batch, rids)

    def scan_clusters(self, cluster_ids: Container[int]) -> Iterator[list[RawRecord]]:
        """Yield the records in the given record clusters, ordered by record id."""
        for cluster_id in sorted(self.schema.clusters):
            if cluster_id in cluster_ids and self.schema.count_records([cluster_id]):
                yield from (list(map(RawRecord.from_proto, batch)) for batch in self.scan(cluster=cluster_id))

    @abstractmethod
    def scan(
        self, *, class_name: str | None = None, cluster: int | None = None, limit: int = 0
    ) -> Iterator[Sequence[ScannedRecord]]:
        """Yield the records of a class and its subclasses, or of a record cluster. A `limit` of 0 means no limit.

        Only one scan can run at a time.
        """

    @abstractmethod
    def fetch_batch(self, rids: Sequence[RID]) -> list[RawRecord]:
        """Return the records that exist, in any order, with one request. Raises ReadTooLarge."""

    @abstractmethod
    def look_up(self, index: str, keys: Sequence[Sequence[Any]]) -> list[RawRecord] | None:
        """Return the records stored under the given index keys, without duplicates. None if a key matches too many."""

    @abstractmethod
    def read_ranges(
        self, index: str, ranges: Sequence[KeyInterval], *, descending: bool = False, first_records: int = 0
    ) -> Iterator[IndexPage]:
        """Yield the index entries within `ranges`, which must be sorted in ascending order.

        At least one page is yielded, and other reads may run between pages. Entries with UNORDERED_KEY come first.
        If `first_records` is 0, the pages contain only entries. Otherwise they also contain the records: about
        `first_records` in the first page, and more in later pages.

        Raises:
            IndexNotBuilt, ReadTooLarge: the node cannot read these entries. The caller can fall back to a scan.
        """

    @abstractmethod
    def scan_index(self, index: str) -> Iterator[list[tuple[bytes, RID]]]:
        """Yield the entries of an index in key order."""


class DatabaseAccess(Protocol):
    """The database that a statement or script runs against.

    If a different database takes over its name, views and writes raise DatabaseReplaced.
    """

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
        """Apply the writes atomically and exactly once, and return the id and version of each record.

        Set `continues` if the statement will send more writes. `expectations` are preconditions: if one fails,
        nothing is applied. Their results are appended after the write results.
        """

    def alter_schema(self, changes: Sequence[SchemaChange]) -> Database:
        """Apply the schema changes atomically, and return the new database definition."""

    def is_view_lost(self, error: QuiesceError) -> bool:
        """Return whether the error means that a view was lost, for example because its node failed.

        In that case nothing was changed, and the statement can be retried with a new view.
        """


def retry_on_lost_view[Result](database: DatabaseAccess, action: Callable[[], Result]) -> Result:
    """Return the result of an action that opens a view. If the view is lost, start the action again."""
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return action()
        except QuiesceError as error:
            if not database.is_view_lost(error):
                raise
    return action()


def _fetch_batches(fetch: Fetch, rids: Sequence[RID]) -> Iterator[list[RawRecord | None]]:
    """Yield the given records in order, with None for a missing record.

    Each batch is one response. The number of ids per request adapts to the size of the records.
    """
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
        # Aim for half the limit, because the node wastes a full response's worth of reads on a rejected request.
        average_record_bytes = 1 + sum(len(record.body) for record in records.values()) // len(batch)
        count = max(1, min(2 * count, FETCH_IDS, READ_RESPONSE_BYTES // 2 // average_record_bytes))
        yield list(map(records.get, batch))


def fetch_records(fetch: Fetch, rids: Sequence[RID]) -> Iterator[RawRecord]:
    """Yield the records with the given ids, in order, skipping missing ones. Any number of ids is allowed."""
    return filter(None, chain.from_iterable(_fetch_batches(fetch, rids)))


# A decoded key contains plain JSON values. These functions convert them to the types that documents use.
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
