"""quiesce policies: scheduled backups with their retention rules."""

from collections.abc import Callable, Iterator, Sequence
from datetime import tzinfo
from functools import partial
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from quiesce.errors import FileUnusable, InvalidPolicy, QuiesceError
from quiesce.limits import DEFAULT_MAX_LOSS_PERCENT
from quiesce.rpc.conversion import to_protos
from quiesce.text import (
    escape_to_single_line,
    format_age,
    format_amount,
    format_exact_duration,
    format_time,
    parse_retention_ms,
)
from quiesce.v1 import policies_pb2
from quiesce.v1.policies_pb2 import Policy, RetentionRules
from quiesce_cli.json_forms import format_enum
from quiesce_cli.schedule_text import format_schedule
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.backup import add_backup_options
from quiesce_cli.terminal.commands.backups.confirmation import call_with_confirmation
from quiesce_cli.terminal.commands.backups.protection import report_protection, wait_for_protection_option
from quiesce_cli.terminal.completion import complete_policies
from quiesce_cli.terminal.encodings import decode_argument
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.options import COUNT, SECONDS, ParsedValue, add_yes_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.repository_options import NAMED_REPOSITORY
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option
from quiesce_core.base.advanced_option import AdvancedOption

_SHOWN_RUNS = 3


@click.group(name="policies", invoke_without_command=True)
@coordinator_option
@click.pass_context
def policies_group(ctx: click.Context, coordinator: str) -> None:
    """Manage backup policies, which schedule backups and set their retention. Lists the policies by default.

    $ quiesce policies
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_policies, coordinator=coordinator)


PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")


def format_retention_rules(rules: RetentionRules) -> str:
    """Format retention rules, for example as `last 7, daily 30`. Return `everything` if no rule is set."""
    parts = [f"last {rules.keep_last}"] if rules.keep_last else []
    parts += [f"{period} {getattr(rules, period)}" for period in PERIODS if getattr(rules, period)]
    if rules.within_ms:
        parts.append(f"within {format_exact_duration(rules.within_ms)}")
    if parts and rules.minimum > 1:
        parts.append(f"at least {rules.minimum}")
    return ", ".join(parts) or "everything"


def _parse_assertion(text: str) -> tuple[str, str]:
    """Parse `DATABASE:QUERY` into the database name and the query. Raises ValueError."""
    # Imported here because the SQL engine is slow to import.
    from quiesce.sql.parsing.parser import parse_statement
    from quiesce.sql.syntax import Select

    database, separator, query = text.partition(":")
    if not separator or not database.strip():
        raise ValueError('expected a database and a query, such as shop:"SELECT count(*) > 0 FROM Order"')
    try:
        statement = parse_statement(query)
    except QuiesceError as error:
        raise ValueError(error.message()) from None
    if not isinstance(statement, Select):
        raise ValueError("an assertion must be a SELECT statement")  # noqa: TRY004  click reports a ValueError
    return database, query.strip()


assert_option = click.option(
    "--assert",
    "assertions",
    type=ParsedValue("DATABASE:QUERY", lambda text: _parse_assertion(decode_argument(text))),
    multiple=True,
    help="SQL query that must return true on the restored data for a restore drill to pass. Can be repeated.",
)


def _spec_option(flag: str, value_type: Any, help_text: str, **settings: Any) -> Callable[[Any], Any]:
    """Return an option for the `PolicySettings` key of the same name. The coordinator supplies the default."""
    return click.option(flag, type=value_type, help=help_text, **settings)


_RETENTION_PERIOD = ParsedValue("duration", lambda text: parse_retention_ms(text) / 1000)
_advanced_option = partial(_spec_option, cls=AdvancedOption)
_names_option = partial(_spec_option, multiple=True, metavar="NAME")
_cron_option = partial(_spec_option, metavar="EXPRESSION")

_SPEC_OPTIONS = (
    _cron_option("--cron", str, "Backup schedule in cron syntax, such as '30 2 * * *' or @daily."),
    _spec_option("--every", SECONDS, "Interval between backups, for example 6h. The minimum is 1m."),
    _spec_option("--zone", str, "Time zone of the schedule, such as Europe/Berlin.  [default: UTC]", metavar="ZONE"),
    _advanced_option(
        "--jitter", SECONDS, "Spread start times over this period, so that policies do not all start at the same time."
    ),
    _advanced_option(
        "--overlap",
        click.Choice(["skip", "wait", "cancel"]),
        "What to do if the previous backup is still running: skip the new backup, wait, or cancel the previous one."
        "  [default: skip]",
    ),
    _advanced_option(
        "--missed",
        click.Choice(["run-once", "skip"]),
        "What to do about backups missed while no coordinator was running: run one backup to catch up, or skip them."
        "  [default: run-once]",
    ),
    _advanced_option("--retries", COUNT, "Maximum number of times to retry a failed backup.  [default: 3]"),
    _advanced_option(
        "--retry-pause",
        SECONDS,
        "Delay before the first retry. The delay doubles with each further retry.  [default: 1m]",
    ),
    add_backup_options,
    _names_option("--copy-to", NAMED_REPOSITORY, "Also copy each snapshot to this repository. Can be repeated."),
    _spec_option(
        "--continuous",
        _RETENTION_PERIOD,
        "Enable continuous backup, so that you can restore to any point in time within this period, for example 7d.",
    ),
    _cron_option("--drill-cron", str, "Schedule for restore drills (test restores), in cron syntax."),
    _spec_option("--drill-every", SECONDS, "Interval between restore drills. An alternative to --drill-cron."),
    assert_option,
    _spec_option("--keep-last", COUNT, "Keep the COUNT most recent snapshots."),
    # To keep --help short, the other periods are listed only by --help-all.
    _spec_option(
        "--keep-daily",
        COUNT,
        "Keep the last COUNT daily snapshots. See also --keep-hourly, --keep-weekly, --keep-monthly and --keep-yearly.",
    ),
    _advanced_option("--keep-hourly", COUNT, "Keep the last COUNT hourly snapshots (the newest of each hour)."),
    _advanced_option("--keep-weekly", COUNT, "Keep the last COUNT weekly snapshots (the newest of each week)."),
    _advanced_option("--keep-monthly", COUNT, "Keep the last COUNT monthly snapshots (the newest of each month)."),
    _advanced_option("--keep-yearly", COUNT, "Keep the last COUNT yearly snapshots (the newest of each year)."),
    _spec_option(
        "--keep-within",
        _RETENTION_PERIOD,
        "Keep all snapshots taken within this period, for example 48h or 30d.",
    ),
    _advanced_option(
        "--keep-at-least", COUNT, "Keep at least COUNT snapshots, regardless of other rules.  [default: 1]"
    ),
    _spec_option(
        "--max-loss-percent",
        COUNT,
        "If a database loses more than this percentage of its records, raise an alarm and pin the last good snapshot. "
        f"100 turns the check off.  [default: {DEFAULT_MAX_LOSS_PERCENT}]",
        metavar="PERCENT",
    ),
)


def _add_spec_options[Decorated: Callable[..., Any]](function: Decorated) -> Decorated:
    """Add the options that `create` and `update` share. `_collect_settings` reads their values."""
    for option in reversed(_SPEC_OPTIONS):
        function = option(function)
    return function


def _collect_settings(option_values: dict[str, Any]) -> dict[str, Any]:
    """Convert the options that the user specified into keyword arguments for the client's policy methods."""
    settings = {name: value for name, value in option_values.items() if value not in (None, ())}
    for prefix, flag_prefix in (("", "--"), ("drill_", "--drill-")):
        if f"{prefix}cron" in settings and f"{prefix}every" in settings:
            raise click.UsageError(f"Specify either {flag_prefix}cron or {flag_prefix}every, not both.")
    return settings


