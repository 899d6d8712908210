"""Reads the records of a class through the indexes that index_choice.py selected.

Records are always returned in *scan order*, the record id order of a full scan. As a result, an index never affects
which rows LIMIT selects, the order of ties, or floating-point sums. If an index cannot be read or has too many
entries, the reader falls back to the next access path before it returns any record from that index.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress

from quiesce.errors import IndexNotBuilt, QuiesceError, ReadTooLarge
from quiesce.indexing import AFTER_PREFIX, KeyField, KeyInterval, decode_key, encode_key
from quiesce.limits import INDEX_CANDIDATES
from quiesce.records import RID, RawRecord
from quiesce.records.types import MAX_CLUSTER_ID
from quiesce.sql.database_access import UNORDERED_KEY, DatabaseView, IndexPage, ScannedRecord
from quiesce.sql.reads.index_choice import IndexChoice, IndexOrder, IndexRanges
from quiesce.sql.reads.key_ranges import FRACTION_KEY_TYPES, build_prefix_range, widen_number
from quiesce.sql.rows import SqlRow

# Applies the query's condition to a batch of records, and returns the matches as rows.
type RowFilter = Callable[[Sequence[ScannedRecord]], list[SqlRow]]
# A node reads a page of this size inline, without handing it to a thread.
FIRST_PAGE_ENTRIES = 256
_BATCH_RECORDS = 1_000
# The maximum total size of the keys in one lookup request.
_MAX_LOOKUP_KEY_BYTES = 1 << 19
# Extra entries to read past the last needed row, to see where its ties end. Fetching a second page instead would
# require opening a view and starting over.
_TIE_ENTRIES = 5
# If a filter index matches more entries than this, an ordering index is preferred. If the ordering index has more
# ties than this, a scan is preferred, because it keeps only the top rows in memory.
MAX_CANDIDATES_TO_SORT = 10_000
# The maximum size of the records that are buffered for sorting into scan order.
_MAX_BUFFERED_BYTES = 16 << 20


class _IndexUnsuitable(Exception):
    """An index has too many entries for this query, or is missing some. The reader tries the next access path."""


class ClassReader:
    """Reads the records of a class that match the condition of one query.

    Args:
        view: the database state to read.
        class_name: the class to read, including its subclasses.
        filter_rows: applies the condition.
        row_count: the query needs only this many rows, the first ones in its order. 0 means all rows.
    """

    def __init__(self, view: DatabaseView, class_name: str, filter_rows: RowFilter, row_count: int) -> None:
        self._view = view
        self._class_name = class_name
        self._filter_rows = filter_rows
        self._row_count = row_count
        self._cluster_ids = frozenset(view.schema.list_cluster_ids(class_name))
        # Records that the initial partial scan already covered. Later reads must not return them again.
        self._scanned_rids: set[RID] = set()

    def read_batches(self, choice: IndexChoice, *, is_sorted: bool) -> Iterator[list[SqlRow]]:
        """Yield the matching rows in scan order, using the first of these access paths that works.

        1. Fetch the records from the filter indexes, if one request per index is enough.
        2. List the record ids in the filter indexes, then fetch the records in batches.
        3. Read the first rows from the ordering index.
        4. Scan the whole class.

        `is_sorted` means that the query has ORDER BY. Rows that sort after the first `row_count` may then be omitted.
        """
        if choice.filters:
            records = self._read_few_records(choice.filters)
            if records is not None:
                yield self._select_rows(sorted(records, key=lambda record: _get_scan_position(record.rid)))
                return
            if self._row_count and not is_sorted:
                # If many records match, a short scan reaches the LIMIT sooner than the index could list all their ids.
                yield from self._scan(limit=FIRST_PAGE_ENTRIES)
            max_entries = MAX_CANDIDATES_TO_SORT if choice.order else INDEX_CANDIDATES
            rids = self._list_rids(choice.filters, max_entries)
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
                # In a limited scan, a transaction's new records would appear too early for scan order, so skip them.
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
        """Yield the index pages for the given ranges.

        If `first_entries` is set, the pages include their records, and the first page has that many entries.
        Otherwise the pages are large, and contain only keys and record ids.

        Raises:
            _IndexUnsuitable: there are more than `max_entries` entries, or the node cannot read them.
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
            if not isinstance(error, ReadTooLarge | IndexNotBuilt):
                raise
            raise _IndexUnsuitable from None

    def _count_affordable_entries(self) -> int:
        """Return the entry count above which a scan is cheaper. A superclass index can be far larger than the class."""
        return 2 * self._view.schema.count_records(list(self._cluster_ids)) + _BATCH_RECORDS

    # --- filtering through an index

    def _read_few_records(self, filters: Sequence[IndexRanges]) -> Iterable[RawRecord] | None:
        """Fetch the records in the ranges with one request per index. Return None if there are too many for that."""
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
        if len(source.ranges) > _BATCH_RECORDS or sum(len(end) for _, end in source.ranges) > _MAX_LOOKUP_KEY_BYTES:
            return None
        fields = [KeyField(index_field.key_type) for index_field in source.index.fields]
        return self._view.look_up(source.index.name, [decode_key(fields, key)[0] for key, _ in source.ranges])

    def _read_only_page(self, source: IndexRanges) -> Sequence[RawRecord] | None:
        page = next(self._read_pages(source, INDEX_CANDIDATES, first_entries=FIRST_PAGE_ENTRIES))
        return page.records if page.is_last else None

    def _list_rids(self, filters: Sequence[IndexRanges], max_entries: int) -> list[RID] | None:
        """Return the record ids in the ranges, in scan order, or None if there are too many."""
        max_entries = min(max_entries, self._count_affordable_entries())
        rids: set[RID] = set()
        try:
            for source in filters:
                for page in self._read_pages(source, max_entries - len(rids)):
                    rids.update(rid for _, rid in page.entries if rid.cluster in self._cluster_ids)
        except _IndexUnsuitable:
            return None
        return sorted(rids, key=_get_scan_position)

    # --- ORDER BY with LIMIT through an index

    def _try_read_first_rows(self, order: IndexOrder) -> list[SqlRow] | None:
        try:
            rows = self._read_first_rows(order)
        except _IndexUnsuitable:
            return None
        return [rows[rid] for rid in sorted(rows, key=_get_scan_position)]

    def _read_first_rows(self, order: IndexOrder) -> dict[RID, SqlRow]:
        """Read an index in sort order, and return the first `row_count` matching rows plus any ties with the last.

        This serves ORDER BY with LIMIT without reading the whole class. With LIMIT 2 and the keys 1, 5, 5, 8, it
        returns three rows: the query sorts them again, and may break the tie differently than the index.

        Raises:
            _IndexUnsuitable: too many rows would be buffered, or the query needs rows that the index omits.
        """
        rows: dict[RID, SqlRow] = {}
        ordered_count = 0
        size_bytes = 0
        # The keys that tie with the last needed row. None until that row is found.
        tie_range: KeyInterval | None = None
        for page in self._read_pages(
            order.source,
            self._count_affordable_entries(),
            descending=order.descending,
            first_entries=self._row_count + _TIE_ENTRIES,
        ):
            matching_rows = {row.rid: row for row in self._select_rows(page.records)}
            for key, rid in page.entries:
                if tie_range is not None and not tie_range.begin <= key < tie_range.end:
                    return rows
                if rid in rows:
                    continue
                row = matching_rows.get(rid)
                if row is None:
                    continue
                rows[rid] = row
                size_bytes += row.size
                # A record that the open transaction changed could sort anywhere, so it does not count.
                if key != UNORDERED_KEY:
                    ordered_count += 1
                if ordered_count == self._row_count and tie_range is None:
                    tie_range = _build_tie_range(order, key)

            tie_count = ordered_count - self._row_count
            if tie_count > MAX_CANDIDATES_TO_SORT or len(rows) > INDEX_CANDIDATES or size_bytes > _MAX_BUFFERED_BYTES:
                raise _IndexUnsuitable

        if tie_range is None and order.omits_last_rows:
            # The index ran out before enough rows were found. The rest would have null keys, which it does not store.
            raise _IndexUnsuitable
        return rows


def _build_tie_range(order: IndexOrder, key: bytes) -> KeyInterval:
    """Return the range of keys that tie with `key`: ORDER BY may place their records on either side of it."""
    fields = [KeyField(index_field.key_type) for index_field in order.source.index.fields[: order.field_count]]
    values, length = decode_key(fields, key)
    if fields[-1].key_type in FRACTION_KEY_TYPES and values[-1] is not None:
        # A FLOAT's index key is built from its printed digits, but ORDER BY compares its binary value.
        with suppress(OverflowError):
            _, prefix_length = decode_key(fields[:-1], key)
            prefix = key[:prefix_length]
            low, high = (prefix + encode_key(fields[-1:], [bound]) for bound in widen_number(values[-1]))
            return KeyInterval(low, high + AFTER_PREFIX)
    return build_prefix_range(key[:length])


def _get_scan_position(rid: RID) -> tuple[int, int]:
    """Return the sort key for scan order. Records created in the open transaction come last."""
    return rid.parts if rid.position >= 0 else (MAX_CLUSTER_ID + 1, rid.position)
