"""Text formatting shared by several commands: snapshots, jobs, client latency, progress and recovery windows."""

from __future__ import annotations

import getpass
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING

from quiesce.durations import OUTAGE_REPORT_INTERVAL_S, VISIBLE_PROBLEM_MS
from quiesce.text import (
    escape_to_single_line,
    format_amount,
    format_duration,
    format_exact_time,
    format_protection,
    format_size,
    format_time,
    format_time_of_day,
)
from quiesce.v1.databases_pb2 import IndexDefinition
from quiesce.v1.jobs_pb2 import JOB_KIND_DRILL, JOB_STATE_QUEUED, Job, JobEvent
from quiesce.v1.node_pb2 import RepositoryWait, RestoreProgress, RestoreStep
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_cli.json_forms import format_enum
from quiesce_cli.option_names import translate_arguments
from quiesce_cli.terminal.output import Output, StagedProgress

if TYPE_CHECKING:
    from quiesce.v1.conditions_pb2 import ArchivePeriod
    from quiesce_core.repository.archive.window import Period

# Report a repository request that has not failed after it has been running for this long.
_VISIBLE_WAIT_MS = 15_000


def format_index_status(index: IndexDefinition) -> str:
    """Return a suffix for index listings that explains why an index is unusable, or an empty string if it is usable."""
    if index.build.failure:
        return f" (not built: {index.build.failure} {index.build.fields.get('key', '')}".rstrip() + ")"
    if index.HasField("build"):
        return f" (being built: {format_amount(index.build.records, 'records')})"
    return "" if index.maintained else " (definition only)"


def get_os_user_name() -> str:
    """Return the operating system user name, which identifies this user to other operators."""
    try:
        return getpass.getuser()
    except KeyError, OSError:
        # A container may run with a user id that has no name.
        return "somebody"


def format_properties(values: Mapping[str, object]) -> str:
    """Return one aligned line per property, such as `Databases: all`. Properties with empty values are omitted."""
    labeled_values = {f"{name}:": escape_to_single_line(str(value)) for name, value in values.items() if value}
    width = max(map(len, labeled_values), default=0)
    return "\n".join(f"{name:<{width}} {value}" for name, value in labeled_values.items())


def build_snapshot_properties(summary: SnapshotSummary) -> dict[str, str]:
    """Return the labels and display values of a snapshot's properties, for `format_properties`."""
    taken_ms = summary.log_position.time_ms
    # The two timestamps may come from different machines, so clock skew can make the difference negative.
    stored_after = format_duration(max(summary.ended_ms - taken_ms, 0) / 1000)
    scope = "all" if summary.complete else "only"
    database_names = ", ".join(summary.databases) or "none"
    return {
        "Snapshot": summary.id,
        "Content id": summary.content_id,
        "Log position": f"term {summary.log_position.term}, index {summary.log_position.index}",
        "Replica": f"node {summary.node_id} of cluster {summary.cluster_name}",
        "Cluster id": summary.cluster_id,
        "Taken": f"{format_time(taken_ms)}, stored {stored_after} later",
        "Databases": f"{scope}: {database_names}",
        "Records": f"{summary.records:,} in {format_amount(summary.pages, 'pages')}, "
        f"{summary.pages_uploaded:,} of them uploaded",
        "Size": f"{format_size(summary.bytes_raw)}, uploaded {format_size(summary.bytes_uploaded)}, "
        f"downloaded {format_size(summary.bytes_downloaded)}",
        "Deltas": format_amount(summary.delta_pages, "pages") if summary.delta_pages else "",
        "Verified": format_time(summary.verified_ms) if summary.verified_ms else "never",
        "Requested by": summary.requested_by,
        "Label": summary.label,
        "Policy": summary.policy or "none",
        "Pinned": summary.pinned,
        "Protection": format_snapshot_protection(summary),
    }


def format_snapshot_protection(summary: SnapshotSummary) -> str:
    """Describe the encryption and locking of a snapshot's repository. Return an empty string if they are unknown."""
    protection = summary.protection
    return format_protection(protection.encrypted, protection.lock_days) if summary.HasField("protection") else ""


def format_confirming_replicas(content_id: str, replica_content_ids: Mapping[str, str] | None) -> str:
    """Return which replicas had the same records as the snapshot at its log position."""
    replicas = sorted((replica_content_ids or {}).items(), key=lambda replica: int(replica[0]))
    matching = ", ".join(node for node, replica_content_id in replicas if replica_content_id == content_id)
    diverged = ", ".join(
        f"node {node} has {replica_content_id[:16]}"
        for node, replica_content_id in replicas
        if replica_content_id != content_id
    )
    text = f"node {matching}" if matching else "no replica"
    if diverged:
        text += f"; diverged: {diverged}"
    return text


def format_job_problems(job: Job) -> str:
    """Return the problems of a job in one line; empty if there are none."""
    parts = [translate_arguments(job.error.message)] if job.error.message else []
    if job.backup.diverged_nodes:
        parts.append(f"diverged: node {format_diverged_nodes(job)}")
    return "; ".join(parts)