@policies_group.command("create", cls=MutatingCommand)
@click.argument("name")
@_add_spec_options
@add_yes_option
@wait_for_protection_option
@coordinator_option
@pass_output
def create_policy(output: Output, /, name: str, coordinator: str, wait: bool, **option_values: Any) -> None:
    """Create a policy that runs backups on a schedule. Either --cron or --every is required.

    $ quiesce policies create nightly --cron "30 2 * * *" --keep-daily 30
    """
    settings = _collect_settings(option_values)
    if "cron" not in settings and "every" not in settings:
        raise click.UsageError("A policy needs a schedule, for example --every 1d or --cron '30 2 * * *'.")
    policies = connect_coordinator(coordinator).policies
    policy = call_with_confirmation(output, partial(policies.create, name, **settings)).proto
    _print_changed_policy(output, policy, "created", report_protection(output, coordinator, policy, wait=wait))


def _print_policy(output: Output, policy: Policy, text: str, **extra: object) -> None:
    if output.output_format == "yaml":
        # Imported here, because the YAML library is slow to import.
        from quiesce_cli.terminal.policy_file import to_file_form

        output.print_document(to_file_form(policy))
    else:
        output.print_result(policy, text, **extra)


def _print_changed_policy(output: Output, policy: Policy, verb: str, protection: str) -> None:
    for warning in policy.warnings:
        output.print_message(f"Warning: {warning}.")
    outlook = _describe_outlook(policy)
    if protection:
        outlook += f"\n{protection}"
    _print_policy(output, policy, f'Policy "{policy.spec.name}" {verb}. {outlook}')


