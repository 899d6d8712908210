"""quiesce snapshots: works through the coordinator, or directly on a repository."""

from __future__ import annotations

from typing import Any

import click
import msgspec

from quiesce.cli.commands.policies import decision_facts
from quiesce.cli.completion import complete_policies, complete_snapshots
from quiesce.cli.options import (
    DURATION,
    NAMED_REPOSITORY,
    TIMEOUT_S,
    ChangingCommand,
    Decorated,
    as_of_option,
    cluster_id_option,
    coordinator_option,
    without_address,
    yes_option,
)
from quiesce.cli.output import Output, ProgressDisplay, pass_output
from quiesce.cli.texts import (
    confirmed_text,
    drained_text,
    impact_lines,
    properties,
    summary_lines,
    summary_protection,
    user_name,
)
from quiesce.client import BlockingRetention, BlockingSnapshots
from quiesce.errors import DamagedObject, UnknownSnapshot
from quiesce.facts import fields, summary_facts
from quiesce.paths import is_repository_name, past_repository
from quiesce.repository import Repository, VerifyStep, open_repository, storage, verify_snapshot
from quiesce.repository.garbage import GRACE_MS, Collected, collect
from quiesce.repository.removal import exists, held, keep_enough, pin, remove_snapshot, unpin
from quiesce.repository.summary import summarise, summarise_all
from quiesce.snapshot.manifest import LATEST, Manifest
from quiesce.snapshot.omissions import omissions
from quiesce.text import ago_text, amount, clock_ms, one_line, rfc3339, size_text, time_text
from quiesce.v1.retention_pb2 import CollectGarbageResponse
from quiesce.v1.snapshot_pb2 import OtherSnapshots, SnapshotSummary

# The number of databases that a table names for each snapshot.
_NAMED = 3


def source_options(function: Decorated) -> Decorated:
    """Add `--repository` and `--coordinator`, passed as `repository: str` and `coordinator: str`.

    `repository` is the name of a repository of the coordinator, empty for its default, or an address: see `opened`.
    """
    function = click.option(
        "--repository",
        type=NAMED_REPOSITORY,
        is_eager=True,
        callback=_without_coordinator,
        metavar="NAME|ADDRESS",
        help="Another repository of the coordinator, or the address of one to access directly.",
    )(function)
    return coordinator_option(function)


def _without_coordinator(ctx: click.Context, param: click.Parameter, value: str | None) -> str:
    without_address(ctx, param, value if value and _is_address(value) else None)
    return value or ""


def _is_address(repository: str) -> bool:
    return bool(repository) and not is_repository_name(repository)


def opened(repository: str) -> Repository | None:
    """Open a repository that was given by its address. Return None if the coordinator accesses it."""
    return open_repository(repository) if _is_address(repository) else None


def look_up(coordinator: str, snapshot_id: str, cluster_id: str, repository: str = "") -> str:
    """Return the id of a snapshot that may be given as `latest`, for requests without a field for a cluster."""
    if snapshot_id != LATEST and not cluster_id:
        return snapshot_id
    with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots:
        return snapshots.get(snapshot_id, repository=repository, cluster_id=cluster_id).summary.id


