"""Follows links in batches: linked records that expressions need are fetched for many rows at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import UTC, tzinfo
from typing import TypeVar

from quiesce.errors import AnswerTooLarge, StatementTooLarge
from quiesce.limits import GET_IDS
from quiesce.records import RID, Record
from quiesce.sql.rows import RecordRow

Item = TypeVar("Item")
Result = TypeVar("Result")
# Reads records by their ids. Ids without a record are left out.
Fetch = Callable[[Sequence[RID]], Iterable[Record]]

# Maximum size of the bodies of cached linked records. A record needs several times the size of its body in memory.
CACHE_BYTES = 32 << 20
# Maximum size of all values that the expressions compute for one row. A short statement can double a value many times.
COMPUTED_BYTES = 64 << 20
# A reference to an item of a collection.
ITEM_BYTES = 8
# Levels of collections in a computed value. No record has more.
_MAX_VALUE_DEPTH = 200
_CONTAINERS = (list, set, dict)


def check_computed_size(size_bytes: int) -> None:
    """Check the size of the values that are computed for one row. Raises StatementTooLarge."""
    if size_bytes > COMPUTED_BYTES:
        raise StatementTooLarge(
            limit=COMPUTED_BYTES >> 20, unit="MiB", purpose="the values of one row", remedy="compute smaller values"
        )


class LinkCacheMiss(Exception):
    """A linked record is not cached yet. It has been added to the records to fetch."""


class LinkCache:
    """A cache of linked records. It runs the computation of each row, and limits its memory."""

    def __init__(self, fetch: Fetch, zone: tzinfo = UTC, *, cache_bytes: int = CACHE_BYTES) -> None:
        self._fetch = fetch
        self._zone = zone
        self._cache_bytes = cache_bytes
        self._records: dict[RID, RecordRow | None] = {}
        self._missing_rids: dict[RID, None] = {}
        self._size_bytes = 0
        # The size of the values that `count_value` has seen for the current row.
        self.computed_bytes = 0

    def count_value(self, value: Result, depth: int = 0) -> Result:
        """Add the size of a value to that of the current row, and return the value. Shared parts count each time.

        Raises:
            StatementTooLarge: the values of the row are too large, or nested too deeply.
        """
        if isinstance(value, str | bytes):
            self.computed_bytes += len(value)
        elif isinstance(value, _CONTAINERS):
            if depth > _MAX_VALUE_DEPTH:
                raise StatementTooLarge(limit=_MAX_VALUE_DEPTH, unit="levels", purpose="a value", remedy="nest it less")
            self.computed_bytes += ITEM_BYTES * len(value)
            for item in (*value, *value.values()) if isinstance(value, dict) else value:
                self.count_value(item, depth + 1)
        else:
            return value
        check_computed_size(self.computed_bytes)
        return value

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

        After each result, `computed_bytes` is the size of its values.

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
                self.computed_bytes = 0
                try:
                    results[index] = compute(batch[index]), self.computed_bytes
                    results_bytes += self.computed_bytes
                except LinkCacheMiss:
                    if len(self._missing_rids) >= GET_IDS:
                        break
            while done in results:
                result, self.computed_bytes = results.pop(done)
                results_bytes -= self.computed_bytes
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
            self._records[record.rid] = RecordRow.from_record(record, self._zone)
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
