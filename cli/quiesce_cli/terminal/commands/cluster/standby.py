"""quiesce standby: moves the writes from a primary to its standby. `quiesce restore --standby` creates a standby."""

from __future__ import annotations

import shlex
from functools import partial

import click

from quiesce.records.changes import ChangePosition
from quiesce.text import format_amount, format_exact_time
from quiesce.v1.changes_pb2 import CLUSTER_ROLE_STANDBY
from quiesce.v1.standby_pb2 import PromoteResponse
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.options import DURATION, MutatingCommand, add_yes_option, coordinator_option
from quiesce_cli.terminal.output import Output, pass_output


@click.group(name="standby")
def standby_group() -> None:
    """Switch over or fail over to a standby at a second site.

    $ quiesce standby promote --force

    `quiesce init --from-kit FILE --standby` prepares a standby, and `quiesce status` shows its lag.
    """


@standby_group.command("expect", cls=MutatingCommand)
@click.option("--count", type=click.IntRange(0), default=1, show_default=True, metavar="N", help="Number of standbys.")
@coordinator_option
@pass_output
def expect_standbys(output: Output, count: int, coordinator: str) -> None:
    """Make the primary raise an alarm if its standby is silent.

    $ quiesce standby expect

    The standby then reports through its repository, and needs the right to write there. `--count 0` ends this.
    """
    connect_coordinator(coordinator).standby.expect(count)
    text = "The cluster expects no standby."
    if count:
        text = f"The cluster expects {format_amount(count, 'standbys')}. Check `quiesce status` in a minute."
    output.print_result({"expected_standbys": count}, text)


@standby_group.command("demote", cls=MutatingCommand)
@click.option("--cancel", is_flag=True, help="Accept writes again, unless the standby was promoted.")
@click.option("--force", is_flag=True, help="Skip the check. With --cancel: even if a standby may be promoted.")
@click.option("--wait", "wait_ms", type=DURATION, default="1m", show_default=True, help="Maximum time for the check.")
@add_yes_option
@coordinator_option
@pass_output
def demote_primary(output: Output, cancel: bool, force: bool, wait_ms: int, coordinator: str) -> None:
    """Stop the writes on the primary, for a planned switchover.

    $ quiesce standby demote

    It first checks that the standby has caught up, while writes continue. Then it prints the command that promotes the
    standby. Reads continue. A repetition prints the same token.
    """
    standby = connect_coordinator(coordinator).standby
    if cancel:
        if force:
            output.confirm_change(lambda: "If a promoted standby still runs, two clusters will accept writes.")
        output.print_result(standby.cancel_demotion(force=force).proto, "The cluster accepts writes.")
        return
    output.confirm_change(lambda: "The cluster will refuse all writes until you promote a standby, or cancel.")
    warnings: list[str] = []
    token = standby.demote(force=force, wait=wait_ms / 1000, on_warning=warnings.append)
    lines = [
        *(f"Warning: {warning}" for warning in warnings),
        "The cluster refuses writes. Keep it running until this command has succeeded on the standby:",
        f"  quiesce standby promote --after {token}",
    ]
    output.print_result({"token": token, "warnings": warnings}, "\n".join(lines))


@standby_group.command("promote", cls=MutatingCommand)
@click.option("--after", default="", metavar="TOKEN", help="Switchover: the token of `quiesce standby demote`.")
@click.option("--force", is_flag=True, help="Failover: lose the writes that are in no readable repository.")
@click.option("--without-catch-up", is_flag=True, help="With --force: also lose what the standby has not applied.")
@click.option("--allow-obsolete", is_flag=True, help="With --force: even if another cluster has replaced the primary.")
@click.option("--wait", "wait_ms", type=DURATION, default="1m", show_default=True, help="Maximum time to catch up.")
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
    """Make the standby accept writes.

    $ quiesce standby promote --force

    Before --force, stop the primary if you can: if it is only cut off, it continues to accept writes. After any
    failure, repeat the command.
    """
    if force == bool(after):
        raise click.UsageError("Give either --after with a token, or --force.")
    if (without_catch_up or allow_obsolete) and not force:
        raise click.UsageError("--without-catch-up and --allow-obsolete need --force.")
    promote = partial(connect_coordinator(coordinator).standby.promote, force=force, allow_obsolete=allow_obsolete)
    if force:
        output.confirm_change(lambda: _describe_loss(promote(dry_run=True).proto))
    result = promote(after, without_catch_up=without_catch_up, wait=wait_ms / 1000).proto
    lines = [f"The cluster accepts writes. It has those of the old primary up to {_format_reached(result)}."]
    lines += (f"Warning: {warning}" for warning in result.warnings)
    if result.paused_policies and not result.replication.source.staging:
        commands = (shlex.join(["quiesce", "policies", "update", name, "--resume"]) for name in result.paused_policies)
        lines.append(f"New writes have no backup until you resume the policies: {' && '.join(commands)}")
    output.print_result(result, "\n".join(lines))


def _format_reached(result: PromoteResponse) -> str:
    cursor = result.replication.cursor
    return f"{format_exact_time(cursor.time_ms)} (position {ChangePosition.from_message(cursor.position)})"


def _describe_loss(plan: PromoteResponse) -> str:
    if plan.replication.role != CLUSTER_ROLE_STANDBY:
        return ""
    effect = "Production is not affected" if plan.replication.source.staging else "Later writes may be lost"
    summary = f"The standby has reached {_format_reached(plan)}, and will stop following for good. {effect}."
    return "\n".join([summary, *(f"Warning: {warning}" for warning in plan.warnings)])
