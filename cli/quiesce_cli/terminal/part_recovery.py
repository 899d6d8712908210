"""The options of `quiesce recover` that select a part of a database, and how parts and undos are shown."""

from __future__ import annotations

from typing import Any

import click

from quiesce.errors import InvalidRequest
from quiesce.limits import UNDO_OTHER_RECORDS
from quiesce.records import RID
from quiesce.records.changes import format_statement_id
from quiesce.records.recovery_target import format_point
from quiesce.text import escape_to_single_line, format_amount, format_time
from quiesce.v1.history_pb2 import RecordVersion
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.recovery_job_pb2 import (
    RECORD_ACTION_DELETE,
    RECORD_ACTION_PUT_BACK,
    PartReport,
    PlannedRecord,
    RecoverRequest,
    RecoverySelection,
)
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.options import COUNT, Decorated, ParsedValue

NOT_ATOMIC = "This takes several writes, so it is not atomic: clients will see the records change in steps."
# A line of a plan shows so much of a record that appears or goes. JSON has more.
_WHOLE_RECORD_CHARACTERS = 100


def _parse_record_id(text: str) -> RID:
    # A shell takes an unquoted `#` for the start of a comment, so it may be left out.
    try:
        rid = RID("#" + text.removeprefix("#"))
    except InvalidRequest:
        rid = None
    if rid is None or min(rid.parts) < 0:
        raise ValueError(f"`{text}` is not a record id; an example is '#12:3'")
    return rid


RECORD_ID = ParsedValue("id", _parse_record_id)
ON_CONFLICT = click.Choice(["fail", "skip", "overwrite"])
add_steps_option = click.option("--allow-steps", is_flag=True, help="Write in steps if clients prevent one write.")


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
            "--record", "records", type=RECORD_ID, multiple=True,
            help="Only this record, like '#12:3'. Repeatable.",
        ),
        click.option(
            "--with-links", type=COUNT, metavar="DEPTH", help="Also the missing records that they link to."
        ),
        click.option(
            "--on-conflict", type=ON_CONFLICT,
            help="Rule for conflicts.  [default: fail]",
        ),
        add_steps_option,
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
        if with_links is not None or on_conflict is not None or other_options["allow_steps"]:
            raise click.UsageError(
                "--allow-steps, --with-links and --on-conflict are for a part. Add --class or --record."
            )
        return other_options
    if other_options["replace"]:
        raise click.UsageError("--replace is for a whole database. For a part, use --on-conflict overwrite.")
    return {
        **other_options,
        "classes": classes,
        "where": where,
        "records": records,
        "with_links": with_links or 0,
        "on_conflict": on_conflict or "fail",
    }


def format_field_changes(record: PlannedRecord | RecordVersion, *, is_whole: bool) -> list[str]:
    """Return a text for each changed field. `is_whole`: the record appears or goes, so each has one value."""
    texts = [
        f"{field.name}: {field.before or field.after}"
        if is_whole
        else f"{field.name}: {field.before or '(nothing)'} -> {field.after or '(nothing)'}"
        for field in record.fields
    ]
    return [*texts, f"and {format_amount(record.more_fields, 'more fields')}"] if record.more_fields else texts


def format_planned_record(record: PlannedRecord) -> str:
    """Return a change of a dry run as one line."""
    is_whole = record.action in (RECORD_ACTION_PUT_BACK, RECORD_ACTION_DELETE)
    fields = ", ".join(format_field_changes(record, is_whole=is_whole))
    if is_whole and len(fields) > _WHOLE_RECORD_CHARACTERS:
        fields = fields[:_WHOLE_RECORD_CHARACTERS] + "…"
    details = filter(None, (record.detail, fields))
    action = format_enum(record, "action")
    return escape_to_single_line(f"{action:9}  {RID.from_proto(record.id)} {record.class_name}  {', '.join(details)}")


def changes_anything(part: PartReport) -> bool:
    """Return whether the recovery of a part writes records, or creates classes."""
    return any((part.put_back, part.overwritten, part.relinked, part.reverted, part.deleted, part.created_class_count))


def format_source(request: RecoverRequest) -> str:
    """Return where the records of a recovery come from, such as `from snapshot ID`."""
    return (
        f"from {format_point(request.point)}" if request.HasField("point") else f"from snapshot {request.snapshot_id}"
    )


