"""quiesce backup, and quiesce jobs, which lists, follows and cancels backups."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import click

from quiesce.cli.completion import complete_databases, complete_jobs, complete_nodes
from quiesce.cli.options import (
    BUDGET,
    DRAIN,
    DRAIN_HELP,
    DURATION,
    LEASE_HELP,
    NAMED_REPOSITORY,
    SIZE,
    TIMEOUT_S,
    ChangingCommand,
    coordinator_option,
)
from quiesce.cli.output import Output, pass_output
from quiesce.cli.texts import Follower, drained_text, job_text, node_list, properties, summary_lines, trouble
from quiesce.client import BlockingBackups, BlockingSnapshots
from quiesce.errors import NodesDiverged, Unavailable
from quiesce.facts import job_facts, state_name, summary_facts
from quiesce.v1.backup_pb2 import BackupCandidate, Drain, Job, JobProgress, JobState


@click.command(name="backup", cls=ChangingCommand)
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
@click.option("--lease", type=DURATION, help=LEASE_HELP)
@click.option("--rate-limit", type=SIZE, help="Maximum bytes read per second, for example 50M.")
@click.option("--latency-budget", type=BUDGET, help="Slow down if the p99 latency of client calls exceeds this.")
@click.option(
    "--drain",
    type=click.Choice(DRAIN),
    default="auto",
    show_default=True,
    help=DRAIN_HELP,
)
@click.option("--create-repository", is_flag=True, help="Create a lost plain repository again, with its locks.")
@click.option("--dry-run", is_flag=True, help="Only show which replica would be used, and why.")
@click.option("--detach", is_flag=True, help="Do not wait for the end. Use `quiesce jobs watch` to follow the backup.")
@coordinator_option
@pass_output
def command(
    output: Output,
    repository: str | None,
    node_id: int | None,
    databases: tuple[str, ...],
    lease: int | None,
    rate_limit: int | None,
    latency_budget: int | None,
    drain: str,
    create_repository: bool,
    dry_run: bool,
    detach: bool,
    coordinator: str,
) -> None:
    """Take a snapshot of one replica while the cluster serves.

    $ quiesce backup --rate-limit 50M

    The replica is drained, read at one log position, and returned to service. If no replica can be drained, because a
    node is down or the cluster has only one, the backup reads a serving replica at low priority. The backup continues
    after Ctrl-C. `quiesce jobs` shows it.
    """
    draining = Drain.Value(f"DRAIN_{drain.upper()}")
    with BlockingBackups(coordinator) as backups:
        if dry_run:
            preview(output, backups, databases, node_id or 0, draining)
            return
        answers = backups.create(
            repository=repository or "",
            databases=databases,
            node_id=node_id or 0,
            lease_ms=lease or 0,
            rate_limit=rate_limit or 0,
            latency_budget_ms=latency_budget or 0,
            drain=draining,
            create_repository=create_repository,
        )
        if detach:
            job = next(answers).job
            output.result(job_facts(job), f"Backup {job.id} is running. Follow it with: quiesce jobs watch {job.id}")
            return
        follow(output, coordinator, answers)


def preview(
    output: Output, backups: BlockingBackups, databases: Sequence[str], node_id: int, drain: Drain.ValueType
) -> None:
    """Show which replica a backup would read now, whether it would drain that replica, and why."""
    found = backups.preview(databases=databases, node_id=node_id, drain=drain)
    rows = [(str(one.node_id), "used" if number == 0 else _place(one), one.why) for number, one in enumerate(found)]
    facts = [{"node_id": one.node_id, "eligible": one.eligible, "leads": one.leads, "why": one.why} for one in found]
    first = found[0]
    summary = {"node_id": first.node_id, "drained": first.drained, "drained_why": first.drained_why}
    output.table(["node", "choice", "reason"], rows, {**summary, "candidates": facts})
    if not output.json:
        output.message(f"Drained: {drained_text(first.drained, first.drained_why)}")


def _place(candidate: BackupCandidate) -> str:
    return "next" if candidate.eligible else "not eligible"


def follow(output: Output, coordinator: str, answers: Iterator[JobProgress]) -> None:
    """Show a job until it ends, and then its snapshot.

    Raises:
        NodesDiverged: the snapshot is published, but a node had other records than the snapshot at its log position.
    """
    stack = ExitStack()
    follower = Follower(output, stack)
    try:
        with stack:
            for answer in answers:
                follower.show(answer)
    except KeyboardInterrupt:
        if follower.job.id:
            output.message(f"The backup continues. Follow it with: quiesce jobs watch {follower.job.id}")
        raise
    except Unavailable:
        if follower.job.id:
            output.message(
                "The coordinator does not answer. When it is back, follow the backup with: "
                f"quiesce jobs watch {follower.job.id}"
            )
        raise
    job = follower.job
    if job.reread_why:
        output.message(
            f"Warning: the base or a page stamp was wrong, so all records were read again: {job.reread_why}. "
            "This snapshot is right. See docs/guide/verification.md."
        )
    with BlockingSnapshots(coordinator) as snapshots:
        found = snapshots.get(job.snapshot_id, repository=job.repository)
    output.result(
        {**job_facts(job), "snapshot": summary_facts(found.summary)}, properties(summary_lines(found.summary))
    )
    if job.diverged_nodes:
        raise NodesDiverged(snapshot_id=job.snapshot_id, nodes=node_list(job))


@click.group(name="jobs", invoke_without_command=True)
@coordinator_option
@click.pass_context
def jobs(ctx: click.Context, coordinator: str) -> None:
    """List, show, watch and cancel backups. Without a subcommand: list.

    $ quiesce jobs
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_jobs, coordinator=coordinator)


