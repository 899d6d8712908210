"""quiesce standby: switchover and failover from a primary to its standby, which `restore --standby` creates."""

import shlex
from functools import partial

import click

from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_exact_time, format_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.standby_pb2 import PromoteResponse
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.options import DURATION, add_yes_option
from quiesce_cli.terminal.output import Output, pass_output
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option


@click.group(name="standby")
def standby_group() -> None:
    """Switch over or fail over to a standby at a second site.

    $ quiesce standby promote --force

    To set up a standby, use `quiesce init --from-kit FILE --standby`. To see its lag, run `quiesce status`.
    """


@standby_group.command("expect", cls=MutatingCommand)
@click.option(
    "--count",
    type=click.IntRange(0),
    default=1,
    show_default=True,
    metavar="N",
    help="Number of standbys that must report to the primary. Use 0 to disable the alarm.",
)
@coordinator_option
@pass_output
def expect_standbys(output: Output, count: int, coordinator: str) -> None:
    """Raise an alarm if a standby stops reporting.

    $ quiesce standby expect

    Run this command on the primary, which reads the status reports that the standby writes to its source repository.
    The standby therefore needs write access to that repository. To disable the alarm, use `--count 0`.
    """
    connect_coordinator(coordinator).standby.expect(count)
    text = "The cluster expects no standby."
    if count:
        text = f"The cluster expects {format_amount(count, 'standbys')}. Check `quiesce status` in a minute."
    output.print_result({"expected_standbys": count}, text)


@standby_group.command("demote", cls=MutatingCommand)
@click.option("--force", is_flag=True, help="Stop writes without checking that a standby has caught up.")
@click.option(
    "--allow-undeclared",
    is_flag=True,
    help="Proceed even though `quiesce standby expect` has declared no standby. Only the repositories are checked.",
)
@click.option(
    "--wait",
    "wait_ms",
    type=DURATION,
    default="1m",
    show_default=True,
    help="How long to wait for the standby to catch up.",
)
@add_yes_option
@coordinator_option
@pass_output
def demote_primary(output: Output, force: bool, allow_undeclared: bool, wait_ms: int, coordinator: str) -> None:
    """Stop writes on the primary for a planned switchover.

    $ quiesce standby demote

    The command first checks that the standby has caught up. It then makes the primary read-only, and prints the
    command and token for promoting the standby. Running it again prints the same token. To accept writes again, use
    `quiesce standby cancel-demotion`.
    """
    standby = connect_coordinator(coordinator).standby
    effect = "All writes will be rejected until you promote a standby or cancel the switchover."
    if force or allow_undeclared:
        effect += " This happens even if no standby is running."
    output.confirm_change(lambda: effect)
    warnings: list[str] = []
    token = standby.demote(
        force=force, allow_undeclared=allow_undeclared, wait=wait_ms / 1000, on_warning=warnings.append
    )
    lines = [
        *(f"Warning: {warning}" for warning in warnings),
        "The cluster is now read-only. Keep it running until the following command succeeds on the standby:",
        f"  quiesce standby promote --after {token}",
    ]
    output.print_result({"token": token, "warnings": warnings}, "\n".join(lines))


@standby_group.command("cancel-demotion", cls=MutatingCommand)
@click.option("--force", is_flag=True, help="Accept writes even if a standby may have been promoted.")
@add_yes_option
@coordinator_option
@pass_output
def cancel_demotion(output: Output, force: bool, coordinator: str) -> None:
    """Cancel a switchover, and accept writes again.

    $ quiesce standby cancel-demotion

    The command invalidates the token that `quiesce standby demote` printed. It fails if a standby was already promoted,
    or if a repository is unreachable.
    """
    standby = connect_coordinator(coordinator).standby
    if force:
        output.confirm_change(lambda: "If a promoted standby is still running, two clusters will accept writes.")
    output.print_result(standby.cancel_demotion(force=force).proto, "The cluster now accepts writes.")


@standby_group.command("promote", cls=MutatingCommand)
@click.option(
    "--after",
    default="",
    metavar="TOKEN",
    help="Complete a planned switchover, using the token printed by `quiesce standby demote`.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Fail over without the primary. Writes that were not archived to a reachable repository are lost.",
)
@click.option(
    "--without-catch-up",
    is_flag=True,
    help="Promote immediately, losing any archived writes that the standby has not applied yet. Requires --force.",
)
@click.option(
    "--allow-obsolete",
    is_flag=True,
    help="Promote even if another cluster has already replaced the primary. Requires --force.",
)
@click.option(
    "--wait",
    "wait_ms",
    type=DURATION,
    default="1m",
    show_default=True,
    help="How long to wait for the standby to catch up.",
)
@add_yes_option
@coordinator_option
@pass_output
def promote_standby(
    output: Output,
    after: str,
    force: bool,
    without_catch_up: bool,
    allow_obsolete: bool,
    wait_ms: int,
    coordinator: str,
) -> None:
    """Make the standby a primary that accepts writes.

    $ quiesce standby promote --force

    Use --after for a planned switchover, or --force if the primary has failed. Before you use --force, stop the old
    primary if you can. If it is unreachable but still running, it will keep accepting writes. If the command fails,
    run it again.

    The command resumes the policies that were active and whose repository it can write, and names the others.
    """
    if force == bool(after):
        raise click.UsageError("Specify either --after TOKEN for a planned switchover, or --force for a failover.")
    if (without_catch_up or allow_obsolete) and not force:
        raise click.UsageError("--without-catch-up and --allow-obsolete require --force.")

    promote = partial(connect_coordinator(coordinator).standby.promote, force=force, allow_obsolete=allow_obsolete)
    if force:
        output.confirm_change(lambda: _describe_loss(promote(dry_run=True).proto))
    result = promote(after, without_catch_up=without_catch_up, wait=wait_ms / 1000).proto

    lines = [f"Promoted. The data includes the old primary's writes up to {_format_reached(result)}."]
    if result.resumed_policies:
        lines.append(f"Resumed policies: {', '.join(result.resumed_policies)}.")
    if result.policies_ms:
        lines.append(f"The policies come from the old primary's snapshot of {format_time(result.policies_ms)}.")
    lines += (f"Warning: {warning}" for warning in result.warnings)
    if result.paused_policies and not result.replication.source.staging:
        commands = (shlex.join(["quiesce", "policies", "update", name, "--resume"]) for name in result.paused_policies)
        lines.append(f"Paused policies make no backups until you resume them: {' && '.join(commands)}")
    output.print_result(result, "\n".join(lines))


def _format_reached(result: PromoteResponse) -> str:
    cursor = result.replication.cursor
    return f"{format_exact_time(cursor.time_ms)} (position {ChangePosition.from_message(cursor.position)})"


def _describe_loss(plan: PromoteResponse) -> str:
    """Return the confirmation prompt for a failover, or an empty string if the cluster is not a standby."""
    if plan.replication.role != CLUSTER_ROLE_STANDBY:
        return ""
    effect = "Production is not affected" if plan.replication.source.staging else "Later writes may be lost"
    summary = (
        f"The standby has reached {_format_reached(plan)}, and will permanently stop following the primary. {effect}."
    )
    return "\n".join([summary, *(f"Warning: {warning}" for warning in plan.warnings)])
