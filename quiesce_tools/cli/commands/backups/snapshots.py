"""quiesce snapshots: works through the coordinator, or directly on a repository."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from quiesce.client.blocking import Retention
from quiesce.errors import DamagedObject, UnknownSnapshot
from quiesce.text import (
    clock_ms,
    escape_to_single_line,
    format_age,
    format_amount,
    format_rfc3339,
    format_size,
    format_time,
)
from quiesce.v1.retention_pb2 import CollectGarbageResponse
from quiesce.v1.snapshot_pb2 import OtherSnapshots, SnapshotSummary
from quiesce_core.base.paths import build_past_address
from quiesce_core.repository import Repository, VerifyProgress, open_repository, verify_snapshot
from quiesce_core.repository.archive.window import compute_window
from quiesce_core.repository.removal import (
    build_min_redundancy_check,
    has_snapshot,
    pin_snapshot,
    pin_while_reading,
    remove_snapshot,
    unpin_snapshot,
)
from quiesce_core.repository.snapshots.targets import find_snapshot
from quiesce_core.repository.storage import storage
from quiesce_core.repository.upkeep.garbage import GRACE_MS, CollectionResult, collect_garbage
from quiesce_core.repository.upkeep.summary import summarise_all_snapshots, summarise_snapshots
from quiesce_core.snapshot import decode_manifest
from quiesce_core.snapshot.manifest import LATEST, Manifest
from quiesce_core.snapshot.omissions import describe_omissions
from quiesce_tools.cli.clients import connect_coordinator
from quiesce_tools.cli.commands.backups.policies import retention_decision_to_json
from quiesce_tools.cli.commands.backups.snapshot_save import save_snapshot_command
from quiesce_tools.cli.completion import complete_policies, complete_snapshots
from quiesce_tools.cli.formatting import (
    build_impact_properties,
    build_snapshot_properties,
    format_confirming_replicas,
    format_drain_decision,
    format_properties,
    format_snapshot_protection,
    get_os_user_name,
)
from quiesce_tools.cli.options import (
    DURATION,
    LONG_TIMEOUT_S,
    TIMEOUT_S,
    MutatingCommand,
    add_bucket_time_option,
    add_source_cluster_option,
    add_source_options,
    add_yes_option,
    coordinator_option,
    is_repository_address,
)
from quiesce_tools.cli.output import Output, ProgressDisplay, pass_output
from quiesce_tools.cli.restore_summary import format_user_counts
from quiesce_tools.json_forms import fields_to_json, summary_to_json

# The number of databases that a table names for each snapshot.
_MAX_LISTED_DATABASES = 3


def open_repository_if_address(repository: str) -> Repository | None:
    """Open a repository that was given by its address. Return None if the coordinator accesses it."""
    return open_repository(repository) if is_repository_address(repository) else None


def resolve_snapshot_id(coordinator: str, snapshot_id: str, source_cluster: str, repository: str = "") -> str:
    """Return the id of a snapshot that may be given as `latest`, for requests without a field for a cluster."""
    if snapshot_id != LATEST and not source_cluster:
        return snapshot_id
    snapshots = connect_coordinator(coordinator, TIMEOUT_S).snapshots
    return snapshots.get(snapshot_id, repository=repository, source_cluster=source_cluster).summary.id


@click.group(name="snapshots", invoke_without_command=True)
@add_source_options
@click.pass_context
def snapshots_group(ctx: click.Context, repository: str, coordinator: str) -> None:
    """List, show, verify, save, pin and delete snapshots. Without a subcommand: list.

    $ quiesce snapshots
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_snapshots, repository=repository, coordinator=coordinator)
    elif repository:
        raise click.UsageError(f"--repository must follow the subcommand: snapshots {ctx.invoked_subcommand} …")


snapshots_group.add_command(save_snapshot_command)


