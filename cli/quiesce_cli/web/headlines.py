"""Builds the status page's headlines and its backup calendar. Nothing here performs I/O.

Each view of the page asks a question, such as "Can I restore, and to when?", and its headline gives the answer.
Sentences are sent in parts, so that the browser can format the timestamps in the user's time zone.

Headlines only state facts. Problems that need an operator are reported as conditions by `quiesce_coordinator.health`,
which the page shows above the headline.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, tzinfo
from enum import StrEnum
from typing import NamedTuple

from quiesce.client.coordinator.jobs import is_unfinished
from quiesce.errors import QuiesceError
from quiesce.text import DAY_MS, format_amount, format_node_ids
from quiesce.v1.conditions_pb2 import CONDITION_SEVERITY_ERROR, ArchivePeriod, HealthReport
from quiesce.v1.databases_pb2 import Database
from quiesce.v1.jobs_pb2 import Job, JobState
from quiesce.v1.node_pb2 import NodeRole, NodeStatus, ServingState
from quiesce.v1.policies_pb2 import Policy
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_coordinator.health.conditions import ConditionKind as Kind
from quiesce_coordinator.health.state import NodeStatuses
from quiesce_core.base.leases import find_drain_lease, is_in_service
from quiesce_core.base.log_time import compute_lease_end_ms

CALENDAR_DAYS = 30
# A backup may start this much later than scheduled before it counts as missed.
_GRACE_MS = 10 * 60_000
# Conditions that mean recent writes may not be backed up, regardless of their severity.
_UNPROTECTED = (Kind.ARCHIVE_BEHIND, Kind.ARCHIVE_DIVERGED, Kind.CHECK_FAILED, Kind.NO_SNAPSHOT, Kind.POLICY_PAUSED)


class Urgency(StrEnum):
    """How urgently a headline needs attention."""

    GOOD = "good"
    # Unusual, but resolves by itself.
    NOTE = "note"
    # Needs attention today.
    WARN = "warn"
    # Needs attention now.
    BAD = "bad"


class RestorablePeriod(NamedTuple):
    """A time range within a sentence, in Unix milliseconds. It is encoded as a JSON array."""

    start_ms: int
    end_ms: int


TimestampMs = int
# The page concatenates the parts, after formatting timestamps and periods.
Sentence = tuple[str | TimestampMs | RestorablePeriod, ...]


@dataclass(frozen=True, slots=True)
class Headline:
    """The summary at the top of a view."""

    level: Urgency
    parts: Sentence
    # Additional facts, listed below the main sentence.
    notes: tuple[Sentence, ...] = ()
    # Shown only on request.
    detail: str = ""


# --- Can I restore, and to when?


def find_newest_snapshot(snapshots: Iterable[SnapshotSummary]) -> SnapshotSummary | None:
    """Return the newest undamaged snapshot, preferring snapshots of all databases to partial ones."""
    usable = (snapshot for snapshot in snapshots if not snapshot.damage)
    return max(usable, key=lambda snapshot: (snapshot.complete, snapshot.log_position.time_ms), default=None)


def build_restore_headline(
    snapshots: Sequence[SnapshotSummary],
    repository_errors: Mapping[str, QuiesceError] | None = None,
    window: ArchivePeriod | None = None,
    report: HealthReport | None = None,
) -> Headline:
    """Return the headline that reports whether the cluster can be restored, and to which point in time.

    A sentence is a tuple of strings and timestamps, which the page formats and joins.

    Args:
        snapshots: the cluster's snapshots, including damaged ones.
        repository_errors: the error for each repository that could not be listed, keyed by name.
        window: the latest period of the recovery window. None without continuous backup.
        report: shows whether continuous backup is keeping up with the writes.
    """
    detail = " ".join(f"Repository {name}: {error.message()}" for name, error in (repository_errors or {}).items())
    warnings: list[Sentence] = []
    damaged_count = sum(1 for snapshot in snapshots if snapshot.damage)
    if damaged_count:
        warnings.append((f"Damage was found in {format_amount(damaged_count, 'snapshots')}. See the Snapshots view.",))

    newest = find_newest_snapshot(snapshots)
    if newest is None:
        text = "Unknown, because a repository cannot be read." if repository_errors else "No. There is no snapshot."
        return Headline(Urgency.BAD, (text,), notes=tuple(warnings), detail=detail)

    if report and _are_new_writes_at_risk(report):
        warnings.append(("The newest writes may not be restorable: see the conditions above.",))
    has_problems = warnings or repository_errors or not newest.complete
    return Headline(
        level=Urgency.WARN if has_problems else Urgency.GOOD,
        parts=_describe_recovery_points(newest, window),
        notes=(*warnings, *_describe_last_test_restore(snapshots, newest, has_window=window is not None)),
        detail=detail,
    )


def _describe_recovery_points(newest: SnapshotSummary, window: ArchivePeriod | None) -> Sentence:
    if window is not None:
        return ("Yes, to any second from ", RestorablePeriod(window.start_ms, window.end_ms), ".")
    if newest.complete:
        return ("Yes, to ", newest.log_position.time_ms, ".")
    return (f"Only {', '.join(newest.databases)}, to ", newest.log_position.time_ms, ".")


def _describe_last_test_restore(
    snapshots: Sequence[SnapshotSummary], newest: SnapshotSummary, *, has_window: bool
) -> list[Sentence]:
    """Return a sentence about the newest snapshot that passed a test restore, or an empty list if none did."""
    if newest.verified_ms:
        subject = "The newest snapshot" if has_window else "This snapshot"
        return [(f"{subject} passed a test restore ", newest.verified_ms, ".")]
    taken_ms = max((snapshot.log_position.time_ms for snapshot in snapshots if snapshot.verified_ms), default=0)
    if taken_ms:
        return [("The newest snapshot that passed a test restore is from ", taken_ms, ".")]
    return []


def _are_new_writes_at_risk(report: HealthReport) -> bool:
    """Return whether a condition shows that continuous backup may be missing the latest writes."""
    for condition in report.conditions:
        if condition.subject not in ("", report.archive.policy, report.archive.repository):
            continue
        if condition.kind in _UNPROTECTED:
            return True
        # A gap in the recovery window is downgraded to a warning once a later snapshot exists.
        if condition.kind in (Kind.ARCHIVE_GAP, Kind.WINDOW_SHORT) and condition.severity == CONDITION_SEVERITY_ERROR:
            return True
    return False


class DayState(StrEnum):
    """The outcome of a backup, or of a day in the calendar. Members are ordered from best to worst."""

    VERIFIED = "verified"
    MADE = "made"
    RUNNING = "running"
    # The backup succeeded, but its snapshot is not in any readable repository.
    UNKNOWN = "unknown"
    # The backup succeeded, and retention has since deleted its snapshot.
    DELETED = "deleted"
    FAILED = "failed"
    MISSED = "missed"
    NONE = "none"


@dataclass(frozen=True, slots=True)
class CalendarRun:
    """One backup in the calendar."""

    at_ms: int
    state: DayState
    job_id: str = ""
    snapshot_id: str = ""
    verified_ms: int = 0
    error: str = ""


@dataclass(slots=True)
class CalendarDay:
    """One day in a policy's calendar."""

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
    """Return one policy's backup history for the last CALENDAR_DAYS days, oldest day first.

    Each day shows the best outcome among its backups. A day with no backups is marked as missed if one was due.

    Args:
        jobs: the policy's backup jobs.
        snapshots: the policy's remaining snapshots, keyed by id.
        due_times_ms: when backups were scheduled.
        zone: the time zone that determines where each day begins.
        now_ms: the current time in Unix milliseconds.
        snapshots_complete: false if a repository is unreadable. A missing snapshot is then unknown, not deleted.
    """
    today = _to_local_date(now_ms, zone)
    dates = [today - timedelta(days_ago) for days_ago in reversed(range(CALENDAR_DAYS))]
    days = {day_date: CalendarDay(day_date) for day_date in dates}

    runs = [_job_to_calendar_run(job, snapshots, snapshots_complete=snapshots_complete) for job in jobs]
    # Coordinators discard old jobs, so some snapshots no longer have one.
    ids = {run.snapshot_id for run in runs}
    runs += [_snapshot_to_calendar_run(snapshot) for snapshot in snapshots.values() if snapshot.id not in ids]
    for run in sorted(runs, key=lambda run: run.at_ms):
        if (day := days.get(_to_local_date(run.at_ms, zone))) is not None:
            day.runs.append(run)

    due_dates = {_to_local_date(at_ms, zone) for at_ms in due_times_ms if at_ms < now_ms - _GRACE_MS}
    best_to_worst = list(DayState)
    for day in days.values():
        if day.runs:
            day.state = min((run.state for run in day.runs), key=best_to_worst.index)
        elif day.date in due_dates:
            day.state = DayState.MISSED
    return list(days.values())