@jobs.command(name="list")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="COUNT",
    default=20,
    show_default=True,
    help="Maximum number of backups.",
)
@coordinator_option
@pass_output
def list_jobs(output: Output, limit: int, coordinator: str) -> None:
    """List the backups, the latest first.

    $ quiesce jobs list --limit 5
    """
    with BlockingBackups(coordinator, timeout_s=TIMEOUT_S) as backups:
        jobs = backups.list(limit=limit)
    rows = [
        [job.id, _state(job), output.ago(job.started_ms), job.step, str(job.node_id or "-"), trouble(job) or "-"]
        for job in jobs
    ]
    columns = ("id", "state", "started", "step", "node", "error")
    output.table(columns, rows, {"jobs": [job_facts(job) for job in jobs]}, wide=["step", "node"])


def _state(job: Job) -> str:
    return f"running: {job.step}" if job.state == JobState.JOB_STATE_RUNNING else state_name(job)


@jobs.command()
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def show(output: Output, job_id: str, coordinator: str) -> None:
    """Show a backup: its state, and each step with its time.

    $ quiesce jobs show job-20261218T183000Z-3fa9c1
    """
    with BlockingBackups(coordinator, timeout_s=TIMEOUT_S) as backups:
        job = backups.get(job_id)
    output.result(job_facts(job), job_text(job))


@jobs.command()
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def watch(output: Output, job_id: str, coordinator: str) -> None:
    """Follow a backup to its end.

    $ quiesce jobs watch job-20261218T183000Z-3fa9c1
    """
    with BlockingBackups(coordinator, timeout_s=TIMEOUT_S) as backups:
        follow(output, coordinator, backups.watch(job_id))


@jobs.command(cls=ChangingCommand)
@click.argument("job_id", shell_complete=complete_jobs)
@coordinator_option
@pass_output
def cancel(output: Output, job_id: str, coordinator: str) -> None:
    """Cancel a backup. Its replica returns to service.

    $ quiesce jobs cancel job-20261218T183000Z-3fa9c1
    """
    with BlockingBackups(coordinator) as backups:
        job = backups.cancel(job_id)
    output.result(job_facts(job), f"Backup {job.id}: {state_name(job)}.")