def format_job_label(job: Job) -> str:
    """Return the label of a backup, and whether it is ambiguous."""
    return job.backup.request.label + (" (ambiguous)" if job.backup.label_ambiguous else "")


def format_job_duration(job: Job) -> str:
    """Return how long a job took, or a dash while it runs."""
    return format_duration((job.ended_ms - job.started_ms) / 1000) if job.ended_ms else "-"


def format_job(job: Job) -> str:
    """Return a job as text: its properties, its problems and its steps."""
    backup = job.backup
    is_queued = job.state == JOB_STATE_QUEUED
    has_waited = is_queued or 0 < backup.requested_ms < job.started_ms
    title = "Drill" if job.kind == JOB_KIND_DRILL else "Backup"
    lines = {
        title: f"{job.id}, {format_enum(job, 'state')}",
        "Waiting for": job.progress.waiting_for,
        "Policy": job.policy,
        "Requested by": backup.requested_by,
        "Label": format_job_label(job),
        "Rate limit": f"{format_size(backup.request.rate_limit)} per second" if backup.request.rate_limit else "",
        "Node": backup.node_id,
        "Drained": format_drain_decision(backup.drained, backup.drain_reason) if backup.drain_reason else "",
        "Fallback": format_fallback(backup.fallback_reason),
        "Confirmed by": f"{len(backup.confirmed_nodes)} of {backup.replicas} replicas"
        if backup.confirmed_nodes
        else "",
        "Read again": backup.reread_reason,
        "Snapshot": job.snapshot_id,
        "Repository": job.repository,
        "Retention": backup.retention,
        "Queued": format_time(backup.requested_ms) if has_waited else "",
        "Started": "" if is_queued else format_time(job.started_ms),
        "Ended": format_time(job.ended_ms) if job.ended_ms else "",
        "Error": format_job_problems(job),
    }
    return "\n".join([format_properties(lines), "", *map(format_job_event, job.events)])


def format_fallback(reason: str) -> str:
    """Return why a backup read a voter instead of a backup replica; empty if there is no such reason."""
    return f"no backup replica could be used: {reason}" if reason else ""


def format_drain_decision(drained: bool, reason: str) -> str:
    """Return whether the replica of a backup is drained, and why."""
    return f"{'yes' if drained else 'no'} ({reason})"


def format_job_event(event: JobEvent) -> str:
    """Return an event of a job as one line."""
    return f"{format_time_of_day(event.at_ms)}  {event.step:<10} {escape_to_single_line(event.text)}"


def format_diverged_nodes(job: Job) -> str:
    """Return the ids of the nodes that diverged, separated by commas."""
    return ", ".join(map(str, job.backup.diverged_nodes))


class RepositoryWaitPrinter:
    """Prints rate-limited messages while a daemon is waiting for an unreachable or slow repository."""

    def __init__(self, output: Output) -> None:
        self._output = output
        # Keyed by (subject, is failing), so that a recent "slow link" message does not delay the report of an outage.
        self._next_message_s: dict[tuple[str, bool], float] = {}

    def show(self, wait: RepositoryWait, subject: str = "Waiting") -> None:
        """Report the wait, unless it is still short or a message about `subject` was printed recently."""
        threshold_ms = VISIBLE_PROBLEM_MS if wait.problem else _VISIBLE_WAIT_MS
        if wait.elapsed_ms < threshold_ms:
            return
        key = (subject, bool(wait.problem))
        if time.monotonic() < self._next_message_s.get(key, 0.0):
            return
        self._next_message_s[key] = time.monotonic() + OUTAGE_REPORT_INTERVAL_S
        cause = wait.problem or "the link is slow, or the server does not respond"
        duration = format_duration(wait.elapsed_ms // 1000)
        self._output.print_message(f"{subject} for the repository ({duration}): {wait.operation}: {cause}")


def show_restore_progress(bars: StagedProgress, progress: RestoreProgress, node_count: int = 0) -> None:
    """Show a progress bar for the current restore step. With several nodes, `progress` comes from the slowest node."""
    match progress.step:
        case RestoreStep.RESTORE_STEP_INDEX:
            bars.show_stage("Build indexes", progress.index_entries, unit="entries")
        case RestoreStep.RESTORE_STEP_CHECK:
            bars.show_stage("Check", progress.records_checked, progress.records, "records")
        case RestoreStep.RESTORE_STEP_COPY:
            # The first node is loaded, and then copied to the others.
            bars.show_stage("Copy", progress.node_id, node_count, "nodes")
        case _:
            bars.show_stage("Restore", progress.pages_done, progress.pages_total, "pages")


def format_periods(periods: Iterable[ArchivePeriod | Period], label: str) -> Iterator[str]:
    """Yield a line per period of a recovery window. Times include milliseconds, so `--at` accepts both endpoints."""
    for period in periods:
        times = f"{format_exact_time(period.start_ms)} to {format_exact_time(period.end_ms)}"
        yield f"Gap: {times}: {escape_to_single_line(period.gap)}." if period.gap else f"{label}: {times}."
