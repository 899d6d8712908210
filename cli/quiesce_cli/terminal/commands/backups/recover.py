"""quiesce recover: copies data from a backup into the running cluster.

A recovery covers either a whole database or a "part": selected classes or records. The command first makes a dry
run, whose result is called the plan, and asks the user to confirm it. `quiesce undo` and `quiesce jobs` reuse the
functions that confirm and display recoveries.
"""

import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from quiesce.errors import NotApplied, RecordsConflict, UndoConflict
from quiesce.records.changes import format_undone_statements
from quiesce.records.recovery_target import format_point
from quiesce.rpc.conversion import stream_protos
from quiesce.text import clock_ms, format_amount, format_exact_time, format_time
from quiesce.v1.jobs_pb2 import JOB_STATE_RUNNING, Job, JobProgress
from quiesce.v1.recoveries_pb2 import UploadResponse
from quiesce.v1.recovery_job_pb2 import (
    PartChanges,
    PlannedRecord,
    PlannedSchemaChange,
    RecoverRequest,
    RecoveryReport,
    SchemaViolation,
)
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.json_forms import format_enum, to_json_form
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.clients import create_coordinator, wait_for_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.encodings import NAME_OR_FILE
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, format_properties
from quiesce_cli.terminal.options import add_yes_option
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.part_recovery import (
    NOT_ATOMIC,
    add_part_options,
    changes_anything,
    describe_part,
    format_planned_record,
    format_planned_schema_change,
    format_selection,
    format_source,
    format_violation,
    parse_part_options,
)
from quiesce_cli.terminal.repository_options import coordinator_repository_option
from quiesce_cli.terminal.source.files import find_passphrase
from quiesce_cli.terminal.source.options import add_point_options, pass_source, policy_option
from quiesce_cli.terminal.source.point import Source, print_origin
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option
from quiesce_core.snapshot.origin import format_origin

# How many changes of a partial recovery are shown before the confirmation prompt.
_PREVIEWED_CHANGES = 10
_READ_RIGHT_NOTICE = "The records are not shown, because viewing them requires the `read` right."


@click.command(name="recover", cls=MutatingCommand)
@click.argument("snapshot", type=NAME_OR_FILE, required=False, shell_complete=complete_snapshots)
@click.option(
    "--database",
    required=True,
    shell_complete=complete_databases,
    metavar="NAME",
    help="Database to recover, as it is named in the backup.",
)
@click.option(
    "--as",
    "target_database",
    metavar="NAME",
    help="Recover into a database with this name (default: the original name).",
)
@click.option(
    "--replace", is_flag=True, help="Replace the existing database. The old database is renamed, not deleted."
)
@add_point_options
@policy_option("Recover from this policy's backups. SNAPSHOT defaults to its latest snapshot.")
@add_part_options
@coordinator_repository_option
@click.option("--dry-run", is_flag=True, help="Show what would be recovered, without changing anything.")
@click.option("--detach", is_flag=True, help="Start the recovery without waiting for it to finish.")
@add_yes_option
@coordinator_option
@pass_source
@pass_output
def recover_snapshot(
    output: Output, /, snapshot: str | None, targets: list[RecoveryTarget], source: Source, **options: Any
) -> None:
    """Recover a database or selected records from a backup into the running cluster.

    $ quiesce recover latest --database shop --as shop_yesterday

    SNAPSHOT is a snapshot id, a label, `latest`, or a snapshot file. A recovered database becomes visible only when it
    is complete. If you recover selected records, they keep their original ids, and no records are deleted.

    `latest` means the newest snapshot. It is refused if that would lose writes that continuous backup has, and the
    error shows the command that keeps them.

    The recovery runs as a background job, so Ctrl-C does not cancel it.
    """
    # An unset shell variable must not silently select the latest snapshot, or replace the original database.
    if "" in (snapshot, options["target_database"]):
        raise click.UsageError("SNAPSHOT and the value of --as must not be empty.")
    options["target_database"] = options["target_database"] or ""
    source = source.select(snapshot, *targets)
    run_recovery(output, source, source.file, **parse_part_options(**options))


