"""Snapshots, backup jobs, and the impact of a backup on clients, as text."""

from __future__ import annotations

import getpass
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from quiesce.cli.output import Output, StagedProgress
from quiesce.facts import fields, impact_facts, state_name
from quiesce.text import amount, clock_text, duration_text, one_line, protection_text, size_text, time_text
from quiesce.v1.backup_pb2 import Job, JobEvent, JobProgress
from quiesce.v1.database_pb2 import Database, IndexBuild, IndexDefinition
from quiesce.v1.node_pb2 import RestoreProgress, RestoreStep
from quiesce.v1.snapshot_pb2 import SnapshotSummary


def index_note(database: Database, index: IndexDefinition) -> str:
    """Return why an index cannot be used or is being rebuilt, for a list of indexes, or an empty string."""
    if index.build.failure:
        return f" (not built: {index.build.failure} {index.build.fields.get('key', '')}".rstrip() + ")"
    if index.HasField("build"):
        return f" (being built: {amount(index.build.records, 'records')})"
    if (rebuild := database.rebuilds.get(index.name)) is not None:
        if rebuild.failure:
            return f" (in use, but {duplicate_text(rebuild)})"
        return f" (in use, being rebuilt: {amount(rebuild.records, 'records')})"
    return "" if index.maintained else " (definition only)"


def duplicate_text(rebuild: IndexBuild) -> str:
    """Return the duplicate key at which the rebuild of an index waits."""
    return "records {rid} and {other} have the same key {key}".format_map(rebuild.fields)


def user_name() -> str:
    """Return the name of the user, which other operators see."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # A container may run with a user id that has no name.
        return "somebody"


def properties(values: Mapping[str, object]) -> str:
    """Return one line for each property, such as `Databases: all`. Properties without a value have none."""
    shown = {f"{name}:": one_line(str(value)) for name, value in values.items() if value}
    width = max(map(len, shown), default=0)
    return "\n".join(f"{name:<{width}} {value}" for name, value in shown.items())


def summary_lines(summary: SnapshotSummary) -> dict[str, str]:
    """Return a snapshot in the form that `properties` prints."""
    taken_ms = summary.log_position.time_ms
    # The clocks of two machines may differ.
    stored_after = duration_text(max(summary.ended_ms - taken_ms, 0) / 1000)
    return {
        "Snapshot": summary.id,
        "Content id": summary.content_id,
        "Log position": f"term {summary.log_position.term}, index {summary.log_position.index}",
        "Replica": f"node {summary.node_id} of cluster {summary.cluster_name or summary.cluster_id}",
        "Cluster id": summary.cluster_id,
        "Taken": f"{time_text(taken_ms)}, stored {stored_after} later",
        "Databases": f"{'all' if summary.complete else 'only'}: {', '.join(summary.databases) or 'none'}",
        "Records": f"{summary.records:,} in {amount(summary.pages, 'pages')}, "
        f"{summary.pages_uploaded:,} of them uploaded",
        "Size": f"{size_text(summary.bytes_raw)}, uploaded {size_text(summary.bytes_uploaded)}",
        "Verified": time_text(summary.verified_ms) if summary.verified_ms else "never",
        "Trigger": f"policy {summary.policy}" if summary.policy else "manual",
        "Pinned": summary.pinned,
        "Protection": summary_protection(summary),
    }


def summary_protection(summary: SnapshotSummary) -> str:
    """Return the protection of a snapshot's repository. It is empty if the coordinator is too old to report it."""
    protection = summary.protection
    return protection_text(protection.encrypted, protection.lock_days) if summary.HasField("protection") else ""


def confirmed_text(content_id: str, replica_content_ids: Mapping[str, str] | None) -> str:
    """Return which replicas had the same records as the snapshot at its log position."""
    said = sorted((replica_content_ids or {}).items(), key=lambda one: int(one[0]))
    same = ", ".join(node for node, found in said if found == content_id)
    others = ", ".join(f"node {node} has {found[:16]}" for node, found in said if found != content_id)
    return f"{f'node {same}' if same else 'no replica'}{f'; diverged: {others}' if others else ''}"


