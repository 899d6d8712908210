"""Follows links in batches: linked records that expressions need are fetched for many rows at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

from quiesce.errors import AnswerTooLarge, StatementTooLarge
from quiesce.limits import GET_IDS
from quiesce.records import RID, Record
from quiesce.sql.catalog import Catalog
from quiesce.sql.rows import COMPUTED_BYTES, RecordRow, SizeMeter
from quiesce.sql.stored_values import RowDecoder
from quiesce.v1.database_pb2 import Database

Item = TypeVar("Item")
Result = TypeVar("Result")
# Reads records by their ids. Ids without a record are left out.
Fetch = Callable[[Sequence[RID]], Iterable[Record]]

# Maximum size of the bodies of cached linked records. A record needs several times the size of its body in memory.
CACHE_BYTES = 32 << 20


class LinkCacheMiss(Exception):
    """A linked record is not cached yet. It has been added to the records to fetch."""


class LinkCache:
    """A cache of linked records. It runs the computation of each row again until all of its links are cached.

    `meter` starts at 0 for each run. The results that wait for an earlier row have the limit of one row.
    """

    def __init__(
        self, fetch: Fetch, meter: SizeMeter, catalog: Catalog | None = None, *, cache_bytes: int = CACHE_BYTES
    ) -> None:
        self._fetch = fetch
        self._meter = meter
        self._decoder = RowDecoder(catalog or Catalog(Database()))
        self._cache_bytes = cache_bytes
        self._records: dict[RID, RecordRow | None] = {}
        self._missing_rids: dict[RID, None] = {}
        self._size_bytes = 0

    def get(self, rid: RID) -> RecordRow | None:
        """Return a record from the cache, or None if the record does not exist.

        Raises:
            LinkCacheMiss: the record must be fetched first.
        """
        try:
            return self._records[rid]
        except KeyError:
            self._missing_rids[rid] = None
            raise LinkCacheMiss from None

    def get_all(self, rids: Iterable[RID]) -> list[RecordRow | None]:
        """Return records from the cache, in order.

        Raises:
            LinkCacheMiss: some records must be fetched first.
        """
        requested_rids = list(rids)
        missing = [rid for rid in requested_rids if rid not in self._records]
        if missing:
            self._missing_rids.update(dict.fromkeys(missing))
            raise LinkCacheMiss
        return [self._records[rid] for rid in requested_rids]

    def compute_for_each(
        self, batches: Iterable[Sequence[Item]], compute: Callable[[Item], Result]
    ) -> Iterator[tuple[Item, Result]]:
        """Yield each item with its result, in order. Linked records are fetched as needed.

        After each result, the meter has the size of its values.

        Args:
            batches: the items, in batches that fit into memory.
            compute: computes the result of one item. It is called again each time that a linked record was missing.

        Raises:
            StatementTooLarge: one item needs more linked records than fit into the cache.
        """
        for batch in batches:
            yield from self._compute_batch(batch, compute)

    def compute_with_links(self, compute: Callable[[], Result]) -> Result:
        """Compute one result. Linked records are fetched as needed."""
        return next(self._compute_batch([None], lambda _: compute()))[1]

    def _compute_batch(self, batch: Sequence[Item], compute: Callable[[Item], Result]) -> Iterator[tuple[Item, Result]]:
        done = 0
        window = len(batch)
        # Each result that waits for an earlier one, with its size.
        results: dict[int, tuple[Result, int]] = {}
        results_bytes = 0
        single_item = False
        while done < len(batch):
            for index in range(done, min(done + window, len(batch))):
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
            while done in results:
                result, self._meter.computed_bytes = results.pop(done)
                results_bytes -= self._meter.computed_bytes
                yield batch[done], result
                done += 1
                single_item = False
            if self._missing_rids:
                if self._size_bytes > self._cache_bytes:
                    self._evict_all(single_item)
                    window, single_item = 1, True
                self._fetch_missing()

    def _evict_all(self, single_item: bool) -> None:
        """Clear the cache. If one row alone has filled the cache, the statement fails."""
        if single_item:
            limit = self._cache_bytes >> 20
            raise StatementTooLarge(
                limit=limit, unit="MiB", purpose="the records that one row links to", remedy="follow fewer links"
            )
        self._records.clear()
        self._size_bytes = 0

    def _fetch_missing(self) -> None:
        rids, self._missing_rids = list(self._missing_rids), {}
        records = list(fetch_records(self._fetch, rids))
        self._records.update(dict.fromkeys(rids))
        for record in records:
            self._records[record.rid] = self._decoder.decode_row(record)
            self._size_bytes += len(record.body)


def fetch_records(fetch: Fetch, rids: Sequence[RID]) -> Iterator[Record]:
    """Yield the records of any number of ids. Each request and each answer stays within its limit."""
    for start in range(0, len(rids), GET_IDS):
        batch = rids[start : start + GET_IDS]
        try:
            records = list(fetch(batch))
        except AnswerTooLarge:
            if len(batch) == 1:
                raise
            half = len(batch) // 2
            records = [*fetch_records(fetch, batch[:half]), *fetch_records(fetch, batch[half:])]
        yield from records