def describe_part(job: Job, *, lists_skipped: bool = False) -> str:
    """Return what the recovery of a part would do, or has done. The first line has all that a user must know."""
    request = job.recovery.request
    part = job.recovery.report.part
    lines = _describe_undo(job) if request.HasField("undo") else _describe_selection(job)
    if job.recovery.report.records and not request.dry_run:
        lines.insert(1, "It took one atomic write." if part.atomic else "It was written in steps, not atomically.")
    elif job.recovery.report.records and not part.atomic:
        lines[0] += f" {NOT_ATOMIC}"
    if job.attempts > 1:
        lines.append("The job was interrupted. These numbers are those of its last attempt.")
    if part.skipped:
        lines.append(f"Skipped because of conflicts: {format_amount(part.skipped, 'records')}.")
    if lists_skipped:
        lines += map(format_planned_record, part.skipped_records)
        if unlisted_count := part.skipped + part.omitted - len(part.skipped_records):
            lines.append(f"And {unlisted_count:,} more. The same command with `--dry-run` lists all.")
    if request.HasField("undo") and (statement_id := job.recovery.report.statement_id):
        lines.append(f"To undo this: quiesce undo {format_statement_id(statement_id)}")
    return "\n".join(lines)


def _describe_selection(job: Job) -> list[str]:
    request = job.recovery.request
    part = job.recovery.report.part
    source = f"`{job.recovery.report.database}` {format_source(request)}"
    if not part.selected and not changes_anything(part):
        return [f"Nothing to recover in {source}: no record matches the selection."]
    if not changes_anything(part):
        first_line = (
            f"Nothing to recover in {source}: {format_amount(part.selected, 'records')} selected, none changed."
        )
    else:
        counts = ((part.put_back, "put back"), (part.overwritten, "overwritten"), (part.relinked, "relinked"))
        changes = [f"{count:,} {action}" for count, action in counts if count]
        first_line = (
            f"{'This recovers' if request.dry_run else 'Recovered'} "
            f"{format_amount(job.recovery.report.records, 'records')} of {source}"
            + (f": {', '.join(changes)}." if changes else ".")
        )
    return [first_line, *_list_remarks(part)]


def _list_remarks(part: PartReport) -> list[str]:
    remarks = []
    if part.created_class_count:
        unnamed_count = part.created_class_count - len(part.created_classes)
        names = ", ".join(part.created_classes) + (f", and {unnamed_count:,} more" if unnamed_count else "")
        remarks.append(f"Dropped classes that come back, with their properties and indexes: {names}.")
    if part.written_since:
        records = format_amount(part.written_since, "records")
        remarks.append(f"This continues an unfinished recovery. The changes since then stay, in {records}.")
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


def _describe_undo(job: Job) -> list[str]:
    request = job.recovery.request
    part = job.recovery.report.part
    undo = job.recovery.request.undo.resolved
    total = undo.total
    is_single = len(undo.ids) == 1
    subject = f"statement {format_statement_id(total.id)}" if is_single else f"{len(undo.ids):,} statements"
    subject += f" in `{total.database}`"
    counts = {"reverted": part.reverted, "put back": part.put_back, "deleted": part.deleted, "relinked": part.relinked}
    changes = ", ".join(f"{count:,} {action}" for action, count in counts.items() if count)
    changes = format_amount(job.recovery.report.records, "records") + (f" ({changes})" if changes else "")
    if not (job.recovery.report.records or job.recovery.report.statement_id):
        lines = [f"Nothing {'can be undone' if part.skipped else 'to undo'} of {subject}."]
    elif request.dry_run:
        first = format_time(total.first_ms)
        last = format_time(total.last_ms)
        time = f"The statement is of {first}" if is_single else f"The statements are from {first} to {last}"
        author = f", by {total.user}" if total.user else ""
        lines = [f"This undoes {subject}, and changes {changes}.", f"{time}{author}."]
    else:
        lines = [f"Undid {subject}, and changed {changes}."]
    if undo.schema_ids:
        lines.append(f"Skipped changes of the schema: {', '.join(map(format_statement_id, undo.schema_ids))}.")
    if part.overwritten:
        lines.append(f"Warning: later writes are lost in {format_amount(part.overwritten, 'records')}.")
    if part.dangling_links:
        lines.append(f"Warning: {format_amount(part.dangling_links, 'links')} to missing records.")
    if part.written_since or part.others_written_since:
        others = f"{'at least ' * (part.others_written_since >= UNDO_OTHER_RECORDS)}{part.others_written_since:,}"
        lines.append(
            f"Records written later: {part.written_since:,} of these{f', and {others} elsewhere' * request.dry_run}. "
            "Values that were computed from wrong ones stay wrong."
        )
    return lines


def format_selection(selection: RecoverySelection) -> str:
    """Return a part in one line. The text is empty for a whole database."""
    classes = ", ".join(selection.classes) + (f" where {selection.where}" if selection.where else "")
    records = format_amount(len(selection.records), "record ids") if selection.records else ""
    return escape_to_single_line("; ".join(filter(None, (classes, records))))