@snapshots_group.command(name="list")
@click.option("--readable", is_flag=True, help="Only those whose records you may read. Needs no role for backups.")
@add_bucket_time_option
@add_source_options
@pass_output
def list_snapshots(output: Output, readable: bool, bucket_time: str | None, repository: str, coordinator: str) -> None:
    """List the snapshots, the oldest first.

    $ quiesce snapshots list --repository /backups

    A snapshot has all writes up to the time TAKEN, and none after it. VERIFIED is the time of its last
    restore drill, if it has passed. `quiesce drills run` starts one.
    """
    damages: list[DamagedObject] = []
    if bucket_time is not None:
        _require_repository_address(repository, "--bucket-time")
        repository = build_past_address(repository, bucket_time)
    if readable and not is_repository_address(repository):
        _list_readable_snapshots(output, repository, coordinator)
        return
    if (direct_repository := open_repository_if_address(repository)) is not None:
        summaries = summarise_all_snapshots(direct_repository, damages.append)
    else:
        summaries = connect_coordinator(coordinator, TIMEOUT_S).snapshots.list(repository)
    columns = (
        "id", "taken", "cluster", ">records", "verified", ">pages", ">uploaded", "policy", "pinned", "databases"
    )  # fmt: skip
    # The cluster matters only if several clusters use the repository.
    has_several_clusters = len({summary.cluster_id for summary in summaries if not summary.damage}) > 1
    wide = {"pages", "uploaded", "policy", "pinned", "records" if has_several_clusters else "cluster"}
    json_form = {"snapshots": [summary_to_json(summary) for summary in summaries]}
    output.print_table(columns, [_build_snapshot_row(output, summary) for summary in summaries], json_form, wide=wide)
    if not output.json and summaries and (protection := format_snapshot_protection(summaries[-1])):
        output.print_message(f"Protection: {protection}")
    location = repository or f"of coordinator {coordinator}"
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


def _list_readable_snapshots(output: Output, repository: str, coordinator: str) -> None:
    snapshots = connect_coordinator(coordinator, LONG_TIMEOUT_S).snapshot_records.list(repository)[::-1]
    rows = [
        (snapshot.id, format_time(snapshot.log_position.time_ms), ", ".join(snapshot.databases))
        for snapshot in snapshots
    ]
    entries = [
        fields_to_json(snapshot, "id", "cluster_id", "cluster_name", "databases", "complete")
        | {"log_position": fields_to_json(snapshot.log_position, "term", "index", "time_ms")}
        for snapshot in snapshots
    ]
    output.print_table(("id", "taken", "databases"), rows, {"snapshots": entries})


def _require_repository_address(repository: str, option: str) -> None:
    if not is_repository_address(repository):
        raise click.UsageError(f"{option} needs --repository with an address.")


def _format_snapshot_databases(summary: SnapshotSummary) -> str:
    if summary.complete:
        return "all"
    unlisted_count = len(summary.databases) - _MAX_LISTED_DATABASES
    return ", ".join(summary.databases[:_MAX_LISTED_DATABASES]) + (
        f" and {unlisted_count} more" if unlisted_count > 0 else ""
    )


def _build_snapshot_row(output: Output, summary: SnapshotSummary) -> list[object]:
    if summary.damage:
        return [summary.id, "damaged", *("-" * 8)]
    return [
        summary.id,
        # The time of its log position: the snapshot has no later write, however long the upload took.
        format_time(summary.log_position.time_ms),
        # `--source-cluster` accepts the beginning of an id.
        summary.cluster_id[:8],
        summary.records,
        output.format_past_time(summary.verified_ms) if summary.verified_ms else "never",
        summary.pages,
        format_size(summary.bytes_uploaded),
        summary.policy or "-",
        summary.pinned or "-",
        _format_snapshot_databases(summary),
    ]


@snapshots_group.command("show")
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@add_source_cluster_option
@add_source_options
@pass_output
def show_snapshot(output: Output, snapshot_id: str, source_cluster: str, repository: str, coordinator: str) -> None:
    """Show a snapshot. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots show latest
    """
    summary, manifest = _read_summary_and_manifest(snapshot_id, source_cluster, repository, coordinator)
    lines = build_snapshot_properties(summary)
    lines["Confirmed by"] = format_confirming_replicas(summary.content_id, manifest.replica_content_ids)
    if manifest.user_table is not None:
        lines["Users"] = format_user_counts(manifest.user_table)
    lines["Left out"] = "; ".join(describe_omissions(manifest))
    try:
        impact = manifest.impact or {}
        if "drained" in impact:
            lines["Drained"] = format_drain_decision(bool(impact["drained"]), str(impact["drained_why"]))
        lines |= build_impact_properties(impact.get("clients"))
    except (AttributeError, KeyError, TypeError, ValueError):
        # Other software may have written the manifest. These lines are optional, so leave them out.
        pass
    output.print_result(
        {**summary_to_json(summary), "manifest": msgspec.to_builtins(manifest)}, format_properties(lines)
    )


