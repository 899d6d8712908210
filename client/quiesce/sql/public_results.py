"""Converts the engine's internal rows and results to the public client types.

The conversion happens last, so that only the rows returned to the application incur its cost.
"""

import contextlib
from collections.abc import Generator
from typing import Any

from quiesce.records import CommandResult, Document, EmbeddedSet, Record, Row
from quiesce.records.dates import LocalMidnight
from quiesce.records.record import restore_dates
from quiesce.sql.execution import StatementResult
from quiesce.sql.rows import RecordRow, SqlRow


def convert_record(row: RecordRow) -> Record:
    """Convert a row to a `Record`, as the client's `get` would return it."""
    record = Record.from_fields(row.rid, row.version, row.kind, row.document)
    return record if row.schema is None else restore_dates(record, row.schema)


def convert_row(row: SqlRow) -> Row:
    """Convert a row to the public dict type, including any rows nested in its columns."""
    if isinstance(row, RecordRow):
        return convert_record(row)
    return Row({name: _convert_value(value) for name, value in row.items()})


def convert_rows(rows: Generator[SqlRow]) -> Generator[Row]:
    """Convert the rows of a query lazily. Closing the returned generator stops the query."""
    with contextlib.closing(rows):
        yield from map(convert_row, rows)


def convert_result(result: StatementResult) -> CommandResult:
    """Convert the result of a statement or script to a `CommandResult`."""
    # A new record must be the same object in `records` and `rows`, because a commit assigns its final id in place.
    records: dict[SqlRow, Record] = {row: convert_record(row) for row in result.records if isinstance(row, RecordRow)}
    return CommandResult(
        count=result.count,
        records=list(records.values()),
        rows=[records.get(row) or convert_row(row) for row in result.rows],
        schema_changed=result.database is not None,
        batches=result.batches,
        statement_ids=list(result.statement_ids),
        violations=list(result.violations),
    )


def _convert_value(value: Any) -> Any:
    if isinstance(value, SqlRow):
        return convert_row(value)
    if type(value) is LocalMidnight:
        return value.date()
    if type(value) in (set, EmbeddedSet):
        return type(value)(map(_convert_value, value))
    if type(value) in (dict, Document):
        return type(value)(zip(value, map(_convert_value, value.values()), strict=True))
    return list(map(_convert_value, value)) if type(value) in (list, tuple) else value
