"""quiesce snapshots: lists, pins and deletes snapshots, through the coordinator or directly in a repository."""

import shlex
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

import click

from quiesce.errors import DamagedObject, QuiesceError, UnknownSnapshot
from quiesce.rpc.conversion import to_protos
from quiesce.text import clock_ms, escape_to_single_line, format_age, format_amount, format_size, format_time
from quiesce.v1.retention_pb2 import ApplyRetentionResponse, RetentionDecision
from quiesce.v1.snapshot_records_pb2 import ReadableSnapshot
from quiesce.v1.snapshots_pb2 import OtherSnapshots, SnapshotSummary
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.confirmation import call_with_confirmation
from quiesce_cli.terminal.commands.backups.diff import run_diff
from quiesce_cli.terminal.commands.backups.snapshot_save import save_snapshot_command
from quiesce_cli.terminal.completion import complete_policies, complete_snapshots
from quiesce_cli.terminal.formatting import (
    build_snapshot_properties,
    format_confirming_replicas,
    format_drain_decision,
    format_properties,
    format_snapshot_protection,
    get_os_user_name,
)
from quiesce_cli.terminal.options import RETENTION_PERIOD, RunbookGroup, add_yes_option, names_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.repository_options import (
    KEYS_STAY_IN_COORDINATOR,
    add_bucket_time_option,
    add_source_cluster_option,
    coordinator_repository_option,
)
from quiesce_cli.terminal.restore_summary import format_user_counts
from quiesce_cli.terminal.source.options import add_source_options, policy_option
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import open_route
from quiesce_cli.terminal.target import MutatingCommand, ProtectingCommand, coordinator_option
from quiesce_core.base.paths import build_past_address
from quiesce_core.repository.storage import storage
from quiesce_core.snapshot.manifest import LATEST, decode_manifest
from quiesce_core.snapshot.omissions import describe_omissions

# The maximum number of database names in a row of the snapshot table.
_MAX_LISTED_DATABASES = 3


_label_option = click.option("--label", metavar="LABEL", help="List only the snapshots with this label.")
_policy_option = policy_option("List only the snapshots of this policy, by default in its repository.")


