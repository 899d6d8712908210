"""Reads the records of a class through the chosen indexes.

The records always come in the order of a scan. So LIMIT, the order of equal rows, and sums of fractions do not depend
on an index. If an index cannot be read, or has too many entries, the next way is tried before any record is delivered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TypeAlias

from quiesce import reasons
from quiesce.errors import QuiesceError, ReadTooLarge, is_error
from quiesce.indexing import AFTER_PREFIX, KeyField, KeyInterval, decode_key, encode_key
from quiesce.limits import INDEX_CANDIDATES
from quiesce.records import RID, RawRecord
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.sql.database_access import UNORDERED_KEY, DatabaseView, IndexPage, ScannedRecord
from quiesce.sql.reads.index_choice import IndexChoice, IndexOrder, IndexRanges
from quiesce.sql.reads.key_ranges import FRACTION_KEY_TYPES, build_prefix_range, widen_number
from quiesce.sql.rows import SqlRow

# Returns the rows of those records that match the condition of the query.
RowFilter: TypeAlias = Callable[[Sequence[ScannedRecord]], list[SqlRow]]
# A node reads a page of this size without a thread.
FIRST_PAGE_ENTRIES = 256
_BATCH_RECORDS = 1_000
# The entries after the last row show whether its ties have ended. A second page would need a view, and a new start.
_TIE_ENTRIES = 5
# With more entries than this, an index for the order of a query is preferred to an index for its condition. With more
# ties than this, a scan is preferred, because it keeps only the best rows.
MAX_CANDIDATES_TO_SORT = 10_000
# The records that are kept to put them into the order of a scan.
_MAX_BUFFERED_BYTES = 16 << 20


class _IndexUnsuitable(Exception):
    """An index has too many entries for a query, or lacks some. The next way to read is tried."""


class ClassReader:
    """Reads the records of a class that match the condition of one query.

    Args:
        view: the state to read.
        class_name: the class, whose sub-classes are included.
        filter_rows: tests the condition.
        row_count: the query needs only so many rows, the first in its order. 0: it needs all.
    """

    def __init__(self, view: DatabaseView, class_name: str, filter_rows: RowFilter, row_count: int) -> None:
        self._view = view
        self._class_name = class_name
        self._filter_rows = filter_rows
        self._row_count = row_count
        self._cluster_ids = frozenset(view.schema.list_cluster_ids(class_name))
        # The records that were delivered before an index was read to its end.
        self._scanned_rids: set[RID] = set()

    def read_batches(self, choice: IndexChoice, *, is_sorted: bool) -> Iterator[list[SqlRow]]:
        """Yield the rows that match, in the order of a scan.

        If the query `is_sorted`, rows may be left out that come after the first `row_count` in its order.
        """
        if choice.filters:
            records = self._read_few_records(choice.filters)
            if records is not None:
                yield self._select_rows(sorted(records, key=lambda record: _get_scan_position(record.rid)))
                return
            if self._row_count and not is_sorted:
                # If many records match, this reaches the LIMIT before the index could list their ids.
                yield from self._scan(limit=FIRST_PAGE_ENTRIES)
            rids = self._list_rids(choice.filters, MAX_CANDIDATES_TO_SORT if choice.order else INDEX_CANDIDATES)
            if rids is not None:
                yield from (self._select_rows(filter(None, batch)) for batch in self._view.get_batches(rids))
                return
        if choice.order is not None and (rows := self._try_read_first_rows(choice.order)) is not None:
            yield rows
            return
        yield from self._scan(limit=0)

    def _select_rows(self, records: Iterable[RawRecord]) -> list[SqlRow]:
        return self._filter_rows(
            [
                record
                for record in records
                if record.rid.cluster in self._cluster_ids and record.rid not in self._scanned_rids
            ]
        )

    def _scan(self, limit: int) -> Iterator[list[SqlRow]]:
        batches = self._view.scan(class_name=self._class_name, limit=limit)
        try:
            for records in batches:
                if not limit and not self._scanned_rids:
                    yield self._filter_rows(records)
                    continue
                # After a limit, a transaction adds its new records too early.
                stored = [RawRecord.from_proto(record) for record in records if not limit or record.position >= 0]
                yield self._select_rows(stored)
                if limit:
                    self._scanned_rids.update(record.rid for record in stored)
        finally:
            # An open scan keeps a view of the node's store open.
            if (close := getattr(batches, "close", None)) is not None:
                close()

    def _read_pages(
        self, source: IndexRanges, max_entries: int, *, descending: bool = False, first_entries: int = 0
    ) -> Iterator[IndexPage]:
        """Yield pages with records, which begin with `first_entries` entries, or else large pages without records.

        Raises:
            _IndexUnsuitable: there are more than `max_entries`, or the node cannot read them.
        """
        try:
            for page in self._view.read_ranges(
                source.index.name, source.ranges, descending=descending, first_records=first_entries
            ):
                max_entries -= len(page.entries)
                if max_entries < 0:
                    raise _IndexUnsuitable
                yield page
        except QuiesceError as error:
            if not is_error(error, ReadTooLarge, reasons.index_not_built):
                raise
            raise _IndexUnsuitable from None

    def _count_affordable_entries(self) -> int:
        """Return after how many entries a scan is cheaper. The index of a super-class may be far larger."""
        return 2 * self._view.schema.count_records(list(self._cluster_ids)) + _BATCH_RECORDS

    # --- records by a condition

    def _read_few_records(self, filters: Sequence[IndexRanges]) -> Iterable[RawRecord] | None:
        """Return the records of the ranges with one request for each index, or None if they are too many for that."""
        records_by_rid: dict[RID, RawRecord] = {}
        size_bytes = 0
        for source in filters:
            records = None
            with suppress(_IndexUnsuitable, ReadTooLarge):
                records = self._look_up_keys(source) if source.has_whole_keys else self._read_only_page(source)
            size_bytes += sum(len(record.body) for record in records or ())
            if records is None or size_bytes > _MAX_BUFFERED_BYTES:
                return None
            records_by_rid.update((record.rid, record) for record in records)
        return records_by_rid.values()

    def _look_up_keys(self, source: IndexRanges) -> Sequence[RawRecord] | None:
        if len(source.ranges) > _BATCH_RECORDS or sum(len(end) for _, end in source.ranges) > 1 << 19:
            return None
        fields = [KeyField(index_field.key_type) for index_field in source.index.fields]
        return self._view.look_up(source.index.name, [decode_key(fields, key)[0] for key, _ in source.ranges])

    def _read_only_page(self, source: IndexRanges) -> Sequence[RawRecord] | None:
        page = next(self._read_pages(source, INDEX_CANDIDATES, first_entries=FIRST_PAGE_ENTRIES))
        return page.records if page.is_last else None

    def _list_rids(self, filters: Sequence[IndexRanges], max_entries: int) -> list[RID] | None:
        """Return the ids of the ranges in the order of a scan, or None if there are too many."""
        max_entries = min(max_entries, self._count_affordable_entries())
        rids: set[RID] = set()
        try:
            for source in filters:
                for page in self._read_pages(source, max_entries - len(rids)):
                    rids.update(rid for _, rid in page.entries if rid.cluster in self._cluster_ids)
        except _IndexUnsuitable:
            return None
        return sorted(rids, key=_get_scan_position)

    # --- the first records in an order

    def _try_read_first_rows(self, order: IndexOrder) -> list[SqlRow] | None:
        try:
            rows = self._read_first_rows(order)
        except _IndexUnsuitable:
            return None
        return [rows[rid] for rid in sorted(rows, key=_get_scan_position)]

    def _read_first_rows(self, order: IndexOrder) -> dict[RID, SqlRow]:
        """Return the first `row_count` rows that match, and all that tie with the last of them."""
        rows: dict[RID, SqlRow] = {}
        missing_count = self._row_count
        size_bytes = 0
        ties: KeyInterval | None = None
        for page in self._read_pages(
            order.source,
            self._count_affordable_entries(),
            descending=order.descending,
            first_entries=self._row_count + _TIE_ENTRIES,
        ):
            matching_rows = {row.rid: row for row in self._select_rows(page.records)}
            for key, rid in page.entries:
                if ties is not None and not ties.begin <= key < ties.end:
                    return rows
                if rid in rows or (row := matching_rows.get(rid)) is None:
                    continue
                rows[rid] = row
                size_bytes += row.size
                missing_count -= key != UNORDERED_KEY
                if missing_count == 0 and ties is None:
                    ties = _build_tie_range(order, key)
            if (
                -missing_count > MAX_CANDIDATES_TO_SORT
                or len(rows) > INDEX_CANDIDATES
                or size_bytes > _MAX_BUFFERED_BYTES
            ):
                raise _IndexUnsuitable
        if ties is None and order.omits_last_rows:
            raise _IndexUnsuitable
        return rows


def _build_tie_range(order: IndexOrder, key: bytes) -> KeyInterval:
    """Return the keys of the records that ORDER BY may put on either side of the record with this key."""
    fields = [KeyField(index_field.key_type) for index_field in order.source.index.fields[: order.field_count]]
    values, length = decode_key(fields, key)
    if fields[-1].key_type in FRACTION_KEY_TYPES and values[-1] is not None:
        # The key of a FLOAT has its printed digits, but ORDER BY compares its binary value.
        with suppress(OverflowError):
            prefix = key[: decode_key(fields[:-1], key)[1]]
            low, high = (prefix + encode_key(fields[-1:], [bound]) for bound in widen_number(values[-1]))
            return KeyInterval(low, high + AFTER_PREFIX)
    return build_prefix_range(key[:length])


def _get_scan_position(rid: RID) -> tuple[int, int]:
    """Return a key that sorts records as a scan does. The new records of a transaction come last."""
    return rid.parts if rid.position >= 0 else (MAX_CLUSTER_ID + 1, rid.position)
