"""quiesce policies: scheduled backups with their retention rules."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Sequence
from datetime import tzinfo
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from quiesce import reasons
from quiesce.client.blocking.coordinator import Backups, Policies
from quiesce.client.coordinator.policies import build_policy_spec
from quiesce.errors import QuiesceError, suppress_errors
from quiesce.rpc.conversion import stream_protos, to_protos
from quiesce.text import (
    escape_to_single_line,
    format_age,
    format_amount,
    format_exact_duration,
    format_time,
    parse_duration_ms,
)
from quiesce.v1 import policies_pb2
from quiesce.v1.policies_pb2 import Policy, RetentionRules
from quiesce_cli.schedule_text import format_schedule
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.backup import follow_backup
from quiesce_cli.terminal.completion import complete_databases, complete_policies
from quiesce_cli.terminal.formatting import format_properties
from quiesce_cli.terminal.options import (
    COUNT,
    DRAIN_HELP,
    DRAIN_MODES,
    LEASE_HELP,
    LONG_TIMEOUT_S,
    NAMED_REPOSITORY,
    SIZE,
    TIMEOUT_S,
    Decorated,
    MutatingCommand,
    ParsedValue,
    add_yes_option,
    coordinator_option,
)
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_core.base.advanced_option import AdvancedOption

_POLL_INTERVAL_S = 0.2
_SHOWN_RUNS = 3
_CONTINUOUS_NOTE = (
    "\nContinuous backup is on. The recovery window begins with a snapshot, which is taken now if it is missing. "
    "`quiesce status` shows the window."
)


@click.group(name="policies", invoke_without_command=True)
@coordinator_option
@click.pass_context
def policies_group(ctx: click.Context, coordinator: str) -> None:
    """Manage scheduled backups. Without a subcommand: list.

    $ quiesce policies
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_policies, coordinator=coordinator)


PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")


def _parse_keep_within_ms(text: str) -> int:
    """Parse the duration of `--keep-within`. Raises ValueError."""
    if re.search(r"[0-9]\s*m(?![a-z])", text):
        raise ValueError(
            f"the unit `m` in `{text}` is ambiguous: it means months in restic, and minutes in other options. "
            "Write days or minutes, for example 210d or 7min"
        )
    return parse_duration_ms(text)


def check_retention_rules(rules: RetentionRules) -> None:
    """Refuse `--keep-at-least` without another rule, because nothing would ever be removed."""
    if rules.minimum and not any(value for field, value in rules.ListFields() if field.name != "minimum"):
        raise click.UsageError("--keep-at-least needs another --keep option, for example --keep-last 7.")


def format_retention_rules(rules: RetentionRules) -> str:
    """Return the rules as text, such as `last 7, daily 30`; without rules `everything`."""
    parts = [f"last {rules.keep_last}"] if rules.keep_last else []
    parts += [f"{period} {getattr(rules, period)}" for period in PERIODS if getattr(rules, period)]
    if rules.within_ms:
        parts.append(f"within {format_exact_duration(rules.within_ms)}")
    if parts and rules.minimum > 1:
        parts.append(f"at least {rules.minimum}")
    return ", ".join(parts) or "everything"


def _parse_assertion(text: str) -> tuple[str, str]:
    # The SQL engine takes long to import.
    from quiesce.sql.parsing.parser import parse_statement
    from quiesce.sql.syntax import Select

    database, separator, query = text.partition(":")
    if not separator or not database.strip():
        raise ValueError('write the database and a query, such as shop:"SELECT count(*) > 0 FROM Order"')
    try:
        statement = parse_statement(query)
    except QuiesceError as error:
        raise ValueError(error.message()) from None
    if not isinstance(statement, Select):
        raise ValueError("an assertion is a SELECT")  # noqa: TRY004  click reports a ValueError
    return database, query.strip()


assert_option = click.option(
    "--assert",
    "assertions",
    type=ParsedValue("DATABASE:QUERY", _parse_assertion),
    multiple=True,
    help="A query that must be true in a restore drill. Repeatable.",
)


def _spec_option(flag: str, value_type: Any, help_text: str, **settings: Any) -> Callable[[Any], Any]:
    """Return the option for the keyword of `PolicySettings` with the same name. The coordinator knows its default."""
    return click.option(flag, type=value_type, help=help_text, **settings)


