"""Measuring a backup's impact on client latency, on an in-process cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dev.harness.waiting import async_until
from quiesce import errors
from quiesce.internal.v1.checkpoints_pb2 import GetClientLatencyResponse
from quiesce.v1.backup_job_pb2 import ClientImpact, ClientWait, CreateBackupRequest
from quiesce.v1.jobs_pb2 import JOB_STATE_SUCCEEDED
from quiesce_coordinator.jobs.backup import impact as impact_module
from quiesce_coordinator.jobs.backup.impact import TIMELINE_POINTS, ImpactTracker, LatencyMonitor, LatencyTimeline
from quiesce_coordinator.jobs.backup.steps import BackupStep
from quiesce_core.repository import open_repository
from quiesce_core.server.measurements import Latencies
from tests.support.cluster.backups import BackupCluster
from tests.support.coordinator.parts import LeadingJobs, new_repository

VIRTUAL_TIME = True
QUICK_US = 1_000
SLOW_US = 200_000


@pytest.fixture(autouse=True)
def _quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(impact_module, "PERIOD_S", 0.01)


class LoadedCluster(BackupCluster):
    """Reports `writes` writes of `write_us` in each second, and records the rates that workers get."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.write_us = 1_000
        self.writes = 0
        self.rates: dict[int, list[int]] = {node: [] for node in self.members}
        self.hooks["get_client_latency_answer"] = self._report_load
        for method in ("take_snapshot", "compute_content_id"):
            self.hooks[method] = lambda node, request: self.rates[node].append(request.rate_limit)

    def _report_load(self, response: GetClientLatencyResponse) -> None:
        response.seconds = 1
        response.writes.CopyFrom(Latencies({self.write_us: self.writes} if self.writes else {}).to_proto())


@pytest.fixture
async def jobs(tmp_path: Path) -> AsyncIterator[tuple[LoadedCluster, LeadingJobs, str]]:
    cluster = LoadedCluster(tmp_path)
    repository = new_repository(tmp_path)
    leading = LeadingJobs(cluster)
    leading.start()
    await leading.jobs.ready.wait()
    yield cluster, leading, repository
    await leading.stop()


async def test_latency_is_reported_and_all_nodes_get_the_rate_limit(
    jobs: tuple[LoadedCluster, LeadingJobs, str],
) -> None:
    cluster, leading, repository = jobs
    cluster.writes = 500
    cluster.write_us = SLOW_US
    cluster.worker_may_end.clear()
    running = await leading.start_backup(CreateBackupRequest(rate_limit=77_000), repository)
    await async_until(lambda: running.job.backup.clients.HasField("during"))
    cluster.worker_may_end.set()
    async for _ in running.feed.subscribe():
        pass
    assert running.job.state == JOB_STATE_SUCCEEDED
    assert cluster.rates == {1: [77_000], 2: [77_000], 3: [77_000]}
    assert running.job.backup.clients.during.writes_p99_us == SLOW_US
    assert running.job.backup.clients.timeline
    assert sum(event.text.startswith("clients waited 200 ms for writes") for event in running.job.events) == 1
    impact = open_repository(repository).read_manifest(running.job.snapshot_id).impact
    assert impact is not None
    # The manifest has the totals only.
    assert impact["clients"].keys() == {"before", "during"}
    assert impact["clients"]["during"]["writes"]["p99_us"] == SLOW_US


async def test_takeover_keeps_baseline(tmp_path: Path) -> None:
    cluster = LoadedCluster(tmp_path)
    repository = new_repository(tmp_path)
    cluster.writes = 500
    cluster.write_us = SLOW_US
    cluster.worker_may_end.clear()
    one = LeadingJobs(cluster)
    one.start()
    await one.jobs.ready.wait()
    running = await one.start_backup(CreateBackupRequest(), repository)
    await async_until(lambda: running.job.step == BackupStep.SNAPSHOT)
    await running.commit()
    await one.die()
    cluster.write_us = QUICK_US
    two = LeadingJobs(cluster, name="two")
    two.start()
    await two.jobs.ready.wait()
    cluster.worker_may_end.set()
    await async_until(lambda: two.jobs.find_runner(running.job.id) is None)
    record = await two.jobs.find_job(running.job.id)
    assert record.state == JOB_STATE_SUCCEEDED
    assert record.backup.clients.before.writes_p99_us == SLOW_US
    await two.stop()


