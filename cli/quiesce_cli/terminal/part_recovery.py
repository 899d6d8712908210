"""Options and output for partial recoveries and undos.

A "part" is a subset of a database, selected with `quiesce recover --class` or `--record`. `quiesce undo` produces the
same kind of report (`PartReport`), so its plans and results are also formatted here.
"""

from collections.abc import Callable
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
    RECORD_ACTION_REVERT,
    PartReport,
    PlannedRecord,
    PlannedSchemaChange,
    RecoverRequest,
    RecoverySelection,
    SchemaViolation,
)
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.options import COUNT, ParsedValue

NOT_ATOMIC = "This requires several writes, so it is not atomic: clients can see partially applied changes."
# In text output, the fields of a recreated or deleted record are truncated to this length. JSON output shows more.
_WHOLE_RECORD_CHARACTERS = 100


def _parse_record_id(text: str) -> RID:
    # The `#` is optional, because a shell treats an unquoted `#` as the start of a comment.
    try:
        rid = RID("#" + text.removeprefix("#"))
    except InvalidRequest:
        rid = None
    if rid is None or min(rid.parts) < 0:
        raise ValueError(f"`{text}` is not a record id; expected a value such as '#12:3'")
    return rid


RECORD_ID = ParsedValue("id", _parse_record_id)
ON_CONFLICT = click.Choice(["fail", "skip", "overwrite"])
add_steps_option = click.option(
    "--allow-steps",
    is_flag=True,
    help="Fall back to several transactions if a single transaction keeps conflicting with other clients' writes.",
)


def add_part_options[Decorated: Callable[..., Any]](command: Decorated) -> Decorated:
    """Add the options for recovering only part of a database. `parse_part_options` validates their values."""
    options = (
        click.option(
            "--class",
            "classes",
            multiple=True,
            metavar="NAME",
            help="Recover only this class and its subclasses, even if they were dropped. Can be repeated.",
        ),
        click.option(
            "--where",
            metavar="CONDITION",
            help="With --class, recover only records that match this SQL condition in the snapshot.",
        ),
        click.option(
            "--record",
            "records",
            type=RECORD_ID,
            multiple=True,
            help="Recover only the record with this id, such as '#12:3'. Can be repeated.",
        ),
        click.option(
            "--with-links",
            type=COUNT,
            metavar="DEPTH",
            help="Also recover missing records that the selected records link to, up to DEPTH links away.",
        ),
        click.option(
            "--on-conflict",
            type=ON_CONFLICT,
            help="How to handle records that conflict with the live data.  [default: fail]",
        ),
        add_steps_option,
        click.option(
            "--force",
            is_flag=True,
            help="Finish an interrupted recovery even if that could revert what clients have changed since it began.",
        ),
    )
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
    """Validate the options of `quiesce recover`, and return them as keyword arguments for `Recoveries.run`.

    Without --class or --record, the whole database is recovered, and options for partial recovery are rejected.
    """
    if where is not None and not (classes and where.strip()):
        raise click.UsageError("--where requires --class and a non-empty condition.")
    if not classes and not records:
        if with_links is not None or on_conflict is not None or other_options["allow_steps"]:
            raise click.UsageError(
                "--allow-steps, --with-links and --on-conflict apply only to partial recovery. Add --class or --record."
            )
        return other_options
    if other_options["replace"]:
        raise click.UsageError(
            "--replace applies only to a whole database. With --class or --record, use --on-conflict overwrite."
        )
    return {
        **other_options,
        "classes": classes,
        "where": where,
        "records": records,
        "with_links": with_links or 0,
        "on_conflict": on_conflict or "fail",
    }


def format_field_change(name: str, before: str, after: str, *, is_whole: bool) -> str:
    """Describe a changed field as `name: old -> new`. A value is empty if the field is missing.

    Set `is_whole` if the whole record is created or deleted. The field is then shown with its only value.
    """
    if is_whole:
        return f"{name}: {before or after}"
    return f"{name}: {before or '(nothing)'} -> {after or '(nothing)'}"


def format_field_changes(record: PlannedRecord | RecordVersion, *, is_whole: bool) -> list[str]:
    """Describe the changed fields of a record: see `format_field_change`."""
    changes = []
    for field in record.fields:
        # A coordinator of 0.7.0 sends only JSON.
        before = field.before_text or field.before
        after = field.after_text or field.after
        changes.append(format_field_change(field.name, before, after, is_whole=is_whole))
    if record.more_fields:
        changes.append(f"and {format_amount(record.more_fields, 'more fields')}")
    return changes