@click.group(
    name="snapshots", cls=RunbookGroup, runbook_commands=("accept-loss", "hand-over"), invoke_without_command=True
)
@_label_option
@_policy_option
@add_source_options
@click.pass_context
def snapshots_group(ctx: click.Context, label: str | None, source: Source) -> None:
    """List, show, save, pin and delete snapshots. Lists the snapshots by default.

    $ quiesce snapshots
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(
            list_snapshots,
            label=label,
            policy=source.policy,
            repository=source.repository,
            coordinator=source.coordinator,
        )
    elif source.repository:
        raise click.UsageError(f"--repository must follow the subcommand: snapshots {ctx.invoked_subcommand} …")
    elif source.policy:
        raise click.UsageError(f"--policy must follow the subcommand: snapshots {ctx.invoked_subcommand} …")
    elif label is not None:
        raise click.UsageError(
            f"--label filters a list of snapshots: quiesce snapshots list --label {shlex.quote(label)}"
        )


snapshots_group.add_command(save_snapshot_command)
snapshots_group.add_command(run_diff)


@snapshots_group.command(name="list")
@_label_option
@_policy_option
@click.option(
    "--readable",
    is_flag=True,
    help="List only snapshots of databases that you can read. Works even if your role does not allow listing all "
    "backups.",
)
@add_bucket_time_option
@add_source_options
@pass_output
def list_snapshots(output: Output, label: str | None, readable: bool, bucket_time: str | None, source: Source) -> None:
    """List snapshots, oldest first.

    $ quiesce snapshots list --repository /backups

    A snapshot contains exactly the writes made up to the time in the TAKEN column. VERIFIED shows when the snapshot
    passed its last restore drill. To run a drill, use `quiesce drill`. DESCRIPTION shows the label,
    who requested the snapshot, and its databases unless it contains all of them.
    """
    damages: list[DamagedObject] = []
    if bucket_time is not None:
        if not source.is_direct:
            raise click.UsageError(
                f"--bucket-time needs --repository with an address, because {KEYS_STAY_IN_COORDINATOR}."
            )
        source = replace(source, repository=build_past_address(source.repository, bucket_time))
    # Only the coordinator enforces user rights. With direct access to the repository, every snapshot is readable.
    if readable and not source.is_direct:
        if source.policy:
            raise click.UsageError("--readable and --policy cannot be used together.")
        _list_readable_snapshots(output, source, label)
        return

    summaries = open_route(source).list_snapshots(damages.append)
    matches = [
        summary for summary in summaries if label in (None, summary.label) and source.policy in ("", summary.policy)
    ]
    output.print_rows(matches, _build_snapshot_columns(output, summaries), {"snapshots": matches})
    if not output.json and summaries:
        protection = format_snapshot_protection(summaries[-1])
        if protection:
            output.print_message(f"Protection: {protection}")

    location = source.repository or f"of coordinator {source.coordinator}"
    damages += [
        DamagedObject(object=storage.format_manifest_name(summary.id), repository=location, detail=summary.damage)
        for summary in summaries
        if summary.damage
    ]
    # Print errors about damaged objects after the table. Any damaged object makes the command fail.
    for damage in damages[1:]:
        output.print_error(damage)
    if damages:
        raise damages[0]


def _build_snapshot_columns(output: Output, summaries: list[SnapshotSummary]) -> list[Column[SnapshotSummary]]:
    """Return the columns of the snapshot table. Columns marked `wide` appear only with `--output wide`."""
    has_several_clusters = len({summary.cluster_id for summary in summaries if not summary.damage}) > 1
    return [
        Column("id"),
        # Show the time of the log position, because the snapshot contains no later writes however long the upload took.
        Column("taken", lambda summary: "damaged" if summary.damage else format_time(summary.log_position.time_ms)),
        # `--source-cluster` accepts an id prefix.
        Column("cluster", lambda summary: summary.cluster_id[:8], wide=not has_several_clusters),
        Column("records", lambda summary: None if summary.damage else summary.records, right=True, wide=True),
        Column("verified", lambda summary: None if summary.damage else summary.verified_ms, output.format_past_time),
        Column("pages", right=True, wide=True),
        Column("uploaded", "bytes_uploaded", format_size, right=True, wide=True),
        Column("policy", wide=True),
        Column("pinned", wide=True),
        Column("databases", _format_snapshot_databases, wide=True),
        Column("description", _describe_snapshot),
    ]


def _describe_snapshot(summary: SnapshotSummary) -> str:
    """Return what tells a snapshot apart from others. It is one column, so that the table fits into a terminal."""
    parts = [summary.label, f"by {summary.requested_by}" if summary.requested_by else ""]
    if not summary.complete and not summary.damage:
        parts.append(f"only {_format_snapshot_databases(summary)}")
    return ", ".join(filter(None, parts))


def _list_readable_snapshots(output: Output, source: Source, label: str | None) -> None:
    records = connect_coordinator(source.coordinator).snapshot_records
    oldest_first = reversed(to_protos(records.list(source.repository)))
    snapshots = [snapshot for snapshot in oldest_first if label in (None, snapshot.label)]
    columns: list[Column[ReadableSnapshot]] = [
        Column("id"),
        Column("taken", "log_position.time_ms", format_time),
        Column("by", "requested_by"),
        Column("label"),
        Column("databases", format=", ".join),
    ]
    output.print_rows(snapshots, columns, {"snapshots": snapshots})


def _format_snapshot_databases(summary: SnapshotSummary) -> str:
    if summary.complete:
        return "all"
    unlisted_count = len(summary.databases) - _MAX_LISTED_DATABASES
    names = ", ".join(summary.databases[:_MAX_LISTED_DATABASES])
    return f"{names} and {unlisted_count} more" if unlisted_count > 0 else names


@snapshots_group.command("show")
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@add_source_cluster_option
@add_source_options
@pass_output
def show_snapshot(output: Output, snapshot_id: str, source: Source) -> None:
    """Show the details and retention status of a snapshot.

    $ quiesce snapshots show latest

    Use `latest` to select the newest snapshot that includes all databases. In every command, you can abbreviate an id
    to its random part, such as `3fa9c1` for `20261218T183000Z-3fa9c1`, or use a label that was used only once.
    """
    details = open_route(source).get(snapshot_id)
    summary = details.summary
    manifest = decode_manifest(details.manifest)
    lines = build_snapshot_properties(summary)
    lines["Confirmed by"] = format_confirming_replicas(summary.content_id, manifest.replica_content_ids)
    if manifest.user_table is not None:
        lines["Users"] = format_user_counts(manifest.user_table)
    lines["Left out"] = "; ".join(describe_omissions(manifest))
    try:
        # `impact` is free-form JSON that describes the job that took the snapshot.
        impact = manifest.impact or {}
        if "drained" in impact:
            lines["Drained"] = format_drain_decision(bool(impact["drained"]), str(impact["drained_why"]))
    except AttributeError, KeyError, TypeError, ValueError:
        # Other software may have written the manifest. These lines are optional, so leave them out.
        pass
    source = replace(source, repository=source.repository or details.origin.repository)
    decision = _fetch_retention_decision(output, source, summary.id)
    if decision is not None:
        verdict = "kept" if decision.keep else "will be deleted"
        lines["Retention"] = f"{verdict}: {'; '.join(decision.reasons)}"
    output.print_result(summary, format_properties(lines), manifest=manifest, retention=decision)


def _fetch_retention_decision(output: Output, source: Source, snapshot_id: str) -> RetentionDecision | None:
    """Return the retention decision for a snapshot, or None without access to the cluster, which stores the rules."""
    if source.is_direct:
        return None
    try:
        snapshots = connect_coordinator(source.coordinator).snapshots
        return snapshots.explain(snapshot_id, repository=source.repository).proto.decision
    except QuiesceError as error:
        output.print_message(f"Warning: could not determine the snapshot's retention status. {error}")
        return None


@snapshots_group.command("delete", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option(
    "--force",
    is_flag=True,
    help="Delete the snapshot even if it is the last complete one, is unreadable, or is missing from the repository.",
)
@add_yes_option
@add_source_options
@pass_output
def run_snapshot_deletion(output: Output, snapshot_id: str, force: bool, source: Source) -> None:
    """Delete a snapshot.

    $ quiesce snapshots delete 20261218T183000Z-3fa9c1

    Pinned snapshots cannot be deleted. `quiesce snapshots prune` frees the storage space after a grace period.
    """
    _refuse_latest(snapshot_id)
    route = open_route(source)
    # Resolve the name only once, so that the snapshot that the user confirms is the one that is deleted.
    snapshot_id = route.find_id(snapshot_id)
    window_loss = ""
    try:
        details = route.get(snapshot_id, with_window=True)
        loss = _describe_snapshot_loss(details.summary)
        if end_ms := details.sole_base_end_ms:
            window_loss = f" The recovery window loses the period from this snapshot to {format_time(end_ms)}."
    except DamagedObject:
        loss = f"This deletes snapshot {snapshot_id}, whose manifest cannot be read."
    except UnknownSnapshot:
        if not force or source.is_direct:
            raise
        loss = f"Snapshot {snapshot_id} is missing from the repository. This clears the warnings about it."

    output.confirm_change(lambda: loss + window_loss)
    route.delete(snapshot_id, force=force)
    output.print_result({"id": snapshot_id, "deleted": True}, f"Snapshot {snapshot_id} deleted.{window_loss}")


def _refuse_latest(snapshot_id: str) -> None:
    if snapshot_id == LATEST:
        raise click.UsageError(
            "Specify a snapshot id or a label. `latest` is not allowed here, because it may change at any time."
        )


def _describe_snapshot_loss(summary: SnapshotSummary) -> str:
    taken_ms = summary.log_position.time_ms
    return (
        f"This deletes snapshot {summary.id} of {format_time(taken_ms)} ({format_age(clock_ms() - taken_ms)}). "
        f"Databases: {_format_snapshot_databases(summary)}. "
        f"It contains {format_amount(summary.records, 'records')}, {format_size(summary.bytes_raw)}."
    )


@snapshots_group.command(name="pin", cls=ProtectingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option("--reason", required=True, help="Reason for pinning the snapshot, shown to other operators.")
@add_source_cluster_option
@add_source_options
@pass_output
def pin_snapshot_command(output: Output, snapshot_id: str, reason: str, source: Source) -> None:
    """Protect a snapshot from deletion until it is unpinned.

    $ quiesce snapshots pin latest --reason "before the migration"

    Use `latest` to select the newest snapshot that includes all databases.
    """
    route = open_route(source)
    resolved_id = route.find_id(snapshot_id)
    route.pin(resolved_id, reason, get_os_user_name())
    output.print_result(
        {"id": resolved_id, "pinned": True, "reason": reason}, f"Snapshot {resolved_id} pinned: {reason}"
    )


@snapshots_group.command(name="unpin", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@add_yes_option
@add_source_options
@pass_output
def unpin_snapshot_command(output: Output, snapshot_id: str, source: Source) -> None:
    """Unpin a snapshot, so that retention rules apply to it again.

    $ quiesce snapshots unpin 20261218T183000Z-3fa9c1

    If the coordinator pinned the snapshot because a database lost records, this accepts the loss. All pins of the
    snapshot are removed, so the command asks for confirmation if there are several. A snapshot that is being restored
    stays protected until the restore finishes. This command requires the `purge` right, which only the `purger` role
    grants.
    """
    _refuse_latest(snapshot_id)
    route = open_route(source)
    # Resolve the name only once, so that the snapshot that the user confirms is the one that is unpinned.
    snapshot_id = route.find_id(snapshot_id)
    result = call_with_confirmation(output, partial(route.unpin, snapshot_id))

    outcome = "is no longer pinned" if result.pins else "was not pinned"
    lines = [f"Snapshot {snapshot_id} {outcome}."]
    lines += [f"Removed the pin: {escape_to_single_line(reason)}" for reason in result.reasons]
    if result.reasons and result.pins > len(result.reasons):
        lines.append(f"Removed {result.pins} pins in total.")
    lines += [f"Accepted the loss of records in {database}." for database in result.accepted_losses]
    json_form = {
        "id": snapshot_id,
        "pins": result.pins,
        "reasons": list(result.reasons),
        "accepted_losses": list(result.accepted_losses),
    }
    output.print_result(json_form, "\n".join(lines))


@snapshots_group.command("forget", cls=MutatingCommand)
@names_option(
    "--policy",
    "policies",
    shell_complete=complete_policies,
    required=True,
    help="Policy whose retention rules to apply. Can be repeated.",
)
@click.option("--dry-run", is_flag=True, help="Show which snapshots would be deleted and why, without deleting them.")
@add_yes_option
@coordinator_option
@pass_output
def forget_snapshots(output: Output, policies: tuple[str, ...], dry_run: bool, coordinator: str) -> None:
    """Delete snapshots according to a policy's retention rules.

    $ quiesce snapshots forget --policy nightly --dry-run

    Policies do this automatically after each backup. `quiesce snapshots prune` frees the storage space after a grace
    period.
    """
    retention = connect_coordinator(coordinator).retention

    def describe_deletions() -> str:
        decisions: list[RetentionDecision] = []
        for policy in policies:
            decisions += to_protos(retention.plan(policy))
        return _describe_forgotten_snapshots(decisions)

    if not dry_run:
        output.confirm_change(describe_deletions)

    outcomes: list[_RetentionOutcome] = []
    for policy in policies:
        if dry_run:
            result = ApplyRetentionResponse(decisions=to_protos(retention.plan(policy)))
        else:
            result = retention.apply(policy).proto
        if result.removed_change_files:
            output.print_message(f"{format_amount(result.removed_change_files, 'change files')} deleted.")
        outcomes += _list_outcomes(policy, result, dry_run=dry_run)

    has_copies = len({outcome.decision.repository for outcome in outcomes}) > 1
    columns: list[Column[_RetentionOutcome]] = [
        Column("id", "decision.snapshot_id"),
        Column("time", "decision.at_ms", format_time, wide=True),
        Column("policy"),
        Column("repository", "decision.repository", wide=not has_copies),
        Column("decision", "outcome"),
        Column("reason"),
    ]
    output.print_rows(outcomes, columns, {"dry_run": dry_run, "snapshots": outcomes})


@dataclass(frozen=True, slots=True)
class _RetentionOutcome:
    policy: str
    decision: RetentionDecision
    outcome: str
    reason: str


def _list_outcomes(policy: str, result: ApplyRetentionResponse, *, dry_run: bool) -> Iterator[_RetentionOutcome]:
    refused = {refusal.snapshot_id: refusal.reason for refusal in result.refused}
    deleted_outcome = "would go" if dry_run else "gone"
    for decision in result.decisions:
        if decision.snapshot_id in refused:
            yield _RetentionOutcome(policy, decision, "stays", refused[decision.snapshot_id])
        else:
            outcome = "keep" if decision.keep else deleted_outcome
            yield _RetentionOutcome(policy, decision, outcome, "; ".join(decision.reasons))


def _describe_forgotten_snapshots(decisions: list[RetentionDecision]) -> str:
    """Return the confirmation prompt for `snapshots forget`, or an empty string if nothing would be deleted."""
    deletions = [decision for decision in decisions if not decision.keep]
    if not deletions:
        return ""
    lines = [f"This deletes {len(deletions)} of {len(decisions)} snapshots."]
    for deletion in deletions:
        reason = escape_to_single_line("; ".join(deletion.reasons))
        lines.append(f"  {deletion.snapshot_id}  {format_time(deletion.at_ms)}  {deletion.repository}  {reason}")
    return "\n".join(lines)


@snapshots_group.command(name="accept-loss", cls=MutatingCommand)
@coordinator_repository_option
@add_yes_option
@coordinator_option
@pass_output
def accept_loss(output: Output, repository: str, coordinator: str) -> None:
    """Acknowledge known data loss, so that backups can continue.

    $ quiesce snapshots accept-loss

    The command does not delete anything. Use it in one of these situations:

    1. A period of time can no longer be restored, because the clock jumped, a change file was lost, or a snapshot was
    deleted on purpose.

    2. Backups are refused because the cluster was reinstalled or its disks were rolled back. The repository still
    holds the earlier snapshots, which contain data that the cluster no longer has. If you need that data, restore
    one of those snapshots instead. If you accept the loss, they remain restorable and retention does not delete
    them.

    3. A test cluster has used the same repository.
    """
    snapshots = connect_coordinator(coordinator).snapshots
    output.confirm_change(lambda: _describe_loss(snapshots.accept_loss(repository=repository, dry_run=True).proto))
    others = snapshots.accept_loss(repository=repository).proto
    text = "Nothing to accept: there are no conflicting snapshots, and no part of the recovery window was lost."
    if accepted := _describe_loss(others):
        text = f"Loss accepted. {accepted} Nothing is deleted."
    output.print_result(others, text)


def _describe_loss(others: OtherSnapshots) -> str:
    """Describe what `accept-loss` gives up, or return an empty string if there is nothing to accept."""
    losses = []
    if others.count:
        losses.append(f"the data of {_format_other_snapshots(others)}")
    if others.archive_diverged:
        losses.append("the archived writes from before it was rolled back")
    if others.archive_forked:
        losses.append("its current archive, which stays restorable but is followed by a new timeline")
    if others.window_short:
        losses.append("the periods that are missing from its recovery window")
    if not losses:
        return ""
    return f"This cluster continues without {', and without '.join(losses)}."


@snapshots_group.command(name="hand-over", cls=MutatingCommand)
@click.option(
    "--source-cluster", required=True, metavar="NAME|ID", help="Name or id of the cluster that created the snapshots."
)
@coordinator_repository_option
@add_yes_option
@coordinator_option
@pass_output
def hand_over_snapshots(output: Output, source_cluster: str, repository: str, coordinator: str) -> None:
    """Apply retention rules to another cluster's snapshots.

    $ quiesce snapshots hand-over --source-cluster 5cc2e3e0

    Snapshots are matched to policies by name. For example, this cluster's `nightly` policy takes over the other
    cluster's `nightly` snapshots, and deletes them when they expire. This applies to all of the policy's
    repositories. Manual snapshots, and snapshots that the other cluster creates later, are not affected.

    If any of these snapshots contains data that this cluster never had, you need the `purge` right, because deleting
    the snapshot could destroy the only copy.
    """
    snapshots = connect_coordinator(coordinator).snapshots

    def describe_loss() -> str:
        others = snapshots.hand_over(source_cluster, repository=repository, dry_run=True).proto
        return f"This allows this cluster's policies to delete {_format_other_snapshots(others)}."

    output.confirm_change(describe_loss)
    others = snapshots.hand_over(source_cluster, repository=repository).proto
    plans = "".join(f"\nSee the plan: quiesce snapshots forget --policy {name} --dry-run" for name in others.policies)
    output.print_result(others, f"Handed over: {_format_other_snapshots(others)}.{plans}")


def _format_other_snapshots(others: OtherSnapshots) -> str:
    cluster_ids = ", ".join(others.cluster_ids)
    return (
        f"{format_amount(others.count, 'snapshots')} of cluster {cluster_ids} (the newest is "
        f"{others.newest_snapshot_id})"
    )


@snapshots_group.command("prune", cls=ProtectingCommand, guarded_options=("grace",))
@click.option(
    "--grace",
    type=RETENTION_PERIOD,
    help="Only delete objects that have been unused for this long (default: the coordinator's setting, or 24h).",
)
@click.option("--dry-run", is_flag=True, help="Show how much data would be deleted, without deleting it.")
@add_source_options
@pass_output
def prune_unused_objects(output: Output, grace: int | None, dry_run: bool, source: Source) -> None:
    """Free the storage space used by deleted snapshots.

    $ quiesce snapshots prune --dry-run

    An object is deleted only after it has been unused for the grace period (see --grace).
    """
    report = open_route(source).collect_garbage(grace, dry_run=dry_run)
    verb = "would be deleted" if dry_run else "deleted"
    text = (
        f"{format_amount(report.removed, 'objects')} {verb}, {format_size(report.removed_bytes)}. "
        f"Still in the grace period: {format_amount(report.waiting, 'unused objects')}, "
        f"{format_size(report.waiting_bytes)}."
    )
    if report.superseded:
        text = "Another garbage collection is already running, and will free the space."
    output.print_result(report, text, dry_run=dry_run)
