"""quiesce policies: scheduled backups with their retention rules."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import tzinfo
from typing import Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import click

from quiesce.cli.completion import complete_databases, complete_policies
from quiesce.cli.options import (
    BUDGET,
    COUNT,
    DRAIN,
    DRAIN_HELP,
    DURATION,
    LEASE_HELP,
    NAMED_REPOSITORY,
    SIZE,
    TIMEOUT_S,
    ChangingCommand,
    Decorated,
    ParsedValue,
    RareOption,
    coordinator_option,
    yes_option,
)
from quiesce.cli.output import Output, pass_output
from quiesce.cli.texts import properties
from quiesce.client import BlockingPolicies
from quiesce.facts import enum_value, fields
from quiesce.text import ago_text, amount, exact_duration_text, milliseconds, one_line, time_text
from quiesce.v1 import policy_pb2
from quiesce.v1.policy_pb2 import Policy, RetentionRules
from quiesce.v1.retention_pb2 import RetentionDecision


@click.group(name="policies", invoke_without_command=True)
@coordinator_option
@click.pass_context
def command(ctx: click.Context, coordinator: str) -> None:
    """Manage scheduled backups. Without a subcommand: list.

    $ quiesce policies
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_policies, coordinator=coordinator)


PERIODS = ("hourly", "daily", "weekly", "monthly", "yearly")


def _retention_ms(text: str) -> int:
    """Parse the duration of `--keep-within`. Raises ValueError."""
    if re.search(r"[0-9]\s*m(?![a-z])", text):
        raise ValueError(
            f"the unit `m` in `{text}` is ambiguous: it means months in restic, and minutes in other options. "
            "Write days or minutes, for example 210d or 7min"
        )
    return milliseconds(text)


def keep_options(function: Decorated) -> Decorated:
    """Add `--keep-last`, `--keep-daily` and so on, passed as `keep_last: int | None`, ..."""
    # Only one of the periods is listed, because the help must fit a screen.
    periods = "Keep the last snapshot of each of this many days. Also --keep-hourly, -weekly, -monthly and -yearly."
    within = ParsedValue("duration", _retention_ms)
    options = [
        click.option("--keep-last", type=COUNT, help="Keep this many of the newest snapshots."),
        click.option("--keep-daily", type=COUNT, help=periods),
        *(
            click.option(f"--keep-{period}ly", type=COUNT, cls=RareOption, help=f"The same for {period}s.")
            for period in ("hour", "week", "month", "year")
        ),
        click.option("--keep-within", type=within, help="Keep all younger snapshots, for example 48h or 30d."),
        click.option(
            "--keep-at-least", type=COUNT, cls=RareOption, help="Keep at least this many snapshots.  [default: 1]"
        ),
    ]
    for option in reversed(options):
        function = option(function)
    return function


def check_rules(message: RetentionRules) -> None:
    """Refuse `--keep-at-least` without another rule, because nothing would ever be removed."""
    if message.minimum and not any(value for field, value in message.ListFields() if field.name != "minimum"):
        raise click.UsageError("--keep-at-least needs another --keep option, for example --keep-last 7.")


def rules_text(message: RetentionRules) -> str:
    """Return the rules as text, such as `last 7, daily 30`; without rules `everything`."""
    parts = [f"last {message.keep_last}"] if message.keep_last else []
    parts += [f"{period} {getattr(message, period)}" for period in PERIODS if getattr(message, period)]
    if message.within_ms:
        parts.append(f"within {exact_duration_text(message.within_ms)}")
    if parts and message.minimum > 1:
        parts.append(f"at least {message.minimum}")
    return ", ".join(parts) or "everything"


def rules_facts(message: RetentionRules) -> dict[str, int]:
    """Return the rules in their JSON form."""
    return {**fields(message, *PERIODS, "within_ms"), "last": message.keep_last, "at_least": message.minimum}


def decision_facts(decision: RetentionDecision) -> dict[str, Any]:
    """Return a decision in its JSON form."""
    return {"id": decision.snapshot_id, **fields(decision, "at_ms", "keep", "reasons")}


