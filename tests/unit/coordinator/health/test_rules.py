"""The limits of the rules. tests/e2e/conditions/test_conditions.py shows each condition on a real cluster."""

from dataclasses import replace
from typing import Any

import pytest

from quiesce.errors import NoLeader, Unavailable
from quiesce.records.changes import ChangePosition
from quiesce.text import DAY_MS
from quiesce.v1.conditions_pb2 import ArchiveStatus, CoordinatorStatus
from quiesce.v1.jobs_pb2 import Job
from quiesce.v1.node_pb2 import (
    SERVING_STATE_DRAINED,
    SERVING_STATE_SERVING,
    Member,
    NodeStatus,
    ReplicaLease,
    SpaceHolder,
)
from quiesce.v1.snapshots_pb2 import RepositoryStatus
from quiesce_coordinator.health.conditions import Condition, ConditionKind, Severity
from quiesce_coordinator.health.coordinators import CoordinatorRecord, is_obsolete
from quiesce_coordinator.health.monitor import find_working_buckets
from quiesce_coordinator.health.rules import find_conditions
from quiesce_coordinator.health.state import ClockOffset, HealthState, build_archive_status
from quiesce_coordinator.scheduling.policies import CopyState, RunKind
from quiesce_coordinator.upkeep.archive_state import ArchiveProgress, ArchiveState
from quiesce_coordinator.upkeep.repository_monitor import RepositoryInventory
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind, WorkResult
from quiesce_coordinator.upkeep.window import WindowState
from quiesce_core.repository.archive.archive import ArchiveEnd
from quiesce_core.repository.archive.window import Period
from quiesce_core.server.expiry import CertificateExpiry
from tests.support.coordinator.health import NOW_MS, find_problems, make_policy
from tests.support.coordinator.specs import make_spec

HOUR_MS = 3_600_000
NO_ANSWER = Unavailable(addresses="x", seconds=1, detail="refused")


def test_healthy_cluster_has_no_condition() -> None:
    assert find_problems() == {}


