"""quiesce backup, and quiesce jobs, which lists, follows and cancels backups and recoveries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import click

from quiesce import reasons
from quiesce.client.blocking.coordinator import Backups
from quiesce.client.coordinator.backups import DrainMode
from quiesce.client.coordinator.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import Unavailable
from quiesce.rpc.conversion import stream_protos, to_protos
from quiesce.text import format_size
from quiesce.v1.backups_pb2 import BackupCandidate
from quiesce.v1.jobs_pb2 import Job, JobProgress, JobState
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.recover import follow_recovery, format_recovery
from quiesce_cli.terminal.completion import complete_databases, complete_jobs, complete_nodes
from quiesce_cli.terminal.formatting import (
    RepositoryWaitPrinter,
    build_snapshot_properties,
    format_diverged_nodes,
    format_drain_decision,
    format_job,
    format_job_event,
    format_job_problems,
    format_properties,
)
from quiesce_cli.terminal.options import (
    DRAIN_HELP,
    DRAIN_MODES,
    DURATION,
    LEASE_HELP,
    NAMED_REPOSITORY,
    SIZE,
    TIMEOUT_S,
    MutatingCommand,
    coordinator_option,
    count_option,
    names_option,
)
from quiesce_cli.terminal.output import Column, Output, StagedProgress, pass_output

# With the lines before them and a warning, they are ten lines.
_BRIEF_PROPERTIES = ("Snapshot", "Content id", "Databases", "Records", "Size", "Protection")


@click.command(name="backup", cls=MutatingCommand)
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="NAME",
    help="Target: a repository of the coordinator (see its configuration).",
)
@click.option(
    "--node",
    "node_id",
    shell_complete=complete_nodes,
    type=click.IntRange(min=1),
    metavar="ID",
    help="Replica to back up (default: the coordinator chooses).",
)
@names_option(
    "--database", "databases", shell_complete=complete_databases, help="Back up only this database. Repeatable."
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
@click.option("--full", is_flag=True, help="Upload all records again, and share no data with older snapshots.")
@click.option("--create-repository", is_flag=True, help="Create a lost plain repository again, with its locks.")
@click.option("--dry-run", is_flag=True, help="Only show which replica would be used, and why.")
@click.option("--detach", is_flag=True, help="Do not wait for the end. `quiesce jobs show --watch` follows the backup.")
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
    """Take a snapshot of one replica while the cluster serves.

    $ quiesce backup --rate-limit 50M

    The replica is drained, read at one log position, and returned to service. If no replica can be drained, because a
    node is down or the cluster has only one, the backup reads a serving replica at low priority. The backup continues
    after Ctrl-C. `quiesce jobs` shows it. To see its steps, add `--output wide`.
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
        return "used" if candidate == selected else "next" if candidate.eligible else "not eligible"

    columns = [Column("node", "node_id", str), Column("choice", format_choice), Column("reason")]
    output.print_rows(candidates, columns, selected, candidates=candidates)
    if not output.json:
        output.print_message(f"Drained: {format_drain_decision(selected.drained, selected.drain_reason)}")


