"""The answers in the first line of the status page, and the calendar of backups. Pure functions.

An answer is a list of parts: texts, and points in time as Unix milliseconds, which the page shows in the user's zone.
Answers state facts. What needs an operator is a condition of `quiesce_coordinator.health`, which the page shows above
them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, tzinfo
from enum import StrEnum

from quiesce.errors import QuiesceError
from quiesce.text import DAY_MS, format_amount, format_duration
from quiesce.v1.backup_job_pb2 import ClientWait
from quiesce.v1.conditions_pb2 import CONDITION_SEVERITY_ERROR, ArchivePeriod, HealthReport
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import Job, JobState
from quiesce.v1.node_pb2 import NodeRole, NodeStatus, ServingState
from quiesce.v1.policies_pb2 import Policy
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import NodeStatuses
from quiesce_core.base.log_time import compute_lease_end_ms

CALENDAR_DAYS = 30
# A run that starts this much later than planned is no missed run yet.
_GRACE_MS = 10 * 60_000
_UNPROTECTED = (Kind.ARCHIVE_BEHIND, Kind.ARCHIVE_DIVERGED, Kind.CHECK_FAILED, Kind.NO_SNAPSHOT, Kind.POLICY_PAUSED)


class Urgency(StrEnum):
    """How urgent an answer is."""

    GOOD = "good"
    # Something is different from usual, and ends by itself.
    NOTE = "note"
    # Look at it today.
    WARN = "warn"
    # Look at it now.
    BAD = "bad"


@dataclass(frozen=True, slots=True)
class Headline:
    """The first line of a view."""

    level: Urgency
    # A pair of times is a period that can be restored.
    parts: tuple[str | int | tuple[int, int], ...]
    # Further facts that an operator should know, each with the same form.
    notes: tuple[tuple[str | int, ...], ...] = ()
    # Shown on demand.
    detail: str = ""


# --- Can I restore, and to when?


def find_newest_snapshot(snapshots: Iterable[SnapshotSummary]) -> SnapshotSummary | None:
    """Return the newest undamaged snapshot. One of all databases comes before one of some."""
    usable = (snapshot for snapshot in snapshots if not snapshot.damage)
    return max(usable, key=lambda snapshot: (snapshot.complete, snapshot.log_position.time_ms), default=None)


def build_restore_headline(
    snapshots: Sequence[SnapshotSummary],
    repository_errors: Mapping[str, QuiesceError] | None = None,
    window: ArchivePeriod | None = None,
    report: HealthReport | None = None,
) -> Headline:
    """Return the time to which the cluster can be restored.

    `repository_errors` has the errors of repositories whose snapshots are unknown, by name. With continuous backup,
    `window` is the newest part of the recovery window, and `report` says whether it follows the writes.
    """
    detail = " ".join(f"Repository {name}: {error.message()}" for name, error in (repository_errors or {}).items())
    notes: list[tuple[str | int, ...]] = []
    if damaged_count := sum(bool(snapshot.damage) for snapshot in snapshots):
        notes.append((f"The view Snapshots lists {format_amount(damaged_count, 'snapshots')} with damage.",))
    newest = find_newest_snapshot(snapshots)
    if newest is None:
        text = "Unknown, because a repository cannot be read." if repository_errors else "No. There is no snapshot."
        return Headline(Urgency.BAD, (text,), tuple(notes), detail)
    beginning = "Yes, to " if newest.complete else f"Only {', '.join(newest.databases)}, to "
    parts: tuple[str | int | tuple[int, int], ...] = (beginning, newest.log_position.time_ms)
    if window is not None:
        parts = ("Yes, to any second from ", (window.start_ms, window.end_ms))
    if report and _are_new_writes_at_risk(report):
        notes.append(("The newest writes may not be restorable: see the conditions above.",))
    verified_position_ms = max(
        (snapshot.log_position.time_ms for snapshot in snapshots if snapshot.verified_ms), default=0
    )
    level = Urgency.WARN if notes or detail or not newest.complete else Urgency.GOOD
    if newest.verified_ms:
        notes.append(
            (f"A test restore has verified {'the newest' if window else 'this'} snapshot ", newest.verified_ms, ".")
        )
    elif verified_position_ms:
        notes.append(("The newest snapshot that a test restore has verified is from ", verified_position_ms, "."))
    return Headline(level, (*parts, "."), tuple(notes), detail)


def _are_new_writes_at_risk(report: HealthReport) -> bool:
    # A loss in the window is only a warning as soon as a snapshot follows it.
    return any(
        condition.kind in _UNPROTECTED
        or (condition.kind in (Kind.ARCHIVE_GAP, Kind.WINDOW_SHORT) and condition.severity == CONDITION_SEVERITY_ERROR)
        for condition in report.conditions
        if condition.subject in ("", report.archive.policy, report.archive.repository)
    )


class DayState(StrEnum):
    """What a day of the calendar has, the best first."""

    VERIFIED = "verified"
    MADE = "made"
    RUNNING = "running"
    # A backup succeeded, but no repository that can be read has its snapshot.
    UNKNOWN = "unknown"
    # A backup succeeded, and retention has deleted its snapshot.
    DELETED = "deleted"
    FAILED = "failed"
    MISSED = "missed"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class CalendarRun:
    """One backup of a day."""

    at_ms: int
    state: DayState
    job_id: str = ""
    snapshot_id: str = ""
    verified_ms: int = 0
    error: str = ""


@dataclass(slots=True)
class CalendarDay:
    """One day of a policy."""

    date: date
    state: DayState = DayState.NONE
    runs: list[CalendarRun] = field(default_factory=list)


def build_calendar(
    jobs: Iterable[Job],
    snapshots: Mapping[str, SnapshotSummary],
    due_times_ms: Iterable[int],
    zone: tzinfo,
    now_ms: int,
    *,
    snapshots_complete: bool = True,
) -> list[CalendarDay]:
    """Return the last CALENDAR_DAYS days of one policy, the oldest first.

    Args:
        jobs: the backups of the policy.
        snapshots: the snapshots of the policy that still exist, by id.
        due_times_ms: when backups were due.
        zone: the zone whose days are shown.
        now_ms: Unix milliseconds.
        snapshots_complete: `snapshots` is complete. Otherwise the state of a missing one is unknown.
    """
    today = _to_local_date(now_ms, zone)
    days = {
        day_date: CalendarDay(day_date)
        for day_date in (today - timedelta(days_ago) for days_ago in reversed(range(CALENDAR_DAYS)))
    }
    runs = [_job_to_calendar_run(job, snapshots, snapshots_complete=snapshots_complete) for job in jobs]
    # The coordinators forget old jobs. Their snapshots stay.
    ids = {run.snapshot_id for run in runs}
    runs += [_snapshot_to_calendar_run(snapshot) for snapshot in snapshots.values() if snapshot.id not in ids]
    for run in sorted(runs, key=lambda run: run.at_ms):
        if (day := days.get(_to_local_date(run.at_ms, zone))) is not None:
            day.runs.append(run)
    missed = {_to_local_date(at_ms, zone) for at_ms in due_times_ms if at_ms < now_ms - _GRACE_MS}
    order = list(DayState)
    for day in days.values():
        if day.runs:
            day.state = min((run.state for run in day.runs), key=order.index)
        elif day.date in missed:
            day.state = DayState.MISSED
    return list(days.values())


def extend_due_times(run_times_ms: list[int], now_ms: int, *, complete: bool) -> list[int]:
    """Return when backups were due, from the first times of a schedule.

    If the list is not complete and ends in the past, the policy runs many times a day. Then each further day counts.
    """
    return run_times_ms if complete else [*run_times_ms, *range(run_times_ms[-1], now_ms, DAY_MS // 2)]


def _to_local_date(unix_ms: int, zone: tzinfo) -> date:
    return datetime.fromtimestamp(unix_ms / 1000, zone).date()


def _job_to_calendar_run(
    job: Job, snapshots: Mapping[str, SnapshotSummary], *, snapshots_complete: bool
) -> CalendarRun:
    if job.state == JobState.JOB_STATE_SUCCEEDED:
        snapshot = snapshots.get(job.snapshot_id)
        if snapshot is not None:
            return _snapshot_to_calendar_run(snapshot, job)
        state = DayState.DELETED if snapshots_complete else DayState.UNKNOWN
        return CalendarRun(job.started_ms, state, job.id, job.snapshot_id)
    state = DayState.RUNNING if job.state == JobState.JOB_STATE_RUNNING else DayState.FAILED
    error = job.error.message or ("cancelled" if job.state == JobState.JOB_STATE_CANCELLED else "")
    return CalendarRun(job.started_ms, state, job.id, error=error)


def _snapshot_to_calendar_run(snapshot: SnapshotSummary, job: Job | None = None) -> CalendarRun:
    at_ms = snapshot.log_position.time_ms
    job_id = job.id if job is not None else ""
    if snapshot.damage:
        # Its own time is unknown.
        at_ms = at_ms or (job.started_ms if job is not None else 0)
        return CalendarRun(at_ms, DayState.FAILED, job_id, snapshot.id, error=snapshot.damage)
    state = DayState.VERIFIED if snapshot.verified_ms else DayState.MADE
    return CalendarRun(at_ms, state, job_id, snapshot.id, snapshot.verified_ms)


# --- Is a backup running, and when is the next one?


def build_jobs_headline(jobs: Sequence[Job], policies: Sequence[Policy]) -> Headline:
    """Return whether a backup is running, and when the next one is due. `jobs` are the backups, the newest first."""
    next_ms = min((policy.next_ms for policy in policies if policy.next_ms and not policy.paused), default=0)
    next_run = ("The next backup is due ", next_ms, ".") if next_ms else ("No backup is scheduled.",)
    if any(job.state == JobState.JOB_STATE_RUNNING for job in jobs):
        return Headline(Urgency.NOTE, ("Yes, a backup is running.",), (next_run,))
    if not jobs:
        return Headline(Urgency.NOTE, ("No. There was no backup yet.",), (next_run,))
    last = jobs[0]
    if last.state == JobState.JOB_STATE_FAILED:
        parts = ("No. The last backup failed ", last.ended_ms, ".")
        return Headline(Urgency.WARN, parts, (next_run,), last.error.message)
    if last.state == JobState.JOB_STATE_CANCELLED:
        return Headline(Urgency.NOTE, ("No. The last backup was cancelled ", last.ended_ms, "."), (next_run,))
    level = Urgency.GOOD if next_ms else Urgency.NOTE
    return Headline(level, ("No. The last backup succeeded ", last.ended_ms, "."), (next_run,))


# --- Which node is out of service, and why?


def build_nodes_headline(nodes: NodeStatuses) -> Headline:
    """Return which nodes do not serve clients, and why."""
    statuses = {member.node_id: status for member, status in nodes if isinstance(status, NodeStatus)}
    unreachable = [member.node_id for member, _ in nodes if member.node_id not in statuses]
    voters = [member.node_id for member, _ in nodes if not member.learner]
    parts: list[tuple[str | int, ...]] = [
        (f"Node {node} is {_STATE_TEXTS.get(status.serving, 'out of service')}{_format_state_reason(status)}",)
        + (_describe_return_deadline(status) if status.serving in _DRAINED else (".",))
        for node, status in statuses.items()
        if status.serving != ServingState.SERVING_STATE_SERVING
    ]
    level = Urgency.NOTE if parts else Urgency.GOOD
    if unreachable:
        # Which ones do not answer is a condition.
        serving_count = sum(status.serving == ServingState.SERVING_STATE_SERVING for status in statuses.values())
        parts.insert(0, (f"Nodes that serve clients: {serving_count} of {len(nodes)}.",))
        level = Urgency.WARN
    if not any(status.role == NodeRole.NODE_ROLE_LEADER for status in statuses.values()):
        reachable_voters = sum(node in statuses for node in voters)
        return Headline(Urgency.BAD, (f"{reachable_voters} of {len(voters)} voters answer, and none leads.",))
    if not parts:
        summary = "The node serves clients." if len(nodes) == 1 else f"All {len(nodes)} nodes serve clients."
        parts = [(f"None. {summary}",)]
    return Headline(level, parts[0], tuple(parts[1:]))


_STATE_TEXTS = {
    ServingState.SERVING_STATE_DRAINING: "being drained",
    ServingState.SERVING_STATE_DRAINED: "drained",
    ServingState.SERVING_STATE_CATCHING_UP: "catching up with the log",
    ServingState.SERVING_STATE_AWAITING_RESTORE: "waiting for a restore",
}
_DRAINED: Collection[int] = (ServingState.SERVING_STATE_DRAINING, ServingState.SERVING_STATE_DRAINED)


def _will_return_to_service(status: NodeStatus) -> bool:
    return status.HasField("lease") and status.node_id not in status.diverged_nodes


def _format_state_reason(status: NodeStatus) -> str:
    if status.serving in _DRAINED and _will_return_to_service(status):
        return f": {status.lease.reason}"
    return f": {status.state_changes[-1].reason}" if status.state_changes and status.state_changes[-1].reason else ""


def _describe_return_deadline(status: NodeStatus) -> tuple[str | int, ...]:
    return (
        (". Its lease ends ", compute_lease_end_ms(status), ", unless renewed.")
        if _will_return_to_service(status)
        else (".",)
    )


# --- What is in a snapshot, and what will be deleted next?


def build_retention_headline(plans: Mapping[str, Sequence[RetentionDecision]]) -> Headline:
    """Return which snapshots will be deleted after the next backup of each policy. `plans` has them by policy."""
    expiring = {name: [decision for decision in decisions if not decision.keep] for name, decisions in plans.items()}
    parts: list[tuple[str | int, ...]] = []
    for name, decisions in expiring.items():
        if len(decisions) == 1:
            parts.append(("The snapshot of ", decisions[0].at_ms, f" will be deleted after the next backup of {name}."))
        elif decisions:
            text = (
                f"{len(decisions)} snapshots will be deleted after the next backup of {name}, the oldest of them from "
            )
            parts.append((text, min(decision.at_ms for decision in decisions), "."))
    if not parts:
        return Headline(Urgency.GOOD, ("No snapshot will be deleted after the next backup.",))
    return Headline(Urgency.GOOD, parts[0], tuple(parts[1:]))


# --- Where are my backups?


def build_repositories_headline(repositories: Sequence[str]) -> Headline:
    """Return which repositories have the newest snapshot."""
    if not repositories:
        return Headline(Urgency.NOTE, ("No repository that can be read has a snapshot of this cluster.",))
    if len(repositories) == 1:
        remedy = (
            "If that repository is lost, so is the backup. Add a copy at another site with `--copy-to` in a policy."
        )
        return Headline(Urgency.WARN, (f"The newest snapshot is only in {repositories[0]}.",), ((remedy,),))
    return Headline(Urgency.GOOD, (f"The newest snapshot is in {' and '.join(repositories)}.",))


# --- What did the last backup cost my clients?


def build_impact_headline(job: Job | None) -> Headline:
    """Return how a backup changed the latencies of client calls."""
    if job is None:
        return Headline(Urgency.NOTE, ("No backup has ended yet.",))
    if job.state == JobState.JOB_STATE_RUNNING:
        return Headline(Urgency.NOTE, ("This backup is still running.",))
    during = job.backup.clients.during
    before = job.backup.clients.before
    calls = [
        f"{kind} took {format_duration(_get_p99_us(during, kind) / 1e6)}"
        + (f" instead of {format_duration(_get_p99_us(before, kind) / 1e6)}" if getattr(before, kind) else "")
        for kind in ("writes", "reads")
        if getattr(during, kind)
    ]
    nothing = "Nothing: clients made no calls." if job.backup.clients.HasField("during") else "No calls were measured."
    parts: list[tuple[str | int, ...]] = [(f"{', '.join(calls).capitalize()} (p99)." if calls else nothing,)]
    if calls:
        parts.append(
            (f"Measured: {format_amount(during.writes, 'writes')} and {format_amount(during.reads, 'reads')}.",)
        )
    level = Urgency.GOOD
    if job.error.message:
        was_cancelled = job.state == JobState.JOB_STATE_CANCELLED
        parts.insert(0, ("The backup was cancelled." if was_cancelled else "The backup failed.",))
        level = Urgency.NOTE if was_cancelled else Urgency.WARN
    return Headline(level, parts[0], tuple(parts[1:]), job.error.message)


def _get_p99_us(wait: ClientWait, kind: str) -> int:
    return int(getattr(wait, f"{kind}_p99_us"))


# --- What is in my database?


def build_database_headline(database: Database) -> Headline:
    """Return how much a database has."""
    records = sum(cluster.records for cluster in database.clusters)
    classes = format_amount(len(database.classes), "classes")
    indexes = format_amount(len(database.indexes), "indexes")
    return Headline(Urgency.GOOD, (f"{format_amount(records, 'records')} in {classes}, with {indexes}.",))