@pytest.mark.parametrize("interval_ms", [60_000, HOUR_MS, DAY_MS, 7 * DAY_MS])
def test_snapshot_is_too_old_within_one_interval_or_six_hours(interval_ms: int) -> None:
    policy = make_policy(every_ms=interval_ms)
    due_ms = policy.compute_next_run_ms(RunKind.BACKUP, NOW_MS)
    limit_ms = min(interval_ms, 6 * HOUR_MS)
    assert not find_problems(policies=[policy], now_ms=due_ms + limit_ms // 2)
    assert [*find_problems(policies=[policy], now_ms=due_ms + limit_ms - 4_000)] == [ConditionKind.SNAPSHOT_TOO_OLD]


def test_scrub_is_overdue_by_the_clock_of_its_node() -> None:
    scrub = {"period_ms": DAY_MS, "deadline_ms": 5}
    assert not find_problems({"scrub": scrub, "clock_ms": 5})
    assert not find_problems({"clock_ms": 6}), "a node without data has no scrub"
    assert [*find_problems({"scrub": scrub, "clock_ms": 6})] == [ConditionKind.SCRUB_OVERDUE]
    damaged = {"scrub": scrub | {"damage": "x"}, "clock_ms": 6, "diverged_nodes": [1]}
    assert [*find_problems(damaged)] == [ConditionKind.NODE_DAMAGED]


def test_pausing_or_rescheduling_does_not_clear_snapshot_too_old() -> None:
    old = make_policy(NOW_MS - 3 * DAY_MS)
    paused = old.with_runs(RunKind.BACKUP, table=old.backups.table.pause())
    rescheduled = old.with_spec(make_spec("p", every_ms=HOUR_MS), NOW_MS)
    for policy in (paused, paused.resume(NOW_MS), rescheduled):
        assert find_problems(policies=[policy])[ConditionKind.SNAPSHOT_TOO_OLD].severity is Severity.ERROR
    assert find_problems(policies=[paused])[ConditionKind.SNAPSHOT_TOO_OLD].command.startswith(
        "quiesce policies update p --resume"
    )
    assert [*find_problems(policies=[old.reset_for_restored_cluster()])] == [ConditionKind.POLICY_PAUSED]


def test_backup_that_runs_for_weeks_does_not_hide_snapshot_too_old() -> None:
    """This is why a low `rate_limit` needs no confirmation."""
    old = make_policy(NOW_MS - 21 * DAY_MS)
    running = old.with_runs(RunKind.BACKUP, table=replace(old.backups.table, running=True))
    condition = find_problems(policies=[running])[ConditionKind.SNAPSHOT_TOO_OLD]
    assert condition.severity is Severity.ERROR
    assert "A backup is running" in condition.remedy


def test_success_in_the_future_is_not_recent() -> None:
    assert not find_problems(policies=[make_policy(NOW_MS + 60_000)])
    assert [*find_problems(policies=[make_policy(NOW_MS + 365 * DAY_MS)])] == [ConditionKind.SNAPSHOT_TOO_OLD]


def test_policy_without_its_last_snapshot_is_not_healthy() -> None:
    assert not find_problems(inventories={"default": RepositoryInventory("r", "", [], {}, lost=["earlier"])})
    assert (
        find_problems(inventories={"default": RepositoryInventory("r", "", [], {}, lost=["s"])})[
            ConditionKind.NO_SNAPSHOT
        ].command
        == "quiesce backup --policy p"
    )


def test_unreadable_policy_is_an_error_and_cannot_be_created() -> None:
    for policies in ([], [make_policy()]):
        [condition] = find_problems(
            policies=policies, unreadable_policies={"nightly": "no zone"}, expected_policies=["nightly"]
        ).values()
        assert (condition.key, condition.command) == ((ConditionKind.POLICY_MISSING, "nightly"), "")


def test_remembered_policy_becomes_too_old_without_the_cluster() -> None:
    conditions = find_problems(nodes=(), cluster_error=NO_ANSWER, read_error=NO_ANSWER, now_ms=NOW_MS + 2 * DAY_MS)
    assert [*conditions] == [ConditionKind.CLUSTER_UNREACHABLE, ConditionKind.SNAPSHOT_TOO_OLD]


def test_unread_state_is_an_error() -> None:
    assert find_problems(policies=None, read_error=NO_ANSWER)[ConditionKind.STATE_UNKNOWN].severity is Severity.ERROR


def test_remedy_does_not_suggest_an_existing_drill_schedule() -> None:
    policy = make_policy(drill={"every_ms": 7 * DAY_MS}).with_runs(RunKind.DRILL, last_success_ms=0)
    assert not find_problems(policies=[policy])
    overdue = find_problems(policies=[policy], now_ms=NOW_MS + 9 * DAY_MS)[ConditionKind.DRILL_OVERDUE]
    assert "--drill-every" not in overdue.remedy


@pytest.mark.parametrize(("copied_hours_ago", "is_behind"), [(2, False), (14, True)])
def test_new_backups_do_not_hide_a_copy_that_hangs(copied_hours_ago: int, is_behind: bool) -> None:
    policy = make_policy(every_ms=HOUR_MS, copy_to=["offsite"])
    policy = policy.with_copy_state(
        CopyState("offsite", "earlier", last_success_ms=NOW_MS - copied_hours_ago * HOUR_MS)
    )
    assert (ConditionKind.COPY_BEHIND in find_problems(policies=[policy])) is is_behind


def make_archive(delay_ms: int = 0, error: str = "", **window: Any) -> dict[str, Any]:
    """Return the facts of a policy with continuous backup."""
    state = WindowState("r", 1, ArchiveStatus(archived=ChangePosition(5).to_message()).SerializeToString(), **window)
    archive = ArchiveState("c", "r", 1, ArchiveProgress(ArchiveEnd(1, ChangePosition(5), 0, 0, ""), NOW_MS - delay_ms))
    upkeep = UpkeepResults(((WorkKey(WorkKind.ARCHIVE), WorkResult(1, error)),) if error else ())
    return {
        "policies": [make_policy(continuous_ms=DAY_MS)],
        "archive": archive,
        "upkeep": upkeep,
        "windows": {"default": state},
    }


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        (make_archive(29_000), {}),
        (make_archive(error="no answer"), {ConditionKind.ARCHIVE_BEHIND: Severity.WARNING}),
        (make_archive(31_000), {ConditionKind.ARCHIVE_BEHIND: Severity.WARNING}),
        (make_archive(121_000), {ConditionKind.ARCHIVE_BEHIND: Severity.ERROR}),
        (make_archive(needs_snapshot=True), {ConditionKind.NO_SNAPSHOT: Severity.WARNING}),
        (make_archive() | {"archive": None, "windows": {}}, {ConditionKind.NO_SNAPSHOT: Severity.WARNING}),
        (make_archive(needs_snapshot=True, gap=Period(1, 2, "full")), {ConditionKind.ARCHIVE_GAP: Severity.ERROR}),
        (make_archive(gap=Period(1, 2, "full")), {ConditionKind.ARCHIVE_GAP: Severity.WARNING}),
    ],
)
def test_archive_conditions_have_their_severities(facts: dict[str, Any], expected: dict[str, Severity]) -> None:
    assert {kind: condition.severity for kind, condition in find_problems(**facts).items()} == expected


