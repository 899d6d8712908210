"""quiesce drills."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import click

from quiesce.records.recovery_target import format_point
from quiesce.rpc.conversion import stream_protos, to_protos
from quiesce.text import format_duration, format_size, format_time
from quiesce.v1.jobs_pb2 import JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED, Job, JobProgress
from quiesce_cli.json_forms import format_enum
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.policies import assert_option
from quiesce_cli.terminal.completion import complete_policies, complete_snapshots
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, format_properties
from quiesce_cli.terminal.options import (
    NAMED_REPOSITORY,
    TIMEOUT_S,
    MutatingCommand,
    add_source_cluster_option,
    coordinator_option,
    count_option,
)
from quiesce_cli.terminal.output import Column, Output, StagedProgress, pass_output
from quiesce_cli.terminal.source.point import Source
from quiesce_cli.terminal.source.routes import CoordinatorRoute
from quiesce_core.snapshot.manifest import LATEST


@click.group(name="drills", invoke_without_command=True)
@coordinator_option
@click.pass_context
def drills_group(ctx: click.Context, coordinator: str) -> None:
    """Test that snapshots can be restored. Without a subcommand: list.

    $ quiesce drills
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_drills, coordinator=coordinator)


@drills_group.command("run", cls=MutatingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots, metavar="[SNAPSHOT]", default="")
@click.option(
    "--policy",
    shell_complete=complete_policies,
    default="",
    metavar="NAME",
    help="Use the newest snapshot of this policy. The result counts for the policy.",
)
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="NAME",
    help="Repository of the snapshot (default: the main repository).",
)
@assert_option
@add_source_cluster_option
@coordinator_option
@pass_output
def run_drill(
    output: Output,
    snapshot_id: str,
    policy: str,
    repository: str | None,
    assertions: tuple[tuple[str, str], ...],
    source_cluster: str,
    coordinator: str,
) -> None:
    """Restore SNAPSHOT, or the newest one, and check it.

    $ quiesce drills run --policy nightly

    The drill restores the snapshot into a temporary node on the coordinator's machine, starts the node, and counts its
    records. Then it stops the node, and compares the indexes with the records, and the content id with that of the
    snapshot. At the end it deletes the node. The drill continues after Ctrl-C.
    """
    if policy and (snapshot_id or repository or source_cluster):
        raise click.UsageError("Give a policy or a snapshot, not both.")
    # Without --source-cluster, the coordinator chooses `latest` from the lineage of its cluster.
    resolved_id = snapshot_id
    if source_cluster:
        route = CoordinatorRoute(Source(repository or "", coordinator, source_cluster))
        resolved_id = route.resolve_id(snapshot_id or LATEST)
    drills = connect_coordinator(coordinator, TIMEOUT_S).drills
    drill = drills.run(resolved_id, repository=repository or "", policy=policy, assertions=assertions)
    job = _show_drill_progress(output, stream_protos(drill.watch()))
    output.print_result(job, _format_drill_report(job))


def _show_drill_progress(output: Output, responses: Iterator[JobProgress]) -> Job:
    """Print each step of a drill once, with a progress bar if the step counts its work. Return the ended job."""
    job = Job()
    step = ""
    try:
        with ExitStack() as stack:
            bars = StagedProgress(output, stack)
            waits = RepositoryWaitPrinter(output)
            for response in responses:
                if not job.id:
                    output.print_message(f"Drill {response.job.id}", job_id=response.job.id)
                if response.HasField("job"):
                    job = response.job
                if response.step != step:
                    step = response.step
                    bars.complete()
                    output.print_message(f"  {step}", job_id=job.id, step=step)
                waits.show(response.progress.repository_wait)
                if response.progress.unit:
                    progress = response.progress
                    title = f"{step.capitalize()} {progress.unit}"
                    bars.show_stage(title, progress.done, progress.total or None, progress.unit)
    except KeyboardInterrupt:
        if job.id:
            output.print_message(f"Drill {job.id} continues. See its result with: quiesce drills")
        raise
    return job


@drills_group.command(name="list")
@count_option("--limit", type=click.IntRange(1, 200), default=20, help="Maximum number of drills.")
@coordinator_option
@pass_output
def list_drills(output: Output, limit: int, coordinator: str) -> None:
    """List the drills, the latest first.

    $ quiesce drills list --limit 5
    """
    reports = to_protos(connect_coordinator(coordinator, TIMEOUT_S).drills.list(limit=limit))
    columns: list[Column[Job]] = [
        Column("snapshot", "snapshot_id"),
        Column("outcome", format_outcome),
        Column("started", "started_ms", output.format_past_time),
        Column("duration", _format_drill_duration, right=True, wide=True),
        Column("records", "drill.records", right=True, wide=True),
        Column("id", wide=True),
        Column("error", "error.message"),
    ]
    output.print_rows(reports, columns, {"drills": reports})


def get_outcome_name(job: Job) -> str:
    """Return `running`, `verified`, `failed` or `interrupted`."""
    names = {JOB_STATE_SUCCEEDED: "verified", JOB_STATE_CANCELLED: "interrupted"}
    return names.get(job.state, format_enum(job, "state"))


def format_outcome(job: Job) -> str:
    """Return the outcome of a drill, or its current step."""
    name = get_outcome_name(job)
    return f"{name}: {job.step}" if name == "running" else name


def _format_drill_duration(job: Job) -> str:
    return format_duration((job.ended_ms - job.started_ms) / 1000) if job.ended_ms else "-"


def _format_drill_report(job: Job) -> str:
    lines = {
        "Snapshot": f"{job.snapshot_id}, in {job.repository}",
        "Verified": f"{format_time(job.ended_ms)}, in {_format_drill_duration(job)}",
        "Took": ", ".join(f"{part.step} {format_duration(part.took_ms / 1000)}" for part in job.drill.parts),
        "Records": f"{job.drill.records:,}, {format_size(job.drill.bytes_raw)}",
        "Index entries": f"{job.drill.index_entries:,}",
        "Links": f"{job.drill.links:,} resolved, {job.drill.dangling_links:,} dangling, as in the cluster",
    }
    if job.drill.HasField("restored_end"):
        base_id = job.drill.proven_from_snapshot_id
        lines["Replay"] = (
            f"snapshot {base_id} and its changes give this one"
            if base_id
            else "skipped, because the archive does not join an earlier snapshot to this one"
        )
        lines["End of archive"] = f"restored, at {format_point(job.drill.restored_end)}"
    return format_properties(lines)