def _settings(function: Callable[..., None]) -> Any:
    """Add the options that `create` and `update` share. They have no defaults here: the coordinator sets them."""
    decorated: Any = keep_options(coordinator_option(pass_output(function)))
    options = [
        click.option("--cron", metavar="EXPRESSION", help="Schedule, such as '30 2 * * *' or @daily."),
        click.option("--every", type=DURATION, help="Interval between runs, instead of --cron."),
        click.option("--zone", metavar="ZONE", help="Time zone, such as Europe/Berlin.  [default: UTC]"),
        click.option(
            "--jitter", type=DURATION, cls=RareOption,
            help="Spread policies with the same schedule over this time.",
        ),
        click.option(
            "--overlap", type=click.Choice(["skip", "wait", "cancel"]), cls=RareOption,
            help="If the previous run has not ended: skip the new run, wait, or cancel the previous run.  "
            "[default: skip]",
        ),
        click.option(
            "--missed", type=click.Choice(["run-once", "skip"]), cls=RareOption,
            help="If no coordinator was running: start one run for all missed ones, or none.  [default: run-once]",
        ),
        click.option("--retries", type=COUNT, help="Maximum retries of a failed run.  [default: 3]"),
        click.option(
            "--retry-pause", type=DURATION, cls=RareOption,
            help="Pause before the first retry. It doubles each time.  [default: 1m]",
        ),
        click.option(
            "--database", "databases", shell_complete=complete_databases, multiple=True, metavar="NAME",
            help="Back up only this database. Repeatable.",
        ),
        click.option(
            "--repository", type=NAMED_REPOSITORY, metavar="NAME",
            help="Repository of the coordinator (default: its default).",
        ),
        click.option(
            "--copy-to", type=NAMED_REPOSITORY, multiple=True, metavar="NAME",
            help="Copy the snapshots to this one, too. Repeatable.",
        ),
        click.option("--rate-limit", type=SIZE, help="Maximum bytes read per second, for example 50M."),
        click.option(
            "--latency-budget", type=BUDGET, help="Slow down if the p99 latency of client calls exceeds this."
        ),
        click.option("--lease", type=DURATION, cls=RareOption, help=LEASE_HELP),
        click.option("--drain", type=click.Choice(DRAIN), cls=RareOption, help=f"{DRAIN_HELP}  [default: auto]"),
        click.option("--drill-cron", metavar="EXPRESSION", help="Schedule of test restores (`quiesce drills`)."),
        click.option("--drill-every", type=DURATION, help="Their interval, instead of --drill-cron."),
    ]  # fmt: skip
    for option in reversed(options):
        decorated = option(decorated)
    return decorated


# By option: the path of its field in PolicySpec.
_PATHS = {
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
    "rate_limit": "rate_limit",
    "latency_budget": "latency_budget_ms",
    "lease": "lease_ms",
    "drain": "drain",
    "drill_cron": "drill.schedule.cron",
    "drill_every": "drill.schedule.every_ms",
    "keep_last": "retention.keep_last",
    "keep_within": "retention.within_ms",
    "keep_at_least": "retention.minimum",
    **{f"keep_{period}": f"retention.{period}" for period in PERIODS},
}


def _chosen(given: dict[str, Any]) -> tuple[policy_pb2.PolicySpec, list[str]]:
    """Return the values of the given options, and the paths of their fields."""
    for one, other in (("cron", "every"), ("drill_cron", "drill_every")):
        if given[one] is not None and given[other] is not None:
            raise click.UsageError(f"Give --{one.replace('_', '-')} or --{other.replace('_', '-')}, not both.")
    spec, paths = policy_pb2.PolicySpec(), []
    for option, path in _PATHS.items():
        value = given[option]
        if value is None or value == ():
            continue
        *parents, name = path.split(".")
        message: Any = spec
        for parent in parents:
            message = getattr(message, parent)
        if (enum := message.DESCRIPTOR.fields_by_name[name].enum_type) is not None:
            value = enum_value(enum, value)
        if isinstance(value, tuple):
            getattr(message, name).extend(map(str, value))
        else:
            setattr(message, name, value)
        paths.append(path)
    return spec, paths


@command.command(cls=ChangingCommand)
@click.argument("name")
@_settings
def create(output: Output, /, name: str, coordinator: str, **given: Any) -> None:
    """Create a policy, which is a scheduled backup. It needs --cron or --every.

    $ quiesce policies create nightly --cron "30 2 * * *" --keep-daily 30
    """
    spec, _ = _chosen(given)
    if spec.schedule.WhichOneof("timing") is None:
        raise click.UsageError("A policy needs a schedule, for example --every 1d or --cron '30 2 * * *'.")
    check_rules(spec.retention)
    spec.name = name
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        policy = policies.create(spec)
    _warn(output, policy)
    output.result(policy_facts(policy), f'Policy "{name}" created. Next run: {_time(policy, policy.next_ms)}.')


