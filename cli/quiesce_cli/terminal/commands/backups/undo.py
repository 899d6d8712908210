"""quiesce undo: reverts statements in the running cluster. An undo is a recovery job, so it reuses `recover.py`."""

from collections.abc import Iterator
from datetime import datetime
from typing import Any

import click

from quiesce.rpc.conversion import stream_protos
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce.v1.recoveries_pb2 import AbandonUndoResponse
from quiesce_cli.terminal.clients import connect_coordinator, wait_for_coordinator
from quiesce_cli.terminal.commands.backups.history import NAME_OR_PAST_TIME
from quiesce_cli.terminal.commands.backups.recover import confirm_and_run, follow_recovery
from quiesce_cli.terminal.completion import complete_databases, complete_snapshots
from quiesce_cli.terminal.options import add_yes_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.part_recovery import NOT_ATOMIC, ON_CONFLICT, add_steps_option
from quiesce_cli.terminal.repository_options import coordinator_repository_option
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option


@click.command(name="undo", cls=MutatingCommand)
@click.argument("statements", nargs=-1, metavar="[STATEMENT]...")
@click.option(
    "--since",
    type=NAME_OR_PAST_TIME,
    shell_complete=complete_snapshots,
    help="Undo all statements since this restore point, snapshot label, snapshot id or time.",
)
@click.option(
    "--until",
    type=NAME_OR_PAST_TIME,
    shell_complete=complete_snapshots,
    help="Only undo statements that ran up to this name or time.",
)
@click.option(
    "--database",
    default="",
    shell_complete=complete_databases,
    metavar="NAME",
    help="Only undo statements in this database.",
)
@click.option("--user", metavar="NAME", help="Only undo statements run by this user.")
@click.option("--finish", is_flag=True, help="Finish the undo that has stopped halfway in --database.")
@click.option(
    "--abandon", is_flag=True, help="Give up that undo: reopen its classes, and keep the database half reverted."
)
@click.option(
    "--on-conflict",
    type=ON_CONFLICT,
    help="What to do if the undo conflicts with a later change, a unique key or a constraint.  [default: fail]",
)
@add_steps_option
@click.option(
    "--force", is_flag=True, help="Also undo a statement that has not finished, because it failed or was stopped."
)
@coordinator_repository_option
@click.option("--dry-run", is_flag=True, help="Show what would be reverted, without changing anything.")
@click.option("--detach", is_flag=True, help="Start the undo without waiting for it to finish.")
@add_yes_option
@coordinator_option
@pass_output
def undo_statement(
    output: Output,
    /,
    statements: tuple[str, ...],
    since: datetime | str | None,
    until: datetime | str | None,
    database: str,
    coordinator: str,
    dry_run: bool,
    detach: bool,
    abandon: bool,
    **options: Any,  # The other options, passed unchanged to every job.
) -> None:
    """Revert statements or a whole migration while keeping all later changes.

    $ quiesce undo --since before-v1.4.2 --user migrator --database shop

    STATEMENT is an id from `quiesce history`. To revert everything that a script did, use --since and --user instead.
    With a name after --since, --database alone reverts the statements of all users.

    Changed fields are reset to their old values, deleted records are recreated, and inserted records are deleted.
    Classes, properties and indexes return to their old definitions, and a dropped class returns with its records.

    The undo runs as a background job, so Ctrl-C does not cancel it. To revert an earlier undo, pass its id as
    STATEMENT. --since never reverts an undo.
    """
    if abandon:
        if not database or statements or since or until or detach or any(options.values()):
            raise click.UsageError("--abandon requires --database, and takes no statements or options of an undo.")
        _abandon_undo(output, coordinator, database, dry_run=dry_run)
        return
    if not statements and since is None and not options["finish"]:
        raise click.UsageError("Specify a STATEMENT id, or select statements with --user and --since.")

    # The coordinator runs an undo as a recovery job. Normally this command starts two jobs: a dry run that finds the
    # matching statements for the user to confirm, and then the real undo.
    recoveries = connect_coordinator(coordinator).recoveries
    filters: dict[str, Any] = {"since": since, "until": until, "database": database}

    # The job, and with it the progress, starts only after the coordinator has found the statements. That can take long
    # if the archiver is behind, or if an id is unknown and the whole archive has to be searched.
    if output.animated and not output.structured:
        output.print_message("Waiting for the latest changes to be archived, and searching the archive.")

    # With --yes there is nothing to confirm, and the real job repeats the dry run's checks before it writes. But
    # --detach does not wait for that job, so only a dry run can show the user that those checks fail.
    has_yes_option = output.confirmed
    can_skip_dry_run = has_yes_option and not (dry_run or detach)
    if can_skip_dry_run:
        job = wait_for_coordinator(output, lambda: recoveries.undo(*statements, **filters, **options))
        follow_recovery(output, _warn_of_schema_changes(output, stream_protos(job.watch())))
        return

    def start_dry_run(change_limit: int) -> Iterator[JobProgress]:
        """Start a job that writes nothing, and previews up to `change_limit` record changes (0 for all)."""
        job = recoveries.undo(*statements, **filters, **options, dry_run=True, change_limit=change_limit)
        return stream_protos(job.watch())

    def start_confirmed_undo(finished_dry_run: Job) -> Iterator[JobProgress]:
        """Undo exactly the statements that the user confirmed. The filters might match more statements by now."""
        request = finished_dry_run.recovery.request
        resolved = request.undo.resolved
        confirmed: dict[str, Any] = {
            **filters,
            "database": request.database,
            "period": resolved.period if resolved.HasField("period") and not options["finish"] else None,
        }
        job = recoveries.undo(*statements, **confirmed, **options)
        return stream_protos(job.watch())

    confirm_and_run(output, start_dry_run, start_confirmed_undo, dry_run=dry_run, detach=detach)