def extend_due_times(run_times_ms: list[int], now_ms: int, *, complete: bool) -> list[int]:
    """Extend a truncated list of scheduled run times up to `now_ms`. A `complete` list is returned unchanged.

    If a truncated list ends in the past, the policy runs many times a day, so a backup was due on every later day.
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
    state = DayState.RUNNING if is_unfinished(job) else DayState.FAILED
    error = job.error.message or ("cancelled" if job.state == JobState.JOB_STATE_CANCELLED else "")
    return CalendarRun(job.started_ms, state, job.id, error=error)


def _snapshot_to_calendar_run(snapshot: SnapshotSummary, job: Job | None = None) -> CalendarRun:
    at_ms = snapshot.log_position.time_ms
    job_id = job.id if job is not None else ""
    if snapshot.damage:
        # A damaged snapshot may have no timestamp, so fall back to the job's start time.
        at_ms = at_ms or (job.started_ms if job is not None else 0)
        return CalendarRun(at_ms, DayState.FAILED, job_id, snapshot.id, error=snapshot.damage)
    state = DayState.VERIFIED if snapshot.verified_ms else DayState.MADE
    return CalendarRun(at_ms, state, job_id, snapshot.id, snapshot.verified_ms)


# --- Is a backup running, and when is the next one?


def build_jobs_headline(jobs: Sequence[Job], policies: Sequence[Policy]) -> Headline:
    """Report whether a backup is running and when the next one is due. `jobs` lists the backups, newest first."""
    next_ms = min((policy.next_ms for policy in policies if policy.next_ms and not policy.paused), default=0)
    next_run = ("The next backup is due ", next_ms, ".") if next_ms else ("No backup is scheduled.",)
    if any(map(is_unfinished, jobs)):
        return Headline(Urgency.NOTE, ("Yes, a backup is running.",), (next_run,))
    if not jobs:
        return Headline(Urgency.NOTE, ("No backup has run yet.",), (next_run,))
    last = jobs[0]
    if last.state == JobState.JOB_STATE_FAILED:
        parts = ("No backup is running. The last one failed ", last.ended_ms, ".")
        return Headline(Urgency.WARN, parts, (next_run,), last.error.message)
    if last.state == JobState.JOB_STATE_CANCELLED:
        parts = ("No backup is running. The last one was cancelled ", last.ended_ms, ".")
        return Headline(Urgency.NOTE, parts, (next_run,))
    level = Urgency.GOOD if next_ms else Urgency.NOTE
    return Headline(level, ("No backup is running. The last one succeeded ", last.ended_ms, "."), (next_run,))


# --- Which node is out of service, and why?


def build_nodes_headline(nodes: NodeStatuses) -> Headline:
    """Return the headline that reports which nodes are not serving clients, and why.

    `nodes` pairs each member with its status, or with an error if the node is unreachable.
    """
    statuses = {member.node_id: status for member, status in nodes if isinstance(status, NodeStatus)}
    if not any(status.role == NodeRole.NODE_ROLE_LEADER for status in statuses.values()):
        voters = [member.node_id for member, _ in nodes if not member.learner]
        reachable_voters = sum(node_id in statuses for node_id in voters)
        text = f"The cluster has no leader. Reachable voters: {reachable_voters} of {len(voters)}."
        return Headline(Urgency.BAD, (text,))

    out_of_service = [
        _describe_out_of_service_node(node_id, status)
        for node_id, status in statuses.items()
        if not is_in_service(status)
    ]
    if any(member.node_id not in statuses for member, _ in nodes):
        # A count is enough, because a condition already lists the unreachable nodes.
        serving_count = sum(status.serving == ServingState.SERVING_STATE_SERVING for status in statuses.values())
        expected_count = sum(not member.backup_replica for member, _ in nodes)
        text = f"Nodes serving clients: {serving_count} of {expected_count}."
        return Headline(Urgency.WARN, (text,), notes=tuple(out_of_service))
    if out_of_service:
        return Headline(Urgency.NOTE, out_of_service[0], notes=tuple(out_of_service[1:]))
    summary = "The node is serving clients." if len(nodes) == 1 else f"All {len(nodes)} nodes are serving clients."
    if backup_replicas := [member.node_id for member, _ in nodes if member.backup_replica]:
        summary = f"Reserved for backups: {format_node_ids(backup_replicas)}. All other nodes are serving clients."
    # "None." answers the question of which nodes are out of service.
    return Headline(Urgency.GOOD, (f"None. {summary}",))


_STATE_TEXTS = {
    ServingState.SERVING_STATE_DRAINING: "being drained",
    ServingState.SERVING_STATE_DRAINED: "drained",
    ServingState.SERVING_STATE_CATCHING_UP: "catching up with the log",
    ServingState.SERVING_STATE_NOT_READY: "not ready",
    ServingState.SERVING_STATE_AWAITING_RESTORE: "waiting for a restore",
}
_DRAINED: Collection[int] = (ServingState.SERVING_STATE_DRAINING, ServingState.SERVING_STATE_DRAINED)


def _describe_out_of_service_node(node_id: int, status: NodeStatus) -> Sentence:
    """Return a node's state and the reason for it. For a drained node, add when its lease expires."""
    state = _STATE_TEXTS.get(status.serving, "out of service")
    text = f"Node {node_id} is {state}"
    lease = find_drain_lease(status, node_id)
    # A diverged node does not return to service when its lease expires.
    if status.serving in _DRAINED and lease is not None and node_id not in status.diverged_nodes:
        expires_ms = compute_lease_end_ms(status, lease)
        return (f"{text}: {lease.reason}", ". Its lease expires ", expires_ms, ", unless renewed.")
    if status.state_changes and status.state_changes[-1].reason:
        text += f": {status.state_changes[-1].reason}"
    return (text, ".")