def _warn(output: Output, policy: Policy) -> None:
    for warning in policy.warnings:
        output.message(f"Warning: {warning}.")


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_policies)
@click.option("--all-databases", is_flag=True, help="Back up all databases, also future ones.")
@click.option("--no-copies", is_flag=True, help="Copy no more snapshots to other repositories.")
@click.option("--no-drill", is_flag=True, help="Schedule no more test restores.")
@_settings
def update(
    output: Output,
    /,
    name: str,
    coordinator: str,
    all_databases: bool,
    no_copies: bool,
    no_drill: bool,
    **given: Any,
) -> None:
    """Change settings of a policy. Other settings and the history do not change.

    $ quiesce policies update nightly --zone Europe/Berlin

    A --keep-… option with 0 removes that rule.
    """
    spec, paths = _chosen(given)
    for flag, path in ((all_databases, "databases"), (no_copies, "copy_to"), (no_drill, "drill")):
        if flag and any(one.split(".")[0] == path for one in paths):
            raise click.UsageError(f"Two options contradict each other about {path}.")
        paths += [path] if flag else []
    if not paths:
        raise click.UsageError("Nothing to change. See --help for the options.")
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        policy = policies.update(name, spec, paths)
    _warn(output, policy)
    if policy.paused:
        text = f'Policy "{name}" changed. It is paused: quiesce policies resume {name}'
    else:
        text = f'Policy "{name}" changed. Next run: {_time(policy, policy.next_ms)}.'
    output.result(policy_facts(policy), text)


@command.command(name="list")
@coordinator_option
@pass_output
def list_policies(output: Output, coordinator: str) -> None:
    """List the policies by name.

    $ quiesce policies list
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        found = policies.list()
    rows = [
        [
            p.spec.name,
            timing_text(p.spec.schedule, zone=False),
            p.spec.schedule.zone,
            state_text(p),
            _time(p, p.next_ms),
            output.ago(p.last_success_ms, _zone(p)) if p.last_success_ms else "never",
            output.ago(p.last_verified_ms, _zone(p)) if p.last_verified_ms else "never",
            rules_text(p.spec.retention),
        ]
        for p in found
    ]
    columns = ("name", "when", "zone", "state", "next run", "success", "verified", "keeps")
    output.table(columns, rows, {"policies": [policy_facts(policy) for policy in found]}, wide=["zone", "keeps"])


@command.command()
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def show(output: Output, name: str, coordinator: str) -> None:
    """Show one policy with its history.

    $ quiesce policies show nightly
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        policy = policies.get(name)
    spec = policy.spec
    lines = {
        "Policy": f"{name}, {state_text(policy)}",
        "Schedule": timing_text(spec.schedule),
        "Next run": _time(policy, policy.next_ms),
        "Databases": ", ".join(spec.databases) or "all",
        "Repository": spec.repository or "default of the coordinator",
        "Copies": "; ".join(map(copies_text, policy.copies)),
        "Budget": f"p99 {exact_duration_text(spec.latency_budget_ms)}" if spec.latency_budget_ms else "",
        "Keeps": rules_text(spec.retention),
        "Last success": _time(policy, policy.last_success_ms) if policy.last_success_ms else "never",
        "Last job": policy.job_id,
        "Last error": policy.last_error,
        "Verified": verified_text(policy),
        "Drills": drills_text(policy),
        "Drill error": policy.drill.last_error,
    }
    events = (f"{_time(policy, event.at_ms)}  {one_line(event.text)}" for event in policy.events)
    output.result(policy_facts(policy), "\n".join([properties(lines), "", *events]))


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def pause(output: Output, name: str, coordinator: str) -> None:
    """Start no further runs. A running backup continues.

    $ quiesce policies pause nightly
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        output.result(policy_facts(policies.pause(name)), f'Policy "{name}" paused.')


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def resume(output: Output, name: str, coordinator: str) -> None:
    """Start runs again. Runs that were due during the pause are skipped.

    $ quiesce policies resume nightly
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        policy = policies.resume(name)
    output.result(policy_facts(policy), f'Policy "{name}" resumed. Next run: {_time(policy, policy.next_ms)}.')


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_policies)
@coordinator_option
@pass_output
def run(output: Output, name: str, coordinator: str) -> None:
    """Start a run now, or after the current one. `quiesce jobs` shows it.

    $ quiesce policies run nightly

    For the retention rules, its snapshot never replaces a scheduled one.
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        policy = policies.run(name)
    output.result(
        policy_facts(policy), f'Policy "{name}" started. Follow the backup with: quiesce jobs watch {policy.job_id}'
    )


@command.command(cls=ChangingCommand)
@click.argument("name", shell_complete=complete_policies)
@yes_option
@coordinator_option
@pass_output
def delete(output: Output, name: str, coordinator: str) -> None:
    """Delete a policy. Its snapshots are kept, and a running backup continues.

    $ quiesce policies delete nightly
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        output.confirm(lambda: _loss(policies.get(name)))
        policies.delete(name)
    output.result({"name": name, "deleted": True}, f'Policy "{name}" deleted.')


