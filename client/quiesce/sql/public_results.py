"""Converts the engine's rows and results to those that applications get. Only rows that leave the engine pay for it."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from typing import Any

from quiesce.records import CommandResult, Document, Record, Row
from quiesce.sql.execution import StatementResult
from quiesce.sql.rows import RecordRow, SqlRow


def convert_record(row: RecordRow) -> Record:
    """Return a record in the form in which `get` returns it."""
    return Record.from_fields(row.rid, row.version, row.kind, row.document)


def convert_row(row: SqlRow) -> Row:
    """Return a row as a dict. The rows inside its columns are converted too."""
    if isinstance(row, RecordRow):
        return convert_record(row)
    return Row({name: _convert_value(value) for name, value in row.items()})


def convert_rows(rows: Generator[SqlRow]) -> Generator[Row]:
    """Convert the rows of a query one by one. Closing the result ends the query."""
    with contextlib.closing(rows):
        yield from map(convert_row, rows)


def convert_result(result: StatementResult) -> CommandResult:
    """Return the result of a statement or a script."""
    # A new record that is also among the rows stays one object, because a commit gives it its final id in place.
    records: dict[SqlRow, Record] = {row: convert_record(row) for row in result.records if isinstance(row, RecordRow)}
    return CommandResult(
        count=result.count,
        records=list(records.values()),
        rows=[records.get(row) or convert_row(row) for row in result.rows],
        schema_changed=result.database is not None,
        batches=result.batches,
        statement_ids=list(result.statement_ids),
    )


def _convert_value(value: Any) -> Any:
    if isinstance(value, SqlRow):
        return convert_row(value)
    if type(value) in (dict, Document):
        return type(value)(zip(value, map(_convert_value, value.values()), strict=True))
    return list(map(_convert_value, value)) if type(value) in (list, tuple) else value