@pytest.mark.parametrize(("last_change", "lag_ms"), [(5, 0), (6, 4_000), (None, 4_000)])
def test_lag_is_zero_only_if_the_nodes_have_no_later_change(last_change: int | None, lag_ms: int) -> None:
    node = NodeStatus(change_log={"enabled": True, "last": {"index": last_change}} if last_change else None)
    status = build_archive_status(HealthState(now_ms=NOW_MS, nodes=[(Member(), node)], **make_archive(4_000)))
    assert status is not None
    assert status.lag_ms == lag_ms


def test_bucket_is_probed_again_as_soon_as_its_archive_is_behind() -> None:
    repositories = [RepositoryStatus(name=name, address="s3://bucket") for name in ("default", "other")]
    for delay_ms, expected in ((0, {"default"}), (31_000, set())):
        state = HealthState(now_ms=NOW_MS, repositories=repositories, **make_archive(delay_ms))
        assert find_working_buckets(state, find_conditions(state)) == expected


@pytest.mark.parametrize(
    ("elapsed_ms", "problem", "is_reported"), [(15_000, "503", True), (14_000, "503", False), (900_000, "", False)]
)
def test_backup_that_waits_for_an_outage_is_reported(elapsed_ms: int, problem: str, is_reported: bool) -> None:
    job = Job(id="j", repository="s3://far")
    job.progress.repository_wait.elapsed_ms = elapsed_ms
    job.progress.repository_wait.problem = problem
    conditions = find_problems(backups=[job], repositories=[RepositoryStatus(name="far", address="s3://far")])
    assert (ConditionKind.REPOSITORY_UNUSABLE in conditions) is is_reported


@pytest.mark.parametrize(
    ("certificate_days", "authority_days", "expected"),
    [
        (31, 31, {}),
        (29, 300, {ConditionKind.CERTIFICATE_EXPIRES: Severity.WARNING}),
        (-1, 300, {ConditionKind.CERTIFICATE_EXPIRES: Severity.ERROR}),
        (300, 29, {ConditionKind.AUTHORITY_EXPIRES: Severity.WARNING}),
        (-1, -1, {ConditionKind.AUTHORITY_EXPIRES: Severity.ERROR}),
    ],
)
def test_first_certificate_to_expire_in_the_chain_is_reported(
    certificate_days: int, authority_days: int, expected: dict[str, Severity]
) -> None:
    expiries_ms = NOW_MS + certificate_days * DAY_MS, NOW_MS + authority_days * DAY_MS
    lifetimes_ms = 365 * DAY_MS, 3_650 * DAY_MS
    expiry = CertificateExpiry("daemon", *expiries_ms, *lifetimes_ms)._asdict()
    for conditions in (find_problems(expiry), find_problems(coordinators=[CoordinatorStatus(answers=True, **expiry)])):
        assert {kind: condition.severity for kind, condition in conditions.items()} == expected


