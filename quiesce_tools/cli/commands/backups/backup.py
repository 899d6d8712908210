"""quiesce backup, and quiesce jobs, which lists, follows and cancels backups and recoveries."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import click

from quiesce import reasons
from quiesce.client import Backups, Recoveries, Snapshots
from quiesce.client.recoveries import RECOVERY_ID_PREFIX
from quiesce.errors import Unavailable
from quiesce.v1.backup_pb2 import BackupCandidate, Drain
from quiesce.v1.job_pb2 import Job, JobProgress, JobState
from quiesce_tools.cli.commands.backups.recover import (
    follow_recovery,
    format_recovery,
    format_recovery_state,
    recovery_to_json,
)
from quiesce_tools.cli.completion import complete_databases, complete_jobs, complete_nodes
from quiesce_tools.cli.formatting import (
    ProgressPrinter,
    build_snapshot_properties,
    format_diverged_nodes,
    format_drain_decision,
    format_job,
    format_job_problems,
    format_properties,
)
from quiesce_tools.cli.options import (
    DRAIN_HELP,
    DRAIN_MODES,
    DURATION,
    LEASE_HELP,
    NAMED_REPOSITORY,
    SIZE,
    TIMEOUT_S,
    MutatingCommand,
    coordinator_option,
    find_credentials,
)
from quiesce_tools.cli.output import Output, pass_output
from quiesce_tools.json_forms import format_job_state, job_to_json, summary_to_json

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
@click.option(
    "--database",
    "databases",
    shell_complete=complete_databases,
    multiple=True,
    metavar="NAME",
    help="Back up only this database. Repeatable.",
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
@click.option("--detach", is_flag=True, help="Do not wait for the end. Use `quiesce jobs watch` to follow the backup.")
@coordinator_option
@pass_output
def run_backup(
    output: Output,
    repository: str | None,
    node_id: int | None,
    databases: tuple[str, ...],
    lease_ms: int | None,
    rate_limit: int | None,
    drain: str,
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
    drain_mode = Drain.Value(f"DRAIN_{drain.upper()}")
    with Backups(coordinator, **find_credentials(coordinator)) as backups:
        if dry_run:
            preview_backup(output, backups, databases, node_id or 0, drain_mode)
            return
        responses = backups.create(
            repository=repository or "",
            databases=databases,
            node_id=node_id or 0,
            lease_ms=lease_ms or 0,
            rate_limit=rate_limit or 0,
            drain=drain_mode,
            create_repository=create_repository,
            full=full,
        )
        if detach:
            job = next(responses).job
            output.print_result(
                job_to_json(job), f"Backup {job.id} is running. Follow it with: quiesce jobs watch {job.id}"
            )
            return
        follow_backup(output, coordinator, responses)


def preview_backup(
    output: Output, backups: Backups, databases: Sequence[str], node_id: int, drain: Drain.ValueType
) -> None:
    """Show which replica a backup would read now, whether it would drain that replica, and why."""
    candidates = backups.preview(databases=databases, node_id=node_id, drain=drain)
    rows = [
        (str(candidate.node_id), "used" if rank == 0 else _format_eligibility(candidate), candidate.reason)
        for rank, candidate in enumerate(candidates)
    ]
    candidates_json = [
        {
            "node_id": candidate.node_id,
            "eligible": candidate.eligible,
            "leads": candidate.leads,
            "reason": candidate.reason,
        }
        for candidate in candidates
    ]
    selected = candidates[0]
    summary = {"node_id": selected.node_id, "drained": selected.drained, "drain_reason": selected.drain_reason}
    output.print_table(["node", "choice", "reason"], rows, {**summary, "candidates": candidates_json})
    if not output.json:
        output.print_message(f"Drained: {format_drain_decision(selected.drained, selected.drain_reason)}")


def _format_eligibility(candidate: BackupCandidate) -> str:
    return "next" if candidate.eligible else "not eligible"


def follow_backup(output: Output, coordinator: str, responses: Iterator[JobProgress], *, detailed: bool = False) -> str:
    """Show a job until it ends, and then its snapshot, whose id it returns.

    As text, this takes ten lines at most, unless it is `detailed`.

    Raises:
        NodesDiverged: the snapshot is published, but a node had other records than the snapshot at its log position.
    """
    stack, detailed = ExitStack(), detailed or output.output_format != "text"
    printer = ProgressPrinter(output, stack, detailed=detailed)
    try:
        with stack:
            for response in responses:
                printer.print_progress(response)
    except KeyboardInterrupt:
        if printer.job.id:
            output.print_message(f"The backup continues. Follow it with: quiesce jobs watch {printer.job.id}")
        raise
    except Unavailable:
        if printer.job.id:
            output.print_message(
                "The coordinator does not answer. When it is back, follow the backup with: "
                f"quiesce jobs watch {printer.job.id}"
            )
        raise
    job = printer.job
    if job.backup.reread_reason:
        output.print_message(
            f"Warning: the base or a page stamp was wrong, so all records were read again: {job.backup.reread_reason}. "
            "This snapshot is right. See docs/guide/verification.md."
        )
    with Snapshots(coordinator, **find_credentials(coordinator)) as snapshots:
        details = snapshots.get(job.snapshot_id, repository=job.repository)
    properties = build_snapshot_properties(details.summary)
    output.print_result(
        {**job_to_json(job), "snapshot": summary_to_json(details.summary)},
        format_properties(properties if detailed else {name: properties[name] for name in _BRIEF_PROPERTIES}),
    )
    if job.backup.diverged_nodes:
        raise reasons.nodes_diverged(snapshot_id=job.snapshot_id, nodes=format_diverged_nodes(job))
    return job.snapshot_id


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
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="COUNT",
    default=20,
    show_default=True,
    help="Maximum number of backups, and of recoveries.",
)
@coordinator_option
@pass_output
def list_jobs(output: Output, limit: int, coordinator: str) -> None:
    """List the backups and recoveries, the latest first.

    $ quiesce jobs list --limit 5
    """
    with Backups(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as backups:
        jobs = backups.list(limit=limit)
    with _connect_to_recoveries(coordinator) as client:
        recoveries = client.list(limit=limit)
    rows = [
        (
            job.started_ms,
            job.id,
            _format_job_state(job),
            job.step,
            str(job.backup.node_id or "-"),
            format_job_problems(job),
        )
        for job in jobs
    ]
    rows += [
        (job.started_ms, job.id, format_recovery_state(job), job.recovery.progress.step or "-", "-", job.error.message)
        for job in recoveries
    ]
    output.print_table(
        ("id", "state", "started", "step", "node", "error"),
        [
            (job_id, state, output.format_past_time(started_ms), step, node, error or "-")
            for started_ms, job_id, state, step, node, error in sorted(rows, key=lambda row: row[0], reverse=True)
        ],
        {"jobs": list(map(job_to_json, jobs)), "recoveries": list(map(recovery_to_json, recoveries))},
        wide=["step", "node"],
    )


def _connect_to_recoveries(coordinator: str) -> Recoveries:
    return Recoveries(coordinator, **find_credentials(coordinator))


def _is_recovery_id(job_id: str) -> bool:
    return job_id.startswith(RECOVERY_ID_PREFIX)


def _format_job_state(job: Job) -> str:
    return f"running: {job.step}" if job.state == JobState.JOB_STATE_RUNNING else format_job_state(job)


def _resolve_job_id(backups: Backups, job_id: str) -> str:
    """Return the id that an argument means. Without any job, `latest` stays, and the coordinator refuses it."""
    return next((job.id for job in backups.list(limit=1)), job_id) if job_id == "latest" else job_id


@jobs_group.command("show")
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def show_job(output: Output, job_id: str, coordinator: str) -> None:
    """Show a job, or the `latest` backup.

    $ quiesce jobs show job-20261218T183000Z-3fa9c1
    """
    if _is_recovery_id(job_id):
        with _connect_to_recoveries(coordinator) as recoveries:
            recovery = recoveries.get(job_id)
        output.print_result(recovery_to_json(recovery), format_recovery(recovery))
        return
    with Backups(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as backups:
        job = backups.get(_resolve_job_id(backups, job_id))
    output.print_result(job_to_json(job), format_job(job))


@jobs_group.command("watch")
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def watch_job(output: Output, job_id: str, coordinator: str) -> None:
    """Follow a job, or the `latest` backup, to its end.

    $ quiesce jobs watch job-20261218T183000Z-3fa9c1
    """
    if _is_recovery_id(job_id):
        with _connect_to_recoveries(coordinator) as recoveries:
            follow_recovery(output, recoveries.watch(job_id))
        return
    with Backups(coordinator, timeout_s=TIMEOUT_S, **find_credentials(coordinator)) as backups:
        follow_backup(output, coordinator, backups.watch(_resolve_job_id(backups, job_id)), detailed=True)


@jobs_group.command("cancel", cls=MutatingCommand)
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def cancel_job(output: Output, job_id: str, coordinator: str) -> None:
    """Cancel a job. The replica of a backup returns to service.

    $ quiesce jobs cancel job-20261218T183000Z-3fa9c1
    """
    if _is_recovery_id(job_id):
        with _connect_to_recoveries(coordinator) as recoveries:
            recovery = recoveries.cancel(job_id)
        text = recovery.error.message or f"Recovery {recovery.id} had succeeded already."
        output.print_result(recovery_to_json(recovery), text)
        return
    with Backups(coordinator, **find_credentials(coordinator)) as backups:
        job = backups.cancel(job_id)
    output.print_result(job_to_json(job), f"Backup {job.id}: {format_job_state(job)}.")