@pytest.mark.parametrize(
    "error",
    [
        errors.Unavailable(addresses="n", seconds=1, detail="down"),
        errors.DeadlineExceeded(operation="it", seconds=1),
        RuntimeError("a mistake"),
    ],
)
async def test_measurement_errors_never_fail_backup(tmp_path: Path, error: Exception) -> None:
    failed_calls = []

    async def fails(*arguments: object, **_: object) -> None:
        failed_calls.append(arguments)
        raise error

    cluster = LoadedCluster(tmp_path)
    cluster.hooks["get_client_latency"] = fails
    cluster.writes = 500
    cluster.write_us = QUICK_US
    cluster.worker_may_end.clear()
    leading = LeadingJobs(cluster)
    leading.start()
    await leading.jobs.ready.wait()
    running = await leading.start_backup(CreateBackupRequest(), new_repository(tmp_path))
    await async_until(lambda: running.job.step == BackupStep.SNAPSHOT)
    await async_until(lambda: failed_calls)
    cluster.worker_may_end.set()
    async for _ in running.feed.subscribe():
        pass
    await leading.stop()
    assert running.job.state == JOB_STATE_SUCCEEDED
    assert running.job.backup.clients == ClientImpact()


@dataclass
class FakeLatencyNodes:
    """Fake nodes. `answers` maps each node id to its write latency in microseconds, or to an error."""

    answers: dict[int, int | errors.QuiesceError]
    asked: list[tuple[int, int]] = field(default_factory=list)

    async def get_client_latency(
        self, node_id: int, *, since: int = 0, timeout_s: float = 2.0
    ) -> GetClientLatencyResponse:
        self.asked.append((node_id, since))
        answer = self.answers[node_id]
        if isinstance(answer, errors.QuiesceError):
            raise answer
        writes = Latencies({answer: 500}).to_proto()
        return GetClientLatencyResponse(second=since + 7, seconds=1, writes=writes)


DOWN = errors.Unavailable(addresses="n", seconds=1, detail="down")
LATE = errors.DeadlineExceeded(operation="it", seconds=1)


async def test_poll_sums_latencies_of_the_nodes_that_answer() -> None:
    nodes = FakeLatencyNodes({1: QUICK_US, 2: SLOW_US, 3: DOWN, 4: LATE})
    watch = LatencyMonitor(nodes, tuple(nodes.answers))
    look = await watch.poll_latencies()
    assert look.writes.counts == {QUICK_US: 500, SLOW_US: 500}
    assert look.summary == ClientWait(seconds=1, writes=1_000, writes_p50_us=QUICK_US, writes_p99_us=SLOW_US)
    nodes.asked.clear()
    await watch.poll_latencies()
    # Each node continues after the last second that it has reported.
    assert nodes.asked == [(1, 7), (2, 7), (3, 0), (4, 0)]
    assert (await LatencyMonitor(FakeLatencyNodes({1: DOWN}), (1,)).poll_latencies()).summary is None


async def test_tracker_sums_samples_and_skips_polls_without_an_answer() -> None:
    nodes = FakeLatencyNodes({1: QUICK_US})
    reports = asyncio.Queue[ClientImpact]()
    tracker = ImpactTracker(LatencyMonitor(nodes, (1,)), None)
    async with tracker.measure(reports.put_nowait):
        await reports.get()
        nodes.answers[1] = DOWN
        await async_until(lambda: len(nodes.asked) > 2)
        nodes.answers[1] = SLOW_US
        impact = await reports.get()
    assert impact.during == ClientWait(seconds=2, writes=1_000, writes_p50_us=QUICK_US, writes_p99_us=SLOW_US)
    assert [point.writes_p99_us for point in impact.timeline] == [QUICK_US, SLOW_US]


def calls(number: int, us: int) -> Latencies:
    return Latencies({us: number} if number else {})


def test_a_long_timeline_gets_coarser_but_keeps_its_peaks() -> None:
    timeline = LatencyTimeline()
    for second in range(5 * TIMELINE_POINTS):
        timeline.add_sample(second, calls(1, 500), calls(1, 90_000 if second == 77 else 1_000))
    points = timeline.points
    assert TIMELINE_POINTS / 2 <= len(points) <= TIMELINE_POINTS
    assert (points[-1].at_ms, points[0].reads_p99_us) == (5 * TIMELINE_POINTS - 1, 500)
    assert [point.at_ms >= 77 for point in points if point.writes_p99_us == 90_000] == [True]
    assert [point.at_ms for point in points] == sorted(point.at_ms for point in points)
