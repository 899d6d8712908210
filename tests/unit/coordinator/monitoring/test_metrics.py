"""What a coordinator shows of its policies and jobs."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs
from prometheus_client import Metric

from coordinator.health import metrics
from coordinator.health.metrics import (
    CoordinatorMetrics,
    FreeSpaceReader,
    MetricsState,
    RepositorySpace,
    build_job_metrics,
    build_last_backup_metrics,
    build_policy_metrics,
    build_space_metrics,
)
from coordinator.jobs.backup.model import (
    BackupJob,
    BackupRequest,
    BackupSize,
    BackupStep,
    CallLatency,
    ClientImpact,
    ClientLatency,
    JobOutcome,
    JobTimeouts,
)
from coordinator.policies.policies import BackupPolicy, CopyState, PolicyRuns, RunKind
from coordinator.policies.timetable import Timetable
from quiesce.errors import NoLeader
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
# Of a clock that was set back since.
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


def job(number: int, *, diverged: tuple[int, ...] = (), agreeing: tuple[int, ...] = ()) -> BackupJob:
    return BackupJob(
        BackupRequest(f"job-{number}", "r"), JobTimeouts(), number, step=BackupStep.DONE, verdict=JobOutcome.SUCCEEDED,
        node_id=2, diverged=frozenset(diverged), agreeing=agreeing,
    )  # fmt: skip


def test_a_copy_that_is_missing_is_shown_until_it_is_made() -> None:
    spec = make_spec("far", every_ms=HOUR, copy_to=["offsite"])
    policy = BackupPolicy(spec, RUNS, last_snapshot_id="s2", copies=(CopyState("offsite", "s1", failures=2),))
    done = policy.with_copy_state(CopyState("offsite", "s2"))
    for shown, expected in (([NEW, policy], (1, 2)), ([done], (0, 0))):
        metrics = build_policy_metrics(shown, NOW)
        found = tuple(values(metrics, f"policy_copy_{name}") for name in ("behind", "failures"))
        assert found == ({"far,offsite": expected[0]}, {"far,offsite": expected[1]})


def test_the_age_of_a_policy_without_a_success_counts_from_its_creation() -> None:
    shown = build_policy_metrics([NEW, PROVEN, AHEAD], NOW)
    assert values(shown, "policy_success_age_seconds") == {"new": 60, "proven": 3_600, "ahead": 0}
    assert values(shown, "policy_verified_age_seconds") == {"proven": 7_200, "ahead": 60}


def test_a_backup_is_overdue_from_the_moment_when_its_next_run_was_due() -> None:
    due = make_spec("nightly", cron="0 2 * * *", drill={"cron": "0 4 * * 0"})
    created = 1_795_003_200_000  # a Wednesday, 12:00 UTC
    policy = BackupPolicy.from_spec(due, created)

    def overdue(policy: BackupPolicy, hours: int) -> tuple[float, float]:
        shown = build_policy_metrics([policy], created + hours * HOUR)
        names = ("policy_overdue_seconds", "policy_drill_overdue_seconds")
        return tuple(values(shown, name)["nightly"] / 3_600 for name in names)  # type: ignore[return-value]

    assert [overdue(policy, hours) for hours in (0, 13, 14, 24, 92)] == [(0, 0), (0, 0), (0, 0), (10, 0), (78, 4)]
    succeeded = policy.with_runs(RunKind.BACKUP, last_success_ms=created + 15 * HOUR)
    assert overdue(succeeded, 38) == (0, 0)
    assert overdue(succeeded, 39) == (1, 0)
    # A new schedule, or a pause that has ended, does not make runs of the past overdue.
    hourly = succeeded.with_spec(replace(due, cron="", every_ms=HOUR), created + 38 * HOUR, "schedule")
    assert overdue(hourly, 38) == (0, 0)
    assert overdue(hourly, 41)[0] >= 2
    assert overdue(hourly.with_runs(RunKind.BACKUP, table=hourly.backups.table.pause()), 100) == (0, 0)
    # Without a schedule, a restore drill is never overdue.
    assert overdue(replace(succeeded, spec=replace(due, drill=None)), 1_000)[1] == 0


def test_a_node_counts_as_diverged_until_it_agrees_again() -> None:
    first, second = job(1, diverged=(3,), agreeing=(1, 2)), job(2, agreeing=(1, 2))
    assert values(build_job_metrics([second, first]), "node_diverged") == {"1": 0, "2": 0, "3": 1}
    third = job(3, agreeing=(1, 2, 3))
    assert values(build_job_metrics([third, second, first]), "node_diverged") == {"1": 0, "2": 0, "3": 0}
    assert values(build_job_metrics([]), "jobs") == {"running": 0, "succeeded": 0, "failed": 0, "cancelled": 0}


async def test_unreachable_cluster_uses_cached_state_and_limits_requests() -> None:
    asked = 0

    async def ask() -> MetricsState:
        nonlocal asked
        asked += 1
        if asked > 1:
            raise NoLeader(node_id=1)
        return MetricsState([PROVEN], [job(1, diverged=(3,), agreeing=(1, 2))])

    collected = CoordinatorMetrics(fetch_state=ask, is_leader=lambda: True, clock=lambda: NOW)
    for _ in range(3):
        shown = await collected.collect()
    assert asked == 1
    assert values(shown, "cluster_reachable") == {"": 1}
    await asyncio.sleep(metrics.REFRESH_INTERVAL_S + 1)
    shown = await collected.collect()
    assert values(shown, "cluster_reachable") == {"": 0}
    assert values(shown, "policy_success_age_seconds") == {"proven": 3_600}
    assert collected.diverged_nodes == {3}


def test_the_last_successful_backup_of_each_policy_is_shown() -> None:
    before = ClientLatency(3, CallLatency(100, 1_000, 2_000), CallLatency())
    impact = ClientImpact(before=before, during=replace(before, reads=CallLatency(100, 1_000, 3_000)))
    request = BackupRequest("job-2", "r", policy="proven")
    done = structs.replace(
        job(2), request=request, ended_ms=5_002, clients=impact, size=BackupSize(data_bytes=7, uploaded_bytes=1)
    )
    older = structs.replace(done, size=BackupSize(data_bytes=6, uploaded_bytes=6))
    failed = structs.replace(done, verdict=JobOutcome.FAILED, size=None)
    # `job(1)` was started by hand, and the policy of another job was deleted.
    deleted = structs.replace(done, request=BackupRequest("job-3", "r", policy="deleted"))
    shown = build_last_backup_metrics([NEW, PROVEN], [failed, job(1), deleted, done, older])
    assert values(shown, "backup_duration_seconds") == {"proven": 5}
    assert values(shown, "backup_data_bytes") == {"proven": 7}
    assert values(shown, "backup_uploaded_bytes") == {"proven": 1}
    assert values(shown, "backup_client_p99_seconds") == {"proven,read,before": 0.002, "proven,read,during": 0.003}


async def test_hanging_file_system_does_not_hide_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hanging, may_end, asked = tmp_path / "hanging", ThreadGate(), list[Path]()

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
    shown = build_space_metrics({"default": RepositorySpace(free=5, total=9)})
    assert [values(shown, f"repository_{name}_bytes") for name in ("free", "size")] == [{"default": 5}, {"default": 9}]