_SECONDS = ParsedValue("duration", lambda text: parse_duration_ms(text) / 1000)
_advanced_option = partial(_spec_option, cls=AdvancedOption)
_names_option = partial(_spec_option, multiple=True, metavar="NAME")
_cron_option = partial(_spec_option, metavar="EXPRESSION")

_SPEC_OPTIONS = (
    _cron_option("--cron", str, "Schedule, such as '30 2 * * *' or @daily."),
    _spec_option("--every", _SECONDS, "Run at this interval. The minimum is 1m."),
    _spec_option("--zone", str, "Time zone, such as Europe/Berlin.  [default: UTC]", metavar="ZONE"),
    _advanced_option("--jitter", _SECONDS, "Spread policies with the same schedule over this time."),
    _advanced_option(
        "--overlap",
        click.Choice(["skip", "wait", "cancel"]),
        "If the previous run has not ended: skip the new run, wait, or cancel the previous run.  [default: skip]",
    ),
    _advanced_option(
        "--missed",
        click.Choice(["run-once", "skip"]),
        "If no coordinator was running: start one run for all missed ones, or none.  [default: run-once]",
    ),
    _advanced_option("--retries", COUNT, "Maximum retries of a run.  [default: 3]"),
    _advanced_option(
        "--retry-pause",
        _SECONDS,
        "Pause before the first retry. It doubles each time.  [default: 1m]",
    ),
    _names_option("--database", str, "Back up only this database. Repeatable.", shell_complete=complete_databases),
    _spec_option("--repository", NAMED_REPOSITORY, "Repository, if not the default one.", metavar="NAME"),
    _names_option("--copy-to", NAMED_REPOSITORY, "Copy the snapshots to this one, too. Repeatable."),
    _spec_option("--continuous", _SECONDS, "Keep each second of this period restorable."),
    _spec_option("--rate-limit", SIZE, "Maximum bytes read per second, for example 50M."),
    _advanced_option("--lease", _SECONDS, LEASE_HELP),
    _advanced_option("--drain", click.Choice(DRAIN_MODES), f"{DRAIN_HELP}  [default: auto]"),
    _cron_option("--drill-cron", str, "Schedule of test restores (`quiesce drill`)."),
    _spec_option("--drill-every", _SECONDS, "Their interval, instead of --drill-cron."),
    assert_option,
    _spec_option("--keep-last", COUNT, "Keep this many of the newest snapshots."),
    # Only one of the periods is listed, because the help must fit a screen.
    _spec_option(
        "--keep-daily",
        COUNT,
        "Keep the last snapshot of each of this many days. Also --keep-hourly, -weekly, -monthly and -yearly.",
    ),
    _advanced_option("--keep-hourly", COUNT, "The same for hours."),
    _advanced_option("--keep-weekly", COUNT, "The same for weeks."),
    _advanced_option("--keep-monthly", COUNT, "The same for months."),
    _advanced_option("--keep-yearly", COUNT, "The same for years."),
    _spec_option(
        "--keep-within",
        ParsedValue("duration", lambda text: _parse_keep_within_ms(text) / 1000),
        "Keep all younger snapshots, for example 48h or 30d.",
    ),
    _advanced_option("--keep-at-least", COUNT, "Keep at least this many snapshots.  [default: 1]"),
)


def _add_spec_options(function: Decorated) -> Decorated:
    """Add the options that `create` and `update` share. `_collect_settings` reads their values."""
    for option in reversed(_SPEC_OPTIONS):
        function = option(function)
    return function


def _collect_settings(option_values: dict[str, Any]) -> dict[str, Any]:
    """Return the keyword arguments of the client for the options that were given."""
    settings = {name: value for name, value in option_values.items() if value not in (None, ())}
    if "database" in settings:
        settings["databases"] = settings.pop("database")
    for prefix, flag_prefix in (("", "--"), ("drill_", "--drill-")):
        if f"{prefix}cron" in settings and f"{prefix}every" in settings:
            raise click.UsageError(f"Give {flag_prefix}cron or {flag_prefix}every, not both.")
    return settings


