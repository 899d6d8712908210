"""The coordinator's metrics for policies and jobs."""

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from prometheus_client import Metric

from quiesce.errors import NoLeader
from quiesce.v1.jobs_pb2 import JOB_STATE_FAILED, JOB_STATE_SUCCEEDED, Job
from quiesce.v1.node_pb2 import Member, NodeStatus
from quiesce_coordinator.config import parse_coordinator_config
from quiesce_coordinator.health.conditions import ConditionKind
from quiesce_coordinator.health.metrics import build_metrics
from quiesce_coordinator.health.monitor import FreeSpaceReader, HealthMonitor
from quiesce_coordinator.health.state import HealthState, RepositorySpace
from quiesce_coordinator.scheduling.policies import BackupPolicy, CopyState, PolicyRuns, RunKind
from quiesce_coordinator.scheduling.timetable import Timetable
from quiesce_coordinator.upkeep.queue import WorkQueue
from quiesce_coordinator.upkeep.results import UpkeepResults, WorkKey, WorkKind, WorkResult
from tests.support.cluster import InProcessCluster
from tests.support.coordinator.parts import AnyRepositories, make_context, make_monitor
from tests.support.coordinator.specs import make_spec
from tests.support.virtual_time import ThreadGate

HOUR = 3_600_000
NOW = 1_795_000_000_000
RUNS = PolicyRuns(Timetable(decided_ms=NOW), since_ms=NOW - 60_000)
NEW = BackupPolicy(make_spec("new", every_ms=HOUR), RUNS)
PROVEN = BackupPolicy(
    make_spec("proven", every_ms=HOUR),
    replace(RUNS, last_success_ms=NOW - HOUR),
    drills=replace(RUNS, last_success_ms=NOW - 2 * HOUR),
)
# The last success is in the future, because the clock was moved back afterwards.
AHEAD = BackupPolicy(
    make_spec("ahead", every_ms=HOUR, drill={"every_ms": HOUR}),
    replace(RUNS, last_success_ms=NOW + HOUR),
    drills=RUNS,
)


def values(metrics: list[Metric], name: str) -> dict[str, float]:
    return {
        ",".join(sample.labels.values()): sample.value
        for metric in metrics
        for sample in metric.samples
        if sample.name == f"quiesce_{name}"
    }


def show(policies: list[BackupPolicy], now_ms: int = NOW, **facts: Any) -> list[Metric]:
    return build_metrics(HealthState(now_ms=0, policies=policies, **facts), (), now_ms, leads=True)


def job(policy: str = "", **report: Any) -> Job:
    return Job(state=JOB_STATE_SUCCEEDED, policy=policy, started_ms=2, ended_ms=5_002, backup=report)


def test_a_copy_that_is_missing_is_shown_until_it_is_made() -> None:
    spec = make_spec("far", every_ms=HOUR, copy_to=["offsite"])
    policy = BackupPolicy(spec, RUNS, last_snapshot_id="s2", copies=(CopyState("offsite", "s1"),))
    done = policy.with_copy_state(CopyState("offsite", "s2"))
    for shown, expected in (([NEW, policy], (1, 2)), ([done], (0, 0))):
        failure = WorkKey(WorkKind.COPY_SNAPSHOTS, "offsite", "far"), WorkResult(expected[1])
        metrics = show(shown, upkeep=UpkeepResults((failure,)))
        found = tuple(values(metrics, f"policy_copy_{name}") for name in ("behind", "failures"))
        assert found == ({"far,offsite": expected[0]}, {"far,offsite": expected[1]})


def test_the_age_of_a_policy_without_a_success_counts_from_its_creation() -> None:
    shown = show([NEW, PROVEN, AHEAD], NOW)
    assert values(shown, "policy_success_age_seconds") == {"new": 60, "proven": 3_600, "ahead": 0}
    assert values(shown, "policy_verified_age_seconds") == {"proven": 7_200, "ahead": 60}


def test_a_backup_is_overdue_from_the_moment_when_its_next_run_was_due() -> None:
    due = make_spec("nightly", cron="0 2 * * *", drill={"cron": "0 4 * * 0"})
    created = 1_795_003_200_000  # a Wednesday, 12:00 UTC
    policy = BackupPolicy.from_spec(due, created)

    def overdue(policy: BackupPolicy, hours: int) -> tuple[float, float]:
        shown = show([policy], created + hours * HOUR)
        names = ("policy_overdue_seconds", "policy_drill_overdue_seconds")
        return tuple(values(shown, name)["nightly"] / 3_600 for name in names)

    assert [overdue(policy, hours) for hours in (0, 13, 14, 24, 92)] == [(0, 0), (0, 0), (0, 0), (10, 0), (78, 4)]
    # Resuming a policy that is not paused must not silence its alarms.
    assert overdue(policy.resume(created + 92 * HOUR), 92) == (78, 4)
    succeeded = policy.with_runs(RunKind.BACKUP, last_success_ms=created + 15 * HOUR)
    assert overdue(succeeded, 38) == (0, 0)
    assert overdue(succeeded, 39) == (1, 0)
    # A new schedule, or a pause that has ended, does not make runs of the past overdue.
    hourly = succeeded.with_spec(make_spec(every_ms=HOUR, drill={"cron": "0 4 * * 0"}), created + 38 * HOUR)
    assert overdue(hourly, 38) == (0, 0)
    assert overdue(hourly, 41)[0] >= 2
    assert overdue(hourly.with_runs(RunKind.BACKUP, table=hourly.backups.table.pause()), 100) == (0, 0)
    # Without a schedule, a restore drill is never overdue.
    assert overdue(replace(succeeded, spec=make_spec(cron="0 2 * * *")), 1_000)[1] == 0


