"""quiesce history: the statements that have changed a database, and the versions of a record."""

from __future__ import annotations

import contextlib
from typing import Any

import click

from quiesce.records import RID
from quiesce.records.changes import ChangePosition, format_statement_id
from quiesce.records.recovery_target import parse_time_ms
from quiesce.text import clock_ms, format_time, parse_duration_ms
from quiesce.v1.history_pb2 import GetHistoryRequest, GetHistoryResponse, RecordVersion
from quiesce_tools.cli.clients import connect_coordinator
from quiesce_tools.cli.completion import complete_databases
from quiesce_tools.cli.options import (
    COUNT,
    ParsedValue,
    add_source_cluster_option,
    add_source_options,
    is_repository_address,
)
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.cli.part_recovery import (
    RECORD_ID,
    field_changes_to_json,
    format_field_changes,
    statement_to_json,
)
from quiesce_tools.json_forms import fields_to_json


def _parse_past_time_ms(text: str) -> int:
    """Return a time as `--at` reads it, or a duration until now, in Unix milliseconds."""
    with contextlib.suppress(ValueError):
        return max(clock_ms() - parse_duration_ms(text), 1)
    return parse_time_ms(text)


PAST_TIME = ParsedValue("time", _parse_past_time_ms)


@click.command(name="history")
@click.option("--database", required=True, shell_complete=complete_databases, metavar="NAME", help="The database.")
@click.option("--since", "since_ms", type=PAST_TIME, help='Only from this time on, like 09:30 or "2 hours ago".')
@click.option("--until", "until_ms", type=PAST_TIME, help="Only up to this time.")
@click.option("--user", metavar="NAME", help="Only what this user has written.")
@click.option("--class", "class_name", metavar="NAME", help="Only statements that changed this class.")
@click.option("--min-records", type=COUNT, metavar="N", help="Only statements that changed so many records.")
@click.option("--record", type=RECORD_ID, help="Show the versions of this record, like '#12:5'.")
@click.option("--limit", type=click.IntRange(1), default=20, metavar="N", help="The newest so many.  [default: 20]")
@add_source_options
@add_source_cluster_option
@pass_output
def show_history(output: Output, /, repository: str, coordinator: str, source_cluster: str, **options: Any) -> None:
    """List the statements that have changed a database, the newest last.

    $ quiesce history --database shop --since 09:45 --min-records 100

    It needs continuous backup. `quiesce undo` and `--before` take the id of a statement.
    """
    filters = {name: value for name, value in options.items() if value is not None}
    if is_repository_address(repository):
        history = _read_repository(repository, source_cluster, **filters)
    elif source_cluster:
        raise click.UsageError(
            "--source-cluster needs --repository with an address. A coordinator shows its own cluster."
        )
    else:
        history = connect_coordinator(coordinator).snapshot_records.get_history(repository=repository, **filters)
    for warning in history.warnings:
        output.print_message(f"Warning: {warning}")
    if history.more:
        kind = "versions" if history.versions else "statements"
        output.print_message(f"There are earlier {kind}. Use --until, other filters, or --limit.")
    (_print_versions if "record" in filters else _print_statements)(output, history)


def _read_repository(
    address: str, source_cluster: str, record: RID | None = None, **filters: Any
) -> GetHistoryResponse:
    # Imported here, because a call to the coordinator does not need them.
    from quiesce_core.recovery.history import open_only_archive, read_history
    from quiesce_core.repository import open_repository

    request = GetHistoryRequest(record=None if record is None else record.to_proto(), **filters)
    return read_history(open_only_archive(open_repository(address), source_cluster), request)


def _print_statements(output: Output, history: GetHistoryResponse) -> None:
    statements = history.statements[::-1]
    rows = [
        (
            format_statement_id(statement.id),
            format_time(statement.first_ms),
            str(ChangePosition.from_message(statement.first)),
            statement.user or "-",
            statement.created,
            statement.updated,
            statement.deleted,
            statement.description,
        )
        for statement in statements
    ]
    columns = ("statement", "time", "position", "user", ">created", ">updated", ">deleted", "change")
    entries = [statement_to_json(entry) | fields_to_json(entry, "description", "fields") for entry in statements]
    json_form = {"statements": entries, "more": history.more}
    output.print_table(columns, rows, json_form, wide=("position", "created", "updated", "deleted"))


def _print_versions(output: Output, history: GetHistoryResponse) -> None:
    versions = history.versions[::-1]
    rows = [
        (
            str(version.version or "-"),
            format_time(version.time_ms),
            str(ChangePosition.from_message(version.position)),
            format_statement_id(version.statement_id) if version.statement_id else "-",
            version.user or "-",
            _describe_version(version),
        )
        for version in versions
    ]
    columns = (">version", "time", "position", "statement", "user", "change")
    json_form = {"versions": list(map(_version_to_json, versions)), "more": history.more}
    output.print_table(columns, rows, json_form, wide=("position",))


def _describe_version(version: RecordVersion) -> str:
    fields = ", ".join(format_field_changes(version, is_whole=version.event != RecordVersion.EVENT_UPDATED))
    if version.event == RecordVersion.EVENT_UPDATED:
        return fields or "written with the same values"
    event = "in snapshot" if version.event == RecordVersion.EVENT_FOUND else fields_to_json(version, "event")["event"]
    return f"{event} with {fields}" if fields else event


def _version_to_json(version: RecordVersion) -> dict[str, Any]:
    return {
        **fields_to_json(version, "event", "version", "time_ms", "user"),
        "position": str(ChangePosition.from_message(version.position)),
        "statement": format_statement_id(version.statement_id) if version.statement_id else None,
        **field_changes_to_json(version),
        # As text, because a number may have more digits than a JSON parser keeps.
        "body": version.body.decode() or None,
    }