@policies_group.command("create", cls=MutatingCommand)
@click.argument("name")
@_add_spec_options
@coordinator_option
@pass_output
def create_policy(output: Output, /, name: str, coordinator: str, **option_values: Any) -> None:
    """Create a policy, which is a scheduled backup. It needs --cron or --every.

    $ quiesce policies create nightly --cron "30 2 * * *" --keep-daily 30
    """
    settings = _collect_settings(option_values)
    if "cron" not in settings and "every" not in settings:
        raise click.UsageError("A policy needs a schedule, for example --every 1d or --cron '30 2 * * *'.")
    check_retention_rules(build_policy_spec(name, settings).retention)
    policy = connect_coordinator(coordinator, LONG_TIMEOUT_S).policies.create(name, **settings).proto
    _print_changed_policy(output, policy, "created", settings)


def _print_changed_policy(output: Output, policy: Policy, verb: str, changes: dict[str, Any]) -> None:
    for warning in policy.warnings:
        output.print_message(f"Warning: {warning}.")
    if policy.paused:
        outlook = f"It starts no runs until you resume it: quiesce policies update {policy.spec.name} --resume"
    else:
        outlook = f"Next run: {_format_next_run(policy)}.{_CONTINUOUS_NOTE if changes.get('continuous') else ''}"
    output.print_result(policy, f'Policy "{policy.spec.name}" {verb}. {outlook}')


@policies_group.command("update", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@click.option("--pause/--resume", default=None, help="Start no further runs, or start runs again.")
@click.option("--all-databases", is_flag=True, help="Back up all databases, also future ones.")
@click.option("--no-copies", is_flag=True, help="Copy no more snapshots to other repositories.")
@click.option("--no-continuous", is_flag=True, help="Turn continuous backup off.")
@click.option("--no-drill", is_flag=True, help="Schedule no more test restores.")
@click.option("--no-assertions", is_flag=True, help="Remove all assertions.")
@_add_spec_options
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
    **option_values: Any,
) -> None:
    """Change some settings of a policy, or pause or resume it.

    $ quiesce policies update nightly --zone Europe/Berlin

    A --keep-… option with 0 removes that rule. --assert replaces all assertions.
    """
    settings = _collect_settings(option_values)
    for flag, keyword in (
        (all_databases, "databases"),
        (no_copies, "copy_to"),
        (no_continuous, "continuous"),
        (no_drill, "drill_cron"),
        (no_drill, "drill_every"),
        (no_assertions, "assertions"),
    ):
        if flag and keyword in settings:
            raise click.UsageError(f"Two options contradict each other about {keyword}.")
        if flag:
            settings[keyword] = None
    if not settings and pause is None:
        raise click.UsageError("Nothing to change. See --help for the options.")
    policy = connect_coordinator(coordinator, LONG_TIMEOUT_S).policies.update(name, paused=pause, **settings).proto
    verbs = ["changed"] if settings else []
    if pause is not None:
        verbs.append("paused" if pause else "resumed")
    _print_changed_policy(output, policy, " and ".join(verbs), settings)


@policies_group.command(name="list")
@coordinator_option
@pass_output
def list_policies(output: Output, coordinator: str) -> None:
    """List the policies by name.

    $ quiesce policies list
    """
    policy_list = to_protos(connect_coordinator(coordinator, TIMEOUT_S).policies.list())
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
    """Show one policy with its next runs and its event log.

    $ quiesce policies show nightly
    """
    policies = connect_coordinator(coordinator, TIMEOUT_S).policies
    policy = policies.get(name).proto
    next_runs = to_protos(policies.list_next_runs(name, count=_SHOWN_RUNS))
    output.print_result(policy, _format_policy(policy, next_runs), next_runs=next_runs)