def _read_summary_and_manifest(
    snapshot_id: str, source_cluster: str, repository: str, coordinator: str
) -> tuple[SnapshotSummary, Manifest]:
    """Return the summary and the manifest of a snapshot."""
    if (direct_repository := open_repository_if_address(repository)) is not None:
        manifest = find_snapshot(direct_repository, snapshot_id, source_cluster)
        return summarise_snapshots(direct_repository, [manifest])[0], manifest
    snapshots = connect_coordinator(coordinator, TIMEOUT_S).snapshots
    details = snapshots.get(snapshot_id, repository=repository, source_cluster=source_cluster)
    return details.summary, decode_manifest(details.manifest)


@snapshots_group.command("verify")
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option(
    "--locks", "locks_only", is_flag=True, help="With --repository: read only the locks of the objects, not their data."
)
@add_source_cluster_option
@add_source_options
@pass_output
def run_snapshot_verification(
    output: Output, snapshot_id: str, locks_only: bool, source_cluster: str, repository: str, coordinator: str
) -> None:
    """Read and check every object of a snapshot. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots verify latest
    """
    if locks_only:
        _require_repository_address(repository, "--locks")
        _verify_object_locks(output, open_repository(repository), snapshot_id, source_cluster)
        return
    with output.show_progress("Verify", unit="pages") as bar:
        if (direct_repository := open_repository_if_address(repository)) is not None:
            resolved_id = find_snapshot(direct_repository, snapshot_id, source_cluster).snapshot_id
            pages, bytes_read = _verify_directly(direct_repository, resolved_id, bar)
        else:
            resolved_id = resolve_snapshot_id(coordinator, snapshot_id, source_cluster, repository)
            pages, bytes_read = _verify_via_coordinator(coordinator, resolved_id, repository, bar)
    json_form = {"id": resolved_id, "pages": pages, "bytes_read": bytes_read, "intact": True}
    output.print_result(
        json_form,
        f"Snapshot {resolved_id} is complete: {format_amount(pages, 'pages')} checked, {format_size(bytes_read)} read.",
    )


def _verify_object_locks(output: Output, repository: Repository, snapshot_id: str, source_cluster: str) -> None:
    # Imported here, because the library takes time to load.
    from quiesce_core.repository.upkeep.lock_check import check_locks

    manifest = find_snapshot(repository, snapshot_id, source_cluster)
    with output.show_progress("Verify locks", unit="objects") as bar:
        until_ms = check_locks(repository, manifest, bar.update)
    resolved_id = manifest.snapshot_id
    text = f"All objects of snapshot {resolved_id} are locked until {format_time(until_ms)}."
    if until_ms <= clock_ms():
        text = f"The locks of snapshot {resolved_id} ended at {format_time(until_ms)}."
    output.print_result({"id": resolved_id, "locked_until": format_rfc3339(until_ms)}, text)


def _verify_directly(repository: Repository, snapshot_id: str, bar: ProgressDisplay) -> tuple[int, int]:
    def update_progress(step: VerifyProgress) -> None:
        bar.update(step.pages_done, step.pages_total)

    # A repository without write permission can be checked as well.
    with pin_while_reading(repository, snapshot_id, "verification", on_pin_failure=lambda _: None):
        report = verify_snapshot(repository, snapshot_id, update_progress)
    return report.segments, report.bytes_read


def _verify_via_coordinator(
    coordinator: str, snapshot_id: str, repository: str, bar: ProgressDisplay
) -> tuple[int, int]:
    pages = bytes_read = 0
    snapshots = connect_coordinator(coordinator, TIMEOUT_S).snapshots
    for step in snapshots.verify(snapshot_id, repository=repository):
        bar.update(step.pages_done, step.pages_total)
        pages, bytes_read = step.pages_total, step.bytes_read
    return pages, bytes_read