@pytest.mark.parametrize(("remaining_hours", "is_reported"), [(23, False), (8, False), (5, True)])
def test_company_certificate_of_a_day_is_reported_once_its_renewal_is_late(
    remaining_hours: int, is_reported: bool
) -> None:
    expires_ms = NOW_MS + remaining_hours * HOUR_MS
    expiry = CertificateExpiry("daemon", expires_ms, certificate_lifetime_ms=DAY_MS, has_external_authority=True)
    conditions = find_problems(expiry._asdict())
    assert list(conditions) == ([ConditionKind.CERTIFICATE_EXPIRES] if is_reported else [])
    assert not any(condition.command for condition in conditions.values())


def test_drain_of_a_backup_is_no_condition_for_six_hours() -> None:
    lease = ReplicaLease(node_id=1, acquired_ms=NOW_MS)
    status = {"serving": SERVING_STATE_DRAINED, "backup_lease": lease}
    assert not find_problems(status | {"log_time_ms": NOW_MS + 5 * HOUR_MS})
    assert [*find_problems(status | {"log_time_ms": NOW_MS + 7 * HOUR_MS})] == [ConditionKind.NODE_NOT_SERVING]


def test_maintenance_is_a_condition_also_during_a_backup() -> None:
    status = {
        "serving": SERVING_STATE_DRAINED,
        "maintenance_lease": ReplicaLease(node_id=1, owner="ada", reason="new disk", acquired_ms=NOW_MS),
        "backup_lease": ReplicaLease(node_id=1, keep_serving=True),
        "log_time_ms": NOW_MS,
    }
    assert find_problems(status)[ConditionKind.NODE_NOT_SERVING].detail == "ada: new disk"


@pytest.mark.parametrize(
    ("disk", "expected"),
    [
        ({"pending_ms": 1_500}, "The disk of node 2 is not responding."),
        ({"slow": True, "fsync_ms": 2_000, "pending_ms": 1_500}, "The disk of node 2 is slow."),
        ({"slow": True, "fsync_ms": 50}, "Node 2 is running, but the leader (node 1) cannot reach it."),
    ],
)
def test_disk_is_blamed_if_it_explains_a_silent_node(disk: dict[str, Any], expected: str) -> None:
    leader = NodeStatus(leader_id=1, node_id=1, serving=SERVING_STATE_SERVING, members=[Member(node_id=2)])
    nodes = [(Member(node_id=1), leader), (Member(node_id=2), NodeStatus(node_id=2, disk_latency=disk))]
    conditions = find_problems(nodes=nodes).values()
    assert [condition.summary for condition in conditions if condition.subject == "2"] == [expected]


def test_closed_internal_port_is_named() -> None:
    leader = NodeStatus(leader_id=1, node_id=1, members=[Member(node_id=2, internal_port=17101, active=False)])
    conditions = find_problems(nodes=[(Member(node_id=1), leader), (Member(node_id=2), NodeStatus(node_id=2))])
    assert "Open port 17101 of node 2" in conditions[ConditionKind.NODE_DOWN].remedy


@pytest.mark.parametrize(
    ("transfer", "severity", "detail"),
    [
        ({}, Severity.WARNING, "No data has arrived yet"),
        (
            {"total_bytes": 100 << 30, "received_bytes": 40 << 30, "bytes_per_second": 32 << 20},
            Severity.WARNING,
            "40.0 GiB of 100.0 GiB have arrived, at 32.0 MiB/s, about 32 min left",
        ),
        ({"obstacle": "each attempt fails"}, Severity.ERROR, "Cause: each attempt fails"),
        (
            {"needed_free_bytes": 5 << 30, "free_bytes": 2 << 30},
            Severity.ERROR,
            "2.0 GiB of free space, and needs 3.0 GiB",
        ),
    ],
)
def test_state_transfer_is_shown_with_its_numbers(transfer: dict[str, Any], severity: Severity, detail: str) -> None:
    serving: dict[str, Any] = {"leader_id": 1, "serving": SERVING_STATE_SERVING}
    leader = NodeStatus(node_id=1, state_transfers=[{"node_id": 2, **transfer}], **serving)
    nodes = [(Member(node_id=1), leader), (Member(node_id=2), NodeStatus(node_id=2, **serving))]
    condition = find_problems(nodes=nodes)[ConditionKind.STATE_TRANSFER]
    assert (condition.subject, condition.severity) == ("2", severity)
    assert detail in condition.detail