def _loss(policy: Policy) -> str:
    """Return what is lost if a policy is deleted, for `Output.confirm`."""
    return (
        f'This deletes policy "{policy.spec.name}" ({timing_text(policy.spec.schedule)}). '
        f"Next run: {time_text(policy.next_ms)}. Last success: {time_text(policy.last_success_ms)}. "
        "Its snapshots are kept, and no rule deletes them any more."
    )


@command.command(name="next")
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
def next_runs(output: Output, name: str, count: int, coordinator: str) -> None:
    """Show the times of the next runs, of one policy or of all.

    $ quiesce policies next nightly --count 3
    """
    with BlockingPolicies(coordinator, timeout_s=TIMEOUT_S) as policies:
        runs = policies.list_next_runs(name, count=count)
        by_name = {policy.spec.name: policy for policy in policies.list()}
    facts = {"runs": [fields(one, "policy", "at_ms") for one in runs]}
    # A policy may have been deleted in between.
    rows = [[_time(by_name.get(one.policy, Policy()), one.at_ms), one.policy] for one in runs]
    output.table(("at", "policy"), rows, facts)


def timing_text(schedule: policy_pb2.Schedule, *, zone: bool = True) -> str:
    """Return the timing of a schedule, such as `30 2 * * * Europe/Berlin` or `every 6 h`."""
    if schedule.WhichOneof("timing") == "cron":
        return f"{schedule.cron} {schedule.zone}" if zone else schedule.cron
    return f"every {exact_duration_text(schedule.every_ms)}"


def _zone(policy: Policy) -> tzinfo | None:
    """Return the time zone of a policy; None, which is the local zone, if this machine does not know it."""
    try:
        return ZoneInfo(policy.spec.schedule.zone or "UTC")
    except (ZoneInfoNotFoundError, ValueError, OSError):
        return None


def _time(policy: Policy, unix_ms: int) -> str:
    return time_text(unix_ms, _zone(policy))


def verified_text(policy: Policy) -> str:
    """Return when a drill last verified a snapshot of a policy."""
    if not policy.last_verified_ms:
        return "never"
    return f"{_time(policy, policy.last_verified_ms)}, {ago_text(policy.verified_age_ms)}"


def drills_text(policy: Policy) -> str:
    """Return the schedule of a policy's restore drills, and when the next one is due."""
    if not policy.spec.HasField("drill"):
        return "not scheduled"
    due = "one is running now" if policy.drill.running else f"next at {_time(policy, policy.drill.next_ms)}"
    return f"{timing_text(policy.spec.drill.schedule)}, {due}"


def state_text(policy: Policy) -> str:
    """Return the state of a policy in a few words."""
    words = [
        "ALARM" if policy.alarm else "",
        "running" if policy.running else "paused" if policy.paused else "",
        f"{policy.failures} failed" if policy.failures else "",
        f"{amount(policy.drill.failures, 'drills')} failed" if policy.drill.failures else "",
        *(f"copy to {one.repository} failed" for one in policy.copies if one.failures),
    ]
    return ", ".join(word for word in words if word) or "waiting"


def copies_text(copies: policy_pb2.PolicyCopies) -> str:
    """Return the state of the copies in one repository."""
    if copies.failures:
        return f"{copies.repository}, {copies.failures} failed: {copies.last_error}"
    return f"{copies.repository}, {'not complete yet' if copies.behind else 'complete'}"


def policy_facts(policy: Policy) -> dict[str, Any]:
    """Return a policy in its JSON form."""
    spec, schedule = policy.spec, policy.spec.schedule
    return {
        "name": spec.name,
        **_timing_facts(schedule),
        **fields(schedule, "jitter_ms", "overlap", "retries", "retry_pause_ms"),
        "missed": fields(schedule, "missed")["missed"].replace(" ", "-"),
        **fields(spec, "databases", "repository", "copy_to", "rate_limit", "lease_ms", "drain"),
        "latency_budget_ms": spec.latency_budget_ms or None,
        "keep": rules_facts(spec.retention),
        **fields(policy, "paused", "running", "job_id", "next_ms", "last_success_ms", "last_verified_ms"),
        **fields(policy, "failures", "alarm", "last_error"),
        "verified_age_s": policy.verified_age_ms / 1000 if policy.HasField("verified_age_ms") else None,
        "drill": {
            **_timing_facts(spec.drill.schedule),
            **fields(policy.drill, "running", "drill_id", "next_ms", "failures", "last_error"),
        },
        "copies": [
            fields(one, "repository", "behind", "last_success_ms", "failures", "last_error") for one in policy.copies
        ],
        "events": [fields(event, "at_ms", "text") for event in policy.events],
    }


def _timing_facts(schedule: policy_pb2.Schedule) -> dict[str, Any]:
    return {"cron": schedule.cron or None, "zone": schedule.zone, "every_ms": schedule.every_ms or None}