async def test_divergence_that_only_a_backup_knows_is_shown_until_the_node_agrees_again() -> None:
    cluster = InProcessCluster()
    backups = [job(confirmed_nodes=[2, 3]), job(diverged_nodes=[1], confirmed_nodes=[2, 3])]
    [member, *_] = (await cluster.async_client.admin.members()).proto.members
    context = make_context(cluster, AnyRepositories(), int)
    list_backups = AsyncMock(return_value=backups)
    await context.policies.put(None, PROVEN)
    config = parse_coordinator_config({"cluster": member.address})
    checks = make_monitor(cluster, context.repositories, int)
    monitor = HealthMonitor(config, context, Mock(is_leader=True), WorkQueue(context), checks, list_backups)
    running = asyncio.create_task(monitor.run())

    async def check(*, is_diverged: bool, is_reachable: bool = True) -> None:
        await monitor.refresh()
        shown = build_metrics(monitor.state, monitor.conditions, NOW, leads=True)
        assert values(shown, "node_diverged") == {"1": is_diverged, "2": 0, "3": 0}
        assert (f"{ConditionKind.NODE_DIVERGED},1,error" in values(shown, "condition")) is is_diverged
        assert values(shown, "cluster_reachable") == {"": is_reachable}
        assert values(shown, "policy_success_age_seconds") == {"proven": 3_600}
        assert values(shown, "jobs") == {"running": 0, "succeeded": len(backups), "failed": 0, "cancelled": 0}

    await check(is_diverged=True)
    # While the cluster is unreachable, the last known state is reported.
    list_backups.side_effect, cluster.fail["read_state"] = NoLeader(), [NoLeader()] * 1_000
    await check(is_diverged=True, is_reachable=False)
    list_backups.side_effect = None
    cluster.fail["read_state"] = []
    backups.insert(0, job(confirmed_nodes=[1, 2, 3]))
    await check(is_diverged=False)
    running.cancel()


def test_the_last_successful_backup_of_each_policy_is_shown() -> None:
    done = job("proven", data_bytes=7, uploaded_bytes=1)
    older = job("proven", data_bytes=6)
    # One job was started by hand, and the policy of another job was deleted.
    shown = show(
        [NEW, PROVEN], backups=[Job(state=JOB_STATE_FAILED, policy="proven"), job(), job("deleted"), done, older]
    )
    assert values(shown, "backup_duration_seconds") == {"proven": 5}
    assert values(shown, "backup_data_bytes") == {"proven": 7}
    assert values(shown, "backup_uploaded_bytes") == {"proven": 1}


async def test_hanging_file_system_does_not_hide_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hanging = tmp_path / "hanging"
    may_end = ThreadGate()
    asked = list[Path]()

    def statvfs(path: Path) -> os.statvfs_result:
        asked.append(path)
        if path == hanging:
            may_end.wait(20)
        return found

    found = os.statvfs(tmp_path)
    monkeypatch.setattr(os, "statvfs", statvfs)
    spaces = FreeSpaceReader({"default": str(tmp_path), "tape": str(hanging), "offsite": "s3://backups/shop"})
    for _ in range(2):
        assert (await spaces.read_free_space()).keys() == {"default"}
    assert asked.count(hanging) == 1
    may_end.set()
    shown = show([], spaces={"default": RepositorySpace(free=5, total=9)})
    assert [values(shown, f"repository_{name}_bytes") for name in ("free", "size")] == [{"default": 5}, {"default": 9}]


async def test_repaired_node_is_not_diverged_while_it_is_down(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch_node_state = AsyncMock()
    monkeypatch.setattr("quiesce_coordinator.health.monitor.fetch_node_state", fetch_node_state)
    cluster = InProcessCluster()
    context = make_context(cluster, AnyRepositories(), int)
    list_backups = AsyncMock(return_value=[Job(started_ms=NOW, backup={"diverged_nodes": [1]})])
    config = parse_coordinator_config({"cluster": "node-1:7101"})
    checks = make_monitor(cluster, context.repositories, int)
    monitor = HealthMonitor(config, context, Mock(is_leader=True), WorkQueue(context), checks, list_backups)

    async def is_diverged(answer: NodeStatus | NoLeader) -> bool:
        fetch_node_state.return_value = HealthState(now_ms=NOW, nodes=[(Member(node_id=1), answer)])
        await monitor.refresh()
        return 1 in monitor.state.diverged_nodes

    fetch_node_state.return_value = HealthState(now_ms=NOW)
    running = asyncio.create_task(monitor.run())
    assert await is_diverged(NoLeader())
    assert not await is_diverged(NodeStatus(node_id=1, repair={"store_replaced_ms": NOW + 1}))
    assert not await is_diverged(NoLeader())
    running.cancel()