@pytest.mark.parametrize("is_active", [True, False])
def test_receiver_that_cannot_verify_tokens_is_down_only_if_the_leader_does_not_hear_it(is_active: bool) -> None:
    leader = NodeStatus(
        node_id=1,
        leader_id=1,
        serving=SERVING_STATE_SERVING,
        members=[{"node_id": 2, "active": is_active}],
        state_transfers=[{"node_id": 2, "total_bytes": 100}],
    )
    problems = find_problems(nodes=[(Member(node_id=1), leader), (Member(node_id=2, learner=True), NoLeader())])
    assert (ConditionKind.NODE_DOWN in problems) != is_active


def test_state_transfer_from_an_unreachable_sender_has_no_rate() -> None:
    leader = NodeStatus(
        node_id=1,
        leader_id=1,
        members=[{"node_id": 2, "active": False}, {"node_id": 3, "active": True}],
        state_transfers=[
            {"node_id": 3, "sender_id": 2, "total_bytes": 90, "received_bytes": 40, "bytes_per_second": 5}
        ],
    )
    problems = find_problems(
        nodes=[(Member(node_id=1), leader), (Member(node_id=2), NO_ANSWER), (Member(node_id=3), NoLeader())]
    )
    condition = problems[ConditionKind.STATE_TRANSFER]
    assert "node 2 is unreachable" in condition.summary
    assert condition.detail == "40 B of 90 B have arrived"
    assert "do not restart" not in condition.remedy


def test_checkpoint_of_a_state_transfer_is_reported_only_if_space_is_low() -> None:
    transfer = SpaceHolder(kind=SpaceHolder.KIND_STATE_TRANSFER, bytes=50)
    backup = SpaceHolder(kind=SpaceHolder.KIND_BACKUP, bytes=50)

    def find_held_space(free_bytes: int, *holders: SpaceHolder) -> Condition | None:
        disk = {"free_bytes": free_bytes, "reserve_bytes": 100, "holders": holders}
        return find_problems({"disk": disk}).get(ConditionKind.SPACE_HELD)

    assert find_held_space(1_000, transfer) is None

    with_backup = find_held_space(1_000, transfer, backup)
    assert with_backup is not None
    assert not with_backup.command

    with_low_space = find_held_space(150, transfer)
    assert with_low_space is not None
    assert with_low_space.command == "quiesce nodes release-space 1"
    assert "restarts from the beginning" in with_low_space.remedy


def test_slow_response_is_not_reported_as_clock_skew() -> None:
    assert not find_problems(clocks={1: ClockOffset(0, 1), 2: ClockOffset(3_000, 2_500), 3: ClockOffset(0, 1)})
    skewed = find_problems(clocks={1: ClockOffset(0, 1), 2: ClockOffset(400_000, 1)})[ConditionKind.CLOCK_SKEW]
    assert (skewed.subject, skewed.severity) == ("2", Severity.ERROR)


def test_silent_coordinator_is_forgotten_only_if_replaced() -> None:
    silent = CoordinatorRecord("a", "a", "", False, ("", 0, 0), NOW_MS - DAY_MS, NOW_MS)
    survivor = CoordinatorRecord("b", "b", "", True, ("", 0, 0), NOW_MS - HOUR_MS, NOW_MS)
    newcomer = CoordinatorRecord("c", "c", "", True, ("", 0, 0), NOW_MS + 1, NOW_MS + 1)
    assert not is_obsolete(silent, [survivor], NOW_MS + DAY_MS)
    assert is_obsolete(silent, [survivor], NOW_MS + 8 * DAY_MS)
    assert is_obsolete(silent, [newcomer], NOW_MS + 1)
