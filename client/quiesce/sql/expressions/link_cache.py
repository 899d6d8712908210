"""Fetches the records that expressions reach through links, such as `owner` in `owner.name`.

Fetching each link separately would cost one request per row. Instead, a cache miss aborts the evaluation of a row,
the missing records of many rows are fetched together, and those rows are evaluated again.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain

from quiesce.limits import GET_IDS
from quiesce.records import RID, RawRecord
from quiesce.records.schema import Schema
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.rows import COMPUTED_BYTES, RecordRow, SizeMeter
from quiesce.v1.databases_pb2 import Database

# `DatabaseView.get_batches`, or `find_no_records`.
type GetBatches = Callable[[Sequence[RID]], Iterable[list[RawRecord | None]]]

# Limit on the total body size of the cached records. In memory, a record takes several times its body size.
CACHE_BYTES = 32 << 20


def find_no_records(rids: Sequence[RID]) -> list[list[RawRecord | None]]:
    """Treat each link as dangling, for an expression that is computed without a view."""
    return [[None] * len(rids)]


class LinkCacheMiss(Exception):
    """A linked record is not cached yet, and has been queued for fetching."""


class LinkCache:
    """A cache of linked records, which repeats each row's computation until all the records that it needs are cached.

    If a batch needs more records than fit in the cache, its remaining rows switch to read-through mode, in which a
    miss is fetched immediately. This lets a row follow any number of links in bounded memory.

    `meter` is reset before each computation. Results that are buffered behind an unfinished row share the memory
    limit of a single row.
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

    def prefetch[Item](self, items: Collection[Item]) -> Iterator[Item]:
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
        """Yield each record, or None if it is missing. Use this instead of `compute_for_each` if the ids are known."""
        # Hold on to the cached records, because fetching the others may evict them.
        cached = {rid: self._records[rid] for rid in rids if rid in self._records}
        fetched_rids = self._read_through([rid for rid in rids if rid not in cached])
        for rid in rids:
            yield cached[rid] if rid in cached else self._records[next(fetched_rids)]

    def keep_rows(self, rows: Iterable[RecordRow]) -> None:
        """Cache records that the query has already read by other means, until the cache is full."""
        for row in rows:
            if not self._is_full and (rid := row.rid) not in self._records:
                self._records[rid] = row
                self._size_bytes += row.size

    def _read_through[Item](self, items: Collection[Item]) -> Iterator[Item]:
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

    def compute_for_each[Item, Result](
        self, batches: Iterable[Sequence[Item]], compute: Callable[[Item], Result]
    ) -> Iterator[tuple[Item, Result]]:
        """Yield each item with its result, in order. Linked records are fetched as needed.

        Whenever a result is yielded, the meter holds the size of its computed values.

        Args:
            batches: the items, in batches that fit into memory.
            compute: computes the result for one item. It is called again after each cache miss.
        """
        for batch in batches:
            # Most expressions follow no links, so results are yielded without buffering until the first cache miss.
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

    def select_matching[Item](self, batch: Sequence[Item], predicate: Callable[[Item], bool]) -> list[Item]:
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

    def compute_with_links[Result](self, compute: Callable[[], Result]) -> Result:
        """Compute one result. Linked records are fetched as needed."""
        _, result = next(self._compute_batch([None], lambda _: compute()))
        return result

    def _compute_batch[Item, Result](
        self, batch: Sequence[Item], compute: Callable[[Item], Result]
    ) -> Iterator[tuple[Item, Result]]:
        """Yield each item with its result, in order, fetching linked records in as few requests as possible.

        Evaluating `city.name` row by row would take one request per city. Instead, each round has three steps:

        1. Try the unfinished items. When `compute` follows a link to an uncached record, this cache adds the id to
           `_missing_rids` and aborts that item with LinkCacheMiss.
        2. Yield the results that are next in order. Later ones stay buffered.
        3. Fetch all the missing records together, so that the aborted items get further in the next round.

        If the records overflow the cache, the remaining items are computed one per round in read-through mode, where
        a miss fetches the record immediately instead of raising.
        """
        next_index = 0
        # Results that have not been yielded yet, with their sizes, by item index.
        buffered: dict[int, tuple[Result, int]] = {}
        buffered_bytes = 0
        has_overflowed = False
        while next_index < len(batch):
            # Another query stage may have changed the mode while this generator was suspended.
            self._reads_through = has_overflowed
            end_index = next_index + 1 if has_overflowed else len(batch)
            for index in range(next_index, end_index):
                if index in buffered:
                    continue
                # Limit the memory of buffered results, but always try the next item, to guarantee progress.
                if index > next_index and buffered_bytes > COMPUTED_BYTES:
                    break
                # `compute` adds the size of the values that it creates to this shared meter.
                self._meter.computed_bytes = 0
                try:
                    buffered[index] = compute(batch[index]), self._meter.computed_bytes
                    buffered_bytes += self._meter.computed_bytes
                except LinkCacheMiss:
                    if len(self._missing_rids) >= GET_IDS:
                        # There are enough ids to fill one Get request.
                        break
            missing_rids = list(self._missing_rids)
            self._missing_rids = {}

            while next_index in buffered:
                result, result_bytes = buffered.pop(next_index)
                buffered_bytes -= result_bytes
                # Restore the meter, because the consumer reads the size of this result from it.
                self._meter.computed_bytes = result_bytes
                yield batch[next_index], result
                next_index += 1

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
