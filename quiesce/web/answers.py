"""The answers in the first line of the status page, and the calendar of backups. Pure functions.

An answer is a list of parts: texts, and points in time as Unix milliseconds, which the page shows in the user's zone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta, tzinfo
from enum import StrEnum

from quiesce.errors import QuiesceError
from quiesce.facts import certificate_expires_soon, cluster_level, lease_end_ms, why_held_back
from quiesce.text import DAY_MS, amount, duration_text, exact_duration_text, nodes_text, size_text
from quiesce.v1.backup_pb2 import Job, JobState
from quiesce.v1.database_pb2 import Database
from quiesce.v1.latency_pb2 import ClientWait
from quiesce.v1.node_pb2 import Member, NodeRole, NodeStatus, ServingState
from quiesce.v1.policy_pb2 import Policy
from quiesce.v1.retention_pb2 import RetentionDecision
from quiesce.v1.snapshot_pb2 import SnapshotSummary

CALENDAR_DAYS = 30
# A run that starts this much later than planned is no missed run yet.
_LATE_MS = 10 * 60_000
NodeAnswers = Sequence[tuple[Member, NodeStatus | QuiesceError]]


class Level(StrEnum):
    """How urgent an answer is."""

    GOOD = "good"
    # Something is different from usual, and ends by itself.
    NOTE = "note"
    # Look at it today.
    WARN = "warn"
    # Look at it now.
    BAD = "bad"


@dataclass(frozen=True, slots=True)
class StatusAnswer:
    """The first line of a view."""

    level: Level
    parts: tuple[str | int, ...]
    # Further facts that an operator should know, each with the same form.
    notes: tuple[tuple[str | int, ...], ...] = ()


# --- Can I restore, and to when?


def newest_snapshot(snapshots: Iterable[SnapshotSummary]) -> SnapshotSummary | None:
    """Return the newest undamaged snapshot. One of all databases comes before one of some."""
    usable = (one for one in snapshots if not one.damage)
    return max(usable, key=lambda one: (one.complete, one.log_position.time_ms), default=None)


def restore_answer(
    policies: Sequence[Policy],
    snapshots: Sequence[SnapshotSummary],
    now_ms: int,
    unread: Mapping[str, QuiesceError] | None = None,
) -> StatusAnswer:
    """Return the time to which the cluster can be restored, and what is wrong with its backups.

    `unread` has the errors of repositories whose snapshots are unknown, by name.
    """
    notes = [trouble for policy in policies for trouble in _troubles(policy, now_ms)]
    notes += [(f"The snapshots in {place} are unknown: {error.message()}",) for place, error in (unread or {}).items()]
    if damaged := [one for one in snapshots if one.damage]:
        more = f" Other damaged snapshots: {len(damaged) - 1}." if len(damaged) > 1 else ""
        notes.append((f"Snapshot {damaged[0].id} is damaged: {damaged[0].damage}.{more}",))
    if not policies:
        notes.append(("No backup is scheduled. Create a policy: quiesce policies create",))
    newest = newest_snapshot(snapshots)
    if newest is None:
        text = "Unknown, because a repository cannot be read." if unread else "No. There is no snapshot."
        return StatusAnswer(Level.BAD, (text,), tuple(notes))
    parts = ("Yes, to " if newest.complete else f"Only {', '.join(newest.databases)}, to ", newest.log_position.time_ms)
    verified = max((one.log_position.time_ms for one in snapshots if one.verified_ms), default=0)
    level = Level.BAD if any(policy.alarm for policy in policies) else Level.WARN if notes else Level.GOOD
    if newest.verified_ms:
        notes.append(("A test restore has verified this snapshot ", newest.verified_ms, "."))
    elif verified:
        notes.append(("The newest snapshot that a test restore has verified is from ", verified, "."))
    else:
        level = max(level, Level.WARN, key=list(Level).index)
        notes.append(("No snapshot was ever verified by a test restore. Start one: quiesce drills run",))
    return StatusAnswer(level, (*parts, "."), tuple(notes))


def _troubles(policy: Policy, now_ms: int) -> Iterable[tuple[str | int, ...]]:
    name = policy.spec.name
    if policy.paused:
        yield (f"Policy {name} is paused.",)
    if policy.failures:
        count = f"The last {policy.failures} backups" if policy.failures > 1 else "The last backup"
        yield (f"{count} of policy {name} failed: {policy.last_error}",)
    elif 0 < policy.next_ms < now_ms - _LATE_MS:
        yield (f"Policy {name} is overdue since ", policy.next_ms, ".")
    for copies in policy.copies:
        if copies.failures:
            yield (f"Policy {name} cannot copy its snapshots to {copies.repository}: {copies.last_error}",)
    if policy.drill.failures:
        yield (f"The last test restore of policy {name} failed: {policy.drill.last_error}",)


class DayState(StrEnum):
    """What a day of the calendar has, the best first."""

    VERIFIED = "verified"
    MADE = "made"
    RUNNING = "running"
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


def calendar(
    jobs: Iterable[Job],
    snapshots: Mapping[str, SnapshotSummary],
    due: Iterable[int],
    zone: tzinfo,
    now_ms: int,
    *,
    known: bool = True,
) -> list[CalendarDay]:
    """Return the last CALENDAR_DAYS days of one policy, the oldest first.

    Args:
        jobs: the backups of the policy.
        snapshots: the snapshots of the policy that still exist, by id.
        due: when backups were due.
        zone: the zone whose days are shown.
        now_ms: Unix milliseconds.
        known: `snapshots` is complete. Otherwise a missing one counts as kept.
    """
    today = _day(now_ms, zone)
    days = {one: CalendarDay(one) for one in (today - timedelta(ago) for ago in reversed(range(CALENDAR_DAYS)))}
    runs = [_run(job, snapshots, known=known) for job in jobs]
    # The coordinators forget old jobs. Their snapshots stay.
    ids = {run.snapshot_id for run in runs}
    runs += [_kept(one) for one in snapshots.values() if one.id not in ids]
    for run in sorted(runs, key=lambda one: one.at_ms):
        if (day := days.get(_day(run.at_ms, zone))) is not None:
            day.runs.append(run)
    missed = {_day(at_ms, zone) for at_ms in due if at_ms < now_ms - _LATE_MS}
    order = list(DayState)
    for day in days.values():
        if day.runs:
            day.state = min((run.state for run in day.runs), key=order.index)
        elif day.date in missed:
            day.state = DayState.MISSED
    return list(days.values())


def due_times(runs: list[int], now_ms: int, *, complete: bool) -> list[int]:
    """Return when backups were due, from the first times of a schedule.

    If the list is not complete and ends in the past, the policy runs many times a day. Then each further day counts.
    """
    return runs if complete else [*runs, *range(runs[-1], now_ms, DAY_MS // 2)]


def _day(unix_ms: int, zone: tzinfo) -> date:
    return datetime.fromtimestamp(unix_ms / 1000, zone).date()


def _run(job: Job, snapshots: Mapping[str, SnapshotSummary], *, known: bool) -> CalendarRun:
    if job.state == JobState.JOB_STATE_SUCCEEDED:
        kept = snapshots.get(job.snapshot_id)
        if kept is not None:
            return _kept(kept, job)
        state = DayState.DELETED if known else DayState.MADE
        return CalendarRun(job.started_ms, state, job.id, job.snapshot_id)
    state = DayState.RUNNING if job.state == JobState.JOB_STATE_RUNNING else DayState.FAILED
    error = job.error_message or ("cancelled" if job.state == JobState.JOB_STATE_CANCELLED else "")
    return CalendarRun(job.started_ms, state, job.id, error=error)


def _kept(snapshot: SnapshotSummary, job: Job | None = None) -> CalendarRun:
    at_ms, job_id = snapshot.log_position.time_ms, job.id if job is not None else ""
    if snapshot.damage:
        # Its own time is unknown.
        at_ms = at_ms or (job.started_ms if job is not None else 0)
        return CalendarRun(at_ms, DayState.FAILED, job_id, snapshot.id, error=snapshot.damage)
    state = DayState.VERIFIED if snapshot.verified_ms else DayState.MADE
    return CalendarRun(at_ms, state, job_id, snapshot.id, snapshot.verified_ms)


# --- Which node is out of service, and why?


def nodes_answer(nodes: NodeAnswers, now_ms: int) -> StatusAnswer:
    """Return which nodes do not serve clients, and why."""
    known = {member.node_id: status for member, status in nodes if isinstance(status, NodeStatus)}
    silent = [member.node_id for member, _ in nodes if member.node_id not in known]
    voters = [member.node_id for member, _ in nodes if not member.learner]
    parts: list[tuple[str | int, ...]] = [
        (f"Node {node} is {_STATES.get(status.serving, 'out of service')}{_why(status)}",)
        + (_until(status) if status.serving in _DRAINED else (".",))
        for node, status in known.items()
        if status.serving != ServingState.SERVING_STATE_SERVING
    ]
    level = Level.NOTE if parts else Level.GOOD
    if silent:
        parts.insert(0, (f"{nodes_text(silent).capitalize()} {'do' if len(silent) > 1 else 'does'} not answer.",))
        level = Level.WARN
    if not any(status.role == NodeRole.NODE_ROLE_LEADER for status in known.values()):
        answering = sum(node in known for node in voters)
        why = f"only {answering} of {len(voters)} voters answer" if answering <= len(voters) // 2 else "no node leads"
        parts.insert(0, (f"The cluster accepts no writes: {why}.",))
        level = Level.BAD
    notes = [note for node, status in known.items() for note in _node_notes(node, status, now_ms)]
    if notes and level is not Level.BAD:
        level = Level.WARN
    if not_upgraded := why_held_back(*cluster_level(nodes), (member.node_id for member, _ in nodes)):
        notes.append((not_upgraded,))
    if not parts:
        whole = "The node serves clients." if len(nodes) == 1 else f"All {len(nodes)} nodes serve clients."
        parts = [(f"None. {whole}",)]
    return StatusAnswer(level, parts[0], (*parts[1:], *notes))


_STATES = {
    ServingState.SERVING_STATE_DRAINING: "being drained",
    ServingState.SERVING_STATE_DRAINED: "drained",
    ServingState.SERVING_STATE_CATCHING_UP: "catching up with the log",
    ServingState.SERVING_STATE_AWAITING_RESTORE: "waiting for a restore",
}
_DRAINED: Collection[int] = (ServingState.SERVING_STATE_DRAINING, ServingState.SERVING_STATE_DRAINED)


def _returns_by_itself(status: NodeStatus) -> bool:
    return status.HasField("lease") and status.node_id not in status.diverged_nodes


def _why(status: NodeStatus) -> str:
    if status.serving in _DRAINED and _returns_by_itself(status):
        return f": {status.lease.reason}"
    return f": {status.history[-1].reason}" if status.history and status.history[-1].reason else ""


def _until(status: NodeStatus) -> tuple[str | int, ...]:
    return (". It returns by ", lease_end_ms(status), " at the latest.") if _returns_by_itself(status) else (".",)


def _node_notes(node: int, status: NodeStatus, now_ms: int) -> Iterable[tuple[str | int, ...]]:
    """Yield what an operator has to do."""
    if status.disk.full:
        free, kept = size_text(status.disk.free_bytes), size_text(status.disk.reserve_bytes)
        yield (f"The disk of node {node} is full: {free} free, {kept} reserved. It accepts no writes.",)
    if certificate_expires_soon(status, now_ms):
        yield (f"The certificate of node {node} expires at ", status.certificate_expires_ms, ". Renew it.")


# --- What is in a snapshot, and what will be deleted next?


def retention_answer(plans: Mapping[str, Sequence[RetentionDecision]]) -> StatusAnswer:
    """Return which snapshots will be deleted after the next backup of each policy. `plans` has them by policy."""
    gone = {name: [one for one in decisions if not one.keep] for name, decisions in plans.items()}
    parts: list[tuple[str | int, ...]] = []
    for name, decisions in gone.items():
        if len(decisions) == 1:
            parts.append(("The snapshot of ", decisions[0].at_ms, f" will be deleted after the next backup of {name}."))
        elif decisions:
            text = (
                f"{len(decisions)} snapshots will be deleted after the next backup of {name}, the oldest of them from "
            )
            parts.append((text, min(one.at_ms for one in decisions), "."))
    if not parts:
        return StatusAnswer(Level.GOOD, ("No snapshot will be deleted after the next backup.",))
    return StatusAnswer(Level.GOOD, parts[0], tuple(parts[1:]))


# --- What did the last backup cost my clients?


def impact_answer(job: Job | None) -> StatusAnswer:
    """Return how a backup changed the latencies of client calls."""
    if job is None:
        return StatusAnswer(Level.NOTE, ("There was no backup yet.",))
    running = job.state == JobState.JOB_STATE_RUNNING
    during, before = job.clients.during, job.clients.before
    calls = [
        f"{kind} took {duration_text(_p99(during, kind) / 1e6)}"
        + (f" instead of {duration_text(_p99(before, kind) / 1e6)}" if getattr(before, kind) else "")
        for kind in ("writes", "reads")
        if getattr(during, kind)
    ]
    nothing = "No calls of clients were measured yet." if running else "Nothing: clients made no calls."
    parts: list[tuple[str | int, ...]] = [(f"{', '.join(calls).capitalize()} (p99)." if calls else nothing,)]
    level = Level.NOTE if running else Level.GOOD
    if job.clients.over_budget_ms:
        budget, over = exact_duration_text(job.clients.budget_ms), duration_text(job.clients.over_budget_ms / 1000)
        parts.append((f"The latency was above the budget of {budget} for {over}.",))
        level = Level.WARN
    if job.error_message:
        parts.insert(0, (f"The backup failed: {job.error_message}",))
        level = Level.WARN
    return StatusAnswer(level, parts[0], tuple(parts[1:]))


def _p99(wait: ClientWait, kind: str) -> int:
    return int(getattr(wait, f"{kind}_p99_us"))


# --- What is in my database?


def database_answer(database: Database) -> StatusAnswer:
    """Return how much a database has."""
    records = sum(one.records for one in database.clusters)
    classes, indexes = amount(len(database.classes), "classes"), amount(len(database.indexes), "indexes")
    return StatusAnswer(Level.GOOD, (f"{amount(records, 'records')} in {classes}, with {indexes}.",))