def follow_backup(output: Output, coordinator: str, responses: Iterator[JobProgress], *, detailed: bool = False) -> str:
    """Show a job until it ends, and then its snapshot, whose id it returns.

    As text, this takes ten lines at most, unless it is `detailed`.

    Raises:
        NodesDiverged: the snapshot is published, but a node had other records than the snapshot at its log position.
    """
    detailed = detailed or output.output_format != "text"
    job = _show_backup_progress(output, responses, detailed=detailed)
    if job.backup.reread_reason:
        output.print_message(
            f"Warning: the base or a page stamp was wrong, so all records were read again: {job.backup.reread_reason}. "
            "This snapshot is right. See docs/how-backups-work.md."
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
    """Show a bar, and return the ended job. `detailed`: also show each event, and progress without a terminal."""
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
                if detailed:
                    for event in response.events:
                        output.print_message(format_job_event(event), job_id=job.id, event=event)
                progress = response.progress
                # With `detailed`, the events say this.
                if not detailed:
                    waits.show(progress.repository_wait)
                if not (detailed or output.animated):
                    continue
                if progress.unit == "packs":
                    bars.show_stage("Earlier uploads", progress.done, progress.total, progress.unit)
                elif progress.unit:
                    uploaded = progress.uploaded_bytes if output.json else format_size(progress.uploaded_bytes)
                    bars.show_stage("Snapshot", progress.done, progress.total, progress.unit, uploaded=uploaded)
    except (KeyboardInterrupt, Unavailable) as error:
        if job.id:
            when = " when the coordinator answers again" if isinstance(error, Unavailable) else ""
            output.print_message(f"The backup continues{when}. Follow it with: quiesce jobs show --watch {job.id}")
        raise
    return job


@click.group(name="jobs", invoke_without_command=True)
@coordinator_option
@click.pass_context
def jobs_group(ctx: click.Context, coordinator: str) -> None:
    """List, show, watch and cancel backups and recoveries.

    $ quiesce jobs
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_jobs, coordinator=coordinator)


@jobs_group.command(name="list")
@count_option("--limit", type=click.IntRange(min=1), default=20, help="Maximum number of backups, and of recoveries.")
@coordinator_option
@pass_output
def list_jobs(output: Output, limit: int, coordinator: str) -> None:
    """List the backups and recoveries, the latest first.

    $ quiesce jobs list --limit 5
    """
    client = connect_coordinator(coordinator, TIMEOUT_S)
    jobs = [*to_protos(client.backups.list(limit=limit)), *to_protos(client.recoveries.list(limit=limit))]
    columns: list[Column[Job]] = [
        Column("id"),
        Column("state", _describe_state),
        Column("started", "started_ms", output.format_past_time),
        Column("step", _get_step, wide=True),
        Column("node", lambda job: job.backup.node_id or None, str, wide=True),
        Column("error", format_job_problems),
    ]
    jobs.sort(key=lambda job: job.started_ms, reverse=True)
    output.print_rows(jobs, columns, {"jobs": jobs})


def _get_step(job: Job) -> str:
    return job.recovery.progress.step or job.step


def _describe_state(job: Job) -> str:
    if job.state != JobState.JOB_STATE_RUNNING:
        return format_enum(job, "state")
    percentage = f" {job.progress.percent}%" if job.progress.total else ""
    waiting = ", waiting for the repository" if job.progress.HasField("repository_wait") else ""
    return f"running: {_get_step(job)}{percentage}{waiting}"


def _resolve_job_id(backups: Backups, job_id: str) -> str:
    """Return the id that an argument means. Without any job, `latest` stays, and the coordinator refuses it."""
    return next((job.id for job in backups.list(limit=1)), job_id) if job_id == "latest" else job_id


@jobs_group.command("show")
@click.argument("job_id", shell_complete=complete_jobs)
@click.option("--watch", is_flag=True, help="Follow the job to its end, and fail if it fails.")
@coordinator_option
@pass_output
def show_job(output: Output, job_id: str, watch: bool, coordinator: str) -> None:
    """Show or watch a job, or the `latest` backup.

    $ quiesce jobs show job-20261218T183000Z-3fa9c1
    """
    if job_id.startswith(RECOVERY_ID_PREFIX):
        recoveries = connect_coordinator(coordinator).recoveries
        if watch:
            follow_recovery(output, stream_protos(recoveries.watch(job_id)))
            return
        recovery = recoveries.get(job_id).proto
        output.print_result(recovery, format_recovery(recovery))
        return
    backups = connect_coordinator(coordinator, TIMEOUT_S).backups
    job_id = _resolve_job_id(backups, job_id)
    if watch:
        follow_backup(output, coordinator, stream_protos(backups.watch(job_id)), detailed=True)
        return
    job = backups.get(job_id).proto
    output.print_result(job, format_job(job))


@jobs_group.command("cancel", cls=MutatingCommand)
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def cancel_job(output: Output, job_id: str, coordinator: str) -> None:
    """Cancel a job. The replica of a backup returns to service.

    $ quiesce jobs cancel job-20261218T183000Z-3fa9c1
    """
    if job_id.startswith(RECOVERY_ID_PREFIX):
        recovery = connect_coordinator(coordinator).recoveries.cancel(job_id).proto
        text = recovery.error.message or f"Recovery {recovery.id} had succeeded already."
        output.print_result(recovery, text)
        return
    job = connect_coordinator(coordinator).backups.cancel(job_id).proto
    output.print_result(job, f"Backup {job.id}: {format_enum(job, 'state')}.")