def format_planned_record(record: PlannedRecord) -> str:
    """Describe the planned change to one record in a single line."""
    is_whole = record.action in (RECORD_ACTION_PUT_BACK, RECORD_ACTION_DELETE)
    fields = ", ".join(format_field_changes(record, is_whole=is_whole))
    if is_whole and len(fields) > _WHOLE_RECORD_CHARACTERS:
        fields = fields[:_WHOLE_RECORD_CHARACTERS] + "…"
    details = filter(None, (record.detail, fields))
    action = format_enum(record, "action")
    return escape_to_single_line(f"{action:9}  {RID.from_proto(record.id)} {record.class_name}  {', '.join(details)}")


def format_planned_schema_change(change: PlannedSchemaChange) -> str:
    """Describe what an undo does with one class, property or index in a single line."""
    action = "schema" if change.action == RECORD_ACTION_REVERT else format_enum(change, "action")
    detail = f": {change.detail}" if change.detail else ""
    records = f" ({format_amount(change.records, 'records')})" if change.HasField("records") else ""
    return escape_to_single_line(f"{action:9}  {change.description}{records}{detail}")


def format_violation(violation: SchemaViolation) -> str:
    """Describe a record that violates the schema which an undo restores, in a single line."""
    return escape_to_single_line(
        f"violation  {RID.from_proto(violation.id)} {violation.class_name}  {violation.detail}"
    )


def changes_anything(part: PartReport) -> bool:
    """Return whether a partial recovery writes any records or changes the schema."""
    record_counts = (part.put_back, part.overwritten, part.relinked, part.reverted, part.deleted)
    return any((*record_counts, part.created_class_count, part.schema_changes, part.finishes_undo))


def format_source(request: RecoverRequest) -> str:
    """Return where the records of a recovery come from, such as `from snapshot ID`."""
    if request.HasField("point"):
        return f"from {format_point(request.point)}"
    return f"from snapshot {request.snapshot_id}"


def describe_part(job: Job, *, lists_skipped: bool = False) -> str:
    """Describe the result of a partial recovery or an undo, or its plan if the job is a dry run.

    A partial recovery restores selected classes or records instead of a whole database. The first line is a complete
    summary that can be shown on its own. With `lists_skipped`, skipped records are also listed individually.
    """
    request = job.recovery.request
    report = job.recovery.report
    part = report.part
    is_undo = request.HasField("undo")

    lines = _describe_undo(job) if is_undo else _describe_selection(job)
    has_changes = bool(report.records or part.schema_changes)
    if has_changes and not request.dry_run:
        manner = "in one atomic write" if part.atomic else "in steps, not atomically"
        lines.insert(1, f"The changes were applied {manner}.")
    elif has_changes and not part.atomic:
        # In a plan, the warning goes on the first line, so that it appears even if only the summary is shown.
        lines[0] += f" {NOT_ATOMIC}"

    if job.attempts > 1:
        lines.append("The job was interrupted and restarted. These numbers cover only its last attempt.")
    if skipped := _format_amounts({"schema changes": part.skipped_schema_changes, "records": part.skipped}):
        lines.append(f"Skipped because of conflicts: {skipped}.")
    if lists_skipped:
        skipped_changes = part.listed_schema_changes[: part.skipped_schema_changes]
        lines += map(format_planned_schema_change, skipped_changes)
        lines += map(format_planned_record, part.skipped_records)
        # `omitted` counts edges that were left out because they would be broken. They share the truncated list.
        unlisted_count = part.skipped + part.omitted - len(part.skipped_records)
        unlisted_count += part.skipped_schema_changes - len(skipped_changes)
        if unlisted_count:
            lines.append(f"And {unlisted_count:,} more. Rerun the command with `--dry-run` to list them all.")
    if part.violations:
        lines.append(
            f"Warning: the old schema is violated by {format_amount(part.violations, 'records')}, which the undo keeps."
        )
    if lists_skipped:
        lines += map(format_violation, part.listed_violations)
        if unlisted_count := part.violations - len(part.listed_violations):
            lines.append(f"And {unlisted_count:,} more. Rerun the command with `--dry-run` to list them all.")
    if part.violations_incomplete:
        lines.append("Warning: the undo is complete, but its search for records that violate the old schema failed.")
    if is_undo and report.statement_id:
        lines.append(f"To undo this: quiesce undo {format_statement_id(report.statement_id)}")
    return "\n".join(lines)


def _describe_selection(job: Job) -> list[str]:
    """Return a summary line for the recovery of selected classes or records, followed by any remarks."""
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
        verb = "This recovers" if request.dry_run else "Recovered"
        summary = f"{verb} {format_amount(job.recovery.report.records, 'records')} of {source}"
        counts = _format_counts({"put back": part.put_back, "overwritten": part.overwritten, "relinked": part.relinked})
        first_line = f"{summary}: {counts}." if counts else f"{summary}."
    return [first_line, *_list_remarks(part)]


