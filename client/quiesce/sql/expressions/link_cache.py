"""Follows links in batches: linked records that expressions need are fetched for many rows at once."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import TypeVar

from quiesce.limits import GET_IDS
from quiesce.records import RID, RawRecord
from quiesce.records.schema import Schema
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.rows import COMPUTED_BYTES, RecordRow, SizeMeter
from quiesce.v1.databases_pb2 import Database

Item = TypeVar("Item")
Result = TypeVar("Result")
# `DatabaseView.get_batches`, or `find_no_records`.
GetBatches = Callable[[Sequence[RID]], Iterable[list[RawRecord | None]]]

# Maximum size of the bodies of cached linked records. A record needs several times the size of its body in memory.
CACHE_BYTES = 32 << 20


def find_no_records(rids: Sequence[RID]) -> list[list[RawRecord | None]]:
    """Treat each link as dangling, for an expression that is computed without a view."""
    return [[None] * len(rids)]


class LinkCacheMiss(Exception):
    """A linked record is not cached yet. It has been added to the records to fetch."""


class LinkCache:
    """A cache of linked records. It runs the computation of each row again until all of its links are cached.

    If the links of a batch overflow the cache, its remaining rows read through: each fetches its records while it is
    computed. So a row can follow any number of links in bounded memory.

    `meter` starts at 0 for each run. The results that wait for an earlier row have the limit of one row.
    """

    def __init__(
        self, get_batches: GetBatches, meter: SizeMeter, schema: Schema | None = None, *, cache_bytes: int = CACHE_BYTES
    ) -> None:
        self._get_batches = get_batches
        self._meter = meter
        self._decoder = RowDecoder(schema or Schema(Database()))
        self._cache_bytes = cache_bytes
        self._records: dict[RID, RecordRow | None] = {}
        self._missing_rids: dict[RID, None] = {}
        self._size_bytes = 0
        self._reads_through = False

    def get(self, rid: RID) -> RecordRow | None:
        """Return a record, or None if the record does not exist.

        Raises:
            LinkCacheMiss: the record must be fetched first.
        """
        if rid not in self._records:
            next(self.prefetch([rid]))
        return self._records[rid]

    def prefetch(self, items: Collection[Item]) -> Iterator[Item]:
        """Yield the items. The record of each link is cached when the link is yielded, but may be evicted later.

        Raises:
            LinkCacheMiss: some records must be fetched first.
        """
        missing = [item for item in items if isinstance(item, RID) and item not in self._records]
        if missing and not self._reads_through:
            self._missing_rids.update(dict.fromkeys(missing))
            raise LinkCacheMiss
        return self._read_through(items) if missing else iter(items)

    def read_records(self, rids: Sequence[RID]) -> Iterator[RecordRow | None]:
        """Yield the record of each id, or None. A caller that knows all ids in advance needs no `compute_for_each`."""
        # Fetching the other records may evict these.
        cached = {rid: self._records[rid] for rid in rids if rid in self._records}
        fetched_rids = self._read_through([rid for rid in rids if rid not in cached])
        for rid in rids:
            yield cached[rid] if rid in cached else self._records[next(fetched_rids)]

    def keep_rows(self, rows: Iterable[RecordRow]) -> None:
        """Cache records that the query has read in another way, as far as they fit."""
        for row in rows:
            if not self._is_full and (rid := row.rid) not in self._records:
                self._records[rid] = row
                self._size_bytes += row.size

    def _read_through(self, items: Collection[Item]) -> Iterator[Item]:
        records = chain.from_iterable(self._get_batches([item for item in items if isinstance(item, RID)]))
        for item in items:
            if isinstance(item, RID):
                if self._is_full:
                    self._records.clear()
                    self._size_bytes = 0
                self._add_record(item, next(records))
            yield item

    @property
    def _is_full(self) -> bool:
        return self._size_bytes > self._cache_bytes

    def _add_record(self, rid: RID, record: RawRecord | None) -> None:
        if rid not in self._records:
            self._records[rid] = None if record is None else self._decoder.build_lazy_row(record)
            self._size_bytes += 0 if record is None else len(record.body)

    def compute_for_each(
        self, batches: Iterable[Sequence[Item]], compute: Callable[[Item], Result]
    ) -> Iterator[tuple[Item, Result]]:
        """Yield each item with its result, in order. Linked records are fetched as needed.

        After each result, the meter has the size of its values.

        Args:
            batches: the items, in batches that fit into memory.
            compute: computes the result of one item. It is called again each time that a linked record was missing.
        """
        for batch in batches:
            # Most expressions follow no links, so no result needs to wait until the first record is missing.
            for index, item in enumerate(batch):
                self._reads_through = False
                self._meter.computed_bytes = 0
                try:
                    result = compute(item)
                except LinkCacheMiss:
                    remaining_items = batch[index:]
                    break
                yield item, result
            else:
                continue
            yield from self._compute_batch(remaining_items, compute)

    def select_matching(self, batch: Sequence[Item], predicate: Callable[[Item], bool]) -> list[Item]:
        """Return the items that match a condition. Linked records are fetched as needed."""
        # A scan runs this loop for every record, so it avoids the generator of `compute_for_each`.
        self._reads_through = False
        matching_items: list[Item] = []
        for index, item in enumerate(batch):
            self._meter.computed_bytes = 0
            try:
                if predicate(item):
                    matching_items.append(item)
            except LinkCacheMiss:
                results = self._compute_batch(batch[index:], predicate)
                break
        else:
            return matching_items
        return matching_items + [item for item, matches in results if matches]

    def compute_with_links(self, compute: Callable[[], Result]) -> Result:
        """Compute one result. Linked records are fetched as needed."""
        return next(self._compute_batch([None], lambda _: compute()))[1]

    def _compute_batch(self, batch: Sequence[Item], compute: Callable[[Item], Result]) -> Iterator[tuple[Item, Result]]:
        done = 0
        # Each result that waits for an earlier one, with its size.
        results: dict[int, tuple[Result, int]] = {}
        results_bytes = 0
        has_overflowed = False
        while done < len(batch):
            # While this generator waited, another step of the query may have used the cache.
            self._reads_through = has_overflowed
            for index in range(done, done + 1 if has_overflowed else len(batch)):
                if index in results:
                    continue
                if index > done and results_bytes > COMPUTED_BYTES:
                    break
                self._meter.computed_bytes = 0
                try:
                    results[index] = compute(batch[index]), self._meter.computed_bytes
                    results_bytes += self._meter.computed_bytes
                except LinkCacheMiss:
                    if len(self._missing_rids) >= GET_IDS:
                        break
            missing_rids = list(self._missing_rids)
            self._missing_rids = {}
            while done in results:
                result, self._meter.computed_bytes = results.pop(done)
                results_bytes -= self._meter.computed_bytes
                yield batch[done], result
                done += 1
            if missing_rids and not self._try_cache_records(missing_rids):
                has_overflowed = True

    def _try_cache_records(self, rids: Sequence[RID]) -> bool:
        """Fetch records until the cache is full. Return whether all of them fit."""
        records = chain.from_iterable(self._get_batches(rids))
        for rid in rids:
            if self._is_full:
                return False
            self._add_record(rid, next(records))
        return True