def run_recovery(
    output: Output, source: Source, file: Path | None, *, dry_run: bool = False, detach: bool = False, **options: Any
) -> None:
    """Plan, confirm and run a recovery from a snapshot file, or from `source` if `file` is None.

    A recovery brings a database, or part of one, back into the running cluster. The coordinator does the work, so a
    file is first uploaded to it. `confirm_and_run` then starts two jobs: a dry run, whose result is the plan shown to
    the user, and the real recovery. `options` select what to recover, and are passed to both jobs.
    """
    options["source_cluster"] = source.source_cluster
    # Use a dedicated client, because the shared client would keep the upload alive until the console exits.
    with create_coordinator(source.coordinator) as coordinator:
        if file is not None:
            passphrase = _read_verified_passphrase(file, source.passphrase_file)
            # The coordinator keeps the file while this stream is open: until the client is closed.
            responses = coordinator.recoveries.upload(file, passphrase=passphrase)
            options["upload_id"] = _follow_upload(output, stream_protos(responses), file.stat().st_size)
        run = coordinator.recoveries.run

        def start_dry_run(change_limit: int) -> Iterator[JobProgress]:
            snapshot_id = "" if file else source.snapshot
            selection: dict[str, Any] = {"repository": source.repository, "policy": source.policy, "at": source.target}
            job = run(snapshot_id, **selection, dry_run=True, change_limit=change_limit, **options)
            return stream_protos(job.watch())

        def start_recovery(plan: Job) -> Iterator[JobProgress]:
            # Use the exact point that the user confirmed: `latest` or a time may resolve differently by now.
            request = plan.recovery.request
            target = RecoveryTarget(position=request.point.position) if request.HasField("point") else None
            # Clients may have written while the user was reading the prompt, so the job checks `latest` again.
            job = run(
                request.snapshot_id,
                repository=request.repository,
                at=target,
                protects_later_writes=request.protects_later_writes,
                **options,
            )
            return stream_protos(job.watch())

        confirm_and_run(output, start_dry_run, start_recovery, dry_run=dry_run, detach=detach)


def confirm_and_run(
    output: Output,
    start_dry_run: Callable[[int], Iterator[JobProgress]],
    start_job: Callable[[Job], Iterator[JobProgress]],
    *,
    dry_run: bool,
    detach: bool,
) -> None:
    """Preview a recovery or undo with a dry run, ask for confirmation, and then run it.

    Args:
        output: displays the preview, the prompt and the progress.
        start_dry_run: starts the dry run. Its argument is the number of changes to preview, or 0 for all.
        start_job: starts the real job. Its argument is the plan, which is the finished dry run.
        dry_run: stop after the preview.
        detach: return as soon as the real job has started.
    """
    change_limit = 0 if dry_run else _PREVIEWED_CHANGES
    preview = _ChangePreview(output, change_limit)
    try:
        dry_run_events = wait_for_coordinator(output, lambda: start_dry_run(change_limit))
        plan = _follow_events(output, dry_run_events, preview.show_changes)
    except NotApplied as error:
        # These errors refer to a list of records, which the coordinator only sends to users with the `read` right.
        if isinstance(error, RecordsConflict | UndoConflict) and not preview.has_shown_any:
            output.print_message(_READ_RIGHT_NOTICE)
        raise

    report = plan.recovery.report
    # True for an undo, or for a recovery of selected classes or records. False if a whole database is recovered.
    is_record_level = report.HasField("part")
    _print_job_origin(output, plan)
    if is_record_level and (report.records or report.part.schema_changes) and not preview.has_shown_any:
        output.print_message(_READ_RIGHT_NOTICE)
    if dry_run:
        output.print_result(plan, f"{describe_plan(plan)}\nDry run: nothing was changed.")
        return
    if is_record_level and not changes_anything(report.part):
        output.print_result(plan, describe_result(plan))
        return

    output.confirm_change(lambda: describe_plan(plan))
    # --yes skips the prompt, which would have included this warning.
    if output.confirmed and is_record_level and not report.part.atomic:
        output.print_message(NOT_ATOMIC)
    events = wait_for_coordinator(output, lambda: start_job(plan))
    if detach:
        job = next(events).job
        job.recovery.origin.CopyFrom(plan.recovery.origin)
        output.print_result(job, f"Recovery {job.id} is running. Follow it with: quiesce jobs show --watch {job.id}")
        return
    job = _follow_events(output, events)
    output.print_result(job, describe_result(job))