def _format_counts(counts_by_action: dict[str, int]) -> str:
    """Return a string such as `3 put back, 1 relinked`, omitting zero counts."""
    return ", ".join(f"{count:,} {action}" for action, count in counts_by_action.items() if count)


def _format_amounts(counts_by_unit: dict[str, int]) -> str:
    """Return a string such as `1 schema change and 3 records`, omitting zero counts."""
    return " and ".join(format_amount(count, unit) for unit, count in counts_by_unit.items() if count)


def _list_remarks(part: PartReport) -> list[str]:
    """Return the notices and warnings that follow the summary when selected classes or records are recovered."""
    remarks = []
    if part.created_class_count:
        unnamed_count = part.created_class_count - len(part.created_classes)
        names = ", ".join(part.created_classes)
        if unnamed_count:
            names += f", and {unnamed_count:,} more"
        remarks.append(f"These dropped classes are recreated with their properties and indexes: {names}.")
    if part.written_since:
        records = format_amount(part.written_since, "records")
        remarks.append(f"This continues an unfinished recovery. Changes made to {records} since then are kept.")
    if part.omitted:
        remarks.append(
            f"Warning: {format_amount(part.omitted, 'edges')} omitted to avoid broken edges. If the vertex at the "
            "other end is missing, use `--with-links 1` to recover it."
        )
    if part.dangling_links:
        remarks.append(
            f"Warning: {format_amount(part.dangling_links, 'links')} to missing records. Use `--with-links DEPTH` to "
            "recover these records too, if they exist in the snapshot."
        )
    return remarks


def _describe_undo(job: Job) -> list[str]:
    """Return the summary of an undo job or its dry run, followed by warnings about skipped and later changes."""
    request = job.recovery.request
    part = job.recovery.report.part
    lines = _summarise_undo(job)

    # Only stored jobs of versions up to 0.7.0 have this field.
    if schema_ids := request.undo.resolved.schema_ids:
        lines.append(f"Skipped schema changes: {', '.join(map(format_statement_id, schema_ids))}.")
    if part.overwritten:
        lines.append(f"Warning: later writes to {format_amount(part.overwritten, 'records')} are lost.")
    if part.dangling_links:
        lines.append(f"Warning: {format_amount(part.dangling_links, 'links')} to missing records.")
    if part.written_since or part.others_written_since:
        counts = f"{part.written_since:,} of the affected records"
        # Only a dry run counts the other records of the database, and it stops counting at a limit.
        if request.dry_run:
            qualifier = "at least " if part.others_written_since >= UNDO_OTHER_RECORDS else ""
            counts += f", and {qualifier}{format_amount(part.others_written_since, 'other records')}"
        lines.append(f"Modified since then: {counts}. Undo does not correct values derived from the wrong data.")
    return lines


def _summarise_undo(job: Job) -> list[str]:
    """Return a line with the statements that an undo job reverts and the number of records that it changes.

    A dry run gets a second line that shows when the statements ran, and as which user.
    """
    request = job.recovery.request
    report = job.recovery.report
    part = report.part
    undo = request.undo.resolved
    statements = undo.total
    # A stored job may list its ids without a count.
    count = undo.count or len(undo.ids)
    is_single = count == 1

    subject = f"statement {format_statement_id(statements.id)}" if is_single else f"{count:,} statements"
    subject += f" in `{statements.database}`"
    # An undo that writes anything gets a statement id of its own.
    changes_nothing = not (report.records or part.schema_changes or report.statement_id or part.finishes_undo)
    if changes_nothing:
        outcome = "Nothing can be undone" if part.skipped or part.skipped_schema_changes else "Nothing to undo"
        return [f"{outcome} for {subject}."]

    changes = format_amount(report.records, "records")
    counts = {"reverted": part.reverted, "put back": part.put_back, "deleted": part.deleted, "relinked": part.relinked}
    if breakdown := _format_counts(counts):
        changes += f" ({breakdown})"
    if part.schema_changes:
        changes += f" and {format_amount(part.schema_changes, 'parts')} of the schema"
    if not request.dry_run:
        return [f"Undid {subject}, and changed {changes}."]

    if is_single:
        origin = f"The statement ran at {format_time(statements.first_ms)}"
    else:
        origin = f"The statements ran from {format_time(statements.first_ms)} to {format_time(statements.last_ms)}"
    if statements.user:
        origin += f", as user {statements.user}"
    return [f"This undoes {subject}, and changes {changes}.", f"{origin}."]


def format_selection(selection: RecoverySelection) -> str:
    """Describe the selected classes and records in one line. Return an empty string for a whole database."""
    classes = ", ".join(selection.classes)
    if selection.where:
        classes += f" where {selection.where}"
    records = format_amount(len(selection.records), "record ids") if selection.records else ""
    return escape_to_single_line("; ".join(filter(None, (classes, records))))