@snapshots_group.command("delete", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option(
    "--force",
    is_flag=True,
    help="Also delete the last complete snapshot, or one that cannot be read or has disappeared.",
)
@add_yes_option
@add_source_options
@pass_output
def run_snapshot_deletion(output: Output, snapshot_id: str, force: bool, repository: str, coordinator: str) -> None:
    """Delete a snapshot that is not pinned. `snapshots collect` frees its space after the grace period.

    $ quiesce snapshots delete 20261218T183000Z-3fa9c1
    """
    _refuse_latest(snapshot_id)
    window_loss = _describe_window_loss(snapshot_id, repository, coordinator)
    output.confirm_change(
        lambda: _describe_snapshot_loss(snapshot_id, repository, coordinator, force=force) + window_loss
    )
    if (direct_repository := open_repository_if_address(repository)) is not None:
        if not has_snapshot(direct_repository, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=direct_repository.location)
        if not force:
            direct_repository.read_manifest(snapshot_id)
        remove_snapshot(
            direct_repository,
            snapshot_id,
            (lambda _: None) if force else build_min_redundancy_check(direct_repository),
            now_ms=clock_ms(),
        )
    else:
        connect_coordinator(coordinator).snapshots.delete(snapshot_id, repository=repository, force=force)
    output.print_result({"id": snapshot_id, "deleted": True}, f"Snapshot {snapshot_id} deleted.{window_loss}")


def _refuse_latest(snapshot_id: str) -> None:
    if snapshot_id == LATEST:
        raise click.UsageError("This command needs the id of the snapshot, because `latest` may change at any time.")


def _describe_snapshot_loss(snapshot_id: str, repository: str, coordinator: str, *, force: bool) -> str:
    """Return what is lost if a snapshot is deleted, for `Output.confirm_change`."""
    try:
        summary, _ = _read_summary_and_manifest(snapshot_id, "", repository, coordinator)
    except DamagedObject:
        return f"This deletes snapshot {snapshot_id}, whose manifest cannot be read."
    except UnknownSnapshot:
        if not force or is_repository_address(repository):
            raise
        return f"Snapshot {snapshot_id} has disappeared. This ends the warnings about it."
    taken_ms = summary.log_position.time_ms
    return (
        f"This deletes snapshot {summary.id} of {format_time(taken_ms)} ({format_age(clock_ms() - taken_ms)}). "
        f"Databases: {_format_snapshot_databases(summary)}. "
        f"It has {format_amount(summary.records, 'records')}, {format_size(summary.bytes_raw)}."
    )


def _describe_window_loss(snapshot_id: str, repository: str, coordinator: str) -> str:
    """Return a sentence about the times that only this snapshot restores, or an empty text."""
    try:
        if (direct_repository := open_repository_if_address(repository)) is not None:
            end_ms = compute_window(direct_repository).find_sole_base_end_ms(
                direct_repository.read_manifest(snapshot_id)
            )
        else:
            snapshots = connect_coordinator(coordinator).snapshots
            end_ms = snapshots.get(snapshot_id, repository=repository, with_window=True).sole_base_end_ms
    except (DamagedObject, UnknownSnapshot):
        return ""
    return f" The recovery window loses all times from this snapshot to {format_time(end_ms)}." if end_ms else ""


@snapshots_group.command(name="pin", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option("--reason", required=True, help="Reason, shown to other operators.")
@add_source_cluster_option
@add_source_options
@pass_output
def pin_snapshot_command(
    output: Output, snapshot_id: str, reason: str, source_cluster: str, repository: str, coordinator: str
) -> None:
    """Keep a snapshot until it is unpinned. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots pin latest --reason "before the migration"
    """
    if (direct_repository := open_repository_if_address(repository)) is not None:
        resolved_id = find_snapshot(direct_repository, snapshot_id, source_cluster).snapshot_id
        pin_snapshot(direct_repository, resolved_id, reason, owner=get_os_user_name(), now_ms=clock_ms())
    else:
        resolved_id = resolve_snapshot_id(coordinator, snapshot_id, source_cluster, repository)
        snapshots = connect_coordinator(coordinator).snapshots
        snapshots.pin(resolved_id, reason, by=get_os_user_name(), repository=repository)
    output.print_result(
        {"id": resolved_id, "pinned": True, "reason": reason}, f"Snapshot {resolved_id} pinned: {reason}"
    )


@snapshots_group.command(name="unpin", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@add_source_options
@pass_output
def unpin_snapshot_command(output: Output, snapshot_id: str, repository: str, coordinator: str) -> None:
    """Remove the pins of a snapshot. Retention rules apply to it again. A running restore still keeps it.

    $ quiesce snapshots unpin 20261218T183000Z-3fa9c1

    This needs the right `purge`, which only the role purger has.
    """
    _refuse_latest(snapshot_id)
    if (direct_repository := open_repository_if_address(repository)) is not None:
        count = unpin_snapshot(direct_repository, snapshot_id)
    else:
        count = connect_coordinator(coordinator).snapshots.unpin(snapshot_id, repository=repository)
    text = f"Snapshot {snapshot_id} is no longer pinned." if count else f"Snapshot {snapshot_id} was not pinned."
    output.print_result({"id": snapshot_id, "pins": count}, text)


@snapshots_group.command("why")
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@add_source_cluster_option
@coordinator_option
@pass_output
def explain_snapshot_retention(output: Output, snapshot_id: str, source_cluster: str, coordinator: str) -> None:
    """Show why a snapshot is kept or will be deleted. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots why latest
    """
    snapshots = connect_coordinator(coordinator).snapshots
    explanation = snapshots.explain(resolve_snapshot_id(coordinator, snapshot_id, source_cluster))
    decision = explanation.decision
    head = f"Snapshot {decision.snapshot_id} {'is kept' if decision.keep else 'will be deleted'}:"
    lines = [head, *(f"  {escape_to_single_line(reason)}" for reason in decision.reasons)]
    output.print_result({**retention_decision_to_json(decision), "policy": explanation.policy}, "\n".join(lines))


@snapshots_group.command("prune", cls=MutatingCommand)
@click.option(
    "--policy",
    "policies",
    shell_complete=complete_policies,
    multiple=True,
    required=True,
    metavar="NAME",
    help="Name of the policy. Repeatable.",
)
@click.option("--dry-run", is_flag=True, help="Only show which snapshots would be deleted, and why.")
@add_yes_option
@coordinator_option
@pass_output
def prune_snapshots(output: Output, policies: tuple[str, ...], dry_run: bool, coordinator: str) -> None:
    """Delete the snapshots that a policy does not keep.

    $ quiesce snapshots prune --policy nightly --dry-run

    After each backup, a policy does this by itself.
    """
    entries, rows = [], []
    retention = connect_coordinator(coordinator).retention
    if not dry_run:
        output.confirm_change(lambda: _describe_prune_loss(retention, policies))
    for policy in policies:
        refused: dict[str, str] = {}
        if dry_run:
            decisions = list(retention.plan(policy))
        else:
            applied = retention.apply(policy)
            decisions = list(applied.decisions)
            refused = {refusal.snapshot_id: refusal.reason for refusal in applied.refused}
            if applied.removed_change_files:
                output.print_message(f"{format_amount(applied.removed_change_files, 'change files')} deleted.")
        for decision in decisions:
            outcome = "keep" if decision.keep else "would go" if dry_run else "gone"
            reason = "; ".join(decision.reasons)
            if decision.snapshot_id in refused:
                outcome, reason = "stays", refused[decision.snapshot_id]
            rows.append(
                [decision.snapshot_id, format_time(decision.at_ms), policy, decision.repository, outcome, reason]
            )
            entries.append(
                {
                    **retention_decision_to_json(decision),
                    "policy": policy,
                    "repository": decision.repository,
                    "outcome": outcome,
                    "reason": reason,
                }
            )
    columns = ("id", "time", "policy", "repository", "decision", "reason")
    has_copies = len({entry["repository"] for entry in entries}) > 1
    wide_columns = ["time"] if has_copies else ["time", "repository"]
    output.print_table(columns, rows, {"dry_run": dry_run, "snapshots": entries}, wide=wide_columns)


def _describe_prune_loss(retention: Retention, policies: tuple[str, ...]) -> str:
    """Return which snapshots `prune_snapshots` would delete now, for `Output.confirm_change`."""
    decisions = [decision for policy in policies for decision in retention.plan(policy)]
    deletions = [decision for decision in decisions if not decision.keep]
    if not deletions:
        return ""
    return "\n".join(
        [
            f"This deletes {len(deletions)} of {len(decisions)} snapshots.",
            *(
                f"  {deletion.snapshot_id}  {format_time(deletion.at_ms)}  {deletion.repository}  "
                f"{escape_to_single_line('; '.join(deletion.reasons))}"
                for deletion in deletions
            ),
        ]
    )


_coordinator_repository_option = click.option(
    "--repository", default="", metavar="NAME", help="Another repository of the coordinator."
)


@snapshots_group.command(name="new-lineage", cls=MutatingCommand)
@_coordinator_repository_option
@add_yes_option
@coordinator_option
@pass_output
def confirm_new_lineage(output: Output, repository: str, coordinator: str) -> None:
    """Confirm a new beginning, so that backups continue.

    $ quiesce snapshots new-lineage

    Backups are refused if the repository has snapshots of this cluster's name from another lineage. That happens after
    a new installation, or if the disks were set back. If you need the data of those snapshots, restore one instead.
    They stay restorable with their archive, and retention does not delete them.

    The command also accepts a trial cluster that has used the repository, and times that the recovery window has lost.
    """
    snapshots = connect_coordinator(coordinator).snapshots
    output.confirm_change(
        lambda: _describe_new_lineage(snapshots.confirm_new_lineage(repository=repository, dry_run=True))
    )
    others = snapshots.confirm_new_lineage(repository=repository)
    text = "Nothing to confirm: no snapshot is in conflict."
    if accepted := _describe_new_lineage(others):
        text = f"New lineage confirmed. {accepted} Nothing is deleted."
    output.print_result(
        _other_snapshots_to_json(others) | fields_to_json(others, "archive_diverged", "window_short"), text
    )


def _describe_new_lineage(others: OtherSnapshots) -> str:
    losses = [f"the data of {_format_other_snapshots(others)}"] if others.count else []
    losses += ["the archived writes from before it was set back"] if others.archive_diverged else []
    losses += ["the times that its recovery window has lost"] if others.window_short else []
    return f"This cluster continues without {', and without '.join(losses)}." if losses else ""


@snapshots_group.command(name="hand-over", cls=MutatingCommand)
@click.option("--source-cluster", required=True, metavar="NAME|ID", help="Name or id of the other cluster.")
@_coordinator_repository_option
@add_yes_option
@coordinator_option
@pass_output
def hand_over_snapshots(output: Output, source_cluster: str, repository: str, coordinator: str) -> None:
    """Let retention delete the snapshots of another cluster.

    $ quiesce snapshots hand-over --source-cluster 5cc2e3e0

    Each policy then treats the snapshots of the other cluster's policy with the same name as its own, in all its
    repositories. Manual snapshots, and those that the other cluster makes later, stay. If a snapshot has data that this
    cluster never had, you need the right `purge`.
    """
    snapshots = connect_coordinator(coordinator).snapshots

    def describe_loss() -> str:
        others = snapshots.hand_over(source_cluster, repository=repository, dry_run=True)
        return f"The policies of this cluster may then delete {_format_other_snapshots(others)}."

    output.confirm_change(describe_loss)
    others = snapshots.hand_over(source_cluster, repository=repository)
    plans = "".join(f"\nSee the plan: quiesce snapshots prune --policy {name} --dry-run" for name in others.policies)
    output.print_result(_other_snapshots_to_json(others), f"Handed over: {_format_other_snapshots(others)}.{plans}")


def _format_other_snapshots(others: OtherSnapshots) -> str:
    cluster_ids = ", ".join(others.cluster_ids)
    return (
        f"{format_amount(others.count, 'snapshots')} of cluster {cluster_ids} (the newest is "
        f"{others.newest_snapshot_id})"
    )


def _other_snapshots_to_json(others: OtherSnapshots) -> dict[str, Any]:
    return fields_to_json(others, "count", "cluster_ids", "newest_snapshot_id", "policies")


@snapshots_group.command(name="collect", cls=MutatingCommand)
@click.option(
    "--grace",
    type=DURATION,
    help="Minimum time since an object became unused (default: 24h, or the coordinator's setting).",
)
@click.option("--dry-run", is_flag=True, help="Only show how much would be deleted.")
@add_source_options
@pass_output
def collect_garbage_command(
    output: Output, grace: int | None, dry_run: bool, repository: str, coordinator: str
) -> None:
    """Delete objects that were unused during the grace period.

    $ quiesce snapshots collect --dry-run
    """
    if (direct_repository := open_repository_if_address(repository)) is not None:
        grace_ms = GRACE_MS if grace is None else grace
        report: CollectionResult | CollectGarbageResponse = collect_garbage(
            direct_repository, clock_ms(), grace_ms=grace_ms, dry_run=dry_run
        )
    else:
        retention = connect_coordinator(coordinator).retention
        report = retention.collect(repository=repository, dry_run=dry_run, grace_ms=grace)
    removed = report.removed if isinstance(report.removed, int) else len(report.removed)
    names = ("removed_bytes", "waiting", "waiting_bytes", "superseded")
    json_form = {"removed": removed, **{name: getattr(report, name) for name in names}, "dry_run": dry_run}
    verb = "would be deleted" if dry_run else "deleted"
    text = (
        f"{format_amount(removed, 'objects')} {verb}, {format_size(report.removed_bytes)}. "
        f"Still in the grace period: {format_amount(report.waiting, 'unused objects')}, "
        f"{format_size(report.waiting_bytes)}."
    )
    output.print_result(
        json_form, "Another collection is running, and does the same work." if report.superseded else text
    )
