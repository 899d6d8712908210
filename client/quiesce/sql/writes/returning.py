"""The RETURN clause of a write statement: collects the written records, and computes the result rows from them."""

import contextlib
from collections.abc import Sequence

from quiesce.caching import cache_once
from quiesce.errors import StatementNotSupported
from quiesce.records import RID, RawRecord, RecordKind
from quiesce.records.schema import Schema
from quiesce.sql.database_access import DatabaseAccess
from quiesce.sql.expressions.aggregates import has_aggregate
from quiesce.sql.expressions.evaluation import EvaluationContext
from quiesce.sql.expressions.link_cache import LinkCache
from quiesce.sql.expressions.stored_values import RowDecoder
from quiesce.sql.reads.queries import MemoryLimits, compile_projections
from quiesce.sql.reads.scans import list_result_fields
from quiesce.sql.record_writes import RecordWrite
from quiesce.sql.rows import ComputedRow, RecordRow, SizeMeter, SqlRow, split_into_batches
from quiesce.sql.syntax import Returning, find_subqueries


class ReturnedRows:
    """The result of one RETURN clause. It is created before the first write, so an invalid clause changes nothing.

    Raises:
        StatementNotSupported: a column contains a subquery, an aggregate or an unknown variable.
    """

    def __init__(self, returning: Returning, schema: Schema, database: DatabaseAccess, now_ms: int) -> None:
        if find_subqueries(returning) or any(has_aggregate(column.expression) for column in returning.projections):
            raise StatementNotSupported(what="A subquery or an aggregate in RETURN", instead=": use LET in a script")
        self._before = returning.before
        self._decoder = RowDecoder(schema)
        self._records: list[SqlRow] = []
        self._size_bytes = 0
        self._cleanup = contextlib.ExitStack()
        # Links must show the state after the change. Open that second view lazily, since most statements follow none.
        open_view = cache_once()(lambda: self._cleanup.enter_context(database.open_view()))
        self._meter = SizeMeter()
        self._links = LinkCache(lambda rids: open_view().get_batches(rids), self._meter, schema)
        context = EvaluationContext(self._links, self._meter, schema, now_ms=now_ms).add_variables()
        self._project = compile_projections(returning.projections, context)
        # None if the result needs whole records.
        self._used_fields = list_result_fields(returning.projections)

    def check_memory(self, records: Sequence[RecordRow], writes: Sequence[RecordWrite]) -> None:
        """Check before a write that its records will fit in the result. Raises StatementTooLarge."""
        sizes = (record.size for record in records) if self._before else (len(write.body or b"") for write in writes)
        _check_result_size(len(self._records) + len(records), self._size_bytes + sum(sizes))

    def add_written(
        self, records: Sequence[RecordRow], writes: Sequence[RecordWrite], written: Sequence[tuple[RID, int]]
    ) -> None:
        """Collect a written batch. `records` are the states before it, and `written` each write's id and version."""
        results = {write.rid: (write.body, *result) for write, result in zip(writes, written, strict=True)}
        for record in records:
            body, rid, version = results[record.rid]
            row: SqlRow
            if body is None:
                row = record
            elif self._before:
                # As in OrientDB, the old state is a plain row, not a record. If UPSERT created the record, it is empty.
                fields = record.items() if record.size else ()
                attributes = {"@rid": rid, "@version": record.version, "@class": record.class_name}
                row = ComputedRow(attributes | dict(fields), record.size)
            else:
                stored = RawRecord(rid, version, RecordKind.DOCUMENT, body)
                row = self._decoder.decode_row(stored)
            self._records.append(self._drop_unused_fields(row))
            self._size_bytes += row.size

    def _drop_unused_fields(self, row: SqlRow) -> SqlRow:
        """Drop the fields that the result does not need, because all rows stay in memory until the last write."""
        if self._used_fields is None:
            return row
        fields = {name: row.get(name) for name in ("@class", *self._used_fields) if name in row}
        return ComputedRow(fields, row.size)

    def compute_rows(self) -> list[SqlRow]:
        """Compute the result rows after the last write. Raises UnfitValue, StatementTooLarge."""
        rows: list[SqlRow] = []
        size_bytes = 0
        with self._cleanup:
            for _, row in self._links.compute_for_each(split_into_batches(self._records), self._project):
                rows.append(row)
                size_bytes += max(row.size, self._meter.computed_bytes)
                _check_result_size(len(rows), size_bytes)
        return rows


def _check_result_size(row_count: int, size_bytes: int) -> None:
    MemoryLimits(purpose="the result of RETURN").check(row_count, size_bytes)
