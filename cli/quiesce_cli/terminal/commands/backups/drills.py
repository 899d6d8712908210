"""quiesce drill: runs a restore drill. `quiesce jobs` shows earlier drills."""

from collections.abc import Iterator
from contextlib import ExitStack

import click

from quiesce.records.recovery_target import format_point
from quiesce.rpc.conversion import stream_protos
from quiesce.text import format_duration, format_size, format_time
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED, Job, JobProgress
from quiesce.v1.recovery_target_pb2 import RecoveryTarget
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.clients import connect_coordinator
from quiesce_cli.terminal.commands.backups.policies import assert_option
from quiesce_cli.terminal.completion import complete_snapshots
from quiesce_cli.terminal.formatting import RepositoryWaitPrinter, format_job, format_job_duration, format_properties
from quiesce_cli.terminal.output import Output, StagedProgress, pass_output
from quiesce_cli.terminal.repository_options import NAMED_REPOSITORY, add_source_cluster_option
from quiesce_cli.terminal.source.options import at_option, policy_option
from quiesce_cli.terminal.target import ProtectingCommand, coordinator_option
from quiesce_core.snapshot.manifest import LATEST
from quiesce_core.snapshot.origin import format_origin


@click.command("drill", cls=ProtectingCommand)
@click.argument("snapshot_id", shell_complete=complete_snapshots, metavar="[SNAPSHOT]", default="")
@at_option
@policy_option(
    "Test this policy's latest snapshot, and record the result in the policy's status. With --at, use only its "
    "repository and assertions."
)
@click.option(
    "--repository",
    type=NAMED_REPOSITORY,
    metavar="NAME",
    help="Repository that contains the snapshot (default: the main repository).",
)
@assert_option
@add_source_cluster_option
@coordinator_option
@pass_output
def run_drill(
    output: Output,
    snapshot_id: str,
    at: tuple[RecoveryTarget, ...],
    policy: str,
    repository: str | None,
    assertions: tuple[tuple[str, str], ...],
    source_cluster: str,
    coordinator: str,
) -> None:
    """Test that a snapshot or a point in time can be restored. SNAPSHOT defaults to the latest snapshot.

    $ quiesce drill --policy nightly

    The drill restores the snapshot into a temporary node on the coordinator's host, starts the node, and counts its
    records. It then stops the node, and checks that the indexes match the records and that the data matches the
    snapshot's checksum. Finally, it deletes the node.

    Ctrl-C does not cancel the drill. To list earlier drills, run `quiesce jobs list --kind drill`.
    """
    if policy and (snapshot_id or repository or source_cluster):
        raise click.UsageError("--policy cannot be combined with SNAPSHOT, --repository or --source-cluster.")

    if len(at) > 1:
        raise click.UsageError("Specify --at only once.")
    target = at[0] if at else None

    client = connect_coordinator(coordinator)
    repository = repository or ""
    # Without --source-cluster, the coordinator chooses from the lineage of its cluster.
    if source_cluster and target is None:
        snapshot_id = client.snapshots.find_id(
            snapshot_id or LATEST, repository=repository, source_cluster=source_cluster
        )
    elif source_cluster:
        details = client.snapshots.get(
            snapshot_id or LATEST, repository=repository, source_cluster=source_cluster, at=target
        )
        snapshot_id = details.id
        repository = details.proto.origin.repository or repository
        target = RecoveryTarget(position=details.proto.point.position)
    drill = client.drills.run(snapshot_id, repository=repository, policy=policy, at=target, assertions=assertions)
    follow_drill(output, stream_protos(drill.watch()))


def follow_drill(output: Output, responses: Iterator[JobProgress]) -> None:
    """Show the progress of a drill until it finishes, then print its report."""
    job = _show_drill_progress(output, responses)
    output.print_result(job, format_drill(job))


def _show_drill_progress(output: Output, responses: Iterator[JobProgress]) -> Job:
    """Print each step of a drill as it starts, with a progress bar if available. Return the job's final state."""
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
            output.print_message(f"Drill {job.id} continues. Follow it with: quiesce jobs show --watch {job.id}")
        raise
    return job


def format_drill(job: Job) -> str:
    """Return the report of a successful drill, or the state and error of any other drill."""
    if job.state != JOB_STATE_SUCCEEDED:
        return format_job(job)
    lines = {
        "Snapshot": f"{job.snapshot_id}, in {job.repository}",
        "Recovery point": format_origin(job.drill.origin),
        "Verified": f"{format_time(job.ended_ms)}, in {format_job_duration(job)}",
        "Took": ", ".join(f"{part.step} {format_duration(part.took_ms / 1000)}" for part in job.drill.parts),
        "Records": f"{job.drill.records:,}, {format_size(job.drill.bytes_raw)}",
        "Index entries": f"{job.drill.index_entries:,}",
        "Links": f"{job.drill.links:,} resolved, {job.drill.dangling_links:,} dangling, as in the cluster",
    }
    if job.drill.point.warnings:
        lines["Warning"] = translate_arguments("; ".join(job.drill.point.warnings))
    if job.drill.HasField("restored_end"):
        base_id = job.drill.proven_from_snapshot_id
        if base_id:
            lines["Replay"] = f"snapshot {base_id} plus the archived changes matches this snapshot"
        else:
            lines["Replay"] = "skipped, because the archive does not cover the period since an earlier snapshot"
        lines["End of archive"] = f"restored, at {format_point(job.drill.restored_end)}"
    return format_properties(lines)
