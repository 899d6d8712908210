"""The options of `quiesce recover` that select a part of a database, and how the changes of a part are shown."""

from __future__ import annotations

from typing import Any

import click

from quiesce.errors import InvalidRequest
from quiesce.records import RID
from quiesce.records.recovery_target import format_point
from quiesce.text import escape_to_single_line, format_amount
from quiesce.v1.recovery_pb2 import (
    RECORD_ACTION_PUT_BACK,
    OnConflict,
    PartReport,
    PlannedRecord,
    RecoverRequest,
    Recovery,
    RecoverySelection,
)
from quiesce_tools.cli.options import COUNT, Decorated, ParsedValue
from quiesce_tools.json_forms import fields_to_json, parse_enum_value

NOT_ATOMIC = "This is too much for one write, so it is not atomic: clients will see the records come back in steps."


def _parse_record_id(text: str) -> RID:
    # A shell takes an unquoted `#` for the start of a comment, so it may be left out.
    try:
        rid = RID.parse("#" + text.removeprefix("#"))
    except InvalidRequest:
        rid = None
    if rid is None or min(rid) < 0:
        raise ValueError(f"`{text}` is not a record id; an example is '#12:3'")
    return rid


def add_part_options(command: Decorated) -> Decorated:
    """Add the options that `parse_part_options` takes."""
    options = (
        click.option(
            "--class", "classes", multiple=True, metavar="NAME",
            help="Only this class and its sub-classes, even if dropped. Repeatable.",
        ),
        click.option(
            "--where", metavar="CONDITION", help="Only its records that met this SQL condition in the snapshot."
        ),
        click.option(
            "--record", "records", type=ParsedValue("id", _parse_record_id), multiple=True,
            help="Only this record, like '#12:3'. Repeatable.",
        ),
        click.option(
            "--with-links", type=COUNT, metavar="DEPTH", help="Also the missing records that they link to."
        ),
        click.option(
            "--on-conflict", type=click.Choice(["fail", "skip", "overwrite"]),
            help="For records that exist and differ.  [default: fail]",
        ),
    )  # fmt: skip
    for option in reversed(options):
        command = option(command)
    return command


def parse_part_options(
    classes: tuple[str, ...],
    where: str | None,
    records: tuple[RID, ...],
    with_links: int | None,
    on_conflict: str | None,
    **other_options: Any,
) -> dict[str, Any]:
    """Return all options of the command as the arguments of `Recoveries.run`."""
    if where is not None and not (classes and where.strip()):
        raise click.UsageError("--where needs a condition, and --class for the records that it is tested on.")
    if not classes and not records:
        if with_links is not None or on_conflict is not None:
            raise click.UsageError("--with-links and --on-conflict are for a part. Add --class or --record.")
        return other_options
    if other_options["replace"]:
        raise click.UsageError("--replace is for a whole database. For a part, use --on-conflict overwrite.")
    return {
        **other_options,
        "classes": classes,
        "where": where,
        "records": records,
        "with_links": with_links or 0,
        "on_conflict": parse_enum_value(OnConflict.DESCRIPTOR, on_conflict or "fail"),
    }


def planned_record_to_json(record: PlannedRecord) -> dict[str, Any]:
    """Return a change of a dry run in its JSON form."""
    return {
        "id": str(RID.from_proto(record.id)),
        "class": record.class_name,
        **fields_to_json(record, "action", "detail"),
        "fields": [fields_to_json(field, "name", "before", "after") for field in record.fields],
        "more_fields": record.more_fields,
    }


def format_planned_record(record: PlannedRecord) -> str:
    """Return a change of a dry run as one line."""
    details = [record.detail] if record.detail else []
    for field in record.fields:
        before = "" if record.action == RECORD_ACTION_PUT_BACK else f"{field.before or '(missing)'} -> "
        details.append(f"{field.name}: {before}{field.after or '(missing)'}")
    if record.more_fields:
        details.append(f"and {format_amount(record.more_fields, 'more fields')}")
    action = fields_to_json(record, "action")["action"]
    return escape_to_single_line(f"{action:9}  {RID.from_proto(record.id)} {record.class_name}  {', '.join(details)}")


def changes_anything(part: PartReport) -> bool:
    """Return whether the recovery of a part writes records, or creates classes."""
    return any((part.put_back, part.overwritten, part.relinked, part.created_class_count))


def format_source(request: RecoverRequest) -> str:
    """Return where the records of a recovery come from, such as `from snapshot ID`."""
    return (
        f"from {format_point(request.point)}" if request.HasField("point") else f"from snapshot {request.snapshot_id}"
    )


def describe_part(recovery: Recovery) -> str:
    """Return what the recovery of a part would do, or has done. The first line has all that a user must know."""
    request, part = recovery.request, recovery.report.part
    source = f"`{recovery.report.database}` {format_source(request)}"
    if not part.selected and not changes_anything(part):
        return f"Nothing to recover in {source}: no record matches the selection."
    if not changes_anything(part):
        first_line = (
            f"Nothing to recover in {source}: {format_amount(part.selected, 'records')} selected, none changed."
        )
    else:
        counts = ((part.put_back, "put back"), (part.overwritten, "overwritten"), (part.relinked, "relinked"))
        changes = [f"{count:,} {action}" for count, action in counts if count]
        first_line = (
            f"{'This recovers' if request.dry_run else 'Recovered'} "
            f"{format_amount(recovery.report.records, 'records')} of {source}"
            + (f": {', '.join(changes)}." if changes else ".")
            + (f" {NOT_ATOMIC}" if request.dry_run and not part.atomic else "")
        )
    return "\n".join([first_line, *_list_remarks(part)])


def _list_remarks(part: PartReport) -> list[str]:
    remarks = []
    if part.created_class_count:
        unnamed_count = part.created_class_count - len(part.created_classes)
        names = ", ".join(part.created_classes) + (f", and {unnamed_count:,} more" if unnamed_count else "")
        remarks.append(f"Dropped classes that come back, with their properties and indexes: {names}.")
    if part.skipped:
        remarks.append(f"Skipped because of differences: {format_amount(part.skipped, 'records')}.")
    if part.omitted:
        remarks.append(
            f"Warning: {format_amount(part.omitted, 'edges')} omitted, to leave no edge broken. If the other end is "
            "missing, `--with-links 1` brings it back."
        )
    if part.dangling_links:
        remarks.append(
            f"Warning: {format_amount(part.dangling_links, 'links')} to missing records. `--with-links DEPTH` brings "
            "back those that the snapshot has."
        )
    return remarks


def part_to_json(part: PartReport) -> dict[str, Any]:
    """Return the report of a part in its JSON form."""
    return fields_to_json(part, *(field.name for field in part.DESCRIPTOR.fields))


def selection_to_json(request: RecoverRequest) -> dict[str, Any]:
    """Return the part that a request selects in its JSON form."""
    return {
        **fields_to_json(request.selection, "classes", "where", "with_links"),
        "records": [str(RID.from_proto(rid)) for rid in request.selection.records],
        "on_conflict": fields_to_json(request, "on_conflict")["on_conflict"] if request.on_conflict else "fail",
    }


def format_selection(selection: RecoverySelection) -> str:
    """Return a part in one line. The text is empty for a whole database."""
    classes = ", ".join(selection.classes) + (f" where {selection.where}" if selection.where else "")
    records = format_amount(len(selection.records), "record ids") if selection.records else ""
    return escape_to_single_line("; ".join(filter(None, (classes, records))))
