"""quiesce snapshots diff: compares a database at a recovery point with another point, or with the live data."""

from contextlib import ExitStack
from typing import Any

import click

from quiesce import models
from quiesce.client import Client
from quiesce.client.coordinator.snapshot_records import ServedDatabase
from quiesce.errors import ArchiveNotCurrent, DatabasesDiffer
from quiesce.records.schema import Schema
from quiesce.sql.point_queries import PointView
from quiesce.text import escape_to_single_line, format_amount
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.json_forms import to_json_form
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.options import names_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.part_recovery import format_field_change
from quiesce_cli.terminal.source.options import add_point_options, add_source_options
from quiesce_cli.terminal.source.point import OpenedPoint, Source, print_origin
from quiesce_cli.terminal.source.routes import open_point
from quiesce_cli.terminal.target import cluster_option, find_credentials, get_long_timeout_s, resolve_addresses
from quiesce_core.records.display import ChangeTexts
from quiesce_core.recovery.diff import (
    ChangeKind,
    DatabaseDiff,
    RecordDifference,
    classify_difference,
    field_to_json,
    format_schema_values,
    open_current_state,
)
from quiesce_core.schema.security import describe_withheld_classes

_SIGNS: dict[ChangeKind, str] = {"added": "+", "removed": "-", "changed": "~"}


@click.command(name="diff")
@click.argument("snapshot", type=NAME_OR_FILE, required=False, shell_complete=complete_snapshots)
@click.argument("other", type=NAME_OR_FILE, required=False, shell_complete=complete_snapshots)
@click.option(
    "--database", required=True, shell_complete=complete_databases, metavar="NAME", help="Database to compare."
)
@names_option("--class", "classes", help="Compare only this class and its subclasses. Can be repeated.")
@click.option("--records", is_flag=True, help="List each record that differs.")
@click.option("--fields", is_flag=True, help="List each record that differs, including the field values.")
@click.option("--full", is_flag=True, help="Compare every record of the live database, instead of using the archive.")
@add_point_options
@add_source_options
@cluster_option
@pass_output
def run_diff(
    output: Output,
    snapshot: str | None,
    other: str | None,
    targets: list[RecoveryTarget],
    database: str,
    classes: tuple[str, ...],
    records: bool,
    fields: bool,
    full: bool,
    source: Source,
    cluster: str | None,
) -> None:
    """Show what changed since a snapshot or a point in time.

    $ quiesce snapshots diff latest --database shop

    SNAPSHOT is a snapshot id, a label, `latest`, or a snapshot file. It is compared with the snapshot OTHER, or with
    the live database if you omit OTHER. Records are matched by id, and differences in the version number alone are
    ignored.

    If continuous backup covers the time since SNAPSHOT, the comparison with the live database waits for the archive,
    and reads only what changed. Otherwise, it reads all records.

    To compare a point in time with the live database, use --at or --before. Add SNAPSHOT to compare that snapshot
    with the point in time instead.

    The exit code is 0 if nothing differs, and 11 otherwise.
    """
    sides = [source.select(name) for name in (snapshot, other) if name is not None]
    sides += (source.select(None, target) for target in targets)
    if not 1 <= len(sides) <= 2:
        raise click.UsageError("Specify one or two recovery points to compare, using SNAPSHOT, --at or --before.")
    if full and len(sides) == 2:
        raise click.UsageError("--full applies only to a comparison with the live database.")

    with ExitStack() as stack:
        before = stack.enter_context(open_point(sides[0], database))
        print_origin(output, before.origin, before.point)
        if len(sides) == 2:
            # Resolve identical arguments only once, because the meaning of `latest` may change in between.
            after_source = before.exact_source if sides[0] == sides[1] else sides[1]
            after = stack.enter_context(open_point(after_source, database))
            print_origin(output, after.origin, after.point)
            diff = DatabaseDiff(PointView(before.database), PointView(after.database), classes)
            after_text = str(after)
            after_json = after.identify() | {"origin": after.origin}
            method = ""
        else:
            # Compare with the live database. Option parsing skips the default for --cluster if --repository is an
            # address, because reading a repository directly needs no cluster. Look the default up now.
            cluster = cluster or resolve_addresses(click.get_current_context(), "cluster")
            client = stack.enter_context(
                Client(cluster, timeout=get_long_timeout_s(), follow_primary=False, **find_credentials(cluster))
            )
            current = open_current_state(
                None if full else lambda: _open_archived_state(client, before),
                lambda: stack.enter_context(client.raw.open_view(database)),
            )
            diff = DatabaseDiff(PointView(before.database), current.view, classes)
            after_text = "now"
            after_json = {
                "snapshot": None,
                "cluster_id": client.cluster_id or "",
                "exists": current.view is not None,
                "method": "archive" if current.point else "full",
                "point": to_json_form(current.point) if current.point else None,
            }
            method = translate_arguments(current.describe_method()) if current.view else ""

        output.print_message(f"Database `{database}`, from {before} to {after_text}.")
        if method:
            output.print_message(method)
        is_live_database_missing = not after_json.get("exists", True)
        if is_live_database_missing:
            output.print_message(f"Database `{database}` does not currently exist in the cluster.")
        elif not diff.is_same_database or before.snapshot.cluster_id != after_json["cluster_id"]:
            output.print_message(
                "Note: the database was replaced or belongs to another cluster, "
                "so records with the same id may be unrelated."
            )
        if diff.omitted_classes:
            output.print_message(f"Note: {describe_withheld_classes(diff.omitted_classes)}.")
        # Iterate even if no records are printed, because this computes the counts for the summary.
        for difference in diff.iter_records():
            if records or fields:
                _print_record(output, difference, diff.display_schema, with_fields=fields)

    before_json = before.identify() | {"origin": before.origin}
    _print_summary(output, diff, {"database": database, "before": before_json, "after": after_json})
    if diff.total:
        raise DatabasesDiffer(database=database, count=diff.total)