@click.group(name="snapshots", invoke_without_command=True)
@source_options
@click.pass_context
def command(ctx: click.Context, repository: str, coordinator: str) -> None:
    """List, show, verify, pin and delete snapshots. Without a subcommand: list.

    $ quiesce snapshots
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_snapshots, repository=repository, coordinator=coordinator)
    elif repository:
        raise click.UsageError(f"--repository must follow the subcommand: snapshots {ctx.invoked_subcommand} …")


@command.command(name="list")
@as_of_option
@source_options
@pass_output
def list_snapshots(output: Output, as_of: str | None, repository: str, coordinator: str) -> None:
    """List the snapshots, the oldest first.

    $ quiesce snapshots list --repository /backups

    A snapshot has all writes up to the time TAKEN, and none after it. VERIFIED is the time of its last
    restore drill, if it has passed. `quiesce drills run` starts one.
    """
    damages: list[DamagedObject] = []
    if as_of is not None:
        _need_address(repository, "--as-of")
        repository = past_repository(repository, as_of)
    if (here := opened(repository)) is not None:
        summaries = summarise_all(here, damages.append)
    else:
        with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots:
            summaries = snapshots.list(repository)
    columns = (
        "id", "taken", "cluster", ">records", "verified", ">pages", ">uploaded", "policy", "pinned", "databases"
    )  # fmt: skip
    # The cluster matters only if several clusters use the repository.
    shared = len({summary.cluster_id for summary in summaries if not summary.damage}) > 1
    wide = {"pages", "uploaded", "policy", "pinned", "records" if shared else "cluster"}
    facts = {"snapshots": [summary_facts(summary) for summary in summaries]}
    output.table(columns, [_row(output, summary) for summary in summaries], facts, wide=wide)
    if not output.json and summaries and (protection := summary_protection(summaries[-1])):
        output.message(f"Protection: {protection}")
    where = repository or f"of coordinator {coordinator}"
    damages += [
        DamagedObject(object=storage.manifest(summary.id), repository=where, detail=summary.damage)
        for summary in summaries
        if summary.damage
    ]
    # Print errors about damaged objects after the table. Any damaged object makes the command fail.
    for damage in damages[1:]:
        output.error(damage)
    if damages:
        raise damages[0]


def _need_address(repository: str, option: str) -> None:
    if not _is_address(repository):
        raise click.UsageError(f"{option} needs --repository with an address.")


def _databases(summary: SnapshotSummary) -> str:
    if summary.complete:
        return "all"
    more = len(summary.databases) - _NAMED
    return ", ".join(summary.databases[:_NAMED]) + (f" and {more} more" if more > 0 else "")


def _row(output: Output, summary: SnapshotSummary) -> list[object]:
    if summary.damage:
        return [summary.id, "damaged", *("-" * 8)]
    return [
        summary.id,
        # The time of its log position: the snapshot has no later write, however long the upload took.
        time_text(summary.log_position.time_ms),
        # `--cluster-id` accepts the beginning of an id.
        summary.cluster_id[:8],
        summary.records,
        output.ago(summary.verified_ms) if summary.verified_ms else "never",
        summary.pages,
        size_text(summary.bytes_uploaded),
        summary.policy or "-",
        summary.pinned or "-",
        _databases(summary),
    ]


@command.command()
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@cluster_id_option
@source_options
@pass_output
def show(output: Output, snapshot_id: str, cluster_id: str, repository: str, coordinator: str) -> None:
    """Show a snapshot. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots show latest
    """
    summary, facts = _read(snapshot_id, cluster_id, repository, coordinator)
    lines = summary_lines(summary)
    lines["Confirmed by"] = confirmed_text(summary.content_id, facts["replica_content_ids"])
    lines["Left out"] = "; ".join(omissions(msgspec.convert(facts, Manifest)))
    try:
        impact = facts["impact"] or {}
        if "drained" in impact:
            lines["Drained"] = drained_text(bool(impact["drained"]), str(impact["drained_why"]))
        lines |= impact_lines(impact.get("clients"))
    except (AttributeError, KeyError, TypeError, ValueError):
        # Other software may have written the manifest. These lines are optional, so leave them out.
        pass
    output.result({**summary_facts(summary), "manifest": facts}, properties(lines))


def _read(
    snapshot_id: str, cluster_id: str, repository: str, coordinator: str
) -> tuple[SnapshotSummary, dict[str, Any]]:
    """Return the summary and the manifest of a snapshot."""
    if (here := opened(repository)) is not None:
        manifest = here.find(snapshot_id, cluster_id)
        return summarise(here, [manifest])[0], msgspec.to_builtins(manifest)
    with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots:
        found = snapshots.get(snapshot_id, repository=repository, cluster_id=cluster_id)
    return found.summary, msgspec.json.decode(found.manifest)


@command.command()
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option("--locks", is_flag=True, help="With --repository: read only the locks of the objects, not their data.")
@cluster_id_option
@source_options
@pass_output
def verify(output: Output, snapshot_id: str, locks: bool, cluster_id: str, repository: str, coordinator: str) -> None:
    """Read and check every object of a snapshot. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots verify latest
    """
    if locks:
        _need_address(repository, "--locks")
        _verify_locks(output, open_repository(repository), snapshot_id, cluster_id)
        return
    with output.progress("Verify", unit="pages") as bar:
        if (here := opened(repository)) is not None:
            found = here.find(snapshot_id, cluster_id).snapshot_id
            pages, read = _verify_here(here, found, bar)
        else:
            found = look_up(coordinator, snapshot_id, cluster_id, repository)
            pages, read = _verify_there(coordinator, found, repository, bar)
    facts = {"id": found, "pages": pages, "bytes_read": read, "whole": True}
    output.result(facts, f"Snapshot {found} is complete: {amount(pages, 'pages')} checked, {size_text(read)} read.")


def _verify_locks(output: Output, repository: Repository, snapshot_id: str, cluster_id: str) -> None:
    # Imported here, because the library takes time to load.
    from quiesce.repository.versions import check_locks

    manifest = repository.find(snapshot_id, cluster_id)
    with output.progress("Verify locks", unit="objects") as bar:
        until_ms = check_locks(repository, manifest, bar.update)
    found = manifest.snapshot_id
    text = f"All objects of snapshot {found} are locked until {time_text(until_ms)}."
    if until_ms <= clock_ms():
        text = f"The locks of snapshot {found} ended at {time_text(until_ms)}."
    output.result({"id": found, "locked_until": rfc3339(until_ms)}, text)


def _verify_here(repository: Repository, snapshot_id: str, bar: ProgressDisplay) -> tuple[int, int]:
    def advance(step: VerifyStep) -> None:
        bar.update(step.pages_done, step.pages_total)

    # A repository without write permission can be checked as well.
    with held(repository, snapshot_id, "verification", unprotected=lambda _: None):
        report = verify_snapshot(repository, snapshot_id, advance)
    return report.segments, report.bytes_read


def _verify_there(coordinator: str, snapshot_id: str, repository: str, bar: ProgressDisplay) -> tuple[int, int]:
    pages = read = 0
    with BlockingSnapshots(coordinator, timeout_s=TIMEOUT_S) as snapshots:
        for step in snapshots.verify(snapshot_id, repository=repository):
            bar.update(step.pages_done, step.pages_total)
            pages, read = step.pages_total, step.bytes_read
    return pages, read


@command.command(cls=ChangingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option(
    "--force",
    is_flag=True,
    help="Also delete the last complete snapshot, or one that cannot be read or has disappeared.",
)
@yes_option
@source_options
@pass_output
def delete(output: Output, snapshot_id: str, force: bool, repository: str, coordinator: str) -> None:
    """Delete a snapshot that is not pinned. `snapshots collect` frees its space after the grace period.

    $ quiesce snapshots delete 20261218T183000Z-3fa9c1
    """
    _refuse_latest(snapshot_id)
    output.confirm(lambda: _loss(snapshot_id, repository, coordinator, force=force))
    if (here := opened(repository)) is not None:
        if not exists(here, snapshot_id):
            raise UnknownSnapshot(snapshot_id=snapshot_id, repository=here.location)
        if not force:
            here.read_manifest(snapshot_id)
        remove_snapshot(here, snapshot_id, (lambda _: None) if force else keep_enough(here), now_ms=clock_ms())
    else:
        with BlockingSnapshots(coordinator) as snapshots:
            snapshots.delete(snapshot_id, repository=repository, force=force)
    output.result({"id": snapshot_id, "deleted": True}, f"Snapshot {snapshot_id} deleted.")


def _refuse_latest(snapshot_id: str) -> None:
    if snapshot_id == LATEST:
        raise click.UsageError("This command needs the id of the snapshot, because `latest` may change at any time.")


def _loss(snapshot_id: str, repository: str, coordinator: str, *, force: bool) -> str:
    """Return what is lost if a snapshot is deleted, for `Output.confirm`."""
    try:
        summary, _ = _read(snapshot_id, "", repository, coordinator)
    except DamagedObject:
        return f"This deletes snapshot {snapshot_id}, whose manifest cannot be read."
    except UnknownSnapshot:
        if not force or _is_address(repository):
            raise
        return f"Snapshot {snapshot_id} has disappeared. This ends the warnings about it."
    taken_ms = summary.log_position.time_ms
    return (
        f"This deletes snapshot {summary.id} of {time_text(taken_ms)} ({ago_text(clock_ms() - taken_ms)}). "
        f"Databases: {_databases(summary)}. "
        f"It has {amount(summary.records, 'records')}, {size_text(summary.bytes_raw)}."
    )


@command.command(name="pin", cls=ChangingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@click.option("--reason", required=True, help="Reason, shown to other operators.")
@cluster_id_option
@source_options
@pass_output
def pin_command(
    output: Output, snapshot_id: str, reason: str, cluster_id: str, repository: str, coordinator: str
) -> None:
    """Keep a snapshot until it is unpinned. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots pin latest --reason "before the migration"
    """
    if (here := opened(repository)) is not None:
        found = here.find(snapshot_id, cluster_id).snapshot_id
        pin(here, found, reason, by=user_name(), now_ms=clock_ms())
    else:
        found = look_up(coordinator, snapshot_id, cluster_id, repository)
        with BlockingSnapshots(coordinator) as snapshots:
            snapshots.pin(found, reason, by=user_name(), repository=repository)
    output.result({"id": found, "pinned": True, "reason": reason}, f"Snapshot {found} pinned: {reason}")


@command.command(name="unpin", cls=ChangingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@source_options
@pass_output
def unpin_command(output: Output, snapshot_id: str, repository: str, coordinator: str) -> None:
    """Remove the pins of a snapshot. Retention rules apply to it again. A running restore still keeps it.

    $ quiesce snapshots unpin 20261218T183000Z-3fa9c1

    This needs the right `purge`, which only the role purger has.
    """
    _refuse_latest(snapshot_id)
    if (here := opened(repository)) is not None:
        count = unpin(here, snapshot_id)
    else:
        with BlockingSnapshots(coordinator) as snapshots:
            count = snapshots.unpin(snapshot_id, repository=repository)
    text = f"Snapshot {snapshot_id} is no longer pinned." if count else f"Snapshot {snapshot_id} was not pinned."
    output.result({"id": snapshot_id, "pins": count}, text)


@command.command()
@click.argument("snapshot_id", shell_complete=complete_snapshots)
@cluster_id_option
@coordinator_option
@pass_output
def why(output: Output, snapshot_id: str, cluster_id: str, coordinator: str) -> None:
    """Show why a snapshot is kept or will be deleted. `latest` is the newest snapshot of all databases.

    $ quiesce snapshots why latest
    """
    with BlockingSnapshots(coordinator) as snapshots:
        found = snapshots.explain(look_up(coordinator, snapshot_id, cluster_id))
    decision = found.decision
    head = f"Snapshot {decision.snapshot_id} {'is kept' if decision.keep else 'will be deleted'}:"
    lines = [head, *(f"  {one_line(reason)}" for reason in decision.reasons)]
    output.result({**decision_facts(decision), "policy": found.policy}, "\n".join(lines))


@command.command(cls=ChangingCommand)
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
@yes_option
@coordinator_option
@pass_output
def prune(output: Output, policies: tuple[str, ...], dry_run: bool, coordinator: str) -> None:
    """Delete the snapshots that a policy does not keep.

    $ quiesce snapshots prune --policy nightly --dry-run

    After each backup, a policy does this by itself.
    """
    facts, rows = [], []
    with BlockingRetention(coordinator) as retention:
        if not dry_run:
            output.confirm(lambda: _pruned(retention, policies))
        for policy in policies:
            refused: dict[str, str] = {}
            if dry_run:
                decisions = list(retention.plan(policy))
            else:
                applied = retention.apply(policy)
                decisions = list(applied.decisions)
                refused = {one.snapshot_id: one.why for one in applied.refused}
            for decision in decisions:
                what = "keep" if decision.keep else "would go" if dry_run else "gone"
                reason = "; ".join(decision.reasons)
                if decision.snapshot_id in refused:
                    what, reason = "stays", refused[decision.snapshot_id]
                rows.append([decision.snapshot_id, time_text(decision.at_ms), policy, what, reason])
                facts.append({**decision_facts(decision), "policy": policy, "outcome": what, "why": reason})
    columns = ("id", "time", "policy", "decision", "reason")
    output.table(columns, rows, {"dry_run": dry_run, "snapshots": facts}, wide=["time"])


def _pruned(retention: BlockingRetention, policies: tuple[str, ...]) -> str:
    """Return which snapshots `prune` would delete now, for `Output.confirm`."""
    decisions = [decision for policy in policies for decision in retention.plan(policy)]
    gone = [decision for decision in decisions if not decision.keep]
    if not gone:
        return ""
    return "\n".join(
        [
            f"This deletes {len(gone)} of {len(decisions)} snapshots.",
            *(f"  {one.snapshot_id}  {time_text(one.at_ms)}  {one_line('; '.join(one.reasons))}" for one in gone),
        ]
    )


_coordinator_repository = click.option(
    "--repository", default="", metavar="NAME", help="Another repository of the coordinator."
)


@command.command(name="new-history", cls=ChangingCommand)
@_coordinator_repository
@yes_option
@coordinator_option
@pass_output
def new_history(output: Output, repository: str, coordinator: str) -> None:
    """Confirm a new beginning, so that backups continue.

    $ quiesce snapshots new-history

    Backups are refused if the repository has snapshots of this cluster's name from another history. That happens after
    a new installation, or if the disks were set back. If you need the data of those snapshots, restore one instead.
    They stay in the repository, and retention does not delete them.
    """
    with BlockingSnapshots(coordinator) as snapshots:

        def describe() -> str:
            others = snapshots.confirm_new_history(repository=repository, dry_run=True)
            return f"This cluster continues without the data of {_others_text(others)}." if others.count else ""

        output.confirm(describe)
        others = snapshots.confirm_new_history(repository=repository)
    text = f"New history confirmed. The repository keeps {_others_text(others)}."
    output.result(_others_facts(others), text if others.count else "Nothing to confirm: no snapshot is in conflict.")


@command.command(name="hand-over", cls=ChangingCommand)
@click.option("--cluster-id", required=True, metavar="ID", help="Id of the other cluster, or its beginning.")
@_coordinator_repository
@yes_option
@coordinator_option
@pass_output
def hand_over(output: Output, cluster_id: str, repository: str, coordinator: str) -> None:
    """Let retention delete the snapshots of another cluster.

    $ quiesce snapshots hand-over --cluster-id 5cc2e3e0

    Each policy then treats the snapshots of the other cluster's policy with the same name as its own, in all its
    repositories. Manual snapshots, and those that the other cluster makes later, stay. If a snapshot has data that this
    cluster never had, you need the right `purge`.
    """
    with BlockingSnapshots(coordinator) as snapshots:

        def describe() -> str:
            others = snapshots.hand_over(cluster_id, repository=repository, dry_run=True)
            return f"The policies of this cluster may then delete {_others_text(others)}."

        output.confirm(describe)
        others = snapshots.hand_over(cluster_id, repository=repository)
    plans = "".join(f"\nSee the plan: quiesce snapshots prune --policy {name} --dry-run" for name in others.policies)
    output.result(_others_facts(others), f"Handed over: {_others_text(others)}.{plans}")


def _others_text(others: OtherSnapshots) -> str:
    cluster_ids = ", ".join(others.cluster_ids)
    return f"{amount(others.count, 'snapshots')} of cluster {cluster_ids} (the newest is {others.newest_snapshot_id})"


def _others_facts(others: OtherSnapshots) -> dict[str, Any]:
    return fields(others, "count", "cluster_ids", "newest_snapshot_id", "policies")


@command.command(name="collect", cls=ChangingCommand)
@click.option(
    "--grace",
    type=DURATION,
    help="Minimum time since an object became unused (default: 24h, or the coordinator's setting).",
)
@click.option("--dry-run", is_flag=True, help="Only show how much would be deleted.")
@source_options
@pass_output
def collect_command(output: Output, grace: int | None, dry_run: bool, repository: str, coordinator: str) -> None:
    """Delete objects that were unused during the grace period.

    $ quiesce snapshots collect --dry-run
    """
    if (here := opened(repository)) is not None:
        grace_ms = GRACE_MS if grace is None else grace
        found: Collected | CollectGarbageResponse = collect(here, clock_ms(), grace_ms=grace_ms, dry_run=dry_run)
    else:
        with BlockingRetention(coordinator) as retention:
            found = retention.collect(repository=repository, dry_run=dry_run, grace_ms=grace)
    removed = found.removed if isinstance(found.removed, int) else len(found.removed)
    names = ("removed_bytes", "waiting", "waiting_bytes", "superseded")
    facts = {"removed": removed, **{name: getattr(found, name) for name in names}, "dry_run": dry_run}
    verb = "would be deleted" if dry_run else "deleted"
    text = (
        f"{amount(removed, 'objects')} {verb}, {size_text(found.removed_bytes)}. "
        f"Still in the grace period: {amount(found.waiting, 'unused objects')}, {size_text(found.waiting_bytes)}."
    )
    output.result(facts, "Another collection is running, and does the same work." if found.superseded else text)
