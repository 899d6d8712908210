"""The first lines of the status page, and its calendar."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from quiesce.errors import RepositoryMissing, Unavailable
from quiesce.text import DAY_MS
from quiesce.v1.jobs_pb2 import Job, JobState
from quiesce.v1.node_pb2 import CheckpointPosition, Member, NodeRole, NodeStatus, ReplicaLease, ServingState
from quiesce.v1.policies_pb2 import Policy
from quiesce.v1.snapshots_pb2 import SnapshotSummary
from quiesce_cli.web.headlines import (
    CALENDAR_DAYS,
    CalendarDay,
    DayState,
    Urgency,
    build_calendar,
    build_jobs_headline,
    build_nodes_headline,
    build_restore_headline,
    extend_due_times,
)

NOW = int(datetime(2026, 12, 24, 3, tzinfo=UTC).timestamp() * 1000)
HOUR = 3_600_000


def make_snapshot(at_ms: int, **values: object) -> SnapshotSummary:
    return SnapshotSummary(
        id=f"s{at_ms}", log_position=CheckpointPosition(time_ms=at_ms), **({"complete": True} | values)
    )


@pytest.mark.parametrize(
    ("snapshots", "level", "parts"),
    [
        ([], Urgency.BAD, ("No. There is no snapshot.",)),
        ([make_snapshot(NOW, damage="its manifest is torn")], Urgency.BAD, ("No. There is no snapshot.",)),
        ([make_snapshot(NOW - HOUR, verified_ms=NOW)], Urgency.GOOD, ("Yes, to ", NOW - HOUR, ".")),
        ([make_snapshot(0, damage="lost"), make_snapshot(9, verified_ms=NOW)], Urgency.WARN, ("Yes, to ", 9, ".")),
        # A newer snapshot of one database does not replace one of all.
        ([make_snapshot(5, verified_ms=6), make_snapshot(9, complete=False)], Urgency.GOOD, ("Yes, to ", 5, ".")),
        ([make_snapshot(9, complete=False, databases=["shop"])], Urgency.WARN, ("Only shop, to ", 9, ".")),
    ],
)
def test_restore_headline(snapshots: list[SnapshotSummary], level: Urgency, parts: tuple[str | int, ...]) -> None:
    answer = build_restore_headline(snapshots)
    assert (answer.level, answer.parts) == (level, parts)


def test_unreadable_repository_is_not_reported_as_empty() -> None:
    unread = {"default": RepositoryMissing(repository="/mnt/backups")}
    answer = build_restore_headline([], unread)
    assert (answer.level, answer.parts) == (Urgency.BAD, ("Unknown, because a repository cannot be read.",))
    copied = build_restore_headline([make_snapshot(NOW, verified_ms=NOW)], unread)
    assert (copied.level, copied.parts) == (Urgency.WARN, ("Yes, to ", NOW, "."))


def make_job(at_ms: int, state: JobState.ValueType = JobState.JOB_STATE_SUCCEEDED, **values: object) -> Job:
    return Job(id=f"j{at_ms}", state=state, started_ms=at_ms, snapshot_id=f"s{at_ms}", **values)


def test_calendar_day_states() -> None:
    days = [NOW - ago * DAY_MS for ago in range(8)]
    made = [make_snapshot(days[1]), make_snapshot(days[2], verified_ms=NOW), make_snapshot(days[6])]
    jobs = [
        make_job(days[1]),
        # A failure before it does not matter.
        make_job(days[1] - 1, JobState.JOB_STATE_FAILED),
        make_job(days[2]),
        # Retention has deleted this snapshot.
        make_job(days[3]),
        make_job(days[4], JobState.JOB_STATE_FAILED, error={"message": "the disk is full"}),
        make_job(days[0], JobState.JOB_STATE_RUNNING),
    ]
    # The next run is not missed yet.
    found = build_calendar(jobs, {one.id: one for one in made}, [*days[:6], NOW + HOUR], UTC, NOW)
    assert len(found) == CALENDAR_DAYS
    assert [day.state for day in found[-8:]] == [
        DayState.NONE,
        # No job is known for this snapshot.
        DayState.MADE,
        DayState.MISSED,
        DayState.FAILED,
        DayState.DELETED,
        DayState.VERIFIED,
        DayState.MADE,
        DayState.RUNNING,
    ]
    assert [run.state for run in found[-2].runs] == [DayState.FAILED, DayState.MADE]
    lost = SnapshotSummary(id=f"s{days[1]}", damage="it has disappeared")
    assert build_calendar(jobs, {lost.id: lost}, (), UTC, NOW)[-2].state is DayState.FAILED
    # The repository cannot be read, so the snapshot may still be there.
    assert build_calendar([make_job(NOW - 1)], {}, (), UTC, NOW, snapshots_complete=False)[-1].state is DayState.UNKNOWN


def test_days_without_a_backup_are_missed_also_for_frequent_policies() -> None:
    every_5_min = [NOW - 30 * DAY_MS + number * 300_000 for number in range(1_000)]
    days = build_calendar([], {}, extend_due_times(every_5_min, NOW, complete=False), UTC, NOW)
    assert {day.state for day in days} == {DayState.MISSED}


def test_calendar_uses_the_time_zone_of_the_user() -> None:
    late = NOW - 4 * HOUR
    made = {"s": make_snapshot(late)}

    def marked(days: list[CalendarDay]) -> list[int]:
        return [day.date.day for day in days if day.state is DayState.MADE]

    assert marked(build_calendar([], made, (), UTC, NOW)) == [23]
    assert marked(build_calendar([], made, (), ZoneInfo("Europe/Berlin"), NOW)) == [24]


SERVING = ServingState.SERVING_STATE_SERVING


def make_node(number: int, serving: ServingState.ValueType = SERVING, **values: object) -> tuple[Member, NodeStatus]:
    role = NodeRole.NODE_ROLE_LEADER if number == 1 else NodeRole.NODE_ROLE_FOLLOWER
    return Member(node_id=number), NodeStatus(node_id=number, serving=serving, role=role, **values)


def make_unreachable_node(number: int) -> tuple[Member, Unavailable]:
    return Member(node_id=number), Unavailable(addresses="x", seconds=2, detail="refused")


def test_backup_replica_is_not_out_of_service() -> None:
    member, status = make_node(4, ServingState.SERVING_STATE_BACKUPS_ONLY)
    member.backup_replica = True
    headline = build_nodes_headline([make_node(1), (member, status)])
    assert headline.level is Urgency.GOOD
    assert headline.parts == ("None. Reserved for backups: node 4. All other nodes are serving clients.",)


def test_nodes_headline() -> None:
    whole = [make_node(1), make_node(2), make_node(3)]
    assert build_nodes_headline(whole).parts == ("None. All 3 nodes are serving clients.",)
    lease = ReplicaLease(node_id=2, owner="backup b", reason="snapshot s", expires_ms=NOW + 5)
    drained = build_nodes_headline(
        [make_node(1), make_node(2, ServingState.SERVING_STATE_DRAINED, backup_lease=lease), make_node(3)]
    )
    text = "Node 2 is drained: snapshot s"
    assert (drained.level, drained.parts) == (
        Urgency.NOTE,
        (text, ". Its lease expires ", NOW + 5, ", unless renewed."),
    )
    one_lost = build_nodes_headline([make_node(1), make_node(2), make_unreachable_node(3)])
    assert (one_lost.level, one_lost.parts) == (Urgency.WARN, ("Nodes serving clients: 2 of 3.",))
    majority_lost = build_nodes_headline([make_unreachable_node(1), make_node(2), make_unreachable_node(3)])
    assert majority_lost.level is Urgency.BAD
    assert majority_lost.parts == ("The cluster has no leader. Reachable voters: 1 of 3.",)


@pytest.mark.parametrize(
    ("state", "level", "beginning"),
    [
        (JobState.JOB_STATE_RUNNING, Urgency.NOTE, "Yes, a backup is running."),
        (JobState.JOB_STATE_SUCCEEDED, Urgency.GOOD, "No backup is running. The last one succeeded "),
        (JobState.JOB_STATE_CANCELLED, Urgency.NOTE, "No backup is running. The last one was cancelled "),
        (JobState.JOB_STATE_FAILED, Urgency.WARN, "No backup is running. The last one failed "),
    ],
)
def test_jobs_headline_has_the_last_job_and_the_next_run(
    state: JobState.ValueType, level: Urgency, beginning: str
) -> None:
    policies = [Policy(next_ms=NOW + DAY_MS), Policy(next_ms=NOW + HOUR), Policy(next_ms=NOW + 1, paused=True)]
    headline = build_jobs_headline([make_job(NOW, state), make_job(NOW - HOUR)], policies)
    assert (headline.level, headline.parts[0]) == (level, beginning)
    assert headline.notes == (("The next backup is due ", NOW + HOUR, "."),)


def test_jobs_headline_is_not_green_without_a_schedule() -> None:
    headline = build_jobs_headline([make_job(NOW)], [Policy(paused=True)])
    assert (headline.level, headline.notes) == (Urgency.NOTE, (("No backup is scheduled.",),))
