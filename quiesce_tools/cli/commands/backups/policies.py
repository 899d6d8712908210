"""quiesce policies: scheduled backups with their retention rules."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from datetime import tzinfo
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from quiesce import reasons
from quiesce.client import Backups, Policies
from quiesce.errors import QuiesceError, suppress_errors
from quiesce.text import (
    escape_to_single_line,
    format_age,
    format_amount,
    format_exact_duration,
    format_time,
    parse_duration_ms,
)
from quiesce.v1 import policy_pb2
from quiesce.v1.drill_pb2 import Assertion
from quiesce.v1.policy_pb2 import Policy, RetentionRules
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce_core.base.advanced_option import AdvancedOption
from quiesce_tools.cli.commands.backups.backup import follow_backup
from quiesce_tools.cli.completion import complete_databases, complete_policies
from quiesce_tools.cli.formatting import format_properties
from quiesce_tools.cli.options import (
    COUNT,
    DRAIN_HELP,
    DRAIN_MODES,
    DURATION,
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
    find_credentials,
)
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.json_forms import fields_to_json, parse_enum_value

_POLL_INTERVAL_S = 0.2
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


def add_keep_options(function: Decorated) -> Decorated:
    """Add `--keep-last`, `--keep-daily` and so on, passed as `keep_last: int | None`, ..."""
    # Only one of the periods is listed, because the help must fit a screen.
    daily_help = "Keep the last snapshot of each of this many days. Also --keep-hourly, -weekly, -monthly and -yearly."
    within_type = ParsedValue("duration", _parse_keep_within_ms)
    options = [
        click.option("--keep-last", type=COUNT, help="Keep this many of the newest snapshots."),
        click.option("--keep-daily", type=COUNT, help=daily_help),
        *(
            click.option(f"--keep-{period}ly", type=COUNT, cls=AdvancedOption, help=f"The same for {period}s.")
            for period in ("hour", "week", "month", "year")
        ),
        click.option("--keep-within", type=within_type, help="Keep all younger snapshots, for example 48h or 30d."),
        click.option(
            "--keep-at-least", type=COUNT, cls=AdvancedOption, help="Keep at least this many snapshots.  [default: 1]"
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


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


def retention_rules_to_json(rules: RetentionRules) -> dict[str, int]:
    """Return the rules in their JSON form."""
    return {**fields_to_json(rules, *PERIODS, "within_ms"), "last": rules.keep_last, "at_least": rules.minimum}


def retention_decision_to_json(decision: RetentionDecision) -> dict[str, Any]:
    """Return a decision in its JSON form."""
    return {"id": decision.snapshot_id, **fields_to_json(decision, "at_ms", "keep", "reasons")}


def _parse_assertion(text: str) -> Assertion:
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
    return Assertion(database=database, query=query.strip())


assert_option = click.option(
    "--assert",
    "assertions",
    type=ParsedValue("DATABASE:QUERY", _parse_assertion),
    multiple=True,
    help="A query that must be true in a restore drill. Repeatable.",
)


def _add_policy_options(function: Callable[..., None]) -> Any:
    """Add the options that `create` and `update` share. They have no defaults here: the coordinator sets them."""
    decorated: Any = add_keep_options(coordinator_option(pass_output(function)))
    options = [
        click.option("--cron", metavar="EXPRESSION", help="Schedule, such as '30 2 * * *' or @daily."),
        click.option("--every", type=DURATION, help="Interval between runs, instead of --cron."),
        click.option("--zone", metavar="ZONE", help="Time zone, such as Europe/Berlin.  [default: UTC]"),
        click.option(
            "--jitter", type=DURATION, cls=AdvancedOption,
            help="Spread policies with the same schedule over this time.",
        ),
        click.option(
            "--overlap", type=click.Choice(["skip", "wait", "cancel"]), cls=AdvancedOption,
            help="If the previous run has not ended: skip the new run, wait, or cancel the previous run.  "
            "[default: skip]",
        ),
        click.option(
            "--missed", type=click.Choice(["run-once", "skip"]), cls=AdvancedOption,
            help="If no coordinator was running: start one run for all missed ones, or none.  [default: run-once]",
        ),
        click.option("--retries", type=COUNT, cls=AdvancedOption, help="Maximum retries of a run.  [default: 3]"),
        click.option(
            "--retry-pause", type=DURATION, cls=AdvancedOption,
            help="Pause before the first retry. It doubles each time.  [default: 1m]",
        ),
        click.option(
            "--database", "databases", shell_complete=complete_databases, multiple=True, metavar="NAME",
            help="Back up only this database. Repeatable.",
        ),
        click.option(
            "--repository", type=NAMED_REPOSITORY, metavar="NAME",
            help="Repository, if not the default one.",
        ),
        click.option(
            "--copy-to", type=NAMED_REPOSITORY, multiple=True, metavar="NAME",
            help="Copy the snapshots to this one, too. Repeatable.",
        ),
        click.option("--continuous", type=DURATION, help="Keep each second of this period restorable."),
        click.option("--rate-limit", type=SIZE, help="Maximum bytes read per second, for example 50M."),
        click.option("--lease", type=DURATION, cls=AdvancedOption, help=LEASE_HELP),
        click.option("--drain", type=click.Choice(DRAIN_MODES), cls=AdvancedOption,
            help=f"{DRAIN_HELP}  [default: auto]"),
        click.option("--drill-cron", metavar="EXPRESSION", help="Schedule of test restores (`quiesce drills`)."),
        click.option("--drill-every", type=DURATION, help="Their interval, instead of --drill-cron."),
        assert_option,
    ]  # fmt: skip
    for option in reversed(options):
        decorated = option(decorated)
    return decorated


# By option: the path of its field in PolicySpec.
_FIELD_PATHS = {
    "cron": "schedule.cron",
    "every": "schedule.every_ms",
    "zone": "schedule.zone",
    "jitter": "schedule.jitter_ms",
    "overlap": "schedule.overlap",
    "missed": "schedule.missed",
    "retries": "schedule.retries",
    "retry_pause": "schedule.retry_pause_ms",
    "databases": "databases",
    "repository": "repository",
    "copy_to": "copy_to",
    "continuous": "continuous_ms",
    "rate_limit": "rate_limit",
    "lease": "lease_ms",
    "drain": "drain",
    "drill_cron": "drill.schedule.cron",
    "drill_every": "drill.schedule.every_ms",
    "assertions": "assertions",
    "keep_last": "retention.keep_last",
    "keep_within": "retention.within_ms",
    "keep_at_least": "retention.minimum",
    **{f"keep_{period}": f"retention.{period}" for period in PERIODS},
}


def _build_policy_spec(option_values: dict[str, Any]) -> tuple[policy_pb2.PolicySpec, list[str]]:
    """Return the values of the given options, and the paths of their fields."""
    for cron_option, interval_option in (("cron", "every"), ("drill_cron", "drill_every")):
        if option_values[cron_option] is not None and option_values[interval_option] is not None:
            raise click.UsageError(
                f"Give --{cron_option.replace('_', '-')} or --{interval_option.replace('_', '-')}, not both."
            )
    spec, paths = policy_pb2.PolicySpec(), []
    for option, path in _FIELD_PATHS.items():
        value = option_values[option]
        if value is None or value == ():
            continue
        *parents, name = path.split(".")
        message: Any = spec
        for parent in parents:
            message = getattr(message, parent)
        if (enum := message.DESCRIPTOR.fields_by_name[name].enum_type) is not None:
            value = parse_enum_value(enum, value)
        if isinstance(value, tuple):
            getattr(message, name).extend(item if isinstance(item, Assertion) else str(item) for item in value)
        else:
            setattr(message, name, value)
        paths.append(path)
    return spec, paths


@policies_group.command("create", cls=MutatingCommand)
@click.argument("name")
@_add_policy_options
def create_policy(output: Output, /, name: str, coordinator: str, **option_values: Any) -> None:
    """Create a policy, which is a scheduled backup. It needs --cron or --every.

    $ quiesce policies create nightly --cron "30 2 * * *" --keep-daily 30
    """
    spec, _ = _build_policy_spec(option_values)
    if spec.schedule.WhichOneof("timing") is None:
        raise click.UsageError("A policy needs a schedule, for example --every 1d or --cron '30 2 * * *'.")
    check_retention_rules(spec.retention)
    spec.name = name
    with Policies(coordinator, timeout_s=LONG_TIMEOUT_S, **find_credentials(coordinator)) as policies:
        policy = policies.create(spec)
    _print_policy_warnings(output, policy)
    text = f'Policy "{name}" created. Next run: {_format_time_in_policy_zone(policy, policy.next_ms)}.'
    output.print_result(policy_to_json(policy), text + (_CONTINUOUS_NOTE if spec.continuous_ms else ""))


def _print_policy_warnings(output: Output, policy: Policy) -> None:
    for warning in policy.warnings:
        output.print_message(f"Warning: {warning}.")


@policies_group.command("update", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@click.option("--all-databases", is_flag=True, help="Back up all databases, also future ones.")
@click.option("--no-copies", is_flag=True, help="Copy no more snapshots to other repositories.")
@click.option("--no-continuous", is_flag=True, help="Turn continuous backup off.")
@click.option("--no-drill", is_flag=True, help="Schedule no more test restores.")
@click.option("--no-assertions", is_flag=True, help="Remove all assertions.")
@_add_policy_options
def update_policy(
    output: Output,
    /,
    name: str,
    coordinator: str,
    all_databases: bool,
    no_copies: bool,
    no_continuous: bool,
    no_drill: bool,
    no_assertions: bool,
    **option_values: Any,
) -> None:
    """Change settings of a policy. Other settings and the event log do not change.

    $ quiesce policies update nightly --zone Europe/Berlin

    A --keep-… option with 0 removes that rule. --assert replaces all assertions.
    """
    spec, paths = _build_policy_spec(option_values)
    for flag, path in (
        (all_databases, "databases"),
        (no_copies, "copy_to"),
        (no_continuous, "continuous_ms"),
        (no_drill, "drill"),
        (no_assertions, "assertions"),
    ):
        if flag and any(changed_path.split(".")[0] == path for changed_path in paths):
            raise click.UsageError(f"Two options contradict each other about {path}.")
        paths += [path] if flag else []
    if not paths:
        raise click.UsageError("Nothing to change. See --help for the options.")
    with Policies(coordinator, timeout_s=LONG_TIMEOUT_S, **find_credentials(coordinator)) as policies:
        policy = policies.update(name, spec, paths)
    _print_policy_warnings(output, policy)
    if policy.paused:
        text = f'Policy "{name}" changed. It is paused: quiesce policies resume {name}'
    else:
        text = f'Policy "{name}" changed. Next run: {_format_time_in_policy_zone(policy, policy.next_ms)}.'
        text += _CONTINUOUS_NOTE if spec.continuous_ms else ""
    output.print_result(policy_to_json(policy), text)


@policies_group.command(name="list")
@coordinator_option
@pass_output
def list_policies(output: Output, coordinator: str) -> None:
    """List the policies by name.

    $ quiesce policies list
    """
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        policy_list = policies.list()
    rows = [
        [
            policy.spec.name,
            format_schedule(policy.spec.schedule, with_zone=False),
            policy.spec.schedule.zone,
            format_policy_state(policy),
            _format_time_in_policy_zone(policy, policy.next_ms),
            output.format_past_time(policy.last_success_ms, _get_policy_time_zone(policy))
            if policy.last_success_ms
            else "never",
            output.format_past_time(policy.last_verified_ms, _get_policy_time_zone(policy))
            if policy.last_verified_ms
            else "never",
            format_retention_rules(policy.spec.retention),
        ]
        for policy in policy_list
    ]
    columns = ("name", "when", "zone", "state", "next run", "success", "verified", "keeps")
    output.print_table(
        columns, rows, {"policies": [policy_to_json(policy) for policy in policy_list]}, wide=["zone", "keeps"]
    )


@policies_group.command("show")
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def show_policy(output: Output, name: str, coordinator: str) -> None:
    """Show one policy with its event log.

    $ quiesce policies show nightly
    """
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        policy = policies.get(name)
    spec = policy.spec
    lines = {
        "Policy": f"{name}, {format_policy_state(policy)}",
        "Schedule": format_schedule(spec.schedule),
        "Next run": _format_time_in_policy_zone(policy, policy.next_ms),
        "Databases": ", ".join(spec.databases) or "all",
        "Repository": spec.repository or "default of the coordinator",
        "Copies": "; ".join(map(format_copy_status, policy.copies)),
        "Continuous": f"{format_exact_duration(spec.continuous_ms)}; see `quiesce status`"
        if spec.continuous_ms
        else "",
        "Keeps": format_retention_rules(spec.retention),
        "Last success": _format_time_in_policy_zone(policy, policy.last_success_ms)
        if policy.last_success_ms
        else "never",
        "Last job": policy.job_id,
        "Last error": policy.last_error,
        "Verified": format_last_verified(policy),
        "Drills": format_drill_schedule(policy),
        **{
            f"Assertion {number}": escape_to_single_line(f"{assertion.database}: {assertion.query}")
            for number, assertion in enumerate(spec.assertions, 1)
        },
        "Drill error": policy.drill.last_error,
    }
    events = (
        f"{_format_time_in_policy_zone(policy, event.at_ms)}  {escape_to_single_line(event.text)}"
        for event in policy.events
    )
    output.print_result(policy_to_json(policy), "\n".join([format_properties(lines), "", *events]))


@policies_group.command("pause", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def pause_policy(output: Output, name: str, coordinator: str) -> None:
    """Start no further runs. A running backup continues.

    $ quiesce policies pause nightly
    """
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        output.print_result(policy_to_json(policies.pause(name)), f'Policy "{name}" paused.')


@policies_group.command("resume", cls=MutatingCommand)
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def resume_policy(output: Output, name: str, coordinator: str) -> None:
    """Start runs again. Runs that were due during the pause are skipped.

    $ quiesce policies resume nightly
    """
    with Policies(coordinator, timeout_s=LONG_TIMEOUT_S, **find_credentials(coordinator)) as policies:
        policy = policies.resume(name)
    output.print_result(
        policy_to_json(policy),
        f'Policy "{name}" resumed. Next run: {_format_time_in_policy_zone(policy, policy.next_ms)}.',
    )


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
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        if wait:
            previous_job_id = policies.get(name).job_id
            policies.run(name)
            with Backups(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as backups:
                job_id = _wait_for_next_job(output, policies, backups, name, previous_job_id)
                follow_backup(output, coordinator, backups.watch(job_id))
            return
        policy = policies.run(name)
    output.print_result(
        policy_to_json(policy), f'Policy "{name}" started. Follow the backup with: quiesce jobs watch {policy.job_id}'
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
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        output.confirm_change(lambda: _describe_policy_loss(policies.get(name)))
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


@policies_group.command(name="next")
@click.argument("name", shell_complete=complete_policies, default="")
@click.option(
    "--count",
    type=click.IntRange(1, 1_000),
    metavar="COUNT",
    default=10,
    show_default=True,
    help="Maximum number of runs.",
)
@coordinator_option
@pass_output
def list_next_runs(output: Output, name: str, count: int, coordinator: str) -> None:
    """Show the times of the next runs, of one policy or of all.

    $ quiesce policies next nightly --count 3
    """
    with Policies(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as policies:
        runs = policies.list_next_runs(name, count=count)
        by_name = {policy.spec.name: policy for policy in policies.list()}
    json_form = {"runs": [fields_to_json(planned_run, "policy", "at_ms") for planned_run in runs]}
    # A policy may have been deleted in between.
    rows = [
        [_format_time_in_policy_zone(by_name.get(planned_run.policy, Policy()), planned_run.at_ms), planned_run.policy]
        for planned_run in runs
    ]
    output.print_table(("at", "policy"), rows, json_form)


def format_schedule(schedule: policy_pb2.Schedule, *, with_zone: bool = True) -> str:
    """Return the timing of a schedule, such as `30 2 * * * Europe/Berlin` or `every 6 h`."""
    if schedule.WhichOneof("timing") == "cron":
        return f"{schedule.cron} {schedule.zone}" if with_zone else schedule.cron
    return f"every {format_exact_duration(schedule.every_ms)}"


def _get_policy_time_zone(policy: Policy) -> tzinfo | None:
    """Return the time zone of a policy; None, which is the local zone, if this machine does not know it."""
    try:
        return ZoneInfo(policy.spec.schedule.zone or "UTC")
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def _format_time_in_policy_zone(policy: Policy, unix_ms: int) -> str:
    return format_time(unix_ms, _get_policy_time_zone(policy))


def format_last_verified(policy: Policy) -> str:
    """Return when a drill last verified a snapshot of a policy."""
    if not policy.last_verified_ms:
        return "never"
    return f"{_format_time_in_policy_zone(policy, policy.last_verified_ms)}, {format_age(policy.verified_age_ms)}"


def format_drill_schedule(policy: Policy) -> str:
    """Return the schedule of a policy's restore drills, and when the next one is due."""
    if not policy.spec.HasField("drill"):
        return "not scheduled"
    due = (
        "one is running now"
        if policy.drill.running
        else f"next at {_format_time_in_policy_zone(policy, policy.drill.next_ms)}"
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


def format_copy_status(copies: policy_pb2.PolicyCopies) -> str:
    """Return the state of the copies in one repository."""
    if copies.failures:
        return f"{copies.repository}, {copies.failures} failed: {copies.last_error}"
    return f"{copies.repository}, {'not complete yet' if copies.behind else 'complete'}"


def policy_to_json(policy: Policy) -> dict[str, Any]:
    """Return a policy in its JSON form."""
    spec, schedule = policy.spec, policy.spec.schedule
    return {
        "name": spec.name,
        **_schedule_timing_to_json(schedule),
        **fields_to_json(schedule, "jitter_ms", "overlap", "retries", "retry_pause_ms"),
        "missed": fields_to_json(schedule, "missed")["missed"].replace(" ", "-"),
        **fields_to_json(spec, "databases", "repository", "copy_to", "rate_limit", "lease_ms", "drain"),
        "continuous_ms": spec.continuous_ms or None,
        "keep": retention_rules_to_json(spec.retention),
        **fields_to_json(policy, "paused", "running", "job_id", "next_ms", "last_success_ms", "last_verified_ms"),
        **fields_to_json(policy, "failures", "alarm", "last_error"),
        "verified_age_s": policy.verified_age_ms / 1000 if policy.HasField("verified_age_ms") else None,
        "drill": {
            **_schedule_timing_to_json(spec.drill.schedule),
            **fields_to_json(policy.drill, "running", "drill_id", "next_ms", "failures", "last_error"),
        },
        "assertions": [fields_to_json(assertion, "database", "query") for assertion in spec.assertions],
        "copies": [
            fields_to_json(copies, "repository", "behind", "last_success_ms", "failures", "last_error")
            for copies in policy.copies
        ],
        "events": [fields_to_json(event, "at_ms", "text") for event in policy.events],
    }


def _schedule_timing_to_json(schedule: policy_pb2.Schedule) -> dict[str, Any]:
    return {"cron": schedule.cron or None, "zone": schedule.zone, "every_ms": schedule.every_ms or None}
