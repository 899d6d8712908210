"""quiesce history: lists the archived statements that changed a database, or the versions of one record."""

import heapq
from datetime import datetime
from typing import Any

import click

from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.recovery_target import parse_period_end
from quiesce.rpc.conversion import to_datetime
from quiesce.text import format_time
from quiesce.v1.history_pb2 import GetHistoryResponse, RecordVersion, StatementSummary
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.options import COUNT, ParsedValue
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.part_recovery import RECORD_ID, format_field_changes
from quiesce_cli.terminal.repository_options import add_source_cluster_option
from quiesce_cli.terminal.source.options import add_source_options
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import open_route


def _parse_name_or_time(text: str) -> datetime | str:
    """Return the time that a string stands for or, if it can also be a name, the string itself."""
    name, time_ms = parse_period_end(text)
    return name or to_datetime(time_ms) or text


NAME_OR_PAST_TIME = ParsedValue("name|time", _parse_name_or_time)


@click.command(name="history")
@click.option(
    "--database",
    required=True,
    shell_complete=complete_databases,
    metavar="NAME",
    help="Database to show the history of.",
)
@click.option(
    "--since",
    type=NAME_OR_PAST_TIME,
    shell_complete=complete_snapshots,
    help="Only show changes since this restore point, snapshot label, snapshot id or time, for example 09:30 or "
    '"2 hours ago".',
)
@click.option(
    "--until",
    type=NAME_OR_PAST_TIME,
    shell_complete=complete_snapshots,
    help="Only show changes made up to this name or time.",
)
@click.option("--user", metavar="NAME", help="Only show changes made by this user.")
@click.option(
    "--class", "class_name", metavar="NAME", help="Only show statements that changed this class or its subclasses."
)
@click.option("--min-records", type=COUNT, metavar="N", help="Only show statements that changed at least N records.")
@click.option("--record", type=RECORD_ID, help="Show the version history of this record, for example '#12:5'.")
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=20,
    metavar="N",
    help="Show only the N most recent entries.  [default: 20]",
)
@add_source_options
@add_source_cluster_option
@pass_output
def show_history(output: Output, /, source: Source, **options: Any) -> None:
    """List the statements that changed a database, in chronological order.

    $ quiesce history --database shop --since 09:45 --min-records 100

    This command requires continuous backup. To revert a statement, pass its id to `quiesce undo`. To access the data
    as it was before the statement, pass the id to the --before option of commands such as `quiesce recover`.
    Restore points are listed between the statements.
    """
    filters = {name: value for name, value in options.items() if value is not None}
    history = open_route(source).read_history(**filters)
    for warning in history.warnings:
        output.print_message(f"Warning: {warning}")
    if history.more:
        kind = "versions" if history.versions else "statements"
        output.print_message(f"There are earlier {kind}. To see them, raise --limit or use a filter such as --until.")
    history.versions.reverse()
    history.statements.reverse()
    history.restore_points.reverse()
    if "record" in filters:
        output.print_rows(history.versions, _VERSION_COLUMNS, history)
    else:
        output.print_rows(_list_statement_rows(history), _STATEMENT_COLUMNS, history)


def _list_statement_rows(history: GetHistoryResponse) -> list[StatementSummary]:
    """Return the statements, with a row without an id for each restore point between them. Both are oldest first."""
    point_rows = [
        StatementSummary(
            user=point.user, first=point.position, first_ms=point.time_ms, description=f"restore point {point.name}"
        )
        for point in history.restore_points
    ]
    rows = heapq.merge(
        history.statements, point_rows, key=lambda row: (row.first_ms, ChangePosition.from_message(row.first))
    )
    return list(rows)


def _describe_version(version: RecordVersion) -> str:
    fields = ", ".join(format_field_changes(version, is_whole=version.event != RecordVersion.EVENT_UPDATED))
    if version.event == RecordVersion.EVENT_UPDATED:
        return fields or "written with the same values"
    event = "in snapshot" if version.event == RecordVersion.EVENT_FOUND else format_enum(version, "event")
    return f"{event} with {fields}" if fields else event


_STATEMENT_COLUMNS: list[Column[StatementSummary]] = [
    Column("statement", lambda statement: statement.id or None, format_statement_id),
    Column("time", "first_ms", format_time),
    Column("position", "first", ChangePosition.from_message, wide=True),
    Column("user"),
    *(Column[StatementSummary](name, right=True, wide=True) for name in ("created", "updated", "deleted")),
    Column("change", "description"),
]
_VERSION_COLUMNS: list[Column[RecordVersion]] = [
    Column("version", lambda version: version.version or None, str, right=True),
    Column("time", "time_ms", format_time),
    Column("position", format=ChangePosition.from_message, wide=True),
    Column("statement", lambda version: version.statement_id or None, format_statement_id),
    Column("user"),
    Column("change", _describe_version, complete=True),
]