def _open_archived_state(client: Client, before: OpenedPoint) -> ServedDatabase:
    """Open the current state of the database through the coordinator, which knows where the archive is."""
    database = before.database.definition.name
    # This call also reveals the id of the cluster, which the options could combine with another cluster's coordinator.
    client.raw.get_definition(database)
    if client.cluster_id != before.snapshot.cluster_id:
        raise ArchiveNotCurrent(detail="the earlier state belongs to another cluster")
    addresses = before.source.coordinator or resolve_addresses(click.get_current_context(), "coordinator")
    since = models.ReadableSnapshot.from_proto(before.snapshot)
    return connect_coordinator(addresses).snapshot_records.open_current(database, since)


def _print_record(output: Output, difference: RecordDifference, schema: Schema, *, with_fields: bool) -> None:
    if output.structured:
        json_form = {"change": difference.change, "rid": str(difference.rid), "class": difference.class_name}
        details = {"fields": list(map(field_to_json, difference.list_fields()))} if with_fields else {}
        output.print_document({"type": "record", **json_form, **details})
        return
    lines = [f"{_SIGNS[difference.change]} {difference.rid} {difference.class_name}"]
    for path, texts in difference.format_fields(schema) if with_fields else ():
        lines.append(f"    {_format_field(output, path, texts, is_whole=difference.change != 'changed')}")
    output.print_text("\n".join(map(escape_to_single_line, lines)))


def _format_field(output: Output, path: str, texts: ChangeTexts, *, is_whole: bool = False) -> str:
    before, after = texts if output.output_format == "wide" else texts.shorten()
    return format_field_change(path, before, after, is_whole=is_whole)


def _print_summary(output: Output, diff: DatabaseDiff, sides: dict[str, Any]) -> None:
    """Print the schema differences, the record counts per class, and the totals."""
    json_form = diff.summarize()
    if output.structured:
        output.print_result(sides | json_form, "")
        return
    for difference in diff.schema:
        line = f"{_SIGNS[classify_difference(difference)]} {difference.kind} {difference.name}"
        if difference.path:
            line += f": {_format_field(output, difference.path, format_schema_values(difference))}"
        output.print_text(escape_to_single_line(line))

    rows = [row for row in diff.counts.values() if row.differences or output.output_format == "wide"]
    if rows:
        counts: list[Column[Any]] = [Column(name, right=True) for name in ("before", "after", *_SIGNS)]
        output.print_rows(rows, [Column("class", "name"), *counts], {})
    summary = ", ".join(f"{json_form[name]:,} {name}" for name in (*_SIGNS, "unchanged"))
    output.print_text(f"Records: {summary}. Schema: {format_amount(len(diff.schema), 'changes')}.")