def _describe_outlook(policy: Policy) -> str:
    if policy.paused:
        return f"No backups are scheduled until you resume it: quiesce policies update {policy.spec.name} --resume"
    return f"Next run: {_format_next_run(policy)}."


@policies_group.command("update", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@click.option("--pause/--resume", default=None, help="Pause or resume the policy's schedule.")
@click.option("--all-databases", is_flag=True, help="Back up all databases, including any created later.")
@click.option("--no-copies", is_flag=True, help="Stop copying snapshots to other repositories.")
@click.option("--no-continuous", is_flag=True, help="Disable continuous backup.")
@click.option("--no-drill", is_flag=True, help="Disable scheduled restore drills.")
@click.option("--no-assertions", is_flag=True, help="Remove all queries that were added with --assert.")
@_add_spec_options
@add_yes_option
@wait_for_protection_option
@coordinator_option
@pass_output
def update_policy(
    output: Output,
    /,
    name: str,
    coordinator: str,
    pause: bool | None,
    all_databases: bool,
    no_copies: bool,
    no_continuous: bool,
    no_drill: bool,
    no_assertions: bool,
    wait: bool,
    **option_values: Any,
) -> None:
    """Update, pause or resume a policy.

    $ quiesce policies update nightly --zone Europe/Berlin

    Settings that you do not specify are left unchanged. To remove a retention rule, set it to 0, for example
    --keep-daily 0. --assert replaces all existing assertions. A change that weakens the policy, such as shorter
    retention or fewer copies, asks for confirmation.
    """
    settings = _collect_settings(option_values)
    # Each of these flags clears a setting, which `policies.update` expresses as None.
    for should_clear, setting, options in (
        (all_databases, "databases", "--all-databases and --database"),
        (no_copies, "copy_to", "--no-copies and --copy-to"),
        (no_continuous, "continuous", "--no-continuous and --continuous"),
        (no_drill, "drill_cron", "--no-drill and --drill-cron"),
        (no_drill, "drill_every", "--no-drill and --drill-every"),
        (no_assertions, "assertions", "--no-assertions and --assert"),
    ):
        if should_clear and setting in settings:
            raise click.UsageError(f"{options} cannot be used together.")
        if should_clear:
            settings[setting] = None
    if not settings and pause is None:
        raise click.UsageError("Nothing to change. Specify at least one setting, or --pause or --resume.")

    policies = connect_coordinator(coordinator).policies
    policy = call_with_confirmation(output, partial(policies.update, name, paused=pause, **settings)).proto
    verbs = ["changed"] if settings else []
    if pause is not None:
        verbs.append("paused" if pause else "resumed")
    protection = ""
    if wait or pause is False or settings.keys() & {"continuous", "repository"}:
        protection = report_protection(output, coordinator, policy, wait=wait)
    _print_changed_policy(output, policy, " and ".join(verbs), protection)


@policies_group.command("apply", cls=MutatingCommand)
@click.option(
    "-f",
    "--file",
    "path",
    required=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="YAML file with the policies, or - for standard input.",
)
@click.option("--dry-run", is_flag=True, help="Show the differences, without changing anything.")
@add_yes_option
@wait_for_protection_option
@coordinator_option
@pass_output
def apply_policies(output: Output, path: Path, dry_run: bool, wait: bool, coordinator: str) -> None:
    """Create or change policies so that they match a file.

    $ quiesce policies apply -f policies.yaml --dry-run

    The file has the form that `quiesce policies --output yaml` prints. A setting that it leaves out is reset to its
    default. Policies that are not in the file are left alone, and paused policies stay paused. If the file contains a
    mistake, nothing is changed. The differences are always printed. A change that weakens a policy, such as shorter
    retention or fewer copies, asks for confirmation.
    """
    from quiesce_cli.terminal.policy_file import describe_file, format_differences, read_policy_file

    entries = read_policy_file(path)
    policies = connect_coordinator(coordinator).policies
    apply = partial(policies.apply, [entry.spec for entry in entries], dry_run=dry_run)

    def print_differences() -> None:
        for change in to_protos(apply(dry_run=True)):
            if change.action == policies_pb2.POLICY_ACTION_CHANGED:
                output.print_message("\n".join(format_differences(change.previous, change.policy.spec)))

    try:
        changes = to_protos(call_with_confirmation(output, apply, print_differences))
    except QuiesceError as error:
        if not isinstance(error, InvalidPolicy):
            raise
        name = error.fields["policy"]
        line = max((entry.line for entry in entries if entry.spec.name == name), default=1)
        detail = f"policy `{name}` at line {line}: {error.fields['detail']} No policy was changed"
        # `cause` lets a script tell a mistake from a database or repository that does not exist yet.
        raise FileUnusable(file=describe_file(path), detail=detail, cause=error.fields.get("cause")) from error

    for change in changes:
        for warning in change.policy.warnings:
            output.print_message(f"Warning about policy `{change.policy.spec.name}`: {warning}.")
    lines = [line for change in changes for line in _format_change(change, dry_run=dry_run)]
    for change in changes:
        continuous_ms = change.policy.spec.continuous_ms
        is_turned_on = change.action != policies_pb2.POLICY_ACTION_UNCHANGED and not change.previous.continuous_ms
        if continuous_ms and not dry_run and (wait or is_turned_on):
            lines.append(report_protection(output, coordinator, change.policy, wait=wait))
    text = "\n".join(filter(None, lines)) or "The file lists no policies."
    output.print_result({"changes": changes}, text, dry_run=dry_run)


def _format_change(change: policies_pb2.PolicyChange, *, dry_run: bool) -> Iterator[str]:
    """Yield the lines that report what `apply` did with one policy, including the differences."""
    from quiesce_cli.terminal.policy_file import format_differences

    policy = change.policy
    action = format_enum(change, "action") + (" (dry run)" if dry_run else "")
    yield f'Policy "{policy.spec.name}" {action}. {_describe_outlook(policy)}'
    if change.action == policies_pb2.POLICY_ACTION_CREATED and policy.paused:
        yield "It is paused because this cluster was restored, and the original cluster may use the same repositories."
    if change.action != policies_pb2.POLICY_ACTION_UNCHANGED:
        yield from format_differences(change.previous if change.HasField("previous") else None, policy.spec)
    if change.loss:
        yield f"This change needs confirmation. {change.loss}"


@policies_group.command(name="list")
@coordinator_option
@pass_output
def list_policies(output: Output, coordinator: str) -> None:
    """List the backup policies, sorted by name.

    $ quiesce policies list

    With `--output yaml`, the result is a file for `quiesce policies apply`.
    """
    policy_list = to_protos(connect_coordinator(coordinator).policies.list())
    if output.output_format == "yaml":
        from quiesce_cli.terminal.policy_file import to_file_form

        output.print_document({"policies": list(map(to_file_form, policy_list))})
        return
    columns: list[Column[Policy]] = [
        Column("name", "spec.name"),
        Column("when", "spec.schedule", partial(format_schedule, with_zone=False)),
        Column("zone", "spec.schedule.zone", wide=True),
        Column("state", format_policy_state),
        Column("next run", _format_next_run),
        Column("success", lambda policy: output.format_past_time(policy.last_success_ms, _get_zone(policy))),
        Column("verified", lambda policy: output.format_past_time(policy.last_verified_ms, _get_zone(policy))),
        Column("keeps", "spec.retention", format_retention_rules, wide=True),
    ]
    output.print_rows(policy_list, columns, {"policies": policy_list})


@policies_group.command("show")
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def show_policy(output: Output, name: str, coordinator: str) -> None:
    """Show a policy's settings, upcoming runs and event log.

    $ quiesce policies show nightly
    """
    policies = connect_coordinator(coordinator).policies
    policy = policies.get(name).proto
    next_runs = to_protos(policies.list_next_runs(name, count=_SHOWN_RUNS))
    _print_policy(output, policy, _format_policy(policy, next_runs), next_runs=next_runs)


def _format_policy(policy: Policy, next_runs: Sequence[policies_pb2.NextRun]) -> str:
    """Format a policy's settings and status, followed by its event log. Times are in the policy's time zone."""
    spec = policy.spec
    zone = _get_zone(policy)
    properties = {
        "Policy": f"{spec.name}, {format_policy_state(policy)}",
        "Schedule": format_schedule(spec.schedule),
        "Next run": _format_next_run(policy),
        "Later runs": ", ".join(format_time(run.at_ms, zone) for run in next_runs if run.at_ms > policy.next_ms),
        "Databases": ", ".join(spec.databases) or "all",
        "Repository": spec.repository or "the coordinator's default",
        "Copies": "; ".join(map(format_copy_status, policy.copies)),
        "Continuous": f"{format_exact_duration(spec.continuous_ms)}; see `quiesce status`"
        if spec.continuous_ms
        else "",
        "Keeps": format_retention_rules(spec.retention),
        "Allowed loss": f"{spec.max_loss_percent} % of a database's records" if spec.max_loss_percent else "",
        "Last success": format_time(policy.last_success_ms, zone) if policy.last_success_ms else "never",
        "Last job": policy.job_id,
        "Last error": policy.last_error,
        "Verified": format_last_verified(policy),
        "Drills": format_drill_schedule(policy),
        "Drill error": policy.drill.last_error,
    }
    for number, assertion in enumerate(spec.assertions, 1):
        properties[f"Assertion {number}"] = f"{assertion.database}: {assertion.query}"
    events = (f"{format_time(event.at_ms, zone)}  {escape_to_single_line(event.text)}" for event in policy.events)
    return "\n".join([format_properties(properties), "", *events])


@policies_group.command("delete", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@add_yes_option
@coordinator_option
@pass_output
def delete_policy(output: Output, name: str, coordinator: str) -> None:
    """Delete a policy. Its snapshots are kept, and a running backup continues.

    $ quiesce policies delete nightly
    """
    policies = connect_coordinator(coordinator).policies
    output.confirm_change(lambda: _describe_policy_loss(policies.get(name).proto))
    policies.delete(name, confirm=True)
    output.print_result({"name": name, "deleted": True}, f'Policy "{name}" deleted.')


def _describe_policy_loss(policy: Policy) -> str:
    """Return the confirmation prompt for deleting a policy."""
    text = (
        f'This deletes policy "{policy.spec.name}" ({format_schedule(policy.spec.schedule)}). '
        f"Next run: {format_time(policy.next_ms)}. Last success: {format_time(policy.last_success_ms)}. "
        "Its snapshots are kept, and retention no longer applies to them."
    )
    if policy.spec.continuous_ms:
        text += " Continuous backup and all database watches will stop."
    return text


def _get_zone(policy: Policy) -> tzinfo | None:
    """Return the policy's time zone, or None (local time) if that zone is not installed on this machine."""
    try:
        return ZoneInfo(policy.spec.schedule.zone or "UTC")
    except ZoneInfoNotFoundError, ValueError, OSError:
        return None


def _format_next_run(policy: Policy) -> str:
    return format_time(policy.next_ms, _get_zone(policy))


def format_last_verified(policy: Policy) -> str:
    """Return when a drill last verified a snapshot of a policy."""
    if not policy.last_verified_ms:
        return "never"
    return f"{format_time(policy.last_verified_ms, _get_zone(policy))}, {format_age(policy.verified_age_ms)}"


def format_drill_schedule(policy: Policy) -> str:
    """Return the schedule of a policy's restore drills, and when the next one is due."""
    if not policy.spec.HasField("drill"):
        return "not scheduled"
    if policy.drill.running:
        due = "one is running now"
    else:
        due = f"next at {format_time(policy.drill.next_ms, _get_zone(policy))}"
    return f"{format_schedule(policy.spec.drill.schedule)}, {due}"


def format_policy_state(policy: Policy) -> str:
    """Return the state of a policy in a few words."""
    labels = []
    if policy.alarm:
        labels.append("ALARM")
    if policy.running:
        labels.append("running")
    elif policy.paused:
        labels.append("paused")
    if policy.failures:
        labels.append(f"{policy.failures} failed")
    if policy.drill.failures:
        labels.append(f"{format_amount(policy.drill.failures, 'drills')} failed")
    labels += [f"copy to {copies.repository} failed" for copies in policy.copies if copies.failures]
    return ", ".join(labels) or "waiting"


def format_copy_status(copies: policies_pb2.PolicyCopies) -> str:
    """Return the state of the copies in one repository."""
    if copies.failures:
        return f"{copies.repository}, {copies.failures} failed: {copies.last_error}"
    state = "not complete yet" if copies.behind else "complete"
    return f"{copies.repository}, {state}"