def _print_job_origin(output: Output, job: Job) -> None:
    request = job.recovery.request
    # The user did not choose the point of an undo, so its warnings would only confuse.
    has_target = request.HasField("point") and not request.HasField("undo")
    print_origin(output, job.recovery.origin, request.point if has_target else None)


def _read_verified_passphrase(path: Path, passphrase_file: Path | None) -> str:
    """Detect a truncated file or a wrong passphrase before the upload, and return the passphrase."""
    # Imported here, because `quiesce jobs` does not need it.
    from quiesce_core.repository.snapshots.snapshot_file import open_snapshot_file

    passphrase = find_passphrase(path, passphrase_file)
    open_snapshot_file(path, passphrase, check_packs=False)
    return passphrase


def _follow_upload(output: Output, responses: Iterator[UploadResponse], size_bytes: int) -> str:
    with output.show_progress("Upload", total=size_bytes, unit="bytes") as progress:
        while not (response := next(responses)).upload_id:
            progress.update(response.received)
    return response.upload_id


class _ChangePreview:
    """Prints the planned changes of a partial recovery.

    With a limit, only the first changes are printed, as messages. With a limit of 0 (--dry-run), all changes are
    printed as the command's result.
    """

    def __init__(self, output: Output, limit: int) -> None:
        self._output = output
        self._limit = limit
        self._record_count = 0
        self.has_shown_any = False

    def show_changes(self, changes: PartChanges) -> None:
        # All schema changes are shown, because a single one can affect a whole class.
        for change in changes.schema_changes:
            self.has_shown_any = True
            self._show("schema_change", change, format_planned_schema_change(change))
        for violation in changes.violations:
            self.has_shown_any = True
            self._show("violation", violation, format_violation(violation))
        for record in changes.records:
            self.has_shown_any = True
            self._record_count += 1
            if not self._limit or self._record_count <= self._limit:
                self._show("change", record, format_planned_record(record))
            elif self._record_count == self._limit + 1 and not self._output.structured:
                self._output.print_message("There are more changes. Use `--dry-run` to see all of them.")

    def _show(self, kind: str, change: PlannedRecord | PlannedSchemaChange | SchemaViolation, text: str) -> None:
        if not self._limit:
            self._output.print_item(kind, to_json_form(change), text)
        elif not self._output.structured:
            self._output.print_message(text)


def follow_recovery(output: Output, events: Iterator[JobProgress]) -> None:
    """Show the progress of a recovery whose plan was not shown, then print its origin and its result."""
    job = _follow_events(output, events)
    _print_job_origin(output, job)
    output.print_result(job, describe_result(job))


def _follow_events(
    output: Output,
    events: Iterator[JobProgress],
    on_changes: Callable[[PartChanges], None] = lambda _: None,
) -> Job:
    """Show the progress of a recovery or dry run, and return the job's final state.

    `on_changes` is called with each batch of planned changes that the job reports.
    """
    job = Job()
    try:
        with ExitStack() as stack:
            stages = StagedProgress(output, stack)
            waits = RepositoryWaitPrinter(output)
            for event in events:
                if event.HasField("changes"):
                    stages.complete()
                    on_changes(event.changes)
                if event.HasField("job"):
                    job = event.job
                waits.show(event.progress.repository_wait)
                if event.progress.unit:
                    progress = event.progress
                    stages.show_stage(event.step.capitalize(), progress.done, progress.total, progress.unit)
            stages.complete()
    except KeyboardInterrupt:
        # A recovery job outlives this command. A dry run does not, and has no id.
        if job.id and job.state == JOB_STATE_RUNNING:
            output.print_message(
                f"The recovery continues. Follow it with `quiesce jobs show --watch {job.id}`, or cancel it with "
                f"`quiesce jobs cancel {job.id}`."
            )
        raise
    return job


