"""quiesce drills."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import click

from quiesce.records.recovery_target import format_point, point_to_json
from quiesce.text import format_duration, format_size, format_time
from quiesce.v1.drill_pb2 import Assertion
from quiesce.v1.job_pb2 import JOB_STATE_CANCELLED, JOB_STATE_SUCCEEDED, Job, JobProgress
from quiesce_core.snapshot.manifest import LATEST
from quiesce_tools.cli.clients import connect_coordinator
from quiesce_tools.cli.commands.backups.policies import assert_option
from quiesce_tools.cli.commands.backups.snapshots import resolve_snapshot_id
from quiesce_tools.cli.completion import complete_policies, complete_snapshots
from quiesce_tools.cli.formatting import format_properties, show_restore_progress
from quiesce_tools.cli.options import (
    NAMED_REPOSITORY,
    TIMEOUT_S,
    MutatingCommand,
    add_source_cluster_option,
    coordinator_option,
)
from quiesce_tools.cli.output import Output, StagedProgress, pass_output
from quiesce_tools.json_forms import fields_to_json, format_job_state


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
    help="Repository of the snapshot (default: the coordinator's default).",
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
    assertions: tuple[Assertion, ...],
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
        resolved_id = resolve_snapshot_id(coordinator, snapshot_id or LATEST, source_cluster, repository or "")
    report = Job()
    drills = connect_coordinator(coordinator, TIMEOUT_S).drills
    with ExitStack() as stack:
        printer = _DrillProgressPrinter(output, stack)
        responses = drills.run(resolved_id, repository=repository or "", policy=policy, assertions=assertions)
        try:
            for response in responses:
                report = response.job
                printer.print_progress(response)
        except KeyboardInterrupt:
            if report.id:
                output.print_message(f"Drill {report.id} continues. See its result with: quiesce drills")
            raise
    output.print_result(drill_to_json(report), _format_drill_report(report))


@drills_group.command(name="list")
@click.option(
    "--limit",
    type=click.IntRange(1, 200),
    metavar="COUNT",
    default=20,
    show_default=True,
    help="Maximum number of drills.",
)
@coordinator_option
@pass_output
def list_drills(output: Output, limit: int, coordinator: str) -> None:
    """List the drills, the latest first.

    $ quiesce drills list --limit 5
    """
    reports = connect_coordinator(coordinator, TIMEOUT_S).drills.list(limit=limit)
    rows = [
        [report.snapshot_id, format_outcome(report), output.format_past_time(report.started_ms),
            _format_drill_duration(report), report.drill.records, report.id,
         report.error.message or "-"]
        for report in reports
    ]  # fmt: skip
    columns = ("snapshot", "outcome", "started", ">duration", ">records", "id", "error")
    output.print_table(
        columns, rows, {"drills": [drill_to_json(report) for report in reports]}, wide=["duration", "records", "id"]
    )


def get_outcome_name(job: Job) -> str:
    """Return `running`, `verified`, `failed` or `interrupted`."""
    return {JOB_STATE_SUCCEEDED: "verified", JOB_STATE_CANCELLED: "interrupted"}.get(job.state, format_job_state(job))


def format_outcome(job: Job) -> str:
    """Return the outcome of a drill, or its current step."""
    name = get_outcome_name(job)
    return f"{name}: {job.step}" if name == "running" else name


def drill_to_json(job: Job) -> dict[str, Any]:
    """Return a drill in its JSON form."""
    json_form = {
        "id": job.id,
        "outcome": get_outcome_name(job),
        **fields_to_json(job, "step", "repository", "snapshot_id", "policy", "started_ms", "ended_ms"),
        **fields_to_json(job.drill, "records", "bytes_raw", "index_entries", "links", "dangling_links"),
    }
    json_form["parts_ms"] = {part.step: part.took_ms for part in job.drill.parts}
    if job.drill.HasField("restored_end"):
        json_form |= {
            "proven_from_snapshot_id": job.drill.proven_from_snapshot_id,
            "restored_end": point_to_json(job.drill.restored_end),
        }
    if job.error.reason:
        json_form["error"] = {"reason": job.error.reason, "message": job.error.message}
    return json_form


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
        lines["Proof"] = (
            f"snapshot {base_id} and its changes give this one"
            if base_id
            else "none: no unbroken changes lead to it from an earlier snapshot"
        )
        lines["End of archive"] = f"restored, at {format_point(job.drill.restored_end)}"
    return format_properties(lines)


class _DrillProgressPrinter:
    """Prints each step of a drill once, and shows a progress bar if the step counts its work."""

    def __init__(self, output: Output, stack: ExitStack) -> None:
        self._output = output
        self._step = ""
        self._progress = StagedProgress(output, stack)

    def print_progress(self, response: JobProgress) -> None:
        job = response.job
        if job.step != self._step:
            self._progress.close()
            if not self._step:
                self._output.print_message(f"Drill {job.id}", drill_id=job.id)
            self._step = job.step
            self._output.print_message(f"  {job.step}", drill_id=job.id, **fields_to_json(job, "step", "snapshot_id"))
        if response.HasField("restore"):
            show_restore_progress(self._progress, response.restore)
        elif response.done:
            self._progress.show_stage("Check", response.done, response.total or None, "entries")