# --- What is in a snapshot, and what will be deleted next?


def build_retention_headline(plans: Mapping[str, Sequence[RetentionDecision]]) -> Headline:
    """Report which snapshots will be deleted after each policy's next backup. `plans` is keyed by policy name."""
    expiring = {name: [decision for decision in decisions if not decision.keep] for name, decisions in plans.items()}
    sentences: list[Sentence] = []
    for name, decisions in expiring.items():
        outcome = f"will be deleted after the next backup of policy {name}"
        if len(decisions) == 1:
            sentences.append(("The snapshot from ", decisions[0].at_ms, f" {outcome}."))
        elif decisions:
            oldest_ms = min(decision.at_ms for decision in decisions)
            sentences.append((f"{len(decisions)} snapshots {outcome}. The oldest is from ", oldest_ms, "."))
    if not sentences:
        return Headline(Urgency.GOOD, ("No snapshot will be deleted after the next backup.",))
    return Headline(Urgency.GOOD, sentences[0], notes=tuple(sentences[1:]))


# --- Where are my backups?


def build_repositories_headline(repositories: Sequence[str], unreadable: Collection[str]) -> Headline:
    """Report where the newest snapshot is stored, given the repositories that hold an intact copy.

    Nothing is claimed about the `unreadable` repositories, which may hold further copies or newer snapshots.
    """
    if unreadable:
        text = f"Unknown, because repository {min(unreadable)} cannot be read."
        note = f"The newest readable snapshot is stored in {' and '.join(repositories)}."
        return Headline(Urgency.WARN, (text,), notes=((note,),) if repositories else ())
    if not repositories:
        return Headline(Urgency.NOTE, ("No repository contains an intact snapshot of this cluster.",))
    if len(repositories) == 1:
        text = f"The newest snapshot is stored only in the {repositories[0]} repository."
        remedy = "If that repository is lost, so is the backup. Only a policy with `--copy-to` copies its snapshots."
        return Headline(Urgency.WARN, (text,), notes=((remedy,),))
    names = " and ".join(repositories)
    return Headline(Urgency.GOOD, (f"The newest snapshot is stored in the {names} repositories.",))


# --- What is in my database?


def build_database_headline(database: Database) -> Headline:
    """Report how many records, classes and indexes a database contains."""
    records = sum(cluster.records for cluster in database.clusters)
    classes = format_amount(len(database.classes), "classes")
    indexes = format_amount(len(database.indexes), "indexes")
    return Headline(Urgency.GOOD, (f"{format_amount(records, 'records')} in {classes}, with {indexes}.",))
