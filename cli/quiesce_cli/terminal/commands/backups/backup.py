"""quiesce backup: takes a snapshot, and shows its progress."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import click

from quiesce import reasons
from quiesce.client.blocking.coordinator import Backups
from quiesce.client.coordinator.backups import DrainMode
from quiesce.errors import Unavailable
from quiesce.rpc.conversion import stream_protos, to_protos
from quiesce.text import format_size
from quiesce.v1.backups_pb2 import BackupCandidate
from quiesce.v1.jobs_pb2 import Job, JobProgress
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.completion import complete_databases, complete_nodes
from quiesce_cli.terminal.formatting import (
    RepositoryWaitPrinter,
    build_snapshot_properties,
    format_diverged_nodes,
    format_drain_decision,
    format_job_event,
    format_properties,
)
from quiesce_cli.terminal.options import (
    DRAIN_HELP,
    DRAIN_MODES,
    DURATION,
    LEASE_HELP,
    NAMED_REPOSITORY,
    SIZE,
    MutatingCommand,
    coordinator_option,
    names_option,
)
from quiesce_cli.terminal.output import Column, Output, StagedProgress, pass_output

# Few enough that the default output, including the preceding messages and a warning, fits in ten lines.
_BRIEF_PROPERTIES = ("Snapshot", "Content id", "Databases", "Records", "Size", "Protection")


class _BackupCommand(MutatingCommand):
    """Explains why a path is rejected, because users of file backup tools such as restic tend to pass one."""

    allow_extra_args = True

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        extra_args = super().parse_args(ctx, args)
        if extra_args and not ctx.resilient_parsing:
            ctx.fail(
                f"Unexpected argument `{extra_args[0]}`. This command backs up the cluster's databases, not files. "
                "Use --database NAME to select a database, or --repository NAME to choose where the backup is stored."
            )
        return extra_args


@click.command(name="backup", cls=_BackupCommand)
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="NAME",
    help="Repository to back up to, as named in the coordinator's configuration.",
)
@click.option(
    "--node",
    "node_id",
    shell_complete=complete_nodes,
    type=click.IntRange(min=1),
    metavar="ID",
    help="Node to read the backup from (default: chosen automatically).",
)
@names_option(
    "--database", "databases", shell_complete=complete_databases, help="Back up only this database. Can be repeated."
)
@click.option("--lease", "lease_ms", type=DURATION, help=LEASE_HELP)
@click.option("--rate-limit", type=SIZE, help="Maximum bytes read per second, for example 50M.")
@click.option(
    "--drain",
    type=click.Choice(DRAIN_MODES),
    default="auto",
    show_default=True,
    help=DRAIN_HELP,
)
@click.option("--full", is_flag=True, help="Upload all records instead of reusing data from earlier snapshots.")
@click.option(
    "--create-repository",
    is_flag=True,
    help="If the repository no longer exists, create an empty one with the object lock period that it had. Only "
    "works for unencrypted repositories.",
)
@click.option("--dry-run", is_flag=True, help="Show which replica would be used and why, without starting a backup.")
@click.option(
    "--detach",
    is_flag=True,
    help="Start the backup and return immediately. Watch its progress with `quiesce jobs show --watch`.",
)
@coordinator_option
@pass_output
def run_backup(
    output: Output,
    repository: str | None,
    node_id: int | None,
    databases: tuple[str, ...],
    lease_ms: int | None,
    rate_limit: int | None,
    drain: DrainMode,
    full: bool,
    create_repository: bool,
    dry_run: bool,
    detach: bool,
    coordinator: str,
) -> None:
    """Back up the cluster's databases without interrupting service.

    $ quiesce backup --rate-limit 50M

    The backup drains one replica (takes it out of service), reads a consistent snapshot from it, and returns it to
    service. If no replica can be spared, because a node is down or the cluster has only one node, the backup reads
    from a serving replica at low priority.

    Ctrl-C does not cancel the backup. Use `quiesce jobs` to follow its progress. To see each step, add `--output wide`.
    """
    backups = connect_coordinator(coordinator).backups
    if dry_run:
        preview_backup(output, backups, databases, node_id or 0, drain)
        return
    backup = backups.create(
        repository=repository or "",
        databases=databases,
        node_id=node_id or 0,
        lease=lease_ms / 1000 if lease_ms else None,
        rate_limit=rate_limit or 0,
        drain=drain,
        create_repository=create_repository,
        full=full,
    )
    if detach:
        job = next(stream_protos(backup.watch())).job
        output.print_result(job, f"Backup {job.id} is running. Follow it with: quiesce jobs show --watch {job.id}")
        return
    follow_backup(output, coordinator, stream_protos(backup.watch()))


def preview_backup(output: Output, backups: Backups, databases: Sequence[str], node_id: int, drain: DrainMode) -> None:
    """Show which replica a backup would read now, whether it would drain that replica, and why."""
    candidates = to_protos(backups.preview(databases=databases, node_id=node_id, drain=drain))
    selected = candidates[0]

    def format_choice(candidate: BackupCandidate) -> str:
        if candidate == selected:
            return "used"
        return "next" if candidate.eligible else "not eligible"

    columns = [Column("node", "node_id", str), Column("choice", format_choice), Column("reason")]
    output.print_rows(candidates, columns, selected, candidates=candidates)
    if not output.json:
        output.print_message(f"Drained: {format_drain_decision(selected.drained, selected.drain_reason)}")


def follow_backup(output: Output, coordinator: str, responses: Iterator[JobProgress], *, detailed: bool = False) -> str:
    """Show the progress of a backup job until it finishes, print the new snapshot, and return the snapshot id.

    Text output is limited to ten lines unless `detailed` is set.

    Raises:
        NodesDiverged: the snapshot was published, but a node's records differed from it at the same log position.
    """
    detailed = detailed or output.output_format != "text"
    job = _show_backup_progress(output, responses, detailed=detailed)
    if job.backup.reread_reason:
        output.print_message(
            "Warning: the incremental backup did not match the replica's checksums, so all records were read again: "
            f"{job.backup.reread_reason}. The new snapshot is correct. See docs/how-backups-work.md."
        )

    details = connect_coordinator(coordinator).snapshots.get(job.snapshot_id, repository=job.repository).proto
    properties = build_snapshot_properties(details.summary)
    if not detailed:
        properties = {name: properties[name] for name in _BRIEF_PROPERTIES}
    output.print_result(job, format_properties(properties), snapshot=details.summary)
    if job.backup.diverged_nodes:
        raise reasons.nodes_diverged(snapshot_id=job.snapshot_id, nodes=format_diverged_nodes(job))
    return job.snapshot_id


def _show_backup_progress(output: Output, responses: Iterator[JobProgress], *, detailed: bool) -> Job:
    """Show the progress of a backup job until it finishes, and return the job's final state.

    With `detailed`, also print every job event, and report progress even if the output is not a terminal.
    """
    job = Job()
    waits = RepositoryWaitPrinter(output)
    try:
        with ExitStack() as stack:
            bars = StagedProgress(output, stack)
            for response in responses:
                if not job.id:
                    output.print_message(f"Backup {response.job.id}", job_id=response.job.id)
                if response.HasField("job"):
                    job = response.job

                progress = response.progress
                if detailed:
                    # The events already report waits for the repository.
                    for event in response.events:
                        output.print_message(format_job_event(event), job_id=job.id, event=event)
                else:
                    waits.show(progress.repository_wait)

                if not (detailed or output.animated):
                    continue
                # The unit identifies the stage. A backup first indexes any pack files that failed attempts uploaded,
                # then takes the snapshot. Steps without a unit report no progress.
                if progress.unit == "packs":
                    bars.show_stage("Earlier uploads", progress.done, progress.total, progress.unit)
                elif progress.unit:
                    uploaded = progress.uploaded_bytes if output.json else format_size(progress.uploaded_bytes)
                    bars.show_stage("Snapshot", progress.done, progress.total, progress.unit, uploaded=uploaded)
    except (KeyboardInterrupt, Unavailable) as error:
        if job.id:
            when = " when the coordinator is reachable again" if isinstance(error, Unavailable) else ""
            output.print_message(f"The backup continues{when}. Follow it with: quiesce jobs show --watch {job.id}")
        raise
    return job