def impact_lines(facts: Mapping[str, Any] | None) -> dict[str, str]:
    """Return the impact in the form that `properties` prints. Unknown values have no line."""
    if not facts:
        return {}
    lines = {}
    for kind in ("reads", "writes"):
        during, before = (_latency_text(facts.get(period), kind) for period in ("during", "before"))
        if during:
            lines[kind.capitalize()] = f"{during}{f' (before: {before})' if before else ''}"
    if facts.get("budget_ms"):
        budget, over = (duration_text(facts[name] / 1000) for name in ("budget_ms", "over_budget_ms"))
        minimum, maximum = (f"{size_text(facts[name])}/s" for name in ("min_rate", "max_rate"))
        lines["Budget"] = f"p99 {budget}, exceeded for {over}; read rate {minimum} to {maximum}"
    return lines


def _latency_text(wait: Mapping[str, Any] | None, kind: str) -> str:
    """Return the latency of `reads` or `writes`; empty if there were none."""
    if not wait or not wait[kind]["calls"]:
        return ""
    return ", ".join(f"{name} {duration_text(wait[kind][f'{name}_us'] / 1e6)}" for name in ("p50", "p99"))


def trouble(job: Job) -> str:
    """Return the problems of a job in one line; empty if there are none."""
    parts = [job.error_message] if job.error_message else []
    if job.diverged_nodes:
        parts.append(f"diverged: node {node_list(job)}")
    return "; ".join(parts)


def job_text(job: Job) -> str:
    """Return a job as text: its properties, its problems and its steps."""
    lines = {
        "Backup": f"{job.id}, {state_name(job)}",
        "Policy": job.policy,
        "Node": job.node_id,
        "Drained": drained_text(job.drained, job.drained_why) if job.drained_why else "",
        "Confirmed by": f"{len(job.confirmed_nodes)} of {job.replicas} replicas" if job.confirmed_nodes else "",
        "Read again": job.reread_why,
        "Snapshot": job.snapshot_id,
        "Repository": job.repository,
        "Started": time_text(job.started_ms),
        "Ended": time_text(job.ended_ms) if job.ended_ms else "",
        "Error": trouble(job),
        **(impact_lines(impact_facts(job.clients)) if job.HasField("clients") else {}),
    }
    return "\n".join([properties(lines), "", *map(event_text, job.events)])


def drained_text(drained: bool, why: str) -> str:
    """Return whether the replica of a backup is drained, and why."""
    return f"{'yes' if drained else 'no'} ({why})"


def event_text(event: JobEvent) -> str:
    """Return an event of a job as one line."""
    return f"{clock_text(event.at_ms)}  {event.step:<10} {one_line(event.text)}"


def node_list(job: Job) -> str:
    """Return the ids of the nodes that diverged, separated by commas."""
    return ", ".join(map(str, job.diverged_nodes))


def show_restore(bars: StagedProgress, progress: RestoreProgress, nodes: int = 0) -> None:
    """Show the current step of a restore with its own bar. With several nodes, `progress` is that of the slowest."""
    match progress.step:
        case RestoreStep.RESTORE_STEP_INDEX:
            bars.show("Build indexes", progress.index_entries, unit="entries")
        case RestoreStep.RESTORE_STEP_CHECK:
            bars.show("Check", progress.records_checked, progress.records, "records")
        case RestoreStep.RESTORE_STEP_COPY:
            # The first node is loaded, and then copied to the others.
            bars.show("Copy", progress.node_id, nodes, "nodes")
        case _:
            bars.show("Restore", progress.pages_done, progress.pages_total, "pages")


class Follower:
    """Prints each event of a job once, and shows a progress bar while pages are written."""

    def __init__(self, output: Output, stack: ExitStack) -> None:
        self.job = Job()
        self._output = output
        self._said = 0
        self._progress = StagedProgress(output, stack)

    def show(self, answer: JobProgress) -> None:
        """Show one answer of the coordinator."""
        if not self.job.id:
            self._output.message(f"Backup {answer.job.id}", job_id=answer.job.id)
        self.job = answer.job
        for event in answer.job.events[self._said :]:
            facts = {"job_id": answer.job.id, **fields(event, "at_ms", "step"), "node_id": answer.job.node_id}
            self._output.message(event_text(event), **facts)
        self._said = max(self._said, len(answer.job.events))
        if answer.HasField("snapshot") and answer.snapshot.pages_total:
            pages = answer.snapshot
            uploaded = pages.bytes_uploaded if self._output.json else size_text(pages.bytes_uploaded)
            facts = {"reused": pages.pages_reused, "records": pages.records, "uploaded": uploaded}
            self._progress.show("Snapshot", pages.pages_done, pages.pages_total, "pages", **facts)