def describe_plan(plan: Job) -> str:
    """Describe what the recovery would do. The first line contains everything that the user needs to confirm it."""
    report = plan.recovery.report
    if report.HasField("part"):
        return describe_part(plan)
    text = f"This recovers {_describe_source(plan)} as database `{report.database}`."
    if report.whole_database.replaced_database:
        records = format_amount(report.whole_database.replaced_records, "records")
        text += f" The existing `{report.database}` contains {records}, and will be kept under another name."
    if users := ", ".join(report.whole_database.suspended_users):
        text += f" It is a different database, so replacing it suspends the grants of these users: {users}."
    if report.whole_database.can_undo_instead and (command := _format_undo_command(plan.recovery.request)):
        text += f" To revert only the changes since then, which is usually much faster, run `{command}` instead."
    return "\n".join([text, *_describe_missing_indexes(report)])


def _format_undo_command(request: RecoverRequest) -> str:
    """Return the undo that leads back to the state of a recovery, or "" if `--since` cannot express that state."""
    if request.at.time_ms:
        # The recovery point includes the changes of its own millisecond.
        period = ["--since", format_exact_time(request.at.time_ms + 1), "--until", format_exact_time(clock_ms())]
    elif request.at.name:
        period = ["--since", request.at.name]
    elif not request.HasField("point"):
        period = ["--since", request.snapshot_id]
    else:
        return ""
    repository = ["--repository", request.repository] if request.repository else []
    return shlex.join(["quiesce", "undo", *period, "--database", request.database, *repository])


def describe_result(job: Job) -> str:
    """Describe what a recovery did, and what the user should do next."""
    report = job.recovery.report
    if report.HasField("part"):
        return describe_part(job, lists_skipped=True)
    lines = [f"Recovered {_describe_source(job)} as database `{report.database}`."]
    if replaced := report.whole_database.replaced_database:
        lines.append(f"The replaced database was kept. To delete it: quiesce databases drop {shlex.quote(replaced)}")
        lines.append("If a policy backs it up first, deleting it can raise `records-lost` until you accept that loss.")
    if users := ", ".join(report.whole_database.suspended_users):
        lines.append(
            f"The grants of these users are now suspended: {users}. To give a user access to the recovered database, "
            "see `quiesce users update --help`."
        )
    lines += _describe_missing_indexes(report)
    lines.append(
        "Take a new snapshot now, so that you can recover individual records into this database later: quiesce backup"
    )
    lines.append("To end a `records-lost` error, add `--policy` with the name of the policy that reports it.")
    return "\n".join(lines)


def _describe_source(job: Job) -> str:
    request = job.recovery.request
    records = format_amount(job.recovery.report.records, "records")
    return f"{records} of `{request.database}` {format_source(request)}"


def _describe_missing_indexes(report: RecoveryReport) -> list[str]:
    return [
        f"Warning: index `{name}` was not yet built when the snapshot was taken. Create it again."
        for name in report.whole_database.missing_indexes
    ]


def format_recovery_state(job: Job) -> str:
    """Return the state of a recovery, followed by its current step if it is running."""
    state = format_enum(job, "state")
    return f"{state}: {job.recovery.progress.step}" if job.recovery.progress.step else state


def format_recovery(job: Job) -> str:
    """Format the properties of a recovery, one per line."""
    request = job.recovery.request
    progress = job.recovery.progress
    point = format_point(request.point) if request.HasField("point") else ""
    return format_properties(
        {
            "Recovery": f"{job.id}, {format_recovery_state(job)}",
            "Progress": f"{progress.done:,} of {format_amount(progress.total, 'records')}" if progress.total else "",
            "User": job.user,
            "Snapshot": request.snapshot_id,
            "Recovery point": format_origin(job.recovery.origin) or point,
            "Repository": request.repository,
            "Database": request.database + (f", as {request.target_database}" if request.target_database else ""),
            "Part": format_selection(request.selection),
            "Undo of": format_undone_statements(request.undo.resolved),
            "Records": f"{job.recovery.report.records:,}" if job.recovery.HasField("report") else "",
            "Replaced": job.recovery.report.whole_database.replaced_database,
            "Attempts": job.attempts if job.attempts > 1 else "",
            "Started": format_time(job.started_ms),
            "Ended": format_time(job.ended_ms) if job.ended_ms else "",
            "Error": translate_arguments(job.error.message),
        }
    )
