"""quiesce drills."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import click

from quiesce.cli.commands.snapshots import look_up
from quiesce.cli.completion import complete_policies, complete_snapshots
from quiesce.cli.options import NAMED_REPOSITORY, TIMEOUT_S, ChangingCommand, cluster_id_option, coordinator_option
from quiesce.cli.output import Output, StagedProgress, pass_output
from quiesce.cli.texts import properties, show_restore
from quiesce.client import BlockingDrills
from quiesce.facts import fields
from quiesce.snapshot.manifest import LATEST
from quiesce.text import duration_text, size_text, time_text
from quiesce.v1.drill_pb2 import DrillProgress, DrillReport


@click.group(name="drills", invoke_without_command=True)
@coordinator_option
@click.pass_context
def command(ctx: click.Context, coordinator: str) -> None:
    """Test that snapshots can be restored. Without a subcommand: list.

    $ quiesce drills
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_drills, coordinator=coordinator)


@command.command(cls=ChangingCommand)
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
@cluster_id_option
@coordinator_option
@pass_output
def run(
    output: Output, snapshot_id: str, policy: str, repository: str | None, cluster_id: str, coordinator: str
) -> None:
    """Restore SNAPSHOT, or the newest one, and check it.

    $ quiesce drills run --policy nightly

    The drill restores the snapshot into a temporary node on the coordinator's machine, starts the node, and counts its
    records. Then it stops the node, and compares the indexes with the records, and the content id with that of the
    snapshot. At the end it deletes the node. The drill continues after Ctrl-C.
    """
    if policy and (snapshot_id or repository or cluster_id):
        raise click.UsageError("Give a policy or a snapshot, not both.")
    found = "" if policy else look_up(coordinator, snapshot_id or LATEST, cluster_id, repository or "")
    report = DrillReport()
    with BlockingDrills(coordinator, timeout_s=TIMEOUT_S) as drills, ExitStack() as stack:
        follower = _Follower(output, stack)
        answers = drills.run(found, repository=repository or "", policy=policy)
        try:
            for answer in answers:
                report = answer.drill
                follower.show(answer)
        except KeyboardInterrupt:
            if report.id:
                output.message(f"Drill {report.id} continues. See its result with: quiesce drills")
            raise
    output.result(drill_facts(report), _text(report))


@command.command(name="list")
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
    with BlockingDrills(coordinator, timeout_s=TIMEOUT_S) as drills:
        found = drills.list(limit=limit)
    rows = [
        [one.snapshot_id, outcome_text(one), output.ago(one.started_ms), _took(one), one.records, one.id,
         one.error_message or "-"]
        for one in found
    ]  # fmt: skip
    columns = ("snapshot", "outcome", "started", ">duration", ">records", "id", "error")
    output.table(columns, rows, {"drills": [drill_facts(one) for one in found]}, wide=["duration", "records", "id"])


def outcome_name(drill: DrillReport) -> str:
    """Return `running`, `verified`, `failed` or `interrupted`."""
    return str(fields(drill, "outcome")["outcome"])


def outcome_text(drill: DrillReport) -> str:
    """Return the outcome of a drill, or its current step."""
    name = outcome_name(drill)
    return f"{name}: {drill.step}" if name == "running" else name


def drill_facts(drill: DrillReport) -> dict[str, Any]:
    """Return a drill in its JSON form."""
    facts = fields(
        drill, "id", "outcome", "step", "repository", "snapshot_id", "policy", "started_ms", "ended_ms", "records",
        "bytes_raw", "index_entries", "links", "dangling_links",
    )  # fmt: skip
    facts["parts_ms"] = {part.step: part.took_ms for part in drill.parts}
    if drill.error_reason:
        facts["error"] = {"reason": drill.error_reason, "message": drill.error_message}
    return facts


def _took(drill: DrillReport) -> str:
    return duration_text((drill.ended_ms - drill.started_ms) / 1000) if drill.ended_ms else "-"


def _text(drill: DrillReport) -> str:
    lines = {
        "Snapshot": f"{drill.snapshot_id}, in {drill.repository}",
        "Verified": f"{time_text(drill.ended_ms)}, in {_took(drill)}",
        "Took": ", ".join(f"{part.step} {duration_text(part.took_ms / 1000)}" for part in drill.parts),
        "Records": f"{drill.records:,}, {size_text(drill.bytes_raw)}",
        "Index entries": f"{drill.index_entries:,}",
        "Links": f"{drill.links:,} resolved, {drill.dangling_links:,} dangling, as in the cluster",
    }
    return properties(lines)


class _Follower:
    """Prints each step of a drill once, and shows a progress bar if the step counts its work."""

    def __init__(self, output: Output, stack: ExitStack) -> None:
        self._output = output
        self._step = ""
        self._progress = StagedProgress(output, stack)

    def show(self, answer: DrillProgress) -> None:
        drill = answer.drill
        if drill.step != self._step:
            self._progress.close()
            if not self._step:
                self._output.message(f"Drill {drill.id}", drill_id=drill.id)
            self._step = drill.step
            self._output.message(f"  {drill.step}", drill_id=drill.id, **fields(drill, "step", "snapshot_id"))
        if answer.HasField("restore"):
            show_restore(self._progress, answer.restore)
        elif answer.done:
            self._progress.show("Check", answer.done, answer.total or None, "entries")