def _abandon_undo(output: Output, coordinator: str, database: str, *, dry_run: bool) -> None:
    recoveries = connect_coordinator(coordinator).recoveries

    def abandon(*, is_dry_run: bool) -> AbandonUndoResponse:
        return wait_for_coordinator(output, lambda: recoveries.abandon_undo(database, dry_run=is_dry_run)).proto

    if dry_run:
        plan = abandon(is_dry_run=True)
        description = _describe_abandoned("This abandons", database, plan)
        output.print_result(plan, f"{description}\nDry run: nothing was changed.")
        return
    output.confirm_change(lambda: _describe_abandoned("This abandons", database, abandon(is_dry_run=True)))
    result = abandon(is_dry_run=False)
    output.print_result(result, _describe_abandoned("Abandoned", database, result))


def _describe_abandoned(verb: str, database: str, state: AbandonUndoResponse) -> str:
    lines = [f"{verb} undo {state.job_id} in `{database}`. The records and the schema stay partly reverted."]
    if state.reopened_classes:
        names = ", ".join(state.reopened_classes)
        if unlisted_count := state.reopened_class_count - len(state.reopened_classes):
            names += f", and {unlisted_count:,} more"
        lines.append(f"These classes are reopened for writes: {names}.")
    if state.remaining_changes:
        lines.append("The undo has not made these schema changes:")
        lines += (f"  {change}" for change in state.remaining_changes)
    if unlisted_count := state.remaining_change_count - len(state.remaining_changes):
        lines.append(f"  and {unlisted_count:,} more")
    return "\n".join(lines)


def _warn_of_schema_changes(output: Output, events: Iterator[JobProgress]) -> Iterator[JobProgress]:
    """Yield the events of a job that had no dry run. If it reverts schema changes, first say that it is not atomic."""
    first = next(events)
    if first.job.recovery.request.undo.resolved.total.changes_schema:
        output.print_message(NOT_ATOMIC)
    yield first
    yield from events
