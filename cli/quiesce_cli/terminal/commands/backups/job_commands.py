"""quiesce jobs: lists, follows and cancels backups, recoveries and restore drills."""

import contextlib

import click

from quiesce.client.blocking.coordinator import Backups, Coordinator
from quiesce.errors import UnknownJob
from quiesce.rpc.conversion import stream_protos
from quiesce.v1.jobs_pb2 import JOB_KIND_DRILL, JOB_KIND_RECOVERY, Job, JobState
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.backup import follow_backup
from quiesce_cli.terminal.commands.backups.drills import follow_drill, format_drill
from quiesce_cli.terminal.commands.backups.recover import follow_recovery, format_recovery
from quiesce_cli.terminal.completion import complete_jobs
from quiesce_cli.terminal.formatting import format_job, format_job_duration, format_job_problems
from quiesce_cli.terminal.options import count_option
from quiesce_cli.terminal.output import Column, Output, pass_output
from quiesce_cli.terminal.target import MutatingCommand, coordinator_option
from quiesce_coordinator.jobs.progress import get_current_step


@click.group(name="jobs", invoke_without_command=True)
@coordinator_option
@click.pass_context
def jobs_group(ctx: click.Context, coordinator: str) -> None:
    """List, show and cancel jobs: backups, recoveries and restore drills.

    $ quiesce jobs
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_jobs, coordinator=coordinator)


@jobs_group.command(name="list")
@click.option("--kind", type=click.Choice(("backup", "recovery", "drill")), help="List only jobs of this kind.")
@count_option("--limit", type=click.IntRange(min=1), default=20, help="Maximum number of jobs to list for each kind.")
@coordinator_option
@pass_output
def list_jobs(output: Output, kind: str | None, limit: int, coordinator: str) -> None:
    """List jobs, newest first.

    $ quiesce jobs list --limit 5
    """
    client = connect_coordinator(coordinator)
    list_by_kind = {"backup": client.backups.list, "recovery": client.recoveries.list, "drill": client.drills.list}
    kinds = [kind] if kind else list(list_by_kind)
    jobs = [job.proto for name in kinds for job in list_by_kind[name](limit=limit)]
    columns: list[Column[Job]] = [
        Column("id"),
        Column("state", _describe_state),
        Column("started", "started_ms", output.format_past_time),
        Column("by", lambda job: job.backup.requested_by or job.user, wide=True),
        Column("label", "backup.request.label", wide=True),
        Column("duration", format_job_duration, right=True, wide=True),
        Column("snapshot", "snapshot_id", wide=True),
        Column("step", get_current_step, wide=True),
        Column("node", lambda job: job.backup.node_id or None, str, wide=True),
        Column("error", format_job_problems),
    ]
    jobs.sort(key=lambda job: job.started_ms, reverse=True)
    output.print_rows(jobs, columns, {"jobs": jobs})


def _describe_state(job: Job) -> str:
    if job.progress.waiting_for:
        return f"queued: waiting for {job.progress.waiting_for}"
    if job.state != JobState.JOB_STATE_RUNNING:
        return format_enum(job, "state")
    percentage = f" {job.progress.percent}%" if job.progress.total else ""
    waiting = ", waiting for the repository" if job.progress.HasField("repository_wait") else ""
    return f"running: {get_current_step(job)}{percentage}{waiting}"


def _resolve_job_id(backups: Backups, job_id: str) -> str:
    """Resolve `latest` to the id of the newest backup job. If there is none, the coordinator rejects `latest`."""
    if job_id != "latest":
        return job_id
    return next((job.id for job in backups.list(limit=1)), job_id)


def _find_job(client: Coordinator, job_id: str) -> Job:
    """Return the job with this id, whatever its kind. Raises UnknownJob."""
    for service in (client.backups, client.recoveries):
        with contextlib.suppress(UnknownJob):
            return service.get(job_id).proto
    return client.drills.get(job_id).proto


@jobs_group.command("show")
@click.argument("job_id", shell_complete=complete_jobs)
@click.option("--watch", is_flag=True, help="Show progress until the job finishes, and exit with an error if it fails.")
@coordinator_option
@pass_output
def show_job(output: Output, job_id: str, watch: bool, coordinator: str) -> None:
    """Show the details or progress of a job.

    $ quiesce jobs show job-20261218T183000Z-3fa9c1

    Use `latest` as JOB_ID to select the most recent backup.
    """
    client = connect_coordinator(coordinator)
    job = _find_job(client, _resolve_job_id(client.backups, job_id))
    if not watch:
        formatter = {JOB_KIND_RECOVERY: format_recovery, JOB_KIND_DRILL: format_drill}.get(job.kind, format_job)
        output.print_result(job, formatter(job))
    elif job.kind == JOB_KIND_RECOVERY:
        follow_recovery(output, stream_protos(client.recoveries.watch(job.id)))
    elif job.kind == JOB_KIND_DRILL:
        follow_drill(output, stream_protos(client.drills.watch(job.id)))
    else:
        follow_backup(output, coordinator, stream_protos(client.backups.watch(job.id)), detailed=True)


@jobs_group.command("cancel", cls=MutatingCommand)
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def cancel_job(output: Output, job_id: str, coordinator: str) -> None:
    """Cancel a backup or recovery. A replica that was drained for the backup returns to service.

    $ quiesce jobs cancel job-20261218T183000Z-3fa9c1

    Use `latest` as JOB_ID to select the most recent backup.
    """
    client = connect_coordinator(coordinator)
    selected = _find_job(client, _resolve_job_id(client.backups, job_id))
    job_id = selected.id
    kind = selected.kind
    if kind == JOB_KIND_RECOVERY:
        recovery = client.recoveries.cancel(job_id).proto
        text = recovery.error.message or f"Recovery {recovery.id} has already succeeded."
        output.print_result(recovery, text)
        return
    # Drills cannot be cancelled. The request is sent anyway, so that the coordinator reports the error.
    service = client.drills if kind == JOB_KIND_DRILL else client.backups
    job = service.cancel(job_id).proto
    output.print_result(job, f"Backup {job.id}: {format_enum(job, 'state')}.")