def _format_policy(policy: Policy, next_runs: Sequence[policies_pb2.NextRun]) -> str:
    spec = policy.spec
    zone = _get_zone(policy)
    properties = {
        "Policy": f"{spec.name}, {format_policy_state(policy)}",
        "Schedule": format_schedule(spec.schedule),
        "Next run": _format_next_run(policy),
        "Later runs": ", ".join(format_time(run.at_ms, zone) for run in next_runs if run.at_ms > policy.next_ms),
        "Databases": ", ".join(spec.databases) or "all",
        "Repository": spec.repository or "default of the coordinator",
        "Copies": "; ".join(map(format_copy_status, policy.copies)),
        "Continuous": spec.continuous_ms and f"{format_exact_duration(spec.continuous_ms)}; see `quiesce status`",
        "Keeps": format_retention_rules(spec.retention),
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


@policies_group.command("run", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@click.option("--wait", is_flag=True, help="Follow the backup to its end, and fail if it fails.")
@coordinator_option
@pass_output
def run_policy(output: Output, name: str, wait: bool, coordinator: str) -> None:
    """Start a run now, or after the current one. `quiesce jobs` shows it.

    $ quiesce policies run nightly

    For the retention rules, its snapshot never replaces a scheduled one.
    """
    policies = connect_coordinator(coordinator, TIMEOUT_S).policies
    if wait:
        previous_job_id = policies.get(name).job_id
        policies.run(name)
        backups = connect_coordinator(coordinator, TIMEOUT_S).backups
        job_id = _wait_for_next_job(output, policies, backups, name, previous_job_id)
        follow_backup(output, coordinator, stream_protos(backups.watch(job_id)))
        return
    policy = policies.run(name).proto
    output.print_result(
        policy, f'Policy "{name}" started. Follow the backup with: quiesce jobs show --watch {policy.job_id}'
    )


def _wait_for_next_job(output: Output, policies: Policies, backups: Backups, name: str, previous_job_id: str) -> str:
    """Return the id of the first job of a policy after another one. The wait ends with the runs of the policy.

    Raises:
        UnknownJob: the run has ended without a job.
    """
    while True:
        policy = policies.get(name)
        if policy.job_id != previous_job_id:
            with suppress_errors(reasons.unknown_job):
                return backups.get(policy.job_id).id
        if not policy.running:
            output.print_message(f"The backup has not started: {escape_to_single_line(policy.last_error)}")
            raise reasons.unknown_job(job_id=policy.job_id)
        time.sleep(_POLL_INTERVAL_S)


@policies_group.command("delete", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@add_yes_option
@coordinator_option
@pass_output
def delete_policy(output: Output, name: str, coordinator: str) -> None:
    """Delete a policy. Its snapshots are kept, and a running backup continues.

    $ quiesce policies delete nightly
    """
    policies = connect_coordinator(coordinator, TIMEOUT_S).policies
    output.confirm_change(lambda: _describe_policy_loss(policies.get(name).proto))
    policies.delete(name)
    output.print_result({"name": name, "deleted": True}, f'Policy "{name}" deleted.')


def _describe_policy_loss(policy: Policy) -> str:
    """Return what is lost if a policy is deleted, for `Output.confirm_change`."""
    return (
        f'This deletes policy "{policy.spec.name}" ({format_schedule(policy.spec.schedule)}). '
        f"Next run: {format_time(policy.next_ms)}. Last success: {format_time(policy.last_success_ms)}. "
        "Its snapshots are kept, and no rule deletes them any more."
        + (" Continuous backup ends, and so does each watch." if policy.spec.continuous_ms else "")
    )


def _get_zone(policy: Policy) -> tzinfo | None:
    """Return the time zone of a policy; None, which is the local zone, if this machine does not know it."""
    try:
        return ZoneInfo(policy.spec.schedule.zone or "UTC")
    except (ZoneInfoNotFoundError, ValueError, OSError):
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
    due = (
        "one is running now"
        if policy.drill.running
        else f"next at {format_time(policy.drill.next_ms, _get_zone(policy))}"
    )
    return f"{format_schedule(policy.spec.drill.schedule)}, {due}"


def format_policy_state(policy: Policy) -> str:
    """Return the state of a policy in a few words."""
    labels = [
        "ALARM" if policy.alarm else "",
        "running" if policy.running else "paused" if policy.paused else "",
        f"{policy.failures} failed" if policy.failures else "",
        f"{format_amount(policy.drill.failures, 'drills')} failed" if policy.drill.failures else "",
        *(f"copy to {copies.repository} failed" for copies in policy.copies if copies.failures),
    ]
    return ", ".join(label for label in labels if label) or "waiting"


def format_copy_status(copies: policies_pb2.PolicyCopies) -> str:
    """Return the state of the copies in one repository."""
    if copies.failures:
        return f"{copies.repository}, {copies.failures} failed: {copies.last_error}"
    return f"{copies.repository}, {'not complete yet' if copies.behind else 'complete'}"
